//! Remembers the MAC address of each neighbor, because a notification has only the new one.
//!
//! The kernel reports each neighbor in use about twice a minute, as its entry becomes stale and is confirmed again.

use std::collections::BTreeMap;
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage::{DelNeighbour, NewNeighbour};
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourFlags};
use tartan_bpf::Subject;
use tartan_model::Mac;

use crate::read::to_mac;
use crate::rtnl::Message;

/// The MAC address of each resolved ARP and NDP entry, by link index and IP address.
///
/// The kernel includes the address only in valid states (`neigh_fill_info`). It reports every deletion, so this map is
/// no larger than its own table.
#[derive(Debug, Default)]
pub(crate) struct Neighbors {
    macs: BTreeMap<(u32, IpAddr), Mac>,
    /// True from a dump of all neighbors until notifications are lost.
    pub(crate) is_complete: bool,
}

impl Neighbors {
    /// Records a notification or a dumped entry. Returns the previous MAC address if it no longer applies, and `None`
    /// if the effect is unknown.
    pub(crate) fn update(&mut self, message: &Message<'_>) -> Option<Vec<Subject>> {
        let Ok(NewNeighbour(entry) | DelNeighbour(entry)) = message.parse() else {
            *self = Neighbors::default();
            return None;
        };
        let (mut address, mut mac) = (None, None);
        for attribute in entry.attributes {
            match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => address = Some(v4.into()),
                NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => address = Some(v6.into()),
                NeighbourAttribute::LinkLayerAddress(bytes) => mac = to_mac(&bytes),
                _ => {}
            }
        }
        let address = address.filter(|_| !entry.header.flags.contains(NeighbourFlags::Proxy))?;
        let (key, new) =
            ((entry.header.ifindex, address), mac.filter(|_| message.kind != libc::RTM_DELNEIGH));
        let old = match new {
            Some(mac) => self.macs.insert(key, mac),
            None => self.macs.remove(&key),
        };
        (old.is_some() || self.is_complete)
            .then(|| Vec::from_iter(old.filter(|_| old != new).map(Subject::Mac)))
    }
}
