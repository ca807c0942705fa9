//! The workspace's test runner. It runs several tests at once, each in its own process and with a time limit.

mod choice;
mod filter;
mod host;
mod leftovers;
mod needs;
mod process;
mod report;
mod runner;
mod suite;
mod times;

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};

use crate::lock::Lock;
use crate::stop::Stop;
pub(crate) use filter::Filter;
pub(crate) use needs::Conditions;
use process::Limits;
use report::Report;
pub(crate) use report::{SKIPPED, Tally};
use runner::Runner;
pub(crate) use suite::Split;
use suite::Suite;

/// The time limits for one test. Those that boot an emulated machine allow their steps up to 1,300 s.
const LIMITS: Limits = Limits { slow: Duration::from_secs(60), end: Duration::from_secs(1320) };

/// A group of the workspace's tests, by the environment that they need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Tests that need no lab.
    Unit,
    /// Tests that need a lab.
    Scenarios,
    /// Tests that need a Kubernetes cluster.
    Kubernetes,
}

impl Part {
    /// Returns the group that a package's tests belong to.
    fn of(package: &str) -> Part {
        match package {
            "tartan-scenarios" => Part::Scenarios,
            "tartan-kubernetes" => Part::Kubernetes,
            _ => Part::Unit,
        }
    }
}

/// How to run tests.
pub(crate) struct Settings {
    /// How often each test runs.
    pub(crate) repeat: usize,
    /// Whether a skipped test counts as failed, unless it was skipped because the kernel lacks a feature.
    pub(crate) forbids_skips: bool,
    /// How many tests run concurrently. This does not apply to tests that need exclusive use of the machine.
    pub(crate) at_once: usize,
    /// What insta does if a test's output differs from its snapshot.
    pub(crate) golden: Golden,
}

/// What insta does if a test's output differs from its snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Golden {
    /// The test fails and no file changes.
    Check,
    /// The snapshot is updated to the new output.
    Accept,
}

/// Builds the selected tests, and sorts out those that do not run.
///
/// # Errors
/// Fails if the build fails, or if a list in a Cargo.toml names no test.
pub(crate) fn select(root: &Path, part: Part, filter: &Filter, conditions: &Conditions) -> Result<Split> {
    Suite::build(root, part, filter)?.split(conditions)
}

/// Runs the tests and adds the result to `tally`.
///
/// # Errors
/// Fails if a test fails, or a signal stops the run.
pub(crate) fn run(
    root: &Path,
    tests: &Split,
    settings: &Settings,
    stop: &Stop,
    tally: &mut Tally,
) -> Result<()> {
    if tartan_privileges::is_privileged() {
        host::prepare(root);
    }
    let report =
        Report::new(tests.running().count() * settings.repeat + tests.skipped.len(), settings.forbids_skips);
    for (test, reason) in &tests.skipped {
        report.record_skip(test, reason);
    }
    tally.left_to_all += tests.left_to_all;
    let runner = Runner { root, limits: LIMITS, golden: settings.golden, stop, report: &report };
    let outcome = run_all(&runner, tests, settings);
    let result = report.finish();
    let failed = result.failed;
    let failures = result.failures.join("\n  ");
    tally.add(result);
    outcome?;
    match failed {
        0 => Ok(()),
        1 => bail!("1 test failed:\n  {failures}"),
        failed => bail!("{failed} tests failed:\n  {failures}"),
    }
}

/// Runs the tests that can share the machine. Then runs the exclusive tests one at a time, or in the groups that their
/// Cargo.toml defines.
fn run_all(runner: &Runner<'_>, tests: &Split, settings: &Settings) -> Result<()> {
    let busy = vec![tests.busy.as_slice(); settings.repeat].concat();
    let waiting = vec![tests.waiting.as_slice(); settings.repeat].concat();
    let alone = vec![tests.alone.as_slice(); settings.repeat].concat();
    if !(waiting.is_empty() && busy.is_empty()) {
        let _lock = Lock::shared(runner.stop)?;
        runner.run(&busy, &waiting, settings.at_once);
    }
    for tests in &alone {
        let _lock = Lock::alone(runner.stop)?;
        runner.run(tests, &[], tests.len());
    }
    if runner.stop.is_requested() {
        bail!("stopped by a signal");
    }
    Ok(())
}
