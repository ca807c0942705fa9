//! Reads, writes and deletes user-defined objects in the store.

use std::borrow::Cow;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::Action;
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use tartan_store::{Durability, Entry, EntryKey, Expect, Store, StoreError};

use crate::cluster::entry::not_found;
use crate::cluster::kv::store_failure;
use crate::cluster::kv::tombstones::delete_object;
use crate::cluster::separate;
use crate::reply::failure;

/// The schema generation of release 0.1.0, the oldest whose agents may share this store.
const OLDEST_GENERATION: u32 = 0;

pub(super) fn get(store: &dyn Store, kind: ObjectKind, name: Option<&str>) -> Result<Vec<Object>, Failure> {
    let read = |entry: &Entry| Object::from_stored(kind, &entry.value).ok();
    let Some(name) = name else {
        let entries = store.list(kind.prefix()).map_err(store_failure)?.entries;
        return entries.iter().filter_map(read).map(|object| with_settings(store, object)).collect();
    };
    let key = ObjectKey::new(kind, name).ok_or_else(|| not_found(kind, name))?;
    let entry = store.get(&EntryKey::Object(key).to_string()).map_err(store_failure)?;
    let object = entry.as_ref().and_then(read).ok_or_else(|| not_found(kind, name))?;
    Ok(vec![with_settings(store, object)?])
}

/// Adds the separately stored settings to a ClusterNetwork. Returns other objects unchanged.
fn with_settings(store: &dyn Store, object: Object) -> Result<Object, Failure> {
    let Object::ClusterNetwork(mut network) = object else { return Ok(object) };
    let [egress_to_node, transport] = separate::keys(&network.metadata.name).map(|key| store.get(&key));
    let values = [egress_to_node.map_err(store_failure)?, transport.map_err(store_failure)?];
    separate::restore(&mut network, values.each_ref().map(|entry| Some(entry.as_ref()?.value.as_slice())));
    Ok(Object::ClusterNetwork(network))
}

/// Writes the ClusterNetwork settings that release 0.1.0 would reject to separate entries. Returns the object without
/// those settings, and true if the separate entries were already up to date.
fn put_separate_settings<'a>(
    store: &dyn Store,
    object: &'a Object,
) -> Result<(Cow<'a, Object>, bool), StoreError> {
    let Object::ClusterNetwork(network) = object else { return Ok((Cow::Borrowed(object), true)) };
    let mut rest = network.clone();
    let mut is_same = true;
    for (key, value) in separate::take(&mut rest, OLDEST_GENERATION) {
        if store.get(&key)?.map(|entry| entry.value) == value {
            continue;
        }
        is_same = false;
        match value {
            Some(value) => drop(store.put(&key, &value, Expect::Any, Durability::Power)?),
            None => drop(store.delete(&key, Expect::Any)?),
        }
    }
    Ok((Cow::Owned(Object::ClusterNetwork(rest)), is_same))
}

pub(super) fn put(store: &dyn Store, object: &Object) -> Result<Action, Failure> {
    let (kind, name) = (object.kind(), object.name());
    let invalid = |message: String| failure(FailureCode::Invalid, message);
    let key = ObjectKey::new(kind, &name).ok_or_else(|| invalid(format!("{kind} {name:?}: invalid name")))?;
    let key = EntryKey::Object(key).to_string();
    // Write the separate settings first, so that no agent acts on a network without them.
    let (object, is_same) = put_separate_settings(store, object).map_err(store_failure)?;
    let text = serde_json::to_vec(&*object).map_err(|error| invalid(error.to_string()))?;
    let old = store.get(&key).map_err(store_failure)?;
    let says_the_same =
        |old: &Entry| Object::from_stored(kind, &old.value).is_ok_and(|old| old.eq_ignoring_source(&object));
    let action = match &old {
        Some(old) if is_same && (old.value == text || says_the_same(old)) => Action::Unchanged,
        Some(_) => Action::Configured,
        None => Action::Created,
    };
    // Compare the bytes: even if the object is unchanged, the source file and line stored with it may have changed.
    if old.is_none_or(|old| old.value != text) {
        store.put(&key, &text, Expect::Any, Durability::Power).map_err(store_failure)?;
    }
    Ok(action)
}

pub(super) fn delete(
    store: &dyn Store,
    kind: ObjectKind,
    name: &str,
    is_remembered: &dyn Fn() -> bool,
) -> Result<(), Failure> {
    let key = ObjectKey::new(kind, name).ok_or_else(|| not_found(kind, name))?;
    // A network that exists only in memory cannot be deleted until an agent has restored it to the store.
    let is_remembered = || kind != ObjectKind::ClusterNetwork && is_remembered();
    let deleted = delete_object(store, &key, is_remembered).and_then(|is_gone| {
        if let Some(name) = key.network_name() {
            for key in separate::keys(&name) {
                store.delete(&key, Expect::Any)?;
            }
        }
        Ok(is_gone)
    });
    match deleted {
        Ok(true) => Ok(()),
        Ok(false) => Err(not_found(kind, name)),
        Err(error) => Err(store_failure(error)),
    }
}

#[cfg(test)]
mod tests {
    use tartan_objects::object::parse;
    use tartan_store::Sqlite;

    use super::*;
    use crate::cluster::entry;

    const CALICO: &str = "{apiVersion: projectcalico.org/v3, kind: BGPConfiguration, metadata: {name: default}}
---
{apiVersion: projectcalico.org/v3, kind: BGPPeer, metadata: {name: r1}, spec: {peerIP: 192.0.2.1, asNumber: 1}}
---
{apiVersion: projectcalico.org/v3, kind: BGPFilter, metadata: {name: none}, spec: {exportV4: [{action: Reject}]}}
---
{apiVersion: projectcalico.org/v3, kind: Node, metadata: {name: n1, labels: {rack: r1}}}
---
{apiVersion: projectcalico.org/v3, kind: IPPool, metadata: {name: pods}, spec: {cidr: 10.7.0.0/16}}
---
{apiVersion: projectcalico.org/v3, kind: IPReservation, metadata: {name: r}, spec: {reservedCIDRs: [10.7.0.9]}}
---
{apiVersion: projectcalico.org/v3, kind: IPAMConfiguration, metadata: {name: default}}
---
{apiVersion: projectcalico.org/v3, kind: NetworkPolicy, metadata: {name: web}, spec: {order: 1, egress: [{action: Allow}]}}
---
{apiVersion: projectcalico.org/v3, kind: GlobalNetworkSet, metadata: {name: lan}, spec: {nets: [192.0.2.0/24]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80}]}}
---
{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: web}, spec: {rules: [{}]}}";

    /// Newer settings are stored separately, because agents of release 0.1.0 may read the same store.
    #[test]
    fn newer_network_settings_are_stored_separately_and_merged_on_read() {
        const OLD: &str = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}";
        let folder = tempfile::tempdir().unwrap();
        let store = Sqlite::open(&folder.path().join("s.db")).unwrap();
        let network = |spec: &str| parse("n.yaml", &format!("{OLD}, spec: {{{spec}}}}}")).unwrap().remove(0);
        let sealed = network("paths: [vxlan, sleeve], encryption: required");
        let kind = ObjectKind::ClusterNetwork;
        assert_eq!(put(&store, &sealed), Ok(Action::Created));
        assert_eq!(put(&store, &sealed), Ok(Action::Unchanged));
        assert_eq!(get(&store, kind, Some("default")), Ok(vec![sealed]));
        let kept = store.list(kind.prefix()).unwrap().entries.remove(0);
        assert_eq!(Object::from_stored(kind, &kept.value).unwrap(), network("paths: [vxlan]"));
        let with_mesh = network("paths: [vxlan], policy: true, serviceMesh: true");
        assert_eq!(put(&store, &with_mesh), Ok(Action::Configured));
        let kept = store.list(kind.prefix()).unwrap().entries.remove(0);
        assert_eq!(Object::from_stored(kind, &kept.value).unwrap(), network("paths: [vxlan], policy: true"));
        assert_eq!(get(&store, kind, None), Ok(vec![with_mesh]));
        let plain = network("paths: [vxlan]");
        assert_eq!(put(&store, &plain), Ok(Action::Configured));
        assert_eq!(get(&store, kind, None), Ok(vec![plain]));
        assert_eq!(delete(&store, kind, "default", &|| false), Ok(()));
        assert_eq!(store.list("").unwrap().entries.iter().filter(|it| it.key.contains("default")).count(), 1);
    }

    #[test]
    fn calicos_objects_are_written_read_and_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let store = Sqlite::open(&folder.path().join("s.db")).unwrap();
        for object in parse("c.yaml", CALICO).unwrap() {
            let (kind, name) = (object.kind(), object.name());
            assert_eq!(put(&store, &object), Ok(Action::Created));
            assert_eq!(put(&store, &object), Ok(Action::Unchanged));
            assert_eq!(get(&store, kind, Some(&name)), Ok(vec![object]));
            let entry = store.list(kind.prefix()).unwrap().entries.remove(0);
            let update = entry::update(EntryKey::parse(&entry.key).unwrap(), Some(&entry.value));
            assert!(update.unwrap().is_some(), "{kind}");
            assert_eq!(delete(&store, kind, &name, &|| false), Ok(()));
            assert_eq!(get(&store, kind, None), Ok(Vec::new()));
        }
    }
}
