//! The store entries that hold the settings of a ClusterNetwork which older agents would reject in the network itself.

use tartan_model::NetworkName;
use tartan_objects::network::{ClusterNetwork, SeparateSettings};
use tartan_store::EntryKey;

use crate::cluster::entry::encode;

/// Returns the keys of a network's entries.
pub(super) fn keys(network: &NetworkName) -> [String; 2] {
    [EntryKey::EgressToNode(network.clone()), EntryKey::Transport(network.clone())].map(|key| key.to_string())
}

/// Takes out of a network what agents of the generation `oldest` reject. Returns each key with its value, or `None` to delete it.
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

/// Puts the values of [`keys`] back into a network.
pub(super) fn restore(network: &mut ClusterNetwork, [egress_to_node, transport]: [Option<&[u8]>; 2]) {
    let settings = SeparateSettings {
        egress_to_node: egress_to_node.and_then(|value| serde_json::from_slice(value).ok()),
        transport: transport.and_then(|value| serde_json::from_slice(value).ok()),
    };
    settings.put_into(&mut network.spec);
}
