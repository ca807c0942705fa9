//! Receives nftables change notifications (`NFNLGRP_NFTABLES`), to detect when another process modifies Tartan's
//! tables.

use std::os::fd::{AsFd, BorrowedFd};

use netlink_sys::Socket;
use tartan_dataplane::nftables::{TableFamily, TableId};
use tartan_dataplane::services::eviction;
use tartan_dataplane::{Notice, Row};

use super::socket::{self, table_of};
use super::tables::Tables;
use super::uapi::*;
use super::{docker, foreign, policy};
use crate::KernelError;
use crate::buffers;
use crate::rtnl::{self, MAX_DATAGRAM_LEN, Messages};

/// Size of the receive buffer, in which notifications wait until they are read.
const RECEIVE_BUFFER_SIZE: usize = 4 << 20;

/// A socket that is subscribed to nftables notifications. Reading from it never blocks.
#[derive(Debug)]
pub(crate) struct Listener {
    socket: Socket,
    buffer: Vec<u8>,
}

/// A summary of the notifications received since the last read.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Set elements that were added to or removed from the `tartan` tables.
    pub(crate) rows: Vec<Notice>,
    /// The ruleset must be read again: notifications were lost, or another process changed Tartan's tables, chains,
    /// rules or sets, or a Docker chain that Tartan depends on.
    pub(crate) stale: bool,
    /// The policy table must be read again: notifications were lost, or another process changed the table or its
    /// elements.
    pub(crate) policy_stale: bool,
    /// Tables, chains or rules of other programs may have changed.
    pub(crate) foreign: bool,
    /// Anything in the tables of other programs may have changed, including set elements.
    pub(crate) foreign_contents: bool,
    /// The whole flow cache is outdated. Tartan's own changes of policies and set elements do not count, because they
    /// invalidate their flows when they are applied.
    pub(crate) concerns_any_flow: bool,
}

impl Listener {
    pub(crate) fn open() -> Result<Listener, KernelError> {
        let socket = rtnl::netfilter_socket().map_err(KernelError::Socket)?;
        buffers::set_receive_buffer(&socket, RECEIVE_BUFFER_SIZE)
            .map_err(|e| KernelError::Socket(e.into()))?;
        socket.add_membership(NFNLGRP_NFTABLES).map_err(KernelError::Socket)?;
        Ok(Listener { socket, buffer: Vec::with_capacity(MAX_DATAGRAM_LEN) })
    }

    /// Reads all pending notifications. Changes to tables, chains, rules and sets are not reported as stale if they
    /// came from the socket of `tables`, or from the policy table's, which has the netlink port ID `policy_port`.
    pub(crate) fn drain(&mut self, tables: &Tables, policy_port: u32) -> Changes {
        let ports = (tables.writer.nft.port_id(), policy_port);
        let mut changes = Changes::default();
        loop {
            match rtnl::receive(&self.socket, &mut self.buffer, libc::MSG_DONTWAIT) {
                Ok(()) => Messages(&self.buffer)
                    .for_each(|message| handle_message(&message, tables, ports, &mut changes)),
                Err(error) if error.raw_os_error() == Some(libc::EAGAIN) => return changes,
                Err(error) => {
                    (changes.stale, changes.policy_stale, changes.foreign) = (true, true, true);
                    (changes.foreign_contents, changes.concerns_any_flow) = (true, true);
                    // After an overrun, keep reading. Any other error would repeat forever, so return.
                    if !matches!(error.raw_os_error(), Some(libc::ENOBUFS | libc::EMSGSIZE)) {
                        return changes;
                    }
                }
            }
        }
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn handle_message(
    message: &rtnl::Message<'_>,
    tables: &Tables,
    (ruleset_port, policy_port): (u32, u32),
    changes: &mut Changes,
) {
    let is_element =
        matches!(socket::kind_of(message), Some(NFT_MSG_NEWSETELEM | NFT_MSG_DELSETELEM | NFT_MSG_NEWGEN));
    changes.concerns_any_flow |=
        !(message.port() == policy_port || is_element && message.port() == ruleset_port);
    changes.foreign |= is_foreign(message);
    changes.foreign_contents |= socket::kind_of(message) != Some(NFT_MSG_NEWGEN)
        && !socket::body(message).and_then(table_of).is_some_and(foreign::is_own_table);
    changes.stale |= docker::affects_docker_chains(message) && message.port() != ruleset_port;
    let (Some((kind, family)), Some(body)) = (socket::kind_and_family(message), socket::body(message)) else {
        return;
    };
    if kind != NFT_MSG_NEWGEN && family == TableFamily::Inet && policy::is_policy_table(body) {
        changes.policy_stale |= message.port() != policy_port;
    }
    if kind == NFT_MSG_NEWGEN || !is_in_ruleset(body) || table_of(body) == Some(eviction::TABLE_NAME) {
        return;
    }
    if !matches!(kind, NFT_MSG_NEWSETELEM | NFT_MSG_DELSETELEM) {
        changes.stale |= message.port() != ruleset_port;
        return;
    }
    let rows = tables.decode(family, body).into_iter().flatten().map(Row::Element);
    changes.rows.extend(rows.map(|row| match kind {
        NFT_MSG_NEWSETELEM => Notice::Present(row),
        _ => Notice::Gone(row.key()),
    }));
}

/// Returns true if a notification reports a change to another program's table, chain, rule or flowtable.
fn is_foreign(message: &rtnl::Message<'_>) -> bool {
    let Some(kind) = socket::kind_of(message) else { return false };
    let is_relevant = matches!(
        kind,
        NFT_MSG_NEWTABLE
            | NFT_MSG_DELTABLE
            | NFT_MSG_NEWCHAIN
            | NFT_MSG_DELCHAIN
            | NFT_MSG_NEWRULE
            | NFT_MSG_DELRULE
            | NFT_MSG_NEWFLOWTABLE
            | NFT_MSG_DELFLOWTABLE
    );
    is_relevant
        && !socket::body(message).is_some_and(|body| is_in_ruleset(body) || policy::is_policy_table(body))
}

fn is_in_ruleset(body: &[u8]) -> bool {
    table_of(body).is_some_and(TableId::is_in_ruleset)
}
