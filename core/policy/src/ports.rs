//! Resolves the ports in rules, including named ports, to ranges of port numbers.

use std::collections::BTreeSet;

use crate::form::{NamedPort, PortSet, Ports};
use crate::ranges::{merge_ranges, without};

/// The protocols that have ports, and therefore named ports: TCP, UDP and SCTP (IANA, Protocol Numbers).
pub(crate) const WITH_PORTS: [u8; 3] = [6, 17, 132];
/// ICMP and ICMPv6 (IANA, Protocol Numbers).
pub(crate) const ICMP: [u8; 2] = [1, 58];
/// The echo request types of ICMP and ICMPv6 (RFC 792, RFC 4443).
pub(crate) const ECHO: [u8; 2] = [8, 128];
const ALL_PORTS: (u16, u16) = (0, u16::MAX);

/// Resolves the named ports of peers.
pub(crate) trait PortNames {
    /// Returns every port number that at least one endpoint declares under this name and protocol.
    fn ports_named(&self, name: &str, protocol: u8) -> Vec<u16>;
}

/// A range of peer ports. It matches only peers that declare the named port `name`, if set, and none of `not_names`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerPorts {
    pub(crate) range: (u16, u16),
    pub(crate) name: Option<NamedPort>,
    pub(crate) not_names: BTreeSet<NamedPort>,
}

impl PortSet {
    /// Returns true if the port matches by number, or by one of `names`, the names that its endpoint declares for it.
    pub(crate) fn has(&self, port: u16, names: &[&str]) -> bool {
        let is = |ports: &Ports| match ports {
            Ports::Range(first, last) => (*first..=*last).contains(&port),
            Ports::Named(name) => names.contains(&name.as_str()),
        };
        self.any_of.as_ref().is_none_or(|ports| ports.iter().any(is)) && !self.none_of.iter().any(is)
    }
}

/// Returns the names that `ports` declares for this protocol and port number.
pub(crate) fn names_for<'a>(
    ports: impl IntoIterator<Item = &'a NamedPort>,
    protocol: u8,
    port: u16,
) -> Vec<&'a str> {
    let of_port = ports.into_iter().filter(|own| own.protocol == protocol && own.port == port);
    of_port.map(|own| own.name.as_str()).collect()
}

/// Resolves a port set to sorted ranges, using the selected endpoint's own named ports.
pub(crate) fn resolve_own_ports(set: &PortSet, protocol: u8, own: &[NamedPort]) -> Vec<(u16, u16)> {
    let ranges = |ports: &[Ports]| {
        let mut all = Vec::new();
        for ports in ports {
            match ports {
                Ports::Range(first, last) => all.push((*first, *last)),
                Ports::Named(name) => {
                    let mine = own.iter().filter(|own| own.name == *name && own.protocol == protocol);
                    all.extend(mine.map(|own| (own.port, own.port)));
                }
            }
        }
        merge_ranges(all)
    };
    let any = set.any_of.as_deref().map_or_else(|| vec![ALL_PORTS], ranges);
    without(&any, &ranges(&set.none_of))
}

/// Resolves a port set for the peer's end of a connection.
///
/// A name can mean a different number on each peer. Where a name affects the match, each of its numbers becomes a
/// separate single-port range with a condition on the peer's named ports.
pub(crate) fn resolve_peer_ports(set: &PortSet, protocol: u8, peer_names: &impl PortNames) -> Vec<PeerPorts> {
    let named = |ports: &[Ports]| {
        let mut all = BTreeSet::new();
        for ports in ports {
            if let Ports::Named(name) = ports {
                let numbers = peer_names.ports_named(name, protocol).into_iter();
                all.extend(numbers.map(|port| NamedPort { name: name.clone(), protocol, port }));
            }
        }
        all
    };
    let is_within = |ranges: &[(u16, u16)], port: u16| {
        ranges.iter().any(|(first, last)| (*first..=*last).contains(&port))
    };
    let excluded = ranges(&set.none_of);
    let numbers = without(&set.any_of.as_deref().map_or_else(|| vec![ALL_PORTS], ranges), &excluded);
    let unwanted = named(&set.none_of);
    let single_port = |port: u16, name: Option<NamedPort>| {
        let not_names = unwanted.iter().filter(|unwanted| unwanted.port == port).cloned().collect();
        PeerPorts { range: (port, port), name, not_names }
    };
    let split_out: BTreeSet<u16> = unwanted.iter().map(|unwanted| unwanted.port).collect();
    let removed = merge_ranges(split_out.iter().map(|port| (*port, *port)).collect());
    let plain = without(&numbers, &removed).into_iter();
    let plain = plain.map(|range| PeerPorts { range, name: None, not_names: BTreeSet::new() });
    let split_out =
        split_out.iter().filter(|port| is_within(&numbers, **port)).map(|port| single_port(*port, None));
    let by_name = named(set.any_of.as_deref().unwrap_or_default()).into_iter();
    let by_name = by_name.filter(|name| !is_within(&numbers, name.port) && !is_within(&excluded, name.port));
    plain.chain(split_out).chain(by_name.map(|name| single_port(name.port, Some(name)))).collect()
}

/// Returns the numeric port ranges, sorted and merged. Named ports are skipped.
fn ranges(ports: &[Ports]) -> Vec<(u16, u16)> {
    let numbers = ports.iter().filter_map(|ports| match ports {
        Ports::Range(first, last) => Some((*first, *last)),
        Ports::Named(_) => None,
    });
    merge_ranges(numbers.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    struct FakePeerNames;

    impl PortNames for FakePeerNames {
        fn ports_named(&self, name: &str, _: u8) -> Vec<u16> {
            if name == "web" { vec![80, 8080] } else { Vec::new() }
        }
    }

    fn set(any_of: Option<&[Ports]>, none_of: &[Ports]) -> PortSet {
        PortSet { any_of: any_of.map(<[Ports]>::to_vec), none_of: none_of.to_vec() }
    }

    fn web(port: u16) -> NamedPort {
        NamedPort { name: "web".into(), protocol: 6, port }
    }

    #[test]
    fn own_named_ports_resolve_to_numbers() {
        let own = [web(80), NamedPort { protocol: 17, ..web(81) }];
        let (named, range) = (Ports::Named("web".into()), Ports::Range(79, 82));
        assert_eq!(
            resolve_own_ports(&set(Some(&[named.clone(), Ports::Range(81, 82)]), &[]), 6, &own),
            [(80, 82)]
        );
        assert_eq!(
            resolve_own_ports(&set(Some(&[range]), std::slice::from_ref(&named)), 6, &own),
            [(79, 79), (81, 82)]
        );
        assert_eq!(resolve_own_ports(&set(None, &[named]), 132, &own), [ALL_PORTS]);
        assert!(resolve_own_ports(&set(Some(&[]), &[]), 6, &own).is_empty());
    }

    #[test]
    fn peer_named_ports_become_conditions() {
        let named = Ports::Named("web".into());
        let summarize = |set: &PortSet| -> Vec<(u16, u16, bool, usize)> {
            let summarize = |ports: PeerPorts| {
                (ports.range.0, ports.range.1, ports.name.is_some(), ports.not_names.len())
            };
            resolve_peer_ports(set, 6, &FakePeerNames).into_iter().map(summarize).collect()
        };
        let some = [named.clone(), Ports::Range(70, 80)];
        assert_eq!(summarize(&set(Some(&some), &[])), [(70, 80, false, 0), (8080, 8080, true, 0)]);
        assert_eq!(summarize(&set(Some(&some), &[Ports::Range(8000, 9000)])), [(70, 80, false, 0)]);
        let but = summarize(&set(Some(&[Ports::Range(79, 81)]), &[named]));
        assert_eq!(but, [(79, 79, false, 0), (81, 81, false, 0), (80, 80, false, 1)]);
    }
}
