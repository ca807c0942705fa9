//! `tartan manifest`: the Helm chart's template with settings, and the definitions of Tartan's objects.

use std::collections::BTreeSet;
use std::str::FromStr;

use anyhow::{Result, anyhow};
use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tartan_model::{Encryption, NetworkName, UplinkChoice};
use tartan_objects::network::{ApiVersion, ClusterNetwork, Kind, Metadata, Preset, Spec};
use tartan_objects::object::{from_yaml, options};

use super::template::fill_in;
use crate::output::{Output, json, print, say};
use crate::usage::{Usage, preset};

const VALUES: &str = include_str!("../../../../deploy/chart/values.yaml");
const TEMPLATE: &str = include_str!("../../../../deploy/chart/templates/tartan.yaml");
/// The definitions of `tartan.dev`.
pub(super) const OWN_CRDS: [&str; 4] = [
    include_str!("../../../../deploy/chart/crds/clusternetworks.yaml"),
    include_str!("../../../../deploy/chart/crds/nodestates.yaml"),
    include_str!("../../../../deploy/chart/crds/nodeendpoints.yaml"),
    include_str!("../../../../deploy/chart/crds/addressblocks.yaml"),
];
/// The definitions of Calico's objects that the agent reads. They are not part of the manifest, as applying them would replace
/// those that Calico installed.
pub(super) const CALICO_CRDS: &str = include_str!("../../../../deploy/calico-crds.yaml");
/// The settings that are not in the `spec` of the ClusterNetwork.
pub(super) const OWN_KEYS: [&str; 4] = ["image", "interface", "secrets", "metrics"];
/// Let agents read Services. They always may by now, as policies name them, so the setting is taken and has no effect.
pub(super) const FORMER_KEY: &str = "services";
/// The Secret with the password for encryption between nodes.
const PASSWORD_SECRET: &str = "encryption";
/// The longest name of a Secret. It becomes a part of a volume's name, which has at most 63 characters.
pub(super) const MAX_SECRET: usize = 56;

/// Arguments of `tartan manifest`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tartan manifest | kubectl apply -f -
  tartan manifest --preset canal --set mtu=1400 >tartan.yaml
  tartan manifest --set 'pools=[{cidr: 10.7.0.0/16}]' --set image=registry.example.com/tartan:0.1.0
  tartan manifest --set metrics=true --set secrets=[bgp-passwords]
  tartan manifest --calico-crds | kubectl create -f -   # only in clusters where Calico never was
The keys of --set are `image`, `interface`, `secrets`, `metrics`, and those below `spec` of a
ClusterNetwork. Values are YAML, so a list is written in brackets.
The network's settings are those of a new cluster; later change them by
`kubectl edit clusternetwork default`.")]
pub(crate) struct Manifest {
    /// The defaults of the network: flannel; canal, which adds network policy; or calico, with routes by BGP
    /// [default: flannel]
    #[arg(long, value_parser = preset_of_cluster)]
    preset: Option<Preset>,
    /// Change a setting; can be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<Setting>,
    /// Print the definitions of Calico's objects that Tartan reads, and nothing else
    #[arg(long, conflicts_with_all = ["preset", "settings"])]
    calico_crds: bool,
}

/// A setting as it is typed.
#[derive(Debug, Clone)]
struct Setting {
    key: String,
    value: Value,
}

/// The values of the chart.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Values {
    image: String,
    interface: String,
    secrets: Vec<NetworkName>,
    metrics: bool,
    network: Spec,
}

impl FromStr for Setting {
    type Err = String;
    fn from_str(text: &str) -> Result<Setting, String> {
        let (key, value) = text.split_once('=').ok_or("write KEY=VALUE")?;
        if key.is_empty() || key.split('.').any(str::is_empty) {
            return Err("the key is missing: write KEY=VALUE".into());
        }
        let value = from_yaml(value);
        let value = value.map_err(|error| format!("the value is not YAML: {error}"))?;
        Ok(Setting { key: key.into(), value })
    }
}

/// Reads a preset, and offers only those that Kubernetes can have.
fn preset_of_cluster(word: &str) -> Result<Preset, String> {
    preset(word).map_err(|_| "the presets for Kubernetes are flannel, canal and calico".into())
}

/// Prints the manifest.
///
/// # Errors
/// When a setting is wrong, or the network cannot be served.
pub(crate) fn print_manifest(output: Output, args: &Manifest) -> Result<()> {
    let text = if args.calico_crds { CALICO_CRDS.to_owned() } else { manifest(args)? };
    if output != Output::Json {
        return print(&text);
    }
    let items = serde_saphyr::from_multiple_with_options::<Value>(&text, options());
    let items = items.map_err(|error| anyhow!("the manifest cannot be written as JSON: {error}"))?;
    print(&json(&json!({"apiVersion": "v1", "kind": "List", "items": items}))?)
}

fn manifest(args: &Manifest) -> Result<String> {
    let values = serde_json::to_value(values(args)?)?;
    let parts = [fill_in(TEMPLATE, &values)].into_iter().chain(OWN_CRDS.map(str::to_owned));
    Ok(parts.collect::<Vec<_>>().join("---\n"))
}

fn values(args: &Manifest) -> Result<Values> {
    let mut values = serde_saphyr::from_str::<Value>(VALUES)
        .map_err(|error| anyhow!("the chart's values are wrong: {error}"))?;
    let preset = args.preset.map(|preset| Setting { key: "preset".into(), value: json!(preset) });
    let settings = args.settings.iter().filter(|setting| setting.key != FORMER_KEY).cloned();
    for Setting { key, value } in preset.into_iter().chain(settings) {
        if let Some(word) = value.as_str().filter(|_| key == "preset") {
            preset_of_cluster(word).map_err(|error| Usage(format!("--set preset: {error}")))?;
        }
        set(&mut values, &key, value);
        // Each on its own, so that the message names it.
        if let Err(error) = Values::deserialize(&values) {
            let is_unknown = error.to_string().starts_with(&format!("unknown field `{key}`"));
            let others = if is_unknown {
                format!("; other settings are {}", OWN_KEYS.join(", "))
            } else {
                String::new()
            };
            return Err(Usage(format!("--set {key}: {error}{others}")).into());
        }
    }
    let values = Values::deserialize(&values)?;
    if values.image.is_empty() || values.image.contains(char::is_whitespace) {
        let example = "registry.example.com/tartan:0.1.0";
        return Err(Usage(format!(
            "--set image: {:?} names no image; write one like {example}",
            values.image
        ))
        .into());
    }
    // Every agent would refuse it, one restart after the other.
    if !values.interface.is_empty() {
        values
            .interface
            .parse::<UplinkChoice>()
            .map_err(|error| Usage(format!("--set interface: {error}")))?;
    }
    if let Some(long) = values.secrets.iter().find(|name| name.as_str().len() > MAX_SECRET) {
        return Err(Usage(format!("--set secrets: {long} has over {MAX_SECRET} characters")).into());
    }
    let mut seen = BTreeSet::new();
    if let Some(twice) = values.secrets.iter().find(|name| !seen.insert(*name)) {
        return Err(Usage(format!("--set secrets: {twice} is there twice; leave one out")).into());
    }
    if values.network.preset == Some(Preset::Weave) {
        let instead = "take canal, which enforces network policies, too";
        return Err(Usage(format!("preset weave is for machines without Kubernetes: {instead}")).into());
    }
    let network = ClusterNetwork {
        api_version: ApiVersion::V1alpha1,
        kind: Kind::ClusterNetwork,
        metadata: Metadata { name: "default".parse()? },
        spec: values.network.clone(),
    };
    let network = network.resolve().map_err(|error| Usage(error.to_string()))?;
    let has_password = values.secrets.iter().any(|name| name.as_str() == PASSWORD_SECRET);
    if network.encryption != Encryption::Off && !has_password {
        say(format_args!(
            "warning: the agents have no password to encrypt with; make the Secret, and add --set 'secrets=[{PASSWORD_SECRET}]'"
        ));
    }
    Ok(values)
}

/// Sets a key, with dots for keys within keys. Those that are not the chart's own are the network's.
fn set(values: &mut Value, key: &str, value: Value) {
    let mut path: Vec<&str> = key.split('.').collect();
    if !OWN_KEYS.contains(&path.first().copied().unwrap_or_default()) {
        path.insert(0, "network");
    }
    let mut place = values;
    for key in path {
        if !place.is_object() {
            *place = Value::Object(Map::new());
        }
        let Some(keys) = place.as_object_mut() else { return };
        place = keys.entry(key).or_insert(Value::Null);
    }
    *place = value;
}

#[cfg(test)]
mod tests {
    use tartan_docs::assert_generated_file;

    use super::*;

    fn manifest_of(words: &[&str]) -> Result<String> {
        let setting = |text: &&str| text.parse::<Setting>().unwrap();
        manifest(&Manifest {
            preset: None,
            settings: words.iter().map(setting).collect(),
            calico_crds: false,
        })
    }

    fn objects(text: &str) -> Vec<Value> {
        serde_saphyr::from_multiple_with_options(text, options()).unwrap()
    }

    /// `cargo xtask bless` writes the file.
    #[test]
    fn the_file_for_kubectl_is_what_the_program_prints() {
        let text = manifest_of(&[]).unwrap();
        assert_generated_file("deploy/tartan.yaml", &text);
        let own = text.split("kind: CustomResourceDefinition").next().unwrap();
        assert!(own.lines().count() < 300 && !text.contains("{{"), "{own}");
    }

    #[test]
    fn settings_are_filled_in_and_the_network_is_one() {
        let words = ["preset=canal", "vxlan.vni=7", "mtu=1400", "interface=en[op]*", "secrets=[bgp]"];
        let text = manifest_of(&[words.as_slice(), &["metrics=true", "image=r.example:5000/t:1"]].concat());
        let objects = objects(&text.unwrap());
        let find = |kind: &str| objects.iter().find(|object| object["kind"] == kind).unwrap();
        let network = find("ConfigMap")["data"]["network.yaml"].as_str().unwrap();
        let network = tartan_objects::object::parse("network.yaml", network).unwrap().remove(0);
        let spec = &serde_json::to_value(&network).unwrap()["spec"];
        assert_eq!(*spec, json!({"preset": "canal", "vxlan": {"vni": 7, "port": 8472}, "mtu": 1400}));
        let pod = &find("DaemonSet")["spec"]["template"]["spec"];
        let containers = pod["containers"].as_array().unwrap();
        assert_eq!(containers.len(), 2);
        assert!(containers.iter().all(|container| container["image"] == "r.example:5000/t:1"));
        assert_eq!(containers[0]["env"][1], json!({"name": "TARTAN_INTERFACE", "value": "en[op]*"}));
        let mounts = containers[0]["volumeMounts"].as_array().unwrap();
        assert_eq!(mounts.last().unwrap()["mountPath"], "/etc/tartan/secrets/bgp");
        let volume = pod["volumes"].as_array().unwrap().last().unwrap();
        assert_eq!(volume["secret"], json!({"secretName": "bgp", "defaultMode": 0o400, "optional": true}));
    }

    #[test]
    fn only_agents_that_speak_bgp_may_listen_at_its_port() {
        let capabilities = |word: &str| {
            let objects = objects(&manifest_of(&[word]).unwrap());
            let agents = objects.iter().find(|object| object["kind"] == "DaemonSet").unwrap();
            agents["spec"]["template"]["spec"]["containers"][0]["securityContext"]["capabilities"]["add"]
                .clone()
        };
        for word in ["preset=flannel", "preset=canal"] {
            assert_eq!(capabilities(word), json!(["NET_ADMIN", "NET_RAW", "SYS_ADMIN"]), "{word}");
        }
        for word in ["preset=calico", "fabric=bgp"] {
            assert_eq!(
                capabilities(word),
                json!(["NET_ADMIN", "NET_RAW", "SYS_ADMIN", "NET_BIND_SERVICE"]),
                "{word}"
            );
        }
    }

    #[test]
    fn every_mount_has_its_volume() {
        let text = manifest_of(&["secrets=[a, b]", "metrics=true"]).unwrap();
        let objects = objects(&text);
        let agents = objects.iter().find(|object| object["kind"] == "DaemonSet").unwrap();
        let pod = &agents["spec"]["template"]["spec"];
        let list = |of: &Value, key: &str| of[key].as_array().cloned().unwrap_or_default();
        let volumes: Vec<Value> = list(pod, "volumes").iter().map(|volume| volume["name"].clone()).collect();
        for container in [list(pod, "initContainers"), list(pod, "containers")].concat() {
            for mount in list(&container, "volumeMounts") {
                assert!(volumes.contains(&mount["name"]), "{mount}");
            }
        }
    }

    #[test]
    fn the_former_setting_for_services_is_still_taken() {
        let usual = manifest_of(&[]).unwrap();
        for word in ["services=true", "services=false"] {
            assert_eq!(manifest_of(&[word]).unwrap(), usual, "{word}");
        }
    }

    #[test]
    fn wrong_settings_are_named() {
        let refused = |word: &str| manifest_of(&[word]).unwrap_err().to_string();
        assert!(refused("colour=blue").starts_with("--set colour: unknown field `colour`"));
        assert!(refused("colour=blue").ends_with("other settings are image, interface, secrets, metrics"));
        assert!(
            refused("metrics=7").starts_with("--set metrics: ") && !refused("metrics=7").contains("other")
        );
        assert!(refused("image=a b").starts_with("--set image: "));
        assert!(refused("interface=can-reach=router").starts_with("--set interface: "));
        assert!(refused("preset=weave").contains("take canal"));
        assert!(refused("preset=kanal").ends_with("are flannel, canal and calico"));
        assert!(refused("pools=[]").starts_with("spec.pools: 0 pools"));
        assert!(refused("secrets=[../x]").contains("is not a name"));
        assert!(refused("secrets=[bgp, bgp]").contains("bgp is there twice"));
        let long = "x".repeat(MAX_SECRET + 1);
        assert!(refused(&format!("secrets=[{long}]")).contains("has over 56 characters"));
        for wrong in ["mtu", "=7", "a..b=1", "a=[", ".=1"] {
            assert!(wrong.parse::<Setting>().is_err(), "{wrong}");
        }
    }
}
