//! A LoadBalancer address leaves a node that still answers for it, but cannot serve it.

use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::json;
use tartan_scenarios::figures::promised;
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Capture, Lab, holds_within, previous_release, programs, wait_until};

use crate::announcing::{answers, holders, without_loss};
use crate::testbed::{
    NODES, ON_LINK, TIMEOUT, add_pools, add_web, condition, external_addresses, object, row, set_cable,
    shell, up, wait_for_condition, wait_for_pods, with_file,
};

/// The node without endpoints.
pub(crate) const HOLDER: &str = "n3";

fn exclude(lab: &Lab, node: &str, is_excluded: bool) {
    let labels = json!({"node.kubernetes.io/exclude-from-external-load-balancers": is_excluded.to_string()});
    let object = json!({"apiVersion": "projectcalico.org/v3", "kind": "Node", "metadata": {"name": node, "labels": labels}});
    with_file(lab, &["apply", "-f"], &object.to_string()).ok();
}

/// Moves both addresses to one node.
fn move_to(lab: &Lab, targets: &[SocketAddr], holder: &str) {
    let others = || NODES.into_iter().filter(|node| *node != holder);
    others().for_each(|node| exclude(lab, node, true));
    wait_until(&format!("{holder} has the addresses"), TIMEOUT, || {
        targets.iter().all(|it| holders(lab, it.ip()) == [holder])
    });
    others().for_each(|node| exclude(lab, node, false));
}

/// Starts a lab in which [`HOLDER`] has an address of each family. The client's cache lasts as long as a router's.
pub(crate) fn held_by_n3(options: &str) -> (Lab, Vec<SocketAddr>) {
    let lab = up(&format!("--preset canal --store etcd {options}"));
    shell(
        &lab,
        "wire",
        "for v in 4 6; do echo 1200000 >/proc/sys/net/ipv$v/neigh/wire/base_reachable_time_ms; done",
    );
    add_pools(&lab, ON_LINK);
    let targets = add_web(&lab, &json!({"type": "LoadBalancer"})).external;
    move_to(&lab, &targets, HOLDER);
    targets.iter().for_each(|target| wait_for_pods(&lab, "wire", *target, &["web1", "web2"]));
    (lab, targets)
}

/// Asserts that other nodes than [`HOLDER`] serve the addresses within 20 s of the start of a fault.
#[track_caller]
pub(crate) fn assert_moves(lab: &Lab, targets: &[SocketAddr], what: &str, fault: impl FnOnce()) {
    let start = Instant::now();
    fault();
    wait_until(what, TIMEOUT * 2, || {
        let has_moved = |target: &SocketAddr| holders(lab, target.ip()).iter().any(|node| *node != HOLDER);
        targets.iter().all(|target| has_moved(target) && answers(lab, *target))
    });
    promised(what, start.elapsed(), Duration::from_secs(20));
}

/// Asserts that clients with an empty cache get no answer from [`HOLDER`].
#[track_caller]
fn assert_silenced(lab: &Lab, targets: &[SocketAddr]) {
    wait_until("the former holder is evicted", TIMEOUT, || {
        ["n1", "n2"].iter().all(|node| {
            let names = row(lab, node, "web")["announced_by"].take();
            names.as_array().unwrap().iter().all(|it| it == "n1" || it == "n2")
        })
    });
    let capture = Capture::start(&lab.netns_name(HOLDER), &["-Q", "out", "arp or icmp6"]);
    for target in targets.iter().cycle().take(10) {
        shell(lab, "wire", "ip neigh flush dev wire");
        wait_until("the address answers", TIMEOUT, || answers(lab, *target));
    }
    let sent = capture.text();
    assert!(targets.iter().all(|target| !sent.contains(&target.ip().to_string())), "{sent}");
}

#[test]
fn a_holder_without_an_agent_loses_the_address_after_a_change() {
    let (lab, targets) = held_by_n3("");
    lab.end_agent(HOLDER, Signal::SIGKILL);
    assert!(wait_for_condition(&lab, "n1", "LoadBalancerAtRisk").contains("default/web"));
    let run = lab.verb("n1", &["explain", "192.0.2.2", &targets[0].to_string()]);
    assert!((run.stdout + &run.stderr).contains("its agent does not run"));
    assert_moves(&lab, &targets, "an address leaves a stale holder", || {
        lab.lab(&["pod", "add", "web3", "--node", "n2", "-l", "app=web"]).ok();
        lab.lab(&["pod", "delete", "web1"]).ok();
        lab.lab(&["pod", "delete", "web2"]).ok();
    });
    assert_silenced(&lab, &targets);
    without_loss(&lab, &targets, || {
        lab.start_healthy(HOLDER);
        wait_until("the returning agent deletes its entries", TIMEOUT, || {
            targets.iter().all(|it| matches!(holders(&lab, it.ip())[..], ["n1" | "n2"]))
        });
    });
}

#[test]
fn a_holder_whose_tunnels_are_blocked_loses_the_address() {
    let (lab, targets) = held_by_n3("");
    assert_moves(&lab, &targets, "an address leaves a holder that is cut off", || {
        for other in ["n1", "n2"] {
            lab.lab(&["fault", "add", "block-udp", "8472", HOLDER, other]).ok();
        }
    });
    assert_silenced(&lab, &targets);
}

#[test]
fn a_stopped_holder_on_the_sleeve_never_gets_the_address_back() {
    let (lab, targets) = held_by_n3("--set paths=[sleeve]");
    assert_moves(&lab, &targets, "an address leaves a stopped sleeve", || {
        lab.end_agent(HOLDER, Signal::SIGTERM)
    });
    assert_silenced(&lab, &targets);
    without_loss(&lab, &targets, || {
        exclude(&lab, HOLDER, true);
        lab.verb("n1", &["node", "leave", HOLDER, "--yes"]).ok();
    });
    assert_silenced(&lab, &targets);
}

#[test]
fn a_removed_holder_loses_the_address() {
    let (lab, targets) = held_by_n3("");
    lab.end_agent(HOLDER, Signal::SIGTERM);
    assert_moves(&lab, &targets, "an address leaves a removed node", || {
        lab.verb("n1", &["node", "leave", HOLDER, "--yes"]).ok();
    });
    assert_silenced(&lab, &targets);
    assert_eq!(condition(&lab, "n1", "LoadBalancerNotAnswered"), None);
}

#[test]
#[ignore = "cargo xtask soak"]
fn an_excluded_holder_without_an_agent_loses_the_address() {
    let (lab, targets) = held_by_n3("");
    // While nothing changes, the address stays for longer than any grace period.
    without_loss(&lab, &targets, || {
        lab.end_agent(HOLDER, Signal::SIGKILL);
        sleep(Duration::from_secs(20));
    });
    assert!(targets.iter().all(|it| holders(&lab, it.ip()) == [HOLDER]));
    assert_moves(&lab, &targets, "an address leaves an excluded node", || exclude(&lab, HOLDER, true));
    assert_silenced(&lab, &targets);
}

#[track_caller]
fn assert_one_holder(lab: &Lab, targets: &[SocketAddr], duration: Duration) {
    let all = || targets.iter().map(|it| holders(lab, it.ip())).collect::<Vec<_>>();
    assert!(!holds_within(duration, || all().iter().any(|nodes| nodes.len() != 1)), "{:?}", all());
}

/// Replaces the agents of the previous release one by one, and then restores them. `check` runs in each mixture.
fn upgrade_and_downgrade(check: impl Fn(&Lab, &[SocketAddr])) {
    let Some(older) = previous_release::programs() else { return };
    let options = "--nodes 3 --pods 0 --family dual --underlay dual --preset canal --store etcd";
    let lab = Lab::by(&older, "t-services", &options.split(' ').collect::<Vec<_>>());
    for (pod, node) in [("web1", "n1"), ("web2", "n2")] {
        lab.lab(&["pod", "add", pod, "--node", node, "-l", "app=web"]).ok();
    }
    add_pools(&lab, ON_LINK);
    let mut targets = add_web(&lab, &json!({"type": "LoadBalancer"})).external;
    apply(&lab, &object("more", &json!({"type": "LoadBalancer"})).replace("30080", "30081"));
    targets.extend(external_addresses(&lab, "more").into_iter().map(|it| SocketAddr::new(it, 80)));
    for release in [programs(), older] {
        for node in NODES {
            targets.iter().for_each(|target| wait_for_pods(&lab, "wire", *target, &["web1", "web2"]));
            without_loss(&lab, &targets, || {
                lab.restart_agent_of(&release, node);
                assert_one_holder(&lab, &targets, Duration::from_secs(1));
            });
            check(&lab, &targets);
        }
    }
}

#[test]
fn an_upgrade_and_a_downgrade_keep_one_holder() {
    upgrade_and_downgrade(|_, _| {});
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn older_and_newer_agents_agree_after_faults() {
    upgrade_and_downgrade(|lab, targets| {
        assert_one_holder(lab, targets, Duration::from_secs(12));
        let is_settled = || targets.iter().all(|it| holders(lab, it.ip()).len() == 1 && answers(lab, *it));
        for node in ["n1", "n3"] {
            move_to(lab, targets, node);
            set_cable(lab, node, false);
            wait_until("the addresses move", TIMEOUT, is_settled);
            set_cable(lab, node, true);
            lab.wait_until_healthy(&NODES);
            crate::switches::block(lab, node, || sleep(Duration::from_secs(4)));
            wait_until("the conflicts end", TIMEOUT, is_settled);
            assert_one_holder(lab, targets, Duration::from_secs(4));
            lab.wait_until_healthy(&NODES);
        }
    });
}
