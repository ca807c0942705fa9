//! Finds misspelled keys in the kinds that tolerate unknown keys. Without such a key, an object would allow more than intended.

use serde_json::Value;
use tartan_objects::object;

use crate::input::suggest::did_you_mean;

/// The restrictive keys of each kind, by the path of the map that has them.
const KEYS: [(&str, &str, &str); 5] = [
    ("Service", "spec", "loadBalancerSourceRanges"),
    ("AuthorizationPolicy", "spec", "action provider rules selector targetRef targetRefs"),
    ("AuthorizationPolicy", "spec.rules", "from to when"),
    (
        "AuthorizationPolicy",
        "spec.rules.from.source",
        "ipBlocks namespaces principals remoteIpBlocks requestPrincipals serviceAccounts notIpBlocks notNamespaces \
         notPrincipals notRemoteIpBlocks notRequestPrincipals notServiceAccounts",
    ),
    (
        "AuthorizationPolicy",
        "spec.rules.to.operation",
        "hosts methods paths ports notHosts notMethods notPaths notPorts",
    ),
];

/// Fails if an object has an unknown key that resembles a restrictive one. Other unknown keys may belong to a newer API.
pub(super) fn check(kind: &str, text: &str) -> Result<(), String> {
    if KEYS.iter().all(|(known, ..)| *known != kind) {
        return Ok(());
    }
    let document: Value = object::from_yaml(text).unwrap_or_default();
    for (_, path, known) in KEYS.iter().filter(|(known, ..)| *known == kind) {
        for key in
            values_at(&document, path).into_iter().filter_map(Value::as_object).flat_map(|map| map.keys())
        {
            let suggestion = did_you_mean(key, known.split(' '));
            if !suggestion.is_empty() && known.split(' ').all(|known| known != key) {
                return Err(format!("unknown key {key:?} in {path}{suggestion}"));
            }
        }
    }
    Ok(())
}

/// Returns the values at a path of keys. A list stands for its elements.
fn values_at<'a>(document: &'a Value, path: &str) -> Vec<&'a Value> {
    let mut values = vec![document];
    for key in path.split('.') {
        for parent in std::mem::take(&mut values) {
            match parent.get(key) {
                Some(Value::Array(items)) => values.extend(items),
                other => values.extend(other),
            }
        }
    }
    values
}
