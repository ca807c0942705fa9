//! Tags stray frames, so that the policy table can evaluate them for each receiver.
//!
//! A stray frame leaves a bridge by a pod's port without being addressed to that pod: it is a broadcast or multicast
//! frame, or carries an address that the pod has given itself. Its destination address does not identify the receiver,
//! and the IP hooks only see the bridge, not the port. So the bridge's `forward` hook, which runs once for each port,
//! writes a tag for the port into the packet's priority. No other field of 32 bits is free: most of the packet mark
//! belongs to other programs.

use std::net::{IpAddr, Ipv4Addr};

use tartan_model::Family;

use crate::antispoof::{SOURCES, is_frame_of};
use crate::by_family;
use crate::nftables::KeyType::{Address, IfName};
use crate::nftables::{
    ACCEPT, BROADCAST, ByFamily, Chain, DEVICES, Data, Field, Hook, MULTICAST, Rule, Set, Statement, is,
    is_not,
};
use crate::reserved::mark::STRAY;
use crate::reserved::priority::GUARDS;

/// Maps a bridge port to the tag for the IP frames that leave through it without being addressed to its pod.
pub static RECEIVERS: ByFamily = by_family!("receivers", |name, F| Set::new(name, &[IfName])
    .with(Data::Values(&[Address(Family::Ipv4)]))
    .listed_as(&[Field::Oifname, Field::Priority]));

/// The tag for frames that leave through a tunnel port. The receiving nodes apply their own pods' policies to them.
pub const TUNNEL_TAG: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 0);

/// Returns the tag that identifies the pod with this address as a frame's receiver.
///
/// Tags are in 232.0.0.0/5, so that they fit the IPv4 sets of the policy table and are never a pod's address. Addresses
/// that differ only in their last 27 bits never share a tag. The higher bits are hashed, so two pools rarely collide.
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

/// Returns true if an address is in the range of [`receiver_tag`].
pub fn is_receiver_tag(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if address.to_bits() >> 27 == 0xe800_0000 >> 27)
}

/// Returns the chain that tags frames with their receiver before the IP hooks see them.
pub(crate) fn chain() -> Chain {
    let [no_broadcast, no_multicast] = [BROADCAST, MULTICAST].map(|kind| is_not(Field::PacketType, kind));
    let mut rules = vec![vec![is(Field::Oifname, DEVICES), no_broadcast, no_multicast, ACCEPT]];
    for family in Family::ALL {
        let is_addressed =
            SOURCES[family].contains([Field::Oifname, Field::EtherDestination, Field::Destination(family)]);
        let tag = Statement::SetPriority(RECEIVERS[family].name.clone(), vec![Field::Oifname]);
        // `nft` must list the IPv6 address as a number, like the elements of its set.
        let accept = match family {
            Family::Ipv4 => vec![is_frame_of(family), is_addressed, ACCEPT],
            Family::Ipv6 => vec![is_addressed, is_frame_of(family), ACCEPT],
        };
        rules.extend([accept, vec![is_frame_of(family), tag, Statement::Mark(STRAY)]]);
    }
    Chain::filter("strays", Hook::Forward, GUARDS, rules)
}

/// Returns the rule that removes the receiver's tag after the IP hooks. It resets the packet priority to 0, which is
/// the original value for frames from pods and tunnels.
pub(crate) fn untag() -> Rule {
    vec![Statement::Marked(STRAY), Statement::Unmark(STRAY), Statement::SetPriorityTo(0)]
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
