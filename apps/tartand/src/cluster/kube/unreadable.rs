//! Tracks objects that cannot be parsed. They block the initial sync only if a network depends on them.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::ObjectName;
use tartan_objects::object::{ObjectKind, PolicyObjectKind};

use crate::cluster::kube::resources::Group;

/// An object's kind, its name, and its API group if the kind has several.
type Key = (ObjectKind, String, Option<Group>);

#[derive(Default)]
pub(super) struct Unreadable {
    objects: BTreeMap<Key, String>,
    bgp_networks: BTreeSet<String>,
}

/// The error messages, by their effect.
#[derive(Default)]
pub(super) struct UnreadableObjects {
    /// Objects that a network depends on.
    pub(super) used: Vec<String>,
    /// Calico's BGP and IPAM objects, if no network uses BGP.
    pub(super) unused: Vec<String>,
    /// Policies and the objects that they refer to. Ordinary users write those, so they must not block the initial sync.
    pub(super) policies: Vec<String>,
}

impl Unreadable {
    /// Records an object's parse error, or clears it if `complaint` is `None`. Returns true if anything changed.
    pub(super) fn note(&mut self, kind: ObjectKind, name: &str, complaint: Option<&str>) -> bool {
        self.set((kind, name.to_owned(), None), complaint)
    }

    /// Like [`Unreadable::note`], for an object that each of several API groups can have.
    pub(super) fn note_policy(
        &mut self,
        kind: PolicyObjectKind,
        group: Group,
        name: &ObjectName,
        complaint: Option<&str>,
    ) -> bool {
        self.set((kind.into(), name.to_string(), Some(group)), complaint)
    }

    fn set(&mut self, key: Key, complaint: Option<&str>) -> bool {
        let (kind, name, _) = &key;
        let message = complaint.map(|why| format!("{kind} {name} is invalid or unsupported: {why}"));
        let before = match &message {
            Some(message) => self.objects.insert(key, message.clone()),
            None => self.objects.remove(&key),
        };
        before != message
    }

    /// Records whether a network uses BGP. Returns true if that has changed.
    pub(super) fn set_uses_bgp(&mut self, network: &str, uses_bgp: bool) -> bool {
        if uses_bgp { self.bgp_networks.insert(network.into()) } else { self.bgp_networks.remove(network) }
    }

    pub(super) fn split(&self) -> UnreadableObjects {
        let mut all = UnreadableObjects::default();
        for ((kind, ..), message) in &self.objects {
            let list = match kind {
                ObjectKind::NetworkPolicy | ObjectKind::Policy(_) => &mut all.policies,
                ObjectKind::ClusterNetwork | ObjectKind::EgressGateway => &mut all.used,
                _ if self.bgp_networks.is_empty() => &mut all.unused,
                _ => &mut all.used,
            };
            list.push(message.clone());
        }
        all.policies.dedup();
        all
    }
}
