//! Tests that the fast path's flow cache forwards each kind of pod traffic.

use serde_json::json;
use socket2::Type;
use tartan_model::Family;
use tartan_scenarios::Container;

use crate::host::Host;
use crate::pair::Pair;
use crate::testbed::{BRIDGED_CANAL, CALICO, CANAL, FLANNEL, NODE_PORT, TARGET_PORT, Testbed, service};

pub(crate) const OPEN_WEAVE: &str = "--preset weave --set encryption=off";

/// Asserts that IPv4 and IPv6 flows are cached, both between nodes and within one node.
pub(crate) fn assert_pods_are_cached(bed: &Testbed) {
    for family in Family::ALL {
        bed.assert_carried(&bed.nodes(), |kind| Pair::open(&bed.a, &bed.c, family, kind));
        bed.assert_carried(&[&bed.n1], |kind| Pair::open(&bed.a, &bed.b, family, kind));
    }
}

#[test]
fn both_families_are_cached_in_every_preset() {
    for options in [CANAL, FLANNEL, CALICO, BRIDGED_CANAL, OPEN_WEAVE] {
        assert_pods_are_cached(&Testbed::new(options));
    }
}

#[test]
fn flows_return_to_the_cache_after_an_invalidation() {
    let bed = Testbed::new(FLANNEL);
    std::thread::scope(|scope| {
        let traffic = scope.spawn(|| (0..2).for_each(|_| assert_pods_are_cached(&bed)));
        while !traffic.is_finished() {
            bed.n1.run("ip route add blackhole 198.51.100.1; sleep 0.02; ip route del blackhole 198.51.100.1; sleep 0.02");
        }
    });
}

#[test]
fn both_families_are_cached_on_an_ipv6_underlay() {
    assert_pods_are_cached(&Testbed::new("--preset canal --underlay ipv6"));
}

#[test]
fn both_families_are_cached_with_nftables_guards() {
    let bed = Testbed::new(CANAL);
    for node in ["n1", "n2"] {
        bed.lab.configure(node, "guards = \"nftables\"");
    }
    bed.lab.wait_until_healthy(&["n1", "n2"]);
    bed.wait_for_pod_links();
    assert_pods_are_cached(&bed);
}

/// The link of the pod `b` does not use the cache. The only other bridge port, which does use it, is the link of the pod `a` in
/// the first case, and the VXLAN device in the second.
#[test]
fn flooded_frames_reach_a_pod_without_the_cache() {
    for options in [BRIDGED_CANAL, OPEN_WEAVE] {
        let bed = Testbed::new(options);
        let link = bed.link_of(&bed.n1, &bed.b);
        bed.n1.run(&format!(
            "tc filter add dev {link} ingress prio 5 bpf bytecode '1,6 0 0 0'
             ip link set {link} type bridge_slave learning off fdb_flush"
        ));
        assert_eq!(bed.status(&bed.n1)["skipped_links"], json!([link]));
        let client = if options == OPEN_WEAVE { &bed.a } else { &bed.c };
        Pair::open(client, &bed.b, Family::Ipv4, Type::DGRAM).exchange(50, 100);
    }
}

#[test]
fn cached_packets_skip_the_vxlan_device() {
    let bed = Testbed::new(CANAL);
    let packets =
        || ["tx", "rx"].map(|side| bed.n1.link("tartan.1")["stats64"][side]["packets"].as_u64().unwrap());
    for family in Family::ALL {
        let pair = Pair::open(&bed.a, &bed.c, family, Type::STREAM);
        // A TCP connection is cached only after the agents have relaxed its conntrack entries.
        bed.assert_cached(&pair, &bed.nodes());
        let before = packets();
        pair.exchange(1000, 100);
        let after = packets();
        assert!(after[0] - before[0] < 100 && after[1] - before[1] < 100, "{family}: {before:?}, {after:?}");
    }
}

#[test]
fn checksums_are_right_without_offloads_and_with_gro() {
    for options in [CANAL, CALICO] {
        let bed = Testbed::new(options);
        bed.set_offloads("off");
        bed.assert_carried_across(&bed.nodes());
        bed.enable_gro();
        bed.assert_carried_across(&bed.nodes());
        for host in [&bed.a, &bed.c, &bed.n1, &bed.n2] {
            let counters = host.run("nstat -asz '*CsumErrors' '*InHdrErrors'");
            let mut values =
                counters.lines().skip(1).map(|line| line.split_whitespace().nth(1).unwrap()).peekable();
            assert!(values.peek().is_some() && values.all(|value| value == "0"), "{}: {counters}", host.name);
        }
    }
}

#[test]
fn one_end_alone_can_use_the_cache() {
    let bed = Testbed::new(CANAL);
    bed.n2.set_rules("ip", "chain limited { type filter hook forward priority 0; meta length 1 drop; }");
    assert_eq!(bed.status(&bed.n2)["active"], false);
    bed.assert_carried_across(&[&bed.n1]);
    bed.set_offloads("off");
    bed.assert_carried_across(&[&bed.n1]);
}

#[test]
fn translated_flows_are_cached() {
    for options in [CANAL, FLANNEL, CALICO] {
        let bed = &Testbed::new(options);
        let assert_served = |client: &Host, target, nodes: &[&Host]| {
            bed.assert_carried(nodes, |kind| Pair::through(client, target, &bed.c, TARGET_PORT, kind));
        };
        bed.add_service();
        for family in Family::ALL {
            assert_served(&bed.a, service(family), &bed.nodes());
            assert_served(&bed.d, service(family), &[&bed.n2]);
        }
        assert_served(&bed.c, service(Family::Ipv4), &[&bed.n2]);
        let node_port = |node: &Host| (node.address(Family::Ipv4), NODE_PORT).into();
        assert_served(&bed.outside, node_port(&bed.n2), &[&bed.n2]);
        // Without a tunnel, the first node forwards from its uplink to its uplink, which is never cached.
        assert_served(&bed.outside, node_port(&bed.n1), &bed.nodes()[usize::from(options == CALICO)..]);
        bed.assert_carried(&[&bed.n1], |kind| Pair::open(&bed.a, &bed.outside, Family::Ipv4, kind));
        let pod = bed.c.address(Family::Ipv4);
        bed.n1
            .run(&format!("iptables-nft -t nat -A PREROUTING -d 10.96.255.1 -j DNAT --to-destination {pod}"));
        assert_served(&bed.a, ([10, 96, 255, 1], TARGET_PORT).into(), &bed.nodes());
    }
}

#[test]
fn host_ports_are_cached() {
    let bed = Testbed::new(FLANNEL);
    let container = Container::make(&bed.lab, "n1", 1);
    let ports =
        ["tcp", "udp"].map(|protocol| json!({"hostPort": 8080, "containerPort": 80, "protocol": protocol}));
    let result = container.call_with("ADD", &[("runtimeConfig", json!({"portMappings": ports}))]).ok().json();
    let address =
        |ip: &serde_json::Value| ip["address"].as_str().unwrap().split('/').next().unwrap().parse().unwrap();
    let addresses = result["ips"].as_array().unwrap().iter().map(address).collect();
    let server = Host { name: "container".into(), netns: container.netns(), addresses };
    let target = (bed.n1.address(Family::Ipv4), 8080).into();
    bed.assert_carried(&[&bed.n1], |kind| Pair::through(&bed.outside, target, &server, 80, kind));
    container.del();
}
