//! Builds the result of an ADD in the format of the runtime's CNI version.

use std::net::IpAddr;

use serde::Serialize;
use serde_json::{Value, json};
use tartan_api::cni::{Added, AddedIp, NetConf, Version};
use tartan_model::{Family, IfName, InterfaceAddress, Mac, Mtu};

use crate::failure::{Failure, code};

/// Fails if an earlier plugin in the chain has already created an interface with this name in the container.
pub(crate) fn ensure_name_is_free(conf: &NetConf, interface: &IfName, sandbox: &str) -> Result<(), Failure> {
    let before = conf.prev_result.as_ref().and_then(|result| result.position(interface, sandbox));
    match before {
        None => Ok(()),
        Some(position) => {
            let msg = format!(
                "prevResult: interfaces[{position}]: an earlier plugin already created {interface} in this \
                 container; remove one of the two plugins from the list"
            );
            Err(Failure::new(code::CONFIG, msg))
        }
    }
}

/// Returns the result for the runtime or the next plugin in the chain: the previous plugins' entries, followed by Tartan's.
pub(crate) fn result(conf: NetConf, added: &Added, sandbox: &str) -> Value {
    let version = conf.cni_version;
    let before = conf.prev_result.unwrap_or_default();
    let mut interfaces = before.interfaces.unwrap_or_default();
    // Each address refers to its interface by index in the `interfaces` list.
    let container = interfaces.len() + 1;
    interfaces.extend(links(version, added, sandbox));
    let mut ips = before.ips.unwrap_or_default();
    ips.extend(added.ips.iter().map(|ip| address(version, ip, container)));
    let mut routes = before.routes.unwrap_or_default();
    routes.extend(added.routes.iter().map(|route| json!(route)));
    let dns = conf.dns.filter(|dns| *dns != Default::default()).or(before.dns).unwrap_or_default();
    json!({"cniVersion": version, "dns": dns, "interfaces": interfaces, "ips": ips, "routes": routes})
}

/// An entry of the result's `interfaces` list.
#[derive(Serialize)]
struct Link<'a> {
    mac: Mac,
    #[serde(skip_serializing_if = "Option::is_none")]
    mtu: Option<Mtu>,
    name: &'a IfName,
    #[serde(skip_serializing_if = "Option::is_none")]
    sandbox: Option<&'a str>,
}

/// An entry of the result's `ips` list.
#[derive(Serialize)]
struct Address {
    address: InterfaceAddress,
    gateway: IpAddr,
    interface: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<&'static str>,
}

fn links(version: Version, added: &Added, sandbox: &str) -> [Value; 2] {
    let mtu = (version >= Version::V1_1_0).then_some(added.mtu);
    let host = Link { mac: added.host.mac, mtu: None, name: &added.host.name, sandbox: None };
    let container =
        Link { mac: added.container.mac, mtu, name: &added.container.name, sandbox: Some(sandbox) };
    [json!(host), json!(container)]
}

fn address(version: Version, ip: &AddedIp, interface: usize) -> Value {
    let family = match ip.address.family() {
        Family::Ipv4 => "4",
        Family::Ipv6 => "6",
    };
    let version = (version < Version::V1_0_0).then_some(family);
    json!(Address { address: ip.address, gateway: ip.gateway, interface, version })
}
