//! Recreates a pod's veth pair if its host end has disappeared. The reconciler cannot do this alone, because it needs
//! the pod's network namespace, which is reopened by the path from the original ADD.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::Instant;

use tartan_api::rpc::Failure;
use tartan_decide::{Choice, EndpointChoice, Scope, query};
use tartan_kernel::NetnsError;
use tartan_model::{AttachmentKey, Endpoint, Mtu};
use tracing::info;

use crate::kernel::{KernelSync, NodeKernel};
use crate::pods::{Pods, inside};
use crate::state::NodeState;

/// The reason why an interface could not be recreated or updated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InterfaceFailure {
    pub(crate) reason: String,
    /// True if the pod's network namespace is gone, so that retrying cannot help.
    pub(super) permanent: bool,
    /// True if the pod's end still needs an update before the host end may change.
    pub(super) is_behind: bool,
}

impl From<Failure> for InterfaceFailure {
    fn from(failure: Failure) -> InterfaceFailure {
        failure.message.into()
    }
}

impl From<String> for InterfaceFailure {
    fn from(reason: String) -> InterfaceFailure {
        InterfaceFailure { reason, permanent: false, is_behind: false }
    }
}

impl Pods {
    /// Recreates the interfaces whose veth pair has disappeared. Returns true if any of them made progress.
    pub(super) fn recreate_missing(
        &mut self,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
        now: Instant,
    ) -> bool {
        for key in std::mem::take(&mut self.recreated) {
            if let Some(Choice::Endpoint(choice)) = state.world().decide(&Scope::Endpoint(key)).choice {
                kernel.kernel().make_reachable(&choice.endpoint, choice.bridge.as_ref());
            }
        }
        let mut moved = self.finish_recreated(state, kernel);
        // Skip interfaces whose last repair failed: `retry_failures` adds them when their retry is due.
        let missing = kernel.take_missing_host_links().into_iter();
        self.missing_host_links.extend(missing.filter(|key| !self.failures.contains_key(key)));
        self.retry_failures(state, now);
        for key in std::mem::take(&mut self.missing_host_links) {
            if !state.is_in_service(&key) || !is_lost(&key, state, kernel) {
                continue;
            }
            moved = true;
            match begin_recreation(&key, state, kernel) {
                Ok(true) => drop(self.recreating.insert(key.clone())),
                Ok(false) => drop(self.failures.remove(&key)),
                // Docker and podman send a DEL only once, so it is lost if the agent was down at the time.
                Err(failure) if failure.permanent && is_container(&key, state) => {
                    info!("container {key} has exited; removing its interface");
                    self.detach(vec![key], None, state, kernel);
                    continue;
                }
                Err(failure) => self.record_failure(key.clone(), failure, state),
            }
            state.mark_dirty(Scope::Endpoint(key));
        }
        self.forget_repaired(state, kernel);
        moved | self.release_abandoned(state, kernel)
    }

    /// Releases interfaces of sandboxes that ended without a CNI DEL, as when another plugin fails. Returns true if
    /// there were any.
    fn release_abandoned(&mut self, state: &mut NodeState, kernel: &mut KernelSync<impl NodeKernel>) -> bool {
        let works = |endpoint: &Endpoint| kernel.view().has_link(&endpoint.link);
        let is_abandoned = |key: &&AttachmentKey| {
            state.is_in_service(key)
                && is_lost(key, state, kernel)
                && query::is_abandoned(state.world(), key, works)
        };
        let ended = self.failures.iter().filter(|(_, failure)| failure.permanent).map(|(key, _)| key);
        let keys: Vec<AttachmentKey> = ended.filter(is_abandoned).cloned().collect();
        if keys.is_empty() {
            return false;
        }
        for key in &keys {
            info!("sandbox {key} has exited without a DEL; its addresses are released");
        }
        self.detach(keys, None, state, kernel);
        true
    }

    /// Finishes the interfaces whose host end the last reconciliation recreated in the down state. Has their desired
    /// state recomputed, which sets up the pod's end and brings them up.
    fn finish_recreated(&mut self, state: &mut NodeState, kernel: &mut KernelSync<impl NodeKernel>) -> bool {
        let recreated = std::mem::take(&mut self.recreating);
        let moved = !recreated.is_empty();
        for key in recreated {
            kernel.release(&key);
            let scope = Scope::Endpoint(key.clone());
            if let Some(attached) = state.world().workloads.endpoint(&key)
                && let Some(reason) = kernel.view().incomplete(&scope, &attached.endpoint)
            {
                self.record_failure(key, reason.into(), state);
            } else {
                self.failures.remove(&key);
                self.recreated.push(key);
            }
            state.mark_dirty(scope);
        }
        moved
    }

    /// Updates the pod's end before the host end changes its MTU or comes up. If the agent dies in between, the
    /// outdated host end shows the next agent that work remains. If the update fails, the host end is left unchanged.
    pub(super) fn update_pod_side_first(
        &mut self,
        choice: &mut EndpointChoice,
        state: &mut NodeState,
        kernel: &KernelSync<impl NodeKernel>,
    ) {
        // Docker has not moved the interface into the container yet.
        if choice.endpoint.is_outside() {
            return;
        }
        let key = choice.endpoint.key.clone();
        let is_behind = self.failures.get(&key).is_some_and(|failure| failure.is_behind);
        let Some((was_up, mtu)) = pod_side_outdated(choice, is_behind, kernel) else { return };
        let updated = open_pod_netns(&choice.endpoint, kernel.kernel_ref()).and_then(|netns| {
            inside::set_up(kernel.kernel_ref(), choice, netns.as_fd()).map_err(InterfaceFailure::from)
        });
        match updated {
            Ok(()) => drop(self.failures.remove(&key)),
            Err(failure) => {
                self.record_failure(key, InterfaceFailure { is_behind: true, ..failure }, state);
                (choice.open, choice.awaits_labels) = (choice.open && was_up, choice.awaits_labels && was_up);
                choice.mtu = mtu;
            }
        }
    }

    fn record_failure(&mut self, key: AttachmentKey, failure: InterfaceFailure, state: &mut NodeState) {
        if self.failures.get(&key) != Some(&failure) {
            state.record_error(failure.reason.clone());
        }
        self.failures.insert(key, failure);
    }

    /// Queues the repairs that failed temporarily, if their retry is due.
    fn retry_failures(&mut self, state: &mut NodeState, now: Instant) {
        if self.retry_at.is_none_or(|at| now < at) {
            return;
        }
        self.retry_at = None;
        for (key, _) in self.failures.iter().filter(|(_, failure)| !failure.permanent) {
            self.missing_host_links.insert(key.clone());
            state.mark_dirty(Scope::Endpoint(key.clone()));
        }
    }

    /// Clears the failures of interfaces that were deleted or work again.
    ///
    /// If an interface works again, another program has restored its link. The kernel did not report the addresses and
    /// routes on that link, so a full resync is requested.
    fn forget_repaired(&mut self, state: &NodeState, kernel: &mut KernelSync<impl NodeKernel>) {
        let before = self.failures.len();
        let mut is_back = false;
        self.failures.retain(|key, failure| {
            let fails = still_fails(key, failure, state, kernel);
            is_back |= !fails && state.is_in_service(key);
            fails
        });
        if is_back && self.failures.len() < before {
            kernel.request_full_resync();
        }
    }
}

fn still_fails(
    key: &AttachmentKey,
    failure: &InterfaceFailure,
    state: &NodeState,
    kernel: &KernelSync<impl NodeKernel>,
) -> bool {
    let Some(choice) = wanted_choice(key, state) else { return false };
    let is_outdated = || pod_side_outdated(&choice, failure.is_behind, kernel).is_some();
    state.is_in_service(key) && (is_lost(key, state, kernel) || is_outdated())
}

/// Returns the desired settings of an interface, or `None` if it should not be up.
pub(super) fn wanted_choice(key: &AttachmentKey, state: &NodeState) -> Option<EndpointChoice> {
    match state.world().decide(&Scope::Endpoint(key.clone())).choice {
        Some(Choice::Endpoint(choice)) if choice.is_up() => Some(choice),
        _ => None,
    }
}

/// Returns true if an interface belongs to a Docker or podman container instead of a CNI pod.
pub(super) fn is_container(key: &AttachmentKey, state: &NodeState) -> bool {
    state.world().workloads.endpoint(key).is_some_and(|attached| attached.endpoint.container.is_some())
}

/// If the pod's end must be updated first, returns whether the host end is up, and its current MTU.
///
/// This includes a change of the bridge's MAC address, which depends on the node's name. Pods on the bridge use it as
/// their gateway's MAC address.
fn pod_side_outdated(
    choice: &EndpointChoice,
    is_behind: bool,
    kernel: &KernelSync<impl NodeKernel>,
) -> Option<(bool, Mtu)> {
    let rows = &kernel.view().observed().rows;
    let link = rows.link(&choice.endpoint.link)?;
    let bridge = choice.bridge.as_ref().and_then(|bridge| rows.link(bridge));
    let is_moving = bridge.is_some_and(|bridge| bridge.mac != choice.gateway_mac);
    let is_outdated = is_behind || link.mtu != choice.mtu || !link.up || is_moving;
    (choice.is_up() && is_outdated).then_some((link.up, link.mtu))
}

/// Returns true if an interface's host end is missing. Another program's link with the same name does not count.
fn is_lost(key: &AttachmentKey, state: &NodeState, kernel: &KernelSync<impl NodeKernel>) -> bool {
    state
        .world()
        .workloads
        .endpoint(key)
        .is_some_and(|attached| !kernel.view().has_link(&attached.endpoint.link))
}

/// Prepares the pod's namespace, so that the next reconciliation recreates the veth pair. Returns false if the
/// interface should be down anyway, and need not be recreated.
fn begin_recreation(
    key: &AttachmentKey,
    state: &NodeState,
    kernel: &mut KernelSync<impl NodeKernel>,
) -> Result<bool, InterfaceFailure> {
    let Some(choice) = wanted_choice(key, state) else { return Ok(false) };
    let Endpoint { pod, link, .. } = &choice.endpoint;
    // A link with this name but without Tartan's mark counts as another program's, even if Tartan created it. Leave
    // both of its ends alone.
    if kernel.view().observed().foreign.contains_key(link) {
        let reason = format!(
            "pod {pod}: interface {link} already exists and is not managed by tartan: rename or remove it"
        );
        return Err(reason.into());
    }
    let netns = open_pod_netns(&choice.endpoint, kernel.kernel_ref())?;
    inside::remove_other_end(kernel.kernel_ref(), &choice, netns.as_fd())?;
    kernel.adopt(key.clone(), netns);
    Ok(true)
}

/// Opens the network namespace in which an interface was added. Fails if its path no longer refers to that namespace.
pub(crate) fn open_pod_netns(
    endpoint: &Endpoint,
    kernel: &impl NodeKernel,
) -> Result<OwnedFd, InterfaceFailure> {
    let Endpoint { pod, netns: place, .. } = endpoint;
    let found = kernel.open_netns(Path::new(&place.path)).map_err(|error| {
        let permanent = match &error {
            NetnsError::NotANamespace { .. } => true,
            NetnsError::File { source, .. } => source.kind() == std::io::ErrorKind::NotFound,
            _ => false,
        };
        InterfaceFailure {
            reason: format!("pod {pod}: {error}; recreate the pod"),
            permanent,
            is_behind: false,
        }
    })?;
    let id = kernel.identify_netns(found.as_fd()).map_err(|error| format!("pod {pod}: {error}"))?;
    if id != Some((place.device, place.inode)) {
        let reason = format!(
            "pod {pod}: {} now refers to a different network namespace; recreate the pod",
            place.path
        );
        return Err(InterfaceFailure { reason, permanent: true, is_behind: false });
    }
    Ok(found)
}
