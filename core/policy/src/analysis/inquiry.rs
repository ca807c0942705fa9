//! Asks the rules about one group what they say of connections with all others, once for those that they do not distinguish.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hashbrown::HashMap;
use tartan_model::{Direction, Family, Stage};

use super::Survey;
use super::groups::{Groups, Kind};
use super::spans::first_port;
use crate::engine::{Engine, Key};
use crate::explain::{Explanation, Flow, USUAL_CLIENT_PORT};
use crate::form::{NamedPort, Policy, PortSet, Ports, Remote, Rule};
use crate::occupant::Occupant;
use crate::ports::{ICMP, WITH_PORTS};
use crate::walk::of_answers;

/// The rules of a survey, and the groups that they are asked about.
pub(super) struct Inquiry<'a, K> {
    engine: &'a Engine<K>,
    groups: &'a Groups<'a>,
    /// The survey's place among those that the groups are made for.
    survey: usize,
    /// The protocols that are asked about.
    protocols: &'a BTreeSet<u8>,
    /// Who each group is, by the address that others call, and by the one that it calls pods with.
    occupants: Vec<[Vec<Occupant<'a>>; 2]>,
    /// Which groups are a remote, at both addresses.
    fitting: HashMap<Remote, Vec<[Fit; 2]>>,
}

/// What a group is to a remote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Fit {
    is_it: bool,
    /// Who has names for ports there has the labels that the remote asks for.
    calls_ports: bool,
}

/// How the rules about a group distinguish others in a direction.
pub(super) struct Distinction {
    /// One of each class of groups that they do not distinguish.
    pub(super) representatives: Vec<Representative>,
    /// The class of each group; None of a party that is asked about itself.
    pub(super) classes: Vec<Option<usize>>,
}

/// A group that stands for its class, and the ports that are worth asking about it. Only the rules that can match the class cut
/// its ports, so many rules with an address and a port each do not multiply.
pub(super) struct Representative {
    pub(super) group: usize,
    /// Ports that the rules do not distinguish: protocol, first and last.
    pub(super) ports: Vec<(u8, u16, u16)>,
    /// Clients' ports, of which each stands for others.
    pub(super) client_ports: BTreeSet<u16>,
}

/// All that rules may distinguish a group by.
#[derive(PartialEq, Eq, Hash)]
struct Class {
    is_pod: bool,
    fits: Vec<Fit>,
    /// Its names for ports, as far as rules ask for them.
    names: Vec<NamedPort>,
    /// Who is at the address is not certain, or several have names for ports there.
    alone: Option<usize>,
}

/// The protocols that are asked about in a family: those with ports, ICMP, and what rules name.
pub(super) fn protocols<K: Key>(surveys: &[&Survey<'_, K>], family: Family) -> BTreeSet<u8> {
    let [icmp, icmpv6] = ICMP;
    let (own, other) = if family == Family::Ipv4 { (icmp, icmpv6) } else { (icmpv6, icmp) };
    let named = surveys.iter().flat_map(|survey| survey.book.traffic()).map(|(protocol, ..)| protocol);
    named.filter(|protocol| *protocol != other).chain(WITH_PORTS).chain([own]).collect()
}

impl<'a, K: Key> Inquiry<'a, K> {
    pub(super) fn new(
        engine: &'a Engine<K>,
        groups: &'a Groups<'a>,
        survey: usize,
        protocols: &'a BTreeSet<u8>,
    ) -> Inquiry<'a, K> {
        let at = |group: usize, calls_pods: bool| {
            let address = groups.get(group).and_then(|group| group.address(survey, calls_pods));
            address.map(|address| engine.occupants(address)).unwrap_or_default()
        };
        let occupants = (0..groups.count()).map(|group| [at(group, false), at(group, true)]).collect();
        Inquiry { engine, groups, survey, protocols, occupants, fitting: HashMap::new() }
    }

    /// How the rules about a group distinguish others; None if there are none.
    pub(super) fn distinction(&mut self, mine: usize, direction: Direction) -> Option<Distinction> {
        let rules = self.rules(mine, direction)?;
        let remotes: BTreeSet<&Remote> =
            rules.iter().flat_map(|rule| rule.remotes.iter().flatten()).collect();
        for remote in &remotes {
            if !self.fitting.contains_key(*remote) {
                let fits = |occupants: &Vec<Occupant<'_>>| Fit {
                    is_it: occupants.iter().any(|one| one.is(remote)),
                    calls_ports: occupants.iter().any(|one| one.callers(remote).next().is_some()),
                };
                let fitting = self.occupants.iter().map(|both| both.each_ref().map(fits)).collect();
                self.fitting.insert((*remote).clone(), fitting);
            }
        }
        let fitting: Vec<&Vec<[Fit; 2]>> =
            remotes.iter().filter_map(|remote| self.fitting.get(*remote)).collect();
        let (names, everybody) = (names(&rules), Remote::default());
        // A node calls pods with another address than the one that it is called by.
        let calls_pods = direction == Direction::Ingress && self.is_pod(mine);
        let mut numbers: HashMap<Class, usize> = HashMap::new();
        let (mut representatives, mut classes) = (Vec::new(), Vec::new());
        for (other, [called, calling]) in self.occupants.iter().enumerate() {
            if self.speakers(mine, direction, other).is_none() {
                classes.push(None);
                continue;
            }
            let occupants = if calls_pods { calling } else { called };
            let callers: Vec<&[NamedPort]> =
                occupants.iter().flat_map(|one| one.callers(&everybody)).collect();
            let ports = callers.iter().copied().flatten();
            let mut ports: Vec<NamedPort> =
                ports.filter(|port| names.contains(port.name.as_str())).cloned().collect();
            ports.sort_unstable();
            let fits = fitting.iter().filter_map(|groups| groups.get(other));
            let fits = fits.map(|[called, calling]| if calls_pods { *calling } else { *called });
            // Without such names it does not matter who has them.
            let fits = fits.map(|fit| Fit { calls_ports: fit.calls_ports && !ports.is_empty(), ..fit });
            let class = Class {
                is_pod: self.is_pod(other),
                fits: fits.collect(),
                alone: Some(other).filter(|_| occupants.len() != 1 || callers.len() > 1),
                names: ports,
            };
            let next = representatives.len();
            let number = *numbers.entry(class).or_insert(next);
            if number == next {
                let fits = |remote: &Remote| {
                    let both = self.fitting.get(remote).and_then(|groups| groups.get(other));
                    both.is_none_or(|both| {
                        both.iter().any(|fit| fit.is_it || fit.calls_ports && !names.is_empty())
                    })
                };
                let may_match = |rule: &&Rule| {
                    let is_certain =
                        occupants.len() == 1 && rule.certificate.is_none() && rule.call.is_none();
                    !is_certain || rule.remotes.as_ref().is_none_or(|remotes| remotes.iter().any(fits))
                };
                let matching: Vec<&Rule> = rules.iter().filter(may_match).collect();
                let (ports, client_ports) = (self.ports(&matching), self.client_ports(&matching));
                representatives.push(Representative { group: other, ports, client_ports });
            }
            classes.push(Some(number));
        }
        Some(Distinction { representatives, classes })
    }

    /// What the rules about a group say of a connection with another; None of one that is alone with itself.
    pub(super) fn ask(
        &self,
        (mine, direction): (usize, Direction),
        other: usize,
        (protocol, port, client_port): (u8, u16, u16),
    ) -> Option<Explanation> {
        let (client, server) = self.speakers(mine, direction, other)?;
        // A protocol without ports has none.
        let has_ports = WITH_PORTS.contains(&protocol) || ICMP.contains(&protocol);
        let port = if has_ports { port } else { 0 };
        let flow = Flow { client, server, protocol, port, client_port };
        Some(self.engine.explain_side(&flow, direction))
    }

    /// Whether a group is one of pods. One of a class is if all are.
    pub(super) fn is_pod(&self, group: usize) -> bool {
        self.groups.get(group).is_some_and(|group| group.kind == Kind::Pod)
    }

    /// Whether anybody is this remote.
    pub(super) fn has(&self, remote: &Remote) -> bool {
        self.occupants.iter().flatten().flatten().any(|occupant| occupant.is(remote))
    }

    fn speakers(&self, mine: usize, direction: Direction, other: usize) -> Option<(IpAddr, IpAddr)> {
        let (client, server) = match direction {
            Direction::Egress => (mine, other),
            Direction::Ingress => (other, mine),
        };
        self.groups.speakers(client, server, self.survey)
    }

    /// All rules that may be asked about a group in a direction; None if there are no policies.
    fn rules(&self, mine: usize, direction: Direction) -> Option<Vec<Rule>> {
        let group = self.groups.get(mine)?;
        let addresses = [false, true].map(|calls_pods| group.address(self.survey, calls_pods));
        let addresses: BTreeSet<IpAddr> = addresses.into_iter().flatten().collect();
        let mut rules = None;
        let mut add = |policy: &Policy, are_answers: bool| {
            let all: &mut Vec<Rule> = rules.get_or_insert_default();
            if are_answers {
                let answers = policy.rules(of_answers(direction)).unwrap_or_default();
                all.extend(answers.iter().map(Rule::of_answers));
            } else {
                all.extend(policy.rules(direction).unwrap_or_default().iter().cloned());
            }
        };
        for (slot, endpoint) in addresses.iter().flat_map(|address| self.engine.at(*address)) {
            if !endpoint.is_host() {
                self.engine.policies_of_pod(slot, direction).iter().for_each(|it| add(it, false));
                continue;
            }
            for stage in Stage::ALL {
                let of_host = self.engine.rules_of_host(slot, direction, stage);
                let (policies, behind) = of_host.unwrap_or_default();
                policies.into_iter().chain(&behind).for_each(|policy| add(policy, false));
            }
            // What passes untracked needs rules for its answers.
            let answers = self.engine.policies_of(slot, of_answers(direction), Stage::Untracked);
            answers.into_iter().for_each(|policy| add(policy, true));
        }
        rules
    }

    /// The ports of all protocols, cut where one of these rules begins or ends to be about them.
    fn ports(&self, rules: &[&Rule]) -> Vec<(u8, u16, u16)> {
        let begins = |protocol: &u8| (*protocol, BTreeSet::from([first_port(*protocol)]));
        let mut begins: BTreeMap<u8, BTreeSet<u16>> = self.protocols.iter().map(begins).collect();
        for traffic in rules.iter().filter_map(|rule| rule.traffic.as_ref()).flatten() {
            if let Some(begins) = begins.get_mut(&traffic.protocol) {
                let edges = self.edges(&traffic.server, traffic.protocol).into_iter();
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

    /// A usual client's port, and one of each piece that these rules cut their ports into.
    fn client_ports(&self, rules: &[&Rule]) -> BTreeSet<u16> {
        let traffic = rules.iter().filter_map(|rule| rule.traffic.as_ref()).flatten();
        let edges = traffic.flat_map(|traffic| self.edges(&traffic.client, traffic.protocol));
        edges.chain([USUAL_CLIENT_PORT]).collect()
    }

    /// Where ranges of ports begin, and what follows on them.
    fn edges(&self, set: &PortSet, protocol: u8) -> Vec<u16> {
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

/// The names of ports that rules ask for.
fn names(rules: &[Rule]) -> BTreeSet<&str> {
    let traffic = rules.iter().filter_map(|rule| rule.traffic.as_ref()).flatten();
    let sets = traffic.flat_map(|traffic| [&traffic.server, &traffic.client]);
    let ports = sets.flat_map(|set| set.any_of.iter().flatten().chain(&set.none_of));
    let names = ports.filter_map(|ports| match ports {
        Ports::Named(name) => Some(name.as_str()),
        Ports::Range(..) => None,
    });
    names.collect()
}
