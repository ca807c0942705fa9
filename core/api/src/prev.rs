//! Parses CNI's `prevResult`: the result of the previous plugins in a chain, or of the whole chain.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tartan_model::{Cidr, IfName, InterfaceAddress, Mac, Mtu};
use thiserror::Error;

/// A CNI result. The plugin passes it on unchanged, and only parses the parts that concern its own interface.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct PrevResult {
    #[serde(default)]
    pub interfaces: Option<Vec<Value>>,
    /// The addresses. Each refers to its interface by an index into `interfaces`.
    #[serde(default)]
    pub ips: Option<Vec<Value>>,
    #[serde(default)]
    pub routes: Option<Vec<Value>>,
    #[serde(default)]
    pub dns: Option<Dns>,
}

/// A container's DNS resolver settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dns {
    /// The addresses of the name servers, in order of priority.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nameservers: Vec<String>,
    /// The local domain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub search: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
}

/// The configuration that a CNI result lists for one interface.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListedInterface {
    pub mac: Option<Mac>,
    /// The MTU in bytes. Results include it since CNI 1.1.0.
    pub mtu: Option<Mtu>,
    pub addresses: Vec<InterfaceAddress>,
    /// The container's routes, on all its interfaces.
    pub routes: Vec<ListedRoute>,
}

/// A route in a CNI result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedRoute {
    pub dst: Cidr,
    /// The next hop.
    pub gw: Option<IpAddr>,
}

/// An incomplete or malformed `prevResult`.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PrevError {
    #[error("prevResult lists no interface {0} of this container")]
    Missing(IfName),
    #[error("prevResult: {part}[{position}] cannot be read: {reason}")]
    Part {
        /// The name of the list: `interfaces`, `ips` or `routes`.
        part: &'static str,
        /// The index of the malformed entry.
        position: usize,
        reason: String,
    },
}

#[derive(Deserialize)]
struct Interface {
    name: String,
    #[serde(default)]
    sandbox: String,
}

#[derive(Deserialize)]
struct Hardware {
    #[serde(default)]
    mac: String,
    #[serde(default)]
    mtu: Option<Mtu>,
}

#[derive(Deserialize)]
struct Ip {
    address: InterfaceAddress,
    #[serde(default)]
    interface: Option<usize>,
}

#[derive(Deserialize)]
struct Route {
    dst: String,
    #[serde(default)]
    gw: Option<IpAddr>,
}

impl PrevResult {
    /// Returns the index of the interface `name` in the network namespace `sandbox`, or `None` if it is not listed.
    pub fn position(&self, name: &IfName, sandbox: &str) -> Option<usize> {
        let is_match = |value: &Value| {
            Interface::deserialize(value)
                .is_ok_and(|found| found.name == name.as_str() && found.sandbox == sandbox)
        };
        self.interfaces.as_ref()?.iter().position(is_match)
    }

    /// Returns the configuration that the result lists for the interface `name` in the network namespace `sandbox`.
    ///
    /// # Errors
    /// Fails if the interface is not listed, or if an entry is malformed.
    pub fn listed(&self, name: &IfName, sandbox: &str) -> Result<ListedInterface, PrevError> {
        let position = self.position(name, sandbox).ok_or_else(|| PrevError::Missing(name.clone()))?;
        let interface = self.interfaces.iter().flatten().nth(position);
        let hardware = interface.map(|value| read::<Hardware>("interfaces", position, value)).transpose()?;
        let ips = read_all::<Ip>("ips", &self.ips)?;
        let routes = read_all::<Route>("routes", &self.routes)?;
        let ours = |ip: &Ip| ip.interface == Some(position);
        Ok(ListedInterface {
            mac: hardware.as_ref().and_then(|hardware| hardware.mac.parse().ok()),
            mtu: hardware.and_then(|hardware| hardware.mtu),
            addresses: ips.into_iter().filter(ours).map(|ip| ip.address).collect(),
            // Skip destinations that have host bits set. Tartan never creates such routes.
            routes: routes
                .into_iter()
                .filter_map(|route| Some(ListedRoute { dst: route.dst.parse().ok()?, gw: route.gw }))
                .collect(),
        })
    }
}

fn read_all<'a, T: Deserialize<'a>>(
    part: &'static str,
    values: &'a Option<Vec<Value>>,
) -> Result<Vec<T>, PrevError> {
    values.iter().flatten().enumerate().map(|(position, value)| read(part, position, value)).collect()
}

fn read<'a, T: Deserialize<'a>>(
    part: &'static str,
    position: usize,
    value: &'a Value,
) -> Result<T, PrevError> {
    T::deserialize(value).map_err(|error| PrevError::Part { part, position, reason: error.to_string() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn result(value: Value) -> PrevResult {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn interface_is_matched_by_name_and_sandbox() {
        let result = result(json!({
            "interfaces": [{"name": "eth0"}, {"name": "eth0", "sandbox": "/other"}, 7,
                {"name": "eth0", "sandbox": "/pod", "mac": "02:00:00:00:00:02", "mtu": 1450}],
            "ips": [{"address": "10.0.0.1/8", "interface": 0}, {"address": "10.244.0.5/32", "interface": 3},
                {"address": "192.0.2.1/24"}],
            "routes": [{"dst": "0.0.0.0/0", "gw": "169.254.1.1", "priority": 5}, {"dst": "10.1.2.3/8"}],
        }));
        let listed = result.listed(&"eth0".parse().unwrap(), "/pod").unwrap();
        assert_eq!(listed.mac, Some("02:00:00:00:00:02".parse().unwrap()));
        assert_eq!(listed.mtu, Some(1450.try_into().unwrap()));
        assert_eq!(listed.addresses, ["10.244.0.5/32".parse().unwrap()]);
        let everything = ListedRoute { dst: "0.0.0.0/0".parse().unwrap(), gw: "169.254.1.1".parse().ok() };
        assert_eq!(listed.routes, [everything]);
        let missing = result.listed(&"net1".parse().unwrap(), "/pod").unwrap_err();
        assert_eq!(missing.to_string(), "prevResult lists no interface net1 of this container");
    }

    #[test]
    fn error_names_the_malformed_entry() {
        let eth0 = json!([{"name": "eth0", "sandbox": "/pod"}]);
        for (part, bad) in [("ips", json!([{"address": "10.0.0.300/8"}])), ("routes", json!([{"gw": "x"}]))] {
            let mut value = json!({"interfaces": eth0});
            value[part] = bad;
            let error = result(value).listed(&"eth0".parse().unwrap(), "/pod").unwrap_err();
            assert!(
                error.to_string().starts_with(&format!("prevResult: {part}[0] cannot be read: ")),
                "{error}"
            );
        }
    }
}
