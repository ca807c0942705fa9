//! Docker's plugin API: dockerd's requests to a network driver and an IPAM driver, and the responses (moby,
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

/// The content type of every response.
pub const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1.1+json";
/// The name of the network driver, of the IPAM driver, and of the IPAM driver's local address space.
pub const DRIVER: &str = "tartan";
/// The name of the drivers' socket in the agent's run directory. dockerd reads its path from
/// `/usr/lib/docker/plugins/tartan.spec`.
pub const SOCKET: &str = "docker.sock";
/// Docker's configuration file, relative to the root directory.
pub const DAEMON_CONFIG: &str = "etc/docker/daemon.json";
/// A file in the agent's run directory, written when [`DAEMON_CONFIG`] is changed. If dockerd started before the file
/// was written, it needs a restart.
pub const RESTART_MARKER: &str = "docker-config-changed";
/// The prefix of the IPAM driver's method names.
const IPAM_PREFIX: &str = "IpamDriver.";
/// Docker's key for a gateway. It marks the gateway in a pool's data, and requests for a gateway address.
const GATEWAY: &str = "com.docker.network.gateway";
/// The number of digits of an endpoint ID that fit in an interface name after the prefix `td`.
const ID_DIGITS: usize = IfName::MAX - 2;
/// The first and last host port to choose from if the user publishes a port without specifying a host port.
const DYNAMIC_PORTS: [Port; 2] = [Port::new(20_000).unwrap(), Port::new(29_999).unwrap()];

/// Returns the response to a method whose response never varies, or `None` for any other method.
pub fn fixed_response(method: &str) -> Option<Value> {
    Some(match method {
        "Plugin.Activate" => json!({"Implements": ["NetworkDriver", "IpamDriver"]}),
        "NetworkDriver.GetCapabilities" => json!({"Scope": "local", "ConnectivityScope": "global"}),
        "IpamDriver.GetCapabilities" => json!({"RequiresMACAddress": false}),
        "IpamDriver.GetDefaultAddressSpaces" => {
            json!({"LocalDefaultAddressSpace": DRIVER, "GlobalDefaultAddressSpace": "tartan-global"})
        }
        "NetworkDriver.EndpointOperInfo" => json!({"Value": {}}),
        // These calls need no action. An address is released when `DeleteEndpoint` removes its interface.
        "IpamDriver.ReleaseAddress"
        | "IpamDriver.ReleasePool"
        | "NetworkDriver.Leave"
        | "NetworkDriver.DiscoverNew"
        | "NetworkDriver.DiscoverDelete" => json!({}),
        _ => return None,
    })
}

/// An error response. The user who ran `docker` sees the text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum ErrorResponse {
    /// An error from the network driver.
    #[serde(rename = "Err")]
    Network(String),
    /// An error from the IPAM driver.
    #[serde(rename = "Error")]
    Ipam(String),
}

impl ErrorResponse {
    /// Returns an error response in the format of the driver that `method` belongs to.
    pub fn new(method: &str, text: String) -> ErrorResponse {
        if method.starts_with(IPAM_PREFIX) { ErrorResponse::Ipam(text) } else { ErrorResponse::Network(text) }
    }
}

/// Returns the name that an endpoint's interface has until dockerd moves it into the container, or `None` if the ID is
/// invalid.
pub fn interface_name(endpoint_id: &str) -> Option<IfName> {
    let digits =
        endpoint_id.get(..ID_DIGITS).filter(|digits| digits.bytes().all(|b| b.is_ascii_hexdigit()))?;
    format!("td{digits}").parse().ok()
}

/// The request `IpamDriver.RequestPool`, which dockerd sends when a network is created.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RequestPool {
    /// The value of `--subnet`, or empty if it was not given.
    pub pool: String,
    /// The value of `--ip-range`, or empty if it was not given.
    #[serde(default)]
    pub sub_pool: String,
    /// The values of `--ipam-opt`.
    #[serde(default, deserialize_with = "nullable")]
    pub options: BTreeMap<String, String>,
}

/// The response to [`RequestPool`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct PoolResponse {
    #[serde(rename = "PoolID")]
    pool_id: Cidr,
    pool: Cidr,
    data: BTreeMap<&'static str, Cidr>,
}

impl PoolResponse {
    /// Returns a pool with a placeholder gateway, which stops dockerd from requesting a gateway address.
    pub fn new(pool: Cidr) -> PoolResponse {
        let data = BTreeMap::from([(GATEWAY, Cidr::everything(pool.family()))]);
        PoolResponse { pool_id: pool, pool, data }
    }
}

/// The request `IpamDriver.RequestAddress`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RequestAddress {
    #[serde(rename = "PoolID")]
    pub pool: Cidr,
    /// The address requested with `--ip`.
    #[serde(default, deserialize_with = "empty_as_none")]
    pub address: Option<IpAddr>,
    /// Options that indicate the purpose of the address.
    #[serde(default, deserialize_with = "nullable")]
    options: BTreeMap<String, String>,
}

impl RequestAddress {
    /// Returns true if the address is for a network's gateway (`--gateway`), not for a container.
    pub fn is_for_gateway(&self) -> bool {
        self.options.get("RequestAddressType").is_some_and(|kind| kind == GATEWAY)
    }
}

/// The response to [`RequestAddress`]: the address and prefix length for the container's interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct AddressResponse {
    pub address: InterfaceAddress,
}

/// The request `NetworkDriver.CreateNetwork`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CreateNetwork {
    #[serde(rename = "NetworkID", default)]
    pub network_id: String,
    #[serde(default, deserialize_with = "nullable")]
    pub options: NetworkOptions,
    #[serde(rename = "IPv4Data", default, deserialize_with = "nullable")]
    pub ipv4_data: Vec<PoolData>,
    #[serde(rename = "IPv6Data", default, deserialize_with = "nullable")]
    pub ipv6_data: Vec<PoolData>,
}

/// The options of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct NetworkOptions {
    /// The driver options given with `-o`.
    #[serde(rename = "com.docker.network.generic", default, deserialize_with = "nullable")]
    pub driver: BTreeMap<String, Value>,
    /// True if the network was created with `--internal`.
    #[serde(rename = "com.docker.network.internal", default)]
    pub is_internal: bool,
}

/// An address pool of a Docker network.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PoolData {
    /// The IPAM address space that contains the pool.
    pub address_space: String,
    pub pool: Cidr,
}

/// The request `NetworkDriver.CreateEndpoint`. No other request has all the options of a container's interface.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CreateEndpoint {
    #[serde(rename = "NetworkID", default)]
    pub network_id: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The addresses that dockerd has already assigned.
    #[serde(default, deserialize_with = "nullable")]
    pub interface: EndpointInterface,
    #[serde(default, deserialize_with = "nullable")]
    pub options: EndpointOptions,
}

/// The addresses of an endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct EndpointInterface {
    /// The IPv4 address.
    #[serde(default, deserialize_with = "empty_as_none")]
    pub address: Option<InterfaceAddress>,
    #[serde(rename = "AddressIPv6", default, deserialize_with = "empty_as_none")]
    pub address_ipv6: Option<InterfaceAddress>,
    #[serde(default, deserialize_with = "empty_as_none")]
    pub mac_address: Option<Mac>,
}

/// The options of an endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct EndpointOptions {
    /// The ports published with `-p` and `-P`.
    #[serde(rename = "com.docker.network.portmap", default, deserialize_with = "nullable")]
    pub ports: Vec<PortBinding>,
    /// True if another network is the container's gateway for IPv6 (Docker 28).
    #[serde(rename = "com.docker.network.driver.private.no_proxy_6to4", default)]
    pub is_ipv4_only: bool,
    /// The `driver-opt` values, and dockerd's remaining options.
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

impl EndpointOptions {
    /// Returns the remaining options as strings. Users can only write strings; any other value is returned as `""`.
    pub fn string_options(&self) -> impl Iterator<Item = (&str, &str)> {
        self.others.iter().map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default()))
    }
}

/// A published port of a container.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PortBinding {
    /// The IP protocol number.
    proto: u8,
    /// The container's port.
    port: Port,
    /// The host address to publish on. `None` means all addresses.
    #[serde(rename = "HostIP", default, deserialize_with = "empty_as_none")]
    host_ip: Option<IpAddr>,
    /// The host port, or 0 to let the driver choose one.
    #[serde(default)]
    host_port: u16,
    /// The last port of the range, if the user gave a range of host ports that starts at `host_port`.
    #[serde(default)]
    host_port_end: u16,
}

/// A range of candidate host ports. The first free port is forwarded to the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortRange {
    pub first: HostPort,
    pub last: Port,
}

impl PortRange {
    /// Returns true if the range has more than one port.
    pub fn has_several_ports(&self) -> bool {
        self.last > self.first.port
    }
}

impl PortBinding {
    /// Returns the candidate host ports, or `None` if the protocol has no ports.
    pub fn range(&self) -> Option<PortRange> {
        let protocol = Protocol::ALL.into_iter().find(|protocol| protocol.number() == self.proto)?;
        let [port, last] = match Port::new(self.host_port) {
            Some(port) => [port, Port::new(self.host_port_end).map_or(port, |last| last.max(port))],
            None => DYNAMIC_PORTS,
        };
        Some(PortRange { first: HostPort { protocol, port, address: self.host_ip, to: self.port }, last })
    }
}

/// The response to [`CreateEndpoint`].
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
    /// Returns a response with this MAC address. dockerd only accepts one if it has not assigned one itself.
    pub fn new(mac_address: Option<Mac>) -> CreatedEndpoint {
        CreatedEndpoint { interface: CreatedInterface { mac_address } }
    }
}

/// The request `NetworkDriver.Join`, which attaches an endpoint to a container. dockerd creates the container's network
/// namespace only after this request.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Join {
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The path that the container's network namespace will have.
    pub sandbox_key: String,
}

impl Join {
    /// Returns the sandbox ID, which all interfaces of the container share. dockerd does not send the container's ID.
    ///
    /// # Errors
    /// Fails if `sandbox_key` does not end in a valid ID.
    pub fn sandbox(&self) -> Result<ContainerId, NameError> {
        self.sandbox_key.rsplit('/').next().unwrap_or_default().parse()
    }
}

/// The response to [`Join`]: the interface that dockerd must move into the container, and its gateways and routes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct JoinResponse {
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
    /// The prefix of the interface's name inside the container. dockerd appends a number.
    dst_prefix: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct StaticRoute {
    destination: Cidr,
    /// 0 for a route via a next hop, 1 for an on-link route.
    route_type: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_hop: Option<IpAddr>,
}

impl JoinResponse {
    /// Returns the response for an interface with this name, these addresses and these routes.
    ///
    /// A default route is returned as `Gateway`, because dockerd moves the default route itself when networks are
    /// connected and disconnected. If there is no gateway, dockerd's gateway service is disabled. It would otherwise
    /// add a second interface that bypasses all policies.
    pub fn new(interface: IfName, ips: &[AddedIp], routes: &[AddedRoute]) -> JoinResponse {
        let gateway = |family: Family| {
            let default = Cidr::everything(family);
            routes.iter().find(|route| route.dst == default).map(|route| route.gw)
        };
        let (gateway, gateway_ipv6) = (gateway(Family::Ipv4), gateway(Family::Ipv6));
        let on_link = |destination: Cidr| StaticRoute { destination, route_type: 1, next_hop: None };
        // dockerd finds a route's interface by looking up the next hop, so a gateway outside the subnet needs an
        // on-link route.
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
        JoinResponse {
            interface_name: InterfaceNames { src_name: interface, dst_prefix: "eth" },
            gateway,
            gateway_ipv6,
            static_routes: to_gateway.chain(others).collect(),
            // dockerd only checks for an IPv4 gateway.
            disable_gateway_service: gateway.is_none(),
        }
    }
}

/// The request `NetworkDriver.ProgramExternalConnectivity`: the endpoint now provides its container's default route, so
/// the container's ports must be published on it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ProgramConnectivity {
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The container's options.
    #[serde(rename = "Options", default, deserialize_with = "nullable")]
    pub options: EndpointOptions,
}

/// The request `NetworkDriver.DeleteNetwork`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct DeleteNetwork {
    #[serde(rename = "NetworkID")]
    pub network_id: String,
}

/// The requests `NetworkDriver.DeleteEndpoint` and `NetworkDriver.RevokeExternalConnectivity`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct DeleteEndpoint {
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
}

/// Parses an optional value from a string. Go serializes an unset value as an empty string.
fn empty_as_none<'de, D, T>(from: D) -> Result<Option<T>, D::Error>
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
    fn interface_name_truncates_the_endpoint_id() {
        assert_eq!(interface_name(ENDPOINT).unwrap().as_str(), "tdc92739f05e0d4");
        for wrong in ["", "c92739", "c92739f05e0d ", "é92739f05e0d4"] {
            assert_eq!(interface_name(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn each_driver_has_its_own_error_key() {
        let refusal = |method| serde_json::to_value(ErrorResponse::new(method, "no".into())).unwrap();
        assert_eq!(refusal("IpamDriver.RequestPool"), json!({"Error": "no"}));
        assert_eq!(refusal("NetworkDriver.Join"), json!({"Err": "no"}));
    }

    /// The test's request has the format that Docker 20.10 sends.
    #[test]
    fn create_endpoint_is_parsed_with_its_options() {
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
        assert!(endpoint.options.string_options().any(|option| option == ("tartan.app", "web")));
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
        assert_eq!(bare.options.string_options().count() + bare.options.ports.len(), 0);
    }

    /// Returns the JSON response to `Join` for these (address, gateway) pairs and (destination, gateway) routes.
    fn joined(ips: &[(&str, &str)], routes: &[(&str, &str)]) -> Value {
        let ip = |(address, gateway): &(&str, &str)| AddedIp {
            address: address.parse().unwrap(),
            gateway: gateway.parse().unwrap(),
        };
        let route =
            |(dst, gw): &(&str, &str)| AddedRoute { dst: dst.parse().unwrap(), gw: gw.parse().unwrap() };
        let (ips, routes): (Vec<_>, Vec<_>) =
            (ips.iter().map(ip).collect(), routes.iter().map(route).collect());
        serde_json::to_value(JoinResponse::new("tdc92739f05e0d4".parse().unwrap(), &ips, &routes)).unwrap()
    }

    #[test]
    fn join_returns_a_gateway_or_disables_the_gateway_service() {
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
        // An internal network only has routes to its own pools.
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
