//! Follows Docker's events, and compares the agent's interfaces with Docker's containers. This is needed because
//! dockerd does not repeat calls that failed while the agent was down, and does not notify the driver when a container
//! gets its network namespace.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;
use tartan_api::container::{COMPOSE_PROJECT, valid_labels, valid_names};
use tartan_containers::EngineError;
use tartan_decide::Description;
use tartan_decide::query::ProjectServices;
use tartan_model::{Cidr, IfName, NetworkName, Runtime};
use tracing::{debug, info, warn};

use super::api::{Container, Docker, Network};
use super::records::NetworkRecord;
use super::roles::Roles;
use super::{DnsSetting, LOOP_TIMEOUT, Shared, network};
use crate::containers::InternalSubnets;
use crate::event::Event;
use crate::kernel::Needs;
use crate::pods::{DockerStatus, PodRequest, RuntimeReport};
use crate::query::RuntimeInterface;
use crate::reply::error_chain;

/// The query, decoded, is `filters={"type":["container","network"]}`.
const EVENTS: &str = "/events?filters=%7B%22type%22%3A%5B%22container%22%2C%22network%22%5D%7D";
/// The event actions that can affect a container's interfaces.
const ACTIONS: [&str; 8] =
    ["unpause", "start", "die", "destroy", "connect", "disconnect", "rename", "health_status"];
/// Interval between two checks of whether Docker is running.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after an event, so that Docker's API reflects the change before it is read.
const SETTLE_DELAY: Duration = Duration::from_millis(100);
/// Events within this many nanoseconds of each other share one comparison of the agent's state with Docker's.
const BATCH_WINDOW_NS: u64 = 50_000_000;
/// Maximum age of an already handled event, in nanoseconds. An older timestamp means that the clock was set back.
const MAX_EVENT_AGE_NS: u64 = 10_000_000_000;
/// Interval between two full comparisons of the agent's interfaces with Docker's containers.
const INTERVAL: Duration = Duration::from_secs(60);
/// Delay before a failed or incomplete comparison with Docker's state is repeated.
const RETRY: Duration = Duration::from_secs(5);
/// Delay before the network `tartan` is recreated after its removal, so that a script has time to replace it.
const RECREATE_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of stopped containers that one comparison with Docker's state inspects.
const MAX_STOPPED: usize = 256;

/// Identifies one run of dockerd by the modification time of its pid file, in seconds and nanoseconds.
type Daemon = (i64, i64);

/// Keeps the agent's state in sync with Docker's, for as long as the agent runs.
pub(in crate::containers) struct Watcher {
    docker: Docker,
    shared: Arc<Shared>,
    /// The check of Docker's DNS setting, or `None` if the agent serves no container names.
    dns: Option<DnsSetting>,
    internal: InternalSubnets,
    /// A channel that is disconnected when the agent stops.
    ending: Receiver<Infallible>,
    /// The last daemon whose event stream was followed, and the time at which the stream ended.
    last_daemon: Option<(Daemon, Instant)>,
    /// The status that was last reported to the event loop.
    status: DockerStatus,
    /// When the next full comparison with Docker's state is due.
    next: Instant,
    /// The time of the next check of containers whose labels or network namespace are still unknown.
    again: Option<Instant>,
    /// The timestamp up to which events are covered by the last comparison, in nanoseconds on Docker's clock.
    handled_until: u64,
    /// The pools with which the network `tartan` was last verified or created. Cleared for each new event stream.
    pools: Vec<Cidr>,
    /// True if the cluster had no pools for the network `tartan` at the last comparison.
    awaits_pools: bool,
    roles: Roles,
    /// The number of deferred containers that did not start. It selects the next one, so that none holds up the others.
    failed_starts: usize,
}

/// The snapshot of the agent's state that is compared with Docker's.
struct Known {
    interfaces: Vec<RuntimeInterface>,
    pools: Vec<Cidr>,
    all_pools: BTreeMap<Cidr, NetworkName>,
}

impl Watcher {
    pub(in crate::containers) fn new(
        docker: Docker,
        shared: Arc<Shared>,
        dns: Option<DnsSetting>,
        internal: InternalSubnets,
        ending: Receiver<Infallible>,
    ) -> Watcher {
        Watcher {
            docker,
            shared,
            dns,
            internal,
            ending,
            last_daemon: None,
            status: DockerStatus::default(),
            next: Instant::now(),
            again: None,
            handled_until: 0,
            pools: Vec::new(),
            awaits_pools: false,
            roles: Roles::default(),
            failed_starts: 0,
        }
    }

    pub(in crate::containers) fn run(mut self) {
        loop {
            let is_called = self.shared.has_joined.load(Ordering::Relaxed);
            let daemon = self.daemon();
            if is_called || daemon.is_some_and(|daemon| self.is_another(daemon)) {
                self.follow(daemon, is_called);
                // `Join` calls from before the end of the event stream do not show that dockerd is still running.
                self.shared.has_joined.store(false, Ordering::Relaxed);
            }
            if self.ends_within(POLL_INTERVAL) {
                return;
            }
        }
    }

    fn ends_within(&self, time: Duration) -> bool {
        matches!(self.ending.recv_timeout(time), Err(RecvTimeoutError::Disconnected))
    }

    /// Identifies the running daemon by the pid file next to its socket. Connecting to the socket instead would make
    /// systemd start a Docker that the user has stopped (systemd.socket(5)).
    fn daemon(&self) -> Option<Daemon> {
        let file = fs::metadata(self.docker.socket.with_extension("pid")).ok()?;
        Some((file.mtime(), file.mtime_nsec()))
    }

    /// Returns false if `daemon` is probably shutting down: it has closed its event stream, but its pid file remains.
    fn is_another(&self, daemon: Daemon) -> bool {
        self.last_daemon.is_none_or(|(last, ended)| last != daemon || ended.elapsed() > INTERVAL)
    }

    fn follow(&mut self, daemon: Option<Daemon>, is_called: bool) {
        let engine = self.docker.engine.clone();
        let mut has_begun = false;
        let outcome = engine.follow(EVENTS, |event| {
            if !std::mem::replace(&mut has_begun, true) {
                (self.next, self.handled_until) = (Instant::now(), 0);
                self.pools.clear();
                // Containers that stopped with the previous daemon have started again without an event.
                self.roles = Roles::default();
            }
            self.handle(event.as_ref())
        });
        let failure = match outcome {
            // The stream was open and has ended. That is not a failure, whatever the reason.
            _ if has_begun => {
                self.last_daemon = daemon.map(|daemon| (daemon, Instant::now()));
                None
            }
            Ok(()) => None,
            // dockerd has written its pid file, but does not listen yet.
            Err(EngineError::Absent { .. }) if !is_called => None,
            Err(error) => Some(unreachable(&error)),
        };
        self.report(DockerStatus { failure, ..DockerStatus::default() });
    }

    /// Handles an event from Docker. With `None`, which means a new or idle stream, only the timers are checked.
    fn handle(&mut self, event: Option<&Value>) -> ControlFlow<()> {
        if self.ends_within(Duration::ZERO) {
            return ControlFlow::Break(());
        }
        event.into_iter().for_each(|event| self.roles.take_event(event, &self.shared.inbox));
        let now = Instant::now();
        let is_about_network = |event: &Value| {
            let text = |key: &str| event.get(key).and_then(Value::as_str);
            text("Type") == Some("network") && matches!(text("Action"), Some("create" | "destroy"))
        };
        if now >= self.next || event.is_some_and(is_about_network) {
            match self.docker.internal_subnets() {
                Ok(subnets) => self.internal.set(subnets),
                Err(error) => debug!("cannot refresh the list of Docker's internal networks: {error}"),
            }
        }
        if event.is_some_and(is_about_network) {
            self.next = self.next.min(now + RECREATE_DELAY);
        }
        let is_full = now >= self.next || event.is_none() && self.has_first_pools();
        let is_due = is_full || self.again.is_some_and(|at| now >= at);
        if is_due || event.is_some_and(|event| self.is_new_event(event)) {
            if event.is_some() {
                sleep(SETTLE_DELAY);
            }
            self.compare(is_full);
        }
        ControlFlow::Continue(())
    }

    /// Returns true if the watcher was waiting for the cluster's pools, and they now exist.
    fn has_first_pools(&self) -> bool {
        let has_pools =
            || self.shared.inbox.ask(Needs::NOTHING, LOOP_TIMEOUT, |view| !view.docker_subnets().is_empty());
        self.awaits_pools && has_pools() == Ok(true)
    }

    /// Returns true if the event is relevant and the last comparison did not cover it. In that case, records its time.
    fn is_new_event(&mut self, event: &Value) -> bool {
        let action = event.get("Action").and_then(Value::as_str).unwrap_or_default();
        // Some actions have details after a colon.
        let action = action.split(':').next().unwrap_or_default();
        let time = event.get("timeNano").and_then(Value::as_u64);
        if !ACTIONS.contains(&action) || time.is_some_and(|time| is_handled(time, self.handled_until)) {
            return false;
        }
        self.handled_until = time.map_or(self.handled_until, |time| time.saturating_add(BATCH_WINDOW_NS));
        true
    }

    fn compare(&mut self, is_full: bool) {
        // Read the agent's state before Docker's, so that a container that joins in between does not look removed.
        let known = self.shared.inbox.ask(Needs::NOTHING, LOOP_TIMEOUT, |view| Known {
            interfaces: view.interfaces_of(Runtime::Docker),
            pools: view.docker_subnets(),
            all_pools: view.pools(),
        });
        let soon = Instant::now() + RETRY;
        let Ok(known) = known else {
            self.next = soon;
            return;
        };
        let is_unfinished = |known: &RuntimeInterface| known.is_outside || known.awaits_labels;
        self.again = known.interfaces.iter().any(is_unfinished).then_some(soon);
        match self.compare_with(&known, is_full) {
            Ok(status) => {
                if is_full {
                    self.next = Instant::now() + INTERVAL;
                }
                self.report(status);
            }
            Err(error) => {
                self.next = soon;
                self.report(DockerStatus { failure: Some(unreachable(&error)), ..self.status.clone() });
            }
        }
    }

    /// Makes the agent's interfaces match Docker's containers. Removes nothing unless Docker has listed all endpoints.
    fn compare_with(&mut self, known: &Known, is_full: bool) -> Result<DockerStatus, EngineError> {
        let networks = self.docker.networks()?;
        let held = networks.iter().flat_map(Network::endpoints);
        let held: BTreeMap<IfName, &str> =
            held.filter_map(|(container, held)| Some((held.interface()?, container))).collect();
        let (there, gone): (Vec<_>, Vec<_>) =
            known.interfaces.iter().partition(|known| held.contains_key(&known.key.interface));
        for gone in gone {
            info!("Docker container {} no longer exists; removing its interface", gone.pod);
            if let Err(failure) = self.shared.delete(gone.key.clone(), Instant::now() + LOOP_TIMEOUT) {
                debug!("{failure}");
            }
        }
        if let Err(failure) = self.shared.ports.refresh(Instant::now() + LOOP_TIMEOUT) {
            debug!("{failure}");
        }
        self.restore_records(&networks);
        self.remove_unconfined(&networks, &there);
        let network = self.check_network(&networks, &known.pools, is_full)?;
        let containers = self.docker.containers()?;
        self.roles.retain_running(&containers);
        let mut described = Ok(());
        for interface in there {
            let id = held.get(&interface.key.interface).copied().unwrap_or_default();
            let container = containers.iter().find(|container| container.id == id);
            if let Some(container) = container.filter(|container| container.is_running()) {
                let is_unhealthy = container.is_unhealthy();
                if interface.is_unhealthy != is_unhealthy {
                    self.shared
                        .inbox
                        .put(Event::Pod(PodRequest::Health { key: interface.key.clone(), is_unhealthy }));
                }
                // An error for one container does not stop the others from being processed.
                described = described.and(self.describe(interface, container, &networks));
                let updated =
                    self.roles.update(interface, container, &containers, &self.docker, &self.shared.inbox);
                described = described.and(updated);
            }
        }
        described?;
        let (stayed_down, deferred) = self.stayed_down(&networks, &containers, is_full)?;
        self.start_next(&deferred, &containers, known)?;
        let shared_subnets = network::not_isolated(&networks, &known.all_pools);
        let dns_remedy = self.dns.as_ref().and_then(DnsSetting::remedy);
        Ok(DockerStatus {
            failure: None,
            network,
            shared_subnets,
            dns_remedy,
            failed_to_start: stayed_down,
            ignored_labels: self.roles.ignored_labels(&containers, &networks, &self.docker)?,
            projects: project_services(&containers),
        })
    }

    /// Records Docker's internal networks, in case their records were lost with the agent's state directory.
    fn restore_records(&self, networks: &[Network]) {
        let record = NetworkRecord { internal: true, always_offers_gateway: true };
        for network in networks.iter().filter(|network| network.is_internal) {
            if let Err(error) = self.shared.records.set(&network.id, Some(record)) {
                warn!("{error}");
            }
        }
    }

    /// Removes interfaces that joined an internal network while its record was lost, because they are not isolated.
    fn remove_unconfined(&self, networks: &[Network], interfaces: &[&RuntimeInterface]) {
        let internal = networks.iter().filter(|network| network.is_internal).flat_map(Network::endpoints);
        let internal: Vec<IfName> = internal.filter_map(|(_, held)| held.interface()).collect();
        for open in interfaces.iter().filter(|it| !it.is_internal && internal.contains(&it.key.interface)) {
            warn!(
                "{} joined an internal network but was not isolated, so its interface is removed; restart the container",
                open.pod
            );
            if let Err(failure) = self.shared.delete(open.key.clone(), Instant::now() + LOOP_TIMEOUT) {
                warn!("{failure}");
            }
        }
    }

    /// Sends a running container's name, labels and aliases to the event loop, unless they and its network namespace
    /// are already known.
    fn describe(
        &self,
        interface: &RuntimeInterface,
        container: &Container,
        networks: &[Network],
    ) -> Result<(), EngineError> {
        let Some(pod) = container.pod() else { return Ok(()) };
        let other_networks = container.other_networks(networks);
        let is_same = interface.pod == pod && interface.other_networks == other_networks;
        if !interface.is_outside && !interface.awaits_labels && is_same {
            return Ok(());
        }
        let details = match self.docker.inspect(&container.id) {
            // The container was removed in the meantime.
            Err(EngineError::Refused { status: 404, .. }) => return Ok(()),
            details => details?,
        };
        let labels = valid_labels(details.labels()).map_err(|error| EngineError::Unsupported {
            container: pod.to_string(),
            reason: error.to_string(),
        })?;
        let about = Description {
            pod,
            other_networks,
            labels,
            names: valid_names(details.aliases(&interface.key.interface)),
        };
        self.shared.inbox.put(Event::Pod(PodRequest::Describe { key: interface.key.clone(), about }));
        Ok(())
    }

    /// Starts one deferred container. The next comparison finishes its interface, and starts the next one.
    fn start_next(
        &mut self,
        deferred: &[&Container],
        all: &[Container],
        known: &Known,
    ) -> Result<(), EngineError> {
        if deferred.is_empty() {
            return Ok(());
        }
        self.again = Some(Instant::now() + POLL_INTERVAL);
        // The pools are unknown until the agent has read its store or its copy.
        if known.all_pools.is_empty() {
            return Ok(());
        }
        let Some(next) = deferred.get(self.failed_starts % deferred.len()) else { return Ok(()) };
        if self.shared.deferred.start(&self.docker, next, all)? {
            self.again = Some(Instant::now());
        } else {
            self.failed_starts += 1;
        }
        Ok(())
    }

    /// Returns the names of the containers with a restart policy that Docker failed to start, and those among them that the
    /// driver has deferred. Unless `is_full`, only rechecks the reported ones, because there may be many stopped containers.
    fn stayed_down<'a>(
        &self,
        networks: &[Network],
        containers: &'a [Container],
        is_full: bool,
    ) -> Result<(Vec<String>, Vec<&'a Container>), EngineError> {
        // Skip containers that are starting, because Docker does not answer requests to inspect them.
        let is_starting =
            |name: &str| networks.iter().flat_map(Network::endpoints).any(|(_, held)| held.name == name);
        let is_known = |name: &str| self.status.failed_to_start.iter().any(|known| known == name);
        let stopped = containers.iter().filter(|container| {
            let name = container.name();
            container.is_stopped()
                && (is_full || is_known(name))
                && container.is_on_any(networks)
                && !is_starting(name)
        });
        let (mut down, mut deferred) = (Vec::new(), Vec::new());
        for container in stopped.take(MAX_STOPPED) {
            match self.docker.inspect(&container.id) {
                Ok(details) if details.has_stayed_down() => {
                    down.push(container.name().into());
                    deferred.extend(super::deferred::is_deferred(details.last_error()).then_some(container));
                }
                Ok(_) | Err(EngineError::Refused { status: 404, .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok((down, deferred))
    }

    /// Creates the network `tartan` if it is missing, for example after `docker network prune`. Returns a warning if
    /// the network is wrong or cannot be created.
    fn check_network(
        &mut self,
        networks: &[Network],
        pools: &[Cidr],
        is_full: bool,
    ) -> Result<Option<String>, EngineError> {
        self.awaits_pools = pools.is_empty();
        let is_right = self.pools == pools;
        if self.awaits_pools || is_right && !is_full {
            return Ok(None);
        }
        let makes_networks = self.shared.makes_networks.lock();
        self.shared.is_making_network.store(true, Ordering::Relaxed);
        let problem = network::ensure(&self.docker, networks, pools, *makes_networks);
        self.shared.is_making_network.store(false, Ordering::Relaxed);
        let problem = problem?;
        self.pools = if problem.is_none() { pools.to_vec() } else { Vec::new() };
        Ok(problem)
    }

    fn report(&mut self, status: DockerStatus) {
        if self.status != status {
            self.status = status.clone();
            self.shared.inbox.put(Event::Pod(PodRequest::Report(RuntimeReport::Docker(status))));
        }
    }
}

fn project_services(containers: &[Container]) -> ProjectServices {
    let mut projects = ProjectServices::new();
    for container in containers {
        if let Some(project) = container.label(COMPOSE_PROJECT) {
            let names = valid_names(container.label("com.docker.compose.service"));
            projects.entry(project.into()).or_default().extend(names);
        }
    }
    projects
}

/// Returns true if an event at `time` was covered by the comparison that handled all events up to `handled_until`.
fn is_handled(time: u64, handled_until: u64) -> bool {
    (handled_until.saturating_sub(MAX_EVENT_AGE_NS)..=handled_until).contains(&time)
}

fn unreachable(error: &EngineError) -> String {
    let error = error_chain(error);
    format!("cannot list Docker's containers: {error}; if its socket is elsewhere, set docker_socket")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_count_once_also_after_the_clock_was_set_back() {
        let handled_until = 3_600 * 1_000_000_000;
        assert!(
            is_handled(handled_until, handled_until)
                && is_handled(handled_until - BATCH_WINDOW_NS, handled_until)
        );
        assert!(!is_handled(handled_until + 1, handled_until));
        assert!(!is_handled(handled_until / 2, handled_until), "half an hour earlier");
        assert!(!is_handled(1, 0), "no event was handled yet");
    }
}
