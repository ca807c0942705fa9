//! Fuzz test for the packets from which the agent learns pods' DNS lookups. A panic there would end the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use etherparse::PacketBuilder;
use tartan_dataplane::lookups::Message;
use tartan_lookups::{ClientSettings, Lifetime, LookupTable};
use tartan_model::{NameMatch, NameSet};

const PODS: [&str; 2] = ["10.0.0.2", "fd00::2"];
const RESOLVERS: [&str; 2] = ["10.96.0.10", "fd96::a"];
/// An answer for api.example.com, with compressed names: a CNAME record, an A record and an AAAA record.
const ANSWER: &[u8] = b"\0\x01\x81\x80\0\x01\0\x03\0\0\0\0\x03api\x07example\x03com\0\0\x01\0\x01\
    \xc0\x0c\0\x05\0\x01\0\0\0\x1e\0\x06\x03cdn\xc0\x10\
    \xc0\x2d\0\x01\0\x01\0\0\0\x1e\0\x04\xc0\0\x02\x01\
    \xc0\x2d\0\x1c\0\x01\0\0\0\x1e\0\x10\x20\x01\x0d\xb8\0\0\0\0\0\0\0\0\0\0\0\x01";

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Returns the packets that carry a DNS message. The bits of `form` choose the family, the protocol and the segments.
fn packets(form: u8, message: &[u8]) -> Vec<Vec<u8>> {
    let family = usize::from(form & 1);
    let ip = || match (address(RESOLVERS[family]), address(PODS[family])) {
        (IpAddr::V4(from), IpAddr::V4(to)) => PacketBuilder::ipv4(from.octets(), to.octets(), 64),
        (IpAddr::V6(from), IpAddr::V6(to)) => PacketBuilder::ipv6(from.octets(), to.octets(), 64),
        _ => panic!("both lists have the same order"),
    };
    let mut packets = vec![Vec::new()];
    if form & 2 == 0 {
        ip().udp(53, 4000).write(&mut packets[0], message).unwrap();
        return packets;
    }
    // The sequence numbers wrap around within the message.
    let mut sequence = u32::MAX - 20;
    ip().tcp(53, 4000, sequence - 1, 1000).syn().ack(1).write(&mut packets[0], &[]).unwrap();
    let stream = [&(message.len() as u16).to_be_bytes(), message].concat();
    for segment in stream.chunks(1 + 4 * usize::from(form >> 3)) {
        let mut packet = Vec::new();
        ip().tcp(53, 4000, sequence, 1000).ack(1).write(&mut packet, segment).unwrap();
        packets.push(packet);
        sequence = sequence.wrapping_add(segment.len() as u32);
    }
    if form & 4 != 0 {
        packets[1..].reverse();
    }
    packets
}

/// Returns the servers that the packets allow for a pod with a rule for `*.example.com`, and checks that all of them expire.
fn allowed_by(packets: &[Vec<u8>], trusted: &[&str]) -> BTreeSet<IpAddr> {
    let ranges = [("0.0.0.0", "255.255.255.255"), ("::", "ffff::")]
        .map(|(first, last)| (address(first), address(last)));
    let names = NameMatch::new(["*.example.com".parse().unwrap()], ranges.into());
    let settings = ClientSettings {
        owner: "pod".into(),
        addresses: PODS.map(address).into(),
        sets: vec![Arc::new(NameSet { id: 1, alternatives: [Arc::new(names)].into() })],
        trusted_resolvers: trusted.iter().copied().map(address).collect(),
        pools: [].into(),
        lifetime: Lifetime { grace_seconds: 600, renews: false },
        is_provisional: false,
    };
    let mut table = LookupTable::default();
    table.configure(BTreeMap::from(PODS.map(|pod| (address(pod), settings.clone()))), 0, &mut |_| {});
    let mut allowed = BTreeSet::new();
    let mut ended = BTreeSet::new();
    let mut send = |message| match message {
        Message::Allow(learned) => {
            assert_eq!(learned.client.is_ipv4(), learned.server.is_ipv4());
            allowed.insert(learned.server);
        }
        Message::Expire(learned) | Message::Remove(learned) => {
            ended.insert(learned.server);
        }
        _ => {}
    };
    for packet in packets {
        table.observe(packet, 0, &mut send);
    }
    table.expire(u64::MAX / 2, &mut send);
    assert_eq!(allowed, ended);
    allowed
}

#[test]
fn answers() {
    for form in 0..=u8::MAX {
        assert!(allowed_by(&packets(form, ANSWER), &RESOLVERS).contains(&address("192.0.2.1")), "{form}");
    }
    bolero::check!().for_each(|input: &[u8]| {
        let [form, damages, rest @ ..] = input else { return };
        // Random bytes are hardly ever an answer, so they also serve as changes to valid packets.
        let mut damaged = packets(*form, ANSWER);
        for change in rest.as_chunks::<3>().0.iter().take(usize::from(damages % 8)) {
            let index = usize::from(change[0]) % damaged.len();
            let position = usize::from(change[1]) % damaged[index].len();
            damaged[index][position] = change[2];
        }
        for packets in [damaged, packets(*form, &rest[..rest.len().min(4096)]), vec![rest.to_vec()]] {
            allowed_by(&packets, &RESOLVERS);
            assert_eq!(allowed_by(&packets, &[]), BTreeSet::new());
        }
    });
}
