//! The sets, chain names and statements that several parts of the policy table use.

use tartan_model::Family;

use crate::by_family;
use crate::nftables::KeyType::{self, Address};
use crate::nftables::{
    ACCEPT, ByFamily, CtDirection, Data, Field, ICMPV6, Rule, Set, Statement, Verdict, is, is_family,
};
use crate::policy::{Direction, Stage, StageVerdict};

/// The nfnetlink_log group to which denied and logged packets are sent.
pub const LOG_GROUP: u16 = 8472;
/// Rate limit of each logging rule.
const MAX_LOGGED_PER_SECOND: u32 = 100;

/// The protocols for which conntrack records ports, or an ICMP type: ICMP, TCP, UDP, DCCP, ICMPv6, SCTP and UDP-Lite.
pub const PROTOCOLS_WITH_PORTS: [u8; 7] = [1, 6, 17, 33, 58, 132, 136];

/// The current policy generation, as conntrack labels. Two must fit: the new one is added before the old one goes.
pub static EPOCH_SET: Set = Set::new("now", &[KeyType::Labels]).listed_as(&[Field::CtLabels]).limited_to(2);
/// The addresses of all local pods.
pub static LOCAL_PODS: ByFamily = by_family!("here", |name, F| Set::new(name, &[Address(F)]));
/// The local pods that are isolated, which means that a policy applies to them.
pub static ISOLATED: ByFamily = by_family!("own", |name, F| Set::new(name, &[Address(F)]));
/// The pods with egress policies that also apply to traffic to this node.
pub static TO_NODE_PODS: ByFamily = by_family!("to_node", |name, F| Set::new(name, &[Address(F)]));
/// Each isolated pod's address paired with itself, so that a pod can always connect to itself.
pub static HAIRPIN: ByFamily = by_family!("itself", |name, F| Set::new(name, &[Address(F); 2]));

/// Chain that writes the current policy generation into the conntrack labels. The packet is then accepted.
pub(super) const MARK_EPOCH: &str = "judged";
/// Chain for packets that conntrack does not associate with a connection (invalid or untracked).
pub(super) const NO_CONNECTION: &str = "odd";
/// Chain that counts and drops packets without a policy verdict, such as invalid packets of an isolated pod.
pub(super) const DENY_OTHER: &str = "deny_odd";
/// The chains that count and drop packets, each with its policy direction.
pub const DENY_CHAINS: [(&str, Option<Direction>); 3] = [
    (deny_chain(Direction::Ingress), Some(Direction::Ingress)),
    (deny_chain(Direction::Egress), Some(Direction::Egress)),
    (DENY_OTHER, None),
];

pub(super) const fn deny_chain(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => "deny_ingress",
        Direction::Egress => "deny_egress",
    }
}

/// Returns the verdict map from a pod's address to the chain with its policies.
pub fn identity_map(direction: Direction, family: Family) -> &'static Set {
    static INGRESS: ByFamily =
        by_family!("ingress", |name, F| Set::new(name, &[Address(F)]).with(Data::Verdict));
    static EGRESS: ByFamily =
        by_family!("egress", |name, F| Set::new(name, &[Address(F)]).with(Data::Verdict));
    if direction == Direction::Ingress { &INGRESS[family] } else { &EGRESS[family] }
}

/// Returns a set of addresses whose name is not constant.
pub(super) fn address_set(name: String, family: Family) -> Set {
    Set::named(name.into(), LOCAL_PODS[family].key)
}

/// Converts a policy verdict to an nftables verdict. Allow returns to the calling chain, which runs its remaining
/// checks. Undecided accepts the packet in this base chain, which leaves the decision to later stages.
pub fn verdict_of(verdict: StageVerdict, direction: Direction) -> Verdict {
    match verdict {
        StageVerdict::Allow => Verdict::Return,
        StageVerdict::Undecided => Verdict::Accept,
        StageVerdict::Deny => Verdict::Goto(deny_chain(direction).into()),
    }
}

/// Returns the log prefix for packets that are denied, or that only match a log rule.
pub const fn log_prefix(direction: Direction, is_denied: bool) -> &'static str {
    match (direction, is_denied) {
        (Direction::Ingress, true) => "tartan ingress ",
        (Direction::Egress, true) => "tartan egress ",
        (Direction::Ingress, false) => "tartan log-ingress ",
        (Direction::Egress, false) => "tartan log-egress ",
    }
}

pub(super) fn rate_limited_log(direction: Direction, is_denied: bool) -> Rule {
    vec![Statement::Limit(MAX_LOGGED_PER_SECOND), Statement::Log(LOG_GROUP, log_prefix(direction, is_denied))]
}

/// Returns true if a stage matches on packet headers. The other stages run later and match on the conntrack entry.
pub const fn is_by_packet(stage: Stage) -> bool {
    matches!(stage, Stage::BeforeDnat | Stage::Untracked)
}

pub(super) fn client(family: Family) -> Field {
    Field::CtSource(CtDirection::Original, family)
}

pub(super) fn server(family: Family) -> Field {
    Field::CtSource(CtDirection::Reply, family)
}

/// Returns the statement that must precede a lookup of a connection's ports, because nft 1.0.6 cannot load the rule otherwise.
pub(super) fn has_ports() -> Statement {
    Statement::ProtocolIn(PROTOCOLS_WITH_PORTS.into())
}

pub(super) fn is_reply() -> Statement {
    Statement::InDirection(CtDirection::Reply)
}

/// Returns the statements that look up the client's or the server's address: from the IP header if `by_packet` is true,
/// and otherwise from conntrack.
pub(super) fn look_up(
    is_client: bool,
    by_packet: bool,
    family: Family,
    lookup: impl Fn([Field; 1]) -> Statement,
) -> Rule {
    match (by_packet, is_client) {
        (true, true) => vec![is_family(family), lookup([Field::Source(family)])],
        (true, false) => vec![is_family(family), lookup([Field::Destination(family)])],
        (false, true) => vec![lookup([client(family)])],
        (false, false) => vec![lookup([server(family)])],
    }
}

/// Applies the client's egress policies, or the server's ingress policies.
pub(super) fn by_identity(direction: Direction, family: Family) -> Statement {
    identity_map(direction, family).dispatch([if direction == Direction::Egress {
        client(family)
    } else {
        server(family)
    }])
}

/// Returns the rule that accepts connections already allowed in the current generation of the policies.
pub(super) fn accept_current_epoch() -> Rule {
    vec![EPOCH_SET.contains([Field::CtLabels]), ACCEPT]
}

/// Returns rules that accept ICMPv6 Neighbor Discovery and Multicast Listener Discovery (MLD), which IPv6 needs to
/// work. Conntrack never associates these messages with a connection (net/netfilter/nf_conntrack_proto_icmpv6.c,
/// `noct_valid_new`). Neighbor Discovery (types 133 to 136) must have hop limit 255, which proves that it was not
/// routed (RFC 4861, section 7.1). MLD must be addressed to a link-local multicast group.
pub(super) fn neighbor_discovery() -> [Rule; 3] {
    let to_the_link = || is(Field::Ipv6DestinationHead, &[0xff, 0x02]);
    [
        (133, 136, is(Field::HopLimit(Family::Ipv6), &[255])),
        (130, 132, to_the_link()),
        (143, 143, to_the_link()),
    ]
    .map(|(first, last, check)| {
        vec![
            is_family(Family::Ipv6),
            is(Field::Protocol, ICMPV6),
            Statement::Between(Field::IcmpType, first, last),
            check,
            ACCEPT,
        ]
    })
}
