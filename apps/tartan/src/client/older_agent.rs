//! Compatibility with older agents: recognizes their errors for unsupported requests, and fills in the fields that they do not
//! send.

use serde_json::{Value, json};
use tartan_api::rpc::{Failure, Request};
use tartan_objects::object::ObjectKind;

/// Fills in the fields that an older agent's answer lacks, deriving them from the older fields.
pub(crate) fn completed(request: &Request, mut answer: Value) -> Value {
    match request {
        Request::Status => {
            let state = |healthy: &Value| json!(if *healthy == true { "healthy" } else { "unhealthy" });
            derive(&mut answer, "state", "healthy", state);
            let mechanism = |guards: &Value| json!(if *guards == "programs" { "bpf" } else { "nftables" });
            derive(&mut answer, "guarded_by", "guards", mechanism);
        }
        Request::Peers => {
            for peer in answer.as_array_mut().into_iter().flatten() {
                derive(peer, "encrypted", "sealed", Value::clone);
                derive(peer, "rejected_paths", "blocked", Value::clone);
                derive(peer, "reachable", "health", |health| json!(*health == "works"));
            }
        }
        Request::Explain(_) => derive(&mut answer, "encrypted", "sealed", Value::clone),
        Request::Plan { objects } if !objects.is_empty() && answer.get("outages").is_none() => {
            if let Some(notes) = answer.get_mut("notes").and_then(Value::as_array_mut) {
                notes.push(json!("the agent runs an older release, which cannot predict outages"));
            }
        }
        _ => {}
    }
    answer
}

fn derive(object: &mut Value, field: &str, source: &str, convert: impl Fn(&Value) -> Value) {
    if let Some((value, object)) = object.get(source).map(convert).zip(object.as_object_mut()) {
        object.entry(field).or_insert(value);
    }
}

/// Returns true if an agent has refused a request that its release does not know.
pub(crate) fn is_unknown_request(error: &anyhow::Error) -> bool {
    message_contains(error, "unknown variant")
}

/// Returns true if an agent has refused a request because one of its objects has an unknown kind.
pub(crate) fn has_unknown_object(error: &anyhow::Error) -> bool {
    message_contains(error, "untagged enum Object")
}

/// Returns true if an agent has refused to list a kind that was added after its release.
pub(crate) fn is_unknown_kind(error: &anyhow::Error, kind: ObjectKind) -> bool {
    message_contains(error, "is not an object kind") && message_contains(error, kind.name())
}

/// Returns true if an agent has refused a request because it does not support Services.
pub(crate) fn lacks_service_support(error: &anyhow::Error) -> bool {
    message_contains(error, "unknown variant `Service`")
}

/// Returns true if the agent's error message contains `words`. Older agents have no error codes for unsupported requests, only
/// serde's messages.
fn message_contains(error: &anyhow::Error, words: &str) -> bool {
    error.downcast_ref::<Failure>().is_some_and(|failure| failure.message.contains(words))
}
