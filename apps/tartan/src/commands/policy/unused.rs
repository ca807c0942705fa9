//! `tartan policy lint --unused`: lists the rules that no connection in the flow log needed.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::Result;
use tartan_api::explain::{RuleName, Side};
use tartan_api::flows::DirectedRule;
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::LintRow;
use tartan_flows::Edge;

use crate::args::UnusedArgs;
use crate::client::target::Shared;
use crate::commands::flows::{ClusterLog, CurrentPods};
use crate::output::table;

pub(crate) fn run(shared: &Shared, args: &UnusedArgs) -> Result<ExitCode> {
    let log = ClusterLog::observed(shared, &args.observed)?;
    let (pods, edges, reach) = (CurrentPods::read(&log)?, log.edges(), log.reach());
    // Evaluate each connection again, because policies may have changed since it began. Each external address is evaluated
    // separately, because different rules may allow different addresses. The rules recorded in the flow log also count as used:
    // they cover pods that no longer exist.
    let retries: Vec<Edge> = edges.iter().filter_map(Edge::dns_retry).collect();
    let edges: Vec<&Edge> = edges.iter().chain(&retries).filter(|edge| !edge.is_incidental).collect();
    let (decisions, rules) = pods.evaluate(Vec::new(), &edges)?;
    let current = decisions.iter().flatten().flat_map(|decision| &decision.matched);
    let used: BTreeSet<&DirectedRule> = current.chain(edges.iter().flat_map(|edge| &edge.matched)).collect();
    let is_unused = |it: &DirectedRule| {
        !used.contains(&DirectedRule { rule: RuleName { source: None, ..it.rule.clone() }, ..*it })
    };
    let row = |DirectedRule { direction, rule }| {
        let side = if direction == Side::Ingress { "ingress" } else { "egress" };
        LintRow {
            code: "RuleUnused".into(),
            rule,
            message: format!(
                "since {}, no connection matched this {side} rule, or another rule matched first",
                reach.since
            ),
            fixes: Vec::new(),
        }
    };
    // A policy without a namespace may select any pod.
    let is_observed = |it: &DirectedRule| {
        let may_select = |other: &String| it.rule.namespace.as_ref().is_none_or(|own| own.as_str() == other);
        !pods.unobserved.iter().any(|(namespace, _)| may_select(namespace))
    };
    let (unused, unknown): (Vec<_>, Vec<_>) = rules.into_iter().filter(is_unused).partition(is_observed);
    let rows: Vec<LintRow> = unused.into_iter().map(row).collect();
    shared.show(&rows, || table::render(&rows))?;
    reach.print();
    log.warn_of_short_period();
    if !unknown.is_empty() {
        let message = format!(
            "{} more rules cannot be checked, because their pods may be on nodes or in networks whose flow log was not read",
            unknown.len()
        );
        return Err(Failure { code: FailureCode::TryAgain, message }.into());
    }
    log.require_all().map(|()| if rows.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
