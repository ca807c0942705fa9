//! The sleeve and encryption: has the tunnel's threads know the cluster, and takes over what they find out.
//!
//! [`TunnelThread`] carries packets and agrees on keys. It goes on while the event loop is busy, and begins before it. This
//! component tells it what the cluster's state calls for, and puts the keys of IPsec into the kernel.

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

/// How long packets that were encrypted may be on their way after encryption was switched off, and peers may need to hear of it.
const FAREWELL: Duration = Duration::from_secs(15);
/// How long after changes in the kernel its keys are looked at.
const LOOK: Duration = Duration::from_secs(1);

/// The tunnel's threads as the event loop knows them.
pub(crate) struct Tunnel {
    backend: Arc<dyn TunnelBackend>,
    /// What the threads were told last.
    setup: Option<SleeveSetup>,
    /// They were told something. Before, they go on with what an earlier agent knew.
    is_told: bool,
    /// Something was decided anew that the setup may depend on.
    is_stale: bool,
    /// All is known that the setup and the kernel's keys depend on.
    is_ready: bool,
    /// A password was withdrawn, and the keys of an earlier agent have not been ended yet.
    ends_inherited_keys: bool,
    status: TunnelStatus,
    peers: BTreeMap<NodeId, Peer>,
    /// Peers whose rows have to follow.
    changed: BTreeSet<NodeId>,
    vxlan_ports: BTreeSet<u16>,
    /// The sleeve ends then: nothing needs it any more.
    end_at: Option<Instant>,
    /// When to look whether the kernel has lost keys, and its notices when that was last done.
    look_at: Option<Instant>,
    notices: u64,
    start: Instant,
}

#[derive(Default)]
struct Peer {
    status: PeerStatus,
    ipsec: Option<PeerIpsec>,
    /// Why the kernel does not take what IPsec needs.
    kernel_failure: Option<String>,
    /// The threads may wait until the kernel has the keys, and the state does not know of them.
    is_unsettled: bool,
}

impl Tunnel {
    pub(crate) fn new(backend: Arc<dyn TunnelBackend>, now: Instant) -> Tunnel {
        Tunnel {
            backend,
            setup: None,
            is_told: false,
            is_stale: true,
            is_ready: false,
            ends_inherited_keys: false,
            status: TunnelStatus::default(),
            peers: BTreeMap::new(),
            changed: BTreeSet::new(),
            vxlan_ports: BTreeSet::new(),
            end_at: None,
            look_at: None,
            notices: 0,
            start: now,
        }
    }

    /// Takes in what the threads report.
    pub(crate) fn handle(&mut self, event: TunnelEvent, state: &mut NodeState) {
        match event {
            TunnelEvent::Status(status) => {
                state.apply(Update::Sleeve(status.end));
                self.status = status;
            }
            TunnelEvent::Peer(id, status) => {
                // Both are the same datagrams: where the peer itself does not answer, another node may pass them on.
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
        }
    }

    /// Notes that something was decided anew.
    pub(crate) fn note(&mut self, scope: &Scope) {
        self.is_stale |= matches!(scope, Scope::Node | Scope::Network(_) | Scope::Peer(_));
    }

    /// Has the threads do what the cluster's state calls for, and the kernel have the keys of IPsec.
    pub(crate) fn set_desired<K: NodeKernel>(
        &mut self,
        world: &World,
        kernel: &mut KernelSync<K>,
        now: Instant,
    ) {
        if kernel.is_cleared() {
            self.is_ready = false;
            self.order(None, kernel);
            return;
        }
        // Until all of it is known, the threads and the kernel go on with what an earlier agent knew.
        self.is_ready = world.local.in_sync() && world.local.uplink().is_some() && !kernel.view().is_stale();
        if !self.is_ready {
            return;
        }
        if mem::take(&mut self.is_stale) || self.end_at.is_some_and(|at| now >= at) {
            self.order_wanted(world, kernel, now);
            self.begin_ipsec(world.networks.vxlan_ports(), &kernel.view().observed().rows);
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
            }
            let rows = peer.follow(&self.vxlan_ports, moment);
            if !is_known && rows.is_empty() {
                self.peers.remove(&id);
            }
            kernel.set_rows(RowOwner::Ipsec(id), rows);
        }
    }

    /// Has the threads do what the cluster's state calls for. They tell peers when encryption ends, and these send plain packets at
    /// once. So it stays required until the kernel has given up its rules against them.
    fn order_wanted<K: NodeKernel>(&mut self, world: &World, kernel: &mut KernelSync<K>, now: Instant) {
        let setup = self.setup_of(world, now);
        let held = if kernel.view().refuses_plain() { Encryption::Required } else { Encryption::Off };
        let setup = setup.map(|setup| SleeveSetup { encryption: setup.encryption.max(held), ..setup });
        self.order(setup, kernel);
    }

    /// Whether the threads were told to require encryption, and need not any more.
    fn requires_too_much(&self, world: &World, kernel: &KernelView) -> bool {
        let told = self.setup.as_ref().map(|setup| setup.encryption);
        told == Some(Encryption::Required)
            && world.networks.encryption() != Encryption::Required
            && !kernel.refuses_plain()
    }

    /// What the threads have to do. When nothing needs them any more they go on for a while without encrypting, so that no
    /// packet is lost.
    fn setup_of(&mut self, world: &World, now: Instant) -> Option<SleeveSetup> {
        let wanted = query::sleeve_setup(world);
        if wanted.is_some() {
            self.end_at = None;
            return wanted;
        }
        let last = self.setup.as_ref()?;
        let end_at = *self.end_at.get_or_insert(now + FAREWELL);
        if now >= end_at {
            self.end_at = None;
            return None;
        }
        // The kernel gives up the segment's device at once.
        Some(SleeveSetup { encryption: Encryption::Off, has_segment: false, ..last.clone() })
    }

    fn order<K: NodeKernel>(&mut self, setup: Option<SleeveSetup>, kernel: &mut KernelSync<K>) {
        if setup != self.setup || !mem::replace(&mut self.is_told, true) {
            // The threads make their devices before the state knows that the sleeve runs.
            let has_segment = setup.as_ref().is_some_and(|setup| setup.has_segment);
            let devices = setup.iter().map(|_| IfName::SLEEVE);
            kernel.expect_links(devices.chain(has_segment.then_some(IfName::SEGMENT)).collect());
            self.backend.set(setup.clone());
            self.setup = setup;
        }
    }

    /// Begins IPsec where it is possible, with the keys that the kernel has from an earlier agent.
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

    /// Tells the threads which keys the kernel has, and the state how packets to peers are encrypted.
    pub(crate) fn settle<K: NodeKernel>(
        &mut self,
        state: &mut NodeState,
        kernel: &mut KernelSync<K>,
        now: Instant,
    ) {
        if self.is_ready && self.requires_too_much(state.world(), kernel.view()) {
            self.order_wanted(state.world(), kernel, now);
        }
        let notices = kernel.view().counters().notices;
        let is_due = self.look_at.is_some_and(|at| now >= at);
        if is_due {
            (self.look_at, self.notices) = (None, notices);
        } else if notices != self.notices && self.peers.values().any(|peer| peer.ipsec.is_some()) {
            self.look_at.get_or_insert(now + LOOK);
        }
        // Of those that have changed since, the kernel does not know yet what it needs.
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
                    // Without the keys that the kernel has: it must not get one twice.
                    kernel.set_rows(owner.clone(), ipsec.rows(&self.vxlan_ports));
                }
            }
            let missing = kernel.view().missing_of(&owner);
            if missing.iter().any(|row| row.reason.is_none()) {
                continue;
            }
            peer.kernel_failure = missing.into_iter().find_map(|row| row.reason);
            if mem::take(&mut peer.is_unsettled) {
                self.backend.confirm(*id, peer.status.protection.revision);
            }
            state.apply(Update::PeerEncryption(*id, peer.seal()));
        }
    }

    /// When the event loop has to tick for the tunnel.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let keys = self.peers.values().filter_map(Peer::deadline).min().map(|at| self.start + at);
        // Before all is known, only an event helps.
        let decided = [self.end_at, keys].into_iter().flatten().filter(|_| self.is_ready);
        decided.chain(self.look_at).min()
    }

    /// How the sleeve is.
    pub(crate) fn status(&self) -> &TunnelStatus {
        &self.status
    }

    /// The node that passes packets on to a peer, if one does.
    pub(crate) fn relay_of(&self, peer: &NodeId) -> Option<NodeId> {
        self.peers.get(peer)?.status.relay
    }

    /// Why the last handshake with a peer failed, if it did.
    pub(crate) fn failure_with(&self, peer: &NodeId) -> Option<Failure> {
        self.peers.get(peer)?.status.failure
    }

    /// What was counted.
    pub(crate) fn counters(&self) -> TunnelCounters {
        self.backend.counters()
    }

    /// The threads, for questions that they answer themselves.
    pub(crate) fn backend(&self) -> Arc<dyn TunnelBackend> {
        self.backend.clone()
    }

    /// What the kernel has to have for IPsec.
    pub(crate) fn planned(&self) -> impl Iterator<Item = Row> + '_ {
        let all = self.peers.values().filter_map(|peer| peer.ipsec.as_ref());
        all.flat_map(|ipsec| ipsec.rows(&self.vxlan_ports))
    }
}

impl Peer {
    /// Follows what the two have agreed on, and returns what the kernel has to have.
    fn follow(&mut self, vxlan_ports: &BTreeSet<u16>, now: Duration) -> Vec<Row> {
        let Some(ipsec) = &mut self.ipsec else { return Vec::new() };
        ipsec.follow(&self.status.protection, now);
        ipsec.forget_old(now);
        ipsec.rows(vxlan_ports)
    }

    /// Has the kernel forget the keys, once the last packets have arrived.
    fn end(&mut self, now: Duration) {
        self.status = PeerStatus::default();
        if let Some(ipsec) = &mut self.ipsec {
            ipsec.stop(now);
        }
    }

    fn deadline(&self) -> Option<Duration> {
        self.ipsec.as_ref()?.deadline()
    }

    /// How packets to it are encrypted; None if nothing was tried.
    fn seal(&self) -> Option<PeerEncryption> {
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
