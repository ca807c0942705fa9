//! Tests of route refresh (RFC 2918, RFC 7313).

use std::collections::BTreeMap;
use std::time::Duration;

use tartan_bgp::{ConnectionId, Frame, Message, Output, SessionInput, Speaker};

use super::net::{address, cidr};
use super::{announce, greeted};

const ID: ConnectionId = ConnectionId(1);
/// Subtypes of ROUTE-REFRESH.
const REQUEST: u8 = 0;
const BEGIN: u8 = 1;
const END: u8 = 2;

fn refresh(subtype: u8) -> Vec<u8> {
    Message::RouteRefresh.encode(&[0, 1, subtype, 1])
}

fn end_of_rib() -> Vec<u8> {
    Message::Update.encode(&[0; 4])
}

/// Passes bytes from the peer to the speaker, and returns the prefixes that are then in its table.
fn receive_bytes(speaker: &mut Speaker, bytes: &[u8]) -> Vec<String> {
    speaker.handle(address(2), SessionInput::Received(ID, bytes), Duration::ZERO);
    speaker.table().prefixes().map(ToString::to_string).collect()
}

/// Returns the types of the messages that were sent, with the subtypes of ROUTE-REFRESH.
fn sent(speaker: &mut Speaker) -> Vec<(Message, Option<u8>)> {
    let mut messages = Vec::new();
    for output in speaker.take_outputs() {
        let Output::Send(_, bytes) = output else { continue };
        let mut rest = bytes.as_slice();
        while let Some(frame) = Frame::read(rest).unwrap() {
            let subtype = (frame.message == Message::RouteRefresh).then(|| frame.body[2]);
            messages.push((frame.message, subtype));
            rest = &rest[frame.length..];
        }
    }
    messages
}

#[test]
fn routes_missing_from_a_refresh_are_removed() {
    let mut speaker = greeted(ID);
    let all = ["10.2.0.0/24", "10.3.0.0/24"];
    assert_eq!(receive_bytes(&mut speaker, &announce(address(2), &all)), all);
    assert_eq!(
        receive_bytes(&mut speaker, &[refresh(BEGIN), refresh(END)].concat()),
        all,
        "before End-of-RIB"
    );
    assert_eq!(receive_bytes(&mut speaker, &end_of_rib()), all);
    assert_eq!(receive_bytes(&mut speaker, &[refresh(BEGIN), announce(address(2), &all[..1])].concat()), all);
    assert_eq!(receive_bytes(&mut speaker, &refresh(END)), all[..1]);
}

#[test]
fn a_refresh_request_is_answered_with_all_routes_between_markers() {
    let mut speaker = greeted(ID);
    speaker.set_own(BTreeMap::from([(cidr("10.1.0.0/24"), Vec::new())]));
    sent(&mut speaker);
    let update = (Message::Update, None);
    receive_bytes(&mut speaker, &refresh(REQUEST));
    assert_eq!(sent(&mut speaker), [update], "before End-of-RIB");
    receive_bytes(&mut speaker, &end_of_rib());
    sent(&mut speaker);
    receive_bytes(&mut speaker, &refresh(REQUEST));
    let marks = [BEGIN, END].map(|subtype| (Message::RouteRefresh, Some(subtype)));
    assert_eq!(sent(&mut speaker), [marks[0], update, marks[1]]);
}
