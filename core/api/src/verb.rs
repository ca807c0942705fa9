//! The JSON of every verb. Times are RFC 3339 in UTC.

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

/// `tartan status`: this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// The node's name.
    pub node: NodeName,
    /// Its stable id.
    pub id: NodeId,
    /// The agent's version.
    pub version: String,
    /// Whether everything wanted is in the kernel and pods can be added.
    pub healthy: bool,
    /// The node's health state. `healthy` is true for a degraded node. Older agents do not report it.
    #[serde(default)]
    pub state: HealthState,
    /// Why not.
    pub reasons: Vec<String>,
    /// What a person should know although this node is healthy, as of a peer that does not answer.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// All of these, each with a stable code.
    #[serde(default)]
    pub conditions: Vec<ConditionRow>,
    /// The store.
    pub store: StoreStatus,
    /// The fabrics of its networks; `none` without a network.
    pub fabric: String,
    /// The interface to the other nodes.
    pub uplink: Option<UplinkStatus>,
    /// The other nodes.
    pub peers: PeerCount,
    /// How many pod interfaces this node has.
    pub endpoints: usize,
    /// What guards them.
    #[serde(default)]
    pub guards: Guards,
    /// The same as tables name it: `bpf` or `nftables`.
    #[serde(default)]
    pub guarded_by: String,
    /// The state of the flow cache. Older agents do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_path: Option<FastPathStatus>,
    /// The state of the flow log. Older agents have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow_log: Option<crate::flows::FlowLogStatus>,
    /// How many policies are in force.
    pub policies: usize,
    /// How many pod interfaces of other nodes it knows.
    #[serde(default)]
    pub remote_endpoints: usize,
    /// Where it answers questions for containers' names; nowhere if it does not.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub name_servers: Vec<std::net::IpAddr>,
    /// The networks.
    pub networks: Vec<NetworkStatus>,
    /// The last thing that went wrong, also if it is right again.
    pub last_error: Option<String>,
    /// When that happened.
    #[serde(default)]
    pub last_error_at: Option<String>,
    /// When the agent was started.
    pub since: String,
}

/// The state of a node's flow cache. The counters restart when the cache is activated, and with the agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FastPathStatus {
    /// True if the cache forwards packets.
    pub active: bool,
    /// The reason why it is not active.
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

/// Something that is not as it should be, or that a person should know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConditionRow {
    /// What sort of condition it is, as in `PeerOnOtherLink`.
    pub code: String,
    /// What is wrong, where, and what to do.
    pub message: String,
    /// How many things it is about.
    pub count: u64,
}

/// What guards pods that are routed, and the node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Guards {
    /// BPF programs.
    Programs,
    /// Rules of nftables.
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

/// The store as `status` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreStatus {
    /// Which driver.
    pub kind: String,
    /// Whether it answers.
    pub connected: bool,
}

/// The uplink as `status` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UplinkStatus {
    /// The interface.
    pub interface: IfName,
    /// Its MTU in bytes.
    pub mtu: Mtu,
    /// The node's addresses on it.
    pub addresses: Vec<InterfaceAddress>,
}

/// How many peers there are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerCount {
    /// Peers whose rows are all in the kernel and that are not known to be dead: they answer, or were not asked yet, their
    /// agents live, and no keys are missing without which packets to them are dropped.
    pub up: usize,
    /// All peers.
    pub total: usize,
}

/// A network as `status` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkStatus {
    /// Its name.
    pub name: NetworkName,
    /// How new pods are attached.
    pub attachment: Attachment,
    /// The pods' MTU in bytes.
    pub mtu: Option<Mtu>,
    /// The blocks that this node holds.
    pub blocks: Vec<Cidr>,
}

/// A row of `tartan nodes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    /// Its name.
    pub name: NodeName,
    /// Its stable id.
    pub id: NodeId,
    /// Its underlay addresses.
    pub addresses: Vec<InterfaceAddress>,
    /// Whether its agent renews its lease.
    pub alive: bool,
    /// Whether it is the node that answers.
    pub this: bool,
    /// Its blocks.
    pub blocks: Vec<Cidr>,
    /// The addresses that it calls pods of other nodes with, whatever the path: those that policies have to allow.
    #[serde(default)]
    pub calls_pods_from: Vec<std::net::IpAddr>,
    /// Its labels, by which BGPPeers select it.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The newest generation of object kinds that its agent understands.
    #[serde(default)]
    pub knows: u32,
    /// False if `alive` is unknown, because the store is unreachable.
    #[serde(default = "yes")]
    pub alive_known: bool,
    /// The health that its agent has published.
    #[serde(default)]
    pub state: HealthState,
    /// Why it is unhealthy or degraded.
    #[serde(default)]
    pub conditions: Vec<ConditionRow>,
}

const fn yes() -> bool {
    true
}

/// A row of `tartan peers`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerRow {
    /// Its name.
    pub node: NodeName,
    /// The address in use: on the link where the path is direct, else the tunnel's other end.
    pub address: Option<std::net::IpAddr>,
    /// The path in use, where networks or families differ the worst of them; none if there is no way.
    pub path: Option<Path>,
    /// The node that passes packets on to it, where the two do not reach each other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<NodeName>,
    /// Whether traffic to it is encrypted.
    pub sealed: bool,
    /// By what.
    #[serde(default)]
    pub cipher: Option<Cipher>,
    /// The largest packet in bytes that the path carries.
    pub mtu: Option<Mtu>,
    /// Round trip in milliseconds; none while not measured.
    pub rtt_ms: Option<f64>,
    /// What probes tell of the ways to it: of the worst, if there are several.
    #[serde(default)]
    pub health: PeerHealth,
    /// What is wrong with them, in words.
    #[serde(default)]
    pub reason: Option<String>,
    /// Since when the path is in use.
    pub since: Option<String>,
    /// Why not a better path, or no path.
    pub blocked: Vec<RejectedPathRow>,
    /// The same as `blocked`, under the name that tables use.
    #[serde(default)]
    pub rejected_paths: Vec<RejectedPathRow>,
    /// The same as `sealed`, under the name that tables use.
    #[serde(default)]
    pub encrypted: bool,
    /// True if `health` is `works`, which tables call reachable.
    #[serde(default)]
    pub reachable: bool,
    /// The fraction of recent probes without an answer, from 0 to 1; none while not measured.
    #[serde(default)]
    pub loss: Option<f64>,
    /// The largest pod packet in bytes that passes; none while not measured.
    #[serde(default)]
    pub path_mtu: Option<u16>,
    /// Its blocks.
    pub blocks: Vec<Cidr>,
}

/// A row of `tartan macs`: who has a MAC address in the segment over all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MacRow {
    /// The address.
    pub mac: Mac,
    /// The name of the node that it is on, or its id if the node is not known.
    pub node: String,
    /// The pod that has it; none if it is the node's own.
    pub pod: Option<PodName>,
    /// Since when it is there.
    pub since: Option<String>,
}

/// What probes tell of the way to a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PeerHealth {
    /// It answers.
    Works,
    /// It was not asked yet, or there is nothing to ask.
    #[default]
    Unknown,
    /// It answers small packets only.
    LargePacketsLost,
    /// It does not answer, while what it sends arrives.
    OneWay,
    /// It does not answer.
    Dead,
}

/// A row of `tartan check connectivity`: one way to a peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CheckRow {
    /// The peer.
    pub node: NodeName,
    /// The network.
    pub network: NetworkName,
    /// How its packets go.
    pub path: Path,
    /// This node's own address.
    pub local: std::net::IpAddr,
    /// The peer's, which its kernel answers at.
    pub remote: std::net::IpAddr,
    /// The largest packet in bytes that should pass.
    pub mtu: Mtu,
    /// Round trip of a small packet in milliseconds.
    pub small_ms: Option<f64>,
    /// Round trip of a packet of `mtu` bytes in milliseconds.
    pub full_ms: Option<f64>,
    /// The fraction of small probes without an answer, from 0 to 1.
    #[serde(default)]
    pub loss: Option<f64>,
    /// The largest packet in bytes that passed.
    #[serde(default)]
    pub path_mtu: Option<u16>,
    /// Whether pods' packets of every size pass.
    pub ok: bool,
    /// What is wrong.
    pub reason: Option<String>,
}

/// A path that is not in use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedPathRow {
    /// Which.
    pub path: Path,
    /// Why.
    pub reason: String,
    /// A stable word for the reason.
    #[serde(default)]
    pub code: String,
}

/// A row of `tartan endpoints`: a pod's interface on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointRow {
    /// The pod.
    pub pod: PodName,
    /// The network.
    pub network: NetworkName,
    /// Its addresses.
    pub addresses: Vec<std::net::IpAddr>,
    /// The pod's MAC address.
    pub mac: Mac,
    /// How it is attached.
    pub attachment: Attachment,
    /// The host's end.
    pub link: IfName,
    /// The container.
    pub container: ContainerId,
    /// The interface inside.
    pub interface: IfName,
    /// Whether everything of it is in the kernel, and it is not shut.
    pub ready: bool,
    /// Packets from it that were refused, by reason (see [`DeniedRow::reason`]).
    pub denied: BTreeMap<String, u64>,
    /// Other names that containers find it by.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<Name>,
    /// Ports of the node that lead to it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<HostPort>,
    /// The node's name. Older agents do not report it.
    #[serde(default)]
    pub node: String,
    /// The labels that policies select it by.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

/// A row of `tartan endpoints --all`: a pod's interface on any node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEndpointRow {
    /// The pod.
    pub pod: PodName,
    /// The name of its node, or the ID if the node is not known.
    pub node: String,
    /// The network.
    pub network: NetworkName,
    /// Its addresses.
    pub addresses: Vec<std::net::IpAddr>,
    /// The labels that policies select it by.
    pub labels: BTreeMap<String, String>,
    /// The container.
    pub container: ContainerId,
    /// The interface inside.
    pub interface: IfName,
}

/// A row of `tartan denied`: packets that the guards refused, by interface and reason, or that policies did, by connection.
/// The counter of a guard goes a day after its last packet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedRow {
    /// The pod that sent them, or opened the connection; none if it was somebody else, or if the pod is gone.
    pub pod: Option<PodName>,
    /// The interface on the node that they came in by; of policies that of the pod that they are about or, if that is on
    /// another node, of the pod at the other end; none if it is gone.
    pub link: Option<IfName>,
    /// Why: `mac`, `ipv4`, `ipv6`, `arp`, `nd`, `ra`, `redirect`, `dhcp`, `tunnel`, `control` or `other`, and `policy`. Of calls
    /// also `certificate`, if the client showed that of another service account than its own.
    pub reason: String,
    /// How many packets. Of what policies refuse not more are logged than 100 a second in each direction, of all
    /// connections together, after the first 100.
    pub packets: u64,
    /// How many bytes.
    pub bytes: u64,
    /// The connection, where policies refused it.
    #[serde(flatten, default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<DeniedConnection>,
}

/// A connection that policies refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedConnection {
    /// Whose policies: of the client for egress, of the server for ingress.
    pub direction: Side,
    /// The client.
    pub from: End,
    /// The server, behind all translation.
    pub to: End,
    /// The protocol: `tcp`, `udp`, `sctp`, `icmp`, `icmpv6`, or its number.
    pub protocol: String,
    /// The server's port; none where the protocol has no ports.
    pub port: Option<u16>,
    /// The type of an ICMP or ICMPv6 message.
    pub icmp_type: Option<u8>,
    /// The policy that refuses it, and its rule if one does; none if none does any more.
    pub policy: Option<RuleName>,
    /// Whether it is refused because no rule is about it.
    pub default: bool,
    /// When the first of these packets was refused.
    pub first: String,
    /// When the last was.
    pub last: String,
    /// What the client asked for, if the server's proxy refused it; `packets` counts such requests.
    #[serde(default)]
    pub request: Option<DeniedRequest>,
}

/// What a proxy refused. All but the account is empty of a connection that is none of HTTP.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedRequest {
    /// The method.
    pub method: String,
    /// The path, without a query.
    pub path: String,
    /// The host that it was for.
    pub host: String,
    /// The service account that the client's certificate names, as `NAMESPACE/ACCOUNT`.
    pub account: Option<String>,
}

/// A row of `tartan ipam`: a block.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpamRow {
    /// The network.
    pub network: NetworkName,
    /// The pool that the block is from.
    pub pool: Cidr,
    /// The block.
    pub block: Cidr,
    /// The name of its owner, or its id if the node is not known.
    pub node: String,
    /// Addresses in use; known only for this node's blocks.
    pub used: Option<u64>,
    /// Addresses that pods can have, 2^64-1 at most.
    pub capacity: u64,
}

/// `tartan plan`: what would be changed in this node's kernel, and for connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The steps in order, as `+ row`, `~ row -> row`, `- row`.
    pub steps: Vec<String>,
    /// What cannot be done, and why.
    pub notes: Vec<String>,
    /// Connections that would get another verdict.
    #[serde(default)]
    pub verdicts: Vec<VerdictChange>,
    /// This node's living connections that would end.
    #[serde(default)]
    pub connections: Vec<EndingConnection>,
    /// How many groups of connections were not compared, as there are too many.
    #[serde(default)]
    pub left_out: u64,
    /// The settings of networks that would change, as `network default: mtu 1450 -> 1300`.
    #[serde(default)]
    pub changes: Vec<String>,
    /// Traffic that would be cut although policies allow it, or that cannot be shown to go on.
    #[serde(default)]
    pub outages: Vec<ConditionRow>,
}

/// `tartan node leave`: what a node had and has no more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Left {
    /// The node, by its name, or by its id where no entry tells a name.
    pub node: String,
    /// The blocks that are free again.
    pub blocks: Vec<LeftBlock>,
    /// The pods whose interfaces were taken away.
    pub pods: Vec<PodName>,
    /// Why the store was not told; only where that was allowed.
    pub store: Option<String>,
    /// What could not be taken out of the node's kernel, and why not.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stays: Vec<String>,
}

/// A block that a node gave back.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LeftBlock {
    /// The network.
    pub network: NetworkName,
    /// The block.
    pub block: Cidr,
}

/// `tartan uninstall --dry-run`: what would be done to this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UninstallPlan {
    /// What there is of an agent.
    pub agent: AgentState,
    /// The pods that lose their interface, as far as an agent tells.
    pub pods: Vec<String>,
    /// What is done in the store, or why nothing can be.
    pub store: Option<String>,
    /// What is taken out of the kernel, in this order; what goes with a link is not named.
    pub kernel: Vec<String>,
    /// Settings that are put back.
    pub settings: Vec<Setting>,
    /// Files that are removed.
    pub files: Vec<String>,
    /// What stays, and why.
    pub kept: Vec<String>,
}

impl UninstallPlan {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.agent == AgentState::Stopped
            && self.kernel.is_empty()
            && self.settings.is_empty()
            && self.files.is_empty()
    }
}

/// What there is of an agent on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AgentState {
    /// It runs and answers: it will leave the cluster and end.
    Running,
    /// It runs and does not answer.
    Silent,
    /// None runs.
    Stopped,
}

/// A setting below `/proc/sys`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// Its path there.
    pub key: String,
    /// Its value before.
    pub now: String,
    /// Its value afterwards: the one that it had before the first agent.
    pub then: String,
}

/// `tartan uninstall`: what was done.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uninstalled {
    /// What is gone.
    pub removed: Vec<String>,
    /// The blocks that are free again.
    pub blocks: Vec<LeftBlock>,
    /// Settings that have their old value.
    pub restored: Vec<Setting>,
    /// What stays, and why.
    pub kept: Vec<String>,
    /// What could not be done, and why not.
    pub failed: Vec<String>,
}

/// What became of an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// Its kind.
    pub kind: ObjectKind,
    /// Its API version, where another one has a kind of this name; never of Kubernetes' own NetworkPolicy.
    #[serde(rename = "apiVersion", default, skip_serializing_if = "Option::is_none")]
    pub api_version: Option<String>,
    /// Its name.
    pub name: String,
    /// What was done.
    pub action: Action,
}

/// What `apply` and `delete` do to an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// It was not there before.
    Created,
    /// It was there and different.
    Configured,
    /// It was there and the same.
    Unchanged,
    /// It is gone.
    Deleted,
}
