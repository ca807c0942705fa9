//! Remembers the addresses that this node has just lost, because another node may be about to take them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use tartan_model::{HostNetwork, InterfaceAddress};

/// How long a lost address is not free. VRRP moves an address within 4 s by default (RFC 9568, section 6.1).
const RESERVATION_TIME: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct ReleasedAddresses {
    until: BTreeMap<IpAddr, Instant>,
}

impl ReleasedAddresses {
    /// Fills in [`HostNetwork::released`] of the `new` state.
    pub(super) fn update(&mut self, old: &HostNetwork, new: &mut HostNetwork, now: Instant) {
        let [before, after] = [old, new].map(|host| -> BTreeSet<IpAddr> {
            host.links.iter().flat_map(|link| &link.addresses).map(InterfaceAddress::address).collect()
        });
        self.until.extend(before.difference(&after).map(|address| (*address, now + RESERVATION_TIME)));
        self.until.retain(|address, until| now < *until && !after.contains(address));
        new.released = self.until.keys().copied().collect();
    }

    /// Returns the time at which the first reservation ends.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.until.values().min().copied()
    }
}
