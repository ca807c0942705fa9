//! Handles a CNI ADD in steps: queue it, record it on disk, create the veth's host end, set up the pod's end, reply.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::task::Poll;
use std::time::{Duration, Instant};

use tartan_api::cni::{Add, Added};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::query::add_result;
use tartan_decide::{AddressRequest, Attach, Choice, EndpointChoice, Phase, Refused, Scope, Update, query};
use tartan_fault::{Point, reach};
use tartan_model::{AttachmentKey, Mac, NameError, NetnsLocation, Runtime};
use tracing::info;

use crate::conntrack::Sweeper;
use crate::kernel::{KernelSync, NodeKernel};
use crate::name_status::NameStatus;
use crate::node::random;
use crate::pods::{Pods, inside, with_pod_name};
use crate::reply::{Reply, failure, kernel_failure};
use crate::state::{NodeState, unix_millis};

/// How long a CNI ADD or an address reservation may wait for the initial sync or for an address block. The event loop
/// keeps running.
pub(super) const ADD_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of a network namespace's path (`PATH_MAX`).
const MAX_PATH: usize = 4096;

pub(super) struct QueuedAdd {
    add: Add,
    netns: Option<OwnedFd>,
    is_abandoned: Box<dyn Fn() -> bool + Send>,
    reply: Reply<Added>,
    until: Instant,
    /// True once the removal of a previous interface, or of leftover links, has been requested for this ADD.
    has_detached: bool,
    has_swept: bool,
    /// True if the node had no free address for this ADD. While the ADD waits, the node keeps any block or address that
    /// it obtains for it.
    lacks_address: bool,
}

/// A CNI ADD whose interface is being created.
pub(super) struct AddInProgress {
    reply: Reply<Added>,
    is_abandoned: Box<dyn Fn() -> bool + Send>,
    stage: Stage,
}

enum Stage {
    /// The addresses and names are saved on disk, and the veth's host end is part of the desired state.
    Recorded,
    /// The host end and the routes to it are in the node's kernel.
    HostReady(EndpointChoice),
    /// The pod's end is set up too.
    PodReady(EndpointChoice),
}

/// The reason why a CNI ADD cannot begin now.
enum NotBegun {
    /// The ADD fails immediately.
    Refused(Failure),
    /// The ADD may succeed shortly. The failure is returned if it times out.
    NotYet(Failure),
    /// The next reconciliation must first remove a previous interface or leftover links.
    AfterNextRound,
}

impl From<Failure> for NotBegun {
    fn from(failure: Failure) -> NotBegun {
        NotBegun::Refused(failure)
    }
}

impl QueuedAdd {
    pub(super) fn new(
        add: Add,
        netns: Option<OwnedFd>,
        is_abandoned: Box<dyn Fn() -> bool + Send>,
        reply: Reply<Added>,
        now: Instant,
    ) -> QueuedAdd {
        QueuedAdd {
            add,
            netns,
            is_abandoned,
            reply,
            until: now + ADD_TIMEOUT,
            has_detached: false,
            has_swept: false,
            lacks_address: false,
        }
    }

    fn address_request(&self) -> AddressRequest {
        let Add { pod, uid, network, ips, .. } = &self.add;
        AddressRequest {
            pod: pod.clone(),
            uid: uid.clone(),
            network: network.clone(),
            ips: ips.clone(),
            only_ips: is_from_docker(&self.add),
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        self.until
    }

    pub(super) fn refuse(self, failure: Failure) {
        self.reply.send(Err(failure));
    }
}

impl Pods {
    /// Begins the queued CNI ADD requests that are ready. Returns true if any of them made progress.
    pub(super) fn begin_adds(
        &mut self,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
        now: Instant,
    ) -> bool {
        let mut moved = false;
        for mut queued in std::mem::take(&mut self.queued) {
            // The CNI plugin was killed: the runtime has given up, and may have sent its DEL already.
            if (queued.is_abandoned)() {
                info!("the container runtime abandoned the ADD for pod {}", queued.add.pod);
                continue;
            }
            match self.begin(&mut queued, state, kernel) {
                Ok(()) => {
                    let QueuedAdd { add, is_abandoned, reply, .. } = queued;
                    let begun = AddInProgress { reply, is_abandoned, stage: Stage::Recorded };
                    self.attaching.insert(add.key, begun);
                    moved = true;
                }
                Err(NotBegun::AfterNextRound) => {
                    self.queued.push(queued);
                    moved = true;
                }
                Err(NotBegun::NotYet(_)) if now < queued.until => {
                    queued.has_swept = false;
                    self.queued.push(queued);
                }
                Err(NotBegun::NotYet(failure) | NotBegun::Refused(failure)) => queued.refuse(failure),
            }
        }
        let waiting = self.queued.iter().filter(|queued| queued.lacks_address);
        state.apply(Update::Waiting(waiting.map(QueuedAdd::address_request).collect()));
        moved
    }

    /// Fails all pending CNI ADD requests of an interface, because it is being deleted.
    pub(super) fn cancel_adds(&mut self, key: &AttachmentKey) {
        let gone = self.queued.extract_if(.., |queued| queued.add.key == *key);
        let replies = gone.map(|queued| queued.reply);
        let replies: Vec<_> = replies.chain(self.attaching.remove(key).map(|add| add.reply)).collect();
        for reply in replies {
            reply.send(Err(failure(FailureCode::TryAgain, deleted(key))));
        }
    }

    /// Chooses the addresses and names of a new interface, and records them. Does not create the interface yet.
    fn begin(
        &mut self,
        queued: &mut QueuedAdd,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
    ) -> Result<(), NotBegun> {
        reach(Point::AddTaken);
        let add = &queued.add;
        let missing = || invalid(add, "no network namespace was given");
        let given = queued.netns.as_ref().ok_or_else(missing)?.as_fd();
        let place = self.place(add, given, kernel.kernel_ref())?;
        if !queued.has_detached && self.remove_previous_attachment(add, &place, state, kernel) {
            queued.has_detached = true;
            return Err(NotBegun::AfterNextRound);
        }
        if let Err(refused) = query::admits_pod(state.world(), &queued.address_request()) {
            queued.lacks_address |= matches!(refused, Refused::NoAddress { .. } | Refused::NotLent { .. });
            return Err(refuse(add, &refused, state));
        }
        let is_recent = self.recently_detached_netns.contains(&(place.device, place.inode));
        if !queued.has_swept && (!self.leftovers_swept || is_recent) {
            // A deleted interface may still exist, with the name and routes that the new one needs.
            kernel.request_sweep();
            queued.has_swept = true;
            return Err(NotBegun::AfterNextRound);
        }
        let attach = attach(add, place, given, kernel.kernel_ref())?;
        let is_recorded = state.attach(attach).map_err(|refused| refuse(add, &refused, state))?;
        if !is_recorded {
            // Undo the allocation. Without a record on disk, the next agent would not recognize the interface.
            state.apply(Update::InterfaceDown(add.key.clone()));
            let reason = state.journal().failure().unwrap_or_default();
            return Err(failure(FailureCode::TryAgain, with_pod_name(add, reason)).into());
        }
        reach(Point::AddRecorded);
        let netns =
            queued.netns.take().ok_or_else(|| invalid(&queued.add, "no network namespace was given"))?;
        kernel.adopt(queued.add.key.clone(), netns);
        Ok(())
    }

    fn place(
        &self,
        add: &Add,
        given: BorrowedFd<'_>,
        kernel: &impl NodeKernel,
    ) -> Result<NetnsLocation, Failure> {
        if add.netns.len() > MAX_PATH {
            return Err(invalid(add, "the path of its network namespace is too long"));
        }
        let found = kernel.identify_netns(given).map_err(|error| invalid(add, error))?;
        let Some((device, inode)) = found else {
            return Err(invalid(add, "the given path is not a network namespace"));
        };
        if self.own_netns == (device, inode) {
            if is_from_docker(add) {
                return Ok(NetnsLocation::unmade(add.netns.clone()));
            }
            return Err(invalid(add, "its network namespace is the node's own"));
        }
        Ok(NetnsLocation { path: add.netns.clone(), device, inode })
    }

    /// Detaches a container's previous interface if the container is added again in another namespace. That happens
    /// after a reboot or a runtime's crash, when no DEL is sent. Returns true if an interface was detached.
    ///
    /// The kernel reuses inode numbers, so a namespace also counts as different if the host end is gone: destroying a
    /// namespace deletes both ends of its veth pairs (net/core/dev.c, `default_device_exit_batch`).
    fn remove_previous_attachment(
        &mut self,
        add: &Add,
        place: &NetnsLocation,
        state: &mut NodeState,
        kernel: &KernelSync<impl NodeKernel>,
    ) -> bool {
        // While the observed state is outdated, it cannot show whether the host end is gone.
        if kernel.view().is_stale() {
            return false;
        }
        // If another ADD of this interface is in progress, keep it. This request is then rejected.
        let attached =
            state.world().workloads.endpoint(&add.key).filter(|attached| attached.phase != Phase::Adding);
        let Some(attached) = attached else { return false };
        let old = &attached.endpoint;
        let is_same = kernel.view().has_link(&old.link)
            && (old.netns.device, old.netns.inode) == (place.device, place.inode);
        if is_same && attached.phase != Phase::Leaving {
            return false;
        }
        info!("pod {}: container {} was added again; removing its previous interface", add.pod, add.key);
        state.apply(Update::Detach(add.key.clone()));
        self.background_removals.insert(add.key.clone());
        true
    }

    /// Advances each CNI ADD in progress by one stage. Returns true if any of them made progress.
    pub(super) fn advance_adds(
        &mut self,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
        sweeper: &mut Sweeper,
        names: &NameStatus,
        now: Instant,
    ) -> bool {
        let mut moved = false;
        for (key, add) in std::mem::take(&mut self.attaching) {
            if (add.is_abandoned)() {
                info!("the container runtime abandoned the ADD for container {key}; removing its interface");
                self.abort_attach(key, state, kernel);
                moved = true;
                continue;
            }
            let next = next_stage(&key, add.stage, state, kernel, sweeper, now);
            moved |= !matches!(next, Ok(Next::Wait(_)));
            match next {
                Ok(Next::Stage(stage) | Next::Wait(stage)) => {
                    self.attaching.insert(key, AddInProgress { stage, ..add });
                }
                Ok(Next::Attached(answer)) => {
                    kernel.release(&key);
                    // Recompute the link's desired state without the namespace handle, as after a restart.
                    state.mark_dirty(Scope::Endpoint(key));
                    add.reply.send(Ok(Added { name_servers: names.servers(state.world()), ..answer }));
                }
                Err(failure) => {
                    self.abort_attach(key, state, kernel);
                    add.reply.send(Err(failure));
                }
            }
        }
        moved
    }

    /// Removes the partly created interface of a failed CNI ADD.
    fn abort_attach(
        &mut self,
        key: AttachmentKey,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
    ) {
        kernel.release(&key);
        state.apply(Update::Detach(key.clone()));
        self.background_removals.insert(key);
    }
}

/// The result of running one stage of a CNI ADD.
#[allow(clippy::large_enum_variant, reason = "it lives for a moment")]
enum Next {
    Stage(Stage),
    /// The stage must be repeated after stale conntrack entries have been deleted.
    Wait(Stage),
    Attached(Added),
}

fn next_stage(
    key: &AttachmentKey,
    stage: Stage,
    state: &mut NodeState,
    kernel: &mut KernelSync<impl NodeKernel>,
    sweeper: &mut Sweeper,
    now: Instant,
) -> Result<Next, Failure> {
    match stage {
        Stage::Recorded => {
            reach(Point::AddHost);
            let scope = Scope::Endpoint(key.clone());
            let Some(Choice::Endpoint(choice)) = state.world().decide(&scope).choice else {
                return Err(failure(FailureCode::TryAgain, deleted(key)));
            };
            if let Some(reason) = kernel.view().incomplete(&scope, &choice.endpoint) {
                state.record_error(reason.clone());
                return Err(failure(FailureCode::Kernel, reason));
            }
            // The pod's end is still down, so it can neither send nor receive.
            match sweeper.admit(&choice.endpoint, state, kernel.kernel_ref(), now) {
                Poll::Pending => Ok(Next::Wait(Stage::Recorded)),
                Poll::Ready(Ok(())) => Ok(Next::Stage(Stage::HostReady(choice))),
                Poll::Ready(Err(reason)) => {
                    Err(failure(FailureCode::TryAgain, format!("pod {}: {reason}", choice.endpoint.pod)))
                }
            }
        }
        Stage::HostReady(choice) => {
            if let Some(bridge) = &choice.bridge {
                kernel.kernel().announce(bridge, choice.endpoint.mac, &choice.endpoint.addresses);
            }
            let made = match kernel.adopted(key) {
                _ if choice.endpoint.is_outside() => Ok(()),
                Some(netns) => inside::set_up(kernel.kernel_ref(), &choice, netns),
                None => {
                    let message = format!("pod {}: its network namespace is gone", choice.endpoint.pod);
                    Err(failure(FailureCode::Kernel, message))
                }
            };
            reach(Point::AddInside);
            made.inspect_err(|failure| state.record_error(failure.message.clone()))?;
            Ok(Next::Stage(Stage::PodReady(choice)))
        }
        Stage::PodReady(choice) => {
            if !state.apply(Update::Added(key.clone())) {
                let reason = state.journal().failure().unwrap_or_default();
                let message = format!("pod {}: {reason}", choice.endpoint.pod);
                return Err(failure(FailureCode::TryAgain, message));
            }
            reach(Point::AddKept);
            kernel.kernel().make_reachable(&choice.endpoint, choice.bridge.as_ref());
            Ok(Next::Attached(add_result(&choice)))
        }
    }
}

fn refuse(add: &Add, refused: &Refused, state: &NodeState) -> NotBegun {
    let failure = failure(code_of(refused, state), with_pod_name(add, refused));
    let is_retried = is_retryable(refused, state) && !is_port_in_use(add, refused, state);
    if is_retried { NotBegun::NotYet(failure) } else { NotBegun::Refused(failure) }
}

/// Returns true if a container requests a host port that another running container holds, so that waiting is pointless.
///
/// Docker and podman delete a container before starting its replacement, while other runtimes may delete it afterwards.
/// A port that the container's own previous interface holds does not count: if the agent is down, Docker gives up
/// deleting that interface and restarts the container anyway.
fn is_port_in_use(add: &Add, refused: &Refused, state: &NodeState) -> bool {
    let Refused::HostPortTaken { pod, .. } = refused else { return false };
    let mut holders = state.world().workloads.endpoints().filter(|attached| attached.endpoint.pod == *pod);
    let is_others = add.container.is_some() && *pod != add.pod;
    is_others && holders.all(|attached| attached.phase != Phase::Leaving)
}

pub(super) fn code_of(refused: &Refused, state: &NodeState) -> FailureCode {
    let is_temporary = refused.is_temporary() || !state.world().local.in_sync();
    if is_temporary { FailureCode::TryAgain } else { FailureCode::Invalid }
}

/// Returns true if the ADD may succeed shortly, once the initial sync ends or a block, Pod object or port is available.
pub(super) fn is_retryable(refused: &Refused, state: &NodeState) -> bool {
    match refused {
        Refused::Exists { .. } | Refused::TwoAddresses(..) | Refused::BadAddress(_) => false,
        // The pod that holds the port or address may be about to be deleted.
        Refused::PodNotReported
        | Refused::HostPortTaken { .. }
        | Refused::NotLent { .. }
        | Refused::Lent(_) => true,
        Refused::NoAddress { reason, .. } => reason.is_none(),
        _ => !state.world().local.in_sync(),
    }
}

/// Builds the attach request from an ADD, with a random link name and MAC address, and the pod's existing default
/// routes.
fn attach(
    add: &Add,
    place: NetnsLocation,
    netns: BorrowedFd<'_>,
    kernel: &impl NodeKernel,
) -> Result<Attach, Failure> {
    let mut bytes = [0; 12];
    random(&mut bytes)
        .map_err(|error| failure(FailureCode::TryAgain, with_pod_name(add, format!("{error:#}"))))?;
    let [a, b, c, d, e, f, mac @ ..] = bytes;
    let link = format!("tt{a:02x}{b:02x}{c:02x}{d:02x}{e:02x}{f:02x}");
    let about = format!("pod {}", add.pod);
    let default_routes = match place.is_unmade() {
        true => BTreeSet::new(),
        false => kernel.default_routes(netns).map_err(|error| kernel_failure(&about, &error))?,
    };
    Ok(Attach {
        key: add.key.clone(),
        pod: add.pod.clone(),
        network: add.network.clone(),
        list: add.list.clone(),
        ips: add.ips.clone(),
        default_routes,
        netns: place,
        labels: add.labels.clone(),
        link: link.parse().map_err(|error: NameError| kernel_failure(&about, &error))?,
        mac: add.mac.filter(Mac::is_unicast).unwrap_or_else(|| Mac::local(mac)),
        since_ms: unix_millis(),
        uid: add.uid.clone(),
        host_ports: add.host_ports.clone(),
        bandwidth: add.bandwidth,
        container: add.container.clone(),
    })
}

/// Returns true for an ADD from Docker. Docker creates the container's namespace later, so its ADD carries the node's.
fn is_from_docker(add: &Add) -> bool {
    add.container.as_ref().map(|it| it.runtime) == Some(Runtime::Docker)
}

fn invalid(add: &Add, reason: impl std::fmt::Display) -> Failure {
    failure(FailureCode::Invalid, with_pod_name(add, reason))
}

fn deleted(key: &AttachmentKey) -> String {
    format!("container {key}: it was deleted before its network setup finished; add it again")
}
