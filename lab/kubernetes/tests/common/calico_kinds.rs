//! CRDs for the kinds that Calico creates by itself.

use serde_json::{Value, json};

pub(crate) const VERSION: &str = "crd.projectcalico.org/v1";

/// Returns the CRDs, which accept any content.
pub(crate) fn definitions() -> [Value; 6] {
    let group = VERSION.trim_end_matches("/v1");
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    ["IPAMBlock", "BlockAffinity", "IPAMHandle", "IPPool", "BGPConfiguration", "HostEndpoint"].map(|kind| {
        let plural = format!("{}s", kind.to_lowercase().replace("ity", "itie"));
        json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": format!("{plural}.{group}")},
            "spec": {"group": group, "scope": "Cluster", "names": {"kind": kind, "plural": plural}, "versions": [version]},
        })
    })
}

pub(crate) fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

/// Returns the objects that calico-node 3.32 creates in a kubeadm cluster, also as a part of Canal.
pub(crate) fn default_objects(vxlan_mode: &str) -> [Value; 2] {
    let pool = json!({
        "allowedUses": ["Workload", "Tunnel"], "assignmentMode": "Automatic", "blockSize": 26, "cidr": "10.244.0.0/16",
        "ipipMode": "Never", "natOutgoing": true, "nodeSelector": "all()", "vxlanMode": vxlan_mode,
    });
    let bgp = json!({"logSeverityScreen": "Info", "serviceLoadBalancerAggregation": "Enabled"});
    [object("IPPool", "default-ipv4-ippool", &pool), object("BGPConfiguration", "default", &bgp)]
}
