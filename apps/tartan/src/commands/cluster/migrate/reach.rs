//! Checks that a new pod on a moved node reaches what a new pod reached before the move.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Result, ensure};
use serde_json::Value;
use tartan_model::Names;

use super::node::Node;
use super::objects::{annotation, is_attached, is_linux, is_on, is_ready, name, phase, pod_addresses};
use super::previous::Previous;
use crate::client::kubectl::NAMESPACE;
use crate::commands::cluster::helper_pod::{HelperPod, NAME_LABEL};
use crate::commands::previous_network::StepReport;

/// The annotation of a moving Node that lists the addresses which answered before the move.
pub(super) const REACHED: &str = "tartan.dev/migration-reached";
/// Maximum number of nodes that are pinged.
const MAX_PEERS: usize = 50;
/// Maximum number of pods that are pinged on a node without a tunnel address.
const MAX_PODS: usize = 3;
/// How long a working network may take to answer.
const BASELINE_SECONDS: u32 = 5;
/// How long other nodes may take to learn of a move.
const VERIFY_SECONDS: u32 = 60;

/// The pings from one node.
pub(super) struct Reach<'a> {
    pub(super) node: Node<'a>,
    pub(super) previous: &'a dyn Previous,
    pub(super) pod: HelperPod<'a>,
}

impl Reach<'_> {
    /// Records which addresses answer. Policies may silence some, but without any the move could not be verified.
    pub(super) fn record(&self) -> Result<()> {
        let targets = self.targets()?;
        let silent = self.ping(&targets, BASELINE_SECONDS)?;
        check_any_answer(&targets, &silent)?;
        let reached: Vec<String> = targets.difference(&silent).map(IpAddr::to_string).collect();
        self.node.annotate(REACHED, Some(&reached.join(",")))
    }

    pub(super) fn verify(&self) -> Result<()> {
        let object = self.node.object()?;
        let reached: BTreeSet<IpAddr> = annotation(&object, REACHED)
            .unwrap_or_default()
            .split(',')
            .filter_map(|it| it.parse().ok())
            .collect();
        let mut targets = self.targets()?;
        let has_baseline = !targets.is_disjoint(&reached);
        if has_baseline {
            targets = &targets & &reached;
        }
        self.node.report(&format!("pinging {} addresses on other nodes from a new pod", targets.len()));
        let mut silent = self.ping(&targets, VERIFY_SECONDS)?;
        if silent.is_empty() {
            return Ok(());
        }
        // Pods and nodes may have ended meanwhile.
        targets = &targets & &self.targets()?;
        silent = &silent & &targets;
        check_any_answer(&targets, &silent)?;
        if !silent.is_empty() {
            let silent = Names::of(silent);
            ensure!(!has_baseline, "a new pod no longer reaches {silent}");
            self.node.report(&format!(
                "warning: a new pod does not reach {silent}; check whether a policy denies that"
            ));
        }
        Ok(())
    }

    fn targets(&self) -> Result<BTreeSet<IpAddr>> {
        let mut peers = self.node.cluster.list(&["nodes"])?;
        peers.retain(|peer| name(peer) != self.node.name && is_ready(peer) && is_linux(peer));
        // Nodes of both networks must be among those that are pinged.
        peers.sort_by_key(phase);
        if peers.len() > MAX_PEERS {
            peers.drain(MAX_PEERS / 2..peers.len() - MAX_PEERS / 2);
        }
        let mut targets: BTreeSet<IpAddr> =
            peers.iter().flat_map(|peer| self.previous.tunnel_addresses(peer)).collect();
        peers.retain(|peer| self.previous.tunnel_addresses(peer).is_empty());
        targets.extend(peers.iter().filter_map(|peer| self.previous.underlay_address(peer)));
        if !peers.is_empty() {
            let pods = self.node.cluster.list_all("pods")?;
            for peer in &peers {
                let is_target = |pod: &&Value| is_on(pod, name(peer)) && is_attached(pod) && is_ready(pod);
                targets.extend(pods.iter().filter(is_target).take(MAX_PODS).flat_map(pod_addresses));
            }
        }
        Ok(targets)
    }

    /// Returns the targets that do not answer.
    fn ping(&self, targets: &BTreeSet<IpAddr>, seconds: u32) -> Result<BTreeSet<IpAddr>> {
        let mut words = vec!["previous-network".into(), "ping".into(), format!("--seconds={seconds}")];
        words.extend(targets.iter().map(IpAddr::to_string));
        let report: StepReport =
            self.pod.run(self.node.cluster, &Vec::from_iter(words.iter().map(String::as_str)))?;
        Ok(report.silent)
    }
}

fn check_any_answer(targets: &BTreeSet<IpAddr>, silent: &BTreeSet<IpAddr>) -> Result<()> {
    ensure!(
        targets.is_empty() || silent != targets,
        "a new pod reaches no other node ({}); policies must allow ICMP from the pods in {NAMESPACE} that are labeled \
         app.kubernetes.io/name={NAME_LABEL}",
        Names::of(silent)
    );
    Ok(())
}
