//! Helpers that run external programs. They print the command line, stream the output, and name the command in errors.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};

/// Returns a `cargo` command that runs in the workspace. It uses the same cargo binary that started xtask.
pub(crate) fn cargo(root: &Path, arguments: &[&str]) -> Command {
    let program = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = without_cargo_variables(program);
    command.current_dir(root).args(arguments);
    command
}

/// Returns a command without the `CARGO_PKG_*` and `CARGO_MANIFEST_*` variables that cargo set for xtask. Build scripts read
/// these variables, so cargo would rerun the scripts.
pub(crate) fn without_cargo_variables(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name
            .to_str()
            .is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"))
        {
            command.env_remove(name);
        }
    }
    command
}

/// Returns a command with the given arguments and `root` as its working directory.
pub(crate) fn command(program: impl AsRef<OsStr>, root: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root).args(arguments);
    command
}

/// Prints the command line, and runs the command with this process's standard streams.
///
/// # Errors
/// Fails if the command cannot be started or exits with a nonzero status.
pub(crate) fn shown(command: &mut Command) -> Result<()> {
    announce(command);
    let status = command.status().with_context(|| format!("cannot start `{}`", line_of(command)))?;
    if !status.success() {
        bail!("`{}` failed: {status}", line_of(command));
    }
    Ok(())
}

/// Prints the command line and runs the command. Prints each line of its standard output, then passes the line to `see`.
///
/// # Errors
/// Fails if the command cannot be started, its output cannot be read, or it exits with a nonzero status.
pub(crate) fn streamed(command: &mut Command, see: impl FnMut(&str)) -> Result<()> {
    streamed_with_start_hook(command, |_| Ok(()), see)
}

/// Runs a command like [`streamed`], and calls `begun` with the child process as soon as it has started.
///
/// # Errors
/// Fails in the same cases as [`streamed`], or if `begun` fails.
pub(crate) fn streamed_with_start_hook(
    command: &mut Command,
    begun: impl FnOnce(&Child) -> Result<()>,
    mut see: impl FnMut(&str),
) -> Result<()> {
    announce(command);
    let mut child = command
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot start `{}`", line_of(command)))?;
    begun(&child)?;
    if let Some(output) = child.stdout.take() {
        forward_lines(BufReader::new(output), &mut std::io::stdout().lock(), &mut see)?;
    }
    let status = child.wait()?;
    if !status.success() {
        bail!("`{}` failed: {status}", line_of(command));
    }
    Ok(())
}

/// Runs the command and returns its standard output. Its standard error goes to this process's standard error.
///
/// # Errors
/// Fails if the command cannot be started or exits with a nonzero status.
pub(crate) fn captured(command: &mut Command) -> Result<String> {
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("cannot start `{}`", line_of(command)))?;
    if !output.status.success() {
        bail!("`{}` failed: {}", line_of(command), output.status);
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs the command silently, and returns true if it succeeds.
pub(crate) fn works(command: &mut Command) -> bool {
    let status = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

/// Formats a duration for display, such as `4.2 s` or `3 min 07 s`.
pub(crate) fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    if seconds < 60 {
        format!("{:.1} s", duration.as_secs_f64())
    } else {
        format!("{} min {:02} s", seconds / 60, seconds % 60)
    }
}

fn announce(command: &Command) {
    println!("$ {}", line_of(command));
}

fn line_of(command: &Command) -> String {
    let program = Path::new(command.get_program());
    let name = program.file_name().unwrap_or(command.get_program());
    let words = std::iter::once(name).chain(command.get_args());
    words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ")
}

/// Copies each line of `output` to `out`, and passes it to `see`. Invalid UTF-8 is copied unchanged, because a test may print
/// any bytes.
fn forward_lines(mut output: impl BufRead, out: &mut impl Write, see: &mut impl FnMut(&str)) -> Result<()> {
    let mut line = Vec::new();
    while output.read_until(b'\n', &mut line)? > 0 {
        out.write_all(&line)?;
        out.flush()?;
        see(String::from_utf8_lossy(&line).trim_end());
        line.clear();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_for_display() {
        assert_eq!(format_duration(Duration::from_millis(4_240)), "4.2 s");
        assert_eq!(format_duration(Duration::from_secs(187)), "3 min 07 s");
    }

    #[test]
    fn a_command_that_fails_is_named() {
        let error = shown(&mut command("false", Path::new("/"), &["x"])).unwrap_err();
        assert!(error.to_string().starts_with("`false x` failed"), "{error}");
        let error = shown(&mut command("/no/such-program", Path::new("/"), &[])).unwrap_err();
        assert!(error.to_string().contains("cannot start `such-program`"), "{error}");
    }

    #[test]
    fn every_line_is_forwarded_unchanged_and_reported_once() {
        let (mut out, mut seen) = (Vec::new(), Vec::new());
        forward_lines(&b"a\n\xff\nb"[..], &mut out, &mut |line| seen.push(line.to_owned())).unwrap();
        assert_eq!(out, b"a\n\xff\nb");
        assert_eq!(seen, ["a", "\u{fffd}", "b"]);
    }
}
