//! The agent's component for the sleeve (the userspace UDP tunnel) and for encryption.
//!
//! [`TunnelThread`] forwards packets and negotiates keys. It starts before the event loop, and keeps running while the
//! loop is busy. This component sends it the desired configuration, handles its events, and installs IPsec keys in the
//! kernel.

mod backend;
mod files;
mod handshakes;
mod ipsec;
mod keeper;
mod monitor;
mod thread;
mod withdrawal;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tartan_dataplane::{Row, Rows};
use tartan_decide::{PathState, PeerEncryption, Scope, SleeveSetup, Update, World, query};
use tartan_handshake::Failure;
use tartan_model::{Cipher, Encryption, IfName, NodeId, Path, PathFault};

pub use backend::{
    PasswordTrial, PeerStatus, TunnelBackend, TunnelCounters, TunnelEvent, TunnelSink, TunnelStatus,
};
pub use thread::TunnelThread;
pub use worker::TunnelConfig;

use crate::kernel::{KernelSync, KernelView, NodeKernel, RowOwner};
use crate::state::NodeState;
use ipsec::PeerIpsec;

/// How long an unneeded tunnel keeps running, so that packets in flight arrive and peers learn of the change.
const SHUTDOWN_DELAY: Duration = Duration::from_secs(15);
/// Delay between a kernel notification and the check for lost IPsec keys.
const KEY_CHECK_DELAY: Duration = Duration::from_secs(1);

/// The event loop's side of the tunnel.
pub(crate) struct Tunnel {
    backend: Arc<dyn TunnelBackend>,
    /// The setup that was last sent to the tunnel thread.
    setup: Option<SleeveSetup>,
    /// True once a setup was sent. Until then, the tunnel thread uses the setup that the previous agent saved.
    has_sent_setup: bool,
    /// True if desired state that the tunnel's setup may depend on has changed.
    is_stale: bool,
    /// True if the cluster's state, the uplink and the kernel's state are all known, so that the setup can be computed.
    is_ready: bool,
    /// True if a password was withdrawn, and the IPsec keys inherited from the previous agent are not retired yet.
    ends_inherited_keys: bool,
    status: TunnelStatus,
    peers: BTreeMap<NodeId, Peer>,
    /// The peers whose IPsec states and policies must be recomputed.
    changed: BTreeSet<NodeId>,
    vxlan_ports: BTreeSet<u16>,
    /// The time at which the tunnel stops, if it is no longer needed.
    end_at: Option<Instant>,
    /// The time of the next check for lost IPsec keys, and the count of kernel notifications at the last check.
    check_at: Option<Instant>,
    notices: u64,
    start: Instant,
}

#[derive(Default)]
struct Peer {
    status: PeerStatus,
    ipsec: Option<PeerIpsec>,
    /// The reason why the kernel rejected one of this peer's IPsec states or policies.
    kernel_failure: Option<String>,
    /// True if the peer's keys have changed and are not yet reported to the tunnel thread and the rest of the agent.
    is_unsettled: bool,
}

impl Tunnel {
    pub(crate) fn new(backend: Arc<dyn TunnelBackend>, now: Instant) -> Tunnel {
        Tunnel {
            backend,
            setup: None,
            has_sent_setup: false,
            is_stale: true,
            is_ready: false,
            ends_inherited_keys: false,
            status: TunnelStatus::default(),
            peers: BTreeMap::new(),
            changed: BTreeSet::new(),
            vxlan_ports: BTreeSet::new(),
            end_at: None,
            check_at: None,
            notices: 0,
            start: now,
        }
    }

    /// Handles an event from the tunnel thread.
    pub(crate) fn handle(&mut self, event: TunnelEvent, state: &mut NodeState) {
        match event {
            TunnelEvent::Status(status) => {
                state.apply(Update::Sleeve(status.end));
                self.status = status;
            }
            TunnelEvent::Peer(id, status) => {
                // Both paths use the tunnel, but the relay path also works if only another node can reach the peer.
                let straight = PathState {
                    fault: status.path.fault.or(status.loss.map(PathFault::Loss)),
                    ..status.path
                };
                let relayed =
                    PathState { fault: straight.fault.filter(|_| status.relay.is_none()), ..straight };
                state.apply(Update::PathState(id, Path::Sleeve, straight));
                state.apply(Update::PathState(id, Path::Relay, relayed));
                let peer = self.peers.entry(id).or_default();
                peer.is_unsettled = true;
                peer.status = status;
                self.changed.insert(id);
            }
            TunnelEvent::PasswordWithdrawn => self.ends_inherited_keys = true,
            TunnelEvent::KeyReplaced(id) => {
                if let Some(peer) = self.peers.get_mut(&id) {
                    peer.revoke();
                    self.changed.insert(id);
                }
            }
        }
    }

    /// Marks the tunnel's setup as stale if it may depend on `scope`, a recomputed part of the desired state.
    pub(crate) fn note(&mut self, scope: &Scope) {
        self.is_stale |= matches!(scope, Scope::Node | Scope::Network(_) | Scope::Peer(_) | Scope::Gateways);
    }

    /// Sends the desired setup to the tunnel thread, and sets the kernel's desired IPsec states and policies.
    pub(crate) fn set_desired<K: NodeKernel>(
        &mut self,
        world: &World,
        kernel: &mut KernelSync<K>,
        now: Instant,
    ) {
        if kernel.is_cleared() {
            self.is_ready = false;
            self.send_setup(None, kernel);
            return;
        }
        // Until all inputs are known, the tunnel thread and the kernel keep the previous agent's configuration.
        self.is_ready = world.local.in_sync() && world.local.uplink().is_some() && !kernel.view().is_stale();
        if !self.is_ready {
            return;
        }
        if mem::take(&mut self.is_stale) || self.end_at.is_some_and(|at| now >= at) {
            self.send_desired_setup(world, kernel, now);
            self.begin_ipsec(world.networks.vxlan_ports(), &kernel.view().observed().rows);
            self.changed.extend(self.peers.keys().filter(|id| is_rejected(world, id)));
        }
        let moment = now.duration_since(self.start);
        if mem::take(&mut self.ends_inherited_keys) {
            self.backend.confirm_withdrawal();
            let inheriting = self.peers.iter_mut().filter(|(_, peer)| peer.status.protection.send.is_none());
            for (id, peer) in inheriting {
                peer.ipsec.iter_mut().for_each(|ipsec| ipsec.stop(moment));
                peer.is_unsettled = true;
                self.changed.insert(*id);
            }
        }
        let aged = self.peers.iter().filter(|(_, peer)| peer.deadline().is_some_and(|at| at <= moment));
        self.changed.extend(aged.map(|(id, _)| *id));
        for id in mem::take(&mut self.changed) {
            let Some(peer) = self.peers.get_mut(&id) else { continue };
            let is_known = self.setup.as_ref().is_some_and(|setup| setup.peers.contains_key(&id));
            if !is_known {
                peer.end(moment);
                // A node that was removed from the cluster gets no time for packets in flight.
                peer.ipsec.take_if(|_| world.peers.get(&id).is_none());
            }
            if is_rejected(world, &id) {
                peer.revoke();
            }
            let rows = peer.follow(&self.vxlan_ports, moment);
            if !is_known && rows.is_empty() {
                self.peers.remove(&id);
            }
            kernel.set_rows(RowOwner::Ipsec(id), rows);
        }
    }

    /// Sends the desired setup to the tunnel thread. Encryption stays required until the kernel's rules that drop
    /// unencrypted packets are removed, because peers send such packets as soon as they learn that encryption is off.
    fn send_desired_setup<K: NodeKernel>(&mut self, world: &World, kernel: &mut KernelSync<K>, now: Instant) {
        let setup = self.setup_of(world, now);
        let held = if kernel.view().refuses_plain() { Encryption::Required } else { Encryption::Off };
        let setup = setup.map(|setup| SleeveSetup { encryption: setup.encryption.max(held), ..setup });
        self.send_setup(setup, kernel);
    }

    /// Returns true if the tunnel thread still requires encryption, although neither a network nor a kernel rule does.
    fn can_relax_encryption(&self, world: &World, kernel: &KernelView) -> bool {
        let sent = self.setup.as_ref().map(|setup| setup.encryption);
        sent == Some(Encryption::Required)
            && world.networks.encryption() != Encryption::Required
            && !kernel.refuses_plain()
    }

    /// Returns the desired setup. An unneeded tunnel keeps running unencrypted for a short time, to avoid packet loss.
    fn setup_of(&mut self, world: &World, now: Instant) -> Option<SleeveSetup> {
        let wanted = query::sleeve_setup(world);
        if wanted.is_some() {
            self.end_at = None;
            return wanted;
        }
        let last = self.setup.as_ref()?;
        let end_at = *self.end_at.get_or_insert(now + SHUTDOWN_DELAY);
        if now >= end_at {
            self.end_at = None;
            return None;
        }
        // Clear `has_segment` now, because the layer 2 segment's device is removed from the kernel at once.
        Some(SleeveSetup { encryption: Encryption::Off, has_segment: false, ..last.clone() })
    }

    fn send_setup<K: NodeKernel>(&mut self, setup: Option<SleeveSetup>, kernel: &mut KernelSync<K>) {
        if setup != self.setup || !mem::replace(&mut self.has_sent_setup, true) {
            // Keep the reconciler from deleting devices that the tunnel thread has created but not yet reported.
            let has_segment = setup.as_ref().is_some_and(|setup| setup.has_segment);
            let devices = setup.iter().map(|_| IfName::SLEEVE);
            kernel.expect_links(devices.chain(has_segment.then_some(IfName::SEGMENT)).collect());
            self.backend.set(setup.clone());
            self.setup = setup;
        }
    }

    /// Sets up IPsec for each peer that supports it, adopting any keys that the previous agent left in the kernel.
    fn begin_ipsec(&mut self, vxlan_ports: BTreeSet<u16>, observed: &Rows) {
        for (id, peer) in self.setup.iter().flat_map(|setup| &setup.peers) {
            let Some(ends) = peer.ipsec_from.map(|local| (local, peer.address.ip())) else { continue };
            let known = self.peers.entry(*id).or_default();
            if known.ipsec.as_ref().map(PeerIpsec::ends) != Some(ends) {
                known.ipsec = Some(PeerIpsec::resume(ends, observed));
                known.is_unsettled = true;
                self.changed.insert(*id);
            }
        }
        let has_other_ports = vxlan_ports != self.vxlan_ports;
        self.vxlan_ports = vxlan_ports;
        let is_known = |id: &NodeId| self.setup.as_ref().is_some_and(|setup| setup.peers.contains_key(id));
        self.changed.extend(self.peers.keys().filter(|id| has_other_ports || !is_known(id)));
    }

    /// Confirms the installed IPsec keys to the tunnel thread, and reports each peer's encryption status.
    pub(crate) fn settle<K: NodeKernel>(
        &mut self,
        state: &mut NodeState,
        kernel: &mut KernelSync<K>,
        now: Instant,
    ) {
        if self.is_ready && self.can_relax_encryption(state.world(), kernel.view()) {
            self.send_desired_setup(state.world(), kernel, now);
        }
        let notices = kernel.view().counters().notices;
        let is_due = self.check_at.is_some_and(|at| now >= at);
        if is_due {
            (self.check_at, self.notices) = (None, notices);
        } else if notices != self.notices && self.peers.values().any(|peer| peer.ipsec.is_some()) {
            self.check_at.get_or_insert(now + KEY_CHECK_DELAY);
        }
        // Skip the peers in `changed`, because the kernel has not been sent their new IPsec states yet.
        let is_settling =
            |(id, peer): &(&NodeId, &mut Peer)| (is_due || peer.is_unsettled) && !self.changed.contains(*id);
        for (id, peer) in self.peers.iter_mut().filter(is_settling) {
            let owner = RowOwner::Ipsec(*id);
            if let Some(ipsec) = &mut peer.ipsec {
                let has_lost_keys = ipsec.observe(&kernel.view().observed().rows);
                if has_lost_keys {
                    self.backend.renew(*id);
                }
                if has_lost_keys || peer.is_unsettled {
                    // Omit the keys that the kernel already has: a key must never be installed twice.
                    kernel.set_rows(owner.clone(), ipsec.rows(&self.vxlan_ports));
                }
            }
            let missing = kernel.view().owner_out_of_sync(&owner);
            if missing.iter().any(|row| row.reason.is_none()) {
                continue;
            }
            peer.kernel_failure = missing.into_iter().find_map(|row| row.reason);
            if mem::take(&mut peer.is_unsettled) {
                self.backend.confirm(*id, peer.status.protection.revision);
            }
            state.apply(Update::PeerEncryption(*id, peer.encryption()));
        }
    }

    /// Returns the time at which the event loop must next run for this component.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let keys = self.peers.values().filter_map(Peer::deadline).min().map(|at| self.start + at);
        // These deadlines count only while `is_ready` is true. Until then, `set_desired` would not act on them.
        let decided = [self.end_at, keys].into_iter().flatten().filter(|_| self.is_ready);
        decided.chain(self.check_at).min()
    }

    pub(crate) fn status(&self) -> &TunnelStatus {
        &self.status
    }

    /// Returns the node that relays packets to `peer`, if any.
    pub(crate) fn relay_of(&self, peer: &NodeId) -> Option<NodeId> {
        self.peers.get(peer)?.status.relay
    }

    /// Returns the reason why the last handshake with `peer` failed, if it did.
    pub(crate) fn failure_with(&self, peer: &NodeId) -> Option<Failure> {
        self.peers.get(peer)?.status.failure
    }

    pub(crate) fn counters(&self) -> TunnelCounters {
        self.backend.counters()
    }

    /// Returns the tunnel backend, for requests that the tunnel thread answers directly.
    pub(crate) fn backend(&self) -> Arc<dyn TunnelBackend> {
        self.backend.clone()
    }

    /// Returns the desired IPsec states and policies for all peers.
    pub(crate) fn desired_rows(&self) -> impl Iterator<Item = Row> + '_ {
        let all = self.peers.values().filter_map(|peer| peer.ipsec.as_ref());
        all.flat_map(|ipsec| ipsec.rows(&self.vxlan_ports))
    }
}

/// Returns true if the peer must lose its IPsec keys because another node publishes its public key. If encryption is only
/// preferred, the keys stay, because the traffic would otherwise continue unencrypted.
fn is_rejected(world: &World, peer: &NodeId) -> bool {
    let Some(peer) = world.peers.get(peer) else { return false };
    world.networks.encryption() == Encryption::Required && query::shared_key(world, peer).is_some()
}

impl Peer {
    /// Applies the keys negotiated with the peer, and returns the desired IPsec states and policies.
    fn follow(&mut self, vxlan_ports: &BTreeSet<u16>, now: Duration) -> Vec<Row> {
        let Some(ipsec) = &mut self.ipsec else { return Vec::new() };
        ipsec.follow(&self.status.protection, now);
        ipsec.forget_old(now);
        ipsec.rows(vxlan_ports)
    }

    /// Schedules the removal of the peer's IPsec keys, after a delay for packets in flight.
    fn end(&mut self, now: Duration) {
        self.status = PeerStatus::default();
        if let Some(ipsec) = &mut self.ipsec {
            ipsec.stop(now);
        }
    }

    /// Removes the peer's IPsec keys at once.
    fn revoke(&mut self) {
        if let Some(ipsec) = &mut self.ipsec {
            ipsec.revoke();
        }
        self.is_unsettled = true;
    }

    fn deadline(&self) -> Option<Duration> {
        self.ipsec.as_ref()?.deadline()
    }

    /// Returns how packets to the peer are encrypted, or `None` if no handshake has completed or failed.
    fn encryption(&self) -> Option<PeerEncryption> {
        let PeerStatus { protection, failure, .. } = &self.status;
        let is_encrypted = self.ipsec.as_ref().is_some_and(PeerIpsec::encrypts);
        let no_ipsec = match (&protection.send, &self.ipsec) {
            (None, _) => None,
            (Some(_), None) => Some("IPsec is not supported through NAT".to_owned()),
            (Some(send), Some(_)) if send.esp_window.is_none() => Some(
                "one of the two nodes lacks ESP with AES-GCM, whose modules (xfrm_user, esp4, esp6, gcm) may be blocked on \
                 purpose against vulnerabilities"
                    .to_owned(),
            ),
            (Some(_), Some(_)) => self.kernel_failure.clone(),
        };
        let seal = PeerEncryption {
            sleeve: protection.send.as_ref().map(|send| send.cipher),
            no_keys: failure.filter(|_| protection.send.is_none()).map(|failure| failure.to_string()),
            vxlan: is_encrypted.then_some(Cipher::Aes256Gcm).filter(|_| self.kernel_failure.is_none()),
            no_ipsec,
        };
        Some(seal).filter(|seal| *seal != PeerEncryption::default())
    }
}
