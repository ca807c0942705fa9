//! The change feed writer's log of the pod changes that no stored record covers yet.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use serde::Deserialize;
use serde_json::Value;
use tartan_model::NodeId;
use tartan_objects::apiserver::KubeMeta;

use super::record::{NodeChange, PodChange};

/// The version of a deletion until the watch next reports its progress.
const UNKNOWN: u64 = u64::MAX;

/// A NodeEndpoints object. Its elements stay unparsed, so that the writer also passes on the fields of later releases.
#[derive(Debug, Deserialize)]
pub(super) struct RawEndpoints {
    metadata: KubeMeta,
    #[serde(default)]
    endpoints: Vec<Value>,
}

/// The container ID and the interface name of a pod's interface.
type Key = [Box<str>; 2];

/// The last known state of a NodeEndpoints object.
#[derive(Debug, Default)]
struct Known {
    uid: String,
    id: Option<NodeId>,
    /// A hash of each element, which takes less memory than the element.
    pods: BTreeMap<Key, u64>,
}

/// The logged changes to a NodeEndpoints object.
#[derive(Debug, Default)]
struct Changed {
    version: u64,
    /// Each interface that has changed, with the version of its last change and its element. An interface stays here even if a
    /// change is undone, because an agent may have seen the state in between.
    pods: BTreeMap<Key, (u64, Option<Value>)>,
}

/// The log has every change with a resource version after `start`, up to `position`.
#[derive(Debug, Default)]
pub(super) struct ChangeLog {
    known: BTreeMap<String, Known>,
    changed: BTreeMap<String, Changed>,
    hasher: RandomState,
    /// `None` while the watch may have missed changes.
    start: Option<u64>,
    position: u64,
}

impl ChangeLog {
    /// Records a new version of an object.
    pub(super) fn put(&mut self, name: &str, object: RawEndpoints) {
        let version = object.metadata.resource_version.parse().unwrap_or(UNKNOWN);
        let id = object.metadata.node_id();
        let mut old = self.known.remove(name).unwrap_or_default();
        let mut new = Known { uid: object.metadata.uid, id, pods: BTreeMap::new() };
        // Agents forget all pods of a node whose ID changes. The watch hides a brief deletion, which agents may have seen.
        let is_replaced = old.id != id || old.uid != new.uid;
        let mut changes = Vec::new();
        for element in object.endpoints {
            let key = ["container", "interface"].map(|field| element.get(field).and_then(Value::as_str));
            let key = key.map(|text| text.unwrap_or_default().into());
            let hash = self.hasher.hash_one(element.to_string());
            if old.pods.remove(&key) != Some(hash) || is_replaced {
                changes.push((key.clone(), (version, Some(element))));
            }
            new.pods.insert(key, hash);
        }
        changes.extend(old.pods.into_keys().map(|key| (key, (version, None))));
        self.known.insert(name.into(), new);
        if self.start.is_some() && (!changes.is_empty() || is_replaced) {
            let changed = self.changed.entry(name.into()).or_default();
            changed.version = version;
            changed.pods.extend(changes);
        }
    }

    /// Records the deletion of an object.
    pub(super) fn delete(&mut self, name: &str) {
        let Some(old) = self.known.remove(name) else { return };
        let changed = self.changed.entry(name.into()).or_default();
        changed.version = UNKNOWN;
        // The object may return before an agent has learned of its deletion.
        changed.pods.extend(old.pods.into_keys().map(|key| (key, (UNKNOWN, None))));
    }

    /// Records that the watch has reported all changes up to this version.
    pub(super) fn advance(&mut self, position: u64) {
        self.position = position;
        for changed in self.changed.values_mut().filter(|changed| changed.has_unknown_version()) {
            let versions = changed.pods.values_mut().map(|(version, _)| version);
            for version in versions.chain([&mut changed.version]) {
                *version = position.min(*version);
            }
        }
        if self.start.is_none() {
            self.start = Some(position);
            self.changed.clear();
        }
    }

    /// Records that the watch has listed all objects, which hides the changes in between.
    pub(super) fn restart(&mut self) {
        self.start = None;
    }

    /// Drops the changes up to a version, because a stored record has covered them.
    pub(super) fn drop_through(&mut self, through: u64) {
        let Some(start) = &mut self.start else { return };
        *start = through.min(self.position).max(*start);
        self.changed.retain(|_, changed| {
            changed.pods.retain(|_, (version, _)| *version > *start);
            changed.version > *start
        });
    }

    /// Returns the versions after which, and up to which, the log is complete. Returns `None` during a list.
    pub(super) fn range(&self) -> Option<(u64, u64)> {
        Some((self.start?, self.position))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changed.is_empty()
    }

    /// Returns the changes, except deletions whose version is not known yet.
    pub(super) fn changes(&self) -> Vec<NodeChange<&Value>> {
        let mut nodes = Vec::new();
        for (name, changed) in self.changed.iter().filter(|(_, changed)| changed.version != UNKNOWN) {
            let id = self.known.get(name).and_then(|known| known.id);
            let pods = changed.pods.iter().map(|([container, interface], (_, element))| match element {
                Some(element) => PodChange::Put(element),
                None => {
                    PodChange::Removed { container: container.to_string(), interface: interface.to_string() }
                }
            });
            let pods = if id.is_some() { pods.collect() } else { Vec::new() };
            nodes.push(NodeChange { name: name.clone(), version: changed.version, id, pods });
        }
        nodes
    }
}

impl Changed {
    fn has_unknown_version(&self) -> bool {
        self.version == UNKNOWN || self.pods.values().any(|(version, _)| *version == UNKNOWN)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tartan_objects::apiserver::ID_LABEL;

    use super::*;

    /// The ID of an object's node, and the label of each of its containers.
    type Object = (NodeId, BTreeMap<String, u64>);
    type Cluster = BTreeMap<String, Object>;

    /// A linear congruential generator (Knuth's MMIX).
    fn below(seed: &mut u64, limit: u64) -> u64 {
        *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (*seed >> 33) % limit
    }

    fn raw(name: &str, (id, pods): &Object, version: u64) -> RawEndpoints {
        let element =
            |(container, label)| json!({"container": container, "interface": "eth0", "label": label});
        let metadata =
            json!({"name": name, "resourceVersion": version.to_string(), "labels": {ID_LABEL: id}});
        serde_json::from_value(
            json!({"metadata": metadata, "endpoints": Vec::from_iter(pods.iter().map(element))}),
        )
        .unwrap()
    }

    /// Applies the log as an agent does that has all changes up to `position`.
    fn apply(log: &ChangeLog, mut cluster: Cluster, position: u64) -> Cluster {
        for node in log.changes().into_iter().filter(|node| node.version > position) {
            let old = cluster.remove(&node.name);
            let Some(id) = node.id else { continue };
            let mut pods = old.filter(|old| old.0 == id).map(|old| old.1).unwrap_or_default();
            for pod in node.pods {
                match pod {
                    PodChange::Put(it) => {
                        pods.insert(it["container"].as_str().unwrap().into(), it["label"].as_u64().unwrap())
                    }
                    PodChange::Removed { container, .. } => pods.remove(&container),
                };
            }
            cluster.insert(node.name, (id, pods));
        }
        cluster
    }

    #[test]
    fn the_log_leads_from_every_version_in_its_range_to_the_current_state() {
        for mut seed in 0..50 {
            let (mut log, mut history) = (ChangeLog::default(), vec![Cluster::new()]);
            log.advance(0);
            for version in 1..100 {
                let mut cluster = history.last().unwrap().clone();
                let name = format!("n{}", below(&mut seed, 3));
                let object =
                    cluster.entry(name.clone()).or_insert((NodeId::from_bytes([1; 16]), BTreeMap::new()));
                let (container, label) = (format!("c{}", below(&mut seed, 3)), below(&mut seed, 2));
                match below(&mut seed, 10) {
                    0 => drop(cluster.remove(&name)),
                    1 => object.0 = NodeId::from_bytes([label as u8; 16]),
                    2..5 => drop(object.1.remove(&container)),
                    _ => drop(object.1.insert(container, label)),
                }
                match cluster.get(&name) {
                    Some(object) => log.put(&name, raw(&name, object, version)),
                    None => log.delete(&name),
                }
                history.push(cluster);
                match below(&mut seed, 20) {
                    0 => log.restart(),
                    1..5 => continue,
                    5..9 => log.drop_through(version.saturating_sub(below(&mut seed, 8))),
                    _ => {}
                }
                log.advance(version);
                let (start, end) = log.range().unwrap();
                for position in start..=end {
                    let reached = apply(&log, history[position as usize].clone(), position);
                    assert_eq!(Some(&reached), history.last(), "from {position} to {end}: {log:?}");
                }
            }
        }
    }

    #[test]
    fn only_changed_pods_are_logged_until_a_record_covers_them() {
        let mut log = ChangeLog::default();
        let mut object: Object =
            (NodeId::from_bytes([1; 16]), (0..30).map(|it| (format!("c{it}"), 0)).collect());
        log.put("n1", raw("n1", &object, 1));
        log.advance(1);
        object.1.insert("c7".into(), 1);
        log.put("n1", raw("n1", &object, 2));
        log.advance(2);
        assert_eq!(log.changes()[0].pods.len(), 1);
        log.drop_through(9);
        assert!(log.is_empty() && log.range() == Some((2, 2)));
        let mut recreated = raw("n1", &object, 4);
        recreated.metadata.uid = "another".into();
        log.put("n1", recreated);
        assert_eq!(log.changes()[0].pods.len(), 30);
    }
}
