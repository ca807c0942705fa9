//! Executes the commands that agents send to the in-memory cluster.

use std::collections::BTreeMap;

use tartan_api::verb::ReleasedBlock;
use tartan_decide::{Claim, Update};
use tartan_model::{Cidr, NetworkName, NodeId};
use tartan_store::{BlockKey, EntryKey};
use tartand::cluster::{BarrierAck, BarrierId, ClusterCommand, ClusterEvent, LeaveDecision};

use super::entry::key_of;
use super::state::{Reachability, State, Write};

impl State {
    /// Executes all queued writes in order, if the cluster is reachable.
    pub(super) fn carry_out(&mut self) {
        match self.reachability.clone() {
            Reachability::Silent => return,
            Reachability::Unavailable(reason) => return self.refuse_to_leave(&reason),
            Reachability::Available => {}
        }
        for node in self.followers() {
            self.renew(&node);
        }
        self.list_to_new_agents();
        while let Some((node, write)) = self.writes.pop_front() {
            self.traffic.commands += 1;
            // Discard the write if the node does not hold its name.
            if self.renew(&node) {
                self.write(node, write);
            }
        }
        self.report_remembered();
    }

    fn write(&mut self, node: NodeId, write: Write) {
        let command = match write {
            Write::Command(command) => command,
            Write::Restore(updates) => return self.restore(updates),
        };
        match command {
            ClusterCommand::PublishNode(published) => self.put(Update::Node(node, Some(published))),
            ClusterCommand::PublishDegradations(conditions) => {
                drop(self.degradations.insert(node, Some(conditions)))
            }
            ClusterCommand::PublishEndpoint(key, endpoint) => {
                self.put(Update::Endpoint(node, key, Some(endpoint)));
            }
            ClusterCommand::WithdrawEndpoint(key) => {
                self.remove(&EntryKey::Endpoint(node, key));
            }
            ClusterCommand::ClaimBlock(claim) => self.claim(node, claim),
            ClusterCommand::ReleaseBlock(network, block) => self.release(node, network, block),
            ClusterCommand::Acknowledge(barrier, ack) => {
                self.barriers.entry(barrier).or_default().insert(node, ack);
            }
            ClusterCommand::Leave(decision) => self.leave(node, &decision),
            // The in-memory cluster does not support address borrowing, so agents never send these.
            ClusterCommand::Borrow(_) | ClusterCommand::Lend(..) => {}
        }
    }

    fn restore(&mut self, updates: Vec<Update>) {
        for update in updates {
            if key_of(&update).is_some_and(|key| !self.entries().contains_key(&key)) {
                self.put(update);
            }
        }
    }

    /// Claims a block for a node. The first claim wins, and later claimants are sent the block's owner.
    fn claim(&mut self, node: NodeId, claim: Claim) {
        let Claim { network, block } = claim.clone();
        match self.entries().get(&EntryKey::block(&network, block)).cloned() {
            None => self.put(Update::Block(network, block, Some(node))),
            Some(owned) => {
                self.report(&node, ClusterEvent::Update(owned));
                self.report(&node, ClusterEvent::Update(Update::ClaimLost(network)));
            }
        }
        self.report(&node, ClusterEvent::ClaimAnswered(claim));
    }

    fn release(&mut self, node: NodeId, network: NetworkName, block: Cidr) {
        let key = EntryKey::block(&network, block);
        let is_others =
            matches!(self.entries().get(&key), Some(Update::Block(.., Some(owner))) if *owner != node);
        if !is_others {
            self.remove(&key);
        }
        let outcome = if is_others { Update::NotReturned } else { Update::Returned };
        self.report(&node, ClusterEvent::Update(outcome(network, block)));
    }

    fn leave(&mut self, node: NodeId, decision: &LeaveDecision) {
        // Skip the request if the agent has already timed out waiting for it.
        if decision.decide() {
            let blocks = self.withdraw(&node);
            self.report(&node, ClusterEvent::Left(Ok(blocks)));
            self.note_left(&node);
        }
    }

    /// Fails all queued leave requests, so that their callers do not wait until the outage ends.
    fn refuse_to_leave(&mut self, reason: &str) {
        let is_leave =
            |(_, write): &(NodeId, Write)| matches!(write, Write::Command(ClusterCommand::Leave(_)));
        let (asked, others): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.writes).into_iter().partition(is_leave);
        self.writes = others.into();
        for (node, write) in asked {
            if matches!(write, Write::Command(ClusterCommand::Leave(decision)) if decision.decide()) {
                self.report(&node, ClusterEvent::Left(Err(reason.into())));
            }
        }
    }

    /// Removes all entries of a node and releases its name. Returns the released blocks.
    pub(super) fn withdraw(&mut self, node: &NodeId) -> Vec<ReleasedBlock> {
        let blocks = self.blocks_of(node);
        let endpoints =
            self.entries().keys().filter(|key| matches!(key, EntryKey::Endpoint(id, _) if id == node));
        let owned = endpoints.cloned().chain(blocks.iter().cloned().map(EntryKey::Block));
        for key in owned.chain([EntryKey::Node(*node)]).collect::<Vec<_>>() {
            self.remove(&key);
        }
        self.release_name(node);
        blocks.into_iter().map(|BlockKey { network, block }| ReleasedBlock { network, block }).collect()
    }

    pub(super) fn begin_barrier(&mut self) -> BarrierId {
        let barrier = BarrierId(format!("barrier-{}", self.barriers.len()));
        self.barriers.insert(barrier.clone(), BTreeMap::new());
        for node in self.followers() {
            self.report(&node, ClusterEvent::Barrier(barrier.clone()));
        }
        barrier
    }

    pub(super) fn answers(&self, barrier: &BarrierId) -> BTreeMap<NodeId, BarrierAck> {
        self.barriers.get(barrier).cloned().unwrap_or_default()
    }
}
