//! What a service mesh adds to policies: proxies that ask about calls, waypoints, and certificates of clients.

use std::borrow::Cow;
use std::sync::Arc;

use tartan_model::{Name, ObjectName};
use tartan_objects::istio::PROXY_LABEL;

use super::{Engine, Key, labels};
use crate::call::Certificate;
use crate::form::{Action, Direction, End, Endpoint, Policy, Rule, Stage, Tier};
use crate::index::Slot;
use crate::{Selector, waypoint};

/// The label, of pods and of namespaces, that says how pods are part of a mesh, and its value for ambient mode (Istio, "Add
/// workloads to an ambient mesh").
const MODE: (&str, &str) = ("istio.io/dataplane-mode", "ambient");

/// What a pod is in a service mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct MeshRole {
    /// Its own proxy asks about calls.
    pub(crate) has_proxy: bool,
    /// The node takes its connections and brings them in tunnels.
    pub(crate) is_ambient: bool,
    /// Calls to it come from this waypoint.
    pub(crate) waypoint: Option<ObjectName>,
    /// It belongs to this waypoint.
    pub(crate) gateway: Option<ObjectName>,
}

impl MeshRole {
    /// Whether somebody asks about the calls that it receives.
    pub(crate) fn is_asked(&self) -> bool {
        self.has_proxy || self.waypoint.is_some()
    }
}

impl<K: Key> Engine<K> {
    /// Has proxies, waypoints and certificates count or not. What follows for pods waits for [`Engine::settle`].
    pub(crate) fn set_service_mesh(&mut self, is_on: bool) {
        if std::mem::replace(&mut self.has_service_mesh, is_on) != is_on {
            let pods = self.endpoints.iter().filter(|(_, known)| !known.endpoint.is_host());
            self.waiting.extend(pods.map(|(slot, _)| slot));
        }
    }

    /// Whether they count.
    pub(crate) fn has_service_mesh(&self) -> bool {
        self.has_service_mesh
    }

    /// What an endpoint is in the service mesh. A host endpoint is nothing there.
    pub(crate) fn mesh_role(&self, endpoint: &Endpoint) -> MeshRole {
        let Some(namespace) = &endpoint.namespace else { return MeshRole::default() };
        let (own, of_namespace) = (&endpoint.labels, self.namespaces.get(namespace));
        let (mode, ambient) = MODE;
        let own_mode = own.get(mode).map(|value| value.as_str());
        let is_ambient = own_mode.or_else(|| of_namespace?.get(mode).map(String::as_str)) == Some(ambient);
        if !self.has_service_mesh {
            return MeshRole { is_ambient, ..MeshRole::default() };
        }
        MeshRole {
            has_proxy: endpoint.has_proxy,
            is_ambient,
            waypoint: self.waypoint_of(endpoint),
            gateway: waypoint::gateway_of(own, namespace),
        }
    }

    /// The waypoint that a pod's labels name, or those of its namespace, whether waypoints count or not.
    pub(crate) fn waypoint_of(&self, pod: &Endpoint) -> Option<ObjectName> {
        let namespace = pod.namespace.as_ref()?;
        waypoint::used_by(&pod.labels, namespace, self.namespaces.get(namespace))
    }

    /// Whether it is one of Istio's proxies that asks about the calls that a pod receives.
    pub(crate) fn is_asked_by_istio(&self, endpoint: &Endpoint) -> bool {
        let proxy = endpoint.labels.get(PROXY_LABEL).map(|value| value.as_str());
        proxy == Some("istio")
            || waypoint::is_of_waypoint(&endpoint.labels)
            || self.mesh_role(endpoint).waypoint.is_some()
    }

    /// The policies about a pod in a direction, in the order in which they are judged. If one of them asks about calls, and a
    /// waypoint will, nobody else may use the pod's tunnels. Otherwise Istio's policies do not keep the waypoint off.
    pub(crate) fn policies_of_pod(&self, slot: Slot, direction: Direction) -> Vec<Cow<'_, Policy>> {
        let policies = self.policies_of(slot, direction, Stage::Local);
        let mut all: Vec<Cow<'_, Policy>> = policies.into_iter().map(Cow::Borrowed).collect();
        if direction == Direction::Egress {
            return all;
        }
        let is_used = |tier: &&str| all.iter().any(|policy| policy.tier.name == *tier);
        let mut rules = all.iter().filter_map(|policy| policy.rules(direction)).flatten();
        let (tiers, at): (Vec<&str>, usize) = if rules.any(|rule| rule.call.is_some()) {
            (vec![Tier::WAYPOINT], 0)
        } else {
            // Behind those that allow, as the first of these stands for the end of their tier, and before those that deny.
            let allow = all.iter().take_while(|policy| policy.tier.name == Tier::ISTIO_ALLOW);
            (Tier::OF_ISTIO.into_iter().filter(is_used).collect(), allow.count())
        };
        let endpoint = self.endpoints.get(slot).filter(|_| !tiers.is_empty()).map(|known| &known.endpoint);
        if let Some(gateway) = endpoint.and_then(|endpoint| self.mesh_role(endpoint).waypoint) {
            let of_waypoint = tiers.iter().map(|tier| Cow::Owned(waypoint::policy(&gateway, tier)));
            drop(all.splice(at..at, of_waypoint));
        }
        all
    }

    /// The pods that a policy is about.
    pub(crate) fn pods_of(&self, policy: &Policy) -> Vec<&Endpoint> {
        let slots = self.index.find(&policy.selector).into_iter().flat_map(|id| self.index.picked(id));
        let picked = slots.filter_map(|slot| self.endpoints.get(slot)).map(|known| &known.endpoint);
        picked.filter(|endpoint| !endpoint.is_host()).collect()
    }

    /// Of these those for which nobody asks about calls.
    pub(crate) fn unasked(&self, policy: &Policy) -> Vec<&Endpoint> {
        let mut pods = self.pods_of(policy);
        pods.retain(|pod| !self.mesh_role(pod).is_asked());
        pods
    }

    /// The pods of a namespace that a selector picks, whether it is in use or not.
    pub(crate) fn pods_in(&self, namespace: &Name, selector: &Selector) -> Vec<(Slot, &Endpoint)> {
        let slots = self.by_namespace.get(namespace).into_iter().flatten();
        let is_picked = |slot: Slot| self.labels_of(slot).is_some_and(|labels| labels.fit(selector));
        let picked = slots.filter(|slot| is_picked(**slot));
        picked.filter_map(|slot| Some((*slot, &self.endpoints.get(*slot)?.endpoint))).collect()
    }

    /// Whether a client's certificate names an account with such labels; None if its certificate is not known.
    pub(crate) fn names(&self, certificate: &Certificate, selector: &Selector) -> Option<bool> {
        let account = match certificate {
            Certificate::Unknown => return None,
            Certificate::None => return Some(false),
            Certificate::Of(account) => account,
        };
        let client = Endpoint {
            namespace: account.namespace.clone(),
            // No selector asks for it.
            name: account.name.clone(),
            labels: Arc::default(),
            account: Some(account.name.clone()),
            addresses: Vec::new(),
            ports: Arc::default(),
            local: false,
            profiles: None,
            has_proxy: false,
        };
        Some(labels(&self.namespaces, &self.accounts, &client).fit(selector))
    }
}

/// Adds what is needed where no call is known, so that each rule that asks for one may hold or not. One that allows or denies
/// is taken for what lets more pass. But behind one that passes, both the next tier and the other rules may allow: those are
/// asked once more behind the tier, and deny nothing there.
pub(crate) fn either_way<'a>(policies: &[Cow<'a, Policy>], direction: Direction) -> Vec<Cow<'a, Policy>> {
    let may_pass = |rule: &&Rule| rule.action == Action::Pass && rule.asks_call();
    let mut all = Vec::new();
    for tier in policies.chunk_by(|one, next| one.tier == next.tier) {
        all.extend_from_slice(tier);
        let rules = tier.iter().filter_map(|policy| policy.rules(direction)).flatten();
        if rules.skip_while(|rule| !may_pass(rule)).any(|rule| rule.action == Action::Allow) {
            all.extend(tier.iter().map(|policy| Cow::Owned(without_denial(policy, direction))));
        }
    }
    all
}

/// A policy as it is asked behind its own tier: without what may have led there, and without denial.
fn without_denial(policy: &Policy, direction: Direction) -> Policy {
    let again = |rule: &Rule| match rule.action {
        Action::Log => None,
        Action::Pass | Action::Deny if rule.asks_call() => None,
        Action::Deny => Some(Rule { action: Action::Pass, ..rule.clone() }),
        Action::Pass | Action::Allow => Some(rule.clone()),
    };
    let rules = Some(policy.rules(direction).unwrap_or_default().iter().filter_map(again).collect());
    let (ingress, egress) = match direction {
        Direction::Ingress => (rules, None),
        Direction::Egress => (None, rules),
    };
    let tier = Tier { name: format!("{} again", policy.tier.name), end: End::Pass, ..policy.tier.clone() };
    Policy { tier, ingress, egress, ..policy.clone() }
}
