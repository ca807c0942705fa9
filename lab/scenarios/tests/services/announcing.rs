//! LoadBalancer addresses that nodes announce by ARP, NDP and BGP.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;
use tartan_model::Protocol::Tcp;
use tartan_scenarios::calls::{Load, call};
use tartan_scenarios::figures::promised;
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, Probe, SeededRng, holds_within, inside, run_command, wait_until};

use crate::testbed::{
    NODES, ON_LINK, TIMEOUT, add_pools, add_web, condition, relabel, row, set_cable, up, wait_for_condition,
    wait_for_pods,
};

pub(crate) fn with_load_balancer(options: &str) -> (Lab, Vec<SocketAddr>) {
    let lab = up(options);
    add_pools(&lab, ON_LINK);
    let targets = add_web(&lab, &json!({"type": "LoadBalancer"})).external;
    targets.iter().for_each(|target| wait_for_pods(&lab, "wire", *target, &["web1", "web2"]));
    (lab, targets)
}

/// Returns the nodes whose kernel has a proxy entry for `address`.
pub(crate) fn holders(lab: &Lab, address: IpAddr) -> Vec<&'static str> {
    let has_entry = |node: &&str| {
        let entries =
            run_command(Command::new("ip").args(["-n", &lab.netns_name(node), "neigh", "show", "proxy"]));
        entries.ok().stdout.lines().any(|line| line.starts_with(&format!("{address} ")))
    };
    NODES.into_iter().filter(has_entry).collect()
}

pub(crate) fn answers(lab: &Lab, target: SocketAddr) -> bool {
    inside(&lab.netns("wire"), || call(Tcp, target, Duration::from_millis(50)).pod().is_some())
}

#[test]
fn an_address_moves_when_its_nodes_cable_is_pulled() {
    let (lab, targets) = with_load_balancer("--preset canal");
    for target in targets {
        let [holder] = holders(&lab, target.ip())[..] else { panic!("expected exactly one holder") };
        wait_until("all nodes know the holder", TIMEOUT, || {
            NODES.iter().all(|node| {
                row(&lab, node, "web")["announced_by"].as_array().unwrap().contains(&holder.into())
            })
        });
        let client = if target.is_ipv4() { "172.30.255.254" } else { "fd00:30::ffff:ffff:ffff:fffe" };
        for node in NODES {
            wait_until("`explain` names the holder as the source", TIMEOUT, || {
                let run = lab.verb(node, &["explain", client, &target.to_string()]);
                run.stdout.contains(&format!("sees the address of node {holder},"))
            });
        }
        let start = Instant::now();
        set_cable(&lab, holder, false);
        wait_until("the address answers again", TIMEOUT, || answers(&lab, target));
        promised(
            &format!("{} answers after a cable is pulled", target.ip()),
            start.elapsed(),
            Duration::from_secs(2),
        );
        let successor = holders(&lab, target.ip());
        set_cable(&lab, holder, true);
        wait_for_pods(&lab, "wire", target, &["web1", "web2"]);
        lab.wait_until_healthy(&NODES);
        assert_eq!(holders(&lab, target.ip()), successor, "the address must stay where it works");
    }
}

/// Runs `action` while a client on the nodes' link sends datagrams and connects to `targets`. Asserts that nothing is lost.
pub(crate) fn without_loss(lab: &Lab, targets: &[SocketAddr], action: impl FnOnce()) {
    const INTERVAL: Duration = Duration::from_millis(5);
    let wire = lab.netns("wire");
    let probes: Vec<Probe> =
        targets.iter().map(|target| Probe::start(&wire, target.ip(), INTERVAL)).collect();
    let loads: Vec<Load> = targets.iter().map(|target| Load::start(&wire, *target)).collect();
    action();
    Load::assert_none_failed(loads);
    for outcome in probes.into_iter().map(Probe::finish) {
        assert!(outcome.lost.is_empty(), "{outcome:?}");
    }
}

#[test]
fn killed_agents_lose_no_packet() {
    let (lab, targets) = with_load_balancer("--preset canal");
    let all_holders = || targets.iter().map(|target| holders(&lab, target.ip())).collect::<Vec<_>>();
    let before = all_holders();
    for node in NODES {
        without_loss(&lab, &targets, || {
            lab.lab(&["fault", "add", "kill", node]).ok();
        });
        // Make the client resolve the addresses again. It must be idle, because deleting an incomplete neighbor entry drops
        // the queued packets and fails their connections (`neigh_invalidate`, net/core/neighbour.c).
        let wire = lab.netns_name("wire");
        run_command(Command::new("ip").args(["-n", &wire, "neigh", "flush", "dev", "wire"])).ok();
        without_loss(&lab, &targets, || {
            // Give the other nodes time to claim the addresses.
            sleep(Duration::from_millis(1500));
            lab.lab(&["fault", "clear"]).ok();
            lab.wait_until_healthy(&NODES);
        });
        assert_eq!(all_holders(), before);
    }
}

/// Runs random sequences of network faults. The environment variable `TARTAN_CUT_SEEDS` sets the number of sequences.
#[test]
fn one_node_answers_after_cuts_have_healed() {
    let seeds: u64 = std::env::var("TARTAN_CUT_SEEDS").map_or(2, |it| it.parse().unwrap());
    let (lab, targets) = with_load_balancer("--preset canal");
    let (mut slowest, mut splits) = (Duration::ZERO, 0);
    for seed in 0..seeds {
        let (mut chance, mut steps) = (SeededRng::new(seed), Vec::new());
        for _ in 0..2 + chance.below(3) {
            let first = chance.below(3) as usize;
            let [node, next, last] = [0, 1, 2].map(|offset| NODES[(first + offset) % 3]);
            let kind = ["cable", "plug", "partition", "island", "one-way", "kill"][chance.below(6) as usize];
            // Adding a fault twice fails, and changes nothing.
            let fault = |words: &[&str]| drop(lab.lab(&[&["fault", "add"], words].concat()));
            match kind {
                "cable" | "plug" => set_cable(&lab, node, kind == "plug"),
                "island" => [next, last].into_iter().for_each(|other| fault(&["partition", node, other])),
                "kill" => fault(&[kind, node]),
                _ => fault(&[kind, node, next]),
            }
            steps.push((kind, node));
            sleep(Duration::from_millis(300 + chance.below(1700)));
        }
        splits += targets.iter().filter(|target| holders(&lab, target.ip()).len() > 1).count();
        NODES.into_iter().for_each(|node| set_cable(&lab, node, true));
        lab.lab(&["fault", "clear"]).ok();
        let start = Instant::now();
        let is_settled = || targets.iter().all(|it| holders(&lab, it.ip()).len() == 1 && answers(&lab, *it));
        let state = || targets.iter().map(|it| holders(&lab, it.ip())).collect::<Vec<_>>();
        assert!(holds_within(TIMEOUT, is_settled), "seed {seed}, {steps:?}: {:?}", state());
        slowest = slowest.max(start.elapsed());
        sleep(Duration::from_secs(5).saturating_sub(start.elapsed()));
        assert!(state().iter().all(|it| it.len() == 1), "seed {seed}, {steps:?}: {:?}", state());
        targets.iter().for_each(|target| wait_for_pods(&lab, "wire", *target, &["web1", "web2"]));
    }
    let what = format!("one node answers after {seeds} sequences of cuts, which split {splits} addresses");
    promised(&what, slowest, Duration::from_secs(5));
}

#[test]
fn status_warns_if_nobody_or_two_hosts_answer() {
    let (lab, targets) = with_load_balancer("--preset flannel");
    let holder = holders(&lab, targets[0].ip())[0];
    let socket = lab.file(holder, "metrics.sock");
    lab.configure(holder, &format!("metrics_listen = \"unix:{}\"", socket.display()));
    wait_until("the metrics count the Service and its address", TIMEOUT, || {
        let samples = tartan_scenarios::metrics::samples(&socket);
        samples["tartan_services"] == 1.0 && samples["tartan_announced_addresses"] >= 1.0
    });
    // Give the LoadBalancer address to two hosts that are not nodes.
    let script = |verb: &str| {
        let add = format!(
            "for n in 1 2; do ip link add host$n type veth peer name plug$n; ip link set plug$n master wire up; \
             ip link set host$n up; ip address add {}/32 dev host$n; done",
            targets[0].ip()
        );
        let script = if verb == "add" { &add } else { "ip link delete host1; ip link delete host2" };
        run_command(Command::new("ip").args(["netns", "exec", &lab.netns_name("wire"), "sh", "-ec", script]))
            .ok();
    };
    script("add");
    assert!(wait_for_condition(&lab, holder, "LoadBalancerAnsweredTwice").contains("default/web"));
    script("delete");
    wait_until("the warning ends", TIMEOUT, || {
        condition(&lab, holder, "LoadBalancerAnsweredTwice").is_none()
    });
    wait_for_pods(&lab, "wire", targets[0], &["web1", "web2"]);

    add_web(&lab, &json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"}));
    ["web1", "web2"].into_iter().for_each(|pod| relabel(&lab, pod, "spare"));
    assert!(wait_for_condition(&lab, "n3", "LoadBalancerNotAnswered").contains("ready endpoint"));
    assert_eq!(row(&lab, "n3", "web")["announced_by"], json!([]));
    relabel(&lab, "web2", "web");
    targets.iter().for_each(|target| wait_for_pods(&lab, "wire", *target, &["web2"]));
    lab.verb("n1", &["delete", "service", "web"]).ok();
    wait_until("no node announces the addresses", TIMEOUT, || {
        targets.iter().all(|it| holders(&lab, it.ip()).is_empty())
    });
}

/// BIRD configuration of the nodes' gateway. The gateway routes each prefix to all nodes that announce it (ECMP).
pub(crate) const ROUTER: &str = "router id 192.0.2.1; protocol device {}
    protocol kernel { ipv4 { export all; }; merge paths; }
    protocol kernel { ipv6 { export all; }; merge paths; }
    template bgp nodes { local as 65000; passive on; error wait time 1, 2; }
    protocol bgp from nodes { neighbor range 172.30.0.0/16 as 64512; ipv4 { import all; export none; }; }
    protocol bgp from nodes { neighbor range fd00:30::/64 as 64512; ipv6 { import all; export none; }; }";

#[test]
fn nodes_without_an_ipv6_address_report_unannounced_ipv6_services() {
    let lab = up("--preset flannel --underlay ipv4");
    add_pools(&lab, ["203.0.113.0/24", "2001:db8:113::/120"]);
    let spec = json!({"peerIP": "172.30.255.254", "asNumber": 65_000});
    let peer = json!({"apiVersion": "projectcalico.org/v3", "kind": "BGPPeer", "metadata": {"name": "router"}, "spec": spec});
    apply(&lab, &peer.to_string());
    let targets = add_web(&lab, &json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"})).external;
    wait_until("a node with an endpoint warns", TIMEOUT, || {
        condition(&lab, "n1", "LoadBalancerNotAnswered").is_some_and(|it| it.contains("no IPv6 address"))
    });
    wait_until("a node without an endpoint explains the cause", TIMEOUT, || {
        let run = lab.verb("n3", &["explain", "2001:db8:ffff::2", &targets[1].to_string()]);
        (run.stdout + &run.stderr).contains("no IPv6 address")
    });
}

#[test]
fn an_overlay_announces_other_addresses_by_bgp() {
    let lab = up("--preset flannel");
    let [config, control] = ["bird.conf", "bird.ctl"].map(|name| lab.file("n1", name).display().to_string());
    std::fs::write(&config, ROUTER).unwrap();
    let on_router = |words: &[&str]| {
        run_command(Command::new("ip").args(["netns", "exec", &lab.netns_name("wire")]).args(words))
            .ok()
            .stdout
    };
    on_router(&["/usr/sbin/bird", "-c", &config, "-s", &control]);
    add_pools(&lab, ["203.0.113.0/24", "2001:db8:113::/120"]);
    let targets = add_web(&lab, &json!({"type": "LoadBalancer"})).external;
    assert!(wait_for_condition(&lab, "n3", "LoadBalancerNotAnswered").contains("BGPPeer"));
    for (target, code, expected) in [
        (targets[0].to_string(), 0, "cannot announce"),
        (format!("{}:81", targets[0].ip()), 1, "it has no tcp port 81"),
        ("203.0.113.200:80".into(), 1, "no Service has 203.0.113.200"),
    ] {
        let run = lab.verb("n3", &["explain", "192.0.2.2", &target]);
        assert!(
            run.code == code && (run.stdout.clone() + &run.stderr).contains(expected),
            "{target}: {run:?}"
        );
    }
    for (name, address) in [("ipv4", "172.30.255.254"), ("ipv6", "fd00:30::ffff:ffff:ffff:fffe")] {
        let spec = json!({"peerIP": address, "asNumber": 65_000});
        let peer = json!({"apiVersion": "projectcalico.org/v3", "kind": "BGPPeer", "metadata": {"name": name}, "spec": spec});
        apply(&lab, &peer.to_string());
        if name == "ipv4" {
            wait_until("the missing family is reported", TIMEOUT, || {
                condition(&lab, "n3", "LoadBalancerNotAnswered").is_some_and(|it| it.contains("accepts IPv6"))
            });
            let explain = |client: &str, target: usize| {
                let run = lab.verb("n3", &["explain", client, &targets[target].to_string()]).ok();
                run.stdout + &run.stderr
            };
            assert!(explain("2001:db8:ffff::2", 1).contains("none of its BGP routers accepts IPv6"));
            assert!(!explain("192.0.2.2", 0).contains("announce"));
            for (name, family, announcers) in [("only4", "IPv4", json!(NODES)), ("only6", "IPv6", json!([]))]
            {
                let spec = json!({"type": "LoadBalancer", "ipFamilies": [family], "selector": {"app": "web"}, "ports": [{"port": 80}]});
                let service =
                    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
                apply(&lab, &service.to_string());
                wait_until("only the accepted family is announced", TIMEOUT, || {
                    let row = row(&lab, "n3", name);
                    row["external_addresses"][0].is_string() && row["announced_by"] == announcers
                });
                lab.verb("n1", &["delete", "service", name]).ok();
            }
        }
    }
    targets.iter().for_each(|target| wait_for_pods(&lab, "outside", *target, &["web1", "web2"]));
    wait_until("the warning ends", TIMEOUT, || condition(&lab, "n3", "LoadBalancerNotAnswered").is_none());
    assert_eq!(row(&lab, "n3", "web")["announced_by"], json!(NODES));
    assert!(!on_router(&["ip", "route"]).contains("10.244."), "the overlay's blocks are announced");
    relabel(&lab, "web1", "spare");
    add_web(&lab, &json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"}));
    for (target, node) in targets.iter().zip(["172.30.0.2", "fd00:30::2"]) {
        wait_until("only n2 attracts the traffic", TIMEOUT, || {
            let family = if target.is_ipv4() { "-4" } else { "-6" };
            on_router(&["ip", family, "route", "show", &target.ip().to_string()])
                .contains(&format!("{} via {node} ", target.ip()))
        });
        wait_for_pods(&lab, "outside", *target, &["web2"]);
    }
    lab.wait_until_healthy(&NODES);
}
