//! The netlink socket to nf_tables: commits batches as atomic transactions, and dumps tables, chains, rules and sets.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR};
use netlink_sys::Socket;
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};
use tartan_dataplane::nftables::TableFamily;

use super::uapi::*;
use crate::buffers;
use crate::rtnl::{self, MAX_DATAGRAM_LEN, Message, Messages, ack_result};
use crate::wire::{self, Attributes};
use crate::{KernelError, Refused};

/// Size of the send buffer, which must hold a whole batch. 10,000 set elements take about 1 MB.
const SEND_BUFFER_SIZE: usize = 64 << 20;
/// Size of the receive buffer. It holds the error replies for about 20,000 messages of a batch.
const RECEIVE_BUFFER_SIZE: usize = 8 << 20;
/// Maximum number of attempts at a dump that concurrent changes keep interrupting.
const MAX_DUMP_ATTEMPTS: usize = 20;

/// A netlink socket to nf_tables. It stays in the network namespace in which it was opened. Closing it releases the
/// ownership of its tables (`NFT_TABLE_F_OWNER`).
#[derive(Debug)]
pub struct Nftables {
    socket: Socket,
    port_id: u32,
    sequence: u32,
    buffer: Vec<u8>,
}

/// A list of nftables changes that the kernel applies atomically.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    /// The type, address family (`NFPROTO_*`), netlink flags and attributes of each message.
    messages: Vec<(u8, u8, u16, Attributes)>,
}

impl Batch {
    /// Appends a message and returns its position in the batch.
    pub(super) fn push(
        &mut self,
        kind: u8,
        family: TableFamily,
        flags: u16,
        attributes: Attributes,
    ) -> usize {
        self.push_nfproto(kind, nfproto(family), flags, attributes)
    }

    /// Appends a message for any address family, given as an `NFPROTO_*` number, and returns its position.
    pub(super) fn push_nfproto(&mut self, kind: u8, family: u8, flags: u16, attributes: Attributes) -> usize {
        self.messages.push((kind, family, flags, attributes));
        self.messages.len() - 1
    }

    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    /// Returns true if the batch has no messages.
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }
}

impl AsFd for Nftables {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Nftables {
    /// Opens a socket in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if the kernel does not support netfilter netlink.
    pub fn open() -> Result<Nftables, KernelError> {
        let socket = rtnl::netfilter_socket().map_err(KernelError::Socket)?;
        let failed = |errno: nix::errno::Errno| KernelError::Socket(errno.into());
        buffers::set_send_buffer(&socket, SEND_BUFFER_SIZE).map_err(failed)?;
        buffers::set_receive_buffer(&socket, RECEIVE_BUFFER_SIZE).map_err(failed)?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::seconds(10)).map_err(failed)?;
        let mut address = netlink_sys::SocketAddr::new(0, 0);
        socket.get_address(&mut address).map_err(KernelError::Socket)?;
        let port_id = address.port_number();
        Ok(Nftables { socket, port_id, sequence: 0, buffer: Vec::with_capacity(MAX_DATAGRAM_LEN) })
    }

    /// Returns the socket's netlink port ID. Notifications about changes made through this socket carry that ID.
    pub(crate) fn port_id(&self) -> u32 {
        self.port_id
    }

    /// Commits a batch as one transaction.
    ///
    /// # Errors
    /// Returns the position and the error of each message that the kernel rejected, in which case nothing was changed.
    /// Position `usize::MAX` means that the batch failed as a whole.
    pub fn commit(&mut self, batch: &Batch) -> Result<(), Vec<(usize, Refused)>> {
        if batch.is_empty() {
            return Ok(());
        }
        let batch_error = |error: &io::Error| vec![(usize::MAX, Refused::from_io(error))];
        let begin = self.sequence.wrapping_add(1);
        let bytes = self.encode_batch(batch);
        self.socket.send(&bytes, 0).map_err(|error| batch_error(&error))?;
        let mut refused = Vec::new();
        loop {
            rtnl::receive(&self.socket, &mut self.buffer, 0).map_err(|error| batch_error(&error))?;
            for message in Messages(&self.buffer).filter(|message| message.kind == NLMSG_ERROR) {
                // Offset 0 is the batch's begin marker, followed by its messages and the end marker. Other sequence
                // numbers are leftover replies to an earlier, abandoned batch.
                let offset = message.sequence.wrapping_sub(begin) as usize;
                if offset > batch.messages.len() + 1 {
                    continue;
                }
                match (offset.checked_sub(1), ack_result(&message)) {
                    // The kernel rejected the begin marker, so it processed none of the messages.
                    (None, Err(reason)) => return Err(vec![(usize::MAX, reason)]),
                    (Some(position), Err(reason)) => refused.push((position, reason)),
                    (_, Ok(())) => {}
                }
                if offset == batch.messages.len() {
                    return if refused.is_empty() { Ok(()) } else { Err(refused) };
                }
            }
        }
    }

    /// Serializes a batch between its begin and end markers. Only the last message requests an acknowledgement; the
    /// kernel replies to the others only if it rejects them.
    fn encode_batch(&mut self, batch: &Batch) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.append(
            &mut bytes,
            NFNL_MSG_BATCH_BEGIN,
            0,
            NFPROTO_UNSPEC,
            NFNL_SUBSYS_NFTABLES,
            &Attributes::default(),
        );
        for (position, (kind, family, flags, attributes)) in batch.messages.iter().enumerate() {
            let last = position + 1 == batch.messages.len();
            let flags = flags | if last { NLM_F_ACK } else { 0 };
            self.append(&mut bytes, nftables_message_type(*kind), flags, *family, 0, attributes);
        }
        self.append(
            &mut bytes,
            NFNL_MSG_BATCH_END,
            0,
            NFPROTO_UNSPEC,
            NFNL_SUBSYS_NFTABLES,
            &Attributes::default(),
        );
        bytes
    }

    /// Dumps all objects of one type as a consistent snapshot, and parses each with `read`. A table that does not exist
    /// yields an empty list.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request, or if concurrent changes interrupt every attempt.
    pub(super) fn dump<T>(
        &mut self,
        kind: u8,
        family: TableFamily,
        attributes: &Attributes,
        read: impl FnMut(&[u8]) -> Option<T>,
    ) -> Result<Vec<T>, KernelError> {
        self.dump_nfproto(kind, nfproto(family), attributes, usize::MAX, read)
    }

    /// Dumps objects of any address family, given as an `NFPROTO_*` number. Stops parsing after `limit + 1` results, so
    /// that the caller can detect that the limit was exceeded.
    ///
    /// # Errors
    /// See [`Nftables::dump`].
    pub(super) fn dump_nfproto<T>(
        &mut self,
        kind: u8,
        family: u8,
        attributes: &Attributes,
        limit: usize,
        mut read: impl FnMut(&[u8]) -> Option<T>,
    ) -> Result<Vec<T>, KernelError> {
        for _ in 0..MAX_DUMP_ATTEMPTS {
            if let Some(found) =
                self.query(nftables_message_type(kind), NLM_F_DUMP, family, attributes, limit, &mut read)?
            {
                return Ok(found);
            }
        }
        Err(KernelError::DumpInterrupted)
    }

    /// Returns true if the object that `attributes` name exists. `family` is an `NFPROTO_*` number.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub(super) fn exists(
        &mut self,
        kind: u8,
        family: u8,
        attributes: &Attributes,
    ) -> Result<bool, KernelError> {
        let found =
            self.query(nftables_message_type(kind), NLM_F_ACK, family, attributes, usize::MAX, &mut |_| {
                Some(())
            })?;
        Ok(found.is_some_and(|found| !found.is_empty()))
    }

    /// Returns the names of all tables in an address family, including those of other programs.
    ///
    /// # Errors
    /// Fails if the tables cannot be dumped.
    pub fn tables(&mut self, family: TableFamily) -> Result<Vec<String>, KernelError> {
        self.dump(NFT_MSG_GETTABLE, family, &Attributes::default(), |body| {
            let name = wire::find(body, NFTA_TABLE_NAME)?;
            Some(String::from_utf8_lossy(name.strip_suffix(&[0]).unwrap_or(name)).into_owned())
        })
    }

    /// Requests all objects (`NLM_F_DUMP`) or a single one (`NLM_F_ACK`), and collects the replies. Returns `None` if a
    /// concurrent change interrupted the dump.
    pub(super) fn query<T>(
        &mut self,
        message_type: u16,
        flags: u16,
        family: u8,
        attributes: &Attributes,
        limit: usize,
        read: &mut impl FnMut(&[u8]) -> Option<T>,
    ) -> Result<Option<Vec<T>>, KernelError> {
        let mut bytes = Vec::new();
        self.append(&mut bytes, message_type, flags, family, 0, attributes);
        self.socket.send(&bytes, 0).map_err(KernelError::Io)?;
        let (mut found, mut interrupted) = (Vec::new(), false);
        loop {
            rtnl::receive(&self.socket, &mut self.buffer, 0).map_err(KernelError::Io)?;
            for message in Messages(&self.buffer).filter(|message| message.sequence == self.sequence) {
                interrupted |= message.flags & NLM_F_DUMP_INTR != 0;
                if !matches!(message.kind, NLMSG_DONE | NLMSG_ERROR) {
                    // Keep receiving past the limit: the kernel accepts no new dump until this one has been read to its
                    // end.
                    if found.len() <= limit {
                        found.extend(body(&message).and_then(&mut *read));
                    }
                    continue;
                }
                return match ack_result(&message) {
                    Err(source) if source.errno == libc::EINTR => Ok(None),
                    Err(source) if source.errno != libc::ENOENT => {
                        Err(KernelError::Refused { action: "dump", object: "nftables".into(), source })
                    }
                    _ => Ok((!interrupted).then_some(found)),
                };
            }
        }
    }

    fn append(
        &mut self,
        bytes: &mut Vec<u8>,
        kind: u16,
        flags: u16,
        family: u8,
        resource: u16,
        attributes: &Attributes,
    ) {
        self.sequence = self.sequence.wrapping_add(1);
        wire::message(bytes, kind, flags | NLM_F_REQUEST, self.sequence, family, resource, attributes);
    }
}

/// Returns the `NFT_MSG_*` type of a message, or `None` if the message is not from nf_tables.
pub(super) fn kind_of(message: &Message<'_>) -> Option<u8> {
    let [kind, subsystem] = message.kind.to_le_bytes();
    (u16::from(subsystem) == NFNL_SUBSYS_NFTABLES).then_some(kind)
}

/// Returns the type and address family of an nf_tables message, or `None` for families in which Tartan has no tables.
pub(super) fn kind_and_family(message: &Message<'_>) -> Option<(u8, TableFamily)> {
    let family = TableFamily::ALL.into_iter().find(|family| nfproto(*family) == message.byte(0));
    Some((kind_of(message)?, family?))
}

/// Returns the attributes of a message, which follow `struct nfgenmsg`.
pub(super) fn body<'a>(message: &Message<'a>) -> Option<&'a [u8]> {
    message.payload.get(4..)
}

/// Returns the name of a message's table, which is attribute 1 for every type of object.
pub(super) fn table_of(body: &[u8]) -> Option<&str> {
    wire::text(wire::find(body, NFTA_TABLE_NAME)?)
}

const fn nftables_message_type(kind: u8) -> u16 {
    message_type(NFNL_SUBSYS_NFTABLES, kind)
}

/// Returns the `NFPROTO_*` number of a table family.
const fn nfproto(family: TableFamily) -> u8 {
    match family {
        TableFamily::Inet => NFPROTO_INET,
        TableFamily::Arp => NFPROTO_ARP,
        TableFamily::Bridge => NFPROTO_BRIDGE,
    }
}
