//! `cargo xtask test`: runs all CI steps in a fixed order.

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};

use crate::crates::Crates;
use crate::stop::Stop;
use crate::testing::{self, Conditions, Filter, Golden, Part, Settings, Tally};
use crate::{debian, deny, envoy, kernels, kubernetes, machine, releases, run, tidy, web, workflows};

const EXAMPLES: &str = "\
Examples:
  cargo xtask test                              the lints and the default tests
  cargo xtask test --all                        the lints and all tests; avoidable skips fail (root)
  cargo xtask test host_port                    the tests whose name contains host_port
  cargo xtask test host_port --repeat 10        ten times each, to find a race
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
    /// Run all tests. Fill every cache first, and fail on a skipped test unless the kernel lacks a feature that it needs.
    #[arg(long)]
    all: bool,
    /// With --only or a filter, select only among the tests of the default run.
    #[arg(long, conflicts_with = "all")]
    quick: bool,
    /// Fail on skipped tests as --all does, unless this process cannot create network namespaces.
    #[arg(long)]
    strict: bool,
    /// Run each test this many times. Every failure counts.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    repeat: u16,
    #[command(flatten)]
    filter: Filter,
    /// How many scenarios run at once; half as many mostly idle ones run in addition [default: the number of cores plus 2].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    labs: Option<u16>,
}

impl Options {
    /// Returns true if no option selects steps or tests.
    fn is_whole(&self) -> bool {
        self.only.is_empty() && self.filter.is_empty()
    }

    /// Returns true if the tests outside the `quick` lists are left out.
    fn is_quick(&self) -> bool {
        self.quick || self.is_whole() && !self.all
    }

    /// Returns the arguments that run one step again under the same conditions.
    fn rerun_arguments(&self, step: Step) -> String {
        let mut arguments = format!("--only {}", step.name());
        for (flag, is_set) in
            [(" --all", self.all), (" --quick", self.is_quick()), (" --strict", self.strict)]
        {
            if is_set {
                arguments += flag;
            }
        }
        arguments
    }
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
/// Fails if `--all` lacks privileges. A failed step is not an error: it is printed, and results in exit code 1.
pub(crate) fn run(root: &Path, options: &Options) -> Result<ExitCode> {
    if options.list {
        list();
        return Ok(ExitCode::SUCCESS);
    }
    let steps = chosen(options);
    if steps.contains(&Step::Caches) {
        machine::require_root("`cargo xtask test --all`")?;
    }
    machine::ensure_home(root)?;
    let obstacle = machine::why_not_root();
    if let Some(obstacle) = &obstacle {
        println!("Tests that configure the kernel will be skipped: {obstacle}");
    }
    let stop = Stop::on_signals()?;
    let cores = std::thread::available_parallelism()?.get();
    let labs = options.labs.map_or(cores + EXTRA_CONCURRENT_TESTS, usize::from);
    let run = Run {
        root,
        stop,
        cores,
        labs,
        forbids_skips: options.all || options.strict && machine::why_no_namespace().is_none(),
        conditions: Conditions { is_quick: options.is_quick(), obstacle },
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
            Step::Packages => "install missing Debian packages, rustfmt and clippy",
            Step::Format => "cargo fmt --all --check",
            Step::Clippy => "cargo clippy --workspace --all-targets -- -D warnings",
            Step::Tidy => "lints for the workspace (cargo xtask tidy)",
            Step::Deny => "cargo deny check bans licenses sources",
            Step::Web => "tsc --strict --checkJs and ESLint on the page of `tartan ui`",
            Step::Workflows => "actionlint on the GitHub workflow",
            Step::Caches => {
                "with --all: the previous release, Debian's kernels and runtimes, Envoy and Kubernetes (root)"
            }
            Step::Build => "cargo build --workspace --bins --tests",
            Step::Unit => "the tests of all packages but tartan-scenarios and tartan-kubernetes",
            Step::Scenarios => "the tests of tartan-scenarios: labs in network namespaces (root)",
            Step::Kubernetes => "the tests of tartan-kubernetes: real kubelets and container runtimes (root)",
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
    forbids_skips: bool,
    conditions: Conditions,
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
                "FAILED in step `{}`: {error:#}\n  again: cargo xtask test {}",
                step.name(),
                self.options.rerun_arguments(step)
            ));
            // Stop if later steps depend on the failed step, or if a signal has arrived.
            if matches!(step, Step::Packages | Step::Build | Step::Caches) || self.stop.is_requested() {
                break;
            }
        }
        if failures.is_empty() && !self.options.filter.names.is_empty() && self.tally == Tally::default() {
            failures.push("FAILED: no test matches the filter".into());
        }
        if let Err(error) = self.report_times() {
            println!("warning: {error:#}");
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

    fn report_times(&mut self) -> Result<()> {
        self.tally.times.report(&machine::target_directory(self.root)?.join("test-times.tsv"))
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
            Step::Packages => self.packages(),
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
            Step::Web => self.web(),
            Step::Build => self.build(),
            Step::Unit => self.tests(Part::Unit, self.cores + EXTRA_CONCURRENT_TESTS),
            Step::Workflows => self.workflows(),
            Step::Caches => fill_caches(self.root),
            Step::Scenarios => self.tests(Part::Scenarios, self.labs),
            // Tests without kubelets are mostly idle, but starting an API server occupies a core.
            Step::Kubernetes => self.tests(Part::Kubernetes, self.cores + 1),
        }
    }

    /// Installs what this run needs. Only the packages for the build are indispensable.
    fn packages(&mut self) -> Result<()> {
        let mut packages = [debian::TO_BUILD, debian::TO_TEST].concat();
        if self.conditions.obstacle.is_none() {
            packages.extend(debian::FOR_LABS);
        }
        if self.options.all {
            packages.extend(debian::FOR_ALL_TESTS);
        }
        if self.options.is_whole() && !web::has_npm(self.root) {
            packages.extend(web::PACKAGES);
        }
        if let Err(error) = debian::ensure(&packages) {
            if self.forbids_skips || debian::lacks(debian::TO_BUILD) {
                return Err(error);
            }
            println!("{error:#}\nThe tests that need these packages will be skipped.");
            if self.conditions.obstacle.is_none()
                && debian::lacks(&[debian::TO_TEST, debian::FOR_LABS].concat())
            {
                self.conditions.obstacle =
                    Some("Debian packages are missing: cargo xtask test --only packages".into());
            }
        }
        for (verb, component) in [("fmt", "rustfmt"), ("clippy", "clippy")] {
            if !run::works(&mut run::cargo(self.root, &[verb, "--version"])) {
                run::shown(&mut run::command("rustup", self.root, &["component", "add", component]))
                    .with_context(|| format!("`cargo {verb}` is missing; install {component}"))?;
            }
        }
        Ok(())
    }

    fn web(&mut self) -> Result<()> {
        // In a whole run, the first step has tried this already.
        if !self.options.is_whole() && !web::has_npm(self.root) {
            debian::ensure(web::PACKAGES)?;
        }
        if !web::has_npm(self.root) {
            return self.skip("the web page is not checked, because npm is not in PATH");
        }
        web::run(self.root)
    }

    fn workflows(&mut self) -> Result<()> {
        if !workflows::check(self.root)? {
            return self
                .skip("the workflow is not checked, because neither actionlint nor micromamba is in PATH");
        }
        Ok(())
    }

    fn skip(&mut self, reason: &str) -> Result<()> {
        ensure!(!self.forbids_skips, "{reason}");
        self.tally.skip(reason);
        Ok(())
    }

    /// Tolerates a failed installation, because most of the selected tests probably do not need it.
    fn optional(&self, installed: Result<()>) -> Result<()> {
        if let Err(error) = &installed
            && !self.forbids_skips
        {
            println!("warning: {error:#}\nThe tests that need this will fail or be skipped.");
            return Ok(());
        }
        installed
    }

    /// Builds programs and tests with one cargo command, which keeps all cores busy while a large crate is parsed or a program
    /// is linked. A full run then saves the compiled dependencies to the cache, so that they are kept even if a test fails.
    fn build(&mut self) -> Result<()> {
        let targets = ["--workspace", "--bins", "--tests"];
        if self.options.is_whole() && self.crates.is_first_build() {
            self.is_linted = self.crates.build_and_lint(&targets)?;
        } else {
            self.crates.build("build", &targets)?;
        }
        if self.options.is_whole() {
            self.crates.keep();
        }
        Ok(())
    }

    fn tests(&mut self, part: Part, at_once: usize) -> Result<()> {
        let tests = testing::select(self.root, part, &self.options.filter, &self.conditions)?;
        let has_tests = tests.running().next().is_some();
        if tests.exceeds_default_run {
            self.optional(debian::ensure_all())?;
        }
        if part == Part::Scenarios && has_tests {
            // `cargo test --test FILE` does not build the programs of other packages.
            if !self.options.filter.files.is_empty() {
                self.build()?;
            }
            if tests.exceeds_default_run {
                self.optional(envoy::run(self.root))?;
            }
        }
        let settings = Settings {
            repeat: self.options.repeat.into(),
            forbids_skips: self.forbids_skips,
            at_once,
            golden: Golden::Check,
        };
        let mut run = || testing::run(self.root, &tests, &settings, &self.stop, &mut self.tally);
        if part == Part::Kubernetes && has_tests {
            return kubernetes::with_cluster(self.root, &tests, run);
        }
        run()
    }
}

/// Fills all test caches. Downloads come first, because they are more likely to fail than the long builds.
fn fill_caches(root: &Path) -> Result<()> {
    envoy::run(root)?;
    kubernetes::fetch(root)?;
    kernels::run(root)?;
    releases::run(root)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(arguments: &str) -> Options {
        let command = Options::augment_args(clap::Command::new("test").no_binary_name(true));
        let matches = command.get_matches_from(arguments.split_whitespace());
        clap::FromArgMatches::from_arg_matches(&matches).unwrap()
    }

    fn steps(arguments: &str) -> Vec<Step> {
        chosen(&options(arguments))
    }

    #[test]
    fn a_failed_step_is_rerun_with_the_same_tests() {
        for (arguments, is_quick) in
            [("", true), ("--strict", true), ("--all", false), ("--only unit", false)]
        {
            let first = options(arguments);
            let again = options(&first.rerun_arguments(Step::Unit));
            assert_eq!(again.only, [Step::Unit]);
            assert_eq!((first.is_quick(), again.is_quick()), (is_quick, is_quick), "{arguments}");
            assert_eq!((again.all, again.strict), (first.all, first.strict), "{arguments}");
        }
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
