//! Handles the life cycle of a pod's interface on this node: its addresses, routes and host ports, and their release.

use std::net::IpAddr;

use tartan_api::container::NAME_SERVERS;
use tartan_model::{Attachment, AttachmentKey, Cidr, Endpoint, Family, HostPort, ServiceRole};
use tartan_objects::label::texts;
use tartan_objects::network::Network;

use super::pods::update_claimants;
use super::scopes::{address_scopes, has_other_network};
use crate::containers::is_podman_primary;
use crate::ipam::request::{self, Candidates};
use crate::ipam::state::AllocationInputs;
use crate::update::dirty;
use crate::{Attach, Attached, Description, Effects, Phase, Record, Refused, Scope, World};

/// Chooses the addresses and routes of a new interface.
pub(super) fn add(world: &mut World, mut attach: Attach) -> Result<Effects, Refused> {
    if world.workloads.endpoint(&attach.key).is_some() {
        return Err(Refused::Exists { key: attach.key });
    }
    let network = world.networks.ready(&attach.network, &world.local)?;
    let mut candidates = request::candidates(world, network, &attach.address_request())?;
    world.ipam.previous.check(&attach)?;
    for address in world.ipam.previous.of(&attach, world.workloads.reports_own_pods()) {
        if let Some(from @ Candidates::Pools(_)) = candidates.get_mut(&Family::of(*address))
            && world.ipam.can_return(network, *address, from, &world.networks)
        {
            *from = Candidates::Address(*address);
        }
    }
    let families: Vec<Family> = candidates.keys().copied().collect();
    let is_primary = becomes_primary(world, &attach);
    if !is_primary {
        drop_sibling_host_ports(world, &mut attach);
    }
    check_host_ports(world, &attach.key, &attach.host_ports)?;
    if attach.container.as_ref().is_some_and(|it| !it.extra_addresses.is_empty()) && !network.is_segment() {
        return Err(Refused::NoSegment(network.name.clone()));
    }
    let ordinal = free_ordinal(world, &attach.key, network);
    if let Some(container) = &mut attach.container {
        container.ordinal = ordinal;
    }
    let routes = choose_routes(world, &attach, network, &families);
    let inputs = AllocationInputs {
        local: &world.local,
        peers: &world.peers,
        networks: &world.networks,
        workloads: &world.workloads,
    };
    let (addresses, blocks): (Vec<IpAddr>, Vec<Cidr>) =
        world.ipam.allocate(network, &candidates, inputs)?.into_iter().unzip();
    // Docker names the addresses of every interface, so only its reservations show which are fixed.
    if network.is_segment() && !attach.netns.is_unmade() {
        attach.ips.iter().for_each(|address| world.ipam.note_fixed(*address));
    }
    let since_ms = match network.is_segment() {
        true => world.workloads.claims().claim_time(attach.mac, &addresses, attach.since_ms),
        false => attach.since_ms,
    };
    let pod = world.workloads.local_pod(&attach.pod, attach.uid.as_deref());
    // The labels are stored with the interface, because it can outlive the Pod object.
    let labels =
        pod.filter(|_| world.workloads.reports_own_pods()).map_or(attach.labels, |pod| texts(&pod.labels));
    let has_host_ports = !attach.host_ports.is_empty();
    let endpoint = Endpoint {
        key: attach.key.clone(),
        pod: attach.pod,
        network: attach.network.clone(),
        list: attach.list,
        attachment: network.attachment,
        addresses,
        blocks,
        routes,
        mac: attach.mac,
        link: attach.link,
        netns: attach.netns,
        labels,
        uid: attach.uid,
        host_ports: attach.host_ports,
        bandwidth: attach.bandwidth,
        container: attach.container,
        inside: None,
        since_ms,
    };
    let moved = world.workloads.insert(endpoint.clone(), Phase::Adding);
    let mut effects =
        dirty(update_claimants(world, &moved.macs, &moved.addresses)).and(changed(world, &attach.key));
    effects.dirty.insert(Scope::Network(attach.network.clone()));
    if has_other_network(world, &attach.network) {
        effects.dirty.extend(address_scopes(world, &attach.network));
    }
    effects.dirty.extend(needs_chains(world, &endpoint).then_some(Scope::Node));
    effects.records.push(Record::Adding(endpoint));
    if is_primary && has_host_ports {
        // Host ports lead to only one interface of a container.
        let siblings: Vec<AttachmentKey> =
            world.workloads.siblings(&attach.key).map(|it| it.key.clone()).collect();
        for sibling in siblings {
            effects = effects.and(edit(world, sibling, |sibling| sibling.host_ports.clear()));
        }
    }
    Ok(effects)
}

pub(super) fn finish_adding(world: &mut World, key: &AttachmentKey) -> Effects {
    let record = world.workloads.finish_adding(key).cloned().map(Record::Endpoint);
    Effects { records: record.into_iter().collect(), ..Effects::default() }
}

/// Restores an interface from the journal.
pub(super) fn restore(world: &mut World, endpoint: Endpoint) -> Effects {
    world.ipam.restore_endpoint(&endpoint);
    let mut scopes = address_scopes(world, &endpoint.network);
    scopes.extend(needs_chains(world, &endpoint).then_some(Scope::Node));
    let key = endpoint.key.clone();
    let moved = world.workloads.insert(endpoint, Phase::InService);
    scopes.extend(update_claimants(world, &moved.macs, &moved.addresses));
    dirty(scopes).and(changed(world, &key))
}

/// Adds the name and labels that Docker or podman report after a container has started.
pub(super) fn describe(world: &mut World, key: AttachmentKey, description: Description) -> Effects {
    edit(world, key, |endpoint| {
        let Some(container) = &mut endpoint.container else { return };
        (container.names, container.awaits_labels) = (description.names, false);
        container.other_networks = description.other_networks;
        endpoint.pod = description.pod;
        for (name, value) in description.labels {
            endpoint.labels.entry(name).or_insert(value);
        }
    })
}

/// Records a container's role. A Service that it declares keeps its age, which decides who gets a contested address.
pub(super) fn set_role(world: &mut World, key: AttachmentKey, mut role: ServiceRole) -> Effects {
    let Some(Attached { endpoint, .. }) = world.workloads.endpoint(&key) else { return Effects::default() };
    let of_replicas = role.replicas.iter_mut().map(|replica| &mut replica.declaration);
    for declaration in role.declaration.iter_mut().chain(of_replicas) {
        let name = tartan_services::labels::name(&endpoint.pod.namespace, declaration).ok();
        let known = name.and_then(|name| world.services.derived().declared_since.get(&name).copied());
        let mut previous = endpoint.container.iter().flat_map(|container| container.role.declarations());
        let own = previous.find(|it| it.name == declaration.name).map(|it| it.since_ms);
        declaration.since_ms = own.or(known).unwrap_or(endpoint.since_ms);
    }
    edit(world, key, |endpoint| {
        endpoint.container.iter_mut().for_each(|container| container.role = role.clone())
    })
}

/// Replaces the host ports of an interface.
pub(super) fn set_host_ports(
    world: &mut World,
    key: AttachmentKey,
    ports: Vec<HostPort>,
) -> Result<Effects, Refused> {
    check_host_ports(world, &key, &ports)?;
    // An earlier release gave the ports to the container's first interface, which need not be Docker's gateway.
    let siblings: Vec<AttachmentKey> = world.workloads.siblings(&key).map(|it| it.key.clone()).collect();
    let mut effects = dirty([Scope::Node]);
    for sibling in siblings {
        let is_kept = |own: &HostPort| !ports.iter().any(|port| port.overlaps(own));
        effects = effects.and(edit(world, sibling, |sibling| sibling.host_ports.retain(is_kept)));
    }
    // The bridge accepts packets for 127.0.0.1 only while one of its pods has such a port.
    effects
        .dirty
        .extend(world.workloads.endpoint(&key).map(|it| Scope::Network(it.endpoint.network.clone())));
    Ok(effects.and(edit(world, key, |endpoint| endpoint.host_ports = ports)))
}

/// Edits an interface and journals the result. Does nothing if the interface is being removed.
pub(super) fn edit(world: &mut World, key: AttachmentKey, edit: impl FnOnce(&mut Endpoint)) -> Effects {
    let Some(Attached { endpoint, phase }) = world.workloads.edit(&key, edit).cloned() else {
        return Effects::default();
    };
    let record = if phase == Phase::Adding { Record::Adding(endpoint) } else { Record::Endpoint(endpoint) };
    Effects { records: vec![record], ..changed(world, &key) }
}

pub(super) fn begin_leaving(world: &mut World, key: AttachmentKey) -> Effects {
    let Some(moved) = world.workloads.begin_leaving(&key) else { return Effects::default() };
    dirty(update_claimants(world, &moved.macs, &moved.addresses)).and(dirty([Scope::Endpoint(key)]))
}

/// Forgets an interface that no longer carries traffic, and releases its addresses.
pub(super) fn remove(world: &mut World, key: AttachmentKey) -> Effects {
    let Some((endpoint, moved)) = world.workloads.remove(&key) else { return Effects::default() };
    let mut effects = dirty(update_claimants(world, &moved.macs, &moved.addresses)).and(changed(world, &key));
    effects.dirty.extend(address_scopes(world, &endpoint.network));
    effects.dirty.extend(needs_chains(world, &endpoint).then_some(Scope::Node));
    effects.records.push(Record::EndpointGone(key));
    for (address, block) in endpoint.addresses.iter().zip(&endpoint.blocks) {
        effects
            .records
            .extend(world.ipam.release((endpoint.network.clone(), *block, *address), &world.networks));
    }
    effects
}

/// Returns true if an interface needs nftables chains that the node does not always have.
fn needs_chains(world: &World, endpoint: &Endpoint) -> bool {
    let served = world
        .networks
        .get(&endpoint.network)
        .filter(|it| world.networks.conflict(it, &world.local).is_none());
    !endpoint.host_ports.is_empty()
        || endpoint.is_internal()
        || served.is_none_or(|it| it.attachment != endpoint.attachment)
}

/// Passes a new, changed or removed interface to the policy compiler.
fn changed(world: &mut World, key: &AttachmentKey) -> Effects {
    let mut scopes =
        world.update_policy(|policy, inputs| policy.update_endpoint(inputs.local.id(), key, inputs));
    scopes.insert(Scope::Endpoint(key.clone()));
    dirty(scopes)
}

/// Returns true if a new interface takes over the default route and the host ports from its container's other
/// interfaces.
fn becomes_primary(world: &World, attach: &Attach) -> bool {
    let has_same_network =
        || world.workloads.siblings(&attach.key).any(|other| other.network == attach.network);
    is_podman_primary(&attach.key, attach.container.as_ref()) == Some(true)
        && !has_same_network()
        && !is_internal(attach)
}

fn is_internal(attach: &Attach) -> bool {
    attach.container.as_ref().is_some_and(|container| container.is_internal)
}

/// Returns the lowest ordinal that no other interface of the container has.
fn free_ordinal(world: &World, key: &AttachmentKey, network: &Network) -> u8 {
    let taken: Vec<u8> =
        world.workloads.siblings(key).map(|it| it.container.as_ref().map_or(0, |it| it.ordinal)).collect();
    // A segment has the same IPv6 gateway as the routed interface with ordinal 0, and the container may join it later.
    let has_segment =
        || world.networks.iter().any(|other| other.is_segment() && other.has_family(Family::Ipv6));
    let first = u8::from(network.attachment == Attachment::Routed && has_segment());
    (first..u8::MAX).find(|ordinal| !taken.contains(ordinal)).unwrap_or(u8::MAX)
}

/// Removes the host ports that another interface of the container already has. Runtimes request the ports with every
/// interface, but they are forwarded only to the first one.
fn drop_sibling_host_ports(world: &World, attach: &mut Attach) {
    let Attach { key, host_ports, .. } = attach;
    for other in world.workloads.siblings(key) {
        host_ports.retain(|port| !other.host_ports.iter().any(|taken| taken.overlaps(port)));
    }
}

/// Checks that no other container uses the requested host ports. A pod that is being removed still counts, because the
/// kernel may still forward packets to it.
fn check_host_ports(world: &World, key: &AttachmentKey, ports: &[HostPort]) -> Result<(), Refused> {
    let others = world.workloads.interfaces();
    let others = others.filter(|other| other.key.container != key.container);
    let taken = others.flat_map(|other| other.host_ports.iter().map(move |port| (port, &other.pod)));
    let mut taken = taken.filter(|(taken, _)| ports.iter().any(|port| port.overlaps(taken)));
    match taken.next() {
        Some((port, pod)) => Err(Refused::HostPortTaken { port: *port, pod: pod.clone() }),
        None => Ok(()),
    }
}

/// Returns the destinations that a new interface has routes to.
///
/// The interface gets the default route if the pod has none yet. Each interface of a Docker container gets one, because Docker
/// chooses among them. An interface that does not have the default route, or may lose it, gets routes to its network's pools. A
/// container's interface then also gets routes to the name server and, in a segment, for multicast.
fn choose_routes(world: &World, attach: &Attach, network: &Network, families: &[Family]) -> Vec<Cidr> {
    let has_same_network = world.workloads.siblings(&attach.key).any(|other| other.network == attach.network);
    let is_of_docker = attach.netns.is_unmade();
    let takes_over = is_of_docker || becomes_primary(world, attach);
    let gets_default =
        |family: Family| !is_internal(attach) && (takes_over || !attach.default_routes.contains(&family));
    let may_be_overridden =
        is_of_docker || is_podman_primary(&attach.key, attach.container.as_ref()) == Some(false);
    let mut specific: Vec<Cidr> = Vec::new();
    if !has_same_network || is_internal(attach) {
        specific.extend(network.ranges());
    }
    if !has_same_network && attach.container.is_some() {
        specific.extend(NAME_SERVERS.map(Cidr::host).into_iter().filter(|_| world.workloads.serves_names()));
        // The kernel routes IPv6 multicast through the table `local`, in which every interface has a route.
        specific.extend(network.is_segment().then(|| Cidr::multicast(Family::Ipv4)));
    }
    let of = |family: &Family| {
        let default = gets_default(*family).then(|| Cidr::everything(*family));
        let is_needed = |range: &&Cidr| range.family() == *family && (default.is_none() || may_be_overridden);
        default.into_iter().chain(specific.iter().filter(is_needed).copied()).collect::<Vec<_>>()
    };
    families.iter().flat_map(of).collect()
}
