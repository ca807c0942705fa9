//! Tells from the counters of a node's links whether it sends more than its own probes.

/// The amount that links have sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sent {
    /// The number of packets.
    pub packets: u64,
    /// The number of bytes.
    pub bytes: u64,
}

/// The size of a small probe with the headers of any tunnel, at most.
const PROBE_OVERHEAD: u64 = 170;

/// Compares successive readings of a counter.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    last: Option<Sent>,
    /// The probes and replies that were sent since the last reading.
    own: Sent,
}

impl Meter {
    /// Records a probe or a reply. `length` is `None` for a small one.
    pub(crate) fn add_probe(&mut self, length: Option<u16>) {
        self.own.packets += 1;
        self.own.bytes += PROBE_OVERHEAD + u64::from(length.unwrap_or(0));
    }

    /// Takes a reading. Returns true if more than `idle` was sent since the last one, apart from probes.
    ///
    /// Bytes count, too, because a connection whose large packets vanish sends only a few retransmissions.
    pub(crate) fn exceeds(&mut self, reading: Sent, idle: Sent) -> bool {
        let own = std::mem::take(&mut self.own);
        self.last.replace(reading).is_some_and(|last| {
            reading.packets.saturating_sub(last.packets) > own.packets + idle.packets
                || reading.bytes.saturating_sub(last.bytes) > own.bytes + idle.bytes
        })
    }
}
