//! The outcome of `tartan apply --wait`.
//!
//! The kernel of a node whose agent is down keeps forwarding packets by the old policies. So it is a failure if such a node still
//! answers, and only a warning if it does not.

use std::collections::BTreeSet;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::World;
use tartan_model::{Family, Node, NodeId, NodeName, Path};
use tartan_probe::ProbeTarget;

use crate::health;
use crate::reply::failure;

/// The nodes whose agents do not respond, and the addresses at which their kernels may answer.
#[derive(Default)]
pub(super) struct Absentees {
    names: Vec<NodeName>,
    targets: Vec<(NodeName, ProbeTarget)>,
}

impl Absentees {
    /// Looks the nodes up. One that has never published itself has no pods that others reach.
    ///
    /// # Errors
    /// When this node is among them: its view of the others cannot be trusted then.
    pub(super) fn find(world: &World, ids: &[NodeId]) -> Result<Absentees, Failure> {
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
        Ok(Absentees { names, targets })
    }

    /// Probes the kernels, and returns the nodes that are down altogether. `late` has the reasons of the running agents that did
    /// not confirm.
    ///
    /// # Errors
    /// When the agent or the kernel of an unconfirmed node answers, or nothing can be probed.
    pub(super) fn conclude(self, mut late: Vec<String>) -> Result<Vec<NodeName>, Failure> {
        let Absentees { names, targets } = self;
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

/// The peer's own address, which answers also where no path of the pod network works.
fn underlay_target(world: &World, peer: &Node, family: Family) -> Option<ProbeTarget> {
    let own = world.local.node()?;
    Some(ProbeTarget {
        network: world.networks.iter().next()?.name.clone(),
        path: Path::Direct,
        local: own.address(family)?,
        // Behind NAT it would be the router that answers.
        remote: peer.address(family).filter(|_| peer.translated_address(family).is_none())?,
        full: own.mtu,
        device: None,
        underlay: None,
        vxlan: None,
    })
}
