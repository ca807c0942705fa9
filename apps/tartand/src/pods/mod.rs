//! Pods' interfaces: each request of a container runtime is a value that moves step by step.
//!
//! An ADD goes `queued -> recorded -> host end ready -> pod end ready -> attached`, a DEL `detached -> shut -> released`.
//! [`Pods::advance`] moves each by at most one step; between two steps the event loop reconciles the node's kernel.

mod add;
mod check;
mod connections;
mod del;
mod inside;
mod monitor;
mod recreate;
mod request;
mod runtimes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tartan_api::cni::Add;
use tartan_api::rpc::FailureCode;
use tartan_dataplane::Row;
use tartan_decide::{Choice, Decision, Scope, Update};
use tartan_fault::{Point, reach};
use tartan_kernel::netns::NetnsId;
use tartan_model::{AttachmentKey, IfName, PodName};

pub(crate) use recreate::open_place;
pub use request::PodRequest;
pub use runtimes::{DockerStatus, RuntimeReport};

use crate::conntrack::Sweeper;
use crate::kernel::{KernelSync, NodeKernel};
use crate::monitor::pod_names;
use crate::name_status::NameStatus;
use crate::reply::{Reply, failure};
use crate::state::NodeState;
use add::{AddInProgress, QueuedAdd};
use check::QueuedCheck;
use del::{DelInProgress, ReleasedDel};
use recreate::InterfaceFailure;
use runtimes::Runtimes;

/// How long until an interface that could not be repaired is tried again.
const RETRY: Duration = Duration::from_secs(1);

/// The requests on their way, and what is wrong with interfaces that should work.
pub struct Pods {
    own_netns: NetnsId,
    queued: Vec<QueuedAdd>,
    attaching: BTreeMap<AttachmentKey, AddInProgress>,
    detaching: Vec<DelInProgress>,
    released: Vec<ReleasedDel>,
    /// Interfaces to remove that no runtime waits for.
    unattended: BTreeSet<AttachmentKey>,
    checks: Vec<QueuedCheck>,
    /// Interfaces whose host end is gone.
    missing_host_links: BTreeSet<AttachmentKey>,
    /// Interfaces whose host end is being made again, shut until the pod's end is ready.
    recreating: BTreeSet<AttachmentKey>,
    failures: BTreeMap<AttachmentKey, InterfaceFailure>,
    /// Namespaces that interfaces left since the last sweep: their links may still be there.
    recently_detached_netns: BTreeSet<NetnsId>,
    /// Whether the links that the last agent left are gone.
    leftovers_swept: bool,
    /// Whether it was looked for pods whose records are lost.
    has_sought_lost: bool,
    retry_at: Option<Instant>,
    runtimes: Runtimes,
}

impl Pods {
    /// The interfaces that the state remembers; those that were on their way out go on.
    ///
    /// # Errors
    /// When the node's own namespace cannot be told from others.
    pub(crate) fn restore(state: &NodeState, kernel: &impl NodeKernel) -> anyhow::Result<Pods> {
        Ok(Pods {
            own_netns: kernel.own_netns()?,
            queued: Vec::new(),
            attaching: BTreeMap::new(),
            detaching: Vec::new(),
            released: Vec::new(),
            unattended: state.leaving().collect(),
            checks: Vec::new(),
            missing_host_links: BTreeSet::new(),
            recreating: BTreeSet::new(),
            failures: BTreeMap::new(),
            recently_detached_netns: BTreeSet::new(),
            leftovers_swept: false,
            has_sought_lost: false,
            retry_at: None,
            runtimes: Runtimes::default(),
        })
    }

    /// Takes a request in.
    pub(crate) fn submit(
        &mut self,
        request: PodRequest,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
        now: Instant,
    ) {
        kernel.resync_without_delay();
        match request {
            PodRequest::Add { add, netns, is_abandoned, reply } => {
                self.queued.push(QueuedAdd::new(add, netns, is_abandoned, reply, now));
            }
            PodRequest::Del { key, reply } => {
                reach(Point::DelTaken);
                self.detach(vec![key], Some(reply), state, kernel);
            }
            // None of them is being added: an ADD of the same tick has not begun.
            PodRequest::Gc { list, valid, reply } => {
                reach(Point::DelTaken);
                self.detach(state.world().workloads.stale(&list, &valid), Some(reply), state, kernel);
            }
            PodRequest::Reserve { wanted, reply } => self.runtimes.reserve(wanted, reply, now),
            PodRequest::Publish { key, ports, reply } => self.runtimes.publish(key, ports, reply, state),
            PodRequest::Describe { key, about } => {
                state.apply(Update::Described(key.clone(), about));
                self.runtimes.note_moved(key);
            }
            PodRequest::Report(report) => self.runtimes.note(report),
            PodRequest::Check { check, netns, reply } => {
                self.checks.push(QueuedCheck { check, netns, reply });
            }
        }
    }

    /// Removes all interfaces, and begins no ADD any more: the node leaves the cluster.
    pub(crate) fn detach_all(&mut self, state: &mut NodeState, kernel: &mut KernelSync<impl NodeKernel>) {
        for queued in std::mem::take(&mut self.queued) {
            queued.refuse(failure(FailureCode::Stopping, "this node is leaving the cluster"));
        }
        let keys =
            state.world().workloads.endpoints().map(|attached| attached.endpoint.key.clone()).collect();
        self.detach(keys, None, state, kernel);
    }

    /// Moves every request by at most one step; returns whether any moved.
    pub(crate) fn advance(
        &mut self,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
        sweeper: &mut Sweeper,
        names: &NameStatus,
        now: Instant,
    ) -> bool {
        self.report_lost(state, kernel);
        if kernel.take_swept() {
            self.recently_detached_netns.clear();
            self.leftovers_swept |= state.world().local.in_sync();
        }
        self.unattended.extend(state.retry_journal(now));
        let mut moved = self.advance_dels(state, kernel, sweeper, now);
        moved |= self.advance_adds(state, kernel, sweeper, names, now);
        moved |= self.begin_adds(state, kernel, now);
        moved |= self.answer_reservations(state, now);
        self.runtimes.confirm_ports(state, kernel);
        moved |= self.enter_containers(state, kernel);
        moved |= self.recreate_missing(state, kernel, now);
        if moved {
            names.update_clients(state.world());
        }
        // Where nothing moves, a kernel that cannot be read gets the time to be read again.
        if moved && self.has_requests() {
            kernel.resync_without_delay();
        }
        moved
    }

    /// Names pods that run although this node has no records of them, once: their interfaces are about to be removed, as only the
    /// records tell which container has which. A pod that was deleted has its interface shut first.
    fn report_lost(&mut self, state: &mut NodeState, kernel: &KernelSync<impl NodeKernel>) {
        if self.has_sought_lost || !state.world().local.in_sync() || kernel.view().is_stale() {
            return;
        }
        self.has_sought_lost = true;
        let known: BTreeSet<&IfName> =
            state.world().workloads.endpoints().map(|attached| &attached.endpoint.link).collect();
        let lost = kernel.view().observed().rows.iter().filter_map(|row| match row {
            Row::Link(link) if link.up && !known.contains(&link.name) => {
                link.alias.strip_prefix("tartan pod ")?.parse().ok()
            }
            _ => None,
        });
        let lost: BTreeSet<PodName> = lost.collect();
        if !lost.is_empty() {
            let pods = pod_names(lost.iter());
            state.record_error(format!(
                "this node has lost its records of running pods, and removes their interfaces; recreate these pods: \
                 {pods}"
            ));
        }
    }

    /// Adapts what was decided for a pod's interface to what its other end is ready for.
    pub(crate) fn adapt(
        &mut self,
        scope: &Scope,
        decision: &mut Decision,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
    ) {
        if *scope == Scope::Policy && decision.choice.is_some() {
            connections::tell(state, kernel);
        }
        if let (Scope::Endpoint(key), Some(Choice::Endpoint(choice))) = (scope, &mut decision.choice) {
            if self.recreating.contains(key) {
                (choice.open, choice.awaits_labels) = (false, false);
            } else {
                self.update_pod_side_first(choice, state, kernel);
            }
        }
    }

    /// Why an interface is not as it should be, if that is known.
    pub(crate) fn failure(&self, key: &AttachmentKey) -> Option<&str> {
        self.failures.get(key).map(|failure| failure.reason.as_str())
    }

    /// What is known of Docker and podman beside their containers.
    pub(crate) fn runtimes(&self) -> &Runtimes {
        &self.runtimes
    }

    /// When the event loop has to tick for pods.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let adds = self.queued.iter().map(QueuedAdd::deadline);
        adds.chain(self.retry_at).chain(self.runtimes.deadline()).min()
    }

    /// Schedules what this tick could not do.
    pub(crate) fn end_tick(&mut self, now: Instant) {
        let may_pass = self.failures.values().any(|failure| !failure.permanent);
        if may_pass || !self.unattended.is_empty() {
            self.retry_at.get_or_insert(now + RETRY);
        }
    }

    fn has_requests(&self) -> bool {
        !(self.queued.is_empty()
            && self.attaching.is_empty()
            && self.detaching.is_empty()
            && self.unattended.is_empty())
    }

    /// Marks interfaces to be shut, and remembers who waits for that.
    fn detach(
        &mut self,
        keys: Vec<AttachmentKey>,
        reply: Option<Reply<()>>,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
    ) {
        // A runtime that repeats a failed DEL wants another attempt, not the last one's error.
        kernel.retry_failed();
        for key in &keys {
            self.cancel_adds(key);
            kernel.release(key);
            state.apply(Update::Detach(key.clone()));
        }
        match reply {
            Some(reply) => self.detaching.push(DelInProgress { keys, reply }),
            None => self.unattended.extend(keys),
        }
    }
}

/// What a failure about an ADD begins with.
fn of_pod(add: &Add, reason: impl std::fmt::Display) -> String {
    format!("pod {}: {reason}", add.pod)
}
