//! Translates a pod's bandwidth limit into a token bucket filter (tc-tbf(8)).

use tartan_dataplane::{Qdisc, Row};
use tartan_model::{IfName, Mtu, RateLimit};

/// Bytes added to the MTU: the Ethernet header, plus a margin for the kernel's rounding.
const OVERHEAD: u64 = 32;

/// The longest time that sending one packet may take. The kernel drops any packet that is larger than the tokens of 4.3
/// s (net/sched/sch_tbf.c, `tbf_change`).
const MAX_SECONDS_PER_PACKET: u64 = 4;

/// The default burst is the traffic of one tenth of a second.
const BURSTS_PER_SECOND: u64 = 10;

/// The kernel passes GSO packets of up to 64 KiB to the queue, and drops the whole packet if it does not fit.
const MIN_QUEUE_BYTES: u64 = 128 << 10;

const MAX_QUEUE_BYTES: u64 = 16 << 20;

/// The queue holds the traffic of one twentieth of a second.
const QUEUES_PER_SECOND: u64 = 20;

/// Returns the qdisc that limits the traffic leaving through a link. Even the lowest limit lets a full-sized packet
/// pass.
pub(crate) fn limit(link: &IfName, limit: RateLimit, mtu: Mtu) -> Row {
    let packet = u64::from(u32::from(mtu)) + OVERHEAD;
    let rate = (limit.rate / 8).max(packet.div_ceil(MAX_SECONDS_PER_PACKET));
    let burst = limit.burst.map_or(rate / BURSTS_PER_SECOND, |bits| bits / 8).max(packet);
    let nanoseconds = u128::from(burst) * 1_000_000_000 / u128::from(rate);
    let queue = (rate / QUEUES_PER_SECOND).clamp(MIN_QUEUE_BYTES, MAX_QUEUE_BYTES);
    Row::Qdisc(Qdisc {
        link: link.clone(),
        rate,
        burst: u32::try_from(nanoseconds / u128::from(Qdisc::TICK) + 1).unwrap_or(u32::MAX),
        limit: u32::try_from(queue).unwrap_or(u32::MAX),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the resulting rate (bytes per second), burst (bytes) and queue length (bytes).
    fn bytes(rate: u64, burst: Option<u64>) -> [u64; 3] {
        let mtu = Mtu::try_from(1500).unwrap();
        let Row::Qdisc(row) = limit(&IfName::LOOPBACK, RateLimit { rate, burst }, mtu) else { panic!() };
        let burst = u128::from(row.burst) * u128::from(Qdisc::TICK) * u128::from(row.rate) / 1_000_000_000;
        [row.rate, burst.try_into().unwrap(), row.limit.into()]
    }

    #[test]
    fn burst_is_as_requested_but_at_least_one_packet() {
        assert_eq!(bytes(10_000_000, None), [1_250_000, 125_000, 131_072]);
        assert_eq!(bytes(10_000_000, Some(4_000_000)), [1_250_000, 500_000, 131_072]);
        assert_eq!(bytes(80_000_000_000, None), [10_000_000_000, 1_000_000_640, 16 << 20]);
        let [rate, burst, _] = bytes(1, Some(1));
        assert!(rate == 383 && (1532..1540).contains(&burst), "{rate} {burst}");
        // The kernel's 32-bit tick count limits the burst to 274 s.
        assert_eq!(bytes(8000, Some(80_000_000)), [1000, 274_877, 131_072]);
    }
}
