//! Tracks one server address for one pod: the DNS lookups that returned it, and its nftables set elements.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tartan_dataplane::lookups::Message;
use tartan_dataplane::lookups::learned::LearnedAddress;
use tartan_model::DomainName;

use crate::{Lookup, Sender};

/// Maximum number of names that are kept for one address. Those that no rule allows are dropped first.
const MAX_NAMES: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// See [`Lookup::names`].
    pub(crate) names: Arc<[DomainName]>,
    /// The resolver of the latest answer, and the same again if it is not trusted.
    pub(crate) resolver: Option<IpAddr>,
    pub(crate) untrusted: Option<IpAddr>,
    pub(crate) seen_at: u64,
    pub(crate) expires_at: u64,
    /// The part of `expires_at` that the pod's connections have added.
    #[serde(default)]
    pub(crate) renewed_ms: u64,
    /// The IDs of the name sets that this lookup satisfies.
    #[serde(skip)]
    pub(crate) sets: Vec<u64>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Server {
    /// The latest lookup comes last.
    pub(crate) entries: Vec<Entry>,
    /// The name sets in which the kernel has this address, each with true if it has expired.
    pub(crate) elements: Vec<(u64, bool)>,
    /// True if conntrack had a connection to this address when it was last read.
    pub(crate) is_connected: bool,
    /// The last time that a connection was denied because the lookups had expired.
    pub(crate) denied_at: u64,
}

impl Entry {
    pub(crate) fn lookup(&self, address: IpAddr, now: u64) -> Lookup {
        Lookup {
            address,
            names: self.names.clone(),
            untrusted: self.untrusted,
            is_expired: self.expires_at <= now,
            is_renewed: (self.expires_at.saturating_sub(self.renewed_ms)..self.expires_at).contains(&now),
        }
    }
}

impl Server {
    /// Returns how much this counts towards the limits.
    pub(crate) fn weight(&self) -> usize {
        self.entries.len().max(self.elements.len())
    }

    pub(crate) fn expires_at(&self) -> u64 {
        self.entries.iter().map(|entry| entry.expires_at).max().unwrap_or(0)
    }

    /// Returns true if rules by name have allowed the address, and none does any more.
    pub(crate) fn is_closed(&self) -> bool {
        !self.elements.is_empty() && self.elements.iter().all(|(_, is_expired)| *is_expired)
    }

    /// Returns the time since which the pod has neither had a valid lookup nor needed one.
    pub(crate) fn unused_since(&self) -> u64 {
        self.expires_at().max(self.denied_at)
    }

    /// Keeps the lookups valid until a time. If some have expired by `now` and others have not, the pod is using the latter.
    pub(crate) fn renew(&mut self, now: u64, until: u64) {
        let mut trusted = self.entries.iter().filter(|entry| entry.untrusted.is_none());
        let has_valid = trusted.any(|entry| entry.expires_at > now);
        for entry in self.entries.iter_mut().filter(|entry| entry.expires_at > now || !has_valid) {
            entry.renewed_ms += until.saturating_sub(entry.expires_at);
            entry.expires_at = entry.expires_at.max(until);
        }
    }

    /// Adds or renews a lookup. Returns true unless it only repeats the latest one.
    pub(crate) fn add(&mut self, mut entry: Entry) -> bool {
        let is_same = |other: &Entry| (&other.names, other.untrusted) == (&entry.names, entry.untrusted);
        let is_news =
            !self.entries.last().is_some_and(|last| is_same(last) && last.expires_at > entry.seen_at);
        if let Some(at) = self.entries.iter().position(is_same) {
            // The pod may still use the earlier answer.
            entry.expires_at = entry.expires_at.max(self.entries.remove(at).expires_at);
        } else if self.entries.len() >= MAX_NAMES {
            // Keep the only lookup that satisfies a set, however many others there are.
            let is_needed = |set: &u64| self.entries.iter().filter(|it| it.sets.contains(set)).count() == 1;
            let rank = |it: &Entry| (it.sets.iter().any(is_needed), !it.sets.is_empty(), it.expires_at);
            if let Some((at, _)) = self.entries.iter().enumerate().min_by_key(|(_, it)| rank(it)) {
                self.entries.remove(at);
            }
        }
        self.entries.reserve_exact(1);
        self.entries.push(entry);
        is_news
    }

    /// Brings the kernel's elements in line with the lookups. With `repeats`, also sends those that it should have already.
    pub(crate) fn synchronize(
        &mut self,
        [client, server]: [IpAddr; 2],
        repeats: bool,
        now: u64,
        send: Sender<'_>,
    ) {
        let mut wanted: BTreeMap<u64, bool> = BTreeMap::new();
        for (entry, set) in
            self.entries.iter().flat_map(|entry| entry.sets.iter().map(move |set| (entry, *set)))
        {
            *wanted.entry(set).or_insert(true) &= entry.expires_at <= now;
        }
        let address = |set: u64| LearnedAddress { set, client, server };
        for (set, is_expired) in &wanted {
            if repeats || !self.elements.contains(&(*set, *is_expired)) {
                send(if *is_expired {
                    Message::Expire(address(*set))
                } else {
                    Message::Allow(address(*set))
                });
            }
        }
        for (set, _) in self.elements.iter().filter(|(set, _)| !wanted.contains_key(set)) {
            send(Message::Remove(address(*set)));
        }
        self.elements.clear();
        self.elements.reserve_exact(wanted.len());
        self.elements.extend(wanted);
    }

    /// Gives the time of each inherited element to the named lookup that explains it, and drops the inherited entry.
    pub(crate) fn merge_inherited(&mut self) {
        let (inherited, mut named): (Vec<Entry>, Vec<Entry>) =
            std::mem::take(&mut self.entries).into_iter().partition(|entry| entry.names.is_empty());
        for entry in inherited {
            match named.iter_mut().rev().find(|it| entry.sets.iter().all(|set| it.sets.contains(set))) {
                Some(named) => named.expires_at = named.expires_at.max(entry.expires_at),
                None => self.entries.push(entry),
            }
        }
        self.entries.extend(named);
    }
}
