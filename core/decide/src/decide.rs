//! Computes the desired state of one scope from the World. These functions have no side effects and never fail:
//! problems are returned as [`Condition`]s.

use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{
    Attachment, AttachmentKey, Cidr, Encryption, Endpoint, Family, IfName, InterfaceAddress, Mac, Mtu,
    NetworkName, Node, NodeId, Path, Port,
};
use tartan_objects::endpoint::{PublishedEndpoint, valid_labels};
use tartan_objects::network::{MtuChoice, Network};
use tartan_paths::{PathSelection, RejectedPath, vxlan_device};

use crate::bgp::gaps;
use crate::ipam::{blocks, request};
use crate::lower::endpoint::{has_loopback_ports, host_mac, own_gateway};
use crate::networks::{egress, pools, sources};
use crate::open_store;
use crate::paths::{Traffic, pool_containing};
use crate::policy::{table, warnings};
use crate::workloads::names::other_names;
use crate::{
    Attached, Bridge, Choice, Condition, Decision, EndpointChoice, GATEWAY_IPV4, GATEWAY_IPV6, NetworkChoice,
    NodeChoice, PeerChoice, PeerRoutes, Phase, PodNetwork, Scope, World, addresses, bgp, containers, dns,
    gateways, paths, segment, services,
};

/// Returns the desired state of a scope. The decision for an unknown scope is empty.
pub fn decide(world: &World, scope: &Scope) -> Decision {
    match scope {
        Scope::Node => decide_node(world),
        Scope::Network(name) => decide_network(world, name),
        Scope::Peer(id) => decide_peer(world, id),
        Scope::Endpoint(key) => {
            Decision { published_endpoint: to_publish(world, key), ..decide_endpoint(world, key) }
        }
        Scope::Services => services::choice::decide_shared(world),
        Scope::Service(name) => services::choice::decide_service(world, name),
        Scope::Gateways => gateways::choice::decide_shared(world),
        Scope::GatewayClients(node) => gateways::choice::decide_clients(world, node),
        Scope::Policy
        | Scope::HostEndpoint(_)
        | Scope::AddressSet(_)
        | Scope::PeerSet(_)
        | Scope::PeerSetEntry(..)
        | Scope::Identity(_)
        | Scope::RemotePod(_) => {
            let rows = table::decide_policy(world, scope);
            let choice = (!rows.is_empty()).then_some(Choice::Policy(rows));
            Decision { choice, ..Decision::default() }
        }
    }
}

fn decide_node(world: &World) -> Decision {
    let own = world.local.node();
    let served: Vec<&Network> = match own {
        Some(_) => world.networks.iter().collect(),
        None => Vec::new(),
    };
    let is_served = |family: &Family| served.iter().any(|network| world.ipam.carries(network, *family));
    let forward: Vec<Family> = Family::ALL.into_iter().filter(is_served).collect();
    let is_direct = |network: &&&Network| network.paths.contains(&Path::Direct);
    let direct = served.iter().filter(is_direct).any(|network| world.ipam.carries(network, Family::Ipv4));
    let tunnelled = served.iter().filter(|network| network.paths.contains(&Path::Vxlan));
    let bare = |it: &&Network| !it.paths.contains(&Path::Vxlan) && it.attachment == Attachment::Routed;
    let on_loopback = served.iter().any(|it| bare(it) && world.ipam.carries(it, Family::Ipv6));
    // Replies to pods arrive on the uplink and on the links to routers. IPv4 checks the forwarding setting of the
    // incoming link, regardless of `ip_forward` (net/ipv4/route.c, `ip_route_input_slow`).
    let links = world.local.uplink().into_iter().map(|uplink| &uplink.name);
    let links = links.chain(world.local.router_links().iter().map(|link| &link.name));
    let mut forward_from = Vec::new();
    for link in links.chain(services::reach::ipv4_links(world)).chain(&world.gateways.steering().links) {
        if forward.contains(&Family::Ipv4) && !forward_from.contains(link) {
            forward_from.push(link.clone());
        }
    }
    let by_routers = world.local.router_links().iter().flat_map(|link| &link.addresses);
    let name_servers = dns::name_servers(world);
    let own_addresses: Vec<IpAddr> = own.iter().flat_map(Node::host_addresses).collect();
    let egress = egress::egress_rules(world);
    let choice = NodeChoice {
        enable_ipv6_on_lo: on_loopback && world.local.marks_addresses()
            || name_servers.iter().any(IpAddr::is_ipv6),
        forward_from,
        forward,
        loose_rp_filter_on: world
            .local
            .uplink()
            .filter(|uplink| direct && uplink.is_strict)
            .map(|u| u.name.clone()),
        // Routers are included because a masqueraded pod could otherwise open a BGP session with this node's address.
        addresses: own
            .iter()
            .flat_map(Node::all_addresses)
            .chain(by_routers.map(InterfaceAddress::address))
            .chain(bgp::bgp_routers(world))
            .collect(),
        tunnels: tunnelled
            .map(|network| network.vxlan.port)
            .chain(world.local.sleeve().map(|sleeve| sleeve.port))
            .chain(world.local.wireguard().map(|end| end.port))
            .map(Port::get)
            .collect(),
        sleeve: paths::sleeve_mtu(world),
        wireguard: paths::wireguard_mtu(world),
        refuses_plain: world.networks.encryption() == Encryption::Required,
        fixed_sources: sources::fixed_sources(world, egress.as_ref().map_or(&[], |rules| &rules.pods)),
        egress,
        has_bridge_policy: served.iter().any(|it| it.policy && it.attachment == Attachment::Bridge),
        attachments: (served.iter().map(|network| network.attachment))
            .chain(world.workloads.endpoints().map(|attached| attached.endpoint.attachment))
            .collect(),
        has_host_ports: world.workloads.endpoints().any(|attached| !attached.endpoint.host_ports.is_empty()),
        speaks_bgp: bgp::bgp_speaker(world).is_some(),
        routes_to_peers: bgp::routes_to_peers(world),
        name_servers,
        fallback_resolvers: dns::fallback_resolvers(world),
        services: world.services.table().cloned(),
        reply_links: world.services.reply_links().to_vec(),
        has_gateways: world.gateways.is_active(),
        has_internal_pods: world.workloads.interfaces().any(Endpoint::is_internal),
        open_store: open_store::servers(world),
        open_store_ports: open_store::ports_on(world, &own_addresses),
    };
    // The node's previous entry names the addresses that it has borrowed. That entry stays until they are known again.
    let knows_loans =
        world.local.in_sync() || !world.ipam.own_blocks().any(|(_, block)| tartan_ipam::is_small(block));
    // Only egress gateways depend on other nodes' routes, and a VPN can have one for each of its hosts.
    let with_loans = |own: Node| Node {
        loans: world.ipam.loans.published(),
        interfaces: if world.objects.has_gateways() {
            own.interfaces
        } else {
            own.interfaces.without_routes()
        },
        ..own
    };
    let no_uplink = world.local.no_uplink().into_iter().cloned().map(Condition::NoUplink);
    Decision {
        choice: Some(Choice::Node(choice)),
        // Other nodes cannot reach a node without an uplink address, so it is not published yet.
        publish: own.filter(|_| world.local.uplink().is_some() && knows_loans).map(with_loans),
        conditions: no_uplink
            .chain(egress::too_many_ranges(world))
            .chain(warnings::unenforced_policies(world))
            .chain(warnings::current(world).iter().cloned())
            .chain(gaps::object_warnings(world))
            .chain(gaps::unreachable_gateways(world))
            .chain(pools::warnings(world))
            .collect(),
        ..Decision::default()
    }
}

fn decide_network(world: &World, name: &NetworkName) -> Decision {
    let Some(network) = world.networks.get(name) else {
        return Decision { returns: blocks::returns(world, name, None), ..Decision::default() };
    };
    let Some(own) = world.local.node() else { return Decision::default() };
    if let Some(conflict) = world.networks.conflict(network, &world.local) {
        let condition = Condition::Unserved { network: name.clone(), conflict };
        return Decision { conditions: vec![condition], ..Decision::default() };
    }
    let mut decision = Decision {
        choice: Some(Choice::Network(network_choice(world, network, &own))),
        returns: blocks::returns(world, name, Some(network)),
        loans: request::wanted_loans(world, network),
        ..Decision::default()
    };
    for family in Family::ALL {
        blocks::decide_block(world, network, family, &mut decision);
        decision.returns.extend(blocks::surplus(world, network, family).map(|block| (name.clone(), block)));
    }
    decision.conditions.extend(blocks::reserved_elsewhere(world, network));
    decision.conditions.extend(outdated_pods(world, network));
    let fitting = paths::fitting_mtu(world, &own, network, None);
    if let MtuChoice::Bytes(wanted) = network.mtu
        && let Some(mtu) = paths::pod_mtu(world, network).filter(|mtu| *mtu < wanted)
    {
        decision.conditions.push(Condition::MtuLowered { network: name.clone(), wanted, mtu });
    }
    if world.ipam.carries(network, Family::Ipv6) && fitting < Mtu::IPV6_MIN {
        decision.conditions.push(Condition::SmallUnderlay { network: name.clone(), mtu: own.mtu });
    }
    decision
}

/// Returns conditions for local pods that no longer match the network's attachment mode or pools. Bridged and routed
/// pods cannot reach each other, because a bridged pod expects every address of its block to be on the bridge.
fn outdated_pods(world: &World, network: &Network) -> impl Iterator<Item = Condition> + use<> {
    let endpoints = world.workloads.interfaces();
    let mine = endpoints.filter(|endpoint| endpoint.network == network.name);
    let (new, old): (Vec<&Endpoint>, Vec<&Endpoint>) =
        mine.partition(|endpoint| endpoint.attachment == network.attachment);
    let name = || network.name.clone();
    let attachment = match (old.is_empty(), new.is_empty()) {
        (true, _) => None,
        (false, true) => Some(Condition::OldAttachment { network: name() }),
        (false, false) => Some(Condition::MixedAttachments { network: name() }),
    };
    let all = old.iter().chain(&new).flat_map(|endpoint| endpoint.addresses.iter().zip(&endpoint.blocks));
    let outside = all.filter(|(address, _)| pool_containing(network, **address).is_none());
    // Other nodes keep their route to a block while it has an owner. A segment only reaches its pools.
    let is_cut_off = |block: &Cidr| {
        let is_routed = !network.is_segment() && world.ipam.owner(&network.name, block).is_some();
        world.local.in_sync() && !is_routed
    };
    let outside =
        outside.max_by_key(|(_, block)| is_cut_off(block)).map(|(address, block)| Condition::OutsidePools {
            network: name(),
            address: *address,
            cut_off: is_cut_off(block).then_some(*block),
        });
    attachment.into_iter().chain(outside)
}

fn network_choice(world: &World, network: &Network, own: &Node) -> NetworkChoice {
    let bridged = network.attachment == Attachment::Bridge
        || world.workloads.endpoints().any(|attached| {
            attached.endpoint.network == network.name && attached.endpoint.attachment == Attachment::Bridge
        });
    let tunnelled = network.paths.contains(&Path::Vxlan);
    // Avoid a bridge if possible: once one exists, netfilter hooks slow down every packet that the namespace forwards
    // (net/bridge/br_netfilter_hooks.c, `ip_sabotage_in`).
    let needed = bridged || !tunnelled && !world.local.marks_addresses();
    let bridge = if needed { bridge_of(world, &network.name, bridged) } else { None };
    let underlay_addresses: Vec<IpAddr> =
        own.addresses.iter().map(|address| address.address()).filter(|_| tunnelled).collect();
    // In a segment the VXLAN devices are ports of the bridge, so they cannot hold addresses.
    let tunnel = underlay_addresses.first().filter(|_| !network.is_segment());
    let tunnel = tunnel.map(|local| vxlan_device(network.vxlan.vni, Family::of(*local)));
    let address_link = tunnel.or_else(|| bridge.as_ref().map(|bridge| bridge.name.clone()));
    NetworkChoice {
        network: network.name.clone(),
        vni: network.vxlan.vni,
        port: network.vxlan.port.get(),
        driver: network.vxlan.driver,
        mtu: paths::pod_mtu(world, network).unwrap_or(own.mtu),
        mac: Mac::of_node(&world.local.id()),
        address_link: address_link.or(world.local.marks_addresses().then_some(IfName::LOOPBACK)),
        underlay_addresses,
        can_use_loopback: world.local.marks_addresses(),
        shared_tunnels: shared_tunnels(world, network),
        blocks: world.ipam.served_blocks(&network.name, &world.local.id()).collect(),
        single_addresses: world
            .ipam
            .single_addresses(&world.local.id())
            .filter(|address| {
                addresses::network_of(world, *address).is_some_and(|it| it.name == network.name)
            })
            .collect(),
        bridge,
        loose_rp_filter: paths::allowed_paths(world, &network.paths).len() > 1
            && world.ipam.carries(network, Family::Ipv4),
        has_gateways: world.gateways.is_active() && world.ipam.carries(network, Family::Ipv4),
        blackholed: paths::blackholed_ranges(world, network),
        has_loopback_ports: world.workloads.endpoints().any(|attached| {
            let endpoint = &attached.endpoint;
            endpoint.network == network.name
                && endpoint.attachment == Attachment::Bridge
                && has_loopback_ports(endpoint)
        }),
        restricts_vxlan_sources: world.local.in_sync(),
        segment: segment::segment_choice(world, network),
    }
}

/// Returns the devices of the sleeve and WireGuard, with the families in which connections that are masqueraded into them get an
/// address of this network. All networks share them. For IPv6, the kernel chooses the address that is closest to the destination.
/// For IPv4, it takes the first one, so only one network can have addresses there.
fn shared_tunnels(world: &World, network: &Network) -> Vec<(IfName, Family)> {
    let is_served = |it: &&Network| world.networks.conflict(it, &world.local).is_none();
    let routed = || world.networks.iter().filter(is_served).filter(|it| !it.is_segment());
    let with_ipv4 = routed().filter(|it| it.has_family(Family::Ipv4));
    let first = with_ipv4.min_by_key(|it| it.name.as_str() != "default");
    let has_addresses = |family: &Family| match family {
        Family::Ipv4 => first.is_some_and(|first| first.name == network.name),
        Family::Ipv6 => !network.is_segment(),
    };
    let devices = [
        paths::sleeve_mtu(world).map(|_| IfName::SLEEVE),
        paths::wireguard_mtu(world).map(|_| IfName::WIREGUARD),
    ];
    let pairs =
        devices.into_iter().flatten().flat_map(|device| Family::ALL.map(|family| (device.clone(), family)));
    pairs.filter(|(_, family)| has_addresses(family)).collect()
}

fn bridge_of(world: &World, network: &NetworkName, pods: bool) -> Option<Bridge> {
    let name = world.networks.bridge_name(network)?;
    let mac = match world.networks.get(network).is_some_and(Network::is_segment) {
        true => Mac::GATEWAY,
        false => Mac::of_bridge(world.local.name(), world.networks.bridge_number(network)?),
    };
    Some(Bridge { name, mac, pods })
}

fn decide_peer(world: &World, id: &NodeId) -> Decision {
    let (Some(peer), Some(own)) =
        (world.peers.get(id).filter(|node| node.id != world.local.id()), world.local.node())
    else {
        return Decision::default();
    };
    let mut decision = Decision::default();
    let mut routes: Vec<PeerRoutes> = Vec::new();
    for network in
        world.networks.iter().filter(|network| world.networks.conflict(network, &world.local).is_none())
    {
        let mut selections: Vec<(PathSelection, Vec<Traffic<'_>>)> = Vec::new();
        for traffic in paths::traffic_to(world, network, id) {
            let selection = paths::select_path(world, network, (&own, peer), traffic);
            match selections.last_mut() {
                Some((other, all)) if *other == selection => all.push(traffic),
                _ => selections.push((selection, vec![traffic])),
            }
        }
        for (selection, traffic) in selections {
            if selection.selected.is_some() {
                routes.extend(paths::peer_routes(world, network, (&own, peer), selection, &traffic));
                continue;
            }
            let no_path = |rejected: RejectedPath| {
                let RejectedPath { path, reason } = rejected;
                Condition::NoPath { node: peer.name.clone(), path, reason }
            };
            decision.conditions.extend(selection.rejected.into_iter().map(no_path));
        }
    }
    // Ignore published node addresses that are inside a pod pool.
    let of_pod =
        |address: &IpAddr| world.networks.iter().any(|network| pool_containing(network, *address).is_some());
    // The private address of a node behind another router may belong to any device on this side.
    let own = world.local.node();
    let is_elsewhere = |address: &IpAddr| {
        let family = Family::of(*address);
        peer.nat(family).is_some()
            && own.as_ref().is_some_and(|own| tartan_paths::is_translated(own, peer, family))
    };
    let addresses: Vec<IpAddr> =
        peer.all_addresses().filter(|address| !of_pod(address) && !is_elsewhere(address)).collect();
    let blackholed = paths::blackholed_blocks(world, id);
    let is_admitted = !world.workloads.reports_own_pods();
    let further =
        peer.interfaces.addresses().filter(|address| !of_pod(address) && !addresses.contains(address));
    let open_store =
        open_store::aliases(world, &addresses.iter().copied().chain(further).collect::<Vec<_>>());
    decision.choice =
        Some(Choice::Peer(PeerChoice { id: *id, addresses, is_admitted, open_store, routes, blackholed }));
    decision
}

fn decide_endpoint(world: &World, key: &AttachmentKey) -> Decision {
    let Some(Attached { endpoint, phase }) = world.workloads.endpoint(key) else {
        return Decision::default();
    };
    let served = world
        .networks
        .get(&endpoint.network)
        .filter(|network| world.networks.conflict(network, &world.local).is_none());
    let leaving = *phase == Phase::Leaving;
    if !leaving && (world.local.node().is_none() || (served.is_none() && !world.local.in_sync())) {
        // The agent is still starting, and the uplink or the network may yet be reported, so the interface is left as
        // it is. An interface that waits for its labels may be blocked, so not even its anti-spoofing rules are
        // certain.
        let is_certain = !endpoint.container.as_ref().is_some_and(|container| container.awaits_labels);
        let guard =
            is_certain.then(|| Choice::Guard(endpoint.clone(), table::endpoint_rows(world, endpoint)));
        return Decision { choice: guard, ..Decision::default() };
    }
    let mut conditions = Vec::new();
    if served.is_none() && !leaving {
        conditions
            .push(Condition::NetworkGone { pod: endpoint.pod.clone(), network: endpoint.network.clone() });
    }
    conditions.extend(taken_over(world, endpoint));
    conditions.extend(segment::address_in_use_twice(world, endpoint).filter(|_| !leaving));
    conditions.extend(table::over_limit(world, endpoint));
    conditions.extend(containers::extra_sources(world, endpoint).err().map(|blocked| *blocked));
    let mtu = served.and_then(|network| paths::pod_mtu(world, network));
    // The block's new owner gives the same addresses to its own pods.
    let is_foreign =
        |block| world.ipam.owner(&endpoint.network, block).is_some_and(|it| it != world.local.id());
    let is_taken_over = served.is_some_and(|it| !it.is_segment()) && endpoint.blocks.iter().any(is_foreign);
    let is_open = mtu.is_some() && !leaving && !is_taken_over;
    // Without an MTU the link stays down, so the fallback value does not matter.
    let choice = endpoint_choice(world, endpoint.clone(), mtu.unwrap_or(Mtu::IPV6_MIN), is_open);
    Decision { choice: Some(Choice::Endpoint(choice)), conditions, ..Decision::default() }
}

/// Returns a condition if another node owns the block of a pod's address. This happens if this node was removed from
/// the cluster while its pods kept running. In a segment such pods are still reachable, so there is no condition.
fn taken_over(world: &World, endpoint: &Endpoint) -> Option<Condition> {
    if world.networks.get(&endpoint.network).is_some_and(Network::is_segment) {
        return None;
    }
    let owner_of = |block: &Cidr| {
        world
            .ipam
            .owner(&endpoint.network, block)
            .or_else(|| world.ipam.lapsed_loan(&endpoint.network, block))
    };
    let mut owners = endpoint.blocks.iter().filter_map(|block| Some((*block, owner_of(block)?)));
    let (block, owner) = owners.find(|(_, owner)| *owner != world.local.id())?;
    Some(Condition::BlockTakenOver { pod: endpoint.pod.clone(), block, owner })
}

fn endpoint_choice(world: &World, endpoint: Endpoint, mtu: Mtu, open: bool) -> EndpointChoice {
    let bridge = match endpoint.attachment {
        Attachment::Bridge => bridge_of(world, &endpoint.network, true),
        Attachment::Routed => None,
    };
    let gateway_mac = bridge.as_ref().map_or_else(|| host_mac(endpoint.mac), |bridge| bridge.mac);
    let sources =
        endpoint.blocks.iter().filter_map(|block| source_to_pod(world, &endpoint.network, block)).collect();
    let policy_rows = table::endpoint_rows(world, &endpoint);
    let bridge = bridge.map(|bridge| bridge.name);
    let network = world.networks.get(&endpoint.network);
    let may_take_sleeve = network.is_some_and(|network| paths::may_take_sleeve(world, network));
    let network_of = |(address, block): (&IpAddr, &Cidr)| {
        let network = pod_network(world, &endpoint.network, endpoint.attachment, *address, block);
        PodNetwork {
            gateway: own_gateway(&endpoint, Family::of(*address)).unwrap_or(network.gateway),
            ..network
        }
    };
    let networks = endpoint.addresses.iter().zip(&endpoint.blocks).map(network_of).collect();
    let awaits_labels = open && containers::awaits_labels(world, &endpoint);
    EndpointChoice {
        extra_sources: containers::extra_sources(world, &endpoint).unwrap_or_default(),
        service_routes: services::routes::routes_through(world, &endpoint),
        gateway_destinations: world.gateways.destinations_of(&endpoint.key),
        is_receiver: table::evaluates_stray_frames(world, &endpoint),
        endpoint,
        mtu,
        may_take_sleeve,
        open: open && !awaits_labels,
        awaits_labels,
        bridge,
        networks,
        gateway_mac,
        sources,
        policy_rows,
    }
}

/// Returns the source address of this node's own traffic to its pods in a block.
fn source_to_pod(world: &World, name: &NetworkName, block: &Cidr) -> Option<IpAddr> {
    // The kernel removes a route together with its source address, so that must be on the uplink now.
    let own = world.local.node().filter(|_| world.local.no_uplink().is_none());
    let of_uplink = world.networks.get(name).zip(own).and_then(|(network, own)| {
        let is_direct = paths::is_direct_between(world, network, (&own, &own), block);
        paths::uplink_source(network, &own, block.family()).filter(|_| is_direct)
    });
    of_uplink.or_else(|| world.ipam.source(name, block.family()))
}

/// Returns the on-link range and the gateway for a pod's address. In a segment the whole pool is on-link.
pub(crate) fn pod_network(
    world: &World,
    network: &NetworkName,
    attachment: Attachment,
    address: IpAddr,
    block: &Cidr,
) -> PodNetwork {
    let segment = world.networks.get(network).filter(|network| network.is_segment());
    let pool = segment.and_then(|network| pool_containing(network, address));
    let (range, gateway) = match (attachment, pool, Family::of(address)) {
        (Attachment::Routed, _, Family::Ipv4) => (Cidr::host(address), GATEWAY_IPV4),
        (Attachment::Routed, _, Family::Ipv6) => (Cidr::host(address), GATEWAY_IPV6),
        (Attachment::Bridge, Some(pool), Family::Ipv4) => (pool, tartan_ipam::gateway(&pool)),
        (Attachment::Bridge, Some(pool), Family::Ipv6) => (pool, GATEWAY_IPV6),
        (Attachment::Bridge, None, _) => (*block, tartan_ipam::gateway(block)),
    };
    PodNetwork { range, gateway }
}

/// Returns the entry to publish for a local interface. A Docker or podman container is not published while it is blocked
/// waiting for its labels.
fn to_publish(world: &World, key: &AttachmentKey) -> Option<PublishedEndpoint> {
    let attached = world.workloads.endpoint(key).filter(|attached| attached.phase != Phase::Leaving)?;
    let endpoint = &attached.endpoint;
    let network = world.networks.get(&endpoint.network)?;
    let is_segment = network.is_segment();
    if containers::awaits_labels(world, endpoint) {
        return None;
    }
    let labels = match world.workloads.reports_own_pods() {
        true => world.workloads.labels_of(endpoint),
        false => Arc::new(valid_labels(&endpoint.labels)),
    };
    let pod = world
        .workloads
        .local_pod(&endpoint.pod, endpoint.uid.as_deref())
        .filter(|_| world.workloads.reports_own_pods());
    Some(PublishedEndpoint {
        pod: endpoint.pod.clone(),
        network: endpoint.network.clone(),
        addresses: endpoint.addresses.clone().into(),
        labels,
        ports: pod.map(|pod| pod.ports.as_slice().into()).unwrap_or_default(),
        service_account: pod.and_then(|pod| pod.service_account.clone()),
        names: other_names(endpoint).to_vec(),
        unhealthy: endpoint.container.as_ref().is_some_and(|container| container.is_unhealthy),
        mac: is_segment.then_some(endpoint.mac),
        since_ms: endpoint.since_ms,
        role: endpoint.container.as_ref().map(|container| Box::new(container.effective_role().into_owned())),
        foreign_network: containers::has_foreign_network(endpoint),
    })
}
