//! Translates row changes into a transaction that either updates the policy table in place or writes a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_bpf::Subject;
use tartan_dataplane::nftables::{Chain, Set, TableId};
use tartan_dataplane::policy::rules;
use tartan_dataplane::policy::rules::hosts::{self, EvaluationPoint};
use tartan_dataplane::policy::rules::peers::{self, PortMap};
use tartan_dataplane::policy::{
    AddressSet, AddressSetId, Direction, Epoch, HostBinding, Identity, IdentityId, PeerSet, PeerSetId,
    PolicyKey, PolicyRow, PolicyTable, RemoteKey, RemoteRow, Stage, StageVerdict,
};
use tartan_dataplane::{Key, Notice, Row, Step};

use super::super::elements::RawElement;
use super::super::writer::{Origin, Transaction, WriteMode};
use super::elements::{
    addresses, binding, epoch_element, failsafe, host_endpoint, local_pod, member, own_addresses, ports,
    ranges, station,
};
use super::{ID, remote, tags};

/// A change to one row. `new` is `None` for a removal, and `old` is `None` for a creation.
#[derive(Debug, Clone, Copy)]
pub(super) struct RowChange<'a> {
    pub(super) new: Option<&'a PolicyRow>,
    pub(super) old: Option<&'a PolicyRow>,
}

impl<'a> RowChange<'a> {
    pub(super) fn of(step: &'a Step) -> Option<RowChange<'a>> {
        let (new, old) = match step {
            Step::Create { row: Row::Policy(row) } => (Some(row), None),
            Step::Change { from: Row::Policy(from), to: Row::Policy(to) } => (Some(to), Some(from)),
            Step::Remove { row: Row::Policy(row) } => (None, Some(row)),
            _ => return None,
        };
        Some(RowChange { new, old })
    }

    /// Returns the previous table row, if this change applies to the row that describes the table itself.
    fn old_table(&self) -> Option<&'a PolicyTable> {
        match self.old {
            Some(PolicyRow::Table(table)) => Some(table),
            _ => None,
        }
    }

    /// Returns the new table row, if this change writes the row that describes the table itself.
    pub(super) fn table(&self) -> Option<&'a PolicyTable> {
        match self.new {
            Some(PolicyRow::Table(table)) => Some(table),
            _ => None,
        }
    }

    /// Returns the address of a running pod whose traffic with this node is kept tracked from now on.
    pub(super) fn newly_tracked(&self) -> Option<IpAddr> {
        let (Some(PolicyRow::Own(old)), Some(PolicyRow::Own(new))) = (self.old, self.new) else {
            return None;
        };
        (new.filters_egress_to_node && !old.filters_egress_to_node).then_some(new.address)
    }

    /// Returns true if the change modifies an interval set. The kernel activates such changes only after the rest of
    /// the transaction has taken effect (`nft_set_commit_update`).
    pub(super) fn modifies_interval_set(&self) -> bool {
        self.new.into_iter().chain(self.old).any(|row| match row {
            PolicyRow::AddressSet(_) | PolicyRow::HostBinding(_) | PolicyRow::Failsafe(_) => true,
            PolicyRow::Identity(row) => !row.ports.is_empty(),
            PolicyRow::PeerSet(row) => !row.ranges.is_empty(),
            PolicyRow::Remote(RemoteRow::Identity { ports, .. }) => ports.iter().any(remote::is_range),
            PolicyRow::Table(_)
            | PolicyRow::AddressBinding(_)
            | PolicyRow::Own(_)
            | PolicyRow::Station(_)
            | PolicyRow::PeerSetEntry(_)
            | PolicyRow::Remote(_) => false,
        })
    }

    pub(super) fn key(&self) -> PolicyKey {
        self.new.or(self.old).map_or(PolicyKey::Table, PolicyRow::key)
    }

    /// Returns the subjects of the flows whose verdict the change can affect, or `None` if it can affect any flow.
    pub(super) fn subjects(&self) -> Option<Vec<Subject>> {
        match self.key() {
            // A new epoch only makes the kernel evaluate connections again. The other changes decide the result.
            PolicyKey::Table => {
                let (old, new) = self.old_table().zip(self.table())?;
                old.has_rules_of(new).then(Vec::new)
            }
            PolicyKey::PeerSetEntry(_, address)
            | PolicyKey::AddressBinding(address, _)
            | PolicyKey::Own(address)
            | PolicyKey::Remote(RemoteKey::Entry(_, address) | RemoteKey::Binding(address)) => {
                Some(vec![Subject::Address(address)])
            }
            PolicyKey::Station(mac) => Some(vec![Subject::Mac(mac)]),
            PolicyKey::AddressSet(_)
            | PolicyKey::PeerSet(_)
            | PolicyKey::Identity(_)
            | PolicyKey::HostBinding(..)
            | PolicyKey::Failsafe(..)
            | PolicyKey::Remote(RemoteKey::PeerSet(_) | RemoteKey::Identity(_)) => None,
        }
    }

    pub(super) fn is_removal(&self) -> bool {
        self.new.is_none()
    }

    pub(super) fn removes_table(&self) -> bool {
        matches!((self.new, self.old), (None, Some(PolicyRow::Table(_))))
    }

    /// Returns the notification that describes the row after this change is committed.
    pub(super) fn notice(&self) -> Notice {
        match self.new {
            Some(PolicyRow::Table(table)) => {
                let table = PolicyTable { intact: true, ..table.clone() };
                Notice::Present(Row::Policy(PolicyRow::Table(table)))
            }
            Some(row) => Notice::Present(Row::Policy(row.clone())),
            None => Notice::Gone(Key::Policy(self.key())),
        }
    }
}

/// Builds a transaction that updates the existing table. The table row goes first, because all other rows depend on it.
/// Chains and sets of unused stages are deleted last, because other changes may still remove elements from them.
pub(super) fn in_place(changes: &[RowChange<'_>], mode: WriteMode, skipped: &BTreeSet<usize>) -> Transaction {
    let mut writer = Writer { txn: Transaction::new(mode), id: ID, is_new: false };
    let steps = || changes.iter().enumerate().filter(|(number, _)| !skipped.contains(number));
    for (number, change) in steps() {
        if let Some(table) = change.table() {
            writer.table(Origin::Step(number), table, mode.flags, change.old_table());
        }
    }
    for (number, change) in steps() {
        match (change.new, change.old) {
            (Some(row), old) => writer.put(Origin::Step(number), row, old),
            (None, Some(row)) => writer.remove(Origin::Step(number), row),
            (None, None) => {}
        }
    }
    for (number, change) in steps() {
        if let Some((table, old)) = change.table().zip(change.old_table()) {
            writer.remove_unused(Origin::Step(number), table, old);
        }
    }
    writer.txn
}

/// Builds a transaction that creates the chains and maps of new host endpoints, but sends no packets to them. A packet could
/// otherwise find a chain without rules, or a map without its addresses.
pub(super) fn new_host_endpoints(changes: &[RowChange<'_>]) -> Transaction {
    let mut writer = Writer { txn: Transaction::default(), id: ID, is_new: false };
    for change in changes {
        if let (Some(PolicyRow::HostBinding(row)), None) = (change.new, change.old) {
            let (maps, chain) = hosts::link(row);
            writer.reset_sets(Origin::Table, &maps);
            // The chain for all links is already in use.
            if row.interface.is_some() {
                writer.txn.at(Origin::Table).put_chains(ID, &[chain]);
            }
            writer.elements(Origin::Table, true, own_addresses(row));
        }
    }
    writer.txn
}

/// The contents of a table that is written from scratch.
pub(super) struct NewTable<'a> {
    pub(super) table: &'a PolicyTable,
    rows: BTreeMap<PolicyKey, PolicyRow>,
    /// The index of the change that each written row comes from.
    origins: BTreeMap<PolicyKey, usize>,
    /// The addresses that pods have looked up.
    learned: Vec<RawElement>,
}

impl<'a> NewTable<'a> {
    /// Applies the changes, which include the row `table`, to the rows that were found in the kernel.
    pub(super) fn new(
        table: &'a PolicyTable,
        changes: &[RowChange<'_>],
        found: Vec<PolicyRow>,
        learned: Vec<RawElement>,
    ) -> NewTable<'a> {
        let mut rows: BTreeMap<PolicyKey, PolicyRow> =
            found.into_iter().map(|row| (row.key(), row)).collect();
        let mut origins = BTreeMap::new();
        for (number, change) in changes.iter().enumerate() {
            if let Some(row) = change.new {
                rows.insert(row.key(), row.clone());
                origins.insert(row.key(), number);
            } else {
                rows.remove(&change.key());
            }
        }
        fill_missing_rows(&mut rows);
        NewTable { table, rows, origins, learned }
    }

    /// Appends the messages that create the table `id` with everything but its base chains.
    pub(super) fn write(&self, txn: Transaction, id: TableId, flags: u32) -> Transaction {
        let mut writer = Writer { txn, id, is_new: true };
        for (key, row) in &self.rows {
            let origin = self.origins.get(key).map_or(Origin::ExistingRow, |number| Origin::Step(*number));
            match row {
                PolicyRow::Table(table) => writer.table(origin, table, flags, None),
                row => writer.put(origin, row, None),
            }
        }
        writer.elements(Origin::ExistingRow, true, self.learned.iter().cloned());
        writer.txn
    }
}

/// Makes rows from a damaged table consistent. A missing identity or peer set that another row refers to is replaced by
/// one that denies everything, so that the table fails closed until the row is repaired. Rows of stages that are no
/// longer in use are dropped.
fn fill_missing_rows(rows: &mut BTreeMap<PolicyKey, PolicyRow>) {
    let stages = match rows.get(&PolicyKey::Table) {
        Some(PolicyRow::Table(table)) => table.stages.clone(),
        _ => BTreeSet::new(),
    };
    rows.retain(|key, _| match key {
        PolicyKey::HostBinding(stage, ..) => stages.contains(stage),
        PolicyKey::Failsafe(..) => !stages.is_empty(),
        _ => true,
    });
    let wanted = rows.values().flat_map(identities_of);
    let missing = wanted.filter(|(id, ..)| !rows.contains_key(&PolicyKey::Identity(*id)));
    let missing: Vec<PolicyRow> = missing
        .map(|(id, stage, direction)| {
            let (about, otherwise) = (String::new(), PeerSetId(id.0));
            let ports = Vec::new();
            PolicyRow::Identity(Identity { id, direction, stage, ports, otherwise, about, is_remote: false })
        })
        .collect();
    rows.extend(missing.into_iter().map(|row| (row.key(), row)));
    let mut closed = Vec::new();
    for row in rows.values() {
        match row {
            PolicyRow::Identity(row) => {
                let wanted = row.ports.iter().map(|class| class.peers).chain([row.otherwise]);
                let missing = wanted.filter(|id| !rows.contains_key(&PolicyKey::PeerSet(*id)));
                let by_packet = peers::is_by_packet(row.stage);
                closed.extend(missing.map(|id| deny_all(id, row.direction, by_packet)));
            }
            PolicyRow::PeerSet(row) => {
                let has = |id: AddressSetId| rows.contains_key(&PolicyKey::AddressSet(id));
                let is_whole = row.address_sets().all(has);
                closed.extend((!is_whole).then(|| deny_all(row.id, row.direction, row.by_packet)));
            }
            _ => {}
        }
    }
    rows.extend(closed.into_iter().map(|row| (row.key(), row)));
    let peer_sets: BTreeSet<PolicyKey> =
        rows.keys().filter(|key| matches!(key, PolicyKey::PeerSet(_))).copied().collect();
    rows.retain(|key, _| match key {
        PolicyKey::PeerSetEntry(id, _) => peer_sets.contains(&PolicyKey::PeerSet(*id)),
        _ => true,
    });
}

/// Returns a peer set that denies every peer.
fn deny_all(id: PeerSetId, direction: Direction, by_packet: bool) -> PolicyRow {
    let (ranges, tiers, otherwise) = (Vec::new(), Vec::new(), StageVerdict::Deny);
    PolicyRow::PeerSet(PeerSet { id, direction, by_packet, is_logged: false, ranges, otherwise, tiers })
}

/// Returns the identities that a row refers to, with their stage and direction.
fn identities_of(row: &PolicyRow) -> Vec<(IdentityId, Stage, Direction)> {
    match row {
        PolicyRow::AddressBinding(row) => vec![(row.identity, Stage::Local, row.direction)],
        PolicyRow::HostBinding(row) => row.identities().map(|id| (id, row.stage, row.direction)).collect(),
        _ => Vec::new(),
    }
}

struct Writer {
    txn: Transaction,
    id: TableId,
    /// True if the transaction creates the table. Its base chains are then left to the caller.
    is_new: bool,
}

impl Writer {
    /// Writes the table and its static sets and chains. If those are intact and unchanged, writes only
    /// the epoch, which appears in one set and one rule.
    fn table(&mut self, origin: Origin, table: &PolicyTable, flags: u32, old: Option<&PolicyTable>) {
        if let Some(old) = old.filter(|old| old.has_rules_of(table)) {
            self.txn.at(origin).put_chains(self.id, &[rules::mark_epoch_chain(table.epoch)]);
            if table.guards_node && !old.guards_node {
                self.txn.at(origin).put_chains(self.id, &rules::node_chains());
            }
        } else {
            self.txn.at(Origin::Table).add_table(self.id.family, self.id.name, flags);
            let batch = self.txn.at(origin);
            rules::sets(&table.stages).iter().for_each(|set| batch.add_set(self.id, set));
            // Create default chains only for new stages. Those of existing stages may hold a host endpoint's rules.
            let is_new = |point: &EvaluationPoint| old.is_none_or(|old| !old.stages.contains(&point.stage));
            let mut chains = rules::chains(table);
            chains.extend(
                EvaluationPoint::of(&table.stages).filter(is_new).map(EvaluationPoint::default_chain),
            );
            chains.retain(|chain| !self.is_new || chain.base.is_none());
            batch.put_chains(self.id, &chains);
        }
        self.txn.at(origin).empty_set(self.id, &rules::EPOCH_SET);
        if table.epoch != Epoch::NONE {
            self.elements(origin, true, [epoch_element(table.epoch)]);
        }
    }

    /// Deletes the static chains and sets that are no longer in use, for example after a host endpoint is removed.
    fn remove_unused(&mut self, origin: Origin, table: &PolicyTable, old: &PolicyTable) {
        if old.stages.is_subset(&table.stages) && old.guards_node == table.guards_node {
            return;
        }
        let [mut chains, needed] = [old, table].map(|table| {
            let defaults = EvaluationPoint::of(&table.stages).map(EvaluationPoint::default_chain);
            rules::chains(table).into_iter().chain(defaults).collect::<Vec<_>>()
        });
        chains.retain(|chain| needed.iter().all(|other| other.name != chain.name));
        let (batch, needed_sets) = (self.txn.at(origin), rules::sets(&table.stages));
        // The chains jump to each other, so flush all of them before deleting any.
        chains.iter().for_each(|chain| batch.empty_chain(self.id, chain));
        rules::sets(&old.stages)
            .iter()
            .filter(|set| !needed_sets.contains(set))
            .for_each(|set| batch.delete_set(self.id, set));
        chains.iter().for_each(|chain| batch.delete_chain(self.id, &chain.name));
    }

    fn put(&mut self, origin: Origin, row: &PolicyRow, old: Option<&PolicyRow>) {
        match row {
            // The caller has already written the table row.
            PolicyRow::Table(_) => {}
            PolicyRow::AddressSet(row) => self.put_addresses(origin, row, old),
            PolicyRow::PeerSet(row) => self.put_peer_set(origin, row, old),
            PolicyRow::Identity(row) => self.put_identity(origin, row, old),
            // A host endpoint has few addresses, so its maps are rewritten completely.
            PolicyRow::HostBinding(row) => {
                let (maps, chain) = hosts::link(row);
                self.reset_sets(origin, &maps);
                self.txn.at(origin).put_chains(self.id, &[chain]);
                self.elements(origin, true, host_endpoint(row));
            }
            _ => {
                self.elements(origin, false, old.map(elements_of).unwrap_or_default());
                self.elements(origin, true, elements_of(row));
            }
        }
    }

    /// Writes an address set. Only the ranges that changed are sent, because the set may be large.
    fn put_addresses(&mut self, origin: Origin, row: &AddressSet, old: Option<&PolicyRow>) {
        let old = if let Some(PolicyRow::AddressSet(old)) = old { Some(old) } else { None };
        match old {
            Some(old) => self.elements(origin, false, addresses(old, Some(row))),
            None => self.reset_sets(origin, &peers::address_sets(row.id)),
        }
        self.elements(origin, true, addresses(row, old));
    }

    /// Writes a peer set's chains and ranges. Its members are separate rows, and are kept.
    fn put_peer_set(&mut self, origin: Origin, row: &PeerSet, old: Option<&PolicyRow>) {
        let (objects, batch) = (peers::peer_set(row), self.txn.at(origin));
        objects.sets().for_each(|set| batch.add_set(self.id, set));
        objects.ranges.iter().for_each(|set| batch.empty_set(self.id, set));
        batch.put_chains(self.id, &objects.chains);
        if let Some(PolicyRow::PeerSet(old)) = old {
            let before = peers::peer_set(old);
            let is_gone = |chain: &&Chain| !objects.chains.iter().any(|other| other.name == chain.name);
            before.chains.iter().filter(is_gone).for_each(|chain| batch.delete_chain(self.id, &chain.name));
            let is_gone = |set: &&Set| !objects.sets().any(|other| other == *set);
            before.sets().filter(is_gone).for_each(|set| batch.delete_set(self.id, set));
        }
        self.elements(origin, true, ranges(row));
    }

    fn put_identity(&mut self, origin: Origin, row: &Identity, old: Option<&PolicyRow>) {
        let maps = PortMap::of(row);
        let chain = peers::identity(row);
        let old = if let Some(PolicyRow::Identity(old)) = old { Some(old) } else { None };
        let old_name = old.map(|old| peers::identity_chain(old.stage, old.direction, old.id));
        if let Some(name) = old_name.filter(|name| *name != chain.name) {
            self.txn.at(origin).delete_chain(self.id, &name);
        }
        maps.iter().for_each(|map| self.reset_sets(origin, &[map.set(row.id)]));
        let batch = self.txn.at(origin);
        batch.put_chains(self.id, &[chain]);
        let gone = old.map(PortMap::of).unwrap_or_default().into_iter().filter(|map| !maps.contains(map));
        gone.for_each(|map| batch.delete_set(self.id, &map.set(row.id)));
        self.elements(origin, true, ports(row));
    }

    fn remove(&mut self, origin: Origin, row: &PolicyRow) {
        match row {
            PolicyRow::Table(_) => {}
            PolicyRow::AddressSet(row) => {
                peers::address_sets(row.id)
                    .iter()
                    .for_each(|set| self.txn.at(origin).delete_set(self.id, set));
            }
            PolicyRow::PeerSet(row) => {
                let (objects, batch) = (peers::peer_set(row), self.txn.at(origin));
                // The first chain jumps to the others, so it must be deleted first.
                objects.chains.iter().for_each(|chain| batch.delete_chain(self.id, &chain.name));
                objects.sets().for_each(|set| batch.delete_set(self.id, set));
            }
            PolicyRow::Identity(row) => {
                let batch = self.txn.at(origin);
                batch.delete_chain(self.id, &peers::identity_chain(row.stage, row.direction, row.id));
                PortMap::of(row).iter().for_each(|map| batch.delete_set(self.id, &map.set(row.id)));
            }
            PolicyRow::HostBinding(row) => self.remove_host_endpoint(origin, row),
            _ => self.elements(origin, false, elements_of(row)),
        }
    }

    /// Removes a host endpoint. The default chain, which serves all other links, is reset instead of deleted.
    fn remove_host_endpoint(&mut self, origin: Origin, row: &HostBinding) {
        self.elements(origin, false, host_endpoint(&HostBinding { own: Vec::new(), ..row.clone() }));
        let ((maps, chain), batch) = (hosts::link(row), self.txn.at(origin));
        if row.interface.is_some() {
            batch.delete_chain(self.id, &chain.name);
        } else {
            batch.put_chains(
                self.id,
                &[EvaluationPoint { stage: row.stage, direction: row.direction }.default_chain()],
            );
        }
        maps.iter().for_each(|map| batch.delete_set(self.id, map));
    }

    /// Creates sets, or empties them if they exist.
    fn reset_sets(&mut self, origin: Origin, sets: &[Set]) {
        let batch = self.txn.at(origin);
        for set in sets {
            batch.add_set(self.id, set);
            if !self.is_new {
                batch.empty_set(self.id, set);
            }
        }
    }

    fn elements(&mut self, origin: Origin, add: bool, elements: impl IntoIterator<Item = RawElement>) {
        elements.into_iter().for_each(|element| self.txn.element(origin, add, self.id, element));
    }
}

/// Returns the elements of a row that has no set or chain of its own.
fn elements_of(row: &PolicyRow) -> Vec<RawElement> {
    let mut all = match row {
        // If the peer set does not exist, its nftables sets do not either, and the kernel rejects the element.
        PolicyRow::PeerSetEntry(row) => vec![member(row)],
        PolicyRow::AddressBinding(row) => vec![binding(row)],
        PolicyRow::Own(row) => local_pod(row),
        PolicyRow::Station(mac) => vec![station(*mac)],
        PolicyRow::Failsafe(row) => vec![failsafe(row)],
        PolicyRow::Remote(row) => remote::elements(row),
        PolicyRow::Table(_)
        | PolicyRow::AddressSet(_)
        | PolicyRow::PeerSet(_)
        | PolicyRow::Identity(_)
        | PolicyRow::HostBinding(_) => Vec::new(),
    };
    all.extend(tags::elements(row));
    all
}
