//! The cluster store: string keys and byte values, with listing, watches, compare-and-swap and leases.
//!
//! Every driver implements [`Store`]. [`Sqlite`] is the driver for agents on a single machine. The trait is synchronous and
//! independent of any database. A watch provides a file descriptor for `poll`, so one thread can wait for many stores and
//! sockets without an async runtime.

mod copy;
mod database;
mod error;
mod key;
mod lease;
mod limits;
mod open;
mod roster;
mod sqlite;
mod wake;
mod watch;

use std::fmt;
use std::os::fd::AsFd;
use std::time::Duration;

pub use copy::{CopyChanges, CopyFile};
pub use error::StoreError;
pub use key::{
    BLOCKS, BlockKey, DELETED, EGRESS_TO_NODE, ENDPOINTS, EntryKey, NETWORKS, NODES, NoBlock, Owner,
    TRANSPORTS,
};
pub use lease::{Clock, boot_clock};
pub use limits::{KEY_MAX, PRIVATE, VALUE_MAX, check_key, check_prefix, check_value};
pub use open::OpenError;
pub use roster::{
    DEGRADATIONS, blocks_of, cluster_id, degradations_key, forget_endpoints, machine_key, withdraw,
};
pub use sqlite::Sqlite;
pub use watch::LOG_KEEP;

/// Storage for the cluster's objects, shared by every agent that opens it.
///
/// Any method may return [`StoreError::Unavailable`], and methods that change a key may return [`StoreError::Refused`]. Invalid
/// keys and oversized values fail with [`StoreError::BadKey`] and [`StoreError::TooLarge`] before the store is accessed.
pub trait Store: Send + Sync {
    /// Returns the driver's name, as shown in `store.kind` of `tartan status`: `sqlite`, `etcd` or `kubernetes`.
    fn kind(&self) -> &'static str;

    /// Returns the entry with this key, if it exists.
    ///
    /// # Errors
    /// Returns [`StoreError::Unavailable`] if the store cannot be read.
    fn get(&self, key: &str) -> Result<Option<Entry>, StoreError>;

    /// Returns a consistent snapshot of all entries whose key starts with `prefix`, in key order. An empty prefix matches all
    /// keys except private ones, which start with [`PRIVATE`].
    ///
    /// # Errors
    /// Returns [`StoreError::Unavailable`] if the store cannot be read.
    fn list(&self, prefix: &str) -> Result<Listing, StoreError>;

    /// Watches the keys that start with `prefix` for changes after the revision `after`. An empty prefix matches all keys
    /// except private ones, and changes to private keys do not wake such a watch.
    ///
    /// If `after` is the revision of a [`Listing`], the listing and the watch together miss no change.
    ///
    /// # Errors
    /// Returns [`StoreError::Unavailable`] if the watch cannot be started.
    fn watch(&self, prefix: &str, after: Revision) -> Result<Box<dyn Watch>, StoreError>;

    /// Writes `value` under `key` if the key's current state matches `expect`. Returns the new revision.
    ///
    /// # Errors
    /// Returns [`StoreError::Conflict`], and writes nothing, if the key does not match `expect`.
    fn put(
        &self,
        key: &str,
        value: &[u8],
        expect: Expect,
        durability: Durability,
    ) -> Result<Revision, StoreError>;

    /// Like [`Store::put`], but writes nothing if `holder` has lost its lease to another holder. The lease and `expect` are
    /// checked atomically with the write.
    ///
    /// # Errors
    /// Returns [`StoreError::LeaseLost`] if another holder has the lease. If nobody has the lease, the write is allowed.
    fn put_as(
        &self,
        holder: Holder<'_>,
        key: &str,
        value: &[u8],
        expect: Expect,
        durability: Durability,
    ) -> Result<Revision, StoreError>;

    /// Like [`Store::delete`], but deletes nothing if `holder` has lost its lease to another holder.
    ///
    /// # Errors
    /// Returns [`StoreError::LeaseLost`] if another holder has the lease.
    fn delete_as(
        &self,
        holder: Holder<'_>,
        key: &str,
        expect: Expect,
    ) -> Result<Option<Revision>, StoreError>;

    /// Deletes `key` if its current state matches `expect`. Returns the revision of the deletion, or `None` if the key did not
    /// exist, in which case no watch is woken.
    ///
    /// # Errors
    /// Returns [`StoreError::Conflict`], and deletes nothing, if the key does not match `expect`.
    fn delete(&self, key: &str, expect: Expect) -> Result<Option<Revision>, StoreError>;

    /// Acquires or reacquires the lease `name` for `ttl`. With `force`, takes the lease even if another holder's lease has not
    /// expired.
    ///
    /// # Errors
    /// Returns [`StoreError::Held`] if another holder's lease has not expired and `force` is false.
    fn take_lease(&self, name: &str, holder: &str, ttl: Duration, force: bool) -> Result<(), StoreError>;

    /// Extends the lease to `ttl` from now. This creates no revision and wakes no watch.
    ///
    /// An expired lease can still be renewed if no other holder has taken it.
    ///
    /// # Errors
    /// Returns [`StoreError::LeaseLost`] if another holder has the lease, or if it was released.
    fn renew_lease(&self, name: &str, holder: &str, ttl: Duration) -> Result<(), StoreError>;

    /// Releases the lease. Does nothing if `holder` no longer has it.
    ///
    /// # Errors
    /// Returns [`StoreError::Unavailable`] if the store cannot be written.
    fn release_lease(&self, name: &str, holder: &str) -> Result<(), StoreError>;

    /// Returns all leases that have not been released, including expired ones, sorted by name.
    ///
    /// # Errors
    /// Returns [`StoreError::Unavailable`] if the store cannot be read.
    fn leases(&self) -> Result<Vec<Lease>, StoreError>;
}

/// A running watch. Dropping it stops the watch.
///
/// The watch's file descriptor becomes readable when there may be changes, and is readable immediately for a new watch. A
/// wake-up is only a hint: it is lost if the writer is killed just after its commit or runs out of file descriptors. So also
/// call [`Watch::changes`] periodically. A lost wake-up delays a change but never loses it.
pub trait Watch: Send + AsFd {
    /// Returns the changes since the last call, in revision order. Never waits for changes: the result is empty if there are
    /// none.
    ///
    /// Several changes to one key are collapsed into the last one, so the caller may see a deletion of a key that it never saw
    /// created.
    ///
    /// # Errors
    /// Returns [`StoreError::Compacted`] if the store no longer has all changes since the last call. The caller must then list
    /// again. After [`StoreError::Unavailable`] no change is lost, and the caller can retry.
    fn changes(&mut self) -> Result<Vec<Change>, StoreError>;
}

/// The sequence number of a change. Revisions increase within a store, and an empty store has revision 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Revision(pub u64);

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One key with its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key: 1 to [`KEY_MAX`] bytes of printable ASCII.
    pub key: String,
    /// The value: at most [`VALUE_MAX`] bytes.
    pub value: Vec<u8>,
    /// The revision of the entry's last change.
    pub revision: Revision,
}

/// A consistent snapshot of the entries under a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// The entries in key order.
    pub entries: Vec<Entry>,
    /// The revision of the whole store at the time of the snapshot. A watch can continue from it.
    pub revision: Revision,
    /// Shows whether this listing continues the earlier listings of the same store instance.
    pub history: History,
}

/// Identifies the sequence of changes that a listing belongs to. If two listings of one instance have the same history, the
/// later one reflects all changes since the earlier one. If the histories differ, the store was wiped, replaced or restored to
/// an earlier state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct History {
    /// The identity of the store. It changes when the store is wiped, but not when it is restored to an earlier state.
    pub store: String,
    /// Number of times that this instance has seen the store change its identity or go back to an earlier state.
    pub epoch: u64,
}

/// The precondition of a write: the state that the key must be in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expect {
    /// No precondition: the key may exist or not.
    Any,
    /// The key must not exist.
    Absent,
    /// The key must exist, and its last change must have this revision.
    Revision(Revision),
}

impl Expect {
    /// Returns true if the precondition holds. `found` is the key's current revision, or `None` if the key does not exist.
    #[must_use]
    pub fn holds(self, found: Option<Revision>) -> bool {
        match self {
            Expect::Any => true,
            Expect::Absent => found.is_none(),
            Expect::Revision(expected) => found == Some(expected),
        }
    }
}

/// The kind of failure that an acknowledged write survives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The write survives a crash of any process, including `kill -9`.
    Crash,
    /// The write is synced to disk, so it also survives a power loss.
    Power,
}

/// One change reported by a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The entry was written.
    Put(Entry),
    /// The entry was deleted.
    Delete {
        key: String,
        /// The revision of the deletion.
        revision: Revision,
    },
}

impl Change {
    /// Returns the key that changed.
    #[must_use]
    pub fn key(&self) -> &str {
        match self {
            Change::Put(entry) => &entry.key,
            Change::Delete { key, .. } => key,
        }
    }

    /// Returns the revision of the change.
    #[must_use]
    pub fn revision(&self) -> Revision {
        match self {
            Change::Put(entry) => entry.revision,
            Change::Delete { revision, .. } => *revision,
        }
    }
}

/// Identifies a writer that claims to hold a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holder<'a> {
    /// The name of the lease.
    pub lease: &'a str,
    /// The expected holder of the lease.
    pub holder: &'a str,
}

/// A time-limited claim on a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// The claimed name, for example a node's name.
    pub name: String,
    /// The holder that last acquired the lease, for example a node's ID.
    pub holder: String,
    /// Time until the lease expires unless it is renewed, or `None` if it has expired.
    pub expires_in: Option<Duration>,
}
