//! What the kernel has of the table of policies, as rows. What is not as it would be written is no row.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::policy::{
    AddressSet, AddressSetId, Direction, Epoch, HostJudged, Identity, IdentityId, Judgement, Own, PeerSet,
    PeerSetId, PeerTier, PolicyRow, Stage,
};
use tartan_model::{Family, IfName};

use super::super::socket::Nftables;
use super::super::uapi::*;
use super::draft::in_table;
use super::elements::{
    Element, addresses_of, identity_of, judgement, leads, read_itself, read_judged, read_link, read_member,
    read_now, read_open, read_own, read_ports, read_ranges, read_station, remotes_of, uncomment,
};
use super::hosts::{self, Place};
use super::peers::{self, PortMap};
use super::shape::{self, Chain, Leads, Set};
use super::{is_ours, same, strays};
use crate::KernelError;
use crate::wire::{self, Attributes};

/// What was found in the table.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// Whose it is, and its flags (NFTA_TABLE_OWNER, NFTA_TABLE_FLAGS).
    pub(super) owner: Option<u32>,
    pub(super) flags: u32,
    pub(super) epoch: Option<Epoch>,
    /// The stages at which links of the node are judged.
    pub(super) stages: BTreeSet<Stage>,
    /// All rows but that of the table itself.
    pub(super) rows: Vec<PolicyRow>,
    /// Whether there is anything else in it, or something is missing.
    pub(super) is_strange: bool,
}

/// None if there is no table.
///
/// # Errors
/// When the kernel cannot be read.
pub(super) fn read(nft: &mut Nftables) -> Result<Option<Found>, KernelError> {
    let all = Attributes::default;
    let tables = nft.dump(NFT_MSG_GETTABLE, TableFamily::Inet, &all(), |body| {
        is_ours(body).then(|| (number(body, NFTA_TABLE_OWNER), number(body, NFTA_TABLE_FLAGS).unwrap_or(0)))
    })?;
    let Some((owner, flags)) = tables.into_iter().next() else { return Ok(None) };
    let mut reading =
        Reading { nft, sets: BTreeMap::new(), chains: BTreeMap::new(), found: Found::default() };
    (reading.found.owner, reading.found.flags) = (owner, flags);
    reading.look()?;
    reading.constant()?;
    reading.judged()?;
    reading.own()?;
    for element in reading.elements(&strays::stations())?.unwrap_or_default() {
        reading.take(read_station(&element).map(PolicyRow::Station));
    }
    reading.hosts()?;
    let chains: Vec<String> = reading.chains.keys().cloned().collect();
    for name in chains {
        if let Some(id) = remotes_of(&name) {
            reading.remotes(id)?;
        } else if let Some((stage, direction, id)) = identity_of(&name) {
            reading.identity(stage, direction, id)?;
        }
    }
    let addresses: Vec<AddressSetId> = reading.sets.keys().filter_map(|name| addresses_of(name)).collect();
    for id in addresses {
        reading.addresses(id)?;
    }
    // What was not taken out is not ours.
    reading.found.is_strange |= !reading.sets.is_empty() || !reading.chains.is_empty();
    Ok(Some(reading.found))
}

/// How many packets were refused in each direction, or in none, since the table was made.
///
/// # Errors
/// When the kernel cannot be read.
pub(super) fn counted(nft: &mut Nftables) -> Result<Vec<(Option<Direction>, u64)>, KernelError> {
    let mut counted = Vec::new();
    for (chain, direction) in shape::COUNTING {
        let in_chain = in_table().text(NFTA_RULE_CHAIN, chain);
        let packets = nft.dump(NFT_MSG_GETRULE, TableFamily::Inet, &in_chain, |rule| {
            // An older kernel may tell of other chains too (net/netfilter/nf_tables_api.c, `nf_tables_dump_rules`).
            let is_it =
                is_ours(rule) && wire::find(rule, NFTA_RULE_CHAIN).and_then(wire::text) == Some(chain);
            wire::find(data_of(rule, "counter").filter(|_| is_it)?, NFTA_COUNTER_PACKETS).and_then(wire::long)
        })?;
        counted.push((direction, packets.into_iter().fold(0, u64::saturating_add)));
    }
    Ok(counted)
}

fn number(body: &[u8], kind: u16) -> Option<u32> {
    wire::find(body, kind).and_then(wire::short)
}

struct Reading<'a> {
    nft: &'a mut Nftables,
    /// What the kernel told of sets that were not looked at yet.
    sets: BTreeMap<String, Vec<u8>>,
    /// The same of chains, and their rules.
    chains: BTreeMap<String, (Vec<u8>, Vec<Vec<u8>>)>,
    found: Found,
}

impl Reading<'_> {
    fn look(&mut self) -> Result<(), KernelError> {
        let named = |kind: u16| {
            move |body: &[u8]| {
                let name = wire::text(wire::find(body, kind)?)?.to_owned();
                is_ours(body).then(|| (name, body.to_vec()))
            }
        };
        let inet = TableFamily::Inet;
        self.sets =
            self.nft.dump(NFT_MSG_GETSET, inet, &in_table(), named(NFTA_SET_NAME))?.into_iter().collect();
        let chains = self.nft.dump(NFT_MSG_GETCHAIN, inet, &in_table(), named(NFTA_CHAIN_NAME))?;
        self.chains = chains.into_iter().map(|(name, body)| (name, (body, Vec::new()))).collect();
        for (chain, rule) in self.nft.dump(NFT_MSG_GETRULE, inet, &in_table(), named(NFTA_RULE_CHAIN))? {
            if let Some((_, rules)) = self.chains.get_mut(&chain) {
                rules.push(rule);
            }
        }
        Ok(())
    }

    fn constant(&mut self) -> Result<(), KernelError> {
        let epoch = match self.elements(&shape::now())?.as_deref() {
            Some([element]) => read_now(element),
            _ => None,
        };
        self.found.epoch = epoch;
        self.found.is_strange |= epoch.is_none();
        let has = |stage: &Stage| self.chains.contains_key(hosts::entry(*stage));
        self.found.stages = Stage::ALL.into_iter().filter(has).collect();
        for chain in shape::chains(epoch.unwrap_or(Epoch::LAST), &self.found.stages) {
            let is_same = self.take_chain(&chain);
            self.found.is_strange |= !is_same;
        }
        Ok(())
    }

    /// The elements of a set that is as it should be.
    fn elements(&mut self, set: &Set) -> Result<Option<Vec<Element>>, KernelError> {
        let is_same = self.sets.get(&set.name).is_some_and(|body| same::is_set(set, body));
        if !is_same {
            self.found.is_strange = true;
            return Ok(None);
        }
        self.sets.remove(&set.name);
        let lists = self.nft.dump(
            NFT_MSG_GETSETELEM,
            TableFamily::Inet,
            &in_table().text(NFTA_SET_ELEM_LIST_SET, &set.name),
            |body| {
                let list = wire::find(body, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
                let decode = |(_, bytes)| Element::decode(&set.name, bytes);
                Some(wire::attributes(list).map(decode).collect::<Vec<_>>())
            },
        )?;
        let all: Vec<Option<Element>> = lists.into_iter().flatten().collect();
        self.found.is_strange |= all.iter().any(Option::is_none);
        Ok(Some(all.into_iter().flatten().collect()))
    }

    /// Whether a chain is there and as it should be.
    fn has(&self, chain: &Chain) -> bool {
        self.chains.get(&chain.name).is_some_and(|(body, rules)| same::is_chain(chain, body, rules))
    }

    /// The same; it is not looked at again then.
    fn take_chain(&mut self, chain: &Chain) -> bool {
        self.has(chain) && self.chains.remove(&chain.name).is_some()
    }

    /// Puts a row in if there is one.
    fn take(&mut self, row: Option<PolicyRow>) {
        self.found.is_strange |= row.is_none();
        self.found.rows.extend(row);
    }

    fn judged(&mut self) -> Result<(), KernelError> {
        for set in shape::sets() {
            for direction in Direction::ALL {
                if !Family::ALL.map(|family| shape::judged_map(direction, family)).contains(&set.name) {
                    continue;
                }
                for element in self.elements(&set)?.unwrap_or_default() {
                    self.take(read_judged(direction, &element).map(PolicyRow::Judged));
                }
            }
        }
        Ok(())
    }

    fn own(&mut self) -> Result<(), KernelError> {
        for family in Family::ALL {
            let mut read = |name: String, read: fn(&Element) -> Option<IpAddr>| {
                let set = shape::sets().into_iter().find(|set| set.name == name);
                let Some(set) = set else { return Ok(Vec::new()) };
                let elements = self.elements(&set)?.unwrap_or_default();
                Ok::<_, KernelError>(elements.iter().map(read).collect())
            };
            let here: Vec<Option<IpAddr>> = read(shape::here_set(family), read_own)?;
            let own: BTreeSet<Option<IpAddr>> = read(shape::own_set(family), read_own)?.into_iter().collect();
            let itself = read(shape::itself_set(family), read_itself)?.into_iter().collect();
            let to_node: BTreeSet<Option<IpAddr>> =
                read(shape::to_node_set(family), read_own)?.into_iter().collect();
            self.found.is_strange |= own != itself;
            let (mut isolated, mut judged_to_node) = (0, 0);
            for address in here {
                let is_isolated = own.contains(&address);
                let is_judged_to_node = to_node.contains(&address);
                isolated += usize::from(is_isolated);
                judged_to_node += usize::from(is_judged_to_node);
                let own = |address| PolicyRow::Own(Own { address, is_isolated, is_judged_to_node });
                self.take(address.map(own));
            }
            self.found.is_strange |= isolated != own.len() || judged_to_node != to_node.len();
        }
        Ok(())
    }

    /// Links of the node, and the connections that are open in any case.
    fn hosts(&mut self) -> Result<(), KernelError> {
        let stages = self.found.stages.clone();
        for place in Place::of(&stages) {
            let links = self.elements(&place.links())?.unwrap_or_default();
            for element in links {
                match read_link(place, &element) {
                    Some(link) => self.link(place, Some(link))?,
                    None => self.found.is_strange = true,
                }
            }
            if !self.take_chain(&place.unjudged()) {
                self.link(place, None)?;
            }
        }
        for direction in Direction::ALL.into_iter().filter(|_| !stages.is_empty()) {
            for family in Family::ALL {
                for element in self.elements(&hosts::open_set(direction, family))?.unwrap_or_default() {
                    self.take(read_open(direction, &element).map(PolicyRow::Open));
                }
            }
        }
        Ok(())
    }

    fn link(&mut self, place: Place, interface: Option<IfName>) -> Result<(), KernelError> {
        let Place { stage, direction } = place;
        let rule = self.chains.get(&place.chain_of(interface.as_ref())).and_then(|(_, rules)| rules.last());
        let identity = rule.and_then(|rule| goes_to(rule)).and_then(|chain| identity_of(&chain));
        let about = rule.and_then(|rule| comment_of(rule));
        let Some(((.., otherwise), about)) = identity.zip(about) else {
            self.found.is_strange = true;
            return Ok(());
        };
        let row = HostJudged { stage, direction, interface, own: Vec::new(), otherwise, about };
        let (maps, chain) = hosts::link(&row);
        let is_same = self.take_chain(&chain);
        let to_identity = |leads: Option<&Leads>| match leads {
            Some(Leads::Goto(chain)) => identity_of(chain).map(|(.., id)| id),
            _ => None,
        };
        let mut own = Some(Vec::new());
        for map in &maps {
            let some = self.elements(map)?.and_then(|elements| read_ranges(elements, to_identity));
            own = own.zip(some).map(|(all, some)| [all, some].concat());
        }
        self.take(own.filter(|_| is_same).map(|own| PolicyRow::HostJudged(HostJudged { own, ..row })));
        Ok(())
    }

    fn addresses(&mut self, id: AddressSetId) -> Result<(), KernelError> {
        let mut ranges = Some(Vec::new());
        for set in &peers::address_sets(id) {
            let leads_nowhere = |leads: Option<&Leads>| leads.is_none().then_some(());
            let some = self.elements(set)?.and_then(|elements| read_ranges(elements, leads_nowhere));
            ranges = ranges.zip(some).map(|(all, some)| [all, some].concat());
        }
        let row = ranges.map(|ranges| {
            let ranges = ranges.into_iter().map(|(first, last, ())| (first, last)).collect();
            PolicyRow::AddressSet(AddressSet { id, ranges })
        });
        self.take(row);
        Ok(())
    }

    fn remotes(&mut self, id: PeerSetId) -> Result<(), KernelError> {
        let shapes = Direction::ALL.into_iter().filter_map(|direction| self.remotes_like(id, direction));
        let mut shapes = shapes.map(|row| (peers::remotes(&row), row));
        let Some((others, mut row)) = shapes.find(|(others, _)| others.chains.iter().all(|it| self.has(it)))
        else {
            return Ok(());
        };
        others.chains.iter().for_each(|chain| drop(self.chains.remove(&chain.name)));
        let mut known = BTreeSet::new();
        for (judgement, set) in &others.members {
            for element in self.elements(set)?.unwrap_or_default() {
                let row = read_member(id, *judgement, &element);
                let is_new = row.as_ref().is_none_or(|row| known.insert(row.address));
                // Who is in two sets is judged by the first.
                self.found.is_strange |= !is_new;
                if is_new {
                    self.take(row.map(PolicyRow::PeerSetEntry));
                }
            }
        }
        let direction = row.direction;
        let mut ranges = Some(Vec::new());
        for set in &others.ranges {
            let some = self.elements(set)?.and_then(|elements| {
                read_ranges(elements, |leads: Option<&Leads>| judgement(leads?, direction))
            });
            ranges = ranges.zip(some).map(|(all, some)| [all, some].concat());
        }
        self.take(ranges.map(|ranges| {
            row.ranges = ranges;
            PolicyRow::PeerSet(row)
        }));
        Ok(())
    }

    /// Remotes of a direction whose chains may be those that are there.
    fn remotes_like(&self, id: PeerSetId, direction: Direction) -> Option<PeerSet> {
        let has = |set: String| self.sets.contains_key(&set);
        let by_packet = has(peers::members_set(id, Judgement::Undecided, Family::Ipv4));
        let (_, first) = self.chains.get(&peers::remotes_chain(id, 0))?;
        let is_logged = first.first().is_some_and(|rule| data_of(rule, "log").is_some());
        // Each set of members has a rule before all others.
        let receivers = if peers::has_receivers(by_packet, direction) { strays::BY_RECEIVER } else { 0 };
        let before =
            usize::from(is_logged) + receivers + peers::judgements(by_packet).len() * Family::ALL.len();
        let mut tiers = Vec::new();
        if !has(peers::ranges_map(id, Family::Ipv4)) {
            while let Some((_, rules)) = self.chains.get(&peers::remotes_chain(id, tiers.len() + 1)) {
                tiers.push(read_tier(rules, direction, false)?);
            }
            let own = first.get(before + peers::leading_on(tiers.len())..)?;
            tiers.push(read_tier(own, direction, true)?);
        }
        let otherwise = match tiers.last() {
            Some(PeerTier { end, .. }) => (*end)?,
            None => judgement(&verdict_of(first.last()?)?, direction)?,
        };
        Some(PeerSet { id, direction, by_packet, is_logged, ranges: Vec::new(), otherwise, tiers })
    }

    fn identity(&mut self, stage: Stage, direction: Direction, id: IdentityId) -> Result<(), KernelError> {
        let maps = PortMap::ALL.into_iter().filter(|map| self.sets.contains_key(&map.name(id)));
        let maps: Vec<PortMap> = maps.collect();
        let Some((_, rules)) = self.chains.get(&peers::identity_chain(stage, direction, id)) else {
            return Ok(());
        };
        let about = rules.iter().rev().nth(1).map_or(Some(String::new()), |rule| comment_of(rule));
        let otherwise = rules.last().and_then(|rule| goes_to(rule)).and_then(|chain| remotes_of(&chain));
        let Some((about, otherwise)) = about.zip(otherwise) else { return Ok(()) };
        let shaped = |is_remote| Identity {
            id,
            direction,
            stage,
            ports: Vec::new(),
            otherwise,
            about: about.clone(),
            is_remote,
        };
        let mut rows = [false, true].map(shaped).into_iter();
        let Some(mut row) = rows.find(|row| self.take_chain(&peers::identity(row, &maps))) else {
            return Ok(());
        };
        let mut classes = Some(Vec::new());
        for map in &maps {
            let elements = self.elements(&map.set(id))?;
            let some: Option<Vec<_>> =
                elements.and_then(|elements| elements.iter().map(|one| read_ports(*map, one)).collect());
            classes = classes.zip(some).map(|(all, some)| [all, some].concat());
        }
        let row = classes.map(|mut classes| {
            classes.sort();
            row.ports = classes;
            row
        });
        // A map that nothing needs would not be written.
        self.take(row.filter(|row| PortMap::of(row) == maps).map(PolicyRow::Identity));
        Ok(())
    }
}

/// The rules of a tier. Before the last one a connection goes back in any case, and is marked if it may be.
fn read_tier(rules: &[Vec<u8>], direction: Direction, is_last: bool) -> Option<PeerTier> {
    let becomes = |rule: &[u8]| match verdict_of(rule)? {
        Leads::Return if !is_last && data_of(rule, "bitwise").is_none() => Some(None),
        leads => judgement(&leads, direction).map(Some),
    };
    let (end, steps) = rules.split_last()?;
    // Each set has a rule for each family.
    let steps = steps.iter().step_by(Family::ALL.len()).map(|rule| {
        let set = wire::text(wire::find(data_of(rule, "lookup")?, NFTA_LOOKUP_SET)?)?;
        Some((addresses_of(set)?, becomes(rule)?))
    });
    Some(PeerTier { steps: steps.collect::<Option<_>>()?, end: becomes(end)? })
}

/// What is said of a rule for people.
fn comment_of(rule: &[u8]) -> Option<String> {
    wire::find(rule, NFTA_RULE_USERDATA).map_or(Some(String::new()), uncomment)
}

/// The chain that a rule goes on in.
fn goes_to(rule: &[u8]) -> Option<String> {
    match verdict_of(rule)? {
        Leads::Goto(chain) => Some(chain),
        _ => None,
    }
}

/// Where a rule leads.
fn verdict_of(rule: &[u8]) -> Option<Leads> {
    leads(wire::find(wire::find(data_of(rule, "immediate")?, NFTA_IMMEDIATE_DATA)?, NFTA_DATA_VERDICT)?)
}

/// What is said of the first expression of a rule that has this name.
fn data_of<'a>(rule: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let expressions =
        wire::attributes(wire::find(rule, NFTA_RULE_EXPRESSIONS)?).map(|(_, expression)| expression);
    let mut named =
        expressions.filter(|one| wire::find(one, NFTA_EXPR_NAME).and_then(wire::text) == Some(name));
    named.next().and_then(|expression| wire::find(expression, NFTA_EXPR_DATA))
}
