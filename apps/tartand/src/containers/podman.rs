//! Labels of podman's containers. podman tells its netavark plugin none, and answers no question about a container before the
//! plugin has done its work.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use serde_json::Value;
use tartan_api::container::valid_labels;
use tartan_api::rpc::FailureCode;
use tartan_containers::{Engine, EngineError};
use tartan_decide::Description;
use tartan_model::{AttachmentKey, Runtime};
use tracing::warn;

use crate::containers::ChosenResolvers;
use crate::event::{Event, Inbox};
use crate::kernel::Needs;
use crate::pods::{PodRequest, RuntimeReport};
use crate::query::View;
use crate::reply::error_chain;

/// How long podman may take: a container that is being started is not answered about.
const TIME: Duration = Duration::from_secs(30);
/// How long to wait before it is asked again.
const PAUSE: Duration = Duration::from_secs(1);
/// How long the event loop may take. It runs only some time after the first threads.
const PATIENCE: Duration = Duration::from_secs(25);

/// Asks podman, each time in a thread of its own.
#[derive(Clone)]
pub(super) struct Podman {
    /// None: podman is not asked.
    socket: Option<PathBuf>,
    inbox: Inbox,
    pub(super) resolvers: ChosenResolvers,
}

impl Podman {
    pub(super) fn new(socket: Option<PathBuf>, inbox: Inbox) -> Podman {
        Podman { socket, inbox, resolvers: ChosenResolvers::default() }
    }

    /// Whether there is a socket. systemd starts podman's service for whoever connects to it, so nobody does without a question.
    pub(super) fn is_there(&self) -> bool {
        self.socket.as_ref().is_some_and(|socket| socket.exists())
    }

    /// Learns the labels that an earlier agent did not, and the name servers of all containers.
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

    /// Learns the labels of a container.
    pub(super) fn learn(&self, key: AttachmentKey) {
        let podman = self.clone();
        start(move || podman.tell(&key));
    }

    /// Tells the event loop the labels of a container as soon as podman does.
    fn tell(&self, key: &AttachmentKey) {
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
            thread::sleep(PAUSE);
        }
    }

    /// Records a container's name servers, and returns its labels. There are none if podman has no socket, or does not know the
    /// container, as one of another storage folder.
    fn inspect(&self, key: &AttachmentKey) -> Result<BTreeMap<String, String>, EngineError> {
        let Some(socket) = &self.socket else { return Ok(BTreeMap::new()) };
        let path = format!("/v4.0.0/libpod/containers/{}/json", key.container);
        let container = match Engine::new(socket).get(&path, TIME) {
            Err(EngineError::Absent { .. } | EngineError::Refused { status: 404, .. }) => Value::Null,
            container => container?,
        };
        let servers = container.pointer("/HostConfig/Dns").and_then(Value::as_array).into_iter().flatten();
        let servers = servers.filter_map(|server| server.as_str()?.parse().ok());
        self.resolvers.set_container(key.container.clone(), servers.collect());
        let labels = container.pointer("/Config/Labels").and_then(Value::as_object).into_iter().flatten();
        let text = |(key, value): (&String, &Value)| Some((key.clone(), value.as_str()?.to_owned()));
        Ok(valid_labels(labels.filter_map(text).collect()))
    }

    /// Asks the event loop until it answers; None if the agent ends.
    fn ask<T: Send + 'static>(&self, answer: impl Fn(&View<'_>) -> T + Clone + Send + 'static) -> Option<T> {
        loop {
            match self.inbox.ask(Needs::NOTHING, PATIENCE, answer.clone()) {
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

/// What is known of a container whose labels are not; None if they are, or it is gone.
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
