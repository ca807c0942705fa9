//! Docker's plugin API: what dockerd asks a network driver and an address driver, and their answers (moby,
//! `libnetwork/drivers/remote/api` and `libnetwork/ipams/remote/api`).

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::str::FromStr;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use tartan_model::{
    Cidr, ContainerId, Family, HostPort, IfName, InterfaceAddress, Mac, NameError, Port, Protocol,
};
use tartan_objects::meta::nullable;

use crate::cni::{AddedIp, AddedRoute};

/// The type of every answer.
pub const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1.1+json";
/// The name of both drivers, and of the address space that their networks have.
pub const DRIVER: &str = "tartan";
/// The drivers' socket in the agent's run folder. dockerd finds it by `/usr/lib/docker/plugins/tartan.spec`.
pub const SOCKET: &str = "docker.sock";
/// Docker's configuration file, relative to the root directory.
pub const DAEMON_CONFIG: &str = "etc/docker/daemon.json";
/// A file in the agent's run folder, written when [`DAEMON_CONFIG`] is changed. A Docker that started earlier needs a restart.
pub const RESTART_MARKER: &str = "docker-config-changed";
/// The beginning of the address driver's methods.
const IPAM: &str = "IpamDriver.";
/// The key by which an address driver says what a network's gateway is, and which address is for one.
const GATEWAY: &str = "com.docker.network.gateway";
/// The longest part of an endpoint's id that an interface's name has room for, behind `td`.
const DIGITS: usize = IfName::MAX - 2;
/// The node's ports of which one leads to a container's port where the person names none.
const FREE_PORTS: [Port; 2] = [Port::new(20_000).unwrap(), Port::new(29_999).unwrap()];

/// The answer to a method that is always answered alike; None for any other method.
pub fn constant(method: &str) -> Option<Value> {
    Some(match method {
        "Plugin.Activate" => json!({"Implements": ["NetworkDriver", "IpamDriver"]}),
        "NetworkDriver.GetCapabilities" => json!({"Scope": "local", "ConnectivityScope": "global"}),
        "IpamDriver.GetCapabilities" => json!({"RequiresMACAddress": false}),
        "IpamDriver.GetDefaultAddressSpaces" => {
            json!({"LocalDefaultAddressSpace": DRIVER, "GlobalDefaultAddressSpace": "tartan-global"})
        }
        "NetworkDriver.EndpointOperInfo" => json!({"Value": {}}),
        // An address is released with its interface, and that goes with `DeleteEndpoint`.
        "IpamDriver.ReleaseAddress"
        | "IpamDriver.ReleasePool"
        | "NetworkDriver.Leave"
        | "NetworkDriver.DiscoverNew"
        | "NetworkDriver.DiscoverDelete" => json!({}),
        _ => return None,
    })
}

/// Why a call is not served. The person who ran `docker` sees the text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Refusal {
    /// A network driver's.
    #[serde(rename = "Err")]
    Network(String),
    /// An address driver's.
    #[serde(rename = "Error")]
    Ipam(String),
}

impl Refusal {
    /// The refusal of a method.
    pub fn new(method: &str, text: String) -> Refusal {
        if method.starts_with(IPAM) { Refusal::Ipam(text) } else { Refusal::Network(text) }
    }
}

/// The name of an endpoint's interface until it is in its container; None if this is no endpoint's id.
pub fn interface_name(endpoint_id: &str) -> Option<IfName> {
    let digits = endpoint_id.get(..DIGITS).filter(|digits| digits.bytes().all(|b| b.is_ascii_hexdigit()))?;
    format!("td{digits}").parse().ok()
}

/// `IpamDriver.RequestPool`: somebody makes a network.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RequestPool {
    /// `--subnet`; empty without it.
    pub pool: String,
    /// `--ip-range`; empty without it.
    #[serde(default)]
    pub sub_pool: String,
    /// `--ipam-opt`.
    #[serde(default, deserialize_with = "nullable")]
    pub options: BTreeMap<String, String>,
}

/// The pool that a network gets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct GivenPool {
    #[serde(rename = "PoolID")]
    pool_id: Cidr,
    pool: Cidr,
    data: BTreeMap<&'static str, Cidr>,
}

impl GivenPool {
    /// A pool without a gateway of its own: dockerd asks for no address for one then.
    pub fn new(pool: Cidr) -> GivenPool {
        let data = BTreeMap::from([(GATEWAY, Cidr::everything(pool.family()))]);
        GivenPool { pool_id: pool, pool, data }
    }
}

/// `IpamDriver.RequestAddress`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RequestAddress {
    /// The pool.
    #[serde(rename = "PoolID")]
    pub pool: Cidr,
    /// `--ip`.
    #[serde(default, deserialize_with = "filled")]
    pub address: Option<IpAddr>,
    /// What the address is for.
    #[serde(default, deserialize_with = "nullable")]
    options: BTreeMap<String, String>,
}

impl RequestAddress {
    /// Whether it is for a network's gateway (`--gateway`), and not for a container.
    pub fn is_for_gateway(&self) -> bool {
        self.options.get("RequestAddressType").is_some_and(|kind| kind == GATEWAY)
    }
}

/// An address as the container's interface carries it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct GivenAddress {
    /// The address.
    pub address: InterfaceAddress,
}

/// `NetworkDriver.CreateNetwork`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CreateNetwork {
    /// The network.
    #[serde(rename = "NetworkID", default)]
    pub network_id: String,
    /// How the network is to be.
    #[serde(default, deserialize_with = "nullable")]
    pub options: NetworkOptions,
    /// Its IPv4 pools.
    #[serde(rename = "IPv4Data", default, deserialize_with = "nullable")]
    pub ipv4_data: Vec<PoolData>,
    /// Its IPv6 pools.
    #[serde(rename = "IPv6Data", default, deserialize_with = "nullable")]
    pub ipv6_data: Vec<PoolData>,
}

/// The options of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct NetworkOptions {
    /// `-o`.
    #[serde(rename = "com.docker.network.generic", default, deserialize_with = "nullable")]
    pub driver: BTreeMap<String, Value>,
    /// `--internal`.
    #[serde(rename = "com.docker.network.internal", default)]
    pub is_internal: bool,
}

/// A pool of a network.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PoolData {
    /// The address driver's space that it is from.
    pub address_space: String,
    /// The range.
    pub pool: Cidr,
}

/// `NetworkDriver.CreateEndpoint`: the only call that has all options of a container's interface.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CreateEndpoint {
    /// Docker's network.
    #[serde(rename = "NetworkID", default)]
    pub network_id: String,
    /// The endpoint.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// What dockerd has chosen already.
    #[serde(default, deserialize_with = "nullable")]
    pub interface: EndpointInterface,
    /// The options.
    #[serde(default, deserialize_with = "nullable")]
    pub options: EndpointOptions,
}

/// The addresses of an endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct EndpointInterface {
    /// Of IPv4.
    #[serde(default, deserialize_with = "filled")]
    pub address: Option<InterfaceAddress>,
    /// Of IPv6.
    #[serde(rename = "AddressIPv6", default, deserialize_with = "filled")]
    pub address_ipv6: Option<InterfaceAddress>,
    /// Of Ethernet.
    #[serde(default, deserialize_with = "filled")]
    pub mac_address: Option<Mac>,
}

/// The options of an endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct EndpointOptions {
    /// `-p` and `-P`.
    #[serde(rename = "com.docker.network.portmap", default, deserialize_with = "nullable")]
    pub ports: Vec<PortBinding>,
    /// True if another network is the container's gateway for IPv6 (Docker 28).
    #[serde(rename = "com.docker.network.driver.no_proxy_6to4", default)]
    pub is_ipv4_only: bool,
    /// `driver-opt`, and others of dockerd's.
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

impl EndpointOptions {
    /// The options that are texts, as all are that people write.
    pub fn texts(&self) -> impl Iterator<Item = (&str, &str)> {
        self.others.iter().map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default()))
    }
}

/// A port of a container that is published.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PortBinding {
    /// The protocol's number.
    proto: u8,
    /// The container's port.
    port: Port,
    /// The node's address; all of them if it is empty.
    #[serde(rename = "HostIP", default, deserialize_with = "filled")]
    host_ip: Option<IpAddr>,
    /// The node's port; 0 for any.
    #[serde(default)]
    host_port: u16,
    /// The last one, if any free one from `host_port` on will do.
    #[serde(default)]
    host_port_end: u16,
}

/// The node's ports of which the first free one is to lead to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortRange {
    /// The first.
    pub first: HostPort,
    /// The last.
    pub last: Port,
}

impl PortRange {
    /// Whether there is a choice.
    pub fn is_open(&self) -> bool {
        self.last > self.first.port
    }
}

impl PortBinding {
    /// The node's ports that it means; None if its protocol has no ports.
    pub fn range(&self) -> Option<PortRange> {
        let protocol = Protocol::ALL.into_iter().find(|protocol| protocol.number() == self.proto)?;
        let [port, last] = match Port::new(self.host_port) {
            Some(port) => [port, Port::new(self.host_port_end).map_or(port, |last| last.max(port))],
            None => FREE_PORTS,
        };
        Some(PortRange { first: HostPort { protocol, port, address: self.host_ip, to: self.port }, last })
    }
}

/// What dockerd may still be told of an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CreatedEndpoint {
    interface: CreatedInterface,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct CreatedInterface {
    #[serde(skip_serializing_if = "Option::is_none")]
    mac_address: Option<Mac>,
}

impl CreatedEndpoint {
    /// An endpoint with this MAC address, which dockerd takes only where it has chosen none.
    pub fn new(mac_address: Option<Mac>) -> CreatedEndpoint {
        CreatedEndpoint { interface: CreatedInterface { mac_address } }
    }
}

/// `NetworkDriver.Join`: the endpoint gets a container, whose network namespace dockerd makes only afterwards.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Join {
    /// Docker's network.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The endpoint.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The path of the namespace that is to come.
    pub sandbox_key: String,
}

impl Join {
    /// What all interfaces of the container have in common: its sandbox. The container's own id is not told.
    ///
    /// # Errors
    /// When the path does not end in an id.
    pub fn sandbox(&self) -> Result<ContainerId, NameError> {
        self.sandbox_key.rsplit('/').next().unwrap_or_default().parse()
    }
}

/// How dockerd moves the interface into the container, and what it sets there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Joined {
    interface_name: InterfaceNames,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway: Option<IpAddr>,
    #[serde(rename = "GatewayIPv6", skip_serializing_if = "Option::is_none")]
    gateway_ipv6: Option<IpAddr>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    static_routes: Vec<StaticRoute>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    disable_gateway_service: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct InterfaceNames {
    src_name: IfName,
    /// dockerd adds a number.
    dst_prefix: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct StaticRoute {
    destination: Cidr,
    /// 0 by a next hop, 1 on the link.
    route_type: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_hop: Option<IpAddr>,
}

impl Joined {
    /// Returns the answer for an interface that was created under this name, with these of its routes.
    ///
    /// A default route goes by `Gateway`, because dockerd moves it by itself when networks come and go. Without a gateway it
    /// would add a second interface, past all policies, if that were not switched off.
    pub fn new(interface: IfName, ips: &[AddedIp], routes: &[AddedRoute]) -> Joined {
        let gateway = |family: Family| {
            let default = Cidr::everything(family);
            routes.iter().find(|route| route.dst == default).map(|route| route.gw)
        };
        let (gateway, gateway_ipv6) = (gateway(Family::Ipv4), gateway(Family::Ipv6));
        let on_link = |destination: Cidr| StaticRoute { destination, route_type: 1, next_hop: None };
        // dockerd finds the interface of a route by looking up the next hop.
        let lacks_route = |ip: &&AddedIp| {
            !ip.address.network().contains(ip.gateway) && routes.iter().any(|route| route.gw == ip.gateway)
        };
        let to_gateway = ips.iter().filter(lacks_route).map(|ip| on_link(Cidr::host(ip.gateway)));
        let others = routes.iter().filter(|route| route.dst.length() > 0).map(|route| {
            match route.dst.first().is_multicast() {
                true => on_link(route.dst),
                false => StaticRoute { destination: route.dst, route_type: 0, next_hop: Some(route.gw) },
            }
        });
        Joined {
            interface_name: InterfaceNames { src_name: interface, dst_prefix: "eth" },
            gateway,
            gateway_ipv6,
            static_routes: to_gateway.chain(others).collect(),
            // dockerd looks at IPv4 alone.
            disable_gateway_service: gateway.is_none(),
        }
    }
}

/// `NetworkDriver.ProgramExternalConnectivity`: the endpoint has become its container's gateway, and gets the published ports.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ProgramConnectivity {
    /// The endpoint.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The container's options.
    #[serde(rename = "Options", default, deserialize_with = "nullable")]
    pub options: EndpointOptions,
}

/// `NetworkDriver.DeleteNetwork`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct DeleteNetwork {
    /// The network.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
}

/// `NetworkDriver.DeleteEndpoint` and `NetworkDriver.RevokeExternalConnectivity`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct DeleteEndpoint {
    /// The endpoint.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
}

/// Go writes an empty text where there is nothing.
fn filled<'de, D, T>(from: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: FromStr<Err: Display>,
{
    let text: Option<String> = Option::deserialize(from)?;
    text.filter(|text| !text.is_empty()).map(|text| text.parse()).transpose().map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDPOINT: &str = "c92739f05e0d4f2c8e6a3b1f9d7c5e4a2b0f8d6c4e3a1b9f7d5c3e2a0b8f6d4c";

    fn read<T: for<'a> Deserialize<'a>>(text: &str) -> T {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn the_interface_has_as_much_of_the_endpoints_id_as_fits() {
        assert_eq!(interface_name(ENDPOINT).unwrap().as_str(), "tdc92739f05e0d4");
        for wrong in ["", "c92739", "c92739f05e0d ", "é92739f05e0d4"] {
            assert_eq!(interface_name(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn each_driver_refuses_in_its_own_way() {
        let refusal = |method| serde_json::to_value(Refusal::new(method, "no".into())).unwrap();
        assert_eq!(refusal("IpamDriver.RequestPool"), json!({"Error": "no"}));
        assert_eq!(refusal("NetworkDriver.Join"), json!({"Err": "no"}));
    }

    /// As Docker 20.10 writes it.
    #[test]
    fn an_endpoint_is_read_with_its_options() {
        let text = r#"{"NetworkID": "001c7a", "EndpointID": "c92739",
            "Interface": {"Address": "10.77.0.9/32", "AddressIPv6": "", "MacAddress": "02:42:aa:bb:cc:01"},
            "Options": {"com.docker.network.endpoint.exposedports": [{"Proto": 6, "Port": 80}],
                "com.docker.network.endpoint.macaddress": "AkKqu8wB", "tartan.app": "web",
                "com.docker.network.portmap": [
                    {"Proto": 6, "IP": "", "Port": 80, "HostIP": "", "HostPort": 8080, "HostPortEnd": 8080},
                    {"Proto": 17, "IP": "", "Port": 53, "HostIP": "::1", "HostPort": 0, "HostPortEnd": 0},
                    {"Proto": 6, "IP": "", "Port": 81, "HostIP": "", "HostPort": 90, "HostPortEnd": 99},
                    {"Proto": 1, "IP": "", "Port": 1, "HostIP": "", "HostPort": 1, "HostPortEnd": 1}]}}"#;
        let endpoint: CreateEndpoint = read(text);
        assert_eq!(endpoint.interface.address, "10.77.0.9/32".parse().ok());
        assert_eq!(endpoint.interface.address_ipv6, None);
        assert_eq!(endpoint.interface.mac_address, "02:42:aa:bb:cc:01".parse().ok());
        assert!(endpoint.options.texts().any(|option| option == ("tartan.app", "web")));
        let ranges: Vec<_> = endpoint.options.ports.iter().map(PortBinding::range).collect();
        let text = |range: PortRange| format!("{} to {} -> {}", range.first, range.last, range.first.to);
        let texts: Vec<_> = ranges.into_iter().map(|range| range.map(text)).collect();
        let expected = [
            Some("port 8080/tcp to 8080 -> 80"),
            Some("::1 port 20000/udp to 29999 -> 53"),
            Some("port 90/tcp to 99 -> 81"),
            None,
        ];
        assert_eq!(texts.iter().map(Option::as_deref).collect::<Vec<_>>(), expected);
        let bare: CreateEndpoint = read(r#"{"EndpointID": "c92739", "Interface": null, "Options": null}"#);
        assert_eq!(bare.options.texts().count() + bare.options.ports.len(), 0);
    }

    /// The answer for an interface with these addresses behind these gateways, and these routes.
    fn joined(ips: &[(&str, &str)], routes: &[(&str, &str)]) -> Value {
        let ip = |(address, gateway): &(&str, &str)| AddedIp {
            address: address.parse().unwrap(),
            gateway: gateway.parse().unwrap(),
        };
        let route =
            |(dst, gw): &(&str, &str)| AddedRoute { dst: dst.parse().unwrap(), gw: gw.parse().unwrap() };
        let (ips, routes): (Vec<_>, Vec<_>) =
            (ips.iter().map(ip).collect(), routes.iter().map(route).collect());
        serde_json::to_value(Joined::new("tdc92739f05e0d4".parse().unwrap(), &ips, &routes)).unwrap()
    }

    #[test]
    fn docker_always_learns_of_a_gateway_or_that_it_must_not_add_one() {
        let names = json!({"SrcName": "tdc92739f05e0d4", "DstPrefix": "eth"});
        let routed = [("10.244.1.2/32", "169.254.1.1"), ("fd00::2/128", "fe80::1")];
        assert_eq!(
            joined(&routed, &[("0.0.0.0/0", "169.254.1.1"), ("::/0", "fe80::1")]),
            json!({"InterfaceName": names, "Gateway": "169.254.1.1", "GatewayIPv6": "fe80::1",
                "StaticRoutes": [{"Destination": "169.254.1.1/32", "RouteType": 1},
                    {"Destination": "fe80::1/128", "RouteType": 1}]})
        );
        let bridged = [("10.244.1.2/26", "10.244.1.1")];
        assert_eq!(
            joined(&bridged, &[("0.0.0.0/0", "10.244.1.1"), ("224.0.0.0/4", "10.244.1.1")]),
            json!({"InterfaceName": names, "Gateway": "10.244.1.1",
                "StaticRoutes": [{"Destination": "224.0.0.0/4", "RouteType": 1}]})
        );
        // An internal network leads to its pools only.
        assert_eq!(
            joined(&bridged, &[("10.244.0.0/16", "10.244.1.1")]),
            json!({"InterfaceName": names, "DisableGatewayService": true, "StaticRoutes": [
                {"Destination": "10.244.0.0/16", "RouteType": 0, "NextHop": "10.244.1.1"}]})
        );
        assert_eq!(
            joined(&routed, &[("10.244.0.0/16", "169.254.1.1")]),
            json!({"InterfaceName": names, "DisableGatewayService": true, "StaticRoutes": [
                {"Destination": "169.254.1.1/32", "RouteType": 1},
                {"Destination": "10.244.0.0/16", "RouteType": 0, "NextHop": "169.254.1.1"}]})
        );
    }
}
