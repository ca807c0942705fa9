//! Chooses the route to the gateway for each selected local pod, and the egress addresses that this node announces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_dataplane::egress::{self, DIRECT_GATEWAYS, FLOATING, NODES, TABLE};
use tartan_dataplane::reserved::{REPLY_TABLES, ROUTING, metric};
use tartan_dataplane::services::stable_hash;
use tartan_dataplane::{Route, RouteTable, Row, RulePriority, Sysctl, SysctlKey};
use tartan_model::{
    Cidr, Endpoint, Family, ForeignRule, IfName, Mac, Name, Names, NetworkName, Node, NodeId, Path, RuleReach,
};

use super::class::Class;
use super::objects::{Gateway, subnet_of};
use crate::{Choice, Condition, PeerRoutes, Phase, Scope, World, paths};

/// The part of the desired state that depends on the election.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Steering {
    pub(crate) rows: Vec<Row>,
    pub(crate) conditions: Vec<Condition>,
    /// Each local pod address that is steered, with a gateway's node and the destinations that go there.
    steered: Vec<(IpAddr, NodeId, Arc<[Cidr]>)>,
    /// The interfaces on which replies to this node's egress addresses arrive.
    pub(crate) links: BTreeSet<IfName>,
    /// The destinations that WireGuard must carry to each gateway's node. They do not overlap between nodes.
    pub(crate) destinations: BTreeSet<(Cidr, NodeId)>,
    /// The addresses that this node announces by BGP.
    pub(crate) announced: BTreeSet<IpAddr>,
    /// The IPv6 egress addresses that another program has put on an interface of this node, or can put there in a failover.
    pub(crate) on_interfaces: BTreeSet<IpAddr>,
    /// The reason why a gateway's active node cannot be reached in a family.
    pub(crate) obstacles: BTreeMap<(Name, Family), String>,
    /// The reason why some of a gateway's packets may not reach its active node.
    pub(crate) doubts: BTreeMap<Name, String>,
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
            plans: BTreeMap::new(),
        };
        builder.add_own_addresses();
        for attached in world.workloads.endpoints().filter(|attached| attached.phase != Phase::Leaving) {
            if let Some(class) = world.gateways.of_interface(&attached.endpoint.key) {
                builder.add_pod(&attached.endpoint, class);
            }
        }
        builder.add_former();
        builder.add_conditions();
        builder.steering
    }

    /// Returns the local pod addresses that are steered to a node, each with a range of destinations.
    pub(crate) fn routes_to(&self, node: NodeId) -> Vec<(IpAddr, Cidr)> {
        let steered = self.steered.iter().filter(|(_, to, _)| *to == node);
        steered.flat_map(|(pod, _, ranges)| ranges.iter().map(|range| (*pod, *range))).collect()
    }
}

/// The default route to a gateway's node, with the path that it takes.
type Way = Result<(Route, Path), String>;

struct Builder<'a> {
    world: &'a World,
    own: Node,
    steering: Steering,
    ways: BTreeMap<(NodeId, &'a NetworkName, Family), Way>,
    /// The purpose and the network of each routing table in use.
    tables: BTreeMap<RouteTable, (Vec<u8>, &'a NetworkName)>,
    /// The plans by the gateways of a class.
    plans: BTreeMap<(Vec<usize>, &'a NetworkName, Family), Option<Plan>>,
}

/// How the pods of one class, network and family are steered.
#[derive(Clone)]
struct Plan {
    table: RouteTable,
    first: RulePriority,
    nodes: Vec<(NodeId, Arc<[Cidr]>)>,
}

/// The destinations of one gateway that go to another node.
struct Leg<'a> {
    gateway: &'a Gateway,
    node: NodeId,
    ranges: Arc<[Cidr]>,
    route: Route,
    path: Path,
}

impl<'a> Builder<'a> {
    fn add_own_addresses(&mut self) {
        let gateways = &self.world.gateways;
        let rows = &mut self.steering.rows;
        rows.extend(egress::exempt(gateways.pools()));
        rows.extend(self.own.host_addresses().map(|address| NODES.element(TABLE, (address,))));
        for gateway in gateways.all() {
            for address in gateway.spec.addresses.iter().copied().filter(IpAddr::is_ipv6) {
                let can_arrive = gateway.selects_this_node && !gateway.floating.contains(&address);
                if (can_arrive || self.own.holds(address)) && self.own.address(Family::Ipv6) != Some(address)
                {
                    self.steering.on_interfaces.insert(address);
                }
            }
        }
        // Gateways without addresses share this node's.
        let mut destinations: BTreeMap<IpAddr, Vec<Cidr>> = BTreeMap::new();
        for gateway in gateways.all() {
            for (range, source) in &gateway.sources {
                destinations.entry(*source).or_default().push(*range);
            }
        }
        for (source, ranges) in destinations {
            rows.extend(egress::destinations_of(source, &ranges));
            let own = subnet_of(&self.own, source).unwrap_or(source);
            self.steering
                .links
                .extend(self.world.local.link_with(&[own]).filter(|link| *link != IfName::LOOPBACK));
        }
        for gateway in gateways.all() {
            let is_serving = gateways.is_loaded() && gateways.active(gateway) == Some(self.own.id);
            for address in gateway.floating.iter().copied().filter(|address| gateway.has_source(*address)) {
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

    fn add_pod(&mut self, endpoint: &'a Endpoint, class: &'a Class) {
        for pod in endpoint.addresses.iter().copied() {
            let translation = self.world.gateways.translations().get(&pod);
            self.steering.rows.extend(translation.iter().flat_map(|it| egress::translated(pod, &it.0)));
            let key =
                (class.shares.iter().map(|it| it.gateway).collect(), &endpoint.network, Family::of(pod));
            if !self.plans.contains_key(&key) {
                let plan = self.plan(class, &endpoint.network, Family::of(pod));
                self.plans.insert(key.clone(), plan);
            }
            if let Some(Some(Plan { table, first, nodes })) = self.plans.get(&key) {
                self.steering.rows.extend(egress::steered(pod, *table, *first));
                self.steering.steered.extend(nodes.iter().map(|(node, ranges)| (pod, *node, ranges.clone())));
            }
        }
    }

    fn add_former(&mut self) {
        let mut by_pod: BTreeMap<IpAddr, Vec<Cidr>> = BTreeMap::new();
        for (pod, translation) in self.world.gateways.former() {
            let steered = translation
                .0
                .iter()
                .filter(|(it, source)| it.family() == Family::of(*pod) && source.is_none());
            by_pod.entry(*pod).or_default().extend(steered.map(|(range, _)| *range));
        }
        for (pod, ranges) in by_pod.into_iter().filter(|(_, ranges)| !ranges.is_empty()) {
            self.steering.rows.extend(egress::formerly_steered(pod, &ranges));
        }
    }

    /// Adds the routes for a class. Returns `None` if none of its packets go to another node.
    fn plan(&mut self, class: &'a Class, network: &'a NetworkName, family: Family) -> Option<Plan> {
        let mut legs = Vec::new();
        let mut count = 0;
        for (gateway, ranges) in class.gateways(self.world.gateways.all()) {
            let ranges: Arc<[Cidr]> =
                ranges.iter().copied().filter(|range| range.family() == family).collect();
            if !ranges.is_empty() {
                count += 1;
                legs.extend(self.leg(gateway, ranges, network, family));
            }
        }
        let node = legs.first()?.node;
        // All classes that use only one node share a table with a default route.
        let is_single = legs.len() == count && legs.iter().all(|leg| leg.node == node);
        let names = class.gateways(self.world.gateways.all()).map(|(gateway, _)| gateway.name.as_str());
        let purpose =
            if is_single { node.bytes().to_vec() } else { names.collect::<Vec<_>>().join(" ").into() };
        let Some(table) = self.table_for(purpose, network) else {
            self.add_obstacles(
                &legs,
                family,
                "this node's pods use more than 96 gateway nodes and combinations",
            );
            return None;
        };
        let rules = &self.world.local.host().rules;
        let first = RulePriority::before(rules, family);
        if let Some(ForeignRule { priority, reach, .. }) = first.overridden_by(rules, family) {
            let reason = format!(
                "another program's routing rule {priority} takes precedence; give it a priority above 10"
            );
            if *reach == RuleReach::All {
                self.add_obstacles(&legs, family, &reason);
            } else {
                self.steering
                    .doubts
                    .extend(legs.iter().map(|leg| (leg.gateway.name.clone(), reason.clone())));
            }
        }
        let mut nodes = Vec::new();
        for Leg { node, ranges, route, path, .. } in legs {
            let ranges = if is_single { [Cidr::everything(family)].into() } else { ranges };
            self.add_way(&route, path);
            self.steering
                .rows
                .extend(ranges.iter().map(|dst| Row::Route(Route { table, dst: *dst, ..route.clone() })));
            nodes.push((node, ranges));
        }
        Some(Plan { table, first, nodes })
    }

    fn leg(
        &mut self,
        gateway: &'a Gateway,
        ranges: Arc<[Cidr]>,
        network: &'a NetworkName,
        family: Family,
    ) -> Option<Leg<'a>> {
        let world = self.world;
        let node = world.gateways.active(gateway).filter(|node| *node != self.own.id)?;
        gateway.source_on(world.peers.get(&node)?, ranges.first()?.first())?;
        let way =
            self.ways.entry((node, network, family)).or_insert_with(|| way_to(world, node, network, family));
        match way.clone() {
            Ok((_, path)) if !self.reserve_destinations(&ranges, node) && path == Path::WireGuard => {
                let reason = "WireGuard chooses its peer by destination, and another EgressGateway has some of the same; \
                              give them different destinations, or the same single node";
                self.add_obstacle(gateway, node, family, reason);
            }
            Ok((route, path)) => return Some(Leg { gateway, node, ranges, route, path }),
            Err(reason) => self.add_obstacle(gateway, node, family, &reason),
        }
        None
    }

    fn add_obstacles(&mut self, legs: &[Leg<'_>], family: Family, reason: &str) {
        for leg in legs {
            self.add_obstacle(leg.gateway, leg.node, family, reason);
        }
    }

    fn add_obstacle(&mut self, gateway: &Gateway, node: NodeId, family: Family, reason: &str) {
        let reason = format!(
            "its active node {} is unreachable for {family}: {reason}",
            self.world.peers.name_of(&node)
        );
        self.steering.obstacles.insert((gateway.name.clone(), family), reason);
    }

    /// Adds the rows that let packets take a route to a gateway, and their replies come back.
    fn add_way(&mut self, route: &Route, path: Path) {
        let rows = &mut self.steering.rows;
        if path == Path::Direct {
            rows.extend(route.next_hops().iter().map(|hop| DIRECT_GATEWAYS.element(TABLE, (hop.gateway,))));
        }
        // Even a loose reverse path filter needs a route to the server, and a node may have none but this one.
        let has_default_route = self.own.interfaces.routes().iter().any(|(range, _)| *range == route.dst);
        for link in route.links().filter(|_| route.dst.family() == Family::Ipv4).cloned() {
            if self.world.local.uplink().is_none_or(|uplink| uplink.name != link) {
                rows.push(Row::Sysctl(Sysctl { key: SysctlKey::LinkValidMark(link), value: 1 }));
            } else if !has_default_route {
                rows.push(Row::Sysctl(Sysctl { key: SysctlKey::UplinkValidMark(link), value: 1 }));
            }
        }
    }

    /// Assigns destinations to a node. Returns false if another node has some of them.
    fn reserve_destinations(&mut self, ranges: &[Cidr], node: NodeId) -> bool {
        if self.own.wireguard.is_none() {
            return true;
        }
        let pools = self.world.gateways.pools();
        let ranges = ranges.iter().copied().filter(|range| !pools.iter().any(|pool| pool.covers(range)));
        let reserved = &mut self.steering.destinations;
        if reserved
            .iter()
            .any(|(taken, other)| *other != node && ranges.clone().any(|range| range.overlaps(taken)))
        {
            return false;
        }
        reserved.extend(ranges.map(|range| (range, node)));
        true
    }

    /// Returns the routing table for a purpose and a network. The choice starts at a hash, so that it rarely changes when
    /// other tables come and go.
    fn table_for(&mut self, purpose: Vec<u8>, network: &'a NetworkName) -> Option<RouteTable> {
        let count = ROUTING.count();
        let first = stable_hash(&[&purpose, network.as_str().as_bytes()]) % count as u64;
        let ids = ROUTING.cycle().skip(first as usize).take(count).filter(|id| !REPLY_TABLES.contains(id));
        let user = (purpose, network);
        ids.filter_map(RouteTable::new)
            .find(|table| *self.tables.entry(*table).or_insert_with(|| user.clone()) == user)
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
            }
            for reason in gateway.warnings.iter().chain(self.steering.doubts.get(&gateway.name)).cloned() {
                conditions.push(Condition::GatewayWarning { gateway: name(), reason });
            }
        }
        for ((gateway, _), reason) in &self.steering.obstacles {
            conditions.push(Condition::gateway_fault(gateway.clone(), reason.clone(), true));
        }
        let mut shadowed: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for endpoint in world.workloads.interfaces() {
            let shares = gateways.of_interface(&endpoint.key).into_iter().flat_map(|class| &class.shares);
            for share in shares.skip(1).filter(|share| share.ranges.is_empty()) {
                shadowed.entry(share.gateway).or_default().push(&endpoint.pod);
            }
        }
        for (index, pods) in shadowed {
            let Some(gateway) = gateways.all().get(index) else { continue };
            let reason = format!(
                "it does not apply to {}, because EgressGateways with earlier names have all of its destinations; rename it, or use excludedDestinations there",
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
