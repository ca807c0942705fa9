//! Finds the observed traffic that a change of policies would deny.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use tartan_api::explain::Verdict;
use tartan_api::flows::{Decision, Evaluation};
use tartan_api::rpc::{Failure, FailureCode, Request};
use tartan_api::verb::EndingConnection;
use tartan_flows::rows::{DecisionRow, EdgeRow};
use tartan_flows::suggest::expired_lookup;
use tartan_flows::{Edge, Preview};
use tartan_model::Names;
use tartan_objects::object::Object;

use super::cluster_log::ClusterLog;
use super::pods::CurrentPods;
use crate::args::ObservedArgs;
use crate::client::fleet::{Fleet, TIMEOUT};
use crate::client::target::Shared;
use crate::output::say;

pub(crate) struct Breakage {
    /// The traffic that works today and would be denied, with the decision after the change. The busiest comes first.
    pub(crate) rows: Vec<EdgeRow>,
    /// The number of workload pairs and ports that were evaluated.
    pub(crate) checked: usize,
    /// The number of workload pairs and ports that were not evaluated, because too little is known about a pod.
    unchecked: usize,
    /// The reason why the check is incomplete.
    gap: Option<String>,
    has_host_endpoints: bool,
    log: ClusterLog,
}

impl Breakage {
    /// Finds the observed traffic of all nodes that would be denied if `objects` were applied. If `staged` is true, also finds
    /// the traffic that enforcing the staged policies would deny.
    pub(crate) fn find(
        shared: &Shared,
        args: &ObservedArgs,
        objects: Vec<Object>,
        staged: bool,
    ) -> Result<Breakage> {
        let log = ClusterLog::observed(&shared.for_all_nodes(), args)?;
        let (pods, all) = (CurrentPods::read(&log)?, log.edges());
        let edges: Vec<&Edge> = all.iter().filter(|edge| edge.is_needed()).collect();
        let mut preview = Preview::new(&pods.pods, &edges);
        preview.add_replicas(&pods.pods, &edges);
        let Evaluation { decisions: before, served, .. } =
            pods.ask(&preview, Vec::new(), false)?.unwrap_or_default();
        let mut has_host_endpoints = false;
        let mut denied = BTreeMap::new();
        for as_staged in
            [staged.then_some(true), (!objects.is_empty()).then_some(false)].into_iter().flatten()
        {
            if let Some(mut after) = pods.ask(&preview, objects.clone(), as_staged)? {
                has_host_endpoints |= after.has_host_endpoints;
                for index in served.difference(&after.served) {
                    if let Some(decision) = after.decisions.get_mut(*index) {
                        *decision = Decision::unexplained(Verdict::Deny);
                    }
                }
                denied.extend(preview.newly_denied(&before, after.decisions));
            }
        }
        let row = |(at, decision): (usize, Decision)| {
            let decision = DecisionRow::new(decision.verdict, decision.rule.as_ref(), None);
            Some(EdgeRow { decision, ..EdgeRow::new(edges.get(at)?, None) })
        };
        let mut rows: Vec<EdgeRow> = denied.into_iter().filter_map(row).collect();
        rows.sort_by_key(|row| std::cmp::Reverse(row.connections));
        let unchecked = preview.unchecked(&before);
        let checked = edges.len() - unchecked;
        let unobserved = pods.unobserved.iter().map(|(namespace, name)| format!("{namespace}/{name}"));
        let gap = if !pods.unobserved.is_empty() {
            Some(format!("the traffic of {} was not read, or only in part", Names::first(5, unobserved)))
        } else {
            (checked == 0).then(|| "no traffic was observed".into())
        };
        Ok(Breakage { rows, checked, unchecked, gap, has_host_endpoints, log })
    }

    pub(crate) fn has_staged_policies(&self) -> bool {
        self.log.has_staged_policies()
    }

    /// Prints to standard error which period was checked, and what was not.
    pub(crate) fn print_notes(&self) {
        self.log.reach().print();
        self.log.warn_of_short_period();
        let expired = self.rows.iter().filter_map(|row| expired_lookup(&row.source, &row.destination));
        for message in BTreeSet::from_iter(expired) {
            say(format_args!("warning: {message}"));
        }
        if self.has_host_endpoints {
            say(format_args!(
                "note: the flow log has only connections of pods; of the nodes' other connections, only open ones are checked"
            ));
        }
        if self.unchecked > 0 {
            say(format_args!(
                "warning: {} pairs and ports were not checked, because their pods are gone or unknown",
                self.unchecked
            ));
        }
        self.gap.iter().for_each(|gap| say(format_args!("warning: {gap}")));
    }

    /// Fails if a node did not answer.
    pub(crate) fn require_answers(&self) -> Result<()> {
        self.log.require_all()
    }

    /// Fails unless the traffic of all pods was read.
    pub(crate) fn require_complete(&self) -> Result<()> {
        self.require_answers()?;
        let incomplete =
            |gap| Failure { code: FailureCode::TryAgain, message: format!("the check is incomplete: {gap}") };
        self.gap.as_ref().map_or(Ok(()), |gap| Err(incomplete(gap).into()))
    }
}

/// Returns the established connections of the nodes themselves that staged policies would cut. The flow log lacks those.
pub(crate) fn cut_host_connections(shared: &Shared) -> Result<Vec<EndingConnection>> {
    let fleet = Fleet::new(&shared.for_all_nodes(), TIMEOUT)?;
    let replies = fleet.ask(|agent| agent.ask::<Vec<EndingConnection>>(&Request::Staged))?;
    replies.require_all()?;
    let all = replies.by_node.into_iter().flat_map(|(_, connections)| connections);
    Ok(all.filter(|connection| connection.from.pod.is_none() && connection.to.pod.is_none()).collect())
}
