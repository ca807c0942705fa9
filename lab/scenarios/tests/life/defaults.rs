//! Tests with real packets that a stored network is as safe as a new one, whichever keys it lacks.

use std::net::{IpAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use tartan_scenarios::policies::{add_pods, apply};
use tartan_scenarios::{Container, Lab, Place, inside, programs, wait_until};

const TIMEOUT: Duration = Duration::from_secs(10);

fn connects(client: &Path, server: IpAddr, port: u16) -> bool {
    inside(client, || TcpStream::connect_timeout(&(server, port).into(), Duration::from_millis(500))).is_ok()
}

#[test]
fn docker_user_rules_protect_the_published_ports_of_any_stored_network() {
    for (family, iptables) in [("ipv4", "iptables-nft"), ("ipv6", "ip6tables-nft")] {
        let lab = Lab::up("t-defaults", &["--nodes", "2", "--pods", "0", "--family", family]);
        let [n1, n2] = ["n1", "n2"].map(|node| Place::node(&lab, node));
        let drop_n2 = format!("-A DOCKER-USER -s {} -j DROP", n2.address);
        for rule in ["-N DOCKER-USER", &drop_n2, "-A FORWARD -j DOCKER-USER", "-P FORWARD DROP"] {
            lab.on_node("n1", &["sh", "-c", &format!("{iptables} {rule}")]);
        }
        let container = Container::make(&lab, "n1", 1);
        let ports = json!({"portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]});
        container.call_with("ADD", &[("runtimeConfig", ports)]).ok();
        let _server = inside(&container.netns(), || TcpListener::bind(("::", 80))).unwrap();

        for stored in [json!({}), json!({"dockerUserRules": false})] {
            lab.store_bare_network(&stored);
            lab.restart_agent_of(&programs(), "n1");
            wait_until("another client reaches the port", TIMEOUT, || {
                connects(&lab.netns("outside"), n1.address, 8080)
            });
            assert!(!connects(&n2.netns, n1.address, 8080), "{family}, {stored}");
        }
        let refused = lab.apply("default", "{dockerUserRules: false}");
        assert!(refused.code == 2 && refused.stderr.contains("DOCKER-USER"), "{refused:?}");
    }
}

#[test]
fn denied_egress_does_not_reach_the_node_in_a_network_without_the_key() {
    for family in ["ipv4", "ipv6"] {
        let lab =
            Lab::up("t-defaults", &["--preset", "canal", "--nodes", "1", "--pods", "0", "--family", family]);
        add_pods(&lab, &["web@n1", "free@n1"]);
        apply(
            &lab,
            "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed},
              spec: {podSelector: {matchLabels: {app: web}}, policyTypes: [Egress]}}",
        );
        lab.store_bare_network(&json!({}));
        lab.restart_agent_of(&programs(), "n1");
        let (node, [web, free]) = (Place::node(&lab, "n1"), ["web", "free"].map(|pod| Place::pod(&lab, pod)));
        assert!(free.reaches(&node, 9000) && !web.reaches(&node, 9001), "{family}");

        let stored = lab.ask("n1", &["get", "clusternetwork"]);
        let file = json!({"preset": "canal", "pools": stored[0]["spec"]["pools"]});
        assert!(lab.apply("default", &file.to_string()).ok().stdout.contains("unchanged"));
        assert!(!web.reaches(&node, 9002), "{family}");
    }
}

#[test]
fn a_node_of_a_release_before_the_previous_one_is_reported() {
    let lab = Lab::up("t-defaults", &["--nodes", "2", "--pods", "0"]);
    let is_reported = || lab.status("n1")["conditions"].to_string().contains("NodesLackKinds");
    assert!(!is_reported());
    let key = format!("node/{}", lab.status("n2")["id"].as_str().unwrap());
    lab.end_agent("n2", nix::sys::signal::Signal::SIGKILL);
    let stored = crate::harness::value(&lab.file("store", "tartan.db"), &key).unwrap();
    let mut node: serde_json::Value = serde_json::from_str(&stored).unwrap();
    node["knows"] = json!(tartan_model::OLDEST_PEER - 1);
    lab.write_entries(&[(key, Some(node.to_string().into_bytes()))]);
    wait_until("n1 reports the older node", TIMEOUT, is_reported);
}
