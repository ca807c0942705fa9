//! Gateways on nodes with several interfaces and addresses.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use serde_json::json;
use tartan_model::Family;
use tartan_scenarios::calls::{datagram_socket, pods_at};
use tartan_scenarios::gateways::{FLOATING, serve_sources, source_seen};
use tartan_scenarios::policies::apply;
use tartan_scenarios::{inside, wait_until};

use super::testbed::{NODES, TIMEOUT, Testbed, addresses_of, gateway, source_of};

/// The addresses of `n1` on its second interface.
const SECOND: [&str; 2] = ["172.29.0.1", "fd00:30:0:1::1"];

/// Returns a script that adds or deletes the routes to the outside host through the second interface.
fn routes(verb: &str, table: &str) -> String {
    format!(
        "ip route {verb} 192.0.2.0/24 via 172.29.255.254 table {table}
         ip route {verb} 2001:db8:ffff::/64 via fd00:30:0:1:ffff:ffff:ffff:fffe table {table}"
    )
}

#[test]
fn a_gateway_uses_a_second_interface() {
    let testbed = Testbed::with_pods("--preset canal --uplinks 2");
    let [pay1, pay3, _] = testbed.pods();
    testbed.shell("wire", "nft 'table inet strict { chain c { type filter hook prerouting priority 0; pkttype host fib saddr . iif oif missing drop; }; }'");
    testbed.shell("n1", &routes("add", "main"));
    let floating = ["172.29.200.1", "fd00:30:0:1::200:1"];
    for (addresses, expected) in [(&[][..], SECOND), (&floating, floating), (&SECOND, SECOND)] {
        let mut object = gateway(&["n1"], addresses);
        object["spec"]["destinations"] = json!(["192.0.2.0/24", "2001:db8:ffff::/64"]);
        apply(&testbed.lab, &object.to_string());
        testbed.wait_for_sources(&pay1, expected);
        testbed.wait_for_sources(&pay3, expected);
        for (family, address) in Family::ALL.into_iter().zip(expected) {
            assert_eq!(testbed.explain(family).ok().json()["egress_address"], address);
        }
        NODES.into_iter().for_each(|node| testbed.wait_for_status(node, "EgressGateway", false));
    }

    testbed.shell("n1", &[routes("delete", "main"), routes("add", "101")].join("\n"));
    for (family, address) in Family::ALL.into_iter().zip(SECOND) {
        testbed.set_gateway(&["n1"], &[address]);
        let rule = |verb| {
            format!("ip -{} rule {verb} from {address} lookup 101", if address.contains(':') { 6 } else { 4 })
        };
        testbed.wait_for_status("n3", "route it through eth1", true);
        testbed.shell("n1", &rule("add"));
        let warning = format!("the routing rule for {address} does not apply");
        testbed.wait_for_status("n3", &warning, true);
        assert!(testbed.explain(family).stdout.contains(&warning));
        testbed.shell("n1", &rule("delete"));
    }
}

#[test]
fn a_selected_pod_reaches_translated_ports_on_the_active_node() {
    let testbed = Testbed::with_pods("--preset canal --uplinks 2");
    let lab = &testbed.lab;
    let [_, pay3, _] = testbed.pods();
    lab.lab(&["pod", "add", "web", "--node", "n2", "-l", "app=web"]).ok();
    let spec =
        json!({"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80, "nodePort": 30_080}]});
    apply(
        lab,
        &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec})
            .to_string(),
    );
    testbed.set_gateway(&["n1"], &FLOATING);
    testbed.wait_for_sources(&pay3, FLOATING);
    // Other nodes do not know the addresses of a runtime's bridge, so they steer these packets.
    let unknown = ["198.51.100.1", "2001:db8:5::1"];
    testbed.shell("n1", "ip link add docker0 up type bridge; ip address add 198.51.100.1/24 dev docker0; ip address add 2001:db8:5::1/64 dev docker0 nodad");
    for address in SECOND.into_iter().chain(unknown) {
        let target = SocketAddr::new(address.parse().unwrap(), 30_080);
        wait_until(&format!("{target} answers"), TIMEOUT, || {
            pods_at(&pay3, target) == ["web".to_owned()].into()
        });
    }
    serve_sources(&lab.netns("n2"), 7200);
    for (server, source) in [("172.29.0.2", "172.29.0.3"), ("fd00:30:0:1::2", "fd00:30:0:1::3")] {
        let server = SocketAddr::new(server.parse().unwrap(), 7200);
        assert_eq!(source_seen(&pay3, server, TIMEOUT), source.parse().ok(), "nodes are never selected");
    }
}

#[test]
fn a_gateway_follows_another_programs_address_and_never_takes_it() {
    let testbed = Testbed::with_pods("--preset canal");
    let lab = &testbed.lab;
    let [_, pay3, _] = testbed.pods();
    let change = |node: &str, verb: &str| {
        let [ipv4, ipv6] = FLOATING;
        testbed.shell(
            node,
            &format!("ip address {verb} {ipv4}/32 dev eth0; ip address {verb} {ipv6}/128 dev eth0 nodad"),
        );
        // The other program would announce the move.
        testbed.shell("wire", "ip neighbor flush dev wire");
    };
    change("n2", "add");
    wait_until("apply refuses another node's address", TIMEOUT, || {
        let plan = testbed.with_file("plan", &gateway(&["n1"], &FLOATING));
        format!("{plan:?}").contains("belongs to node n2")
    });
    assert_ne!(testbed.with_file("apply", &gateway(&["n1"], &FLOATING)).code, 0);
    testbed.set_gateway(&["n1", "n2"], &FLOATING);
    testbed.wait_for_sources(&pay3, FLOATING);
    assert_eq!(testbed.active(), "n2");

    change("n2", "delete");
    change("n1", "add");
    wait_until("the gateway follows", TIMEOUT, || testbed.active() == "n1");
    testbed.wait_for_sources(&pay3, FLOATING);

    serve_sources(&lab.netns("n3"), 7200);
    change("n1", "delete");
    change("n3", "add");
    testbed.wait_for_status("n1", "belongs to node n3", true);
    for (family, address) in Family::ALL.into_iter().zip(FLOATING) {
        assert_eq!(source_of(&pay3, family), None);
        for client in ["outside", "n1", "n2", "default_pay1"] {
            let server = SocketAddr::new(address.parse().unwrap(), 7200);
            assert!(
                source_seen(&lab.netns(client), server, Duration::from_secs(3)).is_some(),
                "{client} to {server}"
            );
        }
    }
}

/// Adds a node port whose only pod is on `n2`, so that `n3` masquerades the connections to it.
fn add_node_port(testbed: &Testbed) {
    let lab = &testbed.lab;
    lab.lab(&["pod", "add", "web", "--node", "n2", "-l", "app=web"]).ok();
    serve_sources(&lab.netns("default_web"), 7400);
    let ports = json!([{"port": 7400, "nodePort": 30_400}]);
    let spec = json!({"type": "NodePort", "selector": {"app": "web"}, "ipFamilyPolicy": "RequireDualStack", "ports": ports});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec});
    apply(lab, &service.to_string());
}

#[track_caller]
fn wait_for_node_port_to_use_the_nodes_address(testbed: &Testbed) {
    for address in addresses_of("n3") {
        let node = address.parse().unwrap();
        let port = SocketAddr::new(node, 30_400);
        wait_until(&format!("the pod behind {port} sees {node}"), TIMEOUT, || {
            source_seen(&testbed.lab.netns("outside"), port, Duration::from_millis(500)) == Some(node)
        });
    }
}

#[test]
fn masquerading_uses_the_nodes_address_beside_a_newer_one() {
    let testbed = Testbed::with_pods("--preset canal --set paths=[direct]");
    let [.., other] = testbed.pods();
    let [ipv4, ipv6] = FLOATING;
    add_node_port(&testbed);

    // Like an address from a router advertisement, this one expires.
    testbed.shell("n3", &format!("ip address add {ipv6}/64 dev eth0 nodad valid_lft 900 preferred_lft 900"));
    assert_eq!(source_of(&other, Family::Ipv6), ipv6.parse().ok(), "the kernel prefers the new address");
    wait_for_node_port_to_use_the_nodes_address(&testbed);

    // Floating addresses never expire.
    testbed.shell(
        "n3",
        &format!("ip address add {ipv4}/16 dev eth0; ip address replace {ipv6}/64 dev eth0 nodad"),
    );
    testbed.wait_for_sources(&other, addresses_of("n3"));
    wait_for_node_port_to_use_the_nodes_address(&testbed);

    // The older address of a subnet wins, although its number is higher.
    testbed.shell("n3", "for n in 9 1; do ip address add 2001:db8:7::$n/64 dev eth0 nodad; done");
    testbed.shell("wire", "ip route add 2001:db8:7::/64 via fd00:30::3");
    testbed.wait_for_sources(&other, [addresses_of("n3")[0], "2001:db8:7::9"]);
    testbed.lab.wait_until_healthy(&NODES);
}

#[test]
fn other_pods_do_not_use_a_gateways_address_on_an_interface() {
    let testbed = Testbed::with_pods("--preset calico");
    let lab = &testbed.lab;
    let [pay1, _, other] = testbed.pods();
    let [ipv4, ipv6] = FLOATING;
    let expiring = "nodad valid_lft 900 preferred_lft 900";
    testbed.shell(
        "n3",
        &format!("ip address add {ipv4}/16 dev eth0; ip address add {ipv6}/64 dev eth0 {expiring}"),
    );
    assert_eq!(source_of(&other, Family::Ipv6), ipv6.parse().ok(), "the kernel prefers the new address");
    add_node_port(&testbed);
    testbed.set_gateway(&["n3"], &FLOATING);
    testbed.wait_for_sources(&pay1, FLOATING);
    testbed.wait_for_sources(&other, addresses_of("n3"));
    wait_for_node_port_to_use_the_nodes_address(&testbed);
    // Services also masquerade connections to endpoints that are no pods.
    testbed.shell("n3", "nft list map inet tartan.services fixed_sources | grep -F ' 8000::/2 . '");
    testbed.shell(
        "n3",
        "nft list table inet tartan | sed '/flags owner/d; s/inet tartan /inet copy /' | nft --check -f -",
    );
    lab.wait_until_healthy(&NODES);
}

#[test]
fn a_flow_is_masqueraded_once_its_server_is_a_node() {
    let testbed = Testbed::with_pods("--preset canal");
    let [_, pay3, _] = testbed.pods();
    testbed.set_gateway(&["n1"], &FLOATING);
    testbed.wait_for_sources(&pay3, FLOATING);
    let servers = [("172.30.77.1", 32), ("fd00:30::77:1", 128)];
    for ((server, length), expected) in servers.into_iter().zip(addresses_of("n3")) {
        let address = SocketAddr::new(server.parse().unwrap(), 7300);
        let client = inside(&pay3, || datagram_socket(address)).unwrap();
        client.send(b"steered").unwrap();
        testbed.shell(
            "n2",
            &format!(
                "ip address add {server}/{length} dev eth0 {}",
                if length == 128 { "nodad" } else { "" }
            ),
        );
        let server = inside(&testbed.lab.netns("n2"), || UdpSocket::bind(address)).unwrap();
        server.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        wait_until(&format!("{address} sees {expected}"), TIMEOUT, || {
            client.send(b"again").ok();
            server.recv_from(&mut [0; 16]).is_ok_and(|(_, source)| source.ip().to_string() == expected)
        });
    }
}

#[test]
fn addresses_and_routes_beyond_the_limits_are_reported() {
    let testbed = Testbed::with_pods("--preset canal");
    testbed.set_gateway(&["n3"], &[]);
    let batch =
        |line: &str, count: u32| format!("for n in $(seq {count}); do echo {line}; done | ip -batch -");
    testbed.shell("n2", &batch("address add 2001:db8:9::$n/128 dev eth0 nodad", 1030));
    testbed.wait_for_status("n2", "one of the other 8", true);
    testbed.shell("n3", &batch("route add 2001:db8:8:$n::/64 dev eth0", 260));
    testbed.wait_for_status("n3", "ignore 5 of them", true);
}

#[test]
fn a_new_pool_skips_a_gateways_address() {
    let testbed = Testbed::with_pods("--preset canal");
    let lab = &testbed.lab;
    let refused = testbed.with_file("apply", &gateway(&["n1"], &["172.30.255.255"]));
    assert!(refused.code != 0 && refused.stderr.contains("broadcast"), "{refused:?}");
    let mut namespaced = gateway(&["n1"], &FLOATING);
    namespaced["metadata"]["namespace"] = "shop".into();
    assert!(testbed.with_file("apply", &namespaced).ok().stderr.contains("namespaceSelector"));
    testbed.wait_for_sources(&testbed.pods()[1], FLOATING);
    for (name, range) in [("lb4", "172.30.201.0/30"), ("lb6", "fd00:30::201:0/126")] {
        let spec = json!({"cidr": range, "allowedUses": ["LoadBalancer"]});
        let pool = json!({"apiVersion": "projectcalico.org/v3", "kind": "IPPool", "metadata": {"name": name}, "spec": spec});
        apply(lab, &pool.to_string());
    }
    for name in ["a", "b", "c", "d"] {
        let spec = json!({"type": "LoadBalancer", "selector": {"app": "other"}, "ports": [{"port": 80}]});
        apply(
            lab,
            &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
                .to_string(),
        );
    }
    let services = lab.ask("n1", &["services"]).to_string();
    for address in FLOATING {
        assert!(
            !services.contains(address)
                && services.contains(&address.replace("1.1", "1.2").replace(":1", ":2")),
            "{services}"
        );
    }
    testbed.wait_for_sources(&testbed.pods()[1], FLOATING);
}
