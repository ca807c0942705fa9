//! `tartan bgp config`: generates the configuration that an external router needs to peer with the cluster's nodes.

mod bird;
mod frr;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use tartan_api::rpc::Request;
use tartan_api::verb::{BgpPeerRow, NodeRow};
use tartan_model::{Cidr, Family, InterfaceAddress, NodeName};
use tartan_objects::calico::{AsNumber, BgpConfigurationSpec, BgpPeer, BgpPeerSpec, GLOBAL, PeerAddress};
use tartan_objects::network::{Bgp, BgpRole, Network};
use tartan_objects::object::{Object, ObjectKind};
use tartan_objects::secret::{FOLDER, SecretKeyRef};

use crate::args::RouterSoftware;
use crate::client::agent::Agent;
use crate::input::usage::Usage;

/// Maximum number of prefixes that the router accepts from a node. Nodes use the same limit for each other.
const MAX_PREFIXES: u32 = 10_000;
/// Placeholder for the BGP password in the generated configuration.
const PASSWORD: &str = "PASSWORD";
/// Comment added to the generated configuration if the router is not on the nodes' uplink subnet.
const MULTIHOP: &str =
    "These nodes are on another subnet. If they connect through a second interface, use its addresses.";

/// The BGP sessions between one router and the nodes.
#[derive(Debug)]
struct Router {
    /// The router's AS number.
    asn: u32,
    /// The address ranges within which nodes announce routes.
    ranges: Vec<Cidr>,
    groups: Vec<Group>,
}

/// A peer group: the nodes that peer with one router address and share the same session settings.
#[derive(Debug)]
struct Group {
    terms: SessionSettings,
    nodes: Vec<(NodeName, IpAddr)>,
}

/// Settings of a BGP session between a node and a router.
#[derive(Debug, PartialEq, Eq)]
struct SessionSettings {
    /// The router's address.
    router: IpAddr,
    /// The AS number that the nodes expect the router to have.
    router_as: u32,
    /// The nodes' AS number.
    node_as: u32,
    password: Option<SecretKeyRef>,
    /// Maximum number of hops for TTL security (RFC 5082), if enabled.
    ttl_security: Option<u8>,
    /// True if the router is not on the subnet of the nodes' uplink.
    is_multihop: bool,
    bfd: bool,
    /// The router's BGP role (RFC 9234). Set only if the nodes have a role configured and are in a different AS.
    role: Option<BgpRole>,
    /// True if the nodes have no IPv4 address, so that their IPv4 routes have IPv6 next hops (RFC 8950).
    ipv4_by_ipv6: bool,
}

/// The cluster state that determines the BGP sessions between nodes and routers.
#[derive(Debug, Default)]
struct Cluster {
    nodes: Vec<NodeRow>,
    /// The networks that announce their routes by BGP, sorted by name.
    networks: Vec<Network>,
    /// The ranges of IPPool objects, which replace the first network's own pools.
    ip_pools: Vec<Cidr>,
    /// The global BGPConfiguration, which applies to all nodes.
    configuration: BgpConfigurationSpec,
    peers: Vec<BgpPeer>,
    /// Per-node AS number overrides, by node name.
    as_numbers: BTreeMap<String, u32>,
    /// The current BGP sessions of the queried node.
    sessions: Vec<BgpPeerRow>,
}

/// Returns the text to append to the configuration of the router with these `addresses`. If `addresses` is empty, uses the only
/// router that the nodes peer with.
///
/// # Errors
/// Fails if `addresses` matches no router, or if it is ambiguous which router to configure.
pub(crate) fn config(agent: &Agent, software: RouterSoftware, addresses: &[IpAddr]) -> Result<String> {
    let router = Cluster::read(agent)?.router(addresses)?;
    Ok(match software {
        RouterSoftware::Bird => bird::text(&router),
        RouterSoftware::Frr => frr::text(&router),
    })
}

impl Cluster {
    fn read(agent: &Agent) -> Result<Cluster> {
        let (nodes, sessions) = (agent.ask(&Request::Nodes)?, agent.ask(&Request::BgpPeers)?);
        let mut cluster = Cluster { nodes, sessions, ..Cluster::default() };
        let kinds = [
            ObjectKind::ClusterNetwork,
            ObjectKind::IpPool,
            ObjectKind::BgpConfiguration,
            ObjectKind::BgpPeer,
            ObjectKind::Node,
        ];
        for kind in kinds {
            let objects: Vec<Object> = agent.ask(&Request::Get { kind, name: None })?;
            objects.into_iter().for_each(|object| cluster.add(object));
        }
        Ok(cluster)
    }

    fn add(&mut self, object: Object) {
        match object {
            Object::ClusterNetwork(network) => {
                self.networks.extend(network.resolve().ok().filter(|network| network.bgp.is_some()));
            }
            Object::IpPool(pool) if pool.spec.is_for_pods() => self.ip_pools.extend(pool.spec.cidr),
            Object::BgpConfiguration(all) if all.metadata.name.as_str() == GLOBAL => {
                self.configuration = all.spec;
            }
            Object::BgpPeer(peer) => self.peers.push(peer),
            Object::Node(node) => {
                let number = node.spec.bgp.as_number.map(AsNumber::get);
                self.as_numbers.extend(number.map(|number| (node.metadata.name.to_string(), number)));
            }
            _ => {}
        }
    }

    fn router(&self, addresses: &[IpAddr]) -> Result<Router, Usage> {
        if self.networks.is_empty() {
            let reason = "BGP is not enabled; apply a ClusterNetwork with `preset: calico` or `fabric: bgp`";
            return Err(Usage(reason.into()));
        }
        let routers = self.routers();
        let known = || {
            let names = routers.iter().map(|(address, numbers)| {
                let numbers: Vec<String> = numbers.iter().map(ToString::to_string).collect();
                format!("{address} (AS {})", numbers.join(" or "))
            });
            names.collect::<Vec<_>>().join(", ")
        };
        let addresses: BTreeSet<IpAddr> = match (addresses, routers.len()) {
            (_, 0) => {
                return Err(Usage(
                    "no router is configured as a BGP peer; add yours to spec.bgp.peers of a ClusterNetwork, or \
                     create a BGPPeer"
                        .into(),
                ));
            }
            ([], count) if count == 1 || self.belong_to_one_router(routers.keys()) => {
                routers.keys().copied().collect()
            }
            ([], _) => {
                return Err(Usage(format!(
                    "nodes peer with several routers; add --router ADDRESS for each address of the router to configure: {}",
                    known()
                )));
            }
            (named, _) => named.iter().copied().collect(),
        };
        if let Some(address) = addresses.iter().find(|address| !routers.contains_key(*address)) {
            return Err(Usage(format!(
                "--router {address}: nodes do not peer with this address; they peer with {}",
                known()
            )));
        }
        let groups = self.groups(&addresses);
        let Some(first) = groups.first() else {
            return Err(Usage(self.explain_no_sessions(&addresses)));
        };
        if groups.iter().any(|group| group.terms.router_as != first.terms.router_as) {
            return Err(Usage(conflicting_as_message(&groups)));
        }
        Ok(Router { asn: first.terms.router_as, ranges: self.ranges(), groups })
    }

    /// Returns true if all these addresses belong to one router: their sessions are established, and report the same AS number
    /// and BGP identifier.
    fn belong_to_one_router<'a>(&self, addresses: impl Iterator<Item = &'a IpAddr>) -> bool {
        let identity = |address: &IpAddr| {
            let session = self.sessions.iter().find(|session| session.address == *address)?;
            Some((session.asn, session.router_id?))
        };
        let identities: Option<BTreeSet<_>> = addresses.map(identity).collect();
        identities.is_some_and(|identities| identities.len() == 1)
    }

    /// Returns an error message that explains why no node would peer with any of these addresses.
    fn explain_no_sessions(&self, addresses: &BTreeSet<IpAddr>) -> String {
        let is_spoken_with =
            |address: &IpAddr| self.nodes.iter().any(|node| self.terms(node, *address).is_some());
        if addresses.iter().any(is_spoken_with) {
            return "no node has an address of the same family as this router".into();
        }
        let is_named =
            |peer: &&BgpPeer| addresses.iter().any(|address| has_peer_address(&peer.spec, *address));
        let selections = self.peers.iter().filter(is_named).filter_map(|peer| {
            let BgpPeerSpec { node, node_selector, .. } = &peer.spec;
            let node = node.as_ref().map(|node| format!("node: {node}"));
            let selector = || Some(format!("nodeSelector: {}", node_selector.as_ref()?.as_str()));
            Some(format!("`{}` of BGPPeer {}", node.or_else(selector)?, peer.metadata.name))
        });
        format!(
            "no node peers with this router: none matches {}; `tartan nodes -o json` shows their labels",
            selections.collect::<Vec<_>>().join(" or ")
        )
    }

    /// Returns the address of each external router, with the AS numbers that the peer settings give for it.
    fn routers(&self) -> BTreeMap<IpAddr, BTreeSet<u32>> {
        let of_networks = self.bgp().flat_map(|bgp| &bgp.peers);
        let of_networks = of_networks.map(|router| (router.address, router.as_number.get()));
        let written = self.peers.iter().filter_map(|peer| {
            let PeerAddress(address) = peer.spec.peer_ip?;
            Some((address, peer.spec.as_number?.get()))
        });
        let is_node = |address: &IpAddr| {
            self.nodes.iter().flat_map(|node| &node.addresses).any(|own| own.address() == *address)
        };
        let mut routers: BTreeMap<IpAddr, BTreeSet<u32>> = BTreeMap::new();
        for (address, asn) in of_networks.chain(written).filter(|(address, _)| !is_node(address)) {
            routers.entry(address).or_default().insert(asn);
        }
        routers
    }

    /// Returns the pod and Service ranges within which nodes announce routes.
    fn ranges(&self) -> Vec<Cidr> {
        let networks = self.networks.iter().skip(usize::from(!self.ip_pools.is_empty()));
        let pools = networks.flat_map(Network::ranges);
        let pods = pools.chain(self.ip_pools.iter().copied());
        Cidr::aggregate(pods.chain(self.configuration.service_ranges()))
    }

    fn groups(&self, addresses: &BTreeSet<IpAddr>) -> Vec<Group> {
        let mut groups: Vec<Group> = Vec::new();
        let pairs = addresses.iter().flat_map(|address| self.nodes.iter().map(move |node| (*address, node)));
        for (address, node) in pairs {
            let session = address_towards(node, address).zip(self.terms(node, address));
            let Some((own, terms)) = session else { continue };
            let member = (node.name.clone(), own);
            match groups.iter_mut().find(|group| group.terms == terms) {
                Some(group) => group.nodes.push(member),
                None => groups.push(Group { terms, nodes: vec![member] }),
            }
        }
        groups
    }

    /// Returns the settings of a node's session with a router, or `None` if the node does not peer with it. Uses the same
    /// precedence as the agents: a BGPPeer overrides a network's peer list, and a BGPPeer for all nodes overrides one that
    /// selects some nodes.
    fn terms(&self, node: &NodeRow, router: IpAddr) -> Option<SessionSettings> {
        let is_meant = |peer: &&BgpPeerSpec| {
            has_peer_address(peer, router)
                && peer.node.as_ref().is_none_or(|name| *name == node.name)
                && peer.node_selector.as_ref().is_none_or(|selector| selector.matches(&node.labels))
        };
        let is_about_some = |peer: &&BgpPeerSpec| peer.node.is_some() || peer.node_selector.is_some();
        let written = self.peers.iter().map(|peer| &peer.spec).filter(is_meant).min_by_key(is_about_some);
        let of_networks = self.bgp().flat_map(|bgp| &bgp.peers).find(|peer| peer.address == router);
        let (router_as, password, ttl_security) = match (written, of_networks) {
            (Some(peer), _) => (peer.as_number?.get(), &peer.password, peer.ttl_security),
            (None, Some(peer)) => (peer.as_number.get(), &peer.password, peer.ttl_security.then_some(1)),
            (None, None) => return None,
        };
        let usual = || {
            let configured = self.configuration.as_number.map(AsNumber::get);
            configured.or_else(|| self.bgp().next().map(|bgp| bgp.as_number.get()))
        };
        let is_multihop = !node.addresses.iter().any(|own| own.network().contains(router));
        let has_ipv4 = node.addresses.iter().any(|own| own.family() == Family::Ipv4);
        let node_as = self.as_numbers.get(node.name.as_str()).copied().or_else(usual)?;
        let local_role = of_networks.and_then(|peer| peer.local_role).filter(|_| node_as != router_as);
        Some(SessionSettings {
            router,
            router_as,
            node_as,
            password: password.as_ref().map(|source| source.secret_key_ref.clone()),
            ttl_security,
            is_multihop,
            // BGPPeer objects have no settings for BFD and roles, so these come only from the network's peer list.
            bfd: of_networks.is_some_and(|peer| peer.bfd) && !is_multihop,
            role: local_role.map(BgpRole::counterpart),
            ipv4_by_ipv6: !has_ipv4,
        })
    }

    fn bgp(&self) -> impl Iterator<Item = &Bgp> {
        self.networks.iter().filter_map(|network| network.bgp.as_ref())
    }
}

/// Returns true if a BGPPeer's `peerIP` is this address.
fn has_peer_address(peer: &BgpPeerSpec, address: IpAddr) -> bool {
    peer.peer_ip == Some(PeerAddress(address))
}

/// Returns the error message for a router that nodes expect in several ASes. The message names one node for each AS.
fn conflicting_as_message(groups: &[Group]) -> String {
    let expectation = |Group { terms, nodes }: &Group| {
        let (node, _) = nodes.first()?;
        Some((terms.router_as, format!("node {node} expects {} in AS {}", terms.router, terms.router_as)))
    };
    let expected: BTreeMap<u32, String> = groups.iter().filter_map(expectation).collect();
    let expected: Vec<String> = expected.into_values().collect();
    format!(
        "the BGP peer settings put the router in several ASes: {}; correct asNumber, or specify the addresses of only one router",
        expected.join(", ")
    )
}

/// Returns the address from which a node connects to a router, or `None` if the node has no address in the router's IP family.
fn address_towards(node: &NodeRow, router: IpAddr) -> Option<IpAddr> {
    let own = node.addresses.iter().find(|own| own.network().contains(router));
    let own = own.or_else(|| node.addresses.iter().find(|own| own.address().is_ipv4() == router.is_ipv4()));
    own.map(InterfaceAddress::address)
}

impl Router {
    /// Returns each IP family that has routes, with the ranges that nodes announce in it.
    fn families(&self) -> impl Iterator<Item = (Family, Vec<Cidr>)> {
        Family::ALL.into_iter().filter_map(|family| {
            let ranges = self.ranges.iter().filter(|range| range.family() == family);
            let ranges: Vec<Cidr> = ranges.copied().collect();
            (!ranges.is_empty()).then_some((family, ranges))
        })
    }
}

impl SessionSettings {
    /// Returns the path of the BGP password file on the nodes.
    fn password_file(&self) -> Option<PathBuf> {
        self.password.as_ref().map(|key| key.path(Path::new(FOLDER)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_router_may_have_several_addresses() {
        let addresses: [IpAddr; 2] = ["192.0.2.254", "2001:db8::254"].map(|address| address.parse().unwrap());
        let is_one = |ids: [Option<&str>; 2]| {
            let sessions = addresses.iter().zip(ids).map(|(address, id)| {
                let session = json!({"name": "r1", "address": address, "as": 65000, "state": "Established",
                    "received": 0, "accepted": 0, "advertised": 0, "router_id": id});
                serde_json::from_value(session).unwrap()
            });
            let cluster = Cluster { sessions: sessions.collect(), ..Cluster::default() };
            cluster.belong_to_one_router(addresses.iter())
        };
        assert!(is_one([Some("192.0.2.254"); 2]));
        assert!(!is_one([Some("192.0.2.254"), Some("192.0.2.253")]));
        assert!(!is_one([Some("192.0.2.254"), None]), "there is no session");
    }
}
