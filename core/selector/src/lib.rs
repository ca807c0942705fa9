//! Label selectors in Calico's grammar, and their canonical form. Policies use them to select endpoints, and BGPPeers to select
//! nodes.

mod parse;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

pub use parse::{MAX_LENGTH, Reason, SelectorError};

/// A condition on labels.
///
/// Selectors are parsed from Calico's grammar (`libcalico-go/lib/selector`). `Display` writes the canonical form: sets are
/// sorted and deduplicated, every `&&` or `||` expression is in parentheses, and strings use double quotes unless they contain
/// one. Two selectors with the same canonical form have the same meaning.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Selector {
    /// `all()`: matches everything.
    All,
    /// `global()`: matches only objects that belong to no namespace. It is meaningful only in namespace selectors.
    Global,
    /// The label exists.
    Has(String),
    /// The label has this value.
    Is(String, String),
    /// The label is absent, or has another value.
    IsNot(String, String),
    /// The label has one of these values.
    In(String, BTreeSet<String>),
    /// The label is absent, or has none of these values.
    NotIn(String, BTreeSet<String>),
    /// The label's value contains this text.
    Contains(String, String),
    /// The label's value starts with this text.
    StartsWith(String, String),
    /// The label's value ends with this text.
    EndsWith(String, String),
    /// The inner selector does not match.
    Not(Box<Selector>),
    /// All of the selectors match.
    And(Vec<Selector>),
    /// At least one of the selectors matches.
    Or(Vec<Selector>),
}

/// An object whose labels a selector can look up.
pub trait Labels {
    /// Returns the value of a label, or `None` if the label is absent.
    fn label(&self, name: &str) -> Option<&str>;
}

impl Labels for BTreeMap<String, String> {
    fn label(&self, name: &str) -> Option<&str> {
        self.get(name).map(String::as_str)
    }
}

impl Selector {
    /// Returns true if the labels satisfy the selector.
    pub fn matches(&self, labels: &impl Labels) -> bool {
        let holds = |label: &str, holds: &dyn Fn(&str) -> bool| labels.label(label).is_some_and(holds);
        match self {
            Selector::All => true,
            Selector::Global => false,
            Selector::Has(label) => labels.label(label).is_some(),
            Selector::Is(label, value) => holds(label, &|found| found == value),
            Selector::IsNot(label, value) => !holds(label, &|found| found == value),
            Selector::In(label, values) => holds(label, &|found| values.contains(found)),
            Selector::NotIn(label, values) => !holds(label, &|found| values.contains(found)),
            Selector::Contains(label, part) => holds(label, &|found| found.contains(part)),
            Selector::StartsWith(label, part) => holds(label, &|found| found.starts_with(part)),
            Selector::EndsWith(label, part) => holds(label, &|found| found.ends_with(part)),
            Selector::Not(inner) => !inner.matches(labels),
            Selector::And(all) => all.iter().all(|one| one.matches(labels)),
            Selector::Or(any) => any.iter().any(|one| one.matches(labels)),
        }
    }

    /// Returns the names of all labels that the selector refers to.
    pub fn labels(&self) -> BTreeSet<&str> {
        match self {
            Selector::All | Selector::Global => BTreeSet::new(),
            Selector::Has(label)
            | Selector::Is(label, _)
            | Selector::IsNot(label, _)
            | Selector::In(label, _)
            | Selector::NotIn(label, _)
            | Selector::Contains(label, _)
            | Selector::StartsWith(label, _)
            | Selector::EndsWith(label, _) => BTreeSet::from([label.as_str()]),
            Selector::Not(inner) => inner.labels(),
            Selector::And(parts) | Selector::Or(parts) => parts.iter().flat_map(Selector::labels).collect(),
        }
    }

    /// Combines two selectors with a logical AND.
    #[must_use]
    pub fn and(self, other: Selector) -> Selector {
        match (self, other) {
            (Selector::All, only) | (only, Selector::All) => only,
            (Selector::And(mut parts), Selector::And(more)) => {
                parts.extend(more);
                Selector::And(parts)
            }
            (Selector::And(mut parts), one) => {
                parts.push(one);
                Selector::And(parts)
            }
            (one, Selector::And(parts)) => Selector::And([one].into_iter().chain(parts).collect()),
            (first, second) => Selector::And(vec![first, second]),
        }
    }

    /// Converts a selector for namespaces or service accounts into a selector for the endpoints that belong to them.
    ///
    /// An endpoint carries its owner's labels with `prefix` prepended, and the owner's name in the label `name`. `all()`
    /// selects endpoints that have the label `name`, and `global()` selects those that do not.
    #[must_use]
    pub fn on_owner(&self, prefix: &str, name: &str) -> Selector {
        let called = |label: &str| format!("{prefix}{label}");
        let all = |parts: &[Selector]| parts.iter().map(|part| part.on_owner(prefix, name)).collect();
        match self {
            Selector::All => Selector::Has(name.into()),
            Selector::Global => Selector::Not(Box::new(Selector::Has(name.into()))),
            Selector::Has(label) => Selector::Has(called(label)),
            Selector::Is(label, value) => Selector::Is(called(label), value.clone()),
            Selector::IsNot(label, value) => Selector::IsNot(called(label), value.clone()),
            Selector::In(label, values) => Selector::In(called(label), values.clone()),
            Selector::NotIn(label, values) => Selector::NotIn(called(label), values.clone()),
            Selector::Contains(label, part) => Selector::Contains(called(label), part.clone()),
            Selector::StartsWith(label, part) => Selector::StartsWith(called(label), part.clone()),
            Selector::EndsWith(label, part) => Selector::EndsWith(called(label), part.clone()),
            Selector::Not(inner) => match inner.on_owner(prefix, name) {
                Selector::Not(inner) => *inner,
                inner => Selector::Not(Box::new(inner)),
            },
            Selector::And(parts) => Selector::And(all(parts)),
            Selector::Or(parts) => Selector::Or(all(parts)),
        }
    }
}

impl FromStr for Selector {
    type Err = SelectorError;

    /// Parses a selector. An empty string selects everything.
    fn from_str(text: &str) -> Result<Selector, SelectorError> {
        parse::selector(text)
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Selector::All => f.write_str("all()"),
            Selector::Global => f.write_str("global()"),
            Selector::Has(label) => write!(f, "has({label})"),
            Selector::Is(label, value) => write!(f, "{label} == {}", Quoted(value)),
            Selector::IsNot(label, value) => write!(f, "{label} != {}", Quoted(value)),
            Selector::In(label, values) => write!(f, "{label} in {}", Set(values)),
            Selector::NotIn(label, values) => write!(f, "{label} not in {}", Set(values)),
            Selector::Contains(label, part) => write!(f, "{label} contains {}", Quoted(part)),
            Selector::StartsWith(label, part) => write!(f, "{label} starts with {}", Quoted(part)),
            Selector::EndsWith(label, part) => write!(f, "{label} ends with {}", Quoted(part)),
            Selector::Not(inner) => write!(f, "!{inner}"),
            Selector::And(all) => joined(f, all, " && "),
            Selector::Or(any) => joined(f, any, " || "),
        }
    }
}

fn joined(f: &mut fmt::Formatter<'_>, parts: &[Selector], by: &str) -> fmt::Result {
    f.write_str("(")?;
    for (number, part) in parts.iter().enumerate() {
        if number > 0 {
            f.write_str(by)?;
        }
        write!(f, "{part}")?;
    }
    f.write_str(")")
}

/// Displays a string in quotes. The grammar has no escapes, so a string contains at most one kind of quote, and the other kind
/// encloses it.
struct Quoted<'a>(&'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quote = if self.0.contains('"') { '\'' } else { '"' };
        write!(f, "{quote}{}{quote}", self.0)
    }
}

struct Set<'a>(&'a BTreeSet<String>);

impl fmt::Display for Set<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (number, value) in self.0.iter().enumerate() {
            write!(f, "{}{}", if number > 0 { ", " } else { "" }, Quoted(value))?;
        }
        f.write_str("}")
    }
}
