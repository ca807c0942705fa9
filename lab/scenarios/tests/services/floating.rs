//! Services and gateways leave floating addresses, and other machines' addresses, to their owners.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde_json::json;
use tartan_scenarios::gateways::{gateway, outside, serve_sources, source_seen};
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Daemon, Lab, holds_within, wait_until};

use crate::testbed::{
    NODES, PORT, TIMEOUT, add_pools, external_addresses, load_balancer, object, shell, up, with_file,
};

const VIRTUAL: [&str; 2] = ["172.30.200.0", "fd00:30::200:0"];
const CLIENTS: [&str; 7] = ["outside", "n1", "n2", "n3", "default_web1", "default_web2", "default_client"];

fn keepalived(lab: &Lab, node: &str, priority: u8) -> Daemon {
    let instance = |(address, id): (&&str, u8)| {
        format!(
            "vrrp_instance v{id} {{\n interface eth0\n virtual_router_id {id}\n priority {priority}\n advert_int 0.3\n \
             virtual_ipaddress {{\n {address}\n }}\n}}\n"
        )
    };
    let config = format!(
        "global_defs {{\n vrrp_version 3\n}}\n{}",
        VIRTUAL.iter().zip(1..).map(instance).collect::<String>()
    );
    Daemon::start(
        &lab.netns(node),
        "keepalived --dont-fork --log-console --vrrp -f DIR/config -p DIR/pid -r DIR/vrrp.pid",
        &config,
    )
}

#[track_caller]
fn wait_for_holder(lab: &Lab, node: &str) {
    wait_until(&format!("{node} has the addresses"), TIMEOUT, || {
        let own = shell(lab, node, "ip address show dev eth0");
        VIRTUAL.iter().all(|address| own.contains(&format!("{address}/")))
    });
}

/// Asserts that every client reaches the server at the virtual addresses, on the same port as the Services have.
#[track_caller]
fn assert_reachable(lab: &Lab) {
    for address in VIRTUAL {
        let server = SocketAddr::new(address.parse().unwrap(), PORT);
        for client in CLIENTS {
            assert!(
                source_seen(&lab.netns(client), server, Duration::from_secs(3)).is_some(),
                "{client} to {server}"
            );
        }
    }
}

#[test]
fn keepalived_moves_an_address_inside_a_pool() {
    let lab = up("--preset canal");
    for node in ["n1", "n2"] {
        serve_sources(&lab.netns(node), PORT);
    }
    serve_sources(&lab.netns("outside"), PORT);
    let mut first = Some(keepalived(&lab, "n1", 200));
    let _second = keepalived(&lab, "n2", 100);
    wait_for_holder(&lab, "n1");
    assert_reachable(&lab);
    add_pools(&lab, ["172.30.200.0/28", "fd00:30::200:0/124"]);
    let mut created = 0;
    let mut add_service = || {
        created += 1;
        let name = format!("s{created}");
        apply(&lab, &load_balancer(&name, PORT, &json!({})));
        let addresses = external_addresses(&lab, &name);
        assert!(
            addresses.len() == 2 && !addresses.iter().any(|it| VIRTUAL.contains(&it.to_string().as_str())),
            "{addresses:?}"
        );
    };
    for (round, holder) in ["n2", "n1", "n2"].into_iter().enumerate() {
        add_service();
        assert_reachable(&lab);
        // For a moment, no node has the addresses.
        first = if first.take().is_some() { None } else { Some(keepalived(&lab, "n1", 200)) };
        add_service();
        if round == 0 {
            apply(&lab, &gateway("app == 'client'", &["n1", "n2"], &VIRTUAL).to_string());
        }
        wait_for_holder(&lab, holder);
        assert_reachable(&lab);
        for address in VIRTUAL.map(|address| address.parse::<IpAddr>().unwrap()) {
            let server = SocketAddr::new(outside(tartan_model::Family::of(address)), PORT);
            let mut seen = None;
            let works = holds_within(TIMEOUT, || {
                seen = source_seen(&lab.netns("default_client"), server, Duration::from_millis(300));
                seen.is_some()
            });
            assert!(works && seen == Some(address), "{seen:?}");
        }
        for node in NODES {
            let proxied = shell(&lab, node, "ip neighbor show proxy; ip -6 neighbor show proxy");
            assert!(
                VIRTUAL.iter().all(|address| !proxied.contains(&format!("{address} "))),
                "{node}: {proxied}"
            );
        }
    }
    lab.wait_until_healthy(&NODES);
}

#[test]
fn a_cluster_ip_outside_the_ranges_is_refused_and_a_stored_one_takes_only_its_ports() {
    let lab = up("--preset canal");
    let servers = ["192.0.2.2", "2001:db8:ffff::2"];
    let service = object("web", &json!({"clusterIPs": servers, "clusterIP": servers[0]}));
    let refused = with_file(&lab, &["apply", "-f"], &service);
    assert!(refused.code == 2 && refused.stderr.contains("serviceRanges"), "{refused:?}");

    let mut network = lab.ask("n1", &["get", "clusternetwork", "default"])[0].take();
    let original = network.to_string();
    network["spec"]["serviceRanges"] = json!(["192.0.2.0/24", "2001:db8:ffff::/112"]);
    apply(&lab, &network.to_string());
    apply(&lab, &service);
    apply(&lab, &original);
    apply(&lab, &service);
    let backup = lab.ask("n1", &["get", "service", "web"])[0].to_string();
    lab.verb("n1", &["delete", "service", "web"]).ok();
    apply(&lab, &backup);
    serve_sources(&lab.netns("outside"), 22);
    for server in servers.map(|server| server.parse().unwrap()) {
        for client in ["n1", "default_client"] {
            assert!(
                source_seen(&lab.netns(client), SocketAddr::new(server, 22), TIMEOUT).is_some(),
                "{client} to {server}"
            );
            crate::testbed::wait_for_pods(&lab, client, SocketAddr::new(server, PORT), &["web1", "web2"]);
        }
    }
}
