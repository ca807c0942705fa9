//! What the cluster keeps, and how agents learn of it.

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

use super::entry::{absence, key_of};
use super::{LEASE, Traffic};

/// Whether the cluster's state can be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Reachability {
    Available,
    Unavailable(String),
    /// It neither answers nor refuses.
    Silent,
}

/// Something that an agent's backend writes.
#[allow(clippy::large_enum_variant, reason = "most messages are commands")]
pub(super) enum Write {
    Command(ClusterCommand),
    /// What the cluster has lost, unless another node was quicker.
    Restore(Vec<Update>),
}

/// An agent as the cluster knows it.
struct Listener {
    name: NodeName,
    events: EventSink,
    takes_over: bool,
    /// It was sent everything, and is sent what changes.
    is_synced: bool,
    has_news: bool,
    /// It is out of the cluster: its name is not renewed, and nothing of it is written.
    has_left: bool,
    /// What the cluster has lost since, and nobody has written again.
    remembered: BTreeSet<EntryKey>,
    /// How many of these the agent was told of.
    reported: usize,
}

/// Who holds a node's name, and until when.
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
    /// Agents are told that they hear of their own Pods only.
    pub(super) reports_own_pods: bool,
    pub(super) writes: VecDeque<(NodeId, Write)>,
    pub(super) barriers: BTreeMap<BarrierId, BTreeMap<NodeId, BarrierAck>>,
    /// The barrier that [`tartand::cluster::ClusterBackend::wait_for_all`] asks for.
    pub(super) awaited: Option<BarrierId>,
    entries: BTreeMap<EntryKey, Update>,
    pub(super) objects: BTreeMap<EntryKey, Object>,
    leases: BTreeMap<NodeName, Lease>,
    agents: BTreeMap<NodeId, Listener>,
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
        let agent = Listener {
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

    /// The agents that follow what changes.
    pub(super) fn followers(&self) -> Vec<NodeId> {
        self.agents.iter().filter(|(_, agent)| agent.is_synced).map(|(id, _)| *id).collect()
    }

    fn report_to_all(&mut self, event: impl Fn() -> ClusterEvent) {
        self.broadcasts += 1;
        for node in self.followers() {
            self.report(&node, event());
        }
    }

    /// Writes an entry, unless it is there as it is: the same again would wake every node for nothing.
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
            self.report_to_all(|| ClusterEvent::Update(absence(key)));
        }
        is_there
    }

    pub(super) fn put_object(&mut self, object: &Object) -> Result<Action, Failure> {
        let invalid = |message: String| Failure { code: FailureCode::Invalid, message };
        let update = Update::from_object(object.clone()).map_err(|error| invalid(error.to_string()))?;
        let key = key_of(&update).ok_or_else(|| invalid("it is no entry".into()))?;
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

    /// The nodes whose agents live.
    pub(super) fn living(&self) -> BTreeSet<NodeId> {
        self.leases.values().filter(|lease| lease.until > self.now).map(|lease| lease.holder).collect()
    }

    /// Renews the lease on an agent's name, or takes it; returns whether it has it.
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

    /// Sends agents everything that are new and have their names.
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

    /// What follows the entries of a listing.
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

    /// Tells agents how much of what the cluster has lost is still missing, where that has changed.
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
