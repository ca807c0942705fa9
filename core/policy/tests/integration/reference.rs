//! Checks the reference evaluator against the cases' expected verdicts, which include those of Kubernetes' end-to-end
//! tests, and against individual statements in the documentation.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::{Value, json};
use tartan_model::{Cidr, Family, ObjectName, Verdict};
use tartan_objects::core_v1::PodObject;
use tartan_objects::label::Labels;
use tartan_objects::object::{Object, ObjectKind, PolicyObject, PolicyObjectKind, from_yaml};
use tartan_objects::policy::{NetworkPolicy, Protocol};
use tartan_oracle::cases::world::{self, NAMESPACES, NODES, OUTSIDE, SERVED_PORTS};
use tartan_oracle::cases::{self, Case, Expectation, Labelled, Probe, Step};
use tartan_oracle::reference::{
    AllowingRule, Cluster, Exemption, Flow, NAMESPACE_NAME, NamedPort, Pod, PolicyName, SideVerdict,
    evaluate_kubernetes, protocol_number, verdict,
};

#[test]
fn reference_passes_all_cases() {
    let mut failures = Vec::new();
    for family in [Family::Ipv4, Family::Ipv6] {
        let cases = cases::load(&|name| range(family, name));
        assert!(cases.len() >= 50, "{} cases", cases.len());
        failures.extend(cases.iter().flat_map(|case| run_case(case, family)));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Runs a case in one address family, and returns a message for each failed expectation.
fn run_case(case: &Case, family: Family) -> Vec<String> {
    let mut cluster = cluster(family);
    let mut failures = Vec::new();
    for step in &case.steps {
        match step {
            Step::Expect(expectation) => {
                failures.extend(
                    differences(&cluster, family, expectation).map(|cells| {
                        format!("{} by {family}, line {}:\n{cells}", case.name, expectation.line)
                    }),
                );
            }
            Step::Apply(objects) => objects.iter().for_each(|object| apply(&mut cluster, object)),
            Step::Delete { kind, name } => {
                assert!(delete(&mut cluster, *kind, name), "{}: there is no {kind} {name}", case.name);
            }
            Step::Label { of, key, value } => relabel(&mut cluster, of, key, value.as_ref()),
        }
    }
    failures
}

/// Returns one line for each client and server whose verdict is not the expected one, or None if all are correct.
fn differences(cluster: &Cluster, family: Family, expectation: &Expectation) -> Option<String> {
    let passes = |from: &str, to: &str| {
        let mut flow = flow(family, from, to, expectation.probe);
        flow.client_port = expectation.client_port.unwrap_or(flow.client_port);
        verdict(cluster, &flow) == Verdict::Allow
    };
    let mut table = String::new();
    let mut differ = false;
    for ((from, to), expected) in &expectation.matrix {
        if passes(from, to) != *expected {
            differ = true;
            table += &format!("  {from} -> {to} should {}\n", if *expected { "pass" } else { "be denied" });
        }
    }
    differ.then_some(table)
}

fn apply(cluster: &mut Cluster, object: &Object) {
    delete(cluster, object.kind(), &object.name());
    match object.clone() {
        Object::NetworkPolicy(policy) => cluster.policies.push(policy),
        Object::Policy(object) => cluster.objects.push(object),
        Object::ServiceAccount(account) => {
            cluster.accounts.insert(object.name().parse().unwrap(), texts(account.metadata.labels));
        }
        Object::Pod(pod) => {
            let is_it = |known: &&mut Pod| known.name.to_string() == object.name();
            let known = cluster.pods.iter_mut().find(is_it).unwrap();
            known.labels = texts(pod.metadata.labels.clone());
            let PodObject { ports, service_account, .. } = PodObject::from(pod);
            let port = |name, protocol, number| NamedPort { name, protocol, number };
            known.ports = ports.into_iter().map(|it| port(it.name, it.protocol, it.port)).collect();
            known.account = service_account;
        }
        other => panic!("cases cannot apply a {}", other.kind()),
    }
}

fn texts(labels: Labels) -> BTreeMap<String, String> {
    labels.into_iter().map(|(key, value)| (key.into(), value.into())).collect()
}

/// Deletes an object, and returns true if it existed.
fn delete(cluster: &mut Cluster, kind: ObjectKind, name: &str) -> bool {
    let count = |cluster: &Cluster| cluster.policies.len() + cluster.objects.len();
    let before = count(cluster);
    match kind {
        ObjectKind::NetworkPolicy => {
            cluster.policies.retain(|policy| PolicyName::of(policy).to_string() != name);
        }
        ObjectKind::Policy(kind) => {
            let name: ObjectName = name.parse().unwrap();
            cluster.objects.retain(|object| object.kind() != kind || object.name() != name);
        }
        _ => {}
    }
    count(cluster) < before
}

fn relabel(cluster: &mut Cluster, of: &Labelled, key: &str, value: Option<&String>) {
    let labels = match of {
        Labelled::Pod(name) => {
            &mut cluster.pods.iter_mut().find(|pod| pod.name.to_string() == *name).unwrap().labels
        }
        Labelled::Namespace(name) => cluster.namespaces.get_mut(&name.parse().unwrap()).unwrap(),
    };
    match value {
        Some(value) => labels.insert(key.to_owned(), value.clone()),
        None => labels.remove(key),
    };
}

fn flow(family: Family, from: &str, to: &str, probe: Probe) -> Flow {
    let (icmp, echo_request) = if family == Family::Ipv4 { (1, 8) } else { (58, 128) };
    let message = |kind, code| (icmp, u16::from_be_bytes([kind, code]), 0);
    let (protocol, port, client_port) = match probe {
        Probe::Port(protocol, port) => (protocol_number(protocol), port, 40_000),
        Probe::Icmp => message(echo_request, 0),
        Probe::Message(kind, code) => message(kind, code),
    };
    Flow { from: address(family, from), to: address(family, to), protocol, port, client_port }
}

fn tcp(from: &str, to: &str, port: u16) -> Flow {
    flow(Family::Ipv4, from, to, Probe::Port(Protocol::Tcp, port))
}

/// Returns a location's address. Each namespace has a /24, starting with 10.0.0.0/24 for `x`, so `x/a` is 10.0.0.1.
/// Nodes are in 192.0.2.0/24.
fn address(family: Family, location: &str) -> IpAddr {
    let known = world::locations();
    let at = u16::try_from(known.iter().position(|one| one == location).unwrap()).unwrap();
    let (net, host) = if at < 9 { (at / 3, at % 3 + 1) } else { (99, at) };
    match (family, location) {
        (Family::Ipv4, OUTSIDE) => "203.0.113.7".parse().unwrap(),
        (Family::Ipv6, OUTSIDE) => "2001:db8::7".parse().unwrap(),
        (Family::Ipv4, _) if net == 99 => format!("192.0.2.{host}").parse().unwrap(),
        (Family::Ipv4, _) => format!("10.0.{net}.{host}").parse().unwrap(),
        (Family::Ipv6, _) => format!("fd00:{net}::{host}").parse().unwrap(),
    }
}

fn range(family: Family, name: &str) -> String {
    match (family, name) {
        (family, "everything") => Cidr::everything(family).to_string(),
        (Family::Ipv4, "pods") => "10.0.0.0/16".to_owned(),
        (Family::Ipv6, "pods") => "fd00::/28".to_owned(),
        (family, location) => Cidr::host(address(family, location)).to_string(),
    }
}

fn cluster(family: Family) -> Cluster {
    let label = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
    Cluster {
        namespaces: NAMESPACES.iter().map(|name| (name.parse().unwrap(), label("ns", name))).collect(),
        nodes: NODES
            .iter()
            .map(|node| (node.parse().unwrap(), vec![address(family, &format!("node:{node}"))]))
            .collect(),
        pods: world::pods().map(|name| pod(family, &name)).collect(),
        ..Cluster::default()
    }
}

fn pod(family: Family, name: &str) -> Pod {
    let (_, short) = name.split_once('/').unwrap();
    Pod {
        name: name.parse().unwrap(),
        node: world::node_of(short).parse().unwrap(),
        labels: BTreeMap::from([("pod".to_owned(), short.to_owned())]),
        addresses: vec![address(family, name)],
        ports: SERVED_PORTS.iter().flat_map(|port| named(*port)).collect(),
        account: None,
        has_proxy: false,
    }
}

fn named(number: u16) -> [NamedPort; 3] {
    [(Protocol::Tcp, "tcp"), (Protocol::Udp, "udp"), (Protocol::Sctp, "sctp")]
        .map(|(protocol, word)| NamedPort { name: format!("serve-{number}-{word}"), protocol, number })
}

/// Returns the cases' standard cluster with these NetworkPolicy specs, named `p0`, `p1` and so on in namespace `x`.
fn with_policies(specs: &[&str]) -> Cluster {
    let read = |(number, spec): (usize, &&str)| {
        let metadata = format!("{{name: p{number}, namespace: x}}");
        let text = format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {metadata}\nspec: {spec}\n"
        );
        from_yaml::<NetworkPolicy>(&text).unwrap()
    };
    Cluster { policies: specs.iter().enumerate().map(read).collect(), ..cluster(Family::Ipv4) }
}

fn p(number: usize) -> PolicyName {
    PolicyName { namespace: "x".parse().unwrap(), name: format!("p{number}").parse().unwrap() }
}

#[test]
fn verdict_names_the_deciding_policies() {
    let mut cluster = with_policies(&[
        "{podSelector: {}}",
        "{ingress: [{ports: [{port: 81}]}, {from: [{podSelector: {matchLabels: {pod: b}}}]}, {ports: [{port: 80}]}]}",
        "{podSelector: {matchLabels: {pod: a}}, policyTypes: [Egress]}",
        "{podSelector: {matchLabels: {pod: nobody}}}",
    ]);
    cluster.policies.reverse();
    let grant = |rule| AllowingRule { policy: p(1), rule };
    let result = evaluate_kubernetes(&cluster, &tcp("x/b", "x/a", 80));
    assert_eq!(
        (result.egress, result.ingress),
        (SideVerdict::NotIsolated, SideVerdict::Allowed(vec![grant(1), grant(2)]))
    );
    let result = evaluate_kubernetes(&cluster, &tcp("y/b", "x/a", 82));
    assert_eq!(
        (result.egress, result.ingress),
        (SideVerdict::NotIsolated, SideVerdict::Denied(vec![p(0), p(1)]))
    );
    let result = evaluate_kubernetes(&cluster, &tcp("x/a", "y/b", 80));
    assert_eq!((result.egress, result.ingress), (SideVerdict::Denied(vec![p(2)]), SideVerdict::NotIsolated));
    let result = evaluate_kubernetes(&cluster, &tcp("outside", "node:n1", 80));
    assert_eq!((result.egress, result.ingress), (SideVerdict::NotIsolated, SideVerdict::NotIsolated));
}

#[test]
fn exempt_flows_report_their_exemption() {
    let mut cluster = with_policies(&["{policyTypes: [Ingress, Egress]}"]);
    let node = evaluate_kubernetes(&cluster, &tcp("node:n1", "x/a", 80));
    assert_eq!(
        (node.egress, node.ingress),
        (SideVerdict::NotIsolated, SideVerdict::Exempt(Exemption::OwnNode))
    );
    let node = evaluate_kubernetes(&cluster, &tcp("x/a", "node:n1", 80));
    assert_eq!(
        (node.egress, node.ingress),
        (SideVerdict::Exempt(Exemption::OwnNode), SideVerdict::NotIsolated)
    );
    assert!(!evaluate_kubernetes(&cluster, &tcp("node:n2", "x/a", 80)).allowed());
    let itself = SideVerdict::Exempt(Exemption::Itself);
    let second: IpAddr = "10.0.7.7".parse().unwrap();
    cluster.pods[0].addresses.push(second);
    for to in [address(Family::Ipv4, "x/a"), second] {
        let result = evaluate_kubernetes(&cluster, &Flow { to, ..tcp("x/a", "x/a", 80) });
        assert_eq!((result.egress, result.ingress), (itself.clone(), itself.clone()));
    }
}

#[test]
fn every_namespace_has_its_name_as_a_label() {
    let from = |spec: &str| format!("{{ingress: [{{from: [{{namespaceSelector: {spec}}}]}}]}}");
    let y = from(&format!("{{matchLabels: {{{NAMESPACE_NAME}: y}}}}"));
    let unlabelled = from("{matchExpressions: [{key: ns, operator: DoesNotExist}]}");
    let mut cluster = with_policies(&[&y, &unlabelled]);
    assert!(evaluate_kubernetes(&cluster, &tcp("y/a", "x/a", 80)).allowed());
    assert!(!evaluate_kubernetes(&cluster, &tcp("z/a", "x/a", 80)).allowed());
    // A wrong name label on the Namespace object is ignored.
    let lie =
        BTreeMap::from([(NAMESPACE_NAME.to_owned(), "y".to_owned()), ("ns".to_owned(), "z".to_owned())]);
    cluster.namespaces.insert("z".parse().unwrap(), lie);
    assert!(!evaluate_kubernetes(&cluster, &tcp("z/a", "x/a", 80)).allowed());
    // A namespace without an object has only the name label.
    cluster.namespaces.clear();
    let rules = |from| match evaluate_kubernetes(&cluster, &tcp(from, "x/a", 80)).ingress {
        SideVerdict::Allowed(allowing_rules) => {
            allowing_rules.into_iter().map(|grant| grant.policy).collect()
        }
        _ => Vec::new(),
    };
    assert_eq!(rules("y/a"), [p(0), p(1)]);
    assert_eq!(rules("z/a"), [p(1)]);
}

#[test]
fn ip_block_matches_by_address_only() {
    let passes = |block: &str, from: &str| {
        let cluster = with_policies(&[&format!("{{ingress: [{{from: [{{ipBlock: {block}}}]}}]}}")]);
        evaluate_kubernetes(&cluster, &tcp(from, "x/a", 80)).allowed()
    };
    let apart = "{cidr: 10.0.0.0/8, except: [10.0.1.0/24, 10.0.1.2/32, 10.0.2.2/31]}";
    let expected =
        [("x/b", true), ("y/a", false), ("y/b", false), ("z/a", true), ("z/b", false), ("z/c", false)];
    for (from, expected) in expected {
        assert_eq!(passes(apart, from), expected, "{from}");
    }
    assert!(!passes(apart, "outside") && passes("{cidr: 203.0.113.0/24}", "outside"));
    assert!(!passes("{cidr: \"::/0\"}", "x/b"), "the CIDR is of the other family");
    assert!(!passes("{cidr: \"::ffff:0.0.0.0/96\"}", "x/b"), "the CIDR is of the other family");
    assert!(passes("{cidr: 192.0.2.0/24}", "node:n2"));
}

#[test]
fn selectors_match_only_pods() {
    let mut cluster = with_policies(&["{ingress: [{from: [{namespaceSelector: {}}, {podSelector: {}}]}]}"]);
    assert!(!evaluate_kubernetes(&cluster, &tcp("outside", "x/a", 80)).allowed());
    assert!(!evaluate_kubernetes(&cluster, &tcp("node:n2", "x/a", 80)).allowed());
    // A host-network pod is treated as its node.
    let node = address(Family::Ipv4, "node:n2");
    cluster.pods[1].addresses = vec![node];
    assert!(!evaluate_kubernetes(&cluster, &tcp("node:n2", "x/a", 80)).allowed());
    assert!(evaluate_kubernetes(&cluster, &tcp("y/a", "node:n2", 80)).allowed());
}

#[test]
fn named_ports_resolve_on_the_destination_pod() {
    let mut cluster = with_policies(&[
        "{podSelector: {matchLabels: {pod: a}}, ingress: [{ports: [{port: web}]}]}",
        "{podSelector: {matchLabels: {pod: b}}, policyTypes: [Egress], egress: [{ports: [{port: web}]}]}",
        "{podSelector: {matchLabels: {pod: c}}, policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: 0.0.0.0/0}}], ports: [{port: web, protocol: UDP}]}]}",
    ]);
    let web = |protocol, number| NamedPort { name: "web".to_owned(), protocol, number };
    cluster.pods[0].ports = vec![web(Protocol::Tcp, 8080), web(Protocol::Udp, 81)];
    cluster.pods[3].ports = vec![web(Protocol::Tcp, 9090), web(Protocol::Udp, 80)];
    let passes = |from: &str, to: &str, port| evaluate_kubernetes(&cluster, &tcp(from, to, port)).allowed();
    assert!(passes("y/b", "x/a", 8080) && !passes("y/b", "x/a", 80));
    assert!(!passes("y/b", "x/a", 81), "port 81 has this name only for UDP");
    assert!(passes("x/b", "y/a", 9090) && !passes("x/b", "y/a", 8080), "the name resolves on the server");
    assert!(!passes("x/b", "y/b", 9090), "y/b has no port with this name");
    assert!(!passes("x/b", "outside", 9090), "an external address has no named ports");
    let udp = |to| {
        evaluate_kubernetes(&cluster, &flow(Family::Ipv4, "x/c", to, Probe::Port(Protocol::Udp, 80)))
            .allowed()
    };
    assert!(udp("y/a") && !udp("y/b") && !udp("outside") && !passes("x/c", "y/a", 80));
}

#[test]
fn port_ranges_are_inclusive() {
    let cluster =
        with_policies(&["{ingress: [{ports: [{port: 79, endPort: 81}, {port: 65535}, {protocol: SCTP}]}]}"]);
    let passes = |protocol, port| {
        evaluate_kubernetes(&cluster, &Flow { protocol, port, ..tcp("y/a", "x/a", 0) }).allowed()
    };
    for (port, expected) in
        [(0, false), (78, false), (79, true), (80, true), (81, true), (82, false), (65535, true)]
    {
        assert_eq!(passes(6, port), expected, "{port}");
        assert!(!passes(17, port), "{port}");
        assert!(passes(132, port), "{port}");
    }
    assert!([0, 1, 2, 47, 58, 255].iter().all(|protocol| !passes(*protocol, 0)), "only rules without ports");
}

/// Builds a cluster-scoped object.
fn object(kind: PolicyObjectKind, name: &str, spec: &Value) -> PolicyObject {
    let (version, word) = (kind.api_version(), kind.kind());
    let object = json!({"apiVersion": version, "kind": word, "metadata": {"name": name}, "spec": spec});
    PolicyObject::from_stored(kind, object.to_string().as_bytes()).unwrap()
}

#[test]
fn unsupported_rules_fail_closed() {
    let passes = |from: &str, rule: Value| {
        let others = json!({"action": "Deny", "from": [{"namespaces": {}}]});
        let subject = json!({"namespaces": {}});
        let spec = json!({"tier": "Admin", "priority": 1, "subject": subject, "ingress": [rule, others]});
        let objects = vec![object(PolicyObjectKind::ClusterNetworkPolicy, "p", &spec)];
        verdict(&Cluster { objects, ..cluster(Family::Ipv4) }, &tcp(from, "x/a", 80)) == Verdict::Allow
    };
    let (pods, newer) = (json!({"namespaces": {}}), json!({}));
    let cases = [
        ("Accept", [true, true], [false, true]),
        ("Pass", [true, true], [false, false]),
        ("Deny", [false, true], [false, false]),
    ];
    for (action, known, unknown) in cases {
        let ends = |rule: Value| ["x/b", "outside"].map(|from| passes(from, rule.clone()));
        assert_eq!(ends(json!({"action": action, "from": [pods]})), known, "{action}");
        assert_eq!(ends(json!({"action": action, "from": [pods, newer]})), unknown, "{action}");
        let newer_protocol = json!({"action": action, "from": [pods], "protocols": [newer]});
        assert_eq!(ends(newer_protocol), unknown, "{action}");
    }
}

#[test]
fn ip_version_limits_a_rule_to_one_family() {
    let rule = json!({"action": "Allow", "ipVersion": 4, "source": {"nets": ["0.0.0.0/0", "::/0"]}});
    let policy = object(PolicyObjectKind::GlobalNetworkPolicy, "p", &json!({"ingress": [rule]}));
    let passes = Family::ALL.map(|family| {
        let cluster = Cluster { objects: vec![policy.clone()], ..cluster(family) };
        verdict(&cluster, &flow(family, "x/b", "x/a", Probe::Port(Protocol::Tcp, 80)))
    });
    assert_eq!(passes, [Verdict::Allow, Verdict::Deny]);
}

#[test]
fn tier_object_overrides_a_built_in_tier() {
    let policy = object(PolicyObjectKind::GlobalNetworkPolicy, "p", &json!({}));
    let tier = object(PolicyObjectKind::Tier, "default", &json!({"defaultAction": "Pass"}));
    for (objects, expected) in [(vec![policy.clone()], Verdict::Deny), (vec![policy, tier], Verdict::Allow)] {
        let cluster = Cluster { objects, ..cluster(Family::Ipv4) };
        assert_eq!(verdict(&cluster, &tcp("x/b", "x/a", 80)), expected);
    }
}

#[test]
fn specific_host_endpoint_overrides_the_wildcard_one() {
    let host = |name: &str, spec: Value| object(PolicyObjectKind::HostEndpoint, name, &spec);
    let address = address(Family::Ipv4, "node:n1");
    let open = json!(["projectcalico-default-allow"]);
    let all = host("a", json!({"node": "n1", "interfaceName": "*"}));
    let link = host("b", json!({"node": "n1", "expectedIPs": [address], "profiles": open}));
    for (objects, expected) in [(vec![all.clone()], Verdict::Deny), (vec![all, link], Verdict::Allow)] {
        let cluster = Cluster { objects, ..cluster(Family::Ipv4) };
        assert_eq!(verdict(&cluster, &tcp("outside", "node:n1", 80)), expected);
        let exempt = [("node:n1", "node:n1"), ("x/a", "node:n1"), ("node:n1", "x/a")];
        assert!(exempt.iter().all(|(from, to)| verdict(&cluster, &tcp(from, to, 80)) == Verdict::Allow));
    }
}
