//! Tracks the Nodes that have not migrated, and Calico's blocks, and derives peers from them.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Cidr, Family};
use tartan_objects::apiserver::migration::{CalicoAnnotations, PHASE_LABEL, Phase};
use tartan_objects::apiserver::{IpamBlock, KubeNode};
use tartan_objects::network::Network;

use super::peer::Peer;
use super::sharing::Sharing;
use super::{calico, flannel};

/// The Nodes whose migration has not ended, including this agent's own.
#[derive(Default)]
pub(crate) struct UnmigratedNodes {
    nodes: BTreeMap<String, KubeNode>,
    /// The routes that each IPAMBlock implies, by its name: to the whole block, and to each borrowed address.
    routes: BTreeMap<String, Vec<(String, Cidr)>>,
    /// The blocks and borrowed addresses of each node, by Node name.
    calico_blocks: BTreeMap<String, BTreeSet<Cidr>>,
    /// The network `default`.
    network: Option<Network>,
}

impl UnmigratedNodes {
    pub(crate) fn get(&self, name: &str) -> Option<&KubeNode> {
        self.nodes.get(name)
    }

    pub(crate) fn take_node(&mut self, name: &str, node: Option<KubeNode>) {
        match node {
            Some(node) => self.nodes.insert(name.into(), node),
            None => self.nodes.remove(name),
        };
    }

    /// Returns the names of the Nodes whose peers may have changed.
    pub(crate) fn take_network(&mut self, network: Network) -> Vec<String> {
        self.network = Some(network);
        self.nodes.keys().cloned().collect()
    }

    /// Records an IPAMBlock, or its deletion. Returns the names of the Nodes whose peers may have changed.
    pub(crate) fn take_block(&mut self, name: &str, block: Option<&IpamBlock>) -> BTreeSet<String> {
        let old = self.routes.remove(name).unwrap_or_default();
        let mut new = Vec::new();
        if let Some(block) = block {
            new.extend(block.node().map(|node| (node.to_owned(), block.cidr())));
            new.extend(block.borrowed().map(|(address, node)| (node.to_owned(), Cidr::host(address))));
            self.routes.insert(name.into(), new.clone());
        }
        if old == new {
            return BTreeSet::new();
        }
        for (node, range) in &old {
            self.calico_blocks.entry(node.clone()).or_default().remove(range);
        }
        for (node, range) in &new {
            self.calico_blocks.entry(node.clone()).or_default().insert(*range);
        }
        old.into_iter().chain(new).map(|(node, _)| node).collect()
    }

    /// Returns the peers that the previous network's annotations describe for a Node.
    pub(crate) fn peers(&self, name: &str) -> Vec<Peer> {
        let Some((node, network)) = self.nodes.get(name).zip(self.network.as_ref()) else {
            return Vec::new();
        };
        // A Node has the annotations of both networks with Canal, and after a move from one of them to the other.
        let is_calico = network.bgp.is_some() && has_calico_address(node);
        let blocks = Vec::from_iter(self.calico_blocks.get(name).into_iter().flatten().copied());
        let peer = |family| {
            if is_calico { calico::peer(node, family, &blocks) } else { flannel::peer(node, family) }
        };
        Family::ALL.into_iter().filter_map(peer).collect()
    }

    /// Returns true if some node runs the previous network, or is about to run it again.
    pub(crate) fn is_migrating(&self) -> bool {
        self.nodes.iter().any(|(name, node)| {
            let phase = Phase::of_label(node.labels().get(PHASE_LABEL).map(String::as_str));
            phase != Phase::Previous || !self.peers(name).is_empty()
        })
    }

    /// Returns the network for which this agent must describe its node.
    pub(crate) fn sharing(&self) -> Option<Sharing> {
        if !self.is_migrating() {
            return None;
        }
        let network = self.network.as_ref()?;
        if network.bgp.is_some() && network.ignore_pod_cidrs {
            return Some(Sharing::Calico { has_vxlan: network.paths.contains(&tartan_model::Path::Vxlan) });
        }
        let first = self.nodes.keys().flat_map(|name| self.peers(name)).next();
        first.is_none_or(|peer| !peer.node.id.runs_calico()).then_some(Sharing::Flannel(network.vxlan.vni))
    }
}

fn has_calico_address(node: &KubeNode) -> bool {
    Family::ALL.into_iter().any(|family| node.annotation(CalicoAnnotations::of(family).address).is_some())
}
