//! Tests of `tartan init` and `tartan join`. They start with running agents and end with pods that reach each other.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tartan_scenarios::policies::{self, only_from};
use tartan_scenarios::{Container, Lab, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Deletes the default network and the node's CNI configuration, as if the machine had not been set up yet.
fn without_network(lab: &Lab, node: &str) {
    lab.verb(node, &["delete", "clusternetwork", "default"]).ok();
    for list in std::fs::read_dir(lab.file(node, "cni/net.d")).unwrap() {
        std::fs::remove_file(list.unwrap().path()).unwrap();
    }
}

#[test]
fn init_can_create_a_network_without_the_fast_path() {
    let lab = Lab::up("t-setup", &["--nodes", "1", "--pods", "0"]);
    without_network(&lab, "n1");
    assert_eq!(lab.verb("n1", &["init", "--fast-path", "on"]).code, 2);
    assert_eq!(lab.ask("n1", &["init", "--fast-path", "off"])["notes"], serde_json::json!([]));
    assert_eq!(lab.ask("n1", &["get", "clusternetwork", "default"])[0]["spec"]["fastPath"], "off");
    // An existing network is not changed.
    assert_eq!(lab.verb("n1", &["init", "--fast-path", "auto"]).code, 2);
}

#[test]
fn init_creates_a_network_and_writes_the_cni_configuration() {
    let lab = Lab::up("t-setup", &["--nodes", "1", "--pods", "0"]);
    without_network(&lab, "n1");
    let done = lab.ask("n1", &["init", "--preset", "canal", "--pool", "10.7.0.0/16"]);
    assert_eq!(done["networks"], serde_json::json!(["default"]), "{done}");
    assert!(done["notes"].to_string().contains("fast path"), "{done}");
    let list = lab.file("n1", "cni/net.d/10-tartan.conflist");
    assert_eq!(done["written"], serde_json::json!([list]), "{done}");
    // The CNI configuration file that `init` wrote for the runtime works.
    let text: serde_json::Value = serde_json::from_slice(&std::fs::read(&list).unwrap()).unwrap();
    assert_eq!(text["plugins"][0]["socket"], lab.file("n1", "tartand.sock").to_str().unwrap());
    lab.wait_until_healthy(&["n1"]);
    let container = Container::make(&lab, "n1", 1);
    assert!(container.add()["ips"][0]["address"].as_str().unwrap().starts_with("10.7."));
    container.del();
    // A second `init` changes nothing, and does not replace the existing network.
    let again = lab.ask("n1", &["init"]);
    assert_eq!((&again["networks"], &again["written"]), (&done["networks"], &serde_json::json!([])));
    let refused = lab.verb("n1", &["init", "--pool", "10.8.0.0/16"]);
    assert!(refused.code == 2 && refused.stderr.contains("a network already exists"), "{refused:?}");
    // `join` fails because a store in a local file supports only one machine.
    let refused = lab.verb("n1", &["join"]);
    assert!(refused.code == 2 && refused.stderr.contains("supports one machine"), "{refused:?}");
}

#[test]
fn a_machine_joins_with_the_command_that_another_prints() {
    let lab = Lab::up("t-setup", &["--nodes", "2", "--pods", "1", "--store", "etcd"]);
    // Make n2 a standalone installation with its own store.
    let config = lab.file("n2", "tartand.toml");
    let text = std::fs::read_to_string(&config).unwrap();
    let store = text.lines().find(|line| line.starts_with("store ")).unwrap().to_owned();
    lab.lab(&["pod", "rm", "p2"]).ok();
    lab.configure("n2", &format!("store = \"sqlite://{}\"", lab.file("n2", "own.db").display()));
    assert_eq!(lab.ask("n2", &["get", "clusternetwork"]), serde_json::json!([]));
    let line = lab.verb("n1", &["join"]).ok().stdout;
    let words: Vec<&str> = line.split_whitespace().collect();
    assert!(words.starts_with(&["tartan", "join"]), "{line}");
    let pid = lab.agent("n2");
    // Joining an unreachable store fails and leaves the configuration unchanged.
    let before = std::fs::read_to_string(&config).unwrap();
    let mistyped = format!("{}:1", words[2].trim_end_matches(":2379"));
    let refused = lab.verb("n2", &["join", &mistyped]);
    assert!(refused.code == 3 && refused.stderr.contains("previous store again"), "{refused:?}");
    assert_eq!(std::fs::read_to_string(&config).unwrap(), before);
    // The agent uses its own store again, which contains no network.
    let status = || lab.verb("n2", &["status", "-o", "json"]);
    wait_until("the previous store answers", WAIT_TIMEOUT, || {
        let status = status();
        status.code < 2 && status.json()["store"]["kind"] == "sqlite"
    });
    lab.verb("n2", &words[1..]).ok();
    assert_eq!(lab.agent("n2"), pid, "the agent keeps its PID for its supervisor");
    assert!(std::fs::read_to_string(&config).unwrap().contains(&store));
    lab.lab(&["pod", "add", "p3", "--node", "n2"]).ok();
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
}

#[test]
fn machines_form_a_mesh_with_the_printed_join_command() {
    let lab = Lab::up("t-setup", &["--nodes", "2", "--pods", "0"]);
    lab.verb("n1", &["delete", "clusternetwork", "default"]).ok();
    // On real machines, `tartan init` creates the password file, and the user copies it to the other machines.
    let password = lab.file("n1", "password");
    std::fs::write(&password, "correct horse battery staple\n").unwrap();
    for node in ["n1", "n2"] {
        let config = lab.file(node, "tartand.toml");
        let text = std::fs::read_to_string(&config).unwrap();
        std::fs::write(&config, format!("{text}password_file = \"{}\"\n", password.display())).unwrap();
    }
    let done = lab.ask("n1", &["init", "--preset", "weave"]);
    assert_eq!(done["networks"], serde_json::json!(["default"]), "{done}");
    wait_until("n1 prints a join command", WAIT_TIMEOUT, || lab.verb("n1", &["join"]).code == 0);
    let line = lab.verb("n1", &["join"]).ok().stdout;
    assert_eq!(line, "tartan join gossip://172.30.0.1\n");
    let words: Vec<&str> = line.split_whitespace().collect();

    // A firewall lets n2 join by UDP, but blocks the transfer of the state. n2 must not take the cluster for empty.
    let block = "add table inet block; add chain inet block in { type filter hook input priority 0; }; \
                 add rule inet block in meta l4proto tcp drop";
    let policies: Vec<String> = (0..20).map(|number| only_from(&format!("app{number}"), &[])).collect();
    policies::apply(&lab, &policies.join("---\n"));
    lab.on_node("n2", &["nft", block]);
    for command in [&words[1..], &["init", "--yes"], &["delete", "clusternetwork", "default"]] {
        let refused = lab.verb("n2", command);
        assert_eq!(refused.code, 3, "{command:?}: {refused:?}");
    }
    assert_eq!(lab.ask("n1", &["get", "clusternetwork"])[0]["spec"]["preset"], "weave");
    lab.on_node("n2", &["nft", "delete table inet block"]);

    lab.verb("n2", &words[1..]).ok();
    for (pod, node) in [("p1", "n1"), ("p2", "n2")] {
        lab.lab(&["pod", "add", pod, "--node", node]).ok();
    }
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    let mesh = lab.ask("n2", &["mesh", "status"]);
    assert_eq!(mesh["founder"], "n1");
    assert_eq!(mesh["members"].as_array().map(Vec::len), Some(2), "{mesh}");
}

#[test]
fn a_reload_takes_a_new_configuration_and_refuses_a_wrong_one() {
    let lab = Lab::up("t-setup", &["--nodes", "1", "--pods", "2"]);
    let agent = Pid::from_raw(lab.agent("n1"));
    let file = lab.file("n1", "tartand.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    let log = || std::fs::read_to_string(lab.file("n1", "tartand.log")).unwrap();
    std::fs::write(&file, format!("{text}nonsense = 1\n")).unwrap();
    kill(agent, Signal::SIGHUP).unwrap();
    wait_until("the configuration error is logged", WAIT_TIMEOUT, || {
        log().contains("unknown field `nonsense`")
    });
    assert_eq!(lab.verb("n1", &["status"]).code, 0);
    std::fs::write(&file, format!("{text}probes = false\n")).unwrap();
    kill(agent, Signal::SIGHUP).unwrap();
    wait_until("the agent restarts", WAIT_TIMEOUT, || log().matches(") is listening on ").count() == 2);
    lab.wait_until_healthy(&["n1"]);
    lab.assert_full(2, &[]);
}
