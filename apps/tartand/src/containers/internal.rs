//! The subnets of Docker's internal networks. Their containers must reach nothing else, so the name server does not answer them.

use std::net::IpAddr;
use std::sync::{Arc, PoisonError, RwLock};

use tartan_model::Cidr;

/// The subnets as Docker last reported them. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct InternalSubnets(Arc<RwLock<Vec<Cidr>>>);

impl InternalSubnets {
    pub(super) fn set(&self, subnets: Vec<Cidr>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = subnets;
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.read().unwrap_or_else(PoisonError::into_inner).iter().any(|subnet| subnet.contains(address))
    }
}
