//! Property tests of the mesh: a node's state does not depend on the order of messages, or on duplicates.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use proptest::prelude::*;
use tartan_gossip::{Charter, Input, Mesh, MeshId, NUMBERS, Now, Output, Own, Start};
use tartan_model::NodeId;

const NODES: u8 = 3;
const SECOND: Duration = Duration::from_secs(1);

fn address(node: u8) -> SocketAddr {
    ([192, 0, 2, node], 8474).into()
}

fn own(node: u8) -> Own {
    let name = format!("n{node}").parse().unwrap();
    Own { node: NodeId::from_bytes([node; 16]), name, machine: node.into() }
}

fn charter() -> Charter {
    Charter { id: MeshId([7; 16]), founder: "n0".parse().unwrap(), founded_ms: 0 }
}

fn at(moment: Duration) -> Now {
    Now { moment, wall_ms: 1_800_000_000_000 + moment.as_millis() as u64 }
}

/// A simulated mesh that records every message sent.
struct Members {
    nodes: Vec<Mesh>,
    now: Duration,
    wire: VecDeque<(u8, SocketAddr, Vec<u8>)>,
    sent: Vec<(u8, Vec<u8>)>,
    /// True if the network drops all messages.
    is_cut: bool,
}

impl Members {
    fn new() -> Members {
        let (wire, sent) = (VecDeque::new(), Vec::new());
        let mut members = Members { nodes: Vec::new(), now: SECOND, wire, sent, is_cut: false };
        for node in 0..NODES {
            let start = if node == 0 { Start::Found(charter()) } else { Start::Join(charter()) };
            members.nodes.push(Mesh::new(own(node), start, [node; 32], at(SECOND)).unwrap());
            members.input(node, Input::Addresses(vec![address(node)]));
            members.input(node, Input::Contacts(vec![address(0)]));
            members.input(node, Input::Claim { ticket: 0, wanted: NUMBERS, below: NUMBERS });
        }
        members.run(5 * SECOND);
        members
    }

    fn input(&mut self, node: u8, input: Input) {
        let now = at(self.now);
        self.nodes[usize::from(node)].handle(input, now);
        self.collect(node);
    }

    fn collect(&mut self, node: u8) {
        for output in self.nodes[usize::from(node)].take_outputs() {
            if let Output::Send(to, bytes) = output {
                self.sent.push((node, bytes.clone()));
                self.wire.push_back((node, to, bytes));
            }
        }
    }

    /// Advances the time in steps of 10 ms. A message takes one step to arrive.
    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += SECOND / 100;
            for (from, to, bytes) in std::mem::take(&mut self.wire) {
                if let Some(node) = (0..NODES).find(|node| address(*node) == to && !self.is_cut) {
                    self.input(node, Input::Message(address(from), bytes));
                }
            }
            for node in 0..NODES {
                let mesh = &mut self.nodes[usize::from(node)];
                if mesh.deadline().is_some_and(|due| due <= self.now) {
                    mesh.tick(at(self.now));
                    self.collect(node);
                }
            }
        }
    }
}

/// Comparisons of digests miss some buckets, and a node asks for a limited number of records at once.
#[test]
fn a_change_arrives_whole_after_its_gossip_was_lost() {
    const SIZE: usize = 5000;
    let mut members = Members::new();
    for (value, expected) in [(Some(vec![1]), SIZE), (None, 0)] {
        let records = (0..SIZE).map(|number| (format!("policy/shop/p{number}"), value.clone()));
        members.is_cut = true;
        members.input(0, Input::PutAll(records.collect()));
        members.run(SECOND / 5);
        members.is_cut = false;
        let end = members.now + 60 * SECOND;
        loop {
            members.run(SECOND / 100);
            let counts = Vec::from_iter(members.nodes.iter().map(|node| node.records("policy/").count()));
            assert!(counts.iter().all(|count| [0, SIZE].contains(count)) && members.now < end, "{counts:?}");
            if counts.iter().all(|count| *count == expected) {
                break;
            }
        }
    }
}

/// Delivers the messages twice to a new node. Returns the node's state, and whether the second delivery changed any record.
fn listen(messages: &[(u8, Vec<u8>)], now: Duration) -> Knowledge {
    let mut listener = Mesh::new(own(NODES), Start::Join(charter()), [NODES; 32], at(now)).unwrap();
    for (from, message) in messages {
        listener.handle(Input::Message(address(*from), message.clone()), at(now));
    }
    listener.take_outputs();
    for (from, message) in messages {
        listener.handle(Input::Message(address(*from), message.clone()), at(now));
    }
    let is_news = |output: &Output| matches!(output, Output::Record(..));
    let changed_on_replay = listener.take_outputs().iter().any(is_news);
    let records = listener.records("").filter(|(key, _)| key.starts_with("policy/"));
    Knowledge {
        records: records.map(|(key, value)| (key.into(), value.into())).collect(),
        holders: (0..NUMBERS).map(|number| listener.holder(number)).collect(),
        changed_on_replay,
    }
}

#[derive(Debug, PartialEq)]
struct Knowledge {
    records: Vec<(String, Vec<u8>)>,
    holders: Vec<Option<NodeId>>,
    changed_on_replay: bool,
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn state_is_independent_of_message_order(
        writes in prop::collection::vec((0..NODES, 0..3_u8, prop::option::of(0..3_u8), any::<bool>()), 1..20),
        order in any::<u64>(),
    ) {
        let mut members = Members::new();
        for (node, key, value, is_cut) in writes {
            members.is_cut = is_cut;
            let value = value.map(|value| vec![value]);
            members.input(node, Input::Put { key: format!("policy/a/{key}"), value });
            members.run(SECOND / 10);
        }
        let in_order = listen(&members.sent, members.now);
        prop_assert!(!in_order.changed_on_replay, "a repeated message must not change any record");
        prop_assert!(in_order.holders.iter().all(Option::is_some));
        let mut shuffled: Vec<_> = members.sent.iter().cloned().zip(0_u64..).collect();
        shuffled.sort_by_key(|(_, place)| (place + 1).wrapping_mul(order | 1).rotate_left(32));
        let shuffled: Vec<_> = shuffled.into_iter().map(|(message, _)| message).collect();
        prop_assert_eq!(listen(&shuffled, members.now), in_order);
    }
}

#[test]
fn deletions_do_not_fill_a_mesh_and_deleting_makes_room() {
    const LIMIT: usize = 100_000;
    let mut mesh = Mesh::new(own(0), Start::Found(charter()), [0; 32], at(SECOND)).unwrap();
    let mut on_disk = std::collections::BTreeSet::new();
    let mut put = |mesh: &mut Mesh, key: &str, is_deleted: bool| {
        mesh.handle(Input::Put { key: key.into(), value: (!is_deleted).then(Vec::new) }, at(SECOND));
        for output in mesh.take_outputs() {
            let Output::Save { entries, .. } = output else { continue };
            for (key, value) in entries {
                let _ = if value.is_some() { on_disk.insert(key) } else { on_disk.remove(&key) };
            }
        }
        mesh.record(key).is_some()
    };
    for number in 0..LIMIT + 500 {
        let key = format!("endpoint/{number}");
        assert!(put(&mut mesh, &key, false), "{key}");
        put(&mut mesh, &key, true);
    }
    let taken = (0..=LIMIT).filter(|number| put(&mut mesh, &format!("policy/a/{number}"), false)).count();
    assert_eq!(taken, LIMIT);
    put(&mut mesh, "policy/a/0", true);
    assert!(put(&mut mesh, "policy/a/new", false));
    assert_eq!(on_disk.iter().filter(|key| key.starts_with("record/")).count(), 2 * LIMIT);
}
