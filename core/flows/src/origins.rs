//! Remembers which connections are probes or were picked up mid-stream, because conntrack's final event does not show that.

use std::collections::HashMap;
use std::net::SocketAddr;

use tartan_dataplane::{ConnectionOrigin, TrackedConnection};

/// Maximum number of remembered connections. When it is reached, the older half is dropped.
const MAX_ORIGINS: usize = 4096;
/// A connection with the same addresses matches a remembered one if their start times differ by at most this much.
const MAX_START_DIFFERENCE_US: u64 = 5_000_000;

/// The origin and the approximate start time of connections, by their protocol and their addresses before NAT.
#[derive(Debug, Default)]
pub(crate) struct Origins(HashMap<(u8, [SocketAddr; 2]), (ConnectionOrigin, u64)>);

impl Origins {
    pub(crate) fn insert(
        &mut self,
        protocol: u8,
        ends: [SocketAddr; 2],
        origin: ConnectionOrigin,
        now_us: u64,
    ) {
        if self.0.len() >= MAX_ORIGINS {
            let mut times: Vec<u64> = self.0.values().map(|(_, time)| *time).collect();
            let median = *times.select_nth_unstable(MAX_ORIGINS / 2).1;
            self.0.retain(|_, (_, time)| *time > median);
        }
        self.0.insert((protocol, ends), (origin, now_us));
    }

    /// Returns the connection with its remembered origin.
    pub(crate) fn complete(&self, connection: TrackedConnection) -> TrackedConnection {
        let is_same =
            |time: u64| connection.start_us.is_some_and(|it| it.abs_diff(time) <= MAX_START_DIFFERENCE_US);
        let known =
            self.0.get(&(connection.protocol, connection.original)).filter(|(_, time)| is_same(*time));
        TrackedConnection { origin: known.map_or(connection.origin, |(origin, _)| *origin), ..connection }
    }
}
