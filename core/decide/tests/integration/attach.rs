//! Tests for attaching pod interfaces: addresses, routes, host ports and journal records, and the CNI GC and CHECK
//! commands.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_api::cni::ListedInterface;
use tartan_api::prev::ListedRoute;
use tartan_dataplane::{Key, Route, RouteKind, Row, Rows};
use tartan_decide::query::{add_result, interface_differences};
use tartan_decide::{
    Attach, Choice, Effects, EndpointChoice, ObservedRows, Record, Refused, Scope, Update, World, lower,
    query, rows_inside_pod,
};
use tartan_ipam::MAX_RELEASED;
use tartan_model::{
    Attachment, AttachmentKey, Bandwidth, Family, HostPort, Mac, Mtu, NetnsLocation, NodeId, Path, Port,
    Protocol, RateLimit, Severity, SleeveEnd, Uplink,
};
use tartan_objects::core_v1::{NamedPort, PodObject};
use tartan_objects::network::Network;
use tartan_objects::object::{Object, parse};

/// Returns a node with two networks. The node owns an IPv4 and an IPv6 block in each.
fn world() -> World {
    let id = NodeId::from_bytes([1; 16]);
    let mut world = World::new(id, "n1".parse().unwrap());
    let uplink = Uplink {
        name: "eth0".parse().unwrap(),
        mtu: Mtu::try_from(1500).unwrap(),
        addresses: vec!["172.30.0.1/16".parse().unwrap()],
        public_addresses: Vec::new(),
        by_default_route: true,
        is_strict: false,
        preferred: None,
    };
    let mut updates = vec![Update::Uplink(Ok(uplink)), Update::InSync];
    for (at, name) in ["blue", "red"].into_iter().enumerate() {
        let text = format!(
            "{{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {{name: {name}}}, spec: {{attachment: routed, \
             vxlan: {{vni: {}}}, pools: [{{cidr: 10.{at}.0.0/16, blockSize: 24}}, {{cidr: \"fd00:{at}::/56\", blockSize: 64}}]}}}}",
            at + 1
        );
        let Object::ClusterNetwork(object) = parse("test", &text).unwrap().remove(0) else { panic!() };
        let network = object.resolve().unwrap();
        updates.push(Update::Network(network.name.clone(), Some(network)));
        for block in [format!("10.{at}.0.0/24"), format!("fd00:{at}::/64")] {
            updates.push(Update::Block(name.parse().unwrap(), block.parse().unwrap(), Some(id)));
        }
    }
    updates.into_iter().for_each(|update| drop(world.apply(update).unwrap()));
    world
}

fn key(container: &str, interface: &str) -> AttachmentKey {
    AttachmentKey { container: container.parse().unwrap(), interface: interface.parse().unwrap() }
}

fn attach(key: &AttachmentKey, network: &str, default_routes: &[Family]) -> Attach {
    Attach {
        key: key.clone(),
        pod: "default/web".parse().unwrap(),
        network: network.parse().unwrap(),
        list: Some("tartan".parse().unwrap()),
        ips: Vec::new(),
        default_routes: default_routes.iter().copied().collect(),
        netns: NetnsLocation { path: "/run/netns/x".into(), device: 4, inode: 7 },
        labels: BTreeMap::new(),
        link: "tt0123456789ab".parse().unwrap(),
        mac: Mac::local([1, 2, 3, 4, 5, 6]),
        since_ms: 0,
        uid: None,
        host_ports: Vec::new(),
        bandwidth: Bandwidth::default(),
        container: None,
    }
}

fn choice(world: &World, key: &AttachmentKey) -> EndpointChoice {
    match world.decide(&Scope::Endpoint(key.clone())).choice {
        Some(Choice::Endpoint(choice)) => choice,
        other => panic!("{other:?}"),
    }
}

/// Attaches an interface and returns the route destinations that are reported to the container runtime.
fn routes(world: &mut World, attach: Attach) -> Vec<String> {
    let key = attach.key.clone();
    world.apply(Update::Attach(attach)).unwrap();
    let choice = choice(world, &key);
    let reported: Vec<String> =
        add_result(&choice).routes.iter().map(|route| route.dst.to_string()).collect();
    let kernel = rows_inside_pod(&choice);
    // The route to the gateway itself is not reported to the runtime.
    let is_reported = |row: &&Row| matches!(row, Row::Route(Route { kind: RouteKind::Via { .. }, .. }));
    let kernel = kernel.iter().filter(is_reported).count();
    assert_eq!(reported.len(), kernel, "the reported routes must match the pod's routes");
    reported
}

#[test]
fn first_interface_gets_default_route() {
    let mut world = world();
    let first = attach(&key("c", "eth0"), "blue", &[]);
    assert_eq!(routes(&mut world, first), ["0.0.0.0/0", "::/0"]);
    let other = attach(&key("c", "net1"), "red", &Family::ALL);
    assert_eq!(routes(&mut world, other), ["10.1.0.0/16", "fd00:1::/56"]);
    let again = attach(&key("c", "net2"), "blue", &Family::ALL);
    assert_eq!(routes(&mut world, again), [""; 0], "the first interface already reaches this network");
    // Each address family is handled separately, and a default route from another CNI plugin also counts.
    let half = attach(&key("d", "eth1"), "blue", &[Family::Ipv4]);
    assert_eq!(routes(&mut world, half), ["10.0.0.0/16", "::/0"]);
}

fn attach_with_ips(world: &mut World, container: &str, ips: &[&str]) -> Result<Vec<IpAddr>, Refused> {
    let key = key(container, "eth0");
    let ips = ips.iter().map(|ip| ip.parse().unwrap()).collect();
    world.apply(Update::Attach(Attach { ips, ..attach(&key, "blue", &[]) }))?;
    Ok(world.workloads.endpoint(&key).unwrap().endpoint.addresses.clone())
}

#[test]
fn requested_address_is_assigned_if_free_and_in_local_block() {
    let mut world = world();
    let assigned: Vec<IpAddr> = vec!["10.0.0.9".parse().unwrap(), "fd00:0::9".parse().unwrap()];
    assert_eq!(attach_with_ips(&mut world, "a", &["fd00:0::9", "10.0.0.9"]).unwrap(), assigned);
    let refused = |world: &mut World, ips: &[&str]| {
        let refused = attach_with_ips(world, "b", ips).unwrap_err();
        assert!(!refused.is_temporary());
        refused.to_string()
    };
    assert_eq!(
        refused(&mut world, &["10.0.0.9"]),
        "the requested address is not free: 10.0.0.9 is in use; release it first or choose another address"
    );
    assert!(refused(&mut world, &["10.0.0.1"]).contains("10.0.0.1 is reserved in 10.0.0.0/24"));
    assert!(refused(&mut world, &["10.0.7.9"]).contains("(10.0.0.0/24); request an address in these blocks"));
    assert!(refused(&mut world, &["10.0.0.8", "10.0.0.9"]).contains("10.0.0.8 and 10.0.0.9 are requested"));
    // The refused requests did not allocate anything, and a released address can be requested again.
    world.apply(Update::Detach(key("a", "eth0"))).unwrap();
    world.apply(Update::InterfaceDown(key("a", "eth0"))).unwrap();
    assert_eq!(attach_with_ips(&mut world, "b", &["10.0.0.9", "fd00:0::9"]).unwrap(), assigned);
    assert_eq!(attach_with_ips(&mut world, "c", &["10.0.0.8"]).unwrap()[0].to_string(), "10.0.0.8");
}

#[test]
fn gc_selects_only_interfaces_of_its_cni_network() {
    let mut world = world();
    for (container, list) in [("a", Some("one")), ("b", Some("one")), ("c", Some("two")), ("d", None)] {
        let list = list.map(|list| list.parse().unwrap());
        world.apply(Update::Attach(Attach { list, ..attach(&key(container, "eth0"), "blue", &[]) })).unwrap();
    }
    let one = "one".parse().unwrap();
    assert_eq!(world.workloads.stale(&one, &BTreeSet::from([key("a", "eth0")])), [key("b", "eth0")]);
    assert_eq!(world.workloads.stale(&one, &BTreeSet::new()), [key("a", "eth0"), key("b", "eth0")]);
    assert_eq!(world.workloads.stale(&"three".parse().unwrap(), &BTreeSet::new()), [] as [AttachmentKey; 0]);
}

#[test]
fn interface_is_recorded_as_adding_until_add_completes() {
    let mut world = world();
    let key = key("a", "eth0");
    let Effects { records, .. } = world.apply(Update::Attach(attach(&key, "blue", &[]))).unwrap();
    assert!(matches!(records.as_slice(), [Record::Adding(_)]), "{records:?}");
    let Effects { records, dirty } = world.apply(Update::Added(key.clone())).unwrap();
    assert!(matches!(records.as_slice(), [Record::Endpoint(_)]) && dirty.is_empty(), "{records:?}");
    assert_eq!(world.apply(Update::Added(key)).unwrap(), Effects::default());
}

#[test]
fn journal_keeps_a_limited_number_of_released_addresses() {
    let mut world = world();
    let key = key("a", "eth0");
    let mut kept: BTreeSet<IpAddr> = BTreeSet::new();
    let mut max_recorded = 0;
    for _ in 0..MAX_RELEASED + 100 {
        world.apply(Update::Attach(attach(&key, "blue", &[]))).unwrap();
        for record in world.apply(Update::InterfaceDown(key.clone())).unwrap().records {
            match record {
                Record::Released(_, _, address) => kept.insert(address),
                Record::ReleaseForgotten(_, _, address) => kept.remove(&address),
                _ => continue,
            };
        }
        max_recorded = max_recorded.max(kept.iter().filter(|address| address.is_ipv6()).count());
    }
    assert_eq!(max_recorded, MAX_RELEASED);
}

/// Returns the differences that CNI CHECK reports after `change` has modified the rows of the host and of the pod.
fn check(change: impl Fn(&mut Rows, &mut Rows), listed: &ListedInterface) -> Vec<String> {
    let mut world = world();
    let key = key("c", "eth0");
    world.apply(Update::Attach(attach(&key, "blue", &[]))).unwrap();
    let choice = choice(&world, &key);
    let mut host: Rows = lower(&Choice::Endpoint(choice.clone()), None).into_iter().collect();
    let mut pod = rows_inside_pod(&choice);
    change(&mut host, &mut pod);
    interface_differences(&choice, ObservedRows { host: &host, inside: &pod }, listed)
}

fn listed() -> ListedInterface {
    let route = |dst: &str| ListedRoute { dst: dst.parse().unwrap(), gw: None };
    ListedInterface { routes: vec![route("0.0.0.0/0"), route("::/0")], ..ListedInterface::default() }
}

fn remove_rows(rows: &mut Rows, key: impl Fn(&Key) -> bool) {
    let keys: Vec<Key> = rows.keys().filter(|found| key(found)).cloned().collect();
    assert!(!keys.is_empty());
    keys.iter().for_each(|key| drop(rows.remove(key)));
}

#[test]
fn check_reports_each_difference() {
    assert_eq!(check(|_, _| (), &listed()), [""; 0]);
    let v4 = |key: &Key| matches!(key, Key::Address(_, address) if address.family() == Family::Ipv4);
    assert_eq!(check(|_, pod| remove_rows(pod, v4), &listed()), ["address 10.0.0.2/32 on eth0 is missing"]);
    let default = |key: &Key| matches!(key, Key::Route(route) if route.dst.to_string() == "::/0");
    assert_eq!(
        check(|_, pod| remove_rows(pod, default), &listed()),
        ["route ::/0 via fe80::1 on eth0 is missing"]
    );
    let entry = |key: &Key| matches!(key, Key::Neighbor(_, address) if address.to_string() == "169.254.1.1");
    let found = check(|_, pod| remove_rows(pod, entry), &listed());
    assert_eq!(found, ["neighbor 169.254.1.1 at 02:02:03:04:05:07 on eth0 is missing"]);
    let pod_route = |key: &Key| matches!(key, Key::Route(route) if route.dst.to_string() == "10.0.0.2/32");
    let found = check(|host, _| remove_rows(host, pod_route), &listed());
    assert_eq!(found, ["route 10.0.0.2/32 on tt0123456789ab is missing"]);
    let link = |key: &Key| matches!(key, Key::Link(_));
    let found = check(|host, pod| (remove_rows(host, link), remove_rows(pod, link)).0, &listed());
    // The addresses and routes of a missing link are not reported separately.
    assert_eq!(found, ["the node's interface tt0123456789ab is missing", "interface eth0 is missing"]);
    let mtu = |rows: &mut Rows, mtu: u32| {
        let mut link = rows.link(&"eth0".parse().unwrap()).unwrap().clone();
        link.mtu = mtu.try_into().unwrap();
        rows.insert(Row::Link(link));
    };
    let found = check(|_, pod| mtu(pod, 1300), &listed());
    assert_eq!(found, ["interface eth0 has MTU 1300, not 1450"]);
}

#[test]
fn check_accepts_changes_listed_by_later_plugin() {
    let mtu = |rows: &mut Rows| {
        let mut link = rows.link(&"eth0".parse().unwrap()).unwrap().clone();
        link.mtu = 1300.try_into().unwrap();
        rows.insert(Row::Link(link));
        remove_rows(rows, |key| matches!(key, Key::Route(..)));
    };
    let with_mtu = ListedInterface { mtu: Some(1300.try_into().unwrap()), ..ListedInterface::default() };
    assert_eq!(check(|_, pod| mtu(pod), &with_mtu), [""; 0]);
    let more = ListedInterface {
        addresses: vec!["10.0.0.2/32".parse().unwrap(), "192.0.2.5/24".parse().unwrap()],
        mac: Some("02:00:00:00:00:99".parse().unwrap()),
        ..listed()
    };
    let found = check(|_, _| (), &more);
    assert_eq!(
        found,
        [
            "prevResult lists 02:00:00:00:00:99 for eth0, which was added with 02:02:03:04:05:06",
            "address 192.0.2.5/24 on eth0, which prevResult lists, is missing"
        ]
    );
}

/// Returns the value of the first label that this node publishes for a pod.
fn published_label(world: &World, key: &AttachmentKey) -> Option<String> {
    let record = world.decide(&Scope::Endpoint(key.clone())).published_endpoint?;
    record.labels.values().next().map(|label| label.as_str().to_owned())
}

#[test]
fn pod_labels_come_from_object_with_same_uid() {
    let mut world = world();
    let mut blue = world.networks.get(&"blue".parse().unwrap()).unwrap().clone();
    blue.policy = true;
    world.apply(Update::Network(blue.name.clone(), Some(blue))).unwrap();
    world.apply(Update::ReportsOwnPods).unwrap();
    let object = |uid: &str| {
        let text = format!("{{apiVersion: v1, kind: Pod, metadata: {{name: web, labels: {{of: {uid}}}}}}}");
        let Object::Pod(pod) = parse("test", &text).unwrap().remove(0) else { panic!() };
        Update::Pod("default/web".parse().unwrap(), Some(PodObject { uid: Some(uid.into()), ..pod.into() }))
    };
    let [first, next] = ["first", "next"].map(|container| key(container, "eth0"));
    let of = |key: &AttachmentKey, uid: &str| Attach { uid: Some(uid.into()), ..attach(key, "blue", &[]) };
    let refused = world.apply(Update::Attach(of(&first, "u1"))).unwrap_err();
    assert!(refused == Refused::PodNotReported && refused.is_temporary());
    world.apply(object("u1")).unwrap();
    world.apply(Update::Attach(of(&first, "u1"))).unwrap();
    assert_eq!(published_label(&world, &first).as_deref(), Some("u1"));
    // A new pod with the same name is created while the first pod is still terminating.
    assert_eq!(world.apply(Update::Attach(of(&next, "u2"))), Err(Refused::PodNotReported));
    assert!(world.apply(object("u2")).unwrap().dirty.contains(&Scope::Endpoint(first.clone())));
    world.apply(Update::Attach(of(&next, "u2"))).unwrap();
    world.apply(Update::Pod("default/web".parse().unwrap(), None)).unwrap();
    assert_eq!(published_label(&world, &first).as_deref(), Some("u1"));
    assert_eq!(published_label(&world, &next).as_deref(), Some("u2"));
}

/// Services keep sending traffic to a running pod's address, even if the pod's interface is gone.
#[test]
fn address_of_running_pod_is_reused_last() {
    let mut world = world();
    let running = |pod: &str, addresses: &[&str]| {
        let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
        Update::RunningPod(pod.parse().unwrap(), addresses)
    };
    world.apply(running("default/old", &["10.0.0.2", "fd00:0::2"])).unwrap();
    world.apply(running("default/agent", &["172.30.0.1"])).unwrap();
    let lost =
        |world: &World| query::pods_without_interface(world).map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(lost(&world), ["default/old"]);
    let assigned = attach_with_ips(&mut world, "a", &[]).unwrap();
    assert_eq!(assigned.iter().map(ToString::to_string).collect::<Vec<_>>(), ["10.0.0.3", "fd00::3"]);
    world.apply(running("default/web", &["10.0.0.3", "fd00::3"])).unwrap();
    assert_eq!(lost(&world), ["default/old"], "default/web has an interface");
    let others: Vec<IpAddr> =
        (0..252).map(|n| attach_with_ips(&mut world, &format!("b{n}"), &[]).unwrap()[0]).collect();
    assert_eq!(others.last(), Some(&"10.0.0.2".parse().unwrap()), "this is the last free address");
    world.apply(running("default/old", &[])).unwrap();
    assert_eq!(lost(&world), [""; 0]);
}

#[test]
fn host_port_maps_to_only_one_pod() {
    let mut world = world();
    let port = |port: u16, address: Option<&str>| HostPort {
        protocol: Protocol::Tcp,
        port: Port::new(port).unwrap(),
        address: address.map(|address| address.parse().unwrap()),
        to: Port::new(80).unwrap(),
    };
    let mut add = |container: &str, host_port: HostPort| {
        let key = key(container, "eth0");
        world.apply(Update::Attach(Attach { host_ports: vec![host_port], ..attach(&key, "blue", &[]) }))
    };
    assert!(add("a", port(80, Some("127.0.0.1"))).is_ok());
    assert!(add("b", port(80, Some("192.0.2.1"))).is_ok() && add("c", port(81, None)).is_ok());
    let refused = add("d", port(80, None)).unwrap_err();
    assert!(matches!(refused, Refused::HostPortTaken { .. }) && refused.is_temporary(), "{refused}");
    // The port stays in use until the interface is shut down, because packets may still be in flight to the pod.
    world.apply(Update::Detach(key("a", "eth0"))).unwrap();
    let again = |world: &mut World| {
        let host_ports = vec![port(80, Some("127.0.0.1"))];
        world.apply(Update::Attach(Attach { host_ports, ..attach(&key("e", "eth0"), "blue", &[]) })).is_ok()
    };
    assert!(!again(&mut world));
    world.apply(Update::InterfaceDown(key("a", "eth0"))).unwrap();
    assert!(again(&mut world));
}

/// The pod's ingress limit is applied to the packets that the host side of the veth pair sends.
#[test]
fn bandwidth_is_limited_on_sending_side_of_veth() {
    let mut world = world();
    let limit = |megabits: u64| Some(RateLimit { rate: megabits * 1_000_000, burst: None });
    let bandwidth = Bandwidth { ingress: limit(8), egress: limit(16) };
    let key = key("a", "eth0");
    world.apply(Update::Attach(Attach { bandwidth, ..attach(&key, "blue", &[]) })).unwrap();
    let choice = choice(&world, &key);
    let limits = |rows: Rows| {
        let rows = rows.iter().filter(|row| matches!(row, Row::Qdisc(_)));
        rows.map(Row::to_string).collect::<Vec<_>>()
    };
    let node = limits(lower(&Choice::Endpoint(choice.clone()), None).into_iter().collect());
    assert_eq!(node, ["qdisc tbf rate 1000000bps burst 100ms limit 131072b dev tt0123456789ab"]);
    let pod = limits(rows_inside_pod(&choice));
    assert_eq!(pod, ["qdisc tbf rate 2000000bps burst 100ms limit 131072b dev eth0"]);
}

#[test]
fn network_change_reports_pods_with_outdated_settings() {
    let mut world = world();
    let codes = |world: &World| {
        let conditions = world.decide(&Scope::Network("blue".parse().unwrap())).conditions;
        let pod_codes = ["AttachmentChanged", "MixedAttachments", "PodsOutsidePools"];
        let codes =
            conditions.iter().filter(|it| it.severity() != Severity::NotReady).map(|it| it.code().as_str());
        codes.filter(|code| pod_codes.contains(code)).collect::<Vec<_>>()
    };
    world.apply(Update::Attach(attach(&key("a", "eth0"), "blue", &[]))).unwrap();
    assert_eq!(codes(&world), [""; 0]);
    let routed = world.networks.get(&"blue".parse().unwrap()).unwrap().clone();
    let bridged = Network { attachment: Attachment::Bridge, ..routed };
    world.apply(Update::Network(bridged.name.clone(), Some(bridged.clone()))).unwrap();
    assert_eq!(codes(&world), ["AttachmentChanged"]);
    world.apply(Update::Attach(attach(&key("b", "eth0"), "blue", &[]))).unwrap();
    assert_eq!(codes(&world), ["MixedAttachments"]);
    world.apply(Update::InterfaceDown(key("a", "eth0"))).unwrap();
    assert_eq!(codes(&world), [""; 0]);
    let without_ipv6 = Network { pools: bridged.pools[..1].to_vec(), ..bridged };
    world.apply(Update::Network(without_ipv6.name.clone(), Some(without_ipv6))).unwrap();
    assert_eq!(codes(&world), ["PodsOutsidePools"]);
}

/// A GSO packet must be small enough for the sleeve (the agent's userspace UDP tunnel) to send in one system call.
#[test]
fn gso_size_is_limited_if_network_may_use_sleeve() {
    let mut world = world();
    let key = key("a", "eth0");
    world.apply(Update::Attach(attach(&key, "blue", &[]))).unwrap();
    let size =
        |world: &World| rows_inside_pod(&choice(world, &key)).link(&key.interface).unwrap().gso_max_size;
    assert_eq!(size(&world), None);
    let mut network = world.networks.get(&"blue".parse().unwrap()).unwrap().clone();
    network.paths = vec![Path::Vxlan, Path::Sleeve];
    world.apply(Update::Network(network.name.clone(), Some(network))).unwrap();
    assert_eq!(size(&world), Some(SleeveEnd::GSO_MAX_SIZE));
}

#[test]
fn attach_waits_for_pod_object_and_publishes_its_ports_and_account() {
    let mut world = world();
    let mut network = world.networks.get(&"blue".parse().unwrap()).unwrap().clone();
    network.policy = true;
    world.apply(Update::Network(network.name.clone(), Some(network))).unwrap();
    world.apply(Update::ReportsOwnPods).unwrap();
    let key = key("c1", "eth0");
    let wanted = attach(&key, "blue", &[]);
    assert_eq!(world.apply(Update::Attach(wanted.clone())), Err(Refused::PodNotReported));
    let port = NamedPort { name: "http".into(), protocol: Default::default(), port: 8080 };
    let pod = PodObject { ports: vec![port.clone()], ..PodObject::default() };
    world.apply(Update::Pod(wanted.pod.clone(), Some(pod.clone()))).unwrap();
    world.apply(Update::Attach(wanted.clone())).unwrap();
    let published = |world: &World| world.decide(&Scope::Endpoint(key.clone())).published_endpoint.unwrap();
    assert_eq!((published(&world).ports.to_vec(), published(&world).service_account), (vec![port], None));
    let pod = PodObject { service_account: "web".parse().ok(), ..pod };
    let effects = world.apply(Update::Pod(wanted.pod, Some(pod))).unwrap();
    assert!(effects.dirty.contains(&Scope::Endpoint(key.clone())));
    assert!(published(&world).service_account.is_some());
}
