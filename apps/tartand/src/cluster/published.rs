//! Tracks one store entry that this node publishes, and decides when it must be written.

/// The desired, observed and in-flight values of a store entry. An inner `None` means that the entry is absent.
#[derive(Debug)]
pub(super) struct Published<T> {
    /// `None` until the agent has computed the value. Until then, the previous agent's entry stays in the store.
    desired: Option<Option<T>>,
    observed: Option<T>,
    /// The value sent since the store last reported the entry. The store may never report this value: it may have had
    /// it already, or a later write may have replaced it in the queue.
    sent: Option<Option<T>>,
    /// True if the store reported a value other than the one in flight. The write in flight may still overwrite it.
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

    pub(super) fn observed(&self) -> Option<&T> {
        self.observed.as_ref()
    }

    pub(super) fn desired(&self) -> Option<&T> {
        self.desired.as_ref()?.as_ref()
    }

    /// Records the value that the store reports. If it differs from the value in flight, the desired value is sent
    /// again. A needless resend costs only one comparison, whereas a lost write could leave this node unpublished
    /// forever.
    pub(super) fn observe(&mut self, value: Option<T>) {
        self.is_overtaken |= self.sent.take().is_some_and(|sent| sent != value);
        self.observed = value;
    }

    /// Records that the store has lost the entry, or has reverted to an older value.
    pub(super) fn mark_lost(&mut self) {
        (self.observed, self.sent) = (None, None);
    }

    /// Stops counting the value in flight as sent, because the write may have been lost.
    pub(super) fn forget_sent(&mut self) {
        self.sent = None;
    }

    /// Returns the value to write, if any, and marks it as sent. `Some(None)` means that the entry must be deleted.
    pub(super) fn take_difference(&mut self) -> Option<Option<T>> {
        let expected = self.sent.as_ref().unwrap_or(&self.observed);
        let desired =
            self.desired.as_ref().filter(|desired| self.is_overtaken || *desired != expected)?.clone();
        (self.sent, self.is_overtaken) = (Some(desired.clone()), false);
        Some(desired)
    }

    /// Returns true if no value is desired, observed or in flight. A deletion in flight does not count, because the
    /// store does not report the deletion of an entry that never existed.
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
        value.mark_lost();
        assert_eq!(value.take_difference(), Some(Some(1)));
        value.observe(Some(1));
        value.observe(Some(2));
        assert_eq!(value.take_difference(), Some(Some(1)), "somebody changed it");
    }

    #[test]
    fn the_previous_agents_value_stays_until_a_desired_value_is_set() {
        let mut value = Published::default();
        value.observe(Some(1));
        assert_eq!(value.take_difference(), None);
        value.set_desired(None);
        assert_eq!(value.take_difference(), Some(None));
    }

    #[test]
    fn a_value_that_changed_while_in_flight_is_sent_again() {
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
    fn a_value_reverted_in_flight_is_republished_after_a_deletion() {
        let mut value = Published::default();
        value.observe(Some(1));
        for desired in [2, 1] {
            value.set_desired(Some(desired));
            assert_eq!(value.take_difference(), Some(Some(desired)));
        }
        // The store keeps the value 1 throughout, so it reports nothing until another node deletes the entry.
        value.observe(None);
        assert_eq!(value.take_difference(), Some(Some(1)));
    }

    /// This happens at startup: the agent publishes its node without the labels of its Kubernetes Node, and only then
    /// receives those labels and its existing entry.
    #[test]
    fn the_desired_value_is_resent_if_a_stale_write_is_in_flight() {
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
