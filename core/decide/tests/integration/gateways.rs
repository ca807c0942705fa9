//! Properties of the state that is derived for egress gateways.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use tartan_decide::{Decision, GatewayUpdate, Scope, Update, query};
use tartan_model::{Family, KNOWN_KINDS, Node, OLDEST_PEER, PreviousDaemon};
use tartan_objects::egress::EgressGateway;
use tartan_objects::object::{Object, ObjectKey, ObjectKind, parse};

use crate::generators::{
    block, endpoint_updates, id, key, name, node, published_endpoint, sample_network, update_sequence,
    uplink, world,
};

const NAMES: [&str; 2] = ["a", "b"];
const SPECS: [&str; 5] = [
    "",
    "excludedDestinations: [198.51.100.0/25]",
    "selector: app == 'a1', destinations: [198.51.100.0/24]",
    "namespaceSelector: app == 'a0', addresses: [172.30.200.1, 'fd00:30::200:1']",
    "nodeSelector: kubernetes.io/hostname != 'n1', addresses: [203.0.113.7]",
];

fn object(name: &str, spec: Option<&str>) -> Update {
    let parsed = spec.map(|spec| {
        let text = format!(
            "{{apiVersion: tartan.dev/v1alpha1, kind: EgressGateway, metadata: {{name: {name}}}, spec: {{{spec}}}}}"
        );
        Arc::new(parse("test", &text).unwrap().remove(0))
    });
    Update::Object(ObjectKey::new(ObjectKind::EgressGateway, name).unwrap(), parsed)
}

fn gateway_updates() -> impl Strategy<Value = Update> {
    let objects = (0..NAMES.len(), prop::option::weighted(0.85, 0..SPECS.len()));
    let elected = prop::collection::btree_map(0..NAMES.len(), 1u8..5, 0..3).prop_map(|elected| {
        let by_name = elected.into_iter().map(|(name, node)| (NAMES[name].parse().unwrap(), id(node)));
        Update::Gateways(GatewayUpdate::Elected(by_name.collect()))
    });
    let blocks = (2u8..5, 0u8..3)
        .prop_map(|(owner, number)| Update::Block(name(0), block(0, 4, number), Some(id(owner))));
    prop_oneof![
        objects.prop_map(|(name, spec)| object(NAMES[name], spec.map(|index| SPECS[index]))),
        elected,
        any::<bool>().prop_map(|is_loaded| Update::Gateways(GatewayUpdate::Loaded(is_loaded))),
        (2u8..5).prop_map(|n| Update::Node(id(n), Some(Node { knows: KNOWN_KINDS, ..node(n, &[4, 6]) }))),
        (0usize..3).prop_map(|count| Update::Gateways(GatewayUpdate::Swept(count))),
        blocks,
        endpoint_updates(),
    ]
}

/// Generates the usual updates, each followed by up to two that concern gateways.
fn sequence() -> impl Strategy<Value = Vec<Update>> {
    let extras = prop::collection::vec(prop::collection::vec(gateway_updates(), 0..3), 40);
    (update_sequence(30), extras).prop_map(|(usual, extras)| {
        let mut all = Vec::new();
        for (update, extra) in usual.into_iter().zip(extras) {
            all.push(update);
            all.extend(extra);
        }
        all
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn deciding_dirty_scopes_equals_recomputing_everything(updates in sequence(), size in 1usize..4) {
        let mut world = world();
        let mut cached: BTreeMap<_, _> = world.scopes().into_iter().map(|it| (it.clone(), world.decide(&it))).collect();
        for batch in updates.chunks(size) {
            let mut dirty = Vec::new();
            for update in batch {
                dirty.extend(world.apply(update.clone()).unwrap_or_default().dirty);
            }
            dirty.extend(world.finish_batch().dirty);
            cached.extend(dirty.into_iter().map(|scope| (scope.clone(), world.decide(&scope))));
            let mut recomputed = world.clone();
            recomputed.gateways.mark_all_stale();
            recomputed.finish_batch();
            for scope in recomputed.scopes().iter().chain(cached.keys()) {
                let decision: Decision = cached.get(scope).cloned().unwrap_or_default();
                prop_assert_eq!(decision, recomputed.decide(scope), "{:?} after {:?}", scope, batch);
            }
        }
    }
}

#[test]
fn pods_of_nodes_that_have_not_migrated_do_not_count_as_using_a_gateway() {
    let calico = PreviousDaemon::Calico.peer_id("66:00:00:00:00:02".parse().unwrap(), Family::Ipv4).unwrap();
    for (peer, expected) in [(id(2), 1), (calico, 0)] {
        let mut world = world();
        for update in [
            Update::Uplink(Ok(uplink(&[4], 1500))),
            Update::Node(peer, Some(Node { id: peer, knows: KNOWN_KINDS, ..node(2, &[4]) })),
            Update::Network(name(0), Some(sample_network(0, 0, "preset: canal"))),
            Update::Block(name(0), block(0, 4, 2), Some(peer)),
            Update::Endpoint(peer, key(1), Some(published_endpoint(1, 0, 2))),
            object("a", Some("")),
            Update::InSync,
        ] {
            world.apply(update).unwrap();
        }
        world.finish_batch();
        assert_eq!(query::report_gateways(&world)[0].pods, expected);
    }
}

fn world_with(updates: impl IntoIterator<Item = Update>) -> tartan_decide::World {
    let mut world = world();
    let network = Update::Network(name(0), Some(sample_network(0, 0, "preset: canal")));
    for update in
        [Update::Uplink(Ok(uplink(&[4, 6], 1500))), network, Update::InSync].into_iter().chain(updates)
    {
        world.apply(update).unwrap();
    }
    world.finish_batch();
    world
}

fn gateway_of(update: &Update) -> EgressGateway {
    let Update::Object(_, Some(object)) = update else { panic!() };
    let Object::EgressGateway(gateway) = object.as_ref() else { panic!() };
    gateway.clone()
}

#[test]
fn excluded_destinations_are_refused_while_the_previous_release_runs() {
    let proposed = [gateway_of(&object("a", Some("excludedDestinations: [10.0.0.0/8]")))];
    for (knows, is_refused) in [(OLDEST_PEER, true), (KNOWN_KINDS, false)] {
        let world = world_with([Update::Node(id(2), Some(Node { knows, ..node(2, &[4]) }))]);
        assert_eq!(query::gateway_conflict(&world, &proposed, &[]).is_some(), is_refused);
    }
}

#[test]
fn the_older_gateway_keeps_an_address() {
    for address in ["172.30.200.1", "fd00:30::200:1"] {
        let spec = format!("addresses: ['{address}']");
        let before = world_with([object("b", Some(&spec))]);
        let mut newer = gateway_of(&object("a", Some(&spec)));
        query::set_gateway_age(&before, &mut newer);
        let after = world_with([
            object("b", Some(&spec)),
            Update::from_object(Object::EgressGateway(newer)).unwrap(),
        ]);
        let conditions = after.decide(&Scope::Gateways).conditions;
        let text = conditions.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
        assert!(
            text.contains("belongs to EgressGateway b") && !text.contains("belongs to EgressGateway a"),
            "{text}"
        );
        let range = [tartan_model::Cidr::host(address.parse().unwrap())];
        assert!(query::gateway_conflict(&before, &[], &range).is_some(), "a new pool of pods would stop it");
    }
}

#[test]
fn a_service_of_kubernetes_keeps_its_address_from_a_newer_gateway() {
    check_age_of_service("172.30.200.0/24", "172.30.200.1");
    check_age_of_service("fd00:30::200:0/120", "fd00:30::200:1");
}

fn check_age_of_service(range: &str, address: &str) {
    let pool = format!(
        "{{apiVersion: projectcalico.org/v3, kind: IPPool, metadata: {{name: lb}}, spec: {{cidr: '{range}', allowedUses: [LoadBalancer]}}}}"
    );
    let mut gateway = gateway_of(&object("a", Some(&format!("addresses: ['{address}']"))));
    gateway.metadata.annotations.created = Some("2026-02-01T00:00:00Z".into());
    let objects = [parse("test", &pool).unwrap().remove(0), Object::EgressGateway(gateway)];
    let mut world = world_with(
        objects.map(|it| Update::from_object(it).unwrap()).into_iter().chain([Update::ReportsOwnPods]),
    );
    for (created, is_refused) in [("2026-01-01T00:00:00Z", true), ("2026-03-01T00:00:00Z", false)] {
        let service = serde_json::json!({
            "metadata": {"name": "web", "namespace": "shop", "creationTimestamp": created},
            "spec": {"type": "LoadBalancer"},
            "status": {"loadBalancer": {"ingress": [{"ip": address}]}},
        });
        let service = Some(Arc::new(serde_json::from_value(service).unwrap()));
        world
            .apply(Update::Services(tartan_decide::ServiceUpdate::Service(
                "shop/web".parse().unwrap(),
                service,
            )))
            .unwrap();
        world.finish_batch();
        let conditions = format!("{:?}", world.decide(&Scope::Gateways).conditions);
        assert_eq!(conditions.contains("belongs to Service shop/web"), is_refused, "{conditions}");
    }
}
