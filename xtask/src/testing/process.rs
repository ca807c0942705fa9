//! Runs a process in its own process group, with a time limit, and captures its output in a file.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;

use crate::stop::Stop;

/// How long a process may take to clean up after SIGTERM, before SIGKILL.
const SIGTERM_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Maximum interval between two checks of whether a process has exited.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of bytes that are kept from the end of a process's output.
const OUTPUT_BYTES: u64 = 256 << 10;

/// The result of running a process.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) cause: Cause,
    pub(crate) took: Duration,
    /// The last part of the process's standard output and standard error.
    pub(crate) output: String,
    /// The process ID. It appears in the names of any labs and namespaces that the process left behind.
    pub(crate) pid: u32,
}

/// Why a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The process exited without being stopped by the runner.
    Exit(ExitStatus),
    /// The process was killed because it reached its time limit.
    Limit,
    /// The process was killed because xtask received a termination signal.
    Stopped,
}

/// How long a process may run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The time after which the process is reported as slow.
    pub(crate) slow: Duration,
    /// The time after which the process is killed.
    pub(crate) end: Duration,
}

/// Runs a command until it exits or reaches its time limit, then kills the rest of its process group. Calls `slow` if the
/// command runs longer than `limits.slow`.
///
/// # Errors
/// Fails if the command cannot be started or waited for, or if its output cannot be read.
pub(crate) fn run(command: &mut Command, limits: Limits, stop: &Stop, slow: impl FnOnce()) -> Result<Ended> {
    // A virtual machine opens /dev/stdout again, with its own file offset. Only appending keeps its lines from being overwritten.
    let file = tempfile::Builder::new().append(true).tempfile();
    let mut output = file.context("cannot create a temporary file for a test's output")?.into_file();
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?).process_group(0);
    let start = Instant::now();
    let program = command.get_program().to_owned();
    let mut child = command.spawn().with_context(|| format!("cannot start {}", program.display()))?;
    let group = Pid::from_raw(i32::try_from(child.id())?);
    let mut interrupted = wait(group, limits.slow, stop)?;
    if interrupted == Some(Cause::Limit) {
        slow();
        interrupted = wait(group, limits.end.saturating_sub(limits.slow), stop)?;
    }
    if interrupted.is_some() {
        // Ignore the error: the process group may have just exited.
        killpg(group, Signal::SIGTERM).ok();
        wait(group, SIGTERM_GRACE_PERIOD, &Stop::default())?;
    }
    let took = start.elapsed();
    // The group leader has not been reaped yet, so its ID cannot have been reused by another process.
    killpg(group, Signal::SIGKILL).ok();
    let status = child.wait()?;
    Ok(Ended {
        cause: interrupted.unwrap_or(Cause::Exit(status)),
        took,
        output: last_part(&mut output)?,
        pid: child.id(),
    })
}

/// Waits for the process to exit, without reaping it. Returns `None` if it exited, or else the reason why the wait ended early.
fn wait(process: Pid, limit: Duration, stop: &Stop) -> Result<Option<Cause>> {
    let start = Instant::now();
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT | WaitPidFlag::WNOHANG;
    while waitid(Id::Pid(process), flags)? == WaitStatus::StillAlive {
        if stop.is_requested() {
            return Ok(Some(Cause::Stopped));
        }
        if start.elapsed() >= limit {
            return Ok(Some(Cause::Limit));
        }
        thread::sleep((start.elapsed() / 8).clamp(Duration::from_millis(1), MAX_POLL_INTERVAL));
    }
    Ok(None)
}

fn last_part(output: &mut File) -> Result<String> {
    let length = output.metadata()?.len();
    output.seek(SeekFrom::Start(length.saturating_sub(OUTPUT_BYTES)))?;
    let mut bytes = Vec::new();
    output.take(OUTPUT_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn shell(script: &str, end: Duration, stop: &Stop) -> Ended {
        run(Command::new("sh").args(["-c", script]), Limits { slow: end / 2, end }, stop, || ()).unwrap()
    }

    /// Waits until a process is a zombie or gone.
    #[track_caller]
    fn assert_ends(pid: &str) {
        let stat = || fs::read_to_string(format!("/proc/{pid}/stat"));
        let deadline = Instant::now() + LONG;
        while stat().is_ok_and(|stat| !stat.contains(") Z")) {
            assert!(Instant::now() < deadline, "process {pid} is still running");
            thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn output_and_exit_code_are_kept() {
        let ended = shell("echo one; echo two >&2; exit 3", LONG, &Stop::default());
        assert_eq!(ended.output, "one\ntwo\n");
        assert!(matches!(ended.cause, Cause::Exit(status) if status.code() == Some(3)));
    }

    #[test]
    fn a_hanging_process_is_killed_with_its_children() {
        let folder = tempfile::tempdir().unwrap();
        let child = folder.path().join("child");
        let script = "sleep 600 & echo $! >\"$0.new\"; mv \"$0.new\" \"$0\"; wait";
        let limits = Limits { slow: Duration::from_millis(1), end: Duration::from_millis(2) };
        // Delay the timeout until the shell has started its child, however long that takes.
        let wait_for_child = || {
            while !child.exists() {
                thread::sleep(Duration::from_millis(5));
            }
        };
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(&child);
        let ended = run(&mut command, limits, &Stop::default(), wait_for_child).unwrap();
        assert_eq!(ended.cause, Cause::Limit);
        assert_ends(fs::read_to_string(&child).unwrap().trim());
    }

    #[test]
    fn children_that_outlive_the_process_are_killed() {
        let ended = shell("sleep 600 >/dev/null 2>&1 & echo $!", LONG, &Stop::default());
        assert_ends(ended.output.trim());
    }

    #[test]
    fn a_slow_process_is_reported_while_it_runs() {
        let folder = tempfile::tempdir().unwrap();
        let report = folder.path().join("report");
        let limits = Limits { slow: Duration::from_millis(10), end: LONG };
        let mut command = Command::new("sh");
        // The shell exits only after the `slow` callback has created the file.
        command.args(["-c", "until [ -e \"$0\" ]; do sleep 0.01; done"]).arg(&report);
        let ended = run(&mut command, limits, &Stop::default(), || fs::write(&report, "").unwrap()).unwrap();
        assert!(matches!(ended.cause, Cause::Exit(status) if status.success()), "{ended:?}");
    }

    #[test]
    fn a_request_to_stop_ends_the_process() {
        let stop = Stop::default();
        stop.request();
        assert_eq!(shell("sleep 600", LONG, &stop).cause, Cause::Stopped);
    }
}
