//! Tests of ADD-PATH, with which one peer announces several paths to a prefix (RFC 7911).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use tartan_bgp::{
    Capabilities, ConnectionId, Frame, LearnedRoute, Message, Open, Output, PeerConfig, SessionInput, Speaker,
};
use tartan_model::Family;

use super::net::{address, cidr, config, peer};

/// The wire encoding of 10.2.0.0/24.
const PREFIX: [u8; 4] = [24, 10, 2, 0];

/// Returns an UPDATE that announces a path with the given identifier and the next hop 10.9.0.`router`.
fn announce(path_id: u8, router: u8) -> Vec<u8> {
    let attributes = [0x40, 1, 1, 0, 0x40, 2, 6, 2, 1, 0, 0, 0xfd, 0xea, 0x40, 3, 4, 10, 9, 0, router];
    Message::Update.encode(&[&[0, 0, 0, 20], attributes.as_slice(), &[0, 0, 0, path_id], &PREFIX].concat())
}

fn withdraw(path_id: u8) -> Vec<u8> {
    Message::Update.encode(&[&[0, 8, 0, 0, 0, path_id], PREFIX.as_slice(), &[0, 0]].concat())
}

#[test]
fn all_equal_paths_of_a_peer_are_used() {
    let (id, router) = (ConnectionId(1), address(2));
    let mut speaker = Speaker::new(config(65001, 1), false, 1);
    let passive = PeerConfig { is_passive: true, ..peer(65002) };
    speaker.set_peers(&BTreeMap::from([(router, passive)]), Duration::ZERO);
    speaker.handle(router, SessionInput::Accepted(id), Duration::ZERO);
    let outputs = speaker.take_outputs();
    let [Output::Send(_, bytes)] = outputs.as_slice() else { panic!("{outputs:?}") };
    let own = Open::decode(Frame::read(bytes).unwrap().unwrap().body).unwrap().capabilities;
    assert_eq!((own.takes_paths, own.sends_paths), (Family::ALL.into(), BTreeSet::new()));

    let families: BTreeSet<Family> = Family::ALL.into();
    let capabilities = Capabilities {
        families: families.clone(),
        asn: Some(65002),
        sends_paths: families,
        ..Capabilities::default()
    };
    let open = Open { asn: 65002, hold_time: 90, router_id: Ipv4Addr::new(2, 2, 2, 2), capabilities };
    let greeting = [Message::Open.encode(&open.encode()), Message::Keepalive.encode(&[])].concat();
    let mut next_hops_after = |bytes: &[u8]| -> Vec<IpAddr> {
        speaker.handle(router, SessionInput::Received(id, bytes), Duration::ZERO);
        let used = speaker.table().report(None).filter(|path| path.rejection.is_none());
        used.map(|path| path.next_hop).collect()
    };
    assert!(next_hops_after(&greeting).is_empty());
    assert_eq!(next_hops_after(&announce(1, 2)), [address(2)]);
    assert_eq!(next_hops_after(&announce(2, 3)), [address(2), address(3)]);
    assert_eq!(next_hops_after(&announce(2, 4)), [address(2), address(4)], "it replaces a path");
    let next_hops = vec![(router, address(2)), (router, address(4))];
    let both = Output::Route(cidr("10.2.0.0/24"), LearnedRoute { preference: 100, next_hops });
    assert_eq!(next_hops_after(&withdraw(1)), [address(4)]);
    assert!(speaker.take_outputs().contains(&both));
}
