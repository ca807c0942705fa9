//! Checks the cost of updates with many policies and endpoints. `cargo xtask bench` measures larger sizes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_oracle::large_cluster::{endpoint, filled_engine};
use tartan_policy::Rulebook;

#[test]
fn adding_an_endpoint_is_fast_with_thousands_of_selectors() {
    let mut engine = filled_engine(1000, 5000);
    let mut times = Vec::new();
    for number in 1000..1100 {
        let start = Instant::now();
        engine.set_endpoint(&number, Some(endpoint(number, false)));
        times.push(start.elapsed());
    }
    // Unlike the mean, the median leaves out the time in which other processes had the processor.
    times.sort_unstable();
    let each = times[times.len() / 2];
    // Testing all 5,000 selectors would take several milliseconds.
    assert!(each < Duration::from_millis(1), "{each:?}");
}

fn put(book: &mut Rulebook<u32>, kind: PolicyObjectKind, name: &str, labels: &Value, spec: &Value) {
    let (version, metadata) = (kind.api_version(), json!({"name": name, "labels": labels}));
    let object = json!({"apiVersion": version, "kind": kind.kind(), "metadata": metadata, "spec": spec});
    let object = PolicyObject::from_stored(kind, object.to_string().as_bytes()).unwrap();
    book.put(kind, &object.name(), Some(Arc::new(object)));
}

/// Uses 1,000 policies in 20 tiers, and 200 network sets with 1,000 ranges each. Each tier refers to 10 of the sets,
/// and every policy has one rule and selects all pods.
#[test]
fn adding_a_range_changes_only_one_address_set() {
    let set = |book: &mut Rulebook<u32>, number: u32, ranges: u32| {
        let nets: Vec<String> =
            (0..ranges).map(|at| format!("{}.{}.{}.0/25", 20 + number, at / 250, at % 250)).collect();
        let labels = json!({"set": format!("s{number}")});
        put(book, PolicyObjectKind::GlobalNetworkSet, &format!("s{number}"), &labels, &json!({"nets": nets}));
    };
    let mut book = Rulebook::default();
    for number in 0..200 {
        set(&mut book, number, 1000);
    }
    for number in 0..1000 {
        let rule = json!({"action": "Allow", "source": {"selector": format!("set == 's{}'", number % 200)}});
        let spec = json!({"tier": format!("t{}", number % 20), "types": ["Ingress"], "ingress": [rule]});
        put(&mut book, PolicyObjectKind::GlobalNetworkPolicy, &format!("p{number}"), &json!({}), &spec);
    }
    for number in 0..20 {
        let spec = json!({"order": number, "defaultAction": "Pass"});
        put(&mut book, PolicyObjectKind::Tier, &format!("t{number}"), &json!({}), &spec);
    }
    book.settle();
    for number in 0..1000 {
        book.set_endpoint(&number, Some(endpoint(number, number % 10 == 0)));
    }
    set(&mut book, 7, 1001);
    let changes = book.settle();
    assert_eq!(changes.address_sets.len(), 1);
    assert!(changes.peer_sets.is_empty() && changes.identities.is_empty());
}
