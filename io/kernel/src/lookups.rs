//! Supports policy rules with DNS names: receives the DNS answers for pods from the kernel, and allows the addresses in them.

mod packets;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use etherparse::{IpNumber, PacketBuilder};
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, SockaddrStorage, sendto, setsockopt, sockopt};
use tartan_dataplane::lookups::learned::LearnedAddress;
use tartan_dataplane::lookups::{MESSAGE_PROTOCOL, Message};

pub use packets::{PacketLog, PacketQueue};

use crate::{Kernel, KernelError, sys};

/// Changes dynamic sets by sending [`Message`]s.
#[derive(Debug)]
pub struct Messenger {
    ipv4: OwnedFd,
    /// `None` if the kernel has no IPv6.
    ipv6: Option<OwnedFd>,
}

impl Messenger {
    /// Opens raw sockets in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails without `CAP_NET_RAW`.
    pub fn open() -> io::Result<Messenger> {
        // With this protocol, the sender writes the IP header (raw(7)).
        let open = |domain| -> io::Result<OwnedFd> {
            let socket = sys::raw_socket(domain, libc::IPPROTO_RAW as u8)?;
            setsockopt(&socket, sockopt::BindToDevice, &"lo".into())?;
            Ok(socket)
        };
        Ok(Messenger { ipv4: open(libc::AF_INET)?, ipv6: open(libc::AF_INET6).ok() })
    }

    /// Returns true once the message has taken effect, and false if its set is full or does not exist.
    pub fn send(&self, message: Message) -> bool {
        let (socket, loopback, header) = match (message.addresses(), &self.ipv6) {
            ((IpAddr::V4(from), IpAddr::V4(to)), _) => {
                (&self.ipv4, Ipv4Addr::LOCALHOST.into(), PacketBuilder::ipv4(from.octets(), to.octets(), 1))
            }
            ((IpAddr::V6(from), IpAddr::V6(to)), Some(socket)) => {
                (socket, Ipv6Addr::LOCALHOST.into(), PacketBuilder::ipv6(from.octets(), to.octets(), 1))
            }
            _ => return false,
        };
        let mut packet = Vec::new();
        if header.write(&mut packet, IpNumber(MESSAGE_PROTOCOL), &message.encode()).is_err() {
            return false;
        }
        // The kernel routes by this address, and not by the header.
        let to = SockaddrStorage::from(SocketAddr::new(loopback, 0));
        // A rule drops the packet after it has changed the set (net/netfilter/core.c, `nf_hook_slow`).
        sendto(socket.as_raw_fd(), &packet, &to, MsgFlags::MSG_DONTWAIT) == Err(Errno::EPERM)
    }
}

/// Returns the addresses that pods have looked up, each with true if it has expired.
///
/// # Errors
/// Fails if nftables cannot be read.
pub fn learned_addresses(kernel: &mut Kernel) -> Result<Vec<(LearnedAddress, bool)>, KernelError> {
    kernel.filter.as_mut().map_or(Ok(Vec::new()), |filter| filter.policy.learned())
}

/// Removes all addresses that pods have looked up, if the policy table has any.
pub fn clear_learned_addresses(kernel: &mut Kernel) {
    kernel.filter.iter_mut().for_each(|filter| filter.policy.clear_learned());
}

/// Returns a number that changes whenever the policy table may have lost learned addresses.
pub fn policy_table_version(kernel: &Kernel) -> u64 {
    kernel.filter.as_ref().map_or(0, |filter| filter.policy.static_writes)
}
