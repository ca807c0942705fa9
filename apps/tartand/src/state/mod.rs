//! The node's state: its model of the cluster, its records on disk, and the outdated parts of the desired state.

mod arrivals;
mod backup;
mod journal;
mod monitor;
mod object;
mod policy_history;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use tartan_decide::{
    AddressInBlock, Attach, CacheInvalidation, Condition, Decision, Effects, Phase, Refused, Reservation,
    Scope, Update, World,
};
use tartan_model::{AttachmentKey, HostPort, InterfaceAddress, NodeId};
use tracing::{error, warn};

pub(crate) use arrivals::{Arrival, Handovers};
pub(crate) use backup::Backup;
pub use journal::Journal;
pub(crate) use journal::is_same_netns;
pub(crate) use object::{affects_conditions, is_current};

use crate::node::Identity;
use policy_history::PolicyHistory;

/// How long an address that Docker has reserved is held for its container. `docker run` claims it within a second.
const RESERVATION_TIME: Duration = Duration::from_secs(30);

/// The node's knowledge of the cluster and its own pods, and all derived state except kernel objects.
pub struct NodeState {
    world: World,
    journal: Journal,
    /// The parts of the desired state that must be recomputed.
    dirty: BTreeSet<Scope>,
    /// The problems that were found when each part of the desired state was last computed.
    conditions: BTreeMap<Scope, Vec<Condition>>,
    handovers: Handovers,
    pub(crate) policy_history: PolicyHistory,
    /// The time at which each released or reserved address may be assigned again.
    cooldowns: BTreeMap<AddressInBlock, Instant>,
    /// The last error, and its time in milliseconds since 1970.
    last_error: Option<(String, u64)>,
    started: SystemTime,
    /// True if this event loop iteration allocated much temporary memory, so that the heap is trimmed at its end.
    trim_heap: bool,
}

impl NodeState {
    /// Restores the state from the journal.
    #[expect(clippy::disallowed_methods, reason = "this is a timestamp, not a timeout")]
    pub(crate) fn restore(identity: &Identity, journal: Journal) -> anyhow::Result<NodeState> {
        let updates = journal.updates()?;
        let mut state = NodeState {
            world: World::new(identity.id, identity.name.clone()),
            journal,
            dirty: BTreeSet::from([Scope::Node]),
            conditions: BTreeMap::new(),
            handovers: Handovers::default(),
            policy_history: PolicyHistory::default(),
            cooldowns: BTreeMap::new(),
            last_error: None,
            started: SystemTime::now(),
            trim_heap: false,
        };
        for update in updates {
            state.apply(update);
        }
        Ok(state)
    }

    pub fn world(&self) -> &World {
        &self.world
    }

    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns the problems that were found when the desired state was last computed.
    pub(crate) fn all_conditions(&self) -> impl Iterator<Item = &Condition> {
        self.conditions.values().flatten()
    }

    /// Returns the peers that have no path in some address family.
    pub(crate) fn peers_without_path(&self) -> Vec<NodeId> {
        let peer = |scope: &Scope| if let Scope::Peer(peer) = scope { Some(*peer) } else { None };
        self.conditions.keys().filter_map(peer).collect()
    }

    pub(crate) fn conditions_of(&self, scope: &Scope) -> &[Condition] {
        self.conditions.get(scope).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns the last error, and its time as RFC 3339.
    pub(crate) fn last_error(&self) -> Option<(String, String)> {
        self.last_error.as_ref().map(|(message, time)| (message.clone(), time_of_millis(*time)))
    }

    pub(crate) fn started(&self) -> SystemTime {
        self.started
    }

    /// Applies an update to the agent's model of the cluster. Returns false if the resulting records, such as allocated
    /// addresses, could not be written to disk, or if the update is unexpectedly rejected.
    pub(crate) fn apply(&mut self, mut update: Update) -> bool {
        self.handovers.note(&mut update, &self.world);
        self.policy_history.note(&update, &self.world);
        match self.world.apply(update) {
            Ok(effects) => self.take(effects),
            Err(refused) => {
                self.record_error(refused.to_string());
                false
            }
        }
    }

    /// Chooses the addresses of a new interface. Returns false if they could not be written to the journal.
    ///
    /// # Errors
    /// Fails if the interface is rejected. The state is then unchanged.
    pub(crate) fn attach(&mut self, attach: Attach) -> Result<bool, Refused> {
        let effects = self.world.apply(Update::Attach(attach))?;
        Ok(self.take(effects))
    }

    /// Replaces the host ports of an interface. Returns false if they could not be written to the journal.
    ///
    /// # Errors
    /// Fails if another pod uses one of the ports. The state is then unchanged.
    pub(crate) fn set_host_ports(
        &mut self,
        key: AttachmentKey,
        ports: Vec<HostPort>,
    ) -> Result<bool, Refused> {
        let effects = self.world.apply(Update::HostPorts(key, ports))?;
        Ok(self.take(effects))
    }

    /// Reserves an address for a container that Docker is about to add.
    ///
    /// # Errors
    /// Fails if this node cannot assign the address.
    pub(crate) fn reserve(
        &mut self,
        wanted: &Reservation,
        now: Instant,
    ) -> Result<InterfaceAddress, Refused> {
        let (reserved, address, effects) = self.world.reserve(wanted)?;
        self.take(effects);
        let until = self.cooldowns.entry(reserved).or_insert(now);
        *until = (*until).max(now + RESERVATION_TIME);
        Ok(address)
    }

    fn take(&mut self, effects: Effects) -> bool {
        self.dirty.extend(effects.dirty);
        match self.journal.persist(effects.records) {
            Ok(()) => true,
            Err(Some(message)) => {
                self.record_error(message);
                false
            }
            Err(None) => false,
        }
    }

    /// Marks a part of the desired state to be recomputed in the next round.
    pub(crate) fn mark_dirty(&mut self, scope: Scope) {
        self.dirty.insert(scope);
    }

    pub(crate) fn mark_all_dirty(&mut self) {
        self.dirty.extend(self.world.scopes());
    }

    pub(crate) fn is_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Ends a batch of updates, and returns the parts of the desired state to recompute. Parts that become outdated
    /// later belong to the next round.
    pub(crate) fn take_dirty(&mut self) -> BTreeSet<Scope> {
        let effects = self.world.finish_batch();
        self.take(effects);
        std::mem::take(&mut self.dirty)
    }

    pub(crate) fn take_handovers(&mut self) -> Handovers {
        std::mem::take(&mut self.handovers)
    }

    /// Returns the changes since the last call that invalidate the cached authorization rules for proxies.
    pub(crate) fn take_invalidation(&mut self) -> CacheInvalidation {
        self.world.take_invalidation()
    }

    /// Computes one part of the desired state, and stores the problems that this finds.
    pub(crate) fn decide(&mut self, scope: &Scope) -> Decision {
        let mut decision = self.world.decide(scope);
        let conditions = std::mem::take(&mut decision.conditions);
        let before = self.conditions_of(scope);
        let is_conflict = |condition: &&Condition| matches!(condition, Condition::AddressInUseTwice { .. });
        // Log each new address conflict, so that lost connections can still be explained after one of the pods is gone.
        for conflict in conditions.iter().filter(is_conflict).filter(|conflict| !before.contains(conflict)) {
            warn!("{conflict}");
        }
        if conditions.is_empty() {
            self.conditions.remove(scope);
        } else {
            self.conditions.insert(scope.clone(), conditions);
        }
        decision
    }

    /// Retries failed journal writes if a retry is due. On success, returns the interfaces that are still waiting to be
    /// released, because not every runtime repeats a failed DEL.
    pub(crate) fn retry_journal(&mut self, now: Instant) -> Vec<AttachmentKey> {
        match self.journal.retry(now) {
            Some(Ok(())) => self.leaving().collect(),
            Some(Err(Some(message))) => {
                self.record_error(message);
                Vec::new()
            }
            Some(Err(None)) | None => Vec::new(),
        }
    }

    /// Checks that the journal's file still exists, to report a loss before the next write fails.
    pub(crate) fn check_journal(&mut self) {
        if let Some(message) = self.journal.check() {
            self.record_error(message);
        }
    }

    /// Returns the interfaces that are being deleted.
    pub(crate) fn leaving(&self) -> impl Iterator<Item = AttachmentKey> + '_ {
        let leaving = self.world.workloads.endpoints().filter(|attached| attached.phase == Phase::Leaving);
        leaving.map(|attached| attached.endpoint.key.clone())
    }

    /// Returns true if an interface is in service: its ADD has finished, and it is not being deleted.
    pub(crate) fn is_in_service(&self, key: &AttachmentKey) -> bool {
        self.world.workloads.endpoint(key).is_some_and(|attached| attached.phase == Phase::InService)
    }

    /// Logs an error, and stores it as the last error for `tartan status`.
    pub(crate) fn record_error(&mut self, message: String) {
        error!("{message}");
        self.last_error = Some((message, unix_millis()));
    }

    /// Stores an error as the last error for `tartan status`, without logging it.
    pub(crate) fn set_last_error(&mut self, message: String) {
        self.last_error = Some((message, unix_millis()));
    }

    /// Returns the time of the next journal retry or the next end of an address's cooldown.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.cooldowns.values().copied().chain(self.journal.retry_at()).min()
    }

    /// Makes the addresses whose cooldown has ended available again.
    pub(crate) fn end_cooldowns(&mut self, now: Instant) {
        let expired: Vec<AddressInBlock> =
            self.cooldowns.extract_if(.., |_, until| now >= *until).map(|(address, _)| address).collect();
        for address in expired {
            self.apply(Update::CooldownEnded(address));
        }
    }

    /// Schedules a retry of failed journal writes, and starts the cooldown of newly released addresses.
    pub(crate) fn end_tick(&mut self, now: Instant) {
        self.journal.schedule_retry(now);
        let in_cooldown = self.world.ipam.in_cooldown();
        self.cooldowns.retain(|address, _| in_cooldown.contains(address));
        for address in in_cooldown {
            if !self.cooldowns.contains_key(address) {
                self.cooldowns.insert(address.clone(), now + self.world.networks.cooldown(&address.0));
            }
        }
    }

    pub(crate) fn trim_heap_after_tick(&mut self) {
        self.trim_heap = true;
    }

    pub(crate) fn take_trim_heap(&mut self) -> bool {
        std::mem::take(&mut self.trim_heap)
    }
}

/// Returns the wall-clock time in milliseconds since 1970. It orders writes from different nodes, and is shown to
/// users.
pub(crate) fn unix_millis() -> u64 {
    unix_micros() / 1000
}

/// Returns the wall-clock time in microseconds since 1970. Conntrack's timestamps use the same clock.
#[expect(clippy::disallowed_methods, reason = "this is a timestamp, not a timeout")]
pub(crate) fn unix_micros() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

/// Formats milliseconds since 1970 as RFC 3339. Other nodes can send any value, so it is capped at the year 9999, the
/// latest that the format allows.
pub(crate) fn time_of_millis(millis: u64) -> String {
    const LATEST: u64 = 253_402_300_799_000;
    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(millis.min(LATEST));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Formats an `Instant` as RFC 3339 wall-clock time. Both clocks are read now, so repeated calls give the same result.
#[expect(clippy::disallowed_methods, reason = "this is a timestamp, not a timeout")]
pub(crate) fn time_of(then: Instant) -> String {
    let then = SystemTime::now().checked_sub(then.elapsed()).unwrap_or(SystemTime::UNIX_EPOCH);
    humantime::format_rfc3339_seconds(then).to_string()
}
