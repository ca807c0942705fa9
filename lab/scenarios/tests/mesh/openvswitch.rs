//! Open vSwitch's kernel module as the fast path of a segment, on the kernels that Debian ships.
//!
//! The virtual machines are built from a cache that `cargo xtask kernels` fills. Without the cache, this test is skipped.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tartan_scenarios::{Place, Probes, policies, programs, wait_until};
use tartan_vm::test_on_each_release;

use crate::mesh;

/// Time limit for each virtual machine.
const LIMIT: Duration = Duration::from_secs(1200);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// How long both agents stay down.
const DOWNTIME: Duration = Duration::from_secs(5);
const PORT: u16 = 9000;

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn known_flows_outlive_the_agent() {
    let modules = ["br_netfilter", "tun", "openvswitch", "vport_vxlan"];
    let outcome =
        test_on_each_release("openvswitch::inside_a_virtual_machine", &[programs()], &modules, LIMIT);
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
#[ignore = "runs in a virtual machine, by the test above"]
fn inside_a_virtual_machine() {
    let begin = Instant::now();
    let step = |what: &str| println!("{:>6.1} s: {what}", begin.elapsed().as_secs_f64());
    let driver = ["--set", "vxlan.driver=openvswitch", "--set", "encryption=off", "--set", "paths=[vxlan]"];
    let lab = mesh(2, &[&["--pods", "1", "--family", "dual"], &driver[..]].concat());
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "all pods reach each other");
    let links = lab.on_node("n1", &["ip", "-o", "link"]);
    assert!(links.contains("tartan-dp") && !links.contains("tartan-sl"), "{links}");
    step("the datapath carries packets");

    policies::add_pods(&lab, &["server@n2", "friend@n1", "foe@n1"]);
    policies::apply(&lab, &policies::only_from("server", &["friend"]));
    let [server, friend, foe] = ["server", "friend", "foe"].map(|pod| Place::pod(&lab, pod));
    wait_until("the policy is enforced", WAIT_TIMEOUT, || {
        friend.reaches(&server, PORT) && !foe.reaches(&server, PORT)
    });
    step("the policy is enforced");

    let streams = Probes::between_all(&lab, &["p1", "p2"], PROBE_INTERVAL);
    for node in ["n1", "n2"] {
        lab.end_agent(node, Signal::SIGKILL);
    }
    thread::sleep(DOWNTIME);
    assert!(
        friend.reaches(&server, PORT) && !foe.reaches(&server, PORT),
        "the policy must be enforced without an agent"
    );
    for node in ["n1", "n2"] {
        lab.start_healthy(node);
    }
    streams.assert_none_lost(10);
    assert!(!foe.reaches(&server, PORT));
    step("both agents were killed, and nothing was lost");

    lab.verb("n1", &["delete", "networkpolicy", "to-server"]).ok();
    // The agent restores a link that another process deletes.
    lab.on_node("n1", &["ip", "link", "delete", "tartan.1"]);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());

    // Switch the network to the kernel's VXLAN driver while the agent of n2 is down.
    lab.end_agent("n2", Signal::SIGKILL);
    let mut network = lab.ask("n1", &["get", "clusternetwork", "default"])[0].clone();
    network["spec"]["vxlan"]["driver"] = "kernel".into();
    let file = lab.file("n1", "network.yaml");
    fs::write(&file, network.to_string()).unwrap();
    lab.verb("n1", &["apply", "-f", file.to_str().unwrap()]).ok();
    lab.start_healthy("n2");
    // n2 uses the network configuration from its disk until gossip delivers the new one.
    wait_until("the datapath is removed", WAIT_TIMEOUT, || {
        !lab.on_node("n2", &["ip", "-o", "link"]).contains("tartan-dp")
    });
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    step("the previous agent's datapath is removed");
    lab.down();
}
