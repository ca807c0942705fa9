//! This node's private, persistent record of the block numbers that it may use and transfer. The record is never gossiped.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tartan_model::NetworkName;

use super::message::Place;
use super::numbers::Numbers;
use super::table::Recount;
use crate::life::{Peer, Run};

/// The block numbers and loans that this node holds. Gossiped state never grants ownership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rights {
    /// This node's current run (incarnation).
    pub(crate) run: Run,
    /// The run in which this node last became a member.
    pub(crate) since: Option<Run>,
    /// True once this node has fully synchronized, so that it knows all block owners and all networks.
    pub(crate) knows_all: bool,
    /// The block number that this node never transfers. The node therefore still owns it after a reboot, even if the disk has
    /// lost recent writes.
    pub(crate) home: Option<u16>,
    /// Additional home numbers, for pools that do not contain `home`. They are stored after the other fields, so an earlier
    /// release, which may transfer them, drops them when it saves.
    #[serde(skip)]
    pub(crate) lower_homes: Vec<u16>,
    /// The block numbers that this node owns.
    pub(crate) mine: Numbers,
    /// The owned block numbers that are in use.
    pub(crate) used: Numbers,
    /// The owned block numbers that a recount recovered. Pods of a removed node may still have addresses in them, so they are
    /// used last.
    pub(crate) found: Numbers,
    /// The latest recount that this node has answered, or learned of when it registered.
    pub(crate) promised: Recount,
    /// True if this node has ever transferred a block number to another node.
    pub(crate) has_given: bool,
    /// Addresses in this node's blocks that are lent to pods on other nodes.
    pub(crate) lent: BTreeMap<Place, Lent>,
    /// Addresses in other nodes' blocks that this node has borrowed for its pods.
    pub(crate) borrowed: BTreeMap<Place, Borrowed>,
    /// How often other members have wrongly declared this node dead.
    pub(crate) revivals: u32,
}

/// An address that this node has lent to a pod on another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lent {
    pub(crate) borrower: Peer,
    /// The id of the loan request. It keeps a message about an earlier loan from ending this one.
    pub(crate) question: u64,
    /// The address's network, or `None` if a recount discovered the loan.
    pub(crate) network: Option<NetworkName>,
}

/// An address that this node has borrowed from another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Borrowed {
    pub(crate) question: u64,
    /// True if the pod is gone and the owner has not yet acknowledged the return.
    pub(crate) is_returned: bool,
}

impl Rights {
    pub(crate) fn homes(&self) -> impl Iterator<Item = u16> {
        self.home.iter().chain(&self.lower_homes).copied()
    }

    /// Returns the block numbers that contain at least one lent address.
    pub(crate) fn lent_numbers(&self) -> Numbers {
        self.lent.keys().map(|place| place.number).collect()
    }

    /// Returns the block numbers that contain lent addresses unknown to the agent, because a recount discovered those loans.
    pub(crate) fn unclear_numbers(&self) -> Numbers {
        let unclear = self.lent.iter().filter(|(_, lent)| lent.network.is_none());
        unclear.map(|(place, _)| place.number).collect()
    }

    /// Returns the block numbers that this node may transfer to other nodes.
    pub(crate) fn spare(&self) -> Numbers {
        let mut spare = self.mine.without(&self.used).without(&self.lent_numbers());
        self.homes().for_each(|home| spare.remove(home));
        spare
    }

    /// Gives up all block numbers except the home numbers. After a reboot, only their ownership is certain.
    pub(crate) fn keep_home(&mut self) {
        self.mine = self.homes().collect();
        self.used = Numbers::default();
        self.found = self.found.and(&self.mine);
        self.lent.retain(|place, _| self.mine.contains(place.number));
    }

    /// Gives up all block numbers after this node was removed from the mesh, because other nodes may own them now. The node's
    /// pods keep running.
    pub(crate) fn lose_all(&mut self) {
        self.home = None;
        self.lower_homes.clear();
        for numbers in [&mut self.mine, &mut self.used, &mut self.found] {
            *numbers = Numbers::default();
        }
        self.lent.clear();
    }
}
