//! Watches for the SQLite driver, based on a bounded log of revisions.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use rusqlite::{Row, Transaction, params};

use crate::database::{Database, Fault, from_column, to_column};
use crate::wake::{Audience, WakeSocket};
use crate::{Change, Entry, PRIVATE, Revision, StoreError, Watch};

/// Number of revisions that the SQLite driver keeps. A watch that falls further behind must list again.
pub const LOG_KEEP: u64 = 10_000;

/// A watch on the SQLite driver.
pub(crate) struct SqliteWatch {
    database: Arc<Database>,
    wake_socket: WakeSocket,
    range: Range,
    last: Revision,
}

impl SqliteWatch {
    pub(crate) fn start(
        database: Arc<Database>,
        prefix: &str,
        after: Revision,
    ) -> Result<SqliteWatch, StoreError> {
        let wake_socket = WakeSocket::bind_in(&database.watchers, Audience::of(prefix)).map_err(Fault::from);
        let wake_socket = database.tell(wake_socket)?;
        Ok(SqliteWatch { database, wake_socket, range: Range::of(prefix), last: after })
    }
}

impl Watch for SqliteWatch {
    fn changes(&mut self) -> Result<Vec<Change>, StoreError> {
        // Drain the notifications before reading, so that a write during the read wakes the watch again.
        self.database.tell(self.wake_socket.drain().map_err(Fault::from))?;
        let (changes, last) = self.database.read(|transaction| {
            let log = Log::read(transaction)?;
            if !log.continues(self.last) {
                return Err(StoreError::Compacted.into());
            }
            let quiet = log.newest == self.last;
            let changes =
                if quiet { Vec::new() } else { changes_since(transaction, self.last, &self.range)? };
            Ok((changes, log.newest))
        })?;
        self.last = last;
        Ok(changes)
    }
}

impl AsFd for SqliteWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wake_socket.as_fd()
    }
}

/// The half-open key range `from..to` that covers all keys with a prefix, for use in an index scan.
pub(crate) struct Range {
    pub(crate) from: String,
    pub(crate) to: String,
}

impl Range {
    /// Returns the range for `prefix`. Keys are printable ASCII, so the prefix followed by DEL is an upper bound. The range of
    /// the empty prefix ends before the private keys, which sort last.
    pub(crate) fn of(prefix: &str) -> Range {
        let to = if prefix.is_empty() { PRIVATE.to_owned() } else { format!("{prefix}\x7f") };
        Range { from: prefix.to_owned(), to }
    }
}

/// Returns the latest revision of the whole store.
pub(crate) fn store_revision(transaction: &Transaction<'_>) -> rusqlite::Result<Revision> {
    transaction
        .prepare_cached("SELECT coalesce(max(revision), 0) FROM log")?
        .query_row([], |row| row.get(0).map(from_column))
}

/// Logs a change of `key` and returns its revision. Deletes the log rows that are older than [`LOG_KEEP`] revisions.
pub(crate) fn append(transaction: &Transaction<'_>, key: &str) -> rusqlite::Result<Revision> {
    transaction.prepare_cached("INSERT INTO log (key) VALUES (?1)")?.execute([key])?;
    // The newest row is never deleted, so the row id goes up by one each time.
    let revision = from_column(transaction.last_insert_rowid());
    let forgotten = Revision(revision.0.saturating_sub(LOG_KEEP));
    transaction.prepare_cached("DELETE FROM log WHERE revision <= ?1")?.execute([to_column(forgotten)])?;
    Ok(revision)
}

/// The range of revisions that the log still contains.
struct Log {
    oldest: Revision,
    newest: Revision,
}

impl Log {
    fn read(transaction: &Transaction<'_>) -> rusqlite::Result<Log> {
        // With separate subqueries, each is a single lookup at one end of the B-tree. min and max in one query would scan the
        // table.
        transaction
            .prepare_cached(
                "SELECT coalesce((SELECT min(revision) FROM log), 0), coalesce((SELECT max(revision) FROM log), 0)",
            )?
            .query_row([], |row| {
                Ok(Log { oldest: from_column(row.get(0)?), newest: from_column(row.get(1)?) })
            })
    }

    /// Returns true if the log contains every change after `last`. If `last` is newer than the log, it came from a different
    /// store.
    fn continues(&self, last: Revision) -> bool {
        last <= self.newest && self.oldest.0 <= last.0.saturating_add(1)
    }
}

/// Returns the latest change of each key in `range` that changed after `last`. A logged key that has no entry was deleted.
fn changes_since(
    transaction: &Transaction<'_>,
    last: Revision,
    range: &Range,
) -> rusqlite::Result<Vec<Change>> {
    let mut statement = transaction.prepare_cached(
        "SELECT changed.key, changed.revision, entry.value
         FROM (SELECT key, max(revision) AS revision FROM log
               WHERE revision > ?1 AND key >= ?2 AND key < ?3 GROUP BY key) AS changed
         LEFT JOIN entry ON entry.key = changed.key
         ORDER BY changed.revision",
    )?;
    let changes = statement.query_map(params![to_column(last), range.from, range.to], change)?;
    changes.collect()
}

fn change(row: &Row<'_>) -> rusqlite::Result<Change> {
    let (key, revision) = (row.get(0)?, from_column(row.get(1)?));
    Ok(match row.get(2)? {
        Some(value) => Change::Put(Entry { key, value, revision }),
        None => Change::Delete { key, revision },
    })
}
