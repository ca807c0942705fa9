//! A *detour* leads a waypoint to other servers than the pods of the Service that the client has addressed. Tartan does not
//! know which requests take it, so the policies must allow all of its servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::slice;

use tartan_model::{Cidr, DomainName, Name, NameMatch, ObjectName};
use tartan_objects::istio::routes::Host;

use super::exit::Exit;
use super::ports::target_ports;
use super::route::Addressing;
use super::waypoint;
use crate::Selector;
use crate::engine::{Engine, Key};
use crate::form::{Endpoint, Ports, Rule};
use crate::kubernetes::with_labels;
use crate::labels::LabelMap;
use crate::ranges::AddressRanges;

/// One port of a Service or ServiceEntry that uses a waypoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Detour {
    pub(crate) origin: Origin,
    pub(crate) waypoint: ObjectName,
    /// The addresses and the port to which clients connect.
    pub(crate) addresses: AddressRanges,
    pub(crate) port: u16,
    pub(crate) destinations: Vec<Destination>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Origin {
    Service(ObjectName),
    Entry(ObjectName, Vec<Host>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    Pods {
        namespace: Name,
        labels: LabelMap,
        port: Ports,
        /// The waypoint does not know that it connects to these pods, so it opens no tunnel.
        is_plain: bool,
    },
    Address(SocketAddr),
    /// The address in these ranges to which the client has connected, and a port.
    Original(AddressRanges, u16),
    /// The waypoint resolves the name, so it may have any address outside the cluster.
    Name(DomainName, u16),
}

impl Detour {
    /// Returns the servers whose addresses are known, for a client that has connected to `original`.
    pub(crate) fn servers<K: Key>(&self, engine: &Engine<K>, original: IpAddr) -> BTreeSet<SocketAddr> {
        self.destinations.iter().flat_map(|destination| destination.servers(engine, original)).collect()
    }

    /// Returns the servers that are known only by their names.
    pub(crate) fn named<K: Key>(&self, engine: &Engine<K>) -> Vec<Exit> {
        let named = self.destinations.iter().filter(|it| matches!(it, Destination::Name(..)));
        named.filter_map(|destination| destination.exit(engine.pools())).collect()
    }
}

impl Destination {
    /// Marks pods that the waypoint reaches through a cluster IP or the cluster's DNS.
    pub(super) fn plain(mut self) -> Destination {
        if let Destination::Pods { is_plain, .. } = &mut self {
            *is_plain = true;
        }
        self
    }

    pub(super) fn is_plain(&self) -> bool {
        matches!(self, Destination::Pods { is_plain: true, .. } | Destination::Original(..))
    }

    /// Returns the addresses and ports, for a client that has connected to `original`. A name has none.
    pub(crate) fn servers<K: Key>(&self, engine: &Engine<K>, original: IpAddr) -> Vec<SocketAddr> {
        match self {
            Destination::Pods { namespace, labels, port, .. } => {
                let mut all = Vec::new();
                for (_, pod) in engine.pods_in(namespace, &with_labels(labels, Selector::All)) {
                    let address = pod.addresses.iter().min_by_key(|it| it.is_ipv4() != original.is_ipv4());
                    let ports = target_ports(pod, port).into_iter();
                    all.extend(ports.filter_map(|port| Some(SocketAddr::new(*address?, port))));
                }
                all
            }
            Destination::Address(server) => vec![*server],
            Destination::Original(_, port) => vec![SocketAddr::new(original, *port)],
            Destination::Name(..) => Vec::new(),
        }
    }

    /// Returns the part that is outside the pods' address pools.
    fn exit(&self, pools: &AddressRanges) -> Option<Exit> {
        let (addresses, name, port) = match self {
            Destination::Pods { .. } => return None,
            Destination::Address(server) => {
                (AddressRanges::of([Cidr::host(server.ip())]), None, server.port())
            }
            Destination::Original(addresses, port) => (addresses.clone(), None, *port),
            Destination::Name(name, port) => (AddressRanges::everything(), Some(name.clone()), *port),
        };
        Some(Exit { addresses: addresses.without(pools), name, port })
    }

    fn may_have_pods_outside<K: Key>(&self, engine: &Engine<K>, home: Option<&Name>) -> bool {
        match self {
            Destination::Pods { namespace, .. } => Some(namespace) != home,
            Destination::Address(server) => engine.pools().contains(server.ip()),
            Destination::Original(addresses, _) => !addresses.intersection(engine.pools()).is_empty(),
            Destination::Name(..) => false,
        }
    }
}

/// All detours, and what they mean for waypoints that do not ask the agent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Detours {
    pub(crate) all: Vec<Detour>,
    /// For each waypoint, the outside servers that its detours include and its egress policies allow.
    pub(crate) exits: BTreeMap<ObjectName, Vec<Exit>>,
    /// The namespaces whose waypoints lead to pods in other namespaces.
    pub(crate) shared: BTreeSet<String>,
    pub(crate) targets: Targets,
}

/// The pods to which detours lead, each with the waypoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Targets {
    by_labels: BTreeMap<Name, BTreeSet<(LabelMap, ObjectName)>>,
    by_address: BTreeMap<ObjectName, AddressRanges>,
}

impl Targets {
    fn add(&mut self, waypoint: &ObjectName, destination: &Destination, pools: &AddressRanges) {
        let addresses = match destination {
            Destination::Pods { namespace, labels, .. } => {
                self.by_labels
                    .entry(namespace.clone())
                    .or_default()
                    .insert((labels.clone(), waypoint.clone()));
                return;
            }
            Destination::Address(server) => AddressRanges::of([Cidr::host(server.ip())]).intersection(pools),
            Destination::Original(addresses, _) => addresses.intersection(pools),
            Destination::Name(..) => return,
        };
        if !addresses.is_empty() {
            let known = self.by_address.entry(waypoint.clone()).or_default();
            *known = AddressRanges::union([&*known, &addresses]);
        }
    }

    /// Returns the waypoints that a detour leads to this pod.
    pub(crate) fn waypoints_of<'a>(&'a self, pod: &'a Endpoint) -> impl Iterator<Item = &'a ObjectName> {
        let has = |(key, value): (&String, &String)| {
            pod.labels.get(key.as_str()).is_some_and(|it| it.as_str() == value)
        };
        let of_namespace = pod.namespace.as_ref().and_then(|namespace| self.by_labels.get(namespace));
        let by_labels = of_namespace.into_iter().flatten().filter(move |(labels, _)| labels.iter().all(has));
        let by_address =
            self.by_address.iter().filter(|(_, all)| pod.addresses.iter().any(|it| all.contains(*it)));
        by_labels.map(|(_, waypoint)| waypoint).chain(by_address.map(|(waypoint, _)| waypoint))
    }
}

impl Detours {
    pub(crate) fn new<K: Key>(engine: &Engine<K>, all: Vec<Detour>) -> Detours {
        let mut detours = Detours::default();
        let conditions = BTreeSet::from_iter(name_conditions(engine));
        // Exits that no rule can tell apart are evaluated together.
        let mut merged: BTreeMap<(&ObjectName, u16, Option<DomainName>), Vec<AddressRanges>> =
            BTreeMap::new();
        for Detour { waypoint, destinations, .. } in &all {
            for destination in destinations {
                detours.targets.add(waypoint, destination, engine.pools());
                if destination.may_have_pods_outside(engine, waypoint.namespace.as_ref()) {
                    detours.shared.extend(waypoint.namespace.iter().map(ToString::to_string));
                }
                if let Some(Exit { addresses, name, port }) = destination.exit(engine.pools()) {
                    let name =
                        name.filter(|name| conditions.iter().any(|it| it.has_name(slice::from_ref(name))));
                    merged.entry((waypoint, port, name)).or_default().push(addresses);
                }
            }
        }
        for ((waypoint, port, name), parts) in merged {
            let exit = Exit { addresses: AddressRanges::union(&parts), name, port };
            let exit = exit.allowed_to(engine, &waypoint::pods_of(engine, waypoint));
            if !exit.addresses.is_empty() {
                detours.exits.entry(waypoint.clone()).or_default().push(exit);
            }
        }
        Detours { all, ..detours }
    }

    /// Returns the detours of the address and port to which a client connects.
    pub(crate) fn at(&self, server: SocketAddr) -> impl Iterator<Item = &Detour> {
        self.all
            .iter()
            .filter(move |detour| detour.port == server.port() && detour.addresses.contains(server.ip()))
    }

    /// Returns the detour of the Service or ServiceEntry that a client has addressed. `port` is the server's port in the flow.
    pub(crate) fn of(&self, addressing: &Addressing, port: u16) -> Option<&Detour> {
        self.all.iter().find(|detour| match (&detour.origin, addressing) {
            (Origin::Service(own), Addressing::Service(name, used)) => own == name && detour.port == *used,
            (Origin::Entry(own, _), Addressing::Entry(name)) => own == name && detour.port == port,
            _ => false,
        })
    }

    /// Returns the ServiceEntry that takes a client's connections to an address, or to a name. One in the client's namespace
    /// comes first.
    pub(crate) fn entry(
        &self,
        home: Option<&Name>,
        server: SocketAddr,
        name: Option<&DomainName>,
    ) -> Option<&ObjectName> {
        let host = name.map(|name| Host::new(name.as_str(), "default"));
        let of_port = self.all.iter().filter(|detour| detour.port == server.port());
        let matching = of_port.filter_map(|detour| {
            let Origin::Entry(entry, hosts) = &detour.origin else { return None };
            let is_named = host.as_ref().is_some_and(|host| hosts.iter().any(|own| own.overlaps(host)));
            (is_named || detour.addresses.contains(server.ip())).then_some(entry)
        });
        matching.min_by_key(|entry| entry.namespace.as_ref() != home)
    }
}

/// Returns the conditions of all rules by name.
pub(super) fn name_conditions<K: Key>(engine: &Engine<K>) -> impl Iterator<Item = &NameMatch> {
    let rules = engine.enforced_policies().flat_map(|policy| policy.egress.iter().flatten());
    rules.flat_map(Rule::names).map(AsRef::as_ref)
}
