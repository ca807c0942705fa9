//! Supports policy rules with DNS names: receives the DNS answers for pods from the kernel, and allows the addresses in them.

mod packets;

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, SockaddrIn, sendto};
use tartan_dataplane::lookups::learned::LearnedAddress;
use tartan_dataplane::lookups::{MESSAGE_PROTOCOL, Message};

pub use packets::{PacketLog, PacketQueue};

use crate::{Kernel, KernelError, sys};

/// Changes dynamic sets by sending [`Message`]s.
#[derive(Debug)]
pub struct Messenger(OwnedFd);

impl Messenger {
    /// Opens a raw socket in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails without `CAP_NET_RAW`.
    pub fn open() -> io::Result<Messenger> {
        sys::raw_socket(MESSAGE_PROTOCOL).map(Messenger)
    }

    /// Returns true once the message has taken effect, and false if its set is full or does not exist.
    pub fn send(&self, message: Message) -> bool {
        let to = SockaddrIn::new(127, 0, 0, 1, 0);
        // A rule drops the packet after it has changed the set (net/netfilter/core.c, `nf_hook_slow`).
        sendto(self.0.as_raw_fd(), &message.encode(), &to, MsgFlags::MSG_DONTWAIT) == Err(Errno::EPERM)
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
