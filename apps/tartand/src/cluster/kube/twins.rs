//! Merges the objects of Calico's two API groups: its public API (`projectcalico.org`) and the CRDs that store the
//! objects (`crd.projectcalico.org`).
//!
//! If an object is in both groups, only the public API's version is used. A policy in the tier `default` is named
//! `default.NAME` in the CRDs, but usually `NAME` in the public API. Felix reads only the CRDs, so a policy takes two
//! things from there: the name by which it is sorted, and whether it lacks `types`.

use std::collections::BTreeMap;
use std::sync::Arc;

use tartan_decide::Update;
use tartan_model::ObjectName;
use tartan_objects::object::{PolicyObject, PolicyObjectKind};

use crate::cluster::kube::resources::Group;

/// The default tier. In the CRDs, the names of its policies start with this name and a dot.
const DEFAULT_TIER: &str = "default";
/// Name prefixes of the copies that Calico's API makes of NetworkPolicies, ClusterNetworkPolicies, Namespaces and
/// ServiceAccounts (calico, `libcalico-go/lib/names`). Agents ignore the copies and read the originals.
const COPIES: [&str; 4] = ["knp.default.", "kcnp.", "kns.", "ksa."];

type Objects = BTreeMap<(PolicyObjectKind, ObjectName), Arc<PolicyObject>>;

/// The policy objects of both API groups.
#[derive(Default)]
pub(super) struct GroupMerger {
    new: Objects,
    old: Objects,
    /// The objects that were reported to the agent, by the name under which they were reported.
    reported: Objects,
}

impl GroupMerger {
    /// Records an object of one API group, or its deletion. Returns the resulting updates for the agent.
    pub(super) fn take(
        &mut self,
        group: Group,
        kind: PolicyObjectKind,
        name: &ObjectName,
        object: Option<Arc<PolicyObject>>,
    ) -> Vec<Update> {
        if COPIES.iter().any(|prefix| name.name.as_str().starts_with(prefix)) {
            return Vec::new();
        }
        let objects = match group {
            Group::Api => &mut self.new,
            Group::Crd => &mut self.old,
        };
        match object {
            Some(object) => objects.insert((kind, name.clone()), object),
            None => objects.remove(&(kind, name.clone())),
        };
        let names = [without_tier(name), Some(name.clone()), with_tier(name)].into_iter().flatten();
        let mut updates: Vec<Update> = names.filter_map(|name| self.report(kind, name)).collect();
        // Send deletions last, so that a policy's deny rules stay in force while its name changes.
        updates.sort_by_key(|update| matches!(update, Update::PolicyObject(_, _, None)));
        updates
    }

    /// Returns the merged objects, with the names under which they were reported.
    pub(super) fn into_objects(self) -> impl Iterator<Item = Arc<PolicyObject>> {
        self.reported.into_values()
    }

    /// Returns an update if the object under this name has changed since it was last reported.
    fn report(&mut self, kind: PolicyObjectKind, name: ObjectName) -> Option<Update> {
        let key = (kind, name);
        let object = self.find(&key);
        if object.as_ref() == self.reported.get(&key) {
            return None;
        }
        match &object {
            Some(object) => self.reported.insert(key.clone(), object.clone()),
            None => self.reported.remove(&key),
        };
        let (kind, name) = key;
        Some(Update::PolicyObject(kind, name, object))
    }

    fn find(&self, key: &(PolicyObjectKind, ObjectName)) -> Option<Arc<PolicyObject>> {
        let (kind, name) = key;
        let stored_names = [Some(name.clone()), with_tier(name)].into_iter().flatten();
        let mut stored = stored_names.filter_map(|stored| self.old.get(&(*kind, stored)));
        if let Some(served) = self.new.get(key) {
            let is_twin = |twin: &&Arc<PolicyObject>| {
                twin.name() == *name
                    || is_of_default_tier(twin) && !self.new.contains_key(&(*kind, twin.name()))
            };
            return Some(merged(served, stored.find(is_twin), name));
        }
        let stored =
            stored.find(|object| self.name_of(*kind, &object.name(), object).as_ref() == Some(name))?;
        Some(merged(stored, Some(stored), name))
    }

    /// Returns the name under which to report an object from the CRDs, or `None` if the public API has the same object.
    fn name_of(
        &self,
        kind: PolicyObjectKind,
        stored: &ObjectName,
        object: &PolicyObject,
    ) -> Option<ObjectName> {
        let has = |objects: &Objects, name: &ObjectName| objects.contains_key(&(kind, name.clone()));
        if has(&self.new, stored) {
            return None;
        }
        match without_tier(stored).filter(|_| is_of_default_tier(object) && object.stored_name().is_none()) {
            // Both `NAME` and `default.NAME` are stored, so they are different policies and keep their names.
            Some(short) if has(&self.old, &short) => Some(stored.clone()),
            Some(short) => (!has(&self.new, &short)).then_some(short),
            None => Some(stored.clone()),
        }
    }
}

fn without_tier(name: &ObjectName) -> Option<ObjectName> {
    let short = name.name.as_str().strip_prefix(DEFAULT_TIER)?.strip_prefix('.')?;
    Some(ObjectName { namespace: name.namespace.clone(), name: short.parse().ok()? })
}

fn with_tier(name: &ObjectName) -> Option<ObjectName> {
    let long = format!("{DEFAULT_TIER}.{}", name.name);
    Some(ObjectName { namespace: name.namespace.clone(), name: long.parse().ok()? })
}

/// Returns true if the object is a Calico policy in the tier `default`.
fn is_of_default_tier(object: &PolicyObject) -> bool {
    let Some(spec) = object.calico_policy() else { return false };
    spec.tier.as_ref().is_none_or(|tier| tier.as_str() == DEFAULT_TIER)
}

/// Returns the object under `name`, with the properties that Felix takes from its twin in the CRDs.
fn merged(
    object: &Arc<PolicyObject>,
    stored: Option<&Arc<PolicyObject>>,
    name: &ObjectName,
) -> Arc<PolicyObject> {
    let mut merged = object.clone();
    let Some(stored) = stored else { return merged };
    if stored.name() != *name {
        let renamed = Arc::make_mut(&mut merged);
        renamed.rename(name.name.clone());
        renamed.set_stored_name(stored.name().name);
    }
    // Calico's API server serves such a policy without `types`, and parsing has then filled in the default.
    let is_stored_without_types = stored.calico_policy().is_some_and(|spec| spec.types.is_empty());
    if is_stored_without_types && object.calico_policy().is_some_and(|spec| spec.omits_types.0) {
        Arc::make_mut(&mut merged).set_types(Vec::new());
    }
    merged
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tartan_objects::apiserver::read;
    use tartan_objects::calico::{METADATA_ANNOTATION, STORED_VERSION};
    use tartan_objects::object::{Object, ObjectKind};

    use super::*;

    const KIND: PolicyObjectKind = PolicyObjectKind::GlobalNetworkPolicy;

    fn policy(name: &str, tier: &str, order: u32) -> Arc<PolicyObject> {
        let (version, spec) = (KIND.api_version(), json!({"tier": tier, "order": order}));
        let object = json!({
            "apiVersion": version, "kind": KIND.kind(), "metadata": {"name": name}, "spec": spec,
        });
        Arc::new(PolicyObject::from_stored(KIND, object.to_string().as_bytes()).unwrap())
    }

    /// Calls [`GroupMerger::take`], and formats each update as `NAME ORDER`, or as `NAME -` for a deletion.
    fn take(
        twins: &mut GroupMerger,
        group: Group,
        name: &str,
        object: Option<Arc<PolicyObject>>,
    ) -> Vec<String> {
        let updates = twins.take(group, KIND, &name.parse().unwrap(), object);
        let text = |update: Update| {
            let Update::PolicyObject(KIND, name, object) = update else { panic!("{update:?}") };
            let Some(object) = object else { return format!("{name} -") };
            let PolicyObject::GlobalNetworkPolicy(policy) = &*object else { panic!("{object:?}") };
            assert_eq!(object.name(), name);
            format!("{name} {:?}", policy.spec.order)
        };
        updates.into_iter().map(text).collect()
    }

    #[test]
    fn the_public_api_wins_if_an_object_is_in_both_groups() {
        let mut twins = GroupMerger::default();
        let old = || Some(policy("default.web", "default", 1));
        assert_eq!(take(&mut twins, Group::Crd, "default.web", old()), ["web 1"]);
        assert_eq!(take(&mut twins, Group::Api, "web", Some(policy("web", "default", 2))), ["web 2"]);
        assert_eq!(take(&mut twins, Group::Crd, "default.web", old()), [""; 0]);
        assert_eq!(take(&mut twins, Group::Api, "web", None), ["web 1"], "the API has forgotten it");
        assert_eq!(take(&mut twins, Group::Crd, "default.web", None), ["web -"]);
    }

    #[test]
    fn the_public_api_may_use_names_with_the_tier_prefix() {
        let mut twins = GroupMerger::default();
        take(&mut twins, Group::Crd, "default.web", Some(policy("default.web", "default", 1)));
        let new = Some(policy("default.web", "default", 2));
        assert_eq!(take(&mut twins, Group::Api, "default.web", new), ["default.web 2", "web -"]);
        assert_eq!(take(&mut twins, Group::Api, "default.web", None), ["web 1", "default.web -"]);
    }

    /// Parses a policy as the API server returns it.
    fn served(version: &str, metadata: &serde_json::Value) -> Arc<PolicyObject> {
        let object = json!({"apiVersion": version, "metadata": metadata, "spec": {}});
        let Ok(Object::Policy(object)) = read(ObjectKind::Policy(KIND), object) else { panic!() };
        Arc::new(object)
    }

    /// Returns the name, the name for sorting, and the number of `types` of the only merged policy.
    fn merge(objects: &[(Group, Arc<PolicyObject>)]) -> String {
        let mut twins = GroupMerger::default();
        for (group, object) in objects {
            twins.take(*group, KIND, &object.name(), Some(object.clone()));
        }
        let [object] = <[_; 1]>::try_from(Vec::from_iter(twins.into_objects())).unwrap();
        let types = object.calico_policy().unwrap().types.len();
        format!("{} {} {types}", object.name(), object.stored_name().unwrap_or(&object.name().name))
    }

    #[test]
    fn a_policy_keeps_its_stored_name_and_its_lack_of_types() {
        let stored = (Group::Crd, served(STORED_VERSION, &json!({"name": "default.z"})));
        let public = (Group::Api, served(KIND.api_version(), &json!({"name": "z"})));
        assert_eq!(merge(std::slice::from_ref(&public)), "z z 1");
        assert_eq!(merge(std::slice::from_ref(&stored)), "z default.z 0");
        assert_eq!(merge(&[stored.clone(), public.clone()]), "z default.z 0");
        assert_eq!(merge(&[public, stored.clone()]), "z default.z 0");
        let explicit = json!({"metadata": {"name": "z"}, "spec": {"types": ["Ingress"]}});
        let Ok(Object::Policy(explicit)) = read(ObjectKind::Policy(KIND), explicit) else { panic!() };
        assert_eq!(merge(&[(Group::Api, Arc::new(explicit)), stored]), "z default.z 1");
    }

    #[test]
    fn a_prefix_that_the_user_wrote_stays_in_the_name() {
        let annotations = json!({METADATA_ANNOTATION: r#"{"name":"default.z"}"#});
        let stored = served(STORED_VERSION, &json!({"name": "default.z", "annotations": annotations}));
        assert_eq!(merge(&[(Group::Crd, stored)]), "default.z default.z 0");
    }

    #[test]
    fn calicos_copies_of_kubernetes_objects_are_ignored() {
        let mut twins = GroupMerger::default();
        for name in ["knp.default.web", "kcnp.kube-admin.base"] {
            let copy = Some(policy(name, "default", 1));
            assert_eq!(take(&mut twins, Group::Api, name, copy), [""; 0], "{name}");
        }
    }

    #[test]
    fn only_policies_of_the_default_tier_have_two_names() {
        let mut twins = GroupMerger::default();
        let other = Some(policy("default.web", "platform", 1));
        assert_eq!(take(&mut twins, Group::Crd, "default.web", other), ["default.web 1"]);
        // If both names are stored, they are two different policies.
        let mut twins = GroupMerger::default();
        take(&mut twins, Group::Crd, "default.web", Some(policy("default.web", "default", 1)));
        let plain = take(&mut twins, Group::Crd, "web", Some(policy("web", "default", 2)));
        assert_eq!(plain, ["web 2", "default.web 1"]);
    }
}
