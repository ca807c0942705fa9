//! Where a pod's addresses may be from: what the runtime and annotations ask for, and which pods the pools are for.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Cidr, Family, Name, NetworkName, NoUplink, PodName, Pool, PoolAccess, Runtime};
use tartan_objects::calico::{AddressAnnotations, IpPool, ObjectSelector};
use tartan_objects::label::texts;
use tartan_objects::network::Network;

use crate::fact::dirty;
use crate::{Attach, Condition, Effects, Loan, Refused, Scope, World};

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

impl World {
    /// Whether a pod could be attached to a network now.
    ///
    /// # Errors
    /// When it could not.
    pub fn admits(&self, network: &NetworkName) -> Result<(), Refused> {
        let served = self.served(network)?;
        let mut families = Family::ALL.into_iter().filter(|family| served.gives(*family));
        match families.find(|family| self.needs_block(network, *family)) {
            Some(family) => Err(Refused::NoAddress { network: network.clone(), family, reason: None }),
            None => Ok(()),
        }
    }

    pub(crate) fn served(&self, name: &NetworkName) -> Result<&Network, Refused> {
        if !self.in_sync {
            return Err(Refused::NotInSync);
        }
        if self.own_node().is_none() {
            return Err(Refused::NoUplink(self.no_uplink.clone().unwrap_or(NoUplink::Unseen)));
        }
        let network = self.networks.get(name).ok_or_else(|| Refused::NoNetwork(name.clone()))?;
        match self.unserved(network) {
            Some(reason) => Err(Refused::NotServed { network: name.clone(), reason }),
            None => Ok(network),
        }
    }

    /// Whether this node has addresses for a pod now.
    ///
    /// # Errors
    /// When it has none. If that is [`Refused::NoAddress`] without a reason, the node claims a block for the pod once it knows
    /// that the pod waits ([`crate::Update::Waiting`]).
    pub fn admits_pod(&self, request: &AddressRequest) -> Result<(), Refused> {
        let network = self.served(&request.network)?;
        let all = self.candidates(network, request)?;
        all.iter().try_for_each(|(family, from)| self.admits_address(network, *family, from))
    }

    /// Whether this node has such an address now; see [`World::admits_pod`].
    pub(crate) fn admits_address(
        &self,
        network: &Network,
        family: Family,
        candidates: &Candidates,
    ) -> Result<(), Refused> {
        // A pod that comes home may be here before the address is back.
        if let Candidates::Address(address) = candidates
            && self.is_lent(&Loan { network: network.name.clone(), address: *address })
        {
            return Err(Refused::Lent(*address));
        }
        if self.has_room(network, family, candidates) {
            return Ok(());
        }
        if let Some(address) = self.address_to_borrow(network, candidates) {
            return Err(self.not_held(network, address));
        }
        // A block on its way back is free in a moment.
        let mut returning = self.returning.iter().filter(|(name, _)| *name == network.name);
        let reason = match returning.any(|(_, block)| candidates.include(block)) {
            true => None,
            false => self.next_block(network, family, candidates).err(),
        };
        if let Candidates::Address(address) = candidates
            && reason.is_some()
        {
            return Err(self.not_held(network, *address));
        }
        Err(Refused::NoAddress { network: network.name.clone(), family, reason })
    }

    /// Learns which pods wait for an address.
    pub(crate) fn learn_waiting(&mut self, waiting: BTreeSet<AddressRequest>) -> Effects {
        let before = std::mem::replace(&mut self.waiting, waiting);
        if before == self.waiting {
            return Effects::default();
        }
        self.forget_unused_loans();
        dirty(before.iter().chain(&self.waiting).map(|request| Scope::Network(request.network.clone())))
    }

    /// The networks where such a pod waits for an address.
    pub(crate) fn scopes_of_waiting(&self, is_such: impl Fn(&PodName) -> bool) -> BTreeSet<Scope> {
        let requests = self.waiting.iter().filter(|request| is_such(&request.pod));
        requests.map(|request| Scope::Network(request.network.clone())).collect()
    }

    /// The block to claim for a pod that waits for an address.
    pub(crate) fn awaited_block(&self, network: &Network, family: Family) -> Option<Cidr> {
        let awaited = self.awaited(network, family).filter(|it| !self.has_room(network, family, it));
        let mut awaited = awaited.filter(|it| self.address_to_borrow(network, it).is_none());
        awaited.find_map(|candidates| self.next_block(network, family, &candidates).ok())
    }

    /// Whether a pod waits that may have an address of this block.
    pub(crate) fn is_awaited(&self, network: &Network, block: &Cidr) -> bool {
        self.awaited(network, block.family()).any(|candidates| candidates.include(block))
    }

    /// Where the addresses may be from that pods and reservations wait for.
    pub(crate) fn awaited(&self, network: &Network, family: Family) -> impl Iterator<Item = Candidates> {
        let requests = self.waiting.iter().filter(move |request| request.network == network.name);
        let of_pods =
            requests.filter_map(move |request| self.candidates(network, request).ok()?.remove(&family));
        of_pods.chain(self.awaited_reservations(network, family))
    }

    /// Whether this node has a block for an address, or has borrowed it. One that is asked for may be in use all the same.
    pub(crate) fn has_room(&self, network: &Network, family: Family, candidates: &Candidates) -> bool {
        let may_be_used = match candidates {
            Candidates::Address(address) if self.borrowed_block(network, *address).is_some() => return true,
            Candidates::Address(_) => true,
            Candidates::Pools(_) => false,
        };
        let blocks = self.usable_blocks(&network.name, family);
        let mut blocks = blocks.iter().filter(|block| candidates.include(block));
        blocks.any(|block| may_be_used || self.room(&network.name, block) > 0)
    }

    /// Where a pod's addresses may be from, by family; it gets none of the others.
    pub(crate) fn candidates(
        &self,
        network: &Network,
        request: &AddressRequest,
    ) -> Result<BTreeMap<Family, Candidates>, Refused> {
        if !self.is_pod_reported(network, request) {
            return Err(Refused::PodNotReported);
        }
        let mut all = BTreeMap::new();
        for address in self.requested_addresses(network, request)? {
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
                let pools = self.pools_for(network, request, family)?;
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
    fn is_pod_reported(&self, network: &Network, AddressRequest { pod, uid, .. }: &AddressRequest) -> bool {
        let has_pod = self.pod_here(pod, uid.as_deref()).is_some();
        let is_reported = match self.has_ip_pools(&network.name) {
            true => has_pod && self.namespaces.contains_key(&pod.namespace),
            false => has_pod || !network.policy,
        };
        is_reported || !self.reports_own_pods
    }

    /// The addresses that a pod shall have: the runtime's word counts before that of the pod's annotation.
    fn requested_addresses(
        &self,
        network: &Network,
        request: &AddressRequest,
    ) -> Result<Vec<IpAddr>, Refused> {
        let [of_pod, _] = self.address_annotations(network, request);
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
        &self,
        network: &Network,
        request: &AddressRequest,
        family: Family,
    ) -> Result<Vec<Cidr>, Refused> {
        let mut annotations = self.address_annotations(network, request).into_iter().flatten();
        let named = annotations.find_map(|it| it.pools(family));
        if let Some(named) = named.filter(|named| !named.is_empty()) {
            return named.iter().map(|pool| self.named_pool(network, family, pool)).collect();
        }
        let pools = network.pools.iter().filter(|pool| pool.family() == family);
        Ok(pools.filter(|pool| self.is_for(network, pool, &request.pod.namespace)).map(Pool::cidr).collect())
    }

    /// Whether pods of a namespace get addresses from a pool without asking for it.
    fn is_for(&self, network: &Network, pool: &Pool, namespace: &Name) -> bool {
        match pool.access() {
            PoolAccess::All => true,
            PoolAccess::Selected => {
                let labels = texts(&self.namespace_labels(namespace));
                namespaces_of(network, pool).is_some_and(|selector| selector.matches(&labels))
            }
            PoolAccess::Asking | PoolAccess::Nobody => false,
        }
    }

    /// Returns a condition if IPPools are for the pods of some namespaces, and none for those of one without labels.
    pub(crate) fn namespaces_without_pool(&self) -> Option<Condition> {
        let network = self.networks.values().find(|network| self.has_ip_pools(&network.name))?;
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
    fn named_pool(&self, network: &Network, family: Family, text: &str) -> Result<Cidr, Refused> {
        let object = self.objects.named::<IpPool>(text);
        let range = object.map_or_else(|| text.parse().ok(), |object| object.spec.cidr);
        let mut pools = network.pools.iter().filter(|pool| pool.family() == family && !pool.is_closed());
        let found = pools.find(|pool| Some(pool.cidr()) == range).map(Pool::cidr);
        let (pool, network) = (text.to_owned(), network.name.clone());
        found.ok_or(Refused::UnknownPool { pool, network, family })
    }

    /// What annotations say about a pod's addresses: its own, and those of its namespace. They are about the network of the
    /// IPPools only.
    fn address_annotations(
        &self,
        network: &Network,
        AddressRequest { pod, uid, .. }: &AddressRequest,
    ) -> [Option<&AddressAnnotations>; 2] {
        if !self.has_ip_pools(&network.name) {
            return [None, None];
        }
        let of_pod = self.pod_here(pod, uid.as_deref()).and_then(|pod| pod.addresses.as_deref());
        let of_namespace = self.namespaces.get(&pod.namespace);
        [of_pod, of_namespace.and_then(|namespace| namespace.addresses.as_deref())]
    }
}

/// The namespaces whose pods get addresses from a pool, where not all do.
fn namespaces_of<'a>(network: &'a Network, pool: &Pool) -> Option<&'a ObjectSelector> {
    network.pool_options.get(&pool.cidr())?.namespaces.as_ref()
}
