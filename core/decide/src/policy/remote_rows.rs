//! Converts the compiled ingress policies of pods on other nodes into [`RemoteRow`]s.

use std::net::IpAddr;

use tartan_dataplane::policy::{PolicyRow, RemotePorts, RemoteRow};
use tartan_model::{Family, StageVerdict};
use tartan_policy::{Identity, PeerSetView, PortClass};

pub(super) fn binding(address: IpAddr, identity: u64) -> PolicyRow {
    PolicyRow::Remote(RemoteRow::Binding { address, identity: number(identity) })
}

pub(super) fn identity(id: u64, identity: &Identity) -> PolicyRow {
    let mut ports = Vec::new();
    for &PortClass { protocol, first, last, clients, peers } in &identity.classes {
        ports.push(RemotePorts { protocol, servers: (first, last), clients, peers: number(peers) });
    }
    ports.sort();
    ports.shrink_to_fit();
    let (id, otherwise, about) = (number(id), number(identity.otherwise), identity.description.clone());
    PolicyRow::Remote(RemoteRow::Identity { id, ports, otherwise, about })
}

pub(super) fn peer_set(id: u64, set: PeerSetView<'_>) -> PolicyRow {
    let is_open = |family: &Family| {
        let range = set.ranges.iter().find(|(first, ..)| Family::of(*first) == *family);
        range.map_or(set.otherwise, |(.., verdict)| *verdict) == StageVerdict::Allow
    };
    let open = Family::ALL.into_iter().filter(is_open).collect();
    PolicyRow::Remote(RemoteRow::PeerSet { id: number(id), open })
}

pub(super) fn entry(set: u64, address: IpAddr, verdict: StageVerdict) -> PolicyRow {
    PolicyRow::Remote(RemoteRow::Entry {
        set: number(set),
        address,
        is_allowed: verdict == StageVerdict::Allow,
    })
}

/// Narrows an ID, which the compiler has limited to 32 bits.
fn number(id: u64) -> u32 {
    debug_assert!(u32::try_from(id).is_ok());
    id as u32
}
