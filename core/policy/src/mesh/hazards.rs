//! Finds the policies of a pod that a service mesh keeps from working as written, for `tartan status`.

use super::guard::Guard;
use super::pod_policies::PodPolicies;
use super::ports::{covers_all_ports, lists_other_ports, names_tunnel};
use super::role::Member;
use crate::engine::{Engine, Key};
use crate::explain::Hidden;
use crate::form::{Direction, Endpoint, PolicyId};
use crate::index::Slot;

pub(crate) const WITHOUT_PORTS: &str = "a rule with HTTP conditions and without ports allows nothing for a pod with its own Envoy; \
     list Envoy's ports in the rule";
const CLOSES_TUNNEL: &str = "it denies some ports, so it closes Istio's tunnel, which carries all of them; `tartan policy lint` \
     prints the AuthorizationPolicy that reopens the tunnel, given `serviceMesh: true`";
const OPENS_PORTS: &str = "it lists ports, but its rule for port 15008 opens all others through Istio's tunnel; `tartan policy lint` \
     prints the AuthorizationPolicy that closes them";

/// Returns each such policy with a description of its problem.
pub(crate) fn of_pod<K: Key>(engine: &Engine<K>, pod: (Slot, &Endpoint)) -> Vec<(PolicyId, &'static str)> {
    let (slot, endpoint) = pod;
    let role = engine.mesh_role(endpoint);
    if !role.has_proxy && !role.accepts_tunnels || role.member == Member::Waypoint {
        return Vec::new();
    }
    let own = PodPolicies::new(engine, slot, Direction::Ingress);
    let mut found: Vec<_> =
        own.with_idle_http_rules().map(|policy| (policy.id.clone(), WITHOUT_PORTS)).collect();
    // Whether an AuthorizationPolicy or a proxy covers every client is a question for the lint.
    let is_restored = own.istio.iter().any(|policy| policy.targets.is_empty());
    if !role.accepts_tunnels || role.is_proxied() || is_restored {
        return found;
    }
    for guard in Guard::all(engine, pod, Direction::Ingress, &own) {
        let steps = guard.rules.into_iter().filter_map(|(_, step)| step);
        let denials =
            steps.filter(|step| step.rule.is_some() && matches!(step.hidden, Some(Hidden::Port(_))));
        for step in denials {
            let rules =
                engine.policy(&step.policy).into_iter().flat_map(|policy| policy.ingress.iter().flatten());
            if rules.filter(|rule| Some(rule.number) == step.rule).any(|rule| !covers_all_ports(rule)) {
                found.push((step.policy, CLOSES_TUNNEL));
            }
        }
    }
    for policy in own.network() {
        let rules = policy.ingress.as_deref().unwrap_or_default();
        if rules.iter().any(names_tunnel) && rules.iter().any(lists_other_ports) {
            found.push((policy.id.clone(), OPENS_PORTS));
        }
    }
    found
}
