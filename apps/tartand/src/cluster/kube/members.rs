//! Determines which nodes are alive, by whether their kubelets renew their Leases.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Deserialize;
use tartan_model::NodeId;
use tartan_objects::apiserver::KubeMeta;
use tartan_store_kube::KubeClient;

use crate::cluster::Members;
use crate::cluster::kube::resources;

/// Time for which a Lease is valid. This is the kubelet's `nodeLeaseDurationSeconds`; it renews four times per period.
const LEASE_DURATION: Duration = Duration::from_secs(40);
/// Time for which the list of Leases is cached. Listing is expensive, because there is one Lease per node.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// A cache of the kubelets' Leases.
#[derive(Default)]
pub(super) struct Heartbeats(Mutex<Leases>);

#[derive(Default)]
struct Leases {
    read: Option<Instant>,
    /// The last renewal of each Node's Lease, by Node name.
    renewals: BTreeMap<String, Renewal>,
}

/// A Lease's last renewal. `time` comes from another machine's clock, so it is used only to detect a new renewal.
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
    /// Returns those of `nodes` whose Lease is valid, or `None` if the Leases cannot be listed.
    pub(super) fn members(&self, client: &KubeClient, nodes: Vec<(String, NodeId)>) -> Option<Members> {
        // Hold the lock during the request, so that concurrent callers share its result.
        let mut leases = self.0.lock();
        if leases.read.is_none_or(|read| read.elapsed() >= CACHE_TTL) {
            let found = client.list(&resources::heartbeats()).ok()?;
            leases.take(found, Instant::now());
        }
        let alive = nodes.into_iter().filter(|(name, _)| leases.is_valid(name, Instant::now()));
        Some(alive.map(|(_, id)| id).collect())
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
            .is_some_and(|renewal| now.saturating_duration_since(renewal.first_seen) < LEASE_DURATION)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_is_alive_while_its_lease_is_renewed() {
        let lease = |node: &str, time: &str| {
            let lease = json!({"metadata": {"name": node}, "spec": {"renewTime": time}});
            serde_json::from_value::<Lease>(lease).unwrap()
        };
        let (mut leases, start) = (Leases::default(), Instant::now());
        leases.take(vec![lease("n1", "a"), lease("n2", "a")], start);
        assert!(leases.is_valid("n1", start) && !leases.is_valid("n3", start));
        let later = start + LEASE_DURATION;
        leases.take(vec![lease("n1", "b"), lease("n2", "a")], later);
        assert!(leases.is_valid("n1", later) && !leases.is_valid("n2", later));
    }
}
