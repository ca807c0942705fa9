//! A lab of two nodes in which forged packets are sent, captured and counted.

use std::collections::BTreeMap;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::sys::socket::{AddressFamily, SockProtocol};
use tartan_kernel::{PacketSocket, netns};
use tartan_model::Mac;
use tartan_scenarios::Lab;

use crate::capture::Capture;
use crate::forgeries::{Forgery, Receiver, Transmission};
use crate::frames::MacBytes;

/// Number of times that each forged packet is sent.
pub(crate) const REPEATS: u64 = 3;
/// How long to wait for packets that must not arrive.
pub(crate) const MAX_DELAY: Duration = Duration::from_millis(300);
/// How long to wait for packets that must arrive.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

/// The lab and its addresses. The sender (pod p1) and the victim (pod p3) are both on node n1.
pub(crate) struct Testbed {
    pub(crate) lab: Lab,
    pub(crate) sender: MacBytes,
    pub(crate) gateway: MacBytes,
    pub(crate) victim_mac: MacBytes,
    pub(crate) tunnel: MacBytes,
    pub(crate) own: BTreeMap<bool, IpAddr>,
    pub(crate) victim: BTreeMap<bool, IpAddr>,
    /// Underlay address of n1.
    pub(crate) node: IpAddr,
    /// IPv4 address of the other node. Forged packets use it because n1's kernel would drop a packet from its own address
    /// anyway.
    pub(crate) peer: IpAddr,
    /// Address of a host outside the cluster.
    pub(crate) outside: IpAddr,
    /// MAC addresses of the outside host and of its router.
    pub(crate) outside_macs: [MacBytes; 2],
    pub(crate) routed: bool,
}

impl Testbed {
    pub(crate) fn new(attachment: &str, underlay: &str) -> Testbed {
        let set = format!("attachment={attachment}");
        let args = ["--nodes", "2", "--pods", "2", "--family", "dual", "--underlay", underlay, "--set", &set];
        let lab = Lab::up("t-guards", &args);
        let by_family = |pod: &str| lab.addresses(pod).into_iter().map(|a| (a.is_ipv6(), a)).collect();
        let mac_in = |pod: &str| mac(&lab.in_pod(pod, &["ip", "-o", "link", "show", "eth0"]));
        let device = |name: &str| mac(&lab.on_node("n1", &["ip", "-o", "link", "show", name]));
        let sender = mac_in("p1");
        let routed = attachment == "routed";
        let node = if underlay == "ipv6" { "fd00:30::1" } else { "172.30.0.1" };
        // The router resolves no neighbor until duplicate address detection ends, which takes a second or two.
        lab.on_node("outside", &["ping", "-c", "1", "-w", "10", node]);
        let neighbors = lab.on_node("outside", &["ip", "neigh", "show"]);
        let router = mac(&neighbors.replace("lladdr", "link/ether"));
        let [a, b, c, d, e, f] = sender;
        Testbed {
            sender,
            gateway: if routed { [a, b, c, d, e, f ^ 1] } else { device("tartan0") },
            outside_macs: [mac(&lab.on_node("outside", &["ip", "-o", "link", "show", "eth0"])), router],
            victim_mac: mac_in("p3"),
            tunnel: device(if underlay == "ipv6" { "tart6.1" } else { "tartan.1" }),
            own: by_family("default/p1"),
            victim: by_family("default/p3"),
            node: node.parse().unwrap(),
            peer: "172.30.0.2".parse().unwrap(),
            outside: if underlay == "ipv6" { "2001:db8:ffff::2" } else { "192.0.2.2" }.parse().unwrap(),
            routed,
            lab,
        }
    }

    /// Sends the forged packets, and returns for each whether it arrived. Waits until all have arrived, or until `timeout`.
    pub(crate) fn send(&self, forgeries: &[Forgery], timeout: Duration) -> BTreeMap<&'static str, bool> {
        let pod = |name: &str| self.lab.netns(&format!("default_{name}"));
        let node = self.lab.netns("n1");
        let family = if self.node.is_ipv6() { AddressFamily::Inet6 } else { AddressFamily::Inet };
        let captures = BTreeMap::from([
            (Receiver::Victim, Capture::of_pod(&pod("p3"))),
            (Receiver::Sender, Capture::of_pod(&pod("p1"))),
            (Receiver::NodeIcmpv6, Capture::of_node(&node, AddressFamily::Inet6, SockProtocol::IcmpV6)),
            (Receiver::NodeUdp, Capture::of_node(&node, family, SockProtocol::Udp)),
            (Receiver::Outside, Capture::of_node(&self.lab.netns("outside"), family, SockProtocol::Udp)),
            (Receiver::NodeTcp, Capture::of_node(&node, family, SockProtocol::Tcp)),
        ]);
        let inside = netns::open(&pod("p1")).expect("the sender's namespace");
        let outside = netns::open(&self.lab.netns("outside")).expect("the outside host's namespace");
        let frames =
            PacketSocket::open_in(inside.as_fd(), &"eth0".parse().unwrap()).expect("a packet socket");
        let bind = |source: IpAddr| UdpSocket::bind((source, 0)).expect("a socket");
        let plain = [false, true].map(|ipv6| {
            netns::run_in(inside.as_fd(), || bind(self.own[&ipv6])).expect("to enter its namespace")
        });
        let outside_frames =
            PacketSocket::open_in(outside.as_fd(), &"eth0".parse().unwrap()).expect("a packet socket");
        let outside_socket =
            netns::run_in(outside.as_fd(), || bind(self.outside)).expect("to enter its namespace");
        for forgery in forgeries.iter().flat_map(|forgery| (0..REPEATS).map(move |_| forgery)) {
            match &forgery.transmission {
                Transmission::Raw(frame) => frames.send(frame).expect("to send a frame"),
                Transmission::Plain(to, port, payload) => {
                    plain[usize::from(to.is_ipv6())]
                        .send_to(payload, (*to, *port))
                        .map(drop)
                        .expect("to send");
                }
                Transmission::OutsideRaw(pieces) => {
                    pieces.iter().for_each(|frame| outside_frames.send(frame).expect("to send a frame"));
                }
                Transmission::Outside(to, port, payload) => {
                    outside_socket.send_to(payload, (*to, *port)).map(drop).expect("to send");
                }
            }
        }
        let arrived = || {
            forgeries
                .iter()
                .map(|f| (f.name, captures[&f.receiver].contains(&f.marker)))
                .collect::<BTreeMap<_, _>>()
        };
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline && arrived().values().any(|arrived| !arrived) {
            std::thread::sleep(Duration::from_millis(10));
        }
        arrived()
    }

    /// Returns the packets that n1 denied, by pod or interface and reason.
    pub(crate) fn denied(&self) -> BTreeMap<(String, String), u64> {
        let rows = self.lab.ask("n1", &["denied"]);
        let rows = rows.as_array().expect("a list").iter();
        rows.map(|row| {
            let text = |key: &str| row[key].as_str().unwrap_or_default().to_string();
            let who = if row["pod"].is_null() { text("link") } else { text("pod") };
            ((who, text("reason")), row["packets"].as_u64().expect("a number"))
        })
        .collect()
    }

    /// Returns the pin paths of the BPF programs attached to n1's node-level hook.
    pub(crate) fn pins(&self) -> Vec<PathBuf> {
        let folder = std::fs::read_dir(self.lab.file("n1", "bpf")).into_iter().flatten();
        let paths = folder.map(|entry| entry.expect("an entry").path());
        paths.filter(|path| path.to_string_lossy().contains("node_ipv")).collect()
    }

    /// Returns the host-side veth of each pod on n1, and whether a BPF program guards it.
    pub(crate) fn pod_links(&self) -> BTreeMap<String, bool> {
        let links = self.lab.on_node("n1", &["ip", "-o", "link", "show", "type", "veth"]);
        let name = |line: &str| Some(line.split_once(": ")?.1.split(['@', ':']).next()?.to_owned());
        let pods = links.lines().filter_map(name).filter(|link| link.starts_with("tt"));
        let is_guarded = |link: &str| {
            let filters = self.lab.on_node("n1", &["tc", "filter", "show", "dev", link, "ingress"]);
            filters.contains("tartan_pod")
        };
        pods.map(|link| {
            let guarded = is_guarded(&link);
            (link, guarded)
        })
        .collect()
    }

    /// Removes all guards from n1. The node's agent must not be running.
    pub(crate) fn remove_guards(&self) {
        // A namespace inherits the host's reverse path filter, which also drops forged packets.
        let disable = "for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$file; done";
        for namespace in ["n1", "wire", "outside"] {
            self.lab.on_node(namespace, &["sh", "-ec", disable]);
        }
        for table in
            self.lab.on_node("n1", &["nft", "list", "tables"]).lines().filter(|it| it.ends_with(" tartan"))
        {
            self.lab.on_node("n1", &["nft", "delete", table]);
        }
        let links = self.pod_links();
        assert!(links.values().all(|is_guarded| *is_guarded) && !links.is_empty(), "{links:?}");
        for link in links.keys() {
            self.lab.on_node("n1", &["tc", "filter", "del", "dev", link, "ingress"]);
        }
        let pins = self.pins();
        assert_eq!(pins.len(), 2, "{pins:?}");
        for pin in pins {
            std::fs::remove_file(pin).expect("to unpin a program");
        }
    }

    /// Asserts that no forgery arrives, and that each is counted for its sender and reason.
    pub(crate) fn assert_guarded(&self, forgeries: &[Forgery]) {
        let before = self.denied();
        let arrived = self.send(forgeries, MAX_DELAY);
        assert!(arrived.values().all(|arrived| !arrived), "arrived although guarded: {arrived:#?}");
        let mut expected: BTreeMap<(String, String), u64> = BTreeMap::new();
        for forgery in forgeries {
            *expected.entry((self.counted_for(forgery).into(), forgery.reason.into())).or_default() +=
                REPEATS;
        }
        let counted = || {
            let after = self.denied();
            let count = |rows: &BTreeMap<_, u64>, key: &_| rows.get(key).copied().unwrap_or(0);
            let more = |key: &(String, String)| count(&after, key) - count(&before, key);
            expected.keys().map(|key| (key.clone(), more(key))).collect::<BTreeMap<_, _>>()
        };
        // Some packets wait for neighbor resolution.
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline && counted() != expected {
            std::thread::sleep(Duration::from_millis(50));
        }
        assert_eq!(counted(), expected, "before: {before:?}");
    }
}

/// Parses the MAC address in a line of `ip link`.
fn mac(line: &str) -> MacBytes {
    let text =
        line.split_whitespace().skip_while(|word| *word != "link/ether").nth(1).expect("a MAC address");
    text.parse::<Mac>().expect("a MAC address").bytes()
}
