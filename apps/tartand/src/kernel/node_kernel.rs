//! The kernel operations that the agent needs besides reconciliation. Tests implement them with a simulated kernel.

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
    FlowLogError, Kernel, KernelError, Marks, NetnsError, Obstacles, Refused, RouteMatch, TcpConnection,
    supports_address_protocol,
};
use tartan_model::{
    Cidr, Endpoint, Family, IfName, InterfaceAddress, Mac, NoUplink, RouterLink, Uplink, UplinkChoice,
};
use tartan_probe::Sent;
use tartan_reconcile::Dataplane;

/// A node's kernel. Methods that return a [`KernelError`] fail if the kernel cannot be read, rejects a request, or does
/// not let the agent enter the given network namespace.
pub trait NodeKernel: Dataplane {
    /// The kernel of a pod's network namespace.
    type Pod: Dataplane;

    /// Returns the descriptors that become readable when the kernel sends a notification.
    fn event_fds(&self) -> Vec<BorrowedFd<'_>>;

    /// Selects the uplink, the interface that leads to the other nodes. Keeps `current` as long as it works.
    fn uplink(
        &mut self,
        choice: &UplinkChoice,
        address: Option<IpAddr>,
        current: Option<&Uplink>,
    ) -> Result<Result<Uplink, NoUplink>, KernelError>;

    /// Returns the links that are directly connected to one of these routers.
    fn router_links(&mut self, routers: &[IpAddr]) -> Result<Vec<RouterLink>, KernelError>;

    /// Returns true if the kernel records which program added an address (`IFA_PROTO`, Linux 5.18).
    fn marks_addresses(&self) -> bool;

    /// Returns true if the anti-spoofing guards are BPF programs instead of nftables rules.
    fn is_guarded_by_programs(&self) -> bool;

    /// Returns true if bridged packets pass netfilter's IP hooks, which requires the module `br_netfilter`.
    fn filters_bridged_packets(&self) -> bool;

    /// Holds a pod's network namespace open, so that a veth end can be created in it.
    fn adopt(&mut self, netns: OwnedFd) -> NetnsToken;

    /// Closes a namespace that [`NodeKernel::adopt`] holds open.
    fn release(&mut self, netns: NetnsToken);

    /// Returns a namespace that [`NodeKernel::adopt`] holds open.
    fn netns(&self, netns: NetnsToken) -> Option<BorrowedFd<'_>>;

    /// Opens a pod's network namespace by its path.
    ///
    /// # Errors
    /// Fails if the path does not refer to a network namespace.
    fn open_netns(&self, path: &Path) -> Result<OwnedFd, NetnsError>;

    /// Returns a namespace's device and inode numbers, or `None` if the descriptor is not a namespace.
    fn identify_netns(&self, netns: BorrowedFd<'_>) -> Result<Option<NetnsId>, NetnsError>;

    /// Returns the device and inode numbers of the node's own network namespace.
    fn own_netns(&self) -> Result<NetnsId, NetnsError>;

    /// Opens a handle to a pod's network namespace, in which Tartan manages only `interface`.
    fn open_pod(&self, netns: BorrowedFd<'_>, interface: IfName) -> Result<Self::Pod, KernelError>;

    /// Returns the name of the interface with this MAC address in a pod's namespace.
    fn pod_interface(&self, netns: BorrowedFd<'_>, mac: Mac) -> Result<Option<IfName>, KernelError>;

    /// Listens on an abstract unix socket (unix(7)) in a pod's network namespace.
    ///
    /// # Errors
    /// Fails if the name is in use, or the namespace cannot be entered.
    fn listen_in(&self, netns: BorrowedFd<'_>, name: &str) -> io::Result<UnixListener>;

    /// Returns the address families in which a pod has a default route.
    fn default_routes(&self, netns: BorrowedFd<'_>) -> Result<BTreeSet<Family>, KernelError>;

    /// Announces to the pods on a bridge that these IP addresses now have this MAC address.
    fn announce(&mut self, bridge: &IfName, mac: Mac, addresses: &[IpAddr]);

    /// Announces the node's own addresses to its neighbors on a link, if they or the MAC address have changed.
    fn announce_own(&mut self, link: &IfName, addresses: &[InterfaceAddress]);

    /// Makes a pod with a new interface reachable at once.
    fn make_reachable(&mut self, endpoint: &Endpoint, bridge: Option<&IfName>);

    /// Returns the TCP connections in a pod's network namespace.
    fn tcp_connections(&self, netns: BorrowedFd<'_>) -> Result<Vec<TcpConnection>, KernelError>;

    /// Returns the TCP connections in the node's own network namespace.
    fn own_tcp_connections(&self) -> Result<Vec<TcpConnection>, KernelError>;

    /// Returns the established connections in conntrack.
    fn connections(&mut self) -> Result<Vec<Connection>, KernelError>;

    /// Adds conntrack entries for connections that began before tracking was enabled. Returns the number added.
    fn track(&mut self, connections: &[TcpConnection]) -> Result<usize, KernelError>;

    /// Returns the counters of packets that the anti-spoofing guards dropped.
    fn denied(&mut self) -> Result<Vec<Denied>, KernelError>;

    /// Returns the number of packets that policies denied, by direction.
    fn denied_by_policies(&mut self) -> Result<Vec<(Option<Direction>, u64)>, KernelError>;

    /// Opens the log of packets that policies deny.
    ///
    /// # Errors
    /// Fails if the kernel does not support the log, or another program is reading it.
    fn denial_log(&self) -> Result<DenialLog, KernelError>;

    /// Returns the route that packets to an address take, if any.
    fn route_to(&mut self, address: IpAddr) -> Option<RouteMatch>;

    /// Returns other programs' routes that overlap these ranges. The list is empty if the table cannot be read.
    fn foreign_routes_over(&mut self, _ranges: &[Cidr]) -> Vec<RouteMatch> {
        Vec::new()
    }

    /// Returns the priority of the first policy routing rule that selects a table, if it can be determined.
    fn rule_to(&mut self, family: Family, table: u32) -> Option<u32>;

    /// Returns other programs' firewall chains that forwarded packets traverse.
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

    fn fast_path_usage(&self) -> Result<CacheUsage, BpfError> {
        Ok(CacheUsage::default())
    }

    /// Returns the flow cache's byte counters per connection, or `None` if the cache has not been loaded.
    fn cached_bytes(&self) -> Option<CachedBytes> {
        None
    }

    /// Subscribes to conntrack's events, with timestamps and byte counts.
    ///
    /// # Errors
    /// Fails if the kernel does not support that, which is the default for simulated kernels.
    fn connection_events(&self) -> Result<ConnectionEvents, FlowLogError> {
        Err(FlowLogError::Unsupported)
    }

    /// Returns true if a flow cache may have forwarded packets on this uplink since the host started.
    fn has_had_fast_path(&mut self, _uplink: &IfName) -> bool {
        false
    }

    /// Returns the value of a sysctl that the reconciler does not manage. Simulated kernels have none.
    fn sysctl_value(&self, _key: &SysctlKey) -> Option<u32> {
        None
    }

    /// Sets a sysctl that the reconciler does not manage to 1, and watches it for changes.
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

    /// Restores the original value of a sysctl that [`NodeKernel::enable_sysctl`] has set.
    fn release_sysctl(&mut self, _key: &SysctlKey) {}

    /// Returns the real kernel, for the parts of Services and of rules by name that a simulated one lacks.
    fn real(&mut self) -> Option<&mut Kernel> {
        None
    }

    fn flowtables(&mut self) -> Result<Vec<String>, KernelError> {
        Ok(Vec::new())
    }

    /// Returns the host ports that other programs' NAT rules intercept, and kube-proxy's cluster CIDRs.
    fn foreign_nat(&mut self, _ports: &[PublishedPort]) -> Result<ForeignNat, KernelError> {
        Ok(ForeignNat::default())
    }

    /// Sets whether new links are prepared for the flow cache.
    fn expect_fast_path(&mut self, _is_expected: bool) {}

    /// Returns true if the flow cache waits for [`NodeKernel::cache_obstacles`].
    fn has_uninspected_rules(&self) -> bool {
        false
    }

    /// Returns the rules and hooks of other programs that the flow cache must not bypass.
    fn cache_obstacles(&mut self) -> Result<Obstacles, KernelError> {
        Ok(Obstacles::default())
    }

    /// Returns the total packets and bytes that these devices have sent.
    fn sent(&mut self, devices: &[IfName]) -> Sent;

    /// Returns when each FDB entry of a tunnel device was last used.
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

    fn make_reachable(&mut self, endpoint: &Endpoint, bridge: Option<&IfName>) {
        self.sync_carrier([&endpoint.link].into_iter().chain(bridge));
        // Older kernels accept a group member only on a port that has a carrier (net/bridge/br_mdb.c, `br_mdb_add`).
        if let Some(bridge) = bridge {
            self.join_solicited_groups(bridge, &endpoint.link, endpoint.mac, &endpoint.addresses);
        }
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

    fn real(&mut self) -> Option<&mut Kernel> {
        Some(self)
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

    fn expect_fast_path(&mut self, is_expected: bool) {
        Kernel::expect_fast_path(self, is_expected);
    }

    fn has_uninspected_rules(&self) -> bool {
        Kernel::has_uninspected_rules(self)
    }

    fn cache_obstacles(&mut self) -> Result<Obstacles, KernelError> {
        Kernel::cache_obstacles(self)
    }

    fn sent(&mut self, devices: &[IfName]) -> Sent {
        let [packets, bytes] = Kernel::sent(self, devices);
        Sent { packets, bytes }
    }

    fn last_used(&mut self, device: &IfName) -> Result<Vec<FdbUsage>, KernelError> {
        Kernel::last_used(self, device)
    }
}
