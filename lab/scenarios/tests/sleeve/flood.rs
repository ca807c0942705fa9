//! Simulates unauthenticated clients that start handshakes with an agent and never finish them. All clients run inside the lab.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use tartan_handshake::{
    Ciphers, ClusterId, Config, Engine, Identity, Output, PasswordFile, PasswordKeys, PeerConfig,
};
use tartan_model::{Encryption, NodeId};
use tartan_scenarios::{Lab, Place, inside, outside_address};
use tartan_store::{Sqlite, cluster_id};

use crate::encryption::PORT;

/// Number of unauthenticated clients. Each has its own address.
pub(crate) const STRANGERS: u32 = 10_000;
/// Number of clients in one batch. Batches start at least `BATCH_INTERVAL` apart, because an agent reads 1,000 datagrams per 100 ms and
/// each client sends two.
const BATCH_SIZE: usize = 100;
const BATCH_INTERVAL: Duration = Duration::from_millis(25);
/// How long a client waits for an answer. It tries up to `TRIES` times.
const COOKIE_TIMEOUT: Duration = Duration::from_millis(200);
const TRIES: usize = 50;
/// Position of the handshake ID in a datagram. `COOKIE` is the length of a cookie in bytes.
const ID: Range<usize> = 3..11;
const COOKIE: usize = 32;

/// Starts a handshake with n1 from each unauthenticated client.
pub(crate) fn begin_handshakes(lab: &Lab) {
    lab.add_outside_addresses();
    let to = SocketAddr::new(Place::node(lab, "n1").address, PORT);
    let (call, place) = call(lab, to);
    let strangers: Vec<u32> = (0..STRANGERS).collect();
    for some in strangers.chunks(BATCH_SIZE) {
        let next = Instant::now() + BATCH_INTERVAL;
        let begin = |stranger: &u32| {
            let socket = UdpSocket::bind((outside_address(*stranger), 0)).unwrap();
            socket.connect(to).unwrap();
            socket.set_read_timeout(Some(COOKIE_TIMEOUT)).unwrap();
            let mut call = call.clone();
            call[ID].copy_from_slice(&u64::from(*stranger).to_be_bytes());
            socket.send(&call).unwrap();
            (socket, call)
        };
        let begun: Vec<_> = inside(&lab.netns("outside"), || some.iter().map(begin).collect());
        for (socket, mut call) in begun {
            let cookie = cookie(&socket, &call);
            call[place.clone()].copy_from_slice(&cookie);
            socket.send(&call).unwrap();
        }
        thread::sleep(next.saturating_duration_since(Instant::now()));
    }
}

/// Returns the cookie with which the agent answers the first handshake message. Resends the message after a timeout.
fn cookie(socket: &UdpSocket, call: &[u8]) -> [u8; COOKIE] {
    let mut answer = [0; 256];
    for _ in 0..TRIES {
        if let Ok(length) = socket.recv(&mut answer) {
            return answer[ID.end..length].try_into().expect("a cookie");
        }
        socket.send(call).unwrap();
    }
    panic!("the agent does not answer the handshake");
}

/// Builds the first handshake message of a client that knows the cluster ID but not the password. Returns the message and the
/// byte range of its cookie.
fn call(lab: &Lab, to: SocketAddr) -> (Vec<u8>, Range<usize>) {
    let store = Sqlite::open(&lab.file("store", "tartan.db")).unwrap();
    let cluster: ClusterId = cluster_id(&store, "unknown").unwrap().parse().unwrap();
    // The cookie comes after the handshake ID, two more bytes and the cluster's name.
    let place = ID.end + 2 + cluster.as_str().len();
    let password = PasswordFile::parse(b"a guess").unwrap();
    let config = Config {
        node: NodeId::from_bytes([1; 16]),
        identity: Identity::new([1; 32]),
        passwords: PasswordKeys::derive(&password, &cluster).unwrap(),
        cluster,
        ciphers: Ciphers::automatic(true),
        has_esp: false,
        accepts_unknown_addresses: false,
    };
    let now = Duration::from_secs(1);
    let mut engine = Engine::new(config, BTreeMap::new(), [1; 32], now);
    let peer = PeerConfig { address: Some(to), published: None, encryption: Encryption::Preferred };
    engine.set_peer(NodeId::from_bytes([2; 16]), Some(peer), now);
    engine.tick(now);
    let datagram = engine.take_outputs().into_iter().find_map(|output| match output {
        Output::Send(_, datagram) => Some(datagram),
        Output::Protect(_) | Output::Pin(..) => None,
    });
    (datagram.expect("a handshake message"), place..place + COOKIE)
}
