//! What people should know of a node in Kubernetes, and what to do where other clusters have other commands.

use std::time::Duration;

use serde_json::Value;
use tartan_decide::query;
use tartan_model::PodName;
use tartan_objects::network::Settings;

use crate::cluster::{Refusal, names};
use crate::query::{Report, View};

/// Maximum time until the kubelet reports that its runtime has found a new network configuration.
const RUNTIME_DELAY: Duration = Duration::from_secs(20);
/// The network that the manifest configures.
const NETWORK: &str = "default";

impl View<'_> {
    pub(super) fn is_in_kubernetes(&self) -> bool {
        self.cluster.kind() == "kubernetes"
    }

    /// How to create a network where there is none.
    pub(super) fn way_to_network(&self) -> &'static str {
        if self.is_in_kubernetes() {
            "create it from the manifest: kubectl --namespace tartan-system exec daemonset/tartan --container=tartand \
             -- tartan create-network --again /etc/tartan/network.yaml"
        } else {
            "create one: tartan init, or tartan apply -f FILE"
        }
    }

    /// Has a message about the uplink name the manifest's setting, where people write no configuration file.
    pub(super) fn with_uplink_setting(&self, mut report: Report) -> Report {
        if self.is_in_kubernetes() && matches!(report.code, "NoUplink" | "OtherDefaultRoute") {
            report.message = report.message.replace("interface = ", "tartan manifest --set interface=");
        }
        report
    }

    /// Returns why new pods get no network from Tartan, or not the one that users have written.
    pub(super) fn kubernetes_reasons(&self) -> Vec<Report> {
        let foreign = self.installation.foreign_config().map(|path| {
            let message = format!(
                "new pods get another network: the container runtime uses {}, which sorts before Tartan's file; remove it from \
                 this node, and replace the pods that started with it",
                path.display()
            );
            Report::new("ForeignCniConfig", message)
        });
        let missing = self.installation.missing_plugins().into_iter().map(|path| {
            let message = format!(
                "no pod can start: the CNI plugin {} is missing; delete this node's agent pod to install it again",
                path.display()
            );
            Report::new("CniPluginMissing", message)
        });
        let unwritten = self.installation.unwritten_config().map(|(path, error)| {
            let message = format!("no pod can start: cannot write {}: {error}", path.display());
            Report::new("CniConfigMissing", message)
        });
        let admission = self.cluster.admission();
        let networks = admission.refused().map(|(name, refusal, has_earlier)| {
            let effect = if has_earlier { "the last accepted version stays in effect" } else { "it is not used" };
            let message = || format!(
                "ClusterNetwork {name} is not accepted, so {effect}: {}; correct it: kubectl edit clusternetwork {name}",
                refusal.reason()
            );
            match refusal {
                Refusal::NotUnderstood(_) => Report::new("ObjectNotUnderstood", message()),
                Refusal::Conflict(_) => Report::new("ObjectNotAccepted", message()),
                Refusal::Held(reason) => Report::new("ChangeHeld", format!("ClusterNetwork {name} is held, because {reason}")),
            }
        });
        let pools = admission.refused_pools().map(|(name, conflict)| {
            Report::new("ObjectNotAccepted", format!("IPPool {name} is not accepted: {conflict}"))
        });
        foreign
            .into_iter()
            .chain(missing)
            .chain(unwritten)
            .chain(self.runtime_without_network(true))
            .chain(networks)
            .chain(pools)
            .collect()
    }

    /// Returns what users should know of the installation and of leftovers of other networks.
    pub(super) fn kubernetes_warnings(&self) -> Vec<Report> {
        let findings = self.cluster.findings();
        let mut reports: Vec<Report> = self.runtime_without_network(false).into_iter().collect();
        reports.extend(self.installation.missing_chained_plugins().iter().map(|path| {
            let message = format!(
                "Tartan's conflist refers to the CNI plugin {}, which is missing; no pod starts unless the runtime \
                 finds it elsewhere",
                path.display()
            );
            Report::new("CniPluginMissing", message)
        }));
        reports.extend(findings.unused_objects.iter().map(|reason| {
            Report::new(
                "UnusedObjectNotUnderstood",
                format!("{reason}; it has no effect, as no network uses BGP"),
            )
        }));
        reports.extend(findings.unavailable_api.iter().map(|name| {
            let message = format!(
                "Calico's API server is down, so its objects are read from crd.projectcalico.org; if it was removed: \
                 kubectl delete apiservice {name}"
            );
            Report::new("CalicoApiUnavailable", message)
        }));
        reports.extend(self.unapplied_settings());
        reports.extend(self.omitted_settings());
        reports.extend(query::pod_cidrs_without_pool(self.state.world()).into_iter().map(|range| {
            let message = format!(
                "pods get no {} address, although the cluster assigns this node {range} (podCIDRs); add the range of \
                 the whole cluster to `pools`: kubectl edit clusternetwork {NETWORK}",
                range.family()
            );
            Report::new("FamilyWithoutPool", message)
        }));
        reports.extend(self.pods_without_interface());
        reports.extend(self.pools_beside_pod_cidrs());
        reports
    }

    /// Reports that the runtime has no network although Tartan's configuration is written: either that it `has_lasted`, or that
    /// the kubelet may not have noticed the file yet.
    fn runtime_without_network(&self, has_lasted: bool) -> Option<Report> {
        let (error, since) = self.cluster.runtime_error()?;
        let age = self.installation.config_age()?.min(self.now.saturating_duration_since(*since));
        let directories = self.installation.directories().map(|path| path.display().to_string());
        let message = format!(
            "the container runtime has found no network ({error}); if this persists, it does not look in {}: set \
             cniConfDir and cniBinDir to its directories",
            directories.collect::<Vec<_>>().join(" and ")
        );
        ((age >= RUNTIME_DELAY) == has_lasted).then(|| Report::new("RuntimeWithoutNetwork", message))
    }

    /// Reports settings of the manifest that the network in force does not have.
    fn unapplied_settings(&self) -> Option<Report> {
        let admission = self.cluster.admission();
        // A version that is not accepted has a condition of its own.
        let in_force = admission.in_force(NETWORK).filter(|_| admission.refused().next().is_none())?;
        let missing = self.installation.settings().missing_in(in_force);
        let message = format!(
            "settings of the manifest or chart are not in effect: {}; if the network's values are correct, copy them \
             to the manifest or chart; otherwise restore the manifest's values: kubectl patch clusternetwork \
             {NETWORK} --type=merge --patch '{{\"spec\":{}}}'",
            missing.keys(),
            missing.to_spec()
        );
        (!missing.0.is_empty())
            .then_some(Report::new("ManifestNotApplied", message).counting(missing.0.len()))
    }

    /// Reports values that an earlier manifest has set, and that stay although the current one omits their keys.
    fn omitted_settings(&self) -> Option<Report> {
        let admission = self.cluster.admission();
        let current = Settings::of(&serde_json::to_value(admission.in_force(NETWORK)?).ok()?).0;
        let mut kept = admission.omitted(NETWORK)?.clone();
        kept.0.retain(|key, value| current.get(key) == Some(value));
        let reset = Settings(kept.0.keys().map(|key| (key.clone(), Value::Null)).collect());
        let message = format!(
            "the manifest or chart omits {}, and the network keeps the earlier values {}; add them there, or reset them: \
             kubectl patch clusternetwork {NETWORK} --type=merge --patch '{{\"spec\":{}}}'",
            kept.keys(),
            kept.to_spec(),
            reset.to_spec()
        );
        (!kept.0.is_empty()).then_some(Report::new("ManifestOmitsSettings", message).counting(kept.0.len()))
    }

    /// Pools in which kube-proxy may not expect pods. It then takes them for clients outside of the cluster (`--cluster-cidr`), and
    /// gives their packets to Services the node's address.
    fn pools_beside_pod_cidrs(&self) -> impl Iterator<Item = Report> {
        let pairs = query::unused_pod_cidrs(self.state.world()).into_iter();
        pairs.map(|(given, pool)| {
            let message = format!(
                "pods get addresses from {pool}, but the cluster assigns this node {given} (podCIDRs): kube-proxy may \
                 hide the client address of Service traffic, so that policies deny it; set `pools` to the range of \
                 the whole cluster: kubectl edit clusternetwork default"
            );
            Report::new("PoolOutsidePodCidrs", message)
        })
    }

    /// Pods that run without an interface. Only their runtime could have another one made, and does not know that it is gone.
    fn pods_without_interface(&self) -> Option<Report> {
        let pods: Vec<&PodName> = query::pods_without_interface(self.state.world()).collect();
        let message = format!(
            "pods run without Tartan's network, because it was removed while they ran or was installed after they \
             started: {}; replace them: kubectl delete pod --namespace NAMESPACE POD",
            names(pods.iter().copied())
        );
        (!pods.is_empty()).then_some(Report::new("PodWithoutInterface", message).counting(pods.len()))
    }
}
