//! Stories of pools: where pods get addresses from, how packets get there, and what becomes of pods when that changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_bgp::filter::{Action, CidrOperator, Filter, Rule};
use tartan_decide::{
    AddressRequest, Attach, Choice, EgressRules, PoolBlocks, Refused, Reservation, Scope, Update, World,
    query,
};
use tartan_model::{
    AttachmentKey, Bandwidth, Cidr, Mac, NetnsPlace, NetworkName, Node, NodeId, Path, Uplink,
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
        public_addresses: Vec::new(),
        mtu: 1500.try_into().unwrap(),
        labels: BTreeMap::new(),
        sleeve: None,
        unreachable: None,
        knows: 0,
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

/// What n1 knows: it is on one link with n2, and n3 is behind a router. It has a block of the network's own pool.
fn world() -> World {
    let own = node(1, "172.30.0.1/16");
    let mut world = World::new(own.id, own.name.clone());
    let uplink = Uplink {
        name: "eth0".parse().unwrap(),
        mtu: own.mtu,
        addresses: own.addresses,
        public_addresses: Vec::new(),
        accepts_routers: false,
        by_default_route: true,
        is_strict: false,
        preferred: None,
    };
    let spec = "preset: calico, pools: [{cidr: 10.244.0.0/16, blockSize: 26}]";
    let network = update("ClusterNetwork", "default", spec);
    let others = [node(2, "172.30.0.2/16"), node(3, "172.29.0.3/16")];
    let mut facts = vec![Update::Uplink(Ok(uplink)), network];
    facts.extend(others.map(|node| Update::Node(node.id, Some(node))));
    facts.push(Update::InSync);
    facts.into_iter().for_each(|fact| drop(world.apply(fact).unwrap()));
    settle(&mut world);
    world
}

/// Has the store take every claim and every return.
fn settle(world: &mut World) {
    for _ in 0..8 {
        let decision = world.decide(&Scope::Network(default()));
        if decision.claims.is_empty() && decision.returns.is_empty() {
            return;
        }
        let claimed = decision.claims.into_iter();
        let mut facts: Vec<Update> =
            claimed.map(|claim| Update::Block(claim.network, claim.block, Some(id(1)))).collect();
        for (network, block) in decision.returns {
            facts.extend([Update::Returning(network.clone(), block), Update::Returned(network, block)]);
        }
        facts.into_iter().for_each(|fact| drop(world.apply(fact).unwrap()));
    }
    panic!("blocks come and go for ever");
}

fn apply(world: &mut World, name: &str, spec: &str) {
    world.apply(update("IPPool", name, spec)).unwrap();
    settle(world);
}

fn key(pod: &str) -> AttachmentKey {
    AttachmentKey { container: pod.parse().unwrap(), interface: "eth0".parse().unwrap() }
}

/// Applies a Namespace, or a Pod in the namespace `default`.
fn describe(world: &mut World, kind: &str, name: &str, metadata: &str) {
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
    ask(world, pod, &[])
}

/// Adds a pod that asks for addresses, and returns those that it has. It waits where the node needs a block for it.
fn ask(world: &mut World, pod: &str, ips: &[&str]) -> Result<String, Refused> {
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
        netns: NetnsPlace { path: "/run/netns/x".into(), device: 4, inode: 7 },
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
fn pods_keep_their_addresses_when_ip_pools_come_and_go() {
    let mut world = world();
    assert_eq!(add(&mut world, "a").unwrap(), "10.244.0.2");
    apply(&mut world, "pods", "cidr: 10.7.0.0/16");
    assert_eq!(add(&mut world, "b").unwrap(), "10.7.0.2");
    assert_eq!(blocks(&world), ["10.7.0.0/26", "10.244.0.0/26"]);
    let is_open = |world: &World, pod| matches!(world.decide(&Scope::Endpoint(key(pod))).choice, Some(Choice::Endpoint(it)) if it.open);
    assert!(is_open(&world, "a") && is_open(&world, "b"));
    world.apply(Update::Shut(key("a"))).unwrap();
    settle(&mut world);
    assert_eq!(blocks(&world), ["10.7.0.0/26"], "the other one goes with its last pod");
    world.apply(deleted("ippool/pods")).unwrap();
    settle(&mut world);
    assert!(add(&mut world, "c").unwrap().starts_with("10.244.0."));
    assert!(is_open(&world, "b"));
}

#[test]
fn a_node_gets_blocks_only_of_pools_that_are_open_to_it() {
    for closed in ["disabled: true", "assignmentMode: Manual", "nodeSelector: rack == 'r2'"] {
        let mut world = world();
        apply(&mut world, "first", &format!("cidr: 10.7.0.0/16, {closed}"));
        let refused = add(&mut world, "a").unwrap_err();
        assert!(matches!(refused, Refused::NoPodPool { .. }), "{refused}");
        let notes = world.decide(&Scope::Network(default())).conditions;
        assert!(notes.iter().any(|note| note.code() == "PoolExhausted"), "{notes:?}");
        apply(&mut world, "second", "cidr: 10.8.0.0/16");
        assert_eq!(add(&mut world, "a").unwrap(), "10.8.0.2");
    }
    let mut world = world();
    world.apply(Update::OwnLabels([("rack".to_owned(), "r2".to_owned())].into())).unwrap();
    apply(&mut world, "first", "cidr: 10.7.0.0/16, nodeSelector: rack == 'r2'");
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.2");
}

#[test]
fn free_blocks_are_those_that_any_node_may_claim() {
    let counts = |world: &World| -> Vec<String> {
        let count = |it: PoolBlocks| format!("{}: {} of {}", it.pool, it.free, it.blocks);
        query::pool_blocks(world).into_iter().map(count).collect()
    };
    let mut world = world();
    assert_eq!(counts(&world), ["10.244.0.0/16: 1023 of 1024"]);
    apply(&mut world, "closed", "cidr: 10.8.0.0/24, disabled: true");
    apply(&mut world, "open", "cidr: 10.7.0.0/24");
    assert_eq!(counts(&world), ["10.7.0.0/24: 3 of 4"]);
    world.apply(Update::Block(default(), cidr("10.7.0.128/26"), Some(id(2)))).unwrap();
    assert_eq!(counts(&world), ["10.7.0.0/24: 2 of 4"]);
    world.apply(update("IPReservation", "r", "reservedCIDRs: [10.7.0.64/26]")).unwrap();
    assert_eq!(counts(&world), ["10.7.0.0/24: 1 of 4"]);
    world.apply(Update::PodCidrs(vec![cidr("10.7.0.192/26")])).unwrap();
    assert_eq!(counts(&world), [""; 0], "only the cluster knows which ranges it has left");
}

#[test]
fn a_family_whose_pools_are_all_closed_is_left_out() {
    let mut world = world();
    apply(&mut world, "v4", "cidr: 10.7.0.0/16");
    apply(&mut world, "v6", "cidr: \"fd00:7::/64\"");
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.2 fd00:7::2");
    apply(&mut world, "v6", "cidr: \"fd00:7::/64\", disabled: true");
    assert_eq!(add(&mut world, "b").unwrap(), "10.7.0.3");
}

#[test]
fn a_pool_for_some_pods_has_a_block_as_long_as_one_of_them_lives() {
    let mut world = world();
    apply(&mut world, "others", "cidr: 10.7.0.0/16, namespaceSelector: team != 'a'");
    apply(&mut world, "a", "cidr: 10.8.0.0/16, namespaceSelector: team == 'a'");
    assert_eq!(blocks(&world), [""; 0], "nobody knows which pods will come");
    assert!(world.decide(&Scope::Network(default())).conditions.is_empty());
    assert_eq!(query::admits(&world, &default()), Ok(()));
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.2");
    describe(&mut world, "Namespace", "default", "labels: {team: a}");
    assert_eq!(add(&mut world, "b").unwrap(), "10.8.0.2");
    assert_eq!(add(&mut world, "c").unwrap(), "10.8.0.3");
    world.apply(Update::Shut(key("a"))).unwrap();
    settle(&mut world);
    assert_eq!(blocks(&world), ["10.8.0.0/26"]);
}

#[test]
fn annotations_choose_pools_whatever_these_select() {
    let mut world = world();
    apply(&mut world, "all", "cidr: 10.7.0.0/16");
    apply(&mut world, "asked", "cidr: 10.8.0.0/16, nodeSelector: \"!all()\"");
    apply(&mut world, "manual", "cidr: 10.9.0.0/16, assignmentMode: Manual");
    apply(&mut world, "off", "cidr: 10.10.0.0/16, disabled: true");
    let pools = |pools: &str| format!("annotations: {{cni.projectcalico.org/ipv4pools: '{pools}'}}");
    describe(&mut world, "Namespace", "default", &pools(r#"["asked"]"#));
    assert_eq!(add(&mut world, "a").unwrap(), "10.8.0.2");
    describe(&mut world, "Pod", "b", &pools(r#"["10.9.0.0/16"]"#));
    assert_eq!(add(&mut world, "b").unwrap(), "10.9.0.2");
    describe(&mut world, "Pod", "c", &pools("[]"));
    assert_eq!(add(&mut world, "c").unwrap(), "10.7.0.2");
    for pool in [r#"["off"]"#, r#"["asked", "none"]"#, "asked, manual"] {
        describe(&mut world, "Pod", "d", &pools(pool));
        let refused = add(&mut world, "d").unwrap_err();
        assert!(matches!(refused, Refused::UnknownPool { .. }), "{refused}");
    }
}

#[test]
fn a_block_is_claimed_for_an_address_that_is_asked_for() {
    let mut world = world();
    apply(&mut world, "pods", "cidr: 10.7.0.0/16");
    let address = |ip: &str| format!("annotations: {{cni.projectcalico.org/ipAddrs: '[\"{ip}\"]'}}");
    describe(&mut world, "Pod", "a", &address("10.7.9.9"));
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.9.9");
    assert_eq!(blocks(&world), ["10.7.9.0/26"], "it has room for the others");
    assert_eq!(ask(&mut world, "b", &["10.7.8.8"]).unwrap(), "10.7.8.8");
    world.apply(Update::Block(default(), cidr("10.7.7.0/26"), Some(id(2)))).unwrap();
    let refused = ask(&mut world, "c", &["10.7.7.7"]).unwrap_err();
    assert!(matches!(refused, Refused::NotHeld { .. }), "{refused}");
    describe(&mut world, "Pod", "d", &address("10.7.0.300"));
    assert_eq!(add(&mut world, "d"), Err(Refused::BadAddress("10.7.0.300".into())));
}

/// Its address does not change when its annotations are known later.
#[test]
fn a_pod_waits_for_its_annotations_where_the_cluster_reports_them() {
    let mut world = world();
    world.apply(Update::ReportsOwnPods).unwrap();
    apply(&mut world, "pods", "cidr: 10.7.0.0/16");
    assert_eq!(add(&mut world, "a"), Err(Refused::PodNotReported));
    describe(&mut world, "Pod", "a", "annotations: {cni.projectcalico.org/ipAddrs: '[\"10.7.9.9\"]'}");
    assert_eq!(add(&mut world, "a"), Err(Refused::PodNotReported), "its Namespace may name pools");
    describe(&mut world, "Namespace", "default", "labels: {}");
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.9.9");
}

#[test]
fn each_pool_has_paths_of_its_own() {
    let mut world = world();
    for (range, mode) in [("10.7", "Always"), ("10.8", "CrossSubnet"), ("10.9", "Never")] {
        apply(&mut world, &range.replace('.', "-"), &format!("cidr: {range}.0.0/16, vxlanMode: {mode}"));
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
    let behind = [("10.7.3.0/26", vxlan), ("10.8.3.0/26", vxlan)];
    assert_eq!(paths(&world, 3), (BTreeMap::from(behind.map(|(block, path)| (cidr(block), path))), 1));
    world.apply(Update::Block(default(), cidr("10.9.3.0/26"), None)).unwrap();
    assert_eq!(paths(&world, 3).1, 0, "it has nothing that only a direct path leads to");
}

#[test]
fn pods_leave_the_cluster_as_their_pool_says() {
    let mut world = world();
    apply(&mut world, "a", "cidr: 10.7.0.0/16, natOutgoing: true");
    apply(&mut world, "b", "cidr: 10.8.0.0/16");
    let Some(Choice::Node(node)) = world.decide(&Scope::Node).choice else { panic!() };
    let EgressRules { masquerade, no_masquerade, .. } = node.egress.unwrap();
    let from = cidr("10.7.0.0/16");
    assert_eq!(masquerade, [(from, cidr("0.0.0.0/0"))]);
    let kept = ["10.7.0.0/16", "10.8.0.0/16", "224.0.0.0/4"];
    assert_eq!(no_masquerade, kept.map(|to| (from, cidr(to))));
}

#[test]
fn routers_outside_do_not_learn_what_a_pool_hides() {
    let mut world = world();
    apply(&mut world, "a", "cidr: 10.7.0.0/16, disableBGPExport: true");
    apply(&mut world, "b", "cidr: 10.8.0.0/16");
    let router = "preset: calico, bgp: {peers: [{address: 192.0.2.1, asNumber: 65000}]}";
    world.apply(update("ClusterNetwork", "default", router)).unwrap();
    let peers = query::bgp_peers(&world);
    let [router, node]: [IpAddr; 2] = ["192.0.2.1", "172.30.0.2"].map(|address| address.parse().unwrap());
    let rule = Rule { cidr: Some((CidrOperator::In, cidr("10.7.0.0/16"))), ..Rule::new(Action::Reject) };
    assert_eq!(peers[&router].config.export, [Filter { rules: vec![rule] }]);
    assert!(peers[&node].config.export.is_empty());
}

#[test]
fn namespaces_that_no_ip_pool_is_for_are_told_of() {
    let mut world = world();
    let codes = |world: &World| -> Vec<&str> {
        query::bgp_warnings(world, |_| true).iter().map(|warning| warning.code()).collect()
    };
    assert_eq!(codes(&world), [""; 0]);
    apply(&mut world, "a", "cidr: 10.7.0.0/16, namespaceSelector: team == 'a'");
    assert_eq!(codes(&world), ["NamespacesWithoutIpPool"]);
    for spec in ["cidr: 10.8.0.0/16", "cidr: 10.8.0.0/16, namespaceSelector: team != 'a'"] {
        apply(&mut world, "others", spec);
        assert_eq!(codes(&world), [""; 0], "{spec}");
    }
}

#[test]
fn of_ip_pools_that_overlap_the_first_is_used() {
    let mut world = world();
    apply(&mut world, "a", "cidr: 10.7.0.0/16");
    let Object::IpPool(second) = object("IPPool", "b", "cidr: 10.7.8.0/24") else { panic!() };
    let conflict = |world: &World| {
        query::conflicts(world, &[], std::slice::from_ref(&second)).map(|(_, it)| it.to_string())
    };
    let reason =
        "IPPools a (10.7.0.0/16, test:1) and b (10.7.8.0/24, test:1) overlap; give each a range of its own";
    assert_eq!(conflict(&world).as_deref(), Some(reason));
    apply(&mut world, "b", "cidr: 10.7.8.0/24");
    let network = world.networks.get(&default()).unwrap();
    assert_eq!(network.pools.iter().map(ToString::to_string).collect::<Vec<_>>(), ["10.7.0.0/16"]);
    let notes = world.decide(&Scope::Node).conditions;
    let notes: Vec<String> = notes.iter().map(ToString::to_string).collect();
    assert_eq!(notes, ["IPPool b is not used, as it overlaps IPPool a; delete one of them"]);
    apply(&mut world, "a", "cidr: 10.8.0.0/16");
    assert_eq!(conflict(&world), None);
}

#[test]
fn an_ip_pool_may_not_take_what_another_network_has() {
    let mut world = world();
    world.apply(update("ClusterNetwork", "red", "pools: [{cidr: 10.9.0.0/16}], vxlan: {vni: 7}")).unwrap();
    let Object::IpPool(pool) = object("IPPool", "a", "cidr: 10.0.0.0/8") else { panic!() };
    let (network, conflict) = query::conflicts(&world, &[], &[pool]).unwrap();
    assert_eq!(network, default());
    assert!(conflict.to_string().contains("overlaps pool 10.9.0.0/16 of network red"), "{conflict}");
}

#[test]
fn reserved_addresses_are_given_only_to_pods_that_ask_for_them() {
    let mut world = world();
    world.apply(update("IPReservation", "r", "reservedCIDRs: [10.7.0.0/26, 10.7.0.66]")).unwrap();
    apply(&mut world, "pods", "cidr: 10.7.0.0/16");
    assert_eq!(blocks(&world), ["10.7.0.64/26"], "of the first one no address is left");
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.67");
    assert_eq!(ask(&mut world, "b", &["10.7.0.66"]).unwrap(), "10.7.0.66");
    world.apply(deleted("ipreservation/r")).unwrap();
    assert_eq!(add(&mut world, "c").unwrap(), "10.7.0.68");
}

#[test]
fn docker_gets_a_reserved_address_only_if_it_asks_for_it() {
    let mut world = world();
    world.apply(update("IPReservation", "r", "reservedCIDRs: [10.7.0.2]")).unwrap();
    apply(&mut world, "pods", "cidr: 10.7.0.0/16");
    let mut reserve = |address: Option<&str>| {
        let address = address.map(|address| address.parse().unwrap());
        let wanted = Reservation { pool: cidr("10.7.0.0/16"), address };
        world.reserve(&wanted).unwrap().1.to_string()
    };
    assert_eq!(reserve(None), "10.7.0.3/32");
    assert_eq!(reserve(Some("10.7.0.2")), "10.7.0.2/32");
}

/// Each block has room for one pod.
const NARROW: &str = "cidr: 10.7.0.0/28, blockSize: 30";

#[test]
fn a_released_address_rests_before_another_pod_gets_it() {
    let mut world = world();
    world.apply(update("IPAMConfiguration", "default", "ipCooldownSeconds: 60")).unwrap();
    apply(&mut world, "pods", NARROW);
    assert_eq!(world.networks.cooldown(&default()).as_secs(), 60);
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.2");
    world.apply(Update::Shut(key("a"))).unwrap();
    settle(&mut world);
    assert_eq!(add(&mut world, "b").unwrap(), "10.7.0.6");
    let resting = world.ipam.resting().first().unwrap().clone();
    assert_eq!(resting.2.to_string(), "10.7.0.2");
    world.apply(Update::Rested(resting)).unwrap();
    settle(&mut world);
    assert_eq!(add(&mut world, "c").unwrap(), "10.7.0.2");
    // A pod that comes again may ask for the address that it had.
    world.apply(Update::Shut(key("c"))).unwrap();
    assert_eq!(ask(&mut world, "c", &["10.7.0.2"]).unwrap(), "10.7.0.2");
    assert!(world.ipam.resting().is_empty());
}

/// The agent restores an interface if it could not record that it is gone.
#[test]
fn the_address_of_a_restored_interface_does_not_rest() {
    let mut world = world();
    world.apply(update("IPAMConfiguration", "default", "ipCooldownSeconds: 60")).unwrap();
    apply(&mut world, "pods", NARROW);
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.2");
    let endpoint = world.workloads.endpoint(&key("a")).unwrap().endpoint.clone();
    world.apply(Update::Shut(key("a"))).unwrap();
    world.apply(Update::Restored(endpoint)).unwrap();
    assert!(world.ipam.resting().is_empty());
    assert!(ask(&mut world, "b", &["10.7.0.2"]).is_err());
}

#[test]
fn a_node_gets_no_more_blocks_than_it_may_have() {
    let reason = |world: &World| {
        let notes = world.decide(&Scope::Network(default())).conditions;
        notes.iter().map(ToString::to_string).collect::<String>()
    };
    let mut world = world();
    world.apply(update("IPAMConfiguration", "default", "maxBlocksPerHost: 1")).unwrap();
    apply(&mut world, "pods", NARROW);
    assert_eq!(add(&mut world, "a").unwrap(), "10.7.0.2");
    assert!(reason(&world).contains("it has 1, as many as maxBlocksPerHost"), "{}", reason(&world));
    assert!(add(&mut world, "b").is_err());
    world.apply(update("IPAMConfiguration", "default", "autoAllocateBlocks: false")).unwrap();
    assert!(reason(&world).contains("autoAllocateBlocks of the IPAMConfiguration is false"));
    world.apply(deleted("ipamconfiguration/default")).unwrap();
    settle(&mut world);
    assert_eq!(add(&mut world, "b").unwrap(), "10.7.0.6");
    // It may have all that there are.
    for (pod, address) in [("c", "10.7.0.10"), ("d", "10.7.0.14")] {
        assert_eq!(add(&mut world, pod).unwrap(), address);
    }
    assert!(reason(&world).contains("4 in all, 4 held by nodes, 0 reserved"), "{}", reason(&world));
}

#[test]
fn a_node_takes_the_range_that_the_cluster_gives_its_pods_and_no_other() {
    let mut world = world();
    assert_eq!(blocks(&world), ["10.244.0.0/26"]);
    let given = ["10.244.3.0/24", "fd00:3::/64"].map(cidr);
    world.apply(Update::PodCidrs(given.into())).unwrap();
    settle(&mut world);
    assert_eq!(blocks(&world), ["10.244.3.0/24"], "what it had goes back");
    assert_eq!(add(&mut world, "a").unwrap(), "10.244.3.2");
    // A range that no pool holds says nothing about the pools.
    world.apply(Update::PodCidrs(vec![cidr("10.42.0.0/24")])).unwrap();
    settle(&mut world);
    assert_eq!(add(&mut world, "b").unwrap(), "10.244.0.2");
    assert_eq!(blocks(&world), ["10.244.0.0/26", "10.244.3.0/24"], "its pod keeps the other");
}

#[test]
fn a_node_without_room_in_the_clusters_range_says_so() {
    let mut world = world();
    world.apply(Update::PodCidrs(vec![cidr("10.244.3.0/30")])).unwrap();
    settle(&mut world);
    assert_eq!(add(&mut world, "a").unwrap(), "10.244.3.2");
    assert!(add(&mut world, "b").is_err());
    let notes = world.decide(&Scope::Network(default())).conditions;
    let notes: String = notes.iter().map(ToString::to_string).collect();
    assert!(notes.contains("it has all of 10.244.3.0/30, which the cluster gives it"), "{notes}");
}

/// Where the cluster is late with its ranges, nodes claim blocks first.
#[test]
fn a_range_with_pods_of_before_is_free_when_they_are_gone() {
    for (holder, block) in [(2, "10.244.3.0/24"), (1, "10.244.3.0/26")] {
        let mut world = world();
        world.apply(Update::Node(id(1), Some(node(1, "172.30.0.1/16")))).unwrap();
        world.apply(Update::Block(default(), cidr(block), Some(id(holder)))).unwrap();
        if holder == 1 {
            assert_eq!(ask(&mut world, "a", &["10.244.3.9"]).unwrap(), "10.244.3.9");
        }
        world.apply(Update::PodCidrs(vec![cidr("10.244.3.0/24")])).unwrap();
        settle(&mut world);
        assert!(add(&mut world, "b").is_err());
        let notes = world.decide(&Scope::Network(default())).conditions;
        let notes: String = notes.iter().map(ToString::to_string).collect();
        let expected = format!("pods of node n{holder} have addresses of 10.244.3.0/24");
        assert!(notes.contains(&expected), "{notes}");
        if holder == 1 {
            world.apply(Update::Shut(key("a"))).unwrap();
        } else {
            world.apply(Update::Block(default(), cidr(block), None)).unwrap();
        }
        settle(&mut world);
        assert_eq!(add(&mut world, "b").unwrap(), "10.244.3.2");
    }
}
