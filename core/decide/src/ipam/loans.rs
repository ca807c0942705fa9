//! The state of address loans between the nodes of a routed BGP network.
//!
//! A borrowed address is a block of one address inside another node's block, so routes, policies and the removal of nodes treat it
//! like any other block. A loan takes four steps:
//!
//! 1. The borrower publishes a request for an address. From the moment the block's owner sees it, the owner withholds the address.
//! 2. The owner publishes the request's ID as granted, unless the address is in use there.
//! 3. The borrower claims the address in the store, which decides between several borrowers.
//! 4. The borrower publishes the address as borrowed until it has returned it to the store.
//!
//! The owner derives its answers from what the other nodes publish, so a restart loses nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{AddressLoans, Cidr, Family, LoanPurpose, NetworkName, NodeId};

use crate::maps::{assign, put};

/// A request of this node that no pod has used yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PendingLoan {
    pub(crate) id: u64,
    pub(crate) network: NetworkName,
    pub(crate) purpose: LoanPurpose,
    /// The owner of the block that contains the address.
    pub(crate) lender: NodeId,
}

/// A network's address family.
pub(crate) type NetworkFamily = (NetworkName, Family);

/// The address loans of this node and its peers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Loans {
    /// The ID of the last request, or `None` if the store does not support loans. It starts at a random value.
    last_id: Option<u64>,
    /// The peers that lend addresses.
    lenders: BTreeSet<NodeId>,
    /// The published loan state of each peer. Empty states are omitted.
    of_peers: BTreeMap<NodeId, AddressLoans>,
    /// The loan state that this node publishes.
    own: AddressLoans,
    pub(crate) pending: BTreeMap<IpAddr, PendingLoan>,
    /// Addresses that their owners have refused since this node last had no request.
    pub(crate) refused: BTreeSet<IpAddr>,
    /// Lenders that left a request unanswered until its pod gave up. They are asked last, the most recent one at the very end.
    silent: Vec<NodeId>,
    /// The node's own addresses in small blocks, each with its block.
    pub(crate) node_addresses: BTreeMap<NetworkFamily, (IpAddr, Cidr)>,
    /// The pools from which the node still needs an address of its own.
    pub(crate) wanted_for_node: BTreeMap<NetworkFamily, Vec<Cidr>>,
    /// The families in which this node has no room for an ordinary pod, but another node has.
    pub(crate) borrowable: BTreeSet<NetworkFamily>,
    /// The fixed addresses that containers have got in this batch.
    pub(crate) newly_fixed: Vec<IpAddr>,
    /// True once this agent has computed the state to publish.
    is_settled: bool,
    /// True if the previous agent published fixed addresses. They stay published until a list replaces them, even an empty one.
    has_restored_fixed: bool,
}

impl Loans {
    pub(crate) fn enable(&mut self, seed: u64) {
        self.last_id = Some(seed);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.last_id.is_some()
    }

    /// Records what a peer has published. Returns true if that changed.
    pub(crate) fn set_peer(&mut self, peer: NodeId, loans: Option<&AddressLoans>) -> bool {
        let lends = loans.is_some() && !peer.runs_calico();
        let lends_changed = if lends { self.lenders.insert(peer) } else { self.lenders.remove(&peer) };
        let loans = loans.filter(|loans| **loans != AddressLoans::default()).cloned();
        let has_changed = put(&mut self.of_peers, peer, loans) || lends_changed;
        self.silent.retain(|other| !has_changed || *other != peer);
        has_changed
    }

    /// Withdraws a request. If it has no answer, its lender may be down, so the next request goes to another one.
    pub(crate) fn withdraw(&mut self, address: IpAddr) {
        let Some(loan) = self.pending.remove(&address) else { return };
        let is_granted = self.of_peer(&loan.lender).is_some_and(|lender| lender.granted.contains(&loan.id));
        if !is_granted && !self.is_refused(&loan) && loan.purpose == LoanPurpose::Pod {
            self.silent.retain(|other| *other != loan.lender);
            self.silent.push(loan.lender);
            self.pending.retain(|_, other| other.lender != loan.lender || other.purpose != LoanPurpose::Node);
        }
    }

    /// Returns a key that sorts the lenders to ask first before the others.
    pub(crate) fn rank(&self, lender: &NodeId) -> Option<usize> {
        self.silent.iter().position(|other| other == lender)
    }

    pub(crate) fn is_lender(&self, peer: &NodeId) -> bool {
        self.lenders.contains(peer)
    }

    pub(crate) fn of_peer(&self, peer: &NodeId) -> Option<&AddressLoans> {
        self.of_peers.get(peer)
    }

    pub(crate) fn of_peers(&self) -> impl Iterator<Item = (&NodeId, &AddressLoans)> {
        self.of_peers.iter()
    }

    pub(crate) fn own(&self) -> &AddressLoans {
        &self.own
    }

    /// Takes over the fixed addresses that the previous agent has published.
    pub(crate) fn restore_fixed(&mut self, stored: &AddressLoans) {
        if !self.is_settled {
            self.own.fixed.clone_from(&stored.fixed);
            self.has_restored_fixed |= !stored.fixed.is_empty();
        }
    }

    /// Returns the fixed addresses of other nodes' containers, including stopped ones.
    pub(crate) fn fixed_of_peers(&self) -> impl Iterator<Item = IpAddr> {
        self.of_peers.values().flat_map(|loans| &loans.fixed).copied()
    }

    /// Returns the value to publish, or `None` if the node has no part in loans.
    pub(crate) fn published(&self) -> Option<Box<AddressLoans>> {
        let has_part = self.is_enabled() || self.has_restored_fixed || self.own != AddressLoans::default();
        has_part.then(|| Box::new(self.own.clone()))
    }

    /// Returns true if the value changed.
    pub(crate) fn set_published(&mut self, own: AddressLoans) -> bool {
        self.is_settled = true;
        self.newly_fixed.clear();
        assign(&mut self.own, own)
    }

    pub(crate) fn request(
        &mut self,
        address: IpAddr,
        network: &NetworkName,
        purpose: LoanPurpose,
        lender: NodeId,
    ) {
        let Some(id) = self.last_id.map(|last| last.wrapping_add(1)) else { return };
        self.last_id = Some(id);
        self.pending.insert(address, PendingLoan { id, network: network.clone(), purpose, lender });
    }

    /// Returns the requests in a network that their lenders have granted.
    pub(crate) fn granted(&self, network: &NetworkName) -> impl Iterator<Item = (IpAddr, LoanPurpose)> {
        let is_granted =
            |loan: &PendingLoan| self.of_peer(&loan.lender).is_some_and(|it| it.granted.contains(&loan.id));
        let granted =
            self.pending.iter().filter(move |(_, loan)| loan.network == *network && is_granted(loan));
        granted.map(|(address, loan)| (*address, loan.purpose))
    }

    pub(crate) fn is_refused(&self, loan: &PendingLoan) -> bool {
        self.of_peer(&loan.lender).is_some_and(|lender| lender.refused.contains(&loan.id))
    }
}
