//! The network configuration by which container runtimes call the plugin.

use std::path::Path;

use serde_json::{Map, Value, json};

use crate::rpc::SOCKET;

/// Its name in the runtimes' folder: those of Kubernetes take the first one.
pub const FILE: &str = "10-tartan.conflist";
/// The name of the plugin's program.
pub const PLUGIN: &str = "tartan-cni";
/// The plugin that containerd calls for every pod, to set `lo` up. Under this name, [`PLUGIN`] does that.
pub const LOOPBACK: &str = "loopback";
/// Text that the plugin's program contains in every release, so that a copy can be told from another vendor's `loopback`.
pub const SIGNATURE: &str = "Tartan's CNI plugin, serving as loopback";

/// The configuration that attaches containers to a ClusterNetwork, by the agent with this socket. That serves ports of the node
/// and limits of bandwidth, too. Runtimes choose the latest version that they know.
pub fn text(network: &str, socket: &Path) -> String {
    format!("{:#}\n", list(entry(network, socket)))
}

/// Returns Tartan's entry in the list of plugins.
pub fn entry(network: &str, socket: &Path) -> Map<String, Value> {
    let mut plugin = Map::new();
    plugin.insert("type".into(), PLUGIN.into());
    plugin.insert("network".into(), network.into());
    if socket != Path::new(SOCKET) {
        plugin.insert("socket".into(), socket.display().to_string().into());
    }
    plugin.insert("capabilities".into(), json!({"portMappings": true, "bandwidth": true}));
    plugin
}

/// Returns a configuration with only this entry.
pub fn list(entry: Map<String, Value>) -> Value {
    let versions = ["1.0.0", "1.1.0"];
    json!({"cniVersion": "1.0.0", "cniVersions": versions, "name": "tartan", "plugins": [entry]})
}

/// Returns true if runtimes read a file with this name as a network configuration.
pub fn is_config(name: &str) -> bool {
    [".conf", ".conflist", ".json"].iter().any(|end| name.ends_with(end))
}

/// Returns true if this program is a copy of the plugin.
pub fn is_plugin(program: &[u8]) -> bool {
    program.windows(SIGNATURE.len()).any(|window| window == SIGNATURE.as_bytes())
}
