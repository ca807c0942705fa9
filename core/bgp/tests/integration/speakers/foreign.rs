//! Tests with routers that are in a confederation, or that offer only unsupported address families.

use std::collections::BTreeMap;
use std::time::Duration;

use tartan_bgp::{ConnectionId, Frame, Message, Output, PeerConfig, SessionInput, Speaker, State};

use super::net::{address, config, peer};

const CONNECTION: ConnectionId = ConnectionId(1);
const IPV4_UNICAST: [u8; 4] = [0, 1, 0, 1];
const EVPN: [u8; 4] = [0, 25, 0, 70];

/// Returns a speaker in AS 65001 that has received a router's OPEN, with one multiprotocol capability, and a KEEPALIVE.
fn greeted(router_as: u16, family: [u8; 4]) -> Speaker {
    let mut speaker = Speaker::new(config(65001, 1), false, 1);
    let passive = PeerConfig { is_passive: true, ..peer(router_as.into()) };
    speaker.set_peers(&BTreeMap::from([(address(2), passive)]), Duration::ZERO);
    speaker.handle(address(2), SessionInput::Accepted(CONNECTION), Duration::ZERO);
    let open =
        [&[4], router_as.to_be_bytes().as_slice(), &[0, 90, 2, 2, 2, 2, 8, 2, 6, 1, 4], &family].concat();
    receive(&mut speaker, &[Message::Open.encode(&open), Message::Keepalive.encode(&[])].concat());
    speaker
}

fn receive(speaker: &mut Speaker, bytes: &[u8]) {
    speaker.handle(address(2), SessionInput::Received(CONNECTION, bytes), Duration::ZERO);
}

#[test]
fn confederation_segments_are_accepted_only_from_internal_peers() {
    // The AS path is a segment of type 3 with AS 65010.
    let attributes =
        [0x40, 1, 1, 0, 0x40, 2, 4, 3, 1, 0xfd, 0xf2, 0x40, 3, 4, 10, 9, 0, 2, 0x40, 5, 4, 0, 0, 0, 100];
    let update = Message::Update.encode(&[&[0, 0, 0, 25], attributes.as_slice(), &[24, 10, 2, 0]].concat());
    for (router_as, expected) in [(65001, (1, 0)), (65002, (0, 1))] {
        let mut speaker = greeted(router_as, IPV4_UNICAST);
        receive(&mut speaker, &update);
        let report = speaker.peers().next().unwrap();
        assert_eq!((report.received, report.discarded), expected, "AS {router_as}");
        assert_eq!(speaker.take_discards().len(), report.discarded);
    }
}

#[test]
fn a_router_without_unicast_families_gets_no_updates() {
    for (family, is_established) in [(IPV4_UNICAST, true), (EVPN, false)] {
        let mut speaker = greeted(65002, family);
        let mut sent = Vec::new();
        for output in speaker.take_outputs() {
            let Output::Send(_, bytes) = output else { continue };
            let mut rest = bytes.as_slice();
            while let Some(frame) = Frame::read(rest).unwrap() {
                sent.push(frame.message);
                rest = &rest[frame.length..];
            }
        }
        let report = speaker.peers().next().unwrap();
        assert_eq!(
            (report.state == State::Established, sent.contains(&Message::Update)),
            (is_established, is_established)
        );
        assert_eq!(
            report.last_error.is_some_and(|error| error.contains("enable IPv4 or IPv6 unicast")),
            !is_established
        );
    }
}
