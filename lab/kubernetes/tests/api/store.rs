//! Runs the tests of the Kubernetes client, and of agents with a simulated kernel, against real API servers instead of the fake
//! one.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use tartan_kubernetes::{Agents, programs, run};

use crate::stage::{on_1_20, on_newest};

/// The test binaries to run: package, name, and the modules whose tests can also run against a real API server.
const PROGRAMS: [(&str, &str, &[&str]); 2] = [
    ("tartan-store-kube", "kube", &["changes::", "writes::"]),
    ("tartand", "tartand_integration", &["kube::anywhere::"]),
];
/// The environment variable with the kubeconfig path of a cluster in which the tests may create any object.
const CLUSTER: &str = "TARTAN_TEST_KUBECONFIG";

/// Returns the path of the package's most recently built test binary with this name.
fn program(package: &str, name: &str) -> PathBuf {
    let units = fs::read_dir(programs().unwrap().join("build").join(package)).unwrap();
    let binary = |unit: fs::DirEntry| unit.path().join(format!("out/{name}-{}", unit.file_name().display()));
    let programs = units.map(|unit| binary(unit.unwrap())).filter(|program| program.is_file());
    let newest = programs.max_by_key(|program| program.metadata().unwrap().modified().unwrap());
    newest.expect("build it first: cargo test --no-run --workspace")
}

/// Runs the tests of each binary in `PROGRAMS` against the lab's API server.
fn run_test_binaries(agents: &Agents) {
    let config = agents.control().folder().join("admin.conf");
    for (package, name, modules) in PROGRAMS {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &agents.name().netns("control")]);
        command.arg(program(package, name)).args(modules).arg("--nocapture").env(CLUSTER, &config);
        let output = run(&mut command).unwrap();
        assert!(!output.contains("running 0 tests"), "{name} has no tests in {modules:?}");
    }
}

#[test]
fn clients_and_agents_pass_their_tests_on_the_newest_server() {
    on_newest("store", &[], &[], run_test_binaries);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn clients_and_agents_pass_their_tests_on_kubernetes_1_20() {
    on_1_20("store", &[], run_test_binaries);
}
