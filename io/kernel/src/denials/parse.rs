//! Parses nfnetlink_log messages into [`Denial`]s. The logged packet is untrusted: any pod or remote host can have sent
//! it.

use etherparse::LaxIpSlice;
use tartan_dataplane::Denial;
use tartan_dataplane::policy::Direction;
use tartan_dataplane::policy::rules::{LOG_GROUP, log_prefix};

use crate::nft::uapi::*;
use crate::wire::{self, find};

/// Parses the payload of a netlink message. Returns `None` unless Tartan's policy table logged the packet and its
/// addresses and ports can be read.
pub(super) fn denial(payload: &[u8]) -> Option<Denial> {
    // `struct nfgenmsg`: address family, version and log group.
    let (head, body) = payload.split_first_chunk::<4>()?;
    let [_, _, group @ ..] = *head;
    if u16::from_be_bytes(group) != LOG_GROUP {
        return None;
    }
    let prefix = find(body, NFULA_PREFIX).and_then(wire::text)?;
    let all = [true, false].into_iter().flat_map(|is_refused| Direction::ALL.map(|it| (it, is_refused)));
    let mut all = all.filter(|(direction, is_refused)| log_prefix(*direction, *is_refused) == prefix);
    let (direction, is_refused) = all.next()?;
    packet(direction, !is_refused, find(body, NFULA_PAYLOAD)?)
}

fn packet(direction: Direction, is_logged: bool, bytes: &[u8]) -> Option<Denial> {
    let (ip, stopped) = LaxIpSlice::from_slice(bytes).ok()?;
    // If an extension header is truncated, the transport protocol is unknown.
    if stopped.is_some() {
        return None;
    }
    let payload = ip.payload();
    let protocol = payload.ip_number.0;
    let (source_port, destination_port, icmp_type) = match protocol {
        // Only the first fragment starts with the transport header, so no ports are reported for fragments.
        _ if payload.fragmented => (None, None, None),
        IPPROTO_TCP | IPPROTO_UDP | IPPROTO_SCTP => {
            let ([a, b, c, d], _) = payload.payload.split_first_chunk::<4>()?;
            (Some(u16::from_be_bytes([*a, *b])), Some(u16::from_be_bytes([*c, *d])), None)
        }
        IPPROTO_ICMP | IPPROTO_ICMPV6 => (None, None, Some(*payload.payload.first()?)),
        _ => (None, None, None),
    };
    Some(Denial {
        direction,
        is_logged,
        source: ip.source_addr(),
        destination: ip.destination_addr(),
        protocol,
        source_port,
        destination_port,
        icmp_type,
        length: length(&ip),
    })
}

fn length(ip: &LaxIpSlice<'_>) -> u32 {
    const IPV6_HEADER: u32 = 40;
    match ip {
        LaxIpSlice::Ipv4(ip) => ip.header().total_len().into(),
        // A payload length of 0 marks a jumbogram (RFC 2675).
        LaxIpSlice::Ipv6(ip) => match ip.header().payload_length() {
            0 => 0,
            length => IPV6_HEADER + u32::from(length),
        },
    }
}

#[cfg(test)]
mod tests;
