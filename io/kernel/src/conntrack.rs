//! Connection tracking over ctnetlink: looks up, adds and deletes conntrack entries, and clears their epochs.
//!
//! Message types and attributes are from linux/netfilter/nfnetlink_conntrack.h.

mod events;
mod sweep;
mod table;
mod translations;
mod windows;

use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_EXCL, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR,
};
use netlink_sys::Socket;
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};
use tartan_dataplane::Connection;
use tartan_dataplane::policy::{Epoch, EpochLevel};

pub use events::{ConnectionEvents, FlowLogError};
pub use sweep::{Cutoff, Sweep};
pub use table::ConnectionTable;
pub use translations::{Translated, forget_translations};
pub(crate) use windows::Outdated;

use crate::buffers;
use crate::rtnl::{self, MAX_DATAGRAM_LEN, Message, Messages, ack_result};
use crate::sockets::TcpSockets;
use crate::wire::{self, Attributes, address, octets};
use crate::{KernelError, Refused, TcpConnection};

// Message types. The high byte selects the netfilter subsystem (linux/netfilter/nfnetlink.h).
const NFNL_SUBSYS_CTNETLINK: u16 = 1;
const IPCTNL_MSG_CT_NEW: u16 = NFNL_SUBSYS_CTNETLINK << 8;
const IPCTNL_MSG_CT_GET: u16 = NFNL_SUBSYS_CTNETLINK << 8 | 1;
const IPCTNL_MSG_CT_DELETE: u16 = NFNL_SUBSYS_CTNETLINK << 8 | 2;

// Attributes of a conntrack entry.
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_TIMEOUT: u16 = 7;
const CTA_MARK: u16 = 8;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_MARK_MASK: u16 = 21;
const CTA_LABELS: u16 = 22;
const CTA_LABELS_MASK: u16 = 23;

// Attributes nested in `CTA_TUPLE_ORIG` and `CTA_TUPLE_REPLY`.
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;

// Attributes nested in `CTA_PROTOINFO`.
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
const CTA_PROTOINFO_TCP_FLAGS_ORIGINAL: u16 = 4;
const CTA_PROTOINFO_TCP_FLAGS_REPLY: u16 = 5;

// Status bits (linux/netfilter/nf_conntrack_common.h).
const IPS_SEEN_REPLY: u32 = 1 << 1;
const IPS_ASSURED: u32 = 1 << 2;
const IPS_CONFIRMED: u32 = 1 << 3;

// TCP states and flags (linux/netfilter/nf_conntrack_tcp.h).
const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
const TCP_CONNTRACK_FIN_WAIT: u8 = 4;
const TCP_CONNTRACK_CLOSE_WAIT: u8 = 5;
const IP_CT_TCP_FLAG_BE_LIBERAL: u8 = 8;

/// The bits of the conntrack mark in which release 0.4.0 stores its epochs.
const FORMER_EPOCH_BITS: u32 = 0x7fff_0000;
/// Maximum number of requests per send. The requests must fit the default send buffer, and their error replies must fit
/// the receive buffer.
const REQUESTS_PER_SEND: usize = 500;
const RECEIVE_BUFFER_SIZE: usize = 8 << 20;
/// Maximum number of attempts at a dump that concurrent changes keep interrupting (`NLM_F_DUMP_INTR`).
const MAX_DUMP_ATTEMPTS: usize = 20;

/// Identifies a conntrack entry by its address family, original tuple and zone.
struct ConntrackKey {
    family: u8,
    attributes: Attributes,
}

/// The destination of a tracked connection, before and after DNAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    /// IP protocol number.
    pub protocol: u8,
    /// The original destination, to which the first packet was sent.
    pub to: SocketAddr,
    /// The source of the replies. It differs from `to` if the destination was translated.
    pub server: SocketAddr,
    pub has_reply: bool,
}

impl Flow {
    /// Parses a conntrack entry. Returns `None` for protocols without ports.
    fn read(body: &[u8]) -> Option<Flow> {
        let (_, protocol, to) = parse_tuple(wire::find(body, CTA_TUPLE_ORIG)?)?;
        let (server, ..) = parse_tuple(wire::find(body, CTA_TUPLE_REPLY)?)?;
        let status = wire::find(body, CTA_STATUS).and_then(wire::be_u32);
        Some(Flow {
            protocol,
            to,
            server,
            has_reply: status.is_none_or(|status| status & IPS_SEEN_REPLY != 0),
        })
    }
}

/// Deletes the conntrack entries of flows to these destinations that were redirected elsewhere, so that the current rules decide
/// about their next packet.
///
/// # Errors
/// Fails if the entries cannot be dumped or deleted.
pub fn forget_redirected(destinations: &[SocketAddr]) -> Result<(), KernelError> {
    Conntrack::open()?.delete_matching(&|flow| destinations.contains(&flow.to) && flow.server != flow.to)
}

/// Returns the client and server addresses of all tracked connections, with the server's after NAT.
///
/// # Errors
/// Fails if the entries cannot be dumped.
pub fn connected_pairs(is_wanted: &dyn Fn(IpAddr) -> bool) -> Result<Vec<[IpAddr; 2]>, KernelError> {
    Conntrack::open()?.find(&Attributes::default(), &|message| {
        let source = |tuple| Some(parse_tuple(wire::find(message.payload.get(4..)?, tuple)?)?.0.ip());
        Some([source(CTA_TUPLE_ORIG).filter(|client| is_wanted(*client))?, source(CTA_TUPLE_REPLY)?])
    })
}

/// Deletes the conntrack entries that match a predicate, in one streamed pass over the table.
///
/// # Errors
/// Fails if the entries cannot be dumped or deleted.
pub fn forget_flows(should_delete: &dyn Fn(Flow) -> bool) -> Result<(), KernelError> {
    Conntrack::open()?.delete_matching(should_delete)
}

/// Parses a conntrack entry if it is active: TCP that is open in at least one direction, or UDP that has seen a reply.
fn in_use(body: &[u8]) -> Option<Connection> {
    const TCP: u8 = 6;
    const UDP: u8 = 17;
    const OPEN_STATES: [u8; 3] =
        [TCP_CONNTRACK_ESTABLISHED, TCP_CONNTRACK_FIN_WAIT, TCP_CONNTRACK_CLOSE_WAIT];
    let (client, protocol, _) = parse_tuple(wire::find(body, CTA_TUPLE_ORIG)?)?;
    let (server, ..) = parse_tuple(wire::find(body, CTA_TUPLE_REPLY)?)?;
    let state = || {
        let tcp = wire::find(wire::find(body, CTA_PROTOINFO)?, CTA_PROTOINFO_TCP)?;
        wire::find(tcp, CTA_PROTOINFO_TCP_STATE)?.first()
    };
    let status = || wire::find(body, CTA_STATUS).and_then(wire::be_u32);
    let is_in_use = match protocol {
        TCP => state().is_some_and(|state| OPEN_STATES.contains(state)),
        UDP => status().is_some_and(|status| status & IPS_SEEN_REPLY != 0),
        _ => false,
    };
    is_in_use.then_some(Connection { protocol, client, server })
}

/// Finds the original client address of a TCP connection, before any source NAT.
#[derive(Debug)]
pub struct ClientLookup {
    connections: Conntrack,
    sockets: TcpSockets,
}

impl ClientLookup {
    /// Opens the lookup in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if the netfilter or sock_diag netlink socket cannot be opened.
    pub fn open() -> Result<ClientLookup, KernelError> {
        Ok(ClientLookup { connections: Conntrack::open()?, sockets: TcpSockets::open()? })
    }

    /// Returns the original source address of a TCP connection. `client` and `server` are the addresses that the server
    /// sees. Returns `None` if the connection has neither a conntrack entry nor a local client socket.
    ///
    /// # Errors
    /// Fails if the conntrack or socket lookup fails.
    pub fn client_of(
        &mut self,
        client: SocketAddr,
        server: SocketAddr,
    ) -> Result<Option<IpAddr>, KernelError> {
        let source = self.connections.original_source(&client, &server)?;
        // Every translated connection is tracked, so an untracked one from a local socket has its original address.
        if source.is_none() && self.sockets.has(&client, &server)? {
            return Ok(Some(client.ip()));
        }
        Ok(source)
    }
}

/// A ctnetlink socket for the network namespace in which it was opened.
#[derive(Debug)]
pub(crate) struct Conntrack {
    socket: Socket,
    sequence: u32,
    buffer: Vec<u8>,
}

impl Conntrack {
    /// Opens the socket in a network namespace, or in the calling thread's if there is none.
    ///
    /// # Errors
    /// Fails like [`Conntrack::open`], or if the namespace cannot be entered.
    pub(crate) fn open_in(netns: Option<BorrowedFd<'_>>) -> Result<Conntrack, KernelError> {
        netns.map_or_else(Conntrack::open, |netns| crate::netns::run_in(netns, Conntrack::open)?)
    }

    /// # Errors
    /// Fails if the kernel lacks netfilter netlink.
    pub(crate) fn open() -> Result<Conntrack, KernelError> {
        let socket = rtnl::netfilter_socket().map_err(KernelError::Socket)?;
        let failed = |errno: nix::errno::Errno| KernelError::Socket(errno.into());
        buffers::set_receive_buffer(&socket, RECEIVE_BUFFER_SIZE).map_err(failed)?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::seconds(10)).map_err(failed)?;
        Ok(Conntrack { socket, sequence: 0, buffer: Vec::with_capacity(MAX_DATAGRAM_LEN) })
    }

    /// Clears the policy epoch from all conntrack entries, so that the next packet of each is evaluated. Returns their number.
    ///
    /// # Errors
    /// Fails if the entries cannot be dumped or updated.
    pub(crate) fn clear_epochs(&mut self) -> Result<usize, KernelError> {
        let has_epoch = |body: &[u8]| wire::find(body, CTA_LABELS).and_then(epoch_level).is_some();
        let found = self.find(&Attributes::default(), &|message| conntrack_key(message, &has_epoch))?;
        let mask = Epoch::LABELS.to_ne_bytes();
        self.send(IPCTNL_MSG_CT_NEW, &found, &|key| {
            key.bytes(CTA_LABELS, &[0; 16]).bytes(CTA_LABELS_MASK, &mask)
        })?;
        Ok(found.len())
    }

    /// Clears the epochs of release 0.4.0 from all conntrack marks. Other programs would otherwise go on routing by them.
    ///
    /// # Errors
    /// Fails if the entries cannot be dumped or updated.
    pub(crate) fn clear_former_epochs(&mut self) -> Result<(), KernelError> {
        let has_epoch = |body: &[u8]| {
            let mark = wire::find(body, CTA_MARK).and_then(wire::be_u32);
            mark.is_some_and(|mark| mark & FORMER_EPOCH_BITS != 0)
        };
        let found = self.find(&Attributes::default(), &|message| conntrack_key(message, &has_epoch))?;
        self.send(IPCTNL_MSG_CT_NEW, &found, &|key| {
            key.number(CTA_MARK, 0).number(CTA_MARK_MASK, FORMER_EPOCH_BITS)
        })
    }

    /// Deletes the conntrack entries that match a predicate. The next packet of such a flow counts as a new connection.
    ///
    /// # Errors
    /// Fails if the entries cannot be dumped or deleted.
    pub(crate) fn delete_matching(
        &mut self,
        should_delete: &dyn Fn(Flow) -> bool,
    ) -> Result<(), KernelError> {
        let matches_flow = |body: &[u8]| Flow::read(body).is_some_and(should_delete);
        let found = self.find(&Attributes::default(), &|message| conntrack_key(message, &matches_flow))?;
        self.send(IPCTNL_MSG_CT_DELETE, &found, &|attributes| attributes)
    }

    /// Returns the active TCP and UDP connections, with the real client and server addresses regardless of NAT.
    ///
    /// # Errors
    /// Fails if the entries cannot be dumped.
    pub(crate) fn in_use(&mut self) -> Result<Vec<Connection>, KernelError> {
        self.find(&Attributes::default(), &|message| in_use(message.payload.get(4..)?))
    }

    /// Returns the original source address of the TCP connection whose replies go from `server` to `client`.
    fn original_source(
        &mut self,
        client: &SocketAddr,
        server: &SocketAddr,
    ) -> Result<Option<IpAddr>, KernelError> {
        let source = |body: &[u8]| Some(parse_tuple(wire::find(body, CTA_TUPLE_ORIG)?)?.0.ip());
        self.get(CTA_TUPLE_REPLY, [server, client], source)
    }

    /// Returns the ports of a TCP connection's replies, or `None` if it has no entry or has ended in both directions. `client` and
    /// `server` are its ends before NAT.
    ///
    /// # Errors
    /// Fails if the lookup fails.
    pub(crate) fn reply_ports(
        &mut self,
        [client, server]: [SocketAddr; 2],
    ) -> Result<Option<[u16; 2]>, KernelError> {
        let ports = |body: &[u8]| {
            in_use(body)?;
            let (source, _, destination) = parse_tuple(wire::find(body, CTA_TUPLE_REPLY)?)?;
            Some([source.port(), destination.port()])
        };
        self.get(CTA_TUPLE_ORIG, [&client, &server], ports)
    }

    /// Looks up a TCP connection by one of its tuples, and parses its entry with `read`.
    fn get<T>(
        &mut self,
        direction: u16,
        [from, to]: [&SocketAddr; 2],
        read: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Result<Option<T>, KernelError> {
        let mut bytes = Vec::new();
        let key = Attributes::default().nested(direction, tuple(from, to));
        self.append(&mut bytes, IPCTNL_MSG_CT_GET, 0, family(from), &key);
        self.socket.send(&bytes, 0).map_err(KernelError::Io)?;
        loop {
            rtnl::receive(&self.socket, &mut self.buffer, 0).map_err(KernelError::Io)?;
            let mut messages = Messages(&self.buffer);
            let Some(message) = messages.find(|message| message.sequence == self.sequence) else { continue };
            if message.kind != NLMSG_ERROR {
                return Ok(message.payload.get(4..).and_then(read));
            }
            return match ack_result(&message) {
                Err(source) if source.errno != libc::ENOENT => Err(refused("look up", source)),
                _ => Ok(None),
            };
        }
    }

    /// Dumps the entries that match the kernel-side `filter` and parses each with `read`. Retries an interrupted dump.
    fn find<T>(
        &mut self,
        filter: &Attributes,
        read: &dyn Fn(&Message<'_>) -> Option<T>,
    ) -> Result<Vec<T>, KernelError> {
        for _ in 0..MAX_DUMP_ATTEMPTS {
            let mut found = Vec::new();
            if self.dump(filter, &mut |message| found.extend(read(message)))? {
                return Ok(found);
            }
        }
        Err(KernelError::DumpInterrupted)
    }

    /// Makes one attempt at a dump. Returns false if concurrent changes interrupted it.
    fn dump(&mut self, filter: &Attributes, read: &mut dyn FnMut(&Message<'_>)) -> Result<bool, KernelError> {
        let mut bytes = Vec::new();
        self.append(&mut bytes, IPCTNL_MSG_CT_GET, NLM_F_DUMP, 0, filter);
        self.socket.send(&bytes, 0).map_err(KernelError::Io)?;
        let mut interrupted = false;
        loop {
            rtnl::receive(&self.socket, &mut self.buffer, 0).map_err(KernelError::Io)?;
            for message in Messages(&self.buffer).filter(|message| message.sequence == self.sequence) {
                interrupted |= message.flags & NLM_F_DUMP_INTR != 0;
                if matches!(message.kind, NLMSG_DONE | NLMSG_ERROR) {
                    ack_result(&message).map_err(|source| refused("dump", source))?;
                    return Ok(!interrupted);
                }
                read(&message);
            }
        }
    }

    /// Sends one request of type `kind` per connection. `finish` appends further attributes to each connection's key.
    fn send(
        &mut self,
        kind: u16,
        connections: &[ConntrackKey],
        finish: &dyn Fn(Attributes) -> Attributes,
    ) -> Result<(), KernelError> {
        connections.chunks(REQUESTS_PER_SEND).try_for_each(|batch| self.send_batch(kind, batch, finish))
    }

    fn send_batch(
        &mut self,
        kind: u16,
        connections: &[ConntrackKey],
        finish: &dyn Fn(Attributes) -> Attributes,
    ) -> Result<(), KernelError> {
        let mut bytes = Vec::new();
        let first = self.sequence.wrapping_add(1);
        for (position, connection) in connections.iter().enumerate() {
            let flags = if position + 1 == connections.len() { NLM_F_ACK } else { 0 };
            self.append(&mut bytes, kind, flags, connection.family, &finish(connection.attributes.clone()));
        }
        self.socket.send(&bytes, 0).map_err(KernelError::Io)?;
        loop {
            rtnl::receive(&self.socket, &mut self.buffer, 0).map_err(KernelError::Io)?;
            for message in Messages(&self.buffer).filter(|message| message.kind == NLMSG_ERROR) {
                let position = message.sequence.wrapping_sub(first) as usize;
                if position >= connections.len() {
                    continue;
                }
                match ack_result(&message) {
                    // ENOENT is not an error: the connection has ended in the meantime.
                    Err(source) if source.errno != libc::ENOENT => return Err(refused("change", source)),
                    _ => {}
                }
                if position + 1 == connections.len() {
                    return Ok(());
                }
            }
        }
    }

    /// Adds conntrack entries for TCP connections that were established before connection tracking was enabled. From a
    /// mid-stream packet alone, the kernel could not tell the client from the server. Existing entries are left
    /// unchanged. Returns the number of entries added.
    ///
    /// # Errors
    /// Fails if the kernel rejects an entry. All other entries are still added.
    pub(crate) fn track(&mut self, connections: &[TcpConnection]) -> Result<usize, KernelError> {
        let (mut added, mut refusal) = (0, None);
        for batch in connections.chunks(REQUESTS_PER_SEND) {
            let mut bytes = Vec::new();
            let first = self.sequence.wrapping_add(1);
            for connection in batch {
                let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
                self.append(
                    &mut bytes,
                    IPCTNL_MSG_CT_NEW,
                    flags,
                    family(&connection.client),
                    &established(connection),
                );
            }
            self.socket.send(&bytes, 0).map_err(KernelError::Io)?;
            let mut answered = 0;
            while answered < batch.len() {
                rtnl::receive(&self.socket, &mut self.buffer, 0).map_err(KernelError::Io)?;
                for message in Messages(&self.buffer).filter(|message| message.kind == NLMSG_ERROR) {
                    if message.sequence.wrapping_sub(first) as usize >= batch.len() {
                        continue;
                    }
                    answered += 1;
                    match ack_result(&message) {
                        Ok(()) => added += 1,
                        Err(source) if source.errno == libc::EEXIST => {}
                        Err(source) => drop(refusal.get_or_insert(source)),
                    }
                }
            }
        }
        refusal.map_or(Ok(added), |source| Err(refused("add", source)))
    }

    fn append(&mut self, bytes: &mut Vec<u8>, kind: u16, flags: u16, family: u8, attributes: &Attributes) {
        self.sequence = self.sequence.wrapping_add(1);
        wire::message(bytes, kind, flags | NLM_F_REQUEST, self.sequence, family, 0, attributes);
    }
}

/// Builds the attributes of an established TCP connection for which conntrack has seen no packet yet. The kernel learns
/// the sequence numbers and windows from the next packets (net/netfilter/nf_conntrack_proto_tcp.c, `tcp_in_window`).
fn established(TcpConnection { client, server, .. }: &TcpConnection) -> Attributes {
    const STATUS_BITS: u32 = IPS_SEEN_REPLY | IPS_ASSURED | IPS_CONFIRMED;
    /// Idle timeout of the entry: five days, the kernel's default for established connections.
    const ESTABLISHED_TIMEOUT_SECS: u32 = 432_000;
    /// Flags and mask (`struct nf_ct_tcp_flags`) that make conntrack accept packets outside the TCP window.
    const LIBERAL: [u8; 2] = [IP_CT_TCP_FLAG_BE_LIBERAL; 2];
    let tcp = Attributes::default()
        .bytes(CTA_PROTOINFO_TCP_STATE, &[TCP_CONNTRACK_ESTABLISHED])
        .bytes(CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, &LIBERAL)
        .bytes(CTA_PROTOINFO_TCP_FLAGS_REPLY, &LIBERAL);
    Attributes::default()
        .nested(CTA_TUPLE_ORIG, tuple(client, server))
        .nested(CTA_TUPLE_REPLY, tuple(server, client))
        .number(CTA_STATUS, STATUS_BITS)
        .nested(CTA_PROTOINFO, Attributes::default().nested(CTA_PROTOINFO_TCP, tcp))
        .number(CTA_TIMEOUT, ESTABLISHED_TIMEOUT_SECS)
}

fn epoch_level(labels: &[u8]) -> Option<EpochLevel> {
    EpochLevel::of_labels(u128::from_ne_bytes(labels.try_into().ok()?))
}

fn family(of: &SocketAddr) -> u8 {
    (if of.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 }) as u8
}

/// Encodes the tuple for one direction of a TCP connection.
fn tuple(from: &SocketAddr, to: &SocketAddr) -> Attributes {
    const TCP: u8 = 6;
    let [source, destination] =
        if from.is_ipv4() { [CTA_IP_V4_SRC, CTA_IP_V4_DST] } else { [CTA_IP_V6_SRC, CTA_IP_V6_DST] };
    let ip = Attributes::default().bytes(source, &octets(from.ip())).bytes(destination, &octets(to.ip()));
    let ports = Attributes::default().bytes(CTA_PROTO_NUM, &[TCP]);
    let ports = ports
        .bytes(CTA_PROTO_SRC_PORT, &from.port().to_be_bytes())
        .bytes(CTA_PROTO_DST_PORT, &to.port().to_be_bytes());
    Attributes::default().nested(CTA_TUPLE_IP, ip).nested(CTA_TUPLE_PROTO, ports)
}

fn refused(action: &'static str, source: Refused) -> KernelError {
    KernelError::Refused { action, object: "tracked connections".into(), source }
}

/// Returns the source, protocol and destination of a tuple.
fn parse_tuple(tuple: &[u8]) -> Option<(SocketAddr, u8, SocketAddr)> {
    let (ip, ports) = (wire::find(tuple, CTA_TUPLE_IP)?, wire::find(tuple, CTA_TUPLE_PROTO)?);
    let address = |ipv4, ipv6| address(wire::find(ip, ipv4).or_else(|| wire::find(ip, ipv6))?);
    let port = |kind| wire::find(ports, kind)?.first_chunk().map(|port| u16::from_be_bytes(*port));
    let source = SocketAddr::new(address(CTA_IP_V4_SRC, CTA_IP_V6_SRC)?, port(CTA_PROTO_SRC_PORT)?);
    let destination = SocketAddr::new(address(CTA_IP_V4_DST, CTA_IP_V6_DST)?, port(CTA_PROTO_DST_PORT)?);
    Some((source, *wire::find(ports, CTA_PROTO_NUM)?.first()?, destination))
}

/// Returns the key of the conntrack entry in a message, if `is_wanted` accepts the entry's attributes.
fn conntrack_key(message: &Message<'_>, is_wanted: &dyn Fn(&[u8]) -> bool) -> Option<ConntrackKey> {
    let body = message.payload.get(4..).filter(|body| is_wanted(body))?;
    let tuple = wire::find(body, CTA_TUPLE_ORIG)?;
    let attributes = Attributes::default().nested_bytes(CTA_TUPLE_ORIG, tuple);
    // With the ID, a deletion spares a later connection that has the same tuple.
    let details = [CTA_ZONE, CTA_ID].into_iter().filter_map(|kind| Some((kind, wire::find(body, kind)?)));
    let attributes = details.fold(attributes, |attributes, (kind, value)| attributes.bytes(kind, value));
    Some(ConntrackKey { family: message.byte(0), attributes })
}
