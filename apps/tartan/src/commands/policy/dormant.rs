//! Previews the policies that an agent of the previous release stores but does not enforce. The upgrade enforces them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use serde_json::{from_value, json};
use tartan_api::rpc::Request;
use tartan_api::verb::{ClusterEndpointRow, NodeRow, Plan, Status};
use tartan_model::{Code, InterfaceAddress, POLICY_ON_DEMAND};
use tartan_objects::apiserver::read;
use tartan_objects::calico::CalicoNode;
use tartan_objects::core_v1::Pod;
use tartan_objects::object::{Object, ObjectKind};
use tartan_policy::analysis::OfflineCluster;

use super::comparison::of_sites;
use crate::client::agent::Agent;
use crate::client::target::Shared;
use crate::output::say;

/// Returns the networks as the upgrade will run them, and the effects. Returns `None` if the agent has no dormant policies.
///
/// # Errors
/// Fails if the cluster's objects cannot be read.
pub(crate) fn plan(shared: &Shared, agent: &Agent) -> Result<Option<(Vec<Object>, Plan)>> {
    let nodes: Vec<NodeRow> = agent.ask(&Request::Nodes)?;
    if !nodes.iter().any(|node| node.this && node.knows < POLICY_ON_DEMAND) {
        return Ok(None);
    }
    let get = |kind| agent.ask::<Vec<Object>>(&Request::Get { kind, name: None });
    let (mut networks, mut waking) = (Vec::new(), BTreeSet::new());
    let mut enforcing = BTreeSet::new();
    for object in get(ObjectKind::ClusterNetwork)? {
        let Object::ClusterNetwork(mut network) = object else { continue };
        let resolved = network.resolve()?;
        if resolved.policy {
            enforcing.insert(resolved.name);
        } else if resolved.policy_on_demand {
            waking.insert(resolved.name);
            network.spec.policy = Some(true);
            networks.push(Object::ClusterNetwork(network));
        }
    }
    if networks.is_empty() {
        return Ok(None);
    }
    let mut objects = Vec::new();
    for kind in ObjectKind::ALL {
        let is_needed =
            matches!(kind, ObjectKind::Policy(_) | ObjectKind::Namespace | ObjectKind::ServiceAccount);
        if is_needed || kind == ObjectKind::NetworkPolicy {
            objects.extend(get(kind)?);
        }
    }
    if !objects.iter().any(|object| object.kind().is_network_policy()) {
        return Ok(None);
    }
    say(format_args!(
        "note: after the upgrade, the stored policies also apply in network {}, unless it has `policy: false`; this is their effect",
        tartan_model::Names::of(&waking)
    ));

    // In Kubernetes, an agent lists only the Pods of its own node.
    let stored = match &shared.cluster {
        Some(cluster) => cluster
            .list(&["pods", "--all-namespaces"])?
            .into_iter()
            .flat_map(|it| read(ObjectKind::Pod, it))
            .collect(),
        None => get(ObjectKind::Pod)?,
    };
    let endpoints = agent.all_endpoints()?;
    objects.extend(running_pods(&endpoints, stored)?.into_values().map(Object::Pod));
    for node in nodes {
        let object = json!({"apiVersion": "projectcalico.org/v3", "kind": "Node", "metadata": {"name": node.name, "labels": node.labels}});
        let mut object: CalicoNode = from_value(object)?;
        object.spec.addresses =
            node.addresses.iter().map(InterfaceAddress::address).chain(node.calls_pods_from).collect();
        objects.push(Object::Node(object));
    }
    let site = |is_upgraded: bool| {
        let has_policy = |row: &&ClusterEndpointRow| {
            enforcing.contains(&row.network) || is_upgraded && waking.contains(&row.network)
        };
        let open =
            Vec::from_iter(endpoints.iter().filter(|row| !has_policy(row)).map(|row| row.pod.to_string()));
        OfflineCluster::new(&objects).without_policy_for(&open)
    };
    // The agent finds the established connections, but compares no pod whose network enforces no policies yet.
    let of_agent: Plan = agent.ask(&Request::Plan { objects: networks.clone() })?;
    let Plan { verdicts, left_out, mut not_compared, .. } = of_sites(&site(false), &site(true));
    let status: Status = agent.ask(&Request::Status)?;
    if status.conditions.iter().any(|condition| condition.code == Code::BridgeFilterMissing.as_str()) {
        not_compared.push(
            "this node's bridged pods, which will not reach each other; run `modprobe br_netfilter`".into(),
        );
    }
    Ok(Some((networks, Plan { verdicts, left_out, not_compared, ..of_agent })))
}

/// Returns the running pods by name. Their stored objects contribute service accounts and named ports.
fn running_pods(endpoints: &[ClusterEndpointRow], stored: Vec<Object>) -> Result<BTreeMap<String, Pod>> {
    let mut specs = BTreeMap::new();
    for object in stored {
        if let Object::Pod(pod) = object {
            specs.insert(pod.metadata.full_name(), pod.spec);
        }
    }
    let mut pods: BTreeMap<String, Pod> = BTreeMap::new();
    for row in endpoints {
        let metadata = json!({"name": row.pod.name, "namespace": row.pod.namespace, "labels": row.labels});
        let mut pod: Pod = from_value(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata}))?;
        pod.spec = specs.remove(&row.pod.to_string()).unwrap_or_default();
        pods.entry(row.pod.to_string()).or_insert(pod).status.addresses.extend(&row.addresses);
    }
    Ok(pods)
}
