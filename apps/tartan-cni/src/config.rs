//! Parses the network configuration that the runtime passes on standard input.

use std::io::Read;

use serde::Deserialize;
use serde_json::Value;
use serde_json::error::Category;
use tartan_api::cni::{MAX_CONFIG, NetConf, Version};

use crate::failure::{Failure, code};

/// The configuration's CNI version, which determines how the other fields are read.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Head {
    #[serde(default)]
    cni_version: Option<String>,
}

#[derive(Deserialize)]
struct Socket {
    #[serde(default = "NetConf::default_socket")]
    socket: String,
}

#[derive(Deserialize)]
struct Pause {
    paused: bool,
}

/// Returns true if a migration has put the plugin into another network's configuration, only to refuse new pods.
pub(crate) fn is_paused(text: &[u8]) -> bool {
    from_json::<Pause>(text).is_ok_and(|config| config.paused)
}

/// Reads the whole configuration. Fails if it is longer than `MAX_CONFIG` bytes.
pub(crate) fn read(input: impl Read) -> Result<Vec<u8>, Failure> {
    let mut text = Vec::new();
    input
        .take(MAX_CONFIG as u64 + 1)
        .read_to_end(&mut text)
        .map_err(|error| Failure::new(code::IO, format!("cannot read the network configuration: {error}")))?;
    if text.len() > MAX_CONFIG {
        let msg = format!("the network configuration is longer than {MAX_CONFIG} bytes; make it shorter");
        return Err(Failure::new(code::DECODE, msg));
    }
    Ok(text)
}

/// Returns the `cniVersion` field as written, even if the version is unsupported, or `None` if the field is missing.
pub(crate) fn written_version(text: &[u8]) -> Result<Option<String>, Failure> {
    Ok(from_json::<Head>(text)?.cni_version)
}

/// Returns the configuration's CNI version. Fails if the version is missing or unsupported.
pub(crate) fn version(text: &[u8]) -> Result<Version, Failure> {
    let spoken = Version::ALL.map(Version::as_str).join(", ");
    let refused = |what| Failure::new(code::VERSION, format!("{what}: this plugin supports {spoken}"));
    let written = written_version(text)?
        .ok_or_else(|| refused("the network configuration has no cniVersion".to_string()))?;
    Version::from_text(&written).ok_or_else(|| {
        refused(format!("cniVersion {:?} is not supported", written.chars().take(64).collect::<String>()))
    })
}

/// Parses the configuration. Unknown keys are ignored, because they belong to the runtime or to other plugins.
pub(crate) fn parse(text: &[u8]) -> Result<NetConf, Failure> {
    version(text)?;
    from_json(text)
}

/// Fails if the configuration's CNI version is older than `since`, the version that introduced `command`.
pub(crate) fn needs(command: &str, since: Version, text: &[u8]) -> Result<(), Failure> {
    let spoken = version(text)?;
    if spoken >= since {
        return Ok(());
    }
    let msg = format!(
        "{command} requires CNI version {}, but the configuration has version {}",
        since.as_str(),
        spoken.as_str()
    );
    Err(Failure::new(code::VERSION, msg))
}

/// Returns the path of the agent's socket. Validates no other field except the CNI version.
pub(crate) fn socket(text: &[u8]) -> Result<String, Failure> {
    version(text)?;
    Ok(from_json::<Socket>(text)?.socket)
}

/// Rejects settings that the plugin would otherwise ignore silently, because another plugin or the agent controls them.
pub(crate) fn supported(conf: &NetConf) -> Result<(), Failure> {
    let runtime = &conf.runtime_config;
    let keys = [
        ("ipam", &conf.ipam, "the agent assigns addresses from the ClusterNetwork's pools"),
        ("runtimeConfig.ipRanges", &runtime.ip_ranges, "define pools in the ClusterNetwork"),
    ];
    let set = |value: &Value| match value {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(items) => !items.is_empty(),
        Value::String(text) => !text.is_empty(),
        _ => true,
    };
    match keys.into_iter().find(|(_, value, _)| set(value)) {
        Some((key, value, advice)) => {
            let value: String = value.to_string().chars().take(128).collect();
            Err(Failure::new(code::UNSUPPORTED, format!("{key}: {value} is not supported: {advice}")))
        }
        None => Ok(()),
    }
}

pub(crate) fn from_json<'a, T: Deserialize<'a>>(text: &'a [u8]) -> Result<T, Failure> {
    serde_json::from_slice(text).map_err(|error| {
        let code = if error.classify() == Category::Data { code::CONFIG } else { code::DECODE };
        Failure::new(code, format!("network configuration: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configurations_in_the_documentation_parse() {
        let is_ours = |plugin: &Value| plugin["type"] == "tartan-cni";
        let mut count = 0;
        for block in tartan_docs::blocks().into_iter().filter(|block| block.language == "json") {
            let list: Value = serde_json::from_str(&block.text).unwrap();
            for plugin in list["plugins"].as_array().into_iter().flatten().filter(|plugin| is_ours(plugin)) {
                // Copy the list's version and name into the plugin's entry, as runtimes do (libcni).
                let mut plugin = plugin.clone();
                plugin["cniVersion"] = list["cniVersion"].clone();
                plugin["name"] = list["name"].clone();
                assert!(parse(plugin.to_string().as_bytes()).is_ok(), "{}", block.place);
                count += 1;
            }
        }
        assert!(count > 0);
    }
}
