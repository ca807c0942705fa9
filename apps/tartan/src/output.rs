//! Output formats, and functions that write to standard output and standard error.

pub(crate) mod table;
pub(crate) mod terminal;
pub(crate) mod waiting;

use std::fmt;
use std::io::{self, Write};

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde::Serialize;

use crate::output::terminal::escape_sequence;

/// Output format of a command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable; on a terminal, only the columns that fit
    #[default]
    Table,
    /// All columns, as when the output is piped
    Wide,
    /// Machine-readable; the field names are stable
    Json,
    /// Objects as `apply` reads them
    Yaml,
}

/// Returns the value as pretty-printed JSON with a trailing newline.
pub(crate) fn json(value: &impl Serialize) -> Result<String> {
    Ok(serde_json::to_string_pretty(value).context("cannot write the output as JSON")? + "\n")
}

/// Writes to standard output. A closed pipe, as with `| head -1`, is not an error.
pub(crate) fn print(text: &str) -> Result<()> {
    try_print(text)?;
    Ok(())
}

/// Writes to standard output as [`print`] does. Returns false if the reader has closed the pipe.
pub(crate) fn try_print(text: &str) -> Result<bool> {
    let mut output = io::stdout().lock();
    match output.write_all(text.as_bytes()).and_then(|()| output.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        written => written.map(|()| true).context("cannot write to standard output"),
    }
}

/// Writes human-readable text to standard output. Color marks become escape sequences, and other control characters become
/// spaces.
pub(crate) fn print_text(text: &str) -> Result<()> {
    try_print_text(text).map(drop)
}

/// Writes as [`print_text`] does. Returns false if the reader has closed the pipe.
pub(crate) fn try_print_text(text: &str) -> Result<bool> {
    let mut colored = String::new();
    for part in text.split_inclusive(|mark| escape_sequence(mark).is_some()) {
        match part
            .char_indices()
            .next_back()
            .and_then(|(end, mark)| Some((part.get(..end)?, escape_sequence(mark)?)))
        {
            Some((words, sequence)) => colored = colored + &sanitized(words) + sequence,
            None => colored += &sanitized(part),
        }
    }
    try_print(&colored)
}

/// Replaces control characters with spaces, so that untrusted names and messages cannot send escape sequences to the terminal.
fn sanitized(text: &str) -> String {
    text.replace(|c: char| c.is_control() && !matches!(c, '\n' | '\t'), " ")
}

/// Writes a line to standard error. Write errors are ignored, because a closed pipe or a full disk must not abort the command.
pub(crate) fn say(line: fmt::Arguments<'_>) {
    say_part(format_args!("{line}\n"));
}

/// Writes to standard error without a newline. Write errors are ignored.
pub(crate) fn say_part(text: fmt::Arguments<'_>) {
    let _ = io::stderr().write_all(sanitized(&text.to_string()).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_replaced() {
        assert_eq!(sanitized("a\u{1b}[2J\r\u{9b}b\tc\n"), "a [2J  b\tc\n");
    }
}
