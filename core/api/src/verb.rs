//! The JSON output of the `tartan` commands. Times are in RFC 3339 format, in UTC.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tartan_model::{
    Attachment, Cidr, Cipher, ContainerId, HealthState, HostPort, IfName, InterfaceAddress, Mac, Mtu, Name,
    NetworkName, NodeId, NodeName, Path, PodName,
};

pub use crate::bgp::{BgpPeerRow, BgpRouteRow};
use crate::explain::{RuleName, Side};
pub use crate::forecast::{End, EndingConnection, GraphEdge, GraphFocus, LintRow, PartyGroup, VerdictChange};
pub use crate::route::{NextHopRow, RouteRow};
use tartan_objects::object::ObjectKind;

/// The output of `tartan status`: the state of this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub node: NodeName,
    /// The node's stable ID.
    pub id: NodeId,
    /// The agent's version.
    pub version: String,
    /// True if the kernel has the whole desired state and pods can be added.
    pub healthy: bool,
    /// The node's health state. `healthy` is true for a degraded node.
    #[serde(default)]
    pub state: HealthState,
    /// The reasons why the node is unhealthy.
    pub reasons: Vec<String>,
    /// Problems that do not make this node unhealthy, such as a peer that does not answer.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The node's problems (the entries of `reasons` and `warnings`), each with a stable code.
    #[serde(default)]
    pub conditions: Vec<ConditionRow>,
    pub store: StoreStatus,
    /// The comma-separated routing modes (`overlay` or `bgp`) of the node's networks, or `none` if it has none.
    pub fabric: String,
    /// The interface that connects this node to the other nodes.
    pub uplink: Option<UplinkStatus>,
    pub peers: PeerCount,
    /// The number of pod interfaces on this node.
    pub endpoints: usize,
    /// The mechanism that stops pods from spoofing addresses.
    #[serde(default)]
    pub guards: Guards,
    /// The state of the flow cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_path: Option<FastPathStatus>,
    /// The state of the flow log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow_log: Option<crate::flows::FlowLogStatus>,
    /// The number of enforced policies.
    pub policies: usize,
    /// The number of known pod interfaces on other nodes.
    #[serde(default)]
    pub remote_endpoints: usize,
    /// The addresses of the agent's DNS server for container names. Empty if the server is not running.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub name_servers: Vec<std::net::IpAddr>,
    pub networks: Vec<NetworkStatus>,
    /// The most recent error, even if it has been resolved since.
    pub last_error: Option<String>,
    /// The time of `last_error`.
    #[serde(default)]
    pub last_error_at: Option<String>,
    /// The time at which the agent started.
    pub since: String,
}

/// The state of a node's flow cache. The counters restart when the cache is activated, and with the agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FastPathStatus {
    /// True if the cache forwards packets.
    pub active: bool,
    /// The reason why the cache is not active.
    pub reason: Option<String>,
    /// The number of packets that the cache forwarded.
    pub hits: u64,
    /// The number of pods' TCP and UDP packets that the kernel forwarded instead.
    pub misses: u64,
    /// The number of IP bytes that the cache forwarded.
    pub bytes: u64,
    /// The number of entries in use. Each direction of a connection has one.
    pub entries: u64,
    /// The maximum number of entries.
    pub capacity: u64,
    /// The host interfaces of pods that should use the cache, but do not. The counters omit their packets.
    pub skipped_links: Vec<IfName>,
}

/// A problem or notice that the agent reports to the user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConditionRow {
    /// A stable code for the kind of condition, such as `PeerOnOtherLink`.
    pub code: String,
    /// A description of the problem and how to fix it.
    pub message: String,
    /// The number of affected items, such as peers or pods.
    pub count: u64,
}

/// The mechanism that enforces the anti-spoofing guards for routed pods and the node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Guards {
    /// BPF programs drop pods' spoofed packets.
    Programs,
    /// nftables rules drop pods' spoofed packets.
    #[default]
    Rules,
}

impl Guards {
    /// Returns the name of the mechanism.
    pub const fn name(self) -> &'static str {
        match self {
            Guards::Programs => "bpf",
            Guards::Rules => "nftables",
        }
    }
}

/// The state of the cluster's store, as `tartan status` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreStatus {
    /// The name of the store driver.
    pub kind: String,
    /// True if the store is reachable.
    pub connected: bool,
}

/// The interface that connects this node to the other nodes, as `tartan status` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UplinkStatus {
    pub interface: IfName,
    /// The MTU in bytes.
    pub mtu: Mtu,
    /// The node's addresses on the interface.
    pub addresses: Vec<InterfaceAddress>,
}

/// The number of other nodes in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerCount {
    /// The number of peers whose path is fully installed in the kernel and that answer probes. A peer that has not been
    /// probed yet counts if its agent is alive and no required encryption key is missing.
    pub up: usize,
    pub total: usize,
}

/// A network, as `tartan status` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkStatus {
    pub name: NetworkName,
    /// The attachment mode of new pods: routed or bridged.
    pub attachment: Attachment,
    /// The pods' MTU in bytes.
    pub mtu: Option<Mtu>,
    /// The address blocks that this node owns.
    pub blocks: Vec<Cidr>,
}

/// A row of `tartan nodes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    pub name: NodeName,
    /// The node's stable ID.
    pub id: NodeId,
    /// The node's underlay addresses.
    pub addresses: Vec<InterfaceAddress>,
    /// True if the node's agent keeps renewing its lease.
    pub alive: bool,
    /// True for the node that answered the request.
    pub this: bool,
    /// The address blocks that the node owns.
    pub blocks: Vec<Cidr>,
    /// The source addresses that the node uses, on any path, to connect to pods on other nodes. Policies must allow
    /// these addresses to admit the node.
    #[serde(default)]
    pub calls_pods_from: Vec<std::net::IpAddr>,
    /// The node's labels, which BGPPeer selectors match.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The newest version of the list of object kinds that the node's agent understands.
    #[serde(default)]
    pub knows: u32,
    /// False if `alive` is unknown, because the store is unreachable.
    #[serde(default = "default_true")]
    pub alive_known: bool,
    /// The health state that the node's agent has published.
    #[serde(default)]
    pub state: HealthState,
    /// The reasons why the node is unhealthy or degraded.
    #[serde(default)]
    pub conditions: Vec<ConditionRow>,
}

const fn default_true() -> bool {
    true
}

/// A row of `tartan peers`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerRow {
    pub node: NodeName,
    /// The peer's address in use: its on-link address for a direct path, otherwise the remote tunnel endpoint.
    pub address: Option<std::net::IpAddr>,
    /// The path in use, or `None` if there is no path. If networks or IP families use different paths, this is the
    /// worst one.
    pub path: Option<Path>,
    /// The node that relays packets to the peer, if the two nodes cannot reach each other directly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<NodeName>,
    /// True if traffic to the peer is encrypted.
    pub sealed: bool,
    /// The cipher that encrypts the traffic.
    #[serde(default)]
    pub cipher: Option<Cipher>,
    /// The MTU of the path in bytes.
    pub mtu: Option<Mtu>,
    /// The round-trip time in milliseconds, or `None` until it is measured.
    pub rtt_ms: Option<f64>,
    /// The result of probing the peer. If several paths are probed, this is the worst result.
    #[serde(default)]
    pub health: PeerHealth,
    /// A description of the problem that the probes found.
    #[serde(default)]
    pub reason: Option<String>,
    /// The time at which the current path was selected.
    pub since: Option<String>,
    /// The better paths that cannot be used, each with the reason. If there is no path, this explains why.
    pub blocked: Vec<RejectedPathRow>,
    /// The fraction of recent probes that got no reply, from 0 to 1. `None` until it is measured.
    #[serde(default)]
    pub loss: Option<f64>,
    /// The measured path MTU for pod packets, in bytes. `None` until it is measured.
    #[serde(default)]
    pub path_mtu: Option<u16>,
    /// The address blocks that the peer owns.
    pub blocks: Vec<Cidr>,
}

/// A row of `tartan macs`: the owner of a MAC address in the layer 2 segment that spans all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MacRow {
    pub mac: Mac,
    /// The name of the node that has the MAC address, or the node's ID if the name is unknown.
    pub node: String,
    /// The pod that has the MAC address, or `None` if the address belongs to the node itself.
    pub pod: Option<PodName>,
    /// The time at which the MAC address appeared on that node.
    pub since: Option<String>,
}

/// The result of probing the path to a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PeerHealth {
    /// The peer answers probes.
    Works,
    /// The peer has not been probed yet, or there is no path to probe.
    #[default]
    Unknown,
    /// The peer only answers small probes.
    LargePacketsLost,
    /// The peer does not answer probes, but its own packets arrive here.
    OneWay,
    /// The peer does not answer probes.
    Dead,
}

/// A row of `tartan check connectivity`: the probe results for one path to a peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CheckRow {
    pub node: NodeName,
    pub network: NetworkName,
    pub path: Path,
    /// The source address of the probes, on this node.
    pub local: std::net::IpAddr,
    /// The destination address of the probes. The peer's kernel answers them.
    pub remote: std::net::IpAddr,
    /// The expected MTU of the path in bytes.
    pub mtu: Mtu,
    /// The round-trip time of a small packet in milliseconds.
    pub small_ms: Option<f64>,
    /// The round-trip time of a packet of `mtu` bytes, in milliseconds.
    pub full_ms: Option<f64>,
    /// The fraction of small probes that got no reply, from 0 to 1.
    #[serde(default)]
    pub loss: Option<f64>,
    /// The size in bytes of the largest probe that got through.
    #[serde(default)]
    pub path_mtu: Option<u16>,
    /// True if pod packets of every size get through.
    pub ok: bool,
    /// A description of the problem, if there is one.
    pub reason: Option<String>,
}

/// A path to a peer that was considered but not selected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedPathRow {
    pub path: Path,
    pub reason: String,
    /// A stable, machine-readable code for `reason`.
    #[serde(default)]
    pub code: String,
}

/// A row of `tartan endpoints`: a pod's interface on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointRow {
    pub pod: PodName,
    pub network: NetworkName,
    pub addresses: Vec<std::net::IpAddr>,
    /// The pod's MAC address.
    pub mac: Mac,
    pub attachment: Attachment,
    /// The host side of the pod's veth pair.
    pub link: IfName,
    pub container: ContainerId,
    /// The name of the interface inside the container.
    pub interface: IfName,
    /// True if the interface is fully configured in the kernel and has not been shut down.
    pub ready: bool,
    /// The number of denied packets from the interface, by reason (see [`DeniedRow::reason`]).
    pub denied: BTreeMap<String, u64>,
    /// DNS aliases under which other containers can resolve this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<Name>,
    /// The node's ports that are forwarded to the pod.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<HostPort>,
    /// The node's name.
    #[serde(default)]
    pub node: String,
    /// The labels that policy selectors match.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

/// A row of `tartan endpoints --all`: a pod's interface on any node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEndpointRow {
    pub pod: PodName,
    /// The name of the pod's node, or the node's ID if the name is unknown.
    pub node: String,
    pub network: NetworkName,
    pub addresses: Vec<std::net::IpAddr>,
    /// The labels that policy selectors match.
    pub labels: BTreeMap<String, String>,
    pub container: ContainerId,
    /// The name of the interface inside the container.
    pub interface: IfName,
}

/// A row of `tartan denied`. Packets that the anti-spoofing guards dropped are grouped by interface and reason, and
/// packets that policies denied are grouped by connection. A guard's counter expires one day after its last packet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedRow {
    /// The pod that sent the packets or opened the connection. `None` if the sender is not a pod or no longer exists.
    pub pod: Option<PodName>,
    /// The host interface on which the packets arrived, or `None` if it no longer exists. For a policy denial, this is
    /// the interface of the pod that the policy selects or, if that pod is on another node, of the pod at the other
    /// end.
    pub link: Option<IfName>,
    /// Why the packets were dropped. Anti-spoofing checks report `mac`, `ipv4`, `ipv6`, `arp`, `nd`, `ra`, `redirect`,
    /// `dhcp`, `tunnel`, `control` or `other`, and policies report `policy`. Proxies also report `certificate`, if the
    /// client presented the certificate of another service account.
    pub reason: String,
    /// The number of denied packets. Policy denials are undercounted at high rates: after a burst of 100, the kernel
    /// logs at most 100 packets per second in each direction, for all connections together.
    pub packets: u64,
    pub bytes: u64,
    /// The connection, if a policy denied it.
    #[serde(flatten, default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<DeniedConnection>,
}

/// A connection that policies denied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedConnection {
    /// Egress if the client's policies denied the connection, ingress if the server's did.
    pub direction: Side,
    /// The client.
    pub from: End,
    /// The server, after destination NAT.
    pub to: End,
    /// The protocol: `tcp`, `udp`, `sctp`, `icmp`, `icmpv6`, or its number.
    pub protocol: String,
    /// The server's port, or `None` if the protocol has no ports.
    pub port: Option<u16>,
    /// The type of an ICMP or ICMPv6 message.
    pub icmp_type: Option<u8>,
    /// The policy that denies the connection, with the deciding rule if there is one. `None` if the current policies no
    /// longer deny it.
    pub policy: Option<RuleName>,
    /// True if the connection is denied by default, because no rule matches it.
    pub default: bool,
    /// The time of the first denied packet.
    pub first: String,
    /// The time of the last denied packet.
    pub last: String,
    /// The client's request, if the server's proxy denied it. [`DeniedRow::packets`] then counts requests.
    #[serde(default)]
    pub request: Option<DeniedRequest>,
}

/// A request that a proxy denied. For a connection that is not HTTP, all fields except `account` are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedRequest {
    pub method: String,
    /// The URL path, without the query string.
    pub path: String,
    pub host: String,
    /// The service account that the client's certificate names, as `NAMESPACE/ACCOUNT`.
    pub account: Option<String>,
}

/// A row of `tartan ipam`: an address block.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpamRow {
    pub network: NetworkName,
    /// The pool that contains the block.
    pub pool: Cidr,
    pub block: Cidr,
    /// The name of the node that owns the block, or the node's ID if the name is unknown.
    pub node: String,
    /// The number of addresses in use. Only known for this node's blocks.
    pub used: Option<u64>,
    /// The number of addresses that can be assigned to pods, capped at 2^64-1.
    pub capacity: u64,
}

/// The output of `tartan plan`: the predicted effect on this node's kernel and on connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The kernel changes in order, each formatted as `+ OBJECT`, `~ OLD -> NEW` or `- OBJECT`.
    pub steps: Vec<String>,
    /// The changes that cannot be made, each with the reason.
    pub notes: Vec<String>,
    /// The connections whose verdict would change.
    #[serde(default)]
    pub verdicts: Vec<VerdictChange>,
    /// This node's established connections that would be cut.
    #[serde(default)]
    pub connections: Vec<EndingConnection>,
    /// The number of groups of pods and addresses that were not compared, because there are too many.
    #[serde(default)]
    pub left_out: u64,
    /// Further effects that the change may have, and that were not compared.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_compared: Vec<String>,
    /// The network settings that would change, such as `network default: mtu 1450 -> 1300`.
    #[serde(default)]
    pub changes: Vec<String>,
    /// Traffic that would or might be interrupted, although policies allow it.
    #[serde(default)]
    pub outages: Vec<ConditionRow>,
    /// The objects that are new or differ from the stored ones, each as `KIND NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<String>,
    /// Risks while the nodes receive the change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The output of `tartan node leave`: the resources that the node released.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaveResult {
    /// The node's name, or its ID if the store has no name for it.
    pub node: String,
    /// The address blocks that were released.
    pub blocks: Vec<ReleasedBlock>,
    /// The pods whose interfaces were removed.
    pub pods: Vec<PodName>,
    /// The reason why the store was not updated. Only set if the user allowed leaving without the store.
    pub store: Option<String>,
    /// The objects that could not be removed from the node's kernel, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stays: Vec<String>,
}

/// An address block that a node released.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReleasedBlock {
    pub network: NetworkName,
    pub block: Cidr,
}

/// The output of `tartan uninstall --dry-run`: the changes that uninstalling would make on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UninstallPlan {
    pub agent: AgentState,
    /// The pods that would lose their interface, if the agent can report them.
    pub pods: Vec<String>,
    /// A description of the change to the store, or the reason why the store cannot be changed.
    pub store: Option<String>,
    /// The kernel objects to remove, in order. Objects that disappear with their link are not listed.
    pub kernel: Vec<String>,
    /// The sysctls to restore.
    pub settings: Vec<Setting>,
    /// The files to remove.
    pub files: Vec<String>,
    /// The items that would be kept, each with the reason.
    pub kept: Vec<String>,
}

impl UninstallPlan {
    /// Returns true if there is nothing to uninstall.
    pub fn is_empty(&self) -> bool {
        self.agent == AgentState::Stopped
            && self.kernel.is_empty()
            && self.settings.is_empty()
            && self.files.is_empty()
    }
}

/// The state of a node's agent before uninstalling.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AgentState {
    /// The agent is running and responds. It will leave the cluster and exit.
    Running,
    /// The agent is running but does not respond.
    Silent,
    /// No agent is running.
    Stopped,
}

/// A sysctl that uninstalling restores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// The path relative to `/proc/sys`.
    pub key: String,
    /// The value before uninstalling.
    pub now: String,
    /// The value to restore, which the sysctl had before an agent first ran.
    pub then: String,
}

/// The output of `tartan uninstall`: the changes that were made.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uninstalled {
    pub removed: Vec<String>,
    /// The address blocks that were released.
    pub blocks: Vec<ReleasedBlock>,
    /// The sysctls that were restored to their original values.
    pub restored: Vec<Setting>,
    /// The items that were kept, each with the reason.
    pub kept: Vec<String>,
    /// The steps that failed, each with the reason.
    pub failed: Vec<String>,
}

/// The result of applying or deleting one object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    pub kind: ObjectKind,
    /// The API version, if another API has a kind with the same name. Never set for Kubernetes' own NetworkPolicy.
    #[serde(rename = "apiVersion", default, skip_serializing_if = "Option::is_none")]
    pub api_version: Option<String>,
    pub name: String,
    pub action: Action,
}

/// The effect of `tartan apply` or `tartan delete` on an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    Created,
    /// The object existed and was updated.
    Configured,
    /// The object already existed with the same content.
    Unchanged,
    Deleted,
}
