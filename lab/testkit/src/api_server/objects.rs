//! The fake API server's object storage, indexed by path, with resource versions.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

/// Identifies an object by API path, plural resource name, namespace (empty if cluster-scoped) and name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub api: String,
    pub plural: String,
    pub namespace: String,
    pub name: String,
}

/// A watch event: an object was added, modified or deleted.
pub(crate) struct Change {
    pub(crate) kind: &'static str,
    pub(crate) key: Key,
    pub(crate) object: Value,
}

/// All stored objects and the defined resource kinds.
#[derive(Clone, Default)]
pub(crate) struct Objects {
    revision: u64,
    /// The resource kinds, by API path and plural name. The value is true if objects of the kind can be created.
    kinds: BTreeMap<(String, String), bool>,
    all: BTreeMap<Key, Value>,
}

impl Key {
    /// Parses a path into a key and a subresource such as `status`. For the path of a collection, the key's name is empty.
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

    /// True if this object belongs to the collection `kind`: the same resource, and the same namespace if `kind` has one.
    pub(crate) fn is_of(&self, kind: &Key) -> bool {
        let is_there = kind.namespace.is_empty() || kind.namespace == self.namespace;
        self.api == kind.api && self.plural == kind.plural && is_there
    }
}

/// Field and label selectors. An object matches if it has all the given values.
#[derive(Default)]
pub(crate) struct Selection(Vec<(String, Vec<String>)>);

impl Selection {
    /// Adds the terms of a label selector or a field selector from a query string. A term with `in` must be the only one.
    pub(crate) fn add(&mut self, is_label: bool, text: &str) {
        let set = text.strip_suffix(')').and_then(|text| text.split_once(" in ("));
        for (field, values) in text.split(',').filter_map(|part| part.split_once('=')).chain(set) {
            let pointer = match is_label {
                true => format!("/metadata/labels/{}", field.replace('/', "~1")),
                false => format!("/{}", field.replace('.', "/")),
            };
            self.0.push((pointer, values.split(',').map(String::from).collect()));
        }
    }

    pub(crate) fn has(&self, object: &Value) -> bool {
        self.0.iter().all(|(pointer, values)| {
            object.pointer(pointer).is_some_and(|found| values.iter().any(|value| found == value))
        })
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

    /// Returns whether objects of the key's kind can be created, or `None` if the kind is not defined.
    pub(crate) fn kind(&self, key: &Key) -> Option<bool> {
        self.kinds.get(&(key.api.clone(), key.plural.clone())).copied()
    }

    /// Returns the discovery document (`APIResourceList`) of an API, or `None` if it has no kinds.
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

    /// Creates or replaces an object. Returns the watch event type (`None` if nothing changed) and the stored object.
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
