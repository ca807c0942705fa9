//! The mesh thread: reads the gossip sockets, joins or creates a mesh, and keeps the gossip keys up to date.

use std::collections::BTreeSet;
use std::mem;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use tartan_gossip::{Charter, Input, Mesh, MeshId, Moment, Own, Sealer, Start, Status};
use tartan_handshake::{FIRST_BYTE, Identity, PasswordFile, PasswordKeys};
use tartan_io_gossip::Sockets;
use tartan_kernel::trim_heap;
use tartan_model::Code;
use tartan_threads::inbox::{Commands, Inbox};
use tracing::{error, info, warn};

use crate::cluster::gossip::admission::{Admission, Datagram, Secret, engine};
use crate::cluster::gossip::files::{Files, SavedAdmission, SavedState};
use crate::cluster::gossip::hello::{DecodeError, HELLO, Hello, SEALED, WELCOME, Welcome};
use crate::cluster::gossip::joining::{Admitted, Joiner};
use crate::cluster::gossip::member::{Member, MemberIo, clock};
use crate::cluster::gossip::names::look_up;
use crate::cluster::gossip::notes;
use crate::cluster::{
    ClusterCommand, ClusterEvent, ClusterNote, EventSink, MeshCounters, MeshDrops, OwnEntry,
};
use crate::config::PeerAddress;
use crate::credentials::{self, Passwords};
use crate::node::{self, random};
use crate::reply::Reply;
use crate::state::unix_millis;

/// Interval of periodic checks, such as rereading the password file. It must be short: nodes switch to a new password
/// at about the same time, and a node that cannot decrypt their messages for long is declared dead.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between DNS lookups of the configured peers.
const DNS_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between updates of the [`View`] that other threads read.
const VIEW_INTERVAL: Duration = Duration::from_millis(200);

/// A message to the mesh thread.
#[allow(clippy::large_enum_variant, reason = "most messages are commands")]
pub(super) enum Command {
    /// A command from the agent's event loop.
    Agent(ClusterCommand),
    Ask(Question),
    /// The addresses that the configured peers' host names resolved to.
    Found(Vec<SocketAddr>),
    Stop,
}

/// A query, as a closure that runs on the mesh thread and sends the reply.
pub(super) type Question = Box<dyn FnOnce(&mut Worker) + Send>;

pub(super) struct Setup {
    pub(super) identity: node::Identity,
    /// This node's static key, which identifies it to peers.
    pub(super) key: Identity,
    pub(super) port: u16,
    pub(super) peers: Vec<PeerAddress>,
    pub(super) password_file: PathBuf,
}

/// A snapshot of the mesh's status and counters, which other threads read without waiting for the mesh thread.
#[derive(Debug, Default)]
pub(super) struct View {
    /// `None` until this node is in a mesh.
    pub(super) status: Option<Status>,
    pub(super) counters: MeshCounters,
}

/// The latest [`View`], shared between the mesh thread and its readers.
pub(super) type SharedView = Arc<Mutex<Arc<View>>>;

/// A user's pending request to bring this node into the same mesh as `contacts`.
pub(super) struct Connect {
    pub(super) contacts: Vec<SocketAddr>,
    pub(super) leave_mine: bool,
    pub(super) since: Moment,
    pub(super) until: Moment,
    pub(super) reply: Reply<()>,
}

pub(super) struct Worker {
    setup: Setup,
    commands: Arc<Commands<Command>>,
    events: EventSink,
    sockets: Sockets,
    files: Files,
    passwords: Passwords,
    /// The passwords from which the current gossip keys were derived.
    key_source: Option<PasswordFile>,
    /// The time of the next DNS lookup of the configured peers, and whether any lookup has succeeded.
    look_up_at: Moment,
    has_looked_up: bool,
    /// True if this node must create a new mesh, because it has neither saved state nor configured peers.
    creates_mesh: bool,
    joiner: Joiner,
    secret: Option<Secret>,
    pub(super) member: Option<Member>,
    admission: Option<Admission>,
    pub(super) connects: Vec<Connect>,
    notes: Option<Vec<ClusterNote>>,
    view: SharedView,
    drops: MeshDrops,
    poll_at: Moment,
    /// Whether the shared [`View`] may be out of date, and the earliest time of its next update.
    is_stale: bool,
    view_at: Moment,
    /// True if this node has left its mesh or is moving to another one. The thread then stops all network activity.
    is_finished: bool,
}

impl Worker {
    /// Creates the worker, and resumes from the state that the previous agent saved.
    ///
    /// # Errors
    /// Fails if the saved mesh state cannot be read.
    pub(super) fn new(
        setup: Setup,
        commands: Arc<Commands<Command>>,
        events: EventSink,
        sockets: Sockets,
        files: Files,
        view: SharedView,
    ) -> anyhow::Result<Worker> {
        let beginning = files.read()?;
        let joiner = Joiner::new(setup.identity.id, setup.key.clone());
        let mut worker = Worker {
            passwords: Passwords::new(setup.password_file.clone()),
            creates_mesh: matches!(beginning, SavedState::NoMesh) && setup.peers.is_empty(),
            setup,
            commands,
            events,
            sockets,
            files,
            key_source: None,
            look_up_at: Moment::ZERO,
            has_looked_up: false,
            joiner,
            secret: None,
            member: None,
            admission: None,
            connects: Vec::new(),
            notes: None,
            view,
            drops: MeshDrops::default(),
            poll_at: Moment::ZERO,
            is_stale: true,
            view_at: Moment::ZERO,
            is_finished: false,
        };
        worker.joiner.add_contacts(worker.setup.peers.iter().filter_map(PeerAddress::address));
        match beginning {
            SavedState::Member(start, secret) => worker.begin(start, secret)?,
            SavedState::Admitted(admission) => worker.join(admission)?,
            SavedState::NoMesh => {}
        }
        worker.events.put(ClusterEvent::Available);
        Ok(worker)
    }

    pub(super) fn run(mut self, inbox: &Inbox<Command>) {
        loop {
            if let Err(error) = self.sleep(inbox) {
                error!("the mesh thread cannot poll its sockets and is stopping: {error}");
                return;
            }
            let now = now();
            let received = if self.is_finished { Vec::new() } else { self.sockets.receive(now) };
            self.is_stale |= !received.is_empty();
            for (from, message) in received {
                self.receive(from, &message, now);
            }
            while let Some(command) = inbox.take() {
                self.is_stale = true;
                match command {
                    Command::Stop => return,
                    Command::Agent(command) => self.command(command, now),
                    Command::Ask(question) => question(&mut self),
                    Command::Found(addresses) => {
                        self.has_looked_up |= !addresses.is_empty();
                        self.joiner.add_contacts(addresses);
                    }
                }
            }
            if !self.is_finished {
                self.advance(now);
            }
        }
    }

    fn sleep(&self, inbox: &Inbox<Command>) -> std::io::Result<()> {
        let now = now();
        let due = if self.is_finished { None } else { self.due(now) };
        let mut fds = Vec::new();
        if !self.is_finished {
            self.sockets.register(&mut fds);
        }
        inbox.wait(&mut fds, due.map(|at| at.saturating_sub(now)))
    }

    fn due(&self, now: Moment) -> Option<Moment> {
        let member = self.member.as_ref().and_then(Member::due);
        let admission = self.admission.as_ref().and_then(|admission| admission.due(now));
        let view = self.is_stale.then_some(self.view_at);
        let sockets = self.sockets.deadline();
        let all = [member, admission, self.joiner.due(now), sockets, view, Some(self.poll_at)];
        all.into_iter().flatten().min()
    }

    fn receive(&mut self, from: SocketAddr, message: &[u8], now: Moment) {
        match message.first() {
            Some(&FIRST_BYTE) => {
                if !self.joiner.receive(from, message, now)
                    && let Some(admission) = &mut self.admission
                {
                    admission.receive(from, message, now);
                }
            }
            Some(&HELLO) => self.answer_hello(from, message, now),
            Some(&WELCOME) => {
                if !self.joiner.record_answer(from, Welcome::decode(message), now) {
                    self.drops.malformed += 1;
                }
            }
            Some(&SEALED) => {
                if let Some(admitted) = self.joiner.open(message) {
                    return self.admit(admitted);
                }
                let is_open = self.member.as_mut().is_some_and(|member| member.receive(from, message, now));
                if !is_open {
                    self.drops.sealed += 1;
                    if from.port() != 0 {
                        self.joiner.add_discovered_contact(from);
                    }
                }
            }
            _ => self.drops.malformed += 1,
        }
    }

    /// Answers a hello. If the sender is not in this node's mesh, also allows it to start a handshake.
    fn answer_hello(&mut self, from: SocketAddr, message: &[u8], now: Moment) {
        let hello = match Hello::decode(message) {
            Ok(hello) => hello,
            Err(DecodeError::Version(_)) => return self.joiner.add_discovered_contact(from),
            Err(DecodeError::Malformed) => {
                self.drops.malformed += 1;
                return;
            }
        };
        let (node, key) = hello.sender();
        let Some(member) = self.member.as_ref().filter(|_| node != self.setup.identity.id) else { return };
        let charter = member.mesh().charter().clone();
        let (id, own) = (charter.id, self.setup.identity.id);
        let welcome = Welcome::new(own, self.setup.key.public(), charter);
        self.sockets.send(from, &welcome.encode(), now);
        if hello.mesh == Some(id) {
            return;
        }
        if hello.mesh.is_some() {
            self.joiner.add_discovered_contact(from);
        }
        let Some(admission) = &mut self.admission else { return };
        if !admission.expect(from, node, key, now) {
            self.drops.flood += 1;
        }
        if let Some((to, letter)) = admission.sealed_secret(&node) {
            self.sockets.send(to, &letter, now);
        }
    }

    fn command(&mut self, command: ClusterCommand, now: Moment) {
        match (&mut self.member, command) {
            (Some(member), command) if !self.is_finished => member.command(command, now),
            // The node is in no mesh, so it has nothing to withdraw.
            (None, ClusterCommand::Leave(decision)) if decision.decide() => {
                self.events.put(ClusterEvent::Left(Ok(Vec::new())));
                self.is_finished = true;
            }
            // Other commands can be dropped: the agent publishes and claims once the mesh has reported a network.
            _ => {}
        }
    }

    /// Runs expired timers, sends pending messages and updates the shared view.
    fn advance(&mut self, now: Moment) {
        if now >= self.poll_at {
            (self.poll_at, self.is_stale) = (now + POLL_INTERVAL, true);
            self.poll(now);
        }
        let mesh = self.member.as_ref().map(|member| member.mesh().charter().id);
        let mut datagrams = self.joiner.advance(mesh, now);
        datagrams.extend(self.admission.iter_mut().flat_map(|admission| admission.advance(now)));
        self.send(datagrams, now);
        self.process_answers(now);
        let Worker { member, sockets, files, events, .. } = self;
        if let Some(member) = member {
            member.advance(&mut MemberIo { sockets, files, events }, now);
        }
        if self.member.as_ref().is_some_and(Member::has_left) {
            self.is_finished = true;
            if let Err(error) = self.files.forget() {
                warn!("{error:#}");
            }
        }
        if self.is_stale && now >= self.view_at {
            (self.is_stale, self.view_at) = (false, now + VIEW_INTERVAL);
            self.update_view(now);
        }
    }

    fn send(&mut self, datagrams: Vec<Datagram>, now: Moment) {
        for (to, datagram) in datagrams {
            self.sockets.send(to, &datagram, now);
        }
    }

    /// Runs the periodic tasks: rereads the password file, resolves peer names, and creates the mesh or keys if needed.
    fn poll(&mut self, now: Moment) {
        self.passwords.read();
        // An isolated node repeats the DNS lookups: its peers may have new addresses after a power cut or suspend.
        let is_alone = self.member.as_ref().is_none_or(|member| member.mesh().is_isolated_from_mesh());
        if now >= self.look_up_at && (is_alone || !self.has_looked_up) {
            self.look_up_at = now + DNS_INTERVAL;
            let commands = self.commands.clone();
            look_up(&self.setup.peers, move |found| commands.send(Command::Found(found)));
        }
        if self.creates_mesh
            && self.passwords.known().is_some()
            && let Err(error) = self.create_mesh()
        {
            warn!("cannot create a mesh: {error:#}");
        }
        self.renew_keys(now);
        if let Some(member) = &mut self.member {
            member.sync_borrowed_addresses(now);
            member.expire_nat(now);
        }
    }

    fn create_mesh(&mut self) -> anyhow::Result<()> {
        let mut id = [0; 16];
        random(&mut id)?;
        let mut secret = Secret::default();
        random(secret.as_mut_slice())?;
        let founder = self.setup.identity.name.clone();
        let charter = Charter { id: MeshId(id), founder, founded_ms: unix_millis() };
        info!("creating the mesh {}", charter.id);
        self.files.save_secret(&secret)?;
        self.begin(Start::Found(charter), secret)
    }

    /// Starts this node's membership in a mesh.
    fn begin(&mut self, start: Start, secret: Secret) -> anyhow::Result<()> {
        let node::Identity { id, name, machine, .. } = &self.setup.identity;
        let own = Own { node: *id, name: name.clone(), machine: machine.number() };
        let mesh = Mesh::new(own, start, seed()?, clock(now())).context(self.files.place())?;
        self.member = Some(Member::new(*id, self.setup.port, mesh, now()));
        (self.secret, self.creates_mesh, self.key_source) = (Some(secret), false, None);
        self.poll_at = Moment::ZERO;
        // Make the agent publish the node again: a command sent before the node was in a mesh was dropped.
        self.events.put(ClusterEvent::Lost(OwnEntry::Node));
        Ok(())
    }

    fn join(&mut self, admission: SavedAdmission) -> anyhow::Result<()> {
        let SavedAdmission { charter, contact, secret } = admission;
        let secret = Secret::new(secret);
        self.files.save_secret(&secret)?;
        info!("joining the mesh that {} created", charter.founder);
        self.begin(Start::Join(charter), secret)?;
        if let Some(member) = &mut self.member {
            member.handle(Input::Contacts(vec![contact]), now());
        }
        Ok(())
    }

    /// Saves a successful admission and joins the mesh. A node that was in another mesh joins after an agent restart.
    fn admit(&mut self, Admitted { charter, contact, secret }: Admitted) {
        let admission = SavedAdmission { charter, contact, secret: *secret };
        let moved = self.files.move_to(&admission).and_then(|()| {
            if self.member.is_none() {
                return self.join(admission);
            }
            // The agent's state belongs to the previous mesh, so the agent must restart.
            info!("moving to the mesh that {} created", admission.charter.founder);
            self.is_finished = true;
            let connects = mem::take(&mut self.connects).into_iter();
            connects.for_each(|connect| connect.reply.send(Err(notes::moving_to_other_mesh())));
            self.events.put(ClusterEvent::MeshChanged);
            Ok(())
        });
        if let Err(error) = moved {
            warn!("cannot join a mesh: {error:#}");
        }
    }

    /// Derives new gossip keys if the passwords have changed.
    fn renew_keys(&mut self, now: Moment) {
        let (Some(file), Some(secret)) = (self.passwords.known().cloned(), self.secret.clone()) else {
            return;
        };
        let Some(mesh) = self.member.as_ref().map(|member| member.mesh().charter().id) else { return };
        if self.key_source.as_ref() == Some(&file) {
            return;
        }
        match self.use_passwords(mesh, secret, now) {
            Ok(()) => self.key_source = Some(file),
            Err(error) => warn!("cannot generate gossip keys: {error:#}"),
        }
    }

    fn use_passwords(&mut self, mesh: MeshId, secret: Secret, now: Moment) -> anyhow::Result<()> {
        let Some(keys) = self.derive(mesh)? else { return Ok(()) };
        if let Some(member) = &mut self.member {
            member.set_sealer(Sealer::new(keys.mesh_keys(&secret), seed()?));
        }
        if let Some(admission) = &mut self.admission {
            admission.set_passwords(keys, now);
            return Ok(());
        }
        let engine = engine(self.setup.identity.id, &self.setup.key, mesh, keys, seed()?, now);
        self.admission = engine.map(|engine| Admission::new(engine, secret));
        Ok(())
    }

    /// Derives the password keys for `mesh`, or returns `None` without passwords. Takes 40 ms of CPU per password.
    fn derive(&self, mesh: MeshId) -> anyhow::Result<Option<PasswordKeys>> {
        let Some(file) = self.passwords.known() else { return Ok(None) };
        let keys = credentials::password_keys(file, &mesh.to_string());
        trim_heap();
        keys.map(Some)
    }

    /// Processes the answers to hellos: passes contacts in this node's mesh to the gossip protocol, and starts a
    /// handshake with a member of another mesh if this node may join it.
    fn process_answers(&mut self, now: Moment) {
        let own = self.member.as_ref().map(|it| (it.mesh().charter().clone(), it.mesh().may_give_way()));
        let met =
            own.as_ref().map(|(charter, _)| self.joiner.take_members_of(charter.id)).unwrap_or_default();
        if let Some(member) = self.member.as_mut().filter(|_| !met.is_empty()) {
            member.handle(Input::Contacts(met.clone()), now);
        }
        self.answer_connects(&met.into_iter().collect(), now);
        let leaving = self.connects.iter().filter(|connect| connect.leave_mine);
        let leaves: Vec<SocketAddr> = leaving.flat_map(|connect| &connect.contacts).copied().collect();
        let own = own.as_ref().map(|(charter, may_give_way)| (charter, *may_give_way));
        if let Some(member) = self.joiner.choose(own, &leaves, now)
            && let Ok(Some(passwords)) = self.derive(member.1.charter.id)
            && let Ok(seed) = seed()
        {
            self.joiner.begin(member, passwords, seed, now);
        }
    }

    /// Starts a user's connect request by scheduling hellos to its contacts.
    pub(super) fn connect(&mut self, connect: Connect) {
        // The user may have just copied the password file to this node.
        self.passwords.read();
        self.joiner.retry_contacts(&connect.contacts);
        self.connects.push(connect);
    }

    fn answer_connects(&mut self, met: &BTreeSet<SocketAddr>, now: Moment) {
        for connect in mem::take(&mut self.connects) {
            let is_met = connect.contacts.iter().any(|contact| met.contains(contact));
            let refusal = || {
                let own = self.member.as_ref().map(Member::mesh)?;
                if connect.leave_mine || own.may_give_way() {
                    return None;
                }
                let meetings =
                    self.joiner.recent_answers(now).filter(|(from, _)| connect.contacts.contains(from));
                notes::mismatch(own, meetings)
            };
            let is_hopeless = self.joiner.is_hopeless(&connect.contacts, connect.since, now);
            if is_met {
                connect.reply.send(Ok(()));
            } else if let Some(refusal) = refusal() {
                connect.reply.send(Err(refusal));
            } else if is_hopeless || now >= connect.until {
                let refused = self.joiner.refusal(|address| connect.contacts.contains(address), now);
                connect.reply.send(Err(notes::connect_failure(&connect.contacts, refused, is_hopeless)));
            } else {
                self.connects.push(connect);
            }
        }
    }

    /// Updates the shared [`View`], and sends changed user-facing messages to the agent.
    fn update_view(&mut self, now: Moment) {
        let mesh = self.member.as_ref().map(Member::mesh);
        let notes = notes::all(mesh, &self.passwords, &self.setup.password_file, &self.joiner, now);
        if self.notes.as_ref() != Some(&notes) {
            let is_new = |note: &&ClusterNote| !self.notes.iter().flatten().any(|known| known == *note);
            let losses = notes
                .iter()
                .filter(|note| matches!(note.code, Code::ObjectsRemoved | Code::ObjectOverwritten));
            losses.filter(is_new).for_each(|note| warn!("{}", note.message));
            self.notes = Some(notes.clone());
            self.events.put(ClusterEvent::Notes(notes));
        }
        let (traffic, ours) = (self.sockets.traffic(), mesh.map(Mesh::drops).unwrap_or_default());
        let counters = MeshCounters {
            sent: (traffic.sent, traffic.sent_bytes),
            received: (traffic.received, traffic.received_bytes),
            dropped: MeshDrops {
                sealed: self.drops.sealed,
                malformed: self.drops.malformed + ours.malformed,
                limit: self.drops.limit + ours.limit,
                flood: self.drops.flood + traffic.crowded_out,
            },
        };
        let view = Arc::new(View { status: mesh.map(Mesh::status), counters });
        *self.view.lock() = view;
    }
}

/// Returns the time since boot. Unlike `Instant`, it can be compared across agent restarts.
pub(super) fn now() -> Moment {
    tartan_store::boot_clock().unwrap_or_default()
}

fn seed() -> anyhow::Result<[u8; 32]> {
    let mut seed = [0; 32];
    random(&mut seed)?;
    Ok(seed)
}
