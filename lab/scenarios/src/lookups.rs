//! A mock DNS server and its clients, for testing policy rules that match DNS names.
//!
//! If a name's first label ends with a number, as in `h7.example.test`, the server answers with the [`server_address`] for that
//! number. The text before the number can select a special answer:
//!
//! | Label | Answer |
//! |---|---|
//! | `alias7` | A CNAME record for `h7.cdn.test`, and its address |
//! | `stray7` | The address, but in a record for `h7.allowed.test`, which no CNAME record points to |
//! | `wrongid7` | The address, with an ID that differs from the query's |
//! | `many7` | [`MANY`] addresses, beginning with this one |
//! | `brief7` | The address with a TTL of 1 s |
//! | `silent7` | None |

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::thread;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use serde_json::{Value, json};
use tartan_model::{Cidr, Family};

use crate::{Lab, inside, outside_address};

/// The number of addresses in the answer for `many7`, large enough to need several IP fragments or TCP segments.
pub const MANY: u32 = 150;
/// The range of the IPv6 addresses in answers.
const IPV6_SERVERS: &str = "2001:db8:100::/64";
/// The IPv4 and IPv6 addresses of the lab's outside host, which runs the mock DNS server.
pub const RESOLVER: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
pub const RESOLVER_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 2));
/// Client timeouts: a long one for an answer or connection that is expected to succeed, and a short one for one that is
/// expected to fail.
pub const ALLOWED_TIMEOUT: Duration = Duration::from_secs(10);
pub const DENIED_TIMEOUT: Duration = Duration::from_millis(250);

impl Lab {
    /// Runs the mock DNS server on the outside host, and routes all addresses in its answers to that host.
    #[track_caller]
    pub fn serve_outside_names(&self) {
        self.add_outside_addresses();
        self.on_node("outside", &["ip", "route", "add", "local", IPV6_SERVERS, "dev", "lo"]);
        self.on_node("wire", &["ip", "route", "add", IPV6_SERVERS, "via", &RESOLVER_V6.to_string()]);
        for address in [RESOLVER, RESOLVER_V6] {
            serve_names(&self.netns("outside"), (address, 53).into());
        }
    }
}

/// Returns a Calico policy that allows the pods of an app to reach only DNS servers and these domain names.
pub fn only_names(app: &str, names: &[&str]) -> Value {
    let dns = |protocol| json!({"action": "Allow", "protocol": protocol, "destination": {"ports": [53]}});
    let egress = [dns("UDP"), dns("TCP"), json!({"action": "Allow", "destination": {"domains": names}})];
    let spec = json!({"selector": format!("app == '{app}'"), "types": ["Egress"], "egress": egress});
    json!({"apiVersion": "projectcalico.org/v3", "kind": "NetworkPolicy", "metadata": {"name": app}, "spec": spec})
}

/// Returns the address that the mock server answers for a name with this number.
pub fn server_address(family: Family, number: u32) -> IpAddr {
    match family {
        Family::Ipv4 => outside_address(number).into(),
        Family::Ipv6 => Ipv6Addr::from_bits(
            Ipv6Addr::new(0x2001, 0xdb8, 0x100, 0, 0, 0, 0, 1).to_bits() + u128::from(number),
        )
        .into(),
    }
}

fn name(text: &str) -> Name {
    Name::from_ascii(format!("{text}.")).expect("a DNS name")
}

/// Returns a query for a name's addresses of one family.
pub fn query(text: &str, family: Family, id: u16) -> Vec<u8> {
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    let kind = if family == Family::Ipv4 { RecordType::A } else { RecordType::AAAA };
    message.queries.push(Query::query(name(text), kind));
    message.to_vec().expect("a valid query")
}

/// Returns the mock server's answer to a query.
pub fn answer(query: &[u8]) -> Option<Vec<u8>> {
    let mut message = Message::from_vec(query).ok()?;
    let question = message.queries.first()?.clone();
    let label = String::from_utf8_lossy(question.name().iter().next()?).to_lowercase();
    let kind = label.trim_end_matches(char::is_numeric);
    let family = if question.query_type() == RecordType::A { Family::Ipv4 } else { Family::Ipv6 };
    let (mut owner, mut ttl, mut count) = (question.name().clone(), 300, 1);
    let number: Option<u32> = label.strip_prefix(kind)?.parse().ok();
    match (kind, number) {
        ("alias", Some(number)) => {
            let target = name(&format!("h{number}.cdn.test"));
            message.answers.push(Record::from_rdata(owner, ttl, RData::CNAME(CNAME(target.clone()))));
            owner = target;
        }
        ("stray", Some(number)) => owner = name(&format!("h{number}.allowed.test")),
        ("wrongid", _) => message.metadata.id ^= 1,
        ("many", _) => count = MANY,
        ("brief", _) => ttl = 1,
        ("silent", _) => return None,
        _ => {}
    }
    let addresses =
        number.into_iter().flat_map(|first| first..first + count).map(|it| server_address(family, it));
    message.answers.extend(addresses.map(|address| Record::from_rdata(owner.clone(), ttl, address.into())));
    message.metadata.message_type = MessageType::Response;
    message.metadata.recursion_available = true;
    message.to_vec().ok()
}

/// Runs the mock server in a network namespace, over UDP and TCP, until the process ends.
pub fn serve_names(netns: &Path, address: SocketAddr) {
    let socket = inside(netns, || UdpSocket::bind(address)).expect("a free port");
    thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            buffer.get(..length).and_then(answer).map(|answer| socket.send_to(&answer, client));
        }
    });
    serve_streams(netns, address, |mut stream| {
        loop {
            let query = read_message(&mut stream)?;
            answer(&query).map(|answer| write_message(&mut stream, &answer)).transpose()?;
        }
    });
}

/// Runs a TCP echo server on `port` of all addresses in a network namespace, until the process exits.
pub fn serve_echo(netns: &Path, port: u16) {
    serve_streams(netns, (Ipv6Addr::UNSPECIFIED, port).into(), |stream| {
        io::copy(&mut &stream, &mut &stream).map(drop)
    });
}

pub(crate) fn serve_streams(netns: &Path, address: SocketAddr, serve: fn(TcpStream) -> io::Result<()>) {
    let listener = inside(netns, || TcpListener::bind(address)).expect("a free port");
    nix::sys::socket::listen(&listener, nix::sys::socket::Backlog::MAXCONN).expect("a longer backlog");
    thread::spawn(move || {
        listener.incoming().flatten().for_each(|stream| drop(thread::spawn(move || serve(stream))))
    });
}

fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message).map(|()| message)
}

/// Writes a length-prefixed DNS message, split into several TCP segments.
fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.write_all(&(message.len() as u16).to_be_bytes())?;
    message.chunks(700).try_for_each(|chunk| stream.write_all(chunk))
}

/// A DNS client that uses one socket for all its queries.
#[derive(Debug)]
pub struct Stub {
    transport: Transport,
    id: u16,
}

#[derive(Debug)]
enum Transport {
    Udp(UdpSocket),
    Tcp(TcpStream),
}

impl Stub {
    /// Opens a UDP socket in the current thread's network namespace.
    pub fn udp(resolver: IpAddr, timeout: Duration) -> Stub {
        let socket = UdpSocket::bind((Cidr::everything(Family::of(resolver)).first(), 0)).expect("a socket");
        socket.connect((resolver, 53)).expect("a route to the resolver");
        socket.set_read_timeout(Some(timeout)).expect("a timeout");
        Stub { transport: Transport::Udp(socket), id: 0 }
    }

    /// Opens a TCP connection in the current thread's network namespace.
    pub fn tcp(resolver: IpAddr) -> Stub {
        let stream = TcpStream::connect_timeout(&(resolver, 53).into(), ALLOWED_TIMEOUT)
            .expect("the resolver accepts");
        stream.set_read_timeout(Some(ALLOWED_TIMEOUT)).expect("a timeout");
        Stub { transport: Transport::Tcp(stream), id: 0 }
    }

    /// Sends one query, and returns all addresses in the next answer, without checking its ID or names.
    ///
    /// # Errors
    /// Fails if no answer comes in time.
    pub fn resolve(&mut self, name: &str, family: Family) -> io::Result<Vec<IpAddr>> {
        self.id = self.id.wrapping_add(2);
        let query = query(name, family, self.id);
        let answer = match &mut self.transport {
            Transport::Udp(socket) => {
                let mut buffer = vec![0; 8192];
                socket.send(&query)?;
                let length = socket.recv(&mut buffer)?;
                buffer.truncate(length);
                buffer
            }
            Transport::Tcp(stream) => write_message(stream, &query).and_then(|()| read_message(stream))?,
        };
        let message = Message::from_vec(&answer).map_err(io::Error::other)?;
        Ok(message.answers.iter().filter_map(|record| record.data.ip_addr()).collect())
    }
}

/// Returns the number of SYN retransmissions in the current thread's network namespace.
pub fn repeated_syns() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/net/netstat").expect("the kernel's counters");
    let mut lines = text.lines().map(str::split_whitespace);
    let mut pairs = lines.next().expect("names").zip(lines.next().expect("values"));
    pairs
        .find(|(name, _)| *name == "TCPSynRetrans")
        .and_then(|(_, value)| value.parse().ok())
        .expect("the counter")
}
