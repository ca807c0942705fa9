//! Support for Docker and podman beyond ADD and DEL: address reservations, published ports, interfaces that Docker has
//! moved into containers, and the status of both runtimes.

use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Instant;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::query::ProjectServices;
use tartan_decide::{EndpointChoice, Refused, Reservation, Scope, Update};
use tartan_model::{AttachmentKey, HostPort, InterfaceAddress, NetnsLocation};

use crate::kernel::{KernelSync, NodeKernel};
use crate::pods::add::{ADD_TIMEOUT, code_of, is_retryable};
use crate::pods::recreate::wanted_choice;
use crate::pods::{Pods, inside};
use crate::reply::{Reply, failure, kernel_failure};
use crate::state::NodeState;

/// A status update about Docker or podman.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuntimeReport {
    Docker(DockerStatus),
    /// A message that names the podman containers whose labels cannot be read, and why. `None` if there are none.
    Podman(Option<String>),
    /// A message about the Service labels of podman's containers that have no effect.
    PodmanIgnoredLabels(Option<String>),
    /// Descriptions of the published ports of Docker's containers that another program has bound.
    PortConflicts(Vec<String>),
}

/// The current problems with Docker, as messages for the user, and its Compose projects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DockerStatus {
    /// The reason why Docker's API is unreachable.
    pub failure: Option<String>,
    /// How the Docker network `tartan` differs from its expected configuration.
    pub network: Option<String>,
    /// Descriptions of Docker networks that share a subnet, and are therefore not isolated.
    pub shared_subnets: Vec<String>,
    /// Instructions for making Docker use the node's name server, if it does not.
    pub dns_remedy: Option<String>,
    /// The containers that Docker could not start.
    pub failed_to_start: Vec<String>,
    /// A message about Service labels that have no effect.
    pub ignored_labels: Option<String>,
    pub projects: ProjectServices,
}

/// The status of Docker and podman, and their pending requests other than ADD and DEL.
#[derive(Default)]
pub(crate) struct Runtimes {
    pub(crate) docker: DockerStatus,
    /// A message that names the podman containers whose labels cannot be read, and why.
    pub(crate) podman: Option<String>,
    pub(crate) podman_ignored_labels: Option<String>,
    pub(crate) port_conflicts: Vec<String>,
    reserving: Vec<QueuedReservation>,
    /// Interfaces whose new host ports are waiting for the next reconciliation.
    publishing: Vec<(AttachmentKey, Reply<()>)>,
    /// Interfaces that Docker may have moved into their containers, and that must be looked up there.
    moved: BTreeSet<AttachmentKey>,
}

/// A reservation that waits for a new address block, or for an address borrowed from another node.
struct QueuedReservation {
    wanted: Reservation,
    reply: Reply<InterfaceAddress>,
    until: Instant,
}

impl Runtimes {
    pub(super) fn reserve(&mut self, wanted: Reservation, reply: Reply<InterfaceAddress>, now: Instant) {
        self.reserving.push(QueuedReservation { wanted, reply, until: now + ADD_TIMEOUT });
    }

    pub(super) fn note(&mut self, report: RuntimeReport) {
        match report {
            RuntimeReport::Docker(status) => self.docker = status,
            RuntimeReport::Podman(failure) => self.podman = failure,
            RuntimeReport::PodmanIgnoredLabels(message) => self.podman_ignored_labels = message,
            RuntimeReport::PortConflicts(conflicts) => self.port_conflicts = conflicts,
        }
    }

    pub(super) fn publish(
        &mut self,
        key: AttachmentKey,
        ports: Vec<HostPort>,
        reply: Reply<()>,
        state: &mut NodeState,
    ) {
        let is_removal = ports.is_empty();
        match state.set_host_ports(key.clone(), ports) {
            // Accept a removal even if the journal write failed: Docker would ignore the error, and the write is
            // retried.
            Ok(is_recorded) if is_recorded || is_removal => self.publishing.push((key, reply)),
            Ok(_) => {
                reply.send(Err(failure(FailureCode::TryAgain, state.journal().failure().unwrap_or_default())))
            }
            Err(refused) => reply.send(Err(failure(FailureCode::Invalid, refused.to_string()))),
        }
    }

    /// Answers the pending requests for host ports. Call this after the kernel has been reconciled.
    pub(super) fn confirm_ports(&mut self, state: &NodeState, kernel: &KernelSync<impl NodeKernel>) {
        for (key, reply) in self.publishing.drain(..) {
            let endpoint = state.world().workloads.endpoint(&key).map(|attached| &attached.endpoint);
            let missing = endpoint.and_then(|it| kernel.view().incomplete(&Scope::Endpoint(key.clone()), it));
            reply.send(missing.map_or(Ok(()), |reason| Err(failure(FailureCode::Kernel, reason))));
        }
    }

    /// Schedules a lookup of an interface in its container's namespace, unless it has been found there already.
    pub(super) fn note_moved(&mut self, key: AttachmentKey) {
        self.moved.insert(key);
    }

    /// Returns the time at which the oldest pending reservation times out.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.reserving.iter().map(|queued| queued.until).min()
    }
}

impl Pods {
    /// Answers the reservations that succeed, fail or time out now. Returns true if any succeeded.
    pub(super) fn answer_reservations(&mut self, state: &mut NodeState, now: Instant) -> bool {
        let mut moved = false;
        let mut waiting = BTreeSet::new();
        for queued in std::mem::take(&mut self.runtimes.reserving) {
            let refused = match state.reserve(&queued.wanted, now) {
                Ok(address) => {
                    queued.reply.send(Ok(address));
                    moved = true;
                    continue;
                }
                Err(refused) => refused,
            };
            if now >= queued.until || !is_retryable(&refused, state) {
                queued.reply.send(Err(failure(code_of(&refused, state), refused.to_string())));
                continue;
            }
            if matches!(refused, Refused::NoAddress { .. } | Refused::NotLent { .. }) {
                waiting.insert(queued.wanted.clone());
            }
            self.runtimes.reserving.push(queued);
        }
        state.apply(Update::Reserving(waiting));
        moved
    }

    /// Sets up the interfaces that Docker has moved into containers. Returns true if any were set up.
    pub(super) fn enter_containers(
        &mut self,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
    ) -> bool {
        let mut moved = false;
        for key in std::mem::take(&mut self.runtimes.moved) {
            let attached =
                state.world().workloads.endpoint(&key).filter(|attached| attached.endpoint.is_outside());
            if attached.is_none() || !state.is_in_service(&key) {
                continue;
            }
            let Some(choice) = wanted_choice(&key, state) else {
                // The network may not be known yet.
                self.runtimes.moved.insert(key);
                continue;
            };
            match enter(choice, kernel.kernel_ref()) {
                Ok(Some(choice)) => {
                    let EndpointChoice { endpoint, bridge, .. } = choice;
                    kernel.kernel().make_reachable(&endpoint, bridge.as_ref());
                    let interface = endpoint.interface().clone();
                    state.apply(Update::MovedIntoContainer(key, endpoint.netns, interface));
                    moved = true;
                }
                // Docker is not done yet. The thread that watches Docker will report the container again.
                Ok(None) => {}
                Err(failure) => state.record_error(failure.message),
            }
        }
        moved
    }
}

/// Finds an interface in its container and sets it up. Returns `choice`, updated with the namespace and interface name.
///
/// Returns `None` until Docker has brought the link up. Docker adds the addresses before that, and fails if they
/// already exist.
fn enter(mut choice: EndpointChoice, kernel: &impl NodeKernel) -> Result<Option<EndpointChoice>, Failure> {
    let about = format!("pod {}", choice.endpoint.pod);
    let path = choice.endpoint.netns.path.clone();
    let Ok(netns) = kernel.open_netns(Path::new(&path)) else { return Ok(None) };
    let id = kernel.identify_netns(netns.as_fd()).map_err(|error| kernel_failure(&about, &error))?;
    let found = kernel.pod_interface(netns.as_fd(), choice.endpoint.mac);
    let found = found.map_err(|error| kernel_failure(&about, &error))?;
    let (Some((device, inode)), Some(interface)) = (id, found) else { return Ok(None) };
    if !inside::is_up(kernel, &choice.endpoint.pod, &interface, netns.as_fd())? {
        return Ok(None);
    }
    choice.endpoint.netns = NetnsLocation { path, device, inode };
    choice.endpoint.inside = Some(interface);
    inside::set_up(kernel, &choice, netns.as_fd())?;
    Ok(Some(choice))
}
