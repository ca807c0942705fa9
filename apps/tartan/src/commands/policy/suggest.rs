//! `tartan policy suggest`: generates NetworkPolicies that allow the connections in the flow log, and verifies the result.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::{Context, Result};
use tartan_api::explain::{Side, Verdict};
use tartan_api::flows::{Decision, Party, PartyKind};
use tartan_api::rpc::Request;
use tartan_api::verb::{NodeRow, Plan};
use tartan_flows::Edge;
use tartan_flows::filter::DNS_PORT;
use tartan_flows::suggest::{Options, Policy, Suggester, full_name, port_restrictions, workload_of};
use tartan_model::{Names, ProtocolNumber};
use tartan_objects::object::{self, Object, PolicyObjectKind};

use super::promote::{CALICO_VERSION, api_version, calico_policies};
use crate::args::SuggestArgs;
use crate::client::target::Shared;
use crate::commands::flows::{ClusterLog, CurrentPods};
use crate::input::suggest::did_you_mean;
use crate::input::usage::Usage;
use crate::output::{Output, json, print, print_text, say, table};

/// Maximum number of workloads listed in one message.
const MAX_LISTED: usize = 20;
/// The namespace of Kubernetes' own components.
const SYSTEM_NAMESPACE: &str = "kube-system";

pub(crate) fn run(shared: &Shared, args: &SuggestArgs) -> Result<ExitCode> {
    let log = ClusterLog::observed(shared, &args.observed)?;
    let (mut pods, edges) = (CurrentPods::read(&log)?, log.edges());
    for node in log.agent().ask::<Vec<NodeRow>>(&Request::Nodes)? {
        let own = node.addresses.iter().map(tartan_model::InterfaceAddress::address);
        pods.cluster.node_addresses.extend(own.chain(node.calls_pods_from));
    }
    let options =
        Options { seen_clients_only: args.seen_clients_only, whole_namespaces: args.whole_namespaces };
    let suggester = Suggester::new(&pods.cluster, options);
    let mut draft = Draft { args, pods: &pods, suggester, needed: Vec::new(), remarks: BTreeSet::new() };
    draft.check_workload(&edges)?;
    draft.choose_edges(&edges)?;
    let policies = draft.write(&edges)?;
    let reach = log.reach();
    let version = match args.staged {
        true => api_version(shared, PolicyObjectKind::StagedKubernetesNetworkPolicy),
        false if policies.iter().any(Policy::has_names) => {
            api_version(shared, PolicyObjectKind::CalicoNetworkPolicy)
        }
        false => CALICO_VERSION,
    };
    let yaml =
        |policy: &Policy| if args.staged { policy.to_staged_yaml(version) } else { policy.to_yaml(version) };
    if shared.output == Output::Json {
        print(&json(&parse(policies.iter().map(yaml))?)?)?;
    } else {
        let documents: String = policies.iter().map(|policy| format!("---\n{}", yaml(policy))).collect();
        print_text(&format!("# Suggested from {}.\n{documents}", reach.summary()))?;
    }
    reach.print();
    log.warn_of_short_period();
    let Draft { suggester, needed, mut remarks, .. } = draft;
    remarks.extend(suggester.warnings().iter().map(|warning| format!("warning: {warning}")));
    remarks.extend(outdated_policies(shared, &log, &policies));
    remarks.iter().rev().for_each(|remark| say(format_args!("{remark}")));
    for ((namespace, name), restriction) in port_restrictions(&needed) {
        let advice = match restriction {
            Some(policy) => format!(
                "this policy closes all but those that are declared or were observed:\n---\n{}",
                policy.trim_end()
            ),
            None => "restrict them with an AuthorizationPolicy".into(),
        };
        say(format_args!(
            "warning: the rule for Istio's port 15008 opens every port of {namespace}/{name} to its clients; {advice}"
        ));
    }
    let is_safe = if policies.is_empty() {
        say(format_args!(
            "note: no policy is suggested; `tartan flows --summary` lists the observed connections"
        ));
        true
    } else {
        check(&log, &pods, objects_of(&policies)?, &needed)?
    };
    log.require_all().map(|()| if is_safe { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns a warning for each Calico policy of an earlier suggestion that these policies do not replace, because its workload
/// no longer uses DNS names.
fn outdated_policies(shared: &Shared, log: &ClusterLog, policies: &[Policy]) -> Vec<String> {
    let existing = match calico_policies(shared, log.agent()) {
        Ok(existing) => existing,
        Err(error) => return vec![format!("warning: cannot look for earlier suggestions: {error:#}")],
    };
    let unneeded = policies.iter().filter(|policy| !policy.has_names());
    let names = unneeded.map(|policy| format!("{}/{}", policy.namespace(), policy.calico_name()));
    let warn = |name| {
        format!(
            "warning: the Calico NetworkPolicy {name} still allows the egress of an earlier suggestion; delete it once these policies are enforced"
        )
    };
    names.filter(|name| existing.contains(name)).map(warn).collect()
}

/// Working state while the suggested policies are being generated.
struct Draft<'a> {
    args: &'a SuggestArgs,
    pods: &'a CurrentPods<'a>,
    suggester: Suggester<'a>,
    /// The observed connections that the policies must allow.
    needed: Vec<&'a Edge>,
    /// Messages to print, each starting with `warning:` or `note:`.
    remarks: BTreeSet<String>,
}

/// Returns true if `party` is a pod that matches the `--namespace` and `--workload` flags, and so should get a policy.
fn is_wanted(args: &SuggestArgs, party: &Party) -> bool {
    let is_named = |name: &String| party.workload.as_ref() == Some(name) || full_name(party) == *name;
    party.kind == PartyKind::Pod
        && args.namespace.as_ref().is_none_or(|name| party.namespace.as_deref() == Some(name.as_str()))
        && args.workload.as_ref().is_none_or(is_named)
}

impl<'a> Draft<'a> {
    /// Fails if `--workload` is given and does not match exactly one workload.
    fn check_workload(&self, edges: &[Edge]) -> Result<(), Usage> {
        let Some(name) = &self.args.workload else { return Ok(()) };
        let all =
            || edges.iter().flat_map(|edge| [&edge.source, &edge.destination]).chain(&self.pods.cluster.pods);
        let found: BTreeSet<String> =
            all().filter(|party| is_wanted(self.args, party)).map(full_name).collect();
        match found.len() {
            0 => {
                Err(Usage(format!("there is no workload {name}{}", did_you_mean(name, all().map(full_name)))))
            }
            1 => Ok(()),
            _ => Err(Usage(format!("{name} may be {}; add its namespace", Names::of(&found)))),
        }
    }

    /// Selects the observed connections that the policies must allow, and records remarks on why others are omitted.
    fn choose_edges(&mut self, edges: &'a [Edge]) -> Result<()> {
        let is_concerned =
            |edge: &&Edge| [&edge.source, &edge.destination].iter().any(|it| is_wanted(self.args, it));
        let edges: Vec<&Edge> = edges.iter().filter(is_concerned).collect();
        let (decisions, _) = self.pods.evaluate(Vec::new(), &edges)?;
        let (mut unnamed, mut blocked, mut silent) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
        for (edge, now) in edges.into_iter().zip(decisions) {
            let (ends, is_denied_now) = ([&edge.source, &edge.destination], is_denied(now.as_ref()));
            let is_attempt = edge.verdict == Verdict::Deny;
            if edge.is_incidental {
                let reason = "it was a probe, or conntrack missed its start";
                self.remarks.extend(
                    (!is_attempt).then(|| format!("note: left out: {}, because {reason}", describe(edge))),
                );
            } else if is_attempt && !self.args.allow_denied {
                let client =
                    ends.into_iter().find(|end| end.kind == PartyKind::Pod && !self.pods.pods.is_gone(end));
                blocked.extend(client.filter(|_| is_denied_now).map(full_name));
            } else if !is_attempt && !edge.is_needed() {
                let server = match edge.destination.kind {
                    PartyKind::Pod => full_name(&edge.destination),
                    _ => edge.latest.server.ip().to_string(),
                };
                let ports: &mut Vec<u16> = silent.entry((full_name(&edge.source), server)).or_default();
                ports.push(edge.latest.server.port());
            } else if is_denied_now && !self.args.allow_denied {
                self.remarks
                    .insert(format!("warning: left out: {}, because a policy denies it now", describe(edge)));
            } else if let Some(end) = ends.into_iter().find(|end| !self.suggester.can_name(end)) {
                unnamed.insert(full_name(end));
            } else {
                self.needed.push(edge);
            }
        }
        for ((client, server), ports) in silent {
            let ports = Names::first(3, ports.iter());
            self.remarks.insert(format!(
                "warning: left out: {client} to {server} port {ports}, which never answered"
            ));
        }
        self.list(&unnamed, "warning: left out: the traffic of ", ", because no label identifies them; start such containers with --label app=NAME, or add --whole-namespaces");
        self.list(
            &blocked,
            "note: these workloads have denied connections: ",
            "; to allow those of one, add --workload NAME --allow-denied",
        );
        Ok(())
    }

    fn write(&mut self, all: &[Edge]) -> Result<Vec<Policy>> {
        let (args, pods) = (self.args, self.pods);
        // A policy generated from only part of a workload's traffic would deny the rest, so skip workloads with unread flow
        // logs.
        let is_observed = |party: &Party| !pods.unobserved.contains(&workload_of(party));
        let (observed, unobserved): (Vec<&Party>, Vec<&Party>) =
            pods.cluster.pods.iter().filter(|pod| is_wanted(args, pod)).partition(|pod| is_observed(pod));
        self.remarks.extend(unobserved.iter().map(|pod| {
            let name = full_name(pod);
            format!("warning: {name} gets no policy, because the flow log of one of its nodes or networks was not read")
        }));
        let busy: BTreeSet<_> =
            self.needed.iter().flat_map(|it| [&it.source, &it.destination]).map(workload_of).collect();
        let quiet: Vec<&Party> =
            observed.iter().copied().filter(|pod| !busy.contains(&workload_of(pod))).collect();
        let result =
            if args.default_deny { "; the default deny isolates them" } else { "; they get no policy" };
        self.list(
            &quiet.iter().copied().map(full_name).collect(),
            "warning: these workloads had no traffic: ",
            result,
        );
        let quiet = if args.default_deny { quiet } else { Vec::new() };
        let exempt = self.exempt_dns_servers();
        let is_selected =
            |it: &Party| is_wanted(args, it) && is_observed(it) && !exempt.contains(&full_name(it));
        let mut policies = self.suggester.restrict(&self.needed, &quiet, is_selected);
        if args.allow_denied {
            self.allow_at_peers(&mut policies)?;
        }
        let namespaces =
            |pods: &[&Party]| pods.iter().filter_map(|pod| pod.namespace.clone()).collect::<BTreeSet<_>>();
        let (incomplete, lookups) =
            (namespaces(&unobserved), all.iter().filter(|it| it.is_needed()).collect::<Vec<_>>());
        for namespace in namespaces(&observed).union(&incomplete).filter(|_| args.default_deny) {
            if namespace == SYSTEM_NAMESPACE && args.namespace.is_none() {
                self.remarks
                    .insert(format!("note: {namespace} gets no default deny unless you name it with -n"));
            } else if incomplete.contains(namespace) {
                self.remarks.insert(format!(
                    "warning: {namespace} gets no default deny, because some of its traffic was not read"
                ));
            } else {
                policies.push(self.suggester.default_deny(namespace, &lookups));
            }
        }
        Ok(policies)
    }

    /// Returns the DNS servers that get no policy, because a mistake in such a policy would break every workload. A server is
    /// not exempt if its namespace gets a default deny.
    fn exempt_dns_servers(&mut self) -> BTreeSet<String> {
        let SuggestArgs { namespace, workload, default_deny, .. } = self.args;
        let lookups =
            self.needed.iter().filter(|edge| edge.latest.server.port() == DNS_PORT && edge.is_answered);
        let servers = lookups.map(|edge| &edge.destination).filter(|server| {
            let is_isolated = *default_deny && server.namespace.as_deref() != Some(SYSTEM_NAMESPACE);
            server.kind == PartyKind::Pod && namespace.is_none() && workload.is_none() && !is_isolated
        });
        let servers = servers.map(full_name).collect();
        self.list(&servers, "note: the DNS server ", " gets no policy unless you name its namespace with -n");
        servers
    }

    /// Adds an allow policy at each peer whose existing policies still deny a needed connection. Other peers must not get a
    /// policy, because being selected by one would isolate them.
    fn allow_at_peers(&mut self, policies: &mut Vec<Policy>) -> Result<()> {
        let (decisions, _) = self.pods.evaluate(objects_of(policies)?, &self.needed)?;
        for (edge, decision) in self.needed.iter().zip(decisions).filter(|(_, it)| is_denied(it.as_ref())) {
            let side = if is_wanted(self.args, &edge.source) { Side::Ingress } else { Side::Egress };
            let is_at_peer = decision.and_then(|it| it.rule).is_some_and(|rule| rule.direction == side);
            policies.extend(is_at_peer.then(|| self.suggester.allow(edge, side)).flatten());
        }
        // Remove duplicates. A connection is listed twice in `needed` if it was first denied and later allowed.
        let mut seen = BTreeSet::new();
        policies.retain(|policy| seen.insert(policy.to_yaml(CALICO_VERSION)));
        Ok(())
    }

    fn list(&mut self, names: &BTreeSet<String>, before: &str, after: &str) {
        if !names.is_empty() {
            self.remarks.insert(format!("{before}{}{after}", Names::first(MAX_LISTED, names.iter())));
        }
    }
}

fn is_denied(decision: Option<&Decision>) -> bool {
    decision.is_some_and(|decision| decision.verdict == Verdict::Deny)
}

/// Converts policies to objects by parsing the same YAML that is printed, so that the checks apply to exactly that text.
pub(crate) fn objects_of(policies: &[Policy]) -> Result<Vec<Object>> {
    parse(policies.iter().map(|policy| policy.to_yaml(CALICO_VERSION)))
}

fn parse(documents: impl Iterator<Item = String>) -> Result<Vec<Object>> {
    let parse = |text: String| object::parse("suggestion", &text).context("cannot write a valid policy");
    Ok(documents.map(parse).collect::<Result<Vec<_>>>()?.concat())
}

fn describe(edge: &Edge) -> String {
    let protocol = ProtocolNumber(edge.latest.protocol);
    let port =
        if protocol.has_ports() { format!(" port {}", edge.latest.server.port()) } else { String::new() };
    format!("{protocol}{port} from {} to {}", full_name(&edge.source), full_name(&edge.destination))
}

/// Reports what the policies would change. Returns false if they would deny an observed or an established connection.
fn check(log: &ClusterLog, pods: &CurrentPods<'_>, objects: Vec<Object>, edges: &[&Edge]) -> Result<bool> {
    let (decisions, _) = pods.evaluate(objects.clone(), edges)?;
    let with_verdict = |verdict| -> BTreeSet<String> {
        let all = edges.iter().zip(&decisions);
        let found = all.filter(|(_, decision)| decision.as_ref().is_some_and(|it| it.verdict == verdict));
        found.map(|(edge, _)| describe(edge)).collect()
    };
    let cut = with_verdict(Verdict::Deny);
    cut.iter().for_each(|edge| say(format_args!("warning: the policies would deny {edge}")));
    let kept = with_verdict(Verdict::Allow).difference(&cut).count();
    let total = edges.iter().map(|edge| describe(edge)).collect::<BTreeSet<_>>().len();
    let rest = match total - kept - cut.len() {
        0 => String::new(),
        unchecked => format!(" ({unchecked} not checked, because a pod is unknown)"),
    };
    let count = objects.len();
    say(format_args!(
        "note: the {count} policies allow {kept} of {total} observed workload pairs and ports{rest}"
    ));
    let plan: Plan = log.agent().ask(&Request::Plan { objects })?;
    let observed =
        if cut.is_empty() { "none of that traffic is denied" } else { "some of that traffic is denied" };
    say(format_args!("note: plan: {observed}; {}", table::changed_verdicts(&plan)));
    if plan.left_out > 0 || !plan.not_compared.is_empty() {
        say(format_args!(
            "warning: plan: some possible connections were not compared; `tartan plan -f` lists them"
        ));
    }
    if !plan.connections.is_empty() {
        say(format_args!("warning: plan: {} established connections would be cut", plan.connections.len()));
    }
    Ok(cut.is_empty() && plan.connections.is_empty())
}
