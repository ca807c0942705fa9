//! Stores each node's [`Degradations`] in a Lease, which exists only while the node is degraded.
//!
//! The Lease is only a container for an annotation. Agents do not watch Leases, and a built-in kind needs no new CRD,
//! which Helm would not install during an upgrade.

use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::json;
use tartan_model::{NodeCondition, NodeId};
use tartan_objects::apiserver::{KubeMeta, KubeNode};
use tartan_store_kube::{KubeClient, KubeError, Pauses};
use tracing::warn;

use crate::cluster::kube::resources;
use crate::cluster::{ClusterEvent, Degradations};
use crate::reply::error_chain;

/// The annotation that holds the conditions, as JSON.
const CONDITIONS: &str = "tartan.dev/degradations";
/// The interval at which a degraded node writes its Lease again, because it would not notice a deletion.
const REWRITE_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Deserialize)]
struct Lease {
    metadata: KubeMeta,
}

fn lease_name(node: NodeId) -> String {
    format!("degraded-{node}")
}

/// Reads the degradations of `nodes`, or of all nodes if that is `None`.
pub(super) fn read(client: &KubeClient, nodes: Option<&[NodeId]>) -> Result<Degradations, KubeError> {
    let resource = resources::own_leases();
    let get = |node: &NodeId| client.get(&resource, &lease_name(*node)).transpose();
    let leases: Vec<Lease> = match nodes {
        Some(nodes) => nodes.iter().filter_map(get).collect::<Result<_, _>>()?,
        None => client.list(&resource)?,
    };
    let parse = |Lease { metadata }| {
        Some((metadata.node_id()?, serde_json::from_str(metadata.annotations.get(CONDITIONS)?).ok()))
    };
    Ok(leases.into_iter().filter_map(parse).collect())
}

/// Keeps this node's Lease up to date. A failure is retried, and does not delay other writes.
pub(super) struct OwnDegradations {
    id: NodeId,
    conditions: Vec<NodeCondition>,
    /// The time of the next write.
    due: Option<Instant>,
    pauses: Pauses,
    /// True if the last write failed.
    is_failing: bool,
    /// True if the API server has refused a write, for example for lack of permission, and accepted none since.
    is_refused: bool,
}

impl OwnDegradations {
    pub(super) fn new(id: NodeId) -> OwnDegradations {
        let (conditions, pauses) = Default::default();
        OwnDegradations { id, conditions, due: None, pauses, is_failing: false, is_refused: false }
    }

    pub(super) fn set(&mut self, conditions: Vec<NodeCondition>, now: Instant) {
        self.conditions = conditions;
        if !self.is_failing {
            self.due = Some(now);
        }
    }

    /// Records that the Lease's owner, the Node, was replaced. Kubernetes deletes a Lease whose owner is gone.
    pub(super) fn note_new_owner(&mut self, now: Instant) {
        self.due = self.due.map(|_| now);
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Writes the Lease if that is due. Returns an event if the API server has begun or has ceased to refuse it.
    pub(super) fn write_if_due(
        &mut self,
        client: &KubeClient,
        owner: &KubeNode,
        now: Instant,
    ) -> Option<ClusterEvent> {
        self.due.take_if(|due| *due <= now)?;
        let (outcome, was_refused) = (self.write(client, owner), self.is_refused);
        if let Err(error) = &outcome {
            if !self.is_failing {
                warn!(
                    "cannot write the Lease that tells other nodes whether this node is degraded: {}",
                    error_chain(error)
                );
            }
            self.due = Some(now + self.pauses.next_pause());
            // An overloaded server must not make the agent fall back to writes that all agents receive.
            self.is_refused |=
                error.refusal().is_some_and(|refusal| refusal.code < 500 && refusal.code != 429);
        } else {
            self.pauses.end();
            self.due = (!self.conditions.is_empty()).then(|| now + REWRITE_INTERVAL);
            self.is_refused = false;
        }
        self.is_failing = outcome.is_err();
        (self.is_refused != was_refused).then_some(ClusterEvent::DegradationsRefused(self.is_refused))
    }

    fn write(&self, client: &KubeClient, owner: &KubeNode) -> Result<(), KubeError> {
        if self.conditions.is_empty() {
            return self.delete(client);
        }
        let name = lease_name(self.id);
        let mut metadata = KubeMeta::owned_by(&owner.metadata, name.clone()).with_node_id(self.id);
        metadata.annotations.insert(CONDITIONS.into(), serde_json::to_string(&self.conditions)?);
        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata});
        client.apply(&resources::own_leases(), &name, &lease)
    }

    pub(super) fn delete(&self, client: &KubeClient) -> Result<(), KubeError> {
        client.delete(&resources::own_leases(), &lease_name(self.id), None).map(drop)
    }
}
