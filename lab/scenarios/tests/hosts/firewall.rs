//! Tests the host firewall: all nodes are host endpoints, and a policy denies their traffic.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use tartan_scenarios::streams::{Kind, Stream};
use tartan_scenarios::{Lab, holds_within, inside, policies};

use crate::{OUTSIDE, WAIT_TIMEOUT};

/// The stores that agents reach over the network.
const STORES: [&str; 2] = ["etcd", "gossip"];
/// Two ports on the nodes: a failsafe port, which no policy can close, and an ordinary port.
const FAILSAFE: u16 = 22;
const OTHER: u16 = 8080;
/// How long to wait for a connection before a port is considered closed.
const CLOSED_PORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Makes every node a host endpoint. The failsafe ports do not include the store's ports.
const HOSTS: &str = "
apiVersion: projectcalico.org/v3
kind: KubeControllersConfiguration
metadata: {name: default}
spec: {controllers: {node: {hostEndpoint: {autoCreate: Enabled}}}}
---
apiVersion: projectcalico.org/v3
kind: FelixConfiguration
metadata: {name: default}
spec:
  failsafeInboundHostPorts: [{protocol: TCP, port: 22}]
  failsafeOutboundHostPorts: [{protocol: TCP, port: 22}]
";
/// A policy that denies the pod ranges of every preset. Pods' connections to other nodes are masqueraded, so it does not match
/// them.
const DENY_PODS: &str = "
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: closed}
spec:
  selector: role == 'host'
  ingress: [{action: Deny, source: {nets: [10.244.0.0/16, 10.32.0.0/12]}}, {action: Allow}]
";
/// A host endpoint for n1's uplink, in addition to the node's automatic one, which allows everything. It has no profile, so it
/// denies all ingress.
const LINK: &str = "
apiVersion: projectcalico.org/v3
kind: HostEndpoint
metadata: {name: n1-eth0}
spec: {node: n1, interfaceName: eth0}
";
const DENY_ALL: &str = "
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: closed}
spec: {selector: role == 'host', types: [Ingress, Egress]}
";

/// Returns true if a port accepts a connection. Uses a long timeout, for ports that are expected to be open.
fn answers(from: &Path, address: &str, port: u16) -> bool {
    answers_within(WAIT_TIMEOUT, from, address, port)
}

/// Returns true if a port accepts no connection. Uses a short timeout, for ports that are expected to be closed.
fn is_silent(from: &Path, address: &str, port: u16) -> bool {
    !answers_within(CLOSED_PORT_TIMEOUT, from, address, port)
}

fn answers_within(patience: Duration, from: &Path, address: &str, port: u16) -> bool {
    let at = SocketAddr::new(address.parse().unwrap(), port);
    inside(from, || TcpStream::connect_timeout(&at, patience)).is_ok()
}

#[test]
fn nodes_keep_working_under_a_deny_all_host_policy() {
    for store in STORES {
        let lab = Lab::up("t-firewall", &["--nodes", "2", "--pods", "1", "--store", store]);
        let [n1, n2, outside] = ["n1", "n2", "outside"].map(|place| lab.netns(place));
        let nodes = [("172.30.0.1", &n1), ("172.30.0.2", &n2)];
        // Simulate an administrator's SSH session that was opened before the firewall was enabled.
        let address: IpAddr = nodes[0].0.parse().unwrap();
        let session = Stream::start(Kind::Ask, &outside, &n1, address, FAILSAFE);
        let listen = |(address, netns): (&str, &PathBuf)| {
            [FAILSAFE, OTHER].map(|port| inside(netns, || TcpListener::bind((address, port)).unwrap()))
        };
        let _listeners = nodes.map(listen);
        for node in ["n1", "n2"] {
            lab.verb("n1", &["node", "label", node, "role=host"]).ok();
        }
        policies::apply(&lab, HOSTS);
        let is_open = |port| {
            let from_outside = nodes.iter().all(|(address, _)| answers(&outside, address, port));
            from_outside && answers(&n1, nodes[1].0, port) && answers(&n2, nodes[0].0, port)
        };
        assert!(is_open(FAILSAFE) && is_open(OTHER), "{store}: without a policy all ports must be open");

        policies::apply(&lab, DENY_PODS);
        let pod = lab.netns("default_p2");
        assert!(
            answers(&pod, nodes[0].0, OTHER),
            "{store}: the policy matched the pod's address instead of its node's"
        );
        let told = lab.verb("n2", &["explain", "p2", "node:n1:8080"]);
        assert_eq!(told.code, 0, "{store}: {told:?}");

        policies::apply(&lab, LINK);
        assert!(is_silent(&outside, nodes[0].0, OTHER), "{store}: the link is open");
        let told = lab.verb("n2", &["explain", OUTSIDE, "node:n1:8080"]);
        assert_eq!(told.code, 1, "{store}: {told:?}");
        lab.verb("n1", &["delete", "hostendpoint", "n1-eth0"]).ok();

        policies::apply(&lab, DENY_ALL);
        assert!(is_open(FAILSAFE), "{store}: a failsafe port is closed");
        for (address, _) in nodes {
            assert!(is_silent(&outside, address, OTHER), "{store}: {address} is open");
        }
        assert!(is_silent(&n1, nodes[1].0, OTHER) && is_silent(&n2, nodes[0].0, OTHER), "{store}");
        assert!(session.lives(), "{store}: the session has ended");
        lab.assert_full(2, &[]);
        let own = lab.addresses("default/p1")[0].to_string();
        assert!(answers(&n1, &own, 80), "{store}: a node does not reach its own pod");
        lab.in_pod("p1", &["ping", "-n", "-q", "-c1", "-W1", OUTSIDE]);

        // An agent that starts with the firewall closed still reaches the store, so the policy can be deleted again.
        lab.end_agent("n2", Signal::SIGTERM);
        lab.start_healthy("n2");
        lab.verb("n2", &["delete", "globalnetworkpolicy", "closed"]).ok();
        assert!(holds_within(WAIT_TIMEOUT, || is_open(OTHER)), "{store}: nodes stay closed");
    }
}
