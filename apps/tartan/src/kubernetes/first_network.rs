//! `tartan create-network`: creates the cluster's first ClusterNetwork.
//!
//! `kubectl apply` refuses an object whose kind is defined in the same file, so the manifest has the network as text, and the first
//! agent's pod creates it.

use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use serde_json::Value;
use tartan_kube_incluster::{ApiError, ApiServer, First};
use tartan_objects::apiserver;
use tartan_objects::object::{self, Object, ObjectKind};

use crate::output::say;
use crate::usage::Usage;

const NETWORKS: &str = "/apis/tartan.dev/v1alpha1/clusternetworks";
/// What agents publish once there is a network. The kinds are defined together, so that `kubectl delete --filename` and a manifest
/// that is applied again begin anew with both.
const NODES: &str = "/apis/tartan.dev/v1alpha1/nodestates";
/// How long to wait for the API server. Then the kubelet shows the error, and tries again.
const PATIENCE: Duration = Duration::from_secs(60);
/// The same on a node where an agent has run before: it has to start while the API server is away.
const OUTAGE: Duration = Duration::from_secs(10);

/// Arguments of `tartan create-network`.
#[derive(Debug, Args)]
pub(crate) struct CreateNetwork {
    /// The file with the ClusterNetwork
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The agent's state folder. If an agent has run on this node, it starts whatever comes of this
    #[arg(long, value_name = "DIR", default_value = "/var/lib/tartan")]
    state_dir: PathBuf,
}

/// Creates the network, unless the cluster has one, or somebody has deleted it.
///
/// # Errors
/// On a node without an agent so far: when the file has no network, or the API server does not answer or refuses.
pub(crate) fn create_network(args: &CreateNetwork) -> Result<()> {
    let is_old = args.state_dir.join("node.json").exists();
    match create(&args.file, if is_old { OUTAGE } else { PATIENCE }) {
        Err(error) if is_old => say(format_args!("{error:#}; the agent starts all the same")),
        outcome => say(format_args!("{}", outcome?)),
    }
    Ok(())
}

/// Returns what came of it, in words.
fn create(file: &Path, outage: Duration) -> Result<String> {
    let network = serde_json::to_value(read(file)?)?;
    // The manifest defines the kinds after the agents. While it is applied, no other agent may have created the network.
    let is_new = Cell::new(false);
    let patience = |error: &ApiError| {
        is_new.set(is_new.get() || matches!(error, ApiError::Refused { status: 404, .. }));
        if is_new.get() { PATIENCE } else { outage }
    };
    Ok(match ApiServer::of_this_pod()?.create_first(NETWORKS, &network, NODES, patience)? {
        First::Created => "created the ClusterNetwork".into(),
        First::Others(others) => {
            let name = |network: &Value| network.pointer("/metadata/name").cloned();
            let same = others.iter().find(|other| name(other) == name(&network));
            same.and_then(|same| difference(&network, same))
                .unwrap_or_else(|| "there is a ClusterNetwork".into())
        }
        First::Deleted => {
            "the ClusterNetwork was deleted, and stays so; `kubectl tartan status` has the way back".into()
        }
    })
}

/// Says which settings of the manifest's network the one in the cluster does not have.
fn difference(wanted: &Value, found: &Value) -> Option<String> {
    // As agents read it, who fill in the same.
    let found =
        serde_json::to_value(apiserver::read(ObjectKind::ClusterNetwork, found.clone()).ok()?).ok()?;
    let found = found.get("spec")?;
    let settings = wanted.get("spec")?.as_object()?.iter();
    let other = settings.filter(|(key, value)| found.get(key.as_str()) != Some(*value));
    let other: Vec<&str> = other.map(|(key, _)| key.as_str()).collect();
    (!other.is_empty()).then(|| {
        format!(
            "the cluster's ClusterNetwork stays as it is, without these settings of the manifest: {}; to change it: \
             kubectl edit clusternetwork default",
            other.join(", ")
        )
    })
}

/// The network, with everything filled in that is decided once.
fn read(file: &Path) -> Result<Object, Usage> {
    let name = file.display().to_string();
    let text = fs::read_to_string(file).map_err(|error| Usage(format!("{name}: cannot be read: {error}")))?;
    let objects = object::parse(&name, &text).map_err(|error| Usage(error.to_string()))?;
    match objects.into_iter().next() {
        Some(Object::ClusterNetwork(mut network)) => {
            network.complete(None);
            Ok(Object::ClusterNetwork(network))
        }
        _ => Err(Usage(format!("{name}: there is no ClusterNetwork in it"))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_network_with_policy_also_judges_what_pods_send_to_their_node() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("network.yaml");
        let text = "apiVersion: tartan.dev/v1alpha1\nkind: ClusterNetwork\nmetadata: {name: default}\n";
        fs::write(&file, format!("{text}spec: {{\"preset\":\"canal\"}}\n")).unwrap();
        let network = serde_json::to_value(read(&file).unwrap()).unwrap();
        assert_eq!(network["spec"], json!({"preset": "canal", "egressToNode": "policy"}));
        fs::write(&file, "apiVersion: v1\nkind: Namespace\nmetadata: {name: x}\n").unwrap();
        assert!(read(&file).unwrap_err().to_string().contains("no ClusterNetwork"));
    }

    #[test]
    fn settings_that_a_network_does_not_take_over_are_named() {
        let network = |spec: Value| json!({"metadata": {"name": "default"}, "spec": spec});
        let wanted = network(json!({"preset": "flannel", "mtu": 1400, "policy": false}));
        let found = network(json!({"preset": "canal", "mtu": 1400, "masquerade": true}));
        let text = difference(&wanted, &found).unwrap();
        assert!(text.contains("of the manifest: policy, preset;"), "{text}");
        assert_eq!(difference(&wanted, &wanted), None);
    }
}
