//! Connections that the kernel tracks (ctnetlink): found, unmarked, added and forgotten.
//!
//! The numbers are those of linux/netfilter/nfnetlink_conntrack.h.

use std::net::{IpAddr, SocketAddr};

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_EXCL, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR,
};
use netlink_sys::Socket;
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};
use tartan_dataplane::Connection;
use tartan_dataplane::policy::{Epoch, MARK_MASK};

use crate::rtnl::{self, DATAGRAM, Message, Messages, outcome};
use crate::sockets::TcpSockets;
use crate::wire::{self, Attributes, address, octets};
use crate::{KernelError, Refused, TcpConnection};

/// NFNL_SUBSYS_CTNETLINK.
const CONNECTIONS: u16 = 1 << 8;
/// IPCTNL_MSG_CT_NEW, IPCTNL_MSG_CT_GET, IPCTNL_MSG_CT_DELETE.
const NEW: u16 = CONNECTIONS;
const GET: u16 = CONNECTIONS | 1;
const DELETE: u16 = CONNECTIONS | 2;
const TUPLE: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const PROTOCOL: u16 = 4;
const MARK: u16 = 8;
const ZONE: u16 = 18;
const MASK: u16 = 21;
/// The bit that tells the halves of the epochs apart.
const UPPER: u32 = 1 << 30;
/// IPS_SEEN_REPLY.
const ANSWERED: u32 = 1 << 1;
/// Changes in one send: they must fit the kernel's usual send buffer, and the refusals the receive buffer.
const TOGETHER: usize = 500;
const RECEIVE: usize = 8 << 20;
/// A dump that the kernel says was torn is taken anew, up to this often.
const DUMPS: usize = 20;

/// Which of our marks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Marks {
    All,
    /// Those of the half that this epoch is in.
    HalfOf(Epoch),
}

impl Marks {
    fn contain(self, mark: u32) -> bool {
        let is_ours = mark & MARK_MASK != 0;
        match self {
            Marks::All => is_ours,
            Marks::HalfOf(epoch) => is_ours && (mark & UPPER != 0) == epoch.is_upper(),
        }
    }
}

/// A connection: its family, and by what it is told from others.
struct Tracked {
    family: u8,
    name: Attributes,
}

/// Where a connection goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Flow {
    /// The protocol above IP.
    pub(crate) protocol: u8,
    /// Where its first packet was sent to.
    pub(crate) to: SocketAddr,
    /// Who answers: another one if the destination was translated.
    pub(crate) server: SocketAddr,
}

impl Flow {
    /// None for protocols without ports.
    fn read(body: &[u8]) -> Option<Flow> {
        let (_, protocol, to) = ends(wire::find(body, TUPLE)?)?;
        let (server, ..) = ends(wire::find(body, REPLY)?)?;
        Some(Flow { protocol, to, server })
    }
}

/// A connection that both ends use: one of TCP that is open at one side at least, or one of UDP that was answered.
fn in_use(body: &[u8]) -> Option<Connection> {
    const TCP: u8 = 6;
    const UDP: u8 = 17;
    /// TCP_CONNTRACK_ESTABLISHED, TCP_CONNTRACK_FIN_WAIT, TCP_CONNTRACK_CLOSE_WAIT.
    const OPEN: [u8; 3] = [3, 4, 5];
    let (client, protocol, _) = ends(wire::find(body, TUPLE)?)?;
    let (server, ..) = ends(wire::find(body, REPLY)?)?;
    let state = || wire::find(wire::find(wire::find(body, PROTOCOL)?, 1)?, 1)?.first();
    let status = || wire::find(body, STATUS).and_then(wire::short);
    let is_in_use = match protocol {
        TCP => state().is_some_and(|state| OPEN.contains(state)),
        UDP => status().is_some_and(|status| status & ANSWERED != 0),
        _ => false,
    };
    is_in_use.then_some(Connection { protocol, client, server })
}

/// Finds out who opened a connection, whoever seems to have after translation.
#[derive(Debug)]
pub struct ClientLookup {
    connections: Connections,
    sockets: TcpSockets,
}

impl ClientLookup {
    /// Looks at the connections of the calling thread's network namespace.
    ///
    /// # Errors
    /// When the kernel has no netlink for connections, or for sockets.
    pub fn open() -> Result<ClientLookup, KernelError> {
        Ok(ClientLookup { connections: Connections::open()?, sockets: TcpSockets::open()? })
    }

    /// Returns the address that a TCP connection was opened from. The ends are as the server sees them. None if no such
    /// connection is tracked, nor opened by a socket here.
    ///
    /// # Errors
    /// When the kernel does not tell of connections, or of sockets.
    pub fn client_of(
        &mut self,
        client: SocketAddr,
        server: SocketAddr,
    ) -> Result<Option<IpAddr>, KernelError> {
        let tracked = self.connections.opened_from(&client, &server)?;
        // Not everything is tracked, but whatever is translated.
        if tracked.is_none() && self.sockets.has(&client, &server)? {
            return Ok(Some(client.ip()));
        }
        Ok(tracked)
    }
}

/// The connections of the network namespace that it was opened in.
#[derive(Debug)]
pub(crate) struct Connections {
    socket: Socket,
    sequence: u32,
    buffer: Vec<u8>,
}

impl Connections {
    /// # Errors
    /// When the kernel has no netfilter netlink.
    pub(crate) fn open() -> Result<Connections, KernelError> {
        let socket = rtnl::netfilter_socket().map_err(KernelError::Socket)?;
        let failed = |errno: nix::errno::Errno| KernelError::Socket(errno.into());
        setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE).map_err(failed)?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::seconds(10)).map_err(failed)?;
        Ok(Connections { socket, sequence: 0, buffer: Vec::with_capacity(DATAGRAM) })
    }

    /// Takes marks off all connections that bear them, and says of how many. A connection that gets another one
    /// meanwhile may lose that too: its next packet is judged.
    ///
    /// # Errors
    /// When the kernel does not tell of connections, or does not let them be changed.
    pub(crate) fn unmark(&mut self, marks: Marks) -> Result<usize, KernelError> {
        let filter = match marks {
            Marks::HalfOf(epoch) if epoch.is_upper() => {
                Attributes::default().number(MARK, UPPER).number(MASK, UPPER)
            }
            _ => Attributes::default(),
        };
        let bears_one = |body: &[u8]| {
            let mark = wire::find(body, MARK).and_then(wire::short);
            mark.is_some_and(|mark| marks.contain(mark))
        };
        let marked = self.find(&filter, &|message| tracked(message, &bears_one))?;
        let unmark = |name: Attributes| name.number(MARK, 0).number(MASK, MARK_MASK);
        marked.chunks(TOGETHER).try_for_each(|some| self.send(NEW, some, &unmark))?;
        Ok(marked.len())
    }

    /// Forgets connections. What comes of them next counts as the beginning of a connection.
    ///
    /// # Errors
    /// When the kernel does not tell of connections, or does not let them be deleted.
    pub(crate) fn forget(&mut self, is_wrong: &dyn Fn(Flow) -> bool) -> Result<(), KernelError> {
        let is_it = |body: &[u8]| Flow::read(body).is_some_and(is_wrong);
        let found = self.find(&Attributes::default(), &|message| tracked(message, &is_it))?;
        found.chunks(TOGETHER).try_for_each(|some| self.send(DELETE, some, &|name| name))
    }

    /// The connections that both ends use, as they are behind all translation.
    ///
    /// # Errors
    /// When the kernel does not tell of connections.
    pub(crate) fn in_use(&mut self) -> Result<Vec<Connection>, KernelError> {
        self.find(&Attributes::default(), &|message| in_use(message.payload.get(4..)?))
    }

    /// The source of the first packet of the TCP connection whose answers go from `server` to `client`.
    fn opened_from(
        &mut self,
        client: &SocketAddr,
        server: &SocketAddr,
    ) -> Result<Option<IpAddr>, KernelError> {
        let mut bytes = Vec::new();
        let answers = Attributes::default().nested(REPLY, tuple(server, client));
        self.append(&mut bytes, GET, 0, family(client), &answers);
        self.socket.send(&bytes, 0).map_err(KernelError::Talk)?;
        loop {
            rtnl::receive(&self.socket, &mut self.buffer, 0).map_err(KernelError::Talk)?;
            let mut messages = Messages(&self.buffer);
            let Some(message) = messages.find(|message| message.sequence == self.sequence) else { continue };
            if message.kind != NLMSG_ERROR {
                let tuple = message.payload.get(4..).and_then(|body| wire::find(body, TUPLE));
                return Ok(tuple.and_then(ends).map(|(source, ..)| source.ip()));
            }
            return match outcome(&message) {
                Err(source) if source.errno != libc::ENOENT => Err(refused("look up", source)),
                _ => Ok(None),
            };
        }
    }

    /// What is read of connections that the kernel's filter lets through.
    fn find<T>(
        &mut self,
        filter: &Attributes,
        read: &dyn Fn(&Message<'_>) -> Option<T>,
    ) -> Result<Vec<T>, KernelError> {
        for _ in 0..DUMPS {
            if let Some(found) = self.try_dump(filter, read)? {
                return Ok(found);
            }
        }
        Err(KernelError::Restless)
    }

    /// None if the dump was torn.
    fn try_dump<T>(
        &mut self,
        filter: &Attributes,
        read: &dyn Fn(&Message<'_>) -> Option<T>,
    ) -> Result<Option<Vec<T>>, KernelError> {
        let mut bytes = Vec::new();
        self.append(&mut bytes, GET, NLM_F_DUMP, 0, filter);
        self.socket.send(&bytes, 0).map_err(KernelError::Talk)?;
        let (mut found, mut torn) = (Vec::new(), false);
        loop {
            rtnl::receive(&self.socket, &mut self.buffer, 0).map_err(KernelError::Talk)?;
            for message in Messages(&self.buffer).filter(|message| message.sequence == self.sequence) {
                torn |= message.flags & NLM_F_DUMP_INTR != 0;
                if matches!(message.kind, NLMSG_DONE | NLMSG_ERROR) {
                    outcome(&message).map_err(|source| refused("dump", source))?;
                    return Ok((!torn).then_some(found));
                }
                found.extend(read(&message));
            }
        }
    }

    /// Sends a request of a kind for each connection, which `finish` completes.
    fn send(
        &mut self,
        kind: u16,
        connections: &[Tracked],
        finish: &dyn Fn(Attributes) -> Attributes,
    ) -> Result<(), KernelError> {
        let mut bytes = Vec::new();
        let first = self.sequence.wrapping_add(1);
        for (position, connection) in connections.iter().enumerate() {
            let flags = if position + 1 == connections.len() { NLM_F_ACK } else { 0 };
            self.append(&mut bytes, kind, flags, connection.family, &finish(connection.name.clone()));
        }
        self.socket.send(&bytes, 0).map_err(KernelError::Talk)?;
        loop {
            rtnl::receive(&self.socket, &mut self.buffer, 0).map_err(KernelError::Talk)?;
            for message in Messages(&self.buffer).filter(|message| message.kind == NLMSG_ERROR) {
                let position = message.sequence.wrapping_sub(first) as usize;
                if position >= connections.len() {
                    continue;
                }
                match outcome(&message) {
                    // It came to its end meanwhile.
                    Err(source) if source.errno != libc::ENOENT => return Err(refused("change", source)),
                    _ => {}
                }
                if position + 1 == connections.len() {
                    return Ok(());
                }
            }
        }
    }

    /// Has the kernel track TCP connections that began before it tracked any: from their next packet alone it could not tell who
    /// opened them. Those that it tracks already stay as they are. Returns how many there are more.
    ///
    /// # Errors
    /// When the kernel refuses one of them; all others are tracked.
    pub(crate) fn track(&mut self, connections: &[TcpConnection]) -> Result<usize, KernelError> {
        let (mut added, mut refusal) = (0, None);
        for some in connections.chunks(TOGETHER) {
            let mut bytes = Vec::new();
            let first = self.sequence.wrapping_add(1);
            for connection in some {
                let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
                self.append(&mut bytes, NEW, flags, family(&connection.client), &established(connection));
            }
            self.socket.send(&bytes, 0).map_err(KernelError::Talk)?;
            let mut answered = 0;
            while answered < some.len() {
                rtnl::receive(&self.socket, &mut self.buffer, 0).map_err(KernelError::Talk)?;
                for message in Messages(&self.buffer).filter(|message| message.kind == NLMSG_ERROR) {
                    if message.sequence.wrapping_sub(first) as usize >= some.len() {
                        continue;
                    }
                    answered += 1;
                    match outcome(&message) {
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

/// An established connection of which no packet was seen yet: the kernel takes what it does not know of it from the next ones
/// (net/netfilter/nf_conntrack_proto_tcp.c, `tcp_in_window`).
fn established(TcpConnection { client, server, .. }: &TcpConnection) -> Attributes {
    const TIMEOUT: u16 = 7;
    /// And IPS_ASSURED, IPS_CONFIRMED.
    const BOTH_WAYS: u32 = ANSWERED | 1 << 2 | 1 << 3;
    /// TCP_CONNTRACK_ESTABLISHED, and how long such a one may be silent.
    const ESTABLISHED: u8 = 3;
    const SILENCE: u32 = 432_000;
    /// IP_CT_TCP_FLAG_BE_LIBERAL, and that it is meant: numbers out of the window are no reason to refuse a packet.
    const LIBERAL: [u8; 2] = [8, 8];
    let tcp = Attributes::default().bytes(1, &[ESTABLISHED]).bytes(4, &LIBERAL).bytes(5, &LIBERAL);
    Attributes::default()
        .nested(TUPLE, tuple(client, server))
        .nested(REPLY, tuple(server, client))
        .number(STATUS, BOTH_WAYS)
        .nested(PROTOCOL, Attributes::default().nested(1, tcp))
        .number(TIMEOUT, SILENCE)
}

fn family(of: &SocketAddr) -> u8 {
    (if of.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 }) as u8
}

/// A direction of a TCP connection.
fn tuple(from: &SocketAddr, to: &SocketAddr) -> Attributes {
    const TCP: u8 = 6;
    let [source, destination] = if from.is_ipv4() { [1, 2] } else { [3, 4] };
    let ip = Attributes::default().bytes(source, &octets(from.ip())).bytes(destination, &octets(to.ip()));
    let ports = Attributes::default().bytes(1, &[TCP]);
    let ports = ports.bytes(2, &from.port().to_be_bytes()).bytes(3, &to.port().to_be_bytes());
    Attributes::default().nested(1, ip).nested(2, ports)
}

fn refused(action: &'static str, source: Refused) -> KernelError {
    KernelError::Refused { action, object: "tracked connections".into(), source }
}

/// Source, protocol and destination of a direction.
fn ends(tuple: &[u8]) -> Option<(SocketAddr, u8, SocketAddr)> {
    let (ip, ports) = (wire::find(tuple, 1)?, wire::find(tuple, 2)?);
    let address = |ipv4, ipv6| address(wire::find(ip, ipv4).or_else(|| wire::find(ip, ipv6))?);
    let port = |kind| wire::find(ports, kind)?.first_chunk().map(|port| u16::from_be_bytes(*port));
    let end = |address: IpAddr, port| SocketAddr::new(address, port);
    Some((end(address(1, 3)?, port(2)?), *wire::find(ports, 1)?.first()?, end(address(2, 4)?, port(3)?)))
}

/// The connection of a message, if it passes a test.
fn tracked(message: &Message<'_>, is_wanted: &dyn Fn(&[u8]) -> bool) -> Option<Tracked> {
    let body = message.payload.get(4..).filter(|body| is_wanted(body))?;
    let tuple = wire::find(body, TUPLE)?;
    let name = Attributes::default().nested_bytes(TUPLE, tuple);
    let zone = wire::find(body, ZONE);
    let name = zone.into_iter().fold(name, |name, zone| name.bytes(ZONE, zone));
    Some(Tracked { family: message.byte(0), name })
}
