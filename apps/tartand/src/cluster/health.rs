//! Divides this node's health into the summary that all agents watch, and the degradations that they read on demand.

use tartan_model::{HealthSummary, NodeCondition};

/// The health that this node publishes.
#[derive(Default)]
pub(super) struct OwnHealth {
    /// `None` until the first assessment, so that the store keeps what the previous agent published.
    whole: Option<HealthSummary>,
    /// True while the store refuses the separate record of degradations. The summary then includes them.
    pub(super) is_refused: bool,
    sent: Option<Vec<NodeCondition>>,
}

/// Returns true if all agents must know of a condition: it makes the node unhealthy, or drops traffic in a way that
/// probes do not notice. The failure of another node causes neither.
fn is_watched(condition: &NodeCondition) -> bool {
    condition.is_unhealthy || condition.cuts.as_ref().is_some_and(|it| !it.is_probed && !it.ranges.is_empty())
}

impl OwnHealth {
    pub(super) fn set(&mut self, whole: HealthSummary) {
        self.whole = Some(whole);
    }

    pub(super) fn summary(&self) -> Option<Box<HealthSummary>> {
        let mut summary = self.whole.clone()?;
        summary.omits_degradations = !self.is_refused;
        summary.conditions.retain(|condition| !summary.omits_degradations || is_watched(condition));
        Some(Box::new(summary))
    }

    /// Returns the degradations if they must be written to the store.
    pub(super) fn take_unsent(&mut self) -> Option<Vec<NodeCondition>> {
        let whole = self.whole.as_ref()?;
        let degradations = whole.conditions.iter().filter(|condition| !is_watched(condition));
        if self.sent.as_ref().is_some_and(|sent| sent.iter().eq(degradations.clone())) {
            return None;
        }
        self.sent = Some(degradations.cloned().collect());
        self.sent.clone()
    }

    /// Records that the store may have lost the degradations.
    pub(super) fn forget_sent(&mut self) {
        self.sent = None;
    }
}

#[cfg(test)]
mod tests {
    use tartan_model::CutTraffic;

    use super::*;

    fn condition(is_unhealthy: bool) -> NodeCondition {
        NodeCondition { is_unhealthy, ..NodeCondition::default() }
    }

    fn summary(conditions: &[bool]) -> HealthSummary {
        HealthSummary {
            conditions: conditions.iter().copied().map(condition).collect(),
            ..HealthSummary::default()
        }
    }

    #[test]
    fn a_degradation_does_not_change_the_summary_and_is_sent_once() {
        let mut health = OwnHealth::default();
        assert_eq!(health.take_unsent(), None);
        health.set(summary(&[true]));
        let watched = health.summary();
        assert_eq!(health.take_unsent(), Some(Vec::new()), "the previous agent's record must be removed");
        health.set(summary(&[true, false]));
        assert_eq!((health.summary(), health.take_unsent()), (watched, Some(vec![condition(false)])));
        health.set(summary(&[false]));
        assert_eq!(health.take_unsent(), None);
        health.forget_sent();
        assert_eq!(health.take_unsent(), Some(vec![condition(false)]));
    }

    #[test]
    fn the_summary_is_whole_while_the_store_refuses_degradations() {
        let mut health = OwnHealth { is_refused: true, ..OwnHealth::default() };
        health.set(summary(&[false]));
        assert_eq!(health.summary(), Some(Box::new(summary(&[false]))));
        assert_eq!(health.take_unsent(), Some(vec![condition(false)]), "the store may accept them later");
    }

    #[test]
    fn a_fault_that_probes_miss_is_watched() {
        let ranges = vec!["10.0.0.1/32".parse().unwrap()];
        let cutting = |cuts| is_watched(&NodeCondition { cuts: Some(cuts), ..condition(false) });
        assert!(cutting(CutTraffic { ranges: ranges.clone(), ..CutTraffic::default() }));
        assert!(!cutting(CutTraffic { ranges, is_probed: true, ..CutTraffic::default() }));
        assert!(!cutting(CutTraffic::default()));
    }
}
