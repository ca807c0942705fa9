//! Receives the packets that network policies deny or log. The policy table sends them to the kernel's packet log
//! (nfnetlink_log), and this module reads that log.

mod parse;

use std::os::fd::{AsFd, BorrowedFd};

use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST, NLMSG_ERROR};
use netlink_sys::Socket;
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};
use tartan_dataplane::Denial;
use tartan_dataplane::policy::rules::LOG_GROUP;

use crate::buffers;
use crate::nft::uapi::*;
use crate::rtnl::{self, MAX_DATAGRAM_LEN, Messages, ack_result};
use crate::wire::{self, Attributes};
use crate::{KernelError, Refused, netns};

const PACKET: u16 = message_type(NFNL_SUBSYS_ULOG, NFULNL_MSG_PACKET);
const CONFIG: u16 = message_type(NFNL_SUBSYS_ULOG, NFULNL_MSG_CONFIG);
/// Number of bytes copied from each packet: enough for an IPv6 header, some extension headers and the ports.
const COPY_LENGTH: u32 = 128;
/// The kernel batches logged packets for at most this long, in hundredths of a second.
const FLUSH_TIMEOUT: u32 = 5;
/// Maximum number of packets in one batch.
const MAX_BATCH_PACKETS: u32 = 16;
/// Size of the receive buffer, which holds more than one burst of logged packets. The kernel doubles the value to allow
/// for its own overhead.
const RECEIVE_BUFFER_SIZE: usize = 128 << 10;
/// Maximum number of datagrams that one call of [`DenialLog::drain`] reads.
const MAX_DATAGRAMS_PER_DRAIN: usize = 64;

/// A non-blocking reader of the packets that policies deny or log in one network namespace.
///
/// The kernel rate-limits the log to 100 packets per second, after a burst of 100. For denied packets the limit applies
/// per direction; for packets that are only logged, it applies per logging rule.
#[derive(Debug)]
pub struct DenialLog {
    socket: Socket,
    buffer: Vec<u8>,
    lost: u64,
}

impl DenialLog {
    /// Opens the log in the calling thread's network namespace. A namespace can have only one reader at a time.
    ///
    /// # Errors
    /// Fails if the kernel lacks nfnetlink_log, if the log already has a reader, or without `CAP_NET_ADMIN`.
    pub fn open() -> Result<DenialLog, KernelError> {
        let socket = rtnl::netfilter_socket().map_err(KernelError::Socket)?;
        let failed = |errno: nix::errno::Errno| KernelError::Socket(errno.into());
        buffers::set_receive_buffer(&socket, RECEIVE_BUFFER_SIZE).map_err(failed)?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::seconds(10)).map_err(failed)?;
        let mut log = DenialLog { socket, buffer: Vec::with_capacity(MAX_DATAGRAM_LEN), lost: 0 };
        log.bind_group()?;
        Ok(log)
    }

    /// Opens the log in another network namespace. Any thread can use the result.
    ///
    /// # Errors
    /// Fails like [`DenialLog::open`], or if the namespace cannot be entered.
    pub fn open_in(netns: BorrowedFd<'_>) -> Result<DenialLog, KernelError> {
        netns::run_in(netns, DenialLog::open)?
    }

    /// Calls `handle` for each packet logged since the last call. Reads at most a few hundred packets; if more are
    /// waiting, the file descriptor stays readable.
    pub fn drain(&mut self, mut handle: impl FnMut(Denial)) {
        for _ in 0..MAX_DATAGRAMS_PER_DRAIN {
            match rtnl::receive(&self.socket, &mut self.buffer, libc::MSG_DONTWAIT) {
                Ok(()) => Messages(&self.buffer)
                    .filter(|message| message.kind == PACKET)
                    .filter_map(|message| parse::denial(message.payload))
                    .for_each(&mut handle),
                Err(error) if error.raw_os_error() == Some(libc::EAGAIN) => return,
                // The kernel reports a buffer overrun once, and then continues to deliver packets.
                Err(_) => self.lost = self.lost.saturating_add(1),
            }
        }
    }

    /// Returns how many times the receive buffer overflowed, so that logged packets were lost.
    pub fn lost(&self) -> u64 {
        self.lost
    }

    /// Binds the socket to Tartan's log group, and configures the copy length and batching.
    fn bind_group(&mut self) -> Result<(), KernelError> {
        let mut mode = COPY_LENGTH.to_be_bytes().to_vec();
        mode.extend([NFULNL_COPY_PACKET, 0]);
        let attributes = Attributes::default()
            .bytes(NFULA_CFG_CMD, &[NFULNL_CFG_CMD_BIND])
            .bytes(NFULA_CFG_MODE, &mode)
            .number(NFULA_CFG_TIMEOUT, FLUSH_TIMEOUT)
            .number(NFULA_CFG_QTHRESH, MAX_BATCH_PACKETS);
        let mut bytes = Vec::new();
        wire::message(
            &mut bytes,
            CONFIG,
            NLM_F_REQUEST | NLM_F_ACK,
            1,
            NFPROTO_UNSPEC,
            LOG_GROUP,
            &attributes,
        );
        self.socket.send(&bytes, 0).map_err(KernelError::Io)?;
        loop {
            rtnl::receive(&self.socket, &mut self.buffer, 0).map_err(KernelError::Io)?;
            // Logged packets may arrive before the acknowledgement.
            if let Some(answer) = Messages(&self.buffer).find(|message| message.kind == NLMSG_ERROR) {
                return ack_result(&answer).map_err(refused);
            }
        }
    }
}

impl AsFd for DenialLog {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn refused(source: Refused) -> KernelError {
    KernelError::Refused { action: "bind", object: format!("packet log {LOG_GROUP}"), source }
}
