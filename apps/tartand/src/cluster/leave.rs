//! Leaves the cluster in three stages: removes the pods' interfaces, the node's store entries, and its kernel state.

use std::time::{Duration, Instant};

use tartan_api::rpc::{Failure, FailureCode, Leave};
use tartan_api::verb::{LeaveResult, ReleasedBlock};
use tartan_decide::Update;
use tartan_model::PodName;
use tracing::{info, warn};

use crate::cluster::{ClusterCommand, ClusterSync, Exit, LeaveDecision};
use crate::kernel::{KernelSync, NodeKernel};
use crate::monitor::pod_names;
use crate::reply::{Reply, failure};
use crate::state::NodeState;

/// Maximum time for removing the pods' interfaces.
const DETACH_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time for removing the node from the store. It is short because the client is still waiting for a reply.
const STORE_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of reasons in an error message.
const MAX_REASONS: usize = 10;

/// A client's request that this node leave the cluster.
pub struct LeaveRequest {
    pub leave: Leave,
    pub reply: Reply<LeaveResult>,
}

/// The progress of leaving the cluster. Meanwhile the node claims no blocks, publishes nothing and adds no pods.
pub(super) struct LeaveProcess {
    without_cluster: bool,
    reply: Reply<LeaveResult>,
    pods: Vec<PodName>,
    stage: Stage,
    until: Instant,
}

enum Stage {
    /// The pods' interfaces are being removed.
    Detaching,
    /// The backend is removing this node from the store.
    Deregistering(LeaveDecision),
    /// The kernel state is being removed. `error` is set if the node leaves although the store could not be updated.
    Clearing { blocks: Vec<ReleasedBlock>, error: Option<String> },
}

impl LeaveProcess {
    pub(super) fn deadline(&self) -> Instant {
        self.until
    }
}

impl ClusterSync {
    /// Starts leaving the cluster, or replies with a refusal. Returns true if the pods' interfaces must now be removed.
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
        let (stage, until) = (Stage::Detaching, now + DETACH_TIMEOUT);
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

    /// Advances to the next stage of leaving if it is due. Returns true if it made progress. The node keeps forwarding
    /// traffic until it has withdrawn its routes (`has_withdrawn`).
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
                (leave.stage, leave.until) = (Stage::Deregistering(decision.clone()), now + STORE_TIMEOUT);
                self.backend.send(ClusterCommand::Leave(decision));
            }
            Stage::Detaching if now >= leave.until => {
                let failed = kernel.view().all_out_of_sync().into_iter().filter_map(|(_, row)| row.reason);
                let reasons = state.journal().failure().map(String::from).into_iter().chain(failed);
                let reasons: Vec<String> = reasons.take(MAX_REASONS).collect();
                let why = format!("the pods' interfaces cannot be removed: {}", reasons.join("; "));
                self.abort_leave(failure(FailureCode::Kernel, why), state);
            }
            Stage::Deregistering(decision) if now >= leave.until => {
                let why = format!("it has not answered within {} s", STORE_TIMEOUT.as_secs());
                if leave.without_cluster {
                    // Do not cancel the request: if the store still removes this node later, that is welcome.
                    leave.stage = Stage::Clearing { blocks: Vec::new(), error: Some(why) };
                    kernel.clear();
                } else if decision.decide() {
                    self.abort_leave(failure(FailureCode::Store, format!("the store: {why}")), state);
                } else {
                    // The backend has just finished removing the node, and its result will arrive shortly.
                    leave.until = now + STORE_TIMEOUT;
                }
            }
            Stage::Clearing { .. } if !kernel.is_cleared() => kernel.clear(),
            Stage::Clearing { .. } => self.finish_leave(state, kernel),
            Stage::Detaching | Stage::Deregistering(_) => return false,
        }
        true
    }

    /// Handles the backend's result of removing this node from the store.
    pub(super) fn note_left(&mut self, outcome: Result<Vec<ReleasedBlock>, String>, state: &mut NodeState) {
        let Some(leave) = &mut self.leave else { return };
        match outcome {
            Ok(blocks) => leave.stage = Stage::Clearing { blocks, error: None },
            Err(error) if leave.without_cluster => {
                leave.stage = Stage::Clearing { blocks: Vec::new(), error: Some(error) };
            }
            Err(error) => self.abort_leave(failure(FailureCode::Store, format!("the store: {error}")), state),
        }
    }

    /// Replies to the client and makes the agent exit. By now all of Tartan's kernel state has been removed except the
    /// sysctls, which `tartan uninstall` restores.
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
        // Drop the node's blocks from its saved state, so that it does not reclaim them if it joins again.
        state.apply(Update::LeftCluster);
        reply.send(Ok(LeaveResult {
            node: state.world().local.name().to_string(),
            blocks,
            pods,
            store: error,
            stays,
        }));
        self.exit = Some(Exit::Left);
    }

    /// Cancels leaving and replies with the error. Pod interfaces that were already removed are not restored.
    fn abort_leave(&mut self, why: Failure, state: &mut NodeState) {
        let Some(leave) = self.leave.take() else { return };
        warn!("not leaving: {why}");
        leave.reply.send(Err(failure(why.code, format!("{why}; the node stays in the cluster"))));
        state.mark_all_dirty();
    }
}
