//! The layout of the policy table: types for its sets, chains and rules, and the static sets and chains that exist
//! regardless of the policies.
//!
//! Rules match on conntrack addresses, so they work for packets in both directions: `ct original saddr` is the client,
//! and `ct reply saddr` is the server after all NAT. A rule that loads an IPv4 conntrack address does not match IPv6
//! connections, and vice versa (net/netfilter/nft_ct.c, `nft_ct_get_eval`).

use std::borrow::Cow;
use std::collections::BTreeSet;

use tartan_dataplane::STRAY;
use tartan_dataplane::nftables::{Field, Statement};
use tartan_dataplane::policy::{Direction, Epoch, MARK_MASK, Stage, StageVerdict};
use tartan_model::Family;

use super::super::encode::{
    bitwise, compare, expression, expressions, host_order_userdata, load, verdict, verdict_data,
};
use super::super::uapi::*;
use super::expr::{
    INVALID, UNTRACKED, accept, ct_load, ct_source, encode_statements, endpoint_direction, goto,
    has_direction, in_set, ip_header_bytes, is_in_state, not_in, registers, rule, rule_if, verdict_map,
};
use super::{hosts, strays};
use crate::wire::Attributes;

/// Name prefixes of Tartan's links: `tt` for the host side of a pod's veth, and `tart` for bridges and tunnels.
const OUR_LINK_PREFIXES: [&[u8]; 2] = [b"tt", b"tart"];

/// The nfnetlink_log group to which denied and logged packets are sent.
pub(crate) const LOG_GROUP: u16 = 8472;
/// Rate limit of each logging rule, in packets per second. Also used as the burst size.
const MAX_LOGGED_PER_SECOND: u32 = 100;

/// An nftables set or verdict map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Set {
    pub(super) name: String,
    pub(super) flags: u32,
    /// The `nft` data type (`TYPE_*`) and the length in bytes of each field of the key.
    fields: &'static [(u32, u32)],
}

/// An nftables chain. Its name determines whether it is a base chain (see `encode_chain`).
#[derive(Debug, Clone)]
pub(super) struct Chain {
    pub(super) name: String,
    pub(super) rules: Vec<Rule>,
}

/// An nftables rule, with a comment that `nft list` shows.
#[derive(Debug, Clone, Default)]
pub(super) struct Rule {
    pub(super) expressions: Vec<Attributes>,
    pub(super) comment: String,
}

/// The nftables verdict of a rule or of a verdict map element.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NftVerdict {
    Accept,
    Return,
    Jump(String),
    Goto(String),
}

impl NftVerdict {
    /// Encodes the verdict as the value of a map element.
    pub(super) fn encode(&self) -> Attributes {
        let (code, chain) = self.code_and_chain();
        verdict_data(code, chain)
    }

    /// Encodes the verdict as the last expression of a rule.
    pub(super) fn expression(&self) -> Attributes {
        let (code, chain) = self.code_and_chain();
        verdict(code, chain)
    }

    fn code_and_chain(&self) -> (i32, Option<&str>) {
        match self {
            NftVerdict::Accept => (NF_ACCEPT, None),
            NftVerdict::Return => (NFT_RETURN, None),
            NftVerdict::Jump(chain) => (NFT_JUMP, Some(chain)),
            NftVerdict::Goto(chain) => (NFT_GOTO, Some(chain)),
        }
    }

    /// Converts a policy verdict to an nftables verdict. Allow returns to the calling chain, which runs its remaining
    /// checks. Undecided accepts the packet in this base chain, which leaves the decision to later stages.
    pub(super) fn of(stage_verdict: StageVerdict, direction: Direction) -> NftVerdict {
        match stage_verdict {
            StageVerdict::Allow => NftVerdict::Return,
            StageVerdict::Undecided => NftVerdict::Accept,
            StageVerdict::Deny => NftVerdict::Goto(deny_chain(direction).into()),
        }
    }
}

const IPV4_KEY: &[(u32, u32)] = &[(TYPE_IPADDR, 4)];
const IPV6_KEY: &[(u32, u32)] = &[(TYPE_IP6ADDR, 16)];
const IPV4_PAIR_KEY: &[(u32, u32)] = &[(TYPE_IPADDR, 4), (TYPE_IPADDR, 4)];
const IPV6_PAIR_KEY: &[(u32, u32)] = &[(TYPE_IP6ADDR, 16), (TYPE_IP6ADDR, 16)];
const MARK_KEY: &[(u32, u32)] = &[(TYPE_MARK, 4)];
pub(super) const IFNAME_KEY: &[(u32, u32)] = &[(TYPE_IFNAME, 16)];

impl Set {
    /// Returns the `nft` data type of the key. A concatenation packs the types of its fields into one number.
    pub(super) fn key_type(&self) -> u32 {
        self.fields.iter().fold(0, |all, (field_type, _)| all << TYPE_BITS | field_type)
    }

    /// Returns the key length in bytes. In a concatenation, each field is padded to 4 bytes.
    pub(super) fn key_length(&self) -> u32 {
        match self.fields {
            [(_, length)] => *length,
            fields => fields.iter().map(|(_, length)| length.next_multiple_of(4)).sum(),
        }
    }

    /// Returns the data type of the values, or `None` if the set is not a map.
    pub(super) fn data_type(&self) -> Option<u32> {
        (self.flags & NFT_SET_MAP != 0).then_some(NFT_DATA_VERDICT)
    }

    /// Returns the hints from which the kernel chooses the set's implementation (`NFTA_SET_DESC`): the field lengths
    /// for a concatenated key, or the maximum size for the epoch set. That size is 2, because the new epoch is added
    /// before the old one is released.
    pub(super) fn description(&self) -> Option<Attributes> {
        const MAX_EPOCHS: u32 = 2;
        let add_field = |list: Attributes, (_, length): &(u32, u32)| {
            list.nested(NFTA_LIST_ELEM, Attributes::default().number(NFTA_SET_FIELD_LEN, *length))
        };
        if self.flags & NFT_SET_CONCAT != 0 {
            let fields = self.fields.iter().fold(Attributes::default(), add_field);
            return Some(Attributes::default().nested(NFTA_SET_DESC_CONCAT, fields));
        }
        (self.name == EPOCH_SET).then(|| Attributes::default().number(NFTA_SET_DESC_SIZE, MAX_EPOCHS))
    }

    /// Returns the `NFTA_SET_USERDATA` that `nft` needs to list keys in host byte order.
    pub(super) fn userdata(&self) -> Option<[u8; 6]> {
        [MARK_KEY, IFNAME_KEY].contains(&self.fields).then(host_order_userdata)
    }

    pub(super) fn new(name: String, flags: u32, fields: &'static [(u32, u32)]) -> Set {
        Set { name, flags, fields }
    }
}

pub(super) const fn address_key(family: Family) -> &'static [(u32, u32)] {
    match family {
        Family::Ipv4 => IPV4_KEY,
        Family::Ipv6 => IPV6_KEY,
    }
}

const fn address_pair_key(family: Family) -> &'static [(u32, u32)] {
    match family {
        Family::Ipv4 => IPV4_PAIR_KEY,
        Family::Ipv6 => IPV6_PAIR_KEY,
    }
}

/// Name of the verdict map from a pod's address to the chain of its identity.
pub(super) fn identity_map(direction: Direction, family: Family) -> String {
    format!("{direction}_{}", family_name(family))
}

/// Name of the set of local pods that are isolated, which means that a policy applies to them.
pub(super) fn isolated_set(family: Family) -> String {
    format!("own_{}", family_name(family))
}

/// Name of the set of all local pods' addresses.
pub(super) fn local_pods_set(family: Family) -> String {
    format!("here_{}", family_name(family))
}

/// Name of the set of pods whose egress policies also apply to traffic to this node.
pub(super) fn to_node_set(family: Family) -> String {
    format!("to_node_{}", family_name(family))
}

/// Name of the set that pairs each isolated pod's address with itself, so that a pod can always connect to itself.
pub(super) fn hairpin_set(family: Family) -> String {
    format!("itself_{}", family_name(family))
}

pub(super) const fn family_name(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => "ipv4",
        Family::Ipv6 => "ipv6",
    }
}

pub(super) const fn deny_chain(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => "deny_ingress",
        Direction::Egress => "deny_egress",
    }
}

/// Returns the log prefix for packets that are denied (if `is_refused` is true) or that only match a log rule.
pub(crate) const fn log_prefix(direction: Direction, is_refused: bool) -> &'static str {
    match (direction, is_refused) {
        (Direction::Ingress, true) => "tartan ingress ",
        (Direction::Egress, true) => "tartan egress ",
        (Direction::Ingress, false) => "tartan log-ingress ",
        (Direction::Egress, false) => "tartan log-egress ",
    }
}

/// The chains that count and drop packets, each with its policy direction. `None` is for packets that are dropped
/// without a policy verdict, such as invalid ones.
pub(super) const DENY_CHAINS: [(&str, Option<Direction>); 3] = [
    (deny_chain(Direction::Ingress), Some(Direction::Ingress)),
    (deny_chain(Direction::Egress), Some(Direction::Egress)),
    (DENY_OTHER, None),
];

// The base chains on the forward, input and output hooks.
pub(super) const FORWARD: &str = "forward";
pub(super) const INPUT: &str = "input";
pub(super) const OUTPUT: &str = "output";
/// Chain that evaluates a connection whose conntrack mark lacks the current epoch, and marks the connection if it is
/// allowed.
const EVALUATE: &str = "judge";
/// Chain that evaluates a connection like [`EVALUATE`], but does not mark it with the epoch.
const EVALUATE_ONLY: &str = "judge_only";
/// Chain for packets that the node sends with a pod's source address. This is how kube-proxy in IPVS mode forwards a
/// pod's packets to a Service (net/netfilter/ipvs/ip_vs_core.c, `ip_vs_in_hook`).
const FROM_POD_ADDRESS: &str = "in_name";
/// Chain for packets that arrive on Tartan's links and are addressed to this node.
const TO_NODE: &str = "to_node";
/// Set whose only element is the current epoch, as a conntrack mark.
pub(super) const EPOCH_SET: &str = "now";
/// Chain that writes the current epoch into the conntrack mark. The packet is then accepted.
pub(super) const MARK_EPOCH: &str = "judged";
/// Chain for packets that conntrack does not associate with a connection (invalid or untracked).
pub(super) const NO_CONNECTION: &str = "odd";
/// Chain that counts and drops packets without a policy verdict, such as invalid packets of an isolated pod.
pub(super) const DENY_OTHER: &str = "deny_odd";

pub(super) fn epoch_set() -> Set {
    Set::new(EPOCH_SET.into(), 0, MARK_KEY)
}

/// Returns the static sets, which exist regardless of the policies.
pub(super) fn sets() -> Vec<Set> {
    let mut all = vec![epoch_set(), strays::stations()];
    for family in Family::ALL {
        let maps = Direction::ALL
            .map(|direction| Set::new(identity_map(direction, family), NFT_SET_MAP, address_key(family)));
        all.extend(maps);
        all.push(Set::new(local_pods_set(family), 0, address_key(family)));
        all.push(Set::new(isolated_set(family), 0, address_key(family)));
        all.push(Set::new(to_node_set(family), 0, address_key(family)));
        all.push(Set::new(hairpin_set(family), 0, address_pair_key(family)));
    }
    all
}

/// Returns the static chains, including those for the given host endpoint stages.
///
/// Pre-DNAT policies match the original destination, so they can only be evaluated on the client's packets. If that
/// stage is in use, reply packets do not mark the connection with the epoch, so that the client's next packet is still
/// evaluated.
pub(super) fn chains(epoch: Epoch, stages: &BTreeSet<Stage>) -> Vec<Chain> {
    let chain = |name: &str, rules| Chain { name: name.into(), rules };
    let has_pre_dnat = stages.contains(&Stage::BeforeDnat);
    let mut forward = vec![strays::entry(), accept_current_epoch()];
    forward.extend(has_pre_dnat.then(|| rule_if(has_direction(IP_CT_DIR_REPLY), goto(EVALUATE_ONLY))));
    forward.push(rule([goto(EVALUATE)]));
    let mut all = vec![
        chain(deny_chain(Direction::Ingress), deny_rules(Direction::Ingress)),
        chain(deny_chain(Direction::Egress), deny_rules(Direction::Egress)),
        chain(DENY_OTHER, vec![counted_drop()]),
        chain(NO_CONNECTION, no_connection()),
        mark_epoch_chain(epoch),
        chain(EVALUATE, evaluate(&goto(MARK_EPOCH))),
    ];
    all.extend(strays::chains());
    all.extend(has_pre_dnat.then(|| chain(EVALUATE_ONLY, evaluate(&accept()))));
    all.extend([
        chain(FROM_POD_ADDRESS, vec![accept_current_epoch(), rule([goto(EVALUATE)])]),
        chain(TO_NODE, to_node()),
        chain(FORWARD, forward),
        chain(INPUT, input()),
        chain(OUTPUT, output()),
    ]);
    all.extend(hosts::chains(stages));
    all
}

/// Returns the rules of a deny chain. Logging is a separate rule, so that the packet is dropped even when the log's
/// rate limit is exceeded. Stray frames (see [`strays`]) are not logged: one broadcast is denied at every isolated pod,
/// and would flood the log.
fn deny_rules(direction: Direction) -> Vec<Rule> {
    let logged = encode_statements(&[Statement::Unmarked(STRAY)])
        .into_iter()
        .chain(rate_limited_log(log_prefix(direction, true)));
    vec![rule(logged), counted_drop()]
}

/// Sends the packet to the packet log, unless the rate limit is exceeded.
pub(super) fn rate_limited_log(prefix: &str) -> [Attributes; 2] {
    let rate = Attributes::default()
        .bytes(NFTA_LIMIT_RATE, &u64::from(MAX_LOGGED_PER_SECOND).to_be_bytes())
        .bytes(NFTA_LIMIT_UNIT, &1u64.to_be_bytes());
    let limit = expression(
        "limit",
        rate.number(NFTA_LIMIT_BURST, MAX_LOGGED_PER_SECOND)
            .number(NFTA_LIMIT_TYPE, NFT_LIMIT_PKTS)
            .number(NFTA_LIMIT_FLAGS, 0),
    );
    [
        limit,
        expression(
            "log",
            Attributes::default()
                .bytes(NFTA_LOG_GROUP, &LOG_GROUP.to_be_bytes())
                .text(NFTA_LOG_PREFIX, prefix),
        ),
    ]
}

fn counted_drop() -> Rule {
    let zero = Attributes::default().bytes(NFTA_COUNTER_BYTES, &[0; 8]).bytes(NFTA_COUNTER_PACKETS, &[0; 8]);
    rule([expression("counter", zero), verdict(NF_DROP, None)])
}

/// Returns rules that accept ICMPv6 Neighbor Discovery and Multicast Listener Discovery (MLD), which IPv6 needs to
/// work. Conntrack never associates these messages with a connection (net/netfilter/nf_conntrack_proto_icmpv6.c,
/// `noct_valid_new`). Neighbor Discovery must have hop limit 255, which proves that it was not routed (RFC 4861,
/// section 7.1). MLD must be addressed to a link-local multicast group.
pub(super) fn neighbor_discovery() -> [Rule; 3] {
    let is = |field, value: &'static [u8]| Statement::Is(field, Cow::Borrowed(value));
    let of_types = |first: &'static [u8], last: &'static [u8]| {
        let icmpv6 = [is(Field::Nfproto, &[NFPROTO_IPV6]), is(Field::Protocol, &[IPPROTO_ICMPV6])];
        let range = [load(Field::IcmpType, 0), compare(NFT_CMP_GTE, first), compare(NFT_CMP_LTE, last)];
        [icmpv6.iter().flat_map(expressions).collect(), range.to_vec()].concat()
    };
    let not_routed = || vec![ip_header_bytes(7, 1), compare(NFT_CMP_EQ, &[255])];
    let to_the_link = || vec![ip_header_bytes(24, 2), compare(NFT_CMP_EQ, &[0xff, 0x02])];
    [
        rule_if([of_types(&[ND_ROUTER_SOLICIT], &[ND_NEIGHBOR_ADVERT]), not_routed()].concat(), accept()),
        rule_if([of_types(&[ICMPV6_MGM_QUERY], &[ICMPV6_MGM_REDUCTION]), to_the_link()].concat(), accept()),
        rule_if([of_types(&[ICMPV6_MLD2_REPORT], &[ICMPV6_MLD2_REPORT]), to_the_link()].concat(), accept()),
    ]
}

/// Returns the rules for invalid and untracked packets: accept Neighbor Discovery, and drop everything else that is to
/// or from an isolated pod.
fn no_connection() -> Vec<Rule> {
    let mut rules = Vec::from(neighbor_discovery());
    let own = [
        ([NFPROTO_IPV4], "own_ipv4", [Field::Ipv4Source, Field::Ipv4Destination]),
        ([NFPROTO_IPV6], "own_ipv6", [Field::Ipv6Source, Field::Ipv6Destination]),
    ];
    for (family, set, fields) in own {
        for field in fields {
            let statements = [
                Statement::Is(Field::Nfproto, Cow::Owned(family.into())),
                Statement::In(set, vec![field]),
                Statement::Goto(DENY_OTHER),
            ];
            rules.push(rule(statements.iter().flat_map(expressions)));
        }
    }
    rules
}

/// Returns the chain that marks connections with the epoch. It is rewritten for every epoch, so its rule has no verdict
/// and no jump: adding such a rule would make the kernel validate all chains and all verdict map elements of the table
/// (`nf_tables_newrule`, `nft_lookup_validate`).
pub(super) fn mark_epoch_chain(epoch: Epoch) -> Chain {
    let set = Attributes::default().number(NFTA_CT_KEY, NFT_CT_MARK).number(NFTA_CT_SREG, NFT_REG32_00);
    let mark = [ct_load(NFT_CT_MARK, None, 0), bitwise(!MARK_MASK, epoch.mark()), expression("ct", set)];
    Chain { name: MARK_EPOCH.into(), rules: vec![rule(mark)] }
}

/// Returns the rule that accepts connections already allowed in the current epoch.
pub(super) fn accept_current_epoch() -> Rule {
    rule([ct_load(NFT_CT_MARK, None, 0), bitwise(MARK_MASK, 0), in_set(EPOCH_SET), accept()])
}

/// Returns the rules of the input chain. Most packets arrive on the uplink rather than on Tartan's links, and are
/// accepted at once. The rest share a single `goto`, because the kernel validates the target chains again for each rule
/// that refers to them (net/netfilter/nf_tables_api.c, `nft_table_validate`).
fn input() -> Vec<Rule> {
    let from_other_links =
        OUR_LINK_PREFIXES.map(|prefix| Statement::Not(Field::Iifname, Cow::Borrowed(prefix)));
    let accept = from_other_links.iter().chain([&Statement::Accept]).flat_map(expressions);
    vec![rule(accept), rule([goto(TO_NODE)])]
}

/// Returns the rules that apply a pod's egress policies to the connections it opens to this node. Replies on
/// connections that the node opened are accepted.
fn to_node() -> Vec<Rule> {
    let mut rules = vec![accept_current_epoch(), strays::group_membership()];
    for family in Family::ALL {
        rules.push(strays::to_node(family));
        let others = [ct_source(IP_CT_DIR_ORIGINAL, family, 0), not_in(&to_node_set(family)), accept()];
        rules.push(rule(others));
        rules.push(rule([
            ct_source(IP_CT_DIR_ORIGINAL, family, 0),
            verdict_map(&identity_map(Direction::Egress, family)),
        ]));
    }
    rules.push(rule([goto(MARK_EPOCH)]));
    rules
}

fn output() -> Vec<Rule> {
    let accept_non_pod = |(family, set, field): (&'static [u8], &'static str, Field)| {
        let statements = [
            Statement::Is(Field::Nfproto, Cow::Borrowed(family)),
            Statement::NotIn(set, vec![field]),
            Statement::Accept,
        ];
        rule(statements.iter().flat_map(expressions))
    };
    let own = [
        (&[NFPROTO_IPV4][..], "here_ipv4", Field::Ipv4Source),
        (&[NFPROTO_IPV6][..], "here_ipv6", Field::Ipv6Source),
    ];
    own.map(accept_non_pod).into_iter().chain([rule([goto(FROM_POD_ADDRESS)])]).collect()
}

/// Returns the rules that evaluate the client's egress policies and the server's ingress policies. `allowed` is the
/// verdict for a connection that both allow.
fn evaluate(allowed: &Attributes) -> Vec<Rule> {
    let mut rules = vec![rule_if(is_in_state(INVALID | UNTRACKED), goto(NO_CONNECTION))];
    for family in Family::ALL {
        let ends =
            [ct_source(IP_CT_DIR_ORIGINAL, family, 0), ct_source(IP_CT_DIR_REPLY, family, registers(family))];
        rules.push(rule(ends.into_iter().chain([in_set(&hairpin_set(family)), allowed.clone()])));
    }
    // The client's egress policies are evaluated first.
    for direction in [Direction::Egress, Direction::Ingress] {
        for family in Family::ALL {
            rules.push(rule([
                ct_source(endpoint_direction(direction), family, 0),
                verdict_map(&identity_map(direction, family)),
            ]));
        }
    }
    rules.extend(Family::ALL.map(strays::through_pod));
    rules.push(rule([allowed.clone()]));
    rules
}
