//! Compares the routes and addresses that hosts learn from the real radvd, with and without Tartan.

use std::thread::sleep;
use std::time::{Duration, Instant};

use tartan_scenarios::Daemon;
use tartan_scenarios::booted_hosts::BootedHosts;

use super::row;

/// Everything that a host learns expires within this time, unless it accepts further advertisements.
const LIFETIME: Duration = Duration::from_secs(16);
/// Each host with the script that configures it: `eth0` and `eth1` take advertisements, and `eth2` refuses them.
const HOSTS: [(&str, &str); 3] = [
    (
        "n1",
        "sysctl -qw net.ipv6.conf.eth0.accept_ra=1 net.ipv6.conf.eth2.accept_ra=0; ip link set eth2 up",
    ),
    (
        "n2",
        r"printf 'IPv6AcceptRA=yes\n[IPv6AcceptRA]\nPrefixDenyList=2001:db8:10::/64\n' >>/etc/systemd/network/50-lan.network
          printf '[Match]\nName=eth1\n[Network]\nIPv6AcceptRA=yes\n[IPv6AcceptRA]\nRouteMetric=2000\n' >/etc/systemd/network/51.network
          printf '[Match]\nName=eth2\n[Network]\nIPv6AcceptRA=no\n' >/etc/systemd/network/52.network
          networkctl reload",
    ),
    (
        "n3",
        "nmcli connection modify lan ipv6.method auto; nmcli connection up lan
         nmcli connection add type ethernet con-name c1 ifname eth1 ipv4.method disabled ipv6.method auto ipv6.route-metric 2000
         nmcli connection add type ethernet con-name c2 ifname eth2 ipv4.method disabled ipv6.method link-local
         nmcli connection up c1; nmcli connection up c2",
    ),
];
/// Lists the addresses and routes of the host's own interfaces, without the parts that change by themselves.
const LIST: &str = r"
{ ip -o address | grep ': eth' | sed 's/^[0-9]*: //; s/\\.*//'
  for family in -4 -6; do ip -o $family route | grep 'dev eth' | grep -v 'proto 116' | sed -E 's/ (expires|nhid) [0-9a-z]+//g'; done
} | sort";

fn router_config() -> String {
    let link = |number| {
        let prefix = |name: String| {
            format!("prefix 2001:db8:{name}::/64 {{ AdvValidLifetime 14; AdvPreferredLifetime 14; }};")
        };
        format!(
            "interface br{number} {{ AdvSendAdvert on; MinRtrAdvInterval 3; MaxRtrAdvInterval 4; AdvDefaultLifetime 14; {} {} }};\n",
            prefix(format!("1{number}")),
            prefix(format!("2{number}"))
        )
    };
    (0..3).map(link).collect()
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn hosts_learn_the_same_routes_and_addresses() {
    let start = Instant::now();
    let hosts = BootedHosts::install(&["networking", "systemd-networkd", "NetworkManager"]);
    for (name, script) in HOSTS {
        hosts.add_link(name, 1);
        hosts.add_link(name, 2);
        hosts.run(name, "ip link set eth1 up");
        if name == "n1" {
            hosts.run(name, script);
        }
    }
    let _router = Daemon::start(
        &hosts.lan(),
        "radvd --nodaemon --logmethod stderr --config DIR/config --pidfile DIR/pid",
        &router_config(),
    );
    for (name, script) in &HOSTS[1..] {
        hosts.run(name, script);
    }
    let list = || {
        sleep(LIFETIME);
        HOSTS.map(|(name, _)| hosts.run(name, LIST))
    };
    list();
    let before = list();
    for listing in &before {
        let has_default = |link: &str| {
            listing.lines().any(|it| it.starts_with("default") && it.contains("fe80::") && it.contains(link))
        };
        assert!(has_default("eth0") && has_default("eth1") && !has_default("eth2"), "{listing}");
        assert!(listing.contains("inet6 2001:db8:21:") && !listing.contains("2001:db8:22:"), "{listing}");
    }
    let assert_same = |when: &str| {
        for ((now, before), (name, _)) in list().iter().zip(&before).zip(HOSTS) {
            assert!(now == before, "{name} {when}:\n{now}\nbefore:\n{before}");
        }
    };
    for (name, _) in HOSTS {
        hosts.run(
            name,
            "tartan init --yes --preset canal --interface eth0 --pool 10.244.0.0/16 --pool fd00:10:244::/56",
        );
        hosts.run(name, "test $(sysctl -n net.ipv6.conf.all.forwarding) = 1");
    }
    assert_same("while Tartan runs");
    for (name, _) in HOSTS {
        hosts.run(name, "ip link delete eth1");
        hosts.add_link(name, 1);
        hosts.run(name, "ip link set eth1 up; systemctl restart tartand");
    }
    assert_same("after an interface has come back");
    for (name, _) in HOSTS {
        hosts.run(name, "tartan uninstall --yes");
    }
    assert_same("after uninstall");
    let count: usize = before.iter().map(|listing| listing.lines().count()).sum();
    row(
        "IPv6 with three network managers",
        &format!("{count} routes and addresses stay the same"),
        "all",
        start,
    );
}
