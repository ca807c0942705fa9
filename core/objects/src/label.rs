//! Kubernetes labels and label selectors.

mod change;

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize, Serializer};
use thiserror::Error;

pub use change::{InvalidLabelChange, LabelChange};

/// Maximum number of labels on an object.
pub const MAX_LABELS: usize = 256;
/// A label that selectors see on every pod and container. Its value is the pod's name.
pub const POD_NAME_LABEL: &str = "tartan.dev/name";
/// Maximum number of requirements in a label selector.
pub const MAX_REQUIREMENTS: usize = 256;

/// The reason why a label or label selector is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum LabelError {
    #[error(
        "{text:?} is not a valid label key: use 1 to 63 letters, digits, `-`, `_` and `.`, beginning and ending \
         with a letter or digit, optionally prefixed by a DNS name and a slash"
    )]
    Key { text: String },
    #[error(
        "{text:?} is not a valid label value: use at most 63 letters, digits, `-`, `_` and `.`, beginning and \
         ending with a letter or digit"
    )]
    Value { text: String },
    #[error("an object can have at most {MAX_LABELS} labels")]
    Count,
    /// An operator with the wrong number of values.
    #[error("{operator} {wants}")]
    Values {
        operator: Operator,
        /// The rest of the message, which states how many values the operator takes.
        wants: &'static str,
    },
    #[error("a label selector can have at most 256 requirements")]
    Requirements,
}

/// A label key, which must be a qualified name (Kubernetes, "Labels and Selectors").
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LabelKey(String);

/// A label value. `null` is parsed as the empty string.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Option<String>", into = "String")]
pub struct LabelValue(String);

pub type Labels = BTreeMap<LabelKey, LabelValue>;

/// Converts labels to plain strings, on which selectors are evaluated.
pub fn texts(labels: &Labels) -> BTreeMap<String, String> {
    labels.iter().map(|(name, value)| (name.as_str().to_owned(), value.as_str().to_owned())).collect()
}

impl Borrow<str> for LabelKey {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl LabelKey {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl LabelValue {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for LabelKey {
    type Error = LabelError;
    fn try_from(text: String) -> Result<Self, LabelError> {
        let (prefix, name) = text.split_once('/').map_or((None, text.as_str()), |(a, b)| (Some(a), b));
        let prefixed = prefix.is_none_or(|prefix| prefix.parse::<tartan_model::Name>().is_ok());
        if prefixed && !name.is_empty() && is_value(name) {
            return Ok(LabelKey(text));
        }
        Err(LabelError::Key { text: shorten(&text) })
    }
}

impl TryFrom<String> for LabelValue {
    type Error = LabelError;
    fn try_from(text: String) -> Result<Self, LabelError> {
        if is_value(&text) { Ok(LabelValue(text)) } else { Err(LabelError::Value { text: shorten(&text) }) }
    }
}

impl TryFrom<Option<String>> for LabelValue {
    type Error = LabelError;
    fn try_from(text: Option<String>) -> Result<Self, LabelError> {
        text.unwrap_or_default().try_into()
    }
}

impl From<LabelKey> for String {
    fn from(key: LabelKey) -> String {
        key.0
    }
}

impl From<LabelValue> for String {
    fn from(value: LabelValue) -> String {
        value.0
    }
}

fn is_value(text: &str) -> bool {
    let edge = |c: Option<char>| c.is_none_or(|c| c.is_ascii_alphanumeric());
    text.len() <= 63
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'))
        && edge(text.chars().next())
        && edge(text.chars().next_back())
}

/// Returns the start of a text, short enough to quote in an error message.
pub fn shorten(text: &str) -> String {
    text.chars().take(80).collect()
}

/// A label selector. All of its conditions must match, and an empty selector selects everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, try_from = "WrittenSelector")]
pub struct LabelSelector {
    /// Labels that must have exactly these values.
    #[serde(skip_serializing_if = "MatchLabels::is_empty")]
    pub match_labels: MatchLabels,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub match_expressions: Vec<Requirement>,
}

/// The `matchLabels` of a selector, sorted by key. A cluster can have tens of thousands of selectors, and even with one label a
/// [`Labels`] map takes ten times as much memory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MatchLabels(Box<[(LabelKey, LabelValue)]>);

impl MatchLabels {
    pub fn iter(&self) -> impl Iterator<Item = (&LabelKey, &LabelValue)> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<Labels> for MatchLabels {
    fn from(labels: Labels) -> MatchLabels {
        let mut pairs = Vec::with_capacity(labels.len());
        pairs.extend(labels);
        MatchLabels(pairs.into())
    }
}

impl Serialize for MatchLabels {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl LabelSelector {
    /// Returns true if the selector matches an object. `value_of` returns the value of one of the object's labels.
    pub fn matches<'a>(&self, value_of: impl Fn(&str) -> Option<&'a str>) -> bool {
        let holds = |requirement: &Requirement| {
            let value = value_of(requirement.key.as_str());
            let is_listed = requirement.values.iter().any(|listed| Some(listed.as_str()) == value);
            match requirement.operator {
                Operator::In => is_listed,
                Operator::NotIn => !is_listed,
                Operator::Exists => value.is_some(),
                Operator::DoesNotExist => value.is_none(),
            }
        };
        self.match_labels.iter().all(|(key, value)| value_of(key.as_str()) == Some(value.as_str()))
            && self.match_expressions.iter().all(holds)
    }
}

/// A condition on one label: an element of `matchExpressions`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, try_from = "WrittenRequirement")]
pub struct Requirement {
    pub key: LabelKey,
    pub operator: Operator,
    /// The values of `In` and `NotIn`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub values: Vec<LabelValue>,
}

/// The operator of a [`Requirement`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operator {
    /// The label has one of the values.
    In,
    /// The label is absent, or has none of the values.
    NotIn,
    Exists,
    DoesNotExist,
}

impl fmt::Display for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Operator::In => "In",
            Operator::NotIn => "NotIn",
            Operator::Exists => "Exists",
            Operator::DoesNotExist => "DoesNotExist",
        })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct WrittenSelector {
    pub(crate) match_labels: Option<Labels>,
    pub(crate) match_expressions: Option<Vec<Requirement>>,
}

impl TryFrom<WrittenSelector> for LabelSelector {
    type Error = LabelError;
    fn try_from(written: WrittenSelector) -> Result<Self, LabelError> {
        let match_labels = written.match_labels.unwrap_or_default();
        let match_expressions = written.match_expressions.unwrap_or_default();
        if match_labels.len() + match_expressions.len() > MAX_REQUIREMENTS {
            return Err(LabelError::Requirements);
        }
        Ok(LabelSelector { match_labels: match_labels.into(), match_expressions })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WrittenRequirement {
    key: LabelKey,
    operator: Operator,
    values: Option<Vec<LabelValue>>,
}

impl TryFrom<WrittenRequirement> for Requirement {
    type Error = LabelError;
    fn try_from(written: WrittenRequirement) -> Result<Self, LabelError> {
        let WrittenRequirement { key, operator, values } = written;
        let values = values.unwrap_or_default();
        let wrong = |wants| Err(LabelError::Values { operator, wants });
        match operator {
            Operator::In | Operator::NotIn if values.is_empty() => wrong("needs at least one value"),
            Operator::Exists | Operator::DoesNotExist if !values.is_empty() => wrong("takes no values"),
            _ => Ok(Requirement { key, operator, values }),
        }
    }
}
