//! Tests of the programs as installed without a package: from the static archive, and with `cargo install`. These programs
//! alone must be enough to run a lab.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use tartan_docs::root;
use tartan_scenarios::package::dist;
use tartan_scenarios::{Lab, ResourceSnapshot, lock, programs};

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
    // Cargo installs the checked-out commit and ignores uncommitted changes.
    let repository = format!("file://{}", root().canonicalize().unwrap().display());
    let mut install = Command::new(env!("CARGO"));
    install.args(["install", "--locked", "--git", &repository, "tartan", "tartand", "tartan-cni"]);
    install.arg("--root").arg(folder.path()).current_dir(folder.path());
    // Keep the compiled dependencies for the next run, but clean the workspace's own crates. Each commit gets its own checkout,
    // and cargo would consider the crates up to date because the previous checkout's files are unchanged.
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

/// Starts a lab with the programs in `folder/programs`, checks its connectivity, and takes it down.
#[track_caller]
fn run_a_lab(what: &str, folder: &Path, programs: &str) {
    let (_lock, start) = (lock(), Instant::now());
    // Leave the checkout, so that the programs cannot reach it by a relative path.
    std::env::set_current_dir("/").unwrap();
    let before = ResourceSnapshot::now();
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
