//! Service mesh support in the compiler: sidecar proxies that check requests, Istio waypoint proxies, and client
//! certificates.

use std::borrow::Cow;
use std::sync::Arc;

use tartan_model::{Name, ObjectName};
use tartan_objects::istio::PROXY_LABEL;

use super::{Engine, Key, labels};
use crate::form::{Action, Direction, Endpoint, Policy, Rule, Stage, Tier, TierDefault};
use crate::index::Slot;
use crate::request::Certificate;
use crate::waypoint::AskingWaypoints;
use crate::{Selector, waypoint};

/// The pod or namespace label that selects Istio's data plane mode, and its value for ambient mode (Istio, "Add
/// workloads to an ambient mesh").
const MODE: (&str, &str) = ("istio.io/dataplane-mode", "ambient");

/// How a pod takes part in the service mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct MeshRole {
    /// A proxy in the pod checks incoming requests with the agent.
    pub(crate) has_proxy: bool,
    /// The pod is in Istio's ambient mode: a proxy on the node intercepts its connections and carries them in tunnels.
    pub(crate) is_ambient: bool,
    /// The waypoint proxy through which requests reach the pod.
    pub(crate) waypoint: Option<ObjectName>,
    /// That waypoint checks every request with the agent.
    pub(crate) does_waypoint_ask: bool,
    /// The waypoint that this pod implements, if it is a waypoint's pod.
    pub(crate) gateway: Option<ObjectName>,
}

impl MeshRole {
    /// Returns true if the pod's own proxy or a waypoint checks its incoming requests with the agent.
    pub(crate) fn is_proxied(&self) -> bool {
        self.has_proxy || self.does_waypoint_ask
    }

    /// Returns true if a proxy enforces a policy's conditions on requests.
    pub(crate) fn has_proxy_for(&self, policy: &Policy) -> bool {
        self.is_proxied() || self.waypoint.is_some() && policy.is_istios()
    }
}

impl<K: Key> Engine<K> {
    /// Enables or disables support for proxies, waypoints and certificates. Takes effect at the next
    /// [`Engine::settle`].
    pub(crate) fn set_service_mesh(&mut self, is_on: bool) {
        if std::mem::replace(&mut self.has_service_mesh, is_on) != is_on {
            let pods = self.endpoints.iter().filter(|(_, entry)| !entry.endpoint.is_host());
            self.dirty.extend(pods.map(|(slot, _)| slot));
        }
    }

    /// Sets the waypoints that ask the agent. Takes effect at the next [`Engine::settle`].
    pub(crate) fn set_asking_waypoints(&mut self, asking: AskingWaypoints) {
        if self.asking_waypoints != asking {
            self.asking_waypoints = asking;
            let pods = self.endpoints.iter().filter(|(_, entry)| self.waypoint_of(&entry.endpoint).is_some());
            let pods: Vec<Slot> = pods.map(|(slot, _)| slot).collect();
            self.dirty.extend(pods);
        }
    }

    /// Returns true if service mesh support is enabled.
    pub(crate) fn has_service_mesh(&self) -> bool {
        self.has_service_mesh
    }

    /// Returns how an endpoint takes part in the service mesh. Host endpoints never do.
    pub(crate) fn mesh_role(&self, endpoint: &Endpoint) -> MeshRole {
        let Some(namespace) = &endpoint.namespace else { return MeshRole::default() };
        let (own, of_namespace) = (&endpoint.labels, self.namespaces.get(namespace));
        let (mode, ambient) = MODE;
        let own_mode = own.get(mode).map(|value| value.as_str());
        let is_ambient = own_mode.or_else(|| of_namespace?.get(mode).map(String::as_str)) == Some(ambient);
        if !self.has_service_mesh {
            return MeshRole { is_ambient, ..MeshRole::default() };
        }
        let waypoint = self.waypoint_of(endpoint);
        MeshRole {
            has_proxy: endpoint.has_proxy,
            is_ambient,
            does_waypoint_ask: waypoint.as_ref().is_some_and(|it| self.asking_waypoints.contains(it)),
            waypoint,
            gateway: waypoint::gateway_of(own, namespace),
        }
    }

    /// Returns the waypoint named by the labels of a pod or its namespace, even if service mesh support is disabled.
    pub(crate) fn waypoint_of(&self, pod: &Endpoint) -> Option<ObjectName> {
        let namespace = pod.namespace.as_ref()?;
        waypoint::used_by(&pod.labels, namespace, self.namespaces.get(namespace))
    }

    /// Returns true if the proxy that checks a pod's incoming requests is an Istio proxy.
    pub(crate) fn has_istio_proxy(&self, endpoint: &Endpoint) -> bool {
        let proxy = endpoint.labels.get(PROXY_LABEL).map(|value| value.as_str());
        proxy == Some("istio")
            || waypoint::is_waypoint_pod(&endpoint.labels)
            || self.mesh_role(endpoint).waypoint.is_some()
    }

    /// Returns the policies that apply to a pod in a direction, in evaluation order.
    ///
    /// If the pod uses a waypoint, generated ingress policies are added. They exempt the waypoint's tunnels from Istio's
    /// policies. When a rule matches on HTTP requests, they deny all other tunnels. They then also exempt the waypoint from
    /// network policies, but only if it asks the agent.
    pub(crate) fn policies_of_pod(&self, slot: Slot, direction: Direction) -> Vec<Cow<'_, Policy>> {
        let policies = self.policies_of(slot, direction, Stage::Local);
        let mut all: Vec<Cow<'_, Policy>> = policies.into_iter().map(Cow::Borrowed).collect();
        if direction == Direction::Egress || !self.has_service_mesh {
            return all;
        }
        let role = self.endpoints.get(slot).map(|entry| self.mesh_role(&entry.endpoint)).unwrap_or_default();
        let Some(gateway) = &role.waypoint else { return all };
        let mut rules = all.iter().filter_map(|policy| policy.rules(direction)).flatten();
        let has_http_rules = rules.any(|rule| rule.request.is_some());
        let generated = |tier, action| Cow::Owned(waypoint::policy(gateway, tier, action));
        if has_http_rules && role.does_waypoint_ask {
            all.insert(0, generated(Tier::WAYPOINT, Action::Allow));
            return all;
        }
        // Insert between Istio's ALLOW and DENY policies. A user's ALLOW policy must stay first in its tier,
        // because explanations attribute the tier's default deny to the first policy.
        let at = all.iter().take_while(|policy| policy.tier.name == Tier::ISTIO_ALLOW).count();
        let mut tiers = Tier::ISTIO_TIERS.to_vec();
        tiers.retain(|tier| all.iter().any(|policy| policy.tier.name == *tier));
        drop(all.splice(at..at, tiers.into_iter().map(|tier| generated(tier, Action::Pass))));
        if has_http_rules {
            all.insert(0, generated(Tier::WAYPOINT, Action::Pass));
        }
        all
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

/// Extends a list of policies so that it allows a connection if any request on that connection could be allowed.
///
/// For allow and deny rules that need a proxy, it is enough to assume the more permissive outcome. A `Pass` rule has
/// none: if it matches, the next tier may allow, and if not, a later rule of its own tier may allow. Such a tier is
/// therefore followed by a copy of itself that can allow but never denies.
pub(crate) fn with_optimistic_tiers<'a>(
    policies: &[Cow<'a, Policy>],
    direction: Direction,
) -> Vec<Cow<'a, Policy>> {
    let is_conditional_pass = |rule: &&Rule| rule.action == Action::Pass && rule.needs_proxy();
    let mut all = Vec::new();
    for tier in policies.chunk_by(|one, next| one.tier == next.tier) {
        all.extend_from_slice(tier);
        let rules = tier.iter().filter_map(|policy| policy.rules(direction)).flatten();
        if rules.skip_while(|rule| !is_conditional_pass(rule)).any(|rule| rule.action == Action::Allow) {
            all.extend(tier.iter().map(|policy| Cow::Owned(without_denial(policy, direction))));
        }
    }
    all
}

/// Returns the copy of a policy that [`with_optimistic_tiers`] inserts after the policy's tier. `Log` rules are
/// dropped, as are `Pass` and `Deny` rules that need a proxy. The remaining `Deny` rules become `Pass`.
fn without_denial(policy: &Policy, direction: Direction) -> Policy {
    let again = |rule: &Rule| match rule.action {
        Action::Log => None,
        Action::Pass | Action::Deny if rule.needs_proxy() => None,
        Action::Deny => Some(Rule { action: Action::Pass, ..rule.clone() }),
        Action::Pass | Action::Allow => Some(rule.clone()),
    };
    let rules = Some(policy.rules(direction).unwrap_or_default().iter().filter_map(again).collect());
    let (ingress, egress) = match direction {
        Direction::Ingress => (rules, None),
        Direction::Egress => (None, rules),
    };
    let tier = Tier {
        name: format!("{} again", policy.tier.name),
        default_action: TierDefault::Pass,
        ..policy.tier.clone()
    };
    Policy { tier, ingress, egress, ..policy.clone() }
}
