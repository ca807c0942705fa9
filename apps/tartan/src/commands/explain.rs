//! `tartan explain`: whether a connection is allowed, and whether it works.

use std::net::IpAddr;
use std::process::ExitCode;

use anyhow::Result;
use tartan_api::explain::{Explain, Explanation, Party, Verdict};
use tartan_api::rpc::Request;
use tartan_api::services::ServiceRow;
use tartan_api::verb::{BgpRouteRow, ClusterEndpointRow, NodeRow};
use tartan_flows::workload_name;
use tartan_model::{Cidr, Family, PodName, ProtocolNumber};

use crate::args::ExplainArgs;
use crate::client::agent::Agent;
use crate::client::fleet::{Fleet, TIMEOUT, agent, agent_of_node};
use crate::client::kubectl::{Kubectl, text};
use crate::client::target::Shared;
use crate::input::suggest::{did_you_mean, with_suggestion};
use crate::input::usage::Usage;
use crate::output::say;
use crate::output::table;

/// Explains a connection, and returns 1 if it is denied or known not to work.
pub(crate) fn run(shared: &Shared, args: ExplainArgs) -> Result<ExitCode> {
    let ExplainArgs { source, destination, namespace, protocol, family, source_port, icmp, http, probe } =
        args;
    let source = source.within(namespace.as_ref());
    let dns_name = destination.dns_name();
    let destination = destination.within(namespace.as_ref());
    let usual = ProtocolNumber(if icmp.is_some() { 1 } else { 6 });
    let protocol = protocol.unwrap_or(usual);
    if protocol.has_ports() && destination.port.is_none() {
        return Err(Usage(format!("{protocol} needs a port: add it after a colon, as in web:80")).into());
    }
    if !protocol.has_ports() && (destination.port.is_some() || source_port.is_some()) {
        let instead = "omit --source-port and the :PORT suffix";
        return Err(Usage(format!("{protocol} has no ports: {instead}")).into());
    }
    if icmp.is_some() && protocol.has_ports() {
        return Err(Usage(format!("{protocol} has no ICMP types: omit --icmp or --protocol")).into());
    }
    if http.is_some() && protocol != ProtocolNumber(6) {
        return Err(Usage("HTTP requests need tcp: omit --http or --protocol".into()).into());
    }
    let (port, family) = (destination.port.unwrap_or_default(), family.map(Family::from));
    let destination = destination.party;
    let mut asked = Explain { source, destination, port, protocol, family, source_port, icmp, http };
    let mut agent = match shared.cluster.as_ref().filter(|_| shared.selects_many()) {
        Some(cluster) => Agent::Pod(cluster.agent_pod(node_of(cluster, &asked.source).as_deref())?),
        None if shared.selects_many() => Fleet::new(shared, TIMEOUT)?.first()?.1,
        None => agent(shared)?,
    };
    let mut explained = agent.explain(&asked);
    if explained.is_err() && replace_names(&agent, &mut asked) {
        if let Some(cluster) = shared.cluster.as_ref().filter(|_| shared.selects_many()) {
            agent = Agent::Pod(cluster.agent_pod(node_of(cluster, &asked.source).as_deref())?);
        }
        explained = agent.explain(&asked);
    }
    if let Some(name) = dns_name.filter(|_| explained.is_err() && is_unknown_pod(&agent, &asked.destination))
    {
        asked.destination = Party::Name(name);
        explained = agent.explain(&asked);
    }
    let mut explanation = explained.map_err(|error| with_suggestion(error, &suggestion(&agent, &asked)))?;
    let client_node = explanation.client_node.clone();
    let of_client = || client_node.as_ref().map_or(Ok(None), |node| agent_of_node(shared, node));
    if probe {
        let request = Request::ExplainWithProbe(asked.clone());
        explanation = of_client()?.as_ref().unwrap_or(&agent).ask(&request)?;
    } else if shared.selects_many() && shared.cluster.is_none() {
        // Repeat the query on the client's node, because only that node knows the path.
        match (of_client()?, &client_node) {
            (Some(client), _) => (explanation, agent) = (client.explain(&asked)?, client),
            (None, Some(node)) => {
                say(format_args!("warning: the path is unknown, because no host after --ssh is node {node}"))
            }
            (None, None) => {}
        }
    }
    if let Some(node) = explanation.server_node.clone() {
        match agent_of_node(shared, &node).ok().flatten().and_then(|server| server.explain(&asked).ok()) {
            Some(published) if published.to != explanation.to && !probe => explanation = published,
            Some(same) if same.to == explanation.to => {}
            _ => say(format_args!(
                "note: if a pod has published this port, only `tartan explain` on node {node} knows its policies"
            )),
        }
    }
    shared.show(&explanation, || {
        table::explanation(&asked, &explanation, unused_route(&agent, &asked, &explanation).as_ref())
    })?;
    Ok(if explanation.works() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub(super) fn is_unknown_pod(agent: &Agent, party: &Party) -> bool {
    matches!(party, Party::Pod(pod) if agent.all_endpoints().is_ok_and(|all| all.iter().all(|row| row.pod != *pod)))
}

/// Returns the address of the Service that the destination names. A pod with the same name takes precedence, and so does a
/// workload with that name if the Service lacks the port.
fn service_address(agent: &Agent, asked: &Explain, pods: &[ClusterEndpointRow]) -> Option<IpAddr> {
    let Party::Pod(name) = &asked.destination else { return None };
    let services: Vec<ServiceRow> = agent.ask(&Request::Services).ok()?;
    let service = services
        .iter()
        .find(|it| it.namespace == name.namespace.as_str() && it.name == name.name.as_str())?;
    let has_port = service.ports.iter().any(|it| it.port == asked.port);
    let is_other = pods.iter().any(|row| row.pod == *name || !has_port && is_in_workload(row, name));
    let has_family = |address: &IpAddr| asked.family.is_none_or(|family| family == Family::of(*address));
    service.addresses.iter().copied().find(has_family).filter(|_| !is_other)
}

fn is_in_workload(row: &ClusterEndpointRow, name: &PodName) -> bool {
    row.pod.namespace == name.namespace
        && workload_name(row.pod.name.as_str(), &row.labels) == name.name.as_str()
}

/// Replaces a Service's name by its address, and a workload's name by one of its pods. Returns true if there was such a name.
fn replace_names(agent: &Agent, asked: &mut Explain) -> bool {
    let (all, mut has_replaced, mut client) = (agent.all_endpoints().unwrap_or_default(), false, None);
    if let Some(address) = service_address(agent, asked, &all) {
        (asked.destination, has_replaced) = (Party::Address(address), true);
    }
    for end in [&mut asked.source, &mut asked.destination] {
        let Party::Pod(name) = end else { continue };
        let is_member = |row: &&ClusterEndpointRow| is_in_workload(row, name);
        // A pod always reaches itself, so prefer a server pod that is not the client.
        let member =
            all.iter().filter(is_member).min_by_key(|row| (Some(&row.pod) == client.as_ref(), &row.pod));
        if let Some(row) = member.filter(|_| all.iter().all(|row| row.pod != *name)) {
            say(format_args!("note: {name} is a workload; using its pod {}", row.pod));
            (*name, has_replaced) = (row.pod.clone(), true);
        }
        client = Some(name.clone());
    }
    has_replaced
}

/// Returns the most specific BGP route to an external server, if peers announce routes to it but the node uses none of them.
fn unused_route(agent: &Agent, asked: &Explain, told: &Explanation) -> Option<BgpRouteRow> {
    // Only a destination given as an address can be external. Pods of this node need no BGP route.
    let is_outside = matches!(asked.destination, Party::Address(_));
    // The MTU is known only for packets that start on this node. Without it, the node cannot tell that a route is missing.
    let has_way = told.path.is_some() || told.route.is_some() || told.mtu.is_none();
    if !is_outside || has_way || told.verdict != Verdict::Allow {
        return None;
    }
    // The verdict is still shown if the routes cannot be read.
    let mut routes = agent.bgp_routes(Some(Cidr::host(told.to))).unwrap_or_default();
    // Ignore default routes: routers commonly announce them, and nodes never use them.
    routes.retain(|route| route.prefix.length() > 0);
    let is_used = routes.iter().any(|route| route.best);
    routes.into_iter().max_by_key(|route| route.prefix.length()).filter(|_| !is_used)
}

/// Returns the Kubernetes node of a client. Returns `None` for an unknown pod, because an agent gives a better error for that
/// than kubectl.
fn node_of(cluster: &Kubectl, client: &Party) -> Option<String> {
    match client {
        Party::Node(node) => Some(node.to_string()),
        Party::Pod(pod) => {
            let pod = cluster.get(&["pod", "--namespace", pod.namespace.as_str(), pod.name.as_str()]).ok()?;
            text(&pod, "/spec/nodeName").map(str::to_owned)
        }
        Party::Address(_) | Party::Name(_) => None,
    }
}

/// Returns a "did you mean" hint for the client or server if its name does not exist. The client is checked first.
fn suggestion(agent: &Agent, asked: &Explain) -> String {
    let suggest = |party: &Party| {
        let (typed, known): (String, Vec<String>) = match party {
            Party::Pod(pod) => {
                (pod.to_string(), agent.all_endpoints().ok()?.iter().map(|row| row.pod.to_string()).collect())
            }
            Party::Node(node) => {
                let nodes: Vec<NodeRow> = agent.ask(&Request::Nodes).ok()?;
                (node.to_string(), nodes.iter().map(|row| row.name.to_string()).collect())
            }
            Party::Address(_) | Party::Name(_) => return None,
        };
        (!known.contains(&typed)).then(|| did_you_mean(&typed, &known).replace(" default/", " "))
    };
    suggest(&asked.source).or_else(|| suggest(&asked.destination)).unwrap_or_default()
}
