//! Helpers that test connectivity and report the source address that the server sees.

use std::io::Read;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use tartan_model::Family;
pub(crate) use tartan_scenarios::gateways::outside;
use tartan_scenarios::{Lab, inside, wait_until};

/// Timeout for a reply that is expected to arrive.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// Time to wait for a packet that must not arrive.
pub(crate) const NO_REPLY_WAIT: Duration = Duration::from_millis(300);

/// Returns the name that `nft` uses for the family, in table names and header matches.
pub(crate) fn nft_name(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => "ip",
        Family::Ipv6 => "ip6",
    }
}

/// Connects from the namespace `from` to `to` in the namespace `at`. Returns the source address and port that the server sees,
/// or `None` if the connection fails. `port` is the client's port, or 0 for any.
pub(crate) fn tcp_source(from: &Path, port: u16, at: &Path, to: IpAddr) -> Option<SocketAddr> {
    let listener = inside(at, || TcpListener::bind((to, 0))).expect("to listen");
    listener.set_nonblocking(true).expect("a nonblocking socket");
    let address = listener.local_addr().expect("an address");
    let stream = inside(from, || connect(address, port, REPLY_TIMEOUT))?;
    let caller = accept(&listener);
    drop(stream);
    Some(caller)
}

/// Sends one UDP datagram, and returns the source address that the receiver sees. Needs no return path.
pub(crate) fn udp_source(from: &Path, at: &Path, to: IpAddr, patience: Duration) -> Option<IpAddr> {
    let receiver = inside(at, || UdpSocket::bind((to, 0))).expect("a socket");
    receiver.set_read_timeout(Some(patience)).expect("a timeout");
    let any: IpAddr = if to.is_ipv4() { [0u8; 4].into() } else { [0u8; 16].into() };
    let sender = inside(from, || UdpSocket::bind((any, 0))).expect("a socket");
    // Ignore errors: a rejected datagram shows up as a receive timeout.
    let _ = sender.send_to(b"x", receiver.local_addr().expect("an address"));
    receiver.recv_from(&mut [0; 8]).ok().map(|(_, caller)| caller.ip())
}

/// Accepts a connection on a nonblocking listener, and returns the client's address. It has to poll, because the client's
/// `connect` returns before the last packet of the handshake arrives.
#[track_caller]
pub(crate) fn accept(listener: &TcpListener) -> SocketAddr {
    let mut caller = None;
    wait_until("the listener accepts a connection", REPLY_TIMEOUT, || {
        caller = listener.accept().ok().map(|(_, caller)| caller);
        caller.is_some()
    });
    caller.expect("a client")
}

fn connect(to: SocketAddr, port: u16, patience: Duration) -> Option<TcpStream> {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, bind, socket};
    use std::os::fd::AsRawFd;
    if port == 0 {
        return TcpStream::connect_timeout(&to, patience).ok();
    }
    let family = if to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let any: IpAddr = if to.is_ipv4() { [0u8; 4].into() } else { [0u8; 16].into() };
    let made = socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).expect("a socket");
    bind(made.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(any, port))).expect("a free port");
    nix::sys::socket::connect(made.as_raw_fd(), &SockaddrStorage::from(to)).ok()?;
    Some(TcpStream::from(made))
}

/// Connects from a namespace to the responder on a pod's port 80. Returns the pod's name and the client address that it saw.
pub(crate) fn ask(from: &Path, to: IpAddr, patience: Duration) -> Option<(String, IpAddr)> {
    ask_port(from, SocketAddr::new(to, 80), patience)
}

/// Like [`ask`], but connects to any port that is forwarded to the responder.
pub(crate) fn ask_port(from: &Path, to: SocketAddr, patience: Duration) -> Option<(String, IpAddr)> {
    let mut stream = inside(from, || connect(to, 0, patience))?;
    stream.set_read_timeout(Some(patience)).expect("a timeout");
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    let (name, caller) = text.trim().split_once(' ')?;
    Some((name.into(), caller.parse().ok()?))
}

/// Returns the name, node and address in `family` of each pod in the lab.
pub(crate) fn pods(lab: &Lab, family: Family) -> Vec<(String, String, IpAddr)> {
    let status = lab.lab(&["status", "-o", "json"]).ok().json();
    let pods = status["pods"].as_array().expect("a list").clone();
    let text = |value: &serde_json::Value| value.as_str().expect("text").to_owned();
    let row = |pod: &serde_json::Value| {
        let all = pod["addresses"].as_array().expect("a list").iter();
        let mut all = all.map(|address| text(address).parse::<IpAddr>().expect("an address"));
        let address = all.find(|address| Family::of(*address) == family).expect("one of the family");
        (text(&pod["name"]), text(&pod["node"]), address)
    };
    pods.iter().map(row).collect()
}

/// Returns the path of a pod's network namespace.
pub(crate) fn netns(lab: &Lab, pod: &str) -> std::path::PathBuf {
    lab.netns(&pod.replace('/', "_"))
}

/// Runs a space-separated command on a node, and returns its output. Panics if the command fails.
#[track_caller]
pub(crate) fn node(lab: &Lab, node: &str, words: &str) -> String {
    lab.on_node(node, &words.split(' ').collect::<Vec<_>>())
}
