//! Tests for IP pools: which pool and block a pod's address comes from, how each pool is routed, and what happens to
//! existing pods when pools change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_bgp::filter::{Action, CidrOperator, Filter, Rule};
use tartan_decide::{
    AddressRequest, Attach, Choice, EgressRules, PoolBlocks, Refused, Reservation, Scope, Update, World,
    query,
};
use tartan_model::{
    AttachmentKey, Bandwidth, Cidr, Mac, NetnsLocation, NetworkName, Node, NodeId, Path, Uplink,
};
use tartan_objects::object::{Object, ObjectKey, parse};

fn id(number: u8) -> NodeId {
    NodeId::from_bytes([number; 16])
}

fn node(number: u8, address: &str) -> Node {
    Node {
        id: id(number),
        name: format!("n{number}").parse().unwrap(),
        addresses: vec![address.parse().unwrap()],
        interfaces: tartan_model::Interfaces::default(),
        public_addresses: Vec::new(),
        nat: Vec::new(),
        mtu: 1500.try_into().unwrap(),
        labels: BTreeMap::new().into(),
        sleeve: None,
        unreachable: None,
        knows: 0,
        health: None,
        loans: None,
        wireguard: None,
    }
}

fn default() -> NetworkName {
    "default".parse().unwrap()
}

fn update(kind: &str, name: &str, spec: &str) -> Update {
    Update::from_object(object(kind, name, spec)).unwrap()
}

fn deleted(key: &str) -> Update {
    Update::deleted(ObjectKey::parse(key).unwrap())
}

fn object(kind: &str, name: &str, spec: &str) -> Object {
    let version = if kind == "ClusterNetwork" { "tartan.dev/v1alpha1" } else { "projectcalico.org/v3" };
    let text =
        format!("{{apiVersion: {version}, kind: {kind}, metadata: {{name: {name}}}, spec: {{{spec}}}}}");
    parse("test", &text).unwrap().remove(0)
}

/// Returns the World of n1, which owns one block of the network's own pool. n2 is on the same link, and n3 is behind a
/// router.
fn world() -> World {
    let own = node(1, "172.30.0.1/16");
    let mut world = World::new(own.id, own.name.clone());
    let uplink = Uplink {
        name: "eth0".parse().unwrap(),
        mtu: own.mtu,
        addresses: own.addresses,
        public_addresses: Vec::new(),
        by_default_route: true,
        is_strict: false,
        preferred: None,
    };
    let spec = "preset: calico, pools: [{cidr: 10.244.0.0/16, blockSize: 26}]";
    let network = update("ClusterNetwork", "default", spec);
    let others = [node(2, "172.30.0.2/16"), node(3, "172.29.0.3/16")];
    let mut updates = vec![Update::Uplink(Ok(uplink)), network];
    updates.extend(others.map(|node| Update::Node(node.id, Some(node))));
    updates.push(Update::InSync);
    updates.into_iter().for_each(|update| drop(world.apply(update).unwrap()));
    settle(&mut world);
    world
}

/// Simulates a store that accepts every block claim and return, until the node makes no more.
fn settle(world: &mut World) {
    for _ in 0..8 {
        let decision = world.decide(&Scope::Network(default()));
        if decision.claims.is_empty() && decision.returns.is_empty() {
            return;
        }
        let claimed = decision.claims.into_iter();
        let mut updates: Vec<Update> =
            claimed.map(|claim| Update::Block(claim.network, claim.block, Some(id(1)))).collect();
        for (network, block) in decision.returns {
            updates.extend([Update::Returning(network.clone(), block), Update::Returned(network, block)]);
        }
        updates.into_iter().for_each(|update| drop(world.apply(update).unwrap()));
    }
    panic!("block claims and returns do not converge");
}

fn apply_pool(world: &mut World, name: &str, spec: &str) {
    world.apply(update("IPPool", name, spec)).unwrap();
    settle(world);
}

fn key(pod: &str) -> AttachmentKey {
    AttachmentKey { container: pod.parse().unwrap(), interface: "eth0".parse().unwrap() }
}

/// Applies a Namespace, or a Pod in the namespace `default`.
fn apply_metadata(world: &mut World, kind: &str, name: &str, metadata: &str) {
    let text = format!("{{apiVersion: v1, kind: {kind}, metadata: {{name: {name}, {metadata}}}}}");
    let update = match parse("test", &text).unwrap().remove(0) {
        Object::Namespace(it) => Update::Namespace(name.parse().unwrap(), Some(it.into())),
        Object::Pod(it) => Update::Pod(format!("default/{name}").parse().unwrap(), Some(it.into())),
        other => panic!("{other:?}"),
    };
    world.apply(update).unwrap();
    settle(world);
}

/// Adds a pod, and returns its addresses.
fn add(world: &mut World, pod: &str) -> Result<String, Refused> {
    add_with_ips(world, pod, &[])
}

/// Adds a pod that requests the given addresses, and returns the assigned ones. Claims a block first if necessary.
fn add_with_ips(world: &mut World, pod: &str, ips: &[&str]) -> Result<String, Refused> {
    let request = AddressRequest {
        pod: format!("default/{pod}").parse().unwrap(),
        uid: None,
        network: default(),
        ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
        only_ips: false,
    };
    match query::admits_pod(world, &request) {
        Err(Refused::NoAddress { reason: None, .. }) => {
            world.apply(Update::Waiting([request.clone()].into())).unwrap();
            settle(world);
        }
        outcome => outcome?,
    }
    world.apply(Update::Attach(Attach {
        key: key(pod),
        pod: request.pod,
        network: default(),
        list: None,
        ips: request.ips,
        default_routes: BTreeSet::new(),
        netns: NetnsLocation { path: "/run/netns/x".into(), device: 4, inode: 7 },
        labels: BTreeMap::new(),
        link: "tt0123456789ab".parse().unwrap(),
        mac: Mac::local([1, 2, 3, 4, 5, 6]),
        since_ms: 0,
        uid: None,
        host_ports: Vec::new(),
        bandwidth: Bandwidth::default(),
        container: None,
    }))?;
    world.apply(Update::Waiting(BTreeSet::new())).unwrap();
    settle(world);
    let addresses = &world.workloads.endpoint(&key(pod)).unwrap().endpoint.addresses;
    Ok(addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
}

fn blocks(world: &World) -> Vec<String> {
    world.ipam.blocks_of(&default(), &id(1)).map(|block| block.to_string()).collect()
}

fn cidr(text: &str) -> Cidr {
    text.parse().unwrap()
}

#[test]
fn pods_keep_addresses_when_pools_are_added_or_deleted() {
    let mut world = world();
    assert_eq!(add(&mut world, "a").unwrap(), "10.244.0.2");
    apply_pool(&mut world, "pods", "cidr: 10.7.0.0/16");
    assert_eq!(add(&mut world, "b").unwrap(), "10.7.0.2");
    assert_eq!(blocks(&world), ["10.7.0.0/26", "10.244.0.0/26"]);
    let is_open = |world: &World, pod| matches!(world.decide(&Scope::Endpoint(key(pod))).choice, Some(Choice::Endpoint(it)) if it.open);
    assert!(is_open(&world, "a") && is_open(&world, "b"));
    world.apply(Update::InterfaceDown(key("a"))).unwrap();
    settle(&mut world);
    assert_eq!(blocks(&world), ["10.7.0.0/26"], "the old block is returned with its last pod");
    world.apply(deleted("ippool/pods")).unwrap();
    settle(&mut world);
    assert!(add(&mut world, "c").unwrap().starts_with("10.244.0."));
    assert!(is_open(&world, "b"));
}

#[test]
fn node_gets_blocks_only_from_eligible_pools() {
    // A disabled pool with another range than the network's only ends masquerading.
    for (range, closed) in [
        ("10.244", "disabled: true"),
        ("10.7", "assignmentMode: Manual"),
        ("10.7", "nodeSelector: rack == 'r2'"),
    ] {
        let mut world = world();
        apply_pool(&mut world, "first", &format!("cidr: {range}.0.0/16, {closed}"));
        let refused = add(&mut world, "a").unwrap_err();
        assert!(matches!(refused, Refused::NoPodPool { .. }), "{refused}");
        let conditions = world.decide(&Scope::Network(default())).conditions;
        assert!(conditions.iter().any(|note| note.code().as_str() == "PoolExhausted"), "{conditions:?}");
        apply_pool(&mut world, "second", "cidr: 10.8.0.0/16");
        assert_eq!(add(&mut world, "a").unwrap(), "10.8.0.2");
    }
    let mut world = world();
    world.apply(Update::OwnLabels([("rack".to_owned(), "r2".to_owned())].into())).unwrap();
    apply_pool(&mut world, "first", "cidr: 10.7.0.0/16, nodeSelector: rack == 'r2'");
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.2");
}

#[test]
fn node_without_a_block_in_the_new_pool_is_not_merely_full() {
    let mut world = world();
    let is_only_full = |world: &World| {
        let conditions = world.decide(&Scope::Network(default())).conditions;
        query::is_only_full(
            world,
            conditions.iter().find(|it| it.code().as_str() == "PoolExhausted").unwrap(),
        )
    };
    apply_pool(&mut world, "old", "cidr: 10.7.0.0/28, blockSize: 28");
    (0..13).for_each(|number| drop(add(&mut world, &format!("p{number}")).unwrap()));
    assert!(is_only_full(&world));
    world.apply(Update::Block(default(), cidr("10.8.0.0/28"), Some(id(2)))).unwrap();
    apply_pool(&mut world, "new", "cidr: 10.8.0.0/28, blockSize: 28");
    apply_pool(&mut world, "old", "cidr: 10.7.0.0/28, blockSize: 28, disabled: true");
    assert!(!is_only_full(&world));
}

#[test]
fn free_block_count_includes_only_claimable_blocks() {
    let counts = |world: &World| -> Vec<String> {
        let count = |it: PoolBlocks| format!("{}: {} of {}", it.pool, it.free, it.blocks);
        query::pool_blocks(world).into_iter().map(count).collect()
    };
    let mut world = world();
    assert_eq!(counts(&world), ["10.244.0.0/16: 1023 of 1024"]);
    apply_pool(&mut world, "closed", "cidr: 10.8.0.0/24, disabled: true");
    apply_pool(&mut world, "open", "cidr: 10.7.0.0/24");
    assert_eq!(counts(&world), ["10.7.0.0/24: 3 of 4"]);
    world.apply(Update::Block(default(), cidr("10.7.0.128/26"), Some(id(2)))).unwrap();
    assert_eq!(counts(&world), ["10.7.0.0/24: 2 of 4"]);
    world.apply(update("IPReservation", "r", "reservedCIDRs: [10.7.0.64/26]")).unwrap();
    assert_eq!(counts(&world), ["10.7.0.0/24: 1 of 4"]);
    world.apply(Update::PodCidrs(vec![cidr("10.7.0.192/26")])).unwrap();
    assert_eq!(counts(&world), [""; 0], "only the cluster knows which pod CIDRs are free");
}

#[test]
fn family_is_skipped_if_all_its_pools_are_disabled() {
    let mut world = world();
    apply_pool(&mut world, "v4", "cidr: 10.7.0.0/16");
    apply_pool(&mut world, "v6", "cidr: \"fd00:7::/64\"");
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.2 fd00:7::2");
    apply_pool(&mut world, "v6", "cidr: \"fd00:7::/64\", disabled: true");
    assert_eq!(add(&mut world, "b").unwrap(), "10.7.0.3");
}

#[test]
fn node_holds_block_of_namespace_pool_only_while_pods_use_it() {
    let mut world = world();
    apply_pool(&mut world, "others", "cidr: 10.7.0.0/16, namespaceSelector: team != 'a'");
    apply_pool(&mut world, "a", "cidr: 10.8.0.0/16, namespaceSelector: team == 'a'");
    assert_eq!(blocks(&world), [""; 0], "the pool depends on the pod's namespace");
    assert!(world.decide(&Scope::Network(default())).conditions.is_empty());
    assert_eq!(query::admits(&world, &default()), Ok(()));
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.2");
    apply_metadata(&mut world, "Namespace", "default", "labels: {team: a}");
    assert_eq!(add(&mut world, "b").unwrap(), "10.8.0.2");
    assert_eq!(add(&mut world, "c").unwrap(), "10.8.0.3");
    world.apply(Update::InterfaceDown(key("a"))).unwrap();
    settle(&mut world);
    assert_eq!(blocks(&world), ["10.8.0.0/26"]);
}

#[test]
fn pool_annotations_override_pool_selectors() {
    let mut world = world();
    apply_pool(&mut world, "all", "cidr: 10.7.0.0/16");
    apply_pool(&mut world, "asked", "cidr: 10.8.0.0/16, nodeSelector: \"!all()\"");
    apply_pool(&mut world, "manual", "cidr: 10.9.0.0/16, assignmentMode: Manual");
    apply_pool(&mut world, "off", "cidr: 10.10.0.0/16, disabled: true");
    let pools = |pools: &str| format!("annotations: {{cni.projectcalico.org/ipv4pools: '{pools}'}}");
    apply_metadata(&mut world, "Namespace", "default", &pools(r#"["asked"]"#));
    assert_eq!(add(&mut world, "a").unwrap(), "10.8.0.2");
    apply_metadata(&mut world, "Pod", "b", &pools(r#"["10.9.0.0/16"]"#));
    assert_eq!(add(&mut world, "b").unwrap(), "10.9.0.2");
    apply_metadata(&mut world, "Pod", "c", &pools("[]"));
    assert_eq!(add(&mut world, "c").unwrap(), "10.7.0.2");
    for pool in [r#"["off"]"#, r#"["asked", "none"]"#, "asked, manual"] {
        apply_metadata(&mut world, "Pod", "d", &pools(pool));
        let refused = add(&mut world, "d").unwrap_err();
        assert!(matches!(refused, Refused::UnknownPool { .. }), "{refused}");
    }
}

#[test]
fn block_is_claimed_for_requested_address() {
    let mut world = world();
    apply_pool(&mut world, "pods", "cidr: 10.7.0.0/16");
    let address = |ip: &str| format!("annotations: {{cni.projectcalico.org/ipAddrs: '[\"{ip}\"]'}}");
    apply_metadata(&mut world, "Pod", "a", &address("10.7.9.9"));
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.9.9");
    assert_eq!(blocks(&world), ["10.7.9.0/26"], "this block has room for other pods");
    assert_eq!(add_with_ips(&mut world, "b", &["10.7.8.8"]).unwrap(), "10.7.8.8");
    world.apply(Update::Block(default(), cidr("10.7.7.0/26"), Some(id(2)))).unwrap();
    let refused = add_with_ips(&mut world, "c", &["10.7.7.7"]).unwrap_err();
    assert!(matches!(refused, Refused::NotHeld { .. }), "{refused}");
    apply_metadata(&mut world, "Pod", "d", &address("10.7.0.300"));
    assert_eq!(add(&mut world, "d"), Err(Refused::BadAddress("10.7.0.300".into())));
}

/// A pod's address cannot change later, so the annotations must be known before the address is assigned.
#[test]
fn pod_waits_for_annotations_if_cluster_reports_pods() {
    let mut world = world();
    world.apply(Update::ReportsOwnPods).unwrap();
    apply_pool(&mut world, "pods", "cidr: 10.7.0.0/16");
    assert_eq!(add(&mut world, "a"), Err(Refused::PodNotReported));
    apply_metadata(&mut world, "Pod", "a", "annotations: {cni.projectcalico.org/ipAddrs: '[\"10.7.9.9\"]'}");
    assert_eq!(add(&mut world, "a"), Err(Refused::PodNotReported), "the Namespace may also select pools");
    apply_metadata(&mut world, "Namespace", "default", "labels: {}");
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.9.9");
}

#[test]
fn path_is_selected_per_pool() {
    let mut world = world();
    for (range, mode) in [("10.7", "Always"), ("10.8", "CrossSubnet"), ("10.9", "Never")] {
        apply_pool(&mut world, &range.replace('.', "-"), &format!("cidr: {range}.0.0/16, vxlanMode: {mode}"));
        for peer in [2, 3] {
            let block = cidr(&format!("{range}.{peer}.0/26"));
            world.apply(Update::Block(default(), block, Some(id(peer)))).unwrap();
        }
    }
    let paths = |world: &World, peer: u8| {
        let decision = world.decide(&Scope::Peer(id(peer)));
        let Some(Choice::Peer(choice)) = decision.choice else { panic!() };
        let mut paths = BTreeMap::new();
        for routes in &choice.routes {
            paths.extend(routes.blocks.iter().map(|(block, _)| (*block, routes.selected.path)));
        }
        (paths, decision.conditions.len())
    };
    let (direct, vxlan) = (Path::Direct, Path::Vxlan);
    let on_link = [("10.7.2.0/26", vxlan), ("10.8.2.0/26", direct), ("10.9.2.0/26", direct)];
    assert_eq!(paths(&world, 2), (BTreeMap::from(on_link.map(|(block, path)| (cidr(block), path))), 0));
    // Without a tunnel, the routers between the nodes have to know the block.
    let behind = [("10.7.3.0/26", vxlan), ("10.8.3.0/26", vxlan), ("10.9.3.0/26", direct)];
    assert_eq!(paths(&world, 3), (BTreeMap::from(behind.map(|(block, path)| (cidr(block), path))), 0));
}

#[test]
fn probes_and_their_replies_take_the_same_path() {
    let mut world = world();
    for (range, mode) in [("10.7", "Always"), ("10.9", "Never")] {
        apply_pool(&mut world, &range.replace('.', "-"), &format!("cidr: {range}.0.0/16, vxlanMode: {mode}"));
        for owner in [1, 2] {
            world
                .apply(Update::Block(default(), cidr(&format!("{range}.{owner}.0/26")), Some(id(owner))))
                .unwrap();
        }
    }
    let decision = world.decide(&Scope::Peer(id(2)));
    let targets = query::probe_targets(&world, &node(2, "172.30.0.2/16"), &decision);
    let pool = |address: IpAddr| Cidr::containing(address, 16).unwrap();
    let probed: BTreeSet<_> = targets.iter().map(|it| (it.path, pool(it.local), pool(it.remote))).collect();
    let (tunnelled, direct) = (cidr("10.7.0.0/16"), cidr("10.9.0.0/16"));
    assert_eq!(probed, BTreeSet::from([(Path::Vxlan, tunnelled, tunnelled), (Path::Direct, direct, direct)]));
}

#[test]
fn masquerading_follows_nat_outgoing_of_pool() {
    let mut world = world();
    apply_pool(&mut world, "a", "cidr: 10.7.0.0/16, natOutgoing: true");
    apply_pool(&mut world, "b", "cidr: 10.8.0.0/16");
    let Some(Choice::Node(node)) = world.decide(&Scope::Node).choice else { panic!() };
    let EgressRules { masquerade, no_masquerade, .. } = node.egress.unwrap();
    let from = cidr("10.7.0.0/16");
    assert_eq!(masquerade, [(from, cidr("0.0.0.0/0"))]);
    let kept = ["10.7.0.0/16", "10.8.0.0/16", "224.0.0.0/4"];
    assert_eq!(no_masquerade, kept.map(|to| (from, cidr(to))));
}

#[test]
fn disable_bgp_export_hides_pool_from_external_routers() {
    let mut world = world();
    apply_pool(&mut world, "a", "cidr: 10.7.0.0/16, disableBGPExport: true");
    apply_pool(&mut world, "b", "cidr: 10.8.0.0/16");
    let router = "preset: calico, bgp: {peers: [{address: 192.0.2.1, asNumber: 65000}]}";
    world.apply(update("ClusterNetwork", "default", router)).unwrap();
    let peers = query::bgp_peers(&world);
    let [router, node]: [IpAddr; 2] = ["192.0.2.1", "172.30.0.2"].map(|address| address.parse().unwrap());
    let rule = Rule { cidr: Some((CidrOperator::In, cidr("10.7.0.0/16"))), ..Rule::new(Action::Reject) };
    assert_eq!(peers[&router].config.export, [Filter { rules: vec![rule] }]);
    assert!(peers[&node].config.export.is_empty());
}

#[test]
fn warns_about_namespaces_without_ip_pool() {
    let mut world = world();
    let codes = |world: &World| -> Vec<&str> {
        query::bgp_warnings(world, |_| true).iter().map(|warning| warning.code().as_str()).collect()
    };
    assert_eq!(codes(&world), [""; 0]);
    apply_pool(&mut world, "a", "cidr: 10.7.0.0/16, namespaceSelector: team == 'a'");
    assert_eq!(codes(&world), ["NamespacesWithoutIpPool"]);
    for spec in ["cidr: 10.8.0.0/16", "cidr: 10.8.0.0/16, namespaceSelector: team != 'a'"] {
        apply_pool(&mut world, "others", spec);
        assert_eq!(codes(&world), [""; 0], "{spec}");
    }
}

#[test]
fn first_of_overlapping_ip_pools_is_used() {
    let mut world = world();
    apply_pool(&mut world, "a", "cidr: 10.7.0.0/16");
    let Object::IpPool(second) = object("IPPool", "b", "cidr: 10.7.8.0/24") else { panic!() };
    let conflict = |world: &World| {
        query::conflicts(world, &[], std::slice::from_ref(&second)).map(|(_, it)| it.to_string())
    };
    let reason =
        "IPPools a (10.7.0.0/16, test:1) and b (10.7.8.0/24, test:1) overlap; give each a separate range";
    assert_eq!(conflict(&world).as_deref(), Some(reason));
    apply_pool(&mut world, "b", "cidr: 10.7.8.0/24");
    let network = world.networks.get(&default()).unwrap();
    assert_eq!(network.pools.iter().map(ToString::to_string).collect::<Vec<_>>(), ["10.7.0.0/16"]);
    let conditions = world.decide(&Scope::Node).conditions;
    let conditions: Vec<String> = conditions.iter().map(ToString::to_string).collect();
    assert_eq!(conditions, ["IPPool b is not used, as it overlaps IPPool a; delete one of them"]);
    apply_pool(&mut world, "a", "cidr: 10.8.0.0/16");
    assert_eq!(conflict(&world), None);
}

#[test]
fn ip_pool_must_not_overlap_another_network() {
    let mut world = world();
    world.apply(update("ClusterNetwork", "red", "pools: [{cidr: 10.9.0.0/16}], vxlan: {vni: 7}")).unwrap();
    let Object::IpPool(pool) = object("IPPool", "a", "cidr: 10.0.0.0/8") else { panic!() };
    let (network, conflict) = query::conflicts(&world, &[], &[pool]).unwrap();
    assert_eq!(network, default());
    assert!(conflict.to_string().contains("overlaps pool 10.9.0.0/16 of network red"), "{conflict}");
}

#[test]
fn reserved_address_is_assigned_only_on_request() {
    let mut world = world();
    world.apply(update("IPReservation", "r", "reservedCIDRs: [10.7.0.0/26, 10.7.0.66]")).unwrap();
    apply_pool(&mut world, "pods", "cidr: 10.7.0.0/16");
    assert_eq!(blocks(&world), ["10.7.0.64/26"], "the first block is fully reserved");
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.67");
    assert_eq!(add_with_ips(&mut world, "b", &["10.7.0.66"]).unwrap(), "10.7.0.66");
    world.apply(deleted("ipreservation/r")).unwrap();
    assert_eq!(add(&mut world, "c").unwrap(), "10.7.0.68");
}

#[test]
fn docker_gets_reserved_address_only_on_request() {
    let mut world = world();
    world.apply(update("IPReservation", "r", "reservedCIDRs: [10.7.0.2]")).unwrap();
    apply_pool(&mut world, "pods", "cidr: 10.7.0.0/16");
    let mut reserve = |address: Option<&str>| {
        let address = address.map(|address| address.parse().unwrap());
        let wanted = Reservation { pool: cidr("10.7.0.0/16"), address };
        world.reserve(&wanted).unwrap().1.to_string()
    };
    assert_eq!(reserve(None), "10.7.0.3/32");
    assert_eq!(reserve(Some("10.7.0.2")), "10.7.0.2/32");
}

/// A pool whose blocks each have room for one pod.
const TINY_BLOCKS: &str = "cidr: 10.7.0.0/28, blockSize: 30";

#[test]
fn released_address_is_not_reused_during_cooldown() {
    let mut world = world();
    world.apply(update("IPAMConfiguration", "default", "ipCooldownSeconds: 60")).unwrap();
    apply_pool(&mut world, "pods", TINY_BLOCKS);
    assert_eq!(world.networks.cooldown(&default()).as_secs(), 60);
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.2");
    world.apply(Update::InterfaceDown(key("a"))).unwrap();
    settle(&mut world);
    assert_eq!(add(&mut world, "b").unwrap(), "10.7.0.6");
    let resting = world.ipam.in_cooldown().first().unwrap().clone();
    assert_eq!(resting.2.to_string(), "10.7.0.2");
    world.apply(Update::CooldownEnded(resting)).unwrap();
    settle(&mut world);
    assert_eq!(add(&mut world, "c").unwrap(), "10.7.0.2");
    // A recreated pod may request its previous address during the cooldown.
    world.apply(Update::InterfaceDown(key("c"))).unwrap();
    assert_eq!(add_with_ips(&mut world, "c", &["10.7.0.2"]).unwrap(), "10.7.0.2");
    assert!(world.ipam.in_cooldown().is_empty());
}

/// The agent restores a removed interface if it fails to record the removal in the journal.
#[test]
fn restoring_interface_cancels_cooldown_of_its_address() {
    let mut world = world();
    world.apply(update("IPAMConfiguration", "default", "ipCooldownSeconds: 60")).unwrap();
    apply_pool(&mut world, "pods", TINY_BLOCKS);
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.2");
    let endpoint = world.workloads.endpoint(&key("a")).unwrap().endpoint.clone();
    world.apply(Update::InterfaceDown(key("a"))).unwrap();
    world.apply(Update::RestoredEndpoint(endpoint)).unwrap();
    assert!(world.ipam.in_cooldown().is_empty());
    assert!(add_with_ips(&mut world, "b", &["10.7.0.2"]).is_err());
}

#[test]
fn node_respects_block_limits() {
    let reason = |world: &World| {
        let conditions = world.decide(&Scope::Network(default())).conditions;
        conditions.iter().map(ToString::to_string).collect::<String>()
    };
    let mut world = world();
    world.apply(update("IPAMConfiguration", "default", "maxBlocksPerHost: 1")).unwrap();
    apply_pool(&mut world, "pods", TINY_BLOCKS);
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.2");
    assert!(reason(&world).contains("block limit of 1; raise maxBlocksPerHost"), "{}", reason(&world));
    assert!(add(&mut world, "b").is_err());
    world.apply(update("IPAMConfiguration", "default", "autoAllocateBlocks: false")).unwrap();
    assert!(reason(&world).contains("autoAllocateBlocks of the IPAMConfiguration is false"));
    world.apply(deleted("ipamconfiguration/default")).unwrap();
    settle(&mut world);
    assert_eq!(add(&mut world, "b").unwrap(), "10.7.0.6");
    // Without a limit, the node can claim every block of the pool.
    for (pod, address) in [("c", "10.7.0.10"), ("d", "10.7.0.14")] {
        assert_eq!(add(&mut world, pod).unwrap(), address);
    }
    assert!(reason(&world).contains("4 in total, 4 held by nodes, 0 reserved"), "{}", reason(&world));
}

#[test]
fn node_uses_only_its_pod_cidr() {
    let mut world = world();
    assert_eq!(blocks(&world), ["10.244.0.0/26"]);
    let given = ["10.244.3.0/24", "fd00:3::/64"].map(cidr);
    world.apply(Update::PodCidrs(given.into())).unwrap();
    settle(&mut world);
    assert_eq!(blocks(&world), ["10.244.3.0/24"], "the previous block is returned");
    assert_eq!(add(&mut world, "a").unwrap(), "10.244.3.2");
    // A pod CIDR outside every pool is ignored.
    world.apply(Update::PodCidrs(vec![cidr("10.42.0.0/24")])).unwrap();
    settle(&mut world);
    assert_eq!(add(&mut world, "b").unwrap(), "10.244.0.2");
    assert_eq!(blocks(&world), ["10.244.0.0/26", "10.244.3.0/24"], "pod a still uses the old block");
}

#[test]
fn full_pod_cidr_is_reported() {
    let mut world = world();
    world.apply(Update::PodCidrs(vec![cidr("10.244.3.0/30")])).unwrap();
    settle(&mut world);
    assert_eq!(add(&mut world, "a").unwrap(), "10.244.3.2");
    assert!(add(&mut world, "b").is_err());
    let conditions = world.decide(&Scope::Network(default())).conditions;
    let conditions: String = conditions.iter().map(ToString::to_string).collect();
    assert!(conditions.contains("already holds all of its assigned range 10.244.3.0/30"), "{conditions}");
}

/// If the cluster assigns pod CIDRs late, nodes may already have claimed blocks that overlap them.
#[test]
fn pod_cidr_becomes_usable_when_earlier_pods_are_gone() {
    for (holder, block) in [(2, "10.244.3.0/24"), (1, "10.244.3.0/26")] {
        let mut world = world();
        world.apply(Update::Node(id(1), Some(node(1, "172.30.0.1/16")))).unwrap();
        world.apply(Update::Block(default(), cidr(block), Some(id(holder)))).unwrap();
        if holder == 1 {
            assert_eq!(add_with_ips(&mut world, "a", &["10.244.3.9"]).unwrap(), "10.244.3.9");
        }
        world.apply(Update::PodCidrs(vec![cidr("10.244.3.0/24")])).unwrap();
        settle(&mut world);
        assert!(add(&mut world, "b").is_err());
        let conditions = world.decide(&Scope::Network(default())).conditions;
        let conditions: String = conditions.iter().map(ToString::to_string).collect();
        let expected = format!("pods on node n{holder} use addresses in 10.244.3.0/24");
        assert!(conditions.contains(&expected), "{conditions}");
        if holder == 1 {
            world.apply(Update::InterfaceDown(key("a"))).unwrap();
        } else {
            world.apply(Update::Block(default(), cidr(block), None)).unwrap();
        }
        settle(&mut world);
        assert_eq!(add(&mut world, "b").unwrap(), "10.244.3.2");
    }
}
