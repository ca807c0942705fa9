//! `cargo xtask kernels`: fills the cache that tests need to run on Debian's kernels and with Debian's container runtimes.

use std::path::Path;

use anyhow::Result;

use crate::run;

/// Builds the missing cache entries for every Debian release that tests run on.
///
/// # Errors
/// Fails if a package cannot be downloaded.
pub(crate) fn run(root: &Path) -> Result<()> {
    for release in ["12", "13"] {
        // Avoid `--package`: cargo would select different features than for the workspace, and rebuild the dependencies.
        let arguments = ["run", "--quiet", "--bin", "tartan-vm", "--", "--release", release];
        run::shown(&mut run::cargo(root, &arguments))?;
        println!("Debian {release} is ready: its kernel and its container runtimes");
    }
    Ok(())
}
