//! Policy rules for *stray* frames: frames that reach a bridged pod without being addressed to it, such as broadcasts,
//! multicast, and unicast to other IP addresses.
//!
//! The bridge tags each copy of such a frame with the receiving port ([`tartan_dataplane::receiver_tag`]). The copy is
//! evaluated like a unicast packet to that port's pod: against the sender's egress policies and the receiver's ingress
//! policies. All copies share one conntrack entry, so the verdict is not cached there and every packet is evaluated.

use std::borrow::Cow;

use tartan_dataplane::nftables::{Field, Statement};
use tartan_dataplane::policy::{Direction, PeerSetId, StageVerdict};
use tartan_dataplane::{STRAY, TUNNEL_TAG};
use tartan_model::{Family, Mac};

use super::super::encode::load;
use super::super::uapi::*;
use super::expr::{
    INVALID, RELATED, UNTRACKED, accept, ct_source, encode_statements, goto, has_direction, header_address,
    in_set, is_in_state, not_in, return_verdict, rule, rule_if, verdict_map,
};
use super::layout::{
    Chain, DENY_OTHER, NO_CONNECTION, Rule, Set, deny_chain, identity_map, isolated_set, local_pods_set,
    neighbor_discovery,
};
use super::peers::members_set;
use crate::wire::Attributes;

/// Name of the set of MAC addresses of the bridged pods whose policies are in this table.
pub(super) const STATIONS: &str = "stations";
/// Number of rules that [`by_receiver`] returns.
pub(super) const BY_RECEIVER: usize = 2;

const ENTRY: &str = "stray";
const UNTRACKED_CHAIN: &str = "stray_untracked";
const UNICAST: Cow<'static, [u8]> = Cow::Borrowed(&[PACKET_HOST]);

pub(super) fn stations() -> Set {
    Set::new(STATIONS.into(), 0, &[(TYPE_ETHERADDR, 6)])
}

/// Returns the first rule of the forward chain, which sends stray frames to their own chain.
pub(super) fn entry() -> Rule {
    rule_if(encode_statements(&[Statement::Marked(STRAY)]), goto(ENTRY))
}

pub(super) fn chains() -> [Chain; 2] {
    let is_isolated = vec![tag(), in_set(&isolated_set(Family::Ipv4))];
    let untracked = vec![rule_if(is_isolated, goto(DENY_OTHER)), rule([goto(NO_CONNECTION)])];
    [
        Chain { name: UNTRACKED_CHAIN.into(), rules: untracked },
        Chain { name: ENTRY.into(), rules: evaluate() },
    ]
}

fn evaluate() -> Vec<Rule> {
    // The sender's node relies on this node to apply the sender's egress policies, so drop frames from senders whose
    // policies are not known here yet. The gateway's MAC address is exempt, because all nodes send from it.
    let is_unknown = [
        Statement::Not(Field::EtherSource, Cow::Owned(Mac::GATEWAY.bytes().into())),
        Statement::NotIn(STATIONS, vec![Field::EtherSource]),
    ];
    let into_tunnel = Statement::Is(Field::Priority, Cow::Owned(TUNNEL_TAG.octets().into()));
    let mut rules = Vec::from(neighbor_discovery());
    rules.extend([
        group_membership(),
        rule_if(encode_statements(&is_unknown), goto(DENY_OTHER)),
        rule_if(is_in_state(UNTRACKED), goto(UNTRACKED_CHAIN)),
        // For these packets and for replies, the sender is not the client that conntrack records, so the wrong pod's
        // egress policies would be applied.
        rule_if(is_in_state(INVALID | RELATED), goto(DENY_OTHER)),
        rule_if(has_direction(IP_CT_DIR_REPLY), goto(DENY_OTHER)),
        rule_if(encode_statements(&[into_tunnel]), accept()),
        rule([tag(), not_in(&local_pods_set(Family::Ipv4)), goto(DENY_OTHER)]),
    ]);
    let egress = |family| {
        rule([
            ct_source(IP_CT_DIR_ORIGINAL, family, 0),
            verdict_map(&identity_map(Direction::Egress, family)),
        ])
    };
    rules.extend(Family::ALL.map(egress));
    rules.push(rule([tag(), verdict_map(&identity_map(Direction::Ingress, Family::Ipv4))]));
    rules
}

/// Accepts IGMP (RFC 3376). MLD, its IPv6 counterpart, is accepted by [`neighbor_discovery`].
pub(super) fn group_membership() -> Rule {
    let is = |field, value: &'static [u8]| Statement::Is(field, Cow::Borrowed(value));
    rule_if(
        encode_statements(&[is(Field::Nfproto, &[NFPROTO_IPV4]), is(Field::Protocol, &[IPPROTO_IGMP])]),
        accept(),
    )
}

/// Returns the rules of an egress peer set for stray frames. The peer is the receiving pod, and the frame is denied
/// unless that pod's tag is among the allowed members.
pub(super) fn by_receiver(peers: PeerSetId) -> [Rule; BY_RECEIVER] {
    let is_stray = || encode_statements(&[Statement::Marked(STRAY)]);
    let is_allowed = vec![tag(), in_set(&members_set(peers, StageVerdict::Allow, Family::Ipv4))];
    [
        rule_if([is_stray(), is_allowed].concat(), return_verdict()),
        rule_if(is_stray(), goto(deny_chain(Direction::Egress))),
    ]
}

/// Returns the first rule of a remote pod's egress identity. It skips unicast packets, which the pod's own node has
/// already evaluated.
pub(super) fn skip_unicast() -> Rule {
    rule_if(
        encode_statements(&[Statement::Unmarked(STRAY), Statement::Is(Field::PacketType, UNICAST)]),
        return_verdict(),
    )
}

/// Applies a remote pod's egress policies to its broadcast and multicast packets that this node itself receives.
pub(super) fn to_node(family: Family) -> Rule {
    let is_for_many = encode_statements(&[Statement::Not(Field::PacketType, UNICAST)]);
    let client = || ct_source(IP_CT_DIR_ORIGINAL, family, 0);
    let is_remote = vec![client(), not_in(&local_pods_set(family))];
    rule(
        [is_for_many, is_remote, vec![client(), verdict_map(&identity_map(Direction::Egress, family))]]
            .concat(),
    )
}

/// Applies a local pod's ingress policies to packets that are routed through that pod as their next hop.
pub(super) fn through_pod(family: Family) -> Rule {
    let next_hop = || load(if family == Family::Ipv4 { Field::Ipv4NextHop } else { Field::Ipv6NextHop }, 0);
    let is_for_other = [
        header_address(false, family),
        vec![not_in(&local_pods_set(family))],
        has_direction(IP_CT_DIR_ORIGINAL),
    ]
    .concat();
    let by_pod = vec![next_hop(), in_set(&local_pods_set(family))];
    rule(
        [is_for_other, by_pod, vec![next_hop(), verdict_map(&identity_map(Direction::Ingress, family))]]
            .concat(),
    )
}

/// Loads the tag that identifies the receiving pod into the first register. The bridge stores it in the packet's
/// priority.
fn tag() -> Attributes {
    load(Field::Priority, 0)
}
