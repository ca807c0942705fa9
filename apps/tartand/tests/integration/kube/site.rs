//! The Kubernetes cluster that a test runs in.

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use serde_json::{Value, json};
use tartan_store_kube::{KubeClient, KubeConfig, Resource};

use super::node::TestNode;
use super::server::Server;

/// Names the kubeconfig of a real cluster.
const REAL: &str = "TARTAN_TEST_KUBECONFIG";
const TARTAN: &str = "/apis/tartan.dev/v1alpha1";
const KINDS: [&str; 4] = ["clusternetworks", "nodestates", "nodeendpoints", "addressblocks"];
/// Where the definitions of kinds are.
const EXTENSIONS: &str = "/apis/apiextensions.k8s.io/v1";

/// One test at a time may use the network `default` of the real cluster.
static TURN: Mutex<()> = Mutex::new(());

/// A cluster with a network.
pub(crate) struct Site {
    pub(crate) config: KubeConfig,
    client: KubeClient,
    /// Distinguishes the nodes and pods of this test from others.
    prefix: String,
}

/// Runs a test on a server made of data, and on a real one if there is one.
pub(crate) fn everywhere(name: &str, test: impl Fn(&Site)) {
    let server = start_server();
    test(&Site::new(server.kubeconfig(), "n".into()));
    if let Some(config) = std::env::var_os(REAL) {
        let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        test(&Site::new(config.into(), format!("{name}-{}", std::process::id())));
    }
}

/// Starts a server made of data that has Tartan's kinds.
pub(crate) fn start_server() -> Server {
    let server = Server::start();
    server.define(EXTENSIONS, "customresourcedefinitions");
    define_kinds(&server);
    server
}

/// Defines Tartan's kinds. Each is served once its definition is there: agents look at that after the first list.
pub(crate) fn define_kinds(server: &Server) {
    for kind in KINDS {
        server.put(&definition(kind), json!({}));
        server.define(TARTAN, kind);
    }
}

/// Deletes the definitions of Tartan's kinds, and with them all their objects.
pub(crate) fn delete_kinds(server: &Server) {
    for kind in KINDS {
        server.undefine(TARTAN, kind);
        server.delete(&definition(kind));
    }
}

fn definition(kind: &str) -> String {
    format!("{EXTENSIONS}/customresourcedefinitions/{kind}.tartan.dev")
}

/// Has a node hold a block by an id that no agent of a test has. Where nodes claim blocks, a new one does not wait for a range.
/// Returns the name of its object.
pub(crate) fn claim_block(server: &Server, block: u8, node: &str) -> String {
    let (cidr, id) = (format!("10.244.{block}.0/24"), "02".repeat(16));
    let spec = json!({"network": "default", "cidr": cidr, "node": id, "nodeName": node});
    let object = json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "AddressBlock", "spec": spec});
    let name = format!("default.10-244-{block}-0-24");
    server.put(&format!("{TARTAN}/addressblocks/{name}"), object);
    name
}

/// A kind of Tartan.
pub(crate) fn tartan(plural: &'static str) -> Resource {
    Resource::custom(TARTAN, plural)
}

/// A kind that every cluster has.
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

    /// Changes annotations of a node's Node; null takes one away.
    pub(crate) fn annotate(&self, node: &TestNode, annotations: &Value) {
        let patch = json!({"metadata": {"annotations": annotations}});
        self.client.merge_status(&core("nodes"), node.name(), &patch).unwrap();
    }

    /// Creates a Pod that is to run on a node; returns its name in the namespace `default`.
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

    /// The pods that a node has published, once it has published any.
    pub(crate) fn published(&self, node: &TestNode) -> Option<Vec<String>> {
        let object = self.get(&tartan("nodeendpoints"), node.name())?;
        let endpoints = object["endpoints"].as_array()?.iter();
        Some(endpoints.filter_map(|endpoint| endpoint["pod"].as_str()).map(str::to_owned).collect())
    }

    /// The object of this name, if there is one.
    pub(crate) fn get(&self, resource: &Resource, name: &str) -> Option<Value> {
        self.client.get(resource, name).unwrap()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // What belongs to a Node goes with it. On a server made of data nobody minds what stays.
        let is_own = |name: &str| name.starts_with(&self.prefix);
        let nodes: Vec<Value> = self.client.list(&core("nodes")).unwrap_or_default();
        for name in
            nodes.iter().filter_map(|node| node["metadata"]["name"].as_str()).filter(|name| is_own(name))
        {
            let _ = self.client.delete(&core("nodes"), name, None);
        }
    }
}
