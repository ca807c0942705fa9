//! Finds the observed traffic that a change of policies would deny.

use anyhow::Result;
use tartan_api::flows::Decision;
use tartan_api::rpc::{Failure, FailureCode};
use tartan_flows::rows::{DecisionRow, EdgeRow};
use tartan_flows::{Edge, Preview};
use tartan_model::Names;
use tartan_objects::object::Object;

use super::{ClusterLog, CurrentPods};
use crate::args::ObservedArgs;
use crate::client::target::Shared;
use crate::output::say;

pub(crate) struct Breakage {
    /// The traffic that works today and would be denied, with the decision after the change. The busiest comes first.
    pub(crate) rows: Vec<EdgeRow>,
    /// The number of workload pairs and ports that were evaluated.
    pub(crate) checked: usize,
    /// The number of those that were not, because a pod is unknown.
    unchecked: usize,
    /// The workloads whose traffic was not read.
    unobserved: Vec<String>,
    log: ClusterLog,
}

impl Breakage {
    /// Checks the traffic of all nodes as if `objects` were applied. With `staged`, staged policies count as enforced, and the
    /// result is `None` if none has an effect.
    pub(crate) fn find(
        shared: &Shared,
        args: &ObservedArgs,
        objects: Vec<Object>,
        staged: bool,
    ) -> Result<Option<Breakage>> {
        let log = ClusterLog::observed(&shared.for_all_nodes(), args)?;
        let (pods, all) = (CurrentPods::read(&log)?, log.edges());
        let edges: Vec<&Edge> = all.iter().filter(|edge| edge.is_needed()).collect();
        let mut preview = Preview::new(&pods.pods, &edges);
        let before = pods.ask(&mut preview, Vec::new(), false)?.unwrap_or_default();
        let Some(after) = pods.ask(&mut preview, objects, staged)? else { return Ok(None) };
        let row = |(at, decision): (usize, Decision)| {
            let decision = DecisionRow::new(decision.verdict, decision.rule.as_ref(), None);
            Some(EdgeRow { decision, ..EdgeRow::new(edges.get(at)?, None) })
        };
        let mut rows: Vec<EdgeRow> =
            preview.newly_denied(&before.decisions, after.decisions).into_iter().filter_map(row).collect();
        rows.sort_by_key(|row| std::cmp::Reverse(row.connections));
        let unchecked = preview.unchecked();
        let unobserved =
            pods.unobserved.iter().map(|(namespace, name)| format!("{namespace}/{name}")).collect();
        Ok(Some(Breakage { rows, checked: edges.len() - unchecked, unchecked, unobserved, log }))
    }

    /// Prints to standard error which period was checked, and what was not.
    pub(crate) fn print_notes(&self) {
        self.log.reach().print();
        self.log.warn_of_short_period();
        if self.unchecked > 0 {
            say(format_args!(
                "warning: {} pairs and ports were not checked, because a pod is unknown",
                self.unchecked
            ));
        }
        if !self.unobserved.is_empty() {
            let names = Names::first(5, self.unobserved.iter());
            say(format_args!("warning: the traffic of {names} was not read, or only in part"));
        }
    }

    /// Fails if a node did not answer.
    pub(crate) fn require_answers(&self) -> Result<()> {
        self.log.require_all()
    }

    /// Fails unless the traffic of all pods was read.
    pub(crate) fn require_complete(&self) -> Result<()> {
        self.require_answers()?;
        let message =
            "the check is incomplete, because the flow log of some nodes or networks was not read".into();
        if self.unobserved.is_empty() {
            Ok(())
        } else {
            Err(Failure { code: FailureCode::TryAgain, message }.into())
        }
    }
}
