//! The ClusterNetwork settings that a Kubernetes manifest sets explicitly, as opposed to defaults.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::ClusterNetwork;
use crate::erased;
use crate::object::from_yaml;

/// Values by their path below `spec`, such as `vxlan.port`. A list counts as one value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings(pub BTreeMap<String, Value>);

impl Settings {
    /// Returns the settings in the `spec` of an object.
    pub fn of(object: &Value) -> Settings {
        fn add(prefix: &str, part: &Value, settings: &mut BTreeMap<String, Value>) {
            for (key, value) in part.as_object().into_iter().flatten() {
                match value {
                    Value::Null => {}
                    Value::Object(_) => add(&format!("{prefix}{key}."), value, settings),
                    _ => drop(settings.insert(format!("{prefix}{key}"), value.clone())),
                }
            }
        }
        let mut settings = BTreeMap::new();
        add("", object.get("spec").unwrap_or(&Value::Null), &mut settings);
        Settings(settings)
    }

    /// Reads the settings of a ClusterNetwork in YAML.
    ///
    /// # Errors
    /// Fails if the text is not YAML.
    pub fn from_yaml(text: &str) -> Result<Settings, String> {
        Ok(Settings::of(&from_yaml::<Value>(text).map_err(|error| error.to_string())?))
    }

    /// Returns the settings as a `spec`, which is also a JSON merge patch (RFC 7386) that sets them.
    pub fn to_spec(&self) -> Value {
        let mut spec = Map::new();
        for (path, value) in &self.0 {
            insert(&mut spec, path, value.clone());
        }
        spec.into()
    }

    /// Returns a copy of `network` with these settings applied, keeping its block sizes. The combined settings are not
    /// validated.
    ///
    /// # Errors
    /// Fails if a key is unknown or a value is invalid.
    pub fn applied_to(&self, network: &ClusterNetwork) -> Result<ClusterNetwork, String> {
        let mut all = Settings::of(&serde_json::to_value(network).map_err(|error| error.to_string())?);
        all.0.extend(self.0.clone());
        let spec = erased::read(all.to_spec()).map_err(|error| error.to_string())?;
        let mut changed = ClusterNetwork { spec, ..network.clone() };
        changed.size_blocks(network.resolve().ok().as_ref());
        Ok(changed)
    }

    /// Returns the subset of these settings that must be written to `network` so that all of them are in effect.
    #[must_use]
    pub fn missing_in(&self, network: &ClusterNetwork) -> Settings {
        let mut missing = self.changing(network);
        // Changing the preset changes the defaults, so settings that matched the old defaults may now be needed too.
        if let Ok(changed) = missing.applied_to(network) {
            missing.0.extend(self.changing(&changed).0);
        }
        missing
    }

    /// Returns the settings that would change the resolved network if each were applied alone.
    fn changing(&self, network: &ClusterNetwork) -> Settings {
        let meaning = network.resolve();
        let changes = |(key, value): &(String, Value)| {
            let alone = Settings([(key.clone(), value.clone())].into());
            !alone.applied_to(network).is_ok_and(|changed| changed.resolve() == meaning)
        };
        Settings(self.0.clone().into_iter().filter(changes).collect())
    }

    /// Returns the keys as a list for messages.
    pub fn keys(&self) -> String {
        self.0.keys().map(String::as_str).collect::<Vec<_>>().join(", ")
    }
}

fn insert(object: &mut Map<String, Value>, path: &str, value: Value) {
    let Some((key, rest)) = path.split_once('.') else {
        object.insert(path.into(), value);
        return;
    };
    if let Value::Object(inner) = object.entry(key).or_insert_with(|| Map::new().into()) {
        insert(inner, rest, value);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_settings_that_change_the_network_are_reported_missing() {
        let pools = json!([{"cidr": "10.1.0.0/16", "blockSize": 25}]);
        let spec = json!({"preset": "canal", "pools": pools, "egressToNode": "policy", "vxlan": {"vni": 7}});
        let network = json!({
            "apiVersion": "tartan.dev/v1alpha1", "kind": "ClusterNetwork", "metadata": {"name": "default"}, "spec": spec,
        });
        let network: ClusterNetwork = serde_json::from_value(network).unwrap();
        let text =
            "spec: {pools: [{cidr: 10.1.0.0/16}], policy: true, mtu: 1400, vxlan: {vni: 7, port: 4789}}";
        let missing = Settings::from_yaml(text).unwrap().missing_in(&network);
        assert_eq!(missing.to_spec(), json!({"mtu": 1400, "vxlan": {"port": 4789}}));
        assert_eq!(missing.keys(), "mtu, vxlan.port");
    }
}
