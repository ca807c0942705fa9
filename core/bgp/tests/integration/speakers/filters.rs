//! Tests of import and export filters.

use std::collections::BTreeMap;

use tartan_bgp::filter::{Action, AnyCommunity, CidrOperator, Filter, Operation, Rule};
use tartan_bgp::{Community, LearnedRoute, PeerConfig, Rejection};

use super::net::{Net, address, cidr, peer};

const PREFIX: &str = "10.1.0.0/24";

/// Returns filters that accept only IPv6 routes.
fn without_ipv4() -> Vec<Filter> {
    let cidr = Some((CidrOperator::In, "0.0.0.0/0".parse().unwrap()));
    vec![Filter { rules: vec![Rule { cidr, ..Rule::new(Action::Reject) }] }]
}

/// Returns filters that accept all routes and apply the given operations to them.
fn changes(operations: &[Operation]) -> Vec<Filter> {
    vec![Filter { rules: vec![Rule { operations: operations.to_vec(), ..Rule::new(Action::Accept) }] }]
}

#[test]
fn new_filters_apply_at_once_and_the_session_goes_on() {
    let mut net = Net::new(&[65001, 65002], &[(1, 2)]);
    net.announce(1, &[PREFIX, "fd01::/64"]);
    let connections = net.ends.clone();
    let known = |net: &Net| [PREFIX, "fd01::/64"].map(|prefix| net.next_hops(2, prefix).len());
    let sides: [fn(&mut Net, Vec<Filter>); 2] = [
        |net, filters| net.configure(1, 2, |peer| peer.export = filters),
        |net, filters| net.configure(2, 1, |peer| peer.import = filters),
    ];
    for set in sides {
        assert_eq!(known(&net), [1, 1]);
        set(&mut net, without_ipv4());
        assert_eq!(known(&net), [0, 1]);
        set(&mut net, Vec::new());
    }
    assert_eq!(known(&net), [1, 1]);
    assert_eq!(net.ends, connections);
}

#[test]
fn a_rejected_route_is_shown_and_counts() {
    let mut net = Net::new(&[65001, 65002], &[(1, 2)]);
    net.announce(1, &[PREFIX]);
    let actions = [(Action::Reject, Rejection::Filter), (Action::RejectService, Rejection::Service)];
    for (action, rejection) in actions {
        net.configure(2, 1, |peer| peer.import = vec![Filter { rules: vec![Rule::new(action)] }]);
        let speaker = &net.speakers[&address(2)];
        assert_eq!(speaker.peers().next().unwrap().received, 1);
        assert_eq!(speaker.table().report(None).next().unwrap().rejection, Some(rejection));
    }
}

#[test]
fn a_plan_predicts_the_route_changes_of_new_settings() {
    let mut net = Net::new(&[65001, 65002], &[(1, 2)]);
    net.announce(1, &[PREFIX, "fd01::/64"]);
    let speaker = &net.speakers[&address(2)];
    let with = |import| BTreeMap::from([(address(1), PeerConfig { import, ..peer(65001) })]);
    assert!(speaker.plan(&with(Vec::new())).is_empty());
    assert_eq!(speaker.plan(&with(without_ipv4())), [(cidr(PREFIX), LearnedRoute::default())]);
    assert_eq!(speaker.plan(&BTreeMap::new()).len(), 2);
    assert_eq!(net.next_hops(2, PREFIX), [address(1)], "nothing has changed");
    net.configure(2, 1, |peer| peer.import = without_ipv4());
    let next_hops = vec![(address(1), address(1))];
    let returning = LearnedRoute { preference: 100, next_hops };
    assert_eq!(net.speakers[&address(2)].plan(&with(Vec::new())), [(cidr(PREFIX), returning)]);
}

#[test]
fn peers_learn_what_export_filters_change() {
    let mut net = Net::new(&[65001, 65001, 65002], &[(1, 2), (1, 3)]);
    let priority = Operation::SetPriority(512);
    let community = AnyCommunity::Plain(Community::NO_EXPORT);
    let others =
        [Operation::AddCommunity(community), Operation::PrependAsPath(vec![65001; 2]), priority.clone()];
    net.configure(1, 2, |peer| peer.export = changes(&[priority]));
    net.configure(1, 3, |peer| peer.export = changes(&others));
    net.announce(1, &[PREFIX]);
    let [internal, external] = [2, 3].map(|other| net.attributes(other, 1, PREFIX).unwrap());
    assert_eq!(internal.local_pref, Some(2_147_483_135));
    assert_eq!(external.asns().collect::<Vec<_>>(), [65001; 3]);
    assert!(external.has(community) && external.local_pref.is_none(), "{external:?}");
}

#[test]
fn the_route_with_the_lowest_priority_is_used() {
    let mut net = Net::new(&[65001, 65002, 65003], &[(1, 3), (2, 3)]);
    net.announce(1, &[PREFIX]);
    net.announce(2, &[PREFIX]);
    assert_eq!(net.next_hops(3, PREFIX), [address(1), address(2)]);
    for (other, priority) in [(2, 100), (1, 50)] {
        net.configure(3, other, |peer| peer.import = changes(&[Operation::SetPriority(priority)]));
        assert_eq!(net.next_hops(3, PREFIX), [address(other)]);
    }
}
