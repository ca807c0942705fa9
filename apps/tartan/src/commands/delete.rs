//! The commands that delete objects or remove nodes. On a terminal, they ask for confirmation if pods would be disconnected.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use tartan_api::rpc::{Leave, Request};
use tartan_api::verb::{Applied, ClusterEndpointRow, LeaveResult, NodeRow};
use tartan_model::Name;
use tartan_objects::object::{Object, ObjectKind, PolicyObjectKind};

use crate::client::agent::Agent;
use crate::client::fleet::agent;
use crate::client::target::Shared;
use crate::commands::get::{checked_name, suggesting};
use crate::input::files;
use crate::input::manifest::ReadOptions;
use crate::input::prompt::{Prompt, pods};
use crate::output::say;
use crate::output::table;

const CALICO_POLICY: ObjectKind = ObjectKind::Policy(PolicyObjectKind::CalicoNetworkPolicy);

/// Deletes one object.
pub(crate) fn one(
    shared: &Shared,
    kind: ObjectKind,
    name: &str,
    namespace: Option<&Name>,
    prompt: Prompt,
) -> Result<()> {
    let name = checked_name(kind, name, namespace)?;
    let agent = agent(shared)?;
    prompt.confirm(|| consequences(&agent, &[(kind, name.clone())]))?;
    let outcome = agent.ask::<Applied>(&Request::Delete { kind, name: name.clone() });
    if let Some(note) = still_exists_note(&agent, kind, &name) {
        say(format_args!("note: {note}"));
    }
    let applied = outcome.map_err(|error| suggesting(error, &agent, kind, Some(&name)))?;
    if kind == ObjectKind::NetworkPolicy {
        warn_of_calico_policies(&agent, |it| it == namespace_of(&name));
    }
    shared.show(&applied, || table::applied(&applied))
}

/// Deletes the objects that the files describe. Missing objects are not an error.
pub(crate) fn all(
    shared: &Shared,
    files: &[PathBuf],
    namespace: Option<Name>,
    prompt: Prompt,
) -> Result<ExitCode> {
    let agent = agent(shared)?;
    let objects = files::read(files, &ReadOptions { namespace, ..ReadOptions::default() })?;
    each(shared, &agent, &objects, prompt)?;
    let policies = objects.iter().filter(|object| object.kind() == ObjectKind::NetworkPolicy);
    let namespaces: BTreeSet<String> = policies.map(|policy| namespace_of(&policy.name()).into()).collect();
    if !namespaces.is_empty() {
        warn_of_calico_policies(&agent, |it| namespaces.contains(it));
    }
    Ok(ExitCode::SUCCESS)
}

/// Deletes all objects of a kind, in one namespace if one is given and the kind has namespaces.
pub(crate) fn of_kind(
    shared: &Shared,
    kind: ObjectKind,
    namespace: Option<&String>,
    prompt: Prompt,
) -> Result<ExitCode> {
    let agent = agent(shared)?;
    let mut objects: Vec<Object> = agent.ask(&Request::Get { kind, name: None })?;
    let (total, namespace) = (objects.len(), namespace.filter(|_| kind.is_namespaced()));
    let is_selected = |candidate: &str| namespace.is_none_or(|it| candidate == it);
    objects.retain(|object| is_selected(namespace_of(&object.name())));
    if objects.len() < total {
        say(format_args!("note: other namespaces have {} more; -A deletes those too", total - objects.len()));
    }
    each(shared, &agent, &objects, prompt)?;
    if kind == ObjectKind::NetworkPolicy {
        warn_of_calico_policies(&agent, is_selected);
    }
    Ok(ExitCode::SUCCESS)
}

fn each(shared: &Shared, agent: &Agent, objects: &[Object], prompt: Prompt) -> Result<()> {
    let names: Vec<(ObjectKind, String)> =
        objects.iter().map(|object| (object.kind(), object.name())).collect();
    prompt.confirm(|| consequences(agent, &names))?;
    let deleted: Vec<Applied> =
        agent.ask(&Request::Change { objects: Vec::new(), deleted: names.clone() })?;
    // The answer has the order of the request.
    let mut rows = deleted.iter().peekable();
    for (kind, name) in &names {
        if rows.next_if(|row| row.kind == *kind && row.name == *name).is_none() {
            say(format_args!("{kind} {name} does not exist"));
        }
    }
    shared.show(&deleted, || deleted.iter().map(table::applied).collect())
}

/// Warns if a selected namespace has no Kubernetes NetworkPolicy left but has Calico policies, because users then expect its pods
/// to be unrestricted.
fn warn_of_calico_policies(agent: &Agent, is_selected: impl Fn(&str) -> bool) {
    match count_remaining_calico_policies(agent, is_selected) {
        Ok(0) => {}
        Ok(count) => say(format_args!(
            "warning: Calico NetworkPolicies ({count}) still restrict the pods that they select; list them with: tartan get \
             networkpolicy.projectcalico.org -A"
        )),
        Err(error) => say(format_args!("note: cannot check for remaining Calico NetworkPolicies: {error:#}")),
    }
}

fn count_remaining_calico_policies(agent: &Agent, is_selected: impl Fn(&str) -> bool) -> Result<usize> {
    let namespaces = |kind| -> Result<Vec<String>> {
        let policies: Vec<Object> = agent.ask(&Request::Get { kind, name: None })?;
        Ok(policies.iter().map(|policy| namespace_of(&policy.name()).into()).collect())
    };
    let with_policy = BTreeSet::from_iter(namespaces(ObjectKind::NetworkPolicy)?);
    Ok(namespaces(CALICO_POLICY)?.iter().filter(|it| is_selected(it) && !with_policy.contains(*it)).count())
}

/// Returns the namespace of an object that is named `NAMESPACE/NAME`.
fn namespace_of(name: &str) -> &str {
    name.split_once('/').map_or("", |(namespace, _)| namespace)
}

/// Removes a node from the cluster: the one with the given name or ID, or by default this node.
pub(crate) fn leave(shared: &Shared, node: Option<String>, force: bool, prompt: Prompt) -> Result<ExitCode> {
    let agent = agent(shared)?;
    prompt.confirm(|| node_consequence(&agent, node.as_deref()))?;
    let left: LeaveResult = agent.ask(&Request::Leave(Leave { node, force, without_store: false }))?;
    shared.show(&left, || table::left(&left))?;
    // Exit with 1 if the node has left the cluster but some of its state could not be removed.
    Ok(if left.stays.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Removes a node from the mesh.
pub(crate) fn forget(shared: &Shared, node: String, force: bool, prompt: Prompt) -> Result<()> {
    let agent = agent(shared)?;
    prompt.confirm(|| node_consequence(&agent, Some(&node)))?;
    let left: LeaveResult = agent.ask(&Request::MeshForget { node, force })?;
    shared.show(&left, || table::left(&left))
}

fn node_consequence(agent: &Agent, node: Option<&str>) -> Option<String> {
    let nodes: Vec<NodeRow> = agent.ask(&Request::Nodes).ok()?;
    let is_meant =
        |row: &NodeRow| node.map_or(row.this, |node| row.name.as_str() == node || row.id.to_string() == node);
    let name = nodes.into_iter().find(is_meant)?.name;
    let count = count_pods(agent, |pod| pod.node == name.as_str());
    Some(format!("This removes node {name} from the cluster, and releases the addresses of {count} on it."))
}

/// Describes the pods that lose their network if these objects are deleted.
fn consequences(agent: &Agent, objects: &[(ObjectKind, String)]) -> Option<String> {
    let consequence = |(kind, name): &(ObjectKind, String)| {
        if !matches!(kind, ObjectKind::ClusterNetwork | ObjectKind::IpPool) {
            return None;
        }
        let found: Vec<Object> = agent.ask(&Request::Get { kind: *kind, name: Some(name.clone()) }).ok()?;
        Some(match found.first()? {
            Object::IpPool(pool) => {
                let range = pool.spec.pool()?.cidr();
                let count =
                    count_pods(agent, |pod| pod.addresses.iter().any(|address| range.contains(*address)));
                format!("Deleting IPPool {name} leaves {count} with addresses outside the pools.")
            }
            _ => format!(
                "Deleting ClusterNetwork {name} disconnects {} immediately.",
                count_pods(agent, |pod| pod.network.as_str() == name)
            ),
        })
    };
    let all: Vec<String> = objects.iter().filter_map(consequence).collect();
    (!all.is_empty()).then(|| all.join("\n"))
}

fn count_pods(agent: &Agent, is_affected: impl Fn(&ClusterEndpointRow) -> bool) -> String {
    agent
        .all_endpoints()
        .map_or_else(|_| "all pods".into(), |all| pods(all.iter().filter(|pod| is_affected(pod)).count()))
}

/// Returns a note that deleting a Node or Pod object does not remove the real node or pod.
fn still_exists_note(agent: &Agent, kind: ObjectKind, name: &str) -> Option<String> {
    match kind {
        ObjectKind::Node => {
            let nodes: Vec<NodeRow> = agent.ask(&Request::Nodes).ok()?;
            nodes.iter().find(|row| row.name.as_str() == name)?;
            Some(format!(
                "node {name} stays in the cluster: a Node object has only labels and BGP settings; to remove the node: tartan \
                 node delete {name}"
            ))
        }
        ObjectKind::Pod => {
            agent.all_endpoints().ok()?.iter().find(|row| row.pod.to_string() == name)?;
            Some(format!(
                "pod {name} keeps running: a Pod object has only labels and ports; stop the pod with its runtime"
            ))
        }
        _ => None,
    }
}
