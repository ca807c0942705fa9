//! Tartan's installation, and the checks that it fits the previous network.

use anyhow::{Result, bail};
use serde_json::Value;
use tartan_model::{Encryption, Names};
use tartan_objects::apiserver::migration::Phase;
use tartan_objects::network::Network;
use tartan_objects::object::{self, Object, ObjectKind};

use super::objects::{is_linux, is_ready, name, phase};
use super::previous::{Findings, Previous};
use crate::client::kubectl::{Kubectl, NAMESPACE, items, text};

/// The agents' DaemonSet, and the network `default`.
pub(super) struct Installation {
    pub(super) agents: Value,
    pub(super) network: Network,
}

impl Installation {
    pub(super) fn find(cluster: &Kubectl) -> Result<Option<Installation>> {
        let sets = cluster.list(&["daemonsets", "--namespace", NAMESPACE])?;
        let Some(agents) = sets.into_iter().find(|set| name(set) == "tartan") else { return Ok(None) };
        Ok(Some(Installation { agents, network: network(cluster)? }))
    }

    /// Reports why this installation cannot share the cluster with the previous network.
    pub(super) fn check(
        &self,
        cluster: &Kubectl,
        previous: &dyn Previous,
        is_undo: bool,
        findings: &mut Findings,
    ) -> Result<()> {
        let flags = previous.manifest_flags();
        let keys = previous.differences(&self.network, is_undo).join(", ");
        if !keys.is_empty() {
            findings.problems.push(format!(
                "Tartan's network does not fit {previous} in: {keys}; use: tartan manifest {flags}"
            ));
        }
        if !self.can_stop() {
            findings.problems.push("the cluster has an earlier release of Tartan; upgrade it, or use that release's kubectl plugin".into());
        }
        if !is_undo {
            findings.problems.extend(self.node_problems(previous, &cluster.list(&["nodes"])?));
            findings.problems.extend(refusals(cluster)?);
            return Ok(());
        }
        if self.network.encryption != Encryption::Off {
            findings.warnings.push("with encryption, the node reaches no pod of Tartan's nodes until the undo ends; turn encryption off first".into());
        }
        if self.network.services {
            findings
                .warnings
                .push(format!("{previous} does not implement Services, so kube-proxy must run on the node"));
        }
        Ok(())
    }

    /// Returns true if the DaemonSet stays off the nodes in [`Phase::Stopped`].
    fn can_stop(&self) -> bool {
        let terms = "/spec/template/spec/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms";
        let expressions = items(&self.agents, terms).flat_map(|term| items(term, "/matchExpressions"));
        expressions
            .flat_map(|expression| items(expression, "/values"))
            .any(|value| value.as_str() == Phase::Stopped.label())
    }

    pub(super) fn mounts_secret(&self, secret: &str) -> bool {
        items(&self.agents, "/spec/template/spec/volumes")
            .any(|volume| text(volume, "/secret/secretName") == Some(secret))
    }

    /// Returns the reasons why agents could not work with the nodes that have not moved.
    fn node_problems(&self, previous: &dyn Previous, nodes: &[Value]) -> Vec<String> {
        let mut variables = items(&self.agents, "/spec/template/spec/containers")
            .flat_map(|container| items(container, "/env"));
        let has_interface = variables.any(|variable| text(variable, "/name") == Some("TARTAN_INTERFACE"));
        let mut unknown = Vec::new();
        let mut on_other_uplink = Vec::new();
        for node in
            nodes.iter().filter(|node| phase(node) == Phase::Previous && is_ready(node) && is_linux(node))
        {
            let Some(address) = previous.underlay_address(node) else {
                unknown.push(name(node));
                continue;
            };
            let is_same = |it: &Value| {
                text(it, "/type") == Some("InternalIP") && text(it, "/address") == Some(&address.to_string())
            };
            if !has_interface && !items(node, "/status/addresses").any(is_same) {
                on_other_uplink.push(name(node));
            }
        }
        let mut problems = Vec::from_iter(previous.daemon_set().runs_beside_agents(nodes));
        if !unknown.is_empty() {
            problems.push(format!(
                "Tartan cannot reach nodes that lack the annotations of {previous}: {}",
                Names::of(unknown)
            ));
        }
        if !on_other_uplink.is_empty() {
            problems.push(format!(
                "install Tartan with --set interface=NAME, because {previous} does not use the InternalIP of these nodes: {}",
                Names::of(on_other_uplink)
            ));
        }
        problems
    }
}

/// Returns Tartan's network. Until the installer or an agent has created it, only the manifest describes it.
fn network(cluster: &Kubectl) -> Result<Network> {
    let stored = cluster
        .list(&["clusternetworks"])?
        .into_iter()
        .find(|it| text(it, "/metadata/name") == Some("default"));
    let object = match stored {
        Some(stored) => tartan_objects::apiserver::read(ObjectKind::ClusterNetwork, stored).ok(),
        None => {
            let config = cluster.get(&["configmap", "tartan", "--namespace", NAMESPACE])?;
            object::parse("network.yaml", text(&config, "/data/network.yaml").unwrap_or_default())?.pop()
        }
    };
    let Some(Object::ClusterNetwork(network)) = object else {
        bail!("the ClusterNetwork default is invalid")
    };
    Ok(network.resolve()?)
}

/// Returns the reasons why agents would not serve the network. They would report that only after the drain.
fn refusals(cluster: &Kubectl) -> Result<Vec<String>> {
    let stored = cluster.list(&["clusternetworks"])?;
    let conditions = stored.iter().flat_map(|network| items(network, "/status/conditions"));
    let refused =
        conditions.filter(|it| text(it, "/type") == Some("Accepted") && text(it, "/status") == Some("False"));
    let refused = refused
        .map(|it| format!("a ClusterNetwork is not accepted: {}", text(it, "/message").unwrap_or_default()));
    Ok(refused.collect())
}
