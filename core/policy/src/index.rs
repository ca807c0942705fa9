//! A two-way index between label selectors and the endpoints that they match, updated as either side changes.
//!
//! Endpoints with identical labels, such as the pods of a Deployment, form one group, and selectors are matched against
//! groups. Each selector is indexed under the rarest label that it requires, and is tested only against groups with
//! that label. So even if 10,000 selectors share one common label, a new endpoint is tested against only a few of them.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::RandomState;
use std::sync::Arc;

use hashbrown::HashMap;

use crate::Selector;
use crate::labels::{EndpointLabels, indexed_name};
use crate::slab::Slab;

/// Index of an endpoint or network set in its slab.
pub(crate) type Slot = u32;
/// ID of a selector within one [`Index`].
pub(crate) type SelectorId = u32;

/// A label name with a value, or with `None` for any value.
type LabelTerm = (String, Option<String>);
type LabelId = u32;
type GroupId = u32;
/// A map with user-controlled string keys. It uses the standard library's keyed hasher to resist hash flooding.
type StringMap<T> = HashMap<String, T, RandomState>;

/// The selectors in use, and the endpoints that each one matches.
#[derive(Debug, Clone, Default)]
pub(crate) struct Index {
    ids: BTreeMap<Arc<Selector>, SelectorId>,
    selectors: Slab<SelectorEntry>,
    /// Selectors that require no particular label, and therefore must be tested against every group.
    always_tested: BTreeSet<SelectorId>,
    by_label: StringMap<LabelPostings>,
    /// Every label that an endpoint has or a selector requires.
    labels: Slab<LabelTerm>,
    groups: Slab<Group>,
    /// Finds a group by its labels.
    group_by_labels: HashMap<Arc<[LabelId]>, GroupId>,
    /// The group of each endpoint, by slot.
    endpoints: Slab<GroupId>,
}

/// The posting lists for one label name: one for any value, and one for each specific value.
#[derive(Debug, Clone, Default)]
struct LabelPostings {
    any: Posting,
    by_value: StringMap<Posting>,
}

/// A posting list of the inverted index: the groups and selectors associated with one label.
#[derive(Debug, Clone, Default)]
struct Posting {
    id: Option<LabelId>,
    /// The groups that have the label.
    groups: BTreeSet<GroupId>,
    /// The selectors that require the label, possibly as one of several alternatives.
    selectors: BTreeSet<SelectorId>,
}

#[derive(Debug, Clone)]
struct SelectorEntry {
    selector: Arc<Selector>,
    users: usize,
    required: Option<Vec<LabelTerm>>,
    matched: BTreeSet<GroupId>,
}

/// Endpoints with identical labels. A group never mixes pods with anything else: host endpoints have no namespace, and
/// network sets are kept in a separate index.
#[derive(Debug, Clone)]
struct Group {
    /// IDs of the group's name-value pairs.
    labels: Arc<[LabelId]>,
    /// Sorted IDs of the selectors that match the group.
    matched_by: Vec<SelectorId>,
    /// The group's endpoints, sorted. Never empty.
    slots: Vec<Slot>,
}

impl Index {
    /// Takes a reference to a selector, indexing it if it is new. `labels` returns the labels of an endpoint.
    pub(crate) fn acquire<'a>(
        &mut self,
        selector: &Selector,
        labels: impl Fn(Slot) -> Option<EndpointLabels<'a>>,
    ) -> SelectorId {
        if let Some(id) = self.ids.get(selector) {
            let id = *id;
            if let Some(entry) = self.selectors.get_mut(id) {
                entry.users += 1;
            }
            return id;
        }
        let id = self.selectors.reserve();
        let shared = Arc::new(selector.clone());
        self.ids.insert(shared.clone(), id);
        let required = required_labels(selector, &|term| {
            self.posting(term).map_or(0, |posting| posting.selectors.len())
        });
        self.register(id, required.as_deref());
        let matches = |group: &GroupId| {
            let slot = self.groups.get(*group).and_then(|group| group.slots.first());
            slot.and_then(|slot| labels(*slot)).is_some_and(|labels| labels.matches(selector))
        };
        let matched: BTreeSet<GroupId> = self.candidates(selector).into_iter().filter(matches).collect();
        for group in &matched {
            if let Some(group) = self.groups.get_mut(*group)
                && let Err(at) = group.matched_by.binary_search(&id)
            {
                group.matched_by.insert(at, id);
            }
        }
        self.selectors.put(id, SelectorEntry { selector: shared, users: 1, required, matched });
        id
    }

    /// Returns the ID of a selector, if it is in the index.
    pub(crate) fn find(&self, selector: &Selector) -> Option<SelectorId> {
        self.ids.get(selector).copied()
    }

    /// Drops a reference to a selector, and removes the selector when the last reference is gone.
    pub(crate) fn release(&mut self, id: SelectorId) {
        let Some(entry) = self.selectors.get_mut(id) else { return };
        entry.users -= 1;
        if entry.users > 0 {
            return;
        }
        let Some(entry) = self.selectors.release(id) else { return };
        self.ids.remove(&entry.selector);
        for group in entry.matched {
            if let Some(group) = self.groups.get_mut(group) {
                group.matched_by.retain(|other| *other != id);
            }
        }
        for term in entry.required.into_iter().flatten() {
            self.update_posting(&term, |posting| posting.selectors.remove(&id));
        }
        self.always_tested.remove(&id);
    }

    /// Sets an endpoint's labels, or removes the endpoint if `labels` is `None`. Returns the selectors that started or
    /// stopped matching it.
    pub(crate) fn set_labels(&mut self, slot: Slot, labels: Option<EndpointLabels<'_>>) -> Vec<SelectorId> {
        let before = self.endpoints.take(slot);
        let now = labels.map(|labels| self.join(slot, &labels));
        if before == now {
            return Vec::new();
        }
        let picking = |group: Option<GroupId>| -> BTreeSet<SelectorId> {
            let group = group.and_then(|group| self.groups.get(group));
            group.into_iter().flat_map(|group| &group.matched_by).copied().collect()
        };
        let changed = picking(before).symmetric_difference(&picking(now)).copied().collect();
        if let Some(group) = before {
            self.leave(slot, group);
        }
        changed
    }

    /// Adds an endpoint to the group with these labels.
    fn join(&mut self, slot: Slot, labels: &EndpointLabels<'_>) -> GroupId {
        let id = self.group_of(labels);
        if let Some(group) = self.groups.get_mut(id)
            && let Err(at) = group.slots.binary_search(&slot)
        {
            group.slots.insert(at, slot);
        }
        self.endpoints.put(slot, id);
        id
    }

    /// Returns the group with these labels, creating it if needed.
    fn group_of(&mut self, labels: &EndpointLabels<'_>) -> GroupId {
        let mut ids: Vec<LabelId> = Vec::new();
        labels.for_each(|name, value| {
            ids.extend(posting_of(&mut self.by_label, &mut self.labels, name, Some(value)).id);
        });
        if let Some(id) = self.group_by_labels.get(ids.as_slice()) {
            return *id;
        }
        let id = self.groups.reserve();
        let mut candidates: Vec<SelectorId> = self.always_tested.iter().copied().collect();
        labels.for_each(|name, value| {
            for value in [Some(value), None] {
                let posting = posting_of(&mut self.by_label, &mut self.labels, name, value);
                posting.groups.insert(id);
                candidates.extend(&posting.selectors);
            }
        });
        let matched_by = self.filter_matching(candidates, labels);
        for selector in &matched_by {
            if let Some(entry) = self.selectors.get_mut(*selector) {
                entry.matched.insert(id);
            }
        }
        let labels: Arc<[LabelId]> = ids.into();
        self.group_by_labels.insert(labels.clone(), id);
        self.groups.put(id, Group { labels, matched_by, slots: Vec::new() });
        id
    }

    /// Removes an endpoint from its group, and deletes the group if it is then empty.
    fn leave(&mut self, slot: Slot, id: GroupId) {
        let Some(group) = self.groups.get_mut(id) else { return };
        if let Ok(at) = group.slots.binary_search(&slot) {
            group.slots.remove(at);
        }
        if !group.slots.is_empty() {
            return;
        }
        let Some(group) = self.groups.release(id) else { return };
        self.group_by_labels.remove(&group.labels);
        for selector in group.matched_by {
            if let Some(entry) = self.selectors.get_mut(selector) {
                entry.matched.remove(&id);
            }
        }
        for label in group.labels.iter() {
            let Some((name, value)) = self.labels.get(*label).cloned() else { continue };
            for term in [(name.clone(), value), (name, None)] {
                self.update_posting(&term, |posting| posting.groups.remove(&id));
            }
        }
    }

    /// Returns the sorted IDs of the selectors that match these labels. No indexed endpoint needs to have the labels.
    pub(crate) fn selectors_matching(&self, labels: &EndpointLabels<'_>) -> Vec<SelectorId> {
        let mut candidates: Vec<SelectorId> = self.always_tested.iter().copied().collect();
        labels.for_each(|name, value| {
            let Some(postings) = self.by_label.get(name) else { return };
            for posting in postings.by_value.get(value).into_iter().chain([&postings.any]) {
                candidates.extend(&posting.selectors);
            }
        });
        self.filter_matching(candidates, labels)
    }

    /// Returns the candidate selectors that match these labels, sorted and without duplicates.
    fn filter_matching(
        &self,
        mut candidates: Vec<SelectorId>,
        labels: &EndpointLabels<'_>,
    ) -> Vec<SelectorId> {
        let matches =
            |id: &SelectorId| self.selectors.get(*id).is_some_and(|entry| labels.matches(&entry.selector));
        candidates.retain(matches);
        candidates.sort_unstable();
        candidates.dedup();
        candidates
    }

    fn posting(&self, (name, value): &LabelTerm) -> Option<&Posting> {
        let postings = self.by_label.get(name)?;
        match value {
            Some(value) => postings.by_value.get(value),
            None => Some(&postings.any),
        }
    }

    /// Modifies a posting list, and deletes it if it is then empty.
    fn update_posting(&mut self, (name, value): &LabelTerm, update: impl FnOnce(&mut Posting) -> bool) {
        let Some(postings) = self.by_label.get_mut(name) else { return };
        let posting = match value {
            Some(value) => postings.by_value.get_mut(value),
            None => Some(&mut postings.any),
        };
        let Some(posting) = posting else { return };
        update(posting);
        if !posting.groups.is_empty() || !posting.selectors.is_empty() {
            return;
        }
        if let Some(id) = posting.id.take() {
            self.labels.release(id);
        }
        if let Some(value) = value {
            postings.by_value.remove(value);
        }
        if postings.by_value.is_empty() && postings.any.id.is_none() {
            self.by_label.remove(name);
        }
    }

    /// Returns the selectors that match an endpoint, sorted by ID.
    pub(crate) fn matched_by(&self, slot: Slot) -> impl Iterator<Item = SelectorId> + use<'_> {
        let group = self.endpoints.get(slot).and_then(|group| self.groups.get(*group));
        group.into_iter().flat_map(|group| group.matched_by.iter().copied())
    }

    /// Returns the endpoints that a selector matches.
    pub(crate) fn matched(&self, id: SelectorId) -> impl Iterator<Item = Slot> + use<'_> {
        let groups = self.selectors.get(id).into_iter().flat_map(|entry| &entry.matched);
        groups.filter_map(|group| self.groups.get(*group)).flat_map(|group| group.slots.iter().copied())
    }

    fn register(&mut self, id: SelectorId, required: Option<&[LabelTerm]>) {
        let Some(required) = required else {
            self.always_tested.insert(id);
            return;
        };
        for (name, value) in required {
            let posting = posting_of(&mut self.by_label, &mut self.labels, name, value.as_deref());
            posting.selectors.insert(id);
        }
    }

    /// Returns the groups that a selector could match, based on the labels that it requires.
    fn candidates(&self, selector: &Selector) -> BTreeSet<GroupId> {
        let count = |term: &LabelTerm| self.posting(term).map_or(0, |posting| posting.groups.len());
        match required_labels(selector, &count) {
            Some(required) => {
                let found = required.iter().filter_map(|term| self.posting(term));
                found.flat_map(|posting| &posting.groups).copied().collect()
            }
            None => self.groups.iter().map(|(group, _)| group).collect(),
        }
    }
}

/// Returns the posting list of a label, creating it if needed. Does not allocate if the list exists.
fn posting_of<'a>(
    by_label: &'a mut StringMap<LabelPostings>,
    labels: &mut Slab<LabelTerm>,
    name: &str,
    value: Option<&str>,
) -> &'a mut Posting {
    let postings = by_label.entry_ref(name).or_default();
    let posting = match value {
        Some(value) => postings.by_value.entry_ref(value).or_default(),
        None => &mut postings.any,
    };
    posting.id.get_or_insert_with(|| {
        let id = labels.reserve();
        labels.put(id, (name.to_owned(), value.map(str::to_owned)));
        id
    });
    posting
}

/// Returns labels of which an endpoint must have at least one to match the selector, or `None` if the selector requires
/// no label. Where there is a choice, returns the labels with the lowest total `count`.
fn required_labels(selector: &Selector, count: &impl Fn(&LabelTerm) -> usize) -> Option<Vec<LabelTerm>> {
    let one = |label: &str, value: Option<&String>| Some((indexed_name(label)?.to_owned(), value.cloned()));
    match selector {
        Selector::Has(label)
        | Selector::Contains(label, _)
        | Selector::StartsWith(label, _)
        | Selector::EndsWith(label, _) => Some(vec![one(label, None)?]),
        Selector::Is(label, value) => Some(vec![one(label, Some(value))?]),
        Selector::In(label, values) => values.iter().map(|value| one(label, Some(value))).collect(),
        Selector::And(parts) => {
            let all = parts.iter().filter_map(|part| required_labels(part, count));
            all.min_by_key(|required| required.iter().map(count).sum::<usize>())
        }
        Selector::Or(parts) => {
            let all: Option<Vec<Vec<LabelTerm>>> =
                parts.iter().map(|part| required_labels(part, count)).collect();
            all.map(|required| required.concat())
        }
        Selector::Global => Some(Vec::new()),
        Selector::All | Selector::IsNot(..) | Selector::NotIn(..) | Selector::Not(_) => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
mod tests {
    use tartan_objects::endpoint::valid_labels;

    use super::*;

    #[test]
    fn endpoints_with_identical_labels_share_a_group() {
        let own = ["a", "b"].map(|app| valid_labels(&[("app".to_owned(), app.to_owned())].into()));
        let labels = |slot: Slot| {
            Some(EndpointLabels {
                own: &own[usize::from(slot.is_multiple_of(3))],
                namespace: None,
                of_namespace: None,
                account: None,
                of_account: None,
                is_pod: true,
                pod: None,
                backends: None,
            })
        };
        let mut index = Index::default();
        for slot in 0..9 {
            index.set_labels(slot, labels(slot));
        }
        assert_eq!(index.groups.iter().count(), 2);
        let selector = index.acquire(&"app == 'b'".parse().unwrap(), labels);
        let matched = |index: &Index| index.matched(selector).collect::<Vec<Slot>>();
        assert_eq!(matched(&index), [0, 3, 6]);
        assert_eq!(index.set_labels(3, labels(4)), [selector]);
        assert_eq!(matched(&index), [0, 6]);
        assert!(
            index.set_labels(0, None).contains(&selector) && index.set_labels(6, None).contains(&selector)
        );
        assert!(matched(&index).is_empty());
        assert_eq!(index.groups.iter().count(), 1);
        // The selector matches again when an endpoint gets the labels of the deleted group.
        assert_eq!(index.set_labels(4, labels(3)), [selector]);
        assert_eq!(matched(&index), [4]);
    }
}
