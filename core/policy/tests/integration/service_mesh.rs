//! Tests the service mesh features one by one: HTTP rules, client certificates, Istio's policies, waypoints and the
//! related warnings.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tartan_model::{Name, Verdict};
use tartan_objects::endpoint::valid_labels;
use tartan_objects::http::HttpRequest;
use tartan_objects::istio::{GATEWAY_NAME, MANAGED, PROXY_LABEL, USE_WAYPOINT, WAYPOINT_FOR};
use tartan_objects::object::{Object, PolicyObjectKind, parse};
use tartan_policy::explain::{DEFAULT_CLIENT_PORT, Explanation, Flow};
use tartan_policy::form::{Endpoint, Kind, NamedPort, PolicyId};
use tartan_policy::mesh::{Addressing, Journey};
use tartan_policy::request::{Certificate, NormalizedRequest, ProxyRequest};
use tartan_policy::request_rules::RequestRules;
use tartan_policy::{CacheInvalidation, PolicyWarning, Rulebook};

type Book = Rulebook<&'static str>;

const WEB: &str = "10.0.0.1";
const FRONTEND: &str = "10.0.0.2";
const GATEWAY: &str = "10.0.0.3";
const OUTSIDE: &str = "192.0.2.1";

/// Returns a local pod in the namespace `shop`. Its service account has the same name as the pod.
fn pod(name: &str, address: &str, labels: &[(&str, &str)]) -> Endpoint {
    let own = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    let own: BTreeMap<String, String> = own.chain([("app".to_owned(), name.to_owned())]).collect();
    Endpoint {
        namespace: "shop".parse().ok(),
        name: name.parse().unwrap(),
        labels: Arc::new(valid_labels(&own)),
        account: name.parse().ok(),
        addresses: [address.parse().unwrap()].into(),
        ports: [NamedPort { name: "http".into(), protocol: 6, port: 8080 }].into(),
        local: true,
        profiles: None,
        has_proxy: labels.iter().any(|(key, _)| *key == PROXY_LABEL),
    }
}

fn put(book: &mut Book, text: &str) {
    for object in parse("test.yaml", text).unwrap_or_else(|error| panic!("{error}:\n{text}")) {
        let Object::Policy(object) = object else { panic!("{object:?}") };
        book.put(object.kind(), &object.name(), Some(Arc::new(object)));
    }
    book.settle();
}

/// Returns a rulebook with the service mesh enabled, the objects in `text`, and the pods `web` (with a proxy) and
/// `frontend`.
fn book(text: &str) -> Book {
    let mut book = Book::default();
    book.set_service_mesh(true);
    book.set_pools(&["10.0.0.0/8".parse().unwrap()], &[]);
    book.set_endpoint(&"web", Some(pod("web", WEB, &[(PROXY_LABEL, "envoy")])));
    book.set_endpoint(&"frontend", Some(pod("frontend", FRONTEND, &[])));
    put(&mut book, text);
    book
}

fn calico_policy(name: &str, spec: &str) -> String {
    let head = "---\napiVersion: projectcalico.org/v3\nkind: NetworkPolicy\n";
    format!("{head}metadata: {{name: {name}, namespace: shop}}\nspec: {spec}\n")
}

fn istio_policy(name: &str, spec: &str) -> String {
    let head = "---\napiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\n";
    format!("{head}metadata: {{name: {name}, namespace: shop}}\nspec: {spec}\n")
}

/// Returns the YAML of a Calico policy with these ingress rules for `web`. Rules with `@` apply to the proxy's port.
fn to_web(rules: &str) -> String {
    let rules = rules.replace('@', "protocol: TCP, destination: {ports: [8080]}");
    calico_policy("web", &format!("{{selector: app == 'web', ingress: [{rules}]}}"))
}

const GET_API: &str = "{action: Allow, @, http: {methods: [GET], paths: [{prefix: /api}]}}";

fn flow(client: &str, port: u16) -> Flow {
    let (client, server) = (client.parse().unwrap(), WEB.parse().unwrap());
    Flow { client, server, protocol: 6, port, client_port: DEFAULT_CLIENT_PORT }
}

fn of(account: &str) -> Certificate {
    Certificate::Of(account.parse().unwrap())
}

fn call(request: &str) -> ProxyRequest {
    let request: HttpRequest = request.parse().unwrap();
    ProxyRequest { http: Some(NormalizedRequest::from(&request)), by_istio: false }
}

fn allows(calls: &RequestRules, request: &str) -> bool {
    calls.evaluate(&call(request)).0 == Verdict::Allow
}

fn explained(book: &Book, client: &str) -> (Verdict, Vec<String>) {
    let Explanation { verdict, allowed_requests: calls, .. } = book.explain(&flow(client, 8080));
    (verdict, calls)
}

#[test]
fn proxy_gets_only_the_rules_that_depend_on_requests() {
    let rules = format!("{{action: Deny, source: {{nets: [192.0.2.0/24]}}}}, {GET_API}");
    let book = book(&to_web(&rules));
    let calls = book.request_rules(&flow(FRONTEND, 8080), &Certificate::None);
    assert!(allows(&calls, "GET /api/x") && !allows(&calls, "POST /api/x") && !allows(&calls, "GET /apix"));
    assert_eq!(calls.describe(), ["GET /api/**"]);
    assert!(!calls.depends_on_client_port());
    let by = |request: &str| {
        let (_, step) = calls.evaluate(&call(request));
        step.map(|step| (step.policy.to_string(), step.rule)).unwrap()
    };
    let policy = "NetworkPolicy shop/web".to_owned();
    assert_eq!(by("GET /api"), (policy.clone(), Some(1)));
    assert_eq!(by("POST /api"), (policy, None), "the tier's default action decides");
    assert_eq!(explained(&book, FRONTEND), (Verdict::Allow, vec!["GET /api/**".to_owned()]));
    assert_eq!(explained(&book, OUTSIDE), (Verdict::Deny, Vec::new()));
    assert_eq!(RequestRules::default().evaluate(&call("GET /")), (Verdict::Allow, None));
}

/// Istio's DENY policies are evaluated after its ALLOW policies. One that does not match the client must not be
/// reported as deciding.
#[test]
fn deciding_rule_is_one_that_matches() {
    let deny = istio_policy("deny-x", "{action: DENY, rules: [{from: [{source: {namespaces: [other]}}]}]}");
    let by = |text: &str| {
        let explanation = book(text).explain(&flow(FRONTEND, 8080));
        assert_eq!(explanation.verdict, Verdict::Allow);
        explanation.decisive.map(|step| step.policy.name.to_string())
    };
    assert_eq!(by(&deny), None);
    let allow = istio_policy("some", "{action: ALLOW, rules: [{from: [{source: {namespaces: [shop]}}]}]}");
    assert_eq!(by(&(deny.clone() + &allow)), Some("some".to_owned()));
    assert_eq!(by(&(deny + &to_web("{action: Allow}"))), Some("web".to_owned()));
}

#[test]
fn rule_allowing_all_requests_lists_no_restrictions() {
    let texts = |rules: &str| {
        let book = book(&to_web(rules));
        book.request_rules(&flow(FRONTEND, 8080), &Certificate::None).describe()
    };
    assert!(texts(&format!("{GET_API}, {{action: Allow}}")).is_empty());
    assert!(texts("{action: Allow, source: {selector: app == 'frontend'}}").is_empty());
    assert_eq!(texts(&format!("{GET_API}, {{action: Deny}}, {{action: Allow}}")), ["GET /api/**"]);
}

#[test]
fn merged_request_rules_must_both_allow() {
    let [mut one, other] = [GET_API, "{action: Allow, @, http: {methods: [GET, POST]}}"].map(|rule| {
        let book = book(&to_web(rule));
        book.request_rules(&flow(FRONTEND, 8080), &Certificate::None)
    });
    assert!(allows(&other, "POST /api"));
    one.extend(other);
    assert!(allows(&one, "GET /api") && !allows(&one, "POST /api") && !allows(&one, "GET /"));
    assert_eq!(one.describe(), ["(GET /api/**) and (GET,POST *)"]);
}

#[test]
fn http_rule_allows_nothing_without_a_proxy_or_a_mesh() {
    let policy = to_web(GET_API);
    let id = PolicyId::of(PolicyObjectKind::CalicoNetworkPolicy, &"shop/web".parse().unwrap());
    let warning = |unasked: &[&str]| {
        let unasked = unasked.iter().map(|pod| (*pod).to_owned()).collect();
        PolicyWarning::NeedsProxy { policy: id.clone(), rules: 1, pods_without_proxy: unasked }
    };
    let mut book = book(&policy);
    assert_eq!(book.warnings(), [warning(&[])]);
    book.set_service_mesh(false);
    book.settle();
    assert_eq!(
        (explained(&book, FRONTEND).0, book.warnings()),
        (Verdict::Deny, vec![warning(&["shop/web"])])
    );
    book.set_service_mesh(true);
    book.settle();
    assert_eq!(explained(&book, FRONTEND).0, Verdict::Allow);
    book.set_endpoint(&"web", Some(pod("web", WEB, &[])));
    assert_eq!(
        (explained(&book, FRONTEND).0, book.warnings()),
        (Verdict::Deny, vec![warning(&["shop/web"])])
    );
}

#[test]
fn external_clients_are_identified_by_certificate() {
    let rule = "{action: Allow, @, source: {serviceAccounts: {names: [frontend]}}}";
    let mut book = book(&to_web(rule));
    let condition = "certificate of (projectcalico.org/namespace == \"shop\" && \
                 projectcalico.org/serviceaccount in {\"frontend\"})";
    assert_eq!(explained(&book, OUTSIDE), (Verdict::Allow, vec![condition.to_owned()]));
    assert_eq!(explained(&book, FRONTEND), (Verdict::Allow, Vec::new()));
    assert_eq!(explained(&book, GATEWAY).0, Verdict::Deny, "the address is in the pod pool");
    let is_allowed = |book: &Book, client: &str, certificate: &Certificate| {
        allows(&book.request_rules(&flow(client, 8080), certificate), "GET /")
    };
    assert!(
        is_allowed(&book, OUTSIDE, &of("shop/frontend")) && !is_allowed(&book, OUTSIDE, &of("jobs/frontend"))
    );
    assert!(
        !is_allowed(&book, OUTSIDE, &Certificate::None) && !is_allowed(&book, GATEWAY, &of("shop/frontend"))
    );
    // A node's address inside the pod pool may be identified by a certificate.
    book.set_pools(&["10.0.0.0/8".parse().unwrap()], &[GATEWAY.parse().unwrap()]);
    assert!(
        is_allowed(&book, GATEWAY, &of("shop/frontend")) && !is_allowed(&book, GATEWAY, &Certificate::None)
    );
}

/// The kernel cannot see whether the Pass rule matches. It must accept the connection if either the next rule or the
/// next tier may allow it.
#[test]
fn kernel_accepts_if_either_outcome_of_a_pass_rule_allows() {
    let accounts =
        "protocol: TCP, destination: {ports: [8080]}, source: {serviceAccounts: {names: [frontend]}}";
    let first = format!(
        "{{tier: first, selector: app == 'web', ingress: [{{action: Pass, {accounts}}}, {{action: Allow}}]}}"
    );
    let tier = "---\napiVersion: projectcalico.org/v3\nkind: Tier\n\
                metadata: {name: first}\nspec: {order: 1}\n";
    let book = book(&[tier, &calico_policy("first", &first), &to_web("{action: Deny}")].concat());
    let is_allowed =
        |certificate: &Certificate| allows(&book.request_rules(&flow(OUTSIDE, 8080), certificate), "GET /");
    assert!(is_allowed(&Certificate::None) && !is_allowed(&of("shop/frontend")));
    assert_eq!(explained(&book, OUTSIDE).0, Verdict::Allow);
    assert_eq!(explained(&book, FRONTEND).0, Verdict::Deny);
}

#[test]
fn istio_and_network_policies_must_both_allow() {
    let from = "from: [{source: {principals: [cluster.local/ns/shop/sa/frontend]}}]";
    let allow = istio_policy(
        "a",
        &format!("{{rules: [{{{from}, to: [{{operation: {{methods: [GET], ports: ['8080']}}}}]}}]}}"),
    );
    let deny = istio_policy("b", "{action: DENY, rules: [{to: [{operation: {paths: [/admin*]}}]}]}");
    let mut book = book(&[&allow, &deny, &to_web(GET_API)].map(String::as_str).concat());
    let calls = |book: &Book| book.request_rules(&flow(FRONTEND, 8080), &Certificate::None);
    assert!(allows(&calls(&book), "GET /api") && !allows(&calls(&book), "GET /"));
    assert_eq!(calls(&book).describe(), ["(GET *) and (not * /admin*, GET /api/**)"]);
    put(&mut book, &to_web("{action: Allow}"));
    let calls = calls(&book);
    assert!(allows(&calls, "GET /") && !allows(&calls, "GET /admin/x") && !allows(&calls, "POST /"));
    assert!(!allows(&calls, "GET /%zz"), "an undecodable path fails closed");
    // A pod with a different service account is denied.
    book.set_endpoint(&"batch", Some(pod("batch", GATEWAY, &[])));
    assert_eq!(explained(&book, GATEWAY).0, Verdict::Deny);
    let udp = Flow { protocol: 17, ..flow(GATEWAY, 8080) };
    assert_eq!(book.explain(&udp).verdict, Verdict::Allow, "Istio's policies apply only to TCP");
}

#[test]
fn istio_only_conditions_are_left_to_istios_proxy() {
    let rule =
        "{when: [{key: 'request.headers[x-user]', values: [admin]}], to: [{operation: {ports: ['8080']}}]}";
    let book = |proxy: &str, action: &str| {
        let mut book = book(&istio_policy("a", &format!("{{action: {action}, rules: [{rule}]}}")));
        book.set_endpoint(&"web", Some(pod("web", WEB, &[(PROXY_LABEL, proxy)])));
        book
    };
    for action in ["ALLOW", "DENY"] {
        let is_allowed = |proxy| {
            allows(&book(proxy, action).request_rules(&flow(FRONTEND, 8080), &Certificate::None), "GET /")
        };
        assert_eq!(["istio", "envoy"].map(is_allowed), [true, false], "{action}");
    }
    let is_closed = |remark: &PolicyWarning| matches!(remark, PolicyWarning::FailsClosed { rules: 1, .. });
    let closed = |book: &Book| book.warnings().iter().any(is_closed);
    assert!(closed(&book("envoy", "ALLOW")) && !closed(&book("istio", "ALLOW")));
}

/// The spec of the policy that makes the waypoint `w` ask the agent.
const ASKS: &str = "{targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: w}], action: CUSTOM, \
    provider: {name: tartan}, rules: [{}]}";

const AMBIENT: (&str, &str) = ("istio.io/dataplane-mode", "ambient");

/// Returns a rulebook with ambient pods, in which `web` uses the waypoint `w`.
fn behind_waypoint(text: &str) -> Book {
    let mut book = book(text);
    book.set_endpoint(&"web", Some(pod("web", WEB, &[AMBIENT, (USE_WAYPOINT, "w")])));
    book.set_endpoint(&"frontend", Some(pod("frontend", FRONTEND, &[AMBIENT])));
    book.set_endpoint(&"w", Some(pod("w", GATEWAY, &[MANAGED, (GATEWAY_NAME, "w"), (WAYPOINT_FOR, "all")])));
    book
}

/// Follows a connection from `frontend` to the address of `web`.
fn journey(book: &Book) -> Explanation {
    Journey::new(book.engine(), Addressing::Pod, None).explain(&flow(FRONTEND, 8080))
}

#[test]
fn only_a_waypoint_that_asks_about_every_request_is_admitted() {
    let by_class = ASKS.replace("Gateway, name: w", "GatewayClass, name: istio-waypoint");
    let by_service = ASKS.replace("group: gateway.networking.k8s.io, kind: Gateway", "kind: Service");
    let dry_run = "shop, annotations: {istio.io/dry-run: 'true'}";
    for (custom, asks) in [
        (istio_policy("c", ASKS), true),
        (istio_policy("c", &by_class).replace("shop", "istio-system"), true),
        (String::new(), false),
        (istio_policy("c", &by_class), false),
        (istio_policy("c", &by_service), false),
        (istio_policy("c", ASKS).replace("shop", "istio-system"), false),
        (istio_policy("c", ASKS).replace("shop", dry_run), false),
        (istio_policy("c", &ASKS.replace("name: w", "name: v")), false),
        (istio_policy("c", &ASKS.replace("tartan", "oauth2-proxy")), false),
        (istio_policy("c", &ASKS.replace("[{}]", "[{to: [{operation: {paths: [/api]}}]}]")), false),
        (istio_policy("c", "{action: CUSTOM, provider: {name: tartan}, rules: [{}]}"), false),
    ] {
        let book = behind_waypoint(&(to_web(GET_API) + &custom));
        let verdicts = [book.explain(&flow(GATEWAY, 15008)).verdict, journey(&book).verdict];
        assert_eq!(verdicts.map(|verdict| verdict == Verdict::Allow), [asks; 2], "{custom}");
        let warns = |it: &PolicyWarning| matches!(it, PolicyWarning::NeedsProxy { pods_without_proxy: pods, .. } if !pods.is_empty());
        assert_eq!(book.warnings().iter().any(warns), !asks, "{custom}");
    }
}

#[test]
fn deleting_the_custom_policy_closes_the_waypoints_tunnels() {
    let mut book = behind_waypoint(&(to_web(GET_API) + &istio_policy("c", ASKS)));
    book.put(PolicyObjectKind::AuthorizationPolicy, &"shop/c".parse().unwrap(), None);
    assert!(book.settle().endpoints.contains("web"));
    assert_eq!(book.explain(&flow(GATEWAY, 15008)).verdict, Verdict::Deny);
}

/// A waypoint enforces Istio's HTTP rules by itself, but no network policy.
#[test]
fn istio_http_rules_do_not_lead_a_waypoint_past_network_policies() {
    let target = "targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: w}]";
    let rules = "[{to: [{operation: {methods: [GET]}}]}, {to: [{operation: {ports: ['9090']}}]}]";
    let spec = format!("{{{target}, rules: {rules}}}");
    let mut book = behind_waypoint(&istio_policy("a", &spec));
    assert_eq!(book.explain(&flow(GATEWAY, 15008)).verdict, Verdict::Allow);
    assert_eq!(journey(&book).allowed_requests, ["GET *"]);
    put(&mut book, &to_web("{action: Allow, source: {selector: app == 'frontend'}}"));
    assert_eq!(book.explain(&flow(GATEWAY, 15008)).verdict, Verdict::Deny);
}

#[test]
fn policy_for_an_ingress_gateway_selects_its_pods() {
    let target = "targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: edge}]";
    let spec = format!("{{{target}, rules: [{{to: [{{operation: {{ports: ['80']}}}}]}}]}}");
    let mut book = book(&(istio_policy("nothing", "{}") + &istio_policy("edge", &spec)));
    for (labels, expected) in [
        ([(GATEWAY_NAME, "edge"), (PROXY_LABEL, "istio")], true),
        ([(GATEWAY_NAME, "edge"), (MANAGED.0, "istio.io-gateway-controller")], true),
        ([(GATEWAY_NAME, "other"), (PROXY_LABEL, "istio")], false),
        ([(GATEWAY_NAME, "edge"), ("vendor", "other")], false),
        ([(GATEWAY_NAME, "edge"), (PROXY_LABEL, "none")], false),
    ] {
        book.set_endpoint(&"web", Some(pod("web", WEB, &labels)));
        let is_open = |port: u16| book.explain(&flow(OUTSIDE, port)).verdict == Verdict::Allow;
        assert_eq!([80, 81].map(is_open), [expected, false], "{labels:?}");
    }
}

#[test]
fn clients_cannot_bypass_a_waypoint() {
    let (managed, controller) = MANAGED;
    let mut book = book(&(to_web(GET_API) + &istio_policy("c", ASKS)));
    book.set_endpoint(&"web", Some(pod("web", WEB, &[])));
    book.set_endpoint(&"w", Some(pod("w", GATEWAY, &[(managed, controller), (GATEWAY_NAME, "w")])));
    let tunnel = |book: &Book, client: &str| book.explain(&flow(client, 15008));
    assert_eq!(tunnel(&book, GATEWAY).verdict, Verdict::Deny);
    let shop: Name = "shop".parse().unwrap();
    let labels = BTreeMap::from([(USE_WAYPOINT.to_owned(), "w".to_owned())]);
    let changes = book.set_namespace(&shop, Some(labels));
    assert!(changes.endpoints.contains("web"), "{changes:?}");
    assert_eq!(book.waypoints(&"web"), ["shop/w".parse().unwrap()]);
    assert_eq!(book.waypoints(&"w"), []);
    assert_eq!(tunnel(&book, GATEWAY).verdict, Verdict::Allow);
    let refused = tunnel(&book, FRONTEND);
    assert_eq!((refused.verdict, refused.decisive.unwrap().policy.kind), (Verdict::Deny, Kind::Waypoint));
    // The waypoint checks the requests that it forwards.
    let calls = book.waypoint_rules(&flow(FRONTEND, 8080), GATEWAY.parse().unwrap(), &Certificate::None);
    assert!(allows(&calls, "GET /api") && !allows(&calls, "GET /"));
    // Without HTTP rules, the tunnel port is treated like any other port.
    put(&mut book, &to_web("{action: Allow}"));
    assert_eq!(tunnel(&book, FRONTEND).verdict, Verdict::Allow);
}

#[test]
fn istio_policy_with_a_selector_sees_the_waypoint_as_the_client() {
    for (account, expected) in [("w", Verdict::Allow), ("frontend", Verdict::Deny)] {
        let source = format!("{{source: {{principals: [cluster.local/ns/shop/sa/{account}]}}}}");
        let policy = istio_policy("a", &format!("{{rules: [{{from: [{source}]}}]}}"));
        let book = behind_waypoint(&(policy + &istio_policy("c", ASKS)));
        assert_eq!(journey(&book).verdict, expected, "{account}");
        let calls = book.waypoint_rules(&flow(FRONTEND, 8080), GATEWAY.parse().unwrap(), &Certificate::None);
        assert!(allows(&calls, "GET /"), "the agent leaves the policy to ztunnel");
    }
}

#[test]
fn http_rule_without_ports_opens_none_beside_a_plain_envoy() {
    let calico = to_web("{action: Allow, http: {methods: [GET]}}");
    let negated =
        to_web("{action: Allow, protocol: TCP, destination: {notPorts: [22]}, http: {methods: [GET]}}");
    for policy in [calico, negated, istio_policy("web", "{rules: [{to: [{operation: {methods: [GET]}}]}]}")] {
        let mut book = book(&policy);
        let warns = |book: &Book| book.warnings().iter().any(|it| matches!(it, PolicyWarning::Hazard { .. }));
        assert_eq!(
            (book.explain(&flow(FRONTEND, 81)).verdict, warns(&book)),
            (Verdict::Deny, true),
            "{policy}"
        );
        book.set_endpoint(&"web", Some(pod("web", WEB, &[(PROXY_LABEL, "istio")])));
        assert_eq!(
            (book.explain(&flow(FRONTEND, 81)).verdict, warns(&book)),
            (Verdict::Allow, false),
            "{policy}"
        );
    }
}

#[test]
fn istio_policies_without_target_refs_skip_waypoints() {
    let (managed, controller) = MANAGED;
    let mut book = book(&istio_policy("nothing", "{}"));
    let mut is_reached = |labels: &[(&str, &str)]| {
        book.set_endpoint(&"w", Some(pod("w", GATEWAY, labels)));
        let to_gateway = Flow { server: GATEWAY.parse().unwrap(), ..flow(FRONTEND, 15008) };
        book.explain(&to_gateway).verdict == Verdict::Allow
    };
    assert!(!is_reached(&[]), "any other pod");
    assert!(is_reached(&[(managed, controller), (GATEWAY_NAME, "w")]));
}

/// A pod can opt out even if its namespace is part of the mesh.
#[test]
fn mesh_wide_policies_skip_pods_that_opt_out() {
    const MODE: &str = "istio.io/dataplane-mode";
    const INJECT: &str = "sidecar.istio.io/inject";
    let mut book = book(&istio_policy("nothing", "{}").replace("shop", "istio-system"));
    let shop: Name = "shop".parse().unwrap();
    for (of_namespace, own, expected) in [
        ((MODE, "ambient"), (MODE, "none"), Verdict::Allow),
        ((MODE, "ambient"), (INJECT, "false"), Verdict::Deny),
        (("istio-injection", "enabled"), (INJECT, "false"), Verdict::Allow),
        (("istio-injection", "enabled"), ("team", "blue"), Verdict::Deny),
        (("team", "blue"), (MODE, "ambient"), Verdict::Deny),
    ] {
        let (key, value) = of_namespace;
        book.set_namespace(&shop, Some(BTreeMap::from([(key.to_owned(), value.to_owned())])));
        book.set_endpoint(&"web", Some(pod("web", WEB, &[own])));
        assert_eq!(explained(&book, FRONTEND).0, expected, "{of_namespace:?} {own:?}");
    }
}

#[test]
fn a_namespaces_policies_skip_pods_that_opt_out() {
    let mut book = book(&istio_policy("nothing", "{}"));
    for label in [("istio.io/dataplane-mode", "none"), ("sidecar.istio.io/inject", "false")] {
        book.set_endpoint(&"web", Some(pod("web", WEB, &[label])));
        assert_eq!(explained(&book, FRONTEND).0, Verdict::Allow, "{label:?}");
        book.set_endpoint(&"web", Some(pod("web", WEB, &[label, (PROXY_LABEL, "envoy")])));
        assert_eq!(explained(&book, FRONTEND).0, Verdict::Deny, "{label:?}");
    }
}

/// istiod has the revision label but no proxy.
#[test]
fn mesh_wide_policies_skip_the_control_plane() {
    let mut book = book(&istio_policy("nothing", "{}").replace("shop", "istio-system"));
    let revision = ("istio.io/rev", "default");
    book.set_endpoint(&"web", Some(pod("web", WEB, &[revision])));
    assert_eq!(book.explain(&flow(FRONTEND, 15012)).verdict, Verdict::Deny);
    book.set_endpoint(&"web", Some(pod("web", WEB, &[revision, ("sidecar.istio.io/inject", "false")])));
    assert_eq!(book.explain(&flow(FRONTEND, 15012)).verdict, Verdict::Allow);
}

#[test]
fn istio_policies_leave_the_sidecar_ports_open() {
    for spec in ["{}", "{action: DENY, rules: [{}]}"] {
        let mut book = book(&istio_policy("a", spec));
        let open = |book: &Book| {
            [15020, 15021, 15090, 15022]
                .map(|port| book.explain(&flow(FRONTEND, port)).verdict == Verdict::Allow)
        };
        assert_eq!(open(&book), [false; 4], "another proxy: {spec}");
        book.set_endpoint(&"web", Some(pod("web", WEB, &[(PROXY_LABEL, "istio")])));
        assert_eq!(open(&book), [true, true, true, false], "{spec}");
        put(&mut book, &to_web("{action: Deny}"));
        assert_eq!(open(&book), [false; 4], "other policies still hold: {spec}");
    }
}

/// In ambient mode, connections to all ports arrive on the HBONE port, and ztunnel then enforces the port conditions.
#[test]
fn istio_port_rules_leave_the_hbone_port_open() {
    for (action, ports) in [("ALLOW", "ports"), ("DENY", "notPorts")] {
        let rule = format!("{{to: [{{operation: {{{ports}: ['8080']}}}}]}}");
        let book = book(&istio_policy("a", &format!("{{action: {action}, rules: [{rule}]}}")));
        let is_reached = |port: u16| book.explain(&flow(FRONTEND, port)).verdict == Verdict::Allow;
        assert_eq!([8080, 8081, 15008].map(is_reached), [true, false, true], "{action}");
    }
}

#[test]
fn service_address_resolves_to_one_backend_per_class() {
    let spec = "{clusterIP: 10.96.0.7, selector: {tier: web}, ports: [{port: 80, targetPort: http}]}";
    let head = "apiVersion: v1\nkind: Service\nmetadata: {name: web, namespace: shop}";
    let mut book = book(&to_web(GET_API));
    let address = |text: &str| text.parse::<SocketAddr>().unwrap();
    assert_eq!(book.service_backends(address("10.96.0.7:80")), None);
    put(&mut book, &format!("{head}\nspec: {spec}\n"));
    assert_eq!(book.service_backends(address("10.96.0.7:80")), None, "the Service has no backends");
    for (key, name, number) in [("web", "web", 1), ("web2", "web", 4), ("other", "other", 5)] {
        let at = format!("10.0.0.{number}");
        book.set_endpoint(&key, Some(pod(name, &at, &[(PROXY_LABEL, "envoy"), ("tier", "web")])));
    }
    let behind = book.service_backends(address("10.96.0.7:80")).unwrap();
    assert_eq!(behind.len(), 2, "the policies distinguish two classes: {behind:?}");
    assert!(behind.iter().all(|server| server.port() == 8080) && behind.contains(&address("10.0.0.5:8080")));
    assert_eq!(book.service_backends(address("10.96.0.7:81")), None);
}

#[test]
fn changes_invalidate_cached_proxy_answers() {
    let mut book = book(&to_web(GET_API));
    assert_eq!(book.take_invalidation(), CacheInvalidation::All);
    assert!(book.take_invalidation().is_empty());
    put(&mut book, &to_web(GET_API));
    assert!(book.take_invalidation().is_empty(), "the policy is unchanged");
    let moved = pod("frontend", GATEWAY, &[]);
    book.set_endpoint(&"frontend", Some(moved.clone()));
    book.set_endpoint(&"frontend", Some(moved));
    let both: Vec<IpAddr> = [FRONTEND, GATEWAY].map(|address| address.parse().unwrap()).into();
    assert_eq!(book.take_invalidation(), CacheInvalidation::Addresses(both.into_iter().collect()));
    // Changing only an HTTP condition leaves the kernel's rules unchanged, but invalidates all cached answers.
    let post = GET_API.replace("GET", "POST");
    for object in parse("test.yaml", &to_web(&post)).unwrap() {
        let Object::Policy(object) = object else { panic!("{object:?}") };
        book.put(object.kind(), &object.name(), Some(Arc::new(object)));
    }
    assert!(book.settle().is_empty());
    assert_eq!(book.take_invalidation(), CacheInvalidation::All);
}
