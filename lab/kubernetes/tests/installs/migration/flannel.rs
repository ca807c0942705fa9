//! A manifest that simulates flannel with shell scripts. Only the reference CNI plugins `bridge`, `host-local` and `portmap`
//! are real.

use serde_json::{Value, json};
use tartan_kubernetes::PLAIN;

const INSTALL: &str = r#"set -e; PATH=/usr/bin; mkdir -p /opt/cni/bin /etc/cni/net.d; cd /opt/cni/bin
for name in bridge host-local portmap loopback; do cp /usr/lib/cni/$name new; mv new $name; done
printenv PLUGIN >new; chmod +x new; mv new flannel
printenv CONFLIST >/etc/cni/net.d/new; mv /etc/cni/net.d/new /etc/cni/net.d/10-flannel.conflist"#;

/// Returns the ConfigMap and the DaemonSet of the simulated flannel.
pub(super) fn manifest() -> Value {
    let conflist = json!({"name": "cbr0", "cniVersion": "0.3.1", "plugins": [
        {"type": "flannel", "delegate": {"hairpinMode": true, "isDefaultGateway": true}},
        {"type": "portmap", "capabilities": {"portMappings": true}},
    ]});
    let container = |name: &str, script: &str| {
        json!({
            "name": name,
            "image": PLAIN,
            "command": ["busybox", "chroot", "/host", "/bin/sh", "-c", script, "sh"],
            "args": ["--ip-masq"],
            "env": [
                {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
                {"name": "ADDRESS", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}},
                {"name": "PLUGIN", "value": include_str!("plugin.sh")},
                {"name": "CONFLIST", "value": conflist.to_string()},
            ],
            "securityContext": {"capabilities": {"add": ["NET_ADMIN", "NET_RAW"]}},
            "volumeMounts": [{"name": "host", "mountPath": "/host", "mountPropagation": "HostToContainer"}],
        })
    };
    let pod = json!({
        "hostNetwork": true,
        "tolerations": [{"operator": "Exists"}],
        "initContainers": [container("install-cni", INSTALL)],
        "containers": [container("kube-flannel", include_str!("flanneld.sh"))],
        "volumes": [{"name": "host", "hostPath": {"path": "/"}}, {"name": "config", "configMap": {"name": "kube-flannel-cfg"}}],
    });
    let (labels, metadata) =
        (json!({"app": "flannel"}), |name: &str| json!({"name": name, "namespace": "kube-system"}));
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata("kube-flannel-cfg"),
            "data": {"net-conf.json": r#"{"Network": "10.244.0.0/16", "Backend": {"Type": "vxlan"}}"#},
        },
        {
            "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata("kube-flannel-ds"),
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
        },
    ]})
}
