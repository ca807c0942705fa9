//! Computes and caches the identities of pods, and keeps reference counts for all identities.

use std::collections::BTreeSet;

use tartan_model::Family;

use super::{
    Changes, Engine, Identity, IdentityCacheKey, IdentityId, Key, PeerSetId, PortClass, SharedIdentity,
};
use crate::definition::PeerSetDefinition;
use crate::form::{Direction, Policy, Rule, Stage};
use crate::identity::{self, Applies, IdentityContext, IdentityDefinition, OwnMatch};
use crate::index::{SelectorId, Slot};
use crate::mesh::guard::Guard;
use crate::occupant::Occupant;
use crate::stable_id;

/// Maximum number of policy names in an identity's description.
const MAX_DESCRIBED_POLICIES: usize = 3;
/// The identity cache is cleared when it exceeds twice the number of identities in use by more than this many entries.
const IDENTITY_CACHE_SLACK: usize = 1024;

impl<K: Key> Engine<K> {
    /// Recomputes the identities of these endpoints.
    ///
    /// Pods on other nodes also get an ingress identity, so that this node can evaluate the traffic that its own pods
    /// send to them. This node knows about its own pods before the other nodes do.
    pub(super) fn update_identities(&mut self, slots: BTreeSet<Slot>, changes: &mut Changes<K>) {
        if self.identity_cache.len() > IDENTITY_CACHE_SLACK + 2 * self.identities.len() {
            self.identity_cache.clear();
        }
        for slot in slots {
            let Some(entry) = self.endpoints.get(slot) else { continue };
            if entry.endpoint.is_host() {
                self.update_host_identities(slot, changes);
                continue;
            }
            let before = entry.identities;
            let (key, is_remote) = (entry.key.clone(), !entry.endpoint.local);
            let is_in_segment = |address| self.segment.iter().any(|range| range.contains(address));
            let is_in_segment = entry.endpoint.addresses.iter().copied().any(is_in_segment);
            let now = Direction::ALL.map(|direction| {
                let is_evaluated = !is_remote || is_in_segment || direction == Direction::Ingress;
                is_evaluated.then(|| self.acquire_identity(slot, direction, changes)).flatten()
            });
            for id in before.into_iter().flatten() {
                self.release_identity(id, changes);
            }
            if let Some(entry) = self.endpoints.get_mut(slot) {
                entry.identities = now;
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
        let cache_key = self.identity_cache_key(slot, direction)?;
        match self.identity_cache.get(&cache_key) {
            Some(None) => return None,
            Some(Some((id, serial))) => {
                if let Some(shared) = self.identities.get_mut(id).filter(|shared| shared.serial == *serial) {
                    shared.users += 1;
                    return Some(*id);
                }
            }
            None => {}
        }
        let is_remote = cache_key.is_remote;
        let is_proxied = direction == Direction::Ingress && cache_key.role.has_proxy;
        let ports = cache_key.ports.clone();
        let context =
            IdentityContext { direction, stage: Stage::Local, ports: &ports, is_remote, is_proxied };
        let Some((definition, about)) = self.define_pod_identity(slot, context) else {
            self.identity_cache.insert(cache_key, None);
            return None;
        };
        let id = self.acquire_by_definition(context, definition, about, changes);
        self.identity_cache.insert(cache_key, self.identities.get(&id).map(|shared| (id, shared.serial)));
        Some(id)
    }

    /// Returns a pod's key in the identity cache, or `None` if no policy selects the pod.
    fn identity_cache_key(&self, slot: Slot, direction: Direction) -> Option<IdentityCacheKey> {
        let selectors = self.index.matched_by(slot).filter(|id| self.policies_by_selector.get(*id).is_some());
        let selectors: Vec<SelectorId> = selectors.collect();
        if selectors.is_empty() {
            return None;
        }
        let endpoint = &self.endpoints.get(slot)?.endpoint;
        let conditions = self.check_own_conditions(slot, direction, &selectors);
        let role = self.mesh_role(endpoint);
        let is_client = role.is_istios() && direction == Direction::Egress;
        Some(IdentityCacheKey {
            direction,
            is_remote: !endpoint.local,
            namespace: endpoint
                .namespace
                .clone()
                .filter(|_| role.is_istios() || role.accepts_tunnels || role.has_plain_waypoint()),
            client: is_client.then(|| (endpoint.account.clone(), endpoint.addresses.clone())),
            role,
            selectors,
            ports: endpoint.ports.clone(),
            conditions,
        })
    }

    /// Compiles the policies that apply to a pod. Returns the identity's definition and description, or `None` if no
    /// policy applies.
    fn define_pod_identity(
        &self,
        slot: Slot,
        context: IdentityContext<'_>,
    ) -> Option<(IdentityDefinition, String)> {
        let policies = self.policies_of_pod(slot, context.direction);
        if policies.is_empty() {
            return None;
        }
        let policies: Vec<&Policy> = policies.iter().map(|policy| &**policy).collect();
        let occupants = self.occupants_of(slot);
        let own_match = |rule: &Rule| self.own_match(slot, &occupants, rule);
        Some((identity::identity(context, &policies, &own_match, &self.ports), describe_policies(&policies)))
    }

    /// Checks every rule that has a condition on the pod itself, and returns the results in a stable order.
    fn check_own_conditions(
        &self,
        slot: Slot,
        direction: Direction,
        selectors: &[SelectorId],
    ) -> Vec<OwnMatch> {
        if self.own_conditions.policies.is_empty() {
            return Vec::new();
        }
        let ids = selectors.iter().filter_map(|id| self.policies_by_selector.get(*id)).flatten();
        let ids = ids.filter(|id| self.own_conditions.policies.contains(*id));
        let policies = ids.filter_map(|id| self.policies.get(id)).map(Box::as_ref);
        let rules = policies.filter_map(|policy| policy.rules(direction)).flatten();
        let mut rules = rules.filter(|rule| rule.own.is_some()).peekable();
        if rules.peek().is_none() {
            return Vec::new();
        }
        let occupants = self.occupants_of(slot);
        rules.map(|rule| self.own_match(slot, &occupants, rule)).collect()
    }

    fn own_match(&self, slot: Slot, occupants: &[Occupant<'_>], rule: &Rule) -> OwnMatch {
        OwnMatch { applies: applies(occupants, rule), has_labels: self.matches_own_selector(slot, rule) }
    }

    /// Takes a reference to the identity with this definition, creating the identity and its peer sets if needed.
    pub(super) fn acquire_by_definition(
        &mut self,
        context: IdentityContext<'_>,
        definition: IdentityDefinition,
        about: String,
        changes: &mut Changes<K>,
    ) -> IdentityId {
        let IdentityContext { direction, stage, is_remote, .. } = context;
        let width = definition.otherwise.id_width();
        let id = stable_id::assign(&(direction, stage, &definition, &about), width, |id| {
            let existing = self.identity(id)?;
            let is_same =
                (existing.direction, existing.stage, &existing.description) == (direction, stage, &about);
            Some(is_same && self.matches_definition(existing, &definition))
        });
        if let Some(shared) = self.identities.get_mut(&id) {
            shared.users += 1;
            return id;
        }
        let IdentityDefinition { classes, otherwise, exceeds_limit } = definition;
        let otherwise = self.acquire_peer_set(otherwise, changes);
        let classes = classes.into_iter().map(|class| {
            let identity::PortClassDefinition { protocol, first, last, clients, peer_set } = class;
            let peers = self.acquire_peer_set(peer_set, changes);
            PortClass { protocol, first, last, clients, peers }
        });
        let classes = classes.collect();
        let identity =
            Identity { direction, stage, classes, otherwise, description: about, is_remote, exceeds_limit };
        self.last_serial += 1;
        self.identities.insert(id, SharedIdentity { identity, users: 1, serial: self.last_serial });
        changes.identities.insert(id);
        id
    }

    /// Returns true if an existing identity has the same port classes and peer sets as the definition.
    fn matches_definition(&self, identity: &Identity, definition: &IdentityDefinition) -> bool {
        let is = |id: PeerSetId, expected: &PeerSetDefinition| {
            self.peer_sets.get(&id).is_some_and(|set| set.definition == *expected)
        };
        let classes = || identity.classes.iter().zip(&definition.classes);
        identity.exceeds_limit == definition.exceeds_limit
            && identity.classes.len() == definition.classes.len()
            && is(identity.otherwise, &definition.otherwise)
            && classes().all(|(own, class)| {
                (own.protocol, own.first, own.last) == (class.protocol, class.first, class.last)
                    && own.clients == class.clients
                    && is(own.peers, &class.peer_set)
            })
    }

    pub(super) fn release_identity(&mut self, id: IdentityId, changes: &mut Changes<K>) {
        let Some(SharedIdentity { users, .. }) = self.identities.get_mut(&id) else { return };
        *users -= 1;
        if *users > 0 {
            return;
        }
        let Some(SharedIdentity { identity, .. }) = self.identities.remove(&id) else { return };
        changes.identities.insert(id);
        self.release_peer_set(identity.otherwise, changes);
        for class in identity.classes {
            self.release_peer_set(class.peers, changes);
        }
    }

    /// Returns an [`Occupant`] for each of the endpoint's addresses.
    fn occupants_of(&self, slot: Slot) -> Vec<Occupant<'_>> {
        self.addresses(slot).into_iter().map(|address| self.occupant(address, Some(slot))).collect()
    }
}

/// Returns the address families for which a rule's condition on the pod itself holds. If the pod has addresses of only
/// one family, the result for that family is used for both.
fn applies(occupants: &[Occupant<'_>], rule: &Rule) -> Applies {
    let Some(own) = &rule.own else { return Applies::Always };
    let matches = |family: Family| {
        let mut of_family = occupants.iter().filter(|one| Family::of(one.address) == family);
        of_family.next().map(|one| one.matches(own))
    };
    let [v4, v6] = Family::ALL.map(matches);
    match (v4.or(v6).unwrap_or_default(), v6.or(v4).unwrap_or_default()) {
        (true, true) => Applies::Always,
        (true, false) => Applies::To(Family::Ipv4),
        (false, true) => Applies::To(Family::Ipv6),
        (false, false) => Applies::Never,
    }
}

/// Describes an identity by naming its first few policies. The result is at most 100 bytes long.
pub(super) fn describe_policies(policies: &[&Policy]) -> String {
    let policies: Vec<&Policy> = policies.iter().copied().filter(|policy| !Guard::is_guard(policy)).collect();
    let names: Vec<String> =
        policies.iter().take(MAX_DESCRIBED_POLICIES).map(|policy| policy.id.to_string()).collect();
    let more = policies.len().saturating_sub(MAX_DESCRIBED_POLICIES);
    let text = names.join(", ");
    let text: String = text.chars().take(85).collect();
    if more > 0 { format!("{text} +{more}") } else { text }
}
