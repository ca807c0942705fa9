//! Feeds policies and endpoints to the policy compiler, and translates its changes into scopes to decide again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{AttachmentKey, Cidr, Name, NodeId, ObjectName, PodName, PolicyName, ServiceAccountName};
use tartan_objects::istio::has_proxy;
use tartan_objects::istio::routes::{MeshRoute, RouteKey};
use tartan_objects::label::texts;
use tartan_objects::network::Network;
use tartan_objects::object::{ObjectKind, PolicyObject, PolicyObjectKind};
use tartan_objects::policy::NetworkPolicy;
use tartan_objects::service::Backend;
use tartan_policy::form::NamedPort;
use tartan_policy::{CacheInvalidation, Changes, Engine, Rulebook};

use crate::maps::{Interner, assign, put};
use crate::policy::aliases::Aliases;
use crate::policy::endpoints::{EndpointId, pod_of};
use crate::policy::hosts::HostEndpoints;
use crate::policy::inputs::PolicyInputs;
use crate::policy::proxies::Proxies;
use crate::policy::{endpoints, failsafe, host_links, warnings};
use crate::{Condition, Effects, LocalNode, Networks, Record, Scope};

/// The state of network policy. Methods that return scopes return those whose rows have to be decided again.
#[derive(Debug, Clone)]
pub struct PolicyState {
    local: NodeId,
    /// The policy compiler, with all policy objects.
    rulebook: Rulebook<EndpointId>,
    /// The Kubernetes NetworkPolicies, kept to report where each was written.
    policies: BTreeMap<PolicyName, Arc<NetworkPolicy>>,
    /// The number of network policies of the other kinds, including staged ones.
    other_policies: usize,
    /// The interfaces of each pod whose Pod object can reach this agent. In Kubernetes, that excludes the pods of other nodes.
    by_pod: BTreeMap<PodName, Vec<EndpointId>>,
    ports: Interner<Arc<[NamedPort]>>,
    aliases: Aliases,
    hosts: HostEndpoints,
    proxies: Proxies,
    /// Probable mistakes in the policies, for `tartan status`.
    warnings: Vec<Condition>,
    are_warnings_stale: bool,
    /// The nodes' labels or addresses may have changed, or whether a rule selects nodes.
    are_nodes_stale: bool,
    /// The kernel marks each accepted connection with this counter, and evaluates the connection again when the counter
    /// changes.
    epoch: u64,
    /// True if a verdict may have changed in this batch of updates, so that a new epoch has to begin.
    needs_new_epoch: bool,
}

impl PolicyState {
    pub(crate) fn new(local: NodeId) -> PolicyState {
        PolicyState {
            local,
            rulebook: Rulebook::default(),
            policies: BTreeMap::new(),
            other_policies: 0,
            by_pod: BTreeMap::new(),
            ports: Interner::default(),
            aliases: Aliases::default(),
            hosts: HostEndpoints::default(),
            proxies: Proxies::default(),
            warnings: Vec::new(),
            are_warnings_stale: false,
            are_nodes_stale: false,
            epoch: 0,
            needs_new_epoch: false,
        }
    }

    /// Returns the Kubernetes NetworkPolicies.
    pub fn policies(&self) -> impl Iterator<Item = (&PolicyName, &Arc<NetworkPolicy>)> {
        self.policies.iter()
    }

    pub fn network_policy(&self, name: &PolicyName) -> Option<&Arc<NetworkPolicy>> {
        self.policies.get(name)
    }

    pub fn object(&self, kind: PolicyObjectKind, name: &ObjectName) -> Option<&Arc<PolicyObject>> {
        self.rulebook.object(kind, name)
    }

    /// Returns true if any network policy exists. Staged policies count, because previews need the compiled pods.
    pub fn has_policies(&self) -> bool {
        !self.policies.is_empty() || self.other_policies > 0
    }

    /// Returns the number of policies, of all kinds, that are not staged.
    pub fn enforced_count(&self) -> usize {
        self.engine().policy_count()
    }

    /// Returns the address that policies evaluate in place of `address`. A bridged pod's link-local address maps to the
    /// pod's assigned address. Any other address is returned unchanged.
    pub fn assigned_address(&self, address: IpAddr) -> IpAddr {
        self.aliases.assigned(address)
    }

    /// Returns true if a network or a host endpoint of this node enforces policies.
    pub(crate) fn is_enforced(&self, networks: &Networks) -> bool {
        self.hosts.has_local() || networks.iter().any(|network| network.policy)
    }

    pub(crate) fn rulebook(&self) -> &Rulebook<EndpointId> {
        &self.rulebook
    }

    pub(crate) fn engine(&self) -> &Engine<EndpointId> {
        self.rulebook.engine()
    }

    pub(crate) fn aliases(&self) -> &Aliases {
        &self.aliases
    }

    /// Returns true if this node has a host endpoint.
    pub fn has_host_firewall(&self) -> bool {
        self.hosts.has_local()
    }

    /// Returns true if no interface has the `expectedIPs` of one of this node's host endpoints.
    pub fn has_host_endpoint_without_link(&self) -> bool {
        !self.hosts.without_link().is_empty()
    }

    pub(crate) fn hosts(&self) -> &HostEndpoints {
        &self.hosts
    }

    pub(crate) fn proxies(&self) -> &Proxies {
        &self.proxies
    }

    pub(crate) fn warnings(&self) -> &[Condition] {
        &self.warnings
    }

    /// Returns the number of policy epochs that have begun.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns every scope that has policy rows.
    pub(crate) fn scopes(&self) -> BTreeSet<Scope> {
        let mut scopes = self.hosts.scopes();
        scopes.extend(self.aliases.scopes());
        scopes.extend(compiler_scopes(self.engine().all_as_changes()));
        scopes
    }

    /// Returns a copy in which staged policies are enforced, or `None` if they would change nothing.
    pub(crate) fn with_staged(&self) -> Option<PolicyState> {
        Some(PolicyState { rulebook: self.rulebook.staged()?, ..self.clone() })
    }

    /// Adds an assumed pod. Only use this on a copy, because the kernel's rows are not updated.
    pub(crate) fn add_stand_in(&mut self, address: IpAddr, endpoint: tartan_policy::form::Endpoint) {
        let _changes = self.rulebook.set_endpoint(&EndpointId::StandIn(address), Some(endpoint));
    }

    /// Stores or deletes a NetworkPolicy. It is compiled by [`PolicyState::finish_batch`], so that a burst of policies for
    /// the same pods causes one change in the kernel.
    pub(crate) fn set_network_policy(&mut self, name: &PolicyName, policy: Option<Arc<NetworkPolicy>>) {
        if put(&mut self.policies, name.clone(), policy.clone()) {
            self.rulebook.put_network_policy(name, policy);
        }
    }

    /// Stores or deletes a policy object. Returns true if it changed.
    pub(crate) fn set_object(
        &mut self,
        kind: PolicyObjectKind,
        name: &ObjectName,
        object: Option<Arc<PolicyObject>>,
        local: &LocalNode,
    ) -> bool {
        if self.object(kind, name) == object.as_ref() {
            return false;
        }
        match kind {
            PolicyObjectKind::HostEndpoint => self.hosts.set_object(&name.name, object.clone()),
            PolicyObjectKind::ClusterNetworkPolicy
            | PolicyObjectKind::AdminNetworkPolicy
            | PolicyObjectKind::BaselineAdminNetworkPolicy => self.are_nodes_stale = true,
            PolicyObjectKind::FelixConfiguration => self.invalidate_hosts(local.name().as_str()),
            PolicyObjectKind::KubeControllersConfiguration => self.invalidate_all_hosts(),
            _ => {}
        }
        if ObjectKind::from(kind).is_network_policy() {
            self.other_policies += usize::from(object.is_some());
            self.other_policies -= usize::from(self.object(kind, name).is_some());
        }
        let has_no_rules = matches!(
            kind,
            PolicyObjectKind::NetworkSet | PolicyObjectKind::GlobalNetworkSet | PolicyObjectKind::Service
        );
        let has_names =
            self.object(kind, name).into_iter().chain(&object).any(|object| object.has_dns_names());
        self.are_warnings_stale |=
            !has_no_rules || has_names || kind == PolicyObjectKind::Service && self.proxies.is_meshed();
        self.rulebook.put(kind, name, object);
        true
    }

    pub(crate) fn set_service_backends(&mut self, service: &ObjectName, backends: Option<Vec<Backend>>) {
        self.rulebook.put_backends(service, backends);
    }

    pub(crate) fn set_mesh_route(&mut self, key: &RouteKey, route: Option<Arc<MeshRoute>>) {
        self.rulebook.put_route(key, route);
    }

    /// Records which process listens on the authorization socket in a pod. See [`crate::Update::Authorizer`].
    pub(crate) fn set_authorizer(
        &mut self,
        key: &AttachmentKey,
        is_held: Option<bool>,
        inputs: PolicyInputs<'_>,
    ) -> BTreeSet<Scope> {
        if !self.proxies.set_socket(key.clone(), is_held) {
            return BTreeSet::new();
        }
        self.are_warnings_stale = true;
        self.update_endpoint(self.local, key, inputs)
    }

    /// Continues from the previous agent's epoch. The next epoch is a new one, because policies may have changed meanwhile.
    pub(crate) fn restore_epoch(&mut self, epoch: u64) {
        self.epoch = epoch;
        self.needs_new_epoch = true;
    }

    /// Makes the kernel evaluate all established connections again at the end of this batch.
    pub(crate) fn invalidate_verdicts(&mut self) {
        self.needs_new_epoch = true;
    }

    /// Marks a node's host endpoints and failsafe rules for recomputation at the end of this batch.
    pub(crate) fn invalidate_hosts(&mut self, node: &str) {
        self.are_nodes_stale = true;
        self.hosts.invalidate(node);
    }

    pub(crate) fn invalidate_all_hosts(&mut self) {
        self.hosts.invalidate_all();
    }

    /// Notes that nodes, blocks or networks have changed, so an address may now belong to another node or pod.
    pub(crate) fn invalidate_addresses(&mut self) {
        self.proxies.invalidate_addresses();
        self.are_nodes_stale = true;
    }

    /// Returns and clears the changes that invalidate cached answers to proxies.
    pub(crate) fn take_invalidation(&mut self) -> CacheInvalidation {
        let mut invalidation = self.proxies.take_invalidation();
        invalidation.extend(self.rulebook.take_invalidation());
        invalidation
    }

    /// Passes a namespace's current labels to the compiler.
    pub(crate) fn update_namespace(&mut self, name: &Name, inputs: PolicyInputs<'_>) -> BTreeSet<Scope> {
        let labels = inputs.workloads.namespace(name).map(|namespace| texts(&namespace.labels));
        let changes = self.rulebook.set_namespace(name, labels);
        // A namespace's labels can name an Istio waypoint proxy, and can change which pods the request rules apply to.
        self.are_warnings_stale |= inputs.networks.has_service_mesh();
        self.absorb(changes)
    }

    /// Passes a ServiceAccount's current labels to the compiler.
    pub(crate) fn update_account(
        &mut self,
        name: &ServiceAccountName,
        inputs: PolicyInputs<'_>,
    ) -> BTreeSet<Scope> {
        let labels = inputs.workloads.service_account(name).map(texts);
        let changes = self.rulebook.set_account(&name.namespace, name.name.as_str(), labels);
        self.are_warnings_stale |= inputs.networks.has_service_mesh();
        self.absorb(changes)
    }

    /// Passes all interfaces of a pod to the compiler, after its Pod object has changed.
    pub(crate) fn update_pod(&mut self, pod: &PodName, inputs: PolicyInputs<'_>) -> BTreeSet<Scope> {
        let ids = self.by_pod.get(pod).cloned().unwrap_or_default();
        ids.iter().flat_map(|id| self.update(id, inputs)).collect()
    }

    /// Passes one interface, on any node, to the compiler.
    pub(crate) fn update_endpoint(
        &mut self,
        node: NodeId,
        key: &AttachmentKey,
        inputs: PolicyInputs<'_>,
    ) -> BTreeSet<Scope> {
        self.update(&EndpointId::pod(node, key), inputs)
    }

    /// Passes all interfaces on a node to the compiler, after the node's blocks have changed.
    pub(crate) fn update_node(&mut self, node: NodeId, inputs: PolicyInputs<'_>) -> BTreeSet<Scope> {
        let keys: Vec<&AttachmentKey> = match node == self.local {
            true => inputs.workloads.keys().collect(),
            false => inputs.workloads.published_by(&node).map(|(key, _)| key).collect(),
        };
        keys.into_iter().flat_map(|key| self.update_endpoint(node, key, inputs)).collect()
    }

    /// Passes every interface to the compiler, after a network has changed.
    pub(crate) fn update_all(&mut self, inputs: PolicyInputs<'_>) -> BTreeSet<Scope> {
        let segments = inputs.networks.iter().filter(|network| network.is_segment());
        self.rulebook.set_segment(segments.flat_map(Network::ranges).collect());
        let enforcing = inputs.networks.iter().filter(|network| network.policy);
        let changes = self.rulebook.set_pod_ranges(&Vec::from_iter(enforcing.flat_map(Network::ranges)));
        let mut scopes = self.absorb(changes);
        let nodes = inputs.workloads.publishers().chain([self.local]);
        scopes.extend(nodes.flat_map(|node| self.update_node(node, inputs)));
        scopes
    }

    fn update(&mut self, id: &EndpointId, inputs: PolicyInputs<'_>) -> BTreeSet<Scope> {
        let EndpointId::Pod(node, key) = id else { return BTreeSet::new() };
        let is_local = *node == self.local;
        let mut endpoint = match is_local {
            true => endpoints::local_endpoint(self, inputs, key),
            false => endpoints::remote_endpoint(inputs, *node, key),
        };
        if let Some(endpoint) = &mut endpoint {
            self.ports.intern(&mut endpoint.ports);
        }
        let may_have_object = is_local || !inputs.workloads.reports_own_pods();
        self.index_pod(id, endpoint.as_ref().filter(|_| may_have_object).and_then(pod_of));
        if is_local {
            self.proxies.set_pod(key, endpoint.as_ref().is_some_and(|it| has_proxy(&it.labels)));
            // One of the warnings lists the pods that lack a proxy.
            self.are_warnings_stale |= self.proxies.is_meshed();
        }
        let aliases = endpoint.as_ref().and_then(|it| endpoints::aliases_of(inputs, id, &it.addresses));
        let changes = self.rulebook.set_endpoint(id, endpoint);
        let mut scopes = self.absorb(changes);
        let alias_scopes = self.aliases.set(id, aliases.unwrap_or_default(), self.rulebook.engine());
        self.needs_new_epoch |= alias_scopes.iter().any(|scope| matches!(scope, Scope::PeerSetEntry(..)));
        scopes.extend(alias_scopes);
        scopes
    }

    /// Moves an interface to another pod in `by_pod`, or removes it.
    fn index_pod(&mut self, id: &EndpointId, pod: Option<PodName>) {
        let old = self.engine().endpoint(id).and_then(pod_of);
        if old == pod {
            return;
        }
        if let Some(old) = old
            && let Some(ids) = self.by_pod.get_mut(&old)
        {
            ids.retain(|other| other != id);
            if ids.is_empty() {
                self.by_pod.remove(&old);
            }
        }
        if let Some(pod) = pod {
            // Almost every pod has one interface.
            self.by_pod.entry(pod).or_insert_with(|| Vec::with_capacity(1)).push(id.clone());
        }
    }

    /// Translates the compiler's changes into scopes, and notes whether they need a new epoch.
    fn absorb(&mut self, changes: Changes<EndpointId>) -> BTreeSet<Scope> {
        let mut scopes = BTreeSet::new();
        for id in &changes.endpoints {
            match id {
                EndpointId::Pod(node, key) if *node == self.local => {
                    scopes.insert(Scope::Endpoint(key.clone()));
                }
                // A policy on one link can require explicit "no policy" rows for the other links.
                EndpointId::Host(name) if self.hosts.is_local(name) => scopes.extend(self.hosts.scopes()),
                EndpointId::Pod(..) | EndpointId::Host(_) | EndpointId::StandIn(_) => {}
            }
        }
        // A change to a remote pod needs a new epoch only if it changes a verdict.
        self.needs_new_epoch |= changes.affects_verdicts() || !scopes.is_empty();
        scopes.extend(self.aliases.follow(&changes, self.rulebook.engine()));
        scopes.extend(compiler_scopes(changes));
        scopes
    }

    /// Compiles everything that changed in a batch of updates, and begins a new epoch if a verdict may have changed.
    pub(crate) fn finish_batch(&mut self, inputs: PolicyInputs<'_>) -> Effects {
        let mut dirty = self.refresh_hosts(inputs);
        dirty.extend(self.refresh_service_mesh(inputs));
        dirty.extend(self.refresh_nodes(inputs));
        let changes = self.rulebook.settle();
        dirty.extend(self.absorb(changes));
        dirty.extend(self.refresh_warnings(inputs).then_some(Scope::Node));
        let mut records = Vec::new();
        if std::mem::take(&mut self.needs_new_epoch) {
            self.epoch += 1;
            records.push(Record::Epoch(self.epoch));
            dirty.insert(Scope::Policy);
        }
        Effects { dirty, records }
    }

    /// Recomputes the host endpoints of the nodes that were invalidated, and passes them to the compiler.
    fn refresh_hosts(&mut self, inputs: PolicyInputs<'_>) -> BTreeSet<Scope> {
        let stale = self.hosts.take_stale();
        if stale.is_empty() || self.hosts.is_empty() && !host_links::creates_host_endpoints(self) {
            return BTreeSet::new();
        }
        let current = host_links::compute_hosts(self, inputs, &stale);
        let changed = self.hosts.replace(&stale, current);
        // Warnings name host endpoints whose profile or link is missing.
        self.are_warnings_stale |= !changed.is_empty();
        let mut scopes = BTreeSet::new();
        for (name, endpoint) in changed {
            let changes = self.rulebook.set_endpoint(&EndpointId::Host(name), endpoint);
            scopes.extend(self.absorb(changes));
        }
        scopes.extend(self.refresh_links(inputs));
        let enforcing = host_links::enforcing_hosts(self, inputs);
        self.rulebook.set_enforcing_hosts(enforcing);
        scopes
    }

    /// Recomputes which links of this node have a host endpoint, and the failsafe rules for them.
    fn refresh_links(&mut self, inputs: PolicyInputs<'_>) -> BTreeSet<Scope> {
        let (links, without_link) = host_links::local_links(self, inputs);
        let failsafe = match links.is_empty() {
            true => Vec::new(),
            false => failsafe::local_rules(self, inputs),
        };
        self.are_warnings_stale |= self.hosts.set_without_link(without_link);
        let (had_local, mut scopes) = (self.hosts.has_local(), self.hosts.scopes());
        if !self.hosts.set_links(links, failsafe) {
            return BTreeSet::new();
        }
        self.needs_new_epoch = true;
        scopes.extend(self.hosts.scopes());
        if had_local != self.hosts.has_local() {
            // With host endpoints, every pod needs a row that distinguishes its traffic from the node's. The node's
            // warning about unenforced policies may change, too.
            scopes.extend(inputs.workloads.keys().cloned().map(Scope::Endpoint));
            scopes.insert(Scope::Node);
        }
        scopes
    }

    /// Passes to the compiler whether there is a service mesh, and which addresses belong to pods and to nodes.
    fn refresh_service_mesh(&mut self, inputs: PolicyInputs<'_>) -> BTreeSet<Scope> {
        if !self.proxies.take_stale_addresses() {
            return BTreeSet::new();
        }
        let is_meshed = inputs.networks.has_service_mesh();
        if self.proxies.set_meshed(is_meshed) {
            self.rulebook.set_service_mesh(is_meshed);
            self.are_warnings_stale = true;
        }
        let pools: Vec<Cidr> = inputs.networks.iter().flat_map(Network::ranges).collect();
        self.rulebook.set_pools_of_tunnels(&pools);
        // A large cluster has many node addresses, and the compiler needs them only for certificates.
        if !is_meshed {
            return BTreeSet::new();
        }
        let in_blocks = inputs.ipam.node_addresses().map(|(address, _)| address);
        let on_underlay =
            inputs.peers.with_local(inputs.local).flat_map(|node| node.all_addresses().collect::<Vec<_>>());
        let nodes: Vec<IpAddr> = in_blocks.chain(on_underlay).collect();
        let changes = self.rulebook.set_pools(&pools, &nodes);
        self.absorb(changes)
    }

    /// Passes the nodes to the compiler while a rule has the peer `nodes`.
    fn refresh_nodes(&mut self, inputs: PolicyInputs<'_>) -> BTreeSet<Scope> {
        if !std::mem::take(&mut self.are_nodes_stale) {
            return BTreeSet::new();
        }
        let is_needed = self.rulebook.selects_nodes();
        // A node also answers at its addresses in each of its blocks, and on its other links.
        let in_blocks = is_needed.then(|| inputs.ipam.node_addresses()).into_iter().flatten();
        let on_links = inputs.local.router_link_addresses().map(|address| (address, inputs.local.id()));
        let mut more: BTreeMap<NodeId, BTreeSet<IpAddr>> = BTreeMap::new();
        for (address, node) in in_blocks.chain(on_links) {
            more.entry(node).or_default().insert(address);
        }
        let nodes = is_needed.then(|| inputs.peers.with_local(inputs.local)).into_iter().flatten();
        // A node that has not migrated is one peer for each address family.
        let mut by_name = BTreeMap::new();
        for node in nodes {
            let labels = tartan_objects::endpoint::valid_labels(&inputs.objects.node_labels(&node));
            let (_, addresses) = by_name.entry(node.name.to_string()).or_insert((labels, BTreeSet::new()));
            addresses.extend(more.remove(&node.id).unwrap_or_default());
            addresses.extend(host_links::addresses_of_node(inputs, &node));
        }
        let nodes =
            by_name.into_iter().map(|(name, (labels, addresses))| (name, labels, Vec::from_iter(addresses)));
        let changes = self.rulebook.set_nodes(nodes.collect());
        self.absorb(changes)
    }

    /// Recomputes the warnings if they may be outdated. Returns true if they changed.
    fn refresh_warnings(&mut self, inputs: PolicyInputs<'_>) -> bool {
        if !std::mem::take(&mut self.are_warnings_stale) {
            return false;
        }
        let current = warnings::compute(self, inputs);
        assign(&mut self.warnings, current)
    }
}

/// Returns the scopes of the compiler's shared tables. The scopes of single endpoints are not included.
fn compiler_scopes(changes: Changes<EndpointId>) -> impl Iterator<Item = Scope> {
    let entries = changes.peer_set_entries.into_iter().map(|(id, address)| Scope::PeerSetEntry(id, address));
    entries
        .chain(changes.address_sets.into_iter().map(Scope::AddressSet))
        .chain(changes.identities.into_iter().map(Scope::Identity))
        .chain(changes.peer_sets.into_iter().map(Scope::PeerSet))
        .chain(changes.remote_pods.into_iter().map(Scope::RemotePod))
}
