//! Finds the waypoints that ask the agent about every request. Only those enforce network policies for the original client.

use std::collections::BTreeSet;

use tartan_model::ObjectName;
use tartan_objects::istio::{AuthorizationAction, AuthorizationPolicy, AuthorizationRule, ROOT_NAMESPACE};

use crate::authorization::GATEWAY_API;

/// The agent's name among the extension providers of Istio's mesh configuration.
const PROVIDER: &str = "tartan";
/// The GatewayClass of waypoints.
const CLASS: &str = "istio-waypoint";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AskingWaypoints {
    is_all: bool,
    named: BTreeSet<ObjectName>,
}

impl AskingWaypoints {
    /// Adds the waypoints that a policy makes ask (Istio, pilot/pkg/model/policyattachment.go, `ShouldAttachPolicy`). A Service as
    /// the target does not count, because the waypoint would forward other requests to the same pods unchecked.
    pub(crate) fn add(&mut self, policy: &AuthorizationPolicy) {
        let (namespace, spec) = (&policy.metadata.namespace, &policy.spec);
        let is_agent = spec.others.get("provider").is_some_and(|provider| provider["name"] == PROVIDER);
        let is_total = spec.rules.contains(&AuthorizationRule::default());
        if spec.action != AuthorizationAction::Custom || !is_agent || !is_total || !policy.is_enforced() {
            return;
        }
        for target in spec.target_refs.iter().filter(|target| target.group == GATEWAY_API) {
            if target.kind == "Gateway" {
                self.named
                    .insert(ObjectName { namespace: Some(namespace.clone()), name: target.name.clone() });
            } else if target.kind == "GatewayClass" {
                self.is_all |= target.name.as_str() == CLASS && namespace.as_str() == ROOT_NAMESPACE;
            }
        }
    }

    pub(crate) fn contains(&self, waypoint: &ObjectName) -> bool {
        self.is_all || self.named.contains(waypoint)
    }
}
