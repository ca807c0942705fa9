//! The conditions and metrics of the userspace tunnel and of encryption.

use tartan_decide::{ProbeSummary, World, query};
use tartan_handshake::Counters;
use tartan_model::{Cipher, Code, CutTraffic, Encryption, Severity};
use tartan_tunnel::DropReason;

use crate::monitor::{Conditions, Context, MAX_NAMED_PEERS, Monitored, Report, Samples};
use crate::tunnel::{Tunnel, TunnelCounters, TunnelStatus};

impl Monitored for Tunnel {
    fn conditions(&self, Context { world, .. }: &Context<'_>, out: &mut Conditions) {
        if world.networks.needs_sleeve() {
            sleeve_failures(world, self.status(), out);
        }
        // Only the two nodes with the key are unhealthy. Others report that they have no keys for them.
        let own =
            world.peers.get(&world.local.id()).filter(|_| world.networks.encryption() != Encryption::Off);
        out.add_each(Code::NodeKeyShared, own.and_then(|own| query::shared_key(world, own)));
        if out.includes(Severity::Degraded) {
            unencrypted_peers(world, out);
        }
        if out.includes(Severity::Warning) {
            out.extend(unusable_ipsec(world));
        }
    }

    fn metrics(&self, Context { world, .. }: &Context<'_>, out: &mut Samples) {
        if self.status().end.is_none() {
            return;
        }
        let peers = query::report_peers(world, |_| None, |_| ProbeSummary::default());
        for cipher in Cipher::ALL {
            let count = peers.iter().filter(|peer| peer.cipher == Some(cipher)).count();
            out.gauge(
                "sleeve_encrypted_peers",
                "Other nodes to which traffic is encrypted",
                &[("cipher", &cipher)],
                count,
            );
        }
        let TunnelCounters { handshakes, drops } = self.counters();
        let Counters { completed, wrong_passwords, malformed, strangers, cookies, dropped } = handshakes;
        for (outcome, count) in [
            ("completed", completed),
            ("wrong-password", wrong_passwords),
            ("malformed", malformed),
            ("stranger", strangers),
            ("cookie", cookies),
            ("dropped", dropped),
        ] {
            let help = "Handshakes and other key exchange messages received from other nodes";
            out.counter("sleeve_handshakes", help, &[("outcome", &outcome)], count);
        }
        for reason in DropReason::ALL {
            let (help, count) =
                ("Packets and frames that the sleeve (userspace tunnel) dropped", drops.get(&reason));
            out.counter(
                "sleeve_dropped_packets",
                help,
                &[("reason", &reason.as_str())],
                count.copied().unwrap_or(0),
            );
        }
    }
}

/// Reports why the tunnel is down or cannot encrypt. The node is unhealthy only if required encryption is impossible.
fn sleeve_failures(world: &World, status: &TunnelStatus, out: &mut Conditions) {
    let has_password = status.end.is_some_and(|end| end.key.is_some());
    let is_cut_off = world.networks.encryption() == Encryption::Required && !has_password;
    let (severity, effect) = match is_cut_off {
        true => (
            Severity::Unhealthy,
            "; this node encrypts nothing, so packets to pods of other nodes are dropped",
        ),
        false => (Severity::Degraded, "; this node encrypts nothing"),
    };
    let mut add = |code, message| {
        out.push(Report::new(code, message).at(severity).cutting(is_cut_off.then(CutTraffic::remote)))
    };
    if let Some(cause) = &status.failure {
        add(Code::SleeveNotRunning, format!("the sleeve (userspace tunnel) is down: {cause}"));
    }
    if let Some(cause) = &status.password_failure {
        let mut message = cause.clone();
        if !has_password {
            message += effect;
            if world.networks.iter().all(|network| network.authentication.is_none()) {
                message +=
                    "; outside a mesh, `authentication: nodeKeys` in the ClusterNetwork needs no password";
            }
        }
        add(Code::PasswordFileUnusable, message);
    }
    if let Some(cause) = &status.key_failure {
        add(Code::NodeKeyUnusable, format!("{cause}{effect}"));
    }
}

/// Reports peers for which IPsec is unusable. They use the userspace tunnel, which stops while an agent is down.
fn unusable_ipsec(world: &World) -> Option<Report> {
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
    Some(Report::new(Code::IpsecUnusable, message).counting(1 + more))
}

/// Reports every peer whose traffic is unencrypted although encryption is preferred. The first few include a reason.
fn unencrypted_peers(world: &World, out: &mut Conditions) {
    let mut peers =
        world.peers.iter().filter_map(|peer| Some((&peer.name, query::sent_in_the_clear(world, peer)?)));
    for (name, reason) in peers.by_ref().take(MAX_NAMED_PEERS) {
        out.add(Code::PeerNotEncrypted, format!("peer {name}: traffic is not encrypted: {reason}"));
    }
    let rest: Vec<&str> = peers.map(|(name, _)| name.as_str()).collect();
    let message =
        format!("traffic is not encrypted with {} either; for details, run: tartan peers", rest.join(", "));
    out.push(Report::new(Code::PeerNotEncrypted, message).counting(rest.len()));
}
