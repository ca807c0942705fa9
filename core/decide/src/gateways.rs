//! Egress gateways: the objects with their candidates, the pods that they select, and the changes that make these outdated.
//!
//! Everything is derived at the end of a batch. Decisions read only the derived state.

pub(crate) mod choice;
pub(crate) mod class;
pub(crate) mod conflicts;
pub(crate) mod objects;
pub(crate) mod selection;
mod steering;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{AttachmentKey, Cidr, Endpoint, Name, NodeId};

use crate::maps::{assign, put};
use crate::{Effects, Scope, ServiceUpdate, Update, World};
use class::{Class, Translation};
use objects::{Catalog, Gateway};
pub(crate) use steering::Steering;

/// A change of the inputs that only egress gateways have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GatewayUpdate {
    /// The active node of each EgressGateway that has one.
    Elected(BTreeMap<Name, NodeId>),
    /// Whether the kernel has the table for egress gateways.
    Loaded(bool),
    /// The translations of local pods that a previous agent has left in the kernel.
    Restored(Vec<(IpAddr, Translation)>),
    /// The conntrack entries of this many [former translations](Gateways::former) are deleted.
    Swept(usize),
}

/// The part of the table that concerns one other node.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RemoteNode {
    addresses: Vec<IpAddr>,
    /// The addresses of the pods for one of whose gateways this node is a candidate.
    pods: BTreeMap<IpAddr, Arc<Class>>,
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
    /// The classes by the indexes of their gateways.
    classes: BTreeMap<Vec<usize>, Arc<Class>>,
    /// The selected interfaces of this node.
    local: BTreeMap<AttachmentKey, Arc<Class>>,
    /// The translation of each selected address of this node's pods.
    translations: BTreeMap<IpAddr, Translation>,
    former: Vec<(IpAddr, Translation)>,
    /// The translations of a previous agent, until this one knows the cluster.
    restored: Vec<(IpAddr, Translation)>,
    remote: BTreeMap<NodeId, RemoteNode>,
    steering: Steering,
    reassignments: u64,
    node_address_changes: u64,
    /// The number of entries in `former` that the end of the batch removes.
    swept: usize,
    stale: Stale,
    /// True while the update of a node is applied. It matters only if it has effects, which a health report does not.
    is_node_update: bool,
}

impl Gateways {
    /// Returns true if this node needs the table for egress gateways.
    pub fn is_active(&self) -> bool {
        !self.catalog.gateways.is_empty() || !self.former.is_empty()
    }

    pub fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    /// Returns true if this node's routes choose the source address of a gateway.
    pub fn depends_on_routes(&self) -> bool {
        self.all().iter().any(|gateway| gateway.spec.addresses.is_empty() && !gateway.sources.is_empty())
    }

    pub fn elected(&self) -> &BTreeMap<Name, NodeId> {
        &self.elected
    }

    /// Returns a number that changes whenever the source address of another node's pod may have changed.
    pub fn reassignments(&self) -> u64 {
        self.reassignments
    }

    /// Returns a number that changes whenever another node gains or loses an address.
    pub fn node_address_changes(&self) -> u64 {
        self.node_address_changes
    }

    /// Returns the addresses of the other nodes.
    pub fn node_addresses(&self) -> BTreeSet<IpAddr> {
        self.remote.values().flat_map(|node| &node.addresses).copied().collect()
    }

    pub fn translations(&self) -> &BTreeMap<IpAddr, Translation> {
        &self.translations
    }

    /// Returns the previous translations of local pods that conntrack entries may still have, oldest first.
    pub fn former(&self) -> &[(IpAddr, Translation)] {
        &self.former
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

    /// Returns the gateways that select an interface of this node, if there are any.
    pub(crate) fn of_interface(&self, key: &AttachmentKey) -> Option<&Arc<Class>> {
        self.local.get(key)
    }

    /// Returns the selected destinations of a local interface, or `None` if this node has no table.
    pub(crate) fn destinations_of(&self, key: &AttachmentKey) -> Option<Arc<[Cidr]>> {
        if !self.is_active() {
            return None;
        }
        Some(self.of_interface(key).map(|class| class.destinations.clone()).unwrap_or_default())
    }

    /// Returns the addresses of other nodes' pods for one of whose gateways this node is a candidate.
    pub(crate) fn remote_pods(&self) -> impl Iterator<Item = (&IpAddr, &Arc<Class>)> {
        self.remote.values().flat_map(|node| &node.pods)
    }

    fn class(&mut self, indexes: Vec<usize>) -> Arc<Class> {
        let gateways = &self.catalog.gateways;
        self.classes
            .entry(indexes)
            .or_insert_with_key(|indexes| Arc::new(Class::new(gateways, indexes)))
            .clone()
    }

    pub(crate) fn scopes(&self) -> impl Iterator<Item = Scope> {
        self.remote.keys().copied().map(Scope::GatewayClients).chain([Scope::Gateways])
    }

    /// Replaces the translations of local pods, and keeps the previous ones that the kernel has used. `pods` has all addresses.
    fn set_translations(&mut self, translations: BTreeMap<IpAddr, Translation>, pods: &BTreeSet<IpAddr>) {
        self.former.drain(..mem::take(&mut self.swept).min(self.former.len()));
        let previous = mem::replace(&mut self.translations, translations);
        for (pod, old) in previous.into_iter().chain(mem::take(&mut self.restored)) {
            if self.is_loaded && pods.contains(&pod) && self.translations.get(&pod) != Some(&old) {
                self.former.push((pod, old));
            }
        }
    }

    /// Applies an update. The end of the batch finds its effects, so the result only makes sure that one follows.
    pub(crate) fn apply(&mut self, update: GatewayUpdate) -> Scope {
        match update {
            GatewayUpdate::Elected(elected) => self.elected = elected,
            GatewayUpdate::Loaded(is_loaded) => self.is_loaded = is_loaded,
            GatewayUpdate::Restored(translations) => self.restored = translations,
            GatewayUpdate::Swept(count) => self.swept = count,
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
            Update::Services(ServiceUpdate::Service(..)) => {
                self.stale.catalog |= self.catalog.depends_on_services;
                return;
            }
            Update::Services(ServiceUpdate::Slice(..)) => return,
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
    let has_work = world.objects.has_gateways() || !world.gateways.restored.is_empty();
    if !was_active && (!has_work || !world.local.is_ready()) {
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
            world.gateways.classes.clear();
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
    if !world.gateways.is_active() {
        world.gateways.remote.clear();
    }
    dirty
}

/// Selects the pods of another node again. Returns true if the result has changed.
fn refresh_remote(world: &mut World, id: NodeId) -> bool {
    let mut new = None;
    if let Some(node) = world.peers.get(&id)
        && id != world.local.id()
    {
        let addresses = node.host_addresses().collect();
        let served = selection::served_on(world, id).into_iter();
        let pods = served.map(|(pod, indexes)| (pod, world.gateways.class(indexes))).collect();
        new = Some(RemoteNode { addresses, pods });
    }
    let gateways = &mut world.gateways;
    if let (Some(old), Some(new)) = (gateways.remote.get(&id), &new)
        && old.pods.iter().any(|(pod, class)| new.pods.get(pod).is_some_and(|other| other != class))
    {
        gateways.reassignments += 1;
    }
    if gateways.remote.get(&id).map(|old| &old.addresses) != new.as_ref().map(|new| &new.addresses) {
        gateways.node_address_changes += 1;
    }
    put(&mut gateways.remote, id, new)
}

/// Selects this node's pods again, and chooses their ways out.
fn refresh_local(world: &mut World, dirty: &mut BTreeSet<Scope>) {
    let select =
        |it: &Endpoint| (it.key.clone(), it.addresses.clone(), selection::of_local(world, it).collect());
    let selections: Vec<(AttachmentKey, Vec<IpAddr>, Vec<usize>)> =
        world.workloads.interfaces().map(select).collect();
    let own = world.local.id();
    let gateways = &mut world.gateways;
    let mut local = BTreeMap::new();
    let mut by_class: BTreeMap<&[usize], Translation> = BTreeMap::new();
    let mut translations = BTreeMap::new();
    for (key, addresses, indexes) in &selections {
        let class = (!indexes.is_empty()).then(|| gateways.class(indexes.clone()));
        if class.as_ref() != gateways.local.get(key) {
            dirty.insert(Scope::Endpoint(key.clone()));
        }
        let Some(class) = class else { continue };
        let translation = by_class.entry(indexes).or_insert_with(|| {
            Translation::new(gateways.all(), &class.shares, |gateway| gateways.active(gateway) == Some(own))
        });
        translations.extend(addresses.iter().map(|address| (*address, translation.clone())));
        local.insert(key.clone(), class);
    }
    gateways.local = local;
    gateways.set_translations(translations, &selections.iter().flat_map(|it| &it.1).copied().collect());
    let steering = Steering::new(world);
    if (&steering.announced, &steering.links)
        != (&world.gateways.steering.announced, &world.gateways.steering.links)
    {
        // The node's scope also stands for its BGP speaker.
        dirty.insert(Scope::Node);
    }
    if steering.on_interfaces != world.gateways.steering.on_interfaces {
        dirty.extend([Scope::Node, Scope::Services]);
    }
    if assign(&mut world.gateways.steering, steering) {
        dirty.insert(Scope::Gateways);
    }
}
