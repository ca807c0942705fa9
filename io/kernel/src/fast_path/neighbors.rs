//! Recognizes the neighbor notifications that cannot affect a cached flow.
//!
//! The kernel reports each neighbor in use about twice a minute, as its entry becomes stale and is confirmed again.

use std::collections::BTreeMap;
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage::{DelNeighbour, NewNeighbour};
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourFlags};

use crate::rtnl::Message;

/// The last reported link-layer address of each ARP and NDP entry, by link index and IP address.
///
/// The address is `None` while an entry is unresolved or has failed, because the kernel includes it only in valid
/// states (`neigh_fill_info`). The kernel reports every deletion, so this map is no larger than its own table.
#[derive(Debug, Default)]
pub(crate) struct Neighbors(BTreeMap<(u32, IpAddr), Option<Vec<u8>>>);

impl Neighbors {
    /// Returns true if a netlink notification only confirms the MAC address that was last seen for an ARP or NDP entry.
    /// Remembers the address for the next call.
    pub(crate) fn is_refresh(&mut self, message: &Message<'_>) -> bool {
        let is_neighbor = matches!(message.kind, libc::RTM_NEWNEIGH | libc::RTM_DELNEIGH);
        // FDB entries have the same message types, but the family AF_BRIDGE.
        if !is_neighbor || !matches!(i32::from(message.byte(0)), libc::AF_INET | libc::AF_INET6) {
            return false;
        }
        let Ok(NewNeighbour(entry) | DelNeighbour(entry)) = message.parse() else {
            self.clear();
            return false;
        };
        let (mut address, mut mac) = (None, None);
        for attribute in entry.attributes {
            match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => address = Some(v4.into()),
                NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => address = Some(v6.into()),
                NeighbourAttribute::LinkLayerAddress(bytes) => mac = Some(bytes),
                _ => {}
            }
        }
        let Some(address) = address.filter(|_| !entry.header.flags.contains(NeighbourFlags::Proxy)) else {
            return false;
        };
        let key = (entry.header.ifindex, address);
        if message.kind == libc::RTM_DELNEIGH {
            return self.0.remove(&key) == Some(None);
        }
        self.0.insert(key, mac.clone()) == Some(mac)
    }

    /// Forgets all neighbors. Call this if notifications were lost.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}
