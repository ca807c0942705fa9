//! Builds the workspace's test programs, and lists the tests in each.

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use cargo_metadata::{Artifact, Message, Metadata, MetadataCommand, PackageId};

use super::choice::Choice;
use super::needs::{Conditions, Needs, Verdict};
use super::{Filter, Part};
use crate::run;

/// Every test of the selected packages.
#[derive(Debug, Default)]
pub(crate) struct Suite {
    tests: Vec<Test>,
    /// The tests that need exclusive use of the machine, from the packages' Cargo.toml files. An inner list with several names
    /// is a group that runs together.
    alone: Vec<Vec<String>>,
    /// The tests that are mostly idle, from the packages' Cargo.toml files.
    waiting: Vec<String>,
    /// The requirements of the tests, by package.
    needs: BTreeMap<String, Needs>,
    /// The test files that are selected to run.
    choice: Choice,
    /// The full names of the tests that the name filter excludes.
    filtered_out: BTreeSet<String>,
}

/// The selected tests, grouped by how they are scheduled.
#[derive(Debug, Default)]
pub(crate) struct Split {
    /// Tests that need exclusive use of the machine. The tests of each inner list run together.
    pub(crate) alone: Vec<Vec<Test>>,
    /// Tests that are idle most of the time.
    pub(crate) waiting: Vec<Test>,
    /// All other tests that run.
    pub(crate) busy: Vec<Test>,
    /// The tests that cannot run here, each with the reason.
    pub(crate) skipped: Vec<(Test, String)>,
    pub(crate) left_to_all: u64,
    /// True if a test runs that the default run lacks. It may need further packages and downloads.
    pub(crate) exceeds_default_run: bool,
}

impl Split {
    /// Returns the tests that run.
    pub(crate) fn running(&self) -> impl Iterator<Item = &Test> {
        self.alone.iter().flatten().chain(&self.waiting).chain(&self.busy)
    }
}

/// A single test function, and the program that contains it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Test {
    pub(crate) package: String,
    /// The name of the cargo target that contains the test.
    pub(crate) target: String,
    /// The test's path inside its program, such as `module::name`.
    pub(crate) name: String,
    program: PathBuf,
    folder: PathBuf,
}

/// A program that cargo built for tests.
struct Program {
    package: String,
    target: String,
    path: PathBuf,
    folder: PathBuf,
}

impl Test {
    /// Returns the name shown to the user: `package target::module::name`.
    pub(crate) fn full_name(&self) -> String {
        format!("{} {}", self.package, self.short_name())
    }

    /// Returns the name used in Cargo.toml: `target::module::name`.
    fn short_name(&self) -> String {
        format!("{}::{}", self.target, self.name)
    }

    /// Returns true if an entry of Cargo.toml names this test, or its module or program.
    pub(super) fn is_below(&self, entry: &str) -> bool {
        self.short_name().strip_prefix(entry).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
    }

    /// Returns a command that runs only this test, in the working directory that cargo would use.
    pub(crate) fn command(&self) -> Command {
        let mut command = run::without_cargo_variables(&self.program);
        command.args(["--exact", &self.name, "--nocapture"]).current_dir(&self.folder);
        command.env("CARGO_MANIFEST_DIR", &self.folder);
        command
    }
}

impl Suite {
    /// Builds the test programs that contain the files in `filter`, or all test programs, and lists their tests. Ignored tests
    /// are excluded, because other commands run them.
    ///
    /// Always builds with `--workspace`. For a single package, cargo would select different features and rebuild the
    /// dependencies.
    ///
    /// # Errors
    /// Fails if a test file does not exist, the build fails, or a program cannot list its tests.
    pub(crate) fn build(root: &Path, part: Part, filter: &Filter) -> Result<Suite> {
        let metadata = MetadataCommand::new().manifest_path(root.join("Cargo.toml")).no_deps().exec();
        let metadata = metadata.context("cargo metadata failed")?;
        let choice = Choice::of(&metadata, part, &filter.files)?;
        let mut programs = build_programs(root, &choice, &metadata)?;
        let packages = filter.packages(root, &metadata)?;
        programs.retain(|program| Part::of(&program.package) == part && packages.contains(&program.package));
        let mut suite = Suite { choice, ..Suite::default() };
        let selected: BTreeSet<&str> = programs.iter().map(|program| program.package.as_str()).collect();
        for package in metadata.packages.iter().filter(|package| selected.contains(package.name.as_str())) {
            let [alone, waiting] = ["alone", "waiting"].map(|key| entries(&package.metadata, key));
            let needs = Needs::read(&package.metadata);
            let has_target = |entry: &String| {
                package.targets.iter().any(|target| entry.split("::").next() == Some(&target.name))
            };
            if let Some(entry) =
                alone.iter().chain(&waiting).flatten().chain(needs.entries()).find(|entry| !has_target(entry))
            {
                bail!("{}: no test file matches {entry:?}; correct the entry", package.manifest_path);
            }
            suite.needs.insert(package.name.to_string(), needs);
            suite.alone.extend(alone);
            suite.waiting.extend(waiting.into_iter().flatten());
        }
        for program in &programs {
            suite.tests.extend(program.tests()?);
        }
        let names = suite.tests.iter().map(Test::full_name);
        suite.filtered_out = names.filter(|name| !filter.matches_name(name)).collect();
        Ok(suite)
    }

    /// Groups the selected tests by the scheduling that their Cargo.toml files specify.
    ///
    /// # Errors
    /// Fails if a Cargo.toml names a test that does not exist.
    pub(crate) fn split(self, conditions: &Conditions) -> Result<Split> {
        let is_selected =
            |entry: &&String| self.tests.iter().any(|test| entry.split("::").next() == Some(&test.target));
        let unknown = self
            .alone
            .iter()
            .flatten()
            .chain(&self.waiting)
            .chain(self.needs.values().flat_map(Needs::entries))
            .filter(is_selected)
            .find(|entry| !self.tests.iter().any(|test| test.is_below(entry)));
        if let Some(entry) = unknown {
            bail!("[package.metadata.tests]: there is no test {entry:?}; correct the entry");
        }
        let mut split = Split::default();
        let mut others = Vec::new();
        for test in self.tests {
            if !self.choice.has(&test) || self.filtered_out.contains(&test.full_name()) {
                continue;
            }
            let needs = self.needs.get(&test.package).context("a test belongs to no package")?;
            match needs.verdict(&test, conditions) {
                Verdict::Run => {
                    split.exceeds_default_run |= !needs.is_quick(&test);
                    others.push(test);
                }
                Verdict::Skip(reason) => split.skipped.push((test, reason)),
                Verdict::LeaveToAll => split.left_to_all += 1,
            }
        }
        for entries in &self.alone {
            let is_named = |test: &Test| entries.iter().any(|entry| test.is_below(entry));
            let (named, rest): (Vec<Test>, Vec<Test>) = others.into_iter().partition(is_named);
            others = rest;
            match entries.as_slice() {
                [_] => split.alone.extend(named.into_iter().map(|test| vec![test])),
                _ if named.is_empty() => {}
                _ => split.alone.push(named),
            }
        }
        let is_waiting = |test: &Test| self.waiting.iter().any(|entry| test.is_below(entry));
        let (waiting, busy) = others.into_iter().partition(is_waiting);
        Ok(Split { waiting, busy, ..split })
    }
}

fn build_programs(root: &Path, choice: &Choice, metadata: &Metadata) -> Result<Vec<Program>> {
    let chosen = choice.programs();
    // No program is selected. Return early, because cargo would build all programs if it got no `--test` option.
    if chosen.as_ref().is_some_and(BTreeSet::is_empty) {
        return Ok(Vec::new());
    }
    let names: BTreeMap<&PackageId, &str> =
        metadata.packages.iter().map(|package| (&package.id, package.name.as_str())).collect();
    let mut command =
        run::cargo(root, &["test", "--workspace", "--no-run", "--message-format=json-render-diagnostics"]);
    command.args(chosen.iter().flatten().flat_map(|name| ["--test", *name])).stdout(Stdio::piped());
    let mut child = command.spawn().context("cannot start cargo")?;
    let output = child.stdout.take().context("cargo has no standard output")?;
    let mut programs = Vec::new();
    for message in Message::parse_stream(BufReader::new(output)) {
        if let Message::CompilerArtifact(artifact) = message.context("cannot read cargo's messages")? {
            programs.extend(test_program(&artifact, &names));
        }
    }
    let status = child.wait()?;
    if !status.success() {
        bail!("`cargo test --workspace --no-run` failed: {status}");
    }
    programs.sort_by(|a, b| (&a.package, &a.target).cmp(&(&b.package, &b.target)));
    Ok(programs)
}

fn test_program(artifact: &Artifact, names: &BTreeMap<&PackageId, &str>) -> Option<Program> {
    let path = artifact.executable.as_ref().filter(|_| artifact.profile.test)?;
    Some(Program {
        package: (*names.get(&artifact.package_id)?).to_owned(),
        target: artifact.target.name.clone(),
        path: path.as_std_path().to_owned(),
        folder: artifact.manifest_path.parent()?.as_std_path().to_owned(),
    })
}

impl Program {
    fn tests(&self) -> Result<Vec<Test>> {
        let ignored: BTreeSet<String> = self.list(&["--ignored"])?.into_iter().collect();
        let names = self.list(&[])?.into_iter().filter(|name| !ignored.contains(name));
        let test = |name| Test {
            package: self.package.clone(),
            target: self.target.clone(),
            name,
            program: self.path.clone(),
            folder: self.folder.clone(),
        };
        Ok(names.map(test).collect())
    }

    fn list(&self, more: &[&str]) -> Result<Vec<String>> {
        let mut command = Command::new(&self.path);
        command.args(["--list", "--format", "terse"]).args(more).current_dir(&self.folder);
        Ok(names_in(&run::captured(&mut command)?))
    }
}

/// Parses the test names from libtest's `--list` output, whose lines look like `module::name: test`.
fn names_in(list: &str) -> Vec<String> {
    list.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect()
}

/// Returns the entries of the list `key` in `[package.metadata.tests]`. Each entry is one test name, or a list of tests that
/// run together.
pub(super) fn entries(metadata: &serde_json::Value, key: &str) -> Vec<Vec<String>> {
    let entries = metadata.pointer(&format!("/tests/{key}")).and_then(serde_json::Value::as_array);
    let names = |entry: &serde_json::Value| {
        let names = entry.as_array().map_or(std::slice::from_ref(entry), Vec::as_slice);
        names.iter().filter_map(|name| name.as_str().map(str::to_owned)).collect()
    };
    entries.into_iter().flatten().map(names).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::testing::choice::TestFile;

    pub(crate) fn test(target: &str, name: &str) -> Test {
        let [package, target, name] = ["tartan-x", target, name].map(str::to_owned);
        Test { package, target, name, program: PathBuf::new(), folder: PathBuf::new() }
    }

    fn suite(alone: &[&[&str]], waiting: &[&str], choice: Choice) -> Suite {
        let tests = vec![test("a", "one"), test("a", "one_more"), test("b", "m::two")];
        let owned = |entries: &[&str]| entries.iter().map(|entry| (*entry).to_owned()).collect();
        let alone = alone.iter().map(|entries| owned(entries)).collect();
        let needs = [("tartan-x".into(), Needs::default())].into();
        Suite { needs, filtered_out: BTreeSet::new(), tests, alone, waiting: owned(waiting), choice }
    }

    fn names(tests: &[Test]) -> Vec<String> {
        tests.iter().map(Test::short_name).collect()
    }

    fn split(alone: &[&[&str]], choice: Choice) -> Result<(Vec<Vec<String>>, Vec<String>)> {
        let split = suite(alone, &[], choice).split(&Conditions::default())?;
        Ok((split.alone.iter().map(|tests| names(tests)).collect(), names(&split.busy)))
    }

    #[test]
    fn only_tests_are_listed() {
        assert_eq!(names_in("a::b: test\nc: benchmark\n\n2 tests, 1 benchmark\n"), ["a::b"]);
    }

    #[test]
    fn an_entry_names_a_test_or_everything_below_it() {
        let (alone, others) = split(&[&["a::one"], &["b"]], Choice::All).unwrap();
        assert_eq!(alone, [["a::one"], ["b::m::two"]]);
        assert_eq!(others, ["a::one_more"]);
    }

    #[test]
    fn entries_in_one_list_run_together() {
        let (alone, others) = split(&[&["a::one", "b"]], Choice::All).unwrap();
        assert_eq!(
            (alone, others),
            (vec![vec!["a::one".into(), "b::m::two".into()]], vec!["a::one_more".into()])
        );
    }

    #[test]
    fn waiting_tests_are_grouped_separately_unless_exclusive() {
        let split = suite(&[&["b"]], &["a::one", "b"], Choice::All).split(&Conditions::default()).unwrap();
        assert_eq!(names(&split.waiting), ["a::one"]);
        assert_eq!(names(&split.busy), ["a::one_more"]);
        assert!(
            suite(&[], &["a::on"], Choice::All)
                .split(&Conditions::default())
                .unwrap_err()
                .to_string()
                .contains("a::on")
        );
    }

    #[test]
    fn only_tests_of_chosen_files_are_left() {
        let file = |program: &str, module: Option<&str>| TestFile {
            package: "tartan-x".into(),
            program: program.into(),
            module: module.map(str::to_owned),
        };
        let left = |files| split(&[&["b::m"]], Choice::Files(files)).unwrap();
        assert_eq!(left(vec![file("a", None)]), (vec![], vec!["a::one".into(), "a::one_more".into()]));
        let modules = vec![file("a", Some("one")), file("b", Some("m"))];
        assert_eq!(left(modules), (vec![vec!["b::m::two".into()]], vec![]));
    }

    #[test]
    fn an_entry_without_a_test_is_an_error() {
        assert!(split(&[&["a::on"]], Choice::All).unwrap_err().to_string().contains("a::on"));
    }

    #[test]
    fn entries_are_read_from_the_manifest() {
        let metadata = serde_json::json!({"tests": {"alone": ["a::one", ["b", "c"]], "waiting": ["d"]}});
        assert_eq!(entries(&metadata, "alone"), [vec!["a::one"], vec!["b", "c"]]);
        assert_eq!(entries(&metadata, "waiting"), [["d"]]);
        assert_eq!(entries(&serde_json::Value::Null, "alone"), Vec::<Vec<String>>::new());
    }
}
