//! Tests the CNI capabilities `portMappings` (host ports) and `bandwidth`.

use std::io::{Write, copy, sink};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_model::Family;
use tartan_scenarios::{Container, Lab, Place, inside, wait_until};

use crate::harness::{NO_REPLY_WAIT, REPLY_TIMEOUT, accept, netns, node, outside, pods, udp_source};

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Runs a CNI ADD with `wishes` as its `runtimeConfig`. Returns the name of the host-side link and the pod's address.
#[track_caller]
fn add(container: &Container, wishes: Value) -> (String, IpAddr) {
    let result = container.call_with("ADD", &[("runtimeConfig", wishes)]).ok().json();
    let interfaces = result["interfaces"].as_array().expect("a list").iter();
    let mut names = interfaces.filter_map(|interface| interface["name"].as_str());
    let link = names.find(|name| name.starts_with("tt")).expect("the node's end");
    let address = result["ips"][0]["address"].as_str().expect("text").split('/').next().expect("an address");
    (link.into(), address.parse().expect("an address"))
}

fn port(from: u16, protocol: &str, to: u16) -> Value {
    json!({"portMappings": [{"hostPort": from, "containerPort": to, "protocol": protocol, "hostIP": ""}]})
}

/// Connects from the namespace `from` to `to`. Returns the client address that `server` sees, or `None` if the connection
/// fails.
fn caller(server: &TcpListener, from: &Path, to: SocketAddr) -> Option<IpAddr> {
    let stream = inside(from, || TcpStream::connect_timeout(&to, REPLY_TIMEOUT)).ok()?;
    let caller = accept(server);
    drop(stream);
    Some(caller.ip().to_canonical())
}

fn ports_lead_to_a_pod(family: Family, attachment: &str) {
    let (set, of) = (format!("attachment={attachment}"), family.to_string());
    let lab = Lab::up("t-ports", &["--nodes", "2", "--pods", "1", "--family", &of, "--set", &set]);
    let container = Container::make(&lab, "n1", 1);
    let (_, own) = add(&container, port(8080, "tcp", 80));
    let server = inside(&container.netns(), || TcpListener::bind(("::", 80))).expect("to listen");
    server.set_nonblocking(true).expect("a nonblocking socket");
    let [n1, n2] = ["n1", "n2"].map(|name| Place::node(&lab, name));
    let pods = pods(&lab, family);
    let pod = |on: &str| pods.iter().find(|(_, node, _)| node == on).expect("a pod");
    let (near, far) = (pod("n1"), pod("n2"));
    let published = SocketAddr::new(n1.address, 8080);
    let callers = [
        (lab.netns("outside"), outside(family)),
        (n1.netns.clone(), n1.address),
        (n2.netns.clone(), n2.address),
        (netns(&lab, &near.0), near.2),
        (netns(&lab, &far.0), n2.address),
    ];
    let all_meet_it = || {
        for (from, address) in &callers {
            assert_eq!(caller(&server, from, published), Some(*address), "from {}", from.display());
        }
        let itself = caller(&server, &container.netns(), published).expect("to reach itself");
        assert_ne!(itself, own);
        if family == Family::Ipv4 {
            let local = caller(&server, &n1.netns, SocketAddr::new(LOCALHOST, 8080)).expect("to reach it");
            assert!(!local.is_loopback(), "{local}");
        }
    };
    all_meet_it();
    lab.lab(&["fault", "add", "kill", "n1"]).ok();
    all_meet_it();
    if family == Family::Ipv4 {
        assert_node_localhost_is_unreachable(&lab, &container, &n1);
    }
    // The agent is down, so the next agent completes this DEL.
    container.del();
    lab.lab(&["fault", "clear"]).ok();
    lab.wait_until_healthy(&["n1"]);
    let has_ports = || node(&lab, "n1", "nft list table inet tartan").contains("chain host_ports");
    wait_until("the ports are gone", REPLY_TIMEOUT, || !has_ports());
    assert_eq!(caller(&server, &callers[0].0, published), None);
}

/// Asserts that a pod cannot reach sockets on the node's 127.0.0.1. The node must accept only replies to that address. The
/// agent must be down, so that it does not restore the rule that this function flushes.
fn assert_node_localhost_is_unreachable(lab: &Lab, container: &Container, n1: &Place) {
    container.ip("link set lo down");
    let default = container.ip("route show default");
    container.ip(&default.trim().replacen("default", "route add 127.0.0.0/8", 1));
    let met = || udp_source(&container.netns(), &n1.netns, LOCALHOST, NO_REPLY_WAIT);
    assert_eq!(met(), None);
    node(lab, "n1", "nft flush chain inet tartan loopback");
    assert!(met().is_some(), "control: the packet must arrive without the rule");
}

#[test]
fn ipv4_ports_of_a_node_lead_to_a_bridged_pod() {
    ports_lead_to_a_pod(Family::Ipv4, "bridge");
}

#[test]
fn ipv4_ports_of_a_node_lead_to_a_routed_pod() {
    ports_lead_to_a_pod(Family::Ipv4, "routed");
}

#[test]
fn ipv6_ports_of_a_node_lead_to_a_bridged_pod() {
    ports_lead_to_a_pod(Family::Ipv6, "bridge");
}

#[test]
fn ipv6_ports_of_a_node_lead_to_a_routed_pod() {
    ports_lead_to_a_pod(Family::Ipv6, "routed");
}

/// A UDP client that sends continuously, such as a DNS client, keeps its conntrack entry alive forever. Its packets must still
/// reach the next pod that publishes the port.
#[test]
fn a_continuous_udp_flow_moves_to_the_next_pod_with_the_host_port() {
    let lab = Lab::up("t-ports", &["--nodes", "1", "--pods", "0"]);
    let to = SocketAddr::new(Place::node(&lab, "n1").address, 8053);
    let client = inside(&lab.netns("outside"), || UdpSocket::bind("0.0.0.0:0")).expect("a socket");
    client.send_to(b"x", to).expect("to send");
    for number in [1, 2, 3] {
        let container = Container::make(&lab, "n1", number);
        add(&container, port(8053, "udp", 53));
        let server = inside(&container.netns(), || UdpSocket::bind("0.0.0.0:53")).expect("a socket");
        server.set_read_timeout(Some(Duration::from_millis(5))).expect("a timeout");
        wait_until("the pod receives the client's datagram", REPLY_TIMEOUT, || {
            client.send_to(b"x", to).expect("to send");
            server.recv(&mut [0; 8]).is_ok()
        });
        container.del();
    }
}

/// Sends `bytes` bytes over TCP, and returns the time taken, excluding the handshake.
fn transfer(from: &Path, at: &Path, to: IpAddr, bytes: usize) -> Duration {
    let listener = inside(at, || TcpListener::bind((to, 0))).expect("to listen");
    let address = listener.local_addr().expect("an address");
    let mut sender =
        inside(from, || TcpStream::connect_timeout(&address, REPLY_TIMEOUT)).expect("to connect");
    let mut receiver = listener.accept().expect("a client").0;
    std::thread::scope(|scope| {
        // Start the clock before spawning the sender, because this thread may not be scheduled again immediately.
        let start = Instant::now();
        scope.spawn(move || sender.write_all(&vec![0; bytes]).expect("to send"));
        assert_eq!(copy(&mut receiver, &mut sink()).expect("to receive"), bytes as u64);
        start.elapsed()
    })
}

fn bandwidth_is_limited(attachment: &str) {
    let set = format!("attachment={attachment}");
    let lab = Lab::up("t-bandwidth", &["--nodes", "1", "--pods", "1", "--set", &set]);
    let (peer, peers) = (lab.netns("default_p1"), lab.addresses("default/p1"));
    let container = Container::make(&lab, "n1", 1);
    // Kubernetes runtimes pass a burst of 2^32-1 to mean "not set".
    let limits = json!({"ingressRate": 8_000_000, "ingressBurst": 800_000, "egressRate": 16_000_000,
        "egressBurst": u32::MAX});
    let (link, own) = add(&container, json!({"bandwidth": limits}));
    let between = |least, most| Duration::from_millis(least)..Duration::from_millis(most);
    let assert_limited = || {
        // The initial burst is not delayed: 100 kB inbound and 200 kB outbound.
        let into = transfer(&peer, &container.netns(), own, 900_000);
        assert!(between(750, 8000).contains(&into), "into the pod: {into:?}");
        let out = transfer(&container.netns(), &peer, peers[0], 1_200_000);
        assert!(between(450, 8000).contains(&out), "out of the pod: {out:?}");
    };
    assert_limited();
    // Another pod on the node is not limited. With either limit, this transfer would take at least 5.9 s.
    let free = transfer(&lab.netns("n1"), &peer, peers[0], 12_000_000);
    assert!(free < Duration::from_secs(4), "{free:?}");
    node(&lab, "n1", &format!("tc qdisc del dev {link} root"));
    let is_limited = || node(&lab, "n1", &format!("tc qdisc show dev {link}")).contains("tbf");
    wait_until("the limit is back", REPLY_TIMEOUT, is_limited);
    lab.lab(&["fault", "add", "kill", "n1"]).ok();
    assert_limited();
    lab.lab(&["fault", "clear"]).ok();
    lab.wait_until_healthy(&["n1"]);
    container.del();
}

#[test]
fn a_bridged_pod_has_the_bandwidth_that_is_asked_for() {
    bandwidth_is_limited("bridge");
}

#[test]
fn a_routed_pod_has_the_bandwidth_that_is_asked_for() {
    bandwidth_is_limited("routed");
}
