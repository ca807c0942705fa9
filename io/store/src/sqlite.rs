//! The SQLite driver: one file that the agents of one machine share.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rusqlite::{OptionalExtension, Row, Transaction, params};

use crate::database::{Database, Fault, from_column, to_column};
use crate::wake::Audience;
use crate::watch::{Range, SqliteWatch, append, store_revision};
use crate::{
    Clock, Durability, Entry, Expect, History, Holder, Lease, Listing, OpenError, Revision, Store,
    StoreError, Watch, boot_clock, check_key, check_prefix, check_value, lease, open, wake,
};

/// A store in one file on a local disk, for the agents of one machine.
#[derive(Debug, Clone)]
pub struct Sqlite {
    database: Arc<Database>,
}

impl Sqlite {
    /// Opens the database file. If necessary, creates the file (mode 0600) and its directory (mode 0700).
    ///
    /// # Errors
    /// Returns an [`OpenError`] that explains what is wrong with the file and how to fix it.
    pub fn open(path: &Path) -> Result<Sqlite, OpenError> {
        Sqlite::open_with_clock(path, boot_clock)
    }

    /// Like [`Sqlite::open`], but times leases with `clock`.
    ///
    /// # Errors
    /// Fails in the same cases as [`Sqlite::open`].
    pub fn open_with_clock(path: &Path, clock: Clock) -> Result<Sqlite, OpenError> {
        Ok(Sqlite { database: Arc::new(open::open(path, clock)?) })
    }

    /// Disables automatic checkpoints and syncing on this connection, so that its commits never wait for the disk. Another
    /// connection must call [`Sqlite::checkpoint`], and that connection must be closed last.
    ///
    /// # Errors
    /// Fails if SQLite rejects the settings.
    pub fn disable_auto_checkpoint(&self) -> Result<(), StoreError> {
        self.database.statement(|connection| {
            connection.pragma_update_and_check(None, "wal_autocheckpoint", 0, |_| Ok(()))?;
            connection.pragma_update(None, "synchronous", "OFF")?;
            Ok(())
        })
    }

    /// Copies the write-ahead log into the database file and truncates the log, as far as other connections allow.
    ///
    /// Writers can continue during the first, passive step. They are blocked only during the second step, which has almost
    /// nothing left to copy (sqlite.org/pragma.html#pragma_wal_checkpoint). The log is truncated instead of overwritten,
    /// because after a power loss old pages between new ones could be mistaken for new pages.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn checkpoint(&self) -> Result<(), StoreError> {
        self.database.statement(|connection| {
            for step in ["PRAGMA wal_checkpoint(PASSIVE)", "PRAGMA wal_checkpoint(TRUNCATE)"] {
                connection.query_row(step, [], |_| Ok(()))?;
            }
            let mut log = self.database.path.clone().into_os_string();
            log.push("-wal");
            Ok(std::fs::File::open(log)?.sync_all()?)
        })
    }

    /// Atomically writes (`Some`) and deletes (`None`) all of these keys. The result survives `kill -9`.
    ///
    /// # Errors
    /// Fails like [`Store::put`] with [`Expect::Any`].
    pub fn write_all(&self, writes: &[(String, Option<Vec<u8>>)]) -> Result<(), StoreError> {
        self.write_all_as(writes, Durability::Crash)
    }

    /// Like [`Sqlite::write_all`], but with the given durability.
    ///
    /// # Errors
    /// Fails like [`Store::put`] with [`Expect::Any`].
    pub fn write_all_as(
        &self,
        writes: &[(String, Option<Vec<u8>>)],
        durability: Durability,
    ) -> Result<(), StoreError> {
        for (key, value) in writes {
            check_key(key)?;
            value.as_ref().map_or(Ok(()), |value| check_value(key, value))?;
        }
        self.database.write(durability, |transaction| {
            for (key, value) in writes {
                match value {
                    Some(value) => drop(write(transaction, key, value)?),
                    None => drop(erase(transaction, key, Expect::Any)?),
                }
            }
            Ok(())
        })?;
        wake::ring(&self.database.watchers, Audience::Everybody);
        Ok(())
    }

    fn put_if(
        &self,
        holder: Option<Holder<'_>>,
        key: &str,
        value: &[u8],
        expect: Expect,
        durability: Durability,
    ) -> Result<Revision, StoreError> {
        check_key(key)?;
        check_value(key, value)?;
        let revision = self.database.write(durability, |transaction| {
            holder.map_or(Ok(()), |holder| lease::check(transaction, holder))?;
            compare(transaction, key, expect)?;
            write(transaction, key, value)
        })?;
        wake::ring(&self.database.watchers, Audience::of(key));
        Ok(revision)
    }

    fn delete_if(
        &self,
        holder: Option<Holder<'_>>,
        key: &str,
        expect: Expect,
    ) -> Result<Option<Revision>, StoreError> {
        check_key(key)?;
        // A user's deletion must survive a power cut. An agent's deletions under its lease need not, because it repeats them.
        let durability = if holder.is_some() { Durability::Crash } else { Durability::Power };
        let revision = self.database.write(durability, |transaction| {
            holder.map_or(Ok(()), |holder| lease::check(transaction, holder))?;
            erase(transaction, key, expect)
        })?;
        if revision.is_some() {
            wake::ring(&self.database.watchers, Audience::of(key));
        }
        Ok(revision)
    }
}

impl Store for Sqlite {
    fn kind(&self) -> &'static str {
        "sqlite"
    }

    fn get(&self, key: &str) -> Result<Option<Entry>, StoreError> {
        check_key(key)?;
        self.database.read(|transaction| {
            let mut statement =
                transaction.prepare_cached("SELECT key, value, revision FROM entry WHERE key = ?1")?;
            Ok(statement.query_row([key], entry).optional()?)
        })
    }

    fn list(&self, prefix: &str) -> Result<Listing, StoreError> {
        check_prefix(prefix)?;
        let range = Range::of(prefix);
        self.database.read(|transaction| {
            let revision = store_revision(transaction)?;
            let mut statement = transaction.prepare_cached(
                "SELECT key, value, revision FROM entry WHERE key >= ?1 AND key < ?2 ORDER BY key",
            )?;
            let entries = statement.query_map([&range.from, &range.to], entry)?.collect::<Result<_, _>>()?;
            // The history never changes, because reading fails if the file was replaced.
            Ok(Listing { entries, revision, history: History::default() })
        })
    }

    fn watch(&self, prefix: &str, after: Revision) -> Result<Box<dyn Watch>, StoreError> {
        check_prefix(prefix)?;
        Ok(Box::new(SqliteWatch::start(Arc::clone(&self.database), prefix, after)?))
    }

    fn put(
        &self,
        key: &str,
        value: &[u8],
        expect: Expect,
        durability: Durability,
    ) -> Result<Revision, StoreError> {
        self.put_if(None, key, value, expect, durability)
    }

    fn put_as(
        &self,
        holder: Holder<'_>,
        key: &str,
        value: &[u8],
        expect: Expect,
        durability: Durability,
    ) -> Result<Revision, StoreError> {
        self.put_if(Some(holder), key, value, expect, durability)
    }

    fn delete(&self, key: &str, expect: Expect) -> Result<Option<Revision>, StoreError> {
        self.delete_if(None, key, expect)
    }

    fn delete_as(
        &self,
        holder: Holder<'_>,
        key: &str,
        expect: Expect,
    ) -> Result<Option<Revision>, StoreError> {
        self.delete_if(Some(holder), key, expect)
    }

    fn take_lease(&self, name: &str, holder: &str, ttl: Duration, force: bool) -> Result<(), StoreError> {
        check_key(name)?;
        check_key(holder)?;
        lease::take(&self.database, name, holder, ttl, force)
    }

    fn renew_lease(&self, name: &str, holder: &str, ttl: Duration) -> Result<(), StoreError> {
        check_key(name)?;
        check_key(holder)?;
        lease::renew(&self.database, name, holder, ttl)
    }

    fn release_lease(&self, name: &str, holder: &str) -> Result<(), StoreError> {
        check_key(name)?;
        check_key(holder)?;
        lease::release(&self.database, name, holder)
    }

    fn leases(&self) -> Result<Vec<Lease>, StoreError> {
        lease::all(&self.database)
    }
}

fn write(transaction: &Transaction<'_>, key: &str, value: &[u8]) -> Result<Revision, Fault> {
    let revision = append(transaction, key)?;
    transaction
        .prepare_cached(
            "INSERT INTO entry (key, value, revision) VALUES (?1, ?2, ?3)
             ON CONFLICT (key) DO UPDATE SET value = ?2, revision = ?3",
        )?
        .execute(params![key, value, to_column(revision)])?;
    Ok(revision)
}

/// Deletes `key` if it matches `expect`. Returns the revision of the deletion, or None if the key did not exist.
fn erase(transaction: &Transaction<'_>, key: &str, expect: Expect) -> Result<Option<Revision>, Fault> {
    if compare(transaction, key, expect)?.is_none() {
        return Ok(None);
    }
    transaction.prepare_cached("DELETE FROM entry WHERE key = ?1")?.execute([key])?;
    Ok(Some(append(transaction, key)?))
}

/// Returns the key's current revision, or fails with `Conflict` if it does not match `expect`.
fn compare(transaction: &Transaction<'_>, key: &str, expect: Expect) -> Result<Option<Revision>, Fault> {
    let found = transaction
        .prepare_cached("SELECT revision FROM entry WHERE key = ?1")?
        .query_row([key], |row| row.get(0).map(from_column))
        .optional()?;
    if expect.holds(found) {
        return Ok(found);
    }
    Err(StoreError::Conflict { key: key.to_owned(), found }.into())
}

fn entry(row: &Row<'_>) -> rusqlite::Result<Entry> {
    Ok(Entry { key: row.get(0)?, value: row.get(1)?, revision: from_column(row.get(2)?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_is_synchronized_to_disk() {
        /// The value of `PRAGMA synchronous` at which each commit waits for the disk.
        const FULL: i64 = 2;
        let folder = tempfile::tempdir().unwrap();
        let store = Sqlite::open(&folder.path().join("tartan.db")).unwrap();
        store.put("policy/shop/open", b"{}", Expect::Any, Durability::Crash).unwrap();
        store.delete("policy/shop/open", Expect::Any).unwrap();
        let level = store.database.read(|transaction| {
            Ok(transaction.query_row("PRAGMA synchronous", [], |row| row.get::<_, i64>(0))?)
        });
        assert_eq!(level.unwrap(), FULL);
    }
}
