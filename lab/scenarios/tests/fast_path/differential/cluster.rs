//! One of the two labs of the differential test, and the changes that a script can make to it.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde_json::{Value, json};
use tartan_model::Family;
use tartan_scenarios::gateways::{FLOATING, gateway, outside, serve_sources, source_seen};
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Container, Lab, Place, holds_within, wait_until};

use super::script::{BACKENDS, MTU, NARROW_MTU, SLOTS, Script, Slot, Target};
use crate::host::Host;
use crate::pair::TIMEOUT;
use crate::testbed::service;

/// The server port of the first connection slot. Each later slot uses the next port.
pub(super) const FIRST_PORT: u16 = 7000;
/// The port on which the outside host reports the source address of its clients.
const SOURCE_PORT: u16 = 7998;
/// Conntrack timeouts in seconds. They are long enough that no entry expires during a script, and far enough apart to tell
/// which one applies.
pub(super) const UNACKNOWLEDGED_TIMEOUT: u32 = 1000;
pub(super) const CLOSE_WAIT_TIMEOUT: u32 = 3600;
const TIMEOUTS: [(&str, u32); 9] = [
    ("tcp_timeout_close", 200),
    ("tcp_timeout_time_wait", 400),
    ("tcp_timeout_last_ack", 600),
    ("tcp_timeout_fin_wait", 800),
    ("tcp_timeout_unacknowledged", UNACKNOWLEDGED_TIMEOUT),
    ("tcp_timeout_max_retrans", UNACKNOWLEDGED_TIMEOUT),
    ("tcp_timeout_close_wait", CLOSE_WAIT_TIMEOUT),
    ("udp_timeout", 200),
    ("udp_timeout_stream", 400),
];

pub(super) struct Pod {
    pub(super) host: Host,
    container: Container,
}

pub(super) struct Cluster {
    pub(super) client: Pod,
    pub(super) backends: Vec<Pod>,
    pub(super) nodes: [Host; 2],
    pub(super) outside: Host,
    pub(super) wire: Host,
    pods_added: usize,
    has_own_service: bool,
    has_gateway: bool,
    pub(super) lab: Lab,
}

impl Pod {
    fn add(lab: &Lab, node: &str, number: usize, addresses: &[IpAddr]) -> Pod {
        let container = Container::make(lab, node, number);
        let addresses = container.add_as(&format!("pod{number}"), addresses);
        Pod { host: Host { name: format!("pod{number}"), netns: container.netns(), addresses }, container }
    }
}

fn node_of(backend: usize) -> &'static str {
    if backend == BACKENDS - 1 { "n1" } else { "n2" }
}

impl Cluster {
    pub(super) fn up(
        Script { options, has_own_service, has_gateway, .. }: &Script,
        fast_path: &str,
    ) -> Cluster {
        let all = format!(
            "--nodes 2 --pods 0 --family dual --underlay dual {options} --set mtu={MTU} --set fastPath={fast_path} \
             --set services=true --set serviceRanges=[10.96.0.0/16,fd00:10:96::/112]"
        );
        let lab = Lab::beside(&format!("t-{fast_path}"), &all.split(' ').collect::<Vec<_>>());
        let host = |name: &str, addresses| Host { name: name.into(), netns: lab.netns(name), addresses };
        let nodes = ["n1", "n2"].map(|name| host(name, vec![Place::node(&lab, name).address]));
        let settings = TIMEOUTS.map(|(name, value)| format!("echo {value} >nf_conntrack_{name}")).join("; ");
        nodes.iter().for_each(|node| drop(node.run(&format!("cd /proc/sys/net/netfilter; {settings}"))));
        let cluster = Cluster {
            client: Pod::add(&lab, "n1", BACKENDS, &[]),
            backends: (0..BACKENDS).map(|number| Pod::add(&lab, node_of(number), number, &[])).collect(),
            nodes,
            outside: host("outside", Family::ALL.map(outside).into()),
            wire: host("wire", Vec::new()),
            pods_added: BACKENDS + 1,
            has_own_service: *has_own_service,
            has_gateway: *has_gateway,
            lab,
        };
        // If a reset takes 10 ms, as in the sleeve under load, a client sends a tail loss probe (RFC 8985). The reset has deleted
        // the conntrack entry on the server's node by then, so the probe would get an entry and a flow record in only one lab.
        for client in [&cluster.client.host, &cluster.outside] {
            client.run("echo 0 >/proc/sys/net/ipv4/tcp_early_retrans");
        }
        cluster.deny(false);
        if *has_gateway {
            let selector = format!("tartan.dev/name == '{}'", cluster.client.host.name);
            apply(&cluster.lab, &gateway(&selector, &["n2"], &FLOATING).to_string());
            serve_sources(&cluster.outside.netns, SOURCE_PORT);
        }
        (0..BACKENDS).filter(|_| *has_own_service).for_each(|backend| cluster.label(backend));
        cluster.select(0);
        cluster.backends.iter().for_each(|pod| cluster.wait_until_reached(pod));
        cluster
    }

    /// Waits until the client and the pod reach each other. This also completes neighbor discovery, during which the kernel
    /// queues only a few packets.
    fn wait_until_reached(&self, pod: &Pod) {
        for node in ["n1", "n2"] {
            wait_until("both nodes know the pod", TIMEOUT, || {
                self.lab.ask(node, &["pods"]).to_string().contains(&format!("{}\"", pod.host.name))
            });
        }
        for family in Family::ALL {
            let place = |host: &Host| Place { netns: host.netns.clone(), address: host.address(family) };
            let (client, pod) = (place(&self.client.host), place(&pod.host));
            wait_until("the pod is reached", TIMEOUT, || {
                client.reaches(&pod, 7999) && pod.reaches(&client, 7999)
            });
        }
        for (family, source) in Family::ALL.into_iter().zip(FLOATING).filter(|_| self.has_gateway) {
            let server = SocketAddr::new(outside(family), SOURCE_PORT);
            wait_until("the gateway works", TIMEOUT, || {
                source_seen(&self.client.host.netns, server, Duration::from_millis(300))
                    == source.parse().ok()
            });
        }
    }

    /// Returns the host of a slot's client, and the address that it connects to.
    pub(super) fn ends(&self, number: usize, slot: Slot) -> (&Host, SocketAddr) {
        let (client, address) = match slot.target {
            Target::Backend(backend) => (&self.client.host, self.backends[backend].host.address(slot.family)),
            Target::Service => (&self.client.host, service(slot.family).ip()),
            Target::Outside => (&self.client.host, self.outside.address(slot.family)),
            Target::NodePort => (&self.outside, self.nodes[0].address(slot.family)),
        };
        (client, SocketAddr::new(address, FIRST_PORT + number as u16))
    }

    /// Returns a name for an address. Unlike the address, the name is the same in both labs.
    pub(super) fn name_of(&self, address: IpAddr) -> String {
        let pods = self.backends.iter().chain([&self.client]).map(|pod| &pod.host);
        match pods.chain([&self.outside]).find(|host| host.addresses.contains(&address)) {
            Some(host) => host.name.clone(),
            None if address == service(Family::of(address)).ip() => "service".into(),
            None if FLOATING.contains(&address.to_string().as_str()) => "gateway".into(),
            None => "node".into(),
        }
    }

    /// Makes a pod the only endpoint of the Service.
    pub(super) fn select(&self, backend: usize) {
        if self.has_own_service { self.apply_service(backend) } else { self.write_rules(backend) }
    }

    /// Applies a Tartan Service that selects the pod with this backend number, or any pod that later replaces it.
    fn apply_service(&self, backend: usize) {
        let port = |(port, protocol): (u16, &str)| json!({"name": format!("{}{port}", protocol.to_lowercase()), "protocol": protocol, "port": port, "nodePort": port});
        let ports =
            (FIRST_PORT..).take(SLOTS + 1).flat_map(|number| [(number, "TCP"), (number, "UDP")]).map(port);
        let spec = json!({
            "type": "NodePort", "clusterIPs": Family::ALL.map(|family| service(family).ip()),
            "selector": {"backend": backend.to_string()}, "ports": ports.collect::<Vec<_>>(),
        });
        let service =
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec});
        self.apply_and_sweep(&service);
    }

    fn label(&self, backend: usize) {
        let metadata = json!({"name": self.backends[backend].host.name, "labels": {"app": "pod", "backend": backend.to_string()}});
        self.apply_and_sweep(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata}));
    }

    /// Applies an object, and waits for the agents to delete the conntrack entries of former endpoints. Both labs must have
    /// done so before traffic continues.
    fn apply_and_sweep(&self, object: &Value) {
        apply(&self.lab, &object.to_string());
        std::thread::sleep(Duration::from_millis(600));
    }

    /// Replaces the nftables rules that implement the Service in the way that kube-proxy does.
    fn write_rules(&self, backend: usize) {
        let [ipv4, ipv6] = Family::ALL.map(|family| self.backends[backend].host.address(family));
        let [service_ipv4, service_ipv6] = Family::ALL.map(|family| service(family).ip());
        let node = self.nodes[0].address(Family::Ipv4);
        let rules = format!(
            "chain before {{ type nat hook prerouting priority dstnat
                ip daddr {service_ipv4} dnat ip to {ipv4}
                ip6 daddr {service_ipv6} dnat ip6 to {ipv6}
                ip daddr {node} meta l4proto {{ tcp, udp }} th dport 7000-7099 meta mark set 0x4000 dnat ip to {ipv4}
            }}
            chain after {{ type nat hook postrouting priority srcnat - 1
                meta mark 0x4000 meta mark set 0 masquerade
            }}"
        );
        self.nodes[0].set_rules("inet", &rules);
    }

    pub(super) fn replace(&mut self, backend: usize) {
        let old = &self.backends[backend];
        old.container.del();
        let new = Pod::add(&self.lab, node_of(backend), self.pods_added, &old.host.addresses);
        // Wait until the other node learns of the new pod and deletes its conntrack entries. The comparison reports any that
        // remain.
        holds_within(Duration::from_secs(5), || {
            let entries = self.nodes.iter().flat_map(Host::conntrack_entries);
            entries.flat_map(|entry| entry.addresses).all(|address| !new.host.addresses.contains(&address))
        });
        self.wait_until_reached(&new);
        self.backends[backend] = new;
        self.pods_added += 1;
        if self.has_own_service {
            self.label(backend);
        }
    }

    pub(super) fn deny(&self, denies: bool) {
        let first = if denies { 7900 } else { FIRST_PORT };
        let ports =
            ["TCP", "UDP"].map(|protocol| json!({"protocol": protocol, "port": first, "endPort": 7999}));
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "ports"},
            "spec": {"podSelector": {}, "ingress": [{"ports": ports}]},
        });
        apply(&self.lab, &policy.to_string());
    }

    pub(super) fn prefer(&self, path: &str) {
        let mut network = self.lab.ask("n1", &["get", "clusternetwork", "default"])[0].take();
        network["spec"]["paths"] = if path == "vxlan" { json!([path]) } else { json!([path, "vxlan"]) };
        apply(&self.lab, &network.to_string());
        for node in ["n1", "n2"] {
            wait_until("the node uses the path", TIMEOUT, || {
                self.lab.ask(node, &["peers"])[0]["path"] == path
            });
        }
        self.wait_until_reached(&self.backends[0]);
    }

    pub(super) fn narrow(&self, narrows: bool) {
        let verb = if narrows { "add" } else { "del" };
        let limit =
            format!("chain c {{ type filter hook forward priority 0; meta length > {NARROW_MTU} drop; }}");
        for (node, peer) in [(&self.nodes[0], &self.nodes[1]), (&self.nodes[1], &self.nodes[0])] {
            node.run(&format!("ip route {verb} {} dev eth0 mtu {NARROW_MTU}", peer.address(Family::Ipv4)));
            self.lab.status(&node.name);
        }
        self.wire.set_rules("bridge", if narrows { &limit } else { "" });
    }

    /// Makes the underlay mark all packets that support ECN as congested.
    pub(super) fn congest(&self, congests: bool) {
        let marks = "chain c { type filter hook forward priority 0; ip ecn ect0 ip ecn set ce; ip6 ecn ect0 ip6 ecn set ce; }";
        self.wire.set_rules("bridge", if congests { marks } else { "" });
    }

    /// Drops a node's VXLAN packets with inner TCP in a hook, or no longer drops them. The agents' probes pass, so that the path
    /// stays in use.
    pub(super) fn block(&self, node: usize, hook: Option<&str>) {
        let drops = "udp dport 8472 @th,224,16 0x0800 @th,312,8 6 drop; udp dport 8472 @th,224,16 0x86dd @th,288,8 6 drop";
        let chain = hook.map(|hook| format!("chain c {{ type filter hook {hook} priority 5; {drops}; }}"));
        self.nodes[node].set_rules("ip", &chain.unwrap_or_default());
        self.lab.status(&self.nodes[node].name);
    }

    pub(super) fn encrypt(&self, encrypts: bool) {
        let mut network = self.lab.ask("n1", &["get", "clusternetwork", "default"])[0].take();
        network["spec"]["encryption"] = if encrypts { "required" } else { "off" }.into();
        network["spec"]["authentication"] = "nodeKeys".into();
        // Without ESP in the kernel, only the sleeve can encrypt.
        network["spec"]["paths"] = json!(["vxlan", "sleeve"]);
        apply(&self.lab, &network.to_string());
        self.wait_until_reached(&self.backends[0]);
    }

    /// Removes the stopped node `n2` from the cluster. Its kernel keeps forwarding.
    pub(super) fn remove_peer(&self) {
        wait_until("n2 is removed", TIMEOUT, || {
            self.lab.verb("n1", &["node", "leave", "n2", "--yes"]).code == 0
        });
        wait_until("n1 has forgotten n2", TIMEOUT, || self.lab.ask("n1", &["peers"]) == json!([]));
    }

    pub(super) fn set_offloads(&self, is_on: bool) {
        let (state, opposite) = if is_on { ("on", "off") } else { ("off", "on") };
        let command = |link| format!("ethtool -K {link} tx {state} rx {state} tso {state}");
        for node in &self.nodes {
            node.run(&format!("{} gro {opposite}", command("eth0")));
        }
        self.wire.run(&format!("{}; {}", command("port0"), command("port1")));
    }

    pub(super) fn forget(&self, node: usize, number: usize, slot: Slot) {
        let protocol = if slot.is_tcp { "tcp" } else { "udp" };
        let (family, port) =
            (if slot.family == Family::Ipv4 { "ipv4" } else { "ipv6" }, FIRST_PORT + number as u16);
        // The exit code is 1 if there was no entry.
        self.nodes[node].run(&format!("conntrack -D -f {family} -p {protocol} --dport {port} || [ $? = 1 ]"));
    }

    /// Returns the flow log of both nodes.
    pub(super) fn flows(&self) -> Vec<Value> {
        let output = self.lab.verb_for_all_nodes(&["flows", "-o", "json"]).ok().stdout;
        output.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}
