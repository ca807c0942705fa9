//! Tests of an agent that has few file descriptors or little memory.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;
use tartan_scenarios::{Container, Lab, Probe, Run, holds_within, programs, run_command};

use crate::harness::{kernel, wait_for_kernel, wait_healthy};

/// Number of pods that are added concurrently.
const AT_ONCE: usize = 50;

/// Starts a one-node lab whose agent runs under `limit`, which is an option of prlimit(1).
fn lab_with(name: &str, limit: &str) -> Lab {
    let lab =
        Lab::up(name, &["--nodes", "1", "--pods", "0", "--family", "dual", "--set", "attachment=routed"]);
    lab.lab(&["fault", "add", "stop", "n1"]).ok();
    // The restarted agent inherits the limits of the process that starts it.
    let mut command = Command::new("prlimit");
    command.arg(limit).arg(programs().join("tartan")).args(["lab", "--name", lab.name(), "fault", "clear"]);
    run_command(&mut command).ok();
    lab
}

fn descriptors(lab: &Lab) -> usize {
    fs::read_dir(format!("/proc/{}/fd", lab.agent("n1"))).expect("a process").count()
}

/// Runs the CNI command for all containers concurrently.
fn all_at_once(containers: &[Container], command: &str) -> Vec<Run> {
    std::thread::scope(|scope| {
        let calls: Vec<_> =
            containers.iter().map(|container| scope.spawn(|| container.call(command).0)).collect();
        calls.into_iter().map(|call| call.join().expect("a call")).collect()
    })
}

fn addresses(runs: &[Run]) -> BTreeSet<String> {
    let ips = runs.iter().flat_map(|run| run.json()["ips"].as_array().expect("addresses").clone());
    ips.map(|ip| ip["address"].to_string()).collect()
}

/// Opens `number` connections to the agent that send nothing.
fn idle(lab: &Lab, number: usize) -> Vec<UnixStream> {
    let socket = lab.file("n1", "tartand.sock");
    (0..number).map(|_| UnixStream::connect(&socket).expect("room in the backlog")).collect()
}

#[track_caller]
fn wait_for_descriptors(lab: &Lab, most: usize) {
    let is_so = holds_within(Duration::from_secs(5), || descriptors(lab) <= most);
    assert!(is_so, "{} descriptors, {most} before", descriptors(lab));
}

#[test]
fn fifty_pods_are_added_and_deleted_with_256_descriptors_and_idle_connections() {
    let lab = lab_with("t-fds", "--nofile=256");
    let (agent, before, open) = (lab.agent("n1"), kernel(&lab, "n1"), descriptors(&lab));
    let limits = fs::read_to_string(format!("/proc/{agent}/limits")).expect("a process");
    assert!(
        limits.lines().any(|line| line.starts_with("Max open files") && line.contains(" 256 ")),
        "{limits}"
    );
    let containers: Vec<Container> = (0..AT_ONCE).map(|n| Container::make(&lab, "n1", n)).collect();
    let some = idle(&lab, 60);
    let runs = all_at_once(&containers, "ADD");
    assert!(runs.iter().all(|run| run.code == 0), "{runs:?}");
    assert_eq!(addresses(&runs).len(), 2 * AT_ONCE);
    // With more connections than the agent can serve, later clients wait, and nothing fails.
    let many = idle(&lab, 300);
    let last = Container::make(&lab, "n1", AT_ONCE);
    std::thread::scope(|scope| {
        let adding = scope.spawn(|| last.call("ADD").0);
        std::thread::sleep(Duration::from_millis(300));
        assert!(!adding.is_finished());
        let taken = descriptors(&lab);
        assert!(taken < 256 - 24, "{taken} of 256 descriptors: the agent has reserved none for itself");
        drop((some, many));
        adding.join().expect("a call").ok();
    });
    last.del();
    assert!(all_at_once(&containers, "DEL").iter().all(|run| run.code == 0));
    wait_healthy(&lab, "n1");
    wait_for_descriptors(&lab, open);
    wait_for_kernel(&lab, &before);
    assert_eq!(lab.agent("n1"), agent);
}

#[test]
fn add_returns_try_again_later_without_descriptors() {
    let lab = lab_with("t-nofds", "--nofile=256");
    let (agent, before, open) = (lab.agent("n1"), kernel(&lab, "n1"), descriptors(&lab));
    let limit = |most: usize| {
        let limit = format!("--nofile={most}:256");
        run_command(Command::new("prlimit").args(["--pid", &agent.to_string(), &limit])).ok();
    };
    // Leave one free descriptor for the connection, and probably none for the namespace descriptor that is sent over it. The
    // limit applies to descriptor numbers, and the numbers in use have gaps.
    let is_free = |number: &usize| fs::symlink_metadata(format!("/proc/{agent}/fd/{number}")).is_err();
    limit((0..=open).find(is_free).expect("a free number") + 1);
    let container = Container::make(&lab, "n1", 1);
    let (run, _) = container.call("ADD");
    assert_eq!(run.json()["code"], 11, "{run:?}");
    let words = ["no file descriptors left", "Too many open files"];
    assert!(words.iter().any(|words| run.stdout.contains(words)), "{run:?}");
    limit(256);
    container.add();
    container.del();
    wait_for_descriptors(&lab, open);
    wait_for_kernel(&lab, &before);
}

/// Resident size of a release binary's pages, in KiB. A test build needs twice as much.
const RELEASED_PROGRAM: u64 = 14 << 10;

/// Returns the agent's peak resident memory in KiB, adjusted to the size of a release binary.
fn peak(lab: &Lab) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", lab.agent("n1"))).expect("a process");
    let value = |key: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(key)).expect("a value");
        line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number")
    };
    value("VmHWM:") - value("RssFile:") + RELEASED_PROGRAM
}

#[test]
fn fifty_concurrent_pods_and_maximum_connections_fit_in_32_mib() {
    let lab = lab_with("t-peak", "--nofile=1024");
    let containers: Vec<Container> = (0..AT_ONCE).map(|n| Container::make(&lab, "n1", n)).collect();
    let idle = idle(&lab, 200);
    assert!(all_at_once(&containers, "ADD").iter().all(|run| run.code == 0));
    assert!(all_at_once(&containers, "DEL").iter().all(|run| run.code == 0));
    drop(idle);
    let peak = peak(&lab);
    println!("peak: {peak} KiB");
    assert!(peak < 32 << 10, "{peak} KiB");
}

#[test]
fn successful_adds_survive_an_agent_that_runs_out_of_memory() {
    // The limit is too low for the thread stacks of all the connections below. First threads fail to start, then allocations
    // fail.
    let lab = lab_with("t-memory", &format!("--as={}", 100 << 20));
    let before = kernel(&lab, "n1");
    for pod in ["a", "b"] {
        lab.lab(&["pod", "add", pod, "--node", "n1"]).ok();
    }
    let probe =
        Probe::start(&lab.netns("default_a"), lab.addresses("default/b")[0], Duration::from_millis(1));
    let containers: Vec<Container> = (0..AT_ONCE).map(|n| Container::make(&lab, "n1", n)).collect();
    // The agent may die before all connections are open.
    let socket = lab.file("n1", "tartand.sock");
    let idle: Vec<UnixStream> = (0..90).map_while(|_| UnixStream::connect(&socket).ok()).collect();
    let runs = all_at_once(&containers, "ADD");
    let code = |run: &Run| if run.code == 0 { 0 } else { run.json()["code"].as_u64().unwrap_or(u64::MAX) };
    assert!(runs.iter().all(|run| [0, 11].contains(&code(run))), "{runs:?}");
    assert!(runs.iter().any(|run| run.code != 0), "no ADD ran out of memory");
    drop(idle);
    // Restart the agent without the limit, as an operator would after finding the cause.
    lab.end_agent("n1", Signal::SIGKILL);
    lab.start_agent("n1");
    let rows: Value = lab.ask("n1", &["endpoints"]);
    for ip in addresses(&runs.into_iter().filter(|run| run.code == 0).collect::<Vec<_>>()) {
        let address = ip.trim_matches('"').split('/').next().expect("an address").to_string();
        assert!(
            rows.to_string().contains(&format!("\"{address}\"")),
            "{address} was assigned, but is missing from {rows}"
        );
    }
    for container in &containers {
        container.del();
    }
    wait_healthy(&lab, "n1");
    lab.assert_full(2, &[]);
    let outcome = probe.finish_after(50);
    assert!(outcome.lost.is_empty(), "{outcome:?}");
    for pod in ["a", "b"] {
        lab.lab(&["pod", "rm", pod]).ok();
    }
    wait_for_kernel(&lab, &before);
}
