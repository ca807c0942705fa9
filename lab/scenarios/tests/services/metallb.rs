//! Pools and Services as MetalLB's users write them.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;

use serde_json::json;
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, programs, run_command, wait_until};

use crate::announcing::{ROUTER, holders};
use crate::testbed::{
    NODES, TIMEOUT, external_addresses, load_balancer, port_of, shell, up, wait_for_condition, wait_for_pods,
    with_file,
};

/// Converts and applies objects that are given by kind, name and `spec`.
fn import(lab: &Lab, objects: &[(&str, &str, &str)]) {
    let document = |(kind, name, spec): &(&str, &str, &str)| {
        format!(
            "---\napiVersion: metallb.io/v1beta1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n"
        )
    };
    let refused = with_file(lab, &["apply", "-f"], &objects.iter().map(document).collect::<String>());
    assert!(refused.code == 2 && refused.stderr.contains("tartan import metallb"), "{refused:?}");
    let mut command = Command::new(programs().join("tartan"));
    apply(
        lab,
        &run_command(command.args(["import", "metallb"]).arg(lab.file("n1", "input.yaml"))).ok().stdout,
    );
}

/// Waits until a Service answers in both families, and returns its addresses.
#[track_caller]
fn reach(lab: &Lab, name: &str, port: u16) -> Vec<String> {
    let addresses = external_addresses(lab, name);
    assert_eq!(addresses.len(), 2, "{name}");
    addresses.iter().for_each(|it| wait_for_pods(lab, "wire", SocketAddr::new(*it, port), &["web1", "web2"]));
    addresses.iter().map(IpAddr::to_string).collect()
}

#[test]
fn annotations_share_addresses_and_choose_pools_on_other_interfaces() {
    let lab = up("--preset canal --uplinks 2");
    let on_n3 = "nodeSelectors: [{matchLabels: {kubernetes.io/hostname: n3}}]";
    import(
        &lab,
        &[
            (
                "IPAddressPool",
                "lan",
                "addresses: [172.30.200.5-172.30.200.9, 'fd00:30::200:5-fd00:30::200:9']",
            ),
            (
                "IPAddressPool",
                "edge",
                "addresses: [172.29.200.5-172.29.200.9, 'fd00:30:0:1::200:5/128'], autoAssign: false",
            ),
            (
                "IPAddressPool",
                "routed",
                "addresses: [203.0.113.7/32, '2001:db8:113::7/128'], autoAssign: false",
            ),
            ("L2Advertisement", "a", "ipAddressPools: [lan, edge]"),
            ("L2Advertisement", "b", &format!("ipAddressPools: [routed], interfaces: [eth1], {on_n3}")),
        ],
    );
    shell(&lab, "wire", "ip route add 203.0.113.7 dev wire2; ip route add 2001:db8:113::7 dev wire2");
    let shared = ["172.30.200.8", "fd00:30::200:8"];
    let services = [
        load_balancer("auto", 80, &json!({})),
        load_balancer(
            "http",
            80,
            &json!({"metallb.io/allow-shared-ip": true, "metallb.io/loadBalancerIPs": shared.join(",")}),
        ),
        load_balancer("ssh", 22, &json!({"metallb.universe.tf/allow-shared-ip": "true"})),
        load_balancer("edge", 80, &json!({"metallb.universe.tf/address-pool": "edge"})),
        load_balancer("routed", 80, &json!({"metallb.io/address-pool": "routed"})),
    ];
    apply(&lab, &services.join("\n---\n"));
    assert_eq!(reach(&lab, "auto", 80), ["172.30.200.5", "fd00:30::200:5"]);
    assert_eq!([reach(&lab, "http", 80), reach(&lab, "ssh", 22)], [shared; 2]);
    assert_eq!(reach(&lab, "edge", 80), ["172.29.200.5", "fd00:30:0:1::200:5"]);
    assert!(reach(&lab, "routed", 80).iter().all(|it| holders(&lab, it.parse().unwrap()) == ["n3"]));

    lab.verb("n1", &["delete", "service", "http"]).ok();
    apply(&lab, &load_balancer("auto", 80, &json!({"metallb.io/address-pool": "edge"})));
    assert!(wait_for_condition(&lab, "n2", "ServiceNotServed").contains("it keeps"));
    shell(&lab, "wire", "ip neigh flush dev wire");
    assert_eq!(reach(&lab, "auto", 80), ["172.30.200.5", "fd00:30::200:5"]);
    assert_eq!(reach(&lab, "ssh", 22), shared);

    let edge = IpAddr::from([172, 29, 200, 5]);
    shell(&lab, "wire", &format!("ip link set {}-1 down", port_of(holders(&lab, edge)[0])));
    reach(&lab, "edge", 80);
}

#[test]
fn an_address_avoids_a_node_whose_interface_cannot_answer() {
    let lab = up("--preset canal --uplinks 2");
    for node in NODES {
        shell(
            &lab,
            node,
            "ip address flush dev eth1 scope global; cd /proc/sys/net/ipv4/conf; echo 0 | tee all/rp_filter eth1/rp_filter",
        );
    }
    let pool = ("IPAddressPool", "edge", "addresses: [172.29.200.5/32, 'fd00:30:0:1::200:5/128']");
    import(&lab, &[pool, ("L2Advertisement", "a", "interfaces: [eth1]")]);
    apply(&lab, &load_balancer("edge", 80, &json!({})));
    let addresses = reach(&lab, "edge", 80);
    let faults = [("ipv4/conf/eth1", "rp_filter", 2), ("ipv6/conf/eth1", "forwarding", 0)];
    for (address, (folder, key, value)) in addresses.iter().zip(faults) {
        let holder = holders(&lab, address.parse().unwrap())[0];
        shell(&lab, holder, &format!("echo {value} >/proc/sys/net/{folder}/{key}"));
        wait_until("the holder names the setting", TIMEOUT, || {
            lab.verb(holder, &["status"]).stdout.contains(key)
        });
    }
    shell(&lab, "wire", "ip neigh flush dev wire2");
    reach(&lab, "edge", 80);
}

#[test]
fn a_router_learns_only_its_pool_with_the_communities() {
    let lab = up("--preset canal");
    let [config, control] = ["bird.conf", "bird.ctl"].map(|name| lab.file("n1", name).display().to_string());
    std::fs::write(&config, ROUTER.replace("64512", "65001")).unwrap();
    shell(&lab, "wire", &format!("/usr/sbin/bird -c {config} -s {control}"));
    let nodes =
        "nodeSelectors: [{matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: [n1]}]}]";
    import(
        &lab,
        &[
            ("IPAddressPool", "public", "addresses: [172.30.200.5/32, '2001:db8:113::7/128']"),
            ("IPAddressPool", "secret", "addresses: [203.0.113.0/24]"),
            (
                "BGPAdvertisement",
                "a",
                &format!("ipAddressPools: [public], communities: ['65001:7'], {nodes}"),
            ),
            ("BGPAdvertisement", "b", "ipAddressPools: [secret], peers: [other]"),
            ("BGPPeer", "v4", "myASN: 65001, peerASN: 65000, peerAddress: 172.30.255.254"),
            ("BGPPeer", "v6", "myASN: 65001, peerASN: 65000, peerAddress: 'fd00:30::ffff:ffff:ffff:fffe'"),
        ],
    );
    apply(&lab, &load_balancer("secret", 80, &json!({"metallb.io/address-pool": "secret"})));
    apply(&lab, &load_balancer("web", 80, &json!({})));
    let routes = || shell(&lab, "wire", &format!("/usr/sbin/birdc -s {control} show route all"));
    wait_until("two nodes announce both addresses", TIMEOUT, || routes().matches("(65001,7)").count() == 4);
    reach(&lab, "web", 80);
    assert!(!routes().contains("203.0.113.") && !routes().contains("via 172.30.0.1 "), "{}", routes());
    assert!(holders(&lab, [172, 30, 200, 5].into()).is_empty());
    lab.wait_until_healthy(&NODES);
}
