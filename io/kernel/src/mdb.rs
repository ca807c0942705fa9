//! Static entries in a bridge's multicast database (MDB), which deliver neighbor solicitations to a pod.
//!
//! A snooping bridge sends a solicitation only to the ports that have reported the target's solicited-node group. The bridge
//! queries a new port at once, and a query makes the pod replace its pending reports with one that it sends up to 10 s later
//! (net/ipv6/mcast.c, `mld_process_v1`). A pod also skips its report if it receives another pod's for the same group.

use std::net::{IpAddr, Ipv6Addr};

use netlink_packet_core::NetlinkSerializable;
use tartan_model::{IfName, Mac};

use crate::Request;
use crate::kernel::Kernel;
use crate::write::REPLACE;

// From linux/rtnetlink.h and linux/if_bridge.h. `netlink-packet-route` has no MDB messages.
const RTM_NEWMDB: u16 = 84;
const MDBA_SET_ENTRY: u16 = 1;
const MDB_PERMANENT: u8 = 1;
/// The size of `struct br_port_msg`.
const HEADER_LEN: usize = 8;
/// The size of `struct br_mdb_entry` and its attribute header.
const ATTRIBUTE_LEN: u16 = 32;

/// A request that makes a bridge port a permanent member of a group. The kernel deletes the entry with the port.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Membership {
    bridge: u32,
    port: u32,
    group: Ipv6Addr,
}

impl Kernel {
    /// Makes a bridge deliver the neighbor solicitations for a pod's IPv6 addresses, including its link-local one, to its port.
    ///
    /// A failure is only logged. A kernel without snooping floods the solicitations, and any other learns the groups from the
    /// pod's reports.
    pub fn join_solicited_groups(&mut self, bridge: &IfName, port: &IfName, mac: Mac, addresses: &[IpAddr]) {
        if !addresses.iter().any(IpAddr::is_ipv6) {
            return;
        }
        let Some(bridge_index) = self.links.owned_matching(|name| name == bridge).next() else { return };
        let Some(port_index) = self.links.owned_matching(|name| name == port).next() else { return };
        let mut requests = Vec::new();
        for address in addresses.iter().copied().chain([mac.link_local()]) {
            if let IpAddr::V6(address) = address {
                let group = solicited_node_group(address);
                let membership = Membership { bridge: bridge_index, port: port_index, group };
                // Replace an entry that the bridge has already learned, which would expire.
                requests.push(Request::membership(membership, REPLACE));
            }
        }
        for result in self.requests.request(requests) {
            if let Err(error) = result {
                tracing::debug!("cannot add {port} to a solicited-node group of {bridge}: {error}");
            }
        }
    }
}

/// Returns the group to which neighbor solicitations for an address are sent (RFC 4291, section 2.7.1).
fn solicited_node_group(address: Ipv6Addr) -> Ipv6Addr {
    const PREFIX: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
    Ipv6Addr::from_bits(PREFIX.to_bits() | (address.to_bits() & 0xff_ffff))
}

impl NetlinkSerializable for Membership {
    fn message_type(&self) -> u16 {
        RTM_NEWMDB
    }

    fn buffer_len(&self) -> usize {
        HEADER_LEN + usize::from(ATTRIBUTE_LEN)
    }

    fn serialize(&self, buffer: &mut [u8]) {
        const NO_FLAGS: u8 = 0;
        const NO_VLAN: [u8; 2] = [0; 2];
        const PADDING: [u8; 2] = [0; 2];
        let fields: [&[u8]; 10] = [
            &[libc::AF_BRIDGE as u8, 0, 0, 0],
            &self.bridge.to_ne_bytes(),
            &ATTRIBUTE_LEN.to_ne_bytes(),
            &MDBA_SET_ENTRY.to_ne_bytes(),
            &self.port.to_ne_bytes(),
            &[MDB_PERMANENT, NO_FLAGS],
            &NO_VLAN,
            &self.group.octets(),
            &(libc::ETH_P_IPV6 as u16).to_be_bytes(),
            &PADDING,
        ];
        buffer.copy_from_slice(&fields.concat());
    }
}
