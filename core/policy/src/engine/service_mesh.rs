//! Tracks the service mesh's settings in the compiler, and recompiles the pods that they affect.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use tartan_model::{Name, ObjectName};
use tartan_objects::istio::WAYPOINT_NAMESPACE;

use super::{Engine, Key, labels};
use crate::Selector;
use crate::form::{Direction, Endpoint, Policy, PolicyId};
use crate::index::Slot;
use crate::mesh::asking::AskingWaypoints;
use crate::mesh::detour::Detours;
use crate::mesh::guard::Guard;
use crate::mesh::optimistic::with_optimistic_tiers;
use crate::mesh::pod_policies::PodPolicies;
use crate::mesh::role::{Binding, BoundService, MeshRole, WAYPOINT_HOMES};
use crate::mesh::waypoint;
use crate::ranges::AddressRanges;
use crate::request::Certificate;

impl<K: Key> Engine<K> {
    /// Enables or disables support for proxies and certificates. Takes effect at the next [`Engine::settle`].
    pub(crate) fn set_service_mesh(&mut self, is_on: bool) {
        if std::mem::replace(&mut self.mesh.is_on, is_on) != is_on {
            self.recompile_pods(|_| true);
        }
    }

    /// Sets the waypoints that ask the agent. Takes effect at the next [`Engine::settle`].
    pub(crate) fn set_asking_waypoints(&mut self, asking: AskingWaypoints) {
        if self.mesh.asking != asking {
            self.mesh.asking = asking;
            self.recompile_pods(|_| true);
        }
    }

    /// Sets the addresses that pods can have. Takes effect at the next [`Engine::settle`].
    pub(crate) fn set_pools(&mut self, pools: AddressRanges) {
        if self.mesh.pools == pools {
            return;
        }
        self.mesh.pools = pools;
        let is_in_mesh =
            |role: MeshRole| role.is_istios() || role.is_detour_target || !role.waypoints.is_empty();
        let slots = Vec::from_iter(
            self.pods().filter(|(_, pod)| is_in_mesh(self.mesh_role(pod))).map(|(slot, _)| slot),
        );
        if !slots.is_empty() {
            self.identity_cache.clear();
            self.dirty.extend(slots);
        }
    }

    pub(crate) fn pools(&self) -> &AddressRanges {
        &self.mesh.pools
    }

    /// Sets where waypoints can lead. Takes effect at the next [`Engine::settle`].
    pub(crate) fn set_detours(&mut self, detours: Detours) {
        let before = std::mem::replace(&mut self.mesh.detours, detours);
        let Detours { exits, targets, .. } = &self.mesh.detours;
        // The guards for exits contain the result of comparing them with network sets.
        let affects_clients =
            std::mem::take(&mut self.have_sets_changed) && !exits.is_empty() || *exits != before.exits;
        if *targets != before.targets {
            self.recompile_pods(|_| true);
        }
        if self.update_shared_namespaces() || affects_clients {
            self.recompile_clients();
        }
    }

    pub(crate) fn detours(&self) -> &Detours {
        &self.mesh.detours
    }

    /// Sets the labels by which a Service chooses its waypoint. Takes effect at the next [`Engine::settle`].
    pub(crate) fn set_bound_service(&mut self, name: &ObjectName, service: Option<BoundService>) {
        let Some(namespace) = &name.namespace else { return };
        if self.mesh.services.get(namespace).and_then(|all| all.get(&name.name)) == service.as_ref() {
            return;
        }
        let all = self.mesh.services.entry(namespace.clone()).or_default();
        match service {
            Some(service) => all.insert(name.name.clone(), service),
            None => all.remove(&name.name),
        };
        self.mesh.services.retain(|_, all| !all.is_empty());
        self.recompile_pods(|pod| pod.namespace == name.namespace);
        if self.update_shared_namespaces() {
            self.recompile_clients();
        }
    }

    /// Recompiles the pods with an egress identity, whose tunnels depend on all AuthorizationPolicies and waypoints. Takes
    /// effect at the next [`Engine::settle`].
    pub(crate) fn recompile_clients(&mut self) {
        let has_segment = !self.segment.is_empty();
        self.recompile_pods(|pod| pod.local || has_segment);
    }

    fn recompile_pods(&mut self, is_affected: impl Fn(&Endpoint) -> bool) {
        self.identity_cache.clear();
        let pods =
            self.endpoints.iter().filter(|(_, it)| !it.endpoint.is_host() && is_affected(&it.endpoint));
        self.dirty.extend(pods.map(|(slot, _)| slot));
    }

    /// Returns the namespaces whose waypoints may serve other namespaces.
    pub(crate) fn shared_namespaces(&self) -> &BTreeSet<String> {
        &self.shared_namespaces
    }

    /// Returns true if [`Engine::shared_namespaces`] has changed.
    pub(super) fn update_shared_namespaces(&mut self) -> bool {
        let mut shared = self.mesh.shared_by_services();
        shared.extend(
            self.namespaces
                .values()
                .flat_map(|labels| WAYPOINT_HOMES.map(|key| labels.get(key)))
                .flatten()
                .cloned(),
        );
        shared.extend(self.mesh.detours.shared.iter().cloned());
        shared.extend(self.shared_by_pods.keys().cloned());
        std::mem::replace(&mut self.shared_namespaces, shared) != self.shared_namespaces
    }

    /// Counts a pod that is added or removed, if it names the namespace of its waypoint.
    pub(super) fn count_shared_waypoint(&mut self, pod: &Endpoint, is_added: bool) {
        let Some(namespace) = pod.labels.get(WAYPOINT_NAMESPACE) else { return };
        let count = self.shared_by_pods.entry(namespace.as_str().to_owned()).or_default();
        *count = if is_added { *count + 1 } else { count.saturating_sub(1) };
        self.shared_by_pods.retain(|_, count| *count > 0);
    }

    /// Returns true if service mesh support is enabled.
    pub(crate) fn has_service_mesh(&self) -> bool {
        self.mesh.is_on
    }

    /// Returns how an endpoint takes part in the service mesh.
    pub(crate) fn mesh_role(&self, endpoint: &Endpoint) -> MeshRole {
        self.mesh.role(endpoint, endpoint.namespace.as_ref().and_then(|name| self.namespaces.get(name)))
    }

    pub(crate) fn role_at(&self, slot: Slot) -> MeshRole {
        self.endpoints.get(slot).map(|entry| self.mesh_role(&entry.endpoint)).unwrap_or_default()
    }

    /// Returns the waypoint for connections to a pod's own address.
    pub(crate) fn waypoint_of(&self, pod: &Endpoint) -> Option<ObjectName> {
        let namespace = pod.namespace.as_ref()?;
        waypoint::used_by(&pod.labels, namespace, self.namespaces.get(namespace))
    }

    pub(crate) fn binding_of(&self, service: &ObjectName) -> Binding {
        self.mesh.binding_of(service, service.namespace.as_ref().and_then(|name| self.namespaces.get(name)))
    }

    pub(crate) fn waypoint_asks(&self, waypoint: &ObjectName) -> bool {
        self.mesh.asks(waypoint)
    }

    /// Returns a selector for the pods of the waypoints that ask the agent, if there are any.
    pub(crate) fn asking_waypoints(&self) -> Option<Selector> {
        self.mesh.asking.pods().filter(|_| self.mesh.is_on)
    }

    pub(crate) fn policy(&self, id: &PolicyId) -> Option<&Policy> {
        self.policies.get(id).map(Box::as_ref)
    }

    /// Returns all policies that the kernel enforces for a pod in a direction, in evaluation order.
    pub(crate) fn policies_of_pod(&self, slot: Slot, direction: Direction) -> Vec<Cow<'_, Policy>> {
        let own = PodPolicies::new(self, slot, direction);
        let mut policies = own.for_kernel();
        if own.has_proxy() {
            policies = with_optimistic_tiers(&policies, direction);
        }
        let Some((entry, first)) = self.endpoints.get(slot).zip(policies.first()) else { return policies };
        let mut all = Vec::new();
        for (number, guard) in
            Guard::all(self, (slot, &entry.endpoint), direction, &own).into_iter().enumerate()
        {
            all.push(Cow::Owned(guard.into_policy(number, direction, first)));
        }
        all.extend(policies);
        all
    }

    pub(crate) fn pods(&self) -> impl Iterator<Item = (Slot, &Endpoint)> {
        self.endpoints
            .iter()
            .map(|(slot, entry)| (slot, &entry.endpoint))
            .filter(|(_, endpoint)| !endpoint.is_host())
    }

    pub(crate) fn local_pods(&self) -> impl Iterator<Item = (Slot, &Endpoint)> {
        self.local.iter().filter_map(|slot| Some((*slot, &self.endpoints.get(*slot)?.endpoint)))
    }

    /// Returns the pods that a policy selects.
    pub(crate) fn pods_of(&self, policy: &Policy) -> Vec<&Endpoint> {
        let slots = self.index.find(&policy.selector).into_iter().flat_map(|id| self.index.matched(id));
        let matched = slots.filter_map(|slot| self.endpoints.get(slot)).map(|entry| &entry.endpoint);
        matched.filter(|endpoint| !endpoint.is_host()).collect()
    }

    /// Returns the pods that a policy selects and whose requests no proxy checks.
    pub(crate) fn pods_without_proxy(&self, policy: &Policy) -> Vec<&Endpoint> {
        let mut pods = self.pods_of(policy);
        pods.retain(|pod| !self.mesh_role(pod).has_proxy_for(policy));
        pods
    }

    /// Returns the pods in a namespace that match a selector. The selector does not have to be in the index.
    pub(crate) fn pods_in(&self, namespace: &Name, selector: &Selector) -> Vec<(Slot, &Endpoint)> {
        let slots = self.by_namespace.get(namespace).into_iter().flatten();
        let is_match = |slot: Slot| self.labels_of(slot).is_some_and(|labels| labels.matches(selector));
        let matched = slots.filter(|slot| is_match(**slot));
        matched.filter_map(|slot| Some((*slot, &self.endpoints.get(*slot)?.endpoint))).collect()
    }

    /// Returns whether the service account in a client's certificate matches a selector, or `None` if the certificate
    /// is unknown.
    pub(crate) fn certificate_matches(&self, certificate: &Certificate, selector: &Selector) -> Option<bool> {
        let account = match certificate {
            Certificate::Unknown => return None,
            Certificate::None => return Some(false),
            Certificate::Of(account) => account,
        };
        let client = Endpoint {
            namespace: account.namespace.clone(),
            // A placeholder: selectors cannot match on an endpoint's name.
            name: account.name.clone(),
            labels: Arc::default(),
            account: Some(account.name.clone()),
            addresses: Arc::default(),
            ports: Arc::default(),
            local: false,
            profiles: None,
            has_proxy: false,
        };
        Some(labels(&self.namespaces, &self.accounts, &client).matches(selector))
    }
}
