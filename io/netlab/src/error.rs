//! Error types that have their own exit codes. All other errors are plain `anyhow` errors.

use thiserror::Error;

/// A usage error: the request is invalid, or does not fit the lab's current state.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct Usage(pub String);

/// The error when an agent does not respond.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct Unreachable(pub String);

/// The error when the user interrupts the command.
#[derive(Debug, Error)]
#[error("interrupted")]
pub struct Interrupted;

/// Returns the exit code for an error of this crate: 2 for wrong usage, 3 if an agent is unreachable, 130 if interrupted, and 1
/// otherwise.
pub fn exit_code(error: &anyhow::Error) -> u8 {
    if error.is::<Interrupted>() {
        130
    } else if error.is::<Usage>() {
        2
    } else if error.is::<Unreachable>() {
        3
    } else {
        1
    }
}

/// Combines the failures in `results` into one error, so that a teardown can try every step instead of stopping at the first
/// failure.
///
/// # Errors
/// Fails if any result is an error.
pub(crate) fn gather(
    what: &str,
    results: impl IntoIterator<Item = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let failed: Vec<String> =
        results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
    if failed.is_empty() { Ok(()) } else { anyhow::bail!("{what}: {}", failed.join("\n  ")) }
}

/// Checks that the process is root, on the host or after [`crate::rootless::enter`].
///
/// # Errors
/// Returns [`Usage`] if it is not, or if it lacks capabilities.
pub fn require_root() -> anyhow::Result<()> {
    if tartan_privileges::is_privileged() {
        return Ok(());
    }
    anyhow::bail!(Usage(format!("only root can use this lab: {}", tartan_privileges::NEEDS_ROOT)))
}
