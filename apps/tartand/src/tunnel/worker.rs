//! The logic of the tunnel thread: opens the tunnel, drives the [`PeerSupervisor`], and polls the password file.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tartan_api::rpc::FailureCode;
use tartan_decide::{SleevePeer, SleeveSetup};
use tartan_handshake::{ClusterId, Config, Identity, Moment, PasswordFile, PasswordKeys};
use tartan_io_tunnel::Tunnel;
use tartan_model::{Authentication, Cipher, Encryption, NodeId, Port, SleeveEnd};
use tartan_tunnel::Event;
use tracing::{error, info, warn};

use crate::cluster::ClusterBackend;
use crate::credentials::{Passwords, identity};
use crate::node::{random, random_u64};
use crate::reply::{Reply, error_chain, failure};
use crate::tunnel::files::SavedState;
use crate::tunnel::handshakes::{self, Credentials};
use crate::tunnel::keeper::PeerSupervisor;
use crate::tunnel::{PasswordTrial, TunnelCounters, TunnelEvent, TunnelSink, TunnelStatus};

/// The number of threads that forward packets. On a two-core machine, a second thread only takes CPU time from pods.
const QUEUES: u8 = 1;
/// Interval at which the password file is reread and the shared counters are updated.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying after opening the tunnel or deriving keys has failed.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long changes are batched before the state is saved to disk.
const SAVE_DELAY: Duration = Duration::from_secs(1);
/// How long the thread sleeps if it has no deadline.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Clone)]
pub struct TunnelConfig {
    pub node: NodeId,
    /// The UDP port for tunnel frames and handshakes.
    pub port: Port,
    /// The only cipher that the tunnel may use. If `None`, the cipher is chosen according to the CPUs' AES support.
    pub cipher: Option<Cipher>,
    pub password_file: PathBuf,
    /// The directory for the node's static key and the tunnel's saved state.
    pub state_dir: PathBuf,
}

/// A message to the tunnel thread.
pub(super) enum Input {
    Set(Option<SleeveSetup>),
    Confirm(NodeId, u64),
    Renew(NodeId),
    KeysEnded,
    /// The cluster backend, which can now be queried for the cluster ID.
    Join(Arc<dyn ClusterBackend>),
    /// The cluster ID, as returned by the backend.
    Cluster(String),
    Event(Event),
    Credentials(Result<Credentials, String>),
    TestPasswords(Reply<PasswordTrial>),
    End,
}

pub(super) struct Worker {
    config: TunnelConfig,
    /// The node's static key, or the error from loading it. It is loaded only once a network is encrypted, so that the
    /// agent can start on a full disk.
    identity: Option<Result<Identity, String>>,
    sink: TunnelSink,
    inputs: Sender<Input>,
    counters: Arc<Mutex<TunnelCounters>>,
    memory: SavedState,
    save_at: Option<Moment>,
    tunnel: Option<Tunnel>,
    /// The reason why the tunnel could not be opened, and the time of the next attempt.
    failure: Option<(String, Moment)>,
    /// `None` while the tunnel is not needed.
    keeper: Option<PeerSupervisor>,
    passwords: Passwords,
    poll_at: Moment,
    cluster: Option<Arc<dyn ClusterBackend>>,
    /// The passwords and cluster ID from which keys were last derived.
    key_source: Option<(Option<PasswordFile>, String)>,
    /// The result of the last derivation.
    credentials: Option<Credentials>,
    /// True while a background thread is deriving keys.
    is_deriving: bool,
    /// The cluster ID with which the handshake engine was started.
    handshake_cluster: Option<ClusterId>,
    /// The clients that wait for a password test, and whether a test is running.
    tests: Vec<Reply<PasswordTrial>>,
    is_testing: bool,
    status: TunnelStatus,
    start: Instant,
}

impl Worker {
    /// Creates the worker and reads the saved state, but does not open the tunnel.
    pub(super) fn new(
        config: TunnelConfig,
        sink: TunnelSink,
        inputs: Sender<Input>,
        counters: Arc<Mutex<TunnelCounters>>,
    ) -> Worker {
        Worker {
            identity: None,
            memory: SavedState::read(&config.state_dir),
            passwords: Passwords::new(config.password_file.clone()),
            config,
            sink,
            inputs,
            counters,
            save_at: None,
            tunnel: None,
            failure: None,
            keeper: None,
            poll_at: Moment::ZERO,
            cluster: None,
            key_source: None,
            credentials: None,
            is_deriving: false,
            handshake_cluster: None,
            tests: Vec::new(),
            is_testing: false,
            status: TunnelStatus::default(),
            start: Instant::now(),
        }
    }

    /// Starts the tunnel with the setup that the previous agent saved, if there is one.
    pub(super) fn resume(&mut self) {
        if let Some(setup) = self.memory.setup.clone() {
            info!("resuming the sleeve tunnel with {} peers from the previous run", setup.peers.len());
            self.set(Some(setup));
            self.advance();
        }
    }

    /// Returns how long the thread may sleep if no input arrives.
    pub(super) fn wait(&self) -> Duration {
        let now = self.now();
        let of_keeper = self.keeper.as_ref().and_then(|keeper| keeper.due(now));
        let of_tunnel = self.keeper.as_ref().map(|_| self.poll_at);
        let retry = self.failure.as_ref().map(|(_, at)| *at);
        let due = [of_keeper, of_tunnel, retry, self.save_at, self.memory.passwords.due()]
            .into_iter()
            .flatten()
            .min();
        due.map_or(IDLE_TIMEOUT, |due| due.saturating_sub(now))
    }

    pub(super) fn handle(&mut self, input: Input) {
        let now = self.now();
        match input {
            Input::Set(setup) => self.set(setup),
            Input::Confirm(peer, revision) => self.with_keeper(|keeper| keeper.confirm(peer, revision, now)),
            Input::Renew(peer) => self.with_keeper(|keeper| keeper.renew(&peer, now)),
            Input::KeysEnded => self.memory.passwords.note_ended(now),
            Input::Event(event) => self.with_keeper(|keeper| keeper.receive(event, now)),
            Input::Join(cluster) => {
                self.cluster = Some(cluster);
                self.poll_at = now;
            }
            Input::Cluster(id) => {
                self.memory.cluster = Some(id);
                self.save_at.get_or_insert(now + SAVE_DELAY);
                self.poll_at = now;
            }
            Input::Credentials(made) => {
                self.is_deriving = false;
                // Reread the password file now, because it may have changed during the key derivation.
                self.poll_at = now;
                match made {
                    Ok(credentials) => {
                        self.credentials = Some(credentials);
                        self.use_credentials();
                    }
                    Err(reason) => {
                        warn!("cannot derive keys, so nothing is encrypted: {reason}");
                        (self.key_source, self.poll_at) = (None, now + RETRY_DELAY);
                    }
                }
            }
            Input::TestPasswords(reply) => {
                self.tests.push(reply);
                self.poll_at = now;
            }
            // The thread's main loop handles this input.
            Input::End => {}
        }
    }

    fn with_keeper(&mut self, act: impl FnOnce(&mut PeerSupervisor)) {
        if let Some(keeper) = &mut self.keeper {
            act(keeper);
        }
    }

    /// Starts a requested password test once the keys match the password file, and replies when the test has finished.
    fn test_passwords(&mut self) {
        if self.tests.is_empty() || self.is_deriving {
            return;
        }
        let uses_node_keys = self.authentication() == Authentication::NodeKeys;
        let answer = match self.keeper.as_mut().filter(|keeper| keeper.has_begun()) {
            _ if uses_node_keys => Err(failure(
                FailureCode::Invalid,
                "nodes authenticate by their keys, so no password is in use; to use one, set `authentication: password`",
            )),
            Some(keeper) if !self.is_testing => {
                keeper.test_passwords();
                self.is_testing = true;
                return;
            }
            Some(keeper) => match keeper.password_test() {
                Some(peers) => Ok(PasswordTrial { file: self.config.password_file.clone(), peers }),
                None => return,
            },
            None => {
                let other = "no network is encrypted, or the cluster has not answered yet; for details, run: tartan status";
                Err(failure(FailureCode::Invalid, self.passwords.failure().unwrap_or(other)))
            }
        };
        self.is_testing = false;
        self.tests.drain(..).for_each(|reply| reply.send(answer.clone()));
    }

    /// Runs expired timers, and sends out the results of the inputs handled so far.
    pub(super) fn advance(&mut self) {
        let now = self.now();
        if self.keeper.is_some() {
            self.open_tunnel(now);
            if now >= self.poll_at {
                self.poll(now);
            }
            self.work(now);
        }
        if self.memory.passwords.take_withdrawal(now) {
            (self.sink)(TunnelEvent::PasswordWithdrawn);
        }
        if self.memory.passwords.forget_withdrawn(now) {
            self.save_at.get_or_insert(now + SAVE_DELAY);
        }
        self.test_passwords();
        self.report_status();
        if self.save_at.is_some_and(|at| now >= at) {
            self.save();
        }
    }

    /// Saves the state for the next agent, if it has changed.
    pub(super) fn save(&mut self) {
        if self.save_at.take().is_some()
            && let Err(error) = self.memory.write(&self.config.state_dir)
        {
            warn!(
                "cannot save the sleeve tunnel's state, so it will take longer to resume after a restart: {error:#}"
            );
        }
    }

    fn now(&self) -> Moment {
        self.start.elapsed()
    }

    fn set(&mut self, setup: Option<SleeveSetup>) {
        let now = self.now();
        if let Some((before, after)) = self.memory.setup.as_ref().zip(setup.as_ref()) {
            for peer in replaced_keys(before, after) {
                (self.sink)(TunnelEvent::KeyReplaced(peer));
            }
        }
        let authentication = self.authentication();
        self.remember(setup.as_ref(), now);
        let before = self.keeper.as_ref().map(PeerSupervisor::setup);
        if before.map(|it| it.encryption) != setup.as_ref().map(|it| it.encryption) {
            self.poll_at = now;
        }
        if before.map(|it| (&it.addresses, it.mtu)) != setup.as_ref().map(|it| (&it.addresses, it.mtu)) {
            // The tunnel must be reopened. That loses its replay protection state, so it also needs new keys.
            (self.tunnel, self.keeper, self.failure) = (None, None, None);
            (self.key_source, self.handshake_cluster, self.is_testing) = (None, None, false);
            self.poll_at = now;
        }
        let Some(setup) = setup else { return };
        if let Some(tunnel) = &self.tunnel {
            tunnel.use_segment(setup.has_segment);
        }
        match &mut self.keeper {
            Some(keeper) => keeper.set(setup, now),
            None => self.keeper = Some(PeerSupervisor::new(setup, self.memory.pins.clone())),
        }
        if authentication != self.authentication() {
            // A password that has just been installed must be read first. Its keys are used when they are derived.
            self.poll(now);
            if self.handshake_cluster.is_some() && !self.is_deriving {
                self.use_credentials();
            }
        }
    }

    fn authentication(&self) -> Authentication {
        self.memory.setup.as_ref().map(|setup| setup.authentication).unwrap_or_default()
    }

    /// Returns true if the node has what it needs to authenticate, apart from its own key.
    fn can_authenticate(&self) -> bool {
        self.authentication() == Authentication::NodeKeys || self.passwords.known().is_some()
    }

    /// Saves the setup for the next agent. A stricter encryption setting is written to disk before it takes effect,
    /// because an agent that resumed with the previous setup would send unencrypted frames until it reached the
    /// cluster.
    fn remember(&mut self, setup: Option<&SleeveSetup>, now: Moment) {
        if self.memory.setup.as_ref() == setup {
            return;
        }
        let encryption = |setup: Option<&SleeveSetup>| setup.map(|it| it.encryption).unwrap_or_default();
        let begins_password = setup.is_some_and(|it| it.authentication == Authentication::Password)
            && self.authentication() == Authentication::NodeKeys;
        let is_stricter = begins_password || encryption(setup) > encryption(self.memory.setup.as_ref());
        self.memory.setup = setup.cloned();
        if !is_stricter {
            self.save_at.get_or_insert(now + SAVE_DELAY);
        } else if let Err(error) = self.memory.supersede(&self.config.state_dir) {
            warn!(
                "cannot save the sleeve tunnel's state, so after a restart the tunnel stays down until the agent reaches the cluster: {error:#}"
            );
        }
    }

    fn open_tunnel(&mut self, now: Moment) {
        let is_waiting = self.failure.as_ref().is_some_and(|(_, at)| now < *at);
        let Some(keeper) = self.keeper.as_mut().filter(|_| self.tunnel.is_none() && !is_waiting) else {
            return;
        };
        let SleeveSetup { addresses, mtu, .. } = keeper.setup();
        let port = self.config.port.get();
        let config = tartan_io_tunnel::Config {
            node: self.config.node,
            listen: addresses.iter().map(|address| SocketAddr::new(*address, port)).collect(),
            mtu: *mtu,
            queues: QUEUES,
            random: random_u64(),
        };
        let inputs = self.inputs.clone();
        // Sending cannot fail, because the receiving thread outlives the tunnel.
        match Tunnel::start(config, move |event| drop(inputs.send(Input::Event(event)))) {
            Ok(tunnel) => {
                tunnel.use_segment(keeper.setup().has_segment);
                (self.tunnel, self.failure) = (Some(tunnel), None);
                keeper.queue_peer_table();
            }
            Err(error) => {
                let reason = error_chain(&error);
                if self.failure.as_ref().is_none_or(|(before, _)| *before != reason) {
                    error!("the sleeve (userspace tunnel) is down: {reason}");
                }
                self.failure = Some((reason, now + RETRY_DELAY));
            }
        }
    }

    /// Runs the periodic tasks: updates the counters, rereads the password file, and derives new keys if it changed.
    fn poll(&mut self, now: Moment) {
        self.poll_at = now + POLL_INTERVAL;
        let Some(keeper) = &self.keeper else { return };
        let counters = TunnelCounters {
            handshakes: keeper.counters(),
            drops: self.tunnel.as_ref().map(Tunnel::drops).unwrap_or_default(),
        };
        *self.counters.lock() = counters;
        if keeper.setup().encryption == Encryption::Off {
            return;
        }
        match self.authentication() {
            Authentication::Password => self.passwords.read(),
            Authentication::NodeKeys => self.passwords.read_optional(),
        }
        let has_key = self.can_authenticate() && self.has_key();
        if let Some(cluster) = self.cluster.take() {
            let (inputs, known) = (self.inputs.clone(), self.memory.cluster.clone());
            handshakes::request_cluster_id(cluster, known, move |id| drop(inputs.send(Input::Cluster(id))));
        }
        let wanted = self.memory.cluster.clone().map(|cluster| (self.passwords.known().cloned(), cluster));
        // Run only one key derivation at a time, so that the result for the latest passwords arrives last.
        let is_due = has_key && !self.is_deriving && wanted != self.key_source;
        if let Some((file, cluster)) = wanted.clone().filter(|_| is_due) {
            (self.key_source, self.is_deriving) = (wanted, true);
            let inputs = self.inputs.clone();
            let take = move |made| drop(inputs.send(Input::Credentials(made)));
            handshakes::derive(file, cluster, take);
        }
    }

    /// Loads or generates the node's static key if that has not succeeded yet. Returns true if the key is available.
    fn has_key(&mut self) -> bool {
        if let Some(Ok(_)) = self.identity {
            return true;
        }
        let read = identity(&self.config.state_dir).map_err(|error| format!("{error:#}"));
        if let Err(reason) = &read
            && !matches!(&self.identity, Some(Err(before)) if before == reason)
        {
            error!("this node encrypts nothing: {reason}");
        }
        self.identity.insert(read).is_ok()
    }

    /// Gives the handshakes the keys for the current way of authenticating.
    fn use_credentials(&mut self) {
        let (now, authentication) = (self.now(), self.authentication());
        let (Some(keeper), Some(Ok(identity))) = (&mut self.keeper, &self.identity) else { return };
        let Some(Credentials { cluster, passwords, has_esp }) = self.credentials.clone() else { return };
        let (mut seed, mut unshared) = ([0; 32], [0; 32]);
        if let Err(error) = random(&mut seed).and_then(|()| random(&mut unshared)) {
            warn!("nothing is encrypted: {error:#}");
            (self.key_source, self.poll_at) = (None, now + RETRY_DELAY);
            return;
        }
        let passwords = match authentication {
            Authentication::NodeKeys => PasswordKeys::for_node_keys(passwords.as_ref()),
            // If the network switches to a password that this node lacks, its sessions must end all the same.
            Authentication::Password => passwords.unwrap_or_else(|| PasswordKeys::unshared(unshared)),
        };
        self.memory.passwords.note(&passwords, now);
        self.save_at = Some(now);
        if self.handshake_cluster.as_ref() == Some(&cluster) {
            keeper.set_passwords(passwords, now);
            return;
        }
        let config = Config {
            node: self.config.node,
            identity: identity.clone(),
            cluster: cluster.clone(),
            passwords,
            ciphers: handshakes::ciphers(self.config.cipher),
            has_esp,
            // A node behind NAT sends from a different address than it publishes.
            accepts_unknown_addresses: true,
        };
        keeper.begin(config, seed, now);
        self.handshake_cluster = Some(cluster);
    }

    /// Performs the [`PeerSupervisor`]'s actions until none remain.
    fn work(&mut self, now: Moment) {
        let Some(keeper) = &mut self.keeper else { return };
        keeper.tick(now);
        while let Some(work) = keeper.take_work() {
            if let (Some(peers), Some(tunnel)) = (work.peers, &self.tunnel) {
                tunnel.set(peers);
                keeper.confirm_peer_table(now);
            }
            for (to, datagram) in work.datagrams {
                if let Some(tunnel) = &self.tunnel {
                    tunnel.send_handshake(to, datagram);
                }
            }
            for (peer, status) in work.reports {
                (self.sink)(TunnelEvent::Peer(peer, status));
            }
            if work.has_new_pins {
                self.memory.pins.clone_from(keeper.pins());
                self.save_at.get_or_insert(now + SAVE_DELAY);
            }
        }
    }

    fn report_status(&mut self) {
        let (key, key_failure) = match &self.identity {
            Some(Ok(identity)) => (self.can_authenticate().then(|| identity.public()), None),
            Some(Err(reason)) => (None, Some(reason.clone())),
            None => (None, None),
        };
        let end = self.tunnel.as_ref().map(|_| SleeveEnd { port: self.config.port, key });
        let failure = self.failure.as_ref().map(|(reason, _)| reason.clone());
        let password_failure = self.passwords.failure().map(Into::into);
        let status = TunnelStatus { end, failure, password_failure, key_failure };
        if status != self.status {
            self.status = status.clone();
            (self.sink)(TunnelEvent::Status(status));
        }
    }
}

/// Returns the peers whose address had another public key before. The kernel knows IPsec keys only by address.
fn replaced_keys(before: &SleeveSetup, after: &SleeveSetup) -> Vec<NodeId> {
    let key_at = |peer: &SleevePeer| Some((peer.address, peer.key?));
    let known: BTreeMap<_, _> = before.peers.values().filter_map(key_at).collect();
    let is_replaced = |peer: &SleevePeer| {
        key_at(peer).is_some_and(|(address, key)| known.get(&address).is_some_and(|old| *old != key))
    };
    // Nodes behind NAT can share an address, but they do not use IPsec.
    after
        .peers
        .iter()
        .filter(|(_, peer)| peer.ipsec_from.is_some() && is_replaced(peer))
        .map(|(id, _)| *id)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::sync::mpsc::channel;

    use tartan_model::Mtu;

    use super::*;

    /// Creates a worker with a password file, and with `folder/state` as its state directory.
    fn worker(folder: &Path) -> Worker {
        let password_file = folder.join("password");
        fs::write(&password_file, "correct horse").unwrap();
        let config = TunnelConfig {
            node: NodeId::from_bytes([1; 16]),
            port: SleeveEnd::PORT,
            cipher: None,
            password_file,
            state_dir: folder.join("state"),
        };
        Worker::new(config, Arc::new(|_| true), channel().0, Arc::default())
    }

    fn setup(encryption: Encryption) -> Option<SleeveSetup> {
        let (authentication, addresses, peers) = Default::default();
        Some(SleeveSetup {
            encryption,
            authentication,
            addresses,
            mtu: Mtu::ETHERNET,
            peers,
            has_segment: false,
        })
    }

    #[test]
    fn the_next_agent_never_resumes_with_weaker_encryption() {
        let folder = tempfile::tempdir().unwrap();
        let (mut first, state_dir) = (worker(folder.path()), folder.path().join("state"));
        fs::create_dir(&state_dir).unwrap();
        let next = || worker(folder.path()).memory.setup;
        first.set(setup(Encryption::Off));
        first.save();
        assert_eq!(next(), setup(Encryption::Off));
        first.set(setup(Encryption::Preferred));
        assert_eq!(next(), setup(Encryption::Preferred));
        // A directory in place of the temporary file makes all further writes fail.
        fs::create_dir(state_dir.join("sleeve.json.new")).unwrap();
        first.set(setup(Encryption::Required));
        assert_eq!(next(), None);
    }

    /// The key is not generated at startup, because the disk may be full then.
    #[test]
    fn the_key_is_generated_when_a_network_is_first_encrypted() {
        let folder = tempfile::tempdir().unwrap();
        let (mut worker, state_dir) = (worker(folder.path()), folder.path().join("state"));
        let mut failure = |encryption| {
            worker.set(setup(encryption));
            worker.poll(Moment::ZERO);
            worker.report_status();
            worker.status.key_failure.clone()
        };
        assert_eq!(failure(Encryption::Off), None);
        // A file in place of the state directory makes saving the key fail.
        fs::write(&state_dir, "").unwrap();
        let reason = failure(Encryption::Preferred).unwrap();
        assert!(reason.contains("sleeve.key: "), "{reason}");
        fs::remove_file(&state_dir).unwrap();
        assert_eq!(failure(Encryption::Preferred), None);
        assert!(state_dir.join("sleeve.key").exists());
    }
}
