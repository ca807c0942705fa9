//! Tables that the kernel deletes when the process that created them ends, however it ends.

use std::collections::BTreeMap;

use tartan_dataplane::nftables::{Table, TableFamily};
use tartan_model::IfName;

use super::elements;
use super::socket::{Batch, Nftables};
use super::uapi::*;
use crate::KernelError;
use crate::wire::Attributes;

/// A table that exists until this value is dropped. No other process can change it.
#[derive(Debug)]
pub struct TemporaryTable {
    /// The kernel deletes the table when this socket is closed (`NFT_TABLE_F_OWNER`, Linux 5.13).
    owner: Nftables,
    family: TableFamily,
    name: String,
}

impl TemporaryTable {
    /// Creates the table in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if another process owns a table of that name, or if the kernel rejects a rule.
    pub fn create(table: &Table) -> Result<TemporaryTable, KernelError> {
        let (mut owner, mut batch) = (Nftables::open()?, Batch::default());
        batch.add_table(table.family, &table.name, NFT_TABLE_F_OWNER);
        batch.fill_table(table);
        match owner.commit(&batch).err().and_then(|errors| errors.into_iter().next()) {
            None => Ok(TemporaryTable { owner, family: table.family, name: table.name.to_string() }),
            Some((_, source)) => Err(KernelError::Refused {
                action: "create",
                object: format!("table {}", table.name),
                source,
            }),
        }
    }

    /// Returns the packets that a counter set has counted for each interface.
    ///
    /// # Errors
    /// Fails if nftables cannot be read.
    pub fn packets(&mut self, set: &str) -> Result<BTreeMap<IfName, u64>, KernelError> {
        let request = Attributes::default()
            .text(NFTA_SET_ELEM_LIST_TABLE, &self.name)
            .text(NFTA_SET_ELEM_LIST_SET, set);
        let lists = self.owner.dump(NFT_MSG_GETSETELEM, self.family, &request, |body| {
            let (_, list) = elements::parse_list(body)?;
            Some(list.filter_map(elements::decode_counter).collect::<Vec<_>>())
        })?;
        Ok(lists.into_iter().flatten().map(|(interface, packets, _)| (interface, packets)).collect())
    }
}
