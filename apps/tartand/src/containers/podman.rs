//! Fetches the labels of podman's containers. podman does not pass labels to its netavark plugin, and does not answer
//! requests about a container until the plugin has finished.

mod api;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tartan_api::container::valid_labels;
use tartan_api::rpc::FailureCode;
use tartan_containers::EngineError;
use tartan_decide::{Description, query};
use tartan_model::{AttachmentKey, Names, OtherNetworks, Runtime, SERVICE_LABEL, ServiceRole};
use tracing::warn;

use crate::containers::ChosenResolvers;
use crate::event::{Event, Inbox};
use crate::kernel::Needs;
use crate::pods::{PodRequest, RuntimeReport};
use crate::query::View;
use crate::reply::error_chain;
use api::Client;

/// Delay before the Service labels of all containers are checked, and between checks while some have no effect.
const LABEL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before a failed request to podman is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the state of a container's health check is read.
const HEALTH_INTERVAL: Duration = Duration::from_secs(3);
/// The same for a container that declares a Service, which must notice soon that the container is stopping.
const SERVICE_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time to wait for the event loop, which starts some time after these threads.
const LOOP_TIMEOUT: Duration = Duration::from_secs(25);

/// A client for podman that runs each lookup in a separate thread.
#[derive(Clone)]
pub(super) struct Podman {
    client: Client,
    is_checking_labels: Arc<AtomicBool>,
    inbox: Inbox,
    pub(super) resolvers: ChosenResolvers,
}

impl Podman {
    pub(super) fn new(socket: Option<PathBuf>, inbox: Inbox) -> Podman {
        Podman {
            client: Client(socket),
            is_checking_labels: Arc::default(),
            inbox,
            resolvers: ChosenResolvers::default(),
        }
    }

    pub(super) fn is_there(&self) -> bool {
        self.client.is_there()
    }

    /// Starts a thread that fetches the labels that the previous agent missed, and all containers' name servers.
    pub(super) fn resume(&self) {
        let podman = self.clone();
        start(move || {
            let interfaces = podman.ask(|view| view.interfaces_of(Runtime::Podman)).unwrap_or_default();
            if !interfaces.is_empty() {
                podman.check_labels();
            }
            let (waiting, known): (Vec<_>, Vec<_>) = interfaces.into_iter().partition(|it| it.awaits_labels);
            waiting.into_iter().for_each(|interface| podman.learn(interface.key));
            for interface in known {
                if let Err(error) = podman.refresh(&interface.key) {
                    warn!(
                        "cannot get the name servers of {} from podman: {}",
                        interface.pod,
                        error_chain(&error)
                    );
                }
            }
        });
    }

    /// Reads the details of a running container. Its other networks may have changed, and it lacks its labels if it started
    /// without podman's socket.
    fn refresh(&self, key: &AttachmentKey) -> Result<(), EngineError> {
        let (labels, other_networks) = self.inspect(key)?;
        let wanted = key.clone();
        if let Some(mut about) = self.ask(move |view| description(view, &wanted, false)).flatten()
            && self.is_there()
        {
            about.labels = labels;
            about.other_networks = other_networks;
            self.inbox.put(Event::Pod(PodRequest::Describe { key: key.clone(), about }));
        }
        Ok(())
    }

    /// Fetches a container's labels in the background.
    pub(super) fn learn(&self, key: AttachmentKey) {
        let podman = self.clone();
        start(move || podman.fetch_labels(&key));
    }

    /// Fetches a container's labels and sends them to the event loop. Retries for as long as the container exists.
    fn fetch_labels(&self, key: &AttachmentKey) {
        let mut has_failed = false;
        loop {
            let wanted = key.clone();
            let Some(mut about) = self.ask(move |view| description(view, &wanted, true)).flatten() else {
                return;
            };
            match self.inspect(key) {
                Ok((labels, other_networks)) => {
                    about.labels = labels;
                    about.other_networks = other_networks;
                    self.inbox.put(Event::Pod(PodRequest::Describe { key: key.clone(), about }));
                    if has_failed {
                        self.report(None);
                    }
                    return;
                }
                Err(error) => {
                    let (pod, error) = (&about.pod, error_chain(&error));
                    self.report(Some(format!(
                        "cannot get the labels of {pod} from podman; policy blocks its traffic until they are known: \
                         {error}"
                    )));
                    has_failed = true;
                }
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Records a container's name servers and role, and returns its labels and its other networks.
    fn inspect(&self, key: &AttachmentKey) -> Result<(BTreeMap<String, String>, OtherNetworks), EngineError> {
        let container = self.client.inspect(key.container.as_str())?;
        let labels = valid_labels(container.labels()).map_err(|error| EngineError::Unsupported {
            container: key.container.to_string(),
            reason: error.to_string(),
        })?;
        let role = self.client.role(&container)?;
        let other_networks = self.client.other_networks(&container)?;
        if role.declares_service() || container.has_health_check() || container.infra_of().is_some() {
            let (podman, key) = (self.clone(), key.clone());
            start(move || podman.follow_state(&key, &role));
        } else {
            self.inbox.put(Event::Pod(PodRequest::Role { key: key.clone(), role }));
        }
        let servers = container.name_servers().filter_map(|server| server.parse().ok());
        self.resolvers.set_container(key.container.clone(), servers.collect());
        Ok((labels, other_networks))
    }

    /// Reports Service labels that have no effect, in the background and until there are none.
    pub(super) fn check_labels(&self) {
        if self.client.0.is_none() || self.is_checking_labels.swap(true, Ordering::Relaxed) {
            return;
        }
        let podman = self.clone();
        start(move || {
            let mut has_warning = true;
            while has_warning {
                thread::sleep(LABEL_CHECK_INTERVAL);
                let warning = podman.ignored_labels();
                has_warning = warning.is_some();
                podman.inbox.put(Event::Pod(PodRequest::Report(RuntimeReport::PodmanIgnoredLabels(warning))));
            }
            podman.is_checking_labels.store(false, Ordering::Relaxed);
        });
    }

    fn ignored_labels(&self) -> Option<String> {
        if !self.ask(|view| query::has_services(view.state.world()))? {
            return None;
        }
        let mut replicas = self.client.replicas(None).ok()?;
        let interfaces = self.ask(|view| view.interfaces_of(Runtime::Podman))?;
        if !self.is_there() && !interfaces.is_empty() {
            let message = "cannot read the Service labels of podman's containers; run `systemctl enable --now podman.socket` \
                           and restart them, or set `podman_socket = \"\"` if they have none";
            return Some(message.into());
        }
        replicas.retain(|(container, _)| {
            let owner = container.network_owner();
            let is_followed =
                owner == container.id() || self.client.inspect(owner).is_ok_and(|it| it.infra_of().is_some());
            !is_followed || interfaces.iter().all(|it| it.key.container.as_str() != owner)
        });
        if replicas.is_empty() {
            return None;
        }
        Some(format!(
            "the label {SERVICE_LABEL} of {} has no effect; put it on a container that is in a Tartan network, \
             either itself or through its pod",
            Names::of(replicas.iter().map(|(container, _)| container.name()))
        ))
    }

    /// Reports changes of a container's health and state, for as long as it has this interface. Polling only such containers lets podman's
    /// service stop when there are none.
    fn follow_state(&self, key: &AttachmentKey, role: &ServiceRole) {
        let (mut added_ms, mut reported) = (None, ServiceRole::default());
        loop {
            let wanted = key.clone();
            let known = self.ask(move |view| {
                let endpoint = &view.state.world().workloads.endpoint(&wanted)?.endpoint;
                Some((endpoint.since_ms, endpoint.container.as_ref()?.is_unhealthy))
            });
            // A restarted container has the same key, and a thread of its own.
            let known = known.flatten().filter(|(since_ms, _)| added_ms.get_or_insert(*since_ms) == since_ms);
            let Some((_, was_unhealthy)) = known else { return };
            let container = self.client.inspect(key.container.as_str()).unwrap_or_default();
            let is_unhealthy = container.is_unhealthy().unwrap_or(was_unhealthy);
            if is_unhealthy != was_unhealthy {
                self.inbox.put(Event::Pod(PodRequest::Health { key: key.clone(), is_unhealthy }));
            }
            let state = container.state().unwrap_or(reported.state);
            let mut current = ServiceRole { state, replicas: reported.replicas.clone(), ..role.clone() };
            if let Some(pod) = container.infra_of()
                && let Ok(mut members) = self.client.replicas(Some(pod))
            {
                members.retain(|(it, _)| {
                    it.infra_of().is_none() && it.network_owner() == key.container.as_str()
                });
                current.replicas = members.into_iter().map(|(_, replica)| replica).collect();
            }
            if current != reported {
                self.inbox.put(Event::Pod(PodRequest::Role { key: key.clone(), role: current.clone() }));
                reported = current;
            }
            thread::sleep(if reported.declares_service() { SERVICE_INTERVAL } else { HEALTH_INTERVAL });
        }
    }

    /// Queries the event loop, and retries after a timeout. Returns `None` if the agent is stopping.
    fn ask<T: Send + 'static>(&self, answer: impl Fn(&View<'_>) -> T + Clone + Send + 'static) -> Option<T> {
        loop {
            match self.inbox.ask(Needs::NOTHING, LOOP_TIMEOUT, answer.clone()) {
                Ok(answer) => return Some(answer),
                Err(failure) if failure.code == FailureCode::TryAgain => {}
                Err(_) => return None,
            }
        }
    }

    fn report(&self, problem: Option<String>) {
        self.inbox.put(Event::Pod(PodRequest::Report(RuntimeReport::Podman(problem))));
    }
}

/// Returns a container's description, or `None` if the container is gone or its flag `awaits_labels` differs from the argument.
fn description(view: &View<'_>, key: &AttachmentKey, awaits_labels: bool) -> Option<Description> {
    let endpoint = &view.state.world().workloads.endpoint(key)?.endpoint;
    let container =
        endpoint.container.as_ref().filter(|container| container.awaits_labels == awaits_labels)?;
    let (pod, names) = (endpoint.pod.clone(), container.names.clone());
    Some(Description { pod, labels: BTreeMap::new(), names, other_networks: container.other_networks })
}

fn start(run: impl FnOnce() + Send + 'static) {
    if let Err(error) = thread::Builder::new().name("podman".into()).spawn(run) {
        warn!(
            "cannot start a thread, so policy blocks a container's traffic until the agent restarts: {error}"
        );
    }
}
