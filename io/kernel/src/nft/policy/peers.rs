//! Builds the nftables chains and sets for identities, peer sets and address sets.
//!
//! An identity's chain maps the protocol and port to a peer set. The peer set's chain maps the peer's address to a
//! verdict, using its individual members, its address ranges, or tiers of rules that refer to shared address sets.

use tartan_dataplane::nftables::{Field, Statement};
use tartan_dataplane::policy::{
    AddressSetId, Direction, Identity, IdentityId, PeerSet, PeerSetId, PeerTier, PortClass, Stage,
    StageVerdict,
};
use tartan_model::Family;

use super::super::encode::{expressions, load};
use super::super::uapi::*;
use super::expr::{
    NEW, ct_load, ct_source, goto, in_set, is_in_state, jump, not_in, peer_address, return_verdict, rule,
    rule_if, verdict_map,
};
use super::layout::{
    Chain, NftVerdict, Rule, Set, address_key, local_pods_set, log_prefix, rate_limited_log,
};
use super::strays;
use crate::wire::Attributes;

/// The protocols whose messages have a type and code instead of ports.
const ICMP_PROTOCOLS: [u8; 2] = [IPPROTO_ICMP, IPPROTO_ICMPV6];

/// The packet mark bit with which a tier's chain reports that it allows the connection.
///
/// The peer set's first chain jumps to each tier in turn and checks this bit. The tiers cannot continue directly into
/// each other, because the kernel limits chain depth to 16 and validates every path separately
/// (net/netfilter/nf_tables_api.c, `nft_chain_validate`).
const TIER_ALLOWED: u32 = 0x0800_0000;

const PROTOCOL_PORT: &[(u32, u32)] = &[(TYPE_INET_PROTOCOL, 1), (TYPE_INET_SERVICE, 2)];
const PROTOCOL_PORTS: &[(u32, u32)] =
    &[(TYPE_INET_PROTOCOL, 1), (TYPE_INET_SERVICE, 2), (TYPE_INET_SERVICE, 2)];

pub(super) fn address_set_name(id: AddressSetId, family: Family) -> String {
    format!("a{}_{id}", digit(family))
}

pub(super) fn members_set(id: PeerSetId, verdict: StageVerdict, family: Family) -> String {
    let kind = match verdict {
        StageVerdict::Allow => 'h',
        StageVerdict::Undecided => 'u',
        StageVerdict::Deny => 'd',
    };
    format!("{kind}{}_{id}", digit(family))
}

pub(super) fn ranges_map(id: PeerSetId, family: Family) -> String {
    format!("n{}_{id}", digit(family))
}

/// The kinds of verdict map in which an identity looks up the peer set: by server port, by server and client port, or
/// by ICMP type and code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortMap {
    Server,
    Both,
    Icmp,
}

impl PortMap {
    pub(super) const ALL: [PortMap; 3] = [PortMap::Icmp, PortMap::Server, PortMap::Both];

    pub(super) fn name(self, identity: IdentityId) -> String {
        let kind = match self {
            PortMap::Server => 'p',
            PortMap::Both => 'c',
            PortMap::Icmp => 'i',
        };
        format!("{kind}_{identity}")
    }

    /// Returns the maps that an identity needs: always one port map, and an ICMP map if its rules match ICMP types.
    pub(super) fn of(row: &Identity) -> Vec<PortMap> {
        let has_types = row.ports.iter().any(matches_icmp_types);
        let has_clients = row.ports.iter().any(|class| class.clients != PortClass::ALL);
        let by_port = if has_clients { PortMap::Both } else { PortMap::Server };
        has_types.then_some(PortMap::Icmp).into_iter().chain([by_port]).collect()
    }

    /// Returns which of an identity's `maps` holds the given port class.
    pub(super) fn for_class(maps: &[PortMap], class: &PortClass) -> PortMap {
        if maps.contains(&PortMap::Icmp) && ICMP_PROTOCOLS.contains(&class.protocol) {
            return PortMap::Icmp;
        }
        maps.iter().copied().find(|map| *map != PortMap::Icmp).unwrap_or(PortMap::Server)
    }

    pub(super) fn set(self, identity: IdentityId) -> Set {
        let parts = if self == PortMap::Both { PROTOCOL_PORTS } else { PROTOCOL_PORT };
        Set::new(self.name(identity), NFT_SET_MAP | NFT_SET_INTERVAL | NFT_SET_CONCAT, parts)
    }

    /// Loads the map's lookup key into the registers. In the packet, the ICMP type and code are at the offset of the
    /// source port. Conntrack stores them as the original destination port (`struct nf_conntrack_tuple`).
    fn key(self, by_packet: bool) -> Vec<Attributes> {
        let client = |register| match by_packet {
            true => load(Field::SourcePort, register),
            false => ct_load(NFT_CT_PROTO_SRC, Some(IP_CT_DIR_ORIGINAL), register),
        };
        let server = || match by_packet {
            true => load(Field::DestinationPort, 1),
            false => ct_load(NFT_CT_PROTO_SRC, Some(IP_CT_DIR_REPLY), 1),
        };
        let protocol = if by_packet { load(Field::Protocol, 0) } else { ct_load(NFT_CT_PROTOCOL, None, 0) };
        match self {
            PortMap::Server => vec![protocol, server()],
            PortMap::Both => vec![protocol, server(), client(2)],
            PortMap::Icmp if by_packet => vec![protocol, client(1)],
            PortMap::Icmp => vec![protocol, ct_load(NFT_CT_PROTO_DST, Some(IP_CT_DIR_ORIGINAL), 1)],
        }
    }
}

/// Returns true if a port class matches only some ICMP types or codes.
fn matches_icmp_types(class: &PortClass) -> bool {
    ICMP_PROTOCOLS.contains(&class.protocol) && (class.first, class.last) != PortClass::ALL
}

/// Returns the name of a peer set's first chain (`tier` 0), or of a tier chain that the first chain jumps to.
pub(super) fn peer_set_chain(id: PeerSetId, tier: usize) -> String {
    if tier == 0 { format!("r_{id}") } else { format!("r_{id}_{tier}") }
}

pub(super) fn identity_chain(stage: Stage, direction: Direction, identity: IdentityId) -> String {
    format!("{}{identity}", identity_prefix(stage, direction))
}

/// Returns the name prefix of the identity chains for a stage and direction.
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

/// Returns true if a stage matches on packet headers. The other stages run later and match on the conntrack entry.
pub(super) const fn is_by_packet(stage: Stage) -> bool {
    matches!(stage, Stage::BeforeDnat | Stage::Untracked)
}

/// Returns the IPv4 and IPv6 interval sets for an address set. They are not verdict maps, because the kernel validates
/// every element of a verdict map whenever a rule is added.
pub(super) fn address_sets(id: AddressSetId) -> [Set; 2] {
    Family::ALL.map(|family| Set::new(address_set_name(id, family), NFT_SET_INTERVAL, address_key(family)))
}

/// The nftables sets and chains that implement one peer set.
///
/// Members are kept in one plain set per verdict rather than in a verdict map. The kernel validates every element of a
/// verdict map whenever a rule or element that refers to a chain is added (net/netfilter/nft_lookup.c,
/// `nft_lookup_validate`).
#[derive(Debug, Clone)]
pub(super) struct PeerSetObjects {
    /// The sets of member addresses, each with the verdict for its members.
    pub(super) members: Vec<(StageVerdict, Set)>,
    /// The verdict maps for address ranges. Empty if the peer set has tiers.
    pub(super) ranges: Vec<Set>,
    /// The entry chain, followed by the tier chains that it jumps to.
    pub(super) chains: Vec<Chain>,
}

impl PeerSetObjects {
    pub(super) fn sets(&self) -> impl Iterator<Item = &Set> {
        self.members.iter().map(|(_, set)| set).chain(&self.ranges)
    }
}

/// Returns the verdicts that members can have. Only stages that match on packet headers can leave the decision to a
/// later stage.
pub(super) const fn member_verdicts(by_packet: bool) -> &'static [StageVerdict] {
    match by_packet {
        true => &[StageVerdict::Allow, StageVerdict::Undecided, StageVerdict::Deny],
        false => &[StageVerdict::Allow, StageVerdict::Deny],
    }
}

/// Returns true if a peer set's chain starts with the rules for stray frames (see [`strays`]).
pub(super) fn has_receivers(by_packet: bool, direction: Direction) -> bool {
    direction == Direction::Egress && !by_packet
}

pub(super) fn peer_set(row: &PeerSet) -> PeerSetObjects {
    let PeerSet { id, direction, by_packet, .. } = *row;
    let peer = |family| peer_address(by_packet, direction, family);
    let to_expression = |verdict| NftVerdict::of(verdict, direction).expression();
    let (mut members, mut ranges, mut rules) = (Vec::new(), Vec::new(), Vec::new());
    rules.extend(row.is_logged.then(|| log(by_packet, direction)));
    if has_receivers(by_packet, direction) {
        rules.extend(strays::by_receiver(id));
    }
    // Check members first, because a member's verdict overrides that of a range that contains it.
    for verdict in member_verdicts(by_packet).iter().copied() {
        for family in Family::ALL {
            let set = Set::new(members_set(id, verdict, family), 0, address_key(family));
            rules.push(rule_if([peer(family), vec![in_set(&set.name)]].concat(), to_expression(verdict)));
            members.push((verdict, set));
        }
    }
    let actions = |verdict: Option<StageVerdict>| vec![verdict.map_or_else(return_verdict, to_expression)];
    let mut chains = Vec::new();
    if let Some((last, before)) = row.tiers.split_last() {
        // Clear the mark bit first, in case another program has set it.
        rules.extend((!before.is_empty()).then(|| rule(expressions(&Statement::Unmark(TIER_ALLOWED)))));
        let early_tier_actions = |verdict: Option<StageVerdict>| match verdict {
            Some(StageVerdict::Allow) => {
                [expressions(&Statement::Mark(TIER_ALLOWED)), vec![return_verdict()]].concat()
            }
            verdict => actions(verdict),
        };
        for (number, tier) in before.iter().enumerate() {
            let name = peer_set_chain(id, number + 1);
            rules.extend([rule([jump(&name)]), return_if_allowed()]);
            chains.push(Chain { name, rules: tier_rules(row, tier, early_tier_actions) });
        }
        rules.extend(tier_rules(row, last, actions));
    } else {
        for family in Family::ALL {
            let set = Set::new(ranges_map(id, family), NFT_SET_MAP | NFT_SET_INTERVAL, address_key(family));
            rules.push(rule_if(peer(family), verdict_map(&set.name)));
            ranges.push(set);
        }
        rules.push(rule([to_expression(row.otherwise)]));
    }
    chains.insert(0, Chain { name: peer_set_chain(id, 0), rules });
    PeerSetObjects { members, ranges, chains }
}

/// Returns how many rules the entry chain needs to call `tiers` tier chains: one to clear the mark bit, and two per
/// tier. The rules of the last tier follow them directly.
pub(super) const fn tier_jump_rules(tiers: usize) -> usize {
    if tiers == 0 { 0 } else { 1 + 2 * tiers }
}

/// Returns the rule that follows the jump to a tier: if the tier allowed the connection, clear the mark bit and return.
fn return_if_allowed() -> Rule {
    let was_marked = [Statement::Marked(TIER_ALLOWED), Statement::Unmark(TIER_ALLOWED)];
    rule_if(was_marked.iter().flat_map(expressions).collect(), return_verdict())
}

/// Returns the rules of a tier: one per address set and IP family, then the tier's default. `actions` converts a
/// verdict into the rule's final expressions.
fn tier_rules(
    row: &PeerSet,
    tier: &PeerTier,
    actions: impl Fn(Option<StageVerdict>) -> Vec<Attributes>,
) -> Vec<Rule> {
    let of_set = |(set, verdict): &(AddressSetId, Option<StageVerdict>)| {
        Family::ALL.map(|family| {
            let is_in = vec![in_set(&address_set_name(*set, family))];
            rule([peer_address(row.by_packet, row.direction, family), is_in, actions(*verdict)].concat())
        })
    };
    tier.steps.iter().flat_map(of_set).chain([rule(actions(tier.end))]).collect()
}

/// Returns the rule that logs new connections. Stages that match on packet headers log every packet they evaluate.
fn log(by_packet: bool, direction: Direction) -> Rule {
    let is_first = if by_packet { Vec::new() } else { is_in_state(NEW) };
    rule(is_first.into_iter().chain(rate_limited_log(log_prefix(direction, false))))
}

/// Returns an identity's chain, which looks up the peer set in the given port maps and falls back to the default peer
/// set.
pub(super) fn identity(row: &Identity, maps: &[PortMap]) -> Chain {
    let by_packet = is_by_packet(row.stage);
    let skip_remote_clients = Family::ALL.map(|family| {
        rule([ct_source(IP_CT_DIR_ORIGINAL, family, 0), not_in(&local_pods_set(family)), return_verdict()])
    });
    let mut rules: Vec<Rule> = match (row.is_remote, row.direction) {
        (false, _) => Vec::new(),
        (true, Direction::Ingress) => skip_remote_clients.into(),
        (true, Direction::Egress) => vec![strays::skip_unicast()],
    };
    rules.extend(maps.iter().map(|map| Rule {
        comment: row.about.clone(),
        ..rule_if(map.key(by_packet), verdict_map(&map.name(row.id)))
    }));
    rules.push(rule([goto(&peer_set_chain(row.otherwise, 0))]));
    Chain { name: identity_chain(row.stage, row.direction, row.id), rules }
}
