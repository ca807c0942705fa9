//! Computes the identities of this node's host endpoints. A host endpoint is a network interface of the node to which
//! Calico policies apply.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Cidr, Family, Name, Order};
use tartan_objects::object::PolicyObjectKind;

use super::identities::describe_policies;
use super::{Changes, Engine, HostIdentity, IdentityId, Key};
use crate::Selector;
use crate::form::{
    Action, Direction, Endpoint, Kind, PeerMatch, Policy, PolicyId, Rule, Stage, Tier, TierDefault,
};
use crate::identity::{self, Applies, IdentityContext, IdentityDefinition, OwnMatch};
use crate::index::Slot;
use crate::ranges::{AddressRanges, Point, split_at_boundaries};

/// Name of the built-in profile that allows all traffic. Calico assigns it to the host endpoints that it creates
/// automatically.
pub const DEFAULT_ALLOW: &str = "projectcalico-default-allow";

/// A [`HostIdentity`] that holds the definitions of its identities instead of their IDs.
struct HostIdentityDraft {
    stage: Stage,
    direction: Direction,
    about: String,
    otherwise: IdentityDefinition,
    own: Vec<(Vec<(IpAddr, IpAddr)>, IdentityDefinition)>,
}

impl<K: Key> Engine<K> {
    /// Recomputes the identities of a host endpoint. Does nothing if it belongs to another node.
    pub(super) fn update_host_identities(&mut self, slot: Slot, changes: &mut Changes<K>) {
        let Some(entry) = self.endpoints.get(slot).filter(|entry| entry.endpoint.local) else { return };
        let (key, ports) = (entry.key.clone(), entry.endpoint.ports.clone());
        let of_each = |stage| Direction::ALL.map(|direction| (stage, direction));
        let combinations = Stage::ALL.into_iter().flat_map(of_each);
        let drafts: Vec<HostIdentityDraft> = combinations
            .filter_map(|(stage, direction)| {
                let context =
                    IdentityContext { direction, stage, ports: &ports, is_remote: false, is_proxied: false };
                self.draft(slot, context)
            })
            .collect();
        let now: Vec<HostIdentity> =
            drafts.into_iter().map(|draft| self.acquire_draft(draft, changes)).collect();
        let before = self.hosts.insert(slot, now.clone()).unwrap_or_default();
        if before != now {
            changes.endpoints.insert(key);
        }
        self.release_host_identities(before, changes);
    }

    /// Sets which host endpoint's policies apply at each address, based on the interface that has the address. `None`
    /// means that no host endpoint applies.
    pub(crate) fn set_enforcing_hosts(&mut self, enforcing_hosts: BTreeMap<IpAddr, Option<K>>) {
        self.enforcing_hosts = enforcing_hosts;
    }

    /// Returns the host endpoint whose policies apply to connections at this address. If none was set explicitly,
    /// chooses among the host endpoints with this address the one that has the fewest addresses.
    pub(crate) fn enforcing_host(&self, address: IpAddr) -> Option<(Slot, &Endpoint)> {
        if let Some(host) = self.enforcing_hosts.get(&address) {
            return self.with_slot(host.as_ref()?);
        }
        let hosts = self.endpoints_at(address).filter(|(_, endpoint)| endpoint.is_host());
        hosts.min_by_key(|(_, host)| (host.addresses.len(), &host.name))
    }

    pub(super) fn release_host_identities(
        &mut self,
        identities: Vec<HostIdentity>,
        changes: &mut Changes<K>,
    ) {
        for HostIdentity { own, otherwise, .. } in identities {
            // Each identity is referenced once, however many address ranges use it.
            let ids = own.into_iter().map(|(_, _, id)| id).chain([otherwise]);
            for id in ids.collect::<BTreeSet<IdentityId>>() {
                self.release_identity(id, changes);
            }
        }
    }

    /// Returns the policies that apply to a host endpoint at a stage and in a direction, and the fallback policies that
    /// follow them (profiles and a final deny, at [`Stage::Local`] only). Returns `None` if both lists are empty.
    pub(crate) fn rules_of_host(
        &self,
        slot: Slot,
        direction: Direction,
        stage: Stage,
    ) -> Option<(Vec<&Policy>, Vec<Policy>)> {
        let policies = self.policies_of(slot, direction, stage);
        let endpoint = &self.endpoints.get(slot)?.endpoint;
        let fallback = if stage == Stage::Local { self.fallback_policies(endpoint) } else { Vec::new() };
        (!policies.is_empty() || !fallback.is_empty()).then_some((policies, fallback))
    }

    /// Returns a host endpoint's profiles, each in a tier of its own, followed by a tier that denies all traffic. A
    /// profile that does not exist denies all traffic, except for [`DEFAULT_ALLOW`].
    fn fallback_policies(&self, endpoint: &Endpoint) -> Vec<Policy> {
        let profile = |name: &Name| {
            let rules = match self.profiles.get(name) {
                Some(profile) => profile.clone(),
                None if name.as_str() == DEFAULT_ALLOW => profile_of(name, Action::Allow),
                None => profile_of(name, Action::Deny),
            };
            // The space in the name prevents a collision with user-defined tiers.
            let tier = Tier {
                order: Order::LAST,
                name: format!("profile {name}"),
                default_action: TierDefault::Pass,
            };
            Policy { tier, ..rules }
        };
        let (name, kind) = (endpoint.name.clone(), Kind::Object(PolicyObjectKind::HostEndpoint));
        let last = Policy {
            tier: Tier {
                order: Order::LAST,
                name: "host endpoint".into(),
                default_action: TierDefault::Deny,
            },
            ..policy_of(PolicyId { name, namespace: None, kind }, Vec::new())
        };
        endpoint.profiles.iter().flatten().map(profile).chain([last]).collect()
    }

    fn draft(&self, slot: Slot, context: IdentityContext<'_>) -> Option<HostIdentityDraft> {
        let IdentityContext { direction, stage, .. } = context;
        let (policies, fallback) = self.rules_of_host(slot, direction, stage)?;
        let policies: Vec<&Policy> = policies.into_iter().chain(&fallback).collect();
        let rules = policies.iter().filter_map(|policy| policy.rules(direction)).flatten();
        let mut conditions: Vec<&PeerMatch> = rules.filter_map(|rule| rule.own.as_ref()).collect();
        conditions.sort_unstable();
        conditions.dedup();
        let identity = |satisfied: &BTreeSet<usize>| {
            let holds =
                |own: &PeerMatch| conditions.binary_search(&own).is_ok_and(|at| satisfied.contains(&at));
            let own_match = |rule: &Rule| {
                let is_satisfied = rule.own.as_ref().is_none_or(holds);
                let applies = if is_satisfied { Applies::Always } else { Applies::Never };
                OwnMatch { applies, has_labels: self.matches_own_selector(slot, rule) }
            };
            identity::identity(context, &policies, &own_match, &self.ports)
        };
        let groups = self.ranges_by_conditions(&conditions).into_iter();
        let own = groups.map(|(satisfied, ranges)| (ranges, identity(&satisfied))).collect();
        Some(HostIdentityDraft {
            stage,
            direction,
            about: describe_policies(&policies),
            otherwise: identity(&BTreeSet::new()),
            own,
        })
    }

    /// Groups address ranges by the indexes of the conditions that they satisfy. Addresses that satisfy none are
    /// omitted.
    fn ranges_by_conditions(
        &self,
        conditions: &[&PeerMatch],
    ) -> BTreeMap<BTreeSet<usize>, Vec<(IpAddr, IpAddr)>> {
        let mut groups: BTreeMap<BTreeSet<usize>, Vec<(IpAddr, IpAddr)>> = BTreeMap::new();
        let all: Vec<AddressRanges> = conditions.iter().map(|own| self.addresses_of(own)).collect();
        for family in Family::ALL {
            let ranges = all.iter().enumerate().flat_map(|(at, ranges)| {
                let ranges = ranges.iter().filter(move |(first, _)| Family::of(*first) == family);
                ranges.map(move |(first, last)| (first, last, at))
            });
            split_at_boundaries(ranges, Cidr::everything(family).last(), |first, last, satisfied| {
                if !satisfied.is_empty() {
                    groups.entry(satisfied.clone()).or_default().push((first, last));
                }
                Some(())
            });
        }
        groups
    }

    /// Returns all addresses that satisfy a condition, including pod addresses.
    fn addresses_of(&self, remote: &PeerMatch) -> AddressRanges {
        let matched = |selector: &Selector| {
            let slots = self.index.find(selector).into_iter().flat_map(|id| self.index.matched(id));
            let entries = slots.filter_map(|slot| self.endpoints.get(slot));
            let pods = entries.map(|entry| &entry.endpoint).filter(|endpoint| !endpoint.is_host());
            let pods = AddressRanges::of(pods.flat_map(|pod| pod.addresses.iter()).copied().map(Cidr::host));
            let sets = if remote.pods_only { AddressRanges::default() } else { self.sets.matched(selector) };
            AddressRanges::union([&pods, &sets])
        };
        let mut all = remote.ranges();
        if let Some(selector) = &remote.selector {
            all = matched(selector).intersection(&all);
        }
        if let Some(selector) = &remote.not_selector {
            all = all.without(&matched(selector));
        }
        all
    }

    fn acquire_draft(&mut self, draft: HostIdentityDraft, changes: &mut Changes<K>) -> HostIdentity {
        let HostIdentityDraft { stage, direction, about, otherwise, own: definitions } = draft;
        let context = IdentityContext { direction, stage, ports: &[], is_remote: false, is_proxied: false };
        let otherwise = self.acquire_by_definition(context, otherwise, about.clone(), changes);
        let mut own = Vec::new();
        let mut used = BTreeSet::from([otherwise]);
        for (ranges, definition) in definitions {
            let id = self.acquire_by_definition(context, definition, about.clone(), changes);
            if !used.insert(id) {
                self.release_identity(id, changes);
            }
            if id != otherwise {
                own.extend(ranges.into_iter().map(|(first, last)| (first, last, id)));
            }
        }
        own.sort_unstable();
        own.dedup_by(|(first, last, id), (_, end, before)| {
            let can_merge = id == before && end.following() == Some(*first);
            if can_merge {
                *end = *last;
            }
            can_merge
        });
        HostIdentity { stage, direction, own, otherwise }
    }
}

/// Returns a profile that applies `action` to every connection.
fn profile_of(name: &Name, action: Action) -> Policy {
    let kind = Kind::Object(PolicyObjectKind::Profile);
    policy_of(PolicyId { name: name.clone(), namespace: None, kind }, vec![Rule::new(0, action)])
}

/// Returns a policy that has the same rules for ingress and egress, and whose selector matches no endpoint.
fn policy_of(id: PolicyId, rules: Vec<Rule>) -> Policy {
    Policy {
        id,
        tier: Tier::missing(""),
        stored_name: None,
        targets: Vec::new(),
        order: Order::LAST,
        selector: Selector::Global,
        stages: BTreeSet::from([Stage::Local]),
        ingress: Some(rules.clone()),
        egress: Some(rules),
    }
}
