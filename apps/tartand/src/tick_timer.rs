//! Measures the iterations (ticks) of the event loop, and logs which component made one slow.

use std::time::{Duration, Instant};

use tracing::warn;

/// Duration from which an iteration of the event loop is logged as slow.
const SLOW: Duration = Duration::from_millis(100);

/// Measures one iteration of the event loop, component by component.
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

    /// Adds the time since the last lap to the total of `component`.
    pub(crate) fn lap(&mut self, component: &'static str) {
        let now = Instant::now();
        let took = now.duration_since(self.last);
        self.last = now;
        match self.spent.iter_mut().find(|(name, _)| *name == component) {
            Some((_, spent)) => *spent += took,
            None => self.spent.push((component, took)),
        }
    }

    /// Returns the duration of the event loop's iteration, and logs a warning if it was slow.
    pub(crate) fn finish(self) -> Duration {
        let took = self.start.elapsed();
        if let Some(warning) = self.warning(took) {
            warn!("{warning}");
        }
        took
    }

    /// Returns a warning that names the component that took longest, or `None` if the iteration was not slow.
    fn warning(&self, took: Duration) -> Option<String> {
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
        assert_eq!(timer.warning(Duration::from_millis(99)), None);
        let warning = timer.warning(Duration::from_millis(100)).unwrap();
        assert!(warning.starts_with("slow tick: 100 ms, of which "), "{warning}");
        assert!(warning.ends_with(" ms in kernel"), "{warning}");
    }
}
