//! Raw ICMP sockets that send echo requests (pings) and receive both the replies and other hosts' requests (raw(7),
//! ipv6(7)).

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, SocketAddrV6, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use etherparse::PacketBuilder;
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockProtocol, SockType,
    SockaddrIn, SockaddrIn6, SockaddrStorage, recvmsg, sendmsg, setsockopt, socket, sockopt,
};
use nix::sys::time::TimeSpec;
use nix::time::{ClockId, clock_gettime};
use tartan_model::{Family, IfName, Mac};

use crate::{KernelError, netns, sys};

/// Receive buffer size for echo replies: enough for a few hundred replies of maximum size.
const REPLY_BUFFER_SIZE: usize = 1 << 20;
/// Receive buffer size for incoming echo requests. It is small because further requests add no information.
const REQUEST_BUFFER_SIZE: usize = 128 << 10;
/// Number of bytes read from each message: enough for the headers and the payload of Tartan's probes.
const PROBE_READ_LEN: usize = 128;
/// Number of bytes read from each message by [`EchoSockets::reading_whole_messages`].
const MAX_READ_LEN: usize = 1500;
/// Maximum number of messages read from a socket in one call.
const MAX_MESSAGES_PER_DRAIN: usize = 512;

/// A classic BPF instruction (`ret #0`) that drops every packet.
const DROP_ALL: libc::sock_filter = libc::sock_filter { code: 0x06, jt: 0, jf: 0, k: 0 };

/// A received ICMP message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IcmpMessage {
    /// The source address.
    pub from: IpAddr,
    /// The start of the message, beginning with the ICMP header. Long messages are truncated.
    pub message: Vec<u8>,
    /// When the kernel received it. For a request, when it was read.
    pub received: Instant,
}

/// An echo request in VXLAN without an outer UDP checksum, as the flow cache sends pods' packets.
#[derive(Debug, Clone, Copy)]
pub struct VxlanEcho<'a> {
    /// The outer source address.
    pub source: Ipv4Addr,
    /// The outer destination address and port.
    pub destination: SocketAddrV4,
    pub vni: u32,
    /// The inner source and destination MAC addresses.
    pub macs: [Mac; 2],
    /// The inner source and destination IP addresses.
    pub addresses: [IpAddr; 2],
    /// The ICMP message. Its type and checksum are replaced.
    pub message: &'a [u8],
}

impl VxlanEcho<'_> {
    /// Sends the request from the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if there is no route.
    pub fn send(&self) -> io::Result<()> {
        let socket = UdpSocket::bind((self.source, 0))?;
        socket.set_nonblocking(true)?;
        sys::set_int(socket.as_fd(), libc::SOL_SOCKET, libc::SO_NO_CHECK, 1)?;
        socket.send_to(&self.encode().ok_or(io::ErrorKind::InvalidInput)?, self.destination).map(drop)
    }

    /// Returns the UDP payload (RFC 7348, section 5).
    fn encode(&self) -> Option<Vec<u8>> {
        const TTL: u8 = 64;
        let ([_, _, _, _, a, b, c, d], payload) = self.message.split_first_chunk()?;
        let (id, sequence) = (u16::from_be_bytes([*a, *b]), u16::from_be_bytes([*c, *d]));
        let mut bytes = [[8, 0, 0, 0], (self.vni << 8).to_be_bytes()].concat();
        let frame = PacketBuilder::ethernet2(self.macs[0].bytes(), self.macs[1].bytes());
        let written = match self.addresses {
            [IpAddr::V4(from), IpAddr::V4(to)] => frame
                .ipv4(from.octets(), to.octets(), TTL)
                .icmpv4_echo_request(id, sequence)
                .write(&mut bytes, payload),
            [IpAddr::V6(from), IpAddr::V6(to)] => frame
                .ipv6(from.octets(), to.octets(), TTL)
                .icmpv6_echo_request(id, sequence)
                .write(&mut bytes, payload),
            _ => return None,
        };
        written.ok().map(|()| bytes)
    }
}

/// The ICMP sockets for one address family.
#[derive(Debug)]
struct FamilySockets {
    family: Family,
    replies: OwnedFd,
    requests: OwnedFd,
    /// Send-only socket that is bound to the requested device before each send.
    by_device: OwnedFd,
}

/// Sends ICMP echo requests, and receives their replies and other hosts' requests. Never blocks.
#[derive(Debug)]
pub struct EchoSockets {
    families: Vec<FamilySockets>,
    /// Number of bytes read from each message.
    read_len: usize,
}

impl EchoSockets {
    /// Opens the sockets in the calling thread's network namespace. A socket filter accepts only replies with the ICMP
    /// identifier `id`, so replies to other programs cause no wakeups.
    ///
    /// # Errors
    /// Fails without `CAP_NET_RAW`.
    pub fn open(id: u16) -> Result<EchoSockets, KernelError> {
        let mut families = Vec::new();
        for family in Family::ALL {
            match open_family(family, id) {
                Ok(sockets) => families.push(sockets),
                // The kernel has no IPv6.
                Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => {}
                Err(error) => return Err(KernelError::Socket(error)),
            }
        }
        Ok(EchoSockets { families, read_len: PROBE_READ_LEN })
    }

    /// Makes the sockets return messages of up to 1,500 bytes without truncating them.
    #[must_use]
    pub fn reading_whole_messages(self) -> EchoSockets {
        EchoSockets { read_len: MAX_READ_LEN, ..self }
    }

    /// Opens the sockets in another network namespace. Any thread may use the result.
    ///
    /// # Errors
    /// Fails like [`EchoSockets::open`], or if the namespace cannot be entered.
    pub fn open_in(netns: BorrowedFd<'_>, id: u16) -> Result<EchoSockets, KernelError> {
        netns::run_in(netns, || EchoSockets::open(id))?
    }

    /// Sends an ICMP message from one of this node's addresses. The message is never fragmented, and the cached path
    /// MTU is ignored (`IP_PMTUDISC_PROBE`).
    ///
    /// # Errors
    /// Fails if there is no route, or if the message exceeds the MTU of the outgoing link.
    pub fn send(&self, local: IpAddr, remote: IpAddr, message: &[u8]) -> io::Result<()> {
        send(&self.sockets_for(remote)?.replies, local, remote, message)
    }

    /// Sends like [`EchoSockets::send`], but through a specific device. A route to `remote` via that device must exist,
    /// though it need not be the best route.
    ///
    /// # Errors
    /// Fails if there is no such device or route, or if the message exceeds the device's MTU.
    pub fn send_via(&self, device: &IfName, local: IpAddr, remote: IpAddr, message: &[u8]) -> io::Result<()> {
        let socket = &self.sockets_for(remote)?.by_device;
        setsockopt(socket, sockopt::BindToDevice, &OsString::from(device.as_str()))?;
        send(socket, local, remote, message)
    }

    fn sockets_for(&self, remote: IpAddr) -> io::Result<&FamilySockets> {
        let sockets = self.families.iter().find(|sockets| sockets.family == Family::of(remote));
        sockets.ok_or_else(|| Errno::EAFNOSUPPORT.into())
    }

    /// Returns the file descriptors to poll for echo replies.
    pub fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.families.iter().map(|sockets| sockets.replies.as_fd())
    }

    /// Returns the echo replies received since the last call.
    pub fn replies(&self) -> Vec<(Family, IcmpMessage)> {
        self.families
            .iter()
            .flat_map(|sockets| drain(sockets.family, &sockets.replies, self.read_len))
            .collect()
    }

    /// Returns the echo requests received since the last call. [`EchoSockets::fds`] omits their sockets, so that other
    /// hosts cannot wake the agent by pinging it.
    pub fn requests(&self) -> Vec<(Family, IcmpMessage)> {
        self.families
            .iter()
            .flat_map(|sockets| drain(sockets.family, &sockets.requests, self.read_len))
            .collect()
    }
}

fn send(socket: &OwnedFd, local: IpAddr, remote: IpAddr, message: &[u8]) -> io::Result<()> {
    let (socket, parts) = (socket.as_raw_fd(), [IoSlice::new(message)]);
    let sent = match (local, remote) {
        (IpAddr::V4(local), IpAddr::V4(remote)) => {
            let source = libc::in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: libc::in_addr { s_addr: u32::from_ne_bytes(local.octets()) },
                ipi_addr: libc::in_addr { s_addr: 0 },
            };
            let to = SockaddrIn::from(SocketAddrV4::new(remote, 0));
            let source = [ControlMessage::Ipv4PacketInfo(&source)];
            sendmsg(socket, &parts, &source, MsgFlags::MSG_DONTWAIT, Some(&to))
        }
        (IpAddr::V6(local), IpAddr::V6(remote)) => {
            let source =
                libc::in6_pktinfo { ipi6_addr: libc::in6_addr { s6_addr: local.octets() }, ipi6_ifindex: 0 };
            let to = SockaddrIn6::from(SocketAddrV6::new(remote, 0, 0, 0));
            let source = [ControlMessage::Ipv6PacketInfo(&source)];
            sendmsg(socket, &parts, &source, MsgFlags::MSG_DONTWAIT, Some(&to))
        }
        _ => Err(Errno::EAFNOSUPPORT),
    };
    sent.map(drop).map_err(Into::into)
}

fn open_family(family: Family, id: u16) -> io::Result<FamilySockets> {
    let replies = raw_socket(family, REPLY_BUFFER_SIZE)?;
    let requests = raw_socket(family, REQUEST_BUFFER_SIZE)?;
    let by_device = raw_socket(family, 0)?;
    let (request, reply) = match family {
        Family::Ipv4 => (8, 0),
        Family::Ipv6 => (128, 129),
    };
    sys::attach_filter(replies.as_fd(), &icmp_filter(family, reply, Some(id)))?;
    sys::attach_filter(requests.as_fd(), &icmp_filter(family, request, None))?;
    sys::attach_filter(by_device.as_fd(), &[DROP_ALL])?;
    setsockopt(&replies, sockopt::ReceiveTimestampns, &true)?;
    for socket in [&replies, &by_device] {
        never_fragment(family, socket)?;
    }
    Ok(FamilySockets { family, replies, requests, by_device })
}

fn never_fragment(family: Family, socket: &OwnedFd) -> io::Result<()> {
    let (socket, probe) = (socket.as_fd(), libc::IP_PMTUDISC_PROBE);
    match family {
        Family::Ipv4 => sys::set_int(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, probe),
        Family::Ipv6 => {
            sys::set_int(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, probe)?;
            sys::set_int(socket, libc::IPPROTO_IPV6, libc::IPV6_DONTFRAG, 1)
        }
    }
}

fn raw_socket(family: Family, buffer_size: usize) -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = match family {
        Family::Ipv4 => socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Icmp),
        Family::Ipv6 => socket(AddressFamily::Inet6, SockType::Raw, flags, SockProtocol::IcmpV6),
    }?;
    setsockopt(&socket, sockopt::RcvBuf, &buffer_size)?;
    Ok(socket)
}

/// Builds a classic BPF filter that accepts one ICMP type and, optionally, one identifier
/// (Documentation/networking/filter.rst). The filter sees an IPv4 packet from the IP header on (net/ipv4/raw.c,
/// `raw_rcv`), but an IPv6 packet from the ICMP header on (net/ipv6/raw.c, `rawv6_rcv`).
fn icmp_filter(family: Family, kind: u32, id: Option<u16>) -> Vec<libc::sock_filter> {
    const LDXB_MSH: u16 = 0xb1;
    const LDX_IMM: u16 = 0x01;
    const LDB_IND: u16 = 0x50;
    const LDH_IND: u16 = 0x48;
    const JEQ: u16 = 0x15;
    const RET: u16 = 0x06;
    let instruction = |code, jt, jf, k| libc::sock_filter { code, jt, jf, k };
    let header = match family {
        Family::Ipv4 => instruction(LDXB_MSH, 0, 0, 0),
        Family::Ipv6 => instruction(LDX_IMM, 0, 0, 0),
    };
    let mut program = vec![header, instruction(LDB_IND, 0, 0, 0)];
    match id {
        Some(id) => {
            program.extend([
                instruction(JEQ, 0, 3, kind),
                instruction(LDH_IND, 0, 0, 4),
                instruction(JEQ, 0, 1, id.into()),
            ]);
        }
        None => program.push(instruction(JEQ, 0, 1, kind)),
    }
    // Accept the whole packet, or drop it.
    program.extend([instruction(RET, 0, 0, u32::MAX), instruction(RET, 0, 0, 0)]);
    program
}

fn drain(family: Family, socket: &OwnedFd, read_len: usize) -> Vec<(Family, IcmpMessage)> {
    let mut messages = Vec::new();
    for _ in 0..MAX_MESSAGES_PER_DRAIN {
        match receive(family, socket, read_len) {
            Ok(Some(message)) => messages.push((family, message)),
            Ok(None) | Err(Errno::EINTR) => {}
            // The queue is empty. Other socket errors are reported only once, so reading continues after them.
            Err(Errno::EAGAIN) => break,
            Err(_) => {}
        }
    }
    messages
}

/// Receives one message. Returns `None` if it is too short or has no source address.
fn receive(family: Family, socket: &OwnedFd, read_len: usize) -> nix::Result<Option<IcmpMessage>> {
    let mut buffer = [0; MAX_READ_LEN];
    let mut parts = [IoSliceMut::new(buffer.get_mut(..read_len).unwrap_or_default())];
    let mut control = nix::cmsg_space!(TimeSpec);
    let received = recvmsg::<SockaddrStorage>(
        socket.as_raw_fd(),
        &mut parts,
        Some(&mut control),
        MsgFlags::MSG_DONTWAIT,
    )?;
    // The kernel's timestamps are wall-clock times (socket(7), `SO_TIMESTAMPNS`).
    let stamp = received.cmsgs().into_iter().flatten().find_map(|message| match message {
        ControlMessageOwned::ScmTimestampns(stamp) => Some(Duration::from(stamp)),
        _ => None,
    });
    #[expect(clippy::disallowed_methods, reason = "the timestamp is of this clock, and microseconds old")]
    let now = clock_gettime(ClockId::CLOCK_REALTIME).map(Duration::from);
    let age = stamp.zip(now.ok()).map_or(Duration::ZERO, |(stamp, now)| now.saturating_sub(stamp));
    let read_at = Instant::now();
    let arrival = read_at.checked_sub(age).unwrap_or(read_at);
    let (length, address) = (received.bytes, received.address);
    let read = buffer.get(..length.min(read_len)).unwrap_or_default();
    let message = match family {
        Family::Ipv4 => read.get(usize::from(read.first().copied().unwrap_or(0) & 0xf) * 4..),
        Family::Ipv6 => Some(read),
    };
    let Some(address) = address else { return Ok(None) };
    let from = address
        .as_sockaddr_in()
        .map(|from| IpAddr::V4(from.ip()))
        .or_else(|| address.as_sockaddr_in6().map(|from| IpAddr::V6(from.ip())));
    Ok(from.zip(message).map(|(from, message)| IcmpMessage {
        from,
        message: message.into(),
        received: arrival,
    }))
}
