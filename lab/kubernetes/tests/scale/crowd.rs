//! Simulates thousands of nodes by writing only their API objects, as Kubernetes, users and the nodes' agents would.

use std::collections::BTreeMap;

use anyhow::{Context, Error, Result, ensure};
use serde_json::{Value, json};
use tartan_kubernetes::PLAIN;
use tartan_model::{AttachmentKey, Family, KNOWN_KINDS, Mtu, Node, NodeId};
use tartan_netlab::parallel;
use tartan_netlab::wire::Layout;
use tartan_objects::apiserver::{KubeNode, NodeEndpoints, NodeState, NodeStateSpec, read_pod};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_store_kube::{KubeClient, Resource};

pub(crate) const NODES: u32 = 5_000;
pub(crate) const PODS: u32 = 10 * NODES;
/// Number of pods in each Deployment. They all have the same labels.
const REPLICAS: u32 = 25;
/// Number of teams. Each team has a namespace for the pods of its Deployments.
const TEAMS: u32 = 100;
/// Number of teams with a NetworkPolicy that denies ingress from other teams' pods.
const CLOSED_TEAMS: u32 = 10;

/// The prefix of the simulated nodes' names.
const PREFIX: &str = "peer-";
/// The lab node index from which the simulated nodes' addresses start. It is above the index of every real node.
const FIRST_INDEX: u32 = 250;
/// Number of concurrent requests. By default the API server rejects more than 200 concurrent mutating requests.
const CONCURRENCY: usize = 32;

/// Writes all objects, which takes two or three minutes.
pub(crate) fn write(client: &KubeClient, has_policies: bool) -> Result<()> {
    parallel::each((0..TEAMS).collect(), CONCURRENCY, |number| write_team(client, number, has_policies))?;
    let nodes = builtin("nodes");
    parallel::each((0..NODES).collect(), CONCURRENCY, |number| create(client, &nodes, &node(number)))?;
    // The agents' objects have owner references to their Nodes, so read the Nodes back to get their UIDs.
    let mut written: Vec<KubeNode> = client.list(&nodes)?;
    written.retain(|node| node.metadata.name.starts_with(PREFIX));
    parallel::each((0..).zip(written).collect(), CONCURRENCY, |(number, node)| publish(client, number, &node))
}

fn write_team(client: &KubeClient, number: u32, has_policies: bool) -> Result<()> {
    let team = team(number);
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": team}});
    create(client, &builtin("namespaces"), &namespace)?;
    let metadata = json!({"name": "default", "namespace": team});
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata});
    create(client, &builtin("serviceaccounts").in_namespace(&team), &account)?;
    if !has_policies || number >= CLOSED_TEAMS {
        return Ok(());
    }
    let policies = Resource::builtin("/apis/networking.k8s.io/v1", "networkpolicies").in_namespace(&team);
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "from-own-team", "namespace": team},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{"from": [{"podSelector": {}}]}]},
    });
    create(client, &policies, &policy)
}

/// Returns a Node with a pod CIDR and the labels that cloud providers typically set.
fn node(number: u32) -> Value {
    let (name, block) = (format!("{PREFIX}{number}"), number + 256);
    let range = format!("10.{}.{}.0/24", 128 + block / 256, block % 256);
    let labels = json!({
        "beta.kubernetes.io/arch": "amd64",
        "beta.kubernetes.io/os": "linux",
        "kubernetes.io/arch": "amd64",
        "kubernetes.io/hostname": name,
        "kubernetes.io/os": "linux",
        "node.kubernetes.io/instance-type": "standard-8",
        "topology.kubernetes.io/region": "north",
        "topology.kubernetes.io/zone": format!("north-{}", number % 3),
    });
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name, "labels": labels},
        "spec": {"podCIDR": range, "podCIDRs": [range]},
    })
}

/// Writes a node's Pods, and the NodeState and NodeEndpoints that its agent would publish.
fn publish(client: &KubeClient, number: u32, owner: &KubeNode) -> Result<()> {
    let name = &owner.metadata.name;
    let range = *owner.pod_cidrs().first().context("a Node without podCIDRs")?;
    let id = NodeId::from_bytes(u128::from(number + 1).to_be_bytes());
    let node = Node {
        id,
        name: name.parse()?,
        addresses: vec![Layout::plain(Family::Ipv4).node_address(FIRST_INDEX + number)?],
        interfaces: tartan_model::Interfaces::default(),
        public_addresses: Vec::new(),
        nat: Vec::new(),
        mtu: Mtu::ETHERNET,
        labels: owner.labels().clone().into(),
        sleeve: None,
        unreachable: None,
        knows: KNOWN_KINDS,
        health: None,
        loans: None,
        wireguard: None,
    };
    let state = NodeState::new(&owner.metadata, NodeStateSpec { node, pod_cidrs: vec![range], bgp: None });
    client.apply(&custom("nodestates"), name, &state)?;
    let mut endpoints = BTreeMap::new();
    for place in 0..PODS / NODES {
        let object = pod(place * NODES + number, name);
        // Parse the pod as the agent would, to publish the same data.
        let (pod, read) = read_pod(object.clone()).map_err(Error::msg)?;
        create(client, &builtin("pods").in_namespace(pod.namespace.as_str()), &object)?;
        let key = AttachmentKey {
            container: format!("{number:032x}{place:032x}").parse()?,
            interface: "eth0".parse()?,
        };
        let endpoint = PublishedEndpoint {
            pod,
            network: "default".parse()?,
            // The first two addresses of the range are reserved for the node.
            addresses: [range.nth(u128::from(place) + 2).context("the pod CIDR is too small")?].into(),
            labels: read.labels,
            ports: read.ports.into(),
            service_account: read.service_account,
            unhealthy: false,
            foreign_network: false,
            role: None,
            names: Vec::new(),
            mac: None,
            since_ms: 0,
        };
        endpoints.insert(key, endpoint);
    }
    let published = NodeEndpoints::new(&owner.metadata, id, &endpoints);
    Ok(client.apply(&custom("nodeendpoints"), name, &published)?)
}

/// Returns a Pod as a Deployment would create it, already bound to its node.
fn pod(number: u32, node: &str) -> Value {
    let deployment = number / REPLICAS;
    let (app, hash) = (format!("app-{deployment}"), format!("{:08x}", deployment + 0x5d69_b7c8));
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": format!("{app}-{hash}-{number:05x}"),
            "namespace": team(deployment % TEAMS),
            "labels": {"app": app, "pod-template-hash": hash},
        },
        "spec": {
            "nodeName": node,
            "serviceAccountName": "default",
            "automountServiceAccountToken": false,
            "containers": [{
                "name": "c",
                "image": PLAIN,
                "ports": [{"name": "http", "containerPort": 8080, "protocol": "TCP"}],
            }],
        },
    })
}

fn team(number: u32) -> String {
    format!("team-{number}")
}

fn builtin(plural: &'static str) -> Resource {
    Resource::builtin("/api/v1", plural)
}

fn custom(plural: &'static str) -> Resource {
    Resource::custom("/apis/tartan.dev/v1alpha1", plural)
}

fn create(client: &KubeClient, resource: &Resource, object: &Value) -> Result<()> {
    let is_new = client.create(resource, object)?;
    ensure!(is_new, "{} already exists", object["metadata"]["name"]);
    Ok(())
}
