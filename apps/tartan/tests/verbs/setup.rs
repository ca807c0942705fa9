//! Tests that `tartan init` and `tartan join` roll back their changes when they fail or are interrupted.

use std::fs;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tartan_api::rpc::Request;

use crate::harness::Agent;

#[test]
fn a_join_that_is_interrupted_leaves_the_configuration_as_it_was() {
    let agent = Agent::new();
    let (config, before) = (agent.path("tartand.toml"), "store = \"etcd://192.0.2.1\"\n");
    agent.write("tartand.toml", before);
    let mut command = Command::new(env!("CARGO_BIN_EXE_tartan"));
    command.args(["join", "etcd://192.0.2.9", "--config"]).arg(&config).env("TARTAN_SOCKET", agent.socket());
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // This mock agent never completes a restart, so the command keeps waiting.
    let is_restarted = || agent.asked().contains(&serde_json::to_value(Request::Restart).unwrap());
    while !is_restarted() {
        sleep(Duration::from_millis(10));
    }
    // Simulate a starting agent, which has no socket while it connects to its store.
    fs::rename(agent.socket(), agent.path("away")).unwrap();
    kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGINT).unwrap();
    while fs::read_to_string(&config).unwrap() != before {
        sleep(Duration::from_millis(10));
    }
    sleep(Duration::from_millis(100));
    fs::rename(agent.path("away"), agent.socket()).unwrap();
    let output = child.wait_with_output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(3) && stderr.starts_with("error: interrupted; "), "{stderr}");
    assert!(is_restarted(), "the agent reads the previous configuration again");
    assert_eq!(fs::read_to_string(&config).unwrap(), before);
}

#[test]
fn an_init_that_finds_another_network_leaves_the_configuration_as_it_was() {
    let agent = Agent::restarting();
    let (config, before) = (agent.path("tartand.toml"), "store = \"etcd://192.0.2.1\"\n");
    agent.write("tartand.toml", before);
    let path = config.to_str().unwrap();
    let ran = agent.tartan(&["init", "--store", "etcd://192.0.2.9", "--preset", "canal", "--config", path]);
    assert!(ran.code == 2 && ran.stderr.contains("a network already exists"), "{ran:?}");
    assert!(ran.stderr.contains("the agent uses its previous store again"), "{ran:?}");
    assert_eq!(fs::read_to_string(&config).unwrap(), before);
    let restarts = agent.asked().iter().filter(|request| *request == "restart").count();
    assert_eq!(restarts, 2, "the agent must restart to reload the restored configuration");
}
