//! The owners of all address blocks, and the addresses that this node has handed out from its own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use tartan_ipam::{BlockAddresses, is_small};
use tartan_model::{Cidr, Endpoint, Family, LoanPurpose, NetworkName, NodeId, NodeName};
use tartan_objects::network::Network;

use crate::ipam::calico::CalicoBlocks;
use crate::ipam::loans::{Loans, NetworkFamily};
use crate::ipam::request::Candidates;
use crate::ipam::reserves_addresses;
use crate::maps::{assign, put};
use crate::segment::block_at;
use crate::{
    AddressRequest, LocalNode, Networks, Peers, PreviousAddresses, Record, Refused, Reservation, Workloads,
};

/// A released or reserved address in one of this node's blocks, with its network and block.
pub type AddressInBlock = (NetworkName, Cidr, IpAddr);

/// An address that one node uses from another node's block, because its pod has moved.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Loan {
    pub network: NetworkName,
    pub address: IpAddr,
}

impl Loan {
    pub(crate) fn new(network: &NetworkName, address: IpAddr) -> Loan {
        Loan { network: network.clone(), address }
    }
}

/// The parts of the World that choosing an address depends on.
#[derive(Clone, Copy)]
pub(crate) struct AllocationInputs<'a> {
    pub(crate) local: &'a LocalNode,
    pub(crate) peers: &'a Peers,
    pub(crate) networks: &'a Networks,
    pub(crate) workloads: &'a Workloads,
}

/// The state of IP address management. A pool is divided into blocks, each block belongs to one node, and a node gives its
/// pods addresses from its own blocks.
#[derive(Debug, Clone)]
pub struct Allocations {
    local: NodeId,
    local_name: NodeName,
    /// The owner of each block, as the store has it.
    blocks: BTreeMap<NetworkName, BTreeMap<Cidr, NodeId>>,
    /// The blocks of nodes that still run Calico.
    pub(crate) calico: CalicoBlocks,
    /// An index of `blocks` by owner. Each list is sorted.
    owned: BTreeMap<NodeId, Vec<(NetworkName, Cidr)>>,
    /// Own blocks that are being returned to the store. New pods get no addresses from them.
    returning: BTreeSet<(NetworkName, Cidr)>,
    /// Blocks that this node claimed and has neither returned nor lost to another node. It claims them again if the store
    /// loses their entries.
    held: BTreeSet<(NetworkName, Cidr)>,
    /// The used and free addresses in each own block. An entry stays when the store loses the block, so that no address
    /// is assigned twice.
    addresses: BTreeMap<(NetworkName, Cidr), BlockAddresses>,
    /// Pods that wait for an address.
    waiting: BTreeSet<AddressRequest>,
    /// Address requests from Docker that wait for a block.
    reserving: BTreeSet<Reservation>,
    /// Released or reserved addresses in their cooldown. They count as used, and a pod gets one only by requesting it
    /// explicitly.
    in_cooldown: BTreeSet<AddressInBlock>,
    /// True if nodes lend each other addresses, so that a pod keeps its address when it moves.
    lends_addresses: bool,
    /// Own addresses that are lent to other nodes, each with its block. They count as used.
    lent: BTreeMap<Loan, Cidr>,
    /// Addresses that other nodes have lent to this node, for local pods whose CNI ADD has not finished yet.
    borrowed: BTreeSet<Loan>,
    /// How many times in a row another node claimed a block first.
    lost_claims: BTreeMap<NetworkName, u32>,
    /// Address loans in routed BGP networks. The fields `lent` and `borrowed` apply only to a mesh's layer 2 segment.
    pub(crate) loans: Loans,
    pub(crate) previous: PreviousAddresses,
}

/// Blocks and their owners.
impl Allocations {
    pub(crate) fn new(local: NodeId, local_name: NodeName) -> Allocations {
        Allocations {
            local,
            local_name,
            blocks: BTreeMap::new(),
            calico: CalicoBlocks::default(),
            owned: BTreeMap::new(),
            returning: BTreeSet::new(),
            held: BTreeSet::new(),
            addresses: BTreeMap::new(),
            waiting: BTreeSet::new(),
            reserving: BTreeSet::new(),
            in_cooldown: BTreeSet::new(),
            lends_addresses: false,
            lent: BTreeMap::new(),
            borrowed: BTreeSet::new(),
            lost_claims: BTreeMap::new(),
            loans: Loans::default(),
            previous: PreviousAddresses::default(),
        }
    }

    /// Returns the network, range and owner of every block that has an owner.
    pub fn blocks(&self) -> impl Iterator<Item = (&NetworkName, &Cidr, &NodeId)> + Clone {
        self.blocks.iter().flat_map(|(name, blocks)| blocks.iter().map(move |(block, id)| (name, block, id)))
    }

    /// Returns the ranges of all blocks that have an owner, in any network.
    pub(crate) fn taken(&self) -> impl Iterator<Item = &Cidr> + Clone {
        self.blocks.values().flat_map(BTreeMap::keys)
    }

    /// Returns the ranges of a network's blocks that have an owner.
    pub(crate) fn taken_in(&self, network: &NetworkName) -> impl Iterator<Item = &Cidr> + use<'_> {
        self.blocks.get(network).into_iter().flat_map(BTreeMap::keys)
    }

    /// Returns a network's blocks, each with its owner.
    pub(crate) fn owners_in(&self, network: &NetworkName) -> impl Iterator<Item = (Cidr, NodeId)> + use<'_> {
        self.blocks.get(network).into_iter().flatten().map(|(block, owner)| (*block, *owner))
    }

    /// Returns the blocks that this node holds or has assigned addresses from, even if the store has lost them. A block may occur
    /// twice.
    pub fn own_blocks(&self) -> impl Iterator<Item = (&NetworkName, &Cidr)> {
        let in_use = self.addresses.iter().filter(|(_, all)| all.used() > 0).map(|(key, _)| key);
        self.held.iter().chain(in_use).map(|(network, block)| (network, block))
    }

    /// Returns the networks in which a block has ever had an owner.
    pub(crate) fn network_names(&self) -> impl Iterator<Item = &NetworkName> {
        self.blocks.keys()
    }

    pub(crate) fn owner(&self, network: &NetworkName, block: &Cidr) -> Option<NodeId> {
        self.blocks.get(network)?.get(block).copied()
    }

    /// Returns the smallest block that contains an address, with its network and owner.
    pub(crate) fn block_containing(&self, address: IpAddr) -> Option<(&NetworkName, &Cidr, &NodeId)> {
        let host = Cidr::host(address);
        let mut borrowed =
            self.blocks.iter().filter_map(|(name, blocks)| Some((name, blocks.get_key_value(&host)?)));
        let borrowed = borrowed.next().map(|(name, (block, owner))| (name, block, owner));
        borrowed.or_else(|| self.blocks().find(|(_, block, _)| block.contains(address)))
    }

    /// Returns the larger block around a block of one address, with its owner.
    pub(crate) fn enclosing(&self, network: &NetworkName, single: &Cidr) -> Option<(Cidr, NodeId)> {
        let lengths = (0..single.length()).rev().filter(|_| single.size() == 1);
        let mut around = lengths.filter_map(|length| Cidr::containing(single.first(), length));
        around.find_map(|block| Some((block, self.owner(network, &block)?)))
    }

    /// Returns the lender of a borrowed address whose entry in the store is gone, as after this node was removed. That node
    /// may have assigned the address since, so it has to grant the loan again.
    pub(crate) fn lapsed_loan(&self, network: &NetworkName, single: &Cidr) -> Option<NodeId> {
        let lapsed = self.owner(network, single).is_none().then(|| self.enclosing(network, single)).flatten();
        lapsed.map(|(_, lender)| lender).filter(|lender| *lender != self.local)
    }

    /// Returns a node's blocks in all networks, sorted.
    pub(crate) fn owned_by(&self, owner: &NodeId) -> &[(NetworkName, Cidr)] {
        self.owned.get(owner).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns a node's blocks in one network, sorted.
    pub fn blocks_of<'a>(
        &'a self,
        network: &'a NetworkName,
        owner: &NodeId,
    ) -> impl Iterator<Item = Cidr> + use<'a> {
        self.owned_by(owner).iter().filter(move |(name, _)| name == network).map(|(_, block)| *block)
    }

    /// Returns a node's blocks in one network, without those that are [contested](Allocations::is_contested).
    pub(crate) fn served_blocks<'a>(
        &'a self,
        network: &'a NetworkName,
        owner: &NodeId,
    ) -> impl Iterator<Item = Cidr> + use<'a> {
        self.blocks_of(network, owner).filter(|block| !self.is_contested(network, block))
    }

    /// Returns true if a block overlaps a block of a network whose name sorts earlier. The store cannot prevent two agents
    /// from claiming such blocks, so the later network does not use its block.
    pub(crate) fn is_contested(&self, network: &NetworkName, block: &Cidr) -> bool {
        let mut earlier = self.blocks.range(..network.clone()).flat_map(|(_, blocks)| blocks.keys());
        earlier.any(|other| other.overlaps(block))
    }

    /// Returns true if pods of another network on this node have addresses in this range.
    fn is_occupied(&self, network: &NetworkName, block: &Cidr) -> bool {
        let mut others = self.addresses.iter().filter(|((name, _), _)| name != network);
        others.any(|((_, other), addresses)| other.overlaps(block) && addresses.used() > 0)
    }

    /// Returns true if this node may have pods of an address family in a network. A block outlives its pool while it has pods.
    pub(crate) fn carries(&self, network: &Network, family: Family) -> bool {
        network.has_family(family)
            || self.blocks_of(&network.name, &self.local).any(|it| it.family() == family)
    }

    /// Returns the source address of a node's own traffic to a network's pods: the node's address in its first ordinary block, or
    /// else the single address that it has taken for itself.
    pub(crate) fn source_of(&self, node: &NodeId, network: &NetworkName, family: Family) -> Option<IpAddr> {
        let blocks = || self.served_blocks(network, node).filter(|block| block.family() == family);
        let reserved = blocks()
            .find(|block| reserves_addresses(node, block))
            .map(|block| tartan_ipam::own_address(&block));
        reserved.or_else(|| self.single_addresses(node).find(|it| blocks().any(|block| block.contains(*it))))
    }

    /// Returns the addresses that a node has taken for itself from its small blocks.
    pub(crate) fn single_addresses(&self, node: &NodeId) -> impl Iterator<Item = IpAddr> {
        let own = self
            .loans
            .node_addresses
            .values()
            .filter(move |_| *node == self.local)
            .map(|(address, _)| address);
        let all =
            own.chain(self.loans.of_peer(node).into_iter().flat_map(|peer| &peer.node_addresses)).copied();
        all.filter(move |it| {
            self.owned_by(node)
                .iter()
                .any(|(_, block)| !reserves_addresses(node, block) && block.contains(*it))
        })
    }

    /// Returns every address in a block that belongs to a node itself, with that node.
    pub(crate) fn node_addresses(&self) -> impl Iterator<Item = (IpAddr, NodeId)> {
        let ordinary = self.blocks().filter(|(_, block, owner)| reserves_addresses(owner, block));
        let reserved = ordinary.flat_map(move |(network, block, owner)| {
            let both = [tartan_ipam::own_address(block), tartan_ipam::gateway(block)].into_iter();
            both.filter(move |it| self.owner(network, &Cidr::host(*it)).is_none()).map(move |it| (it, *owner))
        });
        let nodes = self.loans.of_peers().map(|(node, _)| node).chain([&self.local]);
        reserved.chain(
            nodes.flat_map(move |node| self.single_addresses(node).map(move |address| (address, *node))),
        )
    }

    /// Returns the source address of the local node's own traffic to a network's pods.
    pub(crate) fn source(&self, network: &NetworkName, family: Family) -> Option<IpAddr> {
        self.source_of(&self.local, network, family)
    }

    /// Returns the source addresses of a node's own traffic to pods, for all networks and families.
    pub(crate) fn sources_of(&self, node: &NodeId, networks: &Networks) -> Vec<IpAddr> {
        let of_network = |name: &NetworkName| Family::ALL.map(|family| self.source_of(node, name, family));
        networks.names().flat_map(of_network).flatten().collect()
    }

    /// Returns the own blocks from which new pods may get addresses. Blocks that the network reserves for this node come first.
    pub(crate) fn usable_blocks(&self, network: &Network, family: Family) -> Vec<Cidr> {
        let name = &network.name;
        let own = self.served_blocks(name, &self.local).filter(|block| block.family() == family);
        let usable = own
            .filter(|block| network.pools.iter().any(|pool| pool.serves(block, &self.local_name)))
            .filter(|block| !self.returning.contains(&(name.clone(), *block)))
            .filter(|block| !self.is_occupied(name, block));
        let is_reserved = |block: &Cidr| network.pools.iter().any(|pool| pool.reserved(block).is_some());
        let (mut reserved, others): (Vec<Cidr>, Vec<Cidr>) = usable.partition(is_reserved);
        reserved.extend(others);
        reserved
    }

    pub(crate) fn returning(&self) -> &BTreeSet<(NetworkName, Cidr)> {
        &self.returning
    }

    /// Returns the blocks of a network that this node claims again if the store loses them.
    pub(crate) fn held<'a>(&'a self, network: &'a NetworkName) -> impl Iterator<Item = &'a Cidr> {
        self.held.iter().filter(move |(name, _)| name == network).map(|(_, block)| block)
    }

    pub(crate) fn lost_claims(&self, network: &NetworkName) -> u32 {
        self.lost_claims.get(network).copied().unwrap_or(0)
    }

    /// Records the owner of a block. Returns the previous owner and the journal's record, or `None` if nothing changed.
    pub(crate) fn set_owner(
        &mut self,
        network: &NetworkName,
        block: Cidr,
        owner: Option<NodeId>,
    ) -> Option<(Option<NodeId>, Option<Record>)> {
        let blocks = self.blocks.entry(network.clone()).or_default();
        let old = blocks.get(&block).copied();
        if !put(blocks, block, owner) {
            return None;
        }
        let key = (network.clone(), block);
        if let Some(blocks) = old.and_then(|id| self.owned.get_mut(&id)) {
            blocks.retain(|other| *other != key);
        }
        if let Some(id) = owner {
            let blocks = self.owned.entry(id).or_default();
            blocks.insert(blocks.partition_point(|other| *other < key), key.clone());
        }
        let was_returned = self.returning.remove(&key);
        if owner == Some(self.local) {
            self.lost_claims.remove(network);
            self.addresses_in(network, block);
            return Some((old, self.held.insert(key).then(|| Record::BlockHeld(network.clone(), block))));
        }
        // A block that loses its owner without being returned stays held: the store was wiped, or its entry was deleted.
        let is_given_up = (owner.is_some() || was_returned) && self.held.remove(&key);
        Some((old, is_given_up.then(|| Record::BlockGivenUp(network.clone(), block))))
    }

    pub(crate) fn count_lost_claim(&mut self, network: NetworkName) {
        *self.lost_claims.entry(network).or_default() += 1;
    }

    pub(crate) fn begin_return(&mut self, network: NetworkName, block: Cidr) {
        self.returning.insert((network, block));
    }

    pub(crate) fn cancel_return(&mut self, network: NetworkName, block: Cidr) {
        self.returning.remove(&(network, block));
    }

    pub(crate) fn restore_held(&mut self, network: NetworkName, block: Cidr) {
        self.held.insert((network, block));
    }

    /// Gives up all held blocks, after this node has left the cluster.
    pub(crate) fn drop_held(&mut self) -> Vec<Record> {
        let held = std::mem::take(&mut self.held).into_iter();
        held.map(|(network, block)| Record::BlockGivenUp(network, block)).collect()
    }
}

/// Single addresses in this node's blocks.
impl Allocations {
    /// Returns how many addresses of an own block are in use.
    pub fn used(&self, network: &NetworkName, block: &Cidr) -> Option<usize> {
        self.addresses.get(&(network.clone(), *block)).map(BlockAddresses::used)
    }

    /// Returns the blocks of a network in which this node has assigned addresses.
    pub(crate) fn blocks_in_use<'a>(&'a self, network: &'a NetworkName) -> impl Iterator<Item = &'a Cidr> {
        let in_use = self.addresses.iter().filter(move |((name, _), all)| name == network && all.used() > 0);
        in_use.map(|((_, block), _)| block)
    }

    /// Returns how many more pods can get an address from an own block.
    pub(crate) fn room(&self, network: &NetworkName, block: &Cidr, networks: &Networks) -> u128 {
        let reserved = &self.excluded(network, block, networks);
        match self.addresses.get(&(network.clone(), *block)) {
            Some(addresses) => addresses.room(reserved),
            None => BlockAddresses::new(*block).room(reserved),
        }
    }

    /// Returns the ranges from which this node assigns no address of a block automatically. They do not overlap.
    fn excluded(&self, network: &NetworkName, block: &Cidr, networks: &Networks) -> Vec<Cidr> {
        let reserved =
            networks.reserved_ranges(network).iter().copied().filter(|range| range.overlaps(block));
        let fixed = self.loans.fixed_of_peers().filter(|address| block.contains(*address));
        Cidr::aggregate(reserved.chain(self.withheld(network, block).chain(fixed).map(Cidr::host)))
    }

    /// Returns the addresses of a block that nodes have borrowed or asked for. This node may be among them, if it borrowed an
    /// address before it got the block.
    pub(crate) fn withheld(&self, network: &NetworkName, block: &Cidr) -> impl Iterator<Item = IpAddr> {
        let hosts = Cidr::host(block.first())..=Cidr::host(block.last());
        let claimed =
            self.blocks.get(network).into_iter().flat_map(move |blocks| blocks.range(hosts.clone()));
        let own = self.own_blocks().filter(move |(name, _)| *name == network).map(|(_, own)| own);
        let claimed =
            claimed.map(|(host, _)| host).chain(own).filter(|host| host.size() == 1).map(Cidr::first);
        let published = self.loans.of_peers().flat_map(|(_, peer)| peer.withheld());
        claimed.chain(published).filter(move |address| block.size() > 1 && block.contains(*address))
    }

    /// Returns true if an address of an own block is in use or in its cooldown.
    pub(crate) fn is_assigned(&self, network: &NetworkName, block: &Cidr, address: IpAddr) -> bool {
        let is_used =
            |block: Cidr| self.addresses.get(&(network.clone(), block)).is_some_and(|it| it.is_used(address));
        is_used(*block) || is_used(Cidr::host(address))
    }

    /// Returns the borrowed addresses that are granted, claimed and not used yet, each as a block with its purpose.
    pub(crate) fn ready_loans(&self, network: &NetworkName) -> impl Iterator<Item = (Cidr, LoanPurpose)> {
        let granted = self.loans.granted(network).map(|(address, purpose)| (Cidr::host(address), purpose));
        granted.filter(move |(block, _)| {
            self.owner(network, block) == Some(self.local)
                && !self.returning.contains(&(network.clone(), *block))
        })
    }

    /// Gives the node an address of its own from a small block, preferably one of the `previous` ones. Returns false if it has no
    /// such block.
    pub(crate) fn assign_node_address(
        &mut self,
        network: &Network,
        family: Family,
        candidates: &Candidates,
        previous: &[IpAddr],
        networks: &Networks,
    ) -> bool {
        let name = &network.name;
        let own =
            self.served_blocks(name, &self.local).filter(|it| !self.returning.contains(&(name.clone(), *it)));
        let previous = own.flat_map(|block| {
            previous.iter().filter(move |it| block.contains(**it)).map(move |it| (*it, block))
        });
        let borrowed = self.ready_loans(name).filter(|(_, purpose)| *purpose == LoanPurpose::Node);
        let free = self.usable_blocks(network, family).into_iter().filter(is_small).flat_map(|block| {
            let excluded = self.excluded(name, &block, networks);
            let free = tartan_ipam::pod_addresses(block)
                .filter(move |it| !excluded.iter().any(|range| range.contains(*it)));
            free.map(move |address| (address, block))
        });
        let found = previous.chain(borrowed.map(|(block, _)| (block.first(), block))).chain(free);
        let found = { found }
            .find(|(address, block)| candidates.include(block) && !self.is_assigned(name, block, *address));
        let Some((address, block)) = found else { return false };
        self.loans.pending.remove(&address);
        self.loans.node_addresses.insert((name.clone(), family), (address, block));
        self.addresses_in(name, block).claim(address).is_ok()
    }

    pub(crate) fn release_node_address(&mut self, key: &NetworkFamily) {
        if let Some((address, block)) = self.loans.node_addresses.remove(key) {
            self.addresses_in(&key.0, block).release(address);
        }
    }

    /// Returns the released or reserved addresses that are in their cooldown.
    pub fn in_cooldown(&self) -> &BTreeSet<AddressInBlock> {
        &self.in_cooldown
    }

    pub(crate) fn waiting(&self) -> &BTreeSet<AddressRequest> {
        &self.waiting
    }

    pub(crate) fn reserving(&self) -> &BTreeSet<Reservation> {
        &self.reserving
    }

    /// Returns the previous requests.
    pub(crate) fn set_waiting(&mut self, requests: BTreeSet<AddressRequest>) -> BTreeSet<AddressRequest> {
        std::mem::replace(&mut self.waiting, requests)
    }

    /// Returns the previous reservations.
    pub(crate) fn set_reserving(&mut self, reservations: BTreeSet<Reservation>) -> BTreeSet<Reservation> {
        std::mem::replace(&mut self.reserving, reservations)
    }

    /// Assigns one address of each requested family. Returns each address with its block.
    ///
    /// # Errors
    /// Fails if any of the addresses is unavailable. None is assigned in that case.
    pub(crate) fn allocate(
        &mut self,
        network: &Network,
        candidates: &BTreeMap<Family, Candidates>,
        inputs: AllocationInputs<'_>,
    ) -> Result<Vec<(IpAddr, Cidr)>, Refused> {
        let mut given = Vec::new();
        for (family, candidates) in candidates {
            match self.allocate_one(network, *family, candidates, inputs) {
                Ok(address) => given.push(address),
                Err(refused) => {
                    for (address, block) in given {
                        let taken = (network.name.clone(), block, address);
                        if !self.in_cooldown.contains(&taken) {
                            self.free(taken);
                        }
                    }
                    return Err(refused);
                }
            }
        }
        self.previous.note_assigned(&Vec::from_iter(given.iter().map(|(address, _)| *address)));
        for (address, block) in &given {
            self.in_cooldown.remove(&(network.name.clone(), *block, *address));
            self.borrowed.remove(&Loan::new(&network.name, *address));
            self.loans.pending.remove(address);
        }
        Ok(given)
    }

    /// Sets an address aside until a pod requests it or its cooldown ends.
    ///
    /// # Errors
    /// Fails if no such address is available.
    pub(crate) fn reserve(
        &mut self,
        network: &Network,
        family: Family,
        candidates: &Candidates,
        inputs: AllocationInputs<'_>,
    ) -> Result<AddressInBlock, Refused> {
        let (address, block) = self.allocate_one(network, family, candidates, inputs)?;
        if network.is_segment() && matches!(candidates, Candidates::Address(_)) {
            self.note_fixed(address);
        }
        let reserved = (network.name.clone(), block, address);
        self.in_cooldown.insert(reserved.clone());
        Ok(reserved)
    }

    fn allocate_one(
        &mut self,
        network: &Network,
        family: Family,
        candidates: &Candidates,
        inputs: AllocationInputs<'_>,
    ) -> Result<(IpAddr, Cidr), Refused> {
        if let Candidates::Address(address) = candidates {
            return self.claim(network, *address, inputs);
        }
        let mut blocks = self.usable_blocks(network, family);
        let borrowed = self.ready_loans(&network.name).filter(|(_, purpose)| *purpose == LoanPurpose::Pod);
        blocks.extend(borrowed.map(|(block, _)| block));
        blocks.retain(|block| candidates.include(block));
        // Services may still send traffic to the address of a running pod that lost its interface, so it is used last.
        // So is the fixed address of a stopped container.
        let fixed = self.loans.own().fixed.iter().copied().map(Cidr::host);
        let previous = || self.previous.all().map(Cidr::host);
        let used_last: Vec<Cidr> =
            inputs.workloads.running_addresses().chain(fixed).chain(previous()).collect();
        let reserved = previous().filter(|_| self.previous.are_reserved).collect();
        for avoided in [used_last, reserved] {
            for block in &blocks {
                let excluded = self.excluded(&network.name, block, inputs.networks);
                let excluded = Cidr::aggregate(excluded.into_iter().chain(avoided.iter().copied()));
                if let Some(address) = self.addresses_in(&network.name, *block).allocate(&excluded) {
                    return Ok((address, *block));
                }
            }
        }
        Err(Refused::NoAddress { network: network.name.clone(), family, reason: None })
    }

    pub fn previous(&self) -> &PreviousAddresses {
        &self.previous
    }

    /// Returns true if a pod can get its previous address back.
    pub(crate) fn can_return(
        &self,
        network: &Network,
        address: IpAddr,
        from: &Candidates,
        networks: &Networks,
    ) -> bool {
        let mut blocks = self.usable_blocks(network, Family::of(address)).into_iter();
        let Some(block) = blocks.find(|block| block.contains(address) && from.include(block)) else {
            return false;
        };
        let is_free = !self.is_assigned(&network.name, &block, address)
            || self.in_cooldown.contains(&(network.name.clone(), block, address));
        is_free && !self.excluded(&network.name, &block, networks).iter().any(|range| range.contains(address))
    }

    /// Assigns an explicitly requested address, which must be in an own block or borrowed.
    fn claim(
        &mut self,
        network: &Network,
        address: IpAddr,
        inputs: AllocationInputs<'_>,
    ) -> Result<(IpAddr, Cidr), Refused> {
        let usable = self.usable_blocks(network, Family::of(address));
        let own = usable.into_iter().find(|block| block.contains(address));
        if own.is_some() && self.is_withheld(network, address) {
            return Err(Refused::Lent(address));
        }
        let loan = self
            .ready_loans(&network.name)
            .find(|(block, it)| block.contains(address) && *it != LoanPurpose::Node);
        let Some(block) =
            own.or(loan.map(|(block, _)| block)).or_else(|| self.borrowed_block(network, address))
        else {
            return Err(self.not_held(network, address, inputs.local, inputs.peers));
        };
        // An address in its cooldown is already marked as used.
        if !self.in_cooldown.contains(&(network.name.clone(), block, address)) {
            self.addresses_in(&network.name, block).claim(address).map_err(Refused::NotFree)?;
        }
        Ok((address, block))
    }

    /// Returns true if an address of an own block is withheld for a borrower.
    pub(crate) fn is_withheld(&self, network: &Network, address: IpAddr) -> bool {
        let mut own = self.blocks_of(&network.name, &self.local).filter(|block| block.contains(address));
        own.any(|block| self.withheld(&network.name, &block).any(|other| other == address))
    }

    /// Marks the addresses of an interface from the journal as used.
    pub(crate) fn restore_endpoint(&mut self, endpoint: &Endpoint) {
        for (address, block) in endpoint.addresses.iter().zip(&endpoint.blocks) {
            // This fails only if the same interface is restored twice.
            let _ = self.addresses_in(&endpoint.network, *block).claim(*address);
            // If the interface's removal could not be journaled, the address is still in its cooldown. It would become
            // free when the cooldown ends, although the restored interface uses it.
            self.in_cooldown.remove(&(endpoint.network.clone(), *block, *address));
        }
    }

    /// Restores the order in which addresses were released, so that the one released longest ago is reused first.
    pub(crate) fn restore_released(&mut self, network: &NetworkName, block: Cidr, address: IpAddr) {
        let addresses = self.addresses_in(network, block);
        if addresses.claim(address).is_ok() {
            addresses.release(address);
        }
    }

    /// Releases an address. If its network has a cooldown, the address becomes free only after [`Allocations::end_cooldown`].
    pub(crate) fn release(&mut self, released: AddressInBlock, networks: &Networks) -> Vec<Record> {
        let (network, block, address) = released.clone();
        let mut records = vec![Record::Released(network, block, address)];
        if networks.cooldown(&released.0) > Duration::ZERO {
            self.in_cooldown.insert(released);
        } else {
            records.extend(self.free(released));
        }
        records
    }

    /// Frees an address. Returns the journal's records, or `None` if the address was not in its cooldown.
    pub(crate) fn end_cooldown(&mut self, released: AddressInBlock) -> Option<Vec<Record>> {
        self.in_cooldown.remove(&released).then(|| self.free(released).into_iter().collect())
    }

    /// Makes an address available again. The list of released addresses is bounded, so this may return the record that
    /// removes the oldest one from the journal.
    fn free(&mut self, (network, block, address): AddressInBlock) -> Option<Record> {
        let forgotten = self.addresses_in(&network, block).release(address).forgotten?;
        Some(Record::ReleaseForgotten(network, block, forgotten))
    }

    fn addresses_in(&mut self, network: &NetworkName, block: Cidr) -> &mut BlockAddresses {
        self.addresses.entry((network.clone(), block)).or_insert_with(|| BlockAddresses::new(block))
    }
}

/// Loans: when a pod moves, the owner of its block lends the pod's address to the new node.
impl Allocations {
    /// Returns true if this node has lent one of its addresses to another node.
    pub fn is_lent(&self, loan: &Loan) -> bool {
        self.lent.contains_key(loan)
    }

    pub(crate) fn note_fixed(&mut self, address: IpAddr) {
        if self.lends_addresses {
            self.loans.newly_fixed.push(address);
        }
    }

    pub(crate) fn borrowed(&self) -> &BTreeSet<Loan> {
        &self.borrowed
    }

    /// Returns the requested address if it has to be borrowed from another node first.
    pub(crate) fn address_to_borrow(
        &self,
        network: &Network,
        candidates: &Candidates,
        local: &LocalNode,
    ) -> Option<IpAddr> {
        let Candidates::Address(address) = candidates else { return None };
        let may_move = self.lends_addresses && local.in_sync();
        let block = self.foreign_block(network, *address).filter(|_| may_move)?;
        (!self.has_borrowed(network, *address, &block)).then_some(*address)
    }

    /// Returns the block of an address that this node has borrowed.
    pub(crate) fn borrowed_block(&self, network: &Network, address: IpAddr) -> Option<Cidr> {
        self.foreign_block(network, address).filter(|block| self.has_borrowed(network, address, block))
    }

    fn has_borrowed(&self, network: &Network, address: IpAddr, block: &Cidr) -> bool {
        self.borrowed.contains(&Loan::new(&network.name, address)) && !self.is_occupied(&network.name, block)
    }

    /// Returns the block of an address if pods can move with it and this node does not own it.
    fn foreign_block(&self, network: &Network, address: IpAddr) -> Option<Cidr> {
        let block = block_at(network, address).filter(|_| network.is_segment())?;
        let is_own = || self.blocks_of(&network.name, &self.local).any(|own| own.contains(address));
        let is_served = network.pools.iter().any(|pool| pool.serves(&block, &self.local_name));
        (is_served && !is_own()).then_some(block)
    }

    /// Returns the error for a pod that requests an address outside this node's blocks.
    pub(crate) fn not_held(
        &self,
        network: &Network,
        address: IpAddr,
        local: &LocalNode,
        peers: &Peers,
    ) -> Refused {
        if self.address_to_borrow(network, &Candidates::Address(address), local).is_none() {
            let held = self.usable_blocks(network, Family::of(address));
            return Refused::NotHeld { address, network: network.name.clone(), held };
        }
        let mut blocks = self.blocks.get(&network.name).into_iter().flatten();
        let owner = blocks.find(|(block, _)| block.contains(address));
        Refused::NotLent { address, owner: owner.map(|(_, owner)| peers.name_of(owner)) }
    }

    /// Returns true if lending was not enabled before.
    pub(crate) fn enable_lending(&mut self) -> bool {
        assign(&mut self.lends_addresses, true)
    }

    /// Lends an address unless it is in use, and returns true if it did. An address in its cooldown is lent, too, because its
    /// pod has just moved away.
    pub(crate) fn lend(&mut self, loan: Loan, networks: &Networks) -> bool {
        let block = self.block_to_lend(&loan, networks).filter(|_| !self.is_lent(&loan));
        let Some(block) = block else { return false };
        let Loan { network, address } = &loan;
        let was_in_cooldown = self.in_cooldown.remove(&(network.clone(), block, *address));
        if !was_in_cooldown && self.addresses_in(network, block).claim(*address).is_err() {
            return false;
        }
        self.lent.insert(loan, block);
        true
    }

    /// Returns the block of an address that this node may lend. In a mesh, a node also controls blocks that it has not used yet,
    /// and these have no owner here.
    fn block_to_lend(&self, Loan { network, address }: &Loan, networks: &Networks) -> Option<Cidr> {
        let own = self.blocks_of(network, &self.local).find(|block| block.contains(*address));
        let unused = || {
            block_at(networks.get(network)?, *address).filter(|block| self.owner(network, block).is_none())
        };
        own.or_else(unused)
    }

    /// Releases a lent address. Returns the journal's records, or `None` if the address was not lent.
    pub(crate) fn end_loan(&mut self, loan: &Loan, networks: &Networks) -> Option<Vec<Record>> {
        let block = self.lent.remove(loan)?;
        Some(self.release((loan.network.clone(), block, loan.address), networks))
    }

    pub(crate) fn add_borrowed(&mut self, loan: Loan) {
        self.borrowed.insert(loan);
    }

    pub(crate) fn remove_borrowed(&mut self, loan: &Loan) {
        self.borrowed.remove(loan);
    }
}
