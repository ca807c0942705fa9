//! Tags stray frames, so that the policy table can evaluate them for each receiver.
//!
//! A stray frame leaves a bridge by a pod's port without being addressed to that pod: it is a broadcast or multicast frame, or
//! carries an address that the pod has given itself. Its destination address does not identify the receiver, and the IP hooks
//! only see the bridge, not the port. So the bridge's `forward` hook, which runs once for each port, writes a tag for the port
//! into the packet's priority. No other field of 32 bits is free: most of the packet mark belongs to other programs.

use std::net::{IpAddr, Ipv4Addr};

use crate::chain::{BROADCAST, DEVICES, MULTICAST, PRIORITY, base, is};
use crate::nftables::{BaseKind, Chain, Field, Holds, Hook, KeyType, Rule, Set, Statement};

/// The bit of the packet mark that a stray frame has while its priority is a tag.
pub const STRAY: u32 = 0x1000_0000;

/// The tag of tunnel ports. The nodes behind them evaluate the frame for their own pods.
pub const TUNNEL_TAG: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 0);

/// Returns the tag of the pod that has this address.
///
/// Tags are in 232.0.0.0/5, so that they fit the IPv4 sets of the policy table and are never a pod's address. Addresses that share
/// all but their last 27 bits have different tags. Other bits are mixed in, so that two pools rarely collide.
pub fn receiver_tag(address: IpAddr) -> Ipv4Addr {
    const BITS: u32 = 27;
    const MASK: u128 = (1 << BITS) - 1;
    /// 2^128 divided by the golden ratio, made odd (Fibonacci hashing).
    const MIX: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    let bits = match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    };
    let prefix = (bits >> BITS).wrapping_mul(MIX) >> (u128::BITS - BITS);
    Ipv4Addr::from_bits(0xe800_0000 | ((bits ^ prefix) & MASK) as u32)
}

/// Maps from a bridge's ports to their tags, for IPv4 and for IPv6 packets.
pub(crate) fn sets() -> [Set; 2] {
    let map = |name| Set { name, key: vec![KeyType::IfName], holds: Holds::Values(&[KeyType::Ipv4]) };
    [map("receivers_ipv4"), map("receivers_ipv6")]
}

/// The chain that tags frames before the IP hooks see them.
pub(crate) fn chain() -> Chain {
    let is_unicast = [BROADCAST, MULTICAST].map(|kind| Statement::Not(Field::PacketType, kind.into()));
    let into_tunnel = [is(Field::Oifname, DEVICES)].into_iter().chain(is_unicast).chain([Statement::Accept]);
    let of_family = |ether_type: &'static [u8], own, destination, receivers| {
        let is_family = || is(Field::EtherType, ether_type);
        let is_own = Statement::In(own, vec![Field::Oifname, Field::EtherDestination, destination]);
        [
            vec![is_family(), is_own, Statement::Accept],
            vec![
                is_family(),
                Statement::SetPriority(receivers, vec![Field::Oifname]),
                Statement::Mark(STRAY),
            ],
        ]
    };
    let mut rules = vec![into_tunnel.collect()];
    rules.extend(of_family(&[0x08, 0x00], "sources_ipv4", Field::Ipv4Destination, "receivers_ipv4"));
    rules.extend(of_family(&[0x86, 0xdd], "sources_ipv6", Field::Ipv6Destination, "receivers_ipv6"));
    base("strays", BaseKind::Filter, Hook::Forward, PRIORITY, rules)
}

/// The rule that removes the tag after the IP hooks. Frames from pods and tunnels had priority 0 before.
pub(crate) fn untag() -> Rule {
    vec![Statement::Marked(STRAY), Statement::Unmark(STRAY), Statement::ClearPriority]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::Ipv6Addr;

    use super::*;

    #[test]
    fn pods_of_usual_pools_have_different_tags() {
        let ipv4 = ["10.32.0.0", "10.244.0.0", "172.20.0.0", "192.168.0.0"].into_iter().flat_map(|first| {
            let first = first.parse::<Ipv4Addr>().unwrap().to_bits();
            (0..1024).map(move |host| IpAddr::from(Ipv4Addr::from_bits(first + host)))
        });
        let ipv6 = (0..16).flat_map(|block| {
            (0..256).map(move |host| IpAddr::from(Ipv6Addr::new(0xfd00, 0x10, 0x244, block, 0, 0, 0, host)))
        });
        let tags: BTreeSet<Ipv4Addr> = ipv4.chain(ipv6).map(receiver_tag).collect();
        assert_eq!(tags.len(), 4 * 1024 + 16 * 256);
        assert!(tags.iter().all(|tag| tag.is_multicast() && *tag != TUNNEL_TAG));
    }
}
