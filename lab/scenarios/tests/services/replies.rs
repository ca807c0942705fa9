//! A Service's replies leave by the interface on which the request has arrived.

use std::net::SocketAddr;

use serde_json::json;
use tartan_scenarios::calls::pods_at;
use tartan_scenarios::gateways::{serve_sources, source_seen};
use tartan_scenarios::wait_until;

use crate::testbed::{NODE_PORT, NODES, TIMEOUT, add_pools, add_web, shell, up, wait_for_pods};

/// Makes the router drop packets that arrive on another link than the one to their source.
const STRICT: &str = "nft 'table inet strict { chain c { type filter hook prerouting priority 0;
    tcp sport { 80, 81, 30000-32767 } fib saddr . iif oif missing drop; }; }'";
const ON_SECOND_LINK: [&str; 2] = ["172.29.200.0/24", "fd00:30:0:1::200:0/120"];

#[test]
fn replies_pass_a_router_that_checks_sources() {
    for (preset, policy) in [("canal", "Cluster"), ("weave", "Cluster"), ("calico", "Local")] {
        let lab = up(&format!("--preset {preset} --uplinks 2"));
        shell(&lab, "wire", STRICT);
        add_pools(&lab, ON_SECOND_LINK);
        let targets =
            add_web(&lab, &json!({"type": "LoadBalancer", "externalTrafficPolicy": policy})).external;
        let assert_answers = || {
            for target in &targets {
                let answers = || pods_at(&lab.netns("outside"), *target);
                let is_pod = |name: &String| name.starts_with("web");
                wait_until(&format!("{preset}: {target} answers"), TIMEOUT, || {
                    let found = answers();
                    !found.is_empty() && found.iter().all(is_pod)
                });
            }
        };
        assert_answers();
        for target in &targets {
            wait_for_pods(&lab, "default_client", *target, &["web1", "web2"]);
        }

        // An endpoint with `hostNetwork` is a server of the node itself.
        for node in NODES {
            serve_sources(&lab.netns(node), 81);
            shell(
                &lab,
                node,
                "nft 'table inet own { chain c { type nat hook prerouting priority -100; tcp dport 81 redirect; }; }'",
            );
        }
        for target in &targets {
            let server = SocketAddr::new(target.ip(), 81);
            assert!(source_seen(&lab.netns("outside"), server, TIMEOUT).is_some(), "{preset}: {server}");
        }
        shell(
            &lab,
            "n1",
            "nft list table inet tartan.replies | sed '/flags owner/d; s/tartan.replies/copy/' | nft --check -f -",
        );

        // Requests now come through the first link.
        for (range, node) in ON_SECOND_LINK.into_iter().zip(["172.30.0.1", "fd00:30::1"]) {
            shell(&lab, "wire", &format!("ip route add {range} via {node}"));
        }
        assert_answers();
        lab.wait_until_healthy(&NODES);
    }
}

#[test]
fn node_ports_and_external_ips_follow_the_routing_rule_for_their_address() {
    let lab = up("--preset canal --uplinks 2");
    shell(&lab, "wire", STRICT);
    let second = ["172.29.0.1", "fd00:30:0:1::1"];
    add_web(&lab, &json!({"type": "NodePort", "externalIPs": second}));
    let routers = ["172.29.255.254", "fd00:30:0:1:ffff:ffff:ffff:fffe"];
    for ((own, router), family) in second.into_iter().zip(routers).zip(["-4", "-6"]) {
        let targets = [NODE_PORT, 80].map(|port| SocketAddr::new(own.parse().unwrap(), port));
        shell(
            &lab,
            "n1",
            &format!(
                "ip route add default via {router} table 101; ip {family} rule add from {own} lookup 101"
            ),
        );
        for target in targets {
            wait_for_pods(&lab, "outside", target, &["web1", "web2"]);
        }
    }
}
