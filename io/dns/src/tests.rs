//! Tests the DNS server on loopback addresses, with mock upstream resolvers.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::{Condvar, Mutex};
use std::time::Instant;

use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use nix::net::if_::if_nametoindex;
use nix::sched::{CloneFlags, unshare};
use tempfile::TempDir;

use super::*;

const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 53, 1));
/// The addresses of the mock resolvers.
const RESOLVERS: [&str; 2] = ["127.0.53.2", "127.0.53.3"];
/// The addresses of clients in Tartan networks. Any other client is a guest.
const MEMBER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 53, 10));
const INTERNAL: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 53, 11));
/// Timeout for every wait in these tests.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A mock directory with three containers. The name `client` resolves to the client's address, and lookups of `slow` block
/// until `open` is called.
#[derive(Default)]
struct Containers {
    is_open: Mutex<bool>,
    opened: Condvar,
}

impl Containers {
    fn open(&self) {
        *self.is_open.lock().unwrap() = true;
        self.opened.notify_all();
    }
}

impl Directory for Containers {
    fn client(&self, address: IpAddr) -> Client {
        match address {
            MEMBER => Client::Member,
            INTERNAL => Client::InternalMember,
            _ => Client::Guest,
        }
    }

    fn addresses(&self, name: &str, client: IpAddr, _: Health) -> Result<Vec<IpAddr>, LookupUnavailable> {
        Ok(match name {
            "web" | "www.example.org" => vec!["10.244.1.2".parse().unwrap(), "fd00::2".parse().unwrap()],
            "crowd" => (0..200).map(|last| Ipv4Addr::new(10, 244, 2, last).into()).collect(),
            "slow" | "slow.example.org" => {
                drop(self.opened.wait_while(self.is_open.lock().unwrap(), |is_open| !*is_open).unwrap());
                vec!["10.244.1.3".parse().unwrap()]
            }
            "client" => vec![client],
            "later" => return Err(LookupUnavailable),
            _ => Vec::new(),
        })
    }

    fn owner(&self, address: IpAddr, _client: IpAddr) -> Result<Owner, LookupUnavailable> {
        Ok(match address.to_string().as_str() {
            "10.244.1.2" | "fd00::2" => Owner::Container("web".into()),
            "10.244.1.9" => Owner::Nobody,
            _ => Owner::Outside,
        })
    }
}

/// A running server, and a free port for its mock resolvers.
struct Fixture {
    port: u16,
    own: Ports,
    containers: Arc<Containers>,
    folder: TempDir,
    /// Keeps other tests from choosing the same port.
    _reservation: UdpSocket,
    _server: NameServer,
}

impl Fixture {
    fn start(resolver: &str) -> Fixture {
        let folder = tempfile::tempdir().unwrap();
        write_resolver(folder.path(), resolver);
        let containers = Arc::new(Containers::default());
        let reservation = UdpSocket::bind((OWN, 0)).unwrap();
        let port = reservation.local_addr().unwrap().port();
        let settings = Settings {
            port,
            resolv_conf: folder.path().join("resolv.conf"),
            look: Duration::from_millis(10),
            questions: Limit { total: 8, per_client: 2 },
            connections: Limit { total: 8, per_client: 2 },
        };
        let server = NameServer::start_with(settings, &[OWN], containers.clone()).unwrap();
        Fixture {
            port,
            own: server.ports()[0],
            containers,
            folder,
            _reservation: reservation,
            _server: server,
        }
    }

    fn send_from(&self, client: IpAddr, query: &[u8]) -> UdpSocket {
        let client = UdpSocket::bind((client, 0)).unwrap();
        client.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        client.send_to(query, (OWN, self.own.udp)).unwrap();
        client
    }

    fn send(&self, name: &str, kind: RecordType) -> UdpSocket {
        self.send_from(Ipv4Addr::LOCALHOST.into(), &question(name, kind))
    }

    fn ask_as(&self, client: IpAddr, name: &str) -> Message {
        receive(&self.send_from(client, &question(name, RecordType::A)))
    }

    fn ask(&self, name: &str, kind: RecordType) -> Message {
        receive(&self.send(name, kind))
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect((OWN, self.own.tcp)).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream
    }
}

fn write_resolver(folder: &Path, address: &str) {
    std::fs::write(folder.join("new"), format!("search example.org\nnameserver {address}\n")).unwrap();
    std::fs::rename(folder.join("new"), folder.join("resolv.conf")).unwrap();
}

fn question(name: &str, kind: RecordType) -> Vec<u8> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message.to_vec().unwrap()
}

fn receive(client: &UdpSocket) -> Message {
    let mut buffer = [0; 4096];
    let length = client.recv(&mut buffer).unwrap();
    Message::from_vec(&buffer[..length]).unwrap()
}

fn ask_over_tcp(stream: &mut TcpStream, name: &str) -> Message {
    let question = question(name, RecordType::A);
    let length = u16::try_from(question.len()).unwrap();
    stream.write_all(&[length.to_be_bytes().as_slice(), &question].concat()).unwrap();
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let mut answer = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut answer).unwrap();
    Message::from_vec(&answer).unwrap()
}

fn addresses(message: &Message) -> Vec<String> {
    message.answers.iter().map(|record| record.data.to_string()).collect()
}

/// Starts a mock resolver that turns each query into a response, applies `edit` to it, and sends it. It runs until the tests
/// end.
fn resolve_by(at: &str, port: u16, edit: impl Fn(&mut Message) + Send + 'static) {
    let socket = UdpSocket::bind((at, port)).unwrap();
    thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let mut message = Message::from_vec(&buffer[..length]).unwrap().into_response();
            edit(&mut message);
            socket.send_to(&message.to_vec().unwrap(), client).unwrap();
        }
    });
}

fn add_answer(message: &mut Message, data: RData) {
    let name = message.queries[0].name().clone();
    message.add_answer(Record::from_rdata(name, 60, data));
}

/// Starts a mock resolver that resolves every name to `answer`.
fn resolve(at: &str, port: u16, answer: Ipv4Addr) {
    resolve_by(at, port, move |message| add_answer(message, answer.into()));
}

#[test]
fn only_members_resolve_bare_names_and_internal_members_only_containers() {
    let server = Fixture::start(RESOLVERS[0]);
    resolve(RESOLVERS[0], server.port, Ipv4Addr::new(192, 0, 2, 1));
    let guest = IpAddr::from(Ipv4Addr::LOCALHOST);
    for (client, name, expected) in [
        (MEMBER, "web.", &["10.244.1.2"][..]),
        (MEMBER, "www.example.org.", &["10.244.1.2"]),
        (MEMBER, "printer.", &["192.0.2.1"]),
        // The directory does not answer in time.
        (MEMBER, "slow.example.org.", &["192.0.2.1"]),
        (INTERNAL, "web.", &["10.244.1.2"]),
        (INTERNAL, "example.com.", &[]),
        (guest, "web.", &["192.0.2.1"]),
        (guest, "web.all.tartan.", &["10.244.1.2"]),
    ] {
        assert_eq!(addresses(&server.ask_as(client, name)), expected, "{client} {name}");
    }
    assert_eq!(server.ask_as(MEMBER, "db.dns.podman.").metadata.response_code, ResponseCode::Refused);
}

#[test]
fn reverse_lookups_of_the_pools_stay_on_the_host() {
    let server = Fixture::start(RESOLVERS[0]);
    resolve_by(RESOLVERS[0], server.port, |message| message.metadata.response_code = ResponseCode::NXDomain);
    let ask = |address: &str| {
        server.ask(&Name::from(address.parse::<IpAddr>().unwrap()).to_ascii(), RecordType::PTR)
    };
    for address in ["10.244.1.2", "fd00::2"] {
        assert_eq!(addresses(&ask(address)), ["web.tartan."]);
    }
    let [unused, outside] = ["10.244.1.9", "192.0.2.1"].map(|address| ask(address).metadata);
    assert_eq!((unused.response_code, unused.authoritative), (ResponseCode::NXDomain, true));
    assert_eq!((outside.response_code, outside.authoritative), (ResponseCode::NXDomain, false));
}

#[test]
fn a_resolver_without_edns_is_asked_again_without_it() {
    let server = Fixture::start(RESOLVERS[0]);
    resolve_by(RESOLVERS[0], server.port, |message| match message.edns.take() {
        Some(_) => {
            message.metadata.response_code = ResponseCode::FormErr;
            message.queries.clear();
        }
        None => add_answer(message, Ipv4Addr::new(192, 0, 2, 1).into()),
    });
    let mut query = Message::from_vec(&question("example.com.", RecordType::A)).unwrap();
    query.set_edns(Edns::new());
    let reply = receive(&server.send_from(MEMBER, &query.to_vec().unwrap()));
    assert_eq!((reply.metadata.id, addresses(&reply)), (query.metadata.id, vec!["192.0.2.1".to_owned()]));
}

#[test]
fn resolver_defaults_to_loopback() {
    let server = Fixture::start("");
    resolve("127.0.0.1", server.port, Ipv4Addr::new(192, 0, 2, 1));
    assert_eq!(addresses(&server.ask("example.com.", RecordType::A)), ["192.0.2.1"]);
}

#[test]
fn queries_for_the_zone_are_not_relayed_in_any_class() {
    let server = Fixture::start(RESOLVERS[0]);
    resolve(RESOLVERS[0], server.port, Ipv4Addr::new(192, 0, 2, 1));
    let mut query = Message::from_vec(&question("x.tartan.", RecordType::A)).unwrap();
    query.queries[0].set_query_class(hickory_proto::rr::DNSClass::CH);
    let client = server.send_from(Ipv4Addr::LOCALHOST.into(), &query.to_vec().unwrap());
    assert_eq!(receive(&client).metadata.response_code, ResponseCode::Refused);
}

#[test]
fn replies_are_relayed_unchanged() {
    let server = Fixture::start(RESOLVERS[0]);
    resolve_by(RESOLVERS[0], server.port, |message| {
        message.metadata.truncation = message.queries[0].query_type() == RecordType::TXT;
        message.metadata.response_code = ResponseCode::NXDomain;
        message.metadata.authentic_data = true;
        add_answer(message, RData::CNAME(CNAME(Name::from_ascii("gone.example.com.").unwrap())));
    });
    // The resolver has no TCP socket, so the query after the truncated reply must also use UDP.
    assert!(server.ask("example.com.", RecordType::TXT).metadata.truncation);
    let reply = server.ask("example.com.", RecordType::A);
    assert_eq!((reply.metadata.response_code, reply.metadata.authentic_data), (ResponseCode::NXDomain, true));
    assert_eq!(addresses(&reply), ["gone.example.com."]);
}

#[test]
fn the_next_resolver_answers_if_the_first_fails() {
    let [failing, other] = RESOLVERS;
    let server = Fixture::start(&format!("{failing}\nnameserver {other}"));
    resolve_by(failing, server.port, |message| message.metadata.response_code = ResponseCode::ServFail);
    resolve(other, server.port, Ipv4Addr::new(192, 0, 2, 2));
    assert_eq!(addresses(&server.ask("example.com.", RecordType::A)), ["192.0.2.2"]);
}

#[test]
fn container_names_resolve_in_both_families() {
    let server = Fixture::start(RESOLVERS[0]);
    assert_eq!(addresses(&server.ask("web.tartan.", RecordType::A)), ["10.244.1.2"]);
    assert_eq!(addresses(&server.ask("WEB.Tartan.", RecordType::AAAA)), ["fd00::2"]);
    assert_eq!(addresses(&server.ask("client.tartan.", RecordType::A)), ["127.0.0.1"]);
    // A name without records of the queried type (NODATA) differs from a name that does not exist (NXDOMAIN). See RFC 2308.
    for (name, kind, code) in [
        ("crowd.tartan.", RecordType::AAAA, ResponseCode::NoError),
        ("tartan.", RecordType::A, ResponseCode::NoError),
        ("missing.tartan.", RecordType::A, ResponseCode::NXDomain),
        ("later.tartan.", RecordType::A, ResponseCode::ServFail),
    ] {
        let answer = server.ask(name, kind);
        assert_eq!((answer.metadata.response_code, answer.answers.len()), (code, 0), "{name}");
        assert_eq!(answer.metadata.authoritative, code != ResponseCode::ServFail, "{name}");
        assert!(answer.authorities.is_empty(), "{name}: resolvers would cache this answer");
    }
}

#[test]
fn other_names_are_relayed_to_the_current_host_resolver() {
    let server = Fixture::start(RESOLVERS[0]);
    resolve(RESOLVERS[0], server.port, Ipv4Addr::new(192, 0, 2, 1));
    resolve(RESOLVERS[1], server.port, Ipv4Addr::new(192, 0, 2, 2));
    assert_eq!(addresses(&server.ask("example.com.", RecordType::A)), ["192.0.2.1"]);
    write_resolver(server.folder.path(), RESOLVERS[1]);
    let start = Instant::now();
    while addresses(&server.ask("example.com.", RecordType::A)) != ["192.0.2.2"] {
        assert!(start.elapsed() < WAIT_TIMEOUT);
        thread::sleep(Duration::from_millis(5));
    }
    // The server must not use itself as a resolver, or its queries would loop.
    write_resolver(server.folder.path(), &OWN.to_string());
    while server.ask("example.com.", RecordType::A).metadata.response_code != ResponseCode::Refused {
        assert!(start.elapsed() < WAIT_TIMEOUT);
        thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(addresses(&server.ask("web.tartan.", RecordType::A)), ["10.244.1.2"]);
}

#[test]
fn the_next_resolver_answers_while_the_first_is_silent() {
    let [silent, other] = RESOLVERS;
    let server = Fixture::start(&format!("{silent}\nnameserver {other}\noptions timeout:1"));
    resolve(other, server.port, Ipv4Addr::new(192, 0, 2, 2));
    assert_eq!(addresses(&server.ask("example.com.", RecordType::A)), ["192.0.2.2"]);
}

#[test]
fn a_timeout_of_zero_leaves_time_for_an_answer() {
    let server = Fixture::start(&format!("{}\noptions timeout:0", RESOLVERS[0]));
    resolve(RESOLVERS[0], server.port, Ipv4Addr::new(192, 0, 2, 1));
    assert_eq!(addresses(&server.ask("example.com.", RecordType::A)), ["192.0.2.1"]);
}

#[test]
fn a_link_local_resolver_is_asked_on_its_own_link() {
    if tartan_testkit::lacks_namespaces() {
        return;
    }
    // Two resolvers have the same address on different links. The new namespace applies only to the new thread, and to the
    // threads and processes that it starts.
    let links = "ip link set lo up
        for link in eth0.5 eth1; do
            ip link add $link type veth peer name peer-$link
            ip link set peer-$link up
            ip link set $link up
            ip address add fe80::53/64 dev $link nodad
        done";
    let ask_both = move || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        assert!(Command::new("sh").args(["-ec", links]).status().unwrap().success());
        let number = if_nametoindex("eth1").unwrap().to_string();
        for (link, answer) in [("eth0.5", "192.0.2.1"), (number.as_str(), "192.0.2.2")] {
            let server = Fixture::start(&format!("fe80::53%{link}"));
            resolve("fe80::53%eth0.5", server.port, Ipv4Addr::new(192, 0, 2, 1));
            resolve("fe80::53%eth1", server.port, Ipv4Addr::new(192, 0, 2, 2));
            assert_eq!(addresses(&server.ask("example.com.", RecordType::A)), [answer], "{link}");
        }
    };
    thread::spawn(ask_both).join().unwrap();
}

#[test]
fn long_answer_is_truncated_over_udp_and_complete_over_tcp() {
    let server = Fixture::start(RESOLVERS[0]);
    assert!(server.ask("crowd.tartan.", RecordType::A).metadata.truncation);
    let mut stream = server.connect();
    assert_eq!(ask_over_tcp(&mut stream, "crowd.tartan.").answers.len(), 200);
    assert_eq!(ask_over_tcp(&mut stream, "web.tartan.").answers.len(), 1);
}

#[test]
fn answers_rotate_among_the_containers_of_a_name() {
    let server = Fixture::start(RESOLVERS[0]);
    let mut stream = server.connect();
    let mut first = || addresses(&ask_over_tcp(&mut stream, "crowd.tartan.")).swap_remove(0);
    let usual = first();
    assert!((0..10).any(|_| first() != usual), "{usual} is always the first");
}

#[test]
fn concurrent_connections_and_queries_are_limited() {
    let server = Fixture::start(RESOLVERS[0]);
    let mut streams = [server.connect(), server.connect()];
    streams.iter_mut().for_each(|stream| assert_eq!(ask_over_tcp(stream, "web.tartan.").answers.len(), 1));
    assert_eq!(server.connect().read(&mut [0]).unwrap(), 0, "a third connection is closed");
    // The server has freed a connection's slot when it closes its own end.
    streams[0].shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(streams[0].read(&mut [0]).unwrap(), 0);
    assert_eq!(ask_over_tcp(&mut server.connect(), "web.tartan.").answers.len(), 1);

    let slow = [server.send("slow.tartan.", RecordType::A), server.send("slow.tartan.", RecordType::A)];
    let dropped = server.send("web.tartan.", RecordType::A);
    dropped.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    assert!(dropped.recv(&mut [0; 512]).is_err(), "a third concurrent query was answered");
    server.containers.open();
    slow.iter().for_each(|client| assert_eq!(addresses(&receive(client)), ["10.244.1.3"]));
}

#[test]
fn responses_and_malformed_messages_are_ignored() {
    let server = Fixture::start(RESOLVERS[0]);
    let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    client.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let to = SocketAddr::new(OWN, server.own.udp);
    let answer = Message::from_vec(&question("web.tartan.", RecordType::A)).unwrap().into_response();
    for message in [answer.to_vec().unwrap(), vec![0; 3], vec![0xff; 600]] {
        client.send_to(&message, to).unwrap();
    }
    // The server drops queries while it is handling two from this client, so retry as a real client would.
    let begin = Instant::now();
    let mut buffer = [0; 4096];
    let length = loop {
        client.send_to(&question("web.tartan.", RecordType::A), to).unwrap();
        match client.recv(&mut buffer) {
            Ok(length) => break length,
            Err(error) => assert!(begin.elapsed() < WAIT_TIMEOUT, "{error}"),
        }
    };
    assert_eq!(addresses(&Message::from_vec(&buffer[..length]).unwrap()), ["10.244.1.2"]);
}

#[test]
fn host_resolvers_exclude_loopback_stubs() {
    let folder = tempfile::tempdir().unwrap();
    let [stub, resolved, missing] = ["stub", "resolved", "missing"].map(|name| folder.path().join(name));
    std::fs::write(&stub, "# by systemd-resolved\nnameserver 127.0.0.53\noptions edns0\n").unwrap();
    std::fs::write(&resolved, "nameserver 192.0.2.1\nnameserver 2001:db8::1\n").unwrap();
    let found = resolvers::named_in(&[&stub, &resolved, &missing]);
    assert_eq!(found, ["192.0.2.1", "2001:db8::1"].map(|address| address.parse::<IpAddr>().unwrap()));
}
