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
use super::{Inspection, docker, policy};
use crate::rtnl::{self, MAX_DATAGRAM_LEN, Messages};
use crate::{KernelError, buffers, sys};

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
    /// The whole flow cache is outdated. Tartan's own changes of policies and set elements do not count, because they
    /// invalidate their flows when they are applied.
    pub(crate) concerns_any_flow: bool,
}

impl Listener {
    /// Subscribes to all changes except those from the netlink port ID `policy_port`. The policy table's writer reports its
    /// changes itself, and their notifications could overflow the buffer.
    pub(crate) fn open(policy_port: u32) -> Result<Listener, KernelError> {
        let socket = rtnl::netfilter_socket().map_err(KernelError::Socket)?;
        sys::attach_filter(socket.as_fd(), &filter_without(policy_port)).map_err(KernelError::Socket)?;
        buffers::set_receive_buffer(&socket, RECEIVE_BUFFER_SIZE)
            .map_err(|e| KernelError::Socket(e.into()))?;
        socket.add_membership(NFNLGRP_NFTABLES).map_err(KernelError::Socket)?;
        Ok(Listener { socket, buffer: Vec::with_capacity(MAX_DATAGRAM_LEN) })
    }

    /// Reads all pending notifications. Changes to tables, chains, rules and sets are not reported as stale if they
    /// came from the socket of `tables`.
    pub(crate) fn drain(&mut self, tables: &Tables, inspection: &mut Inspection) -> Changes {
        let mut changes = Changes::default();
        loop {
            match rtnl::receive(&self.socket, &mut self.buffer, libc::MSG_DONTWAIT) {
                Ok(()) => {
                    for message in Messages(&self.buffer) {
                        inspection.note(&message);
                        handle_message(&message, tables, &mut changes);
                    }
                }
                Err(error) if error.raw_os_error() == Some(libc::EAGAIN) => return changes,
                Err(error) => {
                    (changes.stale, changes.policy_stale, changes.foreign) = (true, true, true);
                    (changes.concerns_any_flow, *inspection) = (true, Inspection::default());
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

/// Builds a classic BPF filter that drops the datagrams of one netlink port ID. The first message of a datagram decides, because
/// all of them belong to one transaction (`nft_commit_notify`, net/netfilter/nf_tables_api.c).
fn filter_without(port: u32) -> [libc::sock_filter; 4] {
    const LD_ABS: u16 = 0x20;
    const JEQ: u16 = 0x15;
    const RET: u16 = 0x06;
    const PORT_OFFSET: u32 = std::mem::offset_of!(libc::nlmsghdr, nlmsg_pid) as u32;
    let instruction = |code, jt, jf, k| libc::sock_filter { code, jt, jf, k };
    [
        instruction(LD_ABS, 0, 0, PORT_OFFSET),
        // Filters load words in network byte order.
        instruction(JEQ, 0, 1, port.to_be()),
        instruction(RET, 0, 0, 0),
        instruction(RET, 0, 0, u32::MAX),
    ]
}

fn handle_message(message: &rtnl::Message<'_>, tables: &Tables, changes: &mut Changes) {
    let ruleset_port = tables.writer.nft.port_id();
    let is_element =
        matches!(socket::kind_of(message), Some(NFT_MSG_NEWSETELEM | NFT_MSG_DELSETELEM | NFT_MSG_NEWGEN));
    changes.concerns_any_flow |= !(is_element && message.port() == ruleset_port);
    changes.foreign |= is_foreign(message);
    changes.stale |= docker::affects_docker_chains(message) && message.port() != ruleset_port;
    let (Some((kind, family)), Some(body)) = (socket::kind_and_family(message), socket::body(message)) else {
        return;
    };
    if kind != NFT_MSG_NEWGEN && family == TableFamily::Inet && policy::is_policy_table(body) {
        changes.policy_stale = true;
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
