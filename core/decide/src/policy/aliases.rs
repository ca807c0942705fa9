//! Other addresses under which the kernel's policy table knows a bridged pod.
//!
//! Policies only speak of the addresses that a pod was assigned. A bridged pod also has a link-local address, and a tag that
//! stray frames get at its port ([`tartan_dataplane::receiver_tag`]). Such an alias has the verdict of the assigned address in every
//! peer set, whether a rule matches that address by labels or by range.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_dataplane::receiver_tag;
use tartan_model::{Direction, Family, Mac, StageVerdict};
use tartan_policy::explain::Flow;
use tartan_policy::{Changes, Engine};

use crate::Scope;
use crate::lower::link_local_of;
use crate::policy::endpoints::EndpointId;

/// An address that stands for a pod's assigned address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Alias {
    pub(crate) name: IpAddr,
    pub(crate) address: IpAddr,
    pub(crate) kind: AliasKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AliasKind {
    /// The link-local address of a pod on this node.
    Local,
    /// The link-local address of a pod on another node, with its MAC address.
    Remote(Mac),
    /// The tag of a pod on this node.
    Receiver,
}

impl Alias {
    /// The aliases of a bridged pod on this node.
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

    /// The alias of a pod in a segment on another node.
    pub(crate) fn of_remote(mac: Mac, addresses: &[IpAddr]) -> Vec<Alias> {
        Alias::link_local(mac, addresses, AliasKind::Remote(mac)).into_iter().collect()
    }

    fn link_local(mac: Mac, addresses: &[IpAddr], kind: AliasKind) -> Option<Alias> {
        Some(Alias { name: link_local_of(mac), address: address_for(Family::Ipv6, addresses)?, kind })
    }
}

/// The assigned address by which a pod's packets of a family are evaluated. A pod without IPv6 still has a link-local address.
pub(crate) fn address_for(family: Family, addresses: &[IpAddr]) -> Option<IpAddr> {
    addresses.iter().find(|address| Family::of(**address) == family).or(addresses.first()).copied()
}

/// All aliases, and their entries in peer sets.
#[derive(Debug, Clone, Default)]
pub(crate) struct Aliases {
    by_holder: BTreeMap<EndpointId, Vec<Alias>>,
    /// Several pods have one name while a pod moves, or if they were given the same MAC address.
    by_name: BTreeMap<IpAddr, Vec<Alias>>,
    /// The names of each assigned address.
    by_address: BTreeMap<IpAddr, Vec<IpAddr>>,
    entries: BTreeMap<(u64, IpAddr), StageVerdict>,
}

impl Aliases {
    /// Replaces the aliases of a pod. Returns the scopes to decide again.
    pub(crate) fn set(
        &mut self,
        holder: &EndpointId,
        aliases: Vec<Alias>,
        engine: &Engine<EndpointId>,
    ) -> BTreeSet<Scope> {
        if self.by_holder.get(holder).map(Vec::as_slice).unwrap_or_default() == aliases {
            return BTreeSet::new();
        }
        let before = self.by_holder.remove(holder).unwrap_or_default();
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
            self.by_holder.insert(holder.clone(), aliases);
        }
        let mut scopes: BTreeSet<Scope> =
            names.iter().copied().filter(IpAddr::is_ipv6).map(Scope::RemotePod).collect();
        for id in engine.peer_set_ids() {
            scopes.extend(names.iter().filter_map(|name| self.refresh(id, *name, engine)));
        }
        scopes
    }

    /// Follows changes of the policy compiler. Returns the scopes to decide again.
    pub(crate) fn follow(
        &mut self,
        changes: &Changes<EndpointId>,
        engine: &Engine<EndpointId>,
    ) -> BTreeSet<Scope> {
        let mut scopes = BTreeSet::new();
        if self.by_name.is_empty() && self.entries.is_empty() {
            return scopes;
        }
        let has_other_addresses = |id: &u64| {
            let tiers = engine.peer_set(*id).map(|set| set.tiers).unwrap_or_default();
            tiers.iter().flat_map(|tier| &tier.steps).any(|(set, _)| changes.address_sets.contains(set))
        };
        let mut sets = changes.peer_sets.clone();
        if !changes.address_sets.is_empty() {
            sets.extend(engine.peer_set_ids().filter(has_other_addresses));
        }
        for id in sets {
            let entries =
                self.entries.range((id, IpAddr::from([0; 4]))..).take_while(|((of, _), _)| *of == id);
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

    /// Computes an entry again. Returns its scope if it has changed.
    fn refresh(&mut self, id: u64, name: IpAddr, engine: &Engine<EndpointId>) -> Option<Scope> {
        let entry = self.compute(id, name, engine);
        let before = match entry {
            Some(judgement) => self.entries.insert((id, name), judgement),
            None => self.entries.remove(&(id, name)),
        };
        (before != entry).then_some(Scope::PeerSetEntry(id, name))
    }

    /// The entry that an alias needs in a peer set. Of several pods with one alias the strictest verdict holds.
    fn compute(&self, id: u64, name: IpAddr, engine: &Engine<EndpointId>) -> Option<StageVerdict> {
        let set = engine.peer_set(id).filter(|set| !set.by_packet)?;
        let aliases = self.by_name.get(&name)?;
        let is_tag = aliases.iter().any(|alias| alias.kind == AliasKind::Receiver);
        let is_remote = aliases.iter().all(|alias| matches!(alias.kind, AliasKind::Remote(_)));
        if is_tag && set.direction == Direction::Ingress || is_remote && engine.has_only_local_peers(id) {
            return None;
        }
        let judgement = aliases.iter().filter_map(|alias| engine.peer_verdict(id, alias.address)).max()?;
        // The kernel denies a tag without an entry.
        let without_entry = if is_tag { StageVerdict::Deny } else { engine.peer_verdict(id, name)? };
        (judgement != without_entry).then_some(judgement)
    }

    /// The entry of an alias in a peer set.
    pub(crate) fn entry(&self, id: u64, name: IpAddr) -> Option<StageVerdict> {
        self.entries.get(&(id, name)).copied()
    }

    /// The aliases of a pod.
    pub(crate) fn of(&self, holder: &EndpointId) -> &[Alias] {
        self.by_holder.get(holder).map(Vec::as_slice).unwrap_or_default()
    }

    /// The MAC address and the assigned address of the remote pod with this link-local address, unless a local pod has it, too.
    pub(crate) fn remote(&self, name: IpAddr) -> Option<(Mac, IpAddr)> {
        let remote = self.by_name.get(&name)?.iter().map(|alias| match alias.kind {
            AliasKind::Remote(mac) => Some((mac, alias.address)),
            AliasKind::Local | AliasKind::Receiver => None,
        });
        remote.min()?
    }

    /// The assigned address that a link-local address stands for; any other address stands for itself.
    pub(crate) fn assigned(&self, name: IpAddr) -> IpAddr {
        let aliases = self.by_name.get(&name).filter(|_| name.is_ipv6()).into_iter().flatten();
        aliases.map(|alias| alias.address).min().unwrap_or(name)
    }

    /// A flow as policies evaluate it.
    pub(crate) fn evaluated(&self, flow: Flow) -> Flow {
        Flow { client: self.assigned(flow.client), server: self.assigned(flow.server), ..flow }
    }

    /// The scopes of all rows that only exist because of aliases.
    pub(crate) fn scopes(&self) -> impl Iterator<Item = Scope> {
        let entries = self.entries.keys().map(|(id, name)| Scope::PeerSetEntry(*id, *name));
        entries.chain(self.by_name.keys().copied().filter(IpAddr::is_ipv6).map(Scope::RemotePod))
    }
}

/// Removes one copy of a value from the list of a key.
fn remove_one<T: PartialEq>(lists: &mut BTreeMap<IpAddr, Vec<T>>, key: IpAddr, value: &T) {
    let Some(list) = lists.get_mut(&key) else { return };
    if let Some(at) = list.iter().position(|other| other == value) {
        list.swap_remove(at);
    }
    if list.is_empty() {
        lists.remove(&key);
    }
}
