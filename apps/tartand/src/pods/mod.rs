//! Manages pods' interfaces. Each request from a container runtime is a small state machine.
//!
//! An ADD goes through `queued -> recorded -> host end ready -> pod end ready -> attached`, and a DEL through
//! `detached -> disabled -> released`. [`Pods::advance`] moves each request by at most one step. Between two steps, the
//! event loop reconciles the node's kernel.

mod add;
mod check;
mod connections;
mod del;
mod inside;
mod monitor;
mod recreate;
mod request;
mod runtimes;
mod service_routes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tartan_api::cni::Add;
use tartan_api::rpc::FailureCode;
use tartan_dataplane::Row;
use tartan_decide::{Choice, Decision, Description, Phase, Scope, Update, query};
use tartan_fault::{Point, reach};
use tartan_kernel::netns::NetnsId;
use tartan_model::{AttachmentKey, IfName, PodName};
use tracing::info;

pub(crate) use recreate::open_pod_netns;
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
use del::DelInProgress;
use recreate::InterfaceFailure;
use runtimes::Runtimes;
use service_routes::ServiceRoutes;

/// Delay before a failed repair or removal of an interface is retried.
const RETRY: Duration = Duration::from_secs(1);

/// The pending requests of container runtimes, and the state of repairs to existing interfaces.
pub struct Pods {
    own_netns: NetnsId,
    queued: Vec<QueuedAdd>,
    attaching: BTreeMap<AttachmentKey, AddInProgress>,
    detaching: Vec<DelInProgress>,
    /// Interfaces that must be removed although no runtime is waiting for a reply.
    background_removals: BTreeSet<AttachmentKey>,
    checks: Vec<QueuedCheck>,
    /// Interfaces whose host end is gone.
    missing_host_links: BTreeSet<AttachmentKey>,
    /// Interfaces whose host end is being recreated. It stays down until the pod's end is ready.
    recreating: BTreeSet<AttachmentKey>,
    /// The recreated interfaces that the next reconciliation brings up.
    recreated: Vec<AttachmentKey>,
    failures: BTreeMap<AttachmentKey, InterfaceFailure>,
    /// Network namespaces that may still contain the link of a deleted interface, until leftover links are next
    /// removed.
    recently_detached_netns: BTreeSet<NetnsId>,
    /// True once the previous agent's leftover links have been removed.
    leftovers_swept: bool,
    /// True once the agent has checked for running pods that are missing from the journal.
    has_checked_lost_pods: bool,
    has_confirmed_restored: bool,
    /// The pods that this or a previous agent has disconnected, because their records were lost.
    lost: BTreeSet<PodName>,
    /// Descriptions that wait for the initial sync. Before it, they would unblock a container whose rules are unknown.
    early_descriptions: BTreeMap<AttachmentKey, Description>,
    retry_at: Option<Instant>,
    runtimes: Runtimes,
    service_routes: ServiceRoutes,
}

impl Pods {
    /// Creates the component, and resumes the removal of interfaces that the previous agent was deleting.
    ///
    /// # Errors
    /// Fails if the node's own network namespace cannot be identified.
    pub(crate) fn restore(state: &NodeState, kernel: &impl NodeKernel) -> anyhow::Result<Pods> {
        Ok(Pods {
            own_netns: kernel.own_netns()?,
            queued: Vec::new(),
            attaching: BTreeMap::new(),
            detaching: Vec::new(),
            background_removals: state.leaving().collect(),
            checks: Vec::new(),
            missing_host_links: BTreeSet::new(),
            recreating: BTreeSet::new(),
            recreated: Vec::new(),
            failures: BTreeMap::new(),
            recently_detached_netns: BTreeSet::new(),
            leftovers_swept: false,
            has_checked_lost_pods: false,
            has_confirmed_restored: false,
            lost: state.journal().lost_pods()?,
            early_descriptions: BTreeMap::new(),
            retry_at: None,
            runtimes: Runtimes::default(),
            service_routes: ServiceRoutes::default(),
        })
    }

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
            // CNI garbage collection does not affect an ADD from the same loop iteration: that ADD has not begun yet.
            PodRequest::Gc { list, valid, reply } => {
                reach(Point::DelTaken);
                let ended = ended_interfaces(state.world().workloads.stale(&list, &valid), state, kernel);
                self.detach(ended, Some(reply), state, kernel);
            }
            PodRequest::Reserve { wanted, reply } => self.runtimes.reserve(wanted, reply, now),
            PodRequest::Publish { key, ports, reply } => self.runtimes.publish(key, ports, reply, state),
            PodRequest::Describe { key, about } if !state.world().local.in_sync() => {
                self.early_descriptions.insert(key, about);
            }
            PodRequest::Describe { key, about } => {
                self.early_descriptions.remove(&key);
                state.apply(Update::Described(key.clone(), about));
                self.runtimes.note_moved(key);
            }
            PodRequest::Health { key, is_unhealthy } => {
                state.apply(Update::Unhealthy(key, is_unhealthy));
            }
            PodRequest::Role { key, role } => {
                state.apply(Update::Role(key, role));
            }
            PodRequest::Report(report) => self.runtimes.note(report),
            PodRequest::Check { check, netns, reply } => {
                self.checks.push(QueuedCheck { check, netns, reply });
            }
        }
    }

    /// Rejects queued ADDs and removes all interfaces, because the node is leaving the cluster.
    pub(crate) fn detach_all(&mut self, state: &mut NodeState, kernel: &mut KernelSync<impl NodeKernel>) {
        for queued in std::mem::take(&mut self.queued) {
            queued.refuse(failure(FailureCode::Stopping, "this node is leaving the cluster"));
        }
        let keys =
            state.world().workloads.endpoints().map(|attached| attached.endpoint.key.clone()).collect();
        self.detach(keys, None, state, kernel);
    }

    /// Advances every request by at most one step. Returns true if any request made progress.
    pub(crate) fn advance(
        &mut self,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
        sweeper: &mut Sweeper,
        names: &NameStatus,
        now: Instant,
    ) -> bool {
        self.confirm_restored(state, kernel);
        if state.world().local.in_sync() && !self.early_descriptions.is_empty() {
            for (key, about) in std::mem::take(&mut self.early_descriptions) {
                self.submit(PodRequest::Describe { key, about }, state, kernel, now);
            }
            return true;
        }
        if kernel.take_swept() {
            self.recently_detached_netns.clear();
            self.leftovers_swept |= state.world().local.in_sync();
        }
        self.background_removals.extend(state.retry_journal(now));
        let mut moved = self.advance_dels(state, kernel);
        moved |= self.advance_adds(state, kernel, sweeper, names, now);
        moved |= self.begin_adds(state, kernel, now);
        moved |= self.answer_reservations(state, now);
        self.runtimes.confirm_ports(state, kernel);
        moved |= self.enter_containers(state, kernel);
        moved |= self.recreate_missing(state, kernel, now);
        if moved {
            names.update_clients(state.world());
        }
        // Skip the read's rate limit only after progress, so that an unreadable kernel does not cause a busy loop.
        if moved && self.has_requests() {
            kernel.resync_without_delay();
        }
        moved
    }

    /// Removes, once, the interfaces that were restored from the backup, but whose Pods the API server lacks.
    fn confirm_restored(&mut self, state: &mut NodeState, kernel: &mut KernelSync<impl NodeKernel>) {
        if self.has_confirmed_restored || !state.world().local.in_sync() {
            return;
        }
        self.has_confirmed_restored = true;
        if state.journal().take_restored().unwrap_or(false) {
            let keys = state.world().workloads.endpoints().map(|attached| attached.endpoint.key.clone());
            let unconfirmed = keys.filter(|key| query::is_abandoned(state.world(), key, |_| false)).collect();
            self.detach(unconfirmed, None, state, kernel);
        }
    }

    /// Reports, once, the running pods that are missing from the journal. Their interfaces will be removed, because
    /// only the journal maps interfaces to containers. Links that are down belong to deleted pods, so this must precede the
    /// reconciliation, which sets all unknown links down.
    pub(crate) fn report_lost(&mut self, state: &mut NodeState, kernel: &KernelSync<impl NodeKernel>) {
        if self.has_checked_lost_pods || kernel.view().is_stale() {
            return;
        }
        self.has_checked_lost_pods = true;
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
            self.lost.extend(lost);
            // After a failure, the next agent still reports the pods, but without the cause.
            state.journal().set_lost_pods(&self.lost).ok();
        }
    }

    /// Prepares pods for a new desired state before it is applied. A pod's end is updated before its host end, and
    /// existing connections are added to conntrack before policies are first enforced.
    pub(crate) fn adapt(
        &mut self,
        scope: &Scope,
        decision: &mut Decision,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
    ) {
        if *scope == Scope::Policy && decision.choice.is_some() {
            connections::track_existing(state, kernel);
        }
        if let (Scope::Endpoint(key), Some(Choice::Endpoint(choice))) = (scope, &mut decision.choice) {
            if self.recreating.contains(key) {
                (choice.open, choice.awaits_labels) = (false, false);
            } else {
                self.update_pod_side_first(choice, state, kernel);
                self.service_routes.update(choice, state, kernel);
            }
        } else if let Scope::Endpoint(key) = scope {
            self.service_routes.forget(key);
        }
    }

    /// Returns why an interface could not be repaired or updated, if that has failed.
    pub(crate) fn failure(&self, key: &AttachmentKey) -> Option<&str> {
        self.failures.get(key).map(|failure| failure.reason.as_str())
    }

    pub(crate) fn runtimes(&self) -> &Runtimes {
        &self.runtimes
    }

    /// Returns the time at which this component next needs the event loop to run.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let adds = self.queued.iter().map(QueuedAdd::deadline);
        adds.chain(self.retry_at).chain(self.runtimes.deadline()).min()
    }

    /// Schedules a retry if a repair or removal is still outstanding.
    pub(crate) fn end_tick(&mut self, now: Instant) {
        let has_temporary_failure = self.failures.values().any(|failure| !failure.permanent);
        if has_temporary_failure || !self.background_removals.is_empty() {
            self.retry_at.get_or_insert(now + RETRY);
        }
    }

    fn has_requests(&self) -> bool {
        !(self.queued.is_empty()
            && self.attaching.is_empty()
            && self.detaching.is_empty()
            && self.background_removals.is_empty())
    }

    /// Marks interfaces for deletion. `reply`, if given, is answered once they are released.
    fn detach(
        &mut self,
        keys: Vec<AttachmentKey>,
        reply: Option<Reply<()>>,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
    ) {
        // When a runtime repeats a failed DEL, try again instead of returning the previous error.
        kernel.retry_failed();
        for key in &keys {
            self.cancel_adds(key);
            kernel.release(key);
            state.apply(Update::Detach(key.clone()));
        }
        match reply {
            Some(reply) => self.detaching.push(DelInProgress { keys, reply }),
            None => self.background_removals.extend(keys),
        }
    }
}

/// Selects the interfaces that garbage collection may remove: those whose link has vanished with the pod's namespace. A runtime's
/// list is not reliable, because CRI-O lists no pod for a network that Multus calls.
fn ended_interfaces(
    mut unlisted: Vec<AttachmentKey>,
    state: &NodeState,
    kernel: &KernelSync<impl NodeKernel>,
) -> Vec<AttachmentKey> {
    unlisted.retain(|key| {
        let Some(attached) = state.world().workloads.endpoint(key) else { return false };
        let (endpoint, view) = (&attached.endpoint, kernel.view());
        let has_vanished = state.is_in_service(key) && !view.is_stale() && !view.has_link(&endpoint.link);
        let has_ended = has_vanished || attached.phase == Phase::Leaving;
        if has_ended {
            info!("garbage collection removes the interface of pod {}, which has ended", endpoint.pod);
        }
        has_ended
    });
    unlisted
}

/// Prefixes an error message with the name of the ADD's pod.
fn with_pod_name(add: &Add, reason: impl std::fmt::Display) -> String {
    format!("pod {}: {reason}", add.pod)
}
