//! Tests that `lab down` removes everything, whatever state the lab is in, and that labs do not interfere with each other.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use tartan_netlab::down::remove_folder;
use tartan_scenarios::{Lab, ResourceSnapshot, lock, programs, run, run_command, wait_until};

#[test]
fn down_leaves_nothing() {
    let _lock = lock();
    let before = ResourceSnapshot::now();
    let lab = Lab::beside("t-down", &["--family", "dual"]);
    assert_ne!(ResourceSnapshot::now(), before);
    lab.down();
    before.assert_unchanged();
}

#[test]
fn down_finds_a_lab_whose_agents_were_killed_and_whose_files_are_gone() {
    let _lock = lock();
    let before = ResourceSnapshot::now();
    let lab = Lab::beside("t-down", &[]);
    for node in ["n1", "n2", "n3"] {
        // An exiting process leaves its namespace first, so `down` could neither find it nor wait for it.
        lab.end_agent(node, Signal::SIGKILL);
    }
    remove_folder(&Path::new("/run/tartan-lab").join(lab.name())).expect("the lab's files are removed");
    lab.down();
    before.assert_unchanged();
}

#[test]
fn down_kills_processes_left_in_a_lab() {
    let _lock = lock();
    let before = ResourceSnapshot::now();
    let lab = Lab::beside("t-down", &["--nodes", "1", "--pods", "1"]);
    let mut left = Command::new(programs().join("tartan"))
        .args(["lab", "--name", lab.name(), "exec", "p1", "--", "sleep", "300"])
        .spawn()
        .expect("sleep starts");
    // `tartan lab exec` replaces itself with the command, so the process keeps its ID.
    let name = format!("/proc/{}/comm", left.id());
    wait_until("sleep runs in the pod", Duration::from_secs(10), || {
        std::fs::read_to_string(&name).is_ok_and(|name| name == "sleep\n")
    });
    lab.down();
    assert!(left.wait().expect("it ended").code().is_none(), "a signal ended it");
    before.assert_unchanged();
}

/// The last `down` removes the directories that all labs share, so concurrent ones race for them.
#[test]
fn down_succeeds_while_other_labs_go_down() {
    let _lock = lock();
    // A private /run has no labs or namespaces of other tests, so that every `down` is the last one.
    // strace pauses the first one after it has found the mount and before it reads the directory.
    let script = r#"mount -n -t tmpfs run /run
        mkdir /run/netns /run/tartan-lab
        mount -n -t tmpfs tartan-lab-folder /run/netns
        strace -o /dev/null -P /run/netns -e inject=openat:delay_enter=300ms "$0" lab down --name a >&2 &
        timeout 10 sh -c 'while [ -d /run/tartan-lab ]; do sleep 0.01; done; sleep 0.1'
        "$0" lab down --name b >&2
        wait $!
        ls /run"#;
    let mut shell = Command::new("unshare");
    let run = run_command(shell.args(["--mount", "sh", "-ec", script]).arg(programs().join("tartan"))).ok();
    assert_eq!(run.stdout, "", "nothing is left in /run");
}

#[test]
fn two_labs_run_independently() {
    let first = Lab::up("t-one", &["--nodes", "2", "--pods", "1"]);
    let second = Lab::beside("t-one-b", &["--nodes", "2", "--pods", "1", "--family", "ipv6"]);
    first.assert_full(2, &[]);
    second.assert_full(2, &[]);
    let list = run("tartan", ["lab", "list", "-o", "json"]).ok().json();
    for name in [first.name(), second.name()] {
        assert!(list.as_array().is_some_and(|rows| rows.iter().any(|row| row["name"] == name)), "{list}");
    }
    first.lab(&["down"]).ok();
    second.assert_full(2, &[]);
}

#[test]
fn a_lab_of_twenty_nodes_has_full_connectivity() {
    let lab = Lab::up("t-twenty", &["--nodes", "20", "--pods", "1", "--family", "dual"]);
    lab.assert_full(20, &["--family", "ipv4"]);
    lab.assert_full(20, &["--family", "ipv6"]);
    let peers = lab.ask("n7", &["peers"]);
    assert_eq!(peers.as_array().map(Vec::len), Some(19), "{peers}");
}

#[test]
fn a_lab_that_is_up_is_not_made_again() {
    let lab = Lab::up("t-again", &["--nodes", "1", "--pods", "0"]);
    let again = lab.lab(&["up", "--nodes", "1"]);
    assert_eq!(again.code, 2, "{again:?}");
    assert!(again.stderr.contains(lab.name()) && again.stderr.contains("down"), "{again:?}");
}

#[test]
fn nodes_and_pods_can_be_added_and_removed() {
    let lab = Lab::up("t-come", &["--nodes", "2", "--pods", "1"]);
    lab.lab(&["node", "add", "n3"]).ok();
    lab.lab(&["pod", "add", "guest", "--node", "n3", "-n", "blue", "-l", "app=web"]).ok();
    lab.assert_full(3, &[]);
    let endpoints = lab.ask("n3", &["endpoints"]);
    assert_eq!(endpoints[0]["pod"], "blue/guest", "{endpoints}");
    lab.lab(&["pod", "rm", "guest", "-n", "blue"]).ok();
    assert_eq!(lab.ask("n3", &["endpoints"]).as_array().map(Vec::len), Some(0));
    lab.lab(&["node", "rm", "n3"]).ok();
    lab.assert_full(2, &[]);
}
