//! Which ports of the node lead to a container.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};

use tartan_api::docker::PortRange;
use tartan_api::rpc::{Failure, FailureCode};
use tartan_model::{ContainerId, HostPort, Protocol};

use crate::query::View;
use crate::reply::failure;

/// Chooses a port for each of these ranges: the first that leads to no pod yet, and that no program of the node has. The one that
/// publishes them takes them before another one chooses.
pub(super) fn choose(
    view: &View<'_>,
    container: &ContainerId,
    ranges: &[PortRange],
) -> Result<Vec<HostPort>, Failure> {
    let (open, fixed): (Vec<&PortRange>, Vec<&PortRange>) = ranges.iter().partition(|range| range.is_open());
    let mut chosen: Vec<HostPort> = fixed.into_iter().map(|range| range.first).collect();
    let endpoints = view.state.world().workloads.endpoints().map(|attached| &attached.endpoint);
    let own = endpoints.filter(|endpoint| endpoint.key.container == *container);
    let own: Vec<&HostPort> = own.flat_map(|endpoint| &endpoint.host_ports).collect();
    let mut last_choice: Option<(&PortRange, HostPort)> = None;
    for range in open {
        // Ports lead to a container's first interface, and Docker asks for them with each.
        if own.iter().any(|port| leads_there(range, port)) {
            continue;
        }
        // What was taken for the range before is still taken.
        let begin = last_choice.filter(|(before, _)| are_alike(before, range)).map(|(_, port)| port.port);
        let first = HostPort { port: begin.unwrap_or(range.first.port), ..range.first };
        let Some(port) = first_free(view, first, range, &chosen) else {
            let (first, last) = (range.first.port, range.last);
            let message = format!("ports {first} to {last} are all in use; publish others");
            return Err(failure(FailureCode::Invalid, message));
        };
        chosen.push(port);
        last_choice = Some((range, port));
    }
    Ok(chosen)
}

fn first_free(
    view: &View<'_>,
    mut first: HostPort,
    range: &PortRange,
    chosen: &[HostPort],
) -> Option<HostPort> {
    while first.port <= range.last {
        let port = view.free_host_port(&first, range.last)?;
        if !chosen.iter().any(|other| other.overlaps(&port)) && !is_bound(&port) {
            return Some(port);
        }
        first.port = port.port.checked_add(1)?;
    }
    None
}

/// Whether a program of the node has a port, as dockerd has those of containers on other networks. SCTP is left out: to ask for it
/// loads a kernel module.
fn is_bound(port: &HostPort) -> bool {
    let all = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];
    let addresses = port.address.map_or_else(|| all.to_vec(), |address| vec![address]);
    addresses.into_iter().any(|address| {
        let address = (address, port.port.get());
        let bound = match port.protocol {
            Protocol::Tcp => TcpListener::bind(address).map(drop),
            Protocol::Udp => UdpSocket::bind(address).map(drop),
            Protocol::Sctp => Ok(()),
        };
        // Any other error, as of a family that the node lacks, tells nothing of the port.
        bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
    })
}

/// Whether a port was chosen for this range, or one like it.
fn leads_there(range: &PortRange, port: &HostPort) -> bool {
    let HostPort { protocol, address, to, .. } = range.first;
    (port.protocol, port.address, port.to) == (protocol, address, to)
        && (range.first.port..=range.last).contains(&port.port)
}

/// Whether two ranges are of the same ports.
fn are_alike(one: &PortRange, other: &PortRange) -> bool {
    HostPort { to: other.first.to, ..one.first } == other.first && one.last == other.last
}

#[cfg(test)]
mod tests {
    use tartan_model::Port;

    use super::*;

    #[test]
    fn a_port_that_a_program_has_is_not_free() {
        let is_bound = |protocol: Protocol, number: u16| {
            let port = Port::new(number).unwrap();
            let at = |address: Option<IpAddr>| is_bound(&HostPort { protocol, port, address, to: port });
            [at(None), at(Some(Ipv4Addr::LOCALHOST.into()))]
        };
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(is_bound(Protocol::Tcp, listener.local_addr().unwrap().port()), [true, true]);
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        assert_eq!(is_bound(Protocol::Udp, socket.local_addr().unwrap().port()), [true, true]);
    }
}
