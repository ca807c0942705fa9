//! Splits lists into objects and keeps the text of each. Parsing an object as untyped YAML and printing it again could change
//! values such as `no`, `1.10` and `0123`.

use std::borrow::Cow;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_saphyr::{Error, Location, Spanned};
use tartan_objects::object;

/// Part of a file that can be parsed by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Part<'a> {
    /// Number of lines in the file before this part.
    pub(crate) offset: u64,
    pub(crate) text: Cow<'a, str>,
}

#[derive(Deserialize)]
struct List {
    #[serde(default)]
    items: Option<Vec<Spanned<IgnoredAny>>>,
}

impl Part<'_> {
    /// Returns this part with `offset` added to its line offset. `offset` is the number of lines before the enclosing text.
    pub(crate) fn shifted_by(&self, offset: u64) -> Part<'_> {
        Part { offset: self.offset + offset, text: Cow::Borrowed(&self.text) }
    }

    /// Adds `apiVersion` and `kind` to the text of an object that lacks them.
    pub(crate) fn of_kind(&self, version: &str, kind: &str) -> Part<'static> {
        let words = self.text.trim_start();
        let indent = self.text.get(..self.text.len() - words.len()).unwrap_or_default();
        if let Some(rest) = words.strip_prefix('{') {
            let text = format!("{indent}{{\"apiVersion\": {version:?}, \"kind\": {kind:?}, {rest}");
            return Part { offset: self.offset, text: text.into() };
        }
        let text = format!("{indent}apiVersion: {version:?}\n{indent}kind: {kind:?}\n{}", self.text);
        Part { offset: self.offset.saturating_sub(2), text: text.into() }
    }
}

/// Splits a text of one or more concatenated JSON values into those values. Returns an empty list if the text is not JSON. Tabs
/// become spaces, because YAML does not allow tabs everywhere.
pub(crate) fn of_json(text: &str) -> Vec<Part<'_>> {
    let mut parts = Vec::new();
    if !text.trim_start().starts_with(['{', '[']) {
        return parts;
    }
    let (mut start, mut offset) = (0, 0);
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    while let Some(value) = values.next() {
        let part = text.get(start..values.byte_offset()).unwrap_or_default();
        if value.is_err() {
            return Vec::new();
        }
        let text = if part.contains('\t') { part.replace('\t', " ").into() } else { Cow::Borrowed(part) };
        parts.push(Part { offset, text });
        start = values.byte_offset();
        offset += part.matches('\n').count() as u64;
    }
    parts
}

/// Returns true if the text is a top-level YAML or JSON array.
pub(crate) fn is_array(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim_start);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with('#')).unwrap_or_default();
    first.starts_with("- ") || first.starts_with('[')
}

/// Returns the objects of a top-level array.
///
/// # Errors
/// Fails if the text is not a valid YAML array.
pub(crate) fn of_array(text: &str) -> Result<Vec<Part<'_>>, Error> {
    let items: Vec<Spanned<IgnoredAny>> = object::from_yaml(text)?;
    Ok(cut(text, &items))
}

/// Returns the objects under the key `items`.
///
/// # Errors
/// Fails if the text is not valid YAML, or `items` is not a list.
pub(crate) fn of_list(text: &str) -> Result<Vec<Part<'_>>, Error> {
    let List { items } = object::from_yaml(text)?;
    Ok(cut(text, &items.unwrap_or_default()))
}

fn cut<'a>(text: &'a str, items: &[Spanned<IgnoredAny>]) -> Vec<Part<'a>> {
    items.iter().filter_map(|item| part(text, item.referenced)).collect()
}

/// Returns the object at a position, indented as in the file so that error messages have the right column.
fn part(text: &str, at: Location) -> Option<Part<'_>> {
    let start = usize::try_from(at.span().byte_offset()?).ok()?;
    let indent = usize::try_from(at.column()).ok()?.saturating_sub(1);
    let rest = text.get(start..)?;
    let item = if rest.starts_with(['{', '[']) { in_brackets(rest) } else { indented(rest, indent) };
    Some(Part { offset: at.line().saturating_sub(1), text: format!("{}{item}", " ".repeat(indent)).into() })
}

/// Returns the first line, and the following lines that are indented by at least `indent` or are blank or comments.
fn indented(text: &str, indent: usize) -> &str {
    let is_within = |line: &str| {
        let words = line.trim_start_matches(' ');
        words.trim().is_empty() || words.starts_with('#') || line.len() - words.len() >= indent
    };
    let lines = text.split_inclusive('\n').enumerate();
    let length =
        lines.take_while(|(number, line)| *number == 0 || is_within(line)).map(|(_, line)| line.len()).sum();
    text.get(..length).unwrap_or(text)
}

/// Returns the text up to and including the bracket that closes the first opening bracket.
fn in_brackets(text: &str) -> &str {
    let (mut depth, mut quote, mut is_escaped, mut is_comment, mut before) =
        (0_usize, None, false, false, ' ');
    for (at, c) in text.char_indices() {
        match (quote, c) {
            _ if is_comment => is_comment = c != '\n',
            _ if is_escaped => is_escaped = false,
            (Some('"'), '\\') => is_escaped = true,
            (Some(open), _) if c == open => quote = None,
            (Some(_), _) => {}
            // A quote character inside a word does not start a string.
            (None, '"' | '\'') if !before.is_alphanumeric() => quote = Some(c),
            (None, '#') if before.is_whitespace() => is_comment = true,
            (None, '{' | '[') => depth += 1,
            (None, '}' | ']') if depth <= 1 => return text.get(..=at).unwrap_or(text),
            (None, '}' | ']') => depth -= 1,
            _ => {}
        }
        before = c;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(parts: &[Part<'_>]) -> Vec<(u64, String)> {
        parts.iter().map(|part| (part.offset, part.text.trim_end().to_owned())).collect()
    }

    #[test]
    fn items_keep_their_text_and_line_offset() {
        let text = "kind: List\nitems:\n- a: no\n  b: |\n    x\n\n    y\n# next\n-   c: 1.10\nmetadata: {}\n";
        let found = texts(&of_list(text).unwrap());
        assert_eq!(found, [(2, "  a: no\n  b: |\n    x\n\n    y\n# next".into()), (8, "    c: 1.10".into())]);
        let text = "items: [{a: 'it''s }', b: \"\\\"}\"}, # }\n  {c: [no]}]\n";
        let found = texts(&of_list(text).unwrap());
        assert_eq!(found, [(0, "        {a: 'it''s }', b: \"\\\"}\"}".into()), (1, "  {c: [no]}".into())]);
        assert_eq!(texts(&of_array("# x\n- a: 1\n- b: 2\n").unwrap()).len(), 2);
        assert!(of_list("kind: List\nitems:\n").unwrap().is_empty());
        assert!(of_list("items: 7\n").is_err());
    }

    #[test]
    fn concatenated_json_values_are_split() {
        let text = "{\"a\":1}\n{\"b\":2}{\"c\":3}\n";
        let found = texts(&of_json(text));
        assert_eq!(found, [(0, "{\"a\":1}".into()), (0, "\n{\"b\":2}".into()), (1, "{\"c\":3}".into())]);
        assert_eq!(texts(&of_json("{\n\t\"a\": 1}")), [(0, "{\n \"a\": 1}".into())]);
        assert!(of_json("{a: 1}").is_empty() && of_json("a: 1").is_empty());
    }

    #[test]
    fn a_missing_kind_is_added() {
        let block = Part { offset: 4, text: "  a: 1\n".into() }.of_kind("v1", "Pod");
        assert_eq!(block, Part { offset: 2, text: "  apiVersion: \"v1\"\n  kind: \"Pod\"\n  a: 1\n".into() });
        let flow = Part { offset: 4, text: " {}".into() }.of_kind("v1", "Pod");
        assert_eq!(flow.text, " {\"apiVersion\": \"v1\", \"kind\": \"Pod\", }");
    }
}
