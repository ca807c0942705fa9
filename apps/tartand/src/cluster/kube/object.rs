//! Parses the objects that users write, from the API server's JSON.

use std::net::IpAddr;

use serde::Deserialize;
use serde_json::Value;
use tartan_decide::Update;
use tartan_objects::apiserver::{KubeMeta, fail_closed_object, fail_closed_policy, read, read_pod};
use tartan_objects::object::{Object, ObjectKind, PolicyObjectKind};
use tartan_store_kube::RawValue;

#[derive(Debug, Default)]
pub(super) struct ReadObject {
    /// The update for the agent, or `None` if the object is invalid and has no fail-closed replacement.
    pub(super) update: Option<Update>,
    /// The error message if the object is invalid. For a policy, `update` then holds a stricter replacement that allows
    /// no more than the policy's valid parts.
    pub(super) complaint: Option<String>,
    /// The object's identity, if it is an invalid policy that agents must post an Event for.
    pub(super) subject: Option<Subject>,
    /// The object's addresses, if it is a running Pod.
    pub(super) addresses: Vec<IpAddr>,
}

/// Identifies an object that agents post an Event for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Subject {
    /// The kind, which is always a policy kind.
    pub(super) kind: ObjectKind,
    /// `NAMESPACE/NAME`, or only the name for a cluster-scoped object.
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) generation: i64,
}

#[derive(Deserialize)]
struct Head {
    metadata: KubeMeta,
}

/// Parses an object. An invalid policy is replaced by a stricter one, provided that its selector can be parsed.
pub(super) fn read_object(kind: ObjectKind, text: &RawValue) -> ReadObject {
    let value = || serde_json::from_str::<Value>(text.get()).unwrap_or_default();
    let (update, complaint) = match parse_update(kind, value()) {
        Ok(update) => (Some(update), None),
        Err(complaint) if kind == ObjectKind::NetworkPolicy => {
            let closed = fail_closed_policy(&value()).map(Object::NetworkPolicy);
            (closed.and_then(|policy| Update::from_object(policy).ok()), Some(complaint))
        }
        Err(complaint) => {
            let closed = match kind {
                ObjectKind::Policy(kind) => fail_closed_object(kind, &value()).map(Object::Policy),
                _ => None,
            };
            (closed.and_then(|object| Update::from_object(object).ok()), Some(complaint))
        }
    };
    // Post no Events for Istio's objects: Istio reports their errors, and they are unused without a service mesh.
    let is_istios = kind == ObjectKind::Policy(PolicyObjectKind::AuthorizationPolicy);
    let is_policy = matches!(kind, ObjectKind::NetworkPolicy | ObjectKind::Policy(_)) && !is_istios;
    let is_closed = is_policy && complaint.is_some();
    let subject = if is_closed { subject(kind, text) } else { None };
    let addresses = if kind == ObjectKind::Pod { addresses(text) } else { Vec::new() };
    ReadObject { update, complaint, subject, addresses }
}

/// Returns a Pod's addresses if it is running and is not being deleted. Returns none for a `hostNetwork` Pod, whose
/// addresses belong to the node.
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

fn parse_update(kind: ObjectKind, value: Value) -> Result<Update, String> {
    if kind == ObjectKind::Pod {
        return read_pod(value).map(|(name, pod)| Update::Pod(name, Some(pod)));
    }
    let created = value.pointer("/metadata/creationTimestamp").and_then(Value::as_str).map(Into::into);
    let mut object = read(kind, value)?;
    if let Object::EgressGateway(gateway) = &mut object {
        // The older of two gateways keeps an address that both have.
        gateway.metadata.annotations.created = created;
    }
    Update::from_object(object).map_err(|error| error.to_string())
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
    fn an_invalid_policy_is_reported_and_fails_closed() {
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
