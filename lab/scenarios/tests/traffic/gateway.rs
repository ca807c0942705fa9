//! Measures the throughput of an egress gateway, and what gateways cost the pods that they do not select.

use std::net::SocketAddr;
use std::time::Duration;

use tartan_model::Family;
use tartan_scenarios::gateways::{FLOATING, gateway, outside, serve_sources, source_seen};
use tartan_scenarios::policies::apply;
use tartan_scenarios::traffic::{Metric, Way};
use tartan_scenarios::{CROWD_POOLS, Lab, PER_PEER, Place, figures, lock, pod_of_peer, wait_until};

use crate::{median, pods};

const OBJECTS: usize = 100;
const SELECTED_PODS: usize = 10_000;
const ROUNDS: usize = 45;
const TIMEOUT: Duration = Duration::from_secs(60);

fn up(name: &str) -> Lab {
    Lab::beside(
        name,
        &["--nodes", "2", "--pods", "1", "--preset", "canal", "--family", "dual", "--set", CROWD_POOLS],
    )
}

fn to_outside(lab: &Lab) -> Way {
    Way { from: Place::pod(lab, "p1").netns, to: lab.netns("outside"), address: outside(Family::Ipv4) }
}

/// Returns the second and the third path's results, relative to the first path's in the same round.
fn ratios(ways: &[Way; 3], metric: Metric) -> [f64; 2] {
    let mut rounds = Vec::new();
    for number in 0..ROUNDS {
        let mut values = [0.0; 3];
        for at in (number..number + 3).map(|turn| turn % 3) {
            values[at] = ways[at].measure(metric);
        }
        rounds.push(values);
    }
    [1, 2].map(|at| median(rounds.iter().map(|values| values[at] / values[0]).collect()))
}

fn add_crowd(lab: &Lab) {
    let peers = SELECTED_PODS / PER_PEER;
    lab.add_crowd(0..peers);
    let pod = |number: usize| {
        pod_of_peer(number / PER_PEER, number % PER_PEER, Some(&format!("app=a{}", number % OBJECTS)))
    };
    lab.write_entries(&(0..SELECTED_PODS).map(pod).collect::<Vec<_>>());
    ["n1", "n2"].into_iter().for_each(|node| lab.wait_for_routes(node, peers, TIMEOUT));
}

fn measure_other_pods() {
    let labs = ["bench-none", "bench-again", "bench-many"].map(up);
    let object = |number: usize| {
        let address = format!("172.30.201.{}", number + 1);
        let mut object = gateway(&format!("app == 'a{number}'"), &["n1", "n2"], &[&address]);
        object["metadata"]["name"] = format!("g{number}").into();
        object.to_string()
    };
    apply(&labs[2], &(0..OBJECTS).map(object).collect::<Vec<_>>().join("\n---\n"));
    apply(&labs[2], &gateway("app == 'steered'", &["n2"], &["172.30.202.1"]).to_string());
    labs.iter().for_each(add_crowd);
    for node in ["n1", "n2"] {
        wait_until("the candidate serves all pods", TIMEOUT, || {
            let set = labs[2].on_node(node, &["nft", "list", "set", "inet", "tartan.egress", "served_ipv4"]);
            set.matches("172.30.201.").count() == SELECTED_PODS
        });
    }
    measure_connections(&labs, "no selected pod");

    for lab in &labs {
        lab.lab(&["pod", "add", "steered", "--node", "n1", "-l", "app=steered"]).ok();
    }
    wait_until("the node steers the pod", TIMEOUT, || {
        labs[2].on_node("n1", &["ip", "rule"]).contains("8401:")
    });
    measure_connections(&labs, "a selected pod");
}

/// Measures the connections of a pod that is not selected. `neighbors` describes the other pods of its node.
fn measure_connections(labs: &[Lab; 3], neighbors: &str) {
    for (server, ways) in [
        ("another node's pod", labs.each_ref().map(pods)),
        ("an outside host", labs.each_ref().map(to_outside)),
    ] {
        let [control, ratio] = ratios(&ways, Metric::Connect);
        let what =
            format!("TCP handshake with {server}, from a node with {neighbors}, relative to no gateways ↓");
        figures::row(
            &what,
            &format!("{ratio:.3} (A/A control: {control:.3})"),
            &figures::aim("≤ 1.05", ratio <= 1.05),
        );
    }
}

/// Sends the outside traffic of `p1` through `n2` with a routing rule and SNAT.
fn build_detour(lab: &Lab) {
    let (client, server) = (Place::pod(lab, "p1").address, outside(Family::Ipv4));
    let route = lab.on_node("n1", &["ip", "route", "get", &Place::pod(lab, "p2").address.to_string()]);
    let next_hop = route.split_whitespace().nth(2).unwrap();
    let snat = |to: &str| {
        format!(
            "nft 'table ip detour {{ chain c {{ type nat hook postrouting priority 90; ip saddr {client} ip daddr {server} snat to {to}; }}; }}'"
        )
    };
    let steer = format!(
        "ip route add {server} via {next_hop} dev tartan.1 onlink table 7; ip rule add from {client} table 7; {}",
        snat(&client.to_string())
    );
    lab.on_node("n1", &["sh", "-ec", &steer]);
    lab.on_node(
        "n2",
        &["sh", "-ec", &format!("ip address add {}/32 dev eth0; {}", FLOATING[0], snat(FLOATING[0]))],
    );
}

fn measure_throughput() {
    let labs = ["bench-manual", "bench-again", "bench-gateway"].map(up);
    labs[..2].iter().for_each(build_detour);
    apply(&labs[2], &gateway("tartan.dev/name == 'p1'", &["n2"], &FLOATING[..1]).to_string());
    let ways = labs.each_ref().map(to_outside);
    for way in &ways {
        serve_sources(&way.to, 80);
        wait_until("the detour works", TIMEOUT, || {
            source_seen(&way.from, SocketAddr::new(way.address, 80), Duration::from_secs(1))
                == FLOATING[0].parse().ok()
        });
    }
    let [control, ratio] = ratios(&ways, Metric::OneStream);
    let what = "One stream through a gateway, relative to the same detour with a routing rule and SNAT ↑";
    figures::row(
        what,
        &format!("{ratio:.2} (A/A control: {control:.2})"),
        &figures::aim("≥ 0.9", ratio >= 0.9),
    );
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn compare() {
    let _lock = lock();
    figures::table(
        "Egress gateways",
        &format!(
            "Preset `canal`, IPv4, two nodes; medians of {ROUNDS} rounds. For the handshakes, {OBJECTS} gateways select \
             {SELECTED_PODS} remote pods, both nodes are candidates of all, and the client is not selected."
        ),
    );
    measure_other_pods();
    measure_throughput();
    println!("BENCH-END");
}
