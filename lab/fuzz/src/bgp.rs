//! Fuzz tests of the BGP speaker against a hostile peer.

pub(crate) mod choices;
mod peer;
mod rfc7606;
mod update;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_bgp::{Attributes, Decoding, Message, PathReport, Segment, encode_updates};
use tartan_model::{Cidr, Family};

use choices::Choices;
use peer::{PEER_AS, SpeakerHarness};
use rfc7606::Action;
use update::Case;

/// The MED that marks routes announced before the UPDATE under test. No route in that UPDATE has this MED.
const OLD_ROUTE_MED: Option<u32> = Some(77);

/// Checks that the speaker handles an UPDATE as RFC 7606 requires. The fuzzer input selects the message's content and its
/// defects.
#[test]
fn updates() {
    bolero::check!().for_each(|input: &[u8]| {
        let mut choices = Choices::new(input);
        let how = choose_session_parameters(&mut choices);
        let case = Case::choose(&mut choices, &how);
        let mut line = SpeakerHarness::new(&how);
        let connection = line.accept();
        line.open_session(connection, &how);
        line.send_from_peer(connection, &all_routes(&how));
        line.send_from_peer(connection, &Message::Update.encode(&case.body));

        let mut expected: BTreeMap<Cidr, bool> = update::prefixes().map(|prefix| (prefix, false)).collect();
        match case.action {
            Action::Take | Action::Discard => expected.extend(case.announced.iter().map(|it| (*it, true))),
            Action::Withdraw => expected.retain(|prefix, _| !case.announced.contains(prefix)),
            Action::Reset => expected.clear(),
        }
        expected.retain(|prefix, _| !case.withdrawn.contains(prefix));
        let paths: Vec<PathReport> = line.paths().collect();
        let known: BTreeMap<Cidr, bool> =
            paths.iter().map(|path| (path.prefix, path.attributes.med != OLD_ROUTE_MED)).collect();
        assert_eq!(known, expected, "wrong set of routes (true marks a new route): {case:?}");
        let notification_codes: &[u8] = if case.action == Action::Reset { &[3] } else { &[] };
        assert_eq!(line.notification_codes, notification_codes, "{case:?}");
        for path in paths.iter().filter(|path| path.attributes.med != OLD_ROUTE_MED) {
            for (code, has, is_expected) in &case.expected_attributes {
                assert_eq!(has(&path.attributes), *is_expected, "attribute {code}: {case:?}");
            }
        }
    });
}

/// Checks that the invariants of [`SpeakerHarness`] hold whatever the peer does. The fuzzer input is a list of steps.
#[test]
fn sessions() {
    bolero::check!().for_each(|input: &[u8]| {
        let mut choices = Choices::new(input);
        let how = choose_session_parameters(&mut choices);
        let mut line = SpeakerHarness::new(&how);
        if choices.below(2) == 0 {
            let connection = line.accept();
            line.open_session(connection, &how);
        }
        while let Some(step) = choices.next() {
            let connection = line.connection(usize::from(step / 8));
            match (step % 8, connection) {
                (6, _) => match (choices.below(4), connection) {
                    (0, _) => drop(line.accept()),
                    (1, _) => line.answer(true),
                    (2, _) => line.answer(false),
                    (_, Some(connection)) => line.close(connection),
                    (_, None) => {}
                },
                (7, _) => line.wait(choices.below(256)),
                (_, None) => {}
                (kind, Some(connection)) => line.send_from_peer(connection, &message(kind, choices.part())),
            }
        }
    });
}

/// Encodes `body` as one of the five BGP message types. For any other `kind`, returns the raw bytes.
fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    let types =
        [Message::Open, Message::Update, Message::Notification, Message::Keepalive, Message::RouteRefresh];
    types.get(usize::from(kind)).map_or(body.to_vec(), |message| message.encode(body))
}

/// Chooses the session parameters that the peer and the speaker negotiate.
fn choose_session_parameters(choices: &mut Choices<'_>) -> Decoding {
    let bits = choices.below(8);
    Decoding {
        is_internal: bits & 1 != 0,
        four_byte_as: bits & 2 == 0,
        ipv4_by_ipv6: bits & 4 == 0,
        ..Decoding::default()
    }
}

/// Returns UPDATE messages that announce all prefixes used in the test.
fn all_routes(how: &Decoding) -> Vec<u8> {
    let routes = Family::ALL.map(|family| {
        let next_hop = match family {
            Family::Ipv4 => IpAddr::from([10, 9, 0, 2]),
            Family::Ipv6 => IpAddr::from([0xfd09, 0, 0, 0, 0, 0, 0, 2]),
        };
        let attributes = Attributes {
            as_path: vec![Segment::Sequence(vec![PEER_AS])],
            med: OLD_ROUTE_MED,
            local_pref: Some(100),
            ..Attributes::own(next_hop)
        };
        let prefixes: Vec<Cidr> = update::prefixes().filter(|prefix| prefix.family() == family).collect();
        (Arc::new(attributes), prefixes)
    });
    encode_updates(&[], &routes, how)
}
