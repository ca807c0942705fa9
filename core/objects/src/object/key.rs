//! The identity of an object: its kind and name.

use std::fmt;

use tartan_model::{Name, NetworkName, ObjectName};

use super::{Object, ObjectKind};

/// Identifies an object. Its string form is the object's key in key-value stores, such as `policy/shop/web`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectKey {
    pub kind: ObjectKind,
    /// The object's name. It has a namespace if the kind is namespaced.
    pub name: ObjectName,
}

impl ObjectKey {
    /// Returns the key for `NAME` or `NAMESPACE/NAME`, or `None` if no object of this kind can have that name.
    pub fn new(kind: ObjectKind, name: &str) -> Option<ObjectKey> {
        let key = ObjectKey { kind, name: name.parse().ok()? };
        let is_valid = match kind {
            ObjectKind::ClusterNetwork => key.network_name().is_some(),
            _ => key.name.namespace.is_some() == kind.is_namespaced(),
        };
        is_valid.then_some(key)
    }

    /// Returns the key of an object that has no namespace.
    pub fn global(kind: ObjectKind, name: Name) -> ObjectKey {
        ObjectKey { kind, name: ObjectName { namespace: None, name } }
    }

    /// Returns the key of a ClusterNetwork.
    pub fn network(name: &NetworkName) -> ObjectKey {
        ObjectKey::global(ObjectKind::ClusterNetwork, name.into())
    }

    /// Parses a store key. Returns `None` if it is not the key of an object of a known kind.
    pub fn parse(text: &str) -> Option<ObjectKey> {
        let mut kinds = ObjectKind::ALL.into_iter();
        let (kind, name) = kinds.find_map(|kind| Some((kind, text.strip_prefix(kind.prefix())?)))?;
        ObjectKey::new(kind, name)
    }

    /// Returns the network's name if this is the key of a ClusterNetwork.
    pub fn network_name(&self) -> Option<NetworkName> {
        let is_network = self.kind == ObjectKind::ClusterNetwork && self.name.namespace.is_none();
        is_network.then(|| self.name.name.as_str().parse().ok())?
    }
}

impl Object {
    /// Returns the object's kind and name.
    pub fn key(&self) -> ObjectKey {
        ObjectKey { kind: self.kind(), name: self.metadata().object_name() }
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.kind.prefix(), self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stores contain these keys, so they must never change.
    #[test]
    fn store_keys_are_stable() {
        for (kind, key) in [
            ("ClusterNetwork", "network/a"),
            ("NetworkPolicy", "policy/ns/a"),
            ("Namespace", "namespace/a"),
            ("Pod", "pod/ns/a"),
            ("ServiceAccount", "serviceaccount/ns/a"),
            ("BGPConfiguration", "bgpconfiguration/a"),
            ("BGPPeer", "bgppeer/a"),
            ("BGPFilter", "bgpfilter/a"),
            ("Node", "nodeobject/a"),
            ("IPPool", "ippool/a"),
            ("IPReservation", "ipreservation/a"),
            ("IPAMConfiguration", "ipamconfiguration/a"),
            ("EgressGateway", "egressgateway/a"),
            ("NetworkPolicy.projectcalico.org", "caliconetworkpolicy/ns/a"),
            ("GlobalNetworkPolicy", "globalnetworkpolicy/a"),
            ("StagedNetworkPolicy", "stagednetworkpolicy/ns/a"),
            ("StagedGlobalNetworkPolicy", "stagedglobalnetworkpolicy/a"),
            ("StagedKubernetesNetworkPolicy", "stagedkubernetesnetworkpolicy/ns/a"),
            ("Tier", "tier/a"),
            ("NetworkSet", "networkset/ns/a"),
            ("GlobalNetworkSet", "globalnetworkset/a"),
            ("HostEndpoint", "hostendpoint/a"),
            ("Profile", "profile/a"),
            ("ClusterNetworkPolicy", "clusternetworkpolicy/a"),
            ("Service", "service/ns/a"),
            ("FelixConfiguration", "felixconfiguration/a"),
            ("KubeControllersConfiguration", "kubecontrollersconfiguration/a"),
            ("AuthorizationPolicy", "authorizationpolicy/ns/a"),
        ] {
            let (_, name) = key.split_once('/').unwrap();
            let expected = ObjectKey::new(kind.parse().unwrap(), name).unwrap();
            assert_eq!(expected.to_string(), key);
            assert_eq!(ObjectKey::parse(key), Some(expected));
        }
    }
}
