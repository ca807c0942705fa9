//! Decides when the agent watches the pods of other nodes. Each pod change is sent to every watching agent, so this
//! watch is the largest load that Tartan puts on the API server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tartan_objects::calico::ObjectSelector;
use tartan_objects::endpoint::built_in_node_labels;
use tartan_objects::network::Network;
use tartan_objects::object::Object;

use crate::cluster::{ClusterEvent, Proposal, hold};

/// How long the watch continues after its last use, so that a series of commands needs only one list.
const LINGER: Duration = Duration::from_secs(30);

/// The reasons for watching remote pods, and the state of the watch.
#[derive(Default)]
pub(super) struct RemotePods {
    /// The names of the networks that need the watch.
    networks: BTreeSet<String>,
    /// The names of the networks that need the watch once a policy exists.
    on_demand: BTreeSet<String>,
    gateways: GatewaySelectors,
    /// True once a network policy has existed.
    has_seen_policy: bool,
    /// The time at which a command or a network last needed it.
    last_used: Option<Instant>,
    is_watching: bool,
    is_listed: bool,
    /// Changes of networks and policies that wait for the list, in order.
    deferred: Vec<ClusterEvent>,
}

/// Determines whether this node may be an egress gateway, which must know the pods that it serves.
#[derive(Default)]
struct GatewaySelectors {
    /// The `nodeSelector` of each EgressGateway.
    selectors: BTreeMap<String, Option<ObjectSelector>>,
    own_labels: BTreeMap<String, String>,
    is_selected: bool,
}

/// Returns true if agents need remote pods to run a network, or to predict the outages of a change. `versions` has
/// the written and the last accepted version, if they are valid.
pub(super) fn are_needed(proposal: &Proposal, versions: &[Network]) -> bool {
    let may_be_held = match versions {
        [written, accepted] => hold::is_risky(accepted, written),
        // The status has no accepted version, but this agent may have one.
        _ => proposal.written.is_ok() && proposal.generation > 1,
    };
    let is_decided = proposal.published == Some(true) || proposal.is_confirmed;
    may_be_held && !is_decided || versions.iter().any(Network::needs_remote_pods)
}

impl RemotePods {
    pub(super) fn set_network(&mut self, name: &str, needs_pods: bool, now: Instant) {
        if needs_pods {
            self.networks.insert(name.into());
        } else if self.networks.remove(name) {
            self.last_used = Some(now);
        }
    }

    /// Records that a network policy exists, which turns on policy in the networks that have it on demand.
    pub(super) fn note_policy(&mut self) {
        self.has_seen_policy = true;
    }

    /// Records whether a network enforces policies once one exists.
    pub(super) fn set_on_demand(&mut self, name: &str, is_on_demand: bool) {
        if is_on_demand {
            self.on_demand.insert(name.into());
        } else {
            self.on_demand.remove(name);
        }
    }

    fn has_network_in_need(&self) -> bool {
        !self.networks.is_empty() || self.has_seen_policy && !self.on_demand.is_empty()
    }

    /// Records an EgressGateway, or its deletion.
    pub(super) fn set_gateway(&mut self, name: &str, object: Option<&Object>, now: Instant) {
        if let Some(Object::EgressGateway(gateway)) = object {
            self.gateways.selectors.insert(name.into(), gateway.spec.node_selector.clone());
        } else {
            self.gateways.selectors.remove(name);
        }
        self.match_gateways(now);
    }

    pub(super) fn set_own_labels(&mut self, node: &str, labels: BTreeMap<String, String>, now: Instant) {
        self.gateways.own_labels = built_in_node_labels(node);
        self.gateways.own_labels.extend(labels);
        self.match_gateways(now);
    }

    fn match_gateways(&mut self, now: Instant) {
        let GatewaySelectors { selectors, own_labels, is_selected } = &mut self.gateways;
        if *is_selected {
            self.last_used = Some(now);
        }
        *is_selected =
            selectors.values().any(|selector| selector.as_ref().is_none_or(|it| it.matches(own_labels)));
    }

    /// Records that a command needs the pods.
    pub(super) fn request(&mut self, now: Instant) {
        self.last_used = Some(now);
    }

    fn are_wanted(&self, now: Instant) -> bool {
        self.has_network_in_need()
            || self.gateways.is_selected
            || !self.deferred.is_empty()
            || self.last_used.is_some_and(|at| now < at + LINGER)
    }

    /// Returns true if the caller must start the watch.
    pub(super) fn start(&mut self, now: Instant) -> bool {
        self.are_wanted(now) && !std::mem::replace(&mut self.is_watching, true)
    }

    /// Returns true if the caller must end the watch, and forget the pods.
    pub(super) fn stop(&mut self, now: Instant) -> bool {
        if !self.are_wanted(now) {
            (self.last_used, self.is_watching, self.is_listed) = (None, false, false);
        }
        !self.is_watching
    }

    pub(super) fn is_watching(&self) -> bool {
        self.is_watching
    }

    pub(super) fn is_listed(&self) -> bool {
        self.is_listed
    }

    /// Returns a change of a network or policy, unless it must wait for the list. Policies that took effect earlier would deny the
    /// traffic of the pods that are still unknown.
    pub(super) fn pass(&mut self, change: ClusterEvent) -> Option<ClusterEvent> {
        if self.is_listed || !self.has_network_in_need() && self.deferred.is_empty() {
            return Some(change);
        }
        self.deferred.push(change);
        None
    }

    /// Records that the list is complete, and returns the changes that have waited for it.
    pub(super) fn finish_list(&mut self) -> Vec<ClusterEvent> {
        self.is_listed = true;
        std::mem::take(&mut self.deferred)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change() -> ClusterEvent {
        ClusterEvent::ProposedNetwork("default".parse().unwrap(), None)
    }

    #[test]
    fn a_command_starts_one_watch_that_ends_later() {
        let (mut pods, now) = (RemotePods::default(), Instant::now());
        assert!(!pods.start(now));
        pods.request(now);
        assert_eq!([pods.start(now), pods.start(now)], [true, false]);
        assert!(pods.pass(change()).is_some(), "the network does not need the list");
        pods.finish_list();
        assert!(!pods.stop(now + LINGER / 2) && pods.is_listed());
        assert!(pods.stop(now + LINGER) && !pods.is_listed());
    }

    #[test]
    fn the_first_policy_waits_for_the_list_if_a_network_has_policy_on_demand() {
        let (mut pods, now) = (RemotePods::default(), Instant::now());
        pods.note_policy();
        assert!(!pods.start(now), "every network says `policy: false`");
        pods.set_on_demand("default", true);
        assert!(pods.start(now) && pods.pass(change()).is_none());
        assert_eq!(pods.finish_list().len(), 1);
        assert!(!pods.stop(now + 2 * LINGER));
    }

    #[test]
    fn changes_of_networks_wait_for_the_list_in_order() {
        let (mut pods, now) = (RemotePods::default(), Instant::now());
        pods.set_network("default", true, now);
        assert!(pods.start(now) && pods.pass(change()).is_none());
        pods.set_network("default", false, now);
        assert!(pods.pass(change()).is_none() && !pods.stop(now + 2 * LINGER));
        assert_eq!(pods.finish_list().len(), 2);
        assert!(pods.stop(now + 2 * LINGER));
    }
}
