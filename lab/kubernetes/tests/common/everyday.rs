//! Checks the basic features of a cluster: ClusterIPs, NodePorts, host ports, DNS and webhooks.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tartan_kubernetes::{Node, PLAIN, RunningPod};
use tartan_scenarios::{Capture, wait_until};

use super::{Namespace, Shared, WAIT_TIMEOUT, ask, webhook};

const NAMESPACE: &str = "everyday";
const NODE_PORT: u16 = 30_081;
const HOST_PORT: u16 = 18_081;

/// The test workload: the pod `web` on `n2` with its Service, and the pod `client` on `n1`.
pub(crate) struct Everyday<'a> {
    cluster: &'a Shared,
    namespace: Namespace<'a>,
    web: RunningPod,
    client: RunningPod,
    service: Vec<IpAddr>,
}

impl Everyday<'_> {
    pub(crate) fn deploy(cluster: &Shared) -> Everyday<'_> {
        let namespace = cluster.namespace(NAMESPACE);
        cluster.apply(&objects().to_string()).unwrap();
        let client = namespace.pods(&["client@n1"]).remove(0);
        namespace.ok(&["wait", "pod", "web", "--for=condition=Ready", "--timeout=90s"]);
        let web = namespace.running("web");
        web.answer().unwrap();
        let hook = webhook::Webhook::new(NAMESPACE, "web");
        hook.serve(&web).unwrap();
        cluster.apply(&hook.configuration("configmaps", &[NAMESPACE]).to_string()).unwrap();
        let service = cluster.json(&["get", "service", "web", "--namespace", NAMESPACE])["spec"].take();
        let service = serde_json::from_value(service["clusterIPs"].clone()).unwrap();
        Everyday { cluster, namespace, web, client, service }
    }

    /// Runs all checks without a policy, and then with one.
    pub(crate) fn check(&self, is_encrypted: bool) {
        let is_open = || ask(&self.client.netns, self.web.addresses[0], 81).is_some();
        wait_until("no policy applies", WAIT_TIMEOUT, is_open);
        self.check_once(is_encrypted);
        let enforces = self.cluster.network()["preset"] != "flannel";
        if !enforces {
            self.cluster.edit_network(&json!({"policy": true}));
        }
        self.cluster.apply(&policy().to_string()).unwrap();
        wait_until("the policy applies", WAIT_TIMEOUT, || !is_open());
        self.check_once(is_encrypted);
        self.namespace.ok(&["delete", "networkpolicy", "all"]);
        if !enforces {
            self.cluster.edit_network(&json!({"policy": false}));
        }
    }

    fn check_once(&self, is_encrypted: bool) {
        let (nodes, outside) = (self.cluster.all_nodes(), self.outside());
        let capture = Capture::start(&self.cluster.name().netns("n2"), &["not tcp port 6443"]);
        let pods = [&self.client, &self.web].map(|pod| pod.netns.clone());
        let inside: Vec<PathBuf> = nodes.iter().map(Node::netns).chain(pods).collect();
        for from in &inside {
            self.service.iter().for_each(|address| self.wait_for_answer(from, *address, 80));
        }
        for from in [&outside, &nodes[1].netns(), &self.client.netns] {
            for node in &nodes {
                let addresses = self.cluster.addresses(node).unwrap();
                addresses.iter().for_each(|address| self.wait_for_answer(from, *address, NODE_PORT));
            }
            let addresses = self.cluster.addresses(&nodes[2]).unwrap();
            addresses.iter().for_each(|address| self.wait_for_answer(from, *address, HOST_PORT));
        }
        ["client", "web"]
            .into_iter()
            .for_each(|pod| self.cluster.wait_for_name(NAMESPACE, pod, &self.service));
        wait_until("the API server calls the webhook", WAIT_TIMEOUT, || {
            let create = ["--namespace", NAMESPACE, "create", "configmap", "any", "--dry-run=server"];
            self.cluster.kubectl(&create).is_err_and(|error| format!("{error:#}").contains(webhook::REFUSAL))
        });
        // tcpdump also prints the packets inside VXLAN.
        let shows_pod =
            |line: &&str| self.web.addresses.iter().any(|address| line.contains(&format!(" {address}.")));
        let text = capture.text();
        let readable: Vec<&str> = text.lines().filter(shows_pod).collect();
        assert_eq!(readable.is_empty(), is_encrypted, "on the underlay: {readable:#?}");
    }

    /// Returns the network namespace of a host that is on the nodes' link but is not in the cluster.
    fn outside(&self) -> PathBuf {
        Path::new(tartan_kernel::netns::DIRECTORY).join(self.cluster.name().netns("wire"))
    }

    #[track_caller]
    fn wait_for_answer(&self, from: &Path, address: IpAddr, port: u16) {
        wait_until(&format!("{address} port {port} answers {}", from.display()), WAIT_TIMEOUT, || {
            ask(from, address, port).is_some_and(|answer| answer.starts_with(&format!("{} ", self.web.name)))
        });
    }
}

impl Drop for Everyday<'_> {
    fn drop(&mut self) {
        let delete = self.cluster.kubectl(&["delete", "validatingwebhookconfiguration", NAMESPACE]);
        delete.map_or_else(|error| eprintln!("{error:#}"), drop);
    }
}

fn objects() -> Value {
    let (labels, ports) = (json!({"app": "web"}), json!([{"containerPort": 80, "hostPort": HOST_PORT}]));
    let metadata = json!({"name": "web", "namespace": NAMESPACE, "labels": labels});
    let containers = json!([{"name": "c", "image": PLAIN, "ports": ports}]);
    let pod = json!({"nodeName": "n2", "terminationGracePeriodSeconds": 1, "containers": containers});
    let service = json!({
        "type": "NodePort", "ipFamilyPolicy": "PreferDualStack", "selector": labels,
        "ports": [{"name": "http", "port": 80, "nodePort": NODE_PORT}, {"name": "webhook", "port": webhook::PORT}],
    });
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod},
        {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service},
    ]})
}

/// Returns a NetworkPolicy that denies all ingress and egress of both pods, except on the ports that the checks use.
fn policy() -> Value {
    let egress =
        json!([{"port": 80}, {"port": NODE_PORT}, {"port": HOST_PORT}, {"port": 53, "protocol": "UDP"}]);
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "all", "namespace": NAMESPACE},
        "spec": {"podSelector": {}, "ingress": [{"ports": [{"port": 80}, {"port": webhook::PORT}]}], "egress": [{"ports": egress}]},
    })
}
