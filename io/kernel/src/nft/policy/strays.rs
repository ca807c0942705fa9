//! Rules for packets that reach a pod without being addressed to it: broadcasts, multicast, and other addresses.
//!
//! The bridge tags such a frame once for each port ([`tartan_dataplane::receiver_tag`]). It is evaluated like a unicast packet to that
//! port's pod: by the sender's egress policies and by the receiver's ingress policies. All copies of a frame share one conntrack
//! entry, so no verdict is kept there, and each packet is evaluated.

use std::borrow::Cow;

use tartan_dataplane::nftables::{Field, Statement};
use tartan_dataplane::policy::{Direction, Judgement, PeerSetId};
use tartan_dataplane::{STRAY, TUNNEL_TAG};
use tartan_model::{Family, Mac};

use super::super::encode::load;
use super::super::uapi::*;
use super::peers::members_set;
use super::shape::{Chain, DENY_ODD, ODD, Rule, Set, among_neighbors, deny, here_set, judged_map, own_set};
use super::terms::{
    INVALID, RELATED, UNTRACKED, accept, all_of, back, end, goes, goto, in_header, is_in_state, looked_up,
    mapped, not_in, rule, rule_if,
};
use crate::wire::Attributes;

/// The set of the senders whose policies are known.
pub(super) const STATIONS: &str = "stations";
/// How many rules [`by_receiver`] returns.
pub(super) const BY_RECEIVER: usize = 2;

const ENTRY: &str = "stray";
const UNTRACKED_CHAIN: &str = "stray_untracked";
const UNICAST: Cow<'static, [u8]> = Cow::Borrowed(&[PACKET_HOST]);

pub(super) fn stations() -> Set {
    Set::new(STATIONS.into(), 0, &[(TYPE_ETHERADDR, 6)])
}

/// The first rule of the hook `forward`.
pub(super) fn entry() -> Rule {
    rule_if(all_of(&[Statement::Marked(STRAY)]), goto(ENTRY))
}

pub(super) fn chains() -> [Chain; 2] {
    let is_isolated = vec![tag(), looked_up(&own_set(Family::Ipv4))];
    let untracked = vec![rule_if(is_isolated, goto(DENY_ODD)), rule([goto(ODD)])];
    [
        Chain { name: UNTRACKED_CHAIN.into(), rules: untracked },
        Chain { name: ENTRY.into(), rules: evaluate() },
    ]
}

fn evaluate() -> Vec<Rule> {
    // The sender's node has left its egress policies to this one, which does not know them yet. All nodes send as the gateway.
    let is_unknown = [
        Statement::Not(Field::EtherSource, Cow::Owned(Mac::GATEWAY.bytes().into())),
        Statement::NotIn(STATIONS, vec![Field::EtherSource]),
    ];
    let into_tunnel = Statement::Is(Field::Priority, Cow::Owned(TUNNEL_TAG.octets().into()));
    let mut rules = Vec::from(among_neighbors());
    rules.extend([
        group_membership(),
        rule_if(all_of(&is_unknown), goto(DENY_ODD)),
        rule_if(is_in_state(UNTRACKED), goto(UNTRACKED_CHAIN)),
        // The client of such a packet's connection is not its sender.
        rule_if(is_in_state(INVALID | RELATED), goto(DENY_ODD)),
        rule_if(goes(IP_CT_DIR_REPLY), goto(DENY_ODD)),
        rule_if(all_of(&[into_tunnel]), accept()),
        rule([tag(), not_in(&here_set(Family::Ipv4)), goto(DENY_ODD)]),
    ]);
    let egress =
        |family| rule([end(IP_CT_DIR_ORIGINAL, family, 0), mapped(&judged_map(Direction::Egress, family))]);
    rules.extend(Family::ALL.map(egress));
    rules.push(rule([tag(), mapped(&judged_map(Direction::Ingress, Family::Ipv4))]));
    rules
}

/// Accepts IGMP (RFC 3376). Its counterpart for IPv6 is part of [`among_neighbors`].
pub(super) fn group_membership() -> Rule {
    let is = |field, value: &'static [u8]| Statement::Is(field, Cow::Borrowed(value));
    rule_if(all_of(&[is(Field::Nfproto, &[NFPROTO_IPV4]), is(Field::Protocol, &[IPPROTO_IGMP])]), accept())
}

/// The rules of an egress peer set for stray frames. The receiver is the peer, and it has an entry if it is allowed.
pub(super) fn by_receiver(peers: PeerSetId) -> [Rule; BY_RECEIVER] {
    let is_stray = || all_of(&[Statement::Marked(STRAY)]);
    let is_allowed = vec![tag(), looked_up(&members_set(peers, Judgement::Allow, Family::Ipv4))];
    [rule_if([is_stray(), is_allowed].concat(), back()), rule_if(is_stray(), goto(deny(Direction::Egress)))]
}

/// The first rule of a remote pod's egress identity: its own node has evaluated what it sends by unicast.
pub(super) fn skip_unicast() -> Rule {
    rule_if(all_of(&[Statement::Unmarked(STRAY), Statement::Is(Field::PacketType, UNICAST)]), back())
}

/// Evaluates a remote pod's broadcast or multicast packet that this node itself receives.
pub(super) fn to_node(family: Family) -> Rule {
    let is_for_many = all_of(&[Statement::Not(Field::PacketType, UNICAST)]);
    let client = || end(IP_CT_DIR_ORIGINAL, family, 0);
    let is_remote = vec![client(), not_in(&here_set(family))];
    rule([is_for_many, is_remote, vec![client(), mapped(&judged_map(Direction::Egress, family))]].concat())
}

/// Evaluates a packet that a route leads through a local pod, as its next hop, by that pod's ingress policies.
pub(super) fn through_pod(family: Family) -> Rule {
    let next_hop = || load(if family == Family::Ipv4 { Field::Ipv4NextHop } else { Field::Ipv6NextHop }, 0);
    let is_for_other =
        [in_header(false, family), vec![not_in(&here_set(family))], goes(IP_CT_DIR_ORIGINAL)].concat();
    let by_pod = vec![next_hop(), looked_up(&here_set(family))];
    rule([is_for_other, by_pod, vec![next_hop(), mapped(&judged_map(Direction::Ingress, family))]].concat())
}

/// Loads the receiver's tag into the first register.
fn tag() -> Attributes {
    load(Field::Priority, 0)
}
