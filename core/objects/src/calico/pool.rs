//! IPPool: a range that pods get addresses from, and how packets get there.

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, Path, Pool, PoolAccess, PoolError};

use super::check::{Checked, Mistake, Treatment, Unserved};
use super::{ObjectSelector, Resource};
use crate::meta::nullable;
use crate::network::Preset;
use crate::written::unless_empty;

/// An IPPool.
pub type IpPool = Resource<IpPoolKind, IpPoolSpec>;

/// The one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpPoolKind {
    /// A range that pods get addresses from.
    #[serde(rename = "IPPool")]
    IpPool,
}

/// A range that pods get addresses from, and how packets get there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct IpPoolSpec {
    /// The range.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub cidr: Option<Cidr>,
    /// The prefix length of a block; 26 or 122 unless given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block_size: Option<u8>,
    /// When packets between nodes go through VXLAN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vxlan_mode: Option<TunnelMode>,
    /// When they go through IP in IP; Tartan uses VXLAN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ipip_mode: Option<TunnelMode>,
    /// Whether traffic that leaves the cluster takes the node's address.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "std::ops::Not::not")]
    pub nat_outgoing: bool,
    /// Whether no pod or Service gets an address from it any more. Traffic to its range is not masqueraded.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "std::ops::Not::not")]
    pub disabled: bool,
    /// Whether nodes do not announce its blocks to routers outside.
    #[serde(
        rename = "disableBGPExport",
        deserialize_with = "nullable",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub disable_bgp_export: bool,
    /// The nodes that get blocks of it; all unless given.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<ObjectSelector>,
    /// The namespaces whose pods get addresses from it; all unless given.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub namespace_selector: Option<ObjectSelector>,
    /// What its addresses are for; also pods unless given.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub allowed_uses: Vec<AllowedUse>,
    /// Whether pods get addresses from it that ask for none; they do unless given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub assignment_mode: Option<AssignmentMode>,
}

/// When packets between nodes go through a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TunnelMode {
    /// Never.
    Never,
    /// Where a router is between the nodes.
    CrossSubnet,
    /// Always.
    Always,
}

/// What addresses are for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllowedUse {
    /// Pods.
    Workload,
    /// The nodes' own tunnel devices.
    Tunnel,
    /// Services.
    LoadBalancer,
}

/// Which pods get addresses from a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AssignmentMode {
    /// All.
    Automatic,
    /// Those that ask for it, or for one of its addresses.
    Manual,
}

impl IpPoolSpec {
    /// Returns the range, cut into blocks; None if it cannot be.
    pub fn pool(&self) -> Option<Pool> {
        self.cut(self.cidr?).ok()
    }

    /// Whether its addresses are for pods.
    pub fn is_for_pods(&self) -> bool {
        self.allowed_uses.is_empty() || self.allowed_uses.contains(&AllowedUse::Workload)
    }

    /// Returns its range if Services of type LoadBalancer can have addresses from it.
    pub fn load_balancer_range(&self) -> Option<Cidr> {
        self.cidr.filter(|_| self.allowed_uses.contains(&AllowedUse::LoadBalancer) && !self.is_for_pods())
    }

    /// Returns which pods get addresses from it on a node that is selected, or is not.
    pub fn access(&self, is_selected: bool) -> PoolAccess {
        let is_manual = self.assignment_mode == Some(AssignmentMode::Manual);
        match &self.namespace_selector {
            _ if self.disabled => PoolAccess::Nobody,
            _ if is_manual || !is_selected => PoolAccess::Asking,
            Some(selector) if selector.as_str() != "all()" => PoolAccess::Selected,
            _ => PoolAccess::All,
        }
    }

    /// Returns the paths to its pods on other nodes, best first; None if the object does not say.
    pub fn paths(&self) -> Option<Vec<Path>> {
        Some(match self.tunnel_mode()? {
            TunnelMode::Never => vec![Path::Direct],
            TunnelMode::CrossSubnet => vec![Path::Direct, Path::Vxlan],
            TunnelMode::Always => vec![Path::Vxlan],
        })
    }

    /// Returns when packets go through a tunnel, whichever it is called after.
    pub fn tunnel_mode(&self) -> Option<TunnelMode> {
        [self.vxlan_mode, self.ipip_mode].into_iter().flatten().max()
    }

    fn cut(&self, cidr: Cidr) -> Result<Pool, PoolError> {
        let block_size = self.block_size.or(Preset::Calico.block_size(cidr.family()));
        Pool::routed(cidr, block_size.unwrap_or(cidr.length()))?.usable()
    }
}

impl IpPool {
    /// Returns why `apply` would reject this pool, which a store may hold all the same.
    pub fn hazard(&self) -> Option<String> {
        self.not_in_files().map(|(_, reason)| reason)
    }
}

impl Checked for IpPool {
    const UNSERVED: &'static [Unserved] = &[
        Unserved {
            key: "ipipMode",
            usual: &["\"Never\""],
            treatment: Treatment::Replaced,
            advice: "nodes use VXLAN instead, which needs UDP port 8472 (or spec.vxlan.port, if set) between them and 30 more bytes per packet",
        },
        Unserved {
            key: "allowedUses",
            usual: &[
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

    fn not_in_files(&self) -> Mistake {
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
        let has_tunnel = |mode: Option<TunnelMode>| mode.is_some_and(|mode| mode != TunnelMode::Never);
        if has_tunnel(spec.vxlan_mode) && has_tunnel(spec.ipip_mode) {
            return Some(("ipipMode", "set either vxlanMode or ipipMode, not both".into()));
        }
        // No node takes a block from such a pool, so any range is valid.
        if spec.disabled || !spec.is_for_pods() {
            return None;
        }
        let error = spec.cut(cidr).err()?;
        let is_of_size = matches!(error, PoolError::BlockSize { .. }) && spec.block_size.is_some();
        Some((if is_of_size { "blockSize" } else { "cidr" }, error.to_string()))
    }
}
