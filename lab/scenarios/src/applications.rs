//! Generates the manifests of a cluster in which each application has a policy for both directions.

use std::fmt::Write;

use serde_json::{Value, json};

/// The size of the cluster.
#[derive(Debug, Clone, Copy)]
pub struct Applications {
    pub count: usize,
    pub pods: usize,
}

impl Applications {
    /// Returns the pods and policies. Each application has three clients and three servers. `edit` changes a policy by number.
    pub fn manifests(self, edit: impl Fn(usize, &mut Value)) -> String {
        let namespace = |app: usize| format!("team{}", app / 10);
        let labels = |app: usize| json!({"app": format!("app{app}")});
        let peer = |app: usize| {
            let app = app % self.count;
            let by_name = json!({"kubernetes.io/metadata.name": namespace(app)});
            json!({"namespaceSelector": {"matchLabels": by_name}, "podSelector": {"matchLabels": labels(app)}})
        };
        let mut text = String::new();
        for app in 0..self.count {
            let clients = [1, 7, 31].map(|step| peer(app + self.count - step));
            let servers = [1, 7, 31].map(|step| peer(app + step));
            let mut policy = json!({
                "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
                "metadata": {"name": format!("app{app}"), "namespace": namespace(app)},
                "spec": {
                    "podSelector": {"matchLabels": labels(app)},
                    "ingress": [{"from": clients, "ports": [{"port": 80}]}],
                    "egress": [{"to": servers, "ports": [{"port": 80}]}, {"ports": [{"protocol": "UDP", "port": 53}]}],
                },
            });
            edit(app, &mut policy);
            writeln!(text, "---\n{policy}").expect("a string takes any text");
        }
        for pod in 0..self.pods {
            let app = pod % self.count;
            let metadata = json!({"name": format!("app{app}-{pod}"), "namespace": namespace(app), "labels": labels(app)});
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata});
            writeln!(text, "---\n{pod}").expect("a string takes any text");
        }
        text
    }
}
