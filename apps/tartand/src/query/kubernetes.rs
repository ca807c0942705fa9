//! What people should know of a node in Kubernetes, and what to do where other clusters have other commands.

use tartan_decide::query;
use tartan_model::PodName;

use crate::cluster::names;
use crate::query::{Report, View};

impl View<'_> {
    fn is_in_kubernetes(&self) -> bool {
        self.cluster.kind() == "kubernetes"
    }

    /// How to create a network where there is none.
    pub(super) fn way_to_network(&self) -> &'static str {
        if self.is_in_kubernetes() {
            r"create that of the manifest: kubectl --namespace tartan-system get configmap tartan --output=jsonpath='{.data.network\.yaml}' | kubectl create --filename=-"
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

    /// Pools in which kube-proxy may not expect pods. It then takes them for clients outside of the cluster (`--cluster-cidr`), and
    /// gives their packets to Services the node's address.
    pub(super) fn pools_beside_pod_cidrs(&self) -> impl Iterator<Item = Report> {
        let pairs = query::unused_pod_cidrs(self.state.world()).into_iter();
        pairs.map(|(given, pool)| {
            let message = format!(
                "pods get addresses of {pool}, but the cluster gives this node's pods {given} (podCIDRs): kube-proxy may hide \
                 who calls a Service, so that policies refuse it; set `pools` to the range of the whole cluster: kubectl edit \
                 clusternetwork default"
            );
            Report::new("PoolOutsidePodCidrs", message)
        })
    }

    /// Pods that run without an interface. Only their runtime could have another one made, and does not know that it is gone.
    pub(super) fn pods_without_interface(&self) -> Option<Report> {
        let pods: Vec<&PodName> = query::pods_without_interface(self.state.world()).collect();
        let message = format!(
            "pods run without Tartan's network, since it was removed under them or they are older than it: {}; replace them: \
             kubectl delete pod --namespace NAMESPACE POD",
            names(pods.iter().copied())
        );
        (!pods.is_empty()).then_some(Report { code: "PodWithoutInterface", message, count: pods.len() })
    }
}
