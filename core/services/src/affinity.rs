//! Decides when clients with session affinity must forget the endpoints that no longer get connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tartan_dataplane::services::Balancer;
use tartan_model::ObjectName;

/// A connection that was translated just before an endpoint's removal records it just after, so a second pass follows.
const SECOND_PASS_DELAY: Duration = Duration::from_secs(1);
/// Passes over the clients use at most 1/`TIME_SHARE` of the event loop's time.
const TIME_SHARE: u32 = 10;

/// Affinity IDs, each with an endpoint that clients may return to.
pub type ValidAffinities = BTreeSet<(u32, SocketAddr)>;

/// The schedule of passes over the clients that the kernel remembers.
#[derive(Debug, Default)]
pub struct AffinityCleanup {
    valid: BTreeMap<ObjectName, ValidAffinities>,
    is_stale: bool,
    second_pass_at: Option<Instant>,
    paused_until: Option<Instant>,
}

impl AffinityCleanup {
    pub fn deadline(&self) -> Option<Instant> {
        self.paused_until.or(self.second_pass_at)
    }

    /// Records the rules that the kernel now has for a Service.
    pub fn note(&mut self, name: &ObjectName, balancers: &[Balancer], now: Instant) {
        let mut valid = BTreeSet::new();
        let mut is_sticky = false;
        for balancer in balancers {
            let Some(affinity) = balancer.affinity else { continue };
            is_sticky = true;
            for endpoint in &balancer.endpoints {
                valid.insert((affinity.id, *endpoint));
            }
            for endpoint in balancer.for_outside.iter().flatten() {
                valid.insert((affinity.outside_id, *endpoint));
            }
        }
        let needs_pass = match self.valid.remove(name) {
            Some(old) => !old.is_subset(&valid),
            // A Service that is new to this agent may have clients from before it started.
            None => is_sticky,
        };
        if needs_pass {
            self.is_stale = true;
            self.second_pass_at = Some(now + SECOND_PASS_DELAY);
        }
        if is_sticky {
            self.valid.insert(name.clone(), valid);
        }
    }

    /// Begins a pass if one is due, and returns the entries that it must keep.
    pub fn begin(&mut self, now: Instant) -> Option<ValidAffinities> {
        if self.paused_until.is_some_and(|until| now < until) {
            return None;
        }
        self.paused_until = None;
        if self.second_pass_at.is_some_and(|at| now >= at) {
            self.second_pass_at = None;
        } else if !self.is_stale {
            return None;
        }
        self.is_stale = false;
        Some(self.valid.values().flatten().copied().collect())
    }

    /// Ends the pass that began at `start`. A failed pass is repeated.
    pub fn end(&mut self, has_succeeded: bool, start: Instant, took: Duration) {
        if !has_succeeded {
            self.second_pass_at = Some(start + SECOND_PASS_DELAY);
        }
        self.paused_until = Some(start + took * TIME_SHARE);
    }
}

#[cfg(test)]
mod tests {
    use tartan_dataplane::services::Affinity;
    use tartan_model::Protocol;

    use super::*;
    use crate::fixtures::{balancer, name, socket};

    const A: &str = "10.1.0.1:80";
    const B: &str = "10.1.0.2:80";

    fn sticky(endpoints: &[&str]) -> Balancer {
        let affinity = Some(Affinity { id: 2, outside_id: 3, seconds: 60 });
        Balancer { affinity, ..balancer(Protocol::Tcp, "10.96.0.1:80", endpoints) }
    }

    /// Returns a schedule that has finished its passes for a Service with the endpoint A, and the time.
    fn settled() -> (AffinityCleanup, Instant) {
        let mut cleanup = AffinityCleanup::default();
        let start = Instant::now();
        cleanup.note(&name(), &[sticky(&[A])], start);
        let now = start + SECOND_PASS_DELAY;
        assert!(cleanup.begin(now).is_some(), "a previous agent may have left clients");
        (cleanup, now)
    }

    #[test]
    fn a_removed_endpoint_causes_two_passes_and_a_new_one_none() {
        let (mut cleanup, now) = settled();
        cleanup.note(&name(), &[sticky(&[A, B])], now);
        assert_eq!(cleanup.begin(now), None);
        cleanup.note(&name(), &[Balancer { for_outside: Some(vec![socket(A)]), ..sticky(&[B]) }], now);
        let kept = Some([(2, socket(B)), (3, socket(A))].into());
        assert_eq!(cleanup.begin(now), kept);
        assert_eq!(cleanup.begin(now), None);
        assert_eq!(cleanup.begin(cleanup.deadline().unwrap()), kept);
        assert_eq!(cleanup.deadline(), None);
    }

    #[test]
    fn a_slow_pass_delays_the_next_one() {
        let (mut cleanup, now) = settled();
        cleanup.end(true, now, Duration::from_secs(1));
        cleanup.note(&name(), &[], now);
        assert_eq!(cleanup.begin(now + Duration::from_secs(9)), None);
        assert_eq!(cleanup.begin(cleanup.deadline().unwrap()), Some(BTreeSet::new()));
    }

    #[test]
    fn a_failed_pass_is_repeated() {
        let (mut cleanup, now) = settled();
        cleanup.end(false, now, Duration::ZERO);
        assert_eq!(cleanup.begin(now), None);
        assert!(cleanup.begin(cleanup.deadline().unwrap()).is_some());
    }
}
