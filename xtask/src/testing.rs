//! Running the workspace's tests: a process for each, several at once, each with a time limit.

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

/// How long a test may take. The slowest one takes a quarter of it on two cores.
const LIMITS: Limits = Limits { slow: Duration::from_secs(60), end: Duration::from_secs(240) };

/// A part of the workspace's tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Those that need no lab.
    Unit,
    /// Those that need a lab.
    Scenarios,
    /// Those that need a cluster of Kubernetes.
    Kubernetes,
}

impl Part {
    /// The part that the tests of a package belong to.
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
    /// Makes a skipped test fail, unless the kernel forces the skip.
    pub(crate) forbids_skips: bool,
    /// How many tests run at once, apart from those that need the machine alone.
    pub(crate) at_once: usize,
    /// What insta does with a golden text that differs.
    pub(crate) golden: Golden,
}

/// What insta does with a golden text that differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Golden {
    /// The test fails and no file changes.
    Check,
    /// The new text is accepted.
    Accept,
}

/// Builds the selected tests, and returns the names of the programs that have any.
pub(crate) fn programs(root: &Path, part: Part, filter: &Filter) -> Result<BTreeSet<String>> {
    let Split { alone, waiting, busy } = Suite::build(root, part, filter)?.split()?;
    Ok(alone.into_iter().flatten().chain(waiting).chain(busy).map(|test| test.target).collect())
}

/// Builds the selected tests, runs all of them and adds the result to `tally`.
///
/// # Errors
/// When the build fails, a test fails, or a signal stops the run.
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

/// Runs the tests that share the machine, then the others one by one, or as their manifest has them together.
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

/// Makes `/run/netns` a mount point that stays, as any `ip netns add` does. Otherwise the first lab would mount it and the
/// last one unmount it, perhaps while another test creates a namespace there.
fn keep_namespace_folder(root: &Path) -> Result<()> {
    let name = format!("tartan-test-{}", std::process::id());
    for verb in ["add", "delete"] {
        start::captured(&mut start::command("ip", root, &["netns", verb, &name]))?;
    }
    Ok(())
}
