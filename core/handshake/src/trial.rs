//! Password tests: handshakes that check which of this node's passwords a peer accepts. Their keys are not used.

use std::collections::VecDeque;

use tartan_model::NodeId;

use crate::dial::Dial;
use crate::failure::Failure;

/// The result of a password test with one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrialReport {
    pub peer: NodeId,
    /// For each of this node's passwords, the line of the peer's file that contains it (counted from 1), or `None` if the peer
    /// does not accept it.
    pub accepts: Vec<Option<u8>>,
    /// The reason why the test could not be completed.
    pub failure: Option<Failure>,
}

/// A password test with one peer.
pub(crate) struct Trial {
    pub(crate) dial: Option<Dial>,
    /// The pairs of password lines that are left to try, as (line in this node's file, line in the peer's file).
    tries: VecDeque<(u8, u8)>,
    accepts: Vec<Option<u8>>,
    failure: Option<Failure>,
}

impl Trial {
    /// Starts a test of a password file with `lines` passwords.
    pub(crate) fn new(lines: u8) -> Trial {
        // Try the same line number first, because most nodes have identical files.
        let tries = (1..=lines).flat_map(|line| [(line, line), (line, 3 - line)]).collect();
        Trial { dial: None, tries, accepts: vec![None; usize::from(lines)], failure: None }
    }

    /// Returns the next pair of password lines to try, unless a handshake is in progress.
    pub(crate) fn next(&self) -> Option<(u8, u8)> {
        self.tries.front().copied().filter(|_| self.dial.is_none())
    }

    /// Records whether the peer accepted the password that was just tried.
    pub(crate) fn finish(&mut self, is_accepted: bool) {
        self.dial = None;
        let Some((own, peer)) = self.tries.pop_front() else { return };
        if is_accepted {
            if let Some(place) = self.accepts.get_mut(usize::from(own).saturating_sub(1)) {
                *place = Some(peer);
            }
            self.tries.retain(|(line, _)| *line != own);
        }
    }

    /// Aborts the test because a handshake failed for a reason other than the password.
    pub(crate) fn fail(&mut self, failure: Failure) {
        self.dial = None;
        self.tries.clear();
        self.failure = Some(failure);
    }

    /// Returns the result if the test has finished.
    pub(crate) fn report(&self, peer: NodeId) -> Option<TrialReport> {
        let report = || TrialReport { peer, accepts: self.accepts.clone(), failure: self.failure };
        self.tries.is_empty().then(report)
    }
}
