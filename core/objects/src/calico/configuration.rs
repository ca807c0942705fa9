//! BGPConfiguration: the cluster-wide BGP settings, or the advertisement settings of one node.

use serde::{Deserialize, Serialize};
use tartan_model::Cidr;

use super::check::{Checked, Treatment, UnsupportedKey};
use super::form::one_net;
use super::{AsNumber, CommunityValue, Resource, RestartTime};
use crate::meta::nullable;
use crate::secret::PasswordSource;
use crate::written::{Ignored, unless_empty};

/// The name of the configuration object that applies to all nodes.
pub const GLOBAL: &str = "default";
/// The name prefix of a per-node configuration. The node's name follows it.
pub const NODE_PREFIX: &str = "node.";

pub type BgpConfiguration = Resource<BgpConfigurationKind, BgpConfigurationSpec>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BgpConfigurationKind {
    #[serde(rename = "BGPConfiguration")]
    BgpConfiguration,
}

/// The `spec` of a BGPConfiguration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct BgpConfigurationSpec {
    /// Whether every node peers with every other node (a full mesh). Default: true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_to_node_mesh_enabled: Option<bool>,
    /// The default AS number, for nodes that do not set their own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub as_number: Option<AsNumber>,
    /// The ranges of Services' cluster IPs to advertise.
    #[serde(
        rename = "serviceClusterIPs",
        deserialize_with = "nullable",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub service_cluster_ips: Vec<ServiceRange>,
    /// The ranges of Services' external IPs to advertise.
    #[serde(
        rename = "serviceExternalIPs",
        deserialize_with = "nullable",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub service_external_ips: Vec<ServiceRange>,
    /// The ranges of LoadBalancer addresses to advertise.
    #[serde(
        rename = "serviceLoadBalancerIPs",
        deserialize_with = "nullable",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub service_load_balancer_ips: Vec<ServiceRange>,
    /// `Disabled` makes nodes advertise each LoadBalancer address instead of the ranges in `serviceLoadBalancerIPs`.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Aggregation::is_enabled")]
    pub service_load_balancer_aggregation: Aggregation,
    /// Named BGP communities, which `prefix_advertisements` can refer to.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub communities: Vec<NamedCommunity>,
    /// The communities to attach to advertised prefixes.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub prefix_advertisements: Vec<PrefixAdvertisement>,
    /// The password for BGP sessions between nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_mesh_password: Option<PasswordSource>,
    /// How long nodes keep another node's routes while its agent restarts.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub node_mesh_max_restart_time: Option<RestartTime>,
    #[serde(skip_serializing)]
    log_severity_screen: Ignored,
    #[serde(skip_serializing)]
    listen_port: Ignored,
    #[serde(skip_serializing)]
    bind_mode: Ignored,
    #[serde(skip_serializing)]
    ignored_interfaces: Ignored,
    #[serde(skip_serializing)]
    program_cluster_routes: Ignored,
    #[serde(rename = "localWorkloadPeeringIPV4", skip_serializing)]
    local_workload_peering_ipv4: Ignored,
    #[serde(rename = "localWorkloadPeeringIPV6", skip_serializing)]
    local_workload_peering_ipv6: Ignored,
    #[serde(skip_serializing)]
    ipv4_normal_route_priority: Ignored,
    #[serde(skip_serializing)]
    ipv6_normal_route_priority: Ignored,
}

/// A range of Service addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceRange {
    /// The range, or a single address.
    #[serde(deserialize_with = "one_net")]
    pub cidr: Cidr,
}

/// Whether nodes advertise LoadBalancer addresses as whole ranges or individually.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Aggregation {
    /// Nodes advertise the configured ranges.
    #[default]
    Enabled,
    /// Nodes advertise a host route for each Service.
    Disabled,
}

impl Aggregation {
    pub fn is_enabled(&self) -> bool {
        *self == Aggregation::Enabled
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamedCommunity {
    pub name: String,
    pub value: CommunityValue,
}

/// The communities to attach to advertised routes that lie within a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PrefixAdvertisement {
    #[serde(deserialize_with = "one_net")]
    pub cidr: Cidr,
    /// The communities, by name or value.
    #[serde(default, deserialize_with = "nullable")]
    pub communities: Vec<String>,
}

impl BgpConfigurationSpec {
    /// Returns all configured Service ranges: cluster IPs, external IPs and LoadBalancer addresses.
    pub fn service_ranges(&self) -> impl Iterator<Item = Cidr> {
        let ranges = [&self.service_cluster_ips, &self.service_external_ips, &self.service_load_balancer_ips];
        ranges.into_iter().flatten().map(|range| range.cidr)
    }

    /// Returns the communities to attach when `prefix` is advertised.
    pub fn communities_of(&self, prefix: &Cidr) -> impl Iterator<Item = CommunityValue> {
        let covering = self.prefix_advertisements.iter().filter(move |of| of.cidr.covers(prefix));
        covering.flat_map(|of| &of.communities).filter_map(move |community| self.community(community))
    }

    /// Returns the community with this value or name.
    fn community(&self, text: &str) -> Option<CommunityValue> {
        let named = || self.communities.iter().find(|community| community.name == text);
        text.parse().ok().or_else(|| Some(named()?.value))
    }

    fn wrong_community(&self) -> Option<String> {
        let mut texts = self.prefix_advertisements.iter().flat_map(|of| &of.communities);
        let wrong = texts.find(|text| self.community(text).is_none())?;
        Some(format!("{wrong:?} is neither a community nor the name of one in spec.communities"))
    }

    /// Returns the first key that is set and is only valid in the cluster-wide configuration.
    fn global_key(&self) -> Option<&'static str> {
        let keys = [
            ("asNumber", self.as_number.is_some()),
            ("nodeToNodeMeshEnabled", self.node_to_node_mesh_enabled.is_some()),
            ("nodeMeshPassword", self.node_mesh_password.is_some()),
            ("nodeMeshMaxRestartTime", self.node_mesh_max_restart_time.is_some()),
            ("serviceClusterIPs", !self.service_cluster_ips.is_empty()),
            ("serviceExternalIPs", !self.service_external_ips.is_empty()),
            ("serviceLoadBalancerIPs", !self.service_load_balancer_ips.is_empty()),
        ];
        keys.into_iter().find(|(_, is_there)| *is_there).map(|(key, _)| key)
    }
}

impl Checked for BgpConfiguration {
    const UNSUPPORTED: &'static [UnsupportedKey] = &[
        UnsupportedKey {
            key: "logSeverityScreen",
            supported_values: &["\"Info\""],
            treatment: Treatment::Ignored,
            advice: "set `log` in tartand.toml",
        },
        UnsupportedKey {
            key: "listenPort",
            supported_values: &["179"],
            treatment: Treatment::Ignored,
            advice: "nodes listen on port 179; configure your routers to connect to that port, or to accept \
             connections from nodes",
        },
        UnsupportedKey {
            key: "localWorkloadPeeringIPV4",
            supported_values: &["\"\""],
            treatment: Treatment::Ignored,
            advice: "nodes do not speak BGP with pods",
        },
        UnsupportedKey {
            key: "localWorkloadPeeringIPV6",
            supported_values: &["\"\""],
            treatment: Treatment::Ignored,
            advice: "nodes do not speak BGP with pods",
        },
    ];

    fn mistake(&self) -> Option<(&'static str, String)> {
        let name = self.metadata.name.as_str();
        if name != GLOBAL && !name.starts_with(NODE_PREFIX) {
            let reason =
                format!("the name {name:?} has no effect: use default, or node.NAME for a single node");
            return Some(("name", reason));
        }
        if let Some(key) = self.spec.global_key().filter(|_| name != GLOBAL) {
            let reason = match key {
                "asNumber" => "set the AS number of a single node in spec.bgp of its Node",
                _ => "only the BGPConfiguration with the name default may have this key",
            };
            return Some((key, reason.into()));
        }
        self.spec.wrong_community().map(|reason| ("prefixAdvertisements", reason))
    }
}
