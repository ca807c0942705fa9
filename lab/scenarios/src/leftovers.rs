//! Counts the per-pod state on a node, to detect leaks.

use tartan_store::{Sqlite, Store};

use crate::Lab;

/// Returns the numbers of pod links, routes, FDB entries, endpoints and local records on a node, and of endpoint entries in the
/// cluster store.
#[track_caller]
pub fn left_of_pods(lab: &Lab, node: &str) -> [usize; 6] {
    let count = |command: &[&str], word: &str| {
        lab.on_node(node, command).lines().filter(|line| line.contains(word)).count()
    };
    let endpoints = lab.ask(node, &["endpoints"]).as_array().map_or(0, Vec::len);
    let [records, entries] =
        [lab.file(node, "state/records.db"), lab.file("store", "tartan.db")].map(|file| {
            assert!(file.is_file(), "no {}", file.display());
            let store = Sqlite::open(&file).expect("the store");
            store.list("endpoint/").expect("its entries").entries.len()
        });
    [
        count(&["ip", "-o", "link"], ": tt"),
        count(&["ip", "route"], " dev tt"),
        count(&["bridge", "fdb", "show"], " dev tt"),
        endpoints,
        records,
        entries,
    ]
}
