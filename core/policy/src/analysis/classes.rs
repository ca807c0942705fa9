//! Divides all groups into the classes that a list of rules treats alike.
//!
//! Most conditions match only a few groups, which an index of the selectors finds. Those groups are listed as exceptions.
//! The classes of the remaining groups depend only on the broad conditions, so many lists of rules share them.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use hashbrown::HashMap;

use super::budget::{Budget, PAIR_STEPS, TooLarge};
use super::groups::{Groups, Kind};
use crate::engine::Key;
use crate::form::{NamedPort, PeerMatch};
use crate::index::SelectorId;
use crate::occupant::Occupant;
use crate::{MatchCriteria, Rulebook};

/// Finds the groups that match the conditions of rules.
pub(super) struct Classifier<'a> {
    criteria: &'a MatchCriteria,
    groups: &'a Groups<'a>,
    /// For each group, the pods and network sets at its primary address and at its source address towards pods.
    occupants: Vec<[Vec<Occupant<'a>>; 2]>,
    /// For each group, the number of its role in the service mesh, which decides how its connections travel.
    roles: Vec<usize>,
    /// The groups with an occupant that a selector matches, sorted.
    by_selector: HashMap<SelectorId, Vec<usize>>,
    conditions: HashMap<PeerMatch, Rc<Condition>>,
    partitions: HashMap<PartitionKey, Rc<Partition>>,
}

/// The groups that a peer condition may match.
pub(super) struct Condition {
    number: usize,
    /// How each group matches, at both of its addresses. Groups that match in no way are absent.
    pub(super) groups: BTreeMap<usize, [GroupMatch; 2]>,
}

/// How a group matches one peer condition of a rule.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct GroupMatch {
    pub(super) is_match: bool,
    /// True if the condition has DNS names, and admits the group's address for them.
    pub(super) may_match_by_name: bool,
    /// True if an endpoint at the address has named ports and also matches the condition's selector.
    pub(super) has_named_ports: bool,
}

/// The numbers of the broad conditions, the port names in use, and the index of the groups' address.
type PartitionKey = (Vec<usize>, Vec<String>, usize);

/// The classes of all groups under a set of broad conditions.
struct Partition {
    class_of: Vec<usize>,
    members: Vec<Vec<usize>>,
}

/// All properties of a group that the broad conditions can match on.
#[derive(PartialEq, Eq, Hash)]
struct ClassKey {
    is_pod: bool,
    role: usize,
    matches: Vec<GroupMatch>,
    /// The group's named ports, limited to names that the rules use.
    ports: Vec<NamedPort>,
    /// The group's index if it needs a class of its own: its address has no unique owner, or several endpoints there
    /// have named ports.
    unique_group: Option<usize>,
}

/// The classes into which a list of rules divides all peer groups.
pub(super) struct PeerClasses {
    partition: Rc<Partition>,
    /// The class of the groups in each class of `partition`, apart from the exceptions.
    usual: Vec<Option<usize>>,
    exceptions: BTreeMap<usize, Option<usize>>,
    /// One group of each class.
    pub(super) representatives: Vec<usize>,
}

impl PeerClasses {
    /// Returns a group's class, or None if client and server would be the same party.
    pub(super) fn class_of(&self, group: usize) -> Option<usize> {
        match self.exceptions.get(&group) {
            Some(class) => *class,
            None => *self.usual.get(*self.partition.class_of.get(group)?)?,
        }
    }
}

impl<'a> Classifier<'a> {
    /// `survey` is the rulebook's index among the surveys that `groups` was built from.
    pub(super) fn new<K: Key>(
        rulebook: &'a Rulebook<K>,
        groups: &'a Groups<'a>,
        survey: usize,
    ) -> Classifier<'a> {
        let criteria = rulebook.criteria();
        let (mut occupants, mut roles, mut numbers) = (Vec::new(), Vec::new(), HashMap::new());
        let mut by_selector: HashMap<SelectorId, Vec<usize>> = HashMap::new();
        for group in 0..groups.count() {
            let addresses = [false, true].map(|to_pods| groups.get(group)?.address(survey, to_pods));
            let both = addresses
                .map(|address| address.map(|it| rulebook.engine().occupants(it)).unwrap_or_default());
            let mut selectors = BTreeSet::new();
            for occupant in both.iter().flatten() {
                selectors.extend(criteria.selectors_of(occupant).into_iter().flatten());
            }
            for selector in selectors {
                by_selector.entry(selector).or_default().push(group);
            }
            let pod = both.iter().flatten().find_map(|occupant| Some(occupant.pod.as_ref()?.0));
            let next = numbers.len();
            roles.push(
                *numbers
                    .entry(pod.map(|pod| rulebook.engine().mesh_role(pod)).unwrap_or_default())
                    .or_insert(next),
            );
            occupants.push(both);
        }
        Classifier {
            criteria,
            groups,
            occupants,
            roles,
            by_selector,
            conditions: HashMap::new(),
            partitions: HashMap::new(),
        }
    }

    /// Returns true if a group's address has exactly one possible owner.
    pub(super) fn has_one_owner(&self, group: usize, to_pods: bool) -> bool {
        self.occupants_at(group, usize::from(to_pods)).len() == 1
    }

    fn occupants_at(&self, group: usize, address: usize) -> &[Occupant<'a>] {
        self.occupants.get(group).and_then(|both| both.get(address)).map_or(&[], Vec::as_slice)
    }

    pub(super) fn condition(
        &mut self,
        remote: &PeerMatch,
        budget: &Budget,
    ) -> Result<Rc<Condition>, TooLarge> {
        if let Some(known) = self.conditions.get(remote) {
            return Ok(Rc::clone(known));
        }
        let selector = remote.selector.as_ref().filter(|_| remote.names.is_none());
        let candidates = match selector.and_then(|selector| self.criteria.selector_id(selector)) {
            Some(id) => self.by_selector.get(&id).cloned().unwrap_or_default(),
            None => Vec::from_iter(0..self.groups.count()),
        };
        budget.spend(2 * candidates.len())?;
        let mut groups = BTreeMap::new();
        for group in candidates {
            let both = [0, 1].map(|address| GroupMatch::of(remote, self.occupants_at(group, address)));
            if both != [GroupMatch::default(); 2] {
                groups.insert(group, both);
            }
        }
        let condition = Rc::new(Condition { number: self.conditions.len(), groups });
        self.conditions.insert(remote.clone(), Rc::clone(&condition));
        Ok(condition)
    }

    /// Divides all groups by these conditions and port names. `to_pods` chooses the groups' source addresses towards pods.
    /// `absent` is a group that is no peer.
    pub(super) fn classify(
        &mut self,
        conditions: &[Rc<Condition>],
        port_names: &BTreeSet<&str>,
        to_pods: bool,
        absent: Option<usize>,
        budget: &Budget,
    ) -> Result<PeerClasses, TooLarge> {
        let address = usize::from(to_pods);
        let distinct: BTreeMap<usize, &Condition> = conditions.iter().map(|it| (it.number, &**it)).collect();
        let is_broad = |it: &&Condition| it.groups.len().pow(2) > self.groups.count();
        let (broad, narrow): (Vec<&Condition>, Vec<&Condition>) = distinct.into_values().partition(is_broad);
        let partition = self.partition(&broad, port_names, address, budget)?;

        let mut narrow_matches: BTreeMap<usize, Vec<(usize, [GroupMatch; 2])>> = BTreeMap::new();
        for condition in narrow {
            for (group, both) in &condition.groups {
                narrow_matches.entry(*group).or_default().push((condition.number, *both));
            }
        }
        let mut exceptions = BTreeMap::from_iter(absent.map(|group| (group, None)));
        let mut representatives = Vec::new();
        let mut numbers = HashMap::new();
        for (group, matches) in narrow_matches {
            if absent != Some(group) {
                let class =
                    numbers.entry((partition.class_of.get(group).copied(), matches)).or_insert_with(|| {
                        representatives.push(group);
                        representatives.len() - 1
                    });
                exceptions.insert(group, Some(*class));
            }
        }
        let mut usual = Vec::new();
        for members in &partition.members {
            let first = members.iter().find(|group| !exceptions.contains_key(*group));
            usual.push(first.map(|_| representatives.len()));
            representatives.extend(first);
        }
        budget.spend(PAIR_STEPS * exceptions.len())?;
        Ok(PeerClasses { partition, usual, exceptions, representatives })
    }

    fn partition(
        &mut self,
        conditions: &[&Condition],
        port_names: &BTreeSet<&str>,
        address: usize,
        budget: &Budget,
    ) -> Result<Rc<Partition>, TooLarge> {
        let numbers = conditions.iter().map(|condition| condition.number).collect();
        let key = (numbers, port_names.iter().map(|name| (*name).to_owned()).collect(), address);
        if let Some(known) = self.partitions.get(&key) {
            return Ok(Rc::clone(known));
        }
        budget.spend(self.groups.count() * (PAIR_STEPS + conditions.len()))?;
        let mut partition = Partition { class_of: Vec::new(), members: Vec::new() };
        let mut classes: HashMap<ClassKey, usize> = HashMap::new();
        for group in 0..self.groups.count() {
            let next = classes.len();
            let class =
                *classes.entry(self.class_key(group, conditions, port_names, address)).or_insert(next);
            partition.class_of.push(class);
            match partition.members.get_mut(class) {
                Some(members) => members.push(group),
                None => partition.members.push(vec![group]),
            }
        }
        let partition = Rc::new(partition);
        self.partitions.insert(key, Rc::clone(&partition));
        Ok(partition)
    }

    fn class_key(
        &self,
        group: usize,
        conditions: &[&Condition],
        port_names: &BTreeSet<&str>,
        address: usize,
    ) -> ClassKey {
        let (occupants, any_peer) = (self.occupants_at(group, address), PeerMatch::default());
        let port_lists: Vec<&[NamedPort]> =
            occupants.iter().flat_map(|one| one.named_ports(&any_peer)).collect();
        let mut ports: Vec<NamedPort> = port_lists.concat();
        ports.retain(|port| port_names.contains(port.name.as_str()));
        ports.sort_unstable();
        let mut matches = Vec::new();
        for condition in conditions {
            let found = condition.groups.get(&group).and_then(|both| both.get(address));
            let mut found = found.copied().unwrap_or_default();
            // Named ports that no rule uses must not split the class.
            found.has_named_ports &= !ports.is_empty();
            matches.push(found);
        }
        ClassKey {
            is_pod: self.groups.get(group).is_some_and(|group| group.kind == Kind::Pod),
            role: self.roles.get(group).copied().unwrap_or_default(),
            matches,
            ports,
            unique_group: (occupants.len() != 1 || port_lists.len() > 1).then_some(group),
        }
    }
}

impl GroupMatch {
    fn of(remote: &PeerMatch, occupants: &[Occupant<'_>]) -> GroupMatch {
        let names = remote.names.as_ref();
        GroupMatch {
            is_match: occupants.iter().any(|one| one.matches(remote)),
            may_match_by_name: names
                .is_some_and(|names| occupants.iter().any(|one| names.admits(one.address))),
            has_named_ports: occupants.iter().any(|one| one.named_ports(remote).next().is_some()),
        }
    }
}
