//! Tracks the links and source addresses that routes depend on, to infer which routes the kernel may have deleted
//! without a notification.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
use std::net::IpAddr;

use tartan_dataplane::{Route, RouteKey};
use tartan_model::{Family, IfName};

/// Index of Tartan's routes by link and source address. When either is removed, the kernel may delete the routes
/// without a notification.
#[derive(Debug, Default)]
pub(crate) struct RouteDependencies {
    routes: HashMap<RouteKey, Dependencies>,
    links: HashMap<IfName, BTreeSet<RouteKey>>,
    sources: HashMap<IpAddr, BTreeSet<RouteKey>>,
}

/// The links and the source address that one route depends on.
#[derive(Debug)]
struct Dependencies {
    links: Box<[IfName]>,
    next_hops: usize,
    source: Option<IpAddr>,
}

impl RouteDependencies {
    pub(crate) fn add(&mut self, route: &Route) {
        let key = route.key();
        self.remove(key);
        for link in route.links() {
            self.links.entry(link.clone()).or_default().insert(key);
        }
        if let Some(source) = route.source {
            self.sources.entry(source).or_default().insert(key);
        }
        let links = route.links().cloned().collect();
        self.routes
            .insert(key, Dependencies { links, next_hops: route.next_hops().len(), source: route.source });
    }

    pub(crate) fn clear(&mut self) {
        *self = RouteDependencies::default();
    }

    pub(crate) fn remove(&mut self, key: RouteKey) {
        let Some(Dependencies { links, source, .. }) = self.routes.remove(&key) else { return };
        for link in links {
            remove_from_index(&mut self.links, link, &key);
        }
        if let Some(source) = source {
            remove_from_index(&mut self.sources, source, &key);
        }
    }

    /// Removes and returns the routes whose only next hop is on `link`. The flag is true if multipath routes also use
    /// the link.
    pub(crate) fn take(&mut self, link: &IfName) -> (Vec<RouteKey>, bool) {
        let is_only_here = |key: &RouteKey| self.routes.get(key).is_none_or(|route| route.links.len() < 2);
        let on = self.links.get(link).into_iter().flatten().copied();
        let (routes, others): (Vec<RouteKey>, Vec<RouteKey>) = on.partition(is_only_here);
        routes.iter().for_each(|key| self.remove(*key));
        (routes, !others.is_empty())
    }

    /// Returns true if Tartan has a route with this key.
    pub(crate) fn has(&self, key: RouteKey) -> bool {
        self.routes.contains_key(&key)
    }

    /// Returns true if a route still has next hops after `deleted` of them (at least one) were removed.
    pub(crate) fn has_more_next_hops(&self, key: RouteKey, deleted: usize) -> bool {
        self.routes.get(&key).is_some_and(|route| route.next_hops > deleted.max(1))
    }

    /// Returns true if any route has this source address.
    pub(crate) fn has_source(&self, source: IpAddr) -> bool {
        self.sources.contains_key(&source)
    }

    /// Returns true if any route uses `link`. If `family` is given, only routes of that family count.
    pub(crate) fn has_route_on(&self, link: &IfName, family: Option<Family>) -> bool {
        self.links.get(link).is_some_and(|routes| {
            routes.iter().any(|key| family.is_none_or(|family| key.dst.family() == family))
        })
    }
}

/// Removes a route from the set stored under `at`, and removes the set once it is empty.
fn remove_from_index<K: Hash + Eq>(sets: &mut HashMap<K, BTreeSet<RouteKey>>, at: K, key: &RouteKey) {
    if let Entry::Occupied(mut set) = sets.entry(at) {
        set.get_mut().remove(key);
        if set.get().is_empty() {
            set.remove();
        }
    }
}
