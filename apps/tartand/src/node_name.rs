//! Keeps a node's name when its host is renamed. Labels, HostEndpoints and other objects refer to the node by name.

use std::fs;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use tartan_model::NodeName;
use tracing::info;

use crate::config::Config;

pub(crate) const FILE: &str = "name.json";

/// The host name with which the node has joined a store. An image may have been built under another name than its copies.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct KeptName {
    name: NodeName,
    store: String,
}

/// Returns the configured name, or else the host name with which this node has joined its store.
pub(crate) fn find(config: &Config) -> NodeName {
    let kept = read(config).filter(|kept| config.is_named_by_host && kept.store == config.store.to_string());
    let Some(KeptName { name, .. }) = kept.filter(|kept| kept.name != config.node_name) else {
        return config.node_name.clone();
    };
    info!(
        "this node keeps its name {name}, although its host is now {}; to rename it, set node_name",
        config.node_name
    );
    name
}

/// Records the name under which the node runs.
pub(crate) fn keep(config: &Config, name: &NodeName) -> anyhow::Result<()> {
    let kept = KeptName { name: name.clone(), store: config.store.to_string() };
    if read(config).as_ref() == Some(&kept) {
        return Ok(());
    }
    let path = config.state_dir.join(FILE);
    tartan_files::replace(&path, &serde_json::to_vec(&kept)?, 0o644)
        .with_context(|| format!("cannot save the node's name in {}", path.display()))
}

fn read(config: &Config) -> Option<KeptName> {
    serde_json::from_slice(&fs::read(config.state_dir.join(FILE)).ok()?).ok()
}
