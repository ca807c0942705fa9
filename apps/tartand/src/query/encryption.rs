//! Conditions of the sleeve and of encryption.

use tartan_decide::query;
use tartan_model::{CutTraffic, Encryption, NodeId, Path};
use tartan_probe::Health;

use crate::query::View;
use crate::query::conditions::{MAX_NAMES, Report};

impl View<'_> {
    /// Why the sleeve does not do what networks call for. Those that cut this node off, as it cannot encrypt and has to, are
    /// reasons; the others are warnings.
    pub(super) fn sleeve_failures(&self, cuts_off: bool) -> Vec<Report> {
        let (world, status) = (self.state.world(), self.tunnel.status());
        let has_password = status.end.is_some_and(|end| end.key.is_some());
        let is_cut_off = world.networks.encryption() == Encryption::Required && !has_password;
        if !world.networks.needs_sleeve() || is_cut_off != cuts_off {
            return Vec::new();
        }
        let not_running = status.failure.as_ref().map(|failure| {
            Report::new("SleeveNotRunning", format!("the sleeve (userspace tunnel) is down: {failure}"))
        });
        let effect = if cuts_off {
            "; this node encrypts nothing, so packets to pods of other nodes are dropped"
        } else {
            "; this node encrypts nothing"
        };
        let password_failure = status.password_failure.as_ref().map(|failure| {
            let effect = if has_password { "" } else { effect };
            Report::new("PasswordFileUnusable", format!("{failure}{effect}"))
        });
        let key_failure = status
            .key_failure
            .as_ref()
            .map(|failure| Report::new("NodeKeyUnusable", format!("{failure}{effect}")));
        let reports = not_running.into_iter().chain(password_failure).chain(key_failure);
        reports.map(|report| report.cutting(cuts_off.then(CutTraffic::remote))).collect()
    }

    /// Peers that do not answer in the sleeve, although they do by another path.
    pub(super) fn shut_sleeves(&self) -> Vec<Report> {
        let world = self.state.world();
        let answers = |peer: &NodeId| self.prober.engine().health(peer) == Health::Works;
        let faults = world.peers.path_faults();
        let silent = faults
            .filter(|(peer, path, fault)| *path == Path::Sleeve && !fault.is_partial() && answers(peer));
        let is_behind_nat =
            |id: &NodeId| world.peers.get(id).and_then(|peer| query::blocked_by_nat(world, peer)).is_some();
        let silent: Vec<NodeId> = silent.map(|(peer, ..)| peer).filter(|peer| !is_behind_nat(peer)).collect();
        self.about_peers(&silent, |peer| {
            let port = world.peers.get(peer)?.sleeve?.port;
            let message = format!(
                "its UDP port {port}, which the sleeve (userspace tunnel) needs, is unreachable; allow this port \
                 between the nodes"
            );
            Some(Report::new("SleevePortShut", message))
        })
    }

    /// Peers that encrypted packets reach by the sleeve, which carries none while no agent runs.
    pub(super) fn unusable_ipsec(&self) -> Option<Report> {
        let world = self.state.world();
        let mut peers =
            world.peers.iter().filter_map(|peer| Some((&peer.name, query::ipsec_failure(world, peer)?)));
        let (name, reason) = peers.next()?;
        let mut message = format!(
            "encrypted packets to peer {name} use the sleeve (userspace tunnel), not VXLAN, and stop while an agent restarts or is \
             upgraded: {reason}"
        );
        let more = peers.count();
        if more > 0 {
            message += &format!("; and {more} more: tartan peers");
        }
        Some(Report::new("IpsecUnusable", message).counting(1 + more))
    }

    /// Every peer whose traffic is in the clear although encryption is preferred. The first ones come with their reasons.
    pub(super) fn unencrypted_peers(&self) -> Vec<Report> {
        let world = self.state.world();
        let mut plain =
            world.peers.iter().filter_map(|peer| Some((&peer.name, query::sent_in_the_clear(world, peer)?)));
        let explained = plain.by_ref().take(MAX_NAMES).map(|(name, reason)| {
            Report::new("PeerNotEncrypted", format!("peer {name}: traffic is not encrypted: {reason}"))
        });
        let mut reports: Vec<Report> = explained.collect();
        let rest: Vec<&str> = plain.map(|(name, _)| name.as_str()).collect();
        if !rest.is_empty() {
            let message = format!(
                "traffic is not encrypted with {} either; for details, run: tartan peers",
                rest.join(", ")
            );
            reports.push(Report::new("PeerNotEncrypted", message).counting(rest.len()));
        }
        reports
    }
}
