//! Tests of switching the fast path on and off, of its status reports, and of its behavior across agent restarts.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;
use socket2::Type;
use tartan_model::Family;
use tartan_scenarios::{Container, Lab, Probe, inside, wait_until};

use crate::pair::{Pair, TIMEOUT, stream};
use crate::testbed::{CANAL, FLANNEL, TARGET_PORT, Testbed, service};

const SETTINGS: [&str; 2] =
    ["netfilter/nf_conntrack_tcp_be_liberal", "netfilter/nf_conntrack_tcp_ignore_invalid_rst"];

fn reason(bed: &Testbed) -> String {
    let status = bed.status(&bed.n1);
    assert_eq!(status["active"], status["reason"].is_null());
    status["reason"].as_str().unwrap_or_default().into()
}

#[test]
fn disabled_fast_path_leaves_the_node_unchanged() {
    for store in ["sqlite", "etcd", "gossip"] {
        let lab =
            Lab::up("t-fast", &["--nodes", "1", "--pods", "1", "--store", store, "--set", "fastPath=off"]);
        // Applying a file without the `fastPath` key keeps the stored value.
        lab.apply("default", "{preset: flannel, mtu: 1400}").ok();
        assert_eq!(
            lab.ask("n1", &["get", "clusternetwork", "default"])[0]["spec"]["fastPath"],
            "off",
            "{store}"
        );
        assert_eq!(lab.status("n1")["fast_path"]["active"], false);
        for setting in SETTINGS {
            assert_eq!(lab.on_node("n1", &["cat", &format!("/proc/sys/net/{setting}")]), "0\n");
        }
        assert!(!lab.on_node("n1", &["tc", "qdisc", "show", "dev", "eth0"]).contains("clsact"));
        lab.apply("default", "{preset: flannel, fastPath: auto}").ok();
        assert_eq!(lab.status("n1")["fast_path"]["active"], true, "{store}");
        lab.apply("default", "{preset: flannel, masquerade: false}").ok();
        assert!(lab.status("n1")["fast_path"]["reason"].as_str().unwrap().contains("connection tracking"));
    }
}

#[test]
fn switching_off_loses_no_packet_and_keeps_the_guards() {
    let bed = Testbed::new(FLANNEL);
    let probe = Probe::start(&bed.a.netns, bed.c.address(Family::Ipv4), Duration::from_millis(1));
    for _ in 0..3 {
        bed.set("auto");
        wait_until("the probes are cached", TIMEOUT, || bed.nodes().iter().all(|node| bed.hits(node) > 0));
        bed.set("off");
    }
    let outcome = probe.finish();
    assert!(outcome.lost.is_empty(), "{outcome:?}");
    let filters = |link: &str, hook: &str| bed.n1.run(&format!("tc filter show dev {link} {hook}"));
    for link in ["eth0", "tartan.1"] {
        assert_eq!(filters(link, "ingress") + &filters(link, "egress"), "", "{link}");
    }
    let link = bed.link_of(&bed.n1, &bed.a);
    assert_eq!(filters(&link, "egress"), "");
    assert!(filters(&link, "ingress").contains("tartan_pod"));
    assert_eq!(SETTINGS.map(|setting| bed.n1.sysctl(setting)), ["0", "0"]);
}

#[test]
fn packets_in_the_sleeve_count_as_misses() {
    let bed = Testbed::new("--preset canal --set paths=[sleeve]");
    Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM).exchange(50, 100);
    let status = bed.status(&bed.n1);
    assert!(status["hits"] == 0 && status["misses"].as_u64() >= Some(100), "{status}");
}

#[test]
fn rules_of_other_programs_are_noticed_without_a_request() {
    let bed = Testbed::new(CANAL);
    let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
    let is_attached = || bed.n1.run("tc filter show dev eth0 ingress").contains("tartan_uplink");
    for tables in ["iptables-nft", "iptables-legacy"] {
        bed.n1.run(&format!("{tables} -A FORWARD -m length --length 1 -j DROP"));
        wait_until("the cache is removed", TIMEOUT, || !is_attached());
        bed.n1.run(&format!("{tables} -F FORWARD"));
        wait_until("the cache is back", TIMEOUT, is_attached);
    }
    bed.assert_cached(&pair, &[&bed.n1]);
}

#[test]
fn removed_programs_return_unless_the_uplink_has_another_qdisc() {
    let bed = Testbed::new(CANAL);
    let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::STREAM);
    let link = bed.link_of(&bed.n1, &bed.a);
    bed.n1.run(&format!("for link in eth0 tartan.1 {link}; do tc qdisc del dev $link clsact; done"));
    bed.assert_cached(&pair, &[&bed.n1]);
    bed.lab.end_agent("n1", Signal::SIGTERM);
    bed.n1.run("tc qdisc del dev eth0 clsact; tc qdisc add dev eth0 ingress");
    bed.lab.start_healthy("n1");
    assert!(reason(&bed).contains("`ingress` to eth0"), "{}", reason(&bed));
    assert_eq!(
        bed.n1.run(&format!("tc filter show dev {link} egress; tc filter show dev tartan.1 ingress")),
        ""
    );
    pair.warm_up();
    bed.n1.run("tc qdisc del dev eth0 ingress");
    wait_until("the cache is active", TIMEOUT, || reason(&bed).is_empty());
    bed.assert_cached(&pair, &[&bed.n1]);
}

/// Asserts that the agent converts pod links from earlier releases. Those links have the qdisc `ingress`, which has no egress
/// hook.
pub(crate) fn assert_old_links_are_converted(bed: &Testbed) {
    let link = bed.link_of(&bed.n1, &bed.a);
    bed.lab.end_agent("n1", Signal::SIGTERM);
    bed.n1.run(&format!("tc qdisc del dev {link} clsact; tc qdisc add dev {link} ingress"));
    bed.lab.start_healthy("n1");
    bed.wait_for_pod_links();
    bed.assert_cached(&Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::STREAM), &[&bed.n1]);
}

#[test]
fn links_of_earlier_releases_get_the_cache() {
    assert_old_links_are_converted(&Testbed::new(CANAL));
}

#[test]
fn a_pods_link_has_its_qdisc_before_the_pod_starts_and_can_get_other_filters() {
    let bed = Testbed::new(CANAL);
    bed.lab.configure("n1", "guards = \"nftables\"");
    bed.lab.wait_until_healthy(&["n1"]);
    let container = Container::make(&bed.lab, "n1", 1);
    let result = container.call_with("ADD", &[]).ok().json();
    let mut names = result["interfaces"].as_array().unwrap().iter().filter_map(|it| it["name"].as_str());
    let link = names.find(|name| name.starts_with("tt")).unwrap();
    assert!(bed.n1.run(&format!("tc qdisc show dev {link}")).contains("clsact"));
    bed.n1.run(&format!("tc filter add dev {link} ingress bpf bytecode '1,6 0 0 0'"));
    let log = || std::fs::read_to_string(bed.lab.file("n1", "tartand.log")).unwrap();
    wait_until("the link is skipped", TIMEOUT, || {
        log().contains(&format!("{link} does not use the fast path"))
    });
    assert!(bed.n1.run(&format!("tc filter show dev {link} ingress")).contains("bytecode"));
    container.del();
}

/// `TARTAN_FAST_PATH_KILLS` sets the number of kills.
#[test]
fn killed_agents_lose_no_cached_packet() {
    let kills = std::env::var("TARTAN_FAST_PATH_KILLS").map_or(4, |text| text.parse().unwrap());
    let bed = Testbed::new("--preset flannel --set policy=true");
    bed.add_service();
    let start = |address: &_| Probe::start(&bed.a.netns, *address, Duration::from_millis(1));
    let probes: Vec<Probe> = bed.c.addresses.iter().map(start).collect();
    let pair = Pair::through(&bed.a, service(Family::Ipv4), &bed.c, TARGET_PORT, Type::STREAM);
    let sent_by_device = || bed.n1.link("tartan.1")["stats64"]["tx"]["packets"].as_u64().unwrap();
    bed.assert_cached(&pair, &bed.nodes());
    for node in bed.nodes().into_iter().cycle().take(kills) {
        bed.lab.end_agent(&node.name, Signal::SIGKILL);
        Pair::open(&bed.a, &bed.c, Family::Ipv6, Type::STREAM).exchange(100, 100);
        let (new, before) = (Pair::open(&bed.a, &bed.c, Family::Ipv6, Type::DGRAM), sent_by_device());
        [&pair, &new].into_iter().for_each(|pair| pair.exchange(500, 100));
        assert!(sent_by_device() - before < 400, "flows are not cached without the agent");
        std::thread::scope(|scope| {
            let restart = scope.spawn(|| bed.lab.start_healthy(&node.name));
            while !restart.is_finished() {
                stream(&pair.client, &pair.server, 1);
            }
        });
        bed.assert_cached(&pair, &bed.nodes());
    }
    for outcome in probes.into_iter().map(Probe::finish) {
        println!("{kills} kills: {} of {} probes lost", outcome.lost.len(), outcome.sent);
        assert!(outcome.lost.is_empty(), "{outcome:?}");
    }
}

/// A masqueraded connection does not survive the loss of its conntrack entry. The test uses many pods, so that the restarted
/// agent attaches its programs to the first links long before the last ones.
#[test]
fn a_restart_keeps_masqueraded_connections() {
    let lab = Lab::up("t-restart", &["--preset", "canal", "--nodes", "1", "--pods", "30"]);
    let listener = inside(&lab.netns("outside"), || TcpListener::bind("192.0.2.2:0")).unwrap();
    let open = |pod: usize| {
        let connect = || TcpStream::connect(listener.local_addr().unwrap());
        let ends =
            [inside(&lab.netns(&format!("default_p{pod}")), connect).unwrap(), listener.accept().unwrap().0];
        ends.iter().for_each(|end| end.set_read_timeout(Some(TIMEOUT)).unwrap());
        ends
    };
    let pairs = [1, 10, 20, 30].map(open);
    let exchange = || {
        for (mut from, mut to) in
            pairs.iter().flat_map(|[client, server]| [(client, server), (server, client)])
        {
            from.write_all(b"x").unwrap();
            to.read_exact(&mut [0]).unwrap();
        }
        std::thread::sleep(Duration::from_millis(1));
    };
    for _ in 0..2 {
        (0..200).for_each(|_| exchange());
        assert!(lab.status("n1")["fast_path"]["hits"].as_u64() > Some(0));
        lab.end_agent("n1", Signal::SIGTERM);
        std::thread::scope(|scope| {
            let restart = scope.spawn(|| {
                lab.start_healthy("n1");
                wait_until("the cache is active", TIMEOUT, || {
                    lab.status("n1")["fast_path"]["active"] == true
                });
            });
            while !restart.is_finished() {
                exchange();
            }
        });
    }
    exchange();
}

#[test]
fn status_explain_and_plan_report_the_cache() {
    let bed = Testbed::new(CANAL);
    let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::STREAM);
    wait_until("both directions have an entry", TIMEOUT, || {
        pair.warm_up();
        bed.status(&bed.n1)["entries"].as_u64() >= Some(2)
    });
    wait_until("the leases end", TIMEOUT, || bed.status(&bed.n1)["entries"] == 0);
    let explain = |words: &[&str]| {
        bed.lab.verb("n1", &[&["explain", "-o", "json"], words].concat()).json()["fast_path"].take()
    };
    assert_eq!(explain(&["p1", "p2:7000"]), true);
    assert!(bed.lab.verb("n1", &["explain", "p1", "p3:7000"]).ok().stdout.contains("fast path"));
    for uncached in [&["p1", "p2:80"][..], &["node:n1", "p1:7000"], &["p2", "p4:7000"], &["p1", "p1:7000"]] {
        assert_eq!(explain(uncached), false, "{uncached:?}");
    }
    bed.set("off");
    assert_eq!(explain(&["p1", "p2:7000"]), Value::Bool(false));
    let (file, mut network) = (bed.lab.file("n1", "network.json"), bed.network());
    network["spec"]["fastPath"] = "auto".into();
    std::fs::write(&file, network.to_string()).unwrap();
    let plan = bed.lab.ask("n1", &["plan", "-f", file.to_str().unwrap()]);
    assert!(plan["notes"].to_string().contains("clsact"), "{plan}");
}
