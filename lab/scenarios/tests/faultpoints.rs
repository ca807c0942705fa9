//! Kills the agent or the plugin at every step of ADD and DEL, and checks that the next DEL, GC or restart removes all
//! leftovers.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tartan_fault::{Point, VARIABLE};
use tartan_scenarios::before::{addresses, assert_state_restored, kept_endpoints, state};
use tartan_scenarios::{Container, Lab, Run, holds_within, programs, run_plugin, start_plugin, wait_until};

/// Maximum time to wait for the agent to reach a fault point, or to save its state.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The operation that must clean up after the crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    Del,
    Gc,
    Restart,
}

/// Returns the crash cases for a fault point. Each has the program that crashes, the CNI command, and whether the interface
/// stays. It stays if the runtime may rightly assume that it exists, so an agent restart must not remove it.
fn crash_cases(point: Point) -> Vec<(&'static str, &'static str, bool)> {
    match point {
        Point::PluginAsks => vec![("tartan-cni", "ADD", false), ("tartan-cni", "DEL", true)],
        Point::PluginAnswered => vec![("tartan-cni", "ADD", true), ("tartan-cni", "DEL", false)],
        Point::AddTaken | Point::AddRecorded | Point::AddHost | Point::AddInside => {
            vec![("tartand", "ADD", false)]
        }
        Point::AddKept => vec![("tartand", "ADD", true)],
        // The agent does not save that it has shut a pod's link, because it has not answered the runtime yet.
        Point::DelTaken | Point::DelShut => vec![("tartand", "DEL", true)],
        Point::DelReleased | Point::DelAnswered => {
            vec![("tartand", "DEL", false)]
        }
    }
}

struct Stage<'a> {
    lab: &'a Lab,
    before: String,
    kept: Vec<String>,
    /// Addresses of the pods that keep running during the whole test.
    living: BTreeSet<String>,
}

impl Stage<'_> {
    fn kill_agent(&self) {
        self.lab.lab(&["fault", "add", "kill", "n1"]).ok();
    }

    fn start_agent(&self) {
        self.lab.lab(&["fault", "clear"]).ok();
    }

    /// Replaces the lab's agent with one that crashes at `point`.
    fn start_crashing_agent(&self, point: Point) -> Child {
        self.kill_agent();
        let mut agent = Command::new(programs().join("tartan"));
        agent.args(["lab", "--name", self.lab.name(), "node", "exec", "n1", "--"]);
        agent.arg(programs().join("tartand")).arg("--config").arg(self.lab.file("n1", "tartand.toml"));
        self.lab.identify("n1", &mut agent);
        agent.env(VARIABLE, point.name()).stderr(Stdio::piped());
        agent.spawn().expect("the agent starts")
    }

    /// Runs a CNI command during which the agent crashes, and then restarts the lab's agent. If `plugin_lives` is true, the
    /// plugin keeps running and retries with the restarted agent where it can.
    fn with_dying_agent(
        &self,
        point: Point,
        container: &Container,
        command: &str,
        plugin_lives: bool,
    ) -> Run {
        let agent = self.start_crashing_agent(point);
        let mut plugin = start_plugin(&mut container.command(command), &conf(container));
        assert_dies(agent, point);
        if !plugin_lives {
            plugin.kill().expect("the process has not been reaped");
        }
        self.start_agent();
        plugin.wait_with_output().expect("the plugin ends").into()
    }

    fn with_dying_plugin(&self, point: Point, container: &Container, command: &str) -> Run {
        let mut plugin = container.command(command);
        let (run, _) = run_plugin(plugin.env(VARIABLE, point.name()), &container.conf());
        assert_eq!(
            (run.code, run.stdout.as_str()),
            (-1, ""),
            "{}: the plugin must crash at this point",
            point.name()
        );
        run
    }

    fn clear(&self, container: &Container, next: Next, stays: bool) {
        match next {
            Next::Del => container.del(),
            Next::Gc => {
                container.renew();
                wait_until("the ended pod is collected", WAIT_TIMEOUT, || {
                    run_plugin(&mut container.command("GC"), &conf(container)).0.ok();
                    kept_endpoints(self.lab) == self.kept
                });
            }
            Next::Restart => {
                self.kill_agent();
                self.start_agent();
                if stays {
                    let key = format!("endpoint/{}/eth0", container.id());
                    assert!(kept_endpoints(self.lab).contains(&key));
                    container.del();
                }
            }
        }
    }

    #[track_caller]
    fn assert_nothing_left(&self, container: &Container) {
        assert_state_restored(self.lab, &self.before);
        wait_until("the endpoint is removed from the saved state", WAIT_TIMEOUT, || {
            kept_endpoints(self.lab) == self.kept
        });
        let inside = container.ip("-o link");
        assert_eq!(inside.lines().count(), 1, "the pod has more than its loopback: {inside}");
    }

    /// Asserts that the container can be added again, and that it gets addresses that no other pod uses.
    #[track_caller]
    fn assert_addable(&self, container: &Container) {
        let given = addresses(&container.add());
        assert!(
            given.iter().all(|address| !self.living.contains(address)),
            "address allocated twice: {given:?}"
        );
        container.del();
    }
}

/// Returns the plugin's configuration. It lists no valid attachments, so a GC removes the attachment of every ended pod.
fn conf(container: &Container) -> Value {
    let mut conf = container.conf();
    conf["cni.dev/valid-attachments"] = json!([]);
    conf
}

#[track_caller]
fn assert_dies(mut agent: Child, point: Point) {
    let died = holds_within(WAIT_TIMEOUT, || agent.try_wait().expect("a child").is_some());
    if !died {
        agent.kill().expect("the process has not been reaped");
    }
    let end = agent.wait_with_output().expect("the agent exits");
    let log = String::from_utf8_lossy(&end.stderr);
    assert!(
        died && end.status.signal() == Some(Signal::SIGKILL as i32),
        "{}: the agent did not crash: {log}",
        point.name()
    );
}

#[test]
fn del_cleans_up_after_a_crash_at_any_point() {
    crash_at_every_point("routed", Next::Del);
}

#[test]
fn gc_cleans_up_after_a_crash_at_any_point() {
    crash_at_every_point("routed", Next::Gc);
}

#[test]
fn restart_cleans_up_routed_pods_after_a_crash_at_any_point() {
    crash_at_every_point("routed", Next::Restart);
}

/// DEL and GC treat bridged pods like routed ones. Only the kernel state that a restarted agent finds is different.
#[test]
fn restart_cleans_up_bridged_pods_after_a_crash_at_any_point() {
    crash_at_every_point("bridge", Next::Restart);
}

/// For each fault point, crashes the program that reaches it, runs `next`, and asserts that nothing is left over.
fn crash_at_every_point(attachment: &str, next: Next) {
    let set = format!("attachment={attachment}");
    let lab = Lab::up("t-fault", &["--nodes", "1", "--pods", "0", "--family", "dual", "--set", &set]);
    // These pods use a different CNI network name, so that no GC removes them.
    let living: Vec<Container> = (0..2).map(|n| Container::make(&lab, "n1", n)).collect();
    let pods: Vec<Container> = living.iter().map(|one| one.beside("eth0", "default", "living")).collect();
    let given = pods.iter().flat_map(|pod| addresses(&pod.add())).collect();
    let stage = Stage { before: state(&lab), kept: kept_endpoints(&lab), living: given, lab: &lab };
    let deaths = Point::ALL
        .iter()
        .flat_map(|point| crash_cases(*point).into_iter().map(|crash_cases| (*point, crash_cases)));
    for (number, (point, (program, command, stays))) in (10..).zip(deaths) {
        println!("{} {command}", point.name());
        let container = Container::make(&lab, "n1", number);
        if command != "ADD" {
            container.add();
        }
        match program {
            "tartand" => drop(stage.with_dying_agent(point, &container, command, command == "ADD")),
            _ => drop(stage.with_dying_plugin(point, &container, command)),
        }
        stage.clear(&container, next, stays);
        stage.assert_nothing_left(&container);
        stage.assert_addable(&container);
    }
    assert!(pods[0].pings("eth0", pods_address(&stage, 1)), "the other pods still have traffic");
}

/// Returns the IPv4 address of the long-running pod with this index.
fn pods_address<'a>(stage: &'a Stage<'_>, number: usize) -> &'a str {
    let mut v4 = stage.living.iter().filter(|address| address.contains('.'));
    v4.nth(number).and_then(|address| address.split('/').next()).expect("an address")
}

#[test]
fn agent_crash_during_add_makes_the_runtime_retry() {
    let lab = Lab::up("t-fault", &["--nodes", "1", "--pods", "0"]);
    let stage = Stage { before: state(&lab), kept: Vec::new(), living: BTreeSet::new(), lab: &lab };
    let container = Container::make(&lab, "n1", 1);
    let run = stage.with_dying_agent(Point::AddHost, &container, "ADD", true);
    assert_eq!((run.code, run.json()["code"].as_u64()), (1, Some(11)), "{run:?}");
    // DEL is idempotent, so the plugin retries it with the restarted agent.
    container.del();
    container.add();
    let run = stage.with_dying_agent(Point::DelShut, &container, "DEL", true);
    assert_eq!((run.code, run.stdout.as_str()), (0, ""), "{run:?}");
    stage.assert_nothing_left(&container);
}
