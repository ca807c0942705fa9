//! Generates the reference's tables of keys from the doc comments of the types that read them.

use std::fmt::Write;
use std::{env, fs};

use crate::root;

/// Ends a generated part of a page.
const END: &str = "<!-- end -->\n";

/// A key of an object or of a configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DocumentedKey {
    /// The key as users write it.
    pub name: String,
    /// Its doc comment, which ends with `Default: VALUE.` or, as in a program's help, with `[default: VALUE]`.
    pub comment: String,
}

/// Returns the fields of a struct in a source file below the root, with names in camel case.
pub fn documented_fields(path: &str, name: &str) -> Vec<DocumentedKey> {
    fields_in(&fs::read_to_string(root().join(path)).expect("a source file"), name)
}

/// Relies on rustfmt, which gives each field a line.
fn fields_in(source: &str, name: &str) -> Vec<DocumentedKey> {
    let (_, body) = source.split_once(&format!("struct {name} {{\n")).expect("the struct");
    let (mut keys, mut comment) = (Vec::new(), Vec::new());
    let mut renamed = None;
    for line in body.lines().map(str::trim).take_while(|line| *line != "}") {
        if let Some(text) = line.strip_prefix("///") {
            comment.push(text.trim());
        } else if let Some(rest) = line.strip_prefix("#[serde(rename = \"") {
            renamed = rest.split('"').next().map(String::from);
        } else if let Some((field, _)) = line.split_once(": ").filter(|_| !line.starts_with(['#', '/'])) {
            let name = renamed.take().unwrap_or_else(|| in_camel_case(field.trim_start_matches("pub ")));
            keys.push(DocumentedKey { name, comment: std::mem::take(&mut comment).join(" ") });
        }
    }
    keys
}

/// Returns the key of a field in an object: `blockSize` for `block_size`.
pub fn in_camel_case(field: &str) -> String {
    let mut words = field.split('_');
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |key, word| key + &word[..1].to_uppercase() + &word[1..])
}

/// Returns a table for a page in `docs/reference`.
pub fn key_table(heading: &str, keys: &[DocumentedKey]) -> String {
    let mut table = format!("| {heading} | value | default |\n|---|---|---|\n");
    for DocumentedKey { name, comment } in keys {
        let comment = comment.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
        let of_help = comment.strip_suffix(']').and_then(|text| text.rsplit_once(" [default: "));
        let parts = of_help.or_else(|| comment.strip_suffix('.')?.rsplit_once(". Default: "));
        assert!(parts.is_some(), "the doc comment of `{name}` does not end with its default: {comment}");
        let (value, default) = parts.unwrap_or_default();
        writeln!(table, "| `{name}` | {} | {default} |", with_links(value)).expect("a string takes all");
    }
    table
}

/// Turns each `(docs/PAGE.md#SECTION)` into a link.
fn with_links(text: &str) -> String {
    let mut parts = text.split("(docs/");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| {
        let (page, rest) = part.split_once(')').expect("the end of a page's name");
        let title = page.rsplit(['/', '#']).next().unwrap_or_default().trim_end_matches(".md");
        format!("{text}([{}](../{page})){rest}", title.replace('-', " "))
    })
}

/// Checks that the generated part of a page is this text. Under `cargo xtask bless` it writes the part instead.
#[track_caller]
pub fn assert_generated(path: &str, source: &str, text: &str) {
    let begin = format!("<!-- `cargo xtask bless` generates this from {source} -->\n");
    let page = fs::read_to_string(root().join(path)).expect("a page");
    let (before, rest) = page.split_once(&begin).expect("the line that begins the generated part");
    let (_, after) = rest.split_once(END).expect("the line that ends the generated part");
    assert_generated_file(path, &format!("{before}{begin}\n{text}\n{END}{after}"));
}

/// Checks that a file below the root is this text. Under `cargo xtask bless` it writes the file instead.
#[track_caller]
pub fn assert_generated_file(path: &str, text: &str) {
    let file = root().join(path);
    if env::var("INSTA_UPDATE").is_ok_and(|how| how == "always") {
        fs::write(&file, text).expect("a file that can be written");
    }
    assert!(fs::read_to_string(file).is_ok_and(|old| old == text), "{path} is old: cargo xtask bless");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_become_rows() {
        let source = "struct A {\n    x: u8,\n}\npub struct B {\n    /// One | two\n    /// (docs/guides/a.md#b-c). \
                      Default: 7.\n    #[serde(default = \"B::usual\")]\n    pub block_size: u8,\n    \
                      /// Help [default: [::1]]\n    y: u8,\n}\n";
        assert_eq!(
            key_table("key", &fields_in(source, "B")),
            "| key | value | default |\n|---|---|---|\n\
             | `blockSize` | One \\| two ([b c](../guides/a.md#b-c)) | 7 |\n| `y` | Help | [::1] |\n"
        );
    }

    #[test]
    #[should_panic(expected = "does not end with its default")]
    fn a_key_has_a_default() {
        key_table("key", &[DocumentedKey { name: "x".into(), comment: "A number.".into() }]);
    }
}
