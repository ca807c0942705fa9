//! Converts the policy compiler's results into rows of the kernel's policy table.

use std::net::IpAddr;

use tartan_dataplane::policy as rows;
use tartan_model::{Attachment, Endpoint};
use tartan_objects::network::Network;
use tartan_policy::form::Direction;
use tartan_policy::{PeerLookup, PeerTier};

use crate::policy::aliases::{Alias, AliasKind};
use crate::policy::endpoints::EndpointId;
use crate::policy::{host_rows, remote_rows};
use crate::{Condition, Scope, World};

/// Returns true if policies evaluate the stray frames, such as broadcasts, that reach this local pod. See
/// [`super::aliases`].
pub(crate) fn evaluates_stray_frames(world: &World, endpoint: &Endpoint) -> bool {
    world.local.is_ready()
        && endpoint.attachment == Attachment::Bridge
        && !world.policy.aliases().of(&EndpointId::pod(world.local.id(), &endpoint.key)).is_empty()
}

/// Returns the desired rows of a policy scope. Returns none until the agent has synced with the store and found its
/// uplink. Until then, the kernel keeps its existing policy rows.
pub(crate) fn decide_policy(world: &World, scope: &Scope) -> Vec<rows::PolicyRow> {
    if !world.local.is_ready() {
        return Vec::new();
    }
    let row = match scope {
        Scope::Policy => return table_rows(world),
        Scope::HostEndpoint(name) => return host_rows::host_rows(&world.policy, name),
        Scope::AddressSet(id) => address_set(world, *id).map(rows::PolicyRow::AddressSet),
        Scope::Identity(id) => identity_row(world, *id),
        Scope::PeerSet(id) => peer_set_row(world, *id),
        Scope::PeerSetEntry(id, address) => entry_row(world, *id, *address),
        Scope::RemotePod(address) => return remote_pod_rows(world, *address),
        Scope::Node
        | Scope::Network(_)
        | Scope::Peer(_)
        | Scope::Endpoint(_)
        | Scope::Services
        | Scope::Service(_)
        | Scope::Gateways
        | Scope::GatewayClients(_) => None,
    };
    row.into_iter().collect()
}

/// Returns the rows for a remote pod's address, which is either an assigned address or a link-local one.
fn remote_pod_rows(world: &World, address: IpAddr) -> Vec<rows::PolicyRow> {
    let alias = world.policy.aliases().remote(address);
    let identities = world.policy.engine().remote_identities(alias.map_or(address, |(_, assigned)| assigned));
    let bindings = Direction::ALL.into_iter().zip(identities).filter_map(|(direction, id)| {
        let (identity, about) = (rows::IdentityId(id?), String::new());
        Some(match direction {
            Direction::Ingress => remote_rows::binding(address, id?),
            Direction::Egress => {
                rows::PolicyRow::AddressBinding(rows::AddressBinding { direction, address, identity, about })
            }
        })
    });
    bindings.chain(alias.map(|(mac, _)| rows::PolicyRow::Station(mac))).collect()
}

/// Returns the row for the policy table itself, and the failsafe and "no policy" rows that host endpoints need.
fn table_rows(world: &World) -> Vec<rows::PolicyRow> {
    if !world.policy.is_enforced(&world.networks) {
        return Vec::new();
    }
    let (epoch, stages) = (rows::Epoch::of(world.policy.epoch()), host_rows::host_stages(&world.policy));
    let guards_node = guards_node(world);
    let table = rows::PolicyRow::Table(rows::PolicyTable { intact: true, epoch, stages, guards_node });
    let failsafe = world.policy.hosts().failsafe().iter().cloned().map(rows::PolicyRow::Failsafe);
    [table].into_iter().chain(failsafe).chain(host_rows::no_policy_rows(&world.policy)).collect()
}

/// Returns true if egress policies apply to some pod's traffic to this node. In a segment, remote pods' broadcasts reach it too.
fn guards_node(world: &World) -> bool {
    let has_segment = world.networks.iter().any(Network::is_segment);
    world.workloads.interfaces().any(|endpoint| has_egress_policy_to_node(world, endpoint))
        || has_segment && world.policy.engine().has_remote_egress_rules()
}

/// Returns true if a local pod has egress policies, and they apply to its traffic to this node.
fn has_egress_policy_to_node(world: &World, endpoint: &Endpoint) -> bool {
    let [_, egress] = world.policy.engine().identities_of(&EndpointId::pod(world.local.id(), &endpoint.key));
    egress.is_some() && world.networks.get(&endpoint.network).is_some_and(Network::has_policy_to_node)
}

fn address_set(world: &World, id: u64) -> Option<rows::AddressSet> {
    let ranges = world.policy.engine().address_set(id)?.clone();
    Some(rows::AddressSet { id: rows::AddressSetId(id), ranges })
}

fn entry_row(world: &World, id: u64, address: IpAddr) -> Option<rows::PolicyRow> {
    let engine = world.policy.engine();
    let verdict = engine.peer_set_entry(id, address).or_else(|| world.policy.aliases().entry(id, address))?;
    if engine.peer_set(id)?.is_remote_ingress {
        return Some(remote_rows::entry(id, address, verdict));
    }
    Some(rows::PolicyRow::PeerSetEntry(rows::PeerSetEntry { set: rows::PeerSetId(id), address, verdict }))
}

fn identity_row(world: &World, id: u64) -> Option<rows::PolicyRow> {
    let identity = world.policy.engine().identity(id)?;
    if identity.is_remote && identity.direction == Direction::Ingress {
        return Some(remote_rows::identity(id, identity));
    }
    let ports = identity.classes.iter().map(|class| rows::PortClass {
        protocol: class.protocol,
        first: class.first,
        last: class.last,
        clients: class.clients,
        peers: rows::PeerSetId(class.peers),
    });
    Some(rows::PolicyRow::Identity(rows::Identity {
        id: rows::IdentityId(id),
        direction: identity.direction,
        stage: identity.stage,
        ports: ports.collect(),
        otherwise: rows::PeerSetId(identity.otherwise),
        about: identity.description.clone(),
        is_remote: identity.is_remote,
    }))
}

/// Converts a peer set to a row. In the compiler, the last tier can pass a connection on to the peer set's default
/// verdict. The kernel's last tier cannot, so the default verdict is written into that tier.
fn peer_set_row(world: &World, id: u64) -> Option<rows::PolicyRow> {
    let set = world.policy.engine().peer_set(id)?;
    if set.is_remote_ingress {
        return Some(remote_rows::peer_set(id, set));
    }
    let step = |(set, verdict): &(PeerLookup, Option<rows::StageVerdict>)| match set {
        PeerLookup::Addresses(id) => (rows::PeerLookup::Addresses(rows::AddressSetId(*id)), *verdict),
        PeerLookup::Names(set) => (rows::PeerLookup::Names { names: set.id }, *verdict),
    };
    let tier = |tier: &PeerTier| {
        let steps = tier.steps.iter().map(step).collect();
        rows::PeerTier { steps, end: tier.end }
    };
    let mut tiers: Vec<rows::PeerTier> = set.tiers.iter().map(tier).collect();
    let mut otherwise = set.otherwise;
    if let Some(rows::PeerTier { steps, end }) = tiers.last_mut() {
        for (_, verdict) in steps {
            verdict.get_or_insert(set.otherwise);
        }
        otherwise = *end.get_or_insert(set.otherwise);
    }
    Some(rows::PolicyRow::PeerSet(rows::PeerSet {
        id: rows::PeerSetId(id),
        direction: set.direction,
        by_packet: set.by_packet,
        is_logged: set.is_logged,
        ranges: set.ranges.to_vec(),
        otherwise,
        tiers,
    }))
}

/// Returns a warning if a pod denies all traffic in a direction because its policies exceed the compiler's limit.
pub(crate) fn over_limit(world: &World, endpoint: &Endpoint) -> Option<Condition> {
    let endpoint_id = EndpointId::pod(world.local.id(), &endpoint.key);
    let identities = world.policy.engine().identities_of(&endpoint_id).into_iter().flatten();
    let mut identities = identities.filter_map(|id| world.policy.engine().identity(id));
    let description = identities.find(|identity| identity.exceeds_limit)?.description.clone();
    Some(Condition::TooMuchPolicy { pod: endpoint.pod.clone(), policies: description })
}

/// Returns the policy rows for a pod on this node.
///
/// If the node has host endpoints, even a pod in a network without policy gets rows. They only mark its addresses as
/// belonging to a local pod, so that its traffic is not mistaken for the node's.
pub(crate) fn endpoint_rows(world: &World, endpoint: &Endpoint) -> Vec<rows::PolicyRow> {
    if !world.local.is_ready() {
        return Vec::new();
    }
    let endpoint_id = EndpointId::pod(world.local.id(), &endpoint.key);
    if world.policy.engine().endpoint(&endpoint_id).is_none() && !world.policy.hosts().has_local() {
        return Vec::new();
    }
    let identities = Direction::ALL.into_iter().zip(world.policy.engine().identities_of(&endpoint_id));
    let identities: Vec<(Direction, u64)> =
        identities.filter_map(|(direction, id)| Some((direction, id?))).collect();
    let about: String = endpoint.pod.to_string().chars().take(100).collect();
    let is_judged_to_node = has_egress_policy_to_node(world, endpoint);
    let is_isolated = !identities.is_empty();
    let address_rows = |address: IpAddr, directions: &[Direction]| {
        let bindings = identities.iter().filter(|(direction, _)| directions.contains(direction));
        let bindings = bindings.map(|(direction, id)| {
            let (direction, identity, about) = (*direction, rows::IdentityId(*id), about.clone());
            rows::PolicyRow::AddressBinding(rows::AddressBinding { direction, address, identity, about })
        });
        let is_judged_to_node = is_judged_to_node && directions.contains(&Direction::Egress);
        let own = rows::PolicyRow::Own(rows::LocalPodAddress {
            address,
            is_isolated,
            filters_egress_to_node: is_judged_to_node,
        });
        bindings.chain([own]).collect::<Vec<_>>()
    };
    let mut rows: Vec<_> =
        endpoint.addresses.iter().flat_map(|it| address_rows(*it, &Direction::ALL)).collect();
    let aliases = world.policy.aliases().of(&endpoint_id);
    for Alias { name, kind, .. } in aliases {
        let is_tag = *kind == AliasKind::Receiver;
        rows.extend(address_rows(*name, if is_tag { &[Direction::Ingress] } else { &Direction::ALL }));
    }
    if evaluates_stray_frames(world, endpoint) {
        rows.push(rows::PolicyRow::Station(endpoint.mac));
    } else if aliases.is_empty() && identities.iter().any(|(direction, _)| *direction == Direction::Egress) {
        // From its link-local address, a routed pod can reach only its own node, so only egress is bound.
        rows.extend(address_rows(endpoint.mac.link_local(), &[Direction::Egress]));
    }
    rows
}
