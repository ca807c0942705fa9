//! Tests for how `tartan denied` reports the packets that policies denied.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use tartan_api::verb::DeniedRow;
use tartan_dataplane::Denial;
use tartan_dataplane::policy::Direction;
use tartan_decide::{Attach, Denials, MAX_DENIALS, MAX_DENIALS_PER_SOURCE, Update, World, query};
use tartan_model::{AttachmentKey, Bandwidth, Mac, NetnsLocation, NodeId, Uplink};
use tartan_objects::object::{Object, parse};

const WEB: &str = "10.244.1.10";
const DB: &str = "10.244.1.11";
const OUTSIDE: &str = "192.0.2.7";

/// Returns a node with two pods and a policy for each: default/web may only connect to port 80, and shop/db accepts no
/// connections.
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
        by_default_route: true,
        is_strict: false,
        preferred: None,
    };
    let mut updates = vec![
        Update::Uplink(Ok(uplink)),
        Update::Network(network.name.clone(), Some(network)),
        Update::Block("default".parse().unwrap(), "10.244.1.0/24".parse().unwrap(), Some(id)),
        Update::InSync,
    ];
    for (pod, address, link) in [("default/web", WEB, "tt000000000001"), ("shop/db", DB, "tt000000000002")] {
        updates.push(Update::Attach(Attach {
            key: AttachmentKey { container: link.parse().unwrap(), interface: "eth0".parse().unwrap() },
            pod: pod.parse().unwrap(),
            network: "default".parse().unwrap(),
            list: None,
            ips: vec![address.parse().unwrap()],
            default_routes: BTreeSet::new(),
            netns: NetnsLocation { path: "/run/netns/x".into(), device: 4, inode: 7 },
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
    updates.push(policy("default/out", "policyTypes: [Egress], egress: [{ports: [{port: 80}]}]"));
    updates.push(policy("shop/closed", "policyTypes: [Ingress]"));
    apply_batch(&mut world, updates);
    world
}

fn apply_batch(world: &mut World, updates: Vec<Update>) {
    updates.into_iter().for_each(|update| drop(world.apply(update).unwrap()));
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

fn record_denials(world: &World, denials: &[Denial]) -> Denials {
    let mut all = Denials::default();
    for (second, denial) in (1..).zip(denials) {
        all.record(world, denial, Duration::from_secs(second));
    }
    all
}

fn rows(world: &World, recorded: &Denials) -> Vec<DeniedRow> {
    query::report_denials(world, recorded, |time| format!("t{}", time.as_secs()))
}

fn report(world: &World, denials: &[Denial]) -> Vec<DeniedRow> {
    rows(world, &record_denials(world, denials))
}

/// Formats a report row as one line.
fn line(row: &DeniedRow) -> String {
    let connection = row.connection.as_ref().unwrap();
    let end =
        |end: &tartan_api::verb::End| end.pod.as_ref().map_or(end.address.to_string(), ToString::to_string);
    let policy =
        connection.policy.as_ref().map(|rule| format!("{}/{}", rule.namespace.as_ref().unwrap(), rule.name));
    format!(
        "{:?} {} -> {} {} {:?} {:?}, {} default {}, {} of {} bytes {}..{}, link {}",
        connection.direction,
        end(&connection.from),
        end(&connection.to),
        connection.protocol,
        connection.port,
        connection.icmp_type,
        policy.unwrap_or("no policy".into()),
        connection.default,
        row.packets,
        row.bytes,
        connection.first,
        connection.last,
        row.link.as_ref().map_or("-".into(), ToString::to_string),
    )
}

fn lines(world: &World, denials: &[Denial]) -> Vec<String> {
    report(world, denials).iter().map(line).collect()
}

#[test]
fn row_names_pods_and_policy() {
    let world = world();
    let denials = [
        denial(Direction::Ingress, (WEB, 40_000), (DB, 80)),
        denial(Direction::Egress, (WEB, 40_001), (OUTSIDE, 443)),
        denial(Direction::Ingress, (OUTSIDE, 50_000), (DB, 5432)),
        // Repeats the first connection from another source port.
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

/// A policy change has cut two established connections, and both sides keep sending.
#[test]
fn denied_replies_are_counted_with_their_connection() {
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
fn most_recent_denial_is_listed_first() {
    let ports = [81, 80, 82, 80];
    let denials = ports.map(|port| denial(Direction::Ingress, (WEB, 40_000), (DB, port)));
    let port = |row: &DeniedRow| row.connection.as_ref().unwrap().port;
    let order: Vec<Option<u16>> = report(&world(), &denials).iter().map(port).collect();
    assert_eq!(order, [80, 82, 81].map(Some));
}

#[test]
fn row_names_no_policy_once_connection_is_allowed() {
    let mut world = world();
    apply_batch(&mut world, vec![Update::Policy("shop/closed".parse().unwrap(), None)]);
    let row = &report(&world, &[denial(Direction::Ingress, (WEB, 40_000), (DB, 80))])[0];
    let connection = row.connection.as_ref().unwrap();
    assert_eq!((connection.policy.as_ref(), connection.default, connection.port), (None, false, Some(80)));
    // The client's egress policy denies port 81, but it is not reported, because the packet was denied on ingress.
    let text = line(&report(&world, &[denial(Direction::Ingress, (WEB, 40_000), (DB, 81))])[0]);
    assert!(text.contains("no policy"), "{text}");
}

/// After the fix, a policy still denies connections in the opposite direction. The denied packet must not be
/// reinterpreted as a reply in such a connection.
#[test]
fn row_keeps_client_and_server_once_connection_is_allowed() {
    for port in [5432, 50_051] {
        let mut world = world();
        apply_batch(&mut world, vec![policy("shop/quiet", "policyTypes: [Egress]")]);
        let packet = denial(Direction::Egress, (WEB, 40_000), (DB, port));
        let mut all = record_denials(&world, &[packet]);
        let row = |policy: &str, sums: &str| {
            format!(
                "Egress default/web -> shop/db tcp Some({port}) None, {policy}, {sums}, link tt000000000001"
            )
        };
        let report_lines =
            |world: &World, all: &Denials| rows(world, all).iter().map(line).collect::<Vec<_>>();
        assert_eq!(report_lines(&world, &all), [row("default/out default true", "1 of 60 bytes t1..t1")]);
        apply_batch(&mut world, vec![Update::Policy("default/out".parse().unwrap(), None)]);
        assert_eq!(report_lines(&world, &all), [row("no policy default false", "1 of 60 bytes t1..t1")]);
        // The kernel receives the policy change slightly later, so it denies one more packet.
        all.record(&world, &packet, Duration::from_secs(2));
        assert_eq!(report_lines(&world, &all), [row("no policy default false", "2 of 120 bytes t1..t2")]);
    }
}

#[test]
fn sender_is_treated_as_server_until_its_port_changes() {
    let mut world = world();
    let mut all = record_denials(&world, &[denial(Direction::Ingress, (DB, 50_051), (WEB, 40_000))]);
    let opened = Update::Policy("shop/closed".parse().unwrap(), None);
    apply_batch(&mut world, vec![opened, policy("default/closed", "policyTypes: [Ingress]")]);
    let text = line(&rows(&world, &all)[0]);
    assert!(text.starts_with("Ingress default/web -> shop/db tcp Some(50051) None, no policy"), "{text}");
    all.record(&world, &denial(Direction::Ingress, (DB, 45_000), (WEB, 40_000)), Duration::from_secs(2));
    let text = line(&rows(&world, &all)[0]);
    assert!(
        text.starts_with("Ingress shop/db -> default/web tcp Some(40000) None, default/closed"),
        "{text}"
    );
}

/// When the denial arrives, the policies already allow this ping, but they deny a ping in the opposite direction.
#[test]
fn echo_request_is_never_treated_as_reply() {
    let request = Denial {
        protocol: 1,
        icmp_type: Some(8),
        source_port: None,
        destination_port: None,
        ..denial(Direction::Ingress, (DB, 0), (WEB, 0))
    };
    let text = line(&report(&world(), &[request])[0]);
    assert!(text.starts_with("Ingress shop/db -> default/web icmp None Some(8), no policy"), "{text}");
}

/// A starting agent receives denied packets before it has read its store.
#[test]
fn policies_loaded_later_determine_client_and_server() {
    let (empty, world) = (World::new(NodeId::from_bytes([1; 16]), "n1".parse().unwrap()), world());
    let all = record_denials(&empty, &[denial(Direction::Ingress, (DB, 50_051), (WEB, 40_000))]);
    let text = line(&rows(&world, &all)[0]);
    assert!(text.starts_with("Ingress default/web -> shop/db tcp Some(50051) None, shop/closed"), "{text}");
}

#[test]
fn log_line_names_log_rule() {
    let mut world = world();
    let text = "{apiVersion: projectcalico.org/v3, kind: GlobalNetworkPolicy, metadata: {name: audit}, spec: {types: [Egress], \
                order: 1, egress: [{action: Allow, protocol: UDP}, {action: Log}, {action: Allow}]}}";
    let Object::Policy(audit) = parse("test", text).unwrap().remove(0) else { panic!() };
    let packets = [
        denial(Direction::Egress, (WEB, 40_000), (OUTSIDE, 443)),
        denial(Direction::Egress, (WEB, 40_000), (DB, 80)),
    ];
    assert_eq!(query::report_logged(&world, &packets), [""; 0], "no rule logs");
    apply_batch(&mut world, vec![Update::PolicyObject(audit.kind(), audit.name(), Some(Arc::new(audit)))]);
    assert_eq!(
        query::report_logged(&world, &packets),
        [
            "GlobalNetworkPolicy audit, rule 1: pod default/web (10.244.1.10) to 192.0.2.7:443/tcp",
            "GlobalNetworkPolicy audit, rule 1: pod default/web (10.244.1.10) to pod shop/db (10.244.1.11):80/tcp",
        ]
    );
}

/// Rows for packets that a guard dropped (here for a wrong MAC address) have no connection fields. Both kinds of row
/// must survive a JSON round trip.
#[test]
fn rows_serialize_as_flat_json() {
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
fn port_scan_does_not_evict_other_sources() {
    let (world, mut all) = (world(), Denials::default());
    let quiet = denial(Direction::Ingress, (OUTSIDE, 50_000), (DB, 5432));
    all.record(&world, &quiet, Duration::ZERO);
    for port in 1..=10_000 {
        all.record(
            &world,
            &denial(Direction::Ingress, (WEB, 40_000), (DB, port)),
            Duration::from_secs(port.into()),
        );
    }
    assert_eq!(all.len(), MAX_DENIALS_PER_SOURCE + 1);
    let has = |rows: &[DeniedRow], client: &str, port: u16| {
        let is_it = |row: &DeniedRow| {
            let connection = row.connection.as_ref().unwrap();
            (connection.from.address, connection.port) == (client.parse().unwrap(), Some(port))
        };
        rows.iter().any(is_it)
    };
    let reported = rows(&world, &all);
    assert!(has(&reported, OUTSIDE, 5432) && has(&reported, WEB, 10_000) && !has(&reported, WEB, 1));
    // When denials from many sources reach the overall limit, the oldest entries are evicted.
    for host in 0..u32::try_from(MAX_DENIALS).unwrap() + 10 {
        let source = IpAddr::from(Ipv4Addr::from(0x0b00_0000 + host));
        all.record(&world, &Denial { source, ..quiet }, Duration::from_secs(20_000));
    }
    assert_eq!(all.len(), MAX_DENIALS);
    assert!(!has(&rows(&world, &all), OUTSIDE, 5432));
    // The remaining entries keep counting packets.
    let last = Denial { source: IpAddr::from(Ipv4Addr::from(0x0b00_0000 + 4000)), ..quiet };
    all.record(&world, &last, Duration::from_secs(30_000));
    assert_eq!(all.len(), MAX_DENIALS);
    assert!(rows(&world, &all).iter().any(|row| row.packets == 2));
}
