//! The key-value backend: keeps the cluster's state in SQLite (for agents on one machine) or in etcd.
//!
//! One thread watches the store and reports changes. Another executes the agent's commands in order and renews the
//! lease on the node's name. The threads that serve the agent's socket read and write objects directly.

mod barrier;
mod change;
mod change_gate;
mod counted;
mod mirror;
mod objects;
mod recovery;
mod refill;
mod refused;
mod registration;
mod removal;
mod tombstones;
mod watcher;
mod writer;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::{Action, LeaveResult};
use tartan_model::NodeId;
use tartan_objects::object::{Object, ObjectKind};
use tartan_store::{DEGRADATIONS, Entry, EntryKey, Lease, Sqlite, Store, StoreError, degradations_key};
use tartan_store_etcd::{Etcd, EtcdUrl};
use tracing::{error, warn};

use crate::cluster::{
    ClusterBackend, ClusterCommand, Degradations, Edit, EventSink, IsRemembered, KnownNodes, Members,
    RemoveNodeError, SavedCopy, Unconfirmed,
};
use crate::config::EtcdKeys;
use crate::metrics::Metrics;
use crate::node::Identity;
use crate::reply::{error_chain, failure};
use change::ChangeWriter;
use counted::Counted;
pub(super) use mirror::PREFIX as COPY_PREFIX;
use registration::NameHeld;
use watcher::Watcher;
use writer::{Write, Writer};

/// Duration of the lease on the node's name. A node counts as alive for this long after its last renewal.
const LEASE: Duration = Duration::from_secs(15);
/// Delay before a failed store operation is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Two handles to the same store, so that a write that waits for another agent does not delay the watch.
pub struct Stores {
    /// The handle for writes and direct reads.
    pub store: Arc<dyn Store>,
    /// The handle for the watcher thread.
    pub watched: Arc<dyn Store>,
    /// The etcd servers, each as `HOST:PORT`. Empty for SQLite.
    pub servers: Vec<String>,
}

impl Stores {
    /// Opens a local SQLite database.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub fn sqlite(path: &Path, metrics: &Arc<Metrics>) -> anyhow::Result<Stores> {
        Ok(Stores::counted(Sqlite::open(path)?, Sqlite::open(path)?, metrics))
    }

    /// Creates an etcd client, which has its own thread and async runtime.
    ///
    /// # Errors
    /// Fails if the URL or the credentials are invalid.
    pub fn etcd(url: &EtcdUrl, keys: &EtcdKeys, metrics: &Arc<Metrics>) -> anyhow::Result<Stores> {
        // Both handles can share one client, because its connection multiplexes requests.
        let etcd = Etcd::open(url.clone(), &keys.files())?;
        Ok(Stores { servers: url.endpoints().to_vec(), ..Stores::counted(etcd.clone(), etcd, metrics) })
    }

    fn counted<S: Store + 'static>(store: S, watched: S, metrics: &Arc<Metrics>) -> Stores {
        let counted = |store| Arc::new(Counted::new(store, Arc::clone(metrics)));
        Stores { store: counted(store), watched: counted(watched), servers: Vec::new() }
    }
}

pub struct KvCluster {
    id: NodeId,
    name: String,
    store: Arc<dyn Store>,
    changes: ChangeWriter,
    /// The sequence number of this agent's next `apply --wait` request.
    barriers: AtomicU64,
    writes: Sender<Write>,
    writer: Mutex<Option<JoinHandle<()>>>,
    is_registered: bool,
    servers: Vec<String>,
}

impl KvCluster {
    /// Registers the node's name and starts the writer and watcher threads. With `take_over`, takes the name even if a
    /// live node holds it. If registration fails and `waits` returns true for the error, the writer retries in the
    /// background.
    ///
    /// # Errors
    /// Fails if another live node holds the name, or if the store is unusable.
    pub fn start(
        identity: &Identity,
        stores: Stores,
        take_over: bool,
        waits: impl FnOnce(&anyhow::Error) -> bool,
        copy: SavedCopy,
        events: EventSink,
    ) -> anyhow::Result<Arc<KvCluster>> {
        let Stores { store, watched, servers } = stores;
        let is_registered = match registration::register(identity, store.as_ref(), take_over) {
            Ok(()) => true,
            Err(error) if waits(&error) => {
                warn!("waiting for the store: {error:#}");
                events.put(crate::cluster::ClusterEvent::Unavailable(format!("{error:#}")));
                false
            }
            Err(error) => return Err(error),
        };
        let (writes, commands) = channel();
        let (tell_registered, registered) = channel();
        let mut writer = Writer::new(identity.clone(), store.clone(), events.clone(), tell_registered);
        if is_registered {
            writer.registered();
        } else {
            writer.register_later(take_over);
        }
        let named = |name: &str| thread::Builder::new().name(name.into());
        let writer =
            named("store-write").spawn(move || writer.run(&commands)).context("cannot start a thread")?;
        let watcher = Watcher::new(identity.id, watched, events, registered, writes.clone(), copy);
        named("store-watch").spawn(move || watcher.run()).context("cannot start a thread")?;
        Ok(Arc::new(KvCluster {
            id: identity.id,
            name: identity.name.to_string(),
            store,
            changes: ChangeWriter::new(identity.name.to_string()),
            barriers: AtomicU64::new(0),
            writes,
            writer: Mutex::new(Some(writer)),
            is_registered,
            servers,
        }))
    }
}

impl ClusterBackend for KvCluster {
    fn kind(&self) -> &'static str {
        self.store.kind()
    }

    fn send(&self, command: ClusterCommand) {
        if self.writes.send(Write::Command(command)).is_err() {
            error!("the thread that writes to the store has ended");
        }
    }

    fn members(&self) -> Option<Members> {
        self.store.leases().ok().map(|leases| live_members(&leases))
    }

    fn degradations(&self, nodes: Option<&[NodeId]>) -> Option<Degradations> {
        let get = |node: &NodeId| self.store.get(&degradations_key(*node)).transpose();
        let entries = match nodes {
            Some(nodes) => nodes.iter().filter_map(get).collect(),
            None => self.store.list(DEGRADATIONS).map(|listing| listing.entries),
        };
        let parse = |entry: Entry| {
            Some((
                entry.key.strip_prefix(DEGRADATIONS)?.parse().ok()?,
                serde_json::from_slice(&entry.value).ok(),
            ))
        };
        Some(entries.ok()?.into_iter().filter_map(parse).collect())
    }

    fn is_reachable(&self) -> bool {
        self.store.get(&EntryKey::Node(self.id).to_string()).is_ok()
    }

    fn cluster_id(&self, known: &str) -> Result<String, Failure> {
        tartan_store::cluster_id(self.store.as_ref(), known).map_err(store_failure)
    }

    fn get(&self, kind: ObjectKind, name: Option<&str>) -> Result<Vec<Object>, Failure> {
        objects::get(self.store.as_ref(), kind, name)
    }

    fn write(
        &self,
        edits: Vec<Edit>,
        is_remembered: IsRemembered<'_>,
    ) -> Result<Vec<Option<Action>>, Failure> {
        refill::check_none_runs(self.store.as_ref()).map_err(store_failure)?;
        self.changes.write(self.store.as_ref(), &edits, is_remembered)
    }

    fn wait_for_all(&self) -> Result<Unconfirmed, Failure> {
        self.run_barrier()
    }

    fn remove_node(&self, node: &str, known: KnownNodes) -> Result<LeaveResult, RemoveNodeError> {
        self.remove(node, known)
    }

    fn servers(&self) -> Vec<String> {
        self.servers.clone()
    }

    fn is_registered(&self) -> bool {
        self.is_registered
    }

    /// Stops the writer thread, and releases the lease on the node's name.
    fn stop(&self) {
        // Sending fails only if the thread has already exited.
        let _ = self.writes.send(Write::Stop);
        let writer = self.writer.lock().take();
        if writer.is_some_and(|writer| writer.join().is_err()) {
            error!("the thread that writes to the store has panicked");
        }
        if let Err(error) = self.store.release_lease(&self.name, &self.id.to_string()) {
            error!("cannot release the node's name: {error}");
        }
    }
}

/// Returns the nodes that hold an unexpired lease.
fn live_members(leases: &[Lease]) -> Members {
    let alive = leases.iter().filter(|lease| lease.expires_in.is_some());
    alive.filter_map(|lease| lease.holder.parse().ok()).collect()
}

/// Formats an error with its causes. The store's URL is omitted for etcd, whose errors already name the server.
fn describe(error: &StoreError) -> String {
    match error {
        StoreError::Unavailable { store, source } if store.starts_with("etcd") => {
            error_chain(source.as_ref())
        }
        _ => error_chain(error),
    }
}

fn store_failure(error: StoreError) -> Failure {
    failure(FailureCode::Store, format!("the store: {}", describe(&error)))
}
