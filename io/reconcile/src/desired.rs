//! The desired kernel objects, indexed by link and by owner (a scope, such as a pod or a peer).

use std::collections::{BTreeMap, BTreeSet};

use tartan_dataplane::{Key, Keyed, Route, Row, Rows};
use tartan_model::IfName;

/// The desired kernel objects of all owners (scopes). A cluster with thousands of peers has tens of thousands, so this
/// type saves memory by storing nothing that it can derive.
#[derive(Debug)]
pub(crate) struct DesiredState<S> {
    rows: Rows,
    /// The kernel objects as each owner set them, sorted by key. Another owner may have overridden a shared one since.
    scopes: BTreeMap<S, Box<[Keyed]>>,
    /// For each kernel object that several owners share, the number of owners minus one.
    shared: BTreeMap<Key, usize>,
    /// An index of routes and bridge ports by link. Other objects need none, because their keys start with the link.
    by_link: BTreeMap<IfName, BTreeSet<Keyed>>,
    /// Links that must not be removed, even if they are not in the desired state.
    expected: BTreeSet<IfName>,
}

impl<S: Ord + Clone> DesiredState<S> {
    pub(crate) fn new() -> Self {
        Self {
            rows: Rows::default(),
            scopes: BTreeMap::new(),
            shared: BTreeMap::new(),
            by_link: BTreeMap::new(),
            expected: BTreeSet::new(),
        }
    }

    pub(crate) fn rows(&self) -> &Rows {
        &self.rows
    }

    /// Returns the desired kernel objects of one owner.
    pub(crate) fn rows_of<'a>(&'a self, scope: &S) -> impl Iterator<Item = &'a Row> {
        self.scopes.get(scope).into_iter().flatten().filter_map(|row| self.rows.get(row.key()))
    }

    /// Returns the first owner of each of these kernel objects. Makes one pass over all owners, however many keys are
    /// given.
    pub(crate) fn owners<'a>(&'a self, keys: &BTreeSet<Key>) -> BTreeMap<&'a Key, &'a S> {
        let mut owners = BTreeMap::new();
        if keys.is_empty() {
            return owners;
        }
        for (scope, rows) in &self.scopes {
            for key in rows.iter().map(Keyed::key).filter(|key| keys.contains(*key)) {
                owners.entry(key).or_insert(scope);
            }
        }
        owners
    }

    /// Returns the keys of the kernel objects that depend on a link, including its ports if it is a bridge.
    pub(crate) fn keys_on<'a>(&'a self, link: &'a IfName) -> impl Iterator<Item = &'a Key> {
        self.rows.keys_on(link).chain(self.by_link.get(link).into_iter().flatten().map(Keyed::key))
    }

    /// Replaces one owner's desired kernel objects, and returns the keys of those that were added, changed or removed.
    ///
    /// If several owners set the same key, the last one wins, and the object stays until all of them drop it. An object
    /// that equals one in `observed` shares its memory.
    pub(crate) fn replace(&mut self, scope: &S, rows: Vec<Row>, observed: &Rows) -> Vec<Key> {
        let kept = |row| {
            let new = Keyed::new(row);
            self.rows.equal(&new).or_else(|| observed.equal(&new)).cloned().unwrap_or(new)
        };
        let new: BTreeSet<Keyed> = rows.into_iter().map(kept).collect();
        let old = self.scopes.remove(scope).unwrap_or_default();
        let released = old.iter().filter(|row| !new.contains(*row) && self.release(row.key()));
        let mut changed: Vec<Key> = released.map(|row| row.key().clone()).collect();
        let is_new = |row: &&Keyed| old.binary_search(row).is_err();
        for row in new.iter().filter(is_new).filter(|row| self.rows.get(row.key()).is_some()) {
            *self.shared.entry(row.key().clone()).or_default() += 1;
        }
        for row in &new {
            if self.rows.get(row.key()) != Some(row) {
                self.put(row.clone());
                changed.push(row.key().clone());
            }
        }
        if !new.is_empty() {
            self.scopes.insert(scope.clone(), new.into_iter().collect());
        }
        changed
    }

    /// Replaces the set of links that are kept even if they are not desired. Returns the keys of those that left the
    /// set.
    pub(crate) fn expect(&mut self, links: BTreeSet<IfName>) -> Vec<Key> {
        let before = std::mem::replace(&mut self.expected, links);
        before.difference(&self.expected).cloned().map(Key::Link).collect()
    }

    /// Returns true if the key is a link that is protected from removal, but not in the desired state.
    pub(crate) fn is_only_expected(&self, key: &Key) -> bool {
        matches!(key, Key::Link(name) if self.expected.contains(name)) && self.rows.get(key).is_none()
    }

    /// Removes all desired kernel objects, and returns their keys.
    pub(crate) fn clear(&mut self) -> Vec<Key> {
        std::mem::replace(self, Self::new()).rows.keys().cloned().collect()
    }

    /// Drops one owner's reference to a kernel object. If it was the last, removes the object and returns true.
    fn release(&mut self, key: &Key) -> bool {
        match self.shared.get_mut(key) {
            Some(1) => drop(self.shared.remove(key)),
            Some(others) => *others -= 1,
            None => {
                if let Some(old) = self.rows.remove(key) {
                    self.unindex(&old);
                }
                return true;
            }
        }
        false
    }

    fn put(&mut self, row: Keyed) {
        if let Some(old) = self.rows.put(row.clone()) {
            self.unindex(&old);
        }
        for link in indexed_links(&row) {
            self.by_link.entry(link.clone()).or_default().insert(row.clone());
        }
    }

    fn unindex(&mut self, row: &Keyed) {
        for link in indexed_links(row) {
            if let Some(rows) = self.by_link.get_mut(link) {
                rows.remove(row);
                if rows.is_empty() {
                    self.by_link.remove(link);
                }
            }
        }
    }
}

/// Returns the links under which a kernel object is indexed: those it depends on, unless its key starts with them.
fn indexed_links(row: &Row) -> impl Iterator<Item = &IfName> {
    let (master, route) = match row {
        Row::Link(link) => (link.master.as_ref(), None),
        // The key starts with the bridge, so only the port needs an index entry.
        Row::PortMac(row) => (Some(&row.port), None),
        Row::Route(route) => (None, Some(route)),
        _ => (None, None),
    };
    master.into_iter().chain(route.into_iter().flat_map(Route::links))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
mod tests {
    use tartan_dataplane::{NextHop, NextHops, RouteKind, Sysctl, SysctlKey};

    use super::*;

    #[test]
    fn a_route_is_found_by_each_of_its_links() {
        let links = ["eth0", "eth1", "eth2"].map(|link| link.parse::<IfName>().unwrap());
        let by = |links: &[IfName]| {
            let hops = links.iter().map(|link| NextHop::new("192.0.2.9".parse().unwrap(), link.clone()));
            let kind = RouteKind::Via { next_hops: NextHops::new(hops).unwrap() };
            Row::Route(Route::new("10.9.0.0/24".parse().unwrap(), kind))
        };
        let mut desired = DesiredState::new();
        for (from, to) in [(0, 2), (1, 3), (0, 0)] {
            desired.replace(
                &"a",
                links.get(from..to).filter(|on| !on.is_empty()).map(by).into_iter().collect(),
                &Rows::default(),
            );
            let found = links.each_ref().map(|link| desired.keys_on(link).count());
            assert_eq!(found, [0, 1, 2].map(|at| usize::from((from..to).contains(&at))));
        }
        assert!(desired.by_link.is_empty());
    }

    #[test]
    fn equal_rows_share_one_allocation() {
        let setting = |value| Row::Sysctl(Sysctl { key: SysctlKey::Ipv4Forward, value });
        let key = setting(1).key();
        let observed = Rows::from_iter([setting(1)]);
        let mut desired = DesiredState::new();
        assert_eq!(desired.replace(&"a", vec![setting(1)], &observed), std::slice::from_ref(&key));
        let first: *const Row = desired.rows().get(&key).unwrap();
        assert!(std::ptr::eq(first, observed.get(&key).unwrap()));
        // Setting the same sysctl again, from the same owner or another one, changes nothing.
        assert!(desired.replace(&"a", vec![setting(1)], &Rows::default()).is_empty());
        assert!(desired.replace(&"b", vec![setting(1)], &Rows::default()).is_empty());
        assert!(std::ptr::eq(first, desired.rows().get(&key).unwrap()));
        assert_eq!(desired.replace(&"b", vec![setting(0)], &observed), std::slice::from_ref(&key));
        assert_eq!(
            desired.rows_of(&"a").collect::<Vec<_>>(),
            [&setting(0)],
            "the last scope to set the row wins"
        );
        assert!(desired.replace(&"b", Vec::new(), &observed).is_empty(), "another scope still has the row");
        assert_eq!(desired.replace(&"a", Vec::new(), &observed), [key]);
        assert!(desired.rows().is_empty());
    }
}
