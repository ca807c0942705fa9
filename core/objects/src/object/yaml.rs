//! Parses YAML as Kubernetes does, and rewrites the parser's error messages for users.

use std::cell::Cell;
use std::rc::Rc;

use serde::de::{DeserializeOwned, DeserializeSeed};
use serde_json::Value;

use crate::erased::{AnySeed, read_by};

/// Returns parser options that match Kubernetes: `0120` is octal for 80, and non-finite floats such as `1e999` are
/// strings. Numbers and booleans may also be quoted.
pub fn options() -> serde_saphyr::Options {
    serde_saphyr::options! {
        with_snippet: false,
        legacy_octal_numbers: true,
        coerce_quoted_scalars: true,
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::AsString,
    }
}

/// Reads a YAML document as any type, with [`options`].
///
/// # Errors
/// Returns the parser's error, with line and column of the innermost value that is wrong.
pub fn from_yaml<T: DeserializeOwned>(text: &str) -> Result<T, serde_saphyr::Error> {
    read_by(|seed| parse(text, seed))
}

/// Runs the YAML parser. This function is not generic, so the parser is compiled once and not for every `T` of
/// [`from_yaml`].
fn parse<'de>(text: &'de str, seed: AnySeed<'_, 'de>) -> Result<(), serde_saphyr::Error> {
    serde_saphyr::with_deserializer_from_str_with_options(text, options_for(text), |from| {
        seed.deserialize(from)
    })
}

fn options_for(text: &str) -> serde_saphyr::Options {
    let mut options = options();
    // The parser's default limits guard against alias expansion, but a list of a thousand pods also exceeds them.
    // Without aliases, a document never has more YAML nodes than bytes.
    if let Some(budget) = &mut options.budget {
        budget.max_nodes = budget.max_nodes.max(text.len());
        budget.max_events = budget.max_events.max(2 * text.len());
    }
    options
}

/// Limits the expansion of YAML aliases across all documents. The parser's own limit applies to each document
/// separately.
#[derive(Debug, Clone, Default)]
pub struct AliasBudget(Rc<Cell<usize>>);

impl AliasBudget {
    /// Maximum number of values that aliases may add, beyond one value per byte of input.
    const VALUES: usize = 250_000;
    /// The number of bytes of expanded strings that count as one value.
    const BYTES_PER_VALUE: usize = 256;
    /// The error message for when the budget is used up.
    pub const EXCEEDED: &str = "input too large: YAML aliases expand to too much data";

    /// Charges a document to the budget, which clones share. Returns false if the budget is exceeded.
    pub fn admits(&self, text: &str) -> bool {
        if !text.contains('&') || !text.contains('*') {
            return true;
        }
        let (spent, length) = (Rc::clone(&self.0), text.len());
        if spent.get() <= AliasBudget::VALUES {
            let options = options_for(text).with_budget_report(move |report| {
                let values = report.nodes + report.total_scalar_bytes / AliasBudget::BYTES_PER_VALUE;
                spent.set(spent.get() + values.saturating_sub(length));
            });
            // The caller reports syntax errors when it parses the document.
            let _ = serde_saphyr::from_str_with_options::<Value>(text, options);
        }
        self.0.get() <= AliasBudget::VALUES
    }
}

/// Avoids saying "this line", because the parser may report the previous line.
const TAB: &str = "a line is indented with a tab; use spaces";

/// Prefixes of the parser's error messages, each with the replacement that users see.
const REASONS: [(&str, &str); 22] = [
    (
        "alias references unknown anchor",
        "this YAML alias refers to another object in the list; replace it with the value",
    ),
    ("cannot deserialize null into string", "the value is missing; expected a string"),
    ("externally tagged enum expected", "expected a single keyword"),
    ("expected string key for externally tagged enum", "expected a single keyword"),
    ("non-finite float", "this value is parsed as a number; write it in quotes"),
    ("did not find expected <document start>", "expected `key: value`"),
    ("invalid i64", "expected a whole number"),
    ("expected mapping start", "expected `key: value`"),
    ("expected sequence start", "expected a list"),
    ("expected string scalar", "expected a string"),
    ("invalid boolean", "expected true or false"),
    ("invalid u8", "expected a number from 0 to 255"),
    ("invalid u16", "expected a number from 0 to 65535"),
    ("invalid u32", "expected a non-negative integer"),
    ("invalid value: integer `0`, expected a nonzero u16", "expected a number from 1 to 65535"),
    ("invalid value: integer `0`, expected a nonzero u32", "expected a number from 1 to 4294967295"),
    ("tabs disallowed", TAB),
    ("tab cannot be used as indentation", TAB),
    ("while scanning a plain scalar, found a tab", TAB),
    ("multiple YAML documents", "another object begins here; add a `---` line before it"),
    ("budget breached", "input too large: too many YAML aliases, or nested too deeply"),
    ("recursion limit", "input too large: it is nested too deeply"),
];

/// Rewrites a parser error message in plain words, and removes the line and column from it.
pub fn reason(message: &str) -> String {
    let first = message.lines().next().unwrap_or_default();
    let first = first.split(" at line ").next().unwrap_or(first).trim_start_matches("error: ");
    let summary = first.split(", set DuplicateKeyPolicy").next().unwrap_or(first);
    if let Some((_, expected)) = summary.split_once("invalid type: unit value, expected ") {
        return format!("the value is missing; expected {expected}");
    }
    let known = REASONS.iter().find(|(begins, _)| summary.starts_with(begins));
    known.map_or(summary, |(_, replacement)| replacement).to_string()
}
