//! The cluster's side of the agent: what this node publishes and claims, and what the cluster reports.

mod admission;
mod backend;
mod barrier;
mod entry;
mod gossip;
mod hold;
#[cfg(feature = "kubernetes")]
pub mod kube;
pub mod kv;
mod leave;
mod monitor;
mod published;
mod separate;
mod servers;
mod start;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tartan_decide::{Decision, Loan, Scope, Update};
use tartan_model::{AttachmentKey, Family, HealthSummary, NetworkName, Node};

pub(crate) use admission::Admission;
pub use admission::{Proposal, Refusal, Revision, Verdict};
pub use backend::{
    BarrierAck, BarrierId, ClusterBackend, ClusterCommand, ClusterEvent, ClusterNote, EventSink,
    IdentityTaken, KnownNode, KnownNodes, KubeFindings, LeaveDecision, Members, MeshControl, MeshCounters,
    MeshDrops, NodeHealth, OwnEntry, Removal, ServiceTargets, Unconfirmed,
};
pub use leave::LeaveRequest;
pub use start::start;

use crate::installation::Installation;
use crate::state::NodeState;
use barrier::Barriers;
use leave::LeaveProcess;
use published::Published;

/// How often a held change of a network is checked again.
const REVIEW_INTERVAL: Duration = Duration::from_secs(3);

/// Why the agent ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Exit {
    /// This node has left the cluster.
    Left,
    /// Another node has its name, and why that is known.
    NameLost(String),
    /// It joins another mesh, whose state it learns from the beginning.
    Moved,
}

/// What this node wants the cluster to have, what the cluster has of it, and the difference.
pub struct ClusterSync {
    backend: Arc<dyn ClusterBackend>,
    connection: Result<(), String>,
    unreadable: Vec<String>,
    /// What the cluster has lost and is known from memory only, in words, and since when.
    remembered: Option<(String, Instant)>,
    node: Published<Node>,
    /// The health to publish. Until there is one, what an earlier agent published stays.
    health: Option<Box<HealthSummary>>,
    endpoints: BTreeMap<AttachmentKey, Published<tartan_objects::endpoint::PublishedEndpoint>>,
    /// Claims that were not answered: one for each network and family.
    claiming: BTreeSet<(NetworkName, Family)>,
    /// The addresses that were asked for of other nodes' blocks, by the scope that wants them.
    borrowing: BTreeMap<Scope, Vec<Loan>>,
    /// What people should know of the cluster.
    notes: Vec<ClusterNote>,
    admission: Admission,
    /// When a held change is checked again.
    review_at: Option<Instant>,
    findings: KubeFindings,
    /// Why the container runtime says that it has no network, and since when.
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
            unreadable: Vec::new(),
            remembered: None,
            node: Published::default(),
            health: None,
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

    /// Takes in what the cluster reports.
    pub(crate) fn handle(&mut self, event: ClusterEvent, state: &mut NodeState, now: Instant) {
        match event {
            ClusterEvent::Update(update) => {
                self.observe(&update, state);
                // A conflict may end when a node or a block goes.
                let is_removal = matches!(update, Update::Node(_, None) | Update::Block(_, _, None));
                state.apply(update);
                if is_removal && state.world().local.in_sync() {
                    self.review(state);
                }
            }
            ClusterEvent::ProposedNetwork(name, proposal) => {
                self.admission.propose(name, proposal, state);
                if state.world().local.in_sync() {
                    self.review(state);
                }
            }
            ClusterEvent::ProposedPool(name, pool) => {
                self.admission.propose_pool(name, pool, state);
                if state.world().local.in_sync() {
                    self.review(state);
                }
            }
            ClusterEvent::Findings(findings) => self.findings = findings,
            ClusterEvent::RuntimeError(error) => {
                let since = self.runtime_error.as_ref().map_or(now, |(_, since)| *since);
                self.runtime_error = error.map(|error| (error, since));
            }
            ClusterEvent::Synced => {
                self.review(state);
                state.apply(Update::InSync);
                // Some changes can be checked only now.
                self.review(state);
                state.trim_heap_after_tick();
            }
            ClusterEvent::Unreadable(objects) => self.unreadable = objects,
            ClusterEvent::Available => self.connection = Ok(()),
            ClusterEvent::Unavailable(error) => {
                state.note_error(format!("the store: {error}"));
                self.connection = Err(error);
            }
            ClusterEvent::Remembered(words) => self.note_remembered(words, state, now),
            ClusterEvent::Lost(OwnEntry::Node) => self.node.lose(),
            ClusterEvent::Lost(OwnEntry::Endpoint(key)) => {
                if let Some(published) = self.endpoints.get_mut(&key) {
                    published.lose();
                }
            }
            ClusterEvent::ClaimAnswered(claim) => {
                self.claiming.remove(&(claim.network.clone(), claim.block.family()));
                state.mark_dirty(Scope::Network(claim.network));
            }
            ClusterEvent::Rejected(reason) => state.record_error(format!("the store: {reason}")),
            ClusterEvent::NameLost(reason) => self.exit = Some(Exit::NameLost(reason)),
            ClusterEvent::Moved => self.exit = Some(Exit::Moved),
            ClusterEvent::Barrier(barrier) => self.barriers.add(barrier, now),
            ClusterEvent::Notes(notes) => self.notes = notes,
            ClusterEvent::LoanAsked(number, loan) => {
                state.apply(Update::Lend(loan.clone()));
                let is_lent = state.world().ipam.is_lent(&loan);
                self.backend.send(ClusterCommand::Lend(number, is_lent));
            }
            ClusterEvent::LoanRefused(loan) => {
                // Asked for again if a pod still waits for it.
                self.borrowing.values_mut().for_each(|loans| loans.retain(|asked| *asked != loan));
                state.mark_dirty(Scope::Network(loan.network));
            }
            ClusterEvent::Left(outcome) => self.note_left(outcome, state),
        }
    }

    /// Checks held changes again when that is due.
    pub(crate) fn review_held(&mut self, state: &mut NodeState, now: Instant) {
        if self.review_at.take_if(|at| *at <= now).is_some() {
            self.review(state);
        }
        let is_waiting = state.world().local.in_sync() && self.admission.is_waiting();
        self.review_at = is_waiting.then(|| self.review_at.unwrap_or(now + REVIEW_INTERVAL));
    }

    fn review(&mut self, state: &mut NodeState) {
        self.admission.review(state).into_iter().for_each(|verdict| self.backend.show_verdict(verdict));
    }

    /// Notes what the cluster has of what this node publishes.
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

    /// After a listing, what was under way may be lost.
    fn note_remembered(&mut self, words: Option<String>, state: &mut NodeState, now: Instant) {
        if let Some(words) = &words {
            state.note_error(words.clone());
        }
        let since = self.remembered.as_ref().map_or(now, |(_, since)| *since);
        self.remembered = words.map(|words| (words, since));
        self.node.forget_sent();
        self.endpoints.values_mut().for_each(Published::forget_sent);
    }

    /// Notes what a decision wants the cluster to have.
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

    /// Publishes this node's health with the next reconciliation, unless the cluster has it already.
    pub(crate) fn set_health(&mut self, health: HealthSummary) {
        self.health = Some(Box::new(health));
        self.republish_node();
    }

    fn republish_node(&mut self) {
        if let Some(node) = self.node.desired().cloned() {
            self.publish_node(node);
        }
    }

    fn publish_node(&mut self, node: Node) {
        let health = self.health.clone().or_else(|| self.node.observed()?.health.clone());
        self.node.set_desired(Some(Node { health, ..node }));
    }

    /// Asks once for each address of another node that a scope wants.
    fn borrow(&mut self, scope: &Scope, loans: Vec<Loan>) {
        let asked = self.borrowing.remove(scope).unwrap_or_default();
        for loan in loans.iter().filter(|loan| !asked.contains(loan)) {
            self.backend.send(ClusterCommand::Borrow(loan.clone()));
        }
        if !loans.is_empty() {
            self.borrowing.insert(scope.clone(), loans);
        }
    }

    /// Publishes what the cluster does not have as it should.
    pub(crate) fn reconcile(&mut self) {
        if self.is_leaving() {
            return;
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

    /// Whether somebody waits for this node to have everything.
    pub(crate) fn has_barriers(&self) -> bool {
        !self.barriers.is_empty()
    }

    /// Answers those who wait if nothing is left to do, or it has taken too long.
    pub(crate) fn answer_barriers(&mut self, reasons: Vec<String>, now: Instant) {
        let ack = barrier::ack(reasons);
        for barrier in self.barriers.take_due(ack.reasons.is_empty(), now) {
            self.backend.send(ClusterCommand::Acknowledge(barrier, ack.clone()));
        }
    }

    pub(crate) fn kind(&self) -> &'static str {
        self.backend.kind()
    }

    /// Whether the cluster's state can be reached, or why not.
    pub(crate) fn connection(&self) -> Result<(), &str> {
        match &self.connection {
            Ok(()) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// What people should know of the cluster.
    pub(crate) fn notes(&self) -> &[ClusterNote] {
        &self.notes
    }

    /// The mesh, if there is one.
    pub(crate) fn mesh(&self) -> Option<&dyn MeshControl> {
        self.backend.mesh()
    }

    /// What is known from memory only, in words, and since when.
    pub(crate) fn remembered(&self) -> Option<(&str, Instant)> {
        self.remembered.as_ref().map(|(words, since)| (words.as_str(), *since))
    }

    /// Whether this node is on its way out, or is out.
    pub(crate) fn is_leaving(&self) -> bool {
        self.leave.is_some() || self.exit == Some(Exit::Left)
    }

    /// Why the agent has to end, if it has.
    pub(crate) fn exit_reason(&mut self) -> Option<Exit> {
        self.exit.take()
    }

    /// When the event loop has to tick for the cluster.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        [self.barriers.deadline(), self.leave.as_ref().map(LeaveProcess::deadline), self.review_at]
            .into_iter()
            .flatten()
            .min()
    }
}
