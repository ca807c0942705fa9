//! Reserves node ports outside Kubernetes, by binding a socket to each.

use std::path::PathBuf;
use std::time::Instant;

use tartan_decide::World;
use tartan_model::{HostPort, Port, Protocol};
use tartan_services::node_ports::{BusyPorts, Demand, Ports};
use tracing::warn;

use crate::held_ports::HeldPorts;

pub(super) struct NodePorts {
    held: HeldPorts,
    ports: BusyPorts,
    /// The file that keeps the ports of other programs for the next agent.
    file: Option<PathBuf>,
}

impl NodePorts {
    pub(super) fn new(file: Option<PathBuf>, now: Instant) -> NodePorts {
        let mut saved = Ports::new();
        if let Some(file) = &file
            && let Ok(bytes) = std::fs::read(file)
        {
            saved = serde_json::from_slice(&bytes).unwrap_or_default();
        }
        NodePorts { held: HeldPorts::new(), ports: BusyPorts::restore(saved, now), file }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.ports.deadline()
    }

    /// Binds a socket to each node port. Returns the ports that others use, if they have changed.
    pub(super) fn hold(&mut self, world: &World, is_stale: bool, now: Instant) -> Option<Ports> {
        if !is_stale && self.deadline().is_none_or(|at| now < at) {
            return None;
        }
        let demand = demand(world);
        let to_bind = demand.to_bind();
        self.keep_only(&to_bind);
        let mut in_use = Ports::new();
        for port in to_bind.iter().filter_map(host_port) {
            if self.held.hold(port).is_err() {
                in_use.insert((port.protocol, port.port.get()));
            }
        }
        let saved = self.ports.foreign();
        let has_changed = self.ports.update(demand, &in_use, now);
        let foreign = self.ports.foreign();
        self.keep_only(&(&to_bind - &foreign));
        if foreign != saved {
            self.save(&foreign);
        }
        if has_changed { Some(self.ports.busy().clone()) } else { None }
    }

    fn keep_only(&mut self, ports: &Ports) {
        self.held.retain(&ports.iter().filter_map(host_port).collect());
    }

    fn save(&self, foreign: &Ports) {
        let Some(file) = &self.file else { return };
        let text = serde_json::json!(foreign).to_string();
        if let Err(error) = tartan_files::replace(file, text.as_bytes(), 0o644) {
            warn!("cannot save which node ports other programs use: {error}");
        }
    }
}

fn demand(world: &World) -> Demand {
    let proxy = world.services.proxy();
    let published = world.workloads.endpoints().flat_map(|attached| &attached.endpoint.host_ports);
    Demand {
        wanted: proxy.node_ports().map(|frontend| (frontend.protocol, frontend.port)).collect(),
        published: published.map(|port| (port.protocol, port.port.get())).collect(),
        own: proxy.settings().own_ports.clone(),
    }
}

fn host_port(&(protocol, number): &(Protocol, u16)) -> Option<HostPort> {
    let port = Port::new(number)?;
    Some(HostPort { protocol, port, address: None, to: port })
}
