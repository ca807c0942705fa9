//! The ClusterNetwork settings that releases up to 0.4.0 store in entries of their own.

use std::net::IpAddr;

use serde::Deserialize;
use tartan_model::{Authentication, Cidr, Encryption, Path};

use super::{EgressToNode, FastPath, MissingPolicyTypes, NodeSourceAddress, Spec};

/// The values of a network's entries `egress-to-node/NAME` and `transport/NAME`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SeparateSettings {
    pub egress_to_node: Option<EgressToNode>,
    pub transport: Option<TransportSettings>,
}

/// Defines [`TransportSettings`] from the keys that it shares with [`Spec`].
macro_rules! transport_settings {
    ($($field:ident: $type:ty,)*) => {
        /// The value of the entry `transport/NAME`.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub struct TransportSettings {
            /// The complete `spec.paths`, if it has `wireguard`.
            paths_with_wireguard: Option<Vec<Path>>,
            /// `spec.paths` without `wireguard`, if a path uses the sleeve. The network itself then has only the other paths.
            paths: Option<Vec<Path>>,
            $($field: Option<$type>,)*
        }

        impl SeparateSettings {
            /// Adds the settings to their network's `spec`. A key that the network has wins, because a node that recovers from
            /// a loss of data may have restored an outdated entry.
            pub fn put_into(self, spec: &mut Spec) {
                spec.egress_to_node = spec.egress_to_node.or(self.egress_to_node);
                let Some(transport) = self.transport else { return };
                spec.paths = transport.complete_paths(spec.paths.take());
                $(spec.$field = spec.$field.take().or(transport.$field);)*
            }
        }
    };
}

transport_settings! {
    encryption: Encryption,
    service_mesh: bool,
    fast_path: FastPath,
    flow_log: bool,
    node_source_address: NodeSourceAddress,
    services: bool,
    service_ranges: Vec<Cidr>,
    trusted_resolvers: Vec<IpAddr>,
    lookup_grace_seconds: u32,
    authentication: Authentication,
    wireguard_fallback: bool,
    missing_policy_types: MissingPolicyTypes,
    lookup_renewal: bool,
    announce_on_all_interfaces: bool,
    docker_user_rules: bool,
    ignore_pod_cidrs: bool,
}

impl TransportSettings {
    /// Returns a network's complete paths, given those in its own entry. Paths that were changed there since stay as they are.
    fn complete_paths(&self, mut paths: Option<Vec<Path>>) -> Option<Vec<Path>> {
        if paths == self.kernel_paths() {
            paths.clone_from(&self.paths);
        }
        match &self.paths_with_wireguard {
            Some(all) if paths == Some(without_wireguard(all)) => Some(all.clone()),
            _ => paths,
        }
    }

    /// Returns `direct` and `vxlan` among the paths, or `None` if there is neither.
    fn kernel_paths(&self) -> Option<Vec<Path>> {
        let mut paths = self.paths.clone()?;
        paths.retain(|path| matches!(path, Path::Direct | Path::Vxlan));
        if paths.is_empty() { None } else { Some(paths) }
    }
}

/// Returns the paths that are stored beside a list with `wireguard`. The sleeve stands in for an empty list.
fn without_wireguard(paths: &[Path]) -> Vec<Path> {
    let others: Vec<Path> = paths.iter().copied().filter(|path| *path != Path::WireGuard).collect();
    if others.is_empty() { vec![Path::Sleeve] } else { others }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn whole(own: Value, transport: Value) -> Value {
        let mut spec: Spec = serde_json::from_value(own).unwrap();
        let transport = Some(serde_json::from_value(transport).unwrap());
        SeparateSettings { egress_to_node: None, transport }.put_into(&mut spec);
        json!(spec)
    }

    #[test]
    fn split_paths_are_put_together() {
        for (own, paths, all) in [
            (json!(["vxlan"]), json!(["vxlan", "sleeve"]), Value::Null),
            (Value::Null, json!(["sleeve"]), Value::Null),
            (Value::Null, json!(["sleeve"]), json!(["wireguard"])),
            (json!(["vxlan"]), Value::Null, json!(["vxlan", "wireguard"])),
            (json!(["vxlan"]), json!(["vxlan", "relay"]), json!(["wireguard", "vxlan", "relay"])),
        ] {
            let transport = json!({"paths": paths, "pathsWithWireguard": all});
            let expected = if all.is_null() { paths } else { all };
            assert_eq!(whole(json!({"paths": own}), transport.clone())["paths"], expected);
            assert_eq!(whole(json!({"paths": ["direct"]}), transport)["paths"], json!(["direct"]));
        }
    }

    #[test]
    fn keys_of_the_network_win_over_a_separate_entry() {
        let outdated = json!({"encryption": "preferred", "flowLog": false});
        assert_eq!(
            whole(json!({"encryption": "required"}), outdated),
            json!({"encryption": "required", "flowLog": false})
        );
    }
}
