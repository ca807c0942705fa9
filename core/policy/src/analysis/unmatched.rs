//! Lint checks that are fast enough to run whenever policies are applied. They find selectors that match nothing, and
//! rules that deny multicast or broadcast addresses, which have no effect between pods.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use tartan_model::{Cidr, Direction, Stage};

use super::lint::{selectors, selects_no_endpoint, unmatched_rule};
use super::{Finding, Survey};
use crate::engine::Key;
use crate::form::{Action, PeerMatch, Policy, PolicyId, Rule};
use crate::index::SelectorId;
use crate::mesh::authorization::is_implied;
use crate::selector_words::matches_nothing;
use crate::{MatchCriteria, Selector};

/// The selectors of a survey's rules that match at least one of its parties.
struct SelectorMatches<'a> {
    criteria: &'a MatchCriteria,
    of_pods: BTreeSet<SelectorId>,
    /// The selectors that match a network set or a host endpoint.
    of_sets: BTreeSet<SelectorId>,
}

impl<'a> SelectorMatches<'a> {
    fn of<K: Key>(survey: &Survey<'a, K>) -> SelectorMatches<'a> {
        let criteria = survey.rulebook.criteria();
        let (mut of_pods, mut of_sets) = (BTreeSet::new(), BTreeSet::new());
        for address in survey.parties.iter().flat_map(|party| &party.addresses) {
            for occupant in survey.rulebook.engine().occupants(*address) {
                let [pods, sets] = criteria.selectors_of(&occupant);
                of_pods.extend(pods);
                of_sets.extend(sets);
            }
        }
        SelectorMatches { criteria, of_pods, of_sets }
    }

    fn contains(&self, remote: &PeerMatch) -> bool {
        let id = remote.selector.as_ref().and_then(|selector| self.criteria.selector_id(selector));
        id.is_some_and(|id| self.of_pods.contains(&id) || !remote.pods_only && self.of_sets.contains(&id))
    }
}

/// Returns the changed policies whose effect the parties cannot show, because a changed part selects none of them. Each comes
/// with the reason. `is_affected` names the policies whose effect may change although their text does not.
pub fn uncompared_policies<K: Key>(
    surveys: [&Survey<'_, K>; 2],
    is_affected: &dyn Fn(&Policy) -> bool,
) -> BTreeSet<(PolicyId, String)> {
    let mut found = BTreeSet::new();
    let [before, after] = surveys;
    for (own, other) in [(before, after), (after, before)] {
        let mut matches = None;
        for policy in own.rulebook.enforced_policies() {
            let counterpart = other.rulebook.engine().enforced_policy(&policy.id);
            if counterpart == Some(policy) && !is_affected(policy) {
                continue;
            }
            let (selecting, matches) =
                matches.get_or_insert_with(|| (selecting_policies(own), SelectorMatches::of(own)));
            if !selecting.contains(&policy.id) {
                found.insert((policy.id.clone(), matches_nothing(&policy.selector)));
                continue;
            }
            let mut remotes = Vec::new();
            for rule in policy.all_rules().filter(|rule| !is_implied(policy, rule)) {
                let mut others = counterpart.into_iter().flat_map(Policy::all_rules);
                if !others.any(|other| other == rule) {
                    remotes.extend(selectors(rule));
                }
            }
            let unmatched = remotes.into_iter().find(|remote| !matches.contains(remote));
            let unmatched: Option<Selector> = unmatched.and_then(|remote| remote.selector);
            found.extend(unmatched.map(|selector| (policy.id.clone(), matches_nothing(&selector))));
        }
    }
    found
}

/// Returns the policies that select at least one of a survey's parties.
fn selecting_policies<'a, K: Key>(of: &Survey<'a, K>) -> BTreeSet<&'a PolicyId> {
    let engine = of.rulebook.engine();
    let mut selecting = BTreeSet::new();
    for address in of.parties.iter().flat_map(|party| &party.addresses) {
        for (slot, _) in engine.endpoints_at(*address) {
            for direction in Direction::ALL {
                let policies =
                    Stage::ALL.into_iter().flat_map(|stage| engine.policies_of(slot, direction, stage));
                selecting.extend(policies.map(|policy| &policy.id));
            }
        }
    }
    selecting
}

/// Reports selectors that match nothing, in the policies for which `is_wanted` returns true. Reports nothing if there
/// are no pods at all, because then the policies were probably applied before the workloads.
pub fn unmatched<K: Key>(of: &Survey<'_, K>, is_wanted: &dyn Fn(&PolicyId) -> bool) -> Vec<Finding> {
    let engine = of.rulebook.engine();
    let addresses: BTreeSet<IpAddr> = of.parties.iter().flat_map(|party| &party.addresses).copied().collect();
    let endpoints = || addresses.iter().flat_map(|address| engine.endpoints_at(*address));
    if endpoints().all(|(_, endpoint)| endpoint.is_host()) {
        return Vec::new();
    }
    let selecting = selecting_policies(of);
    let matches = SelectorMatches::of(of);
    let is_unmatched = |remote: &PeerMatch| !matches.contains(remote);
    let mut findings: BTreeSet<Finding> =
        multicast_denials(of).into_iter().filter(|it| is_wanted(&it.policy)).collect();
    for policy in of.rulebook.enforced_policies().filter(|policy| is_wanted(&policy.id)) {
        if !selecting.contains(&policy.id) {
            findings.insert(selects_no_endpoint(policy));
            continue;
        }
        for direction in Direction::ALL {
            let rules = policy.rules(direction).unwrap_or_default().iter();
            for rule in rules.filter(|rule| !is_implied(policy, rule)) {
                let unmatched_selectors =
                    selectors(rule).into_iter().filter(is_unmatched).filter_map(|it| it.selector);
                findings.extend(
                    unmatched_selectors
                        .map(|selector| unmatched_rule(policy, direction, rule.number, selector)),
                );
            }
        }
    }
    let mut findings = Vec::from_iter(findings);
    explain_sets_of_names(of, &mut findings);
    findings
}

/// Corrects the findings about rules whose selector matches no address, but does match a network set with DNS names.
pub(super) fn explain_sets_of_names<K: Key>(of: &Survey<'_, K>, findings: &mut [Finding]) {
    let sets = of.rulebook.engine().sets_if_any_has_names();
    for finding in findings.iter_mut().filter(|finding| finding.rule.is_some()) {
        if let Some(selector) = &finding.selector
            && sets.iter().any(|(set, labels)| !set.domains.is_empty() && labels.matches(selector))
        {
            let reason = "it selects only DNS names, which work only in egress rules that allow; to block a name, allow only \
                          the names that you need";
            finding.message = finding.message.replace(&matches_nothing(selector), reason);
        }
    }
}

/// Reports egress rules of pods that deny a multicast or broadcast address. Such rules do not stop delivery to pods,
/// because the packet is evaluated against each receiver's own address.
pub(super) fn multicast_denials<K: Key>(of: &Survey<'_, K>) -> Vec<Finding> {
    let is_group = |net: &Cidr| net.first().is_multicast() || net.first() == Ipv4Addr::BROADCAST;
    let denies_group = |rule: &&Rule| {
        let mut nets = rule.peers.iter().flatten().flat_map(|remote| remote.nets.iter().flatten());
        rule.action == Action::Deny && nets.any(is_group)
    };
    let engine = of.rulebook.engine();
    let selects_pod = |id: &PolicyId| {
        let endpoints = of
            .parties
            .iter()
            .flat_map(|party| &party.addresses)
            .flat_map(|address| engine.endpoints_at(*address));
        let pods = endpoints.filter(|(_, endpoint)| !endpoint.is_host());
        pods.flat_map(|(slot, _)| engine.policies_of(slot, Direction::Egress, Stage::Local))
            .any(|it| it.id == *id)
    };
    let finding = |policy: &Policy| {
        let number = policy
            .rules(Direction::Egress)?
            .iter()
            .find(denies_group)
            .filter(|_| selects_pod(&policy.id))?
            .number;
        let message = format!(
            "egress rule {number} denies a multicast or broadcast address, but pods still receive such packets if \
             policies allow unicast to them; deny those pods instead"
        );
        Some(Finding { rule: Some(number), ..Finding::new(policy.id.clone(), "GroupAddressDenied", message) })
    };
    of.rulebook.enforced_policies().filter_map(finding).collect()
}
