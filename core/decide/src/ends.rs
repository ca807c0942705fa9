//! The addresses that a question about a connection is about: a name may have several, and a port of a node may lead to a pod.

use std::net::IpAddr;

use tartan_api::container::NAMESPACE;
use tartan_api::explain::{Explain, Party};
use tartan_model::{Endpoint, Family, HostPort, PodName};
use tartan_objects::network::Network;

use crate::{Condition, Phase, Unexplained, World};

/// The most connections that are judged for one question.
const MAX_PAIRS: usize = 100;

impl World {
    /// Returns the addresses of client and server: those in one network if the two share one, and several pairs only if several
    /// interfaces there have the name. There are none if the two have no family in common.
    pub(crate) fn ends(&self, asked: &Explain) -> Result<Vec<(IpAddr, IpAddr)>, Unexplained> {
        let (sources, targets) = (self.addresses_by(&asked.source)?, self.addresses_by(&asked.destination)?);
        let rules = self.way_out().unwrap_or_default();
        let name_over = |address: IpAddr| self.network_over(address).map(|network| &network.name);
        let networks = |pair: &(IpAddr, IpAddr)| (name_over(pair.0), name_over(pair.1));
        for family in Family::ALL {
            if asked.family.is_some_and(|only| only != family) {
                continue;
            }
            let is_of = |address: &IpAddr| Family::of(*address) == family;
            let mut pairs: Vec<(IpAddr, IpAddr)> = Vec::new();
            for to in targets.iter().copied().filter(is_of) {
                let of_node = match &asked.source {
                    Party::Node(name) => self.pod_source(name, to),
                    Party::Pod(_) | Party::Address(_) => None,
                };
                match of_node {
                    Some(from) => pairs.push((from, to)),
                    None => pairs.extend(sources.iter().copied().filter(is_of).map(|from| (from, to))),
                }
            }
            let is_joined = |pair: &&(IpAddr, IpAddr)| !rules.is_apart(pair.0, pair.1);
            let is_taken = |pair: &&(IpAddr, IpAddr)| is_joined(pair) && self.leaves_by(pair.0, pair.1);
            let first = pairs.iter().find(is_taken).or_else(|| pairs.iter().find(is_joined));
            if let Some(first) = first.or(pairs.first()).map(networks) {
                pairs.retain(|pair| networks(pair) == first);
                pairs.truncate(MAX_PAIRS);
                return Ok(pairs);
            }
        }
        Ok(Vec::new())
    }

    /// Whether a pod sends by the interface with this address, as far as its routes are known here.
    fn leaves_by(&self, from: IpAddr, to: IpAddr) -> bool {
        self.attached_at(from).is_none_or(|endpoint| endpoint.routes.iter().any(|route| route.contains(to)))
    }

    /// The interface of a pod of this node that has an address.
    fn attached_at(&self, address: IpAddr) -> Option<&Endpoint> {
        let mut own = self.endpoints.values().map(|attached| &attached.endpoint);
        own.find(|endpoint| endpoint.addresses.contains(&address))
    }

    fn addresses_by(&self, party: &Party) -> Result<Vec<IpAddr>, Unexplained> {
        match party {
            Party::Address(address) => Ok(vec![*address]),
            Party::Node(name) => {
                let node = self.every_node().find(|node| node.name == *name);
                let node = node.ok_or_else(|| Unexplained::NoNode(name.clone()))?;
                let first =
                    |family: Family| node.all_addresses().find(|address| Family::of(*address) == family);
                Ok(Family::ALL.into_iter().filter_map(first).collect())
            }
            Party::Pod(pod) => {
                let addresses = self.addresses_of_pod(pod);
                if !addresses.is_empty() {
                    Ok(addresses)
                } else if self.networks().all(|network| network.policy) {
                    Err(Unexplained::NoPod(pod.clone()))
                } else {
                    Err(Unexplained::NoLocalPod(pod.clone()))
                }
            }
        }
    }

    /// The addresses of a pod, and of containers that have its name as another one.
    fn addresses_of_pod(&self, pod: &PodName) -> Vec<IpAddr> {
        let own = self.endpoints.values().filter(|attached| attached.phase != Phase::Leaving);
        let own = own.map(|attached| &attached.endpoint);
        let own = own.filter(|endpoint| endpoint.pod == *pod).flat_map(|endpoint| endpoint.addresses.clone());
        let others = self.remote_endpoints().filter(|remote| remote.pod == pod);
        let mut all: Vec<IpAddr> = own.chain(others.flat_map(|remote| remote.addresses)).collect();
        if pod.namespace.as_str() == NAMESPACE {
            let named = self.addresses_named(pod.name.as_str(), None).unwrap_or_default();
            let more: Vec<IpAddr> = named.into_iter().filter(|address| !all.contains(address)).collect();
            all.extend(more);
        }
        all
    }

    /// The port of this node that a connection calls if it leads to a pod, with the pod's address.
    pub(crate) fn published_port(&self, to: IpAddr, asked: &Explain) -> Option<(HostPort, IpAddr)> {
        if self.node_at(to) != Some(self.this) {
            return None;
        }
        let family = Family::of(to);
        let is_called = |port: &&HostPort| {
            (port.protocol.number(), port.port.get()) == (asked.protocol.0, asked.port)
                && port.is_of(family)
                && port.single_address().is_none_or(|address| address == to)
        };
        let mut own = self.endpoints.values().map(|attached| &attached.endpoint);
        own.find_map(|endpoint| {
            let port = endpoint.host_ports.iter().find(is_called)?;
            let pod = endpoint.addresses.iter().find(|address| Family::of(**address) == family)?;
            Some((*port, *pod))
        })
    }

    /// Why nothing passes between the addresses of two networks. A node sends by an address that it has in the server's network.
    pub(crate) fn separation(&self, from: IpAddr, to: IpAddr) -> Option<String> {
        let is_apart = self.way_out()?.is_apart(from, to) && self.node_at(from).is_none();
        let (from, to) = (&self.network_over(from)?.name, &self.network_over(to)?.name);
        is_apart.then(|| {
            format!(
                "nodes drop packets between the networks {from} and {to}, whatever policies say; have both ends join one network"
            )
        })
    }

    /// Says so if two pods of this node do not reach each other since their network's attachment was changed.
    pub(crate) fn mixed_attachments(&self, from: IpAddr, to: IpAddr) -> Option<Condition> {
        let (client, server) = (self.attached_at(from)?, self.attached_at(to)?);
        let is_mixed = client.network == server.network && client.attachment != server.attachment;
        // Others are reached by the gateway.
        let is_in_segment = client.blocks.iter().any(|block| block.contains(to));
        let condition = || Condition::MixedAttachments { network: client.network.clone() };
        (is_mixed && is_in_segment).then(condition)
    }

    /// The network of an address of a pod. One that has moved may be in a block that nobody holds.
    pub(crate) fn network_over(&self, address: IpAddr) -> Option<&Network> {
        self.network_of(address).or_else(|| self.network_with(address))
    }
}
