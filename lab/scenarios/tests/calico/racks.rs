//! Tests of nodes in different subnets, whose routers learn the pod routes over BGP.

use std::time::Duration;

use tartan_scenarios::{Capture, Lab, holds_within, wait_until};

use crate::{WAIT_TIMEOUT, caller, put, shell, start_bird, up};

const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];
/// Maximum time for `status` to report that a router has lost its routes.
const DETECTION: Duration = Duration::from_secs(5);

fn racks(options: &str) -> Lab {
    let lab = up(&format!("--racks 2 --nodes 4 --pods 1 --family dual {options}"));
    assert_reports_are_good(&lab, &NODES);
    for (pod, other) in lab.addresses("default/p1").into_iter().zip(lab.addresses("default/p2")) {
        // Without encapsulation, the pods' addresses are visible on the spine link.
        let capture =
            Capture::start(&lab.netns_name("tor1"), &[&format!("src {pod} and dst {other} and tcp port 80")]);
        assert_eq!(caller(&lab, "default_p1", other), Some(pod.to_string()));
        wait_until("the packets cross the spine", WAIT_TIMEOUT, || !capture.text().is_empty());
    }
    lab
}

/// Asserts that all pods reach each other without a tunnel, and that `status`, `peers`, `check` and `explain` report this.
#[track_caller]
fn assert_reports_are_good(lab: &Lab, nodes: &[&str]) {
    lab.full_within(WAIT_TIMEOUT);
    lab.assert_full(nodes.len(), &[]);
    for node in nodes {
        let is_good = || {
            let peers = lab.ask(node, &["peers"]);
            let is_reached =
                |peer: &&serde_json::Value| peer["path"] == "direct" && peer["health"] == "works";
            let status = lab.status(node);
            status["state"] == "healthy"
                && peers.as_array().unwrap().iter().filter(is_reached).count() == nodes.len() - 1
        };
        assert!(
            holds_within(WAIT_TIMEOUT, is_good),
            "{}{}",
            lab.verb(node, &["status"]).stdout,
            lab.ask(node, &["peers"])
        );
        assert_eq!(lab.on_node(node, &["ip", "-o", "link", "show", "type", "vxlan"]), "");
    }
    lab.verb("n1", &["check", "connectivity"]).ok();
    let explained = lab.verb("n1", &["explain", "p1", "p2:80"]).ok().stdout;
    assert!(explained.starts_with("allowed: ") && explained.contains("path direct"), "{explained}");
}

/// Removes a router's routes between the racks with the script `lose`, asserts that the nodes report it, and then runs
/// `restore`.
#[track_caller]
fn assert_loss_is_reported(lab: &Lab, lose: &str, restore: &str) {
    let run = |script: &str| shell(lab, "tor1", &format!("cd {}; {script}", lab.file("tor1", "").display()));
    run(lose);
    let names = |node: &str, other: &str| {
        let status = lab.status(node);
        status["state"] != "healthy" && status["conditions"].to_string().contains(other)
    };
    let is_reported = holds_within(DETECTION, || names("n1", "n2") && names("n2", "n1"));
    assert!(
        is_reported,
        "{lose}: {}{}",
        lab.verb("n1", &["status"]).stdout,
        lab.verb("n2", &["status"]).stdout
    );
    assert_eq!(caller(lab, "default_p1", lab.addresses("default/p2")[0]), None);
    wait_until("explain says that packets are lost", WAIT_TIMEOUT, || {
        lab.verb("n1", &["explain", "p1", "p2:80"]).code == 1
    });
    run(restore);
    assert_reports_are_good(lab, &NODES);
}

#[test]
fn racks_behind_bird() {
    let lab = racks("--software bird");
    // In the first case, the nodes learn of the loss through BGP. In the second case, only their probes can detect it.
    for protocols in ["rack*", "kernel*"] {
        let [lose, restore] =
            ["disable", "enable"].map(|verb| format!("birdc -s bird.ctl {verb} '\"{protocols}\"'"));
        assert_loss_is_reported(&lab, &lose, &restore);
    }
    lab.join("n5", "p5", 5);
}

#[test]
fn racks_behind_frr() {
    let lab = racks("--software frr");
    let vtysh =
        |command: &str| format!("vtysh --vty_socket . -c configure -c 'router bgp 65101' -c '{command}'");
    assert_loss_is_reported(
        &lab,
        &vtysh("neighbor 172.30.0.6 shutdown"),
        &vtysh("no neighbor 172.30.0.6 shutdown"),
    );
}

#[test]
fn all_racks_can_have_one_as() {
    let lab = racks("--software frr --one-as");
    let routes = lab.ask("n1", &["bgp", "routes"]);
    let has_passed = |route: &serde_json::Value| {
        route["best"] == true && route["as_path"].to_string().contains("65102,64512")
    };
    assert!(routes.as_array().unwrap().iter().any(has_passed), "{routes}");
}

/// The router advertises no routes to the nodes, so packets follow the nodes' default route.
#[test]
fn a_gateway_that_announces_nothing_is_a_path() {
    let lab = up("--nodes 3 --pods 1 --links 2 --set paths=[direct,vxlan]");
    let mut config =
        "router id 192.0.2.1; protocol device {} protocol kernel { ipv4 { export all; }; }\n".to_owned();
    for (node, subnet) in [(1, 30), (2, 29), (3, 30)] {
        config += &format!(
            "protocol bgp {{ local as 65000; neighbor 172.{subnet}.0.{node} as 64512; ipv4 {{ import all; export none; }}; }}\n"
        );
        put(
            &lab,
            "BGPPeer",
            &format!("n{node}"),
            &format!("{{node: n{node}, peerIP: 172.{subnet}.255.254, asNumber: 65000}}"),
        );
    }
    start_bird(&lab, "wire", &config);
    put(&lab, "IPPool", "pods", "{cidr: 10.244.0.0/16, ipipMode: Never, vxlanMode: Never}");
    put(&lab, "BGPConfiguration", "default", "{nodeToNodeMeshEnabled: false}");
    assert_reports_are_good(&lab, &NODES[..3]);
}

#[test]
fn subnets_without_bgp_routers_are_refused_at_once() {
    let run = tartan_scenarios::run("tartan", "lab up --name t-links --preset calico --links 2".split(' '));
    assert!(run.code == 2 && run.stderr.contains("--racks 2"), "{run:?}");
}
