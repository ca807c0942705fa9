//! Handles the life cycle of a pod's interface on this node: its addresses, routes and host ports, and their release.

use std::net::IpAddr;

use tartan_model::{AttachmentKey, Cidr, Endpoint, Family};
use tartan_objects::label::texts;
use tartan_objects::network::Network;

use super::pods::update_claimants;
use super::{address_scopes, has_other_network};
use crate::containers::is_podman_primary;
use crate::ipam::request;
use crate::ipam::state::AllocationInputs;
use crate::update::dirty;
use crate::{Attach, Attached, Description, Effects, Phase, Record, Refused, Scope, World};

/// Chooses the addresses and routes of a new interface.
pub(super) fn add(world: &mut World, mut attach: Attach) -> Result<Effects, Refused> {
    if world.workloads.endpoint(&attach.key).is_some() {
        return Err(Refused::Exists { key: attach.key });
    }
    let network = world.networks.ready(&attach.network, &world.local)?;
    let candidates = request::candidates(world, network, &attach.address_request())?;
    let families: Vec<Family> = candidates.keys().copied().collect();
    let is_primary = becomes_primary(world, &attach);
    if !is_primary {
        drop_sibling_host_ports(world, &mut attach);
    }
    check_host_ports(world, &attach)?;
    let routes = choose_routes(world, &attach, network, &families);
    let inputs = AllocationInputs {
        local: &world.local,
        peers: &world.peers,
        networks: &world.networks,
        workloads: &world.workloads,
    };
    let (addresses, blocks): (Vec<IpAddr>, Vec<Cidr>) =
        world.ipam.allocate(network, &candidates, inputs)?.into_iter().unzip();
    let since_ms = match network.is_segment() {
        true => world.workloads.claims().claim_time(attach.mac, &addresses, attach.since_ms),
        false => 0,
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
    effects.dirty.extend(has_host_ports.then_some(Scope::Node));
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
    scopes.extend((!endpoint.host_ports.is_empty()).then_some(Scope::Node));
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
        endpoint.pod = description.pod;
        for (name, value) in description.labels {
            endpoint.labels.entry(name).or_insert(value);
        }
    })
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
    effects.dirty.extend((!endpoint.host_ports.is_empty()).then_some(Scope::Node));
    effects.records.push(Record::EndpointGone(key));
    for (address, block) in endpoint.addresses.iter().zip(&endpoint.blocks) {
        effects
            .records
            .extend(world.ipam.release((endpoint.network.clone(), *block, *address), &world.networks));
    }
    effects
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
    is_podman_primary(&attach.key, attach.container.as_ref()) == Some(true) && !has_same_network()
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
fn check_host_ports(world: &World, attach: &Attach) -> Result<(), Refused> {
    let others = world.workloads.interfaces();
    let others = others.filter(|other| other.key.container != attach.key.container);
    let taken = others.flat_map(|other| other.host_ports.iter().map(move |port| (port, &other.pod)));
    let mut taken = taken.filter(|(taken, _)| attach.host_ports.iter().any(|port| port.overlaps(taken)));
    match taken.next() {
        Some((port, pod)) => Err(Refused::HostPortTaken { port: *port, pod: pod.clone() }),
        None => Ok(()),
    }
}

/// Returns the destinations that a new interface routes through its gateway.
///
/// The interface gets the default route if the pod has none yet. Otherwise it gets routes to its network's pools,
/// unless the container already has an interface in that network. It gets both if its default route may be overridden:
/// by one of Docker's own networks, or by the `eth0` that a podman container gets later.
fn choose_routes(world: &World, attach: &Attach, network: &Network, families: &[Family]) -> Vec<Cidr> {
    let has_same_network = world.workloads.siblings(&attach.key).any(|other| other.network == attach.network);
    let sibling_has_default = |family: &Family| {
        world.workloads.siblings(&attach.key).any(|other| other.routes.contains(&Cidr::everything(*family)))
    };
    let takes_over = becomes_primary(world, attach);
    // A namespace that does not exist yet cannot be inspected, so the container's known interfaces are checked instead.
    let has_default = |family: &Family| match attach.netns.is_unmade() {
        true => sibling_has_default(family),
        false => attach.default_routes.contains(family) && !takes_over,
    };
    let may_be_overridden =
        attach.netns.is_unmade() || is_podman_primary(&attach.key, attach.container.as_ref()) == Some(false);
    let pools = |family: Family| {
        network.ranges().filter(|pool| !has_same_network && pool.family() == family).collect::<Vec<_>>()
    };
    let of = |family: &Family| {
        let default = (!has_default(family)).then(|| Cidr::everything(*family));
        let needs_pools = default.is_none() || may_be_overridden;
        let pools = if needs_pools { pools(*family) } else { Vec::new() };
        default.into_iter().chain(pools)
    };
    families.iter().flat_map(of).collect()
}
