//! Information about this machine: the current user, cache directories, and the description that accompanies measurements.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::run;

/// Returns true if the effective user is root.
///
/// # Errors
/// Fails if /proc is not mounted.
pub(crate) fn is_root() -> Result<bool> {
    // The effective user owns /proc/self. See proc(5).
    Ok(std::fs::metadata("/proc/self").context("cannot read /proc/self")?.uid() == 0)
}

/// Checks that this process runs as root, so that a command can fail before a long build. `what` names the command in the
/// error.
///
/// # Errors
/// Fails if the effective user is not root.
pub(crate) fn require_root(what: &str) -> Result<()> {
    if !is_root()? {
        bail!("{what} creates network namespaces and needs root: run it again as root");
    }
    Ok(())
}

/// Returns the path of a cache directory under `~/.cache`. The directory may not exist yet.
///
/// # Errors
/// Fails if `HOME` is not set.
pub(crate) fn cache(name: &str) -> Result<PathBuf> {
    let home = std::env::var_os("HOME").context("cannot locate the cache directory: HOME is not set")?;
    Ok(PathBuf::from(home).join(".cache").join(name))
}

/// Returns a Markdown list of the CPU, kernel, date and commit.
///
/// # Errors
/// Fails if `date` cannot be run or /proc cannot be read.
pub(crate) fn described(root: &Path) -> Result<String> {
    let cores = std::thread::available_parallelism()?;
    let kernel =
        std::fs::read_to_string("/proc/sys/kernel/osrelease").context("cannot read the kernel's release")?;
    let date = run::captured(&mut run::command("date", root, &["-u", "+%Y-%m-%d %H:%M UTC"]))?;
    Ok(format!(
        "- machine: {cores} cores ({})\n- kernel: {}\n- date: {}\n- commit: {}\n",
        processor(&std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default()),
        kernel.trim(),
        date.trim(),
        commit(root),
    ))
}

fn processor(cpuinfo: &str) -> &str {
    let model = cpuinfo.lines().find(|line| line.starts_with("model name"));
    model.and_then(|line| line.split_once(": ")).map_or("model unknown", |(_, model)| model.trim())
}

/// Returns the short commit hash, with `-dirty` if there are uncommitted changes. Returns `unknown` outside a git checkout.
fn commit(root: &Path) -> String {
    let described = run::captured(&mut git(root, &["describe", "--always", "--dirty", "--exclude=*"]));
    described.map_or_else(|_| "unknown".to_owned(), |hash| hash.trim().to_owned())
}

/// Returns a `git` command for the workspace. The command works even if the checkout belongs to another user.
pub(crate) fn git(root: &Path, arguments: &[&str]) -> std::process::Command {
    let mut command = run::command("git", root, &["-c", &format!("safe.directory={}", root.display())]);
    command.args(arguments);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_processor_is_named_once() {
        assert_eq!(
            processor("processor\t: 0\nmodel name\t: Loom 3000\nmodel name\t: Loom 3000\n"),
            "Loom 3000"
        );
        assert_eq!(processor("Features : fp"), "model unknown");
    }
}
