//! `tartan plan`: shows the effects of a change, starting with the observed traffic that it would deny.

use std::process::ExitCode;

use anyhow::Result;
use serde::Serialize;
use tartan_api::verb::Plan;
use tartan_flows::rows::EdgeRow;
use tartan_objects::object::Object;

use super::flows::Breakage;
use super::inspect::exit_code;
use super::policy::{self, promote::is_staged};
use crate::args::PlanArgs;
use crate::client::agent::Agent;
use crate::client::fleet::agent;
use crate::client::target::Shared;
use crate::input::files;
use crate::input::manifest::ReadOptions;
use crate::output::terminal::Terminal;
use crate::output::{say, table};

#[derive(Serialize)]
struct PlanRow<'a> {
    #[serde(flatten)]
    plan: &'a Plan,
    /// The observed traffic that would be denied. Absent if the flow log was not read.
    #[serde(skip_serializing_if = "Option::is_none")]
    observed: Option<&'a [EdgeRow]>,
}

pub(crate) fn run(shared: &Shared, args: &PlanArgs) -> Result<ExitCode> {
    let (Some(from), Some(to)) = (&args.from, &args.to) else {
        let (agent, objects) = (agent(shared)?, files::read(&args.files, &ReadOptions::default())?);
        if objects.is_empty()
            && let Some((networks, plan)) = policy::dormant::plan(shared, &agent)?
        {
            return report(shared, &plan, networks, args);
        }
        return of_objects(shared, &agent, objects, args);
    };
    let plan = policy::comparison::compare(from, to)?;
    print_warnings(&plan);
    shared.show(&plan, || table::comparison(&plan))?;
    if args.check { check(&plan) } else { Ok(ExitCode::SUCCESS) }
}

pub(crate) fn of_objects(
    shared: &Shared,
    agent: &Agent,
    objects: Vec<Object>,
    args: &PlanArgs,
) -> Result<ExitCode> {
    report(shared, &policy::plan_of(agent, objects.clone())?, objects, args)
}

/// Prints a plan with the observed traffic that its objects would deny, and runs the checks that `args` asks for.
fn report(shared: &Shared, plan: &Plan, objects: Vec<Object>, args: &PlanArgs) -> Result<ExitCode> {
    print_warnings(plan);
    let lists_steps = args.verbose || objects.is_empty();
    let breakage = find_breakage(shared, objects, args)?;
    // Shorten the output only on a terminal or with `--check-observed`, so that existing scripts still get all rows.
    let is_brief = breakage.is_some() && !args.all && (args.check_observed || Terminal::get().is_some());
    let row = PlanRow { plan, observed: breakage.as_ref().map(|it| it.rows.as_slice()) };
    shared.show(&row, || {
        let shown = breakage.as_ref().filter(|it| is_brief || !it.rows.is_empty());
        let first = shown.map(|it| table::breakage(it) + "\n").unwrap_or_default();
        if !is_brief || plan.verdicts.is_empty() {
            return first + &table::plan(plan, lists_steps);
        }
        let rest = table::plan(&Plan { verdicts: Vec::new(), ..plan.clone() }, lists_steps);
        format!("{first}{}; --all lists them\n{rest}", table::changed_verdicts(plan))
    })?;
    let breakage =
        breakage.filter(|it| args.check_observed || !plan.verdicts.is_empty() || !it.rows.is_empty());
    if let Some(breakage) = breakage {
        breakage.print_notes();
        let cuts_hosts = plan.connections.iter().any(|it| it.from.pod.is_none() && it.to.pod.is_none());
        if args.check_observed && (cuts_hosts || !breakage.rows.is_empty()) {
            return Ok(exit_code(false));
        }
        if args.check_observed {
            breakage.require_complete()?;
        }
    }
    if args.check { check(plan) } else { Ok(ExitCode::SUCCESS) }
}

/// Finds the observed traffic that the objects would deny. Returns `None` if there are no objects, or if the flow log cannot be
/// read and no flag requires it.
fn find_breakage(shared: &Shared, objects: Vec<Object>, args: &PlanArgs) -> Result<Option<Breakage>> {
    if objects.is_empty() {
        return Ok(None);
    }
    let has_staged = objects.iter().any(|object| is_staged(object.kind()));
    let has_policies = objects.iter().any(|object| object.kind().name().ends_with("Policy"));
    let is_required = args.check_observed || args.observed.since.is_some() || !args.observed.flows.is_empty();
    match Breakage::find(shared, &args.observed, objects, has_staged) {
        Ok(breakage) => {
            if has_staged {
                say(format_args!(
                    "note: observed traffic was also checked as if the staged policies were enforced"
                ));
            }
            Ok(Some(breakage))
        }
        Err(error) if is_required => Err(error),
        Err(error) => {
            if has_policies {
                say(format_args!("note: observed traffic was not checked: {error:#}"));
            }
            Ok(None)
        }
    }
}

fn print_warnings(plan: &Plan) {
    plan.warnings.iter().for_each(|warning| say(format_args!("warning: {warning}")));
}

/// Returns the exit code of `--check`.
///
/// # Errors
/// Fails if no connection is known to be affected, but some were not compared.
fn check(plan: &Plan) -> Result<ExitCode> {
    let is_harmless = plan.verdicts.is_empty() && plan.connections.is_empty() && plan.outages.is_empty();
    if is_harmless && (plan.left_out > 0 || !plan.not_compared.is_empty()) {
        return Err(policy::incomplete(
            "the check is incomplete, because some connections were not compared".into(),
        ));
    }
    Ok(exit_code(is_harmless))
}
