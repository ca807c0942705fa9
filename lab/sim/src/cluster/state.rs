//! The state of the in-memory cluster, and the delivery of its changes to agents.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::Action;
use tartan_decide::Update;
use tartan_model::{NodeId, NodeName};
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use tartan_store::{BlockKey, EntryKey};
use tartand::cluster::{
    BarrierAck, BarrierId, ClusterCommand, ClusterEvent, Degradations, EventSink, OwnEntry,
};
use tartand::node::Identity;

use super::entry::{deletion_update, key_of};
use super::{LEASE, Traffic};

/// Whether agents can reach the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Reachability {
    Available,
    Unavailable(String),
    /// The cluster does not respond, and reports no error.
    Silent,
}

/// A queued write from an agent.
#[allow(clippy::large_enum_variant, reason = "most messages are commands")]
pub(super) enum Write {
    Command(ClusterCommand),
    /// Entries to write back after a wipe. Those that another node has already restored are skipped.
    Restore(Vec<Update>),
}

/// The cluster's record of a connected agent.
struct ConnectedAgent {
    name: NodeName,
    events: EventSink,
    takes_over: bool,
    /// True if the agent has received the full state and now receives changes.
    is_synced: bool,
    has_news: bool,
    /// True if the node has left the cluster. Its lease is not renewed, and its writes are discarded.
    has_left: bool,
    /// Keys of the entries that were lost in a wipe and have not been written again.
    remembered: BTreeSet<EntryKey>,
    /// The number of lost entries that was last reported to the agent.
    reported: usize,
}

/// A lease on a node name: its holder and expiry time.
struct Lease {
    holder: NodeId,
    until: Instant,
}

pub(super) struct State {
    pub(super) now: Instant,
    pub(super) traffic: Traffic,
    /// The number of changes that were sent to all agents.
    pub(super) broadcasts: usize,
    pub(super) degradations: Degradations,
    pub(super) reachability: Reachability,
    /// True if the backend tells agents that it reports only their own node's Pods.
    pub(super) reports_own_pods: bool,
    pub(super) writes: VecDeque<(NodeId, Write)>,
    pub(super) barriers: BTreeMap<BarrierId, BTreeMap<NodeId, BarrierAck>>,
    /// The pending barrier of [`tartand::cluster::ClusterBackend::wait_for_all`].
    pub(super) awaited: Option<BarrierId>,
    entries: BTreeMap<EntryKey, Update>,
    pub(super) objects: BTreeMap<EntryKey, Object>,
    leases: BTreeMap<NodeName, Lease>,
    agents: BTreeMap<NodeId, ConnectedAgent>,
}

impl State {
    pub(super) fn new(now: Instant) -> State {
        State {
            now,
            traffic: Traffic::default(),
            broadcasts: 0,
            degradations: Degradations::new(),
            reachability: Reachability::Available,
            reports_own_pods: false,
            writes: VecDeque::new(),
            barriers: BTreeMap::new(),
            awaited: None,
            entries: BTreeMap::new(),
            objects: BTreeMap::new(),
            leases: BTreeMap::new(),
            agents: BTreeMap::new(),
        }
    }

    pub(super) fn connect(&mut self, identity: &Identity, events: EventSink, takes_over: bool) {
        let agent = ConnectedAgent {
            name: identity.name.clone(),
            events,
            takes_over,
            is_synced: false,
            has_news: false,
            has_left: false,
            remembered: BTreeSet::new(),
            reported: 0,
        };
        self.agents.insert(identity.id, agent);
    }

    pub(super) fn disconnect(&mut self, node: &NodeId) {
        self.agents.remove(node);
        self.writes.retain(|(writer, _)| writer != node);
    }

    pub(super) fn entries(&self) -> &BTreeMap<EntryKey, Update> {
        &self.entries
    }

    pub(super) fn blocks_of(&self, node: &NodeId) -> Vec<BlockKey> {
        let blocks = self.entries.iter().filter_map(|(key, update)| match (key, update) {
            (EntryKey::Block(block), Update::Block(.., Some(owner))) if owner == node => Some(block.clone()),
            _ => None,
        });
        blocks.collect()
    }

    /// Sends an agent an event.
    pub(super) fn report(&mut self, node: &NodeId, event: ClusterEvent) {
        if let Some(agent) = self.agents.get_mut(node) {
            agent.has_news |= agent.events.put(event);
            self.traffic.events += 1;
        }
    }

    /// Returns the agents that have received the full state and now receive changes.
    pub(super) fn followers(&self) -> Vec<NodeId> {
        self.agents.iter().filter(|(_, agent)| agent.is_synced).map(|(id, _)| *id).collect()
    }

    fn report_to_all(&mut self, event: impl Fn() -> ClusterEvent) {
        self.broadcasts += 1;
        for node in self.followers() {
            self.report(&node, event());
        }
    }

    /// Writes an entry and notifies all agents. Does nothing if the entry is unchanged, to avoid waking every node.
    pub(super) fn put(&mut self, update: Update) {
        let Some(key) = key_of(&update) else { return };
        if self.entries.get(&key) == Some(&update) {
            return;
        }
        for agent in self.agents.values_mut() {
            agent.remembered.remove(&key);
        }
        self.entries.insert(key, update.clone());
        self.report_to_all(|| ClusterEvent::Update(update.clone()));
    }

    pub(super) fn remove(&mut self, key: &EntryKey) -> bool {
        self.objects.remove(key);
        let is_there = self.entries.remove(key).is_some();
        if is_there {
            self.report_to_all(|| ClusterEvent::Update(deletion_update(key)));
        }
        is_there
    }

    pub(super) fn put_object(&mut self, object: &Object) -> Result<Action, Failure> {
        let invalid = |message: String| Failure { code: FailureCode::Invalid, message };
        let update = Update::from_object(object.clone()).map_err(|error| invalid(error.to_string()))?;
        let key = key_of(&update).ok_or_else(|| invalid("the object has no entry key".into()))?;
        let action = match self.objects.insert(key, object.clone()) {
            Some(old) if old == *object => Action::Unchanged,
            Some(_) => Action::Configured,
            None => Action::Created,
        };
        self.put(update);
        Ok(action)
    }

    pub(super) fn set_reachability(&mut self, reachability: Reachability) {
        self.reachability = reachability.clone();
        match reachability {
            Reachability::Available => self.report_to_all(|| ClusterEvent::Available),
            Reachability::Unavailable(reason) => {
                self.report_to_all(|| ClusterEvent::Unavailable(reason.clone()));
            }
            Reachability::Silent => {}
        }
    }

    /// Returns the nodes that hold an unexpired lease.
    pub(super) fn living(&self) -> BTreeSet<NodeId> {
        self.leases.values().filter(|lease| lease.until > self.now).map(|lease| lease.holder).collect()
    }

    /// Renews or acquires the lease on an agent's node name. Returns true if the agent holds the lease.
    pub(super) fn renew(&mut self, node: &NodeId) -> bool {
        let Some(agent) = self.agents.get_mut(node) else { return false };
        if agent.has_left {
            return false;
        }
        let takes_over = std::mem::take(&mut agent.takes_over);
        let name = agent.name.clone();
        let holder = self.leases.get(&name).filter(|lease| lease.until > self.now).map(|lease| lease.holder);
        if let Some(other) = holder.filter(|holder| holder != node && !takes_over) {
            self.report(node, ClusterEvent::NameLost(format!("node {other} has the name {name}")));
            return false;
        }
        self.leases.insert(name, Lease { holder: *node, until: self.now + LEASE });
        true
    }

    pub(super) fn release_name(&mut self, node: &NodeId) {
        self.leases.retain(|_, lease| lease.holder != *node);
    }

    pub(super) fn note_left(&mut self, node: &NodeId) {
        if let Some(agent) = self.agents.get_mut(node) {
            agent.has_left = true;
        }
    }

    /// Sends the full state to each new agent that can acquire its node name.
    pub(super) fn list_to_new_agents(&mut self) {
        let new = self.agents.iter().filter(|(_, agent)| !agent.is_synced).map(|(id, _)| *id);
        for node in new.collect::<Vec<_>>() {
            if !self.renew(&node) {
                continue;
            }
            for update in self.entries.values().cloned().collect::<Vec<_>>() {
                self.report(&node, ClusterEvent::Update(update));
            }
            self.report_listed(&node, None, Vec::new());
            if let Some(agent) = self.agents.get_mut(&node) {
                agent.is_synced = true;
            }
        }
    }

    /// Sends the events that end a full listing of the state.
    fn report_listed(&mut self, node: &NodeId, remembered: Option<String>, lost: Vec<OwnEntry>) {
        self.report(node, ClusterEvent::Available);
        self.report(node, ClusterEvent::LostEntries(remembered));
        for entry in lost {
            self.report(node, ClusterEvent::Lost(entry));
        }
        self.report(node, ClusterEvent::Unreadable(Vec::new()));
        self.report(node, ClusterEvent::Synced);
    }

    pub(super) fn wipe(&mut self) {
        let lost = std::mem::take(&mut self.entries);
        self.objects.clear();
        self.leases.clear();
        for node in self.followers() {
            if let Some(agent) = self.agents.get_mut(&node) {
                agent.remembered.extend(lost.keys().cloned());
                agent.reported = agent.remembered.len();
            }
            let own = lost.keys().filter_map(|key| match key {
                EntryKey::Node(id) if *id == node => Some(OwnEntry::Node),
                EntryKey::Endpoint(id, key) if *id == node => Some(OwnEntry::Endpoint(key.clone())),
                _ => None,
            });
            self.report_listed(&node, summary(lost.len()), own.collect());
            let restored = lost.iter().filter(|(key, update)| match key {
                EntryKey::Block(_) => matches!(update, Update::Block(.., Some(owner)) if *owner == node),
                key => matches!(key, EntryKey::Object(ObjectKey { kind: ObjectKind::ClusterNetwork, .. })),
            });
            let restored = restored.map(|(_, update)| update.clone()).collect();
            self.writes.push_back((node, Write::Restore(restored)));
        }
    }

    /// Reports the number of lost entries that are still missing to each agent for which it has changed.
    pub(super) fn report_remembered(&mut self) {
        for node in self.followers() {
            let Some(agent) = self.agents.get_mut(&node) else { continue };
            let count = agent.remembered.len();
            if std::mem::replace(&mut agent.reported, count) != count {
                self.report(&node, ClusterEvent::LostEntries(summary(count)));
            }
        }
    }

    pub(super) fn take_news(&mut self, node: &NodeId) -> bool {
        self.agents.get_mut(node).is_some_and(|agent| std::mem::take(&mut agent.has_news))
    }
}

fn summary(count: usize) -> Option<String> {
    (count > 0).then(|| format!("the cluster's state was wiped; {count} entries are known from memory only"))
}
