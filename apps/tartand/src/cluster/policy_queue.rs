//! Collects the policy updates of one command in Kubernetes, so that they reach the kernel together.
//!
//! `kubectl` and Helm mark no batch, so updates wait for a quiet period. `tartan policy promote` annotates its policies,
//! and those also wait for each other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tartan_decide::Update;
use tartan_model::Names;
use tartan_objects::change::ChangeMark;
use tartan_objects::object::{ObjectKey, PolicyObject};

use super::CHANGE_TIMEOUT;

const QUIET_PERIOD: Duration = Duration::from_millis(150);
/// Maximum time that an update waits for a quiet period.
const MAX_DELAY: Duration = Duration::from_secs(2);
/// How long an annotation counts. It stays on its policy, and must not delay later edits.
const MARK_LIFETIME: Duration = Duration::from_secs(3600);
/// Maximum number of remembered changes. Anyone who may write a policy can write the annotation.
const MAX_CHANGES: usize = 1000;

pub(super) struct PolicyQueue {
    /// Changes from before the agent's start are ignored, because the agent has missed their first parts.
    started_ms: u64,
    queued: BTreeMap<ObjectKey, Update>,
    /// The arrival of the first and of the latest update since the last quiet period.
    burst: Option<(Instant, Instant)>,
    changes: BTreeMap<u64, MarkedChange>,
}

struct MarkedChange {
    size: usize,
    arrived: BTreeSet<ObjectKey>,
    to_delete: BTreeSet<ObjectKey>,
    /// Until when the arrived parts wait. `None` once the change is complete or overdue.
    deadline: Option<Instant>,
    forget_at: Instant,
}

impl MarkedChange {
    fn add(&mut self, key: &ObjectKey, now: Instant) {
        if self.arrived.insert(key.clone()) && self.deadline.is_some() {
            self.deadline = (self.arrived.len() < self.size).then_some(now + CHANGE_TIMEOUT);
        }
    }

    fn holds(&self, key: &ObjectKey) -> bool {
        self.deadline.is_some() && self.arrived.contains(key)
    }
}

impl PolicyQueue {
    pub(super) fn new(now_ms: u64) -> PolicyQueue {
        PolicyQueue { started_ms: now_ms, queued: BTreeMap::new(), burst: None, changes: BTreeMap::new() }
    }

    pub(super) fn push(&mut self, update: Update, now: Instant, now_ms: u64) {
        let Some(key) = update.object_key() else { return };
        if matches!(update, Update::Policy(_, None) | Update::PolicyObject(_, _, None)) {
            for change in self.changes.values_mut().filter(|change| change.to_delete.contains(&key)) {
                change.add(&key, now);
            }
        } else if let Some(mark) = mark_of(&update)
            && let Some(change) = self.change(mark, now, now_ms)
        {
            if mark.is_deletion {
                change.to_delete.insert(key.clone());
            } else {
                change.add(&key, now);
            }
        }
        self.queued.insert(key, update);
        self.burst = Some((self.burst.map_or(now, |(first, _)| first), now));
    }

    fn change(&mut self, mark: ChangeMark, now: Instant, now_ms: u64) -> Option<&mut MarkedChange> {
        let age = Duration::from_millis(now_ms.abs_diff(mark.started_ms));
        if mark.started_ms < self.started_ms || age > MARK_LIFETIME || self.changes.len() >= MAX_CHANGES {
            return self.changes.get_mut(&mark.started_ms);
        }
        Some(self.changes.entry(mark.started_ms).or_insert_with(|| MarkedChange {
            size: mark.size,
            arrived: BTreeSet::new(),
            to_delete: BTreeSet::new(),
            deadline: Some(now + CHANGE_TIMEOUT),
            forget_at: now + MARK_LIFETIME + age,
        }))
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let quiet_at = self.burst.map(|(first, last)| (last + QUIET_PERIOD).min(first + MAX_DELAY));
        quiet_at.or_else(|| self.changes.values().filter_map(|change| change.deadline).min())
    }

    /// Takes the updates that have waited long enough.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Update> {
        self.changes.retain(|_, change| now < change.forget_at || change.deadline.is_some());
        if self.deadline().is_none_or(|deadline| now < deadline) {
            return Vec::new();
        }
        self.burst = None;
        for change in self.changes.values_mut() {
            change.deadline.take_if(|deadline| *deadline <= now);
        }
        let due = self.queued.extract_if(.., |key, _| !self.changes.values().any(|change| change.holds(key)));
        due.map(|(_, update)| update).collect()
    }

    /// Describes each change that is enforced in part, unless a later change has written all those parts again.
    pub(super) fn incomplete(&self) -> Vec<String> {
        let mut messages = Vec::new();
        for (started_ms, MarkedChange { size, arrived, deadline, .. }) in &self.changes {
            let is_partial = deadline.is_none() && (1..*size).contains(&arrived.len());
            let mut later = self.changes.range(started_ms + 1..);
            if is_partial && !later.any(|(_, other)| arrived.is_subset(&other.arrived)) {
                messages.push(format!(
                    "only {} of {size} promoted policies have arrived and are enforced ({}); run the command again: \
                     kubectl tartan policy promote",
                    arrived.len(),
                    Names::first(3, arrived.iter())
                ));
            }
        }
        messages
    }
}

fn mark_of(update: &Update) -> Option<ChangeMark> {
    let annotations = match update {
        Update::Policy(_, Some(policy)) => &policy.metadata.annotations,
        Update::PolicyObject(_, _, Some(object)) => match object.as_ref() {
            PolicyObject::CalicoNetworkPolicy(policy) => &policy.metadata.annotations,
            PolicyObject::GlobalNetworkPolicy(policy) => &policy.metadata.annotations,
            _ => return None,
        },
        _ => return None,
    };
    ChangeMark::parse(annotations.change.as_deref()?)
}

#[cfg(test)]
mod tests {
    use tartan_objects::object::parse;

    use super::*;

    fn policy(name: &str, mark: &str) -> Update {
        let metadata = format!("{{name: {name}, annotations: {{tartan.dev/change: '{mark}'}}}}");
        let text = format!(
            "{{apiVersion: projectcalico.org/v3, kind: NetworkPolicy, metadata: {metadata}, spec: {{}}}}"
        );
        Update::from_object(parse("p.yaml", &text).unwrap().remove(0)).unwrap()
    }

    /// Pushes updates at these milliseconds. Returns the time and size of each release, and the number of warnings.
    fn releases(updates: &[(u64, Update)]) -> (Vec<(u64, usize)>, usize) {
        let start = Instant::now();
        let mut queue = PolicyQueue::new(5);
        let mut all = Vec::new();
        for ms in (0..30_000).step_by(50) {
            let now = start + Duration::from_millis(ms);
            for (_, update) in updates.iter().filter(|(at, _)| *at == ms) {
                queue.push(update.clone(), now, ms);
            }
            all.push((ms, queue.take_due(now).len()));
        }
        assert_eq!(queue.deadline(), None);
        all.retain(|(_, count)| *count > 0);
        (all, queue.incomplete().len())
    }

    #[test]
    fn updates_wait_for_a_bounded_quiet_period() {
        let updates = Vec::from_iter((0..25).map(|number| (number * 100, policy(&format!("p{number}"), ""))));
        assert_eq!(releases(&updates[..1]), (vec![(150, 1)], 0));
        assert_eq!(releases(&updates), (vec![(2000, 21), (2550, 4)], 0));
    }

    #[test]
    fn marked_policies_wait_only_for_each_other() {
        let updates = [
            (0, policy("old", "7/3/delete")),
            (1000, policy("a", "7/3")),
            (2000, policy("other", "")),
            (9000, policy("b", "7/3")),
            (15_000, Update::deleted(policy("old", "").object_key().unwrap())),
            (16_000, policy("a", "7/3")),
            (17_000, policy("earlier", "4/9")),
        ];
        assert_eq!(releases(&updates), (vec![(150, 1), (2150, 1), (15_150, 3), (16_150, 1), (17_150, 1)], 0));
    }

    #[test]
    fn overdue_changes_are_enforced_and_reported_until_they_are_repeated() {
        let updates = [(0, policy("a", "7/2")), (20_000, policy("a", "8/2")), (21_000, policy("b", "8/2"))];
        assert_eq!(releases(&updates[..1]), (vec![(10_000, 1)], 1));
        assert_eq!(releases(&updates), (vec![(10_000, 1), (21_150, 2)], 0));
    }
}
