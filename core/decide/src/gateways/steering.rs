//! Chooses the route to the gateway for each selected local pod, and the egress addresses that this node announces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_dataplane::egress::{self, DIRECT_GATEWAYS, FLOATING, NODES, TABLE};
use tartan_dataplane::reserved::{ROUTING, metric};
use tartan_dataplane::services::stable_hash;
use tartan_dataplane::{Route, RouteTable, Row};
use tartan_model::{Cidr, Endpoint, Family, IfName, Mac, Name, Names, NetworkName, Node, NodeId, Path};

use super::objects::{Gateway, subnet_of};
use super::selection;
use crate::{Choice, Condition, PeerRoutes, Phase, Scope, World, paths};

/// The part of the desired state that depends on the election.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Steering {
    pub(crate) rows: Vec<Row>,
    pub(crate) conditions: Vec<Condition>,
    /// The gateway's node for each local pod address that is steered.
    pub(crate) steered: BTreeMap<IpAddr, NodeId>,
    /// The destinations that WireGuard must carry to each gateway's node. They do not overlap between nodes.
    pub(crate) destinations: BTreeSet<(Cidr, NodeId)>,
    /// The addresses that this node announces by BGP.
    pub(crate) announced: BTreeSet<IpAddr>,
    /// The reason why a gateway's active node cannot be reached in a family.
    pub(crate) obstacles: BTreeMap<(Name, Family), String>,
}

impl Steering {
    pub(super) fn new(world: &World) -> Steering {
        let Some(own) = world.local.node().filter(|_| world.gateways.is_active()) else {
            return Steering::default();
        };
        let mut builder = Builder {
            world,
            own,
            steering: Steering::default(),
            ways: BTreeMap::new(),
            tables: BTreeMap::new(),
        };
        builder.add_own_addresses();
        for attached in world.workloads.endpoints().filter(|attached| attached.phase != Phase::Leaving) {
            if let Some(gateway) = world.gateways.of_interface(&attached.endpoint.key) {
                builder.add_pod(&attached.endpoint, gateway);
            }
        }
        builder.add_conditions();
        builder.steering
    }
}

/// The default route to a gateway's node, with the path that it takes.
type Way = Result<(Route, Path), String>;

struct Builder<'a> {
    world: &'a World,
    own: Node,
    steering: Steering,
    ways: BTreeMap<(NodeId, &'a NetworkName, Family), Way>,
    /// The node and the network of each routing table in use.
    tables: BTreeMap<RouteTable, (NodeId, &'a NetworkName)>,
}

impl<'a> Builder<'a> {
    fn add_own_addresses(&mut self) {
        let gateways = &self.world.gateways;
        let rows = &mut self.steering.rows;
        rows.extend(egress::exempt(gateways.pools()));
        rows.extend(self.own.all_addresses().map(|address| NODES.element(TABLE, (address,))));
        // Gateways without addresses share this node's.
        let mut destinations: BTreeMap<IpAddr, Vec<Cidr>> = BTreeMap::new();
        for gateway in gateways.all() {
            for source in &gateway.sources {
                destinations.entry(*source).or_default().extend(gateway.destinations.iter());
            }
        }
        for (source, ranges) in destinations {
            rows.extend(egress::destinations_of(source, &ranges));
        }
        for gateway in gateways.all().iter().filter(|gateway| !gateway.spec.addresses.is_empty()) {
            let is_serving = gateways.is_loaded() && gateways.active(gateway) == Some(self.own.id);
            for address in gateway.sources.iter().copied() {
                rows.push(FLOATING.element(TABLE, (address,)));
                match subnet_of(&self.own, address) {
                    // The kernel answers ARP for a proxy entry only if the address is routed to another link
                    // (net/ipv4/arp.c, `arp_process`).
                    Some(own) if address.is_ipv4() && self.world.local.no_uplink().is_none() => {
                        let route = Route::onto(Cidr::host(address), &IfName::LOOPBACK, Some(own));
                        rows.push(Row::Route(Route { metric: metric::SERVICES, ..route }));
                    }
                    None if is_serving => drop(self.steering.announced.insert(address)),
                    _ => {}
                }
            }
        }
    }

    fn add_pod(&mut self, endpoint: &'a Endpoint, gateway: &Gateway) {
        let Some(node) = self.world.gateways.active(gateway) else { return };
        for address in endpoint.addresses.iter().copied() {
            let family = Family::of(address);
            if node == self.own.id {
                if let Some(source) = gateway.source(family) {
                    self.steering.rows.extend(egress::served(address, source));
                }
                continue;
            }
            let has_source =
                self.world.peers.get(&node).is_some_and(|it| gateway.source_on(it, family).is_some());
            if has_source
                && gateway.destinations.iter().any(|range| range.family() == family)
                && let Err(reason) = self.steer(address, &endpoint.network, gateway, node)
            {
                let name = self.world.peers.name_of(&node);
                let reason = format!("its active node {name} is unreachable for {family}: {reason}");
                self.steering.obstacles.insert((gateway.name.clone(), family), reason);
            }
        }
    }

    fn steer(
        &mut self,
        pod: IpAddr,
        network: &'a NetworkName,
        gateway: &Gateway,
        node: NodeId,
    ) -> Result<(), String> {
        let family = Family::of(pod);
        let world = self.world;
        let way =
            self.ways.entry((node, network, family)).or_insert_with(|| way_to(world, node, network, family));
        let (route, path) = way.clone()?;
        if !self.reserve_destinations(gateway, node, family) && path == Path::WireGuard {
            return Err(
                "WireGuard chooses its peer by destination, and another EgressGateway has some of the same; \
                        give them different destinations, or the same single node"
                    .into(),
            );
        }
        let table =
            self.table_for(node, network).ok_or("this node's pods use more than 100 gateway nodes")?;
        let rows = &mut self.steering.rows;
        if path == Path::Direct {
            rows.extend(route.next_hops().iter().map(|hop| DIRECT_GATEWAYS.element(TABLE, (hop.gateway,))));
        }
        rows.push(Row::Route(Route { table, ..route }));
        rows.extend(egress::steered(pod, table));
        self.steering.steered.insert(pod, node);
        Ok(())
    }

    /// Assigns a gateway's destinations in a family to a node. Returns false if another node has some of them.
    fn reserve_destinations(&mut self, gateway: &Gateway, node: NodeId, family: Family) -> bool {
        if self.own.wireguard.is_none() {
            return true;
        }
        let pools = self.world.gateways.pools();
        let mut ranges: Vec<Cidr> = gateway.destinations.to_vec();
        ranges.retain(|range| range.family() == family && !pools.iter().any(|pool| pool.covers(range)));
        let reserved = &mut self.steering.destinations;
        if reserved
            .iter()
            .any(|(taken, other)| *other != node && ranges.iter().any(|range| range.overlaps(taken)))
        {
            return false;
        }
        reserved.extend(ranges.into_iter().map(|range| (range, node)));
        true
    }

    /// Returns the routing table for a node and a network. The choice starts at a hash, so that it rarely changes when
    /// other tables come and go.
    fn table_for(&mut self, node: NodeId, network: &'a NetworkName) -> Option<RouteTable> {
        let count = ROUTING.count();
        let first = stable_hash(&[node.bytes(), network.as_str().as_bytes()]) % count as u64;
        let mut tables = ROUTING.cycle().skip(first as usize).take(count).filter_map(RouteTable::new);
        tables.find(|table| *self.tables.entry(*table).or_insert((node, network)) == (node, network))
    }

    fn add_conditions(&mut self) {
        let world = self.world;
        let gateways = &world.gateways;
        let conditions = &mut self.steering.conditions;
        for gateway in gateways.all() {
            let name = || gateway.name.clone();
            if let Some(reason) = gateway.fault.clone() {
                conditions.push(Condition::gateway_fault(
                    name(),
                    reason,
                    super::choice::has_local_pods(world, gateway),
                ));
            } else if let Some(reason) = gateway.routing_warning() {
                conditions.push(Condition::GatewayWarning { gateway: name(), reason: reason.into() });
            }
        }
        for ((gateway, _), reason) in &self.steering.obstacles {
            conditions.push(Condition::gateway_fault(gateway.clone(), reason.clone(), true));
        }
        let mut shadowed: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for endpoint in world.workloads.interfaces().filter(|it| gateways.of_interface(&it.key).is_some()) {
            for index in selection::of_local(world, endpoint).skip(1) {
                shadowed.entry(index).or_default().push(&endpoint.pod);
            }
        }
        for (index, pods) in shadowed {
            let Some(gateway) = gateways.all().get(index) else { continue };
            let reason = format!(
                "it does not apply to {}, because an EgressGateway with an earlier name selects them; narrow the selectors",
                Names::of(pods)
            );
            conditions.push(Condition::GatewayWarning { gateway: gateway.name.clone(), reason });
        }
        if let Some(nodes) = gateways.catalog.unmigrated_nodes.clone() {
            conditions.push(Condition::GatewaysIgnored { nodes });
        }
    }
}

/// Returns the default route that takes a network's packets to another node, over the same path as to that node's pods.
fn way_to(world: &World, node: NodeId, network: &NetworkName, family: Family) -> Way {
    let no_path = || String::from("there is no path to it; see `tartan peers`");
    let vni = world.networks.get(network).ok_or_else(no_path)?.vxlan.vni;
    let Some(Choice::Peer(peer)) = world.decide(&Scope::Peer(node)).choice else { return Err(no_path()) };
    for routes in peer.routes.iter().filter(|routes| routes.vni == vni) {
        if let Some((block, _)) = routes.blocks.iter().find(|(block, _)| block.family() == family) {
            let route = default_route(routes, node, block)?;
            return Ok((Route { mtu: routes.mtu, ..route }, routes.selected.path));
        }
    }
    Err(no_path())
}

fn default_route(routes: &PeerRoutes, node: NodeId, block: &Cidr) -> Result<Route, String> {
    let everything = Cidr::everything(block.family());
    let selected = &routes.selected;
    if let Some(stations) = &routes.stations {
        return Ok(Route::via(everything, tartan_ipam::own_address(block), &stations.bridge, None));
    }
    if selected.path == Path::Direct {
        // A router would forward the packets by their destination.
        if !routes.is_on_link || selected.underlay.family != block.family() {
            return Err("the path `direct` needs a shared subnet in that family; allow the path `vxlan`, or choose nodes \
                        in this node's subnet"
                .into());
        }
        return Ok(Route::via(everything, selected.underlay.remote, &routes.uplink, None));
    }
    for row in paths::kind(selected.path).rows(routes, selected, Mac::of_node(&node)) {
        if let Row::Route(route) = row
            && route.dst == *block
        {
            return Ok(Route::new(everything, route.kind));
        }
    }
    Err(format!("the path {} has no route to it", selected.path))
}
