//! Finds misspelled keys in the places where the parsers tolerate unknown ones. The agents must read objects of later releases,
//! but a file with such a key would not mean what its author wrote.

use serde_json::Value;
use tartan_objects::object;
use tartan_objects::service::{PORT_KEYS, SPEC_KEYS};

use crate::input::suggest::did_you_mean;

/// The keys of Kubernetes' ObjectMeta, including two that earlier releases had.
const METADATA: &str = "annotations clusterName creationTimestamp deletionGracePeriodSeconds deletionTimestamp finalizers \
    generateName generation initializers labels managedFields name namespace ownerReferences resourceVersion selfLink uid";
const POD_SPEC: &str = "containers hostNetwork initContainers serviceAccountName";
const CONTAINER_PORT: &str = "containerPort name protocol";
const WORKLOADS: &str = "Deployment StatefulSet DaemonSet ReplicaSet ReplicationController Job";

/// A list of kinds, the path of a map in their objects, and keys of that map. Spaces separate the entries of a list.
type Keys = (&'static str, &'static str, &'static str);

/// The maps that can have no other keys. An empty list of kinds means all objects.
const ALL_KEYS: [Keys; 7] = [
    ("", "metadata", METADATA),
    ("Namespace Pod", "", "apiVersion kind metadata spec status"),
    ("ServiceAccount", "", "apiVersion automountServiceAccountToken imagePullSecrets kind metadata secrets"),
    (WORKLOADS, "spec.template.metadata", METADATA),
    ("CronJob", "spec.jobTemplate.spec.template.metadata", METADATA),
    ("AuthorizationPolicy", "spec.targetRef", "group kind name namespace"),
    ("AuthorizationPolicy", "spec.targetRefs", "group kind name namespace"),
];

/// The keys that Tartan reads in maps that can have others.
const READ_KEYS: [Keys; 28] = [
    ("List", "", "items"),
    ("Pod", "spec", POD_SPEC),
    ("Pod", "spec.containers", "ports"),
    ("Pod", "spec.containers.ports", CONTAINER_PORT),
    ("Pod", "spec.initContainers", "ports restartPolicy"),
    ("Pod", "spec.initContainers.ports", CONTAINER_PORT),
    (WORKLOADS, "", "metadata spec"),
    (WORKLOADS, "spec", "template"),
    (WORKLOADS, "spec.template", "metadata spec"),
    (WORKLOADS, "spec.template.spec", POD_SPEC),
    (WORKLOADS, "spec.template.spec.containers", "ports"),
    (WORKLOADS, "spec.template.spec.containers.ports", CONTAINER_PORT),
    ("Service", "spec", SPEC_KEYS),
    ("Service", "spec.ports", PORT_KEYS),
    ("Service", "spec.sessionAffinityConfig", "clientIP"),
    ("Service", "spec.sessionAffinityConfig.clientIP", "timeoutSeconds"),
    ("Node", "spec", "bgp"),
    (
        "FelixConfiguration",
        "spec",
        "failsafeInboundHostPorts failsafeOutboundHostPorts serviceLoopPrevention",
    ),
    ("KubeControllersConfiguration", "spec", "controllers"),
    ("KubeControllersConfiguration", "spec.controllers", "loadBalancer node"),
    ("KubeControllersConfiguration", "spec.controllers.loadBalancer", "assignIPs"),
    ("KubeControllersConfiguration", "spec.controllers.node", "hostEndpoint"),
    (
        "KubeControllersConfiguration",
        "spec.controllers.node.hostEndpoint",
        "autoCreate createDefaultHostEndpoint",
    ),
    ("AuthorizationPolicy", "spec", "action provider rules selector targetRef targetRefs"),
    ("AuthorizationPolicy", "spec.rules", "from to when"),
    ("AuthorizationPolicy", "spec.rules.when", "key notValues values"),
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

/// A misspelled key.
pub(super) struct Misspelled {
    /// The number of lines in the object's text before the key.
    pub(super) offset: u64,
    pub(super) message: String,
}

/// Fails if an object has a key that its kind cannot have, or one that resembles a key that Tartan reads.
pub(super) fn check(kind: &str, text: &str) -> Result<(), Misspelled> {
    let document: Value = object::from_yaml(text).unwrap_or_default();
    let complete = ALL_KEYS.iter().map(|keys| (keys, true));
    for ((kinds, path, known), is_complete) in complete.chain(READ_KEYS.iter().map(|keys| (keys, false))) {
        if !has(kinds, kind) && (!kinds.is_empty() || kind == "List") {
            continue;
        }
        let maps = values_at(&document, path).into_iter().filter_map(Value::as_object);
        for key in maps.flat_map(|map| map.keys()).filter(|key| !has(known, key)) {
            let same_letters = known.split(' ').find(|known| known.eq_ignore_ascii_case(key));
            let suggestion = did_you_mean(same_letters.unwrap_or(key), known.split(' '));
            if is_complete || !suggestion.is_empty() {
                let place = if path.is_empty() { "the object" } else { path };
                let message = format!("unknown key {key:?} in {place}{suggestion}");
                return Err(Misspelled { offset: offset_of(key, text), message });
            }
        }
    }
    Ok(())
}

fn has(list: &str, word: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

/// Returns the number of lines before the first one that has a key, or 0.
fn offset_of(key: &str, text: &str) -> u64 {
    let has_key = |line: &str| {
        let mut before_colons = line.rsplit(':').skip(1);
        before_colons.any(|part| {
            part.trim_end_matches([' ', '"', '\'']).rsplit([' ', '"', '\'', '{', ',']).next() == Some(key)
        })
    };
    text.lines().position(has_key).unwrap_or_default() as u64
}

/// Returns the values at a path of keys. A list stands for its elements.
fn values_at<'a>(document: &'a Value, path: &str) -> Vec<&'a Value> {
    let mut values = vec![document];
    for key in path.split_terminator('.') {
        for parent in std::mem::take(&mut values) {
            match parent.get(key) {
                Some(Value::Array(items)) => values.extend(items),
                other => values.extend(other),
            }
        }
    }
    values
}

#[cfg(test)]
mod tests;
