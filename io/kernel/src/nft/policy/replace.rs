//! Creates or replaces the policy table without a gap in enforcement.
//!
//! One transaction cannot do that. A packet may pass the new table's hook before the commit and the old one's after it,
//! or run the old rules against sets that are already empty. So a complete copy enforces the policies while the table
//! is replaced, and at every moment at least one complete table is attached to the hooks.

use tartan_dataplane::nftables::{Chain, TableId};
use tartan_dataplane::policy::rules;

use super::super::encode::in_table;
use super::super::socket;
use super::super::uapi::*;
use super::super::writer::{Origin, Rejections, TableWriter, Transaction, WriteMode};
use super::write::NewTable;
use super::{ID, TEMPORARY, read_failure};
use crate::{sys, wire};

/// One attempt to replace the table.
pub(super) struct Replacement<'a> {
    pub(super) writer: &'a mut TableWriter,
    pub(super) contents: &'a NewTable<'a>,
    pub(super) mode: WriteMode,
    /// True once the table itself may have changed, so that it can no longer be updated in place.
    pub(super) has_begun: bool,
}

impl Replacement<'_> {
    /// Replaces the table. If that fails halfway, or the agent is killed, the copy stays in force, and the next attempt
    /// continues with it.
    pub(super) fn run(&mut self) -> Result<(), Rejections> {
        if self.exists(ID)? && !self.is_copy_in_force()? {
            self.load(TEMPORARY)?;
        }
        self.has_begun = true;
        self.load(ID)?;
        if self.detach(TEMPORARY)? {
            self.delete(TEMPORARY)?;
        }
        Ok(())
    }

    /// Writes a table in place of any existing one. The base chains follow in a second transaction, because the kernel
    /// activates interval sets only after the rest of a transaction (`nft_set_commit_update`).
    fn load(&mut self, table: TableId) -> Result<(), Rejections> {
        let mut txn = Transaction::new(self.mode);
        if self.detach(table)? {
            txn.at(Origin::Table).delete_table(table.family, table.name);
        }
        self.writer.commit(self.contents.write(txn, table, self.mode.flags))?;
        let row = self.contents.table;
        let mut hooks: Vec<Chain> = rules::chains(row);
        hooks.retain(|chain| chain.base.is_some());
        let mut txn = Transaction::default();
        txn.at(Origin::ExistingRow).put_chains(table, &hooks);
        self.writer.commit(txn).inspect_err(|_| drop(self.delete(table)))
    }

    /// Deletes a table's rules, and waits until no packet uses its sets. Returns false if the table does not exist.
    fn detach(&mut self, table: TableId) -> Result<bool, Rejections> {
        if !self.exists(table)? {
            return Ok(false);
        }
        // Packets in flight may have passed the other table's hooks before they had rules.
        sys::wait_rcu_grace_period();
        let mut txn = Transaction::default();
        txn.at(Origin::Table).clear_table(table);
        self.writer.commit(txn)?;
        sys::wait_rcu_grace_period();
        Ok(true)
    }

    fn delete(&mut self, table: TableId) -> Result<(), Rejections> {
        let mut txn = Transaction::default();
        txn.at(Origin::Table).delete_table(table.family, table.name);
        self.writer.commit(txn)
    }

    fn exists(&mut self, table: TableId) -> Result<bool, Rejections> {
        let names = self.writer.nft.tables(table.family).map_err(|error| read_failure(&error))?;
        Ok(names.iter().any(|name| name == table.name))
    }

    /// Returns true if an interrupted replacement has left the copy attached to the hooks.
    fn is_copy_in_force(&mut self) -> Result<bool, Rejections> {
        let request = in_table(TEMPORARY.name).text(NFTA_RULE_CHAIN, rules::FORWARD);
        let found = self.writer.nft.dump(NFT_MSG_GETRULE, TEMPORARY.family, &request, |rule| {
            let chain = wire::find(rule, NFTA_RULE_CHAIN).and_then(wire::text);
            (socket::table_of(rule) == Some(TEMPORARY.name) && chain == Some(rules::FORWARD)).then_some(())
        });
        Ok(!found.map_err(|error| read_failure(&error))?.is_empty())
    }
}
