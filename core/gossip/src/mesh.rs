//! [`Mesh`], the state machine of one node. It dispatches inputs to the mesh's components and collects their outputs.

use std::collections::BTreeSet;
use std::mem;
use std::net::SocketAddr;

use tartan_model::NodeId;

use crate::anti_entropy::Comparisons;
use crate::barrier::Barriers;
use crate::doubts::Doubts;
use crate::env::{Env, Writes};
use crate::life::Peer;
use crate::members::{MemberState, Members};
use crate::nat::Nat;
use crate::records::Records;
use crate::reports::Reports;
use crate::ring::message::Place;
use crate::ring::table::Table;
use crate::ring::{Claim, Ring};
use crate::rumor::GOSSIP_FANOUT;
use crate::saved::{Entries, LastContact, Saved, Shared, encode};
use crate::wire::{Changes, Message, Parts};
use crate::{Charter, Drops, Input, Moment, Now, Output, Own, SavedError, Start};

/// Intervals at which an isolated node contacts known members, and at which a node retries configured contacts that match no
/// known member.
const RECONNECT_INTERVAL: Moment = Moment::from_secs(1);
const CONTACT_RETRY_INTERVAL: Moment = Moment::from_secs(10);
/// Interval at which expired state is removed, in milliseconds.
const CLEANUP_INTERVAL_MS: u64 = 600_000;
/// Number of members that a node contacts at a time, if it is isolated or in doubt about them.
const RECONNECT_FANOUT: usize = 2;
/// Maximum number of contacts (addresses through which this node joins the mesh).
const MAX_CONTACTS: usize = 32;

/// One node of a mesh. Call [`Mesh::take_outputs`] after each other call.
pub struct Mesh {
    pub(crate) own: Own,
    pub(crate) me: Peer,
    pub(crate) charter: Charter,
    pub(crate) env: Env,
    pub(crate) ring: Ring,
    pub(crate) records: Records,
    pub(crate) members: Members,
    pub(crate) comparisons: Comparisons,
    pub(crate) barriers: Barriers,
    pub(crate) reports: Reports,
    pub(crate) heard: LastContact,
    pub(crate) shared: Shared,
    /// True while disk writes fail. The node then sends nothing about address blocks.
    pub(crate) is_disk_failing: bool,
    pub(crate) parts: Parts,
    pub(crate) nat: Nat,
    contacts: Vec<SocketAddr>,
    /// When this node next asks known members (`call`) and configured contacts (`introduction`) for the member list.
    call: Option<Moment>,
    introduction: Option<Moment>,
    doubts: Doubts,
    cleaning: Moment,
    /// Rarely changing entries that are waiting to be written to disk.
    pub(crate) entries: Entries,
    /// When the changes received from other nodes are written to disk.
    pub(crate) save: Option<Moment>,
    /// True if the latest write was not synced to disk, so a power loss could undo it.
    pub(crate) has_unsynced_write: bool,
    pub(crate) outputs: Vec<Output>,
}

impl Mesh {
    /// Creates a node that founds a mesh, joins one, or resumes from saved state. The seed must be random and must never be
    /// reused.
    ///
    /// # Errors
    /// Fails if the saved state is damaged, incomplete, or from a later release.
    pub fn new(own: Own, start: Start, seed: [u8; 32], now: Now) -> Result<Mesh, SavedError> {
        let mut env = Env::new(seed, now);
        let (mut records, mut entries) = (Records::default(), Entries::new());
        let (mut contacts, mut heard) = (Vec::new(), LastContact { ms: now.wall_ms });
        let mut shared = Shared::as_of(now.wall_ms);
        let (charter, ring) = match start {
            Start::Found(charter) => (charter, Ring::found(own.clone(), &mut env)),
            Start::Join(charter) => (charter, Ring::join(own.clone(), &mut env)),
            Start::Resume { entries, is_same_boot } => {
                let saved = Saved::read(&entries)?;
                (contacts, heard, shared) = (saved.contacts, saved.heard, saved.shared);
                records.load(saved.versions);
                let mut table = Table::default();
                table.load(saved.facts, now.moment);
                records.authors().into_iter().for_each(|node| table.expect(node, now.moment));
                let ring = Ring::resume(own.clone(), table, saved.rights, is_same_boot, &mut env);
                (saved.charter, ring)
            }
        };
        entries.push(("charter".into(), Some(encode(&charter))));
        entries.push(("heard".into(), Some(encode(&heard))));
        entries.push(("shared".into(), Some(encode(&shared))));
        let (me, introduction) = (Peer::of(&own.name), (!contacts.is_empty()).then_some(now.moment));
        let members = Members::new(me, ring.run().ms, ring.revivals().wrapping_add(1), env.random.bytes());
        env.rumors.is_quiet = !ring.knows_all();
        let mut mesh = Mesh {
            own,
            me,
            charter,
            env,
            ring,
            records,
            members,
            comparisons: Comparisons::default(),
            barriers: Barriers::default(),
            reports: Reports::default(),
            heard,
            shared,
            is_disk_failing: false,
            parts: Parts::default(),
            nat: Nat::default(),
            contacts,
            call: None,
            introduction,
            doubts: Doubts::new(now.moment),
            cleaning: next_cleaning(now),
            entries,
            save: None,
            has_unsynced_write: true,
            outputs: Vec::new(),
        };
        mesh.withdraw_lost_blocks();
        let known = mesh.records.below("").map(|(key, value)| Output::Record(key.into(), Some(value.into())));
        known.collect::<Vec<_>>().into_iter().for_each(|record| mesh.env.report(record));
        mesh.ring.repeat_loans(&mut mesh.env);
        if mesh.ring.knows_all() {
            mesh.note_synced();
        }
        mesh.env.write(Writes::Now);
        mesh.finish();
        Ok(mesh)
    }

    /// Handles an input, then runs the timers that are due.
    pub fn handle(&mut self, input: Input, now: Now) {
        self.env.now = now;
        if self.ring.has_left() {
            return;
        }
        match input {
            Input::Message(from, bytes) => self.hear(from, &bytes),
            Input::Addresses(addresses) => self.ring.set_addresses(addresses, &mut self.env),
            Input::Contacts(contacts) => self.set_contacts(contacts),
            Input::Put { key, value } => {
                self.records.put([(key, value)].into(), self.own.node, &mut self.env)
            }
            Input::PutAll(records) => self.records.put(records, self.own.node, &mut self.env),
            Input::Claim { ticket, wanted, below } => self.ring.claim(Claim { ticket, wanted, below }),
            Input::Release(number) => self.ring.release(number, &mut self.env),
            Input::Guests(guests) => {
                let place = |(number, address)| Place { number, address };
                self.ring.set_guests(guests.into_iter().map(place).collect());
            }
            Input::Borrow { ticket, number, network, address } => {
                self.ring.borrow(ticket, network, Place { number, address }, &mut self.env);
            }
            Input::Return { number, address, .. } => {
                self.ring.give_back(Place { number, address }, &mut self.env);
            }
            Input::AdoptLoans { network, blocks } => self.ring.adopt_loans(&network, &blocks, &mut self.env),
            Input::Lend { loan, is_granted } => self.ring.lend(loan, is_granted, &mut self.env),
            Input::Barrier { ticket } => self.begin_barrier(ticket),
            Input::Report(report) => self.reports.own = report,
            Input::AskReports { ticket, nodes } => self.request_reports(ticket, &nodes),
            Input::Settled { barrier, reasons } => self.settle_barrier(barrier, reasons),
            Input::Forget { ticket, node, is_forced } => {
                let peer = Peer::of(&node);
                let is_heard = self.members.address(peer, now.moment).is_some_and(|(_, is_fresh)| is_fresh);
                let listener = if is_heard { "this node" } else { "other nodes" };
                let listener = (!is_forced && self.members.answers(peer)).then_some(listener);
                let answer = self.ring.forget(&node, listener, &mut self.env);
                self.env.report(Output::Answered { ticket, answer });
            }
            Input::Leave { ticket } => self.ring.begin_to_leave(ticket, &mut self.env),
        }
        self.advance();
        self.finish();
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, now: Now) {
        self.env.now = now;
        if !self.ring.has_left() {
            self.advance();
            self.finish();
        }
    }

    /// Returns when [`Mesh::tick`] must be called next.
    pub fn deadline(&self) -> Option<Moment> {
        if self.ring.has_left() {
            return None;
        }
        let times = [
            self.ring.deadline(),
            self.ring.table.deadline(),
            self.members.deadline(),
            self.comparisons.deadline(),
            self.barriers.deadline(),
            self.reports.deadline(),
            self.env.rumors.deadline(),
            self.nat.deadline(),
            self.call,
            self.introduction,
            self.save,
            (!self.members.is_alone()).then_some(self.doubts.next_review()),
            Some(self.cleaning),
        ];
        times.into_iter().flatten().min()
    }

    /// Takes the pending outputs. The caller must execute them in order.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        mem::take(&mut self.outputs)
    }

    /// Returns the mesh's identity: its id, founder and creation time.
    pub fn charter(&self) -> &Charter {
        &self.charter
    }

    /// Returns true if this mesh may be abandoned to join another one: it has no other node, and has never transferred
    /// addresses to one.
    pub fn may_give_way(&self) -> bool {
        self.ring.is_alone()
    }

    /// Returns true if no other node answers this node.
    pub fn is_isolated_from_mesh(&self) -> bool {
        self.members.is_alone()
    }

    /// Returns the records whose keys start with `prefix`, sorted by key.
    pub fn records(&self, prefix: &str) -> impl Iterator<Item = (&str, &[u8])> {
        self.records.below(prefix)
    }

    /// Returns the value of a record.
    pub fn record(&self, key: &str) -> Option<&[u8]> {
        self.records.get(key)
    }

    /// Tells the mesh whether the disk refuses its writes. While it does, the mesh sends only messages that remain true if those
    /// writes are lost, so later [`Output::Send`]s need not wait for the disk.
    pub fn set_disk_failing(&mut self, is_failing: bool) {
        self.is_disk_failing = is_failing;
    }

    /// Returns the node that owns a block number, as far as this node knows.
    pub fn holder(&self, number: u16) -> Option<NodeId> {
        self.ring.holder(number)
    }

    /// Returns true if this node keeps a block number across reboots.
    pub fn is_home(&self, number: u16) -> bool {
        self.ring.is_home(number)
    }

    /// Returns true if the owner of a block number has lent this address to this node.
    pub fn has_loan(&self, number: u16, address: std::net::IpAddr) -> bool {
        self.ring.has_loan(Place { number, address })
    }

    /// Returns the counters of dropped messages.
    pub fn drops(&self) -> Drops {
        self.env.drops
    }

    fn set_contacts(&mut self, contacts: Vec<SocketAddr>) {
        self.contacts = contacts.into_iter().take(MAX_CONTACTS).collect();
        self.introduction = Some(self.env.now.moment);
        self.ring.restart_registration(self.env.now.moment);
        self.entries.push(("contacts".into(), Some(encode(&self.contacts))));
        self.env.write(Writes::Now);
    }

    /// Runs the pending work and due timers of every component.
    fn advance(&mut self) {
        let now = self.env.now;
        self.ring.advance(&self.contacts, &mut self.env);
        self.withdraw_lost_blocks();
        self.members.set_run(self.ring.run().ms, now);
        self.members.advance(now);
        for arrival in self.members.take_arrivals() {
            self.comparisons.greet(arrival, now.moment);
            self.nat.repeat_survey(now.moment);
        }
        self.request_member_lists();
        self.resolve_doubts();
        if self.nat.is_keepalive_due(self.ring.is_hidden(), now.moment) {
            self.env.tell(self.anchors(), Message::Push(Changes::default()));
        }
        if self.ring.is_dual_stack() && self.nat.is_survey_due(now.moment) {
            self.survey_families(self.anchors());
        }
        self.advance_comparison();
        self.advance_barriers();
        self.advance_reports();
        self.spread();
        let departed = self.ring.table.take_departed(now.moment);
        // This node itself may have been removed from the mesh and not have rejoined yet. Its own entries are still valid, so
        // keep them.
        for node in departed.into_iter().filter(|node| *node != self.own.node) {
            self.records.remove_entries(&node, &mut self.env);
        }
        if self.cleaning <= now.moment {
            self.clean();
        }
    }

    /// Deletes this node's `block/` records if the node has lost its block numbers.
    fn withdraw_lost_blocks(&mut self) {
        if self.ring.take_loss() {
            self.records.withdraw_blocks(self.own.node, &mut self.env);
        }
    }

    /// Requests the member list from known nodes while this node is isolated, and from contacts whose address matches no known
    /// node.
    fn request_member_lists(&mut self) {
        let now = self.env.now.moment;
        let others = self.ring.table.lives().keys().copied().filter(|peer| *peer != self.me);
        if !self.members.is_alone() || !self.ring.is_registered() {
            self.call = None;
        } else if self.call.is_none_or(|due| due <= now) {
            let others = self.env.random.choose(RECONNECT_FANOUT, others);
            self.call = (!others.is_empty()).then_some(now + RECONNECT_INTERVAL);
            self.env.tell(others, Message::AskMembers);
        }
        if self.introduction.is_some_and(|due| due <= now) {
            let lives = self.ring.table.lives().values();
            let known: BTreeSet<SocketAddr> = lives.flat_map(|life| life.addresses.iter().copied()).collect();
            let strangers = self.contacts.iter().filter(|contact| !known.contains(*contact));
            let strangers: Vec<SocketAddr> = strangers.copied().collect();
            self.introduction = (!strangers.is_empty()).then_some(now + CONTACT_RETRY_INTERVAL);
            if self.ring.is_registered() {
                strangers.into_iter().for_each(|contact| self.env.call(contact, Message::AskMembers));
            }
        }
    }

    /// Asks members that the failure detector does not know for the member list, and notifies members of a lasting suspicion.
    fn resolve_doubts(&mut self) {
        let now = self.env.now.moment;
        if now < self.doubts.next_review() || self.members.is_alone() {
            return;
        }
        let states = self.members.states();
        let mut doubtful = BTreeSet::new();
        for (peer, life) in self.ring.table.lives() {
            let is_doubtful = states.get(peer).is_none_or(|(state, _)| *state == MemberState::Suspect);
            if is_doubtful && life.run.is_member && *peer != self.me && self.ring.is_registered() {
                doubtful.insert(*peer);
            }
        }
        let lasting = self.doubts.review(doubtful, now);
        for peer in self.env.random.choose(RECONNECT_FANOUT, lasting) {
            let message = match states.get(&peer) {
                Some(_) => Message::Members(self.members.list_for(peer)),
                None => Message::AskMembers,
            };
            self.env.tell(vec![peer], message);
        }
    }

    /// Gossips the pending changes to a few random members.
    fn spread(&mut self) {
        let Some(news) = self.env.rumors.take_due(self.env.now.moment) else { return };
        let is_other = |peer: &Peer| *peer != self.me && Some(*peer) != news.source;
        let listeners = if self.members.is_alone() {
            // The failure detector may not have discovered the other members yet, so choose among all registered nodes.
            let known = self.ring.table.lives().keys().copied();
            self.env.random.choose(GOSSIP_FANOUT, known.filter(is_other))
        } else {
            self.env.random.choose(GOSSIP_FANOUT, self.members.living().filter(is_other))
        };
        let changes = Changes {
            facts: self.ring.table.facts_of(&news.peers, &news.numbers),
            records: self.records.of(&news.keys, self.env.now.wall_ms),
        };
        if !changes.facts.is_empty() || !changes.records.is_empty() {
            self.env.tell(listeners, Message::Push(changes));
        }
    }

    fn clean(&mut self) {
        let now = self.env.now;
        self.cleaning = next_cleaning(now);
        let lives = self.ring.table.lives();
        let are_all_alive = lives.keys().all(|peer| *peer == self.me || self.members.answers(*peer));
        // A member that has just come back may not have synchronized its state yet.
        if are_all_alive && self.comparisons.is_steady(now.moment) {
            self.shared = Shared::as_of(now.wall_ms);
            self.entries.push(("shared".into(), Some(encode(&self.shared))));
        } else {
            self.records.renew_deletions(now.wall_ms);
        }
        self.records.clean(&self.env);
        self.nat.clean(|peer| lives.contains_key(peer));
        self.members.clean(|peer| lives.contains_key(peer), now);
        self.entries.push(("heard".into(), Some(encode(&self.heard))));
        self.save.get_or_insert(now.moment);
    }
}

/// Returns the time of the next cleanup. It is aligned to the wall clock so that all nodes clean up together. Otherwise their
/// states would differ for a while, which would trigger repeated comparisons.
fn next_cleaning(now: Now) -> Moment {
    now.moment + Moment::from_millis(CLEANUP_INTERVAL_MS - now.wall_ms % CLEANUP_INTERVAL_MS)
}
