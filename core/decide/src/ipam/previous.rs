//! The addresses that this node's pods had before the agent started.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_model::{AttachmentKey, Cidr, PodName, Runtime};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::label::texts;

use crate::{Attach, Refused};

/// The interfaces that this node had published. A pod that returns gets its addresses back.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PreviousAddresses {
    pub interfaces: BTreeMap<AttachmentKey, PublishedEndpoint>,
    /// True while the agent runs from its copy of the store. Other nodes' policies would then take another pod with one of
    /// these addresses for the previous one.
    pub are_reserved: bool,
}

impl PreviousAddresses {
    /// Returns the address in a pool that a pod had.
    pub fn in_pool(&self, pod: &PodName, pool: &Cidr) -> Option<IpAddr> {
        let own = self.interfaces.values().filter(|it| it.pod == *pod);
        own.flat_map(|it| it.addresses.iter().copied()).find(|address| pool.contains(*address))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = IpAddr> {
        self.interfaces.values().flat_map(|it| it.addresses.iter().copied())
    }

    /// Returns the previous addresses of an interface that is being added. `labels_may_differ` is true in Kubernetes, where
    /// the request has no labels.
    pub(crate) fn of(&self, attach: &Attach, labels_may_differ: bool) -> &[IpAddr] {
        let is_same = |(key, it): &(&AttachmentKey, &PublishedEndpoint)| {
            let is_successor = it.pod == attach.pod
                && key.interface == attach.key.interface
                && (labels_may_differ || attach.container.is_none() && texts(&it.labels) == attach.labels);
            it.network == attach.network && (**key == attach.key || is_successor)
        };
        self.interfaces.iter().find(is_same).map_or(&[], |(_, it)| &it.addresses)
    }

    /// Refuses a request for a reserved address of another pod. While dockerd starts, it does not say which container asks,
    /// and only containers with fixed addresses ask.
    pub(crate) fn check(&self, attach: &Attach) -> Result<(), Refused> {
        let is_unknown =
            attach.container.as_ref().is_some_and(|it| it.runtime == Runtime::Docker && it.awaits_labels);
        if !self.are_reserved || is_unknown {
            return Ok(());
        }
        for other in self.interfaces.values().filter(|it| it.pod != attach.pod) {
            if let Some(address) = attach.ips.iter().find(|address| other.addresses.contains(address)) {
                return Err(Refused::Kept { address: *address, pod: other.pod.clone() });
            }
        }
        Ok(())
    }

    /// Forgets the interfaces whose addresses have been assigned again.
    pub(crate) fn note_assigned(&mut self, addresses: &[IpAddr]) {
        if !self.are_reserved {
            self.interfaces.retain(|_, it| !it.addresses.iter().any(|address| addresses.contains(address)));
        }
    }
}
