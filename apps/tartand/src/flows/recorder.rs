//! Records conntrack events and denied packets in the flow log. The work is split into short steps, so that it does not
//! delay the start of a pod.

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use tartan_api::flows::{ConnectionKey, FlowQuery, FlowReport};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_dataplane::policy::{Direction, Epoch};
use tartan_dataplane::{ConnectionOrigin, Denial, TrackedConnection};
use tartan_decide::{World, query};
use tartan_flows::{Described, FlowStore, Losses, Lost, Snapshot, key_of};
use tartan_kernel::{ConnectionEvents, ConnectionTable, FlowLogError};
use tartan_model::Cidr;
use tracing::warn;

use crate::authorizer::AskedRequests;
use crate::kernel::NodeKernel;
use crate::poll::{PollSet, Wakeup};
use crate::reply::{error_chain, failure};
use crate::state::unix_micros;

/// Interval at which events are read under load. Waking the agent for each event would slow down every connection.
const READ_INTERVAL: Duration = Duration::from_millis(10);
/// Time limit for evaluating policies in one step of the flow recorder, and for reading ended connections in one step.
const STEP_TIME: Duration = Duration::from_millis(1);
/// Number of new connections that each step evaluates even if its time is up, as when the agent was preempted.
const MIN_DESCRIBED_PER_STEP: usize = 16;
/// Maximum number of new connections in one step. It exceeds what the socket's buffer holds.
const MAX_STARTED_PER_STEP: usize = 8_192;
/// Minimum time between two searches for the counters of connections whose events were lost.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of open conntrack entries that a query examines. The same limit applies to closed entries.
const MAX_TRACKED: usize = 32_768;
/// Time limit for each step of the last report, which delays the agent's stop.
const LAST_REPORT_TIME: Duration = Duration::from_millis(300);

/// The data that another thread needs to list the logged connections that are still in the conntrack table.
#[derive(Clone)]
pub(crate) struct Source {
    table: ConnectionTable,
    /// The addresses of the pods whose connections are logged.
    ranges: Vec<Cidr>,
}

impl Source {
    /// Returns the conntrack entries of logged connections in the queried period, and the number of entries that were
    /// skipped because of [`MAX_TRACKED`].
    pub(crate) fn read(&self, query: &FlowQuery) -> Result<(Vec<TrackedConnection>, u64), Failure> {
        let (mut tracked, mut open, mut closed, mut skipped) = (Vec::new(), 0, 0, 0);
        let since_ms = query.start(unix_micros() / 1000);
        let is_wanted = |connection: &TrackedConnection| {
            if connection.end_us.is_some_and(|end| end / 1000 < since_ms) || !self.is_logged(connection) {
                return false;
            }
            let count = if connection.end_us.is_some() { &mut closed } else { &mut open };
            *count += 1;
            skipped += u64::from(*count > MAX_TRACKED);
            *count <= MAX_TRACKED
        };
        let read = self.table.read(unix_micros(), is_wanted, |connection| tracked.push(connection));
        read.map_err(|error| failure(FailureCode::Kernel, error_chain(&error)))?;
        Ok((tracked, skipped))
    }

    fn is_logged(&self, connection: &TrackedConnection) -> bool {
        let ConnectionKey { client, server, .. } = key_of(connection);
        has_logged_end(&self.ranges, [client, server.ip()])
    }
}

fn has_logged_end(ranges: &[Cidr], ends: [IpAddr; 2]) -> bool {
    ranges.iter().any(|range| ends.iter().any(|end| range.contains(*end)))
}

/// A running flow log.
pub(crate) struct Recorder {
    events: ConnectionEvents,
    ranges: Vec<Cidr>,
    /// The logged flows. In a `RefCell`, because queries add descriptions but have only shared access to the agent.
    store: RefCell<FlowStore>,
    /// The last time at which the queue of new-connection events was empty, in microseconds since the Unix epoch.
    drained_us: u64,
    /// The time of the next step, or `None` if the last step found no events.
    next_step: Option<Instant>,
    has_backlog: bool,
    lost_requests: u64,
    losses: RefCell<Losses>,
    /// The time of the last search for orphaned counters, and the number of events that were lost until then.
    cleanup: (Instant, u64),
}

impl Recorder {
    pub(super) fn start(
        kernel: &mut impl NodeKernel,
        world: &World,
        ranges: Vec<Cidr>,
        saved: impl FnOnce() -> Option<FlowReport>,
        now: Instant,
    ) -> Result<Recorder, FlowLogError> {
        let mut events = kernel.connection_events()?;
        let now_us = unix_micros();
        let had_fast_path = world.local.uplink().is_some_and(|uplink| kernel.has_had_fast_path(&uplink.name));
        if had_fast_path || query::fast_path(world).is_ok() {
            events.table.counted_since_us = now_us;
        }
        events.table.cached_bytes = kernel.cached_bytes();
        let mut store = FlowStore::new(world.local.name().to_string(), now_us);
        saved().iter().for_each(|saved| store.restore(saved));
        Ok(Recorder {
            events,
            ranges,
            store: RefCell::new(store),
            drained_us: now_us,
            next_step: None,
            has_backlog: false,
            lost_requests: 0,
            losses: RefCell::new(Losses::new(count_denials(
                &kernel.denied_by_policies().unwrap_or_default(),
            ))),
            cleanup: (now, 0),
        })
    }

    /// Updates the logged ranges and invalidates cached descriptions, after the cluster's state has changed.
    pub(super) fn follow(&mut self, kernel: &impl NodeKernel, ranges: Vec<Cidr>) {
        self.ranges = ranges;
        self.events.table.cached_bytes = kernel.cached_bytes();
        self.invalidate();
    }

    pub(super) fn invalidate(&mut self) {
        self.store.get_mut().invalidate();
    }

    pub(super) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        match self.next_step {
            Some(time) => polls.wake_at([time]),
            None => self.events.fds().into_iter().for_each(|fd| polls.wake_on(fd)),
        }
    }

    pub(super) fn has_work(&self, wakeup: &Wakeup) -> bool {
        self.next_step.is_some() || self.events.fds().into_iter().any(|fd| wakeup.is_readable(fd))
    }

    pub(super) fn poll(&mut self, world: &World, now: Instant) {
        let has_started = self.read_started(world);
        let has_ended = self.read_destroyed(world);
        self.next_step = (has_started || has_ended).then(|| Instant::now() + READ_INTERVAL);
        if now >= self.cleanup.0 + CLEANUP_INTERVAL {
            self.free_orphaned_counters(now);
        }
    }

    /// Reads the events of new connections, and describes as many as time allows. The others are described on demand.
    /// Returns true if there was an event.
    fn read_started(&mut self, world: &World) -> bool {
        let (store, deadline) = (self.store.get_mut(), Instant::now() + STEP_TIME);
        for count in 0..MAX_STARTED_PER_STEP {
            let before_us = unix_micros();
            let Some(connection) = self.events.next_started() else {
                self.drained_us = before_us;
                return count > 0;
            };
            let (key, now_us) = (key_of(&connection), unix_micros());
            if connection.origin == ConnectionOrigin::PickedUp {
                store.set_origin(connection.protocol, connection.original, connection.origin, now_us);
            }
            if has_logged_end(&self.ranges, [key.client, key.server.ip()])
                && !store.begin(&key, now_us)
                && (count < MIN_DESCRIBED_PER_STEP || Instant::now() < deadline)
            {
                store.describe(key, query::describe_new_connection(world, &key), [self.drained_us, now_us]);
            }
        }
        true
    }

    fn read_destroyed(&mut self, world: &World) -> bool {
        let (store, deadline, now_us) = (self.store.get_mut(), Instant::now() + STEP_TIME, unix_micros());
        let mut has_read = false;
        self.has_backlog = false;
        while !self.has_backlog
            && let Some(connection) = self.events.next_destroyed(now_us)
        {
            let key = key_of(&connection);
            if has_logged_end(&self.ranges, [key.client, key.server.ip()]) {
                store.finish(connection, |key| query::describe_connection(world, key));
            }
            (has_read, self.has_backlog) = (true, Instant::now() >= deadline);
        }
        has_read
    }

    pub(super) fn record_denial(&mut self, world: &World, denial: &Denial) {
        self.losses.get_mut().add_logged_denial(unix_micros() / 1000);
        let ends = [denial.source, denial.destination].map(|end| world.policy.assigned_address(end));
        if has_logged_end(&self.ranges, ends)
            && let Some(packet) = query::describe_denial(world, denial)
        {
            let length = u64::from(denial.length);
            let bytes = if packet.is_reply { [0, length] } else { [length, 0] };
            let (protocol, epoch) = (denial.protocol, Epoch::of(world.policy.epoch()));
            self.store.get_mut().deny(protocol, packet.ends, bytes, packet.description, epoch, unix_micros());
        }
    }

    pub(super) fn record_requests(&mut self, world: &World, requests: AskedRequests) {
        self.lost_requests += requests.lost;
        let epoch = Epoch::of(world.policy.epoch());
        for (asked, period) in requests.periods {
            for (server, description) in
                query::describe_request(world, (asked.client, asked.target), &asked.request, asked.verdict)
            {
                if has_logged_end(&self.ranges, [asked.client, server.ip()]) {
                    self.store.get_mut().add_requests(&asked, server, description, epoch, period);
                }
            }
        }
    }

    fn free_orphaned_counters(&mut self, now: Instant) {
        let (lost, table) = (self.lost_events(), self.events.table.clone());
        let has_new_losses = lost > self.cleanup.1;
        self.cleanup = (now, lost);
        let free = move || {
            table.free_orphaned_counters().inspect_err(|error| warn!("cannot clean up the flow log: {error}"))
        };
        if has_new_losses && let Err(error) = thread::Builder::new().name("flow-cleanup".into()).spawn(free) {
            warn!("cannot clean up the flow log: {error}");
        }
    }

    /// Records that `tartan explain --probe` is about to open a connection.
    pub(crate) fn expect_probe(&self, protocol: u8, ends: [SocketAddr; 2]) {
        self.store.borrow_mut().set_origin(protocol, ends, ConnectionOrigin::Probe, unix_micros());
    }

    /// Answers a query in the event loop's thread, when the agent stops.
    pub(super) fn last_report(&mut self, world: &World, query: FlowQuery) -> Result<FlowReport, Failure> {
        let (tracked, _) = self.source().read(&query)?;
        let deadline = Instant::now() + LAST_REPORT_TIME;
        self.read_started(world);
        while self.read_destroyed(world) && self.has_backlog && Instant::now() < deadline {}
        let mut snapshot = self.snapshot(query, tracked);
        let (mut keys, deadline) = (snapshot.undescribed(), Instant::now() + LAST_REPORT_TIME);
        while !keys.is_empty() && Instant::now() < deadline {
            let described = self.describe(world, &mut keys);
            described.into_iter().for_each(|(key, described)| snapshot.add_description(key, described));
        }
        Ok(snapshot.report())
    }

    pub(crate) fn source(&self) -> Source {
        Source { table: self.events.table.clone(), ranges: self.ranges.clone() }
    }

    /// Returns true if ended connections are waiting to be read.
    pub(crate) fn has_backlog(&self) -> bool {
        self.has_backlog
    }

    pub(crate) fn snapshot(&self, query: FlowQuery, tracked: Vec<TrackedConnection>) -> Snapshot {
        self.store.borrow().snapshot(query, tracked, unix_micros())
    }

    /// Pops connections from `keys` and describes them, until the list is empty or [`STEP_TIME`] has passed.
    pub(crate) fn describe(
        &self,
        world: &World,
        keys: &mut Vec<ConnectionKey>,
    ) -> Vec<(ConnectionKey, Option<Arc<Described>>)> {
        let (mut store, deadline) = (self.store.borrow_mut(), Instant::now() + STEP_TIME);
        let mut described = Vec::new();
        while let Some(key) = keys.pop_if(|_| described.is_empty() || Instant::now() < deadline) {
            described.push((
                key,
                query::describe_connection(world, &key).map(|description| store.share(description)),
            ));
        }
        described
    }

    pub(crate) fn lost_events(&self) -> u64 {
        self.events.lost()
    }

    /// Returns the losses within a query's period. `uncounted` is the number of packets whose bytes the flow cache
    /// could not count.
    pub(crate) fn lost(
        &self,
        query: &FlowQuery,
        uncounted: u64,
        denied: &[(Option<Direction>, u64)],
    ) -> Lost {
        let (mut losses, now_ms) = (self.losses.borrow_mut(), unix_micros() / 1000);
        losses.update(self.lost_events() + self.lost_requests + uncounted, count_denials(denied), now_ms);
        losses.since(query.start(now_ms))
    }
}

/// Sums the counters of denied packets, except those without a direction, whose packets belong to no connection.
fn count_denials(counters: &[(Option<Direction>, u64)]) -> u64 {
    counters.iter().filter(|(direction, _)| direction.is_some()).map(|(_, packets)| packets).sum()
}
