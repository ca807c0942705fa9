//! Finds the peers for which an AuthorizationPolicy closes a port inside the tunnel. There, every pod shows its certificate.

use super::authorization::is_implied;
use super::pod_policies::PodPolicies;
use super::ports::{Coverage, ServerPorts};
use crate::Selector;
use crate::engine::{Engine, Key};
use crate::form::{Action, Direction, Endpoint, PeerMatch, Policy, Rule, Tier};
use crate::index::Slot;
use crate::kubernetes::{any_pod, pods_with};
use crate::occupant::Occupant;

/// Istio's rules have no named ports.
const NUMBERED: ServerPorts = ServerPorts { named: Vec::new(), is_exact: true };

/// The AuthorizationPolicies that apply inside a pod's tunnels.
pub(super) struct Restoring<'a> {
    policies: Vec<&'a Policy>,
    /// For outgoing tunnels, the pod at each of its addresses.
    client: Option<Vec<Occupant<'a>>>,
}

impl<'a> Restoring<'a> {
    pub(super) fn new<K: Key>(
        engine: &'a Engine<K>,
        (slot, pod): (Slot, &Endpoint),
        direction: Direction,
        own: &PodPolicies<'a>,
    ) -> Restoring<'a> {
        let mut policies = own.istio.clone();
        let mut client = None;
        if direction == Direction::Egress {
            policies = engine.enforced_policies().filter(|policy| policy.is_istios()).collect();
            client =
                Some(pod.addresses.iter().map(|address| engine.occupant(*address, Some(slot))).collect());
        }
        policies.retain(|policy| policy.targets.is_empty());
        Restoring { policies, client }
    }

    /// Returns the ports at which the result of [`Restoring::closed_peers`] may change.
    pub(super) fn boundaries(&self) -> Vec<u16> {
        let rules = self.policies.iter().flat_map(|policy| policy.ingress.iter().flatten());
        rules.flat_map(|rule| NUMBERED.boundaries(rule)).collect()
    }

    /// Returns conditions for the peers whose connections to this port Istio certainly denies.
    pub(super) fn closed_peers(&self, port: u16) -> Vec<PeerMatch> {
        match &self.client {
            Some(client) => self.closed_servers(client, port),
            None => self.closed_clients(port),
        }
    }

    fn closed_clients(&self, port: u16) -> Vec<PeerMatch> {
        let (mut closed, mut allowed) = (Vec::new(), Vec::new());
        let mut is_listed = self.policies.iter().any(|policy| policy.tier.name == Tier::ISTIO_ALLOW);
        let anybody = [PeerMatch::default()];
        for rule in self.policies.iter().flat_map(|policy| rules_at(policy, port)) {
            for peer in rule.peers.as_deref().unwrap_or(&anybody) {
                if rule.action != Action::Deny {
                    is_listed &= peer.selector.is_some();
                    allowed.extend(peer.selector.clone());
                } else if peer.selector.is_none() && peer.not_selector.is_some() {
                    closed.push(PeerMatch { selector: Some(any_pod()), ..peer.clone() });
                } else {
                    closed.push(peer.clone());
                }
            }
        }
        if is_listed {
            closed.push(except(any_pod(), allowed));
        }
        closed
    }

    fn closed_servers(&self, client: &[Occupant<'_>], port: u16) -> Vec<PeerMatch> {
        let (mut closed, mut listing, mut allowing) = (Vec::new(), Vec::new(), Vec::new());
        for policy in &self.policies {
            let is_client = |rule: &Rule, at: &Occupant<'_>| {
                rule.peers.as_ref().is_none_or(|peers| peers.iter().any(|peer| at.matches(peer)))
            };
            let mut rules = rules_at(policy, port);
            if policy.tier.name == Tier::ISTIO_ALLOW {
                listing.push(policy.selector.clone());
                if rules.any(|rule| client.iter().any(|at| is_client(rule, at))) {
                    allowing.push(policy.selector.clone());
                }
            } else if rules.any(|rule| client.iter().all(|at| is_client(rule, at))) {
                closed.push(pods_with(policy.selector.clone()));
            }
        }
        if !listing.is_empty() {
            closed.push(except(Selector::Or(listing), allowing));
        }
        closed
    }
}

/// Returns the rules that may allow a pod's connection to a port, or that certainly deny it.
fn rules_at(policy: &Policy, port: u16) -> impl Iterator<Item = &Rule> {
    policy.ingress.iter().flatten().filter(move |rule| {
        let depends_on_request = rule.action == Action::Deny && rule.request.is_some();
        !is_implied(policy, rule)
            && !depends_on_request
            && rule.certificate.is_none()
            && NUMBERED.coverage(rule, port) == Coverage::Always
    })
}

fn except(pods: Selector, others: Vec<Selector>) -> PeerMatch {
    let not_selector = (!others.is_empty()).then_some(Selector::Or(others));
    PeerMatch { not_selector, ..pods_with(pods) }
}
