//! Tracks administrators' objects that cannot be parsed. They block the initial sync only if a network depends on them.

use std::collections::{BTreeMap, BTreeSet};

use tartan_objects::object::ObjectKind;

#[derive(Default)]
pub(super) struct Unreadable {
    objects: BTreeMap<(ObjectKind, String), String>,
    bgp_networks: BTreeSet<String>,
}

impl Unreadable {
    /// Records an object's parse error, or clears it if `complaint` is `None`. Returns true if anything changed.
    pub(super) fn note(&mut self, kind: ObjectKind, name: &str, complaint: Option<&str>) -> bool {
        let key = (kind, name.to_owned());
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

    /// Returns the error messages in two lists: for objects that a network depends on, and for the others. Calico's BGP
    /// and IPAM objects apply only to networks that use BGP.
    pub(super) fn split(&self) -> (Vec<String>, Vec<String>) {
        let (mut used, mut unused) = (Vec::new(), Vec::new());
        for ((kind, _), message) in &self.objects {
            let is_used = matches!(kind, ObjectKind::ClusterNetwork | ObjectKind::EgressGateway)
                || !self.bgp_networks.is_empty();
            if is_used { &mut used } else { &mut unused }.push(message.clone());
        }
        (used, unused)
    }
}
