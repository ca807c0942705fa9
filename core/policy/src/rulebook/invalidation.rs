//! Tracks which cached answers to proxies' authorization checks have become stale.

use std::collections::BTreeSet;
use std::net::IpAddr;

/// The connections whose HTTP requests may now get a different verdict. This cannot be derived from changes to the
/// kernel's rules: changing the path in an HTTP rule, for example, changes nothing in the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CacheInvalidation {
    /// Connections whose client or server has one of these addresses.
    Addresses(BTreeSet<IpAddr>),
    /// All connections.
    All,
}

impl Default for CacheInvalidation {
    /// No connection is affected.
    fn default() -> CacheInvalidation {
        CacheInvalidation::Addresses(BTreeSet::new())
    }
}

impl CacheInvalidation {
    /// Returns true if no connection is affected.
    pub fn is_empty(&self) -> bool {
        matches!(self, CacheInvalidation::Addresses(addresses) if addresses.is_empty())
    }

    /// Adds the connections that `more` covers.
    pub fn extend(&mut self, more: CacheInvalidation) {
        match (self, more) {
            (CacheInvalidation::Addresses(all), CacheInvalidation::Addresses(more)) => all.extend(more),
            (all, CacheInvalidation::All) => *all = CacheInvalidation::All,
            (CacheInvalidation::All, _) => {}
        }
    }
}
