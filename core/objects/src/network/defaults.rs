//! The values that a ClusterNetwork's absent keys stand for, and which of them are written to the store.

use tartan_model::{Authentication, Encryption};

use super::{
    ClusterNetwork, EgressToNode, FastPath, MissingPolicyTypes, NetworkError, NodeSourceAddress, Preset, Spec,
};

/// The kind of store that holds a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreKind {
    /// The Kubernetes API, where kube-proxy implements Services.
    Kubernetes,
    /// SQLite, etcd or a mesh.
    KeyValue,
}

/// The values of the keys that a new network records.
pub(super) struct Defaults {
    pub(super) egress_to_node: EgressToNode,
    pub(super) encryption: Encryption,
    pub(super) wireguard_fallback: bool,
    pub(super) lookup_renewal: bool,
    pub(super) fast_path: FastPath,
    pub(super) flow_log: bool,
    pub(super) services: bool,
    pub(super) node_source_address: NodeSourceAddress,
}

impl Defaults {
    pub(super) fn of(spec: &Spec, store: StoreKind) -> Defaults {
        let preset = spec.preset();
        Defaults {
            egress_to_node: EgressToNode::Policy,
            encryption: if preset == Preset::Weave { Encryption::Required } else { Encryption::Off },
            wireguard_fallback: spec.authentication == Some(Authentication::NodeKeys),
            lookup_renewal: true,
            fast_path: FastPath::Auto,
            flow_log: true,
            services: store == StoreKind::KeyValue,
            node_source_address: if preset == Preset::Calico {
                NodeSourceAddress::Uplink
            } else {
                NodeSourceAddress::Block
            },
        }
    }
}

impl ClusterNetwork {
    /// Completes a network that is about to be written. A key that the user has left out keeps its `stored` value, or else gets
    /// its default. A network that the user has not changed stays equal to the stored one.
    pub fn record_defaults(&mut self, stored: Option<&ClusterNetwork>, store: StoreKind) {
        self.size_blocks(stored.and_then(|stored| stored.resolve().ok()).as_ref());
        if let Some(stored) = stored {
            let mut kept = stored.spec.clone();
            // Removing `encryption` from a file returns to the preset's value.
            if kept.encryption != self.spec.recorded_defaults(store).encryption {
                kept.encryption = None;
            }
            self.spec.fill_from(&kept);
            if self.spec == stored.spec {
                return;
            }
        }
        self.spec.fill_from(&self.spec.recorded_defaults(store));
    }
}

impl Spec {
    /// Returns the keys to store with this `spec`. Agents of 0.4.0 give these keys another meaning when they are absent.
    fn recorded_defaults(&self, store: StoreKind) -> Spec {
        let defaults = Defaults::of(self, store);
        Spec {
            egress_to_node: self.enforces_policies().then_some(defaults.egress_to_node),
            encryption: (defaults.encryption != Encryption::Off).then_some(defaults.encryption),
            wireguard_fallback: defaults.wireguard_fallback.then_some(true),
            lookup_renewal: Some(defaults.lookup_renewal),
            fast_path: Some(defaults.fast_path),
            flow_log: Some(defaults.flow_log),
            services: defaults.services.then_some(true),
            node_source_address: (defaults.node_source_address != NodeSourceAddress::Block)
                .then_some(defaults.node_source_address),
            announce_on_all_interfaces: Some(true),
            docker_user_rules: Some(true),
            missing_policy_types: Some(MissingPolicyTypes::Both),
            ..Spec::default()
        }
    }

    /// Fills the recorded keys that are absent with the values of `other`.
    fn fill_from(&mut self, other: &Spec) {
        self.egress_to_node = self.egress_to_node.or(other.egress_to_node);
        self.encryption = self.encryption.or(other.encryption);
        self.authentication = self.authentication.or(other.authentication);
        self.wireguard_fallback = self.wireguard_fallback.or(other.wireguard_fallback);
        self.lookup_renewal = self.lookup_renewal.or(other.lookup_renewal);
        self.fast_path = self.fast_path.or(other.fast_path);
        self.flow_log = self.flow_log.or(other.flow_log);
        self.services = self.services.or(other.services);
        self.node_source_address = self.node_source_address.or(other.node_source_address);
        self.announce_on_all_interfaces =
            self.announce_on_all_interfaces.or(other.announce_on_all_interfaces);
        self.docker_user_rules = self.docker_user_rules.or(other.docker_user_rules);
        self.missing_policy_types = self.missing_policy_types.or(other.missing_policy_types);
    }

    /// Adjusts a `spec` that was read from a store to what is in force.
    pub fn adjust_stored(&mut self, store: StoreKind) {
        let defaults = Defaults::of(self, store);
        match store {
            StoreKind::Kubernetes if self.enforces_policies() => {
                self.egress_to_node.get_or_insert(defaults.egress_to_node);
            }
            StoreKind::Kubernetes => {}
            // Only networks from before these keys lack them here. Their defaults could open ports or cut traffic.
            StoreKind::KeyValue => {
                self.services.get_or_insert(false);
                if defaults.node_source_address != NodeSourceAddress::Block {
                    self.node_source_address.get_or_insert(NodeSourceAddress::Block);
                }
            }
        }
        self.announce_on_all_interfaces.take_if(|is_set| !*is_set);
        self.docker_user_rules.take_if(|is_set| !*is_set);
        self.missing_policy_types.take_if(|types| *types == MissingPolicyTypes::FromRules);
    }

    /// Checks the keys that have only one value left. Files and stored objects with another value still load.
    ///
    /// # Errors
    /// Fails if a key asks for a behavior that no longer exists.
    pub fn check_retired_values(&self) -> Result<(), NetworkError> {
        if self.docker_user_rules == Some(false) {
            return Err(NetworkError::BypassesDockerUser);
        }
        if self.missing_policy_types == Some(MissingPolicyTypes::FromRules) {
            return Err(NetworkError::TypesFromRules);
        }
        if self.announce_on_all_interfaces == Some(false) {
            return Err(NetworkError::AnnouncesOnlyOnUplink);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const PRESETS: [&str; 4] = ["flannel", "canal", "calico", "weave"];

    fn network(spec: &Value) -> ClusterNetwork {
        let metadata = json!({"name": "default"});
        let object = json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "ClusterNetwork", "metadata": metadata, "spec": spec});
        serde_json::from_value(object).unwrap()
    }

    /// Returns the `spec` that `tartan apply` writes over a stored one, and the stored one as agents read it.
    fn applied(file: &Value, stored: &Value) -> (Spec, Spec) {
        let mut stored = network(stored);
        stored.spec.adjust_stored(StoreKind::KeyValue);
        let mut written = network(file);
        written.record_defaults(Some(&stored), StoreKind::KeyValue);
        (written.spec, stored.spec)
    }

    #[test]
    fn absent_keys_mean_what_a_new_network_records() {
        for preset in PRESETS {
            let bare = network(&json!({"preset": preset, "authentication": "nodeKeys"}));
            for store in [StoreKind::Kubernetes, StoreKind::KeyValue] {
                let mut new = bare.clone();
                new.record_defaults(None, store);
                new.spec.adjust_stored(store);
                let mut expected = bare.resolve().unwrap();
                expected.services = store == StoreKind::KeyValue;
                assert_eq!(new.resolve().unwrap(), expected, "{preset} in {store:?}");
            }
        }
    }

    #[test]
    fn absent_keys_have_the_safe_values() {
        let weave = network(&json!({"preset": "weave"})).resolve().unwrap();
        assert_eq!(weave.encryption, Encryption::Required);
        assert!(network(&json!({})).resolve().unwrap().enforces_policies());
        assert!(weave.has_policy_to_node() && weave.flow_log && weave.lookup_renewal);
        assert_eq!(weave.fast_path, FastPath::Auto);
    }

    #[test]
    fn an_unchanged_file_leaves_any_stored_network_as_it_is() {
        for preset in PRESETS {
            let file = json!({"preset": preset});
            let mut new = network(&file);
            new.record_defaults(None, StoreKind::KeyValue);
            for stored in [file.clone(), json!(new.spec), json!({"preset": preset, "dockerUserRules": false})]
            {
                let (written, stored) = applied(&file, &stored);
                assert_eq!(written, stored);
            }
        }
    }

    #[test]
    fn a_change_keeps_stored_values_and_records_the_other_defaults() {
        let stored = json!({"preset": "calico", "fastPath": "off", "encryption": "required", "dockerUserRules": false});
        let (written, _) = applied(&json!({"preset": "calico", "mtu": 1400}), &stored);
        let expected = json!({
            "preset": "calico", "mtu": 1400, "fastPath": "off", "services": false, "nodeSourceAddress": "block",
            "egressToNode": "policy", "flowLog": true, "lookupRenewal": true,
            "dockerUserRules": true, "announceOnAllInterfaces": true, "missingPolicyTypes": "both",
        });
        assert_eq!(json!(written), expected);
    }

    #[test]
    fn retired_values_load_but_cannot_be_written() {
        for (spec, error) in [
            (json!({"dockerUserRules": false}), NetworkError::BypassesDockerUser),
            (json!({"missingPolicyTypes": "fromRules"}), NetworkError::TypesFromRules),
            (json!({"announceOnAllInterfaces": false}), NetworkError::AnnouncesOnlyOnUplink),
        ] {
            let network = network(&spec);
            assert_eq!(network.resolve(), self::network(&json!({})).resolve());
            assert_eq!(network.spec.check_retired_values(), Err(error));
        }
    }
}
