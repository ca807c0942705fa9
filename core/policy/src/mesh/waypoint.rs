//! Istio waypoints: the proxies through which requests reach pods in ambient mode. Labels on a Service, a pod or their
//! namespace name the waypoint to use (Istio, "Configure waypoint proxies").

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Name, ObjectName, Order};
use tartan_objects::endpoint::valid_labels;
use tartan_objects::istio::{
    CANARY, CANARY_NAMESPACE, GATEWAY_NAME, MANAGED, USE_WAYPOINT, WAYPOINT_FOR, WAYPOINT_NAMESPACE,
    is_waypoint,
};
use tartan_objects::label::{LabelValue, Labels};

use super::ports::tunnels;
use crate::Selector;
use crate::engine::{Engine, Key};
use crate::form::{Action, Endpoint, Kind, Policy, PolicyId, Rule, Stage, Tier};
use crate::index::Slot;
use crate::kubernetes::{pods_with, within};
use crate::labels::LabelMap;

/// The label value that opts a pod out of using a waypoint.
const NONE: &str = "none";

/// Returns the waypoint that a pod or Service uses, from its labels or else its namespace's. A waypoint's own pods use none.
pub(crate) fn used_by(own: &Labels, namespace: &Name, of_namespace: Option<&LabelMap>) -> Option<ObjectName> {
    if is_waypoint(own) {
        return None;
    }
    named_by([USE_WAYPOINT, WAYPOINT_NAMESPACE], own, namespace, of_namespace)
}

/// Returns the second waypoint of a Service. It is inherited from the namespace only together with the first.
pub(crate) fn canary_of(
    own: &Labels,
    namespace: &Name,
    of_namespace: Option<&LabelMap>,
) -> Option<ObjectName> {
    let of_namespace = of_namespace.filter(|_| !own.contains_key(USE_WAYPOINT));
    named_by([CANARY, CANARY_NAMESPACE], own, namespace, of_namespace)
}

fn named_by(
    [name_key, namespace_key]: [&str; 2],
    own: &Labels,
    namespace: &Name,
    of_namespace: Option<&LabelMap>,
) -> Option<ObjectName> {
    let own = |key: &str| own.get(key).map(LabelValue::as_str);
    let inherited = |key: &str| of_namespace.and_then(|labels| labels.get(key)).map(String::as_str);
    let (name, waypoint_namespace) = match own(name_key) {
        Some(name) => (name, own(namespace_key)),
        None => (inherited(name_key)?, inherited(namespace_key)),
    };
    let name = Some(name).filter(|name| *name != NONE)?.parse().ok()?;
    let namespace = waypoint_namespace.map_or_else(|| Some(namespace.clone()), |text| text.parse().ok())?;
    Some(ObjectName { namespace: Some(namespace), name })
}

/// Returns true if a waypoint's pod accepts connections to pods' own addresses (`is_to_pod`), or else those to Services.
pub(crate) fn serves(own: &Labels, is_to_pod: bool) -> bool {
    let purpose = own.get(WAYPOINT_FOR).map_or("service", LabelValue::as_str);
    purpose == "all" || purpose == if is_to_pod { "workload" } else { "service" }
}

/// Returns a pod as Istio would create it for a waypoint that serves all addresses.
pub(crate) fn assumed_pod(ObjectName { namespace, name }: &ObjectName, addresses: &[IpAddr]) -> Endpoint {
    let labels = [MANAGED, (GATEWAY_NAME, name.as_str()), (WAYPOINT_FOR, "all")];
    Endpoint {
        namespace: namespace.clone(),
        name: name.clone(),
        labels: Arc::new(valid_labels(&labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into())),
        account: Some(name.clone()),
        addresses: addresses.into(),
        ports: Arc::default(),
        local: false,
        profiles: None,
        has_proxy: true,
    }
}

/// Returns a selector for the pods of all waypoints.
pub(crate) fn pods() -> Selector {
    let (key, controller) = MANAGED;
    Selector::Is(key.into(), controller.into())
}

/// Returns a selector that excludes the pods of waypoints.
pub(crate) fn non_waypoint_pods() -> Selector {
    let (key, controller) = MANAGED;
    Selector::IsNot(key.into(), controller.into())
}

/// Returns a selector for the pods of one waypoint.
pub(crate) fn instances(ObjectName { namespace, name }: &ObjectName) -> Selector {
    let named = Selector::Is(GATEWAY_NAME.into(), name.to_string()).and(pods());
    match namespace {
        Some(namespace) => within(namespace, named),
        None => named,
    }
}

pub(crate) fn pods_of<'a, K: Key>(engine: &'a Engine<K>, name: &ObjectName) -> Vec<(Slot, &'a Endpoint)> {
    name.namespace.as_ref().map(|namespace| engine.pods_in(namespace, &instances(name))).unwrap_or_default()
}

/// Returns a selector for the pods of these waypoints, if there are any.
pub(crate) fn instances_of<'a>(waypoints: impl Iterator<Item = &'a ObjectName>) -> Option<Selector> {
    let all: Vec<Selector> = waypoints.map(instances).collect();
    (!all.is_empty()).then_some(Selector::Or(all))
}

/// Generates the ingress policy of a pod that uses these waypoints, if it needs one.
///
/// The policy admits the waypoints that ask, because the agent then enforces the pod's policies for the original client. If
/// rules match on HTTP requests, it denies the tunnels of all pods but the waypoints, because those would skip the checks.
pub(crate) fn policy(waypoints: &BTreeMap<ObjectName, bool>, has_http_rules: bool) -> Option<Policy> {
    let ObjectName { namespace, name } = waypoints.keys().next()?.clone();
    let mut rules = Vec::new();
    for (action, asks) in [(Action::Allow, true), (Action::Pass, false)] {
        let of_kind = instances_of(waypoints.iter().filter(|it| *it.1 == asks).map(|it| it.0));
        let peers = of_kind.filter(|_| asks || has_http_rules).map(|pods| vec![pods_with(pods)]);
        if peers.is_some() {
            rules.push(Rule { peers, ..Rule::new(0, action) }.restricted_to_tcp());
        }
    }
    if has_http_rules {
        rules.push(Rule { traffic: Some(vec![tunnels()]), ..Rule::new(1, Action::Deny) });
    }
    Some(Policy {
        id: PolicyId { name, namespace, kind: Kind::Waypoint },
        tier: Tier::built_in(Tier::WAYPOINT)?,
        order: Order::LAST,
        stored_name: None,
        selector: Selector::All,
        targets: Vec::new(),
        stages: BTreeSet::from([Stage::Local]),
        ingress: Some((!rules.is_empty()).then_some(rules)?),
        egress: None,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
mod tests {
    use super::*;

    fn texts(of: &[(&str, &str)]) -> LabelMap {
        of.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn a_pod_uses_the_waypoint_that_its_labels_name() {
        const GATEWAY: &[(&str, &str)] = &[MANAGED, (GATEWAY_NAME, "w")];
        type Labels = &'static [(&'static str, &'static str)];
        let cases: [(Labels, Labels, Option<&str>); 8] = [
            (&[], &[], None),
            (&[(USE_WAYPOINT, "w")], &[], Some("shop/w")),
            (&[], &[(USE_WAYPOINT, "w")], Some("shop/w")),
            (&[(USE_WAYPOINT, "none")], &[(USE_WAYPOINT, "w")], None),
            (&[(USE_WAYPOINT, "v")], &[(USE_WAYPOINT, "w"), (WAYPOINT_NAMESPACE, "ops")], Some("shop/v")),
            (&[], &[(USE_WAYPOINT, "w"), (WAYPOINT_NAMESPACE, "ops")], Some("ops/w")),
            (&[(USE_WAYPOINT, "w"), (WAYPOINT_NAMESPACE, "ops")], &[], Some("ops/w")),
            (GATEWAY, &[(USE_WAYPOINT, "w")], None),
        ];
        let shop: Name = "shop".parse().unwrap();
        for (own, inherited, expected) in cases {
            let (own, inherited) = (valid_labels(&texts(own)), texts(inherited));
            let used = used_by(&own, &shop, Some(&inherited));
            assert_eq!(used.as_ref().map(ToString::to_string).as_deref(), expected, "{own:?} {inherited:?}");
        }
    }
}
