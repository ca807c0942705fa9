//! Services: this node's view of them, and the changes that make its decisions outdated.
//!
//! In Kubernetes, Services and EndpointSlices arrive as updates. Elsewhere, [`definitions`] derives them from stored objects
//! and from the labels of containers.

pub(crate) mod choice;
pub(crate) mod definitions;
mod members;
pub(crate) mod node;
pub(crate) mod reach;
mod replies;
pub(crate) mod routes;
mod selection;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;

use tartan_dataplane::services::Options;
use tartan_model::{Cidr, IfName, NodeId, ObjectName, Protocol};
use tartan_objects::object::PolicyObjectKind;
use tartan_services::{EndpointSlice, Readiness, Service, ServiceProxy};

use crate::{Effects, Scope, Update, World};
use definitions::Derived;
use node::Shared;
pub(crate) use reach::has_services;

/// The agent's settings for Services.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceSettings {
    /// The ranges in which this node's addresses have node ports. `None` selects the default.
    pub node_port_ranges: Option<Vec<Cidr>>,
    /// The ranges that `externalIPs` must be in. `None` allows any address.
    pub external_ip_ranges: Option<Vec<Cidr>>,
    /// Maximum number of ARP frames, and of NDP frames, that the election sends in a second. `None` selects the default.
    pub arp_rate_limit: Option<NonZeroU16>,
}

/// A change of the inputs that only Services have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceUpdate {
    Settings(ServiceSettings),
    /// A Service of Kubernetes, or its deletion.
    Service(ObjectName, Option<Arc<Service>>),
    /// An EndpointSlice of Kubernetes with its name, or its deletion.
    Slice(String, Option<Arc<EndpointSlice>>),
    /// All Services and EndpointSlices of Kubernetes have arrived.
    Listed,
    /// The node ports that other programs of this node use.
    BusyPorts(BTreeSet<(Protocol, u16)>),
    /// The peers that do not answer probes.
    SilentPeers(BTreeSet<NodeId>),
    /// Whether Kubernetes is about to remove this node.
    Draining(bool),
    /// Whether the kernel has the table for Services.
    Loaded(bool),
    /// Whether kube-proxy also runs on this node.
    OtherProxy(bool),
    /// The LoadBalancer addresses on this node's links for which no other host than a node answers.
    Uncontested(BTreeSet<IpAddr>),
}

/// The addresses of one Service that attract traffic from outside to this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Exposed {
    /// All addresses, if only nodes with an endpoint accept that traffic, and this node has one.
    pub(crate) local: BTreeSet<IpAddr>,
    /// The LoadBalancer addresses, if all nodes accept it and the Service has an endpoint.
    pub(crate) anywhere: BTreeSet<IpAddr>,
    /// The LoadBalancer addresses, if only other nodes accept it.
    pub(crate) elsewhere: BTreeSet<IpAddr>,
}

/// The results that the next batch must recompute.
#[derive(Debug, Clone, Default)]
struct Stale {
    node: bool,
    definitions: bool,
}

#[derive(Debug, Clone, Default)]
pub struct Services {
    proxy: ServiceProxy,
    settings: ServiceSettings,
    is_listed: bool,
    is_draining: bool,
    is_loaded: bool,
    has_other_proxy: bool,
    busy_ports: BTreeSet<(Protocol, u16)>,
    silent: BTreeSet<NodeId>,
    silent_names: BTreeSet<String>,
    uncontested: BTreeSet<IpAddr>,
    /// False if there is certainly no stored Service and no container that declares one.
    may_have_definitions: bool,
    derived: Derived,
    shared: Shared,
    table: Option<Options>,
    /// An entry for each Service of type LoadBalancer, and for each other Service that has something to announce.
    exposed: BTreeMap<ObjectName, Exposed>,
    stale: Stale,
    /// True while the update of a node is applied. It matters only if it has effects, which a health report does not.
    is_node_update: bool,
}

impl Services {
    pub fn proxy(&self) -> &ServiceProxy {
        &self.proxy
    }

    /// Returns the settings of this node's table for Services, or `None` if it needs no table.
    pub fn table(&self) -> Option<&Options> {
        self.table.as_ref()
    }

    pub fn settings(&self) -> &ServiceSettings {
        &self.settings
    }

    pub fn uncontested(&self) -> &BTreeSet<IpAddr> {
        &self.uncontested
    }

    /// Returns the interfaces through which the replies of Services are routed.
    pub(crate) fn reply_links(&self) -> &[IfName] {
        if self.table.is_some() { &self.shared.replies.links } else { &[] }
    }

    pub fn silent_peers(&self) -> &BTreeSet<NodeId> {
        &self.silent
    }

    pub fn is_draining(&self) -> bool {
        self.is_draining
    }

    pub fn has_other_proxy(&self) -> bool {
        self.has_other_proxy
    }

    pub fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    /// Returns a Service, unless this node has no table for Services.
    pub(crate) fn served(&self, name: &ObjectName) -> Option<&Service> {
        if self.table.is_some() { self.proxy.catalog().service(name) } else { None }
    }

    pub(crate) fn derived(&self) -> &Derived {
        &self.derived
    }

    pub(crate) fn exposed(&self) -> impl Iterator<Item = &Exposed> {
        self.exposed.values()
    }

    pub(crate) fn scopes(&self) -> impl Iterator<Item = Scope> {
        self.proxy
            .catalog()
            .services()
            .map(|service| Scope::Service(service.name.clone()))
            .chain([Scope::Services])
    }

    /// Applies an update. The end of the batch finds the affected Services, so the result only makes sure that one follows.
    pub(crate) fn apply(&mut self, update: ServiceUpdate) -> Option<Scope> {
        let concerns_node = !matches!(update, ServiceUpdate::Service(..) | ServiceUpdate::Slice(..));
        self.stale.node |= concerns_node;
        match update {
            ServiceUpdate::Service(name, service) => self.proxy.set_service(&name, service),
            ServiceUpdate::Slice(name, slice) => self.proxy.set_slice(&name, slice),
            ServiceUpdate::Draining(is_draining) => self.is_draining = is_draining,
            ServiceUpdate::Loaded(is_loaded) => {
                self.is_loaded = is_loaded;
                return Some(Scope::Node);
            }
            ServiceUpdate::Uncontested(addresses) => self.uncontested = addresses,
            ServiceUpdate::Settings(settings) => self.settings = settings,
            ServiceUpdate::OtherProxy(runs) => self.has_other_proxy = runs,
            ServiceUpdate::Listed => self.is_listed = true,
            ServiceUpdate::BusyPorts(ports) => self.busy_ports = ports,
            ServiceUpdate::SilentPeers(peers) => self.silent = peers,
        }
        concerns_node.then_some(Scope::Services)
    }

    /// Makes the next batch recompute everything. Tests use this to show that the other methods miss no change.
    pub fn mark_all_stale(&mut self) {
        self.may_have_definitions = true;
        self.stale = Stale { node: true, definitions: true };
    }

    /// Notes an update of another part of the World, before it is applied.
    pub(crate) fn note_update(&mut self, update: &Update) {
        let declares = |it: &tartan_objects::endpoint::PublishedEndpoint| {
            it.role.as_ref().is_some_and(|it| it.declares_service())
        };
        self.may_have_definitions |= match update {
            Update::PolicyObject(PolicyObjectKind::Service, ..)
            | Update::Role(..)
            | Update::RestoredEndpoint(_) => true,
            Update::Attach(attach) => attach.container.as_ref().is_some_and(|it| it.role.declares_service()),
            Update::Endpoint(.., published) => published.iter().any(declares),
            Update::Endpoints(_, all) => all.values().any(declares),
            _ => false,
        };
        self.stale.node |= matches!(update, Update::ServiceRanges(_) | Update::GossipsAt(_));
        self.is_node_update = matches!(update, Update::Node(..));
        self.stale.definitions |=
            !matches!(update, Update::PathState(..) | Update::Services(_) | Update::Policy(..))
                || matches!(update, Update::Services(ServiceUpdate::SilentPeers(_)));
    }

    /// Notes the scopes that another part of the World has made dirty, and adds the one that lists local pods.
    pub(crate) fn note_effects(&mut self, mut effects: Effects) -> Effects {
        let has_peer_changed = self.is_node_update && !effects.dirty.is_empty();
        self.is_node_update = false;
        if has_peer_changed || effects.dirty.contains(&Scope::Node) {
            self.stale.node = true;
        }
        if self.table.is_some() && effects.dirty.iter().any(|scope| matches!(scope, Scope::Endpoint(_))) {
            effects.dirty.insert(Scope::Services);
        }
        effects
    }

    /// Updates the addresses by which a Service attracts traffic. Returns true if they have changed.
    fn expose(&mut self, name: &ObjectName) -> bool {
        let old = self.exposed.remove(name).unwrap_or_default();
        let catalog = self.proxy.catalog();
        let Some(service) = catalog.service(name) else { return old != Exposed::default() };
        let mut exposed = Exposed::default();
        if !service.spec.is_externally_local() {
            // Another site may announce the same address, and can take over.
            let is_served = |address: &IpAddr| {
                let mut endpoints =
                    catalog.endpoints(name).filter(|it| it.readiness <= Readiness::Terminating);
                endpoints.any(|endpoint| endpoint.address.is_ipv4() == address.is_ipv4())
            };
            exposed.anywhere.extend(service.load_balancer_addresses().filter(is_served));
        } else if catalog.endpoints(name).any(|endpoint| endpoint.is_ready_on(&self.proxy.settings().node)) {
            exposed.local = service.addresses();
        } else if catalog.endpoints(name).any(|endpoint| endpoint.readiness == Readiness::Ready) {
            exposed.elsewhere.extend(service.load_balancer_addresses());
        }
        for addresses in [&mut exposed.anywhere, &mut exposed.local] {
            addresses.retain(|address| self.proxy.may_announce(service, *address));
        }
        let has_changed = old != exposed;
        if service.spec.is_load_balancer() || exposed != Exposed::default() {
            self.exposed.insert(name.clone(), exposed);
        }
        has_changed
    }

    /// Returns true if nothing is left of any Service.
    fn is_empty(&self) -> bool {
        self.proxy.catalog().services().next().is_none()
            && self.derived == Derived::default()
            && self.table.is_none()
    }
}

/// Ends a batch of updates, and returns the scopes that it has made dirty.
pub(crate) fn finish_batch(world: &mut World) -> BTreeSet<Scope> {
    let mut dirty = BTreeSet::new();
    let is_kubernetes = world.workloads.reports_own_pods();
    let is_wanted = has_services(world) && (is_kubernetes || world.services.may_have_definitions);
    // A node without Services postpones the work until the first one appears.
    let mut stale = Stale::default();
    if is_wanted || !world.services.is_empty() {
        stale = mem::take(&mut world.services.stale);
    }
    if stale.node {
        refresh_nodes(world);
        // The candidates for announcing an address depend on all nodes.
        dirty.extend(world.services.exposed.keys().cloned().map(Scope::Service));
    }
    if stale.definitions && !is_kubernetes && definitions::refresh(world) {
        dirty.insert(Scope::Services);
    }
    let changed = world.services.proxy.take_changed();
    // Outside Kubernetes, the routes lead to the addresses of single Services.
    if stale.node || !is_kubernetes && !changed.is_empty() {
        let shared = node::shared(world);
        if shared.replies.links != world.services.shared.replies.links {
            dirty.insert(Scope::Node);
        }
        if shared.replies != world.services.shared.replies {
            let external =
                world.services.proxy.catalog().services().filter(|it| it.external_ips().next().is_some());
            dirty.extend(external.map(|service| Scope::Service(service.name.clone())));
        }
        world.services.shared = shared;
        dirty.insert(Scope::Services);
    }
    let table = desired_table(world);
    let services = &mut world.services;
    for name in changed {
        if services.expose(&name) {
            // The node's scope stands for its BGP speaker.
            dirty.insert(Scope::Node);
        }
        dirty.insert(Scope::Service(name));
    }
    if table.is_some() != services.table.is_some() {
        dirty.extend(services.scopes());
    }
    if services.table != table {
        services.table = table;
        dirty.insert(Scope::Node);
    }
    if !is_kubernetes && dirty.contains(&Scope::Services) {
        let routed = world.workloads.interfaces().filter(|it| routes::needs_routes(it));
        dirty.extend(routed.map(|endpoint| Scope::Endpoint(endpoint.key.clone())));
    }
    dirty
}

/// Passes this node's settings and the names of the silent nodes to the proxy.
fn refresh_nodes(world: &mut World) {
    let settings = node::settings(world);
    let silent: BTreeSet<String> =
        world.services.silent.iter().map(|peer| world.peers.name_of(peer)).collect();
    let services = &mut world.services;
    services.proxy.set_settings(settings);
    for node in silent.symmetric_difference(&services.silent_names) {
        services.proxy.set_silent(node, silent.contains(node));
    }
    services.silent_names = silent;
}

fn desired_table(world: &World) -> Option<Options> {
    if !has_services(world) || !world.local.is_ready() {
        return None;
    }
    let services = &world.services;
    let is_needed =
        if world.workloads.reports_own_pods() { services.is_listed } else { services.proxy.has_frontends() };
    if !is_needed {
        return None;
    }
    Some(Options {
        timeouts: services.proxy.timeouts().to_vec(),
        has_loopback: services.shared.allows_loopback() && services.proxy.node_ports().next().is_some(),
    })
}
