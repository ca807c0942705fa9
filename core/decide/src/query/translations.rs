//! Decides which conntrack entries have a source address that no longer fits the egress gateways.
//!
//! The kernel translates a connection once. After a change, the table drops the packets of such a connection, and a flow
//! that keeps sending would never get a new entry.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Cidr, Node};

use crate::World;
use crate::gateways::class::Translation;

/// The state against which one pass checks the conntrack table.
#[derive(Debug, Clone)]
pub struct TranslationCheck {
    current: BTreeMap<IpAddr, Translation>,
    former: Vec<(IpAddr, Translation)>,
    pools: Vec<Cidr>,
    nodes: BTreeSet<IpAddr>,
    new_nodes: BTreeSet<IpAddr>,
}

impl TranslationCheck {
    /// `new_nodes` has the addresses that nodes have gained since the last pass.
    pub fn new(world: &World, new_nodes: BTreeSet<IpAddr>) -> TranslationCheck {
        let mut current = world.gateways.translations().clone();
        current.extend(world.gateways.remote_pods().map(|(pod, class)| (*pod, class.served.clone())));
        let former = world.gateways.former().to_vec();
        let mut pools = world.gateways.pools().to_vec();
        pools.extend(world.networks.iter().flat_map(|network| network.ranges()));
        let own = world.local.node();
        let nodes = world.peers.iter().chain(&own).flat_map(Node::host_addresses).collect();
        TranslationCheck { current, former, pools, nodes, new_nodes }
    }

    /// Adds addresses of this host, to which connections are never steered.
    pub fn add_own_addresses(&mut self, addresses: BTreeSet<IpAddr>) {
        self.nodes.extend(addresses);
    }

    /// Returns true if this node gives a client this egress address.
    pub fn is_served(&self, client: IpAddr, source: IpAddr) -> bool {
        self.current.get(&client).is_some_and(|it| it.egress_addresses().any(|address| address == source))
    }

    /// Returns true if the entry of a connection that leaves this node with `source` must be deleted.
    pub fn is_outdated(&self, client: IpAddr, source: IpAddr, server: IpAddr) -> bool {
        let current = self.current.get(&client).and_then(|current| current.source(client, server));
        if self.new_nodes.contains(&server) {
            // The connection is no longer steered, but NAT would keep its decision.
            return current == Some(source);
        }
        let is_outdated = match current {
            Some(current) => current != source,
            None => self
                .former
                .iter()
                .any(|(pod, it)| *pod == client && it.source(client, server) == Some(source)),
        };
        is_outdated
            && !self.nodes.contains(&server)
            && !tartan_dataplane::egress::is_exempt(&self.pools, server)
    }
}
