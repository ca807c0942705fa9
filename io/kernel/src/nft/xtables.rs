//! Decodes the x_tables matches and targets that `iptables-nft` embeds in nftables rules. Their parameters are C structs in the
//! host's byte order (linux/netfilter/xt_*.h).

use std::net::IpAddr;

use tartan_dataplane::reserved::mark::PASSING;
use tartan_dataplane::{Test, Verdict};
use tartan_model::Family;

use super::uapi::{IP_CT_NEW, ct_state_bit};

/// The bit of `RTN_LOCAL` in `xt_addrtype_info_v1`.
const LOCAL: u16 = 1 << 2;
/// `XT_MULTIPORT_DESTINATION`.
const BY_DESTINATION: u8 = 1;
/// `XT_MULTI_PORTS`.
const MAX_PORTS: usize = 15;

/// The offset of `match_flags` in `xt_conntrack_mtinfo2` and 3. `invert_flags` and `state_mask` follow.
pub(super) const CONNTRACK_FLAGS: usize = 146;
/// `XT_CONNTRACK_STATE`, and `XT_CONNTRACK_STATE_ALIAS`, which `-m state` adds.
pub(super) const BY_STATE: u16 = 1;
pub(super) const STATE_ALIAS: u16 = 1 << 13;
/// The virtual states `SNAT` and `DNAT`.
pub(super) const NAT_STATES: u16 = 0b11 << 6;

/// Returns the `struct xt_mark_mtinfo1` that matches pod traffic: mark, mask and invert flag, with padding.
pub(super) fn pod_mark() -> Vec<u8> {
    [PASSING, PASSING, 0, 0].map(u32::to_ne_bytes).concat()
}

/// Returns the test of a match, or `None` for a comment.
pub(super) fn test(name: &str, revision: u32, info: &[u8]) -> Option<Test> {
    let word = |at: usize| info.get(at..)?.first_chunk().map(|bytes| u16::from_ne_bytes(*bytes));
    let is_zero =
        |from: usize, to: usize| info.get(from..to).is_some_and(|bytes| bytes.iter().all(|it| *it == 0));
    let known = || match (name, revision) {
        ("set", _) => Some(Test::InSet),
        // The source ports, the destination ports, and then options and negations.
        ("tcp" | "udp", 0)
            if (word(0)?, word(2)?) == (0, u16::MAX) && is_zero(8, if name == "tcp" { 12 } else { 9 }) =>
        {
            let ports = word(4)?..=word(6)?;
            Some(Test::DestinationPorts(vec![ports]))
        }
        ("multiport", 1)
            if info.first() == Some(&BY_DESTINATION) && info.get(2 + 3 * MAX_PORTS) == Some(&0) =>
        {
            let (mut ranges, mut index) = (Vec::new(), 0);
            while index < usize::from(*info.get(1)?) {
                // A flag marks the first of two ports that form a range.
                let last = index + usize::from(*info.get(2 + 2 * MAX_PORTS + index)? != 0);
                ranges.push(word(2 + 2 * index)?..=word(2 + 2 * last)?);
                index = last + 1;
            }
            Some(Test::DestinationPorts(ranges))
        }
        ("conntrack", 2 | 3) if word(CONNTRACK_FLAGS)? & BY_STATE != 0 => {
            let is_inverted = word(CONNTRACK_FLAGS + 2)? & BY_STATE != 0;
            let states = word(CONNTRACK_FLAGS + 4)?;
            let matches_new = (u32::from(states) & ct_state_bit(IP_CT_NEW) != 0) != is_inverted;
            let has_other_conditions = word(CONNTRACK_FLAGS)? & !STATE_ALIAS != BY_STATE;
            let is_unknown = states & NAT_STATES != 0 || matches_new && has_other_conditions;
            (!is_unknown).then_some(Test::State { matches_new })
        }
        ("mark", 1) if info == pod_mark() => Some(Test::PodMark),
        ("addrtype", 1) if word(0)? == 0 && word(2)? == LOCAL && is_zero(4, 8) => Some(Test::ToThisHost),
        _ => None,
    };
    (name != "comment").then(|| known().unwrap_or(Test::Unknown))
}

/// Returns the verdict of a target, or `None` if it has none that matters here.
pub(super) fn verdict(name: &str, revision: u32, info: &[u8], family: Option<Family>) -> Option<Verdict> {
    // The address follows the flags. Revision 0 has a count before them.
    let bytes = info.get(if revision == 0 { 8 } else { 4 }..).unwrap_or_default();
    let address = || match family? {
        Family::Ipv4 => bytes.first_chunk::<4>().copied().map(IpAddr::from),
        Family::Ipv6 => bytes.first_chunk::<16>().copied().map(IpAddr::from),
    };
    match name {
        "REJECT" => Some(Verdict::Drop),
        "DNAT" => Some(Verdict::Translate(address().filter(|address| !address.is_unspecified()))),
        "REDIRECT" => Some(Verdict::Translate(None)),
        _ => None,
    }
}
