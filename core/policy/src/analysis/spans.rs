//! Maps from port ranges to values, stored as lists of spans sorted by protocol and port.

use std::collections::BTreeSet;

use crate::ports::WITH_PORTS;

/// An inclusive port range of one protocol, and the value that applies to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Span<T> {
    pub(super) protocol: u8,
    pub(super) first: u16,
    pub(super) last: u16,
    pub(super) value: T,
}

/// Returns the lowest valid port of a protocol: 1 for TCP, UDP and SCTP, otherwise 0.
pub(super) fn first_port(protocol: u8) -> u16 {
    u16::from(WITH_PORTS.contains(&protocol))
}

/// Appends the next span, or extends the last one if protocol and value are equal.
pub(super) fn push<T: PartialEq>(all: &mut Vec<Span<T>>, span: Span<T>) {
    match all.last_mut() {
        Some(before) if before.protocol == span.protocol && before.value == span.value => {
            before.last = span.last;
        }
        _ => all.push(span),
    }
}

/// Combines two span lists port by port with `join`. Both must be sorted and cover every port of the same protocols.
pub(super) fn overlay<A: Copy, B: Copy, C: PartialEq>(
    one: &[Span<A>],
    other: &[Span<B>],
    join: impl Fn(A, B) -> C,
) -> Vec<Span<C>> {
    let mut all = Vec::new();
    let (mut left, mut right) = (one.iter().peekable(), other.iter().peekable());
    while let (Some(&a), Some(&b)) = (left.peek(), right.peek()) {
        let (first, last) = (a.first.max(b.first), a.last.min(b.last));
        push(&mut all, Span { protocol: a.protocol, first, last, value: join(a.value, b.value) });
        if a.last == last {
            left.next();
        }
        if b.last == last {
            right.next();
        }
    }
    all
}

/// Returns spans that cover every port of `protocols`. A span's value is true if it lies in one of the given (protocol,
/// first port, last port) ranges.
pub(super) fn marked(protocols: &BTreeSet<u8>, some: &[(u8, u16, u16)]) -> Vec<Span<bool>> {
    let mut all = Vec::new();
    for &protocol in protocols {
        let ranges = some.iter().filter(|(of, ..)| *of == protocol);
        let ranges: BTreeSet<(u16, u16)> = ranges.map(|(_, first, last)| (*first, *last)).collect();
        let mut next = Some(first_port(protocol));
        for (first, last) in ranges {
            let Some(begin) = next.filter(|begin| *begin <= last) else { continue };
            if begin < first {
                push(&mut all, Span { protocol, first: begin, last: first - 1, value: false });
            }
            push(&mut all, Span { protocol, first: first.max(begin), last, value: true });
            next = last.checked_add(1);
        }
        if let Some(first) = next {
            push(&mut all, Span { protocol, first, last: u16::MAX, value: false });
        }
    }
    all
}

/// Appends a port range, or extends the last one if the two are adjacent.
pub(super) fn add_range(ports: &mut Vec<(u16, u16)>, (first, last): (u16, u16)) {
    match ports.last_mut().filter(|(_, end)| end.checked_add(1) == Some(first)) {
        Some((_, end)) => *end = last,
        None => ports.push((first, last)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: u16 = u16::MAX;

    fn spans_of(spans: &[(u8, u16, u16, bool)]) -> Vec<Span<bool>> {
        spans.iter().map(|&(protocol, first, last, value)| Span { protocol, first, last, value }).collect()
    }

    #[test]
    fn marked_flags_the_given_port_ranges() {
        let some = [(6, 22, 22), (6, 20, 22), (6, 23, 30), (17, 0, END), (58, 7, 8)];
        let expected = [
            (1, 0, END, false),
            (6, 1, 19, false),
            (6, 20, 30, true),
            (6, 31, END, false),
            (17, 1, END, true),
        ];
        assert_eq!(marked(&BTreeSet::from([1, 6, 17]), &some), spans_of(&expected));
    }

    #[test]
    fn overlay_splits_at_the_boundaries_of_both_lists() {
        let one = spans_of(&[(6, 1, 79, true), (6, 80, END, false), (17, 1, END, true)]);
        let other = spans_of(&[(6, 1, 99, true), (6, 100, END, false), (17, 1, END, true)]);
        let both = overlay(&one, &other, |a, b| a && b);
        assert_eq!(both, spans_of(&[(6, 1, 79, true), (6, 80, END, false), (17, 1, END, true)]));
        let different = overlay(&one, &other, |a, b| a != b);
        let expected = [(6, 1, 79, false), (6, 80, 99, true), (6, 100, END, false), (17, 1, END, false)];
        assert_eq!(different, spans_of(&expected));
    }
}
