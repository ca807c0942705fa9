//! Detects a machine that was cloned from another member's disk, before it joins the mesh with that member's identity.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::Context;
use tartan_gossip::{Mesh, Moment, Own, Start, published_addresses};
use tartan_model::{Node, NodeId, PublicKey};
use tartan_store::EntryKey;

use crate::cluster::gossip::hello::{Hello, Welcome};
use crate::cluster::gossip::member::clock;
use crate::node::Identity;

/// The number of hellos sent to each address of the original node, and the timeout for each answer.
const ATTEMPTS: usize = 3;
const TIMEOUT: Duration = Duration::from_millis(500);

/// Returns true if the member that owns the stored state answers on another machine. Call this only if the machine's
/// IDs or name have changed, and before this agent listens on `port`.
pub(super) fn is_clone(identity: &Identity, start: Start, port: u16) -> anyhow::Result<bool> {
    let own = Own { node: identity.id, name: identity.name.clone(), machine: identity.machine.number() };
    // This `Mesh` only reads the stored records. Its outputs are dropped.
    let mesh = Mesh::new(own, start, [0; 32], clock(Moment::ZERO)).context("cannot read the mesh's state")?;
    let stored = mesh.record(&EntryKey::Node(identity.id).to_string());
    let Some(original) = stored.and_then(|value| serde_json::from_slice::<Node>(value).ok()) else {
        return Ok(false);
    };
    // Use an all-zero node ID, because a member ignores a hello that carries its own ID.
    let hello =
        Hello::new(NodeId::from_bytes([0; 16]), PublicKey::from_bytes([0; 32]), Some(mesh.charter().id));
    let addresses = published_addresses(&original, port);
    let mut attempts = (0..ATTEMPTS).flat_map(|_| &addresses).filter(|address| address.port() != 0);
    Ok(attempts.any(|address| node_at(*address, &hello) == Some(identity.id)))
}

/// Sends a hello to `address`, and returns the ID of the member that answers.
fn node_at(address: SocketAddr, hello: &Hello) -> Option<NodeId> {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.set_read_timeout(Some(TIMEOUT)).ok()?;
    socket.connect(address).ok()?;
    socket.send(&hello.encode()).ok()?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer).ok()?;
    Some(Welcome::decode(answer.get(..length)?).ok()?.sender().0)
}
