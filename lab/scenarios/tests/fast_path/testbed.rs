//! A dual-stack lab of two nodes with the fast path.

use std::net::SocketAddr;

use serde_json::{Value, json};
use socket2::Type;
use tartan_model::Family;
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, Place, wait_until};

use crate::host::Host;
use crate::pair::{BOTH, PORTS, Pair, TIMEOUT, stream};

pub(crate) const CANAL: &str = "--preset canal";
pub(crate) const BRIDGED_CANAL: &str = "--preset canal --set attachment=bridge";
pub(crate) const FLANNEL: &str = "--preset flannel";
pub(crate) const CALICO: &str = "--preset calico";
/// The port of the Service's backend pod. `NODE_PORT` is the Service's port on the nodes.
pub(crate) const TARGET_PORT: u16 = PORTS.0;
pub(crate) const NODE_PORT: u16 = 30080;

/// A lab with two nodes. The pods `a` and `b` are on the node `n1`, and `c` and `d` are on `n2`.
pub(crate) struct Testbed {
    pub(crate) lab: Lab,
    pub(crate) n1: Host,
    pub(crate) n2: Host,
    pub(crate) a: Host,
    pub(crate) b: Host,
    pub(crate) c: Host,
    pub(crate) d: Host,
    pub(crate) wire: Host,
    pub(crate) outside: Host,
}

/// Returns the address of the Service that [`Testbed::add_service`] adds.
pub(crate) fn service(family: Family) -> SocketAddr {
    if family == Family::Ipv4 { "10.96.0.1:99" } else { "[fd00:10:96::1]:99" }.parse().unwrap()
}

impl Testbed {
    /// Brings up a lab. Unless its preset is `flannel`, a policy isolates all pods except for [`PORTS`].
    pub(crate) fn new(options: &str) -> Testbed {
        let all = format!("--nodes 2 --pods 2 --family dual {options}");
        let lab = Lab::up("t-fast", &all.split(' ').collect::<Vec<_>>());
        let host = |name: &str, netns: &str, addresses| Host {
            name: name.into(),
            netns: lab.netns(netns),
            addresses,
        };
        let [n1, n2] = ["n1", "n2"].map(|name| host(name, name, vec![Place::node(&lab, name).address]));
        let pod =
            |name: &str| host(name, &format!("default_{name}"), lab.addresses(&format!("default/{name}")));
        let [a, b, c, d] = ["p1", "p3", "p2", "p4"].map(pod);
        let (wire, outside) =
            (host("wire", "wire", Vec::new()), host("outside", "outside", vec![[192, 0, 2, 2].into()]));
        let testbed = Testbed { lab, n1, n2, a, b, c, d, wire, outside };
        if !options.contains(FLANNEL) {
            testbed.allow(PORTS.1);
        }
        testbed.wait_for_pod_links();
        testbed
    }

    pub(crate) fn nodes(&self) -> [&Host; 2] {
        [&self.n1, &self.n2]
    }

    /// Waits until the cache's programs are attached to the pods' links.
    pub(crate) fn wait_for_pod_links(&self) {
        for (node, pod) in
            [(&self.n1, &self.a), (&self.n1, &self.b), (&self.n2, &self.c), (&self.n2, &self.d)]
        {
            let filters = format!("tc filter show dev {} egress", self.link_of(node, pod));
            wait_until("the cache is attached", TIMEOUT, || {
                assert_eq!(self.status(node)["reason"], Value::Null);
                node.run(&filters).contains("tartan_to_pod")
            });
        }
    }

    /// Returns the name of the host end of a pod's link.
    pub(crate) fn link_of(&self, node: &Host, pod: &Host) -> String {
        let links: Vec<Value> = serde_json::from_str(&node.run("ip -j link")).unwrap();
        let index = pod.link("eth0")["link_index"].take();
        links.iter().find(|link| link["ifindex"] == index).unwrap()["ifname"].as_str().unwrap().into()
    }

    /// Allows TCP and UDP to the pods' ports up to `last`.
    pub(crate) fn allow(&self, last: u16) {
        let ports =
            ["TCP", "UDP"].map(|protocol| json!({"protocol": protocol, "port": PORTS.0, "endPort": last}));
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "ports"},
            "spec": {"podSelector": {}, "ingress": [{"ports": ports}]},
        });
        apply(&self.lab, &policy.to_string());
    }

    pub(crate) fn network(&self) -> Value {
        self.lab.ask("n1", &["get", "clusternetwork", "default"])[0].take()
    }

    /// Sets `spec.fastPath`.
    pub(crate) fn set(&self, value: &str) {
        let mut network = self.network();
        network["spec"]["fastPath"] = value.into();
        apply(&self.lab, &network.to_string());
    }

    /// Returns the fast path's status. When it returns, the agent has handled all earlier changes on its node.
    pub(crate) fn status(&self, node: &Host) -> Value {
        self.lab.status(&node.name)["fast_path"].take()
    }

    pub(crate) fn hits(&self, node: &Host) -> u64 {
        self.status(node)["hits"].as_u64().unwrap()
    }

    /// Adds the NAT rules that kube-proxy's nftables mode would write for a Service with the backend pod `c`.
    pub(crate) fn add_service(&self) {
        let [ipv4, ipv6] = Family::ALL.map(|family| self.c.address(family));
        let [service_ipv4, service_ipv6] = Family::ALL.map(|family| service(family).ip());
        for node in self.nodes() {
            let (own, any) = (node.address(Family::Ipv4), "meta l4proto { tcp, udp } th dport");
            let rules = format!(
                "chain before {{ type nat hook prerouting priority dstnat
                    ip daddr {service_ipv4} {any} 99 dnat ip to {ipv4}:{TARGET_PORT}
                    ip6 daddr {service_ipv6} {any} 99 dnat ip6 to [{ipv6}]:{TARGET_PORT}
                    ip daddr {own} {any} {NODE_PORT} meta mark set 0x4000 dnat ip to {ipv4}:{TARGET_PORT}
                }}
                chain after {{ type nat hook postrouting priority srcnat - 1
                    ip saddr {ipv4} ip daddr {ipv4} masquerade fully-random
                    meta mark 0x4000 meta mark set 0 masquerade fully-random
                }}"
            );
            node.set_rules("inet", &rules);
            self.status(node);
        }
    }

    /// Turns the underlay's offloads `on` or `off`. Without offloads, packets are segmented and checksummed before they leave a
    /// node, and the receiver verifies their checksums.
    pub(crate) fn set_offloads(&self, state: &str) {
        let command = |link| format!("ethtool -K {link} tx {state} rx {state} tso {state}");
        self.nodes().iter().for_each(|node| drop(node.run(&command("eth0"))));
        self.wire.run(&format!("{}; {}", command("port0"), command("port1")));
    }

    pub(crate) fn enable_gro(&self) {
        self.nodes().iter().for_each(|node| drop(node.run("ethtool -K eth0 gro on")));
    }

    /// Asserts that the cache of each of these nodes forwards both directions of a connection.
    #[track_caller]
    pub(crate) fn assert_cached(&self, pair: &Pair, nodes: &[&Host]) {
        const COUNT: u64 = 200;
        let is_stream = pair.client.r#type().unwrap() == Type::STREAM;
        for node in nodes.iter().filter(|_| is_stream) {
            let before = self.hits(node);
            wait_until("the agent has relaxed the conntrack entry", TIMEOUT, || {
                pair.exchange(20, 100);
                self.hits(node) > before + 10
            });
        }
        let before: Vec<u64> = nodes.iter().map(|node| self.hits(node)).collect();
        pair.exchange(COUNT as usize, 100);
        for (node, before) in nodes.iter().zip(before) {
            let hits = self.hits(node) - before;
            assert!(
                hits > COUNT * 3 / 2,
                "{} cached {hits} of {} packets to {}",
                node.name,
                2 * COUNT,
                pair.server_address()
            );
        }
    }

    /// Sends and verifies TCP and UDP traffic in both directions, and asserts that `nodes` cache it.
    #[track_caller]
    pub(crate) fn assert_carried(&self, nodes: &[&Host], open: impl Fn(Type) -> Pair) {
        for kind in BOTH {
            let pair = open(kind);
            self.assert_cached(&pair, nodes);
            if kind == Type::STREAM {
                stream(&pair.client, &pair.server, 2);
                stream(&pair.server, &pair.client, 2);
            }
        }
    }

    /// Runs `assert_carried` from the pod `a` to the pod `c`, directly and through its Service, over IPv4 and IPv6.
    #[track_caller]
    pub(crate) fn assert_carried_across(&self, nodes: &[&Host]) {
        self.add_service();
        for family in Family::ALL {
            self.assert_carried(nodes, |kind| Pair::open(&self.a, &self.c, family, kind));
            self.assert_carried(nodes, |kind| {
                Pair::through(&self.a, service(family), &self.c, TARGET_PORT, kind)
            });
        }
    }
}
