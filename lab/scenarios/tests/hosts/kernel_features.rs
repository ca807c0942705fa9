//! Tests kernels that lack the nftables families `arp` and `bridge`, such as the kernel of Talos, or an option for Services.

use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::Value;
use tartan_scenarios::policies::{add_pods, apply};
use tartan_scenarios::{Lab, programs, require_bpf_guards, run_command, wait_until};
use tempfile::TempDir;

use crate::{WAIT_TIMEOUT, sh, told};

/// Returns a directory with wrappers for Tartan's programs. They use `LD_PRELOAD` to make these features appear to be missing.
fn small_kernel() -> TempDir {
    let folder = tempfile::tempdir_in(programs()).unwrap();
    // A child process writes the scripts, because executing a file fails (ETXTBSY) while this process or a fork has it open for
    // writing.
    let script = r#"cc -shared -fPIC -o small_kernel.so "$0" -ldl
        for name in tartan tartand tartan-cni; do
          printf '#!/bin/sh\nLD_PRELOAD=%s/small_kernel.so exec %s/%s "$@"\n' "$PWD" "$1" $name >$name; chmod +x $name
        done"#;
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/hosts/small_kernel.c");
    run_command(Command::new("sh").args(["-ec", script, source]).arg(programs()).current_dir(folder.path()))
        .ok();
    folder
}

#[test]
fn routed_pods_with_bpf_guards_work_on_a_small_kernel() {
    if !require_bpf_guards() {
        return;
    }
    let (folder, lab) =
        (small_kernel(), Lab::up("t-families", &["--preset", "canal", "--nodes", "2", "--pods", "1"]));
    assert_eq!(lab.status("n1")["guards"], "programs");
    lab.restart_agent_of(folder.path(), "n1");
    lab.lab(&["pod", "add", "p3", "--node", "n1"]).ok();
    lab.assert_full(3, &[]);
    let tables = sh(&lab, "n1", "nft list tables");
    assert!(!tables.contains("table arp") && !tables.contains("table bridge"), "{tables}");
    let forged = "ip address add 198.51.100.9/32 dev eth0; ! ping -n -c1 -W0.2 -I 198.51.100.9";
    lab.in_pod("p3", &["sh", "-c", &format!("{forged} {}", lab.addresses("default/p1")[0])]);
    assert!(lab.ask("n1", &["denied"]).as_array().unwrap().iter().any(|row| row["reason"] == "ipv4"));

    // As after a reboot, the agent must write all tables while a Service exists.
    lab.restart_agent_of(&programs(), "n1");
    apply(
        &lab,
        "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec: {selector: {app: web}, ports: [{port: 80}]}",
    );
    lab.end_agent("n1", Signal::SIGKILL);
    sh(&lab, "n1", "nft flush ruleset");
    lab.start_agent_of(folder.path(), "n1");
    let is_named = || told(&lab, "n1", "ServicesNotLoaded").contains("lacks CONFIG_NFT_NUMGEN:");
    wait_until("status names the option", WAIT_TIMEOUT, is_named);
    add_pods(&lab, &["web@n1"]);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "{}", lab.status("n1"));
}

#[test]
fn a_missing_family_is_named_once_with_its_kernel_option() {
    let (folder, lab) =
        (small_kernel(), Lab::up("t-no-bridge", &["--preset", "flannel", "--nodes", "1", "--pods", "1"]));
    assert!(!sh(&lab, "n1", "nft list tables").contains("table arp"));
    lab.end_agent("n1", Signal::SIGTERM);
    sh(&lab, "n1", "nft delete table bridge tartan; nft delete table inet tartan");
    lab.start_agent_of(folder.path(), "n1");
    wait_until("status names the option, and nothing else", WAIT_TIMEOUT, || {
        let messages = told(&lab, "n1", "KernelOutOfSync");
        messages.contains("CONFIG_NF_TABLES_BRIDGE") && messages.lines().count() == 1
    });
}

#[test]
fn check_kernel_fails_only_for_features_that_the_preset_needs() {
    let folder = small_kernel();
    let check = |programs: &std::path::Path, preset: &str| {
        let run = run_command(
            Command::new(programs.join("tartan")).args(["check", "kernel", "-o", "json", "--preset", preset]),
        );
        let is_missing = |row: &&Value| row["required"] == true && row["present"] != true;
        let missing: Vec<Value> = run
            .json()
            .as_array()
            .unwrap()
            .iter()
            .filter(is_missing)
            .map(|row| row["feature"].clone())
            .collect();
        (run.code, missing)
    };
    assert_eq!(check(&programs(), "weave"), (0, Vec::new()));
    assert_eq!(check(folder.path(), "flannel"), (1, vec!["nftables-bridge".into()]));
    assert!(check(folder.path(), "calico").1.iter().all(|feature| feature == "nftables-arp"));
}

#[test]
fn check_kernel_finds_what_services_and_dns_names_need() {
    let rows =
        run_command(Command::new(programs().join("tartan")).args(["check", "kernel", "-o", "json"])).json();
    for feature in ["services", "dns-queue"] {
        let row = rows.as_array().unwrap().iter().find(|row| row["feature"] == feature).unwrap();
        assert!(row["present"] == true && row["required"] == false, "{row}");
    }
}
