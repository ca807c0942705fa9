//! Addresses that move with their pods: the owner of a block lends one to the node where the pod goes on.

use std::net::IpAddr;

use tartan_model::{Cidr, Family, NetworkName};
use tartan_objects::network::Network;

use crate::fact::dirty;
use crate::request::Candidates;
use crate::segment::block_at;
use crate::{Effects, Refused, Scope, World};

/// An address that a node has from another one's block.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Loan {
    /// The network.
    pub network: NetworkName,
    /// The address.
    pub address: IpAddr,
}

impl Loan {
    fn new(network: &NetworkName, address: IpAddr) -> Loan {
        Loan { network: network.clone(), address }
    }
}

impl World {
    /// Whether an address of this node's blocks is lent to another node.
    pub fn is_lent(&self, loan: &Loan) -> bool {
        self.lent.contains_key(loan)
    }

    /// The addresses of other nodes' blocks that pods wait for.
    pub(crate) fn wanted_loans(&self, network: &Network) -> Vec<Loan> {
        let awaited = Family::ALL.into_iter().flat_map(|family| self.awaited(network, family));
        let lacking = awaited.filter_map(|candidates| self.address_to_borrow(network, &candidates));
        lacking.map(|address| Loan::new(&network.name, address)).collect()
    }

    /// The address that another node has to lend before a pod can have it.
    pub(crate) fn address_to_borrow(&self, network: &Network, candidates: &Candidates) -> Option<IpAddr> {
        let Candidates::Address(address) = candidates else { return None };
        let may_move = self.lends_addresses && self.in_sync;
        let block = self.foreign_block(network, *address).filter(|_| may_move)?;
        (!self.has_borrowed(network, *address, &block)).then_some(*address)
    }

    /// The block of an address that another node has given to this one.
    pub(crate) fn borrowed_block(&self, network: &Network, address: IpAddr) -> Option<Cidr> {
        self.foreign_block(network, address).filter(|block| self.has_borrowed(network, address, block))
    }

    fn has_borrowed(&self, network: &Network, address: IpAddr, block: &Cidr) -> bool {
        let is_borrowed = self.borrowed.contains(&Loan::new(&network.name, address));
        is_borrowed && !self.is_occupied(&network.name, block)
    }

    /// The block of an address that pods may bring along, if it is not this node's.
    fn foreign_block(&self, network: &Network, address: IpAddr) -> Option<Cidr> {
        let block = block_at(network, address).filter(|_| network.is_segment())?;
        let is_own = || self.blocks_of(&network.name, &self.this).any(|own| own.contains(address));
        let is_served = network.pools.iter().any(|pool| pool.serves(&block, &self.name));
        (is_served && !is_own()).then_some(block)
    }

    /// The block of an address that this node may lend. It may hold one that it has not used yet.
    fn block_to_lend(&self, Loan { network, address }: &Loan) -> Option<Cidr> {
        let own = self.blocks_of(network, &self.this).find(|block| block.contains(*address));
        let unused = || {
            let block = block_at(self.networks.get(network)?, *address)?;
            let is_used = self.blocks.get(network).is_some_and(|blocks| blocks.contains_key(&block));
            (!is_used).then_some(block)
        };
        own.or_else(unused)
    }

    /// Why a pod does not get an address that it asks for, and that is in no block of this node.
    pub(crate) fn not_held(&self, network: &Network, address: IpAddr) -> Refused {
        if self.address_to_borrow(network, &Candidates::Address(address)).is_none() {
            let held = self.usable_blocks(&network.name, Family::of(address));
            return Refused::NotHeld { address, network: network.name.clone(), held };
        }
        let mut blocks = self.blocks.get(&network.name).into_iter().flatten();
        let owner = blocks.find(|(block, _)| block.contains(address));
        Refused::NotLent { address, owner: owner.map(|(_, owner)| self.name_of(owner)) }
    }

    /// Lends an address if nobody has it. One that rests is lent, too: it goes with its pod.
    pub(crate) fn lend(&mut self, loan: Loan) -> Effects {
        let block = self.block_to_lend(&loan).filter(|_| !self.is_lent(&loan));
        let Some(block) = block else { return Effects::default() };
        let Loan { network, address } = &loan;
        let rested = self.resting.remove(&(network.clone(), block, *address));
        if !rested && self.addresses_of(network, block).claim(*address).is_err() {
            return Effects::default();
        }
        let learned = dirty(self.concerned(network));
        self.lent.insert(loan, block);
        learned
    }

    /// A lent address is free again.
    pub(crate) fn unlend(&mut self, loan: &Loan) -> Effects {
        let Some(block) = self.lent.remove(loan) else { return Effects::default() };
        let records = self.release((loan.network.clone(), block, loan.address));
        Effects { records, ..dirty(self.concerned(&loan.network)) }
    }

    /// Notes an address that another node has lent.
    pub(crate) fn learn_borrowed(&mut self, loan: Loan) -> Effects {
        let learned = dirty([Scope::Network(loan.network.clone())]);
        self.borrowed.insert(loan);
        self.forget_unused_loans();
        learned
    }

    /// Forgets borrowed addresses that nobody waits for: their owners take them back.
    pub(crate) fn forget_unused_loans(&mut self) {
        let mut borrowed = std::mem::take(&mut self.borrowed);
        borrowed.retain(|loan| {
            let network = self.networks.get(&loan.network);
            let wanted = Candidates::Address(loan.address);
            network.is_some_and(|it| self.awaited(it, Family::of(loan.address)).any(|from| from == wanted))
        });
        self.borrowed = borrowed;
    }
}
