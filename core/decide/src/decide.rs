//! Deciding: from what is known to what shall be, for one scope at a time. Total and pure.

use std::net::IpAddr;

use tartan_model::{
    Attachment, AttachmentKey, Cidr, Encryption, Endpoint, Family, IfName, InterfaceAddress, Mac, Mtu,
    NetworkName, Node, NodeId, Path, Port,
};
use tartan_objects::network::Network;
use tartan_paths::{PathSelection, RejectedPath, vxlan_device};

use crate::lower::{GATEWAY_IPV4, GATEWAY_IPV6, has_loopback_ports, host_mac};
use crate::paths::{Traffic, pool_over};
use crate::{
    Attached, Bridge, Choice, Condition, Decision, EndpointChoice, NetworkChoice, NodeChoice, PeerChoice,
    PeerRoutes, Phase, PodNetwork, Scope, World,
};

impl World {
    /// What shall be for this scope. A scope that there is nothing known of comes to nothing.
    pub fn decide(&self, scope: &Scope) -> Decision {
        match scope {
            Scope::Node => self.decide_node(),
            Scope::Network(name) => self.decide_network(name),
            Scope::Peer(id) => self.decide_peer(id),
            Scope::Endpoint(key) => Decision { record: self.to_publish(key), ..self.decide_endpoint(key) },
            Scope::Policy
            | Scope::HostEndpoint(_)
            | Scope::AddressSet(_)
            | Scope::PeerSet(_)
            | Scope::PeerSetEntry(..)
            | Scope::Identity(_)
            | Scope::RemotePod(_) => {
                let rows = self.decide_policy(scope);
                let choice = (!rows.is_empty()).then_some(Choice::Policy(rows));
                Decision { choice, ..Decision::default() }
            }
        }
    }

    fn decide_node(&self) -> Decision {
        let own = self.own_node();
        let served: Vec<&Network> = match own {
            Some(_) => self.networks.values().collect(),
            None => Vec::new(),
        };
        let is_served = |family: &Family| served.iter().any(|network| self.carries(network, *family));
        let forward: Vec<Family> = Family::ALL.into_iter().filter(is_served).collect();
        // Forwarding turns a host into a router, which takes no route from advertisements unless told to
        // (ip-sysctl: accept_ra).
        let accepts = self.uplink.as_ref().filter(|uplink| uplink.accepts_routers);
        let accept_ra = accepts.filter(|_| forward.contains(&Family::Ipv6)).map(|uplink| uplink.name.clone());
        let is_direct = |network: &&&Network| network.paths.contains(&Path::Direct);
        let direct = served.iter().filter(is_direct).any(|network| self.carries(network, Family::Ipv4));
        let tunnelled = served.iter().filter(|network| network.paths.contains(&Path::Vxlan));
        let bare = |it: &&Network| !it.paths.contains(&Path::Vxlan) && it.attachment == Attachment::Routed;
        let on_loopback = served.iter().any(|it| bare(it) && self.carries(it, Family::Ipv6));
        // Answers to pods come in by the uplink and the links of routers, and IPv4 asks each link whether to forward them, whatever
        // `ip_forward` says (net/ipv4/route.c, `ip_route_input_slow`).
        let links = self.uplink.iter().map(|uplink| &uplink.name);
        let links = links.chain(self.router_links.iter().map(|link| &link.name));
        let forward_from = links.filter(|_| forward.contains(&Family::Ipv4)).cloned().collect();
        let by_routers = self.router_links.iter().flat_map(|link| &link.addresses);
        let name_servers = self.name_servers();
        let choice = NodeChoice {
            enable_ipv6_on_lo: on_loopback && self.marks_addresses
                || name_servers.iter().any(IpAddr::is_ipv6),
            accept_ra,
            forward_from,
            forward,
            loose_rp_filter_on: self
                .uplink
                .as_ref()
                .filter(|uplink| direct && uplink.is_strict)
                .map(|u| u.name.clone()),
            // Masqueraded, a pod would speak BGP to a router with this node's address.
            addresses: own
                .iter()
                .flat_map(Node::all_addresses)
                .chain(by_routers.map(InterfaceAddress::address))
                .chain(self.bgp_routers())
                .collect(),
            tunnels: tunnelled
                .map(|network| network.vxlan.port)
                .chain(self.sleeve.map(|sleeve| sleeve.port))
                .map(Port::get)
                .collect(),
            sleeve: self.sleeve_mtu(),
            refuses_plain: self.encryption() == Encryption::Required,
            egress: self.way_out(),
            judges_frames: served.iter().any(|it| it.policy && it.attachment == Attachment::Bridge),
            has_host_ports: self.endpoints.values().any(|attached| !attached.endpoint.host_ports.is_empty()),
            speaks_bgp: self.bgp_speaker().is_some(),
            name_servers,
        };
        let no_uplink = self.no_uplink.iter().cloned().map(Condition::NoUplink);
        Decision {
            choice: Some(Choice::Node(choice)),
            // Others could do nothing with a node that has no address yet.
            publish: own.filter(|_| self.uplink.is_some()),
            conditions: no_uplink
                .chain(self.left_out())
                .chain(self.idle_policies())
                .chain(self.remarks().iter().cloned())
                .chain(self.idle_bgp())
                .chain(self.overlapping_pools())
                .collect(),
            ..Decision::default()
        }
    }

    fn decide_network(&self, name: &NetworkName) -> Decision {
        let Some(network) = self.networks.get(name) else {
            return Decision { returns: self.returns(name, None), ..Decision::default() };
        };
        let Some(own) = self.own_node() else { return Decision::default() };
        if let Some(conflict) = self.unserved(network) {
            let note = Condition::Unserved { network: name.clone(), conflict };
            return Decision { conditions: vec![note], ..Decision::default() };
        }
        let mut decision = Decision {
            choice: Some(Choice::Network(self.network_choice(network, &own))),
            returns: self.returns(name, Some(network)),
            loans: self.wanted_loans(network),
            ..Decision::default()
        };
        for family in Family::ALL {
            self.decide_block(network, family, &mut decision);
            decision.returns.extend(self.surplus(network, family).map(|block| (name.clone(), block)));
        }
        decision.conditions.extend(self.reserved_elsewhere(network));
        decision.conditions.extend(self.outdated_pods(network));
        let least = self.fitting_mtu(&own, network, None);
        if self.carries(network, Family::Ipv6) && least < Mtu::IPV6_MIN {
            decision.conditions.push(Condition::SmallUnderlay { network: name.clone(), mtu: own.mtu });
        }
        decision
    }

    /// What has become of this node's pods since the network was changed. A pod on the bridge looks for the block's other
    /// addresses there, where a routed pod is not.
    fn outdated_pods(&self, network: &Network) -> impl Iterator<Item = Condition> + use<> {
        let endpoints = self.endpoints.values().map(|attached| &attached.endpoint);
        let mine = endpoints.filter(|endpoint| endpoint.network == network.name);
        let (new, old): (Vec<&Endpoint>, Vec<&Endpoint>) =
            mine.partition(|endpoint| endpoint.attachment == network.attachment);
        let name = || network.name.clone();
        let attachment = match (old.is_empty(), new.is_empty()) {
            (true, _) => None,
            (false, true) => Some(Condition::OldAttachment { network: name() }),
            (false, false) => Some(Condition::MixedAttachments { network: name() }),
        };
        let mut addresses = old.iter().chain(&new).flat_map(|endpoint| &endpoint.addresses);
        let outside = addresses.find(|address| pool_over(network, **address).is_none());
        let outside = outside.map(|address| Condition::OutsidePools { network: name(), address: *address });
        attachment.into_iter().chain(outside)
    }

    fn network_choice(&self, network: &Network, own: &Node) -> NetworkChoice {
        let bridged = network.attachment == Attachment::Bridge
            || self.endpoints.values().any(|attached| {
                attached.endpoint.network == network.name
                    && attached.endpoint.attachment == Attachment::Bridge
            });
        let tunnelled = network.paths.contains(&Path::Vxlan);
        // Once a bridge is there, every packet that the namespace forwards pays for it (net/bridge/br_netfilter_hooks.c,
        // `ip_sabotage_in`).
        let needed = bridged || !tunnelled && !self.marks_addresses;
        let bridge = if needed { self.bridge(&network.name, bridged) } else { None };
        let locals: Vec<IpAddr> =
            own.addresses.iter().map(|address| address.address()).filter(|_| tunnelled).collect();
        // In a segment the tunnels are ports of the bridge.
        let tunnel = locals.first().filter(|_| !network.is_segment());
        let tunnel = tunnel.map(|local| vxlan_device(network.vxlan.vni, Family::of(*local)));
        let holder = tunnel.or_else(|| bridge.as_ref().map(|bridge| bridge.name.clone()));
        NetworkChoice {
            network: network.name.clone(),
            vni: network.vxlan.vni,
            port: network.vxlan.port.get(),
            driver: network.vxlan.driver,
            mtu: self.pod_mtu(network).unwrap_or(own.mtu),
            mac: Mac::of_node(&self.this),
            holder: holder.or(self.marks_addresses.then_some(IfName::LOOPBACK)),
            locals,
            blocks: self.served_blocks(&network.name, &self.this).collect(),
            bridge,
            loose: self.allowed(&network.paths).len() > 1 && self.carries(network, Family::Ipv4),
            withheld: self.withheld_ranges(network),
            has_loopback_ports: self.endpoints.values().any(|attached| {
                let endpoint = &attached.endpoint;
                endpoint.network == network.name
                    && endpoint.attachment == Attachment::Bridge
                    && has_loopback_ports(endpoint)
            }),
            closed: self.in_sync,
            segment: self.segment_choice(network),
        }
    }

    fn bridge(&self, network: &NetworkName, pods: bool) -> Option<Bridge> {
        let name = self.bridge_name(network)?;
        let mac = match self.networks.get(network).is_some_and(Network::is_segment) {
            true => Mac::GATEWAY,
            false => Mac::of_bridge(&self.name, *self.bridges.get(network)?),
        };
        Some(Bridge { name, mac, pods })
    }

    pub(crate) fn bridge_name(&self, network: &NetworkName) -> Option<IfName> {
        format!("tartan{}", self.bridges.get(network)?).parse().ok()
    }

    fn decide_peer(&self, id: &NodeId) -> Decision {
        let (Some(peer), Some(own)) =
            (self.nodes.get(id).filter(|node| node.id != self.this), self.own_node())
        else {
            return Decision::default();
        };
        let mut decision = Decision::default();
        let mut routes: Vec<PeerRoutes> = Vec::new();
        for network in self.networks.values().filter(|network| self.unserved(network).is_none()) {
            let mut ways: Vec<(PathSelection, Vec<Traffic<'_>>)> = Vec::new();
            for traffic in self.traffic(network, id) {
                let way = self.way(network, (&own, peer), traffic);
                match ways.last_mut() {
                    Some((other, all)) if *other == way => all.push(traffic),
                    _ => ways.push((way, vec![traffic])),
                }
            }
            for (way, traffic) in ways {
                if way.selected.is_some() {
                    routes.extend(self.peer_routes(network, (&own, peer), way, &traffic));
                    continue;
                }
                let no_path = |rejected: RejectedPath| {
                    let RejectedPath { path, reason } = rejected;
                    Condition::NoPath { node: peer.name.clone(), path, reason }
                };
                decision.conditions.extend(way.rejected.into_iter().map(no_path));
            }
        }
        // A pod's address is no node's, whatever somebody publishes.
        let of_pod =
            |address: &IpAddr| self.networks.values().any(|network| pool_over(network, *address).is_some());
        let addresses = peer.all_addresses().filter(|address| !of_pod(address)).collect();
        let withheld = self.withheld(id);
        decision.choice = Some(Choice::Peer(PeerChoice { id: *id, addresses, routes, withheld }));
        decision
    }

    fn decide_endpoint(&self, key: &AttachmentKey) -> Decision {
        let Some(Attached { endpoint, phase }) = self.endpoints.get(key) else { return Decision::default() };
        let served = self.networks.get(&endpoint.network).filter(|network| self.unserved(network).is_none());
        let leaving = *phase == Phase::Leaving;
        if !leaving && (self.own_node().is_none() || (served.is_none() && !self.in_sync)) {
            // What is not known yet may only not have been told yet: what is in the kernel stays as it is.
            // One that waits for its labels may be shut, so that nothing of it is certain.
            let is_certain = !endpoint.container.as_ref().is_some_and(|container| container.awaits_labels);
            let guard = is_certain.then(|| Choice::Guard(endpoint.clone(), self.judged(endpoint)));
            return Decision { choice: guard, ..Decision::default() };
        }
        let mut notes = Vec::new();
        if served.is_none() && !leaving {
            notes.push(Condition::NetworkGone {
                pod: endpoint.pod.clone(),
                network: endpoint.network.clone(),
            });
        }
        notes.extend(self.taken_over(endpoint));
        notes.extend(self.address_in_use_twice(endpoint).filter(|_| !leaving));
        notes.extend(self.too_much_policy(endpoint));
        let mtu = served.and_then(|network| self.pod_mtu(network));
        // A link that is shut carries nothing of any size.
        let choice =
            self.endpoint_choice(endpoint.clone(), mtu.unwrap_or(Mtu::IPV6_MIN), mtu.is_some() && !leaving);
        Decision { choice: Some(Choice::Endpoint(choice)), conditions: notes, ..Decision::default() }
    }

    /// Another node has the block of a pod's address: this one was taken out of the cluster while its pods lived on. In a segment
    /// they are reached all the same.
    fn taken_over(&self, endpoint: &Endpoint) -> Option<Condition> {
        if self.networks.get(&endpoint.network).is_some_and(Network::is_segment) {
            return None;
        }
        let held = self.blocks.get(&endpoint.network)?;
        let mut owners = endpoint.blocks.iter().filter_map(|block| Some((block, held.get(block)?)));
        let (block, owner) = owners.find(|(_, owner)| **owner != self.this)?;
        Some(Condition::BlockTakenOver { pod: endpoint.pod.clone(), block: *block, owner: *owner })
    }

    fn endpoint_choice(&self, endpoint: Endpoint, mtu: Mtu, open: bool) -> EndpointChoice {
        let bridge = match endpoint.attachment {
            Attachment::Bridge => self.bridge(&endpoint.network, true),
            Attachment::Routed => None,
        };
        let gateway_mac = bridge.as_ref().map_or_else(|| host_mac(endpoint.mac), |bridge| bridge.mac);
        let sources =
            Family::ALL.into_iter().filter_map(|family| self.source(&endpoint.network, family)).collect();
        let judged = self.judged(&endpoint);
        let bridge = bridge.map(|bridge| bridge.name);
        let network = self.networks.get(&endpoint.network);
        let may_take_sleeve = network.is_some_and(|network| self.may_take_sleeve(network));
        let in_segment = network.is_some_and(Network::is_segment);
        let network_of = |(address, block): (&IpAddr, &Cidr)| {
            self.pod_network(&endpoint.network, endpoint.attachment, *address, block)
        };
        let networks = endpoint.addresses.iter().zip(&endpoint.blocks).map(network_of).collect();
        let awaits_labels = open && self.awaits_labels(&endpoint);
        EndpointChoice {
            is_receiver: self.is_receiver(&endpoint),
            endpoint,
            mtu,
            may_take_sleeve,
            open: open && !awaits_labels,
            awaits_labels,
            bridge,
            in_segment,
            networks,
            gateway_mac,
            sources,
            judged,
        }
    }

    /// What a pod reaches without a gateway by an address: in a segment everybody.
    pub(crate) fn pod_network(
        &self,
        network: &NetworkName,
        attachment: Attachment,
        address: IpAddr,
        block: &Cidr,
    ) -> PodNetwork {
        let segment = self.networks.get(network).filter(|network| network.is_segment());
        let pool = segment.and_then(|network| pool_over(network, address));
        let (range, gateway) = match (attachment, pool, Family::of(address)) {
            (Attachment::Routed, _, Family::Ipv4) => (Cidr::host(address), GATEWAY_IPV4),
            (Attachment::Routed, _, Family::Ipv6) => (Cidr::host(address), GATEWAY_IPV6),
            (Attachment::Bridge, Some(pool), Family::Ipv4) => (pool, tartan_ipam::gateway(&pool)),
            (Attachment::Bridge, Some(pool), Family::Ipv6) => (pool, GATEWAY_IPV6),
            (Attachment::Bridge, None, _) => (*block, tartan_ipam::gateway(block)),
        };
        PodNetwork { range, gateway }
    }
}
