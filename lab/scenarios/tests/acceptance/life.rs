//! Acceptance tests for nodes and agents that join, leave, restart or change.

use std::fs;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tartan_scenarios::{CROWD_POOLS, Host, Lab, Probe, figures, inside};

use crate::stand::TestBed;

/// How long an agent stays down.
const AGENT_DOWNTIME: Duration = Duration::from_secs(1);
/// How long the CPU use of an idle agent is measured.
const IDLE_MEASUREMENT_TIME: Duration = Duration::from_secs(5);
/// Maximum time to program the routes of many simulated peers: five times the target.
const PROGRAMMING_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn a_node_joins(stand: &TestBed) -> String {
    let start = Instant::now();
    stand.lab.lab(&["node", "add", "n4"]).ok();
    stand.lab.lab(&["pod", "add", "p4", "--node", "n4"]).ok();
    for address in stand.addresses("p4") {
        let answer = inside(&stand.lab.netns("default_p1"), || TcpStream::connect((address, 80)));
        answer.expect("the first connection succeeds");
    }
    let time = start.elapsed();
    stand.lab.lab(&["pod", "rm", "p4"]).ok();
    format!("{} ms", time.as_millis())
}

pub(crate) fn agents_end(stand: &TestBed) -> String {
    let from = stand.lab.netns("default_p1");
    let to = stand.addresses("p2");
    let probes: Vec<Probe> = to.iter().map(|to| Probe::start(&from, *to, Duration::from_millis(5))).collect();
    for end in ["stop", "kill"] {
        stand.fault(&format!("{end} n1"));
        stand.fault(&format!("{end} n2"));
        std::thread::sleep(AGENT_DOWNTIME);
        stand.heal();
    }
    let outcomes: Vec<_> = probes.into_iter().map(Probe::finish).collect();
    for outcome in &outcomes {
        assert!(outcome.lost.is_empty(), "{outcome:?}");
    }
    format!("0 of {} lost", outcomes.iter().map(|outcome| outcome.sent).sum::<u64>())
}

pub(crate) fn block_is_kept(stand: &TestBed) -> String {
    let before = stand.blocks("n1");
    assert_eq!(before.len(), 2, "{before:?}");
    stand.fault("kill n1");
    for block in &before {
        stand.lab.etcd_delete(&format!("block/default/{}", block.replace('/', "-")));
    }
    stand.heal();
    let figure = stand.until("the blocks are back", || stand.blocks("n1") == before);
    format!("the same, {figure}")
}

/// Removes the node that joined earlier while the first node's agent is down. The restarted agent must delete that node's
/// entries.
pub(crate) fn a_peer_leaves(stand: &TestBed) -> String {
    let block = stand.blocks("n4").into_iter().find(|block| block.contains('.')).expect("a block");
    let mac = stand.node("n4", "cat /sys/class/net/tartan.1/address");
    let traces = || {
        let routes = stand.node("n1", "ip route").contains(&block);
        let entries = stand.node("n1", "bridge fdb show dev tartan.1").contains(mac.trim());
        let neighbors = stand.node("n1", "ip neigh show dev tartan.1").contains(mac.trim());
        [routes, entries, neighbors]
    };
    assert_eq!(traces(), [true; 3]);
    stand.fault("kill n1");
    stand.leave("n4");
    assert_eq!(traces(), [true; 3], "the dead agent's entries stay");
    stand.heal();
    stand.until("the entries of the removed node are gone", || traces() == [false; 3]);
    "gone with the start".into()
}

/// Restarts a node without its ID file, as after a disk loss. It gets a new ID, and therefore a new MAC address.
pub(crate) fn peer_gets_new_mac(stand: &TestBed) -> String {
    let mac = || stand.node("n3", "cat /sys/class/net/tartan.1/address").trim().to_owned();
    let entries = |mac: &str| {
        let text = stand.node("n1", "bridge fdb show dev tartan.1");
        (text.lines().filter(|line| line.contains("permanent")).count(), text.contains(mac))
    };
    let (old, blocks) = (mac(), stand.blocks("n3"));
    assert_eq!(entries(&old), (2, true));
    stand.fault("stop n3");
    fs::remove_file(stand.lab.file("n3", "state/node.json")).expect("the node's id");
    stand.heal();
    assert_ne!(mac(), old);
    let figure =
        stand.until("the old MAC address is replaced", || entries(&old) == (2, false) && entries(&mac()).1);
    assert_eq!(stand.blocks("n3"), blocks);
    format!("nothing leaks, {figure}")
}

pub(crate) fn a_node_moves(stand: &TestBed) -> String {
    let blocks = stand.blocks("n2");
    let told = |address: &str| {
        let peers = stand.lab.ask("n1", &["peers"]);
        let mut rows = peers.as_array().expect("a list").iter();
        rows.any(|row| row["node"] == "n2" && row["address"] == address)
    };
    // Deleting the address also deletes the default route, so add the route again.
    let address = |from: &str, to: &str| {
        stand.node("n2", &format!("ip address del {from}/16 dev eth0"));
        stand.node("n2", &format!("ip address add {to}/16 dev eth0"));
        stand.node("n2", "ip route replace default via 172.30.255.254");
    };
    address("172.30.0.2", "172.30.9.9");
    let running = stand.until("n1 learns the new address", || told("172.30.9.9"));
    stand.lab.full_within(AGENT_DOWNTIME * 5).expect("a full matrix");
    stand.fault("kill n2");
    address("172.30.9.9", "172.30.0.2");
    stand.heal();
    let restarted = stand.until("n1 learns the new address", || told("172.30.0.2"));
    assert_eq!(stand.blocks("n2"), blocks);
    format!("same block; followed after {running} and {restarted}")
}

pub(crate) fn at_rest(stand: &TestBed) -> String {
    let pid = stand.lab.agent("n1");
    std::thread::sleep(AGENT_DOWNTIME);
    let before = figures::cpu(pid);
    std::thread::sleep(IDLE_MEASUREMENT_TIME);
    let share = (figures::cpu(pid) - before).as_secs_f64() / IDLE_MEASUREMENT_TIME.as_secs_f64() * 100.0;
    // A generous limit: five times the target of 0.2 %.
    assert!(share < 1.0, "{share} % of a core");
    assert!(
        !fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).is_ok_and(|c| !c.trim().is_empty())
    );
    format!("{share:.2} %, none")
}

/// Starts a lab with one node, and with pools large enough for thousands of simulated peers.
fn lab_for_crowd() -> Lab {
    let dual = ["--nodes", "1", "--pods", "0", "--family", "dual"];
    Lab::beside("t-accept25", &[&dual[..], &["--set", CROWD_POOLS]].concat())
}

/// Measures the time from the agent's start on an empty kernel until the routes to all peers exist.
pub(crate) fn many_peers(_: &TestBed) -> String {
    let lab = lab_for_crowd();
    let times = [(0, 1_000), (1_000, 5_000)].map(|(before, peers)| {
        lab.add_crowd(before..peers);
        lab.end_agent("n1", Signal::SIGKILL);
        lab.forget_kernel("n1");
        let start = Instant::now();
        lab.start_agent("n1");
        lab.wait_for_routes("n1", peers, PROGRAMMING_TIMEOUT);
        format!("{:.2} s", start.elapsed().as_secs_f64())
    });
    times.join(", ")
}

/// Adds 1,000 peers while the agent runs, and measures the time from the last addition until all routes exist.
pub(crate) fn peers_added_live(_: &TestBed) -> String {
    let lab = lab_for_crowd();
    lab.add_crowd(0..1_000);
    let start = Instant::now();
    lab.wait_for_routes("n1", 1_000, PROGRAMMING_TIMEOUT);
    format!("{} ms", start.elapsed().as_millis())
}

/// Checks that installing and then uninstalling Tartan leaves a host unchanged.
pub(crate) fn uninstalled(_: &TestBed) -> String {
    let lab = Lab::beside("t-accept22", &["--nodes", "1", "--pods", "1", "--family", "dual"]);
    let mut host = Host::new(&lab);
    let before = host.seen();
    host.install();
    assert_ne!(before.difference(&host.seen()), "", "installing changes the host");
    host.uninstall(&["--yes"]).ok();
    assert_eq!(host.ended(), Some(0));
    assert_eq!(before.difference(&host.seen()), "");
    "nothing stays".into()
}
