//! Helpers that start agents manually, and that query their health, kernel state and databases.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tartan_scenarios::{Lab, Run, holds_within, programs, run_command};
use tartan_store::{Sqlite, Store};

/// Maximum time for an agent to become healthy.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts an agent that is expected to refuse to run, and returns its exit code and output.
#[track_caller]
pub(crate) fn refused(lab: &Lab, node: &str) -> Run {
    let (program, config) = (programs().join("tartand"), lab.file(node, "tartand.toml"));
    let (program, config) = (program.to_str().expect("text"), config.to_str().expect("text"));
    let mut agent = Command::new(programs().join("tartan"));
    agent.args(["lab", "--name", lab.name(), "node", "exec", node, "--", "timeout", "10", program]);
    lab.identify(node, &mut agent);
    let run = run_command(agent.args(["--config", config]));
    assert_ne!(run.code, 124, "the agent did not refuse to run: {run:?}");
    run
}

/// Returns the reasons why a node reports itself as unhealthy.
pub(crate) fn reasons(lab: &Lab, node: &str) -> Vec<String> {
    let status = lab.status(node);
    let reasons: Vec<String> = serde_json::from_value(status["reasons"].clone()).expect("a list");
    assert_eq!(status["healthy"], reasons.is_empty());
    reasons
}

/// Waits until a node is healthy.
#[track_caller]
pub(crate) fn wait_healthy(lab: &Lab, node: &str) {
    let is_healthy = holds_within(HEALTHY_TIMEOUT, || reasons(lab, node).is_empty());
    assert!(is_healthy, "{node}: {:?}", reasons(lab, node));
}

/// Returns a node's links, routes and permanent neighbors as sorted text, for comparison.
pub(crate) fn kernel(lab: &Lab, node: &str) -> String {
    let asks = ["ip -o link", "ip -4 route", "ip -6 route", "ip neighbor show nud permanent"];
    let shown = asks.map(|ask| {
        let text = lab.on_node(node, &ask.split(' ').collect::<Vec<_>>());
        // Sort the lines, because the kernel lists neighbors in the order of a hash table that is shared by all namespaces and
        // can be resized.
        let mut lines: Vec<&str> = text.lines().collect();
        lines.sort_unstable();
        lines.join("\n")
    });
    shown.join("\n")
}

/// Waits until the kernel state of n1 equals `before`.
#[track_caller]
pub(crate) fn wait_for_kernel(lab: &Lab, before: &str) {
    let is_back = holds_within(Duration::from_secs(5), || kernel(lab, "n1") == before);
    assert!(is_back, "now:\n{}\nbefore:\n{before}", kernel(lab, "n1"));
}

/// Opens one of the lab's SQLite databases.
pub(crate) fn store(file: &Path) -> Sqlite {
    assert!(file.is_file(), "no {}", file.display());
    Sqlite::open(file).expect("the store")
}

/// Returns the value of a key in one of the lab's SQLite databases.
pub(crate) fn value(file: &Path, key: &str) -> Option<String> {
    let entry = store(file).get(key).expect("the store answers");
    entry.map(|entry| String::from_utf8(entry.value).expect("text"))
}
