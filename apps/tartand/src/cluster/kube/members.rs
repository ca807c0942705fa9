//! Which nodes live: those whose kubelets renew their Lease.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde::Deserialize;
use tartan_model::NodeId;
use tartan_objects::apiserver::KubeMeta;
use tartan_store_kube::KubeClient;

use crate::cluster::Members;
use crate::cluster::kube::resources;

/// How long a Lease is valid (`nodeLeaseDurationSeconds` of a kubelet, which renews it every quarter of that).
const VALID: Duration = Duration::from_secs(40);
/// How long a list of Leases is used again: a cluster has one for each node.
const FRESH: Duration = Duration::from_secs(10);

/// The Leases as they were read last.
#[derive(Default)]
pub(super) struct Heartbeats(Mutex<Leases>);

#[derive(Default)]
struct Leases {
    read: Option<Instant>,
    /// By Node.
    renewals: BTreeMap<String, Renewal>,
}

/// The last renewal. Its time is by the clock of another machine, so it only tells one renewal from the next.
#[derive(Debug, Clone)]
struct Renewal {
    time: String,
    first_seen: Instant,
}

#[derive(Deserialize)]
struct Lease {
    metadata: KubeMeta,
    spec: LeaseSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LeaseSpec {
    #[serde(default)]
    renew_time: String,
}

impl Heartbeats {
    /// Returns which of these nodes live, by the names of their Nodes; None if the API server does not say.
    pub(super) fn members(&self, client: &KubeClient, nodes: Vec<(String, NodeId)>) -> Option<Members> {
        // Whoever else asks waits for the same answer.
        let mut leases = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if leases.read.is_none_or(|read| read.elapsed() >= FRESH) {
            let found = client.list(&resources::heartbeats()).ok()?;
            leases.take(found, Instant::now());
        }
        let living = nodes.into_iter().filter(|(name, _)| leases.is_valid(name, Instant::now()));
        Some(Members(living.map(|(_, id)| id).collect()))
    }
}

impl Leases {
    fn take(&mut self, found: Vec<Lease>, now: Instant) {
        let mut before = std::mem::take(&mut self.renewals);
        let renewal = |Lease { metadata, spec }: Lease| {
            let same = before.remove(&metadata.name).filter(|before| before.time == spec.renew_time);
            (metadata.name, same.unwrap_or(Renewal { time: spec.renew_time, first_seen: now }))
        };
        self.renewals = found.into_iter().map(renewal).collect();
        self.read = Some(now);
    }

    fn is_valid(&self, node: &str, now: Instant) -> bool {
        self.renewals
            .get(node)
            .is_some_and(|renewal| now.saturating_duration_since(renewal.first_seen) < VALID)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_lives_as_long_as_its_lease_is_renewed() {
        let lease = |node: &str, time: &str| {
            let lease = json!({"metadata": {"name": node}, "spec": {"renewTime": time}});
            serde_json::from_value::<Lease>(lease).unwrap()
        };
        let (mut leases, start) = (Leases::default(), Instant::now());
        leases.take(vec![lease("n1", "a"), lease("n2", "a")], start);
        assert!(leases.is_valid("n1", start) && !leases.is_valid("n3", start));
        let later = start + VALID;
        leases.take(vec![lease("n1", "b"), lease("n2", "a")], later);
        assert!(leases.is_valid("n1", later) && !leases.is_valid("n2", later));
    }
}
