//! Tracks the local pods whose proxy (Envoy) sends authorization checks to this agent.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::AttachmentKey;
use tartan_policy::CacheInvalidation;

use crate::maps::{assign, put};

#[derive(Debug, Clone, Default)]
pub(crate) struct Proxies {
    /// The local interfaces, in networks with policy, whose pod is labeled as having a proxy.
    pods: BTreeSet<AttachmentKey>,
    /// For each pod with an authorization socket: true if this agent listens on it, false if another process does.
    sockets: BTreeMap<AttachmentKey, bool>,
    /// The changes outside the policy compiler that invalidate cached answers to proxies.
    invalidation: CacheInvalidation,
    /// True if a network had a service mesh when the compiler was last updated.
    is_meshed: bool,
    /// True if the compiler's list of pod and node addresses is outdated.
    are_addresses_stale: bool,
}

impl Proxies {
    pub(crate) fn pods(&self) -> impl Iterator<Item = &AttachmentKey> {
        self.pods.iter()
    }

    /// Returns true if this agent answers a pod's proxy. Only then may the kernel leave a decision to that proxy.
    pub(super) fn is_answered(&self, key: &AttachmentKey) -> bool {
        self.sockets.get(key) == Some(&true)
    }

    /// Returns the interfaces in whose pod another process listens on the authorization socket.
    pub(super) fn taken_sockets(&self) -> impl Iterator<Item = &AttachmentKey> {
        self.sockets.iter().filter(|(_, is_held)| !**is_held).map(|(key, _)| key)
    }

    pub(super) fn is_meshed(&self) -> bool {
        self.is_meshed
    }

    pub(super) fn set_pod(&mut self, key: &AttachmentKey, has_proxy: bool) {
        if has_proxy {
            self.pods.insert(key.clone());
        } else {
            self.pods.remove(key);
        }
    }

    /// Returns true if the entry changed.
    pub(super) fn set_socket(&mut self, key: AttachmentKey, is_held: Option<bool>) -> bool {
        put(&mut self.sockets, key, is_held)
    }

    /// Returns true if the value changed.
    pub(super) fn set_meshed(&mut self, is_meshed: bool) -> bool {
        assign(&mut self.is_meshed, is_meshed)
    }

    pub(super) fn invalidate_addresses(&mut self) {
        self.invalidation = CacheInvalidation::All;
        self.are_addresses_stale = true;
    }

    pub(super) fn take_stale_addresses(&mut self) -> bool {
        std::mem::take(&mut self.are_addresses_stale)
    }

    pub(super) fn take_invalidation(&mut self) -> CacheInvalidation {
        std::mem::take(&mut self.invalidation)
    }
}
