//! The node's identity (a name, and an ID stored on disk), and the lock that prevents a second agent from running.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::socket::sockopt::PeerCredentials;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, UnixAddr, UnixCredentials, bind, connect, getsockopt, listen,
    socket,
};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};
use tartan_model::{NodeId, NodeName};
use tracing::{info, warn};

use crate::machine::{Fingerprint, FingerprintMatch, Machine};

/// Maximum time to wait for the locks. A killed agent holds them until its last thread has exited.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The file in the state directory that stores the node's ID.
pub(crate) const ID: &str = "node.json";
/// The file in the state directory that identifies the machine on which the ID is used.
const MACHINE: &str = "machine.json";
/// The other files that belong to one node only: its pod records, its keys, and its share of the mesh's state.
const RECORDS: [&str; 11] = [
    crate::node_name::FILE,
    "records.db",
    "records.db-wal",
    "records.db-shm",
    "sleeve.key",
    "sleeve.json",
    "wireguard.key",
    "mesh.db",
    "mesh.db-wal",
    "mesh.db-shm",
    "mesh.key",
];
/// The SQLite file with the node's copy of the store.
pub(crate) const STORE_COPY: &str = "store.db";
/// The contents of the lock file. The previous release empties the file, and does not update the node's copy of the store.
const KEEPS_COPY: &[u8] = b"store.db is up to date\n";
/// The name of the abstract socket that locks the network namespace. Such names are per namespace (unix(7)).
const NAMESPACE: &[u8] = b"tartand";

/// This node's id and name.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The ID, which stays the same across restarts and reboots.
    pub id: NodeId,
    /// The name, which is unique among the live nodes.
    pub name: NodeName,
    /// The fingerprint of the machine that the node runs on.
    pub machine: Fingerprint,
    /// True if the ID was already used on this machine since it booted. Any other agent with this ID is a clone.
    pub is_original: bool,
    /// True if the host had `name` when it joined, and has another one now. It may be a clone.
    pub is_renamed: bool,
}

/// Another agent holds the lock that the text names.
#[derive(Debug, thiserror::Error)]
#[error("another tartand runs on this node: it holds {0}; stop it first, or check it: tartan status")]
pub(crate) struct AgentRuns(String);

/// A lock that prevents a second agent from running on this node. Dropping it releases the lock.
pub struct Lock {
    _state: Flock<File>,
    _namespace: Option<OwnedFd>,
}

impl Lock {
    /// Locks the state directory with a lock file, and the network namespace with an abstract socket. Fails if another
    /// agent holds one of the locks.
    pub fn take(state_dir: &Path) -> anyhow::Result<Lock> {
        let taken = |what: String| anyhow!(AgentRuns(what));
        fs::create_dir_all(state_dir)
            .with_context(|| format!("cannot create the state directory {}", state_dir.display()))?;
        let path = state_dir.join("tartand.lock");
        let file = File::options().append(true).create(true).open(&path);
        let file = file.with_context(|| format!("cannot write {}", path.display()))?;
        let until = Instant::now() + LOCK_TIMEOUT;
        let state = lock_file(file, until).map_err(|_| taken(path.display().to_string()))?;
        if fs::read(&path).ok().as_deref() != Some(KEEPS_COPY) {
            remove_store_copy(state_dir);
            // After a failure, the next agent ignores the copy too.
            let _ = state
                .set_len(0)
                .and_then(|()| (&*state).write_all(KEEPS_COPY))
                .and_then(|()| state.sync_all());
        }
        loop {
            if let Some(namespace) = claim_namespace()? {
                return Ok(Lock { _state: state, _namespace: Some(namespace) });
            }
            if Instant::now() >= until {
                break;
            }
            sleep(LOCK_RETRY_INTERVAL);
        }
        match holder_of_namespace()? {
            Some(holder) if holder.uid() != geteuid().as_raw() => {
                warn!(
                    "process {} of another user holds the lock that prevents two agents in one network namespace; continuing without the lock, so make sure that no second agent runs",
                    holder.pid()
                );
                Ok(Lock { _state: state, _namespace: None })
            }
            _ => Err(taken("this network namespace".into())),
        }
    }
}

pub(crate) fn remove_store_copy(state_dir: &Path) {
    for suffix in ["", "-wal", "-shm"] {
        // A file that cannot be removed cannot be opened either.
        let _ = fs::remove_file(state_dir.join(format!("{STORE_COPY}{suffix}")));
    }
}

fn lock_file(mut file: File, until: Instant) -> nix::Result<Flock<File>> {
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((_, error)) if Instant::now() >= until => return Err(error),
            Err((back, _)) => file = back,
        }
        sleep(LOCK_RETRY_INTERVAL);
    }
}

/// Listens on the abstract socket that locks the namespace. Returns `None` if another process has bound it.
fn claim_namespace() -> anyhow::Result<Option<OwnedFd>> {
    let own = open_namespace()?;
    if bind(own.as_raw_fd(), &UnixAddr::new_abstract(NAMESPACE)?).is_err() {
        return Ok(None);
    }
    listen(&own, Backlog::MAXCONN)?;
    Ok(Some(own))
}

/// Returns the credentials of the process that listens on the namespace's lock socket, or `None` if they are unknown.
/// Any user can bind an abstract name, so the caller must not mistake another user's process for an agent.
///
/// The holder never accepts connections, so each one stays in its backlog. This function therefore does not block, and
/// is called only once per start.
fn holder_of_namespace() -> anyhow::Result<Option<UnixCredentials>> {
    let other = open_namespace()?;
    let name = UnixAddr::new_abstract(NAMESPACE)?;
    let holder = connect(other.as_raw_fd(), &name).and_then(|()| getsockopt(&other, PeerCredentials));
    Ok(holder.ok())
}

fn open_namespace() -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    socket(AddressFamily::Unix, SockType::Stream, flags, None)
}

/// The contents of `node.json`. Fields that later releases add are ignored, and remain in the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoredNode {
    id: NodeId,
}

/// The contents of `machine.json`: the machine and boot in which the ID was last confirmed to be unique.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoredMachine {
    id: NodeId,
    #[serde(default)]
    machine: Fingerprint,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    boot: Option<String>,
}

impl Identity {
    /// Loads the node's ID from disk, or creates and saves a new one. If the state directory was copied from another
    /// machine, this node gets a new ID, and the copied pod records are deleted.
    pub fn load_or_make(state_dir: &Path, name: NodeName, machine: &Machine) -> anyhow::Result<Identity> {
        let Some(StoredNode { id }) = stored_id(state_dir)? else {
            return Identity::make(state_dir, name, machine);
        };
        // Release 0.1.0 does not write `machine.json`.
        let unknown = StoredMachine { id, machine: Fingerprint::default(), boot: None };
        let stored = stored_machine(state_dir).filter(|stored| stored.id == id).unwrap_or(unknown);
        let Machine { fingerprint, boot } = machine;
        // A machine's IDs can change while it runs, so the same boot ID rules out a clone. If only one of the IDs
        // differs, the check is left to the registration in the cluster.
        let is_same_boot = boot.is_some() && stored.boot == *boot;
        if stored.machine.compare(fingerprint) == FingerprintMatch::Different && !is_same_boot {
            warn!("the state directory was copied from node {}, which runs on another machine", stored.id);
            return Identity::replace(state_dir, name, machine);
        }
        let is_original = is_same_boot && stored.machine.compare(fingerprint) == FingerprintMatch::Same;
        Ok(Identity { id: stored.id, name, machine: fingerprint.clone(), is_original, is_renamed: false })
    }

    /// Returns true if one of the machine's IDs has changed since this node's ID was last used.
    pub(crate) fn has_changed_machine(&self, state_dir: &Path, machine: &Machine) -> bool {
        let stored = stored_machine(state_dir).filter(|stored| stored.id == self.id);
        stored.is_some_and(|stored| stored.machine.compare(&machine.fingerprint) != FingerprintMatch::Same)
    }

    /// Records on disk that the ID belongs to this machine. Call this once no other live node is known to use it.
    pub fn confirm(&self, state_dir: &Path, machine: &Machine) -> anyhow::Result<()> {
        let Machine { fingerprint, boot } = machine.clone();
        let now = StoredMachine { id: self.id, machine: fingerprint, boot };
        if stored_machine(state_dir).as_ref() == Some(&now) {
            return Ok(());
        }
        save(&state_dir.join(MACHINE), &now)
    }

    /// Gives a cloned node a new ID, and deletes the records and keys that were copied from the original.
    pub fn replace(state_dir: &Path, name: NodeName, machine: &Machine) -> anyhow::Result<Identity> {
        for file in RECORDS {
            match fs::remove_file(state_dir.join(file)) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(error)
                        .with_context(|| format!("cannot remove {file}, which belongs to another node"));
                }
                _ => {}
            }
        }
        Identity::make(state_dir, name, machine)
    }

    fn make(state_dir: &Path, name: NodeName, machine: &Machine) -> anyhow::Result<Identity> {
        let mut bytes = [0; 16];
        random(&mut bytes)?;
        let id = NodeId::from_bytes(bytes);
        let Machine { fingerprint, boot } = machine.clone();
        save(&state_dir.join(ID), &StoredNode { id })?;
        save(&state_dir.join(MACHINE), &StoredMachine { id, machine: fingerprint.clone(), boot })?;
        info!("this machine is node {id} from now on");
        Ok(Identity { id, name, machine: fingerprint, is_original: true, is_renamed: false })
    }
}

fn stored_id(state_dir: &Path) -> anyhow::Result<Option<StoredNode>> {
    let path = state_dir.join(ID);
    match fs::read(&path) {
        Ok(text) => Ok(Some(serde_json::from_slice(&text).with_context(|| {
            format!("{}: not a node id; move the file away to start as a new node", path.display())
        })?)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Reads `machine.json`. Errors are ignored, because the cluster can also detect that another machine uses the ID.
fn stored_machine(state_dir: &Path) -> Option<StoredMachine> {
    serde_json::from_slice(&fs::read(state_dir.join(MACHINE)).ok()?).ok()
}

fn save(path: &Path, stored: &impl Serialize) -> anyhow::Result<()> {
    tartan_files::replace(path, &serde_json::to_vec(stored)?, 0o644)
        .with_context(|| format!("cannot save the node's id in {}", path.display()))
}

/// Fills the bytes from the kernel's random source.
pub(crate) fn random(bytes: &mut [u8]) -> anyhow::Result<()> {
    getrandom::fill(bytes).context("cannot get random bytes from the kernel")
}

/// Returns a random number, or 0 if the kernel's random source fails.
pub(crate) fn random_u64() -> u64 {
    let mut bytes = [0; 8];
    if let Err(error) = random(&mut bytes) {
        tracing::debug!("{error:#}");
    }
    u64::from_ne_bytes(bytes)
}
