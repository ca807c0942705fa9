//! Commands that analyze a whole set of policies, read from an agent or from files: `plan`, `policy lint`, `policy test` and
//! `policy graph`.

mod documents;
mod empty_lists;
mod expected;
mod felix;
mod graph;
mod mesh_settings;
pub(crate) mod promote;
pub(crate) mod suggest;
pub(crate) mod unused;

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use tartan_api::explain::{Explain, RuleName, Verdict};
use tartan_api::rpc::Request;
use tartan_api::verb::{GraphEdge, GraphFocus, LintRow, Plan};
use tartan_objects::object::Object;
use tartan_policy::analysis::{
    Finding, MAX_GROUPS, OfflineCluster, Survey, differences, graph as graph_of, groups_left_out,
    lint as lint_of, name_sample_addresses as words_of, unmatched,
};
use tartan_policy::form::PolicyId;

use crate::args::Offline;
use crate::client::agent::Agent;
use crate::input::files::{self, BadInput};
use crate::input::manifest::Manifest;
use crate::output::say;

pub(crate) use expected::Difference;
pub(crate) use graph::{Graph, Matrix, dot};

/// Returns the verdicts that differ between two sets of objects.
///
/// # Errors
/// Fails if a file is not valid.
pub(crate) fn compare(from: &Path, to: &Path) -> Result<Plan> {
    let (before, after) = (site(&[from.into()])?, site(&[to.into()])?);
    let (found, words) =
        before.survey(|was| after.survey(|will_be| (differences(was, will_be), words_of(&[was, will_be]))));
    let called = |policy: &PolicyId, rule| after.rule_name(policy, rule);
    let known = before.survey(|survey| unmatched(survey, &|_| true));
    let is_new = |finding: &Finding| !known.contains(finding);
    let unmatched = after.survey(|survey| unmatched(survey, &|_| true));
    unmatched.iter().filter(|it| is_new(it)).for_each(|finding| warn(&finding.row(&called)));
    let verdicts = found.changes.iter().map(|change| change.row(&called, &words)).collect();
    let mut warnings = found.warnings();
    let forwarding = |survey: &Survey<'_, String>| {
        Vec::from_iter(survey.rulebook.enforced_policies().filter(|it| it.applies_to_forwarding()).cloned())
    };
    if before.survey(forwarding) != after.survey(forwarding) {
        warnings.push("policies for forwarded traffic differ; only `tartan plan -f` in the cluster compares that traffic".into());
    }
    Ok(Plan { verdicts, left_out: found.left_out, warnings, ..Plan::default() })
}

/// Asks the agent what applying these objects would change.
///
/// # Errors
/// Fails if the agent rejects an object or does not answer.
pub(crate) fn plan_of(agent: &Agent, objects: Vec<Object>) -> Result<Plan> {
    warn_of_unmatched(agent, &objects);
    agent.ask(&Request::Plan { objects })
}

/// Warns about selectors in these objects that match nothing in the cluster. A typo in a selector can leave a pod unprotected.
pub(crate) fn warn_of_unmatched(agent: &Agent, objects: &[Object]) {
    if !objects.iter().any(|object| matches!(object, Object::NetworkPolicy(_) | Object::Policy(_))) {
        return;
    }
    // Ignore errors, because the caller's next request reports them.
    let rows: Result<Vec<LintRow>> = agent.ask(&Request::Unmatched { objects: objects.to_vec() });
    rows.iter().flatten().for_each(warn);
}

fn warn(LintRow { rule, message, .. }: &LintRow) {
    let namespace = rule.namespace.as_ref().map(|namespace| format!("{namespace}/")).unwrap_or_default();
    say(format_args!("warning: {} {namespace}{}: {message}", rule.kind, rule.name));
}

fn warn_if_incomplete(left_out: u64) {
    if left_out > 0 {
        say(format_args!(
            "warning: the graph is incomplete: {left_out} groups were omitted, because at most {MAX_GROUPS} are analyzed"
        ));
    }
}

/// Returns lint findings: rules that probably do not work as intended and, when files are checked, service mesh settings that
/// let requests bypass authorization.
///
/// # Errors
/// Fails if a file is not valid, or if the agent does not answer.
pub(crate) fn lint(agent: impl FnOnce() -> Result<Agent>, objects: &Offline) -> Result<Vec<LintRow>> {
    if objects.files.is_empty() {
        let agent = agent()?;
        let rows = agent.ask(&Request::Lint)?;
        felix::warn_of_cluster(&agent);
        return Ok(rows);
    }
    let Manifest { objects, documents, .. } = files::read_with_documents(&objects.files)?;
    let site = OfflineCluster::new(&objects);
    empty_lists::warn(&documents);
    felix::warn(&site);
    let called = |policy: &PolicyId, rule| site.rule_name(policy, rule);
    let has_pods = objects.iter().any(|object| matches!(object, Object::Pod(_)));
    let is_judged = |finding: &Finding| {
        has_pods || finding.selector.as_ref().is_none_or(|selector| site.targets_host_endpoints(selector))
    };
    let needs_nodes =
        |finding: &Finding| finding.selector.as_ref().is_some_and(|it| site.lacks_nodes_for(it));
    let (for_nodes, findings): (Vec<Finding>, Vec<Finding>) =
        site.survey(lint_of).into_iter().partition(needs_nodes);
    if !for_nodes.is_empty() {
        say(format_args!(
            "the files contain no nodes, so rules that select nodes were not checked; add the output of kubectl get nodes -o yaml"
        ));
    }
    let (judged, others): (Vec<Finding>, Vec<Finding>) = findings.into_iter().partition(is_judged);
    let mut rows: Vec<LintRow> = judged.iter().map(|finding| finding.row(&called)).collect();
    if !others.is_empty() {
        say(format_args!(
            "the files contain no pods, so policies that select pods were not checked; add the output of \
             kubectl get pods,namespaces,serviceaccounts -A -o yaml"
        ));
    }
    rows.extend(mesh_settings::gaps(&documents));
    rows.extend(documents::second_authorizers(&documents));
    rows.extend(documents::unenforced(&documents));
    Ok(rows)
}

/// Returns the connections that policies allow. With `focus`, returns only connections from or to that pod or namespace.
///
/// # Errors
/// Fails if a file is not valid, if the agent does not answer, or if the focus has no allowed connection or does not exist.
pub(crate) fn edges(
    agent: impl FnOnce() -> Result<Agent>,
    objects: &Offline,
    focus: Option<&GraphFocus>,
) -> Result<Vec<GraphEdge>> {
    let edges = if objects.files.is_empty() {
        let agent = agent()?;
        warn_if_incomplete(agent.ask(&Request::GroupsLeftOut)?);
        match focus {
            Some(focus) => agent.ask(&Request::GraphOf(focus.clone()))?,
            None => agent.ask(&Request::Graph)?,
        }
    } else {
        site(&objects.files)?.survey(|survey| {
            warn_if_incomplete(groups_left_out(survey));
            graph_of(survey, focus)
        })
    };
    if edges.is_empty() && focus.is_none() {
        say(format_args!(
            "warning: the graph is empty; with -f, the files must also contain the pods or their workloads"
        ));
    }
    match focus.filter(|_| edges.is_empty()) {
        Some(focus) => bail!("{focus} does not exist, or no connection from or to it is allowed"),
        None => Ok(edges),
    }
}

/// Runs the test cases in the `expected` files, and returns those whose verdict differs. Stops after the first file that has a
/// difference.
///
/// # Errors
/// Fails if a file is invalid, if the agent does not answer, or if a test case names an unknown source or destination.
pub(crate) fn test(
    agent: impl FnOnce() -> Result<Agent>,
    expected: &[PathBuf],
    objects: &Offline,
) -> Result<Vec<Difference>> {
    let expected = expected.iter().map(|file| expected::read(file)).collect::<Result<Vec<_>, BadInput>>()?;
    let judge = if objects.files.is_empty() {
        Evaluator::Agent(agent()?)
    } else {
        let objects = files::read_offline(&objects.files)?;
        let site = OfflineCluster::new(&objects);
        expected.iter().for_each(|list| expected::warn_of_unknown_nodes(list, &objects, &site));
        Evaluator::Site(Box::new(site))
    };
    for list in expected {
        let found = list.iter().map(|one| one.compare(|asked| judge.ask(asked)));
        let found: Vec<Option<Difference>> = found.collect::<Result<_>>()?;
        if let Evaluator::Site(site) = &judge {
            expected::warn_of_unknown_addresses(&list, site);
        }
        if found.iter().any(Option::is_some) {
            return Ok(found.into_iter().flatten().collect());
        }
    }
    Ok(Vec::new())
}

/// Evaluates connections against policies, either through a running agent or offline from files.
enum Evaluator {
    Agent(Agent),
    Site(Box<OfflineCluster>),
}

impl Evaluator {
    fn ask(&self, asked: &Explain) -> Result<(Verdict, Option<RuleName>)> {
        match self {
            Evaluator::Agent(agent) => {
                let told = agent.explain(asked)?;
                Ok((told.verdict, told.rule))
            }
            Evaluator::Site(site) => {
                let told = site.explain(asked).map_err(|error| BadInput::File(error.to_string()))?;
                let rule = told.decisive.map(|step| site.rule_name(&step.policy, step.rule));
                Ok((told.verdict, rule))
            }
        }
    }
}

fn site(files: &[PathBuf]) -> Result<OfflineCluster, BadInput> {
    Ok(OfflineCluster::new(&files::read_offline(files)?))
}
