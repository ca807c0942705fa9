//! Converts policy rows to set elements of the policy table, and decodes elements and object names back into rows and
//! IDs.

use std::net::IpAddr;

use tartan_dataplane::nftables::Verdict;
use tartan_dataplane::policy::rules::hosts::{EvaluationPoint, failsafe_set};
use tartan_dataplane::policy::rules::peers::{
    PortMap, address_set_name, identity_chain, identity_prefix, members_set, peer_set_chain, ranges_map,
};
use tartan_dataplane::policy::rules::strays::STATIONS;
use tartan_dataplane::policy::rules::{
    EPOCH_SET, HAIRPIN, ISOLATED, LOCAL_PODS, TO_NODE_PODS, identity_map, verdict_of,
};
use tartan_dataplane::policy::{
    AddressBinding, AddressSet, AddressSetId, Direction, Epoch, FailsafeRule, HostBinding, Identity,
    IdentityId, LocalPodAddress, PeerSet, PeerSetEntry, PeerSetId, PortClass, Stage, StageVerdict,
};
use tartan_model::{Cidr, Family, IfName, Mac};

use super::super::elements::RawElement as Element;
use crate::wire::{self, address, octets};

/// Returns the element of the epoch set. Its comment has the epoch's number, of which the labels hold only a part.
pub(super) fn epoch_element(epoch: Epoch) -> Element {
    let element = Element::new(EPOCH_SET.name.clone(), epoch.labels().to_ne_bytes().into(), None);
    Element { comment: format!("epoch {}", epoch.number()), ..element }
}

pub(super) fn binding(row: &AddressBinding) -> Element {
    let verdict = Verdict::Jump(identity_chain(Stage::Local, row.direction, row.identity).into());
    let set = identity_map(row.direction, Family::of(row.address)).name.clone();
    Element { comment: row.about.clone(), ..Element::new(set, octets(row.address), Some(verdict)) }
}

pub(super) fn local_pod(row: &LocalPodAddress) -> Vec<Element> {
    let (family, key) = (Family::of(row.address), octets(row.address));
    let mut all = vec![Element::new(LOCAL_PODS[family].name.clone(), key.clone(), None)];
    if row.filters_egress_to_node {
        all.push(Element::new(TO_NODE_PODS[family].name.clone(), key.clone(), None));
    }
    if row.is_isolated {
        let twice = [&key[..], &key[..]].concat();
        all.push(Element::new(ISOLATED[family].name.clone(), key, None));
        all.push(Element::new(HAIRPIN[family].name.clone(), twice, None));
    }
    all
}

pub(super) fn station(mac: Mac) -> Element {
    Element::new(STATIONS.name.clone(), mac.bytes().into(), None)
}

pub(super) fn member(row: &PeerSetEntry) -> Element {
    Element::new(members_set(row.set, row.verdict, Family::of(row.address)), octets(row.address), None)
}

/// Encodes a range as two elements: its first address, and the address after its last. The second element is omitted if
/// the range extends to the highest address.
fn range(set: String, first: IpAddr, last: IpAddr, verdict: Option<Verdict>) -> Vec<Element> {
    let start = Element::new(set.clone(), octets(first), verdict);
    let end = after(last).map(|end| Element::new(set, octets(end), None));
    [start].into_iter().chain(end.map(|end| Element { is_interval_end: true, ..end })).collect()
}

pub(super) fn ranges(row: &PeerSet) -> Vec<Element> {
    let of = |(first, last, judgement): &(IpAddr, IpAddr, StageVerdict)| {
        let verdict = verdict_of(*judgement, row.direction);
        range(ranges_map(row.id, Family::of(*first)), *first, *last, Some(verdict))
    };
    row.ranges.iter().flat_map(of).collect()
}

/// Returns the elements for the ranges that are in `row` but not in `other`.
pub(super) fn addresses(row: &AddressSet, other: Option<&AddressSet>) -> Vec<Element> {
    // The ranges of an address set are sorted.
    let is_there =
        |range: &&(IpAddr, IpAddr)| other.is_some_and(|other| other.ranges.binary_search(range).is_ok());
    let of = |(first, last): &(IpAddr, IpAddr)| {
        range(address_set_name(row.id, Family::of(*first)), *first, *last, None)
    };
    row.ranges.iter().filter(|range| !is_there(range)).flat_map(of).collect()
}

pub(super) fn ports(row: &Identity) -> Vec<Element> {
    let maps = PortMap::of(row);
    let class = |class: &PortClass| {
        let map = PortMap::for_class(&maps, class);
        let verdict = Verdict::Goto(peer_set_chain(class.peers, 0).into());
        let key = |port, client| {
            let client = if map == PortMap::Both { port_bytes(client).to_vec() } else { Vec::new() };
            [&[class.protocol, 0, 0, 0][..], &port_bytes(port), &client].concat()
        };
        let end = Some(key(class.last, class.clients.1));
        Element { end, ..Element::new(map.name(row.id), key(class.first, class.clients.0), Some(verdict)) }
    };
    row.ports.iter().map(class).collect()
}

/// Encodes a port as a field of a concatenated key, padded to a 4-byte register.
pub(super) fn port_bytes(port: u16) -> [u8; 4] {
    let [high, low] = port.to_be_bytes();
    [high, low, 0, 0]
}

/// Returns the elements for a host endpoint: the address ranges that map to identities, and the entry that maps its
/// link to its chain. The default host endpoint names no link, so it has no such entry.
pub(super) fn host_endpoint(row: &HostBinding) -> Vec<Element> {
    let HostBinding { stage, direction, .. } = *row;
    let (point, link) = (EvaluationPoint { stage, direction }, row.interface.as_ref());
    let to_link = link.map(|name| {
        let mut key = name.as_str().as_bytes().to_vec();
        key.resize(IfName::MAX + 1, 0);
        Element::new(point.links().name, key, Some(Verdict::Goto(point.chain_of(link).into())))
    });
    own_addresses(row).into_iter().chain(to_link).collect()
}

/// Returns the elements that select a host endpoint's policies by the node's address.
pub(super) fn own_addresses(row: &HostBinding) -> Vec<Element> {
    let HostBinding { stage, direction, .. } = *row;
    let (point, link) = (EvaluationPoint { stage, direction }, row.interface.as_ref());
    let own = row.own.iter().flat_map(|(first, last, identity)| {
        let verdict = Verdict::Goto(identity_chain(stage, direction, *identity).into());
        range(point.address_map(link, Family::of(*first)), *first, *last, Some(verdict))
    });
    own.collect()
}

pub(super) fn failsafe(row: &FailsafeRule) -> Element {
    let (first, last) = row.port.map_or((0, u16::MAX), |port| (port, port));
    let key = |address, port| [&octets(address)[..], &[row.protocol, 0, 0, 0], &port_bytes(port)].concat();
    let set = failsafe_set(row.direction, row.peers.family());
    let end = Some(key(row.peers.last(), last));
    Element { end, ..Element::new(set.name.clone(), key(row.peers.first(), first), None) }
}

/// Decodes the element of the epoch set.
pub(super) fn read_epoch(element: &Element) -> Option<Epoch> {
    let number: u64 = element.comment.strip_prefix("epoch ")?.parse().ok()?;
    let epoch = Epoch::of(number.checked_sub(1)?);
    (epoch_element(epoch) == *element).then_some(epoch)
}

/// Decodes an element of the map from pod addresses to identities.
pub(super) fn read_binding(direction: Direction, element: &Element) -> Option<AddressBinding> {
    let Some(Verdict::Jump(chain)) = &element.verdict else { return None };
    let (stage, found, identity) = identity_of(chain)?;
    let (address, about) = (address(&element.key)?, element.comment.clone());
    ((stage, found) == (Stage::Local, direction)).then_some(AddressBinding {
        direction,
        address,
        identity,
        about,
    })
}

/// Decodes an element of a set of local pod addresses.
pub(super) fn read_local_pod(element: &Element) -> Option<IpAddr> {
    if element.verdict.is_some() { None } else { address(&element.key) }
}

/// Decodes an element of the hairpin set, whose key is the same address twice.
pub(super) fn read_hairpin(element: &Element) -> Option<IpAddr> {
    let (one, other) = element.key.split_at(element.key.len() / 2);
    if element.verdict.is_some() || one != other { None } else { address(one) }
}

/// Decodes an element of the set of bridged pods' MAC addresses.
pub(super) fn read_station(element: &Element) -> Option<Mac> {
    element.key.as_slice().try_into().ok().map(Mac::from_bytes)
}

/// Decodes a member of a peer set.
pub(super) fn read_member(
    peer_set: PeerSetId,
    judgement: StageVerdict,
    element: &Element,
) -> Option<PeerSetEntry> {
    let address = address(&element.key).filter(|_| element.verdict.is_none())?;
    Some(PeerSetEntry { set: peer_set, address, verdict: judgement })
}

/// Converts all elements of an interval set or map into sorted ranges of first and last address. `read` decodes the
/// verdict of each range.
pub(super) fn read_ranges<T>(
    mut elements: Vec<Element>,
    read: impl Fn(Option<&Verdict>) -> Option<T>,
) -> Option<Vec<(IpAddr, IpAddr, T)>> {
    // Adjacent ranges share a key. Sort the end of one range before the start of the next.
    elements.sort_by(|a, b| (&a.key, !a.is_interval_end).cmp(&(&b.key, !b.is_interval_end)));
    let mut all = Vec::new();
    let mut elements = elements.iter();
    while let Some(start) = elements.next() {
        let verdict = read(start.verdict.as_ref()).filter(|_| !start.is_interval_end)?;
        let first = address(&start.key)?;
        let last = match elements.next() {
            Some(end) if end.is_interval_end => before(address(&end.key)?)?,
            Some(_) => return None,
            None => Cidr::everything(Family::of(first)).last(),
        };
        all.push((first, last, verdict));
    }
    Some(all)
}

/// Decodes an element of an identity's port map.
pub(super) fn read_ports(map: PortMap, element: &Element) -> Option<PortClass> {
    let Some(Verdict::Goto(chain)) = &element.verdict else { return None };
    let (protocol, first, from) = read_port_key(map, &element.key)?;
    let (same, last, to) = read_port_key(map, element.end.as_ref()?)?;
    let clients = from.zip(to).unwrap_or(PortClass::ALL);
    (protocol == same).then_some(PortClass { protocol, first, last, clients, peers: peer_set_of(chain)? })
}

fn read_port_key(map: PortMap, key: &[u8]) -> Option<(u8, u16, Option<u16>)> {
    match (map, key) {
        (PortMap::Both, [protocol, 0, 0, 0, high, low, 0, 0, client @ ..]) => {
            let [client_high, client_low, 0, 0] = client else { return None };
            let client = u16::from_be_bytes([*client_high, *client_low]);
            Some((*protocol, u16::from_be_bytes([*high, *low]), Some(client)))
        }
        (_, [protocol, 0, 0, 0, high, low, 0, 0]) => {
            Some((*protocol, u16::from_be_bytes([*high, *low]), None))
        }
        _ => None,
    }
}

/// Decodes an element of the map from link names to host endpoint chains. Returns `None` if the element points to the
/// wrong chain.
pub(super) fn read_link(point: EvaluationPoint, element: &Element) -> Option<IfName> {
    let name: IfName = wire::text(&element.key)?.parse().ok()?;
    (element.verdict == Some(Verdict::Goto(point.chain_of(Some(&name)).into()))).then_some(name)
}

/// Decodes an element of a set of failsafe rules.
pub(super) fn read_failsafe(direction: Direction, element: &Element) -> Option<FailsafeRule> {
    let read = |key: &[u8]| {
        let (of, ports) = key.split_last_chunk::<8>()?;
        let [protocol, 0, 0, 0, high, low, 0, 0] = *ports else { return None };
        Some((address(of)?, protocol, u16::from_be_bytes([high, low])))
    };
    let (first, protocol, from) = read(&element.key)?;
    let (last, same, to) = read(element.end.as_ref()?)?;
    let port = match (from, to) {
        (0, u16::MAX) => None,
        (one, other) if one == other => Some(one),
        _ => return None,
    };
    let peers = Cidr::between(first, last)?;
    (protocol == same && element.verdict.is_none()).then_some(FailsafeRule {
        direction,
        peers,
        protocol,
        port,
    })
}

/// Converts an nftables verdict back to a policy verdict. The inverse of [`verdict_of`].
pub(super) fn stage_verdict(verdict: &Verdict, direction: Direction) -> Option<StageVerdict> {
    let all = [StageVerdict::Allow, StageVerdict::Undecided, StageVerdict::Deny];
    all.into_iter().find(|judgement| verdict_of(*judgement, direction) == *verdict)
}

/// Parses the peer set ID from the name of a peer set's first chain.
pub(super) fn peer_set_of(chain: &str) -> Option<PeerSetId> {
    number(chain.strip_prefix("r_")?).map(PeerSetId)
}

/// Parses the stage, direction and identity ID from the name of an identity's chain.
pub(super) fn identity_of(chain: &str) -> Option<(Stage, Direction, IdentityId)> {
    let points = Stage::ALL.into_iter().flat_map(|stage| Direction::ALL.map(|direction| (stage, direction)));
    points.into_iter().find_map(|(stage, direction)| {
        let id = number(chain.strip_prefix(identity_prefix(stage, direction))?)?;
        Some((stage, direction, IdentityId(id)))
    })
}

/// Parses the address set ID from the name of its IPv4 set. Returns `None` for the IPv6 set.
pub(super) fn addresses_of(set: &str) -> Option<AddressSetId> {
    number(set.strip_prefix("a4_")?).map(AddressSetId)
}

/// Parses an ID in exactly the format that Tartan writes: 16 lowercase hexadecimal digits.
fn number(hex: &str) -> Option<u64> {
    let is_ours = hex.len() == 16 && hex.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    is_ours.then(|| u64::from_str_radix(hex, 16).ok()).flatten()
}

fn after(address: IpAddr) -> Option<IpAddr> {
    match address {
        IpAddr::V4(v4) => u32::from(v4).checked_add(1).map(|next| IpAddr::V4(next.into())),
        IpAddr::V6(v6) => u128::from(v6).checked_add(1).map(|next| IpAddr::V6(next.into())),
    }
}

fn before(address: IpAddr) -> Option<IpAddr> {
    match address {
        IpAddr::V4(v4) => u32::from(v4).checked_sub(1).map(|next| IpAddr::V4(next.into())),
        IpAddr::V6(v6) => u128::from(v6).checked_sub(1).map(|next| IpAddr::V6(next.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ranges: &[(&str, &str)]) -> AddressSet {
        let ranges = ranges.iter().map(|(first, last)| (first.parse().unwrap(), last.parse().unwrap()));
        AddressSet { id: AddressSetId(1), ranges: ranges.collect() }
    }

    #[test]
    fn adding_a_range_adds_two_elements() {
        let was = set(&[("10.0.0.0", "10.0.0.255"), ("fd00::", "fd00::1")]);
        let now = set(&[("10.0.0.0", "10.0.0.255"), ("10.9.0.0", "10.9.0.9"), ("fd00::", "fd00::1")]);
        assert_eq!((addresses(&was, Some(&now)).len(), addresses(&now, Some(&was)).len()), (0, 2));
        assert_eq!(addresses(&now, None).len(), 6);
        // A range that extends to the highest address has no end element.
        let all = set(&[("0.0.0.0", "255.255.255.255")]);
        assert_eq!(addresses(&all, Some(&now)).len(), 1);
    }

    #[test]
    fn port_classes_round_trip() {
        let class = |protocol, (first, last), clients| PortClass {
            protocol,
            first,
            last,
            clients,
            peers: PeerSetId(7),
        };
        let all = PortClass::ALL;
        for ports in [
            vec![class(6, (80, 90), all), class(1, all, all)],
            vec![class(6, (80, 90), (1024, 2048)), class(17, (53, 53), all)],
            vec![class(1, (0x0800, 0x08ff), all), class(6, (80, 80), all), class(58, all, all)],
        ] {
            let row = Identity {
                id: IdentityId(9),
                direction: Direction::Ingress,
                stage: Stage::Local,
                ports,
                otherwise: PeerSetId(7),
                about: String::new(),
                is_remote: false,
            };
            let maps = PortMap::of(&row);
            let map_of = |element: &Element| {
                maps.iter()
                    .copied()
                    .find(|map| map.name(row.id) == element.set)
                    .expect("the element is in one of the identity's maps")
            };
            let elements = super::ports(&row);
            let read: Option<Vec<PortClass>> =
                elements.iter().map(|element| read_ports(map_of(element), element)).collect();
            assert_eq!(read.as_ref(), Some(&row.ports));
        }
    }
}
