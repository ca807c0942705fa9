//! The lab for policy tests. It has the initial cluster of the test cases, with listeners on every pod, node and the outside
//! host.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::json;
use tartan_api::rpc::Request;
use tartan_api::verb::Applied;
use tartan_kernel::netns;
use tartan_model::Family;
use tartan_netlab::agent;
use tartan_objects::core_v1::{Namespace, Pod};
use tartan_objects::object::{Object, ObjectKind, PolicyObjectKind};
use tartan_oracle::cases::world::{self, NAMESPACES, NODES, OUTSIDE, SERVED_PORTS};
use tartan_scenarios::{Lab, run_command};

use tartan_scenarios::policy_traffic::Listeners;
pub(crate) use tartan_scenarios::policy_traffic::Place;

/// Timeout for a request to an agent, including a wait until all agents have updated their kernels.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The lab's pod ranges. They also contain the nodes' tunnel addresses, so no test case expects a pod range to exclude a node.
const PODS: [&str; 2] = ["10.244.0.0/16", "fd00:10:244::/56"];
/// IPv6 prefix of the underlay. The lab itself assigns these addresses only if the nodes use an IPv6 underlay.
const WIRE: &str = "fd00:30::";

/// The labels of all namespaces and pods, as Namespace and Pod objects.
#[derive(Debug, Clone)]
pub(crate) struct Labels {
    pub(crate) namespaces: BTreeMap<String, Namespace>,
    pub(crate) pods: BTreeMap<String, Pod>,
}

/// A running lab, with the pods, nodes and outside host that policy tests probe.
pub(crate) struct Stage {
    lab: Lab,
    pub(crate) places: Vec<Place>,
    /// The objects that were applied and not yet deleted, except pods and namespaces, which always exist.
    applied: Vec<(ObjectKind, String)>,
    _listeners: Listeners,
}

impl Stage {
    /// Starts two dual-stack nodes with all pods of [`world`].
    pub(crate) fn new(attachment: &str) -> Stage {
        let attachment = format!("attachment={attachment}");
        let nodes = NODES.len().to_string();
        let args = [
            "--nodes",
            &nodes,
            "--pods",
            "0",
            "--family",
            "dual",
            "--set",
            "policy=true",
            "--set",
            "egressToNode=allow",
            // The outside host connects to pods directly.
            "--set",
            "masqueradeExempt=[192.0.2.2/32, '2001:db8:ffff::2/128']",
            "--set",
        ];
        let lab = Lab::up("t-policy", &[&args[..], &[&attachment]].concat());
        for name in world::pods() {
            let (namespace, pod) = name.split_once('/').unwrap();
            let label = format!("pod={pod}");
            lab.lab(&["pod", "add", pod, "-n", namespace, "--node", world::node_of(pod), "-l", &label]).ok();
        }
        add_ipv6_uplinks(&lab);
        route_pod_blocks_to_nodes(&lab);
        let places = places(&lab);
        let listeners = Listeners::at(&places);
        lab.wait_until_healthy(&NODES);
        let stage = Stage { lab, places, applied: Vec::new(), _listeners: listeners };
        stage.label(&Labels::of_the_world());
        stage.wait();
        stage
    }

    pub(crate) fn place(&self, name: &str) -> &Place {
        self.places.iter().find(|place| place.name == name).unwrap_or_else(|| panic!("no place {name}"))
    }

    /// Returns the path of a pod's or node's network namespace.
    pub(crate) fn netns(&self, place: &Place) -> PathBuf {
        self.lab.netns(&place.name.trim_start_matches("node:").replace('/', "_"))
    }

    /// Returns the address range that a placeholder name in a test case's policies stands for.
    pub(crate) fn range(&self, family: Family, name: &str) -> String {
        match name {
            "everything" => tartan_model::Cidr::everything(family).to_string(),
            "pods" => PODS[usize::from(family == Family::Ipv6)].to_owned(),
            name => tartan_model::Cidr::host(self.place(name).known_as(family)).to_string(),
        }
    }

    pub(crate) fn apply(&mut self, objects: &[Object]) {
        for object in objects {
            let named = (object.kind(), object.name());
            let is_new = !self.applied.contains(&named);
            if is_new && !matches!(object, Object::Pod(_) | Object::Namespace(_)) {
                self.applied.push(named);
            }
        }
        self.write(objects.to_vec());
    }

    pub(crate) fn label(&self, labels: &Labels) {
        let namespaces = labels.namespaces.values().cloned().map(Object::Namespace);
        self.write(namespaces.chain(labels.pods.values().cloned().map(Object::Pod)).collect());
    }

    pub(crate) fn delete(&mut self, kind: ObjectKind, name: &str) {
        let before = self.applied.len();
        self.applied.retain(|(of, other)| (*of, other.as_str()) != (kind, name));
        assert!(self.applied.len() < before, "there is no {kind} {name}");
        self.take_away(kind, name);
    }

    pub(crate) fn delete_all(&mut self) {
        // A tier cannot be deleted before its policies.
        self.applied.sort_by_key(|(kind, _)| *kind == PolicyObjectKind::Tier.into());
        for (kind, name) in std::mem::take(&mut self.applied) {
            self.take_away(kind, &name);
        }
    }

    pub(crate) fn take_away(&self, kind: ObjectKind, name: &str) {
        self.ask::<Applied>(&Request::Delete { kind, name: name.to_owned() });
    }

    /// Waits until every agent has applied all written objects to its kernel, as `tartan apply --wait` does.
    pub(crate) fn wait(&self) {
        self.ask::<Vec<String>>(&Request::Confirm);
    }

    pub(crate) fn ask<T: DeserializeOwned>(&self, request: &Request) -> T {
        self.ask_at(NODES[0], request)
    }

    /// Sends a request to the agent of `node`, and returns the response.
    pub(crate) fn ask_at<T: DeserializeOwned>(&self, node: &str, request: &Request) -> T {
        let (lab, node) = (self.lab.name().parse().unwrap(), node.parse().unwrap());
        agent::ask(&lab, &node, request, REQUEST_TIMEOUT)
            .unwrap_or_else(|error| panic!("{request:?}: {error:#}"))
    }

    fn write(&self, objects: Vec<Object>) {
        self.ask::<Vec<Applied>>(&Request::Apply { objects });
    }
}

impl Labels {
    /// Returns the labels that each test case starts with.
    pub(crate) fn of_the_world() -> Labels {
        let namespace = |name: &&str| {
            let metadata = json!({"name": name, "labels": {"ns": name}});
            let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
            (name.to_string(), serde_json::from_value(object).unwrap())
        };
        let named = SERVED_PORTS.iter().flat_map(|port| {
            ["TCP", "UDP", "SCTP"].map(|protocol| {
                let name = format!("serve-{port}-{}", protocol.to_lowercase());
                json!({"name": name, "protocol": protocol, "containerPort": port})
            })
        });
        let ports: Vec<_> = named.collect();
        let pod = |name: String| {
            let (namespace, short) = name.split_once('/').unwrap();
            let metadata = json!({"name": short, "namespace": namespace, "labels": {"pod": short}});
            let spec = json!({"containers": [{"ports": ports}]});
            let object = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
            let pod = serde_json::from_value(object).unwrap();
            (name, pod)
        };
        Labels {
            namespaces: NAMESPACES.iter().map(namespace).collect(),
            pods: world::pods().map(pod).collect(),
        }
    }
}

/// Gives the nodes, whose underlay is IPv4, an IPv6 address and default route so that they also reach the outside host over
/// IPv6.
fn add_ipv6_uplinks(lab: &Lab) {
    let router = format!("{WIRE}ffff");
    in_wire(lab, &["address", "add", &format!("{router}/64"), "dev", "wire", "nodad"]);
    for (number, node) in (1..).zip(NODES) {
        let address = format!("{WIRE}{number}/64");
        lab.on_node(node, &["ip", "address", "add", &address, "dev", "eth0", "nodad"]);
        lab.on_node(node, &["ip", "route", "add", "default", "via", &router]);
    }
}

/// Adds routes on the lab's router that send each pod block to its node.
fn route_pod_blocks_to_nodes(lab: &Lab) {
    for row in lab.ask("n1", &["ipam"]).as_array().expect("a list") {
        let [block, node] = ["block", "node"].map(|key| row[key].as_str().expect("text"));
        let number = NODES.iter().position(|one| *one == node).expect("a known node") + 1;
        let via = if block.contains(':') { format!("{WIRE}{number}") } else { format!("172.30.0.{number}") };
        in_wire(lab, &["route", "add", block, "via", &via]);
    }
}

fn in_wire(lab: &Lab, words: &[&str]) {
    run_command(Command::new("ip").arg("-n").arg(format!("tartan-{}_wire", lab.name())).args(words)).ok();
}

fn places(lab: &Lab) -> Vec<Place> {
    let open = |place: &str| netns::open(&lab.netns(place)).expect("a namespace");
    let pod = |name: String| {
        let addresses: [IpAddr; 2] = lab.addresses(&name).try_into().expect("one address of each family");
        let netns = open(&name.replace('/', "_"));
        Place { name, netns, addresses: addresses.to_vec(), known_as: addresses.to_vec() }
    };
    let mut places: Vec<Place> = world::pods().map(pod).collect();
    for (number, node) in (1..).zip(NODES) {
        let netns = open(node);
        let afar = places.iter().find(|place| place.node() != Some(node));
        let afar = Family::ALL.map(|family| afar.expect("a place on another node").address(family));
        places.push(Place {
            name: format!("node:{node}"),
            addresses: [format!("172.30.0.{number}"), format!("{WIRE}{number}")]
                .map(|at| at.parse().unwrap())
                .to_vec(),
            known_as: afar
                .map(|to| netns::run_in(netns.as_fd(), || source(to)).expect("to enter the namespace"))
                .to_vec(),
            netns,
        });
    }
    let addresses = ["192.0.2.2", "2001:db8:ffff::2"].map(|address| address.parse().unwrap());
    places.push(Place {
        name: OUTSIDE.to_owned(),
        netns: open("outside"),
        addresses: addresses.to_vec(),
        known_as: addresses.to_vec(),
    });
    places
}

/// Returns the source address that the calling thread's network namespace selects for the destination `to`.
fn source(to: IpAddr) -> IpAddr {
    let any: IpAddr = if to.is_ipv4() { [0u8; 4].into() } else { [0u8; 16].into() };
    let socket = UdpSocket::bind((any, 0)).expect("a socket");
    socket.connect(SocketAddr::new(to, 9)).expect("a route");
    socket.local_addr().expect("an address").ip()
}
