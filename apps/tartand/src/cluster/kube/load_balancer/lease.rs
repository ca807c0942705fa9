//! Elects the one agent that assigns LoadBalancer addresses, with a Lease.

use std::time::{Duration, Instant, SystemTime};

use serde::Deserialize;
use serde_json::json;
use tartan_objects::apiserver::KubeMeta;
use tartan_store_kube::{KubeClient, KubeError};
use tracing::info;

use crate::cluster::kube::resources;

const NAME: &str = "tartan-load-balancer";
/// Another agent takes the Lease after it has seen no renewal for this long, by its own clock.
const DURATION: Duration = Duration::from_secs(15);
/// The holder stops writing this long after it began its last successful renewal.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
/// The interval between renewals, and between checks of a Lease that seems to have expired.
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// The other agents check a healthy Lease less often by one interval per this many nodes, which bounds their total rate.
const NODES_PER_STEP: usize = 10;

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

/// This agent's part in the election.
pub(super) struct Election {
    /// The name of this node. A restarted agent therefore continues at once.
    identity: String,
    /// The version of the Lease that was seen last, and since when.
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
        let mut lease = json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": NAME, "resourceVersion": found.as_ref().map(|it| &it.metadata.resource_version)},
            "spec": {
                "holderIdentity": self.identity,
                "leaseDurationSeconds": DURATION.as_secs(),
                "renewTime": humantime::format_rfc3339_micros(SystemTime::now()).to_string(),
            },
        });
        let is_held = match found {
            None => {
                lease
                    .pointer_mut("/metadata")
                    .into_iter()
                    .for_each(|metadata| *metadata = json!({"name": NAME}));
                client.create(&resource, &lease)?
            }
            Some(found) if self.may_take(&found) => client.replace(&resource, NAME, &lease)?,
            Some(found) => {
                self.leads_until = None;
                let renewed = found.spec.renew_time.and_then(|time| humantime::parse_rfc3339(&time).ok());
                // The holder's clock only decides how soon to look again.
                let seems_alive =
                    renewed.and_then(|time| time.elapsed().ok()).is_some_and(|age| age < RENEW_DEADLINE);
                let steps =
                    if seems_alive { u32::try_from(nodes / NODES_PER_STEP).unwrap_or_default() } else { 0 };
                return Ok(RENEW_INTERVAL * (1 + steps));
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
