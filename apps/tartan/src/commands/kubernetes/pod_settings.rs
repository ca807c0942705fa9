//! Validation of the `resources` and `tolerations` of the agents' pods. They are checked before the manifest is printed,
//! because the API server would reject only the DaemonSet and still apply the rest of the manifest.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

/// The suffixes of a quantity, with their factors (Kubernetes API, "Quantity").
const SUFFIXES: [(&str, f64); 13] = [
    ("Ki", 1024.0),
    ("Mi", 1_048_576.0),
    ("Gi", 1_073_741_824.0),
    ("Ti", 1_099_511_627_776.0),
    ("Pi", 1_125_899_906_842_624.0),
    ("Ei", 1_152_921_504_606_846_976.0),
    ("m", 1e-3),
    ("k", 1e3),
    ("M", 1e6),
    ("G", 1e9),
    ("T", 1e12),
    ("P", 1e15),
    ("E", 1e18),
];

/// A container's `resources`. A null value removes a default.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "`requests` and `limits`, as in resources.limits.memory=300Mi")]
pub(super) struct Resources {
    requests: Option<BTreeMap<String, Option<Quantity>>>,
    limits: Option<BTreeMap<String, Option<Quantity>>>,
}

#[derive(Debug, Clone, Copy, PartialEq, PartialOrd, Deserialize)]
#[serde(try_from = "Value")]
struct Quantity(f64);

/// One of a pod's `tolerations`.
#[derive(Debug, Deserialize)]
#[serde(
    deny_unknown_fields,
    rename_all = "camelCase",
    expecting = "a toleration, as in {key: gpu, operator: Exists}"
)]
#[allow(dead_code, reason = "only the keys and their types are checked")]
pub(super) struct Toleration {
    key: Option<String>,
    operator: Option<String>,
    value: Option<String>,
    effect: Option<String>,
    toleration_seconds: Option<i64>,
}

impl Resources {
    /// Returns the first resource whose limit is below its request.
    pub(super) fn limit_below_request(&self) -> Option<&str> {
        let request = |name: &str| *self.requests.as_ref()?.get(name)?;
        let mut limits = self.limits.iter().flatten();
        limits.find(|(name, limit)| limit.is_some() && **limit < request(name)).map(|(name, _)| name.as_str())
    }
}

impl TryFrom<Value> for Quantity {
    type Error = String;
    fn try_from(value: Value) -> Result<Quantity, String> {
        let parse = |text: &str| {
            let split = |(suffix, factor): &(&str, f64)| Some((text.strip_suffix(suffix)?, *factor));
            let (number, factor) = SUFFIXES.iter().find_map(split).unwrap_or((text, 1.0));
            Some(number.parse::<f64>().ok()? * factor)
        };
        let number = value.as_f64().or_else(|| parse(value.as_str()?));
        let number = number.filter(|number| number.is_finite() && *number >= 0.0);
        number.map(Quantity).ok_or_else(|| format!("{value} is not a quantity such as 300Mi or 500m"))
    }
}
