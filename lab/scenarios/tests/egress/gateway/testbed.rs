//! A lab with three nodes and an outside server that records the source addresses that it sees.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::Value;
use tartan_kernel::{PacketSocket, netns};
use tartan_model::Family;
use tartan_scenarios::calls::datagram_socket;
use tartan_scenarios::gateways::{self, outside};
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, Run, holds_within, inside, run_command, wait_until};

pub(super) const TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const NODES: [&str; 3] = ["n1", "n2", "n3"];
const PORT: u16 = 7100;
const PAUSE: Duration = Duration::from_millis(10);
/// The payload of the datagrams whose source the server records.
const WATCHED: &[u8] = b"watched";

pub(super) struct Testbed {
    sources: Arc<Mutex<BTreeSet<IpAddr>>>,
    _server: Repeated,
    pub(super) lab: Lab,
}

impl Testbed {
    /// Starts the lab, without pods.
    pub(super) fn up(options: &str) -> Testbed {
        let all = format!("--nodes 3 --pods 0 --family dual --underlay dual {options}");
        let lab = Lab::up("t-gateway", &all.split_whitespace().collect::<Vec<_>>());
        let sources = Arc::<Mutex<BTreeSet<IpAddr>>>::default();
        let socket =
            inside(&lab.netns("outside"), || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, PORT))).unwrap();
        socket.set_read_timeout(Some(PAUSE)).unwrap();
        let seen = sources.clone();
        let server = Repeated::start(move || {
            let mut buffer = [0; 16];
            let Ok((length, client)) = socket.recv_from(&mut buffer) else { return };
            let source = client.ip().to_canonical();
            if buffer[..length] == *WATCHED {
                seen.lock().unwrap().insert(source);
            }
            socket.send_to(source.to_string().as_bytes(), client).ok();
        });
        Testbed { sources, _server: server, lab }
    }

    /// Starts the lab, with the selected pods `pay1` on `n1` and `pay3` on `n3`, and the pod `other` on `n3`.
    pub(super) fn with_pods(options: &str) -> Testbed {
        let testbed = Testbed::up(options);
        for (name, node, label) in
            [("pay1", "n1", "app=pay"), ("pay3", "n3", "app=pay"), ("other", "n3", "app=other")]
        {
            testbed.lab.lab(&["pod", "add", name, "--node", node, "-l", label]).ok();
        }
        testbed
    }

    /// Returns the network namespaces of `pay1`, `pay3` and `other`.
    pub(super) fn pods(&self) -> [PathBuf; 3] {
        ["pay1", "pay3", "other"].map(|name| self.lab.netns(&format!("default_{name}")))
    }

    /// Creates or changes the EgressGateway `bank`, and waits until every node has it.
    pub(super) fn set_gateway(&self, candidates: &[&str], addresses: &[&str]) {
        apply(&self.lab, &gateway(candidates, addresses).to_string());
    }

    /// Waits until the server sees a pod with these addresses, IPv4 first.
    #[track_caller]
    pub(super) fn wait_for_sources(&self, pod: &Path, expected: [&str; 2]) {
        for (family, address) in Family::ALL.into_iter().zip(expected) {
            let mut found = None;
            let is_met = holds_within(TIMEOUT, || {
                found = source_of(pod, family);
                found == address.parse().ok()
            });
            let status = || NODES.map(|node| self.lab.verb(node, &["status"]).stdout).join("\n");
            assert!(is_met, "{} has the source {found:?}, not {address}\n{}", pod.display(), status());
        }
    }

    /// Asserts that the watched datagrams have arrived, and only with the allowed sources.
    #[track_caller]
    pub(super) fn assert_only(&self, allowed: &[&str], context: &str) {
        let allowed: BTreeSet<IpAddr> = allowed.iter().map(|address| address.parse().unwrap()).collect();
        let seen = self.sources.lock().unwrap().clone();
        assert!(!seen.is_empty() && seen.is_subset(&allowed), "the server saw {seen:?}; {context}");
    }

    /// Runs `action` while a pod on `n3` sends datagrams. Asserts that none is readable on that node's link.
    #[track_caller]
    pub(super) fn assert_unreadable(&self, pod: &Path, action: impl FnOnce()) {
        let node = netns::open(&self.lab.netns("n3")).unwrap();
        let socket = PacketSocket::open_in(node.as_fd(), &"eth0".parse().unwrap()).unwrap();
        let seen = Arc::<Mutex<BTreeSet<bool>>>::default();
        let shared = seen.clone();
        let capture = Repeated::start(move || {
            if let Some(frame) = socket.receive(PAUSE).unwrap() {
                shared.lock().unwrap().insert(frame.windows(WATCHED.len()).any(|part| part == WATCHED));
            }
        });
        let watched = watch(pod);
        action();
        wait_until("a datagram has arrived", TIMEOUT, || !self.sources.lock().unwrap().is_empty());
        drop((watched, capture));
        assert_eq!(*seen.lock().unwrap(), [false].into(), "whether frames were readable");
    }

    /// Waits until all nodes name the same active node, and returns it.
    #[track_caller]
    pub(super) fn active(&self) -> String {
        let mut names = BTreeSet::new();
        wait_until("all nodes name one active node", TIMEOUT, || {
            names = NODES.iter().map(|node| self.row(node)["ACTIVE"].to_string()).collect();
            names.len() == 1 && NODES.iter().any(|node| names.contains(&format!("\"{node}\"")))
        });
        names.pop_first().unwrap().replace('"', "")
    }

    /// Returns the row of `tartan get egressgateways` on a node, by column.
    pub(super) fn row(&self, node: &str) -> Value {
        let table = self.lab.verb(node, &["get", "egressgateways"]).ok().stdout;
        let mut lines =
            table.lines().map(|line| line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()));
        let header = lines.next().unwrap();
        header.zip(lines.next().unwrap()).collect()
    }

    /// Runs a script in one of the lab's network namespaces, and returns its output.
    #[track_caller]
    pub(super) fn shell(&self, place: &str, script: &str) -> String {
        let netns = self.lab.netns_name(place);
        run_command(Command::new("ip").args(["netns", "exec", &netns, "sh", "-ec", script])).ok().stdout
    }

    /// Runs `apply` or `plan` with an object.
    pub(super) fn with_file(&self, verb: &str, object: &Value) -> Run {
        let file = self.lab.file("n1", "gateway.json");
        std::fs::write(&file, object.to_string()).unwrap();
        self.lab.verb("n1", &[verb, "-f", &file.display().to_string()])
    }

    /// Explains a connection from `pay3` to the outside server.
    pub(super) fn explain(&self, family: Family) -> Run {
        let server = SocketAddr::new(outside(family), PORT).to_string();
        self.lab.verb("n3", &["explain", "pay3", &server, "--protocol", "udp", "-o", "json"])
    }

    /// Waits until a node's status contains a text, or no longer does.
    #[track_caller]
    pub(super) fn wait_for_status(&self, node: &str, text: &str, is_expected: bool) {
        let status = || self.lab.verb(node, &["status", "-o", "json"]).stdout;
        assert!(holds_within(TIMEOUT, || status().contains(text) == is_expected), "{text}: {}", status());
    }

    pub(super) fn on_router(&self, words: &[&str]) {
        run_command(Command::new("ip").args(["netns", "exec", &self.lab.netns_name("wire")]).args(words))
            .ok();
    }

    pub(super) fn set_cable(&self, node: &str, is_plugged: bool) {
        let port = format!("port{}", node[1..].parse::<u8>().unwrap() - 1);
        self.on_router(&["ip", "link", "set", &port, if is_plugged { "up" } else { "down" }]);
    }
}

/// Returns the source address that the server sees for a new flow of a pod, or `None` if there is no answer.
pub(super) fn source_of(pod: &Path, family: Family) -> Option<IpAddr> {
    let socket = inside(pod, || datagram_socket(SocketAddr::new(outside(family), PORT))).ok()?;
    socket.set_read_timeout(Some(PAUSE * 20)).unwrap();
    socket.send(b"who").ok()?;
    let mut buffer = [0; 64];
    let length = socket.recv(&mut buffer).ok()?;
    std::str::from_utf8(&buffer[..length]).unwrap().parse().ok()
}

/// Makes a pod send datagrams whose source the server records, on one lasting flow and on new flows. The pod needs no
/// address yet.
pub(super) fn watch(pod: &Path) -> Repeated {
    let pod = pod.to_owned();
    let bind = move || inside(&pod, || ["0.0.0.0:0", "[::]:0"].map(|any| UdpSocket::bind(any).unwrap()));
    let lasting = bind();
    Repeated::start(move || {
        for sockets in [&lasting, &bind()] {
            for (socket, family) in sockets.iter().zip(Family::ALL) {
                socket.set_nonblocking(true).unwrap();
                // A datagram that cannot be sent is not a leak.
                socket.send_to(WATCHED, (outside(family), PORT)).ok();
            }
        }
        thread::sleep(PAUSE);
    })
}

/// Returns the EgressGateway `bank`, which selects the pods with `app=pay`.
pub(super) fn gateway(candidates: &[&str], addresses: &[&str]) -> Value {
    gateways::gateway("app == 'pay'", candidates, addresses)
}

/// Returns a node's own addresses, IPv4 first.
pub(super) fn addresses_of(node: &str) -> [&'static str; 2] {
    match node {
        "n1" => ["172.30.0.1", "fd00:30::1"],
        "n2" => ["172.30.0.2", "fd00:30::2"],
        _ => ["172.30.0.3", "fd00:30::3"],
    }
}

/// A thread that repeats an action until this is dropped.
pub(super) struct Repeated {
    must_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Repeated {
    fn start(mut action: impl FnMut() + Send + 'static) -> Repeated {
        let must_stop = Arc::new(AtomicBool::new(false));
        let flag = must_stop.clone();
        let thread = thread::spawn(move || {
            while !flag.load(Ordering::Relaxed) {
                action();
            }
        });
        Repeated { must_stop, thread: Some(thread) }
    }
}

impl Drop for Repeated {
    fn drop(&mut self) {
        self.must_stop.store(true, Ordering::Relaxed);
        let has_failed = self.thread.take().is_some_and(|thread| thread.join().is_err());
        assert!(!has_failed || thread::panicking(), "a thread of the test has failed");
    }
}
