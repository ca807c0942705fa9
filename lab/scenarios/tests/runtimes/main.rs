//! Tests with containers of real runtimes on two machines. The containers reach each other by address and by name, and the
//! common network features work. The slower tests are in `cargo xtask soak`.
//!
//! `cargo xtask kernels` downloads the files that the virtual machines need. Without these files, the tests are skipped.
#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "tests panic on failure")]

mod exposure;
mod firewalls;
mod fleet;
mod gateway;
mod host;
mod layouts;
mod resolvers;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tartan_docs::{Block, blocks};
use tartan_model::Family;
use tartan_scenarios::policies::only_from;
use tartan_scenarios::runtime_hosts::{Engine, Host, Site};
use tartan_scenarios::{lock, wait_until};
use tartan_vm::{Cache, Machine, Release};

/// Maximum time for a change to reach both machines.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const MAC: &str = "02:42:aa:bb:cc:01";

/// Returns the command that starts a container, which serves its `/etc` by HTTP.
fn server(options: &str) -> String {
    format!("docker run -d --stop-timeout 0 {options} busybox httpd -f -h /etc")
}

/// Returns the command with which the container `client` sends a request to a [`server`].
fn fetch(client: &str, name: &str) -> String {
    format!("docker exec {client} timeout 2 wget -qO- http://{name}/hostname")
}

/// Returns the command that applies objects.
fn apply(objects: &str) -> String {
    format!("tartan apply --wait -f - <<'END'\n---\n{objects}\nEND")
}

/// Returns a command that succeeds if the node's status matches a regular expression.
fn status_has(pattern: &str) -> String {
    format!("tartan status -o json | grep '{pattern}'")
}

fn load_balancer_pool(name: &str, range: &str) -> String {
    let spec = format!("{{cidr: '{range}', allowedUses: [LoadBalancer]}}");
    format!("apiVersion: projectcalico.org/v3\nkind: IPPool\nmetadata: {{name: {name}}}\nspec: {spec}")
}

#[test]
fn docker_on_debian_12() {
    containers_have_their_network(Release::Bookworm, Engine::Docker, "routed");
}

#[test]
fn docker_on_debian_13() {
    containers_have_their_network(Release::Trixie, Engine::Docker, "bridge");
}

#[test]
fn podman_on_debian_13() {
    containers_have_their_network(Release::Trixie, Engine::Podman, "routed");
}

#[test]
fn compose_reads_the_examples_of_the_documentation() {
    let cache = Cache::of_user().unwrap();
    if !cache.has(Release::Trixie) {
        println!("SKIPPED: Debian 13 is not in ~/.cache/tartan-vm: run cargo xtask kernels");
        return;
    }
    let _lock = lock();
    let machine = Machine::start(&cache, Release::Trixie, "n1").unwrap();
    let examples: Vec<Block> =
        blocks().into_iter().filter(|block| block.text.starts_with("services:")).collect();
    assert!(!examples.is_empty());
    for Block { place, text, .. } in examples {
        std::fs::write(machine.path("/root/compose.yaml"), text).unwrap();
        let read = machine.run("cd /root; docker-compose config").unwrap();
        assert!(read.status.success(), "{place}: {read:?}");
    }
}

fn containers_have_their_network(release: Release, engine: Engine, attachment: &str) {
    let Some(site) = Site::set_up(release, engine, attachment) else { return };
    let [n1, n2] = &site.hosts;
    n1.start("web", "-p 8080:80");
    n1.start("near", "");
    n2.start("far", "");
    let web = n1.addresses("web");
    let families: BTreeSet<Family> = web.iter().map(|address| Family::of(*address)).collect();
    assert_eq!(families, BTreeSet::from(Family::ALL));
    for (host, from) in [(n1, "near"), (n2, "far")] {
        for address in &web {
            host.assert_reaches(Some(from), SocketAddr::new(*address, 80), "web");
        }
        host.assert_finds(from, "web.tartan", &web);
    }
    n1.assert_finds("near", "far.tartan", &n2.addresses("far"));
    for family in Family::ALL {
        n2.assert_reaches(None, SocketAddr::new(n1.address(family), 8080), "web");
    }

    let free = free_address(n2);
    n2.start("fixed", &format!("--ip {free} --mac-address {MAC}"));
    assert!(n2.addresses("fixed").contains(&free), "{:?}", n2.endpoints());
    let mac = n2.run(&format!("{engine} exec fixed cat /sys/class/net/eth0/address"));
    assert_eq!(mac.trim(), MAC);
    n1.assert_reaches(Some("near"), SocketAddr::new(free, 80), "fixed");

    a_container_joins_and_leaves(n1, n2, engine);
    names_follow_projects_and_health(n1, n2, engine);

    // The policy selects containers by the labels that were set with `run -l`.
    let policy = only_from("web", &["far"]);
    n1.run(&format!("tartan apply --wait -f - <<'END'\n{policy}END"));
    for address in &web {
        let web = SocketAddr::new(*address, 80);
        n2.assert_reaches(Some("far"), web, "web");
        wait_until("the policy is enforced", WAIT_TIMEOUT, || n1.page(Some("near"), web).is_none());
    }
    // The policy also applies to connections that reach the container through a published port.
    let published = SocketAddr::new(n1.address(Family::Ipv4), 8080);
    wait_until("the port is blocked for the other machine", WAIT_TIMEOUT, || {
        n2.page(None, published).is_none()
    });
    site.wait_until_healthy();
    for (host, names) in [(n1, "web near guest"), (n2, "far fixed")] {
        host.run(&format!("{engine} rm -f {names}"));
        wait_until("the agent has no container", WAIT_TIMEOUT, || host.endpoints().is_empty());
    }
    resolvers::containers_use_the_chosen_server(n1, n2);
}

/// Connects a running container to Tartan's network, and disconnects it again. The container also stays in the engine's default
/// network, which provides its default route.
fn a_container_joins_and_leaves(host: &Host, other: &Host, engine: Engine) {
    let server = "echo guest >/index.html; exec httpd -f -h /";
    host.run(&format!("{engine} run -d --stop-timeout 1 --name guest bb sh -c '{server}'"));
    host.run(&format!("{engine} network connect tartan guest"));
    let address = host.addresses("guest").into_iter().find(IpAddr::is_ipv4).unwrap();
    other.assert_reaches(Some("far"), SocketAddr::new(address, 80), "guest");
    host.run(&format!("{engine} network disconnect tartan guest"));
    let is_gone = || host.endpoints().iter().all(|(name, _)| name != "guest");
    wait_until("the agent has no endpoint for the container", WAIT_TIMEOUT, is_gone);
}

/// Returns an unused IPv4 address from the host's own block.
fn free_address(host: &Host) -> IpAddr {
    let rows = host.ask("ipam");
    let blocks = rows.as_array().into_iter().flatten().filter(|row| row["node"] == host.name);
    let block = blocks.filter_map(|row| row["block"].as_str()).find_map(|block| block.strip_suffix(".0/24"));
    format!("{}.200", block.unwrap_or_else(|| panic!("no block of {}: {rows}", host.name))).parse().unwrap()
}

fn names_follow_projects_and_health(n1: &Host, n2: &Host, engine: Engine) {
    let of_project = |project: &str| format!("-l com.docker.compose.project={project}");
    n1.start("api", &of_project("shop"));
    for (name, project, options) in
        [("good", "shop", ""), ("sick", "shop", "--health-cmd false"), ("other", "blog", "")]
    {
        n2.start(name, &format!("{} --network-alias db {options}", of_project(project)));
    }
    let [good, sick, other] = ["good", "sick", "other"].map(|name| n2.addresses(name));
    n1.assert_finds("api", "db.all.tartan", &[good.clone(), sick].concat());
    for (name, expected) in [
        ("db.tartan", &good),
        ("db.healthy.tartan", &good),
        ("db.blog.tartan", &other),
        ("blog-db.tartan", &other),
    ] {
        n1.assert_finds("api", name, expected);
        wait_until(&format!("{name} has no other address"), WAIT_TIMEOUT, || {
            n1.run(&format!("{engine} exec api nslookup {name} || true")).matches("Name:").count()
                == expected.len()
        });
    }
    assert!(n2.run("tartan status -o json").contains("ContainerNameShared"));
    let grace = if engine == Engine::Podman { "--time 0" } else { "" };
    n1.run(&format!("{engine} rm -f {grace} api"));
    n2.run(&format!("{engine} rm -f {grace} good sick other"));
}
