//! Tries other addresses for a pod whose address the manifests do not give.

use std::net::IpAddr;

use crate::form::Endpoint;
use crate::rulebook::Rulebook;

/// Finding the addresses and copying the rulebook take time for each policy, so all connections share one of these.
pub(super) struct Readdressing {
    /// One address from each range that rules tell apart, and in which a pod could be.
    candidates: Vec<IpAddr>,
    /// A copy of the rulebook, which each trial changes and restores.
    copy: Option<Rulebook<String>>,
}

impl Readdressing {
    pub(super) fn new(candidates: Vec<IpAddr>) -> Readdressing {
        Readdressing { candidates, copy: None }
    }

    /// Moves a pod to each candidate in the family of its `assumed` address. Returns true if `differs` does for one of them.
    /// `book` must be the same in all calls.
    pub(super) fn any(
        &mut self,
        book: &Rulebook<String>,
        (pod, assumed): (&String, IpAddr),
        differs: impl Fn(&Rulebook<String>, IpAddr) -> bool,
    ) -> bool {
        let Some(endpoint) = book.engine().endpoint(pod) else { return false };
        let mut found = false;
        for address in self.candidates.iter().filter(|address| address.is_ipv4() == assumed.is_ipv4()) {
            let copy = self.copy.get_or_insert_with(|| book.clone());
            copy.set_endpoint(pod, Some(Endpoint { addresses: [*address].into(), ..endpoint.clone() }));
            copy.settle();
            found = differs(copy, *address);
            if found {
                break;
            }
        }
        if let Some(copy) = &mut self.copy {
            copy.set_endpoint(pod, Some(endpoint.clone()));
            copy.settle();
        }
        found
    }
}
