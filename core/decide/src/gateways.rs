//! Egress gateways: the objects with their candidates, the pods that they select, and the changes that make these outdated.
//!
//! Everything is derived at the end of a batch. Decisions read only the derived state.

pub(crate) mod choice;
pub(crate) mod objects;
pub(crate) mod selection;
mod steering;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{AttachmentKey, Cidr, Name, NodeId};

use crate::maps::{assign, put};
use crate::{Effects, Scope, ServiceUpdate, Update, World};
use objects::{Catalog, Gateway};
pub(crate) use steering::Steering;

/// A change of the inputs that only egress gateways have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GatewayUpdate {
    /// The active node of each EgressGateway that has one.
    Elected(BTreeMap<Name, NodeId>),
    /// Whether the kernel has the table for egress gateways.
    Loaded(bool),
}

/// The part of the table that concerns one other node.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RemoteNode {
    addresses: Vec<IpAddr>,
    /// The addresses of the pods for whose gateway this node is a candidate, each with the gateway's index.
    pods: BTreeMap<IpAddr, usize>,
}

/// The results that the next batch must recompute.
#[derive(Debug, Clone, Default)]
struct Stale {
    catalog: bool,
    local: bool,
    all_nodes: bool,
    nodes: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, Default)]
pub struct Gateways {
    elected: BTreeMap<Name, NodeId>,
    is_loaded: bool,
    catalog: Catalog,
    /// The selected interfaces of this node, each with the index of its gateway.
    local: BTreeMap<AttachmentKey, usize>,
    remote: BTreeMap<NodeId, RemoteNode>,
    steering: Steering,
    reassignments: u64,
    stale: Stale,
    /// True while the update of a node is applied. It matters only if it has effects, which a health report does not.
    is_node_update: bool,
}

impl Gateways {
    /// Returns true if this node needs the table for egress gateways.
    pub fn is_active(&self) -> bool {
        !self.catalog.gateways.is_empty()
    }

    pub fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    pub fn elected(&self) -> &BTreeMap<Name, NodeId> {
        &self.elected
    }

    /// Returns a number that changes whenever the source address of another node's pod may have changed.
    pub fn reassignments(&self) -> u64 {
        self.reassignments
    }

    /// Returns the gateways in the order of their names, which is their precedence.
    pub(crate) fn all(&self) -> &[Gateway] {
        &self.catalog.gateways
    }

    /// Returns the pod ranges, which are never steered.
    pub(crate) fn pools(&self) -> &[Cidr] {
        &self.catalog.pools
    }

    pub(crate) fn steering(&self) -> &Steering {
        &self.steering
    }

    /// Returns the active node of a gateway.
    pub(crate) fn active(&self, gateway: &Gateway) -> Option<NodeId> {
        let node = *self.elected.get(&gateway.name)?;
        if gateway.candidates.contains(&node) { Some(node) } else { None }
    }

    /// Returns the gateway that selects an interface of this node.
    pub(crate) fn of_interface(&self, key: &AttachmentKey) -> Option<&Gateway> {
        self.all().get(*self.local.get(key)?)
    }

    /// Returns the selected destinations of a local interface, or `None` if this node has no table.
    pub(crate) fn destinations_of(&self, key: &AttachmentKey) -> Option<Arc<[Cidr]>> {
        if !self.is_active() {
            return None;
        }
        Some(self.of_interface(key).map(|gateway| gateway.destinations.clone()).unwrap_or_default())
    }

    /// Returns the addresses of other nodes' pods for whose gateway this node is a candidate.
    pub(crate) fn remote_pods(&self) -> impl Iterator<Item = (IpAddr, &Gateway)> {
        self.remote.values().flat_map(|node| self.pods_of(node))
    }

    fn pods_of<'a>(&'a self, node: &'a RemoteNode) -> impl Iterator<Item = (IpAddr, &'a Gateway)> {
        node.pods.iter().filter_map(|(address, index)| Some((*address, self.all().get(*index)?)))
    }

    pub(crate) fn scopes(&self) -> impl Iterator<Item = Scope> {
        self.remote.keys().copied().map(Scope::GatewayClients).chain([Scope::Gateways])
    }

    /// Applies an update. The end of the batch finds its effects, so the result only makes sure that one follows.
    pub(crate) fn apply(&mut self, update: GatewayUpdate) -> Scope {
        match update {
            GatewayUpdate::Elected(elected) => self.elected = elected,
            GatewayUpdate::Loaded(is_loaded) => self.is_loaded = is_loaded,
        }
        Scope::Gateways
    }

    /// Makes the next batch recompute everything.
    pub fn mark_all_stale(&mut self) {
        self.stale = Stale { catalog: true, local: true, all_nodes: true, nodes: BTreeSet::new() };
    }

    /// Notes an update before it is applied. `has_all_pods` is true if Pod objects also describe other nodes' pods.
    pub(crate) fn note_update(&mut self, update: &Update, has_all_pods: bool) {
        self.is_node_update = matches!(update, Update::Node(..));
        match update {
            Update::Endpoint(node, ..) | Update::Endpoints(node, _) => {
                self.stale.nodes.insert(*node);
                return;
            }
            Update::Services(ServiceUpdate::Service(..) | ServiceUpdate::Slice(..)) => return,
            Update::Namespace(..) | Update::ReportsOwnPods => self.stale.all_nodes = true,
            Update::Pod(..) => self.stale.all_nodes |= has_all_pods,
            Update::ServiceRanges(_) | Update::Services(_) => self.stale.catalog = true,
            _ => {}
        }
        self.stale.local = true;
    }

    /// Notes the scopes that another part of the World has made dirty.
    pub(crate) fn note_effects(&mut self, effects: &Effects) {
        self.stale.catalog |= mem::take(&mut self.is_node_update) && !effects.dirty.is_empty();
        for scope in &effects.dirty {
            match scope {
                Scope::Node => self.stale.catalog = true,
                Scope::Peer(node) => drop(self.stale.nodes.insert(*node)),
                _ => {}
            }
        }
    }
}

/// Ends a batch of updates, and returns the scopes that it has made dirty.
pub(crate) fn finish_batch(world: &mut World) -> BTreeSet<Scope> {
    let was_active = world.gateways.is_active();
    if !was_active && (!world.objects.has_gateways() || !world.local.is_ready()) {
        world.gateways.mark_all_stale();
        return BTreeSet::new();
    }
    let mut stale = mem::take(&mut world.gateways.stale);
    let mut dirty = BTreeSet::new();
    if stale.catalog {
        let catalog = Catalog::new(world);
        if catalog.gateways != world.gateways.catalog.gateways {
            // The indexes of the gateways may have changed too.
            stale.all_nodes = true;
            world.gateways.reassignments += 1;
            dirty.extend(world.gateways.scopes());
            dirty.extend(world.gateways.local.keys().cloned().map(Scope::Endpoint));
        }
        world.gateways.catalog = catalog;
    }
    if stale.all_nodes {
        stale.nodes.extend(world.gateways.remote.keys());
        stale.nodes.extend(world.peers.iter().map(|node| node.id));
    }
    for node in stale.nodes.iter().copied() {
        if refresh_remote(world, node) {
            dirty.insert(Scope::GatewayClients(node));
        }
    }
    if stale.local || stale.catalog || stale.all_nodes {
        refresh_local(world, &mut dirty);
    }
    if was_active != world.gateways.is_active() {
        dirty.extend(world.scopes());
    }
    dirty
}

/// Selects the pods of another node again. Returns true if the result has changed.
fn refresh_remote(world: &mut World, id: NodeId) -> bool {
    let mut new = None;
    if let Some(node) = world.peers.get(&id)
        && id != world.local.id()
        && world.gateways.is_active()
    {
        new = Some(RemoteNode {
            addresses: node.all_addresses().collect(),
            pods: selection::served_on(world, id),
        });
    }
    let gateways = &mut world.gateways;
    if let (Some(old), Some(new)) = (gateways.remote.get(&id), &new)
        && old.pods.iter().any(|(pod, index)| new.pods.get(pod).is_some_and(|other| other != index))
    {
        gateways.reassignments += 1;
    }
    put(&mut gateways.remote, id, new)
}

/// Selects this node's pods again, and chooses their ways out.
fn refresh_local(world: &mut World, dirty: &mut BTreeSet<Scope>) {
    let mut local = BTreeMap::new();
    for endpoint in world.workloads.interfaces() {
        let index = selection::of_local(world, endpoint).next();
        if index != world.gateways.local.get(&endpoint.key).copied() {
            dirty.insert(Scope::Endpoint(endpoint.key.clone()));
        }
        local.extend(index.map(|index| (endpoint.key.clone(), index)));
    }
    world.gateways.local = local;
    let steering = Steering::new(world);
    if steering.announced != world.gateways.steering.announced {
        // The node's scope stands for its BGP speaker.
        dirty.insert(Scope::Node);
    }
    if assign(&mut world.gateways.steering, steering) {
        dirty.insert(Scope::Gateways);
    }
}
