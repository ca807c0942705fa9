//! Selects tests by file: either all tests, or the tests in given files of the `tests/` directories.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use cargo_metadata::{Metadata, Target};

use super::Part;
use super::suite::Test;

/// The test files selected with `--test`, or all tests.
#[derive(Debug, Default)]
pub(crate) enum Choice {
    #[default]
    All,
    Files(Vec<TestFile>),
}

/// A test program, or one of its modules that is in a separate file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TestFile {
    pub(super) package: String,
    /// The name of the cargo test target.
    pub(super) program: String,
    /// The module's name, or `None` for the whole program.
    pub(super) module: Option<String>,
}

impl Choice {
    /// Finds the test files with the given names in the packages of `part`. Selects all tests if `names` is empty.
    ///
    /// # Errors
    /// Fails if a name matches no test file in the workspace.
    pub(crate) fn of(metadata: &Metadata, part: Part, names: &[String]) -> Result<Choice> {
        if names.is_empty() {
            return Ok(Choice::All);
        }
        let mut chosen = Vec::new();
        for name in names {
            let packages = metadata.packages.iter();
            let found: Vec<TestFile> =
                packages.flat_map(|package| files(package.name.as_str(), &package.targets, name)).collect();
            if found.is_empty() {
                bail!("no folder `tests/` has a file or folder called {name}: correct `--test {name}`");
            }
            chosen.extend(found.into_iter().filter(|file| Part::of(&file.package) == part));
        }
        Ok(Choice::Files(chosen))
    }

    /// Returns the cargo target names of the selected test programs, or `None` if all are selected.
    pub(crate) fn programs(&self) -> Option<BTreeSet<&str>> {
        match self {
            Choice::All => None,
            Choice::Files(files) => Some(files.iter().map(|file| file.program.as_str()).collect()),
        }
    }

    /// Returns true if the test is selected.
    pub(crate) fn has(&self, test: &Test) -> bool {
        match self {
            Choice::All => true,
            Choice::Files(files) => files.iter().any(|file| file.has(test)),
        }
    }
}

impl TestFile {
    fn has(&self, test: &Test) -> bool {
        let is_inside =
            |module: &String| test.name.split_once("::").is_some_and(|(first, _)| first == module);
        self.package == test.package
            && self.program == test.target
            && self.module.as_ref().is_none_or(is_inside)
    }
}

/// Returns the package's test program called `name`. If there is none, returns the test modules with that name.
fn files(package: &str, targets: &[Target], name: &str) -> Vec<TestFile> {
    let file = |program: &Target, module: Option<&str>| TestFile {
        package: package.to_owned(),
        program: program.name.clone(),
        module: module.map(str::to_owned),
    };
    let programs = targets.iter().filter(|target| target.is_test());
    match programs.clone().find(|program| program.name == name) {
        Some(program) => vec![file(program, None)],
        None => {
            let holding = programs.filter(|program| has_module(program, name));
            holding.map(|program| file(program, Some(name))).collect()
        }
    }
}

/// Returns true if the test program's root is a `main.rs` with a module `NAME.rs` or `NAME/mod.rs` next to it.
fn has_module(program: &Target, name: &str) -> bool {
    let source = &program.src_path;
    let folder = source.parent().filter(|_| source.ends_with("main.rs") && name != "main");
    let files = [format!("{name}.rs"), format!("{name}/mod.rs")];
    folder.is_some_and(|folder| files.iter().any(|file| folder.join(file).is_file()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_name_selects_a_program_before_modules() {
        let folder = tempfile::tempdir().unwrap();
        let sources = ["cni.rs", "hosts/main.rs", "drills/main.rs"];
        let modules = ["hosts/cni.rs", "hosts/uplink.rs", "drills/uplink/mod.rs"];
        for file in sources.iter().chain(&modules).map(|file| folder.path().join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        let targets = sources.map(|source| -> Target {
            let name = source.split(['.', '/']).next();
            let path = folder.path().join(source);
            let target = serde_json::json!({"name": name, "kind": ["test"], "src_path": path});
            serde_json::from_value(target).unwrap()
        });
        let found = |name: &str| -> Vec<(String, Option<String>)> {
            files("tartan-x", &targets, name).into_iter().map(|file| (file.program, file.module)).collect()
        };
        let uplink = |program: &str| (program.to_owned(), Some("uplink".to_owned()));
        assert_eq!(found("cni"), [("cni".to_owned(), None)]);
        assert_eq!(found("uplink"), [uplink("hosts"), uplink("drills")]);
        assert!(found("main").is_empty());
    }
}
