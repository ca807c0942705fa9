//! Several gateways for one pod, and changes of the selection.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde_json::{Value, json};
use tartan_model::{Cidr, Family};
use tartan_scenarios::gateways::{FLOATING, serve_sources, source_seen};
use tartan_scenarios::policies::apply;
use tartan_scenarios::{SeededRng, holds_within};

use super::testbed::{NODES, TIMEOUT, Testbed, addresses_of, watch};

const PORT: u16 = 7200;
/// Each pod's name, node and application.
const PODS: [[&str; 3]; 3] = [["pay1", "n1", "pay"], ["pay3", "n3", "pay"], ["other", "n3", "other"]];
const SERVERS: [&str; 6] =
    ["192.0.2.2", "192.0.2.70", "192.0.2.130", "2001:db8:ffff::2", "2001:db8:ffff::42", "2001:db8:ffff::82"];
const RANGES: [&str; 8] = [
    "192.0.2.0/24",
    "192.0.2.0/25",
    "192.0.2.70/32",
    "192.0.2.128/25",
    "2001:db8:ffff::/64",
    "2001:db8:ffff::/121",
    "2001:db8:ffff::42/128",
    "2001:db8:ffff::80/121",
];
/// The ranges that `n1` routes through its second interface.
const THROUGH_SECOND: [&str; 2] = ["192.0.2.128/25", "2001:db8:ffff::80/121"];

struct Gateway {
    name: String,
    app: Option<&'static str>,
    destinations: Vec<&'static str>,
    excluded: Vec<&'static str>,
    candidates: Vec<&'static str>,
    addresses: Vec<String>,
}

fn contains(ranges: &[&str], address: IpAddr) -> bool {
    ranges.iter().any(|range| range.parse::<Cidr>().unwrap().contains(address))
}

/// Returns the address of the interface through which a node reaches a server.
fn own_address(node: &str, server: IpAddr) -> IpAddr {
    let is_second = node == "n1" && contains(&THROUGH_SECOND, server);
    let both = if is_second { ["172.29.0.1", "fd00:30:0:1::1"] } else { addresses_of(node) };
    both[usize::from(server.is_ipv6())].parse().unwrap()
}

impl Gateway {
    fn random(number: usize, chance: &mut SeededRng) -> Gateway {
        let mut some = |all: &[&'static str], one_in| {
            all.iter().copied().filter(|_| chance.below(one_in) == 0).collect()
        };
        let [destinations, excluded, candidates]: [Vec<&str>; 3] =
            [some(&RANGES, 4), some(&RANGES, 8), some(&NODES, 2)];
        let addresses = match chance.below(5) {
            0 | 1 => Vec::new(),
            2 => vec![format!("172.30.201.{number}"), format!("fd00:30::201:{number}")],
            3 => vec![format!("172.29.201.{number}"), format!("fd00:30:0:1::201:{number}")],
            _ => vec![format!("172.30.201.{number}")],
        };
        let app = [None, Some("pay"), Some("pay"), Some("other")][chance.below(4) as usize];
        Gateway { name: format!("g{number}"), app, destinations, excluded, candidates, addresses }
    }

    fn object(&self) -> Value {
        let spec = json!({
            "selector": self.app.map(|app| format!("app == '{app}'")),
            "destinations": self.destinations,
            "excludedDestinations": self.excluded,
            "nodeSelector": format!("kubernetes.io/hostname in {{'{}'}}", self.candidates.join("', '")),
            "addresses": self.addresses,
        });
        json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "EgressGateway", "metadata": {"name": self.name}, "spec": spec})
    }

    fn selects(&self, app: &str, server: IpAddr) -> bool {
        self.app.is_none_or(|own| own == app)
            && (self.destinations.is_empty() || contains(&self.destinations, server))
            && !contains(&self.excluded, server)
    }

    /// Returns the sources that a server may see. There are none if the connection must be dropped.
    fn sources(&self, server: IpAddr) -> BTreeSet<IpAddr> {
        let mut fixed = self.addresses.iter().map(|address| address.parse().unwrap());
        let fixed = fixed.find(|address| Family::of(*address) == Family::of(server));
        let on =
            |node: &&str| if self.addresses.is_empty() { Some(own_address(node, server)) } else { fixed };
        self.candidates.iter().filter_map(on).collect()
    }
}

fn up(options: &str) -> Testbed {
    let testbed = Testbed::with_pods(&format!("--uplinks 2 {options}"));
    for server in SERVERS {
        testbed.shell("outside", &format!("ip address replace {server} dev lo"));
    }
    let [ipv4, ipv6] = THROUGH_SECOND;
    testbed.shell(
        "n1",
        &format!(
            "ip route add {ipv4} via 172.29.255.254; ip route add {ipv6} via fd00:30:0:1:ffff:ffff:ffff:fffe"
        ),
    );
    testbed.shell("wire", "ip route add 192.0.2.64/26 via 192.0.2.2; ip route add 192.0.2.128/25 via 192.0.2.2
        ip route add 2001:db8:ffff::40/122 via 2001:db8:ffff::2; ip route add 2001:db8:ffff::80/121 via 2001:db8:ffff::2");
    serve_sources(&testbed.lab.netns("outside"), PORT);
    testbed
}

/// Applies gateways, and waits until packets and `explain` agree with them. No connection may have another source meanwhile.
fn check(testbed: &Testbed, gateways: &[Gateway], context: &str) {
    let objects: Vec<String> = gateways.iter().map(|gateway| gateway.object().to_string()).collect();
    apply(&testbed.lab, &objects.join("\n---\n"));
    for [pod, node, app] in PODS {
        for server in SERVERS.map(|server| server.parse().unwrap()) {
            let gateway = gateways.iter().find(|gateway| gateway.selects(app, server));
            let allowed = gateway.map_or_else(|| [own_address(node, server)].into(), |it| it.sources(server));
            let target = SocketAddr::new(server, PORT);
            let mut report = String::new();
            let agrees = holds_within(TIMEOUT, || {
                let seen = source_seen(
                    &testbed.lab.netns(&format!("default_{pod}")),
                    target,
                    Duration::from_millis(250),
                );
                let explained = testbed.lab.verb(node, &["explain", pod, &target.to_string(), "-o", "json"]);
                report = format!(
                    "{context}: {pod} to {server}: {seen:?}, not {allowed:?}\n{objects:#?}\n{explained:?}"
                );
                assert!(seen.is_none_or(|source| allowed.contains(&source)), "{report}");
                let key = if gateway.is_some() { "egress_address" } else { "masquerade_address" };
                let is_named = explained.json()[key] == json!(seen);
                is_named && seen.is_none() == allowed.is_empty() && (explained.code == 0) == seen.is_some()
            });
            assert!(agrees, "{report}");
        }
    }
}

#[test]
fn each_partner_sees_its_own_gateways_address() {
    let partner = |number: usize, destinations: &[&'static str], node| Gateway {
        name: format!("g{number}"),
        app: Some("pay"),
        destinations: destinations.into(),
        excluded: Vec::new(),
        candidates: vec![node],
        addresses: vec![format!("172.30.201.{number}"), format!("fd00:30::201:{number}")],
    };
    let gateways = [partner(1, &[RANGES[2], RANGES[6]], "n1"), partner(2, &THROUGH_SECOND, "n2")];
    // The sleeve chooses the next node by itself.
    check(&up("--preset flannel --set paths=[sleeve]"), &gateways, "sleeve");
}

/// Plays every fourth seed. The environment variable `TARTAN_GATEWAY_SEEDS` sets the number of seeds for all presets.
fn play(preset: &str, first: u64) {
    let seeds: u64 = std::env::var("TARTAN_GATEWAY_SEEDS").map_or(8, |count| count.parse().unwrap());
    let testbed = up(&format!("--preset {preset}"));
    for seed in (first..seeds).step_by(4) {
        let mut chance = SeededRng::new(seed);
        check(
            &testbed,
            &[1, 2, 3].map(|number| Gateway::random(number, &mut chance)),
            &format!("seed {seed}"),
        );
    }
}

#[test]
fn random_gateways_give_the_explained_source_with_canal() {
    play("canal", 0);
}

#[test]
fn random_gateways_give_the_explained_source_with_calico() {
    play("calico", 1);
}

#[test]
fn random_gateways_give_the_explained_source_with_flannel() {
    play("flannel", 2);
}

#[test]
fn random_gateways_give_the_explained_source_with_weave() {
    play("weave", 3);
}

#[test]
fn a_deselected_pod_never_leaves_with_its_own_address() {
    let testbed = Testbed::with_pods("--preset canal");
    let lab = &testbed.lab;
    let [_, pay3, _] = testbed.pods();
    // This chain sees packets that are too rare for the server to catch them all.
    let counter = "nft 'table inet leaks { counter left {}; chain out { type filter hook postrouting priority 500;
        oifname eth0 ip saddr 10.244.0.0/16 counter name left; oifname eth0 ip6 saddr fd00:10:244::/48 counter name left; }; }'";
    testbed.shell("n3", counter);
    let _watched = watch(&pay3);
    for is_agent_down in [false, false, false, true] {
        testbed.set_gateway(&["n1"], &FLOATING);
        testbed.wait_for_sources(&pay3, FLOATING);
        std::thread::sleep(Duration::from_millis(200));
        if is_agent_down {
            lab.lab(&["fault", "add", "stop", "n3"]).ok();
        }
        lab.verb("n1", &["delete", "egressgateway", "bank"]).ok();
        lab.lab(&["fault", "clear"]).ok();
        testbed.wait_for_sources(&pay3, addresses_of("n3"));
        assert!(holds_within(TIMEOUT, || !testbed.shell("n3", "nft list tables").contains("egress")));
        std::thread::sleep(Duration::from_millis(100));
    }
    assert!(testbed.shell("n3", "nft list counter inet leaks left").contains("packets 0 "));
    testbed.assert_only(&[FLOATING, addresses_of("n3")].concat(), "after a deletion");
}
