//! Decides whether an agent takes other nodes' pods from the change feed, or from its own watch of all NodeEndpoints (the direct
//! watch). Whenever the feed is in doubt, the direct watch resumes, and no pod is forgotten.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tartan_objects::apiserver::EndpointEntry;

use super::rate::Rate;
use super::record::{NodeChange, Record};
use crate::cluster::FeedStatus;

/// The feed is abandoned if it has had no new record for this long, or lacks one of this node's own changes for this long.
const MAX_DELAY: Duration = Duration::from_secs(25);
const CHECK_WRITER: &str =
    "check its writer: kubectl --namespace tartan-system logs deployment/tartan-change-feed";

/// The ConfigMap of a feed that is turned on.
#[derive(Debug)]
struct Stored {
    record: Option<Result<Record<EndpointEntry>, String>>,
    /// When the ConfigMap last changed, or was first read.
    changed_at: Instant,
    /// False until the ConfigMap changes, because the record that is first read may be of any age.
    is_fresh: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Follower {
    stored: Option<Stored>,
    /// Why the ConfigMap cannot be watched.
    failure: Option<String>,
    is_following: bool,
    /// The resource version up to which the agent has all changes.
    position: u64,
    /// The NodeEndpoints whose last version could not be parsed. The feed's changes would refer to that version.
    invalid: BTreeSet<String>,
    /// The version of this node's oldest change that the feed lacks, and the time of that change.
    awaited: Option<(u64, Instant)>,
    rate: Rate,
    direct_events: u64,
    feed_events: u64,
}

impl Follower {
    /// Records an event of the direct watch. `is_listed` is false during the initial list.
    pub(crate) fn note_direct(&mut self, name: &str, is_valid: bool, is_listed: bool, now: Instant) {
        if is_valid {
            self.invalid.remove(name);
        } else {
            self.invalid.insert(name.into());
        }
        if is_listed {
            self.direct_events += 1;
            self.rate.count(now);
        }
    }

    /// Records a new version of this node's own NodeEndpoints.
    pub(crate) fn note_own_change(&mut self, version: u64, now: Instant) {
        if self.record().is_some_and(|record| record.through < version) {
            self.awaited.get_or_insert((version, now));
        }
    }

    /// Records a new version of the ConfigMap. `record` is `None` if the ConfigMap is empty.
    pub(crate) fn note_config_map(
        &mut self,
        record: Option<Result<Record<EndpointEntry>, String>>,
        now: Instant,
    ) {
        self.stored = Some(Stored { record, changed_at: now, is_fresh: self.stored.is_some() });
        self.feed_events += 1;
        let through = self.record().map_or(0, |record| record.through);
        self.awaited.take_if(|(version, _)| *version <= through);
    }

    /// Records why the watch of the ConfigMap fails, or that it works.
    pub(crate) fn note_failure(&mut self, failure: Option<String>) {
        self.failure = failure;
    }

    /// Records that the ConfigMap was deleted, or is no longer watched.
    pub(crate) fn forget_config_map(&mut self) {
        (self.stored, self.awaited) = (None, None);
    }

    /// Records that the direct watch has ended, or begins again with a list.
    pub(crate) fn start_over(&mut self) {
        (self.is_following, self.position) = (false, 0);
        self.invalid.clear();
    }

    /// Records the progress of the direct watch. Returns true if the caller must pause it, because the feed continues from here.
    pub(crate) fn begin(&mut self, version: u64, now: Instant) -> bool {
        if self.is_following {
            return false;
        }
        self.position = version;
        self.is_following = self.can_follow(now);
        self.is_following
    }

    /// Stops following a feed that cannot be used. Returns the version after which the caller must resume the direct watch.
    pub(crate) fn end_if_unusable(&mut self, now: Instant) -> Option<u64> {
        if !self.is_following || self.can_follow(now) {
            return None;
        }
        self.is_following = false;
        Some(self.position)
    }

    /// Returns the changes of the latest record that the agent lacks. Call [`Follower::end_if_unusable`] first.
    pub(crate) fn take_changes(&mut self) -> Vec<NodeChange<EndpointEntry>> {
        let Some(Stored { record: Some(Ok(record)), .. }) = &mut self.stored else { return Vec::new() };
        if !self.is_following {
            return Vec::new();
        }
        let mut nodes = std::mem::take(&mut record.nodes);
        nodes.retain(|node| node.version > self.position);
        self.position = self.position.max(record.through);
        // The record now has no changes, so it must not claim to cover any.
        record.from = record.through;
        nodes
    }

    fn record(&self) -> Option<&Record<EndpointEntry>> {
        self.stored.as_ref()?.record.as_ref()?.as_ref().ok()
    }

    fn can_follow(&self, now: Instant) -> bool {
        self.stored.as_ref().is_some_and(|stored| stored.is_fresh)
            && self.record().is_some_and(|record| record.from <= self.position)
            && self.problem(now).is_none()
    }

    fn problem(&self, now: Instant) -> Option<String> {
        let stored = self.stored.as_ref()?;
        let seconds = MAX_DELAY.as_secs();
        if now >= stored.changed_at + MAX_DELAY {
            return Some(match &self.failure {
                Some(failure) => format!("this agent cannot watch it: {failure}"),
                None => format!("it has not been written for more than {seconds} s; {CHECK_WRITER}"),
            });
        }
        if let Some(Err(error)) = &stored.record {
            return Some(format!("its record is invalid or unsupported: {error}"));
        }
        if self.awaited.is_some_and(|(_, since)| now >= since + MAX_DELAY) {
            return Some(format!(
                "it has lacked a change of this node's pods for more than {seconds} s; {CHECK_WRITER}"
            ));
        }
        let name = self.invalid.first()?;
        Some(format!("the NodeEndpoints {name} is invalid or unsupported"))
    }

    pub(crate) fn status(&self, nodes: usize, now: Instant) -> FeedStatus {
        FeedStatus {
            is_following: self.is_following,
            problem: self.problem(now),
            excess_rate: if self.stored.is_none() { self.rate.excess(nodes, now) } else { None },
            direct_events: self.direct_events,
            feed_events: self.feed_events,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Delivers a record that deletes one node at each of these versions.
    fn deliver(follower: &mut Follower, from: u64, through: u64, versions: &[u64], now: Instant) {
        let node = |&version| NodeChange { name: format!("n{version}"), version, id: None, pods: Vec::new() };
        let record = Record {
            writer: "w".into(),
            number: 0,
            from,
            through,
            nodes: versions.iter().map(node).collect(),
        };
        follower.note_config_map(Some(Ok(record)), now);
    }

    fn versions(follower: &mut Follower) -> Vec<u64> {
        follower.take_changes().iter().map(|node| node.version).collect()
    }

    fn following(now: Instant) -> Follower {
        let mut follower = Follower::default();
        deliver(&mut follower, 0, 10, &[], now);
        assert!(!follower.begin(10, now), "the first record may be old");
        deliver(&mut follower, 10, 10, &[], now);
        assert!(follower.begin(10, now));
        follower
    }

    #[test]
    fn the_feed_takes_over_once_the_direct_watch_has_caught_up() {
        let (mut follower, now) = (Follower::default(), Instant::now());
        deliver(&mut follower, 0, 10, &[], now);
        deliver(&mut follower, 10, 20, &[11, 15, 20], now);
        assert!(!follower.begin(9, now) && versions(&mut follower).is_empty());
        assert!(follower.begin(11, now));
        assert_eq!(versions(&mut follower), [15, 20]);
        deliver(&mut follower, 15, 30, &[20, 25], now);
        assert_eq!((follower.end_if_unusable(now), versions(&mut follower)), (None, vec![25]));
    }

    #[test]
    fn a_gap_resumes_the_direct_watch_where_the_feed_ended() {
        let now = Instant::now();
        let mut follower = following(now);
        deliver(&mut follower, 12, 20, &[20], now);
        assert_eq!((follower.end_if_unusable(now), versions(&mut follower)), (Some(10), vec![]));
        assert!(!follower.begin(11, now) && follower.begin(12, now));
    }

    #[test]
    fn silence_is_reported_and_resumes_the_direct_watch() {
        let now = Instant::now();
        let mut follower = following(now);
        assert_eq!(follower.end_if_unusable(now + MAX_DELAY / 2), None);
        assert_eq!(follower.end_if_unusable(now + MAX_DELAY), Some(10));
        assert!(
            follower.status(1, now + MAX_DELAY).problem.is_some() && !follower.begin(11, now + MAX_DELAY)
        );
        follower.note_failure(Some("forbidden".into()));
        assert!(follower.status(1, now + MAX_DELAY).problem.unwrap().ends_with("forbidden"));
        follower.forget_config_map();
        assert_eq!(follower.status(1, now + MAX_DELAY).problem, None, "the feed is turned off");
    }

    #[test]
    fn a_feed_that_misses_this_nodes_change_is_abandoned() {
        let (now, later) = (Instant::now(), Instant::now() + MAX_DELAY);
        let mut follower = following(now);
        follower.note_own_change(12, now);
        deliver(&mut follower, 10, 10, &[], later);
        assert!(follower.end_if_unusable(later).is_some() && !follower.begin(12, later));
        deliver(&mut follower, 10, 12, &[12], later);
        assert!(follower.begin(12, later));
    }

    #[test]
    fn invalid_data_keeps_the_agent_on_the_direct_watch() {
        let now = Instant::now();
        let mut follower = following(now);
        follower.note_config_map(Some(Err("unknown variant".into())), now);
        assert_eq!(follower.end_if_unusable(now), Some(10));
        follower.note_direct("n2", false, true, now);
        deliver(&mut follower, 11, 11, &[], now);
        assert!(!follower.begin(11, now));
        follower.note_direct("n2", true, true, now);
        assert!(follower.begin(12, now));
    }
}
