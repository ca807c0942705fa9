//! This node's membership in a mesh: passes the agent's commands to the mesh state machine, and executes the state
//! machine's outputs in order.
//!
//! A message is sent only after the state that it depends on is on disk. While disk writes fail, the node still
//! receives objects and enforces them from memory, but it accepts no new objects from users and allocates no address
//! blocks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::{LeaveResult, ReleasedBlock};
use tartan_decide::{Claim, Loan, Update};
use tartan_gossip::{Answer, Input, Mesh, Moment, Now, Output, Refusal, Sealer, published_addresses};
use tartan_io_gossip::Sockets;
use tartan_model::{AttachmentKey, Cidr, NetworkName, Node, NodeId};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_store::EntryKey;
use tracing::{debug, info, warn};

use crate::cluster::entry::{EntryReader, encode};
use crate::cluster::gossip::backlog::Entry;
use crate::cluster::gossip::blocks::{
    Pools, block_of, fixed_addresses, number_of, numbers_of, owner_of, pods_of, used_by, wanted_number,
};
use crate::cluster::gossip::degradations;
use crate::cluster::gossip::files::Files;
use crate::cluster::gossip::nat::{OwnNat, is_local};
use crate::cluster::gossip::outage::Outage;
use crate::cluster::{
    BarrierId, ClusterCommand, ClusterEvent, Degradations, EventSink, LeaveDecision, Unconfirmed,
};
use crate::reply::{Reply, failure};
use crate::state::unix_millis;

/// Delay before the agent retries a block claim or an address loan that was refused.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a container waits for the owner of its previous fixed address.
const LOAN_OVERDUE: Duration = Duration::from_secs(1);
/// Placeholder owner for a block that this node may not use and that has no other known owner.
const UNKNOWN_OWNER: NodeId = NodeId::from_bytes([0; 16]);

/// This node's state as a member of a mesh.
pub(super) struct Member {
    node: NodeId,
    /// The port on which agents receive gossip.
    port: u16,
    mesh: Mesh,
    /// Encrypts and decrypts gossip. `None` while there is no password, in which case nothing is sent.
    sealer: Option<Sealer>,
    steps: VecDeque<Step>,
    outage: Option<Outage<Step>>,
    waiting: BTreeMap<u64, Waiting>,
    last_ticket: u64,
    pools: Pools,
    nat: OwnNat,
    /// The local pods' addresses in other nodes' blocks, with the block numbers, as last passed to the mesh.
    guests: BTreeSet<(u16, IpAddr)>,
    /// The previous agent's loan record, which stays published until this agent has restored its fixed addresses.
    previous_loans: Option<Box<tartan_model::AddressLoans>>,
    /// The error message for each object record that cannot be parsed, by key.
    unreadable: BTreeMap<String, String>,
    reader: EntryReader,
    /// The updates of objects from consecutive records. A message has whole changes, so the agent gets them together.
    objects: Vec<Update>,
    /// True once the mesh has reported all existing records.
    is_synced: bool,
    /// True if `unreadable` has changed since it was reported.
    has_new_sync_state: bool,
    delayed: Vec<(Moment, ClusterEvent)>,
    has_left: bool,
}

/// A queued action. Steps run in order, except that some are held back while disk writes fail.
#[allow(clippy::large_enum_variant, reason = "few wait at a time")]
enum Step {
    Output(Output),
    Report(ClusterEvent),
    /// A callback that runs once all earlier writes are on disk.
    Callback(Box<dyn FnOnce() + Send>),
}

/// A pending request to the mesh, with the data needed to handle its answer.
enum Waiting {
    Claim(Claim),
    Loan(Loan),
    /// A claim for the block of an address that a pod requests. This node holds the block but does not use it yet.
    Unused(Loan, Cidr, u16),
    Forget(LeaveResult, Reply<LeaveResult>),
    Barrier(Reply<Unconfirmed>),
    Reports(Reply<Degradations>),
    Leave(Vec<ReleasedBlock>),
}

/// The sockets, files and event sink through which a [`Member`] does its I/O.
pub(super) struct MemberIo<'a> {
    pub(super) sockets: &'a mut Sockets,
    pub(super) files: &'a Files,
    pub(super) events: &'a EventSink,
}

/// Combines a monotonic time with the current wall-clock time. The mesh needs both.
pub(super) fn clock(moment: Moment) -> Now {
    Now { moment, wall_ms: unix_millis() }
}

impl Member {
    /// Creates the member, and restores its NAT state from the node record that it last published.
    pub(super) fn new(node: NodeId, port: u16, mut mesh: Mesh, now: Moment) -> Member {
        let published = mesh.record(&EntryKey::Node(node).to_string());
        let published = published.and_then(|value| serde_json::from_slice::<Node>(value).ok());
        let previous_loans = published.as_ref().and_then(|node| node.loans.clone());
        let nat = published.map(|node| OwnNat::restore(&node, now)).unwrap_or_default();
        let first = Step::Report(ClusterEvent::Update(Update::Nat(nat.addresses())));
        let steps = [first].into_iter().chain(mesh.take_outputs().into_iter().map(Step::Output)).collect();
        Member {
            node,
            port,
            mesh,
            sealer: None,
            steps,
            outage: None,
            waiting: BTreeMap::new(),
            last_ticket: 0,
            pools: Pools::default(),
            nat,
            guests: BTreeSet::new(),
            previous_loans,
            unreadable: BTreeMap::new(),
            reader: EntryReader::default(),
            objects: Vec::new(),
            is_synced: false,
            has_new_sync_state: false,
            delayed: Vec::new(),
            has_left: false,
        }
    }

    pub(super) fn mesh(&self) -> &Mesh {
        &self.mesh
    }

    /// Replaces the keys that encrypt and decrypt gossip.
    pub(super) fn set_sealer(&mut self, sealer: Sealer) {
        self.sealer = Some(sealer);
    }

    /// Returns true if this node has left the mesh and the agent has been notified.
    pub(super) fn has_left(&self) -> bool {
        self.has_left && self.steps.is_empty() && self.outage.is_none()
    }

    /// Decrypts and handles a gossip message. Returns false if none of this node's keys decrypts it. Without keys,
    /// drops the message and returns true.
    pub(super) fn receive(&mut self, from: SocketAddr, sealed: &[u8], now: Moment) -> bool {
        let Some(sealer) = &self.sealer else { return true };
        let Some(message) = sealer.open(sealed) else { return false };
        self.handle(Input::Message(from, message), now);
        true
    }

    pub(super) fn handle(&mut self, input: Input, now: Moment) {
        self.mesh.handle(input, clock(now));
        self.take_outputs();
    }

    fn take_outputs(&mut self) {
        self.steps.extend(self.mesh.take_outputs().into_iter().map(Step::Output));
    }

    /// Queues a callback that runs once all changes made so far are on disk.
    pub(super) fn after_saving(&mut self, callback: impl FnOnce() + Send + 'static) {
        self.steps.push_back(Step::Callback(Box::new(callback)));
    }

    fn report(&mut self, event: ClusterEvent) {
        self.steps.push_back(Step::Report(event));
    }

    fn update(&mut self, update: Update) {
        self.report(ClusterEvent::Update(update));
    }

    fn ticket(&mut self, waiting: Waiting) -> u64 {
        self.last_ticket += 1;
        self.waiting.insert(self.last_ticket, waiting);
        self.last_ticket
    }

    /// Returns the time at which [`Member::advance`] must next be called.
    pub(super) fn due(&self) -> Option<Moment> {
        let delayed = self.delayed.iter().map(|(at, _)| *at).min();
        [self.mesh.deadline(), self.outage.as_ref().map(|outage| outage.retry_at), delayed]
            .into_iter()
            .flatten()
            .min()
    }

    /// Runs expired timers, and then the queued actions.
    pub(super) fn advance(&mut self, outside: &mut MemberIo<'_>, now: Moment) {
        if self.mesh.deadline().is_some_and(|at| at <= now) {
            self.mesh.tick(clock(now));
            self.take_outputs();
        }
        let due: Vec<_> = self.delayed.extract_if(.., |(at, _)| *at <= now).collect();
        due.into_iter().for_each(|(_, event)| self.report(event));
        if let Some(mut ended) =
            self.outage.take_if(|outage| outage.retry(outside.files, outside.events, now))
        {
            ended.held.append(&mut self.steps);
            self.steps = ended.held;
            self.mesh.set_disk_failing(false);
        }
        while let Some(step) = self.steps.pop_front() {
            if !matches!(step, Step::Output(Output::Record(..))) {
                self.report_objects(outside.events);
            }
            if self.needs_disk(&step)
                && let Some(outage) = &mut self.outage
            {
                outage.held.push_back(step);
                continue;
            }
            match step {
                Step::Report(event) => {
                    outside.events.put(event);
                }
                Step::Callback(callback) => callback(),
                Step::Output(output) => self.execute(output, outside, now),
            }
        }
        self.report_objects(outside.events);
    }

    fn report_objects(&mut self, events: &EventSink) {
        if !self.objects.is_empty() {
            events.put(ClusterEvent::Objects(std::mem::take(&mut self.objects)));
        }
        if std::mem::take(&mut self.has_new_sync_state) {
            self.report_sync_state(events);
        }
    }

    /// Returns true if the step must wait until all earlier writes are on disk.
    fn needs_disk(&self, step: &Step) -> bool {
        match step {
            Step::Output(Output::Answered { ticket, .. }) => {
                !matches!(self.waiting.get(ticket), Some(Waiting::Barrier(_) | Waiting::Reports(_)))
            }
            // A block record must not be reported before a held-back answer that concerns the same block.
            Step::Output(Output::Record(key, _)) => {
                let is_holding = self.outage.as_ref().is_some_and(|outage| !outage.held.is_empty());
                is_holding && matches!(EntryKey::parse(key), Some(EntryKey::Block(..)))
            }
            Step::Output(Output::LoanAsked { .. } | Output::LoanEnded { .. }) => true,
            Step::Output(_) | Step::Report(ClusterEvent::Update(Update::Nat(_))) => false,
            Step::Report(_) | Step::Callback(_) => true,
        }
    }

    fn save(&mut self, entries: &[Entry], is_durable: bool, outside: &MemberIo<'_>, now: Moment) {
        if let Some(outage) = &mut self.outage {
            return outage.defer(entries, is_durable, outside.files);
        }
        self.outage = Outage::try_save(entries, is_durable, outside.files, outside.events, now);
        if self.outage.is_some() {
            self.mesh.set_disk_failing(true);
            // Drop the messages that were queued before the write failed. The protocol tolerates message loss.
            self.steps.retain(|step| !matches!(step, Step::Output(Output::Send(..) | Output::Offer(..))));
        }
    }

    /// Fails while disk writes fail, so that the caller can reject an object change that could not be saved.
    pub(super) fn check_disk(&self) -> Result<(), Failure> {
        self.outage.as_ref().map_or(Ok(()), |outage| Err(failure(FailureCode::Store, outage.error.as_str())))
    }

    /// Executes one output of the mesh state machine.
    fn execute(&mut self, output: Output, outside: &mut MemberIo<'_>, now: Moment) {
        match output {
            Output::Save { entries, is_durable } => self.save(&entries, is_durable, outside, now),
            Output::Send(to, message) => {
                if let Some(sealer) = &mut self.sealer {
                    outside.sockets.send(to, &sealer.seal(&message), now);
                }
            }
            Output::Offer(token, message) => {
                if let Some(sealer) = &mut self.sealer {
                    outside.sockets.offer(token, sealer.seal(&message), now);
                }
            }
            Output::Fetch(from, token) => outside.sockets.fetch(from, &token, now),
            Output::Seen(sighting) => {
                self.change_nat(|nat| nat.note(sighting, is_local(sighting.address), now))
            }
            Output::Record(key, value) => self.note_record(&key, value.as_deref(), outside.events),
            Output::Synced => {
                self.is_synced = true;
                self.report_sync_state(outside.events);
            }
            Output::NameTaken(reason) => {
                outside.events.put(ClusterEvent::NameLost(reason));
            }
            Output::LoanAsked { loan, network, address } => {
                outside.events.put(ClusterEvent::LoanRequested(loan, Loan { network, address }));
            }
            Output::LoanEnded { network, address } => {
                let ended = Update::LoanEnded(Loan { network, address });
                outside.events.put(ClusterEvent::Update(ended));
            }
            Output::BarrierAsked(barrier) => {
                outside.events.put(ClusterEvent::Barrier(BarrierId(barrier.to_string())));
            }
            Output::Answered { ticket, answer } => self.take_answer(ticket, answer, now),
        }
    }

    /// Reports a changed record to the agent. If the record cannot be parsed, the agent keeps its previous value.
    fn note_record(&mut self, key: &str, value: Option<&[u8]>, events: &EventSink) {
        let Some(parsed) = EntryKey::parse(key) else { return };
        let object = parsed.clone().into_object().map(|object| object.to_string());
        // The entries of a network count as one object.
        let key = object.as_deref().unwrap_or(key);
        let before = self.unreadable.remove(key);
        match self.reader.update(parsed, value) {
            Ok(Some(update)) => {
                self.pools.note(&update);
                if object.is_some() {
                    self.objects.push(update);
                } else {
                    events.put(ClusterEvent::Update(update));
                }
            }
            Ok(None) => {}
            Err(error) => {
                warn!("{error}");
                error.withdraw_network(&mut self.objects);
                if object.is_some() {
                    self.unreadable.insert(key.to_owned(), error.to_string());
                }
            }
        }
        self.has_new_sync_state |= self.is_synced && before.as_ref() != self.unreadable.get(key);
    }

    /// Reports unparsable objects. `Synced` is withheld while any exist, because the desired state is then incomplete.
    fn report_sync_state(&self, events: &EventSink) {
        events.put(ClusterEvent::Unreadable(self.unreadable.values().cloned().collect()));
        if self.unreadable.is_empty() {
            events.put(ClusterEvent::Synced);
        }
    }

    /// Executes a command from the agent.
    pub(super) fn command(&mut self, command: ClusterCommand, now: Moment) {
        match command {
            ClusterCommand::PublishNode(node) => self.publish_node(&node, now),
            ClusterCommand::PublishEndpoint(key, endpoint) => {
                self.put(&EntryKey::Endpoint(self.node, key), Some(encode(&endpoint)), now);
                self.sync_borrowed_addresses(now);
            }
            ClusterCommand::WithdrawEndpoint(key) => self.withdraw_endpoint(key, now),
            ClusterCommand::ClaimBlock(claim) => self.claim(claim, now),
            ClusterCommand::ReleaseBlock(network, block) => self.release(network, block, now),
            ClusterCommand::Acknowledge(BarrierId(barrier), ack) => {
                if let Ok(barrier) = barrier.parse() {
                    let lost =
                        self.outage.iter().filter(|it| !it.survives_restart).map(|it| it.error.clone());
                    let reasons = ack.reasons.into_iter().chain(lost).collect();
                    self.handle(Input::Settled { barrier, reasons }, now);
                }
            }
            ClusterCommand::Borrow(loan) => self.borrow(loan, now),
            ClusterCommand::PublishDegradations(all) => self.handle(Input::Report(encode(&all)), now),
            ClusterCommand::Lend(loan, is_granted) => self.handle(Input::Lend { loan, is_granted }, now),
            ClusterCommand::Leave(decision) => self.leave(&decision, now),
        }
    }

    /// Writes a record only if its value has changed, because each write is sent to every node.
    fn put(&mut self, key: &EntryKey, value: Option<Vec<u8>>, now: Moment) {
        let key = key.to_string();
        if self.mesh.record(&key) != value.as_deref() {
            self.handle(Input::Put { key, value }, now);
        }
    }

    fn publish_node(&mut self, node: &Node, now: Moment) {
        self.change_nat(|nat| nat.set_node(node));
        let mut node = Node { nat: self.nat.addresses(), ..node.clone() };
        if node.loans.is_some() {
            self.previous_loans = None;
        } else {
            node.loans.clone_from(&self.previous_loans);
        }
        self.handle(Input::Addresses(published_addresses(&node, self.port)), now);
        self.put(&EntryKey::Node(node.id), Some(encode(&node)), now);
    }

    /// Removes the NAT addresses that other members no longer report.
    pub(super) fn expire_nat(&mut self, now: Moment) {
        let is_alone = self.mesh.is_isolated_from_mesh();
        self.change_nat(|nat| nat.expire(is_alone, now));
    }

    /// Applies `change` to the NAT state. If the result differs, notifies the agent, which publishes the node again.
    fn change_nat(&mut self, change: impl FnOnce(&mut OwnNat)) {
        let before = self.nat.addresses();
        change(&mut self.nat);
        let after = self.nat.addresses();
        for nat in after.iter().filter(|nat| before.iter().all(|known| known.address != nat.address)) {
            info!("this node is behind NAT: other members see it at {}", nat.address);
        }
        if after != before {
            self.update(Update::Nat(after));
        }
    }

    /// Deletes the record of a pod's interface, and returns its borrowed addresses to their owners.
    fn withdraw_endpoint(&mut self, key: AttachmentKey, now: Moment) {
        let key = EntryKey::Endpoint(self.node, key);
        let published =
            self.mesh.record(&key.to_string()).and_then(|value| serde_json::from_slice(value).ok());
        if let Some(PublishedEndpoint { network, addresses, .. }) = published {
            for address in addresses.iter().copied() {
                if let Some(number) = self.foreign_block_number(&network, address) {
                    self.handle(Input::Return { number, network: network.clone(), address }, now);
                }
            }
        }
        self.put(&key, None, now);
        self.sync_borrowed_addresses(now);
    }

    /// Returns the number of the block that contains `address`, unless this node holds that block.
    fn foreign_block_number(&self, network: &NetworkName, address: IpAddr) -> Option<u16> {
        let number = self.pools.number_at(network, address)?;
        (self.mesh.holder(number) != Some(self.node)).then_some(number)
    }

    /// Passes to the mesh the addresses of local pods that lie outside this node's blocks, if they have changed.
    pub(super) fn sync_borrowed_addresses(&mut self, now: Moment) {
        let mut guests = BTreeSet::new();
        for (network, address) in pods_of(&self.mesh, self.node) {
            let Some((block, number)) = self.pools.block_at(&network, address) else { continue };
            if self.mesh.holder(number) == Some(self.node) {
                // A recount can give this node the number of a block from which it has borrowed.
                if owner_of(&self.mesh, &network, block) != Some(self.node) {
                    guests.insert((number, address));
                }
                continue;
            }
            guests.insert((number, address));
            if self.guests.contains(&(number, address)) || self.mesh.has_loan(number, address) {
                continue;
            }
            // A pod runs without a loan if the block's owner was down. Ask again, because a restart loses pending requests.
            let is_asked =
                self.waiting.values().any(|it| matches!(it, Waiting::Loan(loan) if loan.address == address));
            if !is_asked && fixed_addresses(&self.mesh, self.node).contains(&address) {
                self.borrow(Loan { network, address }, now);
            }
        }
        if guests != self.guests {
            self.guests.clone_from(&guests);
            self.handle(Input::Guests(guests), now);
        }
    }

    fn claim(&mut self, claim: Claim, now: Moment) {
        let Some(pool) = self.pools.of(&claim.network, &claim.block) else {
            // The block is no longer in a pool of the network. The agent has already been notified of that change.
            return self.report(ClusterEvent::ClaimAnswered(claim));
        };
        let (used, pods) = (used_by(&self.mesh, self.node), pods_of(&self.mesh, self.node));
        // After a reboot, each network gets its previous block, in which containers may have fixed addresses.
        let home = number_of(pool, &claim.block).filter(|number| self.mesh.is_home(*number));
        let wanted = home.unwrap_or_else(|| wanted_number(&claim, pool, &self.pools, &used, &pods));
        let below = numbers_of(pool);
        let ticket = self.ticket(Waiting::Claim(claim));
        self.handle(Input::Claim { ticket, wanted, below }, now);
    }

    /// Completes a claim: publishes this node as the owner of the block with the number that the mesh granted.
    fn take_number(&mut self, claim: Claim, number: u16, now: Moment) {
        let pool = self.pools.of(&claim.network, &claim.block);
        let Some(block) = pool.and_then(|pool| block_of(pool, number)) else {
            self.release_number(number, now);
            return self.report(ClusterEvent::ClaimAnswered(claim));
        };
        if block != claim.block {
            self.refuse_block(&claim);
        }
        self.put(&EntryKey::block(&claim.network, block), Some(tartan_store::Owner::text(self.node)), now);
        self.update(Update::Block(claim.network.clone(), block, Some(self.node)));
        self.report(ClusterEvent::ClaimAnswered(claim));
    }

    /// Reports to the agent that the claimed block is not this node's. Otherwise the agent would claim it forever.
    fn refuse_block(&mut self, Claim { network, block }: &Claim) {
        if owner_of(&self.mesh, network, *block).is_some() {
            return;
        }
        let number = self.pools.of(network, block).and_then(|pool| number_of(pool, block));
        let holder = number.and_then(|number| self.mesh.holder(number)).filter(|holder| *holder != self.node);
        self.update(Update::Block(network.clone(), *block, Some(holder.unwrap_or(UNKNOWN_OWNER))));
        let mut pods = pods_of(&self.mesh, self.node).into_iter();
        let has_fixed =
            fixed_addresses(&self.mesh, self.node).into_iter().any(|address| block.contains(address));
        if has_fixed || !pods.any(|(of, address)| of == *network && block.contains(address)) {
            // The agent will not claim the block again, so report it as free.
            self.update(Update::Block(network.clone(), *block, None));
        }
    }

    fn release(&mut self, network: NetworkName, block: Cidr, now: Moment) {
        let number = self.pools.of(&network, &block).and_then(|pool| number_of(pool, &block));
        self.put(&EntryKey::block(&network, block), None, now);
        if let Some(number) = number {
            self.release_number(number, now);
        }
        self.update(Update::Returned(network, block));
    }

    /// Releases a block number, unless this node still uses it for another network or address family.
    fn release_number(&mut self, number: u16, now: Moment) {
        let used = used_by(&self.mesh, self.node);
        let mut numbers =
            used.iter().filter_map(|(network, block)| number_of(self.pools.of(network, block)?, block));
        if !numbers.any(|used| used == number) {
            self.handle(Input::Release(number), now);
        }
    }

    fn borrow(&mut self, loan: Loan, now: Moment) {
        let Some((block, number)) = self.pools.block_at(&loan.network, loan.address) else {
            return self.refuse_loan(loan, now);
        };
        self.delayed.push((now + LOAN_OVERDUE, ClusterEvent::LoanOverdue(loan.clone())));
        if self.mesh.holder(number) == Some(self.node) {
            let blocks = self.pools.blocks_with_number(&loan.network, number);
            self.handle(Input::AdoptLoans { network: loan.network.clone(), blocks }, now);
            let below = self.pools.of(&loan.network, &block).map_or(number + 1, numbers_of);
            let ticket = self.ticket(Waiting::Unused(loan, block, number));
            return self.handle(Input::Claim { ticket, wanted: number, below }, now);
        }
        let Loan { network, address } = loan.clone();
        let ticket = self.ticket(Waiting::Loan(loan));
        self.handle(Input::Borrow { ticket, number, network, address }, now);
    }

    /// Reports after a delay that an address cannot be borrowed. The agent asks again if a pod still needs it.
    fn refuse_loan(&mut self, loan: Loan, now: Moment) {
        self.delayed.push((now + RETRY_DELAY, ClusterEvent::LoanRefused(loan)));
    }

    /// Leaves the mesh, unless the agent has stopped waiting. That is checked first, because leaving cannot be undone.
    fn leave(&mut self, decision: &LeaveDecision, now: Moment) {
        if decision.decide() {
            let blocks = self.blocks_of(self.node);
            let ticket = self.ticket(Waiting::Leave(blocks));
            self.handle(Input::Leave { ticket }, now);
        }
    }

    fn blocks_of(&self, node: NodeId) -> Vec<ReleasedBlock> {
        used_by(&self.mesh, node)
            .into_iter()
            .map(|(network, block)| ReleasedBlock { network, block })
            .collect()
    }

    /// Fails until this node has received all of the mesh's records.
    pub(super) fn check_synced(&self) -> Result<(), Failure> {
        if self.is_synced {
            return Ok(());
        }
        let message = "this node has not received the mesh's state yet; allow TCP as well as UDP on the mesh port, and try again";
        Err(failure(FailureCode::TryAgain, message))
    }

    /// Replies once every live node has applied all current objects to its kernel.
    pub(super) fn wait_for_all(&mut self, reply: Reply<Unconfirmed>, now: Moment) {
        let ticket = self.ticket(Waiting::Barrier(reply));
        self.handle(Input::Barrier { ticket }, now);
    }

    /// Asks `nodes`, or all nodes, for their degradations.
    pub(super) fn read_degradations(
        &mut self,
        nodes: Option<Vec<NodeId>>,
        reply: Reply<Degradations>,
        now: Moment,
    ) {
        let (nodes, ticket) =
            (degradations::reporting(&self.mesh, nodes), self.ticket(Waiting::Reports(reply)));
        self.handle(Input::AskReports { ticket, nodes }, now);
    }

    /// Removes another node from the mesh, given its name or ID.
    pub(super) fn forget(
        &mut self,
        name_or_id: &str,
        is_forced: bool,
        reply: Reply<LeaveResult>,
        now: Moment,
    ) {
        let members = self.mesh.status().members.into_iter();
        let mut found =
            members.filter(|it| it.name.as_str() == name_or_id || it.node.to_string() == name_or_id);
        let Some(member) = found.next() else {
            let message =
                format!("there is no node {name_or_id:?} in the mesh; list them: tartan mesh status");
            return reply.send(Err(failure(FailureCode::NotFound, message)));
        };
        if member.node == self.node {
            let message = "a node cannot forget itself; to remove it from the mesh, run: tartan node leave";
            return reply.send(Err(failure(FailureCode::Invalid, message)));
        }
        let blocks = self.blocks_of(member.node);
        let left = LeaveResult {
            node: member.name.to_string(),
            blocks,
            pods: Vec::new(),
            store: None,
            stays: Vec::new(),
        };
        let ticket = self.ticket(Waiting::Forget(left, reply));
        self.handle(Input::Forget { ticket, node: member.name, is_forced }, now);
    }

    fn take_answer(&mut self, ticket: u64, answer: Result<Answer, Refusal>, now: Moment) {
        let Some(waiting) = self.waiting.remove(&ticket) else { return };
        match (waiting, answer) {
            (Waiting::Claim(claim), Ok(Answer::Number(number))) => self.take_number(claim, number, now),
            (Waiting::Claim(claim), _) => {
                self.delayed.push((now + RETRY_DELAY, ClusterEvent::ClaimAnswered(claim)));
            }
            (Waiting::Loan(loan), Ok(_)) => self.update(Update::Borrowed(loan)),
            // The pod has started without the loan, so the owner must still learn of it.
            (Waiting::Loan(loan), Err(Refusal::NoAnswer(_)))
                if self.guests.iter().any(|(_, it)| *it == loan.address) =>
            {
                self.borrow(loan, now);
            }
            (Waiting::Loan(loan), Err(refusal)) => {
                self.delayed
                    .retain(|(_, event)| !matches!(event, ClusterEvent::LoanOverdue(it) if *it == loan));
                debug!("cannot borrow address {}: {refusal}", loan.address);
                self.refuse_loan(loan, now);
            }
            (Waiting::Unused(loan, block, number), Ok(Answer::Number(given))) if given == number => {
                self.take_number(Claim { network: loan.network, block }, number, now);
            }
            (Waiting::Unused(loan, ..), answer) => {
                // The mesh did not grant the block, because a recount found pods of other nodes in it. Any other block
                // is useless, as it does not contain the requested address.
                if let Ok(Answer::Number(given)) = answer {
                    self.release_number(given, now);
                }
                self.refuse_loan(loan, now);
            }
            (Waiting::Forget(left, reply), answer) => {
                reply.send(answer.map(|_| left).map_err(|refusal| refused(&refusal)));
            }
            (Waiting::Barrier(reply), Ok(Answer::Unsettled { late, absent })) => {
                reply.send(Ok(Unconfirmed { late, absent }));
            }
            (Waiting::Barrier(reply), answer) => {
                reply.send(answer.map(|_| Unconfirmed::default()).map_err(|refusal| refused(&refusal)));
            }
            (Waiting::Reports(reply), Ok(Answer::Reports(reports))) => {
                reply.send(Ok(degradations::parse(reports)))
            }
            (Waiting::Reports(_), _) => {}
            (Waiting::Leave(blocks), Ok(_)) => {
                self.has_left = true;
                self.report(ClusterEvent::Left(Ok(blocks)));
            }
            (Waiting::Leave(_), Err(refusal)) => {
                self.report(ClusterEvent::Left(Err(refusal.to_string())));
            }
        }
    }
}

fn refused(refusal: &Refusal) -> Failure {
    let code = match refusal {
        Refusal::Unknown { .. } => FailureCode::NotFound,
        Refusal::Alive { .. } | Refusal::InUse { .. } => FailureCode::InUse,
        Refusal::NoAnswer { .. } => FailureCode::TryAgain,
    };
    failure(code, refusal.to_string())
}

#[cfg(test)]
mod tests {
    use tartan_gossip::{Charter, MeshId, Own, Start};
    use tartan_model::NodeName;
    use tartan_objects::object::parse;

    use super::*;

    #[test]
    fn an_address_is_refused_if_this_node_cannot_use_its_own_block() {
        let (node, name): (_, NodeName) = (NodeId::from_bytes([1; 16]), "n1".parse().unwrap());
        let charter = Charter { id: MeshId([7; 16]), founder: name.clone(), founded_ms: 0 };
        let own = Own { node, name, machine: 1 };
        let mesh = Mesh::new(own, Start::Found(charter), [1; 32], clock(Moment::ZERO)).unwrap();
        let mut member = Member::new(node, 8474, mesh, Moment::ZERO);
        let network = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
                       spec: {pools: [{cidr: 10.32.0.0/12}]}}";
        member.pools.note(&Update::from_object(parse("n.yaml", network).unwrap().remove(0)).unwrap());

        let loan = Loan { network: "default".parse().unwrap(), address: "10.32.5.9".parse().unwrap() };
        member.command(ClusterCommand::Borrow(loan.clone()), Moment::ZERO);
        let ticket = member.last_ticket;
        assert!(matches!(member.waiting.get(&ticket), Some(Waiting::Unused(_, _, 5))));
        member.take_answer(ticket, Ok(Answer::Number(4)), Moment::ZERO);
        let is_refused = |(_, event): &(Moment, ClusterEvent)| matches!(event, ClusterEvent::LoanRefused(it) if *it == loan);
        assert!(member.delayed.iter().any(is_refused));
    }
}
