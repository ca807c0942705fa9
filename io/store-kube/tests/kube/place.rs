//! Test helpers: a cluster with a namespace for each test, and a recorder of watch events.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_store_kube::{Event, KubeClient, KubeConfig, Resource};

use tartan_testkit::api_server::Server;

/// Environment variable with the kubeconfig path of a real cluster. Tests create their own namespaces in that cluster.
const KUBECONFIG_VARIABLE: &str = "TARTAN_TEST_KUBECONFIG";
/// Maximum time that a test waits for a condition.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster with a namespace for one test.
pub(crate) struct Place {
    pub(crate) client: KubeClient,
    namespace: String,
    _server: Option<Server>,
}

/// Runs a test against a fake API server, and also against a real cluster if one is configured.
pub(crate) fn on_each_cluster(name: &str, test: impl Fn(&Place)) {
    let server = Server::start();
    let config = server.kubeconfig();
    test(&Place::new(name, config, Some(server)));
    if let Some(config) = std::env::var_os(KUBECONFIG_VARIABLE) {
        test(&Place::new(name, config.into(), None));
    }
}

pub(crate) fn config_maps() -> Resource {
    Resource::builtin("/api/v1", "configmaps")
}

impl Place {
    fn new(name: &str, config: PathBuf, server: Option<Server>) -> Place {
        let client = KubeClient::open(&KubeConfig::File(config)).unwrap();
        let namespace = format!("tartan-{name}-{}", std::process::id());
        let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}});
        client.create(&Resource::builtin("/api/v1", "namespaces"), &object).unwrap();
        Place { client, namespace, _server: server }
    }

    /// Returns `NAMESPACE/NAME` for an object in the test's namespace.
    pub(crate) fn name(&self, name: &str) -> String {
        format!("{}/{name}", self.namespace)
    }

    /// Writes a ConfigMap with this text.
    pub(crate) fn apply(&self, name: &str, text: &str) {
        let metadata = json!({"name": name, "namespace": self.namespace});
        let object =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"text": text}});
        self.client.apply(&config_maps(), &self.name(name), &object).unwrap();
    }

    /// Starts a watch on the ConfigMaps in the test's namespace.
    pub(crate) fn watch(&self) -> Seen {
        Seen::start(&self.client, config_maps().with_field("metadata.namespace", &self.namespace))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        // Do not leave the test's namespace behind in a real cluster.
        let _ = self.client.delete(&Resource::builtin("/api/v1", "namespaces"), &self.namespace, None);
    }
}

/// The state built from the watch events processed so far, mainly the text of each ConfigMap by name.
pub(crate) struct Seen {
    events: Receiver<Event<String>>,
    pub(crate) texts: BTreeMap<String, String>,
    /// The names of the objects that were reported as `Lost`.
    pub(crate) lost: Vec<String>,
    /// The reported failure messages, in order.
    pub(crate) failures: Vec<String>,
    pub(crate) is_synced: bool,
}

impl Seen {
    pub(crate) fn start(client: &KubeClient, resource: Resource) -> Seen {
        let (report, events) = channel();
        let text = |object: &str| {
            let object: Value = serde_json::from_str(object).unwrap();
            object.pointer("/data/text").and_then(Value::as_str).unwrap_or_default().to_owned()
        };
        client.watch(resource, move |object| text(object.get()), move |event| report.send(event).is_ok());
        Seen { events, texts: BTreeMap::new(), lost: Vec::new(), failures: Vec::new(), is_synced: false }
    }

    /// Processes the next event. Returns false if none arrives within `time`.
    fn take(&mut self, time: Duration) -> bool {
        match self.events.recv_timeout(time) {
            Ok(Event::Put(name, text)) => drop(self.texts.insert(name, text)),
            Ok(Event::Deleted(name)) => assert!(self.texts.remove(&name).is_some(), "{name} was there"),
            Ok(Event::Lost(name)) => self.lost.push(name),
            Ok(Event::Synced) => self.is_synced = true,
            Ok(Event::Failed(why)) => {
                self.is_synced = false;
                self.failures.push(why);
            }
            Ok(Event::Progress(_) | Event::Listed) => panic!("the watch was not asked for its progress"),
            Err(_) => return false,
        }
        true
    }

    /// Processes events until `is_right` returns true. Panics on timeout.
    #[track_caller]
    pub(crate) fn until(&mut self, is_right: impl Fn(&Seen) -> bool) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !is_right(self) {
            let is_late = Instant::now() > deadline;
            assert!(!is_late, "{:?} {:?} {}", self.texts, self.failures, self.is_synced);
            self.take(Duration::from_millis(100));
        }
    }

    /// Waits until the watch is synced, and returns all objects as `NAME=TEXT`.
    #[track_caller]
    pub(crate) fn synced(&mut self) -> Vec<String> {
        self.until(|seen| seen.is_synced);
        self.all()
    }

    /// Returns all known objects as `NAME=TEXT`, without their namespaces.
    pub(crate) fn all(&self) -> Vec<String> {
        let short = |name: &String| name.rsplit('/').next().unwrap_or_default().to_owned();
        self.texts.iter().map(|(name, text)| format!("{}={text}", short(name))).collect()
    }

    /// Processes events for `time`, and asserts that the known objects do not change.
    #[track_caller]
    pub(crate) fn stays(&mut self, time: Duration) {
        let (before, end) = (self.texts.clone(), Instant::now() + time);
        while Instant::now() < end {
            self.take(Duration::from_millis(50));
            assert_eq!(self.texts, before);
        }
    }
}
