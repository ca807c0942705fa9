//! Handles the CNI command CHECK: compares an interface with its desired state, without changing anything.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use tartan_api::cni::Check;
use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::query::interface_differences;
use tartan_decide::{Choice, EndpointChoice, ObservedRows, Scope};
use tartan_kernel::KernelError;
use tartan_reconcile::Dataplane;

use crate::kernel::{KernelSync, NodeKernel};
use crate::pods::Pods;
use crate::reply::{Reply, failure};
use crate::state::NodeState;

/// A CNI CHECK request that is answered at the end of this iteration of the event loop.
pub(super) struct QueuedCheck {
    pub(super) check: Check,
    pub(super) netns: Option<OwnedFd>,
    pub(super) reply: Reply<()>,
}

impl Pods {
    /// Answers all queued CNI CHECK requests from the kernel's current state.
    pub(crate) fn answer_checks(&mut self, state: &NodeState, kernel: &KernelSync<impl NodeKernel>) {
        for QueuedCheck { check, netns, reply } in std::mem::take(&mut self.checks) {
            reply.send(answer(&check, netns.as_ref(), state, kernel));
        }
    }
}

fn answer(
    check: &Check,
    netns: Option<&OwnedFd>,
    state: &NodeState,
    kernel: &KernelSync<impl NodeKernel>,
) -> Result<(), Failure> {
    if !state.is_in_service(&check.key) {
        let message = format!("container {}: no such interface was added on this node", check.key);
        return Err(failure(FailureCode::NotFound, message));
    }
    let decision = state.world().decide(&Scope::Endpoint(check.key.clone()));
    let Some(Choice::Endpoint(choice)) = decision.choice else {
        let message = format!("container {}: this node does not know its network yet", check.key);
        return Err(failure(FailureCode::TryAgain, message));
    };
    let pod = &choice.endpoint.pod;
    let Some(netns) = netns else {
        return Err(failure(FailureCode::Invalid, format!("pod {pod}: no network namespace was given")));
    };
    let found = compare(&choice, netns.as_fd(), check, kernel).map_err(|error| {
        failure(FailureCode::Kernel, format!("pod {pod}: cannot inspect its interface: {error}"))
    })?;
    if found.is_empty() {
        return Ok(());
    }
    let lines: Vec<String> = found.into_iter().map(|one| format!("pod {pod}: {one}")).collect();
    Err(failure(FailureCode::Differs, lines.join("\n")))
}

fn compare(
    choice: &EndpointChoice,
    netns: BorrowedFd<'_>,
    check: &Check,
    kernel: &KernelSync<impl NodeKernel>,
) -> Result<Vec<String>, KernelError> {
    let place = &choice.endpoint.netns;
    if kernel.kernel_ref().identify_netns(netns)? != Some((place.device, place.inode)) {
        return Ok(vec![format!("it was added in another network namespace, {}", place.path)]);
    }
    let interface = choice.endpoint.interface().clone();
    let inside = kernel.kernel_ref().open_pod(netns, interface)?.read(&[])?.rows;
    let sides = ObservedRows { host: &kernel.view().observed().rows, inside: &inside };
    Ok(interface_differences(choice, sides, &check.listed))
}
