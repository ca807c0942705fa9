//! Tests of the network features that users of Docker, Compose and podman expect. They run on two hosts that form a mesh.

mod names;
mod networks;
mod ports;

use std::time::Instant;

use tartan_scenarios::runtime_hosts::{Engine, Host, Site};
use tartan_vm::{Cache, Release};

use super::row;

/// The arguments of `run` for a container that serves the page `page` on port 80.
const SERVER: &str = "--stop-timeout 0 bb sh -c 'echo page >/index.html; exec httpd -f -h /'";

type Check = (&'static str, fn(&Host, &Host));

const COMMON_CHECKS: [Check; 7] = [
    ("replicas", names::one_name_has_all_replicas),
    ("several networks", names::names_resolve_in_several_networks),
    ("port 53", ports::port_53_is_free),
    ("isolation", networks::networks_are_isolated),
    ("extra addresses", networks::extra_addresses_are_usable),
    ("multicast", networks::multicast_enters_the_segment),
    ("agent down", names::outside_names_resolve_without_the_agent),
];
const DOCKER_CHECKS: [Check; 4] = [
    ("ports in use", ports::a_port_in_use_is_refused),
    ("gateways", ports::ports_follow_the_gateway),
    ("prune", networks::the_network_returns_after_a_prune),
    ("firewall", names::a_firewall_is_reported),
];

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn docker_20() {
    check(Release::Bookworm, Engine::Docker);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn docker_26() {
    check(Release::Trixie, Engine::Docker);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn docker_28() {
    check(Release::Sid, Engine::Docker);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn podman_5() {
    check(Release::Trixie, Engine::Podman);
}

fn check(release: Release, engine: Engine) {
    Cache::of_user().unwrap().fill(release).unwrap();
    let start = Instant::now();
    let site: Site = Site::set_up_mesh(release, engine).unwrap();
    let [n1, n2] = &site.hosts;
    let of_docker = DOCKER_CHECKS.into_iter().filter(|_| engine == Engine::Docker);
    let last: Check = ("dead host", names::a_dead_host_has_no_names);
    let checks: Vec<Check> = COMMON_CHECKS.into_iter().chain(of_docker).chain([last]).collect();
    for (name, check) in &checks {
        println!("{:>5.0} s: {name}", start.elapsed().as_secs_f64());
        check(n1, n2);
        for host in &site.hosts {
            host.run(&format!("{engine} ps -aq | xargs -r {engine} rm -f"));
        }
    }
    let version = n1.run(&format!("{engine} --version"));
    let version = version.split([' ', ',', '+', '\n']).nth(2).unwrap();
    row(
        &format!("names, published ports and networks with {engine} {version} on two hosts"),
        &format!("{} situations work as they do in the runtime's own networks", checks.len()),
        "all",
        start,
    );
}

/// Starts an HTTP server container called `name`. `options` holds more arguments for `run`, such as the networks.
#[track_caller]
fn serve(host: &Host, name: &str, options: &str) {
    host.run(&format!("{} run -d --name {name} {options} {SERVER}", host.engine));
}

/// Runs a script in a new container that is connected to all `networks` before it starts. Returns true if the script succeeds.
fn succeeds_in(host: &Host, networks: &[&str], script: &str) -> bool {
    let engine = host.engine;
    // Docker 20.10 takes only one `--network`.
    let connect: String =
        networks[1..].iter().map(|it| format!("{engine} network connect {it} once; ")).collect();
    host.run(&format!(
        "{engine} create --name once --cap-add NET_RAW --cap-add NET_ADMIN --network {} bb sh -ec '{script}'; {connect}",
        networks[0]
    ));
    let run = host.attempt(&format!("{engine} start -a once"));
    host.run(&format!("{engine} rm -f once"));
    if run.code != 0 {
        println!("{networks:?} {script}: {}{}", run.stdout, run.stderr);
    }
    run.code == 0
}

/// Creates a ClusterNetwork. Then creates the matching runtime network on each host, with the command that `tartan network
/// create` prints.
#[track_caller]
fn create_network(hosts: [&Host; 2], name: &str, options: &str) {
    let created = hosts[0].ask(&format!("network create {name}"));
    for host in hosts {
        let command = created[host.engine.to_string()].as_str().unwrap();
        host.run(&format!("{command} {options}"));
    }
}
