//! Publishes this node's store entries, claims address blocks, and handles the events of the cluster backend.

mod admission;
mod backend;
mod barrier;
mod edits;
mod entry;
mod gossip;
mod health;
mod hold;
#[cfg(feature = "kubernetes")]
pub mod kube;
pub mod kv;
mod leave;
mod monitor;
mod offline;
mod policy_queue;
mod published;
mod saved;
mod separate;
mod servers;
mod start;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tartan_decide::{Decision, Loan, PreviousAddresses, Scope, Update};
use tartan_model::{AttachmentKey, Family, HealthSummary, NetworkName, Node};
use tracing::info;

pub(crate) use admission::Admission;
pub use admission::{Proposal, Refusal, Revision, Verdict};
pub use backend::{
    BarrierAck, BarrierId, ClusterBackend, ClusterCommand, ClusterEvent, ClusterNote, Degradations,
    EventSink, FeedStatus, IdentityTaken, KnownNode, KnownNodes, KubeFindings, LeaveDecision, Members,
    MeshControl, MeshCounters, MeshDrops, NodeHealth, OwnEntry, RemoveNodeError, Unconfirmed,
};
pub use edits::{Edit, IsRemembered};
pub use leave::LeaveRequest;
pub(crate) use offline::last_world;
pub use saved::{Owner, SavedCopy};
pub use start::start;
pub(crate) use start::{check_files, check_next_start};

use crate::installation::Installation;
use crate::state::{NodeState, time_of_millis, unix_millis};
use barrier::Barriers;
use health::OwnHealth;
use leave::LeaveProcess;
use policy_queue::PolicyQueue;
use published::Published;

/// Interval at which the agent rechecks a network change that is held because it would cause an outage.
const REVIEW_INTERVAL: Duration = Duration::from_secs(3);

/// How long an agent waits for the next part of a change. After that, it enforces the parts that it has.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why the agent exits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Exit {
    /// This node has left the cluster.
    Left,
    /// Another node has taken this node's name. The string explains how this was detected.
    NameLost(String),
    /// This node joins another mesh, and must restart to sync that mesh's state from scratch.
    MeshChanged,
}

/// Keeps this node's entries in the store equal to their desired state, and tracks the state of the backend.
pub struct ClusterSync {
    backend: Arc<dyn ClusterBackend>,
    connection: Result<(), String>,
    pub(crate) copy: SavedCopy,
    /// The time at which the copy was saved, while the agent runs from it.
    from_copy: Option<u64>,
    /// True if another node took this node's place while the agent ran from the copy, until the pods are disconnected.
    is_replaced: bool,
    unreadable: Vec<String>,
    incomplete_changes: Vec<String>,
    policy_queue: PolicyQueue,
    /// A summary of the entries that the store has lost and that the agent keeps in memory, and the time of detection.
    remembered: Option<(String, Instant)>,
    node: Published<Node>,
    health: OwnHealth,
    endpoints: BTreeMap<AttachmentKey, Published<tartan_objects::endpoint::PublishedEndpoint>>,
    /// The block claims in progress. There is at most one for each network and address family.
    claiming: BTreeSet<(NetworkName, Family)>,
    /// The addresses requested from other nodes' blocks, by the part of the desired state that needs them.
    borrowing: BTreeMap<Scope, Vec<Loan>>,
    /// Messages for the user about the cluster.
    notes: Vec<ClusterNote>,
    admission: Admission,
    /// The time at which network changes that await confirmation are rechecked.
    review_at: Option<Instant>,
    findings: KubeFindings,
    /// The container runtime's error that it has no network, and the time when it was first reported.
    runtime_error: Option<(String, Instant)>,
    barriers: Barriers,
    leave: Option<LeaveProcess>,
    exit: Option<Exit>,
}

impl ClusterSync {
    pub(crate) fn new(backend: Arc<dyn ClusterBackend>, installation: Installation) -> ClusterSync {
        ClusterSync {
            backend,
            connection: Err("not connected yet".into()),
            copy: SavedCopy::default(),
            from_copy: None,
            is_replaced: false,
            unreadable: Vec::new(),
            incomplete_changes: Vec::new(),
            policy_queue: PolicyQueue::new(unix_millis()),
            remembered: None,
            node: Published::default(),
            health: OwnHealth::default(),
            endpoints: BTreeMap::new(),
            claiming: BTreeSet::new(),
            borrowing: BTreeMap::new(),
            notes: Vec::new(),
            admission: Admission::new(installation),
            review_at: None,
            findings: KubeFindings::default(),
            runtime_error: None,
            barriers: Barriers::default(),
            leave: None,
            exit: None,
        }
    }

    pub(crate) fn handle(&mut self, event: ClusterEvent, state: &mut NodeState, now: Instant) {
        match event {
            ClusterEvent::Update(update) => {
                self.observe(&update, state);
                // Removing a node or a block may resolve the conflict for which a network or IPPool was refused.
                let is_removal = matches!(update, Update::Node(_, None) | Update::Block(_, _, None));
                state.apply(update);
                if is_removal && state.world().local.in_sync() {
                    self.review(state);
                }
            }
            ClusterEvent::Objects(updates) => {
                for update in updates {
                    state.apply(update);
                }
            }
            ClusterEvent::PolicyUpdate(update) => self.policy_queue.push(update, now, unix_millis()),
            ClusterEvent::IncompleteChanges(messages) => self.incomplete_changes = messages,
            ClusterEvent::ProposedNetwork(name, proposal) => {
                self.admission.propose(name, proposal, state);
                if state.world().local.in_sync() {
                    self.review(state);
                }
            }
            ClusterEvent::ProposedPool(name, pool) => {
                self.admission.propose_pool(name, pool.map(|it| *it), state);
                if state.world().local.in_sync() {
                    self.review(state);
                }
            }
            ClusterEvent::Findings(findings) => self.findings = findings,
            ClusterEvent::RuntimeError(error) => {
                let since = self.runtime_error.as_ref().map_or(now, |(_, since)| *since);
                self.runtime_error = error.map(|error| (error, since));
            }
            ClusterEvent::FromCopy(saved_ms) => self.note_source(saved_ms, state),
            ClusterEvent::Synced => {
                if !state.world().local.in_sync() {
                    self.keep_previous_addresses(state);
                }
                self.review(state);
                state.apply(Update::InSync);
                // Changes that may cause an outage can be checked only after the initial sync.
                self.review(state);
                state.trim_heap_after_tick();
            }
            ClusterEvent::Unreadable(objects) => self.unreadable = objects,
            ClusterEvent::Available => self.connection = Ok(()),
            ClusterEvent::Unavailable(error) => {
                state.set_last_error(format!("the store: {error}"));
                self.connection = Err(error);
            }
            ClusterEvent::LostEntries(summary) => self.note_remembered(summary, state, now),
            ClusterEvent::Lost(OwnEntry::Node) => {
                self.node.mark_lost();
                self.health.forget_sent();
            }
            ClusterEvent::Lost(OwnEntry::Endpoint(key)) => {
                if let Some(published) = self.endpoints.get_mut(&key) {
                    published.mark_lost();
                }
            }
            ClusterEvent::ClaimAnswered(claim) => {
                self.claiming.remove(&(claim.network.clone(), claim.block.family()));
                state.mark_dirty(Scope::Network(claim.network));
            }
            ClusterEvent::Rejected(reason) => state.record_error(format!("the store: {reason}")),
            ClusterEvent::DegradationsRefused(is_refused) => {
                self.health.is_refused = is_refused;
                self.republish_node();
            }
            ClusterEvent::NameLost(reason) => {
                if self.from_copy.is_some() {
                    self.is_replaced = true;
                    self.copy.discard();
                }
                self.exit = Some(Exit::NameLost(reason));
            }
            ClusterEvent::MeshChanged => self.exit = Some(Exit::MeshChanged),
            ClusterEvent::Barrier(barrier) => self.barriers.add(barrier, now),
            ClusterEvent::Notes(notes) => self.notes = notes,
            ClusterEvent::LoanRequested(number, loan) => {
                state.apply(Update::Lend(loan.clone()));
                let is_lent = state.world().ipam.is_lent(&loan);
                self.backend.send(ClusterCommand::Lend(number, is_lent));
            }
            ClusterEvent::LoanOverdue(loan) => {
                if tartan_decide::query::keeps_fixed_address(state.world(), loan.address) {
                    state.apply(Update::Borrowed(loan));
                }
            }
            ClusterEvent::LoanRefused(loan) => {
                // Forget the request, so that it is sent again if a pod still waits for the address.
                self.borrowing.values_mut().for_each(|loans| loans.retain(|asked| *asked != loan));
                state.mark_dirty(Scope::Network(loan.network));
            }
            ClusterEvent::Left(outcome) => self.note_left(outcome, state),
        }
    }

    fn note_source(&mut self, saved_ms: Option<u64>, state: &mut NodeState) {
        let was_from_copy = std::mem::replace(&mut self.from_copy, saved_ms).is_some();
        if let Some(saved_ms) = saved_ms {
            info!(
                "starting from this node's copy of the store, which was saved at {}",
                time_of_millis(saved_ms)
            );
        } else if was_from_copy {
            let mut previous = state.world().ipam.previous().clone();
            let in_use =
                BTreeSet::from_iter(state.world().workloads.in_service().flat_map(|it| &it.addresses));
            previous.interfaces.retain(|_, it| it.addresses.iter().all(|address| !in_use.contains(address)));
            state.apply(Update::PreviousAddresses(PreviousAddresses { are_reserved: false, ..previous }));
        }
    }

    /// Keeps the addresses that the previous agent has published for their pods, after a boot or while the store is down.
    fn keep_previous_addresses(&self, state: &mut NodeState) {
        let are_reserved = self.from_copy.is_some();
        if are_reserved || state.journal().was_rebooted() {
            let published =
                self.endpoints.iter().filter_map(|(key, it)| Some((key.clone(), it.observed()?.clone())));
            state.apply(Update::PreviousAddresses(PreviousAddresses {
                interfaces: published.collect(),
                are_reserved,
            }));
        }
    }

    /// Returns true while the agent runs from the node's copy of the store.
    pub(crate) fn is_from_copy(&self) -> bool {
        self.from_copy.is_some()
    }

    /// Returns true while the Kubernetes API answers, but the agent has not read everything that its copy lacks.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.is_from_copy() && self.connection.is_ok() && self.backend.reports_own_pods()
    }

    /// Returns true, once, if the pods' addresses turn out to belong to another node.
    pub(crate) fn take_replaced(&mut self) -> bool {
        std::mem::take(&mut self.is_replaced)
    }

    /// Applies the queued policies, and rechecks network changes that await confirmation, if either is due.
    pub(crate) fn review_held(&mut self, state: &mut NodeState, now: Instant) {
        for update in self.policy_queue.take_due(now) {
            state.apply(update);
        }
        if self.review_at.take_if(|at| *at <= now).is_some() {
            self.review(state);
        }
        let is_waiting = state.world().local.in_sync() && self.admission.is_waiting();
        self.review_at = is_waiting.then(|| self.review_at.unwrap_or(now + REVIEW_INTERVAL));
    }

    fn review(&mut self, state: &mut NodeState) {
        self.admission.review(state).into_iter().for_each(|verdict| self.backend.publish_verdict(verdict));
    }

    /// If the update concerns one of this node's own entries, records the store's value for that entry.
    fn observe(&mut self, update: &Update, state: &NodeState) {
        let this = state.world().local.id();
        match update {
            Update::Node(id, node) if *id == this => {
                self.node.observe(node.clone());
                self.republish_node();
            }
            Update::Endpoint(id, key, endpoint) if *id == this => {
                self.endpoints.entry(key.clone()).or_default().observe(endpoint.clone());
            }
            _ => {}
        }
    }

    /// Records which entries the store has lost. The backend reports this after it has listed the store again. Writes
    /// in flight may have been lost too, so they are no longer counted as sent.
    fn note_remembered(&mut self, summary: Option<String>, state: &mut NodeState, now: Instant) {
        if let Some(summary) = &summary {
            state.set_last_error(summary.clone());
        }
        if summary.is_none() || self.remembered.is_none() {
            self.health.forget_sent();
        }
        let since = self.remembered.as_ref().map_or(now, |(_, since)| *since);
        self.remembered = summary.map(|summary| (summary, since));
        self.node.forget_sent();
        self.endpoints.values_mut().for_each(Published::forget_sent);
    }

    /// Applies newly computed desired state: records entries to publish, claims or releases blocks, borrows addresses.
    pub(crate) fn set_desired(&mut self, scope: &Scope, decision: &mut Decision, state: &mut NodeState) {
        if let Some(node) = decision.publish.take() {
            self.publish_node(node);
        }
        // Before the initial sync the store may have records of interfaces whose network is not known yet.
        if let Scope::Endpoint(key) = scope
            && state.world().local.in_sync()
        {
            self.endpoints.entry(key.clone()).or_default().set_desired(decision.published_endpoint.take());
        }
        if self.is_leaving() {
            return;
        }
        for claim in decision.claims.drain(..) {
            if self.claiming.insert((claim.network.clone(), claim.block.family())) {
                self.backend.send(ClusterCommand::ClaimBlock(claim));
            }
        }
        for (network, block) in decision.returns.drain(..) {
            state.apply(Update::Returning(network.clone(), block));
            self.backend.send(ClusterCommand::ReleaseBlock(network, block));
        }
        self.borrow(scope, std::mem::take(&mut decision.loans));
    }

    /// Sets this node's health. The next reconciliation publishes it, unless the store already has the same value.
    pub(crate) fn set_health(&mut self, health: HealthSummary) {
        self.health.set(health);
        self.republish_node();
    }

    fn republish_node(&mut self) {
        if let Some(node) = self.node.desired().cloned() {
            self.publish_node(node);
        }
    }

    fn publish_node(&mut self, node: Node) {
        let health = self.health.summary().or_else(|| self.node.observed()?.health.clone());
        self.node.set_desired(Some(Node { health, ..node }));
    }

    /// Requests each of these addresses from the node that owns it, unless already requested.
    fn borrow(&mut self, scope: &Scope, loans: Vec<Loan>) {
        let asked = self.borrowing.remove(scope).unwrap_or_default();
        for loan in loans.iter().filter(|loan| !asked.contains(loan)) {
            self.backend.send(ClusterCommand::Borrow(loan.clone()));
        }
        if !loans.is_empty() {
            self.borrowing.insert(scope.clone(), loans);
        }
    }

    /// Sends a command for each of this node's entries whose value in the store differs from the desired value.
    pub(crate) fn reconcile(&mut self) {
        if self.is_leaving() {
            return;
        }
        if let Some(degradations) = self.health.take_unsent() {
            self.backend.send(ClusterCommand::PublishDegradations(degradations));
        }
        if let Some(Some(node)) = self.node.take_difference() {
            self.backend.send(ClusterCommand::PublishNode(node));
        }
        let backend = &self.backend;
        self.endpoints.retain(|key, published| {
            match published.take_difference() {
                Some(Some(endpoint)) => backend.send(ClusterCommand::PublishEndpoint(key.clone(), endpoint)),
                Some(None) => backend.send(ClusterCommand::WithdrawEndpoint(key.clone())),
                None => {}
            }
            !published.is_gone()
        });
    }

    /// Returns true if a client waits for this node's kernel to be up to date.
    pub(crate) fn has_barriers(&self) -> bool {
        !self.barriers.is_empty()
    }

    /// Answers all `apply --wait` requests if the kernel is up to date (no `reasons`), and otherwise the overdue ones.
    pub(crate) fn answer_barriers(&mut self, reasons: Vec<String>, now: Instant) {
        let ack = barrier::ack(reasons);
        for barrier in self.barriers.take_due(ack.reasons.is_empty(), now) {
            self.backend.send(ClusterCommand::Acknowledge(barrier, ack.clone()));
        }
    }

    pub(crate) fn kind(&self) -> &'static str {
        self.backend.kind()
    }

    /// Returns an unreadable object that keeps a starting agent from syncing, or else the store's connection error.
    pub(crate) fn obstacle(&self, is_in_sync: bool) -> Option<&str> {
        match self.unreadable.first() {
            Some(reason) if !is_in_sync => Some(reason),
            _ => self.connection().err(),
        }
    }

    /// Returns `Ok` if the store is reachable, and otherwise the error message.
    pub(crate) fn connection(&self) -> Result<(), &str> {
        match &self.connection {
            Ok(()) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn set_infrastructure(&self, addresses: tartan_services::Infrastructure) {
        self.backend.set_infrastructure(addresses);
    }

    pub(crate) fn notes(&self) -> &[ClusterNote] {
        &self.notes
    }

    pub(crate) fn mesh(&self) -> Option<&dyn MeshControl> {
        self.backend.mesh()
    }

    /// Returns a summary of the entries that the store has lost, and the time of detection.
    pub(crate) fn remembered(&self) -> Option<(&str, Instant)> {
        self.remembered.as_ref().map(|(summary, since)| (summary.as_str(), *since))
    }

    /// Returns true if this node is leaving the cluster or has left it.
    pub(crate) fn is_leaving(&self) -> bool {
        self.leave.is_some() || self.exit == Some(Exit::Left)
    }

    /// Takes the reason why the agent must exit, if there is one.
    pub(crate) fn exit_reason(&mut self) -> Option<Exit> {
        if self.exit == Some(Exit::Left) {
            self.copy.discard();
        }
        self.exit.take()
    }

    /// Returns the next time at which the event loop must run for this component.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let leave = self.leave.as_ref().map(LeaveProcess::deadline);
        [self.barriers.deadline(), leave, self.review_at, self.policy_queue.deadline()]
            .into_iter()
            .flatten()
            .min()
    }
}
