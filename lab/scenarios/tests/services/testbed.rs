//! A lab with three nodes, the endpoints `web1` on `n1` and `web2` on `n2`, and the pod `client` on `n3`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tartan_scenarios::calls::pods_at;
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, Run, holds_within, run_command, wait_until};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const NODES: [&str; 3] = ["n1", "n2", "n3"];
pub(crate) const PORT: u16 = 80;
pub(crate) const NODE_PORT: u16 = 30_080;
/// LoadBalancer address ranges that lie inside the nodes' subnets.
pub(crate) const ON_LINK: [&str; 2] = ["172.30.200.0/24", "fd00:30::200:0/120"];

pub(crate) fn up(options: &str) -> Lab {
    let underlay = if options.contains("--underlay") { "" } else { "--underlay dual" };
    let all = format!("--nodes 3 --pods 0 --family dual {underlay} {options}");
    let lab = Lab::up("t-services", &all.split_whitespace().collect::<Vec<_>>());
    for (pod, node, label) in
        [("web1", "n1", "app=web"), ("web2", "n2", "app=web"), ("client", "n3", "app=client")]
    {
        lab.lab(&["pod", "add", pod, "--node", node, "-l", label]).ok();
    }
    tartan_scenarios::wait_for_pod_qdiscs();
    lab
}

pub(crate) fn add_pools(lab: &Lab, ranges: [&str; 2]) {
    for (name, range) in ["lb4", "lb6"].into_iter().zip(ranges) {
        let spec = json!({"cidr": range, "allowedUses": ["LoadBalancer"]});
        let pool = json!({"apiVersion": "projectcalico.org/v3", "kind": "IPPool", "metadata": {"name": name}, "spec": spec});
        apply(lab, &pool.to_string());
    }
}

/// Returns a Service with a TCP and a UDP port that selects `app=web`. `more` replaces fields of its `spec`.
pub(crate) fn object(name: &str, more: &Value) -> String {
    let has_node_port = more["type"].is_string();
    let ports = ["TCP", "UDP"].map(|protocol| {
        let mut port = json!({"name": protocol.to_lowercase(), "protocol": protocol, "port": PORT});
        if has_node_port {
            port["nodePort"] = NODE_PORT.into();
        }
        port
    });
    let mut spec = json!({"selector": {"app": "web"}, "ipFamilyPolicy": "RequireDualStack", "ports": ports});
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}).to_string()
}

/// The addresses of a Service, IPv4 first.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Service {
    pub(crate) cluster: Vec<SocketAddr>,
    pub(crate) external: Vec<SocketAddr>,
}

/// Creates or updates the Service `web`, and returns its addresses.
pub(crate) fn add_web(lab: &Lab, more: &Value) -> Service {
    apply(lab, &object("web", more));
    let row = row(lab, "n1", "web");
    let list = |key: &str| {
        let addresses: Vec<IpAddr> = serde_json::from_value(row[key].clone()).unwrap();
        addresses.into_iter().map(|address| SocketAddr::new(address, PORT)).collect()
    };
    Service { cluster: list("addresses"), external: list("external_addresses") }
}

/// Returns the row of Service `name` in the output of `tartan services` on `node`.
pub(crate) fn row(lab: &Lab, node: &str, name: &str) -> Value {
    let rows = lab.ask(node, &["services"]);
    rows.as_array().unwrap().iter().find(|row| row["name"] == name).cloned().unwrap_or_default()
}

/// Returns the IPv4 and IPv6 socket addresses of the node port on `node` (`n1`, `n2` or `n3`).
pub(crate) fn node_ports(node: &str) -> [SocketAddr; 2] {
    let number = &node[1..];
    [format!("172.30.0.{number}"), format!("fd00:30::{number}")]
        .map(|it| SocketAddr::new(it.parse().unwrap(), NODE_PORT))
}

/// Waits until connections from the namespace `from` to `target` are answered by exactly the `expected` pods.
#[track_caller]
pub(crate) fn wait_for_pods(lab: &Lab, from: &str, target: SocketAddr, expected: &[&str]) {
    let mut found = BTreeSet::new();
    let is_met = holds_within(TIMEOUT, || {
        found = pods_at(&lab.netns(from), target);
        found.iter().eq(expected)
    });
    assert!(is_met, "{from} to {target}: {found:?}, not {expected:?}");
}

/// Returns the message of the status condition `code` on `node`, if the node reports that condition.
pub(crate) fn condition(lab: &Lab, node: &str, code: &str) -> Option<String> {
    let status = lab.verb(node, &["status", "-o", "json"]).json();
    let found = status["conditions"].as_array()?.iter().find(|it| it["code"] == code)?;
    found["message"].as_str().map(Into::into)
}

#[track_caller]
pub(crate) fn wait_for_condition(lab: &Lab, node: &str, code: &str) -> String {
    let mut message = None;
    wait_until(&format!("{node} reports {code}"), TIMEOUT, || {
        message = condition(lab, node, code);
        message.is_some()
    });
    message.unwrap()
}

/// Replaces the label `app` of a pod.
pub(crate) fn relabel(lab: &Lab, pod: &str, app: &str) {
    let metadata = json!({"name": pod, "namespace": "default", "labels": {"app": app}});
    apply(lab, &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata}).to_string());
}

/// Sets a node's port on the lab's switch up or down, which simulates plugging or pulling its cable.
pub(crate) fn set_cable(lab: &Lab, node: &str, is_plugged: bool) {
    shell(lab, "wire", &format!("ip link set {} {}", port_of(node), if is_plugged { "up" } else { "down" }));
}

/// Returns the name of a node's port on the lab's switch.
pub(crate) fn port_of(node: &str) -> String {
    format!("port{}", node[1..].parse::<u8>().unwrap() - 1)
}

/// Runs a script in one of the lab's network namespaces, and returns its output.
#[track_caller]
pub(crate) fn shell(lab: &Lab, place: &str, script: &str) -> String {
    run_command(Command::new("ip").args(["netns", "exec", &lab.netns_name(place), "sh", "-ec", script]))
        .ok()
        .stdout
}

pub(crate) fn mac_of(lab: &Lab, node: &str) -> String {
    shell(lab, node, "cat /sys/class/net/eth0/address").trim().into()
}

/// Returns a Service of type LoadBalancer that leads from one port to the pods with `app=web`.
pub(crate) fn load_balancer(name: &str, port: u16, annotations: &Value) -> String {
    let spec = json!({"type": "LoadBalancer", "selector": {"app": "web"}, "ports": [{"port": port, "targetPort": PORT}]});
    let metadata = json!({"name": name, "annotations": annotations});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}).to_string()
}

pub(crate) fn external_addresses(lab: &Lab, name: &str) -> Vec<IpAddr> {
    serde_json::from_value(row(lab, "n1", name)["external_addresses"].take()).unwrap()
}

/// Runs a command whose last argument is a file with this text.
pub(crate) fn with_file(lab: &Lab, words: &[&str], text: &str) -> Run {
    let file = lab.file("n1", "input.yaml");
    std::fs::write(&file, text).unwrap();
    lab.verb("n1", &[words, &[file.to_str().unwrap()]].concat())
}
