//! A seeded property test: for random clusters and edits, a forecast never passes if `explain` gives another verdict.

use std::cell::Cell;
use std::net::IpAddr;
use std::sync::Arc;

use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use tartan_api::explain::{Explain, Party, ProtocolNumber, Verdict};
use tartan_decide::{ExplainError, Forecast, Update, World, query};
use tartan_model::Node;
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::object::parse;

use crate::generators::{
    THIS, attach, block, id, key, name, node, published_endpoint, sample_network, uplink, world,
};
use crate::stub_routes::StubRoutes;

const CALICO: &str = "projectcalico.org/v3";
/// The objects of a cluster, as (API version, kind, name). The first is the network.
const OBJECTS: [(&str, &str, &str); 22] = [
    ("", "ClusterNetwork", ""),
    ("v1", "Namespace", "default"),
    ("v1", "ServiceAccount", "web"),
    ("v1", "Pod", "p0"),
    ("v1", "Pod", "p2"),
    ("v1", "Service", "s0"),
    ("v1", "Service", "s1"),
    ("networking.k8s.io/v1", "NetworkPolicy", "k"),
    ("policy.networking.k8s.io/v1alpha2", "ClusterNetworkPolicy", "c"),
    ("policy.networking.k8s.io/v1alpha1", "AdminNetworkPolicy", "a"),
    (CALICO, "NetworkPolicy", "n"),
    (CALICO, "GlobalNetworkPolicy", "g0"),
    (CALICO, "GlobalNetworkPolicy", "g1"),
    (CALICO, "Tier", "t"),
    (CALICO, "GlobalNetworkSet", "gs"),
    (CALICO, "NetworkSet", "ns"),
    (CALICO, "HostEndpoint", "n1"),
    (CALICO, "HostEndpoint", "n2"),
    (CALICO, "Profile", "pr"),
    (CALICO, "Node", "n2"),
    (CALICO, "FelixConfiguration", "default"),
    (CALICO, "KubeControllersConfiguration", "default"),
];
const OUTSIDE: [&str; 2] = ["192.0.2.7", "198.51.100.9"];

/// Draws choices from a seed.
struct Dice(u64);

impl Dice {
    fn below(&mut self, count: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % count
    }

    /// Replaces each `<a|b>` in a template with one of its alternatives. They can be nested.
    fn fill(&mut self, template: &str) -> String {
        let mut text = template.to_owned();
        while let Some(start) = text.rfind('<') {
            let end = start + text[start..].find('>').unwrap();
            let choices: Vec<&str> = text[start + 1..end].split('|').collect();
            let choice = choices[self.below(choices.len())].to_owned();
            text.replace_range(start..=end, &choice);
        }
        text
    }
}

fn calico_rule(peer: &str) -> String {
    format!(
        "{{action: <Allow|Allow|Deny|Pass>, <|protocol: UDP,|notProtocol: TCP,|protocol: TCP,>{peer}: {{<|selector: app == '<x|y>'|\
         nets: [<192.0.2.0/24|172.30.0.0/16|172.30.0.1|10.10.0.0/16>]|notSelector: has(app)|namespaceSelector: team == 'x'|\
         serviceAccounts: {{selector: team == 'x'}}>}}}}"
    )
}

fn calico_rules(peer: &str) -> String {
    let by_port = "{action: <Allow|Deny>, protocol: TCP, destination: {ports: [<80|8080|30080|http>]}}";
    format!("[<|{}, ><|{by_port}, ><||{{action: Allow}}>]", calico_rule(peer))
}

/// Returns the template of an object's `spec`.
fn spec(version: &str, kind: &str, name: &str) -> String {
    let pods = "{<|matchLabels: {app: <x|y>}>}";
    let (ingress, egress) = (calico_rules("source"), calico_rules("destination"));
    let rules = format!("<types: [Ingress], ingress: {ingress}|types: [Egress], egress: {egress}>");
    let number = if name == "s0" { 0 } else { 1 };
    match (version, kind) {
        (_, "ClusterNetwork") => "preset: <canal|flannel|calico>, services: <true|true|true|false><|||, policy: false>\
            <||, egressToNode: allow><||, masquerade: false|, masqueradeExempt: [<192.0.2.0/24|172.30.0.0/16>]>"
            .into(),
        (_, "Pod") => "<|serviceAccountName: web,> containers: [{ports: [{name: http, containerPort: <80|8080>}]}]".into(),
        (_, "Service") => format!(
            "clusterIP: 10.243.0.1{number}, selector: {{app: <x|y>}}, <ports: [{{port: 80, targetPort: <80|8080>}}]|\
             type: NodePort, externalTrafficPolicy: <Cluster|Local>, ports: [{{port: 80, nodePort: 3008{number}}}]|\
             externalIPs: [203.0.113.{number}], ports: [{{port: <80|8080>}}]>"
        ),
        ("networking.k8s.io/v1", _) => format!(
            "podSelector: {pods}, <policyTypes: [Ingress], ingress: [<|{{from: [<{{podSelector: {pods}}}|\
             {{ipBlock: {{cidr: <192.0.2.0/24|172.30.0.0/16>}}}}>]}}>]|policyTypes: [Egress], egress: [<|{{ports: [{{port: <80|http|30080>}}]}}>]>"
        ),
        (_, "ClusterNetworkPolicy") => format!(
            "tier: <Admin|Baseline>, priority: 1, subject: {{namespaces: {{}}}}, egress: [{{action: <Accept|Deny|Pass>, \
             to: [<{{nodes: {pods}}}|{{networks: [192.0.2.0/24]}}>]}}]"
        ),
        (_, "AdminNetworkPolicy") => format!(
            "priority: 2, subject: {{pods: {{namespaceSelector: {{}}, podSelector: {pods}}}}}, ingress: [{{action: <Allow|Deny|Pass>, \
             from: [{{namespaces: {{<|matchLabels: {{team: x}}>}}}}]}}]"
        ),
        (_, "NetworkPolicy") => format!("order: <1|2000>, selector: app == '<x|y>', {rules}"),
        (_, "GlobalNetworkPolicy") => format!(
            "<|tier: t,> order: <2|3>, selector: <all()|app == 'x'|app == 'y'>, <{rules}|applyOnForward: true, {rules}|\
             applyOnForward: true, <preDNAT|doNotTrack>: true, types: [Ingress], ingress: {ingress}>"
        ),
        (_, "Tier") => "order: <7|2000000>, defaultAction: <Pass|Deny>".into(),
        (_, "GlobalNetworkSet" | "NetworkSet") => "nets: [<192.0.2.0/24|198.51.100.9|172.30.0.2>]".into(),
        (_, "HostEndpoint") => format!(
            "node: {name}, <interfaceName: '*'|interfaceName: eth0, expectedIPs: [172.30.0.{}]>, profiles: [<|pr|projectcalico-default-allow>]",
            &name[1..]
        ),
        (_, "Profile") => format!("<|labelsToApply: {{team: x}},> ingress: {ingress}, egress: {egress}"),
        (_, "FelixConfiguration") => "failsafe<In|Out>boundHostPorts: [<|{port: <80|8080|30080>}>]".into(),
        (_, "KubeControllersConfiguration") => "controllers: {node: {hostEndpoint: {autoCreate: <Enabled|Disabled>}}}".into(),
        _ => String::new(),
    }
}

/// Returns a random version of an object, and its text.
fn draw(dice: &mut Dice, number: usize) -> (Update, String) {
    let (version, kind, object) = OBJECTS[number];
    let spec = dice.fill(&spec(version, kind, object));
    if kind == "ClusterNetwork" {
        return (Update::Network(name(0), Some(sample_network(0, 0, &spec))), spec);
    }
    let labels = dice.fill("{app: <x|y>, team: <x|y>}");
    let spec = if spec.is_empty() { spec } else { format!(", spec: {{{spec}}}") };
    let text = format!(
        "{{apiVersion: {version}, kind: {kind}, metadata: {{name: {object}, labels: {labels}}}{spec}}}"
    );
    let object = parse("test", &text).unwrap_or_else(|error| panic!("{text}: {error}")).remove(0);
    (Update::from_object(object).unwrap(), text)
}

/// Returns three nodes with five pods, and no other objects than the network.
fn cluster(network: Update) -> World {
    let mut updates = vec![Update::Uplink(Ok(uplink(&[4], 1500))), network];
    for n in [THIS, 2, 3] {
        let peer = Node { knows: tartan_model::KNOWN_KINDS, ..node(n, &[4]) };
        updates.extend((n != THIS).then(|| Update::Node(id(n), Some(peer))));
        updates.push(Update::Block(name(0), block(0, 4, n), Some(id(n))));
    }
    updates.extend([
        Update::InSync,
        attach(0, 0, 1),
        Update::Added(key(0)),
        attach(1, 0, 5),
        Update::Added(key(1)),
    ]);
    for (pod, n) in [(2, 2), (3, 2), (4, 3)] {
        let addresses = Arc::from([block(0, 4, n).nth(2 + u128::from(pod)).unwrap()]);
        updates.push(Update::Endpoint(
            id(n),
            key(pod),
            Some(PublishedEndpoint { addresses, ..published_endpoint(pod, 0, 0) }),
        ));
    }
    let mut world = world();
    updates.into_iter().for_each(|update| drop(world.apply(update).unwrap()));
    world
}

/// Returns the verdict of `tartan explain`, or `None` if the command fails because there is no Service or endpoint.
fn verdict(world: &World, asked: &Explain) -> Option<Verdict> {
    let routes = StubRoutes::default();
    match query::service_targets(world, asked, &[], |_| None, |_| None) {
        Some(targets) => {
            query::explain_service(world, asked, &targets, &routes).unwrap().map(|it| it.verdict)
        }
        None => match query::explain(world, asked, &routes) {
            Err(ExplainError::NoService(..)) => None,
            explained => Some(explained.unwrap().verdict),
        },
    }
}

fn connections() -> Vec<Explain> {
    let address = |text: &str| Party::Address(text.parse::<IpAddr>().unwrap());
    let pods = (0..5).map(|n| Party::Pod(format!("default/p{n}").parse().unwrap()));
    let nodes = (1..4).map(|n| Party::Node(format!("n{n}").parse().unwrap()));
    let clients: Vec<Party> = pods.chain(nodes).chain(OUTSIDE.map(address)).collect();
    let services = ["10.243.0.10", "10.243.0.11", "203.0.113.0", "203.0.113.1"].map(address);
    let mut all = Vec::new();
    for source in &clients {
        for destination in clients.iter().chain(&services).filter(|it| *it != source) {
            for (protocol, port) in [(6, 80), (6, 8080), (6, 30080), (6, 30081), (17, 53), (47, 0)] {
                // Other machines have no route to a cluster IP.
                let is_cluster_ip = services[..2].contains(destination);
                if services.contains(destination) && (protocol != 6 || port > 8080)
                    || is_cluster_ip && matches!(source, Party::Address(_))
                {
                    continue;
                }
                let (source, destination, protocol) =
                    (source.clone(), destination.clone(), ProtocolNumber(protocol));
                all.push(Explain {
                    source,
                    destination,
                    port,
                    protocol,
                    family: None,
                    source_port: None,
                    icmp: None,
                    http: None,
                });
            }
        }
    }
    all
}

#[test]
fn a_forecast_never_passes_a_change_of_a_verdict() {
    let (connections, passed, failed) = (connections(), Cell::new(0), Cell::new(0));
    let cases = std::env::var("TARTAN_CHECKS").map_or(40, |count| count.parse().unwrap());
    let mut runner = TestRunner::new(ProptestConfig {
        cases,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        max_shrink_iters: 0,
        ..ProptestConfig::default()
    });
    let result = runner.run(&any::<u64>(), |seed| {
        let mut dice = Dice(seed);
        let (network, text) = draw(&mut dice, 0);
        let (mut before, mut texts) = (cluster(network), vec![text]);
        let density = 2 + dice.below(3);
        for number in 1..OBJECTS.len() {
            if dice.below(density) == 0 {
                let (update, text) = draw(&mut dice, number);
                before.apply(update).unwrap();
                texts.push(text);
            }
        }
        before.finish_batch();
        let mut after = before.clone();
        let number = dice.below(OBJECTS.len());
        let (update, edit) = draw(&mut dice, number);
        after.apply(update).unwrap();
        after.finish_batch();
        let forecast = Forecast::new(&before, &after, &[]);
        if !forecast.verdicts.is_empty() || !forecast.not_compared.is_empty() || forecast.skipped_groups > 0 {
            failed.set(failed.get() + 1);
            return Ok(());
        }
        passed.set(passed.get() + 1);
        for asked in &connections {
            let (old, new) = (verdict(&before, asked), verdict(&after, asked));
            // A Service without an endpoint has no verdict. The forecast reports it if connections worked or will work.
            let is_same = old == new || old.is_none() || new.is_none();
            let (from, to, port) = (&asked.source, &asked.destination, asked.port);
            prop_assert!(
                is_same,
                "{from} to {to} {} {port}: {old:?} -> {new:?}\n{}\nedit: {edit}",
                asked.protocol,
                texts.join("\n")
            );
        }
        Ok(())
    });
    result.unwrap_or_else(|error| panic!("{error}"));
    assert!(passed.get() > 1 && failed.get() > 1, "{passed:?} forecasts passed, and {failed:?} failed");
}

#[test]
fn an_unassigned_service_address_has_no_verdict() {
    let asked = connections().into_iter().find(|it| it.destination.to_string() == "10.243.0.10").unwrap();
    for (services, expected) in [(true, None), (false, Some(Verdict::Allow))] {
        let spec = format!("preset: canal, services: {services}");
        let mut world = cluster(Update::Network(name(0), Some(sample_network(0, 0, &spec))));
        world.finish_batch();
        assert_eq!(verdict(&world, &asked), expected, "{spec}");
    }
}
