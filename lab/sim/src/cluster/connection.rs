//! The [`ClusterBackend`] implementation for the in-memory cluster.

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::{Action, LeaveResult};
use tartan_decide::Update;
use tartan_model::NodeId;
use tartan_objects::object::{Object, ObjectKind};
use tartand::cluster::{
    ClusterBackend, ClusterCommand, Degradations, Edit, IsRemembered, KnownNodes, Members, RemoveNodeError,
};

use super::MemoryCluster;
use super::state::{Reachability, Write};

/// An agent's connection to the cluster.
pub struct Connection {
    node: NodeId,
    cluster: MemoryCluster,
}

impl Connection {
    pub(super) fn new(node: NodeId, cluster: MemoryCluster) -> Connection {
        Connection { node, cluster }
    }

    fn check_reachable(&self) -> Result<(), Failure> {
        match &self.cluster.state().reachability {
            Reachability::Available => Ok(()),
            Reachability::Unavailable(reason) => Err(failure(FailureCode::Store, reason)),
            Reachability::Silent => Err(failure(FailureCode::Store, "it does not answer")),
        }
    }
}

impl ClusterBackend for Connection {
    fn kind(&self) -> &'static str {
        "memory"
    }

    fn reports_own_pods(&self) -> bool {
        self.cluster.state().reports_own_pods
    }

    fn send(&self, command: ClusterCommand) {
        self.cluster.state().writes.push_back((self.node, Write::Command(command)));
    }

    fn members(&self) -> Option<Members> {
        self.is_reachable().then(|| Members::from_iter(self.cluster.state().living()))
    }

    fn degradations(&self, nodes: Option<&[NodeId]>) -> Option<Degradations> {
        self.check_reachable().ok()?;
        let mut found = self.cluster.state().degradations.clone();
        found.retain(|node, conditions| {
            !conditions.as_ref().is_some_and(Vec::is_empty) && nodes.is_none_or(|nodes| nodes.contains(node))
        });
        Some(found)
    }

    fn is_reachable(&self) -> bool {
        self.check_reachable().is_ok()
    }

    fn cluster_id(&self, known: &str) -> Result<String, Failure> {
        self.check_reachable().map(|()| known.into())
    }

    fn get(&self, kind: ObjectKind, name: Option<&str>) -> Result<Vec<Object>, Failure> {
        self.check_reachable()?;
        let state = self.cluster.state();
        let of_kind = state.objects.values().filter(|object| object.kind() == kind);
        let found: Vec<Object> =
            of_kind.filter(|object| name.is_none_or(|name| object.name() == name)).cloned().collect();
        match name {
            Some(name) if found.is_empty() => Err(not_found(kind, name)),
            _ => Ok(found),
        }
    }

    fn write(&self, edits: Vec<Edit>, _: IsRemembered<'_>) -> Result<Vec<Option<Action>>, Failure> {
        self.check_reachable()?;
        let mut state = self.cluster.state();
        let mut actions = Vec::new();
        for edit in edits {
            match edit {
                Edit::Put(object) => actions.push(Some(state.put_object(&object)?)),
                Edit::Delete(key) => {
                    let key = key.into();
                    actions.push(state.objects.contains_key(&key).then_some(Action::Deleted));
                    state.remove(&key);
                }
            }
        }
        Ok(actions)
    }

    /// Starts a barrier, and fails until every live agent has acknowledged it. The simulation has no threads, so this call
    /// cannot block.
    fn wait_for_all(&self) -> Result<tartand::cluster::Unconfirmed, Failure> {
        self.check_reachable()?;
        let mut state = self.cluster.state();
        let barrier = state.awaited.take().unwrap_or_else(|| state.begin_barrier());
        let answers = state.answers(&barrier);
        let is_done = |node: &NodeId| answers.get(node).is_some_and(|ack| ack.reasons.is_empty());
        let late = state.living().iter().filter(|node| !is_done(node)).count();
        if late == 0 {
            return Ok(tartand::cluster::Unconfirmed::default());
        }
        state.awaited = Some(barrier);
        Err(failure(FailureCode::NotSettled, &format!("{late} nodes have not applied all changes")))
    }

    fn remove_node(&self, node: &str, known: KnownNodes) -> Result<LeaveResult, RemoveNodeError> {
        self.check_reachable().map_err(RemoveNodeError::Refused)?;
        let mut state = self.cluster.state();
        let named = state.entries().values().find_map(|update| match update {
            Update::Node(id, Some(found)) if found.name.as_str() == node || id.to_string() == node => {
                Some(*id)
            }
            _ => None,
        });
        let id = named.or_else(|| known.nodes.into_keys().next());
        let id = id.ok_or_else(|| {
            RemoveNodeError::Refused(failure(FailureCode::NotFound, "there is no such node"))
        })?;
        if id == self.node {
            return Err(RemoveNodeError::LocalNode);
        }
        if state.living().contains(&id) {
            return Err(RemoveNodeError::Refused(failure(FailureCode::InUse, "the node's agent is alive")));
        }
        let blocks = state.withdraw(&id);
        Ok(LeaveResult { node: node.into(), blocks, pods: Vec::new(), store: None, stays: Vec::new() })
    }
}

fn failure(code: FailureCode, message: &str) -> Failure {
    Failure { code, message: message.into() }
}

fn not_found(kind: ObjectKind, name: &str) -> Failure {
    failure(FailureCode::NotFound, &format!("there is no {kind} {name}"))
}
