//! Tracks aliases, which are additional addresses by which the kernel's policy table identifies a bridged pod.
//!
//! Policies refer only to the addresses that were assigned to a pod. A bridged pod also has an IPv6 link-local address,
//! and a *receiver tag* ([`tartan_dataplane::receiver_tag`]). The tag is a synthetic IPv4 address that identifies the
//! pod as the receiver of a *stray frame*: a frame that leaves the pod's bridge port without being addressed to the
//! pod, such as a broadcast.
//!
//! In every peer set, an alias gets the same verdict as the assigned address, whether a rule matches that address by
//! labels or by range.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_dataplane::receiver_tag;
use tartan_model::{Direction, Family, Mac, StageVerdict};
use tartan_policy::explain::Flow;
use tartan_policy::{Changes, Engine};

use crate::Scope;
use crate::policy::endpoints::EndpointId;

/// An address that policies treat like one of a pod's assigned addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Alias {
    /// The alias itself: a link-local address or a receiver tag.
    pub(crate) name: IpAddr,
    /// The assigned address whose verdicts the alias shares.
    pub(crate) address: IpAddr,
    pub(crate) kind: AliasKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AliasKind {
    /// The link-local address of a pod on this node.
    Local,
    /// The link-local address of a pod on another node, with its MAC address.
    Remote(Mac),
    /// The receiver tag of a pod on this node.
    Receiver,
}

impl Alias {
    /// Returns the aliases of a bridged pod on this node: its link-local address, and a receiver tag for each assigned
    /// address.
    pub(crate) fn of_local(mac: Mac, addresses: &[IpAddr]) -> Vec<Alias> {
        let tag = |address: &IpAddr| Alias {
            name: receiver_tag(*address).into(),
            address: *address,
            kind: AliasKind::Receiver,
        };
        Alias::link_local(mac, addresses, AliasKind::Local)
            .into_iter()
            .chain(addresses.iter().map(tag))
            .collect()
    }

    /// Returns the only alias of a segment's pod on another node: its link-local address.
    pub(crate) fn of_remote(mac: Mac, addresses: &[IpAddr]) -> Vec<Alias> {
        Alias::link_local(mac, addresses, AliasKind::Remote(mac)).into_iter().collect()
    }

    fn link_local(mac: Mac, addresses: &[IpAddr], kind: AliasKind) -> Option<Alias> {
        Some(Alias { name: mac.link_local(), address: address_for(Family::Ipv6, addresses)?, kind })
    }
}

/// Returns the assigned address that policies use for a pod's packets of the given family. Falls back to the pod's
/// first address, because an IPv4-only pod still has an IPv6 link-local address.
pub(crate) fn address_for(family: Family, addresses: &[IpAddr]) -> Option<IpAddr> {
    addresses.iter().find(|address| Family::of(**address) == family).or(addresses.first()).copied()
}

/// All aliases, and their entries in peer sets.
#[derive(Debug, Clone, Default)]
pub(crate) struct Aliases {
    by_endpoint: BTreeMap<EndpointId, Vec<Alias>>,
    /// Several pods can share an alias while a pod moves between nodes, or if they were given the same MAC address.
    by_name: BTreeMap<IpAddr, Vec<Alias>>,
    /// The aliases of each assigned address.
    by_address: BTreeMap<IpAddr, Vec<IpAddr>>,
    /// The verdicts by peer set ID and alias, where they differ from the peer set's default for the alias.
    entries: BTreeMap<(u64, IpAddr), StageVerdict>,
}

impl Aliases {
    /// Replaces the aliases of a pod. Returns the scopes to decide again.
    pub(crate) fn set(
        &mut self,
        endpoint: &EndpointId,
        aliases: Vec<Alias>,
        engine: &Engine<EndpointId>,
    ) -> BTreeSet<Scope> {
        if self.by_endpoint.get(endpoint).map(Vec::as_slice).unwrap_or_default() == aliases {
            return BTreeSet::new();
        }
        let before = self.by_endpoint.remove(endpoint).unwrap_or_default();
        for alias in &before {
            remove_one(&mut self.by_name, alias.name, alias);
            remove_one(&mut self.by_address, alias.address, &alias.name);
        }
        for alias in &aliases {
            self.by_name.entry(alias.name).or_default().push(*alias);
            self.by_address.entry(alias.address).or_default().push(alias.name);
        }
        let names: BTreeSet<IpAddr> = before.iter().chain(&aliases).map(|alias| alias.name).collect();
        if !aliases.is_empty() {
            self.by_endpoint.insert(endpoint.clone(), aliases);
        }
        let mut scopes: BTreeSet<Scope> =
            names.iter().copied().filter(IpAddr::is_ipv6).map(Scope::RemotePod).collect();
        for id in engine.peer_set_ids() {
            scopes.extend(names.iter().filter_map(|name| self.refresh(id, *name, engine)));
        }
        scopes
    }

    /// Updates the aliases' peer set entries after the compiler's output has changed. Returns the scopes to decide
    /// again.
    pub(crate) fn follow(
        &mut self,
        changes: &Changes<EndpointId>,
        engine: &Engine<EndpointId>,
    ) -> BTreeSet<Scope> {
        let mut scopes = BTreeSet::new();
        if self.by_name.is_empty() && self.entries.is_empty() {
            return scopes;
        }
        let uses_changed_set = |id: &u64| {
            let tiers = engine.peer_set(*id).map(|set| set.tiers).unwrap_or_default();
            tiers
                .iter()
                .flat_map(|tier| &tier.steps)
                .filter_map(|(set, _)| set.address_set())
                .any(|id| changes.address_sets.contains(&id))
        };
        let mut sets = changes.peer_sets.clone();
        if !changes.address_sets.is_empty() {
            sets.extend(engine.peer_set_ids().filter(uses_changed_set));
        }
        for id in sets {
            let entries =
                self.entries.range((id, IpAddr::from([0; 4]))..).take_while(|((set, _), _)| *set == id);
            let names = entries.map(|((_, name), _)| *name).chain(self.by_name.keys().copied());
            for name in names.collect::<BTreeSet<IpAddr>>() {
                scopes.extend(self.refresh(id, name, engine));
            }
        }
        for (id, address) in &changes.peer_set_entries {
            for name in self.by_address.get(address).cloned().unwrap_or_default() {
                scopes.extend(self.refresh(*id, name, engine));
            }
        }
        let remote = changes.remote_pods.iter().filter_map(|address| self.by_address.get(address)).flatten();
        scopes.extend(remote.copied().filter(IpAddr::is_ipv6).map(Scope::RemotePod));
        scopes
    }

    /// Recomputes an alias's entry in a peer set. Returns the entry's scope if it changed.
    fn refresh(&mut self, id: u64, name: IpAddr, engine: &Engine<EndpointId>) -> Option<Scope> {
        let entry = self.compute(id, name, engine);
        let before = match entry {
            Some(verdict) => self.entries.insert((id, name), verdict),
            None => self.entries.remove(&(id, name)),
        };
        (before != entry).then_some(Scope::PeerSetEntry(id, name))
    }

    /// Returns the entry that an alias needs in a peer set, if any. If several pods share the alias, the strictest
    /// verdict wins.
    fn compute(&self, id: u64, name: IpAddr, engine: &Engine<EndpointId>) -> Option<StageVerdict> {
        let set = engine.peer_set(id).filter(|set| !set.by_packet)?;
        let aliases = self.by_name.get(&name)?;
        let is_tag = aliases.iter().any(|alias| alias.kind == AliasKind::Receiver);
        let is_remote = aliases.iter().all(|alias| matches!(alias.kind, AliasKind::Remote(_)));
        if is_tag && set.direction == Direction::Ingress || is_remote && engine.has_only_local_peers(id) {
            return None;
        }
        let verdict = aliases.iter().filter_map(|alias| engine.peer_verdict(id, alias.address)).max()?;
        // The kernel denies a receiver tag that has no entry.
        let without_entry = if is_tag { StageVerdict::Deny } else { engine.peer_verdict(id, name)? };
        (verdict != without_entry).then_some(verdict)
    }

    /// Returns the verdict of an alias in a peer set, if the alias has an entry there.
    pub(crate) fn entry(&self, id: u64, name: IpAddr) -> Option<StageVerdict> {
        self.entries.get(&(id, name)).copied()
    }

    /// Returns the aliases of a pod.
    pub(crate) fn of(&self, endpoint: &EndpointId) -> &[Alias] {
        self.by_endpoint.get(endpoint).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns the MAC address and assigned address of the remote pod with this link-local address. Returns `None` if a
    /// local pod has the same link-local address.
    pub(crate) fn remote(&self, name: IpAddr) -> Option<(Mac, IpAddr)> {
        let remote = self.by_name.get(&name)?.iter().map(|alias| match alias.kind {
            AliasKind::Remote(mac) => Some((mac, alias.address)),
            AliasKind::Local | AliasKind::Receiver => None,
        });
        remote.min()?
    }

    /// Maps a pod's link-local address to its assigned address. Any other address is returned unchanged.
    pub(crate) fn assigned(&self, name: IpAddr) -> IpAddr {
        let aliases = self.by_name.get(&name).filter(|_| name.is_ipv6()).into_iter().flatten();
        aliases.map(|alias| alias.address).min().unwrap_or(name)
    }

    /// Returns the flow as policies evaluate it, with link-local addresses replaced by assigned addresses.
    pub(crate) fn evaluated(&self, flow: Flow) -> Flow {
        Flow { client: self.assigned(flow.client), server: self.assigned(flow.server), ..flow }
    }

    /// Returns the scopes of all rows that exist only because of aliases.
    pub(crate) fn scopes(&self) -> impl Iterator<Item = Scope> {
        let entries = self.entries.keys().map(|(id, name)| Scope::PeerSetEntry(*id, *name));
        entries.chain(self.by_name.keys().copied().filter(IpAddr::is_ipv6).map(Scope::RemotePod))
    }
}

/// Removes one occurrence of `value` from the list stored under `key`. Removes the key if the list becomes empty.
fn remove_one<T: PartialEq>(lists: &mut BTreeMap<IpAddr, Vec<T>>, key: IpAddr, value: &T) {
    let Some(list) = lists.get_mut(&key) else { return };
    if let Some(at) = list.iter().position(|other| other == value) {
        list.swap_remove(at);
    }
    if list.is_empty() {
        lists.remove(&key);
    }
}
