//! Gateways for pods on hosts with reverse path filters or a VPN, or without a default route.

use tartan_model::Family;
use tartan_scenarios::gateways::FLOATING;

use super::testbed::{Testbed, source_of};

/// firewalld's default for IPv6 (`build_rpfilter_rules` in src/firewall/core/nftables.py).
const FIREWALLD: &str = "nft 'table inet firewalld { chain filter_PREROUTING { type filter hook prerouting priority filter + 10;
    icmpv6 type { nd-router-advert, nd-neighbor-solicit } accept; meta nfproto ipv6 fib saddr . mark . iif oif missing drop; }; }'";
/// wg-quick's commands for a default route. The kernel puts these rules before all others.
const VPN: &str =
    "ip tuntap add wg0 mode tun; ip link set wg0 up; sysctl -qw net.ipv4.conf.all.src_valid_mark=1
for family in -4 -6; do
  ip $family route add default dev wg0 table 51820
  ip $family rule add not fwmark 51820 table 51820
  ip $family rule add table main suppress_prefixlength 0
done";

/// A VPN that takes only some destinations.
const SPLIT_VPN: &str = "ip tuntap add tun0 mode tun; ip link set tun0 up
for range in 192.0.2.0/24 2001:db8:ffff::/64; do ip route add $range dev tun0 table 100; done
ip rule add priority 100 to 192.0.2.0/24 lookup 100; ip -6 rule add priority 100 to 2001:db8:ffff::/64 lookup 100";

fn check(options: &str) {
    let testbed = Testbed::with_pods(options);
    let [_, pay3, other] = testbed.pods();
    testbed.set_gateway(&["n1"], &FLOATING);
    testbed.wait_for_sources(&pay3, FLOATING);
    testbed.shell("n3", FIREWALLD);
    testbed.wait_for_sources(&pay3, FLOATING);

    testbed.shell(
        "n3",
        "ip route delete default; ip -6 route delete default; sysctl -qw net.ipv4.conf.all.rp_filter=2",
    );
    testbed.wait_for_sources(&pay3, FLOATING);
    assert_eq!(Family::ALL.map(|family| source_of(&other, family)), [None; 2]);

    testbed.shell("n3", SPLIT_VPN);
    testbed.wait_for_sources(&pay3, FLOATING);
    testbed.shell("n3", "ip rule delete priority 100; ip -6 rule delete priority 100");

    testbed.shell("n3", VPN);
    testbed.wait_for_sources(&pay3, FLOATING);
    assert!(
        testbed.shell("n3", "ip route get 192.0.2.2").contains("wg0"),
        "the VPN keeps the host's traffic"
    );

    testbed.shell("n3", "ip rule add priority 2 table 51820; ip -6 rule add priority 2 table 51820");
    testbed.shell(
        "n3",
        "for family in -4 -6; do ip $family rule add priority 1 table main suppress_prefixlength 0; done",
    );
    testbed.wait_for_status("n3", "routing rule 2 takes precedence", true);
    for family in Family::ALL {
        let explained = testbed.explain(family);
        assert!(explained.code == 1 && explained.stdout.contains("routing rule 2"), "{explained:?}");
        assert_eq!(source_of(&pay3, family), None);
    }
}

#[test]
fn a_gateway_works_beside_other_programs_through_a_tunnel() {
    check("--preset canal");
}

#[test]
fn a_gateway_works_beside_other_programs_without_a_tunnel() {
    check("--preset calico");
}

#[test]
fn a_gateway_works_beside_other_programs_in_a_segment() {
    check("--preset weave");
}
