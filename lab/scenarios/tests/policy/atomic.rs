//! Tests that a command that writes many objects is one change for packets.

use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use nix::sys::signal::Signal;
use nix::sys::socket::{setsockopt, sockopt};
use serde_json::{Value, json};
use tartan_scenarios::policies::{add_pods, apply, entry, only_from};
use tartan_scenarios::{Lab, Place, SeededRng, holds_within, inside, previous_release, wait_until};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const SERVERS: [&str; 2] = ["near", "far"];
const POLICIES: u64 = 32;
const TIMEOUT: Duration = Duration::from_secs(30);
/// Every version allows `friend` and denies `foe` on this port.
const PORT: u16 = 7000;
/// Only version N allows this port plus N.
const VERSION_PORT: u16 = 8000;

fn up(store: &str) -> Lab {
    let options = format!("--preset canal --nodes 3 --pods 0 --family dual --store {store}");
    let lab = Lab::up("t-atomic", &Vec::from_iter(options.split(' ')));
    add_pods(&lab, &["friend@n1", "foe@n1", "near@n1", "far@n2"]);
    lab
}

fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "projectcalico.org/v3", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

/// Returns the objects of a version, in random order. All of them differ from the last version, and the deciding rules move
/// between them. `foe` is denied by its label, by its addresses or through a network set.
fn version(lab: &Lab, rng: &mut SeededRng, number: u16, prefix: &str) -> Vec<Value> {
    let denying = rng.below(POLICIES / 2);
    let allowing = POLICIES / 2 + rng.below(POLICIES / 2);
    let nets = Vec::from_iter(lab.addresses("default/foe").into_iter().map(tartan_model::Cidr::host));
    let mut set = object("NetworkSet", &format!("{prefix}-foe"), &json!({"nets": nets}));
    set["metadata"]["labels"] = json!({"version": format!("v{number}")});
    let sources = match rng.below(3) {
        0 => vec![json!({"selector": "app == 'foe'"})],
        1 => vec![json!({"nets": [nets[0]]}), json!({"nets": [nets[1]]})],
        _ => vec![json!({"selector": format!("version == 'v{number}'")})],
    };
    let allow = |port: u16| json!({"action": "Allow", "protocol": "UDP", "destination": {"ports": [port]}});
    let mut objects = vec![set];
    for position in 0..POLICIES {
        let mut rules = vec![allow(VERSION_PORT + number)];
        if position == denying {
            rules.extend(sources.iter().map(|source| json!({"action": "Deny", "source": source})));
        } else if position == allowing {
            rules.push(allow(PORT));
        }
        let order = position + if prefix == "overlay" { 0 } else { POLICIES };
        let spec = json!({"order": order, "selector": "app in {'near', 'far'}", "ingress": rules});
        let at = rng.below(objects.len() as u64 + 1) as usize;
        objects.insert(at, object("NetworkPolicy", &format!("{prefix}-{position}"), &spec));
    }
    objects
}

fn run_with_file(lab: &Lab, node: &str, words: &[&str], objects: &[Value]) {
    let file = lab.file(node, "change.json");
    std::fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()).unwrap();
    lab.verb(node, &[words, &["-f", file.to_str().unwrap()]].concat()).ok();
}

/// Makes version `number` the enforced one, by `apply` or by `promote`. Sometimes it also adds and deletes a second set of policies.
fn change(lab: &Lab, number: u16) {
    let mut rng = SeededRng::new(number.into());
    let node = NODES[rng.below(3) as usize];
    let mut objects = version(lab, &mut rng, number, "base");
    if number % 3 == 2 {
        // Sets cannot be staged, so the staged policies get a set of their own.
        for object in &mut objects {
            if object["kind"] == "NetworkPolicy" {
                object["kind"] = "StagedNetworkPolicy".into();
            } else {
                object["metadata"]["name"] = format!("staged-{number}").into();
            }
        }
        run_with_file(lab, node, &["apply", "--wait"], &objects);
        lab.verb(node, &["policy", "promote", "--force"]).ok();
    } else {
        run_with_file(lab, node, &["apply", "--wait"], &objects);
    }
    assert_version(lab, number, true);
    assert_version(lab, number - 1, false);
    if number % 3 == 1 {
        let overlay = version(lab, &mut rng, 1000 + number, "overlay");
        run_with_file(lab, node, &["apply", "--wait"], &overlay);
        run_with_file(lab, node, &["delete"], &overlay);
        run_with_file(lab, node, &["apply", "--wait"], &objects[..1]);
        assert_version(lab, 1000 + number, false);
    }
}

#[track_caller]
fn assert_version(lab: &Lab, number: u16, is_enforced: bool) {
    let client = Place::pod(lab, "friend");
    let server = Place::pod(lab, "far");
    let is_met = holds_within(TIMEOUT, || client.reaches(&server, VERSION_PORT + number) == is_enforced);
    assert!(is_met, "version {number}");
}

/// Datagrams from `friend` and `foe` to both servers, in both families, about once a millisecond.
struct Traffic {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    /// The number of datagrams that each client has sent.
    sent: u64,
    from_friend: u64,
    from_foe: u64,
}

impl Counts {
    fn receive(&mut self, servers: &[UdpSocket]) {
        let mut buffer = [0; 8];
        for server in servers {
            while let Ok(length) = server.recv(&mut buffer) {
                if buffer[..length] == *b"foe" {
                    self.from_foe += 1;
                } else {
                    self.from_friend += 1;
                }
            }
        }
    }
}

impl Traffic {
    fn start(lab: &Lab) -> Traffic {
        let socket = |pod: &str| {
            let bind = || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, PORT)).unwrap();
            let socket = inside(&lab.netns(&format!("default_{pod}")), bind);
            setsockopt(&socket, sockopt::RcvBufForce, &(8 << 20)).unwrap();
            socket.set_nonblocking(true).unwrap();
            socket
        };
        let clients = ["friend", "foe"].map(|pod| (pod, socket(pod)));
        let servers = SERVERS.map(socket);
        let targets: Vec<IpAddr> = SERVERS.map(|pod| lab.addresses(&format!("default/{pod}"))).concat();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = thread::spawn(move || {
            let mut counts = Counts::default();
            while !stopped.load(Ordering::Relaxed) {
                for target in &targets {
                    for (name, client) in &clients {
                        client.send_to(name.as_bytes(), (*target, PORT)).unwrap();
                    }
                    counts.sent += 1;
                }
                thread::sleep(Duration::from_millis(1));
                counts.receive(&servers);
            }
            holds_within(Duration::from_secs(2), || {
                counts.receive(&servers);
                counts.from_friend == counts.sent
            });
            counts
        });
        Traffic { stop, thread }
    }

    fn finish(self) -> Counts {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

fn check_changes(store: &str, first: u16) {
    let count: u16 = std::env::var("TARTAN_CHANGES").map_or(3, |count| count.parse().unwrap());
    let lab = up(store);
    assert!(lab.full_within(TIMEOUT).is_some());
    change(&lab, first);
    for number in first + 1..=first + count {
        let traffic = Traffic::start(&lab);
        change(&lab, number);
        let counts = traffic.finish();
        let is_right = counts.sent > 0 && counts.from_friend == counts.sent && counts.from_foe == 0;
        assert!(is_right, "version {number}: {counts:?}");
    }
}

#[test]
fn changes_neither_leak_nor_lose_packets_with_sqlite() {
    check_changes("sqlite", 3);
}

#[test]
fn changes_neither_leak_nor_lose_packets_with_etcd() {
    check_changes("etcd", 303);
}

#[test]
fn changes_neither_leak_nor_lose_packets_in_a_mesh() {
    check_changes("gossip", 603);
}

#[test]
fn changes_reach_an_agent_of_the_previous_release() {
    let Some(old) = previous_release::programs() else { return };
    for store in ["sqlite", "etcd", "gossip"] {
        let lab = up(store);
        lab.restart_agent_of(&old, "n2");
        for number in 1..=4 {
            change(&lab, number);
            let policies = |node| lab.ask(node, &["get", "networkpolicy.projectcalico.org"]);
            assert_eq!(policies("n2"), policies("n1"), "{store}");
        }
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a change carries the time of its start")]
fn an_unfinished_change_is_held_then_enforced_and_reported() {
    let lab = up("sqlite");
    let [friend, near, far] = ["friend", "near", "far"].map(|pod| Place::pod(&lab, pod));
    let is_reported = |node| lab.verb(node, &["status", "-o", "json"]).stdout.contains("ChangeIncomplete");
    let started_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis();
    let objects = ["policy/default/to-near", "policy/default/to-far", "policy/default/to-foe"];
    let record = json!({"node": "n1", "started_ms": started_ms, "objects": objects});
    lab.end_agent("n2", Signal::SIGTERM);
    let record = ("change/1".to_owned(), Some(record.to_string().into_bytes()));
    lab.write_entries(&[record, entry("to-near", "app=near", None), entry("to-far", "app=far", None)]);
    thread::scope(|scope| {
        scope.spawn(|| lab.start_agent("n2"));
        thread::sleep(Duration::from_secs(2));
        assert!(friend.reaches(&near, PORT) && friend.reaches(&far, PORT) && !is_reported("n1"));
    });
    wait_until("all nodes report the change", TIMEOUT, || NODES.into_iter().all(is_reported));
    wait_until("its parts are enforced", TIMEOUT, || !friend.reaches(&near, PORT));
    apply(&lab, &only_from("near", &["friend"]));
    assert!(friend.reaches(&near, PORT) && is_reported("n1"));
    apply(&lab, &only_from("foe", &[]));
    assert!(!NODES.into_iter().any(is_reported));
}
