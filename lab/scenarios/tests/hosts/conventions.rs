//! Tests compatibility with the conventions of container runtimes and other CNI plugins.

use serde_json::{Value, json};
use tartan_scenarios::before::addresses;
use tartan_scenarios::{Container, Lab, Run, run_plugin};

use crate::WAIT_TIMEOUT;

/// Runs one of Debian's CNI plugins on a container, chained after Tartan's plugin.
fn behind(container: &Container, plugin: &str, result: &Value) -> Run {
    let ours = container.command("ADD");
    let mut theirs = std::process::Command::new(format!("/usr/lib/cni/{plugin}"));
    theirs.env_clear().envs(ours.get_envs().filter_map(|(key, value)| Some((key, value?))));
    let conf = json!({"cniVersion": "1.0.0", "name": "tartan", "type": plugin, "prevResult": result});
    run_plugin(&mut theirs, &conf).0
}

#[test]
fn routes_via_the_gateway_can_be_added_in_every_pod() {
    for attachment in ["routed", "bridge"] {
        let set = format!("attachment={attachment}");
        let lab = Lab::up("t-hosts", &["--nodes", "1", "--pods", "0", "--family", "dual", "--set", &set]);
        let container = Container::make(&lab, "n1", 1);
        let result = container.call_with("ADD", &[("cniVersion", "1.0.0".into())]).ok().json();
        // Add host routes through the gateway, as a VPN client does for its server's address.
        let gateway = |family: &str| {
            let route = container.ip(&format!("{family} route show default"));
            route.split(' ').nth(2).expect("a gateway").to_owned()
        };
        container.ip(&format!("route add 192.0.2.77 via {} dev eth0", gateway("-4")));
        container.ip(&format!("-6 route add 2001:db8::77 via {} dev eth0", gateway("-6")));
        behind(&container, "sbr", &result).ok();
        assert!(container.pings(addresses(&result)[0].split('/').next().expect("an address"), "192.0.2.2"));
        container.del();
    }
}

#[test]
fn podman_can_request_addresses_through_cni_args() {
    let lab = Lab::up("t-hosts", &["--nodes", "1", "--pods", "1"]);
    let container = Container::make(&lab, "n1", 1);
    let mut add = container.command("ADD");
    add.env("CNI_ARGS", "IgnoreUnknown=1;K8S_POD_NAME=web;IP=10.244.0.50;MAC=92:d0:c6:0a:29:35");
    let result = run_plugin(&mut add, &container.conf()).0.ok().json();
    assert_eq!(addresses(&result), ["10.244.0.50/24"]);
    assert!(container.ip("link show eth0").contains("92:d0:c6:0a:29:35"));
    // CRI-O calls CHECK right after each ADD.
    let check = container.call_with("CHECK", &[("prevResult", result), ("cniVersion", "1.1.0".into())]);
    assert_eq!(check.code, 0, "{check:?}");
    // Other runtimes request a MAC address through the `mac` capability.
    let other = Container::make(&lab, "n1", 2);
    let asked = json!({"mac": "92:d0:c6:0a:29:36"});
    let result = other.call_with("ADD", &[("runtimeConfig", asked)]).ok().json();
    assert!(other.ip("link show eth0").contains("92:d0:c6:0a:29:36"));
    let address = addresses(&result)[0].split('/').next().expect("an address").to_owned();
    crate::assert_reached(&lab, "p1", &address);
    other.del();
    // The anti-spoofing guards also accept the requested addresses.
    crate::assert_reached(&lab, "p1", "10.244.0.50");
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    container.del();
}
