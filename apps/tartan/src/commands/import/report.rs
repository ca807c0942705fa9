//! The report of an import: the outcome for each setting, and the ports to open.

use std::fmt;

use serde_json::Value;

/// Maximum number of characters of a value in the report. Longer values are truncated.
const MAX_VALUE: usize = 80;

/// The outcome of importing a setting. The report uses this order, so that the most important lines come last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ImportOutcome {
    Kept,
    Changed,
    WithoutEffect,
}

/// The outcome of importing a setting, and an explanation, which may be empty.
pub(super) type Verdict = (ImportOutcome, String);

pub(super) fn kept(note: &str) -> Verdict {
    (ImportOutcome::Kept, note.into())
}

pub(super) fn changed(note: &str) -> Verdict {
    (ImportOutcome::Changed, note.into())
}

pub(super) fn without_effect(note: &str) -> Verdict {
    (ImportOutcome::WithoutEffect, note.into())
}

#[derive(Debug, Default)]
pub(super) struct Report {
    lines: Vec<(ImportOutcome, String)>,
    /// The traffic that firewalls between nodes must allow.
    pub(super) ports: Vec<String>,
}

impl Report {
    /// Records the outcome for an item that is not a single setting, such as a whole object.
    pub(super) fn add(&mut self, subject: &str, (fate, note): Verdict) {
        let line = if note.is_empty() { subject.into() } else { format!("{subject}: {note}") };
        self.lines.push((fate, line.replace(char::is_control, " ")));
    }

    /// Records the outcome for one key of an object.
    pub(super) fn setting(&mut self, object: &str, key: &str, value: &Value, verdict: Verdict) {
        let mut text =
            value.as_str().filter(|text| !text.is_empty()).map_or_else(|| value.to_string(), Into::into);
        if let Some((end, _)) = text.char_indices().nth(MAX_VALUE) {
            text.replace_range(end.., "...");
        }
        self.add(&format!("{object} {key}={text}"), verdict);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (fate, word) in [
            (ImportOutcome::Kept, "kept"),
            (ImportOutcome::Changed, "changed"),
            (ImportOutcome::WithoutEffect, "without effect"),
        ] {
            for (_, line) in self.lines.iter().filter(|(of, _)| *of == fate) {
                writeln!(f, "{word}: {line}")?;
            }
        }
        if self.ports.is_empty() {
            return Ok(());
        }
        write!(f, "ports to open between nodes: {}", self.ports.join(", "))
    }
}

/// Returns the keys and values of a JSON object, skipping null values.
pub(super) fn entries(object: Option<&Value>) -> impl Iterator<Item = (&str, &Value)> {
    let all = object.and_then(Value::as_object).into_iter().flatten();
    all.map(|(key, value)| (key.as_str(), value)).filter(|(_, value)| !value.is_null())
}
