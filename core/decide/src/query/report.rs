//! Builds the reports that CLI commands such as `tartan nodes` and `tartan status` show, and the result of a CNI ADD.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_api::cni::{Added, AddedIp, AddedRoute, Interface};
use tartan_api::verb::{
    ClusterEndpointRow, DeniedRow, EndpointRow, IpamRow, NetworkStatus, NextHopRow, NodeRow, PeerHealth,
    PeerRow, RejectedPathRow, RouteRow, UplinkStatus,
};
use tartan_dataplane::{NextHop, Route, Row, Rows};
use tartan_model::{
    AttachmentKey, Cidr, Endpoint, Family, HealthState, NetworkName, Node, NodeId, Path, PodName,
};
use tartan_objects::label::Labels;
use tartan_objects::network::Network;
use tartan_objects::object::ObjectKey;

use crate::bgp::gaps;
use crate::lower::endpoint::{host_mac, pod_address, routes_of};
use crate::workloads::names::other_names;
use crate::{Choice, Condition, EndpointChoice, PeerRoutes, PodNetwork, Scope, Update, World, paths};

/// The results of probing a peer.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ProbeSummary {
    pub health: PeerHealth,
    /// The round-trip time, in milliseconds.
    pub rtt_ms: Option<f64>,
    /// The fraction of recent probes without an answer.
    pub loss: Option<f64>,
    /// The size of the largest packet that passes.
    pub path_mtu: Option<u16>,
    /// A description of the problem, if there is one.
    pub reason: Option<String>,
}

/// Returns the rows of `tartan nodes`. `alive` returns true for a node that is renewing its lease. The caller adds the
/// nodes' health.
pub fn report_nodes(world: &World, alive: impl Fn(&NodeId) -> bool) -> Vec<NodeRow> {
    let row = |node: &Node| NodeRow {
        name: node.name.clone(),
        id: node.id,
        addresses: node.addresses.clone(),
        alive: alive(&node.id),
        this: node.id == world.local.id(),
        blocks: all_blocks_of(world, &node.id),
        calls_pods_from: sources_to_pods(world, node),
        labels: world.objects.node_labels(node),
        knows: node.knows,
        alive_known: true,
        state: HealthState::Unknown,
        conditions: Vec::new(),
    };
    sorted(world.peers.all().map(row).collect(), |row: &NodeRow| row.name.clone())
}

/// Returns the addresses from which a node connects to pods, on any path.
fn sources_to_pods(world: &World, node: &Node) -> Vec<IpAddr> {
    let mut sources = world.ipam.sources_of(&node.id, &world.networks);
    for network in world.networks.iter().filter(|network| network.paths.contains(&Path::Direct)) {
        let families = Family::ALL.into_iter().filter(|family| network.has_family(*family));
        for address in families.filter_map(|family| paths::uplink_source(network, node, family)) {
            sources.extend(Some(address).filter(|address| !sources.contains(address)));
        }
    }
    sources
}

/// Returns the rows of `tartan peers`. `since` returns the time at which a peer's current path was selected, and
/// `probed` returns the peer's probe results.
pub fn report_peers(
    world: &World,
    since: impl Fn(&NodeId) -> Option<String>,
    probed: impl Fn(&Node) -> ProbeSummary,
) -> Vec<PeerRow> {
    let own = world.local.node();
    let rows = world.peers.iter().map(|peer| {
        let ProbeSummary { health, rtt_ms, loss, path_mtu, reason } = probed(peer);
        let row = report_peer(world, own.as_ref(), peer, since(&peer.id));
        PeerRow { health, rtt_ms, loss, path_mtu, reason, ..row }
    });
    sorted(rows.collect(), |row: &PeerRow| row.node.clone())
}

fn report_peer(world: &World, own: Option<&Node>, peer: &Node, since: Option<String>) -> PeerRow {
    let decision = world.decide(&Scope::Peer(peer.id));
    let routes = match decision.choice {
        Some(Choice::Peer(choice)) => choice.routes,
        _ => Vec::new(),
    };
    let unavailable = decision.conditions.into_iter().filter_map(|condition| match condition {
        Condition::NoPath { path, reason, .. } => Some((path, reason)),
        _ => None,
    });
    let rejected = routes.iter().flat_map(|routes| &routes.rejected);
    let rejected = rejected.map(|blocked| (blocked.path, blocked.reason.clone()));
    let worst = least_preferred(&routes);
    let cipher = worst.and_then(|routes| paths::cipher_of(world, &peer.id, routes.selected.path));
    let unencrypted = paths::why_not_encrypted(world, peer).filter(|_| cipher.is_none());
    let unencrypted = unencrypted.map(|reason| (Path::Sleeve, reason));
    let mut blocked: Vec<RejectedPathRow> = Vec::new();
    for (path, reason) in rejected.chain(unavailable).chain(unencrypted) {
        let row = RejectedPathRow { path, code: reason.code().to_string(), reason: reason.to_string() };
        if !blocked.contains(&row) {
            blocked.push(row);
        }
    }
    let mtu = |own: &Node, routes: &PeerRoutes| {
        paths::mtu_to(world, own, peer, &routes.selected, routes.stations.is_some())
    };
    PeerRow {
        node: peer.name.clone(),
        address: worst.map(|routes| routes.selected.underlay.remote),
        path: worst.map(|routes| routes.selected.path),
        sealed: cipher.is_some(),
        cipher,
        mtu: own.and_then(|own| routes.iter().map(|routes| mtu(own, routes)).min()),
        rtt_ms: None,
        health: PeerHealth::default(),
        reason: None,
        via: None,
        since: since.filter(|_| worst.is_some()),
        blocked,
        loss: None,
        path_mtu: None,
        blocks: all_blocks_of(world, &peer.id),
    }
}

/// Returns the rows of `tartan endpoints`. `ready` returns true if an endpoint is fully programmed in the kernel.
pub fn report_endpoints(
    world: &World,
    denied: &[DeniedRow],
    ready: impl Fn(&Endpoint) -> bool,
) -> Vec<EndpointRow> {
    let row = |endpoint: &Endpoint| EndpointRow {
        pod: endpoint.pod.clone(),
        network: endpoint.network.clone(),
        addresses: endpoint.addresses.clone(),
        mac: endpoint.mac,
        attachment: endpoint.attachment,
        link: endpoint.link.clone(),
        container: endpoint.key.container.clone(),
        interface: endpoint.interface().clone(),
        ready: ready(endpoint),
        denied: denied
            .iter()
            .filter(|row| row.link.as_ref() == Some(&endpoint.link))
            .map(|row| (row.reason.clone(), row.packets))
            .collect(),
        names: other_names(endpoint).to_vec(),
        host_ports: endpoint.host_ports.clone(),
        node: world.local.name().to_string(),
        labels: label_texts(&world.workloads.labels_of(endpoint)),
    };
    let rows = world.workloads.endpoints().map(|attached| row(&attached.endpoint)).collect();
    sorted(rows, |row: &EndpointRow| row.pod.clone())
}

/// Returns the rows of `tartan endpoints --all`.
pub fn report_all_endpoints(world: &World) -> Vec<ClusterEndpointRow> {
    let local = world.workloads.interfaces().map(|endpoint| ClusterEndpointRow {
        pod: endpoint.pod.clone(),
        node: world.local.name().to_string(),
        network: endpoint.network.clone(),
        addresses: endpoint.addresses.clone(),
        labels: label_texts(&world.workloads.labels_of(endpoint)),
        container: endpoint.key.container.clone(),
        interface: endpoint.interface().clone(),
    });
    let remote =
        world.workloads.remote_endpoints(&world.networks, &world.ipam).map(|remote| ClusterEndpointRow {
            pod: remote.pod.clone(),
            node: world.peers.name_of(&remote.node),
            network: remote.network.clone(),
            labels: label_texts(remote.labels),
            container: remote.key.container.clone(),
            interface: remote.key.interface.clone(),
            addresses: remote.addresses.to_vec(),
        });
    sorted(local.chain(remote).collect(), |row: &ClusterEndpointRow| row.pod.clone())
}

fn label_texts(labels: &Labels) -> BTreeMap<String, String> {
    labels.iter().map(|(key, value)| (key.as_str().to_owned(), value.as_str().to_owned())).collect()
}

/// Returns the rows of `tartan ipam`, one for each block.
pub fn report_ipam(world: &World) -> Vec<IpamRow> {
    let row = |(network, block, owner): (&NetworkName, &Cidr, &NodeId)| IpamRow {
        network: network.clone(),
        pool: pool_of(world, network, block),
        block: *block,
        node: world.peers.name_of(owner),
        used: world.ipam.used(network, block).filter(|_| *owner == world.local.id()).map(|used| used as u64),
        capacity: u64::try_from(tartan_ipam::capacity(block)).unwrap_or(u64::MAX),
    };
    world.ipam.blocks().map(row).collect()
}

/// Returns the rows of `tartan routes`: the routes derived from the cluster's state, each with its purpose and whether
/// it is installed in the kernel.
pub fn report_routes(world: &World, installed: impl Fn(&Row) -> bool) -> Vec<RouteRow> {
    let mut rows = Vec::new();
    for scope in world.scopes() {
        let Some(choice) = world.decide(&scope).choice else { continue };
        let purpose = purpose_of(world, &choice);
        for row in crate::lower(&choice, None) {
            if let Row::Route(route) = &row
                && route.table.is_main()
            {
                rows.push(RouteRow { purpose: purpose.clone(), ..report_route(route, installed(&row)) });
            }
        }
    }
    sorted(rows, |row: &RouteRow| row.dst)
}

fn purpose_of(world: &World, choice: &Choice) -> String {
    match choice {
        Choice::Node(_) => "node".into(),
        Choice::Network(_) => "block".into(),
        Choice::Peer(peer) => format!("peer {}", world.peers.name_of(&peer.id)),
        Choice::Endpoint(EndpointChoice { endpoint, .. }) | Choice::Guard(endpoint, _) => {
            format!("pod {}", endpoint.pod)
        }
        Choice::Policy(_) => "policy".into(),
        Choice::Services(_) => "services".into(),
        Choice::Gateways(_) => "egress gateway".into(),
    }
}

/// Returns the networks for `tartan status`.
pub fn report_networks(world: &World) -> Vec<NetworkStatus> {
    world
        .networks
        .iter()
        .map(|network| NetworkStatus {
            name: network.name.clone(),
            attachment: network.attachment,
            mtu: paths::pod_mtu(world, network),
            blocks: world.ipam.blocks_of(&network.name, &world.local.id()).collect(),
        })
        .collect()
}

/// Returns the uplink for `tartan status`.
pub fn report_uplink(world: &World) -> Option<UplinkStatus> {
    world.local.uplink().map(|uplink| UplinkStatus {
        interface: uplink.name.clone(),
        mtu: uplink.mtu,
        addresses: uplink.addresses.clone(),
    })
}

/// Returns every kernel object (link, route, firewall entry and so on) that this node should have, and all warnings.
pub fn desired_state(world: &World) -> (Rows, Vec<String>) {
    let mut rows = Rows::default();
    let mut warnings = Vec::new();
    for scope in world.scopes() {
        let decision = world.decide(&scope);
        rows.extend(decision.choice.iter().flat_map(|choice| crate::lower(choice, None)));
        warnings.extend(decision.conditions.iter().map(ToString::to_string));
    }
    // The routes that external routers will announce are unknown here, so assume that they reach every node.
    warnings.extend(gaps::bgp_warnings(world, |_| true).iter().map(ToString::to_string));
    (rows, warnings)
}

fn all_blocks_of(world: &World, id: &NodeId) -> Vec<Cidr> {
    world.ipam.owned_by(id).iter().map(|(_, block)| *block).collect()
}

fn pool_of(world: &World, network: &NetworkName, block: &Cidr) -> Cidr {
    let mut pools = world.networks.get(network).into_iter().flat_map(Network::ranges);
    pools.find(|pool| pool.covers(block)).unwrap_or(*block)
}

/// Returns the pods that run on this node with an address from one of the networks, but have no interface in any
/// network.
pub fn pods_without_interface(world: &World) -> impl Iterator<Item = &PodName> {
    let is_in_network = move |address: &IpAddr| world.networks.containing(*address).is_some();
    let has_interface =
        move |pod: &PodName| world.workloads.endpoints().any(|attached| attached.endpoint.pod == *pod);
    let pods = world.workloads.running().filter(move |(_, addresses)| addresses.iter().any(is_in_network));
    pods.map(|(pod, _)| pod).filter(move |pod| !has_interface(pod))
}

/// Returns true if Kubernetes no longer uses this interface: its Pod is gone, or has another interface that `works`.
pub fn is_abandoned(world: &World, key: &AttachmentKey, works: impl Fn(&Endpoint) -> bool) -> bool {
    let workloads = &world.workloads;
    let Some(Endpoint { pod, uid, .. }) = workloads.endpoint(key).map(|attached| &attached.endpoint) else {
        return false;
    };
    let replaces =
        |other: &Endpoint| other.pod == *pod && other.key.container != key.container && works(other);
    let is_known = world.local.in_sync() && workloads.reports_own_pods();
    is_known && (workloads.local_pod(pod, uid.as_deref()).is_none() || workloads.interfaces().any(replaces))
}

/// Returns true if the World has the object with this key.
pub fn has_object(world: &World, key: &ObjectKey) -> bool {
    match Update::deleted(key.clone()) {
        Update::Network(name, _) => world.networks.get(&name).is_some(),
        Update::Policy(name, _) => world.policy.network_policy(&name).is_some(),
        Update::Namespace(name, _) => world.workloads.namespace(&name).is_some(),
        Update::Pod(name, _) => world.workloads.pod(&name).is_some(),
        Update::ServiceAccount(name, _) => world.workloads.service_account(&name).is_some(),
        Update::PolicyObject(kind, name, _) => world.policy.object(kind, &name).is_some(),
        _ => world.objects.get(key).is_some(),
    }
}

/// Returns the routes with the least preferred path. Reports show that path if networks or address families reach a
/// peer by different paths.
pub fn least_preferred(routes: &[PeerRoutes]) -> Option<&PeerRoutes> {
    // `max_by_key` returns the last of equal elements, so reverse the order to get the first.
    routes.iter().rev().max_by_key(|routes| (routes.selected.path, routes.rejected.len()))
}

/// Builds the CNI ADD result for an interface that is programmed in the kernel. The caller adds the name servers.
pub fn add_result(choice: &EndpointChoice) -> Added {
    let endpoint = &choice.endpoint;
    let pairs = || endpoint.addresses.iter().copied().zip(&choice.networks);
    Added {
        host: Interface { name: endpoint.link.clone(), mac: host_mac(endpoint.mac) },
        container: Interface { name: endpoint.interface().clone(), mac: endpoint.mac },
        mtu: choice.mtu,
        ips: pairs().map(|(address, network)| added_ip(address, network)).collect(),
        routes: pairs()
            .flat_map(|(_, network)| {
                let gw = network.gateway;
                routes_of(choice, network).map(move |dst| AddedRoute { dst, gw })
            })
            .collect(),
        name_servers: Vec::new(),
    }
}

fn added_ip(address: IpAddr, network: &PodNetwork) -> AddedIp {
    AddedIp { address: pod_address(address, network), gateway: network.gateway }
}

/// Converts a route to a report row, leaving its purpose and sources empty.
pub fn report_route(route: &Route, installed: bool) -> RouteRow {
    let next_hop =
        |hop: &NextHop| NextHopRow { gateway: hop.gateway, dev: hop.link.clone(), weight: hop.weight.get() };
    RouteRow {
        dst: route.dst,
        via: route.next_hops().first().map(|hop| hop.gateway),
        dev: route.links().next().cloned(),
        purpose: String::new(),
        installed,
        next_hops: route.next_hops().iter().map(next_hop).collect(),
        sources: Vec::new(),
    }
}

fn sorted<T, K: Ord>(mut rows: Vec<T>, key: impl Fn(&T) -> K) -> Vec<T> {
    rows.sort_by_key(key);
    rows
}
