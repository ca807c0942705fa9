//! The nftables table that translates connections to Services.
//!
//! The number of rules does not depend on the number of Services. One map leads from a frontend and a slot number to an
//! endpoint, and rules draw slot numbers at random. A change of endpoints therefore changes only a few map elements
//! (docs/decisions/0041-services-in-one-map.md).

pub mod eviction;
mod rules;
mod sets;
mod slots;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tartan_model::{Cidr, Family, Protocol};

use crate::Row;
use crate::nftables::{Element, Set, TableId, Value};
pub use rules::table;
pub(crate) use rules::translated;
use sets::FrontendSets;
pub use sets::{CLIENT_PORTS, CLIENTS, OWNED};
pub use slots::{MAX_ENDPOINTS, stable_hash};

pub const TABLE: TableId = TableId::inet("tartan.services");

/// The destination at which clients reach one port of a Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Frontend {
    pub host: Host,
    pub protocol: Protocol,
    pub port: u16,
}

/// The address part of a [`Frontend`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    Address(IpAddr),
    /// The node's own addresses in this family. The frontend is a node port.
    Node(Family),
}

/// The treatment of new connections to one frontend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Balancer {
    pub frontend: Frontend,
    /// The endpoints for new connections, in ascending order. If there are none, connections are dropped.
    pub endpoints: Vec<SocketAddr>,
    /// The endpoints for clients outside the cluster, if they differ. Such clients are not masqueraded.
    pub for_outside: Option<Vec<SocketAddr>>,
    /// The endpoints to which existing UDP flows may continue.
    pub serving: Vec<SocketAddr>,
    /// True if connections are refused, because the Service has no endpoint on any node.
    pub is_refused: bool,
    /// True if local pods are masqueraded like all other clients.
    pub masquerades_pods: bool,
    /// True if only Services use the address, so that it answers pings and refuses connections to other ports.
    pub owns_address: bool,
    /// The only clients that may connect, without overlaps. Empty means all clients.
    pub sources: Vec<Cidr>,
    pub affinity: Option<Affinity>,
}

/// Session affinity: a client returns to the endpoint of its previous connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Affinity {
    /// Frontends with the same ID share what they remember about the clients of [`Balancer::endpoints`].
    pub id: u32,
    /// The ID for the clients of [`Balancer::for_outside`].
    pub outside_id: u32,
    /// One of [`Options::timeouts`].
    pub seconds: u32,
}

/// The settings on which the table's rules depend.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options {
    /// The affinity timeouts that are in use, in seconds.
    pub timeouts: Vec<u32>,
    /// True if node ports are served on 127.0.0.1, which needs `route_localnet` and therefore a guard.
    pub has_loopback: bool,
}

/// The addresses that matter to all Services. The ranges in each list do not overlap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addresses {
    pub pod_ranges: Vec<Cidr>,
    pub local_pods: Vec<IpAddr>,
    /// Pairs each local pod that has no route to the node's addresses with the address from which it reaches itself.
    pub hairpin_sources: Vec<(IpAddr, IpAddr)>,
    /// The ranges of cluster addresses. Packets to unused addresses in them are dropped.
    pub service_ranges: Vec<Cidr>,
    /// The ranges in which the node's own addresses have node ports.
    pub node_port_ranges: Vec<Cidr>,
    /// Other nodes whose node ports this node translates for its own pods.
    pub remote_nodes: Vec<IpAddr>,
}

impl Host {
    pub const fn family(self) -> Family {
        match self {
            Host::Address(address) => Family::of(address),
            Host::Node(family) => family,
        }
    }

    pub const fn address(self) -> Option<IpAddr> {
        if let Host::Address(address) = self { Some(address) } else { None }
    }
}

impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host {
            Host::Address(address) => write!(f, "{}/{}", SocketAddr::new(address, self.port), self.protocol),
            Host::Node(_) => write!(f, "node port {}/{}", self.port, self.protocol),
        }
    }
}

impl Balancer {
    /// Returns the table's elements for this frontend.
    pub fn rows(&self) -> Vec<Row> {
        let Frontend { host, protocol, port } = self.frontend;
        let (sets, address) = (FrontendSets::of(host), host.address());
        let key = address.map(Value::from).into_iter().chain([protocol.into(), port.into()]);
        let row = |set: &'static Set, rest: &[Value]| {
            set.element(TABLE, key.clone().chain(rest.iter().cloned()).collect::<Arc<[Value]>>())
        };
        let flags = [
            (sets.known, true),
            (sets.refused, self.is_refused),
            (sets.masqueraded, self.masquerades_pods),
            (sets.only_local, self.for_outside.is_some()),
        ];
        let mut rows: Vec<Row> =
            flags.into_iter().filter(|(_, is_set)| *is_set).map(|(set, _)| row(set, &[])).collect();
        let for_outside = self.for_outside.as_deref().unwrap_or_default();
        for (map, endpoints) in
            [(sets.endpoints, self.endpoints.as_slice()), (sets.local_endpoints, for_outside)]
        {
            let slots = slots::assign(endpoints).into_iter();
            rows.extend(slots.map(|(slot, to)| row(map, &[slot.into(), to.ip().into(), to.port().into()])));
        }
        if let Some(Affinity { id, outside_id, seconds }) = self.affinity {
            let outside = self.for_outside.as_ref().map(|_| (sets.local_affinities, outside_id));
            for (map, id) in outside.into_iter().chain([(sets.affinities, id)]) {
                rows.extend([row(map, &[id.into()]), sets::TIMEOUTS.element(TABLE, (id, seconds))]);
            }
        }
        if let Some(address) = address {
            let family = host.family();
            rows.extend(self.owns_address.then(|| OWNED.element(TABLE, (address,))));
            rows.extend((!self.sources.is_empty()).then(|| row(&sets::RESTRICTED[family], &[])));
            rows.extend(self.sources.iter().map(|range| row(&sets::SOURCES[family], &[(*range).into()])));
        }
        rows
    }
}

impl Addresses {
    pub fn rows(&self) -> Vec<Row> {
        let ranges = [
            (&sets::POD_RANGES, &self.pod_ranges),
            (&sets::SERVICE_RANGES, &self.service_ranges),
            (&sets::NODE_PORT_RANGES, &self.node_port_ranges),
        ];
        let ranges = ranges
            .into_iter()
            .flat_map(|(set, all)| all.iter().map(move |range| set.element(TABLE, (*range, *range))));
        let pods = self.local_pods.iter().map(|pod| sets::LOCAL_PODS.element(TABLE, (*pod, *pod)));
        let nodes = self.remote_nodes.iter().map(|node| sets::REMOTE_NODES.element(TABLE, (*node,)));
        let hairpins = self.hairpin_sources.iter().map(|pair| sets::HAIRPIN_SOURCES.element(TABLE, *pair));
        ranges.chain(pods).chain(nodes).chain(hairpins).collect()
    }
}

/// Returns the frontends that the table translates. `read` returns a set's elements.
pub fn known_frontends(mut read: impl FnMut(&'static Set) -> Vec<Element>) -> Vec<Frontend> {
    let mut all = Vec::new();
    for family in Family::ALL {
        for kind in [Host::Address(Cidr::everything(family).first()), Host::Node(family)] {
            for element in read(FrontendSets::of(kind).known) {
                let [ref address @ .., Value::Protocol(protocol), Value::Port(port)] = *element.values else {
                    continue;
                };
                let host =
                    if let [Value::Address(address)] = *address { Host::Address(address) } else { kind };
                all.push(Frontend { host, protocol, port });
            }
        }
    }
    all
}
