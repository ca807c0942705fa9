//! `tartan policy suggest`: writes NetworkPolicies that allow the connections in the flow log, and checks them.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Context, Result};
use tartan_api::explain::Verdict;
use tartan_api::flows::Party;
use tartan_api::rpc::Request;
use tartan_api::verb::Plan;
use tartan_flows::Edge;
use tartan_flows::suggest::{Policy, Suggester, full_name};
use tartan_model::ProtocolNumber;
use tartan_objects::object::{self, Object};

use crate::args::SuggestArgs;
use crate::client::fleet::Fleet;
use crate::client::target::Shared;
use crate::commands::flows::{ClusterLog, CurrentPods, NODE_TIMEOUT, sums_of};
use crate::output::{Output, json, print, print_text, say};

pub(crate) fn run(shared: &Shared, args: &SuggestArgs) -> Result<ExitCode> {
    let log = ClusterLog::read(&Fleet::new(shared, NODE_TIMEOUT)?, &sums_of(args.since))?;
    let (pods, edges, reach) = (CurrentPods::read(&log)?, log.edges(), log.reach());
    let is_wanted = |namespace: &str| args.namespace.as_ref().is_none_or(|name| name.as_str() == namespace);
    let is_in_wanted = |party: &Party| party.namespace.as_deref().is_some_and(is_wanted);
    let concerned = edges.iter().filter(|edge| is_in_wanted(&edge.source) || is_in_wanted(&edge.destination));
    let (allowed, mut warnings) = working_edges(&log, &pods, concerned)?;
    // A policy that is written from a part of a workload's traffic would cut the rest.
    let unobserved = pods.unobserved.iter().filter(|(namespace, _)| is_wanted(namespace));
    let unobserved: BTreeSet<String> =
        unobserved.map(|(namespace, name)| format!("{namespace}/{name}")).collect();
    let mut suggester = Suggester::new(&pods.cluster);
    let policies =
        suggester.restrict(&allowed, |party| is_in_wanted(party) && !unobserved.contains(&full_name(party)));
    let objects = objects_of(&policies)?;
    if shared.output == Output::Json {
        print(&json(&objects)?)?;
    } else {
        let documents: String = policies.iter().map(|policy| format!("---\n{}", policy.to_yaml())).collect();
        print_text(&format!("# Suggested from {}.\n{documents}", reach.summary()))?;
    }
    reach.print();
    log.warn_of_short_period();
    warnings.extend(suggester.warnings());
    warnings.extend(unobserved.iter().map(|name| {
        format!("{name} gets no policy, because the flow log of one of its nodes or networks was not read")
    }));
    warnings.iter().for_each(|warning| say(format_args!("warning: {warning}")));
    let is_safe = if objects.is_empty() {
        say(format_args!(
            "note: no policy is suggested; `tartan flows --summary` lists the observed connections"
        ));
        true
    } else {
        check(&log, &pods, objects, &allowed)?
    };
    log.require_all().map(|()| if is_safe { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Parses the text that the user gets, so that the checks apply to exactly that.
pub(crate) fn objects_of(policies: &[Policy]) -> Result<Vec<Object>> {
    let parse = |policy: &Policy| {
        object::parse("suggestion", &policy.to_yaml()).context("cannot write a valid policy")
    };
    Ok(policies.iter().map(parse).collect::<Result<Vec<_>>>()?.concat())
}

/// Returns the edges that the policies must allow, and warnings about the others that were not denied.
fn working_edges<'a>(
    log: &ClusterLog,
    pods: &CurrentPods,
    edges: impl Iterator<Item = &'a Edge>,
) -> Result<(Vec<&'a Edge>, BTreeSet<String>)> {
    let allowed: Vec<&Edge> = edges.filter(|edge| edge.verdict == Verdict::Allow).collect();
    let (decisions, _) = pods.evaluate(log.agent(), Vec::new(), &allowed)?;
    let (mut working, mut warnings) = (Vec::new(), BTreeSet::new());
    for (edge, now) in allowed.into_iter().zip(decisions) {
        if now.is_some_and(|now| now.verdict == Verdict::Deny) {
            warnings.insert(format!("{} is left out, because a policy denies it now", describe(edge)));
        } else if !edge.is_answered && ProtocolNumber(edge.latest.protocol) == ProtocolNumber::TCP {
            let (from, to) = (full_name(&edge.source), full_name(&edge.destination));
            warnings.insert(format!(
                "TCP ports of {to} that never accepted a connection from {from} are left out"
            ));
        } else {
            working.push(edge);
        }
    }
    Ok((working, warnings))
}

fn describe(edge: &Edge) -> String {
    let protocol = ProtocolNumber(edge.latest.protocol);
    let port =
        if protocol.has_ports() { format!(" port {}", edge.latest.server.port()) } else { String::new() };
    format!("{protocol}{port} from {} to {}", full_name(&edge.source), full_name(&edge.destination))
}

/// Reports what the policies would change. Returns false if they would deny an observed or an established connection.
fn check(log: &ClusterLog, pods: &CurrentPods, objects: Vec<Object>, edges: &[&Edge]) -> Result<bool> {
    let variants: Vec<Edge> = edges.iter().copied().flat_map(Edge::by_address).collect();
    let variants: Vec<&Edge> = variants.iter().collect();
    let (decisions, _) = pods.evaluate(log.agent(), objects.clone(), &variants)?;
    let with_verdict = |verdict| -> BTreeSet<String> {
        let all = variants.iter().zip(&decisions);
        let found = all.filter(|(_, decision)| decision.as_ref().is_some_and(|it| it.verdict == verdict));
        found.map(|(edge, _)| describe(edge)).collect()
    };
    let cut = with_verdict(Verdict::Deny);
    cut.iter().for_each(|edge| say(format_args!("warning: the policies would deny {edge}")));
    let kept = with_verdict(Verdict::Allow).difference(&cut).count();
    let total = edges.iter().map(|edge| describe(edge)).collect::<BTreeSet<_>>().len();
    let rest = match total - kept - cut.len() {
        0 => String::new(),
        unchecked => format!(" ({unchecked} not checked, because their pods are gone or have other labels)"),
    };
    let count = objects.len();
    say(format_args!(
        "note: the {count} policies allow {kept} of {total} observed workload pairs and ports{rest}"
    ));
    let plan: Plan = log.agent().ask(&Request::Plan { objects })?;
    let closed = plan.verdicts.iter().filter(|change| change.after == Verdict::Deny).count();
    let opened = plan.verdicts.len() - closed;
    say(format_args!(
        "note: plan: {closed} verdicts change to deny, and {opened} to allow; `tartan plan -f FILE` lists them"
    ));
    if !plan.connections.is_empty() {
        say(format_args!("warning: plan: {} established connections would be cut", plan.connections.len()));
    }
    Ok(cut.is_empty() && plan.connections.is_empty())
}
