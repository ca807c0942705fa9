//! Limits the rate of ARP and NDP frames, because switches with ARP inspection disable a port that sends too many.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use tartan_model::Family;

/// Slightly more than a second, because frames leave a little after they are counted.
const WINDOW: Duration = Duration::from_millis(1050);

/// Allows a number of frames of each address family in any second.
#[derive(Debug, Clone)]
pub struct RateLimit {
    limit: usize,
    sent: BTreeMap<Family, VecDeque<Duration>>,
}

impl RateLimit {
    const DEFAULT: u16 = 200;

    pub fn new(per_second: Option<NonZeroU16>) -> RateLimit {
        RateLimit {
            limit: per_second.map_or(RateLimit::DEFAULT, NonZeroU16::get).into(),
            sent: BTreeMap::new(),
        }
    }

    /// Counts a frame for an address, unless the limit is reached.
    pub(super) fn allows(&mut self, address: IpAddr, now: Duration) -> bool {
        let sent = self.sent.entry(Family::of(address)).or_default();
        while sent.front().is_some_and(|at| now >= *at + WINDOW) {
            sent.pop_front();
        }
        if sent.len() >= self.limit {
            return false;
        }
        sent.push_back(now);
        true
    }
}
