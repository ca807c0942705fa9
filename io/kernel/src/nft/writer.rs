//! The parts of writing a table that the ruleset and the policy table share: transactions, ownership, and the order in
//! which a rejected write is retried.
//!
//! On Linux 6.9 and later, tables are owned by the agent's socket (`NFT_TABLE_F_OWNER`), so that no other process can
//! change them. They are also persistent (`NFT_TABLE_F_PERSIST`), so that they outlive the agent and the next agent can
//! take them over.

use std::collections::BTreeMap;

use netlink_packet_core::NLM_F_CREATE;
use tartan_dataplane::StepError;
use tartan_dataplane::nftables::{Name, TableFamily, TableId};

use super::elements::RawElement;
use super::encode::in_table;
use super::socket::{Batch, Nftables};
use super::uapi::*;
use crate::wire::Attributes;
use crate::{KernelError, Refused};

/// An element list is split into a new message beyond this size, because it must fit in one attribute (64 KiB).
const MAX_ELEMENT_LIST_BYTES: usize = 60_000;

/// A socket that owns the tables that it writes.
#[derive(Debug)]
pub(crate) struct TableWriter {
    pub(crate) nft: Nftables,
    /// The table flags in use, or 0 if the kernel does not support ownership.
    pub(crate) flags: u32,
}

/// Options for building a transaction. They are varied when a rejected transaction is retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WriteMode {
    /// The table flags (`NFT_TABLE_F_*`).
    pub(super) flags: u32,
    /// True to delete the tables and recreate them with their current contents, instead of updating them in place.
    pub(super) recreate: bool,
    /// True to send each set element in its own message, so that an error identifies the element.
    pub(super) one_per_message: bool,
}

/// The reason why a message is in a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The message creates, updates or deletes a table itself.
    Table,
    /// The message restores an existing row while its table is recreated.
    ExistingRow,
    /// The message belongs to the step with this index. If it holds elements of several steps, this is the first of them.
    Step(usize),
}

/// The kernel's errors for a transaction, each with the origin of the rejected message.
pub(super) type Rejections = Vec<(Origin, Refused)>;

/// A transaction under construction.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    batch: Batch,
    /// The position at which each origin's messages begin.
    origins: Vec<(usize, Origin)>,
    one_per_message: bool,
    /// Elements not yet written to a message, by set. `is_adding` says whether they are added or deleted.
    pending: BTreeMap<(TableId, Name), (Origin, Vec<RawElement>)>,
    is_adding: bool,
}

impl TableWriter {
    pub(super) fn open() -> Result<TableWriter, KernelError> {
        Ok(TableWriter { nft: Nftables::open()?, flags: NFT_TABLE_F_OWNER | NFT_TABLE_F_PERSIST })
    }

    /// Returns the mode of a first attempt.
    pub(super) fn mode(&self) -> WriteMode {
        WriteMode { flags: self.flags, recreate: false, one_per_message: false }
    }

    /// Takes ownership of tables that a previous agent left. This needs its own transaction, because the kernel does not
    /// allow adding a base chain in the transaction that changes the owner (`nf_tables_addchain`). Returns false if another
    /// socket owns one of them. Other errors are left to the next transaction.
    pub(super) fn adopt<'a>(&mut self, tables: impl IntoIterator<Item = (TableFamily, &'a str)>) -> bool {
        let mut batch = Batch::default();
        tables.into_iter().for_each(|(family, name)| batch.add_table(family, name, self.flags));
        let refused = self.nft.commit(&batch).err().unwrap_or_default();
        refused.iter().all(|(_, refused)| refused.errno != libc::EPERM)
    }

    pub(super) fn commit(&mut self, mut txn: Transaction) -> Result<(), Rejections> {
        txn.flush();
        let origin = |position: usize| {
            let started = txn.origins.partition_point(|(start, _)| *start <= position);
            // A position after the last message means that the batch failed as a whole.
            let last = started.checked_sub(1).filter(|_| position < txn.batch.len());
            last.and_then(|last| txn.origins.get(last)).map_or(Origin::Table, |(_, origin)| *origin)
        };
        let with_origin = |(position, refused)| (origin(position), refused);
        self.nft.commit(&txn.batch).map_err(|refused| refused.into_iter().map(with_origin).collect())
    }

    /// Keeps the flags of a write that has succeeded.
    pub(super) fn record_success(&mut self, mode: WriteMode) {
        if std::mem::replace(&mut self.flags, mode.flags) != mode.flags {
            tracing::info!(
                "this kernel does not support nftables table ownership; other programs can change tartan's rules"
            );
        }
    }
}

impl WriteMode {
    /// Returns the mode to try after a [table conflict](is_table_conflict): first recreation, and then the same two
    /// attempts without ownership.
    pub(super) fn after_conflict(self) -> Option<WriteMode> {
        match self {
            WriteMode { recreate: false, .. } => Some(WriteMode { recreate: true, ..self }),
            WriteMode { flags: 0, .. } => None,
            _ => Some(WriteMode { flags: 0, recreate: false, ..self }),
        }
    }
}

impl Transaction {
    pub(super) fn new(mode: WriteMode) -> Transaction {
        Transaction { one_per_message: mode.one_per_message, ..Transaction::default() }
    }

    /// Returns the batch, for appending messages that have this origin.
    pub(super) fn at(&mut self, origin: Origin) -> &mut Batch {
        self.flush();
        self.origins.push((self.batch.len(), origin));
        &mut self.batch
    }

    /// Queues an element to be added (if `add` is true) or deleted.
    pub(super) fn element(&mut self, origin: Origin, add: bool, table: TableId, element: RawElement) {
        if self.one_per_message || self.is_adding != add {
            self.flush();
        }
        self.is_adding = add;
        self.pending
            .entry((table, element.set.clone()))
            .or_insert_with(|| (origin, Vec::new()))
            .1
            .push(element);
    }

    fn flush(&mut self) {
        let (kind, flags) =
            if self.is_adding { (NFT_MSG_NEWSETELEM, NLM_F_CREATE) } else { (NFT_MSG_DELSETELEM, 0) };
        for ((table, set), (origin, elements)) in std::mem::take(&mut self.pending) {
            self.origins.push((self.batch.len(), origin));
            let mut list = Attributes::default();
            for (index, element) in elements.iter().enumerate() {
                list = list.nested(NFTA_LIST_ELEM, element.encode(self.is_adding));
                if list.len() > MAX_ELEMENT_LIST_BYTES || index + 1 == elements.len() {
                    let message = in_table(table.name).text(NFTA_SET_ELEM_LIST_SET, &set);
                    self.batch.push(
                        kind,
                        table.family,
                        flags,
                        message.nested(NFTA_SET_ELEM_LIST_ELEMENTS, std::mem::take(&mut list)),
                    );
                }
            }
        }
    }
}

/// Returns the first error of a rejected batch.
pub(super) fn first_error<T>(refused: Vec<(T, Refused)>) -> Refused {
    refused.into_iter().next().map_or_else(|| Refused::from_errno(libc::EIO), |(_, reason)| reason)
}

/// Returns true if an error means that the existing tables conflict with the desired ones, so that recreating them may
/// help. Other errors are transient, or mean that another process owns the tables.
pub(super) fn is_table_conflict(errno: i32) -> bool {
    matches!(errno, libc::EEXIST | libc::EINVAL | libc::EOPNOTSUPP | libc::ENOENT | libc::EBUSY)
}

/// Converts the kernel's error for a table into a message for the user.
pub(super) fn table_error(table: &str, refused: Refused) -> StepError {
    let text = match refused.errno {
        libc::EPERM => format!(
            "another process owns table {table}: is there a second agent? If systemd has kept the table for a stopped one, run: \
             systemctl stop tartand; systemctl reset-failed tartand; systemctl clean --what=fdstore tartand"
        ),
        libc::EBUSY => format!("another process is changing table {table} at the same time"),
        _ => format!("nftables: {}", refused.text),
    };
    StepError::Kernel { errno: refused.errno, text }
}

pub(super) fn read_error(error: &KernelError) -> Refused {
    Refused { errno: libc::EIO, text: error.to_string() }
}
