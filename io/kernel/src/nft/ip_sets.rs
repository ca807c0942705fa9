//! Lists and destroys the IP sets that iptables rules use (include/uapi/linux/netfilter/ipset/ip_set.h).

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};

use super::foreign::text;
use super::socket::Nftables;
use crate::KernelError;
use crate::wire::Attributes;

const SUBSYSTEM: u16 = 6 << 8;
const IPSET_CMD_DESTROY: u16 = 3;
const IPSET_CMD_LIST: u16 = 7;
const IPSET_ATTR_PROTOCOL: u16 = 1;
const IPSET_ATTR_SETNAME: u16 = 2;
const IPSET_PROTOCOL_MIN: u8 = 6;

fn request() -> Attributes {
    Attributes::default().bytes(IPSET_ATTR_PROTOCOL, &[IPSET_PROTOCOL_MIN])
}

/// Returns the names of all sets.
pub(crate) fn names(socket: &mut Nftables) -> Result<Vec<String>, KernelError> {
    let mut name = |body: &[u8]| text(body, IPSET_ATTR_SETNAME);
    let mut names =
        match socket.query(SUBSYSTEM | IPSET_CMD_LIST, NLM_F_DUMP, 0, &request(), usize::MAX, &mut name) {
            // The kernel has no IP sets.
            Err(KernelError::Refused { source, .. }) if source.errno == libc::EINVAL => Vec::new(),
            listed => listed?.ok_or(KernelError::DumpInterrupted)?,
        };
    // A large set takes several messages.
    names.dedup();
    Ok(names)
}

/// Destroys a set. That fails while a rule refers to it.
pub(crate) fn destroy(socket: &mut Nftables, name: &str) -> Result<(), KernelError> {
    let named = request().text(IPSET_ATTR_SETNAME, name);
    socket.query(SUBSYSTEM | IPSET_CMD_DESTROY, NLM_F_ACK, 0, &named, 0, &mut |_| Some(())).map(drop)
}
