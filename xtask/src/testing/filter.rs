//! The command-line options that narrow down which tests run.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};
use cargo_metadata::Metadata;
use clap::Args;

use crate::{machine, run};

/// Options that select tests. A test runs only if it matches every given option.
#[derive(Args, Debug, Default)]
pub(crate) struct Filter {
    /// Run only the tests whose full name, `PACKAGE PROGRAM::MODULE::TEST`, contains one of these texts.
    #[arg(value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// Run only the tests of this file in a folder `tests/` (may be given several times).
    #[arg(long = "test", value_name = "FILE")]
    pub(crate) files: Vec<String>,
    /// Run only the tests of packages with files that are uncommitted, or changed since the branch left `main`.
    #[arg(long)]
    pub(crate) changed: bool,
}

impl Filter {
    pub(crate) fn is_empty(&self) -> bool {
        self.names.is_empty() && self.files.is_empty() && !self.changed
    }

    pub(super) fn matches_name(&self, full_name: &str) -> bool {
        self.names.is_empty() || self.names.iter().any(|name| full_name.contains(name))
    }

    /// Returns the names of the packages whose tests may run.
    pub(super) fn packages(&self, root: &Path, metadata: &Metadata) -> Result<BTreeSet<String>> {
        let changed = if self.changed { Some(changed_files(root)?) } else { None };
        let is_chosen = |manifest: &Path| {
            let folder = manifest.parent().unwrap_or(root);
            changed
                .as_ref()
                .is_none_or(|files| files.split('\0').any(|file| root.join(file).starts_with(folder)))
        };
        let packages =
            metadata.packages.iter().filter(|package| is_chosen(package.manifest_path.as_std_path()));
        Ok(packages.map(|package| package.name.to_string()).collect())
    }
}

/// Returns the paths of changed and untracked files, separated by NUL.
fn changed_files(root: &Path) -> Result<String> {
    let git = |arguments: &[&str]| run::captured(&mut machine::git(root, arguments));
    let changed = git(&["diff", "-z", "--name-only", "--no-renames", "--merge-base", "main"]);
    let changed = changed.context("--changed needs a git checkout with a branch `main`")?;
    Ok(changed + &git(&["ls-files", "-z", "--others", "--exclude-standard"])?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_runs_if_its_full_name_contains_any_of_the_names() {
        let filter = Filter { names: vec!["tartan-ipam".into(), "lease::".into()], ..Filter::default() };
        assert!(
            filter.matches_name("tartan-ipam laws::a")
                && filter.matches_name("tartan-store sqlite::lease::a")
        );
        assert!(!filter.matches_name("tartan-store sqlite::watch::a"));
        assert!(Filter::default().matches_name("tartan-store sqlite::watch::a"));
    }
}
