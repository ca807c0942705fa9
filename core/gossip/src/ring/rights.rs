//! What only this node knows, and nobody is told: which numbers it may use and give away.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tartan_model::NetworkName;

use super::message::Place;
use super::numbers::Numbers;
use super::table::Recount;
use crate::life::{Peer, Run};

/// This node's rights. Nothing that is gossiped gives any.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rights {
    /// Its current life.
    pub(crate) run: Run,
    /// The life in which it became a member last.
    pub(crate) since: Option<Run>,
    /// Whether it has heard everything once: who has which number, and which networks there are.
    pub(crate) knows_all: bool,
    /// The number that it never gives away. So it is still this node's when the machine starts again, whatever the disk has lost.
    pub(crate) home: Option<u16>,
    /// The numbers that this node may use and give away.
    pub(crate) mine: Numbers,
    /// Those of them that it uses.
    pub(crate) used: Numbers,
    /// Those that nobody had at a recount. Pods of a node that was forgotten may still be there, so they are used last.
    pub(crate) found: Numbers,
    /// The highest recount that it has answered, or heard of when it registered.
    pub(crate) promised: Recount,
    /// Whether it ever gave a number away.
    pub(crate) has_given: bool,
    /// Addresses of its numbers that pods on other nodes have.
    pub(crate) lent: BTreeMap<Place, Lent>,
    /// Addresses of others that pods on this node have.
    pub(crate) borrowed: BTreeMap<Place, Borrowed>,
    /// How often others took this node for dead while it lived.
    pub(crate) revivals: u32,
}

/// An address that a pod on another node has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lent {
    pub(crate) borrower: Peer,
    /// The question by which it was borrowed: a message about an earlier loan does not end this one.
    pub(crate) question: u64,
    /// None if the address was found by a recount.
    pub(crate) network: Option<NetworkName>,
}

/// An address that belongs to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Borrowed {
    pub(crate) question: u64,
    /// Its pod is gone, and the owner has to hear of it.
    pub(crate) is_returned: bool,
}

impl Rights {
    /// The numbers that are lent in parts, or have addresses that others use.
    pub(crate) fn lent_numbers(&self) -> Numbers {
        self.lent.keys().map(|place| place.number).collect()
    }

    /// The numbers in which addresses are in use that the agent was not told of.
    pub(crate) fn unclear_numbers(&self) -> Numbers {
        let unclear = self.lent.iter().filter(|(_, lent)| lent.network.is_none());
        unclear.map(|(place, _)| place.number).collect()
    }

    /// The numbers that may be given away.
    pub(crate) fn spare(&self) -> Numbers {
        let mut spare = self.mine.without(&self.used).without(&self.lent_numbers());
        self.home.into_iter().for_each(|home| spare.remove(home));
        spare
    }

    /// After a start of the machine only the home number is certain.
    pub(crate) fn keep_home(&mut self) {
        self.mine = self.home.into_iter().collect();
        self.used = Numbers::default();
        self.found = self.found.and(&self.mine);
        self.lent.retain(|place, _| Some(place.number) == self.home);
    }

    /// This node was forgotten: others may have all that it had. Its pods go on.
    pub(crate) fn lose_all(&mut self) {
        self.home = None;
        for numbers in [&mut self.mine, &mut self.used, &mut self.found] {
            *numbers = Numbers::default();
        }
        self.lent.clear();
    }
}
