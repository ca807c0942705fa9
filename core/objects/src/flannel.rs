//! Converts flannel's network configuration to a ClusterNetwork. The input is `net-conf.json`, or the value of
//! `/coreos.com/network/config` in etcd.
//!
//! Facts about flannel are from its `pkg/subnet/config.go`, `pkg/backend/*` and `Documentation/backends.md`.

mod backend;
mod keys;

use std::fmt;
use std::net::IpAddr;

use serde::Serialize;
use serde_json::Value;
use tartan_model::{Authentication, Cidr, Encryption, Family, Mtu, NetworkName, Pool, PoolError, Vni};
use thiserror::Error;

use crate::network::{API_VERSION, MtuChoice};
use backend::Backend;
use keys::Keys;

/// Maximum size of a flannel configuration: 64 KiB.
pub const MAX_CONF: usize = 64 << 10;

/// The result of importing a flannel configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Imported {
    /// The resulting ClusterNetwork, ready to apply.
    pub network: Written,
    /// A note for each key that has a different meaning in Tartan, has no equivalent, or whose value was assumed.
    pub notes: Vec<Note>,
}

/// A note for the user about one configuration key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// The key, as in `Backend.Port`.
    pub key: &'static str,
    /// The key's line and column, counted from 1, or `None` if the key is absent.
    pub at: Option<(usize, usize)>,
    /// The text of the note.
    pub message: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.message)
    }
}

/// Formats a message as `FILE:LINE:COLUMN: MESSAGE`, or as `FILE: MESSAGE` if there is no position.
pub fn with_position(file: &str, at: Option<(usize, usize)>, message: impl fmt::Display) -> String {
    match at {
        Some((line, column)) => format!("{file}:{line}:{column}: {message}"),
        None => format!("{file}: {message}"),
    }
}

/// A ClusterNetwork for printing, with every value that flannel's configuration determines. Fields are in display
/// order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Written {
    api_version: &'static str,
    kind: &'static str,
    metadata: Metadata,
    spec: Spec,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Metadata {
    name: NetworkName,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Spec {
    preset: &'static str,
    pools: Vec<Pool>,
    paths: Vec<&'static str>,
    vxlan: VxlanSettings,
    masquerade: bool,
    mtu: MtuChoice,
    #[serde(skip_serializing_if = "Option::is_none")]
    encryption: Option<Encryption>,
    #[serde(skip_serializing_if = "Option::is_none")]
    authentication: Option<Authentication>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<bool>,
}

impl Written {
    /// Makes the network ignore policies, as flannel does.
    pub fn ignore_policies(&mut self) {
        self.spec.policy = Some(false);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
struct VxlanSettings {
    vni: Vni,
    port: u16,
}

/// The reason why a flannel configuration cannot be imported.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FlannelError {
    #[error("the file is longer than 64 KiB, too large for a flannel configuration")]
    TooLong,
    /// Invalid JSON, or an invalid value.
    #[error("{reason}")]
    Text {
        /// The line and column, counted from 1.
        at: (usize, usize),
        reason: String,
    },
    /// A required key is missing, or no address family is enabled.
    #[error("{0}")]
    Missing(&'static str),
    /// A flannel backend that Tartan has no equivalent for.
    #[error("Backend.Type {kind:?}: {reason}")]
    Backend {
        /// The line and column, counted from 1.
        at: (usize, usize),
        /// The value of `Backend.Type`.
        kind: String,
        /// Why the backend is unsupported, and what to use instead.
        reason: &'static str,
    },
}

impl FlannelError {
    /// Returns the error's line and column, counted from 1.
    pub fn at(&self) -> Option<(usize, usize)> {
        match self {
            FlannelError::Text { at, .. } | FlannelError::Backend { at, .. } => Some(*at),
            FlannelError::TooLong | FlannelError::Missing(_) => None,
        }
    }
}

/// Converts flannel's configuration to a ClusterNetwork with the given name. No key is dropped without a note.
///
/// # Errors
/// Fails if flannel itself would reject the configuration, or if Tartan has no equivalent for it.
pub fn import(text: &str, name: &NetworkName) -> Result<Imported, FlannelError> {
    if text.len() > MAX_CONF {
        return Err(FlannelError::TooLong);
    }
    let mut keys = Keys::read(text)?;
    let mut words = Vec::new();
    let mut pools = Vec::new();
    for family in [V4, V6] {
        pools.extend(family.pool(&mut keys, &mut words)?);
    }
    if pools.is_empty() {
        return Err(FlannelError::Missing(
            "EnableIPv4 and EnableIPv6 are both false: there is nothing to import",
        ));
    }
    let nftables = keys.flag("EnableNFTables")?;
    if nftables.is_some() {
        keys.add_note(&mut words, "EnableNFTables", "not needed: Tartan always uses its own nftables tables");
    }
    let backend = Backend::take(&mut keys, &mut words)?;
    keys.unknown(&mut words);
    words.push(Note {
        key: "masquerade",
        at: None,
        message: "set to true, like --ip-masq in flannel's manifest; set false if your flanneld runs without that flag".into(),
    });
    let spec = Spec {
        preset: "flannel",
        pools,
        authentication: backend.paths.contains(&"wireguard").then_some(Authentication::NodeKeys),
        paths: backend.paths,
        vxlan: VxlanSettings { vni: backend.vni, port: backend.port },
        masquerade: true,
        mtu: backend.mtu.map_or(MtuChoice::Auto, MtuChoice::Bytes),
        encryption: backend.encryption,
        policy: None,
    };
    let metadata = Metadata { name: name.clone() };
    Ok(Imported {
        network: Written { api_version: API_VERSION, kind: "ClusterNetwork", metadata, spec },
        notes: words,
    })
}

/// The names of flannel's configuration keys for one address family.
struct PoolKeys {
    family: Family,
    enable: &'static str,
    is_enabled_by_default: bool,
    network: &'static str,
    length: &'static str,
    min: &'static str,
    max: &'static str,
}

const V4: PoolKeys = PoolKeys {
    family: Family::Ipv4,
    enable: "EnableIPv4",
    is_enabled_by_default: true,
    network: "Network",
    length: "SubnetLen",
    min: "SubnetMin",
    max: "SubnetMax",
};

const V6: PoolKeys = PoolKeys {
    family: Family::Ipv6,
    enable: "EnableIPv6",
    is_enabled_by_default: false,
    network: "IPv6Network",
    length: "IPv6SubnetLen",
    min: "IPv6SubnetMin",
    max: "IPv6SubnetMax",
};

impl PoolKeys {
    fn pool(&self, keys: &mut Keys<'_>, words: &mut Vec<Note>) -> Result<Option<Pool>, FlannelError> {
        let enabled = keys.flag(self.enable)?;
        let texts = [self.network, self.min, self.max].map(|key| keys.text(key).map(|text| (key, text)));
        let [network, min, max] = texts;
        let (network, min, max) = (network?, min?, max?);
        let length = keys.number(self.length)?;
        if !enabled.unwrap_or(self.is_enabled_by_default) {
            if network.1.is_some() {
                let says = format!(
                    "ignored, as in flannel, because {} is not true; set that key to import this range",
                    self.enable
                );
                keys.add_note(words, self.network, says);
            }
            return Ok(None);
        }
        let Some(text) = network.1 else {
            return Err(FlannelError::Missing(match self.family {
                Family::Ipv4 => {
                    "Network is missing: flannel requires it, as in {\"Network\": \"10.244.0.0/16\"}"
                }
                Family::Ipv6 => "EnableIPv6 is true, but IPv6Network is missing",
            }));
        };
        let range = self.range(keys, words, &text)?;
        let length = length
            .filter(|length| *length > 0)
            .map(|length| u8::try_from(length).map_err(|_| keys.wrong(self.length, "invalid prefix length")))
            .transpose()?;
        let pool = Pool::new(range, length).and_then(Pool::usable).map_err(|error| match error {
            PoolError::TooSmall { .. } | PoolError::Special { .. } => keys.wrong(self.network, error),
            error => keys.wrong(self.length, error),
        })?;
        self.bounds(keys, words, pool, [min, max]).map(Some)
    }

    /// Parses the network's CIDR. Host bits are ignored, as in flannel.
    fn range(&self, keys: &Keys<'_>, words: &mut Vec<Note>, text: &str) -> Result<Cidr, FlannelError> {
        let wrong = || {
            keys.wrong(
                self.network,
                format!("{text:?} is not an {} range in the form ADDRESS/LENGTH", self.family),
            )
        };
        let (address, length) = text.split_once('/').ok_or_else(wrong)?;
        let (address, length): (IpAddr, u8) =
            (address.parse().map_err(|_| wrong())?, length.parse().map_err(|_| wrong())?);
        let range = Cidr::containing(address, length).ok_or_else(wrong)?;
        if range.family() != self.family {
            return Err(wrong());
        }
        if range.first() != address {
            keys.add_note(words, self.network, format!("{text} is read as {range}: host bits are ignored"));
        }
        Ok(range)
    }

    fn bounds(
        &self,
        keys: &Keys<'_>,
        words: &mut Vec<Note>,
        pool: Pool,
        written: [(&'static str, Option<String>); 2],
    ) -> Result<Pool, FlannelError> {
        let [(_, min), (_, max)] = &written;
        if min.as_deref().is_none_or(str::is_empty) {
            let says = "not set: flannel skips the first block, but Tartan allocates it too".to_string();
            words.push(Note { key: self.min, at: None, message: says });
        }
        let mut bounds = [None, None];
        for (bound, (key, text)) in bounds.iter_mut().zip([(self.min, min), (self.max, max)]) {
            let Some(text) = text.as_deref().filter(|text| !text.is_empty()) else { continue };
            let address: IpAddr = text.parse().map_err(|_| {
                keys.wrong(key, format!("{text:?} is not an IP address; use the first address of a block"))
            })?;
            let block = Cidr::containing(address, pool.block_size());
            let block = block.filter(|block| block.first() == address && pool.has_block(block));
            *bound = Some(block.ok_or_else(|| {
                let size = pool.block_size();
                keys.wrong(key, format!("{text} is not the first address of a /{size} in {}", pool.cidr()))
            })?);
        }
        let [first, last] = bounds;
        pool.between(first, last).map_err(|error| keys.wrong(self.min, error))
    }
}

/// Converts a number of bytes to an MTU, or returns `None` if it is out of range.
fn mtu(bytes: u64) -> Option<Mtu> {
    u32::try_from(bytes).ok().and_then(|bytes| Mtu::try_from(bytes).ok())
}

/// Describes the type of a JSON value, for error messages.
fn kind_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "nothing",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}
