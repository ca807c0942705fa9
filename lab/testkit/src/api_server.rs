//! An API server made of data, on loopback. It answers as Kubernetes 1.36 does, or as 1.20 where that differs, and fails on
//! request.
//!
//! Left out: schemas, defaults and rights. An apply takes the place of all that it names at the top of an object.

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

/// The server; it ends with this.
pub struct Server {
    address: SocketAddr,
    shared: Arc<Shared>,
    folder: TempDir,
}

/// What its connections share.
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    objects: Objects,
    /// Every change since the last compaction.
    changes: Vec<Change>,
    /// Changes up to this revision are forgotten.
    compacted: u64,
    /// Counts how often all watches were ended.
    ended: u64,
    faults: Faults,
    /// Method and path of each request. The method of watches is `WATCH` here.
    requests: Vec<String>,
}

/// What is wrong with the server.
#[derive(Default)]
struct Faults {
    /// It closes every connection.
    is_away: bool,
    /// It does not list within watches, as before 1.32.
    lists_apart: bool,
    /// It ends lists within watches with an error event, as with an old etcd.
    fails_streams: bool,
    /// It answers requests for this API with 503, as when an extension API server is down.
    unavailable: Option<String>,
    /// It answers so many requests with an error: the code, and for how many seconds it wants to be left alone.
    refusals: Vec<(u16, u64)>,
    /// Lists are of this state.
    old: Option<Objects>,
    /// Lists are empty, and as new as can be.
    lists_nothing: bool,
    /// Lists within a watch end after so many objects, without a word.
    cut_after: Option<usize>,
    /// The second page of a list cannot be had, so many times.
    expired_pages: usize,
    /// It refuses requests without this token.
    token: Option<String>,
}

impl Server {
    /// Starts a server with the kinds that every cluster has.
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

    /// A kubeconfig for it.
    pub fn kubeconfig(&self) -> PathBuf {
        self.write_config(&json!({"token": "test"}))
    }

    /// A kubeconfig for it with the token in a file, which has to be [renewed](Server::renew_token) first.
    pub fn kubeconfig_with_file(&self) -> PathBuf {
        self.write_config(&json!({"tokenFile": self.token_file()}))
    }

    /// Writes another token into the file, and refuses all others from now on.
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

    /// Has it serve another kind.
    pub fn define(&self, api: &str, plural: &str) {
        self.change(|state| state.objects.define(api, plural, true));
    }

    /// Begins to delete a kind: its objects go first, then the kind itself does.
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

    /// The requests since this was last asked, as method and path.
    pub fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.state().requests)
    }

    /// Closes all connections, and every new one, until it is back.
    pub fn go_away(&self) {
        self.change(|state| state.faults.is_away = true);
    }

    /// Is back.
    pub fn come_back(&self) {
        self.change(|state| state.faults.is_away = false);
    }

    /// Lists apart from watches, as older servers do.
    pub fn list_apart(&self) {
        self.change(|state| state.faults.lists_apart = true);
    }

    /// Ends every list within a watch with an error event.
    pub fn fail_streams(&self) {
        self.change(|state| state.faults.fails_streams = true);
    }

    /// Lets an extension API server serve Calico's API, and has that server be down or up.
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

    /// Answers the next requests with these errors: each a code, and for how many seconds the server wants to be left alone.
    pub fn refuse(&self, refusals: &[(u16, u64)]) {
        self.change(|state| state.faults.refusals = refusals.iter().rev().copied().collect());
    }

    /// Ends all watches, as a server does every few minutes.
    pub fn end_watches(&self) {
        self.change(|state| state.ended += 1);
    }

    /// Forgets all states but the last, and ends all watches: none can go on from where it was.
    pub fn compact(&self) {
        self.change(|state| {
            state.changes.clear();
            state.compacted = state.objects.revision();
            state.ended += 1;
        });
    }

    /// From now on lists are of the state that there is now, until they are right again.
    pub fn keep_old_lists(&self) {
        self.change(|state| state.faults.old = Some(state.objects.clone()));
    }

    /// From now on lists are empty, until they are right again.
    pub fn list_nothing(&self) {
        self.change(|state| state.faults.lists_nothing = true);
    }

    /// Lists are right again.
    pub fn mend_lists(&self) {
        self.change(|state| {
            state.faults.old = None;
            state.faults.lists_nothing = false;
            state.faults.cut_after = None;
        });
    }

    /// Lists within watches end after so many objects, until they are right again.
    pub fn cut_lists_after(&self, objects: usize) {
        self.change(|state| state.faults.cut_after = Some(objects));
    }

    /// The second page of a list cannot be had, so many times.
    pub fn expire_pages(&self, times: usize) {
        self.change(|state| state.faults.expired_pages = times);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Whoever still watches ends, too.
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
