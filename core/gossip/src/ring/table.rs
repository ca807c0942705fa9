//! The gossiped part of the ring: the current nodes, the removed nodes, and the owner of each block number.
//!
//! All values are totally ordered, and a merge keeps the greater one. So the order of messages does not matter, and no value
//! ever reverts. The table does not grant ownership: see [`super::ownership::Rights`].

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use tartan_model::NodeId;

use crate::env::Env;
use crate::hash::{Hashes, mix};
use crate::life::{COUNTER_LIMIT, Life, Peer, Run};
use crate::rumor::Spread;
use crate::saved::{Entries, encode};
use crate::{Moment, NUMBERS};

/// Maximum number of nodes. Each node needs at least one block number.
const MAX_NODES: usize = NUMBERS as usize;
/// Maximum number of removed node names. They are kept forever, because a removed node may come back.
const MAX_FORGOTTEN: usize = 1 << 16;
/// Number of block numbers in each of the 256 hash buckets.
const NUMBERS_PER_BUCKET: u16 = NUMBERS / 256;
/// How long a node's records are kept after the node was removed. A node that is still running rejoins within this time.
const REMOVAL_GRACE_PERIOD: Moment = Moment::from_secs(30);

/// The id of a recount. It is greater than every id that the initiating node knew.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Recount {
    /// The recount's sequence number: 1 when the mesh is founded, and 0 if unknown.
    pub(crate) round: u64,
    pub(crate) by: Peer,
}

/// The last known owner of a block number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) recount: Recount,
    /// How often the number was transferred since that recount.
    pub(crate) step: u32,
    pub(crate) owner: Peer,
}

impl Entry {
    pub(crate) fn is_known(&self) -> bool {
        self.recount.round > 0
    }

    fn hash(&self, number: u16) -> u64 {
        let Entry { recount, step, owner } = self;
        mix(&[u64::from(number), recount.round, recount.by.number(), u64::from(*step), owner.number()])
    }
}

/// A range of consecutive block numbers that have the same entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extent {
    first: u16,
    length: u16,
    pub(crate) entry: Entry,
}

impl Extent {
    /// Returns the block numbers in this range, cut off at the end of the ring.
    pub(crate) fn numbers(&self) -> Range<u16> {
        self.first..self.first.saturating_add(self.length).min(NUMBERS)
    }
}

/// A part of the table, in the form in which nodes exchange it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Facts {
    pub(crate) lives: Vec<Life>,
    pub(crate) gone: Vec<(Peer, Run)>,
    pub(crate) map: Vec<Extent>,
}

impl Facts {
    pub(crate) fn is_empty(&self) -> bool {
        self.lives.is_empty() && self.gone.is_empty() && self.map.is_empty()
    }
}

/// This node's copy of the gossiped membership and block ownership.
#[derive(Debug)]
pub(crate) struct Table {
    /// The latest description of each node that has not been removed.
    lives: BTreeMap<Peer, Life>,
    /// For each node that was ever removed, its latest removed run (incarnation).
    gone: BTreeMap<Peer, Run>,
    /// Counts node removals.
    removal_count: u64,
    /// Counts events that may have freed block numbers.
    openings: u64,
    /// The owner of each block, indexed by block number.
    map: Vec<Entry>,
    hashes: Hashes,
    /// The combined hash of all node runs, including removed ones.
    runs: u64,
    nodes: BTreeMap<NodeId, Peer>,
    /// Recently removed nodes, each with its last description (if known) and the time of removal.
    departed: BTreeMap<NodeId, (Option<Life>, Moment)>,
    unsaved: BTreeSet<Peer>,
    is_map_unsaved: bool,
}

impl Default for Table {
    fn default() -> Table {
        Table {
            lives: BTreeMap::new(),
            gone: BTreeMap::new(),
            removal_count: 0,
            openings: 0,
            map: vec![Entry::default(); usize::from(NUMBERS)],
            hashes: Hashes::default(),
            runs: 0,
            nodes: BTreeMap::new(),
            departed: BTreeMap::new(),
            unsaved: BTreeSet::new(),
            is_map_unsaved: false,
        }
    }
}

impl Table {
    pub(crate) fn lives(&self) -> &BTreeMap<Peer, Life> {
        &self.lives
    }

    pub(crate) fn life(&self, peer: &Peer) -> Option<&Life> {
        self.lives.get(peer)
    }

    pub(crate) fn gone(&self, peer: &Peer) -> Option<Run> {
        self.gone.get(peer).copied()
    }

    /// Returns a counter that increases when a node is removed.
    pub(crate) fn removal_count(&self) -> u64 {
        self.removal_count
    }

    /// Returns a counter that increases when block numbers may have become free: a node uses fewer, a node is removed, or a
    /// number changes owner.
    pub(crate) fn openings(&self) -> u64 {
        self.openings
    }

    pub(crate) fn hashes(&self) -> &Hashes {
        &self.hashes
    }

    /// Returns the combined hash of all node runs except those of `peer`, which knows its own.
    pub(crate) fn runs_without(&self, peer: Peer) -> u64 {
        let life = self.lives.get(&peer).map_or(0, |life| life.run.hash(peer));
        self.runs ^ life ^ self.gone.get(&peer).map_or(0, |run| removal_hash(peer, *run))
    }

    /// Returns the combined hash of all node runs, including removed ones.
    pub(crate) fn runs(&self) -> u64 {
        self.runs
    }

    /// Returns true if a node may have records: it is in the mesh, or was removed only recently.
    pub(crate) fn is_author(&self, node: &NodeId) -> bool {
        self.nodes.contains_key(node) || self.departed.contains_key(node)
    }

    /// Returns the description of the node with this id.
    pub(crate) fn life_of(&self, node: &NodeId) -> Option<&Life> {
        self.lives.get(self.nodes.get(node)?)
    }

    /// Notes that the disk has records of this node. If the node is not in the mesh, it is treated as recently removed, so that
    /// its records expire.
    pub(crate) fn expect(&mut self, node: NodeId, now: Moment) {
        if !self.nodes.contains_key(&node) {
            self.departed.entry(node).or_insert((None, now));
        }
    }

    /// Takes the removed nodes whose records must be deleted now. There is no grace period if another node has taken the name,
    /// as happens after the loss of a disk.
    pub(crate) fn take_departed(&mut self, now: Moment) -> Vec<NodeId> {
        let lives = &self.lives;
        let is_over = |_: &NodeId, (life, since): &mut (Option<Life>, Moment)| {
            let is_replaced = life.as_ref().is_some_and(|life| lives.contains_key(&life.peer()));
            is_replaced || now >= *since + REMOVAL_GRACE_PERIOD
        };
        self.departed.extract_if(.., is_over).map(|(node, _)| node).collect()
    }

    /// Returns when [`Table::take_departed`] must be called next.
    pub(crate) fn deadline(&self) -> Option<Moment> {
        self.departed.values().map(|(_, since)| *since + REMOVAL_GRACE_PERIOD).min()
    }

    /// Returns the recently removed nodes, with the time of removal.
    pub(crate) fn departed(&self) -> impl Iterator<Item = (&Life, Moment)> {
        let lives = self.departed.values().filter_map(|(life, since)| Some((life.as_ref()?, *since)));
        lives.filter(|(life, _)| !self.lives.contains_key(&life.peer()))
    }

    /// Returns how many block numbers below `below` each node owns.
    pub(crate) fn owned(&self, below: u16) -> BTreeMap<Peer, u16> {
        let mut owned = BTreeMap::new();
        for Extent { length, entry, .. } in self.extents_below(below) {
            *owned.entry(entry.owner).or_default() += length;
        }
        owned
    }

    pub(crate) fn entry(&self, number: u16) -> Entry {
        self.map.get(usize::from(number)).copied().unwrap_or_default()
    }

    /// Returns the known owners of the block numbers below `end`, as ranges.
    fn extents_below(&self, end: u16) -> Vec<Extent> {
        let known = self.entries().take(usize::from(end)).filter(|(_, entry)| entry.is_known());
        extents(known.map(|(number, entry)| (number, *entry)))
    }

    /// Returns all block numbers with their entries.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (u16, &Entry)> {
        (0..).zip(&self.map)
    }

    /// Returns true if the node is already known, or can be added without exceeding [`MAX_NODES`].
    pub(crate) fn has_room_for(&self, peer: &Peer) -> bool {
        self.lives.len() < MAX_NODES || self.lives.contains_key(peer)
    }

    /// Stores a node's description if it is newer than the known one. Returns true if it was stored.
    pub(crate) fn add_life(&mut self, life: Life, now: Moment) -> bool {
        let peer = life.peer();
        let is_gone = self.gone.get(&peer).is_some_and(|gone| *gone >= life.run);
        if is_gone || self.lives.get(&peer).is_some_and(|known| *known >= life) {
            return false;
        }
        let uses_less = self.lives.get(&peer).is_some_and(|known| life.in_use < known.in_use);
        self.openings += u64::from(uses_less);
        self.remove_life(peer, now);
        self.hashes.toggle(peer.bucket(), life.hash());
        self.runs ^= life.run.hash(peer);
        self.departed.remove(&life.node);
        self.nodes.insert(life.node, peer);
        self.lives.insert(peer, life);
        self.unsaved.insert(peer);
        true
    }

    fn remove_life(&mut self, peer: Peer, now: Moment) {
        let Some(life) = self.lives.remove(&peer) else { return };
        self.hashes.toggle(peer.bucket(), life.hash());
        self.runs ^= life.run.hash(peer);
        if self.nodes.get(&life.node) == Some(&peer) {
            self.nodes.remove(&life.node);
            self.departed.insert(life.node, (Some(life), now));
        }
    }

    /// Marks a node's run (incarnation) and all its earlier runs as removed. Returns false if they already were.
    pub(crate) fn forget(&mut self, peer: Peer, run: Run, now: Moment) -> bool {
        let before = self.gone.get(&peer).copied();
        if before.is_some_and(|before| before >= run) {
            return false;
        }
        if self.lives.get(&peer).is_some_and(|life| life.run <= run) {
            self.remove_life(peer, now);
        }
        for hash in before.into_iter().chain([run]).map(|run| removal_hash(peer, run)) {
            self.hashes.toggle(peer.bucket(), hash);
            self.runs ^= hash;
        }
        self.gone.insert(peer, run);
        self.removal_count += 1;
        self.openings += 1;
        self.unsaved.insert(peer);
        true
    }

    /// Sets the owner of a block number unconditionally.
    pub(crate) fn set(&mut self, number: u16, entry: Entry) {
        let Some(place) = self.map.get_mut(usize::from(number)) else { return };
        let before = mem::replace(place, entry);
        self.openings += u64::from(before.owner != entry.owner);
        for entry in [before, entry].iter().filter(|entry| entry.is_known()) {
            self.hashes.toggle(bucket(number), entry.hash(number));
        }
        self.is_map_unsaved = true;
    }

    /// Merges another node's facts, keeping the greater of each pair of values.
    pub(crate) fn merge(&mut self, facts: Facts, spread: Spread, env: &mut Env) {
        let now = env.now.moment;
        for (peer, run) in facts.gone {
            let is_full = self.gone.len() >= MAX_FORGOTTEN && !self.gone.contains_key(&peer);
            if run.ms >= COUNTER_LIMIT || is_full {
                env.drops.limit += 1;
            } else if self.forget(peer, run, now) {
                env.rumors.add_peer(peer, now);
            }
        }
        for life in facts.lives {
            let peer = life.peer();
            if !life.is_sound() || !self.has_room_for(&peer) {
                env.drops.limit += 1;
            } else if self.add_life(life, now) {
                env.rumors.add_peer(peer, now);
            }
        }
        for extent in facts.map {
            if extent.entry.recount.round >= COUNTER_LIMIT {
                env.drops.limit += 1;
                continue;
            }
            for number in extent.numbers() {
                let known = self.entry(number);
                if extent.entry > known {
                    self.set(number, extent.entry);
                    env.rumors.add_number(number, spread, now);
                } else if extent.entry == known {
                    env.rumors.drop_number(number);
                }
            }
        }
    }

    /// Returns all current and all removed nodes, without block ownership.
    pub(crate) fn all_runs(&self) -> Facts {
        let gone = self.gone.iter().map(|(peer, run)| (*peer, *run)).collect();
        Facts { lives: self.lives.values().cloned().collect(), gone, map: Vec::new() }
    }

    /// Returns the facts about the given nodes and block numbers.
    pub(crate) fn facts_of(&self, peers: &BTreeSet<Peer>, numbers: &BTreeSet<u16>) -> Facts {
        Facts {
            lives: peers.iter().filter_map(|peer| self.lives.get(peer)).cloned().collect(),
            gone: peers.iter().filter_map(|peer| Some((*peer, *self.gone.get(peer)?))).collect(),
            map: extents(numbers.iter().map(|number| (*number, self.entry(*number)))),
        }
    }

    /// Returns the bucket and hash of every item in the table. All block numbers in a bucket form one item.
    pub(crate) fn items(&self) -> impl Iterator<Item = (u8, u64)> {
        let lives = self.lives.iter().map(|(peer, life)| (peer.bucket(), life.hash()));
        let gone = self.gone.iter().map(|(peer, run)| (peer.bucket(), removal_hash(*peer, *run)));
        lives.chain(gone).chain((0..=u8::MAX).map(|bucket| (bucket, self.map_item(bucket))))
    }

    /// Returns the facts whose bucket and hash satisfy `is_wanted`.
    pub(crate) fn facts_where(&self, is_wanted: impl Fn(u8, u64) -> bool) -> Facts {
        let lives = self.lives.iter().filter(|(peer, life)| is_wanted(peer.bucket(), life.hash()));
        let gone =
            self.gone.iter().filter(|(peer, run)| is_wanted(peer.bucket(), removal_hash(**peer, **run)));
        let buckets = (0..=u8::MAX).filter(|bucket| is_wanted(*bucket, self.map_item(*bucket)));
        let map = buckets.flat_map(numbers).map(|number| (number, self.entry(number)));
        Facts {
            lives: lives.map(|(_, life)| life.clone()).collect(),
            gone: gone.map(|(peer, run)| (*peer, *run)).collect(),
            map: extents(map.filter(|(_, entry)| entry.is_known())),
        }
    }

    fn map_item(&self, bucket: u8) -> u64 {
        let entries = numbers(bucket).map(|number| (number, self.entry(number)));
        let known = entries.filter(|(_, entry)| entry.is_known());
        known.fold(0, |sum, (number, entry)| sum ^ entry.hash(number))
    }

    /// Appends the unsaved changes to `entries`, to be written to disk.
    pub(crate) fn save(&mut self, entries: &mut Entries) {
        for peer in mem::take(&mut self.unsaved) {
            entries.push((format!("life/{peer}"), self.lives.get(&peer).map(encode)));
            if let Some(run) = self.gone.get(&peer) {
                entries.push((format!("gone/{peer}"), Some(encode(&(peer, *run)))));
            }
        }
        if mem::take(&mut self.is_map_unsaved) {
            entries.push(("map".into(), Some(encode(&self.extents_below(NUMBERS)))));
        }
    }

    /// Returns true if there are changes for [`Table::save`] to write.
    pub(crate) fn is_unsaved(&self) -> bool {
        self.is_map_unsaved || !self.unsaved.is_empty()
    }

    /// Loads the facts that were read from disk.
    pub(crate) fn load(&mut self, facts: Facts, now: Moment) {
        for (peer, run) in facts.gone {
            self.forget(peer, run, now);
        }
        for life in facts.lives {
            self.add_life(life, now);
        }
        for extent in facts.map {
            extent.numbers().for_each(|number| self.set(number, extent.entry));
        }
        (self.unsaved, self.is_map_unsaved) = (BTreeSet::new(), false);
    }
}

/// Merges consecutive block numbers that have equal entries into ranges.
pub(crate) fn extents(entries: impl Iterator<Item = (u16, Entry)>) -> Vec<Extent> {
    let mut extents: Vec<Extent> = Vec::new();
    for (number, entry) in entries {
        match extents.last_mut() {
            Some(last) if last.entry == entry && last.first + last.length == number => last.length += 1,
            _ => extents.push(Extent { first: number, length: 1, entry }),
        }
    }
    extents
}

/// Returns the hash bucket of a block number. Consecutive numbers share a bucket.
fn bucket(number: u16) -> u8 {
    u8::try_from(number / NUMBERS_PER_BUCKET).unwrap_or(u8::MAX)
}

/// Returns the block numbers in a hash bucket.
fn numbers(bucket: u8) -> Range<u16> {
    let first = u16::from(bucket) * NUMBERS_PER_BUCKET;
    first..first + NUMBERS_PER_BUCKET
}

/// Returns the hash that marks a run as removed. It differs from the hash of the active run, because no revision reaches
/// `u64::MAX`.
fn removal_hash(peer: Peer, run: Run) -> u64 {
    mix(&[run.hash(peer), u64::MAX])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With equal hashes, a removed node would never learn of its removal.
    #[test]
    fn removed_node_and_active_node_have_different_hashes() {
        let run = Run { ms: 1, random: 2, is_member: true };
        for revision in [0, 1, 2, u32::MAX] {
            let life = Life {
                run,
                revision,
                node: NodeId::from_bytes([1; 16]),
                machine: 3,
                name: "n1".parse().unwrap(),
                addresses: Vec::new(),
                in_use: 0,
            };
            let (mut one, mut other) = (Table::default(), Table::default());
            assert!(other.forget(life.peer(), run, Moment::ZERO) && one.add_life(life, Moment::ZERO));
            assert_ne!(one.hashes(), other.hashes(), "revision {revision}");
        }
    }
}
