//! A state machine, without I/O, for the tunnel's peers and their keys. Its inputs are the desired setup, tunnel events
//! and the time. Its outputs are the data path's peer table, handshake datagrams and status reports.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::SocketAddr;
use std::time::Duration;

use tartan_decide::{SleevePeer, SleeveSetup};
use tartan_handshake::{
    Config, Counters, Engine, Failure, Moment, Output, PasswordKeys, PeerConfig, Protection, TrialReport,
};
use tartan_model::{Cipher, Encryption, Mtu, NodeId, PathFault, PublicKey};
use tartan_tunnel::{Event, TunnelPeer};

use crate::tunnel::PeerStatus;

/// Delay before the handshake engine is checked for failures after it was active.
const FAILURE_CHECK_DELAY: Duration = Duration::from_secs(1);

/// Maximum interval between handshake attempts when NAT prevents the peer from starting a handshake itself.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Tracks the tunnel's peers and drives the handshakes with them.
#[derive(Debug)]
pub(super) struct PeerSupervisor {
    setup: SleeveSetup,
    /// The handshake engine. `None` until a network is encrypted and a password is available.
    engine: Option<Engine>,
    /// Each peer's public key, pinned at first contact (trust on first use).
    pins: BTreeMap<NodeId, PublicKey>,
    peers: BTreeMap<NodeId, PeerStatus>,
    /// For each peer, the revision of its keys that the kernel has applied.
    in_kernel: BTreeMap<NodeId, u64>,
    /// The peers whose latest keys are not yet installed in both the data path and the kernel.
    unconfirmed: BTreeSet<NodeId>,
    /// The peers whose status has changed since it was last reported.
    changed: BTreeSet<NodeId>,
    /// The time of the next check for failed handshakes.
    check_at: Option<Moment>,
    /// The time at which to repeat unanswered handshakes that only this node can start.
    retry_at: Option<Moment>,
    work: Work,
}

/// The actions that the caller of [`PeerSupervisor::take_work`] must perform.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Work {
    /// The data path's new peer table, if changed. After installing it, call [`PeerSupervisor::confirm_peer_table`].
    pub(super) peers: Option<BTreeMap<NodeId, TunnelPeer>>,
    /// The handshake datagrams to send.
    pub(super) datagrams: Vec<(SocketAddr, Vec<u8>)>,
    /// The peers whose status has changed, with the new status.
    pub(super) reports: Vec<(NodeId, PeerStatus)>,
    /// True if a new peer's public key was pinned, so that the pins must be saved.
    pub(super) has_new_pins: bool,
}

impl PeerSupervisor {
    /// Every peer's status is reported after creation, to replace any status from a previous supervisor.
    pub(super) fn new(setup: SleeveSetup, pins: BTreeMap<NodeId, PublicKey>) -> PeerSupervisor {
        let mut keeper = PeerSupervisor {
            changed: setup.peers.keys().copied().collect(),
            setup,
            engine: None,
            pins,
            peers: BTreeMap::new(),
            in_kernel: BTreeMap::new(),
            unconfirmed: BTreeSet::new(),
            check_at: None,
            retry_at: None,
            work: Work::default(),
        };
        keeper.queue_peer_table();
        keeper
    }

    pub(super) fn setup(&self) -> &SleeveSetup {
        &self.setup
    }

    pub(super) fn pins(&self) -> &BTreeMap<NodeId, PublicKey> {
        &self.pins
    }

    pub(super) fn set(&mut self, setup: SleeveSetup, now: Moment) {
        let before = mem::replace(&mut self.setup, setup);
        for gone in before.peers.keys().filter(|id| !self.setup.peers.contains_key(*id)) {
            self.peers.remove(gone);
            self.in_kernel.remove(gone);
            if let Some(engine) = &mut self.engine {
                engine.set_peer(*gone, None, now);
            }
        }
        self.configure(now);
        // A peer may have fallen silent before this node learned about its own NAT.
        for (id, _) in before.peers.iter().filter(|(_, peer)| !peer.needs_keepalive) {
            self.recover(id, now);
        }
        self.queue_peer_table();
    }

    /// Replaces the passwords that handshakes use. Existing keys stay valid unless their password was removed.
    pub(super) fn set_passwords(&mut self, passwords: PasswordKeys, now: Moment) {
        if let Some(engine) = &mut self.engine {
            engine.set_passwords(passwords, now);
        }
    }

    /// Starts a new handshake engine, and discards all existing keys. `seed` must be random.
    pub(super) fn begin(&mut self, config: Config, seed: [u8; 32], now: Moment) {
        self.engine = Some(Engine::new(config, self.pins.clone(), seed, now));
        self.in_kernel.clear();
        let protected = self.peers.iter_mut().filter(|(_, it)| it.protection != Protection::default());
        for (id, status) in protected {
            status.protection = Protection::default();
            self.changed.insert(*id);
        }
        self.configure(now);
        self.queue_peer_table();
    }

    /// Starts negotiating new keys with a peer.
    pub(super) fn renew(&mut self, peer: &NodeId, now: Moment) {
        if let Some(engine) = &mut self.engine {
            engine.renew(peer, now);
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        self.engine.is_some()
    }

    /// Handles an event from the tunnel's data path.
    pub(super) fn receive(&mut self, event: Event, now: Moment) {
        match event {
            Event::Handshake(from, datagram) => {
                if let Some(engine) = &mut self.engine {
                    engine.receive(from, &datagram, now);
                    self.check_at.get_or_insert(now + FAILURE_CHECK_DELAY);
                }
            }
            Event::Alive(peer) => {
                self.note(peer, |status| status.path.fault = None);
                // This peer can now relay handshakes to peers behind NAT.
                if self.setup.peers.values().any(|peer| peer.is_hidden) {
                    self.engine.iter_mut().for_each(|engine| engine.hurry(now));
                }
            }
            Event::Silent(peer) => {
                self.note(peer, |status| status.path.fault = Some(PathFault::NoAnswer));
                self.recover(&peer, now);
            }
            Event::PathMtu(peer, size) => {
                self.note(peer, |status| status.path.mtu = Mtu::try_from(u32::from(size)).ok());
            }
            Event::Loss(peer, loss) => self.note(peer, |status| status.loss = loss),
            Event::Relayed(peer, relay) => self.note(peer, |status| status.relay = relay),
        }
    }

    /// Replaces the keys of a silent peer that may have lost them, if this node's NAT keeps the peer from starting a
    /// handshake.
    fn recover(&mut self, peer: &NodeId, now: Moment) {
        if self.must_initiate(peer) {
            self.engine.iter_mut().for_each(|engine| engine.recover(peer, now));
            self.retry_at.get_or_insert(now + MAX_RETRY_INTERVAL);
        }
    }

    /// Returns true if only this node can begin a handshake with a peer, and the peer does not answer.
    fn must_initiate(&self, id: &NodeId) -> bool {
        let is_silent = self.peers.get(id).is_some_and(|status| status.path.fault.is_some());
        is_silent && self.setup.peers.get(id).is_some_and(|peer| peer.needs_keepalive && !peer.is_hidden)
    }

    fn note(&mut self, peer: NodeId, note: impl FnOnce(&mut PeerStatus)) {
        if self.setup.peers.contains_key(&peer) {
            note(self.peers.entry(peer).or_default());
            self.changed.insert(peer);
        }
    }

    /// Records that the kernel has applied this revision of the peer's keys.
    pub(super) fn confirm(&mut self, peer: NodeId, revision: u64, now: Moment) {
        self.in_kernel.insert(peer, revision);
        self.apply(now);
    }

    /// Records that the data path has installed the latest peer table from [`PeerSupervisor::take_work`].
    pub(super) fn confirm_peer_table(&mut self, now: Moment) {
        self.apply(now);
    }

    /// Confirms to the handshake engine each key that the data path and, for VXLAN peers, the kernel have installed.
    fn apply(&mut self, now: Moment) {
        let Some(engine) = &mut self.engine else { return };
        // Confirm nothing while a new peer table is still waiting to be passed to the data path.
        if self.work.peers.is_some() {
            return;
        }
        let (setup, in_kernel) = (&self.setup, &self.in_kernel);
        let revision = |peer: &NodeId| self.peers.get(peer).map_or(0, |status| status.protection.revision);
        let is_in_place = |peer: &NodeId| {
            let waits = setup.peers.get(peer).is_some_and(|peer| peer.is_on_vxlan);
            !waits || in_kernel.get(peer) == Some(&revision(peer))
        };
        for peer in self.unconfirmed.extract_if(.., is_in_place) {
            engine.applied(&peer, revision(&peer), now);
        }
    }

    /// Runs expired timers.
    pub(super) fn tick(&mut self, now: Moment) {
        if self.retry_at.take_if(|at| *at <= now).is_some()
            && self.peers.keys().any(|id| self.must_initiate(id))
        {
            self.engine.iter_mut().for_each(|engine| engine.hurry(now));
            self.retry_at = Some(now + MAX_RETRY_INTERVAL);
        }
        let Some(engine) = &mut self.engine else { return };
        if engine.due(now).is_some_and(|due| due <= now) {
            engine.tick(now);
            self.check_at.get_or_insert(now + FAILURE_CHECK_DELAY);
        }
        if self.check_at.is_some_and(|at| at <= now) {
            self.check_at = None;
            self.note_failures();
        }
    }

    /// Returns the time at which [`PeerSupervisor::tick`] must next be called.
    pub(super) fn due(&self, now: Moment) -> Option<Moment> {
        let engine = self.engine.as_ref().and_then(|engine| engine.due(now));
        engine.into_iter().chain(self.check_at).chain(self.retry_at).min()
    }

    /// Takes the pending actions, or returns `None` if there are none.
    pub(super) fn take_work(&mut self) -> Option<Work> {
        let outputs = self.engine.as_mut().map(Engine::take_outputs).unwrap_or_default();
        let mut is_protected = false;
        for output in outputs {
            match output {
                Output::Send(to, datagram) => self.work.datagrams.push((to, datagram)),
                Output::Protect(peer) => is_protected |= self.protect(peer),
                Output::Pin(peer, key) => {
                    self.pins.insert(peer, key);
                    self.work.has_new_pins = true;
                }
            }
        }
        if is_protected {
            self.queue_peer_table();
        }
        let changed = mem::take(&mut self.changed).into_iter();
        let changed = changed.filter(|id| self.setup.peers.contains_key(id));
        let reports = changed.map(|id| (id, self.peers.get(&id).cloned().unwrap_or_default()));
        self.work.reports.extend(reports);
        Some(mem::take(&mut self.work)).filter(|work| *work != Work::default())
    }

    pub(super) fn counters(&self) -> Counters {
        self.engine.as_ref().map(Engine::counters).unwrap_or_default()
    }

    pub(super) fn test_passwords(&mut self) {
        if let Some(engine) = &mut self.engine {
            engine.test_passwords();
        }
    }

    /// Returns the results of the password test, or `None` while it is still running.
    pub(super) fn password_test(&self) -> Option<Vec<TrialReport>> {
        self.engine.as_ref()?.password_test()
    }

    /// Copies a peer's new keys from the handshake engine. Returns false if the peer is no longer in the setup.
    fn protect(&mut self, peer: NodeId) -> bool {
        if !self.setup.peers.contains_key(&peer) {
            return false;
        }
        let protection = self.engine.as_ref().map(|engine| engine.protection(&peer));
        self.peers.entry(peer).or_default().protection = protection.unwrap_or_default();
        self.unconfirmed.insert(peer);
        self.changed.insert(peer);
        self.check_at.get_or_insert(Moment::ZERO);
        true
    }

    /// Configures the handshake engine with the peers that have published a public key.
    fn configure(&mut self, now: Moment) {
        let Some(engine) = &mut self.engine else { return };
        for (id, peer) in &self.setup.peers {
            let config = peer.key.map(|key| PeerConfig {
                address: Some(tunnel_peer(peer, self.setup.encryption, None).handshake_address(id)),
                published: Some(key),
                encryption: self.setup.encryption,
            });
            engine.set_peer(*id, config, now);
        }
    }

    fn note_failures(&mut self) {
        let Some(engine) = &self.engine else { return };
        for report in engine.report() {
            let failure: Option<Failure> = report.failure;
            let status = self.peers.entry(report.peer).or_default();
            if mem::replace(&mut status.failure, failure) != failure {
                self.changed.insert(report.peer);
            }
        }
    }

    /// Queues a complete new peer table for the data path.
    pub(super) fn queue_peer_table(&mut self) {
        let peer = |(id, peer): (&NodeId, &SleevePeer)| {
            let protection = self.peers.get(id).map(|status| &status.protection);
            (*id, tunnel_peer(peer, self.setup.encryption, protection))
        };
        self.work.peers = Some(self.setup.peers.iter().map(peer).collect());
    }
}

fn tunnel_peer(peer: &SleevePeer, encryption: Encryption, protection: Option<&Protection>) -> TunnelPeer {
    let (send, accept) = protection.map_or((None, None), |it| (it.send.as_ref(), it.accept.as_ref()));
    TunnelPeer {
        address: peer.address,
        is_behind_nat: peer.is_behind_nat,
        is_hidden: peer.is_hidden,
        needs_keepalive: peer.needs_keepalive,
        routes: peer.blocks.clone(),
        sources: peer.egress_routes.clone(),
        macs: peer.macs.clone(),
        gets_floods: peer.gets_floods,
        is_fallback: peer.is_fallback,
        may_relay: peer.may_relay,
        unreachable: peer.unreachable.clone(),
        keys: send.map(|agreement| agreement.keys.clone()),
        old_keys: accept.map(|agreement| agreement.keys.clone()),
        cipher: send.map_or(Cipher::Aes256Gcm, |agreement| agreement.cipher),
        // Do not wait for a handshake to require encryption, or frames would be sent unencrypted until keys exist.
        requires_sealing: encryption == Encryption::Required,
    }
}

#[cfg(test)]
mod tests {
    use tartan_decide::PathState;
    use tartan_handshake::{Ciphers, Identity, PasswordFile};

    use super::*;

    const STEP: Duration = Duration::from_millis(10);
    /// The index of an address at which no node listens.
    const NOWHERE: usize = 9;

    fn id(end: usize) -> NodeId {
        NodeId::from_bytes([end as u8 + 1; 16])
    }

    fn address(end: usize) -> SocketAddr {
        format!("192.0.2.{}:8473", end + 1).parse().unwrap()
    }

    /// Two nodes that share a password, and the peer table in each node's data path.
    struct Ends {
        keepers: [PeerSupervisor; 2],
        peers: [BTreeMap<NodeId, TunnelPeer>; 2],
        /// The latest key revision that each node has reported.
        revisions: [u64; 2],
        now: Moment,
    }

    impl Ends {
        /// If `is_on_vxlan` is true, the first node waits for its kernel to confirm new keys.
        fn new(encryption: Encryption, is_on_vxlan: bool) -> Ends {
            let identities = [1, 2].map(|byte| Identity::new([byte; 32]));
            let cluster = "example".parse().unwrap();
            let passwords = PasswordFile::parse(b"correct horse").unwrap();
            let passwords = PasswordKeys::derive(&passwords, &cluster).unwrap();
            let keeper = |end: usize| {
                let other = 1 - end;
                let peer = SleevePeer {
                    address: address(other),
                    is_behind_nat: false,
                    is_hidden: false,
                    needs_keepalive: false,
                    key: Some(identities[other].public()),
                    blocks: vec![format!("10.244.{other}.0/24").parse().unwrap()],
                    egress_routes: Vec::new(),
                    ipsec_from: None,
                    is_on_vxlan: is_on_vxlan && end == 0,
                    is_fallback: false,
                    macs: Vec::new(),
                    gets_floods: false,
                    may_relay: true,
                    unreachable: Some(Vec::new()),
                };
                let peers = [(id(other), peer)].into();
                let addresses = vec![address(end).ip()];
                let has_segment = false;
                let setup = SleeveSetup {
                    encryption,
                    authentication: tartan_model::Authentication::Password,
                    addresses,
                    mtu: Mtu::ETHERNET,
                    peers,
                    has_segment,
                };
                let mut keeper = PeerSupervisor::new(setup, BTreeMap::new());
                let config = Config {
                    node: id(end),
                    identity: identities[end].clone(),
                    cluster: cluster.clone(),
                    passwords: passwords.clone(),
                    ciphers: Ciphers::automatic(true),
                    has_esp: true,
                    accepts_unknown_addresses: true,
                };
                keeper.begin(config, [end as u8; 32], Moment::ZERO);
                keeper
            };
            let keepers = [keeper(0), keeper(1)];
            Ends { keepers, peers: Default::default(), revisions: [0; 2], now: Moment::from_secs(1) }
        }

        /// Runs both nodes for five seconds of simulated time.
        fn run(&mut self) {
            for _ in 0..500 {
                self.now += STEP;
                for end in [0, 1] {
                    self.keepers[end].tick(self.now);
                    while let Some(work) = self.keepers[end].take_work() {
                        if let Some(peers) = work.peers {
                            self.peers[end] = peers;
                            self.keepers[end].confirm_peer_table(self.now);
                        }
                        for (_, status) in work.reports {
                            self.revisions[end] = status.protection.revision;
                        }
                        for (to, datagram) in
                            work.datagrams.into_iter().filter(|(to, _)| *to != address(NOWHERE))
                        {
                            assert_eq!(to, address(1 - end));
                            let event = Event::Handshake(address(end), datagram);
                            self.keepers[1 - end].receive(event, self.now);
                        }
                    }
                }
            }
        }

        /// Simulates the first node's kernel confirming each new revision, until the keys are stable.
        fn confirm(&mut self) {
            for _ in 0..3 {
                self.keepers[0].confirm(id(1), self.revisions[0], self.now);
                self.run();
            }
        }

        /// Turns encryption off on one node, and runs both nodes.
        fn end_encryption(&mut self, end: usize) {
            let setup = SleeveSetup { encryption: Encryption::Off, ..self.keepers[end].setup().clone() };
            self.keepers[end].set(setup, self.now);
            self.run();
        }

        /// Changes the peers in the setup of node `end`.
        fn change(&mut self, end: usize, change: impl FnOnce(&mut BTreeMap<NodeId, SleevePeer>)) {
            let mut setup = self.keepers[end].setup().clone();
            change(&mut setup.peers);
            self.keepers[end].set(setup, self.now);
        }

        /// Returns the entry for the other node in the peer table of node `end`.
        fn peer(&self, end: usize) -> &TunnelPeer {
            &self.peers[end][&id(1 - end)]
        }
    }

    #[test]
    fn two_nodes_with_one_password_agree_on_keys() {
        let mut ends = Ends::new(Encryption::Preferred, false);
        ends.run();
        let [one, other] = [0, 1].map(|end| ends.peer(end).keys.clone().unwrap());
        assert_eq!((&one.send, &one.receive), (&other.receive, &other.send));
        assert!(!ends.peer(0).requires_sealing);
        assert_eq!(ends.keepers[0].pins().len(), 1);
    }

    #[test]
    fn peer_does_not_encrypt_until_the_kernel_has_the_keys() {
        let mut ends = Ends::new(Encryption::Required, true);
        ends.run();
        assert_eq!(ends.peer(1).keys, None);
        assert!(ends.peer(1).requires_sealing);
        ends.confirm();
        assert!(ends.peer(1).keys.is_some());
    }

    #[test]
    fn frames_stay_encrypted_until_the_peer_accepts_unencrypted_ones() {
        let mut ends = Ends::new(Encryption::Required, true);
        ends.run();
        ends.confirm();
        ends.end_encryption(1);
        assert!(ends.peer(1).keys.is_some() && !ends.peer(1).requires_sealing);
        ends.end_encryption(0);
        assert_eq!(ends.peer(0).keys, None);
        assert!(ends.peer(1).keys.is_some(), "the peer's kernel may still drop unencrypted packets");
        ends.confirm();
        assert_eq!(ends.peer(1).keys, None);
    }

    #[test]
    fn node_behind_nat_replaces_unconfirmed_keys_that_the_peer_has_lost() {
        for is_nat_known_first in [true, false] {
            // The second node can answer handshakes, but its own calls and reports do not arrive.
            let mut ends = Ends::new(Encryption::Required, false);
            ends.change(1, |peers| peers.get_mut(&id(0)).unwrap().address = address(NOWHERE));
            ends.run();
            let mut peers = BTreeMap::new();
            ends.change(1, |known| peers = mem::take(known));
            ends.change(1, |known| *known = peers);
            ends.run();
            assert!(ends.peer(0).keys.is_some() && ends.peer(1).keys.is_none());

            let find_nat = |peers: &mut BTreeMap<NodeId, SleevePeer>| {
                peers.get_mut(&id(1)).unwrap().needs_keepalive = true;
            };
            if is_nat_known_first {
                ends.change(0, find_nat);
            }
            ends.keepers[0].receive(Event::Silent(id(1)), ends.now);
            ends.change(0, find_nat);
            ends.run();
            let [one, other] = [0, 1].map(|end| ends.peer(end).keys.clone().expect("keys"));
            assert_eq!(one.send, other.receive, "NAT known first: {is_nat_known_first}");
        }
    }

    #[test]
    fn path_events_update_the_peer_status() {
        let mut ends = Ends::new(Encryption::Off, false);
        let keeper = &mut ends.keepers[0];
        keeper.take_work();
        let mut status = |event| {
            keeper.receive(event, Moment::ZERO);
            keeper.take_work().unwrap().reports.pop().unwrap().1
        };
        assert_eq!(status(Event::Silent(id(1))).path.fault, Some(PathFault::NoAnswer));
        assert_eq!(status(Event::Relayed(id(1), Some(id(2)))).relay, Some(id(2)));
        assert_eq!(status(Event::Alive(id(1))).path, PathState::default());
        assert_eq!(status(Event::PathMtu(id(1), 1300)).path.mtu.map(u32::from), Some(1300));
    }
}
