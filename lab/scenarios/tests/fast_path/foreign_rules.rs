//! Tests that other programs' rules pass the same packets with and without the fast path.

use std::time::Duration;

use socket2::Type;
use tartan_model::Family;

use crate::pair::{BOTH, Pair, drain};
use crate::testbed::{BRIDGED_CANAL, CANAL, Testbed};

const DATAGRAMS: u8 = 60;
/// Selects the test's datagrams to the server.
const FLOW: &str = "udp dport 7000-7999";
/// Declarations that the rules refer to.
const OBJECTS: &str = "
counter seen {}
quota budget { over 2000 bytes; }
set blocked { type ipv4_addr; elements = { 198.51.100.1 }; }
set limited { type inet_proto; limit rate over 1/hour burst 20 packets; elements = { udp }; }
set recent { type inet_proto; flags dynamic, timeout; timeout 1m; }
chain by_length { meta length < 100 drop; }
chain logs { log prefix \"test \" level debug; }";

/// Rules for the hook `forward`, each with the reason for which the cache is then off.
const NFTABLES: [(&str, Option<&str>); 32] = [
    ("@th,64,32 0x44524f50 drop", Some("content")),
    ("meta length < 100 drop", Some("length")),
    ("ip length 1-100 reject", Some("length")),
    ("udp length { 28, 29 } drop", Some("length")),
    ("ip ecn ce drop", Some("ECN")),
    ("limit rate over 1/hour burst 20 packets drop", Some("rate limit")),
    ("quota over 2000 bytes drop", Some("quota")),
    ("quota name budget drop", Some("`objref`")),
    ("numgen inc mod 3 0 drop", Some("samples")),
    ("jhash @th,64,32 mod 2 seed 1 0 drop", Some("content")),
    ("ct original packets > 1000000 drop", Some("bytes or packets")),
    ("ct count over 1000 drop", Some("`connlimit`")),
    ("meta hour \"00:00\"-\"23:59:59\" meta length < 100 drop", Some("time")),
    ("meta l4proto @limited drop", Some("limits")),
    ("meta l4proto @recent drop; meta length < 100 add @recent { meta l4proto }", Some("`dynset`")),
    ("meta mark set meta length; meta mark 48 drop", Some("length")),
    ("meta l4proto vmap { udp : jump by_length }", Some("chain by_length")),
    ("meta length > 100 accept; udp dport 7000-7999 drop", Some("length")),
    ("udp checksum set 0", Some("`payload`")),
    ("socket transparent 1 drop", Some("`socket`")),
    ("counter counter name seen", None),
    ("ct state invalid drop", None),
    ("ct state vmap { established : accept, new : accept }; meta length < 100 drop", None),
    ("fib saddr oif missing drop", None),
    ("rt ip nexthop 198.51.100.1 drop", None),
    ("ct mark set 5; meta mark set ct mark; meta mark 4 drop", None),
    ("ip saddr @blocked drop", None),
    ("ip ttl < 2 ip dscp ef ip frag-off & 0x1fff != 0 drop", None),
    ("exthdr frag exists meta length < 100 drop", None),
    ("limit rate 1/hour jump logs", None),
    ("iifname \"tt*\" drop", None),
    (
        "counter; tcp flags syn tcp option maxseg size set rt mtu; tcp flags syn limit rate over 1/hour drop",
        None,
    ),
];

/// Rules for the chain `FORWARD`. With `iptables-legacy`, each turns the cache off.
const IPTABLES: [(&str, Option<&str>); 10] = [
    ("-m string --algo bm --string DROP -j DROP", Some("content")),
    ("-m length --length 0:100 -j DROP", Some("length")),
    ("-m u32 --u32 28=0x44524f50 -j DROP", Some("content")),
    ("-m statistic --mode nth --every 3 --packet 0 -j DROP", Some("samples")),
    (
        "-m hashlimit --hashlimit-name test --hashlimit-above 1/hour --hashlimit-burst 20 -j DROP",
        Some("`hashlimit`"),
    ),
    ("-m recent --set", Some("`recent`")),
    ("-m conntrack --ctstate INVALID -m limit --limit 1/hour -j DROP", None),
    ("-m addrtype --dst-type LOCAL -m multiport --dports 1,2 -j REJECT", None),
    ("-m mark --mark 0 -m comment --comment test -j CONNMARK --restore-mark", None),
    ("-m limit --limit 1/hour -j LOG --log-level debug", None),
];

struct Case {
    /// The commands that add and remove the rule on `n1`.
    add: String,
    remove: String,
    reason: Option<&'static str>,
}

fn cases() -> Vec<Case> {
    let table = |family: &str, body: &str, reason| Case {
        add: format!("nft -f - <<'END'\ntable {family} other {{\n{body}\n}}\nEND"),
        remove: format!("nft delete table {family} other"),
        reason,
    };
    let chain =
        |hook: &str, rule: &str| format!("chain test {{ type filter hook {hook} priority 0; {rule}; }}");
    let mut all = Vec::new();
    for (rule, reason) in NFTABLES {
        let hook = if rule.starts_with("socket") { "prerouting" } else { "forward" };
        // A lookup in a set that packets fill concerns all traffic, so the first rule limits it to the test's.
        let rules = format!("udp dport != 7000-7999 accept; meta l4proto icmp accept; {rule}");
        all.push(table("inet", &format!("{OBJECTS}\n{}", chain(hook, &rules)), reason));
    }
    all.push(table("ip", &chain("postrouting", &format!("{FLOW} meta length < 100 drop")), Some("length")));
    all.push(table("ip", &chain("forward", "tcp flags & psh == psh drop"), Some("flags")));
    all.push(table("netdev", &chain("ingress device eth0", "udp length 1 drop"), Some("length")));
    // The cache leaves the outer headers to the kernel, and ignores rules for the host's own traffic.
    all.push(table("ip", &chain("output", "udp dport 8472 @th,464,32 0x44524f50 drop"), None));
    all.push(table("inet", &chain("input", "tcp dport 22 limit rate over 1/hour drop"), None));
    for tables in ["iptables-nft", "iptables-legacy"] {
        for (rule, reason) in IPTABLES {
            all.push(Case {
                add: format!("{tables} -A FORWARD -p udp --dport 7000:7999 {rule}"),
                remove: format!("{tables} -F FORWARD"),
                reason: if tables == "iptables-nft" { reason } else { Some("iptables-legacy") },
            });
        }
    }
    all
}

/// Adds a rule during a cached flow, and returns the numbers of the datagrams that arrive afterwards. Every second one is short,
/// and begins with `DROP`.
fn arrivals(bed: &Testbed, case: &Case, is_enabled: bool) -> Vec<u8> {
    let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
    pair.warm_up();
    bed.n1.run(&case.add);
    let before = bed.status(&bed.n1);
    for number in 0..DATAGRAMS {
        let mut datagram = if number % 2 == 0 { vec![b'a'; 200] } else { b"DROP".repeat(5) };
        datagram[4] = number;
        // A rejection of an earlier datagram is reported by this call.
        pair.client.send(&datagram).or_else(|_| pair.client.send(&datagram)).unwrap();
        std::thread::sleep(Duration::from_micros(300));
    }
    let arrived: Vec<u8> = drain(&pair.server).iter().map(|datagram| datagram[4]).collect();
    let after = bed.status(&bed.n1);
    if is_enabled {
        let reason = after["reason"].as_str();
        let is_expected =
            reason.zip(case.reason).map_or(reason == case.reason, |(text, word)| text.contains(word));
        assert!(is_expected, "{}: {reason:?}", case.add);
        let is_cached = after["hits"].as_u64() > before["hits"].as_u64();
        assert!(is_cached || case.reason.is_some() || arrived.is_empty(), "{}: {after}", case.add);
    }
    bed.n1.run(&case.remove);
    bed.status(&bed.n1);
    arrived
}

#[test]
fn the_same_datagrams_arrive_with_and_without_the_cache() {
    let bed = Testbed::new("--preset canal --set paths=[vxlan]");
    let cases = cases();
    let with_cache: Vec<Vec<u8>> = cases.iter().map(|case| arrivals(&bed, case, true)).collect();
    bed.set("off");
    for (case, with_cache) in cases.iter().zip(&with_cache) {
        assert_eq!(*with_cache, arrivals(&bed, case, false), "{}", case.add);
    }
    let thinned = with_cache.iter().filter(|arrived| (1..DATAGRAMS.into()).contains(&arrived.len()));
    assert!(thinned.count() >= 20, "{with_cache:?}");
}

#[test]
fn a_rule_in_a_renamed_chain_turns_the_cache_off() {
    let bed = Testbed::new(CANAL);
    for (change, is_active) in [
        ("-N old", true),
        ("-A FORWARD -j old", true),
        ("-E old new", true),
        ("-A new -m length --length 0:100 -j DROP", false),
        ("-F new", true),
    ] {
        bed.n1.run(&format!("iptables-nft {change}"));
        assert_eq!(bed.status(&bed.n1)["active"], is_active, "{change}");
    }
}

#[test]
fn a_qdisc_on_the_bridge_turns_the_cache_off() {
    let bed = Testbed::new(BRIDGED_CANAL);
    let bridge = bed.n1.link(&bed.link_of(&bed.n1, &bed.a))["master"].take();
    bed.n1.run(&format!("tc qdisc add dev {bridge} root tbf rate 1mbit burst 10k limit 10k"));
    assert!(bed.status(&bed.n1)["reason"].as_str().is_some_and(|reason| reason.contains("has a qdisc")));
}

/// `TARTAN_TEST_RULES` can name a script that installs other rules.
#[test]
fn the_usual_rules_of_runtimes_firewalls_and_vpns_leave_the_cache_on() {
    let bed = Testbed::new(CANAL);
    let other = std::env::var("TARTAN_TEST_RULES").map(|file| std::fs::read_to_string(file).unwrap());
    bed.n1.run(other.as_deref().unwrap_or(include_str!("usual_rules.sh")));
    assert_eq!(bed.status(&bed.n1)["reason"], serde_json::Value::Null);
    for family in Family::ALL {
        for kind in BOTH {
            bed.assert_cached(&Pair::open(&bed.a, &bed.c, family, kind), &[&bed.n1]);
        }
    }
    let log = std::fs::read_to_string(bed.lab.file("n1", "tartand.log")).unwrap();
    assert!(!log.contains("leaves VXLAN headers to the kernel"), "{log}");
}
