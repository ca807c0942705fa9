//! Tests the egress table with real packets: a selected packet leaves with the egress address, or not at all.

mod topology;

use tartan_dataplane::{Row, egress};

use crate::common::shell;
use topology::{FAMILIES, Flow, Path, Topology, bind, common_rows, ip, selection, service};

const PATHS: [Path; 2] = [Path::Direct, Path::Vxlan];

#[test]
fn other_connections_keep_their_path() {
    for path in PATHS {
        let net = Topology::new(path);
        for at in FAMILIES {
            net.connect(at, at.other_server).assert_leaves_as(at.node);
            let to_node = Flow::new(bind(&net.pod, at.pod), bind(&net.gateway.netns, at.gateway));
            to_node.assert_leaves_as(at.node);
            let inbound = Flow::new(bind(&net.router, at.server), bind(&net.pod, at.pod));
            inbound.assert_leaves_as(at.server);
        }
    }
}

#[test]
fn no_single_missing_row_lets_a_packet_leave_with_another_source() {
    for path in PATHS {
        let mut net = Topology::new(path);
        let without = |rows: &[Row], missing: &Row| -> Vec<Row> {
            rows.iter().filter(|row| *row != missing).cloned().collect()
        };
        let assert_no_leak = |net: &Topology, missing: &Row| {
            for at in FAMILIES {
                let seen = net.connect(at, at.server).source_seen();
                assert!(
                    seen.is_none_or(|source| source == ip(at.egress)),
                    "{path:?}: {seen:?} without {missing}"
                );
            }
        };
        let rows = net.node_rows();
        // Without a row of the selection, the pod would not be selected.
        for missing in rows.iter().filter(|row| !selection().contains(row)) {
            net.node.install(&without(&rows, missing));
            assert_no_leak(&net, missing);
        }
        net.node.install(&rows);
        for missing in &service() {
            net.gateway.install(&without(&net.gateway_rows(), missing));
            assert_no_leak(&net, missing);
        }
    }
}

#[test]
fn an_egress_address_reaches_only_its_own_destinations() {
    let mut net = Topology::new(PATHS[0]);
    for at in FAMILIES {
        let listed = egress::destinations_of(ip(at.egress), &[tartan_model::Cidr::host(ip(at.server))]);
        let mut rows = net.gateway_rows();
        rows.retain(|row| !listed.contains(row));
        net.gateway.install(&rows);
        assert_eq!(net.connect(at, at.server).source_seen(), None);
    }
}

#[test]
fn a_connection_waits_for_a_gateway_that_does_not_know_the_pod() {
    for path in PATHS {
        let mut net = Topology::new(path);
        for at in FAMILIES {
            net.gateway.install(&common_rows());
            let flow = net.connect(at, at.server);
            assert_eq!(flow.source_seen(), None, "{path:?}");
            assert!(flow.client.take_error().unwrap().is_none(), "{path:?}: the pod got an ICMP error");
            net.gateway.install(&net.gateway_rows());
            flow.assert_leaves_as(at.egress);
        }
    }
}

#[test]
fn a_rebooted_gateway_forwards_nothing() {
    for path in PATHS {
        let mut net = Topology::new(path);
        net.gateway.install(&[]);
        for at in FAMILIES {
            assert_eq!(net.connect(at, at.server).source_seen(), None, "{path:?}");
        }
    }
}

#[test]
fn a_connection_from_before_the_selection_does_not_keep_its_source() {
    // Over a tunnel, the kernel would delete the conntrack entry, because the masqueraded connection changes its link.
    let mut net = Topology::new(Path::Direct);
    for at in FAMILIES {
        net.node.install(&common_rows());
        let flow = net.connect(at, at.server);
        flow.assert_leaves_as(at.node);
        for rows in [selection(), net.node_rows(), [selection(), service()].concat()] {
            net.node.install(&rows);
            assert_eq!(flow.source_seen(), None);
        }
    }
}

/// A connection must also be cut or steered when the host's rules clear the mark, or exempt the packet from NAT.
#[test]
fn other_programs_rules_cause_no_leak() {
    let net = Topology::new(Path::Direct);
    for node in [&net.node, &net.gateway] {
        for (priority, rule) in [(-80, "meta mark set 0"), (-300, "notrack")] {
            let chain = format!(
                "chain c {{ type filter hook prerouting priority {priority}; meta l4proto udp {rule}; }}"
            );
            shell(&node.netns, &format!("nft 'table inet other {{ {chain}; }}'"));
            for at in FAMILIES {
                let seen = net.connect(at, at.server).source_seen();
                assert!(seen.is_none_or(|source| source == ip(at.egress)), "{seen:?} with {rule}");
            }
            shell(&node.netns, "nft delete table inet other");
        }
    }
}

#[test]
fn a_flow_keeps_its_source_when_a_node_loses_its_conntrack_entry() {
    for path in PATHS {
        let net = Topology::new(path);
        for at in FAMILIES {
            let flow = net.connect(at, at.server);
            let source = flow.assert_leaves_as(at.egress);
            assert_eq!(source.port(), flow.client.local_addr().unwrap().port());
            for node in [&net.node, &net.gateway] {
                shell(&node.netns, "conntrack -F");
                assert!(!flow.is_reply_delivered(source), "{path:?}: a reply created a conntrack entry");
                assert_eq!(flow.assert_leaves_as(at.egress), source);
            }
        }
    }
}

#[test]
fn both_ends_learn_the_path_mtu_from_the_gateway() {
    for path in PATHS {
        let net = Topology::new(path);
        for at in FAMILIES {
            let flow = net.connect(at, at.server);
            let source = flow.assert_leaves_as(at.egress);
            // The gateway has a smaller MTU than the sender in each direction.
            shell(&net.router, &format!("ip route replace {} via {}", at.egress, at.gateway));
            let script = format!(
                "ip route add {server} via {router} mtu lock 1280; ip route replace $(ip -{version} route show {pod}) mtu lock 1280",
                server = at.server,
                router = at.router,
                pod = at.pod,
                version = if ip(at.pod).is_ipv4() { 4 } else { 6 },
            );
            shell(&net.gateway.netns, &script);
            flow.assert_carries(1400, source);
        }
    }
}

#[test]
fn the_pods_own_node_can_be_its_gateway() {
    let mut net = Topology::new(Path::Vxlan);
    net.node.install(&[selection(), service()].concat());
    for at in FAMILIES {
        shell(&net.router, &format!("ip route replace {} via {}", at.egress, at.node));
        net.connect(at, at.server).assert_leaves_as(at.egress);
        net.connect(at, at.other_server).assert_leaves_as(at.node);
    }
}

#[test]
fn connections_pass_dockers_firewall_on_the_gateway() {
    let mut net = Topology::new(Path::Direct);
    for program in ["iptables-nft", "ip6tables-nft"] {
        let script = format!(
            "{program} -P FORWARD DROP; {program} -N DOCKER-USER; {program} -I FORWARD -j DOCKER-USER"
        );
        shell(&net.gateway.netns, &script);
    }
    for at in FAMILIES {
        assert_eq!(net.connect(at, at.server).source_seen(), None, "the firewall has no effect");
    }
    net.gateway.install(&net.gateway_rows());
    for at in FAMILIES {
        net.connect(at, at.server).assert_leaves_as(at.egress);
    }
}

#[test]
fn a_saved_table_loads_and_works() {
    let net = Topology::new(Path::Vxlan);
    for node in [&net.node, &net.gateway] {
        let table = format!("table inet {}", egress::TABLE.name);
        shell(
            &node.netns,
            &format!(r#"saved=$(nft list {table}); nft delete {table}; echo "$saved" | nft -f -"#),
        );
    }
    for at in FAMILIES {
        net.connect(at, at.server).assert_leaves_as(at.egress);
    }
}
