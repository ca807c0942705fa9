//! Type-checks and lints the web page of `tartan ui`. This is the only step that needs Node.js.

use std::path::Path;

use anyhow::Result;

use crate::run;

const PAGE: &str = "apps/tartan/ui";

pub(crate) const PACKAGES: &[&str] = &["nodejs", "npm"];

pub(crate) fn has_npm(root: &Path) -> bool {
    run::works(&mut run::command("npm", root, &["--version"]))
}

/// Installs the locked versions of tsc and ESLint, and runs them.
///
/// # Errors
/// Fails if they cannot be installed, or if they find a problem.
pub(crate) fn run(root: &Path) -> Result<()> {
    let npm = |words: &[&str]| run::command("npm", &root.join(PAGE), words);

    run::shown(&mut npm(&["ci", "--ignore-scripts", "--no-audit", "--no-fund"]))?;
    run::shown(&mut npm(&["run", "check"]))
}
