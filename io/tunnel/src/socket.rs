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

/// Room for datagrams that wait, in bytes. The usual 200 KB hold three super-packets.
const ROOM: usize = 8 << 20;

/// A socket of one family, bound to one of this node's addresses.
#[derive(Debug)]
pub(crate) struct DatagramSocket {
    socket: UdpSocket,
    state: UdpSocketState,
    is_ipv4: bool,
}

/// Opens the sockets of all queues: one for each address. Of several with the same address, a frame comes to the one that it
/// names.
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
        // The address may come later.
        setsockopt(&socket, sockopt::IpFreebind, &true)?;
        buffers::set_receive_buffer(&socket, ROOM)?;
        buffers::set_send_buffer(&socket, ROOM)?;
        socket.bind(&address.into())?;
        let socket = UdpSocket::from(socket);
        let state = DatagramSocket::prepare(&socket)?;
        Ok(DatagramSocket { socket, state, is_ipv4: address.is_ipv4() })
    }

    fn prepare(socket: &UdpSocket) -> io::Result<UdpSocketState> {
        let state = UdpSocketState::new(UdpSockRef::from(socket))?;
        // Nobody needs them, and the kernel would stamp all packets of the machine (`net_enable_timestamp`).
        setsockopt(socket, sockopt::ReceiveTimestampns, &false)?;
        Ok(state)
    }

    /// Readable when datagrams wait.
    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Whether it can send there.
    pub(crate) fn reaches(&self, address: SocketAddr) -> bool {
        self.is_ipv4 == address.is_ipv4()
    }

    /// Fills the buffers with datagrams that wait, and returns how many it filled.
    pub(crate) fn receive(&self, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> usize {
        self.state.recv(UdpSockRef::from(&self.socket), buffers, metas).unwrap_or(0)
    }

    /// Sends datagrams. Returns false if they are too large for the link. Any other error loses them, as the way may do, too.
    pub(crate) fn send(&mut self, datagrams: &Datagrams<'_>) -> bool {
        let is_train = datagrams.bytes.len() > datagrams.size;
        let could_segment = self.state.max_gso_segments() > 1;
        let is_cut_by_kernel = is_train && could_segment;
        let mut sent = if is_train && !is_cut_by_kernel {
            self.send_each(datagrams)
        } else {
            self.transmit(datagrams, datagrams.bytes)
        };
        // The card cannot cut them, or something else is wrong: until Linux 6.14 too large ones are the same error.
        if is_cut_by_kernel && matches!(errno(&sent), Some(libc::EINVAL | libc::EIO)) {
            sent = self.send_each(datagrams);
        }
        // quinn-udp disables segmentation for good after any such error, also for a single datagram to a blackhole route. That is
        // right only if the same datagrams passed one by one.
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

/// Has the kernel choose among sockets with one address by the third byte of a datagram, which names the queue
/// (`SO_ATTACH_REUSEPORT_CBPF`, socket(7)). They count in the order in which they were bound.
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
