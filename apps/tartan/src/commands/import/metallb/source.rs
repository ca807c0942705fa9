//! One of MetalLB's objects. The conversion takes the fields that it keeps, and the remaining ones are reported.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tartan_model::Name;
use tartan_objects::calico::ObjectSelector;

use crate::commands::import::report::{Report, without_effect};

/// Fields without an equivalent: the key, the value that matches Tartan's behavior, and that behavior.
const WITHOUT_EFFECT: [(&str, Option<u64>, &str); 9] = [
    ("serviceAllocation.priority", Some(0), "pools are used in the order of their names"),
    ("localPref", Some(0), "set the preference on the router, for example by a community"),
    ("holdTime", None, "Tartan's BGP timers are fixed"),
    ("keepaliveTime", None, "Tartan's BGP timers are fixed"),
    ("connectTime", None, "Tartan's BGP timers are fixed"),
    ("routerID", None, "each node derives its router ID from its address"),
    ("sourceAddress", None, "each node connects from its address on the link to the router"),
    ("bfdProfile", None, "for BFD, see docs/guides/bgp.md#restarts-and-failures"),
    ("serviceSelectors", None, "the addresses of all Services in the pools are announced"),
];

pub(super) struct Source {
    pub(super) kind: String,
    pub(super) name: Name,
    pub(super) labels: BTreeMap<String, String>,
    /// The fields of `spec` that have not been taken.
    fields: Map<String, Value>,
}

#[derive(Deserialize)]
struct Written {
    kind: String,
    metadata: Metadata,
    spec: Option<Map<String, Value>>,
}

#[derive(Deserialize)]
struct Metadata {
    name: Name,
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct LabelSelector {
    match_labels: Option<BTreeMap<String, String>>,
    match_expressions: Option<Vec<Requirement>>,
}

#[derive(Deserialize)]
struct Requirement {
    key: String,
    operator: Operator,
    values: Option<Vec<String>>,
}

#[derive(Deserialize)]
enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

impl Source {
    /// Returns `None` if the object is not MetalLB's.
    pub(super) fn new(written: Value) -> Option<Result<Source, String>> {
        written.get("apiVersion")?.as_str()?.strip_prefix("metallb.io/")?;
        let Written { kind, metadata, spec } = match serde_json::from_value(written) {
            Ok(written) => written,
            Err(error) => {
                return Some(Err(format!(
                    "an object of metallb.io has an invalid kind, metadata or spec: {error}"
                )));
            }
        };
        let mut fields = Map::new();
        for (key, value) in spec.unwrap_or_default() {
            match value {
                Value::Object(inner) if ["serviceAllocation", "passwordSecret"].contains(&key.as_str()) => {
                    fields.extend(inner.into_iter().map(|(name, value)| (format!("{key}.{name}"), value)));
                }
                _ => drop(fields.insert(key, value)),
            }
        }
        fields.retain(|_, value| {
            !value.is_null() && *value != "" && value.as_array().is_none_or(|it| !it.is_empty())
        });
        Some(Ok(Source { kind, name: metadata.name, labels: metadata.labels.unwrap_or_default(), fields }))
    }

    /// Returns the name of a field for messages.
    pub(super) fn field(&self, key: &str) -> String {
        format!("{self} spec.{key}")
    }

    /// Removes a field, and returns its value or the type's default.
    pub(super) fn take<T: DeserializeOwned + Default>(&mut self, key: &str) -> Result<T, String> {
        let Some(value) = self.fields.remove(key) else { return Ok(T::default()) };
        serde_json::from_value(value).map_err(|error| format!("{}: {error}", self.field(key)))
    }

    pub(super) fn require<T: DeserializeOwned>(&mut self, key: &str) -> Result<T, String> {
        self.take::<Option<T>>(key)?.ok_or_else(|| format!("{} is missing", self.field(key)))
    }

    /// Removes a list of label selectors, and returns a selector that matches if one of them does.
    pub(super) fn take_selector(&mut self, key: &str) -> Result<Option<ObjectSelector>, String> {
        let selectors: Vec<String> =
            self.take::<Vec<LabelSelector>>(key)?.iter().map(LabelSelector::text).collect();
        if selectors.is_empty() {
            return Ok(None);
        }
        selectors.join(" || ").parse().map(Some).map_err(|error| format!("{}: {error}", self.field(key)))
    }

    pub(super) fn report_rest(&self, report: &mut Report) {
        const CONVERTED: [&str; 5] =
            ["IPAddressPool", "L2Advertisement", "BGPAdvertisement", "BGPPeer", "Community"];
        if !CONVERTED.contains(&self.kind.as_str()) {
            return report.add(&self.to_string(), without_effect("this kind is not converted"));
        }
        for (key, value) in &self.fields {
            let known = WITHOUT_EFFECT.iter().find(|(known, ..)| known == key);
            let (_, harmless, note) = known.unwrap_or(&("", None, "Tartan has no such setting"));
            if harmless.is_none() || value.as_u64() != *harmless {
                report.setting(&self.to_string(), &format!("spec.{key}"), value, without_effect(note));
            }
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.name)
    }
}

/// Formats values as a set in Calico's selector syntax.
pub(super) fn set_of(values: &[String]) -> String {
    let quoted: Vec<String> = values.iter().map(|value| format!("'{value}'")).collect();
    format!("{{{}}}", quoted.join(", "))
}

impl LabelSelector {
    fn text(&self) -> String {
        let mut terms: Vec<String> =
            self.match_labels.iter().flatten().map(|(key, value)| format!("{key} == '{value}'")).collect();
        for Requirement { key, operator, values } in self.match_expressions.iter().flatten() {
            let values = set_of(values.as_deref().unwrap_or_default());
            terms.push(match operator {
                Operator::In => format!("{key} in {values}"),
                Operator::NotIn => format!("{key} not in {values}"),
                Operator::Exists => format!("has({key})"),
                Operator::DoesNotExist => format!("!has({key})"),
            });
        }
        if terms.is_empty() { "all()".into() } else { terms.join(" && ") }
    }
}
