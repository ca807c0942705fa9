//! Tests the metrics endpoint on the nodes' addresses, which an unprivileged container serves as a proxy.

use crate::common::Shared;

/// kubectl flags for reaching the metrics endpoint of `n1`. Its certificate is not signed by a CA.
const SERVER: [&str; 2] = ["--server=https://172.30.0.2:8476", "--insecure-skip-tls-verify"];
/// Creates the service account `reader` and allows it to read the metrics. The account `default` gets no access.
const ACCOUNTS: &str = "
apiVersion: v1
kind: ServiceAccount
metadata: {name: reader, namespace: metrics}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: reader-of-metrics}
rules: [{nonResourceURLs: [/metrics], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: reader-of-metrics}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: reader-of-metrics}
subjects: [{kind: ServiceAccount, name: reader, namespace: metrics}]
";

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn metrics_are_served_only_to_authorized_accounts() {
    let Some(cluster) = Shared::find() else { return };
    let accounts = cluster.namespace("metrics");
    let install = |flags: &[&str]| {
        let flags = [&["--preset", "canal"][..], flags].concat();
        cluster.install(&flags).unwrap_or_else(|error| panic!("{error:#}"));
    };
    install(&["--set", "metrics=true"]);
    cluster.apply(ACCOUNTS).unwrap();
    let read = |account: &str| {
        let token = format!("--token={}", accounts.ok(&["create", "token", account]).trim());
        // Use an empty kubeconfig, so that kubectl does not send the administrator's certificate.
        let token = [token.as_str(), "--kubeconfig=/dev/null"];
        cluster.kubectl(&[&SERVER[..], &token, &["get", "--raw", "/metrics"]].concat())
    };
    let [allowed, refused] = ["reader", "default"].map(read);
    cluster.ok(&["delete", "clusterrole,clusterrolebinding", "reader-of-metrics"]);
    install(&[]);
    let metrics = allowed.unwrap_or_else(|error| panic!("{error:#}"));
    assert!(metrics.lines().any(|line| line.starts_with("tartan_")), "{metrics}");
    let why = refused.unwrap_err().to_string().to_lowercase();
    assert!(why.contains("forbidden"), "{why}");
}
