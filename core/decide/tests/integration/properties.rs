//! Property tests: invariants of the `World` that must hold for any sequence of updates.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use proptest::prelude::*;
use tartan_dataplane::antispoof::NODES;
use tartan_dataplane::policy::PolicyRow;
use tartan_dataplane::{Key, Route, RouteKind, Row};
use tartan_decide::{
    Attached, Choice, Decision, PathState, Phase, Record, Scope, Update, World, lower, query,
};
use tartan_model::{AttachmentKey, Cidr, Endpoint, IfName, NetworkName};
use tartan_objects::network::Network;

use crate::generators::*;
use crate::service_generators::service_sequence;

fn all_decisions(world: &World) -> BTreeMap<Scope, Decision> {
    let all = world.scopes().into_iter().map(|scope| (scope.clone(), world.decide(&scope)));
    all.filter(|(_, decision)| *decision != Decision::default()).collect()
}

/// Returns the addresses of all local endpoints, in all networks.
fn assigned_addresses(world: &World) -> Vec<IpAddr> {
    world.workloads.endpoints().flat_map(|attached| attached.endpoint.addresses.clone()).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    /// Like the agent, this decides only at the end of a batch, which reports the Services that its updates affect.
    #[test]
    fn deciding_dirty_scopes_equals_deciding_all_scopes(updates in prop_oneof![2 => update_sequence(40), 1 => service_sequence(30)], batch in 1usize..4) {
        let mut world = world();
        let mut cached: BTreeMap<Scope, Decision> = all_decisions(&world);
        for batch in updates.chunks(batch) {
            let mut dirty = BTreeSet::new();
            for update in batch {
                dirty.extend(world.apply(update.clone()).unwrap_or_default().dirty);
            }
            dirty.extend(world.finish_batch().dirty);
            for scope in dirty {
                match world.decide(&scope) {
                    decision if decision == Decision::default() => { cached.remove(&scope); }
                    decision => { cached.insert(scope, decision); }
                }
            }
            prop_assert_eq!(&cached, &all_decisions(&world));
        }
    }

    #[test]
    fn adding_changed_lookup_clients_equals_listing_all(updates in update_sequence(40)) {
        let mut world = world();
        for update in updates {
            let defaults = query::lookup_defaults(&world);
            let mut clients = query::lookup_clients(&world);
            let Ok(mut effects) = world.apply(update) else { continue };
            effects.dirty.extend(world.finish_batch().dirty);
            if let Some(changed) = query::changed_lookup_clients(&world, &effects.dirty)
                && defaults == query::lookup_defaults(&world)
            {
                clients.extend(changed);
                prop_assert_eq!(clients, query::lookup_clients(&world));
            }
        }
    }

    /// Services cache what they derive from other parts of the World. The property above reads that cache on both sides.
    #[test]
    fn recomputing_services_changes_no_decision(updates in service_sequence(30), batch in 1usize..3) {
        let mut world = world();
        for batch in updates.chunks(batch) {
            for update in batch {
                let _ = world.apply(update.clone());
            }
            world.finish_batch();
            let mut recomputed = world.clone();
            recomputed.services.mark_all_stale();
            recomputed.finish_batch();
            for scope in world.scopes().union(&recomputed.scopes()) {
                prop_assert_eq!(world.decide(scope), recomputed.decide(scope), "after {:?}", batch);
            }
        }
    }

    /// The kernel rejects overlapping ranges in one nftables set.
    #[test]
    fn egress_range_pairs_do_not_overlap(updates in update_sequence(40)) {
        let mut world = world();
        for update in updates {
            let _ = world.apply(update);
            let Some(egress) = egress_rules(&world) else { continue };
            prop_assert!([&egress.masquerade, &egress.no_masquerade, &egress.cross_network].iter().all(|pairs| are_disjoint(pairs)), "{:?}", egress);
        }
    }

    /// A working pod's outbound traffic is masqueraded if its network is configured that way. Traffic within the pod's
    /// network is never masqueraded, and traffic to another network is blocked.
    #[test]
    fn egress_rules_follow_network_settings(updates in update_sequence(60)) {
        let mut world = world();
        for update in updates {
            let _ = world.apply(update);
            let Some(egress) = egress_rules(&world) else { continue };
            for one in world.workloads.endpoints() {
                let open = |attached: &Attached| matches!(
                    world.decide(&Scope::Endpoint(attached.endpoint.key.clone())).choice,
                    Some(Choice::Endpoint(choice)) if choice.open
                );
                let Some(network) = world.networks.get(&one.endpoint.network).filter(|_| open(one)) else { continue };
                // Skip contested addresses: the store lets a network take a range that another network's pods still
                // use.
                let disputed = |address: &IpAddr, network_name: &NetworkName| world.networks.iter().any(|other| {
                    other.name != *network_name && other.pools.iter().any(|pool| pool.cidr().contains(*address))
                }) || world.ipam.blocks().any(|(name, block, _)| name != network_name && block.contains(*address));
                // Also skip addresses whose block was removed from the store and has not been claimed again yet.
                let held = |address: &IpAddr, network_name: &NetworkName| {
                    let pools = world.networks.get(network_name).into_iter().flat_map(|network| &network.pools).map(|pool| pool.cidr());
                    let blocks = world.ipam.blocks().filter(|(name, ..)| *name == network_name).map(|(_, block, _)| *block);
                    pools.chain(blocks).any(|range| range.contains(*address))
                };
                let undisputed = |one: &Attached| {
                    let (all, network_name) = (one.endpoint.addresses.clone().into_iter(), &one.endpoint.network);
                    all.filter(|address| !disputed(address, network_name) && held(address, network_name)).collect::<Vec<_>>()
                };
                for from in &undisputed(one) {
                    let outside: IpAddr = if from.is_ipv4() { "203.0.113.9" } else { "2001:db8::9" }.parse().unwrap();
                    let group: IpAddr = if from.is_ipv4() { "224.0.0.251" } else { "ff02::fb" }.parse().unwrap();
                    let is_masqueraded = |to| matches_any_pair(&egress.masquerade, *from, to) && !matches_any_pair(&egress.no_masquerade, *from, to);
                    prop_assert_eq!(is_masqueraded(outside), network.masquerades(&Cidr::host(*from)));
                    prop_assert!(!is_masqueraded(group));
                    prop_assert!(network.masquerade_exempt.iter().all(|range| !is_masqueraded(range.first())));
                    for other in world.workloads.endpoints().filter(|other| open(other)) {
                        for to in undisputed(other).iter().filter(|to| to.is_ipv4() == from.is_ipv4()) {
                            let same = other.endpoint.network == one.endpoint.network;
                            prop_assert_eq!(matches_any_pair(&egress.cross_network, *from, *to), !same, "{} {}", from, to);
                            prop_assert!(!same || !is_masqueraded(*to));
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn address_is_never_assigned_twice(updates in update_sequence(80)) {
        let mut world = world();
        for update in updates {
            let _ = world.apply(update);
            let all = assigned_addresses(&world);
            let distinct: BTreeSet<_> = all.iter().cloned().collect();
            prop_assert_eq!(all.len(), distinct.len());
        }
    }

    #[test]
    fn no_pod_is_added_before_store_is_in_sync(updates in update_sequence(40)) {
        let mut world = world();
        for update in updates {
            let is_attach = matches!(update, Update::Attach(_));
            let added = world.apply(update).is_ok() && is_attach;
            prop_assert!(world.local.in_sync() || !added);
        }
    }

    #[test]
    fn refused_attach_changes_nothing(updates in update_sequence(40)) {
        let mut world = world();
        for update in updates {
            let before = all_decisions(&world);
            let used = assigned_addresses(&world);
            if world.apply(update).is_err() {
                prop_assert_eq!(&before, &all_decisions(&world));
                prop_assert_eq!(used, assigned_addresses(&world));
            }
        }
    }

    #[test]
    fn reverted_updates_do_not_affect_decisions(updates in update_sequence(25), n in 6u8..9, f in families()) {
        let mut baseline = world();
        let mut with_reverts = world();
        for update in updates {
            let _ = baseline.apply(update.clone());
            let _ = with_reverts.apply(update);
            let _ = with_reverts.apply(Update::Node(id(n), Some(node(n, &f))));
            let _ = with_reverts.apply(Update::Block(name(0), block(0, 4, n), Some(id(n))));
            let _ = with_reverts.apply(Update::Block(name(0), block(0, 4, n), None));
            let _ = with_reverts.apply(Update::Node(id(n), None));
            let _ = with_reverts.apply(Update::Endpoint(id(n), key(9), Some(published_endpoint(9, 0, n))));
            let _ = with_reverts.apply(Update::Endpoint(id(THIS), key(9), Some(published_endpoint(9, 0, n))));
            let _ = with_reverts.apply(Update::Namespace("detour".parse().unwrap(), Some(namespace("x"))));
            let _ = with_reverts.apply(Update::Endpoint(id(n), key(9), None));
            let _ = with_reverts.apply(Update::Endpoint(id(THIS), key(9), None));
            let _ = with_reverts.apply(Update::Namespace("detour".parse().unwrap(), None));
        }
        prop_assert_eq!(all_decisions(&baseline), all_decisions(&with_reverts));
    }

    /// Updates to different objects may arrive in any order. Only the last update to each object is applied here.
    #[test]
    fn order_of_cluster_updates_does_not_matter(generated in prop::collection::vec(cluster_updates(), 1..30), seed: u64) {
        let mut last: BTreeMap<String, Update> = BTreeMap::new();
        for update in generated {
            last.insert(update_key(&update), update);
        }
        let mut updates: Vec<Update> = last.into_values().collect();
        let mut first = world();
        updates.iter().for_each(|update| { let _ = first.apply(update.clone()); });
        // Shuffle the updates, using the seed.
        let length = updates.len();
        (1..length).rev().for_each(|at| updates.swap(at, (seed.rotate_left(at as u32) % (at as u64 + 1)) as usize));
        let mut second = world();
        updates.iter().for_each(|update| { let _ = second.apply(update.clone()); });
        [&mut first, &mut second].into_iter().for_each(|world| { world.finish_batch(); });
        prop_assert_eq!(first.workloads.remote_endpoints(&first.networks, &first.ipam).collect::<Vec<_>>(), second.workloads.remote_endpoints(&second.networks, &second.ipam).collect::<Vec<_>>());
        prop_assert!(first.policy.policies().eq(second.policy.policies()) && first.workloads.pods().eq(second.workloads.pods()));
        prop_assert!(first.workloads.namespaces().eq(second.workloads.namespaces()));
        prop_assert!(first.workloads.service_accounts().eq(second.workloads.service_accounts()));
        prop_assert_eq!(all_decisions(&first), all_decisions(&second));
    }

    /// An address that another node publishes is accepted only if it is in one of that node's blocks. The exception is
    /// a segment (one Ethernet segment across all nodes), where a pod keeps its address when it moves. Even there, a
    /// remote endpoint cannot take the address of a local pod.
    #[test]
    fn remote_addresses_must_be_in_publishers_blocks(updates in update_sequence(60)) {
        let mut world = world();
        for update in updates {
            let _ = world.apply(update);
            for remote in world.workloads.remote_endpoints(&world.networks, &world.ipam) {
                prop_assert!(remote.node != id(THIS) && !remote.addresses.is_empty());
                if world.networks.get(remote.network).is_some_and(Network::is_segment) {
                    let own = world.workloads.endpoints().filter(|attached| attached.phase != Phase::Leaving);
                    let taken = own.flat_map(|own| &own.endpoint.addresses).any(|own| remote.addresses.contains(own));
                    prop_assert!(!taken, "{remote:?}");
                    continue;
                }
                for address in remote.addresses.iter() {
                    let mut blocks = world.ipam.blocks();
                    let is_owned = blocks.any(|(network, block, owner)|
                        network == remote.network && *owner == remote.node && block.contains(*address));
                    prop_assert!(is_owned, "{} of {}", address, remote.node);
                }
            }
        }
    }

    /// After the agent has published its decisions, the store contains exactly the local pods in networks with policy
    /// enabled, and the Docker and podman containers that are not waiting for their labels.
    #[test]
    fn endpoints_are_published_once_their_labels_are_known(updates in update_sequence(60)) {
        let mut world = world();
        for update in updates {
            let _ = world.apply(update);
        }
        let _ = world.apply(Update::InSync);
        for scope in world.scopes() {
            let record = world.decide(&scope).published_endpoint;
            if let Scope::Endpoint(key) = scope {
                let _ = world.apply(Update::Endpoint(id(THIS), key, record));
            }
        }
        for n in 0..6 {
            let attached = world.workloads.endpoint(&key(n)).filter(|attached| attached.phase != Phase::Leaving);
            let expected = attached.filter(|attached| {
                let awaits_labels = attached.endpoint.container.as_ref().is_some_and(|it| it.awaits_labels);
                world.networks.get(&attached.endpoint.network).is_some_and(|network| !(awaits_labels && network.policy))
            });
            let addresses = world.workloads.published(&key(n)).map(|published| &*published.addresses);
            prop_assert_eq!(addresses, expected.map(|attached| attached.endpoint.addresses.as_slice()));
        }
    }

    /// The journal is sufficient for a restart: the new agent gives each pod the same configuration, and does not
    /// assign an address twice.
    #[test]
    fn restart_from_journal_gives_same_decisions(updates in update_sequence(60)) {
        let mut first = world();
        let mut replayed = Vec::new();
        let mut records = Vec::new();
        for update in updates {
            let durable = !matches!(
                update,
                Update::Attach(_) | Update::Described(..) | Update::MovedIntoContainer(..)
                    | Update::Role(..) | Update::Unhealthy(..) | Update::HostPorts(..)
                    | Update::Detach(_) | Update::InterfaceDown(_) | Update::ClaimLost(_)
            );
            if let Ok(effects) = first.apply(update.clone()) {
                records.extend(effects.records);
                // After a restart, the cluster reports only the address loans that were granted.
                let is_refused = matches!(&update, Update::Lend(loan) if !first.ipam.is_lent(loan));
                if durable && !is_refused { replayed.push(update); }
            }
        }
        let leaving = first.workloads.endpoints().filter(|attached| attached.phase == Phase::Leaving).count();
        prop_assume!(leaving == 0);
        // A restarted agent undoes unfinished ADDs, which `replay_journal` does not model. Finish them first.
        let keys: Vec<AttachmentKey> = first.workloads.endpoints().map(|attached| attached.endpoint.key.clone()).collect();
        for key in keys {
            records.extend(first.apply(Update::Added(key)).unwrap().records);
        }
        let mut second = world();
        replay_journal(&records).into_iter().chain(replayed).for_each(|update| { let _ = second.apply(update); });
        [&mut first, &mut second].into_iter().for_each(|world| { world.finish_batch(); });
        // The policy scope is excluded because a restart begins a new epoch.
        let choices = |world: &World| -> BTreeMap<Scope, _> {
            all_decisions(world).into_iter().filter(|(scope, _)| !matches!(scope, Scope::Network(_) | Scope::Policy))
                .map(|(scope, decision)| (scope, decision.choice)).collect()
        };
        prop_assert_eq!(choices(&first), choices(&second));
        let _ = second.apply(attach(99, 0, 1));
        let all = assigned_addresses(&second);
        prop_assert_eq!(all.len(), all.iter().cloned().collect::<BTreeSet<_>>().len());
    }

    /// The exception is an unowned block that local pods have addresses in: the node always claims such a block again.
    #[test]
    fn node_claims_only_blocks_it_is_allowed_to_own(updates in update_sequence(60)) {
        let mut world = world();
        for update in updates {
            let _ = world.apply(update);
            for claim in all_decisions(&world).into_values().flat_map(|decision| decision.claims) {
                let mut pools = world.networks.get(&claim.network).unwrap().pools.iter();
                let allowed = pools.any(|pool| pool.serves(&claim.block, world.local.name()));
                let is_in_use = world.ipam.used(&claim.network, &claim.block).unwrap_or(0) > 0;
                prop_assert!(allowed || is_in_use, "{claim:?}");
            }
        }
    }

    #[test]
    fn new_pods_get_addresses_only_from_allowed_blocks(updates in update_sequence(60)) {
        let mut world = world();
        for update in updates {
            let attached = match &update { Update::Attach(attach) => Some(attach.key.clone()), _ => None };
            let added = world.apply(update).is_ok();
            let Some(attached) = attached.filter(|_| added).and_then(|key| world.workloads.endpoint(&key)) else { continue };
            let pools = &world.networks.get(&attached.endpoint.network).unwrap().pools;
            for block in &attached.endpoint.blocks {
                prop_assert!(pools.iter().any(|pool| pool.serves(block, world.local.name())), "{block}");
            }
        }
    }

    /// Before it looks for a new block, a node reclaims any block that it owned and did not return.
    #[test]
    fn block_lost_by_store_is_reclaimed_unless_another_node_owns_it(updates in update_sequence(40), n in 0u8..4, other: bool) {
        let mut world = world();
        for update in updates { let _ = world.apply(update); }
        let _ = world.apply(Update::Uplink(Ok(uplink(&[4], 1500))));
        let _ = world.apply(Update::Network(name(1), None));
        let _ = world.apply(Update::Network(name(0), Some(sample_network(0, 0, "attachment: routed"))));
        // A node that still runs Calico would be another owner.
        let _ = world.apply(Update::CalicoBlock("b".into(), None));
        let blocks: Vec<_> = world.ipam.blocks().map(|(network, block, _)| (network.clone(), *block)).collect();
        let _ = world.apply(Update::LeftCluster);
        let _ = world.apply(Update::Block(name(0), block(0, 4, n), None));
        let _ = world.apply(Update::Block(name(0), block(0, 4, n), Some(id(THIS))));
        let _ = world.apply(Update::InSync);
        // Simulate a store that has lost its data.
        for (network, block) in blocks { let _ = world.apply(Update::Block(network, block, None)); }
        let _ = world.apply(Update::Block(name(0), block(0, 4, n), other.then(|| id(3))));
        let is_in_use = |claim: &tartan_decide::Claim| world.ipam.used(&claim.network, &claim.block).unwrap_or(0) > 0;
        let claims = world.decide(&Scope::Network(name(0))).claims;
        let claimed: Vec<_> = claims.iter().filter(|claim| !is_in_use(claim)).map(|claim| claim.block).collect();
        if other {
            prop_assert!(!claimed.contains(&block(0, 4, n)));
        } else if claims.iter().all(|claim| !is_in_use(claim)) {
            prop_assert_eq!(claimed, [block(0, 4, n)]);
        }
    }

    /// Returning a block must not leave the node short of addresses, or it would claim the block again immediately.
    #[test]
    fn returned_blocks_are_unused_and_not_reclaimed(updates in update_sequence(60)) {
        let mut world = world();
        for update in updates {
            let _ = world.apply(update);
            let returns: Vec<_> = all_decisions(&world).into_values().flat_map(|decision| decision.returns).collect();
            for (network, block) in returns {
                prop_assert_eq!(world.ipam.used(&network, &block).unwrap_or(0), 0);
                let mut after = world.clone();
                let _ = after.apply(Update::Returning(network.clone(), block));
                // If the store reports a new owner before it confirms the return, the new owner must be kept.
                let mut raced = after.clone();
                let _ = raced.apply(Update::Block(network.clone(), block, Some(id(4))));
                let before_confirmation = raced.clone();
                let _ = raced.apply(Update::Returned(network.clone(), block));
                prop_assert!(raced.ipam.blocks().eq(before_confirmation.ipam.blocks()), "the new owner of {block} was lost");
                let _ = after.apply(Update::Returned(network.clone(), block));
                prop_assert!(after.ipam.blocks().all(|(network_name, known, _)| (network_name, *known) != (&network, block)));
                let claims = after.decide(&Scope::Network(network.clone())).claims;
                prop_assert!(claims.iter().all(|claim| claim.block != block), "{block} is claimed again");
            }
        }
    }

    #[test]
    fn no_two_scopes_produce_the_same_row(updates in update_sequence(60)) {
        let mut world = world();
        updates.into_iter().for_each(|update| { let _ = world.apply(update); });
        world.finish_batch();
        let mut seen: BTreeMap<Key, Scope> = BTreeMap::new();
        for (scope, decision) in all_decisions(&world) {
            for row in decision.choice.iter().flat_map(|choice| lower(choice, None)) {
                let other = seen.insert(row.key(), scope.clone());
                // Nodes behind the same NAT share a public address.
                let shared = matches!(&row, Row::Element(element) if NODES.has(element) || element.table == tartan_dataplane::exposure::TABLE);
                prop_assert!(shared || other.is_none() || other == Some(scope.clone()), "{row}: {other:?} and {scope}");
            }
        }
    }

    /// Without those chains, a pod would reach its node although its egress policies deny that.
    #[test]
    fn the_node_has_its_chains_whenever_a_pod_needs_them(updates in update_sequence(60)) {
        let mut world = world();
        updates.into_iter().for_each(|update| { let _ = world.apply(update); });
        world.finish_batch();
        let (rows, _) = query::desired_state(&world);
        let is_needed = rows.policies().any(|row| match row {
            PolicyRow::Own(pod) => pod.filters_egress_to_node,
            PolicyRow::Identity(identity) => identity.is_remote,
            _ => false,
        });
        let has_chains = rows.policies().any(|row| matches!(row, PolicyRow::Table(table) if table.guards_node));
        prop_assert!(has_chains || !is_needed);
    }

    #[test]
    fn rows_refer_only_to_desired_links(updates in update_sequence(60)) {
        let mut world = world();
        let marked = updates.contains(&Update::MarksAddresses);
        updates.into_iter().for_each(|update| { let _ = world.apply(update); });
        let (rows, _) = query::desired_state(&world);
        for row in rows.iter() {
            // Only two kinds of rows may use links that Tartan did not create: routes via a peer on the uplink, and the
            // node's own addresses and sysctls on loopback (if the kernel records who created an address).
            let by_peer = matches!(row, Row::Route(Route { kind: RouteKind::Via { .. }, .. }));
            let is_own = marked && matches!(row, Row::Address(_) | Row::Sysctl(_));
            for link in row.links() {
                let is_allowed_foreign_link = by_peer && link.as_str() == "eth0" || is_own && *link == IfName::LOOPBACK;
                prop_assert!(rows.link(link).is_some() || is_allowed_foreign_link, "{row} refers to a missing link");
            }
            if let Row::Link(link) = row {
                prop_assert!(link.master.as_ref().is_none_or(|master| rows.link(master).is_some()), "{row}");
            }
        }
    }
}

/// Generates updates that come from the cluster's store and do not depend on this node's choices.
fn cluster_updates() -> impl Strategy<Value = Update> {
    prop_oneof![
        2 => object_updates(),
        2 => policy_object_updates(),
        4 => endpoint_updates().prop_filter("published by another node", |update| !matches!(update, Update::Endpoint(node, ..) if *node == id(THIS))),
        4 => (0usize..2, 0u8..4, prop::option::of(2u8..5))
            .prop_map(|(at, n, owner)| Update::Block(name(at), block(at, 4, n), owner.map(id))),
    ]
}

/// Returns a key for the object that an update changes.
fn update_key(update: &Update) -> String {
    match update {
        Update::Policy(name, _) => format!("policy {name}"),
        Update::Namespace(name, _) => format!("namespace {name}"),
        Update::Pod(name, _) => format!("pod {name}"),
        Update::ServiceAccount(name, _) => format!("account {name}"),
        Update::PolicyObject(kind, name, _) => format!("{kind:?} {name}"),
        Update::Object(key, _) => key.to_string(),
        Update::Endpoint(node, key, _) => format!("endpoint {node} {key}"),
        Update::Block(network, block, _) => format!("block {network} {block}"),
        _ => String::new(),
    }
}

/// Converts journal records to the updates that a restarted agent applies. The last record for each item wins, and
/// released addresses keep their order.
fn replay_journal(records: &[Record]) -> Vec<Update> {
    let mut updates: Vec<Update> = Vec::new();
    let mut endpoints: BTreeMap<AttachmentKey, Endpoint> = BTreeMap::new();
    let mut released = Vec::new();
    for record in records {
        match record.clone() {
            Record::Adding(endpoint) | Record::Endpoint(endpoint) => {
                endpoints.insert(endpoint.key.clone(), endpoint);
            }
            Record::EndpointGone(key) => {
                endpoints.remove(&key);
            }
            Record::Released(network, block, address) => {
                released.retain(|update| *update != Update::RestoredRelease(network.clone(), block, address));
                released.push(Update::RestoredRelease(network, block, address));
            }
            Record::ReleaseForgotten(network, block, address) => {
                released.retain(|update| *update != Update::RestoredRelease(network.clone(), block, address));
            }
            Record::Bridge(network, number) => updates.push(Update::Bridge(network, number)),
            Record::Epoch(number) => updates.push(Update::Epoch(number)),
            Record::Uplink(uplink) => updates.push(Update::LastUplink(uplink)),
            Record::BlockHeld(network, block) => updates.push(Update::RestoredBlock(network, block)),
            Record::BlockGivenUp(network, block) => {
                updates.retain(|update| *update != Update::RestoredBlock(network.clone(), block))
            }
            Record::PathFault(peer, path, fault) => {
                updates.push(Update::PathState(peer, path, PathState { fault, mtu: None }))
            }
        }
    }
    updates.extend(endpoints.into_values().map(Update::RestoredEndpoint));
    updates.extend(released);
    updates
}
