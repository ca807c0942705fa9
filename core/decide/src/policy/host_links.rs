//! Which host endpoint judges connections at an address of a node: the kernel goes by links, and questions by addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Cidr, IfName, Name, Node, NodeName, ObjectName, Path};
use tartan_objects::calico::{HostEndpointSpec, HostInterface};
use tartan_objects::endpoint::selectable;
use tartan_objects::label::Labels;
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_policy::form::Endpoint;
use tartan_policy::{DEFAULT_ALLOW, host_endpoint};

use crate::PolicyState;
use crate::policy::endpoints::EndpointId;
use crate::policy::hosts::{AUTOMATIC, Host, HostLinks, StaleNodes, spec_of};
use crate::policy::state::PolicyInputs;

/// How packets reach an address of a node.
enum Link {
    /// By this link.
    Named(IfName),
    /// By a tunnel's link, which has no host endpoint of its own.
    Tunnel,
    /// By one that only host endpoints tell.
    Unknown,
}

/// Whether every node is a host endpoint without an object that says so.
pub(crate) fn creates_host_endpoints(policy: &PolicyState) -> bool {
    let name = "default".parse().map(|name| ObjectName { namespace: None, name });
    let kind = PolicyObjectKind::KubeControllersConfiguration;
    let written = name.ok().and_then(|name| policy.object(kind, &name));
    matches!(
        written.map(Arc::as_ref),
        Some(PolicyObject::KubeControllersConfiguration(it)) if it.spec.creates_host_endpoints
    )
}

/// The host endpoints of some nodes, written or not.
pub(super) fn compute_hosts(
    policy: &PolicyState,
    inputs: PolicyInputs<'_>,
    stale: &StaleNodes,
) -> BTreeMap<Name, Host> {
    let nodes = inputs.peers.with_local(inputs.local).filter_map(|node| Some((named(&node.name)?, node)));
    let nodes: BTreeMap<Name, Node> = nodes.filter(|(name, _)| stale.has(name)).collect();
    let written = policy.hosts().objects();
    let mut found = BTreeMap::new();
    for (name, object) in written {
        if let Some(spec) = spec_of(object).filter(|spec| stale.has(&spec.node)) {
            found
                .insert(name.clone(), build_host(inputs, name, spec, object.labels(), nodes.get(&spec.node)));
        }
    }
    if !creates_host_endpoints(policy) {
        return found;
    }
    for (node_name, node) in &nodes {
        let names = [format!("{node_name}{AUTOMATIC}").parse::<Name>(), DEFAULT_ALLOW.parse()];
        let [Ok(name), Ok(profile)] = names else { continue };
        if written.contains_key(&name) {
            continue;
        }
        let spec = HostEndpointSpec {
            node: node_name.clone(),
            interface_name: Some(HostInterface::Every),
            expected_ips: Vec::new(),
            profiles: vec![profile],
            ports: Vec::new(),
        };
        let labels = selectable(&inputs.objects.node_labels(node));
        found.insert(name.clone(), build_host(inputs, &name, &spec, &labels, Some(node)));
    }
    found
}

/// The host endpoints of this node by their link, and those without one. Of two for one link the first by name counts.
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

/// The host endpoint that judges at each address of nodes with one for a single link. Elsewhere those of all links judge.
pub(crate) fn enforcing_hosts(
    policy: &PolicyState,
    inputs: PolicyInputs<'_>,
) -> BTreeMap<IpAddr, Option<EndpointId>> {
    let known = policy.hosts().all();
    let is_single = |host: &Host| host.interface != Some(HostInterface::Every);
    let with_single: BTreeSet<&Name> =
        known.values().filter(|host| is_single(host)).map(|host| &host.node).collect();
    if with_single.is_empty() {
        return BTreeMap::new();
    }
    let nodes = inputs.peers.with_local(inputs.local).filter_map(|node| Some((named(&node.name)?, node)));
    let nodes: BTreeMap<Name, Node> = nodes.filter(|(name, _)| with_single.contains(name)).collect();
    let mut by_node: BTreeMap<&Name, Vec<(&Name, &Host)>> = BTreeMap::new();
    for (name, host) in known.iter().filter(|(_, host)| with_single.contains(&host.node)) {
        by_node.entry(&host.node).or_default().push((name, host));
    }
    let mut judging = BTreeMap::new();
    for (name, hosts) in by_node {
        let mut addresses: BTreeSet<IpAddr> =
            hosts.iter().flat_map(|(_, host)| &host.endpoint.addresses).copied().collect();
        let node = nodes.get(name);
        // A host endpoint may name addresses of one family, and judges all of its link.
        addresses.extend(node.into_iter().flat_map(Node::all_addresses));
        if node.is_some_and(|node| node.id == inputs.local.id()) {
            addresses.extend(inputs.local.router_link_addresses());
        }
        judging.extend(addresses.into_iter().map(|address| {
            let judge = host_at(policy, inputs, &hosts, node, address);
            (address, judge.map(|name| EndpointId::Host(name.clone())))
        }));
    }
    judging
}

/// Of several for one link the first by name counts, as in the kernel.
pub(crate) fn host_at<'a>(
    policy: &PolicyState,
    inputs: PolicyInputs<'_>,
    hosts: &[(&'a Name, &'a Host)],
    node: Option<&Node>,
    address: IpAddr,
) -> Option<&'a Name> {
    let link = link_to(inputs, node, address);
    let is_of_link = |name: &Name, host: &Host| match (&host.interface, &link) {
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
    let of_link = hosts.iter().find(|(name, host)| is_of_link(name, host));
    let of_all = || hosts.iter().find(|(_, host)| host.interface == Some(HostInterface::Every));
    of_link.or_else(of_all).map(|(name, _)| *name)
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

/// Every address that a node calls others with, or is called by.
pub(crate) fn addresses_of_node(inputs: PolicyInputs<'_>, node: &Node) -> Vec<IpAddr> {
    let mut all: Vec<IpAddr> = Vec::new();
    for address in node.all_addresses().chain(inputs.ipam.sources_of(&node.id, inputs.networks)) {
        if !all.contains(&address) {
            all.push(address);
        }
    }
    all
}

/// Nodes do not publish what their links are called: the uplinks of others are taken to be called like this one's.
fn link_to(inputs: PolicyInputs<'_>, node: Option<&Node>, address: IpAddr) -> Link {
    let uplink = || inputs.local.uplink().map_or(Link::Unknown, |uplink| Link::Named(uplink.name.clone()));
    if node.is_some_and(|node| node.all_addresses().any(|own| own == address)) {
        return uplink();
    }
    let own =
        node.filter(|node| node.id == inputs.local.id()).and_then(|_| inputs.local.link_with(&[address]));
    if let Some(link) = own {
        return Link::Named(link);
    }
    // What a node has among pods.
    match inputs.networks.containing(address).map(|network| network.paths_to(&Cidr::host(address)).first()) {
        Some(Some(Path::Direct)) => uplink(),
        Some(_) => Link::Tunnel,
        None => Link::Unknown,
    }
}

fn named(node: &NodeName) -> Option<Name> {
    node.as_str().parse().ok()
}
