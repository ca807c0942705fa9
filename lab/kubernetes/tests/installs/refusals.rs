//! Tests of requests that a cluster may reject: server-side apply, pods that violate Pod Security, and `kubectl exec`.

use serde_json::json;
use tartan_kubernetes::{NAMESPACE, Options, feed};
use tartan_scenarios::wait_until;

use crate::common::{Shared, WAIT_TIMEOUT};

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn status_explains_agents_that_cannot_start_or_cannot_be_asked() {
    let Some(cluster) = Shared::bare(Options::default()) else { return };
    cluster.installed(&[]);
    let mut server_side = cluster.control().kubectl(&["apply", "--server-side", "--filename=-"]);
    feed(&mut server_side, &cluster.manifest(&[]).unwrap()).unwrap();
    let reasons = |node: &str| cluster.json(&["tartan", "status"])[node]["reasons"].to_string();

    cluster.ok(&[
        "label",
        "namespace",
        NAMESPACE,
        "--overwrite",
        "pod-security.kubernetes.io/enforce=baseline",
    ]);
    cluster.replace_agent("n1");
    wait_until("status names Pod Security", WAIT_TIMEOUT, || reasons("n1").contains("violates PodSecurity"));

    let exec = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CONNECT"], "resources": ["pods/exec"]});
    let object = |kind: &str, spec| json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": "no-exec"}, "spec": spec});
    let policy =
        json!({"matchConstraints": {"resourceRules": [exec]}, "validations": [{"expression": "false"}]});
    cluster.apply(&object("ValidatingAdmissionPolicy", policy).to_string()).unwrap();
    let binding = json!({"policyName": "no-exec", "validationActions": ["Deny"]});
    cluster.apply(&object("ValidatingAdmissionPolicyBinding", binding).to_string()).unwrap();
    wait_until("status falls back to the NodeState", WAIT_TIMEOUT, || {
        reasons("n2").contains("last reported Ready=True")
    });
}
