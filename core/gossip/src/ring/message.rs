//! What nodes say to each other about the ring.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use tartan_model::NetworkName;

use super::table::{Extent, Facts, Recount};
use crate::life::{LATEST, Life, Run};

/// An address, and the number of the ring that it belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) number: u16,
    pub(crate) address: IpAddr,
}

/// A message about the ring. New ones come at the end.
///
/// `runs` is the hash of all runs that the sender knows; `facts` are these runs, unless the receiver knows the same.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RingMessage {
    /// A node wants its run to be on record. One that `is_new` has no state: whatever its name had is nobody's.
    Register { life: Life, is_new: bool, runs: u64 },
    /// It is. `gone` is its last life that was forgotten.
    Registered { run: Run, gone: Option<Run>, promised: Recount, facts: Option<Facts> },
    /// Another machine has its name, and answers.
    NameInUse { run: Run, holder: Option<SocketAddr> },
    /// A node asks for so many numbers below `below`. What it gets must have been counted in `promised` or later.
    Ask { question: u64, run: Run, most: u16, below: u16, promised: Recount },
    /// The numbers of these extents are the receiver's.
    Gift { question: u64, map: Vec<Extent> },
    /// There is nothing to spare of so many numbers.
    NoGift { question: u64, held: u16 },
    /// A node counts again who has what.
    Count { question: u64, recount: Recount, runs: u64, facts: Option<Facts> },
    /// The receiver's runs are needed to answer.
    AskRuns { question: u64 },
    /// The answer: what the sender has, and who has what as far as it was counted. `guests` are addresses that its pods have in
    /// numbers of others.
    Counted { question: u64, run: Run, facts: Option<Facts>, map: Vec<Extent>, guests: Vec<Place> },
    /// A later recount was answered before.
    Outnumbered { question: u64, promised: Recount },
    /// A pod moves to the sender with an address of the receiver.
    Borrow { question: u64, network: NetworkName, place: Place },
    /// It may, or not.
    Lent { question: u64, is_granted: bool },
    /// The sender does not use the address any more. 0 stands for a question that it does not know.
    Return { question: u64, place: Place },
    /// That is noted.
    Returned { place: Place },
    /// Is the address still in use? If not, the answer is [`RingMessage::Return`].
    CheckLoan { question: u64, place: Place },
    /// The sender leaves the mesh; this run of it is the last.
    Leave { run: Run },
    /// That is on record.
    Left { run: Run },
}

impl RingMessage {
    /// Whether its numbers are ones that a node can go on from.
    pub(crate) fn is_sound(&self) -> bool {
        let is_sound = |recount: &Recount| recount.round < LATEST;
        match self {
            RingMessage::Registered { promised, .. }
            | RingMessage::Ask { promised, .. }
            | RingMessage::Outnumbered { promised, .. } => is_sound(promised),
            RingMessage::Count { recount, .. } => is_sound(recount),
            RingMessage::Gift { map, .. } | RingMessage::Counted { map, .. } => {
                map.iter().all(|extent| is_sound(&extent.entry.recount))
            }
            RingMessage::Leave { run } => run.ms < LATEST,
            _ => true,
        }
    }
}
