//! The table of paths that peers announce, by prefix, and best path selection (RFC 4271, section 9.1).

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;

use hashbrown::DefaultHashBuilder;
use indexmap::IndexMap;
use tartan_model::{Cidr, Family};

use crate::attribute::Attributes;
use crate::best_path::{Candidate, Rejection, choose};
use crate::filter::{Action, Filter, PeerKind, Route, decide};
use crate::path::{Path, PeerFacts, PeerId};
use crate::path_list::PathList;
use crate::prefix::Nlri;

/// Limits a peer's total number of paths to this multiple of its prefix limit.
const MAX_PATHS_PER_PREFIX: usize = 16;

/// The paths to a prefix that are used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BestPaths<'a> {
    /// The best path, which is the only one announced to other peers.
    pub best: &'a Path,
    /// All paths that differ from the best path only in the final tie-breakers, including the best path itself.
    pub equal: Vec<&'a Path>,
}

/// All paths of all peers.
#[derive(Debug, Clone, Default)]
pub struct Table {
    peers: BTreeMap<PeerId, Peer>,
    paths: IndexMap<Cidr, PathList, DefaultHashBuilder>,
    /// The prefixes whose paths have changed, possibly with repetitions.
    touched: Vec<Cidr>,
    /// The next hops to which this node has no route.
    unreachable: BTreeSet<IpAddr>,
}

#[derive(Debug, Clone)]
struct Peer {
    facts: PeerFacts,
    /// Number of prefixes that the peer announces. Rejected ones count too, so that a filter cannot hide a route leak.
    prefixes: usize,
    /// Number of paths that the peer announces.
    paths: usize,
    import: Vec<Filter>,
}

impl Peer {
    /// Applies the import filters to a path.
    fn filter(&self, prefix: &Cidr, path: &mut Path) {
        if !Arc::ptr_eq(&path.attributes, &path.received) {
            path.attributes = path.received.clone();
        }
        if self.facts.role.is_some_and(|role| role.leaks(self.facts.asn, &path.received)) {
            path.verdict = Action::RejectLeak;
            return;
        }
        let (is_learned, peer) = (true, PeerKind::of(self.facts.is_internal));
        let route = Route { prefix, attributes: &path.received, is_learned, peer };
        let (verdict, operations) = decide(&self.import, &route);
        path.verdict = verdict;
        for operation in operations {
            operation.apply(Arc::make_mut(&mut path.attributes));
        }
        if path.attributes.needs_shutdown_preference() {
            Arc::make_mut(&mut path.attributes).local_pref = Some(0);
        }
    }
}

impl Table {
    /// Adds a peer, or updates its properties. Its paths are kept.
    pub fn set_peer(&mut self, peer: PeerId, facts: PeerFacts) {
        let new = Peer { facts, prefixes: 0, paths: 0, import: Vec::new() };
        self.peers.entry(peer).or_insert(new).facts = facts;
    }

    /// Replaces a peer's import filters, and applies them to the paths that it has announced.
    pub fn set_import(&mut self, peer: PeerId, import: &[Filter]) {
        let Some(from) = self.peers.get_mut(&peer).filter(|from| from.import != import) else { return };
        from.import = import.to_vec();
        for (prefix, paths) in &mut self.paths {
            for path in paths.iter_mut().filter(|path| path.peer == peer) {
                from.filter(prefix, path);
                self.touched.push(*prefix);
            }
        }
    }

    /// Removes a peer with its paths.
    pub fn remove_peer(&mut self, peer: PeerId) {
        self.remove_all(peer, |_, _| true);
        self.peers.remove(&peer);
    }

    /// Returns a peer's properties.
    pub fn facts(&self, peer: PeerId) -> Option<PeerFacts> {
        self.peers.get(&peer).map(|from| from.facts)
    }

    /// Returns the number of prefixes that a peer announces.
    pub fn count(&self, peer: PeerId) -> usize {
        self.peers.get(&peer).map_or(0, |from| from.prefixes)
    }

    /// Returns true if a peer announces more than `max_prefixes` prefixes, or more than `MAX_PATHS_PER_PREFIX` times that many paths.
    pub fn exceeds(&self, peer: PeerId, max_prefixes: usize) -> bool {
        let max_paths = max_prefixes.saturating_mul(MAX_PATHS_PER_PREFIX);
        let from = self.peers.get(&peer);
        from.is_some_and(|from| from.prefixes > max_prefixes || from.paths > max_paths)
    }

    /// Adds a path, replacing the peer's previous path with the same prefix and path identifier.
    pub fn announce(&mut self, peer: PeerId, route: Nlri, attributes: Arc<Attributes>) {
        let Some(from) = self.peers.get_mut(&peer) else { return };
        let Nlri { prefix, path_id: id } = route;
        let received = attributes.clone();
        let mut path = Path { peer, id, attributes, received, verdict: Action::Accept, is_stale: false };
        from.filter(&prefix, &mut path);
        let paths = self.paths.entry(prefix).or_default();
        match paths.iter_mut().find(|path| path.peer == peer && path.id == id) {
            Some(old) => *old = path,
            None => {
                from.prefixes += usize::from(paths.iter().all(|path| path.peer != peer));
                from.paths += 1;
                paths.push(path);
            }
        }
        self.touched.push(prefix);
    }

    /// Removes a peer's path.
    pub fn withdraw(&mut self, peer: PeerId, route: Nlri) {
        self.remove(peer, &route.prefix, |path| path.id == route.path_id);
    }

    /// Marks a restarting peer's paths as stale. Paths that were already stale are removed.
    pub fn mark_stale(&mut self, peer: PeerId) {
        self.remove_all(peer, |_, path| path.is_stale);
        Family::ALL.into_iter().for_each(|family| self.expect_again(peer, family));
    }

    /// Marks a peer's paths of a family as stale until the peer announces them again.
    pub fn expect_again(&mut self, peer: PeerId, family: Family) {
        let of_family = self.paths.iter_mut().filter(|(prefix, _)| prefix.family() == family);
        for path in of_family.flat_map(|(_, paths)| paths.iter_mut()).filter(|path| path.peer == peer) {
            path.is_stale = true;
        }
    }

    /// Removes a peer's stale paths of a family.
    pub fn sweep(&mut self, peer: PeerId, family: Family) {
        self.remove_all(peer, |prefix, path| path.is_stale && prefix.family() == family);
    }

    /// Marks a peer's prefixes as changed, because the rules for announcing them to other peers have changed.
    pub fn touch(&mut self, peer: PeerId) {
        let announced = self.paths.iter().filter(|(_, paths)| paths.iter().any(|path| path.peer == peer));
        self.touched.extend(announced.map(|(prefix, _)| *prefix));
    }

    /// Sets the next hops to which this node has no route.
    pub fn set_unreachable(&mut self, next_hops: BTreeSet<IpAddr>) {
        let changed = &self.unreachable ^ &next_hops;
        let is_affected =
            |paths: &PathList| paths.iter().any(|path| changed.contains(&path.attributes.next_hop));
        self.touched
            .extend(self.paths.iter().filter(|(_, paths)| is_affected(paths)).map(|(prefix, _)| *prefix));
        self.unreachable = next_hops;
    }

    /// Returns the prefixes whose paths changed since the last call.
    pub fn take_touched(&mut self) -> BTreeSet<Cidr> {
        mem::take(&mut self.touched).into_iter().collect()
    }

    /// Returns all prefixes in sorted order.
    pub fn prefixes(&self) -> impl Iterator<Item = &Cidr> {
        let mut prefixes: Vec<&Cidr> = self.paths.keys().collect();
        prefixes.sort_unstable();
        prefixes.into_iter()
    }

    /// Returns all paths to a prefix.
    pub fn paths(&self, prefix: &Cidr) -> &[Path] {
        self.paths.get(prefix).map_or(&[], |paths| paths)
    }

    /// Selects the best paths to a prefix.
    pub fn best(&self, prefix: &Cidr) -> Option<BestPaths<'_>> {
        self.choose(prefix, |_, _| {})
    }

    /// Returns all paths to a prefix, starting with those in use. Each unused path comes with the reason why it was rejected.
    pub fn judge(&self, prefix: &Cidr) -> Vec<(&Path, Option<Rejection>)> {
        let mut rejected = Vec::new();
        let best = self.choose(prefix, |path, rejection| rejected.push((path, Some(rejection))));
        let used = best.into_iter().flat_map(|best| best.equal).map(|path| (path, None));
        used.chain(rejected).collect()
    }

    fn choose<'a>(
        &'a self,
        prefix: &Cidr,
        mut reject: impl FnMut(&'a Path, Rejection),
    ) -> Option<BestPaths<'a>> {
        let candidate = |path: &'a Path| {
            let rejection = match path.verdict {
                Action::Accept => return Some((path, self.peers.get(&path.peer)?.facts)),
                Action::Reject => Rejection::Filter,
                Action::RejectService => Rejection::Service,
                Action::RejectLeak => Rejection::Leak,
            };
            reject(path, rejection);
            None
        };
        let paths = self.paths(prefix);
        let mut all: Vec<Candidate<'a>> = Vec::with_capacity(paths.len());
        all.extend(paths.iter().filter_map(candidate));
        // Reject paths with an unreachable next hop (RFC 4271, section 9.1.2.1), but only if there is an alternative, because a
        // route reflector may still pass them on.
        let is_usable = |(path, _): &Candidate<'a>| !self.unreachable.contains(&path.attributes.next_hop);
        if !self.unreachable.is_empty() && all.iter().any(is_usable) {
            all.extract_if(.., |it| !is_usable(it))
                .for_each(|(path, _)| reject(path, Rejection::UnreachableNextHop));
        }
        let left = choose(all, reject);
        let equal: Vec<&Path> = left.iter().map(|(path, _)| *path).collect();
        let (best, _) = left.into_iter().min_by_key(|(path, facts)| {
            let router = path.attributes.originator.unwrap_or(facts.router_id);
            (router, path.attributes.clusters.len(), facts.address, path.id)
        })?;
        Some(BestPaths { best, equal })
    }

    /// Removes the paths of a peer that `is_gone` selects.
    fn remove_all(&mut self, peer: PeerId, is_gone: impl Fn(&Cidr, &Path) -> bool) {
        let has_gone = |(prefix, paths): &(&Cidr, &PathList)| {
            paths.iter().any(|path| path.peer == peer && is_gone(prefix, path))
        };
        let prefixes: Vec<Cidr> = self.paths.iter().filter(has_gone).map(|(prefix, _)| *prefix).collect();
        for prefix in prefixes {
            self.remove(peer, &prefix, |path| is_gone(&prefix, path));
        }
        self.paths.shrink_to(2 * self.paths.len());
    }

    /// Removes the paths of a peer to a prefix that `is_gone` selects.
    fn remove(&mut self, peer: PeerId, prefix: &Cidr, is_gone: impl Fn(&Path) -> bool) {
        let Some(paths) = self.paths.get_mut(prefix) else { return };
        let before = paths.len();
        paths.retain(|path| path.peer != peer || !is_gone(path));
        let removed = before - paths.len();
        if removed == 0 {
            return;
        }
        if let Some(from) = self.peers.get_mut(&peer) {
            from.paths -= removed;
            from.prefixes -= usize::from(paths.iter().all(|path| path.peer != peer));
        }
        if paths.is_empty() {
            self.paths.swap_remove(prefix);
        }
        self.touched.push(*prefix);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::attribute::{Origin, Segment};

    const PREFIX: &str = "10.1.0.0/24";

    /// Returns a table with one peer for each element, which gives whether the peer is internal and the attributes of its path.
    fn table(paths: Vec<(bool, Attributes)>) -> Table {
        let mut table = Table::default();
        for (number, (is_internal, attributes)) in (1_u16..).zip(paths) {
            let router_id = Ipv4Addr::from(u32::from(number));
            let (asn, address) = (number.into(), router_id.into());
            let facts = PeerFacts { is_internal, asn, role: None, router_id, address };
            table.set_peer(PeerId(number), facts);
            table.announce(PeerId(number), route(0), Arc::new(attributes));
        }
        table
    }

    fn route(path_id: u32) -> Nlri {
        Nlri { prefix: PREFIX.parse().unwrap(), path_id }
    }

    fn by(path: &[u32]) -> Attributes {
        let as_path = vec![Segment::Sequence(path.to_vec())];
        Attributes { as_path, ..Attributes::own("192.0.2.1".parse().unwrap()) }
    }

    fn chosen(paths: Vec<(bool, Attributes)>) -> (u16, Vec<u16>) {
        let table = table(paths);
        let best = table.best(&PREFIX.parse().unwrap()).unwrap();
        (best.best.peer.0, best.equal.iter().map(|path| path.peer.0).collect())
    }

    #[test]
    fn selection_steps_apply_in_order() {
        let preferred = Attributes { local_pref: Some(200), ..by(&[1, 2, 3]) };
        assert_eq!(chosen(vec![(false, by(&[1])), (false, preferred)]), (2, vec![2]));
        assert_eq!(chosen(vec![(false, by(&[1, 2])), (true, by(&[3]))]), (2, vec![2]));
        let incomplete = Attributes { origin: Origin::Incomplete, ..by(&[1]) };
        assert_eq!(chosen(vec![(false, incomplete), (false, by(&[2]))]), (2, vec![2]));
        assert_eq!(chosen(vec![(true, by(&[1])), (false, by(&[2]))]), (2, vec![2]));
        assert_eq!(chosen(vec![(false, by(&[1])), (false, by(&[2]))]), (1, vec![1, 2]));
    }

    /// RFC 4271, section 9.1.2.2: the first path eliminates the second by its lower MED. The third comes from another AS, so
    /// its MED is not compared.
    #[test]
    fn the_choice_does_not_depend_on_the_order_of_arrival() {
        let with = |med, path: &[u32]| Attributes { med: Some(med), ..by(path) };
        let paths = [(true, with(10, &[1])), (false, with(20, &[1])), (false, with(30, &[2]))];
        let of = |order: [usize; 3]| {
            let table = table(order.map(|index| paths[index].clone()).to_vec());
            let best = table.best(&PREFIX.parse().unwrap()).unwrap();
            (*best.best.attributes).clone()
        };
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            assert_eq!(of(order), paths[2].1);
        }
    }

    /// In each case, exactly one selection step decides between the two paths.
    #[test]
    fn a_path_that_is_not_used_names_the_step_that_decided() {
        let rejections = |paths| -> Vec<(u16, Option<Rejection>)> {
            let table = table(paths);
            let judged = table.judge(&PREFIX.parse().unwrap());
            judged.into_iter().map(|(path, rejection)| (path.peer.0, rejection)).collect()
        };
        let loser = |paths| match rejections(paths).as_slice() {
            [(2, None), (1, Some(rejection))] => *rejection,
            other => panic!("{other:?}"),
        };
        let preferred = Attributes { local_pref: Some(200), ..by(&[2, 3]) };
        assert_eq!(loser(vec![(false, by(&[1])), (false, preferred)]), Rejection::LocalPreference(100, 200));
        assert_eq!(loser(vec![(false, by(&[1, 3])), (true, by(&[2]))]), Rejection::PathLength(2, 1));
        let incomplete = Attributes { origin: Origin::Incomplete, ..by(&[1]) };
        let by_origin = Rejection::Origin(Origin::Incomplete, Origin::Igp);
        assert_eq!(loser(vec![(false, incomplete), (false, by(&[2]))]), by_origin);
        let distant = Attributes { med: Some(20), ..by(&[1]) };
        assert_eq!(loser(vec![(false, distant.clone()), (true, by(&[1]))]), Rejection::Med(20, 0));
        assert_eq!(loser(vec![(true, by(&[1])), (false, by(&[2]))]), Rejection::Internal);
        // Paths that differ only in tie-breakers are both used. MEDs from different ASes are not compared.
        assert_eq!(rejections(vec![(false, distant), (false, by(&[2]))]), [(1, None), (2, None)]);
    }

    /// Paths compete regardless of their order of arrival, and of whether they come from the same peer.
    #[test]
    fn all_paths_of_a_peer_take_part_in_the_choice() {
        let (peer, other) = (PeerId(1), PeerId(2));
        let mut table = table(vec![(false, by(&[1, 2])), (false, by(&[2]))]);
        for path_id in [9, 7] {
            table.announce(peer, route(path_id), Arc::new(by(&[1])));
        }
        let used = |table: &Table| {
            let best = table.best(&PREFIX.parse().unwrap()).unwrap();
            let mut all: Vec<_> = best.equal.iter().map(|path| (path.peer, path.id)).collect();
            all.sort_unstable();
            ((best.best.peer, best.best.id), all)
        };
        assert_eq!(used(&table), ((peer, 7), vec![(peer, 7), (peer, 9), (other, 0)]));
        assert_eq!(table.count(peer), 1, "all paths lead to the same prefix");
        table.withdraw(peer, route(7));
        assert_eq!(used(&table), ((peer, 9), vec![(peer, 9), (other, 0)]));
        table.withdraw(peer, route(9));
        assert_eq!(used(&table), ((other, 0), vec![(other, 0)]));
        table.withdraw(peer, route(0));
        assert_eq!((table.count(peer), table.count(other)), (0, 1));
    }

    #[test]
    fn the_number_of_paths_has_a_limit() {
        let mut table = table(vec![(false, by(&[1]))]);
        (1..16).for_each(|path_id| table.announce(PeerId(1), route(path_id), Arc::new(by(&[1]))));
        assert!(!table.exceeds(PeerId(1), 1));
        table.announce(PeerId(1), route(16), Arc::new(by(&[1])));
        assert!(table.exceeds(PeerId(1), 1) && !table.exceeds(PeerId(1), 2));
    }

    #[test]
    fn a_path_is_small() {
        assert_eq!(size_of::<Path>(), 24);
    }

    #[test]
    fn stale_paths_stay_until_they_are_swept() {
        let mut table = table(vec![(false, by(&[1]))]);
        let prefix = PREFIX.parse().unwrap();
        table.mark_stale(PeerId(1));
        assert!(table.best(&prefix).is_some());
        table.sweep(PeerId(1), Family::Ipv6);
        assert_eq!(table.count(PeerId(1)), 1);
        table.sweep(PeerId(1), Family::Ipv4);
        assert_eq!((table.count(PeerId(1)), table.best(&prefix)), (0, None));
    }
}
