//! Agents that are started and ended by hand, and what is asked of them.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tartan_scenarios::{Lab, Run, holds_within, programs, run_command};
use tartan_store::{Sqlite, Store};

/// How long an agent may take to come up, or to become what it is to be.
const PATIENCE: Duration = Duration::from_secs(10);

/// Starts an agent that must refuse to run: what it said.
#[track_caller]
pub(crate) fn refused(lab: &Lab, node: &str) -> Run {
    let (program, config) = (programs().join("tartand"), lab.file(node, "tartand.toml"));
    let (program, config) = (program.to_str().expect("text"), config.to_str().expect("text"));
    let mut agent = Command::new(programs().join("tartan"));
    agent.args(["lab", "--name", lab.name(), "node", "exec", node, "--", "timeout", "10", program]);
    lab.identify(node, &mut agent);
    let run = run_command(agent.args(["--config", config]));
    assert_ne!(run.code, 124, "it runs: {run:?}");
    run
}

/// Why a node says that it is not healthy.
pub(crate) fn reasons(lab: &Lab, node: &str) -> Vec<String> {
    let status = lab.status(node);
    let reasons: Vec<String> = serde_json::from_value(status["reasons"].clone()).expect("a list");
    assert_eq!(status["healthy"], reasons.is_empty());
    reasons
}

/// Waits until a node is healthy.
#[track_caller]
pub(crate) fn wait_healthy(lab: &Lab, node: &str) {
    let is_healthy = holds_within(PATIENCE, || reasons(lab, node).is_empty());
    assert!(is_healthy, "{node}: {:?}", reasons(lab, node));
}

/// Our links, routes, neighbors and forwarding entries on a node.
pub(crate) fn kernel(lab: &Lab, node: &str) -> String {
    let asks = ["ip -o link", "ip -4 route", "ip -6 route", "ip neighbor show nud permanent"];
    let shown = asks.map(|ask| {
        let text = lab.on_node(node, &ask.split(' ').collect::<Vec<_>>());
        // The kernel lists neighbors in the order of a hash table that grows with those of all namespaces.
        let mut lines: Vec<&str> = text.lines().collect();
        lines.sort_unstable();
        lines.join("\n")
    });
    shown.join("\n")
}

/// Waits until the kernel of the first node is as it was.
#[track_caller]
pub(crate) fn wait_for_kernel(lab: &Lab, before: &str) {
    let is_back = holds_within(Duration::from_secs(5), || kernel(lab, "n1") == before);
    assert!(is_back, "now:\n{}\nbefore:\n{before}", kernel(lab, "n1"));
}

/// What a database of the lab holds.
pub(crate) fn store(file: &Path) -> Sqlite {
    assert!(file.is_file(), "no {}", file.display());
    Sqlite::open(file).expect("the store")
}

/// The value of a key in a database of the lab.
pub(crate) fn value(file: &Path, key: &str) -> Option<String> {
    let entry = store(file).get(key).expect("the store answers");
    entry.map(|entry| String::from_utf8(entry.value).expect("text"))
}
