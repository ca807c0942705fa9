//! Finds the waypoints that ask the agent about every request. Only those enforce network policies for the original client.

use std::collections::BTreeSet;

use tartan_model::ObjectName;
use tartan_objects::istio::{AuthorizationAction, AuthorizationPolicy, AuthorizationRule, PROVIDER};

use super::authorization::{Target, targets};
use super::waypoint;
use crate::Selector;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AskingWaypoints {
    is_all: bool,
    named: BTreeSet<ObjectName>,
}

impl AskingWaypoints {
    /// Adds the waypoints that a policy makes ask. A Service as
    /// the target does not count, because the waypoint would forward other requests to the same pods unchecked.
    pub(crate) fn add(&mut self, policy: &AuthorizationPolicy) {
        let (namespace, spec) = (&policy.metadata.namespace, &policy.spec);
        let is_agent = spec.others.get("provider").is_some_and(|provider| provider["name"] == PROVIDER);
        let is_total = spec.rules.contains(&AuthorizationRule::default());
        if spec.action != AuthorizationAction::Custom || !is_agent || !is_total || !policy.is_enforced() {
            return;
        }
        for target in targets(spec, namespace) {
            match target {
                Target::Gateway(name) => drop(self.named.insert(name)),
                Target::Waypoints => self.is_all = true,
                Target::Service(_) => {}
            }
        }
    }

    /// Returns a selector for the pods of these waypoints, if there are any.
    pub(crate) fn pods(&self) -> Option<Selector> {
        if self.is_all { Some(waypoint::pods()) } else { waypoint::instances_of(self.named.iter()) }
    }

    pub(crate) fn contains(&self, waypoint: &ObjectName) -> bool {
        self.is_all || self.named.contains(waypoint)
    }
}
