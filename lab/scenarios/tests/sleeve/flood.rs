//! Strangers who begin handshakes with an agent, and never finish them. All of them live in the lab.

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

/// How many there are, each with an address of its own.
pub(crate) const STRANGERS: u32 = 10_000;
/// How many begin together, and how long the next ones wait at least: an agent reads 1,000 datagrams in 100 ms, and each sends two.
const TOGETHER: usize = 100;
const PACE: Duration = Duration::from_millis(25);
/// How long a stranger waits for an answer, and how often it asks.
const PATIENCE: Duration = Duration::from_millis(200);
const TRIES: usize = 50;
/// Where datagrams have the id of their handshake, and how long cookies are.
const ID: Range<usize> = 3..11;
const COOKIE: usize = 32;

/// Has all strangers begin a handshake with n1.
pub(crate) fn begin_handshakes(lab: &Lab) {
    lab.add_outside_addresses();
    let to = SocketAddr::new(Place::node(lab, "n1").address, PORT);
    let (call, place) = call(lab, to);
    let strangers: Vec<u32> = (0..STRANGERS).collect();
    for some in strangers.chunks(TOGETHER) {
        let next = Instant::now() + PACE;
        let begin = |stranger: &u32| {
            let socket = UdpSocket::bind((outside_address(*stranger), 0)).unwrap();
            socket.connect(to).unwrap();
            socket.set_read_timeout(Some(PATIENCE)).unwrap();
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

/// Waits for the cookie that a call is answered by.
fn cookie(socket: &UdpSocket, call: &[u8]) -> [u8; COOKIE] {
    let mut answer = [0; 256];
    for _ in 0..TRIES {
        if let Ok(length) = socket.recv(&mut answer) {
            return answer[ID.end..length].try_into().expect("a cookie");
        }
        socket.send(call).unwrap();
    }
    panic!("nobody answers a call");
}

/// The first message of a handshake by somebody who knows the cluster and not its password, and the place of its cookie.
fn call(lab: &Lab, to: SocketAddr) -> (Vec<u8>, Range<usize>) {
    let store = Sqlite::open(&lab.file("store", "tartan.db")).unwrap();
    let cluster: ClusterId = cluster_id(&store, "unknown").unwrap().parse().unwrap();
    // Behind the id, two bytes and the cluster's name.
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
    (datagram.expect("a call"), place..place + COOKIE)
}
