//! The ClusterNetwork settings that are stored under separate keys, because the oldest agents that can use the store
//! would reject them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tartan_model::{Authentication, Cidr, Encryption, Feature, Path};

use super::{EgressToNode, FastPath, MissingPolicyTypes, Network, NodeSourceAddress, Spec};

/// The settings that were taken out of a ClusterNetwork. Each field has its own key in the store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SeparateSettings {
    pub egress_to_node: Option<EgressToNode>,
    /// All separately stored settings except `egressToNode`.
    pub transport: Option<ExtendedSettings>,
}

/// Defines [`ExtendedSettings`] from the table of settings that release 0.1.0 lacks.
macro_rules! newer_settings {
    ($($field:ident: $type:ty = Feature::$feature:ident,)*) => {
        /// Separately stored settings. Agents ignore the keys that they do not know.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub struct ExtendedSettings {
            /// The complete `spec.paths`, if it has `wireguard`. Agents that lack this path could not parse it in `paths`.
            #[serde(skip_serializing_if = "Option::is_none")]
            pub paths_with_wireguard: Option<Vec<Path>>,
            /// `spec.paths` without `wireguard`, if a path uses the sleeve (the userspace UDP tunnel).
            #[serde(skip_serializing_if = "Option::is_none")]
            pub paths: Option<Vec<Path>>,
            /// `spec.encryption`, unless it is off.
            #[serde(skip_serializing_if = "Option::is_none")]
            pub encryption: Option<Encryption>,
            $(
                #[doc = concat!("[`Spec::", stringify!($field), "`].")]
                #[serde(skip_serializing_if = "Option::is_none")]
                pub $field: Option<$type>,
            )*
        }

        impl SeparateSettings {
            /// Takes the settings out of `spec` that agents of the generation `oldest` would reject.
            pub fn take_from(spec: &mut Spec, oldest: u32) -> SeparateSettings {
                // The pattern is exhaustive, so a new key of `Spec` does not compile until it has a row in the table.
                let Spec {
                    preset: _, pools: _, fabric: _, attachment: _, vxlan: _, bgp: _, masquerade: _, masquerade_exempt: _,
                    mtu: _, policy: _, paths, encryption, egress_to_node, $($field,)*
                } = spec;
                let lacks = |feature: Feature| !feature.is_in(oldest);
                let paths_with_wireguard = paths.take_if(|all| all.contains(&Path::WireGuard) && lacks(Feature::WireGuard));
                *paths = paths.take().or_else(|| paths_with_wireguard.as_deref().map(without_wireguard));
                let transport = ExtendedSettings {
                    paths_with_wireguard,
                    paths: paths.take_if(|all| all.iter().any(|path| path.properties().feature.is_some_and(&lacks))),
                    encryption: encryption.take_if(|it| lacks(Feature::Encryption) && *it != Encryption::Off),
                    $($field: $field.take_if(|_| lacks(Feature::$feature)),)*
                };
                *paths = paths.take().or_else(|| transport.kernel_paths());
                SeparateSettings {
                    egress_to_node: egress_to_node.take_if(|_| lacks(Feature::EgressToNode)),
                    transport: (transport != ExtendedSettings::default()).then_some(transport),
                }
            }

            /// Restores the settings to the `spec` that they were taken from.
            pub fn put_into(self, spec: &mut Spec) {
                spec.egress_to_node = self.egress_to_node.or(spec.egress_to_node);
                let Some(transport) = self.transport else { return };
                if transport.kernel_paths() == spec.paths {
                    spec.paths.clone_from(&transport.paths);
                }
                spec.paths = spec.paths.take().map(|paths| transport.with_wireguard(paths));
                spec.encryption = transport.encryption.or(spec.encryption);
                $(spec.$field = transport.$field.or(spec.$field.take());)*
            }
        }

        impl ExtendedSettings {
            /// Applies these settings to the network. Keeps the network's paths if an agent of release 0.1.0 has
            /// changed them since the settings were stored.
            #[must_use]
            pub fn complete(&self, network: Network) -> Network {
                let paths = self.paths.clone().filter(|_| self.kernel_paths().is_none_or(|it| it == network.paths));
                Network {
                    paths: self.with_wireguard(paths.unwrap_or(network.paths)),
                    encryption: self.encryption.unwrap_or(network.encryption),
                    $($field: self.$field.clone().map_or(network.$field, Into::into),)*
                    ..network
                }
            }
        }
    };
}

newer_settings! {
    service_mesh: bool = Feature::ServiceMesh,
    fast_path: FastPath = Feature::FastPath,
    flow_log: bool = Feature::FlowLog,
    node_source_address: NodeSourceAddress = Feature::NodeSourceAddress,
    services: bool = Feature::Services,
    service_ranges: Vec<Cidr> = Feature::Services,
    trusted_resolvers: Vec<IpAddr> = Feature::DnsNames,
    lookup_grace_seconds: u32 = Feature::DnsNames,
    authentication: Authentication = Feature::NodeKeys,
    wireguard_fallback: bool = Feature::WireGuard,
    missing_policy_types: MissingPolicyTypes = Feature::MissingPolicyTypes,
    lookup_renewal: bool = Feature::LookupRenewal,
    announce_on_all_interfaces: bool = Feature::ExtendedLoadBalancers,
    docker_user_rules: bool = Feature::DockerUserRules,
    ignore_pod_cidrs: bool = Feature::IgnorePodCidrs,
}

/// Returns the paths for agents that lack WireGuard. With encryption, every agent can use the sleeve.
fn without_wireguard(paths: &[Path]) -> Vec<Path> {
    let others: Vec<Path> = paths.iter().copied().filter(|path| *path != Path::WireGuard).collect();
    if others.is_empty() { vec![Path::Sleeve] } else { others }
}

impl ExtendedSettings {
    /// Puts `wireguard` back into a network's paths, unless an older agent has changed them.
    fn with_wireguard(&self, paths: Vec<Path>) -> Vec<Path> {
        self.paths_with_wireguard.clone().filter(|all| without_wireguard(all) == paths).unwrap_or(paths)
    }

    /// Returns the paths that do not use the sleeve, or `None` if there are none.
    fn kernel_paths(&self) -> Option<Vec<Path>> {
        let paths = self.paths.iter().flatten().copied().filter(|path| path.properties().feature.is_none());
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
    fn settings_that_release_0_1_0_rejects_are_taken_out_and_put_back() {
        let sleeve = json!(["vxlan", "sleeve"]);
        for (written, rest) in [
            (json!({"paths": sleeve, "encryption": "required"}), json!({"paths": ["vxlan"]})),
            (json!({"paths": ["vxlan", "relay"]}), json!({"paths": ["vxlan"]})),
            (json!({"paths": ["sleeve"]}), json!({})),
            (json!({"paths": ["wireguard"], "authentication": "nodeKeys"}), json!({})),
            (json!({"paths": ["vxlan", "wireguard"]}), json!({"paths": ["vxlan"]})),
            (json!({"paths": ["wireguard", "vxlan", "relay"]}), json!({"paths": ["vxlan"]})),
            (json!({"encryption": "preferred", "egressToNode": "allow"}), json!({})),
            (json!({"policy": true, "serviceMesh": true}), json!({"policy": true})),
            (json!({"serviceMesh": false}), json!({})),
            (json!({"fastPath": "auto", "flowLog": true}), json!({})),
        ] {
            let mut network = spec(written.clone());
            let separate = SeparateSettings::take_from(&mut network, 0);
            assert_eq!(network, spec(rest));
            let for_older_agents = separate.transport.iter().flat_map(|it| it.paths.iter().flatten());
            assert!(!for_older_agents.copied().any(|path| path == Path::WireGuard));
            separate.put_into(&mut network);
            assert_eq!(network, spec(written));
        }
        let mut network = spec(json!({"paths": sleeve}));
        let separate = SeparateSettings::take_from(&mut network, 0);
        network.paths = Some(vec![Path::Direct]);
        separate.put_into(&mut network);
        assert_eq!(network.paths, Some(vec![Path::Direct]), "a 0.1.0 agent has changed the paths");
        let usual = json!({"paths": ["direct", "vxlan"], "encryption": "off"});
        let mut network = spec(usual.clone());
        assert_eq!(SeparateSettings::take_from(&mut network, 0), SeparateSettings::default());
        assert_eq!(network, spec(usual));
    }

    #[test]
    fn a_mesh_keeps_only_the_settings_that_its_first_release_reads() {
        let old = json!({"paths": ["sleeve"], "encryption": "required", "egressToNode": "policy", "serviceMesh": true});
        let new = json!({"fastPath": "auto", "flowLog": true, "nodeSourceAddress": "uplink"});
        let mut all = old.as_object().unwrap().clone();
        all.extend(new.as_object().unwrap().clone());
        let mut network = spec(all.clone().into());
        let separate = SeparateSettings::take_from(&mut network, Feature::Mesh.generation());
        assert_eq!((&network, json!(separate.transport)), (&spec(old), new));
        separate.put_into(&mut network);
        assert_eq!(network, spec(all.into()));
    }
}
