//! Runs the tests of the Kubernetes client, and of agents with a simulated kernel, against real API servers instead of the fake
//! one.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use tartan_kubernetes::{Agents, programs, run};

use crate::stage::{on_1_20, on_newest};

/// The test binaries to run: name, main source file, and the modules whose tests can also run against a real API server.
const PROGRAMS: [(&str, &str, &[&str]); 2] = [
    ("kube", "io/store-kube/tests/kube/main.rs", &["changes::", "writes::"]),
    ("tartand_integration", "apps/tartand/tests/integration/main.rs", &["kube::anywhere::"]),
];
/// The environment variable with the kubeconfig path of a cluster in which the tests may create any object.
const CLUSTER: &str = "TARTAN_TEST_KUBECONFIG";

/// Returns the path of the most recently built test binary with this name and source file.
fn program(name: &str, source: &str) -> PathBuf {
    let begin = format!("{name}-");
    let files = fs::read_dir(programs().unwrap().join("deps")).unwrap();
    // Cargo writes a `.d` file next to each binary, which lists the binary's source files.
    let is_it = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy();
        let is_list = name.starts_with(&begin) && name.ends_with(".d");
        is_list && fs::read_to_string(path).unwrap().contains(source)
    };
    let lists = files.map(|file| file.unwrap().path()).filter(is_it);
    let programs = lists.map(|list| list.with_extension("")).filter(|program| program.is_file());
    let newest = programs.max_by_key(|program| program.metadata().unwrap().modified().unwrap());
    newest.expect("build it first: cargo test --no-run --workspace")
}

/// Runs the tests of each binary in `PROGRAMS` against the lab's API server.
fn run_test_binaries(agents: &Agents) {
    let config = agents.control().folder().join("admin.conf");
    for (name, source, modules) in PROGRAMS {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &agents.name().netns("control")]);
        command.arg(program(name, source)).args(modules).arg("--nocapture").env(CLUSTER, &config);
        let output = run(&mut command).unwrap();
        assert!(!output.contains("running 0 tests"), "{source} has no tests in {modules:?}");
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
