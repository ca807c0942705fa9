//! A fake in-memory Kubernetes API server on loopback. It behaves like Kubernetes 1.36, or optionally like 1.20, and can inject
//! faults.
//!
//! Schemas, defaulting and authorization are not implemented. A server-side apply replaces each top-level field that it
//! contains.

mod http;
mod objects;

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;

pub use objects::Key;
use objects::{Change, Objects};

/// The fake API server. It stops answering when dropped.
pub struct Server {
    address: SocketAddr,
    shared: Arc<Shared>,
    folder: TempDir,
}

/// The state that all connection threads share.
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    objects: Objects,
    /// Every change since the last compaction.
    changes: Vec<Change>,
    /// The last compacted revision. Changes up to it have been discarded.
    compacted: u64,
    /// A counter that is incremented to end all open watches.
    ended: u64,
    faults: Faults,
    /// Method and path of each request. Watches are logged with the method `WATCH`.
    requests: Vec<String>,
}

/// The faults that the server currently simulates.
#[derive(Default)]
struct Faults {
    /// True if the server is down: it closes every connection.
    is_away: bool,
    /// True if the server rejects streaming lists (`sendInitialEvents`), like Kubernetes before 1.32.
    rejects_streaming_lists: bool,
    /// True if streaming lists end with an error event, as they do with an old etcd.
    fails_streams: bool,
    /// An API path whose requests get status 503, as when an extension API server is down.
    unavailable: Option<String>,
    /// Errors for the next requests, in reverse order: the HTTP status and the `Retry-After` time in seconds.
    refusals: Vec<(u16, u64)>,
    /// If set, lists return this stale snapshot.
    old: Option<Objects>,
    /// True if lists are empty, although they carry the latest revision.
    lists_nothing: bool,
    /// If set, the connection of a streaming list is closed without an error after this many objects.
    cut_after: Option<usize>,
    /// Number of upcoming requests for a further page of a list that fail with 410 Expired.
    expired_pages: usize,
    /// If set, requests without this bearer token are rejected.
    token: Option<String>,
}

impl Server {
    /// Starts a server with the built-in resource kinds.
    pub fn start() -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let shared = Arc::new(Shared { state: Mutex::default(), changed: Condvar::new() });
        let served = Arc::clone(&shared);
        thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                let served = Arc::clone(&served);
                thread::spawn(move || http::serve(connection, &served));
            }
        });
        let server = Server { address, shared, folder: tempfile::tempdir().unwrap() };
        for (api, kinds) in [
            ("/api/v1", &["namespaces", "nodes", "pods", "serviceaccounts", "configmaps", "events"][..]),
            ("/apis/networking.k8s.io/v1", &["networkpolicies"][..]),
            ("/apis/coordination.k8s.io/v1", &["leases"][..]),
        ] {
            kinds.iter().for_each(|kind| server.define(api, kind));
        }
        server.put("/api/v1/namespaces/kube-system", json!({}));
        server
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock().unwrap()
    }

    /// Changes the state, and wakes all watches.
    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state());
        self.shared.changed.notify_all();
    }

    /// Writes a kubeconfig for this server, and returns its path.
    pub fn kubeconfig(&self) -> PathBuf {
        self.write_config(&json!({"token": "test"}))
    }

    /// Writes a kubeconfig that reads its token from a file, and returns its path. Call [`Server::renew_token`] first to create
    /// the token file.
    pub fn kubeconfig_with_file(&self) -> PathBuf {
        self.write_config(&json!({"tokenFile": self.token_file()}))
    }

    /// Writes a new token to the token file, and rejects all other tokens from now on.
    pub fn renew_token(&self, token: &str) {
        fs::write(self.token_file(), token).unwrap();
        self.change(|state| state.faults.token = Some(token.into()));
    }

    fn token_file(&self) -> PathBuf {
        self.folder.path().join("token")
    }

    fn write_config(&self, user: &Value) -> PathBuf {
        let path = self.folder.path().join("kubeconfig");
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [{"name": "test", "cluster": {"server": format!("http://{}", self.address)}}],
            "users": [{"name": "test", "user": user}],
        });
        fs::write(&path, config.to_string()).unwrap();
        path
    }

    /// Adds a resource kind to the server.
    pub fn define(&self, api: &str, plural: &str) {
        self.change(|state| state.objects.define(api, plural, true));
    }

    /// Deletes a resource kind: first its objects, and after a short delay the kind itself.
    pub fn undefine(&self, api: &str, plural: &str) {
        self.change(|state| {
            state.objects.define(api, plural, false);
            for key in state.objects.keys_of(api, plural) {
                state.delete(&key);
            }
        });
        thread::sleep(Duration::from_millis(300));
        self.change(|state| {
            state.objects.forget(api, plural);
            state.ended += 1;
        });
    }

    /// Creates or replaces the object at this path.
    pub fn put(&self, path: &str, object: Value) {
        let key = Key::parse(path).unwrap().0;
        self.change(|state| drop(state.put(key, object)));
    }

    /// Deletes the object at this path.
    pub fn delete(&self, path: &str) {
        let key = Key::parse(path).unwrap().0;
        self.change(|state| drop(state.delete(&key)));
    }

    /// Returns the method and path of each request since the last call.
    pub fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.state().requests)
    }

    /// Simulates an outage: closes all connections, including new ones, until `come_back` is called.
    pub fn go_away(&self) {
        self.change(|state| state.faults.is_away = true);
    }

    /// Ends the simulated outage.
    pub fn come_back(&self) {
        self.change(|state| state.faults.is_away = false);
    }

    /// Rejects streaming lists, so clients must list and watch separately, as with older servers.
    pub fn reject_streaming_lists(&self) {
        self.change(|state| state.faults.rejects_streaming_lists = true);
    }

    /// Makes every streaming list end with an error event.
    pub fn fail_streams(&self) {
        self.change(|state| state.faults.fails_streams = true);
    }

    /// Registers an extension API server for Calico's API, and marks that server as up or down.
    pub fn set_calico_server(&self, is_up: bool) {
        const SERVICES: &str = "/apis/apiregistration.k8s.io/v1";
        self.change(|state| {
            state.faults.unavailable = (!is_up).then(|| "/apis/projectcalico.org/v3".into());
            state.ended += 1;
        });
        self.define(SERVICES, "apiservices");
        let status =
            json!({"conditions": [{"type": "Available", "status": if is_up { "True" } else { "False" }}]});
        let service = json!({"spec": {"service": {"name": "calico-api"}}, "status": status});
        self.put(&format!("{SERVICES}/apiservices/v3.projectcalico.org"), service);
    }

    /// Answers the next requests with these errors. Each is an HTTP status and a `Retry-After` time in seconds.
    pub fn refuse(&self, refusals: &[(u16, u64)]) {
        self.change(|state| state.faults.refusals = refusals.iter().rev().copied().collect());
    }

    /// Ends all watches, as a server does every few minutes.
    pub fn end_watches(&self) {
        self.change(|state| state.ended += 1);
    }

    /// Discards the change history and ends all watches. A watch cannot resume from an earlier revision.
    pub fn compact(&self) {
        self.change(|state| {
            state.changes.clear();
            state.compacted = state.objects.revision();
            state.ended += 1;
        });
    }

    /// Makes lists return a snapshot of the current state, until `clear_list_faults` is called.
    pub fn keep_old_lists(&self) {
        self.change(|state| state.faults.old = Some(state.objects.clone()));
    }

    /// Makes lists empty, until `clear_list_faults` is called.
    pub fn list_nothing(&self) {
        self.change(|state| state.faults.lists_nothing = true);
    }

    /// Clears the faults that make lists stale, empty or truncated.
    pub fn clear_list_faults(&self) {
        self.change(|state| {
            state.faults.old = None;
            state.faults.lists_nothing = false;
            state.faults.cut_after = None;
        });
    }

    /// Truncates streaming lists after this many objects, until `clear_list_faults` is called.
    pub fn cut_lists_after(&self, objects: usize) {
        self.change(|state| state.faults.cut_after = Some(objects));
    }

    /// Makes the next `times` requests for a further page of a list fail with 410 Expired.
    pub fn expire_pages(&self, times: usize) {
        self.change(|state| state.faults.expired_pages = times);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // This also ends all open watches.
        self.change(|state| state.faults.is_away = true);
    }
}

impl State {
    fn put(&mut self, key: Key, object: Value) -> Value {
        let (kind, object) = self.objects.put(&key, object);
        self.changes.extend(kind.map(|kind| Change { kind, key, object: object.clone() }));
        object
    }

    fn delete(&mut self, key: &Key) -> Option<Value> {
        let object = self.objects.remove(key)?;
        self.changes.push(Change { kind: "DELETED", key: key.clone(), object: object.clone() });
        Some(object)
    }
}
