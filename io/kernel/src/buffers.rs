//! Sets the size of socket buffers.
//!
//! Sizes above `net.core.rmem_max` and `wmem_max` need `CAP_NET_ADMIN` in the initial user namespace. In an unprivileged container,
//! a socket gets the largest size that those settings allow.

use std::os::fd::AsFd;

use nix::errno::Errno;
use nix::sys::socket::{setsockopt, sockopt};

/// Sets the size of a socket's receive buffer, in bytes.
///
/// # Errors
/// Fails if the descriptor is not a socket.
pub fn set_receive_buffer(socket: &impl AsFd, size: usize) -> nix::Result<()> {
    match setsockopt(socket, sockopt::RcvBufForce, &size) {
        Err(Errno::EPERM) => setsockopt(socket, sockopt::RcvBuf, &size),
        result => result,
    }
}

/// Sets the size of a socket's send buffer, in bytes.
///
/// # Errors
/// Fails if the descriptor is not a socket.
pub fn set_send_buffer(socket: &impl AsFd, size: usize) -> nix::Result<()> {
    match setsockopt(socket, sockopt::SndBufForce, &size) {
        Err(Errno::EPERM) => setsockopt(socket, sockopt::SndBuf, &size),
        result => result,
    }
}
