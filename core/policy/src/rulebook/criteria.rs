//! Divides addresses and ports into classes that all rules treat alike, so that an analysis needs to evaluate only one
//! sample of each class.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Cidr, Family, Name};

use super::Rulebook;
use crate::Selector;
use crate::engine::Key;
use crate::flow::DEFAULT_CLIENT_PORT;
use crate::form::{Endpoint, NamedPort, PeerMatch, Policy, PortSet, Ports, Traffic};
use crate::index::{Index, SelectorId};
use crate::labels::{EndpointLabels, POOLS};
use crate::mesh::ports::tunnels;
use crate::mesh::role::MeshRole;
use crate::occupant::Occupant;
use crate::ports::{ECHO, ICMP, WITH_PORTS};
use crate::ranges::{AddressRanges, Point, merge_ranges, split_at_boundaries};

/// Preferred samples for an address that no rule mentions. They are reserved for documentation (RFC 5737, RFC 3849), so
/// no real host should have them.
const DOCUMENTATION_ADDRESSES: [&str; 4] = ["198.51.100.1", "203.0.113.1", "192.0.2.1", "2001:db8::1"];

/// All properties of an address that rules can match on. The rules of one rulebook treat addresses with equal values
/// identically.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AddressSignature {
    family: Family,
    pods: Vec<EndpointSignature>,
    hosts: Vec<EndpointSignature>,
    /// The selectors that match a network set containing the address.
    sets: Vec<SelectorId>,
    /// Index of the interval that contains the address, when the address space is split at every boundary of a rule's
    /// CIDR.
    interval: usize,
}

/// All properties of an endpoint that rules can match on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EndpointSignature {
    selectors: Vec<SelectorId>,
    ports: Vec<NamedPort>,
    profiles: Vec<Name>,
    role: MeshRole,
}

/// The selectors, address ranges, ports and protocols that the rules use.
#[derive(Debug, Default)]
pub struct MatchCriteria {
    selectors: Index,
    /// Sorted boundaries of the rules' CIDRs: each first address, and the address after each last one.
    boundaries: Vec<IpAddr>,
    /// The port names that rules use.
    port_names: BTreeSet<String>,
    traffic: Vec<Traffic>,
    /// The protocols that rules name, with or without ports.
    protocols: BTreeSet<u8>,
}

impl MatchCriteria {
    pub fn of<'a>(policies: impl Iterator<Item = &'a Policy>) -> MatchCriteria {
        let mut all = MatchCriteria::default();
        let mut nets: BTreeSet<Cidr> = BTreeSet::new();
        for policy in policies {
            all.selectors.acquire(&policy.selector, |_| None);
            for rule in policy.all_rules() {
                all.protocols.extend(rule.not_protocol);
                for remote in rule.own.iter().chain(rule.peers.iter().flatten()) {
                    all.add(remote);
                    nets.extend(remote.nets.iter().flatten().chain(&remote.not_nets));
                }
                // Such a rule may treat the port of Istio's tunnel unlike all others.
                let tunnels = (rule.request.is_some() || policy.is_istios()).then(tunnels);
                for traffic in rule.traffic.iter().flatten().chain(&tunnels) {
                    let ports = [&traffic.server, &traffic.client].into_iter().flat_map(ports_of);
                    all.port_names.extend(ports.filter_map(|ports| match ports {
                        Ports::Named(name) => Some(name.clone()),
                        Ports::Range(..) => None,
                    }));
                    all.protocols.insert(traffic.protocol);
                    all.traffic.push(traffic.clone());
                }
            }
        }
        let boundaries = nets.into_iter().flat_map(|net| [Some(net.first()), net.last().following()]);
        all.boundaries = boundaries.flatten().collect::<BTreeSet<IpAddr>>().into_iter().collect();
        all.traffic.sort_unstable();
        all.traffic.dedup();
        all
    }

    /// Returns the properties of an address that these rules can match on.
    pub fn address_signature<K: Key>(&self, rulebook: &Rulebook<K>, address: IpAddr) -> AddressSignature {
        let (mut pods, mut hosts) = (Vec::new(), Vec::new());
        for (slot, endpoint) in rulebook.engine.endpoints_at(address) {
            let Some(labels) = rulebook.engine.labels_of(slot) else { continue };
            let alike = if endpoint.is_host() { &mut hosts } else { &mut pods };
            alike.push(self.endpoint_signature(endpoint, &labels, rulebook.engine.mesh_role(endpoint)));
        }
        pods.sort_unstable();
        hosts.sort_unstable();
        let occupant = rulebook.engine.occupant(address, None);
        let sets = occupant.sets.iter().flat_map(|(_, labels)| self.selectors.selectors_matching(labels));
        let sets = sets.collect::<BTreeSet<SelectorId>>().into_iter().collect();
        let interval = self.boundaries.partition_point(|edge| *edge <= address);
        AddressSignature { family: Family::of(address), pods, hosts, sets, interval }
    }

    /// Returns a selector's ID, if a policy or rule has the selector.
    pub(crate) fn selector_id(&self, selector: &Selector) -> Option<SelectorId> {
        self.selectors.find(selector)
    }

    /// Returns the selectors that match an occupant's pod, and the selectors that match its network sets and host endpoints.
    pub(crate) fn selectors_of(&self, occupant: &Occupant<'_>) -> [Vec<SelectorId>; 2] {
        let of_pod = occupant.pod.iter().flat_map(|(_, labels)| self.selectors.selectors_matching(labels));
        let of_sets = occupant.sets.iter().flat_map(|(_, labels)| self.selectors.selectors_matching(labels));
        [of_pod.collect(), of_sets.collect()]
    }

    /// Returns the properties of a host endpoint, which may have no address.
    pub fn host_signature<K: Key>(&self, rulebook: &Rulebook<K>, key: &K) -> Option<EndpointSignature> {
        let engine = &rulebook.engine;
        let (slot, endpoint) = engine.with_slot(key)?;
        Some(self.endpoint_signature(endpoint, &engine.labels_of(slot)?, engine.mesh_role(endpoint)))
    }

    /// Splits all server ports into ranges that the rules treat alike, as (protocol, first port, last port). The `extra` ranges
    /// also count.
    pub fn server_ports<K: Key>(
        &self,
        rulebook: &Rulebook<K>,
        family: Family,
        extra: &[(u8, u16, u16)],
    ) -> Vec<(u8, u16, u16)> {
        let [icmp, icmpv6] = ICMP;
        let mut protocols = BTreeSet::from_iter(self.protocols.iter().copied().chain(WITH_PORTS).chain(ICMP));
        protocols.insert(crate::analysis::OTHER_PROTOCOLS);
        protocols.remove(if family == Family::Ipv4 { &icmpv6 } else { &icmp });
        let mut all = Vec::new();
        for protocol in protocols {
            let mut ranges =
                Vec::from_iter(extra.iter().filter(|it| it.0 == protocol).map(|it| (it.1, it.2)));
            for traffic in self.traffic.iter().filter(|traffic| traffic.protocol == protocol) {
                ranges.extend(rulebook.port_ranges(&traffic.server, protocol));
            }
            let starts = range_starts(&ranges, u16::from(WITH_PORTS.contains(&protocol)));
            let ends = starts.iter().skip(1).map(|next| next - 1).chain([u16::MAX]);
            all.extend(starts.iter().zip(ends).map(|(first, last)| (protocol, *first, last)));
        }
        all
    }

    /// Returns one client port for each class of ports that the rules treat differently from the usual one.
    pub fn other_client_ports<K: Key>(&self, rulebook: &Rulebook<K>) -> Vec<u16> {
        let sets = BTreeSet::from_iter(self.traffic.iter().map(|it| (&it.client, it.protocol)));
        let ranges =
            Vec::from_iter(sets.into_iter().flat_map(|(set, protocol)| rulebook.port_ranges(set, protocol)));
        let class =
            |port: &u16| Vec::from_iter(ranges.iter().map(|(first, last)| (first..=last).contains(&port)));
        let mut known = BTreeSet::from([class(&DEFAULT_CLIENT_PORT)]);
        range_starts(&ranges, 1).into_iter().filter(|port| known.insert(class(port))).collect()
    }

    fn add(&mut self, remote: &PeerMatch) {
        for selector in remote.selector.iter().chain(&remote.not_selector) {
            self.selectors.acquire(selector, |_| None);
        }
    }

    fn endpoint_signature(
        &self,
        endpoint: &Endpoint,
        labels: &EndpointLabels<'_>,
        role: MeshRole,
    ) -> EndpointSignature {
        let named = endpoint.ports.iter().filter(|port| self.port_names.contains(&port.name));
        let mut ports: Vec<NamedPort> = named.cloned().collect();
        ports.sort_unstable();
        let selectors = self.selectors.selectors_matching(labels);
        EndpointSignature { selectors, ports, profiles: endpoint.profiles.clone().unwrap_or_default(), role }
    }
}

impl<K: Key> Rulebook<K> {
    pub(crate) fn criteria(&self) -> &MatchCriteria {
        let all =
            || Arc::new(MatchCriteria::of(self.engine.enforced_policies().chain(self.engine.profiles())));
        self.criteria.get_or_init(all)
    }

    /// Returns the properties of an address that rules can match on.
    pub fn address_signature(&self, address: IpAddr) -> AddressSignature {
        self.criteria().address_signature(self, address)
    }

    /// Returns the criteria of all rules in several rulebooks, whose signatures can then be compared.
    pub fn joint_criteria(all: [&Rulebook<K>; 2]) -> MatchCriteria {
        MatchCriteria::of(all.iter().flat_map(|it| it.engine.enforced_policies().chain(it.engine.profiles())))
    }

    /// Returns sample addresses: one per family for each network set, one for each range that rules
    /// mention, and one per family that nothing mentions.
    pub fn sample_addresses(&self) -> Vec<IpAddr> {
        let boundaries = &self.criteria().boundaries;
        // Packets never carry the unspecified address, so use the next address instead.
        let is_usable = |address: &IpAddr| !address.is_unspecified();
        let usable = |address: IpAddr| Some(address).filter(is_usable).or_else(|| address.following());
        let of_set = |ranges: &AddressRanges| {
            let mut firsts = ranges.iter().map(|(first, _)| first);
            [firsts.next(), firsts.find(IpAddr::is_ipv6)]
        };
        // The pod pools need no sample: rules only match addresses outside them, and the other samples cover that case.
        let sets = self.engine.sets().filter(|set| set.backends.as_deref() != Some(POOLS));
        let of_sets = sets.flat_map(|set| of_set(&set.addresses)).flatten();
        let unmentioned = self.unmentioned_addresses().into_iter();
        let all = unmentioned.chain(boundaries.iter().copied()).chain(of_sets).filter_map(usable);
        let mut known = BTreeSet::new();
        all.filter(|address| known.insert(*address)).collect()
    }

    /// Returns one address per family that is in no rule's range, in no network set, and on no endpoint.
    fn unmentioned_addresses(&self) -> Vec<IpAddr> {
        let remotes = self.engine.enforced_policies().flat_map(Policy::all_rules);
        let remotes = remotes.flat_map(|rule| rule.own.iter().chain(rule.peers.iter().flatten()));
        let nets = remotes.flat_map(|remote| remote.nets.iter().flatten().chain(&remote.not_nets));
        let nets = AddressRanges::of(nets.filter(|net| net.length() > 0).copied());
        let sets: Vec<&AddressRanges> = self.engine.sets().map(|set| &set.addresses).chain([&nets]).collect();
        let remaining = AddressRanges::everything().without(&AddressRanges::union(sets));
        let is_free = |address: &IpAddr| {
            remaining.contains(*address) && self.engine.endpoints_at(*address).next().is_none()
        };
        let usual: Vec<IpAddr> =
            DOCUMENTATION_ADDRESSES.iter().filter_map(|address| address.parse().ok()).collect();
        let of_family = |family: Family| {
            let usual = usual.iter().copied().filter(|address| Family::of(*address) == family);
            let others =
                remaining.iter().filter(|(first, _)| Family::of(*first) == family).map(|(_, last)| last);
            usual.chain(others).find(is_free)
        };
        Family::ALL.into_iter().filter_map(of_family).collect()
    }

    /// Returns the server port ranges that the rules distinguish, sorted, as (protocol, first port, last port). For
    /// TCP, UDP and SCTP the result also includes one port that no rule names. ICMP types and codes are encoded as
    /// ports, as in [`Traffic`].
    pub fn distinct_port_ranges(&self) -> Vec<(u8, u16, u16)> {
        let all = self.criteria();
        let protocols = all.protocols.iter().copied().chain(WITH_PORTS);
        let mut by_protocol: BTreeMap<u8, Vec<(u16, u16)>> = protocols.map(|it| (it, Vec::new())).collect();
        for Traffic { protocol, server, .. } in &all.traffic {
            by_protocol.entry(*protocol).or_default().extend(self.port_ranges(server, *protocol));
        }
        by_protocol.into_iter().flat_map(|(protocol, ranges)| split_port_ranges(protocol, ranges)).collect()
    }

    /// Returns the ranges that a set of ports mentions.
    fn port_ranges(&self, set: &PortSet, protocol: u8) -> Vec<(u16, u16)> {
        let mut ranges = Vec::new();
        for ports in ports_of(set) {
            match ports {
                // A range that covers all ports does not distinguish any.
                Ports::Range(0, u16::MAX) => {}
                Ports::Range(first, last) => ranges.push((*first, *last)),
                Ports::Named(name) => ranges
                    .extend(self.engine.ports_named(name, protocol).into_iter().map(|port| (port, port))),
            }
        }
        ranges
    }
}

/// Returns `lowest`, and each higher port at which a range starts or has ended.
fn range_starts(ranges: &[(u16, u16)], lowest: u16) -> BTreeSet<u16> {
    let boundaries = ranges.iter().flat_map(|(first, last)| [Some(*first), last.checked_add(1)]).flatten();
    boundaries.filter(|port| *port > lowest).chain([lowest]).collect()
}

fn ports_of(set: &PortSet) -> impl Iterator<Item = &Ports> {
    set.any_of.iter().flatten().chain(&set.none_of)
}

/// Splits the given port ranges at each other's boundaries, and adds one port that none of them contains.
fn split_port_ranges(protocol: u8, ranges: Vec<(u16, u16)>) -> BTreeSet<(u8, u16, u16)> {
    let mut all = BTreeSet::new();
    let counted = ranges.iter().enumerate().map(|(at, (first, last))| (*first, *last, at));
    split_at_boundaries(counted, u16::MAX, |first, last, covering| {
        if !covering.is_empty() {
            all.insert((protocol, first, last));
        }
        Some(())
    });
    let named = merge_ranges(ranges);
    let is_named = |port: &u16| named.iter().any(|(first, last)| (*first..=*last).contains(port));
    let mut echoes = ICMP.into_iter().zip(ECHO);
    let usual = echoes.find(|(icmp, _)| *icmp == protocol).map(|(_, echo)| u16::from(echo) << 8);
    let has_ports = usual.is_some() || WITH_PORTS.contains(&protocol);
    let mut others = usual.into_iter().chain(if has_ports { 1..=u16::MAX } else { 0..=0 });
    let other = others.find(|port| !is_named(port));
    all.extend(other.map(|port| (protocol, port, port)));
    all
}
