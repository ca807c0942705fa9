//! Every frontend of a Service works from pods, nodes and outside, in every preset.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use tartan_model::Protocol::{Tcp, Udp};
use tartan_scenarios::calls::{Answer, answers, call};
use tartan_scenarios::policies::{apply, only_from};
use tartan_scenarios::{inside, run_command, wait_until};

use crate::testbed::{NODE_PORT, NODES, ON_LINK, TIMEOUT, add_pools, add_web, node_ports, up, wait_for_pods};

const BOTH: &[&str] = &["web1", "web2"];

fn check(options: &str) {
    let lab = up(options);
    add_pools(&lab, ON_LINK);
    let web = add_web(&lab, &json!({"type": "LoadBalancer"}));
    assert_eq!((web.cluster.len(), web.external.len()), (2, 2));
    let external: Vec<SocketAddr> =
        NODES.into_iter().flat_map(node_ports).chain(web.external.clone()).collect();
    let internal = ["default_client", "default_web1", "n1", "n3"]
        .map(|from| (from, [&web.cluster[..], &external].concat()));
    let loopback = ("n3", vec![SocketAddr::from(([127, 0, 0, 1], NODE_PORT))]);
    for (from, targets) in internal.into_iter().chain([("wire", external), loopback]) {
        for target in targets {
            wait_for_pods(&lab, from, target, BOTH);
            let by_udp = answers(&lab.netns(from), Udp, target, 40);
            assert!(
                by_udp.iter().map(Answer::pod).eq(BOTH.iter().copied().map(Some)),
                "{from} to {target}: {by_udp:?}"
            );
        }
    }
    let clients = |from: &str, target| -> BTreeSet<_> {
        answers(&lab.netns(from), Tcp, target, 40).iter().filter_map(Answer::client).collect()
    };
    for (target, own) in web.cluster.iter().zip(lab.addresses("default/client")) {
        assert_eq!(clients("default_client", *target), [own].into());
    }
    for (from, target) in
        web.cluster.iter().map(|it| ("default_client", it)).chain(web.external.iter().map(|it| ("wire", it)))
    {
        assert_eq!(
            answers(&lab.netns(from), Tcp, SocketAddr::new(target.ip(), 22), 20),
            [Answer::Refused].into()
        );
        let ping = ["netns", "exec", &lab.netns_name(from), "ping", "-c1", "-W3", &target.ip().to_string()];
        run_command(Command::new("ip").args(ping)).ok();
    }

    // With `externalTrafficPolicy: Local`, endpoints see the real address of an external client, and a node without endpoints
    // drops the traffic.
    assert_eq!(add_web(&lab, &json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"})), web);
    let outside = ["172.30.255.254", "fd00:30::ffff:ffff:ffff:fffe"].map(|it| it.parse().unwrap());
    for (target, own) in node_ports("n2").into_iter().zip(outside) {
        wait_for_pods(&lab, "wire", target, &["web2"]);
        assert_eq!(clients("wire", target), [own].into());
    }
    wait_for_pods(&lab, "wire", node_ports("n3")[0], &["silent"]);
    for (target, own) in web.external.iter().zip(outside) {
        wait_until("a node with an endpoint answers", TIMEOUT, || clients("wire", *target) == [own].into());
        wait_for_pods(&lab, "default_client", *target, BOTH);
    }
    lab.wait_until_healthy(&NODES);
}

#[test]
fn routed_pods_on_vxlan() {
    check("--preset canal");
}

#[test]
fn bridged_pods_on_host_routes() {
    check("--preset flannel --set paths=[direct]");
}

#[test]
fn routed_pods_with_bgp() {
    check("--preset calico");
}

#[test]
fn an_encrypted_segment_in_a_mesh() {
    check("--preset weave");
}

#[test]
fn an_unencrypted_segment_on_etcd() {
    check("--preset weave --store etcd --set encryption=off");
}

#[test]
fn encrypted_routes_without_masquerading() {
    check("--preset canal --store gossip --set encryption=required --set masquerade=false");
}

/// The node connects from an address in the pod network, so its bridged pods must be able to resolve that address with NDP.
#[test]
fn a_node_without_ipv6_on_its_uplink_reaches_its_bridged_endpoints() {
    let lab = up("--preset flannel --underlay ipv4");
    for target in add_web(&lab, &json!({})).cluster {
        wait_for_pods(&lab, "n1", target, BOTH);
    }
}

#[test]
fn policies_see_the_client_and_the_endpoint() {
    for attachment in ["routed", "bridge"] {
        let lab = up(&format!("--preset canal --set attachment={attachment}"));
        lab.lab(&["pod", "add", "stranger", "--node", "n1", "-l", "app=stranger"]).ok();
        let web = add_web(&lab, &json!({}));
        web.cluster.iter().for_each(|target| wait_for_pods(&lab, "default_stranger", *target, BOTH));
        apply(&lab, &only_from("web", &["client"]));
        for target in web.cluster {
            wait_for_pods(&lab, "default_client", target, BOTH);
            let attempt = || call(Tcp, target, Duration::from_millis(50));
            let denied = inside(&lab.netns("default_stranger"), || [(); 16].map(|()| attempt()));
            assert!(denied.iter().all(|answer| *answer == Answer::Silent), "{denied:?}");
        }
    }
}

#[test]
fn connections_that_enter_and_leave_by_the_uplink_pass_dockers_firewall() {
    let lab = up("--preset calico");
    for family in ["ip", "ip6"] {
        let table = format!(
            "table {family} filter {{ chain DOCKER-USER {{ }}; \
             chain FORWARD {{ type filter hook forward priority 0; policy drop; jump DOCKER-USER; }}; }}"
        );
        lab.on_node("n3", &["nft", &table]);
    }
    let web = add_web(&lab, &json!({"type": "NodePort"}));
    node_ports("n3").into_iter().for_each(|target| wait_for_pods(&lab, "wire", target, BOTH));

    // Addresses in the Service range that no Service uses stay reachable.
    let neighbor =
        SocketAddr::new(tartan_model::Cidr::containing(web.cluster[0].ip(), 16).unwrap().first(), 80);
    let add = ["-n", &lab.netns_name("wire"), "address", "add", &neighbor.ip().to_string(), "dev", "lo"];
    run_command(Command::new("ip").args(add)).ok();
    wait_for_pods(&lab, "n3", neighbor, &["refused"]);
}
