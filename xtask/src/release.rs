//! `cargo xtask release`: builds all files of a release.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::Args;

use crate::dist::{self, Packer, VERSION};
use crate::target::Target;
use crate::{debian, image, run};

const CHECKSUMS: &str = "SHA256SUMS";

#[derive(Args)]
pub(crate) struct Options {
    /// Build only for this architecture [default: amd64 and arm64].
    #[arg(long, value_parser = Target::RELEASED.map(Target::name))]
    arch: Option<String>,
    /// The output directory [default: target/dist].
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
}

/// Builds the release files. Writes the checksum file last, so that an incomplete release does not have one.
///
/// # Errors
/// Fails if a cross-compiler is missing, a build fails, or lintian finds an error in a package.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    let is_chosen = |target: &Target| options.arch.as_ref().is_none_or(|name| name == target.name());
    let targets: Vec<Target> = Target::RELEASED.into_iter().filter(is_chosen).collect();
    debian::ensure(&[debian::TO_BUILD, &["lintian"]].concat())?;
    targets.iter().try_for_each(|target| target.prepare(root))?;
    let to = dist::output_directory(root, options.to.as_deref())?;
    if to.join(CHECKSUMS).exists() {
        fs::remove_file(to.join(CHECKSUMS))?;
    }
    let native = Target::NATIVE.build(root)?;
    let version = run::captured(&mut run::command(native.join("tartan"), root, &["--version"]))?;
    ensure!(
        !version.contains("unknown"),
        "the programs do not know their commit; build in a git clone that this user owns"
    );
    if version.contains("-dirty") {
        eprintln!("warning: this release contains uncommitted changes");
    }
    let manifest = to.join(format!("tartan-{VERSION}.yaml"));
    fs::write(&manifest, run::captured(&mut run::command(native.join("tartan"), root, &["manifest"]))?)?;
    let mut files = vec![manifest, chart(root, &to)?];
    for target in targets {
        let packer = Packer { root, target, native: &native, to: &to };
        let package = packer.package(&target.build(root)?, "-Zxz")?;
        run::shown(run::command("lintian", root, &["--allow-root", "--fail-on=error"]).arg(&package))?;
        let programs = target.build_static(root)?;
        files.extend([package, packer.archive(&programs)?, image::pack_release(target, &programs, &to)?]);
    }
    let sums = run::captured(
        run::command("sha256sum", &to, &[]).args(files.iter().filter_map(|file| file.file_name())),
    )?;
    fs::write(to.join(CHECKSUMS), &sums)?;
    print!("\n{} is in {}:\n{sums}", version.trim(), to.display());
    Ok(())
}

/// Packs the Helm chart. Helm requires the files in the archive to be in a directory named after the chart.
fn chart(root: &Path, to: &Path) -> Result<PathBuf> {
    let chart = to.join(format!("tartan-{VERSION}.tgz"));
    image::tar(&root.join("deploy"), &["--gzip", "--transform=s/^chart/tartan/", "chart"], &chart)?;
    Ok(chart)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_packed_chart_has_the_version_of_the_release() {
        let (root, to) = (crate::workspace_root().unwrap(), tempfile::tempdir().unwrap());
        let chart = chart(&root, to.path()).unwrap();
        let text = run::captured(run::command("tar", &root, &["-xzOf"]).arg(chart).arg("tartan/Chart.yaml"))
            .unwrap();
        assert!(text.contains(&format!("\nversion: {VERSION}\nappVersion: {VERSION}\n")), "{text}");
    }
}
