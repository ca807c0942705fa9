//! The settings of a ClusterNetwork that are stored under a separate key, because release 0.1.0 would reject them.

use serde::{Deserialize, Serialize};
use tartan_model::{Encryption, Path};

use super::{FastPath, Network, NodeSourceAddress, Spec};

/// What release 0.1.0 would refuse in a ClusterNetwork. Where agents of that release may read the network, this is kept beside it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transport {
    /// All of `spec.paths`, if one of them is by the agents themselves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paths: Option<Vec<Path>>,
    /// `spec.encryption`, if it is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// `spec.serviceMesh`.
    #[serde(default, rename = "serviceMesh", skip_serializing_if = "Option::is_none")]
    pub service_mesh: Option<bool>,
    /// `spec.fastPath`.
    #[serde(default, rename = "fastPath", skip_serializing_if = "Option::is_none")]
    pub fast_path: Option<FastPath>,
    /// `spec.flowLog`.
    #[serde(default, rename = "flowLog", skip_serializing_if = "Option::is_none")]
    pub flow_log: Option<bool>,
    /// `spec.nodeSourceAddress`.
    #[serde(default, rename = "nodeSourceAddress", skip_serializing_if = "Option::is_none")]
    pub node_source_address: Option<NodeSourceAddress>,
}

impl Transport {
    /// Takes it out of a network; None if there is nothing of it. The other paths stay, or the preset's if there are none.
    pub fn take_from(spec: &mut Spec) -> Option<Transport> {
        let paths = spec.paths.take_if(|paths| paths.iter().any(|path| path.is_by_agents()));
        let encryption = spec.encryption.take_if(|encryption| *encryption != Encryption::Off);
        let transport = Transport {
            paths,
            encryption,
            service_mesh: spec.service_mesh.take(),
            fast_path: spec.fast_path.take(),
            flow_log: spec.flow_log.take(),
            node_source_address: spec.node_source_address.take(),
        };
        spec.paths = spec.paths.take().or_else(|| transport.other_paths());
        (transport != Transport::default()).then_some(transport)
    }

    /// Puts it back into the network that it was taken out of.
    pub fn put_into(self, spec: &mut Spec) {
        if self.other_paths() == spec.paths {
            spec.paths = self.paths;
        }
        spec.encryption = self.encryption.or(spec.encryption);
        spec.service_mesh = self.service_mesh.or(spec.service_mesh);
        spec.fast_path = self.fast_path.or(spec.fast_path);
        spec.flow_log = self.flow_log.or(spec.flow_log);
        spec.node_source_address = self.node_source_address.or(spec.node_source_address);
    }

    /// The network with what was taken out of it. An agent of release 0.1.0 may have changed its paths since: then those hold.
    #[must_use]
    pub fn complete(&self, network: Network) -> Network {
        let paths = self.paths.clone().filter(|_| self.other_paths().is_none_or(|it| it == network.paths));
        Network {
            paths: paths.unwrap_or(network.paths),
            encryption: self.encryption.unwrap_or(network.encryption),
            service_mesh: self.service_mesh.unwrap_or(network.service_mesh),
            fast_path: self.fast_path.unwrap_or(network.fast_path),
            flow_log: self.flow_log.unwrap_or(network.flow_log),
            node_source_address: self.node_source_address.unwrap_or(network.node_source_address),
            ..network
        }
    }

    /// The paths that are not by the agents themselves; None if there are none.
    fn other_paths(&self) -> Option<Vec<Path>> {
        let paths = self.paths.iter().flatten().copied().filter(|path| !path.is_by_agents());
        Some(paths.collect::<Vec<_>>()).filter(|paths| !paths.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec(text: serde_json::Value) -> Spec {
        serde_json::from_value(text).unwrap()
    }

    #[test]
    fn what_release_0_1_0_would_refuse_is_taken_out_and_put_back() {
        let sleeve = json!(["vxlan", "sleeve"]);
        for (written, rest) in [
            (json!({"paths": sleeve, "encryption": "required"}), json!({"paths": ["vxlan"]})),
            (json!({"paths": ["vxlan", "relay"]}), json!({"paths": ["vxlan"]})),
            (json!({"paths": ["sleeve"]}), json!({})),
            (json!({"encryption": "preferred"}), json!({})),
            (json!({"policy": true, "serviceMesh": true}), json!({"policy": true})),
            (json!({"serviceMesh": false}), json!({})),
            (json!({"fastPath": "auto", "flowLog": true}), json!({})),
        ] {
            let mut network = spec(written.clone());
            let transport = Transport::take_from(&mut network).unwrap();
            assert_eq!(network, spec(rest));
            transport.put_into(&mut network);
            assert_eq!(network, spec(written));
        }
        let mut network = spec(json!({"paths": sleeve}));
        let transport = Transport::take_from(&mut network).unwrap();
        network.paths = Some(vec![Path::Direct]);
        transport.put_into(&mut network);
        assert_eq!(network.paths, Some(vec![Path::Direct]), "an agent of that release has changed them");
        let usual = json!({"paths": ["direct", "vxlan"], "encryption": "off"});
        let mut network = spec(usual.clone());
        assert_eq!(Transport::take_from(&mut network), None);
        assert_eq!(network, spec(usual));
    }
}
