//! The thread of a mesh: reads its sockets, finds a mesh and joins it, or founds one, and keeps the keys of gossip up to date.

use std::collections::BTreeSet;
use std::mem;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context;
use tartan_gossip::{Charter, Input, Mesh, MeshId, Moment, Own, Sealer, Start, Status};
use tartan_handshake::{FIRST_BYTE, Identity, PasswordFile, PasswordKeys};
use tartan_io_gossip::Sockets;
use tartan_kernel::trim_heap;
use tartan_model::Code;
use tartan_threads::inbox::{Commands, Inbox};
use tracing::{error, info, warn};

use crate::cluster::gossip::admission::{Admission, Datagram, Secret, engine};
use crate::cluster::gossip::files::{Beginning, Files, SavedAdmission};
use crate::cluster::gossip::hello::{HELLO, Hello, SEALED, Strange, WELCOME, Welcome};
use crate::cluster::gossip::joining::{Admitted, Joiner};
use crate::cluster::gossip::member::{Member, Outside, clock};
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

/// How often the thread looks after what nothing reports. Others use a new password soon after this node has it, and would take the
/// node for dead if it did not hear them for long.
const LOOK: Duration = Duration::from_secs(1);
/// How often names of other nodes are looked up.
const LOOK_UP: Duration = Duration::from_secs(10);
/// How soon others learn of a change.
const VIEW: Duration = Duration::from_millis(200);

/// Something for the thread to do.
pub(super) enum Command {
    /// The agent wants something of the cluster.
    Agent(ClusterCommand),
    /// Somebody asks.
    Ask(Question),
    /// These addresses belong to the names of the configuration.
    Found(Vec<SocketAddr>),
    Stop,
}

/// A question with the code that answers it.
pub(super) type Question = Box<dyn FnOnce(&mut Worker) + Send>;

/// What the thread has to know of the configuration.
pub(super) struct Setup {
    pub(super) identity: node::Identity,
    /// This node's key, by which peers know it.
    pub(super) key: Identity,
    pub(super) port: u16,
    pub(super) peers: Vec<PeerAddress>,
    pub(super) password_file: PathBuf,
}

/// What other threads may know at any time.
#[derive(Debug, Default)]
pub(super) struct View {
    /// None as long as this node is in no mesh.
    pub(super) status: Option<Status>,
    pub(super) counters: MeshCounters,
}

/// Where the thread puts it.
pub(super) type SharedView = Arc<Mutex<Arc<View>>>;

/// Somebody wants this node to be in one mesh with others.
pub(super) struct Connect {
    pub(super) contacts: Vec<SocketAddr>,
    pub(super) leave_mine: bool,
    pub(super) since: Moment,
    pub(super) until: Moment,
    pub(super) reply: Reply<()>,
}

/// The thread.
pub(super) struct Worker {
    setup: Setup,
    commands: Arc<Commands<Command>>,
    events: EventSink,
    sockets: Sockets,
    files: Files,
    passwords: Passwords,
    /// The passwords that the keys of gossip were made of.
    made_of: Option<PasswordFile>,
    /// When names of other nodes are looked up, and whether any was found.
    look_up_at: Moment,
    has_looked_up: bool,
    /// Without state and peers, this node founds a mesh.
    founds: bool,
    joiner: Joiner,
    secret: Option<Secret>,
    pub(super) member: Option<Member>,
    admission: Option<Admission>,
    pub(super) connects: Vec<Connect>,
    notes: Option<Vec<ClusterNote>>,
    view: SharedView,
    drops: MeshDrops,
    look_at: Moment,
    /// Something may be other than it was shown, and when it may be shown again.
    is_stale: bool,
    view_at: Moment,
    /// This node has left its mesh, or moves to another one: it does nothing more.
    is_over: bool,
}

impl Worker {
    /// Begins where an earlier agent has ended.
    ///
    /// # Errors
    /// When the node's files cannot be read.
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
            founds: matches!(beginning, Beginning::Nowhere) && setup.peers.is_empty(),
            setup,
            commands,
            events,
            sockets,
            files,
            made_of: None,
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
            look_at: Moment::ZERO,
            is_stale: true,
            view_at: Moment::ZERO,
            is_over: false,
        };
        worker.joiner.ask(worker.setup.peers.iter().filter_map(PeerAddress::address));
        match beginning {
            Beginning::Member(start, secret) => worker.begin(start, secret)?,
            Beginning::Admitted(admission) => worker.join(admission)?,
            Beginning::Nowhere => {}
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
            let received = if self.is_over { Vec::new() } else { self.sockets.receive(now) };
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
                        self.joiner.ask(addresses);
                    }
                }
            }
            if !self.is_over {
                self.advance(now);
            }
        }
    }

    fn sleep(&self, inbox: &Inbox<Command>) -> std::io::Result<()> {
        let now = now();
        let due = if self.is_over { None } else { self.due(now) };
        let mut fds = Vec::new();
        if !self.is_over {
            self.sockets.register(&mut fds);
        }
        inbox.wait(&mut fds, due.map(|at| at.saturating_sub(now)))
    }

    fn due(&self, now: Moment) -> Option<Moment> {
        let member = self.member.as_ref().and_then(Member::due);
        let admission = self.admission.as_ref().and_then(|admission| admission.due(now));
        let view = self.is_stale.then_some(self.view_at);
        let sockets = self.sockets.deadline();
        let all = [member, admission, self.joiner.due(now), sockets, view, Some(self.look_at)];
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
            Some(&HELLO) => self.greet(from, message, now),
            Some(&WELCOME) => {
                if !self.joiner.hear(from, Welcome::decode(message), now) {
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
                        self.joiner.wonder(from);
                    }
                }
            }
            _ => self.drops.malformed += 1,
        }
    }

    /// Answers a node that asks who is there. If it is in no mesh, it may shake hands.
    fn greet(&mut self, from: SocketAddr, message: &[u8], now: Moment) {
        let hello = match Hello::decode(message) {
            Ok(hello) => hello,
            Err(Strange::Version(_)) => return self.joiner.wonder(from),
            Err(Strange::Malformed) => {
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
            self.joiner.wonder(from);
        }
        let Some(admission) = &mut self.admission else { return };
        if !admission.expect(from, node, key, now) {
            self.drops.flood += 1;
        }
        if let Some((to, letter)) = admission.letter(&node) {
            self.sockets.send(to, &letter, now);
        }
    }

    fn command(&mut self, command: ClusterCommand, now: Moment) {
        match (&mut self.member, command) {
            (Some(member), command) if !self.is_over => member.command(command, now),
            // It has nothing there.
            (None, ClusterCommand::Leave(decision)) if decision.decide() => {
                self.events.put(ClusterEvent::Left(Ok(Vec::new())));
                self.is_over = true;
            }
            // The agent publishes and claims once it knows a network.
            _ => {}
        }
    }

    /// Does what is due.
    fn advance(&mut self, now: Moment) {
        if now >= self.look_at {
            (self.look_at, self.is_stale) = (now + LOOK, true);
            self.look(now);
        }
        let mesh = self.member.as_ref().map(|member| member.mesh().charter().id);
        let mut datagrams = self.joiner.advance(mesh, now);
        datagrams.extend(self.admission.iter_mut().flat_map(|admission| admission.advance(now)));
        self.send(datagrams, now);
        self.meet(now);
        let Worker { member, sockets, files, events, .. } = self;
        if let Some(member) = member {
            member.advance(&mut Outside { sockets, files, events }, now);
        }
        if self.member.as_ref().is_some_and(Member::has_left) {
            self.is_over = true;
            if let Err(error) = self.files.forget() {
                warn!("{error:#}");
            }
        }
        if self.is_stale && now >= self.view_at {
            (self.is_stale, self.view_at) = (false, now + VIEW);
            self.show(now);
        }
    }

    fn send(&mut self, datagrams: Vec<Datagram>, now: Moment) {
        for (to, datagram) in datagrams {
            self.sockets.send(to, &datagram, now);
        }
    }

    /// Looks at files and names, and begins what they allow.
    fn look(&mut self, now: Moment) {
        self.passwords.read();
        // All others may have other addresses by now, as after a power cut or a long sleep.
        let is_alone = self.member.as_ref().is_none_or(|member| member.mesh().hears_nobody());
        if now >= self.look_up_at && (is_alone || !self.has_looked_up) {
            self.look_up_at = now + LOOK_UP;
            let commands = self.commands.clone();
            look_up(&self.setup.peers, move |found| commands.send(Command::Found(found)));
        }
        if self.founds
            && self.passwords.known().is_some()
            && let Err(error) = self.found()
        {
            warn!("cannot create a mesh: {error:#}");
        }
        self.renew_keys(now);
        if let Some(member) = &mut self.member {
            member.note_guests(now);
            member.expire_nat(now);
        }
    }

    fn found(&mut self) -> anyhow::Result<()> {
        let mut id = [0; 16];
        random(&mut id)?;
        let mut secret = Secret::default();
        random(secret.as_mut_slice())?;
        let founder = self.setup.identity.name.clone();
        let charter = Charter { id: MeshId(id), founder, founded_ms: unix_millis() };
        info!("creating the mesh {}", charter.id);
        self.files.keep_secret(&secret)?;
        self.begin(Start::Found(charter), secret)
    }

    /// Takes part in a mesh from now on.
    fn begin(&mut self, start: Start, secret: Secret) -> anyhow::Result<()> {
        let node::Identity { id, name, machine, .. } = &self.setup.identity;
        let own = Own { node: *id, name: name.clone(), machine: machine.number() };
        let mesh = Mesh::new(own, start, seed()?, clock(now())).context(self.files.place())?;
        self.member = Some(Member::new(*id, self.setup.port, mesh, now()));
        (self.secret, self.founds, self.made_of) = (Some(secret), false, None);
        self.look_at = Moment::ZERO;
        // The agent may have published the node before.
        self.events.put(ClusterEvent::Lost(OwnEntry::Node));
        Ok(())
    }

    fn join(&mut self, admission: SavedAdmission) -> anyhow::Result<()> {
        let SavedAdmission { charter, contact, secret } = admission;
        let secret = Secret::new(secret);
        self.files.keep_secret(&secret)?;
        info!("joining the mesh that {} created", charter.founder);
        self.begin(Start::Join(charter), secret)?;
        if let Some(member) = &mut self.member {
            member.handle(Input::Contacts(vec![contact]), now());
        }
        Ok(())
    }

    /// A member has let this node in.
    fn admit(&mut self, Admitted { charter, contact, secret }: Admitted) {
        let admission = SavedAdmission { charter, contact, secret: *secret };
        let moved = self.files.move_to(&admission).and_then(|()| {
            if self.member.is_none() {
                return self.join(admission);
            }
            // What the agent knows is of the other mesh.
            info!("moving to the mesh that {} created", admission.charter.founder);
            self.is_over = true;
            let connects = mem::take(&mut self.connects).into_iter();
            connects.for_each(|connect| connect.reply.send(Err(notes::moves())));
            self.events.put(ClusterEvent::Moved);
            Ok(())
        });
        if let Err(error) = moved {
            warn!("cannot join a mesh: {error:#}");
        }
    }

    /// Makes the keys of gossip, if there are other passwords than before.
    fn renew_keys(&mut self, now: Moment) {
        let (Some(file), Some(secret)) = (self.passwords.known().cloned(), self.secret.clone()) else {
            return;
        };
        let Some(mesh) = self.member.as_ref().map(|member| member.mesh().charter().id) else { return };
        if self.made_of.as_ref() == Some(&file) {
            return;
        }
        match self.use_passwords(mesh, secret, now) {
            Ok(()) => self.made_of = Some(file),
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

    /// The keys that the passwords give in a mesh; None without passwords. This takes 40 ms of CPU for each.
    fn derive(&self, mesh: MeshId) -> anyhow::Result<Option<PasswordKeys>> {
        let Some(file) = self.passwords.known() else { return Ok(None) };
        let keys = credentials::password_keys(file, &mesh.to_string());
        trim_heap();
        keys.map(Some)
    }

    /// Goes on with those who answered: they are in this mesh, or in one that this node may join.
    fn meet(&mut self, now: Moment) {
        let own = self.member.as_ref().map(|it| (it.mesh().charter().clone(), it.mesh().may_give_way()));
        let met = own.as_ref().map(|(charter, _)| self.joiner.take_met(charter.id)).unwrap_or_default();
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

    /// Asks nodes that somebody wants to be in one mesh with this one.
    pub(super) fn connect(&mut self, connect: Connect) {
        // A person may have copied the file just now.
        self.passwords.read();
        self.joiner.ask_again(&connect.contacts);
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
                let meetings = self.joiner.meetings(now).filter(|(from, _)| connect.contacts.contains(from));
                notes::mismatch(own, meetings)
            };
            let is_hopeless = self.joiner.is_hopeless(&connect.contacts, connect.since, now);
            if is_met {
                connect.reply.send(Ok(()));
            } else if let Some(refusal) = refusal() {
                connect.reply.send(Err(refusal));
            } else if is_hopeless || now >= connect.until {
                let refused = self.joiner.refusal(|address| connect.contacts.contains(address), now);
                connect.reply.send(Err(notes::unmet(&connect.contacts, refused, is_hopeless)));
            } else {
                self.connects.push(connect);
            }
        }
    }

    /// Shows others how this node is.
    fn show(&mut self, now: Moment) {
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
        *self.view.lock().unwrap_or_else(PoisonError::into_inner) = view;
    }
}

/// The time since the machine started. Agents of one boot have one clock.
pub(super) fn now() -> Moment {
    tartan_store::boot_clock().unwrap_or_default()
}

/// Random numbers that were never used.
fn seed() -> anyhow::Result<[u8; 32]> {
    let mut seed = [0; 32];
    random(&mut seed)?;
    Ok(seed)
}
