//! A test's handle to a lab. The lab is created with the real `tartan lab` command, and taken down when the test ends, even if
//! it fails.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use tartan_kernel::netns;

use crate::{Lock, interrupt, lock};

/// The environment variable that sets `spec.fastPath` in every lab, so that `cargo xtask soak` can repeat tests without the
/// flow cache.
const FAST_PATH: &str = "LAB_FAST_PATH";

/// The exit code and output of a finished program.
#[derive(Debug)]
pub struct Run {
    /// The exit code, or -1 if a signal killed the program.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Run {
    /// Parses the standard output as JSON. Panics if it is not valid JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("no JSON ({error}): {self:?}"))
    }

    /// Asserts that the exit code is 0, and returns `self`.
    #[track_caller]
    pub fn ok(self) -> Run {
        assert_eq!(self.code, 0, "{self:?}");
        self
    }
}

impl From<Output> for Run {
    fn from(output: Output) -> Run {
        Run {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

/// Returns the directory of the programs under test: `$TARTAN_PROGRAMS`, or the output directory of this build.
pub fn programs() -> PathBuf {
    if let Some(programs) = std::env::var_os("TARTAN_PROGRAMS") {
        return programs.into();
    }
    let test = std::env::current_exe().expect("this program has a path");
    test.ancestors().nth(5).expect("tests are in target/PROFILE/build/PACKAGE/HASH/out").to_path_buf()
}

/// Runs one of Tartan's programs, and waits until it exits.
pub fn run<S: AsRef<OsStr>>(program: &str, args: impl IntoIterator<Item = S>) -> Run {
    run_command(Command::new(programs().join(program)).args(args))
}

/// Runs a command, and waits until it exits.
pub fn run_command(command: &mut Command) -> Run {
    let _cleanup_guard = interrupt::defer_cleanup();
    let output = command.stdin(Stdio::null()).output();
    let output = output.unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
    output.into()
}

/// A running lab: a cluster of network namespaces on this machine.
pub struct Lab {
    name: String,
    /// The directory with the `tartan` binary that manages this lab.
    programs: PathBuf,
    held: Option<Lock>,
    /// True if other code owns the lab, so that dropping this value does not take it down.
    is_borrowed: bool,
}

impl Lab {
    /// Takes the machine-wide network lock, and brings up a lab whose name starts with `name`.
    #[track_caller]
    pub fn up(name: &str, args: &[&str]) -> Lab {
        let lock = lock();
        let mut lab = Lab::beside(name, args);
        lab.held = Some(lock);
        lab
    }

    /// Brings up a lab for a test that already holds the network lock. The lab's name is `name` followed by the process ID, so
    /// that it is unique and `cargo xtask test` can clean up the lab if the test is killed.
    #[track_caller]
    pub fn beside(name: &str, args: &[&str]) -> Lab {
        Lab::by(&programs(), name, args)
    }

    /// Brings up a lab like [`Lab::beside`], using the binaries in the directory `programs`.
    #[track_caller]
    pub fn by(programs: &Path, name: &str, args: &[&str]) -> Lab {
        Lab::named(programs, &format!("{name}-{}", std::process::id()), args)
    }

    /// Brings up a lab with exactly this name, for a test that already holds the network lock. Replaces any such lab left by a
    /// killed test.
    #[track_caller]
    pub fn named(programs: &Path, name: &str, args: &[&str]) -> Lab {
        interrupt::take_down_on_signal(name);
        let lab = Lab { name: name.into(), programs: programs.into(), held: None, is_borrowed: false };
        lab.lab(&["down"]).ok();
        let fast_path = std::env::var(FAST_PATH).map(|value| format!("fastPath={value}"));
        let setting = fast_path.iter().flat_map(|setting| ["--set", setting]).collect::<Vec<_>>();
        lab.lab(&[&["up"], args, &setting].concat()).ok();
        lab
    }

    /// Returns a handle to an existing lab. The caller remains responsible for taking the lab down.
    pub fn borrowed(name: &str) -> Lab {
        Lab { name: name.into(), programs: programs(), held: None, is_borrowed: true }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the directory of the programs that run this lab.
    pub fn programs(&self) -> &Path {
        &self.programs
    }

    /// Runs `tartan lab` with these arguments on this lab.
    pub fn lab(&self, args: &[&str]) -> Run {
        let run = self.tartan(["lab", "--name", &self.name].iter().chain(args));
        if matches!(args, ["up", ..] | ["pod", "add", ..]) {
            crate::guards::note_new_pod();
        }
        run
    }

    /// Runs a `tartan` subcommand against a node's agent.
    pub fn verb(&self, node: &str, args: &[&str]) -> Run {
        self.tartan(["--lab", &self.name, "--node", node].iter().chain(args))
    }

    /// Runs a `tartan` subcommand that queries the agents of all nodes, such as `flows`.
    pub fn verb_for_all_nodes(&self, args: &[&str]) -> Run {
        self.tartan(["--lab", &self.name].iter().chain(args))
    }

    fn tartan<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Run {
        run_command(Command::new(self.programs.join("tartan")).args(args))
    }

    /// Runs a `tartan` subcommand against a node's agent, and returns its JSON output. Panics on failure.
    #[track_caller]
    pub fn ask(&self, node: &str, args: &[&str]) -> Value {
        self.verb(node, &[args, &["-o", "json"]].concat()).ok().json()
    }

    /// Returns the status of a node, healthy or not. Use this while waiting for a change: [`Lab::ask`] also
    /// requires that the node is healthy at every moment of the wait.
    #[track_caller]
    pub fn status(&self, node: &str) -> Value {
        self.verb(node, &["status", "-o", "json"]).json()
    }

    /// Runs a command on a node and returns its output. Panics on failure.
    #[track_caller]
    pub fn on_node(&self, node: &str, command: &[&str]) -> String {
        self.lab(&[&["node", "exec", node, "--"], command].concat()).ok().stdout
    }

    /// Runs a command in a pod and returns its output. Panics on failure.
    #[track_caller]
    pub fn in_pod(&self, pod: &str, command: &[&str]) -> String {
        self.lab(&[&["exec", pod, "--"], command].concat()).ok().stdout
    }

    /// Returns the addresses of a pod, given as `namespace/name`.
    #[track_caller]
    pub fn addresses(&self, pod: &str) -> Vec<std::net::IpAddr> {
        let status = self.lab(&["status", "-o", "json"]).ok().json();
        let pods = status["pods"].as_array().expect("a list of pods").clone();
        let pod =
            pods.iter().find(|row| row["name"] == pod).unwrap_or_else(|| panic!("no {pod} in {status}"));
        let texts = pod["addresses"].as_array().expect("a list of addresses").clone();
        texts.iter().map(|text| text.as_str().expect("text").parse().expect("an address")).collect()
    }

    /// Asserts that the lab has `pods` pods, and that each reaches every pod, including itself.
    #[track_caller]
    pub fn assert_full(&self, pods: usize, args: &[&str]) {
        let matrix = self.lab(&[&["matrix", "-o", "json"], args].concat());
        let rows = matrix.json();
        let rows = rows.as_object().expect("an object of rows");
        assert_eq!(rows.len(), pods, "{matrix:?}");
        for (from, row) in rows {
            let row = row.as_object().expect("an object of answers");
            assert_eq!(row.len(), pods, "row of {from}: {matrix:?}");
            for (to, reached) in row {
                assert_eq!(*reached, Value::Bool(true), "{from} does not reach {to} {args:?}");
            }
        }
        assert_eq!(matrix.code, 0);
    }

    /// Waits until every pod reaches every pod. Returns how long that took, or `None` on timeout.
    pub fn full_within(&self, patience: Duration) -> Option<Duration> {
        let start = Instant::now();
        while start.elapsed() < patience {
            let matrix = self.lab(&["matrix", "-o", "json"]);
            if matrix.code == 0 && start.elapsed() < patience {
                return Some(start.elapsed());
            }
        }
        None
    }

    /// Asserts that the pairs of pods in `cut` cannot reach each other in either direction, and that all other pairs can.
    #[track_caller]
    pub fn assert_cut(&self, cut: &[(&str, &str)], args: &[&str]) {
        let matrix = self.lab(&[&["matrix", "-o", "json"], args].concat());
        let rows = matrix.json();
        for (from, row) in rows.as_object().expect("an object of rows") {
            for (to, reached) in row.as_object().expect("an object of answers") {
                let is_cut = cut.iter().any(|(a, b)| {
                    [(a, b), (b, a)].iter().any(|(a, b)| from.ends_with(**a) && to.ends_with(**b))
                });
                assert_eq!(*reached, Value::Bool(!is_cut), "{from} to {to} {args:?}: {matrix:?}");
            }
        }
        assert_eq!(matrix.code, i32::from(!cut.is_empty()));
    }

    /// Returns the path of a file in a node's directory.
    pub fn file(&self, node: &str, name: &str) -> PathBuf {
        PathBuf::from("/run/tartan-lab").join(&self.name).join(node).join(name)
    }

    /// Returns the process ID of a node's agent.
    pub fn agent(&self, node: &str) -> i32 {
        let text = std::fs::read_to_string(self.file(node, "tartand.pid")).expect("a pid file");
        text.trim().parse().expect("a pid")
    }

    /// Returns the path of the network namespace of a node or pod, such as `n1` or `default_p1`.
    pub fn netns(&self, place: &str) -> PathBuf {
        Path::new(netns::DIRECTORY).join(self.netns_name(place))
    }

    /// Returns the name under which `ip netns` lists the network namespace of a node or pod.
    pub fn netns_name(&self, place: &str) -> String {
        format!("tartan-{}_{place}", self.name)
    }

    /// Takes the lab down. Panics on failure.
    #[track_caller]
    pub fn down(self) {
        self.lab(&["down"]).ok();
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if self.is_borrowed {
            return;
        }
        if std::thread::panicking() {
            for (node, log) in logs(&self.name) {
                eprintln!("--- the end of the log of {node}:\n{log}");
            }
        }
        let down = self.lab(&["down"]);
        if down.code != 0 {
            eprintln!("cannot take the lab down: {down:?}");
        }
    }
}

/// Returns each node's name and the last lines of its agent's log.
fn logs(lab: &str) -> Vec<(String, String)> {
    let nodes = std::fs::read_dir(format!("/run/tartan-lab/{lab}")).into_iter().flatten().flatten();
    nodes
        .filter_map(|node| {
            let log = std::fs::read_to_string(node.path().join("tartand.log")).ok()?;
            let lines: Vec<&str> = log.lines().collect();
            let end = lines[lines.len().saturating_sub(15)..].join("\n");
            Some((node.file_name().to_string_lossy().into_owned(), end))
        })
        .collect()
}
