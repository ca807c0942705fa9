//! Replays sessions recorded with real routers, and compares the speaker's output with snapshots.
//!
//! `cargo test -p tartan-io-bgp --test routers record -- --ignored` writes the recordings to `tests/recorded`, and `cargo xtask
//! bless` updates the snapshots. Each line has the milliseconds since the speaker started, a connection ID, and the router's
//! action: connecting from an address, sending a message (its type and body), or closing the connection.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use tartan_bgp::{ConnectionId, Frame, Message, Output, PeerConfig, SessionInput, Speaker, SpeakerConfig};
use tartan_model::{Cidr, Family};

const TYPES: [Message; 5] =
    [Message::Open, Message::Update, Message::Notification, Message::Keepalive, Message::RouteRefresh];

/// A speaker, and a transcript of its inputs and outputs.
struct Replay {
    speaker: Speaker,
    text: String,
}

#[test]
fn bird() {
    assert_same("bird");
}

#[test]
fn frr() {
    assert_same("frr");
}

#[test]
fn gobgp() {
    assert_same("gobgp");
}

#[test]
fn exabgp() {
    assert_same("exabgp");
}

fn assert_same(name: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded").join(name).with_extension("txt");
    let recording = std::fs::read_to_string(&path).unwrap_or_else(|error| {
        panic!(
            "no recorded session with {name} at {}: {error}\n  record it, as root: \
             cargo test -p tartan-io-bgp --test routers record -- --ignored",
            path.display()
        )
    });
    let mut replay = Replay { speaker: speaker(), text: String::new() };
    let mut peers = BTreeMap::new();
    for line in recording.lines().filter(|line| !line.starts_with('#')) {
        replay.take_line(line, &mut peers);
    }
    assert!(!peers.is_empty(), "{}: the router never connected", path.display());
    insta::assert_snapshot!(name, replay.text);
}

/// Returns a speaker configured as in the recorder: one passive session for each address family, with a router in AS 65002.
fn speaker() -> Speaker {
    let router_id = Ipv4Addr::new(10, 9, 0, 1);
    let addresses: [IpAddr; 2] = ["10.9.0.1", "fd09::1"].map(|address| address.parse().unwrap());
    let config = SpeakerConfig {
        asn: 65001,
        router_id,
        cluster_id: router_id,
        addresses: addresses.into(),
        hold_time: 9,
        restart_time: 120,
    };
    let mut speaker = Speaker::new(config, false, 1);
    let own: [Cidr; 2] = ["10.1.0.0/24", "fd01::/64"].map(|prefix| prefix.parse().unwrap());
    speaker.set_own(own.map(|prefix| (prefix, Vec::new())).into());
    let peers = ["10.9.0.2", "fd09::2"].map(|address| {
        let address: IpAddr = address.parse().unwrap();
        let families = BTreeSet::from([Family::of(address)]);
        (address, PeerConfig { is_passive: true, families, ..PeerConfig::new(65002, 100) })
    });
    speaker.set_peers(&peers.into(), Duration::ZERO);
    speaker
}

impl Replay {
    /// Replays one line of a recording. `peers` maps each connection to its peer's address.
    fn take_line(&mut self, line: &str, peers: &mut BTreeMap<ConnectionId, IpAddr>) {
        let words: Vec<&str> = line.split(' ').collect();
        let [time, connection, what, rest @ ..] = words.as_slice() else { panic!("not a step: {line}") };
        let now = Duration::from_millis(time.parse().unwrap());
        while let Some(due) = self.speaker.deadline().filter(|due| *due <= now) {
            self.speaker.tick(due);
            self.tell(&format!("{} it is time", due.as_millis()));
        }
        let connection = ConnectionId(connection.parse().unwrap());
        match (*what, rest) {
            ("connects", [address]) => {
                let peer: IpAddr = address.parse().unwrap();
                peers.insert(connection, peer);
                self.speaker.handle(peer, SessionInput::Accepted(connection), now);
            }
            ("closes", []) => {
                self.speaker.handle(peers[&connection], SessionInput::Closed(connection), now);
            }
            (name, body) => {
                let message = TYPES.into_iter().find(|message| format!("{message:?}") == name);
                let bytes = message.expect("a known message type").encode(&bytes(body.concat().as_str()));
                self.speaker.handle(peers[&connection], SessionInput::Received(connection, &bytes), now);
            }
        }
        self.tell(line);
    }

    /// Appends `cause` to the transcript, followed by the speaker's pending outputs.
    fn tell(&mut self, cause: &str) {
        writeln!(self.text, "{cause}").unwrap();
        for output in self.speaker.take_outputs() {
            match output {
                Output::Connect(peer) => writeln!(self.text, "  connect to {peer}").unwrap(),
                Output::Send(ConnectionId(id), bytes) => {
                    let mut rest = bytes.as_slice();
                    while let Some(frame) = Frame::read(rest).unwrap() {
                        let body: String = frame.body.iter().map(|byte| format!("{byte:02x}")).collect();
                        writeln!(self.text, "  send {id} {:?} {body}", frame.message).unwrap();
                        rest = rest.get(frame.length..).unwrap();
                    }
                }
                Output::Close(ConnectionId(id)) => writeln!(self.text, "  close {id}").unwrap(),
                Output::Route(prefix, route) => {
                    let next_hops: BTreeMap<IpAddr, IpAddr> = route.next_hops.into_iter().collect();
                    writeln!(self.text, "  route {prefix} by {next_hops:?}").unwrap();
                    for path in self.speaker.table().report(Some(prefix)) {
                        writeln!(self.text, "    {:?}", path.attributes).unwrap();
                    }
                }
                Output::Settled => writeln!(self.text, "  settled").unwrap(),
            }
        }
    }
}

fn bytes(hex: &str) -> Vec<u8> {
    let (pairs, rest) = hex.as_bytes().as_chunks::<2>();
    assert!(rest.is_empty(), "half a byte at the end of {hex}");
    pairs.iter().map(|pair| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap()).collect()
}
