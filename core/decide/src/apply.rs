//! Applies updates to the World. Each handler changes one part, notifies the parts that depend on it, and returns the dirty
//! scopes: those whose decision may have changed.

mod allocations;
mod cluster;
mod interfaces;
mod pods;
mod scopes;

use tartan_objects::object::PolicyObjectKind;

use crate::update::dirty;
use crate::{Effects, Refused, Scope, Update, World};
use scopes::{all_dirty_if, invalidate_local_hosts, networks_dirty_if, policy_changed};

pub(crate) use allocations::reserve;

pub(crate) fn dispatch(world: &mut World, update: Update) -> Result<Effects, Refused> {
    Ok(match update {
        // The local node.
        Update::MarksAddresses => all_dirty_if(world.local.set_marks_addresses(), world),
        Update::InSync => all_dirty_if(world.local.set_in_sync(), world),
        Update::GossipsAt(port) => {
            invalidate_local_hosts(world);
            all_dirty_if(world.local.set_gossip_port(port), world)
        }
        Update::StoreServers(servers) => {
            world.local.set_store_servers(servers);
            invalidate_local_hosts(world);
            if world.local.is_store_open() { dirty(world.scopes()) } else { dirty([Scope::Node]) }
        }
        Update::StoreIsOpen => all_dirty_if(world.local.set_store_open(), world),
        Update::ServiceRanges(ranges) => {
            world.local.set_service_ranges(ranges);
            Effects::default()
        }
        Update::ClusterResolvers(resolvers) => {
            dirty(crate::maps::assign(&mut world.lookups.cluster_resolvers, resolvers).then_some(Scope::Node))
        }
        Update::Lookups(source) => {
            world.lookups.source = source;
            Effects::default()
        }
        Update::UnmigratedNode(node, labels) => {
            networks_dirty_if(world.ipam.calico.set_node(node, labels), world)
        }
        Update::CalicoBlock(name, block) => {
            networks_dirty_if(world.ipam.calico.set_affinity(name, block), world)
        }
        Update::Resolvers(resolvers) => dirty(world.local.set_resolvers(resolvers).then_some(Scope::Node)),
        Update::OwnLabels(labels) => {
            world.local.set_labels(labels);
            invalidate_local_hosts(world);
            dirty([Scope::Node]).and(cluster::recompose_networks(world))
        }
        Update::Uplink(uplink) => cluster::set_uplink(world, uplink),
        Update::LastUplink(uplink) => {
            world.local.set_uplink(uplink);
            cluster::invalidate_local_addresses(world);
            dirty(world.scopes())
        }
        Update::Nat(nat) => all_dirty_if(world.local.set_nat(nat), world),
        Update::RouterLinks(links) => cluster::set_router_links(world, links),
        Update::Host(host) => cluster::set_host(world, host),
        Update::Sleeve(end) => {
            invalidate_local_hosts(world);
            all_dirty_if(world.local.set_sleeve(end), world)
        }
        Update::WireGuard(end) => {
            invalidate_local_hosts(world);
            all_dirty_if(world.local.set_wireguard(end), world)
        }
        Update::Unreachable(peers) => dirty(world.local.set_unreachable(peers).then_some(Scope::Node)),
        Update::PodCidrs(ranges) => match world.local.set_pod_cidrs(ranges) {
            true => cluster::recompose_networks(world),
            false => Effects::default(),
        },
        Update::Services(update) => dirty(world.services.apply(update)),
        Update::Gateways(update) => dirty([world.gateways.apply(update)]),

        // Other nodes, networks, and the objects that configure them.
        Update::Node(id, node) => cluster::set_node(world, id, node),
        Update::PathState(peer, path, state) => cluster::set_path_state(world, peer, path, state),
        Update::PeerEncryption(peer, state) => {
            dirty(world.peers.set_encryption_state(peer, state).then_some(Scope::Peer(peer)))
        }
        Update::Network(name, network) => {
            world.networks.set_written(name, network);
            cluster::recompose_networks(world)
        }
        Update::Bridge(name, number) => all_dirty_if(world.networks.restore_bridge(name, number), world),
        Update::Object(key, object) => cluster::set_object(world, key, object),

        // Policy.
        Update::Policy(name, policy) => {
            world.policy.set_network_policy(&name, policy);
            policy_changed(world)
        }
        Update::PolicyObject(kind, name, object) => {
            match world.policy.set_object(kind, &name, object, &world.local) {
                // It decides whether packets to unused Service addresses are dropped.
                true if kind == PolicyObjectKind::FelixConfiguration => dirty([Scope::Node]),
                true => policy_changed(world),
                false => Effects::default(),
            }
        }
        Update::ServiceBackends(service, backends) => {
            world.policy.set_service_backends(&service, backends);
            Effects::default()
        }
        Update::MeshRoute(key, route) => {
            world.policy.set_mesh_route(&key, route);
            Effects::default()
        }
        Update::Epoch(epoch) => {
            world.policy.restore_epoch(epoch);
            Effects::default()
        }
        Update::Authorizer(key, is_held) => {
            dirty(world.update_policy(|policy, inputs| policy.set_authorizer(&key, is_held, inputs)))
        }

        // Pod objects, and the interfaces that nodes publish.
        Update::ReportsOwnPods => pods::set_reports_own_pods(world),
        Update::ServesNames => all_dirty_if(world.workloads.index_names(), world),
        Update::Namespace(name, namespace) => pods::set_namespace(world, &name, namespace),
        Update::Pod(name, pod) => pods::set_pod(world, &name, pod),
        Update::ServiceAccount(name, labels) => pods::set_service_account(world, &name, labels),
        Update::RunningPod(name, addresses) => {
            // This only influences which address the next pod gets.
            world.workloads.set_running(name, addresses);
            Effects::default()
        }
        Update::Endpoint(node, key, published) => pods::set_published(world, node, key, published),
        Update::Endpoints(node, all) => pods::set_all_published(world, node, all),

        // Blocks and addresses.
        Update::Block(network, block, owner) => allocations::set_owner(world, network, block, owner),
        Update::ClaimLost(network) => {
            world.ipam.count_lost_claim(network.clone());
            dirty([Scope::Network(network)])
        }
        Update::Returning(network, block) => {
            world.ipam.begin_return(network.clone(), block);
            dirty([Scope::Network(network)])
        }
        Update::Returned(network, block) if world.ipam.owner(&network, &block) == Some(world.local.id()) => {
            allocations::set_owner(world, network, block, None)
        }
        Update::Returned(network, block) | Update::NotReturned(network, block) => {
            world.ipam.cancel_return(network.clone(), block);
            dirty([Scope::Network(network)])
        }
        Update::RestoredBlock(network, block) => {
            world.ipam.restore_held(network.clone(), block);
            dirty([Scope::Network(network)])
        }
        Update::LeftCluster => Effects { records: world.ipam.drop_held(), dirty: world.scopes() },
        Update::RestoredRelease(network, block, address) => {
            world.ipam.restore_released(&network, block, address);
            Effects::default()
        }
        Update::PreviousAddresses(previous) => {
            world.ipam.previous = previous;
            Effects::default()
        }
        Update::CooldownEnded(released) => allocations::end_cooldown(world, released),
        Update::Waiting(requests) => allocations::set_waiting(world, requests),
        Update::Reserving(reservations) => allocations::set_reserving(world, reservations),
        Update::StoresLoans(seed) => {
            world.ipam.loans.enable(seed);
            dirty([Scope::Node])
        }
        Update::LendsAddresses => all_dirty_if(world.ipam.enable_lending(), world),
        Update::Lend(loan) => allocations::lend(world, &loan),
        Update::LoanEnded(loan) => allocations::end_loan(world, &loan),
        Update::Borrowed(loan) => allocations::borrow(world, loan),

        // Interfaces on this node.
        Update::Attach(attach) => interfaces::add(world, attach)?,
        Update::Added(key) => interfaces::finish_adding(world, &key),
        Update::RestoredEndpoint(endpoint) => interfaces::restore(world, endpoint),
        Update::Described(key, description) => interfaces::describe(world, key, description),
        Update::Unhealthy(key, is_unhealthy) => interfaces::edit(world, key, |endpoint| {
            endpoint.container.iter_mut().for_each(|container| container.is_unhealthy = is_unhealthy);
        }),
        Update::Role(key, role) => interfaces::set_role(world, key, role),
        Update::HostPorts(key, ports) => interfaces::set_host_ports(world, key, ports)?,
        Update::MovedIntoContainer(key, netns, interface) => interfaces::edit(world, key, |endpoint| {
            (endpoint.netns, endpoint.inside) = (netns, Some(interface));
        }),
        Update::Detach(key) => interfaces::begin_leaving(world, key),
        Update::InterfaceDown(key) => interfaces::remove(world, key),
    })
}
