//! Matches the owner of an IP address against a rule's conditions directly, without the selector index.

use std::net::IpAddr;

use crate::Selector;
use crate::form::{Endpoint, NamedPort, PeerMatch};
use crate::labels::EndpointLabels;
use crate::network_sets::NetworkSet;

/// The owner of an IP address: at most one pod, plus the network sets and host endpoints that contain the address.
///
/// If two pods claim the address, the real owner is unknown, so each pod gets its own `Occupant` and is evaluated
/// separately.
#[derive(Debug, Clone)]
pub(crate) struct Occupant<'a> {
    pub(crate) address: IpAddr,
    /// `None` if no pod has the address.
    pub(crate) pod: Option<(&'a Endpoint, EndpointLabels<'a>)>,
    pub(crate) sets: Vec<(&'a NetworkSet, EndpointLabels<'a>)>,
}

impl Occupant<'_> {
    /// Returns true if the address and its labels satisfy the selectors and CIDRs in `remote`.
    pub(crate) fn matches(&self, remote: &PeerMatch) -> bool {
        let matched = |selector: &Selector| {
            let mut sets = self.sets.iter().filter(|_| !remote.pods_only);
            self.pod.as_ref().is_some_and(|(_, labels)| labels.matches(selector))
                || sets.any(|(_, labels)| labels.matches(selector))
        };
        remote.selector.as_ref().is_none_or(matched)
            && !remote.not_selector.as_ref().is_some_and(matched)
            && remote.nets.as_ref().is_none_or(|nets| nets.iter().any(|net| net.contains(self.address)))
            && !remote.not_nets.iter().any(|net| net.contains(self.address))
    }

    /// Returns the named ports of each pod or host endpoint at this address that matches the selector in `remote`.
    ///
    /// The endpoint must match by its own labels. As in Calico, a pod does not inherit the labels of a network set that
    /// contains its address.
    pub(crate) fn named_ports<'s>(&'s self, remote: &'s PeerMatch) -> impl Iterator<Item = &'s [NamedPort]> {
        let pod = self.pod.iter().map(|(pod, labels)| (&*pod.ports, labels));
        let sets = self.sets.iter().filter(move |_| !remote.pods_only);
        let sets = sets.map(|(set, labels)| (set.ports.as_slice(), labels));
        let is_match = move |(ports, labels): &(&[NamedPort], &EndpointLabels<'_>)| {
            !ports.is_empty() && remote.selector.as_ref().is_none_or(|selector| labels.matches(selector))
        };
        pod.chain(sets).filter(is_match).map(|(ports, _)| ports)
    }
}
