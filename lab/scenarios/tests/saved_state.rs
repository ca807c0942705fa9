//! Tests that a node starts from its copy of the store, and that agents refill an empty store.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use nix::sys::signal::Signal;
use tartan_scenarios::policies::{add_pods, apply, only_from};
use tartan_scenarios::{Container, Lab, previous_release, programs, run, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn lab(name: &str, store: &str, nodes: &str) -> Lab {
    Lab::up(
        name,
        &["--preset", "canal", "--store", store, "--nodes", nodes, "--pods", "0", "--family", "dual"],
    )
}

fn has_condition(lab: &Lab, node: &str, code: &str) -> bool {
    lab.status(node)["conditions"].as_array().unwrap().iter().any(|condition| condition["code"] == code)
}

fn addresses(lab: &Lab, pod: &str) -> Vec<IpAddr> {
    lab.addresses(&format!("default/{pod}"))
}

fn add_typo(lab: &Lab, node: &str) {
    let file = lab.file(node, "tartand.toml");
    fs::write(&file, format!("log_level = \"debug\"\n{}", fs::read_to_string(&file).unwrap())).unwrap();
}

fn reaches(lab: &Lab, from: &str, to: &str) -> bool {
    let ping = |address: &IpAddr| {
        lab.lab(&["exec", from, "--", "ping", "-c1", "-W1", &address.to_string()]).code == 0
    };
    let reached = Vec::from_iter(addresses(lab, to).iter().map(ping));
    assert_eq!(reached[0], reached[1], "the address families differ");
    reached[0]
}

fn reboot(lab: &Lab, node: &str) {
    lab.lab(&["node", "reboot", node]).ok();
    wait_until("the node runs from its copy", WAIT_TIMEOUT, || {
        lab.verb(node, &["status"]).stdout.contains("copy of the store")
    });
}

#[test]
fn a_node_boots_without_its_store_and_keeps_addresses_and_policies() {
    let lab = lab("t-saved-boot", "etcd", "2");
    add_pods(&lab, &["db@n1", "web@n2", "other@n2"]);
    apply(&lab, &only_from("db", &["web"]));
    let before = ["db", "web", "other"].map(|pod| addresses(&lab, pod));
    lab.lab(&["store", "stop"]).ok();
    reboot(&lab, "n1");
    reboot(&lab, "n2");

    add_pods(&lab, &["new@n2", "other@n2", "web@n2", "db@n1"]);
    assert_eq!(["db", "web", "other"].map(|pod| addresses(&lab, pod)), before);
    wait_until("web reaches db", WAIT_TIMEOUT, || reaches(&lab, "web", "db"));
    assert!(!reaches(&lab, "other", "db") && !reaches(&lab, "new", "db"));
    assert_eq!(lab.verb("n1", &["delete", "netpol", "to-db"]).code, 3);
    lab.lab(&["pod", "rm", "web"]).ok();
    let request = [("runtimeConfig", serde_json::json!({"ips": [before[1][0]]}))];
    let taken = Container::make(&lab, "n2", 0).call_with("ADD", &request);
    assert!(taken.code != 0 && taken.stdout.contains("is kept for default/web"), "{taken:?}");

    lab.lab(&["store", "start"]).ok();
    lab.wait_until_healthy(&["n1", "n2"]);
    lab.verb("n1", &["delete", "netpol", "to-db"]).ok();
    wait_until("the policy is gone", WAIT_TIMEOUT, || reaches(&lab, "new", "db"));
}

#[test]
fn pods_in_a_block_that_has_another_owner_are_disconnected() {
    let lab = lab("t-saved-owner", "etcd", "2");
    add_pods(&lab, &["db@n2", "web@n2"]);
    let (id, block) = (serde_json::json!("1".repeat(32)), lab.blocks("n2", "n2").remove(0).replace('/', "-"));
    lab.end_agent("n2", Signal::SIGTERM);
    lab.etcdctl(&["put", &format!("/tartan/entry/block/default/{block}"), &format!("{{\"node\":{id}}}")]);
    lab.lab(&["store", "stop"]).ok();
    lab.start_agent("n2");
    wait_until("n2 runs from its copy", WAIT_TIMEOUT, || has_condition(&lab, "n2", "RunsFromCopy"));
    assert!(reaches(&lab, "web", "db"));
    lab.lab(&["store", "start"]).ok();
    wait_until("n2 reports the pods", WAIT_TIMEOUT, || has_condition(&lab, "n2", "BlockTakenOver"));
    assert!(!reaches(&lab, "web", "db"));
}

#[test]
fn a_node_whose_name_has_another_owner_disconnects_its_pods() {
    let lab = lab("t-saved-name", "etcd", "1");
    add_pods(&lab, &["db@n1", "web@n1"]);
    let ping = ["exec", "web", "--", "ping", "-c1", "-W1", &addresses(&lab, "db")[0].to_string()];
    lab.end_agent("n1", Signal::SIGTERM);
    let holder = serde_json::json!({"holder": "1".repeat(32), "term": 600_000}).to_string();
    let lease = lab.etcdctl(&["lease", "grant", "600"]);
    lab.etcdctl(&["put", "/tartan/holder/n1", &holder]);
    lab.etcdctl(&["put", "/tartan/alive/n1", &holder, "--lease", lease.split(' ').nth(1).unwrap()]);
    lab.lab(&["store", "stop"]).ok();
    lab.start_agent("n1");
    wait_until("n1 runs from its copy", WAIT_TIMEOUT, || has_condition(&lab, "n1", "RunsFromCopy"));
    lab.lab(&ping).ok();
    lab.lab(&["store", "start"]).ok();
    wait_until("the pods are disconnected", WAIT_TIMEOUT, || lab.lab(&ping).code != 0);
}

#[test]
fn a_copy_from_before_a_downgrade_is_ignored() {
    let Some(old) = previous_release::programs() else { return };
    let lab = lab("t-saved-old", "etcd", "1");
    lab.restart_agent_of(&old, "n1");
    lab.end_agent("n1", Signal::SIGTERM);
    lab.lab(&["store", "stop"]).ok();
    lab.start_agent("n1");
    let refused = lab.lab(&["pod", "add", "web", "--node", "n1"]);
    assert!(refused.stderr.contains("the initial sync with the store is not complete"), "{refused:?}");
}

fn all_objects(lab: &Lab, node: &str) -> String {
    lab.verb(node, &["get", "all", "-o", "yaml"]).stdout
}

const OTHER_KINDS: &str = "\
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80}]}}
---
{apiVersion: projectcalico.org/v3, kind: BGPFilter, metadata: {name: none}, spec: {exportV4: [{action: Reject}]}}
---
{apiVersion: projectcalico.org/v3, kind: GlobalNetworkSet, metadata: {name: lan}, spec: {nets: [192.0.2.0/24]}}
";

#[test]
fn a_wiped_etcd_is_refilled_without_what_was_deleted_while_a_node_was_off() {
    let lab = lab("t-saved-wipe", "etcd", "3");
    let policies = Vec::from_iter((0..1000).map(|number| only_from(&format!("a{number}"), &[])));
    // etcd syncs each object, so one command for all of them can time out on a busy disk.
    let parts = Vec::from_iter(policies.chunks(100).map(|part| part.join("---\n")));
    apply(&lab, &format!("{OTHER_KINDS}---\n{}", only_from("db", &[])));
    parts.iter().for_each(|part| apply(&lab, part));
    lab.end_agent("n3", Signal::SIGKILL);
    let file = lab.file("n1", "policies.yaml");
    for part in parts {
        fs::write(&file, part).unwrap();
        lab.verb("n1", &["delete", "-f", file.to_str().unwrap()]).ok();
    }
    let before = all_objects(&lab, "n1");
    assert!(
        before.contains("to-db") && before.contains("BGPFilter") && !before.contains("to-a1"),
        "{before}"
    );
    wait_until("n2 has seen the deletions", WAIT_TIMEOUT, || lab.status("n2")["policies"] == 1);

    // The node that missed the deletions returns first, and then last.
    for (running, order) in [(&NODES[..2], ["n3", "n2", "n1"]), (&NODES[..], NODES)] {
        running.iter().for_each(|node| lab.end_agent(node, Signal::SIGTERM));
        lab.lab(&["store", "wipe"]).ok();
        for node in order {
            lab.start_agent(node);
            wait_until("the agent is in sync", WAIT_TIMEOUT, || !has_condition(&lab, node, "NotSynced"));
        }
        for node in NODES {
            assert_eq!(all_objects(&lab, node), before);
            wait_until("the node enforces one policy", WAIT_TIMEOUT, || lab.status(node)["policies"] == 1);
        }
    }
}

#[test]
fn a_deleted_sqlite_file_is_refilled_unless_the_copy_is_deleted_too() {
    let lab = lab("t-saved-file", "sqlite", "1");
    apply(&lab, &format!("{OTHER_KINDS}---\n{}", only_from("db", &[])));
    let before = all_objects(&lab, "n1");
    let config = fs::read_to_string(lab.file("n1", "tartand.toml")).unwrap();
    let (_, store) = config.split_once("sqlite://").unwrap();
    let (store, _) = store.split_once('"').unwrap();
    let copy = lab.file("n1", "state/store.db").display().to_string();
    for (files, is_refilled) in [(vec![store], true), (vec![store, &copy], false)] {
        lab.end_agent("n1", Signal::SIGTERM);
        for file in files {
            fs::remove_file(file).unwrap();
            for suffix in ["-wal", "-shm"] {
                fs::remove_file(format!("{file}{suffix}")).ok();
            }
        }
        lab.start_agent("n1");
        wait_until("the agent is in sync", WAIT_TIMEOUT, || !has_condition(&lab, "n1", "NotSynced"));
        assert_eq!(all_objects(&lab, "n1") == before, is_refilled);
    }
}

#[test]
fn the_host_firewall_is_restored_without_an_agent() {
    const FIREWALL: &str = "\
{apiVersion: projectcalico.org/v3, kind: HostEndpoint, metadata: {name: n1}, spec: {node: n1, interfaceName: '*'}}
---
{apiVersion: projectcalico.org/v3, kind: GlobalNetworkPolicy, metadata: {name: egress}, spec: {egress: [{action: Allow}]}}";
    for (store, mode, journal) in
        [("sqlite", "ro", None), ("sqlite", "rw", Some("")), ("gossip", "rw", Some("damaged"))]
    {
        let lab = lab("t-saved-wall", store, "2");
        let address = lab.status("n1")["uplink"]["addresses"][0].as_str().unwrap().to_owned();
        let (address, _) = address.split_once('/').unwrap();
        // A refusal means that the packet has reached the host.
        let is_open = |port: u16| {
            let connect = format!("timeout 1 bash -c '</dev/tcp/{address}/{port}'");
            lab.lab(&["node", "exec", "n2", "--", "sh", "-c", &connect]).stderr.contains("refused")
        };
        apply(&lab, FIREWALL);
        lab.end_agent("n1", Signal::SIGKILL);
        lab.on_node("n1", &["nft", "flush", "ruleset"]);
        assert!(is_open(6379), "{store}");

        add_typo(&lab, "n1");
        if let Some(journal) = journal {
            fs::write(lab.file("n1", "state/records.db"), journal).unwrap();
            fs::remove_file(lab.file("n1", "state/records.db-wal")).unwrap();
        }
        let script = format!(
            "mount --bind -o {mode} {state} {state} && TARTAN_CONFIG={} {} --restore-firewall",
            lab.file("n1", "tartand.toml").display(),
            programs().join("tartand").display(),
            state = lab.file("n1", "state").display()
        );
        lab.on_node("n1", &["unshare", "--mount", "sh", "-c", &script]);
        assert_eq!([6379, 22].map(is_open), [false, true], "{store}");
    }
}

#[test]
fn a_member_without_a_link_gives_no_advice_about_its_peers() {
    let lab = lab("t-saved-link", "gossip", "2");
    lab.end_agent("n2", Signal::SIGKILL);
    lab.on_node("n2", &["ip", "link", "set", "eth0", "down"]);
    lab.on_node("n2", &["ip", "address", "flush", "eth0"]);
    lab.start_agent("n2");
    wait_until("n2 reports its link", WAIT_TIMEOUT, || has_condition(&lab, "n2", "NoUplink"));
    assert!(!has_condition(&lab, "n2", "JoinWaits"));
}

#[test]
fn a_typo_in_the_configuration_shows_before_the_next_start() {
    let lab = lab("t-saved-typo", "sqlite", "1");
    let file = lab.file("n1", "tartand.toml");
    let validate = || run("tartand", ["--validate", "--config", file.to_str().unwrap()]);
    validate().ok();
    assert!(!has_condition(&lab, "n1", "ConfigurationInvalid"));
    add_typo(&lab, "n1");
    let refused = validate();
    assert!(refused.code == 2 && refused.stderr.contains("log_level"), "{refused:?}");
    assert!(has_condition(&lab, "n1", "ConfigurationInvalid"));
}
