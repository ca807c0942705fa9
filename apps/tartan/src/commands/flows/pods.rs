//! Finds pods that exist now and can stand for the workloads of an edge, so that today's policies can be evaluated for it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use tartan_api::flows::{ConnectionKey, Decision, DirectedRule, Evaluation, Party, PartyKind};
use tartan_api::rpc::Request;
use tartan_flows::suggest::Cluster;
use tartan_flows::{Edge, workload_name};
use tartan_objects::object::Object;

use super::ClusterLog;
use crate::client::agent::Agent;

/// The pods of the cluster.
pub(crate) struct CurrentPods {
    pub(crate) cluster: Cluster,
    /// The namespaces and names of the workloads whose traffic the log lacks in part, because of a pod's node or network.
    pub(crate) unobserved: BTreeSet<(String, String)>,
    /// By namespace and workload.
    addresses: BTreeMap<(Option<String>, Option<String>), Vec<IpAddr>>,
}

impl CurrentPods {
    pub(crate) fn read(log: &ClusterLog) -> Result<CurrentPods> {
        let cluster = Cluster { pods: Vec::new(), pools: log.pools() };
        let mut pods = CurrentPods { cluster, unobserved: BTreeSet::new(), addresses: BTreeMap::new() };
        for row in log.agent().all_endpoints()? {
            let workload = workload_name(row.pod.name.as_str(), &row.labels);
            if !row.addresses.iter().all(|address| log.observes(&row.node, *address)) {
                pods.unobserved.insert((row.pod.namespace.to_string(), workload.clone()));
            }
            let party = Party {
                kind: PartyKind::Pod,
                namespace: Some(row.pod.namespace.to_string()),
                pod: Some(row.pod.name.to_string()),
                workload: Some(workload),
                node: Some(row.node),
                labels: row.labels,
            };
            pods.addresses
                .entry((party.namespace.clone(), party.workload.clone()))
                .or_default()
                .extend(row.addresses);
            pods.cluster.pods.push(party);
        }
        Ok(pods)
    }

    /// Returns a connection like the edge's latest one. Returns `None` if one of its workloads has no pod any more.
    pub(crate) fn connection(&self, edge: &Edge) -> Option<ConnectionKey> {
        let ConnectionKey { protocol, client, server } = edge.latest;
        let client = self.address(&edge.source, client)?;
        let server = SocketAddr::new(self.address(&edge.destination, server.ip())?, server.port());
        Some(ConnectionKey { protocol, client, server })
    }

    fn address(&self, party: &Party, seen: IpAddr) -> Option<IpAddr> {
        match party.kind {
            PartyKind::Pod => {
                let all = self.addresses.get(&(party.namespace.clone(), party.workload.clone()))?;
                let of_family = all.iter().copied().filter(|address| address.is_ipv4() == seen.is_ipv4());
                of_family.max_by_key(|address| *address == seen)
            }
            PartyKind::UnknownPod => None,
            PartyKind::Node | PartyKind::Outside => Some(seen),
        }
    }

    /// Evaluates the policies, as if `objects` were applied. Returns a decision for each edge whose pods exist, and all rules.
    pub(crate) fn evaluate(
        &self,
        agent: &Agent,
        objects: Vec<Object>,
        edges: &[&Edge],
    ) -> Result<(Vec<Option<Decision>>, Vec<DirectedRule>)> {
        let keys: Vec<Option<ConnectionKey>> = edges.iter().map(|edge| self.connection(edge)).collect();
        let request = Request::Evaluate { objects, connections: keys.iter().flatten().copied().collect() };
        let Evaluation { decisions, rules } = agent.ask(&request)?;
        let mut decisions = decisions.into_iter();
        Ok((keys.iter().map(|key| key.and_then(|_| decisions.next())).collect(), rules))
    }
}
