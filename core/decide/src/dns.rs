//! The data behind the DNS server for containers: its addresses, its clients, and the names of containers on all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_api::container::{COMPOSE_PROJECT, NAME_SERVERS, NAMESPACE, sanitize_name};
use tartan_model::{ContainerId, Endpoint, Family, Name, NetworkName, NodeId, Runtime};

use crate::workloads::names::{dns_names, other_names};
use crate::{Phase, World, addresses};

/// The result of a reverse lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressOwner {
    /// The address is in no pool.
    Outside,
    /// The address is in a pool, but no container in the client's networks has it.
    Unused,
    /// The container of this name has the address.
    Container(Name),
}

/// An interface of a container that has a DNS name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedContainer<'a> {
    pub node: NodeId,
    pub addresses: Vec<IpAddr>,
    pub is_unhealthy: bool,
    /// The Compose project.
    project: Option<&'a str>,
}

/// A name that containers of several Compose projects have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedName {
    pub name: Name,
    pub projects: BTreeSet<String>,
}

/// Returns the addresses of the [`named_containers`], by node.
pub fn addresses_named(
    world: &World,
    name: &str,
    client: Option<IpAddr>,
) -> BTreeMap<NodeId, BTreeSet<IpAddr>> {
    let mut found: BTreeMap<NodeId, BTreeSet<IpAddr>> = BTreeMap::new();
    for container in named_containers(world, name, client) {
        found.entry(container.node).or_default().extend(container.addresses);
    }
    found
}

/// Returns the containers that a name means to a client. A local container sees only its own networks, and prefers its own
/// Compose project. If no container has the name, it may be `NAME.PROJECT` or `PROJECT-NAME`.
pub fn named_containers<'a>(world: &'a World, name: &str, client: Option<IpAddr>) -> Vec<NamedContainer<'a>> {
    let is_visible = visible_networks(world, client);
    let mut found = with_name(world, name, &is_visible);
    let own = client.and_then(|client| project_of(world.workloads.with_address(client)?));
    if own.is_some() && found.iter().any(|container| container.project == own) {
        found.retain(|container| container.project == own);
    }
    let hyphenated =
        name.match_indices('-').filter_map(|(at, _)| Some((name.get(at + 1..)?, name.get(..at)?)));
    for (name, project) in name.rsplit_once('.').into_iter().chain(hyphenated) {
        if found.is_empty() {
            let is_same = |other: &str| sanitize_name(other).is_ok_and(|it| sanitize_name(project) == Ok(it));
            found = with_name(world, name, &is_visible);
            found.retain(|container| container.project.is_some_and(is_same));
        }
    }
    found
}

/// The names of the services of each Compose project on this node, whether or not they run or are in Tartan's networks.
pub type ProjectServices = BTreeMap<String, BTreeSet<Name>>;

/// Returns true if a name belongs to a service of the client's Compose project, but would lead to other containers.
pub fn is_kept_by_project(world: &World, projects: &ProjectServices, name: &str, client: IpAddr) -> bool {
    let Some(project) = world.workloads.with_address(client).and_then(project_of) else { return false };
    let Some(services) = projects.get(project) else { return false };
    let is_of_other = |container: &NamedContainer<'_>| container.project != Some(project);
    sanitize_name(name).is_ok_and(|name| services.contains(&name))
        && named_containers(world, name, Some(client)).iter().any(is_of_other)
}

/// Returns the names of this node's Compose projects that another project also uses in the same network.
pub fn shared_names(world: &World, services: &ProjectServices) -> Vec<SharedName> {
    let mut names: BTreeMap<(&Name, &NetworkName), BTreeSet<&str>> = BTreeMap::new();
    for own in in_service(world) {
        let Some(project) = project_of(own) else { continue };
        for name in other_names(own).iter().chain(services.get(project).into_iter().flatten()) {
            names.entry((name, &own.network)).or_default().insert(project);
        }
    }
    let mut shared = Vec::new();
    for ((name, network), mut projects) in names {
        let found = with_name(world, name.as_str(), &|other| other == network);
        projects.extend(found.iter().filter_map(|container| container.project));
        if projects.len() > 1 && !found.is_empty() {
            shared.push(SharedName {
                name: name.clone(),
                projects: projects.into_iter().map(String::from).collect(),
            });
        }
    }
    shared
}

fn project_of(endpoint: &Endpoint) -> Option<&str> {
    endpoint.labels.get(COMPOSE_PROJECT).map(String::as_str)
}

fn with_name<'a>(
    world: &'a World,
    name: &str,
    is_visible: &impl Fn(&NetworkName) -> bool,
) -> Vec<NamedContainer<'a>> {
    let Ok(name) = sanitize_name(name) else { return Vec::new() };
    let own = in_service(world).filter(|own| dns_names(&own.pod, other_names(own)).any(|it| *it == name));
    let local = |own: &'a Endpoint| NamedContainer {
        node: world.local.id(),
        addresses: own.addresses.clone(),
        is_unhealthy: own.container.as_ref().is_some_and(|container| container.is_unhealthy),
        project: project_of(own),
    };
    let mut found: Vec<NamedContainer<'a>> = own.filter(|own| is_visible(&own.network)).map(local).collect();
    for node in world.workloads.nodes_with_name(&name).filter(|node| *node != world.local.id()) {
        let all = world.workloads.published_by(&node);
        for (key, published) in all.filter(|(_, it)| dns_names(&it.pod, &it.names).any(|it| *it == name)) {
            let remote = world.workloads.remote_endpoint(node, key, &world.networks, &world.ipam);
            found.extend(remote.filter(|remote| is_visible(remote.network)).map(|remote| NamedContainer {
                node,
                addresses: remote.addresses.to_vec(),
                is_unhealthy: published.unhealthy,
                project: published.labels.get(COMPOSE_PROJECT).map(|value| value.as_str()),
            }));
        }
    }
    found.retain(|container| !container.addresses.is_empty());
    found
}

/// Returns the container that has an address, within the client's networks.
pub fn address_owner(world: &World, address: IpAddr, client: Option<IpAddr>) -> AddressOwner {
    let Some(network) = addresses::network_containing(world, address) else { return AddressOwner::Outside };
    let own = in_service(world).find(|own| own.addresses.contains(&address)).map(|own| &own.pod);
    let remote = || {
        let nodes = world.workloads.publishers().filter(|node| *node != world.local.id());
        let mut published =
            nodes.flat_map(|node| world.workloads.published_by(&node).map(move |it| (node, it)));
        published.find_map(|(node, (key, published))| {
            let key = published.addresses.contains(&address).then_some(key)?;
            let verified = world.workloads.remote_endpoint(node, key, &world.networks, &world.ipam)?;
            verified.addresses.contains(&address).then_some(verified.pod)
        })
    };
    match own.or_else(remote) {
        Some(pod)
            if pod.namespace.as_str() == NAMESPACE && visible_networks(world, client)(&network.name) =>
        {
            AddressOwner::Container(pod.name.clone())
        }
        _ => AddressOwner::Unused,
    }
}

/// A local pod, as the name server sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameClient {
    /// True if the pod is only in internal networks.
    pub is_internal: bool,
    /// The runtime and the ID of a Docker or podman container.
    pub container: Option<(Runtime, ContainerId)>,
}

/// Returns this node's pods by address, if the agent serves names.
pub fn name_clients(world: &World) -> BTreeMap<IpAddr, NameClient> {
    if !world.workloads.serves_names() {
        return BTreeMap::new();
    }
    let open = in_service(world).filter(|endpoint| !endpoint.is_internal());
    let open: BTreeSet<&ContainerId> = open.map(|endpoint| &endpoint.key.container).collect();
    let mut clients = BTreeMap::new();
    for endpoint in world.workloads.interfaces() {
        let is_internal = endpoint.is_internal() && !open.contains(&endpoint.key.container);
        let container = endpoint.container.as_ref().map(|it| (it.runtime, endpoint.key.container.clone()));
        let client = NameClient { is_internal, container };
        clients.extend(endpoint.addresses.iter().map(|address| (*address, client.clone())));
    }
    clients
}

fn in_service(world: &World) -> impl Iterator<Item = &Endpoint> {
    let wanted = world.workloads.endpoints().filter(|attached| attached.phase != Phase::Leaving);
    wanted.map(|attached| &attached.endpoint)
}

/// Returns a filter for the networks of the local container that has this address. Any other client sees all networks.
fn visible_networks(world: &World, client: Option<IpAddr>) -> impl Fn(&NetworkName) -> bool {
    let joined = client.and_then(|client| world.workloads.with_address(client)).map(|client| {
        let interfaces = world.workloads.siblings(&client.key).chain([client]);
        interfaces.map(|endpoint| &endpoint.network).collect::<BTreeSet<_>>()
    });
    move |network| joined.as_ref().is_none_or(|joined| joined.contains(network))
}

/// Returns the addresses on which the DNS server listens, one for each address family in use.
pub fn name_servers(world: &World) -> Vec<IpAddr> {
    if !world.workloads.serves_names() || !world.local.marks_addresses() || world.local.node().is_none() {
        return Vec::new();
    }
    let is_carried = |server: &IpAddr| {
        world.networks.iter().any(|network| world.ipam.carries(network, Family::of(*server)))
    };
    NAME_SERVERS.into_iter().filter(is_carried).collect()
}

/// Returns each address of the DNS server with the resolver of the host that gets its queries while the agent is down.
///
/// Without this, a client would depend on ICMP errors to move on to its next server. The kernel sends only about one such error a
/// second to each client (`icmp_ratelimit`), so most lookups would wait for a timeout.
pub(crate) fn fallback_resolvers(world: &World) -> Vec<(IpAddr, IpAddr)> {
    let with_resolver = |server: IpAddr| {
        let mut resolvers = world.local.resolvers().iter().copied();
        Some((server, resolvers.find(|resolver| Family::of(*resolver) == Family::of(server))?))
    };
    name_servers(world).into_iter().filter_map(with_resolver).collect()
}

/// Returns true if the DNS server is enabled but cannot get its addresses, because the kernel does not record which
/// program added an address.
pub fn lacks_name_servers(world: &World) -> bool {
    world.workloads.serves_names() && !world.local.marks_addresses()
}
