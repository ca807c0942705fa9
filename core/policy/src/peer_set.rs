//! A compiled peer set, which maps the address at the other end of a connection (the peer) to a verdict.
//!
//! Pod addresses are evaluated by the pod's labels and named ports. All other addresses get their verdict from
//! precomputed address ranges or, if rules select network sets, from a sequence of address set lookups.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashMap;
use tartan_model::{Cidr, Family, NameSet};

use crate::Selector;
use crate::address_sets::{AddressSetId, AddressSets, PeerDefinitions};
use crate::definition::{PeerDefinition, PeerSetDefinition, RuleDefinition};
use crate::form::{Action, Direction, Endpoint, NamedPort, StageVerdict, TierDefault};
use crate::index::SelectorId;
use crate::names;
use crate::network_sets::{NetworkSets, SetsAtAddress};
use crate::ranges::{AddressRanges, Point, split_at_boundaries};

/// An inclusive address range and its verdict.
pub type RangeVerdict = (IpAddr, IpAddr, StageVerdict);

/// Maximum number of address sets that one rule looks up one by one. A rule with more peer conditions gets a single
/// merged set.
const MAX_SETS_PER_RULE: usize = 8;

/// The default verdicts of a peer set, for addresses that have no entry of their own.
///
/// A peer set maps the address at the other end of a connection to a verdict. Use
/// [`Engine::peer_set_entry`](crate::Engine::peer_set_entry) to read its entries for individual pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerSetView<'a> {
    /// The direction of the connections. Peers are clients for ingress and servers for egress.
    pub direction: Direction,
    /// If true, the peer's address is taken from the packet header, before any NAT.
    pub by_packet: bool,
    /// True if a rule with the `Log` action is reachable.
    pub is_logged: bool,
    /// True if the peer set belongs to the ingress policies of pods on other nodes. It then gives correct verdicts only
    /// for local pods, has no tiers and no logging, and each of its ranges is a whole address family.
    pub is_remote_ingress: bool,
    /// Sorted, disjoint address ranges with their verdicts. Empty if `tiers` is used.
    pub ranges: &'a [RangeVerdict],
    /// The verdict for addresses that neither `ranges` nor `tiers` decides.
    pub otherwise: StageVerdict,
    /// Address set lookups by tier, in evaluation order. Used instead of `ranges` when rules select network sets.
    pub tiers: &'a [PeerTier],
}

/// The rules of one tier, compiled into a sequence of address set lookups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerTier {
    /// The sets in lookup order, each with the verdict for its members. `None` continues with the next tier.
    pub steps: Vec<(PeerLookup, Option<StageVerdict>)>,
    /// The verdict for addresses in none of the sets. `None` continues with the next tier.
    pub end: Option<StageVerdict>,
}

/// A set in which a tier looks up the peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerLookup<A = u64> {
    /// The address set with this ID.
    Addresses(A),
    /// The addresses that the client has looked up by these names.
    Names(Arc<NameSet>),
}

impl PeerLookup {
    pub fn address_set(&self) -> Option<u64> {
        if let PeerLookup::Addresses(id) = self { Some(*id) } else { None }
    }
}

/// A peer set's verdicts for addresses that belong to no pod. [`PeerSetView`] describes the fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NonPodVerdicts {
    pub(crate) ranges: Vec<RangeVerdict>,
    pub(crate) otherwise: StageVerdict,
    pub(crate) tiers: Vec<PeerTier>,
}

impl NonPodVerdicts {
    /// Returns the IDs of the address sets that the tiers look up. An ID can occur more than once.
    pub(crate) fn address_sets(&self) -> impl Iterator<Item = AddressSetId> {
        self.tiers.iter().flat_map(|tier| &tier.steps).filter_map(|(set, _)| set.address_set())
    }

    pub(crate) fn name_sets(&self) -> impl Iterator<Item = &Arc<NameSet>> {
        let steps = self.tiers.iter().flat_map(|tier| &tier.steps);
        steps.filter_map(|(set, _)| if let PeerLookup::Names(names) = set { Some(names) } else { None })
    }

    /// Returns the verdict that `ranges` and `otherwise` give an address.
    fn by_range(&self, address: IpAddr) -> StageVerdict {
        let at = self.ranges.partition_point(|(_, last, _)| *last < address);
        let found = self.ranges.get(at).filter(|(first, ..)| *first <= address);
        found.map_or(self.otherwise, |(_, _, verdict)| *verdict)
    }

    /// Returns verdicts that treat all addresses of a family like the one in `typical`.
    pub(crate) fn uniform_like(&self, typical: &[IpAddr]) -> NonPodVerdicts {
        let whole_family = |address: &IpAddr| {
            let all = Cidr::everything(Family::of(*address));
            (all.first(), all.last(), self.by_range(*address))
        };
        let ranges = typical.iter().map(whole_family).filter(|(.., verdict)| *verdict != self.otherwise);
        NonPodVerdicts { ranges: ranges.collect(), otherwise: self.otherwise, tiers: Vec::new() }
    }
}

/// A pod at one of its addresses, together with the network sets that contain that address.
pub(crate) struct PodAtAddress<'a> {
    pub(crate) address: IpAddr,
    pub(crate) pod: &'a Endpoint,
    /// Sorted IDs of the selectors that match the pod.
    pub(crate) matched_by: Vec<SelectorId>,
    pub(crate) sets: &'a SetsAtAddress<'a>,
}

/// A reference-counted peer set, with indexes that quickly find the rules that match a pod.
#[derive(Debug, Clone)]
pub(crate) struct CompiledPeerSet {
    pub(crate) definition: PeerSetDefinition,
    pub(crate) users: usize,
    pub(crate) non_pod: NonPodVerdicts,
    /// The verdicts by CIDR, if the peer set has CIDRs and belongs to the ingress policies of remote pods. The kernel
    /// has no ranges for such a peer set, so a local pod needs an entry where these verdicts differ from `non_pod`.
    by_cidr: Option<Box<NonPodVerdicts>>,
    /// The peer conditions of all rules, in evaluation order. The `u32` values in the fields below are indexes into
    /// this list.
    peers: Vec<CompiledPeer>,
    /// For each tier, its range in `peers` and its default action.
    tiers: Vec<(Range<u32>, TierDefault)>,
    by_selector: HashMap<SelectorId, Vec<u32>>,
    by_set_selector: HashMap<SelectorId, Vec<u32>>,
    /// Peer conditions that have no selector but require a named port.
    named: Vec<u32>,
    /// Peer conditions that require neither a selector match nor a named port, and therefore must be checked for every
    /// address.
    plain: Vec<u32>,
    /// True if any existing network set affects a verdict, for pod addresses or other addresses.
    uses_sets: bool,
}

/// One peer condition of a rule, with the rule's action and the IDs of the condition's selectors.
#[derive(Debug, Clone)]
struct CompiledPeer {
    action: Action,
    /// `None` matches any peer.
    condition: Option<Arc<PeerDefinition>>,
    pods: SelectorIds,
    sets: SelectorIds,
    scope: NonPodScope,
    /// True if the condition selects or excludes at least one existing network set.
    uses_sets: bool,
}

/// The IDs of a peer condition's selectors in one selector index.
#[derive(Debug, Clone, Copy, Default)]
struct SelectorIds {
    selector: Option<SelectorId>,
    not_selector: Option<SelectorId>,
}

/// The non-pod addresses that a peer condition can match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NonPodScope {
    None,
    /// The addresses in the condition's CIDRs.
    Nets,
    /// Addresses that depend on the contents of network sets.
    Sets,
}

impl CompiledPeerSet {
    /// Compiles a definition. `id` registers a selector in the endpoint index and returns its ID, and `id_in_sets` does
    /// so in the network set index.
    ///
    /// The verdicts for non-pod addresses start as "deny". The caller fills them in from [`CompiledPeerSet::plan`].
    pub(crate) fn new(
        definition: PeerSetDefinition,
        mut id: impl FnMut(&Selector) -> SelectorId,
        mut id_in_sets: impl FnMut(&Selector) -> SelectorId,
    ) -> CompiledPeerSet {
        let mut peers = Vec::with_capacity(definition.peers().count());
        let mut tiers: Vec<(Range<u32>, TierDefault)> =
            definition.tiers.iter().map(|tier| (0..0, tier.end)).collect();
        for (tier_index, action, condition) in definition.peers() {
            let pods = SelectorIds::of(condition, &mut id);
            let uses_sets = condition.is_some_and(|condition| !condition.remote.pods_only);
            let sets =
                if uses_sets { SelectorIds::of(condition, &mut id_in_sets) } else { SelectorIds::default() };
            let condition = condition.cloned();
            peers.push(CompiledPeer {
                action,
                condition,
                pods,
                sets,
                scope: NonPodScope::None,
                uses_sets: false,
            });
            if let Some((range, _)) = tiers.get_mut(tier_index) {
                let end = position(peers.len());
                *range = if range.start == range.end { end - 1..end } else { range.start..end };
            }
        }
        let otherwise = StageVerdict::Deny;
        let mut set = CompiledPeerSet {
            definition,
            users: 1,
            non_pod: NonPodVerdicts { ranges: Vec::new(), otherwise, tiers: Vec::new() },
            by_cidr: None,
            peers,
            tiers,
            by_selector: HashMap::new(),
            by_set_selector: HashMap::new(),
            named: Vec::new(),
            plain: Vec::new(),
            uses_sets: false,
        };
        set.build_indexes();
        let by_cidr = set.definition.is_remote_ingress().then(|| set.verdicts_by_range());
        set.by_cidr = by_cidr.filter(|verdicts| !verdicts.ranges.is_empty()).map(Box::new);
        set
    }

    fn build_indexes(&mut self) {
        for (at, peer) in self.peers.iter().enumerate() {
            let at = position(at);
            if let Some(id) = peer.sets.selector {
                self.by_set_selector.entry(id).or_default().push(at);
            }
            match (peer.pods.selector, &peer.condition) {
                (Some(id), _) => self.by_selector.entry(id).or_default().push(at),
                (None, Some(condition)) if condition.port.is_some() => self.named.push(at),
                (None, _) => self.plain.push(at),
            }
        }
    }

    /// Returns the IDs of the peer set's selectors in the endpoint index.
    pub(crate) fn selectors(&self) -> impl Iterator<Item = SelectorId> + use<'_> {
        self.peers.iter().flat_map(|peer| peer.pods.ids())
    }

    /// Returns the IDs of the peer set's selectors in the network set index.
    pub(crate) fn set_selectors(&self) -> impl Iterator<Item = SelectorId> + use<'_> {
        self.peers.iter().flat_map(|peer| peer.sets.ids())
    }

    /// Returns true if the endpoint can have its own entry in this peer set. Only pods can, and in some peer sets only
    /// local pods.
    pub(crate) fn can_have_entry(&self, endpoint: &Endpoint) -> bool {
        !endpoint.is_host() && (endpoint.local || !self.definition.local_peers_only)
    }

    /// Returns true if named ports can affect the verdict of an endpoint that none of the selectors matches.
    pub(crate) fn matches_by_named_port(&self) -> bool {
        let excludes =
            |peer: &CompiledPeer| peer.condition.as_ref().is_some_and(|it| !it.not_ports.is_empty());
        !self.named.is_empty() || self.peers.iter().any(excludes)
    }

    /// Returns true if the peer set's CIDRs are resolved to entries for local pods.
    pub(crate) fn has_cidr_entries(&self) -> bool {
        self.by_cidr.is_some()
    }

    /// Returns true if a local pod with this address may need an entry because of the peer set's CIDRs.
    pub(crate) fn needs_cidr_entry(&self, address: IpAddr) -> bool {
        self.by_cidr.as_ref().is_some_and(|exact| exact.by_range(address) != self.non_pod.by_range(address))
    }

    /// Returns true if any existing network set affects a verdict.
    pub(crate) fn uses_sets(&self) -> bool {
        self.uses_sets
    }

    /// Rechecks which peer conditions match existing network sets. Returns true if the [`NonPodScope`] of any condition
    /// changed.
    pub(crate) fn refresh_scopes<K: Clone + Ord>(&mut self, sets: &NetworkSets<K>) -> bool {
        let mut has_changed = false;
        for peer in &mut self.peers {
            let before = peer.scope;
            peer.refresh_scope(sets);
            has_changed |= peer.scope != before;
        }
        self.uses_sets = self.peers.iter().any(|peer| peer.uses_sets);
        has_changed
    }

    /// Plans the verdicts for non-pod addresses.
    ///
    /// A peer set that is evaluated only for local pods needs no address sets, because the pods' own entries already
    /// account for network sets.
    pub(crate) fn plan(&self) -> VerdictPlan {
        let has_names =
            |peer: &CompiledPeer| peer.condition.as_ref().is_some_and(|it| it.remote.names.is_some());
        let by_ranges = self.peers.iter().all(|peer| peer.scope != NonPodScope::Sets && !has_names(peer));
        if self.definition.local_peers_only || by_ranges {
            return VerdictPlan::Ranges(self.verdicts_by_range());
        }
        let mut peers = self.peers.iter();
        let mut plans = Vec::new();
        for tier in &self.definition.tiers {
            let mut plan = TierPlan { steps: Vec::new(), end: tier_default_verdict(tier.end) };
            for rule in &tier.rules {
                let size = rule.peers.as_ref().map_or(1, BTreeSet::len);
                let of_rule = peers.by_ref().take(size).filter(|peer| peer.scope != NonPodScope::None);
                plan.add(rule, of_rule.filter_map(|peer| peer.condition.clone()).collect());
            }
            match plans.last_mut().filter(|before: &&mut TierPlan| before.can_merge_with_next()) {
                Some(before) => before.append(plan),
                None => plans.push(plan),
            }
        }
        VerdictPlan::Tiers(plans)
    }

    /// Returns the verdict for peers that no tier allows or denies.
    pub(crate) fn default_verdict(&self) -> StageVerdict {
        if self.definition.by_packet { StageVerdict::Undecided } else { StageVerdict::Allow }
    }

    /// Returns the verdict for a pod at one of its addresses.
    pub(crate) fn evaluate(&self, target: &PodAtAddress<'_>) -> StageVerdict {
        let of = |map: &HashMap<SelectorId, Vec<u32>>, ids: &[SelectorId]| -> Vec<u32> {
            ids.iter().filter_map(|id| map.get(id)).flatten().copied().collect()
        };
        let matched = of(&self.by_selector, &target.matched_by).into_iter();
        let by_sets = of(&self.by_set_selector, &target.sets.matched_by).into_iter();
        let matches = |at: &u32| self.peer(*at).is_some_and(|peer| peer.matches(target));
        let candidates = matched.chain(by_sets).chain(self.named.iter().copied());
        let mut matching: BTreeSet<u32> = candidates.filter(matches).collect();
        if !matching.is_empty() && self.only_allows() {
            return StageVerdict::Allow;
        }
        matching.extend(self.plain.iter().copied().filter(matches));
        self.verdict(&matching)
    }

    /// Returns the verdict for an address that belongs to no pod, and that the client has not looked up.
    pub(crate) fn evaluate_address(&self, address: IpAddr, sets: &AddressSets) -> StageVerdict {
        for tier in &self.non_pod.tiers {
            let step = tier
                .steps
                .iter()
                .find(|(set, _)| set.address_set().is_some_and(|id| sets.contains(id, address)));
            if let Some(verdict) = step.map_or(tier.end, |(_, verdict)| *verdict) {
                return verdict;
            }
        }
        self.non_pod.by_range(address)
    }

    fn peer(&self, at: u32) -> Option<&CompiledPeer> {
        self.peers.get(usize::try_from(at).ok()?)
    }

    fn only_allows(&self) -> bool {
        self.tiers.len() == 1 && self.peers.iter().all(|peer| peer.action == Action::Allow)
    }

    /// Computes the verdicts for non-pod addresses from CIDRs alone, by splitting the address space where the verdict
    /// changes.
    fn verdicts_by_range(&self) -> NonPodVerdicts {
        let any_peer = |at: &u32| self.peer(*at).is_some_and(|peer| peer.condition.is_none());
        let always: BTreeSet<u32> = self.plain.iter().copied().filter(any_peer).collect();
        let otherwise = self.verdict(&always);
        let ranges_of = |at: &u32| Some((*at, self.peer(*at)?.condition.as_ref()?.remote.ranges()));
        let plain: Vec<(u32, AddressRanges)> = self.plain.iter().filter_map(ranges_of).collect();
        let mut ranges: Vec<RangeVerdict> = Vec::new();
        for family in Family::ALL {
            let of_family = plain.iter().flat_map(|(at, nets)| {
                let nets = nets.iter().filter(move |(first, _)| Family::of(*first) == family);
                nets.map(move |(first, last)| (first, last, *at))
            });
            split_at_boundaries(of_family, Cidr::everything(family).last(), |first, last, covering| {
                let verdict = self.verdict(&(&always | covering));
                match ranges.last_mut() {
                    Some((_, end, same)) if *same == verdict && end.following() == Some(first) => {
                        *end = last;
                    }
                    _ => ranges.push((first, last, verdict)),
                }
                Some(())
            });
        }
        ranges.retain(|(_, _, verdict)| *verdict != otherwise);
        NonPodVerdicts { ranges, otherwise, tiers: Vec::new() }
    }

    /// Returns the verdict for a peer, given the indexes of the peer conditions that it matches.
    fn verdict(&self, matching: &BTreeSet<u32>) -> StageVerdict {
        for (range, end) in &self.tiers {
            let first = matching.range(range.clone()).next().and_then(|at| self.peer(*at));
            let decided = first.map_or(tier_default_verdict(*end), |peer| action_verdict(peer.action));
            if let Some(verdict) = decided {
                return verdict;
            }
        }
        self.default_verdict()
    }
}

/// A peer set's verdicts for non-pod addresses, before the address sets that they need have been allocated.
pub(crate) enum VerdictPlan {
    /// The verdicts depend only on CIDRs.
    Ranges(NonPodVerdicts),
    /// The verdicts need address set lookups.
    Tiers(Vec<TierPlan>),
}

/// A [`PeerTier`] that holds the definitions of its address sets instead of their IDs.
pub(crate) struct TierPlan {
    steps: Vec<(PeerLookup<PeerDefinitions>, Option<StageVerdict>)>,
    end: Option<StageVerdict>,
}

impl TierPlan {
    /// Appends a rule. `peers` holds the rule's peer conditions that can match a non-pod address.
    fn add(&mut self, rule: &RuleDefinition, peers: PeerDefinitions) {
        let verdict = action_verdict(rule.action);
        if rule.peers.is_none() {
            self.end = verdict;
        } else if peers.len() > MAX_SETS_PER_RULE {
            self.steps.push((PeerLookup::Addresses(peers), verdict));
        } else {
            self.steps.extend(peers.into_iter().map(|peer| (PeerLookup::Addresses([peer].into()), verdict)));
        }
        self.steps.extend(names::set_of(rule).map(|names| (PeerLookup::Names(names), verdict)));
    }

    /// Returns true if every lookup gives a final verdict and all other addresses continue to the next tier. Such a
    /// tier can be merged with the next one.
    fn can_merge_with_next(&self) -> bool {
        self.end.is_none() && self.steps.iter().all(|(_, verdict)| verdict.is_some())
    }

    /// Merges the next tier into this one.
    fn append(&mut self, next: TierPlan) {
        self.steps.extend(next.steps);
        self.end = next.end;
    }

    /// Converts the plan into a [`PeerTier`], calling `id` to get the ID of each address set.
    pub(crate) fn with_ids(self, mut id: impl FnMut(&PeerDefinitions) -> AddressSetId) -> PeerTier {
        let step = |(set, verdict)| match set {
            PeerLookup::Addresses(peers) => (PeerLookup::Addresses(id(&peers)), verdict),
            PeerLookup::Names(names) => (PeerLookup::Names(names), verdict),
        };
        let steps = self.steps.into_iter().map(step).collect();
        PeerTier { steps, end: self.end }
    }
}

impl SelectorIds {
    fn of(
        condition: Option<&Arc<PeerDefinition>>,
        id: &mut impl FnMut(&Selector) -> SelectorId,
    ) -> SelectorIds {
        let Some(condition) = condition else { return SelectorIds::default() };
        let selector = condition.remote.selector.as_ref().map(&mut *id);
        SelectorIds { selector, not_selector: condition.remote.not_selector.as_ref().map(id) }
    }

    fn ids(self) -> impl Iterator<Item = SelectorId> {
        self.selector.into_iter().chain(self.not_selector)
    }
}

impl CompiledPeer {
    /// Recomputes `scope` and `uses_sets` from the network sets that currently exist.
    fn refresh_scope<K: Clone + Ord>(&mut self, sets: &NetworkSets<K>) {
        let Some(condition) = &self.condition else {
            self.scope = NonPodScope::Nets;
            return;
        };
        let (selector, port) = (&condition.remote.selector, &condition.port);
        let matches_any_set = |id: Option<SelectorId>| id.is_some_and(|id| sets.matches_any_set(id));
        let declares = |port: &NamedPort| {
            !condition.remote.pods_only && !sets.with_named_port(selector.as_ref(), port).is_empty()
        };
        let is_selected = matches_any_set(self.sets.selector);
        let declares_port = port.as_ref().is_some_and(declares);
        let excludes = matches_any_set(self.sets.not_selector) || condition.not_ports.iter().any(declares);
        self.uses_sets = is_selected || declares_port || excludes;
        let has_no_nets = condition.remote.nets.as_ref().is_some_and(Vec::is_empty);
        self.scope = if has_no_nets || selector.is_some() && !is_selected || port.is_some() && !declares_port
        {
            NonPodScope::None
        } else if self.uses_sets {
            NonPodScope::Sets
        } else {
            NonPodScope::Nets
        };
    }

    fn matches(&self, target: &PodAtAddress<'_>) -> bool {
        let Some(condition) = &self.condition else { return true };
        let (remote, address) = (&condition.remote, target.address);
        let is_in =
            |ids: &[SelectorId], id: Option<SelectorId>| id.is_some_and(|id| ids.binary_search(&id).is_ok());
        let is = |pods, sets| is_in(&target.matched_by, pods) || is_in(&target.sets.matched_by, sets);
        // A named port counts only if the endpoint that declares it also matches the selector.
        let has = |ids: &[SelectorId], id: Option<SelectorId>| id.is_none() || is_in(ids, id);
        let declares = |port: &NamedPort| {
            let declares_port = |(matched_by, ports): &(Vec<SelectorId>, &[NamedPort])| {
                has(matched_by, self.sets.selector) && ports.contains(port)
            };
            has(&target.matched_by, self.pods.selector) && target.pod.ports.contains(port)
                || !remote.pods_only && target.sets.named_ports.iter().any(declares_port)
        };
        (remote.selector.is_none() || is(self.pods.selector, self.sets.selector))
            && !is(self.pods.not_selector, self.sets.not_selector)
            && remote.nets.as_ref().is_none_or(|nets| nets.iter().any(|net| net.contains(address)))
            && !remote.not_nets.iter().any(|net| net.contains(address))
            && condition.port.as_ref().is_none_or(declares)
            && !condition.not_ports.iter().any(declares)
    }
}

/// Returns the verdict of a matching rule, or `None` to continue with the next tier. Definitions never contain `Log`
/// rules.
fn action_verdict(action: Action) -> Option<StageVerdict> {
    match action {
        Action::Allow => Some(StageVerdict::Allow),
        Action::Deny => Some(StageVerdict::Deny),
        Action::Pass | Action::Log => None,
    }
}

fn tier_default_verdict(end: TierDefault) -> Option<StageVerdict> {
    match end {
        TierDefault::Deny => Some(StageVerdict::Deny),
        TierDefault::Pass => None,
    }
}

fn position(at: usize) -> u32 {
    u32::try_from(at).unwrap_or(u32::MAX)
}
