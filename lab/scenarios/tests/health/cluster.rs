//! Tests that a fault on one node is visible from the other nodes, with every kind of store.

use serde_json::Value;
use tartan_scenarios::{Lab, wait_until};

use crate::{
    REPORT_TIMEOUT, assert_has, eventually, fault, log, on_n1, up, wait_for_pods, wait_for_states,
    wait_for_states_on,
};

const FORWARD_CHAIN: &str =
    "add table inet other; add chain inet other c { type filter hook forward priority 0;";

/// Waits until `n1` knows a block of `n2`, and returns the first one.
#[track_caller]
fn block_of_n2(lab: &Lab) -> String {
    let block = lab.blocks("n2", "n2").remove(0);
    wait_until("n1 knows the block of n2", REPORT_TIMEOUT, || lab.blocks("n1", "n2").contains(&block));
    block
}

#[test]
fn the_clients_node_names_a_firewall_on_the_servers_node() {
    for store in ["sqlite", "etcd", "gossip"] {
        let lab = up(&format!("--nodes 3 --pods 1 --store {store}"));
        wait_for_states(&lab, ["healthy"; 3]);
        wait_for_pods(&lab, &["p2", "p3"]);
        eventually(&lab, "explain p1 p3:80 --probe", 0, &["allowed", "the server answered"]);

        lab.on_node("n3", &["nft", &format!("{FORWARD_CHAIN} policy drop; }}")]);
        wait_for_states(&lab, ["healthy", "healthy", "unhealthy"]);
        let cause = ["n3", "chain c of table inet other"];
        assert_has(&on_n1(&lab, "status"), 0, &["degraded", cause[0], cause[1]]);
        assert_has(&on_n1(&lab, "explain p1 p3:80"), 1, &cause);
        assert_has(&on_n1(&lab, "check connectivity"), 1, &cause);
        assert_has(&on_n1(&lab, "explain p1 p2:80"), 0, &["allowed"]);
        assert_has(&on_n1(&lab, "explain p1 node:n3:22"), 0, &["allowed"]);

        lab.on_node("n3", &["nft", "delete table inet other"]);
        wait_for_states(&lab, ["healthy"; 3]);
        assert_eq!(lab.status("n1")["state"], "healthy");
    }
}

#[test]
fn a_real_packet_finds_a_dropped_port_and_explain_finds_a_foreign_route() {
    let lab = up("--nodes 2 --pods 1 --family dual");
    wait_for_states(&lab, ["healthy"; 2]);
    wait_for_pods(&lab, &["p2"]);
    lab.on_node("n2", &["nft", &format!("{FORWARD_CHAIN} }}; add rule inet other c tcp dport 80 drop")]);
    lab.on_node("n2", &["nft", "add rule inet other c udp dport 53 reject"]);
    for family in ["ipv4", "ipv6"] {
        let explain = |port: &str| on_n1(&lab, &format!("explain p1 p2:{port} --probe --family {family}"));
        assert_has(&explain("80"), 1, &["no answer, although policies allow it"]);
        assert_has(&explain("53 --protocol udp"), 1, &["rejected in transit"]);
        for _ in 0..2 {
            assert_has(&explain("81 --source-port 4000"), 0, &["the server answered"]);
        }
        assert_has(&explain("4999"), 0, &["nothing listens on the port"]);
        assert_has(&explain("4999 --protocol udp"), 0, &["nothing listens on the port"]);
    }
    lab.on_node("n2", &["nft", "delete table inet other"]);

    let half = block_of_n2(&lab).replace("/24", "/25");
    lab.on_node("n1", &["ip", "route", "add", &half, "dev", "eth0"]);
    eventually(&lab, "explain p1 p2:80", 1, &[&half]);
    eventually(&lab, "check connectivity", 1, &[&half]);
    assert_has(&on_n1(&lab, "explain p1 p2:80 --family ipv6"), 0, &["allowed"]);
}

#[test]
fn nothing_is_claimed_about_nodes_while_the_store_is_down() {
    let lab = up("--nodes 3 --pods 0 --store etcd");
    wait_for_states(&lab, ["healthy"; 3]);
    // n1 lists its own state without the store, so only another node shows that n1 has published it.
    wait_for_states_on(&lab, "n2", ["healthy"; 3]);
    let revision = || {
        let answer: Value = serde_json::from_str(&lab.etcdctl(&["get", "none", "-w", "json"])).unwrap();
        answer["header"]["revision"].as_u64().unwrap()
    };
    let before = revision();
    std::thread::sleep(REPORT_TIMEOUT / 3);
    assert_eq!(revision(), before, "idle agents write nothing");

    lab.lab(&["store", "stop"]).ok();
    wait_for_states(&lab, ["unknown"; 3]);
    let table = on_n1(&lab, "nodes").stdout;
    let alive: Vec<&str> = table.lines().skip(1).filter_map(|row| row.split_whitespace().nth(1)).collect();
    assert_eq!(alive, ["unknown"; 3], "{table}");
    assert_has(
        &on_n1(&lab, "get clusternetwork"),
        3,
        &["the store: cannot reach etcd at ", ": connection refused"],
    );

    lab.lab(&["store", "start"]).ok();
    wait_for_states(&lab, ["healthy"; 3]);
    let status = lab.status("n1");
    assert!(status["last_error"].is_string() && status["last_error_at"].is_string(), "{status}");
}

#[test]
fn a_dead_peer_and_a_fallback_path_make_a_node_degraded() {
    let lab = up("--nodes 3 --pods 1 --set paths=[vxlan,sleeve]");
    fault(&lab, "block-udp 8472 n1 n2");
    eventually(&lab, "status", 0, &["degraded", "peer n2", "falls back to the path sleeve", "8472"]);
    wait_for_states(&lab, ["degraded", "degraded", "healthy"]);
    fault(&lab, "partition n1 n3");
    eventually(&lab, "status", 0, &["degraded", "peer n3: no answer"]);
}

#[test]
fn repairs_are_logged() {
    let lab = up("--nodes 2 --pods 1");
    let block = &block_of_n2(&lab);
    lab.on_node("n1", &["ip", "route", "del", block]);
    wait_until("the route is logged", REPORT_TIMEOUT, || {
        log(&lab, "n1").contains(&format!("restored route {block}"))
    });
    lab.on_node("n1", &["ip", "link", "del", "tartan.1"]);
    wait_until("the link is logged", REPORT_TIMEOUT, || log(&lab, "n1").contains("restored link tartan.1"));
    assert!(!log(&lab, "n1").contains("failed"), "{}", log(&lab, "n1"));
}

#[test]
fn a_more_specific_route_to_the_right_node_is_no_fault() {
    let lab = up("--nodes 2 --pods 1 --set paths=[direct]");
    let half = block_of_n2(&lab).replace("/24", "/25");
    lab.on_node("n1", &["ip", "route", "add", &half, "via", "172.30.0.2"]);
    assert!(!on_n1(&lab, "status").stdout.contains(&half));
    lab.on_node("n1", &["ip", "route", "replace", &half, "via", "172.30.0.99"]);
    assert_has(&on_n1(&lab, "status"), 0, &["degraded", &half]);
}
