//! `cargo xtask releases`: builds the previous release into a cache, for upgrade tests.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::target::{PROGRAMS, Target};
use crate::{dist, image, machine, run};

/// The previous release. `lab/scenarios/src/previous_release.rs` names the same version.
const VERSION: &str = "0.4.0";
const COMMIT: &str = "2d813db0";

/// Builds the previous release's programs, Debian package and image, unless the cache has them.
///
/// # Errors
/// Fails if the commit cannot be checked out or built.
pub(crate) fn run(root: &Path) -> Result<()> {
    let cache = machine::cache("tartan-releases")?.join(VERSION);
    if !cache.exists() {
        let source = cache.with_file_name(format!("{VERSION}-source"));
        if source.exists() {
            fs::remove_dir_all(&source)?;
        }
        run::shown(run::command("git", root, &["clone", "--quiet", "--no-checkout", "."]).arg(&source))?;
        run::shown(&mut run::command("git", &source, &["checkout", "--quiet", COMMIT]))?;
        let output = source.join("output");
        build(&source, &output)?;
        fs::rename(output, &cache)?;
        fs::remove_dir_all(&source).with_context(|| format!("cannot remove {}", source.display()))?;
    }
    println!("the build of {VERSION} is in {}", cache.display());
    Ok(())
}

/// Builds the checkout `source`, and leaves the programs, `tartan.deb` and `image.tar` in `output`.
fn build(source: &Path, output: &Path) -> Result<()> {
    // No test measures this build's speed, so use the profile that builds fastest.
    let mut cargo = run::cargo(source, &["build", "--profile", "try", "--target-dir", "target"]);
    run::shown(cargo.args(PROGRAMS.map(|program| format!("--package={program}"))))?;
    for program in PROGRAMS {
        dist::copy(&source.join("target/try").join(program), &output.join(program), 0o755)?;
    }

    let mut pack = run::cargo(source, &["xtask", "dist", "--programs"]);
    run::shown(pack.arg(output).env_remove("CARGO_TARGET_DIR"))?;
    let package = format!("target/dist/tartan_{VERSION}_{}.deb", Target::NATIVE.name());
    dist::copy(&source.join(package), &output.join("tartan.deb"), 0o644)?;

    // Until the next release, the workspace has the same version, so the image needs another tag.
    let image = image::pack(Target::NATIVE, "previous", output, output)?;
    Ok(fs::rename(image, output.join("image.tar"))?)
}
