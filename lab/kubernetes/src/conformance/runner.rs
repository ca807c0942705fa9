//! Runs tests, several at once, and records each result as soon as it is known.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::Deserialize;
use tempfile::NamedTempFile;

use super::journal::{Attempt, Journal};
use super::queue::Queue;
use super::suites::{Suites, is_cluster_policy};
use super::testbed::Testbed;

/// How long a test may clean up after its time limit, before it is killed.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Runner<'a> {
    testbed: &'a Testbed,
    suites: &'a Suites,
    journal: &'a mut Journal,
    stop: &'a AtomicBool,
}

/// The process of a test. Dropping it kills the process and its children.
struct Job<'a> {
    test: &'a str,
    child: Child,
    start: Instant,
    result: NamedTempFile,
    log: PathBuf,
}

/// The result that a test writes.
#[derive(Deserialize)]
struct Outcome {
    verdict: String,
    message: String,
}

impl<'a> Runner<'a> {
    pub(super) fn new(
        testbed: &'a Testbed,
        suites: &'a Suites,
        journal: &'a mut Journal,
        stop: &'a AtomicBool,
    ) -> Runner<'a> {
        Runner { testbed, suites, journal, stop }
    }

    /// Runs each test once. A signal ends the running tests, and leaves them without a result.
    pub(super) fn run(&mut self, tests: &[&'a str], at_once: usize) -> Result<()> {
        let begin = Instant::now();
        let mut queue = Queue::new(tests, at_once);
        let mut jobs = Vec::new();
        let mut finished = 0;
        while finished < tests.len() && !self.stop.load(Ordering::Relaxed) {
            if let Some(test) = queue.start_next() {
                jobs.push(self.start(test)?);
            }
            sleep(POLL_INTERVAL);
            for mut job in std::mem::take(&mut jobs) {
                let Some(attempt) = job.poll(self.testbed.test_timeout())? else {
                    jobs.push(job);
                    continue;
                };
                finished += 1;
                print!("[{finished}/{}, {} min] ", tests.len(), begin.elapsed().as_secs() / 60);
                self.record(attempt)?;
                queue.finish(job.test);
                if is_cluster_policy(job.test)
                    && !queue.has_cluster_policy_tests()
                    && let Err(error) = self.testbed.remove_policy_pods()
                {
                    eprintln!("warning: {error:#}");
                }
            }
        }
        Ok(())
    }

    fn start(&self, test: &'a str) -> Result<Job<'a>> {
        let number = self.suites.tests().partition_point(|name| name.as_str() <= test);
        let log = PathBuf::from(format!("test{number:03}-try{}.log", self.journal.attempts(test).len() + 1));
        let output = File::create(self.journal.folder().join(&log))?;
        let result = NamedTempFile::new()?;
        let mut command = self.suites.command(test, result.path(), self.testbed.test_timeout());
        command.process_group(0).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let child = self.testbed.spawn(&mut command)?;
        Ok(Job { test, child, start: Instant::now(), result, log })
    }

    fn record(&mut self, attempt: Attempt) -> Result<()> {
        if attempt.failure.is_some() {
            let log = self.journal.folder().join(&attempt.log);
            println!("FAILED in {} s: {}\n  see {}", attempt.seconds, attempt.test, log.display());
        } else {
            println!("passed in {} s: {}", attempt.seconds, attempt.test);
        }
        self.journal.record(attempt)
    }
}

impl Job<'_> {
    /// Returns the result, or `None` while the test runs within its time limit.
    fn poll(&mut self, timeout: Duration) -> Result<Option<Attempt>> {
        let elapsed = self.start.elapsed();
        let failure = match self.child.try_wait()? {
            Some(status) => failure(status, &fs::read(self.result.path())?),
            None if elapsed > timeout + CLEANUP_TIMEOUT => Some("timed out".into()),
            None => return Ok(None),
        };
        Ok(Some(Attempt {
            test: self.test.into(),
            failure,
            seconds: elapsed.as_secs(),
            log: self.log.clone(),
        }))
    }
}

impl Drop for Job<'_> {
    fn drop(&mut self) {
        // Once the process has been reaped, its ID may belong to another one.
        if let Ok(None) = self.child.try_wait() {
            killpg(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGKILL).ok();
            self.child.wait().ok();
        }
    }
}

/// Returns why a test failed. The exit status alone proves nothing, because it is also 0 if no test ran.
fn failure(status: ExitStatus, result: &[u8]) -> Option<String> {
    let Ok(Outcome { verdict, message }) = serde_json::from_slice(result) else {
        return Some(format!("the test gave no result ({status})"));
    };
    match verdict.as_str() {
        "passed" if status.success() => None,
        "passed" => Some(format!("the suite failed after the test ({status})")),
        "skipped" => Some(format!("skipped itself, but is not in the list of skips: {message}")),
        _ => Some(message),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn a_pass_needs_both_the_verdict_and_the_exit_status() {
        let passes = |status, verdict: &str| {
            let result = format!(r#"{{"verdict": "{verdict}", "message": ""}}"#);
            failure(ExitStatus::from_raw(status), result.as_bytes()).is_none()
        };
        assert!(passes(0, "passed"));
        assert!(!passes(9, "passed"));
        assert!(!passes(0, "skipped"));
        assert!(!passes(0, "failed"));
        assert!(failure(ExitStatus::from_raw(0), b"").is_some());
    }
}
