//! `tartan explain`: whether policies allow a connection, and how its packets go.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use tartan_api::explain::{Explain, Explanation, Party, Verdict};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::RouteRow;
use tartan_dataplane::TakenPort;
use tartan_decide::{RoutingState, query};
use tartan_model::{Direction, Family, NetnsPlace, NetworkName, NodeId, Path, Protocol};
use tartan_probe::Health;

use crate::cluster::{Members, ServiceTargets};
use crate::health::describe;
use crate::kernel::{describe_taken_port, outside_cluster_range};
use crate::query::{ClusterHealth, View};
use crate::reply::failure;

/// The most pods behind a Service that are asked about.
const MAX_PODS: usize = 100;

impl View<'_> {
    /// What becomes of a connection, and why.
    pub(crate) fn explain(&self, asked: &Explain, members: Option<&Members>) -> Result<Explanation, Failure> {
        self.explain_with(asked, &ClusterHealth::new(self, members))
    }

    fn explain_with(&self, asked: &Explain, health: &ClusterHealth<'_>) -> Result<Explanation, Failure> {
        if !self.state.world().local.in_sync() {
            return Err(failure(
                FailureCode::TryAgain,
                "the initial sync with the store is not complete yet",
            ));
        }
        let world = self.state.world();
        let assigned = |party: &Party| match party {
            Party::Address(address) => Party::Address(world.policy.assigned_address(*address)),
            other => other.clone(),
        };
        let asked = Explain {
            source: assigned(&asked.source),
            destination: assigned(&asked.destination),
            ..asked.clone()
        };
        let explained = query::explain(world, &asked, self);
        let mut told =
            explained.map_err(|unexplained| failure(FailureCode::Invalid, unexplained.to_string()))?;
        if matches!(asked.destination, Party::Address(address) if query::is_group_address(world, address)) {
            told.hint = Some("this result does not show which pods receive the packet: each receiver is evaluated separately; run explain \
             with each pod as the destination".into());
        }
        let ends = [told.from, told.to];
        if told.verdict == Verdict::Allow {
            // A cause that a node has reported says more than the silence that probes find.
            told.problem =
                self.taker_of(&asked, told.to).or_else(|| health.obstacle_between(ends)).or(told.problem);
            told.hint = told.hint.or_else(|| self.loss_between(ends));
            told.hint = told.hint.or_else(|| health.doubt_between(ends).filter(|_| told.problem.is_none()));
        }
        told.fast_path = told.works() && self.is_cached(&asked, &told);
        Ok(told)
    }

    /// Returns true if this node's flow cache forwards a connection. The sleeve, Open vSwitch, IPsec without VXLAN and
    /// connections to the node itself always take the kernel's path.
    fn is_cached(&self, asked: &Explain, told: &Explanation) -> bool {
        let world = self.state.world();
        let ends = [told.from, told.to];
        let is_local = |address: &IpAddr| query::node_at(world, *address) == Some(world.local.id());
        let mut local = ends.into_iter().filter(is_local).peekable();
        let has_path = match told.path {
            Some(Path::Sleeve | Path::Relay) => false,
            Some(Path::Direct) => !told.encrypted,
            Some(Path::Vxlan) => query::datapath(world).is_none(),
            None => true,
        };
        [Protocol::Tcp, Protocol::Udp].map(Protocol::number).contains(&asked.protocol.0)
            && told.from != told.to
            && has_path
            && local.peek().is_some()
            && local
                .all(|address| query::pod_link(world, address).is_some_and(|link| self.kernel.caches(link)))
    }

    /// Returns a hint if the path between this node and the node of an end loses some packets.
    fn loss_between(&self, ends: [IpAddr; 2]) -> Option<String> {
        let world = self.state.world();
        let nodes = ends.map(|address| query::node_at(world, address));
        let peer = nodes.into_iter().flatten().find(|node| *node != world.local.id())?;
        let lossy = self.prober.engine().report(&peer).find(|target| target.is_lossy);
        let lossy = lossy.filter(|_| nodes.contains(&Some(world.local.id())))?;
        Some(format!(
            "node {}: {}",
            world.peers.name_of(&peer),
            describe(world, &peer, &lossy, Some(self.prober.moment(self.now)))
        ))
    }

    /// Returns the rule of another program that takes the host port to which a connection goes.
    fn taker_of(&self, asked: &Explain, pod: IpAddr) -> Option<String> {
        let is_taken = |TakenPort { port, .. }: &&TakenPort| {
            (port.protocol.number(), port.port, port.pod) == (asked.protocol.0, asked.port, pod)
        };
        let is_to_node = match asked.destination {
            Party::Address(address) => address != pod,
            Party::Node(_) => true,
            Party::Pod(_) => false,
        };
        let taken = self.kernel.foreign_nat().taken_ports.iter().find(is_taken).filter(|_| is_to_node)?;
        Some(describe_taken_port(self.state.world(), taken))
    }

    /// Returns the network namespace of the pod with this address, or `None` if the address is this node's own.
    pub(crate) fn namespace_of(&self, client: IpAddr) -> Result<Option<NetnsPlace>, Failure> {
        let world = self.state.world();
        let mut pods = world.workloads.endpoints().map(|attached| &attached.endpoint);
        if let Some(pod) = pods.find(|pod| pod.addresses.contains(&client)) {
            return Ok(Some(pod.netns.clone()));
        }
        let message = match query::node_at(world, client) {
            Some(node) if node == world.local.id() => return Ok(None),
            Some(node) => format!(
                "--probe sends a packet from the client, which is on node {}; run it there",
                world.peers.name_of(&node)
            ),
            None => {
                format!(
                    "--probe sends a packet from the client, and {client} is not a pod or node of this cluster"
                )
            }
        };
        Err(failure(FailureCode::Invalid, message))
    }

    /// The same of a connection to a Service: that to the first pod behind it which is denied, or else to the first.
    pub(crate) fn explain_service(
        &self,
        asked: &Explain,
        ServiceTargets { service, endpoints }: &ServiceTargets,
        members: Option<&Members>,
    ) -> Result<Explanation, Failure> {
        let health = ClusterHealth::new(self, members);
        let explain = |end: &SocketAddr| {
            let (destination, port) = (Party::Address(end.ip()), end.port());
            let asked = Explain { destination, port, ..asked.clone() };
            Ok((port, self.as_through_kube_proxy(&asked, self.explain_with(&asked, &health)?, &health)?))
        };
        let judged = endpoints.iter().take(MAX_PODS).map(explain).collect::<Result<Vec<_>, Failure>>()?;
        let count = judged.len();
        let is_denied = |(_, told): &(u16, Explanation)| told.verdict == Verdict::Deny;
        let (denied, allowed): (Vec<_>, Vec<_>) = judged.into_iter().partition(is_denied);
        let mut pods = match endpoints.len() {
            1 => String::from("1 pod"),
            all if all > count => format!("{all} pods, {count} of which were evaluated"),
            all => format!("{all} pods"),
        };
        if (1..count).contains(&denied.len()) {
            pods += &format!(", {} of which are denied", denied.len());
        }
        let allowed_backends = Some(allowed.len() as u64);
        let Some((port, told)) = denied.into_iter().chain(allowed).next() else {
            let message = format!("Service {service} has no ready pod");
            return Err(failure(FailureCode::NotFound, message));
        };
        let reason = format!("Service {service} forwards to port {port} of {pods}: {}", told.reason);
        Ok(Explanation { reason, allowed_backends, ..told })
    }

    /// Corrects an explanation if kube-proxy masquerades the client. The server's node then sees the client's node.
    fn as_through_kube_proxy(
        &self,
        asked: &Explain,
        direct: Explanation,
        health: &ClusterHealth<'_>,
    ) -> Result<Explanation, Failure> {
        let world = self.state.world();
        let range =
            self.kernel.foreign_nat().excluding(direct.from).filter(|_| direct.verdict == Verdict::Allow);
        let nodes = [direct.from, direct.to].map(|address| query::node_at(world, address));
        let is_pod = !query::is_node_address(world, direct.from);
        let (Some(range), Some(node), true) =
            (range, direct.client_node.clone(), is_pod && nodes[0] != nodes[1])
        else {
            return Ok(direct);
        };
        let masqueraded =
            self.explain_with(&Explain { source: Party::Node(node), ..asked.clone() }, health)?;
        let hint = Some(outside_cluster_range("the client is", &range));
        let is_denied =
            masqueraded.verdict == Verdict::Deny && masqueraded.direction == Some(Direction::Ingress);
        Ok(if is_denied {
            Explanation { from: direct.from, hint, ..masqueraded }
        } else {
            Explanation { hint, ..direct }
        })
    }

    /// Whether an address is one for pods, or a node's.
    pub(crate) fn knows_address(&self, address: IpAddr) -> bool {
        let world = self.state.world();
        let mut pools = world.networks.iter().flat_map(|network| network.ranges());
        pools.any(|pool| pool.contains(address))
            || world.peers.all().any(|node| node.all_addresses().any(|other| other == address))
    }
}

impl RoutingState for View<'_> {
    fn learned_route(&self, to: IpAddr) -> Option<RouteRow> {
        self.routing.report_route_to(to, self.kernel)
    }

    fn path_error(
        &self,
        node: &NodeId,
        network: &NetworkName,
        family: Family,
        path: Option<Path>,
    ) -> Option<String> {
        let target = self.prober.target(node, network, family, path);
        let target = target.filter(|target| !matches!(target.health, Health::Works | Health::Unknown))?;
        let error = || describe(self.state.world(), node, &target, Some(self.prober.moment(self.now)));
        Some(self.reachability().cause_of_silence(node).unwrap_or_else(error))
    }

    fn is_dead(&self, node: &NodeId, network: &NetworkName, family: Family, path: Path) -> bool {
        let target = self.prober.target(node, network, family, Some(path));
        target.is_some_and(|target| target.path == path && target.health == Health::Dead)
    }

    fn is_routed(&self, node: &NodeId) -> bool {
        self.reachability().is_reached_by_default_route(node)
    }

    fn missing_router(&self) -> Option<IpAddr> {
        let world = self.state.world();
        let mut nodes = BTreeSet::new();
        world.peers.iter().for_each(|node| nodes.extend(node.all_addresses()));
        let mut peers = self.routing.report_peers(world).into_iter();
        let missing = peers.find(|peer| peer.state != "Established" && !nodes.contains(&peer.address));
        missing.map(|peer| peer.address)
    }
}
