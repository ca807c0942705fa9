//! `tartan plan`: what would be changed in the kernel, as if objects were applied.

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::Plan;
use tartan_decide::{Update, World, query};
use tartan_objects::object::Object;

use crate::query::View;
use crate::reply::failure;

impl View<'_> {
    /// The steps, and what could not be done.
    ///
    /// # Errors
    /// When a ClusterNetwork cannot be served, whatever the cluster looks like.
    pub fn plan(&self, objects: &[Object]) -> Result<Plan, Failure> {
        self.assume(objects).map(|(plan, _)| plan)
    }

    /// The same, with the cluster as it would be then.
    ///
    /// # Errors
    /// As [`View::plan`].
    pub(crate) fn assume(&self, objects: &[Object]) -> Result<(Plan, World), Failure> {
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
        let (mut rows, mut notes) = query::desired_state(&world);
        let (learned, obstacles) = self.routing.planned(&world);
        rows.extend(learned);
        notes.extend(obstacles.into_iter().map(|obstacle| format!("BGP: {obstacle}")));
        // Keys change with the peers' consent only.
        rows.extend(self.tunnel.planned());
        let steps = self.kernel.plan(&rows).iter().map(ToString::to_string).collect();
        Ok((Plan { steps, notes, ..Plan::default() }, world))
    }
}
