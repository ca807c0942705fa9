//! Tests of learning addresses from DNS answers: they are allowed before the pod receives the answer, expire at the right time,
//! and cost little.

use std::io::{Read, Write};
use std::net::IpAddr;
use std::time::Duration;

use serde_json::json;
use tartan_model::Family;
use tartan_scenarios::lookups::{
    ALLOWED_TIMEOUT, DENIED_TIMEOUT, MANY, Stub, repeated_syns, serve_names, server_address,
};
use tartan_scenarios::policies::{add_pods, apply};
use tartan_scenarios::{Lab, inside, wait_until};

use crate::testbed::*;

/// Looks up a new address in each round and connects to it at once. The rounds alternate between both families and both
/// transports, and reuse their sockets, which the fast path would otherwise cache.
fn assert_no_syn_is_denied(lab: &Lab, resolver: IpAddr, rounds: std::ops::Range<u32>) {
    assert!(is_denied(&lab.netns("default_client"), rounds.start, PORT));
    in_client(lab, || {
        let (mut stubs, before) =
            ([Stub::udp(resolver, ALLOWED_TIMEOUT), Stub::tcp(resolver)], repeated_syns());
        for round in rounds {
            let (family, stub) = (Family::ALL[round as usize % 2], &mut stubs[usize::from(round % 5 == 4)]);
            let addresses = stub.resolve(&format!("h{round}.allowed.test"), family).unwrap();
            assert_eq!(addresses, [server_address(family, round)]);
            connect(addresses[0]);
            assert_eq!(repeated_syns(), before, "round {round}");
        }
    });
}

/// Returns the nftables generation number, which every transaction increases (linux/netfilter/nf_tables.h, `NFT_MSG_GETGEN`).
fn nftables_generation() -> u32 {
    let [family, kind, protocol] = [nix::libc::AF_NETLINK, nix::libc::SOCK_RAW, nix::libc::NETLINK_NETFILTER];
    let mut socket = socket2::Socket::new(family.into(), kind.into(), Some(protocol.into())).unwrap();
    let request =
        [&20u32.to_ne_bytes()[..], &0x0a10u16.to_ne_bytes(), &1u16.to_ne_bytes(), &[0; 12]].concat();
    let mut reply = [0; 128];
    socket.write_all(&request).unwrap();
    assert!(socket.read(&mut reply).unwrap() >= 28 && reply[4..6] == 0x0a0fu16.to_ne_bytes());
    u32::from_be_bytes(reply[24..28].try_into().unwrap())
}

fn first_packets_pass(options: &str, rounds: u32) {
    let lab = up(&format!("{options} --set services=true --set serviceRanges=[10.96.0.0/16]"));
    add_pods(&lab, &["dns@n2"]);
    serve_names(&lab.netns("default_dns"), (lab.addresses("default/dns")[0], 5353).into());
    let ports = ["UDP", "TCP"]
        .map(|it| json!({"name": it.to_lowercase(), "protocol": it, "port": 53, "targetPort": 5353}));
    let spec = json!({"selector": {"app": "dns"}, "clusterIP": SERVICE, "ports": ports});
    apply(
        &lab,
        &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "dns"}, "spec": spec})
            .to_string(),
    );
    let generation = || inside(&lab.netns("n1"), nftables_generation);
    let before = generation();
    assert_no_syn_is_denied(&lab, SERVICE, 0..rounds);
    assert_no_syn_is_denied(&lab, RESOLVER, rounds..rounds + 100);
    assert_no_syn_is_denied(&lab, RESOLVER_V6, rounds + 100..rounds + 200);
    assert_eq!(generation(), before, "learning has caused an nftables transaction");
    assert_eq!(condition(&lab, "DnsAnswersMissed"), None);
    let fast_path = &lab.status("n1")["fast_path"];
    assert_eq!(fast_path["active"], true, "{fast_path}");
    assert!(lab.on_node("n1", &["nft", "list", "ruleset"]).contains("tartan-lookups"));
    println!("{options}: 0 of {} first SYNs were denied", rounds + 200);
}

#[test]
fn first_packets_of_routed_pods_pass() {
    first_packets_pass("--preset canal", 500);
}

#[test]
fn first_packets_of_bridged_pods_pass() {
    first_packets_pass("--preset weave", 500);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn ten_thousand_first_packets_pass() {
    for options in ["--preset canal", "--preset weave", "--preset calico --store etcd"] {
        first_packets_pass(options, 10_000);
    }
}

#[test]
fn addresses_are_learned_from_aliases_large_answers_and_a_node_cache() {
    let lab = open("--preset calico");
    apply(&lab, &policy(&["*.allowed.test", "H2.cdn.test."]));
    let client = lab.netns("default_client");
    // A rule may match either the queried name or the target of a CNAME record.
    for (name, number) in [("alias1.allowed.test", 1), ("alias2.other.test", 2)] {
        look_up(&client, RESOLVER, name, number);
        assert_allowed(&client, number);
    }
    assert!(is_denied(&client, 1, OTHER_PORT));
    in_client(&lab, || {
        for (first, mut stub) in [(1000, Stub::udp(RESOLVER, ALLOWED_TIMEOUT)), (2000, Stub::tcp(RESOLVER))] {
            for family in Family::ALL {
                let addresses = stub.resolve(&format!("many{first}.allowed.test"), family).unwrap();
                assert_eq!(addresses.len(), MANY as usize);
                addresses.into_iter().rev().for_each(|address| drop(connect(address)));
            }
        }
        assert_eq!(repeated_syns(), 0);
    });
    // NodeLocal DNSCache exempts its packets from conntrack.
    lab.on_node("n1", &["ip", "address", "add", &CACHE.to_string(), "dev", "lo"]);
    let rules = format!(
        "table ip cache {{ chain in {{ type filter hook prerouting priority raw; ip daddr {CACHE} notrack; }}; \
         chain out {{ type filter hook output priority raw; ip saddr {CACHE} notrack; }}; }}"
    );
    lab.on_node("n1", &["nft", &rules]);
    serve_names(&lab.netns("n1"), (CACHE, 53).into());
    look_up(&client, CACHE, "h3.allowed.test", 3);
    assert_allowed(&client, 3);
}

#[test]
fn every_kind_of_policy_allows_by_name() {
    let lab = open("--preset canal");
    let client = lab.netns("default_client");
    let object = |version: &str, kind: &str, name: &str, spec| {
        json!({"apiVersion": version, "kind": kind, "metadata": {"name": name, "labels": {"use": "api"}}, "spec": spec}).to_string()
    };
    let (calico, admin) = ("projectcalico.org/v3", "policy.networking.k8s.io");
    let cluster_rule =
        |action: &str, name: &str| json!([{"action": action, "to": [{"domainNames": [name]}]}]);
    let subject = json!({"namespaces": {}});
    let objects = [
        object(calico, "NetworkSet", "set", json!({"allowedEgressDomains": ["h0.*.test"]})),
        object(
            &format!("{admin}/v1alpha2"),
            "ClusterNetworkPolicy",
            "cluster",
            json!({"tier": "Admin", "priority": 1, "subject": subject, "egress": cluster_rule("Accept", "h1.kind.test")}),
        ),
        object(
            &format!("{admin}/v1alpha1"),
            "AdminNetworkPolicy",
            "admin",
            json!({"priority": 2, "subject": subject, "egress": cluster_rule("Allow", "h2.kind.test")}),
        ),
        object(
            calico,
            "GlobalNetworkPolicy",
            "global",
            json!({"selector": "all()", "egress": [{"action": "Allow", "destination": {"domains": ["h3.kind.test"]}}]}),
        ),
    ];
    apply(&lab, &policy_with(&json!({"selector": "use == 'api'"})));
    for (number, object) in (0..).zip(objects) {
        // A new rule also allows the addresses of earlier lookups.
        look_up(&client, RESOLVER, &format!("h{number}.kind.test"), number);
        assert!(is_denied(&client, number, PORT), "{object}");
        apply(&lab, &object);
        assert_allowed(&client, number);
    }
}

#[test]
fn connections_outlive_their_address_but_not_their_rule() {
    let lab = up("--preset canal --set lookupGraceSeconds=1 --set lookupRenewal=false");
    let client = lab.netns("default_client");
    look_up(&client, RESOLVER, "brief1.allowed.test", 1);
    let stream = assert_allowed(&client, 1);
    wait_until("the address has expired", ALLOWED_TIMEOUT, || is_denied(&client, 1, PORT));
    let explained = lab.verb(
        "n1",
        &["explain", "client", &format!("{}:{PORT}", server_address(Family::Ipv4, 1)), "-o", "json"],
    );
    assert_eq!(explained.json()["lookup"], "expired");
    // Applying another policy makes the kernel check every connection again.
    apply(&lab, &tartan_scenarios::policies::only_from("client", &["other"]));
    assert!(echoes(&stream, ALLOWED_TIMEOUT));
    lab.end_agent("n1", nix::sys::signal::Signal::SIGKILL);
    lab.start_healthy("n1");
    apply(&lab, &tartan_scenarios::policies::only_from("client", &[]));
    assert!(echoes(&stream, ALLOWED_TIMEOUT) && is_denied(&client, 1, PORT));
    look_up(&client, RESOLVER, "h1.allowed.test", 1);
    assert_allowed(&client, 1);
    apply(&lab, &policy(&["*.other.test"]));
    assert!(!echoes(&stream, DENIED_TIMEOUT) && is_denied(&client, 1, PORT));
}

#[test]
fn a_restart_keeps_the_configured_grace() {
    let lab = up("--preset canal --set lookupGraceSeconds=2 --set lookupRenewal=false");
    let client = lab.netns("default_client");
    look_up(&client, RESOLVER, "brief1.allowed.test", 1);
    lab.end_agent("n1", nix::sys::signal::Signal::SIGTERM);
    lab.start_healthy("n1");
    wait_until("the address has expired", ALLOWED_TIMEOUT, || is_denied(&client, 1, PORT));
}

#[test]
fn a_pod_with_too_many_addresses_loses_only_its_own_oldest() {
    let lab = up("--preset canal");
    serve_metrics(&lab);
    let [client, other] = ["default_client", "default_other"].map(|pod| lab.netns(pod));
    look_up(&other, RESOLVER, "h1.allowed.test", 1);
    in_client(&lab, || {
        let mut stub = Stub::udp(RESOLVER, ALLOWED_TIMEOUT);
        for first in (0..11_000).step_by(MANY as usize) {
            stub.resolve(&format!("many{first}.allowed.test"), Family::Ipv4).unwrap();
        }
    });
    assert!(is_denied(&client, 1, PORT));
    assert_allowed(&client, 10_999);
    assert_allowed(&other, 1);
    assert!((9_000.0..=10_001.0).contains(&metric(&lab, "tartan_lookup_addresses")));
    assert_eq!(metric(&lab, "tartan_lookup_answers_total"), 75.0);
    assert!(metric(&lab, "tartan_lookup_missed_total{reason=\"evicted\"}") >= 1000.0);
    assert!(condition(&lab, "DnsAnswersMissed").unwrap().contains("10000 addresses"));
}

#[test]
fn a_flood_of_lookups_does_not_starve_another_pod() {
    let lab = up("--preset canal");
    serve_metrics(&lab);
    let is_done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            inside(&lab.netns("default_other"), || {
                let mut stub = Stub::udp(RESOLVER, Duration::from_micros(1));
                let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
                for id in
                    (0..=u16::MAX).cycle().take_while(|_| !is_done.load(std::sync::atomic::Ordering::Relaxed))
                {
                    // The mock server could not answer a flood, so most of it goes to an address without a server.
                    let query = tartan_scenarios::lookups::query("h1.allowed.test", Family::Ipv4, id);
                    socket.send_to(&query, (server_address(Family::Ipv4, 1), 53)).ok();
                    if id % 1000 == 0 {
                        stub.resolve("many1.allowed.test", Family::Ipv4).ok();
                    }
                }
            });
        });
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            wait_until("the flood is limited", ALLOWED_TIMEOUT, || {
                metric(&lab, "tartan_lookup_missed_total{reason=\"rate\"}") > 0.0
            });
            assert_no_syn_is_denied(&lab, RESOLVER, 0..200);
        }));
        is_done.store(true, std::sync::atomic::Ordering::Relaxed);
        assert!(outcome.is_ok());
    });
}

/// Prints the 10th percentile of lookup time in three interleaved cases: a node without the lookup table, a pod without a DNS
/// name rule, and a pod with one.
#[test]
#[ignore = "a measurement: cargo xtask soak"]
fn the_delay_of_a_lookup_is_measured() {
    let lab = up("--preset canal");
    let plain = Lab::beside(
        "t-plain",
        &["--preset", "canal", "--nodes", "2", "--pods", "0", "--set", "flowLog=false"],
    );
    plain.serve_outside_names();
    add_pods(&plain, &["client@n1"]);
    add_pods(&lab, &["free@n1"]);
    let pods = [plain.netns("default_client"), lab.netns("default_free"), lab.netns("default_client")];
    let mut clients = pods.map(|pod| (inside(&pod, || Stub::udp(RESOLVER, ALLOWED_TIMEOUT)), Vec::new()));
    for round in 0..5000 {
        for (stub, times) in &mut clients {
            std::thread::sleep(Duration::from_micros(200));
            let start = std::time::Instant::now();
            stub.resolve(&format!("h{round}.allowed.test"), Family::Ipv4).unwrap();
            times.push(start.elapsed());
        }
    }
    let [plain, copied, held] = clients.map(|(_, mut times)| *times.select_nth_unstable(500).1);
    println!("a lookup takes {plain:?} unobserved, {copied:?} copied for the flow log, and {held:?} held");
}
