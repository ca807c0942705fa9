//! The link between the router under test and its BGP peers, and the routes that the peers announce.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};
use tartan_bgp::{
    Attributes, Capabilities, Community, Decoding, Frame, Message, Open, Segment, encode_updates,
};
use tartan_kernel::netns;
use tartan_model::{Cidr, Family};
use tartan_scenarios::inside;

/// Number of peers, and number of routes that each peer announces.
pub(crate) const PEERS: usize = 10;
pub(crate) const ROUTES: usize = 100_000;
/// Number of prefixes that share the same path attributes.
const SHARED: usize = 5;
/// The router's address and AS number.
pub(crate) const ROUTER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 1));
pub(crate) const ROUTER_AS: u32 = 65001;

/// Returns the address and the AS number of a peer.
pub(crate) fn source(peer: usize) -> (Ipv4Addr, u32) {
    (Ipv4Addr::new(10, 9, 0, 201 + peer as u8), 65100 + peer as u32)
}

/// Two connected network namespaces: one for the router, and one for all peers. Both are deleted on drop.
pub(crate) struct Link([String; 2]);

/// A peer's UPDATE messages, encoded before the measurement starts.
pub(crate) struct Feed(Vec<u8>);

impl Link {
    pub(crate) fn new() -> Link {
        let link = Link([1, 2].map(|number| format!("tartan-test-feeds-{}-{number}", std::process::id())));
        let [router, peers] = &link.0;
        link.0.iter().for_each(|name| drop(netns::create(name).expect("a namespace")));
        ip(&format!("-n {router} link add eth0 type veth peer name eth0 netns {peers}"));
        ip(&format!("-n {router} address add {ROUTER}/24 dev eth0"));
        (0..PEERS).for_each(|peer| ip(&format!("-n {peers} address add {}/24 dev eth0", source(peer).0)));
        link.0.iter().for_each(|name| ip(&format!("-n {name} link set eth0 up")));
        link
    }

    /// Returns a command that runs in the router's namespace.
    pub(crate) fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.0[0]]).args(words).stderr(Stdio::null());
        command
    }

    /// Establishes a session from each peer, as soon as the router listens.
    pub(crate) fn connect(&self) -> Vec<TcpStream> {
        let peers: PathBuf = Path::new(netns::DIRECTORY).join(&self.0[1]);
        inside(&peers, || (0..PEERS).map(begin).collect())
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.0.iter().for_each(|name| drop(netns::remove(name)));
    }
}

impl Feed {
    /// Encodes a peer's routes. If `is_same` is true, all peers announce the same prefixes. Otherwise each has its own.
    pub(crate) fn new(peer: usize, is_same: bool) -> Feed {
        let (address, asn) = source(peer);
        let first = if is_same { 0 } else { peer * ROUTES };
        let how = Decoding { four_byte_as: true, ..Decoding::default() };
        let mut bytes = Vec::new();
        for number in (0..ROUTES).step_by(SHARED) {
            let prefixes: Vec<Cidr> = (number..number + SHARED).map(|route| prefix(first + route)).collect();
            let number = number as u32;
            let path = vec![asn, 100_000 + number % 977, 200_000 + number % 7919, 300_000 + number];
            let attributes = Attributes {
                as_path: vec![Segment::Sequence(path)],
                communities: vec![Community((asn << 16) | 1), Community((asn << 16) | (number % 100))],
                ..Attributes::own(address.into())
            };
            bytes.extend(encode_updates(&[], &[(Arc::new(attributes), prefixes)], &how));
        }
        Feed(bytes)
    }

    pub(crate) fn send(&self, stream: &mut TcpStream) {
        stream.write_all(&self.0).expect("a router that reads");
    }
}

/// Returns the /24 prefix with this index, counting from 20.0.0.0.
fn prefix(number: usize) -> Cidr {
    Cidr::containing(Ipv4Addr::from((20 << 24) + number as u32 * 256).into(), 24).expect("a prefix")
}

/// Establishes a session, retrying until the router accepts it.
fn begin(peer: usize) -> TcpStream {
    let start = Instant::now();
    loop {
        match greet(peer) {
            Ok(stream) => return stream,
            Err(error) => assert!(start.elapsed() < Duration::from_secs(10), "no session: {error}"),
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Connects, and waits until the session is established.
fn greet(peer: usize) -> io::Result<TcpStream> {
    let (address, asn) = source(peer);
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(address.into(), 0).into())?;
    socket.connect(&SocketAddr::new(ROUTER, 179).into())?;
    let mut stream = TcpStream::from(socket);
    let capabilities =
        Capabilities { families: [Family::Ipv4].into(), asn: Some(asn), ..Capabilities::default() };
    let open = Open { asn, hold_time: 240, router_id: address, capabilities };
    let greeting = [Message::Open.encode(&open.encode()), Message::Keepalive.encode(&[])].concat();
    stream.write_all(&greeting)?;
    let mut received = Vec::new();
    loop {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        received.extend(byte);
        match Frame::read(&received).expect("a message").map(|frame| frame.message) {
            Some(Message::Keepalive) => return Ok(stream),
            // Skip the router's OPEN message.
            Some(_) => received.clear(),
            None => {}
        }
    }
}

fn ip(words: &str) {
    let done = Command::new("ip").args(words.split(' ')).status().expect("the program ip");
    assert!(done.success(), "ip {words}");
}
