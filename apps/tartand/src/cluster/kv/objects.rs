//! Reads user-defined objects from the store.

use tartan_api::rpc::Failure;
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use tartan_store::Store;

use crate::cluster::entry::not_found;
use crate::cluster::kv::store_failure;
use crate::cluster::separate::read_object;

pub(super) fn get(store: &dyn Store, kind: ObjectKind, name: Option<&str>) -> Result<Vec<Object>, Failure> {
    let value_of = |key: &str| Ok(store.get(key).map_err(store_failure)?.map(|entry| entry.value));
    let Some(name) = name else {
        let mut objects = Vec::new();
        for entry in store.list(kind.prefix()).map_err(store_failure)?.entries {
            objects.extend(read_object(kind, &entry.value, value_of)?);
        }
        return Ok(objects);
    };
    let key = ObjectKey::new(kind, name).ok_or_else(|| not_found(kind, name))?;
    let value = value_of(&key.to_string())?.ok_or_else(|| not_found(kind, name))?;
    let object = read_object(kind, &value, value_of)?.ok_or_else(|| not_found(kind, name))?;
    Ok(vec![object])
}

#[cfg(test)]
mod tests {
    use tartan_api::verb::Action;
    use tartan_decide::Update;
    use tartan_objects::object::parse;
    use tartan_store::{Durability, EntryKey, Expect, Sqlite};

    use super::*;
    use crate::cluster::Edit;
    use crate::cluster::edits::WritePlan;
    use crate::cluster::entry::EntryReader;
    use crate::cluster::kv::change::ChangeWriter;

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

    fn network(spec: &str) -> Object {
        let head = "apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}";
        parse("n.yaml", &format!("{{{head}, spec: {{services: false, {spec}}}}}")).unwrap().remove(0)
    }

    /// Returns a store with a network as release 0.4.0 splits it.
    fn store_with_split_network(folder: &tempfile::TempDir, transport: &str) -> Sqlite {
        let store = Sqlite::open(&folder.path().join("s.db")).unwrap();
        put(&store, &network("paths: [vxlan]")).unwrap();
        for (key, value) in [("egress-to-node/default", "\"allow\""), ("transport/default", transport)] {
            store.put(key, value.as_bytes(), Expect::Any, Durability::Crash).unwrap();
        }
        store
    }

    #[test]
    fn a_split_network_is_read_whole_and_a_change_stores_one_entry() {
        let folder = tempfile::tempdir().unwrap();
        let store =
            store_with_split_network(&folder, r#"{"paths":["vxlan","sleeve"],"encryption":"required"}"#);
        let settings = "paths: [vxlan, sleeve], encryption: required, egressToNode: allow";
        assert_eq!(get(&store, ObjectKind::ClusterNetwork, None), Ok(vec![network(settings)]));
        let revision = store.list("").unwrap().revision;
        assert_eq!(put(&store, &network(settings)), Ok(Action::Unchanged));
        assert_eq!(store.list("").unwrap().revision, revision);

        let changed = network(&format!("{settings}, mtu: 1300"));
        let read = |key: &str| Ok(store.get(key).unwrap().map(|entry| entry.value));
        let plan = WritePlan::new(&[Edit::Put(changed.clone().into())], &read, &|_| false).unwrap();
        let writes: Vec<(&str, bool)> =
            plan.writes.iter().map(|(key, value)| (key.as_str(), value.is_some())).collect();
        assert_eq!(
            writes,
            [("network/default", true), ("egress-to-node/default", false), ("transport/default", false)]
        );
        // The command is interrupted after its first write, and repeated.
        store
            .put("network/default", plan.writes[0].1.as_ref().unwrap(), Expect::Any, Durability::Crash)
            .unwrap();
        assert_eq!(put(&store, &changed), Ok(Action::Configured));
        assert_eq!((read("egress-to-node/default"), read("transport/default")), (Ok(None), Ok(None)));
        assert_eq!(get(&store, ObjectKind::ClusterNetwork, Some("default")), Ok(vec![changed]));
    }

    #[test]
    fn a_network_with_an_unreadable_part_is_unreadable_until_it_is_applied() {
        let folder = tempfile::tempdir().unwrap();
        let store = store_with_split_network(&folder, r#"{"encryption":"requ"#);
        let read_all = || {
            let (mut reader, mut batch) = (EntryReader::default(), Vec::new());
            for entry in store.list("").unwrap().entries {
                let key = EntryKey::parse(&entry.key).unwrap();
                match reader.update(key, Some(&entry.value)) {
                    Ok(update) => batch.extend(update),
                    Err(error) => error.withdraw_network(&mut batch),
                }
            }
            batch
        };
        assert!(read_all().is_empty(), "the agent gets no network without its encryption");
        assert_eq!(put(&store, &network("paths: [vxlan]")), Ok(Action::Configured));
        assert!(matches!(read_all()[..], [Update::Network(_, Some(_))]));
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
            let update =
                EntryReader::default().update(EntryKey::parse(&entry.key).unwrap(), Some(&entry.value));
            assert!(update.unwrap().is_some(), "{kind}");
            assert_eq!(delete(&store, kind, &name), Ok(Action::Deleted));
            assert_eq!(get(&store, kind, None), Ok(Vec::new()));
        }
    }
}
