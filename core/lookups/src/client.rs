//! The lookups that count for one address of a pod.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, NameSet};

use crate::Sender;
use crate::aliases::Aliases;
use crate::server::{Entry, Server};
use crate::streams::Streams;

/// Maximum number of servers for each address of a pod. A server counts once for each name or rule.
pub const MAX_PER_CLIENT: usize = 10_000;
/// The bytes of answers per second that are read for one pod, which is also half of the largest burst.
const BYTES_PER_SECOND: u64 = 1 << 20;
/// An address is allowed for at least this long, so that a TTL of 0 works without a grace period.
const MIN_LIFETIME_MS: u64 = 1_000;
/// How long the elements of a former rule are kept, so that they outlast the rule in the kernel.
const RETIRE_DELAY_MS: u64 = 10_000;

/// The DNS lookups made from one address of a local pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientSettings {
    /// Identifies the pod's interface. When it changes, the address loses its lookups.
    pub owner: String,
    /// All addresses of the pod, and of the pods for which it resolves names. A lookup counts for each of them.
    pub addresses: Vec<IpAddr>,
    /// The names that the pod's rules allow.
    pub sets: Vec<Arc<NameSet>>,
    pub trusted_resolvers: Arc<[IpAddr]>,
    /// The ranges of pods, which rules by name never match. A name must not bypass a rule about labels.
    pub pools: Arc<[Cidr]>,
    pub lifetime: Lifetime,
    /// True until the agent has read its store. `lifetime` is then only a default, and does not replace a known one.
    pub is_provisional: bool,
}

/// The settings that determine how long an address is allowed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lifetime {
    /// How long an address stays allowed after its TTL.
    pub grace_seconds: u32,
    /// True if each use of an address restarts its grace period.
    #[serde(default)]
    pub renews: bool,
}

impl Lifetime {
    /// Returns how long an address with this TTL is allowed.
    pub(crate) fn ms(self, ttl_seconds: u32) -> u64 {
        ((u64::from(ttl_seconds) + u64::from(self.grace_seconds)) * 1000).max(MIN_LIFETIME_MS)
    }
}

/// The lookups of one address, as they are stored for the next agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SavedClient {
    pub(crate) address: IpAddr,
    pub(crate) owner: String,
    /// The next agent needs this before it has read its store.
    #[serde(flatten)]
    pub(crate) lifetime: Lifetime,
    #[serde(default)]
    pub(crate) aliases: Aliases,
    pub(crate) entries: Vec<(IpAddr, Entry)>,
}

#[derive(Debug)]
pub(crate) struct Client {
    address: IpAddr,
    pub(crate) settings: ClientSettings,
    /// The sets of former rules, each with the time at which it is dropped.
    retired: Vec<(Arc<NameSet>, u64)>,
    pub(crate) servers: BTreeMap<IpAddr, Server>,
    /// The sum of the servers' weights.
    pub(crate) weight: usize,
    /// No lookup expires before this time.
    next_expiry: u64,
    /// The last time that the pod's connections were read.
    checked_at: u64,
    pub(crate) aliases: Aliases,
    pub(crate) streams: Streams,
    /// The bytes that may be read, and the time at which that was so.
    budget: (u64, u64),
}

impl Client {
    pub(crate) fn new(address: IpAddr, settings: ClientSettings, now: u64) -> Client {
        let (retired, servers, aliases, streams) = Default::default();
        let budget = (2 * BYTES_PER_SECOND, 0);
        Client {
            address,
            settings,
            retired,
            servers,
            weight: 0,
            next_expiry: u64::MAX,
            checked_at: now,
            aliases,
            streams,
            budget,
        }
    }

    pub(crate) fn has_rules(&self) -> bool {
        !self.settings.sets.is_empty()
    }

    /// Returns the time with which expiry is compared. With renewal, an address expires only once it has been found unused.
    pub(crate) fn clock(&self, now: u64) -> u64 {
        if self.settings.lifetime.renews { self.checked_at } else { now }
    }

    /// Renews the lookups of the servers to which the pod is connected. Returns true if one of those servers had expired.
    pub(crate) fn renew(&mut self, connected: &BTreeSet<[IpAddr; 2]>, now: u64, send: Sender<'_>) -> bool {
        let until = now + self.settings.lifetime.ms(0);
        let mut has_revived = false;
        for (server, known) in &mut self.servers {
            known.is_connected = connected.contains(&[self.address, *server]);
            // Once a rule has stopped allowing an address, a connection that another rule allows must not reopen it.
            if known.is_connected && self.settings.lifetime.renews && !known.is_closed() {
                has_revived |= known.expires_at() <= self.checked_at;
                known.renew(self.checked_at, until);
                known.synchronize([self.address, *server], false, now, send);
                self.next_expiry = self.next_expiry.min(until);
            }
        }
        self.checked_at = now;
        has_revived
    }

    /// Returns true if the pod's budget has room for a packet.
    pub(crate) fn admit(&mut self, length: usize, now: u64) -> bool {
        let earned = now.saturating_sub(self.budget.1).saturating_mul(BYTES_PER_SECOND / 1000);
        let available = self.budget.0.saturating_add(earned).min(2 * BYTES_PER_SECOND);
        let left = available.checked_sub(length as u64);
        self.budget = (left.unwrap_or(available), now);
        left.is_some()
    }

    /// Adds a lookup, and sends all elements of its server. Returns true unless it only repeats the server's latest lookup.
    pub(crate) fn add(&mut self, server: IpAddr, mut entry: Entry, now: u64, send: Sender<'_>) -> bool {
        self.assign_sets(server, &mut entry);
        let mut known = self.take(server);
        let is_news = known.add(entry);
        self.put(server, known, true, now, send);
        is_news
    }

    /// Takes over a lookup or an element of the previous agent, without a change in the kernel.
    pub(crate) fn restore(&mut self, server: IpAddr, entry: Entry, element: Option<(u64, bool)>) {
        let mut known = self.take(server);
        known.entries.push(entry);
        known.elements.extend(element);
        self.weight += known.weight();
        self.servers.insert(server, known);
    }

    pub(crate) fn configure(&mut self, mut settings: ClientSettings, now: u64, send: Sender<'_>) {
        if settings.is_provisional {
            settings.lifetime = self.settings.lifetime;
        }
        let old = std::mem::replace(&mut self.settings, settings);
        if old.lifetime != self.settings.lifetime {
            self.change_lifetime(old.lifetime, now);
        }
        let new = &self.settings;
        if (&old.sets, &old.pools, &old.trusted_resolvers) != (&new.sets, &new.pools, &new.trusted_resolvers)
            || old.lifetime != new.lifetime
        {
            self.retired.extend(old.sets.into_iter().map(|set| (set, now + RETIRE_DELAY_MS)));
            self.retired.retain(|(old, _)| self.settings.sets.iter().all(|set| set.id != old.id));
            self.reassign(now, send);
        }
    }

    /// Applies new settings to the known lookups. Turning renewal on also allows the addresses that the pod is being denied.
    fn change_lifetime(&mut self, old: Lifetime, now: u64) {
        let new = self.settings.lifetime;
        let starts_renewal = new.renews && !old.renews;
        if starts_renewal {
            self.checked_at = now;
        }
        for known in self.servers.values_mut() {
            let is_wanted = known.is_connected || known.denied_at >= known.expires_at();
            for entry in &mut known.entries {
                let withdrawn = if new.renews { 0 } else { std::mem::take(&mut entry.renewed_ms) };
                entry.expires_at = (entry.expires_at + new.ms(0)).saturating_sub(old.ms(0) + withdrawn);
            }
            if starts_renewal && is_wanted {
                known.renew(now, now + new.ms(0));
            }
        }
    }

    /// Matches all lookups against the rules again.
    pub(crate) fn reassign(&mut self, now: u64, send: Sender<'_>) {
        (self.weight, self.next_expiry) = (0, u64::MAX);
        for (server, mut known) in std::mem::take(&mut self.servers) {
            known.entries.iter_mut().for_each(|entry| self.assign_sets(server, entry));
            known.entries.retain(|entry| !entry.names.is_empty() || !entry.sets.is_empty());
            known.merge_inherited();
            self.put(server, known, false, now, send);
        }
    }

    pub(crate) fn has_former_rules(&self) -> bool {
        !self.retired.is_empty()
    }

    /// Expires the set elements that are due. Also removes deleted rules' elements, unless `keeps_former_rules` is set. Returns
    /// true if a lookup may have expired.
    pub(crate) fn expire(&mut self, keeps_former_rules: bool, now: u64, send: Sender<'_>) -> bool {
        let clock = self.clock(now);
        let is_due = self.next_expiry <= clock;
        if !keeps_former_rules && self.retired.extract_if(.., |(_, until)| *until <= now).count() > 0 {
            self.reassign(now, send);
        } else if is_due {
            self.next_expiry = u64::MAX;
            for (server, known) in &mut self.servers {
                if known.elements.iter().any(|(_, is_expired)| !is_expired) {
                    known.synchronize([self.address, *server], false, clock, send);
                }
                self.next_expiry = self.next_expiry.min(next_expiry(known, clock));
            }
        }
        is_due
    }

    pub(crate) fn remove(&mut self, server: IpAddr, send: Sender<'_>) {
        let mut known = self.take(server);
        known.entries.clear();
        known.synchronize([self.address, server], false, 0, send);
    }

    pub(crate) fn clear(&mut self, send: Sender<'_>) {
        Vec::from_iter(self.servers.keys().copied()).into_iter().for_each(|server| self.remove(server, send));
    }

    /// Removes a twentieth of the servers, beginning with those that have no connection and expire first. Returns how many of them
    /// a rule still allowed.
    pub(crate) fn evict(&mut self, send: Sender<'_>) -> u64 {
        let rank = |(server, known): (&IpAddr, &Server)| {
            (known.is_connected, !known.elements.is_empty(), known.expires_at(), *server)
        };
        let mut all: Vec<_> = self.servers.iter().map(rank).collect();
        all.sort_unstable();
        all.truncate(all.len().div_ceil(20));
        let mut allowed = 0;
        for (.., server) in all {
            let elements = self.servers.get(&server).into_iter().flat_map(|known| &known.elements);
            allowed += u64::from(elements.into_iter().any(|(_, is_expired)| !is_expired));
            self.remove(server, send);
        }
        allowed
    }

    fn assign_sets(&self, server: IpAddr, entry: &mut Entry) {
        entry.untrusted =
            entry.resolver.filter(|resolver| !self.settings.trusted_resolvers.contains(resolver));
        if entry.untrusted.is_some() || self.settings.pools.iter().any(|pool| pool.contains(server)) {
            entry.sets.clear();
        } else if !entry.names.is_empty() {
            let sets = self.settings.sets.iter().chain(self.retired.iter().map(|(set, _)| set));
            entry.sets = sets.filter(|set| set.matches(&entry.names, server)).map(|set| set.id).collect();
        }
    }

    fn take(&mut self, server: IpAddr) -> Server {
        let known = self.servers.remove(&server).unwrap_or_default();
        self.weight -= known.weight();
        known
    }

    fn put(&mut self, server: IpAddr, mut known: Server, repeats: bool, now: u64, send: Sender<'_>) {
        let now = self.clock(now);
        known.synchronize([self.address, server], repeats, now, send);
        self.next_expiry = self.next_expiry.min(next_expiry(&known, now));
        self.weight += known.weight();
        self.servers.extend((!known.entries.is_empty()).then_some((server, known)));
    }
}

fn next_expiry(server: &Server, now: u64) -> u64 {
    server.entries.iter().map(|entry| entry.expires_at).filter(|at| *at > now).min().unwrap_or(u64::MAX)
}
