//! The subnets of Docker's internal networks. The DNS server ignores their containers, which must stay isolated.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::RwLock;
use tartan_model::Cidr;

/// The subnets as Docker last reported them. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct InternalSubnets(Arc<RwLock<Vec<Cidr>>>);

impl InternalSubnets {
    pub(super) fn set(&self, subnets: Vec<Cidr>) {
        *self.0.write() = subnets;
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.read().iter().any(|subnet| subnet.contains(address))
    }
}
