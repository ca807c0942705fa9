//! `tartan plan`: what would be changed in the kernel, as if objects were applied.

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::{ConditionRow, Plan};
use tartan_decide::{NetworkChange, PathRequirement, Update, World, query};
use tartan_model::Cidr;
use tartan_objects::object::Object;

use crate::cluster::Members;
use crate::query::{ClusterHealth, NetworkProposal, View};
use crate::reply::failure;

/// The changes of the kernel that are not rows, and therefore not steps of a plan.
const FAST_PATH_EFFECTS: &str = "the fast path also adds the qdisc clsact to each node's uplink, until Tartan is uninstalled; \
                                 cached packets bypass other programs' counters and rate limits";

/// The cluster as it would be after a change, and what the change does to traffic.
pub(crate) struct Assumption {
    pub(crate) after: Box<World>,
    /// Why `tartan apply` would refuse the change.
    pub(crate) refusal: Option<String>,
    /// The settings that change, in words.
    pub(crate) changes: Vec<String>,
    /// The outages that are known without a test.
    pub(crate) outages: Vec<ConditionRow>,
    pub(crate) requirements: Vec<PathRequirement>,
    pub(crate) new_pools: Vec<Cidr>,
}

impl View<'_> {
    /// Returns the steps in the kernel if these objects were applied, and what could not be done.
    ///
    /// # Errors
    /// Fails if a ClusterNetwork is invalid.
    pub fn plan(&self, objects: &[Object]) -> Result<Plan, Failure> {
        Ok(self.steps_to(&self.assume(objects, None)?.after))
    }

    /// Returns the cluster as it would be with these objects.
    pub(crate) fn assume(
        &self,
        objects: &[Object],
        members: Option<&Members>,
    ) -> Result<Assumption, Failure> {
        let mut world = self.state.world().clone();
        for mut object in objects.iter().cloned() {
            if let Object::ClusterNetwork(network) = &mut object {
                network.size_blocks(world.networks.get(&network.metadata.name));
                // What is kept beside the stored network is part of this object.
                let _ = world.apply(Update::Transport(network.metadata.name.clone(), None));
            }
            let update = Update::from_object(object);
            // Cannot be refused: only an attachment can.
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
        Ok(Assumption {
            refusal: NetworkProposal::new(objects)?.conflict(self),
            changes: change.settings(),
            outages: change.outages(),
            requirements: change.requirements(),
            new_pools: change.new_pools(),
            after: Box::new(world),
        })
    }

    /// Returns the steps that lead from this node's kernel to what a World needs.
    pub(crate) fn steps_to(&self, world: &World) -> Plan {
        let (mut rows, mut notes) = query::desired_state(world);
        let (learned, obstacles) = self.routing.planned(world);
        rows.extend(learned);
        notes.extend(obstacles.into_iter().map(|obstacle| format!("BGP: {obstacle}")));
        if query::fast_path(self.state.world()).is_err() && query::fast_path(world).is_ok() {
            notes.push(FAST_PATH_EFFECTS.into());
        }
        // Keys change with the peers' consent only.
        rows.extend(self.tunnel.planned());
        let steps = self.kernel.plan(&rows).iter().map(ToString::to_string).collect();
        Plan { steps, notes, ..Plan::default() }
    }
}
