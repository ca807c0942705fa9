//! The sleeve and encryption: what the agent orders, and what it puts into the kernel.

use tartan_dataplane::{Key, Link, LinkKind, Row, XfrmKey};
use tartan_decide::PathState;
use tartan_handshake::{Agreement, DirectionKeys, PeerKeys, Protection};
use tartan_model::{Cipher, Encryption, IfName, Mac, Mtu, NodeId, PathFault, PublicKey, SleeveEnd};
use tartan_sim::{MemoryCluster, TestAgent};
use tartand::tunnel::{PeerStatus, TunnelEvent, TunnelStatus};

use super::route;

/// Two nodes in a network that is like this, whose sleeves run.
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

/// The device is there, and the agent knows it.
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

/// The link by which a node's packets leave for the other's pods.
fn way(cluster: &MemoryCluster, nodes: &[TestAgent; 2]) -> String {
    let block = cluster.blocks_of(&nodes[1].id())[0];
    let rows = nodes[0].kernel.rows();
    let route = route(&rows, block).expect("a route leads to the other node");
    route.on().next().expect("by a link").to_string()
}

/// What two nodes agree on, by keys of this number.
fn agreed(peer: NodeId, number: u32) -> Protection {
    let keys = |spi| DirectionKeys { spi, sleeve: [1; 36], esp: [2; 36] };
    let (send, receive) = (keys(1000 * number), keys(1000 * number + 1));
    let keys = PeerKeys { send, receive, peer, fingerprint: [7; 32], password_line: 1 };
    let agreement =
        Agreement { keys, cipher: Cipher::Aes256Gcm, sleeve_window: 8192, esp_window: Some(4096) };
    Protection { revision: number.into(), send: Some(agreement), ..Protection::default() }
}

/// The SPIs that the kernel has keys for.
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
    assert_eq!(way(&cluster, &nodes), "tartan-sl");
    let setup = nodes[0].tunnel().setup().expect("the sleeve is wanted");
    let peer = &setup.peers[&nodes[1].id()];
    assert_eq!(peer.address, "192.168.0.2:8473".parse().unwrap());
    assert_eq!(peer.blocks, cluster.blocks_of(&nodes[1].id()));

    apply(&cluster, "paths: [vxlan]");
    settle(&mut nodes);
    assert_eq!(way(&cluster, &nodes), "tartan.1");
    assert!(nodes[0].tunnel().setup().is_some(), "the other node may learn it later");
    nodes[0].wait(16);
    assert_eq!(nodes[0].tunnel().setup(), None);
    nodes[0].report_tunnel(TunnelEvent::Status(TunnelStatus::default()));
    nodes[0].wait(1);
    assert!(nodes[0].kernel.rows().link(&IfName::SLEEVE).is_none(), "the device goes with it");
}

#[test]
fn the_device_stays_until_the_agent_hears_that_the_sleeve_runs() {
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
    assert_eq!(way(&cluster, &nodes), "tartan-sl", "there is no other way");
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
    // Packets that were sealed by the old keys may be on their way.
    assert_eq!(agree(&mut nodes[0], 2).last(), Some(&(peer, 2)));
    assert_eq!(spis(&nodes[0]), [1001, 2000, 2001]);
    nodes[0].wait(11);
    assert_eq!(spis(&nodes[0]), [2000, 2001]);

    // The next agent does not know the keys, and goes on with those that the kernel has.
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
fn people_hear_why_encrypted_packets_take_the_sleeve() {
    let (_cluster, mut nodes) = nodes("paths: [vxlan], encryption: preferred");
    let peer = nodes[1].id();
    let mut is_told = |number, esp_window| {
        let mut protection = agreed(peer, number);
        protection.send.iter_mut().for_each(|send| send.esp_window = esp_window);
        nodes[0].report_tunnel(TunnelEvent::Peer(peer, PeerStatus { protection, ..PeerStatus::default() }));
        nodes[0].settle();
        let conditions = nodes[0].status().conditions;
        let told = conditions.iter().find(|condition| condition.code == "IpsecUnusable");
        told.is_some_and(|condition| {
            condition.message.contains("n2 use the sleeve")
                && condition.message.contains("stop while an agent restarts")
        })
    };
    assert!(is_told(1, None), "a kernel has no ESP");
    assert!(!is_told(2, Some(4096)));
}

/// Packets to it are dropped until then.
#[test]
fn a_peer_is_up_once_there_are_the_keys_that_it_needs() {
    let (_cluster, mut nodes) = nodes("paths: [vxlan], encryption: required");
    assert_eq!(nodes[0].status().peers.up, 0);
    let status = PeerStatus { protection: agreed(nodes[1].id(), 1), ..PeerStatus::default() };
    nodes[0].report_tunnel(TunnelEvent::Peer(nodes[1].id(), status));
    settle(&mut nodes);
    assert_eq!(nodes[0].status().peers.up, 1);
}

/// Peers send plain packets as soon as the threads have told them.
#[test]
fn encryption_ends_once_the_kernel_takes_plain_packets() {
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

/// Behind the route to a peer stands one that drops what must not leave unencrypted.
#[test]
fn the_nodes_own_routes_are_not_reported_as_those_of_others() {
    let (cluster, mut nodes) = nodes("paths: [vxlan], encryption: required");
    assert_eq!(way(&cluster, &nodes), "tartan.1");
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
