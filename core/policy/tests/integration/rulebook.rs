//! Tests the rulebook with specific policy objects: the compiled result, the verdicts and the warnings.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde_json::json;
use tartan_model::{Name, ObjectName, PolicyName, Stage, StageVerdict, Verdict};
use tartan_objects::endpoint::valid_labels;
use tartan_objects::object::{Object, PolicyObject, PolicyObjectKind, parse};
use tartan_objects::service::Backend;
use tartan_policy::explain::{DEFAULT_CLIENT_PORT, Explanation, Flow};
use tartan_policy::form::{Action, Endpoint, Kind, NamedPort, PolicyId};
use tartan_policy::{Changes, Identity, PeerSetView, PolicyWarning, Rulebook, host_endpoint};

type Book = Rulebook<&'static str>;

const TCP: u8 = 6;
const UDP: u8 = 17;

/// Returns the YAML of a Calico object. `metadata` is given without braces, as in `name: web`.
fn object(kind: &str, metadata: &str, spec: &str) -> String {
    format!("---\napiVersion: projectcalico.org/v3\nkind: {kind}\nmetadata: {{{metadata}}}\nspec: {spec}\n")
}

fn global(name: &str, spec: &str) -> String {
    object("GlobalNetworkPolicy", &format!("name: {name}"), spec)
}

/// Returns the YAML of a GlobalNetworkPolicy with this selector and these ingress rules.
fn ingress_policy(name: &str, selector: &str, rules: &str) -> String {
    global(name, &format!("{{selector: {selector}, ingress: [{rules}]}}"))
}

fn objects(text: &str) -> Vec<Object> {
    if text.is_empty() {
        return Vec::new();
    }
    parse("test.yaml", text).unwrap_or_else(|error| panic!("{error}:\n{text}"))
}

fn put(book: &mut Book, text: &str) -> Changes<&'static str> {
    for object in objects(text) {
        match object {
            Object::Policy(object) => book.put(object.kind(), &object.name(), Some(Arc::new(object))),
            Object::NetworkPolicy(policy) => {
                let (namespace, name) = (policy.metadata.namespace.clone(), policy.metadata.name.clone());
                book.put_network_policy(&PolicyName { namespace, name }, Some(Arc::new(policy)));
            }
            other => panic!("{other:?}"),
        }
    }
    book.settle()
}

fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(name: &str) -> T {
    name.parse().unwrap()
}

fn at(address: &str) -> IpAddr {
    name(address)
}

fn pod(app: &str, address: &str, local: bool) -> Endpoint {
    Endpoint {
        namespace: Some(name("x")),
        name: name(app),
        labels: Arc::new(valid_labels(&[("app".to_owned(), app.to_owned())].into())),
        account: None,
        addresses: [at(address)].into(),
        ports: [NamedPort { name: "web".into(), protocol: TCP, port: 8080 }].into(),
        local,
        profiles: None,
        has_proxy: false,
    }
}

/// Returns a rulebook with the objects in `text` and two local pods: `a` at 10.0.0.1 and `b` at 10.0.0.2.
fn book(text: &str) -> Book {
    let mut book = Book::default();
    book.set_endpoint(&"a", Some(pod("a", "10.0.0.1", true)));
    book.set_endpoint(&"b", Some(pod("b", "10.0.0.2", true)));
    put(&mut book, text);
    book
}

fn explain(book: &Book, from: &str, to: &str, protocol: u8, port: u16) -> Explanation {
    let (client, server) = (at(from), at(to));
    book.explain(&Flow { client, server, protocol, port, client_port: DEFAULT_CLIENT_PORT })
}

fn allows(book: &Book, from: &str, to: &str, port: u16) -> bool {
    explain(book, from, to, TCP, port).verdict == Verdict::Allow
}

fn identity<'a>(book: &'a Book, pod: &'static str) -> &'a Identity {
    let [ingress, _] = book.engine().identities_of(&pod);
    book.engine().identity(ingress.unwrap()).unwrap()
}

fn peers<'a>(book: &'a Book, pod: &'static str) -> PeerSetView<'a> {
    book.engine().peer_set(identity(book, pod).otherwise).unwrap()
}

/// Returns the IDs of the address sets that a peer set looks up, in order.
fn address_set_ids(peers: PeerSetView<'_>) -> Vec<u64> {
    peers.tiers.iter().flat_map(|tier| &tier.steps).filter_map(|(set, _)| set.address_set()).collect()
}

fn network_set(name: &str, labels: &str, nets: &str) -> String {
    object("GlobalNetworkSet", &format!("name: {name}, labels: {labels}"), &format!("{{nets: {nets}}}"))
}

#[test]
fn network_set_update_changes_one_shared_address_set() {
    let rule = "{action: Allow, source: {selector: role == 'office'}}";
    let nets: Vec<String> = (0..200).map(|at| format!("192.168.{at}.0/25")).collect();
    let rules = format!("{{action: Deny, source: {{nets: [10.0.0.0/8]}}}}, {rule}");
    let mut book =
        book(&[ingress_policy("a", "app == 'a'", rule), ingress_policy("b", "app == 'b'", &rules)].concat());
    assert!(peers(&book, "a").tiers.is_empty(), "nothing has this label");
    let office = |nets: &[String]| network_set("office", "{role: office}", &format!("[{}]", nets.join(", ")));
    let changes = put(&mut book, &office(&nets));
    assert_eq!((changes.peer_sets.len(), changes.identities.len()), (2, 0), "{changes:?}");
    let (of_a, of_b) = (address_set_ids(peers(&book, "a")), address_set_ids(peers(&book, "b")));
    assert_eq!(of_a, of_b[1..]);
    assert!(allows(&book, "192.168.7.7", "10.0.0.1", 80) && !allows(&book, "192.168.7.200", "10.0.0.1", 80));

    let changes = put(&mut book, &office(&[&nets[..], &["203.0.113.0/24".to_owned()]].concat()));
    let expected = Changes { address_sets: of_a.iter().copied().collect(), ..book.settle() };
    assert_eq!(changes, expected);
    let ranges = book.engine().address_set(of_a[0]).unwrap();
    assert_eq!(ranges.len(), 201);
    assert!(allows(&book, "203.0.113.9", "10.0.0.1", 80));

    book.put(PolicyObjectKind::GlobalNetworkSet, &name("office"), None);
    book.settle();
    assert!(peers(&book, "a").tiers.is_empty());
    assert!(book.engine().address_set(of_a[0]).is_none());
}

#[test]
fn many_peers_are_merged_into_one_address_set() {
    let steps = |number: usize| {
        let mut text = String::new();
        for at in 0..number {
            text += &network_set(&format!("s{at}"), &format!("{{s{at}: ''}}"), &format!("[192.0.2.{at}]"));
            let rule = format!("{{action: Allow, source: {{selector: has(s{at})}}}}");
            text += &global(&format!("p{at}"), &format!("{{ingress: [{rule}]}}"));
        }
        address_set_ids(peers(&book(&text), "a")).len()
    };
    assert_eq!([1, 8, 9, 40].map(steps), [1, 8, 1, 1]);
}

#[test]
fn tiers_are_merged_unless_a_rule_passes() {
    let allow = "{action: Allow, source: {selector: role == 'office'}}";
    let tiers = |rules: &str| {
        let mut text = network_set("office", "{role: office}", "[192.0.2.0/24]");
        for at in 0..3 {
            let spec = format!("{{order: {at}, defaultAction: Pass}}");
            text += &object("Tier", &format!("name: t{at}"), &spec);
            text += &global(&format!("p{at}"), &format!("{{tier: t{at}, ingress: [{rules}]}}"));
        }
        peers(&book(&text), "a").tiers.len()
    };
    let pass = "{action: Pass, source: {selector: role == 'office', nets: [192.0.2.7]}}";
    assert_eq!([tiers(allow), tiers(&format!("{pass}, {allow}"))], [1, 3]);
}

#[test]
fn pod_in_a_network_set_matches_the_labels_of_both() {
    let policy = |rules: &str| ingress_policy("p", "app == 'a'", rules);
    let nets = network_set("pods", "{role: pods}", "[10.0.0.0/24]");
    let allow = |source: &str| format!("{{action: Allow, source: {source}}}");
    let reaches = |source: &str| {
        let book = book(&[policy(&allow(source)), nets.clone()].concat());
        let [id, _] = book.engine().identities_of(&"a");
        let peers = book.engine().identity(id.unwrap()).unwrap().otherwise;
        let is_known = allows(&book, "10.0.0.2", "10.0.0.1", 80);
        let entry = book.engine().peer_set_entry(peers, at("10.0.0.2"));
        assert!(entry.is_none_or(|verdict| (verdict == StageVerdict::Allow) == is_known), "{source}");
        (is_known, allows(&book, "10.0.0.9", "10.0.0.1", 80), allows(&book, "192.0.2.1", "10.0.0.1", 80))
    };
    assert_eq!(reaches("{selector: role == 'pods'}"), (true, true, false));
    assert_eq!(reaches("{selector: app == 'b'}"), (true, false, false));
    assert_eq!(reaches("{notSelector: app == 'b'}"), (false, true, true));
    assert_eq!(reaches("{notSelector: role == 'pods'}"), (false, false, true));
    assert_eq!(reaches("{selector: role == 'pods', notSelector: app == 'b'}"), (true, true, false));
    assert_eq!(reaches("{selector: all()}"), (true, true, false));
}

/// As in Calico, a pod's named port does not match through the labels of a network set that contains the pod.
#[test]
fn named_port_must_belong_to_the_selected_endpoint() {
    let nets = network_set("pods", "{role: pods}", "[10.0.0.0/24]");
    let reaches = |to: &str| {
        let rule = format!("{{action: Allow, protocol: TCP, destination: {to}}}");
        let policy = global("p", &format!("{{selector: app == 'a', egress: [{rule}]}}"));
        let book = book(&[policy, nets.clone()].concat());
        let [_, egress] = book.engine().identities_of(&"a");
        let identity = book.engine().identity(egress.unwrap()).unwrap();
        let web = identity.classes.iter().find(|class| (class.first..=class.last).contains(&8080));
        let entry =
            book.engine().peer_set_entry(web.map_or(identity.otherwise, |class| class.peers), at("10.0.0.2"));
        let ports = [80, 8080].map(|port| allows(&book, "10.0.0.1", "10.0.0.2", port));
        assert!(entry.is_none_or(|verdict| (verdict == StageVerdict::Allow) == ports[1]), "{to}");
        ports
    };
    assert_eq!(reaches("{selector: role == 'pods', ports: [web]}"), [false, false]);
    assert_eq!(reaches("{selector: role == 'pods', ports: [web, 80]}"), [true, false]);
    assert_eq!(reaches("{selector: app == 'b', ports: [web]}"), [false, true]);
    assert_eq!(reaches("{selector: role == 'pods', notPorts: [web]}"), [true, true]);
    assert_eq!(reaches("{selector: app == 'b', notPorts: [web]}"), [true, false]);
}

#[test]
fn tiers_are_evaluated_in_order() {
    let rules = "{action: Pass, source: {nets: [192.0.2.0/24]}}, {action: Allow}";
    let early = global("early", &format!("{{tier: early, ingress: [{rules}]}}"));
    let late = global("late", "{tier: late, order: 1, ingress: [{action: Deny}]}");
    let mut book = book(&[late, early].concat());
    assert!(!allows(&book, "192.0.2.1", "10.0.0.1", 80));
    let missing = |tier: &str| {
        let policy = PolicyId::of(PolicyObjectKind::GlobalNetworkPolicy, &name(tier));
        PolicyWarning::MissingTier { tier: tier.into(), policies: vec![policy] }
    };
    assert_eq!(book.warnings(), [missing("early"), missing("late")]);
    let tier = |name: &str, spec: &str| object("Tier", &format!("name: {name}"), spec);
    put(&mut book, &[tier("late", "{order: 20}"), tier("early", "{order: 10}")].concat());
    assert!(book.warnings().is_empty());
    assert!(!allows(&book, "192.0.2.1", "10.0.0.1", 80) && allows(&book, "203.0.113.1", "10.0.0.1", 80));
    // Reverse the order of the tiers.
    put(&mut book, &tier("late", "{order: 5}"));
    assert!(!allows(&book, "203.0.113.1", "10.0.0.1", 80));
    // Kubernetes NetworkPolicies are in the tier `default`, which earlier releases could reorder too.
    let isolated = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
                    metadata: {name: p, namespace: x}\nspec: {podSelector: {matchLabels: {app: b}}}\n";
    put(&mut book, &[isolated, &tier("late", "{order: 30}")].concat());
    let stored = r#"{"apiVersion": "projectcalico.org/v3", "kind": "Tier", "metadata": {"name": "default"}, "spec": {"order": 1}}"#;
    let stored = PolicyObject::from_stored(PolicyObjectKind::Tier, stored.as_bytes()).unwrap();
    book.put(PolicyObjectKind::Tier, &name("default"), Some(Arc::new(stored)));
    book.settle();
    assert!(matches!(book.warnings()[..], [PolicyWarning::Hazard { .. }]));
    assert!(!allows(&book, "203.0.113.1", "10.0.0.2", 80) && allows(&book, "203.0.113.1", "10.0.0.1", 80));
}

#[test]
fn the_default_tier_without_an_order_stays_before_the_baseline() {
    let baseline = global("baseline", "{tier: kube-baseline, ingress: [{action: Allow}]}");
    let closed = global("closed", "{ingress: [{action: Deny}]}");
    let book = book(&[baseline, closed, object("Tier", "name: default", "{}")].concat());
    assert!(!allows(&book, "203.0.113.1", "10.0.0.1", 80));
}

#[test]
fn http_rules_without_a_mesh_match_nothing_and_warn() {
    let rules = "[{action: Allow, http: {methods: [GET]}}, {action: Allow, protocol: UDP}]";
    let book = book(&global("p", &format!("{{ingress: {rules}}}")));
    let policy = PolicyId::of(PolicyObjectKind::GlobalNetworkPolicy, &name("p"));
    let pods_without_proxy = vec!["x/a".to_owned(), "x/b".to_owned()];
    assert_eq!(book.warnings(), [PolicyWarning::NeedsProxy { policy, rules: 1, pods_without_proxy }]);
    let explanation = explain(&book, "10.0.0.2", "10.0.0.1", TCP, 80);
    let steps: Vec<(Option<usize>, Option<Action>, bool)> =
        explanation.steps.iter().map(|step| (step.rule, step.action, step.needs_proxy)).collect();
    let expected = [(Some(0), None, true), (Some(1), None, false), (None, Some(Action::Deny), false)];
    assert_eq!((explanation.verdict, &steps[..]), (Verdict::Deny, &expected[..]));
    assert_eq!(explain(&book, "10.0.0.2", "10.0.0.1", UDP, 53).verdict, Verdict::Allow);
}

#[test]
fn only_reachable_log_rules_enable_logging() {
    let is_logged = |rules: &str| {
        let book = book(&global("p", &format!("{{ingress: {rules}}}")));
        let identity = identity(&book, "a");
        let of_class = identity.classes.iter().map(|class| class.peers);
        let all = [identity.otherwise].into_iter().chain(of_class);
        all.map(|id| book.engine().peer_set(id).unwrap().is_logged).collect::<Vec<_>>()
    };
    assert_eq!(is_logged("[{action: Log}, {action: Allow}]"), [true]);
    assert_eq!(is_logged("[{action: Allow}, {action: Log}]"), [false]);
    let port = "protocol: TCP, destination: {ports: [80]}";
    assert_eq!(is_logged(&format!("[{{action: Log, {port}}}, {{action: Allow}}]")), [false, true]);
}

#[test]
fn staged_policies_apply_only_in_the_staged_rulebook() {
    let policy = |kind: &str, name: &str, spec: &str| object(kind, &format!("name: {name}"), spec);
    let allow = "ingress: [{action: Allow}]";
    let shut = global("shut", "{order: 2, ingress: [{action: Deny}]}");
    let mut book = book(&[global("open", &format!("{{order: 1, {allow}}}")), shut].concat());
    assert!(book.staged().is_none());
    put(&mut book, &policy("StagedGlobalNetworkPolicy", "open", "{stagedAction: Ignore}"));
    assert!(book.staged().is_none());
    put(&mut book, &policy("StagedGlobalNetworkPolicy", "open", "{stagedAction: Delete}"));
    let staged = book.staged().unwrap();
    assert!(allows(&book, "10.0.0.2", "10.0.0.1", 80) && !allows(&staged, "10.0.0.2", "10.0.0.1", 80));
    let instead = "{order: 1, ingress: [{action: Deny, source: {nets: [192.0.2.0/24]}}, {action: Allow}]}";
    put(&mut book, &policy("StagedGlobalNetworkPolicy", "open", instead));
    let staged = book.staged().unwrap();
    assert!(allows(&staged, "10.0.0.2", "10.0.0.1", 80) && allows(&book, "192.0.2.1", "10.0.0.1", 80));
    let explanation = explain(&staged, "192.0.2.1", "10.0.0.1", TCP, 80);
    let kind = Kind::Object(PolicyObjectKind::StagedGlobalNetworkPolicy);
    assert_eq!((explanation.verdict, explanation.decisive.unwrap().policy.kind), (Verdict::Deny, kind));
}

#[test]
fn service_rules_follow_backend_changes() {
    let web = "{action: Allow, destination: {services: {name: web, namespace: x}}}";
    let of_web = "{action: Allow, source: {services: {name: web, namespace: x}}}";
    let service = "apiVersion: v1\nkind: Service\nmetadata: {name: web, namespace: x}\n\
                   spec: {selector: {app: b}, ports: [{port: 80, targetPort: web}]}\n";
    let sends = global("p", &format!("{{selector: app == 'a', egress: [{web}]}}"));
    let mut book = book(&[sends, ingress_policy("q", "app == 'a'", of_web)].concat());
    assert!(!allows(&book, "10.0.0.1", "10.0.0.2", 8080), "there is no such Service");
    put(&mut book, service);
    let reaches = |book: &Book| {
        let ports = [80, 8080, 9090].map(|port| allows(book, "10.0.0.1", "10.0.0.2", port));
        (ports, allows(book, "10.0.0.1", "192.0.2.1", 9090), allows(book, "192.0.2.1", "10.0.0.1", 80))
    };
    assert_eq!(reaches(&book), ([false, true, false], false, false));
    assert!(allows(&book, "10.0.0.2", "10.0.0.1", 80));
    let backend = |address: &str, port| Backend { address: at(address), protocol: TCP, port: Some(port) };
    let known = vec![backend("10.0.0.2", 9090), backend("192.0.2.1", 9090)];
    let web: ObjectName = name("x/web");
    book.put_backends(&web, Some(known.clone()));
    book.settle();
    assert_eq!(reaches(&book), ([false, false, true], true, true));
    // Adding a backend on an existing port changes only address sets.
    book.put_backends(&web, Some([known, vec![backend("192.0.2.2", 9090)]].concat()));
    let changes = book.settle();
    assert!(changes.identities.is_empty() && changes.peer_sets.is_empty(), "{changes:?}");
    assert!(!changes.address_sets.is_empty() && allows(&book, "10.0.0.1", "192.0.2.2", 9090));
    // User-written selectors never match the internal network sets that hold Service backends.
    put(&mut book, &ingress_policy("r", "app == 'b'", "{action: Allow, source: {selector: all()}}"));
    assert!(!allows(&book, "192.0.2.1", "10.0.0.2", 80));
    book.put_backends(&web, None);
    book.settle();
    assert_eq!(reaches(&book).0, [false, true, false]);
}

/// Returns a rulebook with the objects in `text` and the local host endpoint `n1-eth0`, built from `spec`.
fn with_host(spec: &str, text: &str) -> Book {
    let mut book = book(text);
    let host = object("HostEndpoint", "name: n1-eth0, labels: {role: node}", spec);
    put(&mut book, &host);
    for object in objects(&host) {
        let Object::Policy(PolicyObject::HostEndpoint(host)) = object else { panic!("another object") };
        let endpoint = host_endpoint(&host.spec, &host.metadata.labels, &[], true);
        book.set_endpoint(&"n1", Some(Endpoint { name: host.metadata.name.clone(), ..endpoint }));
    }
    book.settle();
    book
}

const HOST: &str = "{node: n1, interfaceName: eth0, expectedIPs: [192.0.2.10]}";

#[test]
fn host_endpoint_denies_by_default() {
    let book = with_host(HOST, "");
    let explanation = explain(&book, "192.0.2.1", "192.0.2.10", TCP, 80);
    let last = explanation.decisive.unwrap();
    assert_eq!((explanation.verdict, last.rule), (Verdict::Deny, None));
    assert_eq!(last.policy.to_string(), "HostEndpoint n1-eth0");
    let stages: BTreeSet<Stage> = book.engine().host_identities(&"n1").iter().map(|one| one.stage).collect();
    assert_eq!(stages, BTreeSet::from([Stage::Local]));
    assert!(!allows(&book, "192.0.2.10", "192.0.2.1", 80));

    let with_profiles = |profiles: &str, text: &str| {
        with_host(&HOST.replace('}', &format!(", profiles: [{profiles}]}}")), text)
    };
    let open = with_profiles("projectcalico-default-allow", "");
    assert!(allows(&open, "192.0.2.1", "192.0.2.10", 80) && open.warnings().is_empty());
    let missing = with_profiles("web", "");
    assert!(!allows(&missing, "192.0.2.1", "192.0.2.10", 80));
    assert_eq!(
        missing.warnings(),
        [PolicyWarning::MissingProfile { endpoint: "n1-eth0".into(), profile: name("web") }]
    );
    let rule = "{action: Allow, protocol: TCP, destination: {ports: [80]}}";
    let labels = "{role: other, zone: dmz}";
    let profile = format!("{{labelsToApply: {labels}, ingress: [{rule}]}}");
    let profile = object("Profile", "name: web", &profile);
    let mut book = with_profiles("web", &profile);
    assert!(allows(&book, "192.0.2.1", "192.0.2.10", 80) && !allows(&book, "192.0.2.1", "192.0.2.10", 81));
    // The endpoint inherits its profile's labels, but its own labels win. Policies are evaluated before profiles.
    put(&mut book, &global("p", "{selector: role == 'node' && zone == 'dmz', ingress: [{action: Pass}]}"));
    assert!(allows(&book, "192.0.2.1", "192.0.2.10", 80));
    put(&mut book, &global("p", "{selector: zone == 'dmz', ingress: []}"));
    assert!(!allows(&book, "192.0.2.1", "192.0.2.10", 80));
    put(&mut book, &object("Profile", "name: web", "{ingress: [{action: Allow}]}"));
    assert!(allows(&book, "192.0.2.1", "192.0.2.10", 81), "nothing is in the zone any more");
}

#[test]
fn host_endpoint_stages_are_evaluated_in_order() {
    let early = |name: &str, key: &str, action: &str, net: &str| {
        let rule = format!("{{action: {action}, source: {{nets: [{net}]}}}}");
        global(name, &format!("{{types: [Ingress], {key}: true, applyOnForward: true, ingress: [{rule}]}}"))
    };
    let policies = [
        early("raw", "doNotTrack", "Allow", "192.0.2.1/32"),
        early("raw-deny", "doNotTrack", "Deny", "192.0.2.2/32"),
        early("called", "preDNAT", "Allow", "192.0.2.0/30"),
        global("local", "{applyOnForward: true, ingress: [{action: Allow, source: {nets: [192.0.2.8/32]}}]}"),
    ];
    let book = with_host(HOST, &policies.concat());
    let allowed = [1, 2, 3, 4, 8].map(|host| allows(&book, &format!("192.0.2.{host}"), "192.0.2.10", 80));
    assert_eq!(allowed, [false, false, true, false, true], "no rule allows replies to 192.0.2.1");
    let of_host = book.engine().host_identities(&"n1").iter();
    let ends: BTreeMap<(Stage, bool), StageVerdict> = of_host
        .map(|one| {
            let identity = book.engine().identity(one.otherwise).unwrap();
            let peers = book.engine().peer_set(identity.otherwise).unwrap();
            assert_eq!(peers.by_packet, matches!(one.stage, Stage::BeforeDnat | Stage::Untracked));
            ((one.stage, one.direction == tartan_model::Direction::Ingress), peers.otherwise)
        })
        .collect();
    let expected = [
        ((Stage::Local, true), StageVerdict::Deny),
        ((Stage::Local, false), StageVerdict::Deny),
        ((Stage::Forwarded, true), StageVerdict::Deny),
        ((Stage::BeforeDnat, true), StageVerdict::Undecided),
        ((Stage::Untracked, true), StageVerdict::Undecided),
    ];
    assert_eq!(ends, BTreeMap::from(expected));
    // `doNotTrack` and `preDNAT` policies do not apply to pods.
    assert!(!allows(&book, "192.0.2.1", "10.0.0.1", 80) && allows(&book, "192.0.2.8", "10.0.0.1", 80));
}

#[test]
fn untracked_traffic_needs_rules_for_replies() {
    let raw = |protocol: &str, egress: &str| {
        let rule = format!("{{action: Allow, protocol: {protocol}, destination: {{ports: [80]}}}}");
        let spec = format!("{{doNotTrack: true, applyOnForward: true, ingress: [{rule}]{egress}}}");
        with_host(HOST, &global("raw", &spec))
    };
    let open = "[{action: Allow, protocol: TCP, source: {ports: [80]}}]";
    let explanation = explain(&raw("TCP", ""), "192.0.2.1", "192.0.2.10", TCP, 80);
    let last = explanation.decisive.unwrap();
    assert_eq!((explanation.verdict, last.replies_denied, last.rule), (Verdict::Deny, true, None));
    assert_eq!(last.policy.name, name("raw"));
    for (egress, expected) in [(open.to_owned(), true), (open.replace("80", "81"), false)] {
        let book = raw("TCP", &format!(", egress: {egress}"));
        assert_eq!(allows(&book, "192.0.2.1", "192.0.2.10", 80), expected, "{egress}");
    }
    // The kernel treats an untracked UDP request's reply as a new connection, which other policies may allow.
    let mut book = raw("UDP", "");
    let reaches = |book: &Book| explain(book, "192.0.2.1", "192.0.2.10", UDP, 80).verdict == Verdict::Allow;
    assert!(!reaches(&book));
    put(&mut book, &global("out", "{egress: [{action: Allow}]}"));
    assert!(reaches(&book));
}

#[test]
fn host_destination_conditions_match_per_address() {
    let host = "{node: n1, interfaceName: eth0, expectedIPs: [192.0.2.10, 192.0.2.11]}";
    let rule = |own: &str| format!("{{action: Allow, destination: {own}}}");
    let mut book = with_host(host, &ingress_policy("p", "role == 'node'", &rule("{nets: [192.0.2.10/32]}")));
    let reaches = |book: &Book| ["192.0.2.10", "192.0.2.11"].map(|to| allows(book, "192.0.2.1", to, 80));
    assert_eq!(reaches(&book), [true, false]);
    let own = |book: &Book| {
        let all = book.engine().host_identities(&"n1");
        all.iter().flat_map(|one| one.own.iter().map(|(first, last, _)| (*first, *last))).collect::<Vec<_>>()
    };
    assert_eq!(own(&book), [(at("192.0.2.10"), at("192.0.2.10"))]);
    // For forwarded traffic, the destination selector matches pods, so the host's identities must follow pod changes.
    let to_b = rule("{selector: app == 'b'}");
    let spec = format!("{{selector: role == 'node', applyOnForward: true, ingress: [{to_b}]}}");
    put(&mut book, &global("p", &spec));
    assert!(own(&book).contains(&(at("10.0.0.2"), at("10.0.0.2"))));
    let changes = book.set_endpoint(&"b", Some(pod("b", "10.0.0.3", true)));
    assert!(changes.endpoints.contains("n1") && own(&book).contains(&(at("10.0.0.3"), at("10.0.0.3"))));
}

/// As in Calico, this also holds for `notNets`.
#[test]
fn cidrs_of_one_family_disable_a_rule_for_the_other() {
    let reaches = |source: &str| {
        let rule = format!("{{action: Allow, source: {source}}}");
        let mut book = book(&ingress_policy("p", "has(app)", &rule));
        book.set_endpoint(&"c", Some(pod("c", "fd00::1", true)));
        let pairs = [("203.0.113.1", "10.0.0.1"), ("2001:db8::1", "fd00::1")];
        pairs.map(|(from, to)| allows(&book, from, to, 80))
    };
    assert_eq!(reaches("{nets: [203.0.113.0/24]}"), [true, false]);
    assert_eq!(reaches("{notNets: [10.0.0.0/8]}"), [true, false]);
    assert_eq!(reaches("{notNets: [10.0.0.0/8, 'fd00::/8']}"), [true, true]);
    assert_eq!(reaches("{notNets: [0.0.0.0/0]}"), [false, false]);
}

#[test]
fn address_and_port_samples_cover_all_classes() {
    let source = "{nets: [192.0.2.0/24], notNets: [192.0.2.64/26]}";
    let ports = "{ports: ['80:90', 85, web]}";
    let allow = format!("{{action: Allow, protocol: TCP, source: {source}, destination: {ports}}}");
    let rules = format!("{allow}, {{action: Deny, protocol: ICMP, icmp: {{type: 13}}}}");
    let set = network_set("s", "{role: s}", "[203.0.113.0/24, 'fd00::/8']");
    let book = book(&[ingress_policy("p", "app == 'a'", &rules), set].concat());
    let same = |one: &str, other: &str| book.address_signature(at(one)) == book.address_signature(at(other));
    for (one, other, expected) in [
        ("192.0.2.1", "192.0.2.63", true),
        ("198.51.100.1", "203.0.113.7", true),
        ("fd00::1", "fc00::1", true),
        ("192.0.2.1", "192.0.2.64", false),
        ("10.0.0.1", "10.0.0.2", false),
        ("10.0.0.2", "10.0.0.9", false),
    ] {
        assert_eq!(same(one, other), expected, "{one} {other}");
    }
    let samples = book.sample_addresses();
    let of_ranges = ["192.0.2.0", "192.0.2.64", "192.0.2.128"];
    for address in of_ranges.into_iter().chain(["203.0.113.0", "fd00::", "198.51.100.1", "2001:db8::1"]) {
        assert!(samples.contains(&at(address)), "{address}: {samples:?}");
    }
    let echo = 8 << 8;
    let expected = [
        (1, echo, echo),
        (1, 13 << 8, (13 << 8) + 255),
        (TCP, 1, 1),
        (TCP, 80, 84),
        (TCP, 85, 85),
        (TCP, 86, 90),
        (TCP, 8080, 8080),
        (UDP, 1, 1),
        (132, 1, 1),
    ];
    assert_eq!(book.distinct_port_ranges(), expected);
}

#[test]
fn unsupported_cluster_policy_rules_fail_closed() {
    let policy = |action: &str| {
        let rules = json!([
            {"action": action, "from": [{}]},
            {"action": action, "from": [{"namespaces": {}}]},
        ]);
        let spec = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": rules});
        let (version, kind) = ("policy.networking.k8s.io/v1alpha2", "ClusterNetworkPolicy");
        json!({"apiVersion": version, "kind": kind, "metadata": {"name": "c"}, "spec": spec}).to_string()
    };
    let deciding_rule = |action: &str| {
        let mut book = book(&global("deny", "{ingress: [{action: Deny}]}"));
        let kind = PolicyObjectKind::ClusterNetworkPolicy;
        let object = PolicyObject::from_stored(kind, policy(action).as_bytes()).unwrap();
        book.put(kind, &object.name(), Some(Arc::new(object)));
        book.settle();
        let policy = PolicyId::of(kind, &name("c"));
        assert_eq!(book.warnings(), [PolicyWarning::FailsClosed { policy, rules: 1 }]);
        let decisive = explain(&book, "10.0.0.2", "10.0.0.1", TCP, 80).decisive.unwrap();
        (decisive.policy.name.to_string(), decisive.rule, decisive.action.unwrap())
    };
    assert_eq!(deciding_rule("Accept"), ("c".into(), Some(1), Action::Allow));
    assert_eq!(deciding_rule("Deny"), ("c".into(), Some(0), Action::Deny));
    assert_eq!(deciding_rule("Pass"), ("c".into(), Some(0), Action::Deny));
}

#[test]
fn service_accounts_and_namespaces_select_pods() {
    let mut book = Book::default();
    let labels = |key: &str| BTreeMap::from([(key.to_owned(), "yes".to_owned())]);
    let x: Name = name("x");
    book.set_namespace(&x, Some(labels("trusted")));
    book.set_account(&x, "robot", Some(labels("works")));
    book.set_endpoint(&"a", Some(pod("a", "10.0.0.1", true)));
    book.set_endpoint(&"b", Some(Endpoint { account: Some(name("robot")), ..pod("b", "10.0.0.2", true) }));
    let reaches = |book: &mut Book, source: &str| {
        let rule = format!("{{action: Allow, source: {source}}}");
        put(book, &global("p", &format!("{{selector: app == 'a', ingress: [{rule}]}}")));
        (allows(book, "10.0.0.2", "10.0.0.1", 80), allows(book, "192.0.2.1", "10.0.0.1", 80))
    };
    let pods_only = (true, false);
    assert_eq!(reaches(&mut book, "{serviceAccounts: {names: [robot]}}"), pods_only);
    assert_eq!(reaches(&mut book, "{serviceAccounts: {selector: works == 'yes'}}"), pods_only);
    let both = "{serviceAccounts: {names: [other], selector: has(works)}}";
    assert_eq!(reaches(&mut book, both), (false, false));
    assert_eq!(reaches(&mut book, "{namespaceSelector: trusted == 'yes'}"), pods_only);
    assert_eq!(reaches(&mut book, "{namespaceSelector: projectcalico.org/name == 'x'}"), pods_only);
    assert_eq!(reaches(&mut book, "{namespaceSelector: all()}"), pods_only);
    assert_eq!(reaches(&mut book, "{namespaceSelector: global()}"), (false, false));
    let denied = |book: &mut Book, subject: &str| {
        put(book, &global("p", &format!("{{{subject}, ingress: [{{action: Deny}}]}}")));
        ["10.0.0.1", "10.0.0.2"].map(|to| !allows(book, "192.0.2.1", to, 80))
    };
    assert_eq!(denied(&mut book, "serviceAccountSelector: has(works)"), [false, true]);
    assert_eq!(denied(&mut book, "namespaceSelector: has(trusted)"), [true, true]);
    assert_eq!(denied(&mut book, "namespaceSelector: '!has(trusted)'"), [false, false]);
}

/// Returns the YAML of an object as Calico stores it in Kubernetes.
fn stored(text: &str) -> String {
    text.replace("projectcalico.org/v3", "crd.projectcalico.org/v1")
}

#[test]
fn selectors_match_the_labels_in_calicos_annotation() {
    let metadata = r#"name: s, labels: {list: old}, annotations: {projectcalico.org/metadata: '{"labels":{"list":"blocked"}}'}"#;
    let set = stored(&object("GlobalNetworkSet", metadata, "{nets: [192.0.2.0/24]}"));
    let rules = "{action: Deny, source: {selector: list == 'blocked'}}, {action: Allow}";
    let book = book(&(set.clone() + &ingress_policy("p", "all()", rules)));
    assert!(!allows(&book, "192.0.2.1", "10.0.0.1", 80) && allows(&book, "203.0.113.1", "10.0.0.1", 80));
    assert!(parse("test.yaml", &set.replace("}}'", "}'")).is_err(), "the labels are unknown");
}

#[test]
fn a_stored_policy_without_types_isolates_both_directions() {
    let policy = ingress_policy("p", "app == 'a'", "{action: Allow}");
    let reaches_out = |book: &Book| allows(book, "10.0.0.1", "192.0.2.1", 80);
    assert!(reaches_out(&book(&policy)));
    // Stores keep objects as JSON.
    let json = serde_json::to_string(&objects(&stored(&policy))[0]).unwrap();
    let book = book(&json);
    assert!(!reaches_out(&book) && allows(&book, "192.0.2.1", "10.0.0.1", 80));
}

#[test]
fn policies_of_equal_order_are_sorted_as_in_felix() {
    let allowing = |name| ingress_policy(name, "all()", "{action: Allow}");
    let denying = |metadata| ingress_policy(metadata, "all()", "{action: Deny}");
    let is_allowed = |policies: [String; 2]| allows(&book(&policies.concat()), "192.0.2.1", "10.0.0.1", 80);
    assert!(!is_allowed([allowing("web"), denying("web-deny")]));
    assert!(is_allowed([allowing("web"), denying("web2")]));
    assert!(is_allowed([allowing("m"), denying("z")]));
    assert!(!is_allowed([allowing("m"), denying("z, annotations: {tartan.dev/stored-name: default.z}")]));
}

#[test]
fn not_selector_applies_to_the_object_that_the_selector_matches() {
    let set = object("GlobalNetworkSet", "name: s, labels: {kind: ext}", "{nets: [10.0.0.2/32]}");
    let is_denied = |source: &str| {
        let rules = format!("{{action: Deny, source: {{{source}}}}}, {{action: Allow}}");
        let book = book(&(set.clone() + &ingress_policy("p", "all()", &rules)));
        !allows(&book, "10.0.0.2", "10.0.0.1", 80)
    };
    assert!(is_denied("selector: has(app), notSelector: has(kind)"));
    assert!(!is_denied("selector: has(app), notSelector: app == 'b'"));
    assert!(!is_denied("notSelector: has(kind)"));
}

#[test]
fn a_tier_without_an_order_comes_before_the_baseline() {
    let text = [
        object("Tier", "name: late", "{}"),
        global("late.deny", "{tier: late, ingress: [{action: Deny}]}"),
        global("base", "{tier: kube-baseline, ingress: [{action: Allow}]}"),
    ];
    assert!(!allows(&book(&text.concat()), "192.0.2.1", "10.0.0.1", 80));
}

#[test]
fn all_beside_a_namespace_selector_selects_no_host_endpoint() {
    let selects_host = |selector: &str| {
        let book =
            book(&global("p", &format!("{{selector: '{selector}', namespaceSelector: '!has(open)'}}")));
        assert!(!allows(&book, "192.0.2.1", "10.0.0.1", 80));
        let policy = book.enforced_policies().next().unwrap();
        policy.selector.matches(&BTreeMap::<String, String>::new())
    };
    assert!(!selects_host("all()"));
    assert!(selects_host(""));
}
