//! Checks ClusterNetworks and IPPools that were written without `tartan apply`, as in Kubernetes. An edit does not take
//! effect if `apply` would refuse it. An edit that would cause an outage takes effect only after a user confirms it.
//! Meanwhile the last accepted version stays in force.

use std::collections::BTreeMap;
use std::task::Poll;

use tartan_decide::{Conflict, Update, World, query};
use tartan_model::{Name, NetworkName};
use tartan_objects::calico::IpPool;
use tartan_objects::network::{CONFIRM, ClusterNetwork, Settings};
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use tracing::warn;

use crate::cluster::hold;
use crate::installation::Installation;
use crate::state::NodeState;

/// A version of a ClusterNetwork that passed validation, without regard to the rest of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revision {
    /// The object's `metadata.generation` at this version.
    pub generation: i64,
    pub network: ClusterNetwork,
}

/// A ClusterNetwork as read from the store, before the agent has checked it against the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// The object's UID, which distinguishes it from earlier objects with the same name.
    pub uid: String,
    /// The object's `metadata.generation`, which increases with each change of its `spec`.
    pub generation: i64,
    /// The parsed network, or the parse error.
    pub written: Result<ClusterNetwork, String>,
    /// The last version that any agent has accepted.
    pub last_accepted: Option<Revision>,
    /// True if the object's status marks this generation as accepted. `None` if no agent has published a verdict.
    pub published: Option<bool>,
    /// True if a user has confirmed this generation although it causes an outage.
    pub is_confirmed: bool,
    /// The settings that earlier manifests set and that the current manifest omits.
    pub omitted: Settings,
}

/// The result of checking a [`Proposal`], to be published in the object's status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    pub name: NetworkName,
    pub uid: String,
    pub generation: i64,
    /// The reason for refusing this generation, or `None` if it is accepted.
    pub refusal: Option<Refusal>,
    /// The version of the network that is in force.
    pub in_force: Option<Revision>,
    /// True if the object's status already contains this verdict.
    pub is_published: bool,
}

/// The reason why a version of a network is not accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The version cannot be parsed or fails validation.
    Invalid(String),
    /// The version conflicts with the nodes or with other networks.
    Conflict(String),
    /// The version would cause an outage, and no user has confirmed it.
    Held(String),
}

/// The networks and IPPools that users have written, and which versions are in force.
pub(crate) struct Admission {
    installation: Installation,
    networks: BTreeMap<NetworkName, Entry>,
    /// IPPools that are not in force, each with its conflict once it has been checked.
    pools: BTreeMap<Name, (IpPool, Option<Conflict>)>,
}

struct Entry {
    proposal: Proposal,
    in_force: Option<Revision>,
    is_checked: bool,
    refusal: Option<Refusal>,
}

impl Admission {
    pub(crate) fn installation(&self) -> &Installation {
        &self.installation
    }

    pub(super) fn new(installation: Installation) -> Admission {
        Admission { installation, networks: BTreeMap::new(), pools: BTreeMap::new() }
    }

    /// Queues a new version of a network for the next [`Admission::review`]. A deletion takes effect at once.
    pub(super) fn propose(&mut self, name: NetworkName, proposal: Option<Proposal>, state: &mut NodeState) {
        let old = self.networks.remove(&name);
        let Some(proposal) = proposal else {
            state.apply(Update::Network(name, None));
            return;
        };
        let mut in_force = old.and_then(|old| {
            // The generations of a recreated object start again at 1.
            let is_same = old.proposal.uid == proposal.uid;
            old.in_force.map(|old| Revision { generation: if is_same { old.generation } else { 0 }, ..old })
        });
        // If no verdict is published for the current generation, only an earlier release has accepted it. Earlier
        // releases check less, so the generation must be checked again.
        let is_checked = |it: &Revision| proposal.published.is_some() || it.generation < proposal.generation;
        let is_newer = |it: &&Revision| {
            in_force.as_ref().is_none_or(|old| old.generation < it.generation && is_checked(it))
        };
        if let Some(accepted) = proposal.last_accepted.as_ref().filter(is_newer) {
            apply(Object::ClusterNetwork(accepted.network.clone()), state);
            in_force = Some(accepted.clone());
        }
        self.networks.insert(name, Entry { proposal, in_force, is_checked: false, refusal: None });
    }

    /// Queues a new version of an IPPool for the next [`Admission::review`]. A deletion takes effect at once.
    pub(super) fn propose_pool(&mut self, name: Name, pool: Option<IpPool>, state: &mut NodeState) {
        if let Some(pool) = pool {
            self.pools.insert(name, (pool, None));
        } else {
            self.pools.remove(&name);
            state.apply(Update::deleted(ObjectKey::global(ObjectKind::IpPool, name)));
        }
    }

    /// Checks all new or refused networks and IPPools, and applies those that pass. Returns the new verdicts. The agent
    /// must already know all nodes.
    pub(super) fn review(&mut self, state: &mut NodeState) -> Vec<Verdict> {
        // IPPools replace a network's own pools, so the IPPools in use must be applied before the network is checked.
        self.review_pools(state, false);
        let mut verdicts = Vec::new();
        for (name, entry) in &mut self.networks {
            if entry.is_checked && entry.refusal.is_none() {
                continue;
            }
            let Poll::Ready(refusal) = entry.check(state, &self.installation) else { continue };
            if !std::mem::replace(&mut entry.is_checked, true) || refusal != entry.refusal {
                if let Some(refusal) = &refusal {
                    warn!("ClusterNetwork {name} is not accepted: {}", refusal.reason());
                }
                entry.refusal = refusal;
                verdicts.push(entry.verdict(name));
            }
        }
        self.review_pools(state, true);
        verdicts
    }

    /// Applies the IPPools that were in use before this agent started. If `all` is true, also applies the other IPPools
    /// that overlap no node's subnet.
    fn review_pools(&mut self, state: &mut NodeState, all: bool) {
        self.pools.retain(|_, (pool, conflict)| {
            if state.world().local.in_sync() || !is_in_use(pool, state.world()) {
                *conflict = query::pool_conflict(state.world(), pool);
                if !all || conflict.is_some() {
                    return true;
                }
            }
            apply(Object::IpPool(pool.clone()), state);
            false
        });
    }

    /// Returns true if a network's version is unchecked or awaits a user's confirmation. It is checked periodically,
    /// because the result can change at any time, as when a node gets a password.
    pub(super) fn is_waiting(&self) -> bool {
        self.networks
            .values()
            .any(|entry| !entry.is_checked || matches!(entry.refusal, Some(Refusal::Held(_))))
    }

    /// Returns the settings of a network that earlier manifests set and that the current manifest omits.
    pub(crate) fn omitted(&self, name: &str) -> Option<&Settings> {
        self.networks
            .iter()
            .find(|(known, _)| known.as_str() == name)
            .map(|(_, entry)| &entry.proposal.omitted)
    }

    /// Returns the networks whose current version is refused. The flag is true if an earlier version is in force.
    pub(crate) fn refused(&self) -> impl Iterator<Item = (&NetworkName, &Refusal, bool)> {
        let entries = self.networks.iter();
        entries.filter_map(|(name, entry)| Some((name, entry.refusal.as_ref()?, entry.in_force.is_some())))
    }

    /// Returns the IPPools whose current version is not accepted.
    pub(crate) fn refused_pools(&self) -> impl Iterator<Item = (&Name, &Conflict)> {
        self.pools.iter().filter_map(|(name, (_, conflict))| Some((name, conflict.as_ref()?)))
    }

    pub(crate) fn in_force(&self, name: &str) -> Option<&ClusterNetwork> {
        let (_, entry) = self.networks.iter().find(|(known, _)| known.as_str() == name)?;
        entry.in_force.as_ref().map(|revision| &revision.network)
    }
}

impl Entry {
    /// Applies the proposed network, or returns the reason for refusing it. Returns `Pending` if the agent cannot
    /// decide until its initial sync is complete.
    fn check(&mut self, state: &mut NodeState, installation: &Installation) -> Poll<Option<Refusal>> {
        let Proposal { written, generation, is_confirmed, .. } = &self.proposal;
        let written = match written {
            Ok(written) => written,
            Err(reason) => return Poll::Ready(Some(Refusal::Invalid(reason.clone()))),
        };
        if self.in_force.as_ref().is_none_or(|in_force| in_force.network != *written) {
            let (world, resolved) = (state.world(), Vec::from_iter(written.resolve()));
            if let Some((_, conflict)) = query::conflicts(world, &resolved, &[]) {
                return Poll::Ready(Some(Refusal::Conflict(conflict.to_string())));
            }
            let old = self.in_force.as_ref().and_then(|in_force| in_force.network.resolve().ok());
            if let (Some(old), [new]) = (old, resolved.as_slice())
                && !is_confirmed
                && hold::is_risky(&old, new)
            {
                // If one agent accepts a version, all others follow. So an agent must not decide while it is starting.
                if !world.local.in_sync() || world.local.node().is_none() {
                    return Poll::Pending;
                }
                if let Some(reason) = hold::reason(world, installation, &old, new) {
                    let confirm = format!(
                        "kubectl annotate clusternetwork {} {CONFIRM}={generation} --overwrite",
                        new.name
                    );
                    return Poll::Ready(Some(Refusal::Held(format!(
                        "{reason}. To apply it anyway: {confirm}"
                    ))));
                }
            }
            apply(Object::ClusterNetwork(written.clone()), state);
        }
        self.in_force = Some(Revision { generation: *generation, network: written.clone() });
        Poll::Ready(None)
    }

    fn verdict(&self, name: &NetworkName) -> Verdict {
        Verdict {
            name: name.clone(),
            uid: self.proposal.uid.clone(),
            generation: self.proposal.generation,
            refusal: self.refusal.clone(),
            in_force: self.in_force.clone(),
            is_published: self.proposal.published == Some(self.refusal.is_none())
                && self.proposal.last_accepted == self.in_force,
        }
    }
}

impl Refusal {
    pub fn reason(&self) -> &str {
        let (Refusal::Invalid(reason) | Refusal::Conflict(reason) | Refusal::Held(reason)) = self;
        reason
    }
}

/// Returns true if some node owns a block of the pool, and the pool overlaps none of this node's uplink subnets.
fn is_in_use(pool: &IpPool, world: &World) -> bool {
    let Some(range) = pool.spec.pool().map(|pool| pool.cidr()) else { return false };
    let mut own = world.local.uplink().into_iter().flat_map(|uplink| &uplink.addresses);
    world.ipam.blocks().any(|(_, block, _)| range.covers(block))
        && !own.any(|own| own.network().overlaps(&range))
}

fn apply(object: Object, state: &mut NodeState) {
    // The conversion cannot fail, because the object was validated when it was read.
    if let Ok(update) = Update::from_object(object) {
        state.apply(update);
    }
}
