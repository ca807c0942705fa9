//! Lint for the reference of conditions. People write alerts on their codes, so each code has a row there.

use std::collections::BTreeMap;

use super::workspace::{Breach, File, Lint, Workspace};

/// Every lint of this file.
pub(crate) const LINTS: &[Lint] = &[the_reference_has_every_condition];

const REFERENCE: &str = "docs/reference/conditions.md";
/// Enums whose variants have codes.
const ENUMS: [&str; 2] = ["core/decide/src/condition.rs", "core/paths/src/reason.rs"];
/// Nothing outside of this folder can make a report of the agent.
const REPORTS: &str = "apps/tartand/src/query/";
/// `kubectl tartan` reports nodes without an agent.
const ABSENT: &str = "apps/tartan/src/cluster/nodes.rs";
/// The backends of a cluster add notes, which become reports.
const NOTE: &str = "Note {";
const BACKENDS: [&str; 2] = ["core/gossip/src/", "apps/tartand/src/cluster/"];
/// A state of BGP, which is written like a code.
const NO_CODE: &str = "Established";

fn the_reference_has_every_condition(workspace: &Workspace) -> Vec<Breach> {
    let mut codes: BTreeMap<&str, &str> = BTreeMap::new();
    for file in workspace.files.iter().filter(|file| has_codes(file)) {
        codes.extend(codes_in(&file.text).map(|code| (code, file.path.as_str())));
    }
    let page = workspace.files.iter().find(|file| file.path == REFERENCE);
    let rows: Vec<&str> = page.map(|page| rows_in(&page.text).collect()).unwrap_or_default();
    let mut breaches = Vec::new();
    for (code, path) in &codes {
        let count = rows.iter().filter(|row| *row == code).count();
        if count != 1 {
            breaches.push(breach(format!("has {count} rows for {code} of {path}: write one")));
        }
    }
    let unknown = rows.iter().filter(|row| !codes.contains_key(*row));
    breaches.extend(unknown.map(|row| breach(format!("has a row for {row}, which is gone: remove it"))));
    breaches
}

fn has_codes(file: &File) -> bool {
    let is_below = |folder: &str| file.path.starts_with(folder);
    ENUMS.contains(&file.path.as_str())
        || is_below(REPORTS)
        || file.path == ABSENT
        || BACKENDS.into_iter().any(is_below) && file.text.contains(NOTE)
}

/// The strings that are one word with a capital, those of tests left out.
fn codes_in(text: &str) -> impl Iterator<Item = &str> {
    let code = text.split("\nmod tests {").next().unwrap_or_default();
    code.split('"').filter(|word| is_code(word))
}

fn is_code(word: &str) -> bool {
    let is_word = word.chars().all(|c| c.is_ascii_alphanumeric());
    is_word && word.starts_with(|c: char| c.is_ascii_uppercase()) && word != NO_CODE
}

/// The first cell of each row that begins with code.
fn rows_in(page: &str) -> impl Iterator<Item = &str> {
    page.lines().filter_map(|line| Some(line.strip_prefix("| `")?.split_once('`')?.0))
}

fn breach(what: String) -> Breach {
    Breach { path: REFERENCE.into(), what, lint: "the reference has every condition" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_without_a_row_and_a_row_without_a_code_are_reported() {
        let page = "| code | |\n|---|---|\n| `OfEnum` | `X` |\n| `Old` | |\n| `OfNote` | |\n| `OfNote` | |\n";
        let files = [
            (ENUMS[0], "#[error(\"No {path}\")]\nA => \"OfEnum\",\nmod tests {\n\"OfTest\""),
            ("apps/tartand/src/query/a.rs", "\"Established\"; Report::new(\n    \"OfReport\", \"a\")"),
            ("core/gossip/src/a.rs", "let code = \"OfNote\"; Note { code }"),
            ("core/gossip/src/b.rs", "\"OfNothing\""),
            (REFERENCE, page),
        ];
        let found = the_reference_has_every_condition(&Workspace::of_files(&files));
        let found: Vec<&str> = found.iter().map(|breach| breach.what.as_str()).collect();
        assert_eq!(
            found,
            [
                "has 2 rows for OfNote of core/gossip/src/a.rs: write one",
                "has 0 rows for OfReport of apps/tartand/src/query/a.rs: write one",
                "has a row for Old, which is gone: remove it",
            ]
        );
    }
}
