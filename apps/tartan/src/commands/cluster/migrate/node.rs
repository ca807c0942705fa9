//! The steps that move one node. Each can be repeated after an interruption.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tartan_api::rpc::{Failure, Request};
use tartan_api::verb::Status;
use tartan_model::{Attachment, Cidr};

use super::flannel::{ANNOTATIONS, Flannel, has_condition, is_disabled, is_linux, is_ready};
use crate::client::agent::Agent;
use crate::client::kubectl::{Kubectl, items, text};
use crate::commands::cluster::helper_pod::{Access, HelperPod, NAME_LABEL, wait};
use crate::commands::cluster::uninstall::DISABLED;
use crate::commands::previous_network::StepReport;
use crate::output::say;

/// Marks a Node whose migration has begun. Its value is [`UNCORDON`] unless a user had cordoned the node before.
const MARKER: &str = "tartan.dev/migration";
const UNCORDON: &str = "uncordon";
/// Maximum number of nodes that are pinged.
const MAX_PEERS: usize = 50;

/// A node that moves between the previous network and Tartan.
pub(super) struct NodeMove<'a> {
    pub(super) cluster: &'a Kubectl,
    /// The agents' DaemonSet.
    pub(super) agents: &'a Value,
    pub(super) flannel: &'a Flannel,
    pub(super) attachment: Attachment,
    pub(super) name: &'a str,
}

impl NodeMove<'_> {
    /// Returns the problems, visible through the Kubernetes API, that prevent migrating this node. Changes nothing.
    pub(super) fn problems(&self) -> Result<Vec<String>> {
        let node = self.node()?;
        let mut problems = Vec::new();
        if !is_linux(&node) {
            problems.push("Tartan runs only on Linux".into());
        }
        // An interrupted migration may leave a node without a network.
        if !is_ready(&node) && annotation(&node, MARKER).is_none() {
            problems.push("it is not ready".into());
        }
        let is_static = |pod: &&Value| annotation(pod, "kubernetes.io/config.mirror").is_some();
        for pod in self.attached_pods()?.iter().filter(is_static) {
            let (namespace, name) = name_of(pod);
            problems.push(format!("the static pod {namespace}/{name} uses the pod network; remove its manifest for the migration"));
        }
        problems.extend(self.run_drain("--dry-run=client").err().map(|failure| failure.message));
        Ok(problems)
    }

    /// Moves the node to Tartan, and returns what was removed.
    pub(super) fn migrate(&self, drain_timeout: &str) -> Result<Vec<String>> {
        let ranges: Vec<String> = self.flannel.ranges().iter().map(Cidr::to_string).collect();
        let ranges: Vec<&str> = ranges.iter().map(String::as_str).collect();
        let preset =
            if self.attachment == Attachment::Bridge { "--preset=flannel" } else { "--preset=canal" };
        self.report("checking the node");
        let found = self.step(Access::Host, &[&["inspect", preset], ranges.as_slice()].concat())?;
        let mut replaced = Vec::new();
        if found.is_in_use || is_disabled(&self.node()?) {
            self.drain(drain_timeout)?;
            self.step(Access::Host, &["pause"])?;
            // The second round finds pods that started just before the pause.
            replaced = [self.delete_attached_pods()?, self.delete_attached_pods()?].concat();
            self.report(&format!("replacing {} with Tartan's agent", self.flannel));
            self.cluster.run(&["label", "node", self.name, "tartan.dev/agent-"], &[])?;
        }
        let late = format!("the pod of {} has not stopped", self.flannel);
        wait(&late, || Ok(!self.pods()?.iter().any(|pod| self.flannel.owns(pod))))?;
        self.report(&format!("removing the links, routes, rules and files of {}", self.flannel));
        let removed = self.step(Access::Host, &[&["remove"], ranges.as_slice()].concat())?.objects;
        self.wait_until_healthy()?;
        self.verify(&replaced)?;
        self.remove_last_annotations()?;
        self.uncordon()?;
        if found.has_legacy_rules {
            self.report("warning: rules in iptables-legacy were neither checked nor removed; reboot this node, and check its pods");
        }
        Ok(removed)
    }

    /// Moves the node back to the previous network, and returns what was removed.
    pub(super) fn undo(&self, drain_timeout: &str) -> Result<Vec<String>> {
        let node = self.node()?;
        if is_disabled(&node) && annotation(&node, MARKER).is_none() {
            return self.verify(&[]).map(|()| Vec::new());
        }
        self.drain(drain_timeout)?;
        self.report(&format!("replacing Tartan's agent with {}", self.flannel));
        self.cluster.run(&["label", "node", self.name, "--overwrite", DISABLED], &[])?;
        // Wait until the agent has stopped. Before that, a new pod would still get its address from Tartan.
        wait("the agent has not stopped", || {
            Ok(self.cluster.agents()?.iter().all(|agent| agent.node != self.name))
        })?;
        // Once flannel's CNI configuration is installed, pods can be deleted without Tartan's agent.
        let late = format!("the pod of {} has not started", self.flannel);
        wait(&late, || {
            Ok(self.pods()?.iter().any(|pod| self.flannel.owns(pod) && has_condition(pod, "Initialized")))
        })?;
        let replaced = self.delete_attached_pods()?;
        let outcome = self.cluster.clean(self.agents, self.name)?;
        ensure!(outcome.failed.is_empty(), "Tartan was not removed completely: {:?}", outcome.failed);
        // Restart flannel's pod: flanneld failed while Tartan's VXLAN device existed. The new pod also replaces a paused CNI
        // configuration.
        self.delete(self.pods()?.iter().filter(|pod| self.flannel.owns(pod)))?;
        let late = format!("the pod of {} is not ready", self.flannel);
        wait(&late, || Ok(self.pods()?.iter().any(|pod| self.flannel.owns(pod) && is_ready(pod))))?;
        self.verify(&replaced)?;
        self.uncordon()?;
        Ok(outcome.removed)
    }

    fn drain(&self, timeout: &str) -> Result<()> {
        let node = self.node()?;
        if annotation(&node, MARKER).is_none() {
            let is_cordoned = node.pointer("/spec/unschedulable") == Some(&Value::Bool(true));
            let marker = format!("{MARKER}={}", if is_cordoned { "keep-cordoned" } else { UNCORDON });
            self.cluster.run(&["annotate", "node", self.name, &marker], &[])?;
        }
        self.report("draining");
        Ok(self.run_drain(&format!("--timeout={timeout}"))?)
    }

    fn run_drain(&self, flag: &str) -> Result<(), Failure> {
        let selector = format!("--pod-selector=app.kubernetes.io/name!={NAME_LABEL}");
        self.cluster
            .run(&["drain", self.name, "--ignore-daemonsets", "--delete-emptydir-data", &selector, flag], &[])
            .map(drop)
    }

    fn uncordon(&self) -> Result<()> {
        if annotation(&self.node()?, MARKER) == Some(UNCORDON) {
            self.cluster.run(&["uncordon", self.name], &[])?;
        }
        self.cluster.run(&["annotate", "node", self.name, &format!("{MARKER}-")], &[])?;
        Ok(())
    }

    /// Deletes the pods that remain in the pod network after a drain, and returns the UIDs of their owners.
    fn delete_attached_pods(&self) -> Result<Vec<Value>> {
        let pods = self.attached_pods()?;
        if !pods.is_empty() {
            self.report(&format!(
                "deleting {} that the drain has left",
                crate::input::prompt::pods(pods.len())
            ));
            self.delete(pods.iter())?;
        }
        Ok(pods.iter().filter_map(owner).cloned().collect())
    }

    fn delete<'a>(&self, pods: impl Iterator<Item = &'a Value>) -> Result<()> {
        let pods: Vec<&Value> = pods.collect();
        for (namespace, name) in pods.iter().map(|pod| name_of(pod)) {
            self.cluster.run(
                &["delete", "pod", name, "--namespace", namespace, "--wait=false", "--ignore-not-found"],
                &[],
            )?;
        }
        let is_deleted =
            |pod: &Value| pods.iter().any(|old| old.pointer("/metadata/uid") == pod.pointer("/metadata/uid"));
        Ok(wait("pods are still terminating", || Ok(!self.pods()?.iter().any(is_deleted)))?)
    }

    fn wait_until_healthy(&self) -> Result<()> {
        self.report("waiting for the agent");
        let mut reasons = String::new();
        let waited = wait("the agent is not healthy", || {
            let status = self
                .cluster
                .agent_pod(Some(self.name))
                .map_err(anyhow::Error::from)
                .and_then(|pod| Agent::Pod(pod).ask::<Status>(&Request::Status));
            reasons =
                status.as_ref().map_or_else(|error| format!("{error:#}"), |status| status.reasons.join("; "));
            Ok(status.is_ok_and(|status| status.healthy))
        });
        waited.context(reasons)
    }

    /// Checks that a new pod reaches the other nodes through the tunnel, and that the pods of these `owners` have started again.
    fn verify(&self, owners: &[Value]) -> Result<()> {
        let nodes = self.cluster.list(&["nodes"])?;
        let is_peer = |node: &&Value| {
            text(node, "/metadata/name") != Some(self.name) && is_ready(node) && is_linux(node)
        };
        let mut peers: Vec<&Value> = nodes.iter().filter(is_peer).collect();
        // Nodes of both networks must be among those that are pinged.
        peers.sort_by_key(|node| is_disabled(node));
        if peers.len() > MAX_PEERS {
            peers.drain(MAX_PEERS / 2..peers.len() - MAX_PEERS / 2);
        }
        // With both networks, the first address of a node's range belongs to its tunnel device.
        let ranges = peers
            .iter()
            .flat_map(|node| items(node, "/spec/podCIDRs"))
            .filter_map(|it| it.as_str()?.parse::<Cidr>().ok());
        let ranges = ranges.filter(|range| self.flannel.ranges().iter().any(|pool| pool.covers(range)));
        let targets: Vec<String> = ranges.map(|range| range.first().to_string()).collect();
        self.report(&format!("pinging {} addresses of other nodes from a new pod", targets.len()));
        let arguments: Vec<&str> = ["ping"].into_iter().chain(targets.iter().map(String::as_str)).collect();
        self.step(Access::PodNetwork, &arguments).with_context(|| {
            format!("a new pod does not reach all nodes; policies must allow ICMP from pods labeled app.kubernetes.io/name={NAME_LABEL}")
        })?;
        let is_waiting = |pod: &Value| {
            owner(pod).is_some_and(|it| owners.contains(it)) && text(pod, "/status/podIP").is_none()
        };
        Ok(wait("the pods of DaemonSets have not started again", || {
            Ok(!self.pods()?.iter().any(is_waiting))
        })?)
    }

    /// Removes flanneld's annotations from this node if it is the last to migrate. On the other nodes, the agents have taken
    /// over the annotations and remove them.
    fn remove_last_annotations(&self) -> Result<()> {
        if self.cluster.list(&["nodes"])?.iter().any(is_disabled) {
            return Ok(());
        }
        let written = [
            "backend-data",
            "backend-v6-data",
            "backend-type",
            "kube-subnet-manager",
            "public-ip",
            "public-ipv6",
        ];
        let removals = written.map(|name| format!("{ANNOTATIONS}{name}-"));
        let words: Vec<&str> =
            ["annotate", "node", self.name].into_iter().chain(removals.iter().map(String::as_str)).collect();
        self.cluster.run(&words, &[])?;
        Ok(())
    }

    /// Runs `tartan previous-network` on the node, and fails if it reports a problem.
    fn step(&self, access: Access, arguments: &[&str]) -> Result<StepReport> {
        let pod = HelperPod { agents: self.agents, node: self.name, purpose: "migrate", access };
        let report: StepReport = pod.run(self.cluster, &[&["previous-network"], arguments].concat())?;
        ensure!(report.problems.is_empty(), "{}", report.problems.join("; "));
        Ok(report)
    }

    fn node(&self) -> Result<Value, Failure> {
        self.cluster.get(&["node", self.name])
    }

    fn pods(&self) -> Result<Vec<Value>, Failure> {
        self.cluster.list(&[
            "pods",
            "--all-namespaces",
            &format!("--field-selector=spec.nodeName={}", self.name),
        ])
    }

    /// Returns the node's pods that have an address in the pod network.
    fn attached_pods(&self) -> Result<Vec<Value>, Failure> {
        let mut pods = self.pods()?;
        pods.retain(|pod| {
            pod.pointer("/spec/hostNetwork") != Some(&Value::Bool(true))
                && !matches!(text(pod, "/status/phase"), Some("Succeeded" | "Failed"))
                && text(pod, "/status/podIP").is_some()
        });
        Ok(pods)
    }

    fn report(&self, step: &str) {
        say(format_args!("node {}: {step}", self.name));
    }
}

fn annotation<'a>(object: &'a Value, name: &str) -> Option<&'a str> {
    object.pointer("/metadata/annotations")?.get(name)?.as_str()
}

fn owner(pod: &Value) -> Option<&Value> {
    pod.pointer("/metadata/ownerReferences/0/uid")
}

fn name_of(pod: &Value) -> (&str, &str) {
    (text(pod, "/metadata/namespace").unwrap_or_default(), text(pod, "/metadata/name").unwrap_or_default())
}
