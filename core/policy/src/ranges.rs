//! Set operations on inclusive ranges of ports and IP addresses: merging, subtracting, and splitting at range
//! boundaries.

use std::cmp::max;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use tartan_model::{Cidr, Family, NameMatch};

/// A value that can bound a range: a port or an IP address. The last IPv4 address has no successor, so ranges never
/// span address families.
pub(crate) trait Point: Copy + Ord {
    fn following(self) -> Option<Self>;
    fn preceding(self) -> Option<Self>;
}

impl Point for u16 {
    fn following(self) -> Option<u16> {
        self.checked_add(1)
    }

    fn preceding(self) -> Option<u16> {
        self.checked_sub(1)
    }
}

impl Point for IpAddr {
    fn following(self) -> Option<IpAddr> {
        match self {
            IpAddr::V4(address) => u32::from(address).checked_add(1).map(|next| Ipv4Addr::from(next).into()),
            IpAddr::V6(address) => u128::from(address).checked_add(1).map(|next| Ipv6Addr::from(next).into()),
        }
    }

    fn preceding(self) -> Option<IpAddr> {
        match self {
            IpAddr::V4(address) => u32::from(address).checked_sub(1).map(|last| Ipv4Addr::from(last).into()),
            IpAddr::V6(address) => u128::from(address).checked_sub(1).map(|last| Ipv6Addr::from(last).into()),
        }
    }
}

/// Sorts inclusive ranges and merges those that overlap or are adjacent.
pub(crate) fn merge_ranges<T: Point>(mut ranges: Vec<(T, T)>) -> Vec<(T, T)> {
    // The stable sort is quick where parts are in order already, as those of network sets are.
    ranges.sort();
    ranges.dedup_by(|(first, last), (_, end)| {
        let can_merge = *first <= *end || end.following() == Some(*first);
        if can_merge {
            *end = max(*end, *last);
        }
        can_merge
    });
    ranges
}

/// Returns `ranges` minus `removed`. Both lists must be sorted and merged.
pub(crate) fn without<T: Point>(ranges: &[(T, T)], removed: &[(T, T)]) -> Vec<(T, T)> {
    let mut left = Vec::new();
    let mut removed = removed.iter().copied().peekable();
    for (first, last) in ranges.iter().copied() {
        let mut from = Some(first);
        while let (Some(at), Some((begin, end))) = (from, removed.peek().copied()) {
            if begin > last {
                break;
            }
            if end < at {
                removed.next();
                continue;
            }
            if at < begin {
                left.extend(begin.preceding().map(|until| (at, until)));
            }
            // A removed range that extends past this range is not consumed, because it may also overlap the next one.
            from = end.following().filter(|_| end < last);
        }
        left.extend(from.map(|from| (from, last)));
    }
    left
}

/// Splits a space of ports or addresses wherever one of the tagged ranges begins or ends.
///
/// Calls `visit` for each piece from the lowest range start up to `end`, with the tags of the ranges that cover the
/// piece. Stops early if `visit` returns `None`. Ranges with the same tag must not overlap.
pub(crate) fn split_at_boundaries<T: Point, W: Copy + Ord>(
    ranges: impl IntoIterator<Item = (T, T, W)>,
    end: T,
    mut visit: impl FnMut(T, T, &BTreeSet<W>) -> Option<()>,
) -> Option<()> {
    let mut boundaries: BTreeMap<T, (Vec<W>, Vec<W>)> = BTreeMap::new();
    for (first, last, tag) in ranges {
        boundaries.entry(first).or_default().0.push(tag);
        if let Some(next) = last.following() {
            boundaries.entry(next).or_default().1.push(tag);
        }
    }
    let mut covering = BTreeSet::new();
    let mut boundaries = boundaries.into_iter().peekable();
    while let Some((first, (begin, ended))) = boundaries.next() {
        // Remove before adding, because one range may end right where another with the same tag begins.
        for tag in &ended {
            covering.remove(tag);
        }
        covering.extend(begin);
        let last = boundaries.peek().and_then(|(next, _)| next.preceding()).unwrap_or(end);
        visit(first, last, &covering)?;
    }
    Some(())
}

/// A set of IPv4 and IPv6 addresses, stored as sorted, inclusive ranges that neither overlap nor are adjacent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AddressRanges(Arc<[(IpAddr, IpAddr)]>);

impl AddressRanges {
    /// Returns the union of these CIDRs.
    pub(crate) fn of(nets: impl IntoIterator<Item = Cidr>) -> AddressRanges {
        let ranges = nets.into_iter().map(|net| (net.first(), net.last())).collect();
        AddressRanges(merge_ranges(ranges).into())
    }

    /// Returns the addresses to which a rule by name is restricted.
    pub(crate) fn of_name(names: &NameMatch) -> AddressRanges {
        AddressRanges(names.ranges.clone())
    }

    /// Returns all IPv4 and IPv6 addresses.
    pub(crate) fn everything() -> AddressRanges {
        AddressRanges::of(Family::ALL.map(Cidr::everything))
    }

    pub(crate) fn union<'a>(parts: impl IntoIterator<Item = &'a AddressRanges>) -> AddressRanges {
        let mut parts: Vec<&AddressRanges> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        match parts.pop() {
            None => AddressRanges::default(),
            // Share the ranges instead of copying them. This is the common case: most selectors match one network set.
            Some(only) if parts.is_empty() => only.clone(),
            Some(last) => {
                let all = parts.into_iter().chain([last]).flat_map(|part| part.iter()).collect();
                AddressRanges(merge_ranges(all).into())
            }
        }
    }

    /// Returns the addresses that are in `self` but not in `removed`.
    pub(crate) fn without(&self, removed: &AddressRanges) -> AddressRanges {
        if removed.is_empty() { self.clone() } else { AddressRanges(without(&self.0, &removed.0).into()) }
    }

    pub(crate) fn intersection(&self, other: &AddressRanges) -> AddressRanges {
        self.without(&self.without(other))
    }

    /// Returns the addresses that are in exactly one of the two sets.
    pub(crate) fn symmetric_difference(&self, other: &AddressRanges) -> AddressRanges {
        AddressRanges::union([&self.without(other), &other.without(self)])
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        let at = self.0.partition_point(|(_, last)| *last < address);
        self.0.get(at).is_some_and(|(first, _)| *first <= address)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (IpAddr, IpAddr)> + use<'_> {
        self.0.iter().copied()
    }

    /// Iterates over every individual address.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<'_> {
        let of = |(first, last): (IpAddr, IpAddr)| {
            successors(Some(first), move |at| at.following().filter(|next| *next <= last))
        };
        self.iter().flat_map(of)
    }

    /// Returns the shared list of ranges, which is the format used to fill kernel sets.
    pub(crate) fn shared(&self) -> &Arc<[(IpAddr, IpAddr)]> {
        &self.0
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
mod tests {
    use super::*;

    fn nets(nets: &[&str]) -> AddressRanges {
        AddressRanges::of(nets.iter().map(|net| net.parse().unwrap()))
    }

    #[test]
    fn overlapping_and_adjacent_ranges_merge() {
        assert_eq!(merge_ranges(vec![(5, 7), (1, 2), (3, 3), (6, 6), (9_u16, 9)]), [(1, 3), (5, 7), (9, 9)]);
        let halves = nets(&["128.0.0.0/1", "::/0", "0.0.0.0/1", "10.0.0.0/8"]);
        assert_eq!(halves, nets(&["0.0.0.0/0", "::/0"]));
        assert_eq!(halves.iter().count(), 2, "IPv4 and IPv6 ranges are never merged");
    }

    #[test]
    fn subtraction_keeps_exact_boundaries() {
        let left = |removed: &[(u16, u16)]| without(&[(10, 20), (30, u16::MAX)], removed);
        assert_eq!(left(&[]), [(10, 20), (30, u16::MAX)]);
        assert_eq!(left(&[(0, 9), (21, 29)]), [(10, 20), (30, u16::MAX)]);
        assert_eq!(left(&[(0, 10), (12, 12), (20, 30)]), [(11, 11), (13, 19), (31, u16::MAX)]);
        assert_eq!(left(&[(15, 40), (50, u16::MAX)]), [(10, 14), (41, 49)]);
        assert!(left(&[(0, u16::MAX)]).is_empty());
    }

    #[test]
    fn set_operations_work_for_both_families() {
        let large = nets(&["10.0.0.0/24", "fd00::/64"]);
        let small = nets(&["10.0.0.64/26", "fd00::/65", "11.0.0.0/8"]);
        assert_eq!(large.intersection(&small), nets(&["10.0.0.64/26", "fd00::/65"]));
        let apart = ["10.0.0.0/26", "10.0.0.128/25", "fd00::8000:0:0:0/65", "11.0.0.0/8"];
        assert_eq!(large.symmetric_difference(&small), nets(&apart));
        assert_eq!(nets(&["fd00::/64"]).without(&nets(&["0.0.0.0/0"])), nets(&["fd00::/64"]));
        let found = ["10.0.0.63", "10.0.0.64", "11.255.255.255", "::", "fd00::1"]
            .map(|address| small.contains(address.parse().unwrap()));
        assert_eq!(found, [false, true, true, false, true]);
        assert_eq!(nets(&["10.0.0.254/31", "255.255.255.255/32"]).addresses().count(), 3);
    }

    #[test]
    fn ranges_are_split_at_every_boundary() {
        let mut pieces = Vec::new();
        let ranges = [(10, 20, 0), (15, u16::MAX, 1), (21, 21, 0)];
        let whole = split_at_boundaries(ranges, u16::MAX, |first, last, tag| {
            pieces.push((first, last, tag.iter().copied().collect::<Vec<_>>()));
            (first < 22).then_some(())
        });
        let both = vec![0, 1];
        let expected = [(10, 14, vec![0]), (15, 20, both.clone()), (21, 21, both), (22, u16::MAX, vec![1])];
        assert_eq!(pieces, expected);
        assert_eq!(whole, None);
    }
}
