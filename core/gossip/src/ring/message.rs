//! Messages that nodes exchange about the ring, which assigns address blocks to nodes.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use tartan_model::NetworkName;

use super::table::{Extent, Facts, Recount};
use crate::life::{COUNTER_LIMIT, Life, Run};

/// An address and the number of the block that contains it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) number: u16,
    pub(crate) address: IpAddr,
}

/// A message about block ownership or membership. Add new variants at the end, because the order defines the wire format.
///
/// `runs` is the hash of all node runs (incarnations) that the sender knows. `facts` lists these runs, and is omitted if the
/// receiver has the same hash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RingMessage {
    /// Asks the receiver to register the sender's run. If `is_new` is true, the sender has no saved state, so any block numbers
    /// held under its name have no owner.
    Register { life: Life, is_new: bool, runs: u64 },
    /// Confirms a registration. `gone` is the registering node's latest run that was removed from the mesh.
    Registered { run: Run, gone: Option<Run>, promised: Recount, facts: Option<Facts> },
    /// Rejects a registration because another running machine has the same name.
    NameInUse { run: Run, holder: Option<SocketAddr> },
    /// Asks for up to `most` block numbers below `below`. They must have been counted in recount `promised` or a later one.
    Ask { question: u64, run: Run, most: u16, below: u16, promised: Recount },
    /// Transfers the block numbers in `map` to the receiver.
    Gift { question: u64, map: Vec<Extent> },
    /// Refuses a request for block numbers: the sender owns `held` of them and can spare none.
    NoGift { question: u64, held: u16 },
    /// Asks the receiver which block numbers it owns, as part of a recount.
    Count { question: u64, recount: Recount, runs: u64, facts: Option<Facts> },
    /// Asks the node that runs a recount for its list of runs, which the sender needs before it can answer.
    AskRuns { question: u64 },
    /// Answers a recount. `map` has the sender's block numbers and all others that it knows were counted. `guests` are the
    /// addresses that the sender's pods use in other nodes' blocks.
    Counted { question: u64, run: Run, facts: Option<Facts>, map: Vec<Extent>, guests: Vec<Place> },
    /// Rejects a recount because the sender has already answered a later one.
    Outnumbered { question: u64, promised: Recount },
    /// Asks to borrow one of the receiver's addresses for a pod that moves to the sender.
    Borrow { question: u64, network: NetworkName, place: Place },
    /// Grants or refuses a [`RingMessage::Borrow`] request.
    Lent { question: u64, is_granted: bool },
    /// Returns a borrowed address. `question` is the id of the loan request, or 0 if the sender does not know it.
    Return { question: u64, place: Place },
    /// Acknowledges a [`RingMessage::Return`].
    Returned { place: Place },
    /// Asks a borrower whether it still uses an address. If not, the borrower answers with [`RingMessage::Return`].
    CheckLoan { question: u64, place: Place },
    /// Announces that the sender leaves the mesh, and that `run` is its last run.
    Leave { run: Run },
    /// Acknowledges a [`RingMessage::Leave`].
    Left { run: Run },
}

impl RingMessage {
    /// Returns true if the message's counters and timestamps are below [`COUNTER_LIMIT`], so that they can still be incremented.
    pub(crate) fn is_sound(&self) -> bool {
        let is_sound = |recount: &Recount| recount.round < COUNTER_LIMIT;
        match self {
            RingMessage::Registered { promised, .. }
            | RingMessage::Ask { promised, .. }
            | RingMessage::Outnumbered { promised, .. } => is_sound(promised),
            RingMessage::Count { recount, .. } => is_sound(recount),
            RingMessage::Gift { map, .. } | RingMessage::Counted { map, .. } => {
                map.iter().all(|extent| is_sound(&extent.entry.recount))
            }
            RingMessage::Leave { run } => run.ms < COUNTER_LIMIT,
            _ => true,
        }
    }
}
