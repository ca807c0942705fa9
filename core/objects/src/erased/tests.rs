//! Checks that type-erased deserialization gives the same values and errors as direct deserialization.
#![allow(dead_code, reason = "values are only printed")]

use std::collections::BTreeMap;
use std::ffi::CString;
use std::num::NonZeroU16;

use serde::Deserialize;
use serde_json::Value;
use serde_saphyr::{Error, Spanned};

use super::read;
use crate::object::{from_yaml, options};
use crate::written::Whole;

/// A type with a field for every `Deserializer` method.
#[derive(Debug, Deserialize)]
struct Everything {
    flag: Option<bool>,
    small: Option<i8>,
    port: Option<NonZeroU16>,
    large: Option<u64>,
    ratio: Option<f32>,
    letter: Option<char>,
    text: Option<String>,
    bytes: Option<CString>,
    nothing: Option<Nothing>,
    list: Option<List>,
    pair: Option<(u8, String)>,
    map: Option<BTreeMap<u16, String>>,
    strict: Option<Strict>,
    choice: Option<Choice>,
    tagged: Option<Tagged>,
    either: Option<Either>,
    whole: Option<Whole>,
    place: Option<Spanned<u32>>,
    json: Option<Value>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

#[derive(Debug, Deserialize)]
struct Nothing;

#[derive(Debug, Deserialize)]
struct List(Vec<i32>);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Strict {
    known: u8,
    #[serde(default)]
    inner: Vec<Strict>,
}

#[derive(Debug, Deserialize)]
enum Choice {
    Unit,
    Newtype(u8),
    Tuple(u8, u8),
    Fields { a: u8 },
}

#[derive(Debug, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    First { a: u8 },
    Second,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Either {
    Number(u8),
    Word(String),
    Fields { a: u8 },
}

const KEYS: [&str; 20] = [
    "flag", "small", "port", "large", "ratio", "letter", "text", "bytes", "nothing", "list", "pair", "map",
    "strict", "choice", "tagged", "either", "whole", "place", "json", "other",
];

const VALUES: [&str; 46] = [
    "",
    "~",
    "yes",
    "'no'",
    "0",
    "0120",
    "-7",
    "300",
    "65536",
    "1.5",
    "1e999",
    ".nan",
    "x",
    "word",
    "'8'",
    "\"a\\tb\"",
    "!!str 5",
    "!!int '7'",
    "!!binary aGk=",
    "!Newtype 5",
    "!Fields {a: 1}",
    "!other x",
    "Unit",
    "{Newtype: 5}",
    "{Tuple: [1, 2]}",
    "{Tuple: []}",
    "{Fields: {a: x}}",
    "{Fields: {a: 1}}",
    "{type: First, a: 1}",
    "{type: Second}",
    "{type: Third}",
    "[]",
    "[1, b]",
    "[1, 2, 3]",
    "{}",
    "{a: 1}",
    "{a: 1, a: 2}",
    "{1: a, 2: b}",
    "{known: 7}",
    "{known: 7, inner: [{known: 1}, {known: x}]}",
    "{known: 7, other: 1}",
    "{<<: {known: 3}}",
    "*list",
    "*none",
    "&self [*self]",
    "{a: [",
];

/// Returns a YAML document for each combination of key and value.
fn texts() -> impl Iterator<Item = String> {
    let deep = format!("{}{}", "[".repeat(70), "]".repeat(70));
    let values: Vec<String> = VALUES.iter().map(|value| (*value).to_owned()).chain([deep]).collect();
    KEYS.into_iter().flat_map(move |key| {
        let text = |value: &String| format!("anchor: &list [1, x]\n{key}: {value}\nlast: 1\n");
        values.iter().map(text).collect::<Vec<_>>()
    })
}

#[test]
fn yaml_results_match_direct_deserialization() {
    let place = |read: &Result<Everything, Error>| read.as_ref().err().and_then(Error::location);
    let is_accepted = |text: String| {
        let direct = serde_saphyr::from_str_with_options::<Everything>(&text, options());
        let erased = from_yaml::<Everything>(&text);
        assert_eq!(format!("{erased:?}"), format!("{direct:?}"), "{text}");
        assert_eq!(place(&erased), place(&direct), "{text}");
        direct.is_ok()
    };
    // The parser passes tags only to Serde's own buffer, which it recognizes by its type.
    let is_buffered_tag =
        |text: &String| ["either: !", "tagged: !", "other: !"].iter().any(|start| text.contains(start));
    let outcomes: Vec<bool> = texts().filter(|text| !is_buffered_tag(text)).map(is_accepted).collect();
    let accepted = outcomes.iter().filter(|is_accepted| **is_accepted).count();
    assert!(accepted > 100 && outcomes.len() - accepted > 100, "{accepted} of {}", outcomes.len());
}

#[test]
fn json_results_match_direct_deserialization() {
    for value in texts().filter_map(|text| from_yaml::<Value>(&text).ok()) {
        let direct = Everything::deserialize(&value);
        let erased: serde_json::Result<Everything> = read(&value);
        assert_eq!(format!("{erased:?}"), format!("{direct:?}"), "{value}");
        let direct = serde_json::from_value::<Everything>(value.clone());
        let erased: serde_json::Result<Everything> = read(value.clone());
        assert_eq!(format!("{erased:?}"), format!("{direct:?}"), "{value}");
    }
}
