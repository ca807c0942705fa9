//! Tests of speakers that are connected in memory, with a simulated clock.

mod filters;
mod foreign;
mod net;
mod paths;
mod reflection;
mod refresh;
mod restarts;
mod roles;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use tartan_bgp::bfd::Failure;
use tartan_bgp::{
    AnyCommunity, Attributes, Capabilities, Cease, Community, ConnectionId, Decoding, GracefulRestart,
    HEADER, LargeCommunity, Message, NO_ANSWER, NextHopMode, Notification, Open, Output, Password,
    PeerConfig, Segment, Session, SessionConfig, SessionInput, SessionOutput, Speaker, State, encode_updates,
};
use tartan_model::Family;

use net::{Net, address, cidr, config, ipv6, peer};

#[test]
fn routes_of_both_families_are_exchanged() {
    for asns in [[64512, 64512], [65001, 4_200_000_000]] {
        let mut net = Net::new(&asns, &[(1, 2)]);
        assert_eq!(net.states(), BTreeSet::from([State::Established]));
        assert_eq!(net.ends.len(), 2, "one connection");
        net.announce(1, &["10.1.0.0/24", "fd01::/64"]);
        assert_eq!(net.next_hops(2, "10.1.0.0/24"), [address(1)]);
        assert_eq!(net.next_hops(2, "fd01::/64"), [ipv6(1)]);
        net.announce(1, &["fd01::/64"]);
        assert_eq!(net.next_hops(2, "10.1.0.0/24"), [] as [IpAddr; 0]);
        // Keepalives alone keep the session up.
        net.run(Duration::from_secs(60));
        assert_eq!(net.states(), BTreeSet::from([State::Established]));
    }
}

#[test]
fn routes_pass_an_as_and_do_not_come_back() {
    // A triangle of speakers 1, 2 and 3, each in its own AS.
    let mut net = Net::new(&[65001, 65002, 65003], &[(1, 2), (2, 3), (1, 3)]);
    net.announce(1, &["10.1.0.0/24"]);
    assert_eq!(net.next_hops(3, "10.1.0.0/24"), [address(1)]);
    net.cut.insert((address(1), address(3)));
    net.run(Duration::from_secs(300));
    assert_eq!(net.next_hops(3, "10.1.0.0/24"), [address(2)], "through the other AS");
    assert_eq!(net.next_hops(1, "10.1.0.0/24"), [] as [IpAddr; 0]);
}

#[test]
fn routes_from_internal_peers_are_not_sent_to_internal_peers() {
    let mut net = Net::new(&[64512, 64512, 64512], &[(1, 2), (2, 3)]);
    net.announce(1, &["10.1.0.0/24"]);
    assert_eq!(net.next_hops(2, "10.1.0.0/24"), [address(1)]);
    assert_eq!(net.next_hops(3, "10.1.0.0/24"), [] as [IpAddr; 0]);
}

#[test]
fn a_new_password_needs_a_new_connection_and_other_settings_do_not() {
    let mut net = Net::new(&[64512, 64512], &[(1, 2)]);
    let (before, now) = (net.ends.clone(), net.now);
    let set = |config: PeerConfig| {
        net.speaker(1).set_peers(&BTreeMap::from([(address(2), config)]), now);
        net.run(Duration::from_secs(5));
        assert_eq!(net.states(), BTreeSet::from([State::Established]));
        net.ends.keys().filter(|id| before.contains_key(*id)).count()
    };
    let limited = PeerConfig { max_prefixes: 7, ..peer(64512) };
    let lasting = PeerConfig { restart_time: Some(60), ..limited.clone() };
    let signed = PeerConfig { password: Password::new(b"s3cret"), ..peer(64512) };
    assert_eq!([limited, lasting, signed].map(set), [2, 2, 0]);
}

/// Users set a new password on one side first. The session is down until the other side has it too.
#[test]
fn a_new_password_loses_no_routes() {
    let mut net = Net::new(&[64512, 64512], &[(1, 2)]);
    net.announce(1, &["10.1.0.0/24"]);
    net.announce(2, &["10.2.0.0/24"]);
    net.cut.insert((address(1), address(2)));
    let known = |net: &Net| [net.next_hops(1, "10.2.0.0/24"), net.next_hops(2, "10.1.0.0/24")];
    net.configure(1, 2, |peer| peer.password = Password::new(b"s3cret"));
    net.run(Duration::from_secs(60));
    assert!(net.states().iter().all(|state| *state < State::Established));
    assert_eq!(known(&net), [[address(2)], [address(1)]]);
    net.cut.clear();
    net.configure(2, 1, |peer| peer.password = Password::new(b"s3cret"));
    net.run(Duration::from_secs(40));
    assert_eq!(net.states(), BTreeSet::from([State::Established]));
    assert_eq!(known(&net), [[address(2)], [address(1)]]);
    assert!(net.lost.is_empty(), "{:?}", net.lost);
}

#[test]
fn correcting_a_wrong_as_number_loses_no_routes() {
    let mut net = Net::new(&[64512, 64512], &[(1, 2)]);
    net.announce(1, &["10.1.0.0/24"]);
    net.announce(2, &["10.2.0.0/24"]);
    for (asn, is_up) in [(65099, false), (64512, true)] {
        net.configure(1, 2, |peer| peer.asn = asn);
        net.run(Duration::from_secs(40));
        assert_eq!(net.states() == BTreeSet::from([State::Established]), is_up, "{:?}", net.states());
        assert_eq!((net.next_hops(1, "10.2.0.0/24"), net.lost.len()), (vec![address(2)], 0));
    }
}

/// By default, BIRD and FRR keep the routes of restarting peers, but do not offer graceful restart for their own routes.
#[test]
fn a_new_setting_keeps_the_routes_of_a_router_without_graceful_restart() {
    let [before, after] = [1, 2].map(ConnectionId);
    let mut speaker = greeted(before);
    let (all, end) = (["10.2.0.0/24", "10.3.0.0/24"], Message::Update.encode(&[0; 4]));
    let known_after = |speaker: &mut Speaker, input: SessionInput<'_>| -> Vec<String> {
        speaker.handle(address(2), input, Duration::ZERO);
        speaker.table().prefixes().map(ToString::to_string).collect()
    };
    let routes = [announce(address(2), &all), end.clone()].concat();
    assert_eq!(known_after(&mut speaker, SessionInput::Received(before, &routes)), all);
    speaker.take_outputs();
    let config = PeerConfig { is_passive: true, ttl_security: Some(std::num::NonZeroU8::MIN), ..peer(65002) };
    speaker.set_peers(&BTreeMap::from([(address(2), config)]), Duration::ZERO);
    // No NOTIFICATION is sent, because it would make the router remove this side's routes.
    assert_eq!(speaker.take_outputs(), [Output::Close(before)]);
    assert_eq!(known_after(&mut speaker, SessionInput::Accepted(after)), all);
    assert_eq!(known_after(&mut speaker, SessionInput::Received(after, &greeting(&[]))), all);
    let routes = [announce(address(2), &all[..1]), end].concat();
    assert_eq!(known_after(&mut speaker, SessionInput::Received(after, &routes)), all[..1]);
}

/// If both sides connect at the same moment, each may refuse the connection that the other one keeps.
#[test]
fn the_speaker_with_the_higher_address_delays_connecting() {
    for (own, other, is_first) in [(1, 2, true), (2, 1, false)] {
        let mut speaker = Speaker::new(config(64512, own), false, 1);
        let has_called =
            |speaker: &mut Speaker| speaker.take_outputs().contains(&Output::Connect(address(other)));
        speaker.set_peers(&BTreeMap::from([(address(other), peer(64512))]), Duration::ZERO);
        assert_eq!(has_called(&mut speaker), is_first, "at the beginning");
        speaker.connect(address(other), Duration::ZERO);
        speaker.tick(Duration::ZERO);
        assert_eq!(has_called(&mut speaker), is_first, "when the other one can be reached again");
        speaker.tick(Duration::from_secs(1));
        assert_eq!(has_called(&mut speaker), !is_first);
    }
}

#[test]
fn communities_keep_routes_inside() {
    let mut net = Net::new(&[64512, 64512, 65001], &[(1, 2), (1, 3)]);
    let own = [("10.1.0.0/24", Community::NO_EXPORT), ("10.2.0.0/24", Community::NO_ADVERTISE)];
    let own = own.map(|(prefix, community)| (cidr(prefix), vec![AnyCommunity::Plain(community)]));
    net.speaker(1).set_own(own.into());
    net.run(Duration::ZERO);
    assert_eq!(net.next_hops(2, "10.1.0.0/24"), [address(1)]);
    assert_eq!(net.next_hops(3, "10.1.0.0/24"), [] as [IpAddr; 0]);
    assert_eq!(net.next_hops(2, "10.2.0.0/24"), [] as [IpAddr; 0]);
}

/// RFC 8326: speaker 1 is shutting down gracefully, 2 also announces one of its prefixes, and 4 is in the same AS as 1.
#[test]
fn a_graceful_shutdown_route_is_used_only_as_a_last_resort() {
    let mut net = Net::new(&[65001, 65002, 65003, 65001], &[(1, 3), (2, 3), (1, 4)]);
    let communities = vec![AnyCommunity::Plain(Community::GRACEFUL_SHUTDOWN)];
    let own = ["10.1.0.0/24", "10.2.0.0/24"].map(|prefix| (cidr(prefix), communities.clone()));
    net.announce(2, &["10.1.0.0/24"]);
    net.speaker(1).set_own(own.into());
    net.run(Duration::ZERO);
    assert_eq!(net.next_hops(3, "10.1.0.0/24"), [address(2)]);
    assert_eq!(net.next_hops(3, "10.2.0.0/24"), [address(1)]);
    assert_eq!(net.attributes(4, 1, "10.1.0.0/24").unwrap().local_pref, Some(0));
}

#[test]
fn own_prefixes_have_communities_of_both_kinds() {
    let mut net = Net::new(&[65001, 65002], &[(1, 2)]);
    let communities = [AnyCommunity::Plain(Community(7)), AnyCommunity::Large(LargeCommunity([65001, 1, 2]))];
    net.speaker(1).set_own(BTreeMap::from([(cidr("10.1.0.0/24"), communities.into())]));
    net.run(Duration::ZERO);
    let attributes = net.attributes(2, 1, "10.1.0.0/24").unwrap();
    assert!(communities.iter().all(|community| attributes.has(*community)), "{attributes:?}");
}

/// Speaker 2 passes a route from AS 65001 on to an internal peer (3) and to an external peer (4).
#[test]
fn a_learned_next_hop_is_kept_as_configured() {
    let mut net = Net::new(&[65001, 65002, 65002, 65003], &[(1, 2), (2, 3), (2, 4)]);
    net.announce(1, &["10.1.0.0/24", "fd01::/64"]);
    let modes = [(NextHopMode::Auto, [1, 2]), (NextHopMode::Own, [2, 2]), (NextHopMode::Keep, [1, 1])];
    for (mode, next_hops) in modes {
        for (other, next_hop) in [3, 4].into_iter().zip(next_hops) {
            net.configure(2, other, |peer| peer.next_hop = mode);
            assert_eq!(net.next_hops(other, "10.1.0.0/24"), [address(next_hop)], "{mode:?} {other}");
            assert_eq!(net.next_hops(other, "fd01::/64"), [ipv6(next_hop)], "{mode:?} {other}");
        }
    }
}

/// RFC 4724: a peer either closes the connection silently, or sends a NOTIFICATION first.
#[test]
fn a_restarting_peer_keeps_its_routes_and_a_leaving_one_does_not() {
    let mut net = Net::new(&[64512, 64512], &[(1, 2)]);
    net.announce(1, &["10.1.0.0/24"]);
    let now = net.now;
    net.speaker(1).stop(true, now);
    net.run(Duration::from_secs(100));
    assert_eq!(net.next_hops(2, "10.1.0.0/24"), [address(1)]);
    net.run(Duration::from_secs(30));
    assert_eq!(net.next_hops(2, "10.1.0.0/24"), [] as [IpAddr; 0], "the restart time has expired");
    let mut net = Net::new(&[64512, 64512], &[(1, 2)]);
    net.announce(1, &["10.1.0.0/24"]);
    let now = net.now;
    net.speaker(1).stop(false, now);
    net.run(Duration::ZERO);
    assert_eq!(net.next_hops(2, "10.1.0.0/24"), [] as [IpAddr; 0]);
}

#[test]
fn the_restart_time_can_be_set_for_each_peer() {
    let mut net = Net::new(&[64512, 64512], &[(1, 2)]);
    net.configure(1, 2, |peer| peer.restart_time = Some(10));
    // The new restart time takes effect with the next session.
    net.restart(&[(1, config(64512, 1))]);
    net.announce(1, &["10.1.0.0/24"]);
    let now = net.now;
    net.speaker(1).stop(true, now);
    net.run(Duration::from_secs(9));
    assert_eq!(net.next_hops(2, "10.1.0.0/24"), [address(1)]);
    net.run(Duration::from_secs(2));
    assert_eq!(net.next_hops(2, "10.1.0.0/24"), [] as [IpAddr; 0]);
}

#[test]
fn a_peer_that_cannot_be_reached_loses_its_routes_at_once_and_comes_back_at_once() {
    let mut net = Net::new(&[64512, 64512], &[(1, 2)]);
    net.announce(1, &["10.1.0.0/24"]);
    net.cut.insert((address(1), address(2)));
    let now = net.now;
    net.speaker(2).lose(address(1), Failure::Bfd, now);
    net.run(Duration::ZERO);
    assert_eq!(net.next_hops(2, "10.1.0.0/24"), [] as [IpAddr; 0]);
    // After this time, connection attempts are 30 seconds apart.
    net.run(Duration::from_secs(200));
    net.cut.clear();
    let now = net.now;
    net.speaker(1).connect(address(2), now);
    net.run(Duration::ZERO);
    assert_eq!(net.next_hops(2, "10.1.0.0/24"), [address(1)]);
}

/// RFC 5882, section 4.3.2: BFD fails whenever a peer restarts.
#[test]
fn a_restarting_peer_loses_its_routes_only_if_its_kernel_is_down() {
    let mut net = Net::new(&[64512, 64512], &[(1, 2)]);
    net.announce(1, &["10.1.0.0/24"]);
    let now = net.now;
    net.speaker(1).stop(true, now);
    net.run(Duration::ZERO);
    for (failure, next_hops) in [(Failure::Bfd, vec![address(1)]), (Failure::Kernel, vec![])] {
        net.speaker(2).lose(address(1), failure, now);
        net.run(Duration::ZERO);
        assert_eq!(net.next_hops(2, "10.1.0.0/24"), next_hops, "{failure:?}");
    }
}

#[test]
fn a_speaker_reports_initial_convergence() {
    let net = Net::new(&[64512, 64512, 64512], &[(1, 2)]);
    assert_eq!(net.settled.len(), 3, "all peers answer, or there are none");
    // The speaker waits for an unreachable peer until the restart time expires.
    let mut net = Net::new(&[64512], &[]);
    let begin = net.now;
    let mut speaker = Speaker::new(config(64512, 1), true, 1);
    speaker.set_peers(&BTreeMap::from([(address(2), peer(64512))]), begin);
    net.speakers.insert(address(1), speaker);
    net.settled.clear();
    net.run(Duration::from_secs(119));
    assert!(net.settled.is_empty());
    net.run(Duration::from_secs(2));
    assert_eq!(net.settled[&address(1)], begin + Duration::from_secs(120));
}

#[test]
fn a_peer_that_exceeds_its_prefix_limit_is_disconnected() {
    let mut net = Net::new(&[65001, 65002], &[(1, 2)]);
    let own = (0..=100_u8).map(|number| (cidr(&format!("10.{number}.0.0/16")), Vec::new())).collect();
    net.speaker(1).set_own(own);
    net.run(Duration::from_secs(30));
    assert!(net.routes.get(&address(2)).is_none_or(BTreeMap::is_empty));
    let report = net.speakers[&address(2)].peers().next().unwrap();
    assert!(report.state < State::Established && report.last_error.unwrap().contains("the 100 allowed"));
    let changes = net.speaker(2).take_session_changes();
    let ends: Vec<Option<String>> = changes.into_iter().map(|change| change.end).collect();
    assert_eq!(ends, [None, Some("it announces more prefixes than the 100 allowed".to_owned())]);
}

#[test]
fn a_lower_limit_of_prefixes_applies_at_once() {
    let mut net = Net::new(&[65001, 65002], &[(1, 2)]);
    net.announce(1, &["10.1.0.0/24", "fd01::/64"]);
    for (max_prefixes, next_hops) in [(2, vec![ipv6(1)]), (1, vec![])] {
        net.configure(2, 1, |peer| peer.max_prefixes = max_prefixes);
        assert_eq!(net.next_hops(2, "fd01::/64"), next_hops, "{max_prefixes}");
    }
    let error = net.speakers[&address(2)].peers().next().unwrap().last_error;
    assert_eq!(error.as_deref(), Some("it announces more prefixes than the 1 allowed"));
}

#[test]
fn a_peer_that_cannot_be_reached_has_a_reason() {
    let mut speaker = Speaker::new(config(64512, 1), false, 1);
    speaker.set_peers(&BTreeMap::from([(address(2), peer(64512))]), Duration::ZERO);
    speaker.handle(address(2), SessionInput::NotConnected("no route"), Duration::ZERO);
    let error = |speaker: &Speaker| speaker.peers().next().unwrap().last_error.unwrap();
    assert_eq!(error(&speaker), "no route");
    // The next attempt starts within one second, and times out after ten.
    speaker.tick(Duration::from_secs(1));
    speaker.tick(Duration::from_secs(11));
    assert_eq!(error(&speaker), NO_ANSWER);
}

#[test]
fn a_wrong_as_is_reported_on_both_sides() {
    let mut net = Net::new(&[65001, 65002], &[]);
    let now = net.now;
    net.speaker(1).set_peers(&BTreeMap::from([(address(2), peer(65099))]), now);
    net.speaker(2).set_peers(&BTreeMap::from([(address(1), peer(65001))]), now);
    net.run(Duration::from_secs(5));
    let errors = net.speakers.values().map(|speaker| speaker.peers().next().unwrap().last_error.unwrap());
    let expected = [
        "the peer is AS 65002, but AS 65099 is configured for it",
        "the peer ended the session: wrong AS number; it is not configured to accept AS 65002",
    ];
    assert_eq!(errors.collect::<Vec<_>>(), expected);
}

/// After an error, BIRD closes all connections without a NOTIFICATION for a minute or more.
#[test]
fn the_last_error_is_kept_until_a_more_informative_one_occurs() {
    const WRONG_AS: [u8; 2] = [2, 2];
    let (mut session, now) = (session(), Duration::ZERO);
    let refusal = Message::Notification.encode(&WRONG_AS);
    session.handle(SessionInput::Accepted(ConnectionId(1)), now);
    session.handle(SessionInput::Received(ConnectionId(1), &refusal), now);
    let close = |session: &mut Session, id| {
        session.handle(SessionInput::Accepted(id), now);
        session.handle(SessionInput::Closed(id), now);
        session.last_error().unwrap().to_owned()
    };
    assert!(close(&mut session, ConnectionId(2)).contains("it is not configured to accept AS 65001"));
    session.handle(SessionInput::NotConnected("no route"), now);
    assert_eq!(session.last_error(), Some("no route"));
    assert_eq!(close(&mut session, ConnectionId(3)), "the peer closed the connection");
}

fn session() -> Session {
    let config = SessionConfig {
        local_as: 65001,
        router_id: Ipv4Addr::new(1, 1, 1, 1),
        remote_as: 65002,
        role: None,
        families: Family::ALL.into(),
        hold_time: 90,
        is_passive: true,
        restart_time: 120,
    };
    Session::new(config, false, 1, Duration::ZERO)
}

/// Returns the OPEN and KEEPALIVE of a peer in AS 65002. The peer supports graceful restart for the given families, and keeps
/// this side's routes even after a NOTIFICATION.
fn greeting(families: &[Family]) -> Vec<u8> {
    let families = families.iter().map(|family| (*family, true)).collect();
    let capabilities = Capabilities {
        asn: Some(65002),
        enhanced_refresh: true,
        graceful_restart: Some(GracefulRestart {
            is_restarted: false,
            notification: true,
            seconds: 120,
            families,
        }),
        ..Capabilities::default()
    };
    let open = Open { asn: 65002, hold_time: 90, router_id: Ipv4Addr::new(2, 2, 2, 2), capabilities };
    [Message::Open.encode(&open.encode()), Message::Keepalive.encode(&[])].concat()
}

/// RFC 4271, section 6.8, and RFC 4724, section 5.
#[test]
fn a_session_gives_way_only_to_a_peer_that_restarts_gracefully() {
    let [first, second, late] = [1, 2, 3].map(ConnectionId);
    for (families, closed) in [(vec![Family::Ipv4], first), (Vec::new(), second)] {
        let mut session = session();
        for id in [first, second] {
            session.handle(SessionInput::Accepted(id), Duration::ZERO);
            session.handle(SessionInput::Received(id, &greeting(&families)), Duration::ZERO);
        }
        let outputs = session.take_outputs();
        let closes = outputs.iter().filter(|output| matches!(output, SessionOutput::Close(_)));
        assert_eq!(closes.collect::<Vec<_>>(), [&SessionOutput::Close(closed)]);
        assert_eq!(session.state(), State::Established);
        session.handle(SessionInput::Connected(late), Duration::ZERO);
        assert_eq!(session.take_outputs(), [SessionOutput::Close(late)]);
    }
}

/// RFC 8538: the second peer lists no families, as FRR does by default. It would lose its own routes on a restart, but it still
/// keeps those of its peers.
#[test]
fn shutdown_sends_a_hard_reset_to_peers_that_keep_routes_after_notifications() {
    const CEASE_AND_HARD_RESET: [u8; 2] = [6, 9];
    let id = ConnectionId(1);
    for families in [Family::ALL.as_slice(), &[]] {
        let mut session = session();
        session.handle(SessionInput::Accepted(id), Duration::ZERO);
        session.handle(SessionInput::Received(id, &greeting(families)), Duration::ZERO);
        session.take_outputs();
        session.stop(Some(Cease::Shutdown));
        let outputs = session.take_outputs();
        let [SessionOutput::Send(_, bytes), SessionOutput::Close(_)] = outputs.as_slice() else {
            panic!("{outputs:?}")
        };
        assert_eq!(bytes[HEADER..HEADER + 2], CEASE_AND_HARD_RESET, "{families:?}");
    }
}

/// Both sides connect at the same moment, and the peer has the higher identifier. The peer must not establish the session on
/// this side's connection while its own connection may still win.
#[test]
fn a_connection_that_would_lose_waits_for_the_other() {
    let [ours, theirs] = [1, 2].map(ConnectionId);
    let greeting = greeting(&Family::ALL);
    let answer = SessionOutput::Send(ours, Message::Keepalive.encode(&[]));
    let (greets, closes) = (SessionInput::Received(theirs, &greeting), SessionInput::Closed(theirs));
    for (next, keeps_ours) in [(Some(greets), false), (Some(closes), true), (None, true)] {
        let mut session = session();
        for input in [
            SessionInput::Connected(ours),
            SessionInput::Accepted(theirs),
            SessionInput::Received(ours, &greeting),
        ] {
            session.handle(input, Duration::ZERO);
        }
        assert_eq!(session.state(), State::OpenSent);
        match next {
            Some(input) => session.handle(input, Duration::ZERO),
            None => session.tick(Duration::from_secs(1)),
        }
        assert_eq!(session.state(), State::Established);
        assert_eq!(session.take_outputs().contains(&answer), keeps_ours, "{next:?}");
    }
}

/// With two connections from this side, each side could refuse another one.
#[test]
fn a_second_outgoing_connection_is_closed_without_an_open() {
    let [first, second] = [1, 2].map(ConnectionId);
    let mut session = session();
    session.handle(SessionInput::Connected(first), Duration::ZERO);
    session.take_outputs();
    session.handle(SessionInput::Connected(second), Duration::ZERO);
    assert_eq!(session.take_outputs(), [SessionOutput::Close(second)]);
}

/// Returns a restarted speaker with an established session to AS 65002. Like BIRD and FRR by default, that peer does not
/// restart gracefully but sends End-of-RIB. It lists no address family, which implies IPv4.
fn greeted(id: ConnectionId) -> Speaker {
    let mut speaker = Speaker::new(config(65001, 1), true, 1);
    let config = PeerConfig { is_passive: true, ..peer(65002) };
    speaker.set_peers(&BTreeMap::from([(address(2), config)]), Duration::ZERO);
    speaker.handle(address(2), SessionInput::Accepted(id), Duration::ZERO);
    speaker.handle(address(2), SessionInput::Received(id, &greeting(&[])), Duration::ZERO);
    assert_eq!(speaker.peers().next().unwrap().state, State::Established);
    speaker
}

/// Returns the UPDATE messages with which the peer in AS 65002 announces prefixes.
fn announce(next_hop: IpAddr, prefixes: &[&str]) -> Vec<u8> {
    let as_path = vec![Segment::Sequence(vec![65002])];
    let attributes = Attributes { as_path, ..Attributes::own(next_hop) };
    let how = Decoding { four_byte_as: true, ..Decoding::default() };
    let prefixes = prefixes.iter().map(|prefix| cidr(prefix)).collect();
    encode_updates(&[], &[(Arc::new(attributes), prefixes)], &how)
}

#[test]
fn the_speaker_waits_for_end_of_rib_from_a_peer_that_sends_it() {
    let id = ConnectionId(1);
    let mut speaker = greeted(id);
    let end = Message::Update.encode(&[0; 4]);
    let ends = [Output::Settled, Output::Send(id, end.clone())];
    assert!(!speaker.take_outputs().iter().any(|output| ends.contains(output)));
    speaker.handle(address(2), SessionInput::Received(id, &end), Duration::ZERO);
    assert_eq!(speaker.take_outputs(), ends);
}

/// RFC 4760, section 8.
#[test]
fn routes_of_a_family_that_was_not_agreed_on_are_ignored() {
    let id = ConnectionId(1);
    let mut speaker = greeted(id);
    let updates = [announce(address(2), &["10.2.0.0/24"]), announce(ipv6(2), &["fd02::/64"])].concat();
    speaker.handle(address(2), SessionInput::Received(id, &updates), Duration::ZERO);
    assert_eq!(speaker.table().prefixes().collect::<Vec<_>>(), [&cidr("10.2.0.0/24")]);
}

proptest! {
    /// Arbitrary input, split at arbitrary points, causes no panic and closes the connection at most once.
    #[test]
    fn a_session_survives_any_bytes(
        bodies in prop::collection::vec((1_u8..6, prop::collection::vec(any::<u8>(), 0..60)), 0..8),
        tail in prop::collection::vec(any::<u8>(), 0..40),
        cuts in prop::collection::vec(1_usize..50, 1..5),
    ) {
        let messages = [
            Message::Open,
            Message::Update,
            Message::Notification,
            Message::Keepalive,
            Message::RouteRefresh,
        ];
        let mut bytes = Message::Open.encode(&[4, 0xfd, 0xea, 0, 90, 2, 2, 2, 2, 0]);
        bytes.extend(Message::Keepalive.encode(&[]));
        for (number, body) in &bodies {
            bytes.extend(messages[usize::from(number - 1)].encode(body));
        }
        bytes.extend(&tail);
        let mut session = session();
        let id = ConnectionId(1);
        session.handle(SessionInput::Accepted(id), Duration::ZERO);
        let mut rest = bytes.as_slice();
        for cut in cuts.iter().cycle() {
            let (part, behind) = rest.split_at((*cut).min(rest.len()));
            session.handle(SessionInput::Received(id, part), Duration::ZERO);
            rest = behind;
            if rest.is_empty() {
                break;
            }
        }
        let outputs = session.take_outputs();
        let closed = outputs.iter().filter(|output| matches!(output, SessionOutput::Close(_))).count();
        prop_assert!(closed <= 1);
    }
}

#[test]
fn notifications_are_displayed_as_text() {
    let reason = Notification::cease(Cease::MaxPrefixes).to_string();
    assert_eq!(reason, "too many prefixes");
    let hard = |data: &[u8]| Notification { code: 6, subcode: 9, data: data.into() }.to_string();
    assert_eq!(hard(&[6, 2]), "the router was shut down, by a hard reset");
    assert_eq!([hard(&[]), hard(&[6, 9, 6, 9])], ["hard reset"; 2]);
}
