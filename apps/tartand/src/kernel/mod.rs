//! The node's kernel: the rows that it should have, those that it has, and the way from one to the other.

mod datapath;
mod fast_path;
mod foreign_rules;
mod monitor;
mod needs;
mod node_kernel;
mod other_routes;
mod uplink;

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use tartan_api::verb::{FastPathStatus, Guards};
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
use other_routes::OtherRoutes;

/// How long removed links are gathered: all that go at once share one RCU grace period.
const GATHER: Duration = Duration::from_millis(100);
/// How long until a row is compared again that was changed while it was being reconciled: another program may work against us.
const AGAIN: Duration = Duration::from_millis(100);
/// How long until a failed step is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// How often the kernel is read as a whole although it reported nothing.
const FULL_RESYNC: Duration = Duration::from_secs(600);

/// The node's kernel and what is to become of it.
pub struct KernelSync<K> {
    kernel: K,
    view: KernelView,
    uplink: UplinkConfig,
    /// Pods' namespaces that links are being made into.
    adopted: BTreeMap<AttachmentKey, tartan_dataplane::NetnsToken>,
    /// Leftover links go with the next reconciliation.
    sweep_requested: bool,
    /// Whether the kernel was read whole at the last sweep, if that was not asked yet.
    swept: Option<bool>,
    is_sweep_complete: bool,
    /// The node has left the cluster: nothing is wanted any more.
    is_cleared: bool,
    /// What a datapath of Open vSwitch has to do may be something else now.
    is_datapath_stale: bool,
    /// What of the kernel cannot be read, and why, as the log has it.
    failures: BTreeMap<&'static str, String>,
    sweep_at: Option<Instant>,
    retry_at: Option<Instant>,
    full_resync_at: Instant,
}

/// What a wanted row belongs to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RowOwner {
    /// A part of the cluster's state.
    Scope(Scope),
    /// The route that the routing table has for a prefix.
    Rib(Cidr),
    /// The encryption of what is sent to a peer.
    Ipsec(NodeId),
}

/// What the agent knows of the node's kernel.
pub(crate) struct KernelView {
    rows: Reconciler<RowOwner>,
    datapath: DatapathSync,
    fast_path: FastPathSync,
    foreign_rules: ForeignRules,
    /// Routes and rules of others that win over ours, in words.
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
    /// Nothing is read or changed yet.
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

    /// What is known of the kernel.
    pub(crate) fn view(&self) -> &KernelView {
        &self.view
    }

    /// The kernel, for what is no row.
    pub fn kernel(&mut self) -> &mut K {
        &mut self.kernel
    }

    /// The kernel, to look at.
    pub(crate) fn kernel_ref(&self) -> &K {
        &self.kernel
    }

    /// Takes in what the kernel reported, and does what is due by time.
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
        self.note_reading(&outcome, state);
        if self.view.rows.take_underlay_changed(now) {
            self.find_uplink(state, now);
            self.find_router_links(state, now);
        }
    }

    /// Reads what queries want to know as it is now.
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
        // This reads the whole routing table, so only a user's question is worth it, and it gets at most a tenth of the time.
        if needs.foreign_rules == Freshness::Now && self.view.next_table_read <= now {
            let start = Instant::now();
            let pools: Vec<Cidr> = state.world().networks.iter().flat_map(Network::ranges).collect();
            self.view.covered_routes = self.kernel.foreign_routes_over(&pools);
            self.view.next_table_read = now + start.elapsed() * 10;
        }
        if needs.kernel {
            self.view.rows.read_settings(&mut self.kernel);
            self.view.is_guarded_by_programs = self.kernel.is_guarded_by_programs();
            self.view.filters_bridged_packets = self.kernel.filters_bridged_packets();
        }
        if needs.kernel || needs.denials {
            self.view.fast_path.refresh(&self.kernel, needs.foreign_rules == Freshness::Now, now);
        }
        if needs.denials {
            self.view.denied = self.kernel.denied().map_err(|error| error.to_string());
            // An error shows with the other counters.
            self.view.denied_by_policies = self.kernel.denied_by_policies().unwrap_or_default();
        }
        // They may be many, and nobody needs them twice.
        self.view.connections = Vec::new();
        if needs.connections {
            let found = self.kernel.connections();
            let found = found.inspect_err(|error| warn!("cannot list established connections: {error}"));
            self.view.connections = found.unwrap_or_default();
        }
    }

    /// Replaces the rows that a scope wants.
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

    /// Tells this node's pods in a segment over all nodes who is new behind a peer, as pods here are announced, too.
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

    /// Replaces the rows that an owner wants, unless the node has left the cluster.
    pub(crate) fn set_rows(&mut self, owner: RowOwner, rows: Vec<Row>) {
        if !self.is_cleared {
            self.view.rows.set_desired(&owner, rows);
        }
    }

    /// Keeps these links although nothing may want them yet: another thread makes them, and reports them later.
    pub(crate) fn expect_links(&mut self, links: BTreeSet<IfName>) {
        self.view.rows.expect_links(links);
    }

    /// Takes everything of ours out of the kernel with the next reconciliation, and wants nothing any more.
    pub(crate) fn clear(&mut self) {
        (self.is_cleared, self.is_datapath_stale) = (true, true);
        self.view.fast_path.mark_stale();
        self.view.rows.clear_desired();
        self.request_sweep();
    }

    /// Whether nothing is wanted any more.
    pub(crate) fn is_cleared(&self) -> bool {
        self.is_cleared
    }

    /// Brings the kernel to what is wanted.
    pub(crate) fn reconcile(&mut self, state: &mut NodeState, now: Instant) {
        // Without an uplink the tunnels of before stay: it may come late. A node that has none was always by itself.
        let is_alone = || {
            let is_tunnel = |row: &Row| match row {
                Row::Link(link) => matches!(link.kind, LinkKind::Vxlan { .. } | LinkKind::Tun),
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
            self.view.find_left_datapath(now);
        }
        self.settle_datapath(state.world(), now);
        let is_sweep = self.sweep_requested || self.sweep_at.is_some_and(|at| now >= at);
        let sweep = if is_sweep { Sweep::Now } else { Sweep::Later };
        let outcome = self.view.rows.reconcile(&mut self.kernel, sweep, now);
        let is_read = outcome.is_ok() && !self.view.rows.is_stale();
        self.note_reading(&outcome, state);
        if is_sweep {
            (self.sweep_requested, self.sweep_at) = (false, None);
            (self.swept, self.is_sweep_complete) = (Some(is_read), is_read);
        }
    }

    /// Attaches the flow cache to the current links. Until the initial sync, the programs of a previous agent stay. Returns
    /// true if the cache was loaded just now, which takes about 0.1 s. Without `may_encapsulate`, VXLAN devices add all outer
    /// headers.
    pub(crate) fn settle_fast_path(&mut self, world: &World, may_encapsulate: bool, now: Instant) -> bool {
        self.view.fast_path.allow_encapsulation(may_encapsulate);
        let was_active = self.view.fast_path.is_active();
        if self.is_cleared || world.local.in_sync() {
            self.view.fast_path.settle(&mut self.kernel, Some(world).filter(|_| !self.is_cleared), now);
        }
        !was_active && self.view.fast_path.is_active()
    }

    /// Takes in whether the kernel could be read, if it had to be.
    fn note_reading(&mut self, outcome: &Result<(), KernelError>, state: &mut NodeState) {
        let what = "cannot read the kernel's network state";
        match outcome {
            Err(error) => self.report_failure(what, error, state),
            Ok(()) if !self.view.rows.is_stale() => drop(self.failures.remove(what)),
            Ok(()) => {}
        }
    }

    /// Reports what cannot be read. The log has it once, and not again as long as the reason is the same.
    fn report_failure(&mut self, what: &'static str, error: &KernelError, state: &mut NodeState) {
        let message = format!("{what}: {}", error_chain(error));
        if self.failures.get(what) == Some(&message) {
            state.note_error(message);
        } else {
            state.record_error(message.clone());
            self.failures.insert(what, message);
        }
    }

    /// Has a datapath of Open vSwitch do what is wanted now. It comes first, as it makes a port of the segment's bridge.
    fn settle_datapath(&mut self, world: &World, now: Instant) {
        let is_due = self.view.datapath.deadline().is_some_and(|at| now >= at);
        if std::mem::take(&mut self.is_datapath_stale) || is_due {
            let wanted = query::datapath(world).filter(|_| !self.is_cleared);
            self.view.datapath.settle(wanted, now);
        }
    }

    /// Removes leftover links with the next reconciliation.
    pub(crate) fn request_sweep(&mut self) {
        self.sweep_requested = true;
        self.resync_without_delay();
    }

    /// Whether leftover links were removed since this was last asked; false if the kernel could not be read then.
    pub(crate) fn take_swept(&mut self) -> bool {
        self.swept.take() == Some(true)
    }

    /// Whether the kernel could be read whole at the last sweep.
    pub(crate) fn is_sweep_complete(&self) -> bool {
        self.is_sweep_complete
    }

    /// Somebody waits for an answer, so the kernel is read as soon as that is needed.
    pub(crate) fn resync_without_delay(&mut self) {
        self.view.rows.resync_without_delay();
    }

    /// Takes steps that failed again with the next reconciliation.
    pub(crate) fn retry_failed(&mut self) {
        self.view.rows.retry();
    }

    /// Reads the whole kernel with the next reconciliation.
    pub(crate) fn request_full_resync(&mut self) {
        self.view.rows.request_full_resync();
    }

    /// Keeps a pod's namespace until its interface is made.
    pub(crate) fn adopt(&mut self, key: AttachmentKey, netns: OwnedFd) {
        let token = self.kernel.adopt(netns);
        if let Some(before) = self.adopted.insert(key, token) {
            self.kernel.release(before);
        }
    }

    /// Lets go of a pod's namespace.
    pub(crate) fn release(&mut self, key: &AttachmentKey) {
        if let Some(token) = self.adopted.remove(key) {
            self.kernel.release(token);
        }
    }

    /// The namespace that is kept for a pod.
    pub(crate) fn adopted(&self, key: &AttachmentKey) -> Option<BorrowedFd<'_>> {
        self.kernel.netns(*self.adopted.get(key)?)
    }

    /// The interfaces whose host end is gone since this was last asked.
    pub(crate) fn take_missing_host_links(&mut self) -> Vec<AttachmentKey> {
        let gone = self.view.rows.take_missing_links().into_iter();
        gone.filter_map(|owner| match owner {
            RowOwner::Scope(Scope::Endpoint(key)) => Some(key),
            _ => None,
        })
        .collect()
    }

    /// Registers descriptors.
    pub(crate) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        self.kernel.event_fds().into_iter().for_each(|fd| polls.tick_on(fd));
    }

    /// When the event loop has to tick for the kernel.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let view = [self.view.datapath.deadline(), self.view.fast_path.deadline(), self.view.rows.deadline()];
        let optional = [self.sweep_at, self.retry_at].into_iter().chain(view).flatten();
        optional.chain([self.full_resync_at]).min()
    }

    /// Schedules what this tick could not do.
    pub(crate) fn end_tick(&mut self, now: Instant) {
        if self.view.rows.has_leftovers() {
            self.sweep_at.get_or_insert(now + GATHER);
        }
        if self.view.rows.has_failed() {
            self.retry_at.get_or_insert(now + RETRY);
        }
        if self.view.rows.has_work() {
            let again = now + AGAIN;
            self.retry_at = Some(self.retry_at.map_or(again, |at| at.min(again)));
        }
    }
}

impl KernelView {
    fn find_left_datapath(&mut self, now: Instant) {
        if !self.rows.is_stale() {
            self.datapath.find_left(&self.rows.observed().foreign, now);
        }
    }

    /// What the kernel reported.
    pub(crate) fn observed(&self) -> &KernelState {
        self.rows.observed()
    }

    /// Whether the kernel may differ from what it reported.
    pub(crate) fn is_stale(&self) -> bool {
        self.rows.is_stale()
    }

    pub(crate) fn has_link(&self, link: &IfName) -> bool {
        self.observed().rows.link(link).is_some()
    }

    /// Whether the kernel drops plain packets to and from other nodes, as they have to be encrypted.
    pub(crate) fn refuses_plain(&self) -> bool {
        matches!(self.observed().rows.get(&Key::Ruleset), Some(Row::Ruleset(rules)) if rules.refuses_plain)
    }

    pub(crate) fn guards(&self) -> Guards {
        if self.is_guarded_by_programs { Guards::Programs } else { Guards::Rules }
    }

    /// Returns the number of cached packets whose bytes the flow log lacks.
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

    /// Whether packets within a bridge pass the hooks of IP.
    pub(crate) fn filters_bridged_packets(&self) -> bool {
        self.filters_bridged_packets
    }

    /// Rules of others that do not let pods' packets pass.
    pub(crate) fn foreign_rules(&self) -> &[(String, Option<Cidr>)] {
        self.foreign_rules.blocking()
    }

    /// Returns the findings in other programs' NAT rules.
    pub(crate) fn foreign_nat(&self) -> &tartan_dataplane::ForeignNat {
        &self.foreign_rules.nat
    }

    /// Routes and rules of others that win over ours, as they were when somebody last looked at the node.
    pub(crate) fn other_routes(&self) -> &OtherRoutes {
        &self.other_routes
    }

    /// What the guards refused, as it was last read.
    pub(crate) fn denied(&self) -> Result<&[Denied], &str> {
        self.denied.as_deref().map_err(String::as_str)
    }

    /// The connections that live, if the query needs them.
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

    /// The rows of a scope that the kernel does not have as wanted.
    pub(crate) fn out_of_sync(&self, scope: &Scope) -> Vec<OutOfSync> {
        self.missing_of(&RowOwner::Scope(scope.clone()))
    }

    /// The same of any owner.
    pub(crate) fn missing_of(&self, owner: &RowOwner) -> Vec<OutOfSync> {
        self.rows.out_of_sync(owner)
    }

    /// All rows that the kernel does not have as wanted, each with an owner that wants it.
    pub(crate) fn all_out_of_sync(&self) -> Vec<(&RowOwner, OutOfSync)> {
        self.rows.all_out_of_sync_of()
    }

    /// What would be done if these rows were wanted.
    pub(crate) fn plan(&self, desired: &Rows) -> Vec<Step> {
        self.rows.plan(desired)
    }

    /// Whether the kernel has a row as wanted.
    pub(crate) fn has(&self, row: &Row) -> bool {
        self.observed().has(row)
    }

    /// Why an interface's rows are not all in the node's kernel, if so.
    pub(crate) fn incomplete(&self, scope: &Scope, endpoint: &Endpoint) -> Option<String> {
        let missing = self.out_of_sync(scope).into_iter().next()?;
        Some(format!("pod {}: {}", endpoint.pod, describe(&missing)))
    }
}

/// Names a row that the kernel does not have as wanted, and says why.
pub(crate) fn describe(missing: &OutOfSync) -> String {
    let reason = missing.reason.as_deref().unwrap_or("the kernel has not confirmed the change");
    format!("{}: {reason}", missing.row)
}
