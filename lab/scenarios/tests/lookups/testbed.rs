//! A lab with the pods `client` and `other` on `n1`, and with DNS servers and web servers on the outside host.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::path::Path;

use serde_json::{Value, json};
use tartan_model::Family;
use tartan_scenarios::lookups::{
    ALLOWED_TIMEOUT, DENIED_TIMEOUT, Stub, serve_echo, serve_names, server_address,
};
use tartan_scenarios::policies::{add_pods, apply};
use tartan_scenarios::{Lab, inside, metrics};

pub(crate) use tartan_scenarios::lookups::{RESOLVER, RESOLVER_V6};

pub(crate) const UNTRUSTED: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 255, 53));
/// A trusted address that tests give to a Service or to a cache on the node.
pub(crate) const SERVICE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 0, 10));
pub(crate) const CACHE: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 20, 10));
pub(crate) const PORT: u16 = 443;
pub(crate) const OTHER_PORT: u16 = 80;

/// Starts the lab without any policy.
pub(crate) fn open(options: &str) -> Lab {
    let trusted = json!([RESOLVER, RESOLVER_V6, SERVICE, CACHE]);
    let all = format!(
        "--nodes 2 --pods 0 --family dual --underlay dual --set trustedResolvers={trusted} {options}"
    );
    let lab = Lab::up("t-lookups", &all.split_whitespace().collect::<Vec<_>>());
    lab.serve_outside_names();
    let outside = lab.netns("outside");
    serve_names(&outside, (UNTRUSTED, 53).into());
    [PORT, OTHER_PORT].into_iter().for_each(|port| serve_echo(&outside, port));
    add_pods(&lab, &["client@n1", "other@n1"]);
    lab
}

/// Starts the lab, in which `client` and `other` may reach only DNS servers and `*.allowed.test`.
pub(crate) fn up(options: &str) -> Lab {
    let lab = open(options);
    apply(&lab, &policy(&["*.allowed.test"]));
    lab
}

pub(crate) fn policy(names: &[&str]) -> String {
    policy_with(&json!({"domains": names, "ports": [PORT]}))
}

/// Returns a policy that allows DNS, and TCP to this destination.
pub(crate) fn policy_with(destination: &Value) -> String {
    let rule = |protocol, destination: &Value| json!({"action": "Allow", "protocol": protocol, "destination": destination});
    let dns = json!({"ports": [53, 5353]});
    let egress = [rule("UDP", &dns), rule("TCP", &dns), rule("TCP", destination)];
    let spec = json!({"selector": "app in {'client', 'other'}", "types": ["Egress"], "egress": egress});
    json!({"apiVersion": "projectcalico.org/v3", "kind": "NetworkPolicy", "metadata": {"name": "names"}, "spec": spec})
        .to_string()
}

pub(crate) fn in_client<T: Send>(lab: &Lab, run: impl FnOnce() -> T + Send) -> T {
    inside(&lab.netns("default_client"), run)
}

/// Looks up the IPv4 address of `name`, and asserts that the answer is the address of test server `number`.
#[track_caller]
pub(crate) fn look_up(netns: &Path, resolver: IpAddr, name: &str, number: u32) {
    let addresses =
        inside(netns, || Stub::udp(resolver, ALLOWED_TIMEOUT).resolve(name, Family::Ipv4)).unwrap();
    assert_eq!(addresses, [server_address(Family::Ipv4, number)], "{name}");
}

/// Opens a connection that must be allowed, from the current thread's namespace.
#[track_caller]
pub(crate) fn connect(server: IpAddr) -> TcpStream {
    let stream = TcpStream::connect_timeout(&(server, PORT).into(), ALLOWED_TIMEOUT);
    stream.unwrap_or_else(|error| panic!("{server}: {error}"))
}

#[track_caller]
pub(crate) fn assert_allowed(netns: &Path, number: u32) -> TcpStream {
    inside(netns, || connect(server_address(Family::Ipv4, number)))
}

pub(crate) fn is_denied(netns: &Path, number: u32, port: u16) -> bool {
    let server = (server_address(Family::Ipv4, number), port).into();
    inside(netns, || TcpStream::connect_timeout(&server, DENIED_TIMEOUT)).is_err()
}

/// Returns true if the server echoes a byte in time.
pub(crate) fn echoes(mut stream: &TcpStream, timeout: std::time::Duration) -> bool {
    stream.set_read_timeout(Some(timeout)).unwrap();
    stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0])).is_ok()
}

pub(crate) fn serve_metrics(lab: &Lab) {
    lab.configure("n1", &format!("metrics_listen = \"unix:{}\"", lab.file("n1", "metrics.sock").display()));
}

pub(crate) fn metric(lab: &Lab, name: &str) -> f64 {
    let samples = metrics::samples(&lab.file("n1", "metrics.sock"));
    *samples.get(name).unwrap_or_else(|| panic!("no {name} in {samples:?}"))
}

/// Returns the message of the status condition `code` on `n1`, if the node reports it.
pub(crate) fn condition(lab: &Lab, code: &str) -> Option<String> {
    let status = lab.verb("n1", &["status", "-o", "json"]).json();
    let found = status["conditions"].as_array()?.iter().find(|it| it["code"] == code)?;
    found["message"].as_str().map(Into::into)
}

/// Stages the suggested default deny, as the guide does, and returns its text.
pub(crate) fn stage_default_deny(lab: &Lab) -> String {
    let policies = lab.verb_for_all_nodes(&["policy", "suggest", "--default-deny", "--staged"]).stdout;
    apply(lab, &policies);
    policies
}

/// Returns the lab's network with one changed setting.
pub(crate) fn network_with(lab: &Lab, key: &str, value: Value) -> String {
    let mut network = lab.ask("n1", &["get", "clusternetwork"])[0].take();
    network["spec"][key] = value;
    network.to_string()
}
