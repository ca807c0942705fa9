//! Tracks writes that a reachable store refuses, for example for lack of permission, and retries them periodically.

use std::time::{Duration, Instant};
use tartan_model::Code;

use crate::cluster::ClusterNote;
use crate::cluster::kv::writer::{Write, replaces};

/// Minimum interval between retries. An administrator may grant the permission or raise the server's limit at any time.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The refused writes, each with the store's error message.
#[derive(Default)]
pub(super) struct RefusedWrites {
    writes: Vec<(Write, String)>,
    retry_at: Option<Instant>,
    /// The message that was last reported about the refused writes.
    reported: Option<String>,
}

impl RefusedWrites {
    pub(super) fn add(&mut self, write: Write, reason: String) {
        self.writes.push((write, reason));
    }

    /// Drops the refused writes that `write` supersedes.
    pub(super) fn replace(&mut self, write: &Write) {
        self.writes.retain(|(waiting, _)| !replaces(write, waiting));
    }

    /// Removes and returns all refused writes if a retry is due.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Write> {
        if self.writes.is_empty() || self.retry_at.is_some_and(|at| now < at) {
            return Vec::new();
        }
        self.retry_at = Some(now + RETRY_INTERVAL);
        self.writes.drain(..).map(|(write, _)| write).collect()
    }

    /// Returns the user-facing messages about refused writes, or `None` if they have not changed since the last call.
    pub(super) fn changed_notes(&mut self) -> Option<Vec<ClusterNote>> {
        let message = self.writes.first().map(|(_, reason)| match self.writes.len() {
            1 => format!("the store: {reason}"),
            count => format!("the store: {reason}; and {} more", count - 1),
        });
        if message == self.reported {
            return None;
        }
        self.reported.clone_from(&message);
        let note = |message| ClusterNote { code: Code::WriteRefused, message };
        Some(message.map(note).into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::channel;
    use std::thread;

    use tartan_model::NodeId;
    use tartan_store::{
        Durability, Entry, Expect, Holder, Lease, Listing, Revision, Sqlite, Store, StoreError, Watch,
    };

    use super::*;
    use crate::cluster::kv::recovery::Restore;
    use crate::cluster::kv::writer::Writer;
    use crate::cluster::{ClusterEvent, EventSink};
    use crate::machine::Fingerprint;
    use crate::node::Identity;

    const REFUSED: &str = "block/default/10.244.1.0-24";
    const TAKEN: &str = "block/default/10.244.2.0-24";

    /// A store that refuses writes to the key `REFUSED`.
    struct RefusingStore(Sqlite);

    fn check(key: &str) -> Result<(), StoreError> {
        if key != REFUSED {
            return Ok(());
        }
        Err(StoreError::Refused { key: key.into(), source: "permission denied".into() })
    }

    impl Store for RefusingStore {
        fn kind(&self) -> &'static str {
            self.0.kind()
        }
        fn get(&self, key: &str) -> Result<Option<Entry>, StoreError> {
            self.0.get(key)
        }
        fn list(&self, prefix: &str) -> Result<Listing, StoreError> {
            self.0.list(prefix)
        }
        fn watch(&self, prefix: &str, after: Revision) -> Result<Box<dyn Watch>, StoreError> {
            self.0.watch(prefix, after)
        }
        fn put(
            &self,
            key: &str,
            value: &[u8],
            expect: Expect,
            durability: Durability,
        ) -> Result<Revision, StoreError> {
            check(key)?;
            self.0.put(key, value, expect, durability)
        }
        fn delete(&self, key: &str, expect: Expect) -> Result<Option<Revision>, StoreError> {
            self.0.delete(key, expect)
        }
        fn put_as(
            &self,
            holder: Holder<'_>,
            key: &str,
            value: &[u8],
            expect: Expect,
            durability: Durability,
        ) -> Result<Revision, StoreError> {
            check(key)?;
            self.0.put_as(holder, key, value, expect, durability)
        }
        fn delete_as(
            &self,
            holder: Holder<'_>,
            key: &str,
            expect: Expect,
        ) -> Result<Option<Revision>, StoreError> {
            self.0.delete_as(holder, key, expect)
        }
        fn take_lease(&self, name: &str, holder: &str, ttl: Duration, force: bool) -> Result<(), StoreError> {
            self.0.take_lease(name, holder, ttl, force)
        }
        fn renew_lease(&self, name: &str, holder: &str, ttl: Duration) -> Result<(), StoreError> {
            self.0.renew_lease(name, holder, ttl)
        }
        fn release_lease(&self, name: &str, holder: &str) -> Result<(), StoreError> {
            self.0.release_lease(name, holder)
        }
        fn leases(&self) -> Result<Vec<Lease>, StoreError> {
            self.0.leases()
        }
    }

    #[test]
    fn a_refused_write_is_reported_and_does_not_block_others() {
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(RefusingStore(Sqlite::open(&folder.path().join("s.db")).unwrap()));
        let identity = Identity {
            id: NodeId::from_bytes([1; 16]),
            name: "n1".parse().unwrap(),
            machine: Fingerprint::default(),
            is_original: true,
            is_renamed: false,
        };
        let ((report, events), (writes, commands)) = (channel(), channel());
        let sink = EventSink::new(move |event| report.send(event).is_ok());
        let mut writer = Writer::new(identity, store.clone(), sink, channel().0);
        writer.registered();
        let thread = thread::spawn(move || writer.run(&commands));
        let restore = |key: &str| Restore {
            key: key.into(),
            value: b"value".to_vec(),
            expect: Expect::Absent,
            known: Revision(1),
        };
        writes.send(Write::Restore(vec![restore(REFUSED), restore(TAKEN)])).unwrap();
        let notes = loop {
            if let ClusterEvent::Notes(notes) = events.recv_timeout(Duration::from_secs(10)).unwrap() {
                break notes;
            }
        };
        let messages: Vec<&str> = notes.iter().map(|note| note.message.as_str()).collect();
        assert_eq!(messages, [format!("the store: {REFUSED} cannot be changed: permission denied")]);
        assert!(store.get(TAKEN).unwrap().is_some());
        writes.send(Write::Stop).unwrap();
        thread.join().unwrap();
    }

    #[test]
    fn refused_writes_are_tried_again_after_a_while_and_reported_once() {
        let (mut refused, now) = (RefusedWrites::default(), Instant::now());
        assert!(refused.changed_notes().is_none());
        refused.add(Write::Restore(Vec::new()), "no".into());
        assert!(refused.changed_notes().is_some());
        assert_eq!(refused.take_due(now).len(), 1);
        refused.add(Write::Restore(Vec::new()), "no".into());
        assert!(refused.changed_notes().is_none(), "the refusal was already reported");
        assert!(refused.take_due(now + RETRY_INTERVAL / 2).is_empty());
        assert_eq!(refused.take_due(now + RETRY_INTERVAL).len(), 1);
        assert!(refused.changed_notes().is_some_and(|notes| notes.is_empty()), "the note is cleared");
    }
}
