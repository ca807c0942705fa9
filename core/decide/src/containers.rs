//! Containers of Docker and podman: addresses that are reserved for them, what their runtimes tell later, and their names.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_api::container::{NAME_SERVERS, NAMESPACE, name_of};
use tartan_model::{
    AttachmentKey, Cidr, Endpoint, Family, HostPort, IfName, InterfaceAddress, Name, NetnsPlace, NetworkName,
    NodeId, PodName, Pool, PoolAccess, Port,
};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::network::Network;

use crate::fact::dirty;
use crate::lower::pod_address;
use crate::request::Candidates;
use crate::{Effects, Phase, Record, Refused, ReleasedAddress, Scope, World};

/// The network that Docker's network `tartan` leads to.
const NETWORK: &str = "default";
/// The first of all nodes in an index.
const FIRST: NodeId = NodeId::from_bytes([0; 16]);

/// How many interfaces each node publishes that containers find by a name. There are tens of thousands of them, and each question
/// is about one name: it looks through the few nodes that have it.
pub(crate) type NodesByName = BTreeMap<(Name, NodeId), usize>;

/// What a runtime tells of a container once that runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    /// Its pod, whose name follows the container's.
    pub pod: PodName,
    /// Its labels; those that it was added with count before them.
    pub labels: BTreeMap<String, String>,
    /// Its other names.
    pub names: Vec<Name>,
}

/// An address that Docker asks for before it adds the container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reservation {
    /// The range of the Docker network, which is a pool.
    pub pool: Cidr,
    /// The address; any unless given.
    pub address: Option<IpAddr>,
}

impl Reservation {
    fn candidates(&self) -> Candidates {
        self.address.map_or_else(|| Candidates::Pools(vec![self.pool]), Candidates::Address)
    }
}

impl World {
    /// Keeps an address from being given to pods that do not ask for it, until it has rested ([`crate::Update::Rested`]).
    /// Returns it as the pod's interface will carry it.
    ///
    /// # Errors
    /// When this node cannot give such an address. If that is [`Refused::NoAddress`] without a reason, the node claims a block
    /// for it once it knows of the reservation ([`crate::Update::Reserving`]). If it is [`Refused::NotLent`], it borrows the
    /// address.
    pub fn reserve(
        &mut self,
        wanted: &Reservation,
    ) -> Result<(ReleasedAddress, InterfaceAddress, Effects), Refused> {
        let network = self.served(&self.subnet_network(&wanted.pool)?.name)?;
        let (family, candidates) = (wanted.pool.family(), wanted.candidates());
        self.admits_address(network, family, &candidates)?;
        let (name, attachment) = (network.name.clone(), network.attachment);
        let (address, block) = self.allocate_from(&name, family, &candidates)?;
        let reserved = (name.clone(), block, address);
        self.resting.insert(reserved.clone());
        let address = pod_address(address, &self.pod_network(&name, attachment, address, &block));
        Ok((reserved, address, dirty(self.concerned(&name))))
    }

    /// Learns which reservations wait for a block.
    pub(crate) fn learn_reserving(&mut self, reserving: BTreeSet<Reservation>) -> Effects {
        let before = std::mem::replace(&mut self.reserving, reserving);
        if before == self.reserving {
            return Effects::default();
        }
        self.forget_unused_loans();
        let is_concerned = |network: &&Network| {
            before.iter().chain(&self.reserving).any(|wanted| has_pool(network, &wanted.pool))
        };
        let concerned = self.networks.values().filter(is_concerned);
        dirty(concerned.map(|network| Scope::Network(network.name.clone())))
    }

    /// Where the addresses may be from that reservations wait for.
    pub(crate) fn awaited_reservations(
        &self,
        network: &Network,
        family: Family,
    ) -> impl Iterator<Item = Candidates> {
        let is_awaited =
            move |wanted: &&Reservation| wanted.pool.family() == family && has_pool(network, &wanted.pool);
        self.reserving.iter().filter(is_awaited).map(Reservation::candidates)
    }

    /// The network that has a pool of this range.
    ///
    /// # Errors
    /// When none has, or not all networks are known yet.
    pub fn subnet_network(&self, subnet: &Cidr) -> Result<&Network, Refused> {
        if !self.in_sync {
            return Err(Refused::NotInSync);
        }
        let found = self.networks.values().find(|network| has_pool(network, subnet));
        found.ok_or_else(|| Refused::NoSubnet { subnet: *subnet, subnets: self.docker_subnets() })
    }

    /// The ranges of Docker's network `tartan`: the first pool for all pods of each family. None as long as they are not certain,
    /// and none without IPv4, which all of Docker's networks have.
    pub fn docker_subnets(&self) -> Vec<Cidr> {
        let is_served =
            |network: &&Network| network.name.as_str() == NETWORK && self.unserved(network).is_none();
        let network = self.networks.values().find(is_served).filter(|_| self.in_sync);
        let of_family = |family: Family| {
            let mut pools = network?.pools.iter().filter(|pool| pool.access() == PoolAccess::All);
            pools.find(|pool| pool.family() == family).map(Pool::cidr)
        };
        let subnets: Vec<Cidr> = Family::ALL.into_iter().filter_map(of_family).collect();
        if subnets.iter().any(|subnet| subnet.family() == Family::Ipv4) { subnets } else { Vec::new() }
    }

    /// The first port of the node, from this one to the last, that leads to no pod; the rest is as in the first.
    pub fn free_host_port(&self, first: &HostPort, last: Port) -> Option<HostPort> {
        let taken = self.endpoints.values().flat_map(|attached| &attached.endpoint.host_ports);
        let is_beside = |taken: &&HostPort| taken.overlaps(&HostPort { port: taken.port, ..*first });
        let taken: BTreeSet<Port> = taken.filter(is_beside).map(|taken| taken.port).collect();
        let mut ports = (first.port.get()..=last.get()).filter_map(Port::new);
        ports.find(|port| !taken.contains(port)).map(|port| HostPort { port, ..*first })
    }

    /// The addresses of the containers that have a name, on all nodes; for a container of this node, only those in its own
    /// networks, as it reaches no others. None if there are none.
    pub fn addresses_named(&self, name: &str, client: Option<IpAddr>) -> Option<Vec<IpAddr>> {
        let name = name_of(name).ok()?;
        let joined = client.and_then(|client| self.networks_joined(client));
        let is_reached =
            |network: &NetworkName| joined.as_ref().is_none_or(|joined| joined.contains(network));
        let own = self.endpoints.values().filter(|attached| attached.phase != Phase::Leaving);
        let own = own.map(|attached| &attached.endpoint);
        let own = own.filter(|own| found_by(&own.pod, other_names(own)).any(|it| *it == name));
        let own = own.filter(|own| is_reached(&own.network));
        let mut found: BTreeSet<IpAddr> = own.flat_map(|endpoint| &endpoint.addresses).copied().collect();
        let nodes = self.nodes_by_name.range((name.clone(), FIRST)..).map(|(entry, _)| entry);
        let nodes = nodes.take_while(|(other, _)| *other == name).map(|(_, node)| *node);
        for node in nodes.filter(|node| *node != self.this) {
            let published = self.published.get(&node).into_iter().flatten();
            let named = published.filter(|(_, it)| found_by(&it.pod, &it.names).any(|it| *it == name));
            let named = named.filter_map(|(key, _)| self.remote_endpoint(node, key));
            let named = named.filter(|remote| is_reached(remote.network));
            found.extend(named.flat_map(|remote| remote.addresses));
        }
        (!found.is_empty()).then(|| found.into_iter().collect())
    }

    /// The networks of the pod of this node that has an address; None if none has it.
    fn networks_joined(&self, address: IpAddr) -> Option<BTreeSet<&NetworkName>> {
        let own = || self.endpoints.values().map(|attached| &attached.endpoint);
        let container = &own().find(|endpoint| endpoint.addresses.contains(&address))?.key.container;
        let its = own().filter(|endpoint| endpoint.key.container == *container);
        Some(its.map(|endpoint| &endpoint.network).collect())
    }

    /// Counts the names of everything that is published. Nodes that answer no questions for names do without.
    pub(crate) fn index_names(&mut self) {
        self.nodes_by_name.clear();
        for (node, endpoints) in &self.published {
            for published in endpoints.values() {
                count_names(&mut self.nodes_by_name, *node, None, Some(published));
            }
        }
    }

    /// The addresses at which this node answers questions for containers' names: of the families that its pods have.
    pub fn name_servers(&self) -> Vec<IpAddr> {
        if !self.serves_names || !self.marks_addresses || self.own_node().is_none() {
            return Vec::new();
        }
        let is_carried = |server: &IpAddr| {
            self.networks.values().any(|network| self.carries(network, Family::of(*server)))
        };
        NAME_SERVERS.into_iter().filter(is_carried).collect()
    }

    /// Whether names should be served, and this kernel cannot hold the addresses for that.
    pub fn lacks_name_servers(&self) -> bool {
        self.serves_names && !self.marks_addresses
    }

    /// Whether an interface is shut because policies select its pod by labels that are not known yet.
    pub fn awaits_labels(&self, endpoint: &Endpoint) -> bool {
        endpoint.container.as_ref().is_some_and(|container| container.awaits_labels)
            && self.has_policy(&endpoint.network)
    }

    /// Learns what a runtime tells of a container.
    pub(crate) fn describe(&mut self, key: AttachmentKey, about: Description) -> Effects {
        self.change_endpoint(key, |endpoint| {
            let Some(container) = &mut endpoint.container else { return };
            (container.names, container.awaits_labels) = (about.names, false);
            endpoint.pod = about.pod;
            for (name, value) in about.labels {
                endpoint.labels.entry(name).or_insert(value);
            }
        })
    }

    /// Learns where an interface is that was outside.
    pub(crate) fn enter(&mut self, key: AttachmentKey, place: NetnsPlace, interface: IfName) -> Effects {
        self.change_endpoint(key, |endpoint| {
            (endpoint.netns, endpoint.inside) = (place, Some(interface));
        })
    }

    /// Changes what is known of an interface, unless it is on its way out.
    pub(crate) fn change_endpoint(
        &mut self,
        key: AttachmentKey,
        change: impl FnOnce(&mut Endpoint),
    ) -> Effects {
        let attached = self.endpoints.get_mut(&key).filter(|attached| attached.phase != Phase::Leaving);
        let Some(attached) = attached else { return Effects::default() };
        let before = attached.endpoint.clone();
        change(&mut attached.endpoint);
        if attached.endpoint == before {
            return Effects::default();
        }
        let (endpoint, is_adding) = (attached.endpoint.clone(), attached.phase == Phase::Adding);
        let mut effects = dirty(self.recompute_own_endpoint(&key));
        effects.dirty.insert(Scope::Endpoint(key));
        effects.records.push(if is_adding { Record::Adding(endpoint) } else { Record::Endpoint(endpoint) });
        effects
    }
}

/// The names of a container beside that of its pod.
pub(crate) fn other_names(endpoint: &Endpoint) -> &[Name] {
    endpoint.container.as_ref().map(|container| container.names.as_slice()).unwrap_or_default()
}

/// The names by which containers find a pod.
fn found_by<'a>(pod: &'a PodName, others: &'a [Name]) -> impl Iterator<Item = &'a Name> {
    let is_found = pod.namespace.as_str() == NAMESPACE;
    [&pod.name].into_iter().chain(others).filter(move |_| is_found)
}

/// Counts the names of an interface that a node publishes from now on, and no more those of what it has published until now.
pub(crate) fn count_names(
    counts: &mut NodesByName,
    node: NodeId,
    old: Option<&PublishedEndpoint>,
    new: Option<&PublishedEndpoint>,
) {
    for name in new.into_iter().flat_map(|new| found_by(&new.pod, &new.names)) {
        *counts.entry((name.clone(), node)).or_default() += 1;
    }
    for name in old.into_iter().flat_map(|old| found_by(&old.pod, &old.names)) {
        if let Entry::Occupied(mut count) = counts.entry((name.clone(), node)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

fn has_pool(network: &Network, range: &Cidr) -> bool {
    network.ranges().any(|pool| pool == *range)
}
