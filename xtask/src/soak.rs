//! `cargo xtask soak`: run what takes minutes, and keep its figures beside the machine's description.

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
  cargo xtask soak --only sets --only sleeve   two rows, by the test programs of `cargo xtask test`
  cargo xtask soak --only kills                a row with times: first everything is built for release";

/// Where the table of a complete run goes, below the workspace. `bench/SOAK.md` summarizes it.
const OUTPUT: &str = "target/soak.md";
/// Begins a row that a test prints, wherever it stands in a line.
const MARK: &str = "SOAK-ROW ";
const HEADER: &str = "| what | figure | aim | took |\n|---|---|---|---|\n";
/// Has tests assert the times that Tartan promises.
const PROMISED_TIMES: &str = "TARTAN_PROMISED_TIMES";
/// How often a run looks for a signal.
const LOOK: Duration = Duration::from_millis(100);

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Run only this row (may be given several times); target/soak.md is then not written.
    #[arg(long, value_name = "NAME", value_parser = rows::names())]
    only: Vec<String>,
}

/// Runs the chosen rows, also after one has failed, and shows their table. Writes it when all rows were run and passed.
///
/// # Errors
/// When we are not root, a row fails, or a signal stops the run; no lab is left in any case.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    machine::require_root("`cargo xtask soak`")?;
    debian::ensure(&[debian::TO_BUILD, debian::TO_TEST].concat())?;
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
    ensure!(failed.is_empty(), "rows failed; again: cargo xtask soak --only {}", failed.join(" --only "));
    if options.only.is_empty() { write(root, &table) } else { Ok(()) }
}

/// Builds what a row needs, runs its tests, and adds its lines to the table.
fn run_row(root: &Path, row: &Row, stop: &Stop, table: &mut String) -> Result<()> {
    // The whole workspace, as in `cargo xtask test`: for one package cargo would build dependencies again with other features.
    let cargo = |words: &[&str]| {
        let mut command = run::cargo(root, words);
        command.arg("--workspace").args(row.is_optimized.then_some("--release"));
        command
    };
    // Tests run the programs of their own profile.
    run::shown(&mut cargo(&["build", "--bins", "--test", row.program]))?;
    (row.prepare)(root)?;
    let test = ["test", "--test", row.program];
    run::shown(cargo(&test).arg("--no-run"))?;
    let mut tests = cargo(&test);
    // Tests that CI does not run are ignored.
    tests.args(["--", row.tests, "--include-ignored", "--test-threads=1", "--nocapture"]).envs(row.variable);
    tests.envs(row.is_timed.then_some((PROMISED_TIMES, "1")));
    let (mut output, start) = (TestOutput::default(), Instant::now());
    let ended = stream(&mut tests, stop, |line| output.see(line));
    let outcome = ended.and_then(|()| output.outcome.context("no test has run: correct the row"));
    let took = start.elapsed();
    let figure = match &outcome {
        Ok(figure) => *figure,
        Err(_) if stop.is_requested() => "stopped",
        Err(_) => "FAILED",
    };
    println!("--- {}: {figure} after {}", row.name, run::spoken(took));
    table.push_str(&output.rows);
    if output.rows.is_empty() || outcome.is_err() {
        table.push_str(&format!("| {} | {figure} | passed | {} s |\n", row.what, took.as_secs()));
    }
    outcome.map(drop)
}

/// Runs tests and passes their output on. A signal ends them: we wait until they have taken their labs down.
fn stream(tests: &mut Command, stop: &Stop, see: impl FnMut(&str)) -> Result<()> {
    let (running, end) = channel::<()>();
    thread::scope(|scope| {
        let pass_signals_on = move |child: &Child| -> Result<()> {
            let group = Pid::from_raw(i32::try_from(child.id())?);
            scope.spawn(move || {
                while end.recv_timeout(LOOK) == Err(RecvTimeoutError::Timeout) {
                    if stop.is_requested() {
                        // Standard output is held by what passes the tests' lines on.
                        eprintln!("\nstopping; the lab goes first");
                        // The tests may have just ended.
                        killpg(group, Signal::SIGTERM).ok();
                        break;
                    }
                }
            });
            Ok(())
        };
        // A group of its own: Ctrl-C reaches it only through us, and once.
        let outcome = run::streamed_as(tests.process_group(0), pass_signals_on, see);
        drop(running);
        outcome
    })
}

/// What the tests of a row have printed for the table.
#[derive(Default)]
struct TestOutput {
    rows: String,
    /// None as long as no test has run to its end.
    outcome: Option<&'static str>,
}

impl TestOutput {
    fn see(&mut self, line: &str) {
        if let Some((_, row)) = line.split_once(MARK) {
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
    fn an_unknown_name_is_refused_with_the_names_that_there_are() {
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
