//! A load balancer's replies leave by the interface on which the request has arrived.

use serde_json::json;

use crate::testbed::{NODES, add_pools, add_web, shell, up, wait_for_pods};

/// Makes the router drop packets that arrive on another link than the one to their source.
const STRICT: &str = "nft 'table inet strict { chain c { type filter hook prerouting priority 0;
    tcp sport 80 fib saddr . iif oif missing drop; }; }'";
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
                let answers = || tartan_scenarios::calls::pods_at(&lab.netns("outside"), *target);
                let is_pod = |name: &String| name.starts_with("web");
                tartan_scenarios::wait_until(
                    &format!("{preset}: {target} answers"),
                    crate::testbed::TIMEOUT,
                    || {
                        let found = answers();
                        !found.is_empty() && found.iter().all(is_pod)
                    },
                );
            }
        };
        assert_answers();
        for target in &targets {
            wait_for_pods(&lab, "default_client", *target, &["web1", "web2"]);
        }

        // Requests now come through the first link, and the second one carries nothing.
        for (range, node) in ON_SECOND_LINK.into_iter().zip(["172.30.0.1", "fd00:30::1"]) {
            shell(&lab, "wire", &format!("ip route add {range} via {node}"));
        }
        assert_answers();
        lab.wait_until_healthy(&NODES);
    }
}
