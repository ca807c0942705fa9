//! Computes the host endpoints of nodes, and determines which one applies to a given interface or address.
//!
//! The kernel selects a host endpoint by the interface that a packet uses. Queries such as `tartan explain` know only
//! addresses, so they have to infer the interface.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Cidr, IfName, InterfaceAddress, Name, Node, NodeName, ObjectName, Path};
use tartan_objects::calico::{HostEndpointSpec, HostInterface};
use tartan_objects::endpoint::{automatic_host_labels, valid_labels};
use tartan_objects::label::Labels;
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_policy::form::Endpoint;
use tartan_policy::{DEFAULT_ALLOW, host_endpoint};

use crate::PolicyState;
use crate::policy::endpoints::EndpointId;
use crate::policy::hosts::{AUTOMATIC_SUFFIX, Host, HostLinks, StaleNodes, spec_of};
use crate::policy::inputs::PolicyInputs;

/// The interface through which packets reach one of a node's addresses.
enum Link {
    Named(IfName),
    /// A tunnel interface, which has no host endpoint of its own.
    Tunnel,
    /// The interface is not known. Only a host endpoint that lists the address can identify it.
    Unknown,
}

/// Returns true if the default KubeControllersConfiguration gives every node an automatic host endpoint.
pub(crate) fn creates_host_endpoints(policy: &PolicyState) -> bool {
    let name = "default".parse().map(|name| ObjectName { namespace: None, name });
    let kind = PolicyObjectKind::KubeControllersConfiguration;
    let object = name.ok().and_then(|name| policy.object(kind, &name));
    matches!(
        object.map(Arc::as_ref),
        Some(PolicyObject::KubeControllersConfiguration(it)) if it.spec.creates_host_endpoints
    )
}

/// Returns the user-defined and automatic host endpoints of the stale nodes.
pub(super) fn compute_hosts(
    policy: &PolicyState,
    inputs: PolicyInputs<'_>,
    stale: &StaleNodes,
) -> BTreeMap<Name, Host> {
    let nodes = inputs.peers.with_local(inputs.local).filter_map(|node| Some((to_name(&node.name)?, node)));
    let nodes: BTreeMap<Name, Node> = nodes.filter(|(name, _)| stale.has(name)).collect();
    let objects = policy.hosts().objects();
    let mut hosts = BTreeMap::new();
    for (name, object) in objects {
        if let Some(spec) = spec_of(object).filter(|spec| stale.has(&spec.node)) {
            hosts
                .insert(name.clone(), build_host(inputs, name, spec, object.labels(), nodes.get(&spec.node)));
        }
    }
    if !creates_host_endpoints(policy) {
        return hosts;
    }
    for (node_name, node) in &nodes {
        let names = [format!("{node_name}{AUTOMATIC_SUFFIX}").parse::<Name>(), DEFAULT_ALLOW.parse()];
        let [Ok(name), Ok(profile)] = names else { continue };
        if objects.contains_key(&name) {
            continue;
        }
        let spec = HostEndpointSpec {
            node: node_name.clone(),
            interface_name: Some(HostInterface::Every),
            expected_ips: Vec::new(),
            profiles: vec![profile],
            ports: Vec::new(),
        };
        let labels = automatic_host_labels(valid_labels(&inputs.objects.node_labels(node)));
        hosts.insert(name.clone(), build_host(inputs, &name, &spec, &labels, Some(node)));
    }
    hosts
}

/// Returns this node's host endpoints by interface, and the names of those whose interface was not found. If several
/// have the same interface, the first by name wins.
pub(crate) fn local_links(policy: &PolicyState, inputs: PolicyInputs<'_>) -> (HostLinks, Vec<Name>) {
    let (mut links, mut without) = (BTreeMap::new(), Vec::new());
    for (name, host) in policy.hosts().all().iter().filter(|(_, host)| host.endpoint.local) {
        let link = match &host.interface {
            Some(HostInterface::Every) => None,
            Some(HostInterface::Named(link)) => Some(link.clone()),
            None => match inputs.local.link_with(&host.endpoint.addresses) {
                Some(link) => Some(link),
                None => {
                    without.push(name.clone());
                    continue;
                }
            },
        };
        links.entry(link).or_insert_with(|| name.clone());
    }
    (links, without)
}

/// Returns the host endpoint that applies at each node address, or `None` for an address at which none applies.
///
/// Only nodes that have a host endpoint for a specific interface, one with `expectedIPs`, or further addresses are included. On
/// other nodes, the wildcard host endpoint (`interfaceName: "*"`) has every address.
pub(crate) fn enforcing_hosts(
    policy: &PolicyState,
    inputs: PolicyInputs<'_>,
) -> BTreeMap<IpAddr, Option<EndpointId>> {
    let all_hosts = policy.hosts().all();
    let is_for_one_link = |host: &Host| host.interface != Some(HostInterface::Every);
    let mut affected_nodes: BTreeSet<&Name> =
        all_hosts.values().filter(|host| is_for_one_link(host)).map(|host| &host.node).collect();
    for object in policy.hosts().objects().values() {
        if let Some(spec) = spec_of(object)
            && !spec.expected_ips.is_empty()
        {
            affected_nodes.insert(&spec.node);
        }
    }
    let has_further_addresses = |node: &Node| node.interfaces.addresses().count() > node.addresses.len();
    let mut nodes: BTreeMap<Name, Node> = BTreeMap::new();
    for node in inputs.peers.iter().chain(&inputs.local.node()) {
        if let Some(name) = to_name(&node.name)
            && (affected_nodes.contains(&name) || has_further_addresses(node))
        {
            nodes.insert(name, node.clone());
        }
    }
    affected_nodes.extend(nodes.keys());
    let mut by_node: BTreeMap<&Name, Vec<(&Name, &Host)>> = BTreeMap::new();
    for (name, host) in all_hosts.iter().filter(|(_, host)| affected_nodes.contains(&host.node)) {
        by_node.entry(&host.node).or_default().push((name, host));
    }
    let mut enforcing = BTreeMap::new();
    for (name, hosts) in by_node {
        let mut addresses: BTreeSet<IpAddr> =
            hosts.iter().flat_map(|(_, host)| host.endpoint.addresses.iter()).copied().collect();
        let node = nodes.get(name);
        // A host endpoint applies to its whole interface, even if it lists the addresses of only one family.
        addresses.extend(node.into_iter().flat_map(Node::all_addresses));
        // Another node can have the same private address, or have taken a floating one.
        let is_ambiguous = |address: &IpAddr| {
            node.is_some_and(|node| node.id != inputs.local.id())
                && inputs.local.interfaces().with_address(*address).is_some()
        };
        let further =
            node.iter().flat_map(|node| node.interfaces.links.iter()).flat_map(|link| &link.addresses);
        addresses.extend(further.map(InterfaceAddress::address).filter(|address| !is_ambiguous(address)));
        if let Some(node) = node
            && hosts.iter().any(|(_, host)| !is_for_one_link(host))
        {
            addresses.extend(addresses_of_node(inputs, node));
        }
        if node.is_some_and(|node| node.id == inputs.local.id()) {
            addresses.extend(inputs.local.router_link_addresses());
        }
        enforcing.extend(addresses.into_iter().map(|address| {
            let host = host_at(policy, inputs, &hosts, node, address);
            (address, host.map(|name| EndpointId::Host(name.clone())))
        }));
    }
    enforcing
}

/// Returns the host endpoint that applies at an address: the one for the address's interface, or else the wildcard host
/// endpoint. If several qualify, the first by name wins, as in the kernel.
pub(crate) fn host_at<'a>(
    policy: &PolicyState,
    inputs: PolicyInputs<'_>,
    hosts: &[(&'a Name, &'a Host)],
    node: Option<&Node>,
    address: IpAddr,
) -> Option<&'a Name> {
    let link = link_to(inputs, node, address);
    let is_on_link = |name: &Name, host: &Host| match (&host.interface, &link) {
        (Some(HostInterface::Every), _) | (_, Link::Tunnel) => false,
        (Some(HostInterface::Named(own)), Link::Named(link)) => own == link,
        (None, Link::Named(link)) => {
            let mut links = host.endpoint.addresses.iter().map(|own| link_to(inputs, node, *own));
            links.any(|own| matches!(own, Link::Named(own) if own == *link))
        }
        (_, Link::Unknown) => {
            let is_without_link = policy.hosts().without_link().contains(name);
            !is_without_link && host.endpoint.addresses.contains(&address)
        }
    };
    let on_link = hosts.iter().find(|(name, host)| is_on_link(name, host));
    let wildcard = || hosts.iter().find(|(_, host)| host.interface == Some(HostInterface::Every));
    on_link.or_else(wildcard).map(|(name, _)| *name)
}

fn build_host(
    inputs: PolicyInputs<'_>,
    name: &Name,
    spec: &HostEndpointSpec,
    labels: &Labels,
    node: Option<&Node>,
) -> Host {
    let addresses = node.map(|node| addresses_of_node(inputs, node)).unwrap_or_default();
    let is_local = spec.node.as_str() == inputs.local.name().as_str();
    let endpoint = host_endpoint(spec, labels, &addresses, is_local);
    Host {
        node: spec.node.clone(),
        interface: spec.interface_name.clone(),
        endpoint: Endpoint { name: name.clone(), ..endpoint },
    }
}

/// Returns every address that a node uses as the source or destination of its own connections.
pub(crate) fn addresses_of_node(inputs: PolicyInputs<'_>, node: &Node) -> Vec<IpAddr> {
    let mut all: Vec<IpAddr> = Vec::new();
    for address in node.all_addresses().chain(inputs.ipam.sources_of(&node.id, inputs.networks)) {
        if !all.contains(&address) {
            all.push(address);
        }
    }
    all
}

/// Returns the interface through which packets reach a node's address, or a pod's.
fn link_to(inputs: PolicyInputs<'_>, node: Option<&Node>, address: IpAddr) -> Link {
    // Release 0.4.0 does not publish the names of its interfaces.
    let name = node.and_then(Node::uplink).map(|it| &it.name).or(inputs.local.uplink().map(|it| &it.name));
    let uplink = || name.map_or(Link::Unknown, |name| Link::Named(name.clone()));
    if node.is_some_and(|node| node.all_addresses().any(|own| own == address)) {
        return uplink();
    }
    if let Some(link) = node.and_then(|node| node.interfaces.with_address(address)) {
        return Link::Named(link.name.clone());
    }
    let own =
        node.filter(|node| node.id == inputs.local.id()).and_then(|_| inputs.local.link_with(&[address]));
    if let Some(link) = own {
        return Link::Named(link);
    }
    // An address in a pod range is reached through the uplink or a tunnel, depending on the network's preferred path.
    match inputs.networks.containing(address).map(|network| network.paths_to(&Cidr::host(address)).first()) {
        Some(Some(Path::Direct)) => uplink(),
        Some(_) => Link::Tunnel,
        None => Link::Unknown,
    }
}

fn to_name(node: &NodeName) -> Option<Name> {
    node.as_str().parse().ok()
}
