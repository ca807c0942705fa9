//! Rules by DNS name: which pods' answers the agent reads, and what their lookups mean for policies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use tartan_api::flows::Party;
use tartan_lookups::{ClientSettings, Lifetime, Lookup, LookupSource};
use tartan_model::{DomainName, Endpoint, NAME_SERVERS, NameSet, NetworkName, PodName};
use tartan_objects::istio::ROOT_NAMESPACE;
use tartan_objects::network::{LOOKUP_GRACE_SECONDS, Network};
use tartan_policy::explain::Flow;

use crate::policy::endpoints::EndpointId;
use crate::{Phase, Scope, World, addresses};

/// The addresses of Kubernetes' NodeLocal DNSCache: the usual one, and Kubespray's.
const NODE_LOCAL_CACHES: [Ipv4Addr; 2] = [Ipv4Addr::new(169, 254, 20, 10), Ipv4Addr::new(169, 254, 25, 10)];

/// The World's knowledge about DNS.
#[derive(Debug, Clone, Default)]
pub struct Lookups {
    /// Only queries read this. No decision depends on it.
    pub(crate) source: LookupHandle,
    /// The addresses of Kubernetes' DNS Service.
    pub(crate) cluster_resolvers: Vec<IpAddr>,
}

/// Access to the lookups of this node's pods, which other threads keep up to date.
#[derive(Debug, Clone, Default)]
pub struct LookupHandle(pub Option<Arc<dyn LookupSource>>);

impl PartialEq for LookupHandle {
    fn eq(&self, other: &LookupHandle) -> bool {
        let pointer =
            |handle: &LookupHandle| handle.0.as_ref().map(|source| Arc::as_ptr(source).cast::<()>());
        pointer(self) == pointer(other)
    }
}

impl Eq for LookupHandle {}

/// Which kind of connection is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Age {
    New,
    /// The connection has passed, so expired lookups count too.
    Established,
}

/// Returns the settings for each address of this node's pods.
pub fn lookup_clients(world: &World) -> BTreeMap<IpAddr, ClientSettings> {
    clients_of(world, &Vec::from_iter(clients(world)))
}

/// Returns the settings of the pods that are being added. Returns `None` if another pod or a rule has changed, which needs
/// [`lookup_clients`]. So does a change of [`lookup_defaults`].
pub fn changed_lookup_clients(
    world: &World,
    dirty: &BTreeSet<Scope>,
) -> Option<BTreeMap<IpAddr, ClientSettings>> {
    // The defaults do not cover the pods of a deleted network, and ztunnel's settings depend on all pods.
    if clients(world)
        .any(|endpoint| world.networks.get(&endpoint.network).is_none() || is_ztunnel(world, endpoint))
    {
        return None;
    }
    let mut namespaces = BTreeSet::new();
    for scope in dirty {
        match scope {
            Scope::PeerSet(_) => return None,
            Scope::Endpoint(key) => {
                let attached = world.workloads.endpoint(key).filter(|it| it.phase == Phase::Adding)?;
                namespaces.insert(&attached.endpoint.netns.path);
            }
            _ => {}
        }
    }
    let changed = clients(world).filter(|endpoint| namespaces.contains(&endpoint.netns.path));
    Some(clients_of(world, &Vec::from_iter(changed)))
}

/// Returns the settings that the pods of each network share.
pub fn lookup_defaults(world: &World) -> BTreeMap<NetworkName, ClientSettings> {
    world.networks.iter().map(|network| (network.name.clone(), defaults(world, Some(network)))).collect()
}

/// Returns the interfaces whose lookups are read. A new pod may look up a name as soon as its interface is up.
fn clients(world: &World) -> impl Iterator<Item = &Endpoint> {
    world.workloads.endpoints().filter(|it| it.phase != Phase::Leaving).map(|it| &it.endpoint)
}

fn defaults(world: &World, network: Option<&Network>) -> ClientSettings {
    ClientSettings {
        trusted_resolvers: resolvers_of(world, network).into(),
        pools: world.networks.iter().flat_map(Network::ranges).collect(),
        lifetime: Lifetime {
            grace_seconds: network.map_or(LOOKUP_GRACE_SECONDS, |network| network.lookup_grace_seconds),
            renews: network.is_some_and(|network| network.lookup_renewal),
        },
        is_provisional: !world.local.in_sync(),
        ..ClientSettings::default()
    }
}

/// Returns the settings for the addresses of `endpoints`, which must include all interfaces of their pods.
fn clients_of(world: &World, endpoints: &[&Endpoint]) -> BTreeMap<IpAddr, ClientSettings> {
    let mut by_pod: BTreeMap<(&PodName, &str), Vec<IpAddr>> = BTreeMap::new();
    for endpoint in endpoints {
        by_pod.entry((&endpoint.pod, &endpoint.netns.path)).or_default().extend(&endpoint.addresses);
    }
    let by_network = lookup_defaults(world);
    let mut clients = BTreeMap::new();
    for endpoint in endpoints {
        let settings = ClientSettings {
            owner: format!("{} {}", endpoint.key, endpoint.since_ms),
            addresses: by_pod.get(&(&endpoint.pod, &endpoint.netns.path)).cloned().unwrap_or_default(),
            sets: name_sets(world, endpoint),
            ..by_network.get(&endpoint.network).cloned().unwrap_or_else(|| defaults(world, None))
        };
        clients.extend(endpoint.addresses.iter().map(|address| (*address, settings.clone())));
    }
    let ztunnels = endpoints.iter().filter(|endpoint| is_ztunnel(world, endpoint));
    for address in ztunnels.flat_map(|endpoint| &endpoint.addresses) {
        share_lookups(&mut clients, *address);
    }
    clients
}

/// Returns true for Istio's node proxy, in the namespaces in which Istio's guides install it.
fn is_ztunnel(world: &World, endpoint: &Endpoint) -> bool {
    [ROOT_NAMESPACE, "kube-system"].contains(&endpoint.pod.namespace.as_str())
        && world.workloads.labels_of(endpoint).get("app").is_some_and(|app| app.as_str() == "ztunnel")
}

/// Makes ztunnel's lookups count for the pods with rules by name. It resolves the hosts of ServiceEntries itself, and then
/// connects from the pod's address.
fn share_lookups(clients: &mut BTreeMap<IpAddr, ClientSettings>, ztunnel: IpAddr) {
    let (mut addresses, mut sets) = (BTreeSet::new(), BTreeMap::new());
    for (address, settings) in clients.iter().filter(|(_, settings)| !settings.sets.is_empty()) {
        addresses.insert(*address);
        sets.extend(settings.sets.iter().map(|set| (set.id, set.clone())));
    }
    let Some(settings) = clients.get_mut(&ztunnel) else { return };
    addresses.extend(&settings.addresses);
    settings.addresses = addresses.into_iter().collect();
    // Only the answers to a pod with names are held until their addresses are allowed.
    settings.sets = sets.into_values().collect();
}

/// Returns the local pod that has an address.
pub fn local_pod_at(world: &World, address: IpAddr) -> Option<&PodName> {
    world.workloads.with_address(address).map(|endpoint| &endpoint.pod)
}

pub(crate) fn name_sets(world: &World, endpoint: &Endpoint) -> Vec<Arc<NameSet>> {
    world.policy.engine().name_sets(&EndpointId::pod(world.local.id(), &endpoint.key))
}

/// Returns the client's lookups that returned the server's address, newest first. Returns none if that is a pod's address.
pub(crate) fn of_flow(world: &World, flow: &Flow) -> Vec<Lookup> {
    let Some(source) = &world.lookups.source.0 else { return Vec::new() };
    if addresses::network_containing(world, flow.server).is_some() {
        return Vec::new();
    }
    source.of_address(flow.client, flow.server)
}

/// Returns the names by which rules match the server of a connection.
pub(crate) fn names(world: &World, flow: &Flow, age: Age) -> Vec<DomainName> {
    let counts =
        |lookup: &&Lookup| lookup.untrusted.is_none() && (age == Age::Established || !lookup.is_expired);
    let lookups = of_flow(world, flow);
    if age == Age::New && !lookups.is_empty() && failure(world).is_some() {
        return Vec::new();
    }
    lookups.iter().filter(counts).flat_map(|lookup| lookup.names.iter().cloned()).collect()
}

/// Records the names by which the client has looked up a connection's server at trusted resolvers. Expired lookups count only
/// if there is no other. Returns true in that case.
pub(crate) fn name_server(world: &World, flow: &Flow, server: &mut Party) -> bool {
    let mut lookups = of_flow(world, flow);
    lookups.retain(|lookup| lookup.untrusted.is_none() && !lookup.names.is_empty());
    let is_expired = lookups.iter().all(|lookup| lookup.is_expired);
    lookups.retain(|lookup| lookup.is_expired == is_expired);
    let Some(latest) = lookups.first() else { return false };
    server.name = latest.names.first().cloned();
    server.aliases = latest.names.iter().skip(1).cloned().collect();
    let asked = lookups.iter().filter_map(|lookup| lookup.names.first());
    server.other_names = asked.filter(|name| server.name.as_ref() != Some(name)).cloned().collect();
    is_expired
}

/// Returns the resolvers that any network trusts.
pub fn trusted_resolvers(world: &World) -> BTreeSet<IpAddr> {
    world.networks.iter().flat_map(|network| resolvers_of(world, Some(network))).collect()
}

/// Returns the resolvers whose answers count for a network's pods.
pub(crate) fn resolvers_of(world: &World, network: Option<&Network>) -> Vec<IpAddr> {
    if let Some(network) = network.filter(|network| !network.trusted_resolvers.is_empty()) {
        network.trusted_resolvers.clone()
    } else if world.workloads.reports_own_pods() {
        world.lookups.cluster_resolvers.iter().copied().chain(NODE_LOCAL_CACHES.map(IpAddr::V4)).collect()
    } else {
        NAME_SERVERS.iter().chain(world.local.resolvers()).copied().collect()
    }
}

pub(crate) fn failure(world: &World) -> Option<String> {
    world.lookups.source.0.as_ref()?.failure()
}
