//! The agent's handle to the simulated kernel.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::rc::Rc;

use tartan_dataplane::policy::Direction;
use tartan_dataplane::{
    Connection, ForeignChain, ForeignLink, KernelState, Key, NetnsToken, Notice, Row, Step, StepError,
    SysctlKey,
};
use tartan_kernel::netns::{self, NetnsId};
use tartan_kernel::{
    DenialLog, Denied, FdbUsage, KernelError, KernelEvents, NetnsError, RouteMatch, TcpConnection,
};
use tartan_model::{
    Endpoint, Family, IfName, InterfaceAddress, Mac, NoUplink, RouterLink, Uplink, UplinkChoice,
};
use tartan_reconcile::Dataplane;
use tartand::kernel::NodeKernel;

use super::machine::Machine;

/// A handle to the simulated kernel, for the node's network namespace or for a pod's.
pub struct FakeKernel {
    machine: Rc<RefCell<Machine>>,
    netns: NetnsId,
    /// The interface that Tartan manages in a pod's namespace. `None` for the node's namespace, where Tartan manages all rows.
    interface: Option<IfName>,
    /// The state that was last reported to the agent. `version` is the machine's version at that time.
    reported: KernelState,
    version: u64,
    adopted: BTreeMap<NetnsToken, OwnedFd>,
    tokens: u64,
}

impl FakeKernel {
    pub(super) fn of_node(machine: Rc<RefCell<Machine>>) -> FakeKernel {
        let own = machine.borrow().own;
        FakeKernel::open(machine, own, None)
    }

    fn open(machine: Rc<RefCell<Machine>>, netns: NetnsId, interface: Option<IfName>) -> FakeKernel {
        FakeKernel {
            machine,
            netns,
            interface,
            reported: KernelState::default(),
            version: 0,
            adopted: BTreeMap::new(),
            tokens: 0,
        }
    }

    /// Returns the namespace's state. In a pod, all links except the managed interface appear as foreign links.
    fn state(&self) -> KernelState {
        let mut state = self.machine.borrow().state(&self.netns).cloned().unwrap_or_default();
        if let Some(interface) = &self.interface {
            let links = state.rows.iter().filter_map(|row| match row {
                Row::Link(link) if link.name != *interface => {
                    Some((link.name.clone(), ForeignLink { up: link.up }))
                }
                _ => None,
            });
            state.foreign.extend(links);
            state.rows.retain(|row| row.links().chain(name_of(row)).any(|link| link == interface));
        }
        state
    }

    fn rows(&self, is_wanted: impl Fn(&&Row) -> bool) -> Result<Vec<Row>, KernelError> {
        self.check_readable()?;
        Ok(self.state().rows.iter().filter(is_wanted).cloned().collect())
    }

    fn check_readable(&self) -> Result<(), KernelError> {
        let is_readable = self.interface.is_some() || self.machine.borrow().is_readable;
        if is_readable { Ok(()) } else { Err(KernelError::DumpInterrupted) }
    }

    /// Returns the machine's current version. The node's handle also records it as received by the agent.
    fn receive(&mut self) -> u64 {
        let mut machine = self.machine.borrow_mut();
        if self.interface.is_none() {
            machine.received = machine.version;
        }
        machine.version
    }
}

fn name_of(row: &Row) -> Option<&IfName> {
    if let Row::Link(link) = row { Some(&link.name) } else { None }
}

/// Returns the notifications that the kernel would send for the change from `before` to `now`.
fn notifications(before: &KernelState, now: &KernelState) -> KernelEvents {
    let differing = before.rows.missing_from(&now.rows).map(Row::key);
    let gone: Vec<Key> = differing.filter(|key| now.rows.get(key).is_none()).collect();
    // The kernel sends no notification for routes that are deleted along with an address. For routes deleted along with a link,
    // the link's notification is enough.
    let routes_stale = gone.iter().any(|key| matches!(key, Key::Address(..)));
    let reported = gone.into_iter().filter(|key| !(routes_stale && matches!(key, Key::Route(..))));
    let links = before.foreign.keys().filter(|link| !now.foreign.contains_key(*link));
    let foreign = now.foreign.iter().filter(|(name, link)| before.foreign.get(*name) != Some(*link));
    let rows = reported
        .chain(links.cloned().map(Key::Link))
        .map(Notice::Gone)
        .chain(foreign.map(|(name, link)| Notice::Foreign(name.clone(), *link)))
        .chain(now.rows.missing_from(&before.rows).cloned().map(Notice::Present));
    KernelEvents { rows: rows.collect(), routes_stale, ..KernelEvents::default() }
}

impl Dataplane for FakeKernel {
    fn read(&mut self, _: &[SysctlKey]) -> Result<KernelState, KernelError> {
        self.check_readable()?;
        self.version = self.receive();
        self.reported = self.state();
        Ok(self.reported.clone())
    }

    fn read_routes(&mut self) -> Result<Vec<Row>, KernelError> {
        self.rows(|row| matches!(row, Row::Route(_)))
    }

    fn read_ruleset(&mut self) -> Result<Vec<Row>, KernelError> {
        self.rows(|row| matches!(row, Row::Ruleset(_) | Row::Element(_)))
    }

    fn read_policy(&mut self) -> Result<Vec<Row>, KernelError> {
        self.rows(|row| matches!(row, Row::Policy(_)))
    }

    fn read_sysctl(&mut self, key: &SysctlKey) -> Option<Row> {
        let machine = self.machine.borrow();
        machine.state(&self.netns)?.rows.get(&Key::Sysctl(key.clone())).cloned()
    }

    fn apply(&mut self, steps: &[Step]) -> Vec<Result<(), StepError>> {
        let take = |step: &Step| {
            let peer = match step {
                Step::Create { row: Row::Link(link) } => link.peer.as_ref(),
                _ => None,
            };
            let peer = peer.and_then(|peer| netns::id(self.adopted.get(&peer.netns)?.as_fd()).ok());
            self.machine.borrow_mut().step(&self.netns, step, peer)
        };
        steps.iter().map(take).collect()
    }

    fn poll_events(&mut self) -> KernelEvents {
        let version = self.receive();
        let mut events = KernelEvents::default();
        if version != self.version {
            let state = self.state();
            events = notifications(&self.reported, &state);
            (self.reported, self.version) = (state, version);
        }
        if self.interface.is_none() {
            let mut machine = self.machine.borrow_mut();
            events.underlay = std::mem::take(&mut machine.underlay_changed);
            if std::mem::take(&mut machine.are_events_lost) {
                events = KernelEvents { lost: true, ..KernelEvents::default() };
            }
        }
        events
    }
}

impl NodeKernel for FakeKernel {
    type Pod = FakeKernel;

    /// Returns no descriptors, because tests call `tick` directly instead of polling.
    fn event_fds(&self) -> Vec<BorrowedFd<'_>> {
        Vec::new()
    }

    /// Returns the machine's only uplink, regardless of the configuration.
    fn uplink(
        &mut self,
        _: &UplinkChoice,
        _: Option<IpAddr>,
        _: Option<&Uplink>,
    ) -> Result<Result<Uplink, NoUplink>, KernelError> {
        self.check_readable()?;
        Ok(self.machine.borrow().uplink.clone())
    }

    /// Returns no links, because the simulated machine has only its uplink.
    fn router_links(&mut self, _: &[IpAddr]) -> Result<Vec<RouterLink>, KernelError> {
        Ok(Vec::new())
    }

    fn marks_addresses(&self) -> bool {
        true
    }

    fn is_guarded_by_programs(&self) -> bool {
        false
    }

    fn filters_bridged_packets(&self) -> bool {
        !self.machine.borrow().lacks_bridge_filter
    }

    fn adopt(&mut self, netns: OwnedFd) -> NetnsToken {
        self.tokens += 1;
        let token = NetnsToken(self.tokens);
        self.adopted.insert(token, netns);
        token
    }

    fn release(&mut self, netns: NetnsToken) {
        self.adopted.remove(&netns);
    }

    fn netns(&self, netns: NetnsToken) -> Option<BorrowedFd<'_>> {
        self.adopted.get(&netns).map(AsFd::as_fd)
    }

    fn open_netns(&self, path: &Path) -> Result<OwnedFd, NetnsError> {
        let path = path.to_owned();
        let file = File::open(&path);
        file.map(OwnedFd::from).map_err(|source| NetnsError::File { action: "open", path, source })
    }

    fn identify_netns(&self, netns: BorrowedFd<'_>) -> Result<Option<NetnsId>, NetnsError> {
        let id = netns::id(netns)?;
        Ok(self.machine.borrow().state(&id).map(|_| id))
    }

    fn own_netns(&self) -> Result<NetnsId, NetnsError> {
        Ok(self.machine.borrow().own)
    }

    fn open_pod(&self, netns: BorrowedFd<'_>, interface: IfName) -> Result<FakeKernel, KernelError> {
        Ok(FakeKernel::open(self.machine.clone(), netns::id(netns)?, Some(interface)))
    }

    fn pod_interface(&self, netns: BorrowedFd<'_>, mac: Mac) -> Result<Option<IfName>, KernelError> {
        let id = netns::id(netns)?;
        let machine = self.machine.borrow();
        let mut rows = machine.state(&id).into_iter().flat_map(|state| state.rows.iter());
        Ok(rows.find_map(|row| match row {
            Row::Link(link) if link.mac == mac => Some(link.name.clone()),
            _ => None,
        }))
    }

    /// Returns a placeholder descriptor, because nothing connects to a simulated socket.
    fn listen_in(&self, netns: BorrowedFd<'_>, _: &str) -> io::Result<UnixListener> {
        let id = netns::id(netns).map_err(io::Error::other)?;
        if self.machine.borrow().taken_sockets.contains(&id) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        Ok(OwnedFd::from(File::open("/dev/null")?).into())
    }

    fn default_routes(&self, netns: BorrowedFd<'_>) -> Result<BTreeSet<Family>, KernelError> {
        let id = netns::id(netns)?;
        let machine = self.machine.borrow();
        let rows = machine.state(&id).into_iter().flat_map(|state| state.rows.iter());
        let default = rows.filter_map(|row| match row {
            Row::Route(route) if route.dst.length() == 0 => Some(route.dst.family()),
            _ => None,
        });
        Ok(default.collect())
    }

    /// Does nothing, because simulated bridges carry no packets.
    fn announce(&mut self, _: &IfName, _: Mac, _: &[IpAddr]) {}

    /// Does nothing, because simulated links have no neighbors to notify.
    fn announce_own(&mut self, _: &IfName, _: &[InterfaceAddress]) {}

    /// Does nothing, because simulated links have no carrier state and no multicast groups.
    fn make_reachable(&mut self, _: &Endpoint, _: Option<&IfName>) {}

    fn tcp_connections(&self, _: BorrowedFd<'_>) -> Result<Vec<TcpConnection>, KernelError> {
        Ok(Vec::new())
    }

    fn own_tcp_connections(&self) -> Result<Vec<TcpConnection>, KernelError> {
        Ok(Vec::new())
    }

    fn connections(&mut self) -> Result<Vec<Connection>, KernelError> {
        Ok(Vec::new())
    }

    fn track(&mut self, _: &[TcpConnection]) -> Result<usize, KernelError> {
        Ok(0)
    }

    fn denied(&mut self) -> Result<Vec<Denied>, KernelError> {
        Ok(Vec::new())
    }

    fn denied_by_policies(&mut self) -> Result<Vec<(Option<Direction>, u64)>, KernelError> {
        Ok(Vec::new())
    }

    fn denial_log(&self) -> Result<DenialLog, KernelError> {
        Err(KernelError::Socket(io::ErrorKind::Unsupported.into()))
    }

    /// Returns the longest-prefix match among Tartan's routes. The simulation has no other routes.
    fn route_to(&mut self, address: IpAddr) -> Option<RouteMatch> {
        let state = self.state();
        let routes = state.rows.iter().filter_map(|row| match row {
            Row::Route(route) if route.table.is_main() && route.dst.contains(address) => Some(route),
            _ => None,
        });
        let best = routes.max_by_key(|route| (route.dst.length(), Reverse(route.metric)))?;
        let gateway = best.next_hops().first().map(|hop| hop.gateway);
        Some(RouteMatch { link: best.links().next().cloned(), gateway, dst: best.dst, table: 254 })
    }

    fn rule_to(&mut self, _: Family, _: u32) -> Option<u32> {
        None
    }

    fn foreign_chains(&mut self) -> Result<&[ForeignChain], KernelError> {
        Ok(&[])
    }

    fn sent(&mut self, _: &[IfName]) -> tartan_probe::Sent {
        tartan_probe::Sent::default()
    }

    fn last_used(&mut self, _: &IfName) -> Result<Vec<FdbUsage>, KernelError> {
        Ok(Vec::new())
    }
}
