//! Replays the answers that real requests got in a cluster with Istio. `tests/istio/README.md` describes the trial.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_model::Verdict;
use tartan_objects::core_v1::PodObject;
use tartan_objects::http::HttpRequest;
use tartan_objects::istio::{PROXY_LABEL, has_proxy};
use tartan_objects::label::texts;
use tartan_objects::object::{Object, PolicyObjectKind, parse};
use tartan_oracle::reference::{self, Cluster, request_verdict};
use tartan_policy::explain::{DEFAULT_CLIENT_PORT, Enforcer, Explanation, Flow};
use tartan_policy::mesh::{Addressing, Journey};
use tartan_policy::request::{Certificate, NormalizedRequest, ProxyRequest};

use crate::tables::{Book, Tables, load_cluster};

const CLUSTER: &str = include_str!("../istio/cluster.yaml");
const CASES: &str = include_str!("../istio/cases.txt");
const ANSWERS: &str = include_str!("../istio/answers.txt");

const SERVERS: [&str; 4] = ["amb", "way", "svc", "side"];
const CLIENTS: [&str; 6] =
    ["amb/frontend", "amb/other", "way/frontend", "side/frontend", "plain/client", GATEWAY];
const GATEWAY: &str = "edge/edge";
/// The Service's port if the request goes to the Service, the pod's port, and the request unless it is plain TCP.
const REQUESTS: [(Option<u16>, u16, Option<&str>); 5] = [
    (Some(80), 8080, Some("GET /orders")),
    (Some(80), 8080, Some("DELETE /admin")),
    (Some(5432), 5432, None),
    (None, 8080, Some("GET /orders")),
    (None, 5432, None),
];
const ASKS: &str = "{targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: waypoint}], action: CUSTOM, \
    provider: {name: tartan}, rules: [{}]}";

/// One line of the answers.
struct Run {
    case: &'static str,
    mode: &'static str,
    /// One character for each client, server and request.
    answers: String,
}

/// One connection of a request. A request through the gateway has two.
pub(crate) struct Leg {
    pub(crate) flow: Flow,
    addressing: Addressing,
    http: Option<HttpRequest>,
}

fn runs() -> Vec<Run> {
    let run = |line: &'static str| {
        let mut words = line.split_whitespace();
        Run { case: words.next().unwrap(), mode: words.next().unwrap(), answers: words.collect() }
    };
    ANSWERS.lines().map(run).collect()
}

/// Returns the policies of a case, each as a kind, a namespace and a spec.
pub(crate) fn policies_of(case: &str) -> Vec<[&'static str; 3]> {
    let (_, rest) = CASES.split_once(&format!("[{case}]\n")).unwrap();
    let lines = rest.lines().take_while(|line| !line.is_empty());
    lines.map(|line| Vec::from_iter(line.splitn(3, ' ')).try_into().unwrap()).collect()
}

/// Returns the YAML of the trial's cluster with these policies. If `is_asking`, both waypoints ask the agent.
pub(crate) fn manifests(policies: &[[&str; 3]], is_asking: bool) -> String {
    let asking = [["istio", "way", ASKS], ["istio", "ops", ASKS]];
    let mut text = CLUSTER.to_owned();
    for (number, [kind, namespace, spec]) in
        policies.iter().chain(asking.iter().filter(|_| is_asking)).enumerate()
    {
        let head = match *kind {
            "kubernetes" => "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy",
            "calico" => "apiVersion: projectcalico.org/v3\nkind: NetworkPolicy",
            _ => "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy",
        };
        for namespace in if *namespace == "*" { SERVERS.as_slice() } else { std::slice::from_ref(namespace) }
        {
            text += &format!(
                "---\n{head}\nmetadata: {{name: p{number}, namespace: {namespace}}}\nspec: {spec}\n"
            );
        }
    }
    text
}

pub(crate) fn cluster(policies: &[[&str; 3]], is_asking: bool) -> Cluster {
    let text = manifests(policies, is_asking);
    let mut cluster =
        Cluster { service_mesh: true, pools: vec!["10.244.0.0/16".parse().unwrap()], ..Cluster::default() };
    for object in parse("trial.yaml", &text).unwrap() {
        match object {
            Object::Namespace(it) => {
                drop(cluster.namespaces.insert(it.metadata.name, texts(&it.metadata.labels)))
            }
            Object::NetworkPolicy(policy) => cluster.policies.push(policy),
            Object::Policy(object) => cluster.objects.push(object),
            Object::Pod(pod) => {
                let PodObject { labels, service_account, .. } = PodObject::from(pod.clone());
                cluster.pods.push(reference::Pod {
                    name: pod.metadata.full_name().parse().unwrap(),
                    node: "n1".parse().unwrap(),
                    has_proxy: has_proxy(&labels),
                    labels: texts(&labels),
                    addresses: pod.status.addresses,
                    ports: Vec::new(),
                    account: service_account,
                });
            }
            other => panic!("{other:?}"),
        }
    }
    cluster
}

pub(crate) fn address(cluster: &Cluster, pod: &str) -> IpAddr {
    cluster.pods.iter().find(|it| it.name.to_string() == pod).unwrap().addresses[0]
}

/// Returns a description and the connections of each request, in the order of the answers.
pub(crate) fn requests(cluster: &Cluster) -> Vec<(String, Vec<Leg>)> {
    let flow = |client: &str, server: &str, port| {
        let [client, server] = [client, server].map(|pod| address(cluster, pod));
        Flow { client, server, protocol: 6, port, client_port: DEFAULT_CLIENT_PORT }
    };
    let mut all = Vec::new();
    for (client, namespace) in
        CLIENTS.into_iter().flat_map(|client| SERVERS.map(|namespace| (client, namespace)))
    {
        let server = format!("{namespace}/web");
        for (service_port, port, http) in
            REQUESTS.into_iter().take(if client == GATEWAY { 2 } else { REQUESTS.len() })
        {
            let addressing = service_port
                .map_or(Addressing::Pod, |port| Addressing::Service(server.parse().unwrap(), port));
            let (name, http) = (
                format!("{client} to {server}:{port} by {addressing:?}, {http:?}"),
                http.map(|it| it.parse().unwrap()),
            );
            let mut legs = vec![Leg { flow: flow(client, &server, port), addressing, http }];
            if client == GATEWAY {
                legs.push(Leg {
                    flow: flow("plain/client", GATEWAY, 80),
                    addressing: Addressing::Pod,
                    http: legs[0].http.clone(),
                });
            }
            all.push((name, legs));
        }
    }
    all
}

/// Calls `check` with every request of the runs with `serviceMesh`, and with true if the request has succeeded.
fn replay<S>(prepare: impl Fn(&Run, &Cluster) -> S, check: impl Fn(&S, &[Leg], bool) -> bool) {
    let (mut wrong, mut count) = (Vec::new(), 0);
    for run in runs().iter().filter(|run| run.mode != "off") {
        let cluster = cluster(&policies_of(run.case), run.mode == "asking");
        let (state, requests) = (prepare(run, &cluster), requests(&cluster));
        assert_eq!(requests.len(), run.answers.len(), "{}", run.case);
        for ((name, legs), answer) in requests.iter().zip(run.answers.chars()) {
            if !check(&state, legs, answer == '+') {
                wrong.push(format!("{} {}: {name} got {answer}", run.case, run.mode));
            }
        }
        count += 1;
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(count >= 60, "{count}");
}

pub(crate) fn explain(book: &Book, leg: &Leg) -> Explanation {
    // No condition on HTTP allows a connection of another protocol, just as none allows an unknown method and path.
    let other = HttpRequest { method: String::new(), path: String::new(), host: String::new() };
    let request = NormalizedRequest::from(leg.http.as_ref().unwrap_or(&other));
    Journey::new(book.engine(), leg.addressing.clone(), Some(request)).explain(&leg.flow)
}

#[test]
fn explanations_agree_with_every_answer() {
    let is_allowed =
        |book: &Book, legs: &[Leg]| legs.iter().all(|leg| explain(book, leg).verdict == Verdict::Allow);
    replay(
        |_, cluster| load_cluster(cluster, None),
        |book, legs, has_succeeded| is_allowed(book, legs) == has_succeeded,
    );
}

/// Returns a function that is true for the connections which the network policies allow as written, by the reference evaluator.
pub(crate) fn allowed_as_written(cluster: &Cluster) -> impl Fn(&Leg) -> bool + use<> {
    let mut cluster = cluster.clone();
    cluster.objects.retain(|object| object.kind() != PolicyObjectKind::AuthorizationPolicy);
    // The reference follows no connection through a waypoint, so each pod checks its own requests.
    for pod in &mut cluster.pods {
        pod.has_proxy = true;
        pod.labels.insert(PROXY_LABEL.into(), "istio".into());
    }
    move |leg| {
        request_verdict(&cluster, &reference_flow(&leg.flow), leg.http.as_ref(), None) == Verdict::Allow
    }
}

#[test]
fn only_a_rule_for_the_tunnel_lets_a_denied_request_succeed() {
    let prepare = |run: &Run, cluster: &Cluster| {
        (allowed_as_written(cluster), policies_of(run.case).iter().any(|[.., spec]| spec.contains("15008")))
    };
    replay(prepare, |(is_allowed, names_tunnel), legs, has_succeeded| {
        !has_succeeded || *names_tunnel || legs.iter().all(is_allowed)
    });
}

/// Follows each request through the compiled tables and the answers to proxies, which do not share the code of explanations.
#[test]
fn tartan_blocks_exactly_the_requests_that_istio_does_not_explain() {
    let prepare = |_: &Run, cluster: &Cluster| {
        let book = load_cluster(cluster, None);
        (Tables::of(&book), book)
    };
    replay(prepare, |(tables, book), legs, has_succeeded| {
        let passes = |leg: &Leg| {
            let route = Journey::new(book.engine(), leg.addressing.clone(), None).route(&leg.flow).unwrap();
            let call = ProxyRequest { http: leg.http.as_ref().map(NormalizedRequest::from), by_istio: false };
            let mut checks = Vec::new();
            if let Some(waypoint) = route.waypoint.as_ref().filter(|waypoint| waypoint.asks) {
                checks.push(book.waypoint_rules(&leg.flow, waypoint.address, &Certificate::None));
            }
            if route.has_sidecar {
                checks.push(book.request_rules(&route.arriving(&leg.flow), &Certificate::None));
            }
            [route.first_hop(&leg.flow), route.last_hop(&leg.flow)]
                .iter()
                .all(|hop| tables.allows(&reference_flow(hop)))
                && checks.iter().all(|rules| rules.evaluate(&call).0 == Verdict::Allow)
        };
        let is_denied_by_istio = |leg: &Leg| {
            let Explanation { verdict, decisive, .. } = explain(book, leg);
            verdict == Verdict::Deny
                && decisive.and_then(|step| step.hop).is_some_and(|hop| hop.by == Enforcer::Istio)
        };
        legs.iter().all(passes) == has_succeeded || !has_succeeded && legs.iter().any(is_denied_by_istio)
    });
}

/// This guards the recording itself, on which the other tests rest.
#[test]
fn service_mesh_support_changes_no_answer_of_istios_own_policies() {
    let successes = |run: &Run| Vec::from_iter(run.answers.chars().map(|answer| answer == '+'));
    let (alone, others): (Vec<Run>, Vec<Run>) = runs().into_iter().partition(|run| run.mode == "off");
    let alone: BTreeMap<&str, Vec<bool>> = alone.iter().map(|run| (run.case, successes(run))).collect();
    for run in others.iter().filter(|run| policies_of(run.case).iter().all(|[kind, ..]| *kind == "istio")) {
        assert_eq!(alone[run.case], successes(run), "{} {}", run.case, run.mode);
    }
}

pub(crate) fn reference_flow(
    &Flow { client, server, protocol, port, client_port }: &Flow,
) -> reference::Flow {
    reference::Flow { from: client, to: server, protocol, port, client_port }
}
