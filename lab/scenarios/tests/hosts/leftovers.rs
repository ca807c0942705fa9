//! Tests the warnings about rules left by a previous network plugin, and about pods stranded by a change of preset.

use serde_json::json;
use tartan_scenarios::{Container, Lab, run_plugin, wait_until};

use crate::{WAIT_TIMEOUT, sh, told};

#[test]
fn rules_that_take_a_host_port_or_hold_the_firewall_open_are_named() {
    let lab = Lab::up("t-leftovers", &["--preset", "flannel", "--nodes", "1", "--pods", "1"]);
    let container = Container::make(&lab, "n1", 0);
    let mut conf = container.conf();
    conf["runtimeConfig"] =
        json!({"portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]});
    run_plugin(&mut container.command("ADD"), &conf).0.ok();
    sh(
        &lab,
        "n1",
        "iptables -t nat -N CNI-HOSTPORT-DNAT; iptables -t nat -N CNI-DN-old
         iptables -t nat -A PREROUTING -m addrtype --dst-type LOCAL -j CNI-HOSTPORT-DNAT
         iptables -t nat -A CNI-HOSTPORT-DNAT -p tcp -m multiport --dports 8080 -j CNI-DN-old
         iptables -t nat -A CNI-DN-old -p tcp --dport 8080 -j DNAT --to-destination 10.244.9.6:80
         iptables -N FLANNEL-FWD; iptables -A FORWARD -j FLANNEL-FWD
         iptables -A FLANNEL-FWD -s 10.244.0.0/16 -j ACCEPT; iptables -A FLANNEL-FWD -d 10.244.0.0/16 -j ACCEPT
         iptables -P FORWARD DROP",
    );
    wait_until("both are reported", WAIT_TIMEOUT, || {
        told(&lab, "n1", "HostPortTaken").contains("to 10.244.9.6")
            && told(&lab, "n1", "LeftoverRuleNeeded").contains("FLANNEL-FWD")
    });
    let explained = lab.verb("n1", &["explain", "p1", "node:n1:8080"]);
    assert!(explained.code == 1 && explained.stdout.contains("CNI-DN-old"), "{explained:?}");
    sh(&lab, "n1", told(&lab, "n1", "HostPortTaken").split_once("run: ").unwrap().1);
    wait_until("the advice frees the port", WAIT_TIMEOUT, || told(&lab, "n1", "HostPortTaken").is_empty());
    container.del();
}

#[test]
fn pods_outside_the_range_in_kube_proxys_rules_are_named() {
    let lab = Lab::up("t-cluster-cidr", &["--preset", "canal", "--nodes", "1", "--pods", "1"]);
    let rule = |verb: &str, range: &str| {
        sh(
            &lab,
            "n1",
            &format!("iptables -t nat {verb} ! -s {range} -d 10.96.0.1 -p tcp --dport 443 -j KUBE-MARK-MASQ"),
        );
    };
    sh(
        &lab,
        "n1",
        "for chain in KUBE-SERVICES KUBE-SVC-API KUBE-MARK-MASQ; do iptables -t nat -N $chain; done
         iptables -t nat -A PREROUTING -j KUBE-SERVICES
         iptables -t nat -A KUBE-SERVICES -d 10.96.0.1 -p tcp --dport 443 -j KUBE-SVC-API",
    );
    rule("-A KUBE-SVC-API", "192.168.0.0/16");
    wait_until("the pod is named", WAIT_TIMEOUT, || {
        told(&lab, "n1", "PodsOutsideClusterCidr").contains("default/p1")
    });
    rule("-R KUBE-SVC-API 1", "10.244.0.0/16");
    wait_until("the warning ends", WAIT_TIMEOUT, || told(&lab, "n1", "PodsOutsideClusterCidr").is_empty());
}

#[test]
fn routed_pods_in_a_network_that_has_become_a_segment_make_the_node_unhealthy() {
    let lab =
        Lab::up("t-stranded", &["--preset", "canal", "--nodes", "2", "--pods", "1", "--store", "gossip"]);
    let mut network = lab.ask("n1", &["get", "clusternetwork"])[0].take();
    (network["spec"]["preset"], network["spec"]["encryption"]) = ("weave".into(), "off".into());
    let file = lab.file("n1", "weave.json");
    std::fs::write(&file, network.to_string()).unwrap();
    lab.verb("n1", &["apply", "-f", file.to_str().unwrap()]).ok();
    wait_until("status names the pod", WAIT_TIMEOUT, || {
        told(&lab, "n1", "PodsOutsideSegment").contains("default/p1")
    });
    // `lab up` does not wait until gossip has carried the other node's pod.
    wait_until("n1 knows the other node's pod", WAIT_TIMEOUT, || {
        lab.ask("n1", &["endpoints", "--all"]).to_string().contains("p2")
    });
    assert_eq!((lab.verb("n1", &["status"]).code, lab.verb("n1", &["explain", "p1", "p2:80"]).code), (1, 1));
}
