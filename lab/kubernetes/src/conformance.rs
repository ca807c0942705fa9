//! Runs Kubernetes' sig-network and ClusterNetworkPolicy suites on a new cluster.
//!
//! The Go module in `conformance/` links both suites into one program. Each test runs in a process of its own, on the lab's
//! outside host, which has no route beyond the lab.

mod images;
mod journal;
mod queue;
mod report;
mod runner;
mod settings;
mod skips;
mod suites;
mod testbed;

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use clap::{Args, value_parser};
use regex::Regex;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use tartan_netlab::error::Usage;

use crate::cache::Cache;
use crate::fetch;
use journal::{Attempt, Journal};
use report::Report;
use runner::Runner;
use settings::Settings;
use suites::Suites;
use testbed::Testbed;

/// The name under which a restart of an agent fails the run. The suites retry for minutes, and would not notice one.
const RESTART_CHECK: &str = "[Tartan] No agent restarts";
const AGENTS_LOG: &str = "agents.log";

/// The flags of `cargo xtask conformance`.
#[derive(Args)]
pub struct Flags {
    #[command(flatten)]
    settings: Settings,
    /// Select only the tests whose name matches
    #[arg(long, value_name = "REGEX")]
    focus: Option<Regex>,
    /// Do not repeat the tests that have passed with this build and these settings
    #[arg(long)]
    resume: bool,
    /// How many tests run at once
    #[arg(long, value_name = "N", default_value_t = 6, value_parser = value_parser!(u8).range(1..))]
    jobs: u8,
    /// List the selected tests and the reasons for skips, without starting a cluster
    #[arg(long)]
    list: bool,
    /// Leave the cluster running for inspection
    #[arg(long)]
    keep: bool,
    /// The directory of the Go module
    #[arg(long, hide = true)]
    module: PathBuf,
    /// The directory for the suites' programs and the results
    #[arg(long, hide = true)]
    output: PathBuf,
}

/// A selected test.
struct Test {
    name: String,
    skip_reason: Option<&'static str>,
}

/// Runs the selected tests, and writes the table of results.
///
/// # Errors
/// Fails if a test fails, if no test can run, if the cluster does not start, or if a signal interrupts the run.
pub fn run(flags: &Flags) -> Result<()> {
    let manifest = flags.settings.manifest()?;
    let suites = Suites::build(&flags.module, &flags.output.join("programs"))?;
    let mut tests = skips::mark(suites.tests(), &flags.settings)?;
    if let Some(focus) = &flags.focus {
        tests.retain(|test| focus.is_match(&test.name));
    }
    if flags.list {
        for test in &tests {
            println!("{}\t{}", test.name, test.skip_reason.unwrap_or_default());
        }
        return Ok(());
    }
    let runnable = tests.iter().filter(|test| test.skip_reason.is_none());
    let mut pending: Vec<&str> = runnable.map(|test| test.name.as_str()).collect();
    ensure!(!pending.is_empty(), Usage("--focus selects no test that can run; see --list".into()));

    let mut journal = Journal::open(&flags.output.join(flags.settings.run_id(&suites)?))?;
    if flags.resume {
        pending.retain(|name| !journal.has_passed(name));
    }
    println!("{} tests to run; the logs are in {}", pending.len(), journal.folder().display());
    if !pending.is_empty() {
        run_on_new_cluster(flags, &manifest, &suites, &pending, &mut journal)?;
    }
    if !journal.attempts(RESTART_CHECK).is_empty() {
        tests.push(Test { name: RESTART_CHECK.into(), skip_reason: None });
    }

    let mut command = format!("cargo xtask conformance {}", flags.settings);
    let mut path = journal.folder().join("results.md");
    if let Some(focus) = &flags.focus {
        command += &format!(" --focus '{focus}'");
        path.set_file_name("results-focus.md");
    }
    let report = Report::new(&tests, &journal);
    fs::write(&path, report.markdown(&format!("`{command}`\n\n{}", suites.description())))?;
    println!("\nThe table is in {}\n{}", path.display(), report.summary());
    ensure!(report.is_success(), "some tests failed");
    Ok(())
}

fn run_on_new_cluster(
    flags: &Flags,
    manifest: &str,
    suites: &Suites,
    tests: &[&str],
    journal: &mut Journal,
) -> Result<()> {
    let cache = Cache::of_user()?;
    fetch::fill(&cache)?;
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&stop))?;
    }
    let check_signals = || {
        ensure!(!stop.load(Ordering::Relaxed), "interrupted; to continue, repeat the command with --resume");
        Ok(())
    };
    println!("starting a cluster with {}", flags.settings);
    let testbed = Testbed::start(&flags.settings, &cache, journal.folder().join(AGENTS_LOG), flags.keep)?;
    check_signals()?;
    println!("importing the tests' images, and installing Tartan");
    testbed.prepare_nodes(suites)?;
    check_signals()?;
    testbed.install(manifest, flags.settings.requires_encryption())?;
    Runner::new(&testbed, suites, journal, &stop).run(tests, flags.jobs.into())?;
    let restarts = testbed.agent_restarts()?;
    if restarts > 0 {
        let failure = Some(format!("agents restarted {restarts} times"));
        journal.record(Attempt {
            test: RESTART_CHECK.into(),
            failure,
            seconds: 0,
            log: AGENTS_LOG.into(),
        })?;
    }
    check_signals()
}
