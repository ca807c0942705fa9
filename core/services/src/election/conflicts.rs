//! Finds the seats that several nodes hold for long, because these nodes cannot reach each other.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tartan_model::NodeId;

use super::Beacon;

/// Minimum duration of a reported conflict. Nodes that can reach each other resolve a conflict in less time.
const MIN_DURATION: Duration = Duration::from_secs(3);

/// The times of the first and the last beacon in which a node held a seat.
#[derive(Debug, Clone, Copy)]
struct Tenure {
    first: Duration,
    last: Duration,
}

/// Records which other nodes claim each seat. It keeps a claim longer than the election does, because a node in a large
/// cluster receives beacons less often.
#[derive(Debug, Clone, Default)]
pub(super) struct Conflicts {
    claims: BTreeMap<IpAddr, BTreeMap<NodeId, Tenure>>,
}

impl Conflicts {
    pub(super) fn receive(&mut self, beacon: &Beacon, now: Duration) {
        for (key, holders) in &mut self.claims {
            if beacon.covers.contains(key) && !beacon.held.contains_key(key) {
                holders.remove(&beacon.node);
            }
        }
        for key in beacon.held.keys() {
            let holders = self.claims.entry(*key).or_default();
            holders.entry(beacon.node).or_insert(Tenure { first: now, last: now }).last = now;
        }
    }

    /// Forgets the claims that no beacon has repeated since `time`.
    pub(super) fn expire(&mut self, time: Duration) {
        self.claims.retain(|_, holders| {
            holders.retain(|_, tenure| tenure.last >= time);
            !holders.is_empty()
        });
    }

    /// Returns the nodes that have held a seat together with another node for too long.
    pub(super) fn rivals(&self, key: IpAddr) -> Vec<NodeId> {
        let Some(holders) = self.claims.get(&key) else { return Vec::new() };
        let mut rivals = Vec::new();
        for (node, own) in holders {
            let overlaps =
                |other: &Tenure| own.last.min(other.last) >= own.first.max(other.first) + MIN_DURATION;
            if holders.iter().any(|(other, tenure)| other != node && overlaps(tenure)) {
                rivals.push(*node);
            }
        }
        rivals
    }
}
