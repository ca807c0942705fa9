//! Evaluates a pod's egress policies for a whole range of servers outside the cluster, to which a waypoint may forward.

use tartan_model::{Cidr, DomainName, Family};

use crate::engine::{Engine, Key};
use crate::explain::{Hidden, Step};
use crate::flow::{DEFAULT_CLIENT_PORT, Flow};
use crate::form::{Action, Direction, Endpoint, PeerMatch, Rule, Stage, TCP, TierDefault};
use crate::index::Slot;
use crate::ranges::AddressRanges;
use crate::rule_matcher::RuleMatcher;

/// A TCP port on servers that are not pods.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Exit {
    pub(crate) addresses: AddressRanges,
    /// The name by which the waypoint finds the server.
    pub(crate) name: Option<DomainName>,
    pub(crate) port: u16,
}

impl Exit {
    /// Returns the part that one of these pods may connect to.
    pub(crate) fn allowed_to<K: Key>(&self, engine: &Engine<K>, pods: &[(Slot, &Endpoint)]) -> Exit {
        let mut parts = Vec::new();
        for pod in pods {
            for family in pod.1.addresses.iter().map(|address| Family::of(*address)) {
                let denials = self.denials_in(engine, *pod, family);
                let denied = AddressRanges::union(denials.iter().map(|(_, addresses)| addresses));
                parts.push(self.of_family(family).without(&denied));
            }
        }
        Exit { addresses: AddressRanges::union(&parts), ..self.clone() }
    }

    /// Returns the steps that deny some of the servers to a pod.
    pub(crate) fn denials<K: Key>(&self, engine: &Engine<K>, pod: (Slot, &Endpoint)) -> Vec<Step> {
        let all = Family::ALL.into_iter().flat_map(|family| self.denials_in(engine, pod, family));
        all.map(|(step, _)| Step { hidden: Some(Hidden::Exit(self.port)), ..step }).collect()
    }

    fn of_family(&self, family: Family) -> AddressRanges {
        self.addresses.intersection(&AddressRanges::of([Cidr::everything(family)]))
    }

    /// Follows the addresses of one family through the tiers. Returns each denying step, with the addresses that it denies.
    fn denials_in<K: Key>(
        &self,
        engine: &Engine<K>,
        (slot, pod): (Slot, &Endpoint),
        family: Family,
    ) -> Vec<(Step, AddressRanges)> {
        let mut denials = Vec::new();
        let mut open = self.of_family(family);
        let client = pod.addresses.iter().copied().min_by_key(|address| Family::of(*address) != family);
        let Some((client, (server, _))) = client.zip(open.iter().next()) else { return denials };
        let matcher = RuleMatcher {
            engine,
            direction: Direction::Egress,
            slot,
            endpoint: pod,
            flow: Flow { client, server, protocol: TCP, port: self.port, client_port: DEFAULT_CLIENT_PORT },
            own: engine.occupant(client, Some(slot)),
            other: engine.occupant(server, None),
            names: &[],
        };
        let applies = |rule: &&Rule| {
            rule.action != Action::Log
                && rule.applies_to_connection(false)
                && matcher.matches_with_any_peer(rule)
        };
        let policies = engine.policies_of(slot, Direction::Egress, Stage::Local);
        for tier in policies.chunk_by(|one, next| one.tier == next.tier) {
            let mut passed = AddressRanges::default();
            for policy in tier {
                for rule in policy.egress.iter().flatten().filter(applies) {
                    let matched = self.matched(engine, rule, &open);
                    open = open.without(&matched);
                    if rule.action == Action::Pass {
                        passed = AddressRanges::union([&passed, &matched]);
                    } else if rule.action == Action::Deny && !matched.is_empty() {
                        let end = Step::end(Direction::Egress, policy);
                        denials.push((Step { rule: Some(rule.number), ..end }, matched));
                    }
                }
            }
            let denying = tier.first().filter(|first| first.tier.default_action == TierDefault::Deny);
            if let Some(first) = denying.filter(|_| !open.is_empty()) {
                denials.push((Step::end(Direction::Egress, first), std::mem::take(&mut open)));
            }
            open = AddressRanges::union([&open, &passed]);
        }
        denials
    }

    /// Returns the addresses among `open` that match a rule's peers.
    fn matched<K: Key>(&self, engine: &Engine<K>, rule: &Rule, open: &AddressRanges) -> AddressRanges {
        let Some(peers) = &rule.peers else { return open.clone() };
        let mut parts = Vec::new();
        for peer @ PeerMatch { selector, not_selector, pods_only, names, .. } in peers {
            let selected = |selector| {
                if *pods_only { AddressRanges::default() } else { engine.addresses_of_sets(selector) }
            };
            let mut part = open.intersection(&peer.ranges());
            if let Some(selector) = selector {
                part = part.intersection(&selected(selector));
            }
            if let Some(selector) = not_selector {
                part = part.without(&selected(selector));
            }
            parts.push(part);
            if let Some(names) = names.as_ref().filter(|names| names.has_name(self.name.as_slice())) {
                parts.push(open.intersection(&AddressRanges::of_name(names)));
            }
        }
        AddressRanges::union(&parts)
    }
}
