//! Tests host policies with `applyOnForward`, `preDNAT` and `doNotTrack`. `tartan explain` must predict what happens to each
//! connection.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::thread;
use std::time::Duration;

use serde_json::json;
use tartan_scenarios::{Container, Lab, inside, policies};

use crate::{OUTSIDE, WAIT_TIMEOUT};

/// The addresses of the outside host and of the node, for IPv4 and for IPv6.
const ENDS: [(&str, &str); 2] = [(OUTSIDE, "172.30.0.1"), ("2001:db8:ffff::2", "fd00:30::1")];
/// Ports of servers on the node, of which the first is a failsafe port. `PUBLISHED` holds the host ports that are forwarded to
/// a pod.
const OWN: [u16; 2] = [22, 8082];
const PUBLISHED: [(u16, u16); 2] = [(8080, 80), (8081, 81)];
/// How long to wait for a connection before a port is considered closed.
const CLOSED_PORT_TIMEOUT: Duration = Duration::from_millis(500);

/// A host endpoint for n1's uplink. It has no profile, so it denies all ingress to the node.
const LINK: &str = "
apiVersion: projectcalico.org/v3
kind: HostEndpoint
metadata: {name: n1-eth0, labels: {role: link}}
spec: {node: n1, interfaceName: eth0}
";
/// Policy specs that are applied one after another, each with the ports that must then be open.
const POLICIES: [(&str, &[u16]); 4] = [
    ("ingress: [{action: Allow, protocol: TCP, destination: {ports: [80]}}]", &[22, 8080]),
    (
        "preDNAT: true, ingress: [{action: Deny, protocol: TCP, destination: {ports: [8080]}}, \
         {action: Allow, protocol: TCP, destination: {ports: [8082]}}]",
        &[22, 8081, 8082],
    ),
    // Without connection tracking, replies are evaluated separately, so port 8082 also needs an egress rule.
    (
        "doNotTrack: true, ingress: [{action: Allow, protocol: TCP, destination: {ports: [8082]}}]",
        &[22, 8080, 8081],
    ),
    (
        "doNotTrack: true, ingress: [{action: Allow, protocol: TCP, destination: {ports: [8082]}}], \
         egress: [{action: Allow, protocol: TCP, source: {ports: [8082]}}]",
        &[22, 8080, 8081, 8082],
    ),
];

#[test]
fn a_node_forwards_only_what_its_policies_allow() {
    let lab =
        Lab::up("t-passing", &["--nodes", "1", "--pods", "0", "--family", "dual", "--underlay", "dual"]);
    let container = Container::make(&lab, "n1", 1);
    let ports = PUBLISHED.map(|(from, to)| json!({"hostPort": from, "containerPort": to, "protocol": "tcp"}));
    container.call_with("ADD", &[("runtimeConfig", json!({"portMappings": ports}))]).ok();
    let listen = |at: &Path, address: &str, port| inside(at, || TcpListener::bind((address, port)).unwrap());
    let (n1, pod) = (lab.netns("n1"), container.netns());
    let _own = ENDS.map(|(_, node)| OWN.map(|port| listen(&n1, node, port)));
    let _published = PUBLISHED.map(|(_, port)| listen(&pod, "::", port));

    policies::apply(&lab, LINK);
    assert_answers(&lab, "no policy", &[22, 8080, 8081]);
    for (spec, open) in POLICIES {
        let object =
            "apiVersion: projectcalico.org/v3\nkind: GlobalNetworkPolicy\nmetadata: {name: passing}\n";
        let spec = format!("selector: role == 'link', applyOnForward: true, {spec}");
        policies::apply(&lab, &format!("{object}spec: {{{spec}}}\n"));
        assert_answers(&lab, &spec, open);
    }
}

/// Asserts that the outside host can connect to exactly the ports in `open`, and that `tartan explain` agrees.
#[track_caller]
fn assert_answers(lab: &Lab, about: &str, open: &[u16]) {
    let outside = lab.netns("outside");
    let difference = |(client, node): (&str, &str), port: u16| {
        let (address, is_open): (IpAddr, bool) = (node.parse().unwrap(), open.contains(&port));
        let patience = if is_open { WAIT_TIMEOUT } else { CLOSED_PORT_TIMEOUT };
        let call = || TcpStream::connect_timeout(&SocketAddr::new(address, port), patience);
        let answers = inside(&outside, call).is_ok();
        let told = lab.verb("n1", &["explain", client, &format!("node:n1:{port}")]);
        let is_right = answers == is_open && told.code == i32::from(!is_open);
        (!is_right).then(|| format!("{node} port {port} answers: {answers}; {told:?}"))
    };
    let ports = OWN.into_iter().chain(PUBLISHED.map(|(port, _)| port));
    let calls = ports.flat_map(|port| ENDS.map(|ends| (ends, port)));
    let wrong: Vec<String> = thread::scope(|scope| {
        let asked: Vec<_> = calls.map(|(ends, port)| scope.spawn(move || difference(ends, port))).collect();
        asked.into_iter().filter_map(|thread| thread.join().unwrap()).collect()
    });
    assert!(wrong.is_empty(), "{about}:\n{}", wrong.join("\n"));
}
