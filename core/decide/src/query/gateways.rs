//! The inputs of the elections for egress gateways, and the reports about these gateways.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tartan_api::gateways::GatewayRow;
use tartan_dataplane::services::stable_hash;
use tartan_model::{Cidr, EXCLUDED_DESTINATIONS, Family, Name, Names, Node, NodeId, PodName};
use tartan_objects::egress::EgressGateway;
use tartan_services::election::{Ballot, Seat, Seats};

use super::announcements::LinkAddress;
use crate::gateways::choice::has_local_pods;
use crate::gateways::class::Class;
use crate::gateways::conflicts::{address_conflict, is_on_a_node};
use crate::gateways::objects::{Gateway, subnet_of};
use crate::gateways::selection;
use crate::{Condition, Phase, World, addresses, bgp};

/// The input of the election of the active nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayElection {
    pub seats: Seats,
    /// The local and the remote address for the messages to each node. They take the same path as the pods' packets.
    pub addresses: BTreeMap<NodeId, [IpAddr; 2]>,
}

/// The state of this node's connections that decides how well it can serve a gateway.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GatewayFitness {
    /// True if this node receives the store's changes.
    pub is_current: bool,
    /// The address of each BGP peer with an established session, with each family that the session carries.
    pub sessions: BTreeSet<(IpAddr, Family)>,
}

impl GatewayFitness {
    /// Returns true if a session leads to one of `routers`. `None` stands for any peer.
    fn can_announce(&self, address: IpAddr, routers: &[Option<IpAddr>]) -> bool {
        let is_router = |peer: IpAddr| routers.contains(&None) || routers.contains(&Some(peer));
        self.sessions.iter().any(|(peer, family)| *family == Family::of(address) && is_router(*peer))
    }
}

/// Returns the input of the election.
pub fn gateway_election(world: &World, fitness: &GatewayFitness) -> GatewayElection {
    let own = world.local.id();
    let gateways = world.gateways.all();
    let revisions = revisions(world);
    let routers = world.local.node().map(|node| bgp::routers_of(world, &node)).unwrap_or_default();
    // A router keeps the routes of a stopped agent until its restart time ends. With BFD, it withdraws them at once.
    let has_bfd = needs_bgp_for_gateways(world)
        && bgp::bgp_peers(world).values().any(|peer| peer.bfd.is_some_and(|watch| !watch.probes_kernel));
    let route_lifetime = Duration::from_secs(if has_bfd { 0 } else { bgp::RESTART_TIME.into() });
    let mut seats = BTreeMap::new();
    for gateway in gateways {
        // A node without an address in the pod network cannot exchange beacons.
        let mut candidates = gateway.candidates.clone();
        candidates.retain(|node| addresses_for(world, *node).is_some());
        let routed = routed_addresses(world, gateway);
        let mut ballot = ballot(world, Seat::key(&gateway.name), &candidates);
        ballot.revision = revisions.get(&gateway.name).copied().unwrap_or_default() as u32;
        ballot.is_cut_off =
            !world.gateways.is_loaded() || routed.iter().any(|it| !fitness.can_announce(*it, &routers));
        let max_absence = if routed.is_empty() { None } else { Some(route_lifetime) };
        seats.insert(gateway.name.clone(), Seat { ballot, max_absence });
    }
    let mut nodes: BTreeSet<NodeId> =
        gateways.iter().flat_map(|gateway| &gateway.candidates).copied().collect();
    if nodes.contains(&own) || world.gateways.elected().values().any(|node| *node == own) {
        nodes.extend(world.peers.iter().map(|node| node.id));
    }
    nodes.remove(&own);
    let addresses: BTreeMap<NodeId, [IpAddr; 2]> =
        nodes.into_iter().filter_map(|node| Some((node, addresses_for(world, node)?))).collect();
    GatewayElection {
        seats: Seats {
            own,
            seats,
            peers: addresses.keys().copied().collect(),
            is_current: fitness.is_current,
        },
        addresses,
    }
}

fn ballot(world: &World, key: IpAddr, nodes: &[NodeId]) -> Ballot {
    let named = nodes.iter().filter_map(|node| Some((*node, addresses::node_name(world, *node)?.as_str())));
    Ballot::new(key, world.local.id(), named.collect())
}

/// Returns the addresses of a gateway that this node, as a candidate, would announce by BGP.
fn routed_addresses(world: &World, gateway: &Gateway) -> Vec<IpAddr> {
    if !gateway.is_announced || !gateway.candidates.contains(&world.local.id()) {
        return Vec::new();
    }
    let own = world.local.node();
    let mut addresses = gateway.floating.clone();
    addresses.retain(|address| own.as_ref().is_none_or(|own| subnet_of(own, *address).is_none()));
    addresses
}

/// Returns true if the election depends on [`GatewayFitness::sessions`].
pub fn needs_bgp_for_gateways(world: &World) -> bool {
    world.gateways.all().iter().any(|gateway| !routed_addresses(world, gateway).is_empty())
}

/// Returns, for each gateway, a hash of the state that its active node needs.
fn revisions(world: &World) -> BTreeMap<&Name, u64> {
    let mut sums = BTreeMap::new();
    for gateway in world.gateways.all() {
        sums.insert(&gateway.name, stable_hash(&[&serde_json::to_vec(&gateway.spec).unwrap_or_default()]));
    }
    let mut pods: Vec<(&IpAddr, &Arc<Class>)> = world.gateways.remote_pods().collect();
    for attached in world.workloads.endpoints().filter(|attached| attached.phase != Phase::Leaving) {
        if let Some(class) = world.gateways.of_interface(&attached.endpoint.key) {
            pods.extend(attached.endpoint.addresses.iter().map(|address| (address, class)));
        }
    }
    for (pod, class) in pods {
        let hash = match pod {
            IpAddr::V4(pod) => stable_hash(&[&pod.octets()]),
            IpAddr::V6(pod) => stable_hash(&[&pod.octets()]),
        };
        for (gateway, _) in class.gateways(world.gateways.all()) {
            sums.entry(&gateway.name).and_modify(|sum| *sum = sum.wrapping_add(hash));
        }
    }
    sums
}

/// Returns this node's and another node's addresses in the first network and family in which both have one.
fn addresses_for(world: &World, node: NodeId) -> Option<[IpAddr; 2]> {
    for network in world.networks.names() {
        for family in Family::ALL {
            let Some(local) = world.ipam.source(network, family) else { continue };
            let remote = if node == world.local.id() {
                Some(local)
            } else {
                world.ipam.source_of(&node, network, family)
            };
            if let Some(remote) = remote {
                return Some([local, remote]);
            }
        }
    }
    None
}

/// Returns the egress addresses in this node's subnets for which it is a candidate. Only the active node may answer for them.
pub fn gateway_addresses(world: &World) -> BTreeMap<Name, Vec<LinkAddress>> {
    let id = world.local.id();
    let mut all: BTreeMap<Name, Vec<LinkAddress>> = BTreeMap::new();
    let is_relevant = |gateway: &&Gateway| !gateway.floating.is_empty() && gateway.candidates.contains(&id);
    let mut gateways = world.gateways.all().iter().filter(is_relevant).peekable();
    if gateways.peek().is_none() {
        return all;
    }
    let Some(node) = world.local.node() else { return all };
    for gateway in gateways {
        let active = world.gateways.active(gateway).filter(|node| *node != id || world.gateways.is_loaded());
        for address in gateway.floating.iter().copied() {
            let Some(own) = subnet_of(&node, address) else { continue };
            let Some(link) = world.local.link_with(&[own]) else { continue };
            let ballot = ballot(world, address, active.as_slice());
            let entry = LinkAddress { address, link, own, has_address: true, ballot };
            all.entry(gateway.name.clone()).or_default().push(entry);
        }
    }
    all
}

/// Returns, by name, the condition for each gateway that has candidates but no active node.
pub fn vacant_gateways(world: &World) -> BTreeMap<Name, Condition> {
    let mut all = BTreeMap::new();
    for gateway in world.gateways.all() {
        if gateway.fault.is_none() && world.gateways.active(gateway).is_none() {
            let condition = Condition::gateway_fault(
                gateway.name.clone(),
                vacancy(world, gateway),
                has_local_pods(world, gateway),
            );
            all.insert(gateway.name.clone(), condition);
        }
    }
    all
}

/// Returns the condition for a gateway that has several active nodes. Replies to a floating address reach only one of them.
pub fn split_gateway(world: &World, name: Name, nodes: &[NodeId]) -> Condition {
    let names = Names::of(nodes.iter().filter_map(|node| addresses::node_name(world, *node)));
    let reason = format!(
        "it has several active nodes ({names}); restore the path between them, see `tartan peers` there"
    );
    let gateway = world.gateways.all().iter().find(|gateway| gateway.name == name);
    let loses_replies = gateway.is_some_and(|it| !it.spec.addresses.is_empty() && has_local_pods(world, it));
    Condition::gateway_fault(name, reason, loses_replies)
}

fn vacancy(world: &World, gateway: &Gateway) -> String {
    let names = Names::of(gateway.candidates.iter().filter_map(|node| addresses::node_name(world, *node)));
    format!(
        "none of its candidates ({names}) is active, as far as this node knows; check their agents, `tartan peers`, and \
         their blocks in `tartan ipam`"
    )
}

/// Describes why one of the proposed objects cannot be stored, or why new `ranges` of pods or Services would stop a gateway.
pub fn gateway_conflict(world: &World, proposed: &[EgressGateway], ranges: &[Cidr]) -> Option<String> {
    let outdated =
        world.peers.iter().filter(|peer| !peer.is_unmigrated() && peer.knows < EXCLUDED_DESTINATIONS);
    let outdated = Names::of(outdated.map(|peer| &peer.name));
    if let Some(object) =
        proposed.iter().find(|it| !it.spec.excluded_destinations.is_empty() && outdated.count() > 0)
    {
        return Some(format!(
            "EgressGateway {}: the previous release on {outdated} cannot read excludedDestinations; finish the upgrade first",
            object.metadata.name
        ));
    }
    let is_replaced =
        |object: &&EgressGateway| proposed.iter().any(|new| new.metadata.name == object.metadata.name);
    let kept: Vec<&EgressGateway> = world.objects.all().filter(|object| !is_replaced(object)).collect();
    let is_working =
        |name: &Name| world.gateways.all().iter().any(|it| it.name == *name && it.fault.is_none());
    for object in kept.iter().copied().filter(|it| is_working(&it.metadata.name)).chain(proposed) {
        if let Some(range) =
            ranges.iter().find(|range| object.spec.addresses.iter().any(|it| range.contains(*it)))
        {
            let name = &object.metadata.name;
            return Some(format!(
                "the range {range} contains an address of EgressGateway {name}; change one of them"
            ));
        }
    }
    let known = super::infrastructure(world);
    for (index, object) in proposed.iter().enumerate() {
        let others = kept.iter().copied().chain(proposed.iter().take(index));
        if let Some(conflict) = address_conflict(world, &known, object, others)
            .or_else(|| service_conflicts(world, [object]).into_values().next())
        {
            return Some(format!("EgressGateway {}: {conflict}", object.metadata.name));
        }
    }
    None
}

/// Gives a proposed object the age of its stored version, or makes it the newest.
pub fn set_gateway_age(world: &World, proposed: &mut EgressGateway) {
    let stored = world.objects.all::<EgressGateway>().find(|it| it.metadata.name == proposed.metadata.name);
    let newest = || Some(crate::services::definitions::time_of(u64::MAX));
    proposed.metadata.annotations.created =
        stored.map_or_else(newest, |it| it.metadata.annotations.created.clone());
}

/// Describes each address that one of the objects shares with a Service, by the object's name.
fn service_conflicts<'a>(
    world: &World,
    objects: impl IntoIterator<Item = &'a EgressGateway>,
) -> BTreeMap<&'a Name, String> {
    let mut owners = BTreeMap::new();
    for object in objects {
        let floating = object.spec.addresses.iter().filter(|address| !is_on_a_node(world, **address));
        owners.extend(floating.map(|address| (*address, &object.metadata.name)));
    }
    let mut conflicts = BTreeMap::new();
    if owners.is_empty() {
        return conflicts;
    }
    for service in world.services.proxy().catalog().services() {
        for address in service.addresses() {
            if let Some(name) = owners.get(&address) {
                let reason = format!(
                    "the address {address} belongs to Service {}; choose an unused address",
                    service.name
                );
                conflicts.insert(*name, reason);
            }
        }
    }
    conflicts
}

/// Returns a warning for each gateway whose address a Service has. The gateway keeps working, because whoever may create a
/// Service must not be able to stop it.
pub fn gateways_with_service_addresses(world: &World) -> Vec<Condition> {
    let conflicts = service_conflicts(world, world.objects.all()).into_iter();
    conflicts.map(|(name, reason)| Condition::GatewayWarning { gateway: name.clone(), reason }).collect()
}

/// Returns true if another node obeys EgressGateways. A node that still runs flannel or Calico does not.
fn obeys(world: &World, node: NodeId) -> bool {
    world.peers.get(&node).is_some_and(|node| !node.is_unmigrated())
}

/// Returns the gateways that apply to each selected pod of the cluster.
fn selected_pods(world: &World) -> BTreeMap<&PodName, Vec<&Gateway>> {
    let mut pods = BTreeMap::new();
    let all = world.gateways.all();
    if all.is_empty() {
        return pods;
    }
    let remote =
        world.workloads.remote_endpoints(&world.networks, &world.ipam).filter(|it| obeys(world, it.node));
    let remote = remote.map(|endpoint| (endpoint.pod, selection::of_remote(world, &endpoint)));
    let local = world.workloads.in_service().map(|it| (&it.pod, selection::of_local(world, it).collect()));
    let mut by_indexes: BTreeMap<Vec<usize>, Vec<&Gateway>> = BTreeMap::new();
    for (pod, indexes) in remote.chain(local).filter(|(_, indexes)| !indexes.is_empty()) {
        let gateways = by_indexes.entry(indexes).or_insert_with_key(|indexes| {
            let shares = Class::new(all, indexes).shares;
            shares
                .iter()
                .filter(|share| !share.ranges.is_empty())
                .filter_map(|it| all.get(it.gateway))
                .collect()
        });
        pods.insert(pod, gateways.clone());
    }
    pods
}

fn node(world: &World, id: NodeId) -> Option<Node> {
    if id == world.local.id() { world.local.node() } else { world.peers.get(&id).cloned() }
}

/// Returns the source addresses that servers may see.
fn possible_sources(world: &World, gateway: &Gateway) -> BTreeSet<IpAddr> {
    let mut sources = BTreeSet::from_iter(gateway.spec.addresses.iter().copied());
    for node in gateway.candidates.iter().filter_map(|id| node(world, *id)) {
        sources.extend(gateway.sources_on(&node).into_iter().map(|(_, source)| source));
    }
    sources
}

/// Returns the rows of `tartan get egressgateways`.
pub fn report_gateways(world: &World) -> Vec<GatewayRow> {
    let pods = selected_pods(world);
    let row = |gateway: &Gateway| GatewayRow {
        name: gateway.name.clone(),
        active: world
            .gateways
            .active(gateway)
            .and_then(|node| addresses::node_name(world, node))
            .map(ToString::to_string),
        sources: possible_sources(world, gateway).into_iter().collect(),
        pods: pods.values().filter(|all| all.iter().any(|other| other.name == gateway.name)).count() as u64,
    };
    world.gateways.all().iter().map(row).collect()
}

/// Describes the pods whose source address or selected destinations differ between two states of the cluster, and the new or
/// changed gateways that apply to no pod.
pub fn source_changes(before: &World, after: &World) -> Vec<String> {
    let [old, new] = [before, after].map(|world| {
        let texts: BTreeMap<&Name, String> =
            world.gateways.all().iter().map(|it| (&it.name, describe(world, it))).collect();
        let pods = selected_pods(world).into_iter();
        let text =
            |all: Vec<&Gateway>| all.iter().filter_map(|it| texts.get(&it.name).cloned()).collect::<Vec<_>>();
        pods.map(|(pod, gateways)| (pod, text(gateways).join(", otherwise "))).collect::<BTreeMap<_, _>>()
    });
    let mut changes: BTreeMap<[Option<&String>; 2], BTreeSet<&PodName>> = BTreeMap::new();
    for pod in old.keys().chain(new.keys()) {
        if old.get(pod) != new.get(pod) {
            changes.entry([old.get(pod), new.get(pod)]).or_default().insert(pod);
        }
    }
    let line = |(texts, pods): ([Option<&String>; 2], BTreeSet<&PodName>)| {
        let [old, new] = texts.map(|text| text.map_or("no gateway", String::as_str));
        format!("source of {}: {old} -> {new}", Names::first(20, pods.iter()))
    };
    let mut lines: Vec<String> = changes.into_iter().map(line).collect();
    let used: BTreeSet<&Name> =
        selected_pods(after).into_values().flatten().map(|gateway| &gateway.name).collect();
    for Gateway { name, spec, .. } in after.gateways.all() {
        let is_unchanged = before.gateways.all().iter().any(|old| old.name == *name && old.spec == *spec);
        if !is_unchanged && !used.contains(name) {
            lines.push(format!(
                "EgressGateway {name} applies to no running pod: it selects none, or only those of other gateways and of nodes that have not migrated"
            ));
        }
    }
    lines
}

fn describe(world: &World, gateway: &Gateway) -> String {
    let sources = possible_sources(world, gateway);
    let mut text =
        if gateway.fault.is_some() { "dropped".into() } else { Names::first(64, sources.iter()).to_string() };
    if !gateway.spec.destinations.is_empty() {
        let ranges = Cidr::aggregate(gateway.spec.destinations.iter().copied());
        text += &format!(" to {}", Names::first(ranges.len(), ranges.iter()));
    }
    let excluded = &gateway.spec.excluded_destinations;
    if !excluded.is_empty() {
        text += &format!(" except to {}", Names::first(excluded.len(), excluded.iter()));
    }
    format!("{text} (EgressGateway {})", gateway.name)
}

/// How a connection leaves through an egress gateway.
pub(crate) struct Departure<'a> {
    pub(crate) gateway: &'a Name,
    /// The active node and the address that the server sees, or the reason why the connection is dropped.
    pub(crate) outcome: Result<(NodeId, IpAddr), String>,
}

/// Returns how a connection leaves the cluster, if a gateway selects it.
pub(crate) fn departure(world: &World, client: IpAddr, server: IpAddr) -> Option<Departure<'_>> {
    if !world.gateways.is_active() || tartan_dataplane::egress::is_exempt(world.gateways.pools(), server) {
        return None;
    }
    let local = world.workloads.with_address(client);
    let indexes = match local {
        Some(endpoint) => {
            world.gateways.of_interface(&endpoint.key)?.shares.iter().map(|it| it.gateway).collect()
        }
        None => gateways_of_remote(world, client)?,
    };
    let mut gateways = indexes.into_iter().filter_map(|index| world.gateways.all().get(index));
    let gateway = gateways.find(|gateway| gateway.destinations.iter().any(|range| range.contains(server)))?;
    if addresses::is_node_address(world, server) {
        return None;
    }
    Some(Departure { gateway: &gateway.name, outcome: outcome(world, gateway, server, local.is_some()) })
}

fn gateways_of_remote(world: &World, address: IpAddr) -> Option<Vec<usize>> {
    let node = addresses::node_of(world, address).filter(|node| obeys(world, *node))?;
    let (key, _) = world.workloads.published_by(&node).find(|(_, it)| it.addresses.contains(&address))?;
    let endpoint = world.workloads.remote_endpoint(node, key, &world.networks, &world.ipam)?;
    Some(selection::of_remote(world, &endpoint))
}

fn outcome(
    world: &World,
    gateway: &Gateway,
    server: IpAddr,
    is_local: bool,
) -> Result<(NodeId, IpAddr), String> {
    if let Some(fault) = &gateway.fault {
        return Err(fault.clone());
    }
    let active = world.gateways.active(gateway).and_then(|id| node(world, id));
    let active = active.ok_or_else(|| vacancy(world, gateway))?;
    let family = Family::of(server);
    let source = gateway.source_on(&active, server).ok_or_else(|| format!("it has no {family} address"))?;
    if is_local
        && let Some(obstacle) = world.gateways.steering().obstacles.get(&(gateway.name.clone(), family))
    {
        return Err(obstacle.clone());
    }
    if active.id == world.local.id() && !gateway.has_source(source) {
        return Err(format!("another host may have the address {source}"));
    }
    Ok((active.id, source))
}
