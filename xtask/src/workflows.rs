//! Checks the GitHub workflows with actionlint.

use std::path::Path;

use anyhow::Result;

use crate::{machine, run};

/// Runs actionlint from `PATH`, or from a cache into which micromamba installs it. Returns false if neither actionlint nor
/// micromamba is available.
pub(crate) fn check(root: &Path) -> Result<bool> {
    let is_installed = |program: &str| run::works(&mut run::command(program, root, &["--version"]));
    let cache = machine::cache("tartan-actionlint")?.join("environment");
    let program = if is_installed("actionlint") { "actionlint".into() } else { cache.join("bin/actionlint") };
    if program.is_absolute() && !program.exists() {
        if !is_installed("micromamba") {
            return Ok(false);
        }
        let create = ["create", "--quiet", "--yes", "--channel", "conda-forge", "actionlint", "--prefix"];
        run::shown(run::command("micromamba", root, &create).arg(cache))?;
    }
    run::shown(&mut run::command(program, root, &[".github/workflows/test.yml"])).map(|()| true)
}
