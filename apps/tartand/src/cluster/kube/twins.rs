//! Objects that an API server has in two groups: Calico's API, and where Kubernetes stores what is behind it.
//!
//! An object in both counts once, as the API has it. In the store a policy of the tier `default` is called `default.NAME`, and in
//! the API mostly `NAME`.

use std::collections::BTreeMap;
use std::sync::Arc;

use tartan_decide::Update;
use tartan_model::ObjectName;
use tartan_objects::calico::CalicoPolicySpec;
use tartan_objects::object::{PolicyObject, PolicyObjectKind};

use crate::cluster::kube::resources::Group;

/// What the names of stored policies of this tier begin with.
const DEFAULT_TIER: &str = "default";
/// What Calico's API calls copies of NetworkPolicies, ClusterNetworkPolicies, Namespaces and ServiceAccounts, which agents read
/// themselves (calico, `libcalico-go/lib/names`).
const COPIES: [&str; 4] = ["knp.default.", "kcnp.", "kns.", "ksa."];

type Objects = BTreeMap<(PolicyObjectKind, ObjectName), Arc<PolicyObject>>;

/// The objects of both groups.
#[derive(Default)]
pub(super) struct Twins {
    new: Objects,
    old: Objects,
    /// What the agent knows by the names that it knows them by.
    reported: Objects,
}

impl Twins {
    /// Takes in what a group has of an object. Returns what the agent has to learn.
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
            Group::New => &mut self.new,
            Group::Old => &mut self.old,
        };
        match object {
            Some(object) => objects.insert((kind, name.clone()), object),
            None => objects.remove(&(kind, name.clone())),
        };
        let names = [without_tier(name), Some(name.clone()), with_tier(name)].into_iter().flatten();
        let mut updates: Vec<Update> = names.filter_map(|name| self.report(kind, name)).collect();
        // What an object denies is denied all the time while it changes its name.
        updates.sort_by_key(|update| matches!(update, Update::PolicyObject(_, _, None)));
        updates
    }

    /// Every object as the agent knows it.
    pub(super) fn into_objects(self) -> impl Iterator<Item = Arc<PolicyObject>> {
        self.reported.into_iter().map(|((_, name), object)| named(object, &name))
    }

    /// Returns what has changed of the object that the agent knows by this name.
    fn report(&mut self, kind: PolicyObjectKind, name: ObjectName) -> Option<Update> {
        let key = (kind, name);
        let object = self.find(&key);
        let reported = self.reported.get(&key);
        let is_same = match (&object, reported) {
            (Some(object), Some(reported)) => Arc::ptr_eq(object, reported),
            (object, reported) => object.is_none() && reported.is_none(),
        };
        if is_same {
            return None;
        }
        match &object {
            Some(object) => self.reported.insert(key.clone(), object.clone()),
            None => self.reported.remove(&key),
        };
        let (kind, name) = key;
        let object = object.map(|object| named(object, &name));
        Some(Update::PolicyObject(kind, name, object))
    }

    fn find(&self, key: &(PolicyObjectKind, ObjectName)) -> Option<Arc<PolicyObject>> {
        if let Some(object) = self.new.get(key) {
            return Some(object.clone());
        }
        let (kind, name) = key;
        let stored = [Some(name.clone()), with_tier(name)].into_iter().flatten();
        let mut stored = stored.filter_map(|stored| {
            let object = self.old.get(&(*kind, stored.clone()))?;
            (self.name_of(*kind, &stored, object).as_ref() == Some(name)).then(|| object.clone())
        });
        stored.next()
    }

    /// Returns what a stored object is called in the API; None if the API has it.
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
        match without_tier(stored).filter(|_| is_of_default_tier(object)) {
            // There are two such policies.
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

/// Whether it is a policy of that tier.
fn is_of_default_tier(object: &PolicyObject) -> bool {
    let is_default = |spec: &CalicoPolicySpec| {
        let tier = spec.tier.as_ref();
        tier.is_none_or(|tier| tier.as_str() == DEFAULT_TIER)
    };
    match object {
        PolicyObject::CalicoNetworkPolicy(policy) => is_default(&policy.spec),
        PolicyObject::GlobalNetworkPolicy(policy) => is_default(&policy.spec),
        PolicyObject::StagedNetworkPolicy(policy) => is_default(&policy.spec),
        PolicyObject::StagedGlobalNetworkPolicy(policy) => is_default(&policy.spec),
        _ => false,
    }
}

/// Gives an object the name that it is known by.
fn named(object: Arc<PolicyObject>, name: &ObjectName) -> Arc<PolicyObject> {
    if object.name() == *name {
        return object;
    }
    let mut object = Arc::unwrap_or_clone(object);
    object.rename(name.name.clone());
    Arc::new(object)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const KIND: PolicyObjectKind = PolicyObjectKind::GlobalNetworkPolicy;

    fn policy(name: &str, tier: &str, order: u32) -> Arc<PolicyObject> {
        let (version, spec) = (KIND.api_version(), json!({"tier": tier, "order": order}));
        let object = json!({
            "apiVersion": version, "kind": KIND.kind(), "metadata": {"name": name}, "spec": spec,
        });
        Arc::new(PolicyObject::from_stored(KIND, object.to_string().as_bytes()).unwrap())
    }

    /// What the agent learns, as `NAME ORDER` or `NAME -`.
    fn take(twins: &mut Twins, group: Group, name: &str, object: Option<Arc<PolicyObject>>) -> Vec<String> {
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
    fn an_object_in_both_groups_counts_once_and_as_the_api_has_it() {
        let mut twins = Twins::default();
        let old = || Some(policy("default.web", "default", 1));
        assert_eq!(take(&mut twins, Group::Old, "default.web", old()), ["web 1"]);
        assert_eq!(take(&mut twins, Group::New, "web", Some(policy("web", "default", 2))), ["web 2"]);
        assert_eq!(take(&mut twins, Group::Old, "default.web", old()), [""; 0]);
        assert_eq!(take(&mut twins, Group::New, "web", None), ["web 1"], "the API has forgotten it");
        assert_eq!(take(&mut twins, Group::Old, "default.web", None), ["web -"]);
    }

    #[test]
    fn an_api_may_have_the_stored_names() {
        let mut twins = Twins::default();
        take(&mut twins, Group::Old, "default.web", Some(policy("default.web", "default", 1)));
        let new = Some(policy("default.web", "default", 2));
        assert_eq!(take(&mut twins, Group::New, "default.web", new), ["default.web 2", "web -"]);
        assert_eq!(take(&mut twins, Group::New, "default.web", None), ["web 1", "default.web -"]);
    }

    #[test]
    fn copies_of_what_kubernetes_has_do_not_count() {
        let mut twins = Twins::default();
        for name in ["knp.default.web", "kcnp.kube-admin.base"] {
            let copy = Some(policy(name, "default", 1));
            assert_eq!(take(&mut twins, Group::New, name, copy), [""; 0], "{name}");
        }
    }

    #[test]
    fn only_policies_of_the_default_tier_have_two_names() {
        let mut twins = Twins::default();
        let other = Some(policy("default.web", "platform", 1));
        assert_eq!(take(&mut twins, Group::Old, "default.web", other), ["default.web 1"]);
        // Two policies stay two.
        let mut twins = Twins::default();
        take(&mut twins, Group::Old, "default.web", Some(policy("default.web", "default", 1)));
        let plain = take(&mut twins, Group::Old, "web", Some(policy("web", "default", 2)));
        assert_eq!(plain, ["web 2", "default.web 1"]);
    }
}
