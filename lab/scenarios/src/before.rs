//! Snapshots of the node state that CNI ADD and DEL change, for comparing before and after.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use tartan_store::{Sqlite, Store};

use crate::{Lab, holds_within, wait_until};

/// Returns the addresses in a CNI result.
pub fn addresses(result: &Value) -> Vec<String> {
    let ips = result["ips"].as_array().expect("ips");
    ips.iter().map(|ip| ip["address"].as_str().expect("text").to_string()).collect()
}

/// Returns a snapshot of everything that CNI ADD and DEL change on node `n1`. The node's agent must be running.
pub fn state(lab: &Lab) -> String {
    let kernel =
        ["-o link", "-o address", "-4 route", "-6 route", "neighbor show nud permanent"].map(|what| {
            let args: Vec<&str> = ["ip"].into_iter().chain(what.split(' ')).collect();
            let text = lab.on_node("n1", &args);
            // Sort neighbors: the kernel lists them in hash table order, which changes as the table shared by all namespaces
            // grows.
            let mut lines: Vec<&str> = text.lines().collect();
            if what.starts_with("neighbor") {
                lines.sort_unstable();
            }
            lines.join("\n") + "\n"
        });
    let fdb = lab.on_node("n1", &["bridge", "fdb", "show"]);
    // Skip the multicast groups that a device has joined: they are not forwarding entries.
    let is_group = |line: &str| line.starts_with("33:33:") || line.starts_with("01:00:5e:");
    let ours = |line: &&str| (line.contains(" dev tart") || line.contains(" dev tt")) && !is_group(line);
    let fdb: BTreeSet<&str> = fdb.lines().filter(ours).collect();
    // A new IPv6 address is `tentative` until duplicate address detection finishes, so ignore that flag.
    let kernel = kernel.join("\n").replace(" tentative", "");
    // The nftables rules refer to pods by their interface names, so collect only those.
    let rules = lab.on_node("n1", &["nft", "list", "ruleset"]);
    let is_pod = |word: &&str| word.starts_with("\"tt") && word.len() == 16;
    let rules: BTreeSet<&str> = rules.split([' ', ',', '\n', '\t']).filter(is_pod).collect();
    format!("{kernel}\n{fdb:#?}\n{rules:#?}\n{}", lab.ask("n1", &["endpoints"]))
}

/// Waits until the cluster store has the same endpoints as the local records of `n1`, and returns their keys.
pub fn kept_endpoints(lab: &Lab) -> Vec<String> {
    let keys = |file: std::path::PathBuf| -> Vec<String> {
        assert!(file.is_file(), "no {}", file.display());
        let entries = Sqlite::open(&file).expect("the store").list("endpoint/").expect("its entries").entries;
        entries.into_iter().map(|entry| entry.key).collect()
    };
    let recorded = keys(lab.file("n1", "state/records.db"));
    let own = format!("endpoint/{}/", lab.status("n1")["id"].as_str().expect("an id"));
    wait_until("the store has the same pods as the records", Duration::from_secs(15), || {
        let published = keys(lab.file("store", "tartan.db"));
        let published = published.iter().filter_map(|key| key.strip_prefix(&own));
        published.eq(recorded.iter().filter_map(|key| key.strip_prefix("endpoint/")))
    });
    recorded
}

/// Waits until `n1`, which had no pods in the snapshot `before`, matches that snapshot and has no recorded endpoints.
#[track_caller]
pub fn assert_nothing_left(lab: &Lab, before: &str) {
    assert_state_restored(lab, before);
    assert_eq!(kept_endpoints(lab), Vec::<String>::new());
}

/// Waits until the state of `n1` matches the snapshot `before`. Panics on timeout.
#[track_caller]
pub fn assert_state_restored(lab: &Lab, before: &str) {
    let is_back = holds_within(Duration::from_secs(5), || state(lab) == before);
    assert!(is_back, "left:\n{}\nbefore:\n{before}", state(lab));
}
