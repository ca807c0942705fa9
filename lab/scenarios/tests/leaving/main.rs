//! Tests nodes that leave the cluster or are removed by another node, and uninstalling Tartan from a node.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod uninstall;

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tartan_scenarios::{Container, Lab, figures, holds_within, wait_until};

/// The promised time for other nodes to learn of a change. Tests wait for up to `WAIT_TIMEOUT`, because the machine may be busy.
const PROMISED_DELAY: Duration = Duration::from_secs(1);
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits for a condition that is promised within one second, and reports the time taken. Returns true if it became true.
fn holds_at_once(what: &str, holds: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    let is_so = holds_within(WAIT_TIMEOUT, holds);
    figures::promised(what, start.elapsed(), PROMISED_DELAY);
    is_so
}

/// Returns the lines of a node's routes, neighbors, FDB and ruleset that contain one of `marks`: a peer's underlay address or
/// block.
fn traces(lab: &Lab, node: &str, marks: &[&str]) -> Vec<String> {
    let asks =
        ["ip route", "ip -6 route", "ip neighbor show nud permanent", "bridge fdb", "nft list ruleset"];
    let told = asks.map(|ask| lab.on_node(node, &ask.split(' ').collect::<Vec<_>>())).join("\n");
    // Lines with /16 or /56 describe a network's whole pool, not a peer.
    let single = told.lines().filter(|line| !line.contains("/16") && !line.contains("/56"));
    single.filter(|line| marks.iter().any(|mark| line.contains(mark))).map(String::from).collect()
}

/// Returns the first address of a block.
fn first(block: &str) -> &str {
    block.split('/').next().expect("an address")
}

fn is_running(pid: i32) -> bool {
    std::fs::metadata(format!("/proc/{pid}/ns/net")).is_ok()
}

#[test]
fn a_node_that_leaves_is_forgotten_at_once() {
    let lab = Lab::up("t-leave", &["--nodes", "3", "--pods", "1", "--family", "dual"]);
    wait_until("n2 knows both blocks of n1", WAIT_TIMEOUT, || lab.blocks("n2", "n1").len() == 2);
    let given = lab.blocks("n2", "n1");
    let marks: Vec<&str> =
        ["172.30.0.1 ", "172.30.0.1/"].into_iter().chain(given.iter().map(|block| first(block))).collect();
    let refused = lab.verb("n1", &["node", "leave"]);
    assert_eq!(refused.code, 1, "{refused:?}");
    assert!(refused.stderr.contains("default/p1") && refused.stderr.contains("--force"), "{refused:?}");
    assert!(!traces(&lab, "n2", &marks).is_empty(), "{marks:?}");
    lab.assert_full(3, &[]);

    let pid = lab.agent("n1");
    let left = lab.verb("n1", &["node", "leave", "--force", "-o", "json"]).ok().json();
    assert_eq!(left["pods"], json!(["default/p1"]));
    assert_eq!(left["blocks"].as_array().map(Vec::len), Some(2), "{left}");
    for node in ["n2", "n3"] {
        let gone = holds_at_once("a node that left is forgotten", || traces(&lab, node, &marks).is_empty());
        assert!(gone, "{node}: {:?}", traces(&lab, node, &marks));
        let is_unlisted = holds_at_once("a node that left is not listed", || {
            lab.ask(node, &["nodes"]).as_array().map(Vec::len) == Some(2) && lab.blocks(node, "n1").is_empty()
        });
        assert!(is_unlisted, "{node}: {}", lab.ask(node, &["nodes"]));
    }
    wait_until("the agent has ended", Duration::from_secs(5), || !is_running(pid));
    let links = lab.on_node("n1", &["ip", "-o", "link"]);
    assert!(!links.contains(": tartan") && !links.contains(": tt"), "{links}");
    assert_eq!(lab.on_node("n1", &["nft", "list", "tables"]), "");

    let cleared = lab.lab(&["fault", "clear"]);
    assert!(cleared.code == 1 && cleared.stderr.contains("node n1: its agent exited"), "{cleared:?}");

    // Starting the agent again makes the node rejoin the cluster.
    lab.start_healthy("n1");
    lab.lab(&["pod", "rm", "p1"]).ok();
    lab.lab(&["pod", "add", "p1", "--node", "n1"]).ok();
    lab.assert_full(3, &[]);
}

#[test]
fn a_released_block_can_be_claimed_by_another_node() {
    // A pool of two blocks.
    let pools = "pools=[{cidr: 10.99.0.0/28, blockSize: 29}]";
    let lab = Lab::up("t-leave", &["--nodes", "2", "--pods", "0", "--set", pools]);
    let given = lab.blocks("n1", "n1");
    lab.verb("n1", &["node", "leave"]).ok();
    lab.lab(&["node", "rm", "n1"]).ok();
    lab.lab(&["node", "add", "n3"]).ok();
    wait_until("n2 knows that n3 has the block", WAIT_TIMEOUT, || lab.blocks("n2", "n3") == given);
    for (pod, node) in [("p2", "n2"), ("p3", "n3")] {
        lab.lab(&["pod", "add", pod, "--node", node]).ok();
    }
    lab.assert_full(2, &[]);
}

#[test]
fn a_dead_node_can_be_removed_by_name_after_its_lease_expires() {
    let lab = Lab::up("t-leave", &["--nodes", "3", "--pods", "0"]);
    let given = lab.blocks("n3", "n3");
    wait_until("n2 knows the block of n3", WAIT_TIMEOUT, || lab.blocks("n2", "n3") == given);
    let mark = [first(&given[0])];
    let id = lab.ask("n3", &["status"])["id"].as_str().unwrap().to_string();
    let unknown = lab.verb("n1", &["node", "leave", "n9"]);
    assert!(unknown.code == 1 && unknown.stderr.contains("there is no node"), "{unknown:?}");
    lab.end_agent("n3", Signal::SIGKILL);
    for name in ["n3", &id] {
        let alive = lab.verb("n1", &["node", "leave", name]);
        assert!(alive.code == 1 && alive.stderr.contains("node n3 is alive"), "{alive:?}");
    }
    assert_eq!(lab.blocks("n2", "n3"), given);
    // Simulate the expiry of the lease.
    let store = rusqlite::Connection::open(lab.file("store", "tartan.db")).unwrap();
    store.execute("UPDATE lease SET expires_ms = 1 WHERE name = 'n3'", []).unwrap();
    drop(store);
    let left = lab.verb("n1", &["node", "leave", "n3", "-o", "json"]).ok().json();
    assert_eq!(left["blocks"], json!([{"network": "default", "block": given[0]}]));
    for node in ["n1", "n2"] {
        let gone = holds_at_once("a dead node is forgotten", || traces(&lab, node, &mark).is_empty());
        assert!(gone, "{node}: {:?}", traces(&lab, node, &mark));
    }
    let is_unlisted = holds_at_once("a dead node is not listed", || {
        lab.ask("n1", &["nodes"]).as_array().unwrap().iter().all(|row| row["name"] != "n3")
    });
    assert!(is_unlisted, "{}", lab.ask("n1", &["nodes"]));
    assert_eq!(lab.verb("n1", &["node", "leave", "n3"]).code, 1);
    // The removed node can join again.
    lab.start_healthy("n3");
    wait_until("n1 knows the new block of n3", WAIT_TIMEOUT, || lab.blocks("n1", "n3").len() == 1);
}

#[test]
fn leaving_changes_nothing_while_the_store_is_unreachable() {
    let lab = Lab::up("t-leave", &["--nodes", "2", "--pods", "1"]);
    let container = Container::make(&lab, "n1", 1);
    let away = lab.file("store", "").with_extension("away");
    std::fs::rename(lab.file("store", ""), &away).unwrap();
    wait_until("the agent notices the missing store", Duration::from_secs(15), || {
        lab.verb("n1", &["status"]).code == 1
    });
    let refused = lab.verb("n1", &["node", "leave", "--force"]);
    assert_eq!(refused.code, 3, "{refused:?}");
    assert!(refused.stderr.contains("nothing was changed"), "{refused:?}");
    std::fs::rename(&away, lab.file("store", "")).unwrap();
    container.add();
    container.del();
    lab.assert_full(2, &[]);
    let rows: Value = lab.ask("n2", &["nodes"]);
    assert_eq!(rows.as_array().map(Vec::len), Some(2));
}
