//! Compares the fast path with the kernel's path, and with stand-ins for the data paths of other products.

use std::path::Path;

use tartan_model::Family;
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, figures, lock, programs};

use crate::hand::Hand;
use crate::{ROUNDS, measure, pods, print, series};

/// Names a folder with the programs of another build, which is then measured in the same run.
const BASELINE: &str = "TARTAN_BENCH_BASELINE";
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
        let up_by = |programs: &Path, name, flags: &[&str]| {
            let lab = Lab::by(
                programs,
                name,
                &[&["--nodes", "2", "--pods", "1", "--family", word, "--underlay", "ipv4"], flags].concat(),
            );
            apply(&lab, POLICY);
            lab
        };
        let up = |name, flags: &[&str]| up_by(&programs(), name, flags);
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
        let baseline = std::env::var_os(BASELINE)
            .map(|folder| up_by(folder.as_ref(), "bench-before", &["--preset", "canal"]));
        all.extend(baseline.iter().map(|lab| series("Tartan, canal, baseline build", pods(lab))));
        all.push(series("A/A control: Tartan, canal", pods(&again)));
        all.push(series("A/A control: VXLAN", Hand::overlay(&again, Family::Ipv4, family).pods()));
        measure(&mut all);
        assert!(on.status("n1")["fast_path"]["hits"].as_u64() > Some(0), "the fast path was not used");
        print(&format!("{word} pods"), &all);
    }
    println!("BENCH-END");
}
