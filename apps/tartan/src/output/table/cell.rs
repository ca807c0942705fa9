//! Formats values as table cells.

use std::fmt::Display;

/// Replaces control characters with spaces, so that untrusted text cannot send escape sequences to the terminal.
pub(super) fn clean(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

pub(super) fn some(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}

pub(super) fn list(values: &[impl Display]) -> String {
    let values: Vec<String> = values.iter().map(ToString::to_string).collect();
    if values.is_empty() { "-".into() } else { values.join(",") }
}

pub(crate) fn yes(value: bool) -> String {
    if value { "yes" } else { "no" }.into()
}
