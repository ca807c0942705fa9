//! The rtnetlink socket (rtnetlink(7)): batched requests, dumps and message framing. The XFRM (IPsec) and generic
//! netlink sockets use the same code.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::{fmt, io};

use netlink_packet_core::{
    DecodeError, NLM_F_ACK, NLM_F_ACK_TLVS, NLM_F_CAPPED, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST,
    NLMSG_DONE, NLMSG_ERROR, NetlinkHeader, NetlinkMessage, NetlinkPayload, NetlinkSerializable,
    NlasIterator, ParseableParametrized, parse_string,
};
use netlink_packet_generic::GenlMessage;
use netlink_packet_generic::ctrl::GenlCtrl;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_wireguard::WireguardMessage;
use netlink_packet_xfrm::XfrmMessage;
use netlink_sys::Socket;
use netlink_sys::protocols::{NETLINK_GENERIC, NETLINK_NETFILTER, NETLINK_ROUTE, NETLINK_XFRM};
use nix::errno::Errno;
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};
use thiserror::Error;

use crate::buffers;
use crate::mdb::Membership;
use crate::{KernelError, netns};

/// Maximum number of requests per send. Their replies must fit the receive buffer.
const MAX_BATCH_REQUESTS: usize = 64;
/// A batch is sent once it reaches this many bytes.
const MAX_BATCH_BYTES: usize = 32 << 10;
/// Buffer size for reading one datagram. A dump or notification datagram is at most 32 KiB (`netlink_recvmsg`).
pub(crate) const MAX_DATAGRAM_LEN: usize = 64 << 10;
/// Receive buffer size for the replies to one batch. A link message takes about 4 KiB including overhead.
const RECEIVE_BUFFER_SIZE: usize = 2 << 20;
/// Maximum number of attempts at a dump that concurrent changes keep interrupting (`NLM_F_DUMP_INTR`).
const MAX_DUMP_ATTEMPTS: usize = 20;

/// An rtnetlink socket. It stays bound to the network namespace in which it was opened.
pub struct Rtnl {
    socket: Socket,
    sequence: u32,
    buffer: Vec<u8>,
}

/// Omits the buffer, which may hold keys.
impl fmt::Debug for Rtnl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rtnl").field("socket", &self.socket).finish_non_exhaustive()
    }
}

/// A netlink request that the kernel will acknowledge.
#[derive(Debug, Clone)]
pub struct Request {
    content: Content,
    flags: u16,
}

#[derive(Clone)]
enum Content {
    Route(RouteNetlinkMessage),
    Membership(Membership),
    Xfrm(Box<XfrmMessage>),
    Controller(GenlMessage<GenlCtrl>),
    WireGuard(GenlMessage<WireguardMessage>),
}

impl Request {
    /// Creates an rtnetlink request. `NLM_F_REQUEST` and `NLM_F_ACK` are added to `flags` automatically.
    pub fn new(message: RouteNetlinkMessage, flags: u16) -> Request {
        Request { content: Content::Route(message), flags }
    }

    /// Creates an rtnetlink request for a bridge's multicast database.
    pub(crate) fn membership(message: Membership, flags: u16) -> Request {
        Request { content: Content::Membership(message), flags }
    }

    /// Creates a request for the XFRM (IPsec) socket.
    pub(crate) fn xfrm(message: XfrmMessage, flags: u16) -> Request {
        Request { content: Content::Xfrm(Box::new(message)), flags }
    }

    /// Creates a request for generic netlink's controller, which knows the numbers of all other families.
    pub(crate) fn controller(message: GenlCtrl) -> Request {
        Request { content: Content::Controller(GenlMessage::from_payload(message)), flags: 0 }
    }

    /// Creates a request for WireGuard, whose generic netlink family has this number.
    pub(crate) fn wireguard(family: u16, message: WireguardMessage, flags: u16) -> Request {
        let mut message = GenlMessage::from_payload(message);
        message.set_resolved_family_id(family);
        Request { content: Content::WireGuard(message), flags }
    }
}

/// Prints only the type of an XFRM or WireGuard message, because its body may contain keys.
impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Content::Route(message) => message.fmt(f),
            Content::Membership(message) => message.fmt(f),
            Content::Xfrm(message) => write!(f, "Xfrm({})", message.message_type()),
            Content::Controller(message) => message.fmt(f),
            Content::WireGuard(message) => write!(f, "WireGuard({:?})", message.payload.cmd),
        }
    }
}

/// The error with which the kernel rejected a request.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{text} (errno {errno})")]
pub struct Refused {
    /// The error number (errno(3)), as a positive value.
    pub errno: i32,
    /// The text of the extended acknowledgement, or else the standard description of the errno.
    pub text: String,
}

impl Refused {
    pub(crate) fn from_errno(errno: i32) -> Refused {
        Refused { errno, text: Errno::from_raw(errno).desc().into() }
    }

    pub(crate) fn from_io(error: &io::Error) -> Refused {
        Refused::from_errno(error.raw_os_error().unwrap_or(libc::EIO))
    }
}

/// An unparsed netlink message from the kernel.
#[derive(Debug, Clone, Copy)]
pub struct Message<'a> {
    /// The message type, such as an `RTM_*` or `NLMSG_*` constant.
    pub kind: u16,
    /// The `NLM_F_*` flags.
    pub flags: u16,
    pub(crate) sequence: u32,
    /// The bytes after the netlink header.
    pub payload: &'a [u8],
    /// The header and the payload.
    whole: &'a [u8],
}

impl Message<'_> {
    /// Parses the message as an rtnetlink message.
    ///
    /// # Errors
    /// Fails if the message is malformed or the library does not support it.
    pub fn parse(&self) -> Result<RouteNetlinkMessage, DecodeError> {
        RouteNetlinkMessage::parse_with_param(self.payload, self.kind)
    }

    /// Returns the payload byte at an offset, or 0 if the offset is out of range.
    pub(crate) fn byte(&self, at: usize) -> u8 {
        self.payload.get(at).copied().unwrap_or(0)
    }

    /// Returns the native-endian `u32` at a payload offset, or 0 if the offset is out of range.
    pub(crate) fn word(&self, at: usize) -> u32 {
        word(self.payload, at).unwrap_or(0)
    }

    /// Returns the port ID of the socket whose request caused this message (`nlmsg_pid`).
    pub(crate) fn port(&self) -> u32 {
        word(self.whole, 12).unwrap_or(0)
    }

    /// Returns the `ifi_index` of a link message.
    pub(crate) fn link_index(&self) -> Option<u32> {
        word(self.payload, 4)
    }
}

/// All messages of a dump.
#[derive(Debug, Default)]
pub struct Dump(Vec<u8>);

impl Dump {
    /// Returns an iterator over the messages.
    pub fn messages(&self) -> Messages<'_> {
        Messages(&self.0)
    }
}

/// An iterator over the netlink messages in a datagram or dump.
#[derive(Debug)]
pub struct Messages<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for Messages<'a> {
    type Item = Message<'a>;

    fn next(&mut self) -> Option<Message<'a>> {
        let length = word(self.0, 0)? as usize;
        let type_and_flags = word(self.0, 4)?;
        let sequence = word(self.0, 8)?;
        let whole = self.0.get(..length)?;
        let payload = whole.get(16..)?;
        self.0 = self.0.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message {
            kind: type_and_flags as u16,
            flags: (type_and_flags >> 16) as u16,
            sequence,
            payload,
            whole,
        })
    }
}

impl Rtnl {
    /// Opens a socket in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if the socket cannot be opened or configured.
    pub fn open() -> Result<Rtnl, KernelError> {
        Rtnl::connect(NETLINK_ROUTE)
    }

    /// Opens an XFRM (IPsec) socket in the calling thread's network namespace.
    pub(crate) fn open_xfrm() -> Result<Rtnl, KernelError> {
        Rtnl::connect(NETLINK_XFRM)
    }

    /// Opens a generic netlink socket in the calling thread's network namespace.
    pub(crate) fn open_generic() -> Result<Rtnl, KernelError> {
        Rtnl::connect(NETLINK_GENERIC)
    }

    fn connect(protocol: isize) -> Result<Rtnl, KernelError> {
        let socket = socket(protocol).map_err(KernelError::Socket)?;
        buffers::set_receive_buffer(&socket, RECEIVE_BUFFER_SIZE)
            .map_err(|e| KernelError::Socket(e.into()))?;
        // The kernel replies during the send call, so this timeout expires only if a reply was dropped for lack of
        // memory.
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::seconds(10))
            .map_err(|e| KernelError::Socket(e.into()))?;
        Ok(Rtnl { socket, sequence: 0, buffer: Vec::with_capacity(MAX_DATAGRAM_LEN) })
    }

    /// Opens a socket in another network namespace.
    ///
    /// # Errors
    /// Fails like [`Rtnl::open`], or if the namespace cannot be entered.
    pub fn open_in(netns: BorrowedFd<'_>) -> Result<Rtnl, KernelError> {
        netns::run_in(netns, Rtnl::open)?
    }

    /// Sends requests in order, many per system call, and returns one result per request. A failed request does not
    /// stop later ones.
    pub fn request(&mut self, requests: Vec<Request>) -> Vec<Result<(), Refused>> {
        self.exchange(requests, |_, _| ())
    }

    /// Sends requests like [`Rtnl::request`], and calls `reply` with the request's position for every reply that is not
    /// an acknowledgement.
    pub fn exchange(
        &mut self,
        requests: Vec<Request>,
        mut reply: impl FnMut(usize, Message<'_>),
    ) -> Vec<Result<(), Refused>> {
        let mut results = Vec::with_capacity(requests.len());
        let mut requests = requests.into_iter().peekable();
        while requests.peek().is_some() {
            let first = self.sequence.wrapping_add(1);
            let mut bytes = Vec::new();
            let mut count = 0;
            while count < MAX_BATCH_REQUESTS && bytes.len() < MAX_BATCH_BYTES {
                let Some(request) = requests.next() else { break };
                self.append(&mut bytes, request);
                count += 1;
            }
            let done = results.len();
            let answers =
                self.batch(&bytes, first, count, |position, message| reply(done + position, message));
            results.extend(answers);
        }
        results
    }

    /// Dumps all objects that match `message`.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request, or if concurrent changes interrupt every attempt.
    pub fn dump(&mut self, message: &RouteNetlinkMessage) -> Result<Dump, KernelError> {
        self.dump_with_retries(&Request::new(message.clone(), NLM_F_DUMP))
    }

    /// Dumps XFRM (IPsec) states or policies.
    pub(crate) fn dump_xfrm(&mut self, message: XfrmMessage) -> Result<Dump, KernelError> {
        self.dump_with_retries(&Request::xfrm(message, NLM_F_DUMP))
    }

    /// Sends a request that has the flag `NLM_F_DUMP`.
    pub(crate) fn dump_with_retries(&mut self, request: &Request) -> Result<Dump, KernelError> {
        for _ in 0..MAX_DUMP_ATTEMPTS {
            if let Some(dump) = self.try_dump(request.clone())? {
                return Ok(dump);
            }
        }
        Err(KernelError::DumpInterrupted)
    }

    /// Makes one attempt at a dump. Returns `None` if concurrent changes interrupted it.
    fn try_dump(&mut self, request: Request) -> Result<Option<Dump>, KernelError> {
        let mut bytes = Vec::new();
        self.append(&mut bytes, request);
        self.socket.send(&bytes, 0).map_err(KernelError::Io)?;
        let mut dump = Vec::new();
        let mut interrupted = false;
        loop {
            self.receive().map_err(KernelError::Io)?;
            // Skip leftover messages from an earlier dump that failed midway. They have a different sequence number.
            for message in Messages(&self.buffer).filter(|m| m.sequence == self.sequence) {
                interrupted |= message.flags & NLM_F_DUMP_INTR != 0;
                if matches!(message.kind, NLMSG_DONE | NLMSG_ERROR) {
                    return match ack_result(&message) {
                        Ok(()) => Ok((!interrupted).then_some(Dump(dump))),
                        Err(source) => {
                            Err(KernelError::Refused { action: "dump", object: "table".into(), source })
                        }
                    };
                }
                dump.extend_from_slice(message.whole);
                dump.resize(dump.len().next_multiple_of(4), 0);
            }
        }
    }

    fn append(&mut self, bytes: &mut Vec<u8>, request: Request) {
        self.sequence = self.sequence.wrapping_add(1);
        let mut header = NetlinkHeader::default();
        header.flags = request.flags | NLM_F_REQUEST | NLM_F_ACK;
        header.sequence_number = self.sequence;
        bytes.extend(match request.content {
            Content::Route(message) => serialize(header, message),
            Content::Membership(message) => serialize(header, message),
            Content::Xfrm(message) => serialize(header, *message),
            Content::Controller(message) => serialize(header, message),
            Content::WireGuard(message) => serialize(header, message),
        });
    }

    fn batch(
        &mut self,
        bytes: &[u8],
        first: u32,
        count: usize,
        mut reply: impl FnMut(usize, Message<'_>),
    ) -> Vec<Result<(), Refused>> {
        if let Err(error) = self.socket.send(bytes, 0) {
            return vec![Err(Refused::from_io(&error)); count];
        }
        let mut answers = BTreeMap::new();
        while answers.len() < count {
            if let Err(error) = self.receive() {
                let missing = Err(Refused::from_io(&error));
                return (0..count).map(|n| answers.remove(&n).unwrap_or_else(|| missing.clone())).collect();
            }
            for message in Messages(&self.buffer) {
                let position = message.sequence.wrapping_sub(first) as usize;
                if position >= count {
                    continue;
                }
                if message.kind == NLMSG_ERROR {
                    answers.insert(position, ack_result(&message));
                } else {
                    reply(position, message);
                }
            }
        }
        answers.into_values().collect()
    }

    fn receive(&mut self) -> io::Result<()> {
        receive(&self.socket, &mut self.buffer, 0)
    }
}

/// Serializes a message, padded to the four-byte netlink alignment.
fn serialize(header: NetlinkHeader, message: impl NetlinkSerializable) -> Vec<u8> {
    let mut message = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(message));
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Opens a netlink socket with extended acknowledgements and strict checking. Strict checking makes the kernel apply
/// the filters in dump requests.
pub(crate) fn socket(protocol: isize) -> io::Result<Socket> {
    let socket = ext_ack_socket(protocol)?;
    socket.set_netlink_get_strict_chk(true)?;
    Ok(socket)
}

/// Opens a netfilter netlink socket with extended acknowledgements.
pub(crate) fn netfilter_socket() -> io::Result<Socket> {
    ext_ack_socket(NETLINK_NETFILTER)
}

fn ext_ack_socket(protocol: isize) -> io::Result<Socket> {
    let mut socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    socket.set_ext_ack(true)?;
    socket.set_cap_ack(true)?;
    Ok(socket)
}

/// Reads one datagram. Fails with EMSGSIZE if it does not fit the buffer, because its content is then lost.
pub(crate) fn receive(socket: &Socket, buffer: &mut Vec<u8>, flags: i32) -> io::Result<()> {
    loop {
        buffer.clear();
        match socket.recv(buffer, flags | libc::MSG_TRUNC) {
            Ok(length) if length > buffer.len() => return Err(io::Error::from_raw_os_error(libc::EMSGSIZE)),
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

impl AsFd for Rtnl {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Returns the result in an NLMSG_ERROR or NLMSG_DONE message. Both start with a negative errno, or 0 for success.
pub(crate) fn ack_result(message: &Message<'_>) -> Result<(), Refused> {
    let errno = (message.word(0) as i32).wrapping_neg();
    if errno <= 0 {
        return Ok(());
    }
    let mut refused = Refused::from_errno(errno);
    if let Some(text) = ext_ack_text(message).filter(|text| !text.is_empty()) {
        refused.text = text;
    }
    Err(refused)
}

/// Returns the text of an extended acknowledgement (NLMSGERR_ATTR_MSG), which follows the echoed request.
fn ext_ack_text(message: &Message<'_>) -> Option<String> {
    const NLMSGERR_ATTR_MSG: u16 = 1;
    if message.flags & NLM_F_ACK_TLVS == 0 {
        return None;
    }
    let request = match message.kind {
        NLMSG_DONE => 0,
        _ if message.flags & NLM_F_CAPPED != 0 => 16,
        _ => (message.word(4) as usize).next_multiple_of(4),
    };
    let attributes = message.payload.get(4 + request..)?;
    NlasIterator::new(attributes)
        .filter_map(Result::ok)
        .find(|nla| nla.kind() == NLMSGERR_ATTR_MSG)
        .and_then(|nla| parse_string(nla.value()).ok())
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    let bytes = bytes.get(at..at.checked_add(4)?)?;
    bytes.try_into().ok().map(u32::from_ne_bytes)
}
