//! `cargo xtask releases`: builds earlier commits into a cache, for upgrade tests.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::target::{PROGRAMS, Target};
use crate::{dist, image, machine, run};

/// Builds the missing cache entries: the programs of releases 0.1.0 and 0.3.0, the programs and the image of commit 24696540,
/// and the Debian packages of commits 54023dff, 24696540 and cd32f305.
///
/// # Errors
/// Fails if a commit cannot be checked out or built.
pub(crate) fn run(root: &Path) -> Result<()> {
    // The test that uses this package does not measure time, so use the profile that builds fastest.
    build_once(root, "54023dff", "54023dff", |source, to| {
        build(source, "try")?;
        package(source, &source.join("target/try"), "0.1.0", to)
    })?;
    unpack_programs(&machine::cache("tartan-releases")?.join("54023dff"))?;
    let builds =
        [("0.1.0", "1dd1ae1", "release"), ("24696540", "24696540", "try"), ("0.3.0", "cd32f305", "try")];
    for (name, commit, profile) in builds {
        build_once(root, name, commit, |source, to| {
            build(source, profile)?;
            let built = source.join("target").join(profile);
            PROGRAMS.iter().try_for_each(|program| dist::copy(&built.join(program), &to.join(program), 0o755))
        })?;
    }
    let cache = machine::cache("tartan-releases")?.join("24696540");
    if !cache.join("image.tar").exists() {
        fs::rename(image::pack(Target::NATIVE, "0.2.0", &cache, &cache)?, cache.join("image.tar"))?;
    }
    build_once(root, "24696540-package", "24696540", |source, to| package(source, &cache, "0.2.0", to))?;
    let programs = machine::cache("tartan-releases")?.join("0.3.0");
    build_once(root, "0.3.0-package", "cd32f305", |source, to| package(source, &programs, "0.3.0", to))
}

/// Puts the programs of the package in `folder` beside it, unless they are there.
fn unpack_programs(folder: &Path) -> Result<()> {
    if PROGRAMS.iter().all(|program| folder.join(program).exists()) {
        return Ok(());
    }
    let unpacked = tempfile::tempdir_in(folder)?;
    run::shown(run::command("dpkg-deb", folder, &["-x", "tartan.deb"]).arg(unpacked.path()))?;
    for (place, program) in [("usr/bin", "tartan"), ("usr/lib/cni", "tartan-cni"), ("usr/sbin", "tartand")] {
        fs::rename(unpacked.path().join(place).join(program), folder.join(program))?;
    }
    Ok(())
}

/// Packs `programs` with the packaging code of the checkout `source`, and copies the package to the directory `to`.
fn package(source: &Path, programs: &Path, version: &str, to: &Path) -> Result<()> {
    run::shown(
        run::cargo(source, &["xtask", "dist", "--programs"]).arg(programs).env_remove("CARGO_TARGET_DIR"),
    )?;
    let package = format!("target/dist/tartan_{version}_{}.deb", Target::NATIVE.name());
    dist::copy(&source.join(package), &to.join("tartan.deb"), 0o644)
}

/// Checks out a commit and calls `fill(source, output)`, unless the cache already has the entry `name`.
fn build_once(
    root: &Path,
    name: &str,
    commit: &str,
    fill: impl FnOnce(&Path, &Path) -> Result<()>,
) -> Result<()> {
    let cache = machine::cache("tartan-releases")?.join(name);
    if !cache.exists() {
        let source = cache.with_file_name(format!("{name}-source"));
        if source.exists() {
            fs::remove_dir_all(&source)?;
        }
        run::shown(run::command("git", root, &["clone", "--quiet", "--no-checkout", "."]).arg(&source))?;
        run::shown(&mut run::command("git", &source, &["checkout", "--quiet", commit]))?;
        let output = source.join("output");
        fill(&source, &output)?;
        fs::rename(output, &cache)?;
        fs::remove_dir_all(&source).with_context(|| format!("cannot remove {}", source.display()))?;
    }
    println!("the build of {name} is in {}", cache.display());
    Ok(())
}

fn build(source: &Path, profile: &str) -> Result<()> {
    let mut cargo = run::cargo(source, &["build", "--profile", profile, "--target-dir", "target"]);
    run::shown(cargo.args(PROGRAMS.map(|program| format!("--package={program}"))))
}
