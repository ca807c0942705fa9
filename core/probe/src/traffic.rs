//! Uses interface counters to detect whether a node sends any traffic apart from its own probes.

/// The transmit counters of one or more interfaces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sent {
    pub packets: u64,
    pub bytes: u64,
}

/// Maximum size in bytes of a small probe, including the headers of any tunnel.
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

    /// Records a counter reading. Returns true if more than `idle` was sent since the previous reading, not counting probes.
    ///
    /// Bytes are compared as well as packets, because a connection whose large packets are lost sends only a few
    /// retransmissions.
    pub(crate) fn exceeds(&mut self, reading: Sent, idle: Sent) -> bool {
        let own = std::mem::take(&mut self.own);
        self.last.replace(reading).is_some_and(|last| {
            reading.packets.saturating_sub(last.packets) > own.packets + idle.packets
                || reading.bytes.saturating_sub(last.bytes) > own.bytes + idle.bytes
        })
    }
}
