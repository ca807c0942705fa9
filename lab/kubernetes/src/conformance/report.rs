//! The table of passed, failed and skipped tests.

use super::Test;
use super::journal::Journal;

/// The rows of the totals: a title, and a part of the names of the tests.
const GROUPS: [(&str, &str); 5] = [
    ("sig-network", "[sig-network]"),
    ("… Conformance", "[Conformance]"),
    ("… Netpol", "] Netpol"),
    ("… LoadBalancers", "] LoadBalancers"),
    ("ClusterNetworkPolicy", "[ClusterNetworkPolicy]"),
];
const MAX_CELL_WORDS: usize = 50;

pub(super) struct Report<'a> {
    rows: Vec<Row<'a>>,
}

struct Row<'a> {
    test: &'a str,
    verdict: Verdict,
    notes: Vec<String>,
}

/// The result of a test, in the order of the table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Failed,
    PassedAfterFailure,
    Skipped,
    Passed,
}

impl<'a> Report<'a> {
    pub(super) fn new(tests: &'a [Test], journal: &Journal) -> Report<'a> {
        let mut rows: Vec<Row> = tests.iter().map(|test| Row::new(test, journal)).collect();
        rows.sort_by_key(|row| row.verdict);
        Report { rows }
    }

    pub(super) fn is_success(&self) -> bool {
        self.rows.iter().all(|row| row.verdict != Verdict::Failed)
    }

    /// Returns the tests that failed in any attempt, and then the totals.
    pub(super) fn summary(&self) -> String {
        let mut text = String::new();
        for row in self.rows.iter().filter(|row| row.verdict <= Verdict::PassedAfterFailure) {
            text += &format!("{}: {}\n", row.verdict.label(), row.test);
        }
        let [passed, failed, skipped] = self.totals("");
        format!("{text}{passed} passed, {failed} failed, {skipped} skipped")
    }

    pub(super) fn markdown(&self, method: &str) -> String {
        let mut text = format!("# Conformance results\n\n{method}\n\n");
        text += "| Selected tests | Passed | Failed | Skipped |\n|---|--:|--:|--:|\n";
        for (title, part) in GROUPS {
            let [passed, failed, skipped] = self.totals(part);
            text += &format!("| {title} | {passed} | {failed} | {skipped} |\n");
        }
        text += "\n| Test | Result | Notes |\n|---|---|---|\n";
        for row in &self.rows {
            text += &format!("| {} | {} | {} |\n", cell(row.test), row.verdict.label(), row.notes.join("; "));
        }
        text
    }

    /// Counts the passed, failed and skipped tests whose name contains `part`.
    fn totals(&self, part: &str) -> [usize; 3] {
        let count = |verdict| {
            self.rows.iter().filter(|row| row.verdict == verdict && row.test.contains(part)).count()
        };
        [
            count(Verdict::Passed) + count(Verdict::PassedAfterFailure),
            count(Verdict::Failed),
            count(Verdict::Skipped),
        ]
    }
}

impl<'a> Row<'a> {
    fn new(test: &'a Test, journal: &Journal) -> Row<'a> {
        if let Some(reason) = test.skip_reason {
            return Row { test: &test.name, verdict: Verdict::Skipped, notes: vec![reason.into()] };
        }
        let attempts = journal.attempts(&test.name);
        let verdict = if !journal.has_passed(&test.name) {
            Verdict::Failed
        } else if attempts.iter().any(|attempt| attempt.failure.is_some()) {
            Verdict::PassedAfterFailure
        } else {
            Verdict::Passed
        };
        let mut notes = Vec::new();
        for attempt in attempts {
            let outcome = cell(attempt.failure.as_deref().unwrap_or("passed"));
            notes.push(format!("[{} s]({}): {outcome}", attempt.seconds, attempt.log.display()));
        }
        Row { test: &test.name, verdict, notes }
    }
}

impl Verdict {
    fn label(self) -> &'static str {
        match self {
            Verdict::Failed => "FAILED",
            Verdict::PassedAfterFailure => "passed on a later try",
            Verdict::Skipped => "skipped",
            Verdict::Passed => "passed",
        }
    }
}

/// Returns the start of a text on one line, escaped for a Markdown table.
fn cell(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().take(MAX_CELL_WORDS).collect();
    words.join(" ").replace('|', "\\|").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::super::journal::tests::attempt;
    use super::*;

    #[test]
    fn earlier_failures_stay_visible_and_missing_results_fail() {
        let folder = tempfile::tempdir().unwrap();
        let mut journal = Journal::open(folder.path()).unwrap();
        for (test, failure) in [
            ("good", None),
            ("flaky", Some("a|b\nc")),
            ("flaky", None),
            ("broken", None),
            ("broken", Some("no")),
        ] {
            journal.record(attempt(test, failure)).unwrap();
        }
        let tests =
            [("good", None), ("flaky", None), ("cloud", Some("why")), ("broken", None), ("lost", None)]
                .map(|(name, skip_reason)| Test { name: name.into(), skip_reason });
        let report = Report::new(&tests, &journal);
        let expected =
            "FAILED: broken\nFAILED: lost\npassed on a later try: flaky\n2 passed, 2 failed, 1 skipped";
        assert_eq!(report.summary(), expected);
        assert!(
            report
                .markdown("")
                .contains("| [1 s](a.log): a\\|b c; [1 s](a.log): passed |\n| cloud | skipped | why |")
        );
        assert!(!report.is_success());
        assert!(Report::new(&tests[..3], &journal).is_success());
    }
}
