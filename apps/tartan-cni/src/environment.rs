//! Parses the `CNI_*` environment variables.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::IpAddr;

use tartan_model::{AttachmentKey, ContainerId, IfName, Mac};

use crate::failure::{Failure, code};

/// The environment variables that the runtime sets. An empty variable is treated as unset.
#[derive(Debug, Default)]
pub(crate) struct Environment(BTreeMap<&'static str, OsString>);

const COMMAND: &str = "CNI_COMMAND";
const CONTAINER: &str = "CNI_CONTAINERID";
const INTERFACE: &str = "CNI_IFNAME";
const NETNS: &str = "CNI_NETNS";
const ARGS: &str = "CNI_ARGS";

/// Maximum length of a pod's uid, in bytes. Longer than a UUID, because Kubernetes does not guarantee that a uid is a UUID.
const MAX_UID: usize = 128;

/// The parsed contents of `CNI_ARGS`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PodArgs {
    pub(crate) namespace: Option<String>,
    pub(crate) name: Option<String>,
    /// The IP address requested for the container. podman and nerdctl pass a single `--ip` only through `CNI_ARGS`.
    pub(crate) ip: Option<IpAddr>,
    /// The MAC address requested for the container with `--mac-address`.
    pub(crate) mac: Option<Mac>,
    /// The pod's uid in Kubernetes.
    pub(crate) uid: Option<String>,
}

impl Environment {
    pub(crate) fn of_process() -> Environment {
        let names = [COMMAND, CONTAINER, INTERFACE, NETNS, ARGS];
        Environment(names.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))).collect())
    }

    pub(crate) fn command(&self) -> Result<&str, Failure> {
        self.needed(&[COMMAND])?;
        Ok(self.text(COMMAND)?.unwrap_or_default())
    }

    /// Returns the container ID and interface name by which the runtime identifies the attachment.
    pub(crate) fn key(&self) -> Result<AttachmentKey, Failure> {
        self.needed(&[CONTAINER, INTERFACE])?;
        let container: ContainerId = self.parsed(CONTAINER)?;
        let interface: IfName = self.parsed(INTERFACE)?;
        if let taken @ ("lo" | "all" | "default") = interface.as_str() {
            return Err(wrong(INTERFACE, format!("{taken:?} is reserved by the kernel: use another name")));
        }
        Ok(AttachmentKey { container, interface })
    }

    /// Returns the path of the container's network namespace.
    pub(crate) fn netns(&self) -> Result<&str, Failure> {
        self.needed(&[NETNS])?;
        Ok(self.text(NETNS)?.unwrap_or_default())
    }

    /// Parses `CNI_ARGS`, which has the form `KEY=VALUE;KEY=VALUE`. Like the reference plugins, rejects unknown keys unless
    /// `IgnoreUnknown` is set.
    pub(crate) fn pod_args(&self) -> Result<PodArgs, Failure> {
        let mut args = PodArgs::default();
        let (mut ignore, mut unknown) = (false, None);
        for pair in self.text(ARGS)?.unwrap_or_default().split(';').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').ok_or_else(|| {
                let pair: String = pair.chars().take(64).collect();
                wrong(ARGS, format!("{pair:?} is not KEY=VALUE"))
            })?;
            let value = value.to_string();
            match key {
                "K8S_POD_NAMESPACE" => args.namespace = Some(value).filter(|value| !value.is_empty()),
                "K8S_POD_NAME" => args.name = Some(value).filter(|value| !value.is_empty()),
                "IP" if !value.is_empty() => args.ip = Some(address(&value)?),
                "MAC" if !value.is_empty() => args.mac = Some(mac(ARGS, &value)?),
                "IP" | "MAC" => {}
                "K8S_POD_UID" if value.len() > MAX_UID => {
                    return Err(wrong(ARGS, format!("K8S_POD_UID is longer than {MAX_UID} bytes")));
                }
                "K8S_POD_UID" => args.uid = Some(value).filter(|value| !value.is_empty()),
                "K8S_POD_INFRA_CONTAINER_ID" => {}
                "IgnoreUnknown" => ignore = matches!(value.as_str(), "1" | "true" | "True" | "TRUE"),
                _ => unknown = Some(key),
            }
        }
        match unknown {
            Some(key) if !ignore => {
                let key: String = key.chars().take(64).collect();
                Err(wrong(ARGS, format!("{key:?} is not known; add IgnoreUnknown=1 to ignore it")))
            }
            _ => Ok(args),
        }
    }

    fn needed(&self, names: &[&'static str]) -> Result<(), Failure> {
        let missing = |name: &&&str| self.0.get(**name).is_none_or(|value| value.is_empty());
        let missing: Vec<&str> = names.iter().filter(missing).copied().collect();
        if missing.is_empty() {
            return Ok(());
        }
        let msg = format!(
            "the container runtime did not set {}, which this CNI command needs",
            missing.join(" and ")
        );
        Err(Failure::new(code::ENVIRONMENT, msg))
    }

    fn text(&self, name: &'static str) -> Result<Option<&str>, Failure> {
        let read = |value: &'static str| wrong(name, value.into());
        self.0.get(name).map(|value| value.to_str().ok_or_else(|| read("it is not UTF-8"))).transpose()
    }

    fn parsed<T: std::str::FromStr<Err = tartan_model::NameError>>(
        &self,
        name: &'static str,
    ) -> Result<T, Failure> {
        self.text(name)?.unwrap_or_default().parse().map_err(|error: T::Err| wrong(name, error.to_string()))
    }
}

/// Parses an IP address with an optional prefix length, the format that the reference plugins accept.
fn address(text: &str) -> Result<IpAddr, Failure> {
    let address = text.split_once('/').map_or(text, |(address, _)| address);
    address.parse().map_err(|_| wrong(ARGS, format!("IP={} is not a valid address", shorten(text))))
}

/// Parses a unicast MAC address. `from` names the source of the value in the error message.
pub(crate) fn mac(from: &str, text: &str) -> Result<Mac, Failure> {
    let mac: Option<Mac> = text.parse().ok();
    mac.filter(Mac::is_unicast)
        .ok_or_else(|| wrong(from, format!("{} is not a valid MAC address for an interface", shorten(text))))
}

fn shorten(text: &str) -> String {
    text.chars().take(64).collect()
}

fn wrong(name: &str, reason: String) -> Failure {
    Failure::new(code::ENVIRONMENT, format!("{name}: {reason}"))
}
