//! Converts between [`RemoteRow`]s and the elements of their shared sets.

use std::collections::{BTreeMap, BTreeSet};

use tartan_dataplane::nftables::Set;
use tartan_dataplane::policy::rules::remote::{
    ALLOWED, DENIED, IDENTITIES, OPEN, PEER_SETS, PODS, PORTS, PROTOCOLS, RANGES,
};
use tartan_dataplane::policy::{PortClass, RemotePorts, RemoteRow};
use tartan_model::Family;

use super::super::elements::RawElement as Element;
use super::elements::port_bytes;
use crate::KernelError;
use crate::wire::{address, octets};

/// Returns true if the ports are neither a single server port nor a whole protocol.
pub(super) fn is_range(ports: &RemotePorts) -> bool {
    let RemotePorts { servers, clients, .. } = *ports;
    clients != PortClass::ALL || (servers != PortClass::ALL && servers.0 != servers.1)
}

fn port_element(identity: u32, ports: &RemotePorts) -> Element {
    let RemotePorts { servers, clients, .. } = *ports;
    let protocol = [ports.protocol, 0, 0, 0];
    let (set, key, end) = if is_range(ports) {
        let key = |server, client| {
            [identity.to_be_bytes(), protocol, port_bytes(server), port_bytes(client)].concat()
        };
        (&RANGES, key(servers.0, clients.0), Some(key(servers.1, clients.1)))
    } else if servers == PortClass::ALL {
        (&PROTOCOLS, [identity.to_ne_bytes(), protocol].concat(), None)
    } else {
        (&PORTS, [identity.to_ne_bytes(), protocol, port_bytes(servers.0)].concat(), None)
    };
    Element { end, data: Some(ports.peers.to_ne_bytes().into()), ..Element::new(set.name.clone(), key, None) }
}

pub(super) fn elements(row: &RemoteRow) -> Vec<Element> {
    let element = |set: &Set, key: &[&[u8]], value: Option<u32>| Element {
        data: value.map(|number| number.to_ne_bytes().into()),
        ..Element::new(set.name.clone(), key.concat(), None)
    };
    match row {
        RemoteRow::PeerSet { id, open } => {
            let sets = open.iter().map(|family| &OPEN[*family]).chain([&PEER_SETS]);
            sets.map(|set| element(set, &[&id.to_ne_bytes()], None)).collect()
        }
        RemoteRow::Entry { set, address, is_allowed } => {
            let sets = if *is_allowed { &ALLOWED } else { &DENIED };
            vec![element(&sets[Family::of(*address)], &[&set.to_ne_bytes(), &octets(*address)], None)]
        }
        RemoteRow::Identity { id, ports, otherwise, about } => {
            let default = element(&IDENTITIES, &[&id.to_ne_bytes()], Some(*otherwise));
            let mut all = vec![Element { comment: about.clone(), ..default }];
            all.extend(ports.iter().map(|ports| port_element(*id, ports)));
            all
        }
        RemoteRow::Binding { address, identity } => {
            vec![element(&PODS[Family::of(*address)], &[&octets(*address)], Some(*identity))]
        }
    }
}

/// Reads all rows. `dump` returns the elements of a set. The second result is false if the sets hold anything other
/// than exactly the elements of those rows.
///
/// # Errors
/// Fails if `dump` does.
pub(super) fn read(
    mut dump: impl FnMut(&Set) -> Result<Vec<Element>, KernelError>,
) -> Result<(Vec<RemoteRow>, bool), KernelError> {
    let mut count = 0;
    let mut dump = |set: &Set| dump(set).inspect(|elements| count += elements.len());
    let (mut rows, mut entries) = (Vec::new(), BTreeSet::new());
    let mut open: BTreeMap<u32, Vec<Family>> = BTreeMap::new();
    for family in Family::ALL {
        rows.extend(dump(&PODS[family])?.iter().filter_map(read_binding));
        for (sets, is_allowed) in [(&ALLOWED, true), (&DENIED, false)] {
            let found = dump(&sets[family])?;
            // If an address is in both sets, the first one determines its verdict.
            rows.extend(
                found
                    .iter()
                    .filter_map(|it| read_entry(it, is_allowed))
                    .filter(|it| entries.insert(it.key())),
            );
        }
        numbers(&dump(&OPEN[family])?).for_each(|id| open.entry(id).or_default().push(family));
    }
    let peer_set = |id| RemoteRow::PeerSet { id, open: open.remove(&id).unwrap_or_default() };
    rows.extend(numbers(&dump(&PEER_SETS)?).map(peer_set));
    let mut ports: BTreeMap<u32, Vec<RemotePorts>> = BTreeMap::new();
    for set in [&PORTS, &PROTOCOLS, &RANGES] {
        for (id, class) in dump(set)?.iter().filter_map(read_ports) {
            ports.entry(id).or_default().push(class);
        }
    }
    let identity = |element: Element| {
        let (id, otherwise) = (number(&element.key)?, number(element.data.as_ref()?)?);
        let mut ports = ports.remove(&id).unwrap_or_default();
        ports.sort();
        Some(RemoteRow::Identity { id, ports, otherwise, about: element.comment })
    };
    rows.extend(dump(&IDENTITIES)?.into_iter().filter_map(identity));
    let is_complete = rows.iter().map(|row| elements(row).len()).sum::<usize>() == count;
    Ok((rows, is_complete))
}

fn number(bytes: &[u8]) -> Option<u32> {
    bytes.try_into().ok().map(u32::from_ne_bytes)
}

fn numbers(elements: &[Element]) -> impl Iterator<Item = u32> {
    elements.iter().filter_map(|element| number(&element.key))
}

fn read_binding(element: &Element) -> Option<RemoteRow> {
    Some(RemoteRow::Binding { address: address(&element.key)?, identity: number(element.data.as_ref()?)? })
}

fn read_entry(element: &Element, is_allowed: bool) -> Option<RemoteRow> {
    let (set, rest) = element.key.split_at_checked(4)?;
    Some(RemoteRow::Entry { set: number(set)?, address: address(rest)?, is_allowed })
}

/// Decodes an element of one of the port maps into the identity's number and the ports.
fn read_ports(element: &Element) -> Option<(u32, RemotePorts)> {
    let port = |[high, low, ..]: [u8; 4]| u16::from_be_bytes([high, low]);
    let end = element.end.as_deref().unwrap_or_default();
    let (id, [protocol, ..], servers, clients) =
        match (element.key.as_chunks::<4>().0, end.as_chunks::<4>().0) {
            (&[id, protocol], []) => (u32::from_ne_bytes(id), protocol, PortClass::ALL, PortClass::ALL),
            (&[id, protocol, server], []) => {
                (u32::from_ne_bytes(id), protocol, (port(server), port(server)), PortClass::ALL)
            }
            (&[id, protocol, server, client], &[_, _, last_server, last_client]) => (
                u32::from_be_bytes(id),
                protocol,
                (port(server), port(last_server)),
                (port(client), port(last_client)),
            ),
            _ => return None,
        };
    let ports = RemotePorts { protocol, servers, clients, peers: number(element.data.as_ref()?)? };
    (port_element(id, &ports) == *element).then_some((id, ports))
}
