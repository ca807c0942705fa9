//! Evaluates one group's rules against all other groups. Groups that those rules treat alike form a class, and only one
//! representative of each class is evaluated.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hashbrown::HashMap;
use tartan_model::{Direction, DomainName, Family, Stage};

use super::Survey;
use super::groups::{Groups, Kind};
use super::spans::first_port;
use crate::engine::{Engine, Key};
use crate::explain::{DEFAULT_CLIENT_PORT, Explanation, Flow};
use crate::form::{NamedPort, PeerMatch, Policy, PortSet, Ports, Rule};
use crate::occupant::Occupant;
use crate::ports::{ICMP, WITH_PORTS};
use crate::rule_matcher::reply_direction;

/// Evaluates a survey's rules for pairs of groups.
pub(super) struct GroupEvaluator<'a, K> {
    engine: &'a Engine<K>,
    groups: &'a Groups<'a>,
    /// The survey's index among those that `groups` was built from.
    survey: usize,
    /// The protocols to evaluate.
    protocols: &'a BTreeSet<u8>,
    /// For each group, the pods and network sets at its primary address and at its source address towards pods.
    occupants: Vec<[Vec<Occupant<'a>>; 2]>,
    /// Caches how each group matches a rule's peer condition, at both of the group's addresses.
    peer_matches: HashMap<PeerMatch, Vec<[GroupMatch; 2]>>,
    /// The names by which clients have looked up the servers.
    pub(super) dns_names: &'a [DomainName],
}

/// How a group matches one peer condition of a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct GroupMatch {
    is_match: bool,
    /// True if the condition has DNS names, and admits the group's address for them.
    may_match_by_name: bool,
    /// True if an endpoint at the address has named ports and also matches the condition's selector.
    has_named_ports: bool,
}

/// The classes into which one group's rules, in one direction, divide all peer groups.
pub(super) struct PeerClasses {
    /// One representative per class.
    pub(super) representatives: Vec<Representative>,
    /// The class index of each group. None if client and server would be the same party.
    pub(super) classes: Vec<Option<usize>>,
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

/// All properties of a group that the rules can match on. Groups with equal properties form a class.
#[derive(PartialEq, Eq, Hash)]
struct ClassKey {
    is_pod: bool,
    matches: Vec<GroupMatch>,
    /// The group's named ports, limited to names that the rules use.
    names: Vec<NamedPort>,
    /// The group's index if it needs a class of its own: its address has no unique owner, or several endpoints there
    /// have named ports.
    unique_group: Option<usize>,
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
        engine: &'a Engine<K>,
        groups: &'a Groups<'a>,
        survey: usize,
        protocols: &'a BTreeSet<u8>,
    ) -> GroupEvaluator<'a, K> {
        let at = |group: usize, to_pods: bool| {
            let address = groups.get(group).and_then(|group| group.address(survey, to_pods));
            address.map(|address| engine.occupants(address)).unwrap_or_default()
        };
        let occupants = (0..groups.count()).map(|group| [at(group, false), at(group, true)]).collect();
        GroupEvaluator {
            engine,
            groups,
            survey,
            protocols,
            occupants,
            peer_matches: HashMap::new(),
            dns_names: &[],
        }
    }

    /// Divides all groups into the classes that the rules of `own_group` distinguish. Returns None if no policy applies
    /// to that group in this direction.
    pub(super) fn peer_classes(&mut self, own_group: usize, direction: Direction) -> Option<PeerClasses> {
        let rules = self.rules(own_group, direction)?;
        let remotes: BTreeSet<&PeerMatch> =
            rules.iter().flat_map(|rule| rule.peers.iter().flatten()).collect();
        for remote in &remotes {
            if !self.peer_matches.contains_key(*remote) {
                let matches = |occupants: &Vec<Occupant<'_>>| GroupMatch {
                    is_match: occupants.iter().any(|one| one.matches(remote)),
                    may_match_by_name: remote
                        .names
                        .iter()
                        .any(|names| occupants.iter().any(|one| names.admits(one.address))),
                    has_named_ports: occupants.iter().any(|one| one.named_ports(remote).next().is_some()),
                };
                let peer_matches = self.occupants.iter().map(|both| both.each_ref().map(matches)).collect();
                self.peer_matches.insert((*remote).clone(), peer_matches);
            }
        }
        let peer_matches: Vec<&Vec<[GroupMatch; 2]>> =
            remotes.iter().filter_map(|remote| self.peer_matches.get(*remote)).collect();
        let (names, any_peer) = (port_names(&rules), PeerMatch::default());
        // A node connects to pods from a source address that may differ from its primary address.
        let to_pods = direction == Direction::Ingress && self.is_pod(own_group);
        let mut numbers: HashMap<ClassKey, usize> = HashMap::new();
        let (mut representatives, mut classes) = (Vec::new(), Vec::new());
        for (other, [primary, towards_pods]) in self.occupants.iter().enumerate() {
            if self.address_pair(own_group, direction, other).is_none() {
                classes.push(None);
                continue;
            }
            let occupants = if to_pods { towards_pods } else { primary };
            let port_lists: Vec<&[NamedPort]> =
                occupants.iter().flat_map(|one| one.named_ports(&any_peer)).collect();
            let ports = port_lists.iter().copied().flatten();
            let mut ports: Vec<NamedPort> =
                ports.filter(|port| names.contains(port.name.as_str())).cloned().collect();
            ports.sort_unstable();
            let matches = peer_matches.iter().filter_map(|groups| groups.get(other));
            let matches =
                matches.map(|[primary, towards_pods]| if to_pods { *towards_pods } else { *primary });
            // If the group has no port name that the rules use, ignore this flag, so that it does not split the class.
            let matches = matches.map(|found| GroupMatch {
                has_named_ports: found.has_named_ports && !ports.is_empty(),
                ..found
            });
            let class = ClassKey {
                is_pod: self.is_pod(other),
                matches: matches.collect(),
                unique_group: (occupants.len() != 1 || port_lists.len() > 1).then_some(other),
                names: ports,
            };
            let next = representatives.len();
            let number = *numbers.entry(class).or_insert(next);
            if number == next {
                let matches = |remote: &PeerMatch| {
                    let both = self.peer_matches.get(remote).and_then(|groups| groups.get(other));
                    both.is_none_or(|both| {
                        both.iter().any(|found| {
                            found.is_match
                                || found.may_match_by_name
                                || found.has_named_ports && !names.is_empty()
                        })
                    })
                };
                let may_match = |rule: &&Rule| {
                    let is_certain =
                        occupants.len() == 1 && rule.certificate.is_none() && rule.request.is_none();
                    !is_certain || rule.peers.as_ref().is_none_or(|remotes| remotes.iter().any(matches))
                };
                let matching: Vec<&Rule> = rules.iter().filter(may_match).collect();
                let (ports, client_ports) = (self.ports(&matching), self.client_ports(&matching));
                representatives.push(Representative { group: other, ports, client_ports });
            }
            classes.push(Some(number));
        }
        Some(PeerClasses { representatives, classes })
    }

    /// Evaluates the rules of `own_group` for one connection with group `other`. Returns None if client and server
    /// would be the same party.
    pub(super) fn evaluate(
        &self,
        (own_group, direction): (usize, Direction),
        other: usize,
        (protocol, port, client_port): (u8, u16, u16),
    ) -> Option<Explanation> {
        let (client, server) = self.address_pair(own_group, direction, other)?;
        // Protocols without ports use port 0.
        let has_ports = WITH_PORTS.contains(&protocol) || ICMP.contains(&protocol);
        let port = if has_ports { port } else { 0 };
        let flow = Flow { client, server, protocol, port, client_port };
        Some(self.engine.explain_named(&flow, direction, self.dns_names))
    }

    /// Returns true if the group consists of pods. The answer is the same for all groups in a class.
    pub(super) fn is_pod(&self, group: usize) -> bool {
        self.groups.get(group).is_some_and(|group| group.kind == Kind::Pod)
    }

    /// Returns true if any party matches this peer condition.
    pub(super) fn any_party_matches(&self, remote: &PeerMatch) -> bool {
        self.occupants.iter().flatten().flatten().any(|occupant| occupant.matches(remote))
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
                self.engine.policies_of_pod(slot, direction).iter().for_each(|it| add(it, false));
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
