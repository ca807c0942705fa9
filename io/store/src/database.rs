//! The open SQLite database: its single connection, transactions and error conversion.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use parking_lot::{Mutex, MutexGuard};
use rusqlite::{Connection, Transaction, TransactionBehavior};

use crate::{Clock, Durability, Revision, StoreError};

/// One open database file, shared by the store and its watches.
#[derive(Debug)]
pub(crate) struct Database {
    /// Path of the database file. It is absolute and free of symbolic links, so that all processes derive the same `watchers`
    /// directory.
    pub(crate) path: PathBuf,
    /// Identity of the file that was opened, used to detect that it was removed or replaced.
    pub(crate) file: FileId,
    /// The directory in which watchers bind their notification sockets.
    pub(crate) watchers: PathBuf,
    /// The kernel's ID of the current boot.
    pub(crate) boot: String,
    /// The clock that leases are timed with.
    pub(crate) clock: Clock,
    /// The single connection to the database.
    pub(crate) session: Mutex<Session>,
}

/// A SQLite connection and its current durability setting.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) connection: Connection,
    pub(crate) durability: Durability,
}

/// Identifies a file by device and inode, independent of its path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FileId {
    device: u64,
    inode: u64,
}

impl From<&Metadata> for FileId {
    fn from(metadata: &Metadata) -> Self {
        FileId { device: metadata.dev(), inode: metadata.ino() }
    }
}

/// Internal error of an operation: either a [`StoreError`] for the caller, or a failure of SQLite or the operating system.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Fault {
    #[error(transparent)]
    Answer(#[from] StoreError),
    #[error(transparent)]
    Sql(#[from] rusqlite::Error),
    #[error(transparent)]
    System(#[from] io::Error),
    #[error("the file was removed or replaced while it was open; restart the agent to use the current file")]
    Replaced,
}

impl Database {
    /// Runs `work` on one consistent snapshot.
    pub(crate) fn read<T>(
        &self,
        work: impl FnOnce(&Transaction<'_>) -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        self.tell(self.session().and_then(|mut session| {
            work(&session.connection.transaction_with_behavior(TransactionBehavior::Deferred)?)
        }))
    }

    /// Runs `work` as the only writer, and commits if it succeeds.
    pub(crate) fn write<T>(
        &self,
        durability: Durability,
        work: impl FnOnce(&Transaction<'_>) -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        self.tell(self.session().and_then(|mut session| {
            session.make(durability)?;
            let transaction = session.connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let done = work(&transaction)?;
            transaction.commit()?;
            Ok(done)
        }))
    }

    /// Runs `work`, a single writing statement that commits automatically, with [`Durability::Crash`].
    pub(crate) fn statement<T>(
        &self,
        work: impl FnOnce(&Connection) -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        self.tell(self.session().and_then(|mut session| {
            session.make(Durability::Crash)?;
            work(&session.connection)
        }))
    }

    /// Converts an internal [`Fault`] into the [`StoreError`] that the caller sees.
    pub(crate) fn tell<T>(&self, outcome: Result<T, Fault>) -> Result<T, StoreError> {
        outcome.map_err(|fault| match fault {
            Fault::Answer(answer) => answer,
            fault => StoreError::Unavailable {
                store: format!("sqlite://{}", self.path.display()),
                source: Box::new(fault),
            },
        })
    }

    /// Locks the connection, and checks that the file was not removed or replaced. SQLite would keep writing to an unlinked
    /// file, which no other agent can see.
    fn session(&self) -> Result<MutexGuard<'_, Session>, Fault> {
        // A poisoned lock is safe to use, because the panic rolled back the open transaction.
        let session = self.session.lock();
        match std::fs::metadata(&self.path) {
            Ok(metadata) if FileId::from(&metadata) == self.file => Ok(session),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
            _ => Err(Fault::Replaced),
        }
    }
}

impl Session {
    /// Sets the durability of the following commits.
    fn make(&mut self, durability: Durability) -> rusqlite::Result<()> {
        if self.durability != durability {
            self.connection.pragma_update(None, "synchronous", level(durability))?;
            self.durability = durability;
        }
        Ok(())
    }
}

/// Returns the value for `PRAGMA synchronous`. With a write-ahead log, NORMAL syncs only at checkpoints and FULL syncs at each
/// commit (sqlite.org/pragma.html#pragma_synchronous).
pub(crate) fn level(durability: Durability) -> &'static str {
    match durability {
        Durability::Crash => "NORMAL",
        Durability::Power => "FULL",
    }
}

/// Converts a revision to SQLite's signed integer.
pub(crate) fn to_column(revision: Revision) -> i64 {
    i64::try_from(revision.0).unwrap_or(i64::MAX)
}

/// Converts SQLite's signed integer to a revision.
pub(crate) fn from_column(column: i64) -> Revision {
    Revision(u64::try_from(column).unwrap_or(0))
}
