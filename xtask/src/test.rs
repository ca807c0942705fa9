//! `cargo xtask test`: runs all CI steps in a fixed order.

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use clap::{Args, ValueEnum};

use crate::crates::Crates;
use crate::stop::Stop;
use crate::testing::{self, Filter, Golden, Part, Selection, Tally};
use crate::{debian, deny, envoy, kernels, kubernetes, machine, releases, run, tidy, web, workflows};

const EXAMPLES: &str = "\
Examples:
  cargo xtask test                              everything, as CI does
  cargo xtask test --all                        the same after filling every cache; avoidable skips fail
  cargo xtask test host_port                    the tests whose name contains host_port
  cargo xtask test --changed                    the tests of the packages that you changed
  cargo xtask test --list                       the steps and what each one runs
  cargo xtask test --only clippy --only unit    two of them
  cargo xtask test --only scenarios --test cni  the scenarios of one file";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Run only this step (may be given several times; the order stays CI's).
    #[arg(long, value_name = "STEP")]
    only: Vec<Step>,
    /// List the steps without running them.
    #[arg(long)]
    list: bool,
    /// Fill every cache first, and fail on a skipped test unless the kernel lacks a feature that it needs.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    filter: Filter,
    /// How many scenarios run at once; half as many mostly idle ones run in addition [default: the number of cores plus 2].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    labs: Option<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Step {
    Packages,
    Format,
    Tidy,
    Deny,
    Web,
    Workflows,
    Build,
    Clippy,
    Caches,
    Unit,
    Scenarios,
    Kubernetes,
}

/// How many tests run concurrently in addition to one per core. Most tests wait for servers and timeouts. The number is still
/// small, because starting an agent briefly occupies a core, and some tests expect other nodes to react within a second.
const EXTRA_CONCURRENT_TESTS: usize = 2;

/// Runs the selected steps. The last line of output gives the totals of all tests.
///
/// # Errors
/// Fails if a selected step needs root and the user is not root. A failed step is not an error: it is printed, and results in
/// exit code 1.
pub(crate) fn run(root: &Path, options: &Options) -> Result<ExitCode> {
    if options.list {
        list();
        return Ok(ExitCode::SUCCESS);
    }
    let steps = chosen(options);
    // With a filter, check privileges later: only the build shows whether the steps that need root have any matching tests.
    if options.filter.is_empty() {
        steps.iter().try_for_each(|step| step.check_privileges())?;
    }
    let stop = Stop::on_signals()?;
    let cores = std::thread::available_parallelism()?.get();
    let labs = options.labs.map_or(cores + EXTRA_CONCURRENT_TESTS, usize::from);
    let run = Run {
        root,
        stop,
        cores,
        labs,
        is_whole: options.only.is_empty() && options.filter.is_empty(),
        crates: Crates::restore(root)?,
        options,
        is_linted: false,
        tally: Tally::default(),
    };
    Ok(run.steps(&steps))
}

impl Step {
    /// Returns a description of the step for display.
    fn purpose(self) -> &'static str {
        match self {
            Step::Packages => "install missing Debian packages, look for rustfmt and clippy",
            Step::Format => "cargo fmt --all --check",
            Step::Clippy => "cargo clippy --workspace --all-targets -- -D warnings",
            Step::Tidy => "lints for the workspace (cargo xtask tidy)",
            Step::Deny => "cargo deny check bans licenses sources",
            Step::Web => "tsc --strict --checkJs and ESLint on the page of `tartan ui`",
            Step::Workflows => "actionlint on the GitHub workflow",
            Step::Caches => {
                "with --all: earlier releases, Debian's kernels and runtimes, Envoy and Kubernetes (root)"
            }
            Step::Build => "cargo build --workspace --bins --tests",
            Step::Unit => "the tests of all packages but tartan-scenarios and tartan-kubernetes",
            Step::Scenarios => "the tests of tartan-scenarios: labs in network namespaces (root)",
            Step::Kubernetes => "the tests of tartan-kubernetes: real kubelets and container runtimes (root)",
        }
    }

    fn check_privileges(self) -> Result<()> {
        match self {
            Step::Caches | Step::Scenarios | Step::Kubernetes => {
                machine::require_root(&format!("the step `{}`", self.name()))
            }
            _ => Ok(()),
        }
    }

    fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

fn list() {
    for step in Step::value_variants() {
        println!("{:<10} {}", step.name(), step.purpose());
    }
}

/// Returns the steps to run. If there is a test filter but no `--only`, returns only the steps that build and run tests.
fn chosen(options: &Options) -> Vec<Step> {
    let wanted = |step: &Step| match step {
        Step::Caches if options.all => true,
        _ if !options.only.is_empty() => options.only.contains(step),
        Step::Caches => false,
        Step::Packages | Step::Build | Step::Unit | Step::Scenarios | Step::Kubernetes => true,
        _ => options.filter.is_empty(),
    };
    Step::value_variants().iter().copied().filter(wanted).collect()
}

/// The state of one run of `cargo xtask test`.
struct Run<'a> {
    root: &'a Path,
    stop: Stop,
    cores: usize,
    labs: usize,
    /// True if the run includes every step and every test.
    is_whole: bool,
    crates: Crates<'a>,
    options: &'a Options,
    /// True if the build step has already run clippy on every target without warnings.
    is_linted: bool,
    tally: Tally,
}

impl Run<'_> {
    fn steps(mut self, steps: &[Step]) -> ExitCode {
        let begin = Instant::now();
        let mut failures = Vec::new();
        for &step in steps {
            let Err(error) = self.timed(step) else { continue };
            failures.push(format!(
                "FAILED in step `{0}`: {error:#}\n  again: cargo xtask test --only {0}{1}",
                step.name(),
                if self.options.all { " --all" } else { "" }
            ));
            // Stop if later steps depend on the failed step, or if a signal has arrived.
            if matches!(step, Step::Packages | Step::Build | Step::Caches) || self.stop.is_requested() {
                break;
            }
        }
        if failures.is_empty() && !self.options.filter.names.is_empty() && self.tally == Tally::default() {
            failures.push("FAILED: no test matches the filter".into());
        }
        println!("\ntotal: {}", run::format_duration(begin.elapsed()));
        for failure in &failures {
            println!("{failure}");
            // A failed lint or build has no failed tests. Count at least one failure, so that the totals do not look like a
            // success.
            self.tally.failed = self.tally.failed.max(1);
        }
        println!("{}{}", self.tally.reasons(), self.tally);
        if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    fn timed(&mut self, step: Step) -> Result<()> {
        println!("\n=== {}: {}", step.name(), step.purpose());
        ensure!(!self.stop.is_requested(), "stopped by a signal");
        let begin = Instant::now();
        let result = self.step(step);
        let word = if result.is_ok() { "ok" } else { "FAILED" };
        println!("--- {}: {word} after {}", step.name(), run::format_duration(begin.elapsed()));
        result
    }

    fn step(&mut self, step: Step) -> Result<()> {
        match step {
            Step::Packages => packages(self.root),
            Step::Format => run::shown(&mut run::cargo(self.root, &["fmt", "--all", "--check"])),
            Step::Clippy if self.is_linted => {
                println!("clippy has checked every target during the build");
                Ok(())
            }
            Step::Clippy => {
                self.crates.build("clippy", &["--workspace", "--all-targets", "--", "-D", "warnings"])
            }
            Step::Tidy => tidy::run(self.root),
            Step::Deny => deny::run(self.root),
            Step::Web => web::run(self.root),
            Step::Build => self.build(),
            Step::Unit => self.tests(Part::Unit, self.cores + EXTRA_CONCURRENT_TESTS),
            Step::Workflows => self.workflows(),
            Step::Caches => step.check_privileges().and_then(|()| fill_caches(self.root)),
            Step::Scenarios => self.in_labs(step, Part::Scenarios),
            Step::Kubernetes => self.in_labs(step, Part::Kubernetes),
        }
    }

    /// Runs the scenarios or the Kubernetes tests, which need root and downloads. Does nothing if the filter selects none of
    /// them.
    fn in_labs(&mut self, step: Step, part: Part) -> Result<()> {
        let programs = testing::programs(self.root, part, &self.options.filter)?;
        if programs.is_empty() {
            return Ok(());
        }
        step.check_privileges()?;
        if part == Part::Scenarios {
            // `cargo test --test FILE` does not build the programs of other packages.
            if !self.options.filter.files.is_empty() {
                self.build()?;
            }
            envoy::run(self.root)?;
            return self.tests(part, self.labs);
        }
        // Tests without kubelets are mostly idle, but starting an API server occupies a core.
        let at_once = self.cores + 1;
        kubernetes::with_cluster(self.root, &programs, || self.tests(part, at_once))
    }

    fn workflows(&mut self) -> Result<()> {
        const MISSING: &str =
            "the workflow is not checked, because neither actionlint nor micromamba is in PATH";
        if !workflows::check(self.root)? {
            ensure!(!self.options.all, MISSING);
            self.tally.skip(MISSING);
        }
        Ok(())
    }

    /// Builds programs and tests with one cargo command, which keeps all cores busy while a large crate is parsed or a program
    /// is linked. A full run then saves the compiled dependencies to the cache, so that they are kept even if a test fails.
    fn build(&mut self) -> Result<()> {
        let targets = ["--workspace", "--bins", "--tests"];
        if self.is_whole && self.crates.is_first_build() {
            self.is_linted = self.crates.build_and_lint(&targets)?;
        } else {
            self.crates.build("build", &targets)?;
        }
        if self.is_whole {
            self.crates.keep();
        }
        Ok(())
    }

    fn tests(&mut self, part: Part, at_once: usize) -> Result<()> {
        let selection = Selection {
            part,
            filter: &self.options.filter,
            forbids_skips: self.options.all,
            at_once,
            golden: Golden::Check,
        };
        testing::run(self.root, &selection, &self.stop, &mut self.tally)
    }
}

/// Fills all test caches. Downloads come first, because they are more likely to fail than the long builds.
fn fill_caches(root: &Path) -> Result<()> {
    envoy::run(root)?;
    kubernetes::fetch(root)?;
    kernels::run(root)?;
    releases::run(root)
}

fn packages(root: &Path) -> Result<()> {
    debian::ensure(&[debian::TO_BUILD, debian::TO_TEST].concat())?;
    for component in ["fmt", "clippy"] {
        if !run::works(&mut run::cargo(root, &[component, "--version"])) {
            bail!("`cargo {component}` is missing: rustup component add rustfmt clippy");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(arguments: &str) -> Vec<Step> {
        let command = Options::augment_args(clap::Command::new("test").no_binary_name(true));
        let matches = command.get_matches_from(arguments.split_whitespace());
        chosen(&clap::FromArgMatches::from_arg_matches(&matches).unwrap())
    }

    #[test]
    fn steps_keep_the_order_of_ci() {
        assert_eq!(steps("--only unit --only format"), [Step::Format, Step::Unit]);
        assert_eq!(steps("--all"), Step::value_variants());
        assert_eq!(
            steps(""),
            Vec::from_iter(steps("--all").into_iter().filter(|step| *step != Step::Caches))
        );
        assert_eq!(
            steps("host_port"),
            [Step::Packages, Step::Build, Step::Unit, Step::Scenarios, Step::Kubernetes]
        );
    }

    #[test]
    fn step_names_match_the_command_line() {
        assert_eq!(Step::Scenarios.name(), "scenarios");
    }
}
