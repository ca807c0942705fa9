//! Checks that the engine's compiled tables agree with the reference evaluator, regardless of the order of updates.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use proptest::prelude::*;
use tartan_model::{Direction, DomainName, NodeName, PolicyName, Verdict};
use tartan_objects::endpoint::valid_labels;
use tartan_objects::label::LabelSelector;
use tartan_objects::meta::{Annotations, ObjectMeta};
use tartan_objects::policy::{
    Direction as Type, IngressRule, IpBlock, NetworkPolicy, Parts, Peer, PolicyKind, PolicyPort, PolicySpec,
    PolicyVersion, Ports, Protocol,
};
use tartan_oracle::generate::{self, flow};
use tartan_oracle::reference::{Cluster, Flow, verdict};
use tartan_policy::explain;
use tartan_policy::form::Endpoint;

use crate::case_runner;
use crate::tables::{
    Book, EndpointKey, Tables, Update, apply_update, engine_flow, load_cluster, updates_for,
    without_early_stages,
};

/// Returns the number of random clusters per property. Set `TARTAN_POLICY_CASES=100000` for a longer run, which checks
/// 10 million pairs of cluster and flow.
fn cases() -> u32 {
    std::env::var("TARTAN_POLICY_CASES").map_or(1000, |cases| cases.parse().unwrap())
}

/// Generates a cluster without `preDNAT` and `doNotTrack` policies, which the reference evaluator does not model.
fn cluster() -> impl Strategy<Value = Cluster> {
    generate::cluster().prop_map(without_early_stages)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]

    /// Flows that are exempt from policy are skipped, because separate kernel rules accept them.
    #[test]
    fn tables_and_explanations_agree_with_the_reference(
        cluster in cluster(), flows in prop::collection::vec(flow(), 100),
    ) {
        let book = load_cluster(&cluster, None);
        let tables = Tables::of(&book);
        for flow in flows.iter().filter(|flow| cluster.exemption(flow).is_none()) {
            let expected = verdict(&cluster, flow);
            let explanation = book.explain(&engine_flow(flow));
            prop_assert_eq!(explanation.verdict, expected, "{:?} {:?}", flow, explanation);
            prop_assert_eq!(tables.allows(flow), expected == Verdict::Allow, "{:?} {:?}", flow, explanation);
        }
    }

    #[test]
    fn rules_by_name_agree_with_the_reference(
        (cluster, flows) in generate::cluster_with_names(),
    ) {
        let cluster = without_early_stages(cluster);
        let book = load_cluster(&cluster, None);
        let mut tables = Tables::of(&book);
        for flow in flows.iter().filter(|flow| cluster.exemption(flow).is_none()) {
            let expected = verdict(&cluster, flow);
            let names: Vec<DomainName> = cluster.names_of(flow).iter().map(|name| name.parse().unwrap()).collect();
            let sides = Direction::ALL.map(|direction| book.explain_side(&engine_flow(flow), direction, &names));
            let is_allowed = sides.iter().all(|side| side.verdict == Verdict::Allow);
            prop_assert_eq!(is_allowed, expected == Verdict::Allow, "{:?} {:?}", flow, sides);
            tables.server_names = names;
            prop_assert_eq!(tables.allows(flow), is_allowed, "{:?} {:?}", flow, sides);
        }
    }

    /// The analysis relies on this property when it evaluates one sample address for a whole class.
    #[test]
    fn indistinguishable_addresses_get_equal_verdicts(
        cluster in cluster(), flows in prop::collection::vec(flow(), 100),
    ) {
        let book = load_cluster(&cluster, None);
        let mut alike: BTreeMap<_, Verdict> = BTreeMap::new();
        let traffic = book.distinct_port_ranges();
        for flow in flows.iter().filter(|flow| flow.from != flow.to) {
            let contains_flow = |(protocol, first, last): &(u8, u16, u16)| {
                *protocol == flow.protocol && (*first..=*last).contains(&flow.port)
            };
            // All ports that no rule names share the class None.
            let class = traffic.iter().position(contains_flow);
            let ends = [flow.from, flow.to].map(|address| book.address_signature(address));
            let verdict = book.explain(&engine_flow(flow)).verdict;
            let first = *alike.entry((ends, flow.protocol, class, flow.client_port)).or_insert(verdict);
            prop_assert_eq!(verdict, first, "{:?}", flow);
        }
    }
}

/// Checks that the property above can fail.
#[test]
fn generated_lookups_change_verdicts() {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let depends_on_lookups = |_: &u32| {
        let tree = generate::cluster_with_names().new_tree(&mut runner).unwrap();
        let (cluster, flows) = proptest::strategy::ValueTree::current(&tree);
        let without = Cluster { lookups: Vec::new(), ..cluster.clone() };
        flows.iter().any(|flow| verdict(&cluster, flow) != verdict(&without, flow))
    };
    let count = (0..300).filter(depends_on_lookups).count();
    assert!(count >= 30, "only {count} of 300 clusters");
}

fn node(name: &str) -> NodeName {
    name.parse().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]

    /// A node evaluates both ends of a connection from a local pod to another pod. For any other connection it
    /// evaluates only the local end.
    #[test]
    fn node_enforces_all_rules_for_its_local_endpoints(
        cluster in cluster(), flows in prop::collection::vec(flow(), 30),
    ) {
        let node = node("n1");
        let (all, here) = (load_cluster(&cluster, None), load_cluster(&cluster, Some(&node)));
        let tables = Tables::of(&here);
        let known = here.engine().all_as_changes().endpoints;
        let has = |address: IpAddr, wanted: fn(&Endpoint) -> bool| {
            let known = known.iter().filter_map(|endpoint_key| here.engine().endpoint(endpoint_key));
            known.filter(|one| one.addresses.contains(&address)).any(wanted)
        };
        for flow in flows.iter().filter(|flow| cluster.exemption(flow).is_none()) {
            let denies = |direction| all.explain_side(&engine_flow(flow), direction, &[]).verdict == Verdict::Deny;
            let is_here = |address| has(address, |one| one.local);
            let is_between_pods =
                has(flow.from, |one| one.local && !one.is_host()) && has(flow.to, |one| !one.is_host());
            let denied = is_here(flow.from) && denies(Direction::Egress)
                || (is_here(flow.to) || is_between_pods) && denies(Direction::Ingress);
            prop_assert_eq!(tables.allows(flow), !denied, "{:?}", flow);
        }
    }
}

/// Generates a cluster and a sequence of updates: random additions and removals, followed by all of the cluster's
/// objects in random order. Half of the clusters have a service mesh, which the updates also switch on and off.
fn history() -> impl Strategy<Value = (Cluster, Vec<Update>)> {
    // These clusters include `doNotTrack` policies, because no reference verdict is needed here.
    let cluster = prop_oneof![generate::cluster(), generate::cluster_with_mesh()];
    cluster.prop_flat_map(|cluster| {
        let all = updates_for(&cluster);
        let before = prop::collection::vec(prop::sample::select(all.clone()), 0..20);
        let before = (before, any::<u32>()).prop_map(move |(before, removals)| {
            let turned = before.into_iter().enumerate();
            turned
                .map(|(at, change)| if removals >> (at % 32) & 1 == 1 { change.removal() } else { change })
                .collect::<Vec<_>>()
        });
        (Just(cluster), before, Just(all).prop_shuffle())
            .prop_map(|(cluster, before, all)| (cluster, [before, all].concat()))
    })
}

fn update_tables(
    tables: &mut Tables,
    book: &mut Book,
    node: Option<&NodeName>,
    cluster: &Cluster,
    change: &Update,
) {
    for changes in apply_update(book, node, cluster, change) {
        tables.apply_changes(book, &changes);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]

    #[test]
    fn compiled_state_does_not_depend_on_update_order((cluster, history) in history()) {
        let one = node("n1");
        for node in [None, Some(&one)] {
            let (mut book, mut tables) = (Book::default(), Tables::default());
            for change in &history {
                update_tables(&mut tables, &mut book, node, &cluster, change);
            }
            prop_assert_eq!(&tables, &Tables::of(&book));
            prop_assert_eq!(&tables, &Tables::of(&load_cluster(&cluster, node)));
        }
    }

    #[test]
    fn removing_all_objects_empties_the_tables((cluster, history) in history()) {
        let mut book = Book::default();
        let node = node("n1");
        for change in &history {
            apply_update(&mut book, Some(&node), &cluster, change);
        }
        let mut tables = Tables::of(&book);
        for change in updates_for(&cluster) {
            update_tables(&mut tables, &mut book, Some(&node), &cluster, &change.removal());
        }
        prop_assert_eq!(tables, Tables::default());
    }
}

#[test]
fn engine_passes_all_cases() {
    let failures = case_runner::run_all();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Returns the ingress NetworkPolicy `x/p` with this selector and these rules.
fn policy(pod_selector: LabelSelector, ingress: Vec<IngressRule>) -> (PolicyName, Arc<NetworkPolicy>) {
    let name = PolicyName { namespace: "x".parse().unwrap(), name: "p".parse().unwrap() };
    let metadata = ObjectMeta {
        name: name.name.clone(),
        namespace: name.namespace.clone(),
        labels: BTreeMap::new(),
        annotations: Annotations::default(),
    };
    let policy_types = vec![Type::Ingress];
    let spec = PolicySpec { pod_selector, policy_types, ingress, egress: Vec::new() };
    let (api_version, kind) = (PolicyVersion::V1, PolicyKind::NetworkPolicy);
    (name, Arc::new(NetworkPolicy { api_version, kind, metadata, spec }))
}

fn pod(app: &str, address: &str, local: bool) -> Endpoint {
    Endpoint {
        namespace: Some("x".parse().unwrap()),
        name: app.parse().unwrap(),
        labels: Arc::new(valid_labels(&[("app".to_owned(), app.to_owned())].into())),
        account: None,
        addresses: [address.parse().unwrap()].into(),
        ports: Arc::default(),
        local,
        profiles: None,
        has_proxy: false,
    }
}

fn tcp(from: &str, to: &str, port: u16) -> Flow {
    let client_port = explain::DEFAULT_CLIENT_PORT;
    Flow { from: from.parse().unwrap(), to: to.parse().unwrap(), protocol: 6, port, client_port }
}

/// Rules with nested port ranges and distinct peers compile to a size that is quadratic in the number of rules.
#[test]
fn exceeding_the_size_limit_denies_everything() {
    let rule = |number: u16| {
        let nets = (0..64_u8).map(|at| format!("10.{}.{at}.0/24", number % 250).parse().unwrap());
        let from = nets.map(|cidr| Peer::Block(IpBlock { cidr, except: Vec::new() }));
        let ports = Ports::Range(1 + number, 65_000 - number);
        let port = PolicyPort { protocol: Protocol::Tcp, ports };
        IngressRule { from: Parts(from.collect()), ports: Parts(vec![port]) }
    };
    for (rules, too_much) in [(40, false), (1000, true)] {
        let mut book = Book::default();
        let endpoint_key = EndpointKey::Pod(0);
        book.set_endpoint(&endpoint_key, Some(pod("server", "10.1.1.1", true)));
        let (name, policy) = policy(LabelSelector::default(), (0..rules).map(rule).collect());
        book.put_network_policy(&name, Some(policy));
        book.settle();
        let [ingress, _] = book.engine().identities_of(&endpoint_key);
        let identity = book.engine().identity(ingress.unwrap()).unwrap();
        assert_eq!(identity.exceeds_limit, too_much, "{rules}");
        let allowed = Tables::of(&book).allows(&tcp("10.3.1.1", "10.1.1.1", 1000));
        assert_eq!(allowed, !too_much, "{rules}");
    }
}

/// If two pods claim one address, its owner is uncertain. Traffic is allowed only if both pods would be allowed,
/// regardless of which came first.
#[test]
fn shared_address_is_allowed_only_if_both_pods_are() {
    let selector = |app: &str| {
        let labels = [("app".to_owned(), app.to_owned())].into();
        LabelSelector { match_labels: valid_labels(&labels).into(), match_expressions: Vec::new() }
    };
    let friends = Peer::Pods { namespaces: None, pods: Some(selector("friend")) };
    let rule = IngressRule { from: Parts(vec![friends]), ports: Parts::default() };
    let (name, policy) = policy(selector("server"), vec![rule]);
    let (mut book, mut tables) = (Book::default(), Tables::default());
    let flow = tcp("10.0.0.2", "10.0.0.1", 80);
    let steps = [
        (0, Some(pod("server", "10.0.0.1", true)), false),
        (1, Some(pod("friend", "10.0.0.2", false)), true),
        (2, Some(pod("foe", "10.0.0.2", false)), false),
        (2, None, true),
        (2, Some(pod("friend", "10.0.0.2", false)), true),
        (1, Some(pod("foe", "10.0.0.2", false)), false),
    ];
    book.put_network_policy(&name, Some(policy));
    let changes = book.settle();
    tables.apply_changes(&book, &changes);
    for (key, endpoint, allowed) in steps {
        let changes = book.set_endpoint(&EndpointKey::Pod(key), endpoint);
        tables.apply_changes(&book, &changes);
        assert_eq!(tables.allows(&flow), allowed, "{key}");
        assert_eq!(book.explain(&engine_flow(&flow)).verdict == Verdict::Allow, allowed, "{key}");
        assert_eq!(tables, Tables::of(&book));
    }
}
