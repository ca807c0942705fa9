//! Writes the AuthorizationPolicies that restrict the ports inside Istio's tunnels, which a suggested rule opens all at once.

use std::collections::{BTreeMap, BTreeSet};

use tartan_api::flows::Party;
use tartan_objects::istio::yaml::{DeniedPorts, port_restriction};
use tartan_objects::istio::{HBONE, MANAGED, PROXY_LABEL};

use super::{TCP, WorkloadName, port_of, workload_of};
use crate::Edge;

/// Returns each workload that receives a tunnel whose ports nothing checks, with a policy that leaves open only the ports that
/// are declared or were observed. There is no policy if no such port is known.
pub fn port_restrictions(edges: &[&Edge]) -> BTreeMap<WorkloadName, Option<String>> {
    let mut all = BTreeMap::new();
    for server in edges.iter().map(|edge| &edge.destination) {
        let Some(declared) = &server.tunnel_ports else { continue };
        all.entry(workload_of(server)).or_insert_with_key(|workload| {
            let observed = edges
                .iter()
                .filter(|edge| workload_of(&edge.destination) == *workload)
                .map(|edge| port_of(edge));
            let observed =
                observed.filter(|(protocol, port)| *protocol == TCP && *port != HBONE).map(|(_, port)| port);
            let ports: BTreeSet<u16> = declared.iter().copied().chain(observed).collect();
            if ports.is_empty() {
                return None;
            }
            let rules = [(DeniedPorts::AllBut(ports), BTreeSet::new())].into();
            port_restriction((&workload.0, &workload.1), &server.labels, &rules, &BTreeSet::new())
        });
    }
    all
}

/// Returns true for the tunnel of a waypoint that asks the agent. A rule for it would open every port once it stops asking.
pub(super) fn is_admitted_without_rule(edge: &Edge) -> bool {
    let is_waypoint = |party: &Party| party.labels.get(MANAGED.0).is_some_and(|value| value == MANAGED.1);
    let server = &edge.destination;
    let is_checked_by_client =
        server.tunnel_ports.is_none() && !server.labels.contains_key(PROXY_LABEL) && !is_waypoint(server);
    port_of(edge) == (TCP, HBONE) && is_waypoint(&edge.source) && is_checked_by_client
}
