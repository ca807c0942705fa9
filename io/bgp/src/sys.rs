//! Socket options that no library wraps.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr;

use nix::libc;
use socket2::{SockAddr, SockAddrStorage};

/// `struct tcp_md5sig` (include/uapi/linux/tcp.h).
#[repr(C)]
struct Signature {
    peer: SockAddrStorage,
    flags: u8,
    prefix_length: u8,
    key_length: u16,
    interface: i32,
    key: [u8; libc::TCP_MD5SIG_MAXKEYLEN],
}

/// Enables TCP MD5 signatures (RFC 2385): the socket signs its packets to `peer`, and drops the peer's packets unless they are
/// signed with the same password. On a listening socket, this applies to connections from the peer. An empty password disables
/// it.
pub(crate) fn set_password(socket: BorrowedFd<'_>, peer: IpAddr, password: &[u8]) -> io::Result<()> {
    let mut key = [0; libc::TCP_MD5SIG_MAXKEYLEN];
    key.get_mut(..password.len()).ok_or(ErrorKind::InvalidInput)?.copy_from_slice(password);
    let signature = Signature {
        peer: SockAddr::from(SocketAddr::new(peer, 0)).as_storage(),
        flags: 0,
        prefix_length: 0,
        // The cast is safe, because a password longer than 80 bytes was rejected above.
        key_length: password.len() as u16,
        interface: 0,
        key,
    };
    set(socket, libc::IPPROTO_TCP, libc::TCP_MD5SIG, &signature)
}

/// Makes a socket drop packets whose TTL or hop limit is below `ttl`. `family` is any address of the socket's family.
pub(crate) fn set_min_ttl(socket: BorrowedFd<'_>, family: IpAddr, ttl: u8) -> io::Result<()> {
    let (level, option) = match family {
        IpAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_MINTTL),
        IpAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_MINHOPCOUNT),
    };
    set(socket, level, option, &i32::from(ttl))
}

fn set<T>(socket: BorrowedFd<'_>, level: i32, option: i32, value: &T) -> io::Result<()> {
    let (value, size) = (ptr::from_ref(value).cast(), size_of::<T>() as libc::socklen_t);
    // SAFETY: `value` is valid for `size` bytes, the kernel only reads it, and the descriptor is open.
    let set = unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, value, size) };
    if set == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
