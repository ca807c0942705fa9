//! Information about this machine: the current user, cache directories, and the description that accompanies measurements.

use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use cargo_metadata::MetadataCommand;
use nix::unistd::{AccessFlags, access};

use crate::run;

/// Returns true if the effective user is root.
///
/// # Errors
/// Fails if /proc is not mounted.
pub(crate) fn is_root() -> Result<bool> {
    // The effective user owns /proc/self. See proc(5).
    Ok(std::fs::metadata("/proc/self").context("cannot read /proc/self")?.uid() == 0)
}

/// Returns why this process cannot run the tests that configure the kernel, with the remedy.
pub(crate) fn why_not_root() -> Option<String> {
    if tartan_privileges::is_privileged() && tartan_privileges::is_in_user_namespace() {
        return Some(
            "cannot load BPF programs in a user namespace; run the command as the host's root".into(),
        );
    }
    why_no_namespace()
}

/// Returns why this process cannot create network namespaces as root, with the remedy.
pub(crate) fn why_no_namespace() -> Option<String> {
    let denied = tartan_privileges::try_as_root().err()?;
    Some(format!("{denied}; {}", tartan_privileges::NEEDS_ROOT))
}

/// Lets a command fail before a long build. `what` names the command in the error.
///
/// # Errors
/// Fails if this process cannot create network namespaces as root.
pub(crate) fn require_root(what: &str) -> Result<()> {
    if let Some(reason) = why_not_root() {
        bail!("{what} {reason}");
    }
    Ok(())
}

/// Returns why no lab can run here, not even in a user namespace, with the remedy.
///
/// # Errors
/// Fails if this program cannot start itself.
pub(crate) fn why_no_lab() -> Result<Option<String>> {
    if tartan_privileges::is_privileged() {
        return Ok(why_no_namespace());
    }
    // A process cannot leave a user namespace, so a child tries it.
    let output = Command::new(std::env::current_exe()?).arg("probe-user-namespace").output()?;
    if output.status.success() {
        return Ok(None);
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Ok(Some(format!(
        "{}; {}",
        message.trim().trim_start_matches("error: "),
        tartan_privileges::user_namespace_remedy()
    )))
}

/// Returns cargo's target directory.
///
/// # Errors
/// Fails if cargo cannot read the workspace.
pub(crate) fn target_directory(root: &Path) -> Result<PathBuf> {
    let metadata = MetadataCommand::new().manifest_path(root.join("Cargo.toml")).no_deps().exec();
    Ok(metadata.context("cargo metadata failed")?.target_directory.into())
}

/// Restarts this program with a home directory below `target`, if the user has none for caches, as `nobody` does.
///
/// # Errors
/// Fails if that directory cannot be written either.
pub(crate) fn ensure_home(root: &Path) -> Result<()> {
    if std::env::var_os("HOME").is_some_and(|home| access(home.as_os_str(), AccessFlags::W_OK).is_ok()) {
        return Ok(());
    }
    let home = target_directory(root)?.join("home");
    std::fs::create_dir_all(&home).with_context(|| format!("cannot create {}", home.display()))?;
    access(&home, AccessFlags::W_OK).with_context(|| format!("cannot write to {}", home.display()))?;
    println!("the home directory cannot be written, so caches go to {}", home.display());
    Err(Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env("HOME", home)
        .exec()
        .into())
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
pub(crate) fn git(root: &Path, arguments: &[&str]) -> Command {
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
