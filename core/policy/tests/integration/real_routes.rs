//! Replays the answers that real requests got from a waypoint with routes. `tests/istio/README.md` describes the trial.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde_json::Value;
use tartan_api::explain::{Explain, Party};
use tartan_model::{ProtocolNumber, Verdict};
use tartan_objects::istio::routes::{MeshRoute, RouteKey, RouteKind};
use tartan_objects::object::{Object, PolicyObject, PolicyObjectKind, from_yaml, parse};
use tartan_objects::service::Backend;
use tartan_oracle::reference::Cluster;
use tartan_policy::analysis::{OfflineCluster, lint};
use tartan_policy::explain::{DEFAULT_CLIENT_PORT, Flow};
use tartan_policy::mesh::{Addressing, Journey};
use tartan_policy::request::{Certificate, ProxyRequest};

use crate::real_istio::{address, cluster, manifests, policies_of, reference_flow};
use crate::tables::{Book, Tables, apply_update, updates_for};

const ROUTES: &str = include_str!("../istio/routes.txt");
const ANSWERS: &str = include_str!("../istio/route-answers.txt");
const CLIENTS: [&str; 3] = ["amb/frontend", "amb/other", "way/frontend"];

/// One section of `routes.txt`.
struct Routing {
    /// An address with a port, or a Service.
    target: &'static str,
    /// An address with a port, or a pod.
    server: &'static str,
    objects: Vec<&'static str>,
}

impl Routing {
    fn named(name: &str) -> Routing {
        let (_, rest) = ROUTES.split_once(&format!("[{name} ")).unwrap();
        let mut lines = rest.lines().take_while(|line| !line.is_empty());
        let (target, server) = lines.next().unwrap().trim_end_matches(']').split_once(' ').unwrap();
        Routing { target, server, objects: lines.collect() }
    }

    fn routes(&self) -> Vec<(RouteKey, MeshRoute)> {
        self.objects.iter().filter_map(|text| route(text)).collect()
    }

    /// Adds the objects to the rulebook, without compiling them.
    fn put(&self, book: &mut Book) {
        for (key, route) in self.routes() {
            book.put_route(&key, Some(Arc::new(route)));
        }
        for text in &self.objects {
            if text.contains("kind: EndpointSlice") {
                let server: SocketAddr = self.server.parse().unwrap();
                let backend = Backend { address: server.ip(), protocol: 6, port: Some(server.port()) };
                book.put_backends(&self.target.parse().unwrap(), Some(vec![backend]));
            } else if text.starts_with("{apiVersion: v1,") {
                let Object::Policy(service) = parse("test", text).unwrap().remove(0) else { panic!() };
                let PolicyObject::Service(written) = &service else { panic!() };
                book.put(service.kind(), &written.metadata.object_name(), Some(Arc::new(service.clone())));
            }
        }
    }

    /// Returns the address and port to which clients connect.
    fn target(&self, book: &Book) -> SocketAddr {
        self.target.parse().unwrap_or_else(|_| {
            let kind = PolicyObjectKind::Service;
            let service = book.object(kind, &self.target.parse().unwrap()).unwrap();
            let PolicyObject::Service(service) = service.as_ref() else { panic!() };
            SocketAddr::new(service.spec.addresses[0], 80)
        })
    }
}

fn route(text: &str) -> Option<(RouteKey, MeshRoute)> {
    let object: Value = from_yaml(text).unwrap();
    MeshRoute::read(RouteKind::of(object["apiVersion"].as_str()?, object["kind"].as_str()?)?, &object)
}

/// One set of policies with one routing, as an agent has compiled it.
struct Run {
    name: String,
    routing: Routing,
    cluster: Cluster,
    book: Book,
    tables: Tables,
}

impl Run {
    /// The routes arrive before the update with the number `position`.
    fn new(routing: &str, case: &str, is_asking: bool, position: usize) -> Run {
        let name = format!("{routing} {case}, asking: {is_asking}");
        let cluster = Cluster { service_mesh: is_asking, ..cluster(&policies_of(case), is_asking) };
        let (routing, mut book, mut tables) = (Routing::named(routing), Book::default(), Tables::default());
        book.set_pools_of_tunnels(&cluster.pools);
        let updates = updates_for(&cluster);
        for (number, update) in updates.iter().enumerate() {
            if number == position % updates.len() {
                routing.put(&mut book);
            }
            for changes in apply_update(&mut book, None, &cluster, update) {
                tables.apply_changes(&book, &changes);
            }
            let changes = book.settle();
            tables.apply_changes(&book, &changes);
        }
        Run { name, routing, cluster, book, tables }
    }

    fn server(&self) -> SocketAddr {
        let of_pod = |_| SocketAddr::new(address(&self.cluster, self.routing.server), 8080);
        self.routing.server.parse().unwrap_or_else(of_pod)
    }

    /// Follows a request through the compiled tables and the answer to the waypoint.
    fn passes(&self, client: IpAddr) -> bool {
        let (waypoint, target) = (address(&self.cluster, "way/waypoint"), self.routing.target(&self.book));
        let mut last_hop = flow(waypoint, self.server());
        if self.routing.server.ends_with("/web") && !self.name.starts_with("untunneled") {
            last_hop.port = 15008;
        }
        let hops = [flow(client, SocketAddr::new(waypoint, 15008)), last_hop];
        let mut rules = self.book.detour_rules(&flow(client, target), waypoint, &Certificate::None);
        for server in self.book.service_backends(target).unwrap_or_default() {
            rules.extend(self.book.waypoint_rules(&flow(client, server), waypoint, &Certificate::None));
        }
        let (verdict, _) = rules.evaluate(&ProxyRequest { http: None, by_istio: false });
        hops.iter().all(|hop| self.tables.allows(&reference_flow(hop)))
            && (!self.cluster.service_mesh || verdict == Verdict::Allow)
    }
}

fn flow(client: IpAddr, server: SocketAddr) -> Flow {
    Flow { client, server: server.ip(), protocol: 6, port: server.port(), client_port: DEFAULT_CLIENT_PORT }
}

/// Calls `check` with every recorded request's client, and with true if the request has succeeded.
fn replay(check: impl Fn(&Run, IpAddr, bool) -> bool) {
    let (mut wrong, mut count) = (Vec::new(), 0);
    for line in ANSWERS.lines() {
        let mut words = line.split_whitespace();
        let (routing, mode) = (words.next().unwrap(), words.next().unwrap());
        for (case, answers) in words.map(|word| word.split_once('=').unwrap()) {
            count += 1;
            let run = Run::new(routing, case, mode == "asking", count * 7);
            for (client, answer) in CLIENTS.into_iter().zip(answers.chars()) {
                if !check(&run, address(&run.cluster, client), answer == '+') {
                    wrong.push(format!("{}: {client} got {answer}", run.name));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(count >= 100, "{count}");
}

#[test]
fn tables_and_answers_to_the_waypoint_give_every_result() {
    replay(|run, client, has_succeeded| run.passes(client) == has_succeeded);
}

#[test]
fn no_route_leads_to_a_server_that_a_policy_denies() {
    replay(|run, client, has_succeeded| {
        let names =
            Vec::from_iter(run.name.contains("with-a-name").then(|| "outside.example".parse().unwrap()));
        let is_allowed = |direction| {
            run.book.explain_side(&flow(client, run.server()), direction, &names).verdict == Verdict::Allow
        };
        !has_succeeded || tartan_model::Direction::ALL.into_iter().all(is_allowed)
    });
}

#[test]
fn explanations_agree_with_every_answer() {
    replay(|run, client, has_succeeded| {
        let target = run.routing.target(&run.book);
        let (flow, addressing) = match run.routing.target {
            "way/front" => (flow(client, target), Addressing::Service("way/front".parse().unwrap(), 80)),
            "way/web" => {
                let pod = SocketAddr::new(address(&run.cluster, "way/web"), 8080);
                (flow(client, pod), Addressing::Service("way/web".parse().unwrap(), 80))
            }
            _ => {
                let query = query(Party::Address(client), Party::Address(target.ip()), target.port());
                (flow(client, target), run.book.addressing(&query, &flow(client, target)))
            }
        };
        (Journey::new(run.book.engine(), addressing, None).explain(&flow).verdict == Verdict::Allow)
            == has_succeeded
    });
}

fn query(source: Party, destination: Party, port: u16) -> Explain {
    Explain {
        source,
        destination,
        protocol: ProtocolNumber::TCP,
        port,
        family: None,
        source_port: None,
        icmp: None,
        http: None,
    }
}

fn site(case: &str, routes: &[&str]) -> OfflineCluster {
    let objects = parse("test.yaml", &manifests(&policies_of(case), false)).unwrap();
    OfflineCluster::new(&objects).with_routes(&Vec::from_iter(routes.iter().filter_map(|text| route(text))))
}

/// Returns true if a client that must not reach 172.30.255.0/24 can use the waypoint beside these objects.
fn is_open(routes: &[&str]) -> bool {
    let [client, server] = ["amb/frontend", "way/web"].map(|pod| Party::Pod(pod.parse().unwrap()));
    site("egress-denies-outside", routes).explain(&query(client, server, 8080)).unwrap().verdict
        == Verdict::Allow
}

#[test]
fn only_routes_that_the_waypoint_uses_close_it() {
    let entry = Routing::named("virtual-service-to-an-entry").objects[0];
    let rules = |namespace: &str, spec: &str| {
        let metadata = format!("metadata: {{name: away, namespace: {namespace}}}");
        format!("{{apiVersion: networking.istio.io/v1, kind: VirtualService, {metadata}, spec: {{{spec}}}}}")
    };
    let away = "http: [{route: [{destination: {host: out.example}}]}]";
    let delegate = rules("ops", away);
    for (namespace, spec, expected) in [
        ("way", format!("hosts: [web.way.svc.corp.example], {away}"), false),
        ("way", format!("hosts: ['*'], gateways: [edge, mesh], {away}"), false),
        ("way", "hosts: [web], http: [{mirror: {host: out.example}}]".into(), false),
        ("way", "hosts: [web], tcp: [{route: [{destination: {host: out.example}}]}]".into(), false),
        ("way", "hosts: [web], http: [{delegate: {name: away, namespace: ops}}]".into(), false),
        ("way", format!("hosts: [web], gateways: [edge], {away}"), true),
        ("way", format!("hosts: [other], {away}"), true),
        ("amb", format!("hosts: [web.way.svc.cluster.local], {away}"), true),
    ] {
        assert_eq!(is_open(&[entry, &delegate, &rules(namespace, &spec)]), expected, "{namespace} {spec}");
    }
}

#[test]
fn only_a_passthrough_rule_for_the_entry_leads_to_the_address_that_the_client_used() {
    let entry = Routing::named("entry-with-passthrough").objects[0];
    for (namespace, host, balancer, expected) in [
        ("way", "out.example", "PASSTHROUGH", false),
        ("way", "out.example", "ROUND_ROBIN", true),
        ("way", "other.example", "PASSTHROUGH", true),
        ("amb", "out.example", "PASSTHROUGH", true),
    ] {
        let rule = format!(
            "{{apiVersion: networking.istio.io/v1, kind: DestinationRule, \
             metadata: {{name: out, namespace: {namespace}}}, spec: {{host: {host}, trafficPolicy: {{loadBalancer: {{simple: {balancer}}}}}}}}}"
        );
        assert_eq!(is_open(&[entry, &rule]), expected, "{namespace} {host} {balancer}");
    }
}

#[test]
fn a_backend_closes_the_waypoint_only_with_a_route() {
    let objects = Routing::named("backend-with-a-name").objects;
    assert_eq!([is_open(&objects[..1]), is_open(&objects)], [true, false]);
}

#[test]
fn a_canary_waypoint_has_the_same_routes() {
    let labels =
        "labels: {istio.io/use-waypoint: old, istio.io/use-waypoint-canary: waypoint}, namespace: way";
    let entry = Routing::named("entry-with-an-address").objects[0].replace("namespace: way", labels);
    assert!(!is_open(&[&entry]));
    assert!(is_open(&[&entry.replace("canary: waypoint", "canary: none")]));
}

#[test]
fn the_dns_name_of_a_pod_leads_to_that_pod() {
    let server = address(&cluster(&[], false), "amb/web").to_string().replace('.', "-");
    let entry = Routing::named("untunneled-entry-for-a-service").objects[0];
    let entry = entry.replace("web.amb", &format!("{server}.amb.pod.cluster.local"));
    let asked =
        query(Party::Pod("amb/frontend".parse().unwrap()), Party::Address("192.0.2.10".parse().unwrap()), 80);
    // The policy allows the waypoint and every outside server, but not this pod.
    let spec = "{selector: app == 'frontend', egress: [{action: Deny, destination: {selector: app == 'web'}}, {action: Allow}]}";
    for (policies, expected) in [(vec![], Verdict::Allow), (vec![["calico", "amb", spec]], Verdict::Deny)] {
        let objects = parse("test.yaml", &manifests(&policies, false)).unwrap();
        let site = OfflineCluster::new(&objects).with_routes(&[route(&entry).unwrap()]);
        assert_eq!(site.explain(&asked).unwrap().verdict, expected);
    }
}

#[test]
fn a_name_means_the_entry_in_the_clients_namespace() {
    let entry = |namespace: &str, server: &str| {
        format!(
            "{{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {{name: out, namespace: {namespace}, \
             labels: {{istio.io/use-waypoint: waypoint}}}}, spec: {{hosts: [out.example], ports: [{{number: 80}}], \
             resolution: STATIC, endpoints: [{{address: {server}}}]}}}}"
        )
    };
    let site = site("egress-denies-outside", &[&entry("ops", "192.0.2.1"), &entry("way", "172.30.255.254")]);
    let asked =
        query(Party::Pod("way/frontend".parse().unwrap()), Party::Name("out.example".parse().unwrap()), 80);
    assert_eq!(site.explain(&asked).unwrap().verdict, Verdict::Deny);
}

#[test]
fn a_wildcard_entry_leads_to_the_names_that_the_waypoint_may_reach() {
    let entry = "{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {name: out, namespace: way}, \
        spec: {hosts: ['*.example.com'], ports: [{number: 80}], resolution: DYNAMIC_DNS}}";
    let spec = |selector: &str, name: &str| {
        format!(
            "{{selector: {selector}, egress: [{{action: Allow, destination: {{namespaceSelector: all()}}}}, \
             {{action: Allow, destination: {{domains: ['{name}']}}}}]}}"
        )
    };
    for (of_client, expected) in [
        ("other.test", Verdict::Deny),
        ("api.example.com", Verdict::Allow),
        ("*.example.com", Verdict::Allow),
    ] {
        let specs = [spec("all()", of_client), spec("all()", "api.example.com")];
        let text = manifests(&[["calico", "amb", &specs[0]], ["calico", "way", &specs[1]]], false);
        let site =
            OfflineCluster::new(&parse("test.yaml", &text).unwrap()).with_routes(&[route(entry).unwrap()]);
        let [client, server] = ["amb/frontend", "way/web"].map(|pod| Party::Pod(pod.parse().unwrap()));
        assert_eq!(site.explain(&query(client, server, 8080)).unwrap().verdict, expected, "{of_client}");
    }
}

#[test]
fn lint_prints_the_policy_that_reopens_a_waypoint_with_an_entry() {
    let entry = Routing::named("entry-with-a-name").objects;
    let found = site("egress-denies-outside", &entry).survey(lint);
    let closed = found.iter().find(|finding| finding.code == "TunnelClosed").unwrap();
    assert!(closed.fixes.iter().any(|fix| fix.contains("CUSTOM")), "{closed:?}");
    assert!(
        site("egress-denies-outside", &[]).survey(lint).iter().all(|finding| finding.code != "TunnelClosed")
    );
}

#[test]
fn deleting_an_entry_reopens_the_waypoint() {
    let mut run = Run::new("entry-with-an-address", "egress-denies-outside", false, 0);
    let [client, waypoint] = ["amb/frontend", "way/waypoint"].map(|pod| address(&run.cluster, pod));
    let tunnel = reference_flow(&flow(client, SocketAddr::new(waypoint, 15008)));
    assert!(!run.tables.allows(&tunnel));
    run.book.put_route(&run.routing.routes()[0].0, None);
    let changes = run.book.settle();
    run.tables.apply_changes(&run.book, &changes);
    assert!(run.tables.allows(&tunnel));
}
