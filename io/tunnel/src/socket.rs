//! UDP sockets that send and receive many datagrams at once.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use quinn_udp::{EcnCodepoint, RecvMeta, Transmit, UdpSockRef, UdpSocketState};
use socket2::{Domain, Protocol, Socket, Type};
use tartan_tunnel::Datagrams;

use crate::TunnelError;
use tartan_kernel::buffers;

/// Size of the socket's send and receive buffers, in bytes. The usual 200 KB hold only three 64 KB GSO packets.
const SOCKET_BUFFER_SIZE: usize = 8 << 20;

/// A UDP socket of one address family, bound to one of this node's addresses.
#[derive(Debug)]
pub(crate) struct DatagramSocket {
    socket: UdpSocket,
    state: UdpSocketState,
    is_ipv4: bool,
}

/// Opens one socket per listen address for each queue. Among the sockets that share an address, a datagram goes to the queue
/// named in its header.
pub(crate) fn open(listen: &[SocketAddr], queues: u8) -> Result<Vec<Vec<DatagramSocket>>, TunnelError> {
    let mut all: Vec<Vec<DatagramSocket>> = (0..queues).map(|_| Vec::new()).collect();
    for &address in listen {
        let refused = |source| TunnelError::Listen { address, source };
        for sockets in &mut all {
            sockets.push(DatagramSocket::open(address, queues > 1).map_err(refused)?);
        }
        if let Some(socket) = all.first().and_then(|sockets| sockets.last()).filter(|_| queues > 1) {
            steer(&socket.socket, queues).map_err(refused)?;
        }
    }
    Ok(all)
}

impl DatagramSocket {
    fn open(address: SocketAddr, is_shared: bool) -> io::Result<DatagramSocket> {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
        if address.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        setsockopt(&socket, sockopt::ReusePort, &is_shared)?;
        // Allow binding to an address that is not yet assigned to an interface.
        setsockopt(&socket, sockopt::IpFreebind, &true)?;
        buffers::set_receive_buffer(&socket, SOCKET_BUFFER_SIZE)?;
        buffers::set_send_buffer(&socket, SOCKET_BUFFER_SIZE)?;
        socket.bind(&address.into())?;
        let socket = UdpSocket::from(socket);
        let state = DatagramSocket::prepare(&socket)?;
        Ok(DatagramSocket { socket, state, is_ipv4: address.is_ipv4() })
    }

    fn prepare(socket: &UdpSocket) -> io::Result<UdpSocketState> {
        let state = UdpSocketState::new(UdpSockRef::from(socket))?;
        // Disable receive timestamps. They are not needed, and would make the kernel timestamp every packet on the machine
        // (`net_enable_timestamp`).
        setsockopt(socket, sockopt::ReceiveTimestampns, &false)?;
        Ok(state)
    }

    /// Returns the descriptor to poll for incoming datagrams.
    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Returns true if `address` has the same address family as this socket.
    pub(crate) fn reaches(&self, address: SocketAddr) -> bool {
        self.is_ipv4 == address.is_ipv4()
    }

    /// Receives waiting datagrams into `buffers`, and returns the number of buffers filled.
    pub(crate) fn receive(&self, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> usize {
        self.state.recv(UdpSockRef::from(&self.socket), buffers, metas).unwrap_or(0)
    }

    /// Sends a batch of datagrams. Returns false if they are too large for the link. Any other error drops them silently, as
    /// the network may also do.
    pub(crate) fn send(&mut self, datagrams: &Datagrams<'_>) -> bool {
        let is_batch = datagrams.bytes.len() > datagrams.size;
        let could_segment = self.state.max_gso_segments() > 1;
        let uses_gso = is_batch && could_segment;
        let mut sent = if is_batch && !uses_gso {
            self.send_each(datagrams)
        } else {
            self.transmit(datagrams, datagrams.bytes)
        };
        // Retry without GSO. The NIC may not support it, or the cause may be different: before Linux 6.14, oversized datagrams
        // give the same error.
        if uses_gso && matches!(errno(&sent), Some(libc::EINVAL | libc::EIO)) {
            sent = self.send_each(datagrams);
        }
        // quinn-udp disables GSO permanently after any such error, even for a single datagram to a blackhole route. That is
        // correct only if sending the datagrams one by one succeeded, so enable GSO again otherwise.
        if sent.is_err()
            && could_segment
            && self.state.max_gso_segments() == 1
            && let Ok(state) = DatagramSocket::prepare(&self.socket)
        {
            self.state = state;
        }
        errno(&sent) != Some(libc::EMSGSIZE)
    }

    fn send_each(&self, datagrams: &Datagrams<'_>) -> io::Result<()> {
        let mut each = datagrams.bytes.chunks(datagrams.size.max(1));
        each.try_for_each(|bytes| self.transmit(datagrams, bytes))
    }

    fn transmit(&self, datagrams: &Datagrams<'_>, contents: &[u8]) -> io::Result<()> {
        let transmit = Transmit {
            destination: datagrams.to,
            ecn: EcnCodepoint::from_bits(datagrams.ecn),
            contents,
            segment_size: Some(datagrams.size),
            src_ip: None,
        };
        self.state.try_send(UdpSockRef::from(&self.socket), &transmit)
    }
}

fn errno(result: &io::Result<()>) -> Option<i32> {
    result.as_ref().err()?.raw_os_error()
}

/// Makes the kernel choose among the sockets that share an address by the datagram's third byte, which is the queue number
/// (`SO_ATTACH_REUSEPORT_CBPF`, socket(7)). Sockets are numbered in the order in which they were bound.
fn steer(socket: &UdpSocket, queues: u8) -> io::Result<()> {
    // BPF_LD | BPF_B | BPF_ABS, BPF_ALU | BPF_MOD | BPF_K, BPF_RET | BPF_A (linux/bpf_common.h).
    let mut steps = [(0x30, 2), (0x94, queues.into()), (0x16, 0)].map(|(code, k)| libc::sock_filter {
        code,
        jt: 0,
        jf: 0,
        k,
    });
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    Ok(setsockopt(socket, sockopt::AttachReusePortCbpf, &program)?)
}
