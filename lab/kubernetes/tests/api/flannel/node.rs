//! A simulated flannel node with one pod. It is configured as flanneld would configure it
//! (https://github.com/flannel-io/flannel, `pkg/subnet/kube` and `pkg/backend/vxlan`).

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use tartan_kubernetes::{Agents, run};
use tartan_model::{Family, PodName};
use tartan_netlab::respond::Responder;
use tartan_netlab::wire::{self, Layout};

use crate::stage::netns;

/// The prefix of flannel's annotations.
const PREFIX: &str = "flannel.alpha.coreos.com";

/// A simulated flannel node named `n<number>`, with the pod CIDR `10.244.<number>.0/24`.
pub(super) struct FlannelNode<'a> {
    agents: &'a Agents,
    pub(super) number: u8,
}

/// The data that flanneld reads from another node's Node object.
struct Peer {
    range: String,
    mac: String,
    address: String,
}

impl<'a> FlannelNode<'a> {
    /// Connects the node to the lab's underlay network, creates flannel's devices and one pod, and writes the Node object.
    pub(super) fn start(agents: &'a Agents, number: u8) -> FlannelNode<'a> {
        let (node, layout) = (FlannelNode { agents, number }, Layout::plain(Family::Ipv4));
        wire::plug(agents.name(), &node.name(), number.into(), layout).unwrap();
        let address = layout.node_address(number.into()).unwrap().address();
        let mac = format!("0a:0b:0c:0d:0e:{number:02x}");
        node.run(&format!(
            "sysctl -qw net.ipv4.ip_forward=1
             ip link add flannel.1 address {mac} type vxlan id 1 local {address} dev eth0 dstport 8472 nolearning
             ip address add 10.244.{number}.0/32 dev flannel.1
             ip link set flannel.1 up
             ip link add cni0 type bridge
             ip address add 10.244.{number}.1/24 dev cni0
             ip link set cni0 up"
        ));
        node.start_pod();
        agents.write(&[node.object(&mac, address)]).unwrap();
        node
    }

    pub(super) fn name(&self) -> String {
        format!("n{}", self.number)
    }

    /// Returns the network namespace and the address of the node's pod.
    pub(super) fn pod(&self) -> (PathBuf, IpAddr) {
        (netns(self.agents, self.pod_name().name.as_str()), Ipv4Addr::new(10, 244, self.number, 200).into())
    }

    /// Runs a script in the node's network namespace.
    pub(super) fn run(&self, script: &str) {
        let place = self.agents.name().netns(&self.name());
        run(Command::new("ip").args(["netns", "exec", &place, "sh", "-euc", script])).unwrap();
    }

    /// Simulates flanneld: adds a neighbor entry, an FDB entry and a route for every other Node that has flannel's annotations.
    pub(super) fn follow_nodes(&self) {
        let list = run(&mut self.agents.control().kubectl(&["get", "nodes", "--output=json"])).unwrap();
        let list: Value = serde_json::from_str(&list).unwrap();
        let others = list["items"].as_array().unwrap().iter();
        let others = others.filter(|node| node["metadata"]["name"] != self.name().as_str());
        for Peer { range, mac, address } in others.filter_map(Peer::of) {
            let gateway = range.split('/').next().unwrap();
            self.run(&format!(
                "ip neighbor replace {gateway} lladdr {mac} nud permanent dev flannel.1
                 bridge fdb replace {mac} dst {address} self permanent dev flannel.1
                 ip route replace {range} via {gateway} dev flannel.1 onlink"
            ));
        }
    }

    fn pod_name(&self) -> PodName {
        format!("default/old-{}", self.number).parse().unwrap()
    }

    fn start_pod(&self) {
        let (name, number, (_, address)) = (self.pod_name(), self.number, self.pod());
        let place = self.agents.name().pod_netns(&name);
        let inside = wire::namespace(&place).unwrap();
        self.run(&format!(
            "ip link add pod mtu 1450 type veth peer name eth0 mtu 1450 netns {place}
             ip link set pod master cni0 up
             ip -n {place} address add {address}/24 dev eth0
             ip -n {place} link set eth0 up
             ip -n {place} route add default via 10.244.{number}.1"
        ));
        let responder = tartan_kernel::netns::run_in(inside.as_fd(), || Responder::bind(name));
        let responder = responder.unwrap().unwrap();
        std::thread::spawn(|| responder.serve());
    }

    /// Returns the Node object, with flannel's annotations and the label that keeps Tartan's agent off the node.
    fn object(&self, mac: &str, address: IpAddr) -> Value {
        let annotation = |name: &str| format!("{PREFIX}/{name}");
        let range = format!("10.244.{}.0/24", self.number);
        json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": self.name(), "labels": {"tartan.dev/agent": "disabled"}, "annotations": {
                annotation("kube-subnet-manager"): "true",
                annotation("backend-type"): "vxlan",
                annotation("backend-data"): json!({"VNI": 1, "VtepMAC": mac}).to_string(),
                annotation("public-ip"): address,
            }},
            "spec": {"podCIDR": range, "podCIDRs": [range]},
        })
    }
}

impl Peer {
    fn of(node: &Value) -> Option<Peer> {
        let text = |name: &str| node["metadata"]["annotations"][format!("{PREFIX}/{name}")].as_str();
        if (text("kube-subnet-manager")?, text("backend-type")?) != ("true", "vxlan") {
            return None;
        }
        let device: Value = serde_json::from_str(text("backend-data")?).unwrap();
        Some(Peer {
            range: node["spec"]["podCIDR"].as_str()?.to_owned(),
            mac: device["VtepMAC"].as_str()?.to_owned(),
            address: text("public-ip")?.to_owned(),
        })
    }
}
