//! Reads objects that people write from the API server's JSON.

use std::net::IpAddr;

use serde::Deserialize;
use serde_json::Value;
use tartan_decide::Update;
use tartan_objects::apiserver::{KubeMeta, closed_object, closed_policy, read, read_pod};
use tartan_objects::object::{Object, ObjectKind, PolicyObjectKind};
use tartan_store_kube::RawValue;

/// An object as it was read.
#[derive(Debug, Default)]
pub(super) struct ReadObject {
    /// What the agent learns by it; None if it is not understood.
    pub(super) update: Option<Update>,
    /// Why the object is not understood. The update of a policy is then one that allows no more than what is understood of it.
    pub(super) complaint: Option<String>,
    /// The object's identity, if agents write whether they understand it.
    pub(super) subject: Option<Subject>,
    /// The addresses of a Pod that runs.
    pub(super) addresses: Vec<IpAddr>,
}

/// Identifies an object that agents write a notice about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Subject {
    /// Its kind, one of policies.
    pub(super) kind: ObjectKind,
    /// Its name, behind its namespace and a slash if it lives in one.
    pub(super) name: String,
    /// Distinguishes it from others of its name.
    pub(super) uid: String,
    /// Counts what people have changed of it.
    pub(super) generation: i64,
}

#[derive(Deserialize)]
struct Head {
    metadata: KubeMeta,
}

/// Reads an object of a kind. A policy that is not understood is replaced by a stricter one, if it is known whom it is about.
pub(super) fn read_object(kind: ObjectKind, text: &RawValue) -> ReadObject {
    let value = || serde_json::from_str::<Value>(text.get()).unwrap_or_default();
    let (update, complaint) = match understand(kind, value()) {
        Ok(update) => (Some(update), None),
        Err(complaint) if kind == ObjectKind::NetworkPolicy => {
            let closed = closed_policy(&value()).map(Object::NetworkPolicy);
            (closed.and_then(|policy| Update::from_object(policy).ok()), Some(complaint))
        }
        Err(complaint) => {
            let closed = match kind {
                ObjectKind::Policy(kind) => closed_object(kind, &value()).map(Object::Policy),
                _ => None,
            };
            (closed.and_then(|object| Update::from_object(object).ok()), Some(complaint))
        }
    };
    // Istio says itself what is wrong with its objects, and without a service mesh nobody asks for them here.
    let is_istios = kind == ObjectKind::Policy(PolicyObjectKind::AuthorizationPolicy);
    let is_policy = matches!(kind, ObjectKind::NetworkPolicy | ObjectKind::Policy(_)) && !is_istios;
    let is_closed = is_policy && complaint.is_some();
    let subject = if is_closed { subject(kind, text) } else { None };
    let addresses = if kind == ObjectKind::Pod { addresses(text) } else { Vec::new() };
    ReadObject { update, complaint, subject, addresses }
}

/// The addresses that a Pod has while its containers run, and nobody has asked to delete it. Those of a pod on the node's
/// network are not its own.
fn addresses(text: &RawValue) -> Vec<IpAddr> {
    let Ok(PodLife { metadata, spec, status }) = serde_json::from_str(text.get()) else { return Vec::new() };
    let runs = status.phase.as_deref() == Some("Running") && metadata.deletion_timestamp.is_none();
    let addresses = status.pod_ips.into_iter().flatten().filter(|_| runs && !spec.host_network);
    addresses.filter_map(|PodIp { ip }| ip.parse().ok()).collect()
}

#[derive(Deserialize)]
struct PodLife {
    metadata: PodEnd,
    #[serde(default)]
    spec: PodNetwork,
    #[serde(default)]
    status: PodStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodEnd {
    #[serde(default)]
    deletion_timestamp: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodNetwork {
    host_network: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodStatus {
    phase: Option<String>,
    #[serde(rename = "podIPs")]
    pod_ips: Option<Vec<PodIp>>,
}

#[derive(Deserialize)]
struct PodIp {
    #[serde(default)]
    ip: String,
}

fn understand(kind: ObjectKind, value: Value) -> Result<Update, String> {
    if kind == ObjectKind::Pod {
        return read_pod(value).map(|(name, pod)| Update::Pod(name, Some(pod)));
    }
    Update::from_object(read(kind, value)?).map_err(|error| error.to_string())
}

fn subject(kind: ObjectKind, text: &RawValue) -> Option<Subject> {
    let Head { metadata } = serde_json::from_str(text.get()).ok()?;
    let KubeMeta { name, namespace, uid, generation, .. } = metadata;
    let name = if namespace.is_empty() { name } else { format!("{namespace}/{name}") };
    Some(Subject { kind, name, uid, generation })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_text(kind: ObjectKind, text: &str) -> ReadObject {
        read_object(kind, serde_json::from_str(text).unwrap())
    }

    #[test]
    fn a_pod_has_addresses_while_it_runs() {
        let count = |phase: &str, metadata: &str| {
            let ips = r#"[{"ip":"10.244.1.6"},{"ip":"fd00::6"}]"#;
            let status = format!(r#"{{"phase":"{phase}","podIPs":{ips}}}"#);
            let metadata = format!(r#"{{"name":"web","namespace":"shop"{metadata}}}"#);
            let text = format!(r#"{{"metadata":{metadata},"status":{status}}}"#);
            read_text(ObjectKind::Pod, &text).addresses.len()
        };
        assert_eq!((count("Running", ""), count("Succeeded", "")), (2, 0));
        assert_eq!(count("Running", r#","deletionTimestamp":"2026-01-01T00:00:00Z""#), 0);
    }

    #[test]
    fn a_pod_on_the_nodes_network_has_no_addresses() {
        let text = r#"{"metadata":{"name":"etcd","namespace":"kube-system"},"spec":{"hostNetwork":true},
            "status":{"phase":"Running","podIPs":[{"ip":"172.30.0.1"}]}}"#;
        assert!(read_text(ObjectKind::Pod, text).addresses.is_empty());
    }

    #[test]
    fn people_learn_of_policies_that_are_not_understood() {
        let policy = |spec: &str| {
            let text =
                format!(r#"{{"metadata":{{"name":"web","namespace":"shop","uid":"u"}},"spec":{spec}}}"#);
            read_text(ObjectKind::NetworkPolicy, &text)
        };
        assert_eq!(policy(r#"{"podSelector":{}}"#).subject, None);
        let closed = policy(r#"{"podSelector":{},"fromTheFuture":1}"#);
        assert_eq!(closed.subject.unwrap().name, "shop/web");
        assert!(closed.update.is_some() && closed.complaint.is_some(), "it isolates its pods");
    }
}
