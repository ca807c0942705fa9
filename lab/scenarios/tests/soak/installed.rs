//! Programs as people have them without a package: from the static archive, and by `cargo install`. A lab needs nothing else.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use tartan_docs::root;
use tartan_scenarios::package::dist;
use tartan_scenarios::{Lab, Traces, lock, programs};

use super::row;

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn archive() {
    let folder = tempfile::tempdir().unwrap();
    succeed(dist(folder.path()).args(["--only", "archive"]));
    let archive = fs::read_dir(folder.path()).unwrap().next().unwrap().unwrap().path();
    succeed(Command::new("tar").arg("-C").arg(folder.path()).arg("-xzf").arg(archive));
    run_a_lab("the static archive, unpacked outside the checkout", folder.path(), "usr/bin");
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn install() {
    let folder = tempfile::tempdir().unwrap();
    // Cargo takes the commit that is checked out, and no changes to it.
    let repository = format!("file://{}", root().canonicalize().unwrap().display());
    let mut install = Command::new(env!("CARGO"));
    install.args(["install", "--git", &repository, "tartan", "tartand", "tartan-cni"]);
    install.arg("--root").arg(folder.path()).current_dir(folder.path());
    // Dependencies stay compiled for the next run. Our own crates must not: each commit has a checkout of its own, and cargo
    // would judge them by the unchanged files of the last one.
    let target = programs().with_file_name("install");
    let mut clean = Command::new(env!("CARGO"));
    clean.args(["clean", "--workspace", "--release"]).current_dir(root());
    succeed(clean.env("CARGO_TARGET_DIR", &target));
    succeed(install.env("CARGO_TARGET_DIR", &target));
    run_a_lab("`cargo install --git`, outside the checkout", folder.path(), "bin");
}

/// Runs a command that may take minutes, and shows what it prints.
#[track_caller]
fn succeed(command: &mut Command) {
    let status = command.status().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
    assert!(status.success(), "{command:?}: {status}");
}

/// Brings up a lab by the programs below a folder, and takes it down.
#[track_caller]
fn run_a_lab(what: &str, folder: &Path, programs: &str) {
    let (_lock, start) = (lock(), Instant::now());
    // No relative path leads to the checkout.
    std::env::set_current_dir("/").unwrap();
    let before = Traces::now();
    let size = ["--nodes", "3", "--pods", "2", "--family", "dual"];
    let lab = Lab::by(&folder.join(programs), "t-soak", &size);
    let agent = fs::read_link(format!("/proc/{}/exe", lab.agent("n1"))).unwrap();
    assert!(agent.starts_with(folder.canonicalize().unwrap()), "the agent is {}", agent.display());
    for family in ["ipv4", "ipv6"] {
        lab.assert_full(6, &["--family", family]);
    }
    lab.down();
    before.assert_unchanged();
    row(
        &format!("{what}: a lab of 3 nodes and 6 pods of both families by these programs alone"),
        "the matrix is full, nothing is left",
        "the same",
        start,
    );
}
