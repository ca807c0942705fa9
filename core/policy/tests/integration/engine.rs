//! What the engine comes to is what the reference evaluator says, however it was come by.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use proptest::prelude::*;
use tartan_model::{Direction, NodeName, PolicyName, Verdict};
use tartan_objects::endpoint::selectable;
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

use crate::stories;
use crate::tables::{Book, Change, Tables, Who, asked, changes_of, learn, whole, without_early_stages};

/// How many clusters each law is tried on: more of them with `TARTAN_POLICY_CASES=100000`, which is 10 million pairs.
fn cases() -> u32 {
    std::env::var("TARTAN_POLICY_CASES").map_or(1000, |cases| cases.parse().unwrap())
}

/// A cluster of all languages.
fn cluster() -> impl Strategy<Value = Cluster> {
    generate::cluster().prop_map(without_early_stages)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]

    /// What no policy can forbid is not asked about here: other rules of the kernel let it pass.
    #[test]
    fn tables_and_explanations_say_what_the_reference_says(
        cluster in cluster(), flows in prop::collection::vec(flow(), 100),
    ) {
        let book = whole(&cluster, None);
        let tables = Tables::of(&book);
        for flow in flows.iter().filter(|flow| cluster.exemption(flow).is_none()) {
            let expected = verdict(&cluster, flow);
            let explanation = book.explain(&asked(flow));
            prop_assert_eq!(explanation.verdict, expected, "{:?} {:?}", flow, explanation);
            prop_assert_eq!(tables.allows(flow), expected == Verdict::Allow, "{:?} {:?}", flow, explanation);
        }
    }

    /// A few of them can be asked for all.
    #[test]
    fn no_rule_tells_apart_what_has_equal_traits(
        cluster in cluster(), flows in prop::collection::vec(flow(), 100),
    ) {
        let book = whole(&cluster, None);
        let mut alike: BTreeMap<_, Verdict> = BTreeMap::new();
        let traffic = book.traffic();
        for flow in flows.iter().filter(|flow| flow.from != flow.to) {
            let is_it = |(protocol, first, last): &(u8, u16, u16)| {
                *protocol == flow.protocol && (*first..=*last).contains(&flow.port)
            };
            // A port that no entry has is one that no rule names.
            let class = traffic.iter().position(is_it);
            let ends = [flow.from, flow.to].map(|address| book.traits(address));
            let verdict = book.explain(&asked(flow)).verdict;
            let first = *alike.entry((ends, flow.protocol, class, flow.client_port)).or_insert(verdict);
            prop_assert_eq!(verdict, first, "{:?}", flow);
        }
    }
}

/// Of two nodes.
fn node(name: &str) -> NodeName {
    name.parse().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]

    /// A node judges both sides of what its own pods send to others, and of all else its own side.
    #[test]
    fn a_node_says_what_all_rules_say_of_its_own_endpoints(
        cluster in cluster(), flows in prop::collection::vec(flow(), 30),
    ) {
        let node = node("n1");
        let (all, here) = (whole(&cluster, None), whole(&cluster, Some(&node)));
        let tables = Tables::of(&here);
        let known = here.engine().everything().endpoints;
        let has = |address: IpAddr, wanted: fn(&Endpoint) -> bool| {
            let known = known.iter().filter_map(|who| here.engine().endpoint(who));
            known.filter(|one| one.addresses.contains(&address)).any(wanted)
        };
        for flow in flows.iter().filter(|flow| cluster.exemption(flow).is_none()) {
            let denies = |direction| all.explain_side(&asked(flow), direction).verdict == Verdict::Deny;
            let is_here = |address| has(address, |one| one.local);
            let is_between_pods =
                has(flow.from, |one| one.local && !one.is_host()) && has(flow.to, |one| !one.is_host());
            let denied = is_here(flow.from) && denies(Direction::Egress)
                || (is_here(flow.to) || is_between_pods) && denies(Direction::Ingress);
            prop_assert_eq!(tables.allows(flow), !denied, "{:?}", flow);
        }
    }
}

/// A cluster, and things that come and go, which at the end are all there. One in two has a service mesh, which may come and go, too.
fn history() -> impl Strategy<Value = (Cluster, Vec<Change>)> {
    // The stages of host endpoints are among them.
    let cluster = prop_oneof![generate::cluster(), generate::cluster_with_calls()];
    cluster.prop_flat_map(|cluster| {
        let all = changes_of(&cluster);
        let before = prop::collection::vec(prop::sample::select(all.clone()), 0..20);
        let before = (before, any::<u32>()).prop_map(move |(before, goes)| {
            let turned = before.into_iter().enumerate();
            turned
                .map(|(at, change)| if goes >> (at % 32) & 1 == 1 { change.gone() } else { change })
                .collect::<Vec<_>>()
        });
        (Just(cluster), before, Just(all).prop_shuffle())
            .prop_map(|(cluster, before, all)| (cluster, [before, all].concat()))
    })
}

fn take(tables: &mut Tables, book: &mut Book, node: Option<&NodeName>, cluster: &Cluster, change: &Change) {
    for changes in learn(book, node, cluster, change) {
        tables.take(book, &changes);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]

    #[test]
    fn what_it_comes_to_does_not_depend_on_how_it_was_learned((cluster, history) in history()) {
        let one = node("n1");
        for node in [None, Some(&one)] {
            let (mut book, mut tables) = (Book::default(), Tables::default());
            for change in &history {
                take(&mut tables, &mut book, node, &cluster, change);
            }
            prop_assert_eq!(&tables, &Tables::of(&book));
            prop_assert_eq!(&tables, &Tables::of(&whole(&cluster, node)));
        }
    }

    #[test]
    fn everything_can_be_unlearned((cluster, history) in history()) {
        let mut book = Book::default();
        let node = node("n1");
        for change in &history {
            learn(&mut book, Some(&node), &cluster, change);
        }
        let mut tables = Tables::of(&book);
        for change in changes_of(&cluster) {
            take(&mut tables, &mut book, Some(&node), &cluster, &change.gone());
        }
        prop_assert_eq!(tables, Tables::default());
    }
}

#[test]
fn every_case_ends_as_it_says() {
    let wrong = stories::tell_all();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// A NetworkPolicy about all pods of a namespace that receive something.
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
        labels: Arc::new(selectable(&[("app".to_owned(), app.to_owned())].into())),
        account: None,
        addresses: vec![address.parse().unwrap()],
        ports: Arc::default(),
        local,
        profiles: None,
        has_proxy: false,
    }
}

fn tcp(from: &str, to: &str, port: u16) -> Flow {
    let client_port = explain::USUAL_CLIENT_PORT;
    Flow { from: from.parse().unwrap(), to: to.parse().unwrap(), protocol: 6, port, client_port }
}

/// One policy of rules that nest their ports and have remotes of their own stands for the square of what it says.
#[test]
fn what_stands_for_too_much_denies_everything() {
    let rule = |number: u16| {
        let nets = (0..64_u8).map(|at| format!("10.{}.{at}.0/24", number % 250).parse().unwrap());
        let from = nets.map(|cidr| Peer::Block(IpBlock { cidr, except: Vec::new() }));
        let ports = Ports::Range(1 + number, 65_000 - number);
        let port = PolicyPort { protocol: Protocol::Tcp, ports };
        IngressRule { from: Parts(from.collect()), ports: Parts(vec![port]) }
    };
    for (rules, too_much) in [(40, false), (1000, true)] {
        let mut book = Book::default();
        let who = Who::Pod(0);
        book.set_endpoint(&who, Some(pod("server", "10.1.1.1", true)));
        let (name, policy) = policy(LabelSelector::default(), (0..rules).map(rule).collect());
        book.put_network_policy(&name, Some(policy));
        book.settle();
        let [ingress, _] = book.engine().identities_of(&who);
        let identity = book.engine().identity(ingress.unwrap()).unwrap();
        assert_eq!(identity.too_much, too_much, "{rules}");
        let allowed = Tables::of(&book).allows(&tcp("10.3.1.1", "10.1.1.1", 1000));
        assert_eq!(allowed, !too_much, "{rules}");
    }
}

/// Who has an address is not certain if two say so: it is allowed what both are, whoever came first.
#[test]
fn two_at_one_address_are_allowed_what_both_are() {
    let selector = |app: &str| {
        let labels = [("app".to_owned(), app.to_owned())].into();
        LabelSelector { match_labels: selectable(&labels), match_expressions: Vec::new() }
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
    tables.take(&book, &changes);
    for (key, endpoint, allowed) in steps {
        let changes = book.set_endpoint(&Who::Pod(key), endpoint);
        tables.take(&book, &changes);
        assert_eq!(tables.allows(&flow), allowed, "{key}");
        assert_eq!(book.explain(&asked(&flow)).verdict == Verdict::Allow, allowed, "{key}");
        assert_eq!(tables, Tables::of(&book));
    }
}
