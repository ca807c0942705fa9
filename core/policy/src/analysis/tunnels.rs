//! Lint checks for Istio's tunnel. They compare what the network policies say with what happens to real connections.

use std::collections::{BTreeMap, BTreeSet};

use tartan_api::workload::{stable_labels, workload_name};
use tartan_model::{Direction, Names, Verdict};
use tartan_objects::istio::HBONE;
use tartan_objects::istio::is_waypoint;
use tartan_objects::istio::yaml::{self, DeniedPorts};
use tartan_objects::label::texts;

use super::Finding;
use super::evaluator::Representative;
use super::groups::Groups;
use crate::engine::{Engine, Key};
use crate::explain::{DEFAULT_CLIENT_PORT, Enforcer, Flow, Hidden, Step};
use crate::form::{Endpoint, Kind, PolicyId, TCP};
use crate::mesh::ports::lists_other_ports;
use crate::mesh::role::Member;
use crate::mesh::route::pod_at;
use crate::mesh::{Addressing, Journey, Route, Transport};

/// Maximum number of ports that a printed rule lists.
const MAX_PORTS: usize = 100;
/// Maximum number of workloads in a message.
const MAX_LISTED: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    /// No rule allows the tunnel's port.
    Shut,
    /// The tunnel is closed because it would bypass the denial of a port.
    HidesPort,
    /// The tunnel is closed because a waypoint would bypass the denial of a pod.
    HidesPeer,
    HidesExit,
    /// A rule that names the tunnel's port lets denied connections through.
    Open,
}

/// A workload's namespace and name.
type Workload = (String, String);

/// The connections for which a policy has a problem.
#[derive(Default)]
struct Affected {
    servers: BTreeSet<Workload>,
    /// The policies that make the waypoints on the way ask.
    asking: BTreeSet<String>,
}

/// The ports that an AuthorizationPolicy for one workload must deny.
#[derive(Default)]
struct Restriction {
    labels: BTreeMap<String, String>,
    rules: BTreeMap<DeniedPorts, BTreeSet<String>>,
}

#[derive(Default)]
pub(super) struct TunnelFindings {
    affected: BTreeMap<(PolicyId, Problem), Affected>,
    restrictions: BTreeMap<Workload, Restriction>,
    /// The principals of all pods that open tunnels for themselves.
    clients: BTreeSet<String>,
    /// Without `serviceMesh`, the agents read none of the policies that would solve the problems.
    lacks_setting: bool,
}

/// The connections of one group with one class of its peers.
pub(super) struct Class<'a> {
    pub(super) own: (usize, Direction),
    pub(super) representative: &'a Representative,
    pub(super) is_member: &'a dyn Fn(usize) -> bool,
}

impl TunnelFindings {
    pub(super) fn record<K: Key>(&mut self, engine: &Engine<K>, groups: &Groups<'_>, class: &Class<'_>) {
        let (own, direction) = class.own;
        let ends = |other| if direction == Direction::Egress { (own, other) } else { (other, own) };
        let flow_of = |(client, server)| Flow {
            client,
            server,
            protocol: TCP,
            port: 1,
            client_port: DEFAULT_CLIENT_PORT,
        };
        let (client, server) = ends(class.representative.group);
        let Some(flow) = groups.address_pair(client, server, 0).map(flow_of) else { return };
        // A waypoint only carries the connections of the other pods.
        let is_waypoint = |end| pod_at(engine, end).is_some_and(|(_, pod)| is_waypoint(&pod.labels));
        if is_waypoint(flow.client) || is_waypoint(flow.server) {
            return;
        }
        let journey = Journey::new(engine, Addressing::AnyService, None);
        let Some(route) = journey.route(&flow) else { return };
        if route.waypoint.is_none() && route.transport != Transport::Tunnel {
            return;
        }
        let (mut denied, mut problems, mut allows_some) = (Vec::new(), BTreeSet::new(), false);
        for &(_, first, last) in class.representative.ports.iter().filter(|it| it.0 == TCP && it.1 != HBONE) {
            let flow = Flow { port: first, ..flow };
            let (written, real) =
                (journey.explain_written(&flow, direction), journey.explain_side(&flow, direction, &[]));
            if written.verdict == Verdict::Allow {
                allows_some = true;
                problems.extend(real.decisive.filter(|_| real.verdict == Verdict::Deny).and_then(obstacle));
                continue;
            }
            denied.push((first, last));
            if real.verdict == Verdict::Allow && journey.explain(&flow).verdict == Verdict::Allow {
                problems.extend(written.decisive.map(|step| (step.policy, Problem::Open)));
            }
        }
        // A policy that allows only the tunnel leaves the ports to Istio on purpose.
        let own_hop =
            if direction == Direction::Egress { route.first_hop(&flow) } else { route.last_hop(&flow) };
        let opening = journey.naming_rule(&own_hop, direction).and_then(|step| engine.policy(&step.policy));
        let is_intended = opening
            .is_some_and(|policy| !policy.rules(direction).unwrap_or_default().iter().any(lists_other_ports));
        if problems.is_empty() || !allows_some && is_intended {
            return;
        }
        if self.clients.is_empty() {
            let is_client =
                |pod: &&Endpoint| !matches!(engine.mesh_role(pod).member, Member::None | Member::Waypoint);
            self.clients =
                engine.pods().map(|(_, pod)| pod).filter(is_client).filter_map(principal).collect();
        }
        self.lacks_setting = !engine.has_service_mesh();
        let ports = denied_ports(&denied).filter(|_| route.waypoint.is_none());
        let mut workloads = BTreeSet::new();
        for (client, server) in (0..groups.count()).filter(|other| (class.is_member)(*other)).map(ends) {
            let pods =
                |group| groups.addresses_of(group).filter_map(|address| Some(pod_at(engine, address)?.1));
            let principals: BTreeSet<String> = pods(client).filter_map(principal).collect();
            for server in pods(server) {
                workloads.insert(self.restrict(server, ports.as_ref(), &principals));
            }
        }
        for problem in problems {
            let affected = self.affected.entry(problem).or_default();
            affected.servers.extend(workloads.iter().cloned());
            affected.asking.extend(asking_policy(&route));
        }
    }

    /// Records that these clients must not reach these ports of a server. Returns the server's workload.
    fn restrict(
        &mut self,
        server: &Endpoint,
        ports: Option<&DeniedPorts>,
        principals: &BTreeSet<String>,
    ) -> Workload {
        let labels = texts(&server.labels);
        let namespace = server.namespace.as_ref().map(ToString::to_string).unwrap_or_default();
        let workload = (namespace, workload_name(server.name.as_str(), &labels));
        if let Some(ports) = ports.filter(|_| !principals.is_empty()) {
            let new = || Restriction { labels: stable_labels(&labels), rules: BTreeMap::new() };
            let restriction = self.restrictions.entry(workload.clone()).or_insert_with(new);
            restriction.labels.retain(|key, value| labels.get(key) == Some(value));
            restriction.rules.entry(ports.clone()).or_default().extend(principals.iter().cloned());
        }
        workload
    }

    pub(super) fn findings(self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for ((policy, problem), Affected { servers, asking }) in self.affected {
            let mut fixes = Vec::from_iter(asking);
            for workload @ (namespace, name) in &servers {
                let Some(Restriction { labels, rules }) = self.restrictions.get(workload) else { continue };
                fixes.extend(yaml::port_restriction((namespace, name), labels, rules, &self.clients));
            }
            let servers = Names::first(
                MAX_LISTED,
                servers.iter().map(|(namespace, name)| format!("{namespace}/{name}")),
            );
            let (code, mut message) = problem.describe(&servers);
            if self.lacks_setting {
                message += ", and set `serviceMesh: true` in the ClusterNetwork";
            }
            findings.push(Finding { policy, rule: None, code, message, selector: None, fixes });
        }
        findings
    }
}

impl Problem {
    fn describe(self, servers: &Names) -> (&'static str, String) {
        let remedy = "an AuthorizationPolicy that restricts the ports, or a waypoint that asks the agent";
        match self {
            Problem::Shut => (
                "HbonePortShut",
                format!(
                    "allowed connections to {servers} fail, because Istio tunnels them to port {HBONE}; a rule for that port \
                     opens all others too, so add it together with {remedy}"
                ),
            ),
            Problem::HidesPort => (
                "TunnelClosed",
                format!(
                    "it denies some ports, which closes Istio's tunnel to {servers} for all ports; add {remedy}"
                ),
            ),
            Problem::HidesPeer => (
                "TunnelClosed",
                format!(
                    "a waypoint hides the pods that it tells apart, which closes the way to {servers}; make the waypoint ask the agent"
                ),
            ),
            Problem::HidesExit => (
                "TunnelClosed",
                format!(
                    "it denies servers outside the cluster to which a waypoint also forwards, which closes the way to {servers}; \
                     make the waypoint ask the agent, or deny those servers to the waypoint too"
                ),
            ),
            Problem::Open => (
                "TunnelOpensPorts",
                format!(
                    "a rule for port {HBONE} lets connections to {servers} through Istio's tunnel that it denies; add {remedy}"
                ),
            ),
        }
    }
}

/// Returns the policy and the problem if a step denies a tunnel.
fn obstacle(step: Step) -> Option<(PolicyId, Problem)> {
    step.hop.filter(|hop| hop.by == Enforcer::Kernel && step.policy.kind != Kind::Waypoint)?;
    let problem = match step.hidden {
        None => Problem::Shut,
        Some(Hidden::Port(_)) => Problem::HidesPort,
        Some(Hidden::Peer) => Problem::HidesPeer,
        Some(Hidden::Exit(_)) => Problem::HidesExit,
    };
    Some((step.policy, problem))
}

fn asking_policy(route: &Route) -> Option<String> {
    yaml::asking(&route.waypoint.as_ref().filter(|waypoint| !waypoint.asks)?.name)
}

fn principal(pod: &Endpoint) -> Option<String> {
    let account = pod.account.as_ref().map_or("default", |name| name.as_str());
    Some(yaml::principal(pod.namespace.as_ref()?.as_str(), account))
}

/// Returns the shorter list of the denied and the other ports, or `None` if nothing is denied or both are too long.
fn denied_ports(ranges: &[(u16, u16)]) -> Option<DeniedPorts> {
    let is_denied = |port: &u16| ranges.iter().any(|(first, last)| (first..=last).contains(&port));
    let list = |denied: bool| {
        let ports = (1..=u16::MAX).filter(|port| *port != HBONE && is_denied(port) == denied);
        Some(BTreeSet::from_iter(ports.take(MAX_PORTS + 1))).filter(|it| (1..=MAX_PORTS).contains(&it.len()))
    };
    if (1..=u16::MAX).all(|port| port == HBONE || is_denied(&port)) {
        return Some(DeniedPorts::All);
    }
    list(true).map(DeniedPorts::Only).or_else(|| list(false).map(DeniedPorts::AllBut))
}
