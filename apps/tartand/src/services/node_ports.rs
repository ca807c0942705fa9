//! Reserves node ports outside Kubernetes, where Services and other programs choose from the same ports.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tartan_decide::World;
use tartan_model::{HostPort, Port, Protocol};
use tracing::warn;

use crate::held_ports::HeldPorts;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a port stays with another program after it was last in use. That program may be restarting, or start late at boot.
const GRACE_TIME: Duration = Duration::from_secs(300);

pub(super) struct NodePorts {
    held: HeldPorts,
    wanted: BTreeSet<(Protocol, u16)>,
    /// The ports that others use or have used, each with the end of its [`GRACE_TIME`].
    foreign: BTreeMap<(Protocol, u16), Instant>,
    /// The file that keeps the keys of `foreign` for the next agent.
    file: Option<PathBuf>,
    busy: BTreeSet<(Protocol, u16)>,
    retry_at: Option<Instant>,
}

impl NodePorts {
    pub(super) fn new(file: Option<PathBuf>, now: Instant) -> NodePorts {
        let saved: Option<Vec<(Protocol, u16)>> =
            file.as_ref().and_then(|file| serde_json::from_slice(&std::fs::read(file).ok()?).ok());
        let foreign = saved.into_iter().flatten().map(|port| (port, now + GRACE_TIME)).collect();
        NodePorts {
            held: HeldPorts::new(),
            wanted: BTreeSet::new(),
            foreign,
            file,
            busy: BTreeSet::new(),
            retry_at: None,
        }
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
        let mut free: BTreeSet<HostPort> = wanted
            .difference(&busy)
            .filter(|it| !proxy.settings().own_ports.contains(it))
            .filter_map(host_port)
            .collect();
        self.held.retain(&free);
        let before: Vec<(Protocol, u16)> = self.foreign.keys().copied().collect();
        self.foreign
            .retain(|port, until| now < *until && (wanted.contains(port) || !self.wanted.contains(port)));
        let key = |port: &HostPort| (port.protocol, port.port.get());
        self.foreign.extend(
            free.iter()
                .filter(|port| self.held.hold(**port).is_err())
                .map(|port| (key(port), now + GRACE_TIME)),
        );
        free.retain(|port| !self.foreign.contains_key(&key(port)));
        self.held.retain(&free);
        busy.extend(self.foreign.keys().filter(|port| wanted.contains(port)));
        if !self.foreign.keys().eq(&before) {
            self.save();
        }
        self.wanted = wanted;
        self.retry_at = (!busy.is_empty()).then(|| now + RETRY_INTERVAL);
        (std::mem::replace(&mut self.busy, busy) != self.busy).then(|| self.busy.clone())
    }

    fn save(&self) {
        let text = serde_json::json!(Vec::from_iter(self.foreign.keys())).to_string();
        if let Some(Err(error)) =
            self.file.as_ref().map(|file| tartan_files::replace(file, text.as_bytes(), 0o644))
        {
            warn!("cannot save which node ports other programs use: {error}");
        }
    }
}
