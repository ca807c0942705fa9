//! Tests hosts that save their firewall with `nft list ruleset`, with the `nft` of three Debian releases.

use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::json;
use tartan_scenarios::policies::{add_pods, apply};
use tartan_scenarios::{Container, Lab, Run, run_command, wait_until};
use tartan_vm::{Cache, Machine, Release};

use crate::{WAIT_TIMEOUT, sh};

const SERVICES: &str = include_str!("saved_ruleset/services.yaml");
const POLICIES: &str = include_str!("saved_ruleset/policies.yaml");
const OWN_RULES: &str =
    "nft 'add table inet mine; add chain inet mine input { type filter hook input priority 0; }'
    nft add table ip filter; nft add chain ip filter DOCKER-USER";

/// Lists the ruleset of `n1` with the `nft` of a release.
#[track_caller]
fn list(lab: &Lab, cache: &Cache, release: Release) -> String {
    sh(lab, "n1", &format!("chroot {} nft list ruleset", cache.tree(release).display()))
}

/// Loads a listing into an empty namespace.
fn load(cache: &Cache, release: Release, listing: &str) -> Run {
    let machine = Machine::start(cache, release, "empty").unwrap();
    // On a kernel without NFT_QUEUE, the agent uses the xtables target, which `nft` lists as the missing expression.
    let probe = "nft -c 'table inet probe { chain probe { queue num 1; }; }'";
    let has_queue = Run::from(machine.run(probe).unwrap()).code == 0;
    let listing = if has_queue { listing.into() } else { listing.replace("queue num 8473 bypass", "accept") };
    std::fs::write(machine.path("/saved"), listing).unwrap();
    machine.run("nft -f /saved; nft list table inet mine").unwrap().into()
}

#[test]
fn a_listing_with_every_feature_loads() {
    let cache = Cache::of_user().unwrap();
    if !Release::WITH_KERNEL.into_iter().all(|release| cache.has(release)) {
        return println!("SKIPPED: Debian 11 to 13 are not in ~/.cache/tartan-vm: run cargo xtask kernels");
    }
    for (preset, guards) in [("weave", "bpf"), ("canal --store etcd", "nftables"), ("calico", "bpf")] {
        let options = format!("--preset {preset} --nodes 2 --pods 1 --family dual --underlay dual");
        let lab = Lab::up("t-saved", &options.split(' ').collect::<Vec<_>>());
        lab.configure("n1", &format!("guards = \"{guards}\""));
        sh(&lab, "n1", OWN_RULES);
        lab.wait_until_healthy(&["n1"]);
        add_pods(&lab, &["web@n1"]);
        let published = Container::make(&lab, "n1", 1);
        let ports = json!({"portMappings": [{"hostPort": 8000, "containerPort": 80, "protocol": "tcp"}]});
        published.call_with("ADD", &[("runtimeConfig", ports)]).ok();
        let everything = format!("{}---\n{POLICIES}", SERVICES.replace("None", "ClientIP"));
        for objects in [SERVICES, &everything] {
            apply(&lab, objects);
            assert!(list(&lab, &cache, Release::Bullseye).contains("tartan.services"));
            for release in Release::ALL {
                let loaded = load(&cache, release, &list(&lab, &cache, release));
                assert_eq!(loaded.code, 0, "{preset}, Debian {release}: {}", loaded.stderr);
            }
        }
        let listing = list(&lab, &cache, Release::Trixie);
        for part in [
            "table inet tartan.egress",
            "@learned_ipv6 return",
            "update @client_addresses_ipv4",
            "chain host_raw",
            "chain host_ports",
        ] {
            assert!(listing.contains(part), "{preset}: {part}");
        }
        assert!(lab.verb("n1", &["plan"]).ok().stdout.contains("nothing to change"));
    }
}

#[test]
fn stale_tables_lock_nobody_out_and_are_replaced() {
    let lab = Lab::up("t-stale", &["--preset", "weave", "--nodes", "2", "--pods", "1", "--family", "dual"]);
    add_pods(&lab, &["web@n1"]);
    apply(&lab, SERVICES);
    let file = lab.file("n1", "saved.nft");
    // The tables of a running agent are listed with their owner, and vanish with the `nft` that loads them.
    std::fs::write(&file, sh(&lab, "n1", "nft list ruleset | grep -v 'flags owner'")).unwrap();
    lab.verb("n1", &["delete", "service", "web"]).ok();
    add_pods(&lab, &["later@n1"]);
    lab.end_agent("n1", Signal::SIGKILL);
    sh(&lab, "n1", &format!("nft flush ruleset; nft -f {}", file.display()));
    let _ssh =
        tartan_scenarios::inside(&lab.netns("n1"), || std::net::TcpListener::bind("0.0.0.0:22").unwrap());
    for place in ["outside", "n2"] {
        let netns = format!("--net={}", lab.netns(place).display());
        run_command(Command::new("nsenter").args([
            &netns,
            "timeout",
            "5",
            "bash",
            "-c",
            ": </dev/tcp/172.30.0.1/22",
        ]))
        .ok();
    }
    let is_gone = || !sh(&lab, "n1", "nft list ruleset").contains("172.30.210.1 ");
    assert!(!is_gone());
    lab.start_healthy("n1");
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "{}", lab.status("n1"));
    wait_until("the deleted Service is gone", WAIT_TIMEOUT, is_gone);
}
