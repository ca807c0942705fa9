//! Stores the policy objects of all supported APIs (Kubernetes, Calico and Istio), translates them to the internal
//! form, and passes them to the [`Engine`].

mod criteria;
mod invalidation;
mod objects;
mod service_mesh;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use tartan_model::{DomainName, Name, ObjectName, PolicyName};
use tartan_objects::calico::{RuleAction, StagedAction};
use tartan_objects::istio::is_waypoint;
use tartan_objects::label::Labels;
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_objects::policy::NetworkPolicy;
use tartan_objects::service::Backend;

use self::objects::{enforced_id, network_set, services_of, takes_effect, tier_of};
use crate::engine::{Changes, Engine, Key};
use crate::explain::{Explanation, Flow};
use crate::form::{Direction, Endpoint, Kind, Policy, PolicyId, Tier, TierDefault};
use crate::labels::LabelMap;
use crate::mesh::authorization;
use crate::mesh::role::BoundService;
use crate::mesh::routing::Routes;
use crate::network_sets::{NetworkSet, SetKey};
use crate::ranges::AddressRanges;
use crate::services::Services;
use crate::{calico, cluster_policy, kubernetes, names};

pub use self::criteria::{AddressSignature, EndpointSignature, MatchCriteria};
pub use self::invalidation::CacheInvalidation;
pub(crate) use self::objects::has_http_rules;
pub use self::objects::host_endpoint;
pub use self::warnings::PolicyWarning;
pub(crate) use self::warnings::count_request_rules;

/// All policy objects, together with the engine that compiles them. `K` is the key that identifies an endpoint.
#[derive(Debug, Clone)]
pub struct Rulebook<K> {
    engine: Engine<K>,
    objects: BTreeMap<(PolicyObjectKind, ObjectName), Arc<PolicyObject>>,
    network_policies: BTreeMap<PolicyName, Arc<NetworkPolicy>>,
    services: Services,
    routes: Routes,
    /// True if something other than the objects in `stale` may have changed where waypoints lead.
    are_detours_stale: bool,
    /// Keys of the network sets that hold the backends of Services that rules refer to.
    backends: BTreeSet<SetKey<K>>,
    /// Keys of the network sets that hold the addresses of nodes.
    nodes: BTreeSet<SetKey<K>>,
    /// Host endpoints as they were set, before the labels of their profiles are added.
    hosts: BTreeMap<K, Endpoint>,
    stale: Stale,
    /// True if this rulebook enforces staged policies, as a preview. See [`Rulebook::staged`].
    is_staged: bool,
    /// True if rules may match HTTP requests and client certificates, and AuthorizationPolicies are enforced.
    has_service_mesh: bool,
    /// The pod address pools, without the addresses that nodes have in them.
    pools: AddressRanges,
    invalidation: CacheInvalidation,
    /// Lazily computed summary of the selectors, ranges and ports that the rules use.
    criteria: OnceLock<Arc<MatchCriteria>>,
}

/// Objects that have changed but have not been passed to the engine yet.
#[derive(Debug, Clone, Default, PartialEq)]
struct Stale {
    policies: BTreeSet<PolicyId>,
    tiers: BTreeSet<String>,
    profiles: BTreeSet<Name>,
    services: BTreeSet<ObjectName>,
    sets: BTreeSet<(PolicyObjectKind, ObjectName)>,
    /// True if service mesh support was switched on or off.
    service_mesh: bool,
    /// True if rules may select other network sets with DNS names than before.
    names: bool,
}

impl<K> Default for Rulebook<K> {
    fn default() -> Self {
        Rulebook {
            engine: Engine::default(),
            objects: BTreeMap::new(),
            network_policies: BTreeMap::new(),
            services: Services::default(),
            routes: Routes::new(),
            are_detours_stale: false,
            backends: BTreeSet::new(),
            nodes: BTreeSet::new(),
            hosts: BTreeMap::new(),
            stale: Stale::default(),
            is_staged: false,
            has_service_mesh: false,
            pools: AddressRanges::default(),
            invalidation: CacheInvalidation::default(),
            criteria: OnceLock::new(),
        }
    }
}

impl<K: Key> Rulebook<K> {
    /// Adds, replaces or (with None) removes a Kubernetes NetworkPolicy. The change takes effect at the next
    /// [`Rulebook::settle`].
    pub fn put_network_policy(&mut self, name: &PolicyName, policy: Option<Arc<NetworkPolicy>>) {
        if self.network_policies.get(name) == policy.as_ref() {
            return;
        }
        match policy {
            Some(policy) => self.network_policies.insert(name.clone(), policy),
            None => self.network_policies.remove(name),
        };
        let (namespace, name) = (Some(name.namespace.clone()), name.name.clone());
        self.stale.policies.insert(PolicyId { name, namespace, kind: Kind::NetworkPolicy });
    }

    /// Adds, replaces or (with None) removes a policy object other than a Kubernetes NetworkPolicy. The change takes
    /// effect at the next [`Rulebook::settle`]. Objects may arrive in any order.
    pub fn put(&mut self, kind: PolicyObjectKind, name: &ObjectName, object: Option<Arc<PolicyObject>>) {
        let key = (kind, name.clone());
        if self.objects.get(&key) == object.as_ref() {
            return;
        }
        let stale = &mut self.stale;
        match kind {
            PolicyObjectKind::CalicoNetworkPolicy
            | PolicyObjectKind::GlobalNetworkPolicy
            | PolicyObjectKind::ClusterNetworkPolicy
            | PolicyObjectKind::AdminNetworkPolicy
            | PolicyObjectKind::BaselineAdminNetworkPolicy
            | PolicyObjectKind::AuthorizationPolicy => {
                stale.policies.insert(PolicyId::of(kind, name));
            }
            PolicyObjectKind::StagedNetworkPolicy
            | PolicyObjectKind::StagedGlobalNetworkPolicy
            | PolicyObjectKind::StagedKubernetesNetworkPolicy => {
                let id = PolicyId::of(kind, name);
                stale.policies.extend([enforced_id(&id), id]);
            }
            PolicyObjectKind::Tier => {
                stale.tiers.insert(name.name.to_string());
            }
            PolicyObjectKind::NetworkSet | PolicyObjectKind::GlobalNetworkSet => {
                stale.sets.insert(key.clone());
            }
            PolicyObjectKind::Profile => {
                stale.profiles.insert(name.name.clone());
            }
            PolicyObjectKind::Service => {
                let spec = object.as_deref().and_then(|object| match object {
                    PolicyObject::Service(service) => Some(service.spec.clone()),
                    _ => None,
                });
                let bound = object.as_deref().zip(spec.as_ref());
                self.engine.set_bound_service(
                    name,
                    bound.and_then(|(it, spec)| BoundService::new(it.labels(), &spec.selector)),
                );
                self.services.put(name, spec);
                stale.services.insert(name.clone());
            }
            PolicyObjectKind::HostEndpoint
            | PolicyObjectKind::FelixConfiguration
            | PolicyObjectKind::KubeControllersConfiguration => {}
        }
        match object {
            Some(object) => self.objects.insert(key, object),
            None => self.objects.remove(&key),
        };
    }

    /// Sets or (with None) clears a Service's backends. Known backends take precedence over the pods that the Service's
    /// selector matches. The change takes effect at the next [`Rulebook::settle`].
    pub fn put_backends(&mut self, service: &ObjectName, backends: Option<Vec<Backend>>) {
        if self.services.backends(service) != backends.as_deref() {
            self.services.put_backends(service, backends);
            self.stale.services.insert(service.clone());
        }
    }

    /// Sets a namespace's labels. None means that the Namespace object does not exist.
    pub fn set_namespace(&mut self, name: &Name, labels: Option<LabelMap>) -> Changes<K> {
        if self.engine.namespace(name) != labels.as_ref() {
            let is_in_namespace = |set: &NetworkSet| set.namespace.as_ref() == Some(name);
            self.stale.names |=
                self.engine.sets_if_any_has_names().iter().any(|(set, _)| is_in_namespace(set));
            self.are_detours_stale = true;
            self.invalidation = CacheInvalidation::All;
        }
        self.engine.set_namespace(name, labels)
    }

    /// Sets a service account's labels. None means that the ServiceAccount object does not exist.
    pub fn set_account(&mut self, namespace: &Name, name: &str, labels: Option<LabelMap>) -> Changes<K> {
        if self.engine.account(namespace, name) != labels.as_ref() {
            self.are_detours_stale = true;
            self.invalidation = CacheInvalidation::All;
        }
        self.engine.set_account(namespace, name, labels)
    }

    /// Adds, replaces or (with None) removes an endpoint. A host endpoint inherits the labels of its profiles.
    pub fn set_endpoint(&mut self, key: &K, endpoint: Option<Endpoint>) -> Changes<K> {
        let endpoint = match endpoint {
            Some(host) if host.is_host() => {
                let labelled = self.with_profiles(&host);
                self.hosts.insert(key.clone(), host);
                Some(labelled)
            }
            other => {
                self.hosts.remove(key);
                other
            }
        };
        let before = self.engine.endpoint(key);
        if before != endpoint.as_ref() {
            let both = before.into_iter().chain(&endpoint);
            self.are_detours_stale |= both.clone().any(|it| it.is_host() || is_waypoint(&it.labels));
            let addresses = both.flat_map(|endpoint| endpoint.addresses.iter().copied()).collect();
            self.invalidation.extend(CacheInvalidation::Addresses(addresses));
        }
        self.engine.set_endpoint(key, endpoint)
    }

    /// Returns true if a rule has the peer `nodes`, so that [`Rulebook::set_nodes`] must be kept up to date.
    pub fn selects_nodes(&self) -> bool {
        self.objects().filter_map(|object| object.cluster_policy()).any(|policy| policy.selects_nodes())
    }

    /// Replaces the nodes that the peer `nodes` selects from. Each has its name, its labels and its addresses.
    pub fn set_nodes(&mut self, nodes: Vec<(String, Labels, Vec<IpAddr>)>) -> Changes<K> {
        let sets = nodes
            .into_iter()
            .map(|(name, labels, addresses)| (SetKey::Node(name), NetworkSet::of_node(labels, &addresses)));
        let mut sets: BTreeMap<SetKey<K>, Option<NetworkSet>> =
            sets.map(|(key, set)| (key, Some(set))).collect();
        for gone in std::mem::replace(&mut self.nodes, sets.keys().cloned().collect()) {
            sets.entry(gone).or_default();
        }
        self.are_detours_stale = true;
        let mut changes = Changes::none();
        for (key, set) in sets {
            changes.extend(self.engine.set_network_set(&key, set));
        }
        changes
    }

    /// Sets which host endpoint's policies apply at each address, as determined from the node's links. None means that
    /// no host endpoint applies. At an address that is not in the map, the host endpoint with the fewest addresses
    /// applies, among those that have the address.
    pub fn set_enforcing_hosts(&mut self, judging: BTreeMap<IpAddr, Option<K>>) {
        self.engine.set_enforcing_hosts(judging);
    }

    /// Applies all pending changes to the engine, and returns the parts of the compiled state that changed.
    pub fn settle(&mut self) -> Changes<K> {
        let mut changes = Changes::none();
        let mut stale = std::mem::take(&mut self.stale);
        if stale != Stale::default() {
            self.are_detours_stale = true;
            self.invalidation = CacheInvalidation::All;
        }
        if stale.policies.iter().any(|id| id.kind == Kind::Object(PolicyObjectKind::AuthorizationPolicy)) {
            self.engine.set_asking_waypoints(self.asking_waypoints());
            self.engine.recompile_clients();
        }
        let has_rules = !stale.policies.is_empty() || !stale.tiers.is_empty() || !stale.profiles.is_empty();
        if has_rules || !stale.services.is_empty() || stale.service_mesh {
            self.criteria = OnceLock::new();
            changes.extend(self.settle_backends());
        }
        let has_names =
            |engine: &Engine<K>| !stale.sets.is_empty() && !engine.sets_if_any_has_names().is_empty();
        let had_names = has_names(&self.engine);
        for (kind, name) in &stale.sets {
            let set = self.object(*kind, name).and_then(|object| network_set(object));
            changes.extend(self.engine.set_network_set(&SetKey::Object(*kind, name.clone()), set));
        }
        stale.names |= had_names || has_names(&self.engine);
        let (policies, profiles) = self.affected(stale);
        for name in &profiles {
            changes.extend(self.settle_profile(name));
        }
        let mut translated: Vec<Option<Policy>> = policies.iter().map(|id| self.policy(id)).collect();
        if !translated.is_empty() {
            let sets = self.engine.sets_if_any_has_names();
            translated.iter_mut().flatten().for_each(|policy| names::add_from_sets(policy, &sets));
        }
        for (id, policy) in policies.iter().zip(translated) {
            self.engine.put_policy(id, policy);
        }
        self.settle_detours();
        changes.extend(self.engine.settle());
        changes
    }

    /// Sets the address ranges of the pods that share one Ethernet segment. The change takes effect at the next
    /// [`Rulebook::settle`].
    pub fn set_segment(&mut self, ranges: Vec<tartan_model::Cidr>) {
        self.engine.set_segment(ranges);
    }

    /// Sets the ranges from which pods get their addresses. They reduce the size of the tables, and change no verdict.
    pub fn set_pod_ranges(&mut self, ranges: &[tartan_model::Cidr]) -> Changes<K> {
        self.engine.set_pod_ranges(ranges)
    }

    /// Returns the engine, which holds the compiled policies.
    pub fn engine(&self) -> &Engine<K> {
        &self.engine
    }

    /// Returns the stored object with this kind and name.
    pub fn object(&self, kind: PolicyObjectKind, name: &ObjectName) -> Option<&Arc<PolicyObject>> {
        self.objects.get(&(kind, name.clone()))
    }

    /// Returns all objects except Kubernetes NetworkPolicies. HostEndpoint and configuration objects are only stored
    /// here: the caller, which knows the nodes, turns them into endpoints.
    pub fn objects(&self) -> impl Iterator<Item = &Arc<PolicyObject>> {
        self.objects.values()
    }

    /// Returns all enforced policies, sorted by name.
    pub fn enforced_policies(&self) -> impl Iterator<Item = &Policy> {
        self.engine.enforced_policies()
    }

    pub(crate) fn services(&self) -> &Services {
        &self.services
    }

    /// Returns the verdict for a connection and the rules that led to it.
    pub fn explain(&self, flow: &Flow) -> Explanation {
        self.engine.explain(flow)
    }

    /// Explains a connection using only the client's egress policies or only the server's ingress policies.
    /// `names` are those by which the client has looked up the server.
    pub fn explain_side(&self, flow: &Flow, direction: Direction, names: &[DomainName]) -> Explanation {
        self.engine.explain_named(flow, direction, names)
    }

    /// Returns a copy of the rulebook in which staged policies are enforced. Returns None if no staged policy sets or
    /// deletes a policy.
    pub fn staged(&self) -> Option<Rulebook<K>> {
        let is_staged =
            |key: &(PolicyObjectKind, ObjectName)| self.staged_action(key).is_some_and(takes_effect);
        let staged = self.objects.keys().filter(|key| is_staged(key));
        let staged: Vec<PolicyId> = staged.map(|(kind, name)| PolicyId::of(*kind, name)).collect();
        if staged.is_empty() {
            return None;
        }
        let mut book = self.clone();
        book.is_staged = true;
        book.stale.policies.extend(staged.iter().map(enforced_id).chain(staged.iter().cloned()));
        book.settle();
        Some(book)
    }

    /// Returns the policies and profiles that must be translated again because of these changes.
    fn affected(&self, stale: Stale) -> (BTreeSet<PolicyId>, BTreeSet<Name>) {
        let Stale { mut policies, tiers, mut profiles, services, service_mesh, names, .. } = stale;
        if tiers.contains(Tier::DEFAULT) {
            let names = self.network_policies.keys();
            policies.extend(names.map(|PolicyName { namespace, name }| PolicyId {
                name: name.clone(),
                namespace: Some(namespace.clone()),
                kind: Kind::NetworkPolicy,
            }));
        }
        if tiers.is_empty() && services.is_empty() && !service_mesh && !names {
            return (policies, profiles);
        }
        for ((kind, name), object) in &self.objects {
            let names_service = !services.is_empty() && !services_of(object).is_disjoint(&services);
            match tier_of(object) {
                Some(tier) if service_mesh || names || names_service || tiers.contains(tier) => {
                    policies.insert(PolicyId::of(*kind, name));
                }
                None if names_service && *kind == PolicyObjectKind::Profile => {
                    profiles.insert(name.name.clone());
                }
                _ => {}
            }
        }
        (policies, profiles)
    }

    /// Updates the network sets that hold the backends of Services that rules refer to.
    fn settle_backends(&mut self) -> Changes<K> {
        let mut changes = Changes::none();
        if self.backends.is_empty() && !self.services.has_backends() {
            return changes;
        }
        // AuthorizationPolicies apply only to pods, so they need a Service's selector but not its backends.
        let needs_backends =
            |object: &&Arc<PolicyObject>| object.kind() != PolicyObjectKind::AuthorizationPolicy;
        let objects = self.objects.values().filter(needs_backends);
        let named: BTreeSet<ObjectName> = objects.flat_map(|object| services_of(object)).collect();
        let sets: BTreeMap<SetKey<K>, NetworkSet> =
            named.iter().flat_map(|service| self.services.sets(service)).collect();
        let now: BTreeSet<SetKey<K>> = sets.keys().cloned().collect();
        for gone in self.backends.difference(&now) {
            changes.extend(self.engine.set_network_set(gone, None));
        }
        for (key, set) in sets {
            changes.extend(self.engine.set_network_set(&key, Some(set)));
        }
        self.backends = now;
        changes
    }

    /// Passes a profile's rules to the engine, and updates the labels of the host endpoints that use the profile.
    fn settle_profile(&mut self, name: &Name) -> Changes<K> {
        let mut changes = Changes::none();
        let key = ObjectName { namespace: None, name: name.clone() };
        let rules = match self.object(PolicyObjectKind::Profile, &key).map(Arc::as_ref) {
            Some(PolicyObject::Profile(profile)) => {
                let id = PolicyId::of(PolicyObjectKind::Profile, &key);
                Some(calico::profile(id, &profile.spec, &self.services))
            }
            _ => None,
        };
        self.engine.put_profile(name, rules);
        let has = |host: &Endpoint| host.profiles.iter().flatten().any(|profile| profile == name);
        let hosts = self.hosts.iter().filter(|(_, host)| has(host));
        let hosts: Vec<(K, Endpoint)> =
            hosts.map(|(key, host)| (key.clone(), self.with_profiles(host))).collect();
        for (key, host) in hosts {
            changes.extend(self.engine.set_endpoint(&key, Some(host)));
        }
        changes
    }

    /// Returns the host endpoint with its profiles' labels added. On a conflict the endpoint's own label wins, then the
    /// earliest profile's.
    fn with_profiles(&self, host: &Endpoint) -> Endpoint {
        let mut labels = Labels::clone(&host.labels);
        for name in host.profiles.iter().flatten() {
            let key = ObjectName { namespace: None, name: name.clone() };
            let Some(PolicyObject::Profile(profile)) =
                self.object(PolicyObjectKind::Profile, &key).map(Arc::as_ref)
            else {
                continue;
            };
            for (label, value) in &profile.spec.labels_to_apply {
                labels.entry(label.clone()).or_insert_with(|| value.clone());
            }
        }
        Endpoint { labels: Arc::new(labels), ..host.clone() }
    }

    /// Translates a policy to the internal form. Returns None if the object does not exist or is not enforced.
    fn policy(&self, id: &PolicyId) -> Option<Policy> {
        let (id, services) = (id.clone(), &self.services);
        let name = ObjectName { namespace: id.namespace.clone(), name: id.name.clone() };
        let staged_by = |kind| self.staged_action(&(kind, name.clone())).filter(|_| self.is_staged);
        let is_replaced = |kind| staged_by(kind).is_some_and(takes_effect);
        let kind = match id.kind {
            Kind::NetworkPolicy => {
                let name = PolicyName { namespace: name.namespace.clone()?, name: name.name.clone() };
                let is_replaced = is_replaced(PolicyObjectKind::StagedKubernetesNetworkPolicy);
                let policy = self.network_policies.get(&name).filter(|_| !is_replaced)?;
                let tier = self.tier(Tier::DEFAULT);
                return Some(kubernetes::policy(id, &name.namespace, &policy.spec, tier));
            }
            Kind::Object(kind) => kind,
            Kind::Waypoint => return None,
        };
        let object = self.object(kind, &name)?;
        let tier = self.tier(tier_of(object)?);
        let calico = |id, spec, tier| Policy {
            stored_name: object.stored_name().cloned(),
            ..calico::policy(id, spec, tier, services, self.has_service_mesh)
        };
        let is_set = |action| self.is_staged && action == StagedAction::Set;
        match object.as_ref() {
            PolicyObject::CalicoNetworkPolicy(policy) => {
                (!is_replaced(PolicyObjectKind::StagedNetworkPolicy)).then(|| calico(id, &policy.spec, tier))
            }
            PolicyObject::GlobalNetworkPolicy(policy) => {
                let is_replaced = is_replaced(PolicyObjectKind::StagedGlobalNetworkPolicy);
                (!is_replaced).then(|| calico(id, &policy.spec, tier))
            }
            PolicyObject::StagedNetworkPolicy(policy) => {
                is_set(policy.spec.staged_action).then(|| calico(id, &policy.spec, tier))
            }
            PolicyObject::StagedGlobalNetworkPolicy(policy) => {
                is_set(policy.spec.staged_action).then(|| calico(id, &policy.spec, tier))
            }
            PolicyObject::StagedKubernetesNetworkPolicy(policy) => is_set(policy.spec.staged_action)
                .then(|| kubernetes::policy(id, &policy.metadata.namespace, &policy.spec.policy, tier)),
            PolicyObject::AuthorizationPolicy(policy) if self.has_service_mesh && policy.is_enforced() => {
                authorization::policy(id, &policy.spec, tier, services)
            }
            other => Some(cluster_policy::policy(id, other.cluster_policy()?, tier)),
        }
    }

    /// Returns the `stagedAction` of a staged policy, or None if the object is not a staged policy.
    fn staged_action(&self, (kind, name): &(PolicyObjectKind, ObjectName)) -> Option<StagedAction> {
        match self.object(*kind, name)?.as_ref() {
            PolicyObject::StagedNetworkPolicy(policy) => Some(policy.spec.staged_action),
            PolicyObject::StagedGlobalNetworkPolicy(policy) => Some(policy.spec.staged_action),
            PolicyObject::StagedKubernetesNetworkPolicy(policy) => Some(policy.spec.staged_action),
            _ => None,
        }
    }

    /// Returns the tier with this name, from its Tier object or else from the built-in tiers. An unknown tier is
    /// ordered last.
    fn tier(&self, name: &str) -> Tier {
        self.known_tier(name).unwrap_or_else(|| Tier::missing(name))
    }

    fn known_tier(&self, name: &str) -> Option<Tier> {
        let Ok(object) = name.parse() else { return Tier::built_in(name) };
        let key = ObjectName { namespace: None, name: object };
        match self.object(PolicyObjectKind::Tier, &key).map(Arc::as_ref) {
            Some(PolicyObject::Tier(tier)) => {
                let passes = tier.spec.default_action == RuleAction::Pass;
                let default_action = if passes { TierDefault::Pass } else { TierDefault::Deny };
                Some(Tier { order: tier.spec.effective_order(), name: name.into(), default_action })
            }
            _ => Tier::built_in(name),
        }
    }
}
