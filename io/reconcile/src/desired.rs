//! What is wanted, by whom, and where.

use std::collections::{BTreeMap, BTreeSet};

use tartan_dataplane::{Key, Keyed, Route, Row, Rows};
use tartan_model::IfName;

/// The rows that scopes want, all together. Thousands of peers want tens of thousands, so that nothing is kept here that
/// can be found.
#[derive(Debug)]
pub(crate) struct DesiredState<S> {
    rows: Rows,
    /// The rows of each as it asked for them, in order; another may have asked otherwise since.
    scopes: BTreeMap<S, Box<[Keyed]>>,
    /// How many scopes want a row beside the first, where several do.
    shared: BTreeMap<Key, usize>,
    /// Routes and ports by their link: of other rows the keys begin with it.
    places: BTreeMap<IfName, BTreeSet<Keyed>>,
    /// Links that may stay without a scope that wants them.
    expected: BTreeSet<IfName>,
}

impl<S: Ord + Clone> DesiredState<S> {
    pub(crate) fn new() -> Self {
        Self {
            rows: Rows::default(),
            scopes: BTreeMap::new(),
            shared: BTreeMap::new(),
            places: BTreeMap::new(),
            expected: BTreeSet::new(),
        }
    }

    /// All rows.
    pub(crate) fn rows(&self) -> &Rows {
        &self.rows
    }

    /// The rows of a scope.
    pub(crate) fn of<'a>(&'a self, scope: &S) -> impl Iterator<Item = &'a Row> {
        self.scopes.get(scope).into_iter().flatten().filter_map(|row| self.rows.get(row.key()))
    }

    /// The first scope that wants each of these rows, in one pass over all scopes, however many rows are asked for.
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

    /// The keys of what stands on a link or is a port of it.
    pub(crate) fn on<'a>(&'a self, link: &'a IfName) -> impl Iterator<Item = &'a Key> {
        self.rows.keys_on(link).chain(self.places.get(link).into_iter().flatten().map(Keyed::key))
    }

    /// Replaces what a scope wants; gives the keys that another row, or none, is wanted at now. A row that two scopes
    /// want is as the one that asked last wants it, and stays as long as one of them does. Rows that are there are kept
    /// together with those.
    pub(crate) fn replace(&mut self, scope: &S, rows: Vec<Row>, there: &Rows) -> Vec<Key> {
        let kept = |row| {
            let new = Keyed::new(row);
            self.rows.equal(&new).or_else(|| there.equal(&new)).cloned().unwrap_or(new)
        };
        let new: BTreeSet<Keyed> = rows.into_iter().map(kept).collect();
        let old = self.scopes.remove(scope).unwrap_or_default();
        let given_up = old.iter().filter(|row| !new.contains(*row) && self.give_up(row.key()));
        let mut changed: Vec<Key> = given_up.map(|row| row.key().clone()).collect();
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

    /// Replaces the links that may stay without a scope that wants them. Returns the keys of those that may not any more.
    pub(crate) fn expect(&mut self, links: BTreeSet<IfName>) -> Vec<Key> {
        let before = std::mem::replace(&mut self.expected, links);
        before.difference(&self.expected).cloned().map(Key::Link).collect()
    }

    /// Whether a link may stay although no scope wants it.
    pub(crate) fn is_only_expected(&self, key: &Key) -> bool {
        matches!(key, Key::Link(name) if self.expected.contains(name)) && self.rows.get(key).is_none()
    }

    /// Nobody wants anything any more; gives the keys of what was wanted.
    pub(crate) fn clear(&mut self) -> Vec<Key> {
        std::mem::replace(self, Self::new()).rows.keys().cloned().collect()
    }

    /// One scope less wants a row; whether it was the last.
    fn give_up(&mut self, key: &Key) -> bool {
        match self.shared.get_mut(key) {
            Some(1) => drop(self.shared.remove(key)),
            Some(others) => *others -= 1,
            None => {
                if let Some(old) = self.rows.remove(key) {
                    self.forget_place(&old);
                }
                return true;
            }
        }
        false
    }

    fn put(&mut self, row: Keyed) {
        if let Some(old) = self.rows.put(row.clone()) {
            self.forget_place(&old);
        }
        for link in place(&row) {
            self.places.entry(link.clone()).or_default().insert(row.clone());
        }
    }

    fn forget_place(&mut self, row: &Keyed) {
        for link in place(row) {
            if let Some(rows) = self.places.get_mut(link) {
                rows.remove(row);
                if rows.is_empty() {
                    self.places.remove(link);
                }
            }
        }
    }
}

/// The links of a row whose key does not begin with its link.
fn place(row: &Row) -> impl Iterator<Item = &IfName> {
    let (master, route) = match row {
        Row::Link(link) => (link.master.as_ref(), None),
        // Its key begins with the bridge.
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
            Row::Route(Route {
                dst: "10.9.0.0/24".parse().unwrap(),
                metric: 0,
                kind,
                source: None,
                mtu: None,
            })
        };
        let mut wants = DesiredState::new();
        for (from, to) in [(0, 2), (1, 3), (0, 0)] {
            wants.replace(
                &"a",
                links.get(from..to).filter(|on| !on.is_empty()).map(by).into_iter().collect(),
                &Rows::default(),
            );
            let found = links.each_ref().map(|link| wants.on(link).count());
            assert_eq!(found, [0, 1, 2].map(|at| usize::from((from..to).contains(&at))));
        }
        assert!(wants.places.is_empty());
    }

    #[test]
    fn a_row_that_is_there_or_wanted_already_is_kept_once() {
        let setting = |value| Row::Sysctl(Sysctl { key: SysctlKey::Ipv4Forward, value });
        let key = setting(1).key();
        let there = Rows::from_iter([setting(1)]);
        let mut wants = DesiredState::new();
        assert_eq!(wants.replace(&"a", vec![setting(1)], &there), std::slice::from_ref(&key));
        let first: *const Row = wants.rows().get(&key).unwrap();
        assert!(std::ptr::eq(first, there.get(&key).unwrap()));
        // Asked for again, and by another.
        assert!(wants.replace(&"a", vec![setting(1)], &Rows::default()).is_empty());
        assert!(wants.replace(&"b", vec![setting(1)], &Rows::default()).is_empty());
        assert!(std::ptr::eq(first, wants.rows().get(&key).unwrap()));
        assert_eq!(wants.replace(&"b", vec![setting(0)], &there), std::slice::from_ref(&key));
        assert_eq!(wants.of(&"a").collect::<Vec<_>>(), [&setting(0)], "as who asked last wants it");
        assert!(wants.replace(&"b", Vec::new(), &there).is_empty(), "another wants it yet");
        assert_eq!(wants.replace(&"a", Vec::new(), &there), [key]);
        assert!(wants.rows().is_empty());
    }
}
