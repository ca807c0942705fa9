//! Determines which addresses a pod may get, based on the runtime's request, on annotations and on the pools'
//! selectors.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_ipam::IpamError;
use tartan_model::{Cidr, Family, LoanPurpose, Name, NetworkName, PodName, Pool, PoolAccess, Runtime};
use tartan_objects::calico::{AddressAnnotations, IpPool, ObjectSelector};
use tartan_objects::label::texts;
use tartan_objects::network::Network;

use crate::ipam::{blocks, borrowing};
use crate::{Attach, Condition, Loan, Refused, World};

/// A request for an address that Docker sends before it adds the container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reservation {
    /// The subnet of the Docker network, which must equal a pool.
    pub pool: Cidr,
    /// The requested address, or `None` for any address in the pool.
    pub address: Option<IpAddr>,
}

impl Reservation {
    pub(crate) fn candidates(&self) -> Candidates {
        self.address.map_or_else(|| Candidates::Pools(vec![self.pool]), Candidates::Address)
    }
}

/// A pod's request for addresses in one network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressRequest {
    pub pod: PodName,
    /// The pod's UID in Kubernetes.
    pub uid: Option<String>,
    pub network: NetworkName,
    /// Addresses that the runtime requests explicitly. Addresses of the remaining families are allocated automatically.
    pub ips: Vec<IpAddr>,
    /// True if the pod gets no addresses other than `ips`. Docker requests one for each family that the container
    /// needs.
    pub only_ips: bool,
}

impl Attach {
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

/// The addresses from which a pod's address of one family may be chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Candidates {
    /// Exactly this address.
    Address(IpAddr),
    /// Any address in these pools.
    Pools(Vec<Cidr>),
}

impl Candidates {
    /// Returns the candidates for an ordinary pod: the pools that are open to all pods.
    pub(crate) fn for_all(network: &Network, family: Family) -> Candidates {
        let pools = network.pools.iter().filter(|pool| pool.family() == family);
        Candidates::Pools(pools.filter(|pool| pool.access() == PoolAccess::All).map(Pool::cidr).collect())
    }

    /// Returns true if the address may come from this block.
    pub(crate) fn include(&self, block: &Cidr) -> bool {
        match self {
            Candidates::Address(address) => block.contains(*address),
            Candidates::Pools(pools) => pools.iter().any(|pool| pool.covers(block)),
        }
    }
}

/// Checks whether an ordinary pod could be attached to a network now.
///
/// # Errors
/// Fails if the network is not ready, or if this node has no free address in it.
pub fn admits(world: &World, network: &NetworkName) -> Result<(), Refused> {
    let served = world.networks.ready(network, &world.local)?;
    let mut families = Family::ALL.into_iter().filter(|family| served.assigns_family(*family));
    let lacks_address = |family: &Family| {
        blocks::needs_block(world, network, *family) && !blocks::is_on_demand(world, served, *family)
    };
    match families.find(lacks_address) {
        Some(family) => Err(Refused::NoAddress { network: network.clone(), family, reason: None }),
        None => Ok(()),
    }
}

/// Checks whether this node has the addresses that a pod needs.
///
/// # Errors
/// Fails if an address is unavailable. After [`Refused::NoAddress`] without a reason, the caller reports the pod in
/// [`crate::Update::Waiting`], and the node then claims a block for it.
pub fn admits_pod(world: &World, request: &AddressRequest) -> Result<(), Refused> {
    let network = world.networks.ready(&request.network, &world.local)?;
    let all = candidates(world, network, request)?;
    all.iter().try_for_each(|(family, from)| admits_address(world, network, *family, from))
}

/// Checks whether this node has an address among these candidates. See [`admits_pod`].
pub(crate) fn admits_address(
    world: &World,
    network: &Network,
    family: Family,
    candidates: &Candidates,
) -> Result<(), Refused> {
    // A pod that moves back to this node may arrive before the other node has returned its address.
    if let Candidates::Address(address) = candidates
        && is_on_other_node(world, network, *address)
    {
        return Err(Refused::Lent(*address));
    }
    if has_room(world, network, family, candidates) {
        return Ok(());
    }
    if let Some(address) = world.ipam.address_to_borrow(network, candidates, &world.local) {
        return Err(world.ipam.not_held(network, address, &world.local, &world.peers));
    }
    if let Candidates::Address(address) = *candidates
        && let Some((block, lender)) = borrowing::lender_of(world, network, address)
    {
        return Err(match tartan_ipam::is_for_pods(&block, address) {
            true => Refused::NotLent { address, owner: Some(world.peers.name_of(&lender)) },
            false => Refused::NotFree(IpamError::Reserved { address, block }),
        });
    }
    // A block that is being returned can be claimed again shortly, so the pool does not count as exhausted.
    let mut returning = world.ipam.returning().iter().filter(|(name, _)| *name == network.name);
    let is_returning = returning.any(|(_, block)| candidates.include(block));
    let reason = match is_returning || borrowing::can_borrow(world, network, family, candidates) {
        true => None,
        false => blocks::next_block(world, network, family, candidates).err(),
    };
    if let Candidates::Address(address) = candidates
        && reason.is_some()
    {
        return Err(match borrowing::obstacle(world, network, *address) {
            Some(reason) => Refused::NotBorrowed { address: *address, reason },
            None => world.ipam.not_held(network, *address, &world.local, &world.peers),
        });
    }
    Err(Refused::NoAddress { network: network.name.clone(), family, reason })
}

/// Returns true if another node has borrowed an address or holds it as a block of its own.
fn is_on_other_node(world: &World, network: &Network, address: IpAddr) -> bool {
    world.ipam.is_lent(&Loan::new(&network.name, address))
        || world.ipam.is_withheld(network, address)
        || world
            .ipam
            .owner(&network.name, &Cidr::host(address))
            .is_some_and(|owner| owner != world.local.id())
}

/// Returns the block to claim for a pod that waits for an address.
pub(crate) fn awaited_block(world: &World, network: &Network, family: Family) -> Option<Cidr> {
    let awaited = awaited(world, network, family).filter(|it| !has_room(world, network, family, it));
    let mut awaited = awaited.filter(|it| world.ipam.address_to_borrow(network, it, &world.local).is_none());
    awaited.find_map(|candidates| blocks::next_block(world, network, family, &candidates).ok())
}

/// Returns the addresses that this node must borrow from other nodes for its waiting pods.
pub(crate) fn wanted_loans(world: &World, network: &Network) -> Vec<Loan> {
    let awaited = Family::ALL.into_iter().flat_map(|family| awaited(world, network, family));
    let lacking =
        awaited.filter_map(|candidates| world.ipam.address_to_borrow(network, &candidates, &world.local));
    lacking.map(|address| Loan::new(&network.name, address)).collect()
}

/// Returns true if a waiting pod or reservation could use an address of this block.
pub(crate) fn is_awaited(world: &World, network: &Network, block: &Cidr) -> bool {
    awaited(world, network, block.family()).any(|candidates| candidates.include(block))
}

/// Returns the candidates of every waiting pod and reservation, and of the node if it needs a single address for itself.
pub(crate) fn awaited(world: &World, network: &Network, family: Family) -> impl Iterator<Item = Candidates> {
    let for_node = world.ipam.loans.wanted_for_node.get(&(network.name.clone(), family));
    awaited_by_pods(world, network, family).chain(for_node.cloned().map(Candidates::Pools))
}

/// Returns the candidates of every waiting pod and reservation.
pub(crate) fn awaited_by_pods(
    world: &World,
    network: &Network,
    family: Family,
) -> impl Iterator<Item = Candidates> {
    let requests = world.ipam.waiting().iter().filter(move |request| request.network == network.name);
    let of_pods =
        requests.filter_map(move |request| candidates(world, network, request).ok()?.remove(&family));
    of_pods.chain(awaited_reservations(world, network, family))
}

/// Returns the candidates of every waiting Docker reservation.
fn awaited_reservations(
    world: &World,
    network: &Network,
    family: Family,
) -> impl Iterator<Item = Candidates> {
    let is_awaited =
        move |wanted: &&Reservation| wanted.pool.family() == family && has_pool(network, &wanted.pool);
    world.ipam.reserving().iter().filter(is_awaited).map(Reservation::candidates)
}

/// Returns true if this node has a block with a free address among the candidates. For an explicitly requested address,
/// it is enough that the node owns its block or has borrowed it, even if the address is in use.
pub(crate) fn has_room(world: &World, network: &Network, family: Family, candidates: &Candidates) -> bool {
    let is_usable = |(block, purpose): (Cidr, LoanPurpose)| match candidates {
        Candidates::Address(address) => purpose != LoanPurpose::Node && block.contains(*address),
        Candidates::Pools(_) => {
            purpose == LoanPurpose::Pod
                && candidates.include(&block)
                && world.ipam.room(&network.name, &block, &world.networks) > 0
        }
    };
    has_own_room(world, network, family, candidates) || world.ipam.ready_loans(&network.name).any(is_usable)
}

/// Like [`has_room`], but ignores the addresses that this node is borrowing in a routed network.
pub(crate) fn has_own_room(
    world: &World,
    network: &Network,
    family: Family,
    candidates: &Candidates,
) -> bool {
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

/// Returns the candidates for each address family of a pod. The pod gets no address of a family that is not in the map.
pub(crate) fn candidates(
    world: &World,
    network: &Network,
    request: &AddressRequest,
) -> Result<BTreeMap<Family, Candidates>, Refused> {
    if !are_objects_reported(world, network, request) {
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

/// Returns true if the objects that a pod depends on have arrived, or if the cluster does not report them. Policies
/// need the Pod object. The choice of address, which is permanent, may also need the Namespace.
fn are_objects_reported(
    world: &World,
    network: &Network,
    AddressRequest { pod, uid, .. }: &AddressRequest,
) -> bool {
    let has_pod = world.workloads.local_pod(pod, uid.as_deref()).is_some();
    let is_reported = match world.networks.has_ip_pools(&network.name) || world.objects.has_gateways() {
        true => has_pod && world.workloads.namespace(&pod.namespace).is_some(),
        false => has_pod || !network.policy,
    };
    is_reported || !world.workloads.reports_own_pods()
}

/// Returns the explicitly requested addresses. The runtime's request takes precedence over the pod's annotation.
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

/// Returns the pools for a pod's address: the ones named in annotations, or else the ones that select its namespace.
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
    Ok(pools
        .filter(|pool| selects_namespace(world, network, pool, &request.pod.namespace))
        .map(Pool::cidr)
        .collect())
}

/// Returns true if pods of a namespace get addresses from a pool without requesting the pool.
fn selects_namespace(world: &World, network: &Network, pool: &Pool, namespace: &Name) -> bool {
    match pool.access() {
        PoolAccess::All => true,
        PoolAccess::Selected => {
            let labels = texts(&world.workloads.namespace_labels(namespace));
            namespaces_of(network, pool).is_some_and(|selector| selector.matches(&labels))
        }
        PoolAccess::Asking | PoolAccess::Nobody => false,
    }
}

/// Returns a condition if the IPPools select some namespaces, but none of them selects a namespace without labels.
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

/// Returns the pool that an annotation refers to, either by IPPool name or by CIDR.
fn named_pool(world: &World, network: &Network, family: Family, text: &str) -> Result<Cidr, Refused> {
    let object = world.objects.named::<IpPool>(text);
    let range = object.map_or_else(|| text.parse().ok(), |object| object.spec.cidr);
    let mut pools = network.pools.iter().filter(|pool| pool.family() == family && !pool.is_closed());
    let found = pools.find(|pool| Some(pool.cidr()) == range).map(Pool::cidr);
    let (pool, network) = (text.to_owned(), network.name.clone());
    found.ok_or(Refused::UnknownPool { pool, network, family })
}

/// Returns the address annotations of a pod and of its namespace, in that order. They apply only to the network that
/// uses the IPPools.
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

pub(crate) fn has_pool(network: &Network, range: &Cidr) -> bool {
    network.ranges().any(|pool| pool == *range)
}

/// Returns a pool's namespace selector, if it has one.
fn namespaces_of<'a>(network: &'a Network, pool: &Pool) -> Option<&'a ObjectSelector> {
    network.pool_options.get(&pool.cidr())?.namespaces.as_ref()
}
