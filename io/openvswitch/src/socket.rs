//! A generic netlink socket that sends one request at a time and collects the kernel's replies.

use std::io;

use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_GENERIC;
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};

use crate::message::{Attributes, find};

/// The controller family (`GENL_ID_CTRL`), which resolves family names to IDs, with its command and attributes.
const CONTROLLER: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;
/// Netlink message types and flags (include/uapi/linux/netlink.h).
const ERROR: u16 = 2;
const DONE: u16 = 3;
const REQUEST: u16 = 0x01;
const ACKNOWLEDGE: u16 = 0x04;
const DUMP: u16 = 0x300;
/// Sizes of the netlink header and the generic netlink header, in bytes.
const HEADER: usize = 16;
const GENERIC: usize = 4;
/// Size of the receive buffer. A datagram of a dump is at most 32 KiB (`netlink_recvmsg`).
const DATAGRAM: usize = 64 << 10;

/// The kind of a netlink request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// A request for one object, which the kernel acknowledges.
    One,
    /// A dump of all objects of a kind.
    All,
}

pub(crate) struct GenericNetlink {
    socket: Socket,
    sequence: u32,
    buffer: Vec<u8>,
}

impl GenericNetlink {
    /// Opens a socket in the calling thread's network namespace.
    pub(crate) fn open() -> io::Result<GenericNetlink> {
        let mut socket = Socket::new(NETLINK_GENERIC)?;
        socket.bind_auto()?;
        // The kernel replies during the send call, but sends no reply if it is out of memory. The timeout covers that case.
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::seconds(10))?;
        Ok(GenericNetlink { socket, sequence: 0, buffer: Vec::with_capacity(DATAGRAM) })
    }

    /// Resolves a family name to its ID. The query also loads the family's kernel module.
    pub(crate) fn family(&mut self, name: &str) -> io::Result<u16> {
        let body = Attributes::default().text(FAMILY_NAME, name);
        let answers = self.ask(CONTROLLER, GET_FAMILY, body.bytes(), RequestKind::One)?;
        let id = answers.first().and_then(|answer| find(answer, FAMILY_ID)?.first_chunk().copied());
        id.map(u16::from_ne_bytes).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Sends a request, and returns the replies without their netlink and generic netlink headers.
    pub(crate) fn ask(
        &mut self,
        family: u16,
        command: u8,
        body: &[u8],
        ask: RequestKind,
    ) -> io::Result<Vec<Vec<u8>>> {
        self.sequence = self.sequence.wrapping_add(1);
        let flags = REQUEST | if ask == RequestKind::All { DUMP } else { ACKNOWLEDGE };
        let length = (HEADER + GENERIC + body.len()) as u32;
        let request = [
            &length.to_ne_bytes()[..],
            &family.to_ne_bytes(),
            &flags.to_ne_bytes(),
            &self.sequence.to_ne_bytes(),
            &[0; 4],
            // The generic netlink header: the command, and version 1, which the kernel ignores.
            &[command, 1, 0, 0],
            body,
        ];
        self.socket.send(&request.concat(), 0)?;
        let mut answers = Vec::new();
        loop {
            self.receive()?;
            let mut rest = self.buffer.as_slice();
            while let Some((kind, sequence, payload, next)) = split(rest) {
                rest = next;
                match kind {
                    // Skip leftover replies to an earlier request that failed partway.
                    _ if sequence != self.sequence => {}
                    ERROR | DONE => return outcome(payload).map(|()| answers),
                    _ => answers.push(payload.get(GENERIC..).unwrap_or_default().to_vec()),
                }
            }
        }
    }

    fn receive(&mut self) -> io::Result<()> {
        loop {
            self.buffer.clear();
            match self.socket.recv(&mut self.buffer, 0) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                received => return received.map(drop),
            }
        }
    }
}

/// Splits off the first message. Returns its type, sequence number and payload, and the remaining bytes.
fn split(bytes: &[u8]) -> Option<(u16, u32, &[u8], &[u8])> {
    let (header, _) = bytes.split_first_chunk::<HEADER>()?;
    let [l0, l1, l2, l3, k0, k1, _, _, s0, s1, s2, s3, ..] = *header;
    let length = u32::from_ne_bytes([l0, l1, l2, l3]) as usize;
    let payload = bytes.get(HEADER..length)?;
    let rest = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((u16::from_ne_bytes([k0, k1]), u32::from_ne_bytes([s0, s1, s2, s3]), payload, rest))
}

/// Parses the status of an `ERROR` or `DONE` message, whose payload starts with a negative errno or 0.
fn outcome(payload: &[u8]) -> io::Result<()> {
    match payload.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code)) {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code.wrapping_neg())),
    }
}
