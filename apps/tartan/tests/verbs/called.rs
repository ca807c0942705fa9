//! Tests of how the program is invoked: as a kubectl plugin, with a closed output pipe, and with lab flags and aliases.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::harness::{Agent, run, tartan};

#[test]
fn usage_says_kubectl_tartan_when_run_as_a_plugin() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tartan"));
    let ran = run(command.arg0("/usr/bin/kubectl-tartan").args(["get", "--help"]), "");
    assert!(ran.stdout.contains("Usage: kubectl tartan get "), "{}", ran.stdout);
}

#[test]
fn a_reader_that_stops_early_is_no_error() {
    let agent = Agent::refusing();
    // `denied -f` would run forever if it did not notice the closed pipe.
    for words in [["nodes"].as_slice(), &["denied", "-f"]] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tartan"));
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let command = command.args(words).env("TARTAN_SOCKET", agent.socket()).stdout(writer);
        assert_eq!(command.status().unwrap().code(), Some(0), "{words:?}");
    }
}

#[test]
fn etcd_members_requires_the_etcd_store() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tartan"));
    let ran = run(command.args(["lab", "up", "--etcd-members", "3"]), "");
    assert_eq!(ran.code, 2, "{ran:?}");
    assert!(ran.stderr.contains("--etcd-members requires --store etcd"), "{ran:?}");
}

#[test]
fn lab_rm_and_remove_are_aliases() {
    for noun in ["node", "router", "pod", "fault"] {
        let [short, long] = ["rm", "remove"].map(|word| tartan(&["lab", noun, word, "--help"]));
        assert_eq!((long.code, long.stdout), (0, short.stdout), "{noun}");
    }
}
