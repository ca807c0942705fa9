//! Decides which conntrack entries have a source address that no longer fits the egress gateways.
//!
//! The kernel translates a connection once. After a change, the table drops the packets of such a connection, and a flow
//! that keeps sending would never get a new entry.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Cidr, Family, Node};

use crate::World;

/// How this node treats the selected connections of one pod address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Translation {
    /// The selected destinations. Empty if no gateway selects the pod.
    destinations: Arc<[Cidr]>,
    /// The source with which the packets leave this node. It is the pod's own unless this node serves the pod.
    source: Option<IpAddr>,
}

impl Translation {
    fn selects(&self, server: IpAddr) -> bool {
        self.destinations.iter().any(|range| range.contains(server))
    }
}

/// Returns the translation of every pod address of this node.
pub fn local_translations(world: &World) -> BTreeMap<IpAddr, Translation> {
    let mut all = BTreeMap::new();
    for endpoint in world.workloads.interfaces() {
        let gateway = world.gateways.of_interface(&endpoint.key);
        for address in endpoint.addresses.iter().copied() {
            let mut translation = Translation::default();
            if let Some(gateway) = gateway {
                let is_here = world.gateways.active(gateway) == Some(world.local.id());
                let source = if is_here { gateway.source(Family::of(address)) } else { Some(address) };
                translation = Translation { destinations: gateway.destinations.clone(), source };
            }
            all.insert(address, translation);
        }
    }
    all
}

/// The state against which one pass checks the conntrack table.
#[derive(Debug, Clone)]
pub struct TranslationCheck {
    current: BTreeMap<IpAddr, Translation>,
    former: Vec<(IpAddr, Translation)>,
    pools: Vec<Cidr>,
    nodes: BTreeSet<IpAddr>,
}

impl TranslationCheck {
    /// `former` has the translations that local pods have had since the last pass.
    pub fn new(world: &World, former: Vec<(IpAddr, Translation)>) -> TranslationCheck {
        let mut current = BTreeMap::new();
        for (pod, gateway) in world.gateways.remote_pods() {
            let source = gateway.source(Family::of(pod));
            current.insert(pod, Translation { destinations: gateway.destinations.clone(), source });
        }
        current.extend(local_translations(world));
        let mut pools = world.gateways.pools().to_vec();
        pools.extend(world.networks.iter().flat_map(|network| network.ranges()));
        let own = world.local.node();
        let nodes = world.peers.iter().chain(&own).flat_map(Node::all_addresses).collect();
        TranslationCheck { current, former, pools, nodes }
    }

    /// Adds addresses of this host, to which connections are never steered.
    pub fn add_own_addresses(&mut self, addresses: BTreeSet<IpAddr>) {
        self.nodes.extend(addresses);
    }

    /// Returns true if this node gives a client this egress address.
    pub fn is_served(&self, client: IpAddr, source: IpAddr) -> bool {
        source != client && self.current.get(&client).is_some_and(|it| it.source == Some(source))
    }

    /// Returns true if the entry of a connection that leaves this node with `source` must be deleted.
    pub fn is_outdated(&self, client: IpAddr, source: IpAddr, server: IpAddr) -> bool {
        let Some(current) = self.current.get(&client) else { return false };
        if self.nodes.contains(&server) || tartan_dataplane::egress::is_exempt(&self.pools, server) {
            return false;
        }
        if current.selects(server) {
            return current.source != Some(source);
        }
        self.former
            .iter()
            .any(|(pod, former)| *pod == client && former.source == Some(source) && former.selects(server))
    }
}
