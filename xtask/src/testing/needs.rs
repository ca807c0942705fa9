//! Decides whether a selected test runs, is skipped, or is left to `--all`.

use std::env;

use super::Part;
use super::suite::{Test, entries};

/// The conditions that limit which tests run.
#[derive(Debug, Default)]
pub(crate) struct Conditions {
    /// True for the default run, which takes only the `quick` tests from packages that have such a list.
    pub(crate) is_quick: bool,
    /// Why tests that configure the kernel cannot run.
    pub(crate) obstacle: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Run,
    Skip(String),
    LeaveToAll,
}

/// The requirements of a package's tests, according to `[package.metadata.tests]`.
#[derive(Debug, Default)]
pub(super) struct Needs {
    /// The tests of the default run. If the list is empty, that run has all tests.
    quick: Vec<String>,
    /// The tests that create namespaces. All tests of the lab's packages do.
    privileged: Vec<String>,
    /// A program that the tests start, and that is not in `PATH`.
    missing_program: Option<String>,
}

impl Needs {
    pub(super) fn read(metadata: &serde_json::Value) -> Needs {
        let list = |key| entries(metadata, key).concat();
        let path = env::var_os("PATH").unwrap_or_default();
        let is_missing =
            |program: &String| !env::split_paths(&path).any(|folder| folder.join(program).is_file());
        Needs {
            quick: list("quick"),
            privileged: list("privileged"),
            missing_program: list("programs").into_iter().find(is_missing),
        }
    }

    /// Returns the entries that name tests.
    pub(super) fn entries(&self) -> impl Iterator<Item = &String> {
        self.quick.iter().chain(&self.privileged)
    }

    pub(super) fn is_quick(&self, test: &Test) -> bool {
        self.quick.is_empty() || self.quick.iter().any(|entry| test.is_below(entry))
    }

    pub(super) fn verdict(&self, test: &Test, conditions: &Conditions) -> Verdict {
        if conditions.is_quick && !self.is_quick(test) {
            return Verdict::LeaveToAll;
        }
        let is_privileged =
            Part::of(&test.package) != Part::Unit || self.privileged.iter().any(|entry| test.is_below(entry));
        if is_privileged && let Some(obstacle) = &conditions.obstacle {
            return Verdict::Skip(obstacle.clone());
        }
        match &self.missing_program {
            Some(program) => Verdict::Skip(format!("the program {program} is not installed")),
            None => Verdict::Run,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::suite::tests::test;

    #[test]
    fn only_the_default_run_leaves_tests_out_and_only_privileged_ones_are_skipped() {
        let needs = Needs::read(
            &json!({"tests": {"quick": ["a", "b::one"], "privileged": ["b"], "programs": ["sh"]}}),
        );
        let verdicts = |is_quick, obstacle: Option<&str>| {
            let conditions = Conditions { is_quick, obstacle: obstacle.map(Into::into) };
            [test("a", "one"), test("b", "one"), test("b", "two")]
                .map(|test| needs.verdict(&test, &conditions))
        };
        let skip = || Verdict::Skip("no root".into());
        assert_eq!(verdicts(false, None), [Verdict::Run, Verdict::Run, Verdict::Run]);
        assert_eq!(verdicts(true, Some("no root")), [Verdict::Run, skip(), Verdict::LeaveToAll]);
        assert_eq!(verdicts(false, Some("no root")), [Verdict::Run, skip(), skip()]);
    }

    #[test]
    fn a_missing_program_skips_the_packages_tests() {
        let needs = Needs::read(&json!({"tests": {"programs": ["sh", "no-such-program"]}}));
        let verdict = needs.verdict(&test("a", "one"), &Conditions::default());
        assert!(matches!(verdict, Verdict::Skip(reason) if reason.contains("no-such-program")));
    }
}
