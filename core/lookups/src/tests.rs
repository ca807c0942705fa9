use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use etherparse::PacketBuilder;
use hickory_proto::op::{Message as DnsMessage, MessageType, OpCode, Query};
use hickory_proto::rr::rdata::{CNAME, SRV};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use proptest::prelude::*;
use tartan_dataplane::lookups::Message;
use tartan_dataplane::lookups::learned::LearnedAddress;
use tartan_model::{NameMatch, NameSet};

use crate::{ClientSettings, Lifetime, LookupTable};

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
        self.run(|table, send| drop(table.observe(&packet, 0, send)));
    }

    fn tcp(&mut self, sequence: u32, is_syn: bool, bytes: &[u8]) {
        let (builder, mut packet) =
            (PacketBuilder::ipv4(RESOLVER, POD, 64).tcp(53, 4000, sequence, 1000).ack(1), Vec::new());
        if is_syn { builder.syn() } else { builder }.write(&mut packet, bytes).unwrap();
        self.run(|table, send| drop(table.observe(&packet, 0, send)));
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
        lifetime: Lifetime { grace_seconds: 600, renews: false },
        is_provisional: false,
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

impl Node {
    fn set_lifetime(&mut self, grace_seconds: u32, renews: bool, now: u64) {
        let mut all = clients("first");
        all.values_mut().for_each(|settings| settings.lifetime = Lifetime { grace_seconds, renews });
        self.run(|table, send| table.configure(all, now, send));
    }

    fn sweep(&mut self, is_connected: bool, now: u64) {
        let connected = BTreeSet::from_iter(is_connected.then_some([POD.into(), SERVER.into()]));
        self.run(|table, send| {
            table.sweep(&table.clients_to_sweep(now), &connected, now, send);
            table.expire(now, send);
        });
    }
}

#[test]
fn a_used_address_stays_allowed_until_it_is_idle_for_the_grace_period() {
    let mut node = Node::new();
    node.set_lifetime(600, true, 0);
    node.udp(&answer(SERVER));
    node.run(|table, send| table.expire(HOUR, send));
    assert_eq!(node.server(), Some(false), "the connections have not been read yet");
    node.sweep(true, HOUR);
    node.sweep(false, HOUR + 599_999);
    assert_eq!(node.server(), Some(false));
    assert!(node.table.of_address(POD.into(), SERVER.into(), HOUR)[0].is_renewed);
    node.sweep(false, HOUR + 600_000);
    node.sweep(true, HOUR + 605_000);
    assert_eq!(node.server(), Some(true));
}

#[test]
fn new_settings_apply_to_an_address_that_is_being_denied() {
    for (grace_seconds, renews) in [(86_400, false), (600, true)] {
        let mut node = Node::new();
        node.udp(&answer(SERVER));
        node.sweep(true, HOUR);
        node.table.note_denial(POD.into(), SERVER.into(), 2 * HOUR);
        node.sweep(false, 2 * HOUR);
        assert_eq!(node.server(), Some(true));
        node.set_lifetime(grace_seconds, renews, 2 * HOUR);
        assert_eq!(node.server(), Some(false));
        node.set_lifetime(600, false, 2 * HOUR);
        assert_eq!(node.server(), Some(true));
    }
}

fn with_record(question: &str, data: RData) -> DnsMessage {
    let name = Name::from_ascii(question).unwrap();
    let mut message = DnsMessage::new(1, MessageType::Response, OpCode::Query);
    message.queries.push(Query::query(name.clone(), data.record_type()));
    message.answers.push(Record::from_rdata(name, 30, data));
    message
}

#[test]
fn additional_records_count_only_for_allowed_targets() {
    let name = |text| Name::from_ascii(text).unwrap();
    for (target, owner, expected) in [
        ("db.example.com.", "db.example.com.", Some(false)),
        ("db.example.com.", "other.example.com.", None),
        ("db.example.org.", "db.example.org.", None),
    ] {
        let mut message =
            with_record("_db._tcp.example.com.", RData::SRV(SRV::new(0, 0, 5432, name(target))));
        message.additionals.push(Record::from_rdata(name(owner), 30, IpAddr::from(SERVER).into()));
        let mut node = Node::new();
        node.udp(&message.to_vec().unwrap());
        assert_eq!(node.server(), expected, "{target} {owner}");
    }
}

#[test]
fn a_trusted_alias_counts_for_later_answers_until_it_expires() {
    let alias = |name, target| {
        with_record(name, RData::CNAME(CNAME(Name::from_ascii(target).unwrap()))).to_vec().unwrap()
    };
    for (resolver, delay, expected) in
        [(RESOLVER, 30_000, Some(false)), (RESOLVER, HOUR, None), (SERVER, 0, None)]
    {
        let mut node = Node::new();
        for (from, now, message) in [
            (resolver, 0, alias("api.example.com.", "one.test.")),
            (RESOLVER, delay, alias("one.test.", "two.test.")),
            (RESOLVER, delay, answer_for(&["two", "test"], SERVER, 1)),
        ] {
            let mut packet = Vec::new();
            PacketBuilder::ipv4(from, POD, 64).udp(53, 4000).write(&mut packet, &message).unwrap();
            node.run(|table, send| drop(table.observe(&packet, now, send)));
        }
        assert_eq!(node.server(), expected, "{resolver:?} {delay}");
    }
}

#[test]
fn a_pod_gets_the_earlier_and_later_lookups_of_the_proxy_that_resolves_for_it() {
    let (proxy, pod) = (IpAddr::from(POD), IpAddr::from([10, 0, 0, 3]));
    let mut node = Node::new();
    node.udp(&answer(SERVER));
    let mut all = clients("first");
    all.insert(pod, ClientSettings { owner: "second".into(), addresses: vec![pod], ..all[&proxy].clone() });
    all.get_mut(&proxy).unwrap().addresses.push(pod);
    node.run(|table, send| table.configure(all, 0, send));
    node.udp(&answer([192, 0, 2, 2]));
    for server in [SERVER, [192, 0, 2, 2]] {
        assert!(!node.table.of_address(pod, server.into(), 0).is_empty(), "{server:?}");
    }
}
