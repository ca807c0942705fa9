//! Tests of Services while endpoints, agents and nodes are added, removed or restarted.

use std::collections::BTreeSet;
use std::net::{TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use serde_json::json;
use tartan_scenarios::calls::{Answer, Load, call_on, datagram_socket, pods_at};
use tartan_scenarios::figures::promised;
use tartan_scenarios::{Lab, inside, wait_until};

use crate::testbed::{
    NODE_PORT, NODES, TIMEOUT, add_web, condition, node_ports, relabel, set_cable, up, wait_for_condition,
    wait_for_pods,
};

const CLIENT: &str = "default_client";

fn ask(socket: &UdpSocket) -> Answer {
    call_on(socket, Duration::from_millis(100))
}

fn has_table(lab: &Lab, node: &str) -> bool {
    lab.on_node(node, &["nft", "list", "tables"]).contains("tartan.services")
}

#[test]
fn udp_flows_follow_their_endpoints() {
    let lab = up("--preset canal");
    relabel(&lab, "web2", "spare");
    let web = add_web(&lab, &json!({"type": "NodePort"}));
    let flows = web.cluster.iter().map(|it| (CLIENT, *it)).chain(node_ports("n3").map(|it| ("wire", it)));
    let sockets: Vec<UdpSocket> =
        flows.map(|(from, to)| inside(&lab.netns(from), || datagram_socket(to).unwrap())).collect();
    let all_reach = |pod: Option<&str>| {
        wait_until(&format!("all flows reach {pod:?}"), TIMEOUT, || {
            sockets.iter().filter(|socket| ask(socket).pod() == pod).count() == sockets.len()
        });
    };
    (0..20).for_each(|_| all_reach(Some("web1")));
    relabel(&lab, "web2", "web");
    assert!(sockets.iter().all(|socket| ask(socket).pod() != Some("web2")));
    let start = Instant::now();
    relabel(&lab, "web1", "spare");
    all_reach(Some("web2"));
    promised("cached UDP flows leave a removed endpoint", start.elapsed(), Duration::from_secs(1));
    relabel(&lab, "web2", "spare");
    all_reach(None);
    relabel(&lab, "web1", "web");
    all_reach(Some("web1"));

    // The restarted agent must remove the conntrack entries of an endpoint that was deleted while the agent was down.
    lab.lab(&["fault", "add", "kill", "n3"]).ok();
    lab.lab(&["pod", "add", "web3", "--node", "n2", "-l", "app=web"]).ok();
    lab.lab(&["pod", "delete", "web1"]).ok();
    lab.lab(&["fault", "clear"]).ok();
    all_reach(Some("web3"));

    // That also applies to a whole Service.
    lab.lab(&["fault", "add", "kill", "n3"]).ok();
    lab.verb("n1", &["delete", "service", "web"]).ok();
    lab.lab(&["fault", "clear"]).ok();
    all_reach(None);
}

#[test]
fn an_endpoint_change_leaves_other_flows_cached() {
    const ROUNDS: u64 = 12;
    let lab = up("--preset canal");
    lab.lab(&["pod", "add", "other", "--node", "n2", "-l", "app=web"]).ok();
    let web = add_web(&lab, &json!({}));
    let server = (lab.addresses("default/web1")[0], 80).into();
    let socket = inside(&lab.netns(CLIENT), || datagram_socket(server).unwrap());
    let hits = || lab.status("n3")["fast_path"]["hits"].as_u64().unwrap();
    wait_until("the flow is cached", TIMEOUT, || ask(&socket).pod().is_some() && hits() > 20);
    let before = hits();
    for round in 0..ROUNDS {
        relabel(&lab, "other", if round % 2 == 0 { "spare" } else { "web" });
        assert_eq!(call_on(&socket, TIMEOUT).pod(), Some("web1"));
    }
    // If each endpoint change invalidated the flow, no packet would hit the fast path cache.
    assert!(hits() - before > ROUNDS / 2, "{} of {} packets were cached", hits() - before, 2 * ROUNDS);
    wait_for_pods(&lab, CLIENT, web.cluster[0], &["other", "web1", "web2"]);
}

#[test]
fn connections_and_affinities_survive_restarts_of_agents() {
    let lab = up("--preset canal");
    let web = add_web(&lab, &json!({"type": "NodePort", "sessionAffinity": "ClientIP"}));
    web.cluster.iter().for_each(|target| wait_for_one(&lab, *target));
    let chosen = || web.cluster.iter().map(|target| pods_at(&lab.netns(CLIENT), *target)).collect::<Vec<_>>();
    let before = chosen();
    let targets = web.cluster.iter().map(|it| (CLIENT, *it)).chain(node_ports("n3").map(|it| ("wire", it)));
    let loads: Vec<Load> = targets.map(|(from, target)| Load::start(&lab.netns(from), target)).collect();
    for _ in 0..4 {
        NODES.iter().for_each(|node| drop(lab.lab(&["fault", "add", "kill", node]).ok()));
        assert_eq!(chosen(), before);
        lab.lab(&["fault", "clear"]).ok();
        lab.wait_until_healthy(&NODES);
        assert_eq!(chosen(), before);
    }
    Load::assert_none_failed(loads);
    let first = before[0].first().unwrap();
    relabel(&lab, first, "spare");
    wait_for_pods(&lab, CLIENT, web.cluster[0], &[if first == "web1" { "web2" } else { "web1" }]);
}

fn wait_for_one(lab: &Lab, target: std::net::SocketAddr) {
    wait_until("one endpoint answers", TIMEOUT, || {
        let pods: BTreeSet<String> = pods_at(&lab.netns(CLIENT), target);
        pods.len() == 1 && pods.iter().all(|pod| pod.starts_with("web"))
    });
}

#[test]
fn endpoints_of_a_dead_node_are_skipped_unless_they_are_the_last() {
    let lab = up("--preset canal");
    let web = add_web(&lab, &json!({}));
    let target = web.cluster[0];
    wait_for_pods(&lab, CLIENT, target, &["web1", "web2"]);
    set_cable(&lab, "n2", false);
    wait_for_pods(&lab, CLIENT, target, &["web1"]);
    set_cable(&lab, "n2", true);
    wait_for_pods(&lab, CLIENT, target, &["web1", "web2"]);

    // Drop packets from pod addresses to `n2` itself. The probes now fail, but the pod on `n2` is still reachable.
    let rules = "table inet probes { chain c { type filter hook input priority -400; ip saddr 10.244.0.0/16 drop; \
                 ip6 saddr fd00:10:244::/56 drop; }; }";
    lab.on_node("n2", &["nft", rules]);
    wait_for_pods(&lab, CLIENT, target, &["web1"]);
    relabel(&lab, "web1", "spare");
    wait_for_pods(&lab, CLIENT, target, &["web2"]);
}

#[test]
fn a_host_keeps_its_ports_and_has_no_table_without_services() {
    let lab = up("--preset canal");
    let state = || {
        ["nft list tables | sort; ip route; ip -6 route; sysctl net.ipv4.conf.all.route_localnet"]
            .map(|it| lab.on_node("n3", &["sh", "-c", it]))
    };
    let before = state();
    assert!(!has_table(&lab, "n3"));
    let listener = inside(&lab.netns("n3"), || TcpListener::bind(("::", NODE_PORT)).unwrap());
    add_web(&lab, &json!({"type": "NodePort"}));
    assert!(wait_for_condition(&lab, "n3", "ServiceNotServed").contains("30080"));
    wait_for_pods(&lab, "wire", node_ports("n1")[0], &["web1", "web2"]);
    let client = inside(&lab.netns("wire"), || std::net::TcpStream::connect(node_ports("n3")[0]).unwrap());
    listener.set_nonblocking(true).unwrap();
    wait_until("the host's program gets the connection", TIMEOUT, || listener.accept().is_ok());
    drop((client, listener));
    // The host's program can bind the port again, even after the agent has restarted.
    lab.lab(&["fault", "add", "kill", "n3"]).ok();
    lab.lab(&["fault", "clear"]).ok();
    wait_for_condition(&lab, "n3", "ServiceNotServed");
    wait_for_pods(&lab, "wire", node_ports("n3")[0], &["refused"]);
    drop(inside(&lab.netns("n3"), || TcpListener::bind(("::", NODE_PORT)).unwrap()));
    lab.verb("n1", &["delete", "service", "web"]).ok();
    wait_until("the table is gone", TIMEOUT, || !has_table(&lab, "n3"));
    add_web(&lab, &json!({"type": "NodePort"}));
    wait_until("the conflict has ended", TIMEOUT, || condition(&lab, "n3", "ServiceNotServed").is_none());
    wait_for_pods(&lab, "wire", node_ports("n3")[0], &["web1", "web2"]);
    assert!(inside(&lab.netns("n3"), || TcpListener::bind(("0.0.0.0", NODE_PORT))).is_err());

    // Kill the agent first: while it runs, the kernel does not let other processes delete its table.
    lab.lab(&["fault", "add", "kill", "n3"]).ok();
    lab.on_node("n3", &["nft", "delete table inet tartan.services"]);
    lab.lab(&["fault", "clear"]).ok();
    wait_for_pods(&lab, "wire", node_ports("n3")[1], &["web1", "web2"]);
    lab.verb("n1", &["delete", "service", "web"]).ok();
    wait_until("nothing of the Service is left", TIMEOUT, || state() == before);
}
