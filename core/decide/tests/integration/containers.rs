//! Tests for Docker and podman containers: address reservations, labels that arrive after the container was added, DNS
//! names, published ports and routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_api::explain::{Explain, Explanation, Party, Verdict};
use tartan_dataplane::antispoof::MACS;
use tartan_dataplane::{Link, Row};
use tartan_decide::query::add_result;
use tartan_decide::{
    Attach, Choice, Description, EndpointChoice, Record, Refused, Reservation, Scope, Update, World, lower,
    query, rows_inside_pod,
};
use tartan_model::{
    Attachment, AttachmentKey, Bandwidth, Cidr, Container, Family, HostPort, IfName, Mac, Mtu, NetnsLocation,
    NodeId, Port, Protocol, ProtocolNumber, Runtime, Uplink,
};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::object::{Object, parse};

use crate::generators::node;
use crate::stub_routes::StubRoutes;

const THIS: NodeId = NodeId::from_bytes([1; 16]);
const OTHER: NodeId = NodeId::from_bytes([2; 16]);

/// Returns a node with the routed networks `default` and `other`. The node owns an IPv4 and an IPv6 block in each.
fn world() -> World {
    let mut world = World::new(THIS, "n1".parse().unwrap());
    let uplink = Uplink {
        name: "eth0".parse().unwrap(),
        mtu: Mtu::ETHERNET,
        addresses: vec!["172.30.0.1/16".parse().unwrap()],
        public_addresses: Vec::new(),
        by_default_route: true,
        is_strict: false,
        preferred: None,
    };
    let mut updates = vec![Update::Uplink(Ok(uplink)), Update::MarksAddresses, Update::InSync];
    for (at, name) in ["default", "other"].into_iter().enumerate() {
        let text = format!(
            "{{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {{name: {name}}}, spec: {{preset: canal, vxlan: \
             {{vni: {}}}, pools: [{{cidr: 10.{at}.0.0/16, blockSize: 24}}, {{cidr: \"fd00:{at}::/56\", blockSize: 64}}]}}}}",
            at + 1
        );
        let Object::ClusterNetwork(object) = parse("test", &text).unwrap().remove(0) else { panic!() };
        let network = object.resolve().unwrap();
        updates.push(Update::Network(network.name.clone(), Some(network)));
        for block in [format!("10.{at}.0.0/24"), format!("fd00:{at}::/64")] {
            updates.push(Update::Block(name.parse().unwrap(), block.parse().unwrap(), Some(THIS)));
        }
    }
    updates.into_iter().for_each(|update| drop(world.apply(update).unwrap()));
    world
}

fn key(container: &str, interface: &str) -> AttachmentKey {
    AttachmentKey { container: container.parse().unwrap(), interface: interface.parse().unwrap() }
}

/// Returns the request that a runtime makes to attach a container.
fn attach(key: &AttachmentKey, runtime: Runtime, ips: &[&str]) -> Attach {
    Attach {
        key: key.clone(),
        pod: format!("default/{}", key.container).parse().unwrap(),
        network: "default".parse().unwrap(),
        list: None,
        ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
        default_routes: BTreeSet::new(),
        netns: match runtime {
            Runtime::Docker => NetnsLocation::unmade("/run/docker/netns/x".into()),
            Runtime::Podman => NetnsLocation { path: "/run/netns/x".into(), device: 4, inode: 7 },
        },
        labels: BTreeMap::new(),
        link: "tt0123456789ab".parse().unwrap(),
        mac: Mac::local([1, 2, 3, 4, 5, 6]),
        since_ms: 0,
        uid: None,
        host_ports: Vec::new(),
        bandwidth: Bandwidth::default(),
        container: Some(Container::new(runtime)),
    }
}

fn choice(world: &World, key: &AttachmentKey) -> EndpointChoice {
    match world.decide(&Scope::Endpoint(key.clone())).choice {
        Some(Choice::Endpoint(choice)) => choice,
        other => panic!("{other:?}"),
    }
}

fn reserve(world: &mut World, pool: &str, address: Option<&str>) -> Result<String, Refused> {
    let address = address.map(|address| address.parse().unwrap());
    let (_, address, effects) = world.reserve(&Reservation { pool: pool.parse().unwrap(), address })?;
    assert!(effects.dirty.iter().any(|scope| matches!(scope, Scope::Network(_))));
    Ok(address.to_string())
}

#[test]
fn reserved_address_is_held_until_used_or_expired() {
    let mut world = world();
    let (network, block) = ("default".parse().unwrap(), "10.0.0.0/24".parse().unwrap());
    assert_eq!(reserve(&mut world, "10.0.0.0/16", None).unwrap(), "10.0.0.2/32");
    assert_eq!(reserve(&mut world, "10.0.0.0/16", None).unwrap(), "10.0.0.3/32");
    assert_eq!(reserve(&mut world, "fd00:1::/56", None).unwrap(), "fd00:1::2/128");
    let web = key("web", "td0");
    world.apply(Update::Attach(attach(&web, Runtime::Docker, &["10.0.0.2"]))).unwrap();
    let addresses = &world.workloads.endpoint(&web).unwrap().endpoint.addresses;
    assert_eq!(
        addresses.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["10.0.0.2"],
        "no other address is assigned"
    );
    assert_eq!(world.ipam.used(&network, &block), Some(2));
    // The second reservation expires unused.
    world.apply(Update::CooldownEnded((network.clone(), block, "10.0.0.3".parse().unwrap()))).unwrap();
    assert_eq!(world.ipam.used(&network, &block), Some(1));
    assert_eq!(reserve(&mut world, "10.0.0.0/16", Some("10.0.0.3")).unwrap(), "10.0.0.3/32");
    // Docker reserves the same address again when it retries a failed start.
    assert_eq!(reserve(&mut world, "10.0.0.0/16", Some("10.0.0.3")).unwrap(), "10.0.0.3/32");
    let refused = reserve(&mut world, "10.0.0.0/16", Some("10.0.0.2")).unwrap_err();
    assert!(matches!(refused, Refused::NotFree(_)), "{refused}");
}

#[test]
fn waiting_reservation_claims_block() {
    let mut world = world();
    let wanted = Reservation { pool: "10.0.0.0/16".parse().unwrap(), address: "10.0.9.9".parse().ok() };
    let refused = world.reserve(&wanted).unwrap_err();
    assert!(matches!(refused, Refused::NoAddress { reason: None, .. }), "{refused}");
    let network = Scope::Network("default".parse().unwrap());
    assert!(world.decide(&network).claims.is_empty());
    let effects = world.apply(Update::Reserving([wanted].into())).unwrap();
    assert_eq!(effects.dirty, BTreeSet::from([network.clone()]));
    assert_eq!(world.decide(&network).claims[0].block.to_string(), "10.0.9.0/24");
}

#[test]
fn docker_subnet_must_match_pool() {
    let mut world = world();
    let subnet = |text: &str| -> Cidr { text.parse().unwrap() };
    assert_eq!(query::subnet_network(&world, &subnet("10.1.0.0/16")).unwrap().name.as_str(), "other");
    assert_eq!(query::docker_subnets(&world), [subnet("10.0.0.0/16"), subnet("fd00::/56")]);
    assert_eq!(
        query::subnet_network(&world, &subnet("10.9.0.0/16")).unwrap_err().to_string(),
        "10.9.0.0/16 is not a pool of any ClusterNetwork; create a network with this subnet first: tartan network create NAME \
         --pool 10.9.0.0/16"
    );
    // An IPv6-only network offers no subnets, because Docker would still request an IPv4 pool.
    let mut network = world.networks.get(&"default".parse().unwrap()).unwrap().clone();
    network.pools.retain(|pool| pool.family() == Family::Ipv6);
    world.apply(Update::Network(network.name.clone(), Some(network))).unwrap();
    assert!(query::docker_subnets(&world).is_empty());
    let unsynced = World::new(THIS, "n1".parse().unwrap());
    assert_eq!(query::subnet_network(&unsynced, &subnet("10.0.0.0/16")).unwrap_err(), Refused::NotInSync);
}

fn host_end(rows: &[Row]) -> &Link {
    let link = rows.iter().find_map(|row| if let Row::Link(link) = row { Some(link) } else { None });
    link.unwrap()
}

#[test]
fn traffic_is_blocked_until_container_labels_are_known() {
    let mut world = world();
    let web = key("web", "eth0");
    let mut wanted = attach(&web, Runtime::Podman, &[]);
    wanted.labels = [("tier".into(), "front".into())].into();
    wanted.container.as_mut().unwrap().awaits_labels = true;
    world.apply(Update::Attach(wanted)).unwrap();
    world.apply(Update::Added(web.clone())).unwrap();
    let is_mac_element = |row: &Row| matches!(row, Row::Element(element) if element.is_in(&MACS));
    let is_link_setup = |row: &Row| matches!(row, Row::Link(_) | Row::Policy(_)) || is_mac_element(row);
    let rows = lower(&Choice::Endpoint(choice(&world, &web)), None);
    assert!(
        rows.iter().any(is_mac_element),
        "the container kernel's own multicast reports must not count as denials"
    );
    assert!(host_end(&rows).up, "the container must see a link with a carrier");
    assert!(rows.iter().all(is_link_setup), "{rows:?}");
    assert_eq!(world.decide(&Scope::Endpoint(web.clone())).published_endpoint, None);
    let description = Description {
        other_networks: tartan_model::OtherNetworks::None,
        pod: "default/shop-web-1".parse().unwrap(),
        labels: [("app", "web"), ("tier", "back")].map(|(key, value)| (key.into(), value.into())).into(),
        names: vec!["web".parse().unwrap()],
    };
    let effects = world.apply(Update::Described(web.clone(), description.clone())).unwrap();
    assert!(effects.dirty.contains(&Scope::Endpoint(web.clone())));
    assert!(matches!(effects.records.as_slice(), [Record::Endpoint(_)]), "{:?}", effects.records);
    assert!(choice(&world, &web).open);
    let published = world.decide(&Scope::Endpoint(web.clone())).published_endpoint.unwrap();
    let labels: Vec<&str> = published.labels.values().map(|value| value.as_str()).collect();
    assert_eq!(labels, ["web", "front"], "labels given at attach override the container's labels");
    assert_eq!((published.pod, published.names), (description.pod.clone(), description.names.clone()));
    assert!(
        world.apply(Update::Described(web, description)).unwrap().records.is_empty(),
        "nothing has changed"
    );
}

#[test]
fn container_does_not_wait_for_labels_if_policy_is_disabled() {
    let mut world = world();
    let mut network = world.networks.get(&"default".parse().unwrap()).unwrap().clone();
    network.policy = false;
    world.apply(Update::Network(network.name.clone(), Some(network))).unwrap();
    let web = key("web", "eth0");
    let mut wanted = attach(&web, Runtime::Podman, &[]);
    wanted.container.as_mut().unwrap().awaits_labels = true;
    world.apply(Update::Attach(wanted)).unwrap();
    assert!(choice(&world, &web).open);
    assert!(
        world.decide(&Scope::Endpoint(web)).published_endpoint.is_some(),
        "other nodes need to resolve its name"
    );
}

#[test]
fn container_names_and_aliases_resolve_across_nodes() {
    let mut world = world();
    world.apply(Update::ServesNames).unwrap();
    let mut wanted = attach(&key("web", "eth0"), Runtime::Podman, &["10.0.0.7", "fd00::7"]);
    wanted.container.as_mut().unwrap().names = vec!["shop".parse().unwrap()];
    world.apply(Update::Attach(wanted)).unwrap();
    let block = "10.0.5.0/24".parse().unwrap();
    world.apply(Update::Block("default".parse().unwrap(), block, Some(OTHER))).unwrap();
    let mut publish = |container: &str, pod: &str, address: &str| {
        let published = PublishedEndpoint {
            pod: pod.parse().unwrap(),
            network: "default".parse().unwrap(),
            addresses: [address.parse().unwrap()].into(),
            labels: Arc::default(),
            ports: Arc::default(),
            service_account: None,
            unhealthy: false,
            foreign_network: false,
            role: None,
            names: vec!["shop".parse().unwrap()],
            mac: None,
            since_ms: 0,
        };
        world.apply(Update::Endpoint(OTHER, key(container, "eth0"), Some(published))).unwrap();
    };
    publish("a", "default/my-db-1", "10.0.5.2");
    publish("b", "elsewhere/web", "10.0.5.3");
    // This entry is ignored, because the address is not in one of the publishing node's blocks.
    publish("c", "default/web", "10.0.0.9");
    let named = |world: &World, name: &str| {
        let found = query::addresses_named(world, name, None);
        let found: BTreeSet<IpAddr> = found.into_values().flatten().collect();
        (!found.is_empty()).then(|| found.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    };
    assert_eq!(named(&world, "web").as_deref(), Some("10.0.0.7 fd00::7"));
    assert_eq!(named(&world, "my_db_1").as_deref(), Some("10.0.5.2"));
    assert_eq!(named(&world, "Shop").as_deref(), Some("10.0.0.7 10.0.5.2 fd00::7"));
    assert_eq!(named(&world, "mail"), None);
    // Removing a container removes its name, but the shared alias still resolves to the local container.
    world.apply(Update::Endpoint(OTHER, key("a", "eth0"), None)).unwrap();
    assert_eq!(named(&world, "my_db_1"), None);
    assert_eq!(named(&world, "Shop").as_deref(), Some("10.0.0.7 fd00::7"));
}

/// Returns a node with three containers: `web` in network `default`, `mail` in `other`, and `both` in both networks.
/// `web` and `both` each publish a port.
fn two_networks() -> World {
    let mut world = world();
    for (container, interface, pod, network, ip, published) in [
        ("web", "td0", "web", "default", "10.0.0.2", Some(8080)),
        ("mail", "td1", "mail", "other", "10.1.0.2", None),
        ("both", "td2", "both", "other", "10.1.0.3", Some(8081)),
        ("both", "td3", "both", "default", "10.0.0.3", None),
    ] {
        let key = key(container, interface);
        let host_port = |port| HostPort {
            protocol: Protocol::Tcp,
            port: Port::new(port).unwrap(),
            address: None,
            to: Port::new(80).unwrap(),
        };
        let wanted = Attach {
            network: network.parse().unwrap(),
            pod: format!("default/{pod}").parse().unwrap(),
            host_ports: published.map(host_port).into_iter().collect(),
            ..attach(&key, Runtime::Docker, &[ip])
        };
        world.apply(Update::Attach(wanted)).unwrap();
    }
    world.finish_batch();
    world
}

#[test]
fn container_resolves_names_only_in_its_own_networks() {
    let world = two_networks();
    let found = |client: &str, name: &str| {
        let found = query::addresses_named(&world, name, client.parse().ok());
        found.values().flatten().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(found("10.0.0.2", "both"), "10.0.0.3");
    assert_eq!(found("10.1.0.2", "both"), "10.1.0.3");
    assert_eq!(found("10.1.0.2", "web"), "");
    assert_eq!(found("10.1.0.3", "web"), "10.0.0.2");
    assert_eq!(found("172.30.0.1", "both"), "10.0.0.3 10.1.0.3", "the node reaches all networks");
}

fn explain(world: &World, from: &str, to: &str, port: u16) -> Explanation {
    let (source, destination) = (from.parse().unwrap(), to.parse().unwrap());
    let (protocol, family, source_port, icmp, http) = (ProtocolNumber(6), None, None, None, None);
    let input = Explain { source, destination, port, protocol, family, source_port, icmp, http };
    query::explain(world, &input, &StubRoutes::default()).unwrap()
}

#[test]
fn explain_uses_network_shared_by_both_containers() {
    let world = two_networks();
    let ends = |from: &str, to: &str| {
        let explanation = explain(&world, from, to, 80);
        format!("{} {} {}", explanation.verdict, explanation.from, explanation.to)
    };
    assert_eq!(ends("web", "both"), "allow 10.0.0.2 10.0.0.3");
    assert_eq!(ends("both", "192.0.2.7"), "allow 10.1.0.3 192.0.2.7", "the default route selects the source");
    assert_eq!(ends("both", "mail"), "allow 10.1.0.3 10.1.0.2");
    assert_eq!(ends("mail", "web"), "deny 10.1.0.2 10.0.0.2");
    let reason = explain(&world, "mail", "web", 80).reason;
    assert!(reason.starts_with("nodes drop packets between the networks other and default"), "{reason}");
}

#[test]
fn explain_resolves_names_of_containers_without_a_lookup() {
    let world = two_networks();
    let server = |name: &str| {
        let query = Explain {
            source: "web".parse().unwrap(),
            destination: Party::Name(name.parse().unwrap()),
            port: 80,
            protocol: ProtocolNumber(6),
            family: None,
            source_port: None,
            icmp: None,
            http: None,
        };
        query::explain(&world, &query, &StubRoutes::default()).map(|it| it.to.to_string())
    };
    for name in ["both.tartan", "both.all.tartan", "both.healthy.tartan"] {
        assert_eq!(server(name).unwrap(), "10.0.0.3", "{name}");
    }
    // The container `mail` is in another network, so its name does not exist for the client.
    for name in ["nobody.tartan", "mail.tartan"] {
        let error = server(name).unwrap_err().to_string();
        assert!(error.contains("no Service or container"), "{name}: {error}");
    }
    // A Service without a cluster IP may be an alias of an outside server.
    for name in
        ["both.example.com", "both.svc.example.com", "api.eu.svc.example.com", "alias.shop.svc.cluster.local"]
    {
        assert_eq!(server(name).unwrap(), "0.0.0.0", "{name}");
    }
}

#[test]
fn names_of_services_are_recognized_in_any_cluster_domain() {
    let service = |name: &str| query::service_named(&name.parse().unwrap()).map(|it| it.to_string());
    for name in ["web.shop", "web.shop.svc", "web.shop.svc.cluster.local", "web.shop.svc.k8s.example.com"] {
        assert_eq!(service(name).as_deref(), Some("shop/web"), "{name}");
    }
    for name in ["web.svc", "web.svc.svc", "web.svc.svc.cluster.local"] {
        assert_eq!(service(name).as_deref(), Some("svc/web"), "{name}");
    }
    for name in ["web", "web.shop.example.com", "web.svc.example.com", "web-0.web.shop.svc.cluster.local"] {
        assert_eq!(service(name), None, "{name}");
    }
}

#[test]
fn explain_follows_published_port_to_container() {
    let world = two_networks();
    let reached = explain(&world, "web", "172.30.0.1", 8081);
    assert_eq!((reached.verdict, reached.to.to_string()), (Verdict::Deny, "10.1.0.3".into()));
    let reached = explain(&world, "192.0.2.7", "172.30.0.1", 8080);
    assert_eq!((reached.verdict, reached.to.to_string()), (Verdict::Allow, "10.0.0.2".into()));
    assert!(
        reached.reason.starts_with("port 8080/tcp is forwarded to port 80 of 10.0.0.2: "),
        "{}",
        reached.reason
    );
    assert_eq!(explain(&world, "web", "172.30.0.1", 8082).to.to_string(), "172.30.0.1");
}

#[test]
fn host_endpoint_does_not_block_published_ports() {
    let mut world = two_networks();
    let text = "{apiVersion: projectcalico.org/v3, kind: HostEndpoint, metadata: {name: n1}, \
                spec: {node: n1, interfaceName: '*'}}";
    let Object::Policy(host) = parse("test", text).unwrap().remove(0) else { panic!("{text}") };
    let updates = [
        Update::Node(OTHER, Some(node(2, &[4]))),
        Update::Block("default".parse().unwrap(), "10.0.5.0/24".parse().unwrap(), Some(OTHER)),
        Update::PolicyObject(host.kind(), host.name(), Some(Arc::new(host))),
    ];
    updates.into_iter().for_each(|update| drop(world.apply(update).unwrap()));
    world.finish_batch();
    // The second client is a pod on another node, so its connection arrives with that node's address.
    for client in ["192.0.2.7", "10.0.5.2"] {
        let [own, published] = [8082, 8080].map(|port| explain(&world, client, "172.30.0.1", port));
        assert_eq!((own.verdict, published.verdict), (Verdict::Deny, Verdict::Allow), "{client}");
    }
}

/// A pre-DNAT policy matches the published port on the node, not the container's port.
#[test]
fn pre_dnat_policy_blocks_published_port() {
    let mut world = two_networks();
    let objects = "
apiVersion: projectcalico.org/v3
kind: HostEndpoint
metadata: {name: n1, labels: {role: node}}
spec: {node: n1, interfaceName: '*', profiles: [projectcalico-default-allow]}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: called}
spec:
  selector: role == 'node'
  preDNAT: true
  applyOnForward: true
  ingress: [{action: Deny, protocol: TCP, destination: {ports: [8081]}}]
";
    for object in parse("test", objects).unwrap() {
        let Object::Policy(object) = object else { panic!("{objects}") };
        world.apply(Update::PolicyObject(object.kind(), object.name(), Some(Arc::new(object)))).unwrap();
    }
    world.finish_batch();
    let found = [8080, 8081, 8082].map(|port| explain(&world, "192.0.2.7", "172.30.0.1", port).verdict);
    assert_eq!(found, [Verdict::Allow, Verdict::Deny, Verdict::Allow]);
}

#[test]
fn explain_resolves_alias_shared_by_several_containers() {
    let mut world = world();
    for (name, runtime, ip) in [("a", Runtime::Docker, "10.0.0.2"), ("b", Runtime::Podman, "10.0.0.3")] {
        let container = Some(Container {
            names: vec!["db".parse().unwrap()],
            awaits_labels: false,
            is_unhealthy: false,
            ..Container::new(runtime)
        });
        let key = key(name, "eth0");
        world.apply(Update::Attach(Attach { container, ..attach(&key, runtime, &[ip]) })).unwrap();
    }
    let explanation = explain(&world, "node:n1", "db", 80);
    assert_eq!((explanation.verdict, explanation.to.to_string()), (Verdict::Allow, "10.0.0.2".into()));
    assert!(
        explanation.reason.contains("2 pairs of containers, and all are allowed"),
        "{}",
        explanation.reason
    );
}

/// The first pod was added before the network changed from bridged to routed attachment.
#[test]
fn explain_reports_that_bridged_and_routed_pods_cannot_connect() {
    let mut world = world();
    let mut network = world.networks.get(&"default".parse().unwrap()).unwrap().clone();
    for (name, ip, attachment) in
        [("old", "10.0.0.2", Attachment::Bridge), ("new", "10.0.0.3", Attachment::Routed)]
    {
        network.attachment = attachment;
        world.apply(Update::Network(network.name.clone(), Some(network.clone()))).unwrap();
        world.apply(Update::Attach(attach(&key(name, "eth0"), Runtime::Podman, &[ip]))).unwrap();
    }
    let problem = explain(&world, "10.0.0.3", "10.0.0.2", 80).problem.unwrap();
    assert!(problem.contains("bridged and routed pods"), "{problem}");
}

#[test]
fn dns_server_addresses_are_on_loopback() {
    let mut world = world();
    assert!(query::name_servers(&world).is_empty());
    world.apply(Update::ServesNames).unwrap();
    let servers: Vec<String> = query::name_servers(&world).iter().map(ToString::to_string).collect();
    assert_eq!(servers, ["169.254.1.53", "fd74:6172:7461:6e::53"]);
    let rows = lower(&world.decide(&Scope::Node).choice.unwrap(), None);
    let held = rows.iter().filter(|row| row.is_on(&IfName::LOOPBACK)).map(ToString::to_string);
    let held: Vec<String> = held.filter(|row| row.starts_with("address")).collect();
    assert_eq!(held, ["address 169.254.1.53/32 dev lo", "address fd74:6172:7461:6e::53/128 dev lo"]);
}

/// Docker installs the routes that the agent reports to it. The default route is reported for only one interface.
#[test]
fn container_routes_coexist_with_docker_routes() {
    let mut world = world();
    let mut add = |interface: &str, network: &str, ip: &str| {
        let key = key("sandbox", interface);
        let wanted = Attach { network: network.parse().unwrap(), ..attach(&key, Runtime::Docker, &[ip]) };
        world.apply(Update::Attach(wanted)).unwrap();
        let place = NetnsLocation { path: "/run/docker/netns/x".into(), device: 4, inode: 7 };
        assert!(world.workloads.endpoint(&key).unwrap().endpoint.is_outside());
        world.apply(Update::MovedIntoContainer(key.clone(), place, "eth5".parse().unwrap())).unwrap();
        assert!(!world.workloads.endpoint(&key).unwrap().endpoint.is_outside());
        let choice = choice(&world, &key);
        let reported: Vec<String> =
            add_result(&choice).routes.iter().map(|route| route.dst.to_string()).collect();
        let rows = rows_inside_pod(&choice);
        assert!(rows.link(&"eth5".parse().unwrap()).is_some());
        let metrics = rows.iter().filter_map(|row| match row {
            Row::Route(route) => Some(route.metric),
            _ => None,
        });
        (reported, metrics.collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>())
    };
    // Docker's own routes have the metric 0 and take precedence.
    assert_eq!(add("td0", "default", "10.0.0.2"), (vec!["0.0.0.0/0".into(), "10.0.0.0/16".into()], vec![1]));
    assert_eq!(add("td1", "other", "10.1.0.2"), (vec!["0.0.0.0/0".into(), "10.1.0.0/16".into()], vec![2]));
}

/// podman sets up a container's networks in an arbitrary order that changes with each start.
#[test]
fn podman_eth0_gets_default_route_and_ports_in_any_order() {
    let port = HostPort {
        protocol: Protocol::Tcp,
        port: Port::new(8080).unwrap(),
        address: None,
        to: Port::new(80).unwrap(),
    };
    for order in [["eth0", "eth1"], ["eth1", "eth0"]] {
        let mut world = world();
        for (at, interface) in order.into_iter().enumerate() {
            let network = if interface == "eth0" { "default" } else { "other" };
            let key = key("web", interface);
            let wanted = Attach {
                network: network.parse().unwrap(),
                default_routes: if at == 0 { BTreeSet::new() } else { BTreeSet::from(Family::ALL) },
                host_ports: vec![port],
                ..attach(&key, Runtime::Podman, &[])
            };
            world.apply(Update::Attach(wanted)).unwrap();
            world.apply(Update::Added(key)).unwrap();
        }
        let [first, other] = ["eth0", "eth1"].map(|interface| choice(&world, &key("web", interface)));
        let metric = |choice: &EndpointChoice, dst: &str| {
            let (dst, rows): (Cidr, _) = (dst.parse().unwrap(), rows_inside_pod(choice));
            let metrics = rows.iter().filter_map(|row| match row {
                Row::Route(route) if route.dst == dst => Some(route.metric),
                _ => None,
            });
            metrics.min()
        };
        // podman's own networks have default routes with metric 100.
        for dst in ["0.0.0.0/0", "::/0"] {
            assert!(metric(&first, dst).unwrap() < 100, "{order:?}: {dst}");
            assert!(metric(&other, dst).is_none_or(|metric| metric > 100), "{order:?}: {dst}");
        }
        assert!(metric(&other, "10.1.0.0/16").is_some(), "{order:?}");
        assert_eq!((first.endpoint.host_ports, other.endpoint.host_ports), (vec![port], vec![]), "{order:?}");
    }
}
