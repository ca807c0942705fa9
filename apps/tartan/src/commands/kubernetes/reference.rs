//! Tests that `docs/reference/objects.md` mentions every key of every object, at any depth. The keys come from the CRDs, which
//! [`schemas`](super::schemas) compares with the Rust types.

use std::collections::BTreeSet;
use std::fmt::Debug;

use serde_json::Value;
use tartan_docs::{assert_generated, documented_fields, in_camel_case, key_table, pages};
use tartan_objects::istio::{AuthorizationSpec, Operation, Source};

use super::schemas::schemas;

/// Top-level keys that every object has, and that therefore need no documentation.
const PARTS: [&str; 2] = ["spec", "status"];

/// Returns the headings of the sections that describe a kind.
fn sections_for_kind(kind: &str) -> Vec<&str> {
    const AGENTS: &str = "Objects that agents write";
    const CALICO: &str = "Policies of Calico";
    match kind {
        "ClusterNetwork" => vec![kind, AGENTS],
        "NodeState" | "NodeEndpoints" | "AddressBlock" => vec![AGENTS],
        "BGPConfiguration" => vec![kind, "BGPPeer"],
        "NetworkPolicy" | "GlobalNetworkPolicy" | "StagedNetworkPolicy" | "StagedGlobalNetworkPolicy" => {
            vec![CALICO, "Staged policies"]
        }
        "StagedKubernetesNetworkPolicy" => vec!["NetworkPolicy", "Staged policies"],
        "Profile" => vec![kind, CALICO],
        "ClusterNetworkPolicy" => vec![kind, "NetworkPolicy"],
        "AdminNetworkPolicy" | "BaselineAdminNetworkPolicy" => {
            vec!["AdminNetworkPolicy and BaselineAdminNetworkPolicy", "ClusterNetworkPolicy", "NetworkPolicy"]
        }
        "NetworkSet" | "GlobalNetworkSet" => vec!["NetworkSet and GlobalNetworkSet"],
        "FelixConfiguration" | "KubeControllersConfiguration" => {
            vec!["FelixConfiguration and KubeControllersConfiguration"]
        }
        _ => vec![kind],
    }
}

/// Returns the `keys` that do not appear in backticks in the reference sections for `kind`.
fn missing(kind: &str, keys: BTreeSet<String>) -> Vec<String> {
    let (_, page) = pages().into_iter().find(|(path, _)| path == "docs/reference/objects.md").unwrap();
    let headings = sections_for_kind(kind);
    let is_about = |section: &&str| headings.contains(&section.lines().next().unwrap_or_default());
    let code = page.split("\n## ").filter(is_about).flat_map(|section| section.split('`').skip(1).step_by(2));
    let words: BTreeSet<&str> = code.flat_map(|code| code.split(|c: char| !c.is_alphanumeric())).collect();
    let missing =
        keys.into_iter().filter(|key| !PARTS.contains(&key.as_str()) && !words.contains(key.as_str()));
    missing.map(|key| format!("{kind}: {key}")).collect()
}

fn all_keys(schema: &Value) -> BTreeSet<String> {
    let properties = schema["properties"].as_object().into_iter().flatten();
    let below = properties.flat_map(|(key, part)| all_keys(part).into_iter().chain([key.clone()]));
    below.chain(schema.get("items").into_iter().flat_map(all_keys)).collect()
}

/// Returns the keys of a type, derived from its field names. Used for types that accept unknown keys, whose parse errors do not
/// list the known ones.
fn keys_of<T: Default + Debug>() -> Vec<String> {
    let text = format!("{:?}", T::default());
    let fields = text.split(' ').filter_map(|word| word.strip_suffix(':')).filter(|field| *field != "others");
    fields.map(in_camel_case).collect()
}

#[test]
fn the_tables_of_a_network_are_generated() {
    let tables = [
        ("key of `spec`", "core/objects/src/network.rs", "Spec"),
        ("key of a pool", "core/model/src/pool.rs", "Written"),
        ("key of `spec.vxlan`", "core/objects/src/network.rs", "Vxlan"),
        ("key of `spec.bgp`", "core/objects/src/bgp.rs", "Bgp"),
        ("key of a peer in `spec.bgp.peers`", "core/objects/src/bgp.rs", "BgpRouter"),
    ];
    let tables = tables.map(|(heading, path, name)| key_table(heading, &documented_fields(path, name)));
    assert_generated("docs/reference/objects.md", "the types of a ClusterNetwork", &tables.join("\n"));
}

#[test]
fn every_defined_key_is_in_the_reference() {
    let of_kind =
        |(name, schema): (&String, &Value)| missing(name.rsplit('/').next().unwrap(), all_keys(schema));
    assert_eq!(schemas().iter().flat_map(of_kind).collect::<Vec<_>>(), Vec::<String>::new());
    assert!(all_keys(&schemas()["tartan.dev/ClusterNetwork"]).contains("maxPrefixes"));
    assert_eq!(missing("Tier", ["order", "pools"].map(String::from).into()), ["Tier: pools"]);
}

/// Tartan has no CRD for AuthorizationPolicy, because Istio installs it. The keys therefore come from the Rust types.
#[test]
fn every_key_of_istios_policies_that_is_read_is_in_the_reference() {
    let keys = [keys_of::<AuthorizationSpec>(), keys_of::<Source>(), keys_of::<Operation>()].concat();
    assert!(keys.iter().any(|key| key == "notIpBlocks"), "{keys:?}");
    assert_eq!(missing("AuthorizationPolicy", keys.into_iter().collect()), Vec::<String>::new());
}
