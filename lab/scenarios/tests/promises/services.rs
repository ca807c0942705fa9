//! Test Services on all nodes, implemented either by Tartan or by nftables rules like kube-proxy's.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use serde_json::json;
use tartan_scenarios::{Lab, SECRET, inside};

use crate::apply;
use crate::packets::Pod;
use crate::plan::NODES;

const PORT: u16 = 6053;
const DELIVERY_TIME: Duration = Duration::from_millis(120);

/// A Service with one ClusterIP per family, backed by one pod.
pub(crate) struct Service {
    pub(crate) addresses: Vec<IpAddr>,
}

impl Service {
    /// Applies a Service that Tartan implements for the pod `name`, and labels the pod with `app=NAME`.
    pub(crate) fn apply(lab: &Lab, name: &str, port: u16) -> Service {
        let metadata = json!({"name": name, "labels": {"app": name}});
        let ports =
            [port, PORT].map(|port| json!({"name": format!("p{port}"), "port": port, "protocol": "UDP"}));
        let spec =
            json!({"ipFamilyPolicy": "PreferDualStack", "selector": metadata["labels"], "ports": ports});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata});
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec});
        apply(lab, "n1", &format!("{pod}\n---\n{service}")).ok();
        let mut stored = lab.ask("n1", &["get", "service", name]);
        Service { addresses: serde_json::from_value(stored[0]["spec"]["clusterIPs"].take()).unwrap() }
    }

    /// Adds rules like kube-proxy's, which masquerade connections from nodes but not from pods.
    pub(crate) fn add(lab: &Lab, number: u8, pod: &Pod) -> Service {
        let mut addresses = Vec::new();
        for target in &pod.addresses {
            let (family, address) = if target.is_ipv4() {
                ("ip", format!("10.96.0.{number}"))
            } else {
                ("ip6", format!("fd00:10:96::{number}"))
            };
            let table = format!(
                "table {family} service{number} {{
                    chain pods {{ type nat hook prerouting priority -100; {family} daddr {address} dnat to {target}; }}
                    chain node {{ type nat hook output priority -100; {family} daddr {address} meta mark set 0x4000 dnat to {target}; }}
                    chain source {{ type nat hook postrouting priority 99; meta mark 0x4000 meta mark set 0 masquerade fully-random; }}
                }}"
            );
            for node in NODES {
                // A packet from the node itself needs a route before its destination is translated.
                lab.on_node(node, &["ip", "route", "add", &address, "dev", "eth0"]);
                lab.on_node(node, &["nft", &table]);
            }
            addresses.push(address.parse().unwrap());
        }
        Service { addresses }
    }

    /// Sends `SECRET` from each node to the Service, whose pod echoes it. Returns the requests that got no reply.
    pub(crate) fn unanswered(&self, lab: &Lab, pod: &Pod) -> Vec<String> {
        let (server, mut calls) = (pod.listen(PORT), Vec::new());
        for (node, address) in NODES.iter().flat_map(|node| self.addresses.iter().map(move |it| (node, *it)))
        {
            let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
            let socket = inside(&lab.netns(node), || UdpSocket::bind(any)).unwrap();
            socket.set_nonblocking(true).unwrap();
            // A failed send counts as a request without a reply.
            let _ = socket.send_to(SECRET, SocketAddr::new(address, PORT));
            calls.push((format!("{node} to {address}"), socket));
        }
        std::thread::sleep(DELIVERY_TIME);
        server.echo();
        std::thread::sleep(DELIVERY_TIME);
        calls
            .into_iter()
            .filter(|(_, socket)| socket.recv(&mut [0; 64]).is_err())
            .map(|(call, _)| call)
            .collect()
    }
}
