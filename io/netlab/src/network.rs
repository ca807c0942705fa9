//! Builds a lab's `default` ClusterNetwork from the preset, one pool per address family, and the `--set` options.

use anyhow::{Result, bail};
use serde_json::{Map, Value, json};
use tartan_model::Family;
use tartan_objects::network::Preset;
use tartan_objects::object::{self, Object, ObjectError};

use crate::error::Usage;

/// Maximum number of keys in the path of a `--set` option.
const MAX_DEPTH: usize = 8;

/// Builds and validates the ClusterNetwork. Each of `settings` is `key=value`, where the key is a dotted path under `spec` and
/// the value is YAML.
///
/// # Errors
/// Returns [`Usage`] if a setting is malformed, or the resulting object is invalid or unsupported.
pub fn build(preset: &str, families: &[Family], settings: &[String]) -> Result<Object> {
    let mut spec = Map::new();
    spec.insert("preset".into(), preset.into());
    spec.insert("pools".into(), families.iter().map(|family| default_pool(preset, *family)).collect());
    // Only the final object must be valid. If it is not, the error names the setting after which the object stayed invalid.
    let mut result = object(&spec);
    let mut blamed = result.as_ref().is_err().then_some("the lab's ClusterNetwork".to_owned());
    for setting in settings {
        apply(&mut spec, setting)?;
        result = object(&spec);
        blamed = result.as_ref().err().and(blamed.or_else(|| Some(format!("--set {setting}"))));
    }
    result.map_err(|error| Usage(format!("{}: {}", blamed.unwrap_or_default(), reason(&error))).into())
}

fn object(spec: &Map<String, Value>) -> Result<Object, ObjectError> {
    let object = json!({
        "apiVersion": "tartan.dev/v1alpha1",
        "kind": "ClusterNetwork",
        "metadata": {"name": "default"},
        "spec": spec,
    });
    let mut objects = object::parse("", &object.to_string())?;
    objects.pop().ok_or(ObjectError::Empty { file: String::new() })
}

/// Returns the error's message without its position, because the user did not write the generated text that it refers to.
fn reason(error: &ObjectError) -> String {
    match error {
        ObjectError::Text { reason, .. } => reason.clone(),
        ObjectError::Network { source, .. } => source.to_string(),
        other => other.to_string(),
    }
}

fn default_pool(preset: &str, family: Family) -> Value {
    let preset = Preset::try_from(preset.to_owned()).ok();
    let cidr = match family {
        Family::Ipv4 if preset == Some(Preset::Weave) => "10.32.0.0/12",
        Family::Ipv4 => "10.244.0.0/16",
        Family::Ipv6 => "fd00:10:244::/56",
    };
    match preset.and_then(|preset| preset.block_size(family)) {
        Some(block_size) => json!({"cidr": cidr, "blockSize": block_size}),
        None => json!({"cidr": cidr}),
    }
}

fn apply(spec: &mut Map<String, Value>, setting: &str) -> Result<()> {
    let wrong =
        |why: &str| Usage(format!("--set {setting}: {why}; write KEY=VALUE, as in --set vxlan.port=4789"));
    let Some((path, value)) = setting.split_once('=') else { bail!(wrong("there is no '='")) };
    let value: Value = serde_saphyr::from_str(value).map_err(|_| wrong("the value is not valid YAML"))?;
    let keys: Vec<&str> = path.split('.').collect();
    let Some((last, folders)) = keys.split_last() else { bail!(wrong("there is no key")) };
    if keys.len() > MAX_DEPTH || keys.iter().any(|key| key.is_empty()) {
        bail!(wrong("the key is empty or too deep"));
    }
    let mut at = spec;
    for key in folders {
        let inner = at.entry(*key).or_insert_with(|| json!({}));
        at = inner.as_object_mut().ok_or_else(|| wrong(&format!("{key} has no nested fields")))?;
    }
    at.insert((*last).into(), value);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(settings: &[&str]) -> Result<Value> {
        let settings: Vec<String> = settings.iter().map(ToString::to_string).collect();
        Ok(serde_json::to_value(build("flannel", &Family::ALL, &settings)?)?)
    }

    #[test]
    fn settings_are_paths_under_spec_with_yaml_values() {
        let value = network(&["vxlan.port=4789", "vxlan.vni=7", "attachment=routed"]).unwrap();
        assert_eq!(value["spec"]["vxlan"], json!({"vni": 7, "port": 4789}));
        assert_eq!(value["spec"]["attachment"], "routed");
        assert_eq!(value["spec"]["pools"][1]["cidr"], "fd00:10:244::/56");
    }

    #[test]
    fn supported_presets_are_applied_and_others_are_usage_errors() {
        let value = serde_json::to_value(build("canal", &Family::ALL, &[]).unwrap()).unwrap();
        assert_eq!(value["spec"]["preset"], "canal");
        assert_eq!(network(&["policy=true"]).unwrap()["spec"]["policy"], true);
        let value = serde_json::to_value(build("calico", &Family::ALL, &[]).unwrap()).unwrap();
        assert_eq!(value["spec"]["pools"][0]["blockSize"], 26);
        let error = build("cilium", &Family::ALL, &[]).unwrap_err();
        assert!(error.is::<Usage>(), "{error:#}");
    }

    #[test]
    fn setting_can_replace_the_default_pools() {
        let value = network(&["pools=[{cidr: 10.9.0.0/16, blockSize: 26}]"]).unwrap();
        assert_eq!(value["spec"]["pools"], json!([{"cidr": "10.9.0.0/16", "blockSize": 26}]));
    }

    #[test]
    fn invalid_settings_are_usage_errors() {
        for settings in [&["colour=blue"][..], &["mtu"], &["=1"], &["mtu.x=1", "mtu=["], &["policy=maybe"]] {
            let error = network(settings).unwrap_err();
            assert!(error.is::<Usage>(), "{settings:?}: {error:#}");
        }
        let error = network(&["vxlan.port=4789", "mtu=x", "attachment=bridge"]).unwrap_err().to_string();
        assert!(error.starts_with("--set mtu=x: "), "{error}");
    }
}
