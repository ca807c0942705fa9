//! Reads the policy table from the kernel and converts it back to rows. An object that differs from what Tartan would
//! write yields no row, and marks the table as damaged.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_dataplane::lookups::learned::{self, EXPIRED, LEARNED};
use tartan_dataplane::nftables::{ByFamily, Chain, Set, TableFamily, Verdict};
use tartan_dataplane::policy::rules::hosts::{self, EvaluationPoint};
use tartan_dataplane::policy::rules::peers::{self, PortMap};
use tartan_dataplane::policy::rules::{self, strays};
use tartan_dataplane::policy::{
    AddressSet, AddressSetId, Direction, Epoch, HostBinding, Identity, IdentityId, LocalPodAddress,
    PeerLookup, PeerSet, PeerSetId, PeerTier, PolicyRow, PolicyTable, Stage, StageVerdict,
};
use tartan_model::{Cidr, Family, IfName};

use super::super::elements::{self, RawElement as Element, decode_comment, decode_verdict};
use super::super::encode::in_table;
use super::super::socket::Nftables;
use super::super::uapi::*;
use super::elements::{
    addresses_of, identity_of, peer_set_of, read_binding, read_epoch, read_failsafe, read_hairpin, read_link,
    read_local_pod, read_member, read_ports, read_ranges, read_station, stage_verdict,
};
use super::{ID, TEMPORARY, compare, is_ours, remote, tags};
use crate::KernelError;
use crate::wire::{self, Attributes};

/// The contents of the policy table, as read from the kernel.
#[derive(Debug, Default)]
pub(super) struct TableContents {
    /// The netlink port ID of the socket that owns the table, if any.
    pub(super) owner: Option<u32>,
    pub(super) flags: u32,
    pub(super) epoch: Option<Epoch>,
    /// The host endpoint stages whose chains exist in the table.
    pub(super) stages: BTreeSet<Stage>,
    guards_node: bool,
    /// All rows except the one that describes the table itself.
    pub(super) rows: Vec<PolicyRow>,
    /// True if the table has missing, modified or unknown objects.
    pub(super) is_damaged: bool,
    /// True for the table of release 0.4.0, which stores epochs in conntrack marks.
    pub(super) uses_conntrack_marks: bool,
}

impl TableContents {
    pub(super) fn table(&self, intact: bool) -> PolicyTable {
        let epoch = self.epoch.unwrap_or(Epoch::NONE);
        PolicyTable { intact, epoch, stages: self.stages.clone(), guards_node: self.guards_node }
    }
}

/// Reads the policy table. Returns `None` if it does not exist.
///
/// # Errors
/// Fails if nftables cannot be read.
pub(super) fn read(nft: &mut Nftables) -> Result<Option<TableContents>, KernelError> {
    let all = Attributes::default;
    let tables = nft.dump(NFT_MSG_GETTABLE, TableFamily::Inet, &all(), |body| {
        is_ours(body).then(|| (number(body, NFTA_TABLE_OWNER), number(body, NFTA_TABLE_FLAGS).unwrap_or(0)))
    })?;
    // The copy outlives a replacement only if that was interrupted, and must then be removed.
    let has_copy = nft.tables(TableFamily::Inet)?.iter().any(|name| name == TEMPORARY.name);
    let Some((owner, flags)) = tables.into_iter().next() else {
        return Ok(has_copy.then(|| TableContents { is_damaged: true, ..TableContents::default() }));
    };
    let mut reader =
        Reader { nft, sets: BTreeMap::new(), chains: BTreeMap::new(), found: TableContents::default() };
    (reader.found.owner, reader.found.flags, reader.found.is_damaged) = (owner, flags, has_copy);
    reader.dump_objects()?;
    reader.static_objects()?;
    reader.bindings()?;
    reader.local_pods()?;
    for element in reader.elements(&strays::STATIONS)?.unwrap_or_default() {
        reader.add_row(read_station(&element).map(PolicyRow::Station));
    }
    reader.hosts()?;
    let (rows, is_complete) = remote::read(|set| Ok(reader.elements(set)?.unwrap_or_default()))?;
    reader.found.is_damaged |= !is_complete;
    reader.found.rows.extend(rows.into_iter().map(PolicyRow::Remote));
    let chains: Vec<String> = reader.chains.keys().cloned().collect();
    for name in chains {
        if let Some(id) = peer_set_of(&name) {
            reader.peer_set(id)?;
        } else if let Some((stage, direction, id)) = identity_of(&name) {
            reader.identity(stage, direction, id)?;
        }
    }
    let addresses: Vec<AddressSetId> = reader.sets.keys().filter_map(|name| addresses_of(name)).collect();
    for id in addresses {
        reader.addresses(id)?;
    }
    let mut found_tags = Vec::new();
    for set in strays::TAG_SETS {
        found_tags.extend(reader.elements(set)?.unwrap_or_default());
    }
    reader.found.is_damaged |= !tags::are_complete(&reader.found.rows, found_tags);
    // Recognized sets and chains have been removed from `reader`, so any that remain are unknown.
    reader.found.is_damaged |= !reader.sets.is_empty() || !reader.chains.is_empty();
    Ok(Some(reader.found))
}

/// Returns the number of packets that each deny chain has dropped since the table was created, with the chain's
/// direction.
///
/// # Errors
/// Fails if nftables cannot be read.
pub(super) fn deny_counters(nft: &mut Nftables) -> Result<Vec<(Option<Direction>, u64)>, KernelError> {
    let mut counted = Vec::new();
    for (chain, direction) in rules::DENY_CHAINS {
        let in_chain = in_table(ID.name).text(NFTA_RULE_CHAIN, chain);
        let packets = nft.dump(NFT_MSG_GETRULE, TableFamily::Inet, &in_chain, |rule| {
            // Older kernels may also dump the rules of other chains (net/netfilter/nf_tables_api.c,
            // `nf_tables_dump_rules`).
            let is_match =
                is_ours(rule) && wire::find(rule, NFTA_RULE_CHAIN).and_then(wire::text) == Some(chain);
            wire::find(data_of(rule, "counter").filter(|_| is_match)?, NFTA_COUNTER_PACKETS)
                .and_then(wire::be_u64)
        })?;
        counted.push((direction, packets.into_iter().fold(0, u64::saturating_add)));
    }
    Ok(counted)
}

fn number(body: &[u8], kind: u16) -> Option<u32> {
    wire::find(body, kind).and_then(wire::be_u32)
}

struct Reader<'a> {
    nft: &'a mut Nftables,
    /// The dumped sets that have not been recognized yet, by name.
    sets: BTreeMap<String, Vec<u8>>,
    /// The dumped chains that have not been recognized yet, by name, each with its rules.
    chains: BTreeMap<String, (Vec<u8>, Vec<Vec<u8>>)>,
    found: TableContents,
}

impl Reader<'_> {
    fn dump_objects(&mut self) -> Result<(), KernelError> {
        let named = |kind: u16| {
            move |body: &[u8]| {
                let name = wire::text(wire::find(body, kind)?)?.to_owned();
                is_ours(body).then(|| (name, body.to_vec()))
            }
        };
        let inet = TableFamily::Inet;
        self.sets = self
            .nft
            .dump(NFT_MSG_GETSET, inet, &in_table(ID.name), named(NFTA_SET_NAME))?
            .into_iter()
            .filter(|(name, _)| !compare::is_anonymous(name))
            .collect();
        let chains = self.nft.dump(NFT_MSG_GETCHAIN, inet, &in_table(ID.name), named(NFTA_CHAIN_NAME))?;
        self.chains = chains.into_iter().map(|(name, body)| (name, (body, Vec::new()))).collect();
        for (chain, rule) in
            self.nft.dump(NFT_MSG_GETRULE, inet, &in_table(ID.name), named(NFTA_RULE_CHAIN))?
        {
            if let Some((_, rules)) = self.chains.get_mut(&chain) {
                rules.push(rule);
            }
        }
        Ok(())
    }

    fn static_objects(&mut self) -> Result<(), KernelError> {
        for set in learned::sets() {
            let found = self.sets.remove(&*set.name);
            self.found.is_damaged |= !found.is_some_and(|body| compare::set_matches(set, &body));
        }
        let epoch_type =
            self.sets.get(&*rules::EPOCH_SET.name).and_then(|set| number(set, NFTA_SET_KEY_TYPE));
        self.found.uses_conntrack_marks = epoch_type == Some(TYPE_MARK);
        let epoch = match self.elements(&rules::EPOCH_SET)?.as_deref() {
            Some([element]) => read_epoch(element),
            _ => None,
        };
        self.found.epoch = epoch;
        self.found.is_damaged |= epoch.is_none();
        let has = |stage: &Stage| self.chains.contains_key(hosts::entry(*stage));
        self.found.stages = Stage::ALL.into_iter().filter(has).collect();
        self.found.guards_node = self.chains.contains_key(rules::INPUT);
        for chain in rules::chains(&self.found.table(true)) {
            let is_same = self.take_chain(&chain);
            self.found.is_damaged |= !is_same;
        }
        Ok(())
    }

    /// Dumps a set's elements and marks the set as recognized. Returns `None` if the set is missing or its definition
    /// differs.
    fn elements(&mut self, set: &Set) -> Result<Option<Vec<Element>>, KernelError> {
        let is_same = self.sets.get(&*set.name).is_some_and(|body| compare::set_matches(set, body));
        if !is_same {
            self.found.is_damaged = true;
            return Ok(None);
        }
        self.sets.remove(&*set.name);
        let all = elements::dump(self.nft, ID, set, |bytes| Some(Element::decode(set, bytes)))?;
        self.found.is_damaged |= all.iter().any(Option::is_none);
        Ok(Some(all.into_iter().flatten().collect()))
    }

    /// Returns true if the chain exists with exactly the expected rules.
    fn has(&self, chain: &Chain) -> bool {
        self.chains.get(&*chain.name).is_some_and(|(body, rules)| compare::chain_matches(chain, body, rules))
    }

    /// Marks a chain as recognized and returns true, if it exists with exactly the expected rules.
    fn take_chain(&mut self, chain: &Chain) -> bool {
        self.has(chain) && self.chains.remove(&*chain.name).is_some()
    }

    /// Adds a decoded row. `None` means that decoding failed, and marks the table as damaged.
    fn add_row(&mut self, row: Option<PolicyRow>) {
        self.found.is_damaged |= row.is_none();
        self.found.rows.extend(row);
    }

    fn bindings(&mut self) -> Result<(), KernelError> {
        for family in Family::ALL {
            for direction in Direction::ALL {
                for element in self.elements(rules::identity_map(direction, family))?.unwrap_or_default() {
                    self.add_row(read_binding(direction, &element).map(PolicyRow::AddressBinding));
                }
            }
        }
        Ok(())
    }

    fn local_pods(&mut self) -> Result<(), KernelError> {
        for family in Family::ALL {
            let mut read = |sets: &ByFamily, read: fn(&Element) -> Option<IpAddr>| {
                let elements = self.elements(&sets[family])?.unwrap_or_default();
                Ok::<_, KernelError>(elements.iter().map(read).collect())
            };
            let local: Vec<Option<IpAddr>> = read(&rules::LOCAL_PODS, read_local_pod)?;
            let mut isolated = BTreeSet::from_iter(read(&rules::ISOLATED, read_local_pod)?);
            let hairpin = BTreeSet::from_iter(read(&rules::HAIRPIN, read_hairpin)?);
            let mut to_node = BTreeSet::from_iter(read(&rules::TO_NODE_PODS, read_local_pod)?);
            self.found.is_damaged |= isolated != hairpin;
            for address in local {
                let is_isolated = isolated.remove(&address);
                let filters_egress_to_node = to_node.remove(&address);
                let row = |address| LocalPodAddress { address, is_isolated, filters_egress_to_node };
                self.add_row(address.map(row).map(PolicyRow::Own));
            }
            // The remaining addresses belong to no local pod.
            self.found.is_damaged |= !(isolated.is_empty() && to_node.is_empty());
        }
        Ok(())
    }

    /// Reads the host endpoints and the failsafe rules.
    fn hosts(&mut self) -> Result<(), KernelError> {
        let stages = self.found.stages.clone();
        for point in EvaluationPoint::of(&stages) {
            let links = self.elements(&point.links())?.unwrap_or_default();
            for element in links {
                match read_link(point, &element) {
                    Some(link) => self.link(point, Some(link))?,
                    None => self.found.is_damaged = true,
                }
            }
            if !self.take_chain(&point.default_chain()) {
                self.link(point, None)?;
            }
        }
        for direction in Direction::ALL.into_iter().filter(|_| !stages.is_empty()) {
            for family in Family::ALL {
                for element in self.elements(hosts::failsafe_set(direction, family))?.unwrap_or_default() {
                    self.add_row(read_failsafe(direction, &element).map(PolicyRow::Failsafe));
                }
            }
        }
        Ok(())
    }

    fn link(&mut self, point: EvaluationPoint, interface: Option<IfName>) -> Result<(), KernelError> {
        let EvaluationPoint { stage, direction } = point;
        let rule = self.chains.get(&point.chain_of(interface.as_ref())).and_then(|(_, rules)| rules.last());
        let identity = rule.and_then(|rule| goes_to(rule)).and_then(|chain| identity_of(&chain));
        let about = rule.and_then(|rule| comment_of(rule));
        let Some(((.., otherwise), about)) = identity.zip(about) else {
            self.found.is_damaged = true;
            return Ok(());
        };
        let row = HostBinding { stage, direction, interface, own: Vec::new(), otherwise, about };
        let (maps, chain) = hosts::link(&row);
        let is_same = self.take_chain(&chain);
        let to_identity = |nft_verdict: Option<&Verdict>| match nft_verdict {
            Some(Verdict::Goto(chain)) => identity_of(chain).map(|(.., id)| id),
            _ => None,
        };
        let mut own = Some(Vec::new());
        for map in &maps {
            let some = self.elements(map)?.and_then(|elements| read_ranges(elements, to_identity));
            own = own.zip(some).map(|(all, some)| [all, some].concat());
        }
        self.add_row(own.filter(|_| is_same).map(|own| PolicyRow::HostBinding(HostBinding { own, ..row })));
        Ok(())
    }

    fn addresses(&mut self, id: AddressSetId) -> Result<(), KernelError> {
        let mut ranges = Some(Vec::new());
        for set in &peers::address_sets(id) {
            let without_verdict = |nft_verdict: Option<&Verdict>| nft_verdict.is_none().then_some(());
            let some = self.elements(set)?.and_then(|elements| read_ranges(elements, without_verdict));
            ranges = ranges.zip(some).map(|(all, some)| [all, some].concat());
        }
        let row = ranges.map(|ranges| {
            let ranges = ranges.into_iter().map(|(first, last, ())| (first, last)).collect();
            PolicyRow::AddressSet(AddressSet { id, ranges })
        });
        self.add_row(row);
        Ok(())
    }

    fn peer_set(&mut self, id: PeerSetId) -> Result<(), KernelError> {
        let candidates =
            Direction::ALL.into_iter().filter_map(|direction| self.guess_peer_set(id, direction));
        let mut candidates = candidates.map(|row| (peers::peer_set(&row), row));
        let Some((objects, mut row)) =
            candidates.find(|(objects, _)| objects.chains.iter().all(|it| self.has(it)))
        else {
            return Ok(());
        };
        objects.chains.iter().for_each(|chain| drop(self.chains.remove(&*chain.name)));
        let mut seen = BTreeSet::new();
        for (verdict, set) in &objects.members {
            for element in self.elements(set)?.unwrap_or_default() {
                let row = read_member(id, *verdict, &element);
                let is_new = row.as_ref().is_none_or(|row| seen.insert(row.address));
                // If an address is in two sets, the first one determines its verdict.
                self.found.is_damaged |= !is_new;
                if is_new {
                    self.add_row(row.map(PolicyRow::PeerSetEntry));
                }
            }
        }
        let direction = row.direction;
        let mut ranges = Some(Vec::new());
        for set in &objects.ranges {
            let some = self.elements(set)?.and_then(|elements| {
                read_ranges(elements, |nft_verdict: Option<&Verdict>| stage_verdict(nft_verdict?, direction))
            });
            // Tartan creates no map without ranges.
            let some = some.filter(|some| !some.is_empty());
            ranges = ranges.zip(some).map(|(all, some)| [all, some].concat());
        }
        self.add_row(ranges.map(|ranges| {
            row.ranges = ranges;
            PolicyRow::PeerSet(row)
        }));
        Ok(())
    }

    /// Infers a peer set from its dumped chains, assuming the given direction. The caller verifies the guess by
    /// comparing the chains.
    fn guess_peer_set(&self, id: PeerSetId, direction: Direction) -> Option<PeerSet> {
        let has = |set: String| self.sets.contains_key(&set);
        let by_packet = has(peers::members_set(id, StageVerdict::Undecided, Family::Ipv4));
        let (_, first) = self.chains.get(&peers::peer_set_chain(id, 0))?;
        let is_logged = first.first().is_some_and(|rule| data_of(rule, "log").is_some());
        // Count the rules that precede the tiers: logging, stray frames, and one rule per member set.
        let receivers = if peers::has_receivers(by_packet, direction) { strays::BY_RECEIVER } else { 0 };
        let before =
            usize::from(is_logged) + receivers + peers::member_verdicts(by_packet).len() * Family::ALL.len();
        // The chains depend only on the families that have ranges. The caller reads the real ranges.
        let with_ranges = Family::ALL.into_iter().filter(|family| has(peers::ranges_map(id, *family)));
        let ranges: Vec<_> = with_ranges
            .map(Cidr::everything)
            .map(|all| (all.first(), all.last(), StageVerdict::Deny))
            .collect();
        let mut tiers = Vec::new();
        if ranges.is_empty() && first.len() > before + 1 {
            while let Some((_, rules)) = self.chains.get(&peers::peer_set_chain(id, tiers.len() + 1)) {
                tiers.push(read_tier(rules, direction, false)?);
            }
            let own = first.get(before + peers::tier_jump_rules(tiers.len())..)?;
            tiers.push(read_tier(own, direction, true)?);
        }
        let otherwise = match tiers.last() {
            Some(PeerTier { end, .. }) => (*end)?,
            None => stage_verdict(&verdict_of(first.last()?)?, direction)?,
        };
        Some(PeerSet { id, direction, by_packet, is_logged, ranges, otherwise, tiers })
    }

    fn identity(&mut self, stage: Stage, direction: Direction, id: IdentityId) -> Result<(), KernelError> {
        let maps = PortMap::ALL.into_iter().filter(|map| self.sets.contains_key(&map.name(id)));
        let maps: Vec<PortMap> = maps.collect();
        let Some((_, rules)) = self.chains.get(&peers::identity_chain(stage, direction, id)) else {
            return Ok(());
        };
        let about = rules.last().and_then(|rule| comment_of(rule));
        let otherwise = rules.last().and_then(|rule| goes_to(rule)).and_then(|chain| peer_set_of(&chain));
        let Some((about, otherwise)) = about.zip(otherwise) else { return Ok(()) };
        let mut classes = Some(Vec::new());
        for map in &maps {
            let elements = self.elements(&map.set(id))?;
            let some: Option<Vec<_>> =
                elements.and_then(|elements| elements.iter().map(|one| read_ports(*map, one)).collect());
            classes = classes.zip(some).map(|(all, some)| [all, some].concat());
        }
        let Some(mut ports) = classes else {
            self.found.is_damaged = true;
            return Ok(());
        };
        ports.sort();
        let mut row = Identity { id, direction, stage, ports, otherwise, about, is_remote: false };
        row.is_remote = !self.has(&peers::identity(&row));
        // Reject the identity if it has a port map that Tartan would not have written.
        let is_same = self.take_chain(&peers::identity(&row)) && PortMap::of(&row) == maps;
        self.add_row(is_same.then_some(PolicyRow::Identity(row)));
        Ok(())
    }
}

/// Decodes the rules of a tier. In all tiers but the last, both "allow" and "pass to the next tier" end in `return`;
/// they differ in that "allow" also sets a bit in the packet mark.
fn read_tier(rules: &[Vec<u8>], direction: Direction, is_last: bool) -> Option<PeerTier> {
    let verdict_for = |rule: &[u8]| match verdict_of(rule)? {
        Verdict::Return if !is_last && data_of(rule, "bitwise").is_none() => Some(None),
        nft_verdict => stage_verdict(&nft_verdict, direction).map(Some),
    };
    let (end, steps) = rules.split_last()?;
    // Each address set has one rule per IP family, so read only the first of each pair.
    let mut found = Vec::new();
    for rule in steps.iter().step_by(Family::ALL.len()) {
        let set = match wire::text(wire::find(data_of(rule, "lookup")?, NFTA_LOOKUP_SET)?)? {
            // A set of names has a second pair of rules.
            set if set == EXPIRED[Family::Ipv4].name => continue,
            set if set == LEARNED[Family::Ipv4].name => PeerLookup::Names { names: name_set_of(rule)? },
            set => PeerLookup::Addresses(addresses_of(set)?),
        };
        found.push((set, verdict_for(rule)?));
    }
    Some(PeerTier { steps: found, end: verdict_for(end)? })
}

/// Returns the ID of the set of names in a rule, which consists of the rule's first two constants.
fn name_set_of(rule: &[u8]) -> Option<u64> {
    let halves = all_data_of(rule, "numgen").filter_map(|data| number(data, NFTA_NG_OFFSET));
    let bytes: Vec<u8> = halves.flat_map(u32::to_ne_bytes).collect();
    bytes.try_into().ok().map(u64::from_ne_bytes)
}

/// Returns a rule's comment: empty if it has none, or `None` if its user data is not a valid comment.
fn comment_of(rule: &[u8]) -> Option<String> {
    wire::find(rule, NFTA_RULE_USERDATA).map_or(Some(String::new()), decode_comment)
}

/// Returns the target chain of a rule that ends in `goto`.
fn goes_to(rule: &[u8]) -> Option<String> {
    match verdict_of(rule)? {
        Verdict::Goto(chain) => Some(chain.into()),
        _ => None,
    }
}

fn verdict_of(rule: &[u8]) -> Option<Verdict> {
    decode_verdict(wire::find(
        wire::find(data_of(rule, "immediate")?, NFTA_IMMEDIATE_DATA)?,
        NFTA_DATA_VERDICT,
    )?)
}

/// Returns the attributes of the rule's first expression of the given type.
fn data_of<'a>(rule: &'a [u8], name: &str) -> Option<&'a [u8]> {
    all_data_of(rule, name).next()
}

fn all_data_of<'a>(rule: &'a [u8], name: &str) -> impl Iterator<Item = &'a [u8]> {
    let expressions = wire::attributes(wire::find(rule, NFTA_RULE_EXPRESSIONS).unwrap_or_default());
    let named = expressions
        .filter(move |(_, one)| wire::find(one, NFTA_EXPR_NAME).and_then(wire::text) == Some(name));
    named.filter_map(|(_, expression)| wire::find(expression, NFTA_EXPR_DATA))
}
