//! The CNI network configuration that makes container runtimes call Tartan's plugin.

use std::path::Path;

use serde_json::{Map, Value, json};

use crate::rpc::SOCKET;

/// The file name in the CNI configuration directory. Kubernetes runtimes use the file whose name sorts first.
pub const FILE: &str = "10-tartan.conflist";
/// The name of the plugin's executable.
pub const PLUGIN: &str = "tartan-cni";
/// The plugin that containerd calls for every pod to bring `lo` up. [`PLUGIN`] does this when run under this name.
pub const LOOPBACK: &str = "loopback";
/// A string that every release of the plugin's executable contains. It distinguishes a copy of the plugin from another
/// vendor's `loopback`.
pub const SIGNATURE: &str = "Tartan's CNI plugin, serving as loopback";

/// Returns the text of a configuration that attaches containers to the ClusterNetwork `network`, through the agent at
/// `socket`. It also enables host ports and bandwidth limits. Runtimes choose the newest listed CNI version that they
/// support.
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

/// Returns a configuration whose only plugin is `entry`.
pub fn list(entry: Map<String, Value>) -> Value {
    let versions = ["1.0.0", "1.1.0"];
    json!({"cniVersion": "1.0.0", "cniVersions": versions, "name": "tartan", "plugins": [entry]})
}

/// Returns true if runtimes read a file with this name as a network configuration.
pub fn is_config(name: &str) -> bool {
    [".conf", ".conflist", ".json"].iter().any(|end| name.ends_with(end))
}

/// Returns true if the executable with these contents is a copy of Tartan's plugin.
pub fn is_plugin(program: &[u8]) -> bool {
    program.windows(SIGNATURE.len()).any(|window| window == SIGNATURE.as_bytes())
}
