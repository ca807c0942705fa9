//! What the flow log leaves outside the agent's memory: its history, a file of records, and metrics.
//!
//! Another thread does the work. The event loop waits for the disk only when the flow log starts or stops.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tartan_api::explain::Verdict;
use tartan_api::flows::{Decision, FlowQuery, FlowReport};
use tartan_decide::{World, query};
use tartan_flows::{Edge, Flow, Pods, Preview, edges_of};
use tartan_model::Code;
use tracing::warn;

use super::counters::{Counters, own_edges};
use super::export::Export;
use super::history::{self, HistoryWriter};
use crate::monitor::{Conditions, Samples};

/// The name of the history's file in the state directory.
const HISTORY_FILE: &str = "flows.json";

pub(crate) struct Archive {
    history_path: PathBuf,
    history: Mutex<HistoryWriter>,
    export: Option<Mutex<Export>>,
    counters: Option<Mutex<Counters>>,
    status: Mutex<Status>,
}

#[derive(Default)]
struct Status {
    /// The current errors, by what they prevent.
    errors: BTreeMap<&'static str, String>,
    /// The number of workload pairs and ports that staged policies would deny.
    staged_denied: usize,
    /// The number of records that were not exported, because one answer could not hold them.
    skipped: u64,
}

impl Archive {
    pub(crate) fn new(state_dir: &Path, export: Option<PathBuf>, has_counters: bool) -> Archive {
        Archive {
            history_path: state_dir.join(HISTORY_FILE),
            history: Mutex::default(),
            export: export.map(|path| Mutex::new(Export::new(path))),
            counters: has_counters.then(Mutex::default),
            status: Mutex::default(),
        }
    }

    pub(crate) fn has_counters(&self) -> bool {
        self.counters.is_some()
    }

    /// Reads the history. A damaged file is ignored, and later replaced.
    pub(super) fn load(&self) -> Option<FlowReport> {
        *self.history.lock() = HistoryWriter::default();
        let path = self.history_path.display();
        let warn = |error: &anyhow::Error| {
            warn!("the flow log starts without its history: cannot read {path}: {error}")
        };
        let saved = history::load(&self.history_path).inspect_err(warn).ok()??;
        self.counters.iter().for_each(|counters| counters.lock().start_from(&own_edges(&saved)));
        Some(saved)
    }

    pub(crate) fn sums_query() -> FlowQuery {
        FlowQuery { with_sums: true, ..FlowQuery::default() }
    }

    /// Saves the answer to [`Archive::sums_query`].
    pub(crate) fn save_sums(&self, report: &FlowReport, is_last: bool) {
        let saved = self.history.lock().save(&self.history_path, report, is_last, Instant::now());
        self.record("the flow log's history will be lost at the next restart", saved);
    }

    /// Updates the metrics from the answer to [`Archive::sums_query`]. `world` returns a copy of the cluster's state.
    pub(crate) fn count(&self, report: &FlowReport, world: impl FnOnce() -> Option<Box<World>>) {
        let is_needed = report.has_staged_policies || self.has_counters();
        let edges = if is_needed { own_edges(report) } else { Vec::new() };
        let (positions, needed): (Vec<usize>, Vec<&Edge>) =
            edges.iter().enumerate().filter(|(_, it)| it.is_needed()).unzip();
        let denied = evaluate_staged(report, &needed, world)
            .map(|(preview, [now, staged])| preview.newly_denied(&now, staged))
            .unwrap_or_default();
        let denied: BTreeSet<usize> = denied.keys().filter_map(|at| positions.get(*at).copied()).collect();
        self.status.lock().staged_denied = denied.len();
        self.counters
            .iter()
            .for_each(|counters| counters.lock().update(&edges, &denied, report.coverage.now));
    }

    /// Returns the query for the next records, or `None` if they are not exported or another thread is still writing some.
    pub(crate) fn records_query(&self, now_ms: u64) -> Option<FlowQuery> {
        Some(self.export.as_ref()?.try_lock()?.query(now_ms))
    }

    /// Exports the answer to [`Archive::records_query`].
    pub(crate) fn export(&self, report: &FlowReport, world: impl FnOnce() -> Option<Box<World>>) {
        let Some(mut export) = self.export.as_ref().map(Mutex::lock) else { return };
        let staged = |flows: &[Flow<'_>]| -> Option<Vec<Option<Verdict>>> {
            let (edges, indexes) = report.has_staged_policies.then(|| edges_of(flows))?;
            let (preview, [_, staged]) = evaluate_staged(report, &edges.iter().collect::<Vec<_>>(), world)?;
            let decisions = preview.by_edge(staged);
            Some(indexes.into_iter().map(|at| Some(decisions.get(at)?.as_ref()?.verdict)).collect())
        };
        let written = export.write(report, |flows| staged(flows).unwrap_or_default());
        self.status.lock().skipped += report.coverage.omitted + report.coverage.skipped;
        let context = || format!("cannot write {}", export.path.display());
        self.record("connection records are not exported", written.with_context(context));
    }

    fn record(&self, consequence: &'static str, result: Result<()>) {
        let errors = &mut self.status.lock().errors;
        match result {
            Ok(()) => drop(errors.remove(consequence)),
            Err(error) if errors.insert(consequence, format!("{error:#}")).is_none() => {
                warn!("{consequence}: {error:#}")
            }
            Err(_) => {}
        }
    }

    pub(super) fn conditions(&self, out: &mut Conditions) {
        for (consequence, error) in &self.status.lock().errors {
            out.add(Code::FlowLogNotSaved, format!("{consequence}: {error}"));
        }
    }

    pub(super) fn metrics(&self, out: &mut Samples) {
        let Status { staged_denied, skipped, .. } = *self.status.lock();
        let help = "Observed workload pairs and ports that staged policies would deny";
        out.gauge("policy_staged_denied_pairs", help, &[], staged_denied);
        out.counter("flow_file_skipped_records", "Records that came too fast to be exported", &[], skipped);
        self.counters.iter().for_each(|counters| counters.lock().write(out));
    }
}

/// Evaluates edges with the enforced and with the staged policies. Returns `None` if no staged policy has an effect.
fn evaluate_staged(
    report: &FlowReport,
    edges: &[&Edge],
    world: impl FnOnce() -> Option<Box<World>>,
) -> Option<(Preview, [Vec<Decision>; 2])> {
    let mut world = report.has_staged_policies.then(world)??;
    let mut staged = Box::new(query::with_staged(&world)?);
    let preview = Preview::new(&Pods::new(query::report_all_endpoints(&world), report.pools.clone()), edges);
    let evaluate = |world: &mut Box<World>| query::evaluate_with_stand_ins(world, &preview.query()).decisions;
    let decisions = [&mut world, &mut staged].map(evaluate);
    Some((preview, decisions))
}
