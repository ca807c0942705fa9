//! The sets and chains of identities, of the other ends that they lead to, and of the addresses that these ask for.

use tartan_dataplane::nftables::{Field, Statement};
use tartan_dataplane::policy::{
    AddressSetId, Direction, Identity, IdentityId, Judgement, PeerSet, PeerSetId, PeerTier, PortClass, Stage,
};
use tartan_model::Family;

use super::super::encode::{expressions, load};
use super::super::uapi::*;
use super::shape::{Chain, Leads, Rule, Set, address, here_set, log_prefix, logs};
use super::strays;
use super::terms::{
    NEW, back, end, goto, is_in_state, jump, looked_up, mapped, not_in, other_end, rule, rule_if, tracked,
};
use crate::wire::Attributes;

/// ICMP and ICMPv6, whose messages have types and codes instead of ports.
const WITH_TYPES: [u8; 2] = [IPPROTO_ICMP, IPPROTO_ICMPV6];

/// The bit of the packet mark by which a tier says that a connection may be. Those before the last are jumped to: the kernel
/// lets chains lead on 16 deep only, and follows each way through them by itself (net/netfilter/nf_tables_api.c,
/// `nft_chain_validate`).
const ALLOWED: u32 = 0x0800_0000;

const PROTOCOL_PORT: &[(u32, u32)] = &[(TYPE_INET_PROTOCOL, 1), (TYPE_INET_SERVICE, 2)];
const PROTOCOL_PORTS: &[(u32, u32)] =
    &[(TYPE_INET_PROTOCOL, 1), (TYPE_INET_SERVICE, 2), (TYPE_INET_SERVICE, 2)];

pub(super) fn address_set_name(id: AddressSetId, family: Family) -> String {
    format!("a{}_{id}", digit(family))
}

pub(super) fn members_set(remotes: PeerSetId, judgement: Judgement, family: Family) -> String {
    let kind = match judgement {
        Judgement::Allow => 'h',
        Judgement::Undecided => 'u',
        Judgement::Deny => 'd',
    };
    format!("{kind}{}_{remotes}", digit(family))
}

pub(super) fn ranges_map(remotes: PeerSetId, family: Family) -> String {
    format!("n{}_{remotes}", digit(family))
}

/// The maps of an identity: by ports of the server, by those of both ends, and by types and codes of ICMP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortMap {
    Server,
    Both,
    Types,
}

impl PortMap {
    pub(super) const ALL: [PortMap; 3] = [PortMap::Types, PortMap::Server, PortMap::Both];

    pub(super) fn name(self, identity: IdentityId) -> String {
        let kind = match self {
            PortMap::Server => 'p',
            PortMap::Both => 'c',
            PortMap::Types => 'i',
        };
        format!("{kind}_{identity}")
    }

    /// The maps that an identity has. One is always there.
    pub(super) fn of(row: &Identity) -> Vec<PortMap> {
        let has_types = row.ports.iter().any(names_types);
        let has_clients = row.ports.iter().any(|class| class.clients != PortClass::ALL);
        let by_port = if has_clients { PortMap::Both } else { PortMap::Server };
        has_types.then_some(PortMap::Types).into_iter().chain([by_port]).collect()
    }

    /// The map of a class of ports among these of its identity.
    pub(super) fn holding(maps: &[PortMap], class: &PortClass) -> PortMap {
        if maps.contains(&PortMap::Types) && WITH_TYPES.contains(&class.protocol) {
            return PortMap::Types;
        }
        maps.iter().copied().find(|map| *map != PortMap::Types).unwrap_or(PortMap::Server)
    }

    pub(super) fn set(self, identity: IdentityId) -> Set {
        let parts = if self == PortMap::Both { PROTOCOL_PORTS } else { PROTOCOL_PORT };
        Set::new(self.name(identity), NFT_SET_MAP | NFT_SET_INTERVAL | NFT_SET_CONCAT, parts)
    }

    /// Puts its key into the registers. What a packet says itself stands where its ports do: ICMP has type and code there, which
    /// connection tracking keeps as the port that was called (`struct nf_conntrack_tuple`).
    fn key(self, by_packet: bool) -> Vec<Attributes> {
        let client = |register| match by_packet {
            true => load(Field::SourcePort, register),
            false => tracked(NFT_CT_PROTO_SRC, Some(IP_CT_DIR_ORIGINAL), register),
        };
        let server = || match by_packet {
            true => load(Field::DestinationPort, 1),
            false => tracked(NFT_CT_PROTO_SRC, Some(IP_CT_DIR_REPLY), 1),
        };
        let protocol = if by_packet { load(Field::Protocol, 0) } else { tracked(NFT_CT_PROTOCOL, None, 0) };
        match self {
            PortMap::Server => vec![protocol, server()],
            PortMap::Both => vec![protocol, server(), client(2)],
            PortMap::Types if by_packet => vec![protocol, client(1)],
            PortMap::Types => vec![protocol, tracked(NFT_CT_PROTO_DST, Some(IP_CT_DIR_ORIGINAL), 1)],
        }
    }
}

/// Whether a class tells messages of ICMP apart.
fn names_types(class: &PortClass) -> bool {
    WITH_TYPES.contains(&class.protocol) && (class.first, class.last) != PortClass::ALL
}

/// The chain of remotes, or that of one of their tiers behind the first.
pub(super) fn remotes_chain(remotes: PeerSetId, tier: usize) -> String {
    if tier == 0 { format!("r_{remotes}") } else { format!("r_{remotes}_{tier}") }
}

pub(super) fn identity_chain(stage: Stage, direction: Direction, identity: IdentityId) -> String {
    format!("{}{identity}", identity_prefix(stage, direction))
}

/// What the names of chains of identities begin with.
pub(super) const fn identity_prefix(stage: Stage, direction: Direction) -> &'static str {
    match (stage, direction) {
        (Stage::Local, Direction::Ingress) => "in_",
        (Stage::Local, Direction::Egress) => "out_",
        (Stage::Forwarded, Direction::Ingress) => "forwarded_in_",
        (Stage::Forwarded, Direction::Egress) => "forwarded_out_",
        (Stage::BeforeDnat, Direction::Ingress) => "called_in_",
        (Stage::BeforeDnat, Direction::Egress) => "called_out_",
        (Stage::Untracked, Direction::Ingress) => "untracked_in_",
        (Stage::Untracked, Direction::Egress) => "untracked_out_",
    }
}

const fn digit(family: Family) -> char {
    match family {
        Family::Ipv4 => '4',
        Family::Ipv6 => '6',
    }
}

/// Whether a stage goes by what stands in a packet. Of later ones connection tracking knows the connection.
pub(super) const fn is_by_packet(stage: Stage) -> bool {
    matches!(stage, Stage::BeforeDnat | Stage::Untracked)
}

/// A set of addresses: ranges, and not a map to verdicts, as of such the kernel goes through all elements with each new rule.
pub(super) fn address_sets(id: AddressSetId) -> [Set; 2] {
    Family::ALL.map(|family| Set::new(address_set_name(id, family), NFT_SET_INTERVAL, address(family)))
}

/// What remotes are made of.
///
/// Members are in sets and not in a map to verdicts: of such the kernel goes through all elements whenever some rule or
/// element that leads to a chain comes (net/netfilter/nft_lookup.c, `nft_lookup_validate`).
#[derive(Debug, Clone)]
pub(super) struct Others {
    /// By what becomes of those in it.
    pub(super) members: Vec<(Judgement, Set)>,
    /// Maps of ranges to verdicts; none if there are tiers.
    pub(super) ranges: Vec<Set>,
    /// The first is led to, and jumps to the others.
    pub(super) chains: Vec<Chain>,
}

impl Others {
    pub(super) fn sets(&self) -> impl Iterator<Item = &Set> {
        self.members.iter().map(|(_, set)| set).chain(&self.ranges)
    }
}

/// What becomes of members of their own. Only where a packet is all that is known may later stages decide.
pub(super) const fn judgements(by_packet: bool) -> &'static [Judgement] {
    match by_packet {
        true => &[Judgement::Allow, Judgement::Undecided, Judgement::Deny],
        false => &[Judgement::Allow, Judgement::Deny],
    }
}

/// Whether a peer set begins with the rules for stray frames.
pub(super) fn has_receivers(by_packet: bool, direction: Direction) -> bool {
    direction == Direction::Egress && !by_packet
}

pub(super) fn remotes(row: &PeerSet) -> Others {
    let PeerSet { id, direction, by_packet, .. } = *row;
    let other = |family| other_end(by_packet, direction, family);
    let leads = |judgement| Leads::of(judgement, direction).end();
    let (mut members, mut ranges, mut rules) = (Vec::new(), Vec::new(), Vec::new());
    rules.extend(row.is_logged.then(|| log(by_packet, direction)));
    if has_receivers(by_packet, direction) {
        rules.extend(strays::by_receiver(id));
    }
    // Members first: they may be within a range.
    for judgement in judgements(by_packet).iter().copied() {
        for family in Family::ALL {
            let set = Set::new(members_set(id, judgement, family), 0, address(family));
            rules.push(rule_if([other(family), vec![looked_up(&set.name)]].concat(), leads(judgement)));
            members.push((judgement, set));
        }
    }
    let ends = |judgement: Option<Judgement>| vec![judgement.map_or_else(back, leads)];
    let mut chains = Vec::new();
    if let Some((last, before)) = row.tiers.split_last() {
        // Somebody else may have set it.
        rules.extend((!before.is_empty()).then(|| rule(expressions(&Statement::Unmark(ALLOWED)))));
        let on_the_way = |judgement: Option<Judgement>| match judgement {
            Some(Judgement::Allow) => [expressions(&Statement::Mark(ALLOWED)), vec![back()]].concat(),
            judgement => ends(judgement),
        };
        for (number, tier) in before.iter().enumerate() {
            let name = remotes_chain(id, number + 1);
            rules.extend([rule([jump(&name)]), is_allowed()]);
            chains.push(Chain { name, rules: in_order(row, tier, on_the_way) });
        }
        rules.extend(in_order(row, last, ends));
    } else {
        for family in Family::ALL {
            let set = Set::new(ranges_map(id, family), NFT_SET_MAP | NFT_SET_INTERVAL, address(family));
            rules.push(rule_if(other(family), mapped(&set.name)));
            ranges.push(set);
        }
        rules.push(rule([leads(row.otherwise)]));
    }
    chains.insert(0, Chain { name: remotes_chain(id, 0), rules });
    Others { members, ranges, chains }
}

/// How many rules of the first chain lead to tiers before the last one, whose own rules follow.
pub(super) const fn leading_on(tiers: usize) -> usize {
    if tiers == 0 { 0 } else { 1 + 2 * tiers }
}

/// A connection that the tier before allows goes back at once.
fn is_allowed() -> Rule {
    let was_marked = [Statement::Marked(ALLOWED), Statement::Unmark(ALLOWED)];
    rule_if(was_marked.iter().flat_map(expressions).collect(), back())
}

/// The rules of a tier, with what becomes of those in its sets, and of all others.
fn in_order(
    row: &PeerSet,
    tier: &PeerTier,
    ends: impl Fn(Option<Judgement>) -> Vec<Attributes>,
) -> Vec<Rule> {
    let of_set = |(set, judgement): &(AddressSetId, Option<Judgement>)| {
        Family::ALL.map(|family| {
            let is_in = vec![looked_up(&address_set_name(*set, family))];
            rule([other_end(row.by_packet, row.direction, family), is_in, ends(*judgement)].concat())
        })
    };
    tier.steps.iter().flat_map(of_set).chain([rule(ends(tier.end))]).collect()
}

/// Tells of the first packet of a connection; what is not tracked has none.
fn log(by_packet: bool, direction: Direction) -> Rule {
    let is_first = if by_packet { Vec::new() } else { is_in_state(NEW) };
    rule(is_first.into_iter().chain(logs(log_prefix(direction, false))))
}

/// The chain of an identity with these maps: from ports to remotes.
pub(super) fn identity(row: &Identity, maps: &[PortMap]) -> Chain {
    let by_packet = is_by_packet(row.stage);
    let from_elsewhere = Family::ALL
        .map(|family| rule([end(IP_CT_DIR_ORIGINAL, family, 0), not_in(&here_set(family)), back()]));
    let mut rules: Vec<Rule> = match (row.is_remote, row.direction) {
        (false, _) => Vec::new(),
        (true, Direction::Ingress) => from_elsewhere.into(),
        (true, Direction::Egress) => vec![strays::skip_unicast()],
    };
    rules.extend(maps.iter().map(|map| Rule {
        about: row.about.clone(),
        ..rule_if(map.key(by_packet), mapped(&map.name(row.id)))
    }));
    rules.push(rule([goto(&remotes_chain(row.otherwise, 0))]));
    Chain { name: identity_chain(row.stage, row.direction, row.id), rules }
}
