//! Compares `tartan explain` with real connections from pods, nodes and outside, under random policies.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use tartan_api::explain::{Explain, Explanation, Party, Verdict};
use tartan_api::rpc::Request;
use tartan_model::{Family, ProtocolNumber};
use tartan_netlab::agent;
use tartan_scenarios::lookups::{
    DENIED_TIMEOUT, RESOLVER, RESOLVER_V6, Stub, only_names, serve_echo, server_address,
};
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, SeededRng, calls, inside};

use crate::random_policies::{Generator, calico};
use crate::testbed::*;

const PODS: [&str; 3] = ["web1", "web2", "client"];
const EDITS: usize = 4;

struct Connection {
    netns: PathBuf,
    /// The node whose agent knows the client's lookups.
    node: &'static str,
    client: Party,
    server: SocketAddr,
}

impl Connection {
    fn works(&self, timeout: Duration) -> bool {
        inside(&self.netns, || TcpStream::connect_timeout(&self.server, timeout).is_ok())
    }

    /// Returns true if `explain` allows the connection, and its reason.
    fn explain(&self, lab: &Lab) -> (bool, String) {
        let request = Request::Explain(Explain {
            source: self.client.clone(),
            destination: Party::Address(self.server.ip()),
            port: self.server.port(),
            protocol: ProtocolNumber::TCP,
            family: None,
            source_port: None,
            icmp: None,
            http: None,
        });
        match agent::ask::<Explanation>(
            &lab.name().parse().unwrap(),
            &self.node.parse().unwrap(),
            &request,
            TIMEOUT,
        ) {
            Ok(answer) => (answer.verdict == Verdict::Allow, answer.reason),
            Err(error) if format!("{error:#}").contains("has no ready pod") => (false, format!("{error:#}")),
            Err(error) => panic!("{error:#}"),
        }
    }
}

fn lab_with_names(preset: &str) -> Lab {
    let lab =
        up(&format!("--preset {preset} --set trustedResolvers=[{RESOLVER}] --set lookupGraceSeconds=86400"));
    lab.serve_outside_names();
    serve_echo(&lab.netns("outside"), PORT);
    add_pools(&lab, ON_LINK);
    for pod in PODS {
        for (name, family) in
            [("h1.a.test", Family::Ipv4), ("h2.b.test", Family::Ipv4), ("h2.b.test", Family::Ipv6)]
        {
            inside(&lab.netns(&format!("default_{pod}")), || {
                Stub::udp(RESOLVER, TIMEOUT).resolve(name, family)
            })
            .unwrap();
        }
    }
    lab
}

fn connections(lab: &Lab) -> Vec<Connection> {
    let mut external = Vec::new();
    let mut internal: Vec<IpAddr> = PODS.map(|pod| lab.addresses(&format!("default/{pod}"))).concat();
    internal
        .extend([1, 2].iter().flat_map(|number| Family::ALL.map(|family| server_address(family, *number))));
    for (service, port) in [("web1", NODE_PORT), ("web2", NODE_PORT + 1)] {
        external.extend(NODES.into_iter().flat_map(node_ports).map(|node| SocketAddr::new(node.ip(), port)));
        for key in ["addresses", "external_addresses"] {
            internal
                .extend(serde_json::from_value::<Vec<IpAddr>>(row(lab, "n1", service)[key].take()).unwrap());
        }
    }
    let mut all = Vec::new();
    for server in internal.iter().map(|address| SocketAddr::new(*address, PORT)).chain(external.clone()) {
        for (pod, node) in PODS.into_iter().zip(NODES) {
            let client = Party::Pod(format!("default/{pod}").parse().unwrap());
            all.push(Connection { netns: lab.netns(&format!("default_{pod}")), node, client, server });
            all.push(Connection {
                netns: lab.netns(node),
                node,
                client: Party::Node(node.parse().unwrap()),
                server,
            });
        }
    }
    for server in external {
        let client = Party::Address(if server.is_ipv4() { RESOLVER } else { RESOLVER_V6 });
        all.push(Connection { netns: lab.netns("outside"), node: "n3", client, server });
    }
    all
}

/// Returns a line for each connection whose explanation is wrong.
fn disagreements(lab: &Lab, connections: &[Connection]) -> Vec<String> {
    thread::scope(|scope| {
        let mut checks = Vec::new();
        for connection in connections {
            let (is_allowed, reason) = connection.explain(lab);
            checks.push(scope.spawn(move || {
                let works = connection.works(if is_allowed { calls::TIMEOUT } else { DENIED_TIMEOUT });
                (works != is_allowed).then(|| {
                    format!("{} to {}: works: {works}, but: {reason}", connection.client, connection.server)
                })
            }));
        }
        checks.into_iter().filter_map(|check| check.join().unwrap()).collect()
    })
}

fn check_seeds(preset: &str, first: u64) {
    let lab = lab_with_names(preset);
    for (pod, node) in PODS.into_iter().zip(NODES) {
        relabel(&lab, pod, pod);
        let mut host = calico(
            "HostEndpoint",
            node,
            &json!({"node": node, "interfaceName": "*",
            "expectedIPs": node_ports(node).map(|it| it.ip()), "profiles": ["projectcalico-default-allow"]}),
        );
        host["metadata"]["labels"]["node"] = node.into();
        apply(&lab, &host.to_string());
    }
    let count: u64 = std::env::var("TARTAN_EXPLAIN_SEEDS").map_or(1, |count| count.parse().unwrap());
    let mut failures = Vec::new();
    for seed in first..first + count {
        let mut generator = Generator(SeededRng::new(seed));
        let mut objects: Vec<Value> =
            (0..Generator::OBJECTS).map(|number| generator.object(number)).collect();
        for _ in 0..=EDITS {
            let text = Vec::from_iter(objects.iter().map(Value::to_string)).join("\n---\n");
            apply(&lab, &text);
            let wrong = disagreements(&lab, &connections(&lab));
            if !wrong.is_empty() {
                failures.push(format!("seed {seed}:\n{}\n{text}", wrong.join("\n")));
                break;
            }
            let number = generator.0.below(Generator::OBJECTS);
            objects[number as usize] = generator.object(number);
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn random_verdicts_are_right_with_canal() {
    check_seeds("canal", 0);
}

#[test]
fn random_verdicts_are_right_with_calico() {
    check_seeds("calico", 1000);
}

#[test]
fn a_name_of_a_service_and_an_address_without_a_pool_are_not_allowed() {
    let lab = lab_with_names("canal");
    let address = server_address(Family::Ipv4, 1);
    let service = add_web(&lab, &json!({"type": "LoadBalancer", "externalIPs": [address]}));
    wait_for_pods(&lab, "default_client", (address, PORT).into(), &["web1", "web2"]);
    apply(&lab, &only_names("client", &["h1.a.test"]).to_string());
    assert!(inside(&lab.netns("default_client"), || TcpStream::connect_timeout(
        &(address, PORT).into(),
        DENIED_TIMEOUT
    )
    .is_err()));
    let explained = lab.verb("n3", &["explain", "client", "h1.a.test:80", "-o", "json"]);
    assert!(explained.code == 1 && explained.stdout.contains("leads to a Service"), "{explained:?}");

    let balanced = service.external.iter().find(|it| it.is_ipv4() && it.ip() != address).unwrap();
    let from_outside = || lab.verb("n1", &["explain", &RESOLVER.to_string(), &balanced.to_string()]);
    from_outside().ok();
    lab.verb("n1", &["delete", "ippool", "lb4"]).ok();
    tartan_scenarios::wait_until("the address is explained", TIMEOUT, || {
        from_outside().stderr.contains("no IPPool contains it")
    });
}
