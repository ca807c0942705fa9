//! Prints test results: one line per test, the output of failed tests, and the totals.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;

use super::process::{Cause, Ended};
use super::suite::Test;
use super::times::Times;
use crate::run;

/// The marker of a skipped test. A test that lacks a prerequisite prints this marker and the reason, then returns.
pub(crate) const SKIPPED: &str = "SKIPPED: ";
/// The prefix of a skip reason that means that the running kernel lacks a required feature.
const FORCED_BY_KERNEL: &str = "this kernel";
/// How many lines of a failed test's output are shown.
const SHOWN_LINES: usize = 200;

/// How many tests passed, failed and were skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    /// Each failed test's name and cause, with the command that repeats it.
    pub(super) failures: Vec<String>,
    /// The number of skipped tests for each reason.
    skipped: BTreeMap<String, u64>,
    /// The number of tests that are not part of the default run.
    pub(super) left_to_all: u64,
    pub(crate) times: Times,
}

impl Tally {
    pub(crate) fn add(&mut self, other: Tally) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.failures.extend(other.failures);
        self.left_to_all += other.left_to_all;
        self.times.0.extend(other.times.0);
        for (reason, count) in other.skipped {
            *self.skipped.entry(reason).or_default() += count;
        }
    }

    /// Returns one line for each reason why tests did not run, with the number of tests.
    pub(crate) fn reasons(&self) -> String {
        let line = |(reason, count): (&String, &u64)| match count {
            1 => format!("SKIPPED 1 test: {reason}\n"),
            _ => format!("SKIPPED {count} tests: {reason}\n"),
        };
        let mut text: String = self.skipped.iter().map(line).collect();
        if self.left_to_all > 0 {
            text += &format!("{} more tests are left to `cargo xtask test --all`\n", self.left_to_all);
        }
        text
    }

    fn fail(&mut self, line: String) {
        self.failed += 1;
        self.failures.push(line);
    }

    pub(crate) fn skip(&mut self, reason: &str) {
        *self.skipped.entry(reason.to_owned()).or_default() += 1;
    }

    fn skipped(&self) -> u64 {
        self.skipped.values().sum()
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} passed, {} failed, {} skipped", self.passed, self.failed, self.skipped())
    }
}

/// Result of one test.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Passed,
    Skipped(String),
    Failed(String),
}

impl Outcome {
    fn without_avoidable_skip(self) -> Outcome {
        match self {
            Outcome::Skipped(reason) if !reason.starts_with(FORCED_BY_KERNEL) => {
                Outcome::Failed(format!("skipped despite --all or --strict: {reason}"))
            }
            other => other,
        }
    }
}

/// Collects and prints the results while tests run on several threads.
pub(crate) struct Report {
    expected: usize,
    forbids_skips: bool,
    tally: Mutex<Tally>,
}

impl Report {
    /// Creates a report for `expected` tests, and prints that number.
    pub(crate) fn new(expected: usize, forbids_skips: bool) -> Report {
        println!("{expected} tests");
        Report { expected, forbids_skips, tally: Mutex::default() }
    }

    /// Counts and prints a test's result. Also prints the test's output if it failed.
    pub(crate) fn record(&self, test: &Test, ended: &Ended) {
        // A test that was interrupted because the whole run was stopped has no result.
        let Some(outcome) = outcome_of(ended) else { return };
        self.change(|tally| tally.times.0.push((ended.took, test.full_name())));
        self.record_outcome(test, outcome, ended.took, &ended.output);
    }

    /// Counts and prints a test that is not started, because it cannot run here.
    pub(crate) fn record_skip(&self, test: &Test, reason: &str) {
        self.record_outcome(test, Outcome::Skipped(reason.into()), Duration::ZERO, "");
    }

    fn record_outcome(&self, test: &Test, outcome: Outcome, took: Duration, output: &str) {
        let outcome = if self.forbids_skips { outcome.without_avoidable_skip() } else { outcome };
        let name = test.full_name();
        let took = run::format_duration(took);
        self.change(|tally| match &outcome {
            Outcome::Passed => {
                tally.passed += 1;
                println!("ok      {took:>12}  {name}");
            }
            Outcome::Skipped(reason) => {
                tally.skip(reason);
                println!("skipped {took:>12}  {name}: {reason}");
            }
            Outcome::Failed(reason) => {
                tally.fail(format!("{name}: {reason}\n    again: {}", rerun_command(test)));
                println!("FAILED  {took:>12}  {name}: {reason}\n{}", indented_end(output));
            }
        });
    }

    /// Records a failure for a test that could not be run.
    pub(crate) fn record_error(&self, test: &Test, error: &anyhow::Error) {
        let line = format!("{}: {error:#}", test.full_name());
        self.change(|tally| {
            println!("FAILED  {line}");
            tally.fail(line);
        });
    }

    /// Prints a note about a test, such as a warning that it is slow.
    pub(crate) fn note(&self, text: &str) {
        self.change(|_| println!("note    {:>12}  {text}", ""));
    }

    /// Prints a summary, and returns the totals.
    pub(crate) fn finish(self) -> Tally {
        let tally = self.tally.into_inner();
        let run = tally.passed + tally.failed + tally.skipped();
        println!("{run} of {} tests have a result: {tally}", self.expected);
        tally
    }

    fn change(&self, change: impl FnOnce(&mut Tally)) {
        change(&mut self.tally.lock());
    }
}

fn outcome_of(ended: &Ended) -> Option<Outcome> {
    Some(match ended.cause {
        Cause::Stopped => return None,
        Cause::Limit => Outcome::Failed("killed after reaching its time limit".into()),
        Cause::Exit(status) if !status.success() => Outcome::Failed(status.to_string()),
        // Search the whole line, because libtest prints `test NAME ... ` in front of a test's first line of output.
        Cause::Exit(_) => match ended.output.lines().find_map(|line| line.split_once(SKIPPED)) {
            Some((_, reason)) => Outcome::Skipped(reason.to_owned()),
            None if ended.output.contains("test result: ok. 1 passed") => Outcome::Passed,
            None => Outcome::Failed(
                "no test of this name ran: was the test program rebuilt during the run?".into(),
            ),
        },
    })
}

fn rerun_command(test: &Test) -> String {
    format!("cargo test -p {} {} -- --exact --nocapture", test.package, test.name)
}

fn indented_end(output: &str) -> String {
    let lines: Vec<&str> = output.lines().collect();
    let hidden = lines.len().saturating_sub(SHOWN_LINES);
    let note = if hidden > 0 { format!("  … {hidden} lines before\n") } else { String::new() };
    let shown: String = lines.iter().skip(hidden).map(|line| format!("  {line}\n")).collect();
    note + shown.trim_end()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::*;

    fn ended(cause: Cause, output: &str) -> Ended {
        Ended { cause, took: Duration::ZERO, output: output.into(), pid: 1 }
    }

    #[test]
    fn outcome_follows_from_exit_status_and_output() {
        let exit = |code: i32| Cause::Exit(ExitStatus::from_raw(code << 8));
        let passed = "test a ... ok\n\ntest result: ok. 1 passed; 0 failed; 0 ignored\n";
        assert_eq!(outcome_of(&ended(exit(0), passed)), Some(Outcome::Passed));
        let none = "running 0 tests\n\ntest result: ok. 0 passed; 0 failed; 0 ignored\n";
        assert!(matches!(outcome_of(&ended(exit(0), none)), Some(Outcome::Failed(_))));
        let skipped = outcome_of(&ended(exit(0), "test a ... SKIPPED: no cache\nok\n"));
        assert_eq!(skipped, Some(Outcome::Skipped("no cache".into())));
        assert!(matches!(outcome_of(&ended(exit(101), "SKIPPED: x")), Some(Outcome::Failed(_))));
        assert!(matches!(outcome_of(&ended(Cause::Limit, "")), Some(Outcome::Failed(_))));
        assert_eq!(outcome_of(&ended(Cause::Stopped, "")), None);
    }

    #[test]
    fn with_all_only_the_kernel_may_cause_a_skip() {
        let outcome = |reason: &str| Outcome::Skipped(reason.into()).without_avoidable_skip();
        assert!(matches!(outcome("this kernel has no module openvswitch"), Outcome::Skipped(_)));
        assert!(matches!(outcome("no kernel of Debian 12 in the cache"), Outcome::Failed(_)));
    }

    #[test]
    fn only_the_end_of_a_long_output_is_shown() {
        let output: String = (0..SHOWN_LINES + 2).map(|number| format!("{number}\n")).collect();
        let shown = indented_end(&output);
        assert!(shown.starts_with("  … 2 lines before\n  2\n"), "{shown}");
        assert!(shown.ends_with(&format!("  {}", SHOWN_LINES + 1)));
    }

    #[test]
    fn totals_and_each_skip_reason_take_one_line() {
        let skipped = |reasons: &[(&str, u64)]| {
            reasons.iter().map(|(reason, count)| ((*reason).to_owned(), *count)).collect()
        };
        let mut tally =
            Tally { passed: 3, failed: 0, skipped: skipped(&[("no kernel", 1)]), ..Tally::default() };
        tally.add(Tally {
            passed: 40,
            failed: 2,
            skipped: skipped(&[("no Envoy", 1), ("no kernel", 2)]),
            left_to_all: 7,
            ..Tally::default()
        });
        assert_eq!(tally.to_string(), "43 passed, 2 failed, 4 skipped");
        assert_eq!(
            tally.reasons(),
            "SKIPPED 1 test: no Envoy\nSKIPPED 3 tests: no kernel\n7 more tests are left to `cargo xtask test --all`\n"
        );
    }
}
