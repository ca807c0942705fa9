//! Tests policies beside other programs' conntrack marks, labels and `NOTRACK` rules.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use tartan_dataplane::Row;
use tartan_dataplane::policy::Direction::{Egress, Ingress};
use tartan_dataplane::policy::Stage;
use tartan_kernel::netns;

use super::fixtures::{
    CLIENT, Flow, OTHER, SERVER, Topology, binding, create_all, failsafe, host_endpoint, identity, is_denied,
    local_pod, member, nft, passes, peer_set, policy_table, serve_in, table_with_stages,
};
use crate::common::{apply_ok, change, create, remove};

const ROUTER: [&str; 2] = ["10.1.0.1", "fd00:1::1"];

/// Returns the conntrack marks of all UDP connections on the router.
fn marks(net: &Topology) -> Vec<u32> {
    let read = || fs::read_to_string("/proc/thread-self/net/nf_conntrack").unwrap();
    let text = netns::run_in(net.router.fd(), read).unwrap();
    let mark = |line: &str| {
        let mark = line.split(' ').find_map(|word| word.strip_prefix("mark="))?;
        line.contains(" udp ").then(|| mark.parse().unwrap())
    };
    text.lines().filter_map(mark).collect()
}

/// Adds a base chain of another program to the router.
fn add_foreign(net: &Topology, hook: &str, priority: i32, rules: &str) {
    let table = format!(
        "table inet others {{ chain {hook} {{ type filter hook {hook} priority {priority}; {rules}; }}; }}"
    );
    let (added, text) = nft(&net.router, &[&table]);
    assert!(added, "{text}");
}

fn rows(epoch: u64) -> Vec<Row> {
    let mut rows = vec![policy_table(epoch), peer_set(1, Ingress, &[]), identity(3, Ingress, &[], 1)];
    rows.extend(CLIENT.map(|client| member(1, client)));
    rows.extend(SERVER.map(|server| binding(Ingress, server, 3)));
    rows.extend(SERVER.map(local_pod));
    rows.sort_by_key(|row| row.key());
    rows
}

fn flows(net: &Topology) -> [Flow; 2] {
    let mut flows = [0, 1].map(|family| Flow::new(net, CLIENT[family], SERVER[family], 7));
    assert!(flows.iter_mut().all(Flow::passes));
    flows
}

#[test]
fn a_connection_is_evaluated_only_once_in_an_epoch() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    apply_ok(&mut kernel, &create_all(&rows(0)));
    for epoch in [0, 94, 95, 1_000] {
        apply_ok(&mut kernel, &[change(&policy_table(0), &policy_table(epoch))]);
        let mut flows = flows(&net);
        apply_ok(&mut kernel, &CLIENT.map(|client| remove(member(1, client))));
        assert!(flows.iter_mut().all(Flow::passes), "epoch {epoch}");
        apply_ok(&mut kernel, &CLIENT.map(|client| create(member(1, client))));
    }
}

#[test]
fn an_idle_connection_does_not_match_a_later_epoch_with_the_same_labels() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    apply_ok(&mut kernel, &create_all(&rows(3)));
    let [mut denied, mut allowed] = flows(&net);
    apply_ok(&mut kernel, &[change(&policy_table(3), &policy_table(3 + 95)), remove(member(1, CLIENT[0]))]);
    assert!(denied.is_cut() && allowed.passes());
    // A new table starts with any epoch.
    apply_ok(&mut kernel, &[remove(policy_table(3 + 95))]);
    let without: Vec<Row> = rows(3).into_iter().filter(|row| *row != member(1, CLIENT[1])).collect();
    apply_ok(&mut kernel, &create_all(&without));
    assert!(denied.passes() && allowed.is_cut());
}

#[test]
fn conntrack_marks_are_neither_changed_nor_trusted() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    apply_ok(&mut kernel, &create_all(&rows(0)));
    add_foreign(&net, "prerouting", -150, "ct state new ct mark set 0x10005 ct label set 3");
    let mut flows = flows(&net);
    assert!((0..2).all(|family| is_denied(&net, OTHER[family], SERVER[family], 7)));
    apply_ok(&mut kernel, &[change(&policy_table(0), &policy_table(200))]);
    assert!(flows.iter_mut().all(Flow::passes));
    assert_eq!(marks(&net), [0x10005; 2]);
}

#[test]
fn notrack_rules_do_not_open_a_host_endpoint() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    for router in ROUTER {
        [22, 53, 51820].iter().for_each(|port| serve_in(&net.router, router, *port));
    }
    add_foreign(&net, "prerouting", -300, "udp dport { 22, 53, 51820 } notrack; meta l4proto tcp notrack");
    add_foreign(&net, "output", -300, "udp sport { 22, 53, 51820 } notrack; meta l4proto tcp notrack");
    assert!((0..2).all(|family| passes(&net, CLIENT[family], ROUTER[family], 53)));
    let mut rows = vec![
        table_with_stages(0, &[Stage::Local]),
        peer_set(1, Ingress, &[]),
        peer_set(2, Egress, &[]),
        identity(3, Ingress, &[], 1),
        identity(4, Egress, &[], 2),
        host_endpoint(Stage::Local, Ingress, Some("c"), 3),
        host_endpoint(Stage::Local, Egress, Some("c"), 4),
    ];
    for peers in ["0.0.0.0/0", "::/0"] {
        rows.extend([failsafe(Ingress, peers, 17, Some(22)), failsafe(Egress, peers, 17, Some(67))]);
        rows.push(failsafe(Egress, peers, 6, Some(2379)));
    }
    apply_ok(&mut kernel, &create_all(&rows));
    for family in 0..2 {
        assert!(is_denied(&net, CLIENT[family], ROUTER[family], 53));
        assert!(passes(&net, CLIENT[family], ROUTER[family], 22), "a failsafe port");
        assert!(Flow::from_port(&net.client, CLIENT[family], 67, ROUTER[family], 51820).is_cut(), "no reply");
        let store = SocketAddr::new(CLIENT[family].parse().unwrap(), 2379);
        let _server = netns::run_in(net.client.fd(), || TcpListener::bind(store)).unwrap().unwrap();
        let connect = || TcpStream::connect_timeout(&store, Duration::from_secs(5));
        netns::run_in(net.router.fd(), connect).unwrap().expect("a failsafe connection");
        assert!(Flow::of(&net.server, SERVER[family], ROUTER[family], 53).passes(), "another link");
    }
}
