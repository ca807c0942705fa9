//! Keeps the node's kernel in the desired state: holds the desired and observed kernel objects, and reconciles them.

mod datapath;
mod fast_path;
mod foreign_rules;
mod host_firewall;
mod monitor;
mod needs;
mod node_kernel;
mod other_routes;
mod released;
mod saved_ruleset;
mod uplink;

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use tartan_api::verb::{FastPathStatus, Guards};
use tartan_dataplane::nftables::TableId;
use tartan_dataplane::policy::Direction;
use tartan_dataplane::{Connection, KernelState, Key, LinkKind, Neighbor, NetnsRole, Row, Rows, Step};
use tartan_decide::{Choice, Decision, PeerChoice, Scope, World, lower, query};
use tartan_kernel::{Denied, KernelError, RouteMatch};
use tartan_model::{AttachmentKey, Cidr, Endpoint, IfName, NodeId};
use tartan_objects::network::Network;
use tartan_reconcile::{Counters, OutOfSync, Reconciler, Sweep};
use tracing::warn;

pub(crate) use foreign_rules::{describe_taken_port, outside_cluster_range};
pub use needs::{Freshness, Needs};
pub use node_kernel::NodeKernel;
pub use uplink::UplinkConfig;

use crate::poll::PollSet;
use crate::reply::error_chain;
use crate::state::NodeState;
use datapath::DatapathSync;
use fast_path::FastPathSync;
use foreign_rules::ForeignRules;
use host_firewall::HostFirewall;
use other_routes::OtherRoutes;

/// Delay for batching link removals. Links that are removed together share one RCU grace period.
const REMOVAL_DELAY: Duration = Duration::from_millis(100);
/// Delay before reconciling a kernel object that changed during reconciliation. It avoids a busy loop if another
/// program keeps undoing the agent's changes.
const RECHECK_DELAY: Duration = Duration::from_millis(100);
/// Delay before a failed change to the kernel is retried.
const RETRY: Duration = Duration::from_secs(1);
/// Interval at which the kernel's whole state is read again, even without notifications.
const FULL_RESYNC: Duration = Duration::from_secs(600);

/// The node's kernel, with its desired and observed state.
pub struct KernelSync<K> {
    kernel: K,
    view: KernelView,
    uplink: UplinkConfig,
    released: released::ReleasedAddresses,
    /// The network namespaces of pods whose veth pairs are being created.
    adopted: BTreeMap<AttachmentKey, tartan_dataplane::NetnsToken>,
    /// True if the next reconciliation must remove leftover links (a sweep).
    sweep_requested: bool,
    /// Set after leftover links were removed, until it is taken: true if the kernel's state could be read completely.
    swept: Option<bool>,
    is_sweep_complete: bool,
    /// True once the node has left the cluster. The desired state then stays empty.
    is_cleared: bool,
    /// True if the desired setup of the Open vSwitch datapath may have changed.
    is_datapath_stale: bool,
    /// The last logged message for each kind of read that currently fails.
    failures: BTreeMap<&'static str, String>,
    sweep_at: Option<Instant>,
    retry_at: Option<Instant>,
    full_resync_at: Instant,
}

/// The owner of a desired kernel object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RowOwner {
    /// A part of the desired state that is recomputed as a whole, such as a peer or a pod's interface.
    Scope(Scope),
    /// The routing table's route for a prefix.
    Rib(Cidr),
    /// The IPsec states and policies for traffic with a peer.
    Ipsec(NodeId),
}

/// The agent's knowledge of the node's kernel, which queries read.
pub(crate) struct KernelView {
    rows: Reconciler<RowOwner>,
    datapath: DatapathSync,
    fast_path: FastPathSync,
    foreign_rules: ForeignRules,
    /// Other programs' routes and rules that take precedence over Tartan's.
    other_routes: OtherRoutes,
    /// Routes of other programs that overlap a pool.
    covered_routes: Vec<RouteMatch>,
    /// The earliest time at which `covered_routes` is read again.
    next_table_read: Instant,
    is_guarded_by_programs: bool,
    filters_bridged_packets: bool,
    denied: Result<Vec<Denied>, String>,
    denied_by_policies: Vec<(Option<Direction>, u64)>,
    connections: Vec<Connection>,
}

impl<K: NodeKernel> KernelSync<K> {
    /// Creates the component without reading or changing any kernel objects.
    pub(crate) fn new(kernel: K, uplink: UplinkConfig, now: Instant) -> KernelSync<K> {
        let view = KernelView {
            rows: Reconciler::new(NetnsRole::Node),
            datapath: DatapathSync::default(),
            fast_path: FastPathSync::new(now),
            foreign_rules: ForeignRules::default(),
            other_routes: OtherRoutes::default(),
            covered_routes: Vec::new(),
            next_table_read: now,
            is_guarded_by_programs: kernel.is_guarded_by_programs(),
            filters_bridged_packets: kernel.filters_bridged_packets(),
            denied: Ok(Vec::new()),
            denied_by_policies: Vec::new(),
            connections: Vec::new(),
        };
        KernelSync {
            kernel,
            view,
            uplink,
            released: released::ReleasedAddresses::default(),
            adopted: BTreeMap::new(),
            sweep_requested: false,
            swept: None,
            is_sweep_complete: false,
            is_cleared: false,
            is_datapath_stale: false,
            failures: BTreeMap::new(),
            sweep_at: None,
            retry_at: None,
            full_resync_at: now + FULL_RESYNC,
        }
    }

    pub(crate) fn view(&self) -> &KernelView {
        &self.view
    }

    /// Returns the kernel, for operations that are not part of the desired state.
    pub fn kernel(&mut self) -> &mut K {
        &mut self.kernel
    }

    pub(crate) fn kernel_ref(&self) -> &K {
        &self.kernel
    }

    /// Processes the kernel's notifications, and schedules retries and full resyncs that are due.
    pub(crate) fn poll_events(&mut self, state: &mut NodeState, now: Instant) {
        if now >= self.full_resync_at {
            self.view.rows.request_full_resync();
            self.full_resync_at = now + FULL_RESYNC;
            state.trim_heap_after_tick();
        }
        if self.retry_at.is_some_and(|at| now >= at) {
            self.view.rows.retry();
            self.retry_at = None;
        }
        let outcome = self.view.rows.poll_events(&mut self.kernel, now);
        self.record_read_outcome(&outcome, state);
        if self.view.rows.take_underlay_changed(now) || self.released.deadline().is_some_and(|at| now >= at) {
            self.find_uplink(state, now);
            self.find_router_links(state, now);
        }
    }

    /// Reads the kernel data that pending queries need.
    pub(crate) fn refresh(&mut self, needs: Needs, state: &NodeState, now: Instant) {
        let is_due =
            (needs.kernel || needs.firewall) && self.view.foreign_rules.is_due(needs.foreign_rules, now);
        let start = Instant::now();
        if is_due {
            self.view.foreign_rules.read(&mut self.kernel, state.world(), now);
        }
        if needs.routes || is_due {
            self.view.other_routes = other_routes::find(&mut self.kernel, state.world(), &self.view.rows);
        }
        if is_due {
            self.view.foreign_rules.cost = start.elapsed();
        }
        // This reads the whole routing table, so do it only for a user's query, and spend at most 10% of the time on
        // it.
        if needs.foreign_rules == Freshness::Now && self.view.next_table_read <= now {
            let start = Instant::now();
            let pools: Vec<Cidr> = state.world().networks.iter().flat_map(Network::ranges).collect();
            self.view.covered_routes = self.kernel.foreign_routes_over(&pools);
            self.view.next_table_read = now + start.elapsed() * 10;
        }
        if needs.kernel {
            self.view.rows.read_sysctls(&mut self.kernel);
            self.view.is_guarded_by_programs = self.kernel.is_guarded_by_programs();
        }
        self.view.filters_bridged_packets = self.kernel.filters_bridged_packets();
        if needs.kernel || needs.denials {
            self.view.fast_path.refresh(&self.kernel, needs.foreign_rules == Freshness::Now, now);
        }
        if needs.denials {
            self.view.denied = self.kernel.denied().map_err(|error| error.to_string());
            // Ignore errors: `denied` above reports the same failure.
            self.view.denied_by_policies = self.kernel.denied_by_policies().unwrap_or_default();
        }
        // Free the previous list of connections, which can be large and is used only once.
        self.view.connections = Vec::new();
        if needs.connections {
            let found = self.kernel.connections();
            let found = found.inspect_err(|error| warn!("cannot list established connections: {error}"));
            self.view.connections = found.unwrap_or_default();
        }
    }

    /// Replaces the desired kernel objects of one part of the desired state, such as a peer or a pod's interface.
    pub(crate) fn set_desired(&mut self, scope: &Scope, decision: &Decision) {
        let netns = match scope {
            Scope::Endpoint(key) => self.adopted.get(key).copied(),
            _ => None,
        };
        let rows = decision.choice.as_ref().map(|choice| lower(choice, netns)).unwrap_or_default();
        if let Some(Choice::Peer(peer)) = &decision.choice {
            self.announce_stations(peer);
        }
        self.is_datapath_stale |= matches!(scope, Scope::Node | Scope::Network(_) | Scope::Peer(_));
        if matches!(scope, Scope::Node | Scope::Network(_) | Scope::Endpoint(_)) {
            self.view.fast_path.mark_stale();
        }
        self.set_rows(RowOwner::Scope(scope.clone()), rows);
    }

    /// Announces a peer's new pods to the local pods of a layer 2 segment, in the same way as new local pods.
    fn announce_stations(&mut self, peer: &PeerChoice) {
        for stations in peer.routes.iter().filter_map(|routes| routes.stations.as_ref()) {
            for (address, mac) in &stations.addresses {
                let (link, address, mac) = (stations.bridge.clone(), *address, *mac);
                if !self.view.has(&Row::Neighbor(Neighbor { link, address, mac })) {
                    self.kernel.announce(&stations.bridge, mac, &[address]);
                }
            }
        }
    }

    /// Replaces the desired kernel objects of an owner, unless the node has left the cluster.
    pub(crate) fn set_rows(&mut self, owner: RowOwner, rows: Vec<Row>) {
        if !self.is_cleared {
            self.view.rows.set_desired(&owner, rows);
        }
    }

    /// Protects these links from removal as leftovers. Another thread creates them, and reports them only later.
    pub(crate) fn expect_links(&mut self, links: BTreeSet<IfName>) {
        self.view.rows.expect_links(links);
    }

    /// Clears the desired state permanently, so that the next reconciliation removes all of Tartan's kernel objects.
    pub(crate) fn clear(&mut self) {
        (self.is_cleared, self.is_datapath_stale) = (true, true);
        self.view.fast_path.mark_stale();
        self.view.rows.clear_desired();
        self.request_sweep();
    }

    pub(crate) fn is_cleared(&self) -> bool {
        self.is_cleared
    }

    /// Brings the kernel to the desired state.
    pub(crate) fn reconcile(&mut self, state: &mut NodeState, now: Instant) {
        // Without an uplink, keep existing tunnels, because the uplink may appear later. A node with neither is a
        // standalone node, so removing its leftovers is safe.
        let is_alone = || {
            let is_tunnel = |row: &Row| match row {
                Row::Link(link) => {
                    matches!(link.kind, LinkKind::Vxlan { .. } | LinkKind::Tun | LinkKind::WireGuard)
                }
                _ => false,
            };
            let rows = &self.view.rows;
            state.world().local.node().is_some()
                && !rows.is_stale()
                && !rows.observed().rows.iter().any(is_tunnel)
        };
        if self.is_cleared
            || (state.world().local.in_sync() && (state.world().local.uplink().is_some() || is_alone()))
        {
            self.view.rows.allow_removal();
            self.view.find_leftover_datapath(now);
        }
        self.settle_datapath(state.world(), now);
        let is_sweep = self.sweep_requested || self.sweep_at.is_some_and(|at| now >= at);
        let sweep = if is_sweep { Sweep::Now } else { Sweep::Later };
        let outcome = self.view.rows.reconcile(&mut self.kernel, sweep, now);
        let is_read = outcome.is_ok() && !self.view.rows.is_stale();
        self.record_read_outcome(&outcome, state);
        if is_sweep {
            (self.sweep_requested, self.sweep_at) = (false, None);
            (self.swept, self.is_sweep_complete) = (Some(is_read), is_read);
        }
    }

    /// Attaches the flow cache to the current links. Until the initial sync, the programs of a previous agent stay.
    /// Without `may_encapsulate`, VXLAN devices add all outer headers.
    pub(crate) fn settle_fast_path(&mut self, world: &World, may_encapsulate: bool, now: Instant) {
        self.view.fast_path.allow_encapsulation(may_encapsulate);
        if self.is_cleared || world.local.in_sync() {
            self.view.fast_path.settle(&mut self.kernel, (!self.is_cleared).then_some(world), now);
        }
    }

    /// Returns the time of the next check while another thread loads the flow cache, and `None` otherwise.
    pub(crate) fn loading_deadline(&self) -> Option<Instant> {
        self.view.fast_path.deadline().filter(|_| self.view.fast_path.is_loading())
    }

    /// Reports a failure to read the kernel's state, or clears that failure once the observed state is current.
    fn record_read_outcome(&mut self, outcome: &Result<(), KernelError>, state: &mut NodeState) {
        let what = "cannot read the kernel's network state";
        match outcome {
            Err(error) => self.report_failure(what, error, state),
            Ok(()) if !self.view.rows.is_stale() => drop(self.failures.remove(what)),
            Ok(()) => {}
        }
    }

    /// Records a failed read. It is logged only if the message differs from the previous one.
    fn report_failure(&mut self, what: &'static str, error: &KernelError, state: &mut NodeState) {
        let message = format!("{what}: {}", error_chain(error));
        if self.failures.get(what) == Some(&message) {
            state.set_last_error(message);
        } else {
            state.record_error(message.clone());
            self.failures.insert(what, message);
        }
    }

    /// Updates the Open vSwitch datapath. This must precede reconciliation, because it creates a port of the segment's
    /// bridge.
    fn settle_datapath(&mut self, world: &World, now: Instant) {
        let is_due = self.view.datapath.deadline().is_some_and(|at| now >= at);
        if std::mem::take(&mut self.is_datapath_stale) || is_due {
            let wanted = query::datapath(world).filter(|_| !self.is_cleared);
            self.view.datapath.settle(wanted, now);
        }
    }

    /// Makes the next reconciliation remove leftover links.
    pub(crate) fn request_sweep(&mut self) {
        self.sweep_requested = true;
        self.resync_without_delay();
    }

    /// Returns true if leftover links were removed since the last call. An attempt during which the kernel could not be
    /// read does not count.
    pub(crate) fn take_swept(&mut self) -> bool {
        self.swept.take() == Some(true)
    }

    /// Returns true if the kernel's state could be read completely when leftover links were last removed.
    pub(crate) fn is_sweep_complete(&self) -> bool {
        self.is_sweep_complete
    }

    /// Skips the rate limit for the next read of the kernel's state, because a request is waiting.
    pub(crate) fn resync_without_delay(&mut self) {
        self.view.rows.resync_without_delay();
    }

    /// Makes the next reconciliation retry failed changes to the kernel.
    pub(crate) fn retry_failed(&mut self) {
        self.view.rows.retry();
    }

    /// Makes the next reconciliation read the kernel's whole state.
    pub(crate) fn request_full_resync(&mut self) {
        self.view.rows.request_full_resync();
    }

    /// Holds a pod's network namespace open until its interface has been created.
    pub(crate) fn adopt(&mut self, key: AttachmentKey, netns: OwnedFd) {
        let token = self.kernel.adopt(netns);
        if let Some(before) = self.adopted.insert(key, token) {
            self.kernel.release(before);
        }
    }

    /// Closes a network namespace that [`Self::adopt`] holds open.
    pub(crate) fn release(&mut self, key: &AttachmentKey) {
        if let Some(token) = self.adopted.remove(key) {
            self.kernel.release(token);
        }
    }

    /// Returns the network namespace that is held open for a pod's interface.
    pub(crate) fn adopted(&self, key: &AttachmentKey) -> Option<BorrowedFd<'_>> {
        self.kernel.netns(*self.adopted.get(key)?)
    }

    /// Returns the pod interfaces whose host end has disappeared since the last call.
    pub(crate) fn take_missing_host_links(&mut self) -> Vec<AttachmentKey> {
        let gone = self.view.rows.take_missing_links().into_iter();
        gone.filter_map(|owner| match owner {
            RowOwner::Scope(Scope::Endpoint(key)) => Some(key),
            _ => None,
        })
        .collect()
    }

    /// Registers the sockets on which the kernel sends notifications.
    pub(crate) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        self.kernel.event_fds().into_iter().for_each(|fd| polls.tick_on(fd));
    }

    /// Returns the time at which this component next needs the event loop to run.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let view = [self.view.datapath.deadline(), self.view.fast_path.deadline(), self.view.rows.deadline()];
        let optional =
            [self.sweep_at, self.retry_at, self.released.deadline()].into_iter().chain(view).flatten();
        optional.chain([self.full_resync_at]).min()
    }

    /// Schedules the removal of leftover links, and retries of the work that this loop iteration could not finish.
    pub(crate) fn end_tick(&mut self, now: Instant) {
        if self.view.rows.has_leftovers() {
            self.sweep_at.get_or_insert(now + REMOVAL_DELAY);
        }
        if self.view.rows.has_failed() {
            self.retry_at.get_or_insert(now + RETRY);
        }
        if self.view.rows.has_work() {
            let again = now + RECHECK_DELAY;
            self.retry_at = Some(self.retry_at.map_or(again, |at| at.min(again)));
        }
    }
}

impl KernelView {
    fn find_leftover_datapath(&mut self, now: Instant) {
        if !self.rows.is_stale() {
            self.datapath.find_leftover(&self.rows.observed().foreign, now);
        }
    }

    /// Returns the kernel's state as the kernel last reported it.
    pub(crate) fn observed(&self) -> &KernelState {
        self.rows.observed()
    }

    /// Returns true if the observed state may be outdated.
    pub(crate) fn is_stale(&self) -> bool {
        self.rows.is_stale()
    }

    pub(crate) fn has_link(&self, link: &IfName) -> bool {
        self.observed().rows.link(link).is_some()
    }

    /// Returns true if the ruleset drops unencrypted packets to and from other nodes.
    pub(crate) fn refuses_plain(&self) -> bool {
        matches!(self.observed().rows.get(&Key::Ruleset), Some(Row::Ruleset(rules)) if rules.refuses_plain)
    }

    /// Returns true if the kernel has a feature's table as this agent wrote it.
    pub(crate) fn has_table(&self, id: TableId) -> bool {
        let ruleset = self.observed().rows.get(&Key::Ruleset);
        matches!(ruleset, Some(Row::Ruleset(it)) if it.intact && it.features.iter().any(|table| table.id == id))
    }

    pub(crate) fn guards(&self) -> Guards {
        if self.is_guarded_by_programs { Guards::Programs } else { Guards::Rules }
    }

    /// Returns the number of packets that the fast path forwarded without counting their bytes for the flow log.
    pub(crate) fn uncounted_packets(&self) -> u64 {
        self.fast_path.uncounted_packets()
    }

    pub(crate) fn fast_path(&self) -> FastPathStatus {
        self.fast_path.status()
    }

    /// Returns true if the flow cache is attached to a pod's link.
    pub(crate) fn caches(&self, link: &IfName) -> bool {
        self.fast_path.is_attached_to(link)
    }

    /// Returns true if bridged packets pass netfilter's IP hooks (`br_netfilter`).
    pub(crate) fn filters_bridged_packets(&self) -> bool {
        self.filters_bridged_packets
    }

    pub(crate) fn host_firewall(&self) -> &HostFirewall {
        &self.foreign_rules.firewall
    }

    /// Returns the findings in other programs' NAT rules.
    pub(crate) fn foreign_nat(&self) -> &tartan_dataplane::ForeignNat {
        &self.foreign_rules.nat
    }

    /// Returns other programs' routes and rules that take precedence over Tartan's, as of the last refresh.
    pub(crate) fn other_routes(&self) -> &OtherRoutes {
        &self.other_routes
    }

    /// Returns the counters of packets that the anti-spoofing guards dropped, as of the last refresh.
    pub(crate) fn denied(&self) -> Result<&[Denied], &str> {
        self.denied.as_deref().map_err(String::as_str)
    }

    /// Returns the established connections. The list is empty unless the query has [`Needs::CONNECTIONS`].
    pub(crate) fn connections(&self) -> &[Connection] {
        &self.connections
    }

    pub(crate) fn denied_by_policies(&self) -> &[(Option<Direction>, u64)] {
        &self.denied_by_policies
    }

    /// Describes each object that should be removed but cannot be.
    pub(crate) fn failed_removals(&self) -> impl Iterator<Item = String> + '_ {
        self.rows.failed_removals()
    }

    pub(crate) fn counters(&self) -> &Counters {
        self.rows.counters()
    }

    /// Returns the kernel objects that `scope` (such as a peer or a pod) needs, and that are missing or different.
    pub(crate) fn out_of_sync(&self, scope: &Scope) -> Vec<OutOfSync> {
        self.owner_out_of_sync(&RowOwner::Scope(scope.clone()))
    }

    /// Returns the desired objects of an owner that are missing or different in the kernel.
    pub(crate) fn owner_out_of_sync(&self, owner: &RowOwner) -> Vec<OutOfSync> {
        self.rows.out_of_sync(owner)
    }

    /// Returns all desired objects that are missing or different in the kernel, each with one of its owners.
    pub(crate) fn all_out_of_sync(&self) -> Vec<(&RowOwner, OutOfSync)> {
        self.rows.all_out_of_sync_by_scope()
    }

    /// Returns the steps that would make the kernel's objects match `desired`, without applying them.
    pub(crate) fn plan(&self, desired: &Rows) -> Vec<Step> {
        self.rows.plan(desired)
    }

    pub(crate) fn has(&self, row: &Row) -> bool {
        self.observed().has(row)
    }

    /// Describes the first kernel object of a pod's interface that is out of sync, if any.
    pub(crate) fn incomplete(&self, scope: &Scope, endpoint: &Endpoint) -> Option<String> {
        let missing = self.out_of_sync(scope).into_iter().next()?;
        Some(format!("pod {}: {}", endpoint.pod, describe(&missing)))
    }
}

/// Describes a kernel object that is out of sync, and the reason.
pub(crate) fn describe(missing: &OutOfSync) -> String {
    let reason = missing.reason.as_deref().unwrap_or("the kernel has not confirmed the change");
    format!("{}: {reason}", missing.row)
}
