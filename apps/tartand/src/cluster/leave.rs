//! Leaving the cluster: first the pods' interfaces go, then what the cluster has of this node, then its kernel rows.

use std::time::{Duration, Instant};

use tartan_api::rpc::{Failure, FailureCode, Leave};
use tartan_api::verb::{Left, LeftBlock};
use tartan_decide::Update;
use tartan_model::PodName;
use tracing::{info, warn};

use crate::cluster::{ClusterCommand, ClusterSync, Exit, LeaveDecision};
use crate::kernel::{KernelSync, NodeKernel};
use crate::monitor::pod_names;
use crate::reply::{Reply, failure};
use crate::state::NodeState;

/// How long the pods' interfaces may take to go.
const PATIENCE: Duration = Duration::from_secs(15);
/// How long the cluster may take then: whoever asked still waits.
const CLUSTER_PATIENCE: Duration = Duration::from_secs(8);
/// How many reasons are told at most.
const MAX_REASONS: usize = 10;

/// This node is asked to leave.
pub struct LeaveRequest {
    /// How.
    pub leave: Leave,
    /// Where the outcome goes.
    pub reply: Reply<Left>,
}

/// A node on its way out. Until that is over nothing is claimed, published or added.
pub(super) struct LeaveProcess {
    without_cluster: bool,
    reply: Reply<Left>,
    pods: Vec<PodName>,
    stage: Stage,
    until: Instant,
}

enum Stage {
    /// The pods' interfaces are being removed.
    Detaching,
    /// The cluster was asked to take this node out.
    Asked(LeaveDecision),
    /// It has, or this node goes without; the kernel is being cleared.
    Clearing { blocks: Vec<LeftBlock>, error: Option<String> },
}

impl LeaveProcess {
    pub(super) fn deadline(&self) -> Instant {
        self.until
    }
}

impl ClusterSync {
    /// Begins to leave, unless that is refused; returns whether the pods' interfaces have to go now.
    pub(crate) fn begin_leave(&mut self, request: LeaveRequest, state: &NodeState, now: Instant) -> bool {
        let LeaveRequest { leave, reply } = request;
        let mut pods: Vec<PodName> =
            state.world().workloads.endpoints().map(|attached| attached.endpoint.pod.clone()).collect();
        pods.sort();
        pods.dedup();
        if let Some(refusal) = self.refuse_leave(&leave, &pods) {
            reply.send(Err(refusal));
            return false;
        }
        info!("leaving the cluster");
        let (stage, until) = (Stage::Detaching, now + PATIENCE);
        self.leave = Some(LeaveProcess { without_cluster: leave.without_store, reply, pods, stage, until });
        true
    }

    fn refuse_leave(&self, leave: &Leave, pods: &[PodName]) -> Option<Failure> {
        if self.is_leaving() {
            return Some(failure(FailureCode::TryAgain, "this node is already leaving"));
        }
        if let (Err(error), false) = (&self.connection, leave.without_store) {
            let message = format!(
                "cannot update the store: {error}; nothing was changed: try again when the store answers"
            );
            return Some(failure(FailureCode::Store, message));
        }
        if pods.is_empty() || leave.force {
            return None;
        }
        let message = format!(
            "pods are on this node: {}; nothing was changed: move them away first, or remove their interfaces \
             with --force",
            pod_names(pods.iter())
        );
        Some(failure(FailureCode::InUse, message))
    }

    /// Takes the next step out of the cluster, if it is time; returns whether there was one. Until the node has withdrawn its
    /// routes, it goes on forwarding.
    pub(crate) fn advance_leave(
        &mut self,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
        has_withdrawn: bool,
        now: Instant,
    ) -> bool {
        let Some(leave) = &mut self.leave else { return false };
        match &leave.stage {
            Stage::Detaching if has_withdrawn && state.world().workloads.endpoints().next().is_none() => {
                let decision = LeaveDecision::default();
                (leave.stage, leave.until) = (Stage::Asked(decision.clone()), now + CLUSTER_PATIENCE);
                self.backend.send(ClusterCommand::Leave(decision));
            }
            Stage::Detaching if now >= leave.until => {
                let failed = kernel.view().all_out_of_sync().into_iter().filter_map(|(_, row)| row.reason);
                let reasons = state.journal().failure().map(String::from).into_iter().chain(failed);
                let reasons: Vec<String> = reasons.take(MAX_REASONS).collect();
                let why = format!("the pods' interfaces cannot be removed: {}", reasons.join("; "));
                self.abort_leave(failure(FailureCode::Kernel, why), state);
            }
            Stage::Asked(decision) if now >= leave.until => {
                let why = format!("it has not answered within {} s", CLUSTER_PATIENCE.as_secs());
                if leave.without_cluster {
                    // If it takes this node out after all, so much the better.
                    leave.stage = Stage::Clearing { blocks: Vec::new(), error: Some(why) };
                    kernel.clear();
                } else if decision.decide() {
                    self.abort_leave(failure(FailureCode::Store, format!("the store: {why}")), state);
                } else {
                    // It just did, and the answer is on its way.
                    leave.until = now + CLUSTER_PATIENCE;
                }
            }
            Stage::Clearing { .. } if !kernel.is_cleared() => kernel.clear(),
            Stage::Clearing { .. } => self.finish_leave(state, kernel),
            Stage::Detaching | Stage::Asked(_) => return false,
        }
        true
    }

    /// The cluster has answered.
    pub(super) fn note_left(&mut self, outcome: Result<Vec<LeftBlock>, String>, state: &mut NodeState) {
        let Some(leave) = &mut self.leave else { return };
        match outcome {
            Ok(blocks) => leave.stage = Stage::Clearing { blocks, error: None },
            Err(error) if leave.without_cluster => {
                leave.stage = Stage::Clearing { blocks: Vec::new(), error: Some(error) };
            }
            Err(error) => self.abort_leave(failure(FailureCode::Store, format!("the store: {error}")), state),
        }
    }

    /// The last reconciliation has cleared the kernel of all of ours but settings: see `tartan uninstall`.
    fn finish_leave(&mut self, state: &mut NodeState, kernel: &KernelSync<impl NodeKernel>) {
        let Some(LeaveProcess { reply, pods, stage: Stage::Clearing { blocks, error }, .. }) =
            self.leave.take()
        else {
            return;
        };
        let mut stays: Vec<String> = kernel.view().failed_removals().collect();
        if !kernel.is_sweep_complete() {
            let why = state
                .last_error()
                .map_or_else(|| "the kernel state could not be read".into(), |(error, _)| error);
            stays.push(format!("cleanup may be incomplete: {why}"));
        }
        for stays in &stays {
            warn!("{stays}");
        }
        // It has no earlier blocks to go back to.
        state.apply(Update::LeftCluster);
        reply.send(Ok(Left {
            node: state.world().local.name().to_string(),
            blocks,
            pods,
            store: error,
            stays,
        }));
        self.exit = Some(Exit::Left);
    }

    /// Stays: all is as it was, but for interfaces that are gone already.
    fn abort_leave(&mut self, why: Failure, state: &mut NodeState) {
        let Some(leave) = self.leave.take() else { return };
        warn!("not leaving: {why}");
        leave.reply.send(Err(failure(why.code, format!("{why}; the node stays in the cluster"))));
        state.mark_all_dirty();
    }
}
