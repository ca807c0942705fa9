//! Renderer for the subset of Helm's template language that Tartan's chart uses: `if`, `else`, `range` and `end` on their own
//! lines, and values inside a line.
//!
//! Any other line that consists only of an action is skipped. Such lines set variables from data that only Helm has, and these
//! variables evaluate to false here.

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use serde_json::Value;

/// An action that opens a block. It controls the lines up to the matching `end`.
enum Block<'a> {
    If(&'a str),
    Range(&'a str),
}

/// Renders a template with the given values. A missing value is treated as `null`.
pub(super) fn fill_in(template: &str, values: &Value) -> String {
    let lines: Vec<&str> = template.lines().collect();
    let mut text = String::with_capacity(template.len());
    add(&lines, values, &Value::Null, &mut text);
    text
}

/// Renders `lines` and appends the result to `text`. `item` is the current element of the enclosing `range`.
fn add(lines: &[&str], values: &Value, item: &Value, text: &mut String) {
    let mut rest = lines;
    while let Some((line, behind)) = rest.split_first() {
        let Some(block) = block(line) else {
            if action(line).is_none() {
                add_line(line, values, item, text);
            }
            rest = behind;
            continue;
        };
        let (inner, end) = behind.split_at(length(behind, "end"));
        match block {
            Block::If(condition) => {
                let (then, otherwise) = inner.split_at(length(inner, "else"));
                add(
                    if evaluate_condition(condition, values, item) { then } else { otherwise },
                    values,
                    item,
                    text,
                );
            }
            Block::Range(path) => {
                for item in value(path, values, item).as_array().into_iter().flatten() {
                    add(inner, values, item, text);
                }
            }
        }
        rest = end.get(1..).unwrap_or_default();
    }
}

/// Returns the text between `{{-` and `}}` if the line consists of only this action.
fn action(line: &str) -> Option<&str> {
    Some(line.trim().strip_prefix("{{-")?.strip_suffix("}}")?.trim())
}

fn block(line: &str) -> Option<Block<'_>> {
    let action = action(line)?;
    let condition = action.strip_prefix("if ").map(Block::If);
    condition.or_else(|| action.strip_prefix("range ").map(Block::Range))
}

/// Returns the number of lines before the first action `last` outside nested blocks, or the number of all lines if there is
/// none.
fn length(lines: &[&str], last: &str) -> usize {
    let mut depth = 0_usize;
    let is_last = |line: &&str| {
        match action(line) {
            Some(action) if action == last && depth == 0 => return true,
            Some("end") => depth = depth.saturating_sub(1),
            _ => depth += usize::from(block(line).is_some()),
        }
        false
    };
    lines.iter().position(is_last).unwrap_or(lines.len())
}

fn add_line(line: &str, values: &Value, item: &Value, text: &mut String) {
    let mut rest = line;
    while let Some((before, (expression, behind))) =
        rest.split_once("{{").and_then(|(before, from)| Some((before, from.split_once("}}")?)))
    {
        text.push_str(before);
        text.push_str(&evaluate(expression.trim(), values, item));
        rest = behind;
    }
    text.push_str(rest);
    text.push('\n');
}

/// Evaluates `VALUE` or `toJson VALUE`, which may be followed by `| sha256sum` and `| trunc LENGTH`.
fn evaluate(expression: &str, values: &Value, item: &Value) -> String {
    if let Some((input, length)) = expression.rsplit_once(" | trunc ") {
        return evaluate(input, values, item).chars().take(length.parse().unwrap_or(usize::MAX)).collect();
    }
    if let Some(input) = expression.strip_suffix(" | sha256sum") {
        return sha256(&evaluate(input, values, item));
    }
    match (expression.strip_prefix("toJson "), value(expression, values, item)) {
        (Some(path), _) => value(path, values, item).to_string(),
        (None, Value::String(word)) => word.clone(),
        (None, other) => other.to_string(),
    }
}

/// Returns the SHA-256 digest of a text in hexadecimal.
pub(super) fn sha256(text: &str) -> String {
    HEXLOWER.encode(digest(&SHA256, text.as_bytes()).as_ref())
}

/// Returns the value at a path such as `.Values.image`. The path `.` yields `item`.
fn value<'a>(path: &str, values: &'a Value, item: &'a Value) -> &'a Value {
    let path = path.trim();
    match path.strip_prefix(".Values") {
        Some(path) => values.pointer(&path.replace('.', "/")).unwrap_or(&Value::Null),
        None if path == "." => item,
        None => &Value::Null,
    }
}

/// Evaluates a condition: a value, `not VALUE`, `ne EXPRESSION "word"`, or `kindIs "string" VALUE`.
fn evaluate_condition(condition: &str, values: &Value, item: &Value) -> bool {
    if let Some(path) = condition.strip_prefix("not ") {
        return !is_true(value(path, values, item));
    }
    if let Some(path) = condition.strip_prefix("kindIs \"string\" ") {
        return value(path, values, item).is_string();
    }
    match condition.strip_prefix("ne ").and_then(|rest| rest.rsplit_once(' ')) {
        Some((left, word)) => evaluate(left.trim_matches(['(', ')']), values, item) != word.trim_matches('"'),
        None => is_true(value(condition, values, item)),
    }
}

/// Returns the truth value as Go templates define it: null, zero and empty values are false.
fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(is) => *is,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(keys) => !keys.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_lists_and_conditions_are_filled_in() {
        let template = "a: {{ toJson .Values.a }}\n{{- if .Values.b.c }}\nb: x\n{{- range .Values.d }}\n- {{ . }}: {{ toJson . }}\n{{- end }}\n{{- end }}\n  {{- if .Values.e }}\ne\n  {{- end }}\nf\n";
        let values = json!({"a": {"k": "v"}, "b": {"c": true}, "d": ["x", "y"], "e": ""});
        assert_eq!(fill_in(template, &values), "a: {\"k\":\"v\"}\nb: x\n- x: \"x\"\n- y: \"y\"\nf\n");
        assert_eq!(fill_in(template, &json!({"a": 1})), "a: 1\nf\n");
    }
}
