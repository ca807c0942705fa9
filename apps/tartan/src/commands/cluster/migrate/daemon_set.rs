//! The DaemonSet that runs the previous network.

use std::fmt;

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};
use tartan_model::Names;
use tartan_objects::apiserver::migration::{PHASE_LABEL, Phase};

use super::objects::{full_name, is_linux, is_on, is_ready, name, namespace, owner, phase};
use super::previous::Findings;
use super::workloads::Workloads;
use crate::client::kubectl::{Kubectl, items, text};
use crate::commands::cluster::uninstall::{DISABLED, runs_by_label};
use crate::output::say;

/// A DaemonSet, with the ConfigMaps that it can refer to.
pub(super) struct DaemonSet {
    pub(super) object: Value,
    pub(super) config_maps: Vec<Value>,
}

impl DaemonSet {
    /// Finds the DaemonSet that runs a certain container on Linux.
    pub(super) fn find(cluster: &Kubectl, is_daemon: impl Fn(&Value) -> bool) -> Result<Option<DaemonSet>> {
        let mut sets = cluster.list_all("daemonsets")?;
        sets.retain(|set| {
            items(set, "/spec/template/spec/containers").any(&is_daemon)
                && text(set, "/spec/template/spec/nodeSelector/kubernetes.io~1os") != Some("windows")
        });
        // Old manifests have one DaemonSet for each architecture.
        if sets.len() > 1 {
            sets.retain(|set| {
                set.pointer("/status/desiredNumberScheduled") != Some(&json!(0)) || runs_by_label(set)
            });
        }
        ensure!(
            sets.len() < 2,
            "several DaemonSets run a pod network: {}; migrate by hand (docs/guides/moving-from-flannel.md)",
            Names::of(sets.iter().map(full_name))
        );
        let Some(object) = sets.pop() else { return Ok(None) };
        let config_maps = cluster.list(&["configmaps", "--namespace", namespace(&object)])?;
        Ok(Some(DaemonSet { object, config_maps }))
    }

    /// Returns the containers, followed by the init containers.
    pub(super) fn containers(&self) -> impl Iterator<Item = &Value> {
        items(&self.object, "/spec/template/spec/containers")
            .chain(items(&self.object, "/spec/template/spec/initContainers"))
    }

    pub(super) fn has_container(&self, name: &str) -> bool {
        self.containers().any(|container| text(container, "/name") == Some(name))
    }

    pub(super) fn config_map(&self, wanted: &str) -> Option<&Value> {
        self.config_maps.iter().find(|map| name(map) == wanted)
    }

    /// Returns the value of an environment variable in the first container that sets it. Like Felix, it ignores the name's case.
    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        let in_map = |reference: &Value, key: &str| {
            self.config_map(text(reference, "/name")?)?.get("data")?.get(key)?.as_str()
        };
        let mut variables = self.containers().flat_map(|container| items(container, "/env"));
        let Some(variable) =
            variables.find(|it| text(it, "/name").is_some_and(|it| it.eq_ignore_ascii_case(name)))
        else {
            let mut sources = self.containers().flat_map(|container| items(container, "/envFrom"));
            return sources
                .find_map(|source| in_map(source.get("configMapRef")?, &name.to_ascii_uppercase()));
        };
        match variable.pointer("/valueFrom/configMapKeyRef") {
            Some(reference) => in_map(reference, text(reference, "/key")?),
            None => text(variable, "/value"),
        }
    }

    /// Reports what would make a move fail after it has changed the cluster.
    pub(super) fn check(&self, workloads: &Workloads, findings: &mut Findings) {
        for key in ["FELIX_FAILSAFEINBOUNDHOSTPORTS", "FELIX_FAILSAFEOUTBOUNDHOSTPORTS"] {
            if self.variable(key).is_some() {
                findings.problems.push(format!(
                    "{self} sets {key}, but Tartan reads failsafe ports only from FelixConfigurations; move the setting there"
                ));
            }
        }
        if self.is_restricted() {
            return;
        }
        let is_stuck = |pod: &&Value| {
            owner(pod) == text(&self.object, "/metadata/uid")
                && !is_ready(pod)
                && workloads.all("Node").any(|node| is_on(pod, name(node)) && is_ready(node))
        };
        let stuck = Names::of(workloads.all("Pod").filter(is_stuck).map(full_name));
        if stuck.count() > 0 {
            findings
                .problems
                .push(format!("the first move restarts the pods of {self}, but some are not ready: {stuck}"));
        }
    }

    /// Returns true if the DaemonSet runs only where Tartan is disabled.
    pub(super) fn is_restricted(&self) -> bool {
        runs_by_label(&self.object)
    }

    /// Returns a message if the DaemonSet also runs on nodes that have an agent.
    pub(super) fn runs_beside_agents(&self, nodes: &[Value]) -> Option<String> {
        let enabled = nodes
            .iter()
            .filter(|node| !self.is_restricted() && is_linux(node) && phase(node) != Phase::Previous);
        let names = Names::of(enabled.map(name));
        (names.count() > 0).then(|| {
            format!("both networks run on {names}. If these nodes have already moved, restore the nodeSelector {DISABLED} of {self}, and \
                 migrate them again. Otherwise run `kubectl tartan uninstall --node NODE` for each")
        })
    }

    /// Restricts the DaemonSet to the nodes where Tartan is disabled, and waits for its new pods.
    pub(super) fn restrict(&self, cluster: &Kubectl, nodes: &[Value]) -> Result<()> {
        // An earlier run may have been interrupted while it waited.
        let is_updated = self.object.pointer("/status/updatedNumberScheduled")
            == self.object.pointer("/status/desiredNumberScheduled");
        if self.is_restricted() && (is_updated || nodes.iter().any(|node| phase(node) != Phase::Previous)) {
            return Ok(());
        }
        if let Some(problem) = self.runs_beside_agents(nodes) {
            bail!(problem);
        }
        let namespace = namespace(&self.object);
        let name = name(&self.object);
        say(format_args!("restricting {self} to nodes with the label {DISABLED}"));
        let patch =
            json!({"spec": {"template": {"spec": {"nodeSelector": {PHASE_LABEL: Phase::Previous.label()}}}}})
                .to_string();
        cluster.run(&["patch", "daemonset", name, "--namespace", namespace, "--patch", &patch], &[])?;
        let down = nodes.iter().filter(|node| is_linux(node) && !is_ready(node));
        let down = Names::of(down.filter_map(|node| text(node, "/metadata/name")));
        if down.count() > 0 {
            say(format_args!(
                "not waiting for the new pods of {self}, because some nodes are not ready: {down}"
            ));
        } else if text(&self.object, "/spec/updateStrategy/type") != Some("OnDelete") {
            say(format_args!(
                "waiting for its new pods; see `kubectl --namespace {namespace} rollout status daemonset {name}`"
            ));
            cluster.run(
                &["rollout", "status", "daemonset", name, "--namespace", namespace, "--timeout=30m"],
                &[],
            )?;
        }
        Ok(())
    }
}

impl fmt::Display for DaemonSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the DaemonSet {}", full_name(&self.object))
    }
}
