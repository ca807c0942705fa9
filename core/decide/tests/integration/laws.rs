//! Laws of the one decision.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use proptest::prelude::*;
use tartan_dataplane::{Element, ElementValue, Key, Route, RouteKind, Row};
use tartan_decide::{
    Attached, Choice, Decision, PathState, Phase, Record, Scope, Update, World, lower, query,
};
use tartan_model::{AttachmentKey, Cidr, Endpoint, IfName, NetworkName};
use tartan_objects::network::Network;

use crate::facts::*;

fn everything(world: &World) -> BTreeMap<Scope, Decision> {
    let all = world.scopes().into_iter().map(|scope| (scope.clone(), world.decide(&scope)));
    all.filter(|(_, decision)| *decision != Decision::default()).collect()
}

/// Addresses of all endpoints of a world, in whatever network.
fn given(world: &World) -> Vec<IpAddr> {
    world.workloads.endpoints().flat_map(|attached| attached.endpoint.addresses.clone()).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn deciding_what_is_dirty_equals_deciding_everything(facts in facts(40), batch in 1usize..4) {
        let mut world = world();
        let mut kept: BTreeMap<Scope, Decision> = everything(&world);
        for (at, fact) in facts.into_iter().enumerate() {
            let Ok(mut learned) = world.apply(fact) else { continue };
            if at % batch == 0 {
                learned.dirty.extend(world.finish_batch().dirty);
            }
            for scope in learned.dirty {
                match world.decide(&scope) {
                    decision if decision == Decision::default() => { kept.remove(&scope); }
                    decision => { kept.insert(scope, decision); }
                }
            }
            prop_assert_eq!(&kept, &everything(&world));
        }
    }

    /// The kernel refuses two ranges of one set that share something.
    #[test]
    fn pairs_of_ranges_share_nothing(facts in facts(40)) {
        let mut world = world();
        for fact in facts {
            let _ = world.apply(fact);
            let Some(out) = way_out(&world) else { continue };
            prop_assert!([&out.masquerade, &out.no_masquerade, &out.cross_network].iter().all(|pairs| share_nothing(pairs)), "{:?}", out);
        }
    }

    /// A pod that works leaves with the node's address if its network says so, reaches its own network with its own, and
    /// another network not at all.
    #[test]
    fn pods_have_the_way_out_that_their_network_says(facts in facts(60)) {
        let mut world = world();
        for fact in facts {
            let _ = world.apply(fact);
            let Some(out) = way_out(&world) else { continue };
            for one in world.workloads.endpoints() {
                let open = |attached: &Attached| matches!(
                    world.decide(&Scope::Endpoint(attached.endpoint.key.clone())).choice,
                    Some(Choice::Endpoint(choice)) if choice.open
                );
                let Some(network) = world.networks.get(&one.endpoint.network).filter(|_| open(one)) else { continue };
                // The store does not keep a network from taking what another's pods still have.
                let disputed = |address: &IpAddr, of: &NetworkName| world.networks.iter().any(|other| {
                    other.name != *of && other.pools.iter().any(|pool| pool.cidr().contains(*address))
                }) || world.ipam.blocks().any(|(name, block, _)| name != of && block.contains(*address));
                // Nor somebody from taking a block away, until it is claimed again.
                let held = |address: &IpAddr, of: &NetworkName| {
                    let pools = world.networks.get(of).into_iter().flat_map(|network| &network.pools).map(|pool| pool.cidr());
                    let blocks = world.ipam.blocks().filter(|(name, ..)| *name == of).map(|(_, block, _)| *block);
                    pools.chain(blocks).any(|range| range.contains(*address))
                };
                let undisputed = |one: &Attached| {
                    let (all, of) = (one.endpoint.addresses.clone().into_iter(), &one.endpoint.network);
                    all.filter(|address| !disputed(address, of) && held(address, of)).collect::<Vec<_>>()
                };
                for from in &undisputed(one) {
                    let outside: IpAddr = if from.is_ipv4() { "203.0.113.9" } else { "2001:db8::9" }.parse().unwrap();
                    let group: IpAddr = if from.is_ipv4() { "224.0.0.251" } else { "ff02::fb" }.parse().unwrap();
                    let leaves = |to| has(&out.masquerade, *from, to) && !has(&out.no_masquerade, *from, to);
                    prop_assert_eq!(leaves(outside), network.masquerades(&Cidr::host(*from)));
                    prop_assert!(!leaves(group));
                    prop_assert!(network.masquerade_exempt.iter().all(|range| !leaves(range.first())));
                    for other in world.workloads.endpoints().filter(|other| open(other)) {
                        for to in undisputed(other).iter().filter(|to| to.is_ipv4() == from.is_ipv4()) {
                            let same = other.endpoint.network == one.endpoint.network;
                            prop_assert_eq!(has(&out.cross_network, *from, *to), !same, "{} {}", from, to);
                            prop_assert!(!same || !leaves(*to));
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn an_address_is_never_given_twice(facts in facts(80)) {
        let mut world = world();
        for fact in facts {
            let _ = world.apply(fact);
            let all = given(&world);
            let distinct: BTreeSet<_> = all.iter().cloned().collect();
            prop_assert_eq!(all.len(), distinct.len());
        }
    }

    #[test]
    fn no_pod_is_added_before_the_store_has_told_everything(facts in facts(40)) {
        let mut world = world();
        for fact in facts {
            let is_attach = matches!(fact, Update::Attach(_));
            let added = world.apply(fact).is_ok() && is_attach;
            prop_assert!(world.local.in_sync() || !added);
        }
    }

    #[test]
    fn a_refused_attachment_changes_nothing(facts in facts(40)) {
        let mut world = world();
        for fact in facts {
            let before = everything(&world);
            let used = given(&world);
            if world.apply(fact).is_err() {
                prop_assert_eq!(&before, &everything(&world));
                prop_assert_eq!(used, given(&world));
            }
        }
    }

    #[test]
    fn a_detour_leaves_no_trace(facts in facts(25), n in 6u8..9, f in families()) {
        let mut straight = world();
        let mut detour = world();
        for fact in facts {
            let _ = straight.apply(fact.clone());
            let _ = detour.apply(fact);
            let _ = detour.apply(Update::Node(id(n), Some(node(n, &f))));
            let _ = detour.apply(Update::Block(name(0), block(0, 4, n), Some(id(n))));
            let _ = detour.apply(Update::Block(name(0), block(0, 4, n), None));
            let _ = detour.apply(Update::Node(id(n), None));
            let _ = detour.apply(Update::Endpoint(id(n), key(9), Some(published_endpoint(9, 0, n))));
            let _ = detour.apply(Update::Endpoint(id(THIS), key(9), Some(published_endpoint(9, 0, n))));
            let _ = detour.apply(Update::Namespace("detour".parse().unwrap(), Some(namespace("x"))));
            let _ = detour.apply(Update::Endpoint(id(n), key(9), None));
            let _ = detour.apply(Update::Endpoint(id(THIS), key(9), None));
            let _ = detour.apply(Update::Namespace("detour".parse().unwrap(), None));
        }
        prop_assert_eq!(everything(&straight), everything(&detour));
    }

    /// Facts about different things may come in any order: what comes later about the same thing counts.
    #[test]
    fn what_is_known_of_others_does_not_depend_on_the_order(told in prop::collection::vec(shared(), 1..30), seed: u64) {
        let mut last: BTreeMap<String, Update> = BTreeMap::new();
        for fact in told {
            last.insert(about(&fact), fact);
        }
        let mut facts: Vec<Update> = last.into_values().collect();
        let mut first = world();
        facts.iter().for_each(|fact| { let _ = first.apply(fact.clone()); });
        // A shuffle that the seed decides.
        let length = facts.len();
        (1..length).rev().for_each(|at| facts.swap(at, (seed.rotate_left(at as u32) % (at as u64 + 1)) as usize));
        let mut second = world();
        facts.iter().for_each(|fact| { let _ = second.apply(fact.clone()); });
        [&mut first, &mut second].into_iter().for_each(|world| { world.finish_batch(); });
        prop_assert_eq!(first.workloads.remote_endpoints(&first.networks, &first.ipam).collect::<Vec<_>>(), second.workloads.remote_endpoints(&second.networks, &second.ipam).collect::<Vec<_>>());
        prop_assert!(first.policy.policies().eq(second.policy.policies()) && first.workloads.pods().eq(second.workloads.pods()));
        prop_assert!(first.workloads.namespaces().eq(second.workloads.namespaces()));
        prop_assert!(first.workloads.service_accounts().eq(second.workloads.service_accounts()));
        prop_assert_eq!(everything(&first), everything(&second));
    }

    /// Whatever a node publishes, it is believed of its own blocks only, and never of this node's. In a segment over all nodes pods
    /// bring their addresses along, but nobody takes one from a pod here.
    #[test]
    fn a_node_speaks_for_its_own_blocks_only(facts in facts(60)) {
        let mut world = world();
        for fact in facts {
            let _ = world.apply(fact);
            for remote in world.workloads.remote_endpoints(&world.networks, &world.ipam) {
                prop_assert!(remote.node != id(THIS) && !remote.addresses.is_empty());
                if world.networks.get(remote.network).is_some_and(Network::is_segment) {
                    let own = world.workloads.endpoints().filter(|attached| attached.phase != Phase::Leaving);
                    let taken = own.flat_map(|own| &own.endpoint.addresses).any(|own| remote.addresses.contains(own));
                    prop_assert!(!taken, "{remote:?}");
                    continue;
                }
                for address in &remote.addresses {
                    let mut blocks = world.ipam.blocks();
                    let is_its = blocks.any(|(network, block, owner)|
                        network == remote.network && *owner == remote.node && block.contains(*address));
                    prop_assert!(is_its, "{} of {}", address, remote.node);
                }
            }
        }
    }

    /// An agent that publishes what is decided ends with exactly its pods in networks with policies, and its containers that have
    /// a name and do not wait for their labels; and it has no more to do.
    #[test]
    fn published_records_are_the_pods_that_others_ask_for(facts in facts(60)) {
        let mut world = world();
        for fact in facts {
            let _ = world.apply(fact);
        }
        let _ = world.apply(Update::InSync);
        for scope in world.scopes() {
            let record = world.decide(&scope).record;
            if let Scope::Endpoint(key) = scope {
                let _ = world.apply(Update::Endpoint(id(THIS), key, record));
            }
        }
        for n in 0..6 {
            let attached = world.workloads.endpoint(&key(n)).filter(|attached| attached.phase != Phase::Leaving);
            let shown = attached.filter(|attached| {
                let container = attached.endpoint.container.as_ref();
                world.networks.get(&attached.endpoint.network).is_some_and(|network| match container {
                    Some(container) => !(container.awaits_labels && network.policy),
                    None => network.policy,
                })
            });
            let addresses = world.workloads.published(&key(n)).map(|published| &published.addresses);
            prop_assert_eq!(addresses, shown.map(|attached| &attached.endpoint.addresses));
        }
    }

    /// What was recorded is enough: the next agent gives every pod the same again and no address twice.
    #[test]
    fn a_restart_from_the_records_decides_the_same(facts in facts(60)) {
        let mut first = world();
        let mut told = Vec::new();
        let mut records = Vec::new();
        for fact in facts {
            let durable = !matches!(
                fact,
                Update::Attach(_) | Update::Described(..) | Update::Entered(..)
                    | Update::Detach(_) | Update::Shut(_) | Update::ClaimLost(_)
            );
            if let Ok(learned) = first.apply(fact.clone()) {
                records.extend(learned.records);
                // The cluster tells again of loans that were granted.
                let is_refused = matches!(&fact, Update::Lend(loan) if !first.ipam.is_lent(loan));
                if durable && !is_refused { told.push(fact); }
            }
        }
        let leaving = first.workloads.endpoints().filter(|attached| attached.phase == Phase::Leaving).count();
        prop_assume!(leaving == 0);
        let mut second = world();
        restored(&records).into_iter().chain(told).for_each(|fact| { let _ = second.apply(fact); });
        [&mut first, &mut second].into_iter().for_each(|world| { world.finish_batch(); });
        // A restart is an epoch of its own.
        let choices = |world: &World| -> BTreeMap<Scope, _> {
            everything(world).into_iter().filter(|(scope, _)| !matches!(scope, Scope::Network(_) | Scope::Policy))
                .map(|(scope, decision)| (scope, decision.choice)).collect()
        };
        prop_assert_eq!(choices(&first), choices(&second));
        let _ = second.apply(attach(99, 0, 1));
        let all = given(&second);
        prop_assert_eq!(all.len(), all.iter().cloned().collect::<BTreeSet<_>>().len());
    }

    /// But what a node's own pods have addresses from, it takes again whenever nobody owns it.
    #[test]
    fn no_block_is_claimed_that_the_node_may_not_have(facts in facts(60)) {
        let mut world = world();
        for fact in facts {
            let _ = world.apply(fact);
            for claim in everything(&world).into_values().flat_map(|decision| decision.claims) {
                let mut pools = world.networks.get(&claim.network).unwrap().pools.iter();
                let allowed = pools.any(|pool| pool.serves(&claim.block, world.local.name()));
                let lived_in = world.ipam.used(&claim.network, &claim.block).unwrap_or(0) > 0;
                prop_assert!(allowed || lived_in, "{claim:?}");
            }
        }
    }

    #[test]
    fn new_pods_have_addresses_only_from_blocks_that_the_node_may_have(facts in facts(60)) {
        let mut world = world();
        for fact in facts {
            let attached = match &fact { Update::Attach(attach) => Some(attach.key.clone()), _ => None };
            let added = world.apply(fact).is_ok();
            let Some(attached) = attached.filter(|_| added).and_then(|key| world.workloads.endpoint(&key)) else { continue };
            let pools = &world.networks.get(&attached.endpoint.network).unwrap().pools;
            for block in &attached.endpoint.blocks {
                prop_assert!(pools.iter().any(|pool| pool.serves(block, world.local.name())), "{block}");
            }
        }
    }

    /// A node takes again what it had and did not give back, before it looks for another block.
    #[test]
    fn a_block_that_the_store_lost_is_claimed_again_unless_it_is_anothers(facts in facts(40), n in 0u8..4, other: bool) {
        let mut world = world();
        for fact in facts { let _ = world.apply(fact); }
        let _ = world.apply(Update::Uplink(Ok(uplink(&[4], 1500))));
        let _ = world.apply(Update::Network(name(1), None));
        let _ = world.apply(Update::Network(name(0), Some(networks(0, 0, "attachment: routed"))));
        let blocks: Vec<_> = world.ipam.blocks().map(|(network, block, _)| (network.clone(), *block)).collect();
        let _ = world.apply(Update::Left);
        let _ = world.apply(Update::Block(name(0), block(0, 4, n), None));
        let _ = world.apply(Update::Block(name(0), block(0, 4, n), Some(id(THIS))));
        let _ = world.apply(Update::InSync);
        // The store is wiped.
        for (network, block) in blocks { let _ = world.apply(Update::Block(network, block, None)); }
        let _ = world.apply(Update::Block(name(0), block(0, 4, n), other.then(|| id(3))));
        let lived_in = |claim: &tartan_decide::Claim| world.ipam.used(&claim.network, &claim.block).unwrap_or(0) > 0;
        let claims = world.decide(&Scope::Network(name(0))).claims;
        let claimed: Vec<_> = claims.iter().filter(|claim| !lived_in(claim)).map(|claim| claim.block).collect();
        if other {
            prop_assert!(!claimed.contains(&block(0, 4, n)));
        } else if claims.iter().all(|claim| !lived_in(claim)) {
            prop_assert_eq!(claimed, [block(0, 4, n)]);
        }
    }

    /// Returning a block never makes room scarce, so that it is not claimed again at once.
    #[test]
    fn what_is_returned_has_no_pods_and_is_not_claimed_again(facts in facts(60)) {
        let mut world = world();
        for fact in facts {
            let _ = world.apply(fact);
            let returns: Vec<_> = everything(&world).into_values().flat_map(|decision| decision.returns).collect();
            for (network, block) in returns {
                prop_assert_eq!(world.ipam.used(&network, &block).unwrap_or(0), 0);
                let mut after = world.clone();
                let _ = after.apply(Update::Returning(network.clone(), block));
                // Whom the store told of first stays the owner.
                let mut quicker = after.clone();
                let _ = quicker.apply(Update::Block(network.clone(), block, Some(id(4))));
                let told = quicker.clone();
                let _ = quicker.apply(Update::Returned(network.clone(), block));
                prop_assert!(quicker.ipam.blocks().eq(told.ipam.blocks()), "{block} is forgotten");
                let _ = after.apply(Update::Returned(network.clone(), block));
                prop_assert!(after.ipam.blocks().all(|(of, known, _)| (of, *known) != (&network, block)));
                let claims = after.decide(&Scope::Network(network.clone())).claims;
                prop_assert!(claims.iter().all(|claim| claim.block != block), "{block} is claimed again");
            }
        }
    }

    #[test]
    fn no_two_scopes_want_the_same_row(facts in facts(60)) {
        let mut world = world();
        facts.into_iter().for_each(|fact| { let _ = world.apply(fact); });
        world.finish_batch();
        let mut seen: BTreeMap<Key, Scope> = BTreeMap::new();
        for (scope, decision) in everything(&world) {
            for row in decision.choice.iter().flat_map(|choice| lower(choice, None)) {
                let other = seen.insert(row.key(), scope.clone());
                // Nodes behind one NAT have an address in common.
                let shared = matches!(&row, Row::Element(Element { value: ElementValue::Node(_), .. }));
                prop_assert!(shared || other.is_none() || other == Some(scope.clone()), "{row}: {other:?} and {scope}");
            }
        }
    }

    #[test]
    fn rows_stand_only_on_links_that_are_wanted(facts in facts(60)) {
        let mut world = world();
        let marked = facts.contains(&Update::MarksAddresses);
        facts.into_iter().for_each(|fact| { let _ = world.apply(fact); });
        let (rows, _) = query::desired_state(&world);
        for row in rows.iter() {
            // All that stands on links of others are routes by peers, and own addresses and what they need, where they can be told.
            let by_peer = matches!(row, Row::Route(Route { kind: RouteKind::Via { .. }, .. }));
            let is_own = marked && matches!(row, Row::Address(_) | Row::Sysctl(_));
            for link in row.on() {
                let of_others = by_peer && link.as_str() == "eth0" || is_own && *link == IfName::LOOPBACK;
                prop_assert!(rows.link(link).is_some() || of_others, "{row} stands on nothing");
            }
            if let Row::Link(link) = row {
                prop_assert!(link.master.as_ref().is_none_or(|master| rows.link(master).is_some()), "{row}");
            }
        }
    }
}

/// Facts that the store tells and nobody here chooses.
fn shared() -> impl Strategy<Value = Update> {
    prop_oneof![
        2 => objects(),
        2 => policy_objects(),
        4 => published().prop_filter("of others", |fact| !matches!(fact, Update::Endpoint(node, ..) if *node == id(THIS))),
        4 => (0usize..2, 0u8..4, prop::option::of(2u8..5))
            .prop_map(|(at, n, owner)| Update::Block(name(at), block(at, 4, n), owner.map(id))),
    ]
}

/// What a fact is about.
fn about(fact: &Update) -> String {
    match fact {
        Update::Policy(name, _) => format!("policy {name}"),
        Update::Namespace(name, _) => format!("namespace {name}"),
        Update::Pod(name, _) => format!("pod {name}"),
        Update::ServiceAccount(name, _) => format!("account {name}"),
        Update::PolicyObject(kind, name, _) => format!("{kind:?} {name}"),
        Update::Endpoint(node, key, _) => format!("endpoint {node} {key}"),
        Update::Block(network, block, _) => format!("block {network} {block}"),
        _ => String::new(),
    }
}

/// What the records come to: the last word on each thing, releases in the order in which they were made.
fn restored(records: &[Record]) -> Vec<Update> {
    let mut facts: Vec<Update> = Vec::new();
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
                released.retain(|fact| *fact != Update::Released(network.clone(), block, address));
                released.push(Update::Released(network, block, address));
            }
            Record::Forgotten(network, block, address) => {
                released.retain(|fact| *fact != Update::Released(network.clone(), block, address));
            }
            Record::Bridge(network, number) => facts.push(Update::Bridge(network, number)),
            Record::Epoch(number) => facts.push(Update::Epoch(number)),
            Record::Uplink(uplink) => facts.push(Update::LastUplink(uplink)),
            Record::Held(network, block) => facts.push(Update::Held(network, block)),
            Record::HeldNoMore(network, block) => {
                facts.retain(|fact| *fact != Update::Held(network.clone(), block))
            }
            Record::PathFault(peer, path, fault) => {
                facts.push(Update::PathState(peer, path, PathState { fault, mtu: None }))
            }
        }
    }
    facts.extend(endpoints.into_values().map(Update::Restored));
    facts.extend(released);
    facts
}
