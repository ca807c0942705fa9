//! Uses a Kubernetes Lease to elect the one agent that assigns LoadBalancer addresses.

use std::time::{Duration, Instant, SystemTime};

use serde::Deserialize;
use serde_json::{Value, json};
use tartan_objects::apiserver::KubeMeta;
use tartan_store_kube::{KubeClient, KubeError};
use tracing::info;

use crate::cluster::kube::resources;
use crate::node::random_u64;

const NAME: &str = "tartan-load-balancer";
/// Another agent takes the Lease after it has seen no renewal for this long, by its own clock.
const DURATION: Duration = Duration::from_secs(15);
/// The holder stops writing this long after it began its last successful renewal.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
/// The interval between renewals, and between checks of a Lease that seems to have expired.
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// For every this many nodes, agents that do not hold the Lease wait on average one more [`RENEW_INTERVAL`] between
/// checks. This bounds the request rate of the whole cluster.
const NODES_PER_STEP: usize = 10;
/// The annotation that lists the standby agents, which check the Lease at every [`RENEW_INTERVAL`] regardless of the
/// cluster's size. A new holder clears it.
const STANDBYS: &str = "tartan.dev/standbys";
const MAX_STANDBYS: usize = 2;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Lease {
    metadata: KubeMeta,
    spec: LeaseSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LeaseSpec {
    holder_identity: Option<String>,
    renew_time: Option<String>,
}

impl Lease {
    fn standbys(&self) -> Vec<&str> {
        self.metadata
            .annotations
            .get(STANDBYS)
            .map(|names| names.split_whitespace().collect())
            .unwrap_or_default()
    }
}

/// Builds the Lease object to write. With `found`, the write succeeds only if that version is still current.
fn object(found: Option<&Lease>, holder: Option<&str>, renewed: Option<&str>, standbys: &[&str]) -> Value {
    let version = found.map(|lease| &lease.metadata.resource_version);
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": NAME, "resourceVersion": version, "annotations": {STANDBYS: standbys.join(" ")}},
        "spec": {"holderIdentity": holder, "leaseDurationSeconds": DURATION.as_secs(), "renewTime": renewed},
    })
}

/// This agent's state in the leader election.
pub(super) struct Election {
    /// This node's name, used as the holder identity so that a restarted agent regains its Lease at once.
    identity: String,
    /// The last seen `resourceVersion` of the Lease, and the time when it was first seen.
    seen: Option<(String, Instant)>,
    leads_until: Option<Instant>,
}

impl Election {
    pub(super) fn new(identity: String) -> Election {
        Election { identity, seen: None, leads_until: None }
    }

    pub(super) fn is_leader(&self) -> bool {
        self.leads_until.is_some_and(|until| Instant::now() < until)
    }

    /// Renews, takes or observes the Lease. Returns how long to wait until the next call.
    #[expect(
        clippy::disallowed_methods,
        reason = "a Lease has a timestamp, but expiry is measured with Instant"
    )]
    pub(super) fn step(&mut self, client: &KubeClient, nodes: usize) -> Result<Duration, KubeError> {
        let (resource, start) = (resources::own_leases(), Instant::now());
        let found: Option<Lease> = client.get(&resource, NAME)?;
        let now = humantime::format_rfc3339_micros(SystemTime::now()).to_string();
        let is_held = match found {
            None => client.create(&resource, &object(None, Some(&self.identity), Some(&now), &[]))?,
            Some(found) if self.may_take(&found) => {
                let is_renewal = found.spec.holder_identity.as_ref() == Some(&self.identity);
                let standbys = if is_renewal { found.standbys() } else { Vec::new() };
                client.replace(
                    &resource,
                    NAME,
                    &object(Some(&found), Some(&self.identity), Some(&now), &standbys),
                )?
            }
            Some(found) => {
                self.leads_until = None;
                let (holder, renewed) =
                    (found.spec.holder_identity.as_deref(), found.spec.renew_time.as_deref());
                // The holder's timestamp only affects how soon to check again, never whether the Lease has expired.
                let age = renewed.and_then(|time| humantime::parse_rfc3339(time).ok()?.elapsed().ok());
                let (mut standbys, steps) =
                    (found.standbys(), u32::try_from(nodes / NODES_PER_STEP).unwrap_or_default());
                if steps == 0
                    || age.is_none_or(|age| age >= RENEW_DEADLINE)
                    || standbys.contains(&self.identity.as_str())
                {
                    return Ok(RENEW_INTERVAL);
                }
                if standbys.len() >= MAX_STANDBYS {
                    return Ok(follower_wait(steps, random_u64()));
                }
                standbys.push(&self.identity);
                client.replace(&resource, NAME, &object(Some(&found), holder, renewed, &standbys))?;
                return Ok(RENEW_INTERVAL);
            }
        };
        if is_held && !self.is_leader() {
            info!("this agent assigns the addresses of LoadBalancer Services");
        }
        self.leads_until = is_held.then_some(start + RENEW_DEADLINE);
        Ok(RENEW_INTERVAL)
    }

    fn may_take(&mut self, lease: &Lease) -> bool {
        let version = &lease.metadata.resource_version;
        let seen = self.seen.take().filter(|(seen, _)| seen == version);
        let (_, since) = self.seen.insert(seen.unwrap_or_else(|| (version.clone(), Instant::now())));
        let holder = lease.spec.holder_identity.as_deref().unwrap_or_default();
        holder.is_empty() || holder == self.identity || since.elapsed() >= DURATION
    }
}

/// Returns how long an agent waits before it checks the Lease again. The wait is random because agents start together.
/// Otherwise a large cluster could go minutes without a check if the standbys failed together with the holder.
fn follower_wait(steps: u32, random: u64) -> Duration {
    let longest = u64::try_from((RENEW_INTERVAL * 2 * steps).as_millis()).unwrap_or(u64::MAX);
    RENEW_INTERVAL + Duration::from_millis(random.checked_rem(longest).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_follower_checks_every_few_seconds_in_clusters_of_any_size() {
        for nodes in [3, 200, 5000] {
            let steps = u32::try_from(nodes / NODES_PER_STEP).unwrap();
            let mut state = 1_u64;
            let mut checks = Vec::new();
            for _ in 0..nodes {
                let mut time = Duration::ZERO;
                while time < Duration::from_secs(3600) {
                    checks.push(time);
                    state =
                        state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                    time += follower_wait(steps, state >> 24);
                }
            }
            checks.sort();
            let longest_gap = checks.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
            assert!(longest_gap < Duration::from_secs(6), "{nodes} nodes: {longest_gap:?}");
            assert!(
                checks.len() < 5 * 3600 + nodes,
                "{nodes} nodes send {} requests in an hour",
                checks.len()
            );
        }
    }
}
