//! MetalLB's annotations of Services.

use tartan_objects::meta::Annotations;

use crate::Service;

/// An annotation's keys. The first takes precedence, even with an empty value.
pub(super) type Keys = [&'static str; 2];

/// The requested addresses, separated by commas.
pub(super) const ADDRESSES: Keys = ["metallb.io/loadBalancerIPs", "metallb.universe.tf/loadBalancerIPs"];
pub(super) const POOL: Keys = ["metallb.io/address-pool", "metallb.universe.tf/address-pool"];
pub(super) const SHARING_KEY: Keys = ["metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip"];

pub(crate) fn is_annotation(key: &str) -> bool {
    [ADDRESSES, POOL, SHARING_KEY].as_flattened().contains(&key)
}

pub(crate) fn stored_annotations(stored: &Annotations) -> impl Iterator<Item = (String, String)> {
    let values = [
        [&stored.metallb_addresses, &stored.old_metallb_addresses],
        [&stored.metallb_pool, &stored.old_metallb_pool],
        [&stored.metallb_sharing_key, &stored.old_metallb_sharing_key],
    ];
    let pairs = [ADDRESSES, POOL, SHARING_KEY].into_iter().flatten().zip(values.into_iter().flatten());
    pairs.filter_map(|(key, value)| Some((key.into(), value.as_deref()?.into())))
}

/// Returns an annotation's value, unless it is missing or empty.
pub(super) fn value(service: &Service, keys: Keys) -> Option<&str> {
    let key = keys.into_iter().find(|key| service.annotations.contains_key(*key))?;
    service.annotation(key)
}
