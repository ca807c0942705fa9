//! Compares the fast path with the kernel's path, and with stand-ins for the data paths of other products.

use tartan_model::Family;
use tartan_scenarios::policies::apply;
use tartan_scenarios::way::Metric;
use tartan_scenarios::{Lab, figures, lock, programs};

use crate::hand::Hand;
use crate::{ROUNDS, measure, median, pods, print, series};

/// Isolates all pods, and allows them to reach each other.
const POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: pods}, \
                      spec: {podSelector: {}, ingress: [{from: [{podSelector: {}}]}]}}";

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn compare() {
    let _lock = lock();
    figures::section(
        "The fast path",
        &format!(
            "Traffic between pods on two nodes over an IPv4 underlay, relative to IPv4 traffic between the hosts in the same round \
             (median of {ROUNDS} rounds). Tartan has default settings, and a policy isolates the pods. The stand-ins are manually \
             configured data paths without policy, NAT or anti-spoofing, not the products themselves: VXLAN as in flannel, routes \
             with conntrack as in Calico, and a BPF tunnel in the style of Cilium. Routes are measured with IPv4 only."
        ),
    );
    for (family, word) in [(Family::Ipv4, "ipv4"), (Family::Ipv6, "ipv6")] {
        let up = |name, flags: &[&str]| {
            let lab = Lab::beside(
                name,
                &[&["--nodes", "2", "--pods", "1", "--family", word, "--underlay", "ipv4"], flags].concat(),
            );
            apply(&lab, POLICY);
            lab
        };
        let [on, again] = ["bench-on", "bench-again"].map(|name| up(name, &["--preset", "canal"]));
        let off = up("bench-off", &["--preset", "canal", "--set", "fastPath=off"]);
        let overlay = Hand::overlay(&on, Family::Ipv4, family);
        let mut all = vec![
            series("Host to host", overlay.line()),
            series("Tartan, canal", pods(&on)),
            series("Tartan, canal, fast path off", pods(&off)),
            series("Stand-in: VXLAN", overlay.pods()),
            series("Stand-in: BPF tunnel", Hand::bpf_tunnel(&off, family).pods()),
        ];
        let calico = (family == Family::Ipv4).then(|| up("bench-direct", &["--preset", "calico"]));
        if let Some(calico) = &calico {
            all.push(series("Tartan, calico", pods(calico)));
            all.push(series(
                "Stand-in: routes with conntrack",
                Hand::direct(calico, family).with_conntrack().pods(),
            ));
        }
        all.push(series("A/A control: Tartan, canal", pods(&again)));
        all.push(series("A/A control: VXLAN", Hand::overlay(&again, Family::Ipv4, family).pods()));
        measure(&mut all);
        assert!(on.status("n1")["fast_path"]["hits"].as_u64() > Some(0), "the fast path was not used");
        print(&format!("{word} pods"), &all);
    }
    println!("BENCH-END");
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
