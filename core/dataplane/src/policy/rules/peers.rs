//! Builds the nftables chains and sets for identities, peer sets and address sets.
//!
//! An identity is the rules of pods with the same policies. Its chain maps the protocol and port to a peer set. The
//! peer set's chain maps the peer's address to a verdict, using its individual members, its address ranges, or tiers of
//! rules that refer to shared address sets.

use std::collections::BTreeSet;

use tartan_model::Family;

pub use super::shared::is_by_packet;
use super::shared::{PROTOCOLS_WITH_PORTS, address_set, look_up, rate_limited_log, verdict_of};
use super::strays;
use crate::lookups::learned;
use crate::nftables::CtDirection::{Original, Reply};
use crate::nftables::KeyType::{self, Port, Protocol};
use crate::nftables::{Chain, CtState, Data, Field, RETURN, Rule, Set, Statement, goto, is_family, jump};
use crate::policy::{
    AddressSetId, Direction, Identity, IdentityId, PeerLookup, PeerSet, PeerSetId, PeerTier, PortClass,
    Stage, StageVerdict,
};
use crate::reserved::mark::TIER_ALLOWED;

/// The protocols whose messages have a type and code instead of ports.
pub(super) const ICMP_PROTOCOLS: [u8; 2] = [1, 58];

pub fn address_set_name(id: AddressSetId, family: Family) -> String {
    format!("a{}_{id}", digit(family))
}

pub fn members_set(id: PeerSetId, verdict: StageVerdict, family: Family) -> String {
    let kind = match verdict {
        StageVerdict::Allow => 'h',
        StageVerdict::Undecided => 'u',
        StageVerdict::Deny => 'd',
    };
    format!("{kind}{}_{id}", digit(family))
}

pub fn ranges_map(id: PeerSetId, family: Family) -> String {
    format!("n{}_{id}", digit(family))
}

/// The kinds of verdict map in which a pod's policy chain looks up the allowed peers: by server port, by server and
/// client port, or by ICMP type and code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortMap {
    Server,
    Both,
    Icmp,
}

impl PortMap {
    pub const ALL: [PortMap; 3] = [PortMap::Icmp, PortMap::Server, PortMap::Both];

    pub fn name(self, identity: IdentityId) -> String {
        let kind = match self {
            PortMap::Server => 'p',
            PortMap::Both => 'c',
            PortMap::Icmp => 'i',
        };
        format!("{kind}_{identity}")
    }

    /// Returns the maps that a pod's policy chain needs: one for ports, and one for ICMP if it matches ICMP types.
    pub fn of(row: &Identity) -> Vec<PortMap> {
        let has_types = row.ports.iter().any(matches_icmp_types);
        let has_clients = row.ports.iter().any(|class| class.clients != PortClass::ALL);
        let by_port = if has_clients { PortMap::Both } else { PortMap::Server };
        has_types.then_some(PortMap::Icmp).into_iter().chain([by_port]).collect()
    }

    /// Returns which of a policy chain's `maps` holds the given port range.
    pub fn for_class(maps: &[PortMap], class: &PortClass) -> PortMap {
        if maps.contains(&PortMap::Icmp) && ICMP_PROTOCOLS.contains(&class.protocol) {
            return PortMap::Icmp;
        }
        maps.iter().copied().find(|map| *map != PortMap::Icmp).unwrap_or(PortMap::Server)
    }

    pub fn set(self, identity: IdentityId) -> Set {
        let key: &[KeyType] = if self == PortMap::Both { &[Protocol, Port, Port] } else { &[Protocol, Port] };
        Set::named(self.name(identity).into(), key).with(Data::Verdict).intervals()
    }

    /// Returns the map's lookup key. In the packet, the ICMP type and code are at the offset of the source port.
    /// Conntrack stores them as the original destination port (`struct nf_conntrack_tuple`).
    fn key(self, protocol: Field) -> Vec<Field> {
        let [server, client, icmp] = match protocol != Field::CtProtocol {
            true => [Field::DestinationPort, Field::SourcePort, Field::SourcePort],
            false => [
                Field::CtSourcePort(Reply),
                Field::CtSourcePort(Original),
                Field::CtDestinationPort(Original),
            ],
        };
        match self {
            PortMap::Server => vec![protocol, server],
            PortMap::Both => vec![protocol, server, client],
            PortMap::Icmp => vec![protocol, icmp],
        }
    }
}

/// Returns true if a port range matches only some ICMP types or codes.
fn matches_icmp_types(class: &PortClass) -> bool {
    ICMP_PROTOCOLS.contains(&class.protocol) && (class.first, class.last) != PortClass::ALL
}

/// Returns the name of the chain that checks the peer's address (`tier` 0), or of a tier chain that it jumps to.
pub fn peer_set_chain(id: PeerSetId, tier: usize) -> String {
    if tier == 0 { format!("r_{id}") } else { format!("r_{id}_{tier}") }
}

pub fn identity_chain(stage: Stage, direction: Direction, identity: IdentityId) -> String {
    format!("{}{identity}", identity_prefix(stage, direction))
}

/// Returns the name prefix of the chains with pods' or hosts' policies for a stage and direction.
pub const fn identity_prefix(stage: Stage, direction: Direction) -> &'static str {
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

/// Returns the IPv4 and IPv6 interval sets for an address set. They are not verdict maps, because the kernel validates
/// every element of a verdict map whenever a rule is added.
pub fn address_sets(id: AddressSetId) -> [Set; 2] {
    Family::ALL.map(|family| address_set(address_set_name(id, family), family).intervals())
}

/// The nftables sets and chains that implement one map from peer addresses to verdicts.
///
/// Members are kept in one plain set per verdict rather than in a verdict map. The kernel validates every element of a
/// verdict map whenever a rule or element that refers to a chain is added (net/netfilter/nft_lookup.c,
/// `nft_lookup_validate`).
#[derive(Debug, Clone)]
pub struct PeerSetObjects {
    /// The sets of member addresses, each with the verdict for its members.
    pub members: Vec<(StageVerdict, Set)>,
    /// The verdict maps for address ranges, one for each family that has any.
    pub ranges: Vec<Set>,
    /// The entry chain, followed by the tier chains that it jumps to.
    pub chains: Vec<Chain>,
}

impl PeerSetObjects {
    pub fn sets(&self) -> impl Iterator<Item = &Set> {
        self.members.iter().map(|(_, set)| set).chain(&self.ranges)
    }
}

/// Returns the verdicts that individual peer addresses can have. Only stages that match on packet headers can leave the
/// decision to a later stage.
pub const fn member_verdicts(by_packet: bool) -> &'static [StageVerdict] {
    match by_packet {
        true => &[StageVerdict::Allow, StageVerdict::Undecided, StageVerdict::Deny],
        false => &[StageVerdict::Allow, StageVerdict::Deny],
    }
}

/// Returns true if the chain that checks the peer's address starts with rules for broadcasts and other [`strays`].
pub fn has_receivers(by_packet: bool, direction: Direction) -> bool {
    direction == Direction::Egress && !by_packet
}

pub fn peer_set(row: &PeerSet) -> PeerSetObjects {
    let PeerSet { id, direction, by_packet, .. } = *row;
    let end = |verdict| Statement::Verdict(verdict_of(verdict, direction));
    let members_of = |verdict, family| address_set(members_set(id, verdict, family), family);
    let (mut members, mut ranges, mut rules) = (Vec::new(), Vec::new(), Vec::new());
    if row.is_logged {
        // Stages that match on packet headers log every packet they evaluate.
        let is_first = (!by_packet).then_some(Statement::InState(&[CtState::New]));
        rules.push(is_first.into_iter().chain(rate_limited_log(direction, false)).collect());
    }
    if has_receivers(by_packet, direction) {
        rules.extend(strays::by_receiver(id));
    }
    // Check single addresses first, because their verdict overrides that of a range that contains them.
    for verdict in member_verdicts(by_packet).iter().copied() {
        for family in Family::ALL {
            let set = members_of(verdict, family);
            rules.push(if_peer_in(row, &set, family, vec![end(verdict)]));
            members.push((verdict, set));
        }
    }
    let actions = |verdict: Option<StageVerdict>| vec![verdict.map_or(RETURN, end)];
    let mut chains = Vec::new();
    if let Some((last, before)) = row.tiers.split_last() {
        // Each tier reports its result in a mark bit. The tiers cannot continue directly into each other, because the
        // kernel limits chain depth to 16 and validates every path separately (net/netfilter/nf_tables_api.c,
        // `nft_chain_validate`). Clear the bit first, in case another program has set it.
        rules.extend((!before.is_empty()).then(|| vec![Statement::Unmark(TIER_ALLOWED)]));
        let early_tier_actions = |verdict: Option<StageVerdict>| match verdict {
            Some(StageVerdict::Allow) => vec![Statement::Mark(TIER_ALLOWED), RETURN],
            verdict => actions(verdict),
        };
        for (number, tier) in before.iter().enumerate() {
            let name = peer_set_chain(id, number + 1);
            let return_if_allowed =
                vec![Statement::Marked(TIER_ALLOWED), Statement::Unmark(TIER_ALLOWED), RETURN];
            rules.extend([vec![jump(name.clone())], return_if_allowed]);
            chains.push(Chain::new(name, tier_rules(row, tier, early_tier_actions)));
        }
        rules.extend(tier_rules(row, last, actions));
    } else {
        let has_ranges = |family: &Family| row.ranges.iter().any(|(first, ..)| Family::of(*first) == *family);
        for family in Family::ALL.into_iter().filter(has_ranges) {
            let map = address_set(ranges_map(id, family), family).with(Data::Verdict).intervals();
            rules
                .push(look_up(direction == Direction::Ingress, by_packet, family, |peer| map.dispatch(peer)));
            ranges.push(map);
        }
        rules.push(vec![end(row.otherwise)]);
    }
    chains.insert(0, Chain::new(peer_set_chain(id, 0), rules));
    PeerSetObjects { members, ranges, chains }
}

/// Returns how many rules the entry chain needs to call `tiers` tier chains: one to clear the mark bit, and two per
/// tier. The rules of the last tier follow them directly.
pub const fn tier_jump_rules(tiers: usize) -> usize {
    if tiers == 0 { 0 } else { 1 + 2 * tiers }
}

fn if_peer_in(row: &PeerSet, set: &Set, family: Family, actions: Vec<Statement>) -> Rule {
    let mut rule =
        look_up(row.direction == Direction::Ingress, row.by_packet, family, |peer| set.contains(peer));
    rule.extend(actions);
    rule
}

/// Returns the rules of a tier: one per address set and IP family, then the tier's default. `actions` converts a
/// verdict into the rule's final statements.
fn tier_rules(
    row: &PeerSet,
    tier: &PeerTier,
    actions: impl Fn(Option<StageVerdict>) -> Vec<Statement>,
) -> Vec<Rule> {
    let mut rules = Vec::new();
    for (set, verdict) in &tier.steps {
        match *set {
            PeerLookup::Addresses(id) => {
                let sets = Family::ALL.into_iter().zip(address_sets(id));
                rules.extend(sets.map(|(family, set)| if_peer_in(row, &set, family, actions(*verdict))));
            }
            PeerLookup::Names { names } => {
                rules.extend(learned::conditions(names).map(|rule| [rule, actions(*verdict)].concat()));
            }
        }
    }
    rules.push(actions(tier.end));
    rules
}

/// Returns the chain for pods with the same policies. It picks the peer address check by port, with a default.
pub fn identity(row: &Identity) -> Chain {
    let mut rules = Vec::from_iter(row.is_remote.then(strays::skip_unicast));
    let maps = PortMap::of(row);
    for map in &maps {
        let classes = row.ports.iter().filter(|class| PortMap::for_class(&maps, class) == *map);
        let mut protocols: BTreeSet<u8> = classes.map(|class| class.protocol).collect();
        if protocols.is_empty() {
            continue;
        }
        let dispatch = |protocol: Field| map.set(row.id).dispatch(map.key(protocol));
        if is_by_packet(row.stage) {
            // nft 1.0.6 cannot load `Field::Protocol` in the key of an interval map. After a test for equality, it would
            // list the ports under other names.
            rules.push(vec![is_family(Family::Ipv4), dispatch(Field::NextHeader(Family::Ipv4))]);
            for protocol in protocols {
                let is_protocol = Statement::Between(Field::Protocol, protocol, protocol);
                rules.push(vec![
                    is_family(Family::Ipv6),
                    is_protocol,
                    dispatch(Field::Ipv6Protocol(protocol)),
                ]);
            }
        } else {
            protocols.extend(PROTOCOLS_WITH_PORTS);
            rules.push(vec![
                Statement::ProtocolIn(protocols.into_iter().collect()),
                dispatch(Field::CtProtocol),
            ]);
        }
    }
    rules.push(vec![goto(peer_set_chain(row.otherwise, 0)), Statement::Comment(row.about.clone())]);
    Chain::new(identity_chain(row.stage, row.direction, row.id), rules)
}
