//! Metrics of the kernel's conntrack table.

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Default)]
pub(crate) struct ConntrackMetrics {
    entries: Gauge,
    capacity: Gauge,
}

impl ConntrackMetrics {
    pub(super) fn register(&self, of: &mut Registry) {
        of.register("entries", "Entries in the node's conntrack table", self.entries.clone());
        of.register(
            "capacity",
            "Maximum number of conntrack entries, or 0 if there is none",
            self.capacity.clone(),
        );
    }

    pub(crate) fn update(&self, entries: u32, capacity: u32) {
        self.entries.set(entries.into());
        self.capacity.set(capacity.into());
    }
}
