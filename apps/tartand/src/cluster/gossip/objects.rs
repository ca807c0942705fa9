//! Reads, writes and deletes user-defined objects. Each object is one record of the mesh.

use std::collections::BTreeMap;
use std::convert::Infallible;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::Action;
use tartan_gossip::{Input, MAX_VALUE, Mesh, Moment};
use tartan_model::Pool;
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use tartan_store::EntryKey;

use crate::cluster::Edit;
use crate::cluster::edits::WritePlan;
use crate::cluster::entry::{encode, not_found};
use crate::cluster::gossip::member::Member;
use crate::cluster::separate::read_object;
use crate::reply::failure;

/// Returns all objects of a kind, or only the one with this name.
pub(super) fn get(mesh: &Mesh, kind: ObjectKind, name: Option<&str>) -> Result<Vec<Object>, Failure> {
    let value_of = |key: &str| Ok::<_, Infallible>(mesh.record(key).map(Vec::from));
    let parse = |value: &[u8]| read_object(kind, value, value_of).unwrap_or_default();
    let Some(name) = name else {
        return Ok(mesh.records(kind.prefix()).filter_map(|(_, value)| parse(value)).collect());
    };
    let value = ObjectKey::new(kind, name).and_then(|key| mesh.record(&EntryKey::Object(key).to_string()));
    value.and_then(parse).map(|object| vec![object]).ok_or_else(|| not_found(kind, name))
}

/// Writes the edits as one change, and returns the effect of each.
pub(super) fn write(
    member: &mut Member,
    edits: &[Edit],
    now: Moment,
) -> Result<Vec<Option<Action>>, Failure> {
    for edit in edits {
        if let Edit::Put(object) = edit {
            check(object)?;
        }
    }
    let read = |key: &str| Ok(member.mesh().record(key).map(Vec::from));
    let plan = WritePlan::new(edits, &read, &|_| false)?;
    let records = BTreeMap::from_iter(plan.writes);
    member.handle(Input::PutAll(records.clone()), now);
    if records.iter().any(|(key, value)| member.mesh().record(key) != value.as_deref()) {
        let message = "the mesh has reached its limit of 100,000 records; delete objects or pods";
        return Err(failure(FailureCode::Store, message));
    }
    Ok(plan.actions)
}

/// Fails if a mesh cannot store or use an object.
fn check(object: &Object) -> Result<(), Failure> {
    let invalid =
        |why: &str| failure(FailureCode::Invalid, format!("{} {}: {why}", object.kind(), object.name()));
    if let Object::ClusterNetwork(network) = object
        && network.spec.pools.iter().flatten().any(chooses_blocks)
    {
        return Err(invalid(
            "spec.pools: a mesh allocates blocks automatically; remove firstBlock, lastBlock and reservations",
        ));
    }
    let size = encode(object).len();
    if size > MAX_VALUE {
        return Err(invalid(&format!("the object is too large: {size} bytes, the limit is {MAX_VALUE}")));
    }
    Ok(())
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
