//! Refuses a change after which an object would name a Tier, Profile or BGPFilter that does not exist.

use std::collections::BTreeSet;

use tartan_api::rpc::Failure;
use tartan_objects::object::{Object, ObjectKey, ObjectKind, PolicyObject, PolicyObjectKind};
use tartan_policy::DEFAULT_ALLOW;
use tartan_policy::form::Tier;

use super::invalid;
use crate::cluster::ClusterBackend;

const TIER: ObjectKind = ObjectKind::Policy(PolicyObjectKind::Tier);
/// The kinds whose objects name a tier.
const TIERED_KINDS: [PolicyObjectKind; 4] = [
    PolicyObjectKind::CalicoNetworkPolicy,
    PolicyObjectKind::GlobalNetworkPolicy,
    PolicyObjectKind::StagedNetworkPolicy,
    PolicyObjectKind::StagedGlobalNetworkPolicy,
];

/// Checks a change against the store.
///
/// # Errors
/// Fails if a written object names a missing one, or if a deleted tier still has policies. They would move to the end of
/// the evaluation order, where a Deny has no effect.
pub(super) fn check(
    cluster: &dyn ClusterBackend,
    written: &[Object],
    deleted: &[ObjectKey],
) -> Result<(), Failure> {
    let mut named = BTreeSet::new();
    for object in written {
        named.extend(references(object).into_iter().map(|key| key.kind));
    }
    let written_keys: BTreeSet<ObjectKey> = written.iter().map(Object::key).collect();
    let mut existing = written_keys.clone();
    for kind in named {
        existing.extend(cluster.get(kind, None)?.iter().map(Object::key));
    }
    for object in written {
        let is_missing = |key: &ObjectKey| !existing.contains(key) || deleted.contains(key);
        if let Some(ObjectKey { kind, name }) = references(object).into_iter().find(is_missing) {
            let place = object.source().map(|source| format!("{source}: ")).unwrap_or_default();
            return Err(invalid(format!(
                "{place}{} {} names the {kind} {name}, which does not exist; correct the name, or apply the {kind} too",
                object.kind(),
                object.name()
            )));
        }
    }
    if deleted.iter().all(|key| key.kind != TIER) {
        return Ok(());
    }
    for kind in TIERED_KINDS {
        for policy in cluster.get(kind.into(), None)? {
            let stays = !deleted.contains(&policy.key()) && !written_keys.contains(&policy.key());
            if stays && let Some(tier) = references(&policy).iter().find(|tier| deleted.contains(tier)) {
                return Err(invalid(format!(
                    "the Tier {} still has {} {}; delete or move its policies first",
                    tier.name,
                    policy.kind(),
                    policy.name()
                )));
            }
        }
    }
    Ok(())
}

/// Returns the objects that an object names, except the built-in ones.
fn references(object: &Object) -> Vec<ObjectKey> {
    let (kind, mut names) = match object {
        Object::BgpPeer(peer) => (ObjectKind::BgpFilter, Vec::from_iter(&peer.spec.filters)),
        Object::Policy(PolicyObject::HostEndpoint(host)) => {
            (PolicyObjectKind::Profile.into(), Vec::from_iter(&host.spec.profiles))
        }
        Object::Policy(policy) => {
            (TIER, Vec::from_iter(policy.calico_policy().and_then(|spec| spec.tier.as_ref())))
        }
        _ => return Vec::new(),
    };
    names.retain(|name| {
        name.as_str() != DEFAULT_ALLOW && (kind != TIER || Tier::built_in(name.as_str()).is_none())
    });
    names.into_iter().filter_map(|name| ObjectKey::new(kind, name.as_str())).collect()
}
