//! The additional samples that a comparison of two sets of policies needs: for changed address ranges, and for DNS names.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::net::IpAddr;
use std::slice;

use tartan_model::{Direction, DomainName, DomainPattern};

use super::Survey;
use super::groups::{Groups, Kind};
use super::rows::MAX_LISTED_NAMES;
use crate::engine::Key;
use crate::labels::POOLS;
use crate::ranges::Point;
use crate::rulebook::{AddressSignature, Rulebook};

/// The label that replaces `*` in a sample name. No real name has it (RFC 1123, section 2.1).
const ANY_LABEL: &str = "-";

/// Returns addresses in the ranges that the surveys together treat differently from all their sample addresses, and in the
/// first ranges of each network set. A survey has only one sample for each set.
pub fn more_addresses<K: Key>(surveys: &[&Survey<'_, K>]) -> Vec<IpAddr> {
    if surveys.len() < 2 {
        return Vec::new();
    }
    let signature =
        |address| Vec::from_iter(surveys.iter().map(|survey| survey.rulebook.address_signature(address)));
    // The addresses below all mentioned ranges are like any other unmentioned address.
    let mut samples = BTreeSet::from([IpAddr::from([0, 0, 0, 1]), IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1])]);
    let mut taken = BTreeSet::new();
    for party in surveys.iter().flat_map(|survey| survey.parties) {
        let addresses = if Kind::of(party) == Kind::Address { &mut samples } else { &mut taken };
        addresses.extend(party.addresses.iter().copied());
    }
    let known: BTreeSet<Vec<AddressSignature>> = samples.difference(&taken).copied().map(signature).collect();
    let mut boundaries = BTreeSet::new();
    let mut range_starts = BTreeSet::new();
    for survey in surveys {
        boundaries.extend(survey.rulebook.sample_addresses());
        let sets = survey.rulebook.engine().sets().filter(|set| set.backends.as_deref() != Some(POOLS));
        for (first, last) in sets.flat_map(|set| set.addresses.iter()) {
            range_starts.insert(first);
            boundaries.extend([first].into_iter().chain(last.following()));
        }
    }
    let mut classes: BTreeMap<Vec<AddressSignature>, BTreeSet<IpAddr>> = BTreeMap::new();
    for boundary in boundaries {
        let is_free = |address: &IpAddr| !address.is_unspecified() && !taken.contains(address);
        let Some(address) = successors(Some(boundary), |it| it.following()).find(is_free) else { continue };
        let class = signature(address);
        if !known.contains(&class) || range_starts.contains(&address) && !samples.contains(&address) {
            let members = classes.entry(class).or_default();
            members.extend((members.len() <= MAX_LISTED_NAMES).then_some(address));
        }
    }
    classes.into_values().flatten().collect()
}

/// A DNS name that stands for the patterns that all rules of one group of pods treat alike.
pub(super) struct NameSample {
    pub(super) client: usize,
    pub(super) name: DomainName,
    pub(super) patterns: Vec<String>,
}

/// Returns the sample names of a group. Rules by name can only allow, so a name that matches several patterns needs no
/// sample of its own.
pub(super) fn names<'s, K: Key>(
    surveys: &[&Survey<'s, K>],
    groups: &Groups<'_>,
    client: usize,
) -> Vec<NameSample> {
    let Some(group) = groups.get(client).filter(|group| group.kind == Kind::Pod) else { return Vec::new() };
    let in_survey =
        |(number, survey): (usize, &&Survey<'s, K>)| Some((survey.rulebook, group.address(number, false)?));
    let samples = sample_names(surveys.iter().enumerate().filter_map(in_survey));
    samples.into_iter().map(|(name, patterns)| NameSample { client, name, patterns }).collect()
}

/// Returns the sample names of one pod, each with the patterns that it stands for. `versions` has the pod's address in each
/// rulebook.
pub fn sample_names<'a, K: Key + 'a>(
    versions: impl IntoIterator<Item = (&'a Rulebook<K>, IpAddr)>,
) -> Vec<(DomainName, Vec<String>)> {
    let mut conditions = BTreeSet::new();
    for (rulebook, address) in versions {
        let engine = rulebook.engine();
        let pods = engine.endpoints_at(address).filter(|(_, endpoint)| !endpoint.is_host());
        for policy in pods.flat_map(|(slot, _)| engine.policies_of_pod(slot, Direction::Egress)) {
            conditions.extend(policy.all_rules().flat_map(|rule| rule.names()).cloned());
        }
    }
    let patterns: BTreeSet<&DomainPattern> = conditions.iter().flat_map(|it| it.patterns()).collect();
    let mut classes: BTreeMap<Vec<bool>, (DomainName, Vec<String>)> = BTreeMap::new();
    for pattern in patterns {
        let Ok(name) = pattern.as_str().replace('*', ANY_LABEL).parse() else { continue };
        let class = conditions.iter().map(|it| it.has_name(slice::from_ref(&name))).collect();
        let (_, members) = classes.entry(class).or_insert((name, Vec::new()));
        members.push(pattern.to_string());
    }
    classes.into_values().collect()
}
