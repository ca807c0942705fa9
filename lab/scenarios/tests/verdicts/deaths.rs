//! Tests that verdicts do not change while an agent is down or starting, and that external changes to the rules do not let
//! denied traffic through.

use std::time::Duration;

use nix::sys::signal::Signal;
use tartan_scenarios::{Lab, Probe};

use crate::{add_pods, apply, connects, lab, on_node, only_from};

/// Asserts that `friend` can connect to the server and `foe` cannot. A denied attempt takes a second, so the addresses are
/// tested in parallel.
fn assert_only_friend_connects(lab: &Lab) {
    let addresses = lab.addresses("default/server");
    std::thread::scope(|scope| {
        for address in addresses {
            scope.spawn(move || {
                assert!(connects(&lab.netns("default_friend"), address, 80), "friend to {address}");
                assert!(!connects(&lab.netns("default_foe"), address, 80), "foe to {address}");
            });
        }
    });
}

#[test]
fn a_dead_agent_leaves_verdicts_as_they_were() {
    let lab = lab("t-dead", "routed");
    add_pods(&lab, &["server@n1", "friend@n1", "foe@n2"]);
    apply(&lab, &only_from("server", &["friend"]));
    assert_only_friend_connects(&lab);
    let probes: Vec<Probe> = lab
        .addresses("default/server")
        .iter()
        .map(|to| Probe::start(&lab.netns("default_friend"), *to, Duration::from_millis(1)))
        .collect();
    let shut: Vec<Probe> = lab
        .addresses("default/server")
        .iter()
        .map(|to| Probe::start(&lab.netns("default_foe"), *to, Duration::from_millis(1)))
        .collect();
    for _ in 0..5 {
        lab.end_agent("n1", Signal::SIGKILL);
        assert_only_friend_connects(&lab);
        lab.start_agent("n1");
        lab.wait_until_healthy(&["n1"]);
        assert_only_friend_connects(&lab);
    }
    for probe in probes {
        let outcome = probe.finish_after(1000);
        assert!(outcome.lost.is_empty(), "{outcome:?}");
    }
    for probe in shut {
        let outcome = probe.finish();
        assert_eq!(outcome.sent, outcome.lost.len() as u64, "a denied packet got through");
    }
}

fn flush(lab: &Lab) -> bool {
    on_node(lab, "nft flush ruleset")
}

#[test]
fn nft_flush_has_no_effect_on_a_running_agent_and_is_repaired_at_restart() {
    let lab = lab("t-flush", "routed");
    add_pods(&lab, &["server@n1", "friend@n1", "foe@n2"]);
    apply(&lab, &only_from("server", &["friend"]));
    let shut: Vec<Probe> = lab
        .addresses("default/server")
        .iter()
        .map(|to| Probe::start(&lab.netns("default_foe"), *to, Duration::from_millis(1)))
        .collect();
    // The kernel either skips the tables that the agent owns, or rejects the whole flush.
    flush(&lab);
    assert_only_friend_connects(&lab);
    for probe in shut {
        let outcome = probe.finish();
        assert_eq!(outcome.sent, outcome.lost.len() as u64, "a denied packet got through");
    }
    lab.end_agent("n1", Signal::SIGKILL);
    assert!(flush(&lab));
    lab.start_agent("n1");
    lab.wait_until_healthy(&["n1"]);
    assert_only_friend_connects(&lab);
}

/// Policies see bridged frames only if the bridge passes them to the IP netfilter hooks. Otherwise, the frames must be dropped.
#[test]
fn a_bridge_that_bypasses_netfilter_drops_pod_traffic() {
    let lab = lab("t-unseen", "bridge");
    add_pods(&lab, &["server@n1", "friend@n1", "foe@n1"]);
    apply(&lab, &only_from("server", &["friend"]));
    assert_only_friend_connects(&lab);
    let sysctls = "sysctl -qw net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0";
    assert!(on_node(&lab, sysctls));
    // The global sysctls have no effect, because Tartan enables `nf_call_iptables` on the bridge itself.
    assert_only_friend_connects(&lab);
    lab.end_agent("n1", Signal::SIGKILL);
    let bridge = "ip link set $(ip -br link show type bridge | cut -d' ' -f1) type bridge";
    assert!(on_node(&lab, &format!("{bridge} nf_call_iptables 0 nf_call_ip6tables 0")));
    for address in lab.addresses("default/server") {
        for pod in ["default_friend", "default_foe"] {
            assert!(!connects(&lab.netns(pod), address, 80), "{pod} to {address}");
        }
    }
    lab.start_agent("n1");
    lab.wait_until_healthy(&["n1"]);
    assert_only_friend_connects(&lab);
}

/// Allowed frames must pass even if a bridge, possibly another program's, existed before Tartan's bridge rules. That changes
/// the order in which the netfilter hooks are registered.
#[test]
fn enabling_policy_keeps_running_bridged_pods_connected() {
    let sets = ["--set", "attachment=bridge", "--set", "policy=false"];
    let lab = Lab::up("t-on", &[&["--nodes", "1", "--pods", "2", "--family", "dual"][..], &sets].concat());
    let reaches = || {
        let all = lab.addresses("default/p2");
        all.into_iter().all(|address| connects(&lab.netns("default_p1"), address, 80))
    };
    assert!(reaches());
    let mut network = lab.ask("n1", &["get", "clusternetwork", "default"])[0].clone();
    network["spec"]["policy"] = true.into();
    apply(&lab, &network.to_string());
    let frames = "nft list chain bridge tartan unjudged";
    assert!(on_node(&lab, frames) && reaches());
    // After a flush, the chains are recreated, so their hooks are registered after those of the bridge.
    lab.end_agent("n1", Signal::SIGKILL);
    assert!(flush(&lab) && !on_node(&lab, frames));
    lab.start_agent("n1");
    lab.wait_until_healthy(&["n1"]);
    assert!(on_node(&lab, frames) && reaches());
}
