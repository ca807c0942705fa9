//! Decodes the matches and targets of `iptables-nft` that are known not to need every packet of a flow. Their parameters are C
//! structs in the host's byte order (linux/netfilter/xt_*.h).

use tartan_dataplane::cacheable::{Comparison, Expression, Outcome, Source, Verdict};

use super::super::xtables::{BY_STATE, CONNTRACK_FLAGS, NAT_STATES, STATE_ALIAS};

/// `XT_CONNTRACK_EXPIRES`.
const BY_EXPIRY: u16 = 1 << 7;

/// Returns the expressions for a match, or `None` if it is not known.
pub(super) fn matches(name: &str, revision: u32, info: &[u8]) -> Option<Vec<Expression>> {
    let outcome = match (name, revision) {
        ("comment", _) => return Some(Vec::new()),
        ("tcp", 0) => return tcp(info),
        ("udp", 0) => return ports(info, *info.get(8)?),
        ("conntrack", 2 | 3) => return conntrack(info),
        ("multiport", _) => return Some(in_range(0, 4).into()),
        (
            "addrtype" | "connmark" | "devgroup" | "dscp" | "helper" | "hl" | "iprange" | "mac" | "mark"
            | "owner" | "physdev" | "pkttype" | "policy" | "rpfilter" | "state" | "ttl",
            _,
        ) => Outcome::ByFlow,
        // Cached packets have none of these headers.
        ("ah" | "dst" | "esp" | "frag" | "hbh" | "icmp" | "icmp6" | "rt", _) => Outcome::None,
        ("limit", _) => Outcome::ByPacket("a rate limit"),
        ("quota" | "nfacct", _) => Outcome::ByPacket("a quota"),
        ("statistic", _) => Outcome::ByPacket("a match that samples packets"),
        ("connbytes", _) => Outcome::ByPacket("a match on a connection's bytes or packets"),
        ("length", _) => Outcome::ByPacket("a match on a packet's length"),
        ("string" | "u32" | "ecn" | "tos" | "tcpmss", _) => {
            Outcome::ByPacket("a match on a packet's content")
        }
        ("time", _) => Outcome::ByPacket("a match on the time"),
        ("set", _) => Outcome::ByPacket("a match on an ipset, whose changes are not reported"),
        _ => return None,
    };
    Some(vec![Expression::Test(outcome)])
}

/// Returns the expressions for a target, or `None` if it is not known.
pub(super) fn target(name: &str, _revision: u32, _info: &[u8]) -> Option<Vec<Expression>> {
    match name {
        // `TCPMSS` changes only SYNs, and `CHECKSUM` only completes what the receiver would accept anyway.
        "AUDIT" | "CHECKSUM" | "LOG" | "NFLOG" | "TCPMSS" | "TRACE" => Some(Vec::new()),
        // The cache leaves a flow to the kernel if its DSCP or hop limit is changed, or if it has a conntrack helper.
        "CLASSIFY" | "CONNMARK" | "CT" | "DSCP" | "HL" | "MARK" | "NOTRACK" | "TTL" => {
            Some(vec![Expression::Change(None)])
        }
        "REJECT" => Some(vec![Expression::Verdict(Verdict::Drop)]),
        _ => None,
    }
}

fn word(info: &[u8], at: usize) -> Option<u16> {
    info.get(at..)?.first_chunk().map(|bytes| u16::from_ne_bytes(*bytes))
}

/// Returns a comparison of bytes in the transport header whose result is not known.
fn in_range(offset: usize, length: usize) -> [Expression; 2] {
    let compare = Expression::Compare { register: 0, comparison: Comparison::Order, value: vec![0; length] };
    [Expression::Load { source: Source::TransportHeader { offset, length }, to: 0 }, compare]
}

/// Decodes the ranges of source and destination ports, with the flags that invert them.
fn ports(info: &[u8], inverted: u8) -> Option<Vec<Expression>> {
    let mut all = Vec::new();
    for index in 0..2 {
        let (first, last) = (word(info, 4 * index)?, word(info, 4 * index + 2)?);
        let is_inverted = inverted & 1 << index != 0;
        let [load, unknown] = in_range(2 * index, 2);
        if first == last && !is_inverted {
            let value = first.to_be_bytes().into();
            all.extend([load, Expression::Compare { register: 0, comparison: Comparison::Equal, value }]);
        } else if (first, last) != (0, u16::MAX) || is_inverted {
            all.extend([load, unknown]);
        }
    }
    Some(all)
}

fn tcp(info: &[u8]) -> Option<Vec<Expression>> {
    const INVERTS_FLAGS: u8 = 4;
    let [option, mask, value, inverted] = *info.get(8..)?.first_chunk()?;
    let mut all = ports(info, inverted)?;
    all.push(Expression::TcpFlags { mask, value, is_inverted: inverted & INVERTS_FLAGS != 0 });
    if option != 0 {
        all.push(Expression::Test(Outcome::ByPacket("a match on a packet's content")));
    }
    Some(all)
}

fn conntrack(info: &[u8]) -> Option<Vec<Expression>> {
    let (flags, inverted) = (word(info, CONNTRACK_FLAGS)?, word(info, CONNTRACK_FLAGS + 2)?);
    let states = word(info, CONNTRACK_FLAGS + 4)?;
    if flags & BY_EXPIRY != 0 {
        return None;
    }
    let mut all = Vec::new();
    let is_plain_state = flags & BY_STATE != 0 && states & NAT_STATES == 0;
    if is_plain_state {
        all.push(Expression::State { states: states.into(), is_inverted: inverted & BY_STATE != 0 });
    }
    if !is_plain_state || flags & !(BY_STATE | STATE_ALIAS) != 0 {
        all.push(Expression::Test(Outcome::ByFlow));
    }
    Some(all)
}
