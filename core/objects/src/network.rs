//! ClusterNetwork: the object that configures a pod network for all nodes.

mod defaults;
mod fast_path;
mod metadata;
mod preset;
mod separate;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tartan_model::{
    AddressError, Attachment, Authentication, Cidr, Encryption, Family, Mtu, NetworkName, NotServed, Path,
    Pool, PoolAccess, Port, Vni,
};
use thiserror::Error;

pub use crate::bgp::{Bgp, BgpRole, BgpRouter, MAX_BGP_PEERS};
use crate::calico::{Checked, ObjectSelector};
use crate::written::Ignored;
use defaults::Defaults;
pub use defaults::StoreKind;
pub use fast_path::FastPath;
pub use metadata::Metadata;
pub use preset::Preset;
pub use separate::{SeparateSettings, TransportSettings};
pub use settings::Settings;

/// The API version of the objects that Tartan defines.
pub const API_VERSION: &str = "tartan.dev/v1alpha1";
/// The annotation with which the user confirms a change that agents have held back. Its value is the object's
/// `metadata.generation`.
pub const CONFIRM: &str = "tartan.dev/confirm";
/// The annotation with the values that earlier manifests have set and the current one omits, as a `spec` in JSON.
pub const OMITTED_SETTINGS: &str = "tartan.dev/omitted-settings";
/// The default VXLAN port. The Linux kernel and flannel use this port instead of IANA's 4789.
pub const VXLAN_PORT: u16 = 8472;
/// The default of `lookupGraceSeconds`.
pub const LOOKUP_GRACE_SECONDS: u32 = 600;
/// Maximum number of pools in a network.
pub const MAX_POOLS: usize = 64;
/// Maximum number of ranges in `masqueradeExempt`.
pub const MAX_EXEMPT: usize = 64;

/// A ClusterNetwork as the user wrote it. Every key in `spec` is optional, and overrides the preset's default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", from = "WrittenNetwork")]
pub struct ClusterNetwork {
    pub api_version: ApiVersion,
    pub kind: Kind,
    pub metadata: Metadata,
    pub spec: Spec,
}

/// A ClusterNetwork in a file, which may be the output of `kubectl get -o yaml`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WrittenNetwork {
    api_version: ApiVersion,
    kind: Kind,
    metadata: Metadata,
    #[serde(default)]
    spec: Spec,
    #[serde(default, rename = "status")]
    _status: Ignored,
}

impl From<WrittenNetwork> for ClusterNetwork {
    fn from(WrittenNetwork { api_version, kind, metadata, spec, .. }: WrittenNetwork) -> ClusterNetwork {
        ClusterNetwork { api_version, kind, metadata, spec }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApiVersion {
    #[serde(rename = "tartan.dev/v1alpha1")]
    V1alpha1,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    ClusterNetwork,
}

impl Checked for ClusterNetwork {}

/// The settings of a ClusterNetwork. Tables in docs/reference/objects.md are generated from the doc comments of these
/// fields and of nested fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Spec {
    /// `flannel`, `canal`, `calico` or `weave` (docs/guides/mesh.md): sets the defaults of the other keys. Default:
    /// `flannel`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preset: Option<Preset>,
    /// 1 to 64 address ranges for pods (docs/guides/pools-and-networks.md); ignored if IPPools exist. The
    /// store `gossip` does not support `firstBlock`, `lastBlock` or `reservations`.
    /// Default: `10.244.0.0/16`; `weave`: `10.32.0.0/12`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pools: Option<Vec<Pool>>,
    /// The source of direct routes: `overlay` (node records in the store) or `bgp` (BGP sessions).
    /// Default: `overlay`; `calico`: `bgp`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fabric: Option<Fabric>,
    /// `direct`, `vxlan`, `wireguard`, `sleeve` and `relay`, in order of preference (docs/guides/paths.md).
    /// Default: `[vxlan]`; `calico`: `[direct]`; `weave`: `[vxlan, sleeve, relay]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paths: Option<Vec<Path>>,
    /// `bridge`: pods are ports of a bridge. With the preset `weave` the bridges of all nodes form one layer 2
    /// segment; only one network can do this. `routed`: each pod has a /32 and /128, with the host as its gateway.
    /// Default: `flannel`, `weave`: `bridge`, else `routed`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attachment: Option<Attachment>,
    /// The VXLAN network identifier, port and driver. Default: `{vni: 1, port: 8472, driver: kernel}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vxlan: Option<Vxlan>,
    /// BGP settings, for the fabric `bgp` (docs/guides/bgp.md). Default: `{asNumber: 64512, bfd: true}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bgp: Option<Bgp>,
    /// Whether traffic that leaves the cluster is masqueraded to the node's address (docs/guides/egress.md). Default:
    /// `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub masquerade: Option<bool>,
    /// Up to 64 ranges outside the cluster to which traffic is not masqueraded, and which can connect to pods directly. Default:
    /// none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub masquerade_exempt: Option<Vec<Cidr>>,
    /// The pods' MTU in bytes, or `auto`: the uplink's MTU minus the encapsulation overhead. Default: `auto`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<MtuChoice>,
    /// Whether network policies are enforced. Default: `true`; `flannel`: once a policy exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<bool>,
    /// `policy` or `allow`: whether egress policies apply to traffic from pods to their own node
    /// (docs/guides/network-policy.md#pods-and-their-own-node). Default: `policy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress_to_node: Option<EgressToNode>,
    /// `off`, `preferred` or `required`: whether packets between nodes are encrypted (docs/guides/encryption.md). The
    /// strictest value of all networks applies. Default: `off`; `weave`: `required`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// `nodeKeys` or `password`: how nodes prove their identity for encryption (docs/guides/encryption.md). It applies to all
    /// networks, and `password` takes precedence. Default: `password`. In etcd and with the Kubernetes manifest,
    /// the first network gets `nodeKeys` unless a password is configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authentication: Option<Authentication>,
    /// Whether encrypted traffic tries WireGuard before the sleeve, although `paths` does not list it. Needs node keys.
    /// Default: `true` with `authentication: nodeKeys`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wireguard_fallback: Option<bool>,
    /// Whether policies can match HTTP requests and certificates, which pod proxies check with the agent
    /// (docs/guides/service-mesh.md). Needs network policy. Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_mesh: Option<bool>,
    /// `auto` or `off`: whether nodes forward established flows through a cache in BPF (docs/guides/fast-path.md).
    /// Default: `auto`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fast_path: Option<FastPath>,
    /// Whether nodes record their pods' connections for `tartan flows` and `tartan ui` (docs/guides/flow-log.md).
    /// Default: `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flow_log: Option<bool>,
    /// `uplink` or `block`: whether a node connects to pods on the path `direct` from its uplink address, or from its
    /// address in the pod network (docs/guides/bgp.md#source-address-of-nodes). Default: `block`; `calico`: `uplink`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_source_address: Option<NodeSourceAddress>,
    /// Whether Tartan implements Services, in place of kube-proxy (docs/guides/services.md). Default: `true`; in
    /// Kubernetes: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub services: Option<bool>,
    /// The ranges from which Services get their addresses outside Kubernetes. Default: 10.243.0.0/16, unless a pool
    /// overlaps it, and fd74:6172:7461:5e::/112.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_ranges: Option<Vec<Cidr>>,
    /// The DNS servers whose answers are trusted for policy rules with DNS names. List the addresses that pods query.
    /// Default: in Kubernetes, the DNS Service and NodeLocal DNSCache; elsewhere, Tartan's and the host's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trusted_resolvers: Option<Vec<IpAddr>>,
    /// How long a policy rule with a DNS name still allows an address after the TTL of its DNS answer has passed. Default: 600.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lookup_grace_seconds: Option<u32>,
    /// Whether a pod's connections to an address restart `lookupGraceSeconds` for that address
    /// (docs/guides/dns-names.md#how-long-an-address-is-allowed).
    /// Default: `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lookup_renewal: Option<bool>,
    /// Has no effect. `tartan apply` accepts only the default. Default: `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub announce_on_all_interfaces: Option<bool>,
    /// Has no effect. `tartan apply` accepts only the default. Default: `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub docker_user_rules: Option<bool>,
    /// Whether Kubernetes nodes claim blocks anywhere in the pools, as Calico does, instead of using their `podCIDRs`. Only then
    /// can they share a pool with Calico's nodes. Default: `false`.
    #[serde(rename = "ignorePodCIDRs", skip_serializing_if = "Option::is_none")]
    pub ignore_pod_cidrs: Option<bool>,
    /// Has no effect. `tartan apply` accepts only the default. Default: `both`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_policy_types: Option<MissingPolicyTypes>,
}

/// The values of `missingPolicyTypes` in files and stored networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum MissingPolicyTypes {
    Both,
    FromRules,
}

/// The source address of a node's own connections to pods on the path `direct`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeSourceAddress {
    /// The node's address in the pod network, as on all other paths.
    Block,
    /// The node's address on the underlay.
    Uplink,
}

/// Whether egress policies apply to traffic from a pod to its own node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EgressToNode {
    /// Egress policies apply, as for any other destination.
    Policy,
    /// All traffic to the pod's own node is allowed.
    Allow,
}

/// How nodes reach each other's pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", try_from = "String")]
pub enum Fabric {
    /// Through tunnels, or through direct routes that each node derives from the other nodes' records in the store.
    Overlay,
    /// Through routes that nodes exchange over BGP, with each other and with external routers.
    Bgp,
}

impl TryFrom<String> for Fabric {
    type Error = NotServed;
    fn try_from(word: String) -> Result<Self, NotServed> {
        match word.as_str() {
            "overlay" => Ok(Fabric::Overlay),
            "bgp" => Ok(Fabric::Bgp),
            _ => Err(NotServed::new("fabric", &word, "overlay or bgp")),
        }
    }
}

/// The VXLAN settings of a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Vxlan {
    /// The network identifier, 1 to 16777215. Each network needs its own. Default: 1.
    #[serde(default = "Vxlan::default_vni")]
    pub vni: Vni,
    /// The UDP port. Networks with different drivers need different ports. Default: 8472.
    #[serde(default = "Vxlan::default_port")]
    pub port: Port,
    /// `kernel` or `openvswitch`. The latter needs a layer 2 network that spans nodes, and the `openvswitch` kernel
    /// module. Default: `kernel`.
    #[serde(default, skip_serializing_if = "VxlanDriver::is_kernel")]
    pub driver: VxlanDriver,
}

/// The implementation of VXLAN encapsulation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VxlanDriver {
    /// A VXLAN device of the kernel.
    #[default]
    Kernel,
    /// A datapath of the kernel module `openvswitch`.
    Openvswitch,
}

impl VxlanDriver {
    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde hands over a reference")]
    fn is_kernel(&self) -> bool {
        *self == VxlanDriver::Kernel
    }
}

impl Vxlan {
    fn default_vni() -> Vni {
        Vni::ONE
    }

    fn default_port() -> Port {
        const { Port::new(VXLAN_PORT).unwrap() }
    }
}

impl Default for Vxlan {
    fn default() -> Self {
        Vxlan { vni: Self::default_vni(), port: Self::default_port(), driver: VxlanDriver::default() }
    }
}

/// The configured MTU of pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "MtuText", into = "MtuText")]
pub enum MtuChoice {
    /// The underlay's MTU minus the encapsulation overhead. Follows changes of the underlay's MTU.
    Auto,
    /// A fixed MTU.
    Bytes(Mtu),
}

#[derive(Serialize, Deserialize)]
#[serde(untagged, expecting = "expected `auto` or a number of bytes")]
enum MtuText {
    Bytes(u32),
    Word(String),
}

#[derive(Debug, Error)]
enum MtuError {
    #[error(transparent)]
    Bytes(#[from] AddressError),
    #[error("expected `auto` or a number of bytes")]
    Word,
}

impl TryFrom<MtuText> for MtuChoice {
    type Error = MtuError;
    fn try_from(text: MtuText) -> Result<Self, MtuError> {
        match text {
            MtuText::Bytes(bytes) => Ok(MtuChoice::Bytes(bytes.try_into()?)),
            MtuText::Word(word) if word == "auto" => Ok(MtuChoice::Auto),
            MtuText::Word(_) => Err(MtuError::Word),
        }
    }
}

impl From<MtuChoice> for MtuText {
    fn from(choice: MtuChoice) -> MtuText {
        match choice {
            MtuChoice::Auto => MtuText::Word("auto".into()),
            MtuChoice::Bytes(mtu) => MtuText::Bytes(mtu.into()),
        }
    }
}

/// A ClusterNetwork with all defaults filled in. It has passed every check that needs no cluster state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    pub name: NetworkName,
    /// The preset that supplied the defaults.
    pub preset: Preset,
    /// The address ranges for pods, which do not overlap.
    pub pools: Vec<Pool>,
    /// Per-pool settings from IPPools, by the pool's range.
    pub pool_options: BTreeMap<Cidr, PoolOptions>,
    pub fabric: Fabric,
    /// The allowed paths between nodes, in order of preference. Never empty.
    pub paths: Vec<Path>,
    /// Whether new pods are bridged or routed.
    pub attachment: Attachment,
    pub vxlan: Vxlan,
    /// The BGP settings, or `None` unless the fabric is `bgp`.
    pub bgp: Option<Bgp>,
    /// True if pod traffic that leaves the cluster is masqueraded to the node's address.
    pub masquerade: bool,
    /// Destinations to which traffic is not masqueraded.
    pub masquerade_exempt: Vec<Cidr>,
    /// The pods' MTU.
    pub mtu: MtuChoice,
    /// True if network policies are enforced for the network's pods.
    pub policy: bool,
    /// True if the agent sets `policy` while any policy exists. Until then, the network's traffic passes no policy table.
    pub policy_on_demand: bool,
    /// Whether egress policies apply to traffic from pods to their own node.
    pub egress_to_node: EgressToNode,
    /// Whether traffic between nodes is encrypted.
    pub encryption: Encryption,
    /// How nodes prove their identity. `None` leaves the choice to the other networks.
    pub authentication: Option<Authentication>,
    /// True if encrypted traffic may take WireGuard before the sleeve, although the user has not listed that path.
    pub wireguard_fallback: bool,
    /// True if policies may match HTTP requests, which pods' proxies check with the agent. Requires `policy`.
    pub service_mesh: bool,
    /// True if Tartan implements Services.
    pub services: bool,
    /// The configured ranges for the addresses of Services.
    pub service_ranges: Vec<Cidr>,
    /// The configured DNS servers whose answers are trusted for policy rules with DNS names. Empty for the default.
    pub trusted_resolvers: Vec<IpAddr>,
    /// How long a rule by name allows an address after its TTL.
    pub lookup_grace_seconds: u32,
    /// True if a pod's connections to an address restart the grace period.
    pub lookup_renewal: bool,
    /// True if nodes claim blocks although Kubernetes assigns `podCIDRs`.
    pub ignore_pod_cidrs: bool,
    /// Whether nodes may forward established flows through the BPF flow cache.
    pub fast_path: FastPath,
    /// True if nodes record the pods' connections in the flow log.
    pub flow_log: bool,
    /// The source address of nodes' own connections to pods on the path `direct`.
    pub node_source_address: NodeSourceAddress,
}

/// Settings that apply to a single pool of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolOptions {
    /// The paths to the pool's pods on other nodes, in order of preference. Never empty.
    pub paths: Vec<Path>,
    /// True if pod traffic that leaves the cluster is masqueraded to the node's address.
    pub masquerade: bool,
    /// True if routes to the pool's pods are advertised to external BGP routers.
    pub is_exported: bool,
    /// The namespaces whose pods get addresses from the pool. `None` selects all namespaces.
    pub namespaces: Option<ObjectSelector>,
}

/// The reason why a ClusterNetwork is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum NetworkError {
    #[error("spec.pools: {first} and {second} overlap; use separate ranges")]
    Overlap { first: Cidr, second: Cidr },
    #[error("spec.pools: {0} pools; expected at least one and at most {MAX_POOLS}")]
    PoolCount(usize),
    #[error("spec.masqueradeExempt: {0} ranges; expected at most {MAX_EXEMPT}")]
    ExemptCount(usize),
    #[error("spec.bgp.peers: {0} is listed twice; remove one")]
    PeerTwice(IpAddr),
    #[error("spec.bgp.peers: {0} routers; expected at most {MAX_BGP_PEERS}")]
    PeerCount(usize),
    #[error("spec.bgp: the fabric is not bgp; set fabric: bgp, or remove spec.bgp")]
    BgpUnused,
    #[error("spec.paths: the list is empty; add at least one path")]
    NoPath,
    /// Open vSwitch forwards frames by MAC address, which only works if one layer 2 segment spans the nodes.
    #[error(
        "spec.vxlan.driver: openvswitch needs a layer 2 network that spans all nodes; set preset: weave and \
         attachment: bridge, or remove the driver"
    )]
    DriverUnused,
    #[error(
        "spec.mtu: {0} bytes are too few for IPv6, which needs 1280 (RFC 8200); raise it or drop the IPv6 pool"
    )]
    MtuTooSmall(Mtu),
    #[error("spec.serviceMesh: this needs policy: true")]
    MeshWithoutPolicy,
    #[error(
        "spec.serviceRanges: {0} overlaps a pool, or is not a range of ordinary addresses; choose another range"
    )]
    ServiceRange(Cidr),
    #[error("spec.serviceRanges has no effect without Services; set services: true")]
    RangesWithoutServices,
    #[error("spec.trustedResolvers is empty; list addresses, or remove the key to use the default")]
    NoResolvers,
    #[error("spec.paths: the path wireguard always encrypts; set encryption: required, or remove the path")]
    WireGuardWithoutEncryption,
    #[error(
        "spec.paths: the path wireguard needs node keys; set authentication: nodeKeys, or remove the path"
    )]
    WireGuardWithPassword,
    #[error(
        "spec.paths: the path wireguard carries no Ethernet frames; remove it, or set attachment: routed"
    )]
    WireGuardInSegment,
    #[error(
        "spec.dockerUserRules: the rules in DOCKER-USER always apply to pods, because bypassing them opens ports; \
         remove the key, and allow the pools in that chain"
    )]
    BypassesDockerUser,
    #[error(
        "spec.missingPolicyTypes: a policy without types always isolates both directions, as in Calico; \
         remove the key, and add types to such policies"
    )]
    TypesFromRules,
    #[error(
        "spec.announceOnAllInterfaces: an address is always announced on the interface that has its subnet; \
         remove the key, and limit the interfaces with the IPPool's annotation tartan.dev/announce-on"
    )]
    AnnouncesOnlyOnUplink,
}

impl ClusterNetwork {
    /// Fills in the preset's defaults and validates the result.
    ///
    /// # Errors
    /// Fails if the settings are invalid, regardless of the cluster's state.
    pub fn resolve(&self) -> Result<Network, NetworkError> {
        let spec = &self.spec;
        let preset = spec.preset();
        // The other stores never return a network without `services`.
        let defaults = Defaults::of(spec, StoreKind::Kubernetes);
        let fabric = spec.fabric.unwrap_or(preset.fabric());
        if fabric != Fabric::Bgp && spec.bgp.is_some() {
            return Err(NetworkError::BgpUnused);
        }
        let pools = spec.pools.clone().unwrap_or_else(|| default_pools(preset)).into_iter();
        let network = Network {
            name: self.metadata.name.clone(),
            preset,
            pools: pools.map(|pool| sized(pool, None, preset)).collect(),
            pool_options: BTreeMap::new(),
            fabric,
            paths: spec.paths.clone().unwrap_or_else(|| preset.paths().to_vec()),
            attachment: spec.attachment.unwrap_or(preset.attachment()),
            vxlan: spec.vxlan.unwrap_or_default(),
            bgp: (fabric == Fabric::Bgp).then(|| spec.bgp.clone().unwrap_or_default()),
            // The default matches flannel's manifest, which passes `--ip-masq`.
            masquerade: spec.masquerade.unwrap_or(true),
            masquerade_exempt: spec.masquerade_exempt.clone().unwrap_or_default(),
            mtu: spec.mtu.unwrap_or(MtuChoice::Auto),
            policy: spec.policy.unwrap_or(!spec.has_policy_on_demand()),
            policy_on_demand: spec.has_policy_on_demand(),
            egress_to_node: spec.egress_to_node.unwrap_or(defaults.egress_to_node),
            encryption: spec.encryption.unwrap_or(defaults.encryption),
            authentication: spec.authentication,
            wireguard_fallback: spec.wireguard_fallback.unwrap_or(defaults.wireguard_fallback),
            service_mesh: spec.service_mesh.unwrap_or(false),
            services: spec.services.unwrap_or(defaults.services),
            service_ranges: spec.service_ranges.clone().unwrap_or_default(),
            trusted_resolvers: match &spec.trusted_resolvers {
                Some(list) if list.is_empty() => return Err(NetworkError::NoResolvers),
                list => list.clone().unwrap_or_default(),
            },
            lookup_grace_seconds: spec.lookup_grace_seconds.unwrap_or(LOOKUP_GRACE_SECONDS),
            lookup_renewal: spec.lookup_renewal.unwrap_or(defaults.lookup_renewal),
            ignore_pod_cidrs: spec.ignore_pod_cidrs.unwrap_or_default(),
            fast_path: spec.fast_path.unwrap_or(defaults.fast_path),
            flow_log: spec.flow_log.unwrap_or(defaults.flow_log),
            node_source_address: spec.node_source_address.unwrap_or(defaults.node_source_address),
        };
        network.check()?;
        Ok(network)
    }

    /// Fills in unset block sizes. A pool that `known` already has keeps its block size, and other pools get the
    /// preset's.
    pub fn size_blocks(&mut self, known: Option<&Network>) {
        let preset = self.spec.preset();
        for pool in self.spec.pools.iter_mut().flatten() {
            let mut known = known.into_iter().flat_map(|known| &known.pools);
            let kept = known.find(|known| known.cidr() == pool.cidr()).map(Pool::block_size);
            *pool = sized(pool.clone(), kept, preset);
        }
    }
}

impl Spec {
    fn preset(&self) -> Preset {
        self.preset.unwrap_or(Preset::Flannel)
    }

    fn has_policy_on_demand(&self) -> bool {
        self.policy.is_none() && self.preset() == Preset::Flannel
    }

    fn enforces_policies(&self) -> bool {
        self.policy != Some(false)
    }
}

impl Network {
    /// Returns true if a policy that is stored applies to the network's pods.
    pub fn enforces_policies(&self) -> bool {
        self.policy || self.policy_on_demand
    }

    /// Returns true if egress policies apply to traffic from a pod to its own node.
    pub fn has_policy_to_node(&self) -> bool {
        self.policy && self.egress_to_node == EgressToNode::Policy
    }

    /// Returns true if agents must know the pods of other nodes to run this network.
    pub fn needs_remote_pods(&self) -> bool {
        // With BGP, a node can borrow the addresses that the lender's pods do not use.
        self.policy || self.flow_log || self.is_segment() || self.bgp.is_some()
    }

    /// Returns true if the network's pods share one Ethernet segment that spans all nodes.
    pub fn is_segment(&self) -> bool {
        let is_bridged = self.attachment == Attachment::Bridge && self.fabric == Fabric::Overlay;
        self.preset == Preset::Weave && is_bridged
    }

    /// Returns the address ranges of the network's pools.
    pub fn ranges(&self) -> impl Iterator<Item = Cidr> {
        self.pools.iter().map(Pool::cidr)
    }

    /// Returns the paths to pods in `range` on other nodes, in order of preference.
    pub fn paths_to(&self, range: &Cidr) -> &[Path] {
        self.options(range).map_or(self.paths.as_slice(), |options| options.paths.as_slice())
    }

    /// Returns true if traffic from pods in `range` is masqueraded when it leaves the cluster.
    pub fn masquerades(&self, range: &Cidr) -> bool {
        self.options(range).map_or(self.masquerade, |options| options.masquerade)
    }

    fn options(&self, range: &Cidr) -> Option<&PoolOptions> {
        let mut pools = self.pool_options.iter();
        pools.find(|(pool, _)| pool.covers(range)).map(|(_, options)| options)
    }

    /// Returns true if all new pods on this node get an address of this family. That needs a pool of the family that is
    /// open to all pods, unless no pool at all assigns addresses automatically.
    pub fn assigns_family(&self, family: Family) -> bool {
        let is_open = |pool: &Pool| matches!(pool.access(), PoolAccess::All | PoolAccess::Selected);
        let has_open = self.pools.iter().any(is_open);
        let mut giving = self.pools.iter().filter(|pool| !has_open || pool.access() == PoolAccess::All);
        giving.any(|pool| pool.family() == family)
    }

    /// Returns true if the network has a pool of this address family.
    pub fn has_family(&self, family: Family) -> bool {
        self.pools.iter().any(|pool| pool.family() == family)
    }

    fn check_wireguard(&self) -> Result<(), NetworkError> {
        if self.is_segment() {
            Err(NetworkError::WireGuardInSegment)
        } else if self.encryption == Encryption::Off {
            Err(NetworkError::WireGuardWithoutEncryption)
        } else if self.authentication == Some(Authentication::Password) {
            Err(NetworkError::WireGuardWithPassword)
        } else {
            Ok(())
        }
    }

    fn check(&self) -> Result<(), NetworkError> {
        if self.pools.is_empty() || self.pools.len() > MAX_POOLS {
            return Err(NetworkError::PoolCount(self.pools.len()));
        }
        if self.masquerade_exempt.len() > MAX_EXEMPT {
            return Err(NetworkError::ExemptCount(self.masquerade_exempt.len()));
        }
        if self.paths.is_empty() {
            return Err(NetworkError::NoPath);
        }
        if self.vxlan.driver != VxlanDriver::Kernel && !self.is_segment() {
            return Err(NetworkError::DriverUnused);
        }
        if self.paths.contains(&Path::WireGuard) {
            self.check_wireguard()?;
        }
        if self.service_mesh && !self.policy {
            return Err(NetworkError::MeshWithoutPolicy);
        }
        if !self.services && !self.service_ranges.is_empty() {
            return Err(NetworkError::RangesWithoutServices);
        }
        let is_unusable = |range: &&Cidr| {
            let mut taken = self.ranges().chain([Cidr::multicast(range.family())]);
            range.first().is_unspecified()
                || range.first().is_loopback()
                || taken.any(|it| it.overlaps(range))
        };
        if let Some(range) = self.service_ranges.iter().find(is_unusable) {
            return Err(NetworkError::ServiceRange(*range));
        }
        self.bgp.as_ref().map_or(Ok(()), |bgp| check_peers(&bgp.peers))?;
        if let Some((first, second)) = overlapping(&self.pools) {
            return Err(NetworkError::Overlap { first, second });
        }
        match self.mtu {
            MtuChoice::Bytes(mtu) if mtu < Mtu::IPV6_MIN && self.has_family(Family::Ipv6) => {
                Err(NetworkError::MtuTooSmall(mtu))
            }
            _ => Ok(()),
        }
    }
}

fn check_peers(peers: &[BgpRouter]) -> Result<(), NetworkError> {
    if peers.len() > MAX_BGP_PEERS {
        return Err(NetworkError::PeerCount(peers.len()));
    }
    let mut seen = BTreeSet::new();
    let twice = peers.iter().find(|peer| !seen.insert(peer.address));
    twice.map_or(Ok(()), |peer| Err(NetworkError::PeerTwice(peer.address)))
}

/// Returns the ranges of the first two pools that overlap.
fn overlapping(pools: &[Pool]) -> Option<(Cidr, Cidr)> {
    pools.iter().enumerate().find_map(|(at, first)| {
        let second = pools.iter().skip(at + 1).find(|other| first.cidr().overlaps(&other.cidr()))?;
        Some((first.cidr(), second.cidr()))
    })
}

/// Returns the pool with a block size: the configured one, else the previous one, else the preset's.
fn sized(pool: Pool, had: Option<u8>, preset: Preset) -> Pool {
    let block_size = had.or(preset.block_size(pool.family()));
    pool.sized(block_size)
}

fn default_pools(preset: Preset) -> Vec<Pool> {
    let pool = |cidr| Pool::new(cidr, preset.block_size(Family::Ipv4)).ok();
    preset.pool().parse().ok().and_then(pool).into_iter().collect()
}
