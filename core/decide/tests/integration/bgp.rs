//! Tests for BGP configuration: which sessions a node has, which routes it filters, and which prefixes it announces.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use tartan_bgp::filter::{Action, CidrOperator, Filter, Rule};
use tartan_bgp::{AnyCommunity, Community, Export, NextHopMode, Role};
use tartan_decide::{BgpPeer, Choice, Scope, Update, World, query};
use tartan_model::{Cidr, IfName, Node, NodeId, RouterLink, Uplink};
use tartan_objects::object::parse;

/// Returns one of four nodes. n1 and n2 are in rack r1, and n3 and n4 are in rack r2.
fn node(number: u8) -> Node {
    Node {
        id: NodeId::from_bytes([number; 16]),
        name: format!("n{number}").parse().unwrap(),
        addresses: vec![format!("172.30.0.{number}/16").parse().unwrap()],
        interfaces: tartan_model::Interfaces::default(),
        public_addresses: Vec::new(),
        nat: Vec::new(),
        mtu: 1500.try_into().unwrap(),
        labels: BTreeMap::from([("rack".into(), format!("r{}", number.div_ceil(2)))]).into(),
        sleeve: None,
        unreachable: None,
        knows: 0,
        health: None,
        loans: None,
        wireguard: None,
    }
}

/// Returns the YAML of a Calico object.
fn object(kind: &str, name: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: projectcalico.org/v3, kind: {kind}, metadata: {{name: {name}}}, spec: {{{spec}}}}}"
    )
}

fn update(text: &str) -> Update {
    Update::from_object(parse("test", text).unwrap().remove(0)).unwrap()
}

/// Returns the World of node `number`, in a network with the given preset. The node owns the block 10.244.0.0/26.
fn world_of(preset: &str, number: u8, objects: &[String]) -> World {
    let own = node(number);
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
    let network = format!(
        "{{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {{name: default}}, \
         spec: {{preset: {preset}, pools: [{{cidr: 10.244.0.0/16}}]}}}}"
    );
    let block = Update::Block("default".parse().unwrap(), "10.244.0.0/26".parse().unwrap(), Some(own.id));
    let mut updates =
        vec![Update::Uplink(Ok(uplink)), Update::OwnLabels(own.labels.to_map()), update(&network), block];
    updates.extend([1, 2, 3, 4].map(node).map(|node| Update::Node(node.id, Some(node))));
    updates.push(Update::InSync);
    updates.extend(objects.iter().map(|text| update(text)));
    updates.into_iter().for_each(|update| drop(world.apply(update).unwrap()));
    world
}

fn world(number: u8, objects: &[String]) -> World {
    world_of("calico", number, objects)
}

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn peer(world: &World, of: &str) -> BgpPeer {
    query::bgp_peers(world).remove(&address(of)).unwrap()
}

/// Returns a node's BGP peers, each formatted as `ADDRESS ASN`.
fn peers(number: u8, objects: &[String]) -> Vec<String> {
    let peers = query::bgp_peers(&world(number, objects));
    peers.iter().map(|(address, peer)| format!("{address} {}", peer.config.asn)).collect()
}

fn condition_messages(world: &World) -> Vec<String> {
    world.decide(&Scope::Node).conditions.iter().map(ToString::to_string).collect()
}

fn no_mesh() -> String {
    object("BGPConfiguration", "default", "nodeToNodeMeshEnabled: false")
}

#[test]
fn as_number_can_be_set_per_node() {
    assert_eq!(peers(1, &[]), ["172.30.0.2 64512", "172.30.0.3 64512", "172.30.0.4 64512"]);
    let objects = [
        object("BGPConfiguration", "default", "asNumber: 64513, nodeMeshMaxRestartTime: 5m0s"),
        object("Node", "n2", "bgp: {asNumber: 65002}"),
    ];
    assert_eq!(peers(1, &objects), ["172.30.0.2 65002", "172.30.0.3 64513", "172.30.0.4 64513"]);
    assert_eq!(
        [1, 2].map(|number| query::bgp_speaker(&world(number, &objects)).unwrap().asn),
        [64513, 65002]
    );
    let restart_time = |objects: &[String]| peer(&world(1, objects), "172.30.0.2").config.restart_time;
    assert_eq!([restart_time(&[]), restart_time(&objects)], [Some(3600), Some(300)]);
    assert_eq!(peers(1, &[no_mesh()]), [""; 0]);
}

#[test]
fn peer_selector_configures_both_sides() {
    let spec = "nodeSelector: rack == 'r1', peerSelector: rack == 'r2'";
    let automatic = [no_mesh(), object("BGPPeer", "racks", spec)];
    assert_eq!(peers(1, &automatic), ["172.30.0.3 64512", "172.30.0.4 64512"]);
    assert_eq!(peers(3, &automatic), ["172.30.0.1 64512", "172.30.0.2 64512"]);
    let manual = [no_mesh(), object("BGPPeer", "racks", &format!("{spec}, reversePeering: Manual"))];
    assert_eq!(peers(1, &manual), peers(1, &automatic));
    assert_eq!(peers(3, &manual), [""; 0]);
}

#[test]
fn peer_ip_can_be_router_or_node() {
    let router = "peerIP: 192.0.2.1, asNumber: 65000, maxRestartTime: 60s, ttlSecurity: 1, nextHopMode: Keep, \
                  password: {secretKeyRef: {name: bgp, key: r1}}";
    let objects = [
        no_mesh(),
        object("BGPPeer", "a", "node: n1, peerIP: 192.0.2.1, asNumber: 1"),
        object("BGPPeer", "b", router),
        object("BGPPeer", "c", "nodeSelector: rack == 'r1', peerIP: 172.30.0.3, asNumber: 64512"),
    ];
    assert_eq!(
        peers(1, &objects),
        ["172.30.0.3 64512", "192.0.2.1 65000"],
        "the global BGPPeer takes precedence"
    );
    assert_eq!(peers(3, &objects), ["172.30.0.1 64512", "172.30.0.2 64512", "192.0.2.1 65000"]);
    assert_eq!(peers(4, &objects), ["192.0.2.1 65000"]);
    let world = world(1, &objects);
    let router = peer(&world, "192.0.2.1");
    assert!(
        router.config.ttl_security.is_some() && router.password.is_some() && router.bfd.is_none(),
        "{router:?}"
    );
    assert_eq!((router.config.restart_time, router.config.next_hop), (Some(60), NextHopMode::Keep));
    assert!(peer(&world, "172.30.0.3").bfd.is_some());
}

#[test]
fn bgp_peer_keeps_network_settings_that_it_cannot_express() {
    let network = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, spec: {preset: \
                   calico, bgp: {peers: [{address: 192.0.2.1, asNumber: 65000, bfd: true, localRole: rs-client}]}}}";
    let written = object("BGPPeer", "r1", "peerIP: 192.0.2.1, asNumber: 65000, maxRestartTime: 60s");
    let of_network = peer(&world(1, &[network.into()]), "192.0.2.1");
    let of_both = peer(&world(1, &[network.into(), written]), "192.0.2.1");
    assert_eq!(of_both.config.restart_time, Some(60), "the BGPPeer wins");
    assert!(of_both.bfd.is_some() && of_both.bfd == of_network.bfd, "{of_both:?}");
    assert_eq!([of_network, of_both].map(|peer| peer.config.role), [Some(Role::RouteServerClient); 2]);
}

#[test]
fn routers_have_alternative_if_other_nodes_announce_same_services() {
    let services = object("BGPConfiguration", "default", "serviceClusterIPs: [{cidr: 10.96.0.0/12}]");
    let router = object("BGPPeer", "r1", "peerIP: 192.0.2.1, asNumber: 65000");
    let has_stand_in = |objects: &[&String]| {
        let objects: Vec<String> = objects.iter().copied().cloned().collect();
        query::has_bgp_failover(&world(1, &objects))
    };
    assert!(has_stand_in(&[&services, &router]));
    assert!(!has_stand_in(&[&services]) && !has_stand_in(&[&router]));
}

#[test]
fn route_reflector_replaces_mesh() {
    let objects = [
        object("Node", "n1", "bgp: {routeReflectorClusterID: 244.0.0.1}"),
        object("BGPPeer", "reflectors", "peerSelector: kubernetes.io/hostname == 'n1'"),
    ];
    let (mut reflector, client) = (world(1, &objects), world(2, &objects));
    assert_eq!(query::bgp_speaker(&reflector).unwrap().cluster_id, Ipv4Addr::new(244, 0, 0, 1));
    assert_eq!(query::bgp_peers(&reflector).len(), 3);
    assert_eq!(peers(2, &objects), ["172.30.0.1 64512", "172.30.0.3 64512", "172.30.0.4 64512"]);
    let (to_client, to_reflector) =
        (peer(&reflector, "172.30.0.2").config, peer(&client, "172.30.0.1").config);
    assert_eq!((to_client.advertise, to_client.is_client), (Export::All, true));
    assert_eq!((to_reflector.advertise, to_reflector.is_client), (Export::Own, false));
    // A client announces only its own blocks, but a reflector announces the blocks of all nodes.
    assert_eq!((to_client.max_prefixes, to_reflector.max_prefixes), (10_000, 1_000_000));
    let pods: Cidr = "10.244.0.0/16".parse().unwrap();
    let accepted = Rule { cidr: Some((CidrOperator::In, pods)), ..Rule::new(Action::Accept) };
    let rules = [accepted, Rule::new(Action::Reject)].map(|rule| Rule { learned_only: true, ..rule });
    assert_eq!(to_client.export, [Filter { rules: rules.into() }]);
    // A block outlives its pool while pods still have addresses in it, so it must still be exported.
    let old: Cidr = "10.99.0.0/26".parse().unwrap();
    reflector.apply(Update::Block("default".parse().unwrap(), old, Some(node(2).id))).unwrap();
    let rules = &peer(&reflector, "172.30.0.2").config.export[0].rules;
    assert_eq!(rules[1].cidr, Some((CidrOperator::In, old)));
}

/// A masqueraded pod could otherwise open a BGP session with the router, using its node's address.
#[test]
fn pods_cannot_reach_bgp_port_of_any_router() {
    let routers = [
        object("BGPPeer", "r1", "node: n1, peerIP: 192.0.2.1, asNumber: 65000"),
        object("BGPPeer", "r2", "peerIP: 192.0.2.2, asNumber: 65000"),
    ];
    let Some(Choice::Node(node)) = world(3, &routers).decide(&Scope::Node).choice else { panic!() };
    let is_protected = |router: &str| node.addresses.contains(&address(router));
    assert!(is_protected("192.0.2.1") && is_protected("192.0.2.2"), "{:?}", node.addresses);
}

#[test]
fn router_can_be_on_link_other_than_uplink() {
    let mut world = world(1, &[object("BGPPeer", "top", "peerIP: 172.29.0.9, asNumber: 65000")]);
    assert_eq!(query::routers_off_uplink(&world), [address("172.29.0.9")]);
    let addresses = vec!["172.29.0.1/16".parse().unwrap()];
    let links = vec![RouterLink { name: "eth1".parse().unwrap(), addresses }];
    assert!(world.apply(Update::RouterLinks(links.clone())).unwrap().dirty.contains(&Scope::Node));
    assert!(world.apply(Update::RouterLinks(links)).unwrap().dirty.is_empty());
    let Some(Choice::Node(node)) = world.decide(&Scope::Node).choice else { panic!() };
    let forwarding: Vec<&str> = node.forward_from.iter().map(IfName::as_str).collect();
    assert_eq!(forwarding, ["eth0", "eth1"]);
    assert!(node.addresses.contains(&address("172.29.0.1")), "pods must not reach BGP at this address");
}

#[test]
fn filters_apply_in_order_and_missing_filter_rejects_all_routes() {
    let mut objects = vec![
        object("BGPPeer", "r1", "peerIP: 192.0.2.1, asNumber: 65000, filters: [first, second]"),
        object("BGPFilter", "first", "importV6: [{action: Accept}]"),
    ];
    let before = world(1, &objects);
    let closed = Filter { rules: vec![Rule::new(Action::Reject)] };
    assert_eq!(peer(&before, "192.0.2.1").config.export, [Filter::default(), closed]);
    let reason = "BGPPeer r1: all routes are rejected, because there is no BGPFilter second; create the BGPFilter, or remove it from the BGPPeer";
    assert_eq!(condition_messages(&before), [reason]);
    objects.push(object("BGPFilter", "second", ""));
    let after = world(1, &objects);
    assert_eq!(peer(&after, "192.0.2.1").config.export, [Filter::default(), Filter::default()]);
    assert_eq!(condition_messages(&after), [""; 0]);
}

#[test]
fn service_ranges_are_announced_but_not_imported() {
    let advertised =
        |tag: u8| format!("prefixAdvertisements: [{{cidr: 10.244.0.0/16, communities: [\"0:{tag}\"]}}]");
    let services = format!("serviceClusterIPs: [{{cidr: 10.96.0.0/12}}], {}", advertised(1));
    let mut objects = vec![object("BGPConfiguration", "default", &services)];
    let [pods, services]: [Cidr; 2] = ["10.244.0.0/26", "10.96.0.0/12"].map(|range| range.parse().unwrap());
    let tag = |tag| vec![AnyCommunity::Plain(Community(tag))];
    assert_eq!(
        query::bgp_prefixes(&world(1, &objects)),
        BTreeMap::from([(pods, tag(1)), (services, vec![])])
    );
    // The address of a Service with a local traffic policy is announced only by nodes that have one of its endpoints.
    let mut local = world(1, &objects);
    let metadata = serde_json::json!({"name": "web", "namespace": "shop"});
    let spec = serde_json::json!({"clusterIP": "10.96.0.7", "externalIPs": ["198.51.100.7"], "externalTrafficPolicy": "Local"});
    let service = serde_json::from_value(serde_json::json!({"metadata": metadata, "spec": spec})).unwrap();
    let endpoints = serde_json::json!([{"addresses": ["10.244.1.2"], "nodeName": "n1"}]);
    let slice =
        serde_json::from_value(serde_json::json!({"metadata": metadata, "endpoints": endpoints})).unwrap();
    for update in [
        Update::ReportsOwnPods,
        Update::Services(tartan_decide::ServiceUpdate::Service(
            "shop/web".parse().unwrap(),
            Some(std::sync::Arc::new(service)),
        )),
        Update::Services(tartan_decide::ServiceUpdate::Slice(
            "shop/web".into(),
            Some(std::sync::Arc::new(slice)),
        )),
    ] {
        local.apply(update).unwrap();
    }
    local.finish_batch();
    let announced: Vec<Cidr> = query::bgp_prefixes(&local).into_keys().collect();
    assert_eq!(announced, [services, "10.96.0.7/32".parse().unwrap(), pods]);
    let rule = Rule { cidr: Some((CidrOperator::In, services)), ..Rule::new(Action::RejectService) };
    assert_eq!(peer(&world(1, &objects), "172.30.0.2").config.import, [Filter { rules: vec![rule] }]);
    objects.push(object("BGPConfiguration", "node.n1", &advertised(2)));
    let label = "node.kubernetes.io/exclude-from-external-load-balancers";
    objects.push(format!(
        "{{apiVersion: projectcalico.org/v3, kind: Node, metadata: {{name: n1, labels: {{{label}: \"true\"}}}}}}"
    ));
    assert_eq!(query::bgp_prefixes(&world(1, &objects)), BTreeMap::from([(pods, tag(2))]));
    assert_eq!(
        query::bgp_prefixes(&world(2, &objects)),
        BTreeMap::from([(pods, tag(1)), (services, vec![])])
    );
}

#[test]
fn a_load_balancer_without_endpoints_is_not_announced() {
    for (range, external, pod) in
        [("198.51.100.0/24", "198.51.100.7", "10.244.1.2"), ("2001:db8::/120", "2001:db8::7", "fd00::2")]
    {
        let pool = object("IPPool", "lb", &format!("cidr: '{range}', allowedUses: [LoadBalancer]"));
        let mut world = world(1, &[pool]);
        let labels = serde_json::json!({"kubernetes.io/service-name": "web"});
        let metadata = serde_json::json!({"name": "web", "namespace": "shop", "labels": labels});
        let status = serde_json::json!({"loadBalancer": {"ingress": [{"ip": external}]}});
        let service =
            serde_json::json!({"metadata": metadata, "spec": {"type": "LoadBalancer"}, "status": status});
        let service = Some(std::sync::Arc::new(serde_json::from_value(service).unwrap()));
        world.apply(Update::ReportsOwnPods).unwrap();
        world
            .apply(Update::Services(tartan_decide::ServiceUpdate::Service(
                "shop/web".parse().unwrap(),
                service,
            )))
            .unwrap();
        for is_ready in [false, true, false] {
            let endpoints = serde_json::json!([{"addresses": [pod], "nodeName": "n2", "conditions": {"ready": is_ready}}]);
            let kind = if address(pod).is_ipv4() { "IPv4" } else { "IPv6" };
            let slice =
                serde_json::json!({"metadata": metadata, "addressType": kind, "endpoints": endpoints});
            let slice = Some(std::sync::Arc::new(serde_json::from_value(slice).unwrap()));
            world
                .apply(Update::Services(tartan_decide::ServiceUpdate::Slice("shop/web".into(), slice)))
                .unwrap();
            world.finish_batch();
            let announced = query::bgp_prefixes(&world);
            assert_eq!(announced.contains_key(&Cidr::host(address(external))), is_ready, "{external}");
        }
    }
}

/// Returns the code, count and message of each BGP warning on a node, when all four nodes own a block. `has_routes` is
/// true if the node has learned routes to the other nodes.
fn warnings(number: u8, objects: &[String], has_routes: bool) -> Vec<(&'static str, usize, String)> {
    let mut world = world(number, objects);
    for owner in 1..=4 {
        let block = format!("10.244.{owner}.0/26").parse().unwrap();
        world.apply(Update::Block("default".parse().unwrap(), block, Some(node(owner).id))).unwrap();
    }
    assert!(
        condition_messages(&world).is_empty(),
        "warnings must not make the node unhealthy: {:?}",
        condition_messages(&world)
    );
    let warnings = query::bgp_warnings(&world, |_| has_routes);
    warnings.iter().map(|it| (it.code().as_str(), it.count(), it.to_string())).collect()
}

/// Returns the number of other nodes for which a BGP session is reported as missing.
fn missing_sessions(number: u8, objects: &[String], has_routes: bool) -> usize {
    let warnings = warnings(number, objects, has_routes).into_iter();
    warnings.filter(|(code, ..)| *code == "BgpSessionNotConfigured").map(|(_, count, _)| count).sum()
}

#[test]
fn warns_about_nodes_without_session() {
    assert!(warnings(1, &[], false).is_empty());
    let apart = warnings(1, &[no_mesh()], false);
    let [(code, count, message)] = apart.as_slice() else { panic!("{apart:?}") };
    assert_eq!((*code, *count), ("BgpSessionNotConfigured", 3));
    assert!(message.starts_with("no BGP session with n2, n3, n4: the node-to-node mesh is"), "{message}");

    // A node that becomes a reflector leaves the mesh.
    let mut objects = vec![object("Node", "n1", "bgp: {routeReflectorClusterID: 244.0.0.1}")];
    assert_eq!([1, 2].map(|number| missing_sessions(number, &objects, false)), [3, 1]);
    objects.push(object("BGPPeer", "reflectors", "peerSelector: kubernetes.io/hostname == 'n1'"));
    assert_eq!([1, 2].map(|number| missing_sessions(number, &objects, false)), [0, 0]);
    objects.push(no_mesh());
    assert_eq!([1, 2].map(|number| missing_sessions(number, &objects, false)), [0, 0]);
}

#[test]
fn external_router_can_replace_sessions_between_nodes() {
    let by = |asn: u32| [no_mesh(), object("BGPPeer", "top", &format!("peerIP: 192.0.2.1, asNumber: {asn}"))];
    assert_eq!([false, true].map(|has_routes| missing_sessions(1, &by(65000), has_routes)), [3, 0]);
    assert_eq!(missing_sessions(1, &by(64512), false), 0, "the router may be a route reflector");
}

#[test]
fn warns_about_bgp_peers_that_select_no_node() {
    let objects = [
        object("BGPPeer", "a", "nodeSelector: rack == 'r9', peerIP: 192.0.2.1, asNumber: 65000"),
        object("BGPPeer", "b", "node: n77, peerIP: 192.0.2.1, asNumber: 65000"),
        object("BGPPeer", "c", "nodeSelector: rack == 'r1', peerSelector: has(reflector)"),
        object("BGPPeer", "d", "node: n1, peerSelector: rack == 'r2'"),
        object("BGPPeer", "e", "nodeSelector: rack == 'r8', peerIP: 192.0.2.1, asNumber: 65000"),
    ];
    let named: Vec<String> = warnings(2, &objects, false)
        .into_iter()
        .map(|(code, count, message)| format!("{code} {count} {}", message.split(';').next().unwrap()))
        .collect();
    assert_eq!(
        named,
        [
            "BgpPeerWithoutEffect 1 BGPPeer b: no effect, because no node matches `node`",
            "BgpPeerWithoutEffect 2 BGPPeer a, e: no effect, because no node matches `nodeSelector`",
            "BgpPeerWithoutEffect 1 BGPPeer c: no effect, because no node matches `peerSelector`",
        ]
    );
}

#[test]
fn warns_if_filter_covers_only_one_address_of_router() {
    let router = [["192.0.2.1", "2001:db8::1"].map(address).to_vec()];
    let peer = |name: &str, ip: &str, more: &str| {
        object("BGPPeer", name, &format!("peerIP: \"{ip}\", asNumber: 65000, {more}"))
    };
    let warnings = |number: u8, objects: &[String]| -> Vec<String> {
        let conditions = query::bypassed_filters(&world(number, objects), router.iter());
        conditions.iter().map(|it| format!("{} {it}", it.code().as_str())).collect()
    };
    let filtered = "nodeSelector: rack == 'r1', filters: [pods]";
    let mut objects = vec![peer("v4", "192.0.2.1", filtered), peer("v6", "2001:db8::1", "filters: []")];
    let message = warnings(1, &objects).concat();
    let expected =
        "BgpFilterBypassed a BGPPeer filters the routes of 192.0.2.1, but 2001:db8::1 is the same router";
    assert!(message.starts_with(expected), "{message}");
    assert_eq!(warnings(3, &objects), [""; 0], "the BGPPeer does not select this node");
    objects.push(peer("v6-too", "2001:db8::1", filtered));
    assert_eq!(warnings(1, &objects), [""; 0]);
}

#[test]
fn reports_bgp_objects_if_no_network_uses_bgp() {
    let world = world_of("flannel", 1, &[no_mesh(), object("BGPPeer", "all", "peerSelector: all()")]);
    assert!(query::bgp_peers(&world).is_empty());
    let reason = "no network has `fabric: bgp`, so these objects have no effect: BGPConfiguration default, BGPPeer all; delete them, or create such a network";
    assert_eq!(condition_messages(&world), [reason]);
}
