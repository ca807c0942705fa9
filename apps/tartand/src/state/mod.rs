//! What this node knows, and what has to be decided anew because of it.

mod arrivals;
mod journal;
mod monitor;
mod object;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use tartan_decide::{
    AddressInBlock, Attach, CacheInvalidation, Condition, Decision, Effects, Phase, Refused, Reservation,
    Scope, Update, World,
};
use tartan_model::{AttachmentKey, HostPort, InterfaceAddress, NodeId};
use tracing::{error, warn};

pub(crate) use arrivals::{Arrival, Handovers};
pub use journal::Journal;
pub(crate) use journal::leads_there;
pub(crate) use object::{is_about_networks, is_current};

use crate::node::Identity;

/// How long an address that Docker has reserved is kept for its container. `docker run` comes for it within a second.
const RESERVED: Duration = Duration::from_secs(30);

/// The node's knowledge of the cluster and of its own pods, with everything that follows from it but is no kernel row.
pub struct NodeState {
    world: World,
    journal: Journal,
    /// Scopes to be decided anew.
    dirty: BTreeSet<Scope>,
    /// What cannot be done, by the scope that wants it.
    conditions: BTreeMap<Scope, Vec<Condition>>,
    handovers: Handovers,
    /// Until when released addresses rest.
    rests: BTreeMap<AddressInBlock, Instant>,
    /// With its time in milliseconds since 1970.
    last_error: Option<(String, u64)>,
    started: SystemTime,
    /// This tick allocated much more than it keeps; trim the heap at its end.
    trim_heap: bool,
}

impl NodeState {
    /// The state that the journal remembers.
    ///
    /// # Errors
    /// When the journal cannot be read.
    #[expect(clippy::disallowed_methods, reason = "this is a timestamp, not a timeout")]
    pub(crate) fn restore(identity: &Identity, journal: Journal) -> anyhow::Result<NodeState> {
        let updates = journal.updates()?;
        let mut state = NodeState {
            world: World::new(identity.id, identity.name.clone()),
            journal,
            dirty: BTreeSet::from([Scope::Node]),
            conditions: BTreeMap::new(),
            handovers: Handovers::default(),
            rests: BTreeMap::new(),
            last_error: None,
            started: SystemTime::now(),
            trim_heap: false,
        };
        for update in updates {
            state.apply(update);
        }
        Ok(state)
    }

    /// What is known of the cluster and this node.
    pub fn world(&self) -> &World {
        &self.world
    }

    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns the conditions of all scopes, as they were last decided.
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

    /// Applies an update that cannot be refused. Returns false if a choice that it led to could not be written down.
    pub(crate) fn apply(&mut self, mut update: Update) -> bool {
        self.handovers.note(&mut update, &self.world);
        match self.world.apply(update) {
            Ok(effects) => self.take(effects),
            Err(refused) => {
                self.record_error(refused.to_string());
                false
            }
        }
    }

    /// Chooses the addresses of a new interface. Returns false if the choice could not be written down.
    ///
    /// # Errors
    /// When the interface cannot be had; nothing has changed then.
    pub(crate) fn attach(&mut self, attach: Attach) -> Result<bool, Refused> {
        let effects = self.world.apply(Update::Attach(attach))?;
        Ok(self.take(effects))
    }

    /// Replaces the host ports of an interface. Returns false if they could not be written down.
    ///
    /// # Errors
    /// Fails if another pod has one of the ports. Nothing has changed then.
    pub(crate) fn set_host_ports(
        &mut self,
        key: AttachmentKey,
        ports: Vec<HostPort>,
    ) -> Result<bool, Refused> {
        let effects = self.world.apply(Update::HostPorts(key, ports))?;
        Ok(self.take(effects))
    }

    /// Keeps an address for a container that Docker is about to add.
    ///
    /// # Errors
    /// When this node cannot give it.
    pub(crate) fn reserve(
        &mut self,
        wanted: &Reservation,
        now: Instant,
    ) -> Result<InterfaceAddress, Refused> {
        let (reserved, address, effects) = self.world.reserve(wanted)?;
        self.take(effects);
        let until = self.rests.entry(reserved).or_insert(now);
        *until = (*until).max(now + RESERVED);
        Ok(address)
    }

    fn take(&mut self, effects: Effects) -> bool {
        self.dirty.extend(effects.dirty);
        match self.journal.persist(effects.records) {
            Ok(()) => true,
            Err(Some(news)) => {
                self.record_error(news);
                false
            }
            Err(None) => false,
        }
    }

    /// Has a scope decided anew in the next round.
    pub(crate) fn mark_dirty(&mut self, scope: Scope) {
        self.dirty.insert(scope);
    }

    /// Has everything decided anew.
    pub(crate) fn mark_all_dirty(&mut self) {
        self.dirty.extend(self.world.scopes());
    }

    pub(crate) fn is_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Ends a batch of updates and returns the scopes to decide; what becomes dirty from now on belongs to the next round.
    pub(crate) fn take_dirty(&mut self) -> BTreeSet<Scope> {
        let effects = self.world.finish_batch();
        self.take(effects);
        std::mem::take(&mut self.dirty)
    }

    pub(crate) fn take_handovers(&mut self) -> Handovers {
        std::mem::take(&mut self.handovers)
    }

    /// Takes what has changed since the last time, as far as answers to proxies depend on it.
    pub(crate) fn take_touched(&mut self) -> CacheInvalidation {
        self.world.take_invalidation()
    }

    /// Decides a scope and remembers what cannot be done of it.
    pub(crate) fn decide(&mut self, scope: &Scope) -> Decision {
        let mut decision = self.world.decide(scope);
        let conditions = std::mem::take(&mut decision.conditions);
        let before = self.conditions_of(scope);
        let is_conflict = |condition: &&Condition| matches!(condition, Condition::AddressInUseTwice { .. });
        // When one of the pods is gone, the log still says why connections were lost.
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

    /// Retries what could not be written down, when it is time. Returns the interfaces that could not be released because
    /// of that: not every runtime asks a second time.
    pub(crate) fn retry_journal(&mut self, now: Instant) -> Vec<AttachmentKey> {
        match self.journal.retry(now) {
            Some(Ok(())) => self.leaving().collect(),
            Some(Err(Some(news))) => {
                self.record_error(news);
                Vec::new()
            }
            Some(Err(None)) | None => Vec::new(),
        }
    }

    /// Notices that the journal's file is gone before the next record has to be written.
    pub(crate) fn check_journal(&mut self) {
        if let Some(news) = self.journal.check() {
            self.record_error(news);
        }
    }

    /// The interfaces that are on their way out.
    pub(crate) fn leaving(&self) -> impl Iterator<Item = AttachmentKey> + '_ {
        let leaving = self.world.workloads.endpoints().filter(|attached| attached.phase == Phase::Leaving);
        leaving.map(|attached| attached.endpoint.key.clone())
    }

    /// Whether an interface is to work and its runtime knows of it.
    pub(crate) fn is_wanted(&self, key: &AttachmentKey) -> bool {
        self.world.workloads.endpoint(key).is_some_and(|attached| attached.phase == Phase::InService)
    }

    /// Logs an error, and shows it as the last one.
    pub(crate) fn record_error(&mut self, message: String) {
        error!("{message}");
        self.last_error = Some((message, unix_millis()));
    }

    /// Shows an error that was logged elsewhere as the last one.
    pub(crate) fn note_error(&mut self, message: String) {
        self.last_error = Some((message, unix_millis()));
    }

    /// When the event loop has to tick for the journal, or for an address that has rested.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.rests.values().copied().chain(self.journal.retry_at()).min()
    }

    /// Has addresses be given again that have rested long enough.
    pub(crate) fn end_rests(&mut self, now: Instant) {
        let rested: Vec<AddressInBlock> =
            self.rests.extract_if(.., |_, until| now >= *until).map(|(address, _)| address).collect();
        for address in rested {
            self.apply(Update::CooldownEnded(address));
        }
    }

    /// Schedules what this tick could not do, and the rest of the addresses that it released.
    pub(crate) fn end_tick(&mut self, now: Instant) {
        self.journal.schedule_retry(now);
        let resting = self.world.ipam.in_cooldown();
        self.rests.retain(|address, _| resting.contains(address));
        for address in resting {
            if !self.rests.contains_key(address) {
                self.rests.insert(address.clone(), now + self.world.networks.cooldown(&address.0));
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

/// Milliseconds since 1970, by the wall clock: for the order of what nodes write apart from each other, and for people.
pub(crate) fn unix_millis() -> u64 {
    unix_micros() / 1000
}

/// Microseconds since 1970, by the wall clock, which conntrack's timestamps also use.
#[expect(clippy::disallowed_methods, reason = "this is a timestamp, not a timeout")]
pub(crate) fn unix_micros() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

/// A time in milliseconds since 1970, as RFC 3339. Other nodes may name any; what is later than the year 9999 cannot be written.
pub(crate) fn time_of_millis(millis: u64) -> String {
    const LATEST: u64 = 253_402_300_799_000;
    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(millis.min(LATEST));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// The time of day at `then`, as RFC 3339. It is counted back from this very moment, so that a later answer has the same.
#[expect(clippy::disallowed_methods, reason = "this is a timestamp, not a timeout")]
pub(crate) fn time_of(then: Instant) -> String {
    let then = SystemTime::now().checked_sub(then.elapsed()).unwrap_or(SystemTime::UNIX_EPOCH);
    humantime::format_rfc3339_seconds(then).to_string()
}
