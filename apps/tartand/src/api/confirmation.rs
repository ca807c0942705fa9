//! Determines the outcome of `tartan apply --wait`.
//!
//! A node whose agent is silent may still forward packets under the old policies, so every unconfirmed node fails the command.

use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::World;

use crate::cluster::Unconfirmed;
use crate::reply::failure;

/// Checks that every node has confirmed. Unknown nodes are skipped: a node that has never published its entry has no pods that
/// other nodes can reach.
///
/// # Errors
/// Fails with the name of each unconfirmed node, and the reason.
pub(super) fn check(world: &World, unconfirmed: Unconfirmed) -> Result<(), Failure> {
    let Unconfirmed { late: mut reasons, absent } = unconfirmed;
    if let Some(own) = world.local.node().filter(|own| absent.contains(&own.id)) {
        reasons.push(format!("{}: its agent has lost its lease in the store; see: tartan status", own.name));
    }
    for peer in world.peers.iter().filter(|peer| absent.contains(&peer.id)) {
        let name = &peer.name;
        reasons.push(format!(
            "{name}: its agent does not answer; start it, or restore its connection to the cluster"
        ));
    }
    if reasons.is_empty() {
        return Ok(());
    }
    reasons.sort();
    let message = format!("the change is stored, but not in effect on every node: {}", reasons.join("; "));
    Err(failure(FailureCode::NotSettled, message))
}
