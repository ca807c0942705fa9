//! What host endpoints of this node are judged by.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Cidr, Family, Name, Order};
use tartan_objects::object::PolicyObjectKind;

use super::identities::about;
use super::{Changes, Engine, HostIdentity, IdentityId, Key};
use crate::Selector;
use crate::form::{Action, Direction, End, Endpoint, Kind, Policy, PolicyId, Remote, Rule, Stage, Tier};
use crate::identity::{self, Applies, IdentityPart, Own, Whose};
use crate::index::Slot;
use crate::ranges::{AddressRanges, Point, cut};

/// The profile that allows everything, which Calico gives to the host endpoints that it makes itself.
pub const DEFAULT_ALLOW: &str = "projectcalico-default-allow";

/// What a host endpoint will be judged by, before that is in use.
struct Draft {
    stage: Stage,
    direction: Direction,
    about: String,
    otherwise: IdentityPart,
    own: Vec<(Vec<(IpAddr, IpAddr)>, IdentityPart)>,
}

impl<K: Key> Engine<K> {
    /// Finds the identities of a host endpoint, if it is on this node.
    pub(super) fn identify_host(&mut self, slot: Slot, changes: &mut Changes<K>) {
        let Some(known) = self.endpoints.get(slot).filter(|known| known.endpoint.local) else { return };
        let (key, ports) = (known.key.clone(), known.endpoint.ports.clone());
        let of_each = |stage| Direction::ALL.map(|direction| (stage, direction));
        let places = Stage::ALL.into_iter().flat_map(of_each);
        let drafts: Vec<Draft> = places
            .filter_map(|(stage, direction)| {
                let whose = Whose { direction, stage, ports: &ports, is_remote: false, is_asked: false };
                self.draft(slot, whose)
            })
            .collect();
        let now: Vec<HostIdentity> =
            drafts.into_iter().map(|draft| self.acquire_draft(draft, changes)).collect();
        let before = self.hosts.insert(slot, now.clone()).unwrap_or_default();
        if before != now {
            changes.endpoints.insert(key);
        }
        self.release_of_host(before, changes);
    }

    /// Learns which host endpoint judges connections at an address, by the link that has it; None if none does. At other
    /// addresses it is the one that has the fewest.
    pub(crate) fn set_judging_hosts(&mut self, judging: BTreeMap<IpAddr, Option<K>>) {
        self.judging = judging;
    }

    /// The host endpoint that judges connections at an address.
    pub(crate) fn judging_host(&self, address: IpAddr) -> Option<(Slot, &Endpoint)> {
        if let Some(host) = self.judging.get(&address) {
            return self.with_slot(host.as_ref()?);
        }
        let hosts = self.at(address).filter(|(_, endpoint)| endpoint.is_host());
        hosts.min_by_key(|(_, host)| (host.addresses.len(), &host.name))
    }

    pub(super) fn release_of_host(&mut self, identities: Vec<HostIdentity>, changes: &mut Changes<K>) {
        for HostIdentity { own, otherwise, .. } in identities {
            // Each is used once, at however many addresses.
            let ids = own.into_iter().map(|(_, _, id)| id).chain([otherwise]);
            for id in ids.collect::<BTreeSet<IdentityId>>() {
                self.release_identity(id, changes);
            }
        }
    }

    /// Returns all that is asked about a host endpoint at a stage in a direction: policies, and at the node itself what
    /// stands behind them. None if nothing is.
    pub(crate) fn rules_of_host(
        &self,
        slot: Slot,
        direction: Direction,
        stage: Stage,
    ) -> Option<(Vec<&Policy>, Vec<Policy>)> {
        let policies = self.policies_of(slot, direction, stage);
        let endpoint = &self.endpoints.get(slot)?.endpoint;
        let behind = if stage == Stage::Local { self.behind_policies(endpoint) } else { Vec::new() };
        (!policies.is_empty() || !behind.is_empty()).then_some((policies, behind))
    }

    /// The profiles of a host endpoint, each as a tier of its own, and behind them a tier that denies. A profile that does
    /// not exist denies everything.
    fn behind_policies(&self, endpoint: &Endpoint) -> Vec<Policy> {
        let profile = |name: &Name| {
            let rules = match self.profiles.get(name) {
                Some(profile) => profile.clone(),
                None if name.as_str() == DEFAULT_ALLOW => profile_of(name, Action::Allow),
                None => profile_of(name, Action::Deny),
            };
            // No tier that people make has a blank in its name.
            let tier = Tier { order: Order::LAST, name: format!("profile {name}"), end: End::Pass };
            Policy { tier, ..rules }
        };
        let (name, kind) = (endpoint.name.clone(), Kind::Object(PolicyObjectKind::HostEndpoint));
        let last = Policy {
            tier: Tier { order: Order::LAST, name: "host endpoint".into(), end: End::Deny },
            ..policy_of(PolicyId { name, namespace: None, kind }, Vec::new())
        };
        endpoint.profiles.iter().flatten().map(profile).chain([last]).collect()
    }

    fn draft(&self, slot: Slot, whose: Whose<'_>) -> Option<Draft> {
        let Whose { direction, stage, .. } = whose;
        let (policies, behind) = self.rules_of_host(slot, direction, stage)?;
        let policies: Vec<&Policy> = policies.into_iter().chain(&behind).collect();
        let rules = policies.iter().filter_map(|policy| policy.rules(direction)).flatten();
        let mut conditions: Vec<&Remote> = rules.filter_map(|rule| rule.own.as_ref()).collect();
        conditions.sort_unstable();
        conditions.dedup();
        let identity = |held: &BTreeSet<usize>| {
            let holds = |own: &Remote| conditions.binary_search(&own).is_ok_and(|at| held.contains(&at));
            let of_own = |rule: &Rule| {
                let is_held = rule.own.as_ref().is_none_or(holds);
                let applies = if is_held { Applies::Always } else { Applies::Never };
                Own { applies, has_labels: self.has_labels_of(slot, rule) }
            };
            identity::identity(whose, &policies, &of_own, &self.ports)
        };
        let places = self.places_of(&conditions).into_iter();
        let own = places.map(|(held, ranges)| (ranges, identity(&held))).collect();
        Some(Draft { stage, direction, about: about(&policies), otherwise: identity(&BTreeSet::new()), own })
    }

    /// The addresses where some of these conditions hold, by those that do.
    fn places_of(&self, conditions: &[&Remote]) -> BTreeMap<BTreeSet<usize>, Vec<(IpAddr, IpAddr)>> {
        let mut places: BTreeMap<BTreeSet<usize>, Vec<(IpAddr, IpAddr)>> = BTreeMap::new();
        let all: Vec<AddressRanges> = conditions.iter().map(|own| self.addresses_of(own)).collect();
        for family in Family::ALL {
            let ranges = all.iter().enumerate().flat_map(|(at, ranges)| {
                let ranges = ranges.iter().filter(move |(first, _)| Family::of(*first) == family);
                ranges.map(move |(first, last)| (first, last, at))
            });
            cut(ranges, Cidr::everything(family).last(), |first, last, held| {
                if !held.is_empty() {
                    places.entry(held.clone()).or_default().push((first, last));
                }
                Some(())
            });
        }
        places
    }

    /// The addresses of all who fit a condition, pods among them.
    fn addresses_of(&self, remote: &Remote) -> AddressRanges {
        let picked = |selector: &Selector| {
            let slots = self.index.find(selector).into_iter().flat_map(|id| self.index.picked(id));
            let known = slots.filter_map(|slot| self.endpoints.get(slot));
            let pods = known.map(|known| &known.endpoint).filter(|endpoint| !endpoint.is_host());
            let pods = AddressRanges::of(pods.flat_map(|pod| &pod.addresses).copied().map(Cidr::host));
            let sets = if remote.pods_only { AddressRanges::default() } else { self.sets.picked(selector) };
            AddressRanges::union([&pods, &sets])
        };
        let mut all = remote.ranges();
        if let Some(selector) = &remote.selector {
            all = picked(selector).within(&all);
        }
        if let Some(selector) = &remote.not_selector {
            all = all.without(&picked(selector));
        }
        all
    }

    fn acquire_draft(&mut self, draft: Draft, changes: &mut Changes<K>) -> HostIdentity {
        let Draft { stage, direction, about, otherwise, own: parts } = draft;
        let whose = Whose { direction, stage, ports: &[], is_remote: false, is_asked: false };
        let otherwise = self.acquire_part(whose, otherwise, about.clone(), changes);
        let mut own = Vec::new();
        let mut used = BTreeSet::from([otherwise]);
        for (ranges, part) in parts {
            let id = self.acquire_part(whose, part, about.clone(), changes);
            if !used.insert(id) {
                self.release_identity(id, changes);
            }
            if id != otherwise {
                own.extend(ranges.into_iter().map(|(first, last)| (first, last, id)));
            }
        }
        own.sort_unstable();
        own.dedup_by(|(first, last, id), (_, end, before)| {
            let is_one = id == before && end.following() == Some(*first);
            if is_one {
                *end = *last;
            }
            is_one
        });
        HostIdentity { stage, direction, own, otherwise }
    }
}

/// Rules about every connection.
fn profile_of(name: &Name, action: Action) -> Policy {
    let kind = Kind::Object(PolicyObjectKind::Profile);
    policy_of(PolicyId { name: name.clone(), namespace: None, kind }, vec![Rule::new(0, action)])
}

/// The same rules for both directions, of something that picks no endpoint by itself.
fn policy_of(id: PolicyId, rules: Vec<Rule>) -> Policy {
    Policy {
        id,
        tier: Tier::missing(""),
        order: Order::LAST,
        selector: Selector::Global,
        stages: BTreeSet::from([Stage::Local]),
        ingress: Some(rules.clone()),
        egress: Some(rules),
    }
}
