//! The initial cluster state for policy scenarios: every pod of [`world`] runs under a real kubelet and listens for
//! connections.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use serde_json::{Value, json};
use tartan_kernel::netns;
use tartan_kubernetes::{PLAIN, PODS, RunningPod, run};
use tartan_model::{Cidr, Family};
use tartan_objects::object::{Object, ObjectKind};
use tartan_oracle::cases::Labelled;
use tartan_oracle::cases::world::{self, NAMESPACES, NODES, OUTSIDE, SERVED_PORTS};
use tartan_scenarios::wait_until;

use crate::common::{Shared, WAIT_TIMEOUT};
use tartan_scenarios::policy_traffic::Listeners;
pub(crate) use tartan_scenarios::policy_traffic::Place;

/// The address of the host outside the cluster, behind the lab's router.
const OUTSIDE_ADDRESS: &str = "192.0.2.2";

/// The cluster, with the pods and namespaces that the policy scenarios use.
pub(crate) struct Stage {
    cluster: Shared,
    pub(crate) places: Vec<Place>,
    _listeners: Listeners,
}

impl Stage {
    pub(crate) fn new(cluster: Shared) -> Stage {
        // The scenarios assume that pods can always reach their own node, as the Kubernetes documentation says.
        set_egress_to_node(&cluster, "allow").unwrap_or_else(|error| panic!("{error:#}"));
        let namespace = |name: &&str| {
            let metadata = json!({"name": name, "labels": {"ns": name}});
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
        };
        write(&cluster, NAMESPACES.iter().map(namespace).collect());
        for name in NAMESPACES {
            // Pods cannot be created until the namespace has its default service account.
            wait_until("a namespace has its service account", WAIT_TIMEOUT, || {
                cluster.kubectl(&["get", "serviceaccount", "default", "--namespace", name]).is_ok()
            });
        }
        write(&cluster, world::pods().map(|name| pod(&name)).collect());
        for name in NAMESPACES {
            let until_ready = ["--for=condition=Ready", "--timeout=90s"];
            cluster.ok(&[&["wait", "pods", "--all", "--namespace", name][..], &until_ready].concat());
        }
        add_routes_to_pods(&cluster);
        let places = places(&cluster);
        let listeners = Listeners::at(&places);
        Stage { cluster, places, _listeners: listeners }
    }

    pub(crate) fn place(&self, name: &str) -> &Place {
        self.places.iter().find(|place| place.name == name).unwrap_or_else(|| panic!("no place {name}"))
    }

    /// Returns the CIDR that replaces a placeholder name in a scenario's policies.
    pub(crate) fn range(&self, name: &str) -> String {
        match name {
            "everything" => Cidr::everything(Family::Ipv4).to_string(),
            "pods" => PODS[0].to_owned(),
            name => Cidr::host(self.place(name).known_as[0]).to_string(),
        }
    }

    pub(crate) fn apply(&self, objects: &[Object]) {
        write(&self.cluster, objects.iter().map(|object| serde_json::to_value(object).unwrap()).collect());
    }

    /// Deletes a namespaced object, given as `namespace/name`.
    pub(crate) fn delete(&self, kind: ObjectKind, name: &str) {
        let (namespace, name) = name.split_once('/').unwrap();
        self.cluster.ok(&["delete", kind.name(), name, "--namespace", namespace]);
    }

    /// Sets a label on a pod or namespace, or removes it if `value` is `None`.
    pub(crate) fn label(&self, of: &Labelled, key: &str, value: Option<&str>) {
        let label = value.map_or_else(|| format!("{key}-"), |value| format!("{key}={value}"));
        let (namespace, words) = match of {
            Labelled::Pod(name) => {
                let (namespace, name) = name.split_once('/').unwrap();
                (namespace, ["pod", name])
            }
            Labelled::Namespace(name) => ("default", ["namespace", name.as_str()]),
        };
        let flags = ["--overwrite", "--namespace", namespace];
        self.cluster.ok(&[&["label"][..], &words, &[label.as_str()], &flags].concat());
    }

    /// Deletes all NetworkPolicies, to prepare for the next scenario.
    pub(crate) fn delete_all(&self) {
        self.cluster.ok(&["delete", "networkpolicies", "--all", "--all-namespaces"]);
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        let delete = [&["delete", "namespaces", "--wait=false"][..], &NAMESPACES].concat();
        for outcome in [self.cluster.kubectl(&delete), set_egress_to_node(&self.cluster, "policy")] {
            outcome.map_or_else(|error| eprintln!("{error:#}"), drop);
        }
    }
}

/// Sets `egressToNode`, which controls whether policies apply to traffic from pods to their own node.
fn set_egress_to_node(cluster: &Shared, value: &str) -> Result<String> {
    let patch = json!({"spec": {"egressToNode": value}}).to_string();
    cluster.kubectl(&["patch", "clusternetwork", "default", "--type=merge", "--patch", &patch])
}

fn write(cluster: &Shared, objects: Vec<Value>) {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    cluster.apply(&list.to_string()).unwrap_or_else(|error| panic!("{error:#}"));
}

/// Returns a Pod with the named ports that the scenarios refer to.
fn pod(name: &str) -> Value {
    let (namespace, short) = name.split_once('/').unwrap();
    let named = SERVED_PORTS.iter().flat_map(|port| {
        ["TCP", "UDP", "SCTP"].map(|protocol| {
            let name = format!("serve-{port}-{}", protocol.to_lowercase());
            json!({"name": name, "protocol": protocol, "containerPort": port})
        })
    });
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": short, "namespace": namespace, "labels": {"pod": short}},
        "spec": {
            "nodeName": world::node_of(short),
            "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "c", "image": PLAIN, "ports": named.collect::<Vec<_>>()}],
        },
    })
}

/// Adds a route to each node's pod CIDR on the lab's router, so that the outside host can reach pods.
fn add_routes_to_pods(cluster: &Shared) {
    let nodes = cluster.ok(&["get", "nodes", "--output=json"]);
    let nodes: Value = serde_json::from_str(&nodes).unwrap();
    for node in nodes["items"].as_array().unwrap() {
        let addresses = node["status"]["addresses"].as_array().unwrap();
        let address = addresses.iter().find(|address| address["type"] == "InternalIP").unwrap();
        let [range, via] = [&node["spec"]["podCIDR"], &address["address"]].map(|text| text.as_str().unwrap());
        let wire = cluster.name().netns("wire");
        run(Command::new("ip").args(["-n", &wire, "route", "replace", range, "via", via])).unwrap();
    }
}

fn places(cluster: &Shared) -> Vec<Place> {
    let pods = NAMESPACES.iter().flat_map(|namespace| cluster.running(namespace).unwrap());
    let place = |pod: RunningPod| {
        pod.answer().unwrap();
        let (netns, address) = (netns::open(&pod.netns).unwrap(), pod.addresses[0]);
        Place { name: pod.name.to_string(), netns, addresses: vec![address], known_as: vec![address] }
    };
    let mut places: Vec<Place> = pods.map(place).collect();
    assert_eq!(places.len(), world::pods().count());
    for (number, node) in (2..).zip(NODES) {
        let netns = netns::open(&Path::new(netns::DIRECTORY).join(cluster.name().netns(node))).unwrap();
        let afar = places.iter().find(|place| world::node_of(place.name.split_once('/').unwrap().1) != node);
        let afar = afar.expect("a pod on another node").addresses[0];
        let known_as = netns::run_in(netns.as_fd(), || source(afar)).unwrap();
        // The control plane has the first underlay address, so the workers start at 172.30.0.2.
        let address = [IpAddr::from([172, 30, 0, number])];
        places.push(Place {
            name: format!("node:{node}"),
            netns,
            addresses: address.to_vec(),
            known_as: vec![known_as],
        });
    }
    let netns = netns::open(&Path::new(netns::DIRECTORY).join(cluster.name().netns("outside"))).unwrap();
    let address: IpAddr = OUTSIDE_ADDRESS.parse().unwrap();
    places.push(Place { name: OUTSIDE.to_owned(), netns, addresses: vec![address], known_as: vec![address] });
    places
}

/// Returns the source address that the calling thread's network namespace uses to reach `to`.
fn source(to: IpAddr) -> IpAddr {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.connect(SocketAddr::new(to, 9)).unwrap();
    socket.local_addr().unwrap().ip()
}
