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

use crate::args::{Shared, SuggestArgs};
use crate::fleet::Fleet;
use crate::flows::{ClusterLog, CurrentPods, NODE_TIMEOUT, sums_of};
use crate::output::{Output, json, print, print_text, say};

pub(crate) fn run(shared: &Shared, args: &SuggestArgs) -> Result<ExitCode> {
    let log = ClusterLog::read(&Fleet::new(shared, &args.hosts.ssh, NODE_TIMEOUT)?, &sums_of(args.since))?;
    let (pods, edges, reach) = (CurrentPods::read(log.agent(), log.pools())?, log.edges(), log.reach());
    let allowed: Vec<&Edge> = edges.iter().filter(|edge| edge.verdict == Verdict::Allow).collect();
    let is_wanted = |party: &Party| {
        args.namespace.as_ref().is_none_or(|name| party.namespace.as_deref() == Some(name.as_str()))
    };
    // A policy that is written from a part of a workload's traffic would cut the rest.
    let is_unread =
        |pod: &&Party| is_wanted(pod) && !pod.node.as_deref().is_some_and(|node| log.has_node(node));
    let unread: BTreeSet<String> = pods.cluster.pods.iter().filter(is_unread).map(full_name).collect();
    let mut suggester = Suggester::new(&pods.cluster);
    let policies =
        suggester.restrict(&allowed, |party| is_wanted(party) && !unread.contains(&full_name(party)));
    let objects = objects_of(&policies)?;
    if shared.output == Output::Json {
        print(&json(&objects)?)?;
    } else {
        let documents: String = policies.iter().map(|policy| format!("---\n{}", policy.to_yaml())).collect();
        print_text(&format!("# Suggested from {}.\n{documents}", reach.summary()))?;
    }
    reach.print();
    suggester.warnings().iter().for_each(|warning| say(format_args!("warning: {warning}")));
    unread.iter().for_each(|name| {
        say(format_args!("warning: {name} gets no policy, because not all its nodes were read"))
    });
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

/// Reports what the policies would change. Returns false if they would deny an observed connection that is allowed now.
fn check(log: &ClusterLog, pods: &CurrentPods, objects: Vec<Object>, edges: &[&Edge]) -> Result<bool> {
    let (before, _) = pods.evaluate(log.agent(), Vec::new(), edges)?;
    let (after, _) = pods.evaluate(log.agent(), objects.clone(), edges)?;
    let (mut kept, mut cut, mut unchecked) = (0, 0, 0);
    for ((edge, before), after) in edges.iter().zip(before).zip(after) {
        let (from, to, protocol) =
            (full_name(&edge.source), full_name(&edge.destination), ProtocolNumber(edge.latest.protocol));
        let port =
            if protocol.has_ports() { format!(" port {}", edge.latest.server.port()) } else { String::new() };
        match before.zip(after).map(|(before, after)| (before.verdict, after.verdict)) {
            Some((_, Verdict::Allow)) => kept += 1,
            Some((Verdict::Allow, Verdict::Deny)) => {
                cut += 1;
                say(format_args!("warning: the policies would deny {from} to {to}, {protocol}{port}"));
            }
            Some((Verdict::Deny, Verdict::Deny)) => {
                say(format_args!("warning: another policy now denies {from} to {to}, {protocol}{port}"));
            }
            None => unchecked += 1,
        }
    }
    let count = objects.len();
    let plan: Plan = log.agent().ask(&Request::Plan { objects })?;
    let closed = plan.verdicts.iter().filter(|change| change.after == Verdict::Deny).count();
    let opened = plan.verdicts.len() - closed;
    let rest = if unchecked > 0 {
        format!(" ({unchecked} not checked, because their pods are gone)")
    } else {
        String::new()
    };
    say(format_args!(
        "note: the {count} policies allow {kept} of {} observed workload pairs and ports{rest}",
        edges.len()
    ));
    say(format_args!(
        "note: plan: {closed} verdicts change to deny, and {opened} to allow; `tartan plan -f FILE` lists them"
    ));
    Ok(cut == 0)
}
