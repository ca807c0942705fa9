//! Pods whose proxies ask this agent about calls, and what has to be known for answers beside rules.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;

use tartan_model::{AttachmentKey, Cidr, Endpoint, InterfaceAddress};
use tartan_objects::istio::has_proxy;
use tartan_objects::network::Network;
use tartan_policy::Touched;
use tartan_policy::form::Endpoint as Known;

use crate::fact::dirty;
use crate::workloads::put;
use crate::{Condition, Effects, Names, Phase, Scope, World};

/// What is known of proxies.
#[derive(Debug, Clone, Default)]
pub(crate) struct Proxies {
    /// This node's pods that say that they have one, in networks with policies.
    pods: BTreeSet<AttachmentKey>,
    /// Whether this agent holds the socket in a pod by which its proxy asks; if not, another process has it.
    sockets: BTreeMap<AttachmentKey, bool>,
    /// What has changed, beside rules and pods, that answers depend on.
    touched: Touched,
    /// The rulebook knows of a service mesh.
    is_meshed: bool,
    /// It does not know yet which addresses are pods' now.
    is_stale: bool,
}

impl World {
    /// This node's pods whose proxies are to be answered.
    pub fn proxied(&self) -> impl Iterator<Item = &Endpoint> {
        let pods = self.policy_state.proxies.pods.iter().filter_map(|key| self.endpoints.get(key));
        let pods =
            pods.filter(|attached| attached.phase != Phase::Leaving).map(|attached| &attached.endpoint);
        // Docker makes the namespace later.
        pods.filter(|pod| !pod.is_outside())
    }

    /// Takes what has changed since the last time, as far as answers to proxies depend on it.
    pub fn take_touched(&mut self) -> Touched {
        let mut touched = mem::take(&mut self.policy_state.proxies.touched);
        touched.extend(self.policy_state.book.take_touched());
        touched
    }

    /// Learns whether this agent holds the socket in a pod, or that there is none.
    pub(crate) fn learn_authorizer(&mut self, key: AttachmentKey, is_held: Option<bool>) -> Effects {
        if !put(&mut self.policy_state.proxies.sockets, key.clone(), is_held) {
            return Effects::default();
        }
        self.policy_state.are_remarks_stale = true;
        dirty(self.recompute_own_endpoint(&key))
    }

    /// Notes whether a pod of this node says that it has a proxy.
    pub(crate) fn note_proxy(&mut self, key: &AttachmentKey, known: Option<&Known>) {
        let proxies = &mut self.policy_state.proxies;
        if known.is_some_and(|known| has_proxy(&known.labels)) {
            proxies.pods.insert(key.clone());
        } else {
            proxies.pods.remove(key);
        }
        // Rules about requests may lack a proxy, or lack none any more.
        self.policy_state.are_remarks_stale |= proxies.is_meshed;
    }

    /// Whether this agent answers the proxy of a pod: only then requests may decide what passes.
    pub(crate) fn is_asked_in(&self, key: &AttachmentKey) -> bool {
        self.policy_state.proxies.sockets.get(key) == Some(&true)
    }

    /// Whether policies may depend on calls.
    pub(crate) fn has_service_mesh(&self) -> bool {
        self.networks.values().any(|network| network.service_mesh)
    }

    /// Notes that nodes, blocks or networks have changed, and with them whose an address is.
    pub(crate) fn note_places(&mut self) {
        self.policy_state.proxies.touched = Touched::All;
        self.policy_state.proxies.is_stale = true;
    }

    /// Has the rulebook know whether there is a service mesh, and which addresses are pods'.
    pub(crate) fn settle_places(&mut self) -> BTreeSet<Scope> {
        if !mem::take(&mut self.policy_state.proxies.is_stale) {
            return BTreeSet::new();
        }
        let is_meshed = self.has_service_mesh();
        if mem::replace(&mut self.policy_state.proxies.is_meshed, is_meshed) != is_meshed {
            self.policy_state.book.set_service_mesh(is_meshed);
            self.policy_state.are_remarks_stale = true;
        }
        // In a large cluster they are many, and nobody else asks for them.
        if !is_meshed {
            return BTreeSet::new();
        }
        let pools: Vec<Cidr> = self.networks.values().flat_map(Network::ranges).collect();
        let inner = self.blocks().flat_map(|(_, block, _)| inner_addresses(block));
        let outer = self.every_node().flat_map(|node| node.all_addresses().collect::<Vec<_>>());
        let nodes: Vec<IpAddr> = inner.chain(outer).collect();
        let changes = self.policy_state.book.set_pools(&pools, &nodes);
        self.note(changes)
    }

    /// Whether an address is on a link of this node. Public addresses are not: a router in front of the node has them.
    pub(crate) fn is_own_address(&self, address: IpAddr) -> bool {
        let blocks = self.owned.get(&self.this).into_iter().flatten();
        let uplink = self.uplink.iter().flat_map(|uplink| &uplink.addresses);
        let outer = uplink.chain(self.router_links.iter().flat_map(|link| &link.addresses));
        let mut all =
            blocks.flat_map(|(_, block)| inner_addresses(block)).chain(outer.map(InterfaceAddress::address));
        all.any(|own| own == address)
    }

    /// Pods in which another process has the socket, and requests would decide.
    pub(crate) fn taken_sockets(&self) -> Option<Condition> {
        let taken = self.policy_state.proxies.sockets.iter().filter(|(_, is_held)| !**is_held);
        let pods = taken.filter_map(|(key, _)| self.endpoints.get(key)).map(|attached| &attached.endpoint);
        let is_meshed =
            |pod: &&Endpoint| self.networks.get(&pod.network).is_some_and(|network| network.service_mesh);
        let pods = Names::of(pods.filter(is_meshed).map(|pod| pod.pod.clone()));
        (pods.count() > 0).then_some(Condition::TakenSocket { pods })
    }
}

/// A node's own addresses in a block of its pods.
fn inner_addresses(block: &Cidr) -> [IpAddr; 2] {
    [tartan_ipam::own_address(block), tartan_ipam::gateway(block)]
}
