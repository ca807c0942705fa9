//! Manifests that simulate flannel, Canal and Calico with shell scripts. Only the reference CNI plugins are real.

use serde_json::{Value, json};
use tartan_kubernetes::PLAIN;

use crate::common::calico_kinds;

const INSTALL: &str = r#"set -e; PATH=/usr/bin; mkdir -p /opt/cni/bin /etc/cni/net.d; cd /opt/cni/bin; rm -f /run/calico/ready
for name in bridge ptp host-local portmap loopback; do cp /usr/lib/cni/$name new; mv new $name; done
printenv PLUGIN >new; chmod +x new; mv new "$PLUGIN_NAME"
printenv CONFLIST >/etc/cni/net.d/new; mv /etc/cni/net.d/new "/etc/cni/net.d/10-$PLUGIN_NAME.conflist""#;

/// A simulated pod network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StandIn {
    Flannel,
    Canal,
    Calico,
}

impl StandIn {
    pub(super) fn manifest(self) -> Vec<Value> {
        let flanneld = self.container("kube-flannel", include_str!("flanneld.sh"));
        let containers = match self {
            StandIn::Flannel => json!([flanneld]),
            StandIn::Canal => {
                json!([self.container("calico-node", "trap exit TERM; /bin/sleep infinity & wait"), flanneld])
            }
            StandIn::Calico => {
                let mut node = self.container("calico-node", include_str!("calico-node.sh"));
                node["readinessProbe"] = json!({"exec": {"command": ["busybox", "test", "-e", "/host/run/calico/ready"]}, "periodSeconds": 3});
                json!([node])
            }
        };
        let pod = json!({
            "hostNetwork": true,
            "tolerations": [{"operator": "Exists"}],
            // Without a grace period, the Pod disappears before its containers have ended.
            "terminationGracePeriodSeconds": if self == StandIn::Flannel { 30 } else { 0 },
            "initContainers": [self.container("install-cni", INSTALL)],
            "containers": containers,
            "volumes": [{"name": "host", "hostPath": {"path": "/"}}, {"name": "config", "configMap": {"name": "kube-flannel-cfg", "optional": true}}],
        });
        let labels = json!({"app": "previous"});
        let metadata = |name: &str| json!({"name": name, "namespace": "kube-system"});
        let mut objects = Vec::new();
        if self != StandIn::Flannel {
            objects.extend(calico_kinds::definitions());
            objects.extend(calico_kinds::default_objects(if self == StandIn::Calico {
                "Always"
            } else {
                "Never"
            }));
        }
        if self != StandIn::Calico {
            objects.push(json!({
                "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata("kube-flannel-cfg"),
                "data": {"net-conf.json": r#"{"Network": "10.244.0.0/16", "Backend": {"Type": "vxlan"}}"#},
            }));
        }
        objects.push(json!({
            "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata(&format!("{self:?}").to_lowercase()),
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
        }));
        objects
    }

    fn container(self, name: &str, script: &str) -> Value {
        let entry = match self {
            StandIn::Flannel => {
                json!({"type": "flannel", "delegate": {"hairpinMode": true, "isDefaultGateway": true}})
            }
            StandIn::Canal => {
                json!({"type": "calico", "ipam": {"type": "host-local", "subnet": "usePodCidr"}})
            }
            StandIn::Calico => json!({"type": "calico", "ipam": {"type": "calico-ipam"}}),
        };
        let (network, plugin) = match self {
            StandIn::Flannel => ("cbr0", include_str!("plugin.sh")),
            StandIn::Canal | StandIn::Calico => ("k8s-pod-network", include_str!("routed-plugin.sh")),
        };
        let portmap = json!({"type": "portmap", "capabilities": {"portMappings": true}});
        let conflist = json!({"name": network, "cniVersion": "0.3.1", "plugins": [entry, portmap]});
        json!({
            "name": name,
            "image": PLAIN,
            "command": ["busybox", "chroot", "/host", "/bin/sh", "-c", script, "sh"],
            "args": ["--ip-masq"],
            "env": [
                {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
                {"name": "ADDRESS", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}},
                {"name": "PLUGIN", "value": plugin},
                {"name": "PLUGIN_NAME", "value": entry["type"]},
                {"name": "CONFLIST", "value": conflist.to_string()},
                {"name": "DATASTORE_TYPE", "value": "kubernetes"},
                {"name": "CALICO_NETWORKING_BACKEND", "value": "vxlan"},
            ],
            "securityContext": {"capabilities": {"add": ["NET_ADMIN", "NET_RAW"]}},
            "volumeMounts": [{"name": "host", "mountPath": "/host", "mountPropagation": "HostToContainer"}],
        })
    }
}
