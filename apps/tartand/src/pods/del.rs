//! A DEL: an interface is marked, shut by the next reconciliation, and then released with its addresses.

use std::net::IpAddr;
use std::time::Instant;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::{Phase, Scope, Update};
use tartan_fault::{Point, reach};
use tartan_model::{AttachmentKey, Endpoint};

use crate::conntrack::Sweeper;
use crate::kernel::{KernelSync, NodeKernel, describe};
use crate::pods::Pods;
use crate::pods::recreate::is_container;
use crate::reply::{Reply, failure};
use crate::state::NodeState;

/// Interfaces that a runtime waits to be rid of: one, or any number for a GC.
pub(super) struct DelInProgress {
    pub(super) keys: Vec<AttachmentKey>,
    pub(super) reply: Reply<()>,
}

/// A DEL that is done, apart from the conntrack entries of these addresses.
pub(super) struct ReleasedDel {
    addresses: Vec<IpAddr>,
    reply: Reply<()>,
}

impl Pods {
    /// Releases what the last reconciliation has shut; returns whether anything moved.
    pub(super) fn advance_dels(
        &mut self,
        state: &mut NodeState,
        kernel: &KernelSync<impl NodeKernel>,
        sweeper: &mut Sweeper,
        now: Instant,
    ) -> bool {
        let waiting = self.released.len();
        for ReleasedDel { addresses, reply } in std::mem::take(&mut self.released) {
            self.answer_when_swept(addresses, reply, |it| {
                sweeper.has_released(it, state, kernel.kernel_ref(), now)
            });
        }
        let dels = std::mem::take(&mut self.detaching);
        // A sweep may have ended after an earlier DEL was checked. Its wakeup is then used up, so all are checked again.
        let mut moved = !dels.is_empty() || self.released.len() < waiting;
        for DelInProgress { keys, reply } in dels {
            let endpoints = keys.iter().filter_map(|key| state.world().workloads.endpoint(key));
            let addresses: Vec<IpAddr> = endpoints.flat_map(|it| it.endpoint.addresses.clone()).collect();
            // One that fails does not keep the others.
            let failed: Vec<Failure> =
                keys.iter().filter_map(|key| self.release(key, state, kernel).err()).collect();
            let lines: Vec<&str> = failed.iter().map(|failure| failure.message.as_str()).collect();
            match failed.first() {
                Some(first) => reply.send(Err(failure(first.code, lines.join("\n")))),
                None => self.answer_when_swept(addresses, reply, |it| {
                    sweeper.has_released(it, state, kernel.kernel_ref(), now)
                }),
            }
            reach(Point::DelAnswered);
            // Docker and podman do not ask a second time.
            self.unattended.extend(keys.into_iter().filter(|key| is_container(key, state)));
        }
        // While nothing can be written down nothing can be released.
        if state.journal().failure().is_some() {
            return moved;
        }
        for key in std::mem::take(&mut self.unattended) {
            match self.release(&key, state, kernel) {
                Ok(()) => moved = true,
                // Nobody will ask again, so the agent does.
                Err(_) => drop(self.unattended.insert(key)),
            }
        }
        moved
    }

    fn answer_when_swept(
        &mut self,
        addresses: Vec<IpAddr>,
        reply: Reply<()>,
        is_swept: impl FnOnce(&[IpAddr]) -> bool,
    ) {
        if is_swept(&addresses) {
            reply.send(Ok(()));
        } else {
            self.released.push(ReleasedDel { addresses, reply });
        }
    }

    /// An interface is shut when its host end is down or gone; only then its addresses are free.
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
            // The next agent would bring the record back: its addresses are not free.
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
