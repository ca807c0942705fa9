//! Metrics of the flow log.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tartan_api::flows::FlowLogStatus;

use super::set;

#[derive(Default)]
pub(crate) struct FlowLogMetrics {
    active: Gauge,
    lost_events: Counter,
}

impl FlowLogMetrics {
    pub(super) fn register(&self, of: &mut Registry) {
        of.register("active", "1 if the node records connections", self.active.clone());
        of.register("lost_events", "Conntrack events that were not read in time", self.lost_events.clone());
    }

    pub(crate) fn update(&self, status: &FlowLogStatus) {
        self.active.set(status.active.into());
        set(&self.lost_events, status.lost_events);
    }
}
