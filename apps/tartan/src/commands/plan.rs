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
        return of_objects(shared, &agent(shared)?, files::read(&args.files, &ReadOptions::default())?, args);
    };
    let plan = policy::compare(from, to)?;
    print_warnings(&plan);
    shared.show(&plan, || table::comparison(&plan))?;
    Ok(exit_code(!args.check || is_harmless(&plan)))
}

pub(crate) fn of_objects(
    shared: &Shared,
    agent: &Agent,
    objects: Vec<Object>,
    args: &PlanArgs,
) -> Result<ExitCode> {
    let plan = policy::plan_of(agent, objects.clone())?;
    print_warnings(&plan);
    let lists_steps = args.verbose || objects.is_empty();
    let breakage = find_breakage(shared, objects, args)?;
    // Shorten the output only on a terminal or with `--check-observed`, so that existing scripts still get all rows.
    let is_brief = breakage.is_some() && !args.all && (args.check_observed || Terminal::get().is_some());
    let row = PlanRow { plan: &plan, observed: breakage.as_ref().map(|it| it.rows.as_slice()) };
    shared.show(&row, || {
        let shown = breakage.as_ref().filter(|it| is_brief || !it.rows.is_empty());
        let first = shown.map(|it| table::breakage(it) + "\n").unwrap_or_default();
        if !is_brief || plan.verdicts.is_empty() {
            return first + &table::plan(&plan, lists_steps);
        }
        let rest = table::plan(&Plan { verdicts: Vec::new(), ..plan.clone() }, lists_steps);
        format!("{first}{}; --all lists them\n{rest}", table::changed_verdicts(&plan))
    })?;
    let is_safe = !args.check || is_harmless(&plan);
    let Some(breakage) =
        breakage.filter(|it| args.check_observed || !plan.verdicts.is_empty() || !it.rows.is_empty())
    else {
        return Ok(exit_code(is_safe));
    };
    breakage.print_notes();
    if args.check_observed && breakage.rows.is_empty() {
        breakage.require_complete()?;
    }
    let cuts_hosts = plan.connections.iter().any(|it| it.from.pod.is_none() && it.to.pod.is_none());
    let breaks_traffic = cuts_hosts || !breakage.rows.is_empty();
    Ok(exit_code(is_safe && !(breaks_traffic && args.check_observed)))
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

fn is_harmless(plan: &Plan) -> bool {
    plan.verdicts.is_empty() && plan.connections.is_empty() && plan.outages.is_empty()
}
