//! `tartan create-network`: creates the cluster's first ClusterNetwork, or applies changed settings of the manifest to it.
//!
//! `kubectl apply` rejects an object whose CRD is defined in the same file. The manifest therefore holds the ClusterNetwork as
//! text in a ConfigMap, and each agent's pod runs this command before the agent starts. Only the installer Job may change an
//! existing network.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use tartan_kube_incluster::{ApiError, ApiServer};
use tartan_model::{Authentication, Cidr, Pool};
use tartan_objects::network::{ClusterNetwork, Preset, Settings, StoreKind};
use tartan_objects::object::{self, Object};

use super::helm_history::revision_in;
use super::network_update::{NetworkUpdate, annotations};
use super::{cluster_pools, load_balancer_role, verdict};
use crate::client::kubectl::{NAMESPACE, text};
use crate::input::usage::Usage;
use crate::output::say;

const CONTROL_PLANE: &str = "/api/v1/namespaces/kube-system/pods?labelSelector=tier%3Dcontrol-plane";
/// Delay between two attempts to create or update the network.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const NETWORKS: &str = "/apis/tartan.dev/v1alpha1/clusternetworks";
/// API path of the NodeStates, which agents publish once a network exists. Their CRD is installed and deleted together with the
/// ClusterNetwork CRD, so running `kubectl delete --filename` and applying the manifest again resets both.
pub(super) const NODES: &str = "/apis/tartan.dev/v1alpha1/nodestates";
/// How long to keep retrying requests to the API server. After that the command fails, and the kubelet shows the error and
/// restarts it.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Shorter retry timeout for a node where an agent has run before, because that agent must start even while the API server is
/// down.
const RESTART_RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `tartan create-network`.
#[derive(Debug, Args)]
pub(crate) struct CreateNetwork {
    /// The file with the ClusterNetwork
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The agent's state directory. If an agent has run on this node before, errors do not prevent its start
    #[arg(long, value_name = "DIR", default_value = "/var/lib/tartan")]
    state_dir: PathBuf,
    /// Create the network even if it was deleted
    #[arg(long)]
    again: bool,
    /// Fail unless the agents accept the network
    #[arg(long, env = "TARTAN_WAIT_FOR_NETWORK")]
    wait: bool,
    /// The part of the work that this pod's service account may do [default: all]
    #[arg(long, env = "TARTAN_NETWORK_STEP")]
    step: Option<Step>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Step {
    /// Only create a missing network, as an agent may
    Create,
    /// Also change an existing network, and let agents assign LoadBalancer addresses if an IPPool has some
    Update,
}

/// The ClusterNetwork as the manifest specifies it.
#[derive(Debug, Clone)]
struct ManifestNetwork {
    network: ClusterNetwork,
    /// The keys that the manifest sets explicitly, with their values.
    settings: Settings,
    /// ID of the Helm revision that the manifest belongs to.
    revision: Option<String>,
}

/// Creates or updates the ClusterNetwork. A network that a user has deleted is not recreated, unless `--again` is given.
///
/// # Errors
/// Fails if the file is invalid, or if the API server is unreachable or rejects a request. If the agent can start anyway, the
/// error is only printed.
pub(crate) fn create_network(args: &CreateNetwork) -> Result<()> {
    let is_old = !args.again && args.state_dir.join("node.json").exists();
    let has_network = || api_server(args).and_then(|api| api.list(NETWORKS)).is_ok_and(|all| !all.is_empty());
    match create(args, if is_old { RESTART_RETRY_TIMEOUT } else { RETRY_TIMEOUT }) {
        // Invalid settings or a rejected change must not prevent the node from joining the existing network.
        Err(error)
            if !args.wait && !args.again && args.step != Some(Step::Update) && (is_old || has_network()) =>
        {
            say(format_args!("{error:#}; starting the agent anyway"));
        }
        outcome => say(format_args!("{}", outcome?)),
    }
    if args.step == Some(Step::Update) && load_balancer_role::grant_if_needed(&api_server(args)?)? {
        say(format_args!("agents may assign LoadBalancer addresses, because an IPPool has some"));
    }
    if args.wait {
        say(format_args!("{}", verdict::wait(&api_server(args)?)?));
    }
    Ok(())
}

fn api_server(args: &CreateNetwork) -> Result<ApiServer, ApiError> {
    let files = tartan_api::api_servers::files(&args.state_dir, |name| std::env::var(name).ok());
    Ok(ApiServer::of_this_pod()?.also_at(&files))
}

/// Creates or updates the network, retrying until the timeout. Returns a message that describes the outcome.
fn create(args: &CreateNetwork, mut patience: Duration) -> Result<String> {
    let wanted = read(&args.file)?;
    let (api, start) = (api_server(args)?, Instant::now());
    loop {
        let error = match attempt(&api, &wanted, args) {
            Ok(outcome) => return Ok(outcome),
            Err(error) => error,
        };
        // The CRDs may not exist yet, because the manifest lists them after the agents' DaemonSet. Wait for the full timeout.
        if matches!(error.downcast_ref(), Some(ApiError::Refused { status: 404, .. })) {
            patience = RETRY_TIMEOUT;
        }
        if start.elapsed() >= patience || error.is::<Usage>() {
            return Err(error);
        }
        sleep(RETRY_INTERVAL);
    }
}

fn attempt(
    api: &ApiServer,
    mounted: &ManifestNetwork,
    CreateNetwork { again, step, .. }: &CreateNetwork,
) -> Result<String> {
    let may_update = !again && *step != Some(Step::Create);
    // The kubelet may mount an outdated copy of the ConfigMap, which would look like a rollback. Read it from the API server.
    let is_copy_in_doubt = may_update && (step.is_some() || mounted.revision.is_some());
    let current = is_copy_in_doubt.then(|| read_config_map(api)).transpose()?;
    let ManifestNetwork { network, settings, revision } = current.as_ref().unwrap_or(mounted);
    // List NodeStates before networks. Otherwise the NodeState of an agent that starts in between would be mistaken for a
    // leftover of a deleted network.
    let had_one = !api.list(&format!("{NODES}?limit=1"))?.is_empty();
    let (existing, name) = (api.list(NETWORKS)?, network.metadata.name.as_str());
    if let Some(same) = existing.iter().find(|other| text(other, "/metadata/name") == Some(name)) {
        if !may_update {
            return Ok("the ClusterNetwork already exists".into());
        }
        return update(api, name, NetworkUpdate::new(settings, revision.as_deref(), same));
    }
    if !existing.is_empty() {
        return Ok(format!("the cluster has other ClusterNetworks, so {name} is not created"));
    }
    if had_one && !again {
        return Ok(
            "the ClusterNetwork was deleted and is not recreated; `kubectl tartan status` shows how to restore it".into()
        );
    }
    let pools = if network.spec.pools.is_none() { pools_of_cluster(api)? } else { Vec::new() };
    // If another node creates the network first, the request below fails, and the next attempt finds that network.
    let authentication =
        if verdict::has_password() { Authentication::Password } else { Authentication::NodeKeys };
    api.create(NETWORKS, &completed(network.clone(), revision.as_deref(), &pools, authentication)?)?;
    Ok("created the ClusterNetwork".into())
}

fn update(api: &ApiServer, name: &str, update: NetworkUpdate) -> Result<String> {
    let NetworkUpdate { changed, kept, patch } = update;
    match patch.map_or(Ok(()), |patch| api.patch(&format!("{NETWORKS}/{name}"), &patch)) {
        // Do not retry: the API server would reject the patch again.
        Err(error @ ApiError::Refused { status: 400 | 403 | 422, .. }) => {
            return Err(Usage(format!("the ClusterNetwork was not updated: {error}")).into());
        }
        outcome => outcome?,
    }
    let mut outcome = match changed.0.is_empty() {
        true => "the ClusterNetwork already exists".to_owned(),
        false => format!("changed in the ClusterNetwork: {}", changed.keys()),
    };
    if !kept.0.is_empty() {
        outcome += &format!("; not changed, as its values may have been edited by hand: {}", kept.keys());
    }
    Ok(outcome)
}

fn pools_of_cluster(api: &ApiServer) -> Result<Vec<Cidr>, ApiError> {
    let ranges = cluster_pools::of_controller_manager(&api.list(CONTROL_PLANE)?);
    if !ranges.is_empty() {
        return Ok(ranges);
    }
    Ok(cluster_pools::of_nodes(&api.list("/api/v1/nodes")?, api.host().parse().ok()))
}

/// Returns the JSON object for a new ClusterNetwork. Uses `ranges` as its pools, and records the defaults that are fixed at
/// creation.
fn completed(
    mut network: ClusterNetwork,
    revision: Option<&str>,
    ranges: &[Cidr],
    authentication: Authentication,
) -> Result<Value> {
    network.spec.preset.get_or_insert(Preset::Flannel);
    if !ranges.is_empty() {
        let pools = ranges.iter().map(|range| serde_json::from_value::<Pool>(json!({"cidr": range})));
        network.spec.pools = Some(pools.collect::<Result<_, _>>()?);
    }
    network.spec.authentication.get_or_insert(authentication);
    network.record_defaults(None, StoreKind::Kubernetes);
    network.resolve().map_err(|error| Usage(error.to_string()))?;
    let mut object = serde_json::to_value(&network)?;
    let metadata = json!({"name": network.metadata.name, "annotations": annotations(&object, revision)});
    object.as_object_mut().map(|object| object.insert("metadata".into(), metadata));
    Ok(object)
}

fn read(file: &Path) -> Result<ManifestNetwork, Usage> {
    let name = file.display().to_string();
    parse(
        &name,
        &fs::read_to_string(file).map_err(|error| Usage(format!("{name}: cannot be read: {error}")))?,
    )
}

fn read_config_map(api: &ApiServer) -> Result<ManifestNetwork> {
    let maps =
        api.list(&format!("/api/v1/namespaces/{NAMESPACE}/configmaps?fieldSelector=metadata.name%3Dtartan"))?;
    Ok(parse(
        "ConfigMap tartan",
        maps.first().and_then(|map| text(map, "/data/network.yaml")).unwrap_or_default(),
    )?)
}

fn parse(name: &str, text: &str) -> Result<ManifestNetwork, Usage> {
    let objects = object::parse(name, text).map_err(|error| Usage(error.to_string()))?;
    let Some(Object::ClusterNetwork(network)) = objects.into_iter().next() else {
        return Err(Usage(format!("{name}: the file contains no ClusterNetwork")));
    };
    network.spec.check_retired_values().map_err(|error| Usage(format!("{name}: {error}")))?;
    Ok(ManifestNetwork {
        network,
        settings: Settings::from_yaml(text).map_err(Usage)?,
        revision: revision_in(text).map(Into::into),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_network_records_its_defaults() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("network.yaml");
        let created = |spec: &str, ranges: &[Cidr]| {
            let head = "apiVersion: tartan.dev/v1alpha1\nkind: ClusterNetwork\nmetadata: {name: default}\n";
            fs::write(&file, format!("{head}spec: {spec}\n")).unwrap();
            completed(read(&file).unwrap().network, None, ranges, Authentication::NodeKeys).unwrap()["spec"]
                .take()
        };
        assert_eq!(
            created("{}", &[]),
            json!({"preset": "flannel", "egressToNode": "policy", "fastPath": "auto", "flowLog": true, "lookupRenewal": true, "announceOnAllInterfaces": true, "dockerUserRules": true, "missingPolicyTypes": "both", "authentication": "nodeKeys", "wireguardFallback": true})
        );
        assert_eq!(created("{authentication: password}", &[]).get("wireguardFallback"), None);
        assert_eq!(created("{preset: weave}", &[])["encryption"], "required");
        let pools = json!([{"cidr": "10.42.0.0/16", "blockSize": 26}]);
        let expected = json!({"preset": "calico", "egressToNode": "policy", "fastPath": "auto", "flowLog": true, "nodeSourceAddress": "uplink", "lookupRenewal": true, "announceOnAllInterfaces": true, "dockerUserRules": true, "missingPolicyTypes": "both", "pools": pools, "authentication": "nodeKeys", "wireguardFallback": true});
        assert_eq!(created("{preset: calico}", &["10.42.0.0/16".parse().unwrap()]), expected);
        fs::write(&file, "apiVersion: v1\nkind: Namespace\nmetadata: {name: x}\n").unwrap();
        assert!(read(&file).unwrap_err().to_string().contains("no ClusterNetwork"));
    }
}
