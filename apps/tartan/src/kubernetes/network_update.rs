//! Applies changed settings of the manifest to an existing ClusterNetwork, without overwriting what users have edited.
//!
//! An annotation has a digest of each value that came from a manifest. A key is changed only while it still has that value.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tartan_objects::apiserver;
use tartan_objects::network::Settings;
use tartan_objects::object::{Object, ObjectKind};

use super::template::sha256;

const ANNOTATION: &str = "tartan.dev/manifest-digests";
/// Replaces the digest of a key that a user has edited. It matches no value.
const EDITED: &str = "edited";
/// The number of hexadecimal digits of a digest.
const DIGEST_LENGTH: usize = 12;

/// Digests by key. A key without one had no value.
type Digests = BTreeMap<String, String>;

/// The changes to a network.
#[derive(Debug, Default)]
pub(super) struct NetworkUpdate {
    /// The settings that are applied.
    pub(super) changed: Settings,
    /// The settings that are not, because a user may have chosen the network's value.
    pub(super) kept: Settings,
    /// A JSON merge patch, unless there is nothing to write.
    pub(super) patch: Option<Value>,
}

/// Returns the annotations for a network that is created from the manifest.
pub(super) fn annotations(network: &Value) -> Value {
    let settings = Settings::of(network).0;
    annotation(&settings.iter().map(|(key, value)| (key.clone(), digest(value))).collect())
}

impl NetworkUpdate {
    /// Compares the manifest's settings with a network as the API server has it.
    pub(super) fn new(wanted: &Settings, object: &Value) -> NetworkUpdate {
        let stored = Settings::of(object).0;
        let network = match apiserver::read(ObjectKind::ClusterNetwork, object.clone()) {
            Ok(Object::ClusterNetwork(network)) => Some(network),
            _ => None,
        };
        let missing = network.as_ref().map(|network| wanted.missing_in(network));
        // Nothing tells who chose the values of a network that an earlier release or a user has created.
        let text = object.pointer("/metadata/annotations").and_then(|all| all.get(ANNOTATION)?.as_str());
        let recorded: Option<Digests> = text.and_then(|text| serde_json::from_str(text).ok());
        let (mut digests, mut update) = (recorded.clone().unwrap_or_default(), NetworkUpdate::default());
        for (key, value) in &wanted.0 {
            let current = stored.get(key).map(digest);
            let differs = || stored.get(key) != Some(value);
            if !missing.as_ref().map_or_else(differs, |missing| missing.0.contains_key(key)) {
                digests.remove(key);
                digests.extend(current.map(|current| (key.clone(), current)));
            } else if recorded.as_ref().is_some_and(|recorded| recorded.get(key) == current.as_ref()) {
                update.changed.0.insert(key.clone(), value.clone());
            } else {
                digests.insert(key.clone(), EDITED.into());
                update.kept.0.insert(key.clone(), value.clone());
            }
        }
        // Another preset has other default pools, and running pods have addresses from the current ones.
        let current = network.as_ref().and_then(|network| network.resolve().ok());
        if let Some(current) =
            current.filter(|_| update.changed.0.contains_key("preset") && !stored.contains_key("pools"))
        {
            update.changed.0.entry("pools".into()).or_insert(json!(current.pools));
        }
        // Pools keep their block sizes.
        let completed = network.and_then(|network| update.changed.applied_to(&network).ok());
        let mut completed = Settings::of(&json!(completed)).0;
        for (key, value) in &mut update.changed.0 {
            *value = completed.remove(key).unwrap_or(value.take());
            digests.insert(key.clone(), digest(value));
        }
        update.patch = (recorded.as_ref() != Some(&digests) || !update.changed.0.is_empty()).then(|| {
            // The version makes the patch fail if the network was edited meanwhile.
            let version = object.pointer("/metadata/resourceVersion");
            let mut patch =
                json!({"metadata": {"resourceVersion": version, "annotations": annotation(&digests)}});
            // An empty `spec` would count as a change of a network without one.
            if let Some(patch) = patch.as_object_mut().filter(|_| !update.changed.0.is_empty()) {
                patch.insert("spec".into(), update.changed.to_spec());
            }
            patch
        });
        update
    }
}

fn annotation(digests: &Digests) -> Value {
    json!({ANNOTATION: json!(digests).to_string()})
}

fn digest(value: &Value) -> String {
    sha256(&value.to_string()).chars().take(DIGEST_LENGTH).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn created(spec: Value) -> Value {
        let mut network = json!({"metadata": {"name": "default"}, "spec": spec});
        network["metadata"]["annotations"] = annotations(&network);
        network
    }

    /// Upgrades a network to a manifest with this `spec`, and returns the keys that were not applied.
    fn upgrade(network: &mut Value, spec: Value) -> String {
        let update = NetworkUpdate::new(&Settings::of(&json!({"spec": spec})), network);
        if let Some(patch) = update.patch {
            let mut settings = Settings::of(network);
            settings.0.extend(Settings::of(&patch).0);
            network["spec"] = settings.to_spec();
            network["metadata"]["annotations"] = patch["metadata"]["annotations"].clone();
        }
        update.kept.keys()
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
        assert_eq!(NetworkUpdate::new(&again, &network).patch, None);
    }

    #[test]
    fn another_preset_keeps_the_pools_and_the_keys_that_are_named_with_it() {
        let mut network = created(json!({"preset": "canal"}));
        assert_eq!(upgrade(&mut network, json!({"preset": "flannel", "policy": true})), "");
        let pools = json!([{"cidr": "10.244.0.0/16", "blockSize": 24}]);
        assert_eq!(network["spec"], json!({"preset": "flannel", "policy": true, "pools": pools}));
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
    fn a_network_of_an_earlier_release_keeps_its_meaning() {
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
