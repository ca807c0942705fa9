//! Reads, writes and deletes user-defined objects. Each object is one record of the mesh. A ClusterNetwork's newer
//! settings are a second record, because older members would reject a network with those keys.

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::Action;
use tartan_gossip::{Input, MAX_VALUE, Mesh};
use tartan_model::{Feature, Pool};
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use tartan_store::EntryKey;

use crate::cluster::entry::{encode, not_found};
use crate::cluster::separate;
use crate::reply::failure;

/// Returns all objects of a kind, or only the one with this name.
pub(super) fn get(mesh: &Mesh, kind: ObjectKind, name: Option<&str>) -> Result<Vec<Object>, Failure> {
    let parse = |value: &[u8]| Some(with_settings(mesh, Object::from_stored(kind, value).ok()?));
    let Some(name) = name else {
        return Ok(mesh.records(kind.prefix()).filter_map(|(_, value)| parse(value)).collect());
    };
    let value = ObjectKey::new(kind, name).and_then(|key| mesh.record(&EntryKey::Object(key).to_string()));
    value.and_then(parse).map(|object| vec![object]).ok_or_else(|| not_found(kind, name))
}

/// Adds the separately stored settings to a ClusterNetwork.
fn with_settings(mesh: &Mesh, mut object: Object) -> Object {
    if let Object::ClusterNetwork(network) = &mut object {
        separate::restore(network, separate::keys(&network.metadata.name).map(|key| mesh.record(&key)));
    }
    object
}

/// Returns a write for each record whose value in the mesh differs.
fn put_all(mesh: &Mesh, records: impl IntoIterator<Item = (String, Option<Vec<u8>>)>) -> Vec<Input> {
    let changed = records.into_iter().filter(|(key, value)| mesh.record(key) != value.as_deref());
    changed.map(|(key, value)| Input::Put { key, value }).collect()
}

/// Returns the effect of applying `object` (created, configured or unchanged), and the record writes that are needed.
pub(super) fn put(mesh: &Mesh, object: &Object) -> Result<(Action, Vec<Input>), Failure> {
    let (kind, name) = (object.kind(), object.name());
    let invalid = |why: &str| failure(FailureCode::Invalid, format!("{kind} {name}: {why}"));
    let key = ObjectKey::new(kind, &name).ok_or_else(|| invalid("invalid object name"))?;
    if let Object::ClusterNetwork(network) = object
        && network.spec.pools.iter().flatten().any(chooses_blocks)
    {
        return Err(invalid(
            "spec.pools: a mesh allocates blocks automatically; remove firstBlock, lastBlock and reservations",
        ));
    }
    let (mut rest, mut records) = (object.clone(), Vec::new());
    if let Object::ClusterNetwork(network) = &mut rest {
        records.extend(separate::take(network, Feature::Mesh.generation()));
    }
    let (key, text) = (EntryKey::Object(key).to_string(), encode(&rest));
    if text.len() > MAX_VALUE {
        return Err(invalid(&format!(
            "the object is too large: {} bytes, the limit is {MAX_VALUE}",
            text.len()
        )));
    }
    let says_the_same = |old| {
        Object::from_stored(kind, old).is_ok_and(|old| with_settings(mesh, old).eq_ignoring_source(object))
    };
    let action = match mesh.record(&key) {
        Some(old) if says_the_same(old) => Action::Unchanged,
        Some(_) => Action::Configured,
        None => Action::Created,
    };
    // Write an unchanged object too: the source file and line that are stored with it may have changed.
    records.push((key, Some(text)));
    Ok((action, put_all(mesh, records)))
}

/// Checks that the object's record exists after a write. The mesh drops new records once it has reached its limit.
pub(super) fn confirm(mesh: &Mesh, object: &Object) -> Result<(), Failure> {
    let key = ObjectKey::new(object.kind(), &object.name()).map(|key| EntryKey::Object(key).to_string());
    if key.is_some_and(|key| mesh.record(&key).is_some()) {
        return Ok(());
    }
    let message = "the mesh has reached its limit of 100,000 records; delete objects or pods";
    Err(failure(FailureCode::Store, message))
}

/// Returns the record writes that delete an object.
pub(super) fn delete(mesh: &Mesh, kind: ObjectKind, name: &str) -> Result<Vec<Input>, Failure> {
    get(mesh, kind, Some(name))?;
    let key = ObjectKey::new(kind, name).ok_or_else(|| not_found(kind, name))?;
    let settings = key.network_name().into_iter().flat_map(|network| separate::keys(&network));
    let keys: Vec<String> = [EntryKey::Object(key.clone()).to_string()].into_iter().chain(settings).collect();
    Ok(put_all(mesh, keys.into_iter().map(|key| (key, None))))
}

/// Returns true if the pool restricts its range of blocks or reserves blocks for nodes, which a mesh does not support.
fn chooses_blocks(pool: &Pool) -> bool {
    pool.common() != (0, pool.blocks() - 1) || pool.reservations().next().is_some()
}

#[cfg(test)]
mod tests {
    use tartan_objects::object::parse;

    use super::*;

    #[test]
    fn pools_with_block_ranges_or_reservations_are_detected() {
        let pool = |text: &str| {
            let text = format!(
                "{{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {{name: default}}, \
                 spec: {{pools: [{{cidr: 10.32.0.0/12{text}}}]}}}}"
            );
            let Object::ClusterNetwork(network) = parse("n.yaml", &text).unwrap().remove(0) else { panic!() };
            chooses_blocks(&network.spec.pools.unwrap()[0])
        };
        assert!(!pool("") && !pool(", blockSize: 26"));
        assert!(pool(", firstBlock: 10.32.9.0/24") && pool(", lastBlock: 10.32.9.0/24"));
        assert!(pool(", reservations: [{node: n1, block: 10.32.9.0/24}]"));
    }
}
