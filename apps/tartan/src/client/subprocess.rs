//! Runs `kubectl` or `ssh` with some input, and collects its output.

use std::io::Write;
use std::process::{Command, Stdio};

use tartan_api::rpc::{Failure, FailureCode};

/// Runs a command with `input` on standard input, and returns its standard output. Error messages are prefixed with `name`.
pub(crate) fn output(command: &mut Command, input: &[u8], name: &str) -> Result<Vec<u8>, Failure> {
    let failure = |message| Failure { code: FailureCode::TryAgain, message };
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let started = piped.spawn().and_then(|mut child| {
        // Ignore write errors: a program that exits before reading all input reports the reason itself.
        if let Some(mut stdin) = child.stdin.take() {
            let _ = stdin.write_all(input);
        }
        child.wait_with_output()
    });
    let output = started
        .map_err(|error| failure(format!("cannot run {}: {error}", command.get_program().display())))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let (stderr, prefix) = (String::from_utf8_lossy(&output.stderr), format!("{name}: "));
    Err(failure(match stderr.trim() {
        "" => format!("{prefix}{}", output.status),
        text => format!("{prefix}{}", text.strip_prefix(&prefix).unwrap_or(text)),
    }))
}
