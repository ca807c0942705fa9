//! Turns a tree of files into a Debian package. Section numbers refer to the Debian Policy Manual.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::{DOCUMENTATION, VERSION, copy, text, write};
use crate::run;
use crate::target::Target;

/// The Debian maintainer scripts, which dpkg runs during installation and removal.
const SCRIPTS: [&str; 4] = ["preinst", "postinst", "prerm", "postrm"];

/// Adds the files that Debian requires to `tree`, and packs the tree into a package in the directory `to`. Returns the
/// package's path.
pub(super) fn build(
    root: &Path,
    target: Target,
    tree: &Path,
    to: &Path,
    compression: &str,
) -> Result<PathBuf> {
    let (source, control) = (root.join("deploy/debian"), tree.join("DEBIAN"));
    let template = fs::read_to_string(source.join("control"))?;
    let documentation = tree.join(DOCUMENTATION);
    // Debian Policy section 12.5: the copyright file refers to Debian's copy of the license.
    copy(&source.join("copyright"), &documentation.join("copyright"), 0o644)?;
    write(&documentation.join("changelog"), &changelog(root, &template)?)?;
    run::captured(&mut run::command("gzip", &documentation, &["-9n", "changelog"]))?;
    let sums =
        run::captured(&mut run::command("find", tree, &["usr", "-type", "f", "-exec", "md5sum", "{}", "+"]))?;
    let size = run::captured(&mut run::command("du", tree, &["-sk", "--apparent-size"]))?;
    let fields = template
        .replace("@VERSION@", &debian_version(VERSION))
        .replace("@ARCH@", target.name())
        .replace("@SIZE@", size.split_whitespace().next().context("du printed no size")?)
        .replace("@LIBC@", &libc(root, target)?);
    write(&control.join("control"), &fields)?;
    write(&control.join("md5sums"), &sums)?;
    copy(&source.join("conffiles"), &control.join("conffiles"), 0o644)?;
    for script in SCRIPTS {
        copy(&source.join(script), &control.join(script), 0o755)?;
    }
    fs::set_permissions(tree, fs::Permissions::from_mode(0o755))?;
    let package = to.join(format!("tartan_{}_{}.deb", debian_version(VERSION), target.name()));
    let words = ["--build", "--root-owner-group", compression, text(tree)?, text(&package)?];
    run::shown(&mut run::command("dpkg-deb", root, &words))?;
    Ok(package)
}

/// Converts a version to Debian's format, where `~` sorts a development build before its release (Debian Policy section
/// 5.6.12).
fn debian_version(version: &str) -> String {
    version.replace('-', "~")
}

/// Returns a version's release date as an argument for `date --date`: the date in the changelog, or `now` for a development
/// build.
fn release_day<'a>(changes: &'a str, version: &str) -> Result<&'a str> {
    let heading = format!("## {version} - ");
    let day = changes.lines().find_map(|line| line.strip_prefix(&heading));
    day.or(version.contains('-').then_some("now"))
        .with_context(|| format!("CHANGELOG.md has no heading `{heading}DATE`"))
}

/// Returns a changelog in the format of Debian Policy section 4.4.
fn changelog(root: &Path, control: &str) -> Result<String> {
    let (changes, version) = (fs::read_to_string(root.join("CHANGELOG.md"))?, debian_version(VERSION));
    let day = release_day(&changes, VERSION)?;
    let date = run::captured(&mut run::command("date", root, &["--utc", "--rfc-email", "--date", day]))?;
    let maintainer = control
        .lines()
        .find_map(|line| line.strip_prefix("Maintainer: "))
        .context("the package has no maintainer")?;
    Ok(format!(
        "tartan ({version}) unstable; urgency=medium\n\n  * See /{DOCUMENTATION}/CHANGELOG.md.\n\n -- {maintainer}  {date}"
    ))
}

/// Returns the version of the C library that the programs were linked with. This is the oldest version that they support.
fn libc(root: &Path, target: Target) -> Result<String> {
    let package = format!("libc6:{}", target.name());
    let version = run::captured(&mut run::command("dpkg-query", root, &["-Wf", "${Version}", &package]))?;
    Ok(version.split('-').next().unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_release_needs_a_date() {
        let changes = "## Unreleased\n\n## 1.1.0 - 2026-12-28\n";
        assert_eq!(release_day(changes, "1.1.0").ok(), Some("2026-12-28"));
        assert_eq!(release_day(changes, "1.2.0-dev").ok(), Some("now"));
        assert!(release_day(changes, "1.2.0").is_err());
        assert_eq!(debian_version("1.2.0-dev"), "1.2.0~dev");
    }
}
