//! Splits a change of the policy table into transactions, so that packets in flight never meet an empty definition.
//!
//! A packet runs the rules of the generation in which it entered the hook, but each of its lookups sees the elements of
//! the current generation (net/netfilter/nf_tables_core.c, `nft_do_chain`).

use std::collections::BTreeSet;

use tartan_dataplane::policy::PolicyKey;

use super::write::RowChange;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Creates [definitions](PolicyKey::definition) that nothing uses yet. In the transaction that binds a pod to a new
    /// chain, a packet could otherwise find the chain without rules, and pass.
    Prepare,
    /// Changes verdicts, atomically.
    Switch,
    /// Removes unused definitions, once no packet can be using them.
    Retire,
}

impl Phase {
    /// Returns the phase of each change.
    pub(super) fn of_each(changes: &[RowChange<'_>]) -> Vec<Phase> {
        let by_kind = |change: &RowChange<'_>| match (change.old, change.new) {
            (None, _) => Phase::Prepare,
            (_, None) => Phase::Retire,
            _ => Phase::Switch,
        };
        let is_definition = |change: &&RowChange<'_>| change.key().definition() == Some(change.key());
        let definitions: BTreeSet<(PolicyKey, Phase)> =
            changes.iter().filter(is_definition).map(|change| (change.key(), by_kind(change))).collect();
        let phase = |change: &RowChange<'_>| {
            let goes_with = |definition| definitions.contains(&(definition, by_kind(change)));
            if change.key().definition().is_some_and(goes_with) { by_kind(change) } else { Phase::Switch }
        };
        changes.iter().map(phase).collect()
    }
}
