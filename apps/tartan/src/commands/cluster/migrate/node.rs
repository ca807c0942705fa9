//! The operations on one Kubernetes node from which a move is built. Each can be repeated.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tartan_api::rpc::{Failure, Request};
use tartan_api::verb::Status;
use tartan_model::{Code, Names};
use tartan_objects::apiserver::migration::{PHASE_LABEL, Phase};

use super::objects::{annotation, full_name, is_attached, is_ready, is_true, name, namespace, owner};
use crate::client::agent::Agent;
use crate::client::kubectl::{Kubectl, text};
use crate::commands::cluster::helper_pod::{NAME_LABEL, describe};
use crate::commands::cluster::wait::wait_for;
use crate::output::say;

/// Marks a Node whose migration has begun. Its value is [`UNCORDON`] unless a user had cordoned the node before.
pub(super) const MARKER: &str = "tartan.dev/migration";
const UNCORDON: &str = "uncordon";
/// The conditions about objects that had no effect with the previous network either.
const INHERITED: [Code; 1] = [Code::BgpObjectsWithoutEffect];

/// A handle to a node.
#[derive(Clone, Copy)]
pub(super) struct Node<'a> {
    pub(super) cluster: &'a Kubectl,
    pub(super) name: &'a str,
}

impl Node<'_> {
    pub(super) fn object(&self) -> Result<Value, Failure> {
        self.cluster.get(&["node", self.name])
    }

    pub(super) fn report(&self, step: &str) {
        say(format_args!("node {}: {step}", self.name));
    }

    /// Sets or removes an annotation.
    pub(super) fn annotate(&self, key: &str, value: Option<&str>) -> Result<()> {
        self.change("annotate", key, value)
    }

    pub(super) fn set_phase(&self, phase: Phase) -> Result<()> {
        self.change("label", PHASE_LABEL, phase.label())
    }

    /// Retries, because a webhook that the drain has evicted may also check Nodes.
    fn change(&self, verb: &str, key: &str, value: Option<&str>) -> Result<()> {
        let change = value.map_or_else(|| format!("{key}-"), |value| format!("{key}={value}"));
        let words = [verb, "node", self.name, "--overwrite", &change];
        wait_for(self.name, "the API server to accept a change", || {
            Ok(self.cluster.run(&words, &[]).map(drop)?)
        })
    }

    pub(super) fn drain(&self, timeout: &str) -> Result<()> {
        let node = self.object()?;
        if annotation(&node, MARKER).is_none() {
            self.annotate(
                MARKER,
                Some(if is_true(&node, "/spec/unschedulable") { "keep-cordoned" } else { UNCORDON }),
            )?;
        }
        self.report(&format!(
            "draining, which waits up to {timeout} for pods to end, and for their disruption budgets"
        ));
        Ok(self.run_drain(&format!("--timeout={timeout}"))?)
    }

    pub(super) fn run_drain(&self, flag: &str) -> Result<(), Failure> {
        let selector = format!("--pod-selector=app.kubernetes.io/name!={NAME_LABEL}");
        self.cluster
            .run(&["drain", self.name, "--ignore-daemonsets", "--delete-emptydir-data", &selector, flag], &[])
            .map(drop)
    }

    /// Uncordons the node, unless a user had cordoned it.
    pub(super) fn uncordon(&self) -> Result<()> {
        if annotation(&self.object()?, MARKER) == Some(UNCORDON) {
            self.cluster.run(&["uncordon", self.name], &[])?;
        }
        Ok(())
    }

    /// Deletes the pods that remain in the pod network after a drain, and returns the UIDs of their owners.
    pub(super) fn delete_attached_pods(&self) -> Result<Vec<String>> {
        let mut owners = Vec::new();
        let mut empty_rounds = 0;
        wait_for(self.name, "pods to end", || {
            let mut pods = self.pods()?;
            pods.retain(is_attached);
            for pod in pods.iter().filter(|pod| pod.pointer("/metadata/deletionTimestamp").is_none()) {
                self.cluster.run(
                    &[
                        "delete",
                        "pod",
                        name(pod),
                        "--namespace",
                        namespace(pod),
                        "--wait=false",
                        "--ignore-not-found",
                    ],
                    &[],
                )?;
                owners.extend(owner(pod).map(String::from));
            }
            ensure!(pods.is_empty(), "{}", Names::of(pods.iter().map(full_name)));
            empty_rounds += 1;
            ensure!(empty_rounds > 1, "a pod may have started just before the pause");
            Ok(())
        })?;
        Ok(owners)
    }

    /// Waits until the new pods of these owners have their addresses.
    pub(super) fn wait_for_replacements(&self, owners: &[String]) -> Result<()> {
        wait_for(self.name, "the pod of a DaemonSet to start again", || {
            for pod in self.pods()?.iter().filter(|pod| owners.iter().any(|it| owner(pod) == Some(it))) {
                ensure!(
                    text(pod, "/status/podIP").is_some() || text(pod, "/status/phase") != Some("Pending"),
                    describe(pod)
                );
            }
            Ok(())
        })
    }

    pub(super) fn wait_until_stopped(&self, daemon_set: &Value) -> Result<()> {
        wait_for(self.name, &format!("the pod of {} to stop", full_name(daemon_set)), || {
            match self.pod_of(daemon_set)? {
                Some(pod) => anyhow::bail!(describe(&pod)),
                None => Ok(()),
            }
        })
    }

    pub(super) fn wait_until_ready(&self, daemon_set: &Value) -> Result<()> {
        wait_for(self.name, &format!("the pod of {} to be ready", full_name(daemon_set)), || {
            let pod = self.expect_pod(daemon_set)?;
            ensure!(is_ready(&pod), describe(&pod));
            Ok(())
        })
    }

    /// Fails unless the agent runs, and is at least as healthy as the previous network was.
    pub(super) fn check_health(&self, agents: &Value) -> Result<()> {
        let pod = self.expect_pod(agents)?;
        let agent = self.cluster.agent_pod(Some(self.name)).ok().with_context(|| describe(&pod))?;
        let Status { mut reasons, conditions, .. } = Agent::Pod(agent).ask(&Request::Status)?;
        for inherited in
            conditions.iter().filter(|row| INHERITED.map(Code::as_str).contains(&row.code.as_str()))
        {
            reasons.retain(|reason| *reason != inherited.message);
        }
        ensure!(reasons.is_empty(), reasons.join("; "));
        Ok(())
    }

    fn expect_pod(&self, daemon_set: &Value) -> Result<Value> {
        self.pod_of(daemon_set)?.with_context(|| {
            format!(
                "its pod does not exist; see `kubectl --namespace {} describe daemonset {}`",
                namespace(daemon_set),
                name(daemon_set)
            )
        })
    }

    fn pod_of(&self, daemon_set: &Value) -> Result<Option<Value>> {
        Ok(self.pods()?.into_iter().find(|pod| owner(pod) == text(daemon_set, "/metadata/uid")))
    }

    fn pods(&self) -> Result<Vec<Value>, Failure> {
        self.cluster.list(&[
            "pods",
            "--all-namespaces",
            &format!("--field-selector=spec.nodeName={}", self.name),
        ])
    }
}
