//! Switches a cluster between kube-proxy and Tartan, with the steps of the guide.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tartan_kubernetes::RunningPod;
use tartan_scenarios::calls::{Load, get};
use tartan_scenarios::streams::{Kind, Stream};
use tartan_scenarios::{inside, wait_until};

use crate::common::{Shared, WAIT_TIMEOUT};

const NODE_PORT: u16 = 30_010;
/// The port of the first long-lived connection. Each such connection has its own port, which is the same on the Service and the
/// pod.
const FIRST_HELD: u16 = 7000;
const HELD: u16 = 12;

/// Returns the network namespace of the nodes' gateway, which is outside the cluster.
pub(crate) fn outside(cluster: &Shared) -> PathBuf {
    Path::new(tartan_kernel::netns::DIRECTORY).join(cluster.name().netns("wire"))
}

pub(crate) fn cluster_ips(cluster: &Shared, namespace: &str, name: &str) -> Vec<IpAddr> {
    let mut service = cluster.json(&["get", "service", name, "--namespace", namespace]);
    serde_json::from_value(service["spec"]["clusterIPs"].take()).unwrap()
}

/// Returns true if a node's kube-proxy has loaded its rules for both families.
fn has_synced(node: &Path) -> bool {
    let metrics = inside(node, || get(([127, 0, 0, 1], 10_249).into(), "/metrics")).unwrap_or_default().1;
    let is_sync = |line: &&str| line.starts_with("kubeproxy_sync_proxy_rules_last_timestamp_seconds");
    metrics.lines().filter(is_sync).filter(|line| !line.ends_with(" 0")).count() == 2
}

pub(crate) fn take_over(cluster: &Shared) {
    let nodes = ["control", "n1", "n2"];
    cluster.edit_network(&json!({"services": true}));
    nodes.iter().for_each(|node| drop(cluster.condition(node, "KubeProxyRunning")));
    assert!(cluster.kubectl(&["tartan", "remove-kube-proxy-rules"]).is_err(), "kube-proxy still runs");
    cluster.select_kube_proxy_nodes(&json!({"kube-proxy": "on"}));
    nodes.iter().for_each(|node| drop(cluster.condition(node, "KubeProxyRulesLeft")));
    cluster.ok(&["tartan", "remove-kube-proxy-rules"]);
    for node in cluster.all_nodes() {
        let rules = node.shell("nft list ruleset").unwrap();
        for name in ["KUBE-SERVICES", "KUBE-NODEPORTS", "KUBE-POSTROUTING", "KUBE-FORWARD", "kube-proxy"] {
            assert!(!rules.contains(name), "{} still has {name}", node.name());
        }
    }
    cluster.wait_until_healthy_cluster();
}

pub(crate) fn switch_to_kube_proxy(cluster: &Shared) {
    cluster.select_kube_proxy_nodes(&json!({"kube-proxy": null}));
    for node in cluster.all_nodes() {
        wait_until("kube-proxy has loaded its rules", WAIT_TIMEOUT, || has_synced(&node.netns()));
    }
    cluster.edit_network(&json!({"services": false}));
    for node in cluster.all_nodes() {
        wait_until("Tartan's table is gone", WAIT_TIMEOUT, || {
            !node.shell("nft list tables").unwrap().contains("tartan.services")
        });
    }
    cluster.wait_until_healthy_cluster();
}

/// Traffic to a Service that must not be interrupted: from a pod, from a node and from outside, in both IP families.
pub(crate) struct Traffic<'a> {
    server: &'a RunningPod,
    /// Each client's network namespace and the address that it connects to. The address's port is forwarded to the pod's
    /// responder.
    ways: Vec<(PathBuf, SocketAddr)>,
    held: Vec<Stream>,
}

impl<'a> Traffic<'a> {
    pub(crate) fn new(cluster: &Shared, client: &RunningPod, server: &'a RunningPod) -> Traffic<'a> {
        let (namespace, app) = (server.name.namespace.as_str(), server.name.name.as_str());
        let port = |offset: u16, port: u16| json!({"name": format!("p{port}"), "port": port, "nodePort": NODE_PORT + offset});
        let ports: Vec<Value> =
            (0..HELD).map(|it| port(1 + it, FIRST_HELD + it)).chain([port(0, 80)]).collect();
        let spec = json!({"type": "NodePort", "ipFamilyPolicy": "RequireDualStack", "selector": {"app": app}, "ports": ports});
        let metadata = json!({"name": "steady", "namespace": namespace});
        cluster
            .apply(
                &json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})
                    .to_string(),
            )
            .unwrap();
        let [n1, _] = cluster.nodes();
        let mut ways = Vec::new();
        for (address, node) in
            cluster_ips(cluster, namespace, "steady").into_iter().zip(cluster.addresses(&n1).unwrap())
        {
            ways.extend([client.netns.clone(), n1.netns()].map(|from| (from, SocketAddr::new(address, 80))));
            ways.push((outside(cluster), SocketAddr::new(node, NODE_PORT)));
        }
        for (from, to) in &ways {
            wait_until("the Service answers", WAIT_TIMEOUT, || {
                crate::common::ask(from, to.ip(), to.port()).is_some()
            });
        }
        Traffic { server, ways, held: Vec::new() }
    }

    /// Opens more long-lived connections, then runs `change` while continuously making new connections. Asserts that no
    /// connection fails, including the long-lived ones from earlier calls.
    pub(crate) fn assert_unbroken(&mut self, change: impl FnOnce()) {
        for (from, to) in &self.ways {
            let offset = self.held.len() as u16;
            let port = if to.port() == NODE_PORT { NODE_PORT + 1 + offset } else { FIRST_HELD + offset };
            let address = *self.server.addresses.iter().find(|it| it.is_ipv4() == to.is_ipv4()).unwrap();
            let (listen, target) =
                (SocketAddr::new(address, FIRST_HELD + offset), SocketAddr::new(to.ip(), port));
            self.held.push(Stream::through(Kind::Ask, from, target, &self.server.netns, listen));
        }
        let loads: Vec<Load> = self.ways.iter().map(|(from, to)| Load::start(from, *to)).collect();
        change();
        let broken: Vec<usize> = (0..self.held.len()).filter(|number| !self.held[*number].lives()).collect();
        let count = Load::assert_none_failed(loads);
        assert!(
            broken.is_empty(),
            "the held connections {broken:?} broke; they cycle through these paths: {:?}",
            self.ways
        );
        println!("none of {} held and {count} new connections broke", self.held.len());
    }
}
