//! Long-running programs. They are identified by process name and network namespace, so that any process can find them later.

use std::fs::{self, OpenOptions};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tartan_kernel::netns;
use tartan_netlab::programs::spawn_in;
use tartan_netlab::{process, wire};

/// Number of bytes of a process name that the kernel keeps (proc_pid_comm(5)).
const NAME_BYTES: usize = 15;
/// Time that a process gets to exit before it is killed with SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of lines shown from the end of each log when startup fails.
const LOG_LINES: usize = 5;
/// Delay between checks of a condition that is expensive to check, for example because it starts a process.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A handle to a program in a network namespace. The program need not be running.
#[derive(Debug, Clone)]
pub(crate) struct Daemon {
    netns: String,
    name: String,
    log: PathBuf,
}

impl Daemon {
    /// Returns a handle to the program `name`, which logs to a file in `folder`.
    pub(crate) fn new(netns: String, folder: &Path, name: &str) -> Daemon {
        Daemon { netns, name: name.into(), log: folder.join(format!("{name}.log")) }
    }

    /// Starts the program with `command`, which may be a wrapper that runs the program.
    pub(crate) fn start(&self, command: &mut Command) -> Result<Child> {
        let log = OpenOptions::new().create(true).append(true).open(&self.log);
        let log = log.with_context(|| format!("cannot open {}", self.log.display()))?;
        command.current_dir("/").process_group(0);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        spawn_in(wire::open(&self.netns)?.as_fd(), command)
    }

    /// Returns the PIDs of the program's processes.
    pub(crate) fn processes(&self) -> Result<Vec<Pid>> {
        let name = self.name.get(..NAME_BYTES).unwrap_or(&self.name);
        let is_it = |pid: &Pid| {
            fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|found| found.trim_end() == name)
        };
        let netns = netns::id(wire::open(&self.netns)?.as_fd())?;
        Ok(netns::processes_in(&[netns]).into_iter().filter(is_it).collect())
    }

    /// Stops all of the program's processes with `signal`, and waits until they have exited.
    pub(crate) fn end(&self, signal: Signal) -> Result<()> {
        let netns = netns::id(wire::open(&self.netns)?.as_fd())?;
        for pid in self.processes()? {
            if !process::end(pid, netns, signal, STOP_TIMEOUT) {
                bail!("{} (process {pid}) did not exit, even after SIGKILL", self.name);
            }
        }
        Ok(())
    }

    /// Waits until `holds` returns true. On timeout, the error names the program's log file.
    pub(crate) fn wait(&self, what: &str, patience: Duration, holds: impl FnMut() -> bool) -> Result<()> {
        wait_until(what, patience, holds)
            .with_context(|| format!("{}: look at {}", self.name, self.log.display()))
    }
}

/// Waits until `holds` returns true. Pauses between checks, because they are expensive.
///
/// # Errors
/// Fails on timeout, with `what` as the description of the condition.
pub(crate) fn wait_until(what: &str, patience: Duration, mut holds: impl FnMut() -> bool) -> Result<()> {
    let holds_at_last = process::wait_until(patience, || {
        let holds = holds();
        if !holds {
            sleep(POLL_INTERVAL);
        }
        holds
    });
    if holds_at_last {
        Ok(())
    } else {
        bail!("timed out after {} s waiting until {what}", patience.as_secs())
    }
}

/// Returns the last lines of every log file in the subdirectories of the lab's directory.
pub(crate) fn ends_of_logs(lab: &Path) -> String {
    let places = fs::read_dir(lab).into_iter().flatten().flatten();
    let files = places.flat_map(|place| fs::read_dir(place.path()).into_iter().flatten().flatten());
    let paths = files.map(|file| file.path());
    let mut text = String::from("last lines of the logs:");
    for path in paths.filter(|path| path.extension().is_some_and(|kind| kind == "log")) {
        let log = fs::read(&path).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().rev().take(LOG_LINES).collect();
        text += &format!("\n--- {}", path.strip_prefix(lab).unwrap_or(&path).display());
        lines.iter().rev().for_each(|line| text += &format!("\n{line}"));
    }
    text
}
