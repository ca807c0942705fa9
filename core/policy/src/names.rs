//! Rules by DNS name. The compiler only says which names a rule allows; the agent learns their addresses.

use std::collections::BTreeSet;
use std::sync::Arc;

use tartan_model::{DomainPattern, NameMatch, NameSet};

use crate::definition::RuleDefinition;
use crate::form::{Action, PeerMatch, Policy};
use crate::labels::EndpointLabels;
use crate::network_sets::NetworkSet;
use crate::ranges::AddressRanges;
use crate::stable_id::{self, IdWidth};

/// Returns a condition that matches only the servers with these names and with an address in `ranges`.
pub(crate) fn peer(patterns: &[DomainPattern], ranges: &AddressRanges) -> PeerMatch {
    let names = NameMatch::new(patterns.iter().cloned(), ranges.shared().clone());
    PeerMatch { nets: Some(Vec::new()), names: Some(Arc::new(names)), ..PeerMatch::default() }
}

/// Adds the names of network sets to the egress rules that allow those sets.
pub(crate) fn add_from_sets(policy: &mut Policy, sets: &[(&NetworkSet, EndpointLabels<'_>)]) {
    let allowing = policy.egress.iter_mut().flatten().filter(|rule| rule.action == Action::Allow);
    for peer in allowing.flat_map(|rule| rule.peers.iter_mut().flatten()).filter(|peer| !peer.pods_only) {
        let Some(selector) = &peer.selector else { continue };
        let selected =
            sets.iter().filter(|(set, labels)| !set.domains.is_empty() && labels.matches(selector));
        let patterns: Vec<DomainPattern> =
            selected.flat_map(|(set, _)| set.domains.iter().cloned()).collect();
        if !patterns.is_empty() {
            peer.names = self::peer(&patterns, &peer.ranges()).names;
        }
    }
}

/// Returns the names that a rule allows, if it has any.
pub(crate) fn set_of(rule: &RuleDefinition) -> Option<Arc<NameSet>> {
    let alternatives: BTreeSet<Arc<NameMatch>> =
        rule.peers.iter().flatten().filter_map(|peer| peer.remote.names.clone()).collect();
    (!alternatives.is_empty()).then(|| {
        Arc::new(NameSet { id: stable_id::assign(&alternatives, IdWidth::Full, |_| None), alternatives })
    })
}
