//! Tests policies for traffic to and from nodes, including packets that a node sends with a pod's source address.

use std::io::ErrorKind;
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use serde_json::Value;
use tartan_scenarios::{Lab, inside};

use crate::{add_pods, apply, connects, lab, only_from};

/// Returns true if `tartan explain` on `n1` reports that the connection is allowed.
fn explain_allows(lab: &Lab, from: &str, to: &str, family: &str) -> bool {
    let answer = lab.verb("n1", &["explain", from, to, "--family", family]);
    assert!(answer.code < 2, "{answer:?}");
    answer.code == 0
}

#[test]
fn nodes_show_the_addresses_that_policies_have_to_allow() {
    let lab = lab("t-nodes", "routed");
    add_pods(&lab, &["web@n1"]);
    let server = lab.addresses("default/web");
    let nodes = lab.ask("n1", &["nodes"]);
    let node = |name: &str| {
        nodes.as_array().expect("a list").iter().find(|row| row["name"] == name).expect(name).clone()
    };
    let rule = |addresses: &[String]| {
        let peers = addresses.iter().map(|address| {
            let length = if address.contains(':') { 128 } else { 32 };
            format!("{{ipBlock: {{cidr: '{address}/{length}'}}}}")
        });
        only_from("web", &[])
            .replace("[]", &format!("[{{from: [{}]}}]", peers.collect::<Vec<_>>().join(", ")))
    };
    let texts = |list: &Value| {
        let list = list.as_array().expect("a list").iter();
        list.map(|text| text.as_str().expect("text").split('/').next().expect("an address").to_owned())
            .collect::<Vec<_>>()
    };
    let caller = lab.netns("n2");
    let shown = texts(&node("n2")["calls_pods_from"]);
    assert_eq!(shown.len(), 2, "one of each family: {nodes}");
    for (addresses, allowed) in [(shown, true), (texts(&node("n2")["addresses"]), false)] {
        apply(&lab, &rule(&addresses));
        for (address, family) in server.iter().zip(["ipv4", "ipv6"]) {
            assert_eq!(explain_allows(&lab, "node:n2", "web:80", family), allowed, "{addresses:?}");
            assert_eq!(connects(&caller, *address, 80), allowed, "{addresses:?}");
        }
    }
}

#[test]
fn policies_apply_to_node_packets_with_a_pods_source_address() {
    let lab = lab("t-nodes", "routed");
    add_pods(&lab, &["server@n1", "friend@n1", "foe@n1"]);
    apply(&lab, &only_from("server", &["friend"]));
    for (family, server) in lab.addresses("default/server").into_iter().enumerate() {
        let bind = || UdpSocket::bind((server, 7100)).expect("a socket");
        let receiver = inside(&lab.netns("default_server"), bind);
        receiver.set_read_timeout(Some(Duration::from_millis(500))).expect("a timeout");
        // Sends from the node with the client pod's source address, as IPVS does when it forwards packets for a Service.
        let send = |client: &str| {
            let client = lab.addresses(&format!("default/{client}"))[family];
            let sender = inside(&lab.netns("n1"), || {
                let kind = if client.is_ipv4() {
                    nix::sys::socket::AddressFamily::Inet
                } else {
                    nix::sys::socket::AddressFamily::Inet6
                };
                let flags = nix::sys::socket::SockFlag::SOCK_CLOEXEC;
                let socket =
                    nix::sys::socket::socket(kind, nix::sys::socket::SockType::Datagram, flags, None)
                        .expect("a socket");
                setsockopt(&socket, sockopt::IpTransparent, &true).expect("to set IP_TRANSPARENT");
                let address =
                    nix::sys::socket::SockaddrStorage::from(std::net::SocketAddr::new(client, 7200));
                nix::sys::socket::bind(std::os::fd::AsRawFd::as_raw_fd(&socket), &address)
                    .expect("the address");
                UdpSocket::from(socket)
            });
            // The send may fail if a policy denies the packet.
            let _ = sender.send_to(client.to_string().as_bytes(), (server, 7100));
            client
        };
        let mut buffer = [0; 64];
        send("foe");
        let refused = receiver.recv_from(&mut buffer).map_err(|error| error.kind());
        assert!(matches!(refused, Err(ErrorKind::WouldBlock | ErrorKind::TimedOut)), "{refused:?}");
        let client = send("friend");
        let (length, from) = receiver.recv_from(&mut buffer).expect("a friend's packet");
        assert_eq!((from.ip(), &buffer[..length]), (client, client.to_string().as_bytes()));
    }
}

fn underlay(lab: &Lab, node: &str) -> IpAddr {
    let address = lab.ask(node, &["status"])["uplink"]["addresses"][0].clone();
    address.as_str().and_then(|text| text.split('/').next()?.parse().ok()).expect("an address")
}

#[test]
fn egress_policies_hold_towards_a_pods_own_node() {
    for attachment in ["routed", "bridge"] {
        let lab = lab("t-nodes", attachment);
        add_pods(&lab, &["web@n1", "free@n1"]);
        let listen =
            |node: &str| inside(&lab.netns(node), || TcpListener::bind(("::", 10250)).expect("a port"));
        let _kubelets = ["n1", "n2"].map(listen);
        let shut = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: shut}\n\
                    spec: {podSelector: {matchLabels: {app: web}}, policyTypes: [Egress]}\n";
        apply(&lab, shut);
        let (web, free) = (lab.netns("default_web"), lab.netns("default_free"));
        for node in ["n1", "n2"] {
            let address = underlay(&lab, node);
            assert!(
                !connects(&web, address, 10250) && connects(&free, address, 10250),
                "{attachment}: {node}"
            );
        }
        assert!(!explain_allows(&lab, "web", "node:n1:10250", "ipv4"));
        // The node can still reach its pods, which kubelet's probes require.
        for address in lab.addresses("default/web") {
            assert!(connects(&lab.netns("n1"), address, 80), "{attachment}: {address}");
        }
        let network = lab.ask("n1", &["get", "clusternetwork", "default"]).to_string();
        assert!(network.contains(r#""egressToNode":"policy""#), "{network}");
        apply(&lab, &network.replace(r#""egressToNode":"policy""#, r#""egressToNode":"allow""#));
        assert!(connects(&web, underlay(&lab, "n1"), 10250) && !connects(&web, underlay(&lab, "n2"), 10250));
        assert!(explain_allows(&lab, "web", "node:n1:10250", "ipv4"));
    }
}
