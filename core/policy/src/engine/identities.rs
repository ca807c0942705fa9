//! Identities of pods, and all identities in use.

use std::collections::BTreeSet;

use tartan_model::Family;

use super::{
    Changes, Engine, Identity, IdentityId, Key, Likeness, MeshRole, PeerSetId, PortClass, either_way,
};
use crate::definition::Definition;
use crate::form::{Direction, Policy, Rule, Stage};
use crate::identity::{self, Applies, IdentityPart, Own, Whose};
use crate::index::{SelectorId, Slot};
use crate::occupant::Occupant;
use crate::stable_id;

/// The most policies that a word about an identity names.
const NAMED: usize = 3;
/// How many identities that were found are kept beside those in use.
const MOST_FOUND: usize = 1024;

impl<K: Key> Engine<K> {
    /// Finds the identities of endpoints anew. Of those on other nodes is judged what they receive from here: this node
    /// knows its own endpoints before those nodes do.
    pub(super) fn identify(&mut self, slots: BTreeSet<Slot>, changes: &mut Changes<K>) {
        if self.found.len() > MOST_FOUND + 2 * self.identities.len() {
            self.found.clear();
        }
        for slot in slots {
            let Some(known) = self.endpoints.get(slot) else { continue };
            if known.endpoint.is_host() {
                self.identify_host(slot, changes);
                continue;
            }
            let before = known.identities;
            let (key, is_remote) = (known.key.clone(), !known.endpoint.local);
            let is_in_segment = |address| self.segment.iter().any(|range| range.contains(address));
            let is_in_segment = known.endpoint.addresses.iter().copied().any(is_in_segment);
            let now = Direction::ALL.map(|direction| {
                let judges = !is_remote || is_in_segment || direction == Direction::Ingress;
                judges.then(|| self.acquire_identity(slot, direction, changes)).flatten()
            });
            for id in before.into_iter().flatten() {
                self.release_identity(id, changes);
            }
            if let Some(known) = self.endpoints.get_mut(slot) {
                known.identities = now;
            }
            if before != now && is_remote {
                changes.remote_pods.extend(self.addresses(slot));
            } else if before != now {
                changes.endpoints.insert(key);
            }
        }
    }

    fn acquire_identity(
        &mut self,
        slot: Slot,
        direction: Direction,
        changes: &mut Changes<K>,
    ) -> Option<IdentityId> {
        let likeness = self.likeness(slot, direction)?;
        match self.found.get(&likeness) {
            Some(None) => return None,
            Some(Some(id)) if self.identities.contains_key(id) => {
                self.identities.entry(*id).and_modify(|(_, users)| *users += 1);
                return Some(*id);
            }
            _ => {}
        }
        let Likeness { is_remote, is_asked, .. } = likeness;
        let ports = likeness.ports.clone();
        let whose = Whose { direction, stage: Stage::Local, ports: &ports, is_remote, is_asked };
        let Some((part, about)) = self.part_of_pod(slot, whose) else {
            self.found.insert(likeness, None);
            return None;
        };
        let id = self.acquire_part(whose, part, about, changes);
        self.found.insert(likeness, Some(id));
        Some(id)
    }

    /// What policies tell a pod by in a direction; None if none is about it.
    pub(crate) fn likeness(&self, slot: Slot, direction: Direction) -> Option<Likeness> {
        let selectors = self.index.picked_by(slot).filter(|id| self.subjects.get(*id).is_some());
        let selectors: Vec<SelectorId> = selectors.collect();
        if selectors.is_empty() {
            return None;
        }
        let endpoint = &self.endpoints.get(slot)?.endpoint;
        let conditions = self.own_conditions(slot, direction, &selectors);
        let role = match direction {
            Direction::Ingress => self.mesh_role(endpoint),
            Direction::Egress => MeshRole::default(),
        };
        Some(Likeness {
            direction,
            is_remote: !endpoint.local,
            is_asked: role.has_proxy,
            waypoint: role.waypoint,
            selectors,
            ports: endpoint.ports.clone(),
            conditions,
        })
    }

    /// What the policies about a pod come to, and a word about them; None if there are none.
    fn part_of_pod(&self, slot: Slot, whose: Whose<'_>) -> Option<(IdentityPart, String)> {
        let Whose { direction, is_asked, .. } = whose;
        let mut policies = self.policies_of_pod(slot, direction);
        if policies.is_empty() {
            return None;
        }
        if is_asked {
            policies = either_way(&policies, direction);
        }
        let policies: Vec<&Policy> = policies.iter().map(|policy| &**policy).collect();
        let occupants = self.occupants_of(slot);
        let of_own = |rule: &Rule| self.of_own(slot, &occupants, rule);
        Some((identity::identity(whose, &policies, &of_own, &self.ports), about(&policies)))
    }

    /// What of the conditions holds that rules about a pod have for the pod itself, in the order of policies.
    fn own_conditions(&self, slot: Slot, direction: Direction, selectors: &[SelectorId]) -> Vec<Own> {
        if self.own.policies.is_empty() {
            return Vec::new();
        }
        let ids = selectors.iter().filter_map(|id| self.subjects.get(*id)).flatten();
        let ids = ids.filter(|id| self.own.policies.contains(*id));
        let policies = ids.filter_map(|id| self.policies.get(id));
        let rules = policies.filter_map(|policy| policy.rules(direction)).flatten();
        let mut rules = rules.filter(|rule| rule.own.is_some()).peekable();
        if rules.peek().is_none() {
            return Vec::new();
        }
        let occupants = self.occupants_of(slot);
        rules.map(|rule| self.of_own(slot, &occupants, rule)).collect()
    }

    fn of_own(&self, slot: Slot, occupants: &[Occupant<'_>], rule: &Rule) -> Own {
        Own { applies: applies(occupants, rule), has_labels: self.has_labels_of(slot, rule) }
    }

    /// Uses an identity once more.
    pub(super) fn acquire_part(
        &mut self,
        whose: Whose<'_>,
        part: IdentityPart,
        about: String,
        changes: &mut Changes<K>,
    ) -> IdentityId {
        let Whose { direction, stage, is_remote, .. } = whose;
        let id = stable_id::assign(&(direction, stage, &part, &about), |id| {
            let (found, _) = self.identities.get(&id)?;
            let is_same = (found.direction, found.stage, &found.about) == (direction, stage, &about);
            Some(is_same && self.is_made_of(found, &part))
        });
        if let Some((_, users)) = self.identities.get_mut(&id) {
            *users += 1;
            return id;
        }
        let IdentityPart { classes, otherwise, too_much } = part;
        let otherwise = self.acquire_peer_set(otherwise, changes);
        let classes = classes.into_iter().map(|class| {
            let identity::ClassPart { protocol, first, last, clients, remotes } = class;
            let peers = self.acquire_peer_set(remotes, changes);
            PortClass { protocol, first, last, clients, peers }
        });
        let classes = classes.collect();
        let identity = Identity { direction, stage, classes, otherwise, about, is_remote, too_much };
        self.identities.insert(id, (identity, 1));
        changes.identities.insert(id);
        id
    }

    /// Whether an identity has the port classes and peer sets of a part.
    fn is_made_of(&self, identity: &Identity, part: &IdentityPart) -> bool {
        let is = |id: PeerSetId, definition: &Definition| {
            self.peer_sets.get(&id).is_some_and(|set| set.definition == *definition)
        };
        let classes = || identity.classes.iter().zip(&part.classes);
        identity.too_much == part.too_much
            && identity.classes.len() == part.classes.len()
            && is(identity.otherwise, &part.otherwise)
            && classes().all(|(own, class)| {
                (own.protocol, own.first, own.last) == (class.protocol, class.first, class.last)
                    && own.clients == class.clients
                    && is(own.peers, &class.remotes)
            })
    }

    pub(super) fn release_identity(&mut self, id: IdentityId, changes: &mut Changes<K>) {
        let Some((_, users)) = self.identities.get_mut(&id) else { return };
        *users -= 1;
        if *users > 0 {
            return;
        }
        let Some((identity, _)) = self.identities.remove(&id) else { return };
        changes.identities.insert(id);
        self.release_peer_set(identity.otherwise, changes);
        for class in identity.classes {
            self.release_peer_set(class.peers, changes);
        }
    }

    /// An endpoint as it is at each of its addresses.
    fn occupants_of(&self, slot: Slot) -> Vec<Occupant<'_>> {
        self.addresses(slot).into_iter().map(|address| self.occupant(address, Some(slot))).collect()
    }
}

/// For which connections of a pod a rule holds. Without an address of a family it does not matter there.
fn applies(occupants: &[Occupant<'_>], rule: &Rule) -> Applies {
    let Some(own) = &rule.own else { return Applies::Always };
    let fits = |family: Family| {
        let mut of_family = occupants.iter().filter(|one| Family::of(one.address) == family);
        of_family.next().map(|one| one.is(own))
    };
    let [v4, v6] = Family::ALL.map(fits);
    match (v4.or(v6).unwrap_or_default(), v6.or(v4).unwrap_or_default()) {
        (true, true) => Applies::Always,
        (true, false) => Applies::To(Family::Ipv4),
        (false, true) => Applies::To(Family::Ipv6),
        (false, false) => Applies::Never,
    }
}

/// A word about an identity: some of its policies. At most 100 bytes.
pub(super) fn about(policies: &[&Policy]) -> String {
    let names: Vec<String> = policies.iter().take(NAMED).map(|policy| policy.id.to_string()).collect();
    let more = policies.len().saturating_sub(NAMED);
    let text = names.join(", ");
    let text: String = text.chars().take(85).collect();
    if more > 0 { format!("{text} +{more}") } else { text }
}
