//! A set of kernel objects, indexed by key and sorted in creation order.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::{Bound, Deref};
use std::sync::Arc;

use tartan_model::{IfName, InterfaceAddress, Mac};

use crate::nftables::PODS;
use crate::policy::{PeerSetId, PolicyKey, PolicyRow};
use crate::{Address, Key, Link, Route, Row, SysctlKey, XfrmKey, XfrmRow};

/// A set of desired or observed kernel objects, indexed by key.
///
/// Thousands of peers need tens of thousands of objects, and almost every desired object is also observed. To save
/// memory, the two sets share one copy of such an object ([`Rows::share`]).
#[derive(Debug, Clone, Default)]
pub struct Rows {
    all: BTreeSet<Keyed>,
    /// The routes and bridge forwarding entries on each pod's link. Their keys do not start with the link, and deleting
    /// a pod must not scan the routes to all peers.
    by_pod_link: BTreeMap<IfName, BTreeSet<Keyed>>,
}

/// A reference-counted kernel object with its key. Comparisons use only the key, so that sets can look it up.
#[derive(Debug, Clone)]
pub struct Keyed(Arc<(Key, Row)>);

impl Keyed {
    pub fn new(row: Row) -> Keyed {
        Keyed(Arc::new((row.key(), row)))
    }

    pub fn key(&self) -> &Key {
        &self.0.0
    }

    fn entry(&self) -> (&Key, &Row) {
        (&self.0.0, &self.0.1)
    }
}

impl Deref for Keyed {
    type Target = Row;

    fn deref(&self) -> &Row {
        &self.0.1
    }
}

impl Borrow<Key> for Keyed {
    fn borrow(&self) -> &Key {
        self.key()
    }
}

impl PartialEq for Keyed {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Keyed {}

impl PartialOrd for Keyed {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Keyed {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key().cmp(other.key())
    }
}

impl Rows {
    /// Inserts a kernel object, and returns the one that it replaces.
    pub fn insert(&mut self, row: Row) -> Option<Keyed> {
        self.put(Keyed::new(row))
    }

    /// Inserts a kernel object that may be shared with other sets, and returns the one that it replaces.
    pub fn put(&mut self, row: Keyed) -> Option<Keyed> {
        let old = self.all.replace(row.clone());
        old.iter().for_each(|old| self.unindex(old));
        self.index(&row);
        old
    }

    pub fn remove(&mut self, key: &Key) -> Option<Keyed> {
        self.all.take(key).inspect(|old| self.unindex(old))
    }

    fn index(&mut self, row: &Keyed) {
        for link in indexed_links(row) {
            self.by_pod_link.entry(link.clone()).or_default().insert(row.clone());
        }
    }

    fn unindex(&mut self, row: &Keyed) {
        for link in indexed_links(row) {
            if self.by_pod_link.get_mut(link).is_some_and(|rows| rows.remove(row) && rows.is_empty()) {
                self.by_pod_link.remove(link);
            }
        }
    }

    pub fn get(&self, key: &Key) -> Option<&Row> {
        self.all.get(key).map(Deref::deref)
    }

    /// Returns the stored kernel object if both its key and its contents equal those of `row`.
    pub fn equal(&self, row: &Keyed) -> Option<&Keyed> {
        self.all.get(row.key()).filter(|here| ***here == **row)
    }

    /// Shares the memory of the kernel object at `key` with `others`, if both sets have an equal object there.
    pub fn share(&mut self, key: &Key, others: &Rows) {
        let Some((own, other)) = self.all.get(key).zip(others.all.get(key)) else { return };
        if !Arc::ptr_eq(&own.0, &other.0) && **own == **other {
            self.put(other.clone());
        }
    }

    pub fn link(&self, name: &IfName) -> Option<&Link> {
        match self.get(&Key::Link(name.clone())) {
            Some(Row::Link(link)) => Some(link),
            _ => None,
        }
    }

    /// Returns all kernel objects in key order, which is also the creation order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Row> {
        self.all.iter().map(Deref::deref)
    }

    /// Returns all keys in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &Key> {
        self.all.iter().map(Keyed::key)
    }

    /// Returns all kernel objects with their keys, in key order.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&Key, &Row)> {
        self.all.iter().map(Keyed::entry)
    }

    /// Returns the kernel objects with their keys, starting at the key `first`.
    fn entries_from(&self, first: Key) -> impl Iterator<Item = (&Key, &Row)> {
        self.all.range::<Key, _>(first..).map(Keyed::entry)
    }

    /// Returns the kernel objects that have no match in `others`, in key order. Makes one pass over each set.
    pub fn missing_from<'a>(&'a self, others: &'a Rows) -> impl Iterator<Item = &'a Row> {
        let mut others = others.entries().peekable();
        self.entries().filter_map(move |(key, row)| {
            while others.next_if(|(other, _)| *other < key).is_some() {}
            let is_there =
                others.next_if(|(other, _)| *other == key).is_some_and(|(_, found)| row.matches(found));
            (!is_there).then_some(row)
        })
    }

    /// Returns the keys of a link's sysctls, qdisc, addresses, forwarding entries and neighbors, without a full scan. A
    /// bridge's forwarding entries are listed for the bridge, not for the port.
    pub fn keys_on<'a>(&'a self, link: &'a IfName) -> impl Iterator<Item = &'a Key> {
        let unspecified = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        let starts = [
            Some(Key::Qdisc(link.clone())),
            InterfaceAddress::new(unspecified, 0).map(|least| Key::Address(link.clone(), least)),
            Some(Key::Fdb(link.clone(), Mac::from_bytes([0; 6]))),
            Some(Key::PortMac(link.clone(), Mac::from_bytes([0; 6]))),
            Some(Key::Flood(link.clone(), unspecified)),
            Some(Key::Neighbor(link.clone(), unspecified)),
        ];
        let settings = [
            SysctlKey::LinkForward,
            SysctlKey::DisableIpv6,
            SysctlKey::LinkRpFilter,
            SysctlKey::RouteLocalnet,
        ];
        let settings = settings
            .into_iter()
            .filter_map(|setting| self.all.get(&Key::Sysctl(setting(link.clone()))))
            .map(Keyed::key);
        let others = starts.into_iter().flatten().flat_map(move |start| {
            let table = std::mem::discriminant(&start);
            let rows = self.entries_from(start);
            rows.take_while(move |(key, row)| {
                std::mem::discriminant(*key) == table && row.links().next() == Some(link)
            })
        });
        settings.chain(others.map(|(key, _)| key))
    }

    /// Returns all addresses, without a full scan.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &Address> {
        let least = InterfaceAddress::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
        let rows = least.into_iter().flat_map(|least| self.entries_from(Key::Address(IfName::LEAST, least)));
        rows.map_while(|(_, row)| if let Row::Address(address) = row { Some(address) } else { None })
    }

    /// Returns the keys of the routes through `link`, and of the bridge forwarding entries that point to it. Scans all
    /// of both kinds, unless it is a pod's link.
    pub(crate) fn keys_through<'a>(&'a self, link: &'a IfName) -> Vec<&'a Key> {
        if is_pod_link(link) {
            return self.by_pod_link.get(link).into_iter().flatten().map(Keyed::key).collect();
        }
        let rows = self.entries_from(Key::PortMac(IfName::LEAST, Mac::from_bytes([0; 6])));
        rows.filter(|(_, row)| links_outside_key(row).any(|it| it == link)).map(|(key, _)| key).collect()
    }

    /// Returns the keys of all nftables set elements, without a full scan.
    pub(crate) fn element_keys(&self) -> impl Iterator<Item = &Key> {
        let rows = self.all.range::<Key, _>((Bound::Excluded(Key::Ruleset), Bound::Unbounded));
        rows.map(Keyed::key).take_while(|key| matches!(key, Key::Element(_)))
    }

    /// Returns the keys of all objects in the nftables policy table, in order.
    pub fn policy_keys(&self) -> impl Iterator<Item = &Key> {
        let rows = self.entries_from(Key::Policy(PolicyKey::Table));
        rows.map(|(key, _)| key).take_while(|key| matches!(key, Key::Policy(_)))
    }

    /// Returns the keys of the single addresses in a map from peers to policy verdicts.
    pub fn peer_set_entry_keys(&self, peer_set: PeerSetId) -> impl Iterator<Item = &Key> {
        let least = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        let rows = self.entries_from(Key::Policy(PolicyKey::PeerSetEntry(peer_set, least)));
        rows.map(|(key, _)| key).take_while(
            move |key| matches!(key, Key::Policy(PolicyKey::PeerSetEntry(of, _)) if *of == peer_set),
        )
    }

    /// Returns the object in the nftables policy table with this key.
    pub fn policy(&self, key: PolicyKey) -> Option<&PolicyRow> {
        match self.get(&Key::Policy(key)) {
            Some(Row::Policy(row)) => Some(row),
            _ => None,
        }
    }

    /// Returns all objects in the nftables policy table, in key order.
    pub fn policies(&self) -> impl Iterator<Item = &PolicyRow> {
        let rows = self.entries_from(Key::Policy(PolicyKey::Table));
        rows.map_while(|(_, row)| if let Row::Policy(row) = row { Some(row) } else { None })
    }

    /// Returns all IPsec states and policies, in key order.
    pub fn xfrm(&self) -> impl Iterator<Item = &XfrmRow> {
        let least = XfrmKey::State(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
        let rows = self.entries_from(Key::Xfrm(least));
        rows.map_while(|(_, row)| if let Row::Xfrm(row) = row { Some(row) } else { None })
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&Row) -> bool) {
        let removed: Vec<Keyed> = self.all.extract_if(.., |row| !keep(row)).collect();
        removed.iter().for_each(|row| self.unindex(row));
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }
}

/// Returns the links that a kernel object depends on, but that its key does not start with.
fn links_outside_key(row: &Row) -> impl Iterator<Item = &IfName> {
    let port = if let Row::PortMac(entry) = row { Some(&entry.port) } else { None };
    let route = if let Row::Route(route) = row { Some(route) } else { None };
    port.into_iter().chain(route.into_iter().flat_map(Route::links))
}

fn indexed_links(row: &Row) -> impl Iterator<Item = &IfName> {
    links_outside_key(row).filter(|link| is_pod_link(link))
}

fn is_pod_link(link: &IfName) -> bool {
    link.as_str().as_bytes().starts_with(PODS)
}

impl PartialEq for Rows {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for Rows {}

impl FromIterator<Row> for Rows {
    fn from_iter<I: IntoIterator<Item = Row>>(rows: I) -> Self {
        let all: BTreeSet<Keyed> = rows.into_iter().map(Keyed::new).collect();
        let mut rows = Rows::default();
        all.iter().for_each(|row| rows.index(row));
        Rows { all, ..rows }
    }
}

impl Extend<Row> for Rows {
    fn extend<I: IntoIterator<Item = Row>>(&mut self, rows: I) {
        for row in rows {
            self.insert(row);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
mod tests {
    use super::*;
    use crate::{Fdb, PortMac, Sysctl};

    fn fdb(dst: &str) -> Row {
        let link = "tartan.1".parse().unwrap();
        Row::Fdb(Fdb { link, mac: Mac::from_bytes([2, 0, 0, 0, 0, 1]), dst: dst.parse().unwrap() })
    }

    #[test]
    fn share_deduplicates_only_equal_rows() {
        let want = Rows::from_iter([fdb("192.0.2.1")]);
        let key = fdb("192.0.2.1").key();
        let is_shared = |have: &Rows| std::ptr::eq(want.get(&key).unwrap(), have.get(&key).unwrap());
        let mut have = Rows::from_iter([fdb("192.0.2.1")]);
        assert!(!is_shared(&have));
        have.share(&key, &want);
        assert!(is_shared(&have));
        let mut other = Rows::from_iter([fdb("192.0.2.2")]);
        other.share(&key, &want);
        assert_eq!(other.get(&key), Some(&fdb("192.0.2.2")));
        let mut none = Rows::default();
        none.share(&key, &want);
        assert!(none.is_empty());
    }

    #[test]
    fn entries_are_found_by_their_current_port() {
        let ports =
            ["tt0123456789ab", "ttba9876543210", "tartan.1"].map(|name| name.parse::<IfName>().unwrap());
        let at = |port: &IfName| {
            let (bridge, mac) = ("tartan0".parse().unwrap(), Mac::from_bytes([2, 0, 0, 0, 0, 1]));
            Row::PortMac(PortMac { bridge, port: port.clone(), mac })
        };
        let counts = |rows: &Rows| ports.each_ref().map(|port| rows.keys_through(port).len());
        let mut rows = Rows::from_iter([at(&ports[0])]);
        assert_eq!(counts(&rows), [1, 0, 0]);
        for (port, expected) in [(&ports[2], [0, 0, 1]), (&ports[1], [0, 1, 0])] {
            rows.insert(at(port));
            assert_eq!(counts(&rows), expected);
        }
        rows.retain(|_| false);
        assert!(rows.by_pod_link.is_empty());
    }

    #[test]
    fn insert_replaces_the_row_with_the_same_key() {
        let setting = |value| Row::Sysctl(Sysctl { key: SysctlKey::Ipv4Forward, value });
        let mut rows = Rows::from_iter([setting(0), setting(1)]);
        assert_eq!(rows.insert(setting(2)).as_deref(), Some(&setting(1)));
        rows.extend([setting(3)]);
        assert_eq!(rows.iter().collect::<Vec<_>>(), [&setting(3)]);
        assert_ne!(rows, Rows::from_iter([setting(4)]));
    }
}
