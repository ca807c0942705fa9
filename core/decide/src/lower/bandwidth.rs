//! How a limit of a pod's bandwidth becomes a token bucket (tc-tbf(8)).

use tartan_dataplane::{Qdisc, Row};
use tartan_model::{IfName, Mtu, RateLimit};

/// The header of a frame, and more than the kernel loses by rounding.
const OVERHEAD: u64 = 32;

/// The kernel drops a packet that it cannot send all at once after a pause of 4.3 s (net/sched/sch_tbf.c, `tbf_change`).
const LONGEST_PAUSE: u64 = 4;

/// How much may pass at once unless somebody says so: what a tenth of a second carries.
const PAUSES_A_SECOND: u64 = 10;

/// The kernel hands over up to 64 KiB as one packet, and drops it whole.
const SHORTEST_QUEUE: u64 = 128 << 10;

const LONGEST_QUEUE: u64 = 16 << 20;

/// The queue holds what a twentieth of a second carries.
const QUEUES_A_SECOND: u64 = 20;

/// Limits what leaves by a link. Whatever the limit, whole packets pass.
pub(crate) fn limit(link: &IfName, limit: RateLimit, mtu: Mtu) -> Row {
    let packet = u64::from(u32::from(mtu)) + OVERHEAD;
    let rate = (limit.rate / 8).max(packet.div_ceil(LONGEST_PAUSE));
    let burst = limit.burst.map_or(rate / PAUSES_A_SECOND, |bits| bits / 8).max(packet);
    let nanoseconds = u128::from(burst) * 1_000_000_000 / u128::from(rate);
    let queue = (rate / QUEUES_A_SECOND).clamp(SHORTEST_QUEUE, LONGEST_QUEUE);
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

    /// Rate, burst and queue in bytes.
    fn bytes(rate: u64, burst: Option<u64>) -> [u64; 3] {
        let mtu = Mtu::try_from(1500).unwrap();
        let Row::Qdisc(row) = limit(&IfName::LOOPBACK, RateLimit { rate, burst }, mtu) else { panic!() };
        let burst = u128::from(row.burst) * u128::from(Qdisc::TICK) * u128::from(row.rate) / 1_000_000_000;
        [row.rate, burst.try_into().unwrap(), row.limit.into()]
    }

    #[test]
    fn a_bucket_holds_what_is_asked_for_but_at_least_a_packet() {
        assert_eq!(bytes(10_000_000, None), [1_250_000, 125_000, 131_072]);
        assert_eq!(bytes(10_000_000, Some(4_000_000)), [1_250_000, 500_000, 131_072]);
        assert_eq!(bytes(80_000_000_000, None), [10_000_000_000, 1_000_000_640, 16 << 20]);
        let [rate, burst, _] = bytes(1, Some(1));
        assert!(rate == 383 && (1532..1540).contains(&burst), "{rate} {burst}");
        // The kernel counts to 274 s.
        assert_eq!(bytes(8000, Some(80_000_000)), [1000, 274_877, 131_072]);
    }
}
