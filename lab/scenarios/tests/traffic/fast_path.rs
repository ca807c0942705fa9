//! Compares the fast path with the kernel's path, and with stand-ins for the data paths of other products.

use std::time::Duration;

use tartan_model::{Cidr, Family};
use tartan_scenarios::policies::apply;
use tartan_scenarios::traffic::{CONNECTIONS, Metric};
use tartan_scenarios::{Lab, figures, lock, programs};

use crate::product_rules::{Rules, SERVICES};
use crate::stand_in::{ManualNetwork, VXLAN_PORT};
use crate::{ROUNDS, Series, measure, median, pods, print, series};

const NODES: [&str; 2] = ["n1", "n2"];
/// Isolates all pods, and allows them to reach each other.
const POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: pods}, \
                      spec: {podSelector: {}, ingress: [{from: [{podSelector: {}}]}]}}";

/// Starts a lab with one pod on each of two nodes. A policy isolates the pods, if the preset enforces policies.
pub(crate) fn isolated_pods(name: &str, family: Family, flags: &[&str]) -> Lab {
    let word = if family == Family::Ipv4 { "ipv4" } else { "ipv6" };
    let size = ["--nodes", "2", "--pods", "1", "--family", word, "--underlay", "ipv4"];
    let lab = Lab::beside(name, &[&size, flags].concat());
    if !flags.contains(&"flannel") {
        apply(&lab, POLICY);
    }
    lab
}

/// Adds the model of kube-proxy's rules to both nodes.
pub(crate) fn with_kube_proxy(lab: Lab) -> Lab {
    for node in NODES {
        for family in Family::ALL {
            Rules::new(family).with_kube_proxy().install(&lab.netns_name(node));
        }
    }
    lab
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn compare() {
    let _lock = lock();
    figures::section(
        "Pod traffic",
        &format!(
            "Traffic between pods on two nodes over an IPv4 underlay, relative to IPv4 traffic between the hosts in the same round \
             (median of {ROUNDS} rounds). Tartan has default settings, and a policy isolates the pods. Routes are measured with IPv4 \
             only. The CPU time per GB is that of the whole machine.\n\n\
             A stand-in imitates another product, which was not measured itself. The stand-ins for Canal and Calico have the \
             product's data path, conntrack, and a model of its iptables rules with one policy. The bare stand-ins have no rules, no \
             conntrack and no anti-spoofing.\n\n\
             The nodes of Tartan and of the stand-ins for Canal and Calico have kube-proxy's rules for {SERVICES} Services. All rules \
             exist for both address families."
        ),
    );
    for (family, word) in [(Family::Ipv4, "ipv4"), (Family::Ipv6, "ipv6")] {
        let up = |name, flags: &[&str]| with_kube_proxy(isolated_pods(name, family, flags));
        let [on, again] = ["bench-on", "bench-again"].map(|name| up(name, &["--preset", "canal"]));
        let off = up("bench-off", &["--preset", "canal", "--set", "fastPath=off"]);
        let calico_rules = |pool: Cidr| Rules::new(pool.family()).with_calico(pool).with_kube_proxy();
        let canal = |lab| {
            let rules = |pool, block| calico_rules(pool).with_flannel(pool, block);
            ManualNetwork::overlay(lab, Family::Ipv4, family).with_rules(rules)
        };
        let spare =
            ["bench-vxlan", "bench-bare"].map(|name| Lab::beside(name, &["--nodes", "1", "--pods", "0"]));
        let bare = ManualNetwork::overlay(&spare[1], Family::Ipv4, family);
        let calico_vxlan = ManualNetwork::overlay(&spare[0], Family::Ipv4, family)
            .with_rules(|pool, _| calico_rules(pool).with_untracked_port(VXLAN_PORT));
        let mut all = vec![
            series("Host to host", bare.line()),
            series("Tartan, canal", pods(&on)),
            series("Tartan, canal, fast path off", pods(&off)),
            series("Stand-in: Canal", canal(&on).pods()),
            series("Stand-in: Calico, VXLAN", calico_vxlan.pods()),
            series("Stand-in: bare VXLAN", bare.pods()),
            series("Stand-in: bare BPF tunnel", ManualNetwork::bpf_tunnel(&off, family).pods()),
        ];
        let calico = (family == Family::Ipv4).then(|| up("bench-direct", &["--preset", "calico"]));
        if let Some(calico) = &calico {
            let routes = ManualNetwork::direct(calico, family).with_rules(|pool, _| calico_rules(pool));
            all.extend([
                series("Tartan, calico", pods(calico)),
                series("Stand-in: Calico, routes", routes.pods()),
            ]);
        }
        all.push(series("A/A control: Tartan, canal", pods(&again)));
        all.push(series("A/A control: Canal", canal(&again).pods()));
        measure(&mut all);
        assert!(on.status("n1")["fast_path"]["hits"].as_u64() > Some(0), "the fast path was not used");
        print(&format!("{word} pods"), &all);
        print_ratio(&all, "Tartan, canal", "Stand-in: Calico, VXLAN", 0.90);
        print_agent_time(&on);
    }
    println!("BENCH-END");
}

/// Prints the time of a short connection in one network relative to another, with the aim.
fn print_ratio(all: &[Series], name: &str, other: &str, limit: f64) {
    let metric = Metric::ALL.iter().position(|metric| *metric == Metric::ShortConnection).unwrap();
    let [own, others] = [name, other].map(|name| all.iter().find(|series| series.name == name).unwrap());
    let ratio = own.ratio_to(others, metric);
    let aim = figures::aim(&format!("at most {limit:.2}"), ratio <= limit);
    println!(
        "A short connection with \"{name}\" takes {ratio:.2} of the time with \"{other}\". The aim is {aim}.\n"
    );
}

/// Prints the CPU time that the agents use for each short connection. They run on other cores, so the tables omit it.
fn print_agent_time(lab: &Lab) {
    let used = || NODES.iter().map(|node| figures::cpu(lab.agent(node))).sum::<Duration>();
    let (way, before) = (pods(lab), used());
    let connection = median((0..ROUNDS).map(|_| way.measure(Metric::ShortConnection)).collect());
    NODES.iter().for_each(|node| lab.wait_until_agent_is_idle(node));
    let agents = (used() - before).as_secs_f64() * 1e6 / (ROUNDS * CONNECTIONS) as f64;
    println!(
        "For its flow log, each connection of {connection:.0} µs costs the two agents of \"Tartan, canal\" another {agents:.0} µs of CPU time.\n"
    );
}

/// Compares this build with the programs in the folder `TARTAN_BENCH_BASELINE`.
#[test]
#[ignore = "a benchmark that needs another build"]
fn against_baseline() {
    let (_lock, baseline) =
        (lock(), std::env::var_os("TARTAN_BENCH_BASELINE").expect("TARTAN_BENCH_BASELINE"));
    let builds = [
        ("bench-before", baseline.clone().into()),
        ("bench-again", baseline.into()),
        ("bench-on", programs()),
    ];
    let labs = builds
        .map(|(name, folder)| Lab::by(&folder, name, &["--nodes", "2", "--pods", "1", "--preset", "canal"]));
    labs.iter().for_each(|lab| apply(lab, POLICY));
    let ways = labs.each_ref().map(pods);
    for metric in [Metric::OneStream, Metric::RoundTrip, Metric::Connect, Metric::ShortConnection] {
        let round = |number: usize| {
            let mut values = [0.0; 3];
            (0..3).map(|turn| (number + turn) % 3).for_each(|at| values[at] = ways[at].measure(metric));
            values
        };
        let rounds: Vec<[f64; 3]> = (0..2 * ROUNDS - 1).map(round).collect();
        let [again, this] =
            [1, 2].map(|at| median(rounds.iter().map(|values| values[at] / values[0]).collect()));
        figures::row(metric.name(), &format!("{this:.3} (A/A control: {again:.3})"), "");
    }
}
