//! IPPool: an address range for pods, with its encapsulation and NAT settings.

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, IfName, Path, Pool, PoolAccess, PoolError};

use super::check::{Checked, Mistake, Treatment, UnsupportedKey};
use super::{ObjectSelector, Resource};
use crate::meta::nullable;
use crate::network::Preset;
use crate::written::unless_empty;

pub type IpPool = Resource<IpPoolKind, IpPoolSpec>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpPoolKind {
    #[serde(rename = "IPPool")]
    IpPool,
}

/// The `spec` of an IPPool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct IpPoolSpec {
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub cidr: Option<Cidr>,
    /// The prefix length of the pool's blocks. Default: 26 for IPv4, 122 for IPv6.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block_size: Option<u8>,
    /// When traffic between nodes is encapsulated in VXLAN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vxlan_mode: Option<TunnelMode>,
    /// When Calico would encapsulate traffic in IP-in-IP. Tartan uses VXLAN instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ipip_mode: Option<TunnelMode>,
    /// True if traffic that leaves the cluster is masqueraded to the node's address.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "std::ops::Not::not")]
    pub nat_outgoing: bool,
    /// True if the pool assigns no new addresses to pods or Services. Traffic to its range is still not masqueraded.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "std::ops::Not::not")]
    pub disabled: bool,
    /// True if nodes do not advertise the pool's blocks to external routers.
    #[serde(
        rename = "disableBGPExport",
        deserialize_with = "nullable",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub disable_bgp_export: bool,
    /// The nodes that get blocks from the pool. Default: all nodes.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<ObjectSelector>,
    /// The namespaces whose pods get addresses from the pool. Default: all namespaces.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub namespace_selector: Option<ObjectSelector>,
    /// The allowed uses of the pool's addresses. If the list is empty, pods can use the pool.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub allowed_uses: Vec<AllowedUse>,
    /// Whether pods get addresses from the pool without requesting it. Default: `Automatic`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub assignment_mode: Option<AssignmentMode>,
}

/// When traffic between nodes is encapsulated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TunnelMode {
    Never,
    /// Only if the nodes are in different subnets.
    CrossSubnet,
    Always,
}

/// A purpose for which a pool's addresses can be assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllowedUse {
    /// Addresses of pods.
    Workload,
    /// Addresses of the nodes' own tunnel devices.
    Tunnel,
    /// Addresses of LoadBalancer Services.
    LoadBalancer,
}

/// Which pods get addresses from a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AssignmentMode {
    /// Any pod.
    Automatic,
    /// Only pods that request the pool or one of its addresses.
    Manual,
}

impl IpPoolSpec {
    /// Returns the range with its block size, or `None` if the range is missing or the two do not form a valid pool.
    pub fn pool(&self) -> Option<Pool> {
        self.to_pool(self.cidr?).ok()
    }

    /// Returns true if pods can get addresses from the pool.
    pub fn is_for_pods(&self) -> bool {
        self.allowed_uses.is_empty() || self.allowed_uses.contains(&AllowedUse::Workload)
    }

    /// Returns the pool's range if LoadBalancer Services can get addresses from it.
    pub fn load_balancer_range(&self) -> Option<Cidr> {
        self.cidr.filter(|_| self.allowed_uses.contains(&AllowedUse::LoadBalancer) && !self.is_for_pods())
    }

    /// Returns which pods on a node get addresses from the pool. `is_selected` is true if `nodeSelector` matches that
    /// node.
    pub fn access(&self, is_selected: bool) -> PoolAccess {
        let is_manual = self.assignment_mode == Some(AssignmentMode::Manual);
        match &self.namespace_selector {
            _ if self.disabled => PoolAccess::Nobody,
            _ if is_manual || !is_selected => PoolAccess::Asking,
            Some(selector) if selector.as_str() != "all()" => PoolAccess::Selected,
            _ => PoolAccess::All,
        }
    }

    /// Returns the paths to the pool's pods on other nodes in order of preference, or `None` if no tunnel mode is set.
    pub fn paths(&self) -> Option<Vec<Path>> {
        Some(match self.tunnel_mode()? {
            TunnelMode::Never => vec![Path::Direct],
            TunnelMode::CrossSubnet => vec![Path::Direct, Path::Vxlan],
            TunnelMode::Always => vec![Path::Vxlan],
        })
    }

    /// Returns the effective tunnel mode: `vxlanMode` or `ipipMode`, whichever encapsulates more traffic.
    pub fn tunnel_mode(&self) -> Option<TunnelMode> {
        [self.vxlan_mode, self.ipip_mode].into_iter().flatten().max()
    }

    fn to_pool(&self, cidr: Cidr) -> Result<Pool, PoolError> {
        let block_size = self.block_size.or(Preset::Calico.block_size(cidr.family()));
        Pool::routed(cidr, block_size.unwrap_or(cidr.length()))?.usable()
    }
}

/// An IPPool for load balancers, with the annotations that decide where its addresses are announced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadBalancerPool {
    pub range: Cidr,
    /// The interfaces for ARP and NDP. With `None`, the subnets decide.
    pub interfaces: Option<Vec<IfName>>,
    /// The announcing nodes. `None` selects all.
    pub nodes: Option<ObjectSelector>,
}

impl IpPool {
    /// Returns the pool if LoadBalancer Services can get addresses from it.
    pub fn for_load_balancers(&self) -> Option<LoadBalancerPool> {
        self.with_announcement(self.spec.load_balancer_range()?).ok()
    }

    fn with_announcement(&self, range: Cidr) -> Result<LoadBalancerPool, String> {
        let annotations = &self.metadata.annotations;
        let mut pool = LoadBalancerPool { range, interfaces: None, nodes: None };
        if let Some(list) = &annotations.announce_on {
            let names = list.split(',').map(str::trim).filter(|name| *name != "none");
            let names: Result<Vec<IfName>, _> = names.map(str::parse).collect();
            pool.interfaces = Some(names.map_err(|error| format!("tartan.dev/announce-on: {error}"))?);
        }
        if let Some(selector) = &annotations.announce_from {
            pool.nodes =
                Some(selector.parse().map_err(|error| format!("tartan.dev/announce-from: {error}"))?);
        }
        Ok(pool)
    }

    /// Returns the reason why `tartan apply` would reject this pool, if any. A store may still contain such a pool.
    pub fn rejection_reason(&self) -> Option<String> {
        self.mistake_in_file().map(|(_, reason)| reason)
    }
}

impl Checked for IpPool {
    const UNSUPPORTED: &'static [UnsupportedKey] = &[
        UnsupportedKey {
            key: "ipipMode",
            supported_values: &["\"Never\""],
            treatment: Treatment::Replaced,
            advice: "nodes use VXLAN instead, which needs UDP port 8472 (or spec.vxlan.port, if set) between them and 30 more bytes per packet",
        },
        UnsupportedKey {
            key: "allowedUses",
            supported_values: &[
                "[]",
                "[\"Workload\"]",
                "[\"Workload\",\"Tunnel\"]",
                "[\"Tunnel\",\"Workload\"]",
                "[\"LoadBalancer\"]",
            ],
            treatment: Treatment::Replaced,
            advice: "nodes take their tunnel addresses from the pools that allow Workload, and those pools give no addresses to Services",
        },
    ];

    fn mistake_in_file(&self) -> Mistake {
        let uses = &self.spec.allowed_uses;
        let is_mixed =
            uses.contains(&AllowedUse::LoadBalancer) && uses.iter().any(|it| *it != AllowedUse::LoadBalancer);
        let reason = "a pool for LoadBalancer addresses cannot have other uses; create a separate pool";
        is_mixed.then(|| ("allowedUses", reason.into()))
    }

    fn mistake(&self) -> Mistake {
        let spec = &self.spec;
        let Some(cidr) = spec.cidr else {
            return Some(("name", "the pool has no address range: set cidr".into()));
        };
        if let Err(reason) = self.with_announcement(cidr) {
            return Some(("annotations", reason));
        }
        let has_tunnel = |mode: Option<TunnelMode>| mode.is_some_and(|mode| mode != TunnelMode::Never);
        if has_tunnel(spec.vxlan_mode) && has_tunnel(spec.ipip_mode) {
            return Some(("ipipMode", "set either vxlanMode or ipipMode, not both".into()));
        }
        // Nodes take no blocks from a pool that is disabled or not for pods, so any range is valid.
        if spec.disabled || !spec.is_for_pods() {
            return None;
        }
        let error = spec.to_pool(cidr).err()?;
        let is_of_size = matches!(error, PoolError::BlockSize { .. }) && spec.block_size.is_some();
        Some((if is_of_size { "blockSize" } else { "cidr" }, error.to_string()))
    }
}
