//! Which endpoints selectors pick, kept up to date from both sides.
//!
//! Endpoints with the same labels, as the pods of a Deployment have them, are one group, and selectors pick groups. A selector is
//! looked at only for groups that have one of the labels it cannot do without, of these the rarest: among 10,000 selectors that share
//! a common label one endpoint meets only those that it also fits otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::RandomState;
use std::sync::Arc;

use hashbrown::HashMap;

use crate::Selector;
use crate::labels::{EndpointLabels, posted};
use crate::slab::Slab;

/// An endpoint's place.
pub(crate) type Slot = u32;
/// A selector's place.
pub(crate) type SelectorId = u32;

/// A label, and its value if that matters.
type Need = (String, Option<String>);
type LabelId = u32;
type GroupId = u32;
/// By texts that others write, whom the hash must not serve to make them collide.
type Texts<T> = HashMap<String, T, RandomState>;

/// Selectors in use, and what they pick.
#[derive(Debug, Clone, Default)]
pub(crate) struct Index {
    ids: BTreeMap<Selector, SelectorId>,
    selectors: Slab<Entry>,
    /// Selectors that can do without any label.
    anywhere: BTreeSet<SelectorId>,
    by_label: Texts<Named>,
    /// Each label that somebody has or needs.
    labels: Slab<Need>,
    groups: Slab<Group>,
    /// Finds a group by its labels.
    group_by_labels: HashMap<Arc<[LabelId]>, GroupId>,
    /// The group of each endpoint.
    endpoints: Slab<GroupId>,
}

/// A label by its name.
#[derive(Debug, Clone, Default)]
struct Named {
    any: Posting,
    by_value: Texts<Posting>,
}

/// A label, with a value or with any.
#[derive(Debug, Clone, Default)]
struct Posting {
    id: Option<LabelId>,
    /// Who has it.
    groups: BTreeSet<GroupId>,
    /// Selectors that cannot do without it, or without another of some.
    selectors: BTreeSet<SelectorId>,
}

#[derive(Debug, Clone)]
struct Entry {
    selector: Selector,
    users: usize,
    needs: Option<Vec<Need>>,
    picked: BTreeSet<GroupId>,
}

/// Endpoints with the same labels. Either all are pods or none is: host endpoints have no namespace, and network sets have an
/// index of their own.
#[derive(Debug, Clone)]
struct Group {
    /// Each with its value.
    labels: Arc<[LabelId]>,
    /// In order.
    picked_by: Vec<SelectorId>,
    /// In order, at least one.
    slots: Vec<Slot>,
}

impl Index {
    /// Uses a selector once more; `labels` tells those of an endpoint.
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
        self.ids.insert(selector.clone(), id);
        let needs = needs(selector, &|need| self.posting(need).map_or(0, |posting| posting.selectors.len()));
        self.register(id, needs.as_deref());
        let fits = |group: &GroupId| {
            let slot = self.groups.get(*group).and_then(|group| group.slots.first());
            slot.and_then(|slot| labels(*slot)).is_some_and(|labels| labels.fit(selector))
        };
        let picked: BTreeSet<GroupId> = self.candidates(selector).into_iter().filter(fits).collect();
        for group in &picked {
            if let Some(group) = self.groups.get_mut(*group)
                && let Err(at) = group.picked_by.binary_search(&id)
            {
                group.picked_by.insert(at, id);
            }
        }
        self.selectors.put(id, Entry { selector: selector.clone(), users: 1, needs, picked });
        id
    }

    /// The place of a selector in use.
    pub(crate) fn find(&self, selector: &Selector) -> Option<SelectorId> {
        self.ids.get(selector).copied()
    }

    /// Uses a selector once less.
    pub(crate) fn release(&mut self, id: SelectorId) {
        let Some(entry) = self.selectors.get_mut(id) else { return };
        entry.users -= 1;
        if entry.users > 0 {
            return;
        }
        let Some(entry) = self.selectors.release(id) else { return };
        self.ids.remove(&entry.selector);
        for group in entry.picked {
            if let Some(group) = self.groups.get_mut(group) {
                group.picked_by.retain(|other| *other != id);
            }
        }
        for need in entry.needs.into_iter().flatten() {
            self.change(&need, |posting| posting.selectors.remove(&id));
        }
        self.anywhere.remove(&id);
    }

    /// Looks at an endpoint anew, or forgets it; gives the selectors that pick it now and did not before, or the other way.
    pub(crate) fn look(&mut self, slot: Slot, labels: Option<EndpointLabels<'_>>) -> Vec<SelectorId> {
        let before = self.endpoints.take(slot);
        let now = labels.map(|labels| self.join(slot, &labels));
        if before == now {
            return Vec::new();
        }
        let picking = |group: Option<GroupId>| -> BTreeSet<SelectorId> {
            let group = group.and_then(|group| self.groups.get(group));
            group.into_iter().flat_map(|group| &group.picked_by).copied().collect()
        };
        let changed = picking(before).symmetric_difference(&picking(now)).copied().collect();
        if let Some(group) = before {
            self.leave(slot, group);
        }
        changed
    }

    /// Puts an endpoint into the group of those with these labels.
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

    /// The group of the endpoints with these labels, made if there is none.
    fn group_of(&mut self, labels: &EndpointLabels<'_>) -> GroupId {
        let mut ids: Vec<LabelId> = Vec::new();
        labels.each(|name, value| {
            ids.extend(posting_of(&mut self.by_label, &mut self.labels, name, Some(value)).id);
        });
        if let Some(id) = self.group_by_labels.get(ids.as_slice()) {
            return *id;
        }
        let id = self.groups.reserve();
        let mut asked: Vec<SelectorId> = self.anywhere.iter().copied().collect();
        labels.each(|name, value| {
            for value in [Some(value), None] {
                let posting = posting_of(&mut self.by_label, &mut self.labels, name, value);
                posting.groups.insert(id);
                asked.extend(&posting.selectors);
            }
        });
        let picked_by = self.fitting(asked, labels);
        for selector in &picked_by {
            if let Some(entry) = self.selectors.get_mut(*selector) {
                entry.picked.insert(id);
            }
        }
        let labels: Arc<[LabelId]> = ids.into();
        self.group_by_labels.insert(labels.clone(), id);
        self.groups.put(id, Group { labels, picked_by, slots: Vec::new() });
        id
    }

    /// Takes an endpoint out of its group, which goes with the last one.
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
        for selector in group.picked_by {
            if let Some(entry) = self.selectors.get_mut(selector) {
                entry.picked.remove(&id);
            }
        }
        for label in group.labels.iter() {
            let Some((name, value)) = self.labels.get(*label).cloned() else { continue };
            for need in [(name.clone(), value), (name, None)] {
                self.change(&need, |posting| posting.groups.remove(&id));
            }
        }
    }

    /// The selectors that pick something with these labels, in order, whether it is known or not.
    pub(crate) fn picking(&self, labels: &EndpointLabels<'_>) -> Vec<SelectorId> {
        let mut asked: Vec<SelectorId> = self.anywhere.iter().copied().collect();
        labels.each(|name, value| {
            let Some(named) = self.by_label.get(name) else { return };
            for posting in named.by_value.get(value).into_iter().chain([&named.any]) {
                asked.extend(&posting.selectors);
            }
        });
        self.fitting(asked, labels)
    }

    /// Those of some selectors that pick something with these labels, in order and each once.
    fn fitting(&self, mut asked: Vec<SelectorId>, labels: &EndpointLabels<'_>) -> Vec<SelectorId> {
        let fits = |id: &SelectorId| self.selectors.get(*id).is_some_and(|entry| labels.fit(&entry.selector));
        asked.retain(fits);
        asked.sort_unstable();
        asked.dedup();
        asked
    }

    fn posting(&self, (name, value): &Need) -> Option<&Posting> {
        let named = self.by_label.get(name)?;
        match value {
            Some(value) => named.by_value.get(value),
            None => Some(&named.any),
        }
    }

    /// Changes a posting, which goes if nothing is left of it.
    fn change(&mut self, (name, value): &Need, change: impl FnOnce(&mut Posting) -> bool) {
        let Some(named) = self.by_label.get_mut(name) else { return };
        let posting = match value {
            Some(value) => named.by_value.get_mut(value),
            None => Some(&mut named.any),
        };
        let Some(posting) = posting else { return };
        change(posting);
        if !posting.groups.is_empty() || !posting.selectors.is_empty() {
            return;
        }
        if let Some(id) = posting.id.take() {
            self.labels.release(id);
        }
        if let Some(value) = value {
            named.by_value.remove(value);
        }
        if named.by_value.is_empty() && named.any.id.is_none() {
            self.by_label.remove(name);
        }
    }

    /// The selectors that pick an endpoint, in the order of their places.
    pub(crate) fn picked_by(&self, slot: Slot) -> impl Iterator<Item = SelectorId> + use<'_> {
        let group = self.endpoints.get(slot).and_then(|group| self.groups.get(*group));
        group.into_iter().flat_map(|group| group.picked_by.iter().copied())
    }

    /// The endpoints that a selector picks.
    pub(crate) fn picked(&self, id: SelectorId) -> impl Iterator<Item = Slot> + use<'_> {
        let groups = self.selectors.get(id).into_iter().flat_map(|entry| &entry.picked);
        groups.filter_map(|group| self.groups.get(*group)).flat_map(|group| group.slots.iter().copied())
    }

    fn register(&mut self, id: SelectorId, needs: Option<&[Need]>) {
        let Some(needs) = needs else {
            self.anywhere.insert(id);
            return;
        };
        for (name, value) in needs {
            let posting = posting_of(&mut self.by_label, &mut self.labels, name, value.as_deref());
            posting.selectors.insert(id);
        }
    }

    /// The groups that a selector may pick.
    fn candidates(&self, selector: &Selector) -> BTreeSet<GroupId> {
        let count = |need: &Need| self.posting(need).map_or(0, |posting| posting.groups.len());
        match needs(selector, &count) {
            Some(needs) => {
                let found = needs.iter().filter_map(|need| self.posting(need));
                found.flat_map(|posting| &posting.groups).copied().collect()
            }
            None => self.groups.iter().map(|(group, _)| group).collect(),
        }
    }
}

/// The posting of a label, made if there is none; nothing is copied if there is one.
fn posting_of<'a>(
    by_label: &'a mut Texts<Named>,
    labels: &mut Slab<Need>,
    name: &str,
    value: Option<&str>,
) -> &'a mut Posting {
    let named = by_label.entry_ref(name).or_default();
    let posting = match value {
        Some(value) => named.by_value.entry_ref(value).or_default(),
        None => &mut named.any,
    };
    posting.id.get_or_insert_with(|| {
        let id = labels.reserve();
        labels.put(id, (name.to_owned(), value.map(str::to_owned)));
        id
    });
    posting
}

/// Labels of which an endpoint has to have one to be picked, the fewest by `count`; None if it may have none.
fn needs(selector: &Selector, count: &impl Fn(&Need) -> usize) -> Option<Vec<Need>> {
    let one = |label: &str, value: Option<&String>| Some((posted(label)?.to_owned(), value.cloned()));
    match selector {
        Selector::Has(label)
        | Selector::Contains(label, _)
        | Selector::StartsWith(label, _)
        | Selector::EndsWith(label, _) => Some(vec![one(label, None)?]),
        Selector::Is(label, value) => Some(vec![one(label, Some(value))?]),
        Selector::In(label, values) => values.iter().map(|value| one(label, Some(value))).collect(),
        Selector::And(parts) => {
            let all = parts.iter().filter_map(|part| needs(part, count));
            all.min_by_key(|needs| needs.iter().map(count).sum::<usize>())
        }
        Selector::Or(parts) => {
            let all: Option<Vec<Vec<Need>>> = parts.iter().map(|part| needs(part, count)).collect();
            all.map(|needs| needs.concat())
        }
        Selector::Global => Some(Vec::new()),
        Selector::All | Selector::IsNot(..) | Selector::NotIn(..) | Selector::Not(_) => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
mod tests {
    use tartan_objects::endpoint::selectable;

    use super::*;

    #[test]
    fn endpoints_with_the_same_labels_are_one_group() {
        let own = ["a", "b"].map(|app| selectable(&[("app".to_owned(), app.to_owned())].into()));
        let labels = |slot: Slot| {
            Some(EndpointLabels {
                own: &own[usize::from(slot.is_multiple_of(3))],
                namespace: None,
                of_namespace: None,
                account: None,
                of_account: None,
                is_pod: true,
                backends: None,
            })
        };
        let mut index = Index::default();
        for slot in 0..9 {
            index.look(slot, labels(slot));
        }
        assert_eq!(index.groups.iter().count(), 2);
        let selector = index.acquire(&"app == 'b'".parse().unwrap(), labels);
        let picked = |index: &Index| index.picked(selector).collect::<Vec<Slot>>();
        assert_eq!(picked(&index), [0, 3, 6]);
        assert_eq!(index.look(3, labels(4)), [selector]);
        assert_eq!(picked(&index), [0, 6]);
        assert!(index.look(0, None).contains(&selector) && index.look(6, None).contains(&selector));
        assert!(picked(&index).is_empty());
        assert_eq!(index.groups.iter().count(), 1);
        // With labels that somebody had before, it is picked again.
        assert_eq!(index.look(4, labels(3)), [selector]);
        assert_eq!(picked(&index), [4]);
    }
}
