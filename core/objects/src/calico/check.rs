//! Checks Calico's objects beyond their syntax, with line and column: keys that do not go together, and keys that Tartan does
//! not serve.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use serde_saphyr::Spanned;

use super::{BgpConfiguration, BgpPeer, IpPool};
use crate::object::{ObjectKind, PolicyObjectKind, from_yaml};

/// A key below `spec` that Tartan does not serve as Calico does.
#[derive(Debug)]
pub(crate) struct Unserved {
    pub(crate) key: &'static str,
    /// The values with which nothing is missing, as JSON.
    pub(crate) usual: &'static [&'static str],
    pub(crate) treatment: Treatment,
    /// What Tartan does, or what to do instead.
    pub(crate) advice: &'static str,
}

impl Unserved {
    fn differs(&self, value: &Value) -> bool {
        !value.is_null() && !self.usual.contains(&value.to_string().as_str())
    }
}

/// What Tartan does about a key that it does not serve as Calico does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Treatment {
    /// It refuses the object: the network would differ from what the object says.
    Refused,
    /// It ignores the key.
    Ignored,
    /// It does something similar.
    Replaced,
}

impl Treatment {
    const fn words(self) -> &'static str {
        match self {
            Treatment::Refused => "is not supported",
            Treatment::Ignored => "has no effect",
            Treatment::Replaced => "works differently",
        }
    }
}

/// Something to say about a place in a text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remark {
    /// The line, counted from 1.
    pub line: u64,
    /// The column, counted from 1.
    pub column: u64,
    /// What is to be said.
    pub message: String,
}

/// The key that a mistake is reported at, and the reason; None if there is none.
pub(crate) type Mistake = Option<(&'static str, String)>;

/// An object that is checked beyond its syntax.
pub(crate) trait Checked {
    /// The keys that are not served.
    const UNSERVED: &'static [Unserved] = &[];

    /// Returns the first mistake that no single value shows.
    fn mistake(&self) -> Mistake {
        None
    }

    /// Returns a mistake that is rejected only in files. An object in a store stays in force with it, because an earlier release
    /// accepted it, or because an API server has dropped the keys that its definition lacks.
    fn not_in_files(&self) -> Mistake {
        None
    }
}

type Keys = BTreeMap<String, Spanned<Value>>;

#[derive(Default, Deserialize)]
struct Places {
    #[serde(default)]
    metadata: Option<Keys>,
    #[serde(default)]
    spec: Option<Keys>,
}

impl Places {
    fn read(text: &str) -> Places {
        from_yaml(text).unwrap_or_default()
    }

    fn value(&self, key: &str) -> Option<&Spanned<Value>> {
        [&self.spec, &self.metadata].into_iter().flatten().find_map(|keys| keys.get(key))
    }

    fn remark(&self, key: &str, message: String) -> Remark {
        let (line, column) =
            self.value(key).map_or((1, 1), |it| (it.referenced.line(), it.referenced.column()));
        Remark { line, column, message }
    }

    /// The keys of this table that are written with a value that would need them.
    fn unserved(&self, table: &'static [Unserved], is_refused: bool) -> impl Iterator<Item = Remark> {
        let is_needed = move |key: &&Unserved| self.value(key.key).is_some_and(|it| key.differs(&it.value));
        let keys = table.iter().filter(move |key| (key.treatment == Treatment::Refused) == is_refused);
        let message = |key: &Unserved| format!("{} {}: {}", key.key, key.treatment.words(), key.advice);
        keys.filter(is_needed).map(move |key| self.remark(key.key, message(key)))
    }
}

/// Returns why an object that was read from this text cannot be taken.
pub(crate) fn refusal<T: Checked>(object: &T, text: &str) -> Option<Remark> {
    let mistake = object.mistake();
    // Network sets are long, and most objects are right.
    if mistake.is_none() && T::UNSERVED.is_empty() {
        return None;
    }
    let places = Places::read(text);
    let mistake = mistake.map(|(key, reason)| places.remark(key, reason));
    mistake.or_else(|| places.unserved(T::UNSERVED, true).next())
}

/// Returns why an object that a person has written cannot be taken.
pub(crate) fn refusal_in_file<T: Checked>(object: &T, text: &str) -> Option<Remark> {
    let in_file = || object.not_in_files().map(|(key, reason)| Places::read(text).remark(key, reason));
    refusal(object, text).or_else(in_file)
}

/// Returns what has no effect, or another one than in Calico, in the text of an object of this kind.
pub fn warnings(kind: ObjectKind, text: &str) -> Vec<Remark> {
    match kind {
        ObjectKind::Policy(PolicyObjectKind::KubeControllersConfiguration) => templates(text),
        ObjectKind::Policy(PolicyObjectKind::FelixConfiguration) => felix_settings(text),
        _ if unserved_keys(kind).is_empty() => Vec::new(),
        _ => Places::read(text).unserved(unserved_keys(kind), false).collect(),
    }
}

/// Returns what Tartan does about a key below `spec`, with advice. Returns `None` if nothing differs from Calico.
pub fn difference(kind: ObjectKind, key: &str, value: &Value) -> Option<(Treatment, &'static str)> {
    if kind == ObjectKind::Policy(PolicyObjectKind::FelixConfiguration) {
        return super::felix_settings::advice(key, value).map(|advice| (Treatment::Ignored, advice));
    }
    let unserved =
        unserved_keys(kind).iter().find(|unserved| unserved.key == key && unserved.differs(value))?;
    Some((unserved.treatment, unserved.advice))
}

fn unserved_keys(kind: ObjectKind) -> &'static [Unserved] {
    match kind {
        ObjectKind::BgpConfiguration => BgpConfiguration::UNSERVED,
        ObjectKind::BgpPeer => BgpPeer::UNSERVED,
        ObjectKind::IpPool => IpPool::UNSERVED,
        _ => &[],
    }
}

/// A remark on each setting of Felix that differs from Calico's default and has no effect.
fn felix_settings(text: &str) -> Vec<Remark> {
    let places = Places::read(text);
    let remark = |(key, value): (&String, &Spanned<Value>)| {
        let advice = super::felix_settings::advice(key, &value.value)?;
        Some(places.remark(key, format!("{} has no effect: {advice}", key.escape_debug())))
    };
    let name =
        places.metadata.as_ref().and_then(|keys| keys.get("name")?.value.as_str()).unwrap_or("default");
    let is_unread = name != "default" && !name.starts_with("node.");
    let unread = is_unread
        .then(|| places.remark("name", "this object has no effect: name it default or node.NAME".into()));
    let mut remarks: Vec<Remark> = places.spec.iter().flatten().filter_map(remark).chain(unread).collect();
    remarks.sort_by_key(|remark| (remark.line, remark.column));
    remarks
}

/// A remark on templates of host endpoints.
fn templates(text: &str) -> Vec<Remark> {
    const TEMPLATES: &str = "/node/hostEndpoint/templates";
    let places = Places::read(text);
    let templates = places.value("controllers").and_then(|it| it.value.pointer(TEMPLATES)?.as_array());
    let has_some = templates.is_some_and(|templates| !templates.is_empty());
    let message = "templates has no effect: each node gets one host endpoint for all its interfaces; create \
     additional HostEndpoints manually";
    has_some.then(|| places.remark("controllers", message.into())).into_iter().collect()
}
