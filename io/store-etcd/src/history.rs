//! Detects when etcd's history has been replaced: by a different store, or by an earlier state of the same store.
//!
//! Four indicators are checked, because none is sufficient alone. The first is a marker that the first agent writes to an empty
//! store. It is needed because a wiped cluster that is recreated with the same flags keeps its cluster ID. The second is the
//! cluster ID. The other two are the revision and each member's Raft term, which never decrease within one history. They are
//! needed because a restored snapshot keeps the old marker.
//!
//! Raft terms are compared per member. A member reports the term of the last entry that it applied, and after catching up from
//! a snapshot, that term is stale until the next write (`setTerm` in etcd's `server.go`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tartan_store::History;

use crate::fault::Fault;
use crate::wire::{Header, KeyValue};

/// Version of the format of Tartan's data in etcd (decision 5).
pub(crate) const FORMAT: u32 = 1;

/// The value of the marker key: the data format, and a random ID that identifies the store.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Marker {
    pub(crate) format: u32,
    pub(crate) id: String,
}

/// What the client has observed of the store's history.
#[derive(Debug, Clone, Default)]
pub(crate) struct ObservedHistory {
    cluster: u64,
    /// The highest Raft term reported by each member, keyed by member ID.
    terms: BTreeMap<u64, u64>,
    revision: i64,
    store: Option<String>,
    /// Number of times that the history was found to be replaced.
    pub(crate) epoch: u64,
}

/// The lowest revision and Raft terms that a later response may report if the history is unchanged.
#[derive(Debug, Clone)]
pub(crate) struct Floor {
    terms: BTreeMap<u64, u64>,
    revision: i64,
    epoch: u64,
}

impl ObservedHistory {
    /// Returns the lower bounds for the response to a request that is sent now. Call this before sending, because responses can
    /// arrive out of order.
    pub(crate) fn floor(&self) -> Floor {
        Floor { terms: self.terms.clone(), revision: self.revision, epoch: self.epoch }
    }

    /// Records the header of a linearizable response. Starts a new epoch if the cluster ID changed, or if the revision or term
    /// is below `floor`.
    pub(crate) fn record_header(&mut self, header: Header, floor: &Floor) {
        // The request was sent before the history was found replaced, so the response could belong to either history.
        if floor.epoch != self.epoch {
            return;
        }
        let moved = self.cluster != 0 && self.cluster != header.cluster_id;
        let is_earlier = floor.terms.get(&header.member_id).is_some_and(|term| header.raft_term < *term);
        if moved || header.revision < floor.revision || is_earlier {
            self.epoch += 1;
            self.revision = 0;
            self.terms.clear();
        }
        self.cluster = header.cluster_id;
        self.revision = self.revision.max(header.revision);
        let term = self.terms.entry(header.member_id).or_default();
        *term = header.raft_term.max(*term);
    }

    /// Records the store ID from the marker. Starts a new epoch if the ID has changed.
    pub(crate) fn find(&mut self, store: &str) {
        if self.store.as_deref().is_some_and(|known| known != store) {
            self.epoch += 1;
        }
        self.store = Some(store.to_owned());
    }

    /// Records that the marker is missing. Starts a new epoch if there was one before.
    pub(crate) fn miss(&mut self) {
        if self.store.take().is_some() {
            self.epoch += 1;
        }
    }

    /// Returns the identity of the current history, which is attached to listings.
    pub(crate) fn history(&self) -> History {
        History { store: self.store.clone().unwrap_or_default(), epoch: self.epoch }
    }
}

/// Parses the marker. Fails if it is invalid or has the format of a later release.
pub(crate) fn marker_of(entry: &KeyValue) -> Result<Marker, Fault> {
    let key = || String::from_utf8_lossy(&entry.key).into_owned();
    let marker: Marker = serde_json::from_slice(&entry.value)
        .map_err(|error| Fault::Corrupt { key: key(), reason: error.to_string() })?;
    if marker.format > FORMAT {
        return Err(Fault::Newer { found: marker.format, known: FORMAT });
    }
    Ok(marker)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(cluster_id: u64, revision: i64, raft_term: u64) -> Header {
        Header { cluster_id, member_id: 1, revision, raft_term }
    }

    fn epoch_after(seen: &mut ObservedHistory, header: Header) -> u64 {
        let floor = seen.floor();
        seen.record_header(header, &floor);
        seen.epoch
    }

    #[test]
    fn increasing_revisions_and_terms_keep_the_epoch() {
        let mut seen = ObservedHistory::default();
        let headers = [header(1, 5, 2), header(1, 5, 2), header(1, 9, 3), header(1, 9, 4)];
        assert!(headers.into_iter().all(|header| epoch_after(&mut seen, header) == 0));
    }

    #[test]
    fn reordered_responses_are_not_a_rollback() {
        let mut seen = ObservedHistory::default();
        let (first, second) = (seen.floor(), seen.floor());
        seen.record_header(header(1, 8, 2), &second);
        seen.record_header(header(1, 7, 2), &first);
        assert_eq!(seen.epoch, 0);
        assert_eq!(
            epoch_after(&mut seen, header(1, 7, 2)),
            1,
            "this request was sent after revision 8 was seen"
        );
    }

    #[test]
    fn stale_term_of_another_member_is_not_a_rollback() {
        let mut seen = ObservedHistory::default();
        epoch_after(&mut seen, header(1, 9, 3));
        let behind = Header { member_id: 2, ..header(1, 9, 2) };
        assert_eq!(epoch_after(&mut seen, behind), 0);
        assert_eq!(epoch_after(&mut seen, header(1, 9, 3)), 0);
        assert_eq!(
            epoch_after(&mut seen, Header { member_id: 2, ..header(1, 9, 1) }),
            1,
            "this member reported term 2 before"
        );
    }

    #[test]
    fn new_cluster_rollback_or_new_marker_starts_a_new_epoch() {
        for other in [header(2, 9, 3), header(1, 8, 3), header(1, 9, 2)] {
            let mut seen = ObservedHistory::default();
            epoch_after(&mut seen, header(1, 9, 3));
            assert_eq!(epoch_after(&mut seen, other), 1, "{other:?}");
            assert_eq!(epoch_after(&mut seen, other), 1, "{other:?} is the new baseline");
        }
        let mut seen = ObservedHistory::default();
        seen.find("a");
        seen.find("a");
        assert_eq!(seen.epoch, 0);
        seen.find("b");
        assert_eq!(seen.history(), History { store: "b".into(), epoch: 1 });
        seen.miss();
        seen.miss();
        seen.find("c");
        assert_eq!(seen.history(), History { store: "c".into(), epoch: 2 });
    }
}
