//! Runs tests from several threads, each test in its own process.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Result;

use super::Golden;
use super::leftovers;
use super::process::{self, Cause, Limits};
use super::report::Report;
use super::suite::Test;
use crate::stop::Stop;
use crate::{kubernetes, lock};

/// The settings and state that all tests of a run share.
pub(crate) struct Runner<'a> {
    pub(crate) root: &'a Path,
    pub(crate) limits: Limits,
    pub(crate) golden: Golden,
    pub(crate) stop: &'a Stop,
    pub(crate) report: &'a Report,
}

/// A queue of tests that several worker threads share.
struct Queue<'a> {
    tests: &'a [Test],
    next: AtomicUsize,
}

impl<'a> Queue<'a> {
    fn new(tests: &'a [Test]) -> Queue<'a> {
        Queue { tests, next: AtomicUsize::new(0) }
    }

    fn take(&self) -> Option<&'a Test> {
        self.tests.get(self.next.fetch_add(1, Ordering::Relaxed))
    }
}

impl Runner<'_> {
    /// Runs the tests in order on `at_once` threads. Another `at_once / 2` threads run only the `waiting` tests, which are
    /// mostly idle. Stops early if a signal arrives.
    pub(crate) fn run(&self, busy: &[Test], waiting: &[Test], at_once: usize) {
        let (busy, waiting) = (Queue::new(busy), Queue::new(waiting));
        let wait = || self.run_queue(&waiting);
        let work = || {
            self.run_queue(&busy);
            wait();
        };
        std::thread::scope(|scope| {
            for _ in 0..at_once {
                scope.spawn(work);
            }
            for _ in 0..at_once / 2 {
                scope.spawn(wait);
            }
        });
    }

    /// Runs tests from the queue until it is empty or a signal arrives.
    fn run_queue(&self, queue: &Queue<'_>) {
        while let Some(test) = queue.take() {
            if self.stop.is_requested() {
                return;
            }
            if let Err(error) = self.run_one(test) {
                self.report.record_error(test, &error);
            }
        }
    }

    fn run_one(&self, test: &Test) -> Result<()> {
        let mut command = test.command();
        command
            .env(lock::LOCK_HELD_VARIABLE, "1")
            .env("TARTAN_LAB_PATIENCE", "2")
            .env("INSTA_WORKSPACE_ROOT", self.root);
        command.env(kubernetes::SHARED_CLUSTER_VARIABLE, kubernetes::shared_name());
        command.env("INSTA_UPDATE", if self.golden == Golden::Accept { "always" } else { "no" });
        let slow = || self.report.note(&format!("{} is slow", test.full_name()));
        let ended = process::run(&mut command, self.limits, self.stop, slow)?;
        self.report.record(test, &ended);
        // A test that exits normally cleans up after itself, even if it fails.
        let cleaned_up = matches!(ended.cause, Cause::Exit(status) if status.code().is_some());
        if !cleaned_up && let Err(error) = leftovers::remove(self.root, ended.pid) {
            self.report.note(&format!("cannot clean up after {}: {error:#}", test.full_name()));
        }
        Ok(())
    }
}
