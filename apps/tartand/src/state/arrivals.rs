//! Notes when addresses change their owner, so that older connections are neither kept nor attributed to the new pod.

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
    /// Its creation time by that node's clock, in milliseconds since 1970. It is 0 if the node's release does not publish it.
    pub(crate) since_ms: u64,
    /// The time at which this node learned of it, in microseconds since 1970.
    pub(crate) learned_us: u64,
}

impl Arrival {
    pub(crate) fn now(node: NodeId, key: AttachmentKey, since_ms: u64) -> Arrival {
        Arrival { node, key, since_ms, learned_us: unix_micros() }
    }
}

/// The changes of ownership since they were last taken.
#[derive(Debug, Default)]
pub(crate) struct Handovers {
    /// The addresses of this node's deleted pods.
    pub(crate) released: Vec<IpAddr>,
    /// The interfaces that other nodes have published since the initial sync.
    pub(crate) arrivals: Vec<Arrival>,
}

impl Handovers {
    /// Inspects an update before the World applies it.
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

    /// Also limits `since_ms` to the present, for the flow log. In a segment it orders claims, and must stay as published.
    fn note_published(
        &mut self,
        node: NodeId,
        key: &AttachmentKey,
        new: &mut PublishedEndpoint,
        world: &World,
    ) {
        if node == world.local.id() || !world.local.in_sync() {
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
