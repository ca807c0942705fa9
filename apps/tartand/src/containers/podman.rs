//! Fetches the labels of podman's containers. podman does not pass labels to its netavark plugin, and does not answer
//! requests about a container until the plugin has finished.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use serde_json::Value;
use tartan_api::container::valid_labels;
use tartan_api::rpc::FailureCode;
use tartan_containers::{Engine, EngineError};
use tartan_decide::Description;
use tartan_model::{AttachmentKey, Runtime, ServiceRole, ServiceState};
use tracing::warn;

use crate::containers::{ChosenResolvers, labels_at};
use crate::event::{Event, Inbox};
use crate::kernel::Needs;
use crate::pods::{PodRequest, RuntimeReport};
use crate::query::View;
use crate::reply::error_chain;

/// Timeout for a request to podman. It is long, because podman does not answer while it is starting the container.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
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
    /// podman's socket, or `None` if lookups are disabled.
    socket: Option<PathBuf>,
    inbox: Inbox,
    pub(super) resolvers: ChosenResolvers,
}

impl Podman {
    pub(super) fn new(socket: Option<PathBuf>, inbox: Inbox) -> Podman {
        Podman { socket, inbox, resolvers: ChosenResolvers::default() }
    }

    /// Returns true if podman's socket exists. Does not connect, because systemd would then start podman's service.
    pub(super) fn is_there(&self) -> bool {
        self.socket.as_ref().is_some_and(|socket| socket.exists())
    }

    /// Starts a thread that fetches the labels that the previous agent missed, and all containers' name servers.
    pub(super) fn resume(&self) {
        let podman = self.clone();
        start(move || {
            let interfaces = podman.ask(|view| view.interfaces_of(Runtime::Podman)).unwrap_or_default();
            let (waiting, known): (Vec<_>, Vec<_>) = interfaces.into_iter().partition(|it| it.awaits_labels);
            waiting.into_iter().for_each(|interface| podman.learn(interface.key));
            for interface in known {
                if let Err(error) = podman.inspect(&interface.key) {
                    warn!(
                        "cannot get the name servers of {} from podman: {}",
                        interface.pod,
                        error_chain(&error)
                    );
                }
            }
        });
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
            let Some(mut about) = self.ask(move |view| awaited(view, &wanted)).flatten() else { return };
            match self.inspect(key) {
                Ok(labels) => {
                    about.labels = labels;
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

    /// Records a container's name servers, and returns its labels. Returns no labels if podman has no socket or does
    /// not know the container, for example because it uses another storage directory.
    fn inspect(&self, key: &AttachmentKey) -> Result<BTreeMap<String, String>, EngineError> {
        let container = self.get(key)?;
        let labels = labels_at(&container, "/Config/Labels");
        let role = self.role(&container, &labels)?;
        if role.declaration.is_some()
            || container.pointer("/Config/Healthcheck/Test/0").is_some_and(|test| test != "NONE")
        {
            let (podman, key) = (self.clone(), key.clone());
            start(move || podman.follow_state(&key, &role));
        } else {
            self.inbox.put(Event::Pod(PodRequest::Role { key: key.clone(), role }));
        }
        let servers = container.pointer("/HostConfig/Dns").and_then(Value::as_array).into_iter().flatten();
        let servers = servers.filter_map(|server| server.as_str()?.parse().ok());
        self.resolvers.set_container(key.container.clone(), servers.collect());
        Ok(valid_labels(labels))
    }

    fn role(&self, container: &Value, labels: &BTreeMap<String, String>) -> Result<ServiceRole, EngineError> {
        let image = container.get("Image").and_then(Value::as_str).filter(|image| !image.is_empty());
        let Some((socket, image)) = self.socket.as_ref().zip(image) else {
            return Ok(ServiceRole::new(labels, &BTreeMap::new()));
        };
        Ok(match Engine::new(socket).get(&format!("/v4.0.0/libpod/images/{image}/json"), REQUEST_TIMEOUT) {
            // Without the image, any label may be inherited.
            Err(EngineError::Refused { status: 404, .. }) => ServiceRole::new(labels, labels),
            image => ServiceRole::new(labels, &labels_at(&image?, "/Labels")),
        })
    }

    fn get(&self, key: &AttachmentKey) -> Result<Value, EngineError> {
        let Some(socket) = &self.socket else { return Ok(Value::Null) };
        let path = format!("/v4.0.0/libpod/containers/{}/json", key.container);
        match Engine::new(socket).get(&path, REQUEST_TIMEOUT) {
            Err(EngineError::Absent { .. } | EngineError::Refused { status: 404, .. }) => Ok(Value::Null),
            container => container,
        }
    }

    /// Reports changes of a container's health and state, for as long as it has this interface. Polling only such containers lets podman's
    /// service stop when there are none.
    fn follow_state(&self, key: &AttachmentKey, role: &ServiceRole) {
        let (mut added_ms, mut reported) = (None, ServiceState::Unknown);
        loop {
            let wanted = key.clone();
            let known = self.ask(move |view| {
                let endpoint = &view.state.world().workloads.endpoint(&wanted)?.endpoint;
                Some((endpoint.since_ms, endpoint.container.as_ref()?.is_unhealthy))
            });
            // A restarted container has the same key, and a thread of its own.
            let known = known.flatten().filter(|(since_ms, _)| added_ms.get_or_insert(*since_ms) == since_ms);
            let Some((_, was_unhealthy)) = known else { return };
            let container = self.get(key).unwrap_or_default();
            let status = container.pointer("/State/Health/Status").and_then(Value::as_str);
            let is_unhealthy =
                status.map_or(was_unhealthy, |status| ["unhealthy", "starting"].contains(&status));
            if is_unhealthy != was_unhealthy {
                self.inbox.put(Event::Pod(PodRequest::Health { key: key.clone(), is_unhealthy }));
            }
            let state = match container.pointer("/State/Status").and_then(Value::as_str) {
                Some("running") => ServiceState::Running,
                Some("stopping" | "paused" | "stopped" | "exited") => ServiceState::Stopping,
                _ => reported,
            };
            if std::mem::replace(&mut reported, state) != state {
                self.inbox.put(Event::Pod(PodRequest::Role {
                    key: key.clone(),
                    role: ServiceRole { state, ..role.clone() },
                }));
            }
            thread::sleep(if role.declaration.is_some() { SERVICE_INTERVAL } else { HEALTH_INTERVAL });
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

/// Returns the description of a container that still waits for its labels. Returns `None` if it has them, or is gone.
fn awaited(view: &View<'_>, key: &AttachmentKey) -> Option<Description> {
    let endpoint = &view.state.world().workloads.endpoint(key)?.endpoint;
    let container = endpoint.container.as_ref().filter(|container| container.awaits_labels)?;
    let (pod, names) = (endpoint.pod.clone(), container.names.clone());
    Some(Description { pod, labels: BTreeMap::new(), names })
}

fn start(run: impl FnOnce() + Send + 'static) {
    if let Err(error) = thread::Builder::new().name("podman".into()).spawn(run) {
        warn!(
            "cannot start a thread, so policy blocks a container's traffic until the agent restarts: {error}"
        );
    }
}
