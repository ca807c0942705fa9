//! Tests of how the agent configures the tunnel thread and the kernel for the sleeve (userspace tunnel) and encryption.

use tartan_dataplane::{Key, Link, LinkKind, Row, XfrmKey};
use tartan_decide::PathState;
use tartan_handshake::{Agreement, DirectionKeys, PeerKeys, Protection};
use tartan_model::{Cipher, Encryption, IfName, Mac, Mtu, NodeId, PathFault, PublicKey, SleeveEnd};
use tartan_sim::{MemoryCluster, TestAgent};
use tartand::tunnel::{PeerStatus, TunnelEvent, TunnelStatus};

use super::route;

/// Returns two nodes with running userspace tunnels, in a network with this `spec`.
fn nodes(spec: &str) -> (MemoryCluster, [TestAgent; 2]) {
    let cluster = MemoryCluster::default();
    apply(&cluster, spec);
    let mut nodes = [1, 2].map(|number| TestAgent::start(&cluster, number));
    nodes.iter_mut().for_each(run_sleeve);
    settle(&mut nodes);
    (cluster, nodes)
}

fn apply(cluster: &MemoryCluster, spec: &str) {
    cluster.apply(&format!(
        "{{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {{name: default}}, \
        spec: {{pools: [{{cidr: 10.244.0.0/16}}], {spec}}}}}"
    ));
}

/// Simulates the tunnel's start: creates its TUN device and reports its status to the agent.
fn run_sleeve(node: &mut TestAgent) {
    add_device(node);
    report_end(node);
}

fn add_device(node: &TestAgent) {
    node.kernel.add_link(Link {
        name: IfName::SLEEVE,
        kind: LinkKind::Tun,
        mac: Mac::from_bytes([0; 6]),
        mtu: Mtu::ETHERNET,
        up: true,
        master: None,
        hairpin_nat: false,
        in_segment: false,
        gso_max_size: None,
        alias: Box::default(),
        peer: None,
    });
}

fn report_end(node: &mut TestAgent) {
    let end = SleeveEnd { port: SleeveEnd::PORT, key: Some(PublicKey::from_bytes([7; 32])) };
    node.report_tunnel(TunnelEvent::Status(TunnelStatus { end: Some(end), ..TunnelStatus::default() }));
}

fn settle(nodes: &mut [TestAgent; 2]) {
    for _ in 0..3 {
        nodes.iter_mut().for_each(|node| drop(node.settle()));
    }
}

/// Returns the name of the link through which the first node routes to the second node's pods.
fn egress_link(cluster: &MemoryCluster, nodes: &[TestAgent; 2]) -> String {
    let block = cluster.blocks_of(&nodes[1].id())[0];
    let rows = nodes[0].kernel.rows();
    let route = route(&rows, block).expect("a route leads to the other node");
    route.links().next().expect("by a link").to_string()
}

/// Returns the result of a key exchange with `peer`. `number` determines the revision and the SPIs.
fn agreed(peer: NodeId, number: u32) -> Protection {
    let keys = |spi| DirectionKeys { spi, sleeve: [1; 36], esp: [2; 36] };
    let (send, receive) = (keys(1000 * number), keys(1000 * number + 1));
    let keys = PeerKeys { send, receive, peer, fingerprint: [7; 32], password_line: 1 };
    let agreement =
        Agreement { keys, cipher: Cipher::Aes256Gcm, sleeve_window: 8192, esp_window: Some(4096) };
    Protection { revision: number.into(), send: Some(agreement), ..Protection::default() }
}

/// Returns the sorted SPIs of the kernel's IPsec states.
fn spis(node: &TestAgent) -> Vec<u32> {
    let rows = node.kernel.rows();
    let spi = |row: &Row| match row.key() {
        Key::Xfrm(XfrmKey::State(_, spi)) => Some(spi),
        _ => None,
    };
    let mut spis: Vec<u32> = rows.iter().filter_map(spi).collect();
    spis.sort_unstable();
    spis
}

#[test]
fn the_sleeve_runs_as_long_as_a_network_uses_it() {
    let (cluster, mut nodes) = nodes("paths: [sleeve]");
    assert_eq!(egress_link(&cluster, &nodes), "tartan-sl");
    let setup = nodes[0].tunnel().setup().expect("the sleeve is wanted");
    let peer = &setup.peers[&nodes[1].id()];
    assert_eq!(peer.address, "192.168.0.2:8473".parse().unwrap());
    assert_eq!(peer.blocks, cluster.blocks_of(&nodes[1].id()));

    apply(&cluster, "paths: [vxlan]");
    settle(&mut nodes);
    assert_eq!(egress_link(&cluster, &nodes), "tartan.1");
    assert!(nodes[0].tunnel().setup().is_some(), "the other node may learn it later");
    nodes[0].wait(16);
    assert_eq!(nodes[0].tunnel().setup(), None);
    nodes[0].report_tunnel(TunnelEvent::Status(TunnelStatus::default()));
    nodes[0].wait(1);
    assert!(nodes[0].kernel.rows().link(&IfName::SLEEVE).is_none(), "the device goes with it");
}

#[test]
fn the_device_is_kept_before_the_sleeve_reports_its_status() {
    let cluster = MemoryCluster::default();
    apply(&cluster, "paths: [sleeve]");
    let mut node = TestAgent::start(&cluster, 1);
    node.settle();
    assert!(node.tunnel().setup().is_some());
    add_device(&node);
    node.wait(2);
    assert!(node.kernel.rows().link(&IfName::SLEEVE).is_some());
}

#[test]
fn a_peer_that_is_silent_in_the_sleeve_keeps_its_route() {
    let (cluster, mut nodes) = nodes("paths: [sleeve]");
    let path = PathState { fault: Some(PathFault::NoAnswer), mtu: None };
    let (peer, status) = (nodes[1].id(), PeerStatus { path, ..PeerStatus::default() });
    nodes[0].report_tunnel(TunnelEvent::Peer(peer, status));
    settle(&mut nodes);
    assert_eq!(egress_link(&cluster, &nodes), "tartan-sl", "there is no other way");
}

#[test]
fn the_kernel_gets_the_keys_that_nodes_agree_on() {
    let (_cluster, mut nodes) = nodes("paths: [vxlan], encryption: preferred");
    let peer = nodes[1].id();
    let agree = |node: &mut TestAgent, number| {
        let protection = agreed(peer, number);
        node.report_tunnel(TunnelEvent::Peer(peer, PeerStatus { protection, ..PeerStatus::default() }));
        node.settle();
        node.tunnel().take_confirmed()
    };
    assert_eq!(agree(&mut nodes[0], 1).last(), Some(&(peer, 1)));
    assert_eq!(spis(&nodes[0]), [1000, 1001]);
    // The old receive key is kept for a while, because packets encrypted with it may still be in flight.
    assert_eq!(agree(&mut nodes[0], 2).last(), Some(&(peer, 2)));
    assert_eq!(spis(&nodes[0]), [1001, 2000, 2001]);
    nodes[0].wait(11);
    assert_eq!(spis(&nodes[0]), [2000, 2001]);

    // A restarted agent does not know the keys, and keeps using the IPsec states in the kernel.
    nodes[0].restart();
    report_end(&mut nodes[0]);
    settle(&mut nodes);
    assert_eq!(spis(&nodes[0]), [2000, 2001]);

    let lost = nodes[0].kernel.rows().xfrm().next().expect("a key").key();
    nodes[0].kernel.delete(&Key::Xfrm(lost));
    nodes[0].wait(2);
    assert_eq!(nodes[0].tunnel().take_renewed(), [peer], "a key must not be used for a second state");
}

#[test]
fn status_explains_why_encrypted_packets_use_the_sleeve() {
    let (_cluster, mut nodes) = nodes("paths: [vxlan], encryption: preferred");
    let peer = nodes[1].id();
    let mut is_reported = |number, esp_window| {
        let mut protection = agreed(peer, number);
        protection.send.iter_mut().for_each(|send| send.esp_window = esp_window);
        nodes[0].report_tunnel(TunnelEvent::Peer(peer, PeerStatus { protection, ..PeerStatus::default() }));
        nodes[0].settle();
        let conditions = nodes[0].status().conditions;
        let reported = conditions.iter().find(|condition| condition.code == "IpsecUnusable");
        reported.is_some_and(|condition| {
            condition.message.contains("n2 use the sleeve")
                && condition.message.contains("stop while an agent restarts")
        })
    };
    assert!(is_reported(1, None), "a kernel has no ESP");
    assert!(!is_reported(2, Some(4096)));
}

/// Until the keys exist, packets to the peer are dropped.
#[test]
fn a_peer_is_up_once_its_required_keys_exist() {
    let (_cluster, mut nodes) = nodes("paths: [vxlan], encryption: required");
    assert_eq!(nodes[0].status().peers.up, 0);
    let status = PeerStatus { protection: agreed(nodes[1].id(), 1), ..PeerStatus::default() };
    nodes[0].report_tunnel(TunnelEvent::Peer(nodes[1].id(), status));
    settle(&mut nodes);
    assert_eq!(nodes[0].status().peers.up, 1);
}

/// Peers send unencrypted packets as soon as the tunnel thread notifies them, so the kernel must accept those first.
#[test]
fn encryption_is_relaxed_only_after_the_kernel_accepts_plaintext() {
    let (cluster, mut nodes) = nodes("paths: [vxlan, sleeve], encryption: required");
    let encryption = |nodes: &[TestAgent; 2]| nodes[0].tunnel().setup().map(|setup| setup.encryption);
    assert_eq!(encryption(&nodes), Some(Encryption::Required));
    nodes[0].kernel.refuse("ruleset");
    apply(&cluster, "paths: [vxlan, sleeve], encryption: preferred");
    settle(&mut nodes);
    assert_eq!(encryption(&nodes), Some(Encryption::Required));
    nodes[0].kernel.accept();
    nodes[0].wait(2);
    assert_eq!(encryption(&nodes), Some(Encryption::Preferred));
    apply(&cluster, "paths: [vxlan, sleeve]");
    settle(&mut nodes);
    assert_eq!(encryption(&nodes), Some(Encryption::Off));
}

/// Each route to a peer is backed by a lower-priority route that drops packets, so that none leave unencrypted.
#[test]
fn the_nodes_own_routes_are_not_reported_as_foreign() {
    let (cluster, mut nodes) = nodes("paths: [vxlan], encryption: required");
    assert_eq!(egress_link(&cluster, &nodes), "tartan.1");
    let conditions = nodes[0].status().conditions;
    assert!(conditions.iter().all(|condition| condition.code != "OtherRouteWins"), "{conditions:?}");
}

#[test]
fn a_node_without_a_key_says_why_it_encrypts_nothing() {
    let (_cluster, mut nodes) = nodes("paths: [vxlan], encryption: required");
    assert!(!nodes[0].reasons().contains(&"NodeKeyUnusable".into()));
    let key_failure = Some("cannot write sleeve.key: No space left on device".into());
    let end = Some(SleeveEnd { port: SleeveEnd::PORT, key: None });
    nodes[0].report_tunnel(TunnelEvent::Status(TunnelStatus { end, key_failure, ..TunnelStatus::default() }));
    nodes[0].settle();
    assert!(nodes[0].reasons().contains(&"NodeKeyUnusable".into()));
}
