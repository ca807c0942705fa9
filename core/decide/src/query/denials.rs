//! Aggregates recent policy denials for `tartan denied`, and formats the output of rules with the `Log` action.
//!
//! Denied packets are counted by source, destination, protocol and port. The kernel does not report which policy denied
//! a packet, so the policy is looked up when a report is requested.

pub(crate) mod packets;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tartan_api::explain::RuleName;
use tartan_api::verb::{DeniedConnection, DeniedRequest, DeniedRow, End};
use tartan_dataplane::Denial;
use tartan_model::{Direction, IfName, NodeName, PodName, ProtocolNumber, Verdict};
use tartan_objects::http::HttpRequest;
use tartan_policy::explain::Flow;
use tartan_policy::form::Action;

use crate::lookups::{self, Age};
use crate::policy::aliases::Aliases;
use crate::policy::endpoints::EndpointId;
use crate::query::denials::packets::{Connection, PacketKey, Role};
use crate::query::policies;
use crate::{RefusedRequest, World, addresses};

/// Maximum number of entries in [`Denials`]. Beyond that, the kernel's counters are more useful than additional
/// entries.
pub const MAX_DENIALS: usize = 4096;

/// Maximum number of entries for one source address, so that a port scan does not evict the entries of other sources.
pub const MAX_DENIALS_PER_SOURCE: usize = 512;

/// Proxies handle only TCP connections.
const TCP: u8 = 6;

/// A bounded table of packets that policies denied, with one entry per direction, source, destination, protocol and
/// port. The least recently updated entry is evicted first.
#[derive(Debug, Clone, Default)]
pub struct Denials {
    tallies: BTreeMap<PacketKey, Tally>,
    /// The keys by the sequence number of their latest packet.
    by_age: BTreeMap<u64, PacketKey>,
    /// The number of entries for each source address.
    by_source: BTreeMap<IpAddr, usize>,
    last_sequence: u64,
}

#[derive(Debug, Clone, Copy)]
struct Tally {
    /// The source port of the latest packet.
    source_port: Option<u16>,
    /// Whether the sender was denied as a client or as a server. It is stored when the packet is counted, because
    /// policies may later change and deny only the other role.
    role: Option<Role>,
    sequence: u64,
    totals: Totals,
}

/// Packet and byte counts, with the times of the first and latest packet on the caller's clock.
#[derive(Debug, Clone, Copy)]
struct Totals {
    packets: u64,
    bytes: u64,
    first: Duration,
    last: Duration,
}

impl Denials {
    /// Counts a denied packet. `now` is the current time on the caller's clock.
    pub fn record(&mut self, world: &World, denial: &Denial, now: Duration) {
        let key = PacketKey::of(denial);
        let before = self.take(&key);
        if before.is_none() {
            self.make_room(denial.source);
        }
        let bytes = u64::from(denial.length);
        let totals = before.map_or(Totals { packets: 1, bytes, first: now, last: now }, |before| Totals {
            packets: before.totals.packets.saturating_add(1),
            bytes: before.totals.bytes.saturating_add(bytes),
            first: before.totals.first,
            last: now,
        });
        let source_port = denial.source_port;
        let kept = before.and_then(|before| before.role_for(source_port));
        let role = kept.or_else(|| refused_role(world, &key, source_port));
        self.last_sequence += 1;
        self.tallies.insert(key, Tally { source_port, role, sequence: self.last_sequence, totals });
        self.by_age.insert(self.last_sequence, key);
        *self.by_source.entry(denial.source).or_default() += 1;
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.tallies.len()
    }

    pub fn is_empty(&self) -> bool {
        self.tallies.is_empty()
    }

    fn take(&mut self, key: &PacketKey) -> Option<Tally> {
        let tally = self.tallies.remove(key)?;
        self.by_age.remove(&tally.sequence);
        if let Some(count) = self.by_source.get_mut(&key.source) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.by_source.remove(&key.source);
            }
        }
        Some(tally)
    }

    fn make_room(&mut self, source: IpAddr) {
        let oldest = if self.by_source.get(&source).is_some_and(|count| *count >= MAX_DENIALS_PER_SOURCE) {
            self.by_age.values().find(|key| key.source == source).copied()
        } else if self.tallies.len() >= MAX_DENIALS {
            self.by_age.values().next().copied()
        } else {
            None
        };
        oldest.and_then(|oldest| self.take(&oldest));
    }
}

impl Totals {
    fn add(&mut self, more: Totals) {
        self.packets = self.packets.saturating_add(more.packets);
        self.bytes = self.bytes.saturating_add(more.bytes);
        self.first = self.first.min(more.first);
        self.last = self.last.max(more.last);
    }
}

impl Tally {
    /// Returns the stored role if it also applies to a packet from this port. A client's port varies, but a server's
    /// does not.
    fn role_for(&self, source_port: Option<u16>) -> Option<Role> {
        self.role.filter(|role| *role == Role::Client || self.source_port == source_port)
    }
}

/// An index from addresses to the pods and nodes that own them.
struct AddressOwners<'a> {
    pods: BTreeMap<IpAddr, (&'a PodName, Option<&'a IfName>)>,
    nodes: BTreeMap<IpAddr, NodeName>,
    aliases: &'a Aliases,
}

impl AddressOwners<'_> {
    fn end(&self, address: IpAddr) -> End {
        let pod = self.pods.get(&self.aliases.assigned(address)).map(|(pod, _)| (*pod).clone());
        let node = if pod.is_none() { self.nodes.get(&address).cloned() } else { None };
        End { pod, node, address }
    }

    /// Returns the host-side interface of the local pod that has this address.
    fn link(&self, address: IpAddr) -> Option<IfName> {
        self.pods.get(&self.aliases.assigned(address)).and_then(|(_, link)| link.cloned())
    }
}

/// Returns the rows of `tartan denied` for packets that policies denied, newest first. `clock` formats a time on the
/// caller's clock. Policies and address owners are looked up in the current World, so they may have changed since the
/// denial.
pub fn report_denials(
    world: &World,
    denials: &Denials,
    clock: impl Fn(Duration) -> String,
) -> Vec<DeniedRow> {
    if denials.is_empty() {
        return Vec::new();
    }
    let mut connections: BTreeMap<Connection, (Option<(RuleName, bool)>, Totals)> = BTreeMap::new();
    for (key, tally) in &denials.tallies {
        let (connection, policy) = denied_connection(world, key, tally);
        let totals = tally.totals;
        let all =
            connections.entry(connection).and_modify(|(_, all)| all.add(totals)).or_insert((None, totals));
        all.0 = policy;
    }
    let owners = address_owners(world);
    let mut connections: Vec<_> = connections.into_iter().collect();
    connections.sort_by_key(|(_, (_, totals))| Reverse(totals.last));
    let row = |(connection, (policy, totals))| denied_row(&owners, connection, policy, totals, &clock);
    connections.into_iter().map(row).collect()
}

/// Returns the rows of `tartan denied` for requests that proxies were told to deny, newest first.
pub fn report_refused_requests(
    world: &World,
    refused: &[RefusedRequest],
    clock: impl Fn(Duration) -> String,
) -> Vec<DeniedRow> {
    if refused.is_empty() {
        return Vec::new();
    }
    let owners = address_owners(world);
    let mut refused: Vec<&RefusedRequest> = refused.iter().collect();
    refused.sort_by_key(|request| Reverse(request.last));
    refused.into_iter().map(|request| refused_request_row(world, &owners, request, &clock)).collect()
}

fn refused_request_row(
    world: &World,
    owners: &AddressOwners<'_>,
    refused: &RefusedRequest,
    clock: &impl Fn(Duration) -> String,
) -> DeniedRow {
    let RefusedRequest { client, server, http, account, denied_by: by, count, first, last } = refused;
    let (from, to) = (owners.end(*client), owners.end(server.ip()));
    let request = http.as_ref().map(|HttpRequest { method, path, host }| DeniedRequest {
        method: method.clone(),
        path: path.clone(),
        host: host.clone(),
        account: None,
    });
    DeniedRow {
        pod: from.pod.clone(),
        link: owners.link(server.ip()).or_else(|| owners.link(*client)),
        reason: if account.is_some() { "certificate" } else { "policy" }.into(),
        packets: *count,
        bytes: 0,
        connection: Some(DeniedConnection {
            direction: Direction::Ingress,
            from,
            to,
            protocol: ProtocolNumber(TCP).word(),
            port: Some(server.port()),
            icmp_type: None,
            policy: by.as_ref().map(|step| policies::rule_name(world, &step.policy, step.rule)),
            default: by.as_ref().is_some_and(|step| step.rule.is_none()),
            first: clock(*first),
            last: clock(*last),
            request: Some(DeniedRequest { account: account.clone(), ..request.unwrap_or_default() }),
        }),
    }
}

/// Returns one log line for each packet that a `Log` rule matched. Packets that no longer match such a rule are
/// skipped.
pub fn report_logged(world: &World, packets: &[Denial]) -> Vec<String> {
    let connections = |packet: &Denial| PacketKey::of(packet).connections(packet.source_port);
    packets.iter().filter_map(|packet| log_line(world, connections(packet).into_iter())).collect()
}

/// Returns the log line for a packet that this node denied on behalf of a pod on another node, if a `Log` rule matches
/// it. Normally the pod's node writes that line, but the denied packet never arrives there.
pub fn report_logged_for_peer(world: &World, refused: &Denial) -> Option<String> {
    let is_remote = |id: EndpointId| matches!(id, EndpointId::Pod(node, _) if node != world.local.id());
    let is_for_peer = refused.direction == Direction::Ingress
        && addresses::pods_at(world, refused.destination).into_iter().any(is_remote);
    let connections = PacketKey::of(refused).connections(refused.source_port).into_iter();
    // Do not interpret the packet as a reply, because that would evaluate the local pod's rules instead.
    let to_peer = connections.filter(|(connection, _)| connection.server == refused.destination);
    is_for_peer.then(|| log_line(world, to_peer))?
}

/// Returns the log line for the first of these connections that a `Log` rule matches.
fn log_line(world: &World, connections: impl Iterator<Item = (Connection, Option<u16>)>) -> Option<String> {
    let mut logged = connections.filter_map(|(connection, client_port)| {
        let flow = world.policy.aliases().evaluated(connection.flow(client_port));
        let steps = world.policy.rulebook().explain_side(&flow, connection.direction, &[]).steps;
        let step = steps.into_iter().find(|step| step.action == Some(Action::Log))?;
        Some((connection, step))
    });
    let (Connection { client, server, protocol, port, .. }, step) = logged.next()?;
    let (from, to) = (format_end(&end_at(world, client)), format_end(&end_at(world, server)));
    let (rule, protocol) = (step.rule.unwrap_or_default(), ProtocolNumber(protocol).word());
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    Some(format!("{}, rule {rule}: {from} to {to}{port}/{protocol}", step.policy))
}

/// Returns the connection that an entry's packets belong to, and the result of [`denying_rule`] for that connection.
fn denied_connection(
    world: &World,
    key: &PacketKey,
    tally: &Tally,
) -> (Connection, Option<(RuleName, bool)>) {
    let [likelier, _] = key.roles(tally.source_port);
    let role = tally.role.or_else(|| refused_role(world, key, tally.source_port)).unwrap_or(likelier);
    let (connection, client_port) = key.connection(role, tally.source_port);
    (connection, denying_rule(world, &connection, client_port))
}

/// Returns the connection that a denied packet belongs to, and whether its server sent the packet.
pub(crate) fn flow_of(world: &World, denial: &Denial) -> (Flow, bool) {
    let key = PacketKey::of(denial);
    let [likelier, _] = key.roles(denial.source_port);
    let role = refused_role(world, &key, denial.source_port).unwrap_or(likelier);
    let (connection, client_port) = key.connection(role, denial.source_port);
    (connection.flow(client_port), role == Role::Server)
}

/// Returns the role (client or server) in which policies deny the packets' sender. If they deny both, returns the more
/// likely one.
fn refused_role(world: &World, key: &PacketKey, source_port: Option<u16>) -> Option<Role> {
    key.roles(source_port).into_iter().filter(|role| key.can_have_role(*role)).find(|role| {
        let (connection, client_port) = key.connection(*role, source_port);
        denying_rule(world, &connection, client_port).is_some()
    })
}

/// Returns the rule that denies a connection in its direction. The flag is true if no rule matched and the default
/// action denied it.
fn denying_rule(
    world: &World,
    connection: &Connection,
    client_port: Option<u16>,
) -> Option<(RuleName, bool)> {
    let flow = world.policy.aliases().evaluated(connection.flow(client_port));
    let names = lookups::names(world, &flow, Age::New);
    let explanation = world.policy.rulebook().explain_side(&flow, connection.direction, &names);
    let step = explanation.decisive.filter(|_| explanation.verdict == Verdict::Deny)?;
    Some((policies::rule_name(world, &step.policy, step.rule), step.rule.is_none()))
}

/// Looks up the pod or node that owns an address. For many addresses, [`address_owners`] is faster.
fn end_at(world: &World, address: IpAddr) -> End {
    let pod = addresses::pod_at(world, world.policy.aliases().assigned(address)).map(|pod| pod.name.clone());
    let node = if pod.is_none() { addresses::node_with_address(world, address) } else { None };
    let node = node.and_then(|id| addresses::node_name(world, id)).cloned();
    End { pod, node, address }
}

fn address_owners(world: &World) -> AddressOwners<'_> {
    let others = world.workloads.remote_endpoints(&world.networks, &world.ipam).flat_map(|remote| {
        Vec::from_iter(remote.addresses.iter().map(|address| (*address, (remote.pod, None))))
    });
    let own = world
        .workloads
        .interfaces()
        .flat_map(|own| own.addresses.iter().map(|address| (*address, (&own.pod, Some(&own.link)))));
    let mut nodes = BTreeMap::new();
    for (address, owner) in world.ipam.node_addresses() {
        nodes.extend(world.peers.get(&owner).map(|node| (address, node.name.clone())));
    }
    for node in world.peers.with_local(&world.local) {
        nodes.extend(node.host_addresses().map(|address| (address, node.name.clone())));
    }
    AddressOwners { pods: others.chain(own).collect(), nodes, aliases: world.policy.aliases() }
}

/// Formats one end of a connection for a log line. A bare IPv6 address is put in brackets, because a port may follow.
fn format_end(End { pod, node, address }: &End) -> String {
    match (pod, node, address) {
        (Some(pod), ..) => format!("pod {pod} ({address})"),
        (None, Some(node), _) => format!("node {node} ({address})"),
        (None, None, IpAddr::V4(address)) => address.to_string(),
        (None, None, IpAddr::V6(address)) => format!("[{address}]"),
    }
}

fn denied_row(
    owners: &AddressOwners<'_>,
    connection: Connection,
    policy: Option<(RuleName, bool)>,
    totals: Totals,
    clock: &impl Fn(Duration) -> String,
) -> DeniedRow {
    let Connection { direction, client, server, protocol, port, icmp_type } = connection;
    let (from, to) = (owners.end(client), owners.end(server));
    let (policy, default) = policy.unzip();
    let (subject, other) = match direction {
        Direction::Ingress => (server, client),
        Direction::Egress => (client, server),
    };
    DeniedRow {
        pod: from.pod.clone(),
        link: owners.link(subject).or_else(|| owners.link(other)),
        reason: "policy".into(),
        packets: totals.packets,
        bytes: totals.bytes,
        connection: Some(DeniedConnection {
            direction,
            from,
            to,
            protocol: ProtocolNumber(protocol).word(),
            port,
            icmp_type,
            policy,
            default: default.unwrap_or_default(),
            first: clock(totals.first),
            last: clock(totals.last),
            request: None,
        }),
    }
}
