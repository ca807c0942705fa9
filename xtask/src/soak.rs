//! `cargo xtask soak`: runs the long tests, and records their results with a description of the machine.

mod rows;

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::stop::Stop;
use crate::testing::SKIPPED;
use crate::{debian, machine, run};
use rows::Row;

const EXAMPLES: &str = "\
Examples:
  cargo xtask soak                             all rows: more than an hour
  cargo xtask soak --only sets --only sleeve   two rows, with the same build as `cargo xtask test`
  cargo xtask soak --only kills                a row that measures time, so it needs a release build";

/// The file that receives the results of a complete run, relative to the workspace. `bench/SOAK.md` summarizes it.
const OUTPUT: &str = "target/soak.md";
/// The marker that a test prints before a row for the results table. It may appear anywhere in a line.
const ROW_MARKER: &str = "SOAK-ROW ";
const HEADER: &str = "| what | figure | aim | took |\n|---|---|---|---|\n";
/// The environment variable that makes tests assert Tartan's timing guarantees.
const PROMISED_TIMES: &str = "TARTAN_PROMISED_TIMES";
/// How often to check for a signal while tests run.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Run only this row (may be given several times); target/soak.md is then not written.
    #[arg(long, value_name = "NAME", value_parser = rows::names())]
    only: Vec<String>,
}

/// Runs the selected rows, continuing after a failure, and prints the results table. Also writes the table to a file if all
/// rows ran and passed.
///
/// # Errors
/// Fails if the user is not root, a row fails, or a signal stops the run. No lab is left running in any case.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    machine::require_root("`cargo xtask soak`")?;
    debian::ensure_all()?;
    let stop = Stop::on_signals()?;
    let (mut table, mut failed) = (HEADER.to_owned(), Vec::new());
    for row in rows::chosen(&options.only) {
        println!("\n=== {}: {}", row.name, row.what);
        let outcome = run_row(root, row, &stop, &mut table);
        if stop.is_requested() {
            break;
        }
        if let Err(error) = outcome {
            println!("error: {}: {error:#}", row.name);
            failed.push(row.name);
        }
    }
    println!("\n{table}");
    ensure!(!stop.is_requested(), "stopped by a signal");
    ensure!(
        failed.is_empty(),
        "some rows failed; to rerun them: cargo xtask soak --only {}",
        failed.join(" --only ")
    );
    if options.only.is_empty() { write(root, &table) } else { Ok(()) }
}

/// Builds what a row needs, runs the row's tests, and appends their results to `table`.
fn run_row(root: &Path, row: &Row, stop: &Stop, table: &mut String) -> Result<()> {
    // Build the whole workspace, as `cargo xtask test` does. For a single package, cargo would rebuild the dependencies with
    // different features.
    let cargo = |words: &[&str]| {
        let mut command = run::cargo(root, words);
        command.arg("--workspace").args(row.is_optimized.then_some("--release"));
        command
    };
    // Tests run the programs that were built with the same cargo profile, so build those first.
    run::shown(&mut cargo(&["build", "--bins", "--test", row.program]))?;
    (row.prepare)(root)?;
    let test = ["test", "--test", row.program];
    run::shown(cargo(&test).arg("--no-run"))?;
    let mut tests = cargo(&test);
    // Tests that CI does not run are marked `#[ignore]`, so include them.
    tests.args(["--", row.tests, "--include-ignored", "--test-threads=1", "--nocapture"]).envs(row.variable);
    tests.envs(row.is_timed.then_some((PROMISED_TIMES, "1")));
    let (mut output, start) = (TestOutput::default(), Instant::now());
    let ended = stream(&mut tests, stop, |line| output.see(line));
    let outcome = ended.and_then(|()| output.outcome.context("no test ran: check the row's test filter"));
    let took = start.elapsed();
    let figure = match &outcome {
        Ok(figure) => *figure,
        Err(_) if stop.is_requested() => "stopped",
        Err(_) => "FAILED",
    };
    println!("--- {}: {figure} after {}", row.name, run::format_duration(took));
    table.push_str(&output.rows);
    if output.rows.is_empty() || outcome.is_err() {
        table.push_str(&format!("| {} | {figure} | passed | {} s |\n", row.what, took.as_secs()));
    }
    outcome.map(drop)
}

/// Runs tests and forwards their output. If a signal arrives, sends SIGTERM to the tests and waits until they have removed
/// their labs.
fn stream(tests: &mut Command, stop: &Stop, see: impl FnMut(&str)) -> Result<()> {
    let (running, end) = channel::<()>();
    thread::scope(|scope| {
        let pass_signals_on = move |child: &Child| -> Result<()> {
            let group = Pid::from_raw(i32::try_from(child.id())?);
            scope.spawn(move || {
                while end.recv_timeout(SIGNAL_POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if stop.is_requested() {
                        // Use standard error, because the thread that forwards the tests' output holds the lock on standard
                        // output.
                        eprintln!("\nstopping; removing the lab first");
                        // Ignore the error: the tests may have just exited.
                        killpg(group, Signal::SIGTERM).ok();
                        break;
                    }
                }
            });
            Ok(())
        };
        // Use a separate process group, so that Ctrl-C reaches the tests only once, through this process.
        let outcome = run::streamed_with_start_hook(tests.process_group(0), pass_signals_on, see);
        drop(running);
        outcome
    })
}

/// The results parsed from the output of a row's tests.
#[derive(Default)]
struct TestOutput {
    rows: String,
    /// `passed` or `skipped`, or `None` if no test has finished yet.
    outcome: Option<&'static str>,
}

impl TestOutput {
    fn see(&mut self, line: &str) {
        if let Some((_, row)) = line.split_once(ROW_MARKER) {
            self.rows.push_str(row);
            self.rows.push('\n');
        } else if line.contains(SKIPPED) {
            self.outcome = Some("skipped");
        } else if line.starts_with("test result: ok. ") && !line.contains(" 0 passed") {
            self.outcome = self.outcome.or(Some("passed"));
        }
    }
}

fn write(root: &Path, table: &str) -> Result<()> {
    let machine = machine::described(root)?;
    let text = format!("# Endurance\n\nWritten by `cargo xtask soak`.\n\n{machine}\n{table}");
    std::fs::write(root.join(OUTPUT), text).with_context(|| format!("cannot write {OUTPUT}"))?;
    println!("written: {OUTPUT}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(lines: &[&str]) -> TestOutput {
        let mut output = TestOutput::default();
        lines.iter().for_each(|line| output.see(line));
        output
    }

    #[test]
    fn only_rows_are_kept() {
        let output = seen(&["noise", "test kills ... SOAK-ROW | a | 1 |", "ok", "SOAK-ROW | b | 2 |"]);
        assert_eq!(output.rows, "| a | 1 |\n| b | 2 |\n");
    }

    #[test]
    fn a_row_without_tests_has_no_outcome() {
        let (none, one) = ("test result: ok. 0 passed; 0 failed;", "test result: ok. 10 passed; 0 failed;");
        assert_eq!(seen(&[none]).outcome, None);
        assert_eq!(seen(&[none, one, none]).outcome, Some("passed"));
        assert_eq!(seen(&["test a ... SKIPPED: no kernel", "ok", one]).outcome, Some("skipped"));
    }

    #[test]
    fn error_for_an_unknown_name_lists_the_valid_names() {
        let parse = |names: &[&str]| {
            let flags = names.iter().flat_map(|name| ["--only", *name]);
            let words = ["soak"].into_iter().chain(flags);
            Options::augment_args(clap::Command::new("soak")).try_get_matches_from(words)
        };
        assert!(parse(&["pairs", "runtimes::storm"]).is_ok());
        let error = parse(&["pairs", "pair"]).unwrap_err().to_string();
        assert!(error.contains("pairs") && error.contains("runtimes::storm"), "{error}");
    }
}
