//! Services take no address from the store, a router or any other host.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use serde_json::json;
use tartan_scenarios::policies::apply;
use tartan_scenarios::{inside, wait_until};

use crate::announcing::holders;
use crate::testbed::{
    NODES, ON_LINK, TIMEOUT, add_pools, add_web, external_addresses, load_balancer, object, shell, up,
    wait_for_condition, wait_for_pods, with_file,
};

/// Sends an ARP probe (RFC 5227) for 172.30.200.1, and fails unless a reply arrives.
const ARP_PROBE: &str =
    "busybox arping -D -c 3 -w 3 -I wire 172.30.200.1 | grep -i 'reply from 172.30.200.1'";

#[test]
fn no_field_of_a_service_takes_the_stores_address() {
    const STORE: &str = "172.30.255.254";
    let lab = up("--preset canal --store etcd");
    add_pools(&lab, ["172.30.255.252/30", "fd00:30::ffff:ffff:ffff:fffe/127"]);
    let mut assigned = Vec::new();
    for name in ["a", "b", "c"] {
        apply(&lab, &load_balancer(name, 2379, &json!({})));
        assigned.extend(external_addresses(&lab, name).iter().map(IpAddr::to_string));
    }
    assert_eq!(assigned, ["172.30.255.253", "fd00:30::ffff:ffff:ffff:ffff", "172.30.255.252"]);
    // Without the default route, the store's host is no router.
    for script in ["true", "ip route delete default"] {
        shell(&lab, "n1", script);
        for mut spec in [json!({"clusterIP": STORE}), json!({"externalIPs": [STORE]})] {
            spec["ports"] = json!([{"port": 2379}]);
            let run = with_file(&lab, &["apply", "-f"], &object("thief", &spec));
            assert!(run.code == 2 && run.stderr.contains(STORE), "{spec}: {run:?}");
        }
        for annotations in [
            json!({"metallb.io/loadBalancerIPs": STORE}),
            json!({"tartan.dev/load-balancer-addresses": format!("[{STORE:?}]")}),
        ] {
            apply(&lab, &load_balancer("thief", 2379, &annotations));
            assert_eq!(external_addresses(&lab, "thief"), [] as [IpAddr; 0]);
            lab.verb("n1", &["delete", "service", "thief"]).ok();
        }
    }
    lab.wait_until_healthy(&NODES);
}

#[test]
fn a_host_in_a_pool_keeps_its_address_and_its_other_ports() {
    let lab = up("--preset canal");
    let script = |verb: &str| {
        format!(
            "ip address {verb} 172.30.200.1/16 dev wire; ip address {verb} fd00:30::200:1/64 dev wire nodad"
        )
    };
    shell(&lab, "wire", &script("add"));
    let _server = inside(&lab.netns("wire"), || TcpListener::bind("[::]:22").unwrap());
    add_pools(&lab, ON_LINK);
    let targets = add_web(&lab, &json!({"type": "LoadBalancer"})).external;
    let assert_reachable = || {
        for target in &targets {
            for from in ["n1", "n2", "n3", "default_client"] {
                let other_port = SocketAddr::new(target.ip(), 22);
                let outcome = inside(&lab.netns(from), || {
                    TcpStream::connect_timeout(&other_port, Duration::from_secs(3))
                });
                assert!(outcome.is_ok(), "{from} to {other_port}: {outcome:?}");
            }
            assert!(holders(&lab, target.ip()).is_empty());
        }
    };
    assert_reachable();
    assert!(wait_for_condition(&lab, "n1", "LoadBalancerNotAnswered").contains("has it"));
    assert_reachable();

    shell(&lab, "wire", &script("delete"));
    wait_until("the nodes take the addresses", TIMEOUT, || {
        targets.iter().all(|it| holders(&lab, it.ip()).len() == 1)
    });
    targets.iter().for_each(|it| wait_for_pods(&lab, "wire", *it, &["web1", "web2"]));
    // A host that checks the address now finds it in use.
    shell(&lab, "wire", ARP_PROBE);
}
