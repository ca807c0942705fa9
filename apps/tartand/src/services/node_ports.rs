//! Reserves node ports outside Kubernetes, where Services and other programs choose from the same ports.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tartan_decide::World;
use tartan_model::{HostPort, Port, Protocol};

use crate::held_ports::HeldPorts;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct NodePorts {
    held: HeldPorts,
    busy: BTreeSet<(Protocol, u16)>,
    retry_at: Option<Instant>,
}

impl NodePorts {
    pub(super) fn new() -> NodePorts {
        NodePorts { held: HeldPorts::new(), busy: BTreeSet::new(), retry_at: None }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Binds a socket to each node port. Returns the ports that others use, if they have changed.
    pub(super) fn hold(
        &mut self,
        world: &World,
        is_stale: bool,
        now: Instant,
    ) -> Option<BTreeSet<(Protocol, u16)>> {
        if !is_stale && self.retry_at.is_none_or(|at| now < at) {
            return None;
        }
        let proxy = world.services.proxy();
        let wanted: BTreeSet<(Protocol, u16)> =
            proxy.node_ports().map(|frontend| (frontend.protocol, frontend.port)).collect();
        let published = world.workloads.endpoints().flat_map(|attached| &attached.endpoint.host_ports);
        let mut busy: BTreeSet<(Protocol, u16)> = published
            .map(|port| (port.protocol, port.port.get()))
            .filter(|port| wanted.contains(port))
            .collect();
        let host_port = |(protocol, port): &(Protocol, u16)| {
            Port::new(*port).map(|port| HostPort { protocol: *protocol, port, address: None, to: port })
        };
        let free: BTreeSet<HostPort> = wanted
            .difference(&busy)
            .filter(|it| !proxy.site().own_ports.contains(it))
            .filter_map(host_port)
            .collect();
        self.held.retain(&free);
        busy.extend(
            free.into_iter()
                .filter(|port| self.held.hold(*port).is_err())
                .map(|port| (port.protocol, port.port.get())),
        );
        self.retry_at = (!busy.is_empty()).then(|| now + RETRY_INTERVAL);
        (std::mem::replace(&mut self.busy, busy) != self.busy).then(|| self.busy.clone())
    }
}
