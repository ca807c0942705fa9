//! The frames in which agents list the addresses that they hold (docs/reference/internals.md#beacons).

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::time::Duration;

use tartan_model::NodeId;

use super::{Cluster, Fitness};

/// The start of each beacon, which ends with the format's version.
const MAGIC: &[u8] = b"tartan\x01";
/// Maximum number of addresses in one beacon, which then fits an MTU of 1280 bytes.
const PAGE_SIZE: usize = 56;
const LOWEST: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
const HIGHEST: IpAddr = IpAddr::V6(Ipv6Addr::from_bits(u128::MAX));
const HOLDER_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the interval between the beacons of a node that holds nothing. All such nodes together send at most 50 a second.
pub(super) fn standby_interval(cluster: &Cluster) -> Duration {
    Duration::from_millis(20) * cluster.members.len().max(20) as u32
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Beacon {
    pub node: NodeId,
    /// True if the node has recently received nothing, so that it probably has not served clients either.
    pub was_alone: bool,
    /// The addresses for which `held` is complete.
    pub covers: RangeInclusive<IpAddr>,
    pub held: BTreeMap<IpAddr, Holding>,
}

/// A holder's report about one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holding {
    pub fitness: Fitness,
    pub revision: u32,
}

impl Beacon {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend(self.node.bytes());
        bytes.extend([u8::from(self.was_alone), self.held.len() as u8]);
        bytes.extend(octets(*self.covers.start()));
        bytes.extend(octets(*self.covers.end()));
        for (address, holding) in &self.held {
            bytes.extend(octets(*address));
            bytes.push(holding.fitness as u8);
            bytes.extend(holding.revision.to_be_bytes());
        }
        bytes
    }

    /// Parses a frame's payload. Bytes after the last address are ignored.
    pub fn decode(bytes: &[u8]) -> Option<Beacon> {
        const LEVELS: [Fitness; 4] = [Fitness::Ineligible, Fitness::CutOff, Fitness::Detached, Fitness::Fit];
        let rest = &mut bytes.strip_prefix(MAGIC)?;
        let node = NodeId::from_bytes(take(rest)?);
        let [flags, count] = take(rest)?;
        let covers = take_address(rest)?..=take_address(rest)?;
        let mut held = BTreeMap::new();
        for _ in 0..count {
            let address = take_address(rest)?;
            let [level] = take(rest)?;
            let revision = u32::from_be_bytes(take(rest)?);
            held.insert(address, Holding { fitness: *LEVELS.get(usize::from(level))?, revision });
        }
        Some(Beacon { node, was_alone: flags & 1 == 1, covers, held })
    }
}

fn octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

fn take_address(bytes: &mut &[u8]) -> Option<IpAddr> {
    Some(Ipv6Addr::from(take::<16>(bytes)?).to_canonical())
}

/// Sends one page of the held addresses in each interval, and all pages after a change.
#[derive(Debug, Clone, Default)]
pub(super) struct BeaconTimer {
    sent: Option<BTreeMap<IpAddr, Holding>>,
    due_at: Duration,
    page: usize,
}

impl BeaconTimer {
    pub(super) fn send_all(&mut self) {
        if self.sent.as_ref().is_some_and(|held| !held.is_empty()) {
            self.sent = None;
        }
    }

    pub(super) fn poll(
        &mut self,
        cluster: &Cluster,
        was_alone: bool,
        held: BTreeMap<IpAddr, Holding>,
        now: Duration,
    ) -> Vec<Beacon> {
        let has_changed = self.sent.as_ref() != Some(&held);
        if !has_changed && now < self.due_at {
            return Vec::new();
        }
        self.due_at = now + if held.is_empty() { standby_interval(cluster) } else { HOLDER_INTERVAL };
        // Each page begins with the last address of the previous one, so that the pages leave no gap.
        let ends: Vec<IpAddr> =
            held.keys().copied().step_by(PAGE_SIZE - 1).skip(1).chain([HIGHEST]).collect();
        self.page = (self.page + 1) % ends.len();
        let mut beacons = Vec::new();
        let mut start = LOWEST;
        for (page, end) in ends.into_iter().enumerate() {
            if has_changed || page == self.page {
                let held = held.range(start..=end).map(|(address, holding)| (*address, *holding)).collect();
                beacons.push(Beacon { node: cluster.own, was_alone, covers: start..=end, held });
            }
            start = end;
        }
        self.sent = Some(held);
        beacons
    }
}
