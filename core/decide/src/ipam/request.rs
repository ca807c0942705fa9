//! Where a pod's addresses may be from: what the runtime and annotations ask for, and which pods the pools are for.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_model::{Cidr, Family, Name, NetworkName, PodName, Pool, PoolAccess, Runtime};
use tartan_objects::calico::{AddressAnnotations, IpPool, ObjectSelector};
use tartan_objects::label::texts;
use tartan_objects::network::Network;

use crate::ipam::blocks;
use crate::{Attach, Condition, Loan, Refused, World};

/// An address that Docker asks for before it adds the container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reservation {
    /// The range of the Docker network, which is a pool.
    pub pool: Cidr,
    /// The address; any unless given.
    pub address: Option<IpAddr>,
}

impl Reservation {
    pub(crate) fn candidates(&self) -> Candidates {
        self.address.map_or_else(|| Candidates::Pools(vec![self.pool]), Candidates::Address)
    }
}

/// A pod that needs addresses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressRequest {
    /// The pod.
    pub pod: PodName,
    /// Its uid in Kubernetes.
    pub uid: Option<String>,
    /// The network.
    pub network: NetworkName,
    /// The addresses that the runtime asks for; others are chosen.
    pub ips: Vec<IpAddr>,
    /// It gets no others: Docker asks for one of each family that the container is to have.
    pub only_ips: bool,
}

impl Attach {
    /// The addresses that it asks for.
    pub(crate) fn address_request(&self) -> AddressRequest {
        let Attach { pod, uid, network, ips, container, .. } = self;
        AddressRequest {
            pod: pod.clone(),
            uid: uid.clone(),
            network: network.clone(),
            ips: ips.clone(),
            only_ips: container.as_ref().map(|it| it.runtime) == Some(Runtime::Docker),
        }
    }
}

/// Where an address may be from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Candidates {
    /// It is this one.
    Address(IpAddr),
    /// From any of these pools.
    Pools(Vec<Cidr>),
}

impl Candidates {
    /// What any pod may have.
    pub(crate) fn for_all(network: &Network, family: Family) -> Candidates {
        let pools = network.pools.iter().filter(|pool| pool.family() == family);
        Candidates::Pools(pools.filter(|pool| pool.access() == PoolAccess::All).map(Pool::cidr).collect())
    }

    /// Whether the address may be from this block.
    pub(crate) fn include(&self, block: &Cidr) -> bool {
        match self {
            Candidates::Address(address) => block.contains(*address),
            Candidates::Pools(pools) => pools.iter().any(|pool| pool.covers(block)),
        }
    }
}

/// Whether a pod could be attached to a network now.
///
/// # Errors
/// When it could not.
pub fn admits(world: &World, network: &NetworkName) -> Result<(), Refused> {
    let served = world.networks.ready(network, &world.local)?;
    let mut families = Family::ALL.into_iter().filter(|family| served.gives(*family));
    match families.find(|family| blocks::needs_block(world, network, *family)) {
        Some(family) => Err(Refused::NoAddress { network: network.clone(), family, reason: None }),
        None => Ok(()),
    }
}

/// Whether this node has addresses for a pod now.
///
/// # Errors
/// When it has none. If that is [`Refused::NoAddress`] without a reason, the node claims a block for the pod once it knows
/// that the pod waits ([`crate::Update::Waiting`]).
pub fn admits_pod(world: &World, request: &AddressRequest) -> Result<(), Refused> {
    let network = world.networks.ready(&request.network, &world.local)?;
    let all = candidates(world, network, request)?;
    all.iter().try_for_each(|(family, from)| admits_address(world, network, *family, from))
}

/// Whether this node has such an address now; see [`World::admits_pod`].
pub(crate) fn admits_address(
    world: &World,
    network: &Network,
    family: Family,
    candidates: &Candidates,
) -> Result<(), Refused> {
    // A pod that comes home may be here before the address is back.
    if let Candidates::Address(address) = candidates
        && world.ipam.is_lent(&Loan { network: network.name.clone(), address: *address })
    {
        return Err(Refused::Lent(*address));
    }
    if has_room(world, network, family, candidates) {
        return Ok(());
    }
    if let Some(address) = world.ipam.address_to_borrow(network, candidates, &world.local) {
        return Err(world.ipam.not_held(network, address, &world.local, &world.peers));
    }
    // A block on its way back is free in a moment.
    let mut returning = world.ipam.returning().iter().filter(|(name, _)| *name == network.name);
    let reason = match returning.any(|(_, block)| candidates.include(block)) {
        true => None,
        false => blocks::next_block(world, network, family, candidates).err(),
    };
    if let Candidates::Address(address) = candidates
        && reason.is_some()
    {
        return Err(world.ipam.not_held(network, *address, &world.local, &world.peers));
    }
    Err(Refused::NoAddress { network: network.name.clone(), family, reason })
}

/// The block to claim for a pod that waits for an address.
pub(crate) fn awaited_block(world: &World, network: &Network, family: Family) -> Option<Cidr> {
    let awaited = awaited(world, network, family).filter(|it| !has_room(world, network, family, it));
    let mut awaited = awaited.filter(|it| world.ipam.address_to_borrow(network, it, &world.local).is_none());
    awaited.find_map(|candidates| blocks::next_block(world, network, family, &candidates).ok())
}

/// Whether a pod waits that may have an address of this block.
pub(crate) fn is_awaited(world: &World, network: &Network, block: &Cidr) -> bool {
    awaited(world, network, block.family()).any(|candidates| candidates.include(block))
}

/// Where the addresses may be from that pods and reservations wait for.
pub(crate) fn awaited(world: &World, network: &Network, family: Family) -> impl Iterator<Item = Candidates> {
    let requests = world.ipam.waiting().iter().filter(move |request| request.network == network.name);
    let of_pods =
        requests.filter_map(move |request| candidates(world, network, request).ok()?.remove(&family));
    of_pods.chain(awaited_reservations(world, network, family))
}

/// Whether this node has a block for an address, or has borrowed it. One that is asked for may be in use all the same.
pub(crate) fn has_room(world: &World, network: &Network, family: Family, candidates: &Candidates) -> bool {
    let may_be_used = match candidates {
        Candidates::Address(address) if world.ipam.borrowed_block(network, *address).is_some() => {
            return true;
        }
        Candidates::Address(_) => true,
        Candidates::Pools(_) => false,
    };
    let blocks = world.ipam.usable_blocks(network, family);
    let mut blocks = blocks.iter().filter(|block| candidates.include(block));
    blocks.any(|block| may_be_used || world.ipam.room(&network.name, block, &world.networks) > 0)
}

/// Where a pod's addresses may be from, by family; it gets none of the others.
pub(crate) fn candidates(
    world: &World,
    network: &Network,
    request: &AddressRequest,
) -> Result<BTreeMap<Family, Candidates>, Refused> {
    if !is_pod_reported(world, network, request) {
        return Err(Refused::PodNotReported);
    }
    let mut all = BTreeMap::new();
    for address in requested_addresses(world, network, request)? {
        let family = Family::of(address);
        if !network.has_family(family) {
            return Err(Refused::NoPool { address, network: network.name.clone() });
        }
        if let Some(Candidates::Address(other)) = all.insert(family, Candidates::Address(address)) {
            return Err(Refused::TwoAddresses(other, address));
        }
    }
    for family in Family::ALL.into_iter().filter(|_| !request.only_ips) {
        if !all.contains_key(&family) {
            let pools = pools_for(world, network, request, family)?;
            all.extend((!pools.is_empty()).then_some((family, Candidates::Pools(pools))));
        }
    }
    if all.is_empty() {
        let (network, namespace) = (network.name.clone(), request.pod.namespace.clone());
        return Err(Refused::NoPodPool { network, namespace });
    }
    Ok(all)
}

/// Whether the objects that decide about a pod are known, if the cluster reports them. Policies select it by its Pod. Its
/// address, which never changes, may depend on its Pod and its Namespace.
fn is_pod_reported(
    world: &World,
    network: &Network,
    AddressRequest { pod, uid, .. }: &AddressRequest,
) -> bool {
    let has_pod = world.workloads.local_pod(pod, uid.as_deref()).is_some();
    let is_reported = match world.networks.has_ip_pools(&network.name) {
        true => has_pod && world.workloads.namespace(&pod.namespace).is_some(),
        false => has_pod || !network.policy,
    };
    is_reported || !world.workloads.reports_own_pods()
}

/// The addresses that a pod shall have: the runtime's word counts before that of the pod's annotation.
fn requested_addresses(
    world: &World,
    network: &Network,
    request: &AddressRequest,
) -> Result<Vec<IpAddr>, Refused> {
    let [of_pod, _] = address_annotations(world, network, request);
    match of_pod {
        Some(annotations) if request.ips.is_empty() => {
            let addresses = annotations.addresses.iter();
            addresses.map(|text| text.parse().map_err(|_| Refused::BadAddress(text.clone()))).collect()
        }
        _ => Ok(request.ips.clone()),
    }
}

/// The pools that a pod's address of a family may be from: those that annotations name, else those that are for the pod.
fn pools_for(
    world: &World,
    network: &Network,
    request: &AddressRequest,
    family: Family,
) -> Result<Vec<Cidr>, Refused> {
    let mut annotations = address_annotations(world, network, request).into_iter().flatten();
    let named = annotations.find_map(|it| it.pools(family));
    if let Some(named) = named.filter(|named| !named.is_empty()) {
        return named.iter().map(|pool| named_pool(world, network, family, pool)).collect();
    }
    let pools = network.pools.iter().filter(|pool| pool.family() == family);
    Ok(pools.filter(|pool| is_for(world, network, pool, &request.pod.namespace)).map(Pool::cidr).collect())
}

/// Whether pods of a namespace get addresses from a pool without asking for it.
fn is_for(world: &World, network: &Network, pool: &Pool, namespace: &Name) -> bool {
    match pool.access() {
        PoolAccess::All => true,
        PoolAccess::Selected => {
            let labels = texts(&world.workloads.namespace_labels(namespace));
            namespaces_of(network, pool).is_some_and(|selector| selector.matches(&labels))
        }
        PoolAccess::Asking | PoolAccess::Nobody => false,
    }
}

/// Returns a condition if IPPools are for the pods of some namespaces, and none for those of one without labels.
pub(crate) fn namespaces_without_pool(world: &World) -> Option<Condition> {
    let network = world.networks.iter().find(|network| world.networks.has_ip_pools(&network.name))?;
    let is_for_unlabelled = |pool: &Pool| match pool.access() {
        PoolAccess::All => Some(true),
        PoolAccess::Selected => {
            Some(namespaces_of(network, pool)?.matches(&BTreeMap::<String, String>::new()))
        }
        PoolAccess::Asking | PoolAccess::Nobody => None,
    };
    let open: Vec<bool> = network.pools.iter().filter_map(is_for_unlabelled).collect();
    let is_for_some = !open.is_empty() && !open.contains(&true);
    is_for_some.then(|| Condition::PoolsForSome { network: network.name.clone() })
}

/// The pool that an annotation names, by the name of an IPPool or by its range.
fn named_pool(world: &World, network: &Network, family: Family, text: &str) -> Result<Cidr, Refused> {
    let object = world.objects.named::<IpPool>(text);
    let range = object.map_or_else(|| text.parse().ok(), |object| object.spec.cidr);
    let mut pools = network.pools.iter().filter(|pool| pool.family() == family && !pool.is_closed());
    let found = pools.find(|pool| Some(pool.cidr()) == range).map(Pool::cidr);
    let (pool, network) = (text.to_owned(), network.name.clone());
    found.ok_or(Refused::UnknownPool { pool, network, family })
}

/// What annotations say about a pod's addresses: its own, and those of its namespace. They are about the network of the
/// IPPools only.
fn address_annotations<'a>(
    world: &'a World,
    network: &Network,
    AddressRequest { pod, uid, .. }: &AddressRequest,
) -> [Option<&'a AddressAnnotations>; 2] {
    if !world.networks.has_ip_pools(&network.name) {
        return [None, None];
    }
    let of_pod = world.workloads.local_pod(pod, uid.as_deref()).and_then(|pod| pod.addresses.as_deref());
    let of_namespace = world.workloads.namespace(&pod.namespace);
    [of_pod, of_namespace.and_then(|namespace| namespace.addresses.as_deref())]
}

/// Where the addresses may be from that reservations wait for.
fn awaited_reservations(
    world: &World,
    network: &Network,
    family: Family,
) -> impl Iterator<Item = Candidates> {
    let is_awaited =
        move |wanted: &&Reservation| wanted.pool.family() == family && has_pool(network, &wanted.pool);
    world.ipam.reserving().iter().filter(is_awaited).map(Reservation::candidates)
}

/// The addresses of other nodes' blocks that pods wait for.
pub(crate) fn wanted_loans(world: &World, network: &Network) -> Vec<Loan> {
    let awaited = Family::ALL.into_iter().flat_map(|family| awaited(world, network, family));
    let lacking =
        awaited.filter_map(|candidates| world.ipam.address_to_borrow(network, &candidates, &world.local));
    lacking.map(|address| Loan::new(&network.name, address)).collect()
}

pub(crate) fn has_pool(network: &Network, range: &Cidr) -> bool {
    network.ranges().any(|pool| pool == *range)
}

/// The namespaces whose pods get addresses from a pool, where not all do.
fn namespaces_of<'a>(network: &'a Network, pool: &Pool) -> Option<&'a ObjectSelector> {
    network.pool_options.get(&pool.cidr())?.namespaces.as_ref()
}
