//! Builds an engine with many policies and endpoints, for the scale tests and the policy benchmark.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use tartan_model::Order;
use tartan_objects::endpoint::valid_labels;
use tartan_policy::form::{
    Action, Endpoint, Kind, PeerMatch, Policy, PolicyId, PortSet, Ports, Rule, Stage, Tier, Traffic,
};
use tartan_policy::{Engine, Selector};

const NAMESPACES: u32 = 100;

/// Returns a pod whose name, labels and addresses are derived from `number`.
pub fn endpoint(number: u32, local: bool) -> Endpoint {
    let labels = [("app", format!("a{}", number % 997)), ("role", format!("r{}", number % 10_007))];
    let v4 = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 0, 0, 0)) + number);
    let v6 = Ipv6Addr::from(u128::from(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 0)) + u128::from(number));
    Endpoint {
        namespace: Some(format!("ns{}", number % NAMESPACES).parse().unwrap()),
        name: format!("p{number}").parse().unwrap(),
        labels: Arc::new(valid_labels(&labels.map(|(name, value)| (name.to_owned(), value)).into())),
        account: None,
        addresses: [IpAddr::V4(v4), IpAddr::V6(v6)].into(),
        ports: Arc::default(),
        local,
        profiles: None,
        has_proxy: false,
    }
}

/// Returns a policy that selects one app in one namespace. It allows TCP port 80 from pods with one role, in all
/// namespaces that have the label `shared`.
pub fn policy(number: u32) -> Policy {
    let namespace = format!("ns{}", number % NAMESPACES);
    let subject = format!("projectcalico.org/namespace == '{namespace}' && app == 'a{}'", number % 997);
    let from = format!("pcns.shared == 'yes' && role == 'r{}'", number % 10_007);
    let remote = PeerMatch {
        selector: Some(from.parse::<Selector>().unwrap()),
        pods_only: true,
        ..PeerMatch::default()
    };
    let server = PortSet { any_of: Some(vec![Ports::Range(80, 80)]), none_of: Vec::new() };
    Policy {
        stored_name: None,
        targets: Vec::new(),
        id: PolicyId {
            name: format!("policy{number}").parse().unwrap(),
            namespace: Some(namespace.parse().unwrap()),
            kind: Kind::NetworkPolicy,
        },
        tier: Tier::built_in(Tier::DEFAULT).unwrap(),
        order: Order::from(1000.0),
        selector: subject.parse().unwrap(),
        stages: BTreeSet::from([Stage::Local]),
        ingress: Some(vec![Rule {
            traffic: Some(vec![Traffic { protocol: 6, server, client: PortSet::default() }]),
            peers: Some(vec![remote]),
            ..Rule::new(0, Action::Allow)
        }]),
        egress: None,
    }
}

/// Returns an engine with this many endpoints and policies. 100 of the endpoints are local.
pub fn filled_engine(endpoints: u32, policies: u32) -> Engine<u32> {
    let mut engine = Engine::default();
    let shared: BTreeMap<_, _> = [("shared".to_owned(), "yes".to_owned())].into();
    for number in 0..NAMESPACES {
        engine.set_namespace(&format!("ns{number}").parse().unwrap(), Some(shared.clone()));
    }
    for number in 0..policies {
        let policy = policy(number);
        engine.set_policy(&policy.id.clone(), Some(policy));
    }
    for number in 0..endpoints {
        // Make 100 evenly spaced endpoints local.
        engine.set_endpoint(&number, Some(endpoint(number, number % (endpoints / 100).max(1) == 0)));
    }
    engine
}
