//! Benchmark data with Calico policies in many tiers, and a benchmark of changes to large network sets.

use std::net::Ipv4Addr;
use std::time::Instant;

use serde_json::{Value, json};
use tartan_dataplane::Row;
use tartan_dataplane::policy::PolicyRow;
use tartan_objects::object::{ObjectKind, PolicyObjectKind};
use tartan_scenarios::figures;

use crate::state::{State, kernel, time_until_table_changes};
use crate::times;

pub(crate) const TIERS: usize = 20;
const SETS: usize = 200;
/// Number of address ranges in each network set.
const RANGES: usize = 1_000;
/// Number of ranges that the benchmark adds, one at a time.
const ADDED: usize = 200;
/// First address of the ranges. It is in the shared address space (RFC 6598), which no pod uses.
const FIRST: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 0);

type Entry = (String, Option<Vec<u8>>);

pub(crate) fn described() -> String {
    format!("Calico policies in {TIERS} tiers, with {SETS} network sets of {RANGES} ranges")
}

/// Returns the store entries for the tiers, the network sets, and a policy that denies all ingress that no other policy allows.
pub(crate) fn entries() -> Vec<Entry> {
    let tier = |number: usize| {
        let spec = json!({"order": number, "defaultAction": "Pass"});
        entry(PolicyObjectKind::Tier, &format!("tier-{number}"), json!({}), spec)
    };
    let closed = entry(
        PolicyObjectKind::GlobalNetworkPolicy,
        "closed",
        json!({}),
        json!({"selector": "has(app)", "types": ["Ingress"]}),
    );
    (0..TIERS).map(tier).chain((0..SETS).map(|number| set(number, 0))).chain([closed]).collect()
}

/// Returns a policy that allows ingress to pods with the label `to` (such as `app=web`) from pods with the label `from`, and
/// from a network set.
pub(crate) fn policy(number: usize, to: &str, from: &str) -> Entry {
    let selector = |label: &str| {
        let (key, value) = label.split_once('=').unwrap();
        format!("{key} == '{value}'")
    };
    let list = format!("list == 'l{}'", number % SETS);
    let spec = json!({
        // Spread the policies that select the same pod over different tiers.
        "tier": format!("tier-{}", (number + number / 100) % TIERS),
        "selector": selector(to),
        "ingress": [
            {"action": "Allow", "source": {"selector": selector(from)}},
            {"action": "Allow", "source": {"selector": list}},
        ],
    });
    entry(PolicyObjectKind::GlobalNetworkPolicy, &format!("policy-{number}"), json!({}), spec)
}

/// Returns the tiers, the sets, and `count` policies across all tiers that select the label `to`. Only the last policy allows
/// the label `from`.
pub(crate) fn selecting(count: usize, to: &str, from: &str) -> Vec<Entry> {
    let of = |number: usize| {
        let other = format!("app=other-{number}");
        policy(number, to, if number + 1 == count { from } else { &other })
    };
    entries().into_iter().chain((0..count).map(of)).collect()
}

/// Returns network set `number` with `more` additional ranges. No two ranges are adjacent.
fn set(number: usize, more: usize) -> Entry {
    let own = (0..RANGES).map(|range| number * RANGES + range);
    let added = (0..more).map(|range| SETS * RANGES + range);
    let range = |place: usize| {
        let address = Ipv4Addr::from(u32::from(FIRST) + u32::try_from(place).unwrap() * 16);
        format!("{address}/29")
    };
    let nets: Vec<String> = own.chain(added).map(range).collect();
    let labels = json!({"list": format!("l{number}")});
    entry(PolicyObjectKind::GlobalNetworkSet, &format!("set-{number}"), labels, json!({"nets": nets}))
}

fn entry(kind: PolicyObjectKind, name: &str, labels: Value, spec: Value) -> Entry {
    let object = json!({
        "apiVersion": kind.api_version(),
        "kind": kind.kind(),
        "metadata": {"name": name, "labels": labels},
        "spec": spec,
    });
    (format!("{}{name}", ObjectKind::from(kind).prefix()), Some(object.to_string().into_bytes()))
}

/// Adds ranges to a network set one at a time, and measures the time from each store write until the kernel is updated.
pub(crate) fn growing(state: &State) {
    let mut kernel = kernel(state.lab());
    let ranges = |rows: Vec<Row>| -> usize {
        let sets = rows.into_iter().filter_map(|row| match row {
            Row::Policy(PolicyRow::AddressSet(set)) => Some(set.ranges.len()),
            _ => None,
        });
        sets.sum()
    };
    let before = ranges(kernel.read_policy().expect("to read"));
    let store = state.lab().open_store();
    let added = times(ADDED);
    let mut taken = Vec::new();
    for more in 1..=added {
        let written = [set(0, more)];
        kernel.poll_events();
        let start = Instant::now();
        store.write_all(&written).expect("to write");
        taken.push(time_until_table_changes(&mut kernel, start));
    }
    let now = ranges(kernel.read_policy().expect("to read"));
    assert_eq!(now - before, added, "ranges in the kernel");
    figures::spread("New range in a network set, from the store to the kernel", taken, &[(99, 20.0)]);
}
