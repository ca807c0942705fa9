//! Elements of the table of policies: from rows, and back.

use std::net::IpAddr;

use tartan_dataplane::policy::{
    AddressSet, AddressSetId, Direction, Epoch, HostJudged, Identity, IdentityId, Judged, Judgement,
    MARK_SHIFT, Open, Own, PeerSet, PeerSetEntry, PeerSetId, PortClass, Stage,
};
use tartan_model::{Cidr, Family, IfName, Mac};

use super::super::uapi::*;
use super::hosts::{Place, open_set};
use super::peers::{
    PortMap, address_set_name, identity_chain, identity_prefix, members_set, ranges_map, remotes_chain,
};
use super::shape::{Leads, NOW, here_set, itself_set, judged_map, own_set, to_node_set};
use super::strays::STATIONS;
use crate::wire::{self, Attributes, address, octets};

/// An element of one of the sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Element {
    pub(super) set: String,
    pub(super) key: Vec<u8>,
    pub(super) end: Option<Vec<u8>>,
    pub(super) is_behind: bool,
    pub(super) leads: Option<Leads>,
    /// A word for people.
    pub(super) about: String,
}

impl Element {
    fn new(set: String, key: Vec<u8>, leads: Option<Leads>) -> Element {
        Element { set, key, end: None, is_behind: false, leads, about: String::new() }
    }

    /// All of it, or only what tells it from others.
    pub(super) fn encode(&self, whole: bool) -> Attributes {
        let value = |bytes: &[u8]| Attributes::default().bytes(NFTA_DATA_VALUE, bytes);
        let mut all = Attributes::default().nested(NFTA_SET_ELEM_KEY, value(&self.key));
        if self.is_behind {
            all = all.number(NFTA_SET_ELEM_FLAGS, NFT_SET_ELEM_INTERVAL_END);
        }
        if let Some(end) = &self.end {
            all = all.nested(NFTA_SET_ELEM_KEY_END, value(end));
        }
        if let Some(leads) = self.leads.as_ref().filter(|_| whole) {
            all = all.nested(NFTA_SET_ELEM_DATA, leads.encode());
        }
        if whole && !self.about.is_empty() {
            all = all.bytes(NFTA_SET_ELEM_USERDATA, &comment(&self.about));
        }
        all
    }

    /// None if there is anything about it that no element of ours has.
    pub(super) fn decode(set: &str, bytes: &[u8]) -> Option<Element> {
        let mut element = Element::new(set.into(), Vec::new(), None);
        for (kind, value) in wire::attributes(bytes) {
            match kind {
                NFTA_SET_ELEM_KEY => element.key = wire::find(value, NFTA_DATA_VALUE)?.to_vec(),
                NFTA_SET_ELEM_KEY_END => element.end = Some(wire::find(value, NFTA_DATA_VALUE)?.to_vec()),
                NFTA_SET_ELEM_DATA => element.leads = Some(leads(wire::find(value, NFTA_DATA_VERDICT)?)?),
                NFTA_SET_ELEM_FLAGS => match wire::short(value)? {
                    0 => {}
                    NFT_SET_ELEM_INTERVAL_END => element.is_behind = true,
                    _ => return None,
                },
                NFTA_SET_ELEM_USERDATA => element.about = uncomment(value)?,
                NFTA_SET_ELEM_PAD => {}
                _ => return None,
            }
        }
        (!element.key.is_empty()).then_some(element)
    }
}

/// What a verdict says; None if it is none of ours.
pub(super) fn leads(verdict: &[u8]) -> Option<Leads> {
    let chain = || Some(wire::text(wire::find(verdict, NFTA_VERDICT_CHAIN)?)?.to_owned());
    match wire::short(wire::find(verdict, NFTA_VERDICT_CODE)?)? as i32 {
        NF_ACCEPT => Some(Leads::Accept),
        NFT_RETURN => Some(Leads::Return),
        NFT_JUMP => chain().map(Leads::Jump),
        NFT_GOTO => chain().map(Leads::Goto),
        _ => None,
    }
}

/// A comment as `nft` writes it: type 0, length, a text with its end (NFTNL_UDATA_RULE_COMMENT,
/// NFTNL_UDATA_SET_ELEM_COMMENT).
pub(super) fn comment(about: &str) -> Vec<u8> {
    let mut text = about.as_bytes().to_vec();
    // No row has as many, and a length is one byte.
    text.truncate(250);
    text.push(0);
    let length = u8::try_from(text.len()).unwrap_or(u8::MAX);
    [&[NFTNL_UDATA_RULE_COMMENT, length][..], &text].concat()
}

/// The text of a comment; None if the bytes say more, or something else.
pub(super) fn uncomment(bytes: &[u8]) -> Option<String> {
    let [NFTNL_UDATA_RULE_COMMENT, length, text @ ..] = bytes else { return None };
    let text = text.strip_suffix(&[0])?;
    (text.len() + 1 == usize::from(*length)).then(|| String::from_utf8(text.to_vec()).ok()).flatten()
}

/// A mark is a number of the machine's own order.
pub(super) fn now(epoch: Epoch) -> Element {
    Element::new(NOW.into(), epoch.mark().to_ne_bytes().into(), None)
}

pub(super) fn judged(row: &Judged) -> Element {
    let leads = Leads::Jump(identity_chain(Stage::Local, row.direction, row.identity));
    let set = judged_map(row.direction, Family::of(row.address));
    Element { about: row.about.clone(), ..Element::new(set, octets(row.address), Some(leads)) }
}

pub(super) fn own(row: &Own) -> Vec<Element> {
    let (family, key) = (Family::of(row.address), octets(row.address));
    let mut all = vec![Element::new(here_set(family), key.clone(), None)];
    if row.is_judged_to_node {
        all.push(Element::new(to_node_set(family), key.clone(), None));
    }
    if row.is_isolated {
        let twice = [&key[..], &key[..]].concat();
        all.push(Element::new(own_set(family), key, None));
        all.push(Element::new(itself_set(family), twice, None));
    }
    all
}

pub(super) fn station(mac: Mac) -> Element {
    Element::new(STATIONS.into(), mac.bytes().into(), None)
}

pub(super) fn member(row: &PeerSetEntry) -> Element {
    Element::new(members_set(row.set, row.judgement, Family::of(row.address)), octets(row.address), None)
}

/// A range is a first address, and the first that is not in it any more, if there is one.
fn range(set: String, first: IpAddr, last: IpAddr, leads: Option<Leads>) -> Vec<Element> {
    let start = Element::new(set.clone(), octets(first), leads);
    let behind = after(last).map(|behind| Element::new(set, octets(behind), None));
    [start].into_iter().chain(behind.map(|behind| Element { is_behind: true, ..behind })).collect()
}

pub(super) fn ranges(row: &PeerSet) -> Vec<Element> {
    let of = |(first, last, judgement): &(IpAddr, IpAddr, Judgement)| {
        let leads = Leads::of(*judgement, row.direction);
        range(ranges_map(row.id, Family::of(*first)), *first, *last, Some(leads))
    };
    row.ranges.iter().flat_map(of).collect()
}

/// The elements of ranges that one set of addresses has, and another of its kind has not.
pub(super) fn addresses(row: &AddressSet, other: Option<&AddressSet>) -> Vec<Element> {
    // Both are in order.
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
        let map = PortMap::holding(&maps, class);
        let leads = Leads::Goto(remotes_chain(class.peers, 0));
        let key = |port, client| {
            let client = if map == PortMap::Both { port_bytes(client).to_vec() } else { Vec::new() };
            [&[class.protocol, 0, 0, 0][..], &port_bytes(port), &client].concat()
        };
        let end = Some(key(class.last, class.clients.1));
        Element { end, ..Element::new(map.name(row.id), key(class.first, class.clients.0), Some(leads)) }
    };
    row.ports.iter().map(class).collect()
}

/// Each part of a key fills whole registers.
fn port_bytes(port: u16) -> [u8; 4] {
    let [high, low] = port.to_be_bytes();
    [high, low, 0, 0]
}

/// The addresses at the end of a link, and what leads to it, unless it stands for all others.
pub(super) fn host_judged(row: &HostJudged) -> Vec<Element> {
    let HostJudged { stage, direction, .. } = *row;
    let (place, link) = (Place { stage, direction }, row.interface.as_ref());
    let to_link = link.map(|name| {
        let mut key = name.as_str().as_bytes().to_vec();
        key.resize(IfName::MAX + 1, 0);
        Element::new(place.links().name, key, Some(Leads::Goto(place.chain_of(link))))
    });
    let own = row.own.iter().flat_map(|(first, last, identity)| {
        let leads = Leads::Goto(identity_chain(stage, direction, *identity));
        range(place.own_map(link, Family::of(*first)), *first, *last, Some(leads))
    });
    own.chain(to_link).collect()
}

pub(super) fn open(row: &Open) -> Element {
    let (first, last) = row.port.map_or((0, u16::MAX), |port| (port, port));
    let key = |address, port| [&octets(address)[..], &[row.protocol, 0, 0, 0], &port_bytes(port)].concat();
    let set = open_set(row.direction, row.peers.family());
    let end = Some(key(row.peers.last(), last));
    Element { end, ..Element::new(set.name, key(row.peers.first(), first), None) }
}

/// The epoch of an element of the set of that of now.
pub(super) fn read_now(element: &Element) -> Option<Epoch> {
    let mark = u32::from_ne_bytes(element.key.as_slice().try_into().ok()?);
    let number = u64::from(mark >> MARK_SHIFT).checked_sub(1)?;
    Some(Epoch::of(number)).filter(|epoch| epoch.mark() == mark)
}

/// The row of an element of a map of addresses that are judged.
pub(super) fn read_judged(direction: Direction, element: &Element) -> Option<Judged> {
    let Some(Leads::Jump(chain)) = &element.leads else { return None };
    let (stage, found, identity) = identity_of(chain)?;
    let (address, about) = (address(&element.key)?, element.about.clone());
    ((stage, found) == (Stage::Local, direction)).then_some(Judged { direction, address, identity, about })
}

/// The address of an element of a set of own ones.
pub(super) fn read_own(element: &Element) -> Option<IpAddr> {
    if element.leads.is_some() { None } else { address(&element.key) }
}

/// The address of an element of a set of own ones, twice.
pub(super) fn read_itself(element: &Element) -> Option<IpAddr> {
    let (one, other) = element.key.split_at(element.key.len() / 2);
    if element.leads.is_some() || one != other { None } else { address(one) }
}

/// The MAC address of an element of the set of stations.
pub(super) fn read_station(element: &Element) -> Option<Mac> {
    element.key.as_slice().try_into().ok().map(Mac::from_bytes)
}

/// The row of an element of a set of members.
pub(super) fn read_member(
    remotes: PeerSetId,
    judgement: Judgement,
    element: &Element,
) -> Option<PeerSetEntry> {
    let address = address(&element.key).filter(|_| element.leads.is_none())?;
    Some(PeerSetEntry { set: remotes, address, judgement })
}

/// The ranges of one family, in order, of all elements of their set or map, each with what `read` makes of where it leads.
pub(super) fn read_ranges<T>(
    mut elements: Vec<Element>,
    read: impl Fn(Option<&Leads>) -> Option<T>,
) -> Option<Vec<(IpAddr, IpAddr, T)>> {
    // Where one range follows another, both have an element of this key.
    elements.sort_by(|a, b| (&a.key, !a.is_behind).cmp(&(&b.key, !b.is_behind)));
    let mut all = Vec::new();
    let mut elements = elements.iter();
    while let Some(start) = elements.next() {
        let leads = read(start.leads.as_ref()).filter(|_| !start.is_behind)?;
        let first = address(&start.key)?;
        let last = match elements.next() {
            Some(end) if end.is_behind => before(address(&end.key)?)?,
            Some(_) => return None,
            None => Cidr::everything(Family::of(first)).last(),
        };
        all.push((first, last, leads));
    }
    Some(all)
}

/// A class of ports of an element of one of an identity's maps.
pub(super) fn read_ports(map: PortMap, element: &Element) -> Option<PortClass> {
    let Some(Leads::Goto(chain)) = &element.leads else { return None };
    let (protocol, first, from) = read_port_key(map, &element.key)?;
    let (same, last, to) = read_port_key(map, element.end.as_ref()?)?;
    let clients = from.zip(to).unwrap_or(PortClass::ALL);
    (protocol == same).then_some(PortClass { protocol, first, last, clients, peers: remotes_of(chain)? })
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

/// The link of an element that leads to its chain at a place.
pub(super) fn read_link(place: Place, element: &Element) -> Option<IfName> {
    let name: IfName = wire::text(&element.key)?.parse().ok()?;
    (element.leads == Some(Leads::Goto(place.chain_of(Some(&name))))).then_some(name)
}

/// The row of an element of a set of open connections.
pub(super) fn read_open(direction: Direction, element: &Element) -> Option<Open> {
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
    (protocol == same && element.leads.is_none()).then_some(Open { direction, peers, protocol, port })
}

/// What becomes of those whom an element of a map of remotes stands for.
pub(super) fn judgement(leads: &Leads, direction: Direction) -> Option<Judgement> {
    let all = [Judgement::Allow, Judgement::Undecided, Judgement::Deny];
    all.into_iter().find(|judgement| Leads::of(*judgement, direction) == *leads)
}

/// The remotes whose first chain it is.
pub(super) fn remotes_of(chain: &str) -> Option<PeerSetId> {
    number(chain.strip_prefix("r_")?).map(PeerSetId)
}

/// The identity whose chain it is, with its stage.
pub(super) fn identity_of(chain: &str) -> Option<(Stage, Direction, IdentityId)> {
    let places = Stage::ALL.into_iter().flat_map(|stage| Direction::ALL.map(|direction| (stage, direction)));
    places.into_iter().find_map(|(stage, direction)| {
        let id = number(chain.strip_prefix(identity_prefix(stage, direction))?)?;
        Some((stage, direction, IdentityId(id)))
    })
}

/// The addresses whose set this is, if it is that of IPv4.
pub(super) fn addresses_of(set: &str) -> Option<AddressSetId> {
    number(set.strip_prefix("a4_")?).map(AddressSetId)
}

/// As it is written: 16 hexadecimal digits, no capitals.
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
    fn a_range_more_is_two_elements_more() {
        let was = set(&[("10.0.0.0", "10.0.0.255"), ("fd00::", "fd00::1")]);
        let now = set(&[("10.0.0.0", "10.0.0.255"), ("10.9.0.0", "10.9.0.9"), ("fd00::", "fd00::1")]);
        assert_eq!((addresses(&was, Some(&now)).len(), addresses(&now, Some(&was)).len()), (0, 2));
        assert_eq!(addresses(&now, None).len(), 6);
        // Nothing is behind the last address.
        let all = set(&[("0.0.0.0", "255.255.255.255")]);
        assert_eq!(addresses(&all, Some(&now)).len(), 1);
    }

    #[test]
    fn ports_are_read_as_they_were_written() {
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
                maps.iter().copied().find(|map| map.name(row.id) == element.set).expect("a map of its own")
            };
            let elements = super::ports(&row);
            let read: Option<Vec<PortClass>> =
                elements.iter().map(|element| read_ports(map_of(element), element)).collect();
            assert_eq!(read.as_ref(), Some(&row.ports));
        }
    }
}
