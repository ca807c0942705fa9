//! Tests for HTTP request policies: the answers that the agent gives to Envoy proxies, and that no request is allowed
//! while information is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use tartan_api::explain::{Explain, Explanation, Layer, Party, Verdict};
use tartan_decide::{
    AnswerLifetime, Attach, CacheInvalidation, NormalizedRequest, ProxyAnswer, ProxyQuestion, ProxyRequest,
    RefusedRequest, Scope, Update, World, query,
};
use tartan_model::{
    AttachmentKey, Bandwidth, Mac, NetnsLocation, NodeId, PodName, ProtocolNumber, Severity, Uplink,
};
use tartan_objects::core_v1::PodObject;
use tartan_objects::http::HttpRequest;
use tartan_objects::istio::routes::{MeshRoute, RouteKind};
use tartan_objects::object::{Object, PolicyObjectKind, parse};

use crate::stub_routes::StubRoutes;

const WEB: &str = "10.244.1.10";
const FRONTEND: &str = "10.244.1.11";
const BATCH: &str = "10.244.1.12";
const WAYPOINT: &str = "10.244.1.13";
/// The pod that uses the waypoint (Istio's shared proxy in ambient mode) instead of a sidecar.
const BEHIND: &str = "10.244.1.14";
/// The node's own address in the pod network.
const NODE: &str = "10.244.1.0";
/// The source address to which Istio translates the kubelet's health probes.
const PROBE: &str = "169.254.7.127";

const MESH: &str = "policy: true, serviceMesh: true";
const GET_API: &str = "selector: app == 'web' || app == 'behind', ingress: [{action: Allow, protocol: TCP, \
    source: {selector: app == 'frontend'}, destination: {ports: [80, 8080]}, \
    http: {methods: [GET], paths: [{prefix: /api}]}}]";

fn id() -> NodeId {
    NodeId::from_bytes([1; 16])
}

fn key(pod: &str) -> AttachmentKey {
    AttachmentKey { container: pod.parse().unwrap(), interface: "eth0".parse().unwrap() }
}

fn network(spec: &str) -> Update {
    let text = format!(
        "{{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {{name: default}}, \
         spec: {{{spec}, pools: [{{cidr: 10.244.0.0/16}}]}}}}"
    );
    let Object::ClusterNetwork(object) = parse("test", &text).unwrap().remove(0) else { panic!() };
    Update::Network("default".parse().unwrap(), Some(object.resolve().unwrap()))
}

fn policy(spec: &str) -> Update {
    let text = format!(
        "{{apiVersion: projectcalico.org/v3, kind: NetworkPolicy, metadata: {{namespace: shop, name: web}}, \
         spec: {{{spec}}}}}"
    );
    object(&text)
}

fn waypoint_asks() -> Update {
    let text = "{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {namespace: shop, name: tartan}, \
        spec: {targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: waypoint}], action: CUSTOM, \
        provider: {name: tartan}, rules: [{}]}}";
    object(text)
}

/// Returns the updates that add a local pod. The pod's service account has the same name as the pod.
fn pod(namespace: &str, name: &str, address: &str, labels: &[(&str, &str)]) -> [Update; 2] {
    let full_name: PodName = format!("{namespace}/{name}").parse().unwrap();
    let address: Ipv4Addr = address.parse().unwrap();
    let labels = labels.iter().copied().chain([("app", name)]);
    let label = |(key, value): (&str, &str)| {
        (key.to_owned().try_into().unwrap(), value.to_owned().try_into().unwrap())
    };
    let object = PodObject {
        labels: Arc::new(labels.map(label).collect()),
        service_account: Some(name.parse().unwrap()),
        ..PodObject::default()
    };
    let attach = Attach {
        key: key(name),
        pod: full_name.clone(),
        network: "default".parse().unwrap(),
        list: None,
        ips: vec![address.into()],
        default_routes: BTreeSet::new(),
        netns: NetnsLocation { path: "/run/netns/x".into(), device: 4, inode: 7 },
        labels: BTreeMap::new(),
        link: format!("tt{:012x}", u32::from(address)).parse().unwrap(),
        mac: Mac::local([1, 2, 3, 4, 5, 6]),
        since_ms: 0,
        uid: None,
        host_ports: Vec::new(),
        bandwidth: Bandwidth::default(),
        container: None,
    };
    [Update::Pod(full_name, Some(object)), Update::Attach(attach)]
}

/// Returns a node that runs all pods of an example shop. `web` has a sidecar proxy, and `behind` uses a waypoint.
fn shop(network_spec: &str) -> World {
    let mut world = World::new(id(), "n1".parse().unwrap());
    let uplink = Uplink {
        name: "eth0".parse().unwrap(),
        mtu: 1500.try_into().unwrap(),
        addresses: vec!["172.30.0.1/16".parse().unwrap()],
        public_addresses: vec!["203.0.113.1".parse().unwrap()],
        by_default_route: true,
        is_strict: false,
        preferred: None,
    };
    let start = [
        Update::Uplink(Ok(uplink)),
        network(network_spec),
        Update::Block("default".parse().unwrap(), "10.244.1.0/24".parse().unwrap(), Some(id())),
        Update::InSync,
    ];
    let gateway = [
        ("gateway.istio.io/managed", "istio.io-mesh-controller"),
        ("gateway.networking.k8s.io/gateway-name", "waypoint"),
    ];
    let pods = [
        pod("shop", "web", WEB, &[("tartan.dev/proxy", "envoy")]),
        pod("shop", "frontend", FRONTEND, &[]),
        pod("jobs", "batch", BATCH, &[]),
        pod("shop", "waypoint", WAYPOINT, &gateway),
        pod("shop", "behind", BEHIND, &[("istio.io/use-waypoint", "waypoint")]),
    ];
    apply_batch(
        &mut world,
        start.into_iter().chain(pods.into_iter().flatten()).chain([policy(GET_API), waypoint_asks()]),
    );
    world
}

fn apply_batch(world: &mut World, updates: impl IntoIterator<Item = Update>) {
    updates.into_iter().for_each(|update| drop(world.apply(update).unwrap()));
    world.finish_batch();
}

/// Records that the agent holds the authorization sockets of both proxies.
fn with_sockets(mut world: World) -> World {
    let held = ["web", "waypoint"].map(|pod| Update::Authorizer(key(pod), Some(true)));
    apply_batch(&mut world, held);
    world
}

fn question(proxy: &str, client: &str, server: &str) -> ProxyQuestion {
    ProxyQuestion {
        proxy: key(proxy),
        client: client.parse().unwrap(),
        is_original_client: false,
        client_port: 40_000,
        server: format!("{server}:80").parse().unwrap(),
        principal: String::new(),
        own_principal: String::new(),
        forwarded_principal: String::new(),
    }
}

fn spiffe(account: &str) -> String {
    let (namespace, name) = account.split_once('/').unwrap();
    format!("spiffe://cluster.local/ns/{namespace}/sa/{name}")
}

/// Returns the verdict for an HTTP request, or the reason why no rules were evaluated.
fn evaluate(world: &World, input: &ProxyQuestion, request: &str) -> String {
    match query::answer_proxy(world, input) {
        ProxyAnswer::Rules { rules: calls, .. } => {
            let http = NormalizedRequest::from(&request.parse::<HttpRequest>().unwrap());
            format!("{:?}", calls.evaluate(&ProxyRequest { http: Some(http), by_istio: false }).0)
        }
        ProxyAnswer::OtherAccount { account } => format!("account {account}"),
        other => format!("{other:?}"),
    }
}

#[test]
fn sidecar_gets_request_rules_of_its_pod() {
    let world = with_sockets(shop(MESH));
    let by_frontend = question("web", FRONTEND, WEB);
    assert_eq!(query::answer_proxy(&world, &by_frontend).lifetime(), AnswerLifetime::UntilEndpointsChange);
    for (client, request, expected) in [
        (FRONTEND, "GET /api/x", "Allow"),
        (FRONTEND, "POST /api/x", "Deny"),
        (FRONTEND, "GET /apix", "Deny"),
        (BATCH, "GET /api/x", "Deny"),
        ("192.0.2.7", "GET /api/x", "Deny"),
        (WEB, "POST /admin", "Allow"),
        ("127.0.0.1", "POST /admin", "Allow"),
    ] {
        let input = question("web", client, WEB);
        assert_eq!(evaluate(&world, &input, request), expected, "{client}: {request}");
    }
}

#[test]
fn answer_is_unknown_for_unauthorized_proxy_or_before_sync() {
    let input = question("web", FRONTEND, WEB);
    let mut early = World::new(id(), "n1".parse().unwrap());
    assert_eq!(query::answer_proxy(&early, &input), ProxyAnswer::Unknown);
    apply_batch(&mut early, [network(MESH)]);
    assert_eq!(query::answer_proxy(&early, &input), ProxyAnswer::Unknown);
    let mut world = with_sockets(shop(MESH));
    for (proxy, server) in [
        ("gone", WEB),
        // Each proxy asks about a server that it does not serve: another pod, or an unknown address.
        ("web", FRONTEND),
        ("web", BEHIND),
        ("waypoint", WEB),
        ("waypoint", "10.96.0.1"),
        ("web", "127.0.0.1"),
    ] {
        let input = question(proxy, BATCH, server);
        assert_eq!(query::answer_proxy(&world, &input), ProxyAnswer::Unknown, "{proxy}: {server}");
    }
    apply_batch(&mut world, [Update::Detach(key("web"))]);
    assert_eq!(query::answer_proxy(&world, &input), ProxyAnswer::Unknown, "the pod is being removed");
    assert!(query::proxied_pods(&world).all(|pod| pod.key != key("web")));
}

#[test]
fn node_is_allowed_but_clients_masqueraded_as_node_are_not() {
    let world = with_sockets(shop(MESH));
    for client in [NODE, "172.30.0.1", PROBE, "fd16:9254:7127:1337:ffff:ffff:ffff:ffff"] {
        assert_eq!(
            query::answer_proxy(&world, &question("web", client, WEB)),
            ProxyAnswer::OwnNode,
            "{client}"
        );
    }
    let from = |origin: &str| {
        let input = ProxyQuestion { is_original_client: true, ..question("web", origin, WEB) };
        evaluate(&world, &input, "POST /admin")
    };
    assert_eq!(from(NODE), "Allow");
    assert_eq!(from("192.0.2.7"), "Deny");
    assert_eq!(from(PROBE), "Deny", "this address is only valid after translation");
    // The node's public address belongs to a router in front of the node, so it is not trusted.
    assert_eq!(evaluate(&world, &question("web", "203.0.113.1", WEB), "GET /api"), "Deny");
}

#[test]
fn certificate_must_match_service_account_of_client_pod() {
    let world = with_sockets(shop(MESH));
    let by = |client: &str, principal: String| {
        let input = ProxyQuestion { principal, ..question("web", client, WEB) };
        evaluate(&world, &input, "GET /api")
    };
    assert_eq!(by(FRONTEND, spiffe("shop/frontend")), "Allow");
    assert_eq!(by(BATCH, spiffe("shop/frontend")), "account shop/frontend");
    assert_eq!(by(FRONTEND, spiffe("jobs/batch")), "account jobs/batch");
    // A certificate from another mesh, or without a SPIFFE ID, is ignored.
    assert_eq!(by(FRONTEND, "spiffe://example.com/ns/jobs/sa/batch".into()), "Allow");
    assert_eq!(by(BATCH, "frontend.example.com".into()), "Deny");
}

#[test]
fn external_client_needs_mesh_certificate_to_match_service_account() {
    let ports = "protocol: TCP, destination: {ports: [80]}";
    let mut world = with_sockets(shop(MESH));
    let source = "{serviceAccounts: {names: [frontend]}}";
    let rules = format!("selector: app == 'web', ingress: [{{action: Allow, {ports}, source: {source}}}]");
    apply_batch(&mut world, [policy(&rules)]);
    let by = |principal: &str, own: &str| {
        let (principal, own_principal) = (principal.to_owned(), own.to_owned());
        let input = ProxyQuestion { principal, own_principal, ..question("web", "192.0.2.7", WEB) };
        evaluate(&world, &input, "GET /")
    };
    let [frontend, other, web] = ["shop/frontend", "jobs/frontend", "shop/web"].map(spiffe);
    assert_eq!(by(&frontend, &web), "Allow");
    for principal in [
        "",
        "frontend",
        "frontend.shop.example.com",
        "spiffe://example.com/ns/shop/sa/frontend",
        "spiffe://cluster.local/workload/frontend",
        other.as_str(),
    ] {
        assert_eq!(by(principal, &web), "Deny", "{principal}");
    }
    assert_eq!(by(&frontend, "spiffe://example.com/ns/shop/sa/web"), "Deny", "the server is in another mesh");
}

#[test]
fn forwarded_identity_is_trusted_only_from_waypoint() {
    let world = with_sockets(shop(MESH));
    let by = |proxy: &str, server: &str, client: &str, account: &str| {
        let input = ProxyQuestion { forwarded_principal: spiffe(account), ..question(proxy, client, server) };
        evaluate(&world, &input, "GET /api")
    };
    assert_eq!(by("waypoint", BEHIND, FRONTEND, "shop/frontend"), "Allow");
    assert_eq!(by("waypoint", BEHIND, BATCH, "jobs/batch"), "Deny");
    assert_eq!(by("waypoint", BEHIND, BATCH, "shop/frontend"), "account shop/frontend");
    assert_eq!(
        by("web", WEB, FRONTEND, "jobs/batch"),
        "Allow",
        "any client can send this header to a sidecar"
    );
}

#[test]
fn changes_invalidate_cached_answers() {
    let mut world = with_sockets(shop(MESH));
    let _ = world.take_invalidation();
    assert!(world.take_invalidation().is_empty());
    apply_batch(&mut world, pod("jobs", "late", "10.244.1.20", &[]));
    let CacheInvalidation::Addresses(addresses) = world.take_invalidation() else {
        panic!("one pod was added")
    };
    assert_eq!(addresses, BTreeSet::from(["10.244.1.20".parse::<IpAddr>().unwrap()]));
    let other = policy(&GET_API.replace("GET", "POST"));
    for update in [other, network("policy: true")] {
        apply_batch(&mut world, [update]);
        assert_eq!(world.take_invalidation(), CacheInvalidation::All);
    }
}

fn to_web(http: Option<&str>) -> Explain {
    let party = |address: &str| Party::Address(address.parse().unwrap());
    Explain {
        source: party(FRONTEND),
        destination: party(WEB),
        port: 80,
        protocol: ProtocolNumber(6),
        family: None,
        source_port: None,
        icmp: None,
        http: http.map(|http| http.parse().unwrap()),
    }
}

fn explain(world: &World, http: Option<&str>) -> Explanation {
    query::explain(world, &to_web(http), &StubRoutes::default()).unwrap()
}

#[test]
fn explain_reports_deciding_layer() {
    let world = with_sockets(shop(MESH));
    let connection = explain(&world, None);
    assert_eq!((connection.verdict, connection.layer), (Verdict::Allow, Some(Layer::Proxy)));
    assert_eq!(connection.calls.len(), 1, "{:?}", connection.calls);
    for (request, verdict) in [("GET /api", Verdict::Allow), ("GET /admin", Verdict::Deny)] {
        let explanation = explain(&world, Some(request));
        assert_eq!((explanation.verdict, explanation.layer), (verdict, Some(Layer::Proxy)), "{request}");
    }
    // Without the socket or `serviceMesh`, no proxy would evaluate the request, so the kernel denies the connection.
    for (world, reason) in [(shop(MESH), "no proxy"), (with_sockets(shop("policy: true")), "serviceMesh")] {
        let explanation = explain(&world, Some("GET /api"));
        assert_eq!((explanation.verdict, explanation.layer), (Verdict::Deny, Some(Layer::Kernel)));
        assert!(explanation.reason.contains(reason), "{}", explanation.reason);
    }
}

#[test]
fn explain_reports_unknown_service_account() {
    let mut world = with_sockets(shop(MESH));
    let source = "{serviceAccounts: {names: [frontend]}}";
    let rules = format!("selector: app == 'web', ingress: [{{action: Allow, source: {source}}}]");
    apply_batch(&mut world, [policy(&rules)]);
    assert_eq!(explain(&world, None).verdict, Verdict::Allow);
    apply_batch(&mut world, [Update::Pod("shop/frontend".parse().unwrap(), None)]);
    let explanation = explain(&world, None);
    assert_eq!(explanation.verdict, Verdict::Deny);
    assert!(explanation.reason.contains("serviceAccountName"), "{}", explanation.reason);
}

#[test]
fn explain_reports_pass_rule() {
    let mut world = shop("policy: true");
    apply_batch(&mut world, [policy("ingress: [{action: Pass}]")]);
    let explanation = explain(&world, None);
    assert_eq!(explanation.verdict, Verdict::Allow);
    assert!(
        explanation.reason.contains("rule 0, passes this ingress to web to the next tier"),
        "{}",
        explanation.reason
    );
}

#[test]
fn conditions_report_unenforceable_request_rules() {
    let codes = |world: &World| -> Vec<&str> {
        let conditions = world.decide(&Scope::Node).conditions.into_iter();
        conditions
            .filter(|condition| condition.severity() != Severity::NotReady)
            .map(|condition| condition.code().as_str())
            .collect()
    };
    assert!(codes(&shop("policy: true")).contains(&"HttpRulesWithoutEffect"));
    assert!(codes(&shop(MESH)).contains(&"NobodyAsks"));
    let mut world = with_sockets(shop(MESH));
    assert_eq!(codes(&world), [""; 0]);
    apply_batch(&mut world, [Update::Authorizer(key("web"), Some(false))]);
    assert_eq!(codes(&world), ["NobodyAsks", "AuthorizerNameTaken"]);
}

#[test]
fn denied_requests_are_reported_with_their_rule() {
    let world = with_sockets(shop(MESH));
    let answer = query::answer_proxy(&world, &question("web", FRONTEND, WEB));
    let ProxyAnswer::Rules { rules: calls, .. } = answer else { panic!("expected request rules") };
    let http: HttpRequest = "POST example.com/api".parse().unwrap();
    let (_, step) =
        calls.evaluate(&ProxyRequest { http: Some(NormalizedRequest::from(&http)), by_istio: false });
    let refused = RefusedRequest {
        client: FRONTEND.parse().unwrap(),
        server: format!("{WEB}:80").parse().unwrap(),
        http: Some(http),
        account: None,
        denied_by: step.cloned(),
        count: 3,
        first: Duration::from_secs(1),
        last: Duration::from_secs(2),
    };
    let stolen =
        RefusedRequest { http: None, account: Some("jobs/batch".into()), denied_by: None, ..refused.clone() };
    let rows =
        query::report_refused_requests(&world, &[refused, stolen], |time| format!("t{}", time.as_secs()));
    let connections: Vec<_> = rows.iter().map(|row| row.connection.as_ref().unwrap()).collect();
    assert_eq!((rows[0].reason.as_str(), rows[0].packets), ("policy", 3));
    let policy = connections[0].policy.as_ref().unwrap();
    assert_eq!(policy.api_version.as_deref(), Some(PolicyObjectKind::CalicoNetworkPolicy.api_version()));
    assert!(connections[0].default, "no rule matches the request");
    assert_eq!(connections[0].from.pod, Some("shop/frontend".parse().unwrap()));
    let request = connections[0].request.as_ref().unwrap();
    assert_eq!([&request.method, &request.host, &request.path], ["POST", "example.com", "/api"]);
    assert_eq!((connections[0].first.as_str(), connections[0].last.as_str()), ("t1", "t2"));
    assert_eq!(rows[1].reason, "certificate");
    let request = connections[1].request.as_ref().unwrap();
    assert_eq!((request.method.as_str(), request.account.as_deref()), ("", Some("jobs/batch")));
}

/// Makes the policy object of a YAML document.
fn object(text: &str) -> Update {
    let Object::Policy(object) = parse("test", text).unwrap().remove(0) else { panic!("{text}") };
    Update::PolicyObject(object.kind(), object.name(), Some(Arc::new(object)))
}

#[test]
fn waypoint_answers_for_a_service_that_names_it() {
    let mut world = with_sockets(shop(MESH));
    let service = |labels: &str| {
        object(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{namespace: shop, name: web, labels: {{{labels}}}}}, \
             spec: {{clusterIP: 10.96.0.7, selector: {{app: web}}, ports: [{{port: 80}}]}}}}"
        ))
    };
    let ask =
        |world: &World, client: &str| evaluate(world, &question("waypoint", client, "10.96.0.7"), "GET /api");
    apply_batch(&mut world, [service("")]);
    assert_eq!(ask(&world, FRONTEND), "Unknown");
    let _ = world.take_invalidation();
    apply_batch(&mut world, [service("istio.io/use-waypoint: waypoint")]);
    assert_eq!(world.take_invalidation(), CacheInvalidation::All);
    assert_eq!([FRONTEND, BATCH].map(|client| ask(&world, client)), ["Allow", "Deny"]);
    apply_batch(&mut world, [service("istio.io/use-waypoint: old, istio.io/use-waypoint-canary: waypoint")]);
    assert_eq!([FRONTEND, BATCH].map(|client| ask(&world, client)), ["Allow", "Deny"]);
}

#[test]
fn waypoint_enforces_the_clients_egress_policies() {
    let mut world = with_sockets(shop(MESH));
    let ask = |world: &World| {
        [BEHIND, "240.240.0.2"]
            .map(|server| evaluate(world, &question("waypoint", FRONTEND, server), "GET /api"))
    };
    assert_eq!(ask(&world), ["Allow", "Unknown"]);
    let entry = serde_json::json!({
        "metadata": {"namespace": "shop", "name": "out", "labels": {"istio.io/use-waypoint": "waypoint"}},
        "spec": {"ports": [{"number": 80}], "resolution": "STATIC", "endpoints": [{"address": "192.0.2.1"}]},
        "status": {"addresses": [{"value": "240.240.0.2"}]},
    });
    let (name, entry) = MeshRoute::read(RouteKind::ServiceEntry, &entry).unwrap();
    let _ = world.take_invalidation();
    apply_batch(&mut world, [Update::MeshRoute(name, Some(Arc::new(entry)))]);
    assert_eq!(world.take_invalidation(), CacheInvalidation::All);
    assert_eq!(ask(&world), ["Allow", "Allow"]);
    let rules = "[{action: Deny, destination: {nets: [192.0.2.0/24]}}, {action: Allow}]";
    apply_batch(&mut world, [policy(&format!("selector: app == 'frontend', egress: {rules}"))]);
    assert_eq!(ask(&world), ["Allow", "Deny"]);
    let rules = "[{action: Deny, destination: {selector: app == 'behind'}}, {action: Allow}]";
    apply_batch(&mut world, [policy(&format!("selector: app == 'frontend', egress: {rules}"))]);
    assert_eq!(ask(&world), ["Deny", "Allow"]);
}

#[test]
fn explain_follows_the_route_of_a_service_without_pods() {
    let mut world = with_sockets(shop(MESH));
    let services = [
        "metadata: {namespace: shop, name: front, labels: {istio.io/use-waypoint: waypoint}}, \
         spec: {clusterIP: 10.96.0.7, ports: [{port: 80}]}",
        "metadata: {namespace: jobs, name: batch}, spec: {clusterIP: 10.96.0.8, selector: {app: batch}, ports: [{port: 80}]}",
    ];
    apply_batch(&mut world, services.map(|it| object(&format!("{{apiVersion: v1, kind: Service, {it}}}"))));
    apply_batch(&mut world, pod("shop", "ambient", "10.244.1.20", &[("istio.io/dataplane-mode", "ambient")]));
    let verdict = |world: &World, client: &str, destination: Party| {
        let source = Party::Address(client.parse().unwrap());
        let targets = query::ServiceTargets {
            service: "shop/front".into(),
            endpoints: Vec::new(),
            reason: String::new(),
            entry: None,
            doubt: None,
        };
        let input = Explain { source, destination, ..to_web(None) };
        query::explain_service(world, &input, &targets, &StubRoutes::default()).unwrap().map(|it| it.verdict)
    };
    let address = || Party::Address("10.96.0.7".parse().unwrap());
    assert_eq!(verdict(&world, "10.244.1.20", address()), None);
    let route = serde_json::json!({
        "metadata": {"namespace": "shop", "name": "away"},
        "spec": {
            "parentRefs": [{"kind": "Service", "name": "front"}],
            "rules": [{"backendRefs": [{"namespace": "jobs", "name": "batch", "port": 80}]}],
        },
    });
    let (name, route) = MeshRoute::read(RouteKind::HttpRoute, &route).unwrap();
    apply_batch(&mut world, [Update::MeshRoute(name, Some(Arc::new(route)))]);
    assert_eq!(verdict(&world, "10.244.1.20", address()), Some(Verdict::Allow));
    assert_eq!(verdict(&world, FRONTEND, address()), None, "this client does not use the waypoint");
    let rules = "[{action: Deny, destination: {namespaceSelector: all(), selector: app == 'batch'}}, {action: Allow}]";
    apply_batch(&mut world, [policy(&format!("selector: app == 'ambient', egress: {rules}"))]);
    for destination in [address(), Party::Name("front.shop.svc.cluster.local".parse().unwrap())] {
        assert_eq!(verdict(&world, "10.244.1.20", destination), Some(Verdict::Deny));
    }
    apply_batch(
        &mut world,
        [Update::PolicyObject(PolicyObjectKind::Service, "jobs/batch".parse().unwrap(), None)],
    );
    assert_eq!(verdict(&world, "10.244.1.20", address()), None, "the route leads to no pod");
}

#[test]
fn lookups_of_ztunnel_count_for_the_pods_with_rules_by_name() {
    let mut world = shop(MESH);
    let by_name =
        "selector: app == 'frontend', egress: [{action: Allow, destination: {domains: [other.example]}}]";
    let pods = [
        pod("istio-system", "ztunnel", "10.244.1.20", &[]),
        pod("istio-system", "istiod", "10.244.1.21", &[]),
    ];
    apply_batch(&mut world, pods.into_iter().flatten().chain([policy(by_name)]));
    let clients = query::lookup_clients(&world);
    let is_shared = |address: &str| {
        clients
            .get(&address.parse().unwrap())
            .is_some_and(|it| it.addresses.contains(&FRONTEND.parse().unwrap()))
    };
    assert_eq!(["10.244.1.20", "10.244.1.21"].map(is_shared), [true, false]);
}

#[test]
fn explain_says_how_to_reach_a_pod_through_its_waypoint() {
    let party = |address: &str| Party::Address(address.parse().unwrap());
    let input = Explain {
        source: party(FRONTEND),
        destination: party(BEHIND),
        port: 15008,
        protocol: ProtocolNumber::TCP,
        family: None,
        source_port: None,
        icmp: None,
        http: None,
    };
    let explanation = query::explain(&with_sockets(shop(MESH)), &input, &StubRoutes::default()).unwrap();
    assert!(explanation.reason.contains("tunnels must come from its waypoint"), "{}", explanation.reason);
}
