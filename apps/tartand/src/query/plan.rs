//! `tartan plan`: shows how the kernel would change if objects were applied.

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::{ConditionRow, Plan};
use tartan_decide::{NetworkChange, PathRequirement, Update, World, query};
use tartan_model::Cidr;
use tartan_objects::object::Object;

use crate::cluster::Members;
use crate::query::{ClusterHealth, NetworkProposal, View};
use crate::reply::failure;

/// A note about the fast path's changes to the kernel. They bypass the reconciler, so the plan has no steps for them.
const FAST_PATH_EFFECTS: &str = "the fast path also adds the qdisc clsact to each node's uplink, until Tartan is uninstalled; \
                                 cached packets bypass other programs' counters and rate limits";

/// The state of the cluster after a proposed change, and the change's effects on traffic.
pub(crate) struct Prediction {
    pub(crate) after: Box<World>,
    /// The reason why `tartan apply` would reject the change.
    pub(crate) refusal: Option<String>,
    /// Descriptions of the settings that change.
    pub(crate) changes: Vec<String>,
    /// The outages that can be predicted without sending test packets.
    pub(crate) outages: Vec<ConditionRow>,
    pub(crate) requirements: Vec<PathRequirement>,
    pub(crate) new_pools: Vec<Cidr>,
}

impl View<'_> {
    /// Returns the kernel changes that applying these objects would cause, with notes on what could not be done.
    ///
    /// # Errors
    /// Fails if a ClusterNetwork is invalid.
    pub fn plan(&self, objects: &[Object]) -> Result<Plan, Failure> {
        Ok(self.steps_to(&self.predict(objects, None)?.after))
    }

    /// Returns the conflict with the cluster for which `apply` refuses these objects, if any.
    ///
    /// # Errors
    /// Fails if a network is invalid.
    pub fn refusal(&self, objects: &[Object]) -> Result<Option<String>, Failure> {
        Ok(NetworkProposal::new(objects)?.conflict(self))
    }

    /// Applies these objects to a copy of the cluster's state, and returns the copy with the predicted effects.
    pub(crate) fn predict(
        &self,
        objects: &[Object],
        members: Option<&Members>,
    ) -> Result<Prediction, Failure> {
        let mut world = self.state.world().clone();
        for mut object in objects.iter().cloned() {
            if let Object::ClusterNetwork(network) = &mut object {
                network.size_blocks(world.networks.get(&network.metadata.name));
            }
            if let Object::EgressGateway(gateway) = &mut object {
                query::set_gateway_age(&world, gateway);
            }
            let update = Update::from_object(object);
            // `World::apply` does not reject updates of objects.
            let _ = world.apply(update.map_err(|error| failure(FailureCode::Invalid, error.to_string()))?);
        }
        world.finish_batch();
        let health = ClusterHealth::new(self, members);
        let change = NetworkChange {
            before: self.state.world(),
            after: &world,
            facts: &|node| health.facts(node),
            sleeve_port: self.installation.sleeve_port(),
        };
        Ok(Prediction {
            refusal: self.refusal(objects)?,
            changes: [change.settings(), query::source_changes(self.state.world(), &world)].concat(),
            outages: change.outages(),
            requirements: change.requirements(),
            new_pools: change.new_pools(),
            after: Box::new(world),
        })
    }

    /// Returns the steps that would bring this node's kernel to the desired state of `world`.
    pub(crate) fn steps_to(&self, world: &World) -> Plan {
        let (mut rows, mut notes) = query::desired_state(world);
        let (learned, obstacles) = self.routing.planned(world);
        rows.extend(learned);
        notes.extend(obstacles.into_iter().map(|obstacle| format!("BGP: {obstacle}")));
        if query::fast_path(self.state.world()).is_err() && query::fast_path(world).is_ok() {
            notes.push(FAST_PATH_EFFECTS.into());
        }
        // Keep the current IPsec keys: they change only through a handshake with the peer.
        rows.extend(self.tunnel.desired_rows());
        let steps = self.kernel.plan(&rows).iter().map(ToString::to_string).collect();
        Plan { steps, notes, ..Plan::default() }
    }
}
