//! Test harness: runs the `tartan` binary against a mock agent that has a canned response for each request.

use std::fs;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use tartan_api::explain::Party;
use tartan_api::rpc::{Answer, Failure, FailureCode, Request};
use tartan_model::Cidr;
use tartan_objects::object::ObjectKind;
use tartan_rpc::{Client, Handler, Server, Serving};
use tempfile::TempDir;

/// The exit code and output of a finished command.
#[derive(Debug)]
pub(crate) struct RunResult {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// Runs `tartan` with these arguments and empty standard input.
pub(crate) fn tartan(words: &[&str]) -> RunResult {
    run(Command::new(env!("CARGO_BIN_EXE_tartan")).args(words), "")
}

/// Runs a command to completion, with `input` on standard input. This function does not set `TARTAN_SOCKET`.
pub(crate) fn run(command: &mut Command, input: &str) -> RunResult {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).ok();
    let output = child.wait_with_output().unwrap();
    RunResult {
        code: output.status.code().unwrap(),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

/// A mock agent, and a temporary directory for its socket and the test's files.
pub(crate) struct Agent {
    folder: TempDir,
    handler: Arc<MockHandler>,
    _serving: Serving,
}

#[derive(Default)]
struct MockHandler {
    failure: Option<Failure>,
    empty: bool,
    unhealthy: bool,
    /// Objects to return for these kinds, instead of the default ones.
    objects: Vec<(ObjectKind, Value)>,
    /// The conditions in `status` before and after an `apply` request.
    conditions: Option<[Value; 2]>,
    /// The response to a `TestPasswords` request.
    password_test: Value,
    /// Whether a `Restart` request changes the start time in `status`, as a real restart does.
    restarts: bool,
    /// Whether the nodes run an old release that does not report which kinds of objects it supports.
    is_old: bool,
    /// Whether the count of denied packets grows with each request.
    is_refusing: bool,
    asked: Mutex<Vec<Request>>,
}

impl Handler for MockHandler {
    fn handle(&self, request: Request, _: Option<OwnedFd>, _: Client) -> Answer {
        let answer = match self.failure.as_ref() {
            Some(failure) => Answer::Error(failure.clone()),
            None if self.empty => Answer::Ok(json!([])),
            None => {
                let own = match &request {
                    Request::Get { kind, .. } => {
                        let objects = self.objects.iter().find(|(other, _)| other == kind);
                        objects.map(|(_, objects)| objects)
                    }
                    Request::TestPasswords => Some(&self.password_test),
                    _ => None,
                };
                let mut value = own.cloned().unwrap_or_else(|| answer(&request, !self.unhealthy));
                if let (Request::Status, Some([before, after])) = (&request, &self.conditions) {
                    let asked = self.asked.lock().unwrap();
                    let is_applied = asked.iter().any(|request| matches!(request, Request::Apply { .. }));
                    value["conditions"] = if is_applied { after.clone() } else { before.clone() };
                }
                if let (Request::Status, true) = (&request, self.restarts) {
                    let asked = self.asked.lock().unwrap();
                    let starts = asked.iter().filter(|request| matches!(request, Request::Restart)).count();
                    value["since"] = format!("2026-11-23T23:00:0{starts}Z").into();
                }
                if let (Request::Nodes, true) = (&request, self.is_old) {
                    value[0].as_object_mut().unwrap().remove("knows");
                }
                if let (Request::Denied, true) = (&request, self.is_refusing) {
                    value[0]["packets"] = (3 + self.asked.lock().unwrap().len()).into();
                }
                Answer::Ok(value)
            }
        };
        self.asked.lock().unwrap().push(request);
        answer
    }
}

impl Agent {
    pub(crate) fn new() -> Agent {
        Agent::serving(MockHandler::default())
    }

    pub(crate) fn empty() -> Agent {
        Agent::serving(MockHandler { empty: true, ..MockHandler::default() })
    }

    pub(crate) fn unhealthy() -> Agent {
        Agent::serving(MockHandler { unhealthy: true, ..MockHandler::default() })
    }

    /// Returns a mock agent that has these objects instead of the default ones of their kinds.
    pub(crate) fn with_objects(objects: Vec<(ObjectKind, Value)>) -> Agent {
        Agent::serving(MockHandler { objects, ..MockHandler::default() })
    }

    /// Returns a mock agent that reports the first conditions before an `apply`, and the second ones after it.
    pub(crate) fn with_conditions(conditions: [Value; 2]) -> Agent {
        Agent::serving(MockHandler { conditions: Some(conditions), ..MockHandler::default() })
    }

    /// Returns a mock agent that simulates a restart on request.
    pub(crate) fn restarting() -> Agent {
        Agent::serving(MockHandler { restarts: true, ..MockHandler::default() })
    }

    /// Returns a mock agent whose password test reports these peers. The password file is `password` in the agent's directory.
    pub(crate) fn with_password_test(peers: Value) -> Agent {
        let password_test = json!({"file": "password", "peers": peers});
        Agent::serving(MockHandler { password_test, ..MockHandler::default() })
    }

    /// Returns a mock agent whose node runs an old release, which supports only the original kinds of objects.
    pub(crate) fn with_old_node() -> Agent {
        Agent::serving(MockHandler { is_old: true, ..MockHandler::default() })
    }

    /// Returns a mock agent of an old release that stores policies without enforcing them, and reports these conditions.
    pub(crate) fn with_dormant_policies(conditions: Value) -> Agent {
        let unused = ObjectKind::ALL.into_iter().filter(|kind| matches!(kind, ObjectKind::Policy(_)));
        let objects = unused.map(|kind| (kind, json!([]))).collect();
        let conditions = Some([conditions.clone(), conditions]);
        Agent::serving(MockHandler { is_old: true, objects, conditions, ..MockHandler::default() })
    }

    /// Returns a mock agent whose count of denied packets keeps growing.
    pub(crate) fn refusing() -> Agent {
        Agent::serving(MockHandler { is_refusing: true, ..MockHandler::default() })
    }

    pub(crate) fn failing(code: FailureCode, message: &str) -> Agent {
        let failure = Some(Failure { code, message: message.into() });
        Agent::serving(MockHandler { failure, ..MockHandler::default() })
    }

    fn serving(prepared: MockHandler) -> Agent {
        let folder = tempfile::tempdir().unwrap();
        let handler = Arc::new(prepared);
        let server = Server::bind(&folder.path().join("tartand.sock")).unwrap();
        Agent { folder, handler: handler.clone(), _serving: server.serve(handler).unwrap() }
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.folder.path().join("tartand.sock")
    }

    pub(crate) fn tartan(&self, words: &[&str]) -> RunResult {
        self.tartan_reading(words, "")
    }

    pub(crate) fn tartan_reading(&self, words: &[&str], input: &str) -> RunResult {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tartan"));
        run(command.args(words).env("TARTAN_SOCKET", self.socket()).current_dir(&self.folder), input)
    }

    pub(crate) fn write(&self, path: &str, text: impl AsRef<[u8]>) {
        let path = self.folder.path().join(path);
        fs::create_dir_all(path.parent().unwrap_or(Path::new("/"))).unwrap();
        fs::write(path, text).unwrap();
    }

    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.folder.path().join(path)
    }

    /// Returns the requests that the agent has received since the previous call.
    pub(crate) fn asked(&self) -> Vec<Value> {
        let asked = std::mem::take(&mut *self.handler.asked.lock().unwrap());
        asked.iter().map(|request| serde_json::to_value(request).unwrap()).collect()
    }
}

/// Returns the YAML of a ClusterNetwork with this name.
pub(crate) fn network(name: &str) -> String {
    format!(
        "apiVersion: tartan.dev/v1alpha1\nkind: ClusterNetwork\nmetadata: {{name: {name}}}\nspec: {{encryption: \"off\"}}\n"
    )
}

/// Returns verdict changes from allow to deny, one for each protocol.
fn denied() -> Vec<Value> {
    let change = |protocol: &str| {
        let ports = if protocol == "icmp" { vec![] } else { vec!["1-65535"] };
        json!({"from": {"names": ["ops/probe"], "count": 1}, "to": {"names": ["shop/db", "shop/web"], "count": 2},
            "protocol": protocol, "ports": ports, "before": "allow", "after": "deny",
            "rule": {"kind": "NetworkPolicy", "namespace": "shop", "name": "closed", "index": null, "source": null}})
    };
    ["tcp", "udp", "sctp", "icmp"].map(change).into()
}

/// Returns an established connection that a Calico policy would cut.
fn ending() -> Value {
    json!({"direction": "ingress", "from": {"pod": "ops/probe", "address": "10.244.1.2"},
        "to": {"pod": "shop/db", "address": "10.244.1.3"}, "protocol": "tcp", "client_port": 40112, "port": 5432,
        "rule": {"kind": "GlobalNetworkPolicy", "apiVersion": "projectcalico.org/v3", "namespace": null, "name": "closed",
                 "index": 0, "source": null}})
}

fn answer(request: &Request, healthy: bool) -> Value {
    match request {
        Request::Status => json!({
            "node": "n1", "id": "0123456789abcdef0123456789abcdef", "version": "0.1.0", "state": "healthy", "healthy": healthy,
            "reasons": if healthy { vec![] } else { vec!["2 rows are not in the kernel", "the store is away"] },
            "warnings": ["peer n3: no answer through vxlan"], "store": {"kind": "sqlite", "connected": true}, "fabric": "overlay",
            "uplink": {"interface": "eth0", "mtu": 1500, "addresses": ["192.0.2.1/24"]},
            "peers": {"up": 1, "total": 2}, "endpoints": 2, "guards": "programs", "policies": 0,
            "networks": [
                {"name": "default", "attachment": "bridge", "mtu": 1450, "blocks": ["10.244.1.0/24"]},
                {"name": "blue", "attachment": "routed", "mtu": null, "blocks": []},
            ],
            "last_error": "the store\ndid not answer", "since": "2026-11-23T22:59:32Z",
        }),
        Request::Nodes => json!([
            {"name": "n1", "id": "0123456789abcdef0123456789abcdef", "addresses": ["192.0.2.1/24", "fd00::1/64"],
             "alive": true, "this": true, "blocks": ["10.244.1.0/24"], "labels": {"rack": "r1", "site": "x"},
             "knows": tartan_model::KNOWN_KINDS},
            {"name": "node-2.example", "id": "1123456789abcdef0123456789abcdef", "addresses": ["192.0.2.2/24"],
             "alive": false, "this": false, "blocks": []},
        ]),
        Request::Peers => json!([
            {"node": "n2", "address": "192.0.2.2", "path": "vxlan", "sealed": false, "mtu": 1450, "rtt_ms": 0.4321, "health": "works",
             "since": "2026-11-23T23:00:00Z", "blocked": [], "blocks": ["10.244.2.0/24", "fd00:10:244:2::/64"]},
            {"node": "n3", "address": null, "path": null, "sealed": false, "mtu": null, "rtt_ms": null, "since": null,
             "blocked": [{"path": "vxlan", "reason": "its address is in a pool", "code": "PeerAddressInPool"}], "blocks": []},
        ]),
        Request::Probe { peers } => {
            let row = |node: &str, ok: bool| {
                json!({"node": node, "network": "default", "path": "vxlan", "local": "10.244.1.0",
                "remote": "10.244.2.0", "mtu": 1450, "small_ms": 0.25, "full_ms": ok.then_some(0.5), "ok": ok,
                "reason": (!ok).then_some("large packets are lost: 1450 bytes get no answer, small ones do")})
            };
            let all = [row("n2", true), row("n3", false)];
            let is_wanted =
                |row: &&Value| peers.is_empty() || peers.iter().any(|name| row["node"] == name.as_str());
            all.iter().filter(is_wanted).cloned().collect()
        }
        Request::Endpoints => json!([
            {"pod": "default/p1", "network": "default", "addresses": ["10.244.1.2", "fd00:10:244:1::2"],
             "mac": "02:00:00:00:00:02", "attachment": "bridge", "link": "tt0123456789ab",
             "container": "c0ffee00c0ffee00c0ffee00", "interface": "eth0", "ready": true, "denied": {"ipv4": 3},
             "host_ports": [{"protocol": "tcp", "port": 8080, "to": 80}]},
        ]),
        Request::Denied => json!([
            {"pod": "default/p1", "link": "tt0123456789ab", "reason": "ipv4", "packets": 3, "bytes": 252},
            {"pod": null, "link": "eth0", "reason": "tunnel", "packets": 1, "bytes": 120},
            {"pod": "default/p1", "link": "ttfedcba987654", "reason": "policy", "packets": 5, "bytes": 300,
             "direction": "ingress", "from": {"pod": "default/p1", "address": "10.244.1.2"},
             "to": {"pod": "shop/db", "address": "10.244.1.3"}, "protocol": "tcp", "port": 5432, "icmp_type": null,
             "policy": {"kind": "NetworkPolicy", "namespace": "shop", "name": "closed", "index": null, "source": null},
             "default": true, "first": "2026-01-02T03:04:05Z", "last": "2026-01-02T03:04:06Z"},
            {"pod": null, "link": null, "reason": "policy", "packets": 1, "bytes": 104, "direction": "egress",
             "from": {"node": "n2", "address": "fd00::2"}, "to": {"address": "2001:db8::7"}, "protocol": "icmpv6",
             "port": null, "icmp_type": 128, "policy": null, "default": false, "first": "2026-01-02T03:04:05Z",
             "last": "2026-01-02T03:04:05Z"},
        ]),
        Request::Ipam => json!([
            {"network": "default", "pool": "10.244.0.0/16", "block": "10.244.1.0/24", "node": "n1", "used": 2,
             "capacity": 253},
            {"network": "default", "pool": "10.244.0.0/16", "block": "10.244.2.0/24", "node": "n2", "used": null,
             "capacity": 253},
        ]),
        Request::Routes => json!([
            {"dst": "10.244.2.0/24", "via": "10.244.2.0", "dev": "tartan.1", "purpose": "peer n2", "installed": true},
            {"dst": "10.244.1.0/24", "via": null, "dev": null, "purpose": "block", "installed": false},
            {"dst": "10.9.0.0/16", "via": "192.0.2.8", "dev": "eth0", "purpose": "learned", "installed": true,
             "next_hops": [{"gateway": "192.0.2.8", "dev": "eth0", "weight": 1},
                           {"gateway": "198.51.100.8", "dev": "eth1", "weight": 3}],
             "sources": ["bgp 192.0.2.8", "bgp 198.51.100.8"]},
        ]),
        Request::BgpPeers => json!([
            {"name": "n2", "address": "192.0.2.2", "as": 64512, "state": "Established", "bfd": "Up", "received": 2,
             "accepted": 2, "advertised": 1, "since": "2026-11-23T23:00:00Z", "last_error": null},
            {"name": "192.0.2.254", "address": "192.0.2.254", "as": 65000, "state": "Active", "received": 0,
             "accepted": 0, "advertised": 0, "since": null, "last_error": "it does not answer"},
        ]),
        Request::BgpRoutes { range } => {
            let routes = json!([
                {"prefix": "198.51.100.0/24", "next_hops": ["192.0.2.254"], "peer": "192.0.2.254",
                 "as_path": [65000, 65010], "communities": ["65000:7"], "best": true, "reason": null},
                {"prefix": "198.51.100.0/24", "next_hops": ["192.0.2.253"], "peer": "192.0.2.253",
                 "as_path": [65001, 65002, 65010], "communities": [], "best": false,
                 "reason": "longer AS path: 3 ASes, not 2"},
                {"prefix": "203.0.113.0/24", "next_hops": ["192.0.2.254"], "peer": "192.0.2.254", "as_path": [65000],
                 "communities": [], "best": false, "reason": "rejected by an import filter"},
            ]);
            let is_asked = |route: &&Value| {
                let prefix: Cidr = route["prefix"].as_str().unwrap().parse().unwrap();
                range.is_none_or(|range| range.covers(&prefix))
            };
            routes.as_array().unwrap().iter().filter(is_asked).cloned().collect()
        }
        Request::Explain(asked) => {
            let to = match asked.destination {
                Party::Address(address) => address.to_string(),
                Party::Node(_) | Party::Pod(_) | Party::Name(_) => "203.0.113.8".into(),
            };
            json!({
                "from": "10.244.1.2", "to": to, "verdict": "allow", "direction": null, "rule": null, "steps": [],
                "path": null, "sealed": false, "mtu": 1500, "route": null, "problem": null,
                "reason": "no policy is about either end", "calls": [],
            })
        }
        Request::Plan { objects } if objects.is_empty() => json!({"steps": [], "notes": []}),
        Request::Plan { objects }
            if objects.iter().any(|object| object.kind() == ObjectKind::NetworkPolicy) =>
        {
            json!({
                "steps": [], "notes": [], "left_out": 3,
                "verdicts": denied(),
                "connections": [ending()],
            })
        }
        Request::Plan { .. } => json!({"steps": ["+ link tartan.1", "- route 10.9.0.0/16"],
            "notes": ["peer n3: no underlay address of this family"]}),
        Request::Staged => json!([ending()]),
        Request::Lint => json!([
            {"code": "RuleNeverDecides", "message": "ingress rule 2 decides no connection",
             "rule": {"kind": "NetworkPolicy", "apiVersion": "projectcalico.org/v3", "namespace": "shop", "name": "web",
                      "index": 2, "source": {"file": "web.yaml", "line": 7}}},
        ]),
        Request::GroupsLeftOut => json!(0),
        Request::AllEndpoints => json!([]),
        Request::Unmatched { .. } | Request::Outages { .. } | Request::Confirm => json!([]),
        Request::Graph => json!([
            {"from": {"names": ["shop/web"], "count": 1}, "to": {"names": ["shop/db"], "count": 1}, "protocol": "tcp",
             "ports": ["5432"]},
        ]),
        Request::Apply { objects } => objects
            .iter()
            .map(|object| json!({"kind": object.kind(), "name": object.name(), "action": "created"}))
            .collect(),
        Request::Get { kind: ObjectKind::NetworkPolicy, .. } => json!([
            {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
             "metadata": {"name": "web", "namespace": "shop", "annotations": {"tartan.dev/applied-from": "shop.yaml:3"}},
             "spec": {"podSelector": {"matchLabels": {"app": "web"}, "matchExpressions": [
                {"key": "tier", "operator": "In", "values": ["a", "b"]}, {"key": "old", "operator": "DoesNotExist"}]},
                "policyTypes": ["Ingress", "Egress"], "ingress": [{}, {}]}},
            {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "deny", "namespace": "default"},
             "spec": {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{}]}},
        ]),
        Request::Get { kind: ObjectKind::Pod, .. } => json!([
            {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web-0", "namespace": "shop", "labels": {"app": "web"}},
             "spec": {"serviceAccountName": "robot", "containers": [{"ports": [
                {"name": "http", "containerPort": 8080}, {"containerPort": 53, "protocol": "UDP"}]}]}},
            {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "x"}},
        ]),
        Request::Get { kind: ObjectKind::Namespace, .. } => json!([
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop", "labels": {"team": "blue", "x/y": ""}}},
        ]),
        Request::Get { kind: ObjectKind::ServiceAccount, .. } => json!([]),
        Request::Get { kind: ObjectKind::BgpConfiguration, .. } => json!([
            {"apiVersion": "projectcalico.org/v3", "kind": "BGPConfiguration", "metadata": {"name": "default"},
             "spec": {"asNumber": 64513, "nodeToNodeMeshEnabled": false, "serviceClusterIPs": [{"cidr": "10.96.0.0/12"}]}},
        ]),
        Request::Get { kind: ObjectKind::BgpPeer, .. } => json!([
            {"apiVersion": "projectcalico.org/v3", "kind": "BGPPeer",
             "metadata": {"name": "rack1", "annotations": {"tartan.dev/applied-from": "bgp.yaml:3"}},
             "spec": {"nodeSelector": "rack == 'r1'", "peerIP": "192.0.2.254", "asNumber": 65000, "filters": ["pods"]}},
            {"apiVersion": "projectcalico.org/v3", "kind": "BGPPeer", "metadata": {"name": "reflectors"},
             "spec": {"peerSelector": "has(reflector)"}},
        ]),
        Request::Get { kind: ObjectKind::BgpFilter, .. } => json!([
            {"apiVersion": "projectcalico.org/v3", "kind": "BGPFilter", "metadata": {"name": "pods"},
             "spec": {"exportV4": [{"action": "Reject"}], "exportV6": [{"action": "Reject"}]}},
        ]),
        Request::Get { kind: ObjectKind::Node, .. } => json!([
            {"apiVersion": "projectcalico.org/v3", "kind": "Node",
             "metadata": {"name": "n1", "labels": {"rack": "r1"}},
             "spec": {"bgp": {"asNumber": 64520, "routeReflectorClusterID": "244.0.0.1"}}},
        ]),
        Request::Get { kind: ObjectKind::IpPool, .. } => json!([
            {"apiVersion": "projectcalico.org/v3", "kind": "IPPool", "metadata": {"name": "rack1"},
             "spec": {"cidr": "10.7.0.0/16", "nodeSelector": "rack == 'r1'", "vxlanMode": "CrossSubnet", "natOutgoing": true}},
            {"apiVersion": "projectcalico.org/v3", "kind": "IPPool", "metadata": {"name": "old"},
             "spec": {"cidr": "10.8.0.0/16", "disabled": true}},
        ]),
        Request::Get { kind: ObjectKind::IpReservation, .. } => json!([
            {"apiVersion": "projectcalico.org/v3", "kind": "IPReservation", "metadata": {"name": "routers"},
             "spec": {"reservedCIDRs": ["10.7.0.9", "10.7.1.0/24"]}},
        ]),
        Request::Get { kind: ObjectKind::IpamConfiguration, .. } => json!([
            {"apiVersion": "projectcalico.org/v3", "kind": "IPAMConfiguration", "metadata": {"name": "default"},
             "spec": {"strictAffinity": false, "autoAllocateBlocks": true, "maxBlocksPerHost": 4, "ipCooldownSeconds": 60}},
        ]),
        Request::Get { name, .. } => [name.as_deref().unwrap_or("default"), "blue"]
            .iter()
            .take(if name.is_some() { 1 } else { 2 })
            .map(|name| {
                json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "ClusterNetwork",
                "metadata": {"name": name}, "spec": {"pools": [{"cidr": "10.244.0.0/16", "blockSize": 24}],
                "masquerade": false, "encryption": "off"}})
            })
            .collect(),
        Request::Leave(leave) if leave.force => json!({"node": "n1", "blocks": [], "pods": [], "store": null,
            "stays": ["link tartan.1: Operation not permitted"]}),
        Request::Leave(_) => json!({"node": "n1", "pods": [], "store": null,
            "blocks": [{"network": "default", "block": "10.244.1.0/24"}]}),
        Request::Delete { kind, name } => json!({"kind": kind, "name": name, "action": "deleted"}),
        Request::Change { deleted, .. } => deleted
            .iter()
            .map(|(kind, name)| json!({"kind": kind, "name": name, "action": "deleted"}))
            .collect(),
        Request::Restart | Request::MeshConnect { .. } => Value::Null,
        Request::MeshStatus => json!({
            "mesh": "0123456789abcdef0123456789abcdef", "founder": "n1", "founded": "2026-11-23T22:59:32Z",
            "members": [
                {"node": "n1", "address": "192.0.2.1:8474", "state": "alive", "since": "2026-11-23T22:59:32Z",
                 "owned": 3840, "in_use": 1},
                {"node": "n2", "address": null, "state": "dead", "since": "2026-11-24T08:00:00Z",
                 "owned": 256, "in_use": 1, "advice": "start its agent, or tartan mesh forget n2"},
            ],
        }),
        Request::MeshForget { node, .. } => json!({"node": node, "pods": [], "store": null,
            "blocks": [{"network": "default", "block": "10.32.7.0/24"}]}),
        Request::Macs => json!([
            {"mac": "02:00:00:00:00:02", "node": "n1", "pod": "default/p1", "since": "2026-11-23T23:00:00Z"},
            {"mac": "02:00:00:00:00:01", "node": "n2", "pod": null, "since": null},
        ]),
        other => json!({"not prepared": other}),
    }
}
