//! The warnings and metrics that follow from probes alone.

use tartan_decide::query;
use tartan_model::{Code, Family, NodeId, Path, Severity};
use tartan_probe::{Counters, Health};

use crate::health::Prober;
use crate::monitor::{Conditions, Context, Monitored, Report, Samples};

impl Monitored for Prober {
    fn conditions(&self, Context { world, .. }: &Context<'_>, out: &mut Conditions) {
        if !out.includes(Severity::Warning) {
            return;
        }
        let message =
            "it has not migrated, and is not probed, because a host policy denies pings from the pod network";
        out.add_peers(world, &self.unprobed, |_| Some(Report::new(Code::RunsCalico, message)));
        let answers = |peer: &NodeId| self.engine().health(peer) == Health::Works;
        let is_behind_nat =
            |id: &NodeId| world.peers.get(id).and_then(|peer| query::blocked_by_nat(world, peer)).is_some();
        let faults =
            world.peers.path_faults().filter(|(_, path, fault)| *path == Path::Sleeve && !fault.is_partial());
        let closed: Vec<NodeId> =
            faults.map(|(peer, ..)| peer).filter(|peer| answers(peer) && !is_behind_nat(peer)).collect();
        out.add_peers(world, &closed, |peer| {
            let port = world.peers.get(peer)?.sleeve?.port;
            let message = format!(
                "its UDP port {port}, which the sleeve (userspace tunnel) needs, is unreachable; allow this port \
                 between the nodes"
            );
            Some(Report::new(Code::SleevePortShut, message))
        });
        let peers: Vec<NodeId> = self.engine().needs_checksum().copied().collect();
        let message = "the underlay drops VXLAN packets without a UDP checksum, so the fast path leaves encapsulation to the \
                       kernel, which is slower";
        out.add_peers(world, &peers, |_| Some(Report::new(Code::UnderlayNeedsChecksum, message)));
    }

    fn metrics(&self, Context { world, .. }: &Context<'_>, out: &mut Samples) {
        let engine = self.engine();
        for peer in world.peers.iter() {
            let path = engine
                .report(&peer.id)
                .next()
                .map_or_else(|| "none".into(), |target| target.path.to_string());
            let state = match engine.health(&peer.id) {
                Health::Works => "works",
                Health::Unknown => "unknown",
                Health::LargeLost => "large_packets_lost",
                Health::OneWay => "one_way",
                Health::Dead => "dead",
            };
            out.gauge(
                "peers",
                "Other nodes by probe result and path in use",
                &[("state", &state), ("path", &path)],
                1,
            );
        }
        let Counters { sent, lost } = engine.counters();
        for ((family, sent), lost) in Family::ALL.into_iter().zip(sent).zip(lost) {
            let labels = [("family", &family.lowercase() as _)];
            out.counter("probes", "Probes sent", &labels, sent);
            out.counter("probes_lost", "Probes without an answer within half a second", &labels, lost);
        }
    }
}
