//! What the table of policies is made of: its sets, chains and rules, those that are constant and those of rows.
//!
//! In the table of a family, `ct original saddr` is the client whatever way a packet goes, and `ct reply saddr` the server
//! behind all translation. Each is only known of connections of its own family; a rule for another one does not hold
//! (net/netfilter/nft_ct.c, `nft_ct_get_eval`).

use std::borrow::Cow;
use std::collections::BTreeSet;

use tartan_dataplane::STRAY;
use tartan_dataplane::nftables::{Field, Statement};
use tartan_dataplane::policy::{Direction, Epoch, Judgement, MARK_MASK, Stage};
use tartan_model::Family;

use super::super::encode::{
    bits_of, compare, expression, expressions, host_order, load, verdict, verdict_data,
};
use super::super::uapi::*;
use super::terms::{
    INVALID, UNTRACKED, accept, all_of, end, goes, goto, is_in_state, looked_up, mapped, not_in, of_header,
    own, registers, rule, rule_if, tracked,
};
use super::{hosts, strays};
use crate::wire::Attributes;

/// What the names of pods' host ends, and of bridges and tunnels, begin with.
const OUR_LINKS: [&[u8]; 2] = [b"tt", b"tart"];

/// The netlink group of what is logged.
pub(crate) const LOG_GROUP: u16 = 8472;
/// Packets logged each second, and at once.
const LOGGED: u32 = 100;

/// A set, or a map to verdicts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Set {
    pub(super) name: String,
    pub(super) flags: u32,
    /// By libnftables' number of each part (`enum datatypes`), and how long each is.
    parts: &'static [(u32, u32)],
}

/// A chain; packets enter some of them by themselves.
#[derive(Debug, Clone)]
pub(super) struct Chain {
    pub(super) name: String,
    pub(super) rules: Vec<Rule>,
}

/// A rule, and a word for people.
#[derive(Debug, Clone, Default)]
pub(super) struct Rule {
    pub(super) expressions: Vec<Attributes>,
    pub(super) about: String,
}

/// What an element of a map, or a rule, leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Leads {
    Accept,
    Return,
    Jump(String),
    Goto(String),
}

impl Leads {
    /// As data of an element.
    pub(super) fn encode(&self) -> Attributes {
        let (code, chain) = self.verdict();
        verdict_data(code, chain)
    }

    /// As the end of a rule.
    pub(super) fn end(&self) -> Attributes {
        let (code, chain) = self.verdict();
        verdict(code, chain)
    }

    fn verdict(&self) -> (i32, Option<&str>) {
        match self {
            Leads::Accept => (NF_ACCEPT, None),
            Leads::Return => (NFT_RETURN, None),
            Leads::Jump(chain) => (NFT_JUMP, Some(chain)),
            Leads::Goto(chain) => (NFT_GOTO, Some(chain)),
        }
    }

    /// What becomes of a connection. Where later stages decide, the packet goes on to them.
    pub(super) fn of(judgement: Judgement, direction: Direction) -> Leads {
        match judgement {
            Judgement::Allow => Leads::Return,
            Judgement::Undecided => Leads::Accept,
            Judgement::Deny => Leads::Goto(deny(direction).into()),
        }
    }
}

const IPV4: &[(u32, u32)] = &[(TYPE_IPADDR, 4)];
const IPV6: &[(u32, u32)] = &[(TYPE_IP6ADDR, 16)];
const IPV4_TWICE: &[(u32, u32)] = &[(TYPE_IPADDR, 4), (TYPE_IPADDR, 4)];
const IPV6_TWICE: &[(u32, u32)] = &[(TYPE_IP6ADDR, 16), (TYPE_IP6ADDR, 16)];
const A_MARK: &[(u32, u32)] = &[(TYPE_MARK, 4)];
pub(super) const A_LINK: &[(u32, u32)] = &[(TYPE_IFNAME, 16)];

impl Set {
    /// The number of its key's type.
    pub(super) fn key_type(&self) -> u32 {
        self.parts.iter().fold(0, |all, (part, _)| all << TYPE_BITS | part)
    }

    /// The bytes of its key.
    pub(super) fn key_length(&self) -> u32 {
        match self.parts {
            [(_, length)] => *length,
            parts => parts.iter().map(|(_, length)| length.next_multiple_of(4)).sum(),
        }
    }

    /// The number of its values' type, if it is a map.
    pub(super) fn data_type(&self) -> Option<u32> {
        (self.flags & NFT_SET_MAP != 0).then_some(NFT_DATA_VERDICT)
    }

    /// What helps the kernel to choose how to keep it (NFTA_SET_DESC): how long each part of its key is, where that
    /// matters, or how many elements there are, of which one comes before the other goes.
    pub(super) fn description(&self) -> Option<Attributes> {
        const MOST_EPOCHS: u32 = 2;
        let part = |list: Attributes, (_, length): &(u32, u32)| {
            list.nested(NFTA_LIST_ELEM, Attributes::default().number(NFTA_SET_FIELD_LEN, *length))
        };
        if self.flags & NFT_SET_CONCAT != 0 {
            let parts = self.parts.iter().fold(Attributes::default(), part);
            return Some(Attributes::default().nested(NFTA_SET_DESC_CONCAT, parts));
        }
        (self.name == NOW).then(|| Attributes::default().number(NFTA_SET_DESC_SIZE, MOST_EPOCHS))
    }

    /// What `nft` needs to list it (NFTA_SET_USERDATA).
    pub(super) fn notes(&self) -> Option<[u8; 6]> {
        [A_MARK, A_LINK].contains(&self.parts).then(host_order)
    }

    pub(super) fn new(name: String, flags: u32, parts: &'static [(u32, u32)]) -> Set {
        Set { name, flags, parts }
    }
}

pub(super) const fn address(family: Family) -> &'static [(u32, u32)] {
    match family {
        Family::Ipv4 => IPV4,
        Family::Ipv6 => IPV6,
    }
}

const fn twice(family: Family) -> &'static [(u32, u32)] {
    match family {
        Family::Ipv4 => IPV4_TWICE,
        Family::Ipv6 => IPV6_TWICE,
    }
}

pub(super) fn judged_map(direction: Direction, family: Family) -> String {
    format!("{direction}_{}", word(family))
}

pub(super) fn own_set(family: Family) -> String {
    format!("own_{}", word(family))
}

pub(super) fn here_set(family: Family) -> String {
    format!("here_{}", word(family))
}

/// Pods whose egress is judged towards this node, too.
pub(super) fn to_node_set(family: Family) -> String {
    format!("to_node_{}", word(family))
}

pub(super) fn itself_set(family: Family) -> String {
    format!("itself_{}", word(family))
}

pub(super) const fn word(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => "ipv4",
        Family::Ipv6 => "ipv6",
    }
}

pub(super) const fn deny(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => "deny_ingress",
        Direction::Egress => "deny_egress",
    }
}

/// What is logged begins with this: a packet that is refused, or one that a rule only tells of.
pub(crate) const fn log_prefix(direction: Direction, is_refused: bool) -> &'static str {
    match (direction, is_refused) {
        (Direction::Ingress, true) => "tartan ingress ",
        (Direction::Egress, true) => "tartan egress ",
        (Direction::Ingress, false) => "tartan log-ingress ",
        (Direction::Egress, false) => "tartan log-egress ",
    }
}

/// The chains that refuse and count, with the direction in which they do: none for what is a part of no connection.
pub(super) const COUNTING: [(&str, Option<Direction>); 3] = [
    (deny(Direction::Ingress), Some(Direction::Ingress)),
    (deny(Direction::Egress), Some(Direction::Egress)),
    (DENY_ODD, None),
];

/// The chains that packets enter by themselves: those that pass through, those to this node, and those that it sends.
pub(super) const FORWARD: &str = "forward";
pub(super) const INPUT: &str = "input";
pub(super) const OUTPUT: &str = "output";
/// Judges a connection that does not bear the epoch of now.
const JUDGE: &str = "judge";
/// The same, but leaves it without the epoch.
const JUDGE_ONLY: &str = "judge_only";
/// Sees what the node sends with a pod's address: kube-proxy in IPVS mode passes packets to a Service on like this
/// (net/netfilter/ipvs/ip_vs_core.c, `ip_vs_in_hook`).
const IN_NAME: &str = "in_name";
/// Sees what comes by links of ours and is for this node.
const TO_NODE: &str = "to_node";
/// The set of the epoch of now.
pub(super) const NOW: &str = "now";
/// The chain in which a connection gets the epoch of now. From its end packets go on.
pub(super) const JUDGED: &str = "judged";
pub(super) const ODD: &str = "odd";
pub(super) const DENY_ODD: &str = "deny_odd";

pub(super) fn now() -> Set {
    Set::new(NOW.into(), 0, A_MARK)
}

/// The sets that are always there.
pub(super) fn sets() -> Vec<Set> {
    let mut all = vec![now(), strays::stations()];
    for family in Family::ALL {
        let maps = Direction::ALL
            .map(|direction| Set::new(judged_map(direction, family), NFT_SET_MAP, address(family)));
        all.extend(maps);
        all.push(Set::new(here_set(family), 0, address(family)));
        all.push(Set::new(own_set(family), 0, address(family)));
        all.push(Set::new(to_node_set(family), 0, address(family)));
        all.push(Set::new(itself_set(family), 0, twice(family)));
    }
    all
}

/// The chains that are always there.
///
/// Where links of the node judge by the address that was called, only packets of the client show that. Answers then leave a
/// connection without the epoch, so that its client's next packet is judged there, too.
pub(super) fn chains(epoch: Epoch, stages: &BTreeSet<Stage>) -> Vec<Chain> {
    let chain = |name: &str, rules| Chain { name: name.into(), rules };
    let asks_called = stages.contains(&Stage::BeforeDnat);
    let mut forward = vec![strays::entry(), known()];
    forward.extend(asks_called.then(|| rule_if(goes(IP_CT_DIR_REPLY), goto(JUDGE_ONLY))));
    forward.push(rule([goto(JUDGE)]));
    let mut all = vec![
        chain(deny(Direction::Ingress), denies(Direction::Ingress)),
        chain(deny(Direction::Egress), denies(Direction::Egress)),
        chain(DENY_ODD, vec![counted_drop()]),
        chain(ODD, odd()),
        judged(epoch),
        chain(JUDGE, judge(&goto(JUDGED))),
    ];
    all.extend(strays::chains());
    all.extend(asks_called.then(|| chain(JUDGE_ONLY, judge(&accept()))));
    all.extend([
        chain(IN_NAME, vec![known(), rule([goto(JUDGE)])]),
        chain(TO_NODE, to_node()),
        chain(FORWARD, forward),
        chain(INPUT, input()),
        chain(OUTPUT, output()),
    ]);
    all.extend(hosts::chains(stages));
    all
}

/// The log may be full; the packet is dropped in any case. Stray frames are only counted: one broadcast is denied at every isolated
/// pod, and would fill the log.
fn denies(direction: Direction) -> Vec<Rule> {
    let logged = all_of(&[Statement::Unmarked(STRAY)]).into_iter().chain(logs(log_prefix(direction, true)));
    vec![rule(logged), counted_drop()]
}

/// Puts the packet into the log, as long as that has room.
pub(super) fn logs(prefix: &str) -> [Attributes; 2] {
    let rate = Attributes::default()
        .bytes(NFTA_LIMIT_RATE, &u64::from(LOGGED).to_be_bytes())
        .bytes(NFTA_LIMIT_UNIT, &1u64.to_be_bytes());
    let limit = expression(
        "limit",
        rate.number(NFTA_LIMIT_BURST, LOGGED)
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

/// Messages of ICMPv6 without which nobody on a link finds anybody. Connection tracking never takes them for a part of any connection
/// (net/netfilter/nf_conntrack_proto_icmpv6.c, `noct_valid_new`). Those that look for neighbors are valid with a hop limit of
/// 255 only, which nothing has that was routed (RFC 4861, section 7.1); reports go to groups of the link.
pub(super) fn among_neighbors() -> [Rule; 3] {
    let is = |field, value: &'static [u8]| Statement::Is(field, Cow::Borrowed(value));
    let of_types = |first: &'static [u8], last: &'static [u8]| {
        let icmpv6 = [is(Field::Nfproto, &[NFPROTO_IPV6]), is(Field::Protocol, &[IPPROTO_ICMPV6])];
        let range = [load(Field::IcmpType, 0), compare(NFT_CMP_GTE, first), compare(NFT_CMP_LTE, last)];
        [icmpv6.iter().flat_map(expressions).collect(), range.to_vec()].concat()
    };
    let not_routed = || vec![of_header(7, 1), compare(NFT_CMP_EQ, &[255])];
    let to_the_link = || vec![of_header(24, 2), compare(NFT_CMP_EQ, &[0xff, 0x02])];
    [
        rule_if([of_types(&[ND_ROUTER_SOLICIT], &[ND_NEIGHBOR_ADVERT]), not_routed()].concat(), accept()),
        rule_if([of_types(&[ICMPV6_MGM_QUERY], &[ICMPV6_MGM_REDUCTION]), to_the_link()].concat(), accept()),
        rule_if([of_types(&[ICMPV6_MLD2_REPORT], &[ICMPV6_MLD2_REPORT]), to_the_link()].concat(), accept()),
    ]
}

/// What connection tracking does not take for a part of any connection.
fn odd() -> Vec<Rule> {
    let mut rules = Vec::from(among_neighbors());
    let own = [
        ([NFPROTO_IPV4], "own_ipv4", [Field::Ipv4Source, Field::Ipv4Destination]),
        ([NFPROTO_IPV6], "own_ipv6", [Field::Ipv6Source, Field::Ipv6Destination]),
    ];
    for (family, set, fields) in own {
        for field in fields {
            let statements = [
                Statement::Is(Field::Nfproto, Cow::Owned(family.into())),
                Statement::In(set, vec![field]),
                Statement::Goto(DENY_ODD),
            ];
            rules.push(rule(statements.iter().flat_map(expressions)));
        }
    }
    rules
}

/// The one that is written with each epoch. It has no verdict and leads nowhere: for a rule that does, the kernel goes
/// through all chains, and all elements of maps to verdicts, of the table (`nf_tables_newrule`, `nft_lookup_validate`).
pub(super) fn judged(epoch: Epoch) -> Chain {
    let set = Attributes::default().number(NFTA_CT_KEY, NFT_CT_MARK).number(NFTA_CT_SREG, NFT_REG32_00);
    let mark = [tracked(NFT_CT_MARK, None, 0), bits_of(!MARK_MASK, epoch.mark()), expression("ct", set)];
    Chain { name: JUDGED.into(), rules: vec![rule(mark)] }
}

/// What was judged in the epoch of now goes on.
pub(super) fn known() -> Rule {
    rule([tracked(NFT_CT_MARK, None, 0), bits_of(MARK_MASK, 0), looked_up(NOW), accept()])
}

/// Nearly all that is for this node came by the uplink. One way leads on: the kernel looks through everything behind each
/// (net/netfilter/nf_tables_api.c, `nft_table_validate`).
fn input() -> Vec<Rule> {
    let by_others = OUR_LINKS.map(|prefix| Statement::Not(Field::Iifname, Cow::Borrowed(prefix)));
    let accept = by_others.iter().chain([&Statement::Accept]).flat_map(expressions);
    vec![rule(accept), rule([goto(TO_NODE)])]
}

/// What a pod sends to this node of its own accord. Answers to the node, whose client is the node, pass.
fn to_node() -> Vec<Rule> {
    let mut rules = vec![known(), strays::group_membership()];
    for family in Family::ALL {
        rules.push(strays::to_node(family));
        let others = [end(IP_CT_DIR_ORIGINAL, family, 0), not_in(&to_node_set(family)), accept()];
        rules.push(rule(others));
        rules
            .push(rule([end(IP_CT_DIR_ORIGINAL, family, 0), mapped(&judged_map(Direction::Egress, family))]));
    }
    rules.push(rule([goto(JUDGED)]));
    rules
}

fn output() -> Vec<Rule> {
    let in_its_own = |(family, set, field): (&'static [u8], &'static str, Field)| {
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
    own.map(in_its_own).into_iter().chain([rule([goto(IN_NAME)])]).collect()
}

/// Asks the policies of both ends. `allowed` is the end for a connection that may be.
fn judge(allowed: &Attributes) -> Vec<Rule> {
    let mut rules = vec![rule_if(is_in_state(INVALID | UNTRACKED), goto(ODD))];
    for family in Family::ALL {
        let ends = [end(IP_CT_DIR_ORIGINAL, family, 0), end(IP_CT_DIR_REPLY, family, registers(family))];
        rules.push(rule(ends.into_iter().chain([looked_up(&itself_set(family)), allowed.clone()])));
    }
    // Who opens a connection is judged first.
    for direction in [Direction::Egress, Direction::Ingress] {
        for family in Family::ALL {
            rules.push(rule([end(own(direction), family, 0), mapped(&judged_map(direction, family))]));
        }
    }
    rules.extend(Family::ALL.map(strays::through_pod));
    rules.push(rule([allowed.clone()]));
    rules
}
