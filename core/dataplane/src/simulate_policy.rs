//! The policy table of the simulated kernel. Referenced objects must exist, and cannot be deleted while they are in
//! use.

use crate::policy::{Direction, FailsafeRule, Identity, IdentityId, PeerSetId, PolicyKey, PolicyRow, Stage};
use crate::{KernelState, Key, Row, StepError};

/// `EBUSY` (errno(3)).
const BUSY: i32 = 16;

impl KernelState {
    /// Adds or replaces an object in the policy table. The chains and maps that it refers to must exist
    /// (net/netfilter/nf_tables_api.c, `nft_verdict_init`; ENOENT).
    pub(crate) fn put_policy(&mut self, row: &PolicyRow) -> Result<(), StepError> {
        let needs = match row {
            PolicyRow::Table(table) => {
                let row = PolicyRow::Table(crate::policy::PolicyTable { intact: true, ..table.clone() });
                self.rows.insert(Row::Policy(row));
                return Ok(());
            }
            PolicyRow::AddressSet(_) | PolicyRow::Own(_) | PolicyRow::Station(_) | PolicyRow::Remote(_) => {
                Vec::new()
            }
            PolicyRow::PeerSet(peer_set) => peer_set.address_sets().map(PolicyKey::AddressSet).collect(),
            PolicyRow::PeerSetEntry(member) => vec![PolicyKey::PeerSet(member.set)],
            PolicyRow::Identity(identity) => peer_sets_of(identity).map(PolicyKey::PeerSet).collect(),
            PolicyRow::AddressBinding(binding) => {
                self.require_identities(Stage::Local, binding.direction, [binding.identity])?;
                Vec::new()
            }
            PolicyRow::HostBinding(binding) => {
                self.require_identities(binding.stage, binding.direction, binding.identities())?;
                self.require_stage(|stage| *stage == binding.stage)?;
                Vec::new()
            }
            PolicyRow::Failsafe(rule) => {
                self.require_stage(|_| true)?;
                self.check_no_overlap(rule)?;
                Vec::new()
            }
        };
        let there = |key: &PolicyKey| self.rows.policy(*key).is_some();
        if !there(&PolicyKey::Table) || !needs.iter().all(there) {
            return Err(StepError::NoRuleset);
        }
        if let PolicyRow::Identity(identity) = row
            && self.place_of(row.key()).is_some_and(|was| was != (identity.stage, identity.direction))
        {
            self.refuse_if_used(row.key())?;
        }
        self.rows.insert(Row::Policy(row.clone()));
        Ok(())
    }

    /// Removes an object from the policy table. A chain that is still a jump target cannot be deleted
    /// (`nf_tables_delchain`). A map is deleted together with its elements.
    pub(crate) fn remove_policy(&mut self, key: PolicyKey) -> Result<(), StepError> {
        if key != PolicyKey::Table {
            self.refuse_if_used(key)?;
        }
        self.forget_policy_dependents(key);
        self.rows.remove(&Key::Policy(key));
        Ok(())
    }

    /// Checks that each policy chain exists with this stage and direction, which are part of its name.
    fn require_identities(
        &self,
        stage: Stage,
        direction: Direction,
        identities: impl IntoIterator<Item = IdentityId>,
    ) -> Result<(), StepError> {
        let mut places = identities.into_iter().map(|id| self.place_of(PolicyKey::Identity(id)));
        if places.all(|found| found == Some((stage, direction))) { Ok(()) } else { Err(StepError::NoRuleset) }
    }

    /// Checks that the table has a stage that `predicate` accepts. Maps for host interfaces exist only for its stages.
    fn require_stage(&self, predicate: impl Fn(&Stage) -> bool) -> Result<(), StepError> {
        let has_it = match self.rows.policy(PolicyKey::Table) {
            Some(PolicyRow::Table(table)) => table.stages.iter().any(predicate),
            _ => false,
        };
        if has_it { Ok(()) } else { Err(StepError::NoRuleset) }
    }

    /// Checks that the rule overlaps no other failsafe rule, because the ranges in an nftables set must be disjoint
    /// (net/netfilter/nft_set_pipapo.c, `nft_pipapo_insert`).
    fn check_no_overlap(&self, rule: &FailsafeRule) -> Result<(), StepError> {
        let shares = |row: &PolicyRow| match row {
            PolicyRow::Failsafe(other) => other != rule && other.overlaps(rule),
            _ => false,
        };
        if self.rows.policies().any(shares) { Err(StepError::Exists) } else { Ok(()) }
    }

    fn place_of(&self, identity: PolicyKey) -> Option<(Stage, Direction)> {
        match self.rows.policy(identity) {
            Some(PolicyRow::Identity(identity)) => Some((identity.stage, identity.direction)),
            _ => None,
        }
    }

    fn refuse_if_used(&self, key: PolicyKey) -> Result<(), StepError> {
        let uses = |row: &PolicyRow| match (row, key) {
            (PolicyRow::PeerSet(peer_set), PolicyKey::AddressSet(id)) => {
                peer_set.address_sets().any(|set| set == id)
            }
            (PolicyRow::Identity(identity), PolicyKey::PeerSet(id)) => {
                peer_sets_of(identity).any(|peer_set| peer_set == id)
            }
            (PolicyRow::AddressBinding(binding), PolicyKey::Identity(id)) => binding.identity == id,
            (PolicyRow::HostBinding(binding), PolicyKey::Identity(id)) => {
                binding.identities().any(|identity| identity == id)
            }
            _ => false,
        };
        if self.rows.policies().any(uses) {
            return Err(StepError::Kernel { errno: BUSY, text: "Device or resource busy".into() });
        }
        Ok(())
    }
}

fn peer_sets_of(identity: &Identity) -> impl Iterator<Item = PeerSetId> + '_ {
    identity.ports.iter().map(|class| class.peers).chain([identity.otherwise])
}
