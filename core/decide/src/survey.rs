//! Everybody whom policies may be about, for questions about all of them at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::NodeId;
use tartan_objects::object::PolicyObjectKind;
use tartan_policy::analysis::{Party, Survey};

use crate::World;
use crate::holder::Holder;
use crate::places::Places;

impl World {
    /// Has rules asked about everybody. At a node's own end, what stays open there whatever policies say is asked about, too.
    pub(crate) fn survey<R>(&self, with: impl FnOnce(&Survey<'_, Holder>) -> R) -> R {
        let (parties, places) = (self.parties(), self.places());
        let asked = |client: IpAddr, server: IpAddr| places.asked_ends(client, server);
        with(&Survey { book: &self.policy_state.book, parties: &parties, asked: &asked })
    }

    /// Returns the same cluster as if staged policies were in force; None if there are none that would change anything.
    pub fn with_staged(&self) -> Option<World> {
        let book = self.policy_state.book.staged()?;
        let mut world = self.clone();
        world.policy_state.book = book;
        Some(world)
    }

    /// Whether there are staged policies.
    pub fn has_staged_policies(&self) -> bool {
        let is_staged = |kind| {
            matches!(
                kind,
                PolicyObjectKind::StagedNetworkPolicy
                    | PolicyObjectKind::StagedGlobalNetworkPolicy
                    | PolicyObjectKind::StagedKubernetesNetworkPolicy
            )
        };
        self.policy_state.book.objects().any(|object| is_staged(object.kind()))
    }

    /// Pods of networks with policies, nodes, their addresses on other links, and one of each sort of address that nobody is known to
    /// have.
    fn parties(&self) -> Vec<Party> {
        let own = self.endpoints.values().map(|attached| &attached.endpoint);
        let own = own.map(|own| (&own.pod, &own.network, own.addresses.clone()));
        let others = self.remote_endpoints().map(|remote| (remote.pod, remote.network, remote.addresses));
        let pods = own.chain(others).filter(|(_, network, _)| self.has_policy(network));
        let pods = pods.map(|(pod, _, addresses)| (pod.to_string(), None, addresses));
        let names: BTreeMap<NodeId, String> =
            self.every_node().map(|node| (node.id, node.name.to_string())).collect();
        let nodes = self.every_node().map(|node| {
            let name = node.name.to_string();
            (format!("node:{name}"), Some(name), self.addresses_of_node(&node))
        });
        let mut parties: BTreeMap<String, Party> = BTreeMap::new();
        for (name, node, addresses) in pods.chain(nodes) {
            let party = || Party { name: name.clone(), addresses: Vec::new(), node };
            parties.entry(name.clone()).or_insert_with(party).addresses.extend(addresses);
        }
        let mut known: BTreeSet<IpAddr> =
            parties.values().flat_map(|party| party.addresses.iter().copied()).collect();
        let others = self.host_addresses().chain(self.policy_state.book.samples());
        let others = others.filter(|address| known.insert(*address));
        let links = self.addresses_by_link();
        let others = others.map(|address| {
            let node = links.get(&address).and_then(|node| names.get(node)).cloned();
            Party { name: address.to_string(), addresses: vec![address], node }
        });
        let others: Vec<Party> = others.collect();
        parties.into_values().chain(others).collect()
    }
}
