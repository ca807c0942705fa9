//! `kubectl tartan uninstall`: removes Tartan from each node in turn, and then from the cluster.
//!
//! Stopping an agent leaves its node unchanged, because upgrades also stop the agent. So each node gets a pod that runs `tartan
//! uninstall` after the agent has stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tartan_api::rpc::{Failure, FailureCode, Request};
use tartan_api::verb::{EndpointRow, Uninstalled};
use tartan_model::Mac;
use tartan_objects::apiserver::migration::FLANNEL_PREFIX;

use super::helper_pod::{Access, HelperPod};
use super::wait::wait_for;
use crate::args::Uninstall;
use crate::client::fleet::Fleet;
use crate::client::kubectl::{Kubectl, NAMESPACE, text};
use crate::client::target::Shared;
use crate::commands::uninstall::confirmed;
use crate::input::usage::Usage;
use crate::output::table;
use crate::output::{Output, json, print, print_text, say};

/// The node label that keeps the agent off a node. The DaemonSet in the manifest excludes nodes with this label.
pub(super) const DISABLED: &str = "tartan.dev/agent=disabled";
/// The ClusterRole that lets agents write Calico's blocks during a migration, and its binding.
pub(super) const MIGRATION_ROLE: &str = "tartan-migration";

/// Uninstalls Tartan from the node given with `--node`. Without that flag, uninstalls it from all nodes and then deletes its
/// cluster resources.
///
/// # Errors
/// Fails if kubectl fails, or if a node does not answer in time.
pub(crate) fn uninstall(cluster: &Kubectl, shared: &Shared, args: &Uninstall) -> Result<ExitCode> {
    let agents = cluster.get(&["daemonset", "tartan", "--namespace", NAMESPACE]).map_err(missing)?;
    let nodes = shared.node.clone().map_or_else(|| cluster.nodes(), |node| Ok(BTreeSet::from([node])))?;
    let plan = cluster.plan(&nodes);
    if args.dry_run {
        match shared.output {
            Output::Json => print(&json(&plan)?)?,
            _ => print_text(&table::cluster_uninstall_plan(&plan))?,
        }
        return Ok(ExitCode::SUCCESS);
    }
    say(format_args!("{}", table::cluster_uninstall_plan(&plan).trim_end()));
    if !args.yes && !confirmed()? {
        return Err(Usage("not confirmed, so nothing was changed; answer yes, or add --yes".into()).into());
    }
    let mut outcomes = BTreeMap::new();
    for node in nodes {
        let outcome = cluster.clean(&agents, &node).with_context(|| format!("node {node}"))?;
        say(format_args!("node {node}: {} items removed", outcome.removed.len()));
        outcomes.insert(node, outcome);
    }
    let is_clean = outcomes.values().all(|outcome| outcome.failed.is_empty());
    if is_clean && shared.node.is_none() {
        cluster.remove_rest()?;
    }
    match shared.output {
        Output::Json => print(&json(&outcomes)?)?,
        _ => print_text(&table::cluster_uninstalled(&outcomes, &plan))?,
    }
    Ok(if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl Kubectl {
    /// Returns the nodes that have a running agent, or a NodeState from an earlier agent.
    fn nodes(&self) -> Result<BTreeSet<String>, Failure> {
        let states = self.list(&["nodestates"])?;
        let names = states.iter().filter_map(|state| text(state, "/metadata/name").map(str::to_owned));
        Ok(names.chain(self.agents()?.into_iter().map(|agent| agent.node)).collect())
    }

    /// Returns the pods that will lose their network, by node. The list is empty for a node whose agent does not answer.
    fn plan(&self, nodes: &BTreeSet<String>) -> BTreeMap<String, Vec<String>> {
        let answers = Fleet::of_cluster(self).ask(|agent| agent.ask::<Vec<EndpointRow>>(&Request::Endpoints));
        // Print the nodes that did not answer, because their pods are missing from the plan.
        answers.iter().for_each(|answers| drop(answers.check()));
        let mut pods: BTreeMap<String, Vec<String>> =
            nodes.iter().map(|node| (node.clone(), Vec::new())).collect();
        for (node, rows) in answers.into_iter().flat_map(|answers| answers.by_node) {
            if let Some(pods) = pods.get_mut(&node) {
                pods.extend(rows.iter().map(|row| row.pod.to_string()));
            }
        }
        pods
    }

    /// Stops a node's agent, uninstalls Tartan from the node, and deletes the node's Tartan objects from the API.
    fn clean(&self, agents: &Value, node: &str) -> Result<Uninstalled> {
        say(format_args!("node {node}: stopping the agent"));
        self.run(&["label", "node", node, "--overwrite", DISABLED], &[])?;
        wait_for(node, "the agent to stop", || {
            let has_stopped = self.agents()?.iter().all(|agent| agent.node != node);
            ensure!(
                has_stopped,
                "it still runs; if the machine no longer exists: kubectl delete node {node}"
            );
            Ok(())
        })?;
        say(format_args!("node {node}: removing Tartan"));
        let pod = HelperPod { agents, node, purpose: "uninstall", access: Access::Agent };
        let outcome: Uninstalled = pod.run(self, &["uninstall", "--yes", "--output=json"])?;
        if outcome.failed.is_empty() {
            let has_own_tunnel = self.has_described_itself_to_flannel(node)?;
            self.forget(node)?;
            // If a migration has left flannel's annotations, agents would now take the node for one of flannel's.
            if has_own_tunnel {
                self.run(&["annotate", "node", node, &format!("{FLANNEL_PREFIX}backend-type-")], &[])?;
            }
        }
        Ok(outcome)
    }

    /// Returns true if flannel's annotations on a Node are the agent's, and no DaemonSet is about to take them over.
    fn has_described_itself_to_flannel(&self, node: &str) -> Result<bool, Failure> {
        let named = format!("--field-selector=metadata.name={node}");
        let objects = self.list(&["nodestates,nodes", &named])?;
        let [state, object] = objects.as_slice() else { return Ok(false) };
        let Some(id) = text(state, "/spec/node/id").and_then(|id| id.parse().ok()) else { return Ok(false) };
        let annotations = object.pointer("/metadata/annotations").map(Value::to_string).unwrap_or_default();
        Ok(annotations.contains(&Mac::of_node(&id).to_string())
            && !self.list_all("daemonsets")?.iter().any(runs_by_label))
    }

    /// Deletes a node's NodeState, NodeEndpoints and AddressBlocks.
    pub(super) fn forget(&self, node: &str) -> Result<(), Failure> {
        self.run(&["delete", "nodestates,nodeendpoints", node, "--ignore-not-found"], &[])?;
        let blocks = self.list(&["addressblocks"])?;
        let blocks: Vec<&str> = blocks
            .iter()
            .filter(|block| text(block, "/spec/nodeName") == Some(node))
            .filter_map(|block| text(block, "/metadata/name"))
            .collect();
        if !blocks.is_empty() {
            self.run(&[["delete", "addressblocks", "--ignore-not-found"].as_slice(), &blocks].concat(), &[])?;
        }
        Ok(())
    }

    /// Deletes what the manifest created, except the CRDs: deleting those would also delete the ClusterNetworks.
    fn remove_rest(&self) -> Result<(), Failure> {
        say(format_args!("deleting the namespace {NAMESPACE} and the agents' RBAC permissions"));
        for role in
            ["tartan", "tartan-installer", "tartan-load-balancer", "tartan-change-feed", MIGRATION_ROLE]
        {
            self.run(&["delete", "clusterrolebinding,clusterrole", role, "--ignore-not-found"], &[])?;
        }
        super::admission::remove(self)?;
        let leases =
            ["delete", "rolebinding,role", "tartan", "--namespace=kube-node-lease", "--ignore-not-found"];
        self.run(&leases, &[])?;
        // Delete the DaemonSet before the labels, or the agents would start again. The labels must be removed, or they would
        // keep the agents of a later installation from starting.
        let agents = ["delete", "daemonset", "tartan", "--namespace", NAMESPACE, "--ignore-not-found"];
        self.run(&agents, &[])?;
        if self.list(&["daemonsets", "--all-namespaces"])?.iter().any(runs_by_label) {
            say(format_args!(
                "nodes keep the label {DISABLED}, because the DaemonSet of another network plugin selects nodes by that label"
            ));
        } else {
            self.run(&["label", "nodes", "--all", "tartan.dev/agent-"], &[])?;
        }
        let namespace = ["delete", "namespace", NAMESPACE, "--ignore-not-found", "--timeout=60s"];
        match self.run(&namespace, &[]) {
            // Before it deletes a namespace, Kubernetes asks every API service for its objects in that namespace.
            Err(failure) if failure.message.contains("timed out") => say(format_args!(
                "the namespace {NAMESPACE} will be deleted once all API services respond; some of them may run in pods that have lost their network; check with: kubectl get apiservices"
            )),
            outcome => drop(outcome?),
        }
        Ok(())
    }
}

/// Returns true if a DaemonSet selects its nodes by the label `tartan.dev/agent`, as flannel's or Calico's does during a
/// migration.
pub(super) fn runs_by_label(agents: &Value) -> bool {
    agents.pointer("/spec/template/spec/nodeSelector/tartan.dev~1agent").is_some()
}

/// Adds advice to the error for a missing DaemonSet. The cleanup pods are built from the DaemonSet, which `kubectl delete
/// --filename` may have removed.
fn missing(failure: Failure) -> Failure {
    if !failure.message.contains("(NotFound)") {
        return failure;
    }
    let message = "there is no DaemonSet tartan. If it was deleted, the nodes still have Tartan's interfaces and \
     files: to remove them, install it again (tartan manifest | kubectl apply -f -), then rerun this command";
    Failure { code: FailureCode::NotFound, message: message.into() }
}
