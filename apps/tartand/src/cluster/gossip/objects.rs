//! Reading, writing and deleting the objects that people write. Each is a record of the mesh. A ClusterNetwork's `fastPath` and
//! `flowLog` are a second record, because older members would reject a network with those keys.

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::Action;
use tartan_gossip::{Input, MAX_VALUE, Mesh};
use tartan_model::{NetworkName, Pool};
use tartan_objects::network::Transport;
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use tartan_store::EntryKey;

use crate::cluster::entry::{encode, not_found};
use crate::reply::failure;

/// The objects of a kind, or the one of this name.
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
    if let Object::ClusterNetwork(network) = &mut object
        && let Some(value) = mesh.record(&EntryKey::Transport(network.metadata.name.clone()).to_string())
        && let Ok(transport) = serde_json::from_slice::<Transport>(value)
    {
        network.spec.fast_path = transport.fast_path;
        network.spec.flow_log = transport.flow_log;
    }
    object
}

/// Returns the write that stores those settings, unless the mesh has them.
fn put_settings(mesh: &Mesh, network: NetworkName, settings: &Transport) -> Option<Input> {
    let key = EntryKey::Transport(network).to_string();
    let value = (*settings != Transport::default()).then(|| encode(settings));
    (mesh.record(&key) != value.as_deref()).then_some(Input::Put { key, value })
}

/// What has to be written for an object, if anything, and what that does.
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
    let mut object = object.clone();
    let setting = match &mut object {
        Object::ClusterNetwork(network) => {
            let (fast_path, flow_log) = (network.spec.fast_path.take(), network.spec.flow_log.take());
            put_settings(
                mesh,
                network.metadata.name.clone(),
                &Transport { fast_path, flow_log, ..Transport::default() },
            )
        }
        _ => None,
    };
    let (key, text) = (EntryKey::Object(key).to_string(), encode(&object));
    if text.len() > MAX_VALUE {
        return Err(invalid(&format!(
            "the object is too large: {} bytes, the limit is {MAX_VALUE}",
            text.len()
        )));
    }
    let old = mesh.record(&key);
    let says_the_same =
        |old: &[u8]| Object::from_stored(kind, old).is_ok_and(|old| old.says_the_same(&object));
    let action = match old {
        Some(old) if setting.is_none() && says_the_same(old) => Action::Unchanged,
        Some(_) => Action::Configured,
        None => Action::Created,
    };
    // An object that says the same may come from another line, which is kept.
    let is_written = old == Some(text.as_slice());
    let record = (!is_written).then_some(Input::Put { key, value: Some(text) });
    Ok((action, setting.into_iter().chain(record).collect()))
}

/// Makes sure that an object was written.
pub(super) fn confirm(mesh: &Mesh, object: &Object) -> Result<(), Failure> {
    let key = ObjectKey::new(object.kind(), &object.name()).map(|key| EntryKey::Object(key).to_string());
    if key.is_some_and(|key| mesh.record(&key).is_some()) {
        return Ok(());
    }
    let message = "the mesh has reached its limit of 100,000 records; delete objects or pods";
    Err(failure(FailureCode::Store, message))
}

/// What has to be written for an object to be gone.
pub(super) fn delete(mesh: &Mesh, kind: ObjectKind, name: &str) -> Result<Vec<Input>, Failure> {
    get(mesh, kind, Some(name))?;
    let key = ObjectKey::new(kind, name).ok_or_else(|| not_found(kind, name))?;
    let setting = key.network_name().and_then(|network| put_settings(mesh, network, &Transport::default()));
    let record = Input::Put { key: EntryKey::Object(key).to_string(), value: None };
    Ok([record].into_iter().chain(setting).collect())
}

/// Whether a pool says which nodes get which blocks.
fn chooses_blocks(pool: &Pool) -> bool {
    pool.common() != (0, pool.blocks() - 1) || pool.reservations().next().is_some()
}

#[cfg(test)]
mod tests {
    use tartan_objects::object::parse;

    use super::*;

    #[test]
    fn only_pools_whose_blocks_are_not_chosen_are_served() {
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
