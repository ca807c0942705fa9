//! The kernel of one network namespace: opened, read, listened to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteProtocol, RouteType};
use tartan_bpf::Pins;
use tartan_dataplane::policy::Direction;
use tartan_dataplane::{
    Connection, DockerHost, ForeignChain, KernelState, LinkKind, NetnsToken, Notice, Route, Row, SysctlKey,
};
use tartan_model::{Family, IfName, Mac};

use crate::announce::Announcer;
use crate::events::{EventDecoder, KernelEvents, Listener};
use crate::marks::{LOOPBACK, Marks, PROTOCOL};
use crate::message::link_by_index;
use crate::programs::Programs;
use crate::read::{LinkInfo, Links};
use crate::route_dependencies::RouteDependencies;
use crate::routes::leaves_by_ours;
use crate::sysctl::{Settings, Watch};
use crate::xfrm::Xfrm;
use crate::{
    Denied, Dump, KernelError, Message, NetnsError, Request, Rtnl, TcpConnection, netns, nft, qdisc, tables,
};

/// The kernel of one network namespace, as far as it concerns us.
#[derive(Debug)]
pub struct Kernel {
    pub(crate) requests: Rtnl,
    pub(crate) links: Links,
    pub(crate) adopted: BTreeMap<NetnsToken, OwnedFd>,
    pub(crate) settings: Settings,
    /// Our nftables: only a node has them, and only where the kernel can.
    pub(crate) filter: Option<Filter>,
    /// IPsec between nodes: only a node has it, from the first state on, or if the kernel's module for it is loaded.
    pub(crate) xfrm: Option<Xfrm>,
    /// BPF programs that guard instead of nftables rules.
    pub(crate) programs: Option<Programs>,
    /// BPF programs of previous agents, which are removed once nftables guards.
    pub(crate) former_programs: Option<Pins>,
    /// The namespace, when it is not that of the process.
    pub(crate) netns: Option<OwnedFd>,
    /// The uplink is where this address is reached: routes to it matter.
    pub(crate) can_reach_target: Option<IpAddr>,
    /// Whether the kernel has IPv6; with `ipv6.disable=1` it has none.
    pub(crate) ipv6: bool,
    pub(crate) announcer: Announcer,
    listener: Listener,
    route_dependencies: RouteDependencies,
    /// Routes of others by links of ours.
    foreign_routes: Vec<Route>,
    /// Settings that somebody asked for: of these changes are told.
    told: BTreeSet<SysctlKey>,
    watch: Watch,
    /// Heard and not yet taken.
    pub(crate) pending: KernelEvents,
    next_token: u64,
}

/// Writes Tartan's nftables and receives their notifications.
#[derive(Debug)]
pub(crate) struct Filter {
    pub(crate) ruleset: nft::Ruleset,
    pub(crate) policy: nft::Policy,
    listener: nft::Listener,
    /// What others have for forwarded packets; None if that may have changed since.
    foreign: Option<Vec<ForeignChain>>,
}

impl Filter {
    fn open() -> Result<Filter, KernelError> {
        // Listening begins first, so that nothing is missed.
        let listener = nft::Listener::open()?;
        Ok(Filter { ruleset: nft::Ruleset::open()?, policy: nft::Policy::open()?, listener, foreign: None })
    }

    /// What others told of since the last time.
    fn hear(&mut self) -> nft::Heard {
        let ports = nft::Ports { ruleset: self.ruleset.port(), policy: self.policy.port() };
        let heard = self.listener.drain(ports);
        if heard.foreign {
            self.foreign = None;
        }
        heard
    }
}

impl Kernel {
    /// Opens the kernel of the calling thread's network namespace, for use by threads in that namespace.
    ///
    /// # Errors
    /// When there is no rtnetlink, or without CAP_NET_ADMIN.
    pub fn open(marks: Marks) -> Result<Kernel, KernelError> {
        let (filter, xfrm) = match &marks {
            Marks::Node => (open_filter()?, Xfrm::open_if_loaded()),
            Marks::Pod(_) => (None, None),
        };
        Ok(Kernel {
            filter,
            xfrm,
            programs: None,
            former_programs: None,
            requests: Rtnl::open()?,
            listener: Listener::open()?,
            links: Links::new(marks),
            ipv6: Path::new("/proc/sys/net/ipv6").exists(),
            announcer: Announcer::default(),
            adopted: BTreeMap::new(),
            settings: Settings::default(),
            netns: None,
            can_reach_target: None,
            route_dependencies: RouteDependencies::default(),
            foreign_routes: Vec::new(),
            told: BTreeSet::new(),
            watch: Watch::default(),
            pending: KernelEvents::default(),
            next_token: 1,
        })
    }

    /// Opens the kernel of another network namespace, for use by any thread.
    ///
    /// # Errors
    /// As [`Kernel::open`], and when the namespace cannot be entered.
    pub fn open_in(netns: BorrowedFd<'_>, marks: Marks) -> Result<Kernel, KernelError> {
        let keep = netns
            .try_clone_to_owned()
            .map_err(|source| NetnsError::System { action: "keep a descriptor of", source })?;
        let kernel = netns::run_in(netns, || Kernel::open(marks))??;
        Ok(Kernel { netns: Some(keep), ..kernel })
    }

    /// The families of which another network namespace has a default route, whoever made it.
    ///
    /// # Errors
    /// When the namespace cannot be entered or read.
    pub fn default_routes(netns: BorrowedFd<'_>) -> Result<BTreeSet<Family>, KernelError> {
        netns::run_in(netns, || {
            let mut rtnl = Rtnl::open()?;
            let mut found = BTreeSet::new();
            for family in Family::ALL {
                let dump = tables::dump_routes(&mut rtnl, family, None)?;
                let is_default = |message: &Message<'_>| match message.parse() {
                    Ok(RouteNetlinkMessage::NewRoute(route)) => {
                        route.header.destination_prefix_length == 0 && route.header.kind == RouteType::Unicast
                    }
                    _ => false,
                };
                if dump.messages().any(|message| is_default(&message)) {
                    found.insert(family);
                }
            }
            Ok(found)
        })?
    }

    /// Returns the name that the pod's end of a veth pair has in another network namespace, where it is known by its MAC
    /// address; None if it is not there.
    ///
    /// # Errors
    /// When the namespace cannot be entered or read.
    pub fn interface_with_mac(netns: BorrowedFd<'_>, mac: Mac) -> Result<Option<IfName>, KernelError> {
        netns::run_in(netns, || {
            let dump = Rtnl::open()?.dump(&tables::links())?;
            let mut links = dump.messages().filter_map(|message| LinkInfo::read(&message));
            // A bridge in the container may have the address of its port.
            let found = links.find(|link| link.kind == Some(LinkKind::Veth) && link.mac == Some(mac));
            Ok(found.map(|link| link.name))
        })?
    }

    /// Reads and writes sysctls below this folder instead of `/proc/sys`: in a container, below a mount of the host's. Call it
    /// before [`Kernel::save_settings_in`].
    pub fn use_sysctls_below(&mut self, folder: PathBuf) {
        self.settings = Settings::below(folder);
    }

    /// The folder that sysctls are read and written below.
    pub fn sysctl_folder(&self) -> &Path {
        self.settings.folder()
    }

    /// Keeps the value that a sysctl had before we first changed it in this JSON file, an object of paths below
    /// `/proc/sys` to values. A sysctl whose old value cannot be kept is not changed.
    pub fn save_settings_in(&mut self, path: PathBuf) {
        self.settings.save_in(path);
    }

    /// Records in this file which families' forwarding the agent has switched on. The file must not outlive a boot.
    pub fn note_forwarding_in(&mut self, path: PathBuf) {
        self.settings.note_forwarding_in(path);
    }

    /// Sets Docker's `FORWARD` policy where the agent has switched forwarding on. That happens once, so that an administrator can
    /// change the policy afterwards.
    pub(crate) fn follow_forwarding(&mut self) {
        let Some(filter) = &mut self.filter else { return };
        for family in filter.ruleset.settle_drops(self.settings.switched_on()) {
            if let Err(error) = self.settings.forget_switched_on(family) {
                tracing::warn!("cannot record that the {family} policy of FORWARD was set: {error}");
            }
        }
    }

    pub(crate) fn update_docker_host(&mut self, update: impl FnOnce(&mut DockerHost)) {
        if let Some(filter) = &mut self.filter {
            self.pending.ruleset_stale |= filter.ruleset.update_host(update);
        }
    }

    /// Takes a namespace in, so that [`tartan_dataplane::Peer`] can name it. It stays alive until it is released.
    pub fn adopt(&mut self, netns: OwnedFd) -> NetnsToken {
        let token = NetnsToken(self.next_token);
        self.next_token += 1;
        self.adopted.insert(token, netns);
        token
    }

    /// Lets go of a namespace; nothing happens if the token is unknown.
    pub fn release(&mut self, token: NetnsToken) {
        self.adopted.remove(&token);
    }

    /// The namespace that a token stands for.
    pub fn netns(&self, token: NetnsToken) -> Option<BorrowedFd<'_>> {
        self.adopted.get(&token).map(AsFd::as_fd)
    }

    /// Reads everything of ours, and these sysctls; one that the kernel does not have is left out. Notices of before are
    /// dropped, those about the underlay too: look at the uplink after this.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    pub fn read(&mut self, sysctls: &[SysctlKey]) -> Result<KernelState, KernelError> {
        self.listener.drain(|_| ());
        self.pending = KernelEvents::default();
        sysctls.iter().for_each(|key| self.listen_to(key));
        let seen = self.read_links()?;
        let mut rows = self.read_ruleset()?;
        rows.extend(self.read_policy()?);
        rows.extend(self.xfrm.as_mut().map_or(Ok(Vec::new()), Xfrm::read)?);
        rows.extend(seen.iter().filter_map(|seen| self.links.row(seen)).map(Row::Link));
        rows.extend(self.read_qdiscs()?);
        rows.extend(self.read_addresses()?);
        rows.extend(self.read_neighbors()?);
        rows.extend(self.read_fdb(&seen)?);
        rows.extend(self.read_routes()?);
        let netns = self.netns.as_ref().map(AsFd::as_fd);
        let settings = self.settings.read(netns, sysctls)?;
        self.settings.keep(&settings);
        rows.extend(settings.into_iter().map(Row::Sysctl));
        self.guard_all(&seen, &mut rows);
        // All at once: a tree that grows by and by, in order, is half empty.
        Ok(KernelState { rows: rows.into_iter().collect(), foreign: self.links.foreign().collect() })
    }

    /// Has the kernel take note of these links' carrier at once: see [`Rtnl::sync_carrier`].
    pub fn sync_carrier<'a>(&mut self, links: impl IntoIterator<Item = &'a IfName>) {
        links.into_iter().for_each(|link| self.requests.sync_carrier(link));
    }

    /// Reads one setting, and tells of its changes from now on as far as they can be known; None where the kernel has
    /// no such setting or does not let it be read.
    pub fn read_sysctl(&mut self, key: &SysctlKey) -> Option<Row> {
        self.listen_to(key);
        let netns = self.netns.as_ref().map(AsFd::as_fd);
        let mut found = self.settings.read(netns, std::slice::from_ref(key)).ok()?;
        self.settings.keep(&found);
        found.pop().map(Row::Sysctl)
    }

    /// Waits until changes that the kernel tells of are complete. It reports first that an address goes, and then changes the routes
    /// with that source (net/ipv6/addrconf.c, `ipv6_del_addr`; net/ipv4/devinet.c, `__inet_del_ifa`); routes can be read meanwhile.
    /// A request to change a link waits for its turn behind that, also one that changes nothing.
    fn wait_for_changes(&mut self) {
        let nothing = RouteNetlinkMessage::SetLink(link_by_index(LOOPBACK));
        // If it is refused, it has waited all the same.
        self.requests.request(vec![Request::new(nothing, 0)]);
    }

    /// Reads our routes of both families, and those of others that have to go. The links must have been read before, and
    /// notices be heard.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    pub fn read_routes(&mut self) -> Result<Vec<Row>, KernelError> {
        self.wait_for_changes();
        self.route_dependencies.clear();
        self.foreign_routes.clear();
        let ours = (!self.links.is_node()).then_some(RouteProtocol::Other(PROTOCOL));
        let mut rows = Vec::new();
        for family in Family::ALL {
            let dump = tables::dump_routes(&mut self.requests, family, ours)?;
            for message in dump.messages() {
                let is_ours = message.byte(5) == PROTOCOL;
                // struct rtmsg has the protocol at 5. What is no route by a link of ours is not parsed.
                if !is_ours && !leaves_by_ours(&message, &self.links) {
                    continue;
                }
                let Ok(RouteNetlinkMessage::NewRoute(route)) = message.parse() else { continue };
                if is_ours {
                    rows.extend(self.links.route(&route));
                } else {
                    self.foreign_routes.extend(self.links.foreign_route(&route));
                }
            }
        }
        rows.iter().for_each(|route| self.route_dependencies.add(route));
        let is_alone = |route: &&Route| !self.route_dependencies.has((route.dst, route.metric));
        rows.extend(self.foreign_routes.iter().filter(is_alone).cloned());
        Ok(rows.into_iter().map(Row::Route).collect())
    }

    /// Reads our nftables.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    pub fn read_ruleset(&mut self) -> Result<Vec<Row>, KernelError> {
        let Some(filter) = &mut self.filter else { return Ok(Vec::new()) };
        // What was heard of the other table is not read by this.
        self.pending.policy_stale |= filter.hear().policy_stale;
        filter.ruleset.read()
    }

    /// Reads our table of policies.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    pub fn read_policy(&mut self) -> Result<Vec<Row>, KernelError> {
        let Some(filter) = &mut self.filter else { return Ok(Vec::new()) };
        let heard = filter.hear();
        self.pending.rows.extend(heard.rows);
        self.pending.ruleset_stale |= heard.stale;
        self.pending.policy_stale = false;
        Ok(filter.policy.read()?.into_iter().map(Row::Policy).collect())
    }

    /// Writes our nftables as ordinary tables, as on a kernel before 6.9: others can change them, and are told of.
    pub fn own_no_tables(&mut self) {
        if let Some(filter) = &mut self.filter {
            filter.ruleset.own_no_tables();
            filter.policy.own_no_tables();
        }
    }

    /// What the guards refused since their counters were made; a counter goes a day after its last packet.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    pub fn denied(&mut self) -> Result<Vec<Denied>, KernelError> {
        let mut denied = self.filter.as_mut().map_or(Ok(Vec::new()), |filter| filter.ruleset.denied())?;
        denied.extend(self.programs.as_ref().map_or(Ok(Vec::new()), Programs::denied)?);
        Ok(denied)
    }

    /// Has the kernel track TCP connections that began before it tracked any; returns how many more those are.
    ///
    /// # Errors
    /// When it takes none.
    pub fn track(&mut self, connections: &[TcpConnection]) -> Result<usize, KernelError> {
        self.filter.as_mut().map_or(Ok(0), |filter| filter.policy.track(connections))
    }

    /// The connections that both ends use: TCP that is open at one side at least, and UDP that was answered.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    pub fn connections(&mut self) -> Result<Vec<Connection>, KernelError> {
        self.filter.as_mut().map_or(Ok(Vec::new()), |filter| filter.policy.connections())
    }

    /// How many packets policies refused in each direction since their table was made, and how many that are a part of no
    /// connection.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    pub fn denied_by_policies(&mut self) -> Result<Vec<(Option<Direction>, u64)>, KernelError> {
        self.filter.as_mut().map_or(Ok(Vec::new()), |filter| filter.policy.denied())
    }

    /// The chains of others that forwarded packets pass. They are read anew only if they may have changed.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    pub fn foreign_chains(&mut self) -> Result<&[ForeignChain], KernelError> {
        self.receive_events();
        let Some(filter) = &mut self.filter else { return Ok(&[]) };
        if filter.foreign.is_none() {
            filter.foreign = Some(filter.ruleset.foreign()?);
        }
        Ok(filter.foreign.as_deref().unwrap_or_default())
    }

    /// The kernel has notices for forwarding; other settings are watched by their files.
    fn listen_to(&mut self, key: &SysctlKey) {
        if let SysctlKey::AcceptRa(_) = key {
            self.watch.add(self.netns.as_ref().map(AsFd::as_fd), self.settings.folder(), key);
        }
        self.told.insert(key.clone());
    }

    /// Descriptors of which one is readable when the kernel tells something; what [`Kernel::apply`] did can wait in
    /// [`Kernel::poll_events`] without them.
    pub fn event_fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let filter = self.filter.as_ref().map(|filter| filter.listener.as_fd());
        let xfrm = self.xfrm.as_ref().map(AsFd::as_fd);
        [Some(self.listener.as_fd()), filter, xfrm, self.watch.fd()].into_iter().flatten()
    }

    /// What the kernel told since the last time; never waits. The kernel tells before it acknowledges, so what
    /// [`Kernel::apply`] did is among it as soon as that returns.
    pub fn poll_events(&mut self) -> KernelEvents {
        self.receive_events();
        std::mem::take(&mut self.pending)
    }

    pub(crate) fn receive_events(&mut self) {
        let mut hearing = EventDecoder {
            links: &mut self.links,
            route_dependencies: &mut self.route_dependencies,
            foreign_routes: &mut self.foreign_routes,
            can_reach_target: self.can_reach_target,
            told: &mut self.told,
            notices: &mut self.pending,
            other_files: Vec::new(),
            classifiers: BTreeSet::new(),
        };
        let whole = self.listener.drain(|message| hearing.decode(message));
        let EventDecoder { other_files, classifiers, .. } = hearing;
        self.guard_again(&classifiers);
        self.pending.lost |= !whole;
        if let Some(filter) = &mut self.filter {
            let heard = filter.hear();
            self.pending.rows.extend(heard.rows);
            self.pending.ruleset_stale |= heard.stale;
            self.pending.policy_stale |= heard.policy_stale;
        }
        if let Some(xfrm) = &mut self.xfrm {
            xfrm.hear(&mut self.pending);
        }
        other_files.iter().for_each(|key| self.watch.forget(key));
        for key in self.watch.drain().into_iter().chain(other_files) {
            let row = self.read_sysctl(&key);
            self.pending.rows.extend(row.map(Notice::Is));
        }
    }

    /// Asks for things that the kernel tells of later than it acknowledges them, and takes the answers for notices.
    pub(crate) fn hear_at_once(&mut self, requests: Vec<Request>) {
        self.receive_events();
        let mut hearing = EventDecoder {
            links: &mut self.links,
            route_dependencies: &mut self.route_dependencies,
            foreign_routes: &mut self.foreign_routes,
            can_reach_target: self.can_reach_target,
            told: &mut self.told,
            notices: &mut self.pending,
            other_files: Vec::new(),
            classifiers: BTreeSet::new(),
        };
        self.requests.exchange(requests, |_, message| hearing.decode(message));
        let classifiers = hearing.classifiers;
        self.guard_again(&classifiers);
    }

    /// Learns all links before any row of them is made, as a port may come before its bridge.
    fn read_links(&mut self) -> Result<Vec<LinkInfo>, KernelError> {
        let dump = self.requests.dump(&tables::links())?;
        let seen: Vec<LinkInfo> = dump.messages().filter_map(|message| LinkInfo::read(&message)).collect();
        self.links.clear();
        for link in &seen {
            self.links.learn(link);
        }
        Ok(seen)
    }

    fn read_qdiscs(&mut self) -> Result<Vec<Row>, KernelError> {
        let dump = match self.requests.dump(&qdisc::all()) {
            // A kernel without them (CONFIG_NET_SCHED) limits nothing.
            Err(KernelError::Refused { source, .. }) if source.errno == libc::EOPNOTSUPP => Dump::default(),
            other => other?,
        };
        let told = dump.messages().filter_map(|message| qdisc::notice(&message, &self.links));
        let row = |notice| if let Notice::Is(row) = notice { Some(row) } else { None };
        Ok(told.filter_map(row).collect())
    }

    fn read_addresses(&mut self) -> Result<Vec<Row>, KernelError> {
        let mut rows = Vec::new();
        for family in Family::ALL {
            let dump = self.requests.dump(&tables::addresses(family))?;
            rows.extend(parsed(&dump).filter_map(|message| match message {
                RouteNetlinkMessage::NewAddress(address) => self.links.address(&address).map(Row::Address),
                _ => None,
            }));
        }
        Ok(rows)
    }

    fn read_neighbors(&mut self) -> Result<Vec<Row>, KernelError> {
        let mut rows = Vec::new();
        for family in Family::ALL {
            let dump = self.requests.dump(&tables::neighbors(family))?;
            rows.extend(parsed(&dump).filter_map(|message| match message {
                RouteNetlinkMessage::NewNeighbour(entry) => self.links.neighbor(&entry)?.1.map(Row::Neighbor),
                _ => None,
            }));
        }
        Ok(rows)
    }

    /// The entries of a segment's bridge are told with its ports.
    fn read_fdb(&mut self, seen: &[LinkInfo]) -> Result<Vec<Row>, KernelError> {
        let ours = seen.iter().filter(|link| match link.kind {
            Some(LinkKind::Vxlan { .. }) => true,
            Some(LinkKind::Bridge) => false,
            _ => link.in_segment,
        });
        let mut rows = Vec::new();
        for device in ours.filter(|link| self.links.ours(link.index).is_some()) {
            let dump = self.requests.dump(&tables::fdb(device.index))?;
            rows.extend(parsed(&dump).filter_map(|message| match message {
                RouteNetlinkMessage::NewNeighbour(entry) => self.links.fdb(&entry),
                _ => None,
            }));
        }
        Ok(rows)
    }
}

/// None where the kernel has no netfilter netlink.
fn open_filter() -> Result<Option<Filter>, KernelError> {
    match Filter::open() {
        Err(KernelError::Socket(error)) if error.raw_os_error() == Some(libc::EPROTONOSUPPORT) => Ok(None),
        other => other.map(Some),
    }
}

/// What the library cannot read is nothing that we made.
pub(crate) fn parsed(dump: &Dump) -> impl Iterator<Item = RouteNetlinkMessage> {
    dump.messages().filter_map(|message| message.parse().ok())
}
