//! Traffic statistics of Tartan's tunnel devices: what they have sent, and when each peer's FDB entry was last used.

use std::time::Duration;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::NeighbourAttribute;
use tartan_model::{IfName, Mac};

use crate::message::link_by_name;
use crate::rtnl::Message;
use crate::wire;
use crate::{Kernel, KernelError, Request, tables};

/// Clock ticks per second, the unit in which the kernel reports ages to user space.
const USER_HZ: u32 = 100;

/// The time since an FDB entry was last used to send a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FdbUsage {
    /// The inner destination MAC address.
    pub mac: Mac,
    /// The time since the last use.
    pub ago: Duration,
}

impl Kernel {
    /// Returns the total numbers of packets and of bytes that these devices have sent. Missing devices count as zero. Queries
    /// each device individually instead of dumping all links.
    pub fn sent<'a>(&mut self, devices: impl IntoIterator<Item = &'a IfName>) -> [u64; 2] {
        let request = |name| Request::new(RouteNetlinkMessage::GetLink(link_by_name(name)), 0);
        let requests: Vec<Request> = devices.into_iter().map(request).collect();
        let mut sent = [0u64; 2];
        self.requests.exchange(requests, |_, message| {
            for (sum, counter) in sent.iter_mut().zip(tx_counters(&message).unwrap_or_default()) {
                *sum = sum.saturating_add(counter);
            }
        });
        sent
    }

    /// Returns when each FDB entry of a VXLAN device was last used. Dumps the device's whole FDB.
    ///
    /// # Errors
    /// Fails if the device does not exist or the dump fails.
    pub fn last_used(&mut self, device: &IfName) -> Result<Vec<FdbUsage>, KernelError> {
        let index = self.requests.index(device)?;
        let dump = self.requests.dump(&tables::fdb(index))?;
        let used = dump.messages().filter_map(|message| match message.parse() {
            Ok(RouteNetlinkMessage::NewNeighbour(entry)) => used(&entry.attributes),
            _ => None,
        });
        Ok(used.collect())
    }
}

/// Extracts `tx_packets` and `tx_bytes` from a link message (linux/if_link.h, `struct rtnl_link_stats64`). This runs every second, so
/// it avoids parsing the message's roughly fifty attributes.
fn tx_counters(link: &Message<'_>) -> Option<[u64; 2]> {
    const IFLA_STATS64: u16 = 23;
    /// Size of `struct ifinfomsg`, which precedes the attributes.
    const IFINFOMSG_LEN: usize = 16;
    let stats = wire::find(link.payload.get(IFINFOMSG_LEN..)?, IFLA_STATS64)?;
    let [_rx_packets, packets, _rx_bytes, bytes, ..] = stats.as_chunks().0 else { return None };
    Some([*packets, *bytes].map(u64::from_ne_bytes))
}

fn used(attributes: &[NeighbourAttribute]) -> Option<FdbUsage> {
    let mut mac = None;
    let mut ticks = None;
    for attribute in attributes {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => {
                mac = bytes.as_slice().try_into().ok().map(Mac::from_bytes)
            }
            NeighbourAttribute::CacheInfo(info) => ticks = Some(info.used),
            _ => {}
        }
    }
    Some(FdbUsage { mac: mac?, ago: Duration::from_secs(1) * ticks? / USER_HZ })
}
