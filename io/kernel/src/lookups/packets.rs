//! Receives whole IP packets from netfilter: copies by nfnetlink_log, and held packets by nfnetlink_queue.

use std::os::fd::{AsFd, BorrowedFd};

use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST, NLMSG_ERROR};
use netlink_sys::Socket;
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};

use crate::nft::uapi::*;
use crate::rtnl::{self, Messages, ack_result};
use crate::wire::{self, Attributes};
use crate::{KernelError, buffers, sys};

// From linux/netfilter/nfnetlink_queue.h.
const NFNL_SUBSYS_QUEUE: u16 = 3;
const QUEUE_PACKET: u16 = message_type(NFNL_SUBSYS_QUEUE, 0);
const QUEUE_VERDICT: u16 = message_type(NFNL_SUBSYS_QUEUE, 1);
const QUEUE_CONFIG: u16 = message_type(NFNL_SUBSYS_QUEUE, 2);
const NFQA_PACKET_HDR: u16 = 1;
const NFQA_VERDICT_HDR: u16 = 2;
const NFQA_PAYLOAD: u16 = 10;
const NFQA_CFG_CMD: u16 = 1;
const NFQA_CFG_PARAMS: u16 = 2;
const NFQA_CFG_QUEUE_MAXLEN: u16 = 3;
const NFQA_CFG_MASK: u16 = 4;
const NFQA_CFG_FLAGS: u16 = 5;
/// `NFQA_CFG_F_FAIL_OPEN` accepts the packets that do not fit, and `NFQA_CFG_F_GSO` keeps large ones whole.
const QUEUE_FLAGS: u32 = 1 | 4;
/// `NFQNL_CFG_CMD_BIND`, padding, and an unused family.
const QUEUE_BIND: [u8; 4] = [1, 0, 0, 0];

/// The length to copy, and the mode "copy the packet", in the layout that both subsystems use.
const COPY_ALL: [u8; 6] = [0, 0, 0xff, 0xff, NFULNL_COPY_PACKET, 0];
/// The receive buffer is the only limit, so that the socket counts each packet that does not fit.
const RECEIVE_BUFFER_SIZE: usize = 8 << 20;
const MAX_QUEUE_LENGTH: u32 = 1 << 16;
const MAX_MESSAGE_SIZE: usize = 72 << 10;
/// Maximum number of packets that one call reads.
const MAX_PACKETS_PER_READ: usize = 256;

/// A socket that is bound to a log group or a queue.
#[derive(Debug)]
struct Reader {
    socket: Socket,
    buffer: Vec<u8>,
}

impl Reader {
    fn bind(kind: u16, what: &str, number: u16, settings: &Attributes) -> Result<Reader, KernelError> {
        let socket = rtnl::netfilter_socket().map_err(KernelError::Socket)?;
        let failed = |errno: nix::errno::Errno| KernelError::Socket(errno.into());
        buffers::set_receive_buffer(&socket, RECEIVE_BUFFER_SIZE).map_err(failed)?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::seconds(10)).map_err(failed)?;
        let (mut request, mut buffer) = (Vec::new(), Vec::with_capacity(MAX_MESSAGE_SIZE));
        wire::message(&mut request, kind, NLM_F_REQUEST | NLM_F_ACK, 1, NFPROTO_UNSPEC, number, settings);
        socket.send(&request, 0).map_err(KernelError::Io)?;
        loop {
            rtnl::receive(&socket, &mut buffer, 0).map_err(KernelError::Io)?;
            if let Some(answer) = Messages(&buffer).find(|message| message.kind == NLMSG_ERROR) {
                let object = format!("{what} {number}");
                ack_result(&answer).map_err(|source| KernelError::Refused {
                    action: "bind",
                    object,
                    source,
                })?;
                return Ok(Reader { socket, buffer });
            }
        }
    }

    /// Passes the attributes of each waiting message of a kind to `handle`. Returns true if more may be waiting.
    fn read(&mut self, kind: u16, mut handle: impl FnMut(&Socket, &[u8])) -> bool {
        for _ in 0..MAX_PACKETS_PER_READ {
            match rtnl::receive(&self.socket, &mut self.buffer, libc::MSG_DONTWAIT) {
                Ok(()) => Messages(&self.buffer)
                    .filter(|message| message.kind == kind)
                    .for_each(|message| handle(&self.socket, message.payload.get(4..).unwrap_or_default())),
                Err(error) if error.raw_os_error() == Some(libc::EAGAIN) => return false,
                // The kernel reports an overrun once, and then continues.
                Err(_) => {}
            }
        }
        true
    }

    fn lost(&self) -> u64 {
        sys::dropped_messages(self.socket.as_fd()).map_or(0, u64::from)
    }
}

/// Receives copies of the packets that rules send to a log group.
#[derive(Debug)]
pub struct PacketLog(Reader);

impl PacketLog {
    /// Opens a group in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if the kernel lacks nfnetlink_log, or if the group has a reader.
    pub fn open(group: u16) -> Result<PacketLog, KernelError> {
        let settings = Attributes::default()
            .bytes(NFULA_CFG_CMD, &[NFULNL_CFG_CMD_BIND])
            .bytes(NFULA_CFG_MODE, &COPY_ALL)
            .number(NFULA_CFG_QTHRESH, 1);
        Reader::bind(message_type(NFNL_SUBSYS_ULOG, NFULNL_MSG_CONFIG), "packet log", group, &settings)
            .map(PacketLog)
    }

    /// Handles waiting packets without blocking. Returns true if more may be waiting.
    pub fn read(&mut self, mut handle: impl FnMut(&[u8])) -> bool {
        self.0.read(message_type(NFNL_SUBSYS_ULOG, NFULNL_MSG_PACKET), |_, message| {
            wire::find(message, NFULA_PAYLOAD).into_iter().for_each(&mut handle);
        })
    }

    /// Returns the number of packets that did not fit into the buffer.
    pub fn lost(&self) -> u64 {
        self.0.lost()
    }
}

/// Receives the packets that rules hold in a queue. The kernel drops those that are still held when this is dropped.
#[derive(Debug)]
pub struct PacketQueue {
    reader: Reader,
    number: u16,
}

impl PacketQueue {
    /// Opens a queue in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if the kernel lacks nfnetlink_queue, or if the queue has a reader.
    pub fn open(number: u16) -> Result<PacketQueue, KernelError> {
        let settings = Attributes::default()
            .bytes(NFQA_CFG_CMD, &QUEUE_BIND)
            .bytes(NFQA_CFG_PARAMS, &COPY_ALL)
            .number(NFQA_CFG_QUEUE_MAXLEN, MAX_QUEUE_LENGTH)
            .number(NFQA_CFG_MASK, QUEUE_FLAGS)
            .number(NFQA_CFG_FLAGS, QUEUE_FLAGS);
        Ok(PacketQueue { reader: Reader::bind(QUEUE_CONFIG, "netfilter queue", number, &settings)?, number })
    }

    /// Handles waiting packets without blocking, and releases each, or the replacement that `handle` returns. Returns true if
    /// more may be waiting.
    pub fn read(&mut self, mut handle: impl FnMut(&[u8]) -> Option<Vec<u8>>) -> bool {
        let number = self.number;
        self.reader.read(QUEUE_PACKET, |socket, message| {
            let replacement = wire::find(message, NFQA_PAYLOAD).and_then(&mut handle);
            let Some(id) = wire::find(message, NFQA_PACKET_HDR).and_then(<[u8]>::first_chunk::<4>) else {
                return;
            };
            let mut verdict =
                Attributes::default().bytes(NFQA_VERDICT_HDR, &[NF_ACCEPT.to_be_bytes(), *id].concat());
            if let Some(packet) = replacement {
                verdict = verdict.bytes(NFQA_PAYLOAD, &packet);
            }
            let mut request = Vec::new();
            wire::message(&mut request, QUEUE_VERDICT, NLM_F_REQUEST, 0, NFPROTO_UNSPEC, number, &verdict);
            if let Err(error) = socket.send(&request, 0) {
                tracing::warn!("cannot release a DNS answer: {error}");
            }
        })
    }

    /// Returns the number of packets that passed without being held, because they did not fit into the buffer.
    pub fn lost(&self) -> u64 {
        self.reader.lost()
    }
}

impl AsFd for PacketLog {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.socket.as_fd()
    }
}

impl AsFd for PacketQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.reader.socket.as_fd()
    }
}
