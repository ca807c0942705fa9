//! The order of the steps that move one node.
//!
//! The Node's label records the [`Phase`], so either direction can continue from wherever the command was interrupted. Between
//! any two steps, the node has working routes to all pods: an API server on it may need them to admit the next step's pod.

use anyhow::{Result, ensure};
use tartan_api::conflist::FILE;
use tartan_api::verb::Uninstalled;
use tartan_model::{Attachment, Cidr, Family};
use tartan_objects::apiserver::migration::Phase;

use super::installation::Installation;
use super::node::{MARKER, Node};
use super::objects::{annotation, phase};
use super::previous::Previous;
use super::reach::{REACHED, Reach};
use crate::commands::cluster::helper_pod::{Access, HelperPod};
use crate::commands::cluster::wait::wait_for;
use crate::commands::previous_network::StepReport;

/// A node that moves between the previous network and Tartan.
pub(super) struct NodeMove<'a> {
    pub(super) node: Node<'a>,
    pub(super) tartan: &'a Installation,
    pub(super) previous: &'a dyn Previous,
    pub(super) drain_timeout: &'a str,
}

impl NodeMove<'_> {
    /// Moves the node to Tartan, and returns what was removed.
    pub(super) fn migrate(&self) -> Result<Vec<String>> {
        let NodeMove { node, tartan, previous, .. } = *self;
        let mut reached = phase(&node.object()?);
        let mut replaced = Vec::new();
        // The previous network may have returned to a moved node, if a tool has reverted its nodeSelector.
        if matches!(reached, Phase::Previous | Phase::Done)
            && (self.inspect()?.is_in_use || reached == Phase::Previous)
        {
            node.drain(self.drain_timeout)?;
            node.report("refusing new pods, and deleting those that the drain has left");
            self.change(&["pause".into()])?;
            replaced = node.delete_attached_pods()?;
        }
        if reached == Phase::Previous {
            node.report(&format!("stopping {previous}"));
            node.set_phase(Phase::Stopped)?;
            reached = Phase::Stopped;
        }
        node.wait_until_stopped(&previous.daemon_set().object)?;
        let mut removed = if reached == Phase::Done { Vec::new() } else { self.take_over(reached)? };
        node.report(&format!("removing the last leftovers of {previous}"));
        removed.extend(self.step(&self.with_ranges("remove"))?.objects);
        wait_for(node.name, "a healthy agent", || node.check_health(&tartan.agents))?;
        node.set_phase(Phase::Done)?;
        self.complete(&replaced)?;
        Ok(removed)
    }

    /// Checks what only a pod on the node can see.
    fn inspect(&self) -> Result<StepReport> {
        self.node.report("checking the node");
        let network = &self.tartan.network;
        let preset = match network.attachment {
            _ if network.bgp.is_some() => "calico",
            Attachment::Bridge => "flannel",
            Attachment::Routed => "canal",
        };
        let mut words = self.with_ranges("inspect");
        words.push(format!("--preset={preset}"));
        if self.previous.bird_ranges().is_some() {
            words.push("--bird".into());
        }
        let found = self.step(&words)?;
        if found.has_legacy_rules {
            self.node.report("warning: rules in iptables-legacy are neither checked nor removed; reboot this node after its move, and check its pods");
        }
        for plugin in &found.chained_plugins {
            self.node.report(&format!(
                "warning: new pods will start without the CNI plugin {plugin}, until it is added to {FILE}"
            ));
        }
        let object = self.node.object()?;
        if phase(&object) == Phase::Previous && annotation(&object, MARKER).is_none() {
            self.reach().record()?;
        }
        Ok(found)
    }

    /// Starts the agent. A pod that already runs removes the previous tunnel as soon as the agent needs its place, even if this
    /// command has ended.
    fn take_over(&self, reached: Phase) -> Result<Vec<String>> {
        let NodeMove { node, tartan, previous, .. } = *self;
        let pod = self.take_over_pod();
        node.report("starting the agent");
        if reached == Phase::Stopped {
            node.wait_until_stopped(&tartan.agents)?;
        }
        if reached == Phase::Stopped || !pod.has_started(node.cluster) {
            pod.create(node.cluster, &command(&self.with_ranges("take-over")))?;
            pod.wait_until_started(node.cluster)?;
        }
        node.set_phase(Phase::Moving)?;
        node.report(&format!("waiting for the agent to replace the links, routes and rules of {previous}"));
        wait_for(node.name, "a healthy agent", || {
            // If the pod has failed, its log has the cause.
            if pod.has_started(node.cluster) { node.check_health(&tartan.agents) } else { Ok(()) }
        })?;
        Ok(pod.finish::<StepReport>(node.cluster)?.objects)
    }

    /// Moves the node back to the previous network, and returns what was removed.
    pub(super) fn undo(&self) -> Result<Vec<String>> {
        let NodeMove { node, previous, .. } = *self;
        let object = node.object()?;
        let mut replaced = Vec::new();
        match phase(&object) {
            Phase::Previous if annotation(&object, MARKER).is_none() => {
                self.reach().verify()?;
                node.annotate(REACHED, None)?;
                return Ok(Vec::new());
            }
            // The move may have stopped because an evicted webhook fits on no other node.
            Phase::Previous => node.uncordon()?,
            Phase::Stopped => replaced = self.hand_back()?,
            Phase::Moving | Phase::Done => {
                self.stop_agent()?;
                replaced = self.hand_back()?;
            }
        }
        node.report(&format!("waiting for {previous}"));
        node.wait_until_ready(&previous.daemon_set().object)?;
        node.report("removing Tartan, and admitting pods again");
        self.change(&["resume".into()])?;
        let uninstall = ["uninstall", "--yes", "--keep-forwarding", "--output=json"];
        let outcome: Uninstalled = self.pod("migrate", Access::Agent).run(node.cluster, &uninstall)?;
        ensure!(
            outcome.failed.is_empty(),
            "Tartan was not removed completely: {}",
            outcome.failed.join("; ")
        );
        node.cluster.forget(node.name)?;
        self.complete(&replaced)?;
        Ok(outcome.removed)
    }

    fn stop_agent(&self) -> Result<()> {
        let NodeMove { node, previous, .. } = *self;
        // An undo must also work if Tartan does not.
        if annotation(&node.object()?, REACHED).is_none()
            && node.check_health(&self.tartan.agents).is_ok()
            && let Err(error) = self.reach().record()
        {
            node.report(&format!("warning: {error:#}"));
        }
        node.drain(self.drain_timeout)?;
        // If all nodes had moved, this makes the agents describe their nodes to the previous network again.
        node.set_phase(Phase::Moving)?;
        node.report("stopping the agent");
        wait_for(node.name, &format!("the agents to describe their nodes to {previous}"), || {
            let is_described = previous.underlay_address(&node.object()?).is_some();
            ensure!(
                is_described || node.cluster.agent_pod(Some(node.name)).is_err(),
                "this Node lacks the annotations"
            );
            previous.check_records(node.cluster)
        })?;
        node.set_phase(Phase::Stopped)
    }

    /// Gives the node's tunnels and routes to the previous network, and starts it. Returns the owners of the deleted pods.
    fn hand_back(&self) -> Result<Vec<String>> {
        let NodeMove { node, tartan, previous, .. } = *self;
        node.wait_until_stopped(&tartan.agents)?;
        node.wait_until_stopped(&previous.daemon_set().object)?;
        // From here on, the other agents reach the node by the previous network's annotations.
        node.cluster.forget(node.name)?;
        self.take_over_pod().delete(node.cluster)?;
        node.report(&format!("refusing new pods, and handing the links and routes to {previous}"));
        let mut words = self.with_ranges("hand-back");
        for family in Family::ALL {
            let own = tartan_paths::vxlan_device(tartan.network.vxlan.vni, family);
            words.extend(previous.tunnel_name(family).map(|name| format!("--tunnel={own}={name}")));
        }
        words.extend(
            previous.bird_ranges().into_iter().flatten().map(|range| format!("--bird-range={range}")),
        );
        self.change(&words)?;
        node.report("deleting the pods that the drain has left");
        let replaced = node.delete_attached_pods()?;
        node.set_phase(Phase::Previous)?;
        Ok(replaced)
    }

    /// Verifies the node's new network, and returns the node to service. `replaced` are the owners of the deleted pods.
    fn complete(&self, replaced: &[String]) -> Result<()> {
        let node = self.node;
        self.reach().verify()?;
        node.wait_for_replacements(replaced)?;
        node.report("returning the node to service");
        wait_for(node.name, "the release of its old addresses", || {
            self.previous.release_addresses(node.cluster, node.name)
        })?;
        node.uncordon()?;
        node.annotate(REACHED, None)?;
        node.annotate(MARKER, None)
    }

    fn with_ranges(&self, step: &str) -> Vec<String> {
        [step.into()].into_iter().chain(self.previous.ranges().iter().map(Cidr::to_string)).collect()
    }

    /// Runs a step on the node, and fails if it reports a problem.
    fn step(&self, words: &[String]) -> Result<StepReport> {
        let report: StepReport = self.pod("migrate", Access::Host).run(self.node.cluster, &command(words))?;
        ensure!(report.problems.is_empty(), report.problems.join("; "));
        Ok(report)
    }

    /// Runs a step that has nothing to report.
    fn change(&self, words: &[String]) -> Result<()> {
        self.pod("migrate", Access::Host).run_without_output(self.node.cluster, &command(words))
    }

    fn reach(&self) -> Reach<'_> {
        Reach { node: self.node, previous: self.previous, pod: self.pod("migrate", Access::PodNetwork) }
    }

    fn take_over_pod(&self) -> HelperPod<'_> {
        self.pod("take-over", Access::Host)
    }

    fn pod(&self, purpose: &'static str, access: Access) -> HelperPod<'_> {
        HelperPod { agents: &self.tartan.agents, node: self.node.name, purpose, access }
    }
}

fn command(words: &[String]) -> Vec<&str> {
    ["previous-network"].into_iter().chain(words.iter().map(String::as_str)).collect()
}
