//! Builds the converted objects.

use serde_json::{Value, json};
use tartan_objects::object::{self, ObjectError};

/// Returns one of Calico's objects, after checking that `apply` accepts it. Null values in `spec` are left out.
pub(super) fn calico_object(kind: &str, metadata: &Value, mut spec: Value) -> Result<Value, String> {
    if let Some(keys) = spec.as_object_mut() {
        keys.retain(|_, value| !value.is_null());
    }
    let converted =
        json!({"apiVersion": "projectcalico.org/v3", "kind": kind, "metadata": metadata, "spec": spec});
    let subject = format!("cannot create the {kind} {}", metadata.get("name").unwrap_or_default());
    match object::parse(&subject, &converted.to_string()) {
        Ok(_) => Ok(converted),
        Err(ObjectError::Text { reason, .. }) => Err(format!("{subject}: {reason}")),
        Err(error) => Err(error.to_string()),
    }
}
