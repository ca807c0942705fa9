//! Reads user-defined objects from the store.

use tartan_api::rpc::Failure;
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use tartan_store::{Entry, EntryKey, Store};

use crate::cluster::entry::not_found;
use crate::cluster::kv::store_failure;
use crate::cluster::separate;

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

#[cfg(test)]
mod tests {
    use tartan_api::verb::Action;
    use tartan_objects::object::parse;
    use tartan_store::Sqlite;

    use super::*;
    use crate::cluster::kv::change::ChangeWriter;
    use crate::cluster::{Edit, entry};

    fn write(store: &Sqlite, edit: Edit) -> Result<Action, Failure> {
        Ok(ChangeWriter::new("n1".into()).write(store, &[edit], &|_| false)?[0].unwrap())
    }

    fn put(store: &Sqlite, object: &Object) -> Result<Action, Failure> {
        write(store, Edit::Put(object.clone().into()))
    }

    fn delete(store: &Sqlite, kind: ObjectKind, name: &str) -> Result<Action, Failure> {
        write(store, Edit::Delete(ObjectKey::new(kind, name).unwrap()))
    }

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
        assert_eq!(delete(&store, kind, "default"), Ok(Action::Deleted));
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
            assert_eq!(delete(&store, kind, &name), Ok(Action::Deleted));
            assert_eq!(get(&store, kind, None), Ok(Vec::new()));
        }
    }
}
