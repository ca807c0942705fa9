//! Rate limiting against password guessing. Each guess needs a handshake, and an address with many failures is allowed few
//! handshakes.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use crate::Moment;

/// Number of failures after which an address is rate limited.
const FAILURES_BEFORE_LIMIT: u32 = 20;
/// Minimum interval between two handshakes from a rate-limited address.
const LIMITED_INTERVAL: Duration = Duration::from_secs(1);
/// How long an address is remembered after its last failure.
const FAILURE_LIFETIME: Duration = Duration::from_secs(600);
/// Maximum number of remembered addresses. Beyond this, the address with the oldest last failure is evicted.
const MAX_ADDRESSES: usize = 1024;

/// The addresses that recently failed to authenticate.
#[derive(Debug, Default)]
pub(crate) struct Guesses(BTreeMap<IpAddr, Record>);

#[derive(Debug, Clone, Copy, Default)]
struct Record {
    failures: u32,
    last: Moment,
    /// The earliest time at which the next handshake from this address may start.
    next: Moment,
}

impl Guesses {
    /// Records a failed authentication from an address.
    pub(crate) fn fail(&mut self, from: IpAddr, now: Moment) {
        let source = source(from);
        if self.0.len() >= MAX_ADDRESSES && !self.0.contains_key(&source) {
            self.0.retain(|_, record| now < record.last + FAILURE_LIFETIME);
            let oldest = self.0.iter().min_by_key(|(_, record)| record.last).map(|(source, _)| *source);
            if let Some(oldest) = oldest.filter(|_| self.0.len() >= MAX_ADDRESSES) {
                self.0.remove(&oldest);
            }
        }
        let record = self.0.entry(source).or_default();
        record.failures = record.failures.saturating_add(1);
        record.last = now;
    }

    /// Clears the failures of an address that has authenticated. Legitimate nodes also fail during a password rotation, when
    /// they try the new password on peers that do not have it yet.
    pub(crate) fn succeed(&mut self, from: IpAddr) {
        self.0.remove(&source(from));
    }

    /// Returns true if a handshake from this address may start now. For a rate-limited address, this also starts the next
    /// waiting period.
    pub(crate) fn may_try(&mut self, from: IpAddr, now: Moment) -> bool {
        let source = source(from);
        let Some(record) = self.0.get_mut(&source) else { return true };
        if now >= record.last + FAILURE_LIFETIME {
            self.0.remove(&source);
            return true;
        }
        if record.failures < FAILURES_BEFORE_LIMIT {
            return true;
        }
        let may_try = now >= record.next;
        if may_try {
            record.next = now + LIMITED_INTERVAL;
        }
        may_try
    }
}

/// Returns the key for rate limiting: an IPv4 address, or the /64 of an IPv6 address, because one host usually controls a whole
/// /64.
fn source(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn address(number: u32) -> IpAddr {
        std::net::Ipv4Addr::from_bits(0x0a00_0000 + number).into()
    }

    #[test]
    fn after_20_failures_an_address_gets_one_handshake_a_second() {
        let mut guesses = Guesses::default();
        let [one, same, other] =
            ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"].map(|address| address.parse().unwrap());
        for _ in 0..FAILURES_BEFORE_LIMIT {
            assert!(guesses.may_try(one, SECOND));
            guesses.fail(one, SECOND);
        }
        let tried = (0..50).filter(|tenth| guesses.may_try(same, SECOND + SECOND / 10 * *tenth)).count();
        assert_eq!(tried, 5, "in 5 s");
        assert!(guesses.may_try(other, SECOND));
        let mut proven = Guesses(guesses.0.clone());
        proven.succeed(same);
        assert!((0..50).all(|_| proven.may_try(one, SECOND)));
        assert!((0..50).all(|_| guesses.may_try(one, SECOND + FAILURE_LIFETIME)), "forgotten");
    }

    #[test]
    fn a_limited_number_of_addresses_is_remembered() {
        let mut guesses = Guesses::default();
        for number in 0..10_000 {
            guesses.fail(address(number), SECOND + Duration::from_micros(number.into()));
        }
        assert_eq!(guesses.0.len(), MAX_ADDRESSES);
        assert!(guesses.0.contains_key(&address(9_999)) && !guesses.0.contains_key(&address(0)));
    }
}
