//! Objects by their path, with the revisions that the server gives them.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

/// One object: its API, plural, namespace (empty for none) and name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub api: String,
    pub plural: String,
    pub namespace: String,
    pub name: String,
}

/// Something that has happened to an object.
pub(crate) struct Change {
    pub(crate) kind: &'static str,
    pub(crate) key: Key,
    pub(crate) object: Value,
}

/// All objects, and the kinds that there may be.
#[derive(Clone, Default)]
pub(crate) struct Objects {
    revision: u64,
    /// By API and plural, each with whether objects of it can be created.
    kinds: BTreeMap<(String, String), bool>,
    all: BTreeMap<Key, Value>,
}

impl Key {
    /// The key that a path stands for, and what is behind it, such as `status`. The name of a whole kind is empty.
    pub fn parse(path: &str) -> Option<(Key, String)> {
        let parts: Vec<&str> = path.trim_start_matches('/').split('/').collect();
        let length = if parts.first() == Some(&"api") { 2 } else { 3 };
        let (api, rest) = parts.split_at_checked(length)?;
        let (namespace, rest) = match rest {
            ["namespaces", namespace, rest @ ..] if !rest.is_empty() && rest != ["status"] => {
                (*namespace, rest)
            }
            rest => ("", rest),
        };
        let (plural, rest) = rest.split_first()?;
        let (name, rest) = rest.split_first().map_or(("", &[][..]), |(name, rest)| (*name, rest));
        let key = Key {
            api: format!("/{}", api.join("/")),
            plural: (*plural).into(),
            namespace: namespace.into(),
            name: name.into(),
        };
        Some((key, rest.join("/")))
    }

    /// Whether it is of a kind, in the namespace of that if it names one.
    pub(crate) fn is_of(&self, kind: &Key) -> bool {
        let is_there = kind.namespace.is_empty() || kind.namespace == self.namespace;
        self.api == kind.api && self.plural == kind.plural && is_there
    }
}

/// Selects objects by fields and labels, all of which have to be equal.
#[derive(Default)]
pub(crate) struct Selection(Vec<(String, String)>);

impl Selection {
    /// Adds what a query says of fields or labels.
    pub(crate) fn add(&mut self, is_label: bool, text: &str) {
        for (field, value) in text.split(',').filter_map(|part| part.split_once('=')) {
            let pointer = match is_label {
                true => format!("/metadata/labels/{}", field.replace('/', "~1")),
                false => format!("/{}", field.replace('.', "/")),
            };
            self.0.push((pointer, value.into()));
        }
    }

    pub(crate) fn has(&self, object: &Value) -> bool {
        self.0.iter().all(|(pointer, value)| object.pointer(pointer).and_then(Value::as_str) == Some(value))
    }
}

impl Objects {
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn define(&mut self, api: &str, plural: &str, is_open: bool) {
        self.kinds.insert((api.into(), plural.into()), is_open);
    }

    pub(crate) fn forget(&mut self, api: &str, plural: &str) {
        self.kinds.remove(&(api.into(), plural.into()));
    }

    /// Whether there is a kind, and objects of it can be created.
    pub(crate) fn kind(&self, key: &Key) -> Option<bool> {
        self.kinds.get(&(key.api.clone(), key.plural.clone())).copied()
    }

    /// What an API has, as a client reads it.
    pub(crate) fn served(&self, api: &str) -> Option<Value> {
        let kinds = self.kinds.iter().filter(|((of, _), _)| of == api);
        let resources: Vec<Value> = kinds
            .map(|((_, plural), is_open)| {
                let verbs =
                    if *is_open { json!(["get", "list", "watch", "create"]) } else { json!(["get", "list"]) };
                json!({"name": plural, "verbs": verbs})
            })
            .collect();
        (!resources.is_empty()).then(|| json!({"kind": "APIResourceList", "resources": resources}))
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Value> {
        self.all.get(key)
    }

    pub(crate) fn of_kind<'a>(
        &'a self,
        kind: &'a Key,
        selection: &'a Selection,
    ) -> impl Iterator<Item = &'a Value> {
        let all = self.all.iter().filter(move |(key, object)| key.is_of(kind) && selection.has(object));
        all.map(|(_, object)| object)
    }

    pub(crate) fn keys_of(&self, api: &str, plural: &str) -> Vec<Key> {
        self.all.keys().filter(|key| key.api == api && key.plural == plural).cloned().collect()
    }

    /// Writes an object as it shall be; returns what that was, if it was a change at all, and the object as it is now.
    pub(crate) fn put(&mut self, key: &Key, mut object: Value) -> (Option<&'static str>, Value) {
        let old = self.all.get(key);
        let kept = |field: &str| old.and_then(|old| old["metadata"].get(field)).cloned();
        let spec_is_same = old.is_some_and(|old| old.get("spec") == object.get("spec"));
        let generation =
            kept("generation").and_then(|it| it.as_u64()).unwrap_or(0) + u64::from(!spec_is_same);
        let mut metadata: Map<String, Value> = object["metadata"].as_object().cloned().unwrap_or_default();
        metadata.insert("name".into(), json!(key.name));
        if !key.namespace.is_empty() {
            metadata.insert("namespace".into(), json!(key.namespace));
        }
        metadata.insert("generation".into(), json!(generation));
        let created = || json!(format!("2026-01-01T00:00:{:02}Z", self.revision % 60));
        metadata.insert("creationTimestamp".into(), kept("creationTimestamp").unwrap_or_else(created));
        metadata.insert("uid".into(), kept("uid").unwrap_or_else(|| json!(format!("uid-{}", self.revision))));
        metadata.insert("resourceVersion".into(), kept("resourceVersion").unwrap_or_default());
        object["metadata"] = metadata.into();
        if old == Some(&object) {
            return (None, object);
        }
        let kind = if old.is_some() { "MODIFIED" } else { "ADDED" };
        self.revision += 1;
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        self.all.insert(key.clone(), object.clone());
        (Some(kind), object)
    }

    pub(crate) fn remove(&mut self, key: &Key) -> Option<Value> {
        let mut object = self.all.remove(key)?;
        self.revision += 1;
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        Some(object)
    }
}
