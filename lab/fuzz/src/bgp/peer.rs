//! An in-memory test harness: a BGP speaker with two peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use tartan_bgp::{
    Capabilities, ConnectionId, Decoding, Export, Frame, GracefulRestart, Message, Open, Output, PathReport,
    PeerConfig, SessionInput, Speaker, SpeakerConfig, Update,
};
use tartan_model::{Cidr, Family};

const OWN_AS: u32 = 65001;
/// The AS number of the hostile peer in eBGP sessions.
pub(super) const PEER_AS: u32 = 65002;
const LISTENER_AS: u32 = 65003;
const PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 2));
const LISTENER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 3));
/// The prefix limit of each peer. The UPDATEs under test stay below it.
const MAX_PREFIXES: usize = 8;

/// A BGP speaker with two peers: a hostile peer that may send anything, and a listener that only receives. These invariants are
/// checked after each step:
///
/// - The speaker only uses connections that are open, and sends whole messages.
/// - The routes that the speaker has reported are the routes that its table selects.
/// - The UPDATEs that the speaker sends to the listener are well-formed.
/// - No peer exceeds its prefix limit.
pub(super) struct SpeakerHarness {
    speaker: Speaker,
    now: Duration,
    /// The open connections, each with its peer's address.
    open: BTreeMap<ConnectionId, IpAddr>,
    next_id: u64,
    /// True if the speaker has requested a connection to the hostile peer.
    is_connect_requested: bool,
    /// The reported next hops of each prefix, with the peers that announce them.
    routes: BTreeMap<Cidr, BTreeSet<(IpAddr, IpAddr)>>,
    /// The error codes of the NOTIFICATION messages sent to the hostile peer.
    pub(super) notification_codes: Vec<u8>,
}

impl SpeakerHarness {
    pub(super) fn new(how: &Decoding) -> SpeakerHarness {
        let router_id = Ipv4Addr::new(1, 1, 1, 1);
        let config = SpeakerConfig {
            asn: OWN_AS,
            router_id,
            cluster_id: router_id,
            addresses: BTreeSet::from([
                IpAddr::from([10, 9, 0, 1]),
                IpAddr::from([0xfd09, 0, 0, 0, 0, 0, 0, 1]),
            ]),
            hold_time: 90,
            restart_time: 120,
        };
        let mut line = SpeakerHarness {
            speaker: Speaker::new(config, false, 1),
            now: Duration::ZERO,
            open: BTreeMap::new(),
            next_id: 0,
            is_connect_requested: false,
            routes: BTreeMap::new(),
            notification_codes: Vec::new(),
        };
        let own = ["10.0.0.0/16", "fd00::/16"].map(|prefix| (prefix.parse::<Cidr>().unwrap(), Vec::new()));
        line.speaker.set_own(own.into());
        let peer = PeerConfig { advertise: Export::All, ..PeerConfig::new(asn(how), MAX_PREFIXES) };
        let listener = PeerConfig { asn: LISTENER_AS, is_passive: true, ..peer.clone() };
        line.speaker.set_peers(&BTreeMap::from([(PEER, peer), (LISTENER, listener)]), line.now);
        let connection = line.connect(LISTENER, SessionInput::Accepted);
        let capabilities =
            Capabilities { families: Family::ALL.into(), asn: Some(LISTENER_AS), ..Capabilities::default() };
        // With a hold time of 0, the listener does not need to send keepalives.
        let router_id = Ipv4Addr::new(3, 3, 3, 3);
        let open = Open { asn: LISTENER_AS, hold_time: 0, router_id, capabilities };
        line.handle(LISTENER, SessionInput::Received(connection, &greeting(&open)));
        line
    }

    /// Opens a connection from the hostile peer to the speaker.
    pub(super) fn accept(&mut self) -> ConnectionId {
        self.connect(PEER, SessionInput::Accepted)
    }

    /// Makes the hostile peer accept or refuse the speaker's pending connection attempt, if there is one.
    pub(super) fn answer(&mut self, is_taken: bool) {
        if std::mem::take(&mut self.is_connect_requested) {
            if is_taken {
                self.connect(PEER, SessionInput::Connected);
            } else {
                self.handle(PEER, SessionInput::NotConnected("it does not answer"));
            }
        }
    }

    /// Sends a valid OPEN and KEEPALIVE from the hostile peer.
    pub(super) fn open_session(&mut self, connection: ConnectionId, how: &Decoding) {
        let families = Family::ALL.map(|family| (family, true)).into();
        let capabilities = Capabilities {
            families: Family::ALL.into(),
            route_refresh: true,
            enhanced_refresh: true,
            ipv4_by_ipv6: how.ipv4_by_ipv6,
            asn: how.four_byte_as.then_some(asn(how)),
            graceful_restart: Some(GracefulRestart { seconds: 120, families, ..GracefulRestart::default() }),
            ..Capabilities::default()
        };
        let open = Open { asn: asn(how), hold_time: 90, router_id: Ipv4Addr::new(2, 2, 2, 2), capabilities };
        self.send_from_peer(connection, &greeting(&open));
    }

    pub(super) fn send_from_peer(&mut self, connection: ConnectionId, bytes: &[u8]) {
        self.handle(PEER, SessionInput::Received(connection, bytes));
    }

    pub(super) fn close(&mut self, connection: ConnectionId) {
        self.open.remove(&connection);
        self.handle(PEER, SessionInput::Closed(connection));
    }

    /// Returns one of the open connections to the hostile peer, selected by `number` modulo their count.
    pub(super) fn connection(&self, number: usize) -> Option<ConnectionId> {
        let all = self.open.iter().filter(|(_, peer)| **peer == PEER).map(|(id, _)| *id);
        let all: Vec<ConnectionId> = all.collect();
        all.get(number.checked_rem(all.len())?).copied()
    }

    pub(super) fn wait(&mut self, seconds: usize) {
        self.now += Duration::from_secs(seconds as u64);
        self.speaker.tick(self.now);
        let deadline = self.speaker.deadline();
        assert!(
            deadline.is_none_or(|at| at > self.now),
            "deadline {deadline:?} has already passed at {:?}",
            self.now
        );
        self.check();
    }

    /// Returns the paths that the hostile peer has announced.
    pub(super) fn paths(&self) -> impl Iterator<Item = PathReport> {
        self.speaker.table().report(None).filter(|path| path.peer == PEER)
    }

    /// Opens a connection to `peer`, and notifies the speaker with `input`.
    fn connect(&mut self, peer: IpAddr, input: fn(ConnectionId) -> SessionInput<'static>) -> ConnectionId {
        self.next_id += 1;
        let connection = ConnectionId(self.next_id);
        self.open.insert(connection, peer);
        self.handle(peer, input(connection));
        connection
    }

    fn handle(&mut self, peer: IpAddr, input: SessionInput<'_>) {
        assert!(self.speaker.handle(peer, input, self.now), "{peer} is a peer");
        self.check();
    }

    /// Processes the speaker's outputs, and asserts the invariants.
    fn check(&mut self) {
        for output in self.speaker.take_outputs() {
            match output {
                Output::Connect(peer) => {
                    assert_eq!(peer, PEER, "the speaker must not connect to the passive listener");
                    self.is_connect_requested = true;
                }
                Output::Send(connection, bytes) => {
                    let peer = *self.open.get(&connection).expect("an open connection");
                    self.read(peer, &bytes);
                }
                Output::Close(connection) => assert!(self.open.remove(&connection).is_some()),
                Output::Route(prefix, route) if route.next_hops.is_empty() => {
                    self.routes.remove(&prefix);
                }
                Output::Route(prefix, route) => {
                    drop(self.routes.insert(prefix, route.next_hops.into_iter().collect()))
                }
                Output::Settled => {}
            }
        }
        let mut used: BTreeMap<Cidr, BTreeSet<(IpAddr, IpAddr)>> = BTreeMap::new();
        for path in self.speaker.table().report(None).filter(|path| path.rejection.is_none()) {
            used.entry(path.prefix).or_default().insert((path.peer, path.next_hop));
        }
        assert_eq!(self.routes, used);
        assert!(self.speaker.peers().all(|peer| peer.received <= MAX_PREFIXES));
    }

    fn read(&mut self, peer: IpAddr, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let frame = Frame::read(bytes).unwrap().expect("a whole message");
            match frame.message {
                Message::Notification if peer == PEER => self.notification_codes.push(frame.body[0]),
                Message::Update if peer == LISTENER => {
                    let how = Decoding { four_byte_as: true, ..Decoding::default() };
                    assert_eq!(Update::decode(frame.body, &how).unwrap().malformed, None);
                }
                _ => {}
            }
            bytes = &bytes[frame.length..];
        }
    }
}

/// Returns the hostile peer's AS number.
fn asn(how: &Decoding) -> u32 {
    if how.is_internal { OWN_AS } else { PEER_AS }
}

fn greeting(open: &Open) -> Vec<u8> {
    [Message::Open.encode(&open.encode()), Message::Keepalive.encode(&[])].concat()
}
