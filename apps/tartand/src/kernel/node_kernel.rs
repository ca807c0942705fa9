//! What the agent needs of a node's kernel beside rows. Tests have a kernel made of data.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::Path;

use nix::sys::statfs::{NSFS_MAGIC, fstatfs};
use tartan_dataplane::policy::Direction;
use tartan_dataplane::{
    Connection, FastPathSetup, ForeignChain, ForeignNat, NetnsToken, PublishedPort, SysctlKey,
};
use tartan_kernel::netns::{self, NetnsId};
use tartan_kernel::{
    BpfError, CacheUsage, CachedBytes, ConnectionEvents, DenialLog, Denied, FastPathError, FdbUsage,
    FlowLogError, ForeignLimit, Kernel, KernelError, Marks, NetnsError, Refused, RouteMatch, TcpConnection,
    supports_address_protocol,
};
use tartan_model::{Cidr, Family, IfName, InterfaceAddress, Mac, NoUplink, RouterLink, Uplink, UplinkChoice};
use tartan_probe::Sent;
use tartan_reconcile::Dataplane;

/// A node's kernel.
pub trait NodeKernel: Dataplane {
    /// The kernel of a pod's network namespace.
    type Pod: Dataplane;

    /// Descriptors of which one is readable when the kernel reports something.
    fn event_fds(&self) -> Vec<BorrowedFd<'_>>;

    /// The link to the other nodes; the current one as long as it works.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    fn uplink(
        &mut self,
        choice: &UplinkChoice,
        address: Option<IpAddr>,
        current: Option<&Uplink>,
    ) -> Result<Result<Uplink, NoUplink>, KernelError>;

    /// The links that have one of these routers on a network of theirs.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    fn router_links(&mut self, routers: &[IpAddr]) -> Result<Vec<RouterLink>, KernelError>;

    /// Whether addresses show who made them (IFA_PROTO, Linux 5.18).
    fn marks_addresses(&self) -> bool;

    /// Whether BPF programs guard pods, and not rules of nftables.
    fn is_guarded_by_programs(&self) -> bool;

    /// Whether packets within a bridge pass the hooks of IP, as the module `br_netfilter` has them.
    fn filters_bridged_packets(&self) -> bool;

    /// Keeps a pod's namespace, so that a link can be made into it.
    fn adopt(&mut self, netns: OwnedFd) -> NetnsToken;

    /// Lets go of a namespace.
    fn release(&mut self, netns: NetnsToken);

    /// A namespace that was adopted.
    fn netns(&self, netns: NetnsToken) -> Option<BorrowedFd<'_>>;

    /// Opens a pod's namespace by its path.
    ///
    /// # Errors
    /// When there is none.
    fn open_netns(&self, path: &Path) -> Result<OwnedFd, NetnsError>;

    /// The identity of a namespace; None if the descriptor is of something else.
    ///
    /// # Errors
    /// When the descriptor cannot be asked.
    fn identify_netns(&self, netns: BorrowedFd<'_>) -> Result<Option<NetnsId>, NetnsError>;

    /// The identity of the node's own namespace.
    ///
    /// # Errors
    /// When it cannot be asked.
    fn own_netns(&self) -> Result<NetnsId, NetnsError>;

    /// Opens the kernel of a pod's namespace, where `interface` is ours.
    ///
    /// # Errors
    /// When the namespace cannot be entered.
    fn open_pod(&self, netns: BorrowedFd<'_>, interface: IfName) -> Result<Self::Pod, KernelError>;

    /// The name of the interface with a MAC address in a pod's namespace.
    ///
    /// # Errors
    /// When the namespace cannot be entered.
    fn pod_interface(&self, netns: BorrowedFd<'_>, mac: Mac) -> Result<Option<IfName>, KernelError>;

    /// Listens at an abstract name (unix(7)) in a pod's network namespace.
    ///
    /// # Errors
    /// When another process has the name, or the namespace cannot be entered.
    fn listen_in(&self, netns: BorrowedFd<'_>, name: &str) -> io::Result<UnixListener>;

    /// The families of which a pod has a default route.
    ///
    /// # Errors
    /// When the namespace cannot be read.
    fn default_routes(&self, netns: BorrowedFd<'_>) -> Result<BTreeSet<Family>, KernelError>;

    /// Tells the pods on a bridge which MAC address these addresses have from now on.
    fn announce(&mut self, bridge: &IfName, mac: Mac, addresses: &[IpAddr]);

    /// Tells neighbors on a link the MAC address of the node's own addresses there, if one of these has changed.
    fn announce_own(&mut self, link: &IfName, addresses: &[InterfaceAddress]);

    /// Has the kernel take note of these links' carrier at once.
    fn sync_carrier(&mut self, links: &[&IfName]);

    /// The TCP connections of a pod's namespace.
    ///
    /// # Errors
    /// When it cannot be entered.
    fn tcp_connections(&self, netns: BorrowedFd<'_>) -> Result<Vec<TcpConnection>, KernelError>;

    /// Those of the node's own namespace.
    ///
    /// # Errors
    /// When they cannot be read.
    fn own_tcp_connections(&self) -> Result<Vec<TcpConnection>, KernelError>;

    /// The connections that the node's kernel tracks and both ends use.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    fn connections(&mut self) -> Result<Vec<Connection>, KernelError>;

    /// Has the node's kernel track connections that began before it tracked any; returns how many more those are.
    ///
    /// # Errors
    /// When it takes none.
    fn track(&mut self, connections: &[TcpConnection]) -> Result<usize, KernelError>;

    /// What the guards refused.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    fn denied(&mut self) -> Result<Vec<Denied>, KernelError>;

    /// How many packets policies refused, by direction.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    fn denied_by_policies(&mut self) -> Result<Vec<(Option<Direction>, u64)>, KernelError>;

    /// Opens the log of the packets that policies refuse.
    ///
    /// # Errors
    /// When the kernel has none, or another program reads it.
    fn denial_log(&self) -> Result<DenialLog, KernelError>;

    /// The route that packets to an address take; None if there is none.
    fn route_to(&mut self, address: IpAddr) -> Option<RouteMatch>;

    /// Returns the routes of other programs that overlap these ranges. Returns none if the table cannot be read.
    fn foreign_routes_over(&mut self, _ranges: &[Cidr]) -> Vec<RouteMatch> {
        Vec::new()
    }

    /// The priority of the first rule of policy routing that leads to a table, as far as it can be known.
    fn rule_to(&mut self, family: Family, table: u32) -> Option<u32>;

    /// The chains of others that forwarded packets pass.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    fn foreign_chains(&mut self) -> Result<&[ForeignChain], KernelError>;

    /// Attaches the flow cache to these links, and removes it from all others. Returns the links that have it.
    ///
    /// # Errors
    /// Fails if the node cannot use the cache, which is the default for simulated kernels.
    fn set_fast_path(&mut self, _setup: Option<&FastPathSetup>) -> Result<BTreeSet<IfName>, FastPathError> {
        Err(FastPathError::Unsupported(None))
    }

    /// Returns true if links or classifiers have changed since the flow cache was set.
    fn is_fast_path_stale(&self) -> bool {
        false
    }

    /// Returns the counters of the flow cache.
    ///
    /// # Errors
    /// Fails if they cannot be read.
    fn fast_path_usage(&self) -> Result<CacheUsage, BpfError> {
        Ok(CacheUsage::default())
    }

    /// Returns the bytes that the flow cache has forwarded for each connection, once it has been loaded.
    fn cached_bytes(&self) -> Option<CachedBytes> {
        None
    }

    /// Makes conntrack report connections with their times and bytes.
    ///
    /// # Errors
    /// Fails if the kernel cannot do that, which is the default for simulated kernels.
    fn connection_events(&self) -> Result<ConnectionEvents, FlowLogError> {
        Err(FlowLogError::Unsupported)
    }

    /// Returns true if a flow cache may have forwarded packets on this uplink since the host started.
    fn has_had_fast_path(&mut self, _uplink: &IfName) -> bool {
        false
    }

    /// Returns the value of a sysctl that no row describes. Simulated kernels have none.
    fn sysctl_value(&self, _key: &SysctlKey) -> Option<u32> {
        None
    }

    /// Sets such a sysctl to 1, and watches it.
    ///
    /// # Errors
    /// Fails if the sysctl does not exist or cannot be written.
    fn enable_sysctl(&mut self, _key: &SysctlKey) -> Result<(), Refused> {
        Ok(())
    }

    /// Returns true if a watched sysctl was written since the last call.
    fn take_sysctl_written(&mut self) -> bool {
        false
    }

    /// Restores the original value of such a sysctl.
    fn release_sysctl(&mut self, _key: &SysctlKey) {}

    /// Returns other programs' nftables flowtables.
    ///
    /// # Errors
    /// Fails if the kernel cannot be read.
    fn flowtables(&mut self) -> Result<Vec<String>, KernelError> {
        Ok(Vec::new())
    }

    /// Returns which of these host ports other programs' NAT rules take, and kube-proxy's cluster ranges.
    ///
    /// # Errors
    /// Fails if the kernel cannot be read.
    fn foreign_nat(&mut self, _ports: &[PublishedPort]) -> Result<ForeignNat, KernelError> {
        Ok(ForeignNat::default())
    }

    /// Returns true if an agent has enabled IP forwarding since the last boot, and no DROP policy was set for it.
    fn has_enabled_forwarding(&self) -> bool {
        false
    }

    /// Returns true if the result of [`NodeKernel::foreign_limit`] may have changed.
    fn has_unread_limits(&self) -> bool {
        false
    }

    /// Returns a rule of another program that the flow cache must not bypass.
    ///
    /// # Errors
    /// Fails if the kernel cannot be read.
    fn foreign_limit(&mut self) -> Result<Option<ForeignLimit>, KernelError> {
        Ok(None)
    }

    /// Returns what these devices have sent.
    fn sent(&mut self, devices: &[IfName]) -> Sent;

    /// When the forwarding entries of a tunnel's device were last used.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    fn last_used(&mut self, device: &IfName) -> Result<Vec<FdbUsage>, KernelError>;
}

impl NodeKernel for Kernel {
    type Pod = Kernel;

    fn event_fds(&self) -> Vec<BorrowedFd<'_>> {
        Kernel::event_fds(self).collect()
    }

    fn uplink(
        &mut self,
        choice: &UplinkChoice,
        address: Option<IpAddr>,
        current: Option<&Uplink>,
    ) -> Result<Result<Uplink, NoUplink>, KernelError> {
        Kernel::uplink(self, choice, address, current)
    }

    fn router_links(&mut self, routers: &[IpAddr]) -> Result<Vec<RouterLink>, KernelError> {
        Kernel::router_links(self, routers)
    }

    fn foreign_routes_over(&mut self, ranges: &[Cidr]) -> Vec<RouteMatch> {
        Kernel::foreign_routes_over(self, ranges)
            .inspect_err(|error| {
                tracing::warn!("cannot check the pools against this machine's routes: {error}")
            })
            .unwrap_or_default()
    }

    fn marks_addresses(&self) -> bool {
        supports_address_protocol()
    }

    fn is_guarded_by_programs(&self) -> bool {
        Kernel::is_guarded_by_programs(self)
    }

    fn filters_bridged_packets(&self) -> bool {
        Path::new("/proc/sys/net/bridge").exists()
    }

    fn adopt(&mut self, netns: OwnedFd) -> NetnsToken {
        Kernel::adopt(self, netns)
    }

    fn release(&mut self, netns: NetnsToken) {
        Kernel::release(self, netns);
    }

    fn netns(&self, netns: NetnsToken) -> Option<BorrowedFd<'_>> {
        Kernel::netns(self, netns)
    }

    fn open_netns(&self, path: &Path) -> Result<OwnedFd, NetnsError> {
        netns::open(path)
    }

    fn identify_netns(&self, netns: BorrowedFd<'_>) -> Result<Option<NetnsId>, NetnsError> {
        let id = netns::id(netns)?;
        let is_netns = fstatfs(netns).is_ok_and(|found| found.filesystem_type() == NSFS_MAGIC);
        Ok(is_netns.then_some(id))
    }

    fn own_netns(&self) -> Result<NetnsId, NetnsError> {
        netns::current().and_then(|own| netns::id(own.as_fd()))
    }

    fn open_pod(&self, netns: BorrowedFd<'_>, interface: IfName) -> Result<Kernel, KernelError> {
        let mut pod = Kernel::open_in(netns, Marks::Pod(interface))?;
        pod.use_sysctls_below(self.sysctl_folder().to_owned());
        Ok(pod)
    }

    fn pod_interface(&self, netns: BorrowedFd<'_>, mac: Mac) -> Result<Option<IfName>, KernelError> {
        Kernel::interface_with_mac(netns, mac)
    }

    fn listen_in(&self, netns: BorrowedFd<'_>, name: &str) -> io::Result<UnixListener> {
        let listen = || UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?);
        netns::run_in(netns, listen).map_err(io::Error::other)?
    }

    fn default_routes(&self, netns: BorrowedFd<'_>) -> Result<BTreeSet<Family>, KernelError> {
        Kernel::default_routes(netns)
    }

    fn announce(&mut self, bridge: &IfName, mac: Mac, addresses: &[IpAddr]) {
        Kernel::announce(self, bridge, mac, addresses);
    }

    fn announce_own(&mut self, link: &IfName, addresses: &[InterfaceAddress]) {
        Kernel::announce_own(self, link, addresses);
    }

    fn sync_carrier(&mut self, links: &[&IfName]) {
        Kernel::sync_carrier(self, links.iter().copied());
    }

    fn tcp_connections(&self, netns: BorrowedFd<'_>) -> Result<Vec<TcpConnection>, KernelError> {
        TcpConnection::all_in(netns)
    }

    fn own_tcp_connections(&self) -> Result<Vec<TcpConnection>, KernelError> {
        TcpConnection::all_in(netns::current()?.as_fd())
    }

    fn connections(&mut self) -> Result<Vec<Connection>, KernelError> {
        Kernel::connections(self)
    }

    fn track(&mut self, connections: &[TcpConnection]) -> Result<usize, KernelError> {
        Kernel::track(self, connections)
    }

    fn denied(&mut self) -> Result<Vec<Denied>, KernelError> {
        Kernel::denied(self)
    }

    fn denied_by_policies(&mut self) -> Result<Vec<(Option<Direction>, u64)>, KernelError> {
        Kernel::denied_by_policies(self)
    }

    fn denial_log(&self) -> Result<DenialLog, KernelError> {
        DenialLog::open()
    }

    fn route_to(&mut self, address: IpAddr) -> Option<RouteMatch> {
        Kernel::route_to(self, address)
    }

    fn rule_to(&mut self, family: Family, table: u32) -> Option<u32> {
        Kernel::rule_to(self, family, table).ok().flatten()
    }

    fn foreign_chains(&mut self) -> Result<&[ForeignChain], KernelError> {
        Kernel::foreign_chains(self)
    }

    fn set_fast_path(&mut self, setup: Option<&FastPathSetup>) -> Result<BTreeSet<IfName>, FastPathError> {
        Kernel::set_fast_path(self, setup)
    }

    fn is_fast_path_stale(&self) -> bool {
        Kernel::is_fast_path_stale(self)
    }

    fn fast_path_usage(&self) -> Result<CacheUsage, BpfError> {
        Kernel::fast_path_usage(self)
    }

    fn cached_bytes(&self) -> Option<CachedBytes> {
        Kernel::cached_bytes(self)
    }

    fn connection_events(&self) -> Result<ConnectionEvents, FlowLogError> {
        Kernel::connection_events(self)
    }

    fn has_had_fast_path(&mut self, uplink: &IfName) -> bool {
        Kernel::has_had_fast_path(self, uplink)
    }

    fn sysctl_value(&self, key: &SysctlKey) -> Option<u32> {
        Kernel::sysctl_value(self, key)
    }

    fn enable_sysctl(&mut self, key: &SysctlKey) -> Result<(), Refused> {
        Kernel::enable_sysctl(self, key)
    }

    fn take_sysctl_written(&mut self) -> bool {
        Kernel::take_sysctl_written(self)
    }

    fn release_sysctl(&mut self, key: &SysctlKey) {
        Kernel::release_sysctl(self, key);
    }

    fn flowtables(&mut self) -> Result<Vec<String>, KernelError> {
        Kernel::flowtables(self)
    }

    fn foreign_nat(&mut self, ports: &[PublishedPort]) -> Result<ForeignNat, KernelError> {
        Kernel::foreign_nat(self, ports)
    }

    fn has_enabled_forwarding(&self) -> bool {
        Kernel::has_enabled_forwarding(self)
    }

    fn has_unread_limits(&self) -> bool {
        Kernel::has_unread_limits(self)
    }

    fn foreign_limit(&mut self) -> Result<Option<ForeignLimit>, KernelError> {
        Kernel::foreign_limit(self)
    }

    fn sent(&mut self, devices: &[IfName]) -> Sent {
        let [packets, bytes] = Kernel::sent(self, devices);
        Sent { packets, bytes }
    }

    fn last_used(&mut self, device: &IfName) -> Result<Vec<FdbUsage>, KernelError> {
        Kernel::last_used(self, device)
    }
}
