//! What policies refused of late: counted by who, whom and what for. Which policy it was is looked up when somebody asks.

pub(crate) mod packets;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tartan_api::explain::RuleName;
use tartan_api::verb::{DeniedConnection, DeniedRequest, DeniedRow, End};
use tartan_dataplane::Denial;
use tartan_model::{Direction, IfName, NodeName, PodName, ProtocolNumber, Verdict};
use tartan_objects::call::HttpRequest;
use tartan_policy::form::Action;

use crate::policy::aliases::Aliases;
use crate::policy::endpoints::EndpointId;
use crate::query::denials::packets::{Connection, Packets, Role};
use crate::query::explain;
use crate::{RefusedCall, World, addresses};

/// How many are kept: who looks closer needs the counters, not more rows.
pub const MOST_DENIALS: usize = 4096;

/// How many of one source, so that one who tries every port leaves the others theirs.
pub const MOST_DENIALS_OF_ONE: usize = 512;

/// Proxies ask about connections of this protocol.
const TCP: u8 = 6;

/// Packets that policies refused, those of a kind counted together. The oldest are forgotten first.
#[derive(Debug, Clone, Default)]
pub struct Denials {
    tallies: BTreeMap<Packets, Tally>,
    /// By when the last of them came.
    by_age: BTreeMap<u64, Packets>,
    by_source: BTreeMap<IpAddr, usize>,
    next: u64,
}

#[derive(Debug, Clone, Copy)]
struct Tally {
    /// The port that the last one came from.
    source_port: Option<u16>,
    /// The role in which policies refused their sender at the time. It is kept: later policies may refuse only the other one.
    role: Option<Role>,
    age: u64,
    sums: Sums,
}

/// How many there were, and when, by the caller's clock.
#[derive(Debug, Clone, Copy)]
struct Sums {
    packets: u64,
    bytes: u64,
    first: Duration,
    last: Duration,
}

impl Denials {
    /// Counts a packet that was refused now, by the caller's clock.
    pub fn note(&mut self, world: &World, denial: &Denial, now: Duration) {
        let packets = Packets::of(denial);
        let before = self.take(&packets);
        if before.is_none() {
            self.make_room(denial.source);
        }
        let bytes = u64::from(denial.length);
        let sums = before.map_or(Sums { packets: 1, bytes, first: now, last: now }, |before| Sums {
            packets: before.sums.packets.saturating_add(1),
            bytes: before.sums.bytes.saturating_add(bytes),
            first: before.sums.first,
            last: now,
        });
        let source_port = denial.source_port;
        let kept = before.and_then(|before| before.role_for(source_port));
        let role = kept.or_else(|| refused_role(world, &packets, source_port));
        self.next += 1;
        self.tallies.insert(packets, Tally { source_port, role, age: self.next, sums });
        self.by_age.insert(self.next, packets);
        *self.by_source.entry(denial.source).or_default() += 1;
    }

    /// How many rows are kept.
    pub fn len(&self) -> usize {
        self.tallies.len()
    }

    /// Whether nothing was refused.
    pub fn is_empty(&self) -> bool {
        self.tallies.is_empty()
    }

    fn take(&mut self, packets: &Packets) -> Option<Tally> {
        let tally = self.tallies.remove(packets)?;
        self.by_age.remove(&tally.age);
        if let Some(count) = self.by_source.get_mut(&packets.source) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.by_source.remove(&packets.source);
            }
        }
        Some(tally)
    }

    fn make_room(&mut self, source: IpAddr) {
        let oldest = if self.by_source.get(&source).is_some_and(|count| *count >= MOST_DENIALS_OF_ONE) {
            self.by_age.values().find(|packets| packets.source == source).copied()
        } else if self.tallies.len() >= MOST_DENIALS {
            self.by_age.values().next().copied()
        } else {
            None
        };
        oldest.and_then(|oldest| self.take(&oldest));
    }
}

impl Tally {
    /// The role that also holds for a packet from this port: clients change their ports, and a server does not.
    fn role_for(&self, source_port: Option<u16>) -> Option<Role> {
        self.role.filter(|role| *role == Role::Client || self.source_port == source_port)
    }
}

/// Who has which address.
struct Names<'a> {
    pods: BTreeMap<IpAddr, (&'a PodName, Option<&'a IfName>)>,
    nodes: BTreeMap<IpAddr, NodeName>,
    aliases: &'a Aliases,
}

impl Names<'_> {
    fn end(&self, address: IpAddr) -> End {
        let pod = self.pods.get(&self.aliases.assigned(address)).map(|(pod, _)| (*pod).clone());
        let node = if pod.is_none() { self.nodes.get(&address).cloned() } else { None };
        End { pod, node, address }
    }

    /// The host's end of the pod here that an address belongs to.
    fn link(&self, address: IpAddr) -> Option<IfName> {
        self.pods.get(&self.aliases.assigned(address)).and_then(|(_, link)| link.cloned())
    }
}

/// `tartan denied`, as far as policies are concerned, the newest first; `clock` writes a time of that clock. Which policy it is
/// and whose addresses they are is told as it is now.
pub fn report_denials(
    world: &World,
    denials: &Denials,
    clock: impl Fn(Duration) -> String,
) -> Vec<DeniedRow> {
    if denials.is_empty() {
        return Vec::new();
    }
    let mut found: BTreeMap<Connection, (Option<(RuleName, bool)>, Sums)> = BTreeMap::new();
    for (packets, tally) in &denials.tallies {
        let (connection, policy) = denied_connection(world, packets, tally);
        let sums = tally.sums;
        let all = found.entry(connection).and_modify(|(_, all)| all.add(sums)).or_insert((None, sums));
        all.0 = policy;
    }
    let names = address_names(world);
    let mut found: Vec<_> = found.into_iter().collect();
    found.sort_by_key(|(_, (_, sums))| Reverse(sums.last));
    let row = |(connection, (policy, sums))| row(&names, connection, policy, sums, &clock);
    found.into_iter().map(row).collect()
}

/// The same of what proxies were told to refuse.
pub fn report_refused_calls(
    world: &World,
    refused: &[RefusedCall],
    clock: impl Fn(Duration) -> String,
) -> Vec<DeniedRow> {
    if refused.is_empty() {
        return Vec::new();
    }
    let names = address_names(world);
    let mut refused: Vec<&RefusedCall> = refused.iter().collect();
    refused.sort_by_key(|call| Reverse(call.last));
    refused.into_iter().map(|call| refused_call(world, &names, call, &clock)).collect()
}

fn refused_call(
    world: &World,
    names: &Names<'_>,
    call: &RefusedCall,
    clock: &impl Fn(Duration) -> String,
) -> DeniedRow {
    let RefusedCall { client, server, http, account, by, count, first, last } = call;
    let (from, to) = (names.end(*client), names.end(server.ip()));
    let request = http.as_ref().map(|HttpRequest { method, path, host }| DeniedRequest {
        method: method.clone(),
        path: path.clone(),
        host: host.clone(),
        account: None,
    });
    DeniedRow {
        pod: from.pod.clone(),
        link: names.link(server.ip()).or_else(|| names.link(*client)),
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
            policy: by.as_ref().map(|step| explain::rule_name(world, &step.policy, step.rule)),
            default: by.as_ref().is_some_and(|step| step.rule.is_none()),
            first: clock(*first),
            last: clock(*last),
            request: Some(DeniedRequest { account: account.clone(), ..request.unwrap_or_default() }),
        }),
    }
}

/// What rules tell of packets that they log, a line each. Of one that no such rule is about any more there is nothing to say.
pub fn report_logged(world: &World, packets: &[Denial]) -> Vec<String> {
    let connections = |packet: &Denial| Packets::of(packet).connections(packet.source_port);
    packets.iter().filter_map(|packet| log_line(world, connections(packet).into_iter())).collect()
}

/// Returns the line of a rule that logs for a packet that this node refused on behalf of another node's pod. That node would
/// write the line, but the packet never arrives there.
pub fn report_logged_for_peer(world: &World, refused: &Denial) -> Option<String> {
    let is_elsewhere =
        |holder: EndpointId| matches!(holder, EndpointId::Pod(node, _) if node != world.local.id());
    let is_for_peer = refused.direction == Direction::Ingress
        && addresses::pods_at(world, refused.destination).into_iter().any(is_elsewhere);
    let connections = Packets::of(refused).connections(refused.source_port).into_iter();
    // Read as an answer, the packet would be about the rules of this node's own pod.
    let to_peer = connections.filter(|(connection, _)| connection.server == refused.destination);
    is_for_peer.then(|| log_line(world, to_peer))?
}

/// Returns the line about the first of these connections that a rule logs.
fn log_line(world: &World, connections: impl Iterator<Item = (Connection, Option<u16>)>) -> Option<String> {
    let mut told = connections.filter_map(|(connection, client_port)| {
        let flow = world.policy.aliases().evaluated(connection.flow(client_port));
        let steps = world.policy.book().explain_side(&flow, connection.direction).steps;
        let step = steps.into_iter().find(|step| step.action == Some(Action::Log))?;
        Some((connection, step))
    });
    let (Connection { client, server, protocol, port, .. }, step) = told.next()?;
    let (from, to) = (party(&end_at(world, client)), party(&end_at(world, server)));
    let (rule, protocol) = (step.rule.unwrap_or_default(), ProtocolNumber(protocol).word());
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    Some(format!("{}, rule {rule}: {from} to {to}{port}/{protocol}", step.policy))
}

/// The connection of refused packets, and what refuses it now.
fn denied_connection(
    world: &World,
    packets: &Packets,
    tally: &Tally,
) -> (Connection, Option<(RuleName, bool)>) {
    let [likelier, _] = packets.roles(tally.source_port);
    let role = tally.role.or_else(|| refused_role(world, packets, tally.source_port)).unwrap_or(likelier);
    let (connection, client_port) = packets.connection(role, tally.source_port);
    (connection, denying_rule(world, &connection, client_port))
}

/// The likelier of the roles in which policies refuse the sender of these packets.
fn refused_role(world: &World, packets: &Packets, source_port: Option<u16>) -> Option<Role> {
    packets.roles(source_port).into_iter().filter(|role| packets.fit(*role)).find(|role| {
        let (connection, client_port) = packets.connection(*role, source_port);
        denying_rule(world, &connection, client_port).is_some()
    })
}

/// The policy that refuses a connection in its direction, and whether no rule is about it.
fn denying_rule(
    world: &World,
    connection: &Connection,
    client_port: Option<u16>,
) -> Option<(RuleName, bool)> {
    let flow = world.policy.aliases().evaluated(connection.flow(client_port));
    let told = world.policy.book().explain_side(&flow, connection.direction);
    let step = told.decisive.filter(|_| told.verdict == Verdict::Deny)?;
    Some((explain::rule_name(world, &step.policy, step.rule), step.rule.is_none()))
}

/// Who has an address. For many of them [`World::names`] is faster.
fn end_at(world: &World, address: IpAddr) -> End {
    let name = |holder: EndpointId| match holder {
        EndpointId::Pod(node, key) if node == world.local.id() => {
            Some(world.workloads.endpoint(&key)?.endpoint.pod.clone())
        }
        EndpointId::Pod(node, key) => {
            Some(world.workloads.remote_endpoint(node, &key, &world.networks, &world.ipam)?.pod.clone())
        }
        EndpointId::Host(_) => None,
    };
    let pod = addresses::pods_at(world, world.policy.aliases().assigned(address)).into_iter().find_map(name);
    let node = if pod.is_none() { addresses::node_at(world, address) } else { None };
    let node = node.and_then(|id| match world.peers.get(&id) {
        Some(node) => Some(node.name.clone()),
        None => (id == world.local.id()).then(|| world.local.name().clone()),
    });
    End { pod, node, address }
}

fn address_names(world: &World) -> Names<'_> {
    let others = world.workloads.remote_endpoints(&world.networks, &world.ipam).flat_map(|remote| {
        let pod = remote.pod;
        remote.addresses.into_iter().map(move |address| (address, (pod, None)))
    });
    let own = world
        .workloads
        .interfaces()
        .flat_map(|own| own.addresses.iter().map(|address| (*address, (&own.pod, Some(&own.link)))));
    let mut nodes = BTreeMap::new();
    for (_, block, owner) in world.ipam.blocks() {
        if let Some(node) = world.peers.get(owner) {
            let inner = [tartan_ipam::own_address(block), tartan_ipam::gateway(block)];
            nodes.extend(inner.map(|address| (address, node.name.clone())));
        }
    }
    for node in world.peers.with_local(&world.local) {
        nodes.extend(node.all_addresses().map(|address| (address, node.name.clone())));
    }
    Names { pods: others.chain(own).collect(), nodes, aliases: world.policy.aliases() }
}

impl Sums {
    fn add(&mut self, more: Sums) {
        self.packets = self.packets.saturating_add(more.packets);
        self.bytes = self.bytes.saturating_add(more.bytes);
        self.first = self.first.min(more.first);
        self.last = self.last.max(more.last);
    }
}

/// An end for people. An IPv6 address stands in brackets, as a port may follow.
fn party(End { pod, node, address }: &End) -> String {
    match (pod, node, address) {
        (Some(pod), ..) => format!("pod {pod} ({address})"),
        (None, Some(node), _) => format!("node {node} ({address})"),
        (None, None, IpAddr::V4(address)) => address.to_string(),
        (None, None, IpAddr::V6(address)) => format!("[{address}]"),
    }
}

fn row(
    names: &Names<'_>,
    connection: Connection,
    policy: Option<(RuleName, bool)>,
    sums: Sums,
    clock: &impl Fn(Duration) -> String,
) -> DeniedRow {
    let Connection { direction, client, server, protocol, port, icmp_type } = connection;
    let (from, to) = (names.end(client), names.end(server));
    let (policy, default) = policy.unzip();
    let (about, other) = match direction {
        Direction::Ingress => (server, client),
        Direction::Egress => (client, server),
    };
    DeniedRow {
        pod: from.pod.clone(),
        link: names.link(about).or_else(|| names.link(other)),
        reason: "policy".into(),
        packets: sums.packets,
        bytes: sums.bytes,
        connection: Some(DeniedConnection {
            direction,
            from,
            to,
            protocol: ProtocolNumber(protocol).word(),
            port,
            icmp_type,
            policy,
            default: default.unwrap_or_default(),
            first: clock(sums.first),
            last: clock(sums.last),
            request: None,
        }),
    }
}
