//! Finds the connections to Services whose verdict changes, unless the direct connection to the endpoint changes alike.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use tartan_dataplane::services::{Frontend, Host};
use tartan_model::{Cidr, Family, NodeId, ObjectName, Verdict};
use tartan_objects::object::PolicyObjectKind;
use tartan_policy::Rulebook;
use tartan_policy::analysis::{Party, changed_subjects};
use tartan_policy::explain::{DEFAULT_CLIENT_PORT, Explanation, Flow};
use tartan_services::Exposure;

use super::classes::{Group, Kind, Member, classify, groups};
use super::comparison::{Comparison, Names};
use crate::World;
use crate::policy::endpoints::EndpointId;
use crate::query::evaluation::{Attempt, Unserved, deliver};
use crate::query::topology::Topology;

/// Describes the changed Services if their addresses and endpoints are up to Kubernetes.
pub(super) fn unpredicted([before, after]: [&World; 2]) -> Option<String> {
    let services = after.policy.rulebook().objects().filter(|it| it.kind() == PolicyObjectKind::Service);
    let changed = services.filter(|it| before.policy.object(it.kind(), &it.name()) != Some(*it));
    let changed = Vec::from_iter(changed.map(|it| it.name()));
    if changed.is_empty() || !after.workloads.reports_own_pods() {
        return None;
    }
    let names = tartan_model::Names::first(5, changed.iter());
    Some(format!(
        "the changes of Services ({names}), because Kubernetes chooses their addresses and endpoints"
    ))
}

/// Returns the `loadBalancerSourceRanges` of all Services.
pub(super) fn source_ranges(worlds: [&World; 2]) -> BTreeSet<Cidr> {
    let services = worlds.iter().flat_map(|world| world.services.proxy().catalog().services());
    services.flat_map(|service| service.spec.source_ranges()).collect()
}

/// Returns `None` if the comparison has reached its limit.
pub(super) fn compare(comparison: &mut Comparison<'_>, parties: &[Party]) -> Option<()> {
    let mut ports = service_ports(comparison.worlds);
    if ports.is_empty() {
        return Some(());
    }
    ports.sort_by_key(|port| (!port.is_changed, port.is_internal));
    let worlds @ [_, after] = comparison.worlds;
    let rulebooks = worlds.map(|world| world.policy.rulebook());
    let criteria = Rulebook::joint_criteria(rulebooks);
    let [ipv4, ipv6] = Family::ALL.map(|family| classify(comparison, parties, &criteria, family));
    let classes: Classes = ipv4.iter().chain(&ipv6).map(|member| (member.address, member.class)).collect();
    // If only the policies of some pods change, only those pods' connections need a comparison.
    let hosts = Vec::from_iter(after.policy.hosts().all().keys().cloned().map(EndpointId::Host));
    let is_rest_same =
        comparison.is_same_topology() && !ipv4.iter().chain(&ipv6).any(|member| member.is_changed);
    let subjects = changed_subjects(rulebooks, classes.keys().copied(), &hosts).filter(|_| is_rest_same);
    for port in ports {
        let members = if port.frontend.host.family() == Family::Ipv4 { &ipv4 } else { &ipv6 };
        let only = subjects
            .as_ref()
            .filter(|pods| !port.is_changed && port.endpoints.iter().all(|it| it.is_disjoint(pods)));
        port.compare(comparison, members, only, &classes)?;
    }
    Some(())
}

/// Returns the frontends whose verdict can differ from a direct connection's verdict.
fn service_ports(worlds @ [before, after]: [&World; 2]) -> Vec<ServicePort<'_>> {
    let has_hosts = worlds.iter().any(|world| !world.policy.hosts().all().is_empty());
    let mut ports = Vec::new();
    let has_table = worlds.iter().any(|world| world.services.table().is_some());
    let services = worlds.iter().flat_map(|world| world.services.proxy().catalog().services());
    for name in BTreeSet::from_iter(services.map(|service| &service.name)) {
        let versions @ [old_service, new_service] = [before, after].map(|world| world.services.served(name));
        let frontends = BTreeMap::from_iter(versions.iter().flatten().flat_map(|it| it.frontends()));
        for (frontend, (exposure, _)) in frontends {
            let [old, new] = worlds.map(|world| world.services.proxy().balancer_at(frontend));
            let is_changed = old != new || old_service != new_service;
            let is_internal = exposure == Exposure::ClusterIp;
            if has_table && (is_changed || !is_internal || has_hosts) {
                let both = || old.iter().chain(&new);
                let endpoints = both().map(|it| it.serving.iter().map(SocketAddr::ip).collect()).collect();
                let sources = both().flat_map(|it| it.sources.clone()).collect();
                ports.push(ServicePort { name, frontend, is_changed, is_internal, endpoints, sources });
            }
        }
    }
    ports
}

/// The class of each pod and node, by its address.
type Classes = BTreeMap<IpAddr, usize>;

/// One frontend of a Service, in both versions.
struct ServicePort<'a> {
    name: &'a ObjectName,
    frontend: Frontend,
    is_changed: bool,
    is_internal: bool,
    /// The endpoints of each version.
    endpoints: Vec<BTreeSet<IpAddr>>,
    sources: Vec<Cidr>,
}

/// An address and an entry node at which a group of clients reaches a frontend.
struct Target {
    address: IpAddr,
    /// The node that answers for the address to clients outside.
    holder: Option<NodeId>,
    names: Names,
}

impl ServicePort<'_> {
    /// If `only` is set, other clients are skipped.
    fn compare(
        &self,
        comparison: &mut Comparison<'_>,
        members: &[Member<'_>],
        only: Option<&BTreeSet<IpAddr>>,
        classes: &Classes,
    ) -> Option<()> {
        let is_affected = |member: &Member<'_>| only.is_none_or(|pods| pods.contains(&member.address));
        let [_, topology] = &comparison.topologies;
        let mut on_nodes: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (version, endpoints) in self.endpoints.iter().enumerate() {
            for endpoint in endpoints {
                on_nodes
                    .entry(topology.node_at(*endpoint))
                    .or_default()
                    .insert((version, classes.get(endpoint)));
            }
        }
        let is_client = |member: &Member<'_>| match member.kind {
            Kind::Outside => !self.is_internal,
            Kind::Node => true,
            Kind::Pod => (!self.is_internal || self.is_changed) && is_affected(member),
        };
        let groups = groups(&Vec::from_iter(members.iter().copied().filter(is_client)), |member| {
            let is_endpoint = self.endpoints.iter().any(|all| all.contains(&member.address));
            let ranges = Vec::from_iter(self.sources.iter().map(|range| range.contains(member.address)));
            (on_nodes.get(&member.node), is_endpoint, ranges)
        });
        for clients in groups.iter().filter(|group| is_affected(&group.first)) {
            for target in self.targets(clients, &groups, members) {
                self.compare_target(comparison, clients, &target, classes)?;
            }
        }
        Some(())
    }

    fn targets(&self, clients: &Group<'_>, groups: &[Group<'_>], members: &[Member<'_>]) -> Vec<Target> {
        let service = format!("service:{}", self.name);
        let via = |place: &str| format!("{service} via {place}");
        let nodes = groups.iter().filter(|group| group.first.kind == Kind::Node);
        let client = clients.first;
        if let Host::Address(address) = self.frontend.host {
            let names =
                Names::from([if self.is_internal { service.clone() } else { via(&address.to_string()) }]);
            let holders = if client.kind == Kind::Outside {
                nodes.map(|it| it.first.node).collect()
            } else {
                vec![None]
            };
            return holders
                .into_iter()
                .map(|holder| Target { address, holder, names: names.clone() })
                .collect();
        }
        let mut targets = Vec::new();
        let own = members.iter().find(|member| member.kind == Kind::Node && member.node == client.node);
        let only_own = own.filter(|_| clients.second.is_none()).map(|node| node.name);
        if let Some(own) = own {
            targets.push(Target {
                address: own.address,
                holder: None,
                names: [via(only_own.unwrap_or("the client's node"))].into(),
            });
        }
        for group in nodes {
            if let Some(node) = group.apart_from(client.node) {
                let names =
                    group.names.iter().filter(|name| Some(name.as_str()) != only_own).map(|name| via(name));
                targets.push(Target { address: node.address, holder: None, names: names.collect() });
            }
        }
        targets
    }

    fn compare_target(
        &self,
        comparison: &mut Comparison<'_>,
        clients: &Group<'_>,
        target: &Target,
        classes: &Classes,
    ) -> Option<()> {
        let client = clients.first;
        let (protocol, port) = (self.frontend.protocol.number(), self.frontend.port);
        let flow = Flow {
            client: client.address,
            server: target.address,
            protocol,
            port,
            client_port: DEFAULT_CLIENT_PORT,
        };
        let [before, after] =
            comparison.both(|world, topology| by_endpoint(world, topology, flow, target.holder, classes))?;
        let (ends, range) = ([&clients.names, &target.names], (protocol, port, port));
        let direct = |comparison: &Comparison<'_>, endpoint: &SocketAddr| {
            comparison.both(|world, topology| {
                let source = client.source(world, endpoint.ip());
                let flow = Flow { client: source, server: endpoint.ip(), port: endpoint.port(), ..flow };
                Attempt::new(flow, &[]).evaluate(world, topology).policies.verdict
            })
        };
        // A new cluster address matters only if it admits a client that cannot connect directly.
        let [old_world, _] = comparison.worlds;
        if self.is_internal && old_world.services.served(self.name).is_none() {
            for (endpoint, result) in after.iter().filter(|(_, result)| result.verdict == Verdict::Allow) {
                if direct(comparison, endpoint)? == [Verdict::Deny; 2] {
                    comparison.add(ends, range, result);
                }
            }
            return Some(());
        }
        if !before.keys().eq(after.keys()) {
            if let Some(result) = overall_change(&before, &after) {
                comparison.add(ends, range, &result);
            }
            return Some(());
        }
        for ((endpoint, before), after) in before.iter().zip(after.values()) {
            if before.verdict == after.verdict {
                continue;
            }
            let direct = direct(comparison, endpoint)?;
            if direct != [before.verdict, after.verdict] {
                comparison.add(ends, range, after);
            }
        }
        Some(())
    }
}

type Results = BTreeMap<SocketAddr, Explanation>;

/// Evaluates a connection to a frontend for one endpoint of each kind. The result is empty if it reaches none.
fn by_endpoint(
    world: &World,
    topology: &impl Topology,
    flow: Flow,
    holder: Option<NodeId>,
    classes: &Classes,
) -> Results {
    let delivery = match deliver(world, topology, &flow, holder) {
        // Only a node with an endpoint would answer for the address.
        Err(Unserved::NoLocalEndpoint(_)) if holder.is_some() => deliver(world, topology, &flow, None),
        other => other,
    };
    let mut results = Results::new();
    let Ok(delivery) = delivery else { return results };
    let mut kinds = BTreeSet::new();
    for endpoint in &delivery.endpoints {
        let address = endpoint.ip();
        let node = topology.node_at(address);
        let place =
            [node == delivery.entry.node, node == topology.node_at(flow.client), address == flow.client];
        if kinds.insert((classes.get(&address).ok_or(address), endpoint.port(), place)) {
            results.insert(
                *endpoint,
                delivery.evaluate(world, topology, Attempt::new(flow, &[]), *endpoint).policies,
            );
        }
    }
    results
}

/// Compares whether no, some or all connections work, if the endpoints differ. Returns a result with the new verdict.
fn overall_change(before: &Results, after: &Results) -> Option<Explanation> {
    let [old, new] = [before, after].map(|results| {
        let allowed = results.values().filter(|it| it.verdict == Verdict::Allow).count();
        [allowed > 0, allowed > 0 && allowed == results.len()]
    });
    let verdict = if new > old { Verdict::Allow } else { Verdict::Deny };
    let example = after.values().find(|result| result.verdict == verdict).cloned();
    (old != new).then(|| example.unwrap_or(Explanation { verdict, ..Explanation::allowed() }))
}
