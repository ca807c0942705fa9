//! Determines the outcome of `tartan apply --wait`.
//!
//! A node whose agent is down keeps forwarding packets under the old policies. The command therefore fails if such a
//! node still answers probes, and only warns if it does not.

use std::collections::BTreeSet;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::World;
use tartan_model::{Family, Node, NodeId, NodeName, Path};
use tartan_probe::ProbeTarget;

use crate::health;
use crate::reply::failure;

/// The nodes whose agents do not respond, and the addresses at which to probe their kernels.
#[derive(Default)]
pub(super) struct AbsentNodes {
    names: Vec<NodeName>,
    targets: Vec<(NodeName, ProbeTarget)>,
}

impl AbsentNodes {
    /// Looks up the nodes with these IDs. Unknown nodes are skipped: a node that has never published its entry has no
    /// pods that other nodes can reach.
    ///
    /// # Errors
    /// Fails if this node is one of them, because its view of the other nodes may then be outdated.
    pub(super) fn find(world: &World, ids: &[NodeId]) -> Result<AbsentNodes, Failure> {
        if let Some(own) = world.local.node().filter(|own| ids.contains(&own.id)) {
            let reason = "its agent has lost its lease in the store; see: tartan status";
            return Err(not_in_force(&[format!("{}: {reason}", own.name)]));
        }
        let peers: Vec<&Node> = world.peers.iter().filter(|peer| ids.contains(&peer.id)).collect();
        let mut names: Vec<NodeName> = peers.iter().map(|peer| peer.name.clone()).collect();
        names.sort();
        let mut targets = if names.is_empty() { Vec::new() } else { health::targets(world, &names)? };
        for peer in peers {
            let on_underlay =
                Family::ALL.into_iter().filter_map(|family| underlay_target(world, peer, family));
            targets.extend(on_underlay.map(|target| (peer.name.clone(), target)));
        }
        Ok(AbsentNodes { names, targets })
    }

    /// Probes the nodes' kernels, and returns the nodes that are completely down. `late` has a message for each running
    /// agent that did not confirm the change.
    ///
    /// # Errors
    /// Fails if the agent or kernel of an unconfirmed node is still running, or if probes cannot be sent.
    pub(super) fn conclude(self, mut late: Vec<String>) -> Result<Vec<NodeName>, Failure> {
        let AbsentNodes { names, targets } = self;
        let rows = if targets.is_empty() { Vec::new() } else { health::check(targets)? };
        let answering = rows.into_iter().filter(|row| row.small.is_some() || row.full.is_some());
        let answering: BTreeSet<NodeName> = answering.map(|row| row.whose).collect();
        if late.is_empty() && answering.is_empty() {
            return Ok(names);
        }
        late.extend(names.iter().map(|name| {
            if answering.contains(name) {
                format!("{name}: its agent does not answer, but its kernel still runs with the previous rules; start the \
                 agent, or restore its connection to the cluster")
            } else {
                format!("{name}: neither its agent nor its kernel answers this node")
            }
        }));
        Err(not_in_force(&late))
    }
}

fn not_in_force(reasons: &[String]) -> Failure {
    let message = format!("the change is stored, but not in effect on every node: {}", reasons.join("; "));
    failure(FailureCode::NotSettled, message)
}

/// Returns a probe target for the peer's underlay address, which is reachable even if the pod network is broken.
fn underlay_target(world: &World, peer: &Node, family: Family) -> Option<ProbeTarget> {
    let own = world.local.node()?;
    Some(ProbeTarget {
        network: world.networks.iter().next()?.name.clone(),
        path: Path::Direct,
        local: own.address(family)?,
        // Skip a peer behind NAT: its router would answer the probe.
        remote: peer.address(family).filter(|_| peer.translated_address(family).is_none())?,
        full: own.mtu,
        device: None,
        underlay: None,
        vxlan: None,
    })
}
