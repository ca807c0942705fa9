//! Metrics of the flow cache.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tartan_api::verb::FastPathStatus;

use super::set;

#[derive(Default)]
pub(crate) struct FastPathMetrics {
    active: Gauge,
    hits: Counter,
    misses: Counter,
    bytes: Counter,
    entries: Gauge,
    capacity: Gauge,
}

impl FastPathMetrics {
    pub(super) fn register(&self, of: &mut Registry) {
        of.register("active", "1 if the flow cache forwards packets", self.active.clone());
        of.register("hits", "Packets that the flow cache forwarded", self.hits.clone());
        of.register(
            "misses",
            "TCP and UDP packets of pods that the kernel forwarded instead",
            self.misses.clone(),
        );
        of.register("bytes", "IP bytes that the flow cache forwarded", self.bytes.clone());
        of.register("entries", "Entries of the flow cache that are in use", self.entries.clone());
        of.register("capacity", "Maximum number of entries of the flow cache", self.capacity.clone());
    }

    pub(crate) fn update(&self, status: &FastPathStatus) {
        self.active.set(status.active.into());
        set(&self.hits, status.hits);
        set(&self.misses, status.misses);
        set(&self.bytes, status.bytes);
        self.entries.set(status.entries.cast_signed());
        self.capacity.set(status.capacity.cast_signed());
    }
}
