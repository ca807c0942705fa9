//! Compares `tartan explain` and `tartan plan` with real connections from pods, nodes and outside, under random policies.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use serde_json::json;
use tartan_api::explain::{Explain, Explanation, Party, Verdict};
use tartan_api::rpc::Request;
use tartan_api::verb::VerdictChange;
use tartan_model::{Cidr, Family, ProtocolNumber};
use tartan_netlab::agent;
use tartan_scenarios::gateways::{FLOATING, gateway, serve_sources, source_seen};
use tartan_scenarios::lookups::{DENIED_TIMEOUT, RESOLVER, RESOLVER_V6, Stub, only_names, server_address};
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, SeededRng, calls, inside};

use crate::planned::{Target, lists, plan};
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
    target: Target,
}

impl Connection {
    fn works(&self, timeout: Duration) -> bool {
        inside(&self.netns, || TcpStream::connect_timeout(&self.server, timeout).is_ok())
    }

    /// Returns the source that an outside server sees, if that is an egress address.
    fn egress_address(&self) -> Option<IpAddr> {
        let source = source_seen(&self.netns, self.server, calls::TIMEOUT).unwrap();
        FLOATING.contains(&source.to_string().as_str()).then_some(source)
    }

    /// Returns true if `explain` allows the connection, its reason, and the egress address.
    fn explain(&self, lab: &Lab) -> (bool, String, Option<IpAddr>) {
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
            Ok(answer) => (answer.verdict == Verdict::Allow, answer.reason, answer.egress_address),
            Err(error) if format!("{error:#}").contains("has no ready pod") => {
                (false, format!("{error:#}"), None)
            }
            Err(error) => panic!("{error:#}"),
        }
    }
}

fn lab_with_names(preset: &str) -> Lab {
    let lab =
        up(&format!("--preset {preset} --set trustedResolvers=[{RESOLVER}] --set lookupGraceSeconds=86400"));
    lab.serve_outside_names();
    serve_sources(&lab.netns("outside"), PORT);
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
    let mut servers = Vec::new();
    let mut add =
        |address: IpAddr, port: u16, target: Target| servers.push((SocketAddr::new(address, port), target));
    for pod in PODS {
        for address in lab.addresses(&format!("default/{pod}")) {
            add(address, PORT, Target::Pod(pod));
        }
    }
    for family in Family::ALL {
        add(server_address(family, 1), PORT, Target::Outside("h1.a.test"));
        add(server_address(family, 2), PORT, Target::Outside("*.b.test"));
    }
    for (service, port) in [("web1", NODE_PORT), ("web2", NODE_PORT + 1)] {
        for node in NODES {
            for address in node_ports(node) {
                add(address.ip(), port, Target::NodePort { service, node });
            }
        }
        for (key, target) in
            [("addresses", Target::ClusterIp(service)), ("external_addresses", Target::LoadBalancer(service))]
        {
            for address in serde_json::from_value::<Vec<IpAddr>>(row(lab, "n1", service)[key].take()).unwrap()
            {
                add(address, PORT, target);
            }
        }
    }
    let mut all = Vec::new();
    for (server, target) in servers {
        for (pod, node) in PODS.into_iter().zip(NODES) {
            let client = Party::Pod(format!("default/{pod}").parse().unwrap());
            all.push(Connection {
                netns: lab.netns(&format!("default_{pod}")),
                node,
                client,
                server,
                target,
            });
            all.push(Connection {
                netns: lab.netns(node),
                node,
                client: Party::Node(node.parse().unwrap()),
                server,
                target,
            });
        }
        if matches!(target, Target::NodePort { .. }) {
            let client = Party::Address(if server.is_ipv4() { RESOLVER } else { RESOLVER_V6 });
            all.push(Connection { netns: lab.netns("outside"), node: "n3", client, server, target });
        }
    }
    all
}

/// Returns whether each connection works, and adds a line to `wrong` if `explain` says otherwise.
fn try_all(lab: &Lab, connections: &[Connection], wrong: &mut Vec<String>) -> Vec<bool> {
    // A connection that reuses the ports of an unfinished one would get that one's translation.
    for node in NODES {
        lab.on_node(node, &["conntrack", "-F"]);
    }
    thread::scope(|scope| {
        let mut attempts = Vec::new();
        for connection in connections {
            let (is_allowed, reason, source) = connection.explain(lab);
            let timeout = if is_allowed { calls::TIMEOUT } else { DENIED_TIMEOUT };
            attempts.push((
                connection,
                is_allowed,
                reason,
                source,
                scope.spawn(move || connection.works(timeout)),
            ));
        }
        let mut results = Vec::new();
        for (connection, is_allowed, reason, source, attempt) in attempts {
            let Connection { client, server, target, .. } = connection;
            let works = attempt.join().unwrap();
            if works != is_allowed {
                wrong.push(format!("explain: {client} to {server}: works: {works}, but: {reason}"));
            } else if works && matches!(target, Target::Outside(_)) && connection.egress_address() != source {
                wrong.push(format!("explain: {client} to {server}: the egress address is not {source:?}"));
            }
            results.push(works);
        }
        results
    })
}

/// Adds a line to `wrong` for each real change that the rows lack, and for each row about a pod and a Service without one.
fn check_plan(
    rows: &[VerdictChange],
    changed: &[(&Connection, bool)],
    named: &[Cidr],
    wrong: &mut Vec<String>,
) {
    let is_listed = |row: &VerdictChange, (it, works): &(&Connection, bool)| {
        (row.after == Verdict::Allow) == *works
            && lists(row, (&it.client, it.node), it.server, it.target, named)
    };
    for change @ (Connection { client, server, .. }, works) in changed {
        if !rows.iter().any(|row| is_listed(row, change)) {
            wrong.push(format!("plan: {client} to {server}: works: {works}, but the change is not listed"));
        }
    }
    for row in rows {
        let is_tried = row.to.names[0].starts_with("service:") && row.from.names[0].starts_with("default/");
        if is_tried && !changed.iter().any(|change| is_listed(row, change)) {
            wrong.push(format!("plan: no connection has changed like this: {row:?}"));
        }
    }
}

/// Applies random objects and edits them. Returns the number of real verdicts that the edits have changed.
fn check_seed(lab: &Lab, seed: u64, failures: &mut Vec<String>) -> usize {
    let mut generator = Generator(SeededRng::new(seed));
    let mut objects: Vec<String> =
        (0..Generator::OBJECTS).map(|number| generator.object(number).to_string()).collect();
    apply(lab, &objects.join("\n---\n"));
    let connections = connections(lab);
    let mut wrong = Vec::new();
    let mut before = try_all(lab, &connections, &mut wrong);
    let mut count = 0;
    for _ in 0..EDITS {
        let number = generator.0.below(Generator::OBJECTS);
        let edit = generator.object(number).to_string();
        let rows = plan(lab, &edit);
        apply(lab, &edit);
        let after = try_all(lab, &connections, &mut wrong);
        let changed = (0..after.len()).filter(|at| before[*at] != after[*at]);
        let changed = Vec::from_iter(changed.map(|at| (&connections[at], after[at])));
        let policies = objects.iter().chain([&edit]).filter(|text| !text.contains("LoadBalancer"));
        let named =
            Vec::from_iter(policies.flat_map(|text| text.split('"')).filter_map(|word| word.parse().ok()));
        check_plan(&rows, &changed, &named, &mut wrong);
        if !wrong.is_empty() {
            failures.push(format!(
                "seed {seed}:\n{}\n{}\nedit: {edit}",
                wrong.join("\n"),
                objects.join("\n---\n")
            ));
            wrong.clear();
        }
        count += changed.len();
        objects[number as usize] = edit;
        before = after;
    }
    count
}

fn check_seeds(lab: Lab, first: u64) {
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
    let changed: usize = (first..first + count).map(|seed| check_seed(&lab, seed, &mut failures)).sum();
    println!("{count} seeds changed {changed} real verdicts");
    assert!(failures.is_empty() && changed > 0, "{}", failures.join("\n"));
}

#[test]
fn random_verdicts_are_right_with_canal() {
    check_seeds(lab_with_names("canal"), 0);
}

#[test]
fn random_verdicts_are_right_with_calico() {
    check_seeds(lab_with_names("calico"), 1000);
}

#[test]
fn random_verdicts_and_sources_are_right_with_an_egress_gateway() {
    let lab = lab_with_names("canal");
    apply(&lab, &gateway("app in {'web2', 'client'}", &["n2"], &FLOATING).to_string());
    for family in Family::ALL {
        let server = SocketAddr::new(server_address(family, 1), PORT);
        tartan_scenarios::wait_until("the gateway works", TIMEOUT, || {
            source_seen(&lab.netns("default_client"), server, DENIED_TIMEOUT).is_some()
        });
    }
    check_seeds(lab, 2000);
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
    for name in ["web.tartan:80", "web.default:80", "web.default.svc.cluster.local:80"] {
        let explained = lab.verb("n3", &["explain", "client", name]);
        assert!(explained.code == 1 && explained.stdout.contains("Service default/web"), "{explained:?}");
    }
    assert_eq!(lab.verb("n3", &["explain", "client", "nobody.tartan:80"]).code, 2);

    let balanced = service.external.iter().find(|it| it.is_ipv4() && it.ip() != address).unwrap();
    let from_outside = || lab.verb("n1", &["explain", &RESOLVER.to_string(), &balanced.to_string()]);
    from_outside().ok();
    lab.verb("n1", &["delete", "ippool", "lb4"]).ok();
    tartan_scenarios::wait_until("the address is explained", TIMEOUT, || {
        from_outside().stderr.contains("no IPPool contains it")
    });
}
