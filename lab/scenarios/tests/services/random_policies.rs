//! Generates policies for pods and nodes that distinguish the legs of a connection through a Service.

use serde_json::{Value, json};
use tartan_scenarios::SeededRng;

use crate::testbed::{NODE_PORT, PORT};

/// The nodes' subnets, single nodes, the pods' pools, the outside host, and the servers behind it.
const RANGES: [&str; 11] = [
    "172.30.0.0/16",
    "172.30.0.1/32",
    "172.30.0.3/32",
    "fd00:30::/64",
    "fd00:30::2/128",
    "10.244.0.0/16",
    "fd00:10:244::/56",
    "192.0.2.0/24",
    "2001:db8:ffff::/64",
    "198.18.0.0/15",
    "2001:db8:100::/64",
];
const APPS: [&str; 3] = ["web1", "web2", "client"];

pub(crate) struct Generator(pub(crate) SeededRng);

fn object(version: &str, kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": version, "kind": kind, "metadata": {"name": name, "labels": {"kind": kind}}, "spec": spec})
}

pub(crate) fn calico(kind: &str, name: &str, spec: &Value) -> Value {
    object("projectcalico.org/v3", kind, name, spec)
}

impl Generator {
    /// The number of different objects.
    pub(crate) const OBJECTS: u64 = 9;

    pub(crate) fn object(&mut self, number: u64) -> Value {
        match number {
            0 => {
                calico("GlobalNetworkSet", "set", &json!({"nets": [self.pick(&RANGES), self.pick(&RANGES)]}))
            }
            1 => self.kubernetes_policy(),
            2 => self.cluster_policy(),
            3 => self.pod_policy(),
            4 => self.host_policy("local", json!({})),
            5 => self.host_policy("forward", json!({"applyOnForward": true})),
            6 => self.host_policy("early", json!({"applyOnForward": true, "preDNAT": true})),
            7 => self.service("web1", NODE_PORT),
            _ => self.service("web2", NODE_PORT + 1),
        }
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.0.below(all.len() as u64) as usize].clone()
    }

    fn pods(&mut self) -> Value {
        json!({"matchLabels": {"app": self.pick(&APPS)}})
    }

    fn service(&mut self, app: &str, node_port: u16) -> Value {
        let sources = [vec![], vec![], vec![self.pick(&RANGES)]];
        let spec = json!({"type": "LoadBalancer", "selector": {"app": app}, "ipFamilyPolicy": "RequireDualStack",
            "loadBalancerSourceRanges": self.pick(&sources),
            "externalTrafficPolicy": self.pick(&["Cluster", "Cluster", "Local"]), "ports": [{"port": PORT, "nodePort": node_port}]});
        object("v1", "Service", app, &spec)
    }

    fn kubernetes_policy(&mut self) -> Value {
        let pods = [json!({}), self.pods()];
        let peers = json!([{"podSelector": self.pick(&pods)}, {"ipBlock": {"cidr": self.pick(&RANGES)}}]);
        let types = [self.pick(&["Ingress", "Ingress", "Egress"])];
        let spec = json!({"podSelector": self.pods(), "policyTypes": types, "ingress": [{"from": peers}], "egress": [{"to": peers}]});
        object("networking.k8s.io/v1", "NetworkPolicy", "kubernetes", &spec)
    }

    fn cluster_policy(&mut self) -> Value {
        let peers =
            [json!({"networks": [self.pick(&RANGES)]}), json!({"nodes": {}}), json!({"namespaces": {}})];
        let rule = json!({"action": self.pick(&["Accept", "Deny", "Pass"]), "to": [self.pick(&peers)]});
        let subject = json!({"pods": {"namespaceSelector": {}, "podSelector": self.pods()}});
        let spec = json!({"tier": self.pick(&["Admin", "Baseline"]), "priority": 1, "subject": subject, "egress": [rule]});
        object("policy.networking.k8s.io/v1alpha2", "ClusterNetworkPolicy", "cluster", &spec)
    }

    fn rule(&mut self, end: &str) -> Value {
        let peers = [
            json!({"nets": [self.pick(&RANGES)]}),
            json!({"nets": [self.pick(&RANGES)]}),
            json!({"selector": format!("app == '{}'", self.pick(&APPS))}),
            json!({"selector": format!("kind == '{}'", self.pick(&["GlobalNetworkSet", "HostEndpoint"]))}),
        ];
        let mut rule = json!({"action": self.pick(&["Allow", "Deny", "Deny"]), "protocol": "TCP", end: self.pick(&peers)});
        let ports = [vec![PORT], vec![NODE_PORT], vec![PORT, NODE_PORT, NODE_PORT + 1]];
        rule["destination"]["ports"] = self.pick(&ports).into();
        rule
    }

    fn pod_policy(&mut self) -> Value {
        let by_name = json!({"action": "Allow", "destination": {"domains": [self.pick(&["h1.a.test", "*.b.test", "*"])]}});
        let last = json!({"action": self.pick(&["Allow", "Pass", "Deny"])});
        let spec = json!({"order": self.pick(&[1, 2000]), "selector": format!("app == '{}'", self.pick(&APPS)),
            "ingress": [self.rule("source"), {"action": "Allow"}], "egress": [self.rule("destination"), by_name, last]});
        calico("GlobalNetworkPolicy", "pods", &spec)
    }

    fn host_policy(&mut self, name: &str, mut spec: Value) -> Value {
        spec["order"] = self.0.below(10).into();
        spec["selector"] =
            self.pick(&["kind == 'HostEndpoint'", "node == 'n1'", "node == 'n2'", "node == 'n3'"]).into();
        let ends = ["source", "destination"].map(|usual| self.pick(&[usual, "source", "destination"]));
        if spec["preDNAT"] == true {
            spec["ingress"] = json!([self.rule(ends[0])]);
        } else {
            spec["ingress"] = json!([self.rule(ends[0]), {"action": "Allow"}]);
            spec["egress"] = json!([self.rule(ends[1]), {"action": "Allow"}]);
        }
        calico("GlobalNetworkPolicy", name, &spec)
    }
}
