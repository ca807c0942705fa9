//! Limits the time and memory of an analysis, so that it ends as incomplete instead of running for minutes.

use std::cell::Cell;

use thiserror::Error;

/// Maximum number of steps of an analysis in one address family. A step costs roughly one table lookup.
const MAX_STEPS: usize = 500_000_000;
/// The steps for evaluating one rule against one class of peers, on all port ranges.
pub(super) const RULE_STEPS: usize = 25;
/// The steps for combining the results of both ends of a connection.
pub(super) const PAIR_STEPS: usize = 20;
/// The steps for a client's name in the result. This weight limits memory.
pub(super) const NAME_STEPS: usize = 100;

/// The error of an analysis that has used up its budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "the policies distinguish too many kinds of connections to list them all; select a namespace or a pod"
)]
pub struct TooLarge;

#[derive(Default)]
pub(super) struct Budget(Cell<usize>);

impl Budget {
    /// Charges work that is about to be done.
    pub(super) fn spend(&self, steps: usize) -> Result<(), TooLarge> {
        self.0.set(self.0.get().saturating_add(steps));
        if self.0.get() > MAX_STEPS { Err(TooLarge) } else { Ok(()) }
    }
}
