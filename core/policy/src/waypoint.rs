//! Istio waypoints: the L7 proxies through which requests reach pods in ambient mode. Labels on a pod or its namespace
//! name the waypoint to use (Istio, "Configure waypoint proxies").

mod asking;

use std::collections::BTreeSet;

use tartan_model::{Name, ObjectName, Order};
use tartan_objects::istio::{GATEWAY_NAME, HBONE, MANAGED, USE_WAYPOINT, WAYPOINT_NAMESPACE};
use tartan_objects::label::{LabelValue, Labels};

use crate::Selector;
use crate::form::{
    Action, Kind, PeerMatch, Policy, PolicyId, PortSet, Ports, Rule, Stage, TCP, Tier, Traffic,
};
use crate::kubernetes::{pods_with, within};
use crate::labels::{LabelMap, NAMESPACE, NAMESPACE_PREFIX};

pub(crate) use asking::AskingWaypoints;

/// The label value that opts a pod out of using a waypoint.
const NONE: &str = "none";

/// Returns the waypoint that a pod uses, from the pod's labels or else its namespace's. A waypoint's own pods use none.
pub(crate) fn used_by(own: &Labels, namespace: &Name, of_namespace: Option<&LabelMap>) -> Option<ObjectName> {
    if is_waypoint_pod(own) {
        return None;
    }
    let own = |key: &str| own.get(key).map(LabelValue::as_str);
    let inherited = |key: &str| of_namespace.and_then(|labels| labels.get(key)).map(String::as_str);
    let (name, waypoint_namespace) = match own(USE_WAYPOINT) {
        Some(name) => (name, own(WAYPOINT_NAMESPACE)),
        None => (inherited(USE_WAYPOINT)?, inherited(WAYPOINT_NAMESPACE)),
    };
    let name = Some(name).filter(|name| *name != NONE)?.parse().ok()?;
    let namespace = waypoint_namespace.map_or_else(|| Some(namespace.clone()), |text| text.parse().ok())?;
    Some(ObjectName { namespace: Some(namespace), name })
}

/// Returns true if the labels mark the pod as an instance of a waypoint proxy.
pub(crate) fn is_waypoint_pod(own: &Labels) -> bool {
    let (key, controller) = MANAGED;
    own.get(key).is_some_and(|value| value.as_str() == controller)
}

/// Returns the name of the waypoint Gateway that this pod is an instance of, if any.
pub(crate) fn gateway_of(own: &Labels, namespace: &Name) -> Option<ObjectName> {
    let name = own.get(GATEWAY_NAME).filter(|_| is_waypoint_pod(own))?.as_str().parse().ok()?;
    Some(ObjectName { namespace: Some(namespace.clone()), name })
}

/// Returns true if the labels that select a namespace's waypoint have changed.
pub(crate) fn waypoint_changed(before: Option<&LabelMap>, now: Option<&LabelMap>) -> bool {
    let named = |labels: Option<&LabelMap>, key: &str| labels.and_then(|labels| labels.get(key)).cloned();
    [USE_WAYPOINT, WAYPOINT_NAMESPACE].iter().any(|key| named(before, key) != named(now, key))
}

/// Returns a selector for the pods that use the waypoint `namespace/gateway`. It must agree with [`used_by`].
pub(crate) fn users(namespace: &Name, gateway: &Name) -> Selector {
    let named_by = |prefix: &str| {
        let [name, waypoint_namespace] =
            [USE_WAYPOINT, WAYPOINT_NAMESPACE].map(|key| format!("{prefix}{key}"));
        let is_in = Selector::Is(waypoint_namespace.clone(), namespace.to_string());
        let in_same_namespace = within(namespace, Selector::Not(Box::new(Selector::Has(waypoint_namespace))));
        Selector::Is(name, gateway.to_string()).and(Selector::Or(vec![is_in, in_same_namespace]))
    };
    let own = Selector::Has(USE_WAYPOINT.into());
    let inherited = Selector::Not(Box::new(own)).and(named_by(NAMESPACE_PREFIX));
    let is_user = Selector::Or(vec![named_by(""), inherited]);
    Selector::Has(NAMESPACE.into()).and(is_user).and(non_waypoint_pods())
}

/// Returns a selector that excludes the pods of waypoint proxies.
pub(crate) fn non_waypoint_pods() -> Selector {
    let (key, controller) = MANAGED;
    Selector::IsNot(key.into(), controller.into())
}

/// Returns a match for the HBONE port, on which waypoints open tunnels to pods.
pub(crate) fn tunnels() -> Traffic {
    let server = PortSet { any_of: Some(vec![Ports::Range(HBONE, HBONE)]), none_of: Vec::new() };
    Traffic { protocol: TCP, server, client: PortSet::default() }
}

/// Generates the ingress policy in `tier` for pods that use the waypoint `gateway`.
///
/// `action` applies to the waypoint's tunnels. In [`Tier::WAYPOINT`], which is used if a pod's rules match on HTTP
/// requests, the policy also denies all other tunnels, because those would skip the request checks.
pub(crate) fn policy(gateway: &ObjectName, tier: &str, action: Action) -> Policy {
    let ObjectName { namespace, name } = gateway.clone();
    let (key, controller) = MANAGED;
    let is_of_gateway =
        Selector::Is(GATEWAY_NAME.into(), name.to_string()).and(Selector::Is(key.into(), controller.into()));
    let pods = match &namespace {
        Some(namespace) => within(namespace, is_of_gateway),
        None => is_of_gateway,
    };
    let tunnel_rule = |number, action, remotes: Option<Vec<PeerMatch>>| Rule {
        traffic: Some(vec![tunnels()]),
        peers: remotes,
        ..Rule::new(number, action)
    };
    let mut rules = vec![tunnel_rule(0, action, Some(vec![pods_with(pods)]))];
    if tier == Tier::WAYPOINT {
        rules.push(tunnel_rule(1, Action::Deny, None));
    }
    Policy {
        id: PolicyId { name, namespace, kind: Kind::Waypoint },
        tier: Tier::built_in(tier).unwrap_or_else(|| Tier::missing(tier)),
        order: Order::LAST,
        stored_name: None,
        selector: Selector::All,
        stages: BTreeSet::from([Stage::Local]),
        ingress: Some(rules),
        egress: None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
mod tests {
    use std::collections::BTreeMap;

    use tartan_objects::endpoint::valid_labels;

    use super::*;
    use crate::labels::EndpointLabels;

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
            let labels = EndpointLabels {
                own: &own,
                namespace: Some(&shop),
                of_namespace: Some(&inherited),
                account: None,
                of_account: None,
                is_pod: true,
                pod: None,
                backends: None,
            };
            for gateway in ["shop/w", "shop/v", "ops/w"].map(|name| name.parse::<ObjectName>().unwrap()) {
                let is_selected = labels.matches(&users(gateway.namespace.as_ref().unwrap(), &gateway.name));
                assert_eq!(is_selected, used.as_ref() == Some(&gateway), "{gateway} {own:?} {inherited:?}");
            }
        }
        assert!(waypoint_changed(None, Some(&texts(&[(USE_WAYPOINT, "w")]))));
        assert!(!waypoint_changed(None, Some(&BTreeMap::new())));
    }
}
