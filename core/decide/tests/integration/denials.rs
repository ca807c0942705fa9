//! What `tartan denied` tells of packets that policies refused.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use tartan_api::verb::DeniedRow;
use tartan_dataplane::Denial;
use tartan_dataplane::policy::Direction;
use tartan_decide::{Attach, Denials, MOST_DENIALS, MOST_DENIALS_OF_ONE, Update, World, query};
use tartan_model::{AttachmentKey, Bandwidth, Mac, NetnsPlace, NodeId, Uplink};
use tartan_objects::object::{Object, parse};

const WEB: &str = "10.244.1.10";
const DB: &str = "10.244.1.11";
const OUTSIDE: &str = "192.0.2.7";

/// Pods default/web and shop/db, each with a policy of its namespace: web may send nothing but to port 80, db takes nothing.
fn world() -> World {
    let id = NodeId::from_bytes([1; 16]);
    let mut world = World::new(id, "n1".parse().unwrap());
    let text = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
                spec: {policy: true, pools: [{cidr: 10.244.0.0/16}]}}";
    let Object::ClusterNetwork(object) = parse("test", text).unwrap().remove(0) else { panic!() };
    let network = object.resolve().unwrap();
    let uplink = Uplink {
        name: "eth0".parse().unwrap(),
        mtu: 1500.try_into().unwrap(),
        addresses: vec!["172.30.0.1/16".parse().unwrap()],
        public_addresses: Vec::new(),
        accepts_routers: false,
        by_default_route: true,
        is_strict: false,
        preferred: None,
    };
    let mut facts = vec![
        Update::Uplink(Ok(uplink)),
        Update::Network(network.name.clone(), Some(network)),
        Update::Block("default".parse().unwrap(), "10.244.1.0/24".parse().unwrap(), Some(id)),
        Update::InSync,
    ];
    for (pod, address, link) in [("default/web", WEB, "tt000000000001"), ("shop/db", DB, "tt000000000002")] {
        facts.push(Update::Attach(Attach {
            key: AttachmentKey { container: link.parse().unwrap(), interface: "eth0".parse().unwrap() },
            pod: pod.parse().unwrap(),
            network: "default".parse().unwrap(),
            list: None,
            ips: vec![address.parse().unwrap()],
            default_routes: BTreeSet::new(),
            netns: NetnsPlace { path: "/run/netns/x".into(), device: 4, inode: 7 },
            labels: BTreeMap::new(),
            link: link.parse().unwrap(),
            mac: Mac::local([1, 2, 3, 4, 5, 6]),
            since_ms: 0,
            uid: None,
            host_ports: Vec::new(),
            bandwidth: Bandwidth::default(),
            container: None,
        }));
    }
    facts.push(policy("default/out", "policyTypes: [Egress], egress: [{ports: [{port: 80}]}]"));
    facts.push(policy("shop/closed", "policyTypes: [Ingress]"));
    learn(&mut world, facts);
    world
}

fn learn(world: &mut World, facts: Vec<Update>) {
    facts.into_iter().for_each(|fact| drop(world.apply(fact).unwrap()));
    world.finish_batch();
}

fn policy(of: &str, spec: &str) -> Update {
    let (namespace, name) = of.split_once('/').unwrap();
    let text = format!(
        "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{namespace: {namespace}, name: {name}}}, \
         spec: {{podSelector: {{}}, {spec}}}}}"
    );
    let Object::NetworkPolicy(policy) = parse("test", &text).unwrap().remove(0) else { panic!() };
    Update::Policy(of.parse().unwrap(), Some(Arc::new(policy)))
}

fn denial(direction: Direction, (source, from): (&str, u16), (destination, to): (&str, u16)) -> Denial {
    Denial {
        direction,
        is_logged: false,
        source: source.parse().unwrap(),
        destination: destination.parse().unwrap(),
        protocol: 6,
        source_port: Some(from),
        destination_port: Some(to),
        icmp_type: None,
        length: 60,
    }
}

fn heard(world: &World, denials: &[Denial]) -> Denials {
    let mut all = Denials::default();
    for (second, denial) in (1..).zip(denials) {
        all.note(world, denial, Duration::from_secs(second));
    }
    all
}

fn rows(world: &World, heard: &Denials) -> Vec<DeniedRow> {
    query::report_denials(world, heard, |time| format!("t{}", time.as_secs()))
}

fn report(world: &World, denials: &[Denial]) -> Vec<DeniedRow> {
    rows(world, &heard(world, denials))
}

/// A row in one line.
fn line(row: &DeniedRow) -> String {
    let of = row.connection.as_ref().unwrap();
    let end =
        |end: &tartan_api::verb::End| end.pod.as_ref().map_or(end.address.to_string(), ToString::to_string);
    let policy = of.policy.as_ref().map(|rule| format!("{}/{}", rule.namespace.as_ref().unwrap(), rule.name));
    format!(
        "{:?} {} -> {} {} {:?} {:?}, {} default {}, {} of {} bytes {}..{}, link {}",
        of.direction,
        end(&of.from),
        end(&of.to),
        of.protocol,
        of.port,
        of.icmp_type,
        policy.unwrap_or("nobody".into()),
        of.default,
        row.packets,
        row.bytes,
        of.first,
        of.last,
        row.link.as_ref().map_or("-".into(), ToString::to_string),
    )
}

fn lines(world: &World, denials: &[Denial]) -> Vec<String> {
    report(world, denials).iter().map(line).collect()
}

#[test]
fn a_row_names_the_pods_and_the_policy() {
    let world = world();
    let denials = [
        denial(Direction::Ingress, (WEB, 40_000), (DB, 80)),
        denial(Direction::Egress, (WEB, 40_001), (OUTSIDE, 443)),
        denial(Direction::Ingress, (OUTSIDE, 50_000), (DB, 5432)),
        // The same again from another port.
        denial(Direction::Ingress, (WEB, 40_002), (DB, 80)),
    ];
    assert_eq!(
        lines(&world, &denials),
        [
            "Ingress default/web -> shop/db tcp Some(80) None, shop/closed default true, 2 of 120 bytes t1..t4, link tt000000000002",
            "Ingress 192.0.2.7 -> shop/db tcp Some(5432) None, shop/closed default true, 1 of 60 bytes t3..t3, link tt000000000002",
            "Egress default/web -> 192.0.2.7 tcp Some(443) None, default/out default true, 1 of 60 bytes t2..t2, link tt000000000001",
        ]
    );
    assert_eq!(lines(&world, &[]), [""; 0]);
}

/// Two connections were cut, and both ends send on.
#[test]
fn answers_are_told_as_their_connection() {
    let world = world();
    let denials = [
        denial(Direction::Ingress, (DB, 80), (WEB, 40_000)),
        denial(Direction::Ingress, (DB, 80), (WEB, 40_001)),
        denial(Direction::Ingress, (WEB, 40_000), (DB, 80)),
    ];
    let expected = "Ingress default/web -> shop/db tcp Some(80) None, shop/closed default true, 3 of 180 bytes t1..t3, \
                    link tt000000000002";
    assert_eq!(lines(&world, &denials), [expected]);
    let echo = |(source, destination), kind| Denial {
        protocol: 1,
        icmp_type: Some(kind),
        source_port: None,
        destination_port: None,
        ..denial(Direction::Ingress, (source, 0), (destination, 0))
    };
    let denials = [echo((DB, WEB), 0), echo((WEB, DB), 8)];
    let expected = "Ingress default/web -> shop/db icmp None Some(8), shop/closed default true, 2 of 120 bytes t1..t2, \
                    link tt000000000002";
    assert_eq!(lines(&world, &denials), [expected]);
}

#[test]
fn what_was_refused_last_comes_first() {
    let ports = [81, 80, 82, 80];
    let denials = ports.map(|port| denial(Direction::Ingress, (WEB, 40_000), (DB, port)));
    let port = |row: &DeniedRow| row.connection.as_ref().unwrap().port;
    let order: Vec<Option<u16>> = report(&world(), &denials).iter().map(port).collect();
    assert_eq!(order, [80, 82, 81].map(Some));
}

#[test]
fn what_is_allowed_by_now_names_no_policy() {
    let mut world = world();
    learn(&mut world, vec![Update::Policy("shop/closed".parse().unwrap(), None)]);
    let row = &report(&world, &[denial(Direction::Ingress, (WEB, 40_000), (DB, 80))])[0];
    let of = row.connection.as_ref().unwrap();
    assert_eq!((of.policy.as_ref(), of.default, of.port), (None, false, Some(80)));
    // Another policy of another side does not count: it was ingress that refused.
    let text = line(&report(&world, &[denial(Direction::Ingress, (WEB, 40_000), (DB, 81))])[0]);
    assert!(text.contains("nobody"), "{text}");
}

/// The corrected policy still refuses the other way round, which nobody has tried.
#[test]
fn a_row_keeps_its_ends_when_its_connection_is_allowed() {
    for port in [5432, 50_051] {
        let mut world = world();
        learn(&mut world, vec![policy("shop/quiet", "policyTypes: [Egress]")]);
        let packet = denial(Direction::Egress, (WEB, 40_000), (DB, port));
        let mut all = heard(&world, &[packet]);
        let row = |policy: &str, sums: &str| {
            format!(
                "Egress default/web -> shop/db tcp Some({port}) None, {policy}, {sums}, link tt000000000001"
            )
        };
        let told = |world: &World, all: &Denials| rows(world, all).iter().map(line).collect::<Vec<_>>();
        assert_eq!(told(&world, &all), [row("default/out default true", "1 of 60 bytes t1..t1")]);
        learn(&mut world, vec![Update::Policy("default/out".parse().unwrap(), None)]);
        assert_eq!(told(&world, &all), [row("nobody default false", "1 of 60 bytes t1..t1")]);
        // The kernel has the change a moment later.
        all.note(&world, &packet, Duration::from_secs(2));
        assert_eq!(told(&world, &all), [row("nobody default false", "2 of 120 bytes t1..t2")]);
    }
}

#[test]
fn a_sender_is_a_server_as_long_as_its_port_stays() {
    let mut world = world();
    let mut all = heard(&world, &[denial(Direction::Ingress, (DB, 50_051), (WEB, 40_000))]);
    let opened = Update::Policy("shop/closed".parse().unwrap(), None);
    learn(&mut world, vec![opened, policy("default/closed", "policyTypes: [Ingress]")]);
    let text = line(&rows(&world, &all)[0]);
    assert!(text.starts_with("Ingress default/web -> shop/db tcp Some(50051) None, nobody"), "{text}");
    all.note(&world, &denial(Direction::Ingress, (DB, 45_000), (WEB, 40_000)), Duration::from_secs(2));
    let text = line(&rows(&world, &all)[0]);
    assert!(
        text.starts_with("Ingress shop/db -> default/web tcp Some(40000) None, default/closed"),
        "{text}"
    );
}

/// Policies allow it by the time it is heard of, and refuse a ping the other way round.
#[test]
fn an_echo_request_is_never_an_answer() {
    let request = Denial {
        protocol: 1,
        icmp_type: Some(8),
        source_port: None,
        destination_port: None,
        ..denial(Direction::Ingress, (DB, 0), (WEB, 0))
    };
    let text = line(&report(&world(), &[request])[0]);
    assert!(text.starts_with("Ingress shop/db -> default/web icmp None Some(8), nobody"), "{text}");
}

/// An agent that starts hears of packets before it has read its store.
#[test]
fn policies_that_come_later_tell_who_is_the_client() {
    let (empty, world) = (World::new(NodeId::from_bytes([1; 16]), "n1".parse().unwrap()), world());
    let all = heard(&empty, &[denial(Direction::Ingress, (DB, 50_051), (WEB, 40_000))]);
    let text = line(&rows(&world, &all)[0]);
    assert!(text.starts_with("Ingress default/web -> shop/db tcp Some(50051) None, shop/closed"), "{text}");
}

#[test]
fn a_line_names_the_rule_that_logs() {
    let mut world = world();
    let text = "{apiVersion: projectcalico.org/v3, kind: GlobalNetworkPolicy, metadata: {name: audit}, spec: {types: [Egress], \
                order: 1, egress: [{action: Allow, protocol: UDP}, {action: Log}, {action: Allow}]}}";
    let Object::Policy(audit) = parse("test", text).unwrap().remove(0) else { panic!() };
    let packets = [
        denial(Direction::Egress, (WEB, 40_000), (OUTSIDE, 443)),
        denial(Direction::Egress, (WEB, 40_000), (DB, 80)),
    ];
    assert_eq!(query::report_logged(&world, &packets), [""; 0], "no rule logs");
    learn(&mut world, vec![Update::PolicyObject(audit.kind(), audit.name(), Some(Arc::new(audit)))]);
    assert_eq!(
        query::report_logged(&world, &packets),
        [
            "GlobalNetworkPolicy audit, rule 1: pod default/web (10.244.1.10) to 192.0.2.7:443/tcp",
            "GlobalNetworkPolicy audit, rule 1: pod default/web (10.244.1.10) to pod shop/db (10.244.1.11):80/tcp",
        ]
    );
}

/// Rows of guards have no fields of connections, and both come back as they were.
#[test]
fn rows_are_json_of_one_level() {
    let world = world();
    let row = report(&world, &[denial(Direction::Egress, (WEB, 40_001), (OUTSIDE, 443))]).remove(0);
    let json = serde_json::to_value(&row).unwrap();
    assert_eq!(
        json,
        serde_json::json!({
            "pod": "default/web", "link": "tt000000000001", "reason": "policy", "packets": 1, "bytes": 60,
            "direction": "egress", "from": {"pod": "default/web", "address": WEB}, "to": {"address": OUTSIDE},
            "protocol": "tcp", "port": 443, "icmp_type": null,
            "policy": {"kind": "NetworkPolicy", "namespace": "default", "name": "out", "index": null, "source": {"file": "test", "line": 1}},
            "default": true, "first": "t1", "last": "t1", "request": null,
        })
    );
    assert_eq!(serde_json::from_value::<DeniedRow>(json).unwrap(), row);
    let guard = DeniedRow { reason: "mac".into(), connection: None, ..row };
    let json = serde_json::to_value(&guard).unwrap();
    assert_eq!(json.as_object().unwrap().len(), 5);
    assert_eq!(serde_json::from_value::<DeniedRow>(json).unwrap(), guard);
}

#[test]
fn one_who_tries_every_port_leaves_the_others_theirs() {
    let (world, mut all) = (world(), Denials::default());
    let quiet = denial(Direction::Ingress, (OUTSIDE, 50_000), (DB, 5432));
    all.note(&world, &quiet, Duration::ZERO);
    for port in 1..=10_000 {
        all.note(
            &world,
            &denial(Direction::Ingress, (WEB, 40_000), (DB, port)),
            Duration::from_secs(port.into()),
        );
    }
    assert_eq!(all.len(), MOST_DENIALS_OF_ONE + 1);
    let has = |rows: &[DeniedRow], client: &str, port: u16| {
        let is_it = |row: &DeniedRow| {
            let of = row.connection.as_ref().unwrap();
            (of.from.address, of.port) == (client.parse().unwrap(), Some(port))
        };
        rows.iter().any(is_it)
    };
    let told = rows(&world, &all);
    assert!(has(&told, OUTSIDE, 5432) && has(&told, WEB, 10_000) && !has(&told, WEB, 1));
    // From everywhere: the oldest go.
    for host in 0..u32::try_from(MOST_DENIALS).unwrap() + 10 {
        let source = IpAddr::from(Ipv4Addr::from(0x0b00_0000 + host));
        all.note(&world, &Denial { source, ..quiet }, Duration::from_secs(20_000));
    }
    assert_eq!(all.len(), MOST_DENIALS);
    assert!(!has(&rows(&world, &all), OUTSIDE, 5432));
    // The kept ones are counted on.
    let last = Denial { source: IpAddr::from(Ipv4Addr::from(0x0b00_0000 + 4000)), ..quiet };
    all.note(&world, &last, Duration::from_secs(30_000));
    assert_eq!(all.len(), MOST_DENIALS);
    assert!(rows(&world, &all).iter().any(|row| row.packets == 2));
}
