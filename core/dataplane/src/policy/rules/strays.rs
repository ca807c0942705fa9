//! Policy rules for *stray* frames: frames that reach a bridged pod without being addressed to it, such as broadcasts,
//! multicast, and unicast to other IP addresses.
//!
//! The bridge tags each copy of such a frame with the receiving port ([`crate::receiver_tag`]). The copy is evaluated
//! like a unicast packet to that port's pod: against the sender's egress policies and the receiver's ingress policies.
//! All copies share one conntrack entry, so the verdict is not cached there and every packet is evaluated.

use tartan_model::Family::{self, Ipv4};
use tartan_model::Mac;

use super::shared::{
    DENY_OTHER, LOCAL_PODS, NO_CONNECTION, by_identity, client, deny_chain, identity_map, is_reply,
    neighbor_discovery,
};
use crate::TUNNEL_TAG;
use crate::nftables::CtState::{Invalid, Related, Untracked};
use crate::nftables::{
    ACCEPT, Chain, CtDirection, Data, Field, IGMP, KeyType, RETURN, Rule, Set, Statement, goto, halves, is,
    is_family, is_not,
};
use crate::policy::{Direction, PeerSetId};
use crate::reserved::mark::STRAY;

/// The MAC addresses of the bridged pods whose policies are in this table.
pub static STATIONS: Set = Set::new("stations", &[KeyType::Mac]).listed_as(&[Field::EtherSource]);
// `nft` loads a lookup of the packet's priority only in a set of that type. So these sets repeat the tags among the IPv4
// addresses of the local pods, the isolated pods, the ingress bindings, and the allowed members of each peer set.
pub static LOCAL_TAGS: Set = Set::new("here_tags", &[KeyType::Priority]);
pub static ISOLATED_TAGS: Set = Set::new("own_tags", &[KeyType::Priority]);
pub static INGRESS_TAGS: Set = Set::new("ingress_tags", &[KeyType::Priority]).with(Data::Verdict);
pub static ALLOWED_TAGS: Set = Set::new("allowed_tags", &[KeyType::Mark, KeyType::Mark, KeyType::Priority]);
pub static TAG_SETS: [&Set; 4] = [&LOCAL_TAGS, &ISOLATED_TAGS, &INGRESS_TAGS, &ALLOWED_TAGS];
/// Number of rules with which an egress chain handles frames that are not addressed to their receiver.
pub const BY_RECEIVER: usize = 2;

const ENTRY: &str = "stray";
const UNTRACKED_CHAIN: &str = "stray_untracked";
const UNICAST: &[u8] = &[0];
/// The field in which the bridge stores a tag that identifies the receiving pod.
const TAG: [Field; 1] = [Field::Priority];

/// Returns the rule of the forward chain that sends frames not addressed to their receiver to a separate chain.
pub(super) fn entry() -> Rule {
    vec![Statement::Marked(STRAY), goto(ENTRY)]
}

pub(super) fn chains() -> [Chain; 2] {
    let untracked = vec![vec![ISOLATED_TAGS.contains(TAG), goto(DENY_OTHER)], vec![goto(NO_CONNECTION)]];
    let mut rules = Vec::from(neighbor_discovery());
    rules.extend([
        group_membership(),
        // The sender's node relies on this node to apply the sender's egress policies, so drop frames from senders
        // whose policies are not known here yet. The gateway's MAC address is exempt, because all nodes send from it.
        vec![
            is_not(Field::EtherSource, Mac::GATEWAY.bytes().to_vec()),
            STATIONS.lacks([Field::EtherSource]),
            goto(DENY_OTHER),
        ],
        vec![Statement::InState(&[Untracked]), goto(UNTRACKED_CHAIN)],
        // For these packets and for replies, the sender is not the client that conntrack records, so the wrong pod's
        // egress policies would be applied.
        vec![Statement::InState(&[Invalid, Related]), goto(DENY_OTHER)],
        vec![is_reply(), goto(DENY_OTHER)],
        vec![is(Field::Priority, TUNNEL_TAG.octets().to_vec()), ACCEPT],
        vec![LOCAL_TAGS.lacks(TAG), goto(DENY_OTHER)],
    ]);
    rules.extend(Family::ALL.map(|family| vec![by_identity(Direction::Egress, family)]));
    rules.push(vec![INGRESS_TAGS.dispatch(TAG)]);
    [Chain::new(UNTRACKED_CHAIN, untracked), Chain::new(ENTRY, rules)]
}

/// Accepts IGMP (RFC 3376). MLD, its IPv6 counterpart, is accepted by [`neighbor_discovery`].
pub(super) fn group_membership() -> Rule {
    vec![is_family(Ipv4), is(Field::Protocol, IGMP), ACCEPT]
}

/// Returns the egress rules for frames not addressed to their receiver. The peer is the receiving pod, and the frame is
/// denied unless that pod's tag is an allowed member of the peer set.
pub(super) fn by_receiver(peers: PeerSetId) -> [Rule; BY_RECEIVER] {
    let [first, second] = halves(peers.0).map(Field::Constant);
    [
        vec![Statement::Marked(STRAY), ALLOWED_TAGS.contains([first, second, Field::Priority]), RETURN],
        vec![Statement::Marked(STRAY), goto(deny_chain(Direction::Egress))],
    ]
}

/// Returns the first rule of a remote pod's egress policy chain. It skips unicast packets, which the pod's own node has
/// already evaluated.
pub(super) fn skip_unicast() -> Rule {
    vec![Statement::Unmarked(STRAY), is(Field::PacketType, UNICAST), RETURN]
}

/// Applies a remote pod's egress policies to its broadcast and multicast packets that this node itself receives.
pub(super) fn to_node(f: Family) -> Rule {
    vec![
        is_not(Field::PacketType, UNICAST),
        LOCAL_PODS[f].lacks([client(f)]),
        by_identity(Direction::Egress, f),
    ]
}

/// Applies a local pod's ingress policies to packets that are routed through that pod as their next hop.
pub(super) fn through_pod(f: Family) -> Rule {
    vec![
        is_family(f),
        LOCAL_PODS[f].lacks([Field::Destination(f)]),
        Statement::InDirection(CtDirection::Original),
        LOCAL_PODS[f].contains([Field::NextHop(f)]),
        identity_map(Direction::Ingress, f).dispatch([Field::NextHop(f)]),
    ]
}
