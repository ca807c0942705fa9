//! Something that this node publishes: as it should be, as the cluster has it, and what is under way.

/// The three states of a published value.
#[derive(Debug)]
pub(super) struct Published<T> {
    /// None until it was decided: what an earlier agent published stays until then.
    desired: Option<Option<T>>,
    observed: Option<T>,
    /// What was sent since the cluster last reported something. It may never be reported back: the cluster had it already, or
    /// a later value replaced it on its way.
    sent: Option<Option<T>>,
    /// The cluster reported another value than was sent, which may still arrive and replace it.
    is_overtaken: bool,
}

impl<T> Default for Published<T> {
    fn default() -> Self {
        Published { desired: None, observed: None, sent: None, is_overtaken: false }
    }
}

impl<T: Clone + PartialEq> Published<T> {
    pub(super) fn set_desired(&mut self, value: Option<T>) {
        self.desired = Some(value);
    }

    /// Returns what the cluster has.
    pub(super) fn observed(&self) -> Option<&T> {
        self.observed.as_ref()
    }

    /// Returns what the cluster should have.
    pub(super) fn desired(&self) -> Option<&T> {
        self.desired.as_ref()?.as_ref()
    }

    /// The cluster reports what it has. What is under way is sent again if this is not it: that costs one comparison where it
    /// does arrive, and otherwise this node might never be published again.
    pub(super) fn observe(&mut self, value: Option<T>) {
        self.is_overtaken |= self.sent.take().is_some_and(|sent| sent != value);
        self.observed = value;
    }

    /// The cluster has lost it, or has an older state of it.
    pub(super) fn lose(&mut self) {
        (self.observed, self.sent) = (None, None);
    }

    /// What is under way may never arrive.
    pub(super) fn forget_sent(&mut self) {
        self.sent = None;
    }

    /// Returns what has to be sent, if anything; None inside withdraws it.
    pub(super) fn take_difference(&mut self) -> Option<Option<T>> {
        let expected = self.sent.as_ref().unwrap_or(&self.observed);
        let desired =
            self.desired.as_ref().filter(|desired| self.is_overtaken || *desired != expected)?.clone();
        (self.sent, self.is_overtaken) = (Some(desired.clone()), false);
        Some(desired)
    }

    /// Whether there is nothing left of it. Nobody reports that what was never there is withdrawn.
    pub(super) fn is_gone(&self) -> bool {
        let is_sent = matches!(self.sent, Some(Some(_)));
        !matches!(self.desired, Some(Some(_))) && self.observed.is_none() && !is_sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_sent_once_until_the_cluster_loses_it() {
        let mut value = Published::default();
        value.set_desired(Some(1));
        assert_eq!(value.take_difference(), Some(Some(1)));
        assert_eq!(value.take_difference(), None, "it is under way");
        value.observe(Some(1));
        assert_eq!(value.take_difference(), None);
        value.lose();
        assert_eq!(value.take_difference(), Some(Some(1)));
        value.observe(Some(1));
        value.observe(Some(2));
        assert_eq!(value.take_difference(), Some(Some(1)), "somebody changed it");
    }

    #[test]
    fn what_an_earlier_agent_published_stays_until_something_is_decided() {
        let mut value = Published::default();
        value.observe(Some(1));
        assert_eq!(value.take_difference(), None);
        value.set_desired(None);
        assert_eq!(value.take_difference(), Some(None));
    }

    #[test]
    fn a_value_that_changed_while_it_was_under_way_is_sent_again() {
        let mut value = Published::default();
        value.set_desired(Some(1));
        value.take_difference();
        value.set_desired(Some(2));
        assert_eq!(value.take_difference(), Some(Some(2)));
        value.observe(Some(1));
        assert_eq!(value.take_difference(), Some(Some(2)), "it may have been lost");
        value.observe(Some(2));
        assert_eq!(value.take_difference(), None);
        value.set_desired(None);
        assert_eq!(value.take_difference(), Some(None));
        assert!(!value.is_gone());
        value.observe(None);
        assert!(value.is_gone());
    }

    #[test]
    fn a_value_that_came_back_before_it_was_written_is_published_again_when_it_is_deleted() {
        let mut value = Published::default();
        value.observe(Some(1));
        for desired in [2, 1] {
            value.set_desired(Some(desired));
            assert_eq!(value.take_difference(), Some(Some(desired)));
        }
        // The cluster has the first value all the time and reports nothing, until another node deletes it.
        value.observe(None);
        assert_eq!(value.take_difference(), Some(Some(1)));
    }

    /// An agent that starts publishes its node without the labels of its Node, and then learns both these and its own entry.
    #[test]
    fn a_value_under_way_does_not_replace_the_right_one_that_the_cluster_has() {
        let mut value = Published::default();
        value.set_desired(Some(1));
        assert_eq!(value.take_difference(), Some(Some(1)));
        value.observe(Some(2));
        value.set_desired(Some(2));
        assert_eq!(value.take_difference(), Some(Some(2)));
        assert_eq!(value.take_difference(), None);
    }

    #[test]
    fn a_value_that_is_withdrawn_before_it_was_written_leaves_nothing() {
        let mut value = Published::default();
        value.set_desired(Some(1));
        value.take_difference();
        value.set_desired(None);
        value.take_difference();
        assert!(value.is_gone());
    }
}
