//! Which component a slow tick was spent in.

use std::time::{Duration, Instant};

use tracing::warn;

/// A tick that takes longer is logged.
const SLOW: Duration = Duration::from_millis(100);

/// Measures a tick, component by component.
pub(crate) struct TickTimer {
    start: Instant,
    last: Instant,
    spent: Vec<(&'static str, Duration)>,
}

impl TickTimer {
    pub(crate) fn start() -> TickTimer {
        let start = Instant::now();
        TickTimer { start, last: start, spent: Vec::new() }
    }

    /// Counts the time since the last call for a component.
    pub(crate) fn lap(&mut self, component: &'static str) {
        let now = Instant::now();
        let took = now.duration_since(self.last);
        self.last = now;
        match self.spent.iter_mut().find(|(name, _)| *name == component) {
            Some((_, spent)) => *spent += took,
            None => self.spent.push((component, took)),
        }
    }

    /// Excludes the time since the last call, for work that is always slow and happens once.
    pub(crate) fn skip(&mut self) {
        let now = Instant::now();
        self.start += now.duration_since(self.last);
        self.last = now;
    }

    /// Returns how long the tick took, and logs it if that was long.
    pub(crate) fn finish(self) -> Duration {
        let took = self.start.elapsed();
        if let Some(complaint) = self.complaint(took) {
            warn!("{complaint}");
        }
        took
    }

    /// Names the component that most of a slow tick was spent in.
    fn complaint(&self, took: Duration) -> Option<String> {
        let (component, spent) = self.spent.iter().max_by_key(|(_, spent)| *spent)?;
        let (took_ms, spent_ms) = (took.as_millis(), spent.as_millis());
        (took >= SLOW).then(|| format!("slow tick: {took_ms} ms, of which {spent_ms} ms in {component}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_tick_is_logged_with_the_component_that_took_longest() {
        let mut timer = TickTimer::start();
        timer.lap("cluster");
        std::thread::sleep(Duration::from_millis(5));
        timer.lap("kernel");
        timer.lap("cluster");
        assert_eq!(timer.complaint(Duration::from_millis(99)), None);
        let complaint = timer.complaint(Duration::from_millis(100)).unwrap();
        assert!(complaint.starts_with("slow tick: 100 ms, of which "), "{complaint}");
        assert!(complaint.ends_with(" ms in kernel"), "{complaint}");
    }
}
