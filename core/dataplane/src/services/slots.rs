//! Assigns the endpoints of a frontend to numbered slots.
//!
//! A list of more than M/2 and at most M endpoints uses the slots M to 2M-1, where M is a power of two. An endpoint's slot
//! follows from its hash, so most endpoints keep their slots when the list changes, and when the agent restarts.

use std::net::{IpAddr, SocketAddr};

/// Maximum number of endpoints of one frontend that get connections.
pub const MAX_ENDPOINTS: usize = 8192;

/// Returns each value of M.
pub(super) fn classes() -> impl Iterator<Item = u32> {
    (0..=MAX_ENDPOINTS.ilog2()).map(|bits| 1 << bits)
}

/// Returns the used slots, each with its endpoint.
pub(super) fn assign(endpoints: &[SocketAddr]) -> Vec<(u32, SocketAddr)> {
    let size = endpoints.len().min(MAX_ENDPOINTS).next_power_of_two();
    let mut slots: Vec<Option<SocketAddr>> = vec![None; size];
    for endpoint in endpoints.iter().take(size) {
        let address = match endpoint.ip() {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        let hash = stable_hash(&[&address.octets(), &endpoint.port().to_be_bytes()]);
        // An odd step visits every slot. It differs between endpoints, so that collisions do not form long runs.
        let (first, step) = (hash as usize % size, ((hash >> 32) as usize % size) | 1);
        let free =
            (0..size).map(|tried| (first + tried * step) % size).find(|at| slots.get(*at) == Some(&None));
        if let Some(slot) = free.and_then(|at| slots.get_mut(at)) {
            *slot = Some(*endpoint);
        }
    }
    (size as u32..).zip(slots).filter_map(|(slot, endpoint)| Some((slot, endpoint?))).collect()
}

/// Hashes byte strings with FNV-1a and the finalizer of SplitMix64. Nodes of different releases must agree on the result.
pub fn stable_hash(parts: &[&[u8]]) -> u64 {
    let bytes = parts.iter().flat_map(|part| part.iter().chain(&[0xff]));
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    });
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::Ipv4Addr;

    use super::*;

    fn endpoints(count: u32) -> Vec<SocketAddr> {
        (0..count).map(|number| (Ipv4Addr::from(0x0a00_0000 + number), 80).into()).collect()
    }

    #[test]
    fn every_endpoint_gets_one_slot_of_its_class() {
        for (count, class) in
            [(0, 1), (1, 1), (2, 2), (3, 4), (5, 8), (1024, 1024), (5000, 8192), (9000, 8192)]
        {
            let slots = assign(&endpoints(count));
            let assigned: BTreeSet<SocketAddr> = slots.iter().map(|(_, endpoint)| *endpoint).collect();
            assert_eq!([slots.len(), assigned.len()], [count.min(8192) as usize; 2]);
            assert!(slots.iter().all(|(slot, _)| (class..2 * class).contains(slot)), "{count}");
        }
    }

    #[test]
    fn removing_an_endpoint_moves_few_others() {
        let all = endpoints(5000);
        let before = BTreeSet::from_iter(assign(&all));
        for removed in (0..5000).step_by(500) {
            let mut rest = all.clone();
            rest.remove(removed);
            let moved = assign(&rest).iter().filter(|slot| !before.contains(slot)).count();
            assert!(moved < 20, "{moved} endpoints moved");
        }
    }
}
