//! The CNAME records that one pod has received from trusted resolvers.
//!
//! A caching resolver in the pod, such as unbound, asks for the target of a CNAME record separately. That answer must count
//! for the name that led to the target.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tartan_model::DomainName;

use crate::answer::{Answer, MAX_ALIASES};

/// Maximum number of records of one pod. Those that expire first are dropped.
const MAX_RECORDS: usize = 1000;
/// Maximum number of other names that one answer counts for.
const MAX_CHAINS: usize = 16;
/// A resolver counts TTLs in whole seconds, and follows a record with a TTL of 0 once.
const SLACK_MS: u64 = 5000;

/// For each target, the names that point to it, with the time at which each record expires.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Aliases(BTreeMap<DomainName, BTreeMap<DomainName, u64>>);

impl Aliases {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn remember(&mut self, answer: &Answer, now: u64) {
        let mut has_grown = false;
        for (pair, ttl) in answer.names.windows(2).zip(&answer.alias_ttls) {
            let [name, target] = pair else { continue };
            let expires_at = self.0.entry(target.clone()).or_default().entry(name.clone()).or_default();
            has_grown |= *expires_at == 0;
            *expires_at = (now + u64::from(*ttl) * 1000 + SLACK_MS).max(*expires_at);
        }
        if has_grown && self.0.values().map(BTreeMap::len).sum::<usize>() > MAX_RECORDS {
            let mut times: Vec<u64> = self.0.values().flat_map(BTreeMap::values).copied().collect();
            let (_, cutoff, _) = times.select_nth_unstable(MAX_RECORDS / 10);
            self.expire(now.max(*cutoff));
        }
    }

    fn expire(&mut self, now: u64) {
        self.0.retain(|_, names| {
            names.retain(|_, expires_at| *expires_at > now);
            !names.is_empty()
        });
    }

    /// Returns an answer's names, followed by each longer chain of valid records that ends with those names.
    pub(crate) fn chains(&self, names: &Arc<[DomainName]>, now: u64) -> Vec<Arc<[DomainName]>> {
        let mut chains = vec![names.clone()];
        let mut next = 0;
        while let Some(chain) = chains.get(next).cloned() {
            next += 1;
            for (name, expires_at) in
                chain.first().and_then(|target| self.0.get(target)).into_iter().flatten()
            {
                let has_room = chains.len() <= MAX_CHAINS && chain.len() <= MAX_ALIASES;
                if has_room && *expires_at > now && !chain.contains(name) {
                    chains.push([name].into_iter().chain(chain.iter()).cloned().collect());
                }
            }
        }
        chains
    }
}
