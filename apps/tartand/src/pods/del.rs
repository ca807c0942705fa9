//! Handles a CNI DEL in steps: mark the interface, let the next reconciliation disable it, and release its addresses.

use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::{Phase, Scope, Update};
use tartan_fault::{Point, reach};
use tartan_model::{AttachmentKey, Endpoint};

use crate::kernel::{KernelSync, NodeKernel, describe};
use crate::pods::Pods;
use crate::pods::recreate::is_container;
use crate::reply::{Reply, failure};
use crate::state::NodeState;

/// A pending request to delete interfaces: one for the CNI command DEL, or any number for GC (garbage collection).
pub(super) struct DelInProgress {
    pub(super) keys: Vec<AttachmentKey>,
    pub(super) reply: Reply<()>,
}

impl Pods {
    /// Releases the interfaces that the last reconciliation disabled. Returns true if any DEL made progress.
    pub(super) fn advance_dels(
        &mut self,
        state: &mut NodeState,
        kernel: &KernelSync<impl NodeKernel>,
    ) -> bool {
        let dels = std::mem::take(&mut self.detaching);
        let mut moved = !dels.is_empty();
        for DelInProgress { keys, reply } in dels {
            // Release every interface, even if one fails.
            let failed: Vec<Failure> =
                keys.iter().filter_map(|key| self.release(key, state, kernel).err()).collect();
            let lines: Vec<&str> = failed.iter().map(|failure| failure.message.as_str()).collect();
            match failed.first() {
                Some(first) => reply.send(Err(failure(first.code, lines.join("\n")))),
                None => reply.send(Ok(())),
            }
            reach(Point::DelAnswered);
            // Docker and podman do not retry a failed DEL, so the agent does.
            self.background_removals.extend(keys.into_iter().filter(|key| is_container(key, state)));
        }
        // Addresses cannot be released while the journal is not writable.
        if state.journal().failure().is_some() {
            return moved;
        }
        for key in std::mem::take(&mut self.background_removals) {
            match self.release(&key, state, kernel) {
                Ok(()) => moved = true,
                // No runtime will repeat this DEL, so retry it later.
                Err(_) => drop(self.background_removals.insert(key)),
            }
        }
        moved
    }

    /// Releases the addresses of an interface that is being deleted. Fails unless its host end is down or gone.
    fn release(
        &mut self,
        key: &AttachmentKey,
        state: &mut NodeState,
        kernel: &KernelSync<impl NodeKernel>,
    ) -> Result<(), Failure> {
        let leaving =
            state.world().workloads.endpoint(key).filter(|attached| attached.phase == Phase::Leaving);
        let Some(attached) = leaving else { return Ok(()) };
        reach(Point::DelShut);
        let endpoint = attached.endpoint.clone();
        let Endpoint { pod, link, netns, .. } = &endpoint;
        if kernel.view().is_stale() {
            let message =
                format!("pod {pod}: cannot disable its interface: cannot read the kernel's network state");
            return Err(failure(FailureCode::TryAgain, message));
        }
        let is_there = kernel.view().has_link(link);
        let missing = kernel.view().out_of_sync(&Scope::Endpoint(key.clone())).into_iter().next();
        if let Some(missing) = missing.filter(|_| is_there) {
            let code = if missing.reason.is_some() { FailureCode::Kernel } else { FailureCode::TryAgain };
            return Err(failure(
                code,
                format!("pod {pod}: cannot disable its interface: {}", describe(&missing)),
            ));
        }
        if !state.apply(Update::InterfaceDown(key.clone())) {
            // The journal still has the record, and the next agent would restore it. Keep the addresses allocated.
            state.apply(Update::RestoredEndpoint(endpoint.clone()));
            state.apply(Update::Detach(key.clone()));
            let reason = state.journal().failure().unwrap_or_default();
            return Err(failure(
                FailureCode::TryAgain,
                format!("pod {pod}: its interface is disabled, but {reason}"),
            ));
        }
        reach(Point::DelReleased);
        if is_there && !endpoint.is_outside() {
            self.recently_detached_netns.insert((netns.device, netns.inode));
        }
        Ok(())
    }
}
