//! `tartan apply`: writes objects to the store, and shows the warnings that the change causes on this node.

use std::collections::BTreeSet;

use anyhow::Result;
use tartan_api::rpc::{Failure, FailureCode, Request};
use tartan_api::verb::{Applied, ConditionRow, NodeRow, Status};
use tartan_model::Code;
use tartan_objects::network::Network;
use tartan_objects::object::{Object, ObjectKind, PolicyObjectKind};

use crate::client::agent::Agent;
use crate::input::prompt::Prompt;
use crate::output::say;

/// The kind of Istio's policies, which are also enforced by networks with `serviceMesh: true`.
const ISTIO_POLICY_KIND: ObjectKind = ObjectKind::Policy(PolicyObjectKind::AuthorizationPolicy);
/// Codes of transient conditions, which `apply` does not warn about: work in progress, and the state of sessions and probes.
const TRANSIENT_CONDITIONS: [&str; 17] = [
    "BgpSessionDown",
    "Isolated",
    "JoinWaits",
    "KernelOutOfSync",
    "LearnedRouteNotInstalled",
    "MorePeers",
    "NoAddressBlock",
    "PathFallback",
    "PeerAgentDown",
    "PeerLosesPackets",
    "PeerNotAnswering",
    "PeerNotEncrypted",
    "PeerUnhealthy",
    "PodInterfaceIncomplete",
    "PolicyNotInForce",
    "ProxyDoesNotAsk",
    "RecountWaits",
];

/// Writes objects to the store and shows the result for each. If `waits` is true, returns only when every agent has
/// applied them to its kernel. Prints this node's new conditions to standard error.
///
/// # Errors
/// Fails if the objects are rejected, or if an agent does not confirm that it has applied them.
pub(crate) fn apply(
    agent: &Agent,
    objects: Vec<Object>,
    waits: bool,
    prompt: Prompt,
    show: impl FnOnce(&[Applied]) -> Result<()>,
) -> Result<()> {
    let kinds: Vec<ObjectKind> = objects.iter().map(Object::kind).collect();
    let has_policy = kinds.iter().any(|kind| kind.is_network_policy());
    let mut before = if objects.iter().any(may_cause_conditions) { conditions(agent) } else { None };
    // This warning is repeated for every policy that is applied in vain.
    before
        .iter_mut()
        .for_each(|all| all.retain(|it| !has_policy || it.code != Code::PoliciesNotEnforced.as_str()));
    crate::commands::policy::warn_of_unmatched(agent, &objects);
    let outages = outages(agent, &objects)?;
    // The warnings appear in the confirmation prompt if there is one. Otherwise they are printed after the objects are
    // accepted.
    let mut warnings: Vec<String> =
        outages.iter().map(|outage| format!("warning: this {}", outage.message)).collect();
    prompt.confirm(|| (!warnings.is_empty()).then(|| std::mem::take(&mut warnings).join("\n")))?;
    let applied: Vec<Applied> = agent.ask(&Request::Apply { objects })?;
    // Show the result now: the objects are stored, even if a later step fails.
    show(&applied)?;
    warnings.iter().for_each(|warning| say(format_args!("{warning}")));
    let settled = if waits { agent.wait_for_all() } else { Ok(()) };
    if let Some(before) = before {
        let mut after = conditions(agent).unwrap_or_default();
        after.retain(|it| !before.contains(it) && !TRANSIENT_CONDITIONS.contains(&it.code.as_str()));
        after.retain(|it| outages.iter().all(|outage| outage.code != it.code));
        after.iter().for_each(|it| say(format_args!("warning: {}", it.message)));
    }
    settled?;
    if waits {
        check_kinds_are_supported(agent, &kinds)?;
    }
    if kinds.contains(&ISTIO_POLICY_KIND) {
        let warning = "only Istio enforces AuthorizationPolicies: no network has `serviceMesh: true`";
        warn_unless_any(agent, |network| network.service_mesh, warning)?;
    }
    Ok(())
}

/// Returns the traffic that these objects would cut although policies allow it.
fn outages(agent: &Agent, objects: &[Object]) -> Result<Vec<ConditionRow>> {
    let is_network = |object: &&Object| matches!(object, Object::ClusterNetwork(_) | Object::IpPool(_));
    let objects: Vec<Object> = objects.iter().filter(is_network).cloned().collect();
    if objects.is_empty() {
        return Ok(Vec::new());
    }
    agent.ask(&Request::Outages { objects })
}

/// Returns true if applying the object can cause new conditions on this node. That is not expected of Namespaces, Pods and ServiceAccounts.
fn may_cause_conditions(object: &Object) -> bool {
    !matches!(object.kind(), ObjectKind::Namespace | ObjectKind::Pod | ObjectKind::ServiceAccount)
}

/// Fails if a live node runs a release that does not support one of these kinds. Older agents ignore objects of unknown kinds
/// and still confirm the change.
fn check_kinds_are_supported(agent: &Agent, kinds: &[ObjectKind]) -> Result<()> {
    if kinds.iter().all(|kind| kind.generation() == 0) {
        return Ok(());
    }
    let nodes: Vec<NodeRow> = agent.ask(&Request::Nodes)?;
    let lacks = |node: &NodeRow| kinds.iter().any(|kind| kind.generation() > node.knows);
    let lacking: Vec<&NodeRow> = nodes.iter().filter(|node| node.alive && lacks(node)).collect();
    let Some(least) = lacking.iter().map(|node| node.knows).min() else { return Ok(()) };
    let unknown = kinds.iter().filter(|kind| kind.generation() > least).map(ToString::to_string);
    let unknown: BTreeSet<String> = unknown.collect();
    let unknown = unknown.into_iter().collect::<Vec<_>>().join(", ");
    let names = lacking.iter().map(|node| node.name.to_string()).collect::<Vec<_>>().join(", ");
    let (run, them) = if lacking.len() == 1 { ("runs", "it") } else { ("run", "them") };
    let message = format!(
        "the change is stored, but {names} {run} a release that does not support {unknown}; upgrade {them}"
    );
    Err(Failure { code: FailureCode::NotSettled, message }.into())
}

/// Returns this node's conditions, or `None` if the status request fails, which must not prevent writing the objects.
fn conditions(agent: &Agent) -> Option<Vec<ConditionRow>> {
    agent.ask(&Request::Status).ok().map(|status: Status| status.conditions)
}

/// Prints `warning` if networks exist but `enforces` is false for all of them.
fn warn_unless_any(agent: &Agent, enforces: impl Fn(&Network) -> bool, warning: &str) -> Result<()> {
    let all: Vec<Object> = agent.ask(&Request::Get { kind: ObjectKind::ClusterNetwork, name: None })?;
    let is_enforcing = |object: &Object| match object {
        Object::ClusterNetwork(network) => network.resolve().is_ok_and(|network| enforces(&network)),
        _ => false,
    };
    if !all.is_empty() && !all.iter().any(is_enforcing) {
        say(format_args!("warning: {warning}"));
    }
    Ok(())
}
