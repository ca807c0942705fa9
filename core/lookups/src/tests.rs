use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use etherparse::PacketBuilder;
use hickory_proto::op::{Message as DnsMessage, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, Record, RecordType};
use proptest::prelude::*;
use tartan_dataplane::lookups::Message;
use tartan_dataplane::lookups::learned::LearnedAddress;
use tartan_model::{NameMatch, NameSet};

use crate::{ClientSettings, LookupTable};

const POD: [u8; 4] = [10, 0, 0, 2];
const RESOLVER: [u8; 4] = [10, 96, 0, 10];
const SERVER: [u8; 4] = [192, 0, 2, 1];
const HOUR: u64 = 3_600_000;

/// A table for one pod that may reach `*.example.com`, and a model of the kernel's sets.
#[derive(Default)]
struct Node {
    table: LookupTable,
    /// The servers in the kernel, each with true if it has expired.
    kernel: BTreeMap<IpAddr, bool>,
}

impl Node {
    fn new() -> Node {
        let mut node = Node::default();
        node.run(|table, send| table.configure(clients("first"), 0, send));
        node
    }

    fn run(&mut self, change: impl FnOnce(&mut LookupTable, crate::Sender<'_>)) {
        change(&mut self.table, &mut |message| {
            match message {
                Message::Allow(address) => self.kernel.insert(address.server, false),
                Message::Expire(address) => self.kernel.insert(address.server, true),
                Message::Remove(address) => self.kernel.remove(&address.server),
                _ => None,
            };
        });
    }

    fn udp(&mut self, message: &[u8]) {
        let mut packet = Vec::new();
        PacketBuilder::ipv4(RESOLVER, POD, 64).udp(53, 4000).write(&mut packet, message).unwrap();
        self.run(|table, send| table.observe(&packet, 0, send));
    }

    fn tcp(&mut self, sequence: u32, is_syn: bool, bytes: &[u8]) {
        let (builder, mut packet) =
            (PacketBuilder::ipv4(RESOLVER, POD, 64).tcp(53, 4000, sequence, 1000).ack(1), Vec::new());
        if is_syn { builder.syn() } else { builder }.write(&mut packet, bytes).unwrap();
        self.run(|table, send| table.observe(&packet, 0, send));
    }

    fn server(&self) -> Option<bool> {
        self.kernel.get(&SERVER.into()).copied()
    }
}

fn clients(owner: &str) -> BTreeMap<IpAddr, ClientSettings> {
    let everything = [(Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::BROADCAST.into())];
    let names = NameMatch::new(["*.example.com".parse().unwrap()], everything.into());
    let settings = ClientSettings {
        owner: owner.into(),
        addresses: vec![POD.into()],
        sets: vec![Arc::new(NameSet { id: 1, alternatives: [Arc::new(names)].into() })],
        trusted_resolvers: [RESOLVER.into()].into(),
        pools: ["10.0.0.0/16".parse().unwrap()].into(),
        grace_seconds: 600,
    };
    [(POD.into(), settings)].into()
}

fn answer_for(labels: &[&str], address: [u8; 4], ttl: u32) -> Vec<u8> {
    let name = Name::from_labels(labels.iter().map(|label| label.as_bytes())).unwrap();
    let mut message = DnsMessage::new(1, MessageType::Response, OpCode::Query);
    message.queries.push(Query::query(name.clone(), RecordType::A));
    message.answers.push(Record::from_rdata(name, ttl, IpAddr::from(address).into()));
    message.to_vec().unwrap()
}

fn answer(address: [u8; 4]) -> Vec<u8> {
    answer_for(&["API", "example", "com"], address, 30)
}

fn framed(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u16).to_be_bytes(), message].concat()
}

#[test]
fn an_address_expires_and_is_removed_after_its_last_connection() {
    let mut node = Node::new();
    node.udp(&answer(SERVER));
    node.run(|table, send| table.expire(629_999, send));
    assert_eq!(node.server(), Some(false));
    node.run(|table, send| table.expire(630_000, send));
    let due = node.table.clients_to_sweep(HOUR);
    node.run(|table, send| table.sweep(&due, &[[POD.into(), SERVER.into()]].into(), HOUR, send));
    assert_eq!(node.server(), Some(true));
    node.run(|table, send| table.sweep(&due, &BTreeSet::new(), HOUR, send));
    assert_eq!((node.server(), node.table.size()), (None, 0));
}

#[test]
fn a_ttl_counts_for_at_most_one_day() {
    let mut node = Node::new();
    node.udp(&answer_for(&["api", "example", "com"], SERVER, 10_000_000));
    node.run(|table, send| table.expire(25 * HOUR, send));
    assert_eq!(node.server(), Some(true));
}

#[test]
fn errors_odd_labels_and_addresses_of_pods_teach_nothing() {
    let mut node = Node::new();
    let mut failure = answer(SERVER);
    failure[3] = 2;
    for message in [failure, answer_for(&["api.example", "com"], SERVER, 30), answer([10, 0, 0, 9])] {
        node.udp(&message);
    }
    assert_eq!(node.kernel, BTreeMap::new());
}

#[test]
fn another_owner_inherits_nothing() {
    let mut node = Node::new();
    node.udp(&answer(SERVER));
    let saved = node.table.save();
    for (owner, expected) in [("second", 0), ("first", 1)] {
        let restored = LookupTable::restore(clients(owner), saved.clone(), Vec::new(), 0, &mut |_| {});
        assert_eq!(restored.size(), expected);
    }
    node.run(|table, send| table.configure(clients("second"), 0, send));
    assert_eq!((node.server(), node.table.size()), (None, 0));
}

#[test]
fn a_stream_without_its_handshake_teaches_nothing() {
    let mut node = Node::new();
    node.tcp(1, false, &framed(&answer(SERVER)));
    assert_eq!(node.server(), None);
}

proptest! {
    #[test]
    fn segments_may_be_reordered_and_repeated(
        size in 1..40usize, order in Just(Vec::from_iter(0..120usize)).prop_shuffle(), initial in u32::MAX - 200..,
    ) {
        let (mut node, bytes) = (Node::new(), [framed(&answer([192, 0, 2, 9])), framed(&answer(SERVER))].concat());
        node.tcp(initial, true, &[]);
        for index in order {
            let Some(segment) = bytes.chunks(size).nth(index) else { continue };
            for _ in 0..=usize::from(index % 9 == 0) {
                node.tcp(initial.wrapping_add(1 + (index * size) as u32), false, segment);
            }
        }
        prop_assert_eq!(node.kernel.len(), 2);
    }

    #[test]
    fn damaged_answers_teach_at_most_one_address(changes in prop::collection::vec((0..49usize, any::<u8>()), 1..6), length in 0..60usize) {
        let (mut node, mut message) = (Node::new(), answer(SERVER));
        changes.into_iter().for_each(|(at, byte)| message[at] = byte);
        message.truncate(length);
        node.udp(&message);
        prop_assert!(node.kernel.len() <= 1);
    }
}

#[test]
fn a_resolver_that_loses_trust_loses_its_addresses() {
    let (mut node, mut changed) = (Node::new(), clients("first"));
    node.udp(&answer(SERVER));
    changed.values_mut().for_each(|settings| settings.trusted_resolvers = [].into());
    node.run(|table, send| table.configure(changed, 0, send));
    assert_eq!(node.server(), None);
}

#[test]
fn a_former_rule_keeps_its_addresses_while_the_kernel_has_it() {
    let (mut node, mut changed) = (Node::new(), clients("first"));
    node.udp(&answer(SERVER));
    changed.values_mut().for_each(|settings| settings.sets.clear());
    node.run(|table, send| table.configure(changed, 0, send));
    for (keeps, expected) in [(true, Some(false)), (false, None)] {
        node.table.keeps_former_rules = keeps;
        node.run(|table, send| table.expire(60_000, send));
        assert_eq!(node.server(), expected);
    }
}

#[test]
fn a_repair_adds_and_removes_elements() {
    let (mut node, orphan) = (Node::new(), IpAddr::from([192, 0, 2, 9]));
    node.udp(&answer(SERVER));
    node.kernel = [(orphan, false)].into();
    let found = [(LearnedAddress { set: 1, client: POD.into(), server: orphan }, false)];
    node.run(|table, send| table.repair(&found, send));
    assert_eq!(node.kernel, [(SERVER.into(), false)].into());
}
