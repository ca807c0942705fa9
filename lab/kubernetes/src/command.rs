//! Helpers that run a command and wait for it to finish.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, bail};

/// Runs a command to completion, and returns its stdout.
///
/// # Errors
/// Fails if the command cannot be started or exits with a nonzero status. The error includes its stderr.
pub fn run(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot start {}", line_of(command)))?;
    check(command, &output)?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a command to completion, with `text` as its stdin.
///
/// # Errors
/// Fails in the same cases as [`run`].
pub fn feed(command: &mut Command, text: &str) -> Result<()> {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let child = piped.spawn();
    let mut child = child.with_context(|| format!("cannot start {}", line_of(command)))?;
    // Ignore write errors. If the command exits early, its status and stderr give the reason.
    child.stdin.take().context("no pipe")?.write_all(text.as_bytes()).ok();
    check(command, &child.wait_with_output()?)
}

fn check(command: &Command, output: &Output) -> Result<()> {
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    bail!("{} failed ({}): {}", line_of(command), output.status, errors.trim())
}

fn line_of(command: &Command) -> String {
    let program = Path::new(command.get_program());
    let name = program.file_name().unwrap_or(command.get_program());
    let words = std::iter::once(name).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_get_stdin_and_errors_include_stderr() {
        feed(Command::new("grep").args(["-q", "a"]), "a\n").unwrap();
        let error = run(Command::new("sh").args(["-c", "echo no >&2; exit 3"])).unwrap_err().to_string();
        assert!(error.starts_with("sh -c ") && error.ends_with("(exit status: 3): no"), "{error}");
    }
}
