//! Applies changed settings of the manifest to an existing ClusterNetwork, without overwriting what users have edited.
//!
//! An annotation stores a digest of each value that came from a manifest. A key is updated only if its current value still
//! matches that digest.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tartan_objects::apiserver;
use tartan_objects::network::{ClusterNetwork, OMITTED_SETTINGS, Preset, Settings};
use tartan_objects::object::{Object, ObjectKind};

use super::helm_history::{self, HelmHistory};
use super::template::sha256;

const ANNOTATION: &str = "tartan.dev/manifest-digests";
/// Marker stored instead of a digest for a key that a user has edited. It never matches the digest of a value.
const EDITED: &str = "edited";
/// The number of hexadecimal digits of a digest.
const DIGEST_LENGTH: usize = 12;

/// Digest of each setting's value, by key. A key that is absent from the map had no value.
type Digests = BTreeMap<String, String>;

/// The changes to a network.
#[derive(Debug, Default)]
pub(super) struct NetworkUpdate {
    /// The settings to apply. A `null` value removes the key.
    pub(super) changed: Settings,
    /// The settings that are not applied, because a user may have set the network's current value by hand.
    pub(super) kept: Settings,
    /// The JSON merge patch to send, or `None` if nothing changes.
    pub(super) patch: Option<Value>,
}

/// Returns the annotations for a network that is created from the manifest. `revision` is the ID of the Helm revision, if any.
pub(super) fn annotations(network: &Value, revision: Option<&str>) -> BTreeMap<&'static str, String> {
    let settings = Settings::of(network);
    let digests: Digests = settings.0.iter().map(|(key, value)| (key.clone(), digest(value))).collect();
    let history = revision.map(|id| (helm_history::ANNOTATION, HelmHistory::default().record(id, &settings)));
    [(ANNOTATION, json!(digests).to_string())].into_iter().chain(history).collect()
}

impl NetworkUpdate {
    /// Computes the update by comparing the manifest's settings (`wanted`) with the network stored in the API server
    /// (`object`).
    pub(super) fn new(wanted: &Settings, revision: Option<&str>, object: &Value) -> NetworkUpdate {
        let annotation =
            |name: &str| object.pointer("/metadata/annotations").and_then(|all| all.get(name)?.as_str());
        // A network created by a user or an earlier release has no digests, so the origin of its values is unknown.
        let recorded: Option<Digests> =
            annotation(ANNOTATION).and_then(|text| serde_json::from_str(text).ok());
        let (mut digests, history) = (recorded.clone().unwrap_or_default(), HelmHistory::of(object));
        let mut update = match revision.and_then(|id| history.rollback_to(id)) {
            Some(earlier) => NetworkUpdate::rollback(&earlier, object, &digests),
            None => NetworkUpdate::upgrade(wanted, object, recorded.as_ref(), &mut digests),
        };
        let mut result = Settings::of(object);
        for (key, value) in &update.changed.0 {
            if value.is_null() {
                digests.remove(key);
                result.0.remove(key);
            } else {
                digests.insert(key.clone(), digest(value));
                result.0.insert(key.clone(), value.clone());
            }
        }
        let omitted = omitted(&result, wanted, &digests);
        let mut annotations = BTreeMap::from([
            (ANNOTATION, Some(json!(digests).to_string())),
            (OMITTED_SETTINGS, (!omitted.0.is_empty()).then(|| omitted.to_spec().to_string())),
        ]);
        annotations.extend(revision.map(|id| (helm_history::ANNOTATION, Some(history.record(id, &result)))));
        annotations.retain(|name, value| annotation(name) != value.as_deref());
        update.patch = (!annotations.is_empty() || !update.changed.0.is_empty()).then(|| {
            // Including `resourceVersion` makes the patch fail if the network was edited after it was read.
            let version = object.pointer("/metadata/resourceVersion");
            let mut patch = json!({"metadata": {"resourceVersion": version, "annotations": annotations}});
            // Omit an empty `spec`: it would count as a change if the network has no `spec`.
            if let Some(patch) = patch.as_object_mut().filter(|_| !update.changed.0.is_empty()) {
                patch.insert("spec".into(), update.changed.to_spec());
            }
            patch
        });
        update
    }

    /// Computes an upgrade, which changes the keys that the manifest sets. Also updates `digests` for the keys that remain
    /// unchanged.
    fn upgrade(
        wanted: &Settings,
        object: &Value,
        recorded: Option<&Digests>,
        digests: &mut Digests,
    ) -> NetworkUpdate {
        let (stored, network) = (Settings::of(object).0, network_of(object.clone()));
        let missing = network.as_ref().map(|network| wanted.missing_in(network));
        let mut update = NetworkUpdate::default();
        for (key, value) in &wanted.0 {
            let current = stored.get(key).map(digest);
            let differs = || stored.get(key) != Some(value);
            if !missing.as_ref().map_or_else(differs, |missing| missing.0.contains_key(key)) {
                digests.remove(key);
                digests.extend(current.map(|current| (key.clone(), current)));
            } else if recorded.is_some_and(|recorded| recorded.get(key) == current.as_ref()) {
                update.changed.0.insert(key.clone(), value.clone());
            } else {
                digests.insert(key.clone(), EDITED.into());
                update.kept.0.insert(key.clone(), value.clone());
            }
        }
        let Some(network) = network else { return update };
        // A different preset has different defaults. Keep the current pools and attachment, because running pods depend on
        // them.
        if let Some(current) = network.resolve().ok().filter(|_| update.changed.0.contains_key("preset")) {
            if !stored.contains_key("pools") {
                update.changed.0.entry("pools".into()).or_insert(json!(current.pools));
            }
            let resolve = |settings: &Settings| settings.applied_to(&network).ok()?.resolve().ok();
            let mut keeping = update.changed.clone();
            keeping.0.entry("attachment".into()).or_insert(json!(current.attachment));
            // Do not keep the attachment when switching to `weave`: that preset needs bridged pods to form one Ethernet
            // segment.
            let differs = resolve(&update.changed)
                .is_some_and(|new| new.attachment != current.attachment && new.preset != Preset::Weave);
            if differs && resolve(&keeping).is_some() {
                update.changed = keeping;
            }
        }
        // Use the values as they are after merging with the network, so that existing pools keep their block sizes.
        let mut completed = Settings::of(&json!(update.changed.applied_to(&network).ok())).0;
        for (key, value) in &mut update.changed.0 {
            *value = completed.remove(key).unwrap_or(value.take());
        }
        update
    }

    /// Restores the settings of an earlier revision, except for keys that a user has edited.
    fn rollback(earlier: &Settings, object: &Value, digests: &Digests) -> NetworkUpdate {
        let (stored, mut update) = (Settings::of(object).0, NetworkUpdate::default());
        let keys: BTreeSet<&String> = earlier.0.keys().chain(stored.keys()).collect();
        for key in keys.into_iter().filter(|key| earlier.0.get(*key) != stored.get(*key)) {
            let is_edited = digests.get(key) != stored.get(key).map(digest).as_ref();
            let list = if is_edited { &mut update.kept } else { &mut update.changed };
            list.0.insert(key.clone(), earlier.0.get(key).cloned().unwrap_or_default());
        }
        update
    }
}

fn network_of(object: Value) -> Option<ClusterNetwork> {
    match apiserver::read(ObjectKind::ClusterNetwork, object) {
        Ok(Object::ClusterNetwork(network)) => Some(network),
        _ => None,
    }
}

/// Returns the settings that earlier manifests applied and the current manifest omits, if they differ from the defaults of a
/// new network.
fn omitted(all: &Settings, wanted: &Settings, digests: &Digests) -> Settings {
    let meaning = |settings: &Settings| {
        network_of(json!({"metadata": {"name": "default"}, "spec": settings.to_spec()}))?.resolve().ok()
    };
    let mut omitted = all.clone();
    omitted.0.retain(|key, value| {
        let mut without = all.clone();
        without.0.remove(key);
        // Skip the keys that Tartan writes itself. Running pods or nodes depend on them.
        !["pools", "attachment", "authentication", "wireguardFallback"].contains(&key.as_str())
            && !wanted.0.contains_key(key)
            && digests.get(key) == Some(&digest(value))
            && meaning(&without) != meaning(all)
    });
    omitted
}

fn digest(value: &Value) -> String {
    sha256(&value.to_string()).chars().take(DIGEST_LENGTH).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn created(spec: Value) -> Value {
        let mut network = json!({"metadata": {"name": "default"}, "spec": spec});
        network["metadata"]["annotations"] = json!(annotations(&network, Some("1")));
        network
    }

    /// Upgrades a network to a manifest with this `spec`, and returns the keys that were not applied.
    fn upgrade(network: &mut Value, spec: Value) -> String {
        apply(network, None, spec)
    }

    fn apply(network: &mut Value, revision: Option<&str>, spec: Value) -> String {
        let update = NetworkUpdate::new(&Settings::of(&json!({"spec": spec})), revision, network);
        if let Some(patch) = update.patch {
            let mut settings = Settings::of(network);
            settings.0.extend(update.changed.0);
            network["spec"] = Settings::of(&json!({"spec": settings.to_spec()})).to_spec();
            for (name, value) in patch["metadata"]["annotations"].as_object().unwrap() {
                network["metadata"]["annotations"][name] = value.clone();
            }
        }
        update.kept.keys()
    }

    #[test]
    fn a_rollback_restores_its_revision_and_an_upgrade_keeps_omitted_keys() {
        let canal = json!({"preset": "canal"});
        let mut network = created(
            json!({"preset": "canal", "fastPath": "auto", "flowLog": true, "egressToNode": "policy"}),
        );
        let mut first = network["spec"].clone();
        let omitted = |network: &Value| network["metadata"]["annotations"][OMITTED_SETTINGS].clone();
        apply(&mut network, Some("2"), json!({"preset": "canal", "encryption": "required"}));
        apply(&mut network, Some("3"), canal.clone());
        assert_eq!(omitted(&network), r#"{"encryption":"required"}"#);
        let mut third = network["spec"].clone();
        for edited in [&mut network["spec"], &mut first, &mut third] {
            edited["mtu"] = json!(1300);
        }
        for (revision, expected) in [("1", &first), ("1", &first), ("3", &third), ("1", &first)] {
            apply(&mut network, Some(revision), canal.clone());
            assert_eq!(network["spec"], *expected, "{revision}");
            assert_eq!(omitted(&network).is_null(), revision == "1");
        }
    }

    #[test]
    fn named_keys_change_and_all_others_stay() {
        let mut network = created(json!({"preset": "canal", "mtu": 1400, "vxlan": {"vni": 7, "port": 8472}}));
        assert_eq!(upgrade(&mut network, json!({"encryption": "preferred", "vxlan": {"port": 4789}})), "");
        assert_eq!(upgrade(&mut network, json!({"encryption": "required"})), "");
        let vxlan = json!({"vni": 7, "port": 4789});
        assert_eq!(
            network["spec"],
            json!({"preset": "canal", "mtu": 1400, "vxlan": vxlan, "encryption": "required"})
        );
        let again = Settings::of(&json!({"spec": {"encryption": "required"}}));
        assert_eq!(NetworkUpdate::new(&again, None, &network).patch, None);
    }

    #[test]
    fn preset_change_keeps_pools_attachment_and_explicit_keys() {
        let mut network = created(json!({"preset": "canal"}));
        assert_eq!(upgrade(&mut network, json!({"preset": "flannel", "policy": true})), "");
        let pools = json!([{"cidr": "10.244.0.0/16", "blockSize": 24}]);
        assert_eq!(
            network["spec"],
            json!({"preset": "flannel", "policy": true, "pools": pools, "attachment": "routed"})
        );
    }

    #[test]
    fn an_edited_key_stays_until_the_manifest_agrees_with_it() {
        let mut network = created(json!({"mtu": 1400}));
        network["spec"] = json!({"mtu": 1300, "masquerade": false});
        assert_eq!(upgrade(&mut network, json!({"mtu": 1450, "masquerade": true})), "masquerade, mtu");
        network["spec"]["mtu"] = json!(1400);
        assert_eq!(upgrade(&mut network, json!({"mtu": 1450})), "mtu");
        assert_eq!(upgrade(&mut network, json!({"mtu": 1400})), "");
        assert_eq!(upgrade(&mut network, json!({"mtu": 1450})), "");
        assert_eq!(network["spec"], json!({"mtu": 1450, "masquerade": false}));
    }

    #[test]
    fn values_without_digests_are_not_overwritten() {
        let spec = json!({"preset": "canal", "mtu": 1400});
        let mut network = json!({"metadata": {"name": "default"}, "spec": spec});
        for _ in 0..2 {
            let manifest = json!({"preset": "flannel", "mtu": 1400, "encryption": "required"});
            assert_eq!(upgrade(&mut network, manifest), "encryption, preset");
            assert_eq!(network["spec"], spec);
        }
        assert_eq!(upgrade(&mut network, json!({"mtu": 1300})), "");
    }

    #[test]
    fn a_pool_keeps_its_block_size_when_another_is_added() {
        let mut network = created(json!({"pools": [{"cidr": "10.1.0.0/16", "blockSize": 26}]}));
        upgrade(&mut network, json!({"pools": [{"cidr": "10.1.0.0/16"}, {"cidr": "10.2.0.0/16"}]}));
        let pools =
            json!([{"cidr": "10.1.0.0/16", "blockSize": 26}, {"cidr": "10.2.0.0/16", "blockSize": 24}]);
        assert_eq!(network["spec"]["pools"], pools);
    }
}
