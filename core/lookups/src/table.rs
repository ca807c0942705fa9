//! The lookups of all pods of a node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use tartan_dataplane::lookups::Message;
use tartan_dataplane::lookups::learned::LearnedAddress;
use tartan_model::DomainName;

use crate::answer::Answer;
use crate::client::{Client, ClientSettings, MAX_PER_CLIENT, SavedClient};
use crate::server::Entry;
use crate::streams::reset_for;
use crate::{Lookup, Sender};

/// Maximum number of servers of all pods together. Beyond it, the pod with the most loses some.
pub const MAX_TOTAL: usize = 262_144;
/// How long an expired address without a connection is remembered, for `tartan explain`.
const KEEP_EXPIRED_MS: u64 = 600_000;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counters {
    /// The answers with addresses.
    pub answers: u64,
    /// The packets that were not read, because their pod has received too many bytes.
    pub over_budget: u64,
    /// The allowed addresses that were removed to make room for others.
    pub evicted: u64,
    /// Changes whenever an address gets another name, or a lookup expires or becomes valid again.
    pub version: u64,
    /// The latest answer that a rule by name did not accept because of its resolver: the time, the pod and the resolver.
    pub untrusted: Option<(u64, IpAddr, IpAddr)>,
    /// The latest connection that was denied after its lookup had expired: the time, the pod and the server.
    pub expired: Option<(u64, IpAddr, IpAddr)>,
    /// The TCP segments that were replaced by a reset, because the beginning of their stream was missed.
    pub reset: u64,
}

#[derive(Debug, Default)]
pub struct LookupTable {
    clients: BTreeMap<IpAddr, Client>,
    counters: Counters,
    /// True while the kernel may still have former rules, because a change has failed.
    pub keeps_former_rules: bool,
}

impl LookupTable {
    /// Takes over what the previous agent has saved, and its elements in the kernel. Those stay for the grace period, because pods
    /// may have repeated their lookups meanwhile.
    pub fn restore(
        clients: BTreeMap<IpAddr, ClientSettings>,
        saved: Vec<SavedClient>,
        elements: Vec<(LearnedAddress, bool)>,
        now: u64,
        send: Sender<'_>,
    ) -> LookupTable {
        let mut clients: BTreeMap<IpAddr, Client> = clients
            .into_iter()
            .map(|(address, settings)| (address, Client::new(address, settings, now)))
            .collect();
        for saved in &saved {
            clients.entry(saved.address).and_modify(|client| client.settings.lifetime = saved.lifetime);
        }
        for (element, is_expired) in elements {
            let Some(client) = clients.get_mut(&element.client) else {
                send(Message::Remove(element));
                continue;
            };
            let expires_at = if is_expired { now } else { now + client.settings.lifetime.ms(0) };
            let entry = Entry {
                names: [].into(),
                resolver: None,
                untrusted: None,
                seen_at: now,
                expires_at,
                renewed_ms: 0,
                sets: vec![element.set],
            };
            client.restore(element.server, entry, Some((element.set, is_expired)));
        }
        for SavedClient { address, owner, entries, aliases, .. } in saved {
            if let Some(client) = clients.get_mut(&address).filter(|client| client.settings.owner == owner) {
                client.aliases = aliases;
                entries.into_iter().for_each(|(server, entry)| client.restore(server, entry, None));
            }
        }
        clients.values_mut().for_each(|client| client.reassign(now, send));
        LookupTable { clients, ..LookupTable::default() }
    }

    pub fn save(&self) -> Vec<SavedClient> {
        let saved = |(address, client): (&IpAddr, &Client)| {
            let all = client
                .servers
                .iter()
                .flat_map(|(server, known)| known.entries.iter().map(move |it| (*server, it)));
            let entries = all
                .filter(|(_, entry)| !entry.names.is_empty())
                .map(|(server, entry)| (server, entry.clone()));
            SavedClient {
                address: *address,
                owner: client.settings.owner.clone(),
                lifetime: client.settings.lifetime,
                aliases: client.aliases.clone(),
                entries: entries.collect(),
            }
        };
        self.clients
            .iter()
            .filter(|(_, client)| client.weight > 0 || !client.aliases.is_empty())
            .map(saved)
            .collect()
    }

    /// Sets the pods. An address that is gone, or has another owner, loses its lookups at once. New rules get the addresses of
    /// earlier lookups, so call this before they are in force.
    pub fn configure(&mut self, wanted: BTreeMap<IpAddr, ClientSettings>, now: u64, send: Sender<'_>) {
        self.retain(|address, _| wanted.contains_key(address), send);
        self.update(wanted, now, send);
    }

    /// Adds or changes some pods as [`LookupTable::configure`] does, and keeps the others.
    pub fn update(&mut self, changed: BTreeMap<IpAddr, ClientSettings>, now: u64, send: Sender<'_>) {
        self.retain(|address, old| changed.get(address).is_none_or(|new| new.owner == old.owner), send);
        let mut heirs = Vec::new();
        for (address, settings) in &changed {
            let Some(old) = self.clients.get(address) else { continue };
            let is_new = |other: &&IpAddr| {
                !old.settings.addresses.contains(other) || !self.clients.contains_key(other)
            };
            heirs.extend(settings.addresses.iter().filter(is_new).map(|heir| [*address, *heir]));
        }
        for (address, settings) in changed {
            let had_rules = self.clients.get(&address).map(Client::has_rules);
            let client =
                self.clients.entry(address).or_insert_with(|| Client::new(address, settings.clone(), now));
            if had_rules != Some(!settings.sets.is_empty()) {
                send(interest(address, &settings));
            }
            self.counters.version += u64::from(client.settings.lifetime != settings.lifetime);
            client.configure(settings, now, send);
        }
        heirs.into_iter().for_each(|pair| self.inherit(pair, now, send));
        self.enforce_limits(send);
    }

    /// Gives a pod the earlier lookups of the one that resolves names for it, because that one caches its answers.
    fn inherit(&mut self, [from, heir]: [IpAddr; 2], now: u64, send: Sender<'_>) {
        let mut entries = Vec::new();
        for (server, known) in self.clients.get(&from).into_iter().flat_map(|client| &client.servers) {
            let is_valid = |entry: &&Entry| entry.expires_at > now && !entry.names.is_empty();
            entries.extend(known.entries.iter().filter(is_valid).map(|entry| (*server, entry.clone())));
        }
        let Some(client) = self.clients.get_mut(&heir).filter(|_| from.is_ipv4() == heir.is_ipv4()) else {
            return;
        };
        for (server, entry) in entries {
            self.counters.version += u64::from(client.add(server, entry, now, send));
        }
    }

    fn retain(&mut self, is_kept: impl Fn(&IpAddr, &ClientSettings) -> bool, send: Sender<'_>) {
        self.clients.retain(|address, client| {
            let stays = is_kept(address, &client.settings);
            if !stays {
                send(Message::Ignore(*address));
                client.clear(send);
            }
            stays
        });
    }

    /// Tells a new table in the kernel whose answers to hold and to copy.
    pub fn send_interests(&self, send: Sender<'_>) {
        self.clients.iter().for_each(|(address, client)| send(interest(*address, &client.settings)));
    }

    /// Sends the elements that the kernel lacks, and removes those that no lookup explains. `found` may be slightly out of date.
    pub fn repair(&self, found: &[(LearnedAddress, bool)], send: Sender<'_>) {
        let mut found: BTreeMap<LearnedAddress, bool> = found.iter().copied().collect();
        for (client, Client { servers, .. }) in &self.clients {
            for (server, known) in servers {
                for (set, is_expired) in known.elements.iter().copied() {
                    let address = LearnedAddress { set, client: *client, server: *server };
                    if found.remove(&address) != Some(is_expired) {
                        send(if is_expired { Message::Expire(address) } else { Message::Allow(address) });
                    }
                }
            }
        }
        found.into_keys().for_each(|address| send(Message::Remove(address)));
    }

    /// Learns from an IP packet from port 53 to a pod. For UDP, the kernel has checked that it answers a query of that pod.
    ///
    /// Returns a TCP reset if rules need the packet's stream, and it cannot be read. Delivering that instead of the packet makes
    /// the pod open a new stream.
    pub fn observe(&mut self, packet: &[u8], now: u64, send: Sender<'_>) -> Option<Vec<u8>> {
        let SlicedPacket { net, transport, .. } = SlicedPacket::from_ip(packet).ok()?;
        let (resolver, pod): (IpAddr, IpAddr) = match net {
            Some(NetSlice::Ipv4(ip)) => {
                (ip.header().source_addr().into(), ip.header().destination_addr().into())
            }
            Some(NetSlice::Ipv6(ip)) => {
                (ip.header().source_addr().into(), ip.header().destination_addr().into())
            }
            _ => return None,
        };
        let client = self.clients.get_mut(&pod)?;
        if !client.admit(packet.len(), now) {
            self.counters.over_budget += 1;
            return None;
        }
        let is_trusted = client.settings.trusted_resolvers.contains(&resolver);
        let parsed: Vec<Answer> = match transport? {
            TransportSlice::Udp(datagram) => Answer::parse(datagram.payload())?,
            TransportSlice::Tcp(segment) => match client.streams.take(resolver, &segment, now) {
                Some(messages) => messages.iter().filter_map(|it| Answer::parse(it)).flatten().collect(),
                None if is_trusted && client.has_rules() && !segment.payload().is_empty() => {
                    self.counters.reset += 1;
                    return reset_for(resolver, pod, &segment);
                }
                None => return None,
            },
            _ => return None,
        };
        let mut answers = Vec::new();
        for answer in parsed {
            if is_trusted {
                client.aliases.remember(&answer, now);
            }
            if !answer.addresses.is_empty() {
                self.counters.answers += 1;
                let chains = client.aliases.chains(&answer.names, now);
                answers.extend(chains.into_iter().map(|names| Answer { names, ..answer.clone() }));
            }
        }
        answers.iter().for_each(|answer| self.learn([pod, resolver], answer, now, send));
        None
    }

    fn learn(&mut self, [pod, resolver]: [IpAddr; 2], answer: &Answer, now: u64, send: Sender<'_>) {
        let Some(ClientSettings { addresses, trusted_resolvers, .. }) =
            self.clients.get(&pod).map(|it| &it.settings)
        else {
            return;
        };
        let untrusted = Some(resolver).filter(|resolver| !trusted_resolvers.contains(resolver));
        for own in addresses.clone() {
            let Some(client) = self.clients.get_mut(&own) else { continue };
            for (server, ttl) in
                answer.addresses.iter().filter(|(server, _)| server.is_ipv4() == own.is_ipv4())
            {
                if untrusted.is_some()
                    && client.settings.sets.iter().any(|set| set.matches(&answer.names, *server))
                {
                    self.counters.untrusted = Some((now, pod, resolver));
                }
                let expires_at = now + client.settings.lifetime.ms(*ttl);
                let entry = Entry {
                    names: answer.names.clone(),
                    resolver: Some(resolver),
                    untrusted,
                    seen_at: now,
                    expires_at,
                    renewed_ms: 0,
                    sets: Vec::new(),
                };
                // Make room first, so that the new address is not the one that is evicted.
                while client.weight >= MAX_PER_CLIENT && !client.servers.contains_key(server) {
                    self.counters.evicted += client.evict(send);
                }
                self.counters.version += u64::from(client.add(*server, entry, now, send));
            }
        }
        self.enforce_limits(send);
    }

    fn enforce_limits(&mut self, send: Sender<'_>) {
        loop {
            let is_full = self.size() > MAX_TOTAL;
            let largest = self.clients.values_mut().max_by_key(|client| client.weight);
            let Some(largest) = largest.filter(|client| is_full || client.weight > MAX_PER_CLIENT) else {
                return;
            };
            self.counters.evicted += largest.evict(send);
        }
    }

    /// Stops new connections to the addresses whose time has passed.
    pub fn expire(&mut self, now: u64, send: Sender<'_>) {
        for client in self.clients.values_mut() {
            self.counters.version += u64::from(client.expire(self.keeps_former_rules, now, send));
        }
    }

    /// Records a denied connection. If its lookup has expired, the lookup is remembered for as long as the pod keeps trying.
    pub fn note_denial(&mut self, client: IpAddr, server: IpAddr, now: u64) {
        let known = self.clients.get_mut(&client).and_then(|client| client.servers.get_mut(&server));
        if let Some(known) = known
            && known.is_closed()
        {
            known.denied_at = now;
            self.counters.expired = Some((now, client, server));
        }
    }

    /// Returns true if the addresses of a rule that has changed are still kept.
    pub fn has_former_rules(&self) -> bool {
        self.clients.values().any(Client::has_former_rules)
    }

    /// Returns the pods' addresses whose connections [`LookupTable::sweep`] needs to know.
    pub fn clients_to_sweep(&self, now: u64) -> BTreeSet<IpAddr> {
        let is_due = |client: &Client| {
            client.settings.lifetime.renews && client.weight > 0
                || client.weight > MAX_PER_CLIENT / 2
                || client.servers.values().any(|server| server.unused_since() + KEEP_EXPIRED_MS <= now)
        };
        self.clients.iter().filter(|(_, client)| is_due(client)).map(|(address, _)| *address).collect()
    }

    /// Renews the servers of these clients that are among the `connected` pairs of client and server, and forgets the others if
    /// they expired long ago.
    pub fn sweep(
        &mut self,
        clients: &BTreeSet<IpAddr>,
        connected: &BTreeSet<[IpAddr; 2]>,
        now: u64,
        send: Sender<'_>,
    ) {
        for (_, client) in self.clients.iter_mut().filter(|(address, _)| clients.contains(address)) {
            self.counters.version += u64::from(client.renew(connected, now, send));
            let mut unused = Vec::new();
            for (server, known) in &client.servers {
                unused.extend(
                    (!known.is_connected && known.unused_since() + KEEP_EXPIRED_MS <= now).then_some(*server),
                );
            }
            unused.into_iter().for_each(|server| client.remove(server, send));
        }
    }

    /// Lets time pass for renewed lookups although the connections are unknown, so that they cannot stay valid forever.
    pub fn skip_sweep(&mut self, now: u64, send: Sender<'_>) {
        for client in self.clients.values_mut().filter(|client| client.settings.lifetime.renews) {
            client.renew(&BTreeSet::new(), now, send);
        }
    }

    fn clock(&self, client: IpAddr, now: u64) -> u64 {
        self.clients.get(&client).map_or(now, |client| client.clock(now))
    }

    /// Returns a pod's lookups that have returned an address, the latest first.
    pub fn of_address(&self, client: IpAddr, server: IpAddr, now: u64) -> Vec<Lookup> {
        let now = self.clock(client, now);
        let known = self.clients.get(&client).and_then(|client| client.servers.get(&server));
        known
            .into_iter()
            .flat_map(|known| known.entries.iter().rev())
            .map(|it| it.lookup(server, now))
            .collect()
    }

    /// Returns a pod's lookups that have led through a name, the latest first.
    pub fn of_name(&self, client: IpAddr, name: &DomainName, now: u64) -> Vec<Lookup> {
        let now = self.clock(client, now);
        let servers = self.clients.get(&client).into_iter().flat_map(|client| &client.servers);
        let all = servers.flat_map(|(server, known)| known.entries.iter().map(move |entry| (*server, entry)));
        let mut found: Vec<(IpAddr, &Entry)> = all.filter(|(_, entry)| entry.names.contains(name)).collect();
        found.sort_by_key(|(_, entry)| std::cmp::Reverse(entry.seen_at));
        found.into_iter().map(|(server, entry)| entry.lookup(server, now)).collect()
    }

    /// Returns the number of remembered servers, as [`MAX_TOTAL`] counts them.
    pub fn size(&self) -> usize {
        self.clients.values().map(|client| client.weight).sum()
    }

    pub fn counters(&self) -> &Counters {
        &self.counters
    }
}

fn interest(address: IpAddr, settings: &ClientSettings) -> Message {
    if settings.sets.is_empty() { Message::Watch(address) } else { Message::Hold(address) }
}
