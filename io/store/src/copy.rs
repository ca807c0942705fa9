//! A file in which a node keeps a copy of entries, with a checksum over all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::path::Path;

use rusqlite::{Transaction, params};
use siphasher::sip::SipHasher13;

use crate::database::{Database, Fault, from_column, to_column};
use crate::{Durability, Entry, OpenError, Revision, StoreError, boot_clock, open};

/// The key of the checksum, which is the XOR of the digests of all other entries.
const CHECKSUM: &str = "";

/// Changes that are written together.
#[derive(Debug, Default)]
pub struct CopyChanges {
    /// The prefixes whose entries are deleted first. None is empty.
    pub cleared: BTreeSet<String>,
    /// The new value and revision of each key, or `None` to delete it.
    pub writes: BTreeMap<String, Option<(Vec<u8>, Revision)>>,
}

/// Unlike a store, it keeps the revisions that it is given, and has no size limits.
#[derive(Debug)]
pub struct CopyFile(Database);

impl CopyFile {
    /// Opens the file, and creates it if necessary.
    ///
    /// # Errors
    /// Fails if the file is unusable.
    pub fn open(path: &Path) -> Result<CopyFile, OpenError> {
        open::open(path, boot_clock).map(CopyFile)
    }

    /// Returns true if the entries match the checksum. SQLite itself does not notice a changed value.
    pub fn is_intact(&self) -> bool {
        let compare = |transaction: &Transaction<'_>| {
            let mut sum = 0;
            visit(transaction, "", |entry| sum ^= digest(&entry))?;
            Ok(sum == checksum(transaction)?)
        };
        self.0.read(compare).unwrap_or(false)
    }

    /// Returns the entries below a prefix in key order, without the prefix.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn list(&self, prefix: &str) -> Result<Vec<Entry>, StoreError> {
        self.0.read(|transaction| {
            let mut entries = Vec::new();
            visit(transaction, prefix, |mut entry| {
                entry.key.drain(..prefix.len());
                entries.push(entry);
            })?;
            Ok(entries)
        })
    }

    /// Writes the changes atomically. They survive a crash of the process.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, changes: &CopyChanges) -> Result<(), StoreError> {
        self.0.write(Durability::Crash, |transaction| {
            let mut sum = checksum(transaction)?;
            for prefix in &changes.cleared {
                visit(transaction, prefix, |entry| sum ^= digest(&entry))?;
                transaction
                    .execute("DELETE FROM entry WHERE key >= ?1 AND key < ?2", [prefix, &end_of(prefix)])?;
            }
            let mut delete = transaction
                .prepare_cached("DELETE FROM entry WHERE key = ?1 RETURNING key, value, revision")?;
            let mut insert = transaction.prepare_cached("REPLACE INTO entry VALUES (?1, ?2, ?3)")?;
            for (key, value) in &changes.writes {
                for old in delete.query_map([key], entry)? {
                    sum ^= digest(&old?);
                }
                if let Some((value, revision)) = value {
                    insert.execute(params![key, value, to_column(*revision)])?;
                    sum ^= digest_of(key, value, *revision);
                }
            }
            insert.execute(params![CHECKSUM, sum.to_be_bytes(), 0])?;
            Ok(())
        })
    }

    /// Makes all changes survive a power cut. It empties the write-ahead log, whose truncation would go unnoticed.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn sync(&self) -> Result<(), StoreError> {
        self.0.statement(|connection| {
            Ok(connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))?)
        })
    }
}

fn checksum(transaction: &Transaction<'_>) -> Result<u64, Fault> {
    let mut select = transaction.prepare_cached("SELECT value FROM entry WHERE key = ?1")?;
    let bytes: Option<[u8; 8]> = select.query_map([CHECKSUM], |row| row.get(0))?.next().transpose()?;
    Ok(u64::from_be_bytes(bytes.unwrap_or_default()))
}

fn visit(transaction: &Transaction<'_>, prefix: &str, mut take: impl FnMut(Entry)) -> Result<(), Fault> {
    let mut select = transaction.prepare_cached(
        "SELECT key, value, revision FROM entry WHERE key >= ?1 AND key < ?2 AND key != ?3 ORDER BY key",
    )?;
    for entry in select.query_map([prefix, &end_of(prefix), CHECKSUM], entry)? {
        take(entry?);
    }
    Ok(())
}

fn entry(row: &rusqlite::Row<'_>) -> rusqlite::Result<Entry> {
    Ok(Entry { key: row.get(0)?, value: row.get(1)?, revision: from_column(row.get(2)?) })
}

fn end_of(prefix: &str) -> String {
    format!("{prefix}{}", char::MAX)
}

fn digest(entry: &Entry) -> u64 {
    digest_of(&entry.key, &entry.value, entry.revision)
}

fn digest_of(key: &str, value: &[u8], revision: Revision) -> u64 {
    let mut hasher = SipHasher13::new();
    for part in [&revision.0.to_be_bytes(), key.as_bytes(), &[0], value] {
        hasher.write(part);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(cleared: &[&str], writes: &[(&str, Option<&str>)]) -> CopyChanges {
        let write =
            |(key, value): &(&str, Option<&str>)| (key.to_string(), value.map(|it| (it.into(), Revision(7))));
        CopyChanges {
            cleared: cleared.iter().map(ToString::to_string).collect(),
            writes: writes.iter().map(write).collect(),
        }
    }

    #[test]
    fn the_checksum_follows_writes_and_reveals_a_changed_byte() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("copy.db");
        let file = CopyFile::open(&path).unwrap();
        let first = [("a/1", Some("x")), ("a/2", Some("x")), ("b/1", Some("x")), ("b/2", Some("x"))];
        file.write(&changes(&[], &first)).unwrap();
        let second = [("a/3", Some("action: Deny")), ("b/1", None), ("b/2", Some("y"))];
        file.write(&changes(&["a/"], &second)).unwrap();
        file.sync().unwrap();
        assert!(file.is_intact());
        let keys = |prefix| Vec::from_iter(file.list(prefix).unwrap().into_iter().map(|it| it.key));
        assert_eq!((keys(""), keys("b/")), (vec!["a/3".into(), "b/2".into()], vec!["2".into()]));
        drop(file);

        let mut bytes = std::fs::read(&path).unwrap();
        let at = bytes.windows(4).position(|it| it == b"Deny").unwrap();
        bytes[at..at + 4].copy_from_slice(b"Pass");
        std::fs::write(&path, bytes).unwrap();
        assert!(!CopyFile::open(&path).unwrap().is_intact());
    }
}
