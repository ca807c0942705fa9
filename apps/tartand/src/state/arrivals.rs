//! Records when addresses change owner, so that older connections are neither kept nor attributed to the new pod.

use std::net::IpAddr;

use tartan_decide::{Update, World};
use tartan_model::{AttachmentKey, NodeId};
use tartan_objects::endpoint::PublishedEndpoint;

use super::unix_micros;

/// A new interface on another node.
#[derive(Debug, Clone)]
pub(crate) struct Arrival {
    pub(crate) node: NodeId,
    pub(crate) key: AttachmentKey,
    /// The interface's creation time by that node's clock, in milliseconds since 1970. 0 if the node runs an older
    /// release that does not publish it.
    pub(crate) since_ms: u64,
    /// The time at which this node learned of the interface, in microseconds since 1970.
    pub(crate) learned_us: u64,
}

impl Arrival {
    pub(crate) fn now(node: NodeId, key: AttachmentKey, since_ms: u64) -> Arrival {
        Arrival { node, key, since_ms, learned_us: unix_micros() }
    }
}

/// The changes of address ownership that the conntrack sweeper has not processed yet.
#[derive(Debug, Default)]
pub(crate) struct Handovers {
    /// The addresses of this node's deleted pods.
    pub(crate) released: Vec<IpAddr>,
    /// The interfaces that other nodes have published since the initial sync.
    pub(crate) arrivals: Vec<Arrival>,
}

impl Handovers {
    /// Notes the changes of address ownership in an update, before the update is applied to `world`.
    pub(super) fn note(&mut self, update: &mut Update, world: &World) {
        match update {
            Update::Endpoint(node, key, Some(new)) => self.note_published(*node, key, new, world),
            Update::Endpoints(node, all) => {
                all.iter_mut().for_each(|(key, new)| self.note_published(*node, key, new, world));
            }
            Update::InterfaceDown(key) => {
                self.released
                    .extend(world.workloads.endpoint(key).iter().flat_map(|it| &it.endpoint.addresses));
            }
            _ => {}
        }
    }

    /// Records a remote interface if it is new. Also caps its `since_ms` at the current time, for the flow log. In a
    /// layer 2 segment, `since_ms` orders competing claims to an address, so there it stays as published.
    fn note_published(
        &mut self,
        node: NodeId,
        key: &AttachmentKey,
        new: &mut PublishedEndpoint,
        world: &World,
    ) {
        // Pods that were listed for a command are not new.
        if node == world.local.id() || !world.local.in_sync() || !world.tracks_remote_pods() {
            return;
        }
        let known = world.workloads.published_at(&node, key).filter(|known| known.addresses == new.addresses);
        let since_ms = match known {
            Some(known) => known.since_ms,
            None => {
                let arrival = Arrival::now(node, key.clone(), new.since_ms);
                let now_ms = arrival.learned_us / 1000;
                self.arrivals.push(arrival);
                if new.since_ms == 0 { now_ms } else { new.since_ms.min(now_ms) }
            }
        };
        if new.mac.is_none() {
            new.since_ms = since_ms;
        }
    }
}
