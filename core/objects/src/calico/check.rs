//! Validates objects beyond their syntax: finds conflicting keys and keys that Tartan does not support, and reports
//! their line and column.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use serde_saphyr::Spanned;

use super::{BgpConfiguration, BgpPeer, IpPool};
use crate::object::{ObjectKind, PolicyObjectKind, from_yaml};

/// A key in `spec` that Tartan does not support, or implements differently from Calico.
#[derive(Debug)]
pub(crate) struct UnsupportedKey {
    pub(crate) key: &'static str,
    /// The values, as JSON, with which Tartan behaves like Calico.
    pub(crate) supported_values: &'static [&'static str],
    pub(crate) treatment: Treatment,
    /// A description of Tartan's behavior, or of what the user should do instead.
    pub(crate) advice: &'static str,
}

impl UnsupportedKey {
    fn differs(&self, value: &Value) -> bool {
        !value.is_null() && !self.supported_values.contains(&value.to_string().as_str())
    }
}

/// How Tartan handles a key that it does not implement as Calico does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Treatment {
    /// Tartan rejects the object, because the network would not behave as the object specifies.
    Refused,
    /// Tartan ignores the key.
    Ignored,
    /// Tartan substitutes a similar feature.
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

/// An error or warning, with its position in the input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnostic {
    /// The line, counted from 1.
    pub line: u64,
    /// The column, counted from 1.
    pub column: u64,
    pub message: String,
}

/// A validation error: the key at which to report it, and the message. `None` if the object is valid.
pub(crate) type Mistake = Option<(&'static str, String)>;

/// Validation of an object beyond its syntax.
pub(crate) trait Checked {
    /// The keys that Tartan does not support, or implements differently from Calico.
    const UNSUPPORTED: &'static [UnsupportedKey] = &[];

    /// Returns the first validation error that parsing the individual values cannot detect.
    fn mistake(&self) -> Mistake {
        None
    }

    /// Returns an error that applies only to objects in files. A stored object stays in force despite this error,
    /// because an earlier release accepted it, or because the API server dropped keys that are not in its CRD.
    fn mistake_in_file(&self) -> Mistake {
        None
    }
}

type Keys = BTreeMap<String, Spanned<Value>>;

#[derive(Default, Deserialize)]
struct KeyPositions {
    #[serde(default)]
    metadata: Option<Keys>,
    #[serde(default)]
    spec: Option<Keys>,
}

impl KeyPositions {
    fn read(text: &str) -> KeyPositions {
        from_yaml(text).unwrap_or_default()
    }

    fn value(&self, key: &str) -> Option<&Spanned<Value>> {
        [&self.spec, &self.metadata].into_iter().flatten().find_map(|keys| keys.get(key))
    }

    fn remark(&self, key: &str, message: String) -> Diagnostic {
        let (line, column) =
            self.value(key).map_or((1, 1), |it| (it.referenced.line(), it.referenced.column()));
        Diagnostic { line, column, message }
    }

    /// Returns a message for each key in `table` that is set to an unsupported value. `is_refused` chooses between keys
    /// that cause an error and keys that cause a warning.
    fn unserved(
        &self,
        table: &'static [UnsupportedKey],
        is_refused: bool,
    ) -> impl Iterator<Item = Diagnostic> {
        let is_needed =
            move |key: &&UnsupportedKey| self.value(key.key).is_some_and(|it| key.differs(&it.value));
        let keys = table.iter().filter(move |key| (key.treatment == Treatment::Refused) == is_refused);
        let message = |key: &UnsupportedKey| format!("{} {}: {}", key.key, key.treatment.words(), key.advice);
        keys.filter(is_needed).map(move |key| self.remark(key.key, message(key)))
    }
}

/// Returns the reason to reject an object, if any. `text` is the input that the object was parsed from.
pub(crate) fn refusal<T: Checked>(object: &T, text: &str) -> Option<Diagnostic> {
    let mistake = object.mistake();
    // Avoid parsing the text again: network sets can be large, and most objects are valid.
    if mistake.is_none() && T::UNSUPPORTED.is_empty() {
        return None;
    }
    let positions = KeyPositions::read(text);
    let mistake = mistake.map(|(key, reason)| positions.remark(key, reason));
    mistake.or_else(|| positions.unserved(T::UNSUPPORTED, true).next())
}

/// Like [`refusal`], but also applies the stricter checks for objects in files.
pub(crate) fn refusal_in_file<T: Checked>(object: &T, text: &str) -> Option<Diagnostic> {
    let in_file =
        || object.mistake_in_file().map(|(key, reason)| KeyPositions::read(text).remark(key, reason));
    refusal(object, text).or_else(in_file)
}

/// Returns warnings about the keys in an object's text that have no effect, or work differently than in Calico.
pub fn warnings(kind: ObjectKind, text: &str) -> Vec<Diagnostic> {
    match kind {
        ObjectKind::Policy(PolicyObjectKind::KubeControllersConfiguration) => templates(text),
        ObjectKind::Policy(PolicyObjectKind::FelixConfiguration) => felix_settings(text),
        ObjectKind::Policy(PolicyObjectKind::Service) => service_keys(text),
        _ if unserved_keys(kind).is_empty() => Vec::new(),
        _ => KeyPositions::read(text).unserved(unserved_keys(kind), false).collect(),
    }
}

/// Returns how Tartan handles a key in `spec`, with advice for the user. Returns `None` if Tartan behaves like Calico.
pub fn difference(kind: ObjectKind, key: &str, value: &Value) -> Option<(Treatment, &'static str)> {
    if kind == ObjectKind::Policy(PolicyObjectKind::FelixConfiguration) {
        return super::felix_settings::advice(key, value).map(|advice| (Treatment::Ignored, advice));
    }
    let unserved =
        unserved_keys(kind).iter().find(|unserved| unserved.key == key && unserved.differs(value))?;
    Some((unserved.treatment, unserved.advice))
}

fn unserved_keys(kind: ObjectKind) -> &'static [UnsupportedKey] {
    match kind {
        ObjectKind::BgpConfiguration => BgpConfiguration::UNSUPPORTED,
        ObjectKind::BgpPeer => BgpPeer::UNSUPPORTED,
        ObjectKind::IpPool => IpPool::UNSUPPORTED,
        _ => &[],
    }
}

/// Returns a warning for each unknown key of a Service. It may belong to a later release of Kubernetes.
fn service_keys(text: &str) -> Vec<Diagnostic> {
    let positions = KeyPositions::read(text);
    let keys = positions.spec.iter().flatten();
    let unknown = keys.flat_map(|(key, it)| {
        crate::service::unknown_keys(key, &it.value).into_iter().map(move |found| (key, found))
    });
    let message = |key: &str| {
        format!("{} is not a key of a Service, and has no effect; check its spelling", key.escape_debug())
    };
    unknown.map(|(key, found)| positions.remark(key, message(found))).collect()
}

/// Returns a warning for each FelixConfiguration setting that differs from Calico's default and has no effect.
fn felix_settings(text: &str) -> Vec<Diagnostic> {
    let positions = KeyPositions::read(text);
    let remark = |(key, value): (&String, &Spanned<Value>)| {
        let advice = super::felix_settings::advice(key, &value.value)?;
        Some(positions.remark(key, format!("{} has no effect: {advice}", key.escape_debug())))
    };
    let name =
        positions.metadata.as_ref().and_then(|keys| keys.get("name")?.value.as_str()).unwrap_or("default");
    let is_unread = name != "default" && !name.starts_with("node.");
    let unread = is_unread
        .then(|| positions.remark("name", "this object has no effect: name it default or node.NAME".into()));
    let mut remarks: Vec<Diagnostic> =
        positions.spec.iter().flatten().filter_map(remark).chain(unread).collect();
    remarks.sort_by_key(|remark| (remark.line, remark.column));
    remarks
}

/// Returns a warning if a KubeControllersConfiguration has host endpoint templates, which have no effect.
fn templates(text: &str) -> Vec<Diagnostic> {
    const TEMPLATES: &str = "/node/hostEndpoint/templates";
    let positions = KeyPositions::read(text);
    let templates = positions.value("controllers").and_then(|it| it.value.pointer(TEMPLATES)?.as_array());
    let has_some = templates.is_some_and(|templates| !templates.is_empty());
    let message = "templates has no effect: each node gets one host endpoint for all its interfaces; create \
     additional HostEndpoints manually";
    has_some.then(|| positions.remark("controllers", message.into())).into_iter().collect()
}
