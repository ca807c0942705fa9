//! Runs the commands of the manual, and checks that each page shows their real output. `cargo xtask bless` updates the pages.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod power_cuts;
mod rootless;
mod sandbox;

use tartan_docs::{Transcript, pages};
use tartan_scenarios::installed_hosts::Hosts;
use tartan_scenarios::lock;
use tartan_scenarios::runtime_hosts::Engine;
use tartan_vm::Release;

use sandbox::Sandbox;

/// Pages that `lab/kubernetes` runs.
const KUBERNETES: [&str; 3] =
    ["docs/guides/kubernetes.md", "docs/guides/kubernetes-lab.md", "docs/guides/load-balancers.md"];

macro_rules! pages {
    ($module:ident; $($name:ident: $path:literal => $run:ident,)*) => {
        mod $module {
            pub(super) const PAGES: &[&str] = &[$($path),*];
            $(
                #[test]
                fn $name() {
                    super::$run(&super::Transcript::read($path));
                }
            )*
        }
    };
}

pages! {
    labs;
    readme: "README.md" => in_lab,
    bgp: "docs/guides/bgp.md" => in_lab,
    default_deny: "docs/guides/default-deny.md" => in_lab,
    dns_names: "docs/guides/dns-names.md" => in_lab,
    egress: "docs/guides/egress.md" => in_lab,
    egress_gateway: "docs/guides/egress-gateway.md" => in_lab,
    fast_path: "docs/guides/fast-path.md" => in_lab,
    flow_log: "docs/guides/flow-log.md" => in_lab,
    encryption: "docs/guides/encryption.md" => in_lab,
    host_firewall: "docs/guides/host-firewall.md" => in_lab,
    lab: "docs/guides/lab.md" => in_lab,
    mesh: "docs/guides/mesh.md" => in_lab,
    moving_from_calico: "docs/guides/moving-from-calico.md" => in_lab,
    moving_from_flannel: "docs/guides/moving-from-flannel.md" => in_lab,
    moving_from_metallb: "docs/guides/moving-from-metallb.md" => in_lab,
    network_policy: "docs/guides/network-policy.md" => in_lab,
    paths: "docs/guides/paths.md" => in_lab,
    pools_and_networks: "docs/guides/pools-and-networks.md" => in_lab,
    racks: "docs/guides/racks.md" => in_lab,
    services: "docs/guides/services.md" => in_lab,
    service_mesh: "docs/guides/service-mesh.md" => in_lab,
    health: "docs/operations/health.md" => in_lab,
    troubleshooting: "docs/operations/troubleshooting.md" => in_lab,
}

pages! {
    runtimes;
    getting_started: "docs/getting-started.md" => with_podman,
    docker: "docs/guides/docker.md" => with_docker,
    moving_from_docker_overlay: "docs/guides/moving-from-docker-overlay.md" => with_docker,
    moving_from_weave: "docs/guides/moving-from-weave.md" => with_docker,
    podman: "docs/guides/podman.md" => with_podman,
    reverse_proxy: "docs/guides/reverse-proxy.md" => with_power_cuts,
    three_docker_hosts: "docs/guides/three-docker-hosts.md" => with_docker,
}

#[test]
fn every_guide_shows_output_and_a_test_runs_it() {
    for (path, _) in pages() {
        let page = Transcript::read(&path);
        let is_run =
            labs::PAGES.iter().chain(runtimes::PAGES).chain(&KUBERNETES).any(|listed| *listed == path);
        assert!(is_run || page.is_empty(), "no test runs the commands of {path}");
        assert!(page.shows_output() || !path.starts_with("docs/guides/"), "{path} shows no output");
    }
}

fn in_lab(page: &Transcript) {
    let _lock = lock();
    let sandbox = Sandbox::start();
    page.check(|node, script| sandbox.run(node, script));
}

fn with_docker(page: &Transcript) {
    on_hosts(page, Engine::Docker);
}

fn with_podman(page: &Transcript) {
    on_hosts(page, Engine::Podman);
}

fn on_hosts(page: &Transcript, engine: Engine) {
    let Some(mut hosts) = Hosts::prepare(Release::Trixie, engine) else { return };
    page.check(|host, script| hosts.attempt(host, script));
}

fn with_power_cuts(page: &Transcript) {
    let Some(mut hosts) = Hosts::prepare(Release::TrixieServer, Engine::Docker) else { return };
    hosts.form_mesh("", &["n2", "n3"]);
    page.check(|host, script| hosts.attempt(host, script));
    power_cuts::applications_survive(&mut hosts);
}
