//! Writes the [eviction tables](tartan_dataplane::services::eviction). They are not part of the ruleset, because they follow the
//! election, and because a kernel that cannot load them must not affect other tables.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_dataplane::Row;
use tartan_dataplane::services::eviction::{EVICTED, HELD, table, table_id};
use tartan_model::Family;

use super::elements::addresses;
use super::writer::{Origin, TableWriter, Transaction, first_error};
use crate::KernelError;

#[derive(Debug)]
pub(crate) struct EvictionTables(TableWriter);

impl EvictionTables {
    pub(crate) fn open() -> Result<EvictionTables, KernelError> {
        TableWriter::open().map(EvictionTables)
    }

    /// Returns the addresses for which the kernel drops requests.
    pub(crate) fn evicted(&mut self, family: Family) -> Result<Vec<IpAddr>, KernelError> {
        addresses(&mut self.0.nft, table_id(family), &EVICTED[family])
    }

    /// Makes a table list exactly these addresses, none of them evicted. Without addresses, there is no table.
    pub(crate) fn reset(&mut self, family: Family, held: &BTreeSet<IpAddr>) -> Result<(), KernelError> {
        let id = table_id(family);
        let listed = BTreeSet::from_iter(addresses(&mut self.0.nft, id, &HELD[family])?);
        if listed == *held && self.evicted(family)?.is_empty() {
            return Ok(());
        }
        let mut txn = Transaction::default();
        let batch = txn.at(Origin::Table);
        batch.add_table(id.family, id.name, 0);
        batch.delete_table(id.family, id.name);
        if !held.is_empty() {
            batch.add_table(id.family, id.name, 0);
            batch.fill_table(&table(family));
        }
        for address in held {
            if let Row::Element(element) = &HELD.element(id, (*address,)) {
                txn.element(Origin::Table, true, id, element.into());
            }
        }
        self.0.commit(txn).map_err(|rejections| KernelError::Refused {
            action: "create",
            object: format!(
                "table {} {}, which needs {}",
                id.family.as_str(),
                id.name,
                id.family.kernel_option()
            ),
            source: first_error(rejections),
        })
    }
}
