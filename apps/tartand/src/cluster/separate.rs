//! Reads a ClusterNetwork from SQLite, etcd or a mesh. Releases up to 0.4.0 split it over three entries.

use serde::de::DeserializeOwned;
use tartan_model::NetworkName;
use tartan_objects::network::{SeparateSettings, StoreKind};
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use tartan_store::EntryKey;

/// Returns the keys of the entries that may hold a network's separate settings.
pub(super) fn keys(network: &NetworkName) -> [String; 2] {
    [EntryKey::EgressToNode(network.clone()), EntryKey::Transport(network.clone())].map(|key| key.to_string())
}

/// The values of one network's entries.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct NetworkEntries {
    pub(super) network: Option<Vec<u8>>,
    pub(super) egress_to_node: Option<Vec<u8>>,
    pub(super) transport: Option<Vec<u8>>,
}

impl NetworkEntries {
    /// Fetches the entries with `get`, which returns the value of a key.
    pub(super) fn read<E>(
        name: &NetworkName,
        get: impl Fn(&str) -> Result<Option<Vec<u8>>, E>,
    ) -> Result<NetworkEntries, E> {
        let [egress_to_node, transport] = keys(name);
        // A concurrent write stores the whole network before it deletes the other entries. In this order, no setting is missed.
        let egress_to_node = get(&egress_to_node)?;
        let transport = get(&transport)?;
        let network = get(&ObjectKey::network(name).to_string())?;
        Ok(NetworkEntries { network, egress_to_node, transport })
    }

    /// Returns the whole network, or `None` if it does not exist. Fails if any entry cannot be parsed, because the network
    /// would otherwise lose settings such as its encryption.
    pub(super) fn whole(&self) -> Result<Option<Object>, String> {
        let Some(value) = &self.network else { return Ok(None) };
        let mut object =
            Object::from_stored(ObjectKind::ClusterNetwork, value).map_err(|error| error.to_string())?;
        if let Object::ClusterNetwork(network) = &mut object {
            let egress_to_node = parse(self.egress_to_node.as_deref())?;
            let transport = parse(self.transport.as_deref())?;
            SeparateSettings { egress_to_node, transport }.put_into(&mut network.spec);
            network.spec.adjust_stored(StoreKind::KeyValue);
        }
        Ok(Some(object))
    }
}

/// Parses the value of an object's entry, or returns `None` if it is invalid. A network is read with all its entries.
pub(super) fn read_object<E>(
    kind: ObjectKind,
    value: &[u8],
    get: impl Fn(&str) -> Result<Option<Vec<u8>>, E>,
) -> Result<Option<Object>, E> {
    match Object::from_stored(kind, value) {
        Ok(Object::ClusterNetwork(network)) => {
            Ok(NetworkEntries::read(&network.metadata.name, get)?.whole().ok().flatten())
        }
        other => Ok(other.ok()),
    }
}

fn parse<T: DeserializeOwned>(value: Option<&[u8]>) -> Result<Option<T>, String> {
    value
        .map(serde_json::from_slice)
        .transpose()
        .map_err(|error| format!("its separately stored settings: {error}"))
}
