//! The workspace's test runner. It runs several tests at once, each in its own process and with a time limit.

mod choice;
mod filter;
mod leftovers;
mod process;
mod report;
mod runner;
mod suite;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};

use crate::lock::Lock;
use crate::stop::Stop;
use crate::{machine, run as start};
pub(crate) use filter::Filter;
use process::Limits;
use report::Report;
pub(crate) use report::{SKIPPED, Tally};
use runner::Runner;
use suite::{Split, Suite};

/// The time limits for one test. On two cores, the slowest test takes a quarter of the `end` limit.
const LIMITS: Limits = Limits { slow: Duration::from_secs(60), end: Duration::from_secs(240) };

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

/// Which tests to run, and how.
pub(crate) struct Selection<'a> {
    pub(crate) part: Part,
    pub(crate) filter: &'a Filter,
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

/// Builds the selected tests, and returns the names of the test programs that contain at least one of them.
pub(crate) fn programs(root: &Path, part: Part, filter: &Filter) -> Result<BTreeSet<String>> {
    let Split { alone, waiting, busy } = Suite::build(root, part, filter)?.split()?;
    Ok(alone.into_iter().flatten().chain(waiting).chain(busy).map(|test| test.target).collect())
}

/// Builds the selected tests, runs all of them and adds the result to `tally`.
///
/// # Errors
/// Fails if the build fails, a test fails, or a signal stops the run.
pub(crate) fn run(root: &Path, selection: &Selection<'_>, stop: &Stop, tally: &mut Tally) -> Result<()> {
    let suite = Suite::build(root, selection.part, selection.filter)?;
    let tests = suite.split()?;
    if machine::is_root()? {
        keep_namespace_folder(root)?;
    }
    let report = Report::new(
        tests.alone.iter().chain([&tests.waiting, &tests.busy]).map(Vec::len).sum(),
        selection.forbids_skips,
    );
    let runner = Runner { root, limits: LIMITS, golden: selection.golden, stop, report: &report };
    let outcome = run_all(&runner, &tests, selection.at_once);
    let result = report.finish();
    let failed = result.failed;
    tally.add(result);
    outcome?;
    match failed {
        0 => Ok(()),
        1 => bail!("1 test failed"),
        failed => bail!("{failed} tests failed"),
    }
}

/// Runs the tests that can share the machine. Then runs the exclusive tests one at a time, or in the groups that their
/// Cargo.toml defines.
fn run_all(runner: &Runner<'_>, tests: &Split, at_once: usize) -> Result<()> {
    let Split { alone, waiting, busy } = tests;
    if !(waiting.is_empty() && busy.is_empty()) {
        let _lock = Lock::shared(runner.stop)?;
        runner.run(busy, waiting, at_once);
    }
    for tests in alone {
        let _lock = Lock::alone(runner.stop)?;
        runner.run(tests, &[], tests.len());
    }
    if runner.stop.is_requested() {
        bail!("stopped by a signal");
    }
    Ok(())
}

/// Makes `/run/netns` a permanent mount point, which is a side effect of `ip netns add`. Otherwise the first lab would mount it
/// and the last lab would unmount it, possibly while another test creates a namespace there.
fn keep_namespace_folder(root: &Path) -> Result<()> {
    let name = format!("tartan-test-{}", std::process::id());
    for verb in ["add", "delete"] {
        start::captured(&mut start::command("ip", root, &["netns", verb, &name]))?;
    }
    Ok(())
}
