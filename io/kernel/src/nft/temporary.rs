//! Tables that the kernel deletes when the process that created them ends, however it ends.

use std::collections::BTreeMap;

use tartan_dataplane::nftables::{Chain, Set, Table, TableId};
use tartan_model::IfName;

use super::elements;
use super::socket::{Batch, Nftables};
use super::uapi::*;
use crate::KernelError;

/// A table that exists until this value is dropped. No other process can change it.
#[derive(Debug)]
pub struct TemporaryTable {
    /// The kernel deletes the table when this socket is closed (`NFT_TABLE_F_OWNER`, Linux 5.13).
    owner: Nftables,
    id: TableId,
}

impl TemporaryTable {
    /// Creates the table in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if another process owns a table of that name, or if the kernel rejects a rule.
    pub fn create(table: &Table) -> Result<TemporaryTable, KernelError> {
        let (mut owner, mut batch) = (Nftables::open()?, Batch::default());
        batch.add_table(table.id.family, table.id.name, NFT_TABLE_F_OWNER);
        batch.fill_table(table);
        commit(&mut owner, table.id, &batch)?;
        Ok(TemporaryTable { owner, id: table.id })
    }

    /// Replaces the rules of a chain.
    ///
    /// # Errors
    /// Fails if the kernel rejects a rule.
    pub fn put_chain(&mut self, chain: Chain) -> Result<(), KernelError> {
        let mut batch = Batch::default();
        batch.put_chains(self.id, &[chain]);
        commit(&mut self.owner, self.id, &batch)
    }

    /// Returns the packets that a counter set has counted for each interface.
    ///
    /// # Errors
    /// Fails if nftables cannot be read.
    pub fn packets(&mut self, set: &Set) -> Result<BTreeMap<IfName, u64>, KernelError> {
        let counters = elements::dump(&mut self.owner, self.id, set, elements::decode_counter)?;
        Ok(counters.into_iter().map(|(interface, packets, _)| (interface, packets)).collect())
    }
}

fn commit(owner: &mut Nftables, table: TableId, batch: &Batch) -> Result<(), KernelError> {
    let Some((_, source)) = owner.commit(batch).err().into_iter().flatten().next() else { return Ok(()) };
    Err(KernelError::Refused { action: "create", object: format!("table {}", table.name), source })
}
