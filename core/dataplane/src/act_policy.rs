//! The table of policies in the kernel made of data: what refers to something needs it, and keeps it from going.

use crate::policy::{Direction, FailsafeRule, Identity, IdentityId, PeerSetId, PolicyKey, PolicyRow, Stage};
use crate::{KernelState, Key, Row, StepError};

/// `EBUSY` (errno(3)).
const BUSY: i32 = 16;

impl KernelState {
    /// A verdict names its chain, a rule its map (net/netfilter/nf_tables_api.c, `nft_verdict_init`; ENOENT).
    pub(crate) fn put_policy(&mut self, row: &PolicyRow) -> Result<(), StepError> {
        let needs = match row {
            PolicyRow::Table(judge) => {
                let row = PolicyRow::Table(crate::policy::PolicyTable { intact: true, ..judge.clone() });
                self.rows.insert(Row::Policy(row));
                return Ok(());
            }
            PolicyRow::AddressSet(_) | PolicyRow::Own(_) | PolicyRow::Station(_) => Vec::new(),
            PolicyRow::PeerSet(remotes) => remotes.address_sets().map(PolicyKey::AddressSet).collect(),
            PolicyRow::PeerSetEntry(member) => vec![PolicyKey::PeerSet(member.set)],
            PolicyRow::Identity(identity) => remotes_of(identity).map(PolicyKey::PeerSet).collect(),
            PolicyRow::AddressBinding(judged) => {
                self.find_identities(Stage::Local, judged.direction, [judged.identity])?;
                Vec::new()
            }
            PolicyRow::HostBinding(judged) => {
                self.find_identities(judged.stage, judged.direction, judged.identities())?;
                self.find_stage(|stage| *stage == judged.stage)?;
                Vec::new()
            }
            PolicyRow::Failsafe(open) => {
                self.find_stage(|_| true)?;
                self.find_room(open)?;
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

    /// A chain that something leads to stays (`nf_tables_delchain`); maps go with what is in them.
    pub(crate) fn remove_policy(&mut self, key: PolicyKey) -> Result<(), StepError> {
        if key != PolicyKey::Table {
            self.refuse_if_used(key)?;
        }
        self.forget_with(key);
        self.rows.remove(&Key::Policy(key));
        Ok(())
    }

    /// The chain that is jumped to bears stage and direction in its name.
    fn find_identities(
        &self,
        stage: Stage,
        direction: Direction,
        identities: impl IntoIterator<Item = IdentityId>,
    ) -> Result<(), StepError> {
        let mut places = identities.into_iter().map(|id| self.place_of(PolicyKey::Identity(id)));
        if places.all(|found| found == Some((stage, direction))) { Ok(()) } else { Err(StepError::NoRuleset) }
    }

    /// Links of the node have their maps only at the stages that the table has.
    fn find_stage(&self, is_it: impl Fn(&Stage) -> bool) -> Result<(), StepError> {
        let has_it = match self.rows.policy(PolicyKey::Table) {
            Some(PolicyRow::Table(judge)) => judge.stages.iter().any(is_it),
            _ => false,
        };
        if has_it { Ok(()) } else { Err(StepError::NoRuleset) }
    }

    /// Ranges of one set share nothing (net/netfilter/nft_set_pipapo.c, `nft_pipapo_insert`).
    fn find_room(&self, open: &FailsafeRule) -> Result<(), StepError> {
        let shares = |row: &PolicyRow| match row {
            PolicyRow::Failsafe(other) => other != open && other.overlaps(open),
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
            (PolicyRow::PeerSet(remotes), PolicyKey::AddressSet(id)) => {
                remotes.address_sets().any(|set| set == id)
            }
            (PolicyRow::Identity(identity), PolicyKey::PeerSet(id)) => {
                remotes_of(identity).any(|remotes| remotes == id)
            }
            (PolicyRow::AddressBinding(judged), PolicyKey::Identity(id)) => judged.identity == id,
            (PolicyRow::HostBinding(judged), PolicyKey::Identity(id)) => {
                judged.identities().any(|identity| identity == id)
            }
            _ => false,
        };
        if self.rows.policies().any(uses) {
            return Err(StepError::Kernel { errno: BUSY, text: "Device or resource busy".into() });
        }
        Ok(())
    }
}

fn remotes_of(identity: &Identity) -> impl Iterator<Item = PeerSetId> + '_ {
    identity.ports.iter().map(|class| class.peers).chain([identity.otherwise])
}
