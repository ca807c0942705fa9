//! Keeps a list of declared tables in the kernel: writes their chains and sets, detects changes by other processes, and
//! adds and removes set elements.
//!
//! A table exists only while the node needs it. The elements of an absent table wait in memory until it is created.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use tartan_dataplane::nftables::{Set, Table, TableFamily, TableId};
use tartan_dataplane::services::eviction;
use tartan_dataplane::{Element, Notice, Row, Step, StepError, egress, exposure};

use super::encode::in_table;
use super::socket::{self, Batch, Nftables};
use super::uapi::*;
use super::writer::{
    Origin, TableWriter, Transaction, WriteMode, first_error, is_table_conflict, read_error, table_error,
};
use super::{elements, support};
use crate::wire;
use crate::{KernelError, Refused};

const PRUNE_ATTEMPTS: usize = 8;

/// The tables of the ruleset.
#[derive(Debug)]
pub(crate) struct Tables {
    pub(crate) writer: TableWriter,
    needed: Vec<Table>,
    /// The tables that are declared, but that this node does not need.
    unneeded: Vec<Table>,
    /// The features' tables that this kernel cannot load, each with the reason. They count as not needed.
    pub(crate) unsupported: BTreeMap<TableId, StepError>,
    /// True if tables in the kernel that are not declared must be kept.
    keeps_undeclared: bool,
    /// The tables that were declared after the last read. A previous agent may have left elements in them that nobody
    /// has seen, so the next write deletes those.
    unread: BTreeSet<TableId>,
    /// The elements of tables that are not needed.
    waiting: BTreeSet<Element>,
    /// The changes of `waiting`, which the kernel does not report.
    pub(crate) notices: Vec<Notice>,
    /// The fingerprint of the tables just after this process wrote them.
    pub(super) written: Option<u64>,
}

pub(super) type StepResult = Result<(), StepError>;

impl Tables {
    pub(super) fn open(needed: Vec<Table>) -> Result<Tables, KernelError> {
        let (unneeded, unread, waiting, notices) = Default::default();
        Ok(Tables {
            writer: TableWriter::open()?,
            needed,
            unneeded,
            unsupported: BTreeMap::new(),
            keeps_undeclared: true,
            unread,
            waiting,
            notices,
            written: None,
        })
    }

    /// Sets the tables for the next write.
    pub(super) fn declare(
        &mut self,
        (needed, unneeded): (Vec<Table>, Vec<Table>),
        keeps_undeclared: bool,
    ) -> Result<(), KernelError> {
        let is_new =
            |id: &TableId| id.name != TableId::MAIN && self.needed.iter().all(|table| table.id != *id);
        self.unread.extend(needed.iter().map(|table| table.id).filter(is_new));
        (self.needed, self.unneeded, self.keeps_undeclared) = (needed, unneeded, keeps_undeclared);
        self.unsupported.clear();
        self.waiting.extend(read_elements(&mut self.writer.nft, &self.unneeded)?);
        Ok(())
    }

    fn is_needed(&self, table: TableId) -> bool {
        self.needed.iter().any(|needed| needed.id == table)
    }

    /// Decodes the elements in a notification. Returns none for sets that are not declared.
    pub(super) fn decode(&self, family: TableFamily, body: &[u8]) -> Option<Vec<Element>> {
        let (name, (set, list)) = (socket::table_of(body)?, elements::parse_list(body)?);
        let table = self
            .needed
            .iter()
            .chain(&self.unneeded)
            .find(|it| (it.id.family, it.id.name) == (family, name))?;
        let set = table.sets.iter().find(|it| it.name == set && !it.data.is_dynamic())?;
        Some(list.filter_map(|bytes| elements::decode(table.id, set, bytes)).collect())
    }

    /// Returns the elements of all declared tables.
    pub(super) fn elements(&mut self) -> Result<Vec<Element>, KernelError> {
        let mut all = read_elements(&mut self.writer.nft, self.needed.iter().chain(&self.unneeded))?;
        self.unread.clear();
        all.extend(self.waiting.iter().cloned());
        Ok(all)
    }

    /// Returns what `select` makes of each element of a set.
    pub(crate) fn select<T>(
        &mut self,
        table: TableId,
        set: &'static Set,
        select: impl Fn(Element) -> Option<T>,
    ) -> Result<Vec<T>, KernelError> {
        let read = |bytes: &[u8]| elements::decode(table, set, bytes).and_then(&select);
        elements::dump(&mut self.writer.nft, table, set, read)
    }

    /// Deletes elements that packets have added, in one transaction.
    pub(crate) fn prune(&mut self, table: TableId, mut stale: Vec<Element>) {
        // An element that has expired meanwhile makes its whole transaction fail.
        for _ in 0..PRUNE_ATTEMPTS {
            let mut txn = Transaction::new(WriteMode { one_per_message: true, ..self.writer.mode() });
            (0..)
                .zip(&stale)
                .for_each(|(index, it)| txn.element(Origin::Step(index), false, table, it.into()));
            let Err(rejections) = self.writer.commit(txn) else { break };
            let gone: BTreeSet<usize> = rejections
                .iter()
                .filter_map(|(it, _)| if let Origin::Step(index) = it { Some(*index) } else { None })
                .collect();
            stale = (0..).zip(stale).filter(|(index, _)| !gone.contains(index)).map(|(_, it)| it).collect();
        }
    }

    /// Returns the family and name of each table of the ruleset that is in the kernel.
    pub(super) fn existing(&mut self) -> Result<Vec<(TableFamily, String)>, KernelError> {
        let mut all = Vec::new();
        for family in TableFamily::ALL {
            let mut names = self.writer.nft.tables(family)?;
            names.retain(|name| TableId::is_in_ruleset(name) && name != eviction::TABLE_NAME);
            all.extend(names.into_iter().map(|name| (family, name)));
        }
        Ok(all)
    }

    /// Returns true if the last write has kept a table of the previous agent.
    pub(super) fn has_undeclared(&mut self) -> Result<bool, KernelError> {
        Ok(self.keeps_undeclared && self.existing()?.len() > self.needed.len())
    }

    /// Returns the names of a table's chains (`NFT_MSG_GETCHAIN`) or sets (`NFT_MSG_GETSET`).
    pub(super) fn names(&mut self, kind: u8, table: TableId) -> Result<Vec<String>, KernelError> {
        let attribute = if kind == NFT_MSG_GETCHAIN { NFTA_CHAIN_NAME } else { NFTA_SET_NAME };
        self.writer.nft.dump(kind, table.family, &in_table(table.name), |body| {
            let name = wire::text(wire::find(body, attribute)?)?;
            (socket::table_of(body) == Some(table.name)).then(|| name.to_owned())
        })
    }

    /// Applies the steps on elements, and returns one result per step. If `writes` is true, also writes the tables; the
    /// other steps get that result. Tries a single transaction first, and then the tables and the elements separately.
    pub(super) fn apply(&mut self, steps: &[Step], writes: bool) -> Vec<StepResult> {
        let (mut txn, mut is_built) = (Transaction::default(), true);
        if writes {
            if self.written.is_none() && self.writer.flags != 0 {
                self.adopt();
            }
            is_built = self.append_tables(&mut txn).is_ok();
        }
        self.update_waiting(steps);
        let mut results = vec![Ok(()); steps.len()];
        self.append_elements(&mut txn, steps, &results);
        if is_built && self.writer.commit(txn).is_ok() && (!writes || self.record_fingerprint()) {
            return results;
        }
        if let Some(error) = writes.then(|| self.write_separately(steps)).and_then(Result::err) {
            self.written = None;
            let failed = steps.iter().zip(&mut results).filter(|(step, _)| element_of(step).is_none());
            failed.for_each(|(_, result)| *result = Err(error.clone()));
        }
        if writes && !self.unsupported.is_empty() {
            self.update_waiting(steps);
        }
        self.apply_elements_separately(steps, &mut results);
        results
    }

    /// Takes ownership of the tables that a previous agent has left. Returns false if they still have an owner.
    pub(crate) fn adopt(&mut self) -> bool {
        let existing = self.existing().unwrap_or_default();
        self.writer.adopt(existing.iter().map(|(family, name)| (*family, name.as_str())))
    }

    /// Deletes all tables, with their elements.
    pub(super) fn remove(&mut self) -> Result<(), Refused> {
        let mut batch = Batch::default();
        for (family, name) in self.existing().map_err(|error| read_error(&error))? {
            batch.delete_table(family, &name);
        }
        self.written = None;
        self.waiting.clear();
        self.writer.nft.commit(&batch).map_err(first_error)
    }

    /// Applies the steps on elements whose table is absent.
    fn update_waiting(&mut self, steps: &[Step]) {
        for (add, element) in steps.iter().filter_map(element_of) {
            if add && !self.is_needed(element.table) {
                self.waiting.insert(element.clone());
                self.notices.push(Notice::Present(Row::Element(element.clone())));
            } else if !add && self.waiting.remove(element) {
                self.notices.push(Notice::Gone(Row::Element(element.clone()).key()));
            }
        }
    }

    /// Appends the element steps that have not failed. Removals go first, because they may make room for additions.
    fn append_elements(&self, txn: &mut Transaction, steps: &[Step], results: &[StepResult]) {
        for adding in [false, true] {
            for (index, (step, _)) in
                steps.iter().zip(results).enumerate().filter(|(_, (_, result))| result.is_ok())
            {
                if let Some((_, element)) =
                    element_of(step).filter(|(add, it)| *add == adding && self.is_needed(it.table))
                {
                    txn.element(Origin::Step(index), adding, element.table, element.into());
                }
            }
        }
    }

    /// Appends messages that update the needed tables in place, and delete the others.
    fn append_tables(&mut self, txn: &mut Transaction) -> Result<(), KernelError> {
        self.append_deletions(txn)?;
        for table in self.needed.clone() {
            self.append_table(txn, &table, self.writer.mode())?;
        }
        Ok(())
    }

    fn append_deletions(&mut self, txn: &mut Transaction) -> Result<(), KernelError> {
        for (family, name) in self.existing()? {
            let is_in =
                |tables: &[Table]| tables.iter().any(|it| (it.id.family, it.id.name) == (family, &name));
            if !is_in(&self.needed) && (is_in(&self.unneeded) || !self.keeps_undeclared) {
                txn.at(Origin::Table).delete_table(family, &name);
            }
        }
        Ok(())
    }

    /// Appends messages that update or recreate one table.
    fn append_table(
        &mut self,
        txn: &mut Transaction,
        table: &Table,
        mode: WriteMode,
    ) -> Result<(), KernelError> {
        let TableId { family, name } = table.id;
        let is_unread = self.unread.contains(&table.id);
        let batch = txn.at(Origin::Table);
        let mut kept = Vec::new();
        if mode.recreate && self.writer.nft.tables(family)?.iter().any(|found| found == name) {
            if !is_unread {
                kept = read_elements(&mut self.writer.nft, [table])?;
            }
            batch.delete_table(family, name);
        }
        batch.add_table(family, name, mode.flags);
        if !mode.recreate {
            // An update in place goes ahead if a dump fails, because the result is checked afterwards.
            batch.clear_table(table.id);
            let found = self.names(NFT_MSG_GETCHAIN, table.id).unwrap_or_default();
            let extra = found.iter().filter(|name| table.chains.iter().all(|chain| chain.name != **name));
            extra.for_each(|name| batch.delete_chain(table.id, name));
            if is_unread {
                // Keep the elements that packets have added, so that session affinity survives a restart.
                let found = self.names(NFT_MSG_GETSET, table.id).unwrap_or_default();
                let sets = table.sets.iter().filter(|set| found.iter().any(|name| *name == set.name));
                sets.filter(|set| !set.data.is_dynamic()).for_each(|set| batch.empty_set(table.id, set));
            }
        }
        batch.fill_table(table);
        for element in self.waiting.iter().filter(|element| element.table == table.id).chain(&kept) {
            txn.element(Origin::ExistingRow, true, element.table, element.into());
        }
        Ok(())
    }

    /// Writes each table in a transaction of its own. A feature's table that the kernel does not support is left out,
    /// unless traffic would then pass that must not.
    fn write_separately(&mut self, steps: &[Step]) -> StepResult {
        let unreadable = |error: KernelError| table_error(TableId::MAIN, read_error(&error));
        for table in self.needed.clone() {
            // A previous agent's sets are emptied, so their new elements belong in the same transaction, unless one is rejected.
            let refill = if self.unread.contains(&table.id) { steps } else { &[] };
            let mut outcome = self.write_table(&table, refill);
            if outcome.is_err() && !refill.is_empty() {
                outcome = self.write_table(&table, &[]);
            }
            match outcome {
                Err(error @ StepError::NoKernelOptions(_))
                    if table.id.name != TableId::MAIN
                        && ![egress::TABLE, exposure::TABLE].contains(&table.id) =>
                {
                    self.waiting.extend(read_elements(&mut self.writer.nft, [&table]).map_err(unreadable)?);
                    self.needed.retain(|needed| needed.id != table.id);
                    self.unsupported.insert(table.id, error);
                    self.unneeded.push(table);
                }
                outcome => outcome?,
            }
        }
        let mut txn = Transaction::default();
        self.append_deletions(&mut txn).map_err(unreadable)?;
        self.writer.commit(txn).map_err(|rejections| table_error(TableId::MAIN, first_error(rejections)))?;
        if !self.record_fingerprint() {
            return Err(table_error(TableId::MAIN, Refused::from_errno(libc::EBUSY)));
        }
        Ok(())
    }

    /// Writes one table. If it cannot be updated in place, or contains unknown objects, it is recreated with its current elements.
    fn write_table(&mut self, table: &Table, refill: &[Step]) -> StepResult {
        let mut last = Refused::from_errno(libc::EBUSY);
        for mode in std::iter::successors(Some(self.writer.mode()), |mode| mode.after_conflict()) {
            let mut txn = Transaction::new(mode);
            let built = self.append_table(&mut txn, table, mode).map_err(|error| read_error(&error));
            for (_, element) in
                refill.iter().filter_map(element_of).filter(|(add, it)| *add && it.table == table.id)
            {
                txn.element(Origin::ExistingRow, true, table.id, element.into());
            }
            match built.and_then(|()| self.writer.commit(txn).map_err(first_error)) {
                Ok(()) if self.confirm(table) => {
                    self.writer.record_success(mode);
                    return Ok(());
                }
                Ok(()) => {}
                Err(refused) if is_table_conflict(refused.errno) => last = refused,
                Err(refused) => return Err(table_error(table.id.name, refused)),
            }
        }
        let missing = support::missing(&mut self.writer.nft, table.id.family, &table.chains);
        Err(missing.unwrap_or_else(|| table_error(table.id.name, last)))
    }

    /// Records that a table was written. Returns false if it lacks a set or chain, or contains an unknown one.
    fn confirm(&mut self, table: &Table) -> bool {
        self.unread.remove(&table.id);
        self.waiting.retain(|element| element.table != table.id);
        let mut count = |kind| self.names(kind, table.id).ok().map(|names| names.len());
        count(NFT_MSG_GETSET) == Some(table.sets.len()) && count(NFT_MSG_GETCHAIN) == Some(table.chains.len())
    }

    /// Records the fingerprint of the tables that were just written. Returns false if one of them is not as declared.
    fn record_fingerprint(&mut self) -> bool {
        let mut is_complete = true;
        for table in self.needed.clone() {
            is_complete &= self.confirm(&table);
        }
        self.unread.clear();
        self.written = self.fingerprint().ok().flatten();
        is_complete && self.written.is_some()
    }

    /// Applies the element steps with one message each, and retries without those that the kernel rejects, so that one
    /// bad element does not block the others.
    fn apply_elements_separately(&mut self, steps: &[Step], results: &mut [StepResult]) {
        loop {
            let mut txn = Transaction::new(WriteMode { one_per_message: true, ..self.writer.mode() });
            self.append_elements(&mut txn, steps, results);
            let Err(rejections) = self.writer.commit(txn) else { break };
            let mut has_new_error = false;
            for (origin, Refused { errno, text }) in rejections {
                let error = if errno == libc::ENOENT {
                    StepError::NoRuleset
                } else {
                    StepError::Kernel { errno, text }
                };
                let affected =
                    if let Origin::Step(index) = origin { index..index + 1 } else { 0..steps.len() };
                for (step, result) in steps.iter().zip(&mut *results).take(affected.end).skip(affected.start)
                {
                    if result.is_ok() && element_of(step).is_some_and(|(_, it)| self.is_needed(it.table)) {
                        (*result, has_new_error) = (Err(error.clone()), true);
                    }
                }
            }
            if !has_new_error {
                break;
            }
        }
        // The removal of an element that does not exist is a success.
        for (step, result) in steps.iter().zip(results) {
            if matches!((step, &result), (Step::Remove { .. }, Err(StepError::NoRuleset))) {
                *result = Ok(());
            }
        }
    }

    /// Hashes the tables, chains, rules and set definitions as the kernel reports them, without the set elements.
    /// Returns `None` if no table exists.
    pub(super) fn fingerprint(&mut self) -> Result<Option<u64>, KernelError> {
        // The attributes that define each object. Handles and use counts are left out.
        const OBJECTS: [(u8, &[u16]); 4] = [
            (NFT_MSG_GETTABLE, &[NFTA_TABLE_NAME, NFTA_TABLE_FLAGS, NFTA_TABLE_OWNER]),
            (NFT_MSG_GETCHAIN, &[NFTA_CHAIN_NAME, NFTA_CHAIN_HOOK, NFTA_CHAIN_POLICY, NFTA_CHAIN_TYPE]),
            (NFT_MSG_GETRULE, &[NFTA_RULE_CHAIN, NFTA_RULE_EXPRESSIONS]),
            (
                NFT_MSG_GETSET,
                &[NFTA_SET_NAME, NFTA_SET_FLAGS, NFTA_SET_KEY_TYPE, NFTA_SET_KEY_LEN, NFTA_SET_TIMEOUT],
            ),
        ];
        let (existing, mut hasher) = (self.existing()?, DefaultHasher::new());
        for (family, name) in &existing {
            for (kind, attributes) in OBJECTS {
                let mut found = self.writer.nft.dump(kind, *family, &in_table(name), |body| {
                    let defining = wire::attributes(body).filter(|(kind, _)| attributes.contains(kind));
                    (socket::table_of(body) == Some(name))
                        .then(|| Vec::from_iter(defining.map(|(kind, value)| (kind, value.to_vec()))))
                })?;
                // The kernel dumps rules in order, but guarantees no order for the other objects.
                if kind != NFT_MSG_GETRULE {
                    found.sort();
                }
                (family, found).hash(&mut hasher);
            }
        }
        Ok((!existing.is_empty()).then(|| hasher.finish()))
    }
}

/// Reads the elements of tables from the kernel, apart from those that packets have added.
fn read_elements<'a>(
    nft: &mut Nftables,
    tables: impl IntoIterator<Item = &'a Table>,
) -> Result<Vec<Element>, KernelError> {
    let mut all = Vec::new();
    for table in tables {
        for set in table.sets.iter().filter(|set| !set.data.is_dynamic()) {
            all.extend(elements::read(nft, table.id, set)?);
        }
    }
    Ok(all)
}

/// Returns the set element that a step changes, with true if the step adds it and false if the step removes it.
fn element_of(step: &Step) -> Option<(bool, &Element)> {
    match step {
        Step::Create { row: Row::Element(element) } | Step::Change { to: Row::Element(element), .. } => {
            Some((true, element))
        }
        Step::Remove { row: Row::Element(element) } => Some((false, element)),
        _ => None,
    }
}
