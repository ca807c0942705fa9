//! Stores a ClusterNetwork's newer settings in separate entries, because older agents reject a network that has them.

use tartan_model::NetworkName;
use tartan_objects::network::{ClusterNetwork, SeparateSettings};
use tartan_store::EntryKey;

use crate::cluster::entry::encode;

/// Returns the keys of the entries that hold a network's separate settings.
pub(super) fn keys(network: &NetworkName) -> [String; 2] {
    [EntryKey::EgressToNode(network.clone()), EntryKey::Transport(network.clone())].map(|key| key.to_string())
}

/// Removes from a network the settings that agents of schema generation `oldest` reject. Returns each store key with
/// its new value, or with `None` if the entry must be deleted.
pub(super) fn take(
    network: &mut ClusterNetwork,
    oldest: u32,
) -> impl Iterator<Item = (String, Option<Vec<u8>>)> + use<> {
    let SeparateSettings { egress_to_node, transport } =
        SeparateSettings::take_from(&mut network.spec, oldest);
    keys(&network.metadata.name)
        .into_iter()
        .zip([egress_to_node.as_ref().map(encode), transport.as_ref().map(encode)])
}

/// Merges the stored values of [`keys`] back into a network.
pub(super) fn restore(network: &mut ClusterNetwork, [egress_to_node, transport]: [Option<&[u8]>; 2]) {
    let settings = SeparateSettings {
        egress_to_node: egress_to_node.and_then(|value| serde_json::from_slice(value).ok()),
        transport: transport.and_then(|value| serde_json::from_slice(value).ok()),
    };
    settings.put_into(&mut network.spec);
}
