//! Reports how a node's move affects the cluster's workloads, and how they can stop it.

use anyhow::Result;
use serde_json::Value;
use tartan_model::Names;

use super::objects::{
    annotation, full_name, is_attached, is_on, is_ready, is_true, label, name, namespace, owner, selects,
};
use super::previous::Findings;
use crate::client::kubectl::{Kubectl, items, text};
use crate::commands::cluster::helper_pod::NAME_LABEL;

const KINDS: &str = "nodes,namespaces,pods,services,poddisruptionbudgets,validatingwebhookconfigurations,mutatingwebhookconfigurations";
/// The annotations by which pods get particular addresses from Calico.
const ADDRESS_REQUESTS: [&str; 3] = ["ipAddrs", "ipAddrsNoIpam", "floatingIPs"];

/// The cluster's objects of all [`KINDS`].
pub(super) struct Workloads(Vec<Value>);

impl Workloads {
    pub(super) fn read(cluster: &Kubectl) -> Result<Workloads> {
        Ok(Workloads(cluster.list(&[KINDS, "--all-namespaces"])?))
    }

    pub(super) fn all(&self, kind: &'static str) -> impl Iterator<Item = &Value> {
        self.0.iter().filter(move |object| text(object, "/kind") == Some(kind))
    }

    pub(super) fn check(&self, node: &str, findings: &mut Findings) {
        let pods: Vec<&Value> = self.all("Pod").filter(|pod| is_on(pod, node)).collect();
        for pod in pods.iter().filter(|pod| is_attached(pod)) {
            let name = full_name(pod);
            if annotation(pod, "kubernetes.io/config.mirror").is_some() {
                findings.problems.push(format!(
                    "the static pod {name} uses the pod network; remove its manifest for the migration"
                ));
            } else if owner(pod).is_none() && label(pod, "app.kubernetes.io/name") != Some(NAME_LABEL) {
                findings
                    .problems
                    .push(format!("no controller would replace the pod {name}; delete it first"));
            }
            if ADDRESS_REQUESTS
                .iter()
                .any(|key| annotation(pod, &format!("cni.projectcalico.org/{key}")).is_some())
            {
                findings.warnings.push(format!("pod {name} requests an address, and may not get it again; see docs/guides/moving-from-calico.md#limits"));
            }
        }
        for budget in self.all("PodDisruptionBudget") {
            let is_covered = |pod: &&Value| {
                namespace(pod) == namespace(budget)
                    && is_evicted(pod)
                    && budget.pointer("/spec/selector").is_some_and(|it| selects(Some(it), pod))
            };
            if budget.pointer("/status/disruptionsAllowed").is_none_or(|count| count == 0)
                && pods.iter().any(is_covered)
            {
                findings.warnings.push(format!(
                    "the PodDisruptionBudget {} allows no eviction now, so the drain will wait for it",
                    full_name(budget)
                ));
            }
        }
        let configurations =
            self.all("ValidatingWebhookConfiguration").chain(self.all("MutatingWebhookConfiguration"));
        for webhook in configurations.flat_map(|configuration| items(configuration, "/webhooks")) {
            self.check_webhook(webhook, node, findings);
        }
        let has_node_port =
            |service: &&Value| items(service, "/spec/ports").any(|port| port.get("nodePort").is_some());
        let services = Names::of(self.all("Service").filter(has_node_port).map(full_name));
        let ports = if services.count() == 0 {
            String::new()
        } else {
            format!("; take it out of load balancers that use the node ports of {services}")
        };
        findings.warnings.push(format!("its host network and node ports will reach no pod for up to 5 s, and their connections to pods may end{ports}"));
    }

    /// Reports a webhook that runs in the cluster, and without which the API server creates no pods.
    fn check_webhook(&self, webhook: &Value, node: &str, findings: &mut Findings) {
        let lists = |rule: &Value, pointer: &str, word: &str| {
            items(rule, pointer).any(|it| it == word || it == "*" || it == "*/*")
        };
        let is_for_pods = |rule: &Value| {
            lists(rule, "/apiGroups", "")
                && lists(rule, "/resources", "pods")
                && lists(rule, "/operations", "CREATE")
        };
        if text(webhook, "/failurePolicy") == Some("Ignore") || !items(webhook, "/rules").any(is_for_pods) {
            return;
        }
        let Some(servers) = self.servers_of(webhook) else { return };
        let title = format!("the pod admission webhook {}", text(webhook, "/name").unwrap_or_default());
        let Some(server) = servers.first() else {
            return findings
                .warnings
                .push(format!("{title} has no ready pod, so evicted pods may not be replaced"));
        };
        let survivors =
            servers.iter().filter(|pod| !is_on(pod, node) || !is_evicted(pod) && !is_attached(pod)).count();
        if survivors > 0 {
            return findings.warnings.push(format!(
                "{title} must stay available; {survivors} of its {} pods will keep running",
                servers.len()
            ));
        }
        let home = self.all("Namespace").find(|it| name(it) == namespace(server)).unwrap_or(&Value::Null);
        let blocks_itself =
            selects(webhook.get("namespaceSelector"), home) && selects(webhook.get("objectSelector"), server);
        let can_run_it = |other: &Value| {
            let tolerates = |taint: &Value| {
                text(taint, "/effect") == Some("PreferNoSchedule")
                    || items(server, "/spec/tolerations")
                        .any(|it| it.get("key").is_none_or(|key| Some(key) == taint.get("key")))
            };
            name(other) != node
                && is_ready(other)
                && !is_true(other, "/spec/unschedulable")
                && items(other, "/spec/taints").all(tolerates)
        };
        if blocks_itself || !self.all("Node").any(can_run_it) {
            findings.problems.push(format!(
                "{title} runs only here, and could not start again after the drain; run a replica on another node, or set its \
                 failurePolicy to Ignore"
            ));
        } else {
            findings.warnings.push(format!(
                "{title} runs only here, so it will admit no pod until it has started on another node"
            ));
        }
    }

    /// Returns the ready pods that serve a webhook, or `None` if it has no Service that selects pods.
    fn servers_of(&self, webhook: &Value) -> Option<Vec<&Value>> {
        let reference = webhook.pointer("/clientConfig/service")?;
        let wanted = format!("{}/{}", text(reference, "/namespace")?, text(reference, "/name")?);
        let Some(service) = self.all("Service").find(|service| full_name(service) == wanted) else {
            return Some(Vec::new());
        };
        let selector = service.pointer("/spec/selector")?.as_object()?;
        let serves = |pod: &&Value| {
            namespace(pod) == namespace(service)
                && is_ready(pod)
                && selector.iter().all(|(key, value)| label(pod, key) == value.as_str())
        };
        Some(self.all("Pod").filter(serves).collect())
    }
}

/// Returns true if a drain evicts the pod. Static pods belong to their Node.
fn is_evicted(pod: &Value) -> bool {
    !matches!(text(pod, "/metadata/ownerReferences/0/kind"), Some("DaemonSet" | "Node"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Checks the node `n1` in a cluster with a webhook that has a pod on each of `replicas`.
    fn check(nodes: &[&str], replicas: &[&str], exempts_itself: bool) -> Findings {
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let metadata = json!({"name": "hook", "namespace": "hook", "labels": {"app": "hook"}, "ownerReferences": [{"uid": "1"}]});
        let exempt = if exempts_itself { "hook" } else { "other" };
        let webhook = json!({
            "name": "w", "clientConfig": {"service": metadata},
            "namespaceSelector": {"matchExpressions": [{"key": "app", "operator": "NotIn", "values": [exempt]}]},
            "rules": [{"apiGroups": ["*"], "resources": ["pods"], "operations": ["CREATE"]}],
        });
        let mut objects = vec![
            json!({"kind": "MutatingWebhookConfiguration", "webhooks": [webhook]}),
            json!({"kind": "Namespace", "metadata": metadata}),
            json!({"kind": "Service", "metadata": metadata, "spec": {"selector": {"app": "hook"}}}),
            json!({"kind": "PodDisruptionBudget", "metadata": metadata, "spec": {"selector": {}}, "status": {"disruptionsAllowed": 0}}),
        ];
        objects.extend(
            nodes.iter().map(|node| json!({"kind": "Node", "metadata": {"name": node}, "status": ready})),
        );
        objects.extend(replicas.iter().map(
            |node| json!({"kind": "Pod", "metadata": metadata, "spec": {"nodeName": node}, "status": ready}),
        ));
        let mut findings = Findings::default();
        Workloads(objects).check("n1", &mut findings);
        findings
    }

    #[test]
    fn a_webhook_stops_the_move_only_if_it_could_not_restart() {
        let both = ["n1", "n2"];
        assert_eq!(check(&both, &both, false).problems.len(), 0);
        assert_eq!(check(&both, &["n1"], true).problems.len(), 0);
        assert_eq!(check(&both, &["n1"], false).problems.len(), 1);
        assert_eq!(check(&["n1"], &["n1"], true).problems.len(), 1);
    }

    #[test]
    fn an_exhausted_budget_is_reported_for_the_nodes_of_its_pods() {
        let is_reported = |replica| {
            check(&["n1", "n2"], &[replica], true).warnings.concat().contains("PodDisruptionBudget hook/hook")
        };
        assert_eq!(["n1", "n2"].map(is_reported), [true, false]);
    }
}
