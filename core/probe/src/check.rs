//! A one-time measurement of many paths, for `tartan check connectivity`.

use std::collections::VecDeque;
use std::time::Duration;

use crate::search::MtuSearch;
use crate::{Flight, Flights, Moment, PROBE_TIMEOUT, Probe, ProbeKind, ProbeTarget, Reply};

/// The number of probes of one size that must be lost to conclude that the size does not pass.
const TRIES: u32 = 3;
/// Replaces [`TRIES`] on a path that also loses some small probes.
const TRIES_IF_LOSSY: u32 = 10;
/// Maximum number of small probes from which a path's loss is computed.
const MAX_SAMPLES: usize = 20;
/// The total number of small probes for all paths. With many paths, each path gets fewer samples.
const SAMPLE_BUDGET: usize = 1000;
/// Maximum number of paths that are probed in one tick.
const MAX_PATHS_PER_TICK: usize = 16;
/// The interval between ticks while there is something to send.
const TICK: Duration = Duration::from_millis(10);

/// The measurements of one path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckResult<T> {
    /// The caller's identifier for the peer.
    pub whose: T,
    /// The measured path.
    pub target: ProbeTarget,
    /// The shortest round-trip time of a small packet.
    pub small: Option<Duration>,
    /// The round-trip time of a full-sized packet, which is the largest that should pass.
    pub full: Option<Duration>,
    /// The number of small probes that were sent. It is 0 if the check ended before this path's turn.
    pub sent: u32,
    /// The number of small probes that were lost.
    pub lost: u32,
    /// The size of the largest packet that passed.
    pub path_mtu: Option<u16>,
    /// If the path does not answer, whether the peer answers at its underlay address. `None` if that was not tested.
    pub host_answers: Option<bool>,
}

/// A measurement in progress.
#[derive(Debug)]
pub struct ConnectivityCheck<T> {
    paths: Vec<Measurement<T>>,
    /// The probes in flight, each with the index of its path.
    flights: Flights<usize>,
    /// The indexes of the paths that may have a probe to send.
    ready: VecDeque<usize>,
    samples: u32,
}

#[derive(Debug)]
struct Measurement<T> {
    result: CheckResult<T>,
    /// The number of probes that have neither been answered nor timed out.
    pending: usize,
    is_retried: bool,
    search: Option<MtuSearch>,
}

impl<T> ConnectivityCheck<T> {
    /// Starts to measure these paths.
    pub fn new(targets: impl IntoIterator<Item = (T, ProbeTarget)>) -> ConnectivityCheck<T> {
        let paths: Vec<_> =
            targets.into_iter().map(|(whose, target)| Measurement::new(whose, target)).collect();
        let samples = u32::try_from((SAMPLE_BUDGET / paths.len().max(1)).clamp(1, MAX_SAMPLES)).unwrap_or(1);
        ConnectivityCheck { ready: (0..paths.len()).collect(), paths, flights: Flights::default(), samples }
    }

    /// Returns true once every path is measured.
    pub fn is_done(&self) -> bool {
        self.ready.is_empty() && self.flights.by_nonce.is_empty()
    }

    /// Returns the time of the next tick.
    pub fn due(&self, now: Moment) -> Moment {
        if !self.ready.is_empty() {
            return now + TICK;
        }
        self.flights.by_nonce.values().map(|flight| flight.sent + PROBE_TIMEOUT).min().unwrap_or(now)
    }

    /// Returns the probes to send now. `chance` generates nonces.
    pub fn tick(&mut self, now: Moment, chance: &mut dyn FnMut() -> u64) -> Vec<Probe> {
        let late = self.flights.by_nonce.extract_if(.., |_, flight| flight.sent + PROBE_TIMEOUT <= now);
        for (_, flight) in late.collect::<Vec<_>>() {
            self.record(&flight, None);
        }
        let mut probes = Vec::new();
        for _ in 0..self.ready.len().min(MAX_PATHS_PER_TICK) {
            let Some(place) = self.ready.pop_front() else { break };
            let Some(path) = self.paths.get_mut(place) else { continue };
            for kind in path.next_probes(self.samples) {
                path.pending += 1;
                probes.push(self.flights.send(place, &path.result.target, kind, now, chance()));
            }
            if path.result.sent < self.samples {
                self.ready.push_back(place);
            }
        }
        probes
    }

    /// Records the exact time at which a probe was handed to the kernel.
    pub fn sent(&mut self, probe: &Probe, at: Moment) {
        self.flights.set_sent(probe.nonce, at);
    }

    /// Records a reply that the kernel received at `at`. A reply to an unknown probe is ignored.
    pub fn answered(&mut self, reply: Reply, at: Moment) {
        if let Some(flight) = self.flights.answered(&reply) {
            self.record(&flight, Some(at.saturating_sub(flight.sent)));
        }
    }

    fn record(&mut self, flight: &Flight<usize>, rtt: Option<Duration>) {
        let Some(path) = self.paths.get_mut(flight.whose) else { return };
        path.record(flight.kind, rtt);
        let is_complete = path.result.small.is_some() && path.result.path_mtu.is_some();
        if path.pending == 0 && path.result.sent >= self.samples && !is_complete {
            self.ready.push_back(flight.whose);
        }
    }

    /// Returns the measurements.
    pub fn into_rows(self) -> Vec<CheckResult<T>> {
        self.paths.into_iter().map(|path| path.result).collect()
    }
}

impl<T> CheckResult<T> {
    /// Returns true if some probes were answered and several were lost. A single lost probe proves nothing.
    pub fn is_lossy(&self) -> bool {
        self.small.is_some() && self.lost > 1
    }
}

impl<T> Measurement<T> {
    fn new(whose: T, target: ProbeTarget) -> Measurement<T> {
        let (small, full, path_mtu, host_answers) = (None, None, None, None);
        let result = CheckResult { whose, target, small, full, sent: 0, lost: 0, path_mtu, host_answers };
        Measurement { result, pending: 0, is_retried: false, search: None }
    }

    /// Returns the probes of the next step: the samples, then retries of what got no answer, then the search for the MTU.
    fn next_probes(&mut self, samples: u32) -> Vec<ProbeKind> {
        let result = &mut self.result;
        let mut probes = Vec::new();
        let mut add = |kind, count: u32| probes.extend((0..count).map(|_| kind));
        if result.sent < samples {
            add(ProbeKind::Full, u32::from(result.sent == 0));
            add(ProbeKind::Small(0), 1);
            result.sent += 1;
        } else if !std::mem::replace(&mut self.is_retried, true) {
            if result.full.is_none() {
                add(ProbeKind::Full, if result.is_lossy() { TRIES_IF_LOSSY } else { TRIES } - 1);
            }
            if result.small.is_none() {
                add(ProbeKind::Small(0), TRIES - 1);
                result.sent += TRIES - 1;
                add(ProbeKind::Underlay, result.target.underlay.map_or(0, |_| TRIES));
            }
        } else if result.small.is_some() && result.full.is_none() {
            let search = self.search.get_or_insert_with(|| MtuSearch::new(result.target.full_length()));
            probes.extend(search.next_round().into_iter().map(ProbeKind::Sized));
        }
        probes
    }

    fn record(&mut self, kind: ProbeKind, rtt: Option<Duration>) {
        let result = &mut self.result;
        self.pending = self.pending.saturating_sub(1);
        match kind {
            ProbeKind::Small(_) => {
                result.small = result.small.into_iter().chain(rtt).min();
                result.lost += u32::from(rtt.is_none());
            }
            ProbeKind::Full => {
                result.full = result.full.or(rtt);
                result.path_mtu = result.full.map(|_| result.target.full_length());
            }
            ProbeKind::Sized(size) => {
                let Some(search) = &mut self.search else { return };
                search.record(size, rtt.is_some());
                result.path_mtu = search.result();
            }
            ProbeKind::Underlay => result.host_answers = result.host_answers.max(Some(rtt.is_some())),
            ProbeKind::NoChecksum => {}
        }
    }
}
