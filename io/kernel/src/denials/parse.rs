//! A message of the packet log, as what was refused. The packet may be anything that a pod or a stranger sends.

use etherparse::LaxIpSlice;
use tartan_dataplane::Denial;
use tartan_dataplane::policy::Direction;

use crate::nft::uapi::*;
use crate::nft::{LOG_GROUP, log_prefix};
use crate::wire::{self, find};

/// What is behind the netlink header of a message, if it is about a packet that was refused and whose ends can be read.
pub(super) fn denial(payload: &[u8]) -> Option<Denial> {
    // Family, version and group (struct nfgenmsg).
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
    // A header that is cut hides the protocol behind it.
    if stopped.is_some() {
        return None;
    }
    let payload = ip.payload();
    let protocol = payload.ip_number.0;
    let (source_port, destination_port, icmp_type) = match protocol {
        // The first bytes of a later fragment are no header.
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
        // 0 stands for a jumbogram (RFC 2675).
        LaxIpSlice::Ipv6(ip) => match ip.header().payload_length() {
            0 => 0,
            length => IPV6_HEADER + u32::from(length),
        },
    }
}

#[cfg(test)]
mod tests;
