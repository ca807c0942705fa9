//! Commands that analyze a whole set of policies, read from an agent or from files: `plan`, `policy lint`, `policy test` and
//! `policy graph`.

pub(crate) mod comparison;
mod documents;
pub(crate) mod dormant;
mod empty_lists;
mod expected;
mod felix;
mod graph;
mod mesh_settings;
pub(crate) mod promote;
pub(crate) mod suggest;
pub(crate) mod test;
pub(crate) mod unused;

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use tartan_api::rpc::{Failure, FailureCode, Request};
use tartan_api::verb::{GraphEdge, GraphFocus, LintRow, Plan};
use tartan_objects::object::Object;
use tartan_policy::analysis::{Finding, OfflineCluster, TooLarge, graph as graph_of, lint as lint_of};
use tartan_policy::form::PolicyId;

use crate::args::Offline;
use crate::client::agent::Agent;
use crate::input::files::{self, BadInput};
use crate::input::manifest::Manifest;
use crate::output::say;

pub(crate) use expected::Difference;
pub(crate) use graph::{Graph, Matrix, dot};

/// Returns the error of a check that did not check everything. Its exit code is 3.
pub(crate) fn incomplete(message: String) -> anyhow::Error {
    Failure { code: FailureCode::TryAgain, message }.into()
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
    let Manifest { objects, routes, documents, .. } = files::read_with_documents(&objects.files)?;
    let site = OfflineCluster::new(&objects).with_routes(&routes);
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

/// Returns the YAML documents that solve these findings, under a heading.
pub(crate) fn fixes(findings: &[LintRow]) -> String {
    let all: BTreeSet<&String> = findings.iter().flat_map(|finding| &finding.fixes).collect();
    if all.is_empty() {
        return String::new();
    }
    let documents: String = all.into_iter().map(|fix| format!("---\n{fix}")).collect();
    format!(
        "\n# These policies make Istio enforce what its tunnel hides. Review and apply them.\n{documents}"
    )
}

/// Returns the connections that policies allow. With `focus`, returns only connections from or to that pod or namespace.
///
/// # Errors
/// Fails if a file is not valid, if the agent does not answer, if there are too many connections, or if the focus has none.
pub(crate) fn edges(
    agent: impl FnOnce() -> Result<Agent>,
    objects: &Offline,
    focus: Option<&GraphFocus>,
) -> Result<Vec<GraphEdge>> {
    let edges = if objects.files.is_empty() {
        let agent = agent()?;
        // An agent of the previous release omits groups instead of failing.
        if agent.ask::<u64>(&Request::GroupsLeftOut)? > 0 {
            return Err(incomplete(TooLarge.to_string()));
        }
        match focus {
            Some(focus) => agent.ask(&Request::GraphOf(focus.clone()))?,
            None => agent.ask(&Request::Graph)?,
        }
    } else {
        let site = site(&files::read_offline(&objects.files)?)?;
        if !site.forwarding_policies().is_empty() {
            say(format_args!(
                "note: the graph omits the policies for forwarded traffic, which may deny some of its connections"
            ));
        }
        site.survey(|survey| graph_of(survey, focus)).map_err(|error| incomplete(error.to_string()))?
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

/// Builds a cluster from files.
///
/// # Errors
/// Fails if the files lack a policy's tier, whose order decides verdicts.
fn site(Manifest { objects, routes, .. }: &Manifest) -> Result<OfflineCluster, BadInput> {
    with_all_tiers(OfflineCluster::new(objects).with_routes(routes))
}

fn with_all_tiers(site: OfflineCluster) -> Result<OfflineCluster, BadInput> {
    for (tier, policies) in site.missing_tiers() {
        if let Some(policy) = policies.first() {
            let place = site.rule_name(policy, None).source.map(|it| format!("{}:{}: ", it.file, it.line));
            return Err(BadInput::File(format!(
                "{}{policy} names the Tier {tier}, which is not in the files; correct the name, or add the Tier",
                place.unwrap_or_default()
            )));
        }
    }
    Ok(site)
}
