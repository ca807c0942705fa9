//! Decides whether this node is behind NAT, from the source addresses that other members report.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use nix::ifaddrs::getifaddrs;
use tartan_gossip::{Moment, Sighting};
use tartan_model::{Family, NatAddress, Node, NodeId};

/// How long a member's report of this node's source address stays valid. Members repeat it every minute.
const VALIDITY: Duration = Duration::from_secs(150);

/// How long a neighbor (a member reached without NAT) stays listed. In a large mesh, it rarely gets a message.
const NEIGHBOR_VALIDITY: Duration = Duration::from_secs(3600);
/// Maximum number of neighbors that a node publishes.
const MAX_NEIGHBORS: usize = 256;

/// This node's knowledge of the NAT routers between it and other members.
#[derive(Debug, Default)]
pub(super) struct OwnNat {
    /// The detected NAT routers, at most one per address family.
    routers: Vec<Router>,
    /// This node's own and configured public addresses.
    addresses: Vec<IpAddr>,
    /// The families for which a public address is configured.
    configured: Vec<Family>,
}

#[derive(Debug)]
struct Router {
    address: IpAddr,
    /// True if a member has reported this address since the agent started.
    is_confirmed: bool,
    seen_at: Moment,
    /// When a member last opened a connection to this node through the router.
    forwarded_at: Option<Moment>,
    /// The members that see this node's untranslated address, each with the time of its last report.
    neighbors: BTreeMap<NodeId, Moment>,
}

impl OwnNat {
    /// Restores the NAT state from the node record that this node last published.
    pub(super) fn restore(node: &Node, now: Moment) -> OwnNat {
        let router = |nat: &NatAddress| Router {
            address: nat.address,
            is_confirmed: false,
            seen_at: now,
            forwarded_at: nat.is_forwarded.then_some(now),
            neighbors: nat.neighbors.iter().map(|neighbor| (*neighbor, now)).collect(),
        };
        let mut restored = OwnNat { routers: node.nat.iter().map(router).collect(), ..OwnNat::default() };
        restored.addresses = node.all_addresses().collect();
        restored.set_node(node);
        restored
    }

    pub(super) fn addresses(&self) -> Vec<NatAddress> {
        let nat = |router: &Router| NatAddress {
            address: router.address,
            is_forwarded: router.forwarded_at.is_some(),
            neighbors: router.neighbors.keys().copied().take(MAX_NEIGHBORS).collect(),
        };
        self.routers.iter().map(nat).collect()
    }

    /// Forgets the router of each family in which this node's addresses have changed, because the node may have moved.
    pub(super) fn set_node(&mut self, node: &Node) {
        let addresses: Vec<IpAddr> = node.all_addresses().collect();
        let of = |addresses: &[IpAddr], family| -> Vec<IpAddr> {
            addresses.iter().copied().filter(|address| Family::of(*address) == family).collect()
        };
        let is_unchanged = |family| of(&addresses, family) == of(&self.addresses, family);
        self.routers.retain(|router| is_unchanged(Family::of(router.address)));
        self.configured = node.public_addresses.iter().copied().map(Family::of).collect();
        self.addresses = addresses;
    }

    /// Records the source address that a member sees for this node. `is_local` is true if this machine has it.
    pub(super) fn note(&mut self, sighting: Sighting, is_local: bool, now: Moment) {
        let Sighting { by, address, before, is_forwarded } = sighting;
        let family = Family::of(address);
        if let Some(router) = self.routers.iter_mut().find(|router| Family::of(router.address) == family) {
            match is_local {
                true => router.neighbors.insert(by, now),
                false => router.neighbors.remove(&by),
            };
        }
        let Some(own) = self.addresses.iter().find(|own| Family::of(**own) == family) else { return };
        // Ignore a private address reported for a node with a public one: the reporting member's own router has
        // translated the source address.
        let is_members_router = is_private(address) && !is_private(*own);
        if is_local || is_members_router || self.configured.contains(&family) {
            return;
        }
        // With nested NAT, members report different addresses. Keep the first one until a member sees it change.
        let is_replaced = |router: &Router| !router.is_confirmed || before == Some(router.address);
        let is_other = |router: &Router| Family::of(router.address) == family && router.address != address;
        self.routers.retain(|router| !(is_other(router) && is_replaced(router)));
        if self.routers.iter().all(|router| Family::of(router.address) != family) {
            self.routers.push(Router {
                address,
                is_confirmed: true,
                seen_at: now,
                forwarded_at: None,
                neighbors: BTreeMap::new(),
            });
        }
        if let Some(router) = self.routers.iter_mut().find(|router| router.address == address) {
            (router.is_confirmed, router.seen_at) = (true, now);
            router.forwarded_at = is_forwarded.then_some(now).or(router.forwarded_at);
        }
    }

    /// Removes expired reports. While no member is reachable, reports are kept, but any new report replaces them.
    pub(super) fn expire(&mut self, is_alone: bool, now: Moment) {
        for router in self.routers.iter_mut().filter(|_| is_alone) {
            (router.is_confirmed, router.seen_at) = (false, now);
            router.forwarded_at = router.forwarded_at.map(|_| now);
        }
        self.routers.retain(|router| now < router.seen_at + VALIDITY);
        for router in &mut self.routers {
            router.forwarded_at.take_if(|at| now >= *at + VALIDITY);
            router.neighbors.retain(|_, at| now < *at + NEIGHBOR_VALIDITY);
        }
    }
}

fn is_private(address: IpAddr) -> bool {
    match address {
        // Carriers and VPNs use 100.64.0.0/10 (RFC 6598).
        IpAddr::V4(address) => address.is_private() || matches!(address.octets(), [100, 64..128, ..]),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

/// Returns true if any interface of this machine has the address, or if the interfaces cannot be read.
pub(super) fn is_local(address: IpAddr) -> bool {
    let Ok(interfaces) = getifaddrs() else { return true };
    interfaces.filter_map(|interface| interface.address).any(|own| match address {
        IpAddr::V4(address) => own.as_sockaddr_in().is_some_and(|own| own.ip() == address),
        IpAddr::V6(address) => own.as_sockaddr_in6().is_some_and(|own| own.ip() == address),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(address: &str) -> Node {
        let node =
            serde_json::json!({"id": "0".repeat(32), "name": "n1", "addresses": [address], "mtu": 1500});
        serde_json::from_value(node).unwrap()
    }

    fn sighting(address: u8, before: Option<u8>, is_forwarded: bool) -> Sighting {
        let ip = |last| IpAddr::from([203, 0, 113, last]);
        Sighting {
            by: NodeId::from_bytes([2; 16]),
            address: ip(address),
            before: before.map(ip),
            is_forwarded,
        }
    }

    fn shown(nat: &OwnNat) -> Vec<String> {
        nat.addresses().iter().map(|nat| format!("{} {}", nat.address, nat.is_forwarded)).collect()
    }

    #[test]
    fn first_address_stays_until_a_member_sees_it_change() {
        let mut nat = OwnNat::restore(&node("192.168.1.2/24"), Moment::ZERO);
        nat.note(sighting(1, None, false), false, Moment::ZERO);
        nat.note(sighting(2, None, true), false, Moment::ZERO);
        assert_eq!(shown(&nat), ["203.0.113.1 false"]);
        nat.note(sighting(3, Some(1), true), false, Moment::ZERO);
        nat.note(sighting(3, None, false), false, Moment::ZERO);
        assert_eq!(shown(&nat), ["203.0.113.3 true"]);
        nat.set_node(&node("192.168.1.2/24"));
        assert_eq!(shown(&nat).len(), 1);
        nat.set_node(&node("198.51.100.2/24"));
        assert!(shown(&nat).is_empty());
    }

    #[test]
    fn reports_expire_only_while_other_members_answer() {
        let mut nat = OwnNat::restore(&node("192.168.1.2/24"), Moment::ZERO);
        nat.note(sighting(1, None, true), false, Moment::ZERO);
        nat.expire(true, VALIDITY);
        assert_eq!(shown(&nat), ["203.0.113.1 true"]);
        nat.note(sighting(1, None, false), false, VALIDITY * 2);
        nat.expire(false, VALIDITY * 2);
        assert_eq!(shown(&nat), ["203.0.113.1 false"]);
        nat.expire(false, VALIDITY * 3);
        assert!(shown(&nat).is_empty());
    }

    #[test]
    fn a_member_that_sees_the_own_address_is_a_neighbor() {
        let mut nat = OwnNat::restore(&node("192.168.1.2/24"), Moment::ZERO);
        let direct = Sighting { address: [192, 168, 1, 2].into(), ..sighting(1, None, false) };
        nat.note(sighting(1, None, false), false, Moment::ZERO);
        nat.note(direct, true, Moment::ZERO);
        assert_eq!(nat.addresses()[0].neighbors, [direct.by]);
        nat.note(sighting(1, None, false), false, Moment::ZERO);
        assert!(nat.addresses()[0].neighbors.is_empty());
    }

    #[test]
    fn a_public_node_ignores_reports_of_private_addresses() {
        let mut nat = OwnNat::restore(&node("198.51.100.2/24"), Moment::ZERO);
        nat.note(
            Sighting { address: [172, 17, 0, 1].into(), ..sighting(1, None, false) },
            false,
            Moment::ZERO,
        );
        assert!(nat.addresses().is_empty());
    }

    #[test]
    fn configured_public_address_takes_precedence() {
        let node = Node { public_addresses: vec![[203, 0, 113, 9].into()], ..node("192.168.1.2/24") };
        let mut nat = OwnNat::restore(&node, Moment::ZERO);
        nat.note(sighting(1, None, false), false, Moment::ZERO);
        assert!(shown(&nat).is_empty());
        assert!(is_local([127, 0, 0, 1].into()) && !is_local([203, 0, 113, 9].into()));
    }
}
