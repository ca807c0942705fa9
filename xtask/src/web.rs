//! Type-checks and lints the web page of `tartan ui`. This is the only step that needs Node.js.

use std::path::Path;

use anyhow::Result;

use crate::{debian, run};

const PAGE: &str = "apps/tartan/ui";

/// Installs the locked versions of tsc and ESLint, and runs them.
///
/// # Errors
/// Fails if they cannot be installed, or if they find a problem.
pub(crate) fn run(root: &Path) -> Result<()> {
    let npm = |words: &[&str]| run::command("npm", &root.join(PAGE), words);
    if !run::works(&mut npm(&["--version"])) {
        debian::ensure(&["nodejs", "npm"])?;
    }
    run::shown(&mut npm(&["ci", "--ignore-scripts", "--no-audit", "--no-fund"]))?;
    run::shown(&mut npm(&["run", "check"]))
}
