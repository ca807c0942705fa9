//! Builds a TCP segment that has a connection's addresses and ports, and sequence numbers far outside its window.

use std::time::Duration;

use etherparse::{LinkHeader, NetHeaders, PacketHeaders, TransportHeader};

use crate::host::Tap;

/// Size of the message whose captured frame is the template for an out-of-window segment.
pub(crate) const MARKER_SIZE: usize = 37;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stray {
    Reset,
    Fin,
    Data,
}

/// Sends an out-of-window segment on the link of `tap`, using the captured frame of `message` as a template.
pub(crate) fn send(tap: &Tap, message: &[u8], kind: Stray, is_ahead: bool) {
    let mut frames = std::iter::from_fn(|| tap.0.receive(Duration::from_secs(1)).unwrap());
    let model = frames.find(|frame| frame.ends_with(message)).expect("the message's frame");
    let headers = PacketHeaders::from_ethernet_slice(&model).unwrap();
    let (Some(LinkHeader::Ethernet2(ethernet)), Some(ip), Some(TransportHeader::Tcp(mut tcp))) =
        (headers.link, headers.net, headers.transport)
    else {
        panic!("expected a TCP segment");
    };
    let distance: u32 = if is_ahead { 1 << 30 } else { 3 << 30 };
    tcp.sequence_number = tcp.sequence_number.wrapping_add(distance);
    tcp.acknowledgment_number = tcp.acknowledgment_number.wrapping_add(distance);
    (tcp.rst, tcp.fin, tcp.psh) = (kind == Stray::Reset, kind == Stray::Fin, false);
    let payload = if kind == Stray::Data { message } else { &[] };
    let (mut frame, length) = (ethernet.to_bytes().to_vec(), tcp.header_len() + payload.len());
    match ip {
        NetHeaders::Ipv4(mut ip, _) => {
            ip.set_payload_len(length).unwrap();
            tcp.checksum = tcp.calc_checksum_ipv4(&ip, payload).unwrap();
            ip.write(&mut frame).unwrap();
        }
        NetHeaders::Ipv6(mut ip, _) => {
            ip.set_payload_length(length).unwrap();
            tcp.checksum = tcp.calc_checksum_ipv6(&ip, payload).unwrap();
            ip.write(&mut frame).unwrap();
        }
        NetHeaders::Arp(_) => panic!("expected an IP packet"),
    }
    tcp.write(&mut frame).unwrap();
    tap.0.send(&[&frame, payload].concat()).unwrap();
}
