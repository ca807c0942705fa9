//! The checks before a move. They use only the Kubernetes API, and change nothing.

use anyhow::Result;
use serde_json::Value;
use tartan_model::{Cidr, Names};
use tartan_objects::apiserver::migration::Phase;

use super::installation::Installation;
use super::node::{MARKER, Node};
use super::objects::{annotation, is_linux, is_ready, name, phase};
use super::policies;
use super::previous::{Findings, Previous};
use super::workloads::Workloads;
use crate::client::kubectl::{Kubectl, items};
use crate::commands::cluster::helper_pod::{Access, HelperPod};
use crate::input::usage::Usage;

/// The cluster whose nodes are about to move.
pub(super) struct Readiness<'a> {
    pub(super) cluster: &'a Kubectl,
    pub(super) previous: &'a dyn Previous,
    pub(super) tartan: Option<&'a Installation>,
    pub(super) is_undo: bool,
}

impl Readiness<'_> {
    /// Checks the cluster, and these nodes.
    pub(super) fn check(&self, nodes: &[String]) -> Result<Findings> {
        let mut findings = Findings::default();
        let workloads = Workloads::read(self.cluster)?;
        self.previous.check(self.cluster, &mut findings)?;
        if !self.is_undo {
            self.check_service_ranges(&mut findings)?;
        }
        if findings.problems.is_empty()
            && let Some(tartan) = self.tartan
        {
            tartan.check(self.cluster, self.previous, self.is_undo, &mut findings)?;
        }
        if !self.is_undo {
            self.previous.daemon_set().check(&workloads, &mut findings);
            let others = Names::of(workloads.all("Node").filter(|node| !is_linux(node)).map(name));
            if others.count() > 0 {
                findings
                    .warnings
                    .push(format!("Tartan runs only on Linux, so these nodes cannot move: {others}"));
            }
            let selected = ["Namespace", "Pod", "Service"].into_iter().flat_map(|kind| workloads.all(kind));
            policies::check(&policies::list(self.cluster)?, selected, self.tartan, &mut findings);
        }
        for node in nodes {
            let Findings { problems, warnings } = self.check_node(node, &workloads)?;
            findings.problems.extend(problems.iter().map(|problem| format!("node {node}: {problem}")));
            findings.warnings.extend(warnings.iter().map(|warning| format!("node {node}: {warning}")));
        }
        Ok(findings)
    }

    /// Reports an overlap of the pods' and the Services' ranges, which agents would refuse only after the drain.
    fn check_service_ranges(&self, findings: &mut Findings) -> Result<()> {
        let previous = self.previous;
        // Servers before Kubernetes 1.33 lack the kind, and agents then do not check it either.
        let objects = self.cluster.list_all("servicecidrs")?;
        let ranges = objects.iter().flat_map(|object| items(object, "/spec/cidrs"));
        for services in ranges.filter_map(|range| range.as_str()?.parse::<Cidr>().ok()) {
            if previous.ranges().iter().any(|pool| pool.overlaps(&services)) {
                findings.problems.push(format!(
                    "the pods' range overlaps the Services' range {services}, which Tartan does not allow; first narrow the range of {previous}"
                ));
            }
        }
        Ok(())
    }

    pub(super) fn check_node(&self, node: &str, workloads: &Workloads) -> Result<Findings> {
        let Some(object) = workloads.all("Node").find(|object| name(object) == node) else {
            return Err(Usage(format!("there is no node {node}; `kubectl get nodes` lists them")).into());
        };
        let mut findings = Findings::default();
        if !is_linux(object) {
            findings.problems.push("Tartan runs only on Linux".into());
        }
        // Nothing may keep an interrupted move from continuing.
        if annotation(object, MARKER).is_some() || self.has_arrived(object) {
            return Ok(findings);
        }
        if !is_ready(object) {
            findings.problems.push("it is not ready".into());
        }
        workloads.check(node, &mut findings);
        // The drain would repeat some of those problems, with advice about its own flags.
        if findings.problems.is_empty()
            && let Err(failure) = (Node { cluster: self.cluster, name: node }).run_drain("--dry-run=client")
        {
            findings.problems.push(failure.message);
        }
        if let Err(error) = self.previous.check_room(self.cluster, object) {
            findings.problems.push(format!("{error:#}"));
        }
        if let Some(Installation { agents, .. }) = self.tartan
            && let Err(failure) = (HelperPod { agents, node, purpose: "check", access: Access::Host })
                .check_admission(self.cluster)
        {
            findings
                .problems
                .push(format!("the API server refuses the pods that move the node: {}", failure.message));
        }
        Ok(findings)
    }

    /// Returns true if the node needs no drain. A node with an agent needs one if its pods still use the previous plugin.
    fn has_arrived(&self, object: &Value) -> bool {
        let Some(tartan) = self.tartan else { return false };
        if self.is_undo {
            return phase(object) == Phase::Previous;
        }
        let node = Node { cluster: self.cluster, name: name(object) };
        phase(object) == Phase::Done && node.check_health(&tartan.agents).is_ok()
    }
}
