//! Converts between [`RemoteRow`]s and the elements of their shared sets.

use std::collections::{BTreeMap, BTreeSet};

use tartan_dataplane::nftables::Set;
use tartan_dataplane::policy::rules::remote::{
    ALLOWED, DENIED, IDENTITIES, OPEN, PEER_SETS, PODS, PORTS, WITH_CLIENT_PORTS, masks,
};
use tartan_dataplane::policy::{RemotePorts, RemoteRow};
use tartan_model::{Family, PortBlock};

use super::super::elements::RawElement as Element;
use super::elements::port_bytes;
use crate::KernelError;
use crate::wire::{address, octets};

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
            let id = id.to_ne_bytes();
            let mut all =
                vec![Element { comment: about.clone(), ..element(&IDENTITIES, &[&id], Some(*otherwise)) }];
            if ports.iter().any(|block| block.clients != PortBlock::ALL) {
                all.push(element(&WITH_CLIENT_PORTS, &[&id], None));
            }
            for &RemotePorts { protocol, servers, clients, peers } in ports {
                let (masks, protocol) =
                    (masks(servers.mask, clients.mask).to_ne_bytes(), [protocol, 0, 0, 0]);
                let key = [id, masks, protocol, port_bytes(servers.first), port_bytes(clients.first)];
                all.push(element(&PORTS, &[key.as_flattened()], Some(peers)));
            }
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
    for (id, block) in dump(&PORTS)?.iter().filter_map(read_ports) {
        ports.entry(id).or_default().push(block);
    }
    let with_client_ports: BTreeSet<u32> = numbers(&dump(&WITH_CLIENT_PORTS)?).collect();
    let identity = |element: Element| {
        let (id, otherwise) = (number(&element.key)?, number(element.data.as_ref()?)?);
        let mut ports = ports.remove(&id).unwrap_or_default();
        ports.sort();
        let has_client_ports = ports.iter().any(|block| block.clients != PortBlock::ALL);
        let row = RemoteRow::Identity { id, ports, otherwise, about: element.comment };
        (has_client_ports == with_client_ports.contains(&id)).then_some(row)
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

/// Decodes an element of the port map into the identity's number and the ports.
fn read_ports(element: &Element) -> Option<(u32, RemotePorts)> {
    let [id, masks, [protocol, 0, 0, 0], servers, clients] = *element.key.as_chunks::<4>().0 else {
        return None;
    };
    let [high, low, client_high, client_low] = u32::from_ne_bytes(masks).to_be_bytes();
    let block = |port: [u8; 4], mask| {
        let [high, low, 0, 0] = port else { return None };
        Some(PortBlock { first: u16::from_be_bytes([high, low]), mask: u16::from_be_bytes(mask) })
    };
    let (servers, clients) = (block(servers, [high, low])?, block(clients, [client_high, client_low])?);
    let peers = number(element.data.as_ref()?)?;
    Some((u32::from_ne_bytes(id), RemotePorts { protocol, servers, clients, peers }))
}
