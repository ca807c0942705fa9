//! Tests that a change to a pod invalidates that pod's cached flows, and no others.

use std::net::{SocketAddr, UdpSocket};

use serde_json::{Value, json};
use socket2::Type;
use tartan_model::Family;
use tartan_scenarios::policies::{apply, only_from};
use tartan_scenarios::{Container, inside, wait_until};

use crate::host::Host;
use crate::pair::{Pair, TIMEOUT, drain, next_port, socket};
use crate::testbed::{BRIDGED_CANAL, CALICO, CANAL, TARGET_PORT, Testbed, service};

#[test]
fn other_pods_come_and_go_without_invalidating_a_flow() {
    const ROUNDS: u64 = 12;
    for options in [CANAL, CALICO, BRIDGED_CANAL, "--preset weave --set encryption=off --set policy=true"] {
        let bed = Testbed::new(options);
        // Each temporary pod adds a new policy identity, whose peer set has an entry for every pod.
        apply(
            &bed.lab,
            &only_from("guest", &["guest"]).replace("ingress: [", "ingress: [{from: [{podSelector: {}}]}, "),
        );
        let pairs = Family::ALL.map(|family| Pair::open(&bed.a, &bed.c, family, Type::DGRAM));
        pairs.iter().for_each(|pair| bed.assert_cached(pair, &bed.nodes()));
        let guests = ["n1", "n2"].map(|node| Container::make(&bed.lab, node, usize::from(node == "n2")));
        let hits = || bed.nodes().map(|node| bed.hits(node));
        let before = hits();
        for (round, guest) in guests.iter().flat_map(|it| [it; 2]).cycle().take(ROUNDS as usize).enumerate() {
            if round % 2 == 0 {
                guest.add_as(&format!("guest{round}"), &[]);
            } else {
                guest.del();
            }
            // Querying the agents synchronizes with them, because an agent handles pending notifications before it answers.
            hits();
            pairs.iter().for_each(|pair| pair.exchange(1, 100));
        }
        // Some packets miss because cache leases expire, more often on a busy machine. If each change invalidated the flows, no
        // packet would hit.
        for (before, after) in before.into_iter().zip(hits()) {
            println!("{options}: {} of {} packets were cached", after - before, 4 * ROUNDS);
            assert!(after - before > ROUNDS, "{options}");
        }
    }
}

/// Sets a pod's label `role`.
fn set_role(bed: &Testbed, pod: &Host, role: &str) {
    let metadata = json!({"name": pod.name, "namespace": "default", "labels": {"role": role}});
    apply(&bed.lab, &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata}).to_string());
}

/// Replaces the testbed's policy.
fn set_policy(bed: &Testbed, spec: &Value) {
    let kind = "NetworkPolicy";
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": kind, "metadata": {"name": "ports"}, "spec": spec});
    apply(&bed.lab, &policy.to_string());
}

fn with_role(role: &str) -> Value {
    json!({"matchLabels": {"role": role}})
}

/// Only the client's node denies the flow. The client's packets carry the Service's address, not that of the relabeled pod.
#[test]
fn a_new_label_cuts_cached_flows_through_a_service() {
    let bed = Testbed::new(CANAL);
    bed.add_service();
    set_role(&bed, &bed.a, "client");
    let egress = json!([{"to": [{"podSelector": with_role("server")}]}]);
    set_policy(
        &bed,
        &json!({"podSelector": with_role("client"), "policyTypes": ["Egress"], "egress": egress}),
    );
    for family in Family::ALL {
        set_role(&bed, &bed.c, "server");
        let pair = Pair::through(&bed.a, service(family), &bed.c, TARGET_PORT, Type::DGRAM);
        bed.assert_cached(&pair, &bed.nodes());
        set_role(&bed, &bed.c, "retired");
        pair.client.send(b"denied").unwrap();
        assert!(drain(&pair.server).is_empty(), "{family}");
    }
}

/// The flow is routed through the pod whose policies change, so neither of its addresses belongs to that pod.
#[test]
fn a_new_label_cuts_cached_flows_that_use_the_pod_as_their_next_hop() {
    let bed = Testbed::new(BRIDGED_CANAL);
    set_policy(&bed, &json!({"podSelector": with_role("closed"), "policyTypes": ["Ingress"]}));
    let target = SocketAddr::from(([198, 51, 100, 7], next_port()));
    bed.b.run(&format!("ip address add {} dev lo", target.ip()));
    bed.a.run(&format!("ip route add {} via {}", target.ip(), bed.b.address(Family::Ipv4)));
    let server = socket(&bed.b, Family::Ipv4, Type::DGRAM);
    server.bind(&target.into()).unwrap();
    let client = inside(&bed.a.netns, || UdpSocket::bind("0.0.0.0:0")).unwrap();
    let before = bed.hits(&bed.n1);
    wait_until("the flow is cached", TIMEOUT, || {
        client.send_to(b"allowed", target).unwrap();
        bed.hits(&bed.n1) > before + 2
    });
    set_role(&bed, &bed.b, "closed");
    client.send_to(b"denied", target).unwrap();
    let received = drain(&server);
    assert!(!received.is_empty() && received.iter().all(|it| it == b"allowed"), "{received:?}");
}
