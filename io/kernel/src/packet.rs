//! Sends and captures raw Ethernet frames (packet(7)). Tests use this to check which packets Tartan lets through.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockType, recv, send, setsockopt, socket, sockopt,
};
use nix::sys::time::TimeVal;
use tartan_model::IfName;

use crate::{KernelError, Rtnl, netns, sys};

/// Maximum frame length, large enough for a jumbo frame.
const MAX_FRAME_LEN: usize = 9216;

/// A packet socket that sees all frames on one interface.
#[derive(Debug)]
pub struct PacketSocket(OwnedFd);

impl PacketSocket {
    /// Opens a socket on an interface in another network namespace.
    ///
    /// # Errors
    /// Fails if the interface does not exist, or without `CAP_NET_RAW`.
    pub fn open_in(netns: BorrowedFd<'_>, interface: &IfName) -> Result<PacketSocket, KernelError> {
        let index = Rtnl::open_in(netns)?.index(interface)?;
        let opened = netns::run_in(netns, || {
            // With protocol 0, the socket receives nothing until it is bound to the interface.
            let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)?;
            sys::bind_packet(socket.as_fd(), index, libc::ETH_P_ALL)?;
            Ok(PacketSocket(socket))
        })?;
        opened.map_err(KernelError::Socket)
    }

    /// Sends a frame, which must include the Ethernet header.
    ///
    /// # Errors
    /// Fails if the interface rejects the frame.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        send(self.0.as_raw_fd(), frame, MsgFlags::empty()).map(drop).map_err(Into::into)
    }

    /// Returns the next incoming or outgoing frame, or `None` if there is none within `timeout`.
    ///
    /// # Errors
    /// Fails if the interface no longer exists.
    pub fn receive(&self, timeout: Duration) -> io::Result<Option<Vec<u8>>> {
        let timeout = timeout.max(Duration::from_micros(1));
        let timeval = TimeVal::new(timeout.as_secs() as i64, timeout.subsec_micros().into());
        setsockopt(&self.0, sockopt::ReceiveTimeout, &timeval)?;
        let mut frame = vec![0; MAX_FRAME_LEN];
        match recv(self.0.as_raw_fd(), &mut frame, MsgFlags::empty()) {
            Ok(length) => {
                frame.truncate(length);
                Ok(Some(frame))
            }
            Err(nix::errno::Errno::EAGAIN | nix::errno::Errno::EINTR) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }
}
