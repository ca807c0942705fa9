//! The sets and maps of the table for Services.

use tartan_model::Family;

use super::Host;
use crate::by_family;
use crate::nftables::KeyType::{Address, Mark, Port, Prefix, Priority, Protocol};
use crate::nftables::{ByFamily, Data, Field, Set};

/// Maximum number of clients with session affinity in each address family.
const MAX_CLIENTS: u32 = 262_144;

/// Maps an affinity ID and a client to the address of the client's last endpoint. nft 1.0.6 aborts on a rule that updates a map
/// if a field follows an IPv6 address in the key or the value. So the ID comes first, and the port is in [`CLIENT_PORTS`].
pub static CLIENTS: ByFamily = by_family!("client_addresses", |name, F| {
    Set::new(name, &[Priority, Address(F)]).with(Data::Learned(&[Address(F)])).limited_to(MAX_CLIENTS)
});
/// Maps the keys of [`CLIENTS`] to the endpoint's port.
pub static CLIENT_PORTS: ByFamily = by_family!("client_ports", |name, F| {
    Set::new(name, &[Priority, Address(F)]).with(Data::Learned(&[Port])).limited_to(MAX_CLIENTS)
});
/// Pairs each affinity ID with its timeout in seconds.
pub(super) static TIMEOUTS: Set = Set::new("affinity_timeouts", &[Priority, Mark]);
/// The addresses that only Services use.
pub static OWNED: ByFamily = by_family!("owned", |name, F| Set::new(name, &[Address(F)]));
/// The frontends that accept only the clients in [`SOURCES`].
pub(super) static RESTRICTED: ByFamily =
    by_family!("restricted", |name, F| Set::new(name, &[Address(F), Protocol, Port]));
pub(super) static SOURCES: ByFamily =
    by_family!("sources", |name, F| Set::new(name, &[Address(F), Protocol, Port, Prefix(F)]).intervals());
pub(super) static REMOTE_NODES: ByFamily =
    by_family!("remote_nodes", |name, F| Set::new(name, &[Address(F)]));

/// The source addresses with which pods reach themselves, if they have no route to the node's addresses.
pub(super) static HAIRPIN_SOURCES: ByFamily =
    by_family!("hairpin_sources", |name, F| Set::new(name, &[Address(F)]).with(Data::Values(&[Address(F)])));

// Each element of these sets is paired with itself.
pub(super) static LOCAL_PODS: ByFamily = by_family!("local_pods", |name, F| Set::new(name, &[Address(F); 2]));
pub(super) static POD_RANGES: ByFamily =
    by_family!("pod_ranges", |name, F| Set::new(name, &[Prefix(F); 2]).intervals());
pub(super) static SERVICE_RANGES: ByFamily =
    by_family!("service_ranges", |name, F| Set::new(name, &[Prefix(F); 2]).intervals());
pub(super) static NODE_PORT_RANGES: ByFamily =
    by_family!("node_port_ranges", |name, F| Set::new(name, &[Prefix(F); 2]).intervals());

/// The sets whose keys start with a frontend. They exist once for addresses and once for node ports, in each family.
pub(super) struct FrontendSets {
    pub(super) known: &'static Set,
    pub(super) refused: &'static Set,
    /// The frontends at which pods are masqueraded too.
    pub(super) masqueraded: &'static Set,
    /// The frontends that have separate endpoints for clients outside the cluster.
    pub(super) only_local: &'static Set,
    /// Maps a frontend and a slot to an endpoint.
    pub(super) endpoints: &'static Set,
    pub(super) local_endpoints: &'static Set,
    /// Maps a frontend to its affinity ID.
    pub(super) affinities: &'static Set,
    pub(super) local_affinities: &'static Set,
}

/// Makes `nft` list the slot of a map to endpoints as a random number, not as a mark. Returns other sets unchanged.
const fn with_slot_type(set: Set, family: Family) -> Set {
    const fn fields(family: Family) -> [Field; 6] {
        let (address, port) = (Field::Destination(family), Field::DestinationPort);
        [address, Field::Protocol, port, Field::Random { first: 0, count: 1 }, address, port]
    }
    let all @ [_, without_address @ ..] = match family {
        Family::Ipv4 => const { &fields(Family::Ipv4) },
        Family::Ipv6 => const { &fields(Family::Ipv6) },
    };
    match set.key {
        [Address(_), .., Mark] => set.listed_as(all),
        [.., Mark] => set.listed_as(without_address),
        _ => set,
    }
}

/// Declares two sets for each family, with the key of an address frontend and with that of a node port, and selects one.
macro_rules! frontend_set {
    ($host:expr, $name:literal, $port_name:literal, [$($more:expr),*], |$family:ident| $data:expr) => {{
        static OF_ADDRESS: ByFamily = by_family!($name, |name, $family| {
            with_slot_type(Set::new(name, &[Address($family), Protocol, Port, $($more),*]).with($data), $family)
        });
        static OF_PORT: ByFamily =
            by_family!($port_name, |name, $family| with_slot_type(Set::new(name, &[Protocol, Port, $($more),*]).with($data), $family));
        match $host {
            Host::Address(address) => &OF_ADDRESS[Family::of(address)],
            Host::Node(family) => &OF_PORT[family],
        }
    }};
}

impl FrontendSets {
    pub(super) fn of(host: Host) -> FrontendSets {
        FrontendSets {
            known: frontend_set!(host, "known", "port_known", [], |F| Data::None),
            refused: frontend_set!(host, "refused", "port_refused", [], |F| Data::None),
            masqueraded: frontend_set!(host, "masqueraded", "port_masqueraded", [], |F| Data::None),
            only_local: frontend_set!(host, "only_local", "port_only_local", [], |F| Data::None),
            endpoints: frontend_set!(host, "endpoints", "port_endpoints", [Mark], |F| {
                Data::Values(&[Address(F), Port])
            }),
            local_endpoints: frontend_set!(host, "local_endpoints", "port_local_endpoints", [Mark], |F| {
                Data::Values(&[Address(F), Port])
            }),
            affinities: frontend_set!(host, "affinity_ids", "port_affinity_ids", [], |F| Data::Values(&[
                Priority
            ])),
            local_affinities: frontend_set!(host, "local_affinity_ids", "port_local_affinity_ids", [], |F| {
                Data::Values(&[Priority])
            }),
        }
    }

    pub(super) fn all(&self) -> [&'static Set; 8] {
        let FrontendSets { known, refused, masqueraded, only_local, .. } = *self;
        let FrontendSets { endpoints, local_endpoints, affinities, local_affinities, .. } = *self;
        [known, refused, masqueraded, only_local, endpoints, local_endpoints, affinities, local_affinities]
    }
}

/// Returns the sets that are not [`FrontendSets`].
pub(super) fn others() -> impl Iterator<Item = &'static Set> {
    let addresses = [&CLIENTS, &CLIENT_PORTS, &OWNED, &RESTRICTED, &SOURCES, &REMOTE_NODES, &LOCAL_PODS];
    let ranges = [&POD_RANGES, &SERVICE_RANGES, &NODE_PORT_RANGES];
    addresses.into_iter().chain(ranges).chain([&HAIRPIN_SOURCES]).flat_map(|sets| &sets.0).chain([&TIMEOUTS])
}
