//! Tests of BGP roles and route leak prevention (RFC 9234).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tartan_bgp::{Rejection, Role, State};

use super::net::{Net, address, cidr};

const PREFIX: &str = "10.1.0.0/24";

/// Applies each (speaker, peer, speaker's role) triple, and waits for the sessions to restart.
fn set_roles(net: &mut Net, roles: &[(u8, u8, Role)]) {
    for (number, other, role) in roles {
        net.configure(*number, *other, |peer| peer.role = Some(*role));
    }
    net.run(Duration::from_secs(40));
}

#[test]
fn routes_of_a_provider_reach_customers_only() {
    let mut net = Net::new(&[65001, 65002, 65003, 65004], &[(1, 2), (2, 3), (2, 4)]);
    set_roles(&mut net, &[(2, 1, Role::Customer), (2, 3, Role::Peer), (2, 4, Role::Provider)]);
    net.announce(1, &[PREFIX]);
    assert_eq!(net.next_hops(2, PREFIX), [address(1)]);
    assert_eq!(net.next_hops(3, PREFIX), [] as [IpAddr; 0]);
    assert_eq!(net.attributes(4, 2, PREFIX).unwrap().only_to_customer, Some(65001));
}

/// AS 65002 has no roles configured, so it leaks one provider's routes to the other.
#[test]
fn a_leaked_route_is_shown_and_not_used() {
    let mut net = Net::new(&[65001, 65002, 65003], &[(1, 2), (2, 3)]);
    set_roles(&mut net, &[(1, 2, Role::Provider), (3, 2, Role::Provider)]);
    net.announce(1, &[PREFIX]);
    net.announce(2, &["10.2.0.0/24"]);
    assert_eq!(net.next_hops(3, "10.2.0.0/24"), [address(2)]);
    assert_eq!(net.next_hops(3, PREFIX), [] as [IpAddr; 0]);
    let leaked = net.speakers[&address(3)].table().report(Some(cidr(PREFIX))).next().unwrap();
    assert_eq!(leaked.rejection, Some(Rejection::Leak));
}

#[test]
fn there_is_no_session_between_roles_that_do_not_match() {
    let mut net = Net::new(&[65001, 65002], &[(1, 2)]);
    let is_up = |net: &Net| net.states() == BTreeSet::from([State::Established]);
    set_roles(&mut net, &[(1, 2, Role::Customer)]);
    assert!(is_up(&net), "the other side has no role");
    set_roles(&mut net, &[(2, 1, Role::Customer)]);
    assert!(!is_up(&net));
    for speaker in net.speakers.values() {
        let error = speaker.peers().next().unwrap().last_error.unwrap();
        let reason = "roles do not match; its role must be Provider, because the local role is Customer";
        assert!(error.ends_with(reason), "{error}");
    }
    set_roles(&mut net, &[(2, 1, Role::Provider)]);
    assert!(is_up(&net));
}
