//! Keeps a node's name when its host is renamed. Labels, HostEndpoints and other objects refer to the node by name.

use std::collections::BTreeMap;
use std::fs;

use anyhow::Context;
use tartan_model::NodeName;
use tracing::info;

use crate::config::{Config, StoreUrl};

pub(crate) const FILE: &str = "name.json";

/// The name with which the node has joined each store. A host may get its final name between its installation and its join, and a
/// join that fails returns to the previous store.
type KeptNames = BTreeMap<String, NodeName>;

/// Returns the name with which this node has joined its store, if the host has been renamed since.
pub(crate) fn before_renaming(config: &Config) -> Option<NodeName> {
    let name = read(config).remove(&store(config))?;
    if !config.is_named_by_host || name == config.node_name {
        return None;
    }
    info!(
        "this node keeps its name {name}, although its host is now {}; to rename it, set node_name",
        config.node_name
    );
    Some(name)
}

/// Records the name under which the node runs.
pub(crate) fn keep(config: &Config, name: &NodeName) -> anyhow::Result<()> {
    let mut names = read(config);
    if names.insert(store(config), name.clone()).as_ref() == Some(name) {
        return Ok(());
    }
    let path = config.state_dir.join(FILE);
    tartan_files::replace(&path, &serde_json::to_vec(&names)?, 0o644)
        .with_context(|| format!("cannot save the node's name in {}", path.display()))
}

/// Lets the node take its host's name when it next joins a cluster.
pub(crate) fn forget(config: &Config) {
    // The file is missing if it could not be written.
    let _ = fs::remove_file(config.state_dir.join(FILE));
}

fn store(config: &Config) -> String {
    StoreUrl::without_servers(&config.store.to_string())
}

fn read(config: &Config) -> KeptNames {
    serde_json::from_slice(&fs::read(config.state_dir.join(FILE)).unwrap_or_default()).unwrap_or_default()
}
