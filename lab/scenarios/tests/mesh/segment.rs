//! Tests of one Ethernet segment that spans all nodes.

use std::io;
use std::iter;
use std::net::{Ipv4Addr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use tartan_model::Mac;
use tartan_scenarios::{Capture, Lab, Place, SECRET, Wire, figures, inside, wait_until};

use crate::mesh;

/// How long a new bridge floods multicast to all ports (`br_multicast_querier_exists`).
const INITIAL_FLOOD_TIME: Duration = Duration::from_secs(12);
/// Maximum time for a bridge to learn a multicast member whose first report it missed. A new bridge repeats its query every 5
/// s, and members take up to 10 s to answer. The rest is a margin for busy machines.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(45);
/// Timeout for waits whose duration is not measured.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// If no datagram arrives for this long, the receiver assumes that no more will come.
const QUIET_PERIOD: Duration = Duration::from_millis(300);
const PORT: u16 = 4747;
/// A multicast group from the administratively scoped range (RFC 2365).
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 47, 47);
const DATAGRAMS: u8 = 20;
/// The number in datagrams that only test whether the bridges know a group's members.
const PROBE: u8 = 0;
/// Maximum time from starting the lab until all pods reach each other.
const MAX_STARTUP_TIME: Duration = Duration::from_secs(10);

#[test]
fn five_nodes_are_one_segment_in_time() {
    // Without encryption, frames use VXLAN on every kernel. With it, they use the sleeve if the kernel lacks IPsec.
    for encryption in ["off", "required"] {
        let start = Instant::now();
        let lab = mesh(5, &["--pods", "1", "--family", "dual", "--set", &format!("encryption={encryption}")]);
        assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "all pods reach each other");
        figures::promised(
            &format!("5 nodes and their pods are one segment, with encryption {encryption}"),
            start.elapsed(),
            MAX_STARTUP_TIME,
        );

        let wire = Wire::listen(&lab, 5);
        lab.assert_full(5, &["--family", "ipv4"]);
        lab.assert_full(5, &["--family", "ipv6"]);
        for address in lab.addresses("default/p2") {
            let address = address.to_string();
            // A TTL of 1 proves that there is no router on the path.
            lab.in_pod("p1", &["ping", "-c", "1", "-W", "2", "-t", "1", &address]);
            lab.on_node("n1", &["ping", "-c", "1", "-W", "2", &address]);
        }
        for block in lab.blocks("n1", "n2") {
            let own = block.split('/').next().unwrap();
            lab.in_pod("p1", &["ping", "-c", "1", "-W", "2", own]);
        }
        let ears = ["p2", "p3", "p4", "p5"].map(|pod| Receiver::open(&lab, pod));
        assert_delivered_once(&open_sender(&lab), Ipv4Addr::BROADCAST, &ears);
        let heard = wire.end();
        assert!(heard.frames > 0 && (encryption == "off" || heard.secrets == 0), "{heard:?}");
    }
}

#[test]
fn exempt_hosts_reach_all_pods_through_one_node() {
    let lab = mesh(2, &["--pods", "1", "--set", "masqueradeExempt=[192.0.2.2/32]"]);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "all pods reach each other");
    let node = Place::node(&lab, "n1").address.to_string();
    for pod in ["default/p1", "default/p2"] {
        let address = lab.addresses(pod)[0].to_string();
        lab.on_node("wire", &["ip", "route", "add", &address, "via", &node]);
        lab.on_node("outside", &["ping", "-c", "1", "-W", "2", &address]);
    }
}

#[test]
fn a_broadcast_reaches_every_pod_once() {
    for encryption in ["off", "required"] {
        let lab = mesh(3, &["--pods", "2", "--set", &format!("encryption={encryption}")]);
        assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "all pods reach each other");
        let sorted = Instant::now() + INITIAL_FLOOD_TIME;
        let ears = ["p2", "p3", "p4", "p5", "p6"].map(|pod| Receiver::open(&lab, pod));
        let deaf = NonMember::add(&lab);
        let wire = Wire::listen(&lab, 3);
        assert_each_receives_once(&lab, &ears, &deaf, sorted);
        if encryption == "off" {
            // With VXLAN blocked between two nodes, some nodes get their copy through VXLAN, and others through the sleeve.
            lab.lab(&["fault", "add", "block-udp", "8472", "n1", "n2"]).ok();
            // Querying an agent changes its probes, so wait for packets to pass before the first query.
            assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "all pods reach each other again");
            wait_until("n1 and n2 use the sleeve", WAIT_TIMEOUT, || {
                let is_in_use = |node: &str, peer: &str| {
                    let peers = lab.ask(node, &["peers"]);
                    let mut peers = peers.as_array().unwrap().iter();
                    peers.any(|row| row["node"] == peer && row["path"] == "sleeve")
                };
                is_in_use("n1", "n2") && is_in_use("n2", "n1")
            });
            assert_each_receives_once(&lab, &ears, &deaf, sorted);
        }
        let heard = wire.end();
        assert!(heard.frames > 0 && (encryption == "off" || heard.secrets == 0), "{heard:?}");
    }
}

/// Multicast membership queries (IGMP and MLD) must not cross a tunnel. A Linux bridge stops sending queries for 255 s after it
/// receives one from another bridge, so two bridges that query at the same time would both stop.
#[test]
fn each_bridge_queries_only_its_own_pods() {
    const QUERIES: [&str; 2] = ["igmp query", "multicast listener query"];
    let lab = mesh(2, &["--pods", "1", "--family", "dual", "--set", "encryption=off"]);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "all pods reach each other");
    if !has_snooping(&lab) {
        return println!("SKIPPED: this kernel lacks CONFIG_BRIDGE_IGMP_SNOOPING");
    }
    let tunnel = Capture::start(&lab.netns_name("n1"), &["-T", "vxlan", "udp port 8472"]);
    // A bridge queries a new port every 5 s, and an old one only every 125 s.
    let pods = [("new1", "n1"), ("new2", "n2")].map(|(pod, node)| {
        lab.lab(&["pod", "add", pod, "--node", node]).ok();
        Capture::start(&lab.netns_name(&format!("default_{pod}")), &["multicast"])
    });
    wait_until("both pods are queried in both families", MEMBERSHIP_TIMEOUT, || {
        pods.iter().all(|pod| QUERIES.iter().all(|query| pod.text().contains(query)))
    });
    // A multicast router in a pod needs the reports of all nodes' pods.
    let reports = || tunnel.text().matches("multicast listener report").count();
    let before = reports();
    wait_until("a membership report crosses the tunnel", MEMBERSHIP_TIMEOUT, || reports() > before);
    let crossed = tunnel.text();
    assert!(!QUERIES.iter().any(|query| crossed.contains(query)), "a query crossed the tunnel:\n{crossed}");
}

/// All nodes join the same IPv6 multicast group for neighbor discovery. A node does not announce its membership to the
/// bridge if it hears another node announce that group first.
#[test]
fn a_pod_resolves_its_node_although_the_bridge_has_missed_the_nodes_report() {
    let lab = mesh(2, &["--pods", "1", "--family", "ipv6"]);
    thread::sleep(INITIAL_FLOOD_TIME);
    let block = lab.blocks("n2", "n1").remove(0);
    lab.in_pod("p1", &["ip", "neighbor", "flush", "dev", "eth0"]);
    lab.on_node("n1", &["sh", "-c", "bridge mdb del dev tartan0 port tartan0 grp ff02::1:ff00:0 || true"]);
    lab.in_pod("p1", &["ping", "-c", "1", "-W", "0.9", block.split('/').next().unwrap()]);
}

/// A new pod reports its groups up to 10 s late, or not at all. Its neighbors must not depend on these reports.
#[test]
fn a_pod_resolves_a_new_neighbor_that_reports_no_groups() {
    const DROP_REPORTS: &str = "add table bridge test; \
        add chain bridge test reports { type filter hook prerouting priority -400; }; \
        add rule bridge test reports icmpv6 type { mld-listener-report, mld2-listener-report } drop";
    let lab = mesh(1, &["--pods", "1", "--family", "ipv6"]);
    lab.on_node("n1", &["nft", DROP_REPORTS]);
    thread::sleep(INITIAL_FLOOD_TIME);
    lab.lab(&["pod", "add", "new", "--node", "n1"]).ok();
    let address = lab.addresses("default/new")[0].to_string();
    lab.in_pod("p1", &["ping", "-c", "1", "-W", "5", &address]);

    let mac: Mac = lab.in_pod("new", &["cat", "/sys/class/net/eth0/address"]).trim().parse().unwrap();
    let link_local = format!("{}%eth0", mac.link_local());
    // The link-local address answers only after duplicate address detection.
    lab.in_pod("p1", &["ping", "-c", "1", "-w", "20", &link_local]);

    // The agent recreates the veth pair, and the new port needs the groups again.
    lab.in_pod("new", &["ip", "link", "delete", "eth0"]);
    lab.in_pod("p1", &["ip", "neighbor", "flush", "to", &address]);
    lab.in_pod("p1", &["ping", "-c", "1", "-w", "20", &address]);
}

/// A socket in a pod that receives broadcasts and the multicast group `GROUP`.
struct Receiver {
    pod: &'static str,
    socket: UdpSocket,
}

impl Receiver {
    fn open(lab: &Lab, pod: &'static str) -> Receiver {
        let listen = || -> io::Result<UdpSocket> {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
            socket.join_multicast_v4(&GROUP, &Ipv4Addr::UNSPECIFIED)?;
            socket.set_read_timeout(Some(QUIET_PERIOD))?;
            Ok(socket)
        };
        Receiver { pod, socket: inside(&lab.netns(&format!("default_{pod}")), listen).unwrap() }
    }

    /// Returns true if a datagram has arrived since the last call.
    fn has_heard(&self) -> bool {
        iter::from_fn(|| self.socket.recv(&mut [0]).ok()).count() > 0
    }

    /// Returns the sorted numbers received since the last call, without late probes. Waits until at least `least` have arrived
    /// and no more follow.
    fn heard(&self, least: usize) -> Vec<u8> {
        let end = Instant::now() + WAIT_TIMEOUT;
        let mut number = [0];
        let mut heard = Vec::new();
        loop {
            if self.socket.recv(&mut number).is_ok() {
                heard.extend(number.into_iter().filter(|number| *number != PROBE));
            } else if heard.len() >= least || Instant::now() >= end {
                heard.sort_unstable();
                return heard;
            }
        }
    }
}

/// A pod that has not joined the multicast group.
struct NonMember {
    /// Capture of the group's packets that reach the pod. `None` if the kernel floods them to all pods because it lacks
    /// CONFIG_BRIDGE_IGMP_SNOOPING.
    capture: Option<Capture>,
}

impl NonMember {
    #[track_caller]
    fn add(lab: &Lab) -> NonMember {
        lab.lab(&["pod", "add", "deaf", "--node", "n2"]).ok();
        let filter = format!("udp and dst host {GROUP}");
        let listen = || Capture::start(&lab.netns_name("default_deaf"), &[filter.as_str()]);
        NonMember { capture: has_snooping(lab).then(listen) }
    }

    /// Returns the length of the capture's output, which grows with each packet.
    fn heard(&self) -> usize {
        self.capture.as_ref().map_or(0, |capture| capture.text().len())
    }
}

/// Asserts that each receiver gets each broadcast and multicast from `p1` exactly once. Multicast is sent only after the time
/// `sorted`, because the bridges may flood it until then.
#[track_caller]
fn assert_each_receives_once(lab: &Lab, ears: &[Receiver], deaf: &NonMember, sorted: Instant) {
    let mouth = open_sender(lab);
    for to in [Ipv4Addr::BROADCAST, GROUP] {
        if to == GROUP {
            thread::sleep(sorted.saturating_duration_since(Instant::now()));
        }
        // Wait until the bridges have learned the group's members.
        wait_until("only the intended pods receive the datagram", MEMBERSHIP_TIMEOUT, || {
            let before = deaf.heard();
            send_number(&mouth, to, PROBE);
            let hearing = ears.iter().filter(|ear| ear.has_heard()).count();
            hearing == ears.len() && deaf.heard() == before
        });
        let before = deaf.heard();
        assert_delivered_once(&mouth, to, ears);
        assert_eq!(deaf.heard(), before, "a pod outside the group received packets for {to}");
    }
}

/// Returns true if the kernel's bridges track the members of multicast groups.
fn has_snooping(lab: &Lab) -> bool {
    lab.on_node("n2", &["ip", "-d", "link", "show", "dev", "tartan0"]).contains("mcast_querier ")
}

/// Opens the socket from which pod `p1` sends.
fn open_sender(lab: &Lab) -> UdpSocket {
    let mouth = inside(&lab.netns("default_p1"), || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).unwrap();
    mouth.set_broadcast(true).unwrap();
    mouth
}

#[track_caller]
fn send_number(mouth: &UdpSocket, to: Ipv4Addr, number: u8) {
    let message = [[number].as_slice(), SECRET].concat();
    assert_eq!(mouth.send_to(&message, (to, PORT)).unwrap(), message.len());
}

/// Sends numbered datagrams, and asserts that each receiver gets each of them exactly once.
#[track_caller]
fn assert_delivered_once(mouth: &UdpSocket, to: Ipv4Addr, ears: &[Receiver]) {
    let all: Vec<u8> = (1..=DATAGRAMS).collect();
    all.iter().for_each(|number| send_number(mouth, to, *number));
    for ear in ears {
        assert_eq!(ear.heard(all.len()), all, "datagrams that {} received for {to}", ear.pod);
    }
}
