//! [`Kernel`], the handle for one network namespace: opens the sockets, reads the state and receives notifications.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::RouteType;
use tartan_bpf::{BpfError, CacheUsage, Pins, Subject};
use tartan_dataplane::policy::Direction;
use tartan_dataplane::{
    Connection, FastPathSetup, ForeignChain, ForeignNat, KernelState, LinkKind, NetnsToken, Notice,
    PublishedPort, Route, Row, Sysctl, SysctlKey,
};
use tartan_model::{Family, HostNetwork, IfName, Mac};

use crate::announce::Announcer;
use crate::events::{EventDecoder, KernelEvents, Listener};
use crate::fast_path::{Affected, FastPath, FastPathError, Neighbors, Node, Obstacles, obstacles};
use crate::marks::{LOOPBACK, Marks, PROTOCOL};
use crate::message::link_by_index;
use crate::programs::Programs;
use crate::read::{LinkInfo, Links};
use crate::route_dependencies::RouteDependencies;
use crate::routes::uses_owned_link;
use crate::sysctl::{FORWARDING_SWITCHES, Settings, Watch, in_namespace};
use crate::xfrm::Xfrm;
use crate::{CachedBytes, ConnectionEvents, FlowLogError};
use crate::{
    Denied, Dump, KernelError, Message, NetnsError, Refused, Request, Rtnl, TcpConnection, advertisements,
    netns, nft, qdisc, routing_rules, tables, tc,
};

/// Reads, changes and monitors the kernel's network state in one network namespace.
#[derive(Debug)]
pub struct Kernel {
    pub(crate) requests: Rtnl,
    pub(crate) links: Links,
    pub(crate) adopted: BTreeMap<NetnsToken, OwnedFd>,
    pub(crate) settings: Settings,
    /// Tartan's nftables tables. `None` in a pod, and if the kernel lacks nftables.
    pub(crate) filter: Option<Filter>,
    /// IPsec between nodes. Opened on first use, or at startup on a node whose XFRM module is already loaded.
    pub(crate) xfrm: Option<Xfrm>,
    /// Anti-spoofing BPF programs, if they are used instead of nftables rules.
    pub(crate) programs: Option<Programs>,
    /// BPF programs left by previous agents. They are removed once the equivalent nftables rules are in place.
    pub(crate) former_programs: Option<Pins>,
    pub(crate) fast_path: FastPath,
    /// The network namespace, if it differs from the process's own.
    pub(crate) netns: Option<OwnedFd>,
    /// The address from a `can-reach` uplink setting. A change of a route to this address may change the uplink.
    pub(crate) can_reach_target: Option<IpAddr>,
    pub(crate) host_network: HostNetwork,
    /// Whether the kernel supports IPv6. False if it was booted with `ipv6.disable=1`.
    pub(crate) ipv6: bool,
    /// The families for which the kernel was built without routing rules, as of the last read.
    pub(crate) single_table_families: BTreeSet<Family>,
    pub(crate) announcer: Announcer,
    listener: Listener,
    route_dependencies: RouteDependencies,
    /// Routes that other programs have added on Tartan's links.
    foreign_routes: Vec<Route>,
    /// Sysctls that the caller has read. Only changes to these are reported as events.
    subscribed_sysctls: BTreeSet<SysctlKey>,
    watch: Watch,
    /// True if a watched sysctl that is not a row has been written.
    is_sysctl_written: bool,
    /// Events that were received but not yet returned by [`Kernel::poll_events`].
    pub(crate) pending: KernelEvents,
    next_token: u64,
}

/// Writes Tartan's nftables tables and receives their notifications.
#[derive(Debug)]
pub(crate) struct Filter {
    pub(crate) ruleset: nft::Ruleset,
    pub(crate) policy: nft::Policy,
    listener: nft::Listener,
    /// Cache of other programs' chains that filter forwarded packets. `None` if they must be read again.
    foreign: Option<Vec<ForeignChain>>,
    /// Cache of the findings in other programs' NAT rules, with the ports that were checked. It is cleared with `foreign`.
    foreign_nat: Option<(Vec<PublishedPort>, ForeignNat)>,
    /// They are read together with `foreign`.
    flowtables: Vec<String>,
    inspection: nft::Inspection,
}

impl Filter {
    fn open() -> Result<Filter, KernelError> {
        let policy = nft::Policy::open()?;
        // Subscribe to notifications before anything is read, so that no change is missed.
        let listener = nft::Listener::open(policy.writer.nft.port_id())?;
        Ok(Filter {
            ruleset: nft::Ruleset::open()?,
            policy,
            listener,
            foreign: None,
            foreign_nat: None,
            flowtables: Vec::new(),
            inspection: nft::Inspection::default(),
        })
    }

    /// Returns the nftables changes reported since the last call.
    fn drain_notifications(&mut self, fast_path: &mut FastPath) -> nft::Changes {
        let changes = self.listener.drain(&self.ruleset.tables, &mut self.inspection);
        if changes.foreign {
            (self.foreign, self.foreign_nat) = (None, None);
        }
        if self.inspection.is_outdated() {
            fast_path.pause();
        }
        if changes.concerns_any_flow {
            fast_path.invalidate(Affected::All);
        }
        changes
    }
}

impl Kernel {
    /// Opens the calling thread's network namespace. Only threads in that namespace may use the result.
    ///
    /// # Errors
    /// Fails if rtnetlink is unavailable, or without `CAP_NET_ADMIN`.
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
            fast_path: FastPath::default(),
            requests: Rtnl::open()?,
            listener: Listener::open()?,
            links: Links::new(marks),
            ipv6: Path::new("/proc/sys/net/ipv6").exists(),
            single_table_families: BTreeSet::new(),
            announcer: Announcer::default(),
            adopted: BTreeMap::new(),
            settings: Settings::default(),
            netns: None,
            can_reach_target: None,
            host_network: HostNetwork::default(),
            route_dependencies: RouteDependencies::default(),
            foreign_routes: Vec::new(),
            subscribed_sysctls: BTreeSet::new(),
            watch: Watch::default(),
            is_sysctl_written: false,
            pending: KernelEvents::default(),
            next_token: 1,
        })
    }

    /// Opens another network namespace. Any thread may use the result.
    ///
    /// # Errors
    /// Fails like [`Kernel::open`], or if the namespace cannot be entered.
    pub fn open_in(netns: BorrowedFd<'_>, marks: Marks) -> Result<Kernel, KernelError> {
        let keep = netns
            .try_clone_to_owned()
            .map_err(|source| NetnsError::System { action: "keep a descriptor of", source })?;
        let kernel = netns::run_in(netns, || Kernel::open(marks))??;
        Ok(Kernel { netns: Some(keep), ..kernel })
    }

    /// Returns the address families that have a default route in a network namespace, regardless of who added the
    /// route.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered or read.
    pub fn default_routes(netns: BorrowedFd<'_>) -> Result<BTreeSet<Family>, KernelError> {
        netns::run_in(netns, || {
            let mut rtnl = Rtnl::open()?;
            let mut found = BTreeSet::new();
            for family in Family::ALL {
                let dump = tables::dump_routes(&mut rtnl, family)?;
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

    /// Returns the name of the veth interface with this MAC address in a network namespace, or `None` if there is none.
    /// This finds the pod's end of a veth pair after a container runtime has moved and renamed it.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered or read.
    pub fn interface_with_mac(netns: BorrowedFd<'_>, mac: Mac) -> Result<Option<IfName>, KernelError> {
        netns::run_in(netns, || {
            let dump = Rtnl::open()?.dump(&tables::links())?;
            let mut links = dump.messages().filter_map(|message| LinkInfo::read(&message));
            // Check the kind too: a bridge in the container may have inherited the MAC address of its port.
            let found = links.find(|link| link.kind == Some(LinkKind::Veth) && link.mac == Some(mac));
            Ok(found.map(|link| link.name))
        })?
    }

    /// Reads and writes sysctls under `folder` instead of `/proc/sys`. An agent in a container uses this to reach a
    /// mount of the host's sysctls. Call it before [`Kernel::save_settings_in`].
    pub fn use_sysctls_below(&mut self, folder: PathBuf) {
        self.settings = Settings::below(folder);
    }

    /// Returns the directory under which sysctls are read and written.
    pub fn sysctl_folder(&self) -> &Path {
        self.settings.folder()
    }

    /// Sets the JSON file in which each sysctl's original value is saved before Tartan first changes it. The file maps
    /// paths under `/proc/sys` to values. If the original value cannot be saved, the sysctl is not changed.
    pub fn save_settings_in(&mut self, path: PathBuf) {
        self.settings.save_in(path);
    }

    /// Sets the file that records for which address families the agent has enabled IP forwarding. The file must not
    /// survive a reboot.
    pub fn record_forwarding_in(&mut self, path: PathBuf) {
        self.settings.record_forwarding_in(path);
    }

    /// Sets a function that returns true if the user does not want Docker's DROP policy. It is called when the policy is due.
    pub fn keep_forward_policy_if(&mut self, is_declined: fn() -> bool) {
        if let Some(filter) = &mut self.filter {
            filter.ruleset.is_drop_declined = is_declined;
        }
    }

    /// Sets the policy of the `FORWARD` chain to DROP on a Docker host, for each family whose IP forwarding the agent
    /// enabled. Docker does this only if it enables forwarding itself. The policy is set once, so that an administrator
    /// can change it afterwards.
    pub(crate) fn settle_forwarding(&mut self) {
        self.read_forwarding();
        let due = self.filter.as_mut().map(|filter| filter.ruleset.apply_drop_policies());
        due.into_iter().flatten().for_each(|family| self.hand_over_forwarding(family));
    }

    /// Stops limiting the forwarding of a family, because another program now wants it or filters it.
    fn hand_over_forwarding(&mut self, family: Family) {
        if let Err(error) = self.settings.clear_enabled_forwarding(family) {
            tracing::warn!("cannot record that {family} forwarding is no longer limited: {error}");
        }
        self.read_forwarding();
    }

    /// Reports to the ruleset for which families forwarding is off, or is on only because of an agent.
    pub(crate) fn read_forwarding(&mut self) {
        let netns = self.netns.as_ref().map(AsFd::as_fd);
        let mut disabled = BTreeSet::new();
        for (family, key) in Family::ALL.into_iter().zip(FORWARDING_SWITCHES) {
            if self.settings.value(netns, &key) == Some(0) {
                disabled.insert(family);
            }
        }
        let enabled = self.settings.enabled_forwarding();
        self.update_host(|host| (host.enabled_forwarding, host.disabled_forwarding) = (enabled, disabled));
    }

    /// Keeps the host's links accepting router advertisements. `will_forward` is true if IPv6 forwarding is about to be enabled.
    pub(crate) fn keep_advertisements(&mut self, will_forward: bool) -> std::io::Result<()> {
        if !self.ipv6 || !self.links.is_node() {
            return Ok(());
        }
        let netns = self.netns.as_ref().map(AsFd::as_fd);
        // A link of the same name may be a new one.
        self.watch.forget_all(|key| matches!(key, SysctlKey::AcceptRa(_)));
        let keep = || advertisements::keep(&self.settings, &self.host_network.links, will_forward);
        for key in in_namespace(netns, keep).map_err(std::io::Error::other)?? {
            self.watch.add(netns, self.settings.folder(), &key);
        }
        // The second pass finds the writes that preceded the watches.
        in_namespace(netns, keep).map_err(std::io::Error::other)??;
        Ok(())
    }

    pub(crate) fn update_host(&mut self, update: impl FnOnce(&mut nft::HostState)) {
        if let Some(filter) = &mut self.filter {
            self.pending.ruleset_stale |= filter.ruleset.update_host(update);
        }
    }

    /// Registers a network namespace and returns a token by which a [`tartan_dataplane::Peer`] can refer to it. The
    /// namespace is kept alive until [`Kernel::release`] is called.
    pub fn adopt(&mut self, netns: OwnedFd) -> NetnsToken {
        let token = NetnsToken(self.next_token);
        self.next_token += 1;
        self.adopted.insert(token, netns);
        token
    }

    /// Closes a namespace registered with [`Kernel::adopt`]. Does nothing if the token is unknown.
    pub fn release(&mut self, token: NetnsToken) {
        self.adopted.remove(&token);
    }

    /// Returns the namespace registered under a token.
    pub fn netns(&self, token: NetnsToken) -> Option<BorrowedFd<'_>> {
        self.adopted.get(&token).map(AsFd::as_fd)
    }

    /// Reads all of Tartan's kernel objects and the given sysctls. Sysctls that the kernel lacks are omitted.
    ///
    /// Pending notifications are discarded, including those about the underlay, so detect the uplink again afterwards.
    ///
    /// # Errors
    /// Fails if the kernel's state cannot be read.
    pub fn read(&mut self, sysctls: &[SysctlKey]) -> Result<KernelState, KernelError> {
        self.listener.drain(|_| ());
        self.fast_path.invalidate(Affected::All);
        self.fast_path.note_all_links();
        self.pending = KernelEvents::default();
        sysctls.iter().for_each(|key| self.subscribe_to_sysctl(key));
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
        if self.links.is_node() {
            rows.extend(self.read_routing_rules()?);
        }
        let netns = self.netns.as_ref().map(AsFd::as_fd);
        let settings = self.settings.read(netns, sysctls)?;
        self.settings.save_loopback_values(&settings);
        rows.extend(settings.into_iter().map(Row::Sysctl));
        self.guard_all(&seen, &mut rows);
        // Build the B-tree in bulk: inserting sorted rows one at a time would leave its nodes half empty.
        Ok(KernelState { rows: rows.into_iter().collect(), foreign: self.links.foreign().collect() })
    }

    /// Makes the kernel process pending carrier changes of these links immediately. See [`Rtnl::sync_carrier`].
    pub fn sync_carrier<'a>(&mut self, links: impl IntoIterator<Item = &'a IfName>) {
        links.into_iter().for_each(|link| self.requests.sync_carrier(link));
    }

    /// Reads one sysctl and subscribes to its changes, where they can be detected. Returns `None` if the sysctl does
    /// not exist or is unreadable.
    pub fn read_sysctl(&mut self, key: &SysctlKey) -> Option<Row> {
        self.subscribe_to_sysctl(key);
        let netns = self.netns.as_ref().map(AsFd::as_fd);
        let mut found = self.settings.read(netns, std::slice::from_ref(key)).ok()?;
        self.settings.save_loopback_values(&found);
        found.pop().map(Row::Sysctl)
    }

    /// Waits until the kernel has completed the changes that it has already sent notifications for.
    ///
    /// The kernel reports the removal of an address first, and only then updates the routes that use it as their source
    /// (net/ipv6/addrconf.c, `ipv6_del_addr`; net/ipv4/devinet.c, `__inet_del_ifa`). A route dump can run in between. A
    /// request to change a link, even one that changes nothing, blocks until that update is done.
    fn wait_for_changes(&mut self) {
        let no_op = RouteNetlinkMessage::SetLink(link_by_index(LOOPBACK));
        // Ignore the result: a rejected request has waited too.
        self.requests.request(vec![Request::new(no_op, 0)]);
    }

    /// Reads Tartan's IPv4 and IPv6 routes, and the foreign routes on Tartan's links that must be removed. The links
    /// must have been read first, and the caller must be processing notifications.
    ///
    /// # Errors
    /// Fails if the routes cannot be read.
    pub fn read_routes(&mut self) -> Result<Vec<Row>, KernelError> {
        self.wait_for_changes();
        self.route_dependencies.clear();
        self.foreign_routes.clear();
        let mut rows = Vec::new();
        for family in Family::ALL {
            for message in parsed(&tables::dump_own_routes(&mut self.requests, family)?) {
                if let RouteNetlinkMessage::NewRoute(route) = message {
                    rows.extend(self.links.route(&route));
                }
            }
            if self.links.is_node() {
                self.record_foreign_routes(family)?;
            }
        }
        rows.iter().for_each(|route| self.route_dependencies.add(route));
        let is_unshadowed = |route: &&Route| !self.route_dependencies.has(route.key());
        rows.extend(self.foreign_routes.iter().filter(is_unshadowed).cloned());
        Ok(rows.into_iter().map(Row::Route).collect())
    }

    fn record_foreign_routes(&mut self, family: Family) -> Result<(), KernelError> {
        for message in tables::dump_routes(&mut self.requests, family)?.messages() {
            // Byte 5 of struct rtmsg is the protocol. Most routes are skipped without parsing them.
            if message.byte(5) != PROTOCOL
                && uses_owned_link(&message, &self.links)
                && let Ok(RouteNetlinkMessage::NewRoute(route)) = message.parse()
            {
                self.foreign_routes.extend(self.links.foreign_route(&route));
            }
        }
        Ok(())
    }

    /// Reads Tartan's routing rules, and records which families cannot have any.
    fn read_routing_rules(&mut self) -> Result<Vec<Row>, KernelError> {
        let found = routing_rules::dump(&mut self.requests)?;
        self.single_table_families = Family::ALL.into();
        let mut rows = Vec::new();
        for (family, message) in &found {
            self.single_table_families.remove(family);
            rows.extend(routing_rules::decode(message).map(Row::RoutingRule));
        }
        Ok(rows)
    }

    /// Reads Tartan's nftables ruleset, excluding the policy table.
    ///
    /// # Errors
    /// Fails if the ruleset cannot be read.
    pub fn read_ruleset(&mut self) -> Result<Vec<Row>, KernelError> {
        let Some(filter) = &mut self.filter else { return Ok(Vec::new()) };
        // Draining also consumes notifications for the policy table, which is not read here, so keep its stale flag.
        self.pending.policy_stale |= filter.drain_notifications(&mut self.fast_path).policy_stale;
        filter.ruleset.read()
    }

    /// Reads the nftables table that enforces network policies.
    ///
    /// # Errors
    /// Fails if the table cannot be read.
    pub fn read_policy(&mut self) -> Result<Vec<Row>, KernelError> {
        let Some(filter) = &mut self.filter else { return Ok(Vec::new()) };
        let changes = filter.drain_notifications(&mut self.fast_path);
        self.pending.rows.extend(changes.rows);
        self.pending.ruleset_stale |= changes.stale;
        self.pending.policy_stale = false;
        Ok(filter.policy.read()?.into_iter().map(Row::Policy).collect())
    }

    /// Writes Tartan's nftables tables without the owner flag, as on kernels before 6.9. Other processes can then
    /// change the tables, and their changes are reported as events.
    pub fn disable_table_ownership(&mut self) {
        if let Some(filter) = &mut self.filter {
            filter.ruleset.tables.writer.flags = 0;
            filter.policy.writer.flags = 0;
        }
    }

    /// Takes ownership of the nftables tables that a previous agent has left. Returns false if they still have an owner.
    pub fn adopt_tables(&mut self) -> bool {
        self.filter.as_mut().is_none_or(|filter| filter.ruleset.tables.adopt() && filter.policy.adopt())
    }

    /// Returns the sockets that own the tables. While any process has them open, no other program can change the tables.
    pub fn table_owners(&self) -> Vec<BorrowedFd<'_>> {
        let writers =
            self.filter.iter().flat_map(|filter| [&filter.ruleset.tables.writer, &filter.policy.writer]);
        writers.map(|writer| writer.nft.as_fd()).collect()
    }

    /// Returns the counters of packets dropped by the guards (anti-spoofing filters). A counter expires one day after
    /// its last packet.
    ///
    /// # Errors
    /// Fails if the counters cannot be read.
    pub fn denied(&mut self) -> Result<Vec<Denied>, KernelError> {
        let mut denied = self.filter.as_mut().map_or(Ok(Vec::new()), |filter| filter.ruleset.denied())?;
        denied.extend(self.programs.as_ref().map_or(Ok(Vec::new()), Programs::denied)?);
        Ok(denied)
    }

    /// Adds conntrack entries for TCP connections that were established before connection tracking was enabled. Returns
    /// the number of entries added.
    ///
    /// # Errors
    /// Fails if the kernel rejects an entry.
    pub fn track(&mut self, connections: &[TcpConnection]) -> Result<usize, KernelError> {
        self.filter.as_mut().map_or(Ok(0), |filter| filter.policy.track(connections))
    }

    /// Returns the active connections in conntrack: TCP connections that are open in at least one direction, and UDP
    /// flows that have seen a reply.
    ///
    /// # Errors
    /// Fails if conntrack cannot be read.
    pub fn connections(&mut self) -> Result<Vec<Connection>, KernelError> {
        self.filter.as_mut().map_or(Ok(Vec::new()), |filter| filter.policy.connections())
    }

    /// Returns the number of packets that policies have denied in each direction since the policy table was created.
    /// The entry without a direction counts packets that belong to no connection.
    ///
    /// # Errors
    /// Fails if the counters cannot be read.
    pub fn denied_by_policies(&mut self) -> Result<Vec<(Option<Direction>, u64)>, KernelError> {
        self.filter.as_mut().map_or(Ok(Vec::new()), |filter| filter.policy.denied())
    }

    /// Returns other programs' nftables chains that forwarded packets traverse. The result is cached until the chains
    /// may have changed.
    ///
    /// # Errors
    /// Fails if the chains cannot be read.
    pub fn foreign_chains(&mut self) -> Result<&[ForeignChain], KernelError> {
        self.receive_events();
        let Some(filter) = &mut self.filter else { return Ok(&[]) };
        if filter.foreign.is_none() {
            filter.flowtables = nft::flowtables(filter.ruleset.nft())?;
            filter.foreign = Some(nft::foreign_chains(filter.ruleset.nft())?);
        }
        Ok(filter.foreign.as_deref().unwrap_or_default())
    }

    /// Returns which of these host ports other programs' NAT rules take, and kube-proxy's cluster ranges.
    ///
    /// # Errors
    /// Fails if the rules cannot be read.
    pub fn foreign_nat(&mut self, ports: &[PublishedPort]) -> Result<ForeignNat, KernelError> {
        self.receive_events();
        let Some(filter) = &mut self.filter else { return Ok(ForeignNat::default()) };
        let cached = filter.foreign_nat.take().filter(|(checked, _)| checked == ports);
        let found =
            cached.map_or_else(|| nft::foreign_nat(filter.ruleset.nft(), ports), |(_, found)| Ok(found))?;
        filter.foreign_nat = Some((ports.to_vec(), found.clone()));
        Ok(found)
    }

    /// Attaches the flow cache to the links of `setup` that exist, and removes it from all others. The first call also removes
    /// the programs of previous agents. Call [`Kernel::read`] before. Returns the links that have the cache.
    ///
    /// # Errors
    /// Fails if the node cannot use the cache. All packets then take the kernel's path.
    pub fn set_fast_path(
        &mut self,
        setup: Option<&FastPathSetup>,
    ) -> Result<BTreeSet<IfName>, FastPathError> {
        let mut node = Node {
            rtnl: &mut self.requests,
            links: &self.links,
            settings: &self.settings,
            netns: self.netns.as_ref().map(AsFd::as_fd),
            guards: self.programs.as_mut().map(|programs| &mut programs.guards),
            has_former_guards: self.former_programs.is_some(),
        };
        self.fast_path.apply(&mut node, setup)?;
        Ok(self.fast_path.attached_links().filter_map(|link| self.links.name(link).cloned()).collect())
    }

    /// Sets whether new links get the flow cache's qdisc as soon as they are created.
    pub fn expect_fast_path(&mut self, is_expected: bool) {
        self.fast_path.is_expected = is_expected;
    }

    /// Returns true if links or classifiers have changed since [`Kernel::set_fast_path`].
    pub fn is_fast_path_stale(&self) -> bool {
        self.fast_path.has_changed_links()
    }

    /// Returns the counters of the flow cache. They are zero while it is inactive.
    ///
    /// # Errors
    /// Fails if the counters cannot be read.
    pub fn fast_path_usage(&self) -> Result<CacheUsage, BpfError> {
        self.fast_path.usage()
    }

    /// Returns the bytes that the flow cache has forwarded for each connection, once it has been loaded.
    pub fn cached_bytes(&self) -> Option<CachedBytes> {
        self.fast_path.shared.bytes.clone()
    }

    /// Makes conntrack report connections with their times and bytes, in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if the kernel cannot do that.
    pub fn connection_events(&self) -> Result<ConnectionEvents, FlowLogError> {
        ConnectionEvents::open(&self.settings)
    }

    /// Returns true if a flow cache may have forwarded packets since the host started. Its qdisc stays on the uplink.
    pub fn has_had_fast_path(&mut self, uplink: &IfName) -> bool {
        let index = self.links.indexes().find(|(name, _)| *name == uplink).map(|(_, index)| index);
        index.is_some_and(|index| {
            tc::links_with_clsact(&mut self.requests).is_ok_and(|all| all.contains(&index))
        })
    }

    /// Returns the value of a sysctl, without subscribing to its changes. Returns `None` if it cannot be read.
    pub fn sysctl_value(&self, key: &SysctlKey) -> Option<u32> {
        self.settings.value(self.netns.as_ref().map(AsFd::as_fd), key)
    }

    /// Sets a sysctl that no row describes to 1, and makes [`Kernel::event_fds`] readable when it is written later.
    ///
    /// # Errors
    /// Fails if the sysctl does not exist or cannot be written.
    pub fn enable_sysctl(&mut self, key: &SysctlKey) -> Result<(), Refused> {
        let netns = self.netns.as_ref().map(AsFd::as_fd);
        self.settings.set(netns, &Sysctl { key: key.clone(), value: 1 })?;
        self.watch.add(netns, self.settings.folder(), key);
        Ok(())
    }

    /// Returns true if a sysctl of [`Kernel::enable_sysctl`] was written since the last call.
    pub fn take_sysctl_written(&mut self) -> bool {
        std::mem::take(&mut self.is_sysctl_written)
    }

    /// Removes the flows of these addresses from the flow cache.
    pub fn invalidate_flows(&mut self, addresses: &BTreeSet<IpAddr>) {
        let mut affected = Affected::default();
        addresses.iter().for_each(|address| affected.add(Some(vec![Subject::Address(*address)])));
        self.fast_path.invalidate(affected);
    }

    /// Sets a sysctl that no row describes. [`Kernel::release_sysctl`] restores it.
    ///
    /// # Errors
    /// Fails if the sysctl does not exist or cannot be written.
    pub fn set_sysctl(&mut self, sysctl: &Sysctl) -> Result<(), Refused> {
        self.settings.set(self.netns.as_ref().map(AsFd::as_fd), sysctl)
    }

    /// Returns true if this or a previous agent has changed a sysctl, and has not restored it.
    pub fn has_changed_sysctl(&self, key: &SysctlKey) -> bool {
        self.settings.before(key).is_some()
    }

    /// Restores the original value of a sysctl, if this or a previous agent has changed it.
    pub fn release_sysctl(&mut self, key: &SysctlKey) {
        self.watch.forget(key);
        if let Err(error) = self.settings.release(key) {
            tracing::warn!("cannot restore the sysctl {}: {error}", key.path());
        }
    }

    /// Returns other programs' nftables flowtables, each as "family table flowtable".
    ///
    /// # Errors
    /// Fails if nftables cannot be read.
    pub fn flowtables(&mut self) -> Result<Vec<String>, KernelError> {
        self.foreign_chains()?;
        Ok(self.filter.as_ref().map(|filter| filter.flowtables.clone()).unwrap_or_default())
    }

    /// Returns true if other programs' rules have changed since [`Kernel::cache_obstacles`] read them. The flow cache is then
    /// paused until the next [`Kernel::set_fast_path`].
    pub fn has_uninspected_rules(&self) -> bool {
        self.filter.as_ref().is_none_or(|filter| filter.inspection.is_outdated())
    }

    /// Returns the rules and hooks of other programs that the flow cache must not bypass.
    ///
    /// # Errors
    /// Fails if they cannot be read.
    pub fn cache_obstacles(&mut self) -> Result<Obstacles, KernelError> {
        let filter = self.filter.as_mut().ok_or(BpfError::NoNftables)?;
        let mut ports = BTreeSet::new();
        for (_, index) in self.links.indexes().filter(|(_, index)| self.links.ours(*index).is_some()) {
            if let Some(LinkKind::Vxlan { port, .. }) =
                self.links.summary(index).and_then(|link| link.kind.as_ref())
            {
                ports.insert(*port);
            }
        }
        let in_nftables = filter.inspection.run(filter.ruleset.nft(), ports)?;
        let mut elsewhere = || {
            let on_links = Obstacles {
                for_pods: obstacles::on_links(
                    &mut self.requests,
                    &self.links,
                    &mut self.fast_path.plain_bridges,
                )?,
                for_tunnels: None,
            };
            Ok::<Obstacles, KernelError>(obstacles::in_legacy_tables()?.or(on_links))
        };
        let elsewhere = match &self.netns {
            Some(netns) => netns::run_in(netns.as_fd(), elsewhere)??,
            None => elsewhere()?,
        };
        Ok(in_nftables.or(elsewhere))
    }

    /// Reports future changes of a sysctl as events, if the kernel sends netconf notifications for it.
    fn subscribe_to_sysctl(&mut self, key: &SysctlKey) {
        // A write that does not change a forwarding switch has no notification.
        if FORWARDING_SWITCHES.contains(key) {
            self.watch.add(self.netns.as_ref().map(AsFd::as_fd), self.settings.folder(), key);
        }
        self.subscribed_sysctls.insert(key.clone());
    }

    /// Returns the file descriptors to poll for kernel notifications. After [`Kernel::apply`], events may be pending in
    /// [`Kernel::poll_events`] even though no descriptor is readable.
    pub fn event_fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let filter = self.filter.as_ref().map(|filter| filter.listener.as_fd());
        let xfrm = self.xfrm.as_ref().map(AsFd::as_fd);
        [Some(self.listener.as_fd()), filter, xfrm, self.watch.fd()].into_iter().flatten()
    }

    /// Returns the events since the last call, without blocking. The kernel sends a notification before it acknowledges
    /// a request, so the effects of [`Kernel::apply`] are included as soon as that call returns.
    pub fn poll_events(&mut self) -> KernelEvents {
        self.receive_events();
        std::mem::take(&mut self.pending)
    }

    pub(crate) fn receive_events(&mut self) {
        let mut decoder = EventDecoder {
            links: &mut self.links,
            route_dependencies: &mut self.route_dependencies,
            foreign_routes: &mut self.foreign_routes,
            can_reach_target: self.can_reach_target,
            subscribed_sysctls: &mut self.subscribed_sysctls,
            notices: &mut self.pending,
            replaced_sysctls: Vec::new(),
            classifiers: BTreeSet::new(),
        };
        let mut affected = Affected::default();
        let is_complete = self.listener.drain(|message| {
            affected.add_message(&message, decoder.links, &mut self.fast_path.neighbors);
            if matches!(message.kind, libc::RTM_NEWQDISC | libc::RTM_NEWTFILTER) {
                self.fast_path.plain_bridges.clear();
            }
            decoder.decode(message);
        });
        let EventDecoder { replaced_sysctls, classifiers, .. } = decoder;
        if !is_complete {
            self.fast_path.neighbors = Neighbors::default();
            self.fast_path.plain_bridges.clear();
            affected = Affected::All;
        }
        self.fast_path.invalidate(affected);
        self.restore_guards(&classifiers);
        self.pending.lost |= !is_complete;
        if let Some(filter) = &mut self.filter {
            let changes = filter.drain_notifications(&mut self.fast_path);
            self.pending.rows.extend(changes.rows);
            self.pending.ruleset_stale |= changes.stale;
            self.pending.policy_stale |= changes.policy_stale;
        }
        if self.xfrm.as_mut().is_some_and(|xfrm| xfrm.receive_events(&mut self.pending)) {
            self.fast_path.invalidate(Affected::All);
        }
        replaced_sysctls.iter().for_each(|key| self.watch.forget(key));
        for key in replaced_sysctls {
            let row = self.read_sysctl(&key);
            self.pending.rows.extend(row.map(Notice::Present));
        }
        self.receive_sysctl_writes(true);
    }

    /// Reports the watched sysctls that were written, by other programs if `are_foreign` is true.
    pub(crate) fn receive_sysctl_writes(&mut self, are_foreign: bool) {
        for key in self.watch.drain() {
            if ConnectionEvents::SWITCHES.contains(&key) {
                self.is_sysctl_written = true;
                continue;
            }
            if matches!(key, SysctlKey::AcceptRa(_)) {
                self.pending.underlay = true;
                continue;
            }
            let row = self.read_sysctl(&key);
            let switch = Family::ALL.into_iter().zip(FORWARDING_SWITCHES).find(|(_, switch)| *switch == key);
            if let Some((family, _)) = switch
                && are_foreign
                && matches!(&row, Some(Row::Sysctl(row)) if row.value != 0)
            {
                self.hand_over_forwarding(family);
            }
            self.pending.rows.extend(row.map(Notice::Present));
        }
    }

    /// Sends queries and handles the replies as if they were notifications. This covers changes that the kernel reports
    /// late or not at all.
    pub(crate) fn query_as_events(&mut self, requests: Vec<Request>) {
        self.receive_events();
        let mut decoder = EventDecoder {
            links: &mut self.links,
            route_dependencies: &mut self.route_dependencies,
            foreign_routes: &mut self.foreign_routes,
            can_reach_target: self.can_reach_target,
            subscribed_sysctls: &mut self.subscribed_sysctls,
            notices: &mut self.pending,
            replaced_sysctls: Vec::new(),
            classifiers: BTreeSet::new(),
        };
        self.requests.exchange(requests, |_, message| decoder.decode(message));
        let classifiers = decoder.classifiers;
        self.restore_guards(&classifiers);
    }

    /// Reads all links into the link table. This must finish before any link is converted to a row, because the dump
    /// may list a port before its bridge.
    pub(crate) fn read_links(&mut self) -> Result<Vec<LinkInfo>, KernelError> {
        let dump = self.requests.dump(&tables::links())?;
        let seen: Vec<LinkInfo> = dump.messages().filter_map(|message| LinkInfo::read(&message)).collect();
        self.links.clear();
        for link in &seen {
            self.links.insert(link);
        }
        Ok(seen)
    }

    fn read_qdiscs(&mut self) -> Result<Vec<Row>, KernelError> {
        let dump = qdisc::dump(&mut self.requests)?;
        let notices = dump.messages().filter_map(|message| qdisc::notice(&message, &self.links));
        let row = |notice| if let Notice::Present(row) = notice { Some(row) } else { None };
        Ok(notices.filter_map(row).collect())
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
        let (mut rows, mut neighbors) = (Vec::new(), Neighbors::default());
        neighbors.is_complete = true;
        for family in Family::ALL {
            let dump = self.requests.dump(&tables::neighbors(family))?;
            dump.messages().for_each(|message| _ = neighbors.update(&message));
            rows.extend(parsed(&dump).filter_map(|message| match message {
                RouteNetlinkMessage::NewNeighbour(entry) => self.links.neighbor(&entry)?.1.map(Row::Neighbor),
                _ => None,
            }));
        }
        self.fast_path.neighbors = neighbors;
        Ok(rows)
    }

    /// Reads the FDB entries of Tartan's VXLAN devices and of bridge ports that lead to other nodes. A bridge itself is
    /// skipped, because its entries are dumped with its ports.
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

/// Opens the nftables sockets. Returns `None` if the kernel lacks netfilter netlink.
fn open_filter() -> Result<Option<Filter>, KernelError> {
    match Filter::open() {
        Err(KernelError::Socket(error)) if error.raw_os_error() == Some(libc::EPROTONOSUPPORT) => Ok(None),
        other => other.map(Some),
    }
}

/// Parses the messages of a dump. Messages that the library cannot parse are skipped: Tartan creates no such objects.
pub(crate) fn parsed(dump: &Dump) -> impl Iterator<Item = RouteNetlinkMessage> {
    dump.messages().filter_map(|message| message.parse().ok())
}
