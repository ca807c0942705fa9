//! Evaluates policies for observed traffic, with the pods that exist now.

use std::collections::BTreeSet;

use anyhow::Result;
use tartan_api::explain::Verdict;
use tartan_api::flows::{Decision, DirectedRule, Evaluation, EvaluationQuery};
use tartan_api::rpc::Request;
use tartan_flows::suggest::{Cluster, WorkloadName, workload_of};
use tartan_flows::{Edge, Flow, Pods, Preview, edges_of};
use tartan_objects::object::Object;

use super::cluster_log::ClusterLog;
use crate::client::agent::Agent;

/// The pods of the cluster.
pub(crate) struct CurrentPods<'a> {
    agent: &'a Agent,
    pub(crate) pods: Pods,
    pub(crate) cluster: Cluster,
    /// The workloads whose traffic is partly missing from the log, because a pod's node was not read or its network is not
    /// logged.
    pub(crate) unobserved: BTreeSet<WorkloadName>,
}

impl CurrentPods<'_> {
    pub(crate) fn read(log: &ClusterLog) -> Result<CurrentPods<'_>> {
        let pods = Pods::new(log.agent().all_endpoints()?, log.pools());
        let (mut cluster, mut unobserved) =
            (Cluster { pools: log.pools(), ..Cluster::default() }, BTreeSet::new());
        cluster.trusted_resolvers.extend(log.trusted_resolvers());
        let published = log.published_ports();
        for (pod, addresses) in pods.all() {
            if !addresses
                .iter()
                .all(|address| log.observes(pod.node.as_deref().unwrap_or_default(), *address))
            {
                unobserved.insert(workload_of(pod));
            }
            for ports in addresses.iter().filter_map(|address| published.get(address)) {
                cluster.published.entry(workload_of(pod)).or_default().extend(ports);
            }
            cluster.pods.push(pod.clone());
        }
        Ok(CurrentPods { agent: log.agent(), pods, cluster, unobserved })
    }

    /// Evaluates the policies as if `objects` were applied. Returns the strictest decision for each edge, and all rules.
    pub(crate) fn evaluate(&self, objects: Vec<Object>, edges: &[&Edge]) -> Result<EdgeDecisions> {
        let preview = Preview::new(&self.pods, edges);
        let Evaluation { decisions, rules, .. } = self.ask(&preview, objects, false)?.unwrap_or_default();
        Ok((preview.by_edge(decisions), rules))
    }

    /// Evaluates a preview. Returns `None` if `staged` is true and no staged policy has an effect.
    pub(super) fn ask(
        &self,
        preview: &Preview,
        objects: Vec<Object>,
        staged: bool,
    ) -> Result<Option<Evaluation>> {
        self.agent.ask(&Request::EvaluateObserved(EvaluationQuery { objects, staged, ..preview.query() }))
    }
}

/// The decision for each edge, or `None` if a pod is unknown, and all rules whose use the flow log can show.
pub(crate) type EdgeDecisions = (Vec<Option<Decision>>, Vec<DirectedRule>);

/// The verdicts that traffic would get if the staged policies were enforced.
pub(crate) struct StagedVerdicts {
    pub(crate) of_edges: Vec<Option<Verdict>>,
    pub(crate) of_flows: Vec<Option<Verdict>>,
}

impl StagedVerdicts {
    /// Evaluates the staged policies for these edges and flows. Sends no request if there are no staged policies.
    pub(crate) fn new(log: &ClusterLog, edges: &[Edge], flows: &[Flow<'_>]) -> Result<StagedVerdicts> {
        let mut verdicts =
            StagedVerdicts { of_edges: vec![None; edges.len()], of_flows: vec![None; flows.len()] };
        if !log.has_staged_policies() || edges.is_empty() && flows.is_empty() {
            return Ok(verdicts);
        }
        let (pods, (distinct, indexes)) = (CurrentPods::read(log)?, edges_of(flows));
        let preview = Preview::new(&pods.pods, &edges.iter().chain(&distinct).collect::<Vec<_>>());
        if let Some(evaluation) = pods.ask(&preview, Vec::new(), true)? {
            let decisions = preview.by_edge(evaluation.decisions);
            let verdict = |at: usize| Some(decisions.get(at)?.as_ref()?.verdict);
            verdicts.of_edges = (0..edges.len()).map(verdict).collect();
            verdicts.of_flows = indexes.into_iter().map(|at| verdict(edges.len() + at)).collect();
        }
        Ok(verdicts)
    }
}
