use tartan_store::{History, Sqlite};

use super::*;
use crate::cluster::kv::tombstones::delete_object;

/// A store with an ID, as etcd has.
struct Etcd {
    store: Sqlite,
    id: String,
    _folder: tempfile::TempDir,
}

impl Etcd {
    fn with(id: &str, keys: &[&str]) -> Etcd {
        let folder = tempfile::tempdir().unwrap();
        let etcd = Etcd {
            store: Sqlite::open(&folder.path().join("s.db")).unwrap(),
            id: id.into(),
            _folder: folder,
        };
        keys.iter().for_each(|key| etcd.put(key, "old"));
        etcd
    }

    fn put(&self, key: &str, value: &str) {
        self.store.put(key, value.as_bytes(), Expect::Any, Durability::Crash).unwrap();
    }

    fn delete(&self, key: &str) {
        delete_object(&self.store, &ObjectKey::parse(key).unwrap()).unwrap();
    }

    fn listing(&self) -> Listing {
        Listing { history: History { store: self.id.clone(), epoch: 0 }, ..self.store.list("").unwrap() }
    }

    /// Returns a node that has seen the current state.
    fn node(&self, number: u8) -> Refill {
        let mut node = Refill::new(NodeId::from_bytes([number; 16]));
        node.note_listing(&self.listing());
        node
    }

    fn connect(&self, node: &mut Refill) -> Outcome {
        loop {
            let listing = self.listing();
            let outcome = node.run(&self.store, &listing).unwrap();
            if outcome != Outcome::Changed {
                node.note_listing(&listing);
                return outcome;
            }
        }
    }

    fn objects(&self) -> Vec<String> {
        let entries = self.listing().entries.into_iter();
        let objects = entries.filter(|entry| entry.key != MARKER && !is_tombstone(&entry.key));
        objects.map(|entry| format!("{}={}", entry.key, String::from_utf8_lossy(&entry.value))).collect()
    }
}

const NETWORK: &str = "network/default";
const BLOCK: &str = "block/default/10.244.0.0-24";

#[test]
fn the_latest_state_wins_in_any_order() {
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let old = Etcd::with("a", &[NETWORK, "policy/x/a", "policy/x/b", "policy/x/c"]);
        let first = old.node(1);
        old.put("policy/x/a", "new");
        old.put("policy/x/d", "new");
        let second = old.node(2);
        old.delete("policy/x/b");
        old.delete("policy/x/d");
        let mut nodes = [first, second, old.node(3)];
        let new = Etcd::with("b", &[]);
        for number in order {
            assert_eq!(new.connect(&mut nodes[number]), Outcome::Complete);
        }
        assert_eq!(new.objects(), old.objects(), "{order:?}");
    }
}

#[test]
fn the_network_is_written_last() {
    let mut node = Etcd::with("", &[NETWORK, BLOCK, "policy/x/a", "transport/default"]).node(1);
    let new = Etcd::with("", &[]);
    new.connect(&mut node);
    let mut entries = new.listing().entries;
    entries.sort_by_key(|entry| entry.revision);
    let keys = Vec::from_iter(entries.iter().map(|entry| entry.key.as_str()));
    assert_eq!(keys, [BLOCK, "policy/x/a", "transport/default", NETWORK, MARKER]);
}

#[test]
fn a_later_state_does_not_undo_what_users_did_after_a_refill() {
    let old = Etcd::with("a", &[NETWORK, "policy/x/a", "policy/x/b", "policy/x/c"]);
    let mut stale = old.node(1);
    old.put("policy/x/a", "new");
    old.put("policy/x/b", "new");
    let new = Etcd::with("b", &[]);
    new.connect(&mut stale);
    new.put("policy/x/a", "user");
    new.put("policy/x/d", "user");
    new.delete("policy/x/b");
    // The tombstone of this one has been pruned.
    new.store.delete("policy/x/c", Expect::Any).unwrap();
    new.connect(&mut old.node(2));
    assert_eq!(new.objects(), ["network/default=old", "policy/x/a=user", "policy/x/d=user"]);
}

#[test]
fn a_snapshot_and_another_cluster_are_not_refilled() {
    let old = Etcd::with("a", &[NETWORK, "policy/x/a", "policy/x/b"]);
    for (id, keys) in [("a", &[NETWORK][..]), ("a", &[]), ("b", &[NETWORK, "policy/y/c"])] {
        let other = Etcd::with(id, keys);
        assert_eq!(other.connect(&mut old.node(1)), Outcome::NotNeeded);
        assert_eq!(other.objects().len(), keys.len());
    }
}

#[test]
fn a_write_right_after_the_loss_does_not_prevent_the_refill() {
    let old = Etcd::with("a", &[NETWORK, "policy/x/a"]);
    for (key, count) in [(NETWORK, 2), ("policy/x/b", 3)] {
        let new = Etcd::with("b", &[key]);
        new.connect(&mut old.node(1));
        assert_eq!(new.objects().len(), count, "{key}");
    }
}

#[test]
fn a_state_from_after_an_earlier_loss_is_later() {
    let first = Etcd::with("a", &[NETWORK, "policy/x/a", "policy/x/b"]);
    (0..20).for_each(|_| first.put("policy/x/a", "old"));
    let (mut stale, mut current) = (first.node(1), first.node(2));
    let second = Etcd::with("b", &[]);
    second.connect(&mut current);
    second.delete("policy/x/b");
    assert_eq!(second.connect(&mut current), Outcome::NotNeeded);
    let third = Etcd::with("c", &[]);
    third.connect(&mut stale);
    third.connect(&mut current);
    assert_eq!(third.objects(), second.objects());
}

#[test]
fn another_node_completes_an_interrupted_refill() {
    let old = Etcd::with("a", &[NETWORK, "policy/x/a"]);
    let writer = Some(NodeId::from_bytes([9; 16]));
    let marker = Marker {
        origin: "a".into(),
        losses: vec![1],
        writer,
        written: vec![(0, u64::MAX)],
        ..Marker::default()
    };
    let new = Etcd::with("b", &["policy/x/deleted"]);
    put_marker(&new.store, &marker, Expect::Absent).unwrap();
    new.connect(&mut old.node(1));
    assert_eq!(new.objects(), old.objects());
}

#[test]
fn a_node_that_has_seen_a_tombstone_but_not_the_deletion_is_earlier() {
    let old = Etcd::with("a", &[NETWORK, "policy/x/a"]);
    let object = old.store.get("policy/x/a").unwrap().unwrap();
    old.delete("policy/x/a");
    let mut stale = old.node(1);
    stale.note_changes(&[Change::Put(object)]);
    let new = Etcd::with("b", &[]);
    new.connect(&mut stale);
    new.connect(&mut old.node(2));
    assert_eq!(new.objects(), old.objects());
}

#[test]
fn an_etcd_at_another_address_is_refilled_only_if_it_has_no_network() {
    let old = Etcd::with("a", &[NETWORK, "policy/x/a"]);
    for (keys, count) in [(&[][..], 2), (&[NETWORK], 1)] {
        let new = Etcd::with("b", keys);
        new.connect(&mut Refill { may_have_moved: true, ..old.node(1) });
        assert_eq!(new.objects().len(), count);
    }
}

#[test]
fn users_cannot_write_before_the_refilling_node_has_its_lease() {
    let (new, writer) = (Etcd::with("b", &[]), Some(NodeId::from_bytes([9; 16])));
    put_marker(
        &new.store,
        &Marker { writer, started_ms: unix_millis(), ..Marker::default() },
        Expect::Absent,
    )
    .unwrap();
    check_none_runs(&new.store).unwrap_err();
}

#[test]
fn users_cannot_write_while_a_live_node_refills() {
    let (new, writer) = (Etcd::with("b", &[]), NodeId::from_bytes([9; 16]));
    put_marker(&new.store, &Marker { writer: Some(writer), ..Marker::default() }, Expect::Absent).unwrap();
    check_none_runs(&new.store).unwrap();
    new.store.take_lease("n9", &writer.to_string(), Duration::from_secs(600), false).unwrap();
    check_none_runs(&new.store).unwrap_err();
}

#[test]
fn a_state_from_after_a_restore_is_later() {
    for (id, order) in [("a", [0, 1]), ("b", [0, 1]), ("b", [1, 0])] {
        let first = Etcd::with("a", &[NETWORK, "policy/x/a"]);
        (0..20).for_each(|_| first.put("policy/x/bad", "old"));
        let mut nodes = [first.node(1), first.node(2)];
        let restored = Etcd::with(id, &[NETWORK, "policy/x/a"]);
        assert_eq!(restored.connect(&mut nodes[1]), Outcome::NotNeeded);
        restored.put("policy/x/good", "new");
        restored.connect(&mut nodes[1]);
        let wiped = Etcd::with("c", &[]);
        for number in order {
            wiped.connect(&mut nodes[number]);
        }
        assert_eq!(wiped.objects(), restored.objects(), "{id} {order:?}");
    }
}
