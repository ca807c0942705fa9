//! The flow log's messages on the agent's socket: queries, one node's responses, and policy evaluations.
//!
//! Times are in milliseconds since the Unix epoch, on the clock of the responding node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, DomainName, Path};
use tartan_objects::http::HttpRequest;
use tartan_objects::object::Object;

use crate::explain::{RuleName, Side, Verdict};

/// Maximum number of records in one node's answer.
pub const MAX_RECORDS: usize = 50_000;

/// A filter for a node's flow log. All conditions apply to connection records, but only the period applies to totals.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowQuery {
    /// The length of the period that ends now, in milliseconds. `None` selects everything.
    pub period_ms: Option<u64>,
    /// Selects only denied connections.
    pub denied: bool,
    /// Selects connections that have an end in this namespace.
    pub namespace: Option<String>,
    /// Selects connections from or to this pod. The pod must be in `namespace`, if that is set.
    pub pod: Option<String>,
    /// Selects connections to this port of the server or of its Service.
    pub port: Option<u16>,
    /// Selects connections in which the name or address of either end contains this text.
    pub text: Option<String>,
    /// Omits allowed connections to port 53.
    pub without_dns: bool,
    /// Omits working connections from a node to its own pods, such as the kubelet's probes.
    pub without_node_probes: bool,
    /// Omits the working connections of these clients, each `NAMESPACE/WORKLOAD`.
    pub without_clients: Vec<String>,
    /// Selects only connections that were refused or not answered.
    pub failed: bool,
    /// Selects connections that meet all of these conditions.
    pub required: Vec<Condition>,
    /// Omits connections that meet one of these conditions.
    pub excluded: Vec<Condition>,
    /// Maximum number of records. The newest are returned.
    pub limit: usize,
    /// Also requests [`FlowReport::sums`], the totals per workload pair and port.
    pub with_sums: bool,
    /// Also requests [`FlowReport::timeline`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub with_timeline: bool,
}

impl FlowQuery {
    /// Returns the start of the period, in milliseconds since 1970.
    pub fn start(&self, now_ms: u64) -> u64 {
        self.period_ms.map_or(0, |period| now_ms.saturating_sub(period))
    }
}

/// A condition on a connection. Unless it names a protocol, one of the two ends must meet it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// The name or address contains this text.
    Text(String),
    /// The workload is `[NAMESPACE/]NAME`.
    Workload(String),
    /// The workload or the pod is `[NAMESPACE/]NAME`, or the namespace or the end's own node has this name.
    Name(String),
    Address(Cidr),
    /// The pod meets all of these requirements.
    Labels(Vec<LabelRequirement>),
    Protocol(u8),
}

/// One part of a label selector: `KEY`, `!KEY`, `KEY=VALUE` or `KEY!=VALUE`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelRequirement {
    pub key: String,
    pub value: Option<String>,
    pub is_negated: bool,
}

/// How the server responded to a connection that policies allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The TCP handshake completed. For other protocols, the server replied.
    Established,
    /// The server answered a TCP handshake with a reset.
    Refused,
    /// The server sent nothing.
    Unanswered,
}

impl Outcome {
    pub fn is_failure(self) -> bool {
        self != Outcome::Established
    }
}

/// One node's answer to a [`FlowQuery`]. Its entries refer to clients, servers and policy decisions by their index.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowReport {
    /// The node that answers.
    pub node: String,
    /// The other nodes of the cluster.
    pub nodes: Vec<String>,
    /// The address ranges of all pods.
    pub pools: Vec<Cidr>,
    /// The address ranges of the pods on this node whose connections are all logged.
    pub logged: Vec<Cidr>,
    pub coverage: Coverage,
    /// The clients and servers that `records` and `sums` refer to.
    pub parties: Vec<Party>,
    /// The policy decisions that `records` and `sums` refer to.
    pub decisions: Vec<Decision>,
    /// One record per connection.
    pub records: Vec<Record>,
    /// The positions in `records` of the denials whose connection was allowed again later, in ascending order.
    #[serde(default)]
    pub lifted_denials: Vec<usize>,
    /// The outcome of each of the `records`.
    #[serde(default)]
    pub outcomes: Vec<Option<Outcome>>,
    /// The positions in `records` of the [incidental](Sum::is_incidental) connections, in ascending order.
    #[serde(default)]
    pub incidental: Vec<usize>,
    /// True if the cluster has staged policies.
    #[serde(default)]
    pub has_staged_policies: bool,
    /// The IP protocol, address and port of each port that a pod of this node has published on the node.
    #[serde(default)]
    pub published: Vec<(u8, SocketAddr)>,
    /// The DNS servers whose answers count for rules by name.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub trusted_resolvers: BTreeSet<IpAddr>,
    /// The totals of all connections in the period, grouped by workload pair and port.
    pub sums: Vec<Sum>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Timeline>,
}

/// When a node denied the selected connections, and when its policies changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// The time from which the denials are complete.
    pub since: u64,
    /// The times of the first and the last denied packet, rounded down to seconds, and the number of such connections.
    pub denials: Vec<([u64; 2], u64)>,
    pub changes: Vec<PolicyChange>,
}

/// Changes of policy objects that a node received at about the same time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyChange {
    pub time: u64,
    /// The first changes, such as `NetworkPolicy shop/web deleted`.
    pub objects: Vec<String>,
    /// The number of changes that `objects` omits.
    pub more: u64,
}

/// The time span that a [`FlowReport`] covers, and the data that is missing from it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Coverage {
    /// The time at which the report was made.
    pub now: u64,
    /// The time from which the log has a record of each connection.
    pub records_since: u64,
    /// The time from which the totals per workload pair include each connection.
    pub sums_since: u64,
    /// The number of conntrack events lost in the period, plus packets whose bytes the flow cache could not count.
    pub lost_events: u64,
    /// The number of denied packets that the kernel did not log, because of its rate limit.
    pub lost_denials: u64,
    /// The number of connections that the node could not examine, because it tracks too many.
    pub skipped: u64,
    /// The number of matching records that were omitted because of the query's limit.
    pub omitted: u64,
    /// Descriptions of the kinds of traffic that the node cannot see.
    pub gaps: Vec<String>,
    /// The first and last time of each period in which no agent kept the totals.
    pub interruptions: Vec<[u64; 2]>,
}

/// The kind of owner of an IP address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PartyKind {
    /// A pod or container.
    Pod,
    /// An address in a pod range whose owner at the time is unknown.
    UnknownPod,
    /// A node.
    Node,
    /// Anything outside the cluster.
    #[default]
    Outside,
}

/// One end of a connection, as it was when the connection began.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Party {
    pub kind: PartyKind,
    /// The pod's namespace.
    pub namespace: Option<String>,
    /// The pod's name. `None` in a [`Sum`].
    pub pod: Option<String>,
    /// The Deployment or other workload that the pod belongs to.
    pub workload: Option<String>,
    /// The name of the node, or of the pod's node. `None` for a pod in a [`Sum`].
    pub node: Option<String>,
    /// The labels that all pods of the workload share.
    pub labels: BTreeMap<String, String>,
    /// The DNS name by which the client has looked up a server outside the cluster.
    pub name: Option<DomainName>,
    /// The targets of that name's CNAME records.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<DomainName>,
    /// The names of the client's other lookups of the address. The connection may be for any of them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub other_names: BTreeSet<DomainName>,
    /// True if all those lookups had expired when the connection began, so that no rule by name would allow it.
    #[serde(rename = "lookup_expired", skip_serializing_if = "std::ops::Not::not")]
    pub is_lookup_expired: bool,
    /// The source address that this server sees, if an egress gateway translates the client's connections.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress_address: Option<IpAddr>,
    /// The requests to this server that a proxy has asked about. They are logged apart from the connections that carry them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub requests: BTreeSet<ProxiedRequest>,
    /// Set if the connection is an Istio tunnel whose ports nothing checks: the server's ports that have a name or a Service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tunnel_ports: Option<BTreeSet<u16>>,
}

/// A request that a proxy has asked the agent about. Both fields are empty for a connection that is not HTTP.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProxiedRequest {
    pub method: String,
    /// The path without the query string.
    pub path: String,
}

impl ProxiedRequest {
    pub fn http(&self) -> Option<HttpRequest> {
        let request =
            HttpRequest { method: self.method.clone(), path: self.path.clone(), host: String::new() };
        (!self.method.is_empty()).then_some(request)
    }
}

impl fmt::Display for ProxiedRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.method.is_empty() {
            f.write_str("proxied")
        } else {
            write!(f, "{} {}", self.method, self.path)
        }
    }
}

impl Party {
    /// Returns the names of the latest lookup, by which a rule can match this server. The other names may have been valid
    /// for only some of the connections.
    pub fn names(&self) -> Vec<DomainName> {
        if self.is_lookup_expired {
            return Vec::new();
        }
        self.name.iter().chain(&self.aliases).cloned().collect()
    }
}

/// A rule of a policy, or its default action.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DirectedRule {
    /// Whether the rule is in the policy's ingress or egress list.
    pub direction: Side,
    /// The policy, and the rule's index.
    #[serde(flatten)]
    pub rule: RuleName,
}

/// The policy verdict for a connection, and the rules that produced it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Decision {
    pub verdict: Verdict,
    /// The deciding rule. `None` if no policy applies, or if the rule is not known.
    pub rule: Option<DirectedRule>,
    /// All rules that matched, at both ends.
    pub matched: Vec<DirectedRule>,
    /// False if only the kernel's verdict is known, and not the rules that produced it.
    pub is_explained: bool,
}

impl Decision {
    /// Returns a verdict whose reason is not known.
    pub fn unexplained(verdict: Verdict) -> Decision {
        Decision { verdict, rule: None, matched: Vec::new(), is_explained: false }
    }
}

/// The protocol, addresses and ports of a connection, either before or after NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tuple {
    /// The IP protocol number.
    pub protocol: u8,
    /// The client's address and port. For ICMP, the port is the identifier.
    pub client: SocketAddr,
    /// The server's address and port. For ICMP, the port is `type * 256 + code`.
    pub server: SocketAddr,
}

/// A connection as one node saw it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "RecordRow", into = "RecordRow")]
pub struct Record {
    /// The addresses with which the connection reached the node.
    pub original: Tuple,
    /// The addresses after the node's NAT.
    pub translated: Tuple,
    /// The indexes of the client and the server in [`FlowReport::parties`].
    pub parties: [usize; 2],
    /// An index into [`FlowReport::decisions`].
    pub decision: usize,
    /// The path to or from the other node.
    pub path: Option<Path>,
    /// True if the record comes from the log of denied packets, and not from conntrack.
    pub is_denial: bool,
    /// The start time, or `None` if the connection is older than the log.
    pub start: Option<u64>,
    /// The end time, or `None` while the connection is open.
    pub end: Option<u64>,
    /// The IP bytes from the client and from the server.
    pub bytes: Option<[u64; 2]>,
}

/// The wire format of a [`Record`]. It omits the field names, which would take up most of a response's memory.
#[derive(Serialize, Deserialize)]
struct RecordRow(
    u8,
    SocketAddr,
    SocketAddr,
    Option<[SocketAddr; 2]>,
    [usize; 3],
    Option<Path>,
    bool,
    Option<u64>,
    Option<u64>,
    Option<[u64; 2]>,
);

impl From<Record> for RecordRow {
    fn from(record: Record) -> RecordRow {
        let Record { original, translated, parties, decision, path, is_denial, start, end, bytes } = record;
        let nat = (translated != original).then_some([translated.client, translated.server]);
        let (Tuple { protocol, client, server }, [source, destination]) = (original, parties);
        let indexes = [source, destination, decision];
        RecordRow(protocol, client, server, nat, indexes, path, is_denial, start, end, bytes)
    }
}

impl From<RecordRow> for Record {
    fn from(row: RecordRow) -> Record {
        let RecordRow(protocol, client, server, nat, indexes, path, is_denial, start, end, bytes) = row;
        let original = Tuple { protocol, client, server };
        let translated = nat.map_or(original, |[client, server]| Tuple { protocol, client, server });
        let [source, destination, decision] = indexes;
        let parties = [source, destination];
        Record { original, translated, parties, decision, path, is_denial, start, end, bytes }
    }
}

/// Whether a connection involves another node, which then also logs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Crossing {
    /// Neither end is on another node.
    Local,
    /// The server is on another node.
    Outgoing,
    /// The client is on another node.
    Incoming,
}

/// The connections from one workload to one port of another, as one node saw them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sum {
    /// The indexes of the client and the server in [`FlowReport::parties`].
    pub parties: [usize; 2],
    /// An index into [`FlowReport::decisions`].
    pub decision: usize,
    /// Whether another node also counts these connections.
    pub crossing: Crossing,
    /// True if the servers have replied.
    pub is_answered: bool,
    /// The addresses of the latest connection. All connections counted here have the same protocol and port.
    pub latest: ConnectionKey,
    /// A sample of the addresses of the end that is not a pod.
    pub addresses: BTreeSet<IpAddr>,
    /// The [other names](Party::other_names) that the server had in any of the connections.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub other_names: BTreeSet<DomainName>,
    /// A sample of the [requests](Party::requests) in this sum. Empty for a sum of connections.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub requests: BTreeSet<ProxiedRequest>,
    pub totals: Totals,
    #[serde(default)]
    pub outcome: Option<Outcome>,
    /// The start time of the latest connection.
    #[serde(default)]
    pub last_start: u64,
    /// True if the connections show no need of an application. They are probes of `tartan explain`, or conntrack has probably
    /// swapped their ends.
    #[serde(default)]
    pub is_incidental: bool,
    /// True if the clients connected to another address, such as a Service or a published port.
    #[serde(default)]
    pub is_translated: bool,
    /// A sample of those addresses.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub frontends: BTreeSet<SocketAddr>,
    /// A known fault that explains why the connections fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

/// Counts of connections and bytes over a period.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// The number of connections.
    pub connections: u64,
    /// IP bytes from the clients.
    pub bytes_sent: u64,
    /// IP bytes from the servers.
    pub bytes_received: u64,
    /// The start time of the first connection.
    pub first: u64,
    /// The last time at which any of the connections was open.
    pub last: u64,
}

/// The fields of a connection that policies match on, except for the client's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ConnectionKey {
    /// The IP protocol number.
    pub protocol: u8,
    /// The client, before masquerading.
    pub client: IpAddr,
    /// The server, after destination NAT. For ICMP, the port is `type * 256 + code`.
    pub server: SocketAddr,
}

/// What a node knows about a connection at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    /// The client and the server, each with all its labels. `workload` is not set.
    pub parties: [Party; 2],
    /// The times since which the client and the server have had their addresses, or 0 if unknown.
    pub since: [u64; 2],
    pub decision: Decision,
    /// The path to or from the other node.
    pub path: Option<Path>,
}

/// Observed connections, and the policies to evaluate for them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvaluationQuery {
    /// Objects to treat as applied. They are not written to the store.
    pub objects: Vec<Object>,
    /// True to treat staged policies as enforced.
    pub staged: bool,
    pub stand_ins: Vec<StandIn>,
    pub connections: Vec<ConnectionKey>,
    /// For each connection, the names by which its client has looked up the server.
    #[serde(default)]
    pub names: Vec<Vec<DomainName>>,
    /// For each connection, where its destination was translated.
    #[serde(default)]
    pub entrances: Vec<Option<Entrance>>,
    /// The connections that stand for a request that a proxy has asked about, by their index.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub requests: Vec<(usize, ProxiedRequest)>,
}

/// The node, and the address of a Service or a published port, through which a client has reached a pod.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Entrance {
    pub node: String,
    pub frontend: SocketAddr,
    /// True if the pod was on another node.
    pub is_passed_on: bool,
}

/// An assumed pod at an unused address. It stands for a workload that has no suitable pod now, such as a finished job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandIn {
    pub address: IpAddr,
    /// The pod. Its node is `None` if it must be on another node than its peer.
    pub party: Party,
}

/// The answer to [`crate::rpc::Request::EvaluateObserved`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evaluation {
    /// One decision for each connection.
    pub decisions: Vec<Decision>,
    /// The indexes of the connections that a built-in Service would send to an endpoint.
    #[serde(default)]
    pub served: BTreeSet<usize>,
    /// True if policies can also apply to the nodes themselves.
    #[serde(default)]
    pub has_host_endpoints: bool,
    /// All rules whose matches can appear in the flow log.
    pub rules: Vec<DirectedRule>,
}

/// The state of a node's flow log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowLogStatus {
    /// True if a network sets `flowLog: true`.
    pub enabled: bool,
    /// True if the node records connections.
    pub active: bool,
    /// The reason why the node does not record connections.
    pub reason: Option<String>,
    /// The number of conntrack events that were lost.
    pub lost_events: u64,
}
