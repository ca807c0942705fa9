//! Works out how Istio carries a connection between two pods (ztunnel, `select_next_hop`; Istio, `supportTunnel`).

use std::net::IpAddr;

use tartan_model::ObjectName;

use super::ports::tunnel_of;
use super::role::{Binding, Member, MeshRole};
use super::waypoint;
use crate::engine::{Engine, Key};
use crate::flow::Flow;
use crate::form::{Endpoint, TCP};
use crate::index::Slot;

/// The kind of address that the client connects to. It decides how a service mesh carries the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Addressing {
    /// The flow describes packets as they are on the network. Only the kernel's rules are evaluated.
    Packet,
    /// A node port or another address that the mesh does not know.
    Frontend,
    /// The pod's own address.
    Pod,
    /// This port of this Service.
    Service(ObjectName, u16),
    /// An address or a name of this ServiceEntry, which uses a waypoint.
    Entry(ObjectName),
    /// The pod's first Service, or an assumed one, which has the same ports as the pod.
    AnyService,
}

/// How a connection travels between two pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// To the application's port, without a certificate.
    Plain,
    /// To the application's port, with the client's certificate.
    MutualTls,
    /// To the tunnel's port, with the client's certificate.
    Tunnel,
}

/// The way of a connection that has an end in Istio's mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The waypoint to which the client opens a tunnel.
    pub waypoint: Option<Waypoint>,
    /// How the server receives the connection, from the waypoint or else from the client.
    pub transport: Transport,
    pub has_sidecar: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waypoint {
    pub name: ObjectName,
    /// The address of one of its pods.
    pub address: IpAddr,
    /// True if it checks every request with the agent.
    pub asks: bool,
}

impl Route {
    /// Returns `None` if Istio has no part in the connection.
    pub(crate) fn of<K: Key>(engine: &Engine<K>, flow: &Flow, addressing: &Addressing) -> Option<Route> {
        if flow.protocol != TCP || flow.client == flow.server || *addressing == Addressing::Packet {
            return None;
        }
        let [client, server] = [flow.client, flow.server].map(|end| pod_at(engine, end));
        let [from, to] =
            [client, server].map(|pod| pod.map(|(slot, _)| engine.role_at(slot)).unwrap_or_default());
        if !from.is_istios() && !to.is_istios() {
            return None;
        }
        let has_sidecar = matches!(to.member, Member::Sidecar | Member::Gateway);
        let plain = Route { waypoint: None, transport: Transport::Plain, has_sidecar };
        let Some((_, server)) = server else {
            // Only a waypoint can lead the connection to another server.
            let detour =
                engine.detours().of(addressing, flow.port).filter(|_| from.member == Member::Ambient);
            let waypoint = detour.and_then(|it| instance(engine, it.waypoint.clone(), flow, addressing));
            return Some(Route { waypoint, ..plain });
        };
        let binding = match addressing {
            Addressing::Service(name, _) => engine.binding_of(name),
            Addressing::AnyService => to.usual.clone(),
            // Sidecars and gateways know only Services.
            Addressing::Pod if from.member == Member::Ambient => {
                Binding { waypoint: engine.waypoint_of(server), ..Binding::default() }
            }
            _ => return Some(plain),
        };
        let uses_waypoint =
            from.member == Member::Ambient || from.member == Member::Gateway && binding.is_for_gateways;
        let name = binding.waypoint.filter(|_| uses_waypoint);
        let waypoint = name.and_then(|name| instance(engine, name, flow, addressing));
        let sender = if waypoint.is_some() { Member::Waypoint } else { from.member };
        Some(Route { waypoint, transport: transport(sender, &to), has_sidecar })
    }

    /// Returns the packets that leave the client's pod.
    pub fn first_hop(&self, flow: &Flow) -> Flow {
        match &self.waypoint {
            Some(waypoint) => Flow { server: waypoint.address, ..tunnel_of(flow) },
            None => self.last_hop(flow),
        }
    }

    /// Returns the packets that enter the server's pod.
    pub fn last_hop(&self, flow: &Flow) -> Flow {
        let arriving = self.arriving(flow);
        if self.transport == Transport::Tunnel { tunnel_of(&arriving) } else { arriving }
    }

    /// Returns the connection as the server's proxy sees it.
    pub fn arriving(&self, flow: &Flow) -> Flow {
        Flow { client: self.waypoint.as_ref().map_or(flow.client, |waypoint| waypoint.address), ..*flow }
    }
}

/// Returns the pod at an address, unless several claim it.
pub(crate) fn pod_at<K: Key>(engine: &Engine<K>, address: IpAddr) -> Option<(Slot, &Endpoint)> {
    let mut pods = engine.endpoints_at(address).filter(|(_, endpoint)| !endpoint.is_host());
    let first = pods.next();
    first.filter(|_| pods.next().is_none())
}

fn transport(sender: Member, server: &MeshRole) -> Transport {
    let has_sidecar = matches!(server.member, Member::Sidecar | Member::Gateway);
    match sender {
        Member::None => Transport::Plain,
        Member::Sidecar | Member::Gateway if has_sidecar => Transport::MutualTls,
        _ if server.accepts_tunnels => Transport::Tunnel,
        _ => Transport::Plain,
    }
}

/// Returns a waypoint if it has a pod and accepts this kind of address. Otherwise Istio connects without it.
fn instance<K: Key>(
    engine: &Engine<K>,
    name: ObjectName,
    flow: &Flow,
    addressing: &Addressing,
) -> Option<Waypoint> {
    let pods = waypoint::pods_of(engine, &name);
    let serving =
        pods.into_iter().filter(|(_, pod)| waypoint::serves(&pod.labels, *addressing == Addressing::Pod));
    let addresses = serving.flat_map(|(_, pod)| pod.addresses.iter().copied());
    let address = addresses.filter(|address| address.is_ipv4() == flow.client.is_ipv4()).min()?;
    Some(Waypoint { asks: engine.waypoint_asks(&name), name, address })
}
