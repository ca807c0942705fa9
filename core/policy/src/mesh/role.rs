//! Works out how each pod takes part in the service mesh.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Name, ObjectName};
use tartan_objects::istio::{
    CANARY, CANARY_NAMESPACE, GATEWAY_CONTROLLER, GATEWAY_NAME, ISTIO, MANAGED, PROXY_LABEL, USE_WAYPOINT,
    WAYPOINT_NAMESPACE, is_waypoint,
};
use tartan_objects::label::{LabelValue, Labels};

use super::asking::AskingWaypoints;
use super::detour::Detours;
use super::waypoint;
use crate::form::{Endpoint, Policy};
use crate::labels::LabelMap;
use crate::ranges::AddressRanges;

/// The pod or namespace label that selects Istio's data plane mode, and its value for ambient mode.
const MODE: (&str, &str) = ("istio.io/dataplane-mode", "ambient");
/// The labels that show a sidecar or a gateway of Istio. Its injector adds the second, and its gateway controller the third.
pub(crate) const WITH_ENVOY: [(&str, &str); 3] =
    [(PROXY_LABEL, ISTIO), ("security.istio.io/tlsMode", ISTIO), (MANAGED.0, GATEWAY_CONTROLLER)];
/// The labels with which a pod stays out of ambient mode, or without a sidecar.
const OPT_OUTS: [(&str, &str); 2] = [(MODE.0, "none"), ("sidecar.istio.io/inject", "false")];
/// The label of pods whose sidecar accepts tunnels.
const TUNNEL: (&str, &str) = ("networking.istio.io/tunnel", "http");
/// The Service or namespace label that sends the requests of gateways through the waypoint.
const FOR_GATEWAYS: (&str, &str) = ("istio.io/ingress-use-waypoint", "true");

/// The kind of Istio proxy that handles a pod's connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Member {
    /// The pod is outside Istio's mesh.
    #[default]
    None,
    Sidecar,
    Gateway,
    /// The node's ztunnel intercepts the pod's connections.
    Ambient,
    Waypoint,
}

/// The labels by which a Service or its namespace uses a waypoint in another namespace.
pub(crate) const WAYPOINT_HOMES: [&str; 2] = [WAYPOINT_NAMESPACE, CANARY_NAMESPACE];

/// The waypoint through which clients reach a Service.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Binding {
    pub(crate) waypoint: Option<ObjectName>,
    /// True if gateways use the waypoint too. Otherwise only ambient pods do.
    pub(crate) is_for_gateways: bool,
    /// A second waypoint, which gets a share of the connections.
    pub(crate) canary: Option<ObjectName>,
}

impl Binding {
    pub(crate) fn new(own: &Labels, namespace: &Name, of_namespace: Option<&LabelMap>) -> Binding {
        let Some(waypoint) = waypoint::used_by(own, namespace, of_namespace) else {
            return Binding::default();
        };
        Binding {
            waypoint: Some(waypoint),
            is_for_gateways: inherits(own, of_namespace, FOR_GATEWAYS),
            canary: waypoint::canary_of(own, namespace, of_namespace),
        }
    }

    pub(crate) fn waypoints(&self) -> impl Iterator<Item = &ObjectName> {
        self.waypoint.iter().chain(&self.canary)
    }
}

/// How a pod takes part in the service mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct MeshRole {
    /// A proxy in the pod checks incoming requests with the agent.
    pub(crate) has_proxy: bool,
    pub(crate) member: Member,
    /// The pod has no proxy, and a label that keeps it out of Istio's mesh.
    pub(crate) has_opted_out: bool,
    pub(crate) accepts_tunnels: bool,
    /// The Gateway that this pod is an instance of.
    pub(crate) gateway: Option<ObjectName>,
    /// The pod belongs to a waypoint that checks every request with the agent.
    pub(crate) asks: bool,
    /// The waypoints that may forward requests to the pod, each with true if it checks them with the agent.
    pub(crate) waypoints: BTreeMap<ObjectName, bool>,
    /// A route leads a waypoint that does not ask to the pod. It may connect without a tunnel, even if the pod accepts one.
    pub(crate) is_detour_target: bool,
    /// The binding of the pod's first Service.
    pub(crate) usual: Binding,
}

impl MeshRole {
    /// Returns true if Istio itself enforces its AuthorizationPolicies for the pod.
    pub(crate) fn is_istios(&self) -> bool {
        self.member != Member::None
    }

    /// Returns true if the pod's own proxy or a waypoint checks its incoming requests with the agent.
    pub(crate) fn is_proxied(&self) -> bool {
        self.has_proxy || self.waypoints.values().any(|asks| *asks)
    }

    /// Returns true if a waypoint that does not ask may connect to the pod without a tunnel.
    pub(crate) fn has_plain_waypoint(&self) -> bool {
        self.is_detour_target || !self.accepts_tunnels && self.waypoints.values().any(|asks| !asks)
    }

    /// Returns true if a proxy enforces a policy's conditions on requests.
    pub(crate) fn has_proxy_for(&self, policy: &Policy) -> bool {
        if !policy.is_istios() {
            return self.is_proxied();
        }
        let is_at_waypoint = !policy.targets.is_empty() && !self.waypoints.is_empty();
        is_at_waypoint
            || self.has_proxy
            || self.has_opted_out
            || !matches!(self.member, Member::None | Member::Ambient)
    }
}

/// A Service with labels about its waypoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BoundService {
    labels: Labels,
    selector: BTreeMap<String, String>,
}

impl BoundService {
    /// Returns `None` if the Service leaves the choice of its waypoint to its namespace.
    pub(crate) fn new(labels: &Labels, selector: &BTreeMap<String, String>) -> Option<BoundService> {
        let is_bound = [USE_WAYPOINT, CANARY, FOR_GATEWAYS.0].into_iter().any(|key| labels.contains_key(key));
        is_bound.then(|| BoundService { labels: labels.clone(), selector: selector.clone() })
    }
}

/// The settings of the service mesh that are not among a pod's or a namespace's labels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Mesh {
    /// True if proxies can ask the agent, and AuthorizationPolicies are enforced.
    pub(crate) is_on: bool,
    pub(crate) asking: AskingWaypoints,
    /// The addresses that pods can have.
    pub(crate) pools: AddressRanges,
    pub(crate) detours: Detours,
    /// By namespace and name.
    pub(crate) services: BTreeMap<Name, BTreeMap<Name, BoundService>>,
}

impl Mesh {
    /// Returns a pod's role. Host endpoints have none.
    pub(crate) fn role(&self, pod: &Endpoint, of_namespace: Option<&LabelMap>) -> MeshRole {
        let Some(namespace) = &pod.namespace else { return MeshRole::default() };
        let member = member(&pod.labels, of_namespace);
        let mut role = MeshRole { has_proxy: self.is_on && pod.has_proxy, member, ..MeshRole::default() };
        role.has_opted_out = member == Member::None
            && !pod.has_proxy
            && OPT_OUTS.into_iter().any(|label| has(&pod.labels, label));
        role.accepts_tunnels =
            matches!(member, Member::Ambient | Member::Waypoint) || has(&pod.labels, TUNNEL);
        if matches!(member, Member::Gateway | Member::Waypoint) {
            let name = pod.labels.get(GATEWAY_NAME).and_then(|name| name.as_str().parse().ok());
            role.gateway = name.map(|name| ObjectName { namespace: Some(namespace.clone()), name });
        }
        if member == Member::Waypoint {
            role.asks = role.gateway.as_ref().is_some_and(|name| self.asks(name));
            return role;
        }
        role.is_detour_target = self.detours.targets.waypoints_of(pod).any(|it| !self.asks(it));
        let mut bindings = Vec::new();
        for service in self.services.get(namespace).into_iter().flat_map(BTreeMap::values) {
            let has_label = |(key, value): (&String, &String)| has(&pod.labels, (key, value));
            if !service.selector.is_empty() && service.selector.iter().all(has_label) {
                bindings.push(Binding::new(&service.labels, namespace, of_namespace));
            }
        }
        let inherited = Binding::new(&Labels::new(), namespace, of_namespace);
        if inherited.waypoint.is_some() {
            bindings.push(inherited);
        }
        bindings.push(Binding::new(&pod.labels, namespace, of_namespace));
        for name in bindings.iter().flat_map(Binding::waypoints) {
            role.waypoints.insert(name.clone(), self.asks(name));
        }
        role.usual = bindings.swap_remove(0);
        role
    }

    pub(crate) fn asks(&self, waypoint: &ObjectName) -> bool {
        self.is_on && self.asking.contains(waypoint)
    }

    pub(crate) fn binding_of(&self, service: &ObjectName, of_namespace: Option<&LabelMap>) -> Binding {
        let Some(namespace) = &service.namespace else { return Binding::default() };
        match self.services.get(namespace).and_then(|all| all.get(&service.name)) {
            Some(bound) => Binding::new(&bound.labels, namespace, of_namespace),
            None => Binding::new(&Labels::new(), namespace, of_namespace),
        }
    }

    /// Returns the namespaces that Services name as the home of their waypoint.
    pub(crate) fn shared_by_services(&self) -> BTreeSet<String> {
        let services = self.services.values().flat_map(BTreeMap::values);
        let values = services.flat_map(|service| WAYPOINT_HOMES.map(|key| service.labels.get(key)));
        values.flatten().map(|value| value.as_str().to_owned()).collect()
    }
}

/// Returns true if a change of a namespace's labels can change the roles of its pods.
pub(crate) fn changes_roles(before: Option<&LabelMap>, now: Option<&LabelMap>) -> bool {
    let differs =
        |key: &str| before.and_then(|labels| labels.get(key)) != now.and_then(|labels| labels.get(key));
    [MODE.0, USE_WAYPOINT, WAYPOINT_NAMESPACE, CANARY, CANARY_NAMESPACE, FOR_GATEWAYS.0]
        .into_iter()
        .any(differs)
}

fn member(own: &Labels, of_namespace: Option<&LabelMap>) -> Member {
    if is_waypoint(own) {
        Member::Waypoint
    } else if WITH_ENVOY.into_iter().any(|label| has(own, label)) {
        if own.contains_key(GATEWAY_NAME) { Member::Gateway } else { Member::Sidecar }
    } else if inherits(own, of_namespace, MODE) {
        Member::Ambient
    } else {
        Member::None
    }
}

fn has(labels: &Labels, (key, value): (&str, &str)) -> bool {
    labels.get(key).is_some_and(|found| found.as_str() == value)
}

/// Returns true if an object has the label, or lacks its key while its namespace has the label.
fn inherits(own: &Labels, of_namespace: Option<&LabelMap>, (key, value): (&str, &str)) -> bool {
    let inherited = || of_namespace?.get(key).map(String::as_str);
    own.get(key).map(LabelValue::as_str).or_else(inherited) == Some(value)
}
