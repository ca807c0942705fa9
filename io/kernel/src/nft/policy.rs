//! Maintains the `tartan-policy` table, which enforces network policy: applies changes to its rows in atomic
//! transactions, and reads the rows back. [`tartan_dataplane::policy`] defines the rows.
//!
//! A connection is evaluated in three lookups. The pod's address selects an *identity* (a group of pods with the same
//! policies), the server port selects a *peer set*, and the peer's address selects the verdict.
//!
//! An allowed connection stores the current *epoch*, a generation number, in its conntrack labels, and its later packets
//! skip evaluation. Advancing the epoch causes all established connections to be evaluated again.

mod compare;
mod elements;
mod learned;
mod phase;
mod read;
mod remote;
mod replace;
mod tags;
mod write;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::AsFd;

use tartan_dataplane::lookups::learned::LearnedAddress;
use tartan_dataplane::nftables::TableId;
use tartan_dataplane::policy::{
    Direction, Epoch, PolicyRow, PolicyTable, Stage, TABLE, TEMPORARY_TABLE, rules,
};
use tartan_dataplane::{Connection, Notice, Step, StepError};

use super::writer::{
    Origin, Rejections, TableWriter, Transaction, WriteMode, is_table_conflict, read_error, table_error,
};
use super::{socket, support};
use crate::conntrack::Conntrack;
use crate::fast_path::Affected;
use crate::{KernelError, Refused, TcpConnection, netns, sys};
use phase::Phase;
use read::TableContents;
use replace::Replacement;
use write::{NewTable, RowChange};

const ID: TableId = TableId::inet(TABLE);
const TEMPORARY: TableId = TableId::inet(TEMPORARY_TABLE);
/// Maximum number of attempts at a transaction. Each retry uses a different [`WriteMode`], or skips failed removals.
const MAX_ATTEMPTS: usize = 8;

/// Writes and reads the policy table.
#[derive(Debug)]
pub(crate) struct Policy {
    pub(crate) writer: TableWriter,
    connections: Conntrack,
    /// The cached state of the table, or `None` if the table has not been read yet.
    state: Option<TableState>,
    /// True if this process wrote the table's static chains and sets.
    has_written: bool,
    /// True if the labels of all connections are known to be from the table's round of epochs.
    has_valid_labels: bool,
    /// True if connections may still have the conntrack marks that release 0.4.0 sets.
    has_former_marks: bool,
    /// True from a failed replacement until the next [`Policy::read`]. The table may have lost rows that the caller still relies on.
    has_lost_rows: bool,
    /// The number of times that this process has written the table's static parts.
    pub(crate) static_writes: u64,
}

/// The state of the policy table that is cached between transactions.
#[derive(Debug, Default, Clone, Copy)]
struct TableState {
    /// The epoch that the table writes into conntrack labels. `None` if the table is missing or its epoch is unreadable.
    epoch: Option<Epoch>,
    /// True if the table has missing, modified or unknown objects.
    is_damaged: bool,
    exists: bool,
}

/// The result of applying steps to the policy table.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) results: Vec<Result<(), StepError>>,
    /// The row changes that the kernel committed.
    pub(crate) notices: Vec<Notice>,
    /// True if the table may differ from what the steps requested, so it must be read again.
    pub(crate) is_stale: bool,
    /// The cached flows whose verdict may have changed.
    pub(crate) affected: Affected,
}

impl Policy {
    /// Opens the netlink sockets for nftables and conntrack.
    ///
    /// # Errors
    /// Fails if the kernel does not support netfilter netlink.
    pub(crate) fn open() -> Result<Policy, KernelError> {
        Ok(Policy {
            writer: TableWriter::open()?,
            connections: Conntrack::open()?,
            state: None,
            has_written: false,
            has_valid_labels: false,
            has_former_marks: false,
            has_lost_rows: false,
            static_writes: 0,
        })
    }

    /// Reads all rows of the table. Returns no rows if the table does not exist.
    ///
    /// # Errors
    /// Fails if nftables cannot be read.
    pub(crate) fn read(&mut self) -> Result<Vec<PolicyRow>, KernelError> {
        let found = self.read_table()?;
        self.has_lost_rows = false;
        let Some(found) = found else {
            (self.has_written, self.has_valid_labels) = (false, false);
            return Ok(Vec::new());
        };
        let is_owned = found.flags == self.writer.flags
            && (found.flags == 0 || found.owner == Some(self.writer.nft.port_id()));
        let intact = self.has_written && is_owned && !found.is_damaged;
        let table = found.table(intact);
        Ok([PolicyRow::Table(table)].into_iter().chain(found.rows).collect())
    }

    /// Returns the number of packets denied per direction since the table was created. Packets that were dropped
    /// without a policy verdict, such as invalid ones, are counted under `None`.
    ///
    /// # Errors
    /// Fails if nftables cannot be read.
    pub(crate) fn denied(&mut self) -> Result<Vec<(Option<Direction>, u64)>, KernelError> {
        read::deny_counters(&mut self.writer.nft)
    }

    /// Returns the addresses that pods have looked up, each with true if it has expired.
    ///
    /// # Errors
    /// Fails if nftables cannot be read.
    pub(crate) fn learned(&mut self) -> Result<Vec<(LearnedAddress, bool)>, KernelError> {
        Ok(learned::elements(&mut self.writer.nft)?.iter().filter_map(learned::decode).collect())
    }

    /// Takes ownership of the tables that a previous agent has left. Returns false if they still have an owner.
    pub(crate) fn adopt(&mut self) -> bool {
        let names = self.writer.nft.tables(ID.family).unwrap_or_default();
        let existing =
            [ID, TEMPORARY].into_iter().filter(|table| names.iter().any(|name| name == table.name));
        self.writer.adopt(existing.map(|table| (table.family, table.name)))
    }

    pub(crate) fn clear_learned(&mut self) {
        learned::clear(&mut self.writer.nft);
    }

    /// Creates conntrack entries for TCP connections that were established before connection tracking started.
    ///
    /// # Errors
    /// Fails if the kernel rejects an entry.
    pub(crate) fn track(&mut self, connections: &[TcpConnection]) -> Result<usize, KernelError> {
        self.connections.track(connections)
    }

    /// Returns the tracked connections that have seen traffic in both directions.
    ///
    /// # Errors
    /// Fails if the conntrack table cannot be dumped.
    pub(crate) fn connections(&mut self) -> Result<Vec<Connection>, KernelError> {
        self.connections.in_use()
    }

    fn read_table(&mut self) -> Result<Option<TableContents>, KernelError> {
        let found = read::read(&mut self.writer.nft)?;
        self.has_former_marks |= found.as_ref().is_some_and(|found| found.uses_conntrack_marks);
        self.state = Some(found.as_ref().map_or_else(TableState::default, TableState::of));
        Ok(found)
    }

    fn state(&mut self) -> Result<&mut TableState, KernelError> {
        if self.state.is_none() {
            self.read_table()?;
        }
        Ok(self.state.get_or_insert_default())
    }

    /// Applies the steps in up to three [`Phase`]s, of which only one changes verdicts. If a phase fails, the later ones
    /// fail with it.
    pub(crate) fn apply(&mut self, steps: &[&Step]) -> Outcome {
        let changes: Vec<RowChange<'_>> = steps.iter().filter_map(|step| RowChange::of(step)).collect();
        let is_in_place = !changes.iter().any(RowChange::removes_table)
            && self.state().is_ok_and(|state| state.exists && !state.is_damaged);
        let phases = if is_in_place { Phase::of_each(&changes) } else { vec![Phase::Switch; changes.len()] };
        let mut all = Outcome { results: vec![Ok(()); steps.len()], ..Outcome::default() };
        for phase in phases.iter().collect::<BTreeSet<&Phase>>() {
            let own = steps.iter().zip(&phases).filter(|(_, it)| *it == phase);
            let own: Vec<&Step> = own.map(|(step, _)| *step).collect();
            let outcome = match all.results.iter().find(|result| result.is_err()) {
                Some(error) => Outcome { results: vec![error.clone(); own.len()], ..Outcome::default() },
                None if *phase == Phase::Retire => {
                    sys::wait_rcu_grace_period();
                    self.commit(&own)
                }
                None => {
                    if is_in_place && *phase == Phase::Switch {
                        // The switch writes these objects again, and reports any error.
                        self.writer.commit(write::new_host_endpoints(&changes)).ok();
                    }
                    if *phase == Phase::Switch
                        && let Err(error) = self.track_exempted(&changes)
                    {
                        tracing::warn!(
                            "egress policies may miss untracked connections to this node: {error}"
                        );
                    }
                    self.commit(&own)
                }
            };
            let slots = all.results.iter_mut().zip(&phases).filter(|(_, it)| *it == phase);
            slots.zip(outcome.results).for_each(|((slot, _), result)| *slot = result);
            all.notices.extend(outcome.notices);
            all.is_stale |= outcome.is_stale;
        }
        let switched = changes.iter().zip(phases).filter(|(_, phase)| *phase == Phase::Switch);
        switched.for_each(|(change, _)| all.affected.add(change.subjects().filter(|_| !all.is_stale)));
        all
    }

    /// Adds conntrack entries for the TCP connections between this node and the pods that get their first egress policy. If a
    /// `NOTRACK` rule has exempted such a connection, conntrack would take the next sender for the client.
    fn track_exempted(&mut self, changes: &[RowChange<'_>]) -> Result<(), KernelError> {
        let pods: BTreeSet<IpAddr> = changes.iter().filter_map(RowChange::newly_tracked).collect();
        if pods.is_empty() {
            return Ok(());
        }
        let mut connections = TcpConnection::all_in(netns::current()?.as_fd())?;
        connections.retain(|it| pods.contains(&it.client.ip()) || pods.contains(&it.server.ip()));
        self.connections.track(&connections).map(drop)
    }

    /// Applies either all steps or none.
    fn commit(&mut self, steps: &[&Step]) -> Outcome {
        let changes: Vec<RowChange<'_>> = steps.iter().filter_map(|step| RowChange::of(step)).collect();
        let result = if changes.iter().any(RowChange::removes_table) {
            self.remove()
        } else if self.has_lost_rows {
            Err(vec![(Origin::Table, Refused::from_errno(libc::EAGAIN))])
        } else {
            self.change(&changes)
        };
        match result {
            Ok(is_stale) => {
                let notices = changes.iter().map(RowChange::notice).collect();
                Outcome { results: vec![Ok(()); steps.len()], notices, is_stale, ..Outcome::default() }
            }
            Err(refused) => {
                let missing = changes.iter().find_map(RowChange::table).and_then(|table| {
                    support::missing(&mut self.writer.nft, ID.family, &rules::chains(table))
                });
                let error = |step| missing.clone().unwrap_or_else(|| step_error(step, steps, &refused));
                let results = (0..steps.len()).map(|step| Err(error(step))).collect();
                Outcome { results, is_stale: true, ..Outcome::default() }
            }
        }
    }

    fn remove(&mut self) -> Result<bool, Rejections> {
        (self.state, self.has_written, self.has_valid_labels) = (None, false, false);
        for table in [ID, TEMPORARY] {
            let mut txn = Transaction::default();
            txn.at(Origin::Table).delete_table(table.family, table.name);
            match self.writer.commit(txn) {
                Err(refused) if !refused.iter().all(|(_, refused)| refused.errno == libc::ENOENT) => {
                    return Err(refused);
                }
                _ => {}
            }
        }
        Ok(false)
    }

    /// Applies the changes. If they modify interval sets and also advance the epoch, the epoch goes into a second
    /// transaction. The kernel activates interval sets after the rest of a transaction, so a packet could otherwise be
    /// evaluated against the old ranges and marked with the new epoch, and its connection would never be re-evaluated.
    ///
    /// Some host endpoint policies are evaluated at an earlier hook than the one that marks the connection. A packet could skip
    /// that hook in the old epoch and be marked with the new one, so no epoch is current while such packets are in flight. The
    /// same holds while the labels of all connections are cleared.
    fn change(&mut self, changes: &[RowChange<'_>]) -> Result<bool, Rejections> {
        let Some(table) = changes.iter().find_map(RowChange::table) else { return self.transact(changes) };
        let state = *self.state().map_err(|error| read_failure(&error))?;
        let current = state.epoch.unwrap_or(Epoch::NONE);
        let keeps_labels = self.has_valid_labels && !state.is_damaged && current.can_advance_to(table.epoch);
        let has_earlier_hooks =
            [Stage::BeforeDnat, Stage::Forwarded].iter().any(|stage| table.stages.contains(stage));
        let needs_pause = !keeps_labels || (has_earlier_hooks && current != table.epoch);
        let modifies_intervals = changes.iter().any(RowChange::modifies_interval_set);
        if !needs_pause && (current == table.epoch || !modifies_intervals) {
            return self.transact(changes);
        }
        let epoch = if needs_pause { Epoch::NONE } else { current };
        let between = PolicyRow::Table(PolicyTable { epoch, intact: true, ..table.clone() });
        let mut first = changes.to_vec();
        for change in first.iter_mut().filter(|change| change.table().is_some()) {
            change.new = Some(&between);
        }
        self.has_valid_labels = keeps_labels;
        let is_stale = self.transact(&first)?;
        if needs_pause && state.exists {
            sys::wait_rcu_grace_period();
        }
        if !keeps_labels {
            self.clear_labels().map_err(|error| read_failure(&error))?;
        }
        let new = PolicyRow::Table(table.clone());
        match self.transact(&[RowChange { new: Some(&new), old: Some(&between) }]) {
            Ok(more) => Ok(is_stale || more),
            Err(rejections) => {
                Err(rejections.into_iter().map(|(_, refused)| (Origin::Table, refused)).collect())
            }
        }
    }

    /// Commits the changes, updating the table in place if possible. A damaged table is recreated with its current
    /// rows. If the kernel does not support table ownership, falls back to an ordinary table. Returns true if more may
    /// have changed than was requested.
    fn transact(&mut self, changes: &[RowChange<'_>]) -> Result<bool, Rejections> {
        let TableState { is_damaged, exists, .. } = *self.state().map_err(|error| read_failure(&error))?;
        let table = changes.iter().find_map(RowChange::table);
        if table.is_some() && !self.has_written && exists {
            self.adopt();
        }
        let mut must_recreate = table.is_some() && (is_damaged || !exists);
        let mut mode = self.writer.mode();
        let mut skipped = BTreeSet::new();
        let mut last = Vec::new();
        // The rows are read only once, because a failed replacement may have emptied the table.
        let mut contents = None;
        for _ in 0..MAX_ATTEMPTS {
            mode.recreate |= must_recreate;
            if let Some(table) = table.filter(|_| mode.recreate && contents.is_none()) {
                contents = Some(self.new_table(table, changes)?);
            }
            let outcome = match contents.as_ref().filter(|_| mode.recreate) {
                Some(contents) => {
                    let mut replacement =
                        Replacement { writer: &mut self.writer, contents, mode, has_begun: false };
                    let outcome = replacement.run();
                    self.has_lost_rows |= exists && replacement.has_begun;
                    (self.state, must_recreate) = (None, must_recreate || replacement.has_begun);
                    outcome
                }
                None => self.writer.commit(write::in_place(changes, mode, &skipped)),
            };
            let refused = match outcome {
                Ok(()) => {
                    self.has_lost_rows = false;
                    self.record_commit(changes, mode);
                    let has_replaced = mode.recreate && exists;
                    if has_replaced && self.has_valid_labels {
                        // The previous table may have allowed connections that the policies deny.
                        self.clear_labels().map_err(|error| read_failure(&error))?;
                    }
                    return Ok(has_replaced || !skipped.is_empty());
                }
                Err(refused) => refused,
            };
            let next = self.next_mode(changes, mode, &refused, &mut skipped);
            last = refused;
            match next {
                Some(next) => mode = next,
                None => break,
            }
        }
        Err(last)
    }

    /// Chooses how to retry a rejected transaction, and adds removals of missing objects to `skipped`. Returns `None`
    /// if a retry cannot help.
    fn next_mode(
        &mut self,
        changes: &[RowChange<'_>],
        mode: WriteMode,
        refused: &Rejections,
        skipped: &mut BTreeSet<usize>,
    ) -> Option<WriteMode> {
        let writes = changes.iter().any(|change| change.table().is_some());
        let is_conflict = |(origin, refused): &(Origin, Refused)| {
            *origin == Origin::Table && is_table_conflict(refused.errno)
        };
        if writes && refused.iter().any(is_conflict) {
            return mode.after_conflict();
        }
        if refused.iter().any(|(origin, _)| !matches!(origin, Origin::Step(_))) {
            return None;
        }
        if !mode.one_per_message {
            // Read the table again: it may have been modified without a notification.
            let is_damaged =
                writes && self.read_table().is_ok_and(|found| found.is_some_and(|found| found.is_damaged));
            return Some(WriteMode { one_per_message: true, recreate: mode.recreate || is_damaged, ..mode });
        }
        // Skip steps that remove an object that does not exist.
        let absent = refused.iter().filter_map(|(origin, refused)| match origin {
            Origin::Step(step) if refused.errno == libc::ENOENT => Some(*step),
            _ => None,
        });
        let absent: Vec<usize> =
            absent.filter(|step| changes.get(*step).is_some_and(RowChange::is_removal)).collect();
        let before = skipped.len();
        skipped.extend(absent);
        (skipped.len() > before).then_some(mode)
    }

    /// Returns the rows that the table would have after the changes.
    fn new_table<'a>(
        &mut self,
        table: &'a PolicyTable,
        changes: &[RowChange<'_>],
    ) -> Result<NewTable<'a>, Rejections> {
        let found = self.read_table().map_err(|error| read_failure(&error))?.unwrap_or_default();
        // A copy must not be put next to the table of another running agent.
        if found.owner.is_some_and(|owner| owner != self.writer.nft.port_id()) {
            return Err(vec![(Origin::Table, Refused::from_errno(libc::EPERM))]);
        }
        let learned = learned::elements(&mut self.writer.nft).map_err(|error| read_failure(&error))?;
        Ok(NewTable::new(table, changes, found.rows, learned))
    }

    /// Updates the cached state after a successful commit.
    fn record_commit(&mut self, changes: &[RowChange<'_>], mode: WriteMode) {
        self.writer.record_success(mode);
        let state = self.state.get_or_insert_default();
        if let Some(table) = changes.iter().find_map(RowChange::table) {
            *state = TableState { epoch: Some(table.epoch), is_damaged: false, exists: true };
            self.static_writes += u64::from(mode.recreate || !self.has_written);
            self.has_written = true;
        }
    }

    /// Clears the epochs of all connections, so that none can match a later epoch with the same labels.
    fn clear_labels(&mut self) -> Result<(), KernelError> {
        self.has_valid_labels = false;
        if self.has_former_marks {
            self.connections.clear_former_epochs()?;
            self.has_former_marks = false;
        }
        let count = self.connections.clear_epochs()?;
        self.has_valid_labels = true;
        tracing::debug!(count, "cleared the policy epochs of connections");
        Ok(())
    }
}

impl TableState {
    fn of(found: &TableContents) -> TableState {
        TableState { epoch: found.epoch, is_damaged: found.is_damaged, exists: true }
    }
}

/// Returns true if a message refers to the policy table.
fn is_ours(body: &[u8]) -> bool {
    socket::table_of(body) == Some(TABLE)
}

/// Returns true if a message refers to the policy table or to its temporary copy.
pub(super) fn is_policy_table(body: &[u8]) -> bool {
    matches!(socket::table_of(body), Some(TABLE | TEMPORARY_TABLE))
}

fn read_failure(error: &KernelError) -> Rejections {
    vec![(Origin::Table, read_error(error))]
}

/// Returns the error for one step of a rejected transaction: the step's own error, or else the error that aborted the
/// transaction.
fn step_error(step: usize, steps: &[&Step], refused: &Rejections) -> StepError {
    let own = refused.iter().find(|(origin, _)| *origin == Origin::Step(step));
    match (own, refused.first()) {
        (Some((_, refused)), _) if refused.errno == libc::ENOENT => StepError::NoRuleset,
        (Some((_, refused)), _) | (None, Some((Origin::Table | Origin::ExistingRow, refused))) => {
            table_error(TABLE, refused.clone())
        }
        (None, Some((Origin::Step(other), refused))) => {
            let other = steps.get(*other).map(|step| step.to_string()).unwrap_or_default();
            let text =
                format!("no policy was changed, because the kernel rejected {other}: {}", refused.text);
            StepError::Kernel { errno: refused.errno, text }
        }
        (None, None) => table_error(TABLE, Refused::from_errno(libc::EIO)),
    }
}
