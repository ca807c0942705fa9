//! Completes a forecast of outages with checks that need I/O: reading this machine's routes, and testing peers' ports.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::thread::sleep;
use std::time::{Duration, Instant};

use tartan_api::verb::ConditionRow;
use tartan_decide::{Evidence, PathRequirement};
use tartan_kernel::Kernel;
use tartan_model::{Cidr, Names, Path};

use crate::query::Prediction;

/// Maximum number of ports that are tested. Firewalls rarely differ between the nodes of a larger cluster.
const MAX_PORTS: usize = 128;
/// How long a port may take to answer. Linux sends one ICMP error per second and host after a short burst (icmp(7)).
const TIMEOUT: Duration = Duration::from_millis(1500);
/// Interval between test packets to a port.
const RETRY: Duration = Duration::from_millis(50);

/// Returns all outages that a change would cause. Takes up to [`TIMEOUT`].
pub(super) fn predict(assumed: &Prediction) -> Vec<ConditionRow> {
    if let Some(reason) = &assumed.refusal {
        return vec![refused(reason)];
    }
    let mut outages = assumed.outages.clone();
    outages.extend(unmet(&assumed.requirements));
    outages.extend(covered_routes(&assumed.new_pools));
    outages
}

/// Returns the finding that `tartan apply` would refuse the change.
pub(super) fn refused(reason: &str) -> ConditionRow {
    ConditionRow { code: "Refused".into(), message: format!("would be refused: {reason}"), count: 1 }
}

/// Returns the peers for which no path is known to work, grouped by the reason.
fn unmet(requirements: &[PathRequirement]) -> Vec<ConditionRow> {
    let open =
        requirements.iter().filter(|it| it.any_of.iter().all(|(_, evidence)| *evidence != Evidence::Works));
    let ports = open.clone().flat_map(|it| &it.any_of).filter_map(|(_, evidence)| match evidence {
        Evidence::ClosedPort(port) => Some(*port),
        _ => None,
    });
    let silent = silent_ports(ports.collect());
    let doubt = |(path, evidence): &(Path, Evidence)| match evidence {
        Evidence::Rejected(reason) | Evidence::Doubt(reason) => Some(format!("{path}: {reason}")),
        Evidence::ClosedPort(port) if silent.contains(port) => {
            Some(format!("{path}: a firewall blocks UDP port {}", port.port()))
        }
        Evidence::ClosedPort(_) | Evidence::Works => None,
    };
    let mut peers: BTreeMap<String, BTreeSet<_>> = BTreeMap::new();
    for requirement in open {
        if let Some(reasons) = requirement.any_of.iter().map(doubt).collect::<Option<Vec<_>>>() {
            peers.entry(reasons.join("; ")).or_default().insert(&requirement.peer);
        }
    }
    let row = |(reasons, peers): (String, BTreeSet<_>)| {
        let peers = Names::of(peers);
        let message = format!("may cut traffic to {peers}: no path is known to work ({reasons})");
        ConditionRow { code: "NoWorkingPath".into(), message, count: peers.count() as u64 }
    };
    peers.into_iter().map(row).collect()
}

/// Probes UDP ports that should be closed, and returns those that do not answer with ICMP "port unreachable". A
/// firewall probably blocks them.
fn silent_ports(ports: BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
    let connect = |port: SocketAddr| {
        let any = if port.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind(SocketAddr::new(any, 0))?;
        socket.set_nonblocking(true)?;
        socket.connect(port).map(|()| socket)
    };
    let mut waiting: Vec<_> = ports.into_iter().take(MAX_PORTS).map(|port| (port, connect(port))).collect();
    let start = Instant::now();
    while !waiting.is_empty() && start.elapsed() < TIMEOUT {
        // A connected socket reports the ICMP error at its next send (udp(7)).
        let is_refused = |socket: &UdpSocket| {
            socket.send(&[0]).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        };
        waiting.retain(|(_, socket)| !socket.as_ref().is_ok_and(is_refused));
        sleep(RETRY);
    }
    waiting.into_iter().map(|(port, _)| port).collect()
}

/// Returns a warning for each new pool that overlaps an existing route of this machine.
fn covered_routes(pools: &[Cidr]) -> Vec<ConditionRow> {
    if pools.is_empty() {
        return Vec::new();
    }
    let row = |message| ConditionRow { code: "PoolOverlapsRoute".into(), message, count: 1 };
    let routes = match Kernel::read_foreign_routes(pools) {
        Ok(routes) => routes,
        Err(error) => {
            return vec![row(format!("cannot check the new pools against this machine's routes: {error}"))];
        }
    };
    let overlap = |pool: &Cidr| {
        let route = routes.iter().find(|route| route.dst.overlaps(pool))?;
        Some(row(format!(
            "would cut this machine off from hosts in pool {pool}, which overlaps its route to {route}"
        )))
    };
    pools.iter().filter_map(overlap).collect()
}
