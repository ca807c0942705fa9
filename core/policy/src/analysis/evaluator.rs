//! Evaluates one group's rules against all other groups. Groups that those rules treat alike form a class, and only one
//! representative of each class is evaluated.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Direction, DomainName, Family, Stage};

use super::Survey;
use super::budget::{Budget, RULE_STEPS, TooLarge};
use super::classes::{Classifier, GroupMatch, PeerClasses};
use super::groups::{Groups, Kind};
use super::spans::first_port;
use crate::Rulebook;
use crate::engine::{Engine, Key};
use crate::explain::{DEFAULT_CLIENT_PORT, Explanation, Flow};
use crate::form::{PeerMatch, Policy, PortSet, Ports, Rule, TCP};
use crate::mesh::{Addressing, Journey};
use crate::ports::{ICMP, WITH_PORTS};
use crate::rule_matcher::reply_direction;

/// Evaluates a survey's rules for pairs of groups.
pub(super) struct GroupEvaluator<'a, K> {
    engine: &'a Engine<K>,
    journey: Journey<'a, K>,
    groups: &'a Groups<'a>,
    /// The survey's index among those that `groups` was built from.
    survey: usize,
    /// The protocols to evaluate.
    protocols: &'a BTreeSet<u8>,
    classifier: Classifier<'a>,
    budget: &'a Budget,
}

/// The classes of one group's peers in one direction.
pub(super) struct Peers {
    pub(super) classes: PeerClasses,
    /// One representative per class.
    pub(super) representatives: Vec<Representative>,
}

/// A group that represents its class, and the ports to evaluate for it. Only rules that can match the class split its
/// port ranges, so the work stays linear for many rules with one address and one port each.
pub(super) struct Representative {
    pub(super) group: usize,
    /// Server port ranges within which the rules match alike, as (protocol, first port, last port).
    pub(super) ports: Vec<(u8, u16, u16)>,
    /// One client port from each range within which the rules match alike.
    pub(super) client_ports: BTreeSet<u16>,
}

/// Returns the protocols to evaluate in a family: TCP, UDP, SCTP, the family's ICMP, and any protocol that a rule
/// names.
pub(super) fn protocols<K: Key>(surveys: &[&Survey<'_, K>], family: Family) -> BTreeSet<u8> {
    let [icmp, icmpv6] = ICMP;
    let (own, other) = if family == Family::Ipv4 { (icmp, icmpv6) } else { (icmpv6, icmp) };
    let named = surveys
        .iter()
        .flat_map(|survey| survey.rulebook.distinct_port_ranges())
        .map(|(protocol, ..)| protocol);
    named.filter(|protocol| *protocol != other).chain(WITH_PORTS).chain([own]).collect()
}

impl<'a, K: Key> GroupEvaluator<'a, K> {
    pub(super) fn new(
        (rulebook, survey): (&'a Rulebook<K>, usize),
        groups: &'a Groups<'a>,
        protocols: &'a BTreeSet<u8>,
        budget: &'a Budget,
    ) -> GroupEvaluator<'a, K> {
        let classifier = Classifier::new(rulebook, groups, survey);
        let (engine, journey) =
            (rulebook.engine(), Journey::new(rulebook.engine(), Addressing::AnyService, None));
        GroupEvaluator { engine, journey, groups, survey, protocols, classifier, budget }
    }

    /// Divides all groups into the classes that the rules of `own_group` distinguish. Returns None if no policy applies
    /// to that group in this direction.
    pub(super) fn peers(
        &mut self,
        own_group: usize,
        direction: Direction,
    ) -> Result<Option<Peers>, TooLarge> {
        let Some(rules) = self.rules(own_group, direction) else { return Ok(None) };
        let mut of_rules = Vec::new();
        for rule in &rules {
            let remotes = rule.peers.iter().flatten();
            let conditions = remotes.map(|remote| self.classifier.condition(remote, self.budget));
            of_rules.push(conditions.collect::<Result<Vec<_>, _>>()?);
        }
        let (conditions, names) = (of_rules.concat(), port_names(&rules));
        // A node connects to pods from a source address that may differ from its primary address.
        let to_pods = direction == Direction::Ingress && self.is_pod(own_group);
        let absent = self.address_pair(own_group, direction, own_group).is_none().then_some(own_group);
        let classes = self.classifier.classify(&conditions, &names, to_pods, absent, self.budget)?;
        self.budget.spend(classes.representatives.len() * rules.len().max(conditions.len()) * RULE_STEPS)?;

        let is_possible =
            |it: &GroupMatch| it.is_match || it.may_match_by_name || it.has_named_ports && !names.is_empty();
        let mut representatives = Vec::new();
        for &group in &classes.representatives {
            let has_one_owner = self.classifier.has_one_owner(group, to_pods);
            let is_meshed = self
                .flow((own_group, direction), group, (TCP, 1, 1))
                .is_some_and(|it| self.journey.route(&it).is_some());
            let mut matching = Vec::new();
            for (rule, conditions) in rules.iter().zip(&of_rules) {
                let is_certain = has_one_owner && rule.certificate.is_none() && rule.request.is_none();
                let mut found = conditions.iter().filter_map(|it| it.groups.get(&group)).flatten();
                // In a mesh, a rule may be evaluated for a waypoint instead of the peer, or without the peer's identity.
                if !is_certain || is_meshed || rule.peers.is_none() || found.any(is_possible) {
                    matching.push(rule);
                }
            }
            let (ports, client_ports) = (self.ports(&matching), self.client_ports(&matching));
            representatives.push(Representative { group, ports, client_ports });
        }
        Ok(Some(Peers { classes, representatives }))
    }

    /// Evaluates the rules of `own_group` for one connection with group `other`. Returns None if client and server
    /// would be the same party. `dns_names` are the names by which the client has looked up the server.
    pub(super) fn evaluate(
        &self,
        (own_group, direction): (usize, Direction),
        other: usize,
        ports: (u8, u16, u16),
        dns_names: &[DomainName],
    ) -> Option<Explanation> {
        let flow = self.flow((own_group, direction), other, ports)?;
        Some(self.journey.explain_side(&flow, direction, dns_names))
    }

    /// Evaluates the kernel's rules for a connection that Istio would carry in another way. Returns `None` for any other.
    pub(super) fn evaluate_packets(
        &self,
        own: (usize, Direction),
        other: usize,
        ports: (u8, u16, u16),
    ) -> Option<Explanation> {
        let flow = self.flow(own, other, ports)?;
        self.journey.route(&flow).map(|_| self.engine.explain_side(&flow, own.1))
    }

    fn flow(
        &self,
        (own_group, direction): (usize, Direction),
        other: usize,
        (protocol, port, client_port): (u8, u16, u16),
    ) -> Option<Flow> {
        let (client, server) = self.address_pair(own_group, direction, other)?;
        // Protocols without ports use port 0.
        let has_ports = WITH_PORTS.contains(&protocol) || ICMP.contains(&protocol);
        let port = if has_ports { port } else { 0 };
        Some(Flow { client, server, protocol, port, client_port })
    }

    /// Returns true if the group consists of pods. The answer is the same for all groups in a class.
    pub(super) fn is_pod(&self, group: usize) -> bool {
        self.groups.get(group).is_some_and(|group| group.kind == Kind::Pod)
    }

    /// Returns true if any party matches this peer condition.
    pub(super) fn any_party_matches(&mut self, remote: &PeerMatch) -> Result<bool, TooLarge> {
        let condition = self.classifier.condition(remote, self.budget)?;
        Ok(condition.groups.values().flatten().any(|found| found.is_match))
    }

    fn address_pair(&self, own_group: usize, direction: Direction, other: usize) -> Option<(IpAddr, IpAddr)> {
        let (client, server) = match direction {
            Direction::Egress => (own_group, other),
            Direction::Ingress => (other, own_group),
        };
        self.groups.address_pair(client, server, self.survey)
    }

    /// Returns all rules that may be evaluated for a group in this direction, or None if no policy applies.
    fn rules(&self, own_group: usize, direction: Direction) -> Option<Vec<Rule>> {
        let group = self.groups.get(own_group)?;
        let addresses = [false, true].map(|to_pods| group.address(self.survey, to_pods));
        let addresses: BTreeSet<IpAddr> = addresses.into_iter().flatten().collect();
        let mut rules = None;
        let mut add = |policy: &Policy, for_replies: bool| {
            let all: &mut Vec<Rule> = rules.get_or_insert_default();
            if for_replies {
                let reply_rules = policy.rules(reply_direction(direction)).unwrap_or_default();
                all.extend(reply_rules.iter().map(Rule::with_swapped_ports));
            } else {
                all.extend(policy.rules(direction).unwrap_or_default().iter().cloned());
            }
        };
        for (slot, endpoint) in addresses.iter().flat_map(|address| self.engine.endpoints_at(*address)) {
            if !endpoint.is_host() {
                Journey::policies(self.engine, slot, direction).iter().for_each(|it| add(it, false));
                continue;
            }
            for stage in Stage::ALL {
                let of_host = self.engine.rules_of_host(slot, direction, stage);
                let (policies, profiles) = of_host.unwrap_or_default();
                policies.into_iter().chain(&profiles).for_each(|policy| add(policy, false));
            }
            // Replies to untracked traffic are evaluated too, by the rules of the opposite direction.
            let reply_rules = self.engine.policies_of(slot, reply_direction(direction), Stage::Untracked);
            reply_rules.into_iter().for_each(|policy| add(policy, true));
        }
        rules
    }

    /// Splits each protocol's ports into ranges at every boundary of a server port range in these rules.
    fn ports(&self, rules: &[&Rule]) -> Vec<(u8, u16, u16)> {
        let begins = |protocol: &u8| (*protocol, BTreeSet::from([first_port(*protocol)]));
        let mut begins: BTreeMap<u8, BTreeSet<u16>> = self.protocols.iter().map(begins).collect();
        for traffic in rules.iter().filter_map(|rule| rule.traffic.as_ref()).flatten() {
            if let Some(begins) = begins.get_mut(&traffic.protocol) {
                let edges = self.boundaries(&traffic.server, traffic.protocol).into_iter();
                begins.extend(edges.filter(|edge| *edge >= first_port(traffic.protocol)));
            }
        }
        let mut ports = Vec::new();
        for (protocol, begins) in begins {
            let ends = begins.iter().skip(1).map(|next| next - 1).chain([u16::MAX]);
            ports.extend(begins.iter().zip(ends).map(|(first, last)| (protocol, *first, last)));
        }
        ports
    }

    /// Returns a typical client port, plus one port at every boundary of a client port range in these rules.
    fn client_ports(&self, rules: &[&Rule]) -> BTreeSet<u16> {
        let traffic = rules.iter().filter_map(|rule| rule.traffic.as_ref()).flatten();
        let edges = traffic.flat_map(|traffic| self.boundaries(&traffic.client, traffic.protocol));
        edges.chain([DEFAULT_CLIENT_PORT]).collect()
    }

    /// Returns the boundaries of a port set: the first port of each range, and the port after its last.
    fn boundaries(&self, set: &PortSet, protocol: u8) -> Vec<u16> {
        let ranges = set.any_of.iter().flatten().chain(&set.none_of).flat_map(|ports| match ports {
            Ports::Range(first, last) => vec![(*first, *last)],
            Ports::Named(name) => {
                let ports = self.engine.ports_named(name, protocol);
                ports.into_iter().map(|port| (port, port)).collect()
            }
        });
        ranges.flat_map(|(first, last)| [Some(first), last.checked_add(1)]).flatten().collect()
    }
}

/// Returns the port names that these rules use.
fn port_names(rules: &[Rule]) -> BTreeSet<&str> {
    let traffic = rules.iter().filter_map(|rule| rule.traffic.as_ref()).flatten();
    let sets = traffic.flat_map(|traffic| [&traffic.server, &traffic.client]);
    let ports = sets.flat_map(|set| set.any_of.iter().flatten().chain(&set.none_of));
    let names = ports.filter_map(|ports| match ports {
        Ports::Named(name) => Some(name.as_str()),
        Ports::Range(..) => None,
    });
    names.collect()
}
