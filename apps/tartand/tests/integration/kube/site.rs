//! The Kubernetes cluster that a test runs in.

use std::path::PathBuf;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tartan_store_kube::{KubeClient, KubeConfig, Resource};

use super::node::TestNode;
use tartan_testkit::api_server::Server;

/// The environment variable with the path to a real cluster's kubeconfig.
const KUBECONFIG_VARIABLE: &str = "TARTAN_TEST_KUBECONFIG";
const TARTAN: &str = "/apis/tartan.dev/v1alpha1";
const KINDS: [&str; 4] = ["clusternetworks", "nodestates", "nodeendpoints", "addressblocks"];
/// The API path of CRDs.
const EXTENSIONS: &str = "/apis/apiextensions.k8s.io/v1";

/// Serializes the tests on the real cluster, because they share its network `default`.
static REAL_CLUSTER_LOCK: Mutex<()> = Mutex::new(());

/// A Kubernetes cluster with the ClusterNetwork `default`.
pub(crate) struct Site {
    pub(crate) config: KubeConfig,
    client: KubeClient,
    /// The name prefix that distinguishes this test's nodes and pods from those of other tests.
    prefix: String,
}

/// Runs a test on a fake API server, and also on the real cluster if one is configured.
pub(crate) fn on_each_cluster(name: &str, test: impl Fn(&Site)) {
    let server = start_server();
    test(&Site::new(server.kubeconfig(), "n".into()));
    if let Some(config) = std::env::var_os(KUBECONFIG_VARIABLE) {
        let _turn = REAL_CLUSTER_LOCK.lock();
        test(&Site::new(config.into(), format!("{name}-{}", std::process::id())));
    }
}

pub(crate) fn start_server() -> Server {
    let server = Server::start();
    server.define(EXTENSIONS, "customresourcedefinitions");
    define_kinds(&server);
    server
}

/// Creates Tartan's CRDs. Each CRD exists before its resource is served, because agents read it after their first list.
pub(crate) fn define_kinds(server: &Server) {
    for kind in KINDS {
        server.put(&definition(kind), json!({}));
        server.define(TARTAN, kind);
    }
}

/// Deletes Tartan's CRDs, and with them all their objects.
pub(crate) fn delete_kinds(server: &Server) {
    for kind in KINDS {
        server.undefine(TARTAN, kind);
        server.delete(&definition(kind));
    }
}

fn definition(kind: &str) -> String {
    format!("{EXTENSIONS}/customresourcedefinitions/{kind}.tartan.dev")
}

/// Creates an AddressBlock for the Node `node`, with the ID of test node 2, and returns the object's name. Once any
/// AddressBlock exists, new nodes claim blocks without waiting for `podCIDRs`.
pub(crate) fn claim_block(server: &Server, block: u8, node: &str) -> String {
    let (cidr, id) = (format!("10.244.{block}.0/24"), "02".repeat(16));
    let spec = json!({"network": "default", "cidr": cidr, "node": id, "nodeName": node});
    let object = json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "AddressBlock", "spec": spec});
    let name = format!("default.10-244-{block}-0-24");
    server.put(&format!("{TARTAN}/addressblocks/{name}"), object);
    name
}

/// Returns a resource in Tartan's API group.
pub(crate) fn tartan(plural: &'static str) -> Resource {
    Resource::custom(TARTAN, plural)
}

/// Returns a resource in Kubernetes' core API group.
pub(crate) fn core(plural: &'static str) -> Resource {
    Resource::builtin("/api/v1", plural)
}

impl Site {
    pub(crate) fn new(config: PathBuf, prefix: String) -> Site {
        let config = KubeConfig::File(config);
        let client = KubeClient::open(&config).unwrap();
        let network = json!({
            "apiVersion": "tartan.dev/v1alpha1",
            "kind": "ClusterNetwork",
            "metadata": {"name": "default"},
            "spec": {"preset": "canal"},
        });
        client.apply(&tartan("clusternetworks"), "default", &network).unwrap();
        Site { config, client, prefix }
    }

    /// Creates a Node with these ranges for its pods, and starts its agent.
    pub(crate) fn start_node(&self, number: u8, pod_cidrs: &[&str]) -> TestNode {
        let name = format!("{}-{number}", self.prefix);
        let spec = match pod_cidrs {
            [] => json!({}),
            [first, ..] => json!({"podCIDR": first, "podCIDRs": pod_cidrs}),
        };
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": spec});
        assert!(self.client.create(&core("nodes"), &node).unwrap());
        TestNode::start(self, number, &name).unwrap()
    }

    /// Patches the annotations of a node's Node object. A null value removes an annotation.
    pub(crate) fn annotate(&self, node: &TestNode, annotations: &Value) {
        let patch = json!({"metadata": {"annotations": annotations}});
        self.client.merge_status(&core("nodes"), node.name(), &patch).unwrap();
    }

    /// Creates a Pod on a node, in the namespace `default`, and returns its name.
    pub(crate) fn create_pod(&self, node: &TestNode, name: &str) -> String {
        let name = format!("{}-{name}", self.prefix);
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "labels": {"app": "web"}},
            "spec": {
                "nodeName": node.name(),
                "automountServiceAccountToken": false,
                "containers": [{"name": "web", "image": "web"}],
            },
        });
        assert!(self.client.create(&core("pods").in_namespace("default"), &pod).unwrap());
        name
    }

    /// Returns the pods in a node's NodeEndpoints, or `None` if the node has not published any yet.
    pub(crate) fn published(&self, node: &TestNode) -> Option<Vec<String>> {
        let object = self.get(&tartan("nodeendpoints"), node.name())?;
        let endpoints = object["endpoints"].as_array()?.iter();
        Some(endpoints.filter_map(|endpoint| endpoint["pod"].as_str()).map(str::to_owned).collect())
    }

    pub(crate) fn get(&self, resource: &Resource, name: &str) -> Option<Value> {
        self.client.get(resource, name).unwrap()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // Delete this test's Nodes. On a real cluster, garbage collection then deletes the objects that they own.
        let is_own = |name: &str| name.starts_with(&self.prefix);
        let nodes: Vec<Value> = self.client.list(&core("nodes")).unwrap_or_default();
        for name in
            nodes.iter().filter_map(|node| node["metadata"]["name"].as_str()).filter(|name| is_own(name))
        {
            let _ = self.client.delete(&core("nodes"), name, None);
        }
    }
}
