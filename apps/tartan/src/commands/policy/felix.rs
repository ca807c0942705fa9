//! The warnings of `policy lint` about objects whose meaning differs from Felix, or differed in Tartan 0.3.0. They go to
//! standard error and change no exit code, because these objects are valid.

use anyhow::Result;
use serde_json::Value;
use tartan_api::rpc::Request;
use tartan_objects::calico::{METADATA_ANNOTATION, StoredMetadata};
use tartan_objects::meta::Source;
use tartan_objects::object::{Object, ObjectKind, PolicyObjectKind};
use tartan_policy::analysis::{FelixWarning, OfflineCluster};

use super::mesh_settings::name;
use crate::client::agent::Agent;
use crate::output::say;

const CORRECTED: &str = "changed after 0.3.0 to match Felix";
/// The kinds that selectors match by their own labels.
const SELECTED_KINDS: [&str; 3] = ["NetworkSet", "GlobalNetworkSet", "HostEndpoint"];
/// The kinds that the warnings depend on.
const KINDS: [ObjectKind; 11] = [
    ObjectKind::NetworkPolicy,
    ObjectKind::Node,
    ObjectKind::Policy(PolicyObjectKind::CalicoNetworkPolicy),
    ObjectKind::Policy(PolicyObjectKind::GlobalNetworkPolicy),
    ObjectKind::Policy(PolicyObjectKind::ClusterNetworkPolicy),
    ObjectKind::Policy(PolicyObjectKind::Tier),
    ObjectKind::Policy(PolicyObjectKind::NetworkSet),
    ObjectKind::Policy(PolicyObjectKind::GlobalNetworkSet),
    ObjectKind::Policy(PolicyObjectKind::HostEndpoint),
    ObjectKind::Policy(PolicyObjectKind::Profile),
    ObjectKind::Policy(PolicyObjectKind::KubeControllersConfiguration),
];

/// Prints the warnings for the objects in files.
pub(super) fn warn_of_files(site: &OfflineCluster, documents: &[(Value, Source)]) {
    for (document, source) in documents {
        let Some(object) = name(document, source) else { continue };
        if SELECTED_KINDS.contains(&object.kind.as_str()) && has_hidden_labels(document) {
            let namespace = object.namespace.map(|namespace| format!("{namespace}/")).unwrap_or_default();
            say(format_args!(
                "warning: {} {namespace}{}: {CORRECTED}: selectors match the labels in its annotation {METADATA_ANNOTATION}",
                object.kind, object.name
            ));
        }
    }
    warn(site);
}

/// Prints the warnings for a cluster's objects. The command line computes them, because the agent may be older.
pub(super) fn warn_of_cluster(agent: &Agent) {
    let mut objects = Vec::new();
    for kind in KINDS {
        let listed: Result<Vec<Object>> = agent.ask(&Request::Get { kind, name: None });
        match listed {
            Ok(listed) => objects.extend(listed),
            Err(error) => {
                return say(format_args!("warning: the policies were not compared with Felix: {error:#}"));
            }
        }
    }
    warn(&OfflineCluster::new(&objects));
}

fn warn(site: &OfflineCluster) {
    for FelixWarning { object, is_correction, message } in site.felix_warnings() {
        let subject = if is_correction { CORRECTED } else { "allows more than Felix" };
        say(format_args!("warning: {object}: {subject}: {message}"));
    }
}

/// Returns true if Calico's annotation has a label that the object's own metadata lacks.
fn has_hidden_labels(document: &Value) -> bool {
    let annotation =
        document.pointer("/metadata/annotations").and_then(|all| all.get(METADATA_ANNOTATION)?.as_str());
    let Some(Ok(stored)) = annotation.map(StoredMetadata::parse) else { return false };
    let own = |key: &str| document.pointer("/metadata/labels")?.get(key)?.as_str();
    stored.labels.iter().any(|(key, value)| own(key.as_str()) != Some(value.as_str()))
}
