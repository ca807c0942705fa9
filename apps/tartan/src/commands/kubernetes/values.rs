//! Parsing and validation of the Helm chart's values for `tartan manifest`.

use std::collections::BTreeSet;
use std::str::FromStr;

use anyhow::{Result, anyhow};
use serde::Deserialize;
use serde_json::{Map, Value};
use tartan_model::{Cipher, Name, NetworkName, Port, UplinkChoice};
use tartan_objects::network::{ApiVersion, ClusterNetwork, Kind, Metadata, Spec};
use tartan_objects::object::from_yaml;

use super::pod_settings::{Resources, Toleration};
use crate::input::usage::{Usage, preset};

const DEFAULTS: &str = include_str!("../../../../../deploy/chart/values.yaml");
/// Obsolete setting that allowed agents to read Services. Agents now always have this permission, because policies can refer to
/// Services. `--set` refuses it, so that it does not turn on the network's key of that name. Helm may still have it stored.
pub(super) const OBSOLETE_KEY: &str = "services";
/// Maximum length of a Secret's name. The name becomes part of a volume name, which is limited to 63 characters.
pub(super) const MAX_SECRET: usize = 56;
/// The chart value that holds the ClusterNetwork's `spec`.
const NETWORK: &str = "network";

/// One `--set KEY=VALUE` argument.
#[derive(Debug, Clone)]
pub(super) struct Setting {
    pub(super) key: String,
    pub(super) value: Value,
}

/// Typed form of the chart's values, used to validate them.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[allow(dead_code, reason = "some values are only checked for their type")]
struct Values {
    image: String,
    image_pull_secrets: Vec<PullSecret>,
    interface: String,
    cni_bin_dir: String,
    cni_conf_dir: String,
    api_server_host: String,
    api_server_port: Port,
    kubelet_config_dir: String,
    node_port_addresses: String,
    external_ip_ranges: String,
    secrets: Vec<NetworkName>,
    change_feed: bool,
    metrics: bool,
    flow_metrics: bool,
    flow_file: bool,
    health_port: Port,
    metrics_port: Port,
    sleeve_port: Port,
    wireguard_port: Port,
    admission_policy: Option<bool>,
    load_balancers: bool,
    arp_rate_limit: Option<i64>,
    installer_ttl_seconds: i32,
    log: Option<LogLevel>,
    guards: Option<Guards>,
    cipher: Option<Cipher>,
    probes: Option<bool>,
    resources: Resources,
    tolerations: Vec<Toleration>,
    network: Spec,
}

#[derive(Debug, Deserialize)]
#[serde(untagged, deny_unknown_fields, expecting = "expected the name of a Secret")]
#[allow(dead_code, reason = "only the type is checked")]
enum PullSecret {
    Name(Name),
    Reference { name: Name },
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum LogLevel {
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Guards {
    Bpf,
    Nftables,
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

/// Returns the chart's default values.
pub(super) fn defaults() -> Result<Map<String, Value>> {
    serde_saphyr::from_str(DEFAULTS).map_err(|error| anyhow!("invalid chart values: {error}"))
}

/// Applies `settings` to the chart's defaults. Returns the resulting values and the ClusterNetwork that they describe. The
/// network's `spec` in the values contains only the keys that were set explicitly.
///
/// # Errors
/// Fails with [`Usage`] if a setting is invalid.
pub(super) fn with_settings(settings: impl Iterator<Item = Setting>) -> Result<(Value, ClusterNetwork)> {
    let defaults = defaults()?;
    let own_keys: Vec<&str> = defaults.keys().map(String::as_str).filter(|key| *key != NETWORK).collect();
    let mut values = Value::Object(defaults.clone());
    let mut names_api_port = false;
    for Setting { key, value } in settings {
        if key == OBSOLETE_KEY {
            let advice = "remove it, or replace kube-proxy with --set network.services=true";
            return Err(Usage(format!("--set {OBSOLETE_KEY} has no effect; {advice}")).into());
        }
        if let Some(word) = value.as_str().filter(|_| key == "preset") {
            preset(word).map_err(|error| Usage(format!("--set preset: {error}")))?;
        }
        names_api_port |= key == "apiServerPort";
        let is_own = key.split('.').next().is_some_and(|first| first == NETWORK || own_keys.contains(&first));
        set(&mut values, (!is_own).then_some(NETWORK).into_iter().chain(key.split('.')), value);
        // Validate after each setting, so that the error can name the invalid key.
        if let Err(error) = Values::deserialize(&values) {
            let is_unknown = error.to_string().starts_with(&format!("unknown field `{key}`"));
            let others = is_unknown.then(|| format!("; other settings are {}", own_keys.join(", ")));
            let error = in_plain_words(&error.to_string());
            return Err(Usage(format!("--set {key}: {error}{}", others.unwrap_or_default())).into());
        }
    }
    let typed = Values::deserialize(&values)?;
    typed.check().map_err(|(key, error)| Usage(format!("--set {key}: {error}")))?;
    if names_api_port && typed.api_server_host.is_empty() {
        return Err(
            Usage("--set apiServerPort: it has no effect without apiServerHost; set both".into()).into()
        );
    }
    let metadata = Metadata { name: "default".parse()? };
    let (api_version, kind) = (ApiVersion::V1alpha1, Kind::ClusterNetwork);
    Ok((values, ClusterNetwork { api_version, kind, metadata, spec: typed.network }))
}

impl Values {
    /// Returns the first key whose value would make every agent fail, with the reason.
    fn check(&self) -> Result<(), (&'static str, String)> {
        if self.image.is_empty() || self.image.contains(char::is_whitespace) {
            let example = "registry.example.com/tartan:0.4.0";
            return Err((
                "image",
                format!("{:?} is not a valid image name; expected one like {example}", self.image),
            ));
        }
        if !self.interface.is_empty() {
            self.interface.parse::<UplinkChoice>().map_err(|error| ("interface", error.to_string()))?;
        }
        for (key, directory) in [("cniBinDir", &self.cni_bin_dir), ("cniConfDir", &self.cni_conf_dir)] {
            if !directory.starts_with('/') {
                return Err((key, format!("{directory:?} is not an absolute path")));
            }
        }
        for (key, list) in
            [("nodePortAddresses", &self.node_port_addresses), ("externalIpRanges", &self.external_ip_ranges)]
        {
            if let Some(error) = list
                .split(',')
                .filter(|_| !list.is_empty())
                .find_map(|it| it.parse::<tartan_model::Cidr>().err())
            {
                return Err((key, error.to_string()));
            }
        }
        if !self.kubelet_config_dir.starts_with('/') {
            return Err(("kubeletConfigDir", "write an absolute path".into()));
        }
        if self.arp_rate_limit.is_some_and(|limit| !(1..=65_535).contains(&limit)) {
            return Err(("arpRateLimit", "write a number from 1 to 65535".into()));
        }
        if self.installer_ttl_seconds < -1 {
            return Err(("installerTtlSeconds", "write a number of seconds, or -1 to keep the Job".into()));
        }
        let host = &self.api_server_host;
        if !host.is_empty() && host.parse::<Name>().is_err() && host.parse::<std::net::IpAddr>().is_err() {
            return Err((
                "apiServerHost",
                format!("{host:?} is not a host name or IP address; set the port with apiServerPort"),
            ));
        }
        if self.metrics && self.metrics_port == self.health_port {
            return Err(("metricsPort", "it must differ from healthPort".into()));
        }
        if self.wireguard_port == self.sleeve_port {
            return Err(("wireguardPort", "it must differ from sleevePort".into()));
        }
        if let Some(name) = self.resources.limit_below_request() {
            return Err(("resources", format!("the limit of {name} is below resources.requests.{name}")));
        }
        if let Some(long) = self.secrets.iter().find(|name| name.as_str().len() > MAX_SECRET) {
            return Err(("secrets", format!("{long} has over {MAX_SECRET} characters")));
        }
        let mut seen = BTreeSet::new();
        let twice = self.secrets.iter().find(|name| !seen.insert(*name));
        twice.map_or(Ok(()), |twice| Err(("secrets", format!("{twice} is listed twice; remove one"))))
    }
}

/// Replaces Rust type names in a serde error message with words that users understand.
fn in_plain_words(error: &str) -> String {
    error
        .replace("expected a nonzero u16", "expected a port from 1 to 65535")
        .replace("expected a sequence", "expected a list in brackets, as in [a, b]")
}

/// Sets the value at a path of keys.
fn set<'a>(values: &mut Value, path: impl Iterator<Item = &'a str>, value: Value) {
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
